//! The messages between an account's frontend and its hosts. *Control path.*
//!
//! The frontend takes the account's API requests and owns its catalog. Each host runs the account's
//! streams on one shard. Messages are plain values, and stay in order between any two shards. They
//! identify a stream by its id, so a late message never reaches a new stream with the same name.

use super::backlog::QueuedMessage;
use super::open_stream::OpenStream;
use super::replica::{Carried, Expected};
use crate::api::{ApiCounts, StreamInfo};
use crate::capacity::AccountCapacity;
use crate::catalog::{Entry, Used};
use crate::cluster::FromCoordinator;
use crate::cluster::messages::HostCommand;
use crate::config::StreamConfig;
use crate::history::Actor;
use crate::ids::StreamId;
use crate::stream::Publication;
use std::sync::Arc;
use trunkline_base::ids::ShardId;
use trunkline_protocols::events::client_info::ClientInfo;

/// A message for the same account's JetStream on another shard.
#[derive(Debug)]
pub struct HostMessage(pub(super) Content);

#[derive(Debug)]
pub(super) enum Content {
    ToHost(ToHost),
    ToFront(ShardId, ToFront),
}

/// A client's request that the frontend has forwarded.
#[derive(Debug)]
pub(super) struct Forwarded {
    pub(super) message: QueuedMessage,
    /// The requesting client, if the request gets an audit advisory.
    pub(super) audited: Option<Box<ClientInfo>>,
    /// The client to name in the stream's history.
    pub(super) actor: Option<Box<Actor>>,
}

#[derive(Debug)]
pub(super) enum ToHost {
    /// Confirmed with [`ToFront::Changed`].
    Change(StreamId, Change),
    /// A client's request, to which the host responds.
    Ask(StreamId, ForwardReason, Forwarded),
    /// Renames the stream to the name found in its files.
    Rename(StreamId, Box<Entry>),
    /// Answered with [`ToFront::Surveyed`].
    Survey { number: u64, streams: Vec<StreamId> },
    /// A command from the coordinator of a clustered server.
    Order(HostCommand),
    /// Moves the stream's direct gets into the mirrors' queue group (`true`), or out of it.
    ShareGets(StreamId, bool),
    /// A step in moving a stream, sent by the other host.
    Move(StreamId, MoveStep),
}

/// A change that the catalog has decided. The host responds to the client.
#[derive(Debug)]
pub(super) enum Change {
    Create(Box<Entry>, Arc<AccountCapacity>, Forwarded),
    Update(Box<StreamConfig>, Forwarded),
    /// Has no request if no client asked for the deletion, as when the whole account is being
    /// purged.
    Delete(Option<Forwarded>),
    /// A move that the host has requested. The new host confirms it, unless the old one declines.
    Move(ShardId),
}

/// Why a request is sent to a stream's host. The request waits there while the stream loads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ForwardReason {
    /// The stream handles the request.
    Request,
    /// A create request that matches the existing stream.
    Show,
    /// The catalog first needs the configuration from the files. The request comes back as
    /// [`ToFront::Returned`].
    Load,
}

#[derive(Debug)]
pub(super) enum ToFront {
    /// The host has applied or rejected the change.
    Changed {
        is_made: bool,
    },
    Status(Box<Status>),
    /// Returns a request after the stream has opened or failed. Its [`Status`] has already been
    /// sent.
    Returned(StreamId, Forwarded),
    /// The host has rejected a `ForwardReason::Load` request for the named stream, and will not
    /// return it.
    Refused(StreamId, String),
    Surveyed(u64, Box<HostStats>),
    /// The host has received this many more bytes of [`ToHost::Ask`].
    Taken(usize),
    /// The restore of the named stream has failed. The frontend then deletes it.
    GivenUp(StreamId, String),
    /// The mirror now serves direct gets for the named external origin, or for none.
    AnswersFor(StreamId, Option<String>),
    /// The named stream is ready to move to the given shard. The frontend may ignore the request.
    WantsMove(StreamId, String, ShardId),
}

/// The result of opening a stream that existed before a restart.
#[derive(Debug)]
pub(super) struct Status {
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
    pub(super) used: Used,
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
        Option<Box<Expected>>,
    ),
    /// To the old host: the new shard is not accepting streams now.
    Declined,
    /// To both hosts: all shards have passed the stream's gate, and now route its messages to the
    /// new host.
    Switched,
    /// To the new host, with the requests that found no responder during the move.
    Arrive(Box<OpenStream>, Vec<QueuedMessage>, Option<Box<Carried>>),
}

/// A host sends `ToFrontend::Received` each time it has received this many more bytes of forwarded
/// requests.
pub(super) const TAKEN_STEP: usize = 16 << 10;

impl From<FromCoordinator> for HostMessage {
    fn from(command: FromCoordinator) -> HostMessage {
        HostMessage(Content::ToHost(ToHost::Order(command.0)))
    }
}

impl HostMessage {
    /// The message that notifies a host that all shards have passed a stream's [`Gate`].
    ///
    /// [`Gate`]: crate::host::Gate
    pub fn switched(stream: StreamId) -> HostMessage {
        HostMessage(Content::ToHost(ToHost::Move(stream, MoveStep::Switched)))
    }

    /// If this message announces an incoming stream, returns the response of a shard that accepts
    /// none.
    pub fn refusal(&self) -> Option<(ShardId, HostMessage)> {
        let Content::ToHost(ToHost::Move(id, MoveStep::Expect(from, ..))) = self.0 else {
            return None;
        };
        let message = ToHost::Move(id, MoveStep::Declined);
        Some((from, HostMessage(Content::ToHost(message))))
    }
}

impl Forwarded {
    pub(super) fn new(message: &Publication<'_>, audited: Option<Box<ClientInfo>>) -> Forwarded {
        Forwarded {
            message: QueuedMessage::new(message),
            audited,
            actor: None,
        }
    }
}
