//! Decides system account requests: about the meta leader, servers, and whole accounts. *Control
//! path.*

use super::RoundDecider;
use crate::catalog::{CatalogChangeSet, ServerRecord};
use crate::leader::outcome::Outcome;
use crate::leader::rebalancing::RebalanceRequest;
use crate::operator_request::{OperatorRequest, PurgeResponse, ServerRequest};
use crate::setup::Network;
use trunkline_api::advisory::ClusterEvent;
use trunkline_api::errors::{self, ApiError};
use trunkline_api::json::{self, Time};
use trunkline_base::log::Level;
use trunkline_jetstream::api::{self, StreamInfo, Success};
use trunkline_jetstream::catalog::read;
use trunkline_jetstream::cluster::messages::ClientRequest;
use trunkline_jetstream::cluster::stepdown::successor;

impl RoundDecider<'_> {
    pub(super) fn decide_for_operator(
        &mut self,
        client_request: &ClientRequest,
        changes: &mut CatalogChangeSet,
        network: &mut dyn Network,
    ) -> Result<Outcome, ApiError> {
        let request = OperatorRequest::parse(&client_request.subject)
            .filter(|_| client_request.account == self.round.context.setup.system_account);
        let (request, response_type) = request.ok_or(errors::BAD_REQUEST)?;
        let body = &client_request.body.0[..];
        match request {
            OperatorRequest::StepDown => {
                let now = self.round.context.time.now;
                let successor_id = successor(
                    self.round.group,
                    body,
                    &self.round.context.known_peers,
                    &self.round.context.setup.server,
                    now,
                )?;
                return Ok(Outcome::StepDown(
                    successor_id,
                    api::serialize_response(response_type, Ok(Success::DONE)),
                ));
            }
            OperatorRequest::RemoveServer => self.remove_or_evacuate(body, true, changes)?,
            OperatorRequest::EvacuateServer => self.remove_or_evacuate(body, false, changes)?,
            OperatorRequest::Purge(account) => {
                self.round.context.outbox.log(
                    Level::Info,
                    format!("Purge request for account {account:?}"),
                );
                let mut events = Vec::new();
                for stream in self.round.catalog.account_streams(account) {
                    events.push(self.delete(client_request, stream, changes));
                }
                let payload =
                    api::serialize_response(response_type, Ok(PurgeResponse { initiated: true }));
                return Ok(Outcome::AwaitRemoval(
                    changes.streams.keys().copied().collect(),
                    payload,
                    events,
                ));
            }
            OperatorRequest::Move(account, name) | OperatorRequest::CancelMove(account, name) => {
                let stream = self
                    .round
                    .catalog
                    .stream_by_name(account, name)
                    .ok_or(errors::STREAM_NOT_FOUND)?;
                let can_change =
                    self.round.has_leader(stream, network) || self.round.is_partly_down(stream);
                if stream.previous.is_some() || !can_change {
                    return Ok(Outcome::RetryLater);
                }
                let new = match request {
                    OperatorRequest::Move(..) => {
                        self.round.placer().handle_move_request(stream, body)?
                    }
                    _ => self.round.placer().cancel_move(stream)?,
                };
                let config = new.config.clone();
                let created = new.created;
                let time = Time::since_epoch(self.round.context.time.wall);
                changes.put(new);
                let info = StreamInfo {
                    config,
                    created,
                    time,
                    ..StreamInfo::default()
                };
                return Ok(Outcome::Respond(api::serialize_response(
                    response_type,
                    Ok(Some(info.for_client())),
                )));
            }
            OperatorRequest::Rebalance => {
                let request = if json::is_empty(body) {
                    RebalanceRequest::default()
                } else {
                    read(body, &self.round.context.setup.server)?
                };
                let response = self.rebalancing.handle_request(&request, &mut self.round);
                return Ok(Outcome::Respond(api::serialize_response(
                    response_type,
                    Ok(response),
                )));
            }
            OperatorRequest::Rescue => return Err(errors::BAD_REQUEST),
        }
        Ok(Outcome::Respond(api::serialize_response(
            response_type,
            Ok(Success::DONE),
        )))
    }

    /// Removes a server from the cluster if `is_removal` is set, and otherwise only evacuates it.
    /// Either way, the server gets no new streams, and its existing streams move away.
    fn remove_or_evacuate(
        &mut self,
        body: &[u8],
        is_removal: bool,
        changes: &mut CatalogChangeSet,
    ) -> Result<(), ApiError> {
        if json::is_empty(body) {
            return Err(errors::BAD_REQUEST);
        }
        let ServerRequest { peer, peer_id } = read(body, &self.round.context.setup.server)?;
        let peer =
            self.round
                .context
                .known_peers
                .find(if peer_id.is_empty() { &peer } else { &peer_id });
        let record = peer
            .and_then(|peer| self.round.catalog.servers.get(&peer))
            .filter(|entry| !entry.is_removed);
        let (peer, record) = peer
            .zip(record.cloned())
            .ok_or(errors::CLUSTER_SERVER_NOT_MEMBER)?;
        // The last server cannot be removed.
        if is_removal
            && self
                .round
                .catalog
                .servers
                .values()
                .filter(|entry| !entry.is_removed)
                .count()
                == 1
        {
            return Err(errors::BAD_REQUEST);
        }
        if is_removal {
            self.round
                .context
                .publish_advisory(&ClusterEvent::ServerRemoved {
                    server: &record.name,
                    peer: &peer.to_string(),
                });
        } else {
            self.round.placer().check_evacuation(peer)?;
        }
        changes.servers.insert(
            peer,
            ServerRecord {
                dismissed: Some(self.round.context.boot_id_of(peer)),
                is_removed: is_removal,
                ..record
            },
        );
        Ok(())
    }
}
