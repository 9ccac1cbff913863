//! The messages that coordinators and hosts exchange. *Control path.*
//!
//! Each server has one coordinator, which keeps it in the cluster. A host runs an account's streams
//! on one shard. The catalog is the replicated state of the meta group. A bare `u64` in a message
//! usually is a stream's number. Between servers, the messages are encoded as JSON, and unknown
//! fields are ignored. The first byte distinguishes them from Raft frames. Within a server, they
//! are passed as plain values.

use super::Assignment;
use crate::api::ApiCounts;
use crate::capacity::AccountCapacity;
use crate::config::StreamConfig;
use crate::errors::ApiError;
use crate::json::is_default;
use crate::restored::Restored;
use crate::stream::Publication;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::subject::{Subject, relayed};
use trunkline_consensus::{Members, Peer, Peers};
use trunkline_log::StreamDirectory;
use trunkline_protocols::events::client_info::ClientInfo;

pub use crate::json::Base64Bytes;

/// A client's request as it is forwarded through the cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientRequest {
    /// Set for a pull request that was waiting at a previous leader of the named stream.
    pub pull_of: Option<String>,
    pub account: String,
    /// The client's server.
    pub origin: Peer,
    /// The subject, without the domain.
    pub subject: String,
    pub reply: Base64Bytes,
    pub headers: Base64Bytes,
    pub body: Base64Bytes,
    /// The requesting client, if the request gets an audit advisory.
    pub audited: Option<Box<ClientInfo>>,
    /// The client to name in the stream's history.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub actor: Option<Box<crate::history::Actor>>,
    /// The account's limits, because the meta leader may not have loaded the account.
    pub limits: Vec<i64>,
    pub counts: ApiCounts,
    /// Nonzero once the meta leader has decided the request. The stream responds when it has this
    /// revision.
    pub revision: u64,
    /// Whether that decision changed something, and so needs an advisory.
    pub is_change: bool,
    /// The stream has no leader, so a follower may respond with its info.
    pub is_for_any_replica: bool,
    /// How many times the request has been forwarded.
    pub hops: u8,
    /// The id under which the frontend (which took the request from the client) awaits the
    /// response, or a receipt for it. It is 0 if there is none.
    pub ticket: u64,
    /// The frontend's prefix for [`relayed`] responses. Release 0.7 neither sets nor reads it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub relay_prefix: String,
    /// In an account info request: the streams that this server's clients changed most recently.
    /// The meta leader queries them for current usage, so that a client sees its own changes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changed_streams: Vec<String>,
}

/// A message for a coordinator.
#[derive(Debug, Serialize, Deserialize)]
pub enum ControlMessage {
    /// To the meta leader.
    Request(Box<ClientRequest>),
    /// To the client's server. The flag is `true` for an error response.
    Answer(Box<ClientRequest>, Base64Bytes, bool),
    /// To the client's server: an account, and the tickets of requests that have been answered.
    Receipts(String, Vec<u64>),
    /// To the meta leader.
    #[serde(rename = "Notes")]
    Updates(Peer, Vec<StatusUpdate>),
    /// To the meta leader.
    Redefined(Peer, DefinitionChanges),
    /// The response to a usage query (`Survey`). Holds the query's number, the stream's usage and,
    /// for a list request, the stream's info.
    Surveyed(u64, StreamUsage, Option<serde_json::Value>),
    /// Asks the leader of the stream with this number to transfer leadership to the given server.
    HandOver(u64, Peer),
}

/// A message for a replica.
#[derive(Debug, Serialize, Deserialize)]
pub enum ToReplica {
    Request(Box<ClientRequest>),
    /// A query for the stream's usage, which is answered with [`ControlMessage::Surveyed`].
    Survey {
        number: u64,
        from: Peer,
        with_info: bool,
    },
    /// The reply subjects of the pull requests waiting at the leader of `term`, each followed by a
    /// space.
    Pulls {
        term: u64,
        replies: String,
        /// Whether the subjects continue those of the previous message.
        #[serde(default)]
        continues: bool,
    },
    /// Only leaders that understand it subscribe to its subject.
    Inquiry(Inquiry),
}

/// Asks a stream's leader to respond to a publish that was in flight to a server that is gone.
#[derive(Debug, Serialize, Deserialize)]
pub struct Inquiry {
    pub account: String,
    pub reply: Base64Bytes,
    /// The message's `Nats-Msg-Id`.
    pub id: Base64Bytes,
    /// The publish was sent at most this long ago.
    pub age: Duration,
}

/// A server's report to the meta leader. It is resent until the catalog reflects it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum StatusUpdate {
    Report(LeaderReport),
    #[serde(rename = "Standing")]
    Replica(ReplicaStatus),
    /// The server has no files of the stream with this number.
    Gone(u64),
    /// The server offers the cluster a stream that it created while it was standalone.
    Adopt(Box<Assignment>),
    /// The cluster cannot adopt the stream with this number, and must not adopt it later.
    Decline(u64),
}

/// A stream leader's progress on a revision of its assignment.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaderReport {
    pub number: u64,
    pub group: u64,
    pub revision: u64,
    pub voters: Vec<Peer>,
    pub committed: u64,
    /// Enough of the desired servers are voters for the stream to serve requests.
    pub is_established: bool,
    /// All desired servers are voters, and there are no other members.
    pub is_done: bool,
    pub last_sequence: u64,
    /// The leader has recently recorded messages as lost to corruption, which a departing server
    /// may still have.
    pub has_damage_loss: bool,
    /// The leader's revision and configuration, if the catalog lost them in a rescue (continuing
    /// without a majority).
    pub later_config: Option<(u64, Box<StreamConfig>)>,
    /// Why the leader cannot apply the configuration.
    pub refusal: Option<ApiError>,
}

/// Consumers whose definition in the catalog differs from that on their stream's leader.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DefinitionChanges {
    /// The stream's number.
    pub number: u64,
    pub group: u64,
    /// Names and definitions. `None` means that the consumer was deleted.
    pub consumers: Vec<(String, Option<Base64Bytes>)>,
}

/// The state of a replica that has no leader.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaStatus {
    pub number: u64,
    /// The revision and group of the assignment that the replica knows.
    pub knows: (u64, u64),
    /// The group that its data belongs to, and the stream's applied index. An index of 0 means that
    /// it has no data.
    pub group: u64,
    pub applied: u64,
    /// Its member id in that group, and the term and index of its last entry, unless they are lost.
    pub log: Option<(u64, (u64, u64))>,
    pub members: Members,
    /// The membership as of the replica's last entry, which may or may not be committed.
    pub last_members: Option<Members>,
    /// Whether the replica's files are intact, and it votes under the id in `log`.
    pub is_whole: bool,
    /// Whether the replica may have lost entries that were acknowledged before their fsync.
    pub is_suspect: bool,
    /// Whether the last write of the replica's server is incomplete. Most likely that write was
    /// never acknowledged.
    pub is_torn: bool,
    /// The term and index up to which the replica can supply a new group with every entry, without
    /// gaps. `None` if its files are not open, or do not match its Raft log.
    pub reach: Option<(u64, u64)>,
    /// Its files have damage that cannot be repaired.
    pub is_damaged: bool,
    /// Whether the meta leader chose this replica to found a new group, but the replica will not do
    /// so.
    pub has_given_up_founding: bool,
    /// Whether the replica has found a leader, so all statuses of its stream are obsolete.
    pub has_leader: bool,
    /// The replica's stream is open, so it can found a new group.
    pub can_found: bool,
}

impl ReplicaStatus {
    /// The term and index of the last entry in the replica's Raft log.
    pub fn last_entry(&self) -> Option<(u64, u64)> {
        self.log.map(|(_, last_entry)| last_entry)
    }

    /// The field `reach` or, for a voting replica that reports none, the end of its Raft log.
    pub fn reach(&self) -> Option<(u64, u64)> {
        if self.reach.is_none() && self.is_whole {
            return self.last_entry();
        }
        self.reach
    }

    pub fn is_voter_of(&self, members: &Members) -> bool {
        self.log.is_some_and(|(id, _)| members.is_voter(id))
    }
}

/// The usage of one replica of a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamUsage {
    pub number: u64,
    pub bytes: u64,
    pub consumers: usize,
    /// The group and term of the leader that sent the report.
    pub lead: (u64, u64),
    /// The bytes of `max_index` and of `max_asset_memory` that the replica uses.
    #[serde(default)]
    pub memory: [u64; 2],
    /// The number of consumers that count in each tier below the stream's, starting with R1.
    #[serde(default, skip_serializing_if = "is_default")]
    pub in_lower_tiers: [u32; 4],
}

/// Total bytes of a set of streams, counting one replica each. Indexed by replica count, then by
/// storage type (memory, files).
pub type BytesByTier = [[u64; 2]; super::TIER_MAX + 1];

/// A message from a host to its server's coordinator.
#[derive(Debug)]
pub struct ToCoordinator {
    pub account: AccountId,
    pub shard: ShardId,
    pub event: HostEvent,
}

/// A command from the coordinator to a host on the same server.
#[derive(Debug)]
pub struct FromCoordinator(pub HostCommand);

#[derive(Debug)]
pub enum HostEvent {
    /// A request that no stream leader has accepted.
    Request(Box<ClientRequest>),
    Status(StatusUpdate),
    Redefined(DefinitionChanges),
    /// The usage of a stream that the host leads.
    Usage(StreamUsage),
    /// The API requests that the host has counted for this account since its last report.
    ApiCounts(String, ApiCounts),
    /// The server's streams have grown or shrunk enough that the other servers should be notified.
    Resized,
    /// An operator has chosen another leader for this stream.
    SteppingDown(u64),
    /// The host no longer leads this stream.
    Resigned(u64),
    /// This stream is ready to move to the given shard. The coordinator may ignore the request.
    MoveRequested(u64, ShardId),
    /// The two responses to [`HostCommand::Move`]: `MoveCompleted` from the new host, `MoveAborted`
    /// from the old one.
    MoveCompleted(u64),
    MoveAborted(u64),
    /// The files of this stream are gone.
    Removed(u64),
    /// The host has become leader of the replicated stream with this account and name.
    BecameLeader(String, String),
    /// The history of the replica with this account and name has forked.
    Forked(String, String),
    /// This stream's files are ready to be set aside instead of removed.
    ReadyToSetAside(u64),
}

/// A message from the coordinator to a host.
#[derive(Debug)]
pub enum HostCommand {
    Peers(Arc<Peers>),
    /// Assigns a stream. Includes its files as found at startup (the first time only) and the
    /// assignments of its mirrors.
    Assign(
        Arc<Assignment>,
        Arc<AccountCapacity>,
        Option<Box<RecoveredFiles>>,
        Vec<Arc<Assignment>>,
    ),
    /// All of the catalog's consumer definitions for a stream, by name. Precedes every `Assign`.
    Definitions(u64, BTreeMap<String, Base64Bytes>),
    /// One consumer definition was added, changed or removed in the catalog.
    Definition(u64, String, Option<Base64Bytes>),
    /// Removes a stream. The flag is `true` if it was deleted, and `false` if it has moved.
    Remove(u64, bool),
    /// The catalog does not place the stream here. The host stops it, but keeps its files.
    Abandon(u64),
    /// Transfers a stream's leadership to the given server, if possible.
    TransferLeadership(u64, Peer),
    /// Allows the host to move a stream to the shard that it requested.
    Move(u64, ShardId),
    /// The usage of the account's streams that this host does not lead.
    RemoteUsage(Box<BytesByTier>),
    /// A response for the frontend. The flag is `true` for an error response.
    Response(Box<ClientRequest>, Vec<u8>, bool),
    /// For the frontend: the tickets of requests that have been answered.
    Receipts(Vec<u64>),
}

/// A stream's files as found at startup.
#[derive(Debug)]
pub struct RecoveredFiles {
    pub directory: Arc<StreamDirectory>,
    pub restored: Restored,
    /// Its member in the write-ahead log, unless that is lost.
    pub member: Option<trunkline_wal::Member>,
}

impl ClientRequest {
    /// Returns `None` if the subject is invalid.
    pub(crate) fn message(&self) -> Option<Publication<'_>> {
        Some(Publication {
            subject: Subject::new(self.subject.as_bytes())?,
            reply: &self.reply.0,
            headers: &self.headers.0,
            payload: &self.body.0,
        })
    }

    /// Redirects the response to the frontend, if that relays it. No receipt is needed then.
    pub(crate) fn respond_through_frontend(&mut self) {
        let prefix = std::mem::take(&mut self.relay_prefix);
        if !prefix.is_empty() {
            self.reply.0 = relayed::subject(&prefix, self.ticket, &self.reply.0);
            self.ticket = 0;
        }
    }

    /// Approximate memory usage.
    pub fn bytes(&self) -> usize {
        1000 + self.subject.len() + self.reply.0.len() + self.headers.0.len() + self.body.0.len()
    }
}

impl DefinitionChanges {
    /// Approximate memory usage.
    pub fn bytes(&self) -> usize {
        let entry_bytes = |(name, value): &(String, Option<Base64Bytes>)| {
            100 + name.len() + value.as_ref().map_or(0, |definition| definition.0.len())
        };
        100 + self.consumers.iter().map(entry_bytes).sum::<usize>()
    }
}

pub fn encode(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).expect("all map keys in these messages are strings")
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(bytes).ok()
}

/// Whether a message is JSON rather than a Raft frame.
pub fn is_control(bytes: &[u8]) -> bool {
    bytes.starts_with(b"{")
}
