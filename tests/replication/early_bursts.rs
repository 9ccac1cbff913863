//! With `durability: written`, a stream without replicas answers a large commit batch between its
//! write and its flush.

use super::calls::{self, Call, Kind};
use super::client::{Client, EMPTY};
use super::durability::{lose_page_cache, start, writes_early};
use crate::support::cluster::{Cluster, eventually, require};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::time::Duration;

fn burst(letter: &str) -> String {
    letter.repeat(300 << 10)
}

fn is_flush(call: &Call) -> bool {
    call.kind == Kind::Flush && call.is_on_segment()
}

/// A server whose stream has got nothing but bursts, and whose flushes stall from now on. Returns
/// the sequence of a burst that is answered and not flushed.
fn answered_burst(is_stalled: &AtomicBool) -> (Cluster, Client, u64) {
    let cluster = start(1, "durability: written");
    let mut client = cluster[0].client();
    client.add_stream("S", json!({"num_replicas": 1}));
    let answer = eventually("a burst is answered before its flush", || {
        // After an info, the next batch waits for its flush, unless the info has needed one itself.
        client.store("S.a", &[], &burst("a"));
        client.info("S");
        is_stalled.store(true, SeqCst);
        let reply = client.begin("S.a", &[], &burst("a"));
        let answer = client.answer(&reply, Duration::from_millis(500));
        is_stalled.store(answer.is_some(), SeqCst);
        answer.ok_or_else(|| "no answer".to_owned())
    });
    let ack: Value = serde_json::from_slice(answer.payload()).expect("an acknowledgement");
    (cluster, client, ack["seq"].as_u64().expect("a sequence"))
}

/// Starts the server. Returns the next sequence, and the first one that is reported as lost.
fn go_on(cluster: &mut Cluster, last: u64) -> (u64, Option<u64>) {
    cluster[0].start();
    let mut client = cluster[0].client();
    let info = client.until("STREAM.INFO.S", EMPTY, |it| it["state"]["messages"] == last);
    assert!(client.get("S", json!({"seq": last})) == burst("a"));
    let lost = info["state"]["lost"]["msgs"][0].as_u64();
    (client.store("S.a", &[], "later"), lost)
}

#[test]
fn a_burst_outlives_a_kill_before_its_flush_and_a_power_cut_is_reported() {
    for has_power in [true, false] {
        let is_stalled = AtomicBool::new(false);
        let must_wait = |call: &Call| is_flush(call) && is_stalled.load(SeqCst);
        calls::stall(must_wait, || {
            let (mut cluster, mut client, last) = answered_burst(&is_stalled);
            let reply = client.begin("S.a", &[], &burst("b"));
            let second = client.answer(&reply, Duration::from_millis(300));
            assert!(second.is_none(), "only one batch is ahead of the disk");
            cluster.stop_all("KILL");
            is_stalled.store(false, SeqCst);
            let expected = match has_power {
                true => (last + 1, None),
                false => {
                    lose_page_cache(&cluster[0]);
                    (last + 1 + 65_536, Some(last + 1))
                }
            };
            assert_eq!(go_on(&mut cluster, last), expected);
        });
    }
}

#[test]
fn the_info_of_a_stream_waits_for_the_flush_of_a_burst() {
    let is_stalled = AtomicBool::new(false);
    let must_wait = |call: &Call| is_flush(call) && is_stalled.load(SeqCst);
    calls::stall(must_wait, || {
        let (_cluster, mut client, last) = answered_burst(&is_stalled);
        let reply = client.begin("$JS.API.STREAM.INFO.S", &[], "");
        assert!(client.answer(&reply, Duration::from_millis(300)).is_none());
        is_stalled.store(false, SeqCst);
        assert_eq!(client.info("S")["state"]["last_seq"], last);
    });
}

fn with_mark() -> (Cluster, Client) {
    let cluster = start(1, "durability: written");
    let mut client = cluster[0].client();
    client.add_stream("S", json!({"num_replicas": 1}));
    eventually("the stream has its mark", || {
        client.store("S.a", &[], "small");
        require(writes_early(&cluster[0]), "")
    });
    (cluster, client)
}

/// The flushes of segments fail so many times, from that of an answered burst on. Returns what
/// [`go_on`] finds after a stop, and the burst's sequence.
fn after_failed_flushes(failures: u32) -> ((u64, Option<u64>), u64) {
    let left = AtomicU32::new(0);
    let decide = |call: &Call| {
        // A disk that keeps failing takes no new file of the WAL either.
        let is_hit = is_flush(call) || failures > 1 && call.kind == Kind::Flush;
        let fails = is_hit
            && left
                .fetch_update(SeqCst, SeqCst, |it| it.checked_sub(1))
                .is_ok();
        fails.then_some(libc::EIO)
    };
    calls::watch(decide, || {
        let (mut cluster, mut client) = with_mark();
        // This takes the small ones to the segment.
        client.store("S.a", &[], &burst("a"));
        client.info("S");
        left.store(failures, SeqCst);
        let last = client.store("S.a", &[], &burst("a"));
        eventually("the copy is made, or has failed too", || {
            require(left.load(SeqCst) <= failures.saturating_sub(2), "")
        });
        if failures == 1 {
            client.info("S");
        }
        cluster.stop_all("TERM");
        left.store(0, SeqCst);
        (go_on(&mut cluster, last), last)
    })
}

#[test]
fn a_burst_whose_flush_fails_is_written_again() {
    let (found, last) = after_failed_flushes(1);
    assert_eq!(found, (last + 1, None));
}

#[test]
fn a_burst_that_cannot_be_flushed_is_kept_and_its_sequence_is_not_given_again() {
    let (found, last) = after_failed_flushes(u32::MAX);
    assert_eq!(found, (last + 1 + 65_536, Some(last + 1)));
}

#[test]
fn a_flush_that_fails_during_a_kill_is_noticed_by_the_next_start() {
    let has_old_error = AtomicBool::new(false);
    let decide = |call: &Call| {
        let is_of_all = call.kind == Kind::Flush && call.path.ends_with("jetstream");
        (is_of_all && has_old_error.swap(false, SeqCst)).then_some(libc::EIO)
    };
    calls::watch(decide, || {
        let (mut cluster, mut client) = with_mark();
        let last = client.store("S.a", &[], &burst("a"));
        cluster.stop_all("KILL");
        has_old_error.store(true, SeqCst);
        assert_eq!(
            go_on(&mut cluster, last),
            (last + 1 + 65_536, Some(last + 1))
        );
        assert!(
            cluster[0]
                .log()
                .contains("an earlier write to its file system has failed")
        );
    });
}
