//! Decides an account's requests about the peers of one of its streams. *Control path.*

use super::RoundDecider;
use crate::catalog::CatalogChangeSet;
use crate::leader::outcome::Outcome;
use crate::operator_request::read_required;
use crate::setup::Network;
use serde::Deserialize;
use trunkline_api::errors::{self, ApiError};
use trunkline_jetstream::catalog::success_response;
use trunkline_jetstream::cluster::{Assignment, Phase};
use trunkline_jetstream::stream::Request;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename = "JSApiStreamRemovePeerRequest")]
struct PeerRequest {
    peer: String,
}

impl RoundDecider<'_> {
    /// Decides a request to remove or evacuate a peer, or to cancel a move.
    pub(super) fn decide_peer_request(
        &self,
        stream: Result<&Assignment, ApiError>,
        request: &Request<'_>,
        changes: &mut CatalogChangeSet,
        network: &mut dyn Network,
    ) -> Result<Outcome, ApiError> {
        let response_type = request.call.response_type;
        // The response type identifies the request. A request to cancel a move names no peer.
        let peer = if response_type.ends_with("cancel_move_response") {
            None
        } else {
            Some(self.parse_peer(request)?)
        };
        let stream = stream?;
        if stream.previous.is_some() && self.round.has_leader(stream, network)
            || stream.phase == Phase::Creating
        {
            return Ok(Outcome::RetryLater);
        }

        let new = match peer {
            None => self.round.placer().cancel_move(stream)?,
            Some(name) => {
                let is_removal = response_type.ends_with("remove_peer_response");
                let Some(new) = self.take_off_peer(stream, &name, is_removal, network)? else {
                    return Ok(Outcome::RetryLater);
                };
                new
            }
        };
        changes.put(new);
        Ok(Outcome::Respond(success_response(&request.call)))
    }

    /// Returns the stream without the named peer, which is removed or else evacuated. Returns
    /// `None` if the request must be retried later.
    fn take_off_peer(
        &self,
        stream: &Assignment,
        name: &str,
        is_removal: bool,
        network: &mut dyn Network,
    ) -> Result<Option<Assignment>, ApiError> {
        let peer = self.round.context.known_peers.find(name);
        let peer = peer.ok_or(errors::CLUSTER_PEER_NOT_MEMBER)?;
        let is_leaderless_removal = is_removal && !self.round.has_leader(stream, network);
        let must_abandon = is_leaderless_removal && self.is_stranded(stream);
        let placer = self.round.placer();

        // A leaderless stream may be waiting for a replica that is no longer among its desired
        // servers (`wanted`).
        let replaced = if stream.wanted.contains(&peer) {
            let replaced = placer.replace_peer(stream, peer);
            replaced.map_err(|_| errors::PEER_REMAP)
        } else if !is_leaderless_removal || !stream.active.contains(&peer) {
            return Err(errors::CLUSTER_PEER_NOT_MEMBER);
        } else if must_abandon {
            Ok(stream.clone())
        } else {
            // The replicas have not yet reported that they have no leader.
            return Ok(None);
        };

        if must_abandon {
            placer.abandon_replica(stream, peer, replaced).map(Some)
        } else {
            replaced.map(Some)
        }
    }

    fn parse_peer(&self, request: &Request<'_>) -> Result<String, ApiError> {
        let PeerRequest { peer } = read_required(request.body, &self.round.context.setup.server)?;
        if peer.is_empty() {
            Err(errors::BAD_REQUEST)
        } else {
            Ok(peer)
        }
    }

    /// Whether a leaderless stream will not get a leader by waiting for an election.
    fn is_stranded(&self, stream: &Assignment) -> bool {
        // Only leaderless replicas send statuses. Group 0 means that the stream is not replicated,
        // and holds no elections.
        self.statuses.contains(stream.number)
            || stream.is_offline(&self.round.context.known_peers)
            || stream.group == 0
    }
}
