//! The record of schedules that have ended while their messages are still stored. *Control path.*
//!
//! Recovery infers that a schedule has ended from a later message, but that message may be removed
//! first. So the end is also saved, in the same commit batch. Each state covers a *run* of
//! consecutive sequences, so there are never more states than runs with a message.
//!
//! ```text
//! name:    .work.ended. | the run's first sequence, 16 hex digits
//! value:   a JSON array of four 64-bit words, with one bit per sequence, lowest first
//! ```

use crate::stream::saved::work;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound;
use trunkline_base::budget::cost;
use trunkline_log::{Log, Sequence};

const WORD_BITS: u64 = 64;
const RUN_LENGTH: u64 = 4 * WORD_BITS;
/// Maximum number of states that one sweep removes, which bounds its time.
const REMOVALS_PER_SWEEP: usize = 64;

/// The ended schedules of one run.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Bitmap([u64; 4]);

impl Bitmap {
    fn word_index(sequence: Sequence) -> usize {
        usize::try_from(sequence % RUN_LENGTH / WORD_BITS).expect("a run has four words")
    }

    fn insert(&mut self, sequence: Sequence) {
        self.0[Bitmap::word_index(sequence)] |= 1 << (sequence % WORD_BITS);
    }

    fn contains(&self, sequence: Sequence) -> bool {
        self.0[Bitmap::word_index(sequence)] & (1 << (sequence % WORD_BITS)) != 0
    }
}

/// All ended schedules of a stream, as a field of a snapshot's `state.json`. nats-server ignores
/// it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::stream) struct EndedSchedules {
    /// By the first sequence of each run.
    #[serde(
        default,
        rename = "trunkline_ended_schedules",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    runs: BTreeMap<Sequence, Bitmap>,
}

impl EndedSchedules {
    pub(in crate::stream) fn from_log(log: &Log) -> EndedSchedules {
        let mut runs = BTreeMap::new();
        let mut next = 0;
        while let Some(first) = first_run_from(log, next) {
            let bitmap = work::get(log, &state_name(first)).unwrap_or_default();
            runs.insert(first, bitmap);
            next = first + RUN_LENGTH;
        }
        EndedSchedules { runs }
    }

    /// Approximate memory usage.
    pub(in crate::stream) fn bytes(&self) -> usize {
        self.runs.len() * 2 * size_of::<(Sequence, Bitmap)>()
    }

    /// Records the end of a restored message's schedule, if it has ended.
    #[inline]
    pub(in crate::stream) fn restore(&self, log: &mut Log, sequence: Sequence) {
        let run = self.runs.get(&(sequence - sequence % RUN_LENGTH));
        if run.is_some_and(|bitmap| bitmap.contains(sequence)) {
            record(log, sequence);
        }
    }
}

fn state_name(sequence: Sequence) -> Vec<u8> {
    let first = sequence - sequence % RUN_LENGTH;
    [work::ENDED_PREFIX, format!("{first:016x}").as_bytes()].concat()
}

/// Records that the schedule of the message `sequence` has ended.
#[cold]
pub(super) fn record(log: &mut Log, sequence: Sequence) {
    log.meter.count(cost::SCHEDULE);
    let name = state_name(sequence);
    let mut bitmap: Bitmap = work::get(log, &name).unwrap_or_default();
    bitmap.insert(sequence);
    work::put(log, &name, &bitmap);
}

pub(super) fn contains(log: &Log, sequence: Sequence) -> bool {
    work::get::<Bitmap>(log, &state_name(sequence)).is_some_and(|bitmap| bitmap.contains(sequence))
}

/// Removes the states whose messages are all gone. It visits the states in turn, so that removing a
/// message costs nothing extra.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The first sequence of the next run to visit.
    next: Sequence,
}

impl Sweep {
    /// Continues up to the first state that is still needed.
    pub(super) fn advance(&mut self, log: &mut Log) {
        for _ in 0..REMOVALS_PER_SWEEP {
            let Some(first) = first_run_from(log, self.next) else {
                self.next = 0;
                return;
            };
            self.next = first.saturating_add(RUN_LENGTH);

            log.meter.count(cost::SCHEDULE);
            let name = state_name(first);
            let bitmap: Bitmap = work::get(log, &name).unwrap_or_default();
            if (first..self.next)
                .any(|sequence| bitmap.contains(sequence) && log.contains(sequence))
            {
                return;
            }
            work::remove(log, &name);
        }
    }
}

/// The first sequence of the first run at or after `from` that has a state.
fn first_run_from(log: &Log, from: Sequence) -> Option<Sequence> {
    let start = state_name(from);
    let range = (Bound::Included(&start[..]), Bound::Unbounded);
    let (name, _) = log.states().range::<[u8], _>(range).next()?;
    let digits = str::from_utf8(name.strip_prefix(work::ENDED_PREFIX)?).ok()?;
    Sequence::from_str_radix(digits, 16).ok()
}
