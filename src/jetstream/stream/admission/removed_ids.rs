//! Saves the IDs of removed messages in the log, until they leave the duplicate window. *Once per
//! commit batch.*
//!
//! A stream recovers its IDs from the headers of its messages, and a finished job leaves none. So
//! when a message with an ID is removed, the leader writes its *run* (up to 1,024 IDs of
//! neighbouring messages) as a state. That reaches the files, the replicas and their snapshots as
//! any state does.
//!
//! ```text
//! name:    .work.ids. | the run's first sequence, 16 hex digits | the writer, 16 hex digits
//! value:   the two hash keys, u64 each | the run, as in a checkpoint
//! change:  further IDs of the run
//! ```
//!
//! A backup has each state as an annex: its name, its value and its changes.
//!
//! The *writer* is a random number for each leadership. Leaders group their IDs differently, so one
//! must not overwrite the state of another.
//!
//! Invariant: an ID is saved in the same commit batch and Raft entry as the removal of its message,
//! unless the disk is full, or that batch removes more than [`RUNS_PER_SLICE`] runs.

use super::MessageIds;
use super::ids::{RunTail, truncate_run, window_nanos};
use crate::json::Nanos;
use crate::stream::core::Core;
use crate::stream::{Role, SliceStatus};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Bound, RangeInclusive};
use trunkline_base::budget::cost;
use trunkline_log::{Log, REMOVED_IDS_PREFIX, SavedState, Sequence, Storage};

#[derive(Debug, Default)]
pub(in crate::stream) struct RemovedIds {
    /// The log's states, in the order of their runs.
    saved: BTreeMap<StateKey, SavedRun>,
    /// The removed sequences whose IDs may not be saved yet.
    unsaved: VecDeque<RangeInclusive<Sequence>>,
    /// All earlier sequences were already gone when the log's removals were last taken.
    floor: Sequence,
    writer: Option<u64>,
    /// While the states of earlier leaders are being loaded: the name of the last one that was.
    loaded_through: Option<Box<[u8]>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct StateKey {
    run_start: Sequence,
    writer: u64,
}

/// The last ID in a state.
#[derive(Clone, Copy, Debug)]
struct SavedRun {
    last: Sequence,
    last_time: u64,
}

/// Maximum number of states that one slice (a bounded amount of work) writes or removes.
const RUNS_PER_SLICE: usize = 64;
/// A state with this many changes gets a new value, because each change costs memory of its own.
const CHANGES_MAX: usize = 100;
const NAME_BYTES: usize = REMOVED_IDS_PREFIX.len() + 32;
const KEYS_BYTES: usize = 16;
/// Maximum number of different hash keys in a backup, because each publish looks its ID up once per
/// key. A stream gains a key only with a new replica, or with a start that has no checkpoint.
const IMPORTED_KEYS_MAX: usize = 256;

impl StateKey {
    fn name(self) -> Vec<u8> {
        let suffix = format!("{:016x}{:016x}", self.run_start, self.writer);
        [REMOVED_IDS_PREFIX, suffix.as_bytes()].concat()
    }

    fn parse(name: &[u8]) -> Option<StateKey> {
        let suffix = str::from_utf8(name.strip_prefix(REMOVED_IDS_PREFIX)?).ok()?;
        let (run_start, writer) = suffix.split_at_checked(16)?;
        Some(StateKey {
            run_start: u64::from_str_radix(run_start, 16).ok()?,
            writer: u64::from_str_radix(writer, 16).ok()?,
        })
    }
}

impl RemovedIds {
    /// Starts a leadership. [`RemovedIds::load`] must finish before the stream accepts messages.
    pub(in crate::stream) fn start(&mut self, ids: &mut MessageIds, core: &mut Core) {
        self.stop(ids, core);
        if core.role != Role::Following && core.log.storage() == Storage::File {
            self.loaded_through = Some(REMOVED_IDS_PREFIX.into());
            core.log.watch_removals(true);
        }
    }

    pub(in crate::stream) fn stop(&mut self, ids: &mut MessageIds, core: &mut Core) {
        *self = RemovedIds::default();
        ids.forget_inherited();
        core.log.watch_removals(false);
    }

    /// Does one slice of adding the saved IDs to `ids`, which must have those of all stored
    /// messages.
    pub(in crate::stream) fn load(&mut self, ids: &mut MessageIds, core: &Core) -> SliceStatus {
        let Some(previous) = self.loaded_through.take() else {
            return SliceStatus::Idle;
        };
        let log = &core.log;
        let slice_end = log.slice_end();

        let following = (Bound::Excluded(&*previous), Bound::Unbounded);
        for (name, state) in log.states().range::<[u8], _>(following) {
            let Some(key) = StateKey::parse(name) else {
                break;
            };
            // An unusable state gets the time 0, and so is removed.
            let last_time = inherit(ids, state, core).unwrap_or(0);
            self.saved.insert(key, SavedRun { last: 0, last_time });

            if log.meter.has_reached(slice_end) {
                self.loaded_through = Some(name.clone());
                return SliceStatus::More;
            }
        }
        SliceStatus::Idle
    }

    /// Does one slice of saving the IDs of the messages that were removed since the last call.
    #[inline]
    pub(in crate::stream) fn save(&mut self, ids: &MessageIds, core: &mut Core) -> SliceStatus {
        if ids.is_empty() && !core.log.is_watching_removals() {
            return SliceStatus::Idle;
        }
        self.save_removals(ids, core)
    }

    /// Whether an earlier [`RemovedIds::save`] has left work.
    #[inline]
    pub(in crate::stream) fn is_behind(&self) -> bool {
        !self.unsaved.is_empty()
    }

    fn save_removals(&mut self, ids: &MessageIds, core: &mut Core) -> SliceStatus {
        if core.role == Role::Following || core.log.storage() == Storage::Memory || !core.is_ready()
        {
            return SliceStatus::Idle;
        }
        self.collect_removals(ids, core);

        // A full disk needs its reserve for the records that free space.
        if self.unsaved.is_empty() || core.is_disk_full() {
            return SliceStatus::Idle;
        }
        let mut written = 0;
        while written < RUNS_PER_SLICE
            && let Some(removed) = self.unsaved.pop_front()
        {
            let Some(tail) = ids.run_tail(*removed.start()) else {
                continue;
            };
            if tail.first() > *removed.end() {
                continue;
            }
            written += usize::from(self.save_run(ids, tail, *removed.end(), core));
            if tail.last() < *removed.end() {
                self.unsaved.push_front(tail.last() + 1..=*removed.end());
            }
        }

        if self.unsaved.is_empty() {
            SliceStatus::Idle
        } else {
            SliceStatus::More
        }
    }

    /// The log only collects removals while the stream has IDs, so that other streams pay nothing.
    fn collect_removals(&mut self, ids: &MessageIds, core: &mut Core) {
        let log = &mut core.log;
        if ids.is_empty() {
            self.unsaved = VecDeque::new();
            log.watch_removals(false);
        } else if log.is_watching_removals() {
            self.unsaved.extend(log.take_removals(self.floor));
        } else {
            // These are the first IDs, and their messages may already be gone.
            self.unsaved.push_back(0..=log.next_sequence() - 1);
            log.watch_removals(true);
        }
        self.floor = log.state().first;
    }

    /// Saves the run of `tail`, if an unsaved ID of it up to `end` has no message. Returns whether
    /// it did.
    fn save_run(
        &mut self,
        ids: &MessageIds,
        tail: RunTail<'_>,
        end: Sequence,
        core: &mut Core,
    ) -> bool {
        let run_start = tail.run_start();
        let own_key = self.writer.map(|writer| StateKey { run_start, writer });
        let saved_last = own_key.and_then(|key| Some(self.saved.get(&key)?.last));
        let log = &mut core.log;
        log.meter.count(cost::LOOKUP);

        let is_complete = saved_last >= Some(tail.last().min(end));
        let mut sequences = tail.sequences().take_while(|sequence| *sequence <= end);
        if is_complete
            || sequences.all(|sequence| Some(sequence) <= saved_last || log.contains(sequence))
        {
            return false;
        }

        let writer = *self.writer.get_or_insert_with(|| core.random.next_u64());
        let key = StateKey { run_start, writer };
        let name = key.name();
        let state = log.states().get(&name[..]);
        let has_few_changes = state.is_some_and(|state| state.changes.len() < CHANGES_MAX);

        let mut bytes = Vec::new();
        if has_few_changes && let Some(last) = saved_last {
            let unsaved = ids.run_tail(last + 1).expect("the run has an unsaved ID");
            unsaved.write_entries(&mut bytes);
            log.change_state(&name, &bytes);
        } else {
            bytes.extend_from_slice(ids.saved_keys().map(u64::to_le_bytes).as_flattened());
            let run = ids.run_tail(run_start).expect("the run exists");
            run.write(&mut bytes);
            log.put_state(&name, &bytes);
        }
        log.meter.count(bytes.len() / cost::COPIED_BYTES_PER_STEP);

        let saved = SavedRun {
            last: tail.last(),
            last_time: tail.last_time(),
        };
        self.saved.insert(key, saved);
        true
    }

    /// Does one slice of removing the states whose IDs have all left the window.
    #[inline]
    pub(in crate::stream) fn expire(&mut self, core: &mut Core) -> SliceStatus {
        for _ in 0..RUNS_PER_SLICE {
            let deadline = self.next_deadline(core.config.duplicate_window);
            if deadline.is_none_or(|at| at > core.time.wall) {
                return SliceStatus::Idle;
            }
            let oldest = self.saved.pop_first();
            let (key, _) = oldest.expect("a deadline belongs to a state");
            core.log.remove_state(&key.name());
        }
        SliceStatus::More
    }

    /// Leaves the states to the next leader. A leader that is stepping down makes no new changes.
    pub(in crate::stream) fn stop_expiring(&mut self) {
        self.saved.clear();
    }

    /// Returns the wall-clock time at which [`RemovedIds::expire`] next has work.
    #[inline]
    pub(in crate::stream) fn next_deadline(&self, window: Nanos) -> Option<u64> {
        let (_, oldest) = self.saved.first_key_value()?;
        Some(oldest.last_time.saturating_add(window_nanos(window)))
    }
}

/// Adds the IDs of one state to `ids`, and returns the time of its last one.
fn inherit(ids: &mut MessageIds, state: &SavedState, core: &Core) -> Option<u64> {
    let (seed, rest) = state.value.split_first_chunk()?;
    let (probe, rest) = rest.split_first_chunk()?;
    let keys = [*seed, *probe].map(u64::from_le_bytes);

    let mut run = rest.to_vec();
    run.extend(state.changes.iter().flatten());
    core.log.meter.count(run.len() / 16 * cost::LOOKUP);
    ids.inherit_run(keys, &run, core.config.duplicate_window, core.time.wall)
}

/// Reads the states for a backup, while the stream continues.
#[derive(Debug)]
pub(in crate::stream) struct IdExport {
    /// The name of the last exported state.
    previous: Box<[u8]>,
    /// The backup's last sequence. A restored stream must accept the IDs of later messages.
    last: Sequence,
}

impl IdExport {
    pub(in crate::stream) fn up_to(last: Sequence) -> IdExport {
        IdExport {
            previous: REMOVED_IDS_PREFIX.into(),
            last,
        }
    }

    /// Returns the next annex, or `None` after the last.
    pub(in crate::stream) fn next_annex(&mut self, log: &Log) -> Option<Vec<u8>> {
        let following = (Bound::Excluded(&*self.previous), Bound::Unbounded);
        for (name, state) in log.states().range::<[u8], _>(following) {
            if StateKey::parse(name)?.run_start > self.last {
                return None;
            }

            let mut value = state.value.clone();
            value.extend(state.changes.iter().flatten());
            if let Some((keys, run)) = value.split_at_checked(KEYS_BYTES)
                && let Some(run) = truncate_run(run, self.last)
            {
                self.previous = name.clone();
                return Some([&name[..], keys, run].concat());
            }
        }
        None
    }
}

/// Writes the states of a backup to a stream that is being restored.
#[derive(Debug, Default)]
pub(in crate::stream) struct IdImport {
    keys: BTreeSet<[u8; KEYS_BYTES]>,
}

impl IdImport {
    /// Adds one annex of a backup that ends at `last`.
    pub(in crate::stream) fn add(
        &mut self,
        log: &mut Log,
        annex: &[u8],
        last: Sequence,
    ) -> Result<(), &'static str> {
        const MALFORMED: &str = "the ids of removed messages are malformed";
        let (name, value) = annex.split_at_checked(NAME_BYTES).ok_or(MALFORMED)?;
        let (keys, run) = value.split_first_chunk().ok_or(MALFORMED)?;
        let has_valid_name = StateKey::parse(name).is_some_and(|key| key.name() == name);
        if !has_valid_name || truncate_run(run, last) != Some(run) {
            return Err(MALFORMED);
        }

        self.keys.insert(*keys);
        if self.keys.len() > IMPORTED_KEYS_MAX {
            return Err("the ids of removed messages have too many hash keys");
        }

        if log.storage() == Storage::File {
            log.meter.count(annex.len() / cost::COPIED_BYTES_PER_STEP);
            log.put_state(name, value);
        }
        Ok(())
    }
}
