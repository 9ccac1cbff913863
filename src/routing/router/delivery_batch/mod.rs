//! A fast path for consecutive messages to one recipient, such as deliveries to an inbox or
//! responses to a client. *Hot path* of stream output.
//!
//! Unlike a uniform batch, whose messages differ only in their payloads, a *delivery batch* has
//! messages that differ in length, reply subject and last subject token. The batch caches the
//! destination of its last subject, and each message is written directly into an outbox, a parcel
//! for another shard, or a route. For any other kind of recipient, and whenever a limit is near,
//! the fast path does nothing, and the caller takes the general path.
//!
//! The destination is also cached for all subjects that differ only in their last token. For these,
//! the batch checks only that no literal subscription or import names the subject. The receiving
//! shard or server repeats the lookup, because its subscriptions may have changed. Auto-unsubscribe
//! limits, imports, MQTT clients, routes with permissions and full outboxes take the general path.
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
use crate::interest::{CacheHint, Recipients, RemoteStream, Scope, SubscriptionId};
use crate::links::LinkKind;
use trunkline_base::bytes::bytes_eq;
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
    subject_len: usize,
    stem_len: usize,
    destination: Destination,
    /// The destination of subjects with that stem, unless something matches them specifically.
    stem_destination: Destination,
}

/// Where the messages of a subject go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    /// Not looked up yet.
    Unknown,
    SlowPath,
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
            subject_len: 0,
            stem_len: 0,
            destination: Destination::SlowPath,
            stem_destination: Destination::Unknown,
        }
    }

    /// Whether the batch is for this scope and publisher.
    #[inline]
    pub fn is_for(&self, scope: Scope, sender: Sender) -> bool {
        (self.scope, self.sender) == (scope, sender)
    }

    /// Clears the cached destination, because interest may have changed.
    #[inline]
    pub fn reset(&mut self) {
        self.subject_len = 0;
        self.stem_len = 0;
        self.destination = Destination::SlowPath;
    }

    /// Stores `subject` as the last subject. Returns whether it has the same stem as the previous
    /// one.
    #[inline(always)]
    fn set_subject(&mut self, subject: &[u8]) -> bool {
        let stem = &self.subject[..self.stem_len];
        let has_same_stem = match subject.split_at_checked(stem.len()) {
            Some((prefix, last_token)) if !stem.is_empty() => {
                bytes_eq(prefix, stem) && !last_token.is_empty() && !last_token.contains(&b'.')
            }
            _ => false,
        };
        if !has_same_stem {
            let dot = memchr::memrchr(b'.', subject).filter(|dot| dot + 1 < subject.len());
            self.stem_len = dot.map_or(0, |dot| dot + 1);
            self.stem_destination = Destination::Unknown;
        }

        self.subject_len = subject.len();
        self.subject[..subject.len()].copy_from_slice(subject);
        has_same_stem
    }
}

impl Router {
    /// The destination of exactly this subject.
    #[inline(never)]
    fn destination_of(
        &mut self,
        scope: Scope,
        subject: &[u8],
        hint: &mut CacheHint,
    ) -> Destination {
        let destination = match self.interest.answer(scope, subject, hint) {
            Some(resolved) if !resolved.answer.is_filtered() => {
                Destination::from_recipients(resolved.answer.recipients())
            }
            _ => Destination::SlowPath,
        };
        self.filter_fast_path(destination)
    }

    /// Returns `destination` if it is eligible for the fast path, or `SlowPath` if the recipient
    /// needs more than a plain write.
    #[inline]
    fn filter_fast_path(&self, destination: Destination) -> Destination {
        let observer = self.observer.as_ref();
        let is_observed = |slot| observer.is_some_and(|observer| observer.observes(slot));
        let is_eligible = match destination {
            Destination::Client(slot, id) => !self.interest.is_limited(id) && !is_observed(slot),
            Destination::Route(slot) => self.links.get(slot).is_some_and(|link| {
                link.kind == LinkKind::Route
                    && link.has_headers
                    && link.policy.is_unrestricted()
                    && !self.links.moving.contains(slot)
                    && !self.links.relays()
                    && !is_observed(slot)
            }),
            Destination::Unknown
            | Destination::SlowPath
            | Destination::NoRecipient
            | Destination::Shard(_) => true,
        };

        if is_eligible {
            destination
        } else {
            Destination::SlowPath
        }
    }
}

impl DeliveryBatch {
    /// The destination of the next message of this batch.
    #[inline(always)]
    fn next_destination(
        &mut self,
        router: &mut Router,
        subject: &[u8],
        hint: &mut CacheHint,
    ) -> Destination {
        if !bytes_eq(subject, &self.subject[..self.subject_len]) {
            self.destination = self.resolve_new_subject(router, subject, hint);
        } else if self.destination == Destination::Unknown {
            self.destination = router.destination_of(self.scope, subject, hint);
        }
        self.destination
    }

    /// Like `next_destination`, but also looks up a subject on its first message.
    fn resolve(
        &mut self,
        router: &mut Router,
        subject: &[u8],
        hint: &mut CacheHint,
    ) -> Destination {
        if self.next_destination(router, subject, hint) == Destination::Unknown {
            self.destination = router.destination_of(self.scope, subject, hint);
        }
        self.destination
    }

    /// The destination of a subject that differs from the last one. A lookup here is wasted if the
    /// fast path does not apply, because the general path repeats it. So only inboxes are looked up
    /// on their first message.
    fn resolve_new_subject(
        &mut self,
        router: &mut Router,
        subject: &[u8],
        hint: &mut CacheHint,
    ) -> Destination {
        if subject.len() > SUBJECT_BYTES_MAX {
            self.reset();
            return Destination::SlowPath;
        }

        let scope = self.scope;
        let has_same_stem = self.set_subject(subject);
        let is_inbox = subject.starts_with(INBOX_PREFIX);
        let may_use_stem = self.stem_len > 0 && (has_same_stem || is_inbox);
        if !may_use_stem
            || self.stem_destination == Destination::SlowPath
            || router.interest.has_denied_subjects()
        {
            return Destination::Unknown;
        }

        // The stem's destination does not apply if something names this very subject.
        if router.interest.has_specific_recipients(scope, subject) {
            return if is_inbox {
                router.destination_of(scope, subject, hint)
            } else {
                Destination::Unknown
            };
        }

        if self.stem_destination == Destination::Unknown {
            let stem = &subject[..self.stem_len];
            let recipients = router.interest.stem_recipients(scope, stem, has_same_stem);
            self.stem_destination = match recipients.map(Destination::from_recipients) {
                Some(destination) => router.filter_fast_path(destination),
                None if has_same_stem => Destination::SlowPath,
                None => Destination::Unknown,
            };
        }

        match self.stem_destination {
            Destination::SlowPath => Destination::Unknown,
            destination => destination,
        }
    }
}

impl Destination {
    #[inline]
    fn from_recipients(recipients: &Recipients) -> Destination {
        match recipients {
            Recipients::None => Destination::NoRecipient,
            Recipients::One { slot, subscription } => Destination::Client(*slot, *subscription),
            Recipients::Shards(shards) => match shards.iter().next() {
                Some(shard) if shards.len() == 1 => Destination::Shard(shard),
                _ => Destination::SlowPath,
            },
            // A request for a stream must be logged, which only the general path does.
            Recipients::Many(fanout) => match fanout.sole_link() {
                Some(slot) if fanout.remote_stream == RemoteStream::None => {
                    Destination::Route(slot)
                }
                _ => Destination::SlowPath,
            },
        }
    }
}
