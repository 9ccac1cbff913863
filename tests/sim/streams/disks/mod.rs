//! The disks of the server: each stream has one of its own, and so have the write-ahead logs. They
//! outlive the server.

mod recovery;
mod spoiling;
pub(super) mod wal;

use super::mutant::Mutant;
use crate::chance::chance;
use crate::host::{Host, WalWork};
use spoiling::Versions;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trunkline::base::ids::ConnectionId;
use trunkline::base::rng::Rng;
use trunkline::jetstream::ids::{LogId, StreamId};
use trunkline::jetstream::restored::Restored;
use trunkline::log::testing::Disk;
use trunkline::log::{FileNumber, FileOp, Report, StreamDirectory, Work};
use trunkline::session::role::{FileDone, FileWork};
use trunkline::wal::Chore;
use wal::{BatchSyncs, Segments, WalDisk};

#[derive(Debug)]
pub(super) struct Disks {
    by_stream: BTreeMap<u64, StreamDisk>,
    pub(super) wal: WalDisk,
    rng: Rng,
    /// One order in so many fails. 0: none.
    pub(super) failures: u32,
    /// One sync in so many does nothing and says that it has. 0: none.
    pub(super) lies: u32,
    stall: Option<Stall>,
    /// The stream of which bits change when the server ends, and how many.
    flips: Option<(&'static str, u32)>,
    /// What the last start has found to be damaged.
    reports: Vec<Report>,
    versions: Versions,
    pub(super) counts: Counts,
    mutant: Mutant,
    is_traced: bool,
}

#[derive(Debug)]
struct StreamDisk {
    directory: Arc<StreamDirectory>,
    disk: Disk,
    /// The shard and the session that wait for results.
    session: (usize, ConnectionId),
    /// Linked orders of which the last one is still to come.
    linked: Vec<FileOp>,
    batch_syncs: BatchSyncs,
    /// Chains of orders that wait for the end of a [`Stall`].
    stalled: Vec<Vec<FileOp>>,
    /// The present server has added to its segments.
    has_grown: bool,
    /// The times of its segments show that another program has changed them.
    is_touched: bool,
    /// Segments whose index files are not what the server has written last.
    spoiled: BTreeSet<FileNumber>,
    /// Segments in which a deleted message was overwritten, and those of them that have had a power
    /// cut since.
    erased: BTreeSet<FileNumber>,
    maybe_torn: BTreeSet<FileNumber>,
}

/// The byte of a record that tells its kind, and the kind that overwrites a deleted message.
const KIND_AT: usize = 8;
const ERASED: u8 = 7;

impl Segments for BTreeMap<u64, StreamDisk> {
    fn disk(&mut self, stream: u64) -> Option<&mut Disk> {
        Some(&mut self.get_mut(&stream)?.disk)
    }
}

impl StreamDisk {
    fn lose_power(&mut self) {
        self.maybe_torn.append(&mut self.erased);
        self.disk.crash();
    }
}

/// How often the disks have met the rare cases.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) index_reads: u64,
    pub(super) spoiled_index_reads: u64,
    pub(super) spoiled_checkpoints: u64,
    /// Logs that a start has opened without reading most of their bytes.
    pub(super) short_starts: u64,
    /// Servers in which several shards have written to streams.
    pub(super) spread: u64,
    /// Starts at which a write-ahead log had commit batches.
    pub(super) replays: u64,
}

/// Orders that do not begin for the time being.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stall {
    Reads,
    Stream(&'static str),
    All,
}

/// How the server ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// It is told to stop, and writes what it has.
    Stopped,
    /// The process dies, and the kernel keeps what it has.
    Killed,
    /// What was not synced may be lost.
    PowerCut,
}

/// A stream that was found on its disk.
pub(super) type Found = (Arc<StreamDirectory>, Restored);

impl Stall {
    fn holds(self, order: &FileOp) -> bool {
        match self {
            Stall::Reads => matches!(order.work, Work::Read { .. } | Work::ReadIndex { .. }),
            Stall::Stream(name) => order.directory.stream == name,
            Stall::All => true,
        }
    }

    fn holds_wal(self, work: &WalWork) -> bool {
        match (self, work) {
            (Stall::Stream(name), WalWork::Chore(_, Chore::Append { directory, .. })) => {
                directory.stream == name
            }
            _ => self == Stall::All,
        }
    }
}

impl Disks {
    pub(super) fn new(seed: u64, mutant: Mutant) -> Disks {
        Disks {
            by_stream: BTreeMap::new(),
            wal: WalDisk::new(seed),
            rng: Rng::from_seed(seed),
            failures: 0,
            lies: 0,
            stall: None,
            flips: None,
            reports: Vec::new(),
            versions: Versions::default(),
            counts: Counts::default(),
            mutant,
            is_traced: std::env::var("SIM_TRACE").is_ok(),
        }
    }

    pub(super) fn submit(&mut self, shard: usize, work: FileWork) {
        let FileWork {
            session, mut order, ..
        } = work;
        if self.is_traced {
            trace(&order);
        }
        let seed = self.rng.next_u64();
        let directory = Arc::clone(&order.directory);
        let stream = self
            .by_stream
            .entry(directory.number)
            .or_insert_with(|| StreamDisk {
                directory,
                disk: Disk::new(seed),
                session: (shard, session),
                linked: Vec::new(),
                batch_syncs: BatchSyncs::default(),
                stalled: Vec::new(),
                has_grown: false,
                is_touched: false,
                spoiled: BTreeSet::new(),
                erased: BTreeSet::new(),
                maybe_torn: BTreeSet::new(),
            });
        stream.session = (shard, session);
        stream.batch_syncs.note(&order);
        stream.has_grown |= order.is_append;
        if let Work::Write { pieces, .. } = &order.work
            && order.file.is_segment()
            && !order.is_append
            && pieces.first().and_then(|piece| piece.get(KIND_AT)) == Some(&ERASED)
        {
            stream.erased.insert(order.file);
        }
        self.versions.note(stream, &order);
        if matches!(order.work, Work::ReadIndex { .. }) {
            self.counts.index_reads += 1;
            self.counts.spoiled_index_reads += u64::from(stream.spoiled.contains(&order.file));
        }
        if self.mutant == Mutant::NoDirectorySync && matches!(order.work, Work::SyncDirectory) {
            order.work = Work::Allocate { bytes: 0 };
        }
        let is_last = !order.is_linked;
        stream.linked.push(order);
        if is_last {
            let chain = std::mem::take(&mut stream.linked);
            match self.stall.is_some_and(|stall| stall.holds(&chain[0])) {
                true => stream.stalled.push(chain),
                false => stream.disk.submit(chain),
            }
        }
    }

    /// Lets the orders begin that have waited. From now on, others wait.
    pub(super) fn stall(&mut self, stall: Option<Stall>) {
        self.stall = stall;
        for stream in self.by_stream.values_mut() {
            for chain in stream.stalled.drain(..) {
                stream.disk.submit(chain);
            }
        }
    }

    /// Does one order of a random stream or write-ahead log, and tells its shard.
    pub(super) fn work(&mut self, host: &mut Host) {
        let busy = self.by_stream.values().filter(|one| one.disk.is_busy());
        let stall = self.stall;
        let may_begin = |work: &WalWork| !stall.is_some_and(|stall| stall.holds_wal(work));
        if let Some((shard, work)) = self.wal.choose(busy.count(), may_begin) {
            if self.is_traced {
                println!("disk: WAL {shard} {:.300}", format!("{work:?}"));
            }
            let faults = (self.failures, self.lies);
            let result = self.wal.perform(&work, faults, &mut self.by_stream);
            host.wal_done(shard, work, result);
        } else if let Some((shard, done)) = self.work_for_stream() {
            host.file_done(shard, done);
        }
    }

    fn work_for_stream(&mut self) -> Option<(usize, FileDone)> {
        let busy = self.by_stream.iter().filter(|(_, one)| one.disk.is_busy());
        let busy: Vec<u64> = busy.map(|(number, _)| *number).collect();
        let count = u32::try_from(busy.len()).expect("few streams");
        let number = *busy.get(self.rng.below(count.max(1)) as usize)?;
        let stream = self.by_stream.get_mut(&number)?;
        stream.disk.failures = self.failures;
        stream.disk.lies = self.lies;
        let (ticket, result) = stream.disk.work()?;
        let (shard, session) = stream.session;
        let done = FileDone {
            session,
            log: LogId::Stream(StreamId(number)),
            ticket,
            result: stream.batch_syncs.complete(ticket, result),
        };
        Some((shard, done))
    }

    pub(super) fn are_busy(&self) -> bool {
        let mut streams = self.by_stream.values();
        self.wal.is_busy()
            || streams.any(|stream| stream.disk.is_busy() || !stream.stalled.is_empty())
    }

    pub(super) fn crash(&mut self, how: End) {
        self.stall(None);
        self.wal.end(how != End::PowerCut, &mut self.by_stream);
        let grown = self.by_stream.values().filter(|stream| stream.has_grown);
        let shards: BTreeSet<usize> = grown.map(|stream| stream.session.0).collect();
        self.counts.spread += u64::from(shards.len() > 1);
        for stream in self.by_stream.values_mut() {
            stream.linked.clear();
            stream.batch_syncs = BatchSyncs::default();
            match how {
                End::Stopped | End::Killed => stream.disk.kill(),
                End::PowerCut => stream.lose_power(),
            }
            if self.mutant == Mutant::StopWithoutCheckpoint {
                stream.disk.put(FileNumber::CHECKPOINT, None);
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
        // Damage at an anchor costs the batches behind it, which the log cannot report.
        self.wal.replay(&mut self.by_stream);
        let mut streams = self.by_stream.values_mut();
        let stream = streams.find(|stream| stream.directory.stream == name);
        let Some(stream) = stream else {
            return;
        };
        stream.is_touched = match self.mutant {
            Mutant::None => chance(&mut self.rng, 30),
            mutant => mutant != Mutant::SilentDamage,
        };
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
}

/// Shows an order, with `SIM_TRACE=1`.
fn trace(order: &FileOp) {
    let (stream, file) = (&order.directory.stream, order.file.name());
    println!("disk: {stream} {file} {:.300}", format!("{:?}", order.work));
}
