//! Decisions that change the servers of a stream: scaling, moves, and the removal of a peer.
//! *Control path.*
//!
//! They only change the wanted servers. The stream's leader does the rest, after the answer.

use super::deciding::Outcome;
use super::{Coordinator, Network};
use crate::api::{self, Success};
use crate::catalog::{read, reservation};
use crate::cluster::place_of;
use crate::cluster::{Assignment, Phase};
use crate::config::{Storage, StreamConfig};
use crate::coordinator::catalog::Draft;
use crate::coordinator::placement::{self, Candidate, Rules};
use crate::errors::{self, ApiError};
use crate::json;
use crate::stream::Request;
use serde::Deserialize;
use trunkline_consensus::Peer;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename = "JSApiStreamRemovePeerRequest")]
struct PeerRequest {
    peer: String,
}

impl Coordinator {
    /// The servers that may get replicas.
    fn candidates(&self, excluded: &[Peer]) -> Vec<Candidate<'_>> {
        let catalog = self.catalog();
        let admitted = catalog
            .servers
            .iter()
            .filter(|(peer, it)| it.dismissed.is_none() && !excluded.contains(peer));
        let all = admitted.filter_map(|(peer, _)| {
            let heard = self.servers.heard.get(peer).map(|one| &one.beat);
            Some(Candidate {
                peer: *peer,
                presence: self.roster.servers.get(peer)?,
                load: catalog.loads.get(peer).copied().unwrap_or_default(),
                capacity: heard.map_or_else(|| self.free_capacity(), |beat| beat.capacity),
                is_stalled: heard.map_or_else(|| self.is_disk_stalled(), |beat| beat.is_stalled),
            })
        });
        all.collect()
    }

    /// The servers for a stream in one of `clusters`: those that are `kept`, and further ones.
    pub(super) fn place(
        &self,
        config: &StreamConfig,
        kept: &[Peer],
        clusters: &[&str],
    ) -> Result<Vec<Peer>, ApiError> {
        let count = usize::try_from(config.num_replicas).unwrap_or(1);
        let rules = Rules {
            takes_offline: true,
            ..self.rules(clusters)
        };
        placement::choose(config, count, kept, &self.candidates(&[]), &rules)
            .map_err(|error| self.with_absent(error))
    }

    /// Chooses `count` servers for a stream. The new ones are up, and not `excluded`.
    pub(super) fn place_some(
        &self,
        config: &StreamConfig,
        count: usize,
        kept: &[Peer],
        excluded: &[Peer],
        clusters: &[&str],
    ) -> Result<Vec<Peer>, ApiError> {
        placement::choose(
            config,
            count,
            kept,
            &self.candidates(excluded),
            &self.rules(clusters),
        )
        .map_err(|error| self.with_absent(error))
    }

    /// Adds to a failed placement that servers are down, or have never joined.
    fn with_absent(&self, mut error: ApiError) -> ApiError {
        let records = self.catalog().servers.iter();
        let members = records.filter(|(_, it)| !it.is_removed);
        let running = members
            .clone()
            .filter(|(peer, _)| self.roster.is_up(**peer));
        let running = running.count();
        let all = (running + self.setup.routed.unanswered.len()).max(members.count());
        if running < all {
            let text = &error.description;
            error.description = format!("{text}, {running} of {all} servers are running").into();
        }
        error
    }

    /// Whether some servers of a replicated stream are down, and others are up. Without a leader,
    /// other servers may be just what it needs.
    pub(super) fn lacks_server(&self, stream: &Assignment) -> bool {
        let up = stream.active.iter().filter(|it| self.roster.is_up(**it));
        (1..stream.active.len()).contains(&up.count())
    }

    fn rules<'a>(&'a self, clusters: &'a [&'a str]) -> Rules<'a> {
        Rules {
            clusters,
            unique_tag: &self.setup.unique_tag,
            replicated_max: self.setup.max_ha_assets,
            takes_offline: false,
        }
    }

    /// A stream with the servers that it needs for a new configuration, which a client of `origin`
    /// has sent.
    pub(super) fn replace(
        &self,
        old: &Assignment,
        config: &StreamConfig,
        origin: Peer,
    ) -> Result<Assignment, ApiError> {
        let is_scaled = config.num_replicas != old.config.num_replicas;
        let is_moved = config.placement.is_some() && config.placement != old.config.placement;
        if is_moved && is_scaled {
            return Err(errors::STREAM_MOVE_AND_SCALE);
        }
        let is_moving = old
            .origin
            .as_ref()
            .is_some_and(|(_, before)| before.placement != old.config.placement);
        if (is_moved || is_scaled) && is_moving {
            return Err(errors::STREAM_MOVE_IN_PROGRESS);
        }
        if is_moved && old.origin.is_some() {
            return Err(errors::STREAM_RECONFIGURATION_IN_PROGRESS);
        }
        let (all, mut kept) = (self.candidates(&[]), old.wanted.clone());
        let (more, kind) = (
            reservation(config).saturating_sub(reservation(&old.config)),
            place_of(config.storage),
        );
        let is_short = |it: &Candidate<'_>| {
            more > 0
                && it.presence.is_up
                && it.capacity[kind].saturating_sub(it.load.reserved[kind]) < more
        };
        if all.iter().any(|it| kept.contains(&it.peer) && is_short(it)) {
            return Err(match config.storage {
                Storage::Memory => errors::MEMORY_RESOURCES_EXCEEDED,
                Storage::File => errors::STORAGE_RESOURCES_EXCEEDED,
            });
        }
        let mut new = old.clone();
        if is_moved || is_scaled {
            let suits = |peer: &Peer| {
                all.iter()
                    .any(|it| it.peer == *peer && it.lacks(config).next().is_none())
            };
            kept.retain(|peer| !is_moved || suits(peer));
            if kept.len() > usize::try_from(config.num_replicas).unwrap_or(1) {
                let leader = self
                    .usage
                    .streams
                    .get(&old.number)
                    .map(|(_, leader)| *leader);
                kept.sort_by_key(|peer| {
                    (
                        !self.roster.is_up(*peer),
                        Some(*peer) != leader,
                        !old.voters.contains(peer),
                    )
                });
                kept.truncate(usize::try_from(config.num_replicas).unwrap_or(1));
            }
            let clusters = match is_moved {
                true => self.roster.clusters_from(&[origin]),
                false => vec![self.roster.cluster_of(&old.wanted)],
            };
            let wanted = self.place(config, &kept, &clusters)?;
            new.move_to(wanted, |peer| self.boot_of(peer));
        }
        Ok(new)
    }

    /// A stream with another server in the place of `peer`.
    pub(super) fn without(
        &self,
        stream: &Assignment,
        config: &StreamConfig,
        peer: Peer,
    ) -> Result<Assignment, ApiError> {
        let own = self.roster.cluster_of(&stream.wanted);
        self.without_in(stream, config, peer, &[own])
    }

    /// Replaces `peer` in a stream by a server of the first of `clusters` that has room.
    pub(super) fn without_in(
        &self,
        stream: &Assignment,
        config: &StreamConfig,
        peer: Peer,
        clusters: &[&str],
    ) -> Result<Assignment, ApiError> {
        let kept: Vec<Peer> = stream
            .wanted
            .iter()
            .copied()
            .filter(|it| *it != peer)
            .collect();
        let wanted = self.place_some(config, kept.len() + 1, &kept, &[peer], clusters)?;
        let mut new = stream.clone();
        new.move_to(wanted, |peer| self.boot_of(peer));
        Ok(new)
    }

    /// A stream back on the servers that it had before a move or a scaling.
    pub(super) fn cancel_move(&self, stream: &Assignment) -> Result<Assignment, ApiError> {
        let (wanted, before) = stream
            .origin
            .clone()
            .ok_or(errors::STREAM_MOVE_NOT_IN_PROGRESS)?;
        let mut new = stream.clone();
        new.move_to(wanted, |peer| self.boot_of(peer));
        (new.config.placement, new.config.num_replicas) = (before.placement, before.num_replicas);
        new.revision = stream.revision + 1;
        Ok(new)
    }

    /// Decides about a request to remove or evacuate a peer, or to cancel a move.
    pub(super) fn decide_about_peers(
        &mut self,
        stream: &Assignment,
        request: &Request<'_>,
        draft: &mut Draft,
        network: &mut dyn Network,
    ) -> Result<Outcome, ApiError> {
        let answer = request.call.answer;
        if stream.previous.is_some() && self.is_led(stream, network)
            || stream.phase == Phase::Creating
        {
            return Ok(Outcome::Later);
        }
        let new = if answer.ends_with("cancel_move_response") {
            self.cancel_move(stream)?
        } else {
            if json::is_empty(request.body) {
                return Err(errors::BAD_REQUEST);
            }
            let PeerRequest { peer } = read(request.body, &self.setup.server)?;
            if peer.is_empty() {
                return Err(errors::BAD_REQUEST);
            }
            let is_given_up =
                answer.ends_with("remove_peer_response") && self.is_stranded(stream, network);
            // A stream without a leader may wait for a replica that it no longer wants.
            let servers = if is_given_up {
                &stream.active
            } else {
                &stream.wanted
            };
            let peer = self.roster.find(&peer).filter(|it| servers.contains(it));
            let peer = peer.ok_or(errors::CLUSTER_PEER_NOT_MEMBER)?;
            let moved = match stream.wanted.contains(&peer) {
                true => self.without(stream, &stream.config, peer),
                false => Ok(stream.clone()),
            };
            let moved = moved.map_err(|_| errors::PEER_REMAP);
            match is_given_up {
                true => self.give_up_replica(stream, peer, moved)?,
                false => moved?,
            }
        };
        draft.put(new);
        Ok(Outcome::Answer(api::answer(answer, Ok(Success::DONE))))
    }

    /// Whether a stream has no leader, and gets none by waiting for an election.
    pub(super) fn is_stranded(&self, stream: &Assignment, network: &mut dyn Network) -> bool {
        let has_standings = self
            .lead
            .as_ref()
            .is_some_and(|lead| lead.standings.contains_key(&stream.number));
        let is_down = !stream.active.iter().any(|peer| self.roster.is_up(*peer));
        !self.is_led(stream, network) && (has_standings || is_down || stream.group == 0)
    }

    /// An operator gives up the replica on `peer`, although the stream has no leader. `moved` is
    /// the stream with a spare server in its place.
    fn give_up_replica(
        &self,
        stream: &Assignment,
        peer: Peer,
        moved: Result<Assignment, ApiError>,
    ) -> Result<Assignment, ApiError> {
        let is_up = self.roster.is_up(peer);
        if stream.active == [peer] && (stream.group == 0 || !is_up) {
            // Nothing could be copied. The operator can delete the stream.
            return Err(errors::STREAM_IS_OFFLINE);
        }
        let mut new = moved.unwrap_or_else(|_| stream.clone());
        if !is_up && new.wanted.len() > 1 {
            new.wanted.retain(|it| *it != peer);
        }
        new.founder = new.founder.filter(|(founder, _)| *founder != peer);
        (new.is_forced, new.revision) = (true, stream.revision + 1);
        Ok(new)
    }
}
