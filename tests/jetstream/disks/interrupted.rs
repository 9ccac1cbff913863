//! Changes that a crash interrupts.

use super::tools::{KEY, PATIENCE, publish_many, segments, store_check};
use crate::support::jetstream::StoringServer;
use crate::support::{Launch, wait_until};
use std::fs;

#[test]
fn an_acknowledged_rollup_is_whole_after_a_crash() {
    for (rollup, left) in [("Nats-Rollup: sub", 2), ("Nats-Rollup: all", 1)] {
        let mut server = StoringServer::start(Launch::trunkline(1));
        let mut client = server.client();
        client.add_stream("S", r#""subjects":["s.*"],"allow_rollup_hdrs":true"#);
        client.store("s.other", b"x");
        publish_many(&mut client, "s.a", 20_000, 1);
        let ack = client.request("s.a", &[rollup], b"all in one").json();
        server.restart("KILL");
        assert_eq!(ack["seq"], 20_002);
        assert_eq!(server.client().state("S")["messages"], left, "{rollup}");
    }
}

#[test]
fn a_start_finishes_an_erasure_that_has_missed_a_sector() {
    // The first sector has the head of the record.
    for (lines, is_first) in [("", false), ("", true), (KEY, false)] {
        let mut server = StoringServer::start_with(Launch::trunkline(1), lines);
        let mut client = server.client();
        client.add_stream("S", r#""storage":"file""#);
        for body in ["first", &"secret".repeat(1000), "last"] {
            client.store("S", body.as_bytes());
        }
        let path = segments(server.store(), "S").remove(0);
        let read = || fs::read(&path).expect("a file");
        let before = read();
        client.must("STREAM.MSG.DELETE.S", r#"{"seq":2}"#);
        assert!(wait_until(PATIENCE, || read()[5120..5632] != before[5120..5632]));
        server.stop("KILL");
        let mut torn = read();
        let first = before.iter().zip(&torn).position(|(old, new)| old != new);
        let start = if is_first {
            first.expect("a change") / 512 * 512
        } else {
            3072
        };
        let sector = start..start + 512;
        torn[sector.clone()].copy_from_slice(&before[sector.clone()]);
        fs::write(&path, torn).expect("a file");
        assert!(!lines.is_empty() || store_check(server.store()).0 == Some(0));
        server.start_again();
        assert!(wait_until(PATIENCE, || read()[sector.clone()]
            != before[sector.clone()]));
        for _ in 0..2 {
            let state = server.client().state("S");
            assert!(state["messages"] == 2 && state["lost"].is_null(), "{state}");
            assert!(!server.stop("KILL").contains("damaged"));
            server.start_again();
        }
    }
}
