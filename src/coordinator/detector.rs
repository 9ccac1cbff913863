//! The failure detector. It tracks every other server's last heartbeat, and which servers are up.
//! *Control path.*
//!
//! A server is up once its heartbeat shows that it also receives this server's heartbeats. A slow
//! server is not treated as dead:
//!
//! | observation | the server is considered down |
//! |---|---|
//! | its links close | immediately |
//! | its kernel does not respond | after `unreachable_timeout` |
//! | its kernel responds, but its process is silent | after `peer_timeout` |
//! | bytes arrive on any link, however slowly | never |
//!
//! Both timeouts restart after a pause of this server: a period in which its process did not run.
//!
//! A proxy acknowledges packets itself, so the loss of a machine behind it is detected only after
//! `peer_timeout`. So is the loss of a server in another cluster, without a gateway connection to
//! it. A server with a stalled disk is up (see `disk_watch`), but its streams effectively have one
//! replica fewer.
//!
//! Invariants
//! - A server that is up also has `is_reachable` set.
//! - This server has no entry, and there are at most [`SERVERS_MAX`] entries.

use super::context::Context;
use super::heartbeat::Heartbeat;
use super::setup::{Network, Setup};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::{Peer, PeerLiveness};
use trunkline_jetstream::cluster::{HEARTBEAT_INTERVAL, messages, subjects};

#[derive(Debug)]
pub(super) struct FailureDetector {
    peers: BTreeMap<Peer, PeerRecord>,
    /// When this server's last pause ended.
    resumed_at: MonoTime,
    /// When any server, including this one, last came up.
    last_join_at: MonoTime,
}

#[derive(Debug)]
struct PeerRecord {
    heartbeat: Heartbeat,
    received_at: MonoTime,
    liveness: PeerLiveness,
    /// Another process with the same name has sent a heartbeat since `received_at`, so the liveness
    /// data may be that process's.
    has_duplicate: bool,
    /// The server is alive, and its links are open.
    is_reachable: bool,
    /// Since when the peer and this server have been receiving each other's heartbeats.
    up_since: Option<MonoTime>,
}

/// After this long without heartbeats, a server is replaced by a later one with the same name.
const DUPLICATE_TAKEOVER_TIMEOUT: Duration = Duration::from_millis(1500);
const SERVERS_MAX: usize = 2048;

impl PeerRecord {
    fn is_alive(&self, setup: &Setup, resumed_at: MonoTime, now: MonoTime) -> bool {
        if self.has_duplicate {
            return now.since(self.received_at.max(resumed_at)) < DUPLICATE_TAKEOVER_TIMEOUT;
        }
        now.since(self.liveness.last_received_at().max(resumed_at)) < setup.peer_timeout
            && self.liveness.unreachable_for(resumed_at) < setup.unreachable_timeout
    }
}

impl FailureDetector {
    pub(super) fn new(now: MonoTime) -> FailureDetector {
        FailureDetector {
            peers: BTreeMap::new(),
            resumed_at: MonoTime::default(),
            last_join_at: now,
        }
    }

    /// Records that this server was paused, so the other servers' heartbeats are still unread in
    /// its sockets.
    pub(super) fn handle_pause(&mut self, now: MonoTime) {
        self.resumed_at = now;
    }

    /// Records a heartbeat. Returns it with its sender, unless it is ignored.
    pub(super) fn handle_heartbeat(
        &mut self,
        bytes: &[u8],
        context: &mut Context,
    ) -> Option<(Peer, &mut Heartbeat)> {
        let Some(heartbeat) = messages::decode::<Heartbeat>(bytes) else {
            context
                .outbox
                .log_once("Ignoring an unreadable heartbeat from another server");
            return None;
        };
        if heartbeat.boot == context.boot_id {
            return None;
        }

        let peer = Peer::named(&heartbeat.name);
        let now = context.time.now;
        let existing = self.peers.get(&peer);
        let is_new_process =
            existing.is_none_or(|existing| existing.heartbeat.boot != heartbeat.boot);
        if is_new_process && !Heartbeat::is_from_supported_release(bytes) {
            context.outbox.log_once(&format!(
                "Server {:?} runs a release before 0.7, and is excluded from JetStream until it \
                 is upgraded",
                heartbeat.name
            ));
            return None;
        }

        let is_duplicate = is_new_process && existing.is_some_and(|existing| existing.is_reachable);
        if peer == context.known_peers.me || is_duplicate {
            // After a power loss, a server's new heartbeats may arrive before its old links are
            // closed.
            if existing
                .is_none_or(|existing| now.since(existing.received_at) < 2 * HEARTBEAT_INTERVAL)
            {
                let name = &heartbeat.name;
                context.outbox.log_once(&format!(
                    "Two servers have the name {name:?}: the later one is excluded from JetStream \
                     until it has a server_name of its own"
                ));
            }
            if let Some(existing) = self.peers.get_mut(&peer) {
                existing.has_duplicate = true;
            }
            return None;
        }
        if existing.is_none() && self.peers.len() >= SERVERS_MAX {
            return None;
        }

        let has_changed = existing.is_none_or(|existing| {
            !existing.is_reachable
                || existing.heartbeat.offer != heartbeat.offer
                || existing.heartbeat.cluster != heartbeat.cluster
        });
        if has_changed {
            context.heartbeat_timer.send_soon();
        }

        let up_since = match existing {
            Some(existing) if !is_new_process => existing.up_since,
            _ => None,
        };
        let capacity = &context.setup.server.capacity;
        let liveness = match existing {
            Some(existing) => existing.liveness.clone(),
            None => capacity.liveness.handle_for(&heartbeat.name),
        };
        liveness.record_heartbeat(heartbeat.is_stalled, now);
        liveness.set_watched(true);
        let record = PeerRecord {
            heartbeat,
            received_at: now,
            liveness,
            has_duplicate: false,
            is_reachable: true,
            up_since,
        };
        self.peers.insert(peer, record);

        debug_assert!(self.peers.len() <= SERVERS_MAX);
        Some((peer, &mut self.peers.get_mut(&peer)?.heartbeat))
    }

    /// Re-evaluates which servers are up. Runs at least once per local heartbeat.
    pub(super) fn update_status(&mut self, context: &Context, network: &mut dyn Network) {
        let now = context.time.now;
        let boot_id = context.boot_id;
        for record in self.peers.values_mut().filter(|record| record.is_reachable) {
            record.is_reachable = record.is_alive(&context.setup, self.resumed_at, now)
                && network.has_subscriber(&subjects::presence(record.heartbeat.boot));
            if !record.is_reachable {
                record.liveness.set_watched(false);
            }

            let is_up =
                record.is_reachable && record.heartbeat.reachable_boot_ids.contains(&boot_id);
            if is_up && record.up_since.is_none() {
                self.last_join_at = now;
            }
            record.up_since = is_up.then(|| record.up_since.unwrap_or(now));
        }

        debug_assert!(
            self.peers
                .values()
                .all(|record| record.is_reachable || record.up_since.is_none())
        );
        debug_assert!(!self.peers.contains_key(&context.known_peers.me));
    }

    /// The other servers that are up, in any cluster.
    pub(super) fn up(&self) -> impl Iterator<Item = (Peer, &Heartbeat)> + Clone {
        self.peers
            .iter()
            .filter(|(_, record)| record.up_since.is_some())
            .map(|(peer, record)| (*peer, &record.heartbeat))
    }

    /// The other servers that are up and in the JetStream cluster with this id.
    pub(super) fn up_in(&self, cluster: u64) -> impl Iterator<Item = (Peer, &Heartbeat)> + Clone {
        self.up()
            .filter(move |(_, heartbeat)| heartbeat.cluster == cluster)
    }

    /// The other servers that are up, except those in another JetStream cluster than this one. The
    /// id 0 stands for no cluster, which conflicts with none.
    pub(super) fn up_in_no_other(
        &self,
        cluster: u64,
    ) -> impl Iterator<Item = (Peer, &Heartbeat)> + Clone {
        self.up()
            .filter(move |(_, heartbeat)| cluster == 0 || [0, cluster].contains(&heartbeat.cluster))
    }

    /// Every server ever seen, with its last heartbeat and the time since which it has been up.
    pub(super) fn all(&self) -> impl Iterator<Item = (Peer, &Heartbeat, Option<MonoTime>)> {
        self.peers
            .iter()
            .map(|(peer, record)| (*peer, &record.heartbeat, record.up_since))
    }

    /// Whether a server is alive, even if it does not receive this server's heartbeats.
    pub(super) fn is_reachable(&self, server: Peer) -> bool {
        self.peers
            .get(&server)
            .is_some_and(|record| record.is_reachable)
    }

    /// The last heartbeat of a server, which may be down.
    pub(super) fn last_heartbeat(&self, server: Peer) -> Option<&Heartbeat> {
        self.peers.get(&server).map(|record| &record.heartbeat)
    }

    pub(super) fn liveness(&self, server: Peer) -> PeerLiveness {
        self.peers
            .get(&server)
            .map(|record| record.liveness.clone())
            .unwrap_or_default()
    }

    /// Whether this server was just paused, or any live server is slow.
    pub(super) fn is_any_slow(&self, now: MonoTime) -> bool {
        let mut records = self.peers.values();
        // `has_waited_for` is false shortly after a pause.
        !self.has_waited_for(now, now)
            || records.any(|record| record.up_since.is_some() && record.liveness.is_slow(now))
    }

    /// Time since a server's last heartbeat.
    pub(super) fn time_since_heartbeat(&self, server: Peer, now: MonoTime) -> Option<Duration> {
        self.peers
            .get(&server)
            .map(|record| now.since(record.received_at))
    }

    /// How long `server` has sent no heartbeat, counting only the time since the last server came
    /// up.
    pub(super) fn absent_for(&self, server: Peer, now: MonoTime) -> Duration {
        let last_heartbeat_at = self
            .peers
            .get(&server)
            .map_or(MonoTime::ZERO, |record| record.received_at);
        now.since(last_heartbeat_at.max(self.last_join_at))
    }

    /// The boot ids of the servers that are alive.
    pub(super) fn reachable_boot_ids(&self) -> Vec<u64> {
        let reachable = self.peers.values().filter(|record| record.is_reachable);
        reachable.map(|record| record.heartbeat.boot).collect()
    }

    /// Whether heartbeats that were due at `deadline` are really missing, rather than unread after
    /// a pause.
    pub(super) fn has_waited_for(&self, deadline: MonoTime, now: MonoTime) -> bool {
        deadline.max(self.resumed_at.after(2 * HEARTBEAT_INTERVAL)) <= now
    }
}
