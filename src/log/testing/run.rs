//! A file log on the simulated disk, with the model that it must agree with.

use super::super::*;
use super::disk::Disk;
use super::model::{Message, Model};
use super::operations::change;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use trunkline_base::rng::Rng;

#[derive(Debug)]
pub struct Run {
    pub log: Log,
    pub disk: Disk,
    pub rng: Rng,
    pub model: Model,
    /// The model after each change. It only keeps the states that a crash could still leave behind.
    pub history: VecDeque<(Position, Model)>,
    pub report: Report,
    /// How messages are removed.
    pub how: Removal,
    pub cache_bytes_max: u64,
    pub takes_checkpoints: bool,
    /// Whether writes are acknowledged before their fsync, as with `durability: written`.
    pub answers_early: bool,
    /// The in-flight writes whose batches may be acknowledged early.
    early_writes: BTreeSet<Ticket>,
    /// Number of batches written without an fsync of their own.
    pub unsynced_batches: u32,
    /// Whether opening evicts each segment after reading it.
    pub evicts: bool,
    /// Number of times that the log was opened from a checkpoint.
    pub resumed: u32,
    /// Every message that was ever stored.
    pub stored: BTreeMap<Sequence, Vec<Rc<Message>>>,
}

impl Run {
    pub fn new(seed: u64) -> Run {
        let mut run = Run {
            log: Log::in_files(directory(), 1, seed),
            disk: Disk::new(!seed),
            rng: Rng::from_seed(seed),
            model: Model::default(),
            history: VecDeque::new(),
            report: Report::default(),
            how: [Removal::Plain, Removal::Erase][(seed % 2) as usize],
            cache_bytes_max: 0,
            takes_checkpoints: false,
            answers_early: false,
            early_writes: BTreeSet::new(),
            unsynced_batches: 0,
            evicts: false,
            resumed: 0,
            stored: BTreeMap::new(),
        };
        run.configure();
        run
    }

    pub fn configure(&mut self) {
        self.log
            .set_segment_bytes_max(1000 + self.rng.below(20_000) as usize);
        self.cache_bytes_max = u64::from(self.rng.below(10_000));
        self.log.set_early(self.answers_early);
        self.remember();
    }

    /// Records the current state, and forgets states that a crash can no longer restore.
    pub fn remember(&mut self) {
        self.history.push_back((self.log.end(), self.model.clone()));
        self.forget_old();
    }

    fn forget_old(&mut self) {
        if self.answers_early {
            self.forget_before(self.log.written());
        } else {
            self.forget_before(self.log.durable());
        }
    }

    /// Requires that the next recovery finds at least the changes up to `position`.
    pub fn forget_before(&mut self, position: Position) {
        while self.history.get(1).is_some_and(|(end, _)| *end <= position) {
            self.history.pop_front();
        }
    }

    pub fn change(&mut self, removals: u32) {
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
                let before = model.last;
                change(log, model, &mut self.rng, removals, self.how, 5000);
                if let Some(message) = model.messages.last().filter(|m| m.sequence > before) {
                    let stored = self.stored.entry(message.sequence).or_default();
                    stored.push(message.clone());
                }
            }
        }
        self.log.check_invariants();
        self.remember();
    }

    /// Skips about 2^31, 2^32 or 2^50 sequences.
    pub fn skip_far(&mut self) {
        let bits = [31, 32, 50][self.rng.below(3) as usize];
        self.model.last += (1 << bits) - u64::from(self.rng.below(30));
        self.log.skip_to(self.model.last + 1);
        self.remember();
    }

    pub fn store(&mut self, mut message: Message) {
        message.sequence = self.log.append(&message.as_new());
        self.model.last = message.sequence;
        self.model.last_time = message.time;
        self.model.messages.push(Rc::new(message));
        self.remember();
    }

    pub fn store_any(&mut self) {
        let message = Message::random(&mut self.rng, self.model.last_time, 10);
        self.store(message);
        let message = self.model.messages.last().expect("the message was just stored");
        let stored = self.stored.entry(message.sequence).or_default();
        stored.push(message.clone());
    }

    pub fn remove(&mut self, sequence: Sequence) {
        self.model
            .messages
            .retain(|message| message.sequence != sequence);
        let removed = self.log.remove(sequence, self.how);
        assert!(removed.is_some(), "{sequence} is there");
        self.remember();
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
        let mut orders = Vec::new();
        self.log.take_orders(&mut orders);
        if self.takes_checkpoints {
            self.log.checkpointer().write_eagerly();
            self.log.checkpointer().write(&mut write_memo);
            self.log.take_orders(&mut orders);
        }
        self.choose_early_writes(&orders);
        self.disk.submit(orders);
        for _ in 0..3 {
            let excess = self
                .log
                .files()
                .cache_bytes()
                .saturating_sub(self.cache_bytes_max);
            if excess > 0 {
                self.log.cache().free(Shortage::Bytes(excess));
            }
        }
        self.log.cache().set_room(u64::MAX);
    }

    /// Chooses which writes are acknowledged early. Like the real write-ahead log, it declines some
    /// writes, including each segment's first.
    fn choose_early_writes(&mut self, orders: &[FileOp]) {
        let batch = || orders.iter().filter(|order| order.is_append);
        let Some(write) = batch().find(|order| matches!(order.work, Work::Write { .. })) else {
            return;
        };
        self.unsynced_batches += u32::from(!write.is_linked);
        let is_first = batch().any(|order| matches!(order.work, Work::Make));
        if self.log.files().is_batch_early() && !is_first && self.rng.below(8) > 0 {
            self.early_writes.insert(write.ticket);
        }
    }

    pub fn one_result(&mut self) -> bool {
        let Some((ticket, mut result)) = self.disk.work() else {
            return false;
        };
        if self.early_writes.remove(&ticket) {
            result = result.map(|_| WRITTEN_EARLY);
        }
        self.log.completed(ticket, result);
        self.log.check_invariants();
        true
    }

    pub fn settle(&mut self) {
        self.submit_file_ops();
        while self.one_result() {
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
        self.settle();
    }

    pub fn message(&mut self, sequence: Sequence) -> Option<Message> {
        for _ in 0..1000 {
            match self.log.get(sequence) {
                Lookup::Ready(stored) => return Some(Message::of(stored)),
                Lookup::Gone => return None,
                Lookup::Damaged => panic!("{sequence} is damaged"),
                Lookup::Reading => {}
            }
            if self.log.files().is_unreadable(sequence) {
                self.log.retry();
            }
            self.submit_file_ops();
            self.one_result();
        }
        panic!("message {sequence} never comes");
    }

    /// Opens the log from what is on the disk.
    pub fn open(&mut self) -> Opened {
        let seed = self.rng.next_u64();
        let evicts = self.evicts;
        let begin = |disk: &Disk| match Opening::new(directory(), disk.list(), 1, seed) {
            opening if evicts => opening.evicting_eagerly(),
            opening => opening,
        };
        let mut opening = begin(&self.disk);
        for _ in 0..1_000_000 {
            let mut orders = Vec::new();
            opening.take_orders(&mut orders);
            self.disk.submit(orders);
            if let Some((ticket, result)) = self.disk.work() {
                opening.completed(ticket, result);
            }
            match opening.step() {
                Step::More | Step::Waiting => {}
                Step::Done(opened) => return *opened,
                Step::Failed(_) => {
                    assert!(self.disk.failures > 0);
                    self.disk.kill();
                    opening = begin(&self.disk);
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
        self.resumed += u32::from(
            self.log
                .checkpointer()
                .take_memo()
                .is_some_and(|memo| memo.parts == [[0], [1]].map(Vec::from)),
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
        let sequences = std::iter::successors(first_from(0), |at| first_from(at + 1));
        for sequence in sequences.collect::<Vec<_>>() {
            model
                .messages
                .extend(self.message(sequence).map(Into::into));
        }
        for message in &model.messages {
            self.wait(|log| log.sizes(message.sequence).next());
        }
        model
    }

    /// Calls `ask` until it returns a value. In between, the log must report that it is waiting.
    pub fn wait<T>(&mut self, mut ask: impl FnMut(&Log) -> Option<T>) -> T {
        for _ in 0..1000 {
            if let Some(answer) = ask(&self.log) {
                return answer;
            }
            assert!(self.log.awaits_index());
            self.log.retry();
            self.settle();
        }
        panic!("no answer comes");
    }

    /// Recovers after damage, and checks that the log returns only messages that were stored.
    /// Returns the missing sequences.
    pub fn recover_what_is_there(&mut self) -> Vec<Sequence> {
        let before = std::mem::take(&mut self.model);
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
        let is_there = |sequence| self.model.messages.iter().any(|m| m.sequence == sequence);
        let before = before.messages.iter().map(|message| message.sequence);
        before.filter(|sequence| !is_there(*sequence)).collect()
    }

    /// Recovers, and checks that the log matches the model at some point since the last durable
    /// change.
    pub fn recover_and_compare(&mut self) {
        self.forget_old();
        let model = self.recover();
        if !self.history.iter().any(|(_, before)| *before == model) {
            let before: Vec<String> = self
                .history
                .iter()
                .map(|(_, model)| model.summary())
                .collect();
            panic!("not {}\nbut {}", before.join("\nor  "), model.summary());
        }
        // A file whose first batch was torn may be quarantined, and a crash may tear a record that
        // is being overwritten.
        if self.how == Removal::Plain {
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
impl Run {
    /// Creates a log that is not yet a replica.
    pub fn with_storage(storage: Storage, seed: u64) -> Run {
        let mut run = Run::new(seed);
        run.takes_checkpoints = seed.is_multiple_of(3);
        if storage == Storage::Memory {
            run.log = Log::in_memory(1, seed);
            run.configure();
        }
        run
    }

    pub fn store_payload(&mut self, payload: &[u8]) -> Sequence {
        let mut message = Message::random(&mut self.rng, self.model.last_time, 0);
        message.payload = payload.to_vec();
        self.store(message);
        self.model.last
    }

    pub fn erase(&mut self, sequence: Sequence) {
        let before = std::mem::replace(&mut self.how, Removal::Erase);
        self.remove(sequence);
        self.how = before;
    }

    /// Performs one random step of file work.
    pub fn work(&mut self) {
        match self.rng.below(16) {
            0..3 => self.log.flush(),
            3..7 => self.submit_file_ops(),
            7 => self.log.retry(),
            8 => {
                if let Some(name) = self.log.upkeep().outdated_state() {
                    self.log.rewrite_state(&name);
                }
            }
            _ => drop(self.one_result()),
        }
    }

    /// The contents that all replicas must agree on.
    pub fn contents(&mut self) -> Model {
        let mut states = self.log.states().clone();
        states.remove(MARK_STATE);
        let model = self.read_all(states);
        model.compare(&self.log, &mut self.rng);
        model
    }

    /// Randomly cuts the power, kills the process, or drops the log but lets its pending operations
    /// complete.
    pub fn interrupt(&mut self) {
        match self.rng.below(4) {
            0 => while self.disk.work().is_some() {},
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
        let is_sound = self.how == Removal::Erase || !opened.report.is_lasting();
        assert!(is_sound, "{:?}", opened.report);
        let mark = Applied::among(&opened.states);
        let applied = mark.unwrap_or(Applied { group, ..stored });
        assert!(mark.unwrap_or_default().index >= stored.index, "{mark:?}");
        self.log = opened.log;
        self.log.replicate(applied, mark);
        self.history.clear();
        self.configure();
    }
}

/// Writes a dummy owner state for checkpoints: two parts of one byte each.
pub fn write_memo(place: &mut MemoCursor, out: &mut Vec<u8>) {
    if place.section < 2 {
        out.push(place.section);
        place.section += 1;
    }
}

/// The seeds to run. `STORE_SEEDS=1000` runs more, and `STORE_SEEDS=17..20` selects a range.
pub fn seeds(usual: u64) -> std::ops::Range<u64> {
    let wanted = std::env::var("STORE_SEEDS").unwrap_or_default();
    let (first, end) = wanted.split_once("..").unwrap_or(("0", &wanted));
    first.parse().unwrap_or(0)..end.parse().unwrap_or(usual)
}
