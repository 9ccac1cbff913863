//! A power cut during the creation of a stream.

use super::calls::{self, Call, Kind};
use super::tools::{KEY, PATIENCE, files, health};
use crate::support::jetstream::StoringServer;
use crate::support::{Launch, wait_until};
use std::fs::File;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

#[test]
fn expensive_a_creation_that_was_not_answered_vanishes_quietly() {
    for (lines, bytes_left) in [("", 0), ("", 100), (KEY, 100)] {
        let is_armed = AtomicBool::new(true);
        let is_flushing = AtomicBool::new(false);
        let must_wait = |call: &Call| {
            let is_it = is_armed.load(SeqCst) && call.kind == Kind::Flush && call.is_on_segment();
            is_flushing.fetch_or(is_it, SeqCst);
            is_it
        };
        calls::stall(must_wait, || {
            let mut server = StoringServer::start_with(Launch::trunkline(1), lines);
            let mut client = server.client();
            client.send("$JS.API.STREAM.CREATE.S", "answer", &[], br#"{"name":"S"}"#);
            assert!(wait_until(PATIENCE, || is_flushing.load(SeqCst)));
            server.stop("KILL");
            is_armed.store(false, SeqCst);
            let streams = server.store().join("jetstream/$G/streams");
            for path in files(&streams) {
                let file = File::options().write(true).open(path).expect("a file");
                file.set_len(bytes_left).expect("a file");
            }
            for _ in 0..2 {
                server.start_again();
                assert_eq!(server.client().must("STREAM.NAMES", "")["total"], 0);
                assert_eq!(health(server.server())["status"], "ok");
                let log = server.stop("INT");
                assert!(
                    !log.contains("[ERR]") && !log.contains("[WRN] Store"),
                    "{log}"
                );
            }
            assert_eq!(streams.read_dir().expect("a folder").count(), 0);
        });
    }
}
