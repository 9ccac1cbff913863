//! A simulated server with several WALs, their owners, and a disk that completes work in any order.

use super::owners::{Doing, Stream, Voter, noise, tickets, write_at};
use crate::testing::{Disk, DiskCompletion, DiskJob, WeakCipher};
use crate::{
    Cipher, Deferral, Member, MemberEvent, MemberUpdate, Output, Receipt, RecoveredState, Replay,
    Suspicion, Wal, WalJob, WalMessage, WalSettings, eligible_sync_result,
};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ShardId;
use trunkline_base::rng::Rng;
use trunkline_log::{FileError, FileOp, FileOpKind, Ticket};

/// The first number of the unreplicated streams.
pub(super) const PLAIN: u64 = 1 << 40;

#[derive(Debug)]
pub(super) enum Task {
    Job(DiskJob),
    Orders(u64, Vec<FileOp>),
    Note(WalMessage),
}

#[derive(Debug)]
pub(super) struct World {
    pub(super) rng: Rng,
    pub(super) now: MonoTime,
    pub(super) disk: Disk,
    pub(super) settings: WalSettings,
    pub(super) wals: Vec<Wal<u64>>,
    pub(super) voters: BTreeMap<u64, Voter>,
    pub(super) streams: BTreeMap<u64, Stream>,
    pub(super) tasks: Vec<(usize, Task)>,
    /// The number of completed tasks, and the range of task numbers that fail.
    pub(super) done: u64,
    pub(super) failing: std::ops::Range<u64>,
    pub(super) are_segments_failing: bool,
    /// Whether most owners accept the early log as sufficient.
    pub(super) writes_early: bool,
    /// The next owner requires an fsync anyway.
    pub(super) wants_flush: bool,
    /// How often an owner was acknowledged early, and how often a power loss destroyed such data.
    pub(super) written_news: u64,
    pub(super) losses: std::cell::Cell<u64>,
    tickets: Vec<Ticket>,
}

impl World {
    pub(super) fn new(seed: u64, shards: usize, change: impl FnOnce(&mut WalSettings)) -> World {
        let mut settings = WalSettings {
            bytes_max: 320 << 10,
            file_bytes_min: 32 << 10,
            busy_commit_batches: Some(1),
            early_log_kib: 16,
            ..WalSettings::new(ShardId(0), 0, 0)
        };
        change(&mut settings);
        let mut world = World {
            rng: Rng::from_seed(seed),
            now: MonoTime::ZERO,
            disk: Disk::default(),
            settings,
            wals: Vec::new(),
            voters: BTreeMap::new(),
            streams: BTreeMap::new(),
            tasks: Vec::new(),
            done: 0,
            failing: 0..0,
            are_segments_failing: false,
            writes_early: false,
            wants_flush: false,
            written_news: 0,
            losses: 0.into(),
            tickets: tickets(),
        };
        world.restart(shards);
        world
    }

    pub(super) fn cipher(key: u64) -> Option<Arc<dyn Cipher>> {
        Some(Arc::new(WeakCipher(key)))
    }

    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.rng.below(bound.try_into().unwrap()) as usize
    }

    pub(super) fn noise(&mut self, bytes: usize) -> Bytes {
        noise(&mut self.rng, bytes)
    }

    /// The disk as it would be after a power loss or a kill at this moment.
    pub(super) fn crashed(&mut self) -> Disk {
        let mut disk = Disk::default();
        disk.files = self.disk.files.clone();
        disk.applied_run = self.disk.applied_run;
        disk.bytes_max = self.disk.bytes_max;
        let has_power = self.below(2) == 0;
        for (_, task) in &self.tasks {
            match task {
                Task::Job(job) if has_power => disk.interrupt(job, &mut self.rng),
                Task::Job(job) => disk.tear(job, &mut self.rng),
                _ => {}
            }
        }
        disk.power_cuts = self.disk.power_cuts;
        if !has_power {
            disk.drop_page_cache(&mut self.rng);
        }
        disk
    }

    pub(super) fn replay(&self, disk: &Disk) -> Replay {
        disk.replay(self.settings.cipher.clone()).unwrap()
    }

    /// Checks that each member is either reported as lost or in one of its possible states.
    pub(super) fn check_members(&self, replay: &Replay) {
        for (stream, voter) in self.voters.iter().filter(|it| !replay.lost.contains(it.0)) {
            let mut found = replay.members.get(stream).cloned();
            let suspicion = found
                .as_mut()
                .map(|it| std::mem::take(&mut it.state.suspicion));
            let found = found.as_ref();
            let is_it = |member: &Option<Member>| match (member, found) {
                // The early log has entries, but no later base.
                (Some(it), Some(found)) if self.writes_early => {
                    let id_of = |it: &Member| (it.state.member, it.state.term, it.last());
                    id_of(it) == id_of(found) && found.entries.ends_with(&it.entries)
                }
                // A member may have been suspect since an earlier startup.
                (Some(it), Some(found)) => {
                    let mut it = it.clone();
                    it.state.suspicion = Suspicion::None;
                    it == *found
                }
                _ => member.as_ref() == found,
            };
            let is_suspect =
                replay.suspect.contains(stream) && suspicion == Some(Suspicion::Unflushed);
            let newest = voter.possible.iter().rfind(|(_, it)| is_it(it));
            let is_possible =
                newest.is_some_and(|(number, _)| is_suspect || *number >= voter.written);
            let state = found.map(|member| (&member.state, member.entries.len()));
            assert!(is_possible, "{stream}: {state:?} after {}", voter.durable);
        }
    }

    /// Checks a replay without damage, and returns the resulting segments.
    pub(super) fn check(&self, replay: &Replay) -> BTreeMap<u64, Vec<u8>> {
        assert_eq!((&replay.damage[..], replay.lost.len()), (&[][..], 0));
        self.check_members(replay);
        let mut segments = BTreeMap::new();
        for (number, stream) in &self.streams {
            let mut segment = stream.segment.clone();
            let is_removed = stream.doing == Some(Doing::Remove) || stream.segment.is_empty();
            let own = replay
                .extents
                .iter()
                .filter(|it| it.directory.number == *number);
            for extent in own.filter(|_| !is_removed) {
                let offset = extent.offset as usize;
                let before = segment.get(offset - 40..offset).unwrap_or_default();
                if extent.anchor.matches(before) {
                    write_at(&mut segment, extent.offset, &extent.data)
                } else {
                    // Of a failed commit batch, only the end may be left.
                    assert!(stream.has_leftovers)
                }
            }
            if !is_removed && !segment.starts_with(&stream.acknowledged) {
                assert!(replay.suspect.contains(number), "{number}");
                assert!(
                    stream.acknowledged.starts_with(&segment) && segment.len() >= stream.flushed
                );
                self.losses.set(self.losses.get() + 1);
            }
            segments.insert(*number, segment);
        }
        segments
    }

    pub(super) fn check_a_crash(&mut self) {
        let disk = self.crashed();
        let replay = self.replay(&disk);
        assert!(replay.suspect.is_empty() || disk.power_cuts > self.disk.power_cuts);
        self.check(&replay);
    }

    pub(super) fn restart(&mut self, shards: usize) {
        self.disk = self.crashed();
        self.tasks.clear();
        let replay = self.replay(&self.disk);
        for (number, segment) in self.check(&replay) {
            let stream = Stream {
                shard: self.below(shards),
                acknowledged: segment.clone(),
                segment,
                ..Stream::default()
            };
            self.streams.insert(number, stream);
        }
        self.disk.finish_startup(&replay);
        for (stream, voter) in &mut self.voters {
            let member = replay.members.get(stream).cloned();
            *voter = Voter {
                receipt: member.as_ref().map(|_| Receipt::RECOVERED),
                possible: vec![(voter.number, member.clone())],
                member,
                number: voter.number,
                durable: voter.number,
                ..Voter::default()
            };
        }
        self.now = MonoTime::ZERO;
        let wal = |shard: usize| {
            let settings = WalSettings {
                shard: ShardId(shard.try_into().unwrap()),
                run: replay.run,
                id: self.rng.next_u64(),
                page_cache: self.disk.page_cache(),
                ..self.settings.clone()
            };
            match shard {
                0 => Wal::new(settings, replay.recovered_state()),
                _ => Wal::new(settings, RecoveredState::default()),
            }
        };
        self.wals = (0..shards).map(wal).collect();
    }

    pub(super) fn voter(
        &mut self,
        stream: u64,
        act: impl FnOnce(&mut Voter) -> Option<MemberUpdate>,
    ) {
        let voter = self.voters.entry(stream).or_insert_with(|| Voter {
            possible: vec![(0, None)],
            ..Voter::default()
        });
        voter.is_early = self.writes_early && !self.wants_flush;
        if let Some(update) = act(voter) {
            self.wals[voter.shard].update(stream, update, self.now);
        }
    }

    pub(super) fn append(&mut self, stream: u64, bytes: usize) -> Bytes {
        let data = self.noise(bytes);
        self.voter(stream, |it| Some(it.append(stream, 0, vec![data.clone()])));
        data
    }

    pub(super) fn move_voter(&mut self, stream: u64, shard: usize) {
        self.voter(stream, |voter| {
            if voter.is_idle() && voter.shard != shard {
                voter.shard = shard;
                voter.must_be_whole = true;
            }
            None
        });
    }

    /// Starts an operation on an unreplicated stream, if it is idle.
    pub(super) fn begin(&mut self, number: u64, doing: Doing) {
        let stream = self.streams.entry(number).or_default();
        if stream.doing.is_some() {
            return;
        }
        let doing = if stream.has_leftovers && doing != Doing::Remove {
            Doing::Truncate
        } else {
            doing
        };
        let wal = &mut self.wals[stream.shard];
        stream.doing = Some(doing.clone());
        stream.is_early =
            self.writes_early && matches!(doing, Doing::Commit(_)) && !self.wants_flush;
        let deferral = if stream.is_early {
            Deferral::Written
        } else {
            Deferral::Flushed
        };
        if doing == Doing::Leave && wal.detach_stream(number, number, self.now) {
            return self.has_left(number);
        }
        for order in stream.orders(number, &self.tickets) {
            wal.submit(number, order, deferral, self.now);
        }
    }

    pub(super) fn commit(&mut self, number: u64, bytes: usize) -> Bytes {
        let data = self.noise(bytes);
        self.begin(number, Doing::Commit(data.clone()));
        data
    }

    fn has_left(&mut self, number: u64) {
        let stream = self.streams.get_mut(&number).unwrap();
        assert!(stream.segment.starts_with(&stream.acknowledged));
        stream.shard = (stream.shard + 1) % self.wals.len();
        stream.doing = None;
    }

    /// Ends the turn on all shards.
    pub(super) fn turn(&mut self) {
        for shard in 0..self.wals.len() {
            let mut outputs = Vec::new();
            self.wals[shard].take_outputs(self.now, &mut outputs);
            self.wals[shard].check_invariants();
            assert!(self.wals[shard].next_time() > self.now, "it does not spin");
            let mut chain = Vec::new();
            for output in outputs {
                let task = match output {
                    Output::File(owner, order) => {
                        let is_linked = order.is_linked;
                        chain.push(order);
                        (!is_linked).then(|| Task::Orders(owner, std::mem::take(&mut chain)))
                    }
                    Output::BatchWrite(write) => Some(Task::Job(DiskJob::Write(write))),
                    Output::Job(id, job) => Some(Task::Job(DiskJob::Job(id, job))),
                    other => self.deliver(other),
                };
                self.tasks.extend(task.map(|task| (shard, task)));
            }
        }
    }

    fn deliver(&mut self, output: Output<u64>) -> Option<Task> {
        match output {
            Output::FileDone(owner, ticket, result) if ticket == self.tickets[1] => {
                self.streams.get_mut(&owner)?.is_done(result.is_ok());
            }
            Output::MemberEvent(_, stream, news) => {
                let voter = self.voters.get_mut(&stream)?;
                match news {
                    MemberEvent::Durable { number, receipt } => voter.is_durable(number, receipt),
                    MemberEvent::Written { number } => {
                        voter.written = number;
                        self.written_news += 1;
                    }
                    MemberEvent::WriteError(_) => voter.has_fault = true,
                    MemberEvent::StoreRequested => voter.is_asked = true,
                }
            }
            Output::Message(shard, note) => self.tasks.push((shard.index(), Task::Note(note))),
            Output::Detached(_, stream) => self.has_left(stream),
            _ => {}
        }
        None
    }

    /// Executes a random task.
    pub(super) fn work(&mut self) {
        if !self.tasks.is_empty() {
            let place = self.below(self.tasks.len());
            self.work_on(place);
        }
    }

    pub(super) fn work_on(&mut self, place: usize) {
        let (shard, task) = self.tasks.remove(place);
        let fails = self.failing.contains(&self.done);
        let error = (fails || self.are_segments_failing).then_some(FileError::Failed);
        self.done += 1;
        let wal = &mut self.wals[shard];
        let now = self.now;
        match task {
            Task::Note(note) => wal.handle_message(note, now),
            Task::Job(DiskJob::Job(
                id,
                WalJob::Append {
                    directory,
                    offset,
                    chunks,
                    ..
                },
            )) => {
                let segment = &mut self.streams.get_mut(&directory.number).unwrap().segment;
                let bytes = chunks.concat();
                write_at(
                    segment,
                    offset,
                    &bytes[..error.map_or(bytes.len(), |_| bytes.len() / 2)],
                );
                wal.handle_job_result(id, error.map_or(Ok(()), Err), now);
            }
            Task::Job(job) => {
                self.disk.failures_left = fails.into();
                let result = self.disk.perform(&job, &mut self.rng);
                let shard = ShardId(0);
                DiskCompletion { shard, job, result }.report(wal, now);
            }
            Task::Orders(number, orders) => {
                let stream = self.streams.get_mut(&number).unwrap();
                let error = error.filter(|_| fails || stream.doing != Some(Doing::Remove));
                for order in orders {
                    let mut result = error.map_or_else(|| Ok(perform(stream, &order)), Err);
                    wal.handle_file_result(number, order.ticket, &mut result, now);
                }
                stream.is_done(error.is_none());
            }
        }
    }

    /// Runs until only timers are left.
    pub(super) fn settle(&mut self) {
        for _ in 0..10_000 {
            self.turn();
            if self.tasks.is_empty() {
                return;
            }
            self.work();
        }
        panic!("the work does not end: {:?}", self.tasks);
    }

    pub(super) fn wait(&mut self, time: Duration) {
        let end = self.now.after(time);
        while self.now < end {
            self.settle();
            self.now = self
                .wals
                .iter()
                .map(Wal::next_time)
                .fold(end, MonoTime::min);
        }
        self.settle();
    }

    /// Waits a long time, and checks that all work is done and no timer is left.
    pub(super) fn come_to_rest(&mut self) {
        self.wait(Duration::from_secs(1000));
        assert!(self.voters.values().all(|it| it.is_idle() && !it.has_fault));
        for stream in self.streams.values() {
            assert!(stream.doing.is_none() && stream.segment.starts_with(&stream.acknowledged));
        }
        for wal in &self.wals {
            assert_eq!(
                (wal.next_time(), wal.write_error()),
                (MonoTime::NEVER, None)
            );
        }
        self.check_a_crash();
    }

    pub(super) fn stop(&mut self) {
        self.wals.iter_mut().for_each(|wal| wal.stop(self.now));
        self.settle();
        assert!(self.wals.iter().all(Wal::is_stopped));
    }
}

fn perform(stream: &mut Stream, order: &FileOp) -> Bytes {
    match &order.kind {
        FileOpKind::Write { offset, chunks } => {
            write_at(&mut stream.segment, *offset, &chunks.concat())
        }
        FileOpKind::Read { .. } => assert!(stream.segment.starts_with(&stream.acknowledged)),
        FileOpKind::Truncate { bytes } => stream.segment.truncate(*bytes as usize),
        FileOpKind::RemoveStream => stream.segment.clear(),
        _ => return eligible_sync_result(7),
    }
    Bytes::new()
}
