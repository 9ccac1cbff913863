//! Scenarios on streams against real servers, with short runs.

use crate::command::{bench, example, ran, trunkline};
use bench_harness::Comparison;
use bench_harness::server::{RunningServer, ServerTable};
use std::fs;

const SCENARIOS: &str = "
[scenario.publish-one-by-one]
jetstream = 'publish'
publishers = 3
streams = 2
subjects = 10
[scenario.publish-memory]
jetstream = 'publish'
storage = 'memory'
window = 1000
size = '16..300'
[scenario.publish-at-a-rate]
jetstream = 'publish'
window = 50
rate = '5k'
[scenario.fetch]
jetstream = 'fetch'
stored = 3050
batch = 100
[scenario.consume]
jetstream = 'consume'
stored = 6000
subjects = 30
streams = 3
subscribers = 6
[scenario.consume-ack]
jetstream = 'consume'
stored = 5000
ack = 'explicit'
[scenario.queue]
jetstream = 'queue'
publishers = 2
subscribers = 4
streams = 2
subjects = 2
window = 100
[scenario.publish-ids]
jetstream = 'publish'
publishers = 2
streams = 2
subjects = 50
window = 100
message-ids = 0.7
[scenario.consume-filtered]
jetstream = 'consume'
stored = 3001
streams = 2
filters = 3
subjects = 20
subscribers = 12
message-ids = 0.5
[scenario.live]
jetstream = 'live'
publishers = 2
window = 50
filters = 2
subjects = 20
zipf = 1
subscribers = 4
size = '16..300'
message-ids = 1
ack = 'explicit'
[scenario.queue-filtered]
jetstream = 'queue'
window = 50
filters = 2
subjects = 4
subscribers = 4
[scenario.put]
jetstream = 'put'
publishers = 5
subjects = 503
pick = 'uniform'
[scenario.get]
jetstream = 'get'
publishers = 5
subjects = 503
streams = 2
pick = 'uniform'
";

#[test]
fn both_servers_pass_every_kind_of_work() {
    pass_every_kind_of_work(&["--trunkline", trunkline()]);
}

#[test]
fn the_yardstick_passes_every_kind_of_work() {
    let program = format!("simplest-streams={}", example("simplest_streams"));
    pass_every_kind_of_work(&["--first", "simplest-streams", "--bin", &program]);
}

/// Compares the server of these arguments with nats-server. There are ratios only if both passed
/// verification.
fn pass_every_kind_of_work(first: &[&str]) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("scenarios.toml");
    fs::write(&file, SCENARIOS).unwrap();
    let file = file.display().to_string();
    let arguments = [
        "compare",
        "--against",
        "nats-server",
        "--file",
        &file,
        "--at",
        "saturation",
        "--pairs",
        "1",
        "--duration",
        "100ms",
        "--warm-up",
        "20ms",
        "--json",
        "-",
    ];
    let ran = ran(&[&arguments, first].concat());
    assert_eq!(ran.code, Some(0), "{ran:?}");
    let comparison: Comparison = serde_json::from_str(&ran.out).unwrap();
    assert_eq!(
        comparison.cases.len(),
        SCENARIOS.matches("[scenario").count()
    );
    for case in &comparison.cases {
        let name = &case.scenario.name;
        assert!(
            case.ratios.contains_key("nats-server"),
            "{name}: {}",
            ran.err
        );
        for record in case.rounds.iter().flat_map(|round| &round.records) {
            assert!(record.delivered.messages > 0, "{record:?}");
            assert_eq!(record.disk.is_some(), name != "publish-memory");
            let jetstream = record.scenario.jetstream.unwrap();
            if let Some(size) = record.scenario.size.fixed() {
                let expected = record.delivered.messages * u64::from(size);
                assert_eq!(record.delivered.payload_bytes, expected, "{name}");
            }
            if jetstream.work.reads_prefilled() {
                let each = record.scenario.subscribers / jetstream.classes();
                let expected = u64::from(jetstream.stored * each);
                assert_eq!(record.delivered.messages, expected, "{name}");
            }
        }
    }
}

#[test]
fn redis_streams_take_part_where_clients_publish_to_files() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("scenarios.toml");
    fs::write(&file, SCENARIOS).unwrap();
    let file = file.display().to_string();
    let run = |name| {
        let server = ["run", name, "--file", &file, "--start", "redis-always"];
        ran(&[&server[..], &["--duration", "100ms", "--warm-up", "20ms"]].concat())
    };
    for name in ["publish-one-by-one", "publish-at-a-rate"] {
        let ran = run(name);
        assert_eq!(ran.code, Some(0), "{ran:?}");
        assert!(ran.out.contains("each is stored once"), "{}", ran.out);
    }
    let ran = run("queue");
    assert_eq!(ran.code, Some(2), "{ran:?}");
    assert!(ran.err.contains("no JetStream consumers"), "{}", ran.err);
}

/// The messages add up to more than the 64 MiB that nats-server buffers for a connection.
#[test]
fn large_messages_do_not_make_the_generator_a_slow_consumer() {
    for work in [
        "consume --stored 200",
        "fetch --stored 200",
        "publish --messages 200 --warm-up 0s",
    ] {
        let line = format!("run --start nats-server --size 900KiB --json - --jetstream {work}");
        let ran = ran(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(ran.code, Some(0), "{ran:?}");
        assert_eq!(ran.json()["delivered"]["messages"], 200, "{work}");
    }
}

#[test]
fn a_run_says_what_it_verified() {
    let arguments = [
        "run",
        "kv-put",
        "--start",
        "nats-server",
        "--subjects",
        "1k",
    ];
    let short = ["--duration", "50ms", "--warm-up", "0s"];
    let ran = ran(&[&arguments[..], &short].concat());
    assert_eq!(ran.code, Some(0), "{ran:?}");
    for expected in ["each key has its last value", "an fsync takes", "until ack"] {
        assert!(ran.out.contains(expected), "no {expected} in {}", ran.out);
    }
}

#[test]
fn a_server_without_streams_learns_how_to_start() {
    let table = ServerTable::built_in();
    let server = RunningServer::start(table.named("nats-server").unwrap(), &[]).unwrap();
    let address = server.address.to_string();
    let ran = ran(&["run", "stream-publish-1", "--server", &address]);
    assert_eq!(ran.code, Some(2), "{ran:?}");
    assert!(ran.err.contains("Start it with `-js`"), "{}", ran.err);
}

#[test]
fn a_killed_server_keeps_what_it_has_acknowledged() {
    for server in ["trunkline", "nats-server"] {
        let ran = ran(&[
            "crash",
            "--server",
            server,
            "--trunkline",
            trunkline(),
            "--kills",
            "3",
        ]);
        assert_eq!(ran.code, Some(0), "{ran:?}");
        let expected = [
            "killed 3 times",
            "no acknowledged message is missing, repeated, out of order or changed",
        ];
        for text in expected {
            assert!(ran.out.contains(text), "no {text} in {}", ran.out);
        }
    }
}

/// The script simulates a server that persists nothing: it starts with an empty store each time.
#[test]
fn a_server_that_forgets_is_found() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("servers.toml");
    let script = "rm -rf jetstream; exec nats-server -a 127.0.0.1 -p {port} -js -sd .";
    let text = format!(
        "[forgetful]\nprotocol = 'nats'\ncommand = ['sh', '-c', '{script}']\nready = {{ expect = 'INFO ' }}\n"
    );
    fs::write(&file, text).unwrap();
    let file = file.display().to_string();
    let arguments = [
        "crash",
        "--servers",
        &file,
        "--server",
        "forgetful",
        "--kills",
        "1",
    ];
    let ran = bench(&arguments)
        .env("TMPDIR", directory.path())
        .output()
        .unwrap();
    let out = String::from_utf8_lossy(&ran.stdout);
    assert_eq!(ran.status.code(), Some(1), "{out}");
    assert!(
        out.contains("FAILED") && out.contains("stream not found"),
        "{out}"
    );
    assert!(out.contains("files are kept in"), "{out}");
}
