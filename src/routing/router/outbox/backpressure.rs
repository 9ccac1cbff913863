//! Backpressure: when an outbox (a connection's output buffer) pauses the publishers that fill it,
//! and for how long. *Off the hot path.*
//!
//! A fast publisher must not run megabytes ahead of a consumer that keeps up on average, but a
//! consumer that does not keep up must not stall its publishers. So each pause costs credit, and
//! only draining earns credit.
//!
//! Above three quarters of the outbox's limit, which is nats-server's threshold, pauses cost no
//! credit and are proportional to the incoming bytes. A stuck connection gets no such pauses, and
//! is soon closed.

use super::{Outbox, Outboxes};
use crate::lanes::{Pause, Sender};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::Slot;
use trunkline_base::limits::{
    PAUSE, PAUSE_EARNED_BY_BYTES, PAUSED_PUBLISHERS_MAX, STALL_BYTES_PER_MILLI, STALL_MILLIS_MAX,
};

/// A connection that has accepted no bytes for this long is stuck.
pub(super) const STUCK_AFTER: Duration = Duration::from_millis(250);

impl Outboxes {
    /// Slows a publisher that fills an outbox above its share (the size at which backpressure
    /// starts).
    #[cold]
    #[inline(never)]
    pub(in crate::router) fn over_share(&mut self, slot: Slot, publisher: Sender) {
        if self.wants_lossy_backlog(slot, publisher) {
            return;
        }
        let may_pause = self.limits.stall && publisher.connection().is_some();
        if !may_pause
            || self.pause_while_behind(slot, publisher)
            || self.pauses.iter().any(|(paused, _)| *paused == publisher)
        {
            return;
        }
        let share = self.share;
        let nearly_full = self.limits.pending / 4 * 3;
        let now = self.now;
        let outbox = &mut self.boxes[slot.index()];
        let is_nearly_full = outbox.pending + outbox.held > nearly_full;
        let pause = if is_nearly_full && now.since(outbox.progress) < STUCK_AFTER {
            outbox.resume_below = nearly_full - share / 2;
            outbox.stall(now)
        } else if outbox.credit >= PAUSE_EARNED_BY_BYTES {
            outbox.resume_below = share / 2;
            Pause::Short
        } else {
            return;
        };
        // Publishers that are paused within the same pause period cost credit only once.
        let began = match outbox.paused_at {
            Some((began, _)) if now.since(began) < PAUSE => began,
            _ => {
                outbox.credit = outbox.credit.saturating_sub(PAUSE_EARNED_BY_BYTES);
                now
            }
        };
        outbox.paused_at = Some((began, outbox.traffic.bytes));
        self.pauses.push_back((publisher, pause));
        if outbox.feeders.len() < PAUSED_PUBLISHERS_MAX && !outbox.feeders.contains(&publisher) {
            outbox.feeders.push(publisher);
        }
    }
}

impl Outbox {
    /// A pause proportional to the bytes added since the last one, so a publisher that adds little
    /// hardly waits.
    fn stall(&self, now: Now) -> Pause {
        let recent = self
            .paused_at
            .filter(|(at, _)| now.since(*at) < STUCK_AFTER);
        let added = recent.map_or(0, |(_, bytes)| self.traffic.bytes.saturating_sub(bytes));
        match u8::try_from(added / STALL_BYTES_PER_MILLI) {
            Ok(0 | 1) => Pause::Short,
            millis => Pause::Stall(millis.unwrap_or(u8::MAX).min(STALL_MILLIS_MAX)),
        }
    }
}
