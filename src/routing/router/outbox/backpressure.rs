//! Backpressure: when an outbox (a connection's output buffer) pauses the publishers that fill it,
//! and for how long. *Off the hot path.*
//!
//! A fast publisher must not run megabytes ahead of a consumer that keeps up on average, but a
//! consumer that does not keep up must not stall its publishers. So each pause costs credit, and
//! only draining earns credit.
//!
//! Above three quarters of the outbox's limit, which is nats-server's threshold, the outbox also
//! *stalls* its publishers: these pauses need no credit, and are proportional to the incoming
//! bytes. A stuck connection gets no stalls, and is soon closed. Nor does a subscriber whose stalls
//! delay others (see `stalls`).

use super::{Outbox, Outboxes};
use crate::lanes::{Origin, Pause, Sender};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::Slot;
use trunkline_base::limits::{
    BYTES_PER_PAUSE_CREDIT, PAUSED_PUBLISHERS_MAX, PUBLISHER_PAUSE, STALL_BYTES_PER_MILLI,
    STALL_MILLIS_MAX,
};

/// A connection that has accepted no bytes for this long is stuck.
pub(super) const STUCK_TIMEOUT: Duration = Duration::from_millis(250);

/// The last time that an outbox paused a publisher.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastPause {
    /// The start of the pause period.
    started_at: MonoTime,
    /// The bytes that had been delivered to the outbox.
    delivered_bytes: u64,
}

impl Outboxes {
    /// Slows a publisher that fills a subscriber's outbox above its share (the size at which
    /// backpressure starts).
    #[cold]
    #[inline(never)]
    pub(in crate::router) fn apply_backpressure(&mut self, slot: Slot, publisher: Sender) {
        // A stream sends what its consumers' clients have asked for, so it has no pace to keep.
        let stall = match publisher.origin() {
            Origin::Client => Pause::SubscriberStall,
            Origin::Link | Origin::Stream | Origin::Server | Origin::Response => Pause::Stall,
        };
        self.slow_publisher(slot, publisher, stall);
    }

    /// Like [`Outboxes::apply_backpressure`], for the outbox of a link. Its stalls cannot be
    /// overruled, because all subscribers behind the link would lose messages.
    #[cold]
    #[inline(never)]
    pub(in crate::router) fn apply_link_backpressure(&mut self, slot: Slot, publisher: Sender) {
        self.slow_publisher(slot, publisher, Pause::Stall);
    }

    fn slow_publisher(&mut self, slot: Slot, publisher: Sender, stall: fn(u8) -> Pause) {
        let outbox = &self.slots[slot.index()];
        let waiting_bytes = outbox.pending + outbox.window_bytes;
        self.answer_probe(slot, publisher, waiting_bytes);
        if waiting_bytes <= self.share || self.schedule_lossy_backlog(slot, publisher) {
            return;
        }

        let may_pause = self.limits.may_stall_publishers && publisher.connection().is_some();
        if !may_pause
            || self.pause_while_behind(slot, publisher)
            || self.is_pause_requested(publisher)
        {
            return;
        }

        let nearly_full_bytes = self.limits.pending / 4 * 3;
        let now = self.now;
        let outbox = &mut self.slots[slot.index()];
        let has_credit = outbox.credit >= BYTES_PER_PAUSE_CREDIT;
        let may_stall =
            waiting_bytes > nearly_full_bytes && now.since(outbox.progress_at) < STUCK_TIMEOUT;
        if !has_credit && !may_stall {
            return;
        }

        // The pause that the outbox has paid for remains if its stall is ignored.
        if has_credit {
            outbox.resume_below = self.share / 2;
            self.pauses.push_back((publisher, Pause::Short));
        }
        if may_stall {
            outbox.resume_below = nearly_full_bytes - self.share / 2;
            let pause = stall(outbox.stall_millis(now));
            self.pauses.push_back((publisher, pause));
        }
        outbox.record_pause(publisher, now);
    }

    fn is_pause_requested(&self, publisher: Sender) -> bool {
        self.pauses
            .iter()
            .any(|(paused, pause)| *paused == publisher && *pause != Pause::Objection)
    }
}

impl Outbox {
    /// The length of a stall. It is proportional to the bytes added since the last pause, so a
    /// publisher that adds little hardly waits.
    fn stall_millis(&self, now: MonoTime) -> u8 {
        let added_bytes = match self.last_pause {
            Some(last) if now.since(last.started_at) < STUCK_TIMEOUT => {
                self.traffic.bytes.saturating_sub(last.delivered_bytes)
            }
            _ => 0,
        };
        let millis = u8::try_from(added_bytes / STALL_BYTES_PER_MILLI).unwrap_or(u8::MAX);
        millis.clamp(1, STALL_MILLIS_MAX)
    }

    fn record_pause(&mut self, publisher: Sender, now: MonoTime) {
        // Publishers that are paused within the same pause period cost credit only once.
        let started_at = match self.last_pause {
            Some(last) if now.since(last.started_at) < PUBLISHER_PAUSE => last.started_at,
            _ => {
                self.credit = self.credit.saturating_sub(BYTES_PER_PAUSE_CREDIT);
                now
            }
        };
        self.last_pause = Some(LastPause {
            started_at,
            delivered_bytes: self.traffic.bytes,
        });

        if self.paused_publishers.len() < PAUSED_PUBLISHERS_MAX
            && !self.paused_publishers.contains(&publisher)
        {
            self.paused_publishers.push(publisher);
        }
    }
}
