//! The memory budget for all groups of a server, which is a part of `memory_limit`. *Hot path.*
//!
//! Each member reports its usage to the [`Budget`] in steps of a few kilobytes. Bytes that are
//! waiting to be written to stream files also count. An entry is *stored* once the stream's files
//! contain it. As the budget fills up, members react in this order:
//!
//! | usage | reaction |
//! |---|---|
//! | 1/2 | Stored entries are evicted, unless a member lacks them. |
//! | 3/4 | Those are evicted too, unless awaited. The member gets a snapshot. |
//! | 1/2, excluding stored entries | Streams flush their files immediately. |
//! | 1/2, excluding stored entries that are not awaited | Publishers are paused. |
//! | all, excluding stored entries | Followers accept no more entries. |
//! | all, by awaited entries alone | Awaited entries are evicted too. |
//!
//! Stored entries are *awaited* while a follower that lacks them is still making progress. A
//! snapshot for that follower would cost more memory and work than keeping the entries.
//!
//! On a nearly full disk, the entries that are not yet in segments are also limited by the free
//! space. Streams then flush immediately, and a follower stores its entries before it accepts more.
//!
//! Invariants
//! - A follower rejects entries only while followers hold a lot of memory that the local disk alone
//!   will free. So two servers that each lead groups of the other cannot deadlock.
//! - A follower always accepts the rest of a partly received proposal, because it can only store
//!   whole proposals.
//! - A rejection drops only the entries of a frame. Votes, heartbeats and commits are still
//!   processed.
//! - The group's own entries, which start a term or change the membership, are never rejected.

use super::entry_cache::{MEMBERS, is_continued};
use super::{Body, Group, Peer};
use raft::eraftpb::{Message, MessageType};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::DiskSpace;

/// The memory budget shared by the members of all streams on a server.
#[derive(Debug)]
pub struct Budget {
    disk: Arc<DiskSpace>,
    limit: AtomicU64,
    /// Indexed by [`MemoryUse`].
    counts: [AtomicU64; CATEGORIES],
    /// When a leader on this server last committed together with other servers, in nanoseconds.
    committed_at: AtomicU64,
}

/// The categories of a member's memory usage.
#[derive(Clone, Copy, Debug)]
enum MemoryUse {
    /// A leader's entries, and entries that a follower has written but does not know to be
    /// committed.
    Shared,
    /// A follower's entries and snapshot slices (batches of a snapshot's data) that are waiting for
    /// its own disk.
    Unstored,
    /// Stored entries that are retained for other members.
    Retained,
    /// Stored entries that a follower is about to receive.
    Awaited,
    /// Snapshot slices that a leader has read, and that their receivers have not applied yet.
    Snapshots,
}

const CATEGORIES: usize = MemoryUse::Snapshots as usize + 1;

/// One member's share of the budget. A member without a budget, such as the meta group's, is
/// accounted on its own.
#[derive(Debug)]
pub(super) struct BudgetShare {
    budget: Option<Arc<Budget>>,
    /// Indexed by [`MemoryUse`]: the actual bytes, and the bytes reported to the budget.
    used: [u64; CATEGORIES],
    reported: [u64; CATEGORIES],
    /// The entries after this index are awaited.
    pub(super) awaited_after: Option<u64>,
    /// Bytes of entries that the member's store can still accept.
    store_capacity: u64,
    /// The member's stream is not open, or is not writable.
    has_fault: bool,
    has_rejected: bool,
    /// The servers of other members that have no space for entries.
    full_peers: Vec<Peer>,
    /// Members whose server has since asked to join under a different member id.
    lost_members: Vec<u64>,
}

/// The granularity in which a member reports its usage to the budget.
const REPORT_STEP_BYTES: u64 = 4 << 10;
/// Bytes that a follower may hold regardless of other members, so that a flood does not block a
/// quiet stream.
const QUIET_BYTES: u64 = 32 << 10;
/// When the budget is under pressure, a stream flushes once this many bytes are pending.
const PRESSURE_FLUSH_BYTES: u64 = 16 << 10;
/// The limit of a member without a budget.
const STANDALONE_LIMIT: u64 = 128 << 20;
/// Limits on the stored entries that are retained: for a lagging member, and (`SPARE_BYTES_MAX`) in
/// case this member becomes the leader. More would be of no use.
const LAGGING_BYTES_MAX: u64 = 256 << 20;
const SPARE_BYTES_MAX: u64 = 1 << 20;
/// A member whose store has less free space counts as full. This is roughly the size of a frame.
const STORE_CAPACITY_MIN: u64 = 256 << 10;
/// Minimum interval between recording commits, so that shards rarely write to shared memory.
const COMMIT_RECORD_INTERVAL: Duration = Duration::from_millis(100);

impl Budget {
    /// Creates an unlimited budget. Its usage includes the bytes waiting to be written to `disk`.
    pub fn new(disk: Arc<DiskSpace>) -> Budget {
        Budget {
            disk,
            limit: AtomicU64::new(u64::MAX),
            counts: Default::default(),
            committed_at: AtomicU64::new(0),
        }
    }

    pub fn set_limit(&self, bytes: u64) {
        self.limit.store(bytes, Relaxed);
    }

    #[inline]
    pub fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    /// All bytes that count against the limit.
    pub fn used(&self) -> u64 {
        self.unevictable() + self.usage(MemoryUse::Retained) + self.usage(MemoryUse::Awaited)
    }

    /// Whether usage is high enough to pause publishers.
    #[inline]
    pub fn is_under_pressure(&self) -> bool {
        self.unevictable() + self.usage(MemoryUse::Awaited) > self.limit() / 2
    }

    #[inline]
    fn committed_at(&self) -> MonoTime {
        MonoTime::from_duration(Duration::from_nanos(self.committed_at.load(Relaxed)))
    }

    /// The bytes that cannot be evicted.
    #[inline]
    fn unevictable(&self) -> u64 {
        self.disk.pending_bytes()
            + self.usage(MemoryUse::Shared)
            + self.usage(MemoryUse::Unstored)
            + self.usage(MemoryUse::Snapshots)
    }

    #[inline]
    fn usage(&self, category: MemoryUse) -> u64 {
        self.counts[category as usize].load(Relaxed)
    }
}

impl Default for BudgetShare {
    fn default() -> BudgetShare {
        BudgetShare {
            budget: None,
            used: [0; CATEGORIES],
            reported: [0; CATEGORIES],
            awaited_after: None,
            store_capacity: u64::MAX,
            has_fault: false,
            has_rejected: false,
            full_peers: Vec::new(),
            lost_members: Vec::new(),
        }
    }
}

impl BudgetShare {
    fn used(&self, category: MemoryUse) -> u64 {
        self.used[category as usize]
    }

    fn reported(&self, category: MemoryUse) -> u64 {
        self.reported[category as usize]
    }

    fn set(&mut self, category: MemoryUse, bytes: u64) {
        let index = category as usize;
        let rounded = bytes.next_multiple_of(REPORT_STEP_BYTES);
        self.used[index] = bytes;

        // Hysteresis: a busy member whose usage oscillates within one step does not write to shared
        // memory.
        let is_near = (rounded..=rounded + REPORT_STEP_BYTES).contains(&self.reported[index]);
        if !is_near {
            self.report(index, rounded);
        }
    }

    fn report(&mut self, index: usize, bytes: u64) {
        let previous = std::mem::replace(&mut self.reported[index], bytes);
        if previous != bytes
            && let Some(budget) = &self.budget
        {
            // Wrapping arithmetic lets `fetch_add` also subtract.
            budget.counts[index].fetch_add(bytes.wrapping_sub(previous), Relaxed);
        }
    }

    /// Lowers the reported usage to the actual usage, rounded up to `REPORT_STEP_BYTES`.
    fn release_unused(&mut self) {
        for index in 0..self.used.len() {
            self.report(index, self.used[index].next_multiple_of(REPORT_STEP_BYTES));
        }
    }

    fn limit(&self) -> u64 {
        let budget = self.budget.as_deref();
        budget.map_or(STANDALONE_LIMIT, Budget::limit)
    }

    /// The total usage of all members in one category.
    fn total_usage(&self, category: MemoryUse) -> u64 {
        match &self.budget {
            Some(budget) => budget.usage(category),
            None => self.reported(category),
        }
    }

    fn unevictable(&self) -> u64 {
        if let Some(budget) = &self.budget {
            return budget.unevictable();
        }
        let evictable = self.reported(MemoryUse::Retained) + self.reported(MemoryUse::Awaited);
        self.reported.iter().sum::<u64>() - evictable
    }

    /// Whether followers must wait for the disk.
    fn is_exhausted(&self) -> bool {
        let limit = self.limit();
        self.total_usage(MemoryUse::Unstored) > limit / 4 && self.unevictable() > limit
    }

    /// Whether the write-ahead logs are about to consume the disk space that segments need.
    fn is_disk_tight(&self) -> bool {
        self.budget.as_deref().is_some_and(|budget| {
            budget.usage(MemoryUse::Shared) + budget.usage(MemoryUse::Unstored)
                > budget.disk.available_for_entries()
        })
    }

    /// Whether a follower must store its entries before it accepts more. This must not depend on
    /// another server, so written but uncommitted entries do not count.
    fn must_store_first(&self) -> bool {
        self.used(MemoryUse::Unstored) > QUIET_BYTES && self.is_disk_tight()
    }

    /// Maximum size of the entry cache, including stored entries.
    pub(super) fn cache_max(&self, has_lagging_member: bool, is_quiescent: bool) -> usize {
        let limit = self.limit();
        let (target, threshold) = match (has_lagging_member, is_quiescent) {
            (true, _) => ((limit / 4).min(LAGGING_BYTES_MAX), limit / 4 * 3),
            (false, false) => (SPARE_BYTES_MAX, limit / 2),
            (false, true) => return 0,
        };

        // The cache may use what everything else leaves below the threshold.
        let own_bytes = self.reported.iter().sum::<u64>() - self.reported(MemoryUse::Snapshots);
        let total = self.unevictable()
            + self.total_usage(MemoryUse::Retained)
            + self.total_usage(MemoryUse::Awaited);
        let others = total.saturating_sub(own_bytes);
        usize::try_from(target.min(threshold.saturating_sub(others))).unwrap_or(usize::MAX)
    }

    /// Maximum size of the entry cache, including awaited entries. A limit is needed because not
    /// all publishers can be paused.
    pub(super) fn awaited_max(&self) -> usize {
        let limit = self.limit();
        if self.total_usage(MemoryUse::Awaited) <= limit {
            usize::try_from((limit / 4).min(LAGGING_BYTES_MAX)).unwrap_or(usize::MAX)
        } else {
            0
        }
    }

    /// Whether a follower may apply more entries while `pending_bytes` are pending for its files.
    pub(super) fn may_apply(&self, pending_bytes: u64) -> bool {
        pending_bytes < PRESSURE_FLUSH_BYTES
            || pending_bytes <= self.limit() / 8 && !self.is_exhausted()
    }

    /// Whether a leader may read another slice for a snapshot that already holds `held_bytes`.
    pub(super) fn may_send_snapshot(&self, held_bytes: u64) -> bool {
        // A snapshot's first slice gets a larger share of the budget.
        let divisor = if held_bytes == 0 { 4 } else { 8 };
        self.total_usage(MemoryUse::Snapshots) <= self.limit() / divisor
    }

    /// Whether entries are retained for the member on `peer`.
    pub(super) fn retains_for(&self, peer: Peer) -> bool {
        !self.full_peers.contains(&peer)
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.used = [0; CATEGORIES];
        self.release_unused();
    }
}

/// The memory that a replica uses outside its group's entry cache.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BytesOutsideCache {
    /// A leader's changes that have not been proposed yet.
    pub(super) unproposed: u64,
    /// The slices of outgoing snapshots, and of an incoming snapshot.
    pub(super) snapshots_out: u64,
    pub(super) snapshot_in: u64,
}

impl Group {
    /// Starts accounting this member against `budget`.
    #[inline]
    pub fn join_budget(&mut self, budget: &Arc<Budget>) {
        if self.budget_share.budget.is_none() {
            self.budget_share.budget = Some(Arc::clone(budget));
            self.budget_share.reported = [0; CATEGORIES];
            self.budget_share.release_unused();
        }
    }

    /// Sets how many bytes the store can accept beyond the entries up to `applied`. With `None`,
    /// the member accepts everything that its leader sends.
    pub fn set_store_capacity(&mut self, capacity: Option<u64>, applied: u64) {
        self.budget_share.store_capacity = match capacity {
            Some(bytes) => bytes.saturating_sub(self.node.store().bytes_after(applied) as u64),
            None => u64::MAX,
        };
    }

    /// Sets the servers that are out of space. Their members get a snapshot once they have space
    /// again, because replaying entries would also transfer everything that was removed in the
    /// meantime.
    pub fn set_full_peers(&mut self, peers: impl Iterator<Item = Peer>) {
        self.budget_share.full_peers.clear();
        self.budget_share.full_peers.extend(peers);
    }

    /// Records that the replica on `peer` is member `id`, so any other member there is permanently
    /// gone.
    pub(super) fn record_replica(&mut self, peer: Peer, id: u64) {
        let lost = self.members().iter().filter(|member| {
            if member.peer == peer {
                member.id != id
            } else {
                self.budget_share.lost_members.contains(&member.id)
            }
        });
        self.budget_share.lost_members = lost.map(|member| member.id).collect();
    }

    /// Whether `peer` has lost the replica of a voter, and has no other voter.
    pub fn has_lost_voter(&self, peer: Peer) -> bool {
        let lost = &self.budget_share.lost_members;
        let mut voters = self.members().voters().filter(|voter| voter.peer == peer);
        !lost.is_empty() && voters.all(|voter| lost.contains(&voter.id))
    }

    /// Whether the member accepts neither messages nor a snapshot, because its store is at its
    /// limit.
    pub fn is_full(&self) -> bool {
        self.budget_share.store_capacity < STORE_CAPACITY_MIN
    }

    /// Whether the stream should flush its files now, given `pending_bytes`.
    pub fn wants_flush(&self, pending_bytes: u64) -> bool {
        let share = &self.budget_share;
        let limit = share.limit();
        let entries = share.used(MemoryUse::Shared) + share.used(MemoryUse::Unstored);

        // A quiescent member does not check again when the budget fills up, so it flushes earlier.
        let pressure_limit = limit / if self.is_quiescent() { 8 } else { 2 };
        let threshold = match share.unevictable() {
            needed if needed > limit => 1,
            needed if needed > pressure_limit || share.is_disk_tight() => PRESSURE_FLUSH_BYTES,
            _ => u64::MAX,
        };
        pending_bytes.max(entries) >= threshold.min(limit / 32).max(1)
    }

    /// The bytes of stored entries that apply backpressure to the stream's publishers.
    #[inline]
    pub fn awaited_bytes(&self) -> u64 {
        let bytes = self.budget_share.used(MemoryUse::Awaited);
        let budget = self.budget_share.budget.as_deref();
        if bytes > 0 && budget.is_some_and(Budget::is_under_pressure) {
            bytes
        } else {
            0
        }
    }

    /// Records that this member, as leader, has advanced its commit index.
    #[inline]
    pub(super) fn record_commit(&self, now: MonoTime) {
        if let Some(budget) = &self.budget_share.budget
            && budget.committed_at().after(COMMIT_RECORD_INTERVAL) <= now
            && self.members().voters().count() > 1
        {
            budget.committed_at.fetch_max(now.nanos(), Relaxed);
        }
    }

    /// When a leader on this server last committed together with other servers. While that keeps
    /// happening, a group that commits nothing is probably just waiting for its turn.
    pub fn server_committed_at(&self) -> MonoTime {
        (self.budget_share.budget.as_deref()).map_or(MonoTime::ZERO, Budget::committed_at)
    }

    pub(super) fn accepts_snapshot(&self) -> bool {
        !self.is_full() && !self.budget_share.is_exhausted()
    }

    fn accepts_entries(&self, bytes: u64) -> bool {
        !self.is_full() && self.has_memory_for(bytes) || self.is_mid_proposal()
    }

    fn has_memory_for(&self, bytes: u64) -> bool {
        let share = &self.budget_share;
        if share.used(MemoryUse::Unstored) + bytes <= QUIET_BYTES {
            true
        } else if share.has_fault {
            // The member cannot store its entries, so they may stay in memory for a long time.
            // Leave memory for other streams.
            share.total_usage(MemoryUse::Unstored) <= share.limit() / 8
        } else {
            self.raft_log.is_none() || !(share.is_exhausted() || share.must_store_first())
        }
    }

    /// Whether this member has received only some parts of its last proposal.
    fn is_mid_proposal(&self) -> bool {
        let cache = self.node.store();
        let unstable = self.node.raft.raft_log.unstable_entries().last();
        let last = unstable.or_else(|| cache.get(cache.last().index));
        last.is_some_and(is_continued)
    }

    /// Accounts for the entries in a leader's message, or strips them if they cannot be accepted.
    pub(super) fn admit_entries(&mut self, message: &mut Message) {
        if message.entries.is_empty() {
            return;
        }

        let sizes = message.entries.iter().map(|entry| entry.data.len() as u64);
        let bytes: u64 = sizes.sum();
        if self.accepts_entries(bytes) {
            let share = &mut self.budget_share;
            share.set(MemoryUse::Unstored, share.used(MemoryUse::Unstored) + bytes);
            share.store_capacity = share.store_capacity.saturating_sub(bytes);
            return;
        }

        // Keep only the group's own entries, up to the first proposal.
        let mut kinds = message.entries.iter().map(|entry| entry.data.first());
        if let Some(first) = kinds.position(|kind| !matches!(kind, None | Some(&MEMBERS))) {
            self.budget_share.has_rejected = true;
            message.entries.truncate(first);
        }
    }

    /// Recomputes the member's memory usage. Its files contain the entries up to `stored`.
    pub(super) fn update_memory_usage(
        &mut self,
        stored: u64,
        outside: BytesOutsideCache,
        has_fault: bool,
    ) {
        // Divide the cached entries among the categories.
        let cache = self.node.store();
        let log = &self.node.raft.raft_log;
        let unstored_after = |index: u64| cache.bytes_after(index.max(stored)) as u64;
        let total = cache.bytes() as u64;
        let unstored = unstored_after(stored);
        let shared = if self.is_leader() {
            unstored
        } else {
            unstored_after(log.committed).saturating_sub(unstored_after(log.persisted))
        };
        let awaited_after = self.budget_share.awaited_after;
        let lagging = awaited_after.map_or(0, |index| cache.bytes_after(index) as u64);
        let awaited = lagging.saturating_sub(unstored);

        let is_quiescent = self.is_quiescent();
        let share = &mut self.budget_share;
        share.has_fault = has_fault;
        share.set(MemoryUse::Shared, shared + outside.unproposed);
        share.set(MemoryUse::Unstored, unstored - shared + outside.snapshot_in);
        share.set(MemoryUse::Retained, total - unstored - awaited);
        share.set(MemoryUse::Awaited, awaited);
        share.set(MemoryUse::Snapshots, outside.snapshots_out);
        if is_quiescent {
            share.release_unused();
        }

        // Once there is memory again, ask for the entries that were rejected.
        if self.budget_share.has_rejected && self.accepts_entries(QUIET_BYTES + 1) {
            self.budget_share.has_rejected = false;
            self.request_missing_entries();
        }
    }

    /// Sends an unsolicited heartbeat response, to which the leader replies with the missing
    /// entries.
    fn request_missing_entries(&mut self) {
        let raft = &self.node.raft;
        let message = Message {
            msg_type: MessageType::MsgHeartbeatResponse,
            to: raft.leader_id,
            from: raft.id,
            term: raft.term,
            ..Message::default()
        };
        self.send_to_leader(Body::Raft(message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 16 << 20;

    fn shares<const N: usize>() -> (Arc<Budget>, [BudgetShare; N]) {
        let budget = Arc::new(Budget::new(Arc::default()));
        budget.set_limit(LIMIT);
        let shares = std::array::from_fn(|_| {
            let mut share = BudgetShare::default();
            share.budget = Some(Arc::clone(&budget));
            share
        });
        (budget, shares)
    }

    #[test]
    fn a_member_gives_back_all_that_it_has_counted() {
        let (budget, [mut share]) = shares();
        for bytes in [1, 5000, 100, 1 << 20, 0, 70_000] {
            share.set(MemoryUse::Shared, bytes);
            assert!((bytes..bytes + 2 * REPORT_STEP_BYTES).contains(&budget.used()));
        }
        drop(share);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn leaders_alone_never_stop_followers() {
        let (budget, [mut leader, mut follower]) = shares();
        leader.set(MemoryUse::Shared, 2 * LIMIT);
        follower.set(MemoryUse::Unstored, LIMIT / 4);
        assert!(budget.is_under_pressure() && !follower.is_exhausted());
        follower.set(MemoryUse::Unstored, LIMIT / 2);
        assert!(follower.is_exhausted());
        drop(leader);
        assert!(!follower.is_exhausted());
    }

    #[test]
    fn on_a_tight_disk_a_follower_waits_only_for_its_own_files() {
        let (budget, [mut follower, mut other]) = shares();
        follower.set(MemoryUse::Unstored, 1 << 20);
        assert!(!follower.must_store_first());
        budget.disk.set_free(5 << 20);
        assert!(!follower.must_store_first());
        other.set(MemoryUse::Shared, 2 << 20);
        assert!(follower.must_store_first() && !other.must_store_first());
        follower.set(MemoryUse::Unstored, 0);
        budget.disk.set_free(0);
        assert!(!follower.must_store_first());
    }

    #[test]
    fn awaited_entries_hold_publishers_before_they_go() {
        let (budget, [mut lagged, mut other]) = shares();
        lagged.set(MemoryUse::Awaited, LIMIT / 4);
        other.set(MemoryUse::Shared, LIMIT / 2);
        assert!(budget.is_under_pressure());
        other.set(MemoryUse::Shared, 2 * LIMIT);
        assert_eq!(lagged.awaited_max() as u64, LIMIT / 4);
        other.set(MemoryUse::Awaited, LIMIT);
        assert_eq!(lagged.awaited_max(), 0);
    }

    #[test]
    fn stored_entries_go_first_and_hold_no_publisher() {
        let (budget, [mut lagged, mut other]) = shares();
        assert_eq!(lagged.cache_max(true, false) as u64, LIMIT / 4);
        lagged.set(MemoryUse::Retained, LIMIT / 4);
        other.set(MemoryUse::Shared, LIMIT / 2);
        assert!(!budget.is_under_pressure());
        assert_eq!(lagged.cache_max(false, false), 0);
        assert_eq!(lagged.cache_max(true, false) as u64, LIMIT / 4);
        other.set(MemoryUse::Shared, LIMIT / 4 * 3);
        assert_eq!(lagged.cache_max(true, false), 0);
    }
}
