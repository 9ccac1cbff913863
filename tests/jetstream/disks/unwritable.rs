//! Requests whose changes the disk does not take get errors, and acks get no confirmation.

use super::calls::{self, Call, Kind};
use super::tools::{PATIENCE, await_health, store_check};
use crate::support::jetstream::StoringServer;
use crate::support::{Launch, wait_until};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

fn requests_get(code: u64, errno: i32) {
    let is_failing = AtomicBool::new(false);
    let decide = |call: &Call| {
        let needs_space = matches!(call.kind, Kind::Write | Kind::MakeDirectory);
        (needs_space && is_failing.load(SeqCst)).then_some(errno)
    };
    calls::watch(decide, || {
        let mut server = StoringServer::start(Launch::trunkline(1));
        let mut client = server.client();
        client.add_stream("S", r#""subjects":["s"]"#);
        client.add_consumer("S", "C", r#""ack_policy":"explicit""#);
        for _ in 0..3 {
            client.store("s", b"x");
        }
        let fetched = client.fetch("S", "C", 1, PATIENCE);
        client.listen("answer");
        is_failing.store(true, SeqCst);
        let requests = [
            ("STREAM.CREATE.N", r#"{"name":"N"}"#),
            ("STREAM.MSG.DELETE.S", r#"{"seq":2}"#),
            ("STREAM.PURGE.S", ""),
            ("STREAM.UPDATE.S", r#"{"name":"S","subjects":["t"]}"#),
        ];
        client.send(&fetched[0].reply, "answer", &[], b"+ACK");
        for (request, body) in requests {
            client.send(
                &format!("$JS.API.{request}"),
                "answer",
                &[],
                body.as_bytes(),
            );
        }
        for _ in requests {
            let answer = client.next_within(Duration::from_secs(8));
            let answer = answer.expect("each request gets an answer").json();
            assert_eq!(answer["error"]["err_code"], code, "{answer}");
        }
        assert!(client.next_within(Duration::from_millis(200)).is_none());
        is_failing.store(false, SeqCst);
        assert!(client.next().payload().is_empty(), "the ack is confirmed");
        assert!(wait_until(PATIENCE, || client.store("t", b"x")["seq"] == 4));
        await_health(server.server());
        server.restart("KILL");
        assert_eq!(server.client().state("S")["messages"], 1);
    });
}

#[test]
fn requests_get_errors_when_not_even_the_reserve_helps() {
    requests_get(10023, libc::ENOSPC);
}

#[test]
fn requests_get_errors_while_writes_fail() {
    requests_get(10077, libc::EIO);
}

#[test]
fn a_deletion_gets_one_error_while_the_files_cannot_be_removed() {
    let is_failing = AtomicBool::new(false);
    let has_renamed = AtomicBool::new(false);
    let decide = |call: &Call| {
        let is_rename = call.kind == Kind::Rename;
        let fails = is_failing.load(SeqCst);
        has_renamed.fetch_or(is_rename && !fails, SeqCst);
        (is_rename && fails).then_some(libc::EROFS)
    };
    calls::watch(decide, || {
        let mut server = StoringServer::start(Launch::trunkline(1));
        let mut client = server.client();
        client.add_stream("S", r#""subjects":["s"]"#);
        client.store("s", b"x");
        client.listen("answer");
        is_failing.store(true, SeqCst);
        client.send("$JS.API.STREAM.DELETE.S", "answer", &[], b"");
        let answer = client.next_within(Duration::from_secs(8));
        let answer = answer.expect("the request gets an answer").json();
        assert_eq!(answer["error"]["err_code"], 10077, "{answer}");
        has_renamed.store(false, SeqCst);
        is_failing.store(false, SeqCst);
        assert!(wait_until(PATIENCE, || has_renamed.load(SeqCst)));
        assert!(client.next_within(Duration::from_millis(500)).is_none());
        server.restart("TERM");
        let answer = server.client().api("STREAM.INFO.S", "");
        assert_eq!(answer["error"]["err_code"], 10059, "{answer}");
    });
}

/// With this limit on the size of files, a batch of one block reaches the start of a WAL file, but
/// its end block does not.
#[test]
fn a_wal_write_that_fails_halfway_is_no_damage() {
    let mut server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    for _ in 0..200 {
        client.store("s", b"x");
    }

    let pid = i32::try_from(server.server().pid())
        .ok()
        .and_then(Pid::from_raw);
    let limit = Rlimit {
        current: Some(4096),
        maximum: Some(4096),
    };
    prlimit(Some(pid.expect("a process id")), Resource::Fsize, limit).expect("a lower limit");
    // The outcome of this publish is open: it may be stored, with or without an ack.
    let _ = client.try_request("s", Duration::from_secs(3));
    server.stop("KILL");

    let (code, report) = store_check(server.store());
    assert_eq!(code, Some(0), "{report}");
    server.start_again();
    let state = server.client().state("S");
    assert!(
        state["lost"].is_null() && state["messages"].as_u64() >= Some(200),
        "{state}"
    );
    assert!(!server.store().join("jetstream/%wal.set-aside").exists());
}
