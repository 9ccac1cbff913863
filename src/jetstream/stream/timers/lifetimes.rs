//! Per-message TTLs, which the `Nats-TTL` header sets. *Hot path.*
//!
//! The header is stored with the message, so the expiry times can be recovered after a restart.

use super::timetable::Timetable;
use std::collections::BTreeSet;
use std::time::Duration;
use trunkline_configuration::config::duration::parse_duration;
use trunkline_log::Sequence;

/// A message's TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::stream) enum Lifetime {
    /// No TTL: the message stays as long as the stream's limits allow.
    Unlimited,
    Seconds(u64),
    /// The message never expires, not even through `max_age`.
    Never,
}

impl Lifetime {
    /// Parses the header's value: `never`, whole seconds, or a duration of at least one second.
    pub(in crate::stream) fn parse(value: &[u8]) -> Option<Lifetime> {
        let text = std::str::from_utf8(value).ok()?;
        if text.eq_ignore_ascii_case("never") {
            return Some(Lifetime::Never);
        }
        let duration = parse_duration(text).filter(|duration| *duration >= Duration::from_secs(1));
        duration.map(|duration| Lifetime::Seconds(duration.as_secs()))
    }
}

/// The expiry times of a stream's messages.
#[derive(Debug, Default)]
pub(in crate::stream) struct Lifetimes {
    expiries: Timetable,
    /// The messages that never expire, despite `max_age`.
    never_expiring: BTreeSet<Sequence>,
}

impl Lifetimes {
    /// Adds a message with the timestamp `stored_at`.
    #[inline]
    pub(in crate::stream) fn insert(
        &mut self,
        sequence: Sequence,
        stored_at: u64,
        lifetime: Lifetime,
    ) {
        match lifetime {
            Lifetime::Unlimited => {}
            Lifetime::Seconds(seconds) => {
                let expires_at = stored_at.saturating_add(seconds.saturating_mul(NANOS_PER_SECOND));
                self.expiries.set(sequence, expires_at);
            }
            Lifetime::Never => _ = self.never_expiring.insert(sequence),
        }
    }

    /// Sets a message's expiry time, as returned by [`Lifetimes::expiries_from`].
    pub(in crate::stream) fn set_expiry(&mut self, sequence: Sequence, time: u64) {
        self.expiries.set(sequence, time);
    }

    /// Iterates over the expiring messages from `first` on, with their expiry times.
    pub(in crate::stream) fn expiries_from(
        &self,
        first: Sequence,
    ) -> impl Iterator<Item = (Sequence, u64)> {
        self.expiries.iter_from(first)
    }

    pub(in crate::stream) fn never_expiring_from(
        &self,
        first: Sequence,
    ) -> impl Iterator<Item = Sequence> {
        self.never_expiring.range(first..).copied()
    }

    /// Returns the next expired message. It stays listed until [`Lifetimes::remove`].
    pub(in crate::stream) fn next_expired(&self, now: u64) -> Option<Sequence> {
        self.expiries.due(now).map(|expiry| expiry.sequence)
    }

    /// Returns when the next message expires.
    pub(in crate::stream) fn next_expiry(&self) -> Option<u64> {
        self.expiries.next_time()
    }

    /// Returns the approximate memory usage.
    pub(super) fn bytes(&self) -> usize {
        self.expiries.bytes() + self.never_expiring.len() * 2 * size_of::<Sequence>()
    }

    pub(in crate::stream) fn never_expires(&self, sequence: Sequence) -> bool {
        self.never_expiring.contains(&sequence)
    }

    /// Whether any message up to `last` never expires.
    pub(in crate::stream) fn has_never_expiring_up_to(&self, last: Sequence) -> bool {
        self.never_expiring
            .first()
            .is_some_and(|first| *first <= last)
    }

    /// Iterates over the messages up to `last` that have a TTL, including `never`.
    pub(super) fn up_to(&self, last: Sequence) -> impl Iterator<Item = Sequence> {
        self.between(0, last)
    }

    /// Iterates over the messages in `first..=last` that have a TTL, including `never`.
    pub(in crate::stream) fn between(
        &self,
        first: Sequence,
        last: Sequence,
    ) -> impl Iterator<Item = Sequence> {
        self.expiries
            .between(first, last)
            .chain(self.never_expiring.range(first..=last).copied())
    }

    /// Drops the TTL of a removed message.
    #[inline]
    pub(in crate::stream) fn remove(&mut self, sequence: Sequence) {
        if !self.never_expiring.is_empty() {
            self.never_expiring.remove(&sequence);
        }
        self.expiries.remove(sequence);
    }

    pub(super) fn check_invariants(&self) {
        let Lifetimes {
            expiries,
            never_expiring,
        } = self;
        expiries.check_invariants();
        assert!(
            !never_expiring
                .iter()
                .any(|sequence| expiries.contains(*sequence)),
            "a message has one lifetime"
        );
    }
}

const NANOS_PER_SECOND: u64 = 1_000_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifetimes_are_whole_seconds() {
        for (text, lifetime) in [
            ("never", Some(Lifetime::Never)),
            ("NEVER", Some(Lifetime::Never)),
            ("1", Some(Lifetime::Seconds(1))),
            ("1500ms", Some(Lifetime::Seconds(1))),
            ("1h", Some(Lifetime::Seconds(3600))),
            ("0", None),
            ("999ms", None),
            ("-5", None),
            ("soon", None),
        ] {
            assert_eq!(Lifetime::parse(text.as_bytes()), lifetime, "{text}");
        }
    }

    #[test]
    fn messages_end_in_order_of_time() {
        let mut lifetimes = Lifetimes::default();
        lifetimes.insert(1, 0, Lifetime::Seconds(3));
        lifetimes.insert(2, NANOS_PER_SECOND, Lifetime::Seconds(1));
        lifetimes.insert(3, 0, Lifetime::Never);
        assert_eq!(lifetimes.next_expiry(), Some(2 * NANOS_PER_SECOND));
        assert_eq!(lifetimes.next_expired(2 * NANOS_PER_SECOND - 1), None);
        assert_eq!(lifetimes.next_expired(2 * NANOS_PER_SECOND), Some(2));
        lifetimes.remove(2);
        assert_eq!(lifetimes.next_expired(u64::MAX), Some(1));
        lifetimes.remove(1);
        assert_eq!(lifetimes.next_expiry(), None);
        assert!(lifetimes.never_expires(3));
        lifetimes.remove(3);
        assert!(!lifetimes.never_expires(3));
    }
}
