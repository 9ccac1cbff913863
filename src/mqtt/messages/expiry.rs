//! Removes expired queued and retained messages, so that their space is freed even if no client
//! requests them.
//!
//! The log's index does not record expiry times, so after a start the session store reads the
//! existing messages in the background. In a large stream, it does so only when space runs short.
//!
//! Space counts as short when the stream's remaining capacity is less than its size.
//!
//! Invariant: an unacknowledged message stays until it is acknowledged.

use super::{Messages, Removal};
use crate::call_context::{Io, SECOND};
use crate::failures::StoreFailure;
use crate::sessions::table::SessionTable;
use crate::store_protocol::stream_schema::{QUEUED, RETAINED};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use trunkline_base::budget::cost;
use trunkline_jetstream::failures::Failures;
use trunkline_jetstream::patterns::Patterns;
use trunkline_jetstream::stream::SliceStatus;
use trunkline_jetstream::stream::service::ServiceLog;
use trunkline_log::{Log, Lookup, SearchResult, Sequence};
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

/// A stream up to this size is scanned right away.
const EAGER_SCAN_BYTES_MAX: u64 = 64 << 20;
/// Retry interval for removing an expired retained message that awaits an acknowledgement.
const RETRY_INTERVAL: u64 = 10 * SECOND;
/// The estimated memory use of one scheduled expiry.
const ENTRY_BYTES: u64 = 64;

#[derive(Debug, Default)]
pub(crate) struct Expiries {
    /// The scheduled expiries. Times are nanoseconds since the Unix epoch.
    by_time: BTreeSet<(u64, Sequence)>,
    by_sequence: BTreeMap<Sequence, u64>,
    /// The messages that have not been scanned for their expiry yet.
    unscanned: Range<Sequence>,
    /// The earliest expiry is waiting for a disk read, whose completion runs the session store
    /// again.
    is_reading: bool,
}

impl Expiries {
    pub(super) fn new(log: &Log) -> Expiries {
        Expiries {
            unscanned: 1..log.next_sequence(),
            ..Expiries::default()
        }
    }

    pub(crate) fn next_expiry(&self) -> Option<u64> {
        if self.is_reading {
            return None;
        }
        self.by_time.first().map(|(at, _)| *at)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.by_time.len() as u64 * ENTRY_BYTES
    }

    /// Schedules the expiry of a message stored at `time`, if it has one.
    #[inline]
    pub(super) fn add(&mut self, sequence: Sequence, time: u64, expiry: Option<u32>) {
        if let Some(seconds) = expiry {
            self.schedule(sequence, time.saturating_add(u64::from(seconds) * SECOND));
        }
    }

    fn schedule(&mut self, sequence: Sequence, at: u64) {
        self.cancel(sequence);
        self.by_sequence.insert(sequence, at);
        self.by_time.insert((at, sequence));
    }

    #[inline]
    pub(super) fn cancel(&mut self, sequence: Sequence) {
        if let Some(at) = self.by_sequence.remove(&sequence) {
            self.by_time.remove(&(at, sequence));
        }
    }

    /// Runs one slice of the scan over the existing messages.
    fn scan_slice(&mut self, log: &mut ServiceLog<'_>) -> SliceStatus {
        let slice_end = log.slice_end();
        while !self.unscanned.is_empty() {
            if log.meter.has_reached(slice_end) {
                return SliceStatus::More;
            }

            let sequence = match log.next_with_headers(self.unscanned.start) {
                SearchResult::Message(sequence) if sequence < self.unscanned.end => sequence,
                SearchResult::More(from) => {
                    self.unscanned.start = from;
                    return SliceStatus::from_search(log);
                }
                SearchResult::Message(_) | SearchResult::End => break,
            };

            let mut bytes = 0;
            match log.get(sequence) {
                Lookup::Reading => return SliceStatus::Reading,
                Lookup::Ready(stored) => {
                    bytes = stored.headers().len() + stored.payload().len();
                    let expiry = Envelope::read(stored.headers()).expiry;
                    self.add(sequence, stored.time, expiry);
                }
                Lookup::NotFound | Lookup::Damaged => {}
            }

            log.meter
                .count(cost::STORE_MESSAGE + bytes / cost::COPIED_BYTES_PER_STEP);
            self.unscanned.start = sequence + 1;
        }

        self.unscanned = 0..0;
        SliceStatus::Idle
    }
}

impl Messages {
    /// Processes one slice of the due expiries. The caller must run the resulting removals.
    pub(crate) fn expire_slice(
        &mut self,
        patterns: &Patterns,
        sessions: &mut SessionTable,
        failures: &mut Failures,
        io: &mut Io<'_>,
    ) -> SliceStatus {
        let scan_status =
            if io.log.bytes() <= EAGER_SCAN_BYTES_MAX || io.free_bytes < io.log.bytes() {
                self.expiries.scan_slice(&mut io.log)
            } else {
                SliceStatus::Idle
            };

        self.expiries.is_reading = false;
        let slice_end = io.log.slice_end();
        let mut name = Vec::new();
        while let Some(&(at, sequence)) = self.expiries.by_time.first()
            && at <= io.time.wall
        {
            if io.log.meter.has_reached(slice_end) {
                return SliceStatus::More;
            }
            io.log.meter.count(cost::STORE_MESSAGE);

            // The subject tells a queued message from a retained one.
            name.clear();
            if io.log.contains(sequence) {
                let Some((_, subject, _)) = io.log.sizes(sequence).next() else {
                    self.expiries.is_reading = true;
                    return scan_status.or(SliceStatus::Reading);
                };
                io.log.subject_name(subject, &mut name);
            }

            self.expiries.cancel(sequence);
            if let Some(subject) = name.strip_prefix(QUEUED) {
                self.remove_from_queues(patterns, sessions, failures, subject, sequence, io);
            } else if name.starts_with(RETAINED) {
                // Schedule a retry in case the message cannot be removed yet. Removing it cancels
                // the retry.
                self.expiries
                    .schedule(sequence, io.time.wall + RETRY_INTERVAL);
                let removal = Removal::Retained(name.clone(), sequence + 1);
                self.removals.push_back(removal);
            }
        }
        scan_status
    }

    fn remove_from_queues(
        &mut self,
        patterns: &Patterns,
        sessions: &mut SessionTable,
        failures: &mut Failures,
        subject: &[u8],
        sequence: Sequence,
        io: &Io<'_>,
    ) {
        for key in patterns.matching(subject, &io.log.meter) {
            io.log.meter.count(cost::NODE);
            let durable = sessions.durable_mut(key);
            if let Ok(index) = durable.queue.binary_search(&sequence) {
                let moved_bytes = index.min(durable.queue.len() - index) * size_of::<Sequence>();
                io.log
                    .meter
                    .count(moved_bytes / cost::COPIED_BYTES_PER_STEP);
                durable.queue.remove(index);
                durable.queue_bytes -= u64::from(self.refs[&sequence].bytes);
                self.queued -= 1;
                failures.add(StoreFailure::Expired.to_failure(subject));
                self.release(sequence);
            }
        }
    }
}
