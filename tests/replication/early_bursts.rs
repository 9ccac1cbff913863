//! With `durability: written`, bursts are answered while the disk is still busy with earlier ones.

use super::calls::{self, Call, Kind};
use super::client::{Client, EMPTY};
use super::durability::{lose_page_cache, plan, start, writes_early};
use super::files;
use super::repeats::Repeats;
use super::samples::{pack, unpack_sample};
use crate::support::Launch;
use crate::support::cluster::{Cluster, eventually, require};
use crate::trunkline;
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::time::Duration;
use trunkline::log::{FileNumber, ends_at_mark};
use trunkline::wal::FileName;

fn burst(letter: &str) -> String {
    letter.repeat(300 << 10)
}

fn is_flush(call: &Call) -> bool {
    call.kind == Kind::Flush && call.is_on_segment()
}

/// Servers whose stream has got nothing but bursts, and whose flushes stall from now on. Returns
/// the sequence of the last of `count` bursts that are answered and not flushed.
fn answered_bursts(
    servers: usize,
    count: usize,
    is_stalled: &AtomicBool,
) -> (Cluster, Client, u64) {
    let cluster = start(servers, "durability: written");
    let mut client = cluster[0].client();
    client.add_stream("S", json!({"num_replicas": servers}));
    let last = eventually("bursts are answered before their flush", || {
        // This one takes earlier small batches to the segment. Its flush should be over.
        client.store("S.a", &[], &burst("a"));
        std::thread::sleep(Duration::from_millis(100));
        is_stalled.store(true, SeqCst);
        let last = (0..count).try_fold(0, |_, done| {
            let reply = client.begin("S.a", &[], &burst("a"));
            let answer = client.answer(&reply, Duration::from_millis(500));
            let answer = answer.ok_or_else(|| format!("no answer after {done} bursts"))?;
            let ack: Value = serde_json::from_slice(answer.payload()).expect("an acknowledgement");
            Ok(ack["seq"].as_u64().expect("a sequence"))
        });
        is_stalled.store(last.is_ok(), SeqCst);
        last
    });
    (cluster, client, last)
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
fn a_burst_outlives_a_kill_before_its_fsync_and_a_power_cut_is_reported() {
    for has_power in [true, false] {
        let is_stalled = AtomicBool::new(false);
        let must_wait = |call: &Call| is_flush(call) && is_stalled.load(SeqCst);
        calls::stall(must_wait, || {
            let (mut cluster, _, last) = answered_bursts(1, 4, &is_stalled);
            cluster.stop_all("KILL");
            is_stalled.store(false, SeqCst);
            let expected = if has_power {
                (last + 1, None)
            } else {
                lose_page_cache(&cluster[0]);
                (last + 1 + 65_536, Some(last + 1))
            };
            assert_eq!(go_on(&mut cluster, last), expected);
        });
    }
}

#[test]
fn bursts_wait_once_an_fsync_has_stalled_for_a_second() {
    let is_stalled = AtomicBool::new(false);
    let must_wait = |call: &Call| is_flush(call) && is_stalled.load(SeqCst);
    calls::stall(must_wait, || {
        let (_cluster, mut client, last) = answered_bursts(1, 2, &is_stalled);
        std::thread::sleep(Duration::from_millis(1100));
        let reply = client.begin("S.a", &[], &burst("b"));
        assert!(client.answer(&reply, Duration::from_millis(300)).is_none());
        is_stalled.store(false, SeqCst);
        assert_eq!(client.info("S")["state"]["last_seq"], last + 1);
    });
}

#[test]
fn replicas_answer_megabytes_while_their_wals_stall() {
    let is_stalled = AtomicBool::new(false);
    let must_wait = |call: &Call| {
        let name = call.path.file_name().and_then(|it| it.to_str());
        let file = name.and_then(FileName::parse);
        let is_of_wal = file.is_some_and(|it| !it.is_early_log());
        is_of_wal && call.kind == Kind::Write && is_stalled.load(SeqCst)
    };
    calls::stall(must_wait, || {
        let (mut cluster, _, last) = answered_bursts(3, 10, &is_stalled);
        cluster.stop_all("KILL");
        is_stalled.store(false, SeqCst);
        cluster.start_all();
        let _repeats = Repeats::allow();
        let mut client = cluster.client();
        client.await_messages("S", last);
        assert!(client.get("S", json!({"seq": last})) == burst("a"));
        assert_eq!(client.store("S.a", &[], "later"), last + 1);
    });
}

/// A server that was killed with unsynced batches, and their last sequence.
fn killed_in_burst() -> (Cluster, u64) {
    let is_stalled = AtomicBool::new(false);
    let must_wait = |call: &Call| is_flush(call) && is_stalled.load(SeqCst);
    calls::stall(must_wait, || {
        let (mut cluster, _, last) = answered_bursts(1, 4, &is_stalled);
        cluster.stop_all("KILL");
        (cluster, last)
    })
}

/// `tests/store/11-unsynced.tar.gz` has a segment that ends with batches without a sync of their
/// own. `WRITE_STORE=DIR` writes it.
#[test]
fn a_store_that_ends_with_unsynced_batches_is_read() {
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        let (cluster, last) = killed_in_burst();
        println!("the last sequence is {last}");
        return pack(&cluster, &Path::new(&folder).join("11-unsynced.tar.gz"));
    }
    const LAST: u64 = 7;
    let mut cluster = plan(1, "durability: written");
    unpack_sample("11-unsynced", &cluster);
    assert_eq!(
        go_on(&mut cluster, LAST),
        (LAST + 1 + 65_536, Some(LAST + 1))
    );
}

/// `$TRUNKLINE_EARLIER` may name the program of 0.5 or 0.6, which then opens the store.
#[test]
fn a_downgrade_after_a_kill_marks_unsynced_batches_as_durable() {
    let (mut cluster, last) = killed_in_burst();
    let root = cluster[0].store().join("jetstream");
    let features = || fs::read_to_string(root.join("trunkline")).expect("a store");
    assert!(features().contains("+unsynced-batches"), "{}", features());

    let mut command = Command::new(trunkline().command().get_program());
    command.args(["store", "downgrade", "--to", "0.6"]);
    let output = command.arg(cluster[0].store()).output().expect("it runs");
    assert!(output.status.success(), "{output:?}");
    assert!(features().contains("-unsynced-batches") && features().contains("+written"));

    let all = files::files(&root);
    let segment = all.iter().find(|it| it.ends_with("00000001.seg"));
    let segment = segment.expect("a segment");
    let mark = fs::read(segment.with_file_name(FileNumber::END_MARK.name())).expect("an end mark");
    let length = segment.metadata().expect("a file").len();
    assert!(ends_at_mark(&mark, &[(FileNumber::FIRST, length)]));

    if let Some(program) = std::env::var_os("TRUNKLINE_EARLIER") {
        cluster[0].launch = Launch::of(program.into());
    }
    assert_eq!(go_on(&mut cluster, last), (last + 1, None));
}

#[test]
fn the_info_of_a_stream_waits_for_the_fsync_of_a_burst() {
    let is_stalled = AtomicBool::new(false);
    let must_wait = |call: &Call| is_flush(call) && is_stalled.load(SeqCst);
    calls::stall(must_wait, || {
        let (_cluster, mut client, last) = answered_bursts(1, 2, &is_stalled);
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
                .try_update(SeqCst, SeqCst, |it| it.checked_sub(1))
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
fn a_burst_whose_fsync_fails_is_written_again() {
    let (found, last) = after_failed_flushes(1);
    assert_eq!(found, (last + 1, None));
}

#[test]
fn a_burst_that_cannot_be_fsynced_is_kept_and_its_sequence_is_not_given_again() {
    let (found, last) = after_failed_flushes(u32::MAX);
    assert_eq!(found, (last + 1 + 65_536, Some(last + 1)));
}

#[test]
fn an_fsync_that_fails_during_a_kill_is_noticed_by_the_next_start() {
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
                .contains("an earlier write to its file system failed")
        );
    });
}
