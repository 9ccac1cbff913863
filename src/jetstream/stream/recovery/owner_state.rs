//! The *memo*: the state derived from message headers that a checkpoint stores, so that startup
//! need not read them. It has the IDs in the duplicate window, the TTLs and the schedules. *Control
//! path.*
//!
//! The memo is written in parts. Each part starts with its section byte. Numbers are 8 bytes wide.
//!
//! | section | contents of each part |
//! |---|---|
//! | keys | the keys of the ID hashes; then two flags, 1 if TTLs or schedules may be missing |
//! | ids | one run (group) of IDs |
//! | expiries | sequences, each with the message's expiry time |
//! | non-expiring | sequences, each with 0 |
//! | schedules | sequences, each with the time at which the message is due |
//!
//! The stream keeps running between writing two parts, so a part may name messages that have since
//! been removed.

use crate::stream::SliceStatus;
use crate::stream::admission::{Admission, MessageIds};
use crate::stream::core::Core;
use crate::stream::scan::MessageHeaders;
use crate::stream::timers::{Lifetime, MissingTimers, StoredSchedule, Timers};
use std::collections::VecDeque;
use std::fmt::Debug;
use trunkline_base::budget::cost;
use trunkline_log::{CountCursor, Filter, OwnerState, OwnerStateCursor, Sequence};

const KEYS: u8 = 0;
const IDS: u8 = 1;
const EXPIRIES: u8 = 2;
const NON_EXPIRING: u8 = 3;
const SCHEDULES: u8 = 4;

const PAIRS_PER_PART: usize = 1024;

/// Appends the next part, if there is one.
pub(in crate::stream) fn write(
    ids: &MessageIds,
    timers: &Timers,
    missing: MissingTimers,
    cursor: &mut OwnerStateCursor,
    out: &mut Vec<u8>,
) {
    let start = out.len();
    while cursor.section <= SCHEDULES {
        out.push(cursor.section);
        let from = cursor.from;
        let end = cursor.next;
        let next = match cursor.section {
            KEYS => (from == 0).then(|| {
                let [seed, probe] = ids.saved_keys();
                write_pair(seed, probe, out);
                write_pair(missing.lifetimes.into(), missing.schedules.into(), out);
                1
            }),
            IDS => ids.save_run(from, end, out),
            EXPIRIES => write_pairs(timers.lifetimes.expiries_from(from), end, out),
            NON_EXPIRING => {
                let non_expiring = timers.lifetimes.never_expiring_from(from);
                write_pairs(non_expiring.map(|sequence| (sequence, 0)), end, out)
            }
            _ => write_pairs(timers.schedules.times_from(from), end, out),
        };
        if let Some(next) = next {
            cursor.from = next;
            return;
        }

        // The section has no further part.
        out.truncate(start);
        cursor.section += 1;
        cursor.from = 0;
    }
}

/// Appends one part's worth of the pairs before `end`. Returns the sequence after the last one
/// written.
fn write_pairs(
    pairs: impl Iterator<Item = (Sequence, u64)>,
    end: Sequence,
    out: &mut Vec<u8>,
) -> Option<Sequence> {
    let mut next = None;
    for (sequence, time) in pairs.take(PAIRS_PER_PART) {
        if sequence >= end {
            break;
        }
        write_pair(sequence, time, out);
        next = Some(sequence + 1);
    }
    next
}

fn write_pair(first: u64, second: u64, out: &mut Vec<u8>) {
    out.extend_from_slice([first, second].map(u64::to_le_bytes).as_flattened());
}

fn pairs(mut bytes: &[u8]) -> impl Iterator<Item = (u64, u64)> {
    let mut next_number = move || Some(u64::from_le_bytes(bytes.split_off(..8)?.try_into().ok()?));
    std::iter::from_fn(move || next_number().zip(next_number()))
}

/// Loads a memo.
#[derive(Debug)]
pub(in crate::stream) struct MemoReader {
    memo: OwnerState,
    /// The remaining schedules of the current part.
    schedules: VecDeque<(Sequence, u64)>,
    /// The cursor for counting the messages that are newer than the memo, on the subject of the
    /// first of `schedules`.
    later_count: Option<CountCursor>,
}

impl MemoReader {
    /// Starts loading, and installs the hash keys of the saved IDs. Returns `None` if the memo is
    /// unusable.
    pub(in crate::stream) fn new(core: &mut Core, admission: &mut Admission) -> Option<MemoReader> {
        let mut memo = core.log.checkpointer().take_owner_state()?;
        let part = memo.parts.pop_front()?;
        let mut pairs = pairs(part.strip_prefix(&[KEYS])?);
        admission.ids = MessageIds::with_saved_keys(pairs.next()?.into())?;

        // A memo from an earlier release lacks these flags.
        let (lacks_lifetimes, lacks_schedules) = pairs.next().unwrap_or_default();
        let missing = MissingTimers {
            lifetimes: lacks_lifetimes != 0,
            schedules: lacks_schedules != 0,
        };
        core.timers.request_scan(missing, &core.config);

        Some(MemoReader {
            memo,
            schedules: VecDeque::new(),
            later_count: None,
        })
    }

    /// Returns the first sequence that the memo does not cover.
    pub(in crate::stream) fn first_uncovered(&self) -> Sequence {
        self.memo.next
    }

    /// Does one slice (a bounded amount) of loading. Returns [`SliceStatus::Idle`] when finished.
    pub(in crate::stream) fn run(
        &mut self,
        core: &mut Core,
        admission: &mut Admission,
    ) -> SliceStatus {
        let slice_end = core.log.slice_end();
        while !core.log.meter.has_reached(slice_end) {
            if let Some((sequence, due)) = self.schedules.front().copied() {
                match self.resume_schedule(core, sequence, due) {
                    SliceStatus::Idle => drop(self.schedules.pop_front()),
                    status => return status,
                }
            } else if let Some(part) = self.memo.parts.pop_front() {
                self.load_part(core, admission, &part);
            } else {
                return SliceStatus::Idle;
            }
        }
        SliceStatus::More
    }

    fn load_part(&mut self, core: &mut Core, admission: &mut Admission, part: &[u8]) {
        let Some((section, part)) = part.split_first() else {
            return;
        };
        let log = &core.log;
        let lifetimes = &mut core.timers.lifetimes;
        log.meter.count(part.len() / 16 * cost::LOOKUP);
        let stored = pairs(part).filter(|(sequence, _)| log.contains(*sequence));
        match *section {
            IDS => {
                let window = core.config.duplicate_window;
                let now = core.time.wall;
                admission.ids.restore_run(part, window, now);
            }
            EXPIRIES => {
                stored.for_each(|(sequence, expires_at)| lifetimes.set_expiry(sequence, expires_at))
            }
            NON_EXPIRING => {
                stored.for_each(|(sequence, _)| lifetimes.insert(sequence, 0, Lifetime::Never))
            }
            SCHEDULES => self.schedules.extend(stored),
            _ => {}
        }
    }

    /// Reads a scheduled message and resumes its schedule, unless later messages on its subject
    /// have ended it.
    fn resume_schedule(&mut self, core: &mut Core, sequence: Sequence, due: u64) -> SliceStatus {
        let log = &mut core.log;
        log.meter.count(cost::LOOKUP);
        let Ok(message) = MessageHeaders::read(log, sequence) else {
            return SliceStatus::Reading;
        };

        // Count the subject's messages that are newer than the memo. That may take several slices.
        let cursor = self
            .later_count
            .get_or_insert_with(|| CountCursor::new(self.memo.next));
        if let Some((subject, state)) = log.subject(&message.subject) {
            let later = if state.last < self.memo.next {
                Some(0)
            } else {
                log.count(cursor, &Filter::exact(&message.subject))
            };
            let Some(later) = later else {
                return SliceStatus::from_search(log);
            };

            let stored = StoredSchedule::new(&message, subject);
            core.timers.schedules.restore(log, stored, due, later);
        }

        self.later_count = None;
        SliceStatus::Idle
    }
}
