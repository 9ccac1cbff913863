//! Tracks the free space that the other servers of a cluster have for this server's streams. *Hot
//! path.*
//!
//! Each open stream adds its size to per-server sums, through a `SpaceClaim`. A leader adds it to
//! the sum of every server with a member of its Raft group. A follower adds it to the sum of its
//! leader's server. The server's coordinator exchanges these sums with the other servers
//! (`coordinator/free_space.rs`). The difference between a leader's sum and its follower's is what
//! the follower has yet to store, so a report is correct however late it arrives.
//!
//! Invariants
//! - The sums contain exactly the bytes that the live `SpaceClaim`s have reported.
//! - A server that has not reported anything is assumed to have free space.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use trunkline_consensus::{Members, Peer, majority};

/// More bytes than any server has. The sum of a few such values does not overflow.
pub const UNLIMITED: i64 = 1 << 58;

/// The index of file storage in arrays by storage type. Memory has index 0.
pub const FILES: usize = 1;

/// Maximum number of tracked servers. Any further ones are assumed to have free space.
const PEERS_MAX: usize = 256;

/// Granularity in which a stream reports its growth, while space is short and while it is ample.
const REPORT_STEP: u64 = 16 << 10;
const AMPLE_REPORT_STEP: u64 = 256 << 10;

/// One server counts as having more free space than another if the difference exceeds this.
const COMPARE_MARGIN: i64 = 256 << 10;

/// The free space of all servers, shared by the hosts and the coordinator. Arrays are indexed by
/// storage type.
#[derive(Debug, Default)]
pub struct ClusterFreeSpace {
    /// Slots are allocated in order, and never freed.
    peers: OnceLock<Box<[PeerFreeSpace]>>,
    /// Whether some server is so close to its limit that leaders must check every message.
    pub is_short: [AtomicBool; 2],
    /// The growth of all local streams since the last report, and the growth that triggers another.
    pub unreported: [AtomicI64; 2],
    pub report_step: [AtomicU64; 2],
    /// This server's free space once its followers have caught up. May be negative.
    pub slack: [AtomicI64; 2],
    /// How far a follower may exceed the limit while its group has no majority without it.
    pub reserve: [AtomicI64; 2],
    /// The disk has space for everything that local followers lack, regardless of `max_file_store`.
    pub disk_is_sufficient: AtomicBool,
    /// The disk's space for entries, as of the last report.
    pub reported_disk: AtomicU64,
}

/// The free space of another server.
#[derive(Debug, Default)]
pub struct PeerFreeSpace {
    peer: AtomicU64,
    /// The streams that this server leads, and that have a member on the other server. `followed`
    /// has the streams that the other server leads, and that have a member here.
    pub led: [SizeTotal; 2],
    pub followed: [SizeTotal; 2],
    pub has_reported: AtomicBool,
    pub is_down: AtomicBool,
    /// That server's limits are reached when [`SizeTotal::growth`] of `led` reaches these values.
    pub ceiling: [AtomicI64; 2],
    pub disk_ceiling: AtomicI64,
    /// The space for Raft entries on that server's disk. Removed messages only free such space once
    /// their files are gone.
    pub disk: AtomicI64,
    /// That server's own [`ClusterFreeSpace::slack`].
    pub slack: [AtomicI64; 2],
}

/// The total size of a set of streams.
#[derive(Debug, Default)]
pub struct SizeTotal {
    /// The sizes of the streams when they were added, minus their sizes when they were removed.
    pub initial_bytes: AtomicI64,
    /// How much the streams have grown while they were in the set.
    pub growth: AtomicI64,
    /// A digest of the set of streams.
    pub digest: AtomicU64,
}

/// The free space that a majority of a group has for new messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MajorityFreeSpace {
    /// Within `max_file_store` or `max_memory_store`.
    pub store: u64,
    pub disk: u64,
}

/// One open stream's contribution to the sums.
#[derive(Debug)]
pub struct SpaceClaim {
    free_space: Arc<ClusterFreeSpace>,
    storage: usize,
    digest: u64,
    /// The bytes that are included in the sums.
    bytes: u64,
    /// A hash of the leader and the members from which `peers` was built.
    membership_hash: u64,
    leader: LeaderLocation,
    /// The other servers with members.
    peers: Vec<MemberServer>,
    /// The size of a majority. A learner counts its own vote, because an entry that it has not seen
    /// yet may promote it.
    majority: usize,
    /// The stream's member has stopped at this server's limit.
    pub(crate) has_stopped: bool,
}

/// Another server that has a member of a stream's group.
#[derive(Debug)]
struct MemberServer {
    /// The server's slot in the table, or `None` if the table is full.
    slot: Option<usize>,
    is_voter: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderLocation {
    Unknown,
    Local,
    Remote(usize),
}

/// The state of a server that cannot fit everything that its leaders have within its limit.
struct Overrun {
    storage: usize,
    /// The server's [`ClusterFreeSpace::slack`], which is negative.
    slack: i64,
    extent: OverrunExtent,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OverrunExtent {
    /// No more than [`ClusterFreeSpace::reserve`].
    WithinReserve,
    /// More than the reserve, but the disk has the space.
    WithinDisk,
    Unaffordable,
}

pub fn to_signed(bytes: u64) -> i64 {
    i64::try_from(bytes).map_or(UNLIMITED, |bytes| bytes.min(UNLIMITED))
}

/// A cheap hash of a 64-bit value.
fn mix(number: u64) -> u64 {
    let mixed = (number ^ number >> 31).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (mixed ^ mixed >> 29).wrapping_mul(0xBF58_476D_1CE4_E5B9)
}

impl ClusterFreeSpace {
    fn table(&self) -> &[PeerFreeSpace] {
        let new = || (0..PEERS_MAX).map(|_| PeerFreeSpace::default()).collect();
        self.peers.get_or_init(new)
    }

    /// Returns the slot of `peer`, claiming the first free one if it has none. Returns `None` if
    /// the table is full.
    fn slot_of(&self, peer: Peer) -> Option<usize> {
        self.table().iter().position(|entry| {
            let claimed = entry.peer.compare_exchange(0, peer.0, Relaxed, Relaxed);
            claimed.is_ok() || claimed == Err(peer.0)
        })
    }

    /// Records the disk's current space for entries. Returns whether the other servers should be
    /// notified before the next heartbeat. This is needed because moving Raft entries into segments
    /// frees space without any stream shrinking.
    pub fn record_disk_space(&self, bytes: u64) -> bool {
        let reported = self.reported_disk.load(Relaxed);
        let should_report = bytes.saturating_sub(reported) > (reported / 8).max(REPORT_STEP);
        if should_report {
            self.reported_disk.store(bytes, Relaxed);
        }
        should_report
    }

    pub fn for_peer(&self, peer: Peer) -> Option<&PeerFreeSpace> {
        Some(&self.table()[self.slot_of(peer)?])
    }

    pub fn iter(&self) -> impl Iterator<Item = (Peer, &PeerFreeSpace)> {
        let entries = self.table().iter().map(|entry| (entry.peer(), entry));
        entries.take_while(|(peer, _)| peer.0 != 0)
    }
}

impl PeerFreeSpace {
    fn peer(&self) -> Peer {
        Peer(self.peer.load(Relaxed))
    }

    fn slack(&self, storage: usize) -> i64 {
        if self.has_reported.load(Relaxed) {
            self.slack[storage].load(Relaxed)
        } else {
            UNLIMITED
        }
    }

    /// The server's free space once it has stored everything that the local leaders have, plus
    /// `unreported` bytes.
    pub fn space(&self, storage: usize, unreported: i64) -> MajorityFreeSpace {
        if !self.has_reported.load(Relaxed) {
            return MajorityFreeSpace::UNLIMITED;
        }
        let growth = self.led[storage].growth.load(Relaxed) + unreported;
        let disk = match storage {
            FILES => (self.disk_ceiling.load(Relaxed) - growth).min(self.disk.load(Relaxed)),
            _ => UNLIMITED,
        };
        let store = self.ceiling[storage].load(Relaxed) - growth;
        MajorityFreeSpace {
            store: store.max(0).unsigned_abs(),
            disk: disk.max(0).unsigned_abs(),
        }
    }
}

impl SizeTotal {
    pub fn bytes(&self) -> i64 {
        self.initial_bytes.load(Relaxed) + self.growth.load(Relaxed)
    }
}

impl MajorityFreeSpace {
    pub(crate) const UNLIMITED: MajorityFreeSpace = MajorityFreeSpace {
        store: u64::MAX,
        disk: u64::MAX,
    };
}

impl SpaceClaim {
    /// Creates the claim for a stream with this number, storage type and size, which has no group
    /// yet.
    pub fn new(
        free_space: &Arc<ClusterFreeSpace>,
        stream_number: u64,
        storage: usize,
        bytes: u64,
    ) -> SpaceClaim {
        SpaceClaim {
            free_space: Arc::clone(free_space),
            storage,
            digest: mix(stream_number),
            bytes,
            membership_hash: 0,
            leader: LeaderLocation::Unknown,
            peers: Vec::new(),
            majority: 1,
            has_stopped: false,
        }
    }

    /// Whether any server is near its limit for this storage type.
    #[inline]
    pub(crate) fn is_short(&self) -> bool {
        self.free_space.is_short[self.storage].load(Relaxed)
    }

    /// Updates the claim for the group's current leader and members.
    pub fn set_group(&mut self, me: Peer, leader: Option<Peer>, members: &Members) {
        let mut hash = leader.map_or(0, |leader| leader.0);
        for member in &members.0 {
            hash = mix(hash) ^ member.id ^ u64::from(member.is_voter);
        }
        if hash == self.membership_hash {
            return;
        }
        self.membership_hash = hash;

        // Take the stream out of the old group's sums, and add it to the new group's at the end.
        self.adjust_totals(-1);
        self.leader = match leader {
            Some(peer) if peer == me => LeaderLocation::Local,
            Some(peer) => (self.free_space.slot_of(peer))
                .map_or(LeaderLocation::Unknown, LeaderLocation::Remote),
            None => LeaderLocation::Unknown,
        };

        self.peers.clear();
        for member in members.0.iter().filter(|member| member.peer != me) {
            let slot = self.free_space.slot_of(member.peer);
            let is_voter = member.is_voter && !member.is_placeholder();
            // A member that is being replaced shares its server with its successor.
            let existing = self.peers.iter_mut().find(|server| server.slot == slot);
            match existing {
                Some(server) if slot.is_some() => server.is_voter |= is_voter,
                _ => self.peers.push(MemberServer { slot, is_voter }),
            }
        }

        let is_learner = members.voters().all(|voter| voter.peer != me);
        self.majority = majority(members.voters().count() + usize::from(is_learner));
        self.adjust_totals(1);
    }

    /// Visits the sums that include this stream.
    fn for_each_total(&self, visit: impl Fn(&SizeTotal)) {
        match self.leader {
            LeaderLocation::Unknown => {}
            LeaderLocation::Remote(slot) => {
                visit(&self.free_space.table()[slot].followed[self.storage])
            }
            LeaderLocation::Local => {
                for server in self.member_servers() {
                    visit(&server.led[self.storage]);
                }
            }
        }
    }

    /// The other servers with members, except those without a slot.
    fn member_servers(&self) -> impl Iterator<Item = &PeerFreeSpace> {
        let slots = self.peers.iter().filter_map(|server| server.slot);
        slots.map(|slot| &self.free_space.table()[slot])
    }

    /// Adds the stream to its sums, or removes it if `sign` is -1.
    fn adjust_totals(&self, sign: i64) {
        let digest = self.digest.wrapping_mul(sign.cast_unsigned());
        let bytes = sign * to_signed(self.bytes);
        self.for_each_total(|total| {
            total.initial_bytes.fetch_add(bytes, Relaxed);
            total.digest.fetch_add(digest, Relaxed);
        });
    }

    /// Sets the stream's size. Unless `is_exact`, small changes are reported later. Returns whether
    /// the other servers should be notified before the next heartbeat.
    #[inline]
    pub fn resize(&mut self, bytes: u64, is_exact: bool) -> bool {
        let change = bytes.abs_diff(self.bytes);
        let is_due = change >= AMPLE_REPORT_STEP || change >= REPORT_STEP && self.is_short();
        (is_due || is_exact && change > 0) && self.report_size(bytes)
    }

    fn report_size(&mut self, bytes: u64) -> bool {
        let growth = to_signed(bytes) - to_signed(self.bytes);
        self.bytes = bytes;
        self.for_each_total(|total| {
            total.growth.fetch_add(growth, Relaxed);
        });

        // Only the change that crosses the step requests a report.
        let step = self.free_space.report_step[self.storage].load(Relaxed);
        let previous = self.free_space.unreported[self.storage].fetch_add(growth, Relaxed);
        previous.unsigned_abs() < step && (previous + growth).unsigned_abs() >= step
    }

    /// The servers of the other voters. `None` represents a server without a slot.
    fn voters(&self) -> impl Iterator<Item = Option<&PeerFreeSpace>> + Clone {
        let voters = self.peers.iter().filter(|server| server.is_voter);
        voters.map(|server| Some(&self.free_space.table()[server.slot?]))
    }

    /// For a leader of size `bytes`: the free space of the followers that complete its majority.
    #[inline]
    pub fn majority_free_space(&self, bytes: u64) -> MajorityFreeSpace {
        if self.leader == LeaderLocation::Local && self.majority > 1 && self.is_short() {
            self.find_majority_free_space(to_signed(bytes) - to_signed(self.bytes))
        } else {
            MajorityFreeSpace::UNLIMITED
        }
    }

    fn find_majority_free_space(&self, unreported: i64) -> MajorityFreeSpace {
        let spaces = self.voters().filter_map(|server| match server {
            Some(server) if server.is_down.load(Relaxed) => None,
            Some(server) => Some(server.space(self.storage, unreported)),
            None => Some(MajorityFreeSpace::UNLIMITED),
        });

        // Find the most space that a majority has, counting the leader.
        let rank = |space: &MajorityFreeSpace| (space.store.min(space.disk), space.disk);
        let has_majority = |space: &MajorityFreeSpace| {
            let at_least_as_good = spaces.clone().filter(|other| rank(other) >= rank(space));
            1 + at_least_as_good.count() >= self.majority
        };
        // If too few servers are up, the group's problem is not a lack of space.
        let best = spaces.clone().filter(has_majority).max_by_key(rank);
        best.unwrap_or(MajorityFreeSpace::UNLIMITED)
    }

    /// For a leader of size `bytes`: the voters' servers that have no more free space than its
    /// majority.
    pub(crate) fn tightest_peers(&self, bytes: u64) -> impl Iterator<Item = Peer> {
        let space = self.majority_free_space(bytes);
        let unreported = to_signed(bytes) - to_signed(self.bytes);
        self.voters()
            .flatten()
            .filter(move |server| server.space(self.storage, unreported).store <= space.store)
            .map(PeerFreeSpace::peer)
    }

    /// For a leader: the members' servers that cannot store everything that they should.
    pub(crate) fn full_peers(&self) -> impl Iterator<Item = Peer> {
        let applies = self.leader == LeaderLocation::Local && self.is_short();
        self.member_servers()
            .filter(move |server| applies && server.slack(self.storage) < -COMPARE_MARGIN)
            .map(PeerFreeSpace::peer)
    }

    /// For a follower: whether it must stop at this server's limit. It stops only if its group has
    /// a majority without it. The followers that a group needs therefore continue, and receive the
    /// acks and the purge that follow the last messages.
    ///
    /// `wanted` are the members that the group is changing to. `is_lost` holds for the servers
    /// whose voters the group has lost.
    pub fn must_enforce_limit(
        &self,
        me: Peer,
        wanted: &[Peer],
        is_lost: impl Fn(Peer) -> bool,
    ) -> bool {
        let Some(overrun) = self.find_overrun() else {
            return false;
        };
        if overrun.extent == OverrunExtent::Unaffordable {
            return self.has_majority_of(|other| overrun.is_better_off(other));
        }

        // This server can afford to continue, so the others must be a dependable majority.
        self.has_majority_of(|other| overrun.is_better_off(other) && !is_lost(other.peer()))
            && !self.is_needed_after_shrinking(me, wanted, &overrun)
    }

    /// For a follower: by how much its leaders' streams exceed this server's limit, if they do.
    fn find_overrun(&self) -> Option<Overrun> {
        let LeaderLocation::Remote(leader_slot) = self.leader else {
            return None;
        };
        let free_space = &self.free_space;
        let slack = free_space.slack[self.storage].load(Relaxed);
        // A leader that sends no reports would not report a purge either.
        if slack >= 0 || !free_space.table()[leader_slot].has_reported.load(Relaxed) {
            return None;
        }

        let extent = if -slack <= free_space.reserve[self.storage].load(Relaxed) {
            OverrunExtent::WithinReserve
        } else if self.storage == FILES && free_space.disk_is_sufficient.load(Relaxed) {
            OverrunExtent::WithinDisk
        } else {
            OverrunExtent::Unaffordable
        };
        Some(Overrun {
            storage: self.storage,
            slack,
            extent,
        })
    }

    /// Whether the other voters for whose servers `counts` holds are a majority by themselves.
    fn has_majority_of(&self, counts: impl Fn(&PeerFreeSpace) -> bool) -> bool {
        let voters = self.voters().filter(|server| server.is_none_or(&counts));
        voters.count() >= self.majority
    }

    /// Whether the group is shrinking to `wanted`, and will then have no majority without `me`.
    fn is_needed_after_shrinking(&self, me: Peer, wanted: &[Peer], overrun: &Overrun) -> bool {
        let is_shrinking = wanted.len() <= self.voters().count();
        if !is_shrinking || !wanted.contains(&me) {
            return false;
        }

        let better_off = wanted
            .iter()
            .filter(|peer| **peer != me)
            .map(|peer| self.free_space.for_peer(*peer))
            .filter(|server| server.is_none_or(|other| overrun.is_better_off(other)));
        better_off.count() < majority(wanted.len())
    }
}

impl Overrun {
    /// Whether `other` is in a better position than this server to store further messages.
    fn is_better_off(&self, other: &PeerFreeSpace) -> bool {
        // The reserve exists to stand in for a server that is down.
        if self.extent == OverrunExtent::WithinReserve && other.is_down.load(Relaxed) {
            return false;
        }
        other.slack(self.storage) > self.slack + COMPARE_MARGIN
    }
}

impl Drop for SpaceClaim {
    fn drop(&mut self) {
        self.adjust_totals(-1);
    }
}
