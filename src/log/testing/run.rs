//! A file log on the simulated disk, with the model that it must agree with.

use super::super::*;
use super::disk::Disk;
use super::model::{Message, Model};
use super::operations::apply_random_change;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use trunkline_base::rng::Rng;

#[derive(Debug)]
pub struct Harness {
    pub log: Log,
    pub disk: Disk,
    pub rng: Rng,
    pub model: Model,
    /// The model after each change. It only keeps the states that a crash could still leave behind.
    pub history: VecDeque<(Position, Model)>,
    pub report: DamageReport,
    /// How messages are removed.
    pub removal_mode: RemovalMode,
    pub cache_bytes_max: u64,
    pub takes_checkpoints: bool,
    /// Whether writes are acknowledged before their fsync, as with `durability: written`.
    pub acks_early: bool,
    /// The in-flight writes whose batches may be acknowledged early.
    early_writes: BTreeSet<Ticket>,
    /// Number of batches written without an fsync of their own.
    pub unsynced_batches: u32,
    /// Whether opening evicts each segment after reading it.
    pub evict_on_open: bool,
    /// Number of times that the log was opened from a checkpoint.
    pub checkpoint_restores: u32,
    /// Every message that was ever stored.
    pub stored: BTreeMap<Sequence, Vec<Rc<Message>>>,
}

impl Harness {
    pub fn new(seed: u64) -> Harness {
        let mut harness = Harness {
            log: Log::in_files(directory(), 1, seed),
            disk: Disk::new(!seed),
            rng: Rng::from_seed(seed),
            model: Model::default(),
            history: VecDeque::new(),
            report: DamageReport::default(),
            removal_mode: [RemovalMode::Plain, RemovalMode::Erase][(seed % 2) as usize],
            cache_bytes_max: 0,
            takes_checkpoints: false,
            acks_early: false,
            early_writes: BTreeSet::new(),
            unsynced_batches: 0,
            evict_on_open: false,
            checkpoint_restores: 0,
            stored: BTreeMap::new(),
        };
        harness.configure();
        harness
    }

    pub fn configure(&mut self) {
        self.log
            .set_segment_bytes_max(1000 + self.rng.below(20_000) as usize);
        self.cache_bytes_max = u64::from(self.rng.below(10_000));
        self.log.set_early_ack(self.acks_early);
        self.record_history();
    }

    /// Records the current state, and forgets states that a crash can no longer restore.
    pub fn record_history(&mut self) {
        self.history.push_back((self.log.end(), self.model.clone()));
        self.prune_history();
    }

    fn prune_history(&mut self) {
        if self.acks_early {
            self.prune_history_before(self.log.local_durable());
        } else {
            self.prune_history_before(self.log.durable());
        }
    }

    /// Requires that the next recovery finds at least the changes up to `position`.
    pub fn prune_history_before(&mut self, position: Position) {
        while self.history.get(1).is_some_and(|(end, _)| *end <= position) {
            self.history.pop_front();
        }
    }

    pub fn apply_random_op(&mut self, removal_weight: u32) {
        let name = [b'a' + self.rng.next_u64().to_le_bytes()[0] % 3];
        let value = self.rng.next_u64().to_le_bytes();
        match self.rng.below(20) {
            0 => self.put_state(&name, &value),
            1 | 2 => {
                if let Some(state) = self.model.states.get_mut(&name[..]) {
                    state.changes.push(value.to_vec());
                    self.log.change_state(&name, &value);
                }
            }
            3 => self.remove_state(&name),
            _ => {
                let log = &mut self.log;
                let model = &mut self.model;
                let previous = model.last;
                apply_random_change(
                    log,
                    model,
                    &mut self.rng,
                    removal_weight,
                    self.removal_mode,
                    5000,
                );
                if let Some(message) = model.messages.last().filter(|m| m.sequence > previous) {
                    let stored = self.stored.entry(message.sequence).or_default();
                    stored.push(message.clone());
                }
            }
        }
        self.log.check_invariants();
        self.record_history();
    }

    /// Skips about 2^31, 2^32 or 2^50 sequences.
    pub fn skip_far(&mut self) {
        let bits = [31, 32, 50][self.rng.below(3) as usize];
        self.model.last += (1 << bits) - u64::from(self.rng.below(30));
        self.log.skip_to(self.model.last + 1);
        self.record_history();
    }

    pub fn store(&mut self, mut message: Message) {
        message.sequence = self.log.append(&message.as_new_message());
        self.model.last = message.sequence;
        self.model.last_time = message.time;
        self.model.messages.push(Rc::new(message));
        self.record_history();
    }

    pub fn store_random(&mut self) {
        let message = Message::random(&mut self.rng, self.model.last_time, 10);
        self.store(message);
        let message = self
            .model
            .messages
            .last()
            .expect("the message was just stored");
        let stored = self.stored.entry(message.sequence).or_default();
        stored.push(message.clone());
    }

    pub fn remove(&mut self, sequence: Sequence) {
        self.model
            .messages
            .retain(|message| message.sequence != sequence);
        let removed = self.log.remove(sequence, self.removal_mode);
        assert!(removed.is_some(), "{sequence} is there");
        self.record_history();
    }

    pub fn put_state(&mut self, name: &[u8], value: &[u8]) {
        self.log.put_state(name, value);
        let state = self.model.states.entry(name.into()).or_default();
        state.value = value.to_vec();
        state.changes.clear();
    }

    pub fn remove_state(&mut self, name: &[u8]) {
        if self.model.states.remove(name).is_some() {
            self.log.remove_state(name);
        }
    }

    /// Submits the log's file operations to the disk.
    pub fn submit_file_ops(&mut self) {
        let mut requests = Vec::new();
        self.log.take_requests(&mut requests);
        if self.takes_checkpoints {
            self.log.checkpointer().write_eagerly();
            self.log.checkpointer().write(&mut write_owner_state);
            self.log.take_requests(&mut requests);
        }
        self.choose_early_writes(&requests);
        self.disk.submit(requests);
        for _ in 0..3 {
            let excess = self
                .log
                .files()
                .cache_bytes()
                .saturating_sub(self.cache_bytes_max);
            if excess > 0 {
                self.log.cache().evict(EvictionReason::NeedBytes(excess));
            }
        }
        self.log.cache().set_free_space(u64::MAX);
    }

    /// Chooses which writes are acknowledged early. Like the real write-ahead log, it declines some
    /// writes, including each segment's first.
    fn choose_early_writes(&mut self, requests: &[FileOp]) {
        let batch = || requests.iter().filter(|request| request.is_append);
        let Some(write) = batch().find(|request| matches!(request.kind, FileOpKind::Write { .. }))
        else {
            return;
        };
        self.unsynced_batches += u32::from(!write.is_linked);
        let is_first = batch().any(|request| matches!(request.kind, FileOpKind::Create));
        if self.log.files().is_batch_acked_early() && !is_first && self.rng.below(8) > 0 {
            self.early_writes.insert(write.ticket);
        }
    }

    pub fn complete_one(&mut self) -> bool {
        let Some((ticket, mut result)) = self.disk.step() else {
            return false;
        };
        if self.early_writes.remove(&ticket) {
            result = result.map(|_| WRITTEN_EARLY);
        }
        self.log.handle_completion(ticket, result);
        self.log.check_invariants();
        true
    }

    pub fn run_until_idle(&mut self) {
        self.submit_file_ops();
        while self.complete_one() {
            self.submit_file_ops();
        }
    }

    /// Writes a commit batch. `batches` keeps the last sequence of each of the three most recent
    /// batches.
    pub fn write_batch(&mut self, batches: &mut [Sequence; 3]) {
        if self.log.durable() < self.log.end() {
            *batches = [batches[1], batches[2], self.log.state().last];
        }
        self.log.flush();
        self.run_until_idle();
    }

    pub fn read_message(&mut self, sequence: Sequence) -> Option<Message> {
        for _ in 0..1000 {
            match self.log.get(sequence) {
                Lookup::Ready(stored) => return Some(Message::from_stored(stored)),
                Lookup::NotFound => return None,
                Lookup::Damaged => panic!("{sequence} is damaged"),
                Lookup::Reading => {}
            }
            if self.log.files().is_unreadable(sequence) {
                self.log.retry();
            }
            self.submit_file_ops();
            self.complete_one();
        }
        panic!("message {sequence} never comes");
    }

    /// Opens the log from what is on the disk.
    pub fn open(&mut self) -> OpenedLog {
        let seed = self.rng.next_u64();
        let evict_on_open = self.evict_on_open;
        let new_opener = |disk: &Disk| match LogOpener::new(directory(), disk.list(), 1, seed) {
            opener if evict_on_open => opener.evicting_eagerly(),
            opener => opener,
        };
        let mut opener = new_opener(&self.disk);
        for _ in 0..1_000_000 {
            let mut requests = Vec::new();
            opener.take_requests(&mut requests);
            self.disk.submit(requests);
            if let Some((ticket, result)) = self.disk.step() {
                opener.handle_completion(ticket, result);
            }
            match opener.step() {
                OpenStep::More | OpenStep::Waiting => {}
                OpenStep::Done(opened) => return *opened,
                OpenStep::Failed(_) => {
                    assert!(self.disk.failure_one_in > 0);
                    self.disk.kill();
                    opener = new_opener(&self.disk);
                }
            }
        }
        panic!("the log never opens");
    }

    /// Opens the log after a crash, and reads all of it.
    fn recover(&mut self) -> Model {
        self.early_writes.clear();
        let opened = self.open();
        self.log = opened.log;
        self.report = opened.report;
        self.checkpoint_restores += u32::from(
            self.log
                .checkpointer()
                .take_owner_state()
                .is_some_and(|owner_state| owner_state.parts == [[0], [1]].map(Vec::from)),
        );
        self.read_all(opened.states)
    }

    /// Reads all messages, and loads the whole index into memory.
    pub fn read_all(&mut self, states: BTreeMap<Box<[u8]>, SavedState>) -> Model {
        let state = self.log.state();
        let mut model = Model {
            last: state.last,
            last_time: state.last_time,
            states,
            messages: Vec::new(),
        };
        let first_from = |from| self.log.segments.first_from(from);
        let sequences = std::iter::successors(first_from(0), |sequence| first_from(sequence + 1));
        for sequence in sequences.collect::<Vec<_>>() {
            model
                .messages
                .extend(self.read_message(sequence).map(Into::into));
        }
        for message in &model.messages {
            self.wait(|log| log.sizes(message.sequence).next());
        }
        model
    }

    /// Calls `poll` until it returns a value. In between, the log must report that it is waiting.
    pub fn wait<T>(&mut self, mut poll: impl FnMut(&Log) -> Option<T>) -> T {
        for _ in 0..1000 {
            if let Some(value) = poll(&self.log) {
                return value;
            }
            assert!(self.log.awaits_index());
            self.log.retry();
            self.run_until_idle();
        }
        panic!("no answer comes");
    }

    /// Recovers after damage, and checks that the log returns only messages that were stored.
    /// Returns the missing sequences.
    pub fn recover_after_damage(&mut self) -> Vec<Sequence> {
        let previous = std::mem::take(&mut self.model);
        self.model = self.recover();
        for message in &self.model.messages {
            let stored = self.stored.get(&message.sequence);
            assert!(
                stored.is_some_and(|stored| stored.contains(message)),
                "{message:?}"
            );
        }
        self.history.clear();
        self.configure();
        self.model.compare(&self.log, &mut self.rng);
        let exists = |sequence| self.model.messages.iter().any(|m| m.sequence == sequence);
        let previous = previous.messages.iter().map(|message| message.sequence);
        previous.filter(|sequence| !exists(*sequence)).collect()
    }

    /// Recovers, and checks that the log matches the model at some point since the last durable
    /// change.
    pub fn recover_and_compare(&mut self) {
        self.prune_history();
        let model = self.recover();
        if !self.history.iter().any(|(_, previous)| *previous == model) {
            let previous: Vec<String> = self
                .history
                .iter()
                .map(|(_, model)| model.summary())
                .collect();
            panic!("not {}\nbut {}", previous.join("\nor  "), model.summary());
        }
        // A file whose first batch was torn may be quarantined, and a crash may tear a record that
        // is being overwritten.
        if self.removal_mode == RemovalMode::Plain {
            assert_eq!(
                (&self.report.lost[..], &self.report.damaged[..]),
                (&[][..], &[][..])
            );
        }
        self.model = model;
        self.history.clear();
        self.configure();
        self.model.compare(&self.log, &mut self.rng);
    }
}

pub fn directory() -> Arc<StreamDirectory> {
    Arc::new(StreamDirectory {
        account: "A".to_owned(),
        stream: "S".to_owned(),
        number: 7,
    })
}

/// Helpers for the replication tests.
impl Harness {
    /// Creates a log that is not yet a replica.
    pub fn with_storage(storage: Storage, seed: u64) -> Harness {
        let mut harness = Harness::new(seed);
        harness.takes_checkpoints = seed.is_multiple_of(3);
        if storage == Storage::Memory {
            harness.log = Log::in_memory(1, seed);
            harness.configure();
        }
        harness
    }

    pub fn store_payload(&mut self, payload: &[u8]) -> Sequence {
        let mut message = Message::random(&mut self.rng, self.model.last_time, 0);
        message.payload = payload.to_vec();
        self.store(message);
        self.model.last
    }

    pub fn erase(&mut self, sequence: Sequence) {
        let previous = std::mem::replace(&mut self.removal_mode, RemovalMode::Erase);
        self.remove(sequence);
        self.removal_mode = previous;
    }

    /// Performs one random step of file work.
    pub fn random_step(&mut self) {
        match self.rng.below(16) {
            0..3 => self.log.flush(),
            3..7 => self.submit_file_ops(),
            7 => self.log.retry(),
            8 => {
                if let Some(name) = self.log.maintenance().outdated_state() {
                    self.log.rewrite_state(&name);
                }
            }
            _ => drop(self.complete_one()),
        }
    }

    /// The contents that all replicas must agree on.
    pub fn contents(&mut self) -> Model {
        let mut states = self.log.states().clone();
        states.remove(APPLIED_STATE);
        let model = self.read_all(states);
        model.compare(&self.log, &mut self.rng);
        model
    }

    /// Randomly cuts the power, kills the process, or drops the log but lets its pending operations
    /// complete.
    pub fn interrupt(&mut self) {
        match self.rng.below(4) {
            0 => while self.disk.step().is_some() {},
            1 => self.disk.kill(),
            _ => self.disk.crash(),
        }
    }

    /// Interrupts a file replica, and reopens it as a follower.
    pub fn reopen(&mut self) {
        let stored = self.log.stored();
        let group = self.log.applied().group;
        self.interrupt();
        let opened = self.open();
        assert_eq!(opened.log.states(), &opened.states);
        // A crash may tear a record that is being overwritten.
        let is_intact = self.removal_mode == RemovalMode::Erase || !opened.report.is_persistent();
        assert!(is_intact, "{:?}", opened.report);
        let stored_applied = Applied::from_states(&opened.states);
        let applied = stored_applied.unwrap_or(Applied { group, ..stored });
        assert!(
            stored_applied.unwrap_or_default().index >= stored.index,
            "{stored_applied:?}"
        );
        self.log = opened.log;
        self.log.start_replication(applied, stored_applied);
        self.history.clear();
        self.configure();
    }
}

/// Writes a dummy owner state for checkpoints: two parts of one byte each.
pub fn write_owner_state(cursor: &mut OwnerStateCursor, out: &mut Vec<u8>) {
    if cursor.section < 2 {
        out.push(cursor.section);
        cursor.section += 1;
    }
}

/// The seeds to run. `STORE_SEEDS=1000` runs more, and `STORE_SEEDS=17..20` selects a range.
pub fn seeds(default_count: u64) -> std::ops::Range<u64> {
    let spec = std::env::var("STORE_SEEDS").unwrap_or_default();
    let (first, end) = spec.split_once("..").unwrap_or(("0", &spec));
    first.parse().unwrap_or(0)..end.parse().unwrap_or(default_count)
}
