//! Decides an account's requests about the peers of one of its streams. *Control path.*

use super::Decider;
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

impl Decider<'_> {
    /// Decides a request to remove or evacuate a peer, or to cancel a move.
    pub(super) fn decide_about_peers(
        &self,
        stream: Result<&Assignment, ApiError>,
        request: &Request<'_>,
        draft: &mut CatalogChangeSet,
        network: &mut dyn Network,
    ) -> Result<Outcome, ApiError> {
        let answer = request.call.answer;
        // The response type identifies the request. A request to cancel a move names no peer.
        let peer = if answer.ends_with("cancel_move_response") {
            None
        } else {
            Some(self.named_peer(request)?)
        };
        let stream = stream?;
        if stream.previous.is_some() && self.round.is_led(stream, network)
            || stream.phase == Phase::Creating
        {
            return Ok(Outcome::Later);
        }
        let new = if let Some(peer) = peer {
            let is_removal = answer.ends_with("remove_peer_response");
            let is_given_up = is_removal && self.is_stranded(stream, network);
            let peer = self.round.context.known_peers.find(&peer);
            let peer = peer.ok_or(errors::CLUSTER_PEER_NOT_MEMBER)?;
            // A leaderless stream may be waiting for a replica that is no longer among its desired
            // servers (`wanted`).
            let is_awaited =
                is_removal && stream.active.contains(&peer) && !self.round.is_led(stream, network);
            match (stream.wanted.contains(&peer), is_awaited) {
                (false, false) => return Err(errors::CLUSTER_PEER_NOT_MEMBER),
                // The replicas have not yet reported that they have no leader.
                (false, true) if !is_given_up => return Ok(Outcome::Later),
                _ => {}
            }
            let moved = if stream.wanted.contains(&peer) {
                self.round.placer().without(stream, &stream.config, peer)
            } else {
                Ok(stream.clone())
            };
            let moved = moved.map_err(|_| errors::PEER_REMAP);
            if is_given_up {
                self.round.placer().give_up_replica(stream, peer, moved)?
            } else {
                moved?
            }
        } else {
            self.round.placer().cancel_move(stream)?
        };
        draft.put(new);
        Ok(Outcome::Answer(api::answer(answer, Ok(Success::DONE))))
    }

    fn named_peer(&self, request: &Request<'_>) -> Result<String, ApiError> {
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
        let has_statuses = self.statuses.has(stream.number);
        let is_down = !stream
            .active
            .iter()
            .any(|peer| self.round.context.known_peers.is_up(*peer));
        // Only leaderless replicas send statuses. Group 0 means that the stream is not replicated,
        // and holds no elections.
        !self.round.is_led(stream, network) && (has_statuses || is_down || stream.group == 0)
    }
}
