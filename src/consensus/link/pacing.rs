//! Limits the bytes that a replica link (a connection between shards of two servers) has in flight.
//! *Hot path.*
//!
//! The limit is the amount that the link recently delivered in one *period*: 1.5 round trips plus
//! [`TARGET_DELAY`]. A link with spare bandwidth therefore raises its limit in every period, while
//! on a saturated link, the bytes in flight delay a vote by little more than [`TARGET_DELAY`].
//!
//! The round-trip time is measured only while frames are queued, and only after the bytes in flight
//! have drained. Otherwise the link would mistake its own backlog for latency.

use super::{ACK_BYTES, Malformed};
use std::time::Duration;
use trunkline_base::clock::MonoTime;

#[derive(Debug)]
pub(super) struct Pacing {
    /// Total bytes sent and acknowledged since the link was opened.
    pub(super) sent: u64,
    acked: u64,
    /// When part of a backlog was last acknowledged. Heartbeats alone do not count as a backlog.
    pub(super) last_progress_at: MonoTime,
    limit: u64,
    period: Duration,
    /// The start of the current period, and the bytes acknowledged during it.
    period_start: MonoTime,
    acked_in_period: u64,
    /// Whether the limit delayed a frame in the current period.
    was_limited: bool,
    /// The latest round-trip samples. The minimum is used, because other traffic may have congested
    /// the network.
    round_trips: [Duration; 6],
    probe: Probe,
}

#[derive(Clone, Copy, Debug)]
enum Probe {
    DueAt(MonoTime),
    /// Queued frames are held back until the bytes up to this offset have arrived.
    Draining(u64),
    SentAt(MonoTime),
}

const TARGET_DELAY: Duration = Duration::from_millis(50);
const ROUND_TRIP_MAX: Duration = Duration::from_millis(300);
const LIMIT_MIN: u64 = 4 * ACK_BYTES;
const LIMIT_MAX: u64 = 64 << 20;
/// Interval between probes, in round trips. Each probe leaves the link idle for one round trip.
const ROUND_TRIPS_PER_PROBE: u32 = 32;
const PROBE_INTERVAL_MIN: Duration = Duration::from_secs(1);

impl Pacing {
    pub(super) fn new(round_trip: Duration, now: MonoTime) -> Pacing {
        let round_trip = round_trip.min(ROUND_TRIP_MAX);
        Pacing {
            sent: 0,
            acked: 0,
            last_progress_at: MonoTime::ZERO,
            limit: LIMIT_MIN,
            period: period_for(round_trip),
            period_start: now,
            acked_in_period: 0,
            was_limited: false,
            round_trips: [round_trip; 6],
            probe: Probe::DueAt(now),
        }
    }

    /// Returns whether more entries may be sent. The caller must have some to send, because
    /// reaching the limit here counts as a delayed frame.
    #[inline]
    pub(super) fn poll_capacity(&mut self, now: MonoTime) -> bool {
        let in_flight = self.sent - self.acked;
        if in_flight >= LIMIT_MIN {
            self.end_period_if_due(now);
            self.was_limited |= in_flight >= self.limit;
        }
        in_flight < self.limit && !matches!(self.probe, Probe::Draining(_))
    }

    pub(super) fn handle_ack(&mut self, total: u64, now: MonoTime) -> Result<(), Malformed> {
        if !(self.acked..=self.sent).contains(&total) {
            return Err(Malformed);
        }

        if total > self.acked && self.sent - self.acked >= ACK_BYTES {
            self.last_progress_at = now;
        }

        self.acked_in_period += total - self.acked;
        self.acked = total;
        self.end_period_if_due(now);
        self.limit = self.limit.max(self.acked_in_period).min(LIMIT_MAX);
        Ok(())
    }

    fn end_period_if_due(&mut self, now: MonoTime) {
        let elapsed = now.since(self.period_start).as_nanos();
        let period = self.period.as_nanos();
        if elapsed < period {
            return;
        }

        // Scale the acknowledged bytes to exactly one period, because more time may have passed.
        let scaled = u128::from(self.acked_in_period) * period / elapsed;
        let delivered = u64::try_from(scaled).unwrap_or(LIMIT_MAX);

        // A limit that was not reached says little about the link, so it decays more slowly.
        let decay_divisor = if self.was_limited { 2 } else { 8 };
        for _ in 0..(elapsed / period).min(64) {
            self.limit -= self.limit / decay_divisor;
        }
        self.limit = self.limit.max(delivered).clamp(LIMIT_MIN, LIMIT_MAX);

        self.period_start = now;
        self.acked_in_period = 0;
        self.was_limited = false;
    }

    /// Returns whether to send a timed probe now.
    pub(super) fn poll_probe(&mut self, now: MonoTime) -> bool {
        let end = match self.probe {
            Probe::DueAt(at) if at <= now => self.sent,
            Probe::Draining(end) => end,
            Probe::DueAt(_) | Probe::SentAt(_) => return false,
        };

        // The peer may leave up to `ACK_BYTES` unacknowledged, so that much counts as drained.
        let is_drained = end < self.acked + ACK_BYTES;
        self.probe = if is_drained {
            Probe::SentAt(now)
        } else {
            Probe::Draining(end)
        };
        is_drained
    }

    pub(super) fn handle_echo(&mut self, now: MonoTime) {
        let Probe::SentAt(at) = self.probe else {
            return;
        };

        self.round_trips.rotate_right(1);
        self.round_trips[0] = now.since(at);
        let round_trip = self.round_trips.into_iter().fold(ROUND_TRIP_MAX, Ord::min);

        self.period = period_for(round_trip);
        let interval = PROBE_INTERVAL_MIN.max(round_trip * ROUND_TRIPS_PER_PROBE);
        self.probe = Probe::DueAt(now.after(interval));
    }
}

fn period_for(round_trip: Duration) -> Duration {
    round_trip * 3 / 2 + TARGET_DELAY
}
