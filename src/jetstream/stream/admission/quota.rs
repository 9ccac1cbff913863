//! Checks whether the account and the server have capacity for new messages. *Hot path.*
//!
//! Only the stream's net growth counts. A message that displaces older ones, through a stream limit
//! or a rollup, may reuse their bytes. Otherwise a full store could never accept a message again.
//!
//! The sizes of stored messages come from the index. If that must be read first, the message waits,
//! so the result never depends on the state of the cache.

use super::checks::Rollup;
use super::{AdmissionContext, NotAccepted};
use crate::capacity::Shortage;
use crate::config::{Discard, StreamConfig};
use crate::errors::{self, ApiError};
use std::collections::BTreeMap;
use trunkline_base::budget::cost;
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
    pub(in crate::stream) fn after_growth(&self, old_bytes: u64, new_bytes: u64) -> Quota {
        let grown = new_bytes.saturating_sub(old_bytes);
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
    pub(super) cancels_schedule: Option<&'a [u8]>,
}

/// A search for the stored messages that new ones would displace.
struct DisplacementSearch<'a> {
    log: &'a Log,
    messages: u64,
    bytes: u64,
    /// The search stops once it has found this many bytes.
    target_bytes: u64,
    /// For each subject that `add_subject` has visited, the last displaced message. That subject's
    /// earlier messages are displaced too, so `add_oldest` must not count them again.
    last_displaced: BTreeMap<SubjectId, Sequence>,
    visits: usize,
    /// Whether a search stopped early because part of the index is not in memory.
    needs_read: bool,
}

/// Maximum number of messages that one search visits, which takes about 200 µs.
const VISITS_MAX: usize = 1 << 16;

/// The number of visited messages that cost one step of the shard's work budget.
const VISITS_PER_STEP: usize = 4;

impl AdmissionContext<'_> {
    /// Rejects messages, to be stored together, that the server or the account has no capacity for.
    #[inline]
    pub(super) fn admit(&self, arrivals: &[Arrival<'_>]) -> Result<(), NotAccepted> {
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
        match self.log.write_error() {
            Some(FileError::Failed | FileError::Closed) => {
                return Err(errors::STREAM_STORE_FAILED.with("the files cannot be written"));
            }
            Some(FileError::Full) => return Err(errors::INSUFFICIENT_RESOURCES),
            None => {}
        }

        let has_disk = self.log.storage() == Storage::Memory
            || bytes <= self.log.available_space(&self.server.capacity.disk);
        if !has_disk || bytes > self.quota.disks {
            return Err(errors::INSUFFICIENT_RESOURCES);
        }
        if !self.quota.has_index {
            self.shortages.record(Shortage::Server);
            return Err(errors::INSUFFICIENT_RESOURCES);
        }
        Ok(())
    }

    #[cold]
    fn admit_displacing(&self, arrivals: &[Arrival<'_>], bytes: u64) -> Result<(), NotAccepted> {
        let quota = self.quota;
        let growth = self.growth(arrivals, bytes, quota.server.min(quota.account))?;
        if growth > quota.server {
            self.shortages.record(Shortage::Server);
            return Err(errors::INSUFFICIENT_RESOURCES.into());
        }
        if growth > quota.account {
            self.shortages.record(Shortage::Account);
            return Err(errors::ACCOUNT_RESOURCES_EXCEEDED.into());
        }
        Ok(())
    }

    /// Returns an upper bound on how much the stream grows from `arrivals`, which total `bytes`.
    /// The search stops as soon as the bound is within `allowed`, so such a result may be a large
    /// overestimate.
    fn growth(
        &self,
        arrivals: &[Arrival<'_>],
        bytes: u64,
        allowed: u64,
    ) -> Result<u64, NotAccepted> {
        let state = self.log.state();
        let limit = |value| match self.config.discard {
            Discard::Old => StreamConfig::limit(value).unwrap_or(u64::MAX),
            Discard::New => u64::MAX,
        };
        let messages_max = limit(self.config.max_msgs);
        let bytes_max = limit(self.config.max_bytes);

        // Two bounds need no search: the stream's `max_bytes`, and a rollup of all messages.
        let max_growth = bytes_max.saturating_sub(state.bytes);
        if max_growth <= allowed {
            return Ok(max_growth);
        }
        if arrivals
            .iter()
            .any(|arrival| arrival.rollup == Some(Rollup::All))
        {
            return Ok(bytes.saturating_sub(state.bytes).min(max_growth));
        }

        // Search for what the per-subject limit and rollups displace, and then the stream's limits.
        let mut search = DisplacementSearch {
            log: self.log,
            messages: 0,
            bytes: 0,
            target_bytes: bytes - allowed,
            last_displaced: BTreeMap::new(),
            visits: 0,
            needs_read: false,
        };
        for (name, keep_count) in self.keep_counts(arrivals) {
            if let Some((subject, state)) = self.log.subject(name) {
                search.add_subject(subject, state, keep_count);
            }
        }
        search.add_oldest(
            (state.messages + arrivals.len() as u64).saturating_sub(messages_max),
            (state.bytes + bytes).saturating_sub(bytes_max),
        );

        let steps = arrivals.len() * cost::LOOKUP + search.visits / VISITS_PER_STEP;
        self.log.meter.count(steps);
        if search.needs_read && !search.is_done() {
            Err(NotAccepted::NeedsRead)
        } else {
            Ok(bytes.saturating_sub(search.bytes).min(max_growth))
        }
    }

    /// Returns how many stored messages each subject may keep alongside `arrivals`.
    fn keep_counts<'a>(&self, arrivals: &[Arrival<'a>]) -> BTreeMap<&'a [u8], u64> {
        let max = StreamConfig::limit(self.config.max_msgs_per_subject).unwrap_or(u64::MAX);
        let mut counts = BTreeMap::new();
        for arrival in arrivals {
            let keep_count = counts.entry(arrival.subject).or_insert(max);
            *keep_count = match arrival.rollup {
                Some(_) => 0,
                None => keep_count.saturating_sub(1),
            };
            if let Some(scheduler) = arrival.cancels_schedule {
                counts.insert(scheduler, 0);
            }
        }
        counts
    }
}

impl DisplacementSearch<'_> {
    fn is_done(&self) -> bool {
        self.bytes >= self.target_bytes || self.visits >= VISITS_MAX
    }

    /// Adds all of a subject's messages except for the last `keep_count`.
    fn add_subject(&mut self, subject: SubjectId, state: SubjectState, keep_count: u64) {
        let Some(mut search_from) = self.log.first_of(subject) else {
            self.needs_read = true;
            return;
        };
        for remaining in (keep_count..state.count).rev() {
            if self.is_done() {
                return;
            }

            // Jump to the last message, which may be far from the previous one.
            if remaining == 0 {
                search_from = state.last;
            }
            let mut candidates = self.log.sizes(search_from).take(VISITS_MAX - self.visits);
            let Some((sequence, _, bytes)) = candidates.find(|(_, candidate_subject, _)| {
                self.visits += 1;
                *candidate_subject == subject
            }) else {
                self.needs_read |= self.log.awaits_index();
                return;
            };

            self.visits += VISITS_PER_STEP * cost::NODE;
            self.messages += 1;
            self.bytes += bytes;
            self.last_displaced.insert(subject, sequence);
            search_from = sequence + 1;
        }
    }

    /// Adds the oldest messages, until a total of `messages` and `bytes` is displaced.
    fn add_oldest(&mut self, messages: u64, bytes: u64) {
        let mut oldest = self.log.sizes(0);
        while !self.is_done() && (self.messages < messages || self.bytes < bytes) {
            let Some((sequence, subject, size)) = oldest.next() else {
                self.needs_read |= self.log.awaits_index();
                return;
            };
            self.visits += 1;
            let last_displaced = self.last_displaced.get(&subject);
            if last_displaced.is_none_or(|last| sequence > *last) {
                self.messages += 1;
                self.bytes += size;
            }
        }
    }
}
