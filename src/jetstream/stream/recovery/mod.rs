//! Rebuilds the state that a stream needs after a restart before it accepts messages: the IDs in
//! the duplicate window, the TTLs and the schedules. *Control path.*
//!
//! They come from the memo (a summary stored in the checkpoint, see `memo.rs`), and from the
//! headers of the messages after it. Then the consumers count their backlogs. A count that takes
//! long continues after the stream has started serving.

mod memo;

use super::Rest;
use super::admission::Admission;
use super::core::Core;
use super::headers::{Name, PublishHeaders};
use super::scan::next_with_headers_from;
use super::timers::{Lifetime, Timers};
use memo::MemoReader;
use std::fmt::Debug;
use trunkline_log::{Filter, Found, Sequence};

pub(super) use memo::write as write_memo;

#[derive(Debug)]
pub(super) struct Recovery {
    memo: Option<Box<MemoReader>>,
    /// The first sequence that the memo does not cover.
    unknown_from: Sequence,
    /// The start time of the duplicate window.
    window_start: u64,
    /// The next sequence to examine, and the first sequence in the duplicate window. `None` until
    /// the latter is found.
    place: Option<(Sequence, Sequence)>,
    /// The consumers that have not counted their messages yet.
    consumers: Vec<Box<str>>,
    counting_slices: u32,
}

/// Maximum number of slices (bounded steps of work) that the stream waits for counts, about 20 ms.
/// The monitoring endpoints do not wait for counts, so they report too few messages while a count
/// is running.
const COUNTING_SLICES_MAX: u32 = 128;

impl Recovery {
    pub(super) fn new(stream: &mut Core, admission: &mut Admission) -> Recovery {
        let memo = MemoReader::new(stream, admission).map(Box::new);
        let window = u64::try_from(stream.config.duplicate_window.0).unwrap_or(0);
        let consumers = stream.consumers.iter();
        Recovery {
            unknown_from: memo.as_ref().map_or(0, |memo| memo.next()),
            memo,
            window_start: stream.time.wall.saturating_sub(window),
            place: None,
            consumers: consumers.map(|consumer| consumer.name().into()).collect(),
            counting_slices: 0,
        }
    }

    /// Creates the recovery for a follower that becomes leader, which already knows the IDs and
    /// TTLs.
    pub(super) fn of_takeover(stream: &mut Core, admission: &mut Admission) -> Recovery {
        let mut next = Sequence::MAX;
        if stream.config.allow_msg_schedules {
            (stream.timers, next) = (Timers::default(), stream.state().first);
        }
        Recovery {
            // `Sequence::MAX` means that nothing is read: no IDs, and no messages at all unless the
            // stream allows schedules.
            place: Some((next, Sequence::MAX)),
            ..Recovery::new(stream, admission)
        }
    }

    pub(super) fn run(&mut self, stream: &mut Core, admission: &mut Admission) -> Rest {
        if let Some(memo) = &mut self.memo {
            match memo.run(stream, admission) {
                Rest::Idle => self.memo = None,
                rest => return rest,
            }
        }
        match self.read_headers(stream, admission) {
            Rest::Idle => self.count(stream),
            rest => rest,
        }
    }

    /// Computes the initial `position`. Returns `None` while an index is being read.
    fn first_place(&self, stream: &Core) -> Option<(Sequence, Sequence)> {
        let state = stream.state();
        let config = &stream.config;
        let ids_from = if self.unknown_from > state.last {
            self.unknown_from
        } else {
            stream.log.find_time(self.window_start)?
        };
        let next = if config.allow_msg_ttl || config.allow_msg_schedules {
            state.first
        } else {
            ids_from
        };
        // The last message's ID is needed, however old it is.
        Some((next.max(self.unknown_from).min(state.last), ids_from))
    }

    fn read_headers(&mut self, stream: &mut Core, admission: &mut Admission) -> Rest {
        self.place = self.place.or_else(|| self.first_place(stream));
        let Some((next, ids_from)) = &mut self.place else {
            return Rest::Reading;
        };
        let slice = stream.log.slice();
        while !stream.log.meter.has_reached(slice) {
            let (sequence, block, time) = match next_with_headers_from(&mut stream.log, next) {
                Ok(Some(message)) => (message.sequence, message.headers, message.time),
                Ok(None) => {
                    *next = Sequence::MAX;
                    return Rest::Idle;
                }
                Err(rest) => return rest,
            };
            let headers = PublishHeaders::of(&block);
            let id = headers.get(Name::Id).unwrap_or_default();
            if !id.is_empty() && stream.log.next(*next, &Filter::all()) == Found::End {
                admission.last_id = id.to_vec();
            }
            if sequence < self.unknown_from {
                continue;
            }
            if !id.is_empty() && sequence >= *ids_from {
                admission.ids.insert(id, sequence, time);
            }
            // A mirrored or sourced message keeps its headers even if the stream lacks the feature.
            if stream.config.allow_msg_ttl
                && let Some(lifetime) = headers.get(Name::Ttl).and_then(Lifetime::read)
            {
                stream.timers.lifetimes.insert(sequence, time, lifetime);
            }
            if stream.config.allow_msg_schedules {
                (stream.timers.schedules).remember(&stream.log, sequence, &block, &headers, time);
            }
        }
        Rest::More
    }

    fn count(&mut self, stream: &mut Core) -> Rest {
        let can_wait = self.counting_slices < COUNTING_SLICES_MAX;
        let Some(name) = self.consumers.last().filter(|_| can_wait) else {
            stream.is_recovering = false;
            return Rest::Idle;
        };
        let rest = stream.consumers.prepare(name, &stream.log);
        if rest != Rest::Idle {
            self.counting_slices += 1;
            return rest;
        }
        self.consumers.pop();
        Rest::More
    }
}
