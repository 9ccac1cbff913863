//! Chooses a stream's servers for creation, scaling, a move, or the replacement of a peer. *Control
//! path.*
//!
//! This only changes the set of desired servers (`Assignment::wanted`). The stream's leader does
//! the rest, after the response is sent.

use super::placement::{self, Candidate, PlacementRules, ReplicaSize, replica_count, unmet_tags};
use crate::catalog::Catalog;
use crate::context::Context;
use crate::detector::FailureDetector;
use crate::operator_request::MoveRequest;
use crate::usage::Usage;
use trunkline_api::config::{Storage, StreamConfig};
use trunkline_api::errors::{self, ApiError};
use trunkline_base::cold::SortCold;
use trunkline_consensus::Peer;
use trunkline_jetstream::catalog::{read, reservation};
use trunkline_jetstream::cluster::{Assignment, storage_index};

/// A read-only view of the catalog, the heartbeats and the peers, for placement decisions.
pub(super) struct Placer<'a> {
    pub(super) catalog: &'a Catalog,
    pub(super) detector: &'a FailureDetector,
    pub(super) usage: &'a Usage,
    pub(super) context: &'a Context,
}

/// Byte counts for a server: its memory store, its file store, its index memory (`max_index`), and
/// its memory for streams and consumers (`max_asset_memory`).
#[derive(Clone, Copy, Debug)]
pub(super) struct PlacementCapacity([u64; 4]);

impl PlacementCapacity {
    pub(super) fn fits(self, required: PlacementCapacity) -> bool {
        self.0
            .iter()
            .zip(required.0)
            .all(|(available, needed)| *available >= needed)
    }

    pub(super) fn subtract(&mut self, required: PlacementCapacity) {
        for (available, needed) in self.0.iter_mut().zip(required.0) {
            *available = available.saturating_sub(needed);
        }
    }
}

/// How a new configuration affects a stream's set of servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reconfiguration {
    InPlace,
    /// The placement changes.
    Move,
    /// The number of replicas changes.
    Scale,
}

impl Reconfiguration {
    /// # Errors
    /// If the change is both a move and a scaling, or conflicts with an unfinished one.
    fn classify(old: &Assignment, config: &StreamConfig) -> Result<Reconfiguration, ApiError> {
        let is_scaled = config.num_replicas != old.config.num_replicas;
        let is_moved = config.placement.is_some() && config.placement != old.config.placement;

        // `Assignment::origin` holds the servers and configuration from before an unfinished move
        // or scaling. Only a scaling may replace an unfinished scaling.
        match (is_moved, is_scaled, &old.origin) {
            (false, false, _) => Ok(Reconfiguration::InPlace),
            (true, true, _) => Err(errors::STREAM_MOVE_AND_SCALE),
            (_, _, Some((_, previous))) if previous.placement != old.config.placement => {
                Err(errors::STREAM_MOVE_IN_PROGRESS)
            }
            (true, false, Some(_)) => Err(errors::STREAM_RECONFIGURATION_IN_PROGRESS),
            (true, false, None) => Ok(Reconfiguration::Move),
            (false, true, _) => Ok(Reconfiguration::Scale),
        }
    }
}

impl Placer<'_> {
    /// The servers that may receive replicas.
    pub(super) fn candidates(&self, excluded: &[Peer]) -> Vec<Candidate<'_>> {
        let context = self.context;
        let mut candidates = Vec::new();
        for (&peer, record) in &self.catalog.servers {
            if record.dismissed.is_some() || excluded.contains(&peer) {
                continue;
            }
            let Some(info) = context.known_peers.servers.get(&peer) else {
                continue;
            };

            // This server has no heartbeat of its own.
            let heartbeat = self.detector.last_heartbeat(peer);
            candidates.push(Candidate {
                peer,
                info,
                load: self.catalog.loads.get(&peer).copied().unwrap_or_default(),
                capacity: heartbeat
                    .map_or_else(|| context.reservable_bytes(), |beat| beat.capacity),
                claimed: self.usage.claimed_on(peer),
                free_assets: match heartbeat {
                    Some(beat) => beat.free_assets.unwrap_or(u64::MAX),
                    None => context.setup.server.capacity.free_asset_memory(),
                },
                is_stalled: match heartbeat {
                    Some(beat) => beat.is_stalled,
                    None => context.disk.is_stalled(context.time.now),
                },
            });
        }
        candidates
    }

    /// The size of a stream's replica, as last reported by its leader.
    ///
    /// # Errors
    /// If there has been no report yet, as after a restart of all servers.
    pub(super) fn size_of(&self, stream: &Assignment) -> Result<ReplicaSize, ApiError> {
        let usage = self.usage.known(stream.number);
        let usage = usage.ok_or(errors::CLUSTER_NOT_AVAILABLE)?;
        let [_, assets] = usage.memory;
        Ok(ReplicaSize {
            bytes: usage.bytes,
            assets,
        })
    }

    /// Whether a running server has a stream of unknown size, so that its free space is unknown.
    pub(super) fn lacks_sizes(&self) -> bool {
        let is_up = |peer: &Peer| self.context.known_peers.is_up(*peer);
        self.catalog
            .existing_streams()
            .any(|stream| self.size_of(stream).is_err() && stream.wanted.iter().any(is_up))
    }

    /// Chooses the servers for a stream in one of `clusters`: those in `retained`, plus as many
    /// more as needed.
    pub(super) fn place(
        &self,
        config: &StreamConfig,
        size: ReplicaSize,
        retained: &[Peer],
        clusters: &[&str],
    ) -> Result<Vec<Peer>, ApiError> {
        let count = replica_count(config);
        let rules = PlacementRules {
            allow_offline: true,
            size,
            ..self.rules(clusters)
        };
        placement::choose(config, count, retained, &self.candidates(&[]), &rules)
            .map_err(|error| self.add_absent_servers(error))
    }

    /// Adds one server to `retained`. The new server is up, and not in `excluded`.
    pub(super) fn place_one(
        &self,
        config: &StreamConfig,
        size: ReplicaSize,
        retained: &[Peer],
        excluded: &[Peer],
        clusters: &[&str],
    ) -> Result<Vec<Peer>, ApiError> {
        let rules = PlacementRules {
            size,
            ..self.rules(clusters)
        };
        let candidates = self.candidates(excluded);
        placement::choose(config, retained.len() + 1, retained, &candidates, &rules)
            .map_err(|error| self.add_absent_servers(error))
    }

    /// Extends a placement error to mention servers that are down or have never joined.
    fn add_absent_servers(&self, mut error: ApiError) -> ApiError {
        let records = self.catalog.servers.iter();
        let members = records.filter(|(_, record)| !record.is_removed);
        let running = members
            .clone()
            .filter(|(peer, _)| self.context.known_peers.is_up(**peer))
            .count();
        let total =
            (running + self.context.setup.routed.unreachable_routes.len()).max(members.count());
        if running < total {
            let text = &error.description;
            error.description = format!("{text}, {running} of {total} servers are running").into();
        }
        error
    }

    pub(super) fn rules<'a>(&'a self, clusters: &'a [&'a str]) -> PlacementRules<'a> {
        PlacementRules {
            clusters,
            unique_tag: &self.context.setup.unique_tag,
            replicated_max: self.context.setup.max_ha_assets,
            allow_offline: false,
            size: ReplicaSize::default(),
        }
    }

    /// Returns a copy of the stream with `targets` as its desired servers.
    pub(super) fn moved_to(&self, stream: &Assignment, targets: Vec<Peer>) -> Assignment {
        let mut new = stream.clone();
        new.move_to(targets, |peer| self.context.boot_id_of(peer));
        new
    }

    /// Returns `old` with the servers that it needs for the new `config`, which a client of the
    /// server `origin` has sent.
    pub(super) fn reconfigure(
        &self,
        old: &Assignment,
        config: &StreamConfig,
        origin: Peer,
    ) -> Result<Assignment, ApiError> {
        let change = Reconfiguration::classify(old, config)?;

        // The present servers must have space for a larger reservation.
        let mut servers = self.candidates(&[]);
        servers.retain(|server| old.wanted.contains(&server.peer));
        let extra_bytes = reservation(config).saturating_sub(reservation(&old.config));
        if servers
            .iter()
            .any(|server| server.info.is_up && server.free_bytes(config) < extra_bytes)
        {
            return Err(match config.storage {
                Storage::Memory => errors::MEMORY_RESOURCES_EXCEEDED,
                Storage::File => errors::STORAGE_RESOURCES_EXCEEDED,
            });
        }

        let known_peers = &self.context.known_peers;
        let mut retained = old.wanted.clone();
        let clusters = match change {
            Reconfiguration::InPlace => return Ok(old.clone()),
            Reconfiguration::Scale => vec![known_peers.cluster_of(&old.wanted)],
            // A move keeps the servers that have the new tags, and may leave the stream's cluster.
            Reconfiguration::Move => {
                servers.retain(|server| unmet_tags(config, server.info).next().is_none());
                retained.retain(|peer| servers.iter().any(|server| server.peer == *peer));
                known_peers.clusters_from(&[origin])
            }
        };

        // A scale-down keeps live servers first, then the leader, then voters. `false` sorts first.
        let count = replica_count(config);
        if retained.len() > count {
            let leader = self.usage.get(old.number).map(|(_, leader)| leader);
            retained.sort_cold_by_key(|peer| {
                let is_voter = old.voters.contains(peer);
                (!known_peers.is_up(*peer), Some(*peer) != leader, !is_voter)
            });
            retained.truncate(count);
        }

        // The size must be known only if the stream may be copied to another server.
        let size =
            if change == Reconfiguration::Move || config.num_replicas > old.config.num_replicas {
                self.size_of(old)?
            } else {
                self.size_of(old).unwrap_or_default()
            };
        let targets = self.place(config, size, &retained, &clusters)?;
        Ok(self.moved_to(old, targets))
    }

    /// During an unfinished scale-down, keeps live replicas in place of chosen ones that have since
    /// gone down. Returns `None` if there is nothing to swap.
    pub(super) fn keep_running_replicas(&self, stream: &Assignment) -> Option<Assignment> {
        let (previous, config) = stream.origin.as_ref()?;
        // The operator may have abandoned one of the surplus replicas.
        if config.num_replicas <= stream.config.num_replicas || stream.is_forced {
            return None;
        }

        let is_up = |peer: &Peer| self.context.known_peers.is_up(*peer);
        let spare = previous.iter().filter(|peer| {
            let record = self.catalog.servers.get(peer);
            stream.voters.contains(peer)
                && !stream.wanted.contains(peer)
                && record.is_none_or(|record| record.dismissed.is_none())
                && is_up(peer)
        });

        let mut targets = stream.wanted.clone();
        let down = targets.iter_mut().filter(|peer| !is_up(peer));
        for (slot, peer) in down.zip(spare) {
            *slot = *peer;
        }
        (targets != stream.wanted).then(|| self.moved_to(stream, targets))
    }

    /// Returns the stream with `peer` replaced by another server.
    pub(super) fn replace_peer(
        &self,
        stream: &Assignment,
        peer: Peer,
    ) -> Result<Assignment, ApiError> {
        let cluster = self.context.known_peers.cluster_of(&stream.wanted);
        self.replace_peer_in(stream, &stream.config, peer, &[cluster])
    }

    /// Replaces `peer` with a server from the first of `clusters` that has space.
    fn replace_peer_in(
        &self,
        stream: &Assignment,
        config: &StreamConfig,
        peer: Peer,
        clusters: &[&str],
    ) -> Result<Assignment, ApiError> {
        let retained = wanted_without(stream, peer);
        let size = self.size_of(stream)?;
        let targets = self.place_one(config, size, &retained, &[peer], clusters)?;
        Ok(self.moved_to(stream, targets))
    }

    /// The bytes that rebalancing may still move to a server.
    pub(super) fn free_capacity(&self, server: &Candidate<'_>) -> PlacementCapacity {
        let [index, assets] = match self.detector.last_heartbeat(server.peer) {
            Some(heartbeat) => heartbeat.spare_memory,
            None => self.context.setup.server.capacity.spare_memory(),
        };
        // Rebalancing fills a store to at most 80%.
        let [in_memory, in_files] = server.capacity.map(|bytes| bytes / 5 * 4);
        let mut capacity = PlacementCapacity([in_memory, in_files, index, assets]);

        let streams = self.catalog.streams.values();
        for stream in streams.filter(|stream| stream.is_active_on(server.peer)) {
            let mut required = self.required_capacity(stream);
            // The server's own report already includes the memory of a replica that has arrived.
            let origin = stream.origin.as_ref();
            if origin.is_none_or(|(previous, _)| previous.contains(&server.peer)) {
                required.0[2..].fill(0);
            }
            capacity.subtract(required);
        }
        capacity
    }

    /// The bytes that one replica of a stream needs. A stream counts with the larger of its size
    /// and its reservation.
    pub(super) fn required_capacity(&self, stream: &Assignment) -> PlacementCapacity {
        let (usage, _) = self.usage.get(stream.number).unwrap_or_default();
        let mut required = [0, 0, usage.memory[0], usage.memory[1]];
        required[storage_index(stream.config.storage)] =
            usage.bytes.max(reservation(&stream.config)).max(1);
        PlacementCapacity(required)
    }

    /// Returns the stream with its replica moved from `from` to `to`, if `to` has space and the
    /// placement rules allow it.
    pub(super) fn move_replica(
        &self,
        stream: &Assignment,
        from: Peer,
        to: Peer,
    ) -> Option<Assignment> {
        let mut retained = stream.wanted.clone();
        retained.remove(retained.iter().position(|peer| *peer == from)?);

        // Offer `to` as the only new server, so that the placement rules decide about it.
        let required = self.required_capacity(stream);
        let mut servers = self.candidates(&[from]);
        servers.retain(|server| {
            retained.contains(&server.peer)
                || server.peer == to
                    && server.is_ready()
                    && self.free_capacity(server).fits(required)
        });
        let clusters = [self.context.known_peers.cluster_of(&stream.wanted)];
        let rules = self.rules(&clusters);
        let count = stream.wanted.len();
        let targets = placement::choose(&stream.config, count, &retained, &servers, &rules).ok()?;
        Some(self.moved_to(stream, targets))
    }

    /// Replaces one of a stream's servers: the one named in the request, or else preferably one
    /// that lacks a required tag.
    pub(super) fn handle_move_request(
        &self,
        stream: &Assignment,
        body: &[u8],
    ) -> Result<Assignment, ApiError> {
        let known_peers = &self.context.known_peers;
        let server = &self.context.setup.server;
        let request: MoveRequest = read(body, server)?;
        let mut config = stream.config.clone();
        config
            .placement
            .get_or_insert_default()
            .tags
            .extend(request.tags);

        let peer = if request.server.is_empty() {
            stream.wanted.iter().copied().min_by_key(|peer| {
                let info = known_peers.servers.get(peer);
                info.is_some_and(|info| unmet_tags(&config, info).next().is_none())
            })
        } else {
            known_peers.find(&request.server).filter(|peer| {
                (request.cluster.is_empty() || request.cluster == known_peers.cluster_of(&[*peer]))
                    && (request.domain.is_empty() || request.domain == server.domain)
            })
        };
        let peer = peer.ok_or(errors::CLUSTER_SERVER_NOT_MEMBER)?;
        if !stream.wanted.contains(&peer) {
            return Err(errors::CLUSTER_PEER_NOT_MEMBER);
        }
        if !stream.is_settled() {
            return Err(errors::STREAM_MOVE_IN_PROGRESS);
        }

        let clusters = known_peers.clusters_from(&stream.wanted);
        self.replace_peer_in(stream, &config, peer, &clusters)
    }

    /// Returns the stream with the servers that it had before its current move or scaling.
    pub(super) fn cancel_move(&self, stream: &Assignment) -> Result<Assignment, ApiError> {
        let origin = stream.origin.clone();
        let (targets, previous) = origin.ok_or(errors::STREAM_MOVE_NOT_IN_PROGRESS)?;
        let mut new = self.moved_to(stream, targets);
        new.config.placement = previous.placement;
        new.config.num_replicas = previous.num_replicas;
        new.revision = stream.revision + 1;
        Ok(new)
    }

    /// Returns the stream without the server `peer`, which an operator has removed or evacuated.
    /// The stream has fewer replicas if no other server is eligible. With `is_gone`, the replica on
    /// `peer` is abandoned. Returns `None` if its only replica is on `peer` and cannot be copied.
    pub(super) fn remove_server(
        &self,
        stream: &Assignment,
        peer: Peer,
        is_gone: bool,
    ) -> Option<Assignment> {
        if stream.active == [peer] && !self.context.known_peers.is_up(peer) {
            return None;
        }

        let retained = wanted_without(stream, peer);
        let mut new = if let Ok(replaced) = self.replace_peer(stream, peer) {
            replaced
        } else if !retained.is_empty() {
            self.moved_to(stream, retained)
        } else if stream.voters.contains(&peer) {
            return None;
        } else {
            // `peer` was only the target of a move, and there is no other target.
            let cancelled = self.cancel_move(stream).ok();
            cancelled.filter(|cancelled| !cancelled.wanted.contains(&peer))?
        };
        if is_gone {
            new.abandon_replica(peer);
        }
        Some(new)
    }

    /// Checks that every stream can be moved off `server`.
    pub(super) fn check_evacuation(&self, server: Peer) -> Result<(), ApiError> {
        let stuck = self.catalog.existing_streams().find(|stream| {
            stream.wanted == [server] && self.remove_server(stream, server, false).is_none()
        });
        let Some(stuck) = stuck else {
            return Ok(());
        };

        // A size that is not known yet is a temporary reason, and gets its own error.
        if self.context.known_peers.is_up(server) {
            self.size_of(stuck)?;
        }
        let text = format!(
            "{}: the only replica of stream {:?} of account {:?} cannot move to another server",
            errors::PEER_REMAP.description,
            stuck.name(),
            stuck.account
        );
        Err(ApiError {
            description: text.into(),
            ..errors::PEER_REMAP
        })
    }

    /// Abandons the replica on `peer` at an operator's request, although the stream has no leader.
    /// `moved` is the stream with a spare server in place of `peer`.
    pub(super) fn abandon_replica(
        &self,
        stream: &Assignment,
        peer: Peer,
        moved: Result<Assignment, ApiError>,
    ) -> Result<Assignment, ApiError> {
        let is_up = self.context.known_peers.is_up(peer);
        if stream.active == [peer] && (stream.group == 0 || !is_up) {
            // There would be nothing to copy from. The operator can delete the stream instead.
            return Err(errors::STREAM_IS_OFFLINE);
        }

        let mut new = moved.unwrap_or_else(|_| stream.clone());
        if !is_up && new.wanted.len() > 1 {
            new.wanted.retain(|other| *other != peer);
        }
        new.abandon_replica(peer);
        new.revision = stream.revision + 1;
        Ok(new)
    }
}

fn wanted_without(stream: &Assignment, peer: Peer) -> Vec<Peer> {
    let mut servers = stream.wanted.clone();
    servers.retain(|server| *server != peer);
    servers
}
