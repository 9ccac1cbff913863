//! The limit of the bytes that wait in the outboxes of all shards together. *Off the hot path.*
//!
//! Deliveries count nothing for it. A shard adds up its backlogs whenever it has queued some more
//! full batches, and tells the other shards. As the room shrinks, so does the limit of each outbox,
//! and publishers are paused as they are near `max_pending`. If that is not enough, the clients
//! with the largest backlogs are slow consumers.
//!
//! Invariants
//! - A payload that outboxes share counts once, as far as their newest batches show the sharing.
//! - A shard with no more than an equal part of the limit closes no client for the others' sake.

use super::{Outbox, Outboxes};
use std::cmp::Reverse;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use trunkline_base::cold::SortCold;
use trunkline_base::ids::Slot;
use trunkline_base::limits::BATCH_BYTES;

/// A shard counts again when it has queued this part of the limit.
const STEP_PART: u64 = 32;

/// The limit of all backlogs, and what follows from it for one outbox.
#[derive(Clone, Copy, Debug)]
pub struct BacklogLimits {
    pub total: u64,
    pub shards: u64,
    /// The limit of one outbox stays between these.
    pub pending_min: usize,
    pub pending_max: usize,
}

/// What a shard remembers between two counts.
#[derive(Debug, Default)]
pub(super) struct MemoryLimit {
    /// Bytes of full batches since the last count, and how many call for the next one.
    pub(super) queued: u64,
    step: u64,
    /// This shard's part of the sum of all shards.
    counted: u64,
}

/// An outbox with more than a batch.
struct Backlog {
    slot: Slot,
    pending: usize,
    /// The address of the newest payload, if the outbox may share its payloads.
    shared: Option<usize>,
    /// Its part of the memory.
    bytes: u64,
}

impl Outboxes {
    /// Whether [`Outboxes::count_backlogs`] is due.
    #[inline]
    pub fn have_grown(&self) -> bool {
        self.pressure.queued > self.pressure.step
    }

    /// Brings `sum`, which all shards share, up to date, and fits the outboxes into `limits`. Only
    /// outboxes for which `is_client` holds overflow at once.
    #[cold]
    pub fn count_backlogs(
        &mut self,
        limits: BacklogLimits,
        sum: &AtomicU64,
        is_client: impl Fn(Slot) -> bool,
    ) {
        let mut backlogs = self.backlogs();
        let mut own: u64 = backlogs.iter().map(|backlog| backlog.bytes).sum();
        let of_others = sum.load(Relaxed).saturating_sub(self.pressure.counted);
        let allowed = (limits.total.saturating_sub(of_others)).max(limits.total / limits.shards);
        backlogs.retain(|backlog| {
            let outbox = &mut self.boxes[backlog.slot.index()];
            let overflows = own > allowed && outbox.accepts && is_client(backlog.slot);
            if overflows {
                outbox.accepts = false;
                self.waiting.overflowed.push(backlog.slot);
                own -= backlog.bytes;
            }
            !overflows
        });
        // If all backlogs grow alike, the largest is at its limit when the room is used up.
        let largest = backlogs.first().map_or(0, |backlog| backlog.pending);
        let fitting = (largest as u128 * u128::from(allowed)).checked_div(u128::from(own));
        let fitting = fitting.unwrap_or_else(|| allowed.into());
        let fitting = usize::try_from(fitting).unwrap_or(usize::MAX);
        self.limits.pending = fitting.max(limits.pending_min).min(limits.pending_max);
        if own != self.pressure.counted {
            // The sum wraps around, so that adding can subtract.
            sum.fetch_add(own.wrapping_sub(self.pressure.counted), Relaxed);
        }
        self.pressure = MemoryLimit {
            queued: 0,
            step: limits.total / STEP_PART,
            counted: own,
        };
    }

    /// The backlogs of this shard, the largest first.
    fn backlogs(&self) -> Vec<Backlog> {
        let outboxes = (0..).map(Slot).zip(&self.boxes);
        let mut backlogs: Vec<Backlog> = outboxes
            .filter(|(_, outbox)| outbox.pending > BATCH_BYTES && outbox.has_waiting_batch())
            .map(|(slot, outbox)| Backlog {
                slot,
                pending: outbox.pending,
                shared: outbox.newest_shared(),
                bytes: outbox.pending as u64,
            })
            .collect();
        backlogs.sort_cold_by_key(|backlog| (backlog.shared, Reverse(backlog.pending)));
        let share = |a: &Backlog, b: &Backlog| a.shared.is_some() && a.shared == b.shared;
        for sharers in backlogs.chunk_by_mut(share) {
            let each = (sharers[0].pending / sharers.len()) as u64;
            for backlog in sharers {
                backlog.bytes = each;
            }
        }
        backlogs.sort_cold_by_key(|backlog| (Reverse(backlog.pending), backlog.slot.0));
        backlogs
    }
}

impl Outbox {
    /// Whether it has more than the batch in flight, whose payloads cannot be seen from here.
    fn has_waiting_batch(&self) -> bool {
        !self.next_batch().is_empty()
    }

    /// The address of the newest payload that is not copied, if such payloads are most of their
    /// batch.
    fn newest_shared(&self) -> Option<usize> {
        let newest = [Some(&self.open), self.full.back()].into_iter().flatten();
        let mut shared = newest.filter(|batch| batch.spliced_bytes() > batch.len() / 2);
        shared.next()?.last_tail_address()
    }
}
