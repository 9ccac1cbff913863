//! Removes expired queued and retained messages, so that their space is freed even if no client
//! requests them.
//!
//! The log's index does not record expiry times, so after a start the session store reads the
//! existing messages in the background. In a large stream, it does so only when space runs short.
//!
//! Invariant: an unacknowledged message stays until it is acknowledged.

use super::{Messages, Removal};
use crate::call_context::{Io, SECOND};
use crate::failures::StoreFailure;
use crate::sessions::table::SessionTable;
use crate::store_protocol::stream_schema::{QUEUED, RETAINED};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use trunkline_base::budget::price;
use trunkline_jetstream::failures::Failures;
use trunkline_jetstream::patterns::Patterns;
use trunkline_jetstream::stream::Rest;
use trunkline_jetstream::stream::service::ServiceLog;
use trunkline_log::{Found, Log, Lookup, Sequence};
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

/// A stream up to this size is scanned right away.
const SMALL_BYTES: u64 = 64 << 20;
/// Retry interval for removing an expired retained message that awaits an acknowledgement.
const RETRY_AFTER: u64 = 10 * SECOND;
/// The estimated memory use of one scheduled expiry.
const ENTRY_BYTES: u64 = 64;

#[derive(Debug)]
pub(crate) struct Expiries {
    /// The scheduled expiries. Times are nanoseconds since the Unix epoch.
    by_time: BTreeSet<(u64, Sequence)>,
    by_sequence: BTreeMap<Sequence, u64>,
    /// The messages that have not been scanned for their expiry yet.
    unread: Range<Sequence>,
    /// The earliest expiry is waiting for a disk read, whose completion runs the session store
    /// again.
    is_reading: bool,
}

impl Expiries {
    pub(super) fn new(log: &Log) -> Expiries {
        Expiries {
            by_time: BTreeSet::new(),
            by_sequence: BTreeMap::new(),
            unread: 1..log.next_sequence(),
            is_reading: false,
        }
    }

    pub(crate) fn next(&self) -> Option<u64> {
        let first = self.by_time.first().filter(|_| !self.is_reading);
        first.map(|(at, _)| *at)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.by_time.len() as u64 * ENTRY_BYTES
    }

    /// Schedules the expiry of a message stored at `time`, if it has one.
    #[inline]
    pub(super) fn add(&mut self, sequence: Sequence, time: u64, expiry: Option<u32>) {
        if let Some(seconds) = expiry {
            self.plan(sequence, time.saturating_add(u64::from(seconds) * SECOND));
        }
    }

    fn plan(&mut self, sequence: Sequence, at: u64) {
        self.forget(sequence);
        self.by_sequence.insert(sequence, at);
        self.by_time.insert((at, sequence));
    }

    #[inline]
    pub(super) fn forget(&mut self, sequence: Sequence) {
        if let Some(at) = self.by_sequence.remove(&sequence) {
            self.by_time.remove(&(at, sequence));
        }
    }

    /// Runs one slice of the scan over the existing messages.
    fn read_some(&mut self, log: &mut ServiceLog<'_>) -> Rest {
        let slice = log.slice();
        while !self.unread.is_empty() {
            if log.meter.has_reached(slice) {
                return Rest::More;
            }
            let sequence = match log.next_with_headers(self.unread.start) {
                Found::Message(sequence) if sequence < self.unread.end => sequence,
                Found::More(from) => {
                    self.unread.start = from;
                    return Rest::of_search(log);
                }
                Found::Message(_) | Found::End => break,
            };
            let mut bytes = 0;
            match log.get(sequence) {
                Lookup::Reading => return Rest::Reading,
                Lookup::Ready(stored) => {
                    bytes = stored.headers().len() + stored.payload().len();
                    let expiry = Envelope::read(stored.headers()).expiry;
                    self.add(sequence, stored.time, expiry);
                }
                Lookup::Gone | Lookup::Damaged => {}
            }
            log.meter.count(price::STORED + bytes / price::COPIED);
            self.unread.start = sequence + 1;
        }
        self.unread = 0..0;
        Rest::Idle
    }
}

impl Messages {
    /// Processes one slice of the due expiries. The caller must run the resulting removals.
    pub(crate) fn expire_some(
        &mut self,
        patterns: &Patterns,
        sessions: &mut SessionTable,
        failures: &mut Failures,
        io: &mut Io<'_>,
    ) -> Rest {
        let rest = if io.log.bytes() <= SMALL_BYTES || io.room < io.log.bytes() {
            self.expiries.read_some(&mut io.log)
        } else {
            Rest::Idle
        };
        self.expiries.is_reading = false;
        let slice = io.log.slice();
        let mut name = Vec::new();
        while let Some(&(at, sequence)) = self.expiries.by_time.first()
            && at <= io.time.wall
        {
            if io.log.meter.has_reached(slice) {
                return Rest::More;
            }
            io.log.meter.count(price::STORED);
            name.clear();
            if io.log.contains(sequence) {
                let Some((_, subject, _)) = io.log.sizes(sequence).next() else {
                    self.expiries.is_reading = true;
                    return rest.or(Rest::Reading);
                };
                io.log.subject_name(subject, &mut name);
            }
            self.expiries.forget(sequence);
            if let Some(subject) = name.strip_prefix(QUEUED) {
                self.remove_from_queues(patterns, sessions, failures, subject, sequence, io);
            } else if name.starts_with(RETAINED) {
                // Schedule a retry in case the message cannot be removed yet. Removing it cancels
                // the retry.
                self.expiries.plan(sequence, io.time.wall + RETRY_AFTER);
                let removal = Removal::Retained(name.clone(), sequence + 1);
                self.removals.push_back(removal);
            }
        }
        rest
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
            io.log.meter.count(price::NODE);
            let durable = sessions[key].durable.as_mut();
            let durable = durable.expect("only durable sessions have patterns");
            if let Ok(place) = durable.queue.binary_search(&sequence) {
                let moved = place.min(durable.queue.len() - place) * size_of::<Sequence>();
                io.log.meter.count(moved / price::COPIED);
                durable.queue.remove(place);
                durable.queue_bytes -= u64::from(self.needed[&sequence].bytes);
                self.queued -= 1;
                failures.add(StoreFailure::Expired.of(subject));
                self.release(sequence);
            }
        }
    }
}
