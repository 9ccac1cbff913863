//! A server-wide limit on the bytes pending in all outboxes. *Off the hot path.*
//!
//! Individual deliveries do no accounting for this limit. Instead, a shard sums its backlogs (the
//! outboxes with more than one batch pending) whenever it has queued some more full batches, and
//! publishes the sum to the other shards. As the remaining memory shrinks, so does each outbox's
//! limit, and publishers are paused as they would be near `max_pending`. If that is not enough, the
//! clients with the largest backlogs become slow consumers.
//!
//! Invariants
//! - A payload shared by several outboxes counts once, provided that the sharing can be detected
//!   from their newest batches.
//! - A shard that uses no more than an equal share of the limit closes no client on account of
//!   other shards.

use super::{Outbox, Outboxes};
use std::cmp::Reverse;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use trunkline_base::cold::SortCold;
use trunkline_base::ids::Slot;
use trunkline_base::limits::BATCH_BYTES;

/// A shard recounts after queueing `1 / RECOUNT_DIVISOR` of the limit.
const RECOUNT_DIVISOR: u64 = 32;

/// The limit on all backlogs together, and the resulting bounds for one outbox.
#[derive(Clone, Copy, Debug)]
pub struct BacklogLimits {
    pub total: u64,
    pub shards: u64,
    /// The range within which one outbox's limit is adjusted.
    pub pending_min: usize,
    pub pending_max: usize,
}

/// A shard's state between two counts.
#[derive(Debug, Default)]
pub(super) struct MemoryAccounting {
    /// Bytes of full batches queued since the last count. A recount is due when this exceeds
    /// `recount_threshold`.
    pub(super) queued: u64,
    recount_threshold: u64,
    /// This shard's contribution to the server-wide sum.
    counted: u64,
}

/// An outbox with more than one batch's worth of pending bytes.
struct Backlog {
    slot: Slot,
    pending: usize,
    /// The address of the newest payload, if the outbox may share its payloads.
    shared_address: Option<usize>,
    /// The outbox's share of the memory.
    bytes: u64,
}

impl Outboxes {
    /// Whether [`Outboxes::count_backlogs`] is due.
    #[inline]
    pub fn needs_recount(&self) -> bool {
        self.memory.queued > self.memory.recount_threshold
    }

    /// Updates `server_total`, and adjusts the outboxes to fit `limits`. Only outboxes for which
    /// `is_client` is true are overflowed immediately.
    #[cold]
    pub fn count_backlogs(
        &mut self,
        limits: BacklogLimits,
        server_total: &AtomicU64,
        is_client: impl Fn(Slot) -> bool,
    ) {
        let mut backlogs = self.backlogs();
        let mut local_bytes: u64 = backlogs.iter().map(|backlog| backlog.bytes).sum();

        // This shard may use what the others leave, and at least an equal share.
        let peer_bytes = server_total
            .load(Relaxed)
            .saturating_sub(self.memory.counted);
        let unused_bytes = limits.total.saturating_sub(peer_bytes);
        let allowed_bytes = unused_bytes.max(limits.total / limits.shards);

        // Overflow the largest backlogs of clients until the rest fits.
        backlogs.retain(|backlog| {
            let outbox = &mut self.slots[backlog.slot.index()];
            let overflows =
                local_bytes > allowed_bytes && outbox.is_accepting && is_client(backlog.slot);
            if overflows {
                outbox.is_accepting = false;
                self.work_lists.overflowed.push(backlog.slot);
                local_bytes -= backlog.bytes;
            }
            !overflows
        });

        // Choose the limit so that, if all backlogs grow proportionally, the largest reaches it
        // just as the allowed memory is used up.
        let largest = backlogs.first().map_or(0, |backlog| backlog.pending);
        let scaled_limit = (largest as u128 * u128::from(allowed_bytes))
            .checked_div(u128::from(local_bytes))
            .unwrap_or_else(|| allowed_bytes.into());
        let scaled_limit = usize::try_from(scaled_limit).unwrap_or(usize::MAX);
        self.limits.pending = scaled_limit.max(limits.pending_min).min(limits.pending_max);

        if local_bytes != self.memory.counted {
            // Wrapping arithmetic lets `fetch_add` also subtract.
            server_total.fetch_add(local_bytes.wrapping_sub(self.memory.counted), Relaxed);
        }
        self.memory = MemoryAccounting {
            queued: 0,
            recount_threshold: limits.total / RECOUNT_DIVISOR,
            counted: local_bytes,
        };
    }

    /// The backlogs of this shard, the largest first.
    fn backlogs(&self) -> Vec<Backlog> {
        let outboxes = (0..).map(Slot).zip(&self.slots);
        let mut backlogs: Vec<Backlog> = outboxes
            .filter(|(_, outbox)| outbox.pending > BATCH_BYTES && outbox.has_waiting_batch())
            .map(|(slot, outbox)| Backlog {
                slot,
                pending: outbox.pending,
                shared_address: outbox.newest_shared(),
                bytes: outbox.pending as u64,
            })
            .collect();

        // Outboxes with the same payloads divide the largest backlog among them.
        backlogs.sort_cold_by_key(|backlog| (backlog.shared_address, Reverse(backlog.pending)));
        let same_payload = |a: &Backlog, b: &Backlog| {
            a.shared_address.is_some() && a.shared_address == b.shared_address
        };
        for sharers in backlogs.chunk_by_mut(same_payload) {
            let bytes_per_outbox = (sharers[0].pending / sharers.len()) as u64;
            for backlog in sharers {
                backlog.bytes = bytes_per_outbox;
            }
        }

        backlogs.sort_cold_by_key(|backlog| (Reverse(backlog.pending), backlog.slot.0));
        backlogs
    }
}

impl Outbox {
    /// Whether a batch is waiting besides the one in flight. The payloads of the batch in flight
    /// are not visible from here.
    fn has_waiting_batch(&self) -> bool {
        !self.next_batch().is_empty()
    }

    /// The address of the newest shared payload, if shared payloads make up most of its batch.
    fn newest_shared(&self) -> Option<usize> {
        std::iter::once(&self.open)
            .chain(self.full.back())
            .find(|batch| batch.spliced_bytes() > batch.len() / 2)?
            .last_tail_address()
    }
}
