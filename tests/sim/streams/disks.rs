//! The disks of the server: each stream has one of its own. They outlive the server.

use super::disk::Disk;
use super::mutant::Mutant;
use crate::chance::{chance, range};
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline::base::ids::ConnectionId;
use trunkline::base::rng::Rng;
use trunkline::jetstream::home::{Restored, StreamId};
use trunkline::jetstream::store::{
    Checkpoint, FileOp, Opened, Opening, Report, Step, StreamDirectory, Work,
};
use trunkline::jetstream::stream::Resting;
use trunkline::session::role::{FileDone, FileWork};

#[derive(Debug)]
pub(super) struct Disks {
    by_stream: BTreeMap<u64, StreamDisk>,
    rng: Rng,
    /// One order in so many fails. 0: none.
    pub(super) failures: u32,
    /// Whether orders fail at any time of the run.
    pub(super) may_fail: bool,
    /// One sync in so many does nothing and says that it has. 0: none.
    pub(super) lies: u32,
    /// The stream of which bits change when the server ends, and how many.
    flips: Option<(&'static str, u32)>,
    /// What the last start has found to be damaged.
    reports: Vec<Report>,
    mutant: Mutant,
    is_traced: bool,
}

#[derive(Debug)]
struct StreamDisk {
    directory: Arc<StreamDirectory>,
    disk: Disk,
    /// The shard and the session that wait for results.
    home: (usize, ConnectionId),
    /// Linked orders of which the last one is still to come.
    linked: Vec<FileOp>,
    /// Bits have changed. Only a start that reads all segments reports what they have cost.
    is_flipped: bool,
}

/// How the server ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The process dies, and the kernel keeps what it has.
    Killed,
    /// What was not synced may be lost.
    PowerCut,
}

/// A stream that was found on its disk.
pub(super) type Found = (Arc<StreamDirectory>, Restored);

/// Some streams are read only when a client asks for them, in percent.
const UNREAD: u32 = 50;

/// An opening that takes longer hangs.
const STEPS_MAX: u32 = 1_000_000;

impl Disks {
    pub(super) fn new(seed: u64, mutant: Mutant) -> Disks {
        Disks {
            by_stream: BTreeMap::new(),
            rng: Rng::from_seed(seed),
            failures: 0,
            may_fail: false,
            lies: 0,
            flips: None,
            reports: Vec::new(),
            mutant,
            is_traced: std::env::var("SIM_TRACE").is_ok(),
        }
    }

    pub(super) fn submit(&mut self, shard: usize, work: FileWork) {
        let FileWork {
            home, mut order, ..
        } = work;
        if self.is_traced {
            let (stream, file) = (&order.directory.stream, order.file.name());
            println!("disk: {stream} {file} {:.300}", format!("{:?}", order.work));
        }
        let seed = self.rng.next_u64();
        let directory = Arc::clone(&order.directory);
        let stream = self
            .by_stream
            .entry(directory.number)
            .or_insert_with(|| StreamDisk {
                directory,
                disk: Disk::new(seed),
                home: (shard, home),
                linked: Vec::new(),
                is_flipped: false,
            });
        stream.home = (shard, home);
        if self.mutant == Mutant::NoDirectorySync && matches!(order.work, Work::SyncDirectory) {
            order.work = Work::Allocate { bytes: 0 };
        }
        let is_last = !order.is_linked;
        stream.linked.push(order);
        if is_last {
            stream.disk.submit(std::mem::take(&mut stream.linked));
        }
    }

    /// Does one order of a random stream. Returns the shard that waits for it.
    pub(super) fn work(&mut self) -> Option<(usize, FileDone)> {
        let busy = self.by_stream.iter().filter(|(_, one)| one.disk.is_busy());
        let busy: Vec<u64> = busy.map(|(number, _)| *number).collect();
        let count = u32::try_from(busy.len()).expect("few streams");
        let number = *busy.get(self.rng.below(count.max(1)) as usize)?;
        let stream = self.by_stream.get_mut(&number)?;
        stream.disk.failures = self.failures;
        stream.disk.lies = self.lies;
        let (ticket, result) = stream.disk.work()?;
        let (shard, home) = stream.home;
        let done = FileDone {
            home,
            stream: StreamId(number),
            ticket,
            result,
        };
        Some((shard, done))
    }

    pub(super) fn are_busy(&self) -> bool {
        self.by_stream.values().any(|stream| stream.disk.is_busy())
    }

    pub(super) fn crash(&mut self, how: End) {
        for stream in self.by_stream.values_mut() {
            stream.linked.clear();
            match how {
                End::Killed => stream.disk.kill(),
                End::PowerCut => stream.disk.crash(),
            }
        }
        self.flip();
    }

    /// Lets some bits of a stream change, or a block of one file land in another one.
    pub(super) fn flip_at_next_end(&mut self, name: &'static str, bits: u32) {
        self.flips = Some((name, bits));
    }

    /// Changes a record of one of the streams, as [`Disk::forge`] does.
    #[allow(dead_code, reason = "for the fuzz target")]
    pub(super) fn forge(&mut self, stream: usize, record: usize, at: usize, bytes: &[u8]) {
        let stream = stream % self.by_stream.len().max(1);
        if let Some(stream) = self.by_stream.values_mut().nth(stream) {
            stream.disk.forge(record, at, bytes);
        }
    }

    fn flip(&mut self) {
        let Some((name, bits)) = self.flips.take() else {
            return;
        };
        let mut streams = self.by_stream.values_mut();
        let stream = streams.find(|stream| stream.directory.stream == name);
        let Some(stream) = stream else {
            return;
        };
        stream.is_flipped = true;
        let ignores_salt = self.mutant == Mutant::IgnoreSalt;
        if ignores_salt || (self.mutant == Mutant::None && chance(&mut self.rng, 30)) {
            return stream.disk.misdirect(ignores_salt);
        }
        for _ in 0..bits {
            if let Some((file, at)) = stream.disk.flip_used()
                && self.mutant == Mutant::CutAtDamage
            {
                stream.disk.cut(file, at);
            }
        }
    }

    /// Whether the last start has reported that this message is lost.
    pub(super) fn has_told_of(&self, sequence: u64) -> bool {
        self.reports.iter().any(|report| {
            let mut lost = report.lost.iter();
            !report.quarantined.is_empty() || lost.any(|range| range.contains(&sequence))
        })
    }

    /// Opens all streams, as `runtime::store::recovery` does. The power may go meanwhile, again and
    /// again. Also returns those that cannot be used.
    pub(super) fn recover(&mut self, crashes: u32) -> (Vec<Found>, Vec<String>) {
        let (mut found, mut left_out) = (Vec::new(), Vec::new());
        self.reports.clear();
        let numbers: Vec<u64> = self.by_stream.keys().copied().collect();
        for number in numbers {
            let Some(stream) = self.by_stream.get_mut(&number) else {
                continue;
            };
            if stream.disk.list().is_empty() && chance(&mut self.rng, 50) {
                // Its directory is gone, too.
                self.by_stream.remove(&number);
                continue;
            }
            while chance(&mut self.rng, crashes) {
                let steps = range(&mut self.rng, 1, 40);
                stream.open(self.rng.next_u64(), steps);
                stream.disk.crash();
            }
            let Some(mut opened) = stream.open(self.rng.next_u64(), STEPS_MAX) else {
                panic!("the log of {:?} never opens", stream.directory);
            };
            let is_damaged =
                !stream.disk.quarantine.is_empty() || opened.report != Report::default();
            self.reports.push(opened.report.clone());
            if opened.states.is_empty() && is_damaged {
                // The first wave of another stream may be torn. If its creation was answered, the
                // list of streams shows the loss.
                if stream.directory.stream == "S" {
                    left_out.push(format!("{:?} has lost its configuration", stream.directory));
                }
                continue;
            }
            // So small that a run has many files.
            let segment = range(&mut self.rng, 1_000, 30_000);
            opened.log.set_segment_bytes_max(segment as usize);
            if chance(&mut self.rng, 70) {
                opened.log.checkpoint_eagerly();
            }
            let files = stream.disk.list();
            let checkpoint = Checkpoint::new(files, opened.log.state(), &opened.states);
            let resting = Resting::read(&checkpoint.state, &checkpoint.states());
            // If its files fail when it wakes up, a stream answers with errors for a while. The
            // clients here expect none.
            let may_rest = chance(&mut self.rng, UNREAD) && !is_damaged && !self.may_fail;
            let restored = match resting.filter(|_| may_rest) {
                Some(resting) => Restored::Unread(checkpoint, Box::new(resting)),
                None => Restored::Read(Box::new(opened)),
            };
            found.push((Arc::clone(&stream.directory), restored));
        }
        (found, left_out)
    }
}

impl StreamDisk {
    /// `None` if it takes more steps.
    fn open(&mut self, seed: u64, steps: u32) -> Option<Opened> {
        (self.disk.failures, self.disk.lies) = (0, 0);
        let mut opening = Opening::new(Arc::clone(&self.directory), self.disk.list(), 1, seed);
        if self.is_flipped {
            opening = opening.without_checkpoint();
        }
        for _ in 0..steps {
            let mut orders = Vec::new();
            opening.take_orders(&mut orders);
            self.disk.submit(orders);
            if let Some((ticket, result)) = self.disk.work() {
                opening.completed(ticket, result);
            }
            match opening.step() {
                Step::More | Step::Waiting => {}
                Step::Done(opened) => return Some(*opened),
                Step::Failed(error) => panic!("a sound disk cannot be read: {error:?}"),
            }
        }
        None
    }
}
