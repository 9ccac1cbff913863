//! The trial of NATS Streaming. `$NATS_STREAMING_SERVER` adds that program to it.

use crate::command::{rejection, result};
use bench_harness::record::Trials;
use std::{env, fs};

#[test]
fn each_server_has_all_figures() {
    let against = env::var("NATS_STREAMING_SERVER").map_or_else(
        |_| String::new(),
        |path| format!("--against nats-streaming-server --bin nats-streaming-server={path}"),
    );
    let (trials, text): (Trials, _) = result(&format!(
        "streaming --count 700 --window 300 --pairs 1 {against}"
    ));
    for server in &trials.servers {
        let figures = &trials.rounds[0][server];
        assert_eq!(figures.len(), 4, "{text}");
        assert!(figures["publish_ns"] > 0.0 && figures["consume_ns"] > 0.0);
    }
}

#[test]
fn a_server_that_drops_messages_has_no_result() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("servers.toml");
    let table = r#"
        [trunkline-streaming]
        protocol = "nats"
        command = [
            "trunkline", "-a", "127.0.0.1", "-p", "{port}", "-sd", "{directory}",
            "-st", "memory", "-mm", "5",
        ]
    "#;
    fs::write(&file, table).unwrap();
    let text = rejection(&format!("streaming --count 9 --servers {}", file.display()));
    assert!(
        text.contains("message 6 was delivered instead of 1"),
        "{text}"
    );
}
