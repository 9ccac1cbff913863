//! A segment that is missing is reported, and one that a start does not expect is never removed.

use super::tools::{PATIENCE, files, health, segments, store_check};
use crate::support::jetstream::StoringServer;
use crate::support::{Launch, wait_until};
use serde_json::json;
use std::fs;
use std::path::Path;

/// A stopped server with three segments of two messages each. The last has the configuration.
fn stopped(signal: &str) -> StoringServer {
    // With this limit, segments have 1 MB.
    let mut server = StoringServer::start_with(Launch::trunkline(1), "max_file_store: 10MB");
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    for _ in 0..6 {
        client.store("s", &vec![b'x'; 400_000]);
    }
    client.must("STREAM.UPDATE.S", r#"{"name":"S","subjects":["s","t"]}"#);
    server.stop(signal);
    assert_eq!(segments(server.store(), "S").len(), 3);
    server
}

fn is_set_aside(file: &Path) -> bool {
    wait_until(PATIENCE, || file.with_extension("seg.damaged-1").exists())
}

#[test]
fn a_missing_segment_is_reported_and_can_be_put_back() {
    for (index, signal) in [(0, "INT"), (1, "INT"), (1, "KILL"), (2, "INT")] {
        let mut server = stopped(signal);
        let file = segments(server.store(), "S").remove(index);
        let away = server.store().join("away");
        fs::rename(&file, &away).expect("a segment");
        let missing = format!("0000000{}.seg is missing", index + 1);
        for round in 0..2 {
            let (code, report) = store_check(server.store());
            assert!(code == Some(1) && report.contains(&missing), "{report}");
            server.start_again();
            assert!(server.server().logs_within(&missing, PATIENCE));
            let mut client = server.client();
            if round == 0 || index > 0 {
                let lost = json!([2 * index + 1, 2 * index + 2]);
                assert_eq!(client.state("S")["lost"]["msgs"], lost);
            }
            assert_eq!(client.store("s", b"new")["seq"], 7 + round);
            server.stop("INT");
        }
        fs::rename(&away, &file).expect("a segment");
        server.start_again();
        let state = server.client().state("S");
        if index == 0 {
            // The stream has begun after it meanwhile.
            assert!(is_set_aside(&file));
        } else {
            assert!(state["messages"] == 8 && state["lost"].is_null(), "{state}");
        }
    }
}

#[test]
fn the_segments_of_a_backup_that_is_copied_over_a_later_state_are_set_aside() {
    let mut server = stopped("INT");
    let mut backup = segments(server.store(), "S");
    backup.pop();
    let contents = backup.iter().map(|file| fs::read(file).expect("a segment"));
    let contents: Vec<_> = contents.collect();
    server.start_again();
    let mut client = server.client();
    client.must("STREAM.PURGE.S", "");
    assert!(wait_until(PATIENCE, || !backup[1].exists()));
    for _ in 0..3 {
        client.store("s", &vec![b'y'; 400_000]);
    }
    server.stop("INT");
    for (file, content) in backup.iter().zip(contents) {
        fs::write(file, content).expect("a segment");
    }
    assert_eq!(store_check(server.store()).0, Some(1));
    server.start_again();
    assert_eq!(server.client().state("S")["messages"], 3);
    assert!(backup.iter().all(|file| is_set_aside(file)));
}

#[test]
fn the_newest_segment_is_read_without_its_head_after_a_crash() {
    let mut server = stopped("KILL");
    let file = segments(server.store(), "S").remove(2);
    let mut bytes = fs::read(&file).expect("a segment");
    bytes[..512].fill(0);
    fs::write(&file, bytes).expect("a segment");
    for next in [7, 8] {
        server.start_again();
        let mut client = server.client();
        assert_eq!(client.state("S")["lost"]["msgs"], json!([5]));
        assert_eq!(client.store("s", b"new")["seq"], next);
        server.stop("KILL");
    }
}

#[test]
fn a_stream_whose_only_segment_is_cut_after_a_crash_is_not_removed() {
    for length in [0, 100] {
        let mut server = StoringServer::start(Launch::trunkline(1));
        server.client().add_stream("S", r#""subjects":["s"]"#);
        server.client().store("s", b"message");
        server.stop("KILL");
        let file = segments(server.store(), "S").remove(0);
        let bytes = fs::read(&file).expect("a segment");
        fs::write(&file, &bytes[..length]).expect("a segment");
        assert_eq!(store_check(server.store()).0, Some(1));
        server.start_again();
        let info = server.client().api("STREAM.INFO.S", "");
        assert_eq!(info["error"]["err_code"], 10194, "{info}");
        assert_ne!(health(server.server())["status"], "ok");
        assert!(files(server.store()).contains(&file));
    }
}
