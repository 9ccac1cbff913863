//! Commands that cannot run exit with a clear message and code 2, and leave no incomplete file.

use crate::command::{Ran, SHORT, ran};
use crate::engine::fake::{Mistake, start};
use bench_harness::server::free_port;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::thread;

fn rejected(arguments: &[&str]) -> String {
    let Ran { code, out, err } = ran(arguments);
    assert_eq!(code, Some(2), "{err}");
    assert_eq!(out, "", "{err}");
    err
}

#[test]
fn an_unreachable_server_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let json = directory.path().join("run.json").display().to_string();
    let address = format!("127.0.0.1:{}", free_port().unwrap());
    let text = rejected(&["run", "--server", &address, "--json", &json]);
    assert!(
        text.contains(&format!("cannot connect to {address}")),
        "{text}"
    );
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
}

#[test]
fn a_server_that_speaks_something_else() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let _ = stream
                .unwrap()
                .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
        }
    });
    let text = rejected(&["run", "--server", &address]);
    assert!(text.contains("does not speak NATS"), "{text}");
}

#[test]
fn a_server_that_rejects_the_password() {
    let mut server = bench_harness::server::ServerTable::built_in()
        .named("nats-server")
        .unwrap()
        .clone();
    server.flags = ["--user", "me", "--pass", "right"]
        .map(ToOwned::to_owned)
        .to_vec();
    let started = bench_harness::server::RunningServer::start(&server, &[]).unwrap();
    let address = started.address.to_string();
    let text = rejected(&[
        "run",
        "--server",
        &address,
        "--user",
        "me",
        "--password",
        "wrong",
    ]);
    assert!(
        text.contains("rejected") && text.contains("uthorization"),
        "{text}"
    );
    assert!(!text.contains("wrong"), "the password is told: {text}");
    let url = format!("nats://me:right@{address}");
    let welcome = ran(&[&["run", "--server", &url][..], &SHORT].concat());
    assert_eq!(welcome.code, Some(0), "{welcome:?}");
}

#[test]
fn a_server_that_closes_midway() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let _ = stream.write_all(b"INFO {\"version\":\"1\",\"max_payload\":1048576}\r\n");
            let _ = stream.read(&mut [0; 4096]);
        }
    });
    let text = rejected(&["run", "--server", &address]);
    assert!(text.contains("closed"), "{text}");
}

#[test]
fn a_file_that_cannot_be_written_is_known_before_anything_runs() {
    let directory = tempfile::tempdir().unwrap();
    let json = directory
        .path()
        .join("no/such/folder.json")
        .display()
        .to_string();
    // No server listens at this address. The error is about the file, because files are opened
    // first.
    let address = format!("127.0.0.1:{}", free_port().unwrap());
    for command in [
        &["run", "--server", &address, "--json", &json][..],
        &["run", "--server", &address, "--hgrm", &json],
        &["run", "--server", &address, "--hlog", &json],
        &[
            "compare",
            "--first",
            "nats-server",
            "--against",
            "redis",
            "--json",
            &json,
        ],
    ] {
        let text = rejected(command);
        assert!(text.contains(&format!("cannot write {json}")), "{text}");
        assert!(text.contains("nothing was run"), "{text}");
    }
}

#[test]
fn a_scenario_file_with_a_typo() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("mine.toml");
    fs::write(&file, "[scenario.mine]\n\npublihsers = 2\n").unwrap();
    let file = file.display().to_string();
    let expected = format!(
        "trunkline-bench: {file}:3:1: there is no key `publihsers`; did you mean `publishers`?\n  \
         |\n3 | publihsers = 2\n  | ^^^^^^^^^^\n"
    );
    assert_eq!(rejected(&["run", "--file", &file]), expected);
    assert_eq!(rejected(&["scenarios", "--file", &file]), expected);
    assert_eq!(
        rejected(&["compare", "--file", &file, "--against", "nats-server"]),
        expected
    );
}

#[test]
fn a_missing_or_ambiguous_scenario_file_is_rejected() {
    let text = rejected(&["run", "--file", "no-such-file.toml"]);
    assert!(
        text.contains("cannot read the scenario file no-such-file.toml"),
        "{text}"
    );
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("two.toml");
    fs::write(&file, "[scenario.one]\n[scenario.two]\n").unwrap();
    let text = rejected(&["run", "--file", &file.display().to_string()]);
    assert!(
        text.contains("name one of the scenarios in the file: one, two"),
        "{text}"
    );
}

#[test]
fn scenarios_and_servers_that_do_not_exist() {
    let text = rejected(&["run", "fanout-8"]);
    assert!(text.contains("Did you mean `fan-out-8`?"), "{text}");
    let text = rejected(&["run", "--start", "nats"]);
    assert!(text.contains("Did you mean `nats-server`?"), "{text}");
    let text = rejected(&["compare", "--against", "nats-sever"]);
    assert!(text.contains("Did you mean `nats-server`?"), "{text}");
}

#[test]
fn a_program_that_is_missing_is_answered_before_anything_runs() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("servers.toml");
    fs::write(
        &file,
        "[ours]\nprotocol = 'nats'\ncommand = ['no-such-broker']\nget = 'ask Ann for it'\n",
    )
    .unwrap();
    let file = file.display().to_string();
    let text = rejected(&[
        "compare",
        "--servers",
        &file,
        "--first",
        "nats-server",
        "--against",
        "ours",
    ]);
    assert!(
        text.contains("cannot find the program `no-such-broker`: ask Ann for it"),
        "{text}"
    );
}

#[test]
fn a_server_that_does_not_start_is_quoted() {
    let text = rejected(&[
        "run",
        "--start",
        "nats-server",
        "--flags",
        "nats-server=--no-such-option",
    ]);
    assert!(text.contains("nats-server exited immediately"), "{text}");
    assert!(text.contains("no-such-option"), "{text}");
}

#[test]
fn values_that_mean_nothing() {
    for (arguments, expected) in [
        (&["run", "--publishers", "many"][..], "is not a count"),
        (&["run", "--size", "big"], "is not a number of bytes"),
        (&["run", "--publishers", "0"], "`publishers` is 0"),
        (&["run", "--wildcards", "2"], "`wildcards` is 2"),
        (
            &["run", "--duration", "1s", "--messages", "5"],
            "cannot be used with",
        ),
        (
            &["run", "--start", "redis", "--server", "x:1"],
            "cannot be used with",
        ),
        (&["compare", "--against", "trunkline"], "specified twice"),
        (&["compare"], "--against"),
        (
            &[
                "compare",
                "--against",
                "redis",
                "--first",
                "nats-server",
                "--pairs",
                "0",
            ],
            "--pairs 0",
        ),
        (
            &["run", "--start", "redis", "--bin", "redis"],
            "expected NAME=VALUE",
        ),
    ] {
        let text = rejected(arguments);
        assert!(text.contains(expected), "{arguments:?}: {text}");
    }
}

#[test]
fn escape_sequences_from_a_server_do_not_reach_the_terminal() {
    use std::io::{Read, Write};

    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            drop(socket.write_all(b"INFO {}\r\n-ERR '\x1b[2Jgone'\r\n"));
            drop(socket.read_to_end(&mut Vec::new()));
        }
    });

    let refused = crate::command::ran(&["run", "-s", &address]);
    assert!(refused.err.contains("[2Jgone"), "{refused:?}");
    assert!(!refused.err.contains('\x1b'), "{refused:?}");
}

#[test]
fn no_older_result_survives_an_error_during_the_run() {
    let directory = tempfile::tempdir().unwrap();
    let files = ["json", "csv", "html", "timeline"].map(|name| (name, directory.path().join(name)));
    let address = start(Mistake::Complain(100));
    let mut line = format!("run -s {address} --messages 500 --warm-up 0");
    for (name, path) in &files {
        fs::write(path, "The run passed").unwrap();
        line += &format!(" --{name} {}", path.display());
    }

    let text = rejected(&Vec::from_iter(line.split(' ')));
    assert!(text.contains("Something is rotten"), "{text}");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
}
