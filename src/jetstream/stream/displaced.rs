//! Whether the account and the server have room for new messages. *Hot path.*
//!
//! Only the growth of the stream counts. A message that displaces older ones, by a limit of the
//! stream or by a rollup, may use their bytes. Otherwise a full store would never take one again.
//!
//! The sizes of stored messages come from the index, so the answer never depends on the cache.

use super::Stream;
use super::checks::Rollup;
use super::publish::Quota;
use crate::capacity::Shortage;
use crate::config::{Discard, StreamConfig};
use crate::errors::{self, ApiError};
use crate::store::{Log, Sequence, SubjectId, SubjectState};
use std::collections::BTreeMap;
use trunkline_configuration::base::budget::price;

/// A message that is about to be stored.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival<'a> {
    pub(super) subject: &'a [u8],
    /// As limits count them.
    pub(super) bytes: u64,
    pub(super) rollup: Option<Rollup>,
    /// The subject of a schedule that it removes.
    pub(super) ends: Option<&'a [u8]>,
}

/// The stored messages that arrivals displace, as far as they are found.
struct Displaced<'a> {
    log: &'a Log,
    messages: u64,
    bytes: u64,
    /// The search ends when it has found so many bytes.
    enough: u64,
    /// The last displaced message of some subjects. Their earlier messages are displaced too.
    up_to: BTreeMap<SubjectId, Sequence>,
    visits: usize,
}

/// Messages that one search looks at: some 200 µs.
const VISITS_MAX: usize = 1 << 16;

/// Messages that a search passes in one step of a budget.
const VISITS_A_STEP: usize = 4;

impl Stream {
    /// Refuses messages that the server or the account has no room for. They are stored together.
    #[inline]
    pub(super) fn admit(&self, arrivals: &[Arrival<'_>], room: &Quota) -> Result<(), ApiError> {
        let bytes = arrivals.iter().map(|arrival| arrival.bytes).sum();
        self.check_server(bytes, room)?;
        match bytes <= room.server.min(room.account) {
            true => Ok(()),
            false => self.admit_displacing(arrivals, bytes, room),
        }
    }

    #[cold]
    fn admit_displacing(
        &self,
        arrivals: &[Arrival<'_>],
        bytes: u64,
        room: &Quota,
    ) -> Result<(), ApiError> {
        let growth = self.growth(arrivals, bytes, room.server.min(room.account));
        if growth > room.server {
            self.shortages.note(Shortage::Server);
            return Err(errors::INSUFFICIENT_RESOURCES);
        }
        if growth > room.account {
            self.shortages.note(Shortage::Account);
            return Err(errors::ACCOUNT_RESOURCES_EXCEEDED);
        }
        Ok(())
    }

    /// By how much arrivals of `bytes` make the stream grow at most. A result up to `allowed` may
    /// be far too high.
    fn growth(&self, arrivals: &[Arrival<'_>], bytes: u64, allowed: u64) -> u64 {
        let state = self.state();
        let limit = |value| match self.config.discard {
            Discard::Old => StreamConfig::limit(value).unwrap_or(u64::MAX),
            Discard::New => u64::MAX,
        };
        let (messages_max, bytes_max) = (limit(self.config.max_msgs), limit(self.config.max_bytes));
        let at_most = bytes_max.saturating_sub(state.bytes);
        if at_most <= allowed {
            return at_most;
        }
        if arrivals.iter().any(|one| one.rollup == Some(Rollup::All)) {
            return bytes.saturating_sub(state.bytes).min(at_most);
        }
        let mut displaced = Displaced {
            log: &self.log,
            messages: 0,
            bytes: 0,
            enough: bytes - allowed,
            up_to: BTreeMap::new(),
            visits: 0,
        };
        for (name, kept) in self.kept_by_subject(arrivals) {
            if let Some((subject, state)) = self.log.subject(name) {
                displaced.add_of_subject(subject, state, kept);
            }
        }
        displaced.add_oldest(
            (state.messages + arrivals.len() as u64).saturating_sub(messages_max),
            (state.bytes + bytes).saturating_sub(bytes_max),
        );
        let steps = arrivals.len() * price::LOOK_UP + displaced.visits / VISITS_A_STEP;
        self.log.meter.count(steps);
        bytes.saturating_sub(displaced.bytes).min(at_most)
    }

    /// How many of its stored messages each subject may keep beside the arrivals.
    fn kept_by_subject<'a>(&self, arrivals: &[Arrival<'a>]) -> BTreeMap<&'a [u8], u64> {
        let max = StreamConfig::limit(self.config.max_msgs_per_subject).unwrap_or(u64::MAX);
        let mut all = BTreeMap::new();
        for arrival in arrivals {
            let kept = all.entry(arrival.subject).or_insert(max);
            *kept = match arrival.rollup {
                Some(_) => 0,
                None => kept.saturating_sub(1),
            };
            all.extend(arrival.ends.map(|scheduler| (scheduler, 0)));
        }
        all
    }
}

impl Displaced<'_> {
    fn is_over(&self) -> bool {
        self.bytes >= self.enough || self.visits >= VISITS_MAX
    }

    /// Adds all messages of a subject but its last `kept`.
    fn add_of_subject(&mut self, subject: SubjectId, state: SubjectState, kept: u64) {
        let mut from = state.first;
        for left in (kept..state.count).rev() {
            if self.is_over() {
                return;
            }
            // The last message may be far from the one before it.
            let from_here = self.log.sizes(if left == 0 { state.last } else { from });
            let mut within_reach = from_here.take(VISITS_MAX - self.visits);
            let Some((sequence, _, bytes)) = within_reach.find(|(_, own, _)| {
                self.visits += 1;
                *own == subject
            }) else {
                return;
            };
            self.visits += VISITS_A_STEP * price::NODE;
            self.messages += 1;
            self.bytes += bytes;
            self.up_to.insert(subject, sequence);
            from = sequence + 1;
        }
    }

    /// Adds the oldest messages, until so many messages and bytes are displaced in all.
    fn add_oldest(&mut self, messages: u64, bytes: u64) {
        let log = self.log;
        for (sequence, subject, size) in log.sizes(0) {
            if self.is_over() || (self.messages >= messages && self.bytes >= bytes) {
                return;
            }
            self.visits += 1;
            if self.up_to.get(&subject).is_none_or(|last| sequence > *last) {
                self.messages += 1;
                self.bytes += size;
            }
        }
    }
}
