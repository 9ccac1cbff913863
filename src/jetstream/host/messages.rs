//! What the front of an account and its hosts tell each other. *Control path.*
//!
//! Messages are plain values, and those between two shards stay in order. They name a stream by its
//! number, so a late message never meets a new stream of the same name.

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

/// A message for the host of the same account on another shard.
#[derive(Debug)]
pub struct HostMessage(pub(super) Content);

#[derive(Debug)]
pub(super) enum Content {
    ToHost(ToHost),
    ToFront(ShardId, ToFront),
}

/// A client's request that has passed the front.
#[derive(Debug)]
pub(super) struct Forwarded {
    pub(super) message: QueuedMessage,
    /// Who asks, if the request is reported with its answer.
    pub(super) audited: Option<Box<ClientInfo>>,
    /// The client to name in the stream's history.
    pub(super) actor: Option<Box<Actor>>,
}

#[derive(Debug)]
pub(super) enum ToHost {
    /// Confirmed with [`ToFront::Changed`].
    Change(StreamId, Change),
    /// The host answers the client.
    Ask(StreamId, Question, Forwarded),
    /// The stream gets the name that its files have.
    Rename(StreamId, Box<Entry>),
    /// Answered with [`ToFront::Surveyed`].
    Survey { number: u64, streams: Vec<StreamId> },
    /// From the coordinator of a server in a cluster.
    Order(HostCommand),
    /// The direct gets of the stream move into the queue group of mirrors, or out of it.
    ShareGets(StreamId, bool),
    /// From another host.
    Move(StreamId, MoveStep),
}

/// What the catalog has decided. The host answers the client.
#[derive(Debug)]
pub(super) enum Change {
    Create(Box<Entry>, Arc<AccountCapacity>, Forwarded),
    Update(Box<StreamConfig>, Forwarded),
    /// Without a request, the whole account is purged.
    Delete(Option<Forwarded>),
    /// The host has asked for it. The new host confirms it, unless the old one refuses.
    Move(ShardId),
}

/// Why a request goes to the host of a stream. It waits there while the stream loads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Question {
    /// The stream answers it.
    Request,
    /// It would create the stream as it is.
    Show,
    /// The catalog must know what the files say first. It comes back as [`ToFront::Returned`].
    Load,
}

#[derive(Debug)]
pub(super) enum ToFront {
    /// The host has made the change, or has refused it.
    Changed {
        is_made: bool,
    },
    Status(Box<Status>),
    /// The stream is open or has failed, and its [`Status`] has said which.
    Returned(StreamId, Forwarded),
    /// The host has refused such a request for the stream of this name, and does not return it.
    Refused(StreamId, String),
    Surveyed(u64, Box<Figures>),
    /// The host has taken so many bytes of [`ToHost::Ask`].
    Taken(usize),
    /// The restore of the stream of this name has failed. The front has it deleted.
    GivenUp(StreamId, String),
    /// The mirror answers the direct gets for an external origin of this name, or for none.
    AnswersFor(StreamId, Option<String>),
    /// The stream of this name is ready to move to that shard. The front may ignore this.
    WantsMove(StreamId, String, ShardId),
}

/// What has become of a stream that was there before a restart.
#[derive(Debug)]
pub(super) struct Status {
    pub(super) id: StreamId,
    /// The name under which the host has it.
    pub(super) name: String,
    /// The best that the host knows. If its name is another one, the stream is offline until the
    /// catalog has given it that name.
    pub(super) entry: Entry,
    /// Why it is offline. `None`: it is open.
    pub(super) outage: Option<&'static str>,
}

/// A host's part of a list, or of the information about an account.
#[derive(Debug, Default)]
pub(super) struct Figures {
    pub(super) streams: Vec<StreamInfo>,
    pub(super) used: Used,
    pub(super) requests: ApiCounts,
}

/// A message between the old and the new host of a moving stream.
#[derive(Debug)]
pub(super) enum MoveStep {
    /// For the new host, from the old one.
    Expect(
        ShardId,
        Box<StreamConfig>,
        Arc<AccountCapacity>,
        Option<Box<Expected>>,
    ),
    /// For the old host: the new shard takes no stream now.
    Declined,
    /// For both: the gate has switched for all shards.
    Switched,
    /// For the new host, with the requests that have found no responder during the move.
    Arrive(Box<OpenStream>, Vec<QueuedMessage>, Option<Box<Carried>>),
}

/// A host reports what it has taken in such steps.
pub(super) const TAKEN_STEP: usize = 16 << 10;

impl From<FromCoordinator> for HostMessage {
    fn from(command: FromCoordinator) -> HostMessage {
        HostMessage(Content::ToHost(ToHost::Order(command.0)))
    }
}

impl HostMessage {
    /// For the host itself: all shards have passed the [`Gate`] of a stream.
    ///
    /// [`Gate`]: crate::host::Gate
    pub fn switched(stream: StreamId) -> HostMessage {
        HostMessage(Content::ToHost(ToHost::Move(stream, MoveStep::Switched)))
    }

    /// If it announces a stream that moves here: the answer of a shard that takes none.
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
