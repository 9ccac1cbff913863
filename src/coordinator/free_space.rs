//! Reports this server's free space in its heartbeats, and estimates that of the other servers.
//! *Control path.*
//!
//! A report contains a server's free bytes, and the total size of the streams that it shares with
//! each other server (`trunkline_jetstream::free_space`). A follower's effective free space is its
//! free bytes minus everything that its leaders have stored and it has not. Two sums are compared
//! only if they cover the same streams, which is briefly not the case after a leader change.
//!
//! A server reports early when its streams have grown or shrunk by an eighth of the smallest free
//! space, and when the space for entries on its disk has grown by an eighth.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::{Peer, Peers, majority};
use trunkline_jetstream::capacity::{Capacity, Pool};
use trunkline_jetstream::free_space::{FILES, PeerFreeSpace, SizeTotal, UNLIMITED, to_signed};

/// A server's free space, as sent in its heartbeat. Arrays are indexed by storage type.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct FreeSpaceReport {
    /// Free bytes within `max_memory_store` and `max_file_store`. Negative if a limit is exceeded.
    free: [i64; 2],
    /// The bytes of entries that its disk can accept at one time.
    disk: i64,
    /// The slack: the free bytes that will remain once the server's follower replicas have caught
    /// up. For files, it is the lower of what the limit and the disk allow.
    slack: [i64; 2],
    /// Per other server: the streams that this server leads with a member there, and the streams
    /// that it follows from there.
    led: Vec<(Peer, [SizeDigest; 2])>,
    followed: Vec<(Peer, [SizeDigest; 2])>,
}

/// The total size of a set of streams, and a digest of that set.
type SizeDigest = (i64, u64);

#[derive(Debug, Default)]
pub(super) struct FreeSpaceReports {
    /// Each server's last report, with the bytes of growth of locally led streams that the report
    /// already includes.
    reports: BTreeMap<Peer, (FreeSpaceReport, [i64; 2])>,
    /// Indexed by storage type.
    follower_lag: [FollowerLag; 2],
    /// Whether this server is near its limit while most others are not.
    is_low_on_space: [bool; 2],
}

/// How far the local followers are behind their leaders.
#[derive(Debug, Default)]
struct FollowerLag {
    /// The bytes that they have yet to store.
    bytes: i64,
    /// When the digests of the leaders' and followers' totals last matched.
    matched_at: MonoTime,
}

/// Maximum delay of a heartbeat that reports an urgent change.
pub(super) const URGENT_REPORT_DELAY: Duration = Duration::from_millis(1);
/// After this long, sums over different sets of streams are compared anyway, because a replica may
/// be permanently missing.
const MISMATCH_TIMEOUT: Duration = Duration::from_secs(2);
/// While every server has more free space than this, leaders skip the check for individual
/// messages.
const AMPLE_BYTES: i64 = 256 << 20;
const REPORT_STEP_MIN: u64 = 32 << 10;
/// Disk space that a follower leaves free when it catches up beyond its limit, because files grow
/// in steps.
const DISK_MARGIN: u64 = 8 << 20;
const RESERVE_MIN: i64 = 4 << 20;

fn size_digest(total: &SizeTotal) -> SizeDigest {
    (total.bytes(), total.digest.load(Relaxed))
}

fn find_sum(sums: &[(Peer, [SizeDigest; 2])], peer: Peer, storage: usize) -> SizeDigest {
    let found = sums.iter().find(|(other, _)| *other == peer);
    found.map_or((0, 0), |(_, sums)| sums[storage])
}

fn pools(capacity: &Capacity) -> [&Pool; 2] {
    [&capacity.memory, &capacity.storage]
}

/// Whether this server or any live server is short of disk space for more entries.
fn is_any_disk_short(capacity: &Capacity) -> bool {
    capacity
        .peer_free_space
        .iter()
        .filter(|(_, peer_space)| !peer_space.is_down.load(Relaxed))
        .map(|(_, peer_space)| peer_space.space(FILES, 0).disk)
        .chain([capacity.disk.available_for_entries()])
        .any(|bytes| to_signed(bytes) < AMPLE_BYTES)
}

impl FreeSpaceReport {
    /// Clamps another server's numbers, so that sums of them cannot overflow.
    fn clamped(mut self) -> FreeSpaceReport {
        let sums = self.led.iter_mut().chain(&mut self.followed);
        let sums = sums.flat_map(|(_, sums)| sums).map(|(bytes, _)| bytes);
        let totals = self.free.iter_mut().chain(&mut self.slack);
        for bytes in totals.chain([&mut self.disk]).chain(sums) {
            *bytes = (*bytes).clamp(-UNLIMITED, UNLIMITED);
        }
        self
    }
}

impl FreeSpaceReports {
    /// Whether other servers should lead instead, because they have free space and this one has
    /// hardly any.
    pub(super) fn is_low_on_space(&self) -> bool {
        self.is_low_on_space.contains(&true)
    }

    /// Handles the report in a heartbeat. Returns whether this server should report soon.
    pub(super) fn handle_report(
        &mut self,
        from: Peer,
        report: FreeSpaceReport,
        capacity: &Capacity,
        known_peers: &Peers,
        now: MonoTime,
    ) -> bool {
        let Some(peer_space) = capacity.peer_free_space.for_peer(from) else {
            return false;
        };

        let report = report.clamped();
        let covered = [0, FILES].map(|storage| {
            let total = &peer_space.led[storage];
            let (bytes, digest) = find_sum(&report.followed, known_peers.me, storage);
            if total.digest.load(Relaxed) == digest {
                bytes - total.initial_bytes.load(Relaxed)
            } else {
                total.growth.load(Relaxed)
            }
        });
        self.reports.insert(from, (report, covered));
        self.update(capacity, known_peers, now)
    }

    /// Recomputes the free space of all servers. Returns whether this server should report soon.
    pub(super) fn update(
        &mut self,
        capacity: &Capacity,
        known_peers: &Peers,
        now: MonoTime,
    ) -> bool {
        for (peer, peer_space) in capacity.peer_free_space.iter() {
            peer_space.is_down.store(!known_peers.is_up(peer), Relaxed);
            if let Some((report, covered)) = self.reports.get(&peer) {
                self.set_ceilings(peer, peer_space, report, *covered, known_peers);
            }
        }

        let mut should_report = false;
        for storage in [0, FILES] {
            self.update_follower_lag(storage, capacity, known_peers, now);
            should_report |= self.update_slack(storage, capacity, known_peers);
        }
        should_report
    }

    /// Recomputes this server's slack for one storage type, and the thresholds that depend on the
    /// slack of all servers. Returns whether this server should report soon.
    fn update_slack(&mut self, storage: usize, capacity: &Capacity, known_peers: &Peers) -> bool {
        let space = &capacity.peer_free_space;
        let pool = pools(capacity)[storage];
        let lag = self.follower_lag[storage].bytes;
        let disk = (storage == FILES).then(|| to_signed(capacity.disk.available()));
        let slack = pool.remaining().min(disk.unwrap_or(UNLIMITED)) - lag;
        let old_slack = space.slack[storage].swap(slack, Relaxed);
        if let Some(disk) = disk {
            let disk_suffices = disk - lag > to_signed(DISK_MARGIN);
            space.disk_is_sufficient.store(disk_suffices, Relaxed);
        }
        let max = to_signed(pool.max());
        space.reserve[storage].store((max / 8).max(RESERVE_MIN), Relaxed);

        let others = self
            .live_reports(known_peers)
            .map(|(_, report)| report.slack[storage]);
        let all = others.clone().chain([slack]);
        let is_short = all.clone().any(|bytes| bytes < AMPLE_BYTES)
            || storage == FILES && is_any_disk_short(capacity);
        if space.is_short[storage].load(Relaxed) != is_short {
            space.is_short[storage].store(is_short, Relaxed);
        }

        // A server with no storage of this type has no replica that could fill it.
        let min_slack = all.filter(|bytes| *bytes != 0).map(i64::unsigned_abs).min();
        let report_step = (min_slack.unwrap_or(0) / 8).max(REPORT_STEP_MIN);
        space.report_step[storage].store(report_step, Relaxed);

        // Hysteresis: the state is entered below 1/16 of the limit, and left above 1/8.
        let was_low = self.is_low_on_space[storage];
        let threshold = if was_low { max / 8 } else { max / 16 };
        let with_more_space = others.filter(|bytes| *bytes > slack + max / 4).count();
        let is_low = max > 0
            && pool.remaining() - lag < threshold
            && with_more_space >= majority(known_peers.servers.len());
        self.is_low_on_space[storage] = is_low;
        is_low != was_low || (old_slack < 0) != (slack < 0)
    }

    /// The last reports of the servers that are up.
    fn live_reports(
        &self,
        known_peers: &Peers,
    ) -> impl Iterator<Item = (Peer, &FreeSpaceReport)> + Clone {
        self.reports
            .iter()
            .filter(|(peer, _)| known_peers.is_up(**peer))
            .map(|(peer, (report, _))| (*peer, report))
    }

    /// Stores a peer's ceilings: how far the local leaders' total growth may go before that peer is
    /// out of space.
    fn set_ceilings(
        &self,
        peer: Peer,
        peer_space: &PeerFreeSpace,
        report: &FreeSpaceReport,
        covered: [i64; 2],
        known_peers: &Peers,
    ) {
        for (storage, covered) in covered.into_iter().enumerate() {
            let mut lag = 0;
            for (leader, leader_report) in self.live_reports(known_peers) {
                let (led, led_digest) = find_sum(&leader_report.led, peer, storage);
                let (followed, followed_digest) = find_sum(&report.followed, leader, storage);
                // The lag is clamped at 0, because the follower's report may be more recent.
                if led_digest == followed_digest {
                    lag = (lag + (led - followed).max(0)).min(UNLIMITED);
                }
            }

            let offset = covered - lag;
            peer_space.ceiling[storage].store(report.free[storage] + offset, Relaxed);
            peer_space.slack[storage].store(report.slack[storage], Relaxed);
            if storage == FILES {
                peer_space.disk_ceiling.store(report.disk + offset, Relaxed);
            }
        }
        peer_space.disk.store(report.disk, Relaxed);
        peer_space.has_reported.store(true, Relaxed);
    }

    /// Computes how far the local followers are behind their leaders, in bytes.
    fn update_follower_lag(
        &mut self,
        storage: usize,
        capacity: &Capacity,
        known_peers: &Peers,
        now: MonoTime,
    ) {
        let mut lag = 0;
        let mut digests_match = true;
        for (peer, peer_space) in capacity.peer_free_space.iter() {
            if known_peers.is_up(peer)
                && let Some((report, _)) = self.reports.get(&peer)
            {
                let (led, led_digest) = find_sum(&report.led, known_peers.me, storage);
                let (followed, followed_digest) = size_digest(&peer_space.followed[storage]);
                lag = (lag + led - followed).clamp(-UNLIMITED, UNLIMITED);
                digests_match &= led_digest == followed_digest;
            }
        }

        let stored = &mut self.follower_lag[storage];
        if digests_match {
            stored.bytes = lag;
            stored.matched_at = now;
        } else if now.since(stored.matched_at) >= MISMATCH_TIMEOUT {
            stored.bytes = lag;
        } else {
            // The followers keep storing the outstanding bytes, which must not be counted twice.
            stored.bytes = stored.bytes.min(lag.max(0));
        }
    }

    /// Builds the report for a heartbeat.
    pub(super) fn report(
        &mut self,
        capacity: &Capacity,
        known_peers: &Peers,
        now: MonoTime,
    ) -> FreeSpaceReport {
        let space = &capacity.peer_free_space;
        for unreported in &space.unreported {
            unreported.store(0, Relaxed);
        }
        self.update(capacity, known_peers, now);

        let sums = |select: fn(&PeerFreeSpace) -> &[SizeTotal; 2]| -> Vec<(Peer, [SizeDigest; 2])> {
            space
                .iter()
                .map(|(peer, peer_space)| (peer, select(peer_space).each_ref().map(size_digest)))
                .filter(|(_, sums)| *sums != [(0, 0); 2])
                .collect()
        };
        let disk = capacity.disk.available_for_entries();
        space.reported_disk.store(disk, Relaxed);
        FreeSpaceReport {
            free: pools(capacity).map(Pool::remaining),
            disk: to_signed(disk),
            slack: space.slack.each_ref().map(|slack| slack.load(Relaxed)),
            led: sums(|peer_space| &peer_space.led),
            followed: sums(|peer_space| &peer_space.followed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_consensus::{Member, Members, PeerInfo};
    use trunkline_jetstream::free_space::SpaceClaim;

    const MB: u64 = 1 << 20;
    const PEERS: [Peer; 3] = [Peer(1), Peer(2), Peer(3)];

    struct Server {
        capacity: Capacity,
        reports: FreeSpaceReports,
        known_peers: Peers,
    }

    struct Replica(SpaceClaim, u64);

    fn cluster(megabytes: [u64; 3]) -> [Server; 3] {
        let up = || PeerInfo {
            is_up: true,
            ..PeerInfo::default()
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
        let new = |value: &Server| {
            Replica(
                SpaceClaim::new(&value.capacity.peer_free_space, number, FILES, 0),
                0,
            )
        };
        let mut stream = servers.each_ref().map(new);
        set_leader(&mut stream, leader);
        stream
    }

    fn store(servers: &[Server; 3], stream: &mut [Replica; 3], megabytes: [u64; 3]) {
        for ((server, replica), now) in servers.iter().zip(stream).zip(megabytes) {
            let old_slack = std::mem::replace(&mut replica.1, now * MB);
            server.capacity.storage.update_usage(old_slack, now * MB);
            replica.0.resize(now * MB, true);
        }
    }

    fn exchange(servers: &mut [Server; 3]) {
        for from in [0, 1, 2, 0, 1, 2] {
            let value = &mut servers[from];
            let report = value
                .reports
                .report(&value.capacity, &value.known_peers, MonoTime::ZERO);
            for value in servers
                .iter_mut()
                .filter(|value| value.known_peers.me != PEERS[from])
            {
                (value.reports).handle_report(
                    PEERS[from],
                    report.clone(),
                    &value.capacity,
                    &value.known_peers,
                    MonoTime::ZERO,
                );
            }
        }
    }

    fn peer_space(leader: &Replica) -> u64 {
        leader.0.majority_free_space(leader.1).store / MB
    }

    #[test]
    fn the_space_is_the_same_however_far_the_followers_are() {
        let mut servers = cluster([100, 8, 8]);
        let mut bytes = stream(&servers, 1, 0);
        assert_eq!(peer_space(&bytes[0]), u64::MAX / MB, "nothing is reported");
        exchange(&mut servers);
        for stored in [[5, 0, 0], [5, 3, 1], [5, 5, 5]] {
            store(&servers, &mut bytes, stored);
            assert_eq!(peer_space(&bytes[0]), 3);
            exchange(&mut servers);
            assert_eq!(peer_space(&bytes[0]), 3);
        }
        set_leader(&mut bytes, 1);
        assert_eq!(
            peer_space(&bytes[1]),
            95,
            "the large server completes a majority"
        );
        set_leader(&mut bytes, 0);
        assert_eq!(peer_space(&bytes[0]), 3);
    }

    #[test]
    fn a_burst_leaves_space_for_the_wal_of_a_follower() {
        let mut servers = cluster([10_000; 3]);
        let mut bytes = stream(&servers, 1, 0);
        let set_free = |servers: &[Server; 3], megabytes: u64| {
            (servers[1..].iter()).for_each(|value| value.capacity.disk.set_free(megabytes * MB));
        };
        let disk = |leader: &Replica| leader.0.majority_free_space(leader.1).disk / MB;
        set_free(&servers, 500);
        exchange(&mut servers);
        assert_eq!(disk(&bytes[0]), 200);
        store(&servers, &mut bytes, [200, 0, 0]);
        assert_eq!(disk(&bytes[0]), 0);

        store(&servers, &mut bytes, [200; 3]);
        servers[1].capacity.disk.update_pending_bytes(0, 200 * MB);
        servers[2].capacity.disk.update_pending_bytes(0, 200 * MB);
        exchange(&mut servers);
        assert_eq!(disk(&bytes[0]), 0, "segments have nothing yet");

        set_free(&servers, 300);
        let Capacity {
            disk: own,
            peer_free_space: space,
            ..
        } = &servers[1].capacity;
        own.update_pending_bytes(200 * MB, 0);
        assert!(space.record_disk_space(own.available_for_entries()));
        assert!(!space.record_disk_space(own.available_for_entries()));
        exchange(&mut servers);
        assert_eq!(disk(&bytes[0]), 120);
    }

    #[test]
    fn two_leaders_share_the_space_of_a_follower() {
        let mut servers = cluster([100, 100, 8]);
        let mut bytes = stream(&servers, 1, 0);
        let mut other = stream(&servers, 2, 1);
        store(&servers, &mut bytes, [2, 0, 0]);
        store(&servers, &mut other, [0, 5, 0]);
        exchange(&mut servers);
        let down = servers[0]
            .capacity
            .peer_free_space
            .for_peer(PEERS[1])
            .expect("a place");
        down.is_down.store(true, Relaxed);
        assert_eq!(peer_space(&bytes[0]), 1);
    }

    #[test]
    fn only_a_minority_stops_and_it_goes_on_after_a_purge() {
        let mut servers = cluster([100, 8, 20]);
        let mut bytes = stream(&servers, 1, 0);
        store(&servers, &mut bytes, [21, 8, 20]);
        exchange(&mut servers);
        let stops = |all: &[Replica; 3]| {
            [0, 1, 2].map(|value| {
                all[value]
                    .0
                    .must_enforce_limit(PEERS[value], &PEERS, |_| false)
            })
        };
        assert_eq!(
            (peer_space(&bytes[0]), stops(&bytes)),
            (0, [false, true, false])
        );
        assert!(servers[1].reports.is_low_on_space() && !servers[2].reports.is_low_on_space());
        store(&servers, &mut bytes, [0, 8, 20]);
        exchange(&mut servers);
        assert_eq!((peer_space(&bytes[0]), stops(&bytes)), (20, [false; 3]));
    }
}
