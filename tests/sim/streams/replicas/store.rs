//! The files of one server. Each directory has a disk of its own, and so have the write-ahead logs.
//! They outlive the server.

use super::super::disks::wal::{BatchSyncs, Segments, WalDisk, WalFiles};
use super::plan::Mutant;
use crate::chance::{chance, pick};
use crate::host::Host;
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline::base::ids::ConnectionId;
use trunkline::base::rng::Rng;
use trunkline::config::RAFT_ACCOUNT;
use trunkline::jetstream::catalog::Entry;
use trunkline::jetstream::ids::{LogId, StreamId};
use trunkline::jetstream::restored::{Outage, Restored, Unopened};
use trunkline::jetstream::stream::UnloadedStream;
use trunkline::log::testing::Disk;
use trunkline::log::{
    Change, Checkpoint, Copied, FileNumber, FileOp, Fit, Losses, MARK_STATE, Opened, Opening,
    Report, Step, StreamDirectory, Work,
};
use trunkline::session::role::{FileDone, FileWork};
use trunkline::wal::{Member, Replay};

#[derive(Debug)]
pub(super) struct Store {
    folders: BTreeMap<u64, Folder>,
    pub(super) wal: WalDisk,
    /// For a mutant: the members as they were when the disk began to lie about their updates, and
    /// whether the power has gone since.
    last_honest: Option<(BTreeMap<u64, Member>, bool)>,
    rng: Rng,
    /// One order in so many fails. 0: none.
    pub(super) failures: u32,
    pub(super) mutant: Mutant,
    /// The streams whose directories have been removed.
    pub(super) removed: Vec<String>,
    /// The streams of the run exist. A creation that fails removes files, too.
    pub(super) is_watched: bool,
}

#[derive(Debug)]
struct Folder {
    directory: Arc<StreamDirectory>,
    disk: Disk,
    /// Who waits for results.
    owner: Option<(usize, ConnectionId, LogId)>,
    /// Linked orders of which the last one is still to come.
    linked: Vec<FileOp>,
    batch_syncs: BatchSyncs,
}

impl Segments for BTreeMap<u64, Folder> {
    fn disk(&mut self, stream: u64) -> Option<&mut Disk> {
        Some(&mut self.get_mut(&stream)?.disk)
    }
}

/// All files of a store at one time.
pub(super) type Backup = Vec<Directory>;

#[derive(Debug)]
pub(super) enum Directory {
    Log(Arc<StreamDirectory>, Vec<(FileNumber, Vec<u8>)>),
    Wal(WalFiles),
}

/// What the files of a replica say.
#[derive(Debug)]
pub(super) struct Content {
    pub(super) messages: BTreeMap<u64, Vec<u8>>,
    pub(super) losses: Losses,
    next: u64,
    /// By name: the value, and its changes.
    states: BTreeMap<String, Vec<Vec<u8>>>,
    /// Records of states are damaged. A start that reads them notices that, and gets a copy.
    has_doubts: bool,
}

impl Store {
    pub(super) fn new(seed: u64) -> Store {
        Store {
            folders: BTreeMap::new(),
            wal: WalDisk::new(seed),
            last_honest: None,
            rng: Rng::from_seed(seed),
            failures: 0,
            mutant: Mutant::None,
            removed: Vec::new(),
            is_watched: false,
        }
    }

    fn folder(&mut self, directory: &Arc<StreamDirectory>) -> &mut Folder {
        self.folders
            .entry(directory.number)
            .or_insert_with(|| Folder {
                directory: Arc::clone(directory),
                disk: Disk::new(self.rng.next_u64()),
                owner: None,
                linked: Vec::new(),
                batch_syncs: BatchSyncs::default(),
            })
    }

    pub(super) fn submit(
        &mut self,
        shard: usize,
        FileWork {
            session,
            log,
            order,
        }: FileWork,
    ) {
        if matches!(order.work, Work::RemoveStream) {
            self.removed.push(order.directory.stream.clone());
        }
        let (folder, is_last) = (self.folder(&order.directory), !order.is_linked);
        folder.owner = Some((shard, session, log));
        folder.batch_syncs.note(&order);
        folder.linked.push(order);
        if is_last {
            folder.disk.submit(std::mem::take(&mut folder.linked));
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.wal.is_busy() || self.folders.values().any(|folder| folder.disk.is_busy())
    }

    /// Whether the mutant loses the updates of this stream's member at a power cut.
    fn lies_about_member(&self, stream: u64) -> bool {
        self.mutant == Mutant::UnwrittenVote
            || self.mutant == Mutant::AckAtWritten && stream != StreamId::CATALOG.0
    }

    /// Does one order of a random directory or write-ahead log, and tells its shard.
    pub(super) fn work(&mut self, host: &mut Host) {
        if self.mutant != Mutant::None && self.last_honest.is_none() {
            self.last_honest = Some((self.wal.read().members, false));
        }
        let busy = self.folders.values().filter(|it| it.disk.is_busy());
        if let Some((shard, work)) = self.wal.choose(busy.count(), |_| true) {
            let result = self
                .wal
                .perform(&work, (self.failures, 0), &mut self.folders);
            host.wal_done(shard, work, result);
        } else if let Some((shard, done)) = self.work_in_folder() {
            host.file_done(shard, done);
        }
    }

    fn work_in_folder(&mut self) -> Option<(usize, FileDone)> {
        let mut busy: Vec<_> = self
            .folders
            .values_mut()
            .filter(|it| it.disk.is_busy())
            .collect();
        let count = u32::try_from(busy.len()).expect("few");
        let folder = busy.get_mut(self.rng.below(count.max(1)) as usize)?;
        let lies = matches!(self.mutant, Mutant::AckAtWritten | Mutant::EarlyCompaction)
            && folder.directory.account != RAFT_ACCOUNT;
        (folder.disk.failures, folder.disk.lies) = (self.failures, lies.into());
        let ((ticket, result), (shard, session, log)) = (folder.disk.work()?, folder.owner?);
        Some((
            shard,
            FileDone {
                session,
                log,
                ticket,
                result: folder.batch_syncs.complete(ticket, result),
            },
        ))
    }

    /// The server has ended. Without power, what was not synced may be lost.
    pub(super) fn end(&mut self, has_power: bool) {
        self.wal.end(has_power, &mut self.folders);
        if let Some((_, has_lost_power)) = &mut self.last_honest {
            *has_lost_power |= !has_power;
        }
        for folder in self.folders.values_mut() {
            folder.linked.clear();
            folder.batch_syncs = BatchSyncs::default();
            match has_power {
                true => folder.disk.kill(),
                false if self.mutant == Mutant::None => folder.disk.crash(),
                // Damage would show, and the server would mend it.
                false => folder.disk.lose_all_unsynced(),
            }
        }
    }

    /// What a start finds, as `disk::recovery` does it with files.
    pub(super) fn recover(&mut self) -> (Vec<(Arc<StreamDirectory>, Restored)>, Replay) {
        let mut replay = self.wal.replay(&mut self.folders);
        if let Some((earlier, has_lost_power)) = self.last_honest.take() {
            let lost = earlier.into_iter();
            let lost = lost.filter(|(it, _)| has_lost_power && self.lies_about_member(*it));
            replay.members.extend(lost);
            self.last_honest = Some((replay.members.clone(), false));
        }
        self.folders
            .retain(|_, folder| !folder.disk.list().is_empty());
        let mut found = Vec::new();
        for folder in self.folders.values_mut() {
            let restored = folder.recover(&mut self.rng);
            found.extend(restored.map(|restored| (Arc::clone(&folder.directory), restored)));
            folder.disk.sync_all();
        }
        let is_found = |number: u64| found.iter().any(|(it, _)| it.number == number);
        self.folders.retain(|number, _| is_found(*number));
        (replay.members).retain(|stream, _| *stream == StreamId::CATALOG.0 || is_found(*stream));
        (found, replay)
    }

    pub(super) fn backup(&self) -> Backup {
        let files = |disk: &Disk| {
            let all = disk.list().into_iter();
            all.filter_map(|(file, _)| Some((file, disk.content(file)?.to_vec())))
                .collect()
        };
        self.folders
            .values()
            .map(|it| Directory::Log(Arc::clone(&it.directory), files(&it.disk)))
            .chain([Directory::Wal(self.wal.stored.clone())])
            .collect()
    }

    /// An empty backup wipes the store.
    pub(super) fn put_back(&mut self, backup: &Backup) {
        self.folders.clear();
        self.wal.stored = WalFiles::default();
        self.wal.page_cache += 1;
        for directory in backup {
            match directory {
                Directory::Wal(files) => self.wal.stored = files.clone(),
                Directory::Log(directory, files) => {
                    for (file, content) in files {
                        self.folder(directory)
                            .disk
                            .put(*file, Some(content.clone()));
                    }
                }
            }
        }
    }

    /// Changes a bit, or shortens or removes a file or a directory. Says which.
    pub(super) fn damage(&mut self) -> Option<String> {
        if chance(&mut self.rng, 40) {
            return self.wal.damage();
        }
        let numbers: Vec<u64> = self.folders.keys().copied().collect();
        let number = numbers.first().map(|_| *pick(&mut self.rng, &numbers))?;
        self.damage_folder(number)
    }

    /// The same for the directory of one stream.
    pub(super) fn damage_stream(&mut self, stream: &str) -> Option<String> {
        let mut directories = self.folders.values().map(|it| &it.directory);
        let number = directories.find(|it| it.stream == stream)?.number;
        self.damage_folder(number)
    }

    /// Changes a bit of the first copy of these bytes, in a segment or else in a WAL.
    pub(super) fn flip_in(&mut self, bytes: &[u8]) -> Option<String> {
        for folder in self.folders.values_mut() {
            for (file, _) in folder.disk.list() {
                if let Some(at) = memchr::memmem::find(folder.disk.content(file)?, bytes) {
                    folder.disk.flip_at(file, at);
                    return Some(format!("{} has a wrong bit at {at}", file.name()));
                }
            }
        }
        self.wal.flip_in(bytes)
    }

    fn damage_folder(&mut self, number: u64) -> Option<String> {
        let folder = self.folders.get_mut(&number)?;
        let files = folder.disk.list();
        let (file, bytes) = files.first().map(|_| *pick(&mut self.rng, &files))?;
        let what = match self.rng.below(6) {
            0 => {
                let at = self
                    .rng
                    .below(u32::try_from(bytes).expect("small").clamp(1, 4_000));
                folder.disk.cut(file, at as usize);
                format!("{} is cut at {at}", file.name())
            }
            1 => {
                folder.disk.put(file, None);
                format!("{} is removed", file.name())
            }
            2 => {
                folder.disk = Disk::new(number);
                "it is removed".to_owned()
            }
            _ => format!("a bit changes at {:?}", folder.disk.flip_used()?),
        };
        Some(format!("{:?}: {what}", folder.directory))
    }

    /// Reads the files of a stream, after the server has stopped. `Err`: they are damaged.
    pub(super) fn content(&mut self, stream: &str) -> Option<Result<Content, String>> {
        let folder = self.folders.values_mut().find(|it| {
            it.directory.stream == stream
                && it.directory.account != RAFT_ACCOUNT
                && !it.disk.list().is_empty()
        })?;
        let Opened {
            mut log,
            states,
            report,
        } = folder.open(Fit::Behind, &mut self.rng);
        let (mut from, next, mut bytes) = (1, log.next_sequence(), Vec::new());
        for steps in 0.. {
            assert!(steps < 100_000, "{from} is never read: {log:?}");
            log.flush();
            match log.copy_messages(&mut from, next, usize::MAX, &mut bytes) {
                Copied::All => break,
                Copied::Damaged => return Some(Err(format!("{from} is damaged: {report:?}"))),
                Copied::More | Copied::Reading => {}
            }
            let mut orders = Vec::new();
            log.take_orders(&mut orders);
            folder.disk.submit(orders);
            while let Some((ticket, result)) = folder.disk.work() {
                log.completed(ticket, result);
            }
        }
        let mut rest = &bytes[..];
        let messages =
            std::iter::from_fn(|| Change::read(&mut rest)).filter_map(|change| match change {
                Change::Append(sequence, message) => Some((sequence, message.payload.to_vec())),
                _ => None,
            });
        let losses = Losses::among(&states);
        let states = states
            .into_iter()
            .filter(|(name, _)| **name != *MARK_STATE)
            .map(|(name, state)| {
                (
                    String::from_utf8_lossy(&name).into_owned(),
                    [vec![state.value], state.changes].concat(),
                )
            });
        Some(Ok(Content {
            messages: messages.collect(),
            losses,
            next,
            states: states.collect(),
            has_doubts: !report.doubts.is_empty(),
        }))
    }
}

impl Content {
    /// Names the first thing in which two replicas differ.
    pub(super) fn difference(&self, other: &Content) -> Option<String> {
        let differs = |at: &&u64| self.messages.get(*at) != other.messages.get(*at);
        let message = self
            .messages
            .keys()
            .chain(other.messages.keys())
            .find(differs);
        let differs = |name: &&String| self.states.get(*name) != other.states.get(*name);
        let state = self.states.keys().chain(other.states.keys()).find(differs);
        let state = state.filter(|_| !self.has_doubts && !other.has_doubts);
        (message.is_some() || state.is_some() || self.next != other.next).then(|| {
            format!(
                "message {message:?}, state {state:?}, next {}, {}",
                self.next, other.next
            )
        })
    }
}

impl Folder {
    /// `None` if it is set aside.
    fn recover(&mut self, rng: &mut Rng) -> Option<Restored> {
        let (files, is_raft) = (self.disk.list(), self.directory.account == RAFT_ACCOUNT);
        let checkpoint = self
            .disk
            .content(FileNumber::CHECKPOINT)
            .filter(|_| !is_raft);
        let checkpoint =
            checkpoint.and_then(|file| Checkpoint::from_bytes(file, self.directory.number));
        let fit = match checkpoint.as_ref().is_some_and(|it| it.fits(&files)) {
            true => Fit::Exact,
            false => Fit::Behind,
        };
        if let Some(mut checkpoint) = checkpoint
            && let Some(resting) =
                UnloadedStream::at_start(&checkpoint, fit, chance(rng, 50), trunkline::SERVICES)
        {
            checkpoint.files = files;
            return Some(Restored::Unread(checkpoint, Box::new(resting)));
        }
        let opened = self.open(fit, rng);
        if is_raft || Entry::read(&opened.states).is_some() {
            return Some(Restored::Read(Box::new(opened)));
        }
        let is_unfinished = opened.states.is_empty()
            && opened.report == Report::default()
            && self.disk.list().is_empty();
        let unopened = Unopened {
            entry: None,
            bytes: 0,
            outage: Outage::LostConfig,
        };
        (!is_unfinished).then(|| Restored::Offline(Box::new(unopened)))
    }

    fn open(&mut self, fit: Fit, rng: &mut Rng) -> Opened {
        (self.disk.failures, self.disk.lies) = (0, 0);
        let opening = Opening::new(
            Arc::clone(&self.directory),
            self.disk.list(),
            1,
            rng.next_u64(),
        );
        let mut opening = match self.directory.account == RAFT_ACCOUNT {
            true => opening.without_checkpoint(),
            false => opening.with_fit(fit),
        };
        loop {
            let mut orders = Vec::new();
            opening.take_orders(&mut orders);
            self.disk.submit(orders);
            if let Some((ticket, result)) = self.disk.work() {
                opening.completed(ticket, result);
            }
            match opening.step() {
                Step::More | Step::Waiting => {}
                Step::Done(opened) => return *opened,
                Step::Failed(error) => panic!("a sound disk cannot be read: {error:?}"),
            }
        }
    }
}
