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
//! Invariants
//! - A server that is up also has `is_reachable` set.
//! - This server has no entry, and there are at most [`SERVERS_MAX`] entries.

use super::context::Context;
use super::heartbeat::Heartbeat;
use super::setup::{Network, Setup};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_consensus::{Peer, PeerLiveness};
use trunkline_jetstream::cluster::{BEAT_EVERY, messages, subjects};

#[derive(Debug)]
pub(super) struct FailureDetector {
    heard: BTreeMap<Peer, PeerRecord>,
    /// When this server's last pause ended.
    resumed_at: Now,
    /// When any server, including this one, last came up.
    joined_at: Now,
}

#[derive(Debug)]
struct PeerRecord {
    beat: Heartbeat,
    at: Now,
    signs: PeerLiveness,
    /// Another process with the same name has sent a heartbeat since `received_at`, so the liveness
    /// data may be that process's.
    has_twin: bool,
    /// The server is alive, and its links are open.
    is_heard: bool,
    /// Since when the peer and this server have been receiving each other's heartbeats.
    up_since: Option<Now>,
}

/// After this long without heartbeats, a server is replaced by a later one with the same name.
const TWIN_AFTER: Duration = Duration::from_millis(1500);
const SERVERS_MAX: usize = 2048;

impl PeerRecord {
    fn is_alive(&self, setup: &Setup, resumed_at: Now, now: Now) -> bool {
        if self.has_twin {
            return now.since(self.at.max(resumed_at)) < TWIN_AFTER;
        }
        now.since(self.signs.heard_at().max(resumed_at)) < setup.peer_timeout
            && self.signs.unreachable_for(resumed_at) < setup.unreachable_timeout
    }
}

impl FailureDetector {
    pub(super) fn new(now: Now) -> FailureDetector {
        FailureDetector {
            heard: BTreeMap::new(),
            resumed_at: Now::default(),
            joined_at: now,
        }
    }

    /// Records that this server was paused, so the other servers' heartbeats are still unread in
    /// its sockets.
    pub(super) fn handle_pause(&mut self, now: Now) {
        self.resumed_at = now;
    }

    /// Records a heartbeat. Returns it with its sender, unless it is ignored.
    pub(super) fn handle_heartbeat(
        &mut self,
        bytes: &[u8],
        has_spread_sessions: bool,
        context: &mut Context,
    ) -> Option<(Peer, &mut Heartbeat)> {
        let Some(beat) = messages::read::<Heartbeat>(bytes) else {
            context
                .outbox
                .log_once("Ignoring an unreadable heartbeat from another server");
            return None;
        };
        if beat.boot == context.boot {
            return None;
        } else if has_spread_sessions && !beat.spreads_sessions {
            // That server would treat an account's first session stream as the only one.
            context.outbox.log_once(&format!(
                "Server {:?} runs an earlier release, and is excluded from JetStream: this cluster \
                 has an account with several MQTT session stores",
                beat.name
            ));
            return None;
        }
        let peer = Peer::named(&beat.name);
        let now = context.time.now;
        let known = self.heard.get(&peer);
        let is_twin = known.is_some_and(|known| known.is_heard && known.beat.boot != beat.boot);
        if peer == context.known_peers.me || is_twin {
            // After a power loss, a server's new heartbeats may arrive before its old links are
            // closed.
            if known.is_none_or(|known| now.since(known.at) < 2 * BEAT_EVERY) {
                let name = &beat.name;
                context.outbox.log_once(&format!(
                    "Two servers have the name {name:?}: the later one is excluded from JetStream \
                     until it has a server_name of its own"
                ));
            }
            if let Some(known) = self.heard.get_mut(&peer) {
                known.has_twin = true;
            }
            return None;
        }
        if known.is_none() && self.heard.len() >= SERVERS_MAX {
            return None;
        }
        let is_new = known.is_none_or(|known| {
            !known.is_heard || known.beat.offer != beat.offer || known.beat.cluster != beat.cluster
        });
        let up_since = known
            .filter(|known| known.beat.boot == beat.boot)
            .and_then(|it| it.up_since);
        if is_new {
            context.beat_timer.send_soon();
        }
        let signs = known.map_or_else(
            || context.setup.server.capacity.signs.of(&beat.name),
            |known| known.signs.clone(),
        );
        signs.record_heartbeat(beat.is_stalled, now);
        signs.set_watched(true);
        self.heard.insert(
            peer,
            PeerRecord {
                beat,
                at: now,
                signs,
                has_twin: false,
                is_heard: true,
                up_since,
            },
        );
        debug_assert!(self.heard.len() <= SERVERS_MAX);
        self.heard.get_mut(&peer).map(|one| (peer, &mut one.beat))
    }

    /// Re-evaluates which servers are up. Runs at least once per local heartbeat.
    pub(super) fn review(&mut self, context: &Context, network: &mut dyn Network) {
        let now = context.time.now;
        let boot = context.boot;
        for one in self.heard.values_mut().filter(|one| one.is_heard) {
            one.is_heard = one.is_alive(&context.setup, self.resumed_at, now)
                && network.has_receiver(&subjects::presence(one.beat.boot));
            if !one.is_heard {
                one.signs.set_watched(false);
            }
            // `hears` lists the boot ids of the servers whose heartbeats the sender receives.
            let is_up = one.is_heard && one.beat.hears.contains(&boot);
            if is_up && one.up_since.is_none() {
                self.joined_at = now;
            }
            one.up_since = is_up.then(|| one.up_since.unwrap_or(now));
        }
        debug_assert!(
            self.heard
                .values()
                .all(|one| one.is_heard || one.up_since.is_none())
        );
        debug_assert!(!self.heard.contains_key(&context.known_peers.me));
    }

    /// The other servers that are up, in any cluster.
    pub(super) fn up(&self) -> impl Iterator<Item = (Peer, &Heartbeat)> + Clone {
        let up = self.heard.iter().filter(|(_, one)| one.up_since.is_some());
        up.map(|(peer, one)| (*peer, &one.beat))
    }

    /// The other servers that are up and in the JetStream cluster with this id.
    pub(super) fn up_in(&self, cluster: u64) -> impl Iterator<Item = (Peer, &Heartbeat)> + Clone {
        self.up().filter(move |(_, beat)| beat.cluster == cluster)
    }

    /// Every server ever seen, with its last heartbeat and the time since which it has been up.
    pub(super) fn all(&self) -> impl Iterator<Item = (Peer, &Heartbeat, Option<Now>)> {
        self.heard
            .iter()
            .map(|(peer, one)| (*peer, &one.beat, one.up_since))
    }

    /// Whether a server is alive, even if it does not receive this server's heartbeats.
    pub(super) fn is_heard(&self, server: Peer) -> bool {
        self.heard.get(&server).is_some_and(|one| one.is_heard)
    }

    /// The last heartbeat of a server, which may be down.
    pub(super) fn last_heartbeat(&self, server: Peer) -> Option<&Heartbeat> {
        self.heard.get(&server).map(|one| &one.beat)
    }

    pub(super) fn signs(&self, server: Peer) -> PeerLiveness {
        let known = self.heard.get(&server);
        known.map(|one| one.signs.clone()).unwrap_or_default()
    }

    /// Whether this server was just paused, or any live server is slow.
    pub(super) fn is_any_slow(&self, now: Now) -> bool {
        let mut up = self.heard.values().filter(|one| one.up_since.is_some());
        // `has_waited_for` is false shortly after a pause.
        !self.has_waited_for(now, now) || up.any(|one| one.signs.is_slow(now))
    }

    /// Time since a server's last heartbeat.
    pub(super) fn silence(&self, server: Peer, now: Now) -> Option<Duration> {
        self.heard.get(&server).map(|one| now.since(one.at))
    }

    /// How long `server` has sent no heartbeat, counting only the time since the last server came
    /// up.
    pub(super) fn awaited_for(&self, server: Peer, now: Now) -> Duration {
        let heard_at = self.heard.get(&server).map_or(Now::ZERO, |one| one.at);
        now.since(heard_at.max(self.joined_at))
    }

    /// The boot ids of the servers that are alive.
    pub(super) fn heard_boots(&self) -> Vec<u64> {
        let heard = self.heard.values().filter(|one| one.is_heard);
        heard.map(|one| one.beat.boot).collect()
    }

    /// Whether heartbeats that were due at `deadline` are really missing, rather than unread after
    /// a pause.
    pub(super) fn has_waited_for(&self, deadline: Now, now: Now) -> bool {
        deadline.max(self.resumed_at.after(2 * BEAT_EVERY)) <= now
    }
}
