//! A read that fails is no damage, and no absence.

use super::calls::{self, Call, Kind};
use super::tools::{PATIENCE, await_health, health, publish_many, sequence_in};
use crate::support::jetstream::StoringServer;
use crate::support::{Launch, wait_until};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

/// A stream with 1,000 messages, of which next to none is in memory.
fn with_cold_cache() -> StoringServer {
    let mut server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    let fields = r#""subjects":["s.*"],"allow_direct":true,"duplicate_window":100000000"#;
    client.add_stream("S", fields);
    publish_many(&mut client, "s.a", 1000, 1000);
    client.add_consumer("S", "c", r#""ack_policy":"explicit""#);
    // A start reads the messages of the window for duplicates.
    std::thread::sleep(Duration::from_millis(150));
    server.restart("INT");
    assert_eq!(server.client().state("S")["messages"], 1000);
    server
}

#[test]
fn a_consumer_waits_while_there_are_no_descriptors() {
    let server = with_cold_cache();
    let mut client = server.client();
    let pid = Pid::from_raw(server.server().pid().cast_signed());
    let none = Rlimit {
        current: Some(3),
        ..getrlimit(Resource::Nofile)
    };
    let usual = prlimit(pid, Resource::Nofile, none).expect("the server is our child");
    client.pull("S", "c", r#"{"batch":1000}"#);
    let failures = || server.server().log().matches("Too many open files").count();
    assert!(wait_until(PATIENCE, || failures() > 3));
    assert_eq!(client.consumer("S", "c")["num_pending"], 1000);
    prlimit(pid, Resource::Nofile, usual).expect("the server is our child");
    for sequence in 1..=1000 {
        assert_eq!(sequence_in(&client.next().reply), sequence);
    }
    assert!(client.state("S")["lost"].is_null());
}

#[test]
fn gets_answer_with_an_error_of_the_server() {
    let is_failing = AtomicBool::new(false);
    let decide =
        |call: &Call| (call.kind == Kind::Read && is_failing.load(SeqCst)).then_some(libc::EIO);
    calls::watch(decide, || {
        let server = with_cold_cache();
        let mut client = server.client();
        is_failing.store(true, SeqCst);
        for body in [r#"{"seq":5}"#, r#"{"seq":6,"next_by_subj":"s.a"}"#] {
            assert_eq!(client.api("STREAM.MSG.GET.S", body)["error"]["code"], 503);
        }
        for body in [
            r#"{"seq":7}"#,
            r#"{"seq":8,"batch":10}"#,
            r#"{"multi_last":["s.*"],"up_to_seq":9}"#,
        ] {
            let answer = client.request("$JS.API.DIRECT.GET.S", &[], body.as_bytes());
            assert_eq!(answer.status(), Some(500), "{body}");
        }
        client.pull("S", "c", "1");
        let wanted = r#"JetStream stream "S" on account "$G" cannot read its files"#;
        assert!(wait_until(PATIENCE, || health(server.server())["error"] == wanted));
        is_failing.store(false, SeqCst);
        assert_eq!(sequence_in(&client.next().reply), 1);
        let mut is_there = || client.api("STREAM.MSG.GET.S", r#"{"seq":5}"#)["message"]["seq"] == 5;
        assert!(wait_until(PATIENCE, &mut is_there));
        await_health(server.server());
    });
}

/// A file system becomes read-only after an error.
#[test]
fn messages_are_read_from_files_that_cannot_be_written() {
    let is_read_only = AtomicBool::new(false);
    let decide =
        |call: &Call| (call.opens_to_write() && is_read_only.load(SeqCst)).then_some(libc::EROFS);
    calls::watch(decide, || {
        let server = with_cold_cache();
        is_read_only.store(true, SeqCst);
        let answer = server.client().must("STREAM.MSG.GET.S", r#"{"seq":5}"#);
        assert_eq!(answer["message"]["seq"], 5);
    });
}
