//! Stream and account requests, and their responses.

use super::StreamStatus;
use crate::config::{
    AccountLimits, ArchivedPeriod, External, StreamConfig, StreamSource, SubjectTransform,
};
use crate::errors::ApiError;
use crate::json::Nanos;
use crate::json::{Time, is_default};
use crate::ledger::StreamLedger;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use trunkline_base::cold::SortCold;
use trunkline_log::{DamageReport, LogState, Loss, Losses};
use trunkline_protocols::events::server_hash;

/// The body of `STREAM.INFO`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename = "JSApiStreamInfoRequest")]
pub struct InfoRequest {
    /// List the deleted sequences.
    pub deleted_details: bool,
    /// Count the messages of each matching subject. Empty counts none.
    pub subjects_filter: String,
    pub offset: i64,
    /// Add the [`StreamStatus`].
    pub trunkline: bool,
    /// Respond with the effect of this change, instead of the info.
    pub dry_run: Option<Box<super::DryRunRequest>>,
}

/// The body of `STREAM.NAMES` and `STREAM.LIST`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename = "JSApiStreamNamesRequest")]
pub struct NamesRequest {
    pub offset: i64,
    /// List only the streams that can receive messages on this subject. Empty lists all.
    pub subject: String,
}

/// The part of a list that a response contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Page {
    pub total: usize,
    pub offset: usize,
    pub limit: usize,
}

impl Page {
    /// Adjusts the page for a response with only `count` entries. Some clients add the limit to
    /// their offset, so a truncated page must report a lower limit.
    pub fn truncate(self, count: usize) -> Page {
        let is_truncated = count < self.limit.min(self.total.saturating_sub(self.offset));
        let limit = if is_truncated { count } else { self.limit };
        Page { limit, ..self }
    }
}

/// Maximum total size of the configurations in one page of a list. Clients request the rest with
/// further pages.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// The cost charged for each string of a configuration on top of its length, for copying and
/// freeing it.
const STRING_OVERHEAD_BYTES: usize = 32;

/// Returns how many configurations of the given sizes fit in one page. The first always fits, so
/// that paging makes progress.
pub fn count_fitting(sizes: impl Iterator<Item = usize>) -> usize {
    let mut bytes = 0;
    let fits = |(index, size): &(usize, usize)| {
        bytes += size;
        *index == 0 || bytes <= PAGE_BYTES_MAX
    };
    sizes.enumerate().take_while(fits).count()
}

/// Returns the size of a configuration's variable-length parts, for [`count_fitting`].
pub fn listed_bytes<'a>(
    texts: impl IntoIterator<Item = &'a String>,
    metadata: &'a BTreeMap<String, String>,
) -> usize {
    let metadata = metadata.iter().flat_map(|(key, value)| [key, value]);
    let strings = texts.into_iter().chain(metadata);
    strings.map(|text| STRING_OVERHEAD_BYTES + text.len()).sum()
}

/// The response to `STREAM.NAMES` and `STREAM.LIST`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct List<T> {
    #[serde(flatten)]
    pub page: Page,
    /// nats-server writes `null` if there are no names.
    pub streams: Option<Vec<T>>,
}

/// The response to `STREAM.LIST`, including the streams whose info is unavailable.
#[derive(Clone, Debug, Default, Serialize)]
pub struct StreamList {
    #[serde(flatten)]
    pub list: List<StreamInfo>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
    /// Maps the names in `missing` to the reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub offline: BTreeMap<String, &'static str>,
}

/// The response to `STREAM.INFO`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Info {
    /// The page of the subject list that this response contains.
    #[serde(flatten)]
    pub page: Page,
    #[serde(flatten)]
    pub info: Option<StreamInfo>,
}

/// A stream's configuration and state, as returned in responses.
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
    /// The time of the response.
    #[serde(rename = "ts")]
    pub time: Time,
    #[serde(skip_serializing_if = "is_default")]
    pub did_create: bool,
    #[serde(rename = "trunkline", skip_serializing_if = "Option::is_none")]
    pub status: Option<Box<StreamStatus>>,
    /// The effective durability, for the console.
    #[serde(skip)]
    pub durability: Option<&'static str>,
    /// The restorable period, for the status and the console.
    #[serde(skip)]
    pub archived: Option<ArchivedPeriod>,
    /// Only available on the stream's leader.
    #[serde(skip)]
    pub ledger: Option<Box<StreamLedger>>,
}

/// A stream that holds the same messages as another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Alternate {
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain: String,
    pub cluster: String,
}

/// The progress of a mirror or source.
#[derive(Clone, Debug, Serialize)]
pub struct SourceInfo {
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub external: Option<External>,
    /// The number of messages remaining in the origin (the upstream stream), as of its last
    /// delivery.
    pub lag: u64,
    /// For a source, the last origin sequence that it has processed.
    #[serde(rename = "seq", skip_serializing_if = "is_default")]
    pub sequence: u64,
    /// The time since the last contact with the origin, or -1 if there was none.
    pub active: Nanos,
    #[serde(skip_serializing_if = "is_default")]
    pub error: Option<ApiError>,
    #[serde(skip_serializing_if = "is_default")]
    pub filter_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    pub subject_transforms: Vec<SubjectTransform>,
}

impl SourceInfo {
    /// Creates the info of a source that has had no contact with its origin.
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

/// The servers that host a stream. A standalone server leads all its streams.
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
    /// Whether the Raft group's messages travel in the system account.
    #[serde(skip_serializing_if = "is_default")]
    pub system_account: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub traffic_account: String,
    /// All members except the leader, sorted by name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<PeerInfo>,
    /// Present while the stream is being moved or scaled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub desired: Option<Box<Desired>>,
    /// The stream and its mirrors, if it has any.
    #[serde(skip)]
    pub alternates: Vec<Alternate>,
}

impl Cluster {
    /// Derives a consumer's cluster info from its stream's.
    pub fn for_consumer(&self, name: &str) -> Cluster {
        Cluster {
            raft_group: consumer_group_name(&self.raft_group, name),
            ..self.clone()
        }
    }
}

/// Returns the Raft group name to report for a consumer. A consumer belongs to its stream's group,
/// but reports a name of its own, because tools use it to distinguish consumers. Empty if the
/// stream reports none.
pub fn consumer_group_name(stream_group: &str, name: &str) -> String {
    let Some((kind, _)) = stream_group
        .strip_prefix('S')
        .and_then(|rest| rest.rsplit_once('-'))
    else {
        return String::new();
    };
    format!("C{kind}-{}", server_hash(&format!("{stream_group} {name}")))
}

/// The target of a move or scaling operation.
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

/// The settings that cancelling the operation restores.
#[derive(Clone, Debug, Serialize)]
pub struct Origin {
    pub replicas: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<crate::config::Placement>,
}

/// The condition that the leader is waiting for.
#[derive(Clone, Debug, Serialize)]
pub struct DesiredStatus {
    pub description: &'static str,
    #[serde(rename = "type")]
    pub kind: &'static str,
}

/// A follower, or a server that is about to become one.
#[derive(Clone, Debug, Default, Serialize)]
pub struct PeerInfo {
    pub name: String,
    pub current: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub offline: bool,
    /// The time since the last contact.
    pub active: Nanos,
    /// The number of committed entries that the peer is missing.
    #[serde(skip_serializing_if = "is_default")]
    pub lag: u64,
    pub peer: String,
    /// Whether the peer is not a voter yet.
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
    /// The subjects in sorted order, each with its message count.
    #[serde(skip_serializing_if = "is_default", serialize_with = "as_object")]
    pub subjects: Vec<(String, u64)>,
    #[serde(skip_serializing_if = "is_default")]
    pub num_deleted: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub deleted: Vec<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost: Option<Lost>,
    /// The full list of losses, for the monitor.
    #[serde(skip)]
    pub losses: Losses,
    pub consumer_count: usize,
}

/// The messages that a stream has lost (nats-server `LostStreamData`).
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Lost {
    /// The first few sequences of each loss. The server's log file lists all of them.
    pub msgs: Vec<u64>,
    pub bytes: u64,
}

/// Maximum number of lost sequences in a response. nats-server has no limit.
const LOST_SEQUENCES_MAX: usize = 1024;

impl Lost {
    /// Collects the losses that are recent at wall-clock time `wall`, or that reach sequence
    /// `first` or later. `damage` describes corrupt files that no other replica can repair.
    pub fn new(
        losses: &Losses,
        damage: Option<&DamageReport>,
        first: u64,
        wall: u64,
    ) -> Option<Lost> {
        let is_relevant = |it: &&Loss| it.is_recent(wall) || *it.sequences.end() >= first;
        let mut relevant: Vec<&Loss> = losses.all().iter().filter(is_relevant).collect();
        if relevant.is_empty() && damage.is_none() {
            return None;
        }
        // Small losses come first, so that their unused share goes to the large ones.
        relevant.sort_cold_by_key(|loss| loss.count());
        let mut msgs = Vec::new();
        for (index, loss) in relevant.iter().enumerate() {
            let share = (LOST_SEQUENCES_MAX - msgs.len()) / (relevant.len() - index);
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
            // A stream that has never had a message reports 0.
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

/// The response to `INFO`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct AccountInfo {
    #[serde(flatten)]
    pub stats: Option<AccountStats>,
}

/// An account's usage and limits.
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

/// The usage and limits of all of an account's streams, or of those with the same replica count.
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
    /// Creates an account's statistics. If the limits in `total` are tiered, `total` is also
    /// reported as a tier.
    pub fn new(mut total: Tier, domain: String, api: ApiCounts) -> AccountStats {
        let mut tiers = BTreeMap::new();
        if total.limits.is_tier {
            tiers.insert(AccountLimits::TIER.to_owned(), total);
            total.limits = AccountLimits::ZERO;
        }
        AccountStats {
            whole: total,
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

fn as_object<S: serde::Serializer>(
    pairs: &[(String, u64)],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(pairs.iter().map(|(name, count)| (name, count)))
}
