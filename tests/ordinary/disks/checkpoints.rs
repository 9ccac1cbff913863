//! A start reads little of a large stream, and damage in the rest is still told.

use super::tools::{PATIENCE, segments, store_check};
use crate::support::Launch;
use crate::support::jetstream::StoringServer;
use serde_json::json;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

const MESSAGES: u64 = 100;

/// A stopped server whose stream has 50 MB, and a flipped bit in the first message. The disk has
/// done that, so the time of the file is as it was.
fn damaged(signal: &str) -> StoringServer {
    let mut server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    for sequence in 1..=MESSAGES {
        assert_eq!(client.store("s", &vec![b'x'; 500_000])["seq"], sequence);
    }
    let first = segments(server.store(), "S").remove(0);
    let checkpoint = first.with_file_name("checkpoint");
    let begun = std::time::Instant::now();
    while !checkpoint.exists() {
        assert!(begun.elapsed() < PATIENCE, "no checkpoint is written");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    server.stop(signal);
    let time = fs::metadata(&first).and_then(|file| file.modified());
    let file = File::options().write(true).open(first).expect("a segment");
    file.write_all_at(b"y", 100_000).expect("a segment");
    file.set_modified(time.expect("a time")).expect("a segment");
    server
}

#[test]
fn damage_before_a_checkpoint_is_told_when_it_is_read_and_from_then_on() {
    for signal in ["INT", "KILL"] {
        let mut server = damaged(signal);
        assert_eq!(store_check(server.store()).0, Some(1));
        server.start_again();
        let mut client = server.client();
        let state = client.state("S");
        assert!(state["lost"].is_null(), "the segment was read: {state}");
        assert_eq!(state["messages"], MESSAGES);
        let answer = client.api("STREAM.MSG.GET.S", r#"{"seq":1}"#);
        assert_eq!(answer["error"]["code"], 500, "{answer}");
        server.restart("INT");
        assert_eq!(server.client().state("S")["lost"]["msgs"], json!([1]));
    }
}

#[test]
fn a_start_reads_all_segments_if_the_checkpoint_is_damaged() {
    let mut server = damaged("INT");
    let checkpoint = segments(server.store(), "S")[0].with_file_name("checkpoint");
    let mut bytes = fs::read(&checkpoint).expect("a checkpoint");
    let place = bytes.len() - 10;
    bytes[place] ^= 1;
    fs::write(checkpoint, bytes).expect("a checkpoint");
    server.start_again();
    let state = server.client().state("S");
    assert_eq!(state["lost"]["msgs"], json!([1]));
    assert_eq!(state["messages"], MESSAGES - 1);
}
