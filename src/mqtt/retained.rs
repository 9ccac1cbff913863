//! Retained messages (MQTT 5 §3.3.1.3). *Hot path* of such messages.
//!
//! A request that has waited in an agent names the time of day at which it was made, so that it
//! does not replace a later message. The log has the time of any other retained message. The times
//! of late messages and of deletions are only in memory.
//!
//! Invariants
//! - Of the retained messages of a subject, only the last one counts. An empty one means none. So
//!   a crash before the removal of the others brings nothing back.
//! - A message whose sender gets an acknowledgement never yields to another one.

use crate::call_context::{Io, SECOND};
use crate::messages::{Messages, Removal};
use crate::store_protocol::records::{Content, Request};
use crate::store_protocol::stream_schema::RETAINED;
use std::collections::BTreeMap;
use trunkline_base::budget::price;
use trunkline_base::keyed::Keyed;
use trunkline_log::{Sequence, SubjectState};
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

/// The times of at least so many topics are kept, and of at most twice as many.
const TOPICS_KEPT: usize = 1 << 15;

/// A request that has waited for the session store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Late {
    /// Nanoseconds since the Unix epoch, by the clock of its server.
    made_at: u64,
    /// Whether a later retained message stays.
    yields: bool,
}

#[derive(Debug)]
pub(crate) struct Retained {
    hasher: Keyed,
    /// Set while the session store follows such a request.
    pub(crate) late: Option<Late>,
    /// The messages before this one are from another store, so the log does not have their times.
    pub(crate) given_until: Sequence,
    /// By the hash of a topic: the time of a change, and the end of the log after it. The first map
    /// has the newer entries.
    times: [BTreeMap<u64, (u64, Sequence)>; 2],
}

impl Late {
    /// For something that the session store does itself, and that counts as made at this time.
    pub(crate) fn at(made_at: u64) -> Late {
        Late {
            made_at,
            yields: false,
        }
    }

    #[inline]
    pub(crate) fn of(request: &Request<'_>) -> Option<Late> {
        let (made_at, yields) = match *request {
            Request::Publish {
                content, made_at, ..
            }
            | Request::Retain { content, made_at } => (
                made_at.0,
                made_at.0 != 0 && Envelope::read(content.headers).qos == 0,
            ),
            Request::Leave {
                is_published,
                made_at,
                ..
            } => (made_at.0, is_published.0),
            // Subscribers get these messages, and the will of a displaced connection, only now.
            Request::Inject { made_at, .. } => (made_at.0, false),
            Request::Claim { alone_since, .. } => (alone_since.0, false),
            _ => return None,
        };
        (made_at != 0).then_some(Late { made_at, yields })
    }
}

impl Retained {
    pub(crate) fn new(seed: u64) -> Retained {
        Retained {
            hasher: Keyed::with_seed(seed),
            late: None,
            given_until: 0,
            times: Default::default(),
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
        let earlier = io.log.subject(&name).map(|(_, state)| state);
        let is_deletion = content.payload.is_empty();
        if earlier.is_none() && is_deletion {
            return self.note_retained(content.subject, is_deletion, io);
        }
        let end = messages.append(&name, content, expiry, io) + u64::from(is_deletion);
        self.note_retained(content.subject, is_deletion, io);
        if let Some(SubjectState { count, last, .. }) = earlier {
            messages
                .removals
                .extend((count > 1).then_some(Removal::Replaced(last)));
            messages.removals.push_back(Removal::Retained(name, end));
        }
    }

    /// Whether the retained message of this subject has changed since the present request was made,
    /// and stays as it is.
    #[inline]
    pub(crate) fn is_outdated(&self, subject: &[u8], io: &Io<'_>) -> bool {
        let Some(Late { made_at, .. }) = self.late.filter(|it| it.yields) else {
            return false;
        };
        // After the clock has stepped back, the stored times prove nothing.
        if io.log.last_time() > io.time.wall.saturating_add(SECOND) {
            return false;
        }
        io.log.meter.count(price::LOOK_UP);
        let retained = io.log.subject(&[RETAINED, subject].concat());
        let last = retained.map(|(_, state)| state.last);
        let hash = self.hasher.hash_bytes(subject);
        match self.times.iter().find_map(|it| it.get(&hash)) {
            Some(&(at, end)) if last.is_none_or(|last| last < end) => at > made_at,
            _ => last.is_some_and(|last| {
                let first_later = io.log.find_time(made_at.saturating_add(1));
                last >= self.given_until && first_later.is_some_and(|it| it <= last)
            }),
        }
    }

    /// The retained message of this subject has just changed. Keeps the time unless the log has it.
    #[inline]
    fn note_retained(&mut self, subject: &[u8], is_deletion: bool, io: &Io<'_>) {
        let at = match self.late {
            Some(late) => late.made_at,
            None if is_deletion => io.time.wall,
            None => return,
        };
        let [newer, older] = &mut self.times;
        if newer.len() >= TOPICS_KEPT {
            *older = std::mem::take(newer);
        }
        io.log.meter.count(price::LOOK_UP);
        let hash = self.hasher.hash_bytes(subject);
        newer.insert(hash, (at, io.log.next_sequence()));
    }
}
