//! How often runs have met the rare cases.

use super::disks::Counts;
use super::ledger::Ledger;
use super::neighbours::Neighbour;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Work {
    pub(super) runs: u64,
    pub(super) messages: u64,
    pub(super) refused: u64,
    pub(super) repeated: u64,
    pub(super) winners: u64,
    /// Atomic batches that were acknowledged.
    pub(super) batches: u64,
    pub(super) removals: u64,
    pub(super) consumers: u64,
    pub(super) redeliveries: u64,
    pub(super) restarts: u64,
    pub(super) power_cuts: u64,
    pub(super) moves: u64,
    pub(super) damaged: u64,
    /// Messages that neighbours have acknowledged.
    pub(super) beside: u64,
    pub(super) expired: u64,
    pub(super) stops: u64,
    /// Damaged messages that the start has not found, and a read has.
    pub(super) found_by_reads: u64,
    /// Messages of floods.
    pub(super) flooded: u64,
    pub(super) flood_refusals: u64,
    pub(super) disks: Counts,
}

impl Work {
    pub(super) fn add_all(&mut self, ledger: &Ledger) {
        let count = |count: usize| count as u64;
        let messages = &ledger.messages;
        self.runs = 1;
        self.messages = count(messages.len());
        self.refused = count(messages.iter().filter(|one| one.is_refused).count());
        self.repeated = count(messages.iter().filter(|one| one.attempts > 1).count());
        self.winners = count(ledger.winners.len());
        let batched = messages.iter().filter(|one| !one.batch.is_empty());
        self.batches = count(batched.filter(|one| one.stored.is_some()).count());
        self.removals = count(ledger.removals.len());
        self.consumers = count(ledger.consumers.len());
        let redeliveries = ledger.consumers.iter().map(|one| one.redeliveries());
        self.redeliveries = redeliveries.sum();
        self.beside = ledger.neighbours.iter().map(Neighbour::acknowledged).sum();
    }

    pub(super) fn add(&mut self, other: &Work) {
        self.runs += other.runs;
        self.messages += other.messages;
        self.refused += other.refused;
        self.repeated += other.repeated;
        self.winners += other.winners;
        self.batches += other.batches;
        self.removals += other.removals;
        self.consumers += other.consumers;
        self.redeliveries += other.redeliveries;
        self.restarts += other.restarts;
        self.power_cuts += other.power_cuts;
        self.moves += other.moves;
        self.damaged += other.damaged;
        self.beside += other.beside;
        self.expired += other.expired;
        self.stops += other.stops;
        self.found_by_reads += other.found_by_reads;
        self.flooded += other.flooded;
        self.flood_refusals += other.flood_refusals;
        self.disks.index_reads += other.disks.index_reads;
        self.disks.spoiled_index_reads += other.disks.spoiled_index_reads;
        self.disks.spoiled_checkpoints += other.disks.spoiled_checkpoints;
        self.disks.short_starts += other.disks.short_starts;
        self.disks.spread += other.disks.spread;
        self.disks.replays += other.disks.replays;
    }

    /// Panics if one of the rare cases has not occurred. The rarest have focused runs.
    pub(super) fn assert_all_seen(&self) {
        let rare = [
            self.refused,
            self.repeated,
            self.winners,
            self.batches,
            self.removals,
            self.consumers,
            self.redeliveries,
            self.restarts - self.power_cuts - self.stops,
            self.power_cuts,
            self.moves,
            self.damaged,
            self.beside,
            self.expired,
            self.stops,
            self.flooded,
            self.disks.index_reads,
            self.disks.spoiled_index_reads,
            self.disks.spoiled_checkpoints,
            self.disks.short_starts,
            self.disks.spread,
            self.disks.replays,
        ];
        assert!(rare.iter().all(|count| *count > 0), "{self:#?}");
    }
}
