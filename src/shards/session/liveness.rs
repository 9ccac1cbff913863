//! Pings, which detect dead peers and measure the round-trip time.

use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// How often the round trip is measured even on a busy connection.
const RTT_INTERVAL: Duration = Duration::from_secs(3600);
/// The value used for a round trip that is too short to measure (nats-server's `computeRTT`).
const MIN_RTT: Duration = Duration::from_nanos(1);
/// Delay of the first ping after `CONNECT`, which comes early to measure the round trip
/// (nats-server's `firstClientPingInterval`).
const FIRST_PING_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Liveness {
    received_at: MonoTime,
    /// `MonoTime::NEVER` until the session is open.
    ping_at: MonoTime,
    /// When the last ping was sent, if there was one.
    pinged_at: Option<MonoTime>,
    pings_out: u32,
}

/// What to do when a ping is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PingAction {
    /// The client was active recently.
    Skip,
    Send,
    /// Too many pings went unanswered.
    GiveUp,
}

/// The time between a message to the peer and its response.
pub(super) fn round_trip(sent_at: MonoTime, now: MonoTime) -> Duration {
    now.since(sent_at).max(MIN_RTT)
}

impl Liveness {
    pub(super) fn new(now: MonoTime) -> Liveness {
        Liveness {
            received_at: now,
            ping_at: MonoTime::NEVER,
            pinged_at: None,
            pings_out: 0,
        }
    }

    /// Starts the ping timer when the session opens. There is no early ping yet, because a client
    /// that has not sent `CONNECT` may accept nothing but the `PONG` for its own first `PING`.
    pub(super) fn open(&mut self, now: MonoTime, interval: Duration) {
        self.received_at = now;
        self.ping_at = now.after(interval);
    }

    pub(super) fn is_open(&self) -> bool {
        self.ping_at < MonoTime::NEVER
    }

    pub(super) fn ping_at(&self) -> MonoTime {
        self.ping_at
    }

    pub(super) fn unanswered_pings(&self) -> u32 {
        self.pings_out
    }

    /// Records that bytes were received.
    #[inline]
    pub(super) fn record_activity(&mut self, now: MonoTime) {
        self.received_at = now;
    }

    /// Schedules the early ping, once the client has been admitted.
    pub(super) fn schedule_first_ping(&mut self, now: MonoTime, interval: Duration) {
        self.ping_at = now.after(FIRST_PING_DELAY.min(interval));
    }

    /// Handles a `PONG`. Returns the round-trip time if it answers a ping.
    pub(super) fn handle_pong(&mut self, now: MonoTime) -> Option<Duration> {
        // A `PONG` without a ping measures nothing.
        if self.pings_out == 0 {
            return None;
        }
        self.pings_out = 0;
        let pinged_at = self.pinged_at?;

        // Reset the activity time, because a `PONG` does not count as activity. So a client that
        // only answers pings gets one in every interval (nats-server's `lastIn`).
        self.received_at = pinged_at;
        Some(round_trip(pinged_at, now))
    }

    /// Postpones the ping by one interval.
    pub(super) fn postpone_ping(&mut self, now: MonoTime, interval: Duration) {
        self.ping_at = now.after(interval);
    }

    /// Decides what to do when a ping is due. `active_at` is when the client last published or
    /// subscribed. At most `max_pings_out` pings may be outstanding.
    pub(super) fn next_ping(
        &mut self,
        active_at: MonoTime,
        now: MonoTime,
        interval: Duration,
        max_pings_out: u32,
    ) -> PingAction {
        self.postpone_ping(now, interval);

        let is_idle = now.since(self.received_at.max(active_at)) >= interval;
        let is_rtt_due = self.pinged_at.is_none_or(|at| now.since(at) > RTT_INTERVAL);
        if !is_idle && !is_rtt_due {
            return PingAction::Skip;
        }
        if self.pings_out >= max_pings_out {
            return PingAction::GiveUp;
        }

        self.pings_out += 1;
        self.pinged_at = Some(now);
        PingAction::Send
    }
}
