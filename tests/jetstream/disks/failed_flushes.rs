//! What follows a flush or a removal that has failed.

use super::calls::{self, Call, Kind};
use super::tools::{PATIENCE, await_health, await_shrinking, health, segments};
use crate::support::jetstream::StoringServer;
use crate::support::{Launch, wait_until};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// The calls from the first one that has failed on.
#[derive(Default)]
struct Sequel(Mutex<Vec<Call>>);

impl Sequel {
    /// Lets the call fail if it is the first one that is wanted.
    fn fail_once(&self, call: &Call, is_wanted: bool) -> Option<i32> {
        let mut calls = self.0.lock().expect("no panic");
        let fails = calls.is_empty() && is_wanted;
        if fails || !calls.is_empty() {
            calls.push(call.clone());
        }
        fails.then_some(libc::EIO)
    }

    /// Waits for a later call that `is_it` accepts. It gets the failed call, too. Returns the calls
    /// from the failed one up to it.
    fn await_call(&self, is_it: impl Fn(&Call, &Call) -> bool) -> Vec<Call> {
        let mut found = None;
        wait_until(PATIENCE, || {
            let calls = self.0.lock().expect("no panic");
            let later = calls.iter().skip(1).position(|call| is_it(&calls[0], call));
            found = later.map(|later| calls[..later + 2].to_vec());
            found.is_some()
        });
        found.unwrap_or_else(|| panic!("the call never comes: {:?}", self.0))
    }
}

/// Linux reports the error once, and takes the pages for written.
#[test]
fn a_file_is_written_again_after_a_late_fsync_has_failed() {
    let sequel = Sequel::default();
    let is_armed = AtomicBool::new(false);
    let decide = |call: &Call| {
        let is_flush = call.kind == Kind::Flush && call.is_on_segment();
        sequel.fail_once(call, is_flush && is_armed.load(SeqCst))
    };
    calls::watch(decide, || {
        let server = StoringServer::start_with(Launch::trunkline(1), r#"sync_interval: "1s""#);
        let mut client = server.client();
        client.add_stream("S", r#""subjects":["s"]"#);
        is_armed.store(true, SeqCst);
        client.store("s", b"one");
        let calls =
            sequel.await_call(|failed, call| call.kind == Kind::Flush && call.path == failed.path);
        let is_rewrite = |call: &Call| call.kind == Kind::Write && call.detail == 0;
        assert!(calls.iter().any(is_rewrite), "{calls:?}");
    });
}

#[test]
fn a_stream_rejects_messages_while_late_fsyncs_fail() {
    let is_failing = AtomicBool::new(false);
    let decide = |call: &Call| {
        let is_flush = call.kind == Kind::Flush && call.is_on_segment();
        (is_flush && is_failing.load(SeqCst)).then_some(libc::EIO)
    };
    calls::watch(decide, || {
        let server = StoringServer::start_with(Launch::trunkline(1), r#"sync_interval: "50ms""#);
        let mut client = server.client();
        client.add_stream("S", r#""subjects":["s"]"#);
        is_failing.store(true, SeqCst);
        assert!(wait_until(PATIENCE, || {
            client.send("s", "", &[], b"one");
            health(server.server())["status"] != "ok"
        }));
        is_failing.store(false, SeqCst);
        await_health(server.server());
        assert!(wait_until(PATIENCE, || client.store("s", b"two")["error"].is_null()));
    });
}

#[test]
fn a_failed_removal_is_repeated_and_synced() {
    let sequel = Sequel::default();
    let decide =
        |call: &Call| sequel.fail_once(call, call.kind == Kind::Remove && call.is_on_segment());
    calls::watch(decide, || {
        let server = StoringServer::start(Launch::trunkline(1));
        let mut client = server.client();
        client.add_stream("S", r#""subjects":["s"]"#);
        for _ in 0..10 {
            client.store("s", &vec![b'x'; 1_000_000]);
        }
        let oldest = segments(server.store(), "S").remove(0);
        client.must("STREAM.PURGE.S", "");
        sequel.await_call(|_, call| call.kind == Kind::Remove && call.path == oldest);
        sequel.0.lock().expect("no panic").retain({
            let mut removals = 0;
            move |call| {
                removals += usize::from(call.kind == Kind::Remove && call.path == oldest);
                removals >= 2
            }
        });
        sequel.await_call(|removal, call| {
            call.kind == Kind::Flush && Some(&*call.path) == removal.path.parent()
        });
        await_shrinking(server.store(), "S", 100_000);
    });
}
