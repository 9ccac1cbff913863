//! Old messages are found through index files, and also without them.

use super::calls::{self, Call, Kind};
use super::tools::{PATIENCE, files, sequence_in, store_check};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, wait_until};
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

const MESSAGES: u64 = 12_000;
const RARE: [u64; 4] = [300, 400, 500, 9000];

fn subject_of(sequence: u64) -> String {
    if RARE.contains(&sequence) {
        "s.rare".to_owned()
    } else {
        format!("s.{}", sequence % 7)
    }
}

fn index_files(server: &StoringServer) -> Vec<PathBuf> {
    let mut found = files(server.store());
    found.retain(|path| path.extension().is_some_and(|end| end == "idx"));
    found
}

/// A stream of a dozen segments, which have their index files.
fn filled() -> StoringServer {
    let server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    let fields = r#""subjects":["s.*"],"max_bytes":16000000,"allow_direct":true"#;
    client.add_stream("S", fields);
    for sequence in 1..=MESSAGES {
        let subject = subject_of(sequence);
        let payload = format!("{sequence:1000}");
        match sequence % 200 {
            0 => assert_eq!(client.store(&subject, payload.as_bytes())["seq"], sequence),
            _ => client.send(&subject, "", &[], payload.as_bytes()),
        }
    }
    assert!(wait_until(PATIENCE, || index_files(&server).len() >= 9));
    server
}

/// The sequence in the payload that a direct get finds.
fn get(client: &mut ApiClient, body: &str) -> Option<u64> {
    let answer = client.request("$JS.API.DIRECT.GET.S", &[], body.as_bytes());
    assert!(matches!(answer.status(), None | Some(404)), "{body}");
    String::from_utf8_lossy(answer.payload())
        .trim()
        .parse()
        .ok()
}

fn assert_whole(client: &mut ApiClient, deleted: &[u64]) {
    let state = client.state("S");
    assert_eq!(state["messages"], MESSAGES - deleted.len() as u64);
    assert!(state["lost"].is_null(), "{state}");
    for sequence in (1..=MESSAGES).step_by(199).chain(deleted.iter().copied()) {
        let wanted = Some(sequence).filter(|sequence| !deleted.contains(sequence));
        assert_eq!(get(client, &format!(r#"{{"seq":{sequence}}}"#)), wanted);
    }
    let next = get(client, r#"{"seq":301,"next_by_subj":"s.rare"}"#);
    assert_eq!(next, Some(400));
    let fields = r#""ack_policy":"none","filter_subject":"s.rare""#;
    assert_eq!(client.add_consumer("S", "c", fields)["num_pending"], 4);
    let messages = client.fetch("S", "c", RARE.len(), PATIENCE);
    let found = messages.iter().map(|message| sequence_in(&message.reply));
    assert_eq!(found.collect::<Vec<_>>(), RARE);
    client.must("CONSUMER.DELETE.S.c", "");
}

#[test]
fn index_files_that_are_missing_damaged_or_of_another_segment_are_recreated() {
    let mut server = filled();
    server.stop("INT");
    let all = index_files(&server);
    let mut flipped = fs::read(&all[1]).expect("an index");
    flipped[100] ^= 1;
    fs::remove_file(&all[0]).expect("an index");
    fs::write(&all[1], &flipped).expect("an index");
    fs::write(&all[2], b"TRKL").expect("an index");
    fs::copy(&all[4], &all[3]).expect("an index");
    assert_eq!(store_check(server.store()).0, Some(0));
    server.start_again();
    assert_whole(&mut server.client(), &[]);
    let is_new = || all[0].exists() && fs::read(&all[1]).is_ok_and(|bytes| bytes != flipped);
    assert!(wait_until(PATIENCE, is_new));
    server.restart("INT");
    assert_whole(&mut server.client(), &[]);
}

#[test]
fn deletions_in_old_segments_outlast_a_crash_and_a_purge_leaves_no_index_file() {
    let mut server = filled();
    server.restart("INT");
    let mut client = server.client();
    let deleted = [2, 2500, 5000];
    for sequence in deleted {
        client.must("STREAM.MSG.DELETE.S", &format!(r#"{{"seq":{sequence}}}"#));
    }
    server.stop("KILL");
    // The deletion has overwritten the record, so this one is in neither file.
    fs::remove_file(&index_files(&server)[0]).expect("an index");
    server.start_again();
    let mut client = server.client();
    assert_whole(&mut client, &deleted);
    assert_eq!(client.must("STREAM.PURGE.S", "")["purged"], MESSAGES - 3);
    assert!(wait_until(PATIENCE, || index_files(&server).is_empty()));
}

#[test]
fn a_start_without_a_checkpoint_makes_the_index_files() {
    let mut server = filled();
    server.stop("INT");
    let all = index_files(&server);
    for path in all.iter().chain([&all[0].with_file_name("checkpoint")]) {
        fs::remove_file(path).expect("a file");
    }
    server.start_again();
    assert_whole(&mut server.client(), &[]);
    assert!(wait_until(PATIENCE, || all
        .iter()
        .all(|path| path.exists())));
}

#[test]
fn an_index_that_cannot_be_read_is_no_absence() {
    let is_failing = AtomicBool::new(false);
    let decide =
        |call: &Call| (call.kind == Kind::Read && is_failing.load(SeqCst)).then_some(libc::EIO);
    calls::watch(decide, || {
        let mut server = filled();
        server.restart("INT");
        let mut client = server.client();
        assert_eq!(client.state("S")["messages"], MESSAGES);
        is_failing.store(true, SeqCst);
        for body in [r#"{"seq":3000}"#, r#"{"seq":4500,"next_by_subj":"s.1"}"#] {
            assert_eq!(client.api("STREAM.MSG.GET.S", body)["error"]["code"], 503);
        }
        let answer = client.api("STREAM.MSG.DELETE.S", r#"{"seq":6000}"#);
        assert_eq!(answer["error"]["code"], 500, "{answer}");
        is_failing.store(false, SeqCst);
        let mut is_there = |sequence: u64| {
            let answer = client.api("STREAM.MSG.GET.S", &format!(r#"{{"seq":{sequence}}}"#));
            answer["message"]["seq"] == sequence
        };
        assert!(wait_until(PATIENCE, || [3000, 4500, 6000]
            .map(&mut is_there)
            == [true; 3]));
        assert_whole(&mut client, &[]);
    });
}
