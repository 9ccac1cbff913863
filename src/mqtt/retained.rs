//! Retained messages (MQTT 5 §3.3.1.3). *Hot path* of such messages.
//!
//! A *late* request was delayed in an agent (a shard's relay to the session store). It carries the
//! wall-clock time at which it was made, so that it does not replace a later message. The log has
//! the time of every other retained message. The times of late messages and of deletions are kept
//! only in memory, for at least the last 32,768 topics, and are lost on a restart or a leader
//! change. They come from the clocks of different servers, which must therefore be synchronized.
//!
//! Invariants
//! - Only a subject's last retained message counts, and an empty one means none. A crash before the
//!   older ones are removed therefore resurrects nothing.
//! - A message whose sender gets an acknowledgement is never dropped in favor of a later one.

use crate::call_context::{Io, SECOND};
use crate::messages::{Messages, Removal};
use crate::store_protocol::records::{Content, Request};
use crate::store_protocol::stream_schema::RETAINED;
use std::collections::BTreeMap;
use trunkline_base::budget::cost;
use trunkline_base::keyed::KeyedHasher;
use trunkline_log::{Sequence, SubjectState};
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

/// Size of one generation of `change_times`. Between one and two generations of topics are
/// remembered.
const GENERATION_TOPICS_MAX: usize = 1 << 15;

/// A request that was delayed while waiting for the session store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LateRequest {
    /// Nanoseconds since the Unix epoch, by the clock of the requesting server.
    requested_at: u64,
    /// Whether a later retained message takes precedence over this request.
    yields: bool,
}

#[derive(Debug)]
pub(crate) struct Retained {
    hasher: KeyedHasher,
    /// Set while the session store handles a late request.
    pub(crate) late: Option<LateRequest>,
    /// Messages before this sequence were transferred from another store, so the log lacks their
    /// original times.
    pub(crate) transferred_until: Sequence,
    /// Keyed by topic hash. Two generations, the newer first.
    change_times: [BTreeMap<u64, LastChange>; 2],
}

/// The last change of a topic's retained message.
#[derive(Debug)]
struct LastChange {
    /// Nanoseconds since the Unix epoch.
    at: u64,
    /// The log's next sequence after the change.
    end: Sequence,
}

impl LateRequest {
    /// For an action of the session store itself that is backdated to `requested_at`.
    pub(crate) fn at(requested_at: u64) -> LateRequest {
        LateRequest {
            requested_at,
            yields: false,
        }
    }

    #[inline]
    pub(crate) fn from_request(request: &Request<'_>) -> Option<LateRequest> {
        let (requested_at, yields) = match *request {
            Request::Publish {
                content,
                requested_at,
                ..
            }
            | Request::Retain {
                content,
                requested_at,
            } => (
                requested_at.0,
                requested_at.0 != 0 && Envelope::read(content.headers).qos == 0,
            ),
            Request::Leave {
                is_published,
                requested_at,
                ..
            } => (requested_at.0, is_published.0),
            // These never yield to a later message, because subscribers receive them only now. For
            // a claim, the message is the will of the displaced connection.
            Request::Inject { requested_at, .. } => (requested_at.0, false),
            Request::Claim {
                partitioned_since, ..
            } => (partitioned_since.0, false),
            _ => return None,
        };

        (requested_at != 0).then_some(LateRequest {
            requested_at,
            yields,
        })
    }
}

impl Retained {
    pub(crate) fn new(seed: u64) -> Retained {
        Retained {
            hasher: KeyedHasher::with_seed(seed),
            late: None,
            transferred_until: 0,
            change_times: Default::default(),
        }
    }

    pub(crate) fn retain(
        &mut self,
        messages: &mut Messages,
        content: Content<'_>,
        expiry: Option<u32>,
        io: &mut Io<'_>,
    ) {
        if self.is_outdated(content.subject, io) {
            return;
        }

        let name = [RETAINED, content.subject].concat();
        let previous = io.log.subject(&name).map(|(_, state)| state);
        let is_deletion = content.payload.is_empty();
        if previous.is_none() && is_deletion {
            return self.record_change(content.subject, is_deletion, io);
        }

        // The messages before `end` are removed. For a deletion, that includes the empty message
        // itself.
        let end = messages.append(&name, content, expiry, io) + u64::from(is_deletion);
        self.record_change(content.subject, is_deletion, io);
        if let Some(SubjectState { count, last, .. }) = previous {
            if count > 1 {
                messages.removals.push_back(Removal::Replaced(last));
            }
            messages.removals.push_back(Removal::Retained(name, end));
        }
    }

    /// Whether the subject's retained message changed after the current request was made, and so
    /// must not be replaced.
    #[inline]
    pub(crate) fn is_outdated(&self, subject: &[u8], io: &Io<'_>) -> bool {
        let Some(LateRequest { requested_at, .. }) = self.late.filter(|late| late.yields) else {
            return false;
        };

        // If the clock has stepped backwards, the stored times cannot be trusted.
        if io.log.last_time() > io.time.wall.saturating_add(SECOND) {
            return false;
        }

        io.log.meter.count(cost::LOOKUP);
        let retained = io.log.subject(&[RETAINED, subject].concat());
        let last = retained.map(|(_, state)| state.last);
        let hash = self.hasher.hash_bytes(subject);
        match self.change_times.iter().find_map(|times| times.get(&hash)) {
            Some(change) if last.is_none_or(|last| last < change.end) => change.at > requested_at,
            _ => last.is_some_and(|last| {
                let first_later = io.log.find_time(requested_at.saturating_add(1));
                last >= self.transferred_until && first_later.is_some_and(|first| first <= last)
            }),
        }
    }

    /// Records when the subject's retained message changed, unless the log already has that time.
    #[inline]
    fn record_change(&mut self, subject: &[u8], is_deletion: bool, io: &Io<'_>) {
        let at = match self.late {
            Some(late) => late.requested_at,
            None if is_deletion => io.time.wall,
            None => return,
        };

        let [newer, older] = &mut self.change_times;
        if newer.len() >= GENERATION_TOPICS_MAX {
            *older = std::mem::take(newer);
        }
        io.log.meter.count(cost::LOOKUP);
        let hash = self.hasher.hash_bytes(subject);
        let end = io.log.next_sequence();
        newer.insert(hash, LastChange { at, end });
    }
}
