//! A link's `PING`s, which detect a silent server and confirm that it has read everything sent so
//! far.
//!
//! A **flush** takes two round trips. The first `PONG` is handled after the shard has read its
//! queues from the other shards, so by then the link has announced every subscription that any
//! shard had when the flush began.
//!
//! Routes and gateways ping every 5 seconds by default. A link that still carries data stays open,
//! even if its pings are queued behind the backlog.

use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// The kernel's view of a link's TCP send queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SendQueue {
    /// Total bytes that the peer has acknowledged.
    pub acked: u64,
    /// Bytes not yet sent, because the network or the remote server accepts no more.
    pub unsent: u32,
    /// Time since the last packet from the peer.
    pub silence: Duration,
    /// The kernel has retransmitted a packet, and is still waiting for the acknowledgement. A zero
    /// window whose probes are answered does not count.
    pub is_unacked: bool,
}

#[derive(Debug)]
pub(super) struct Pings {
    /// The last measurement.
    send_queue: SendQueue,
    pub(super) next_at: MonoTime,
    /// When the oldest unanswered `PING` was sent.
    pub(super) sent_at: Option<MonoTime>,
    /// Number of pings that were due since the last byte was received.
    pub(super) pings_out: u32,
    sent: u64,
    pub(super) pongs: u64,
    /// The numbers of flush round trips requested and completed.
    trips_requested: u64,
    pub(super) trips_done: u64,
    /// The number of the `PING` whose flush round trip is in flight.
    flush_ping: Option<u64>,
}

impl Pings {
    /// `has_pinged` is set if this server dialled the route, and so already sent one `PING` in the
    /// handshake.
    pub(super) fn new(has_pinged: bool, first_at: MonoTime) -> Pings {
        Pings {
            send_queue: SendQueue::default(),
            next_at: first_at,
            sent_at: None,
            pings_out: 0,
            sent: u64::from(has_pinged),
            pongs: 0,
            trips_requested: 0,
            trips_done: 0,
            flush_ping: None,
        }
    }

    /// Returns whether a backlog made progress since the last measurement. Progress counts as a
    /// sign of life, because the `PING`s are queued behind the backlog and cannot be answered yet.
    /// Without a backlog, acknowledged bytes prove nothing, since the kernel of a stopped process
    /// acknowledges them too.
    pub(super) fn handle_send_queue(&mut self, queue: SendQueue) -> bool {
        let previous = std::mem::replace(&mut self.send_queue, queue);
        let has_progressed = previous.unsent > 0 && queue.acked > previous.acked;
        if has_progressed {
            self.pings_out = 0;
        }
        has_progressed
    }

    pub(super) fn record_ping(&mut self, now: MonoTime) {
        self.sent += 1;
        self.sent_at.get_or_insert(now);
    }

    /// Returns whether the `PONG` answers a `PING`.
    pub(super) fn record_pong(&mut self) -> bool {
        let is_response = self.pongs < self.sent;
        self.pongs += u64::from(is_response);

        if self.flush_ping == Some(self.pongs) {
            self.flush_ping = None;
            self.trips_done += 1;
        }
        is_response
    }

    /// Starts a flush, which is complete when `trips_done` reaches the returned value.
    pub(super) fn flush(&mut self) -> u64 {
        // A round trip that is already in flight began too early, so it does not count as one of
        // the two.
        self.trips_requested = self.trips_done + u64::from(self.flush_ping.is_some()) + 2;
        self.trips_requested
    }

    /// Starts the next flush round trip if one is due. Returns `true` if the caller must now send a
    /// `PING`.
    pub(super) fn start_trip(&mut self) -> bool {
        let should_ping = self.flush_ping.is_none() && self.trips_done < self.trips_requested;
        if should_ping {
            self.flush_ping = Some(self.sent + 1);
        }
        should_ping
    }
}
