//! Checks whether the account and the server have capacity for new messages. *Hot path.*
//!
//! Only the stream's net growth counts. A message that displaces older ones, through a stream limit
//! or a rollup, may reuse their bytes. Otherwise a full store could never accept a message again.
//!
//! The sizes of stored messages come from the index. If that must be read first, the message waits,
//! so the result never depends on the state of the cache.

use super::checks::Rollup;
use super::{Declined, Target};
use crate::capacity::Shortage;
use crate::config::{Discard, StreamConfig};
use crate::errors::{self, ApiError};
use std::collections::BTreeMap;
use trunkline_base::budget::price;
use trunkline_log::{FileError, Log, Sequence, Storage, SubjectId, SubjectState};

/// Maximum total size of an account's open atomic batches. They are held in memory, whereas
/// nats-server keeps them on disk.
pub const BATCHES_BYTES_MAX: usize = 64 << 20;

/// The remaining capacity of the account and the server for this stream's type of storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    pub account: u64,
    /// In a cluster, this is capped by what a majority of the replicas has left.
    pub server: u64,
    /// The free disk space of the followers in that majority.
    pub disks: u64,
    /// Whether the index may grow. Displacing messages frees no index space, because their message
    /// IDs are kept for deduplication.
    pub has_index: bool,
    /// The capacity for the messages of this stream's open batches.
    pub batches: usize,
    /// Whether the publisher is paused when the disk falls behind. If so, more data may be queued.
    pub is_paced: bool,
}

impl Quota {
    pub const UNLIMITED: Quota = Quota {
        account: u64::MAX,
        server: u64::MAX,
        disks: u64::MAX,
        has_index: true,
        batches: BATCHES_BYTES_MAX,
        is_paced: false,
    };

    /// Returns the quota that remains after the stream has grown from `old_bytes` to `new_bytes`.
    pub(in crate::stream) fn after(&self, before: u64, now: u64) -> Quota {
        let grown = now.saturating_sub(before);
        Quota {
            account: self.account.saturating_sub(grown),
            server: self.server.saturating_sub(grown),
            disks: self.disks.saturating_sub(grown),
            ..*self
        }
    }
}

/// A message that is about to be stored.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival<'a> {
    pub(super) subject: &'a [u8],
    /// The size as the limits count it.
    pub(super) bytes: u64,
    pub(super) rollup: Option<Rollup>,
    /// The subject of a schedule that the message cancels.
    pub(super) ends: Option<&'a [u8]>,
}

/// A search for the stored messages that new ones would displace.
struct Displaced<'a> {
    log: &'a Log,
    messages: u64,
    bytes: u64,
    /// The search stops once it has found this many bytes.
    enough: u64,
    /// For each subject that `add_subject` has visited, the last displaced message. That subject's
    /// earlier messages are displaced too, so `add_oldest` must not count them again.
    up_to: BTreeMap<SubjectId, Sequence>,
    visits: usize,
    /// Whether a search stopped early because part of the index is not in memory.
    is_unread: bool,
}

/// Maximum number of messages that one search visits, which takes about 200 µs.
const VISITS_MAX: usize = 1 << 16;

/// The number of visited messages that cost one step of the shard's work budget.
const VISITS_PER_STEP: usize = 4;

impl Target<'_> {
    /// Rejects messages, to be stored together, that the server or the account has no capacity for.
    #[inline]
    pub(super) fn admit(&self, arrivals: &[Arrival<'_>]) -> Result<(), Declined> {
        let bytes = arrivals.iter().map(|arrival| arrival.bytes).sum();
        self.check_server(bytes)?;
        if bytes <= self.quota.server.min(self.quota.account) {
            Ok(())
        } else {
            self.admit_displacing(arrivals, bytes)
        }
    }

    /// Rejects messages that the disk or the index cannot take, regardless of what they displace.
    #[inline]
    fn check_server(&self, bytes: u64) -> Result<(), ApiError> {
        let has_disk = || {
            self.log.storage() == Storage::Memory
                || bytes <= self.log.room_on(&self.server.capacity.disk)
        };
        match self.log.fault() {
            Some(FileError::Failed | FileError::Closed) => {
                Err(errors::STREAM_STORE_FAILED.with("the files cannot be written"))
            }
            Some(FileError::Full) => Err(errors::INSUFFICIENT_RESOURCES),
            None if !has_disk() || bytes > self.quota.disks => Err(errors::INSUFFICIENT_RESOURCES),
            None if !self.quota.has_index => {
                self.shortages.note(Shortage::Server);
                Err(errors::INSUFFICIENT_RESOURCES)
            }
            None => Ok(()),
        }
    }

    #[cold]
    fn admit_displacing(&self, arrivals: &[Arrival<'_>], bytes: u64) -> Result<(), Declined> {
        let quota = self.quota;
        let growth = self.growth(arrivals, bytes, quota.server.min(quota.account))?;
        if growth > quota.server {
            self.shortages.note(Shortage::Server);
            return Err(errors::INSUFFICIENT_RESOURCES.into());
        }
        if growth > quota.account {
            self.shortages.note(Shortage::Account);
            return Err(errors::ACCOUNT_RESOURCES_EXCEEDED.into());
        }
        Ok(())
    }

    /// Returns an upper bound on how much the stream grows from `arrivals`, which total `bytes`.
    /// The search stops as soon as the bound is within `allowed`, so such a result may be a large
    /// overestimate.
    fn growth(&self, arrivals: &[Arrival<'_>], bytes: u64, allowed: u64) -> Result<u64, Declined> {
        let state = self.log.state();
        let limit = |value| match self.config.discard {
            Discard::Old => StreamConfig::limit(value).unwrap_or(u64::MAX),
            Discard::New => u64::MAX,
        };
        let messages_max = limit(self.config.max_msgs);
        let bytes_max = limit(self.config.max_bytes);
        let at_most = bytes_max.saturating_sub(state.bytes);
        if at_most <= allowed {
            return Ok(at_most);
        }
        if arrivals.iter().any(|one| one.rollup == Some(Rollup::All)) {
            return Ok(bytes.saturating_sub(state.bytes).min(at_most));
        }
        let mut displaced = Displaced {
            log: self.log,
            messages: 0,
            bytes: 0,
            enough: bytes - allowed,
            up_to: BTreeMap::new(),
            visits: 0,
            is_unread: false,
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
        let steps = arrivals.len() * price::LOOK_UP + displaced.visits / VISITS_PER_STEP;
        self.log.meter.count(steps);
        if displaced.is_unread && !displaced.is_over() {
            Err(Declined::Unread)
        } else {
            Ok(bytes.saturating_sub(displaced.bytes).min(at_most))
        }
    }

    /// Returns how many stored messages each subject may keep alongside `arrivals`.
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

    /// Adds all of a subject's messages except for the last `keep_count`.
    fn add_of_subject(&mut self, subject: SubjectId, state: SubjectState, kept: u64) {
        let Some(mut from) = self.log.first_of(subject) else {
            self.is_unread = true;
            return;
        };
        for left in (kept..state.count).rev() {
            if self.is_over() {
                return;
            }
            // Jump to the last message, which may be far from the previous one.
            let from_here = self.log.sizes(if left == 0 { state.last } else { from });
            let mut within_reach = from_here.take(VISITS_MAX - self.visits);
            let Some((sequence, _, bytes)) = within_reach.find(|(_, own, _)| {
                self.visits += 1;
                *own == subject
            }) else {
                self.is_unread |= self.log.awaits_index();
                return;
            };
            self.visits += VISITS_PER_STEP * price::NODE;
            self.messages += 1;
            self.bytes += bytes;
            self.up_to.insert(subject, sequence);
            from = sequence + 1;
        }
    }

    /// Adds the oldest messages, until a total of `messages` and `bytes` is displaced.
    fn add_oldest(&mut self, messages: u64, bytes: u64) {
        let mut oldest = self.log.sizes(0);
        while !self.is_over() && (self.messages < messages || self.bytes < bytes) {
            let Some((sequence, subject, size)) = oldest.next() else {
                self.is_unread |= self.log.awaits_index();
                return;
            };
            self.visits += 1;
            if self.up_to.get(&subject).is_none_or(|last| sequence > *last) {
                self.messages += 1;
                self.bytes += size;
            }
        }
    }
}
