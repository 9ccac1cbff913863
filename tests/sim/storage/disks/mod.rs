//! The disks of one server: each directory has one of its own, and so have the write-ahead logs.
//! They outlive the server.
//!
//! | file | what |
//! |---|---|
//! | `wal` | the files of the write-ahead logs |
//! | `naming` | the first segment, which has no name until it is durable |
//! | `recovery` | what a start finds |
//! | `damage`, `spoiling` | damage that costs data, and damage that only costs time |
//! | `content` | what the files of a stopped server say |

mod content;
mod damage;
mod naming;
mod recovery;
mod spoiling;
mod wal;

use super::mutant::Mutant;
use super::seen::{Seen, trace_level};
use crate::host::{Host, WalWork};
use naming::FirstSegment;
use spoiling::Versions;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trunkline::base::ids::ConnectionId;
use trunkline::base::rng::Rng;
use trunkline::config::RAFT_ACCOUNT;
use trunkline::jetstream::file_work::{FileCompletion, FileRequest};
use trunkline::jetstream::ids::{LogId, StreamId};
use trunkline::log::testing::Disk;
use trunkline::log::{DamageReport, FileNumber, FileOp, FileOpKind, StreamDirectory};
use trunkline::wal::{Member, WalJob};
use wal::{BatchSyncs, Segments, WalDisk};

pub(crate) use damage::Backup;

#[derive(Debug)]
pub(crate) struct Disks {
    folders: BTreeMap<u64, Folder>,
    pub(crate) wal: WalDisk,
    rng: Rng,
    /// One order in so many fails. 0: none.
    pub(crate) failures: u32,
    /// One sync in so many does nothing and says that it has. 0: none.
    pub(crate) lies: u32,
    stall: Option<Stall>,
    /// What the last start has found to be damaged, by stream.
    reports: Vec<(String, DamageReport)>,
    versions: Versions,
    /// The streams whose directories have been removed. The owner takes them out.
    pub(crate) removed: Vec<String>,
    pub(crate) mutant: Mutant,
    /// For a mutant: the members as they were when the disk began to lie about their updates, and
    /// whether the power has gone since.
    last_honest: Option<(BTreeMap<u64, Member>, bool)>,
    pub(crate) seen: Seen,
}

#[derive(Debug)]
struct Folder {
    directory: Arc<StreamDirectory>,
    disk: Disk,
    /// The shard, the session and the log that wait for results.
    owner: Option<(usize, ConnectionId, LogId)>,
    /// Linked orders of which the last one is still to come.
    linked: Vec<FileOp>,
    batch_syncs: BatchSyncs,
    first_segment: FirstSegment,
    /// Chains of orders that wait for the end of a [`Stall`].
    stalled: Vec<Vec<FileOp>>,
    /// The present server has added to its segments.
    has_grown: bool,
    /// The times of its segments show that another program has changed them.
    is_touched: bool,
    /// Segments whose index files are not what the server has written last.
    spoiled: BTreeSet<FileNumber>,
    /// Segments in which a deleted message was overwritten.
    erased: BTreeSet<FileNumber>,
    /// Those of them that have had a power cut since.
    maybe_torn: BTreeSet<FileNumber>,
}

/// Orders that do not begin for the time being.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stall {
    Reads,
    Stream(&'static str),
    All,
}

/// The byte of a record that tells its kind, and the kind that overwrites a deleted message.
const KIND_AT: usize = 8;
const ERASED: u8 = 7;

impl Disks {
    pub(crate) fn new(seed: u64) -> Disks {
        Disks {
            folders: BTreeMap::new(),
            wal: WalDisk::new(seed),
            rng: Rng::from_seed(seed),
            failures: 0,
            lies: 0,
            stall: None,
            reports: Vec::new(),
            versions: Versions::default(),
            removed: Vec::new(),
            mutant: Mutant::None,
            last_honest: None,
            seen: Seen::default(),
        }
    }

    fn folder(&mut self, directory: &Arc<StreamDirectory>) -> &mut Folder {
        let new = || Folder {
            directory: Arc::clone(directory),
            disk: Disk::new(self.rng.next_u64()),
            owner: None,
            linked: Vec::new(),
            batch_syncs: BatchSyncs::default(),
            first_segment: FirstSegment::default(),
            stalled: Vec::new(),
            has_grown: false,
            is_touched: false,
            spoiled: BTreeSet::new(),
            erased: BTreeSet::new(),
            maybe_torn: BTreeSet::new(),
        };
        self.folders.entry(directory.number).or_insert_with(new)
    }

    /// Takes what the shards want.
    pub(crate) fn submit(&mut self, host: &mut Host) {
        for (shard, work) in host.files.drain(..) {
            self.submit_order(shard, work);
        }
        self.wal.submit(host);
    }

    fn submit_order(&mut self, shard: usize, work: FileRequest) {
        let mut order = work.op;
        trace(&order);
        match (&order.kind, self.mutant) {
            (FileOpKind::SyncDirectory, Mutant::NoDirectorySync)
            | (FileOpKind::RemoveStream, Mutant::KeepFiles) => {
                order.kind = FileOpKind::Allocate { bytes: 0 }
            }
            (FileOpKind::RemoveStream, _) => self.removed.push(order.directory.stream.clone()),
            _ => {}
        }

        let number = self.folder(&order.directory).directory.number;
        let folder = self.folders.get_mut(&number).expect("it is made");
        folder.owner = Some((shard, work.session, work.log));
        folder.batch_syncs.note(&order);
        folder.first_segment.note(&order);
        folder.has_grown |= order.is_append;
        if let FileOpKind::Write { chunks, .. } = &order.kind
            && order.file.is_segment()
            && !order.is_append
            && chunks.first().and_then(|chunk| chunk.get(KIND_AT)) == Some(&ERASED)
        {
            folder.erased.insert(order.file);
        }
        self.versions.note(folder, &order);
        let is_spoiled = folder.spoiled.contains(&order.file);
        let reads_index = matches!(order.kind, FileOpKind::ReadIndex { .. });
        self.seen
            .count_if(reads_index && is_spoiled, "reads of spoiled indexes");

        let is_last = !order.is_linked;
        folder.linked.push(order);
        if is_last {
            let chain = std::mem::take(&mut folder.linked);
            if self.stall.is_some_and(|stall| stall.holds(&chain[0])) {
                folder.stalled.push(chain)
            } else {
                folder.disk.submit(chain)
            }
        }
    }

    /// Lets the orders begin that have waited. From now on, others wait.
    pub(crate) fn stall(&mut self, stall: Option<Stall>) {
        if std::mem::replace(&mut self.stall, stall).is_none() || stall == Some(Stall::All) {
            return;
        }
        for folder in self.folders.values_mut() {
            for chain in folder.stalled.drain(..) {
                folder.disk.submit(chain);
            }
        }
    }

    /// Whether an order is out that no stall holds up.
    pub(crate) fn can_work(&self) -> bool {
        self.wal.has_work(|work| may_begin(self.stall, work))
            || self.folders.values().any(|it| it.disk.is_busy())
    }

    /// Does one order of a random directory or write-ahead log, and tells its shard.
    pub(crate) fn work(&mut self, host: &mut Host) {
        let lies_about_members =
            matches!(self.mutant, Mutant::AckAtWritten | Mutant::UnwrittenVote);
        if lies_about_members && self.last_honest.is_none() {
            self.last_honest = Some((self.wal.read().members, false));
        }

        let busy = self.folders.values().filter(|it| it.disk.is_busy());
        let stall = self.stall;
        if let Some((shard, work)) = self.wal.choose(busy.count(), |it| may_begin(stall, it)) {
            if trace_level() > 2 {
                println!("disk: WAL {shard} {:.300}", format!("{work:?}"));
            }
            let result = self
                .wal
                .perform(&work, self.failures, self.lies, &mut self.folders);
            host.wal_done(shard, work, result);
        } else if let Some((shard, done)) = self.work_in_folder() {
            host.file_done(shard, done);
        }
    }

    fn work_in_folder(&mut self) -> Option<(usize, FileCompletion)> {
        let all = self.folders.values_mut();
        let mut busy: Vec<_> = all.filter(|it| it.disk.is_busy()).collect();
        let count = u32::try_from(busy.len()).expect("few");
        let folder = busy.get_mut(self.rng.below(count.max(1)) as usize)?;

        let always_lies = matches!(self.mutant, Mutant::AckAtWritten | Mutant::EarlyCompaction);
        folder.disk.failure_one_in = self.failures;
        folder.disk.fake_sync_one_in = self.lies.max((always_lies && !folder.is_of_raft()).into());
        let (ticket, result) = folder.disk.step()?;
        folder.first_segment.complete(ticket, &result);
        let (shard, session, log) = folder.owner?;
        let done = FileCompletion {
            session,
            log,
            ticket,
            result: folder.batch_syncs.complete(ticket, result),
        };
        Some((shard, done))
    }

    /// Whether the mutant loses the updates of this stream's member at a power cut.
    fn lies_about_member(&self, stream: u64) -> bool {
        self.mutant == Mutant::UnwrittenVote || stream != StreamId::CATALOG.0
    }

    /// The server has ended. Without power, what was not synced may be lost.
    pub(crate) fn end(&mut self, has_power: bool) {
        self.stall(None);
        self.wal.end(has_power, &mut self.folders);
        if let Some((_, has_lost_power)) = &mut self.last_honest {
            *has_lost_power |= !has_power;
        }

        // Damage would show, and a cluster would mend it.
        let loses_all = matches!(
            self.mutant,
            Mutant::AckAtWritten | Mutant::UnwrittenVote | Mutant::EarlyCompaction
        );
        for folder in self.folders.values_mut() {
            folder.linked.clear();
            folder.batch_syncs = BatchSyncs::default();
            match has_power {
                true => folder.disk.kill(),
                false if loses_all => folder.disk.lose_all_unsynced(),
                false => folder.lose_power(),
            }
            folder.first_segment.end(&mut folder.disk);
            if self.mutant == Mutant::StopWithoutCheckpoint {
                folder.disk.put(FileNumber::CHECKPOINT, None);
            }
        }
    }

    /// The names of the streams that have files here.
    pub(crate) fn streams(&self) -> Vec<String> {
        let all = self.folders.values().filter(|it| it.has_stream());
        all.map(|it| it.directory.stream.clone()).collect()
    }
}

impl Folder {
    fn is_of_raft(&self) -> bool {
        self.directory.account == RAFT_ACCOUNT
    }

    fn has_stream(&self) -> bool {
        !self.is_of_raft() && !self.disk.list().is_empty()
    }

    fn lose_power(&mut self) {
        self.maybe_torn.append(&mut self.erased);
        self.disk.crash();
    }
}

impl Segments for BTreeMap<u64, Folder> {
    fn disk(&mut self, stream: u64) -> Option<&mut Disk> {
        Some(&mut self.get_mut(&stream)?.disk)
    }
}

impl Stall {
    fn holds(self, order: &FileOp) -> bool {
        match self {
            Stall::Reads => matches!(
                order.kind,
                FileOpKind::Read { .. } | FileOpKind::ReadIndex { .. }
            ),
            Stall::Stream(name) => order.directory.stream == name,
            Stall::All => true,
        }
    }
}

fn may_begin(stall: Option<Stall>, work: &WalWork) -> bool {
    match (stall, work) {
        (Some(Stall::Stream(name)), WalWork::Job(_, WalJob::Append { directory, .. })) => {
            directory.stream != name
        }
        _ => stall != Some(Stall::All),
    }
}

/// Shows an order, with `SIM_TRACE=3`.
fn trace(order: &FileOp) {
    if trace_level() > 2 {
        let work = format!("{:?}", order.kind);
        println!(
            "disk: {} {} {work:.300}",
            order.directory.stream,
            order.file.name()
        );
    }
}
