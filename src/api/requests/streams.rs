//! Requests about streams and the account, and the answers.

use super::StreamStatus;
use crate::config::{AccountLimits, External, StreamConfig, StreamSource, SubjectTransform};
use crate::errors::ApiError;
use crate::json::Nanos;
use crate::json::{Time, is_default};
use crate::ledger::StreamLedger;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use trunkline_base::cold::SortCold;
use trunkline_log::{LogState, Loss, Losses, Report};
use trunkline_protocols::events::server_hash;

/// The body of `STREAM.INFO`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename = "JSApiStreamInfoRequest")]
pub struct InfoRequest {
    /// List the sequences without a message.
    pub deleted_details: bool,
    /// Count the messages of each matching subject; empty: of none.
    pub subjects_filter: String,
    pub offset: i64,
    /// Add the [`StreamStatus`].
    pub trunkline: bool,
}

/// The body of `STREAM.NAMES` and `STREAM.LIST`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename = "JSApiStreamNamesRequest")]
pub struct NamesRequest {
    pub offset: i64,
    /// Only streams that a message for it can reach; empty: all.
    pub subject: String,
}

/// Which part of a list an answer has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Page {
    pub total: usize,
    pub offset: usize,
    pub limit: usize,
}

impl Page {
    /// The page if it has only `count` entries. Some clients add the limit to their offset, so a
    /// page that ends early must say so.
    pub fn cut_to(self, count: usize) -> Page {
        let is_cut = count < self.limit.min(self.total.saturating_sub(self.offset));
        let limit = if is_cut { count } else { self.limit };
        Page { limit, ..self }
    }
}

/// Bytes of the configurations in one list. Clients ask for the rest with the next page.
const LIST_BYTES: usize = 1 << 20;
/// What each text of a configuration counts beside its own bytes: it is copied and freed.
const TEXT_BYTES: usize = 32;

/// How many configurations of these sizes one list has. At least one, so that clients that ask for
/// the next page get further.
pub fn fitting(sizes: impl Iterator<Item = usize>) -> usize {
    let mut bytes = 0;
    let fits = |(place, size): &(usize, usize)| {
        bytes += size;
        *place == 0 || bytes <= LIST_BYTES
    };
    sizes.enumerate().take_while(fits).count()
}

/// The size of the parts of a configuration that can be long, for [`fitting`].
pub fn listed_bytes<'a>(
    texts: impl IntoIterator<Item = &'a String>,
    metadata: &'a BTreeMap<String, String>,
) -> usize {
    let metadata = metadata.iter().flat_map(|(key, value)| [key, value]);
    let all = texts.into_iter().chain(metadata);
    all.map(|text| TEXT_BYTES + text.len()).sum()
}

/// The answer to `STREAM.NAMES` and `STREAM.LIST`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct List<T> {
    #[serde(flatten)]
    pub page: Page,
    /// nats-server writes `null` if there are no names.
    pub streams: Option<Vec<T>>,
}

/// The answer to `STREAM.LIST`, with the streams that cannot be shown.
#[derive(Clone, Debug, Default, Serialize)]
pub struct StreamList {
    #[serde(flatten)]
    pub list: List<StreamInfo>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
    /// The same names, each with the reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub offline: BTreeMap<String, &'static str>,
}

/// The answer to `STREAM.INFO`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Info {
    /// Of the subjects.
    #[serde(flatten)]
    pub page: Page,
    #[serde(flatten)]
    pub info: Option<StreamInfo>,
}

/// One stream, as requests show it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct StreamInfo {
    pub config: StreamConfig,
    pub created: Time,
    pub state: StreamState,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Cluster>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mirror: Option<Box<SourceInfo>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<SourceInfo>,
    /// In a cluster: the stream and its mirrors, if it has any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub alternates: Vec<Alternate>,
    /// The time of the answer.
    #[serde(rename = "ts")]
    pub time: Time,
    #[serde(skip_serializing_if = "is_default")]
    pub did_create: bool,
    #[serde(rename = "trunkline", skip_serializing_if = "Option::is_none")]
    pub status: Option<Box<StreamStatus>>,
    /// The one in force, for the console.
    #[serde(skip)]
    pub durability: Option<&'static str>,
    /// Only the server that leads the stream has it.
    #[serde(skip)]
    pub ledger: Option<Box<StreamLedger>>,
}

/// A stream that has the messages of another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Alternate {
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain: String,
    pub cluster: String,
}

/// How far a mirror or a source is.
#[derive(Clone, Debug, Serialize)]
pub struct SourceInfo {
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub external: Option<External>,
    /// Messages that the origin had left at its last delivery.
    pub lag: u64,
    /// Of a source: the last sequence of the origin that it is done with.
    #[serde(rename = "seq", skip_serializing_if = "is_default")]
    pub sequence: u64,
    /// How long ago the origin was heard of. -1: never.
    pub active: Nanos,
    #[serde(skip_serializing_if = "is_default")]
    pub error: Option<ApiError>,
    #[serde(skip_serializing_if = "is_default")]
    pub filter_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    pub subject_transforms: Vec<SubjectTransform>,
}

impl SourceInfo {
    /// Before the first contact.
    pub fn new(source: &StreamSource) -> SourceInfo {
        SourceInfo {
            name: source.name.clone(),
            external: source.external.clone(),
            lag: 0,
            sequence: 0,
            active: Nanos(-1),
            error: None,
            filter_subject: source.filter_subject.clone(),
            subject_transforms: source.subject_transforms.clone(),
        }
    }
}

/// The servers that have a stream. A server without a cluster leads all its streams.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Cluster {
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub raft_group: String,
    #[serde(skip_serializing_if = "is_default")]
    pub leader: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader_since: Option<Time>,
    /// Whether the group's frames travel in the system account.
    #[serde(skip_serializing_if = "is_default")]
    pub system_account: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub traffic_account: String,
    /// All but the leader, by name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<PeerInfo>,
    /// During a move or a scaling.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub desired: Option<Box<Desired>>,
    /// The stream and its mirrors, if it has any.
    #[serde(skip)]
    pub alternates: Vec<Alternate>,
    /// The name of a server of the cluster whose release has neither of the settings
    /// `trunkline.order_by` and `trunkline.consistent_reads`.
    #[serde(skip)]
    pub earlier_release: Option<String>,
}

impl Cluster {
    /// The servers of a stream as those of one of its consumers.
    pub fn of_consumer(&self, name: &str) -> Cluster {
        Cluster {
            raft_group: group_of_consumer(&self.raft_group, name),
            ..self.clone()
        }
    }
}

/// A consumer is in the Raft group of its stream. It shows a name of its own all the same, because
/// tools tell consumers apart by that. Empty if the stream shows none.
pub fn group_of_consumer(of_stream: &str, name: &str) -> String {
    let Some((kind, _)) = of_stream
        .strip_prefix('S')
        .and_then(|it| it.rsplit_once('-'))
    else {
        return String::new();
    };
    format!("C{kind}-{}", server_hash(&format!("{of_stream} {name}")))
}

/// Where a stream is going.
#[derive(Clone, Debug, Serialize)]
pub struct Desired {
    pub created: Time,
    pub name: String,
    pub replicas: Vec<DesiredPeer>,
    pub origin: Origin,
    pub status: DesiredStatus,
}

#[derive(Clone, Debug, Serialize)]
pub struct DesiredPeer {
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub offline: bool,
    pub peer: String,
}

/// What a cancellation goes back to.
#[derive(Clone, Debug, Serialize)]
pub struct Origin {
    pub replicas: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<crate::config::Placement>,
}

/// What the leader waits for.
#[derive(Clone, Debug, Serialize)]
pub struct DesiredStatus {
    pub description: &'static str,
    #[serde(rename = "type")]
    pub kind: &'static str,
}

/// A server that follows, or is meant to.
#[derive(Clone, Debug, Default, Serialize)]
pub struct PeerInfo {
    pub name: String,
    pub current: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub offline: bool,
    /// How long ago it was heard of.
    pub active: Nanos,
    /// Committed entries that it lacks.
    #[serde(skip_serializing_if = "is_default")]
    pub lag: u64,
    pub peer: String,
    /// It does not vote yet.
    #[serde(skip_serializing_if = "is_default")]
    pub pending: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct StreamState {
    pub messages: u64,
    pub bytes: u64,
    pub first_seq: u64,
    #[serde(rename = "first_ts")]
    pub first_time: Time,
    pub last_seq: u64,
    #[serde(rename = "last_ts")]
    pub last_time: Time,
    #[serde(skip_serializing_if = "is_default")]
    pub num_subjects: u64,
    /// In their order, each with its number of messages.
    #[serde(skip_serializing_if = "is_default", serialize_with = "as_object")]
    pub subjects: Vec<(String, u64)>,
    #[serde(skip_serializing_if = "is_default")]
    pub num_deleted: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub deleted: Vec<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost: Option<Lost>,
    /// The whole list, for the monitor.
    #[serde(skip)]
    pub losses: Losses,
    pub consumer_count: usize,
}

/// The messages that a stream has lost (nats-server `LostStreamData`).
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Lost {
    /// The first sequences of each loss. The log of the server names all.
    pub msgs: Vec<u64>,
    pub bytes: u64,
}

/// Lost sequences in one answer. nats-server has no limit.
const LOST_SHOWN: usize = 1024;

impl Lost {
    /// The losses that are recent at the time of day `wall`, or lie among the messages from `first`
    /// on. `damage` is that of files which no other replica can repair.
    pub fn new(losses: &Losses, damage: Option<&Report>, first: u64, wall: u64) -> Option<Lost> {
        let is_shown = |it: &&Loss| it.is_recent(wall) || *it.sequences.end() >= first;
        let mut shown: Vec<&Loss> = losses.all().iter().filter(is_shown).collect();
        if shown.is_empty() && damage.is_none() {
            return None;
        }
        // The short ones leave their share to the long ones.
        shown.sort_cold_by_key(|loss| loss.count());
        let mut msgs = Vec::new();
        for (place, loss) in shown.iter().enumerate() {
            let share = (LOST_SHOWN - msgs.len()) / (shown.len() - place);
            msgs.extend(loss.sequences.clone().take(share));
        }
        msgs.sort_cold();
        msgs.dedup();
        let damaged = damage.into_iter().flat_map(|report| &report.damaged);
        Some(Lost {
            msgs,
            bytes: damaged.map(|(_, bytes)| bytes).sum(),
        })
    }
}

impl StreamState {
    pub fn new(log: &LogState, consumer_count: usize) -> StreamState {
        let time = |since_epoch: u64| match since_epoch {
            0 => Time::default(),
            time => Time::since_epoch(time),
        };
        StreamState {
            messages: log.messages,
            bytes: log.bytes,
            // A stream that has had no message yet begins nowhere.
            first_seq: if log.last == 0 { 0 } else { log.first },
            first_time: time(log.first_time),
            last_seq: log.last,
            last_time: time(log.last_time),
            num_subjects: log.subjects,
            num_deleted: log.deleted(),
            consumer_count,
            ..StreamState::default()
        }
    }
}

/// The answer to `INFO`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct AccountInfo {
    #[serde(flatten)]
    pub stats: Option<AccountStats>,
}

/// What an account uses, and what it may use.
#[derive(Clone, Debug, Serialize)]
pub struct AccountStats {
    #[serde(flatten)]
    pub whole: Tier,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain: String,
    pub api: ApiCounts,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tiers: BTreeMap<String, Tier>,
}

/// Use and limits of all streams of an account, or of those with the same number of replicas.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Tier {
    pub memory: u64,
    pub storage: u64,
    pub reserved_memory: u64,
    pub reserved_storage: u64,
    pub streams: usize,
    pub consumers: usize,
    pub limits: AccountLimits,
}

impl AccountStats {
    /// Shows `whole` as a tier too, if its limits are those of one.
    pub fn new(mut whole: Tier, domain: String, api: ApiCounts) -> AccountStats {
        let mut tiers = BTreeMap::new();
        if whole.limits.is_tier {
            tiers.insert(AccountLimits::TIER.to_owned(), whole);
            whole.limits = AccountLimits::ZERO;
        }
        AccountStats {
            whole,
            domain,
            api,
            tiers,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiCounts {
    pub level: u32,
    pub total: u64,
    pub errors: u64,
}

fn as_object<S: serde::Serializer>(pairs: &[(String, u64)], to: S) -> Result<S::Ok, S::Error> {
    to.collect_map(pairs.iter().map(|(name, count)| (name, count)))
}
