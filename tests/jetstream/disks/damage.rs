//! Damage at the end of a stream is reported, and no sequence is given twice.

use super::calls::{self, Call, Kind};
use super::tools::{PATIENCE, segments, store_check, store_command};
use crate::support::jetstream::StoringServer;
use crate::support::{Launch, wait_until};
use serde_json::json;
use std::fs;
use std::path::Path;
use std::process::Command;

/// A stopped server whose stream has 200 messages of 1,000 bytes, each with its number.
fn stopped(signals: &[&str]) -> StoringServer {
    let mut server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"],"duplicate_window":100000000"#);
    for number in 1..=200 {
        let body = format!("{:<1000}", format!("message {number}."));
        assert_eq!(client.store("s", body.as_bytes())["seq"], number);
    }
    let (last, earlier) = signals.split_last().expect("a signal");
    earlier.iter().for_each(|signal| server.restart(signal));
    server.stop(last);
    server
}

fn change(file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(file).expect("a segment");
    change(&mut bytes);
    fs::write(file, bytes).expect("a segment");
}

fn place_of(bytes: &[u8], number: u64) -> usize {
    let text = format!("message {number}.");
    memchr::memmem::find(bytes, text.as_bytes()).expect("the message is in the file")
}

/// Damages the newest segment, which costs the messages from `first_lost` on.
fn is_reported(signals: &[&str], first_lost: u64, damage: impl FnOnce(&mut Vec<u8>)) {
    let mut server = stopped(signals);
    assert_eq!(store_check(server.store()).0, Some(0));
    let newest = segments(server.store(), "S").pop().expect("a segment");
    change(&newest, damage);
    let (code, report) = store_check(server.store());
    assert!(code == Some(1) && report.contains("DAMAGED"), "{report}");
    let lost = json!((first_lost..=200).collect::<Vec<u64>>());
    for (signal, next) in [("KILL", 201), ("INT", 202), ("INT", 203)] {
        server.start_again();
        let mut client = server.client();
        let state = client.state("S");
        assert_eq!(state["lost"]["msgs"], lost, "{state}");
        assert_eq!(state["messages"], first_lost - 1 + next - 201, "{state}");
        assert_eq!(client.store("s", b"new")["seq"], next);
        assert!(server.server().logs_within("damaged", PATIENCE));
        server.stop(signal);
    }
}

#[test]
fn a_cut_segment_is_reported() {
    is_reported(&["INT"], 90, |bytes| bytes.truncate(place_of(bytes, 90)));
}

#[test]
fn a_cut_between_two_commit_batches_is_reported() {
    // The head of the record, and the subject.
    is_reported(&["INT"], 90, |bytes| {
        bytes.truncate(place_of(bytes, 90) - 33)
    });
}

#[expect(clippy::ptr_arg, reason = "other kinds of damage change the length")]
fn flip_in_last_message(bytes: &mut Vec<u8>) {
    let place = place_of(bytes, 200);
    bytes[place] ^= 1;
}

#[test]
fn a_flipped_bit_in_the_last_message_is_reported() {
    is_reported(&["INT"], 200, flip_in_last_message);
}

/// The stream is not read at the start, and has not changed before the clean stop.
#[test]
fn a_flipped_bit_in_a_resting_stream_is_reported() {
    is_reported(&["KILL", "INT"], 200, flip_in_last_message);
}

#[test]
fn a_missing_newest_segment_is_reported() {
    // With this limit, segments have 1 MB.
    let mut server = StoringServer::start_with(Launch::trunkline(1), "max_file_store: 10MB");
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    for _ in 0..3 {
        client.store("s", &vec![b'x'; 400_000]);
    }
    server.stop("INT");
    let found = segments(server.store(), "S");
    assert_eq!(found.len(), 2);
    fs::remove_file(&found[1]).expect("a segment");
    assert_eq!(store_check(server.store()).0, Some(1));
    server.start_again();
    let mut client = server.client();
    assert_eq!(client.state("S")["lost"]["msgs"], json!([3]));
    assert_eq!(client.store("s", b"new")["seq"], 4);
}

/// Starts a server whose stream has lost the acknowledged messages `first_lost` to `last`.
fn skips_the_lost_tail(mut server: StoringServer, first_lost: u64, last: u64) {
    let mut next = None;
    for signal in ["KILL", "INT", "INT"] {
        server.start_again();
        let mut client = server.client();
        let state = client.state("S");
        assert_eq!(state["lost"]["msgs"][0], first_lost, "{state}");

        let sequence = client.store("s", b"new")["seq"].as_u64().expect("an ack");
        assert!(sequence > last, "{sequence} is reused");
        assert_eq!(sequence, next.unwrap_or(sequence), "the stream skips once");
        next = Some(sequence + 1);
        server.stop(signal);
    }
}

/// The messages after about the hundredth are only in the write-ahead log.
#[test]
fn a_segment_that_is_cut_after_a_crash_is_reported() {
    for should_repair in [false, true] {
        let server = stopped(&["KILL"]);
        let newest = segments(server.store(), "S").pop().expect("a segment");
        change(&newest, |bytes| bytes.truncate(place_of(bytes, 50) - 33));

        let (code, report) = store_check(server.store());
        let is_named = report.contains("may have lost messages from sequence 50 on");
        assert!(code == Some(1) && is_named, "{report}");
        if should_repair {
            let (code, report) = store_command("repair", server.store());
            assert_eq!(code, Some(0), "{report}");
        }
        skips_the_lost_tail(server, 50, 200);
    }
}

/// `11-progress-mark.tar.gz` is from a killed server, whose file `end` says how far it had written.
/// `WRITE_STORE=DIR` writes it.
#[test]
fn a_store_with_a_progress_mark_is_read() {
    const SAMPLE: &str = "11-progress-mark.tar.gz";
    let tar = |mode: &str, folder: &Path, store: &Path| {
        let mut tar = Command::new("tar");
        tar.arg(mode).arg(folder.join(SAMPLE)).arg("-C").arg(store);
        assert!(tar.arg("jetstream").status().expect("tar runs").success());
    };
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        return tar("-czf", Path::new(&folder), stopped(&["KILL"]).store());
    }

    let unpacked = || {
        let mut server = StoringServer::start(Launch::trunkline(1));
        server.stop("INT");
        fs::remove_dir_all(server.store().join("jetstream")).expect("a store");
        let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/store");
        tar("-xzf", &samples, server.store());
        server
    };
    let mut intact = unpacked();
    intact.start_again();
    let state = intact.client().state("S");
    assert!(
        state["messages"] == 200 && state["lost"].is_null(),
        "{state}"
    );

    let cut = unpacked();
    let newest = segments(cut.store(), "S").pop().expect("a segment");
    change(&newest, |bytes| bytes.truncate(place_of(bytes, 50) - 33));
    skips_the_lost_tail(cut, 50, 200);
}

#[test]
fn a_newest_segment_that_is_missing_after_a_crash_is_reported() {
    // With this limit, segments have 1 MB.
    let mut server = StoringServer::start_with(Launch::trunkline(1), "max_file_store: 10MB");
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    for _ in 0..4 {
        client.store("s", &vec![b'x'; 400_000]);
    }
    server.stop("KILL");

    fs::remove_file(&segments(server.store(), "S")[1]).expect("a segment");
    assert_eq!(store_check(server.store()).0, Some(1));
    skips_the_lost_tail(server, 3, 4);
}

#[test]
fn a_mirror_that_is_cut_after_a_crash_copies_its_messages_again() {
    let mut server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    client.add_stream("M", r#""mirror":{"name":"S"}"#);
    for number in 1..=10 {
        client.store("s", format!("message {number}.").as_bytes());
    }
    assert!(wait_until(PATIENCE, || client.state("M")["messages"] == 10));
    server.stop("KILL");

    change(&segments(server.store(), "M")[0], |bytes| {
        bytes.truncate(place_of(bytes, 5));
    });
    server.start_again();
    let mut client = server.client();
    assert!(wait_until(PATIENCE, || client.state("M")["messages"] == 10));
    assert_eq!(client.state("M")["last_seq"], 10);
}

#[test]
fn damage_that_a_read_finds_is_reported() {
    let mut server = stopped(&["INT"]);
    std::thread::sleep(std::time::Duration::from_millis(150));
    server.start_again();
    let mut client = server.client();
    assert!(client.state("S")["lost"].is_null());
    change(&segments(server.store(), "S")[0], |bytes| {
        let place = place_of(bytes, 7);
        bytes[place] ^= 1;
    });
    let answer = client.api("STREAM.MSG.GET.S", r#"{"seq":7}"#);
    assert_eq!(answer["error"]["code"], 500, "{answer}");
    assert_eq!(client.state("S")["lost"]["msgs"], json!([7]));
    assert!(
        server
            .server()
            .logs_within("has damaged messages", PATIENCE)
    );
}

/// The stop itself writes a last commit batch, with the progress of the consumer.
#[test]
fn the_end_is_marked_after_the_last_commit_batch_of_a_stop() {
    let mut server = StoringServer::start(Launch::trunkline(2));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    client.add_consumer("S", "c", r#""ack_policy":"explicit""#);
    client.store("s", b"message 1.");
    assert_eq!(client.fetch("S", "c", 1, PATIENCE).len(), 1);
    server.stop("INT");
    change(&segments(server.store(), "S")[0], |bytes| {
        bytes.truncate(place_of(bytes, 1));
    });
    server.start_again();
    assert_eq!(server.client().store("s", b"new")["seq"], 2);
}

/// NFS gives an exclusive lock only for a file that is open for writing.
#[test]
fn a_store_on_nfs_can_be_checked() {
    let server = stopped(&["INT"]);
    let mut is_writable = false;
    let decide = |call: &Call| {
        if call.kind == Kind::Open {
            is_writable = call.opens_to_write();
        }
        let is_exclusive = call.kind == Kind::Lock && call.detail & libc::LOCK_EX as u64 != 0;
        (is_exclusive && !is_writable).then_some(libc::EBADF)
    };
    let store = server.store();
    let (code, report) = calls::watch(decide, || store_check(store));
    assert!(code == Some(0) && report.contains("good"), "{report}");
}
