//! Pings: whether the peer is still there, and how long a message takes to it and back.

use std::time::Duration;
use trunkline_base::clock::Now;

/// How often the round trip is measured even on a busy connection.
const ROUND_TRIP_EVERY: Duration = Duration::from_secs(3600);
/// A round trip that was too short to measure counts as this (nats-server `computeRTT`).
const ROUND_TRIP_MIN: Duration = Duration::from_nanos(1);
/// The first ping after `CONNECT` comes early, to measure the round trip (nats-server
/// `firstClientPingInterval`).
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

/// What is to be done when a ping is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ping {
    /// The client has been heard lately.
    Skip,
    Send,
    /// The client has not answered for too long.
    GiveUp,
}

/// The time between a message to the peer and its answer.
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

    /// The session is open. A client that has not sent `CONNECT` yet may wait for the `PONG` of its
    /// own first `PING`, and take nothing else for it. So it gets no early ping.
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

    /// Bytes have come.
    #[inline]
    pub(super) fn hear(&mut self, now: Now) {
        self.heard_at = now;
    }

    /// The client has been let in: the early ping is due soon.
    pub(super) fn expect_first_ping(&mut self, now: Now, interval: Duration) {
        self.ping_at = now.after(FIRST_PING_AFTER.min(interval));
    }

    /// Says how long the round trip was, if the `PONG` answers a ping.
    pub(super) fn hear_pong(&mut self, now: Now) -> Option<Duration> {
        // A `PONG` without a ping measures nothing.
        let was_asked = std::mem::take(&mut self.pings_unanswered) > 0;
        let pinged_at = self.pinged_at.filter(|_| was_asked)?;
        // An answer is no sign of life of its own: a client that only answers gets a ping in each
        // interval (nats-server's `lastIn`).
        self.heard_at = pinged_at;
        Some(round_trip(pinged_at, now))
    }

    /// Puts the ping off for an interval.
    pub(super) fn put_off_ping(&mut self, now: Now, interval: Duration) {
        self.ping_at = now.after(interval);
    }

    /// A ping is due. `active_at` is when the client last published or subscribed, and so many
    /// pings may be without an answer.
    pub(super) fn next_ping(
        &mut self,
        active_at: Now,
        now: Now,
        interval: Duration,
        unanswered_max: u32,
    ) -> Ping {
        self.put_off_ping(now, interval);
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
