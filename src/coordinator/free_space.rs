//! Reports this server's free space in its heartbeats, and estimates that of the other servers.
//! *Control path.*
//!
//! A report contains a server's free bytes, and the total size of the streams that it shares with
//! each other server (`trunkline_jetstream::room`). A follower's effective free space is its free
//! bytes minus everything that its leaders have stored and it has not. Two sums are compared only
//! if they cover the same streams, which is briefly not the case after a leader change.
//!
//! A server reports early when its streams have grown or shrunk by an eighth of the smallest free
//! space, and when the space for entries on its disk has grown by an eighth.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_consensus::{Peer, Peers, majority};
use trunkline_jetstream::capacity::{Capacity, Pool};
use trunkline_jetstream::room::{FILES, PeerFreeSpace, Tally, UNLIMITED, signed};

/// A server's free space, as sent in its heartbeat. Arrays are indexed by storage type.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct FreeSpaceReport {
    /// Free bytes within `max_memory_store` and `max_file_store`. Negative if a limit is exceeded.
    free: [i64; 2],
    /// The bytes of entries that its disk can accept at one time.
    disk: i64,
    /// The slack: the free bytes, by limit and on disk, that will remain once the server's follower
    /// replicas have caught up.
    slack: [i64; 2],
    /// Per other server: the streams that this server leads with a member there, and the streams
    /// that it follows from there.
    led: Vec<(Peer, [Sum; 2])>,
    followed: Vec<(Peer, [Sum; 2])>,
}

/// The total size of a set of streams, and a digest of that set.
type Sum = (i64, u64);

#[derive(Debug, Default)]
pub(super) struct FreeSpaceReports {
    /// Each server's last report, with the bytes of growth of locally led streams that the report
    /// already includes.
    heard: BTreeMap<Peer, (FreeSpaceReport, [i64; 2])>,
    /// The bytes that local followers have yet to store, and when the digests of the leaders' and
    /// followers' totals last matched. Indexed by storage type.
    owed: [(i64, Now); 2],
    /// Whether this server is near its limit while most others are not.
    is_cramped: [bool; 2],
}

/// Maximum delay of a heartbeat that reports an urgent change.
pub(super) const REPORT_WITHIN: Duration = Duration::from_millis(1);
/// After this long, sums over different sets of streams are compared anyway, because a replica may
/// be permanently missing.
const DISAGREEMENT_MAX: Duration = Duration::from_secs(2);
/// While every server has more free space than this, leaders skip the check for individual
/// messages.
const AMPLE_BYTES: i64 = 256 << 20;
const REPORT_STEP_MIN: u64 = 32 << 10;
/// Disk space that a follower leaves free when it catches up beyond its limit, because files grow
/// in steps.
const DISK_MARGIN: u64 = 8 << 20;
const RESERVE_MIN: i64 = 4 << 20;

fn sum_of(tally: &Tally) -> Sum {
    (tally.bytes(), tally.digest.load(Relaxed))
}

fn find(sums: &[(Peer, [Sum; 2])], peer: Peer, kind: usize) -> Sum {
    let found = sums.iter().find(|(other, _)| *other == peer);
    found.map_or((0, 0), |(_, sums)| sums[kind])
}

fn pools(capacity: &Capacity) -> [&Pool; 2] {
    [&capacity.memory, &capacity.storage]
}

/// Whether this server or any live server is short of disk space for more entries.
fn is_any_disk_short(capacity: &Capacity) -> bool {
    let up = (capacity.rooms.all()).filter(|(_, it)| !it.is_down.load(Relaxed));
    let others = up.map(|(_, it)| it.room(FILES, 0).disk);
    let mut all = others.chain([capacity.disk.room_for_entries()]);
    all.any(|it| signed(it) < AMPLE_BYTES)
}

impl FreeSpaceReport {
    /// Clamps another server's numbers, so that sums of them cannot overflow.
    fn bounded(mut self) -> FreeSpaceReport {
        let sums = self.led.iter_mut().chain(&mut self.followed);
        let sums = sums.flat_map(|(_, sums)| sums).map(|(bytes, _)| bytes);
        let own = self.free.iter_mut().chain(&mut self.slack);
        for bytes in own.chain([&mut self.disk]).chain(sums) {
            *bytes = (*bytes).clamp(-UNLIMITED, UNLIMITED);
        }
        self
    }
}

impl FreeSpaceReports {
    /// Whether other servers should lead instead, because they have free space and this one has
    /// hardly any.
    pub(super) fn is_cramped(&self) -> bool {
        self.is_cramped.contains(&true)
    }

    /// Handles the report in a heartbeat. Earlier versions send none. Returns whether this server
    /// should report soon.
    pub(super) fn handle_report(
        &mut self,
        (from, report): (Peer, Option<FreeSpaceReport>),
        capacity: &Capacity,
        known_peers: &Peers,
        now: Now,
    ) -> bool {
        let Some(room) = capacity.rooms.of(from) else {
            return false;
        };
        if let Some(report) = report.map(FreeSpaceReport::bounded) {
            let covered = [0, FILES].map(|kind| {
                let own = &room.led[kind];
                let (bytes, digest) = find(&report.followed, known_peers.me, kind);
                if own.digest.load(Relaxed) == digest {
                    bytes - own.brought.load(Relaxed)
                } else {
                    own.grown.load(Relaxed)
                }
            });
            self.heard.insert(from, (report, covered));
        } else {
            self.heard.remove(&from);
            room.has_reported.store(false, Relaxed);
        }
        self.review(capacity, known_peers, now)
    }

    /// Recomputes the free space of all servers. Returns whether this server should report soon.
    pub(super) fn review(&mut self, capacity: &Capacity, known_peers: &Peers, now: Now) -> bool {
        let rooms = &capacity.rooms;
        for (peer, room) in rooms.all() {
            room.is_down.store(!known_peers.is_up(peer), Relaxed);
            if let Some((report, covered)) = self.heard.get(&peer) {
                self.set_ceilings(peer, room, report, *covered, known_peers);
            }
        }
        let mut is_news = false;
        for (kind, pool) in pools(capacity).into_iter().enumerate() {
            self.count_owed(kind, capacity, known_peers, now);
            let disk = (kind == FILES).then(|| signed(capacity.disk.room()));
            let slack = pool.left().min(disk.unwrap_or(UNLIMITED)) - self.owed[kind].0;
            let before = rooms.slack[kind].swap(slack, Relaxed);
            if let Some(disk) = disk {
                let does_suffice = disk - self.owed[kind].0 > signed(DISK_MARGIN);
                rooms.does_disk_suffice.store(does_suffice, Relaxed);
            }
            let max = signed(pool.max());
            rooms.reserve[kind].store((max / 8).max(RESERVE_MIN), Relaxed);

            let up = self.heard.iter().filter(|(it, _)| known_peers.is_up(**it));
            let others = up.map(|(_, (report, _))| report.slack[kind]);
            let all = others.clone().chain([slack]);
            let is_short = all.clone().any(|it| it < AMPLE_BYTES)
                || kind == FILES && is_any_disk_short(capacity);
            if rooms.is_short[kind].load(Relaxed) != is_short {
                rooms.is_short[kind].store(is_short, Relaxed);
            }
            // A server with no storage of this type has no replica that could fill it.
            let least = all.filter(|it| *it != 0).map(i64::unsigned_abs).min();
            let step = (least.unwrap_or(0) / 8).max(REPORT_STEP_MIN);
            rooms.report_step[kind].store(step, Relaxed);

            // Hysteresis: the state is entered below 1/16 of the limit, and left above 1/8.
            let mark = max / if self.is_cramped[kind] { 8 } else { 16 };
            let roomier = others.filter(|it| *it > slack + max / 4);
            let is_cramped = max > 0
                && pool.left() - self.owed[kind].0 < mark
                && roomier.count() >= majority(known_peers.servers.len());
            is_news |= std::mem::replace(&mut self.is_cramped[kind], is_cramped) != is_cramped
                || (before < 0) != (slack < 0);
        }
        is_news
    }

    /// Stores a peer's ceilings: how far the local leaders' total growth may go before that peer is
    /// out of space.
    fn set_ceilings(
        &self,
        peer: Peer,
        room: &PeerFreeSpace,
        report: &FreeSpaceReport,
        covered: [i64; 2],
        known_peers: &Peers,
    ) {
        for (kind, covered) in covered.into_iter().enumerate() {
            let leaders = self.heard.iter().filter(|(it, _)| known_peers.is_up(**it));
            let owed = leaders.map(|(leader, (theirs, _))| {
                let led = find(&theirs.led, peer, kind);
                let followed = find(&report.followed, *leader, kind);
                // Count the lag only if the digests match. It is clamped at 0, because the
                // follower's report may be the more recent one.
                i64::from(led.1 == followed.1) * (led.0 - followed.0).max(0)
            });
            let left = covered - owed.fold(0, |sum, one| (sum + one).min(UNLIMITED));
            room.ceiling[kind].store(report.free[kind] + left, Relaxed);
            room.slack[kind].store(report.slack[kind], Relaxed);
            if kind == FILES {
                room.disk_ceiling.store(report.disk + left, Relaxed);
            }
        }
        room.disk.store(report.disk, Relaxed);
        room.has_reported.store(true, Relaxed);
    }

    /// Computes how far the local followers are behind their leaders, in bytes.
    fn count_owed(&mut self, kind: usize, capacity: &Capacity, known_peers: &Peers, now: Now) {
        let mut owed = 0;
        let mut do_agree = true;
        for (peer, room) in capacity.rooms.all() {
            if let Some((report, _)) = self.heard.get(&peer).filter(|_| known_peers.is_up(peer)) {
                let led = find(&report.led, known_peers.me, kind);
                let followed = sum_of(&room.followed[kind]);
                owed = (owed + led.0 - followed.0).clamp(-UNLIMITED, UNLIMITED);
                do_agree &= led.1 == followed.1;
            }
        }
        let (known, agreed_at) = &mut self.owed[kind];
        if do_agree {
            *known = owed;
            *agreed_at = now;
        } else if now.since(*agreed_at) >= DISAGREEMENT_MAX {
            *known = owed;
        } else {
            // The followers keep storing the outstanding bytes, which must not be counted twice.
            *known = (*known).min(owed.max(0));
        }
    }

    /// Builds the report for a heartbeat.
    pub(super) fn report(
        &mut self,
        capacity: &Capacity,
        known_peers: &Peers,
        now: Now,
    ) -> FreeSpaceReport {
        let rooms = &capacity.rooms;
        for unreported in &rooms.unreported {
            unreported.store(0, Relaxed);
        }
        self.review(capacity, known_peers, now);
        let sums = |of: fn(&PeerFreeSpace) -> &[Tally; 2]| -> Vec<(Peer, [Sum; 2])> {
            let all = (rooms.all()).map(|(peer, room)| (peer, of(room).each_ref().map(sum_of)));
            all.filter(|(_, sums)| *sums != [(0, 0); 2]).collect()
        };
        let disk = capacity.disk.room_for_entries();
        rooms.reported_disk.store(disk, Relaxed);
        FreeSpaceReport {
            free: pools(capacity).map(Pool::left),
            disk: signed(disk),
            slack: rooms.slack.each_ref().map(|it| it.load(Relaxed)),
            led: sums(|room| &room.led),
            followed: sums(|room| &room.followed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_consensus::{Member, Members, Presence};
    use trunkline_jetstream::room::Claim;

    const MB: u64 = 1 << 20;
    const PEERS: [Peer; 3] = [Peer(1), Peer(2), Peer(3)];

    struct Server {
        capacity: Capacity,
        reports: FreeSpaceReports,
        known_peers: Peers,
    }

    struct Replica(Claim, u64);

    fn cluster(megabytes: [u64; 3]) -> [Server; 3] {
        let up = || Presence {
            is_up: true,
            ..Presence::default()
        };
        [0, 1, 2].map(|place| Server {
            capacity: Capacity::new(0, megabytes[place] * MB),
            reports: FreeSpaceReports::default(),
            known_peers: Peers {
                me: PEERS[place],
                servers: PEERS.map(|peer| (peer, up())).into(),
                ..Peers::default()
            },
        })
    }

    fn set_leader(stream: &mut [Replica; 3], leader: usize) {
        let member = |peer: Peer| Member {
            id: 2 * peer.0 + 1,
            peer,
            is_voter: true,
        };
        let members = Members(PEERS.map(member).into());
        for (replica, me) in stream.iter_mut().zip(PEERS) {
            replica.0.set_group(me, Some(PEERS[leader]), &members);
        }
    }

    fn stream(servers: &[Server; 3], number: u64, leader: usize) -> [Replica; 3] {
        let new = |it: &Server| Replica(Claim::new(&it.capacity.rooms, number, FILES, 0), 0);
        let mut stream = servers.each_ref().map(new);
        set_leader(&mut stream, leader);
        stream
    }

    fn store(servers: &[Server; 3], stream: &mut [Replica; 3], megabytes: [u64; 3]) {
        for ((server, replica), now) in servers.iter().zip(stream).zip(megabytes) {
            let before = std::mem::replace(&mut replica.1, now * MB);
            server.capacity.storage.settle(before, now * MB);
            replica.0.resize(now * MB, true);
        }
    }

    fn exchange(servers: &mut [Server; 3]) {
        for from in [0, 1, 2, 0, 1, 2] {
            let it = &mut servers[from];
            let report = it.reports.report(&it.capacity, &it.known_peers, Now::ZERO);
            for it in servers
                .iter_mut()
                .filter(|it| it.known_peers.me != PEERS[from])
            {
                let heard = (PEERS[from], Some(report.clone()));
                (it.reports).handle_report(heard, &it.capacity, &it.known_peers, Now::ZERO);
            }
        }
    }

    fn room(leader: &Replica) -> u64 {
        leader.0.majority_room(leader.1).store / MB
    }

    #[test]
    fn the_room_is_the_same_however_far_the_followers_are() {
        let mut servers = cluster([100, 8, 8]);
        let mut one = stream(&servers, 1, 0);
        assert_eq!(room(&one[0]), u64::MAX / MB, "nothing is reported");
        exchange(&mut servers);
        for stored in [[5, 0, 0], [5, 3, 1], [5, 5, 5]] {
            store(&servers, &mut one, stored);
            assert_eq!(room(&one[0]), 3);
            exchange(&mut servers);
            assert_eq!(room(&one[0]), 3);
        }
        set_leader(&mut one, 1);
        assert_eq!(room(&one[1]), 95, "the large server completes a majority");
        set_leader(&mut one, 0);
        assert_eq!(room(&one[0]), 3);
    }

    #[test]
    fn a_burst_leaves_space_for_the_wal_of_a_follower() {
        let mut servers = cluster([10_000; 3]);
        let mut one = stream(&servers, 1, 0);
        let set_free = |servers: &[Server; 3], megabytes: u64| {
            (servers[1..].iter()).for_each(|it| it.capacity.disk.set_free(megabytes * MB));
        };
        let disk = |leader: &Replica| leader.0.majority_room(leader.1).disk / MB;
        set_free(&servers, 500);
        exchange(&mut servers);
        assert_eq!(disk(&one[0]), 200);
        store(&servers, &mut one, [200, 0, 0]);
        assert_eq!(disk(&one[0]), 0);

        store(&servers, &mut one, [200; 3]);
        servers[1].capacity.disk.recount_waiting(0, 200 * MB);
        servers[2].capacity.disk.recount_waiting(0, 200 * MB);
        exchange(&mut servers);
        assert_eq!(disk(&one[0]), 0, "segments have nothing yet");

        set_free(&servers, 300);
        let Capacity {
            disk: own, rooms, ..
        } = &servers[1].capacity;
        own.recount_waiting(200 * MB, 0);
        assert!(rooms.note_disk_room(own.room_for_entries()));
        assert!(!rooms.note_disk_room(own.room_for_entries()));
        exchange(&mut servers);
        assert_eq!(disk(&one[0]), 120);
    }

    #[test]
    fn two_leaders_share_the_room_of_a_follower() {
        let mut servers = cluster([100, 100, 8]);
        let mut one = stream(&servers, 1, 0);
        let mut other = stream(&servers, 2, 1);
        store(&servers, &mut one, [2, 0, 0]);
        store(&servers, &mut other, [0, 5, 0]);
        exchange(&mut servers);
        let down = servers[0].capacity.rooms.of(PEERS[1]).expect("a place");
        down.is_down.store(true, Relaxed);
        assert_eq!(room(&one[0]), 1);
    }

    #[test]
    fn only_a_minority_stops_and_it_goes_on_after_a_purge() {
        let mut servers = cluster([100, 8, 20]);
        let mut one = stream(&servers, 1, 0);
        store(&servers, &mut one, [21, 8, 20]);
        exchange(&mut servers);
        let stops = |all: &[Replica; 3]| {
            [0, 1, 2].map(|it| all[it].0.must_keep_to_limit(PEERS[it], &PEERS, |_| false))
        };
        assert_eq!((room(&one[0]), stops(&one)), (0, [false, true, false]));
        assert!(servers[1].reports.is_cramped() && !servers[2].reports.is_cramped());
        store(&servers, &mut one, [0, 8, 20]);
        exchange(&mut servers);
        assert_eq!((room(&one[0]), stops(&one)), (20, [false; 3]));
    }
}
