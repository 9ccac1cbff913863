//! Decides system account requests: about the meta leader, servers, and whole accounts. *Control
//! path.*

use super::RoundDecider;
use crate::catalog::CatalogChangeSet;
use crate::leader::outcome::Outcome;
use crate::leader::rebalancing::RebalanceRequest;
use crate::operator_request::{OperatorRequest, PurgeResponse, ServerRequest, read_required};
use crate::setup::Network;
use trunkline_api::advisory::ClusterEvent;
use trunkline_api::errors::{self, ApiError};
use trunkline_api::json::{self, Time};
use trunkline_base::log::Level;
use trunkline_jetstream::api::{self, StreamInfo, Success};
use trunkline_jetstream::catalog::read;
use trunkline_jetstream::cluster::Assignment;
use trunkline_jetstream::cluster::messages::ClientRequest;
use trunkline_jetstream::cluster::stepdown::successor;

impl RoundDecider<'_> {
    pub(super) fn decide_for_operator(
        &mut self,
        client_request: &ClientRequest,
        changes: &mut CatalogChangeSet,
        network: &mut dyn Network,
    ) -> Result<Outcome, ApiError> {
        let context = &*self.round.context;
        if client_request.account != context.setup.system_account {
            return Err(errors::BAD_REQUEST);
        }
        let (request, response_type) =
            OperatorRequest::parse(&client_request.subject).ok_or(errors::BAD_REQUEST)?;
        let body = &client_request.body.0[..];
        let server = &context.setup.server;
        let success = api::serialize_response(response_type, Ok(Success::DONE));

        match request {
            OperatorRequest::StepDown => {
                let now = context.time.now;
                let successor =
                    successor(self.round.group, body, &context.known_peers, server, now)?;
                Ok(Outcome::StepDown {
                    successor,
                    payload: success,
                })
            }
            OperatorRequest::RemoveServer | OperatorRequest::EvacuateServer => {
                let is_removal = matches!(request, OperatorRequest::RemoveServer);
                self.remove_or_evacuate(body, is_removal, changes)?;
                Ok(Outcome::Respond(success))
            }
            OperatorRequest::Purge(account) => {
                let text = format!("Purge request for account {account:?}");
                self.round.context.outbox.log(Level::Info, text);
                let mut events = Vec::new();
                for stream in self.round.catalog.account_streams(account) {
                    events.push(self.delete(client_request, stream, changes));
                }

                let response = PurgeResponse { initiated: true };
                Ok(Outcome::AwaitRemoval {
                    numbers: changes.streams.keys().copied().collect(),
                    payload: api::serialize_response(response_type, Ok(response)),
                    events,
                })
            }
            OperatorRequest::Move(account, name) | OperatorRequest::CancelMove(account, name) => {
                let round = &self.round;
                let stream = round
                    .catalog
                    .stream_by_name(account, name)
                    .ok_or(errors::STREAM_NOT_FOUND)?;
                let can_change = round.has_leader(stream, network) || round.is_partly_down(stream);
                if stream.previous.is_some() || !can_change {
                    return Ok(Outcome::RetryLater);
                }

                let new = match request {
                    OperatorRequest::Move(..) => {
                        round.placer().handle_move_request(stream, body)?
                    }
                    _ => round.placer().cancel_move(stream)?,
                };
                let payload = move_response(response_type, &new, context.time.wall);
                changes.put(new);
                Ok(Outcome::Respond(payload))
            }
            OperatorRequest::Rebalance => {
                let request = if json::is_empty(body) {
                    RebalanceRequest::default()
                } else {
                    read(body, server)?
                };
                let response = self.rebalancing.handle_request(&request, &mut self.round);
                let payload = api::serialize_response(response_type, Ok(response));
                Ok(Outcome::Respond(payload))
            }
            OperatorRequest::Rescue => Err(errors::BAD_REQUEST),
        }
    }

    /// Removes a server from the cluster if `is_removal` is set, and otherwise only evacuates it.
    /// Either way, the server gets no new streams, and its existing streams move away.
    fn remove_or_evacuate(
        &mut self,
        body: &[u8],
        is_removal: bool,
        changes: &mut CatalogChangeSet,
    ) -> Result<(), ApiError> {
        let context = &mut *self.round.context;
        let ServerRequest { peer, peer_id } = read_required(body, &context.setup.server)?;
        let name = if peer_id.is_empty() { peer } else { peer_id };
        let peer = context
            .known_peers
            .find(&name)
            .ok_or(errors::CLUSTER_SERVER_NOT_MEMBER)?;
        let records = &self.round.catalog.servers;
        let record = records.get(&peer).filter(|record| !record.is_removed);
        let mut record = record.ok_or(errors::CLUSTER_SERVER_NOT_MEMBER)?.clone();

        if is_removal {
            // The last server cannot be removed.
            if records.values().filter(|record| !record.is_removed).count() == 1 {
                return Err(errors::BAD_REQUEST);
            }
            context.publish_advisory(&ClusterEvent::ServerRemoved {
                server: &record.name,
                peer: &peer.to_string(),
            });
        } else {
            self.round.placer().check_evacuation(peer)?;
        }

        record.dismissed = Some(self.round.context.boot_id_of(peer));
        record.is_removed = is_removal;
        changes.servers.insert(peer, record);
        Ok(())
    }
}

/// The response to a move: the stream's info, without its state.
fn move_response(response_type: &'static str, stream: &Assignment, wall_time: u64) -> Vec<u8> {
    let info = StreamInfo {
        config: stream.config.clone(),
        created: stream.created,
        time: Time::since_epoch(wall_time),
        ..StreamInfo::default()
    };
    api::serialize_response(response_type, Ok(Some(info.for_client())))
}
