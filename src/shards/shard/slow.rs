//! Detects, logs, closes and remembers slow consumers. *Off the hot path.*
//!
//! The first log line matches nats-server's. A second one describes what dominated the pending
//! bytes. It is sampled from the outbox (the connection's unsent bytes), so deliveries need not
//! record anything.

use super::sessions::Sessions;
use crate::session::close::CloseReason;
use crate::session::role::CloseInfo;
use crate::session::slow_consumer::SlowConsumer;
use std::collections::VecDeque;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::Slot;
use trunkline_base::log::Level;
use trunkline_configuration::config::duration::GoDuration;
use trunkline_routing::router::{BacklogLimits, BacklogProgress};

/// Maximum number of slow consumers that a shard remembers.
const MAX_RECENT: usize = 64;

/// The bytes that an outbox may always hold in addition to one maximum-size message, however short
/// memory is.
const MIN_PENDING_BYTES: usize = 1 << 20;

/// The most recently closed slow consumers, oldest first.
pub(super) type SlowConsumers = VecDeque<SlowConsumer>;

impl Sessions {
    /// Closes connections whose batch in flight has made no progress for the write deadline.
    /// Returns when to check again, or `None` if nothing is in flight.
    pub(super) fn close_stuck(&mut self) -> Option<MonoTime> {
        // Recount first: backlogs that have drained here free memory for the outboxes of other
        // shards.
        self.enforce_backlog_limit();
        let mut any_in_flight = false;
        let mut stuck = Vec::new();
        for slot in (0..self.slots.bound()).map(Slot) {
            let Some(since) = self.router.outboxes.stuck_since(slot) else {
                continue;
            };
            any_in_flight = true;
            if let Some(link) = self.router.links.get(slot) {
                self.requests.send_queue_probes.push(link.id);
            }
            let session = self.slots.in_slot(slot);
            let deadline = session.and_then(|session| session.write_deadline(&self.settings));
            if let Some(deadline) = deadline.filter(|deadline| self.now.since(since) >= *deadline) {
                stuck.push((slot, deadline));
            }
        }
        for (slot, deadline) in stuck {
            let (chunks, bytes) = self.router.outboxes.backlog(slot);
            let text = format!(
                "Slow Consumer Detected: WriteDeadline of {} exceeded with {chunks} chunks of {bytes} total bytes.",
                GoDuration(deadline)
            );
            let is_client = self.slots.client_in(slot).is_some();
            self.history.counters.slow_consumers_deadline += u64::from(is_client);
            self.close_slow(slot, &text, CloseReason::SlowConsumerWriteDeadline);
            if self.router.is_spent() {
                return Some(self.now);
            }
        }
        // Check eight times per write deadline.
        any_in_flight.then(|| self.now.after(self.settings.min_write_deadline() / 8))
    }

    /// Keeps the outboxes within their share of `memory_limit`.
    #[cold]
    pub(super) fn enforce_backlog_limit(&mut self) {
        let settings = &self.settings;
        let slots = &self.slots;
        let limits = BacklogLimits {
            total: settings.options.backlogs_max(),
            shards: self.router.lanes.peers().count() as u64 + 1,
            pending_min: settings.payload_max + MIN_PENDING_BYTES,
            pending_max: settings.outbox.pending,
        };
        let is_client = |slot| slots.client_in(slot).is_some();
        let outboxes = &mut self.router.outboxes;
        outboxes.count_backlogs(limits, &settings.totals.outbox_bytes, is_client);
    }

    /// Closes connections whose pending bytes exceed the limit, handling at least one. One message
    /// can overflow thousands of outboxes, so those beyond the work budget are left to a background
    /// job.
    pub(super) fn close_overflowed(&mut self) {
        // Publishing the event for one closed connection may overflow another outbox.
        while let Some(slot) = self.router.outboxes.next_overflowed() {
            if let Some(progress) = self.router.outboxes.move_to_lossy_backlog(slot) {
                self.record_drops(slot, progress);
                if self.router.is_spent() {
                    return;
                }
                continue;
            }
            let max = self.settings.outbox.pending;
            let is_client = self.slots.client_in(slot).is_some();
            let text = match self.router.outboxes.pending(slot) {
                pending if is_client && pending <= max => format!(
                    "Slow Consumer Detected: memory_limit leaves no space for {pending} pending \
                     bytes"
                ),
                _ => format!("Slow Consumer Detected: MaxPending of {max} Exceeded"),
            };
            self.history.counters.slow_consumers_pending += u64::from(is_client);
            self.close_slow(slot, &text, CloseReason::SlowConsumerPendingBytes);
            if self.router.is_spent() {
                return;
            }
        }
    }

    /// Counts the messages that a slow consumer lost under a policy that keeps it connected.
    fn record_drops(&mut self, slot: Slot, progress: BacklogProgress) {
        self.router.charge(cost::OPERATION + progress.steps);
        self.router.counters.dropped_slow += progress.dropped;
        let is_first_drop = self.router.outboxes.dropped(slot) == progress.dropped;
        if let Some(client) = self
            .slots
            .client_in(slot)
            .filter(|_| progress.dropped > 0 && is_first_drop)
        {
            let line =
                client.log_line("Not keeping up, so its slow consumer policy is dropping messages");
            self.log.add(Level::Warn, line);
        }
    }

    fn close_slow(&mut self, slot: Slot, text: &str, reason: CloseReason) {
        let id = self.slots.id_of(slot);
        let free_cost = self.router.outboxes.pending(slot) / cost::FREED_BYTES;
        self.router.charge(cost::SLOW_CONSUMER + free_cost);
        let Some(client) = self.slots.client(id) else {
            self.close(id, reason);
            return;
        };
        let slow = SlowConsumer::new(client, reason, self.now, &self.router);
        let account = self.settings.accounts.name(slow.account);
        for line in [text, &slow.log_text(account)] {
            self.log.add(Level::Info, client.log_line(line));
        }
        let close_info = CloseInfo {
            reason,
            slow_consumer: Some(&slow),
        };
        self.close_with(id, close_info);
        let recent = &mut self.history.slow_consumers;
        if recent.len() >= MAX_RECENT {
            recent.pop_front();
        }
        recent.push_back(slow);
    }
}
