//! The subjects, bodies and responses of operators' requests in the system account. *Control path.*
//!
//! Invariant: a request that another account makes through an import is never treated as an
//! operator request.

use super::setup::Setup;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use trunkline_api::admission::{Origin, Request};
use trunkline_api::errors::{self, ApiError};
use trunkline_api::json;
use trunkline_consensus::Peer;
use trunkline_jetstream::api::{self, Server, Success};
use trunkline_jetstream::catalog::read;
use trunkline_jetstream::cluster::messages::{Base64Bytes, ClientRequest};
use trunkline_jetstream::stream::Publication;

pub(super) const RESCUE_SUBJECT: &str = "$JS.API.META.RESCUE";

/// The parsed subject of a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum OperatorRequest<'a> {
    StepDown,
    Rescue,
    Rebalance,
    RemoveServer,
    EvacuateServer,
    Purge(&'a str),
    /// This and `CancelMove` contain the names of the account and the stream.
    Move(&'a str, &'a str),
    CancelMove(&'a str, &'a str),
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename = "JSApiMetaServerRemoveRequest")]
pub(super) struct ServerRequest {
    pub(super) peer: String,
    pub(super) peer_id: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename = "JSApiMetaServerStreamMoveRequest")]
pub(super) struct MoveRequest {
    pub(super) server: String,
    pub(super) cluster: String,
    pub(super) domain: String,
    pub(super) tags: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename = "JSApiMetaRescueRequest")]
pub(super) struct RescueRequest {
    pub(super) quorum_needed: i64,
}

#[derive(Debug, Default, Serialize)]
struct RescueResponse {
    server: String,
    server_id: String,
    #[serde(skip_serializing_if = "json::is_default")]
    prev_quorum: usize,
    #[serde(skip_serializing_if = "json::is_default")]
    new_quorum: usize,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct PurgeResponse {
    pub(super) initiated: bool,
}

/// Maximum size of a request body.
const BODY_BYTES_MAX: usize = 64 << 10;

impl<'a> OperatorRequest<'a> {
    /// The request's row in the admission table, which decides who may send each kind of request.
    fn admission_row(self) -> Request {
        match self {
            OperatorRequest::StepDown => Request::MetaStepDown,
            OperatorRequest::Rescue => Request::MetaRescue,
            OperatorRequest::Rebalance => Request::Rebalance,
            OperatorRequest::RemoveServer => Request::RemoveServer,
            OperatorRequest::EvacuateServer => Request::EvacuateServer,
            OperatorRequest::Purge(_) => Request::PurgeAccount,
            OperatorRequest::Move(..) | OperatorRequest::CancelMove(..) => Request::MoveStream,
        }
    }

    /// Parses a subject, and also returns the type of its response.
    pub(super) fn parse(subject: &'a str) -> Option<(OperatorRequest<'a>, &'static str)> {
        macro_rules! answer {
            ($name:literal) => {
                concat!("io.nats.jetstream.api.v1.", $name, "_response")
            };
        }
        let tokens: Vec<&str> = subject.strip_prefix("$JS.API.")?.split('.').collect();
        Some(match tokens[..] {
            ["META", "LEADER", "STEPDOWN"] => {
                (OperatorRequest::StepDown, answer!("meta_leader_stepdown"))
            }
            ["META", "RESCUE"] => (OperatorRequest::Rescue, answer!("meta_rescue")),
            ["META", "REBALANCE"] => (OperatorRequest::Rebalance, answer!("meta_rebalance")),
            ["SERVER", "REMOVE"] => (OperatorRequest::RemoveServer, answer!("meta_server_remove")),
            ["SERVER", "EVACUATE"] => (
                OperatorRequest::EvacuateServer,
                answer!("meta_server_evacuate"),
            ),
            ["ACCOUNT", "PURGE", account] => {
                (OperatorRequest::Purge(account), answer!("account_purge"))
            }
            ["ACCOUNT", "STREAM", "MOVE", account, stream] => (
                OperatorRequest::Move(account, stream),
                answer!("stream_update"),
            ),
            ["ACCOUNT", "STREAM", "CANCEL_MOVE", account, stream] => (
                OperatorRequest::CancelMove(account, stream),
                answer!("stream_update"),
            ),
            _ => return None,
        })
    }
}

/// Parses an API request in the system account. Returns `None` if it must be ignored.
pub(super) fn parse_request(
    message: &Publication<'_>,
    is_from_client: bool,
    setup: &Setup,
    local_peer: Peer,
) -> Option<ClientRequest> {
    let subject = std::str::from_utf8(message.subject.as_bytes()).ok()?;
    let origin = Origin::in_system_account(message.headers, &setup.system_account, is_from_client);
    let is_admitted = match OperatorRequest::parse(subject) {
        Some((request, _)) => request.admission_row().rule().admits(origin, message.reply),
        // The system account has no streams, so any other request just gets an error.
        None => origin != Origin::OtherAccount,
    };
    if !is_admitted || message.payload.len() > BODY_BYTES_MAX {
        return None;
    }

    Some(ClientRequest {
        account: setup.system_account.clone(),
        origin: local_peer,
        subject: subject.to_owned(),
        reply: Base64Bytes(message.reply.to_vec()),
        headers: Base64Bytes(message.headers.to_vec()),
        body: Base64Bytes(message.payload.to_vec()),
        ..ClientRequest::default()
    })
}

/// Parses a request's body, which must not be empty.
pub(super) fn read_required<T: DeserializeOwned>(
    body: &[u8],
    server: &Server,
) -> Result<T, ApiError> {
    if json::is_empty(body) {
        return Err(errors::BAD_REQUEST);
    }
    read(body, server)
}

/// The meta group's quorum before a rescue, and the quorum of the rescue.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Quorums {
    pub(super) old: usize,
    pub(super) new: usize,
}

/// Builds the response to a rescue request.
pub(super) fn rescue_response(
    response_type: &'static str,
    result: Result<Quorums, ApiError>,
    setup: &Setup,
) -> Vec<u8> {
    let quorums = result.clone().unwrap_or_default();
    let response = RescueResponse {
        server: setup.server.name.clone(),
        server_id: setup.server_id.clone(),
        prev_quorum: quorums.old,
        new_quorum: quorums.new,
    };
    api::write(response_type, result.err(), response)
}

pub(super) fn rejection(subject: &str, error: ApiError) -> Vec<u8> {
    let response_type = OperatorRequest::parse(subject).map_or("", |(_, name)| name);
    api::serialize_response(response_type, Err::<Success, _>(error))
}
