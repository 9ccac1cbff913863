//! Pings, which detect dead peers and measure the round-trip time.

use std::time::Duration;
use trunkline_base::clock::Now;

/// How often the round trip is measured even on a busy connection.
const ROUND_TRIP_EVERY: Duration = Duration::from_secs(3600);
/// The value used for a round trip that is too short to measure (nats-server's `computeRTT`).
const ROUND_TRIP_MIN: Duration = Duration::from_nanos(1);
/// Delay of the first ping after `CONNECT`, which comes early to measure the round trip
/// (nats-server's `firstClientPingInterval`).
const FIRST_PING_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Liveness {
    heard_at: Now,
    /// `Now::NEVER` until the session is open.
    ping_at: Now,
    /// When the last ping was sent, if there was one.
    pinged_at: Option<Now>,
    pings_unanswered: u32,
}

/// What to do when a ping is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ping {
    /// The client was active recently.
    Skip,
    Send,
    /// Too many pings went unanswered.
    GiveUp,
}

/// The time between a message to the peer and its response.
pub(super) fn round_trip(asked_at: Now, now: Now) -> Duration {
    now.since(asked_at).max(ROUND_TRIP_MIN)
}

impl Liveness {
    pub(super) fn new(now: Now) -> Liveness {
        Liveness {
            heard_at: now,
            ping_at: Now::NEVER,
            pinged_at: None,
            pings_unanswered: 0,
        }
    }

    /// Starts the ping timer when the session opens. There is no early ping yet, because a client
    /// that has not sent `CONNECT` may accept nothing but the `PONG` for its own first `PING`.
    pub(super) fn open(&mut self, now: Now, interval: Duration) {
        self.heard_at = now;
        self.ping_at = now.after(interval);
    }

    pub(super) fn is_open(&self) -> bool {
        self.ping_at < Now::NEVER
    }

    pub(super) fn ping_at(&self) -> Now {
        self.ping_at
    }

    /// Records that bytes were received.
    #[inline]
    pub(super) fn hear(&mut self, now: Now) {
        self.heard_at = now;
    }

    /// Schedules the early ping, once the client has been admitted.
    pub(super) fn expect_first_ping(&mut self, now: Now, interval: Duration) {
        self.ping_at = now.after(FIRST_PING_AFTER.min(interval));
    }

    /// Handles a `PONG`. Returns the round-trip time if it answers a ping.
    pub(super) fn handle_pong(&mut self, now: Now) -> Option<Duration> {
        // A `PONG` without a ping measures nothing.
        let was_asked = std::mem::take(&mut self.pings_unanswered) > 0;
        let pinged_at = self.pinged_at.filter(|_| was_asked)?;
        // Reset the activity time, because a `PONG` does not count as activity. So a client that
        // only answers pings gets one in every interval (nats-server's `lastIn`).
        self.heard_at = pinged_at;
        Some(round_trip(pinged_at, now))
    }

    /// Postpones the ping by one interval.
    pub(super) fn postpone_ping(&mut self, now: Now, interval: Duration) {
        self.ping_at = now.after(interval);
    }

    /// Decides what to do when a ping is due. `active_at` is when the client last published or
    /// subscribed. At most `max_pings_out` pings may be outstanding.
    pub(super) fn next_ping(
        &mut self,
        active_at: Now,
        now: Now,
        interval: Duration,
        unanswered_max: u32,
    ) -> Ping {
        self.postpone_ping(now, interval);
        let heard_at = self.heard_at.max(active_at);
        let is_quiet = now.since(heard_at) >= interval;
        let measure = |at| now.since(at) > ROUND_TRIP_EVERY;
        if !is_quiet && !self.pinged_at.is_none_or(measure) {
            return Ping::Skip;
        }
        if self.pings_unanswered >= unanswered_max {
            return Ping::GiveUp;
        }
        self.pings_unanswered += 1;
        self.pinged_at = Some(now);
        Ping::Send
    }
}
