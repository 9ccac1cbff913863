//! Detects, logs, closes and remembers slow consumers. *Off the hot path.*
//!
//! The first log line matches nats-server's. A second one describes what dominated the pending
//! bytes. It is sampled from the outbox (the connection's unsent bytes), so deliveries need not
//! record anything.

use super::common::Common;
use super::connections::Connections;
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

/// When to check for stuck sends next: eight times per write deadline.
pub(super) fn next_stuck_check(common: &Common) -> MonoTime {
    common.now.after(common.settings.min_write_deadline() / 8)
}

impl Connections {
    /// Closes connections whose batch in flight has made no progress for the write deadline.
    /// Returns when to check again, or `None` if nothing is in flight.
    pub(super) fn close_stuck(&mut self, common: &mut Common) -> Option<MonoTime> {
        // Recount first: backlogs that have drained here free memory for the outboxes of other
        // shards.
        self.enforce_backlog_limit(common);

        let mut any_in_flight = false;
        let mut stuck = Vec::new();
        for slot in (0..common.slots.bound()).map(Slot) {
            let Some(since) = common.router.outboxes.stuck_since(slot) else {
                continue;
            };
            any_in_flight = true;
            if let Some(link) = common.router.links.get(slot) {
                common.requests.send_queue_probes.push(link.id);
            }
            if let Some(session) = self.sessions.in_slot(slot)
                && let Some(deadline) = session.write_deadline(&common.settings)
                && common.now.since(since) >= deadline
            {
                stuck.push((slot, deadline));
            }
        }

        for (slot, deadline) in stuck {
            let (chunks, bytes) = common.router.outboxes.backlog(slot);
            let text = format!(
                "Slow Consumer Detected: WriteDeadline of {} exceeded with {chunks} chunks of {bytes} total bytes.",
                GoDuration(deadline)
            );
            let is_client = self.sessions.client_in(slot).is_some();
            self.history.counters.slow_consumers_deadline += u64::from(is_client);
            self.close_slow(common, slot, &text, CloseReason::SlowConsumerWriteDeadline);
            if common.router.is_spent() {
                return Some(common.now);
            }
        }
        any_in_flight.then(|| next_stuck_check(common))
    }

    /// Keeps the outboxes within their share of `memory_limit`.
    #[cold]
    pub(super) fn enforce_backlog_limit(&self, common: &mut Common) {
        let settings = &common.settings;
        let limits = BacklogLimits {
            total: settings.options.backlogs_max(),
            shards: common.router.lanes.shard_count() as u64,
            pending_min: settings.payload_max + MIN_PENDING_BYTES,
            pending_max: settings.outbox.pending,
        };
        let outboxes = &mut common.router.outboxes;
        outboxes.count_backlogs(limits, &settings.totals.outbox_bytes, |slot| {
            self.sessions.client_in(slot).is_some()
        });
    }

    /// Closes connections whose pending bytes exceed the limit, handling at least one. One message
    /// can overflow thousands of outboxes, so those beyond the work budget are left to a background
    /// job.
    pub(super) fn close_overflowed(&mut self, common: &mut Common) {
        // Publishing the event for one closed connection may overflow another outbox.
        while let Some(slot) = common.router.outboxes.next_overflowed() {
            match common.router.outboxes.move_to_lossy_backlog(slot) {
                Some(progress) => self.record_drops(common, slot, progress),
                None => self.close_over_pending_limit(common, slot),
            }
            if common.router.is_spent() {
                return;
            }
        }
    }

    /// Counts the messages that a slow consumer lost under a policy that keeps it connected.
    fn record_drops(&self, common: &mut Common, slot: Slot, progress: BacklogProgress) {
        let router = &mut common.router;
        router.charge(cost::OPERATION + progress.steps);
        router.counters.dropped_slow += progress.dropped;

        let is_first_drop =
            progress.dropped > 0 && router.outboxes.dropped(slot) == progress.dropped;
        if is_first_drop && let Some(client) = self.sessions.client_in(slot) {
            let text = "Not keeping up, so its slow consumer policy is dropping messages";
            common.log.add(Level::Warn, client.log_line(text));
        }
    }

    fn close_over_pending_limit(&mut self, common: &mut Common, slot: Slot) {
        let max = common.settings.outbox.pending;
        let pending = common.router.outboxes.pending(slot);
        let is_client = self.sessions.client_in(slot).is_some();
        let text = if is_client && pending <= max {
            format!(
                "Slow Consumer Detected: memory_limit leaves no space for {pending} pending bytes"
            )
        } else {
            format!("Slow Consumer Detected: MaxPending of {max} Exceeded")
        };

        self.history.counters.slow_consumers_pending += u64::from(is_client);
        self.close_slow(common, slot, &text, CloseReason::SlowConsumerPendingBytes);
    }

    fn close_slow(&mut self, common: &mut Common, slot: Slot, text: &str, reason: CloseReason) {
        let id = common.slots.id_of(slot);
        let free_cost = common.router.outboxes.pending(slot) / cost::FREED_BYTES;
        common.router.charge(cost::SLOW_CONSUMER + free_cost);
        let Some(client) = self.sessions.client(id) else {
            return self.close(common, id, reason);
        };

        let slow = SlowConsumer::new(client, reason, common.now, &common.router);
        let account = common.settings.accounts.name(slow.account);
        for line in [text, &slow.log_text(account)] {
            common.log.add(Level::Info, client.log_line(line));
        }

        let close_info = CloseInfo {
            reason,
            slow_consumer: Some(&slow),
        };
        self.close_with_cause(common, id, close_info, None);

        let recent = &mut self.history.slow_consumers;
        if recent.len() >= MAX_RECENT {
            recent.pop_front();
        }
        recent.push_back(slow);
    }
}
