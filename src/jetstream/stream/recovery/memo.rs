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

use crate::stream::Rest;
use crate::stream::admission::{Admission, MessageIds};
use crate::stream::core::Core;
use crate::stream::timers::{Lifetime, Timers};
use std::collections::VecDeque;
use std::fmt::Debug;
use trunkline_base::budget::price;
use trunkline_log::{Count, Filter, Lookup, Memo, MemoCursor, Sequence};

const KEYS: u8 = 0;
const IDS: u8 = 1;
const ENDS: u8 = 2;
const ENDLESS: u8 = 3;
const SCHEDULES: u8 = 4;

const PAIRS_PER_PART: usize = 1024;

/// Appends the next part, if there is one. `missing_flags` comes from [`Timers::lacks`].
pub(in crate::stream) fn write(
    ids: &MessageIds,
    timers: &Timers,
    lacks: [bool; 2],
    place: &mut MemoCursor,
    out: &mut Vec<u8>,
) {
    let start = out.len();
    while place.section <= SCHEDULES {
        out.push(place.section);
        let from = place.from;
        let end = place.next;
        let next = match place.section {
            KEYS => (from == 0).then(|| {
                write_pair(ids.saved_keys().into(), out);
                write_pair(lacks.map(u64::from).into(), out);
                1
            }),
            IDS => ids.save_run(from, end, out),
            ENDS => write_pairs(timers.lifetimes.ends_from(from), end, out),
            ENDLESS => {
                let endless = timers.lifetimes.endless_from(from);
                write_pairs(endless.map(|sequence| (sequence, 0)), end, out)
            }
            _ => write_pairs(timers.schedules.times_from(from), end, out),
        };
        if let Some(next) = next {
            place.from = next;
            return;
        }
        out.truncate(start);
        place.section += 1;
        place.from = 0;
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
    for pair in pairs.take_while(|pair| pair.0 < end).take(PAIRS_PER_PART) {
        write_pair(pair, out);
        next = Some(pair.0 + 1);
    }
    next
}

fn write_pair(pair: (u64, u64), out: &mut Vec<u8>) {
    out.extend_from_slice([pair.0, pair.1].map(u64::to_le_bytes).as_flattened());
}

fn pairs(mut rest: &[u8]) -> impl Iterator<Item = (u64, u64)> {
    let mut number = move || Some(u64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?));
    std::iter::from_fn(move || number().zip(number()))
}

/// Loads a memo.
#[derive(Debug)]
pub(in crate::stream) struct MemoReader {
    memo: Memo,
    /// The remaining schedules of the current part.
    schedules: VecDeque<(Sequence, u64)>,
    /// The cursor for counting the messages that are newer than the memo, on the subject of the
    /// first of `schedules`.
    later: Option<Count>,
}

impl MemoReader {
    /// Starts loading, and installs the hash keys of the saved IDs. Returns `None` if the memo is
    /// unusable.
    pub(in crate::stream) fn new(
        stream: &mut Core,
        admission: &mut Admission,
    ) -> Option<MemoReader> {
        let mut memo = stream.log.checkpointer().take_memo()?;
        let part = memo.parts.pop_front()?;
        let mut pairs = pairs(part.strip_prefix(&[KEYS])?);
        admission.ids = MessageIds::with_saved_keys(pairs.next()?.into())?;
        // A memo from an earlier release lacks these flags.
        let lacks: [u64; 2] = pairs.next().unwrap_or_default().into();
        (stream.timers).resume(lacks.map(|it| it != 0), &stream.config);
        Some(MemoReader {
            memo,
            schedules: VecDeque::new(),
            later: None,
        })
    }

    /// Returns the first sequence that the memo does not cover.
    pub(in crate::stream) fn next(&self) -> Sequence {
        self.memo.next
    }

    /// Does one slice (a bounded amount) of loading. Returns [`SliceStatus::Idle`] when finished.
    pub(in crate::stream) fn run(&mut self, stream: &mut Core, admission: &mut Admission) -> Rest {
        let slice = stream.log.slice();
        while !stream.log.meter.has_reached(slice) {
            if let Some((sequence, due)) = self.schedules.front().copied() {
                match self.resume_schedule(stream, sequence, due) {
                    Rest::Idle => drop(self.schedules.pop_front()),
                    rest => return rest,
                }
            } else if let Some(part) = self.memo.parts.pop_front() {
                self.load_part(stream, admission, &part);
            } else {
                return Rest::Idle;
            }
        }
        Rest::More
    }

    fn load_part(&mut self, stream: &mut Core, admission: &mut Admission, part: &[u8]) {
        let Some((section, part)) = part.split_first() else {
            return;
        };
        let log = &stream.log;
        let lifetimes = &mut stream.timers.lifetimes;
        log.meter.count(part.len() / 16 * price::LOOK_UP);
        let stored = pairs(part).filter(|(sequence, _)| log.contains(*sequence));
        match *section {
            IDS => {
                let window = stream.config.duplicate_window;
                let now = stream.time.wall;
                admission.ids.restore_run(part, window, now);
            }
            ENDS => stored.for_each(|(sequence, end)| lifetimes.end_at(sequence, end)),
            ENDLESS => stored.for_each(|(at, _)| lifetimes.insert(at, 0, Lifetime::Never)),
            SCHEDULES => self.schedules.extend(stored),
            _ => {}
        }
    }

    /// Reads a scheduled message and resumes its schedule, unless later messages on its subject
    /// have ended it.
    fn resume_schedule(&mut self, stream: &mut Core, sequence: Sequence, due: u64) -> Rest {
        let log = &mut stream.log;
        log.meter.count(price::LOOK_UP);
        let (name, headers, time) = match log.get(sequence) {
            Lookup::Ready(own) => (own.subject.to_vec(), own.headers().to_vec(), own.time),
            Lookup::Reading => return Rest::Reading,
            Lookup::Damaged | Lookup::Gone => (Vec::new(), Vec::new(), 0),
        };
        let count = self.later.get_or_insert_with(|| Count::new(self.memo.next));
        if let Some((subject, state)) = log.subject(&name) {
            let later = if state.last < self.memo.next {
                Some(0)
            } else {
                log.count(count, &Filter::only(&name))
            };
            let Some(later) = later else {
                return Rest::of_search(log);
            };
            let schedules = &mut stream.timers.schedules;
            schedules.resume(log, sequence, subject, &headers, [time, due], later);
        }
        self.later = None;
        Rest::Idle
    }
}
