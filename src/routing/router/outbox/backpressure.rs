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
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::Slot;
use trunkline_base::limits::{
    BYTES_PER_PAUSE_CREDIT, PAUSED_PUBLISHERS_MAX, PUBLISHER_PAUSE, STALL_BYTES_PER_MILLI,
    STALL_MILLIS_MAX,
};

/// A connection that has accepted no bytes for this long is stuck.
pub(super) const STUCK_TIMEOUT: Duration = Duration::from_millis(250);

impl Outboxes {
    /// Slows a publisher that fills an outbox above its share (the size at which backpressure
    /// starts).
    #[cold]
    #[inline(never)]
    pub(in crate::router) fn apply_backpressure(&mut self, slot: Slot, publisher: Sender) {
        if self.schedule_lossy_backlog(slot, publisher) {
            return;
        }
        let may_pause = self.limits.may_stall_publishers && publisher.connection().is_some();
        if !may_pause
            || self.pause_while_behind(slot, publisher)
            || self.pauses.iter().any(|(paused, _)| *paused == publisher)
        {
            return;
        }
        let share = self.share;
        let nearly_full_bytes = self.limits.pending / 4 * 3;
        let now = self.now;
        let outbox = &mut self.slots[slot.index()];
        let is_nearly_full = outbox.pending + outbox.window_bytes > nearly_full_bytes;
        let pause = if is_nearly_full && now.since(outbox.progress_at) < STUCK_TIMEOUT {
            outbox.resume_below = nearly_full_bytes - share / 2;
            outbox.proportional_pause(now)
        } else if outbox.credit >= BYTES_PER_PAUSE_CREDIT {
            outbox.resume_below = share / 2;
            Pause::Short
        } else {
            return;
        };
        // Publishers that are paused within the same pause period cost credit only once.
        let started_at = match outbox.last_pause {
            Some((started_at, _)) if now.since(started_at) < PUBLISHER_PAUSE => started_at,
            _ => {
                outbox.credit = outbox.credit.saturating_sub(BYTES_PER_PAUSE_CREDIT);
                now
            }
        };
        outbox.last_pause = Some((started_at, outbox.traffic.bytes));
        self.pauses.push_back((publisher, pause));
        if outbox.paused_publishers.len() < PAUSED_PUBLISHERS_MAX
            && !outbox.paused_publishers.contains(&publisher)
        {
            outbox.paused_publishers.push(publisher);
        }
    }
}

impl Outbox {
    /// A pause proportional to the bytes added since the last one, so a publisher that adds little
    /// hardly waits.
    fn proportional_pause(&self, now: MonoTime) -> Pause {
        let last_pause = self
            .last_pause
            .filter(|(at, _)| now.since(*at) < STUCK_TIMEOUT);
        let added_bytes =
            last_pause.map_or(0, |(_, bytes)| self.traffic.bytes.saturating_sub(bytes));
        match u8::try_from(added_bytes / STALL_BYTES_PER_MILLI) {
            Ok(0 | 1) => Pause::Short,
            millis => Pause::Stall(millis.unwrap_or(u8::MAX).min(STALL_MILLIS_MAX)),
        }
    }
}
