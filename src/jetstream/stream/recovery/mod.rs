//! Rebuilds the state that a stream needs after a restart before it accepts messages: the IDs in
//! the duplicate window, the TTLs and the schedules. *Control path.*
//!
//! They come from the memo (a summary stored in the checkpoint, see `owner_state.rs`), and from the
//! headers of the messages after it. A leader adds the saved IDs of removed messages. Then the
//! consumers count their backlogs. A count that takes long continues after the stream has started
//! serving.

mod owner_state;

use super::SliceStatus;
use super::admission::Admission;
use super::core::Core;
use super::headers::{HeaderName, PublishHeaders};
use super::scan::{MessageHeaders, next_with_headers_from};
use super::timers::{Lifetime, Timers};
use owner_state::MemoReader;
use std::fmt::Debug;
use trunkline_log::{Filter, SearchResult, Sequence};

pub(super) use owner_state::write as write_owner_state;

#[derive(Debug)]
pub(super) struct Recovery {
    memo: Option<Box<MemoReader>>,
    /// The first sequence that the memo does not cover.
    first_uncovered: Sequence,
    /// The start time of the duplicate window.
    window_start: u64,
    /// `None` until the first sequence in the duplicate window is found.
    position: Option<ScanPosition>,
    /// The consumers that have not counted their messages yet.
    consumers: Vec<Box<str>>,
    counting_slices: u32,
}

#[derive(Clone, Copy, Debug)]
struct ScanPosition {
    /// The next sequence to examine.
    next: Sequence,
    /// The first sequence in the duplicate window.
    ids_from: Sequence,
}

/// Maximum number of slices (bounded steps of work) that the stream waits for counts, about 20 ms.
/// The monitoring endpoints do not wait for counts, so they report too few messages while a count
/// is running.
const COUNTING_SLICES_MAX: u32 = 128;

impl Recovery {
    pub(super) fn new(core: &mut Core, admission: &mut Admission) -> Recovery {
        let memo = MemoReader::new(core, admission).map(Box::new);
        admission.removed_ids.start(&mut admission.ids, core);
        let window = u64::try_from(core.config.duplicate_window.0).unwrap_or(0);
        let consumers = core.consumers.iter();
        Recovery {
            first_uncovered: memo.as_ref().map_or(0, |memo| memo.first_uncovered()),
            memo,
            window_start: core.time.wall.saturating_sub(window),
            position: None,
            consumers: consumers.map(|consumer| consumer.name().into()).collect(),
            counting_slices: 0,
        }
    }

    /// Creates the recovery for a follower that becomes leader, which already knows the IDs and
    /// TTLs.
    pub(super) fn for_takeover(core: &mut Core, admission: &mut Admission) -> Recovery {
        let mut next = Sequence::MAX;
        if core.config.allow_msg_schedules {
            core.timers = Timers::default();
            next = core.state().first;
        }
        Recovery {
            // `Sequence::MAX` means that nothing is read: no IDs, and no messages at all unless the
            // stream allows schedules.
            position: Some(ScanPosition {
                next,
                ids_from: Sequence::MAX,
            }),
            ..Recovery::new(core, admission)
        }
    }

    pub(super) fn run(&mut self, core: &mut Core, admission: &mut Admission) -> SliceStatus {
        if let Some(memo) = &mut self.memo {
            match memo.run(core, admission) {
                SliceStatus::Idle => self.memo = None,
                status => return status,
            }
        }
        match self.read_headers(core, admission) {
            SliceStatus::Idle => {}
            status => return status,
        }
        match admission.removed_ids.load(&mut admission.ids, core) {
            SliceStatus::Idle => self.count_backlogs(core),
            status => status,
        }
    }

    /// Computes the initial `position`. Returns `None` while an index is being read.
    fn initial_position(&self, core: &Core) -> Option<ScanPosition> {
        let state = core.state();
        let config = &core.config;
        let ids_from = if self.first_uncovered > state.last {
            self.first_uncovered
        } else {
            core.log.find_time(self.window_start)?
        };
        let start = if config.allow_msg_ttl || config.allow_msg_schedules {
            state.first
        } else {
            ids_from
        };

        // The last message's ID is needed, however old it is.
        let next = start.max(self.first_uncovered).min(state.last);
        Some(ScanPosition { next, ids_from })
    }

    fn read_headers(&mut self, core: &mut Core, admission: &mut Admission) -> SliceStatus {
        self.position = self.position.or_else(|| self.initial_position(core));
        let Some(ScanPosition { next, ids_from }) = &mut self.position else {
            return SliceStatus::Reading;
        };

        let slice_end = core.log.slice_end();
        while !core.log.meter.has_reached(slice_end) {
            let message = match next_with_headers_from(&mut core.log, next) {
                Ok(Some(message)) => message,
                Ok(None) => {
                    *next = Sequence::MAX;
                    return SliceStatus::Idle;
                }
                Err(status) => return status,
            };
            let MessageHeaders { sequence, time, .. } = message;

            let headers = PublishHeaders::parse(&message.headers);
            let id = headers.get(HeaderName::Id).unwrap_or_default();
            if !id.is_empty() && core.log.next(*next, &Filter::all()) == SearchResult::End {
                admission.last_id = id.to_vec();
            }
            if sequence < self.first_uncovered {
                continue;
            }
            if !id.is_empty() && sequence >= *ids_from {
                admission.ids.insert(id, sequence, time);
            }

            // A mirrored or sourced message keeps its headers even if the stream lacks the feature.
            if core.config.allow_msg_ttl
                && let Some(lifetime) = headers.get(HeaderName::Ttl).and_then(Lifetime::parse)
            {
                core.timers.lifetimes.insert(sequence, time, lifetime);
            }
            if core.config.allow_msg_schedules {
                core.timers.schedules.recover(&core.log, &message, &headers);
            }
        }
        SliceStatus::More
    }

    fn count_backlogs(&mut self, core: &mut Core) -> SliceStatus {
        if self.counting_slices >= COUNTING_SLICES_MAX {
            self.consumers.clear();
        }
        let Some(name) = self.consumers.last() else {
            core.is_recovering = false;
            return SliceStatus::Idle;
        };

        let status = core.consumers.prepare(name, &core.log);
        if status != SliceStatus::Idle {
            self.counting_slices += 1;
            return status;
        }
        self.consumers.pop();
        SliceStatus::More
    }
}
