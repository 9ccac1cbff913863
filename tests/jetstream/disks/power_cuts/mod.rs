//! Messages that were acknowledged through the write-ahead log survive a power cut. The tests copy
//! each segment when it is flushed, kill the server, and put the copies back.

mod operators;

use super::calls::{self, Call, Kind};
use super::tools::{KEY, PATIENCE, await_health, files, health, segments, store_check};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, Server, wait_until};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use trunkline::base::rng::Rng;

const WAL: &str = "%wal";
const STREAMS: usize = 6;
const PAGE: usize = 4096;

/// What a power cut would leave of the segments.
#[derive(Default)]
struct Disk {
    /// By inode.
    flushed: Mutex<BTreeMap<u64, Flushed>>,
    copies: AtomicU64,
    segment_flushes: AtomicU64,
    fails_wal: AtomicBool,
    fails_flushes: AtomicBool,
}

struct Flushed {
    /// It follows a rename, and keeps the inode from being used again.
    file: File,
    content: Vec<u8>,
    copy: u64,
}

impl Disk {
    fn decide(&self, call: &Call) -> Option<i32> {
        let is_in_wal = call.path.parent().is_some_and(|it| it.ends_with(WAL));
        match (call.kind, is_in_wal) {
            (Kind::Open, true) if call.detail & libc::O_DIRECT as u64 != 0 => {
                let is_durable = call.detail & libc::O_DSYNC as u64 != 0;
                let is_being_made = call.path.extension().is_some();
                assert!(is_durable || is_being_made, "{call:?}");
            }
            (Kind::Write, true) if self.fails_wal.load(SeqCst) => return Some(libc::EIO),
            (Kind::Flush, _) if call.is_on_segment() => {
                if self.fails_flushes.load(SeqCst) {
                    return Some(libc::EIO);
                }
                self.segment_flushes.fetch_add(1, SeqCst);
                self.flush(&call.path);
            }
            _ => {}
        }
        None
    }

    /// It makes no call while it holds the lock: the watcher must answer the test's calls too.
    fn flush(&self, path: &Path) {
        let copy = self.copies.fetch_add(1, SeqCst);
        let Ok(mut file) = File::options().read(true).write(true).open(path) else {
            return;
        };
        let inode = file.metadata().expect("a file").ino();
        let mut content = Vec::new();
        file.read_to_end(&mut content).expect("a file");
        let mut flushed = self.flushed.lock().expect("no panic");
        if flushed.get(&inode).is_none_or(|last| last.copy < copy) {
            let latest = Flushed {
                file,
                content,
                copy,
            };
            flushed.insert(inode, latest);
        }
    }

    /// Takes back all writes since the last flush, but for the pages that `is_written`.
    fn cut_power(&self, mut is_written: impl FnMut() -> bool) {
        let flushed = std::mem::take(&mut *self.flushed.lock().expect("no panic"));
        for (_, mut old) in flushed {
            let length = old.file.metadata().expect("a file").len();
            let mut new = vec![0; usize::try_from(length).expect("a small file")];
            old.file.read_exact_at(&mut new, 0).expect("a file");
            for (number, page) in new.chunks(PAGE).enumerate().filter(|_| is_written()) {
                let end = number * PAGE + page.len();
                old.content.resize(old.content.len().max(end), 0);
                old.content[number * PAGE..end].copy_from_slice(page);
            }
            old.file.set_len(0).expect("a file");
            old.file.write_all_at(&old.content, 0).expect("a file");
        }
    }
}

/// A server with some streams, and what it has acknowledged.
struct Stage<'a> {
    client: ApiClient,
    server: StoringServer,
    disk: &'a Disk,
    last: [u64; STREAMS],
    erased: BTreeSet<(usize, u64)>,
    /// Messages have up to so many bytes.
    bytes_max: u32,
}

fn with_stage(bytes_max: u32, test: impl FnOnce(&mut Stage<'_>) + Send) {
    with_stage_of("", bytes_max, test);
}

/// `lines` are for the `jetstream` block.
fn with_stage_of(lines: &str, bytes_max: u32, test: impl FnOnce(&mut Stage<'_>) + Send) {
    let disk = Disk::default();
    let run = || {
        let server = StoringServer::start_with(Launch::trunkline(2), lines);
        let mut client = server.client();
        for stream in 0..STREAMS {
            // Those with a limit begin new segments, and remove old ones.
            let max_bytes = if stream < 3 { -1 } else { 200_000 };
            let fields = format!(r#""allow_direct":true,"max_bytes":{max_bytes}"#);
            client.add_stream(&format!("S{stream}"), &fields);
        }
        client.listen("acks");
        let mut stage = Stage {
            client,
            server,
            disk: &disk,
            last: [0; STREAMS],
            erased: BTreeSet::new(),
            bytes_max,
        };
        stage.await_wal();
        test(&mut stage);
    };
    calls::watch(|call| disk.decide(call), run);
}

impl Stage<'_> {
    fn wal(&self) -> PathBuf {
        self.server.store().join("jetstream").join(WAL)
    }

    fn body(&self, stream: usize, sequence: u64) -> Vec<u8> {
        let mut body = format!("<{stream}:{sequence}>").into_bytes();
        let more = Rng::from_seed(sequence * 8 + stream as u64).below(self.bytes_max);
        body.resize(body.len() + more as usize, sequence.to_le_bytes()[0]);
        body
    }

    fn send_round(&mut self) {
        for stream in 0..STREAMS {
            let body = self.body(stream, self.last[stream] + 1);
            self.client.send(&format!("S{stream}"), "acks", &[], &body);
        }
    }

    /// Publishes a message to each stream.
    fn round(&mut self) {
        self.send_round();
        for _ in 0..STREAMS {
            let ack = self.client.next().json();
            let name = ack["stream"].as_str().unwrap_or_else(|| panic!("{ack}"));
            let stream: usize = name[1..].parse().expect("a number");
            self.last[stream] += 1;
            assert_eq!(ack["seq"], self.last[stream], "{ack}");
        }
    }

    fn count_ack(&mut self, ack: &serde_json::Value) {
        if let (Some(name), true) = (ack["stream"].as_str(), ack["error"].is_null()) {
            self.last[name[1..].parse::<usize>().expect("a number")] += 1;
        }
    }

    /// Publishes until a whole round was acknowledged without a flush of a segment.
    fn await_wal(&mut self) {
        let flushes = &self.disk.segment_flushes;
        let is_used = wait_until(PATIENCE, || {
            (0..3).for_each(|_| self.round());
            let before = flushes.load(SeqCst);
            self.round();
            flushes.load(SeqCst) == before
        });
        assert!(is_used, "{}", self.server.server().log());
        assert!(self.wal().exists());
    }

    fn erase(&mut self, stream: usize, sequence: u64) {
        let body = format!(r#"{{"seq":{sequence}}}"#);
        self.client
            .must(&format!("STREAM.MSG.DELETE.S{stream}"), &body);
        self.erased.insert((stream, sequence));
    }

    /// Cuts the power at a moment when only the WAL has the last messages.
    fn cut_power(&mut self) {
        loop {
            self.await_wal();
            let before = self.disk.segment_flushes.load(SeqCst);
            (0..2).for_each(|_| self.round());
            self.server.stop("KILL");
            if self.disk.segment_flushes.load(SeqCst) == before {
                return self.disk.cut_power(|| false);
            }
            self.start();
        }
    }

    fn start(&mut self) {
        self.server.start_again();
        // A start syncs the whole file system.
        for path in files(self.server.store()) {
            if path.extension().is_some_and(|it| it == "seg") {
                self.disk.flush(&path);
            }
        }
        self.client = self.server.client();
        self.client.listen("acks");
    }

    /// The stream has all that was acknowledged, and perhaps the message that was on its way.
    fn check(&mut self, stream: usize) {
        let state = self.client.state(&format!("S{stream}"));
        let [first, last] = ["first_seq", "last_seq"].map(|key| state[key].as_u64());
        let first = first.expect("a number");
        let last = last.expect("a number");
        let acknowledged = std::mem::replace(&mut self.last[stream], last);
        assert!(last == acknowledged || last == acknowledged + 1, "{state}");
        assert!(state["lost"].is_null(), "{state}");
        assert!(first == 1 || stream >= 3 && first < last, "{state}");
        for sequence in first..=last {
            let subject = format!("$JS.API.DIRECT.GET.S{stream}");
            let body = format!(r#"{{"seq":{sequence}}}"#);
            let found = self.client.request(&subject, &[], body.as_bytes());
            let is_right = if self.erased.contains(&(stream, sequence)) {
                found.status() == Some(404)
            } else {
                found.payload() == self.body(stream, sequence)
            };
            assert!(is_right, "S{stream} {sequence}: {}", found.headers());
        }
    }

    fn start_and_check(&mut self) {
        self.start();
        (0..STREAMS).for_each(|stream| self.check(stream));
    }

    /// Whether some file of the store has the message.
    fn has_bytes_of(&self, stream: usize, sequence: u64) -> bool {
        let mark = format!("<{stream}:{sequence}>");
        let has_it = |bytes: Vec<u8>| memchr::memmem::find(&bytes, mark.as_bytes()).is_some();
        let mut files = files(self.server.store()).into_iter();
        files.any(|path| fs::read(path).is_ok_and(has_it))
    }
}

#[test]
fn the_wal_gives_back_what_a_power_cut_takes_from_segments() {
    with_stage(200, |stage| {
        stage.cut_power();
        let whole = format!(
            "\"S0\" of account \"$G\": good, sequences 1 to {},",
            stage.last[0]
        );
        let (code, report) = store_check(stage.server.store());
        assert!(code == Some(0) && report.contains(&whole), "{report}");
        let away = stage.server.store().join("away");
        fs::rename(stage.wal(), &away).expect("a WAL");
        assert!(!store_check(stage.server.store()).1.contains(&whole));
        fs::rename(&away, stage.wal()).expect("a WAL");
        stage.start_and_check();
        assert!(!stage.wal().exists());
    });
}

/// `POWER_CUTS=200` runs more of them.
#[test]
fn expensive_power_cuts_among_retirements_erasures_and_removals_lose_nothing() {
    let cuts = std::env::var("POWER_CUTS").map_or(3, |cuts| cuts.parse().expect("a number"));
    for (seed, lines) in (0..cuts)
        .step_by(3)
        .flat_map(|seed| [(seed, ""), (seed, KEY)])
    {
        // One message in ten is too large for the WAL.
        with_stage_of(lines, 36_000, |stage| {
            let mut rng = Rng::from_seed(seed);
            for cut in 0..3 {
                stage.await_wal();
                // The first time, files are filled and used again.
                let rounds = if cut == 0 { 110 } else { rng.below(30) };
                for _ in 0..rounds {
                    stage.round();
                    if cut > 0 && rng.below(4) == 0 {
                        let stream = rng.below(6) as usize;
                        stage.erase(stream, stage.last[stream]);
                    }
                }
                stage.send_round();
                stage.server.stop("KILL");
                stage.disk.cut_power(|| rng.below(3) < cut);
                stage.start_and_check();
            }
        });
    }
}

#[test]
fn a_clean_stop_leaves_all_in_the_segments() {
    with_stage(200, |stage| {
        stage.server.stop("INT");
        assert!(!stage.wal().exists());
        stage.disk.cut_power(|| false);
        stage.start_and_check();
    });
}

#[test]
fn erased_messages_and_deleted_streams_leave_the_wal() {
    with_stage(200, |stage| {
        let sequence = stage.last[0];
        assert!(stage.has_bytes_of(0, sequence));
        stage.erase(0, sequence);
        assert!(wait_until(PATIENCE, || !stage.has_bytes_of(0, sequence)));
        stage.cut_power();
        stage.start_and_check();
        assert!(!stage.has_bytes_of(0, sequence));
        stage.await_wal();
        stage.client.must("STREAM.DELETE.S1", "");
        let last = stage.last[1];
        assert!(wait_until(PATIENCE, || !stage.has_bytes_of(1, last)));
        stage.server.restart("KILL");
        assert!(!stage.server.server().log().contains("write-ahead"));
    });
}

#[test]
fn no_acknowledgement_is_false_while_the_wal_cannot_be_written() {
    with_stage(200, |stage| {
        let errors = |server: &Server| server.log().matches("Input/output error").count();
        stage.disk.fails_wal.store(true, SeqCst);
        stage.send_round();
        assert!(wait_until(PATIENCE, || errors(stage.server.server()) > 0));
        while let Some(ack) = stage.client.next_within(Duration::from_millis(300)) {
            stage.count_ack(&ack.json());
        }
        stage.server.stop("KILL");
        stage.disk.fails_wal.store(false, SeqCst);
        stage.disk.cut_power(|| false);
        stage.start_and_check();
    });
}

#[test]
fn the_wal_keeps_its_messages_while_segments_cannot_be_fsynced() {
    with_stage(200, |stage| {
        stage.client.add_stream("X", r#""subjects":["x"]"#);
        let fail = |stage: &mut Stage<'_>| {
            stage.await_wal();
            // The first of them makes the next ones go through the WAL.
            let last = (0..3).map(|_| stage.client.store("x", b"x")["seq"].take());
            let erasure = format!(r#"{{"seq":{}}}"#, Vec::from_iter(last)[2]);
            stage.disk.fails_flushes.store(true, SeqCst);
            // The erasure has the segments written at once.
            let subject = "$JS.API.STREAM.MSG.DELETE.X";
            let mut other = stage.server.client();
            other.send(subject, "unread", &[], erasure.as_bytes());
            let server = stage.server.server();
            assert!(wait_until(PATIENCE, || health(server)["status"] != "ok"));
        };
        fail(stage);
        stage.disk.fails_flushes.store(false, SeqCst);
        await_health(stage.server.server());
        fail(stage);
        let log = stage.server.stop("INT");
        assert!(log.contains("the next start needs it"), "{log}");
        stage.disk.fails_flushes.store(false, SeqCst);
        stage.disk.cut_power(|| false);
        stage.start_and_check();
    });
}

#[test]
fn a_stream_that_was_restored_after_a_crash_stays_as_in_the_backup() {
    with_stage(200, |stage| {
        stage.server.stop("INT");
        let segment = segments(stage.server.store(), "S0").remove(0);
        let directory = segment.parent().expect("a directory");
        let read = |path| (fs::read(&path).expect("a file"), path);
        let backup: Vec<_> = files(directory).into_iter().map(read).collect();
        let last = stage.last[0];
        stage.start();
        stage.cut_power();
        fs::remove_dir_all(directory).expect("a directory");
        fs::create_dir(directory).expect("a directory");
        for (content, path) in backup {
            fs::write(path, content).expect("a file");
        }
        stage.last[0] = last;
        stage.start_and_check();
        assert_eq!(stage.last[0], last);
        let log = stage.server.server().log();
        assert!(log.contains("which was replaced or moved"), "{log}");
        assert!(stage.wal().with_extension("set-aside").exists());
    });
}

/// The WAL may have the very purge that the operator wants to undo.
#[test]
fn so_does_one_whose_backup_ends_where_the_wal_begins() {
    with_stage(200, |stage| {
        stage.cut_power();
        for segment in segments(stage.server.store(), "S0") {
            let copy = segment.with_extension("copy");
            fs::copy(&segment, &copy).expect("a file");
            fs::rename(copy, segment).expect("a file");
        }
        stage.start();
        let last = stage.client.state("S0")["last_seq"].as_u64();
        assert!(last.expect("a number") < stage.last[0]);
        let log = stage.server.server().log();
        assert!(log.contains("which was replaced or moved"), "{log}");
        (1..STREAMS).for_each(|stream| stage.check(stream));
    });
}

#[test]
fn damage_in_the_wal_is_reported_and_the_rest_is_used() {
    with_stage(200, |stage| {
        stage.cut_power();
        // This message has batches before it and behind it.
        let mark = format!("<0:{}>", stage.last[0] - 1);
        for path in files(&stage.wal()) {
            let mut bytes = fs::read(&path).expect("a file");
            if let Some(place) = memchr::memmem::find(&bytes, mark.as_bytes()) {
                bytes[place] ^= 1;
                fs::write(path, bytes).expect("a file");
            }
        }
        let (code, report) = store_check(stage.server.store());
        assert!(
            code == Some(1) && report.contains("write-ahead log"),
            "{report}"
        );
        stage.start();
        let log = stage.server.server().log();
        assert!(log.contains("write-ahead log"), "{log}");
        let state = stage.client.state("S0");
        assert_eq!(state["last_seq"], stage.last[0], "{state}");
        assert_eq!(state["lost"]["msgs"][0], stage.last[0] - 1, "{state}");
    });
}
