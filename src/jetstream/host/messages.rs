//! The messages between an account's frontend and its hosts. *Control path.*
//!
//! The frontend takes the account's API requests and owns its catalog. Each host runs the account's
//! streams on one shard. Messages are plain values, and stay in order between any two shards. They
//! identify a stream by its id, so a late message never reaches a new stream with the same name.

use super::backlog::QueuedMessage;
use super::open_stream::OpenStream;
use super::replica::{IncomingReplica, ReplicaInTransit};
use super::responder::Responder;
use crate::api::{ApiCounts, StreamInfo};
use crate::capacity::AccountCapacity;
use crate::catalog::{Entry, Usage};
use crate::cluster::FromCoordinator;
use crate::cluster::messages::HostCommand;
use crate::config::StreamConfig;
use crate::history::Actor;
use crate::ids::StreamId;
use crate::stream::Publication;
use std::borrow::Cow;
use std::sync::Arc;
use trunkline_base::ids::ShardId;
use trunkline_protocols::events::client_info::ClientInfo;

/// A message for the same account's JetStream on another shard.
#[derive(Debug)]
pub struct HostMessage(pub(super) Envelope);

#[derive(Debug)]
pub(super) enum Envelope {
    ToHost(ToHost),
    ToFrontend(ShardId, ToFrontend),
}

/// A client's request that the frontend has forwarded.
#[derive(Debug)]
pub(super) struct ForwardedRequest {
    pub(super) message: QueuedMessage,
    /// The requesting client, if the request gets an audit advisory.
    pub(super) audit_client: Option<Box<ClientInfo>>,
    /// The client to name in the stream's history.
    pub(super) actor: Option<Box<Actor>>,
}

#[derive(Debug)]
pub(super) enum ToHost {
    /// Confirmed with [`ToFrontend::Changed`].
    Change(StreamId, StreamChange),
    /// A client's request, to which the host responds.
    Forward(StreamId, ForwardReason, ForwardedRequest),
    /// Renames the stream to the name found in its files.
    Rename(StreamId, Box<Entry>),
    /// Answered with [`ToFrontend::Stats`].
    GetStats { number: u64, streams: Vec<StreamId> },
    /// A command from the coordinator of a clustered server.
    Command(HostCommand),
    /// Moves the stream's direct gets into the mirrors' queue group (`true`), or out of it.
    ShareGets(StreamId, bool),
    /// A step in moving a stream, sent by the other host.
    Move(StreamId, MoveStep),
}

/// A change that the catalog has decided. The host responds to the client.
#[derive(Debug)]
pub(super) enum StreamChange {
    Create(Box<Entry>, Arc<AccountCapacity>, ForwardedRequest),
    Update(Box<StreamConfig>, ForwardedRequest),
    /// Has no request if no client asked for the deletion, as when the whole account is being
    /// purged.
    Delete(Option<ForwardedRequest>),
    /// A move that the host has requested. The new host confirms it, unless the old one declines.
    Move(ShardId),
}

/// Why a request is sent to a stream's host. The request waits there while the stream loads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ForwardReason {
    /// The stream handles the request.
    Request,
    /// A create request that matches the existing stream.
    Describe,
    /// The catalog first needs the configuration from the files. The request comes back as
    /// [`ToFrontend::Returned`].
    Load,
}

#[derive(Debug)]
pub(super) enum ToFrontend {
    /// The host has applied or rejected the change.
    Changed {
        is_applied: bool,
    },
    Status(Box<OpenStatus>),
    /// Returns a request after the stream has opened or failed. Its [`Status`] has already been
    /// sent.
    Returned(StreamId, ForwardedRequest),
    /// The host has rejected a `ForwardReason::Load` request for the named stream, and will not
    /// return it.
    Rejected(StreamId, String),
    Stats(u64, Box<HostStats>),
    /// The host has received this many more bytes of [`ToHost::Forward`].
    Received(usize),
    /// The restore of the named stream has failed. The frontend then deletes it.
    RestoreFailed(StreamId, String),
    /// The mirror now serves direct gets for the named external origin, or for none.
    ServesGetsFor(StreamId, Option<String>),
    /// The named stream is ready to move to the given shard. The frontend may ignore the request.
    MoveRequested(StreamId, String, ShardId),
}

/// The result of opening a stream that existed before a restart.
#[derive(Debug)]
pub(super) struct OpenStatus {
    pub(super) id: StreamId,
    /// The name under which the host knows the stream.
    pub(super) name: String,
    /// The host's best knowledge of the stream. If the name here differs from `name`, the stream
    /// stays offline until the catalog has renamed it.
    pub(super) entry: Entry,
    /// Why the stream is offline, or `None` if it is open.
    pub(super) outage: Option<&'static str>,
}

/// One host's contribution to a list or to account info.
#[derive(Debug, Default)]
pub(super) struct HostStats {
    pub(super) streams: Vec<StreamInfo>,
    pub(super) usage: Usage,
    pub(super) requests: ApiCounts,
}

/// A message between the old and the new host of a moving stream.
#[derive(Debug)]
pub(super) enum MoveStep {
    /// From the old host to the new one: announces the stream. Holds the old host's shard.
    Expect(
        ShardId,
        Box<StreamConfig>,
        Arc<AccountCapacity>,
        Option<Box<IncomingReplica>>,
    ),
    /// To the old host: the new shard is not accepting streams now.
    Declined,
    /// To both hosts: all shards have passed the stream's gate, and now route its messages to the
    /// new host.
    Switched,
    /// To the new host, with the requests that found no responder during the move.
    Arrive(
        Box<OpenStream>,
        Vec<QueuedMessage>,
        Option<Box<ReplicaInTransit>>,
    ),
}

/// A host sends `ToFrontend::Received` each time it has received this many more bytes of forwarded
/// requests.
pub(super) const RECEIVED_REPORT_BYTES: usize = 16 << 10;

impl From<FromCoordinator> for HostMessage {
    fn from(command: FromCoordinator) -> HostMessage {
        HostMessage(Envelope::ToHost(ToHost::Command(command.0)))
    }
}

impl HostMessage {
    /// The message that notifies a host that all shards have passed a stream's [`Gate`].
    ///
    /// [`Gate`]: crate::host::Gate
    pub fn switched(stream: StreamId) -> HostMessage {
        HostMessage(Envelope::ToHost(ToHost::Move(stream, MoveStep::Switched)))
    }

    /// If this message announces an incoming stream, returns the response of a shard that accepts
    /// none.
    pub fn decline_move(&self) -> Option<(ShardId, HostMessage)> {
        let Envelope::ToHost(ToHost::Move(id, MoveStep::Expect(from, ..))) = self.0 else {
            return None;
        };
        let message = ToHost::Move(id, MoveStep::Declined);
        Some((from, HostMessage(Envelope::ToHost(message))))
    }
}

impl ForwardedRequest {
    pub(super) fn new(
        message: &Publication<'_>,
        audit_client: Option<Box<ClientInfo>>,
    ) -> ForwardedRequest {
        ForwardedRequest {
            message: QueuedMessage::new(message),
            audit_client,
            actor: None,
        }
    }

    /// The request's subject, without the server's domain.
    pub(super) fn plain_subject(&self, responder: &Responder) -> Cow<'_, [u8]> {
        responder.without_domain(self.message.as_publication().subject.as_bytes())
    }

    /// Starts the request's audit, if it has one. Returns the destination for its response.
    pub(super) fn start_response(&self, responder: &mut Responder) -> Cow<'_, [u8]> {
        responder.response_subject(&self.message.as_publication(), self.audit_client.as_deref())
    }
}
