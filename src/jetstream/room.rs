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
const STEP: u64 = 16 << 10;
const AMPLE_STEP: u64 = 256 << 10;

/// One server counts as having more free space than another if the difference exceeds this.
const MARGIN: i64 = 256 << 10;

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
    pub does_disk_suffice: AtomicBool,
    /// The disk's space for entries, as of the last report.
    pub reported_disk: AtomicU64,
}

/// The free space of another server.
#[derive(Debug, Default)]
pub struct PeerFreeSpace {
    peer: AtomicU64,
    /// The streams that this server leads, and that have a member on the other server. `followed`
    /// has the streams that the other server leads, and that have a member here.
    pub led: [Tally; 2],
    pub followed: [Tally; 2],
    pub has_reported: AtomicBool,
    pub is_down: AtomicBool,
    /// That server's limits are reached when [`Tally::grown`] of `led` reaches these values.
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
pub struct Tally {
    /// The sizes of the streams when they were added, minus their sizes when they were removed.
    pub brought: AtomicI64,
    /// How much the streams have grown while they were in the set.
    pub grown: AtomicI64,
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
pub struct Claim {
    rooms: Arc<ClusterFreeSpace>,
    kind: usize,
    digest: u64,
    /// The bytes that are included in the sums.
    bytes: u64,
    /// A hash of the leader and the members from which `peers` was built.
    shape: u64,
    leader: Leader,
    /// The slots of the other servers with members, and whether those members vote.
    others: Vec<(Option<usize>, bool)>,
    /// The size of a majority. A learner counts its own vote, because an entry that it has not seen
    /// yet may promote it.
    majority: usize,
    /// The stream's member has stopped at this server's limit.
    pub(crate) has_stopped: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Leader {
    Unknown,
    Here,
    At(usize),
}

pub fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).map_or(UNLIMITED, |bytes| bytes.min(UNLIMITED))
}

/// A cheap hash of a 64-bit value.
fn mix(number: u64) -> u64 {
    let spread = (number ^ number >> 31).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (spread ^ spread >> 29).wrapping_mul(0xBF58_476D_1CE4_E5B9)
}

impl ClusterFreeSpace {
    fn table(&self) -> &[PeerFreeSpace] {
        let new = || (0..PEERS_MAX).map(|_| PeerFreeSpace::default()).collect();
        self.peers.get_or_init(new)
    }

    /// Returns the slot of `peer`, claiming the first free one if it has none. Returns `None` if
    /// the table is full.
    fn place_of(&self, peer: Peer) -> Option<usize> {
        self.table().iter().position(|one| {
            let taken = one.peer.compare_exchange(0, peer.0, Relaxed, Relaxed);
            taken.is_ok() || taken == Err(peer.0)
        })
    }

    /// Records the disk's current space for entries. Returns whether the other servers should be
    /// notified before the next heartbeat. This is needed because moving Raft entries into segments
    /// frees space without any stream shrinking.
    pub fn note_disk_room(&self, bytes: u64) -> bool {
        let reported = self.reported_disk.load(Relaxed);
        let is_news = bytes.saturating_sub(reported) > (reported / 8).max(STEP);
        if is_news {
            self.reported_disk.store(bytes, Relaxed);
        }
        is_news
    }

    pub fn of(&self, peer: Peer) -> Option<&PeerFreeSpace> {
        Some(&self.table()[self.place_of(peer)?])
    }

    pub fn all(&self) -> impl Iterator<Item = (Peer, &PeerFreeSpace)> {
        let all = self.table().iter().map(|one| (one.peer(), one));
        all.take_while(|(peer, _)| peer.0 != 0)
    }
}

impl PeerFreeSpace {
    fn peer(&self) -> Peer {
        Peer(self.peer.load(Relaxed))
    }

    fn slack(&self, kind: usize) -> i64 {
        if self.has_reported.load(Relaxed) {
            self.slack[kind].load(Relaxed)
        } else {
            UNLIMITED
        }
    }

    /// The server's free space once it has stored everything that the local leaders have, plus
    /// `unreported` bytes.
    pub fn room(&self, kind: usize, untold: i64) -> MajorityFreeSpace {
        if !self.has_reported.load(Relaxed) {
            return MajorityFreeSpace::UNLIMITED;
        }
        let grown = self.led[kind].grown.load(Relaxed) + untold;
        let disk = match kind {
            FILES => (self.disk_ceiling.load(Relaxed) - grown).min(self.disk.load(Relaxed)),
            _ => UNLIMITED,
        };
        let store = self.ceiling[kind].load(Relaxed) - grown;
        MajorityFreeSpace {
            store: store.max(0).unsigned_abs(),
            disk: disk.max(0).unsigned_abs(),
        }
    }
}

impl Tally {
    pub fn bytes(&self) -> i64 {
        self.brought.load(Relaxed) + self.grown.load(Relaxed)
    }
}

impl MajorityFreeSpace {
    pub(crate) const UNLIMITED: MajorityFreeSpace = MajorityFreeSpace {
        store: u64::MAX,
        disk: u64::MAX,
    };
}

impl Claim {
    /// Creates the claim for a stream with this number, storage type and size, which has no group
    /// yet.
    pub fn new(rooms: &Arc<ClusterFreeSpace>, number: u64, kind: usize, bytes: u64) -> Claim {
        Claim {
            rooms: Arc::clone(rooms),
            kind,
            digest: mix(number),
            bytes,
            shape: 0,
            leader: Leader::Unknown,
            others: Vec::new(),
            majority: 1,
            has_stopped: false,
        }
    }

    /// Whether any server is near its limit for this storage type.
    #[inline]
    pub(crate) fn is_short(&self) -> bool {
        self.rooms.is_short[self.kind].load(Relaxed)
    }

    /// Updates the claim for the group's current leader and members.
    pub fn set_group(&mut self, me: Peer, leader: Option<Peer>, members: &Members) {
        let ids = members.0.iter().map(|it| it.id ^ u64::from(it.is_voter));
        let shape = ids.fold(leader.map_or(0, |it| it.0), |shape, id| mix(shape) ^ id);
        if std::mem::replace(&mut self.shape, shape) == shape {
            return;
        }
        self.enter(-1);
        self.leader = match leader {
            Some(peer) if peer == me => Leader::Here,
            Some(peer) => (self.rooms.place_of(peer)).map_or(Leader::Unknown, Leader::At),
            None => Leader::Unknown,
        };
        self.others.clear();
        for member in members.0.iter().filter(|it| it.peer != me) {
            let place = self.rooms.place_of(member.peer);
            let votes = member.is_voter && !member.is_stand_in();
            // A member that is being replaced shares its server with its successor.
            match (self.others.iter_mut()).find(|it| place.is_some() && it.0 == place) {
                Some(known) => known.1 |= votes,
                None => self.others.push((place, votes)),
            }
        }
        let is_learner = members.voters().all(|it| it.peer != me);
        self.majority = majority(members.voters().count() + usize::from(is_learner));
        self.enter(1);
    }

    /// Visits the sums that include this stream.
    fn for_tallies(&self, visit: impl Fn(&Tally)) {
        match self.leader {
            Leader::Unknown => {}
            Leader::At(place) => visit(&self.rooms.table()[place].followed[self.kind]),
            Leader::Here => (self.others.iter().filter_map(|(place, _)| *place))
                .for_each(|place| visit(&self.rooms.table()[place].led[self.kind])),
        }
    }

    /// Adds the stream to its sums, or removes it if `sign` is -1.
    fn enter(&self, sign: i64) {
        let digest = self.digest.wrapping_mul(sign.cast_unsigned());
        self.for_tallies(|tally| {
            tally.brought.fetch_add(sign * signed(self.bytes), Relaxed);
            tally.digest.fetch_add(digest, Relaxed);
        });
    }

    /// Sets the stream's size. Unless `is_exact`, small changes are reported later. Returns whether
    /// the other servers should be notified before the next heartbeat.
    #[inline]
    pub fn resize(&mut self, bytes: u64, is_exact: bool) -> bool {
        let change = bytes.abs_diff(self.bytes);
        let is_due = change >= AMPLE_STEP || change >= STEP && self.is_short();
        (is_due || is_exact && change > 0) && self.tell(bytes)
    }

    fn tell(&mut self, bytes: u64) -> bool {
        let growth = signed(bytes) - signed(std::mem::replace(&mut self.bytes, bytes));
        self.for_tallies(|tally| {
            tally.grown.fetch_add(growth, Relaxed);
        });
        let step = self.rooms.report_step[self.kind].load(Relaxed);
        let before = self.rooms.unreported[self.kind].fetch_add(growth, Relaxed);
        before.unsigned_abs() < step && (before + growth).unsigned_abs() >= step
    }

    /// The servers of the other voters. `None` represents a server without a slot.
    fn voters(&self) -> impl Iterator<Item = Option<&PeerFreeSpace>> + Clone {
        let voters = self.others.iter().filter(|(_, votes)| *votes);
        voters.map(|(place, _)| place.map(|place| &self.rooms.table()[place]))
    }

    /// For a leader of size `bytes`: the free space of the followers that complete its majority.
    #[inline]
    pub fn majority_room(&self, bytes: u64) -> MajorityFreeSpace {
        if self.leader == Leader::Here && self.majority > 1 && self.is_short() {
            self.find_majority_room(signed(bytes) - signed(self.bytes))
        } else {
            MajorityFreeSpace::UNLIMITED
        }
    }

    fn find_majority_room(&self, untold: i64) -> MajorityFreeSpace {
        let up = (self.voters()).filter(|it| it.is_none_or(|it| !it.is_down.load(Relaxed)));
        let rooms = up.map(|it| {
            it.map_or(MajorityFreeSpace::UNLIMITED, |it| {
                it.room(self.kind, untold)
            })
        });
        let order = |room: &MajorityFreeSpace| (room.store.min(room.disk), room.disk);
        let has_majority = |room: &MajorityFreeSpace| {
            let as_good = rooms.clone().filter(|other| order(other) >= order(room));
            1 + as_good.count() >= self.majority
        };
        // If too few servers are up, the group's problem is not a lack of space.
        let best = rooms.clone().filter(has_majority).max_by_key(order);
        best.unwrap_or(MajorityFreeSpace::UNLIMITED)
    }

    /// For a leader of size `bytes`: the voters' servers that have no more free space than its
    /// majority.
    pub(crate) fn tightest_peers(&self, bytes: u64) -> impl Iterator<Item = Peer> {
        let room = self.majority_room(bytes);
        let untold = signed(bytes) - signed(self.bytes);
        let is_tight = move |it: &&PeerFreeSpace| it.room(self.kind, untold).store <= room.store;
        self.voters()
            .flatten()
            .filter(is_tight)
            .map(PeerFreeSpace::peer)
    }

    /// For a leader: the members' servers that cannot store everything that they should.
    pub(crate) fn full_peers(&self) -> impl Iterator<Item = Peer> {
        let is_asked = self.leader == Leader::Here && self.is_short();
        let places = self.others.iter().filter(move |_| is_asked);
        let others = places.filter_map(|(place, _)| Some(&self.rooms.table()[(*place)?]));
        others
            .filter(|it| it.slack(self.kind) < -MARGIN)
            .map(PeerFreeSpace::peer)
    }

    /// For a follower: whether it must stop at this server's limit. That is the case if this server
    /// cannot fit everything that its leaders have, and a majority of the group has more free
    /// space. The followers that a group needs therefore continue, and receive the acks and the
    /// purge that follow the last messages.
    ///
    /// A voter never comes back if `is_lost` holds for its server, or if that server is not in
    /// `wanted`. Only this member can end the wait for such a voter, so it continues as far as its
    /// disk allows.
    pub fn must_keep_to_limit(
        &self,
        me: Peer,
        wanted: &[Peer],
        is_lost: impl Fn(Peer) -> bool,
    ) -> bool {
        let slack = self.rooms.slack[self.kind].load(Relaxed);
        // A leader that sends no reports would not report a purge either.
        let reports = |place: usize| self.rooms.table()[place].has_reported.load(Relaxed);
        if slack >= 0 || !matches!(self.leader, Leader::At(place) if reports(place)) {
            return false;
        }
        let can_stand_in = -slack <= self.rooms.reserve[self.kind].load(Relaxed);
        let has_more = |other: &PeerFreeSpace| {
            other.slack(self.kind) > slack + MARGIN
                && !(can_stand_in && other.is_down.load(Relaxed))
        };
        let can_repair =
            can_stand_in || self.kind == FILES && self.rooms.does_disk_suffice.load(Relaxed);
        let counts =
            |other: &PeerFreeSpace| has_more(other) && !(can_repair && is_lost(other.peer()));
        let others = wanted.iter().filter(|it| **it != me);
        let roomier = others.filter(|it| self.rooms.of(**it).is_none_or(has_more));
        let will_be_needed = wanted.contains(&me) && roomier.count() < majority(wanted.len());
        self.voters().filter(|it| it.is_none_or(counts)).count() >= self.majority
            && !(can_repair && will_be_needed && wanted.len() <= self.voters().count())
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.enter(-1);
    }
}
