//! `trunkline-bench run` against real servers: its output, its files and its exit codes.

use crate::command::{Ran, SHORT, bench, finished, ran, trunkline};
use bench_harness::Record;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::io::Read;
use std::process::Stdio;

fn with<'a>(arguments: &[&'a str], more: &[&'a str]) -> Vec<&'a str> {
    [arguments, more].concat()
}

#[test]
fn a_started_broker_is_loaded_verified_and_its_cost_shown() {
    let arguments = ["run", "--start", "trunkline", "--trunkline", trunkline()];
    let ran = ran(&with(&arguments, &SHORT));
    assert_eq!(ran.code, Some(0), "{ran:?}");
    for expected in [
        "one-to-one",
        "trunkline 0.",
        "published",
        "delivered",
        "corrected",
        "service",
        "p99.99",
        "█",
        "each once, in order, undamaged",
        "per message in and out",
        "context switches",
        "generator",
    ] {
        assert!(ran.out.contains(expected), "no {expected} in {}", ran.out);
    }
    assert_eq!(ran.err, "", "no progress without a terminal");
}

#[test]
fn all_result_files_are_written_and_can_be_read() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let json = path("run.json");
    let hgrm = path("run.hgrm");
    let hlog = path("run.hlog");
    let arguments = [
        "run",
        "fan-out-8",
        "--start",
        "nats-server",
        "--rate",
        "2k",
        "--size",
        "16..4096",
        "--json",
        &json,
        "--hgrm",
        &hgrm,
        "--hlog",
        &hlog,
    ];
    let ran = ran(&with(&arguments, &SHORT));
    assert_eq!(ran.code, Some(0), "{ran:?}");
    let record: Record = serde_json::from_str(&fs::read_to_string(&json).unwrap()).unwrap();
    assert_eq!(record.server.name, "nats-server");
    assert_eq!(record.scenario.name, "fan-out-8");
    assert_eq!(record.delivered.messages, 8 * record.published.messages);
    assert!(record.published.messages > 0 && !record.interrupted);
    let cost = record
        .server_cost
        .as_ref()
        .expect("the server's process is ours");
    assert_eq!(
        cost.busiest_thread_name.as_ref(),
        Some(&cost.threads[0].name)
    );
    assert!(cost.ns_per_message > 0.0 && cost.memory_peak_bytes >= cost.memory_before_bytes);
    assert_eq!(
        record.latency.unwrap().corrected.count,
        record.delivered.messages
    );
    assert!(fs::read_to_string(&hgrm).unwrap().contains("Percentile"));
    assert!(fs::read_to_string(&hlog).unwrap().contains("Tag=corrected"));
    assert_eq!(
        fs::read_dir(directory.path()).unwrap().count(),
        3,
        "no temporary files are left"
    );
}

/// Performs a short run without verification, with its results on standard output.
fn thousand_messages(output: &[&str]) -> Ran {
    let run = [
        "run",
        "--start",
        "nats-server",
        "--messages",
        "1k",
        "--warm-up",
        "0s",
        "--no-verify",
    ];
    let ran = ran(&with(&run, output));
    assert_eq!(ran.code, Some(0), "{ran:?}");
    assert!(ran.err.contains("delivered"), "{}", ran.err);
    assert!(
        ran.err.contains("order and content not verified"),
        "{}",
        ran.err
    );
    ran
}

#[test]
fn json_goes_to_standard_output_alone() {
    let record = thousand_messages(&["--json", "-"]).json();
    assert_eq!(record["published"]["messages"], 1000);
    assert_eq!(record["scenario"]["name"], "custom");
    assert_eq!(record["scenario"]["length"]["messages"], 1000);
}

#[test]
fn figures_go_to_standard_output_as_comma_separated_values() {
    let ran = thousand_messages(&["--no-latency", "--csv", "-"]);
    let lines: Vec<Vec<&str>> = ran
        .out
        .lines()
        .map(|line| line.split(',').collect())
        .collect();
    let [names, run] = &lines[..] else {
        panic!("names and one run: {}", ran.out);
    };
    let field = |wanted| run[names.iter().position(|name| *name == wanted).unwrap()];
    assert_eq!(field("server"), "nats-server");
    assert_eq!(field("scenario"), "custom");
    assert_eq!(field("published"), "1000");
    assert_eq!(field("delivered"), "1000");
    assert_eq!(field("corrected_p99_ns"), "", "it was not measured");
}

#[test]
fn requests_are_answered_and_counted_as_round_trips() {
    let arguments = [
        "run",
        "ping-pong-1",
        "--start",
        "trunkline",
        "--trunkline",
        trunkline(),
    ];
    let ran = ran(&with(&arguments, &SHORT));
    assert_eq!(ran.code, Some(0), "{ran:?}");
    assert!(
        ran.out.contains("round trip") && ran.out.contains("answered"),
        "{}",
        ran.out
    );
}

#[test]
fn a_running_servers_process_is_found_by_its_port() {
    let server = bench_harness::server::RunningServer::start(
        bench_harness::server::ServerTable::built_in()
            .named("nats-server")
            .unwrap(),
        &[],
    )
    .unwrap();
    let address = server.address.to_string();
    let ran = ran(&with(&["run", "--server", &address, "--json", "-"], &SHORT));
    assert_eq!(ran.code, Some(0), "{ran:?}");
    assert!(
        ran.err.contains(&format!("(process {})", server.pid())),
        "{}",
        ran.err
    );
    assert!(
        ran.json()["server_cost"]["ns_per_message"]
            .as_f64()
            .unwrap()
            > 0.0
    );
    assert_eq!(ran.json()["server"]["name"], "given");
}

#[test]
fn ctrl_c_shows_the_results_and_ends_the_server() {
    let mut child = bench(&[
        "run",
        "--start",
        "nats-server",
        "--duration",
        "60s",
        "--warm-up",
        "0s",
    ])
    .args(["--progress", "--json", "-"])
    .stdout(Stdio::piped())
    .stderr(Stdio::piped())
    .spawn()
    .unwrap();
    let mut pipe = child.stderr.take().unwrap();
    let mut err = Vec::new();
    // The second report shows that the measurement has run for a while.
    while String::from_utf8_lossy(&err).matches("measuring").count() < 2 {
        let mut byte = [0];
        pipe.read_exact(&mut byte).unwrap();
        err.extend(byte);
    }
    let pid = Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
    kill_process(pid, Signal::INT).unwrap();
    let mut ran = finished(child);
    pipe.read_to_end(&mut err).unwrap();
    ran.err = String::from_utf8_lossy(&err).into_owned();
    assert_eq!(ran.code, Some(130), "{ran:?}");
    let record = ran.json();
    assert_eq!(record["interrupted"], true);
    assert!(record["published"]["messages"].as_u64().unwrap() > 0);
    assert!(ran.err.contains("interrupted"), "{}", ran.err);
    assert!(
        ran.err.contains("measuring"),
        "progress was asked for: {}",
        ran.err
    );
    let address = record["server"]["address"].as_str().unwrap();
    assert!(
        std::net::TcpStream::connect(address).is_err(),
        "the server lives on"
    );
}

#[test]
fn a_scenario_of_a_file_can_be_changed_by_flags() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("mine.toml");
    fs::write(
        &file,
        "[scenario.mine]\npublishers = 2\nsize = 64\nduration = '200ms'\nwarm-up = 0\n",
    )
    .unwrap();
    let file = file.display().to_string();
    // With only one scenario in the file, its name is optional.
    let ran = ran(&[
        "run",
        "--file",
        &file,
        "--start",
        "nats-server",
        "--size",
        "256",
        "--json",
        "-",
    ]);
    assert_eq!(ran.code, Some(0), "{ran:?}");
    let scenario = &ran.json()["scenario"];
    assert_eq!(scenario["name"], "mine");
    assert_eq!(scenario["publishers"], 2);
    assert_eq!(scenario["size"]["fixed"], 256);
}
