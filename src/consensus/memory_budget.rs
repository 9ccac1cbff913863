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

use super::entry_cache::{MEMBERS, PART};
use super::{Body, Group, Member, Peer};
use raft::eraftpb::{Entry, Message, MessageType};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::DiskSpace;

/// The memory budget shared by the members of all streams on a server.
#[derive(Debug)]
pub struct Budget {
    disk: Arc<DiskSpace>,
    limit: AtomicU64,
    /// Indexed by [`MemoryUse`].
    counts: [AtomicU64; USES],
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
    Kept,
    /// Stored entries that a follower is about to receive.
    Awaited,
    /// Snapshot slices that a leader has read, and that their receivers have not applied yet.
    Snapshots,
}

const USES: usize = MemoryUse::Snapshots as usize + 1;

/// One member's share of the budget. A member without a budget, such as the meta group's, is
/// accounted on its own.
#[derive(Debug)]
pub(super) struct BudgetShare {
    budget: Option<Arc<Budget>>,
    /// Indexed by [`MemoryUse`]: the actual bytes, and the bytes reported to the budget.
    held: [u64; USES],
    told: [u64; USES],
    /// The entries after this index are awaited.
    pub(super) awaited_after: Option<u64>,
    /// Bytes of entries that the member's store can still accept.
    room: u64,
    /// The member's stream is not open, or is not writable.
    has_fault: bool,
    has_refused: bool,
    /// The servers of other members that have no space for entries.
    full_peers: Vec<Peer>,
    /// Members whose server has since asked to join under a different member id.
    lost: Vec<u64>,
}

/// The granularity in which a member reports its usage to the budget.
const STEP: u64 = 4 << 10;
/// Bytes that a follower may hold regardless of other members, so that a flood does not block a
/// quiet stream.
const QUIET_BYTES: u64 = 32 << 10;
/// When the budget is under pressure, a stream flushes once this many bytes are pending.
const CROWDED_FLUSH_BYTES: u64 = 16 << 10;
/// The limit of a member without a budget.
const OWN_LIMIT: u64 = 128 << 20;
/// Limits on the stored entries that are retained: for a lagging member, and (`SPARE_BYTES_MAX`) in
/// case this member becomes the leader. More would be of no use.
const LACKED_BYTES_MAX: u64 = 256 << 20;
const SPARE_BYTES_MAX: u64 = 1 << 20;
/// A member whose store has less free space counts as full. This is roughly the size of a frame.
const ROOM_MIN: u64 = 256 << 10;
/// Minimum interval between recording commits, so that shards rarely write to shared memory.
const NOTE_COMMIT_EVERY: Duration = Duration::from_millis(100);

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
        self.needed() + self.of(MemoryUse::Kept) + self.of(MemoryUse::Awaited)
    }

    /// Whether usage is high enough to pause publishers.
    #[inline]
    pub fn is_crowded(&self) -> bool {
        self.needed() + self.of(MemoryUse::Awaited) > self.limit() / 2
    }

    #[inline]
    fn committed_at(&self) -> Now {
        Now::from_duration(Duration::from_nanos(self.committed_at.load(Relaxed)))
    }

    /// The bytes that cannot be evicted.
    #[inline]
    fn needed(&self) -> u64 {
        self.disk.waiting()
            + self.of(MemoryUse::Shared)
            + self.of(MemoryUse::Unstored)
            + self.of(MemoryUse::Snapshots)
    }

    #[inline]
    fn of(&self, which: MemoryUse) -> u64 {
        self.counts[which as usize].load(Relaxed)
    }
}

impl Default for BudgetShare {
    fn default() -> BudgetShare {
        BudgetShare {
            budget: None,
            held: [0; USES],
            told: [0; USES],
            awaited_after: None,
            room: u64::MAX,
            has_fault: false,
            has_refused: false,
            full_peers: Vec::new(),
            lost: Vec::new(),
        }
    }
}

impl BudgetShare {
    fn set(&mut self, which: MemoryUse, bytes: u64) {
        let place = which as usize;
        let told = bytes.next_multiple_of(STEP);
        self.held[place] = bytes;
        // Hysteresis: a busy member whose usage oscillates within one step does not write to shared
        // memory.
        let is_near = (told..=told + STEP).contains(&self.told[place]);
        if !is_near {
            self.tell(place, told);
        }
    }

    fn tell(&mut self, place: usize, bytes: u64) {
        let before = std::mem::replace(&mut self.told[place], bytes);
        if let Some(budget) = self.budget.as_ref().filter(|_| before != bytes) {
            // Wrapping arithmetic lets `fetch_add` also subtract.
            budget.counts[place].fetch_add(bytes.wrapping_sub(before), Relaxed);
        }
    }

    /// Lowers the reported usage to the actual usage, rounded up to `REPORT_STEP_BYTES`.
    fn settle(&mut self) {
        for place in 0..self.held.len() {
            self.tell(place, self.held[place].next_multiple_of(STEP));
        }
    }

    fn limit(&self) -> u64 {
        self.budget.as_deref().map_or(OWN_LIMIT, Budget::limit)
    }

    /// The total usage of all members in one category.
    fn of_all(&self, which: MemoryUse) -> u64 {
        let own = self.told[which as usize];
        self.budget.as_ref().map_or(own, |all| all.of(which))
    }

    fn needed(&self) -> u64 {
        let stored = self.told[MemoryUse::Kept as usize] + self.told[MemoryUse::Awaited as usize];
        let own = self.told.iter().sum::<u64>() - stored;
        self.budget.as_deref().map_or(own, Budget::needed)
    }

    /// Whether followers must wait for the disk.
    fn is_used_up(&self) -> bool {
        let limit = self.limit();
        self.of_all(MemoryUse::Unstored) > limit / 4 && self.needed() > limit
    }

    /// Whether the write-ahead logs are about to consume the disk space that segments need.
    fn is_disk_tight(&self) -> bool {
        self.budget.as_deref().is_some_and(|all| {
            all.of(MemoryUse::Shared) + all.of(MemoryUse::Unstored) > all.disk.room_for_entries()
        })
    }

    /// Whether a follower must store its entries before it accepts more. This must not depend on
    /// another server, so written but uncommitted entries do not count.
    fn must_store_first(&self) -> bool {
        self.held[MemoryUse::Unstored as usize] > QUIET_BYTES && self.is_disk_tight()
    }

    /// Maximum size of the entry cache, including stored entries.
    pub(super) fn cache_max(&self, is_lacked: bool, is_quiescent: bool) -> usize {
        let limit = self.limit();
        let (wanted, mark) = match (is_lacked, is_quiescent) {
            (true, _) => ((limit / 4).min(LACKED_BYTES_MAX), limit / 4 * 3),
            (false, false) => (SPARE_BYTES_MAX, limit / 2),
            (false, true) => return 0,
        };
        let own = self.told.iter().sum::<u64>() - self.told[MemoryUse::Snapshots as usize];
        let all = self.needed() + self.of_all(MemoryUse::Kept) + self.of_all(MemoryUse::Awaited);
        let others = all.saturating_sub(own);
        usize::try_from(wanted.min(mark.saturating_sub(others))).unwrap_or(usize::MAX)
    }

    /// Maximum size of the entry cache, including awaited entries. A limit is needed because not
    /// all publishers can be paused.
    pub(super) fn awaited_max(&self) -> usize {
        let limit = self.limit();
        if self.of_all(MemoryUse::Awaited) <= limit {
            usize::try_from((limit / 4).min(LACKED_BYTES_MAX)).unwrap_or(usize::MAX)
        } else {
            0
        }
    }

    /// Whether a follower may apply more entries while `pending_bytes` are pending for its files.
    pub(super) fn may_apply(&self, waiting: u64) -> bool {
        waiting < CROWDED_FLUSH_BYTES || waiting <= self.limit() / 8 && !self.is_used_up()
    }

    /// Whether a leader may read another slice for a snapshot that already holds `held_bytes`.
    pub(super) fn may_send_snapshot(&self, held: u64) -> bool {
        // A snapshot's first slice gets a larger share of the budget.
        let part = if held == 0 { 4 } else { 8 };
        self.of_all(MemoryUse::Snapshots) <= self.limit() / part
    }

    /// Whether entries are retained for the member on `peer`.
    pub(super) fn keeps_for(&self, peer: Peer) -> bool {
        !self.full_peers.contains(&peer)
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.held = [0; USES];
        self.settle();
    }
}

/// The memory that a replica uses outside its group's entry cache.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BytesOutsideCache {
    /// A leader's changes that have not been proposed yet.
    pub(super) open: u64,
    /// The slices of outgoing snapshots, and of an incoming snapshot.
    pub(super) sent: u64,
    pub(super) received: u64,
}

impl Group {
    /// Starts accounting this member against `budget`.
    #[inline]
    pub fn join_budget(&mut self, budget: &Arc<Budget>) {
        if self.share.budget.is_none() {
            self.share.budget = Some(Arc::clone(budget));
            self.share.told = [0; USES];
            self.share.settle();
        }
    }

    /// Sets how many bytes the store can accept beyond the entries up to `applied`. With `None`,
    /// the member accepts everything that its leader sends.
    pub fn set_room(&mut self, room: Option<u64>, applied: u64) {
        let unapplied = || self.node.store().bytes_after(applied) as u64;
        self.share.room = room.map_or(u64::MAX, |room| room.saturating_sub(unapplied()));
    }

    /// Sets the servers that are out of space. Their members get a snapshot once they have space
    /// again, because replaying entries would also transfer everything that was removed in the
    /// meantime.
    pub fn set_full_peers(&mut self, peers: impl Iterator<Item = Peer>) {
        self.share.full_peers.clear();
        self.share.full_peers.extend(peers);
    }

    /// Records that the replica on `peer` is member `id`, so any other member there is permanently
    /// gone.
    pub(super) fn note_replica(&mut self, peer: Peer, id: u64) {
        let is_lost = |it: &&Member| {
            if it.peer == peer {
                it.id != id
            } else {
                self.share.lost.contains(&it.id)
            }
        };
        let lost = self.members().0.iter().filter(is_lost);
        self.share.lost = lost.map(|it| it.id).collect();
    }

    /// Whether `peer` has lost the replica of a voter, and has no other voter.
    pub fn has_lost_voter(&self, peer: Peer) -> bool {
        let mut there = self.members().voters().filter(|it| it.peer == peer);
        !self.share.lost.is_empty() && there.all(|it| self.share.lost.contains(&it.id))
    }

    /// Whether the member accepts neither messages nor a snapshot, because its store is at its
    /// limit.
    pub fn is_full(&self) -> bool {
        self.share.room < ROOM_MIN
    }

    /// Whether the stream should flush its files now, given `pending_bytes`.
    pub fn wants_flush(&self, waiting: u64) -> bool {
        let share = &self.share;
        let limit = self.share.limit();
        let entries =
            share.held[MemoryUse::Shared as usize] + share.held[MemoryUse::Unstored as usize];
        // A quiescent member does not check again when the budget fills up, so it flushes earlier.
        let crowded = limit / if self.is_quiescent() { 8 } else { 2 };
        let mark = match share.needed() {
            needed if needed > limit => 1,
            needed if needed > crowded || share.is_disk_tight() => CROWDED_FLUSH_BYTES,
            _ => u64::MAX,
        };
        waiting.max(entries) >= mark.min(limit / 32).max(1)
    }

    /// The bytes of stored entries that apply backpressure to the stream's publishers.
    #[inline]
    pub fn awaited_bytes(&self) -> u64 {
        let bytes = self.share.held[MemoryUse::Awaited as usize];
        if bytes > 0 && self.share.budget.as_deref().is_some_and(Budget::is_crowded) {
            bytes
        } else {
            0
        }
    }

    /// Records that this member, as leader, has advanced its commit index.
    #[inline]
    pub(super) fn note_commit(&self, now: Now) {
        if let Some(budget) = &self.share.budget
            && budget.committed_at().after(NOTE_COMMIT_EVERY) <= now
            && self.members().voters().count() > 1
        {
            budget.committed_at.fetch_max(now.nanos(), Relaxed);
        }
    }

    /// When a leader on this server last committed together with other servers. While that keeps
    /// happening, a group that commits nothing is probably just waiting for its turn.
    pub fn server_committed_at(&self) -> Now {
        (self.share.budget.as_deref()).map_or(Now::ZERO, Budget::committed_at)
    }

    pub(super) fn takes_snapshot(&self) -> bool {
        !self.is_full() && !self.share.is_used_up()
    }

    fn takes_entries(&self, bytes: u64) -> bool {
        let share = &self.share;
        let cache = self.node.store();
        let unstored = share.held[MemoryUse::Unstored as usize] + bytes;
        let has_memory = || {
            if share.has_fault {
                // The member cannot store its entries, so they may stay in memory for a long time.
                // Leave memory for other streams.
                share.of_all(MemoryUse::Unstored) <= share.limit() / 8
            } else {
                self.raft_log.is_none() || !(share.is_used_up() || share.must_store_first())
            }
        };
        let is_amid_proposal = || {
            let unstable = self.node.raft.raft_log.unstable_entries().last();
            let last = unstable.or_else(|| cache.get(cache.last().0));
            last.is_some_and(|entry| entry.data.first() == Some(&PART))
        };
        !self.is_full() && (unstored <= QUIET_BYTES || has_memory()) || is_amid_proposal()
    }

    /// Accounts for the entries in a leader's message, or strips them if they cannot be accepted.
    pub(super) fn admit(&mut self, message: &mut Message) {
        if message.entries.is_empty() {
            return;
        }
        let bytes: u64 = message.entries.iter().map(|it| it.data.len() as u64).sum();
        if self.takes_entries(bytes) {
            let share = &mut self.share;
            share.set(
                MemoryUse::Unstored,
                share.held[MemoryUse::Unstored as usize] + bytes,
            );
            share.room = share.room.saturating_sub(bytes);
        } else {
            let is_own = |entry: &&Entry| matches!(entry.data.first(), None | Some(&MEMBERS));
            let own = message.entries.iter().take_while(is_own).count();
            self.share.has_refused |= own < message.entries.len();
            message.entries.truncate(own);
        }
    }

    /// Recomputes the member's memory usage. Its files contain the entries up to `stored`.
    pub(super) fn count(&mut self, stored: u64, beside: BytesOutsideCache, has_fault: bool) {
        let cache = self.node.store();
        let log = &self.node.raft.raft_log;
        let after = |index: u64| cache.bytes_after(index.max(stored)) as u64;
        let all = cache.bytes() as u64;
        let needed = after(stored);
        let shared = if self.is_leader() {
            needed
        } else {
            after(log.committed).saturating_sub(after(log.persisted))
        };
        let lacked = (self.share.awaited_after).map_or(0, |it| cache.bytes_after(it) as u64);
        let awaited = lacked.saturating_sub(needed);
        let is_quiescent = self.is_quiescent();
        let share = &mut self.share;
        share.has_fault = has_fault;
        share.set(MemoryUse::Shared, shared + beside.open);
        share.set(MemoryUse::Unstored, needed - shared + beside.received);
        share.set(MemoryUse::Kept, all - needed - awaited);
        share.set(MemoryUse::Awaited, awaited);
        share.set(MemoryUse::Snapshots, beside.sent);
        if is_quiescent {
            share.settle();
        }
        if self.share.has_refused && self.takes_entries(QUIET_BYTES + 1) {
            self.share.has_refused = false;
            self.request_missing_entries();
        }
    }

    /// Sends an unsolicited heartbeat response, to which the leader replies with the missing
    /// entries.
    fn request_missing_entries(&mut self) {
        let raft = &self.node.raft;
        if self.leader().is_some() && !self.is_leader() {
            let message = Message {
                msg_type: MessageType::MsgHeartbeatResponse,
                to: raft.leader_id,
                from: raft.id,
                term: raft.term,
                ..Message::default()
            };
            self.send(message.to, Body::Raft(message));
        }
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
            assert!((bytes..bytes + 2 * STEP).contains(&budget.used()));
        }
        drop(share);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn leaders_alone_never_stop_followers() {
        let (budget, [mut leader, mut follower]) = shares();
        leader.set(MemoryUse::Shared, 2 * LIMIT);
        follower.set(MemoryUse::Unstored, LIMIT / 4);
        assert!(budget.is_crowded() && !follower.is_used_up());
        follower.set(MemoryUse::Unstored, LIMIT / 2);
        assert!(follower.is_used_up());
        drop(leader);
        assert!(!follower.is_used_up());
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
        assert!(budget.is_crowded());
        other.set(MemoryUse::Shared, 2 * LIMIT);
        assert_eq!(lagged.awaited_max() as u64, LIMIT / 4);
        other.set(MemoryUse::Awaited, LIMIT);
        assert_eq!(lagged.awaited_max(), 0);
    }

    #[test]
    fn stored_entries_go_first_and_hold_no_publisher() {
        let (budget, [mut lagged, mut other]) = shares();
        assert_eq!(lagged.cache_max(true, false) as u64, LIMIT / 4);
        lagged.set(MemoryUse::Kept, LIMIT / 4);
        other.set(MemoryUse::Shared, LIMIT / 2);
        assert!(!budget.is_crowded());
        assert_eq!(lagged.cache_max(false, false), 0);
        assert_eq!(lagged.cache_max(true, false) as u64, LIMIT / 4);
        other.set(MemoryUse::Shared, LIMIT / 4 * 3);
        assert_eq!(lagged.cache_max(true, false), 0);
    }
}
