//! Decides an account's requests about the peers of one of its streams. *Control path.*

use super::RoundDecider;
use crate::catalog::CatalogChangeSet;
use crate::leader::outcome::Outcome;
use crate::setup::Network;
use serde::Deserialize;
use trunkline_api::errors::{self, ApiError};
use trunkline_api::json;
use trunkline_jetstream::api::{self, Success};
use trunkline_jetstream::catalog::read;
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
        let new = if let Some(peer) = peer {
            let is_removal = response_type.ends_with("remove_peer_response");
            let must_abandon = is_removal && self.is_stranded(stream, network);
            let peer = self.round.context.known_peers.find(&peer);
            let peer = peer.ok_or(errors::CLUSTER_PEER_NOT_MEMBER)?;
            // A leaderless stream may be waiting for a replica that is no longer among its desired
            // servers (`wanted`).
            let is_awaited = is_removal
                && stream.active.contains(&peer)
                && !self.round.has_leader(stream, network);
            match (stream.wanted.contains(&peer), is_awaited) {
                (false, false) => return Err(errors::CLUSTER_PEER_NOT_MEMBER),
                // The replicas have not yet reported that they have no leader.
                (false, true) if !must_abandon => return Ok(Outcome::RetryLater),
                _ => {}
            }
            let replaced = if stream.wanted.contains(&peer) {
                self.round
                    .placer()
                    .replace_peer(stream, &stream.config, peer)
            } else {
                Ok(stream.clone())
            };
            let replaced = replaced.map_err(|_| errors::PEER_REMAP);
            if must_abandon {
                self.round
                    .placer()
                    .abandon_replica(stream, peer, replaced)?
            } else {
                replaced?
            }
        } else {
            self.round.placer().cancel_move(stream)?
        };
        changes.put(new);
        Ok(Outcome::Respond(api::serialize_response(
            response_type,
            Ok(Success::DONE),
        )))
    }

    fn parse_peer(&self, request: &Request<'_>) -> Result<String, ApiError> {
        if json::is_empty(request.body) {
            return Err(errors::BAD_REQUEST);
        }
        let PeerRequest { peer } = read(request.body, &self.round.context.setup.server)?;
        if peer.is_empty() {
            Err(errors::BAD_REQUEST)
        } else {
            Ok(peer)
        }
    }

    /// Whether a stream has no leader, and will not get one by waiting for an election.
    fn is_stranded(&self, stream: &Assignment, network: &mut dyn Network) -> bool {
        let has_statuses = self.statuses.contains(stream.number);
        let is_down = !stream
            .active
            .iter()
            .any(|peer| self.round.context.known_peers.is_up(*peer));
        // Only leaderless replicas send statuses. Group 0 means that the stream is not replicated,
        // and holds no elections.
        !self.round.has_leader(stream, network) && (has_statuses || is_down || stream.group == 0)
    }
}
