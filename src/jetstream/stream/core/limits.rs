//! Interprets a stream's limits. *Hot path.*
//!
//! The limits reject messages but remove none in two cases: while the stored configuration may be
//! wrong because of corruption, and while a migration fills the stream.
//!
//! With `discard: new`, lowering `max_msgs` or `max_bytes` removes no messages either: the stream
//! rejects new ones until it is below the limit. Lowering `max_msgs_per_subject` or `max_age` does
//! remove messages.

use crate::config::{Discard, StreamConfig};
use crate::stream::saved::Damage;
use crate::stream::scan::{NeedsRead, require_index_entry};
use std::fmt::Debug;
use trunkline_api::ledger::Cause;
use trunkline_log::{Log, Pinned};

/// The limits of a configuration, as currently enforced.
#[derive(Clone, Copy, Debug)]
pub(in crate::stream) struct Limits<'a> {
    config: &'a StreamConfig,
    may_remove: bool,
}

/// How many messages and bytes a stream keeps. `u64::MAX` means no limit.
#[derive(Clone, Copy, Debug)]
pub(in crate::stream) struct MaxTotals {
    pub(super) messages: u64,
    pub(super) bytes: u64,
}

impl MaxTotals {
    #[inline]
    pub(in crate::stream) fn is_exceeded_by(self, messages: u64, bytes: u64) -> bool {
        messages > self.messages || bytes > self.bytes
    }

    /// Returns which limit a stream with this many messages exceeds, given that it exceeds one.
    #[inline]
    pub(super) fn exceeded_limit(self, messages: u64) -> Cause {
        if messages > self.messages {
            Cause::MaxMsgs
        } else {
            Cause::MaxBytes
        }
    }
}

/// The longest history of a key in a bucket. A stream with a per-subject limit up to this value has
/// only a few messages per subject, which may be anywhere in its log.
const MAX_KV_HISTORY: u64 = 64;

impl<'a> Limits<'a> {
    #[inline]
    pub(in crate::stream) fn new(config: &'a StreamConfig, damage: &Damage) -> Limits<'a> {
        Limits {
            config,
            may_remove: !damage.is_unconfirmed,
        }
    }

    /// Disables removals if `is_suspended`.
    #[inline]
    pub(super) fn suspended_if(mut self, is_suspended: bool) -> Limits<'a> {
        self.may_remove &= !is_suspended;
        self
    }

    /// Returns how many messages to keep per subject.
    #[inline]
    pub(in crate::stream) fn per_subject(self) -> Option<u64> {
        if !self.may_remove {
            return None;
        }
        StreamConfig::limit(self.config.max_msgs_per_subject)
    }

    /// Returns how many messages and bytes to keep, or `None` to keep all. A stream that discards
    /// new messages loses none to these limits, even if an update lowers them or seals the stream.
    #[inline]
    pub(in crate::stream) fn max_totals(self) -> Option<MaxTotals> {
        let messages = StreamConfig::limit(self.config.max_msgs);
        let bytes = StreamConfig::limit(self.config.max_bytes);
        let removes = self.may_remove && self.config.discard == Discard::Old;
        (removes && messages.or(bytes).is_some()).then(|| MaxTotals {
            messages: messages.unwrap_or(u64::MAX),
            bytes: bytes.unwrap_or(u64::MAX),
        })
    }

    /// Returns how long to keep messages, in nanoseconds.
    pub(in crate::stream) fn max_age(self) -> Option<u64> {
        let age = u64::try_from(self.config.max_age.0).ok();
        age.filter(|age| *age > 0 && self.may_remove)
    }

    /// Returns which index entries a publish may need, and which must therefore stay in memory.
    pub(super) fn pinned(self) -> Pinned {
        match self.per_subject() {
            Some(..=2) => Pinned::Changed,
            Some(3..=MAX_KV_HISTORY) => Pinned::All,
            Some(_) => Pinned::OldestOfSubjects,
            None if self.max_totals().is_some() => Pinned::Oldest,
            None => Pinned::Nothing,
        }
    }

    /// Returns the reason for rejecting a message under `Discard::New`, or `None` if it fits.
    /// `size` is the message's size as the limits count it. `BatchView::check_limits` checks the
    /// messages of a batch, and uses the same texts.
    #[inline]
    pub(in crate::stream) fn rejection_reason(
        self,
        log: &Log,
        subject: &[u8],
        size: u64,
        is_rollup: bool,
    ) -> Result<Option<&'static str>, NeedsRead> {
        let config = self.config;
        if config.discard != Discard::New {
            return Ok(None);
        }

        // At the per-subject limit, the message replaces the subject's oldest one.
        let replaced = StreamConfig::limit(config.max_msgs_per_subject).and_then(|max| {
            let (id, subject) = log.subject(subject)?;
            (subject.count >= max).then_some(id)
        });
        if replaced.is_some() && config.discard_new_per_subject && !is_rollup {
            return Ok(Some("maximum messages per subject exceeded"));
        }

        let state = log.state();
        let max_messages = StreamConfig::limit(config.max_msgs);
        if replaced.is_none() && max_messages.is_some_and(|max| state.messages >= max) {
            return Ok(Some("maximum messages exceeded"));
        }
        if StreamConfig::limit(config.max_bytes).is_none_or(|max| state.bytes + size <= max) {
            return Ok(None);
        }

        let mut freed = 0;
        if let Some(subject) = replaced {
            let first = log.first_of(subject).ok_or(NeedsRead)?;
            require_index_entry(log, first)?;
            freed = log.size_of(first).unwrap_or(0);
        }
        // A message may exceed `max_bytes` only if it replaces one that is at least as large.
        Ok((freed < size).then_some("maximum bytes exceeded"))
    }
}
