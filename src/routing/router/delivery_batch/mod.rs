//! A fast path for consecutive messages to one recipient, such as deliveries to an inbox or
//! responses to a client. *Hot path* of stream output.
//!
//! Unlike a uniform batch, whose messages differ only in their payloads, a *delivery batch* has
//! messages that differ in length, reply subject and last subject token. The batch caches the
//! destination of its last subject, and each message is written directly into an outbox, a parcel
//! for another shard, or a route. For any other kind of recipient, and whenever a limit is near,
//! the fast path does nothing, and the caller takes the general path.
//!
//! Gain: without it, the benchmark `stream-publish-window` takes 16 % more CPU time.
//!
//! Invariants
//! - A message has the same effects in a delivery batch as on the general path.
//! - No subscription or link is added or removed while a delivery batch is in use.

mod writer;

#[cfg(test)]
mod tests;

use super::{Router, Sender};
use crate::interest::{Fanout, Memo, Recipients, RemoteStream, Scope, SubscriptionId};
use crate::links::LinkKind;
use trunkline_base::bytes::same;
use trunkline_base::ids::{ShardId, Slot};
use trunkline_base::subject::INBOX_PREFIX;

/// Longer subjects take the general path.
const SUBJECT_BYTES_MAX: usize = 128;

/// The publisher of consecutive messages, and the cached destination of the last one. Echo is
/// always on: the publisher receives its own messages if it has subscribed to them.
#[derive(Debug)]
pub struct DeliveryBatch {
    scope: Scope,
    sender: Sender,
    /// The first `subject_len` bytes hold the last subject. The first `stem_len` bytes are its
    /// *stem*, which ends with its last dot.
    subject: [u8; SUBJECT_BYTES_MAX],
    len: usize,
    stem_len: usize,
    destination: Destination,
    /// The destination of subjects with that stem, unless something matches them specifically.
    destination_of_stem: Destination,
}

/// Where the messages of a subject go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    /// Not looked up yet.
    Unknown,
    General,
    NoRecipient,
    /// A subscription without a delivery limit, of a NATS client that is not being observed.
    Client(Slot, SubscriptionId),
    Shard(ShardId),
    /// A route that supports headers and has no permissions.
    Route(Slot),
}

impl DeliveryBatch {
    #[inline]
    pub fn new(scope: Scope, sender: Sender) -> DeliveryBatch {
        DeliveryBatch {
            scope,
            sender,
            subject: [0; SUBJECT_BYTES_MAX],
            len: 0,
            stem_len: 0,
            destination: Destination::General,
            destination_of_stem: Destination::Unknown,
        }
    }

    /// Whether the batch is for this scope and publisher.
    #[inline]
    pub fn is_of(&self, scope: Scope, sender: Sender) -> bool {
        (self.scope, self.sender) == (scope, sender)
    }

    /// Clears the cached destination, because interest may have changed.
    #[inline]
    pub fn forget(&mut self) {
        self.len = 0;
        self.stem_len = 0;
        self.destination = Destination::General;
    }

    /// Stores `subject` as the last subject. Returns whether it has the same stem as the previous
    /// one.
    #[inline(always)]
    fn turn_to(&mut self, subject: &[u8]) -> bool {
        let stem = &self.subject[..self.stem_len];
        let is_alike = subject
            .split_at_checked(stem.len())
            .is_some_and(|(own, last)| {
                !stem.is_empty() && same(own, stem) && !last.is_empty() && !last.contains(&b'.')
            });
        if !is_alike {
            let dot = memchr::memrchr(b'.', subject).filter(|dot| dot + 1 < subject.len());
            self.stem_len = dot.map_or(0, |dot| dot + 1);
            self.destination_of_stem = Destination::Unknown;
        }
        self.len = subject.len();
        self.subject[..subject.len()].copy_from_slice(subject);
        is_alike
    }
}

impl Router {
    /// The destination of exactly this subject.
    #[inline(never)]
    fn destination_of(&mut self, scope: Scope, subject: &[u8], memo: &mut Memo) -> Destination {
        let destination = match self.interest.answer(scope, subject, memo) {
            Some(known) if !known.answer.is_filtered() => {
                Destination::to(known.answer.recipients())
            }
            _ => Destination::General,
        };
        self.if_fast_path(destination)
    }

    /// Returns `destination` if it is eligible for the fast path, or `SlowPath` if the recipient
    /// needs more than a plain write.
    #[inline]
    fn if_fast_path(&self, destination: Destination) -> Destination {
        let is_observed = |slot| (self.observed.as_ref()).is_some_and(|all| all.observes(slot));
        let is_short = match destination {
            Destination::Client(slot, id) => !self.interest.is_limited(id) && !is_observed(slot),
            Destination::Route(slot) => self.links.get(slot).is_some_and(|link| {
                let has_terms = link.terms.permissions.is_some() || link.terms.border.is_some();
                let is_plain = link.kind == LinkKind::Route && link.has_headers && !has_terms;
                let is_settled = !self.links.moving.has(slot);
                is_plain && is_settled && !self.links.relays() && !is_observed(slot)
            }),
            Destination::Unknown
            | Destination::General
            | Destination::NoRecipient
            | Destination::Shard(_) => true,
        };
        if is_short {
            destination
        } else {
            Destination::General
        }
    }
}

impl DeliveryBatch {
    /// The destination of the next message of this batch.
    #[inline(always)]
    fn destination_in(
        &mut self,
        router: &mut Router,
        subject: &[u8],
        memo: &mut Memo,
    ) -> Destination {
        if !same(subject, &self.subject[..self.len]) {
            self.destination = self.destination_of_new(router, subject, memo);
        } else if self.destination == Destination::Unknown {
            self.destination = router.destination_of(self.scope, subject, memo);
        }
        self.destination
    }

    /// The destination of a subject that differs from the last one. A lookup here is wasted if the
    /// fast path does not apply, because the general path repeats it. So only inboxes are looked up
    /// on their first message.
    fn destination_of_new(
        &mut self,
        router: &mut Router,
        subject: &[u8],
        memo: &mut Memo,
    ) -> Destination {
        if subject.len() > SUBJECT_BYTES_MAX {
            self.forget();
            return Destination::General;
        }
        let scope = self.scope;
        let is_alike = self.turn_to(subject);
        let is_inbox = subject.starts_with(INBOX_PREFIX);
        let has_stem = self.stem_len > 0 && (is_alike || is_inbox);
        if !has_stem
            || self.destination_of_stem == Destination::General
            || router.interest.hides_subjects()
        {
            return Destination::Unknown;
        }
        if router.interest.names(scope, subject) {
            return if is_inbox {
                router.destination_of(scope, subject, memo)
            } else {
                Destination::Unknown
            };
        }
        if self.destination_of_stem == Destination::Unknown {
            let stem = &subject[..self.stem_len];
            self.destination_of_stem = match router.interest.recipients_below(scope, stem, is_alike)
            {
                Some(recipients) => {
                    let destination = Destination::to(recipients);
                    router.if_fast_path(destination)
                }
                None if is_alike => Destination::General,
                None => Destination::Unknown,
            };
        }
        match self.destination_of_stem {
            Destination::General => Destination::Unknown,
            destination => destination,
        }
    }
}

impl Destination {
    #[inline]
    fn to(recipients: &Recipients) -> Destination {
        match recipients {
            Recipients::None => Destination::NoRecipient,
            Recipients::One { slot, subscription } => Destination::Client(*slot, *subscription),
            Recipients::Shards(shards) => match shards.iter().next() {
                Some(shard) if shards.len() == 1 => Destination::Shard(shard),
                _ => Destination::General,
            },
            Recipients::Many(fanout) => {
                only_link(fanout).map_or(Destination::General, Destination::Route)
            }
        }
    }
}

/// The link with plain subscriptions, if there is no other recipient and no stream behind it.
fn only_link(fanout: &Fanout) -> Option<Slot> {
    let has_others = !fanout.targets.is_empty()
        || !fanout.groups.is_empty()
        || !fanout.shards.is_empty()
        || fanout.hops.is_some();
    match fanout.links[..] {
        [slot] if !has_others && fanout.remote_stream == RemoteStream::None => Some(slot),
        _ => None,
    }
}
