//! What coordinators and hosts say to each other. *Control path.*
//!
//! Between servers it is JSON, whose unknown fields are ignored. Its first byte tells it from a
//! frame of a group. Within a server, plain values are passed.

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
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::subject::Subject;
use trunkline_consensus::{Members, Peer, Peers};
use trunkline_log::StreamDirectory;
use trunkline_protocols::events::client_info::ClientInfo;

pub use crate::json::Base64Bytes;

/// A client's request on its way through the cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientRequest {
    /// It is a pull that has waited at an earlier leader of this stream.
    pub pull_of: Option<String>,
    pub account: String,
    /// The client's server.
    pub origin: Peer,
    /// Without the domain.
    pub subject: String,
    pub reply: Base64Bytes,
    pub headers: Base64Bytes,
    pub body: Base64Bytes,
    /// Who asks, if the request is reported with its answer.
    pub audited: Option<Box<ClientInfo>>,
    /// The client to name in the stream's history. Servers before 0.7 do not send it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub actor: Option<Box<crate::history::Actor>>,
    /// Those of the account. The catalog's leader may not have loaded it.
    pub limits: Vec<i64>,
    pub counts: ApiCounts,
    /// The catalog has decided it. The stream answers when it has this revision.
    pub revision: u64,
    /// That decision has changed something, so there is an advisory.
    pub is_change: bool,
    /// Its stream has no leader, so a follower may show it.
    pub is_for_any_replica: bool,
    /// How often a server has passed it on.
    pub hops: u8,
    /// The number under which its front awaits a receipt. 0 for none, as from earlier versions.
    pub ticket: u64,
    /// In a request for account information: the streams that clients of this server changed last.
    /// The meta leader asks them for current figures, so a client sees its own changes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changed_streams: Vec<String>,
}

/// A message for a coordinator.
#[derive(Debug, Serialize, Deserialize)]
pub enum ControlMessage {
    /// For the catalog's leader.
    Request(Box<ClientRequest>),
    /// For the client's server. `true` for a refusal.
    Answer(Box<ClientRequest>, Base64Bytes, bool),
    /// For the client's server: an account, and the tickets of requests that have their answers.
    Receipts(String, Vec<u64>),
    /// For the catalog's leader.
    #[serde(rename = "Notes")]
    Updates(Peer, Vec<StatusUpdate>),
    /// For the catalog's leader, if its beat says that it takes definitions.
    Redefined(Peer, DefinitionChanges),
    /// With the number of the survey, and the stream as lists show it.
    Surveyed(u64, StreamUsage, Option<serde_json::Value>),
    /// For the leader of the stream with this number, from 0.6 on: this server is to lead it.
    HandOver(u64, Peer),
}

/// A message for a replica.
#[derive(Debug, Serialize, Deserialize)]
pub enum ToReplica {
    Request(Box<ClientRequest>),
    /// Answered with [`ControlMessage::Surveyed`].
    Survey {
        number: u64,
        from: Peer,
        with_info: bool,
    },
    /// The reply subjects of the pulls that wait at the leader of `term`, each with a blank behind
    /// it. Earlier versions ignore this.
    Pulls {
        term: u64,
        replies: String,
        /// They follow those of the last message.
        #[serde(default)]
        continues: bool,
    },
}

/// What a server tells the catalog. It is repeated until the catalog shows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum StatusUpdate {
    Report(LeaderReport),
    #[serde(rename = "Standing")]
    Replica(ReplicaStatus),
    /// The server has no files of the stream with this number.
    Gone(u64),
    /// The server has brought a stream from its time alone.
    Adopt(Box<Assignment>),
    /// The cluster cannot take the stream with this number, and must not do so later.
    Decline(u64),
}

/// What the leader of a stream has done about a revision of its assignment.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaderReport {
    pub number: u64,
    pub group: u64,
    pub revision: u64,
    pub voters: Vec<Peer>,
    pub committed: u64,
    /// Enough of the wanted servers vote for it to serve.
    pub is_established: bool,
    /// All of them vote, and there is no other member.
    pub is_done: bool,
    pub last_sequence: u64,
    /// It has lately listed messages as damaged, which a server that leaves may still have.
    pub has_damage_loss: bool,
    /// The revision and the configuration that it has, if a rescued catalog has forgotten them.
    pub later_config: Option<(u64, Box<StreamConfig>)>,
    /// Why it cannot take the configuration.
    pub refusal: Option<ApiError>,
}

/// Consumers of which the catalog has another definition than the leader of their stream.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DefinitionChanges {
    /// Of the stream.
    pub number: u64,
    pub group: u64,
    /// Names and definitions. `None`: the consumer is gone.
    pub consumers: Vec<(String, Option<Base64Bytes>)>,
}

/// What a replica without a leader has.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaStatus {
    pub number: u64,
    /// The revision and the group of the assignment that it knows.
    pub knows: (u64, u64),
    /// The group of its data, and the entries that its stream has. 0 entries: it has no data.
    pub group: u64,
    pub applied: u64,
    /// Its id in that group, and the term and the index of its last entry, unless they are lost.
    pub log: Option<(u64, (u64, u64))>,
    pub members: Members,
    /// The members as of its last entry, which may be committed. `None` from earlier versions.
    pub last_members: Option<Members>,
    /// Its files have no damage, and it votes under that id.
    pub is_whole: bool,
    /// It may have lost entries that were acknowledged before their flush.
    pub is_suspect: bool,
    /// The last write of its server is incomplete. Most likely, that was never acknowledged.
    pub is_torn: bool,
    /// The term and the index of the last entry up to which it can give a new group all entries.
    /// `None` if its files do not fit its Raft log, and from releases before 0.6.
    pub reach: Option<(u64, u64)>,
    /// Its files have damage that no repair mends.
    pub is_damaged: bool,
    /// It is the founder that the catalog has chosen, and will not establish the group.
    pub has_given_up_founding: bool,
    /// It has found a leader, so all statuses of its stream are void. Its `knows` is zero then,
    /// which makes releases before 0.6 ignore it.
    pub has_leader: bool,
    /// Its stream is open.
    pub can_found: bool,
}

impl ReplicaStatus {
    /// Orders replicas by how much of the history they can give a new group.
    pub fn rank(&self) -> (bool, u64, Option<(u64, u64)>, u64) {
        (self.applied > 0, self.group, self.reach(), self.applied)
    }

    pub fn reach(&self) -> Option<(u64, u64)> {
        // Releases before 0.6 do not tell it.
        let whole_log = self.log.filter(|_| self.is_whole);
        self.reach.or_else(|| whole_log.map(|(_, last)| last))
    }

    pub fn is_voter_of(&self, members: &Members) -> bool {
        self.log.is_some_and(|(id, _)| members.is_voter(id))
    }
}

/// What one replica of a stream holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamUsage {
    pub number: u64,
    pub bytes: u64,
    pub consumers: usize,
    /// The group and the term of the leader that tells them.
    pub lead: (u64, u64),
    /// The bytes that the replica takes of `max_index` and of `max_asset_memory`.
    #[serde(default)]
    pub memory: [u64; 2],
    /// The number of consumers that count in each tier below the stream's, from R1 on.
    #[serde(default, skip_serializing_if = "is_default")]
    pub in_lower_tiers: [u32; 4],
}

/// Bytes of one replica of some streams: by their number of replicas, in memory and in files.
pub type BytesByTier = [[u64; 2]; 6];

/// A message from a host for the coordinator of its server.
#[derive(Debug)]
pub struct ToCoordinator {
    pub account: AccountId,
    pub shard: ShardId,
    pub news: HostEvent,
}

/// A command of the coordinator for a host on its server.
#[derive(Debug)]
pub struct FromCoordinator(pub HostCommand);

#[derive(Debug)]
pub enum HostEvent {
    /// No stream's leader has taken it.
    Request(Box<ClientRequest>),
    Status(StatusUpdate),
    Redefined(DefinitionChanges),
    /// Of a stream that the host leads.
    Figures(StreamUsage),
    /// The requests to the API that the host has counted for this account since it last told.
    Requests(String, ApiCounts),
    /// The streams of the server have grown or shrunk so much that the others should hear of it.
    Resized,
    /// An operator has chosen another leader for this stream.
    StepsDown(u64),
    /// The host does not lead this stream any more.
    Resigned(u64),
    /// This stream is ready to move to that shard. The coordinator may ignore this.
    WantsMove(u64, ShardId),
    /// The two answers to [`HostCommand::Move`]: of the new host, and of the old one.
    Arrived(u64),
    Stayed(u64),
    /// The files of this stream are gone.
    Removed(u64),
    /// The host has begun to lead the replicated stream of this account and name.
    Leads(String, String),
    /// The history of the replica with this account and name has forked.
    Forked(String, String),
    /// The files of this stream are ready to be set aside, in place of their removal.
    Kept(u64),
}

/// A message from the coordinator for a host.
#[derive(Debug)]
pub enum HostCommand {
    Peers(Arc<Peers>),
    /// With what the start has found of it, the first time, and its mirrors.
    Assign(
        Arc<Assignment>,
        Arc<AccountCapacity>,
        Option<Box<FoundFiles>>,
        Vec<Arc<Assignment>>,
    ),
    /// All that the catalog has of the consumers of a stream, by name. It precedes each `Assign`.
    Definitions(u64, BTreeMap<String, Base64Bytes>),
    /// The catalog has put or removed one of these.
    Definition(u64, String, Option<Base64Bytes>),
    /// `true`: the stream is deleted. Otherwise it has moved.
    Remove(u64, bool),
    /// The catalog does not know the stream here. It ends, and its files stay.
    Abandon(u64),
    /// The host hands the lead of a stream to this server, if it can.
    HandOver(u64, Peer),
    /// The host has asked to move a stream to this shard, and may do so now.
    Move(u64, ShardId),
    /// What the account's streams hold that this host does not lead.
    Elsewhere(Box<BytesByTier>),
    /// For the front. `true` for a refusal.
    Answer(Box<ClientRequest>, Vec<u8>, bool),
    /// For the front: the tickets of requests that have their answers.
    Receipts(Vec<u64>),
}

/// The files of a stream at a start.
#[derive(Debug)]
pub struct FoundFiles {
    pub directory: Arc<StreamDirectory>,
    pub restored: Restored,
    /// Its member in the write-ahead log, unless that is lost.
    pub member: Option<trunkline_wal::Member>,
}

impl ClientRequest {
    /// `None` if it has no valid subject.
    pub(crate) fn message(&self) -> Option<Publication<'_>> {
        Some(Publication {
            subject: Subject::new(self.subject.as_bytes())?,
            reply: &self.reply.0,
            headers: &self.headers.0,
            payload: &self.body.0,
        })
    }

    /// About its memory.
    pub fn bytes(&self) -> usize {
        1000 + self.subject.len() + self.reply.0.len() + self.headers.0.len() + self.body.0.len()
    }
}

impl DefinitionChanges {
    /// About its memory.
    pub fn bytes(&self) -> usize {
        let of = |(name, value): &(String, Option<Base64Bytes>)| {
            100 + name.len() + value.as_ref().map_or(0, |it| it.0.len())
        };
        100 + self.consumers.iter().map(of).sum::<usize>()
    }
}

pub fn write(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).expect("all keys are texts")
}

pub fn read<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(bytes).ok()
}

/// Whether a message is JSON, and no frame of a group.
pub fn is_control(bytes: &[u8]) -> bool {
    bytes.starts_with(b"{")
}
