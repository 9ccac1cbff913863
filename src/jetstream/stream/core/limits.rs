//! What the limits of a stream allow. *Hot path.*
//!
//! While damage leaves its configuration unconfirmed, they refuse messages but remove none. Nor do
//! they remove any while a migration fills the stream.

use crate::config::{Discard, StreamConfig};
use crate::stream::saved::Damage;
use crate::stream::scan::{Unread, need_entry};
use std::fmt::Debug;
use trunkline_log::{Log, Pinned};

/// The limits of a configuration, as they hold at the moment.
#[derive(Clone, Copy, Debug)]
pub(in crate::stream) struct Limits<'a> {
    config: &'a StreamConfig,
    may_remove: bool,
}

/// Up to this limit for each subject, a stream has a few messages of each, anywhere in its log.
/// It is the longest history of a key.
const HISTORY_MAX: u64 = 64;

impl<'a> Limits<'a> {
    #[inline]
    pub(in crate::stream) fn of(config: &'a StreamConfig, damage: &Damage) -> Limits<'a> {
        Limits {
            config,
            may_remove: !damage.is_unconfirmed,
        }
    }

    /// Turns removals off if `is_suspended`.
    #[inline]
    pub(super) fn suspended(mut self, is_suspended: bool) -> Limits<'a> {
        self.may_remove &= !is_suspended;
        self
    }

    /// The messages of one subject that stay.
    #[inline]
    pub(in crate::stream) fn per_subject(self) -> Option<u64> {
        StreamConfig::limit(self.config.max_msgs_per_subject).filter(|_| self.may_remove)
    }

    /// The messages and the bytes that stay; `None`: all. A stream that discards new messages loses
    /// none to these limits, also when an update lowers them or seals the stream.
    #[inline]
    pub(super) fn totals(self) -> Option<(u64, u64)> {
        let messages = StreamConfig::limit(self.config.max_msgs);
        let bytes = StreamConfig::limit(self.config.max_bytes);
        let removes = self.may_remove && self.config.discard == Discard::Old;
        (removes && messages.or(bytes).is_some())
            .then(|| (messages.unwrap_or(u64::MAX), bytes.unwrap_or(u64::MAX)))
    }

    /// How long messages stay, in nanoseconds.
    pub(in crate::stream) fn age(self) -> Option<u64> {
        let age = u64::try_from(self.config.max_age.0).ok();
        age.filter(|age| *age > 0 && self.may_remove)
    }

    /// The entries of the index that a publish may need.
    pub(super) fn pinned(self) -> Pinned {
        match self.per_subject() {
            Some(..=2) => Pinned::Changed,
            Some(3..=HISTORY_MAX) => Pinned::All,
            Some(_) => Pinned::OldestOfSubjects,
            None if self.totals().is_some() => Pinned::Oldest,
            None => Pinned::Nothing,
        }
    }

    /// Why a full stream that discards new messages refuses this one. `size` is what it counts.
    #[inline]
    pub(in crate::stream) fn refusal(
        self,
        log: &Log,
        subject: &[u8],
        size: u64,
        is_rollup: bool,
    ) -> Result<Option<&'static str>, Unread> {
        let config = self.config;
        if config.discard != Discard::New {
            return Ok(None);
        }
        let state = log.state();
        // At this limit, the message replaces the subject's first one.
        let replaced = StreamConfig::limit(config.max_msgs_per_subject).and_then(|max| {
            let (id, subject) = log.subject(subject)?;
            (subject.count >= max).then_some(id)
        });
        if replaced.is_some() && config.discard_new_per_subject && !is_rollup {
            return Ok(Some("maximum messages per subject exceeded"));
        }
        let messages_max = StreamConfig::limit(config.max_msgs);
        if replaced.is_none() && messages_max.is_some_and(|max| state.messages >= max) {
            return Ok(Some("maximum messages exceeded"));
        }
        if StreamConfig::limit(config.max_bytes).is_none_or(|max| state.bytes + size <= max) {
            return Ok(None);
        }
        let mut freed = 0;
        if let Some(subject) = replaced {
            let first = log.first_of(subject).ok_or(Unread)?;
            need_entry(log, first)?;
            freed = log.size_of(first).unwrap_or(0);
        }
        Ok((freed < size).then_some("maximum bytes exceeded"))
    }
}
