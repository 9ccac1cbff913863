//! Chooses the servers for a stream. *Control path.* Performs no I/O.
//!
//! Creation, scaling and evacuation use the same rule. Among the eligible servers, it prefers those
//! that would be least full with the stream, and then those with the fewest streams relative to
//! their capacity. Rebalancing balances the same [levels](super::scale), which are loads scaled by
//! capacity.
//!
//! In a super-cluster, a stream whose placement names a cluster goes there, or fails with error
//! 10005. Otherwise the caller lists the clusters to try:
//! - For a new stream or a changed placement, the client's cluster, and then the others by name.
//! - For a scale-up or a replaced replica, only the stream's present cluster.
//!
//! Invariant: the chosen servers are all in one cluster.

use super::scale::Scale;
use crate::catalog::Load;
use std::collections::BTreeSet;
use trunkline_api::config::{Storage, StreamConfig};
use trunkline_api::errors::{ApiError, CLUSTER_NO_PEERS};
use trunkline_base::cold::SortCold;
use trunkline_consensus::{Peer, PeerInfo, majority};
use trunkline_jetstream::catalog::reservation;
use trunkline_jetstream::cluster::storage_index;

/// A server that could receive a replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate<'a> {
    pub(super) peer: Peer,
    pub(super) info: &'a PeerInfo,
    pub(super) load: Load,
    /// The bytes that its streams may reserve, in memory and in files.
    pub(super) capacity: [u64; 2],
    /// How much of `capacity` is in use. Each stream counts with the larger of its size and its
    /// reservation.
    pub(super) claimed: [u64; 2],
    /// The unused bytes of its `max_asset_memory`.
    pub(super) free_assets: u64,
    /// Its disk is stalled, so a stream created on it would have to wait.
    pub(super) is_stalled: bool,
}

/// Placement constraints, from the request and from the server configuration.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlacementRules<'a> {
    /// The first of these clusters with enough space gets the stream, unless its placement names a
    /// cluster.
    pub(super) clusters: &'a [&'a str],
    /// A stream's replicas must differ in their tags with this prefix. Empty for no constraint.
    pub(super) unique_tag: &'a str,
    /// Maximum number of replicated streams per server, or 0 for no limit.
    pub(super) replicated_max: u64,
    /// Allows a minority of the chosen servers to be down or have full disks. They get their
    /// replicas later.
    pub(super) allow_offline: bool,
    pub(super) size: ReplicaSize,
}

/// The storage and memory that a replica needs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReplicaSize {
    /// The size of the stream's messages.
    pub(super) bytes: u64,
    /// The memory of the stream and its consumers.
    pub(super) assets: u64,
}

/// Why a server does not get a replica. Ordered as in the error text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SkipReason<'a> {
    Offline,
    Excluded,
    NoSpace,
    TagNotUnique,
    AtReplicaLimit,
    /// The first placement tag that the server does not satisfy.
    UnmetTag(&'a str),
}

/// The error that lists, in nats-server's words, why servers were skipped.
fn no_peers_error(skipped: &BTreeSet<SkipReason<'_>>) -> ApiError {
    let mut text = String::new();
    let mut unmatched = Vec::new();
    let mut excluded = Vec::new();
    for reason in skipped {
        match reason {
            SkipReason::Offline => text += ", peer offline",
            SkipReason::Excluded => text += ", exclude tag set",
            SkipReason::NoSpace => text += ", insufficient storage",
            SkipReason::TagNotUnique => text += ", server tag not unique",
            SkipReason::AtReplicaLimit => text += ", miscellaneous issue",
            SkipReason::UnmetTag(tag) if tag.starts_with('!') => {
                excluded.push(format!("'{}'", tag.trim_start_matches('!')));
            }
            SkipReason::UnmetTag(tag) => unmatched.push(format!("'{tag}'")),
        }
    }

    for (label, tags) in [("not matched", unmatched), ("excluded", excluded)] {
        if !tags.is_empty() {
            text += &format!(", tags {label} [{}]", tags.join(", "));
        }
    }
    CLUSTER_NO_PEERS.with(text)
}

/// A server with this tag gets no streams.
const EXCLUDE_TAG: &str = "!jetstream";
/// Servers whose fill levels differ by less than this count as equally full. Otherwise all new
/// streams would go to the same servers, because an empty stream does not change the fill level.
const FILL_STEP_PERCENT: u64 = 10;

/// The placement tags that a server does not satisfy. A tag that starts with `!` is an exclusion.
pub(super) fn unmet_tags<'t>(
    config: &'t StreamConfig,
    server: &PeerInfo,
) -> impl Iterator<Item = &'t String> {
    placement_tags(config).filter(|tag| match tag.strip_prefix('!') {
        Some(excluded) => server.has_tag(excluded),
        None => !server.has_tag(tag),
    })
}

/// The number of servers that a stream needs.
pub(super) fn replica_count(config: &StreamConfig) -> usize {
    usize::try_from(config.num_replicas).unwrap_or(1)
}

fn placement_tags(config: &StreamConfig) -> impl Iterator<Item = &String> {
    config
        .placement
        .iter()
        .flat_map(|placement| &placement.tags)
}

impl<'a> PlacementRules<'a> {
    /// The prefix of the tags in which the stream's servers must differ.
    fn unique_prefix(&self, config: &StreamConfig) -> Option<&'a str> {
        // If the stream's placement names a tag with this prefix, all its servers must share that
        // tag, so the rule cannot apply.
        let prefix = self.unique_tag;
        let is_shared = placement_tags(config).any(|tag| tag.to_lowercase().starts_with(prefix));
        (!prefix.is_empty() && !is_shared).then_some(prefix)
    }
}

impl Candidate<'_> {
    pub(super) fn is_excluded(&self) -> bool {
        self.info.has_tag(EXCLUDE_TAG)
    }

    /// Whether this server should be given non-urgent work.
    pub(super) fn is_ready(&self) -> bool {
        self.info.is_up && !self.info.is_leaving && !self.is_stalled
    }

    /// Whether this server may join `others` as a replica of the stream. Unlike [`choose`], this
    /// does not check whether the server is down or excluded.
    pub(super) fn can_join<'o>(
        &self,
        config: &StreamConfig,
        others: impl Iterator<Item = &'o Candidate<'o>>,
        rules: &PlacementRules<'_>,
    ) -> bool {
        let has_space = self.has_space(config, rules);
        self.broken_rule(config, replica_count(config), has_space, others, rules)
            .is_none()
    }

    /// The first rule that forbids this server to join `others` in a stream with `count` replicas.
    /// The caller decides `has_space`, because [`choose`] may accept a full disk.
    fn broken_rule<'t, 'o>(
        &self,
        config: &'t StreamConfig,
        count: usize,
        has_space: bool,
        mut others: impl Iterator<Item = &'o Candidate<'o>>,
        rules: &PlacementRules<'_>,
    ) -> Option<SkipReason<'t>> {
        if let Some(tag) = unmet_tags(config, self.info).next() {
            return Some(SkipReason::UnmetTag(tag));
        }
        if !has_space {
            return Some(SkipReason::NoSpace);
        }
        if count > 1 && rules.replicated_max != 0 && self.load.replicated >= rules.replicated_max {
            return Some(SkipReason::AtReplicaLimit);
        }
        if let Some(prefix) = rules.unique_prefix(config)
            && let tag = self.unique_tag(prefix)
            && (tag.is_none() || others.any(|other| other.unique_tag(prefix) == tag))
        {
            return Some(SkipReason::TagNotUnique);
        }
        None
    }

    /// The bytes of the stream's storage type that no stream has reserved on this server.
    pub(super) fn free_bytes(&self, config: &StreamConfig) -> u64 {
        let storage = storage_index(config.storage);
        self.capacity[storage].saturating_sub(self.load.reserved[storage])
    }

    /// Whether this server has space for the stream's reservation, and for the stream's existing
    /// messages.
    fn has_space(&self, config: &StreamConfig, rules: &PlacementRules<'_>) -> bool {
        let storage = storage_index(config.storage);
        self.free_bytes(config) >= reservation(config).max(1)
            && self.capacity[storage].saturating_sub(self.claimed[storage]) >= rules.size.bytes
            && self.free_assets >= rules.size.assets
    }

    /// How full this server would be with the stream.
    fn fill_percent(&self, config: &StreamConfig, rules: &PlacementRules<'_>) -> u64 {
        let storage = storage_index(config.storage);
        let bytes = self.claimed[storage].saturating_add(rules.size.bytes.max(reservation(config)));
        let percent = u128::from(bytes) * 100 / u128::from(self.capacity[storage].max(1));
        u64::try_from(percent).unwrap_or(u64::MAX)
    }

    /// Whether the stream uses file storage, and this server reports a full disk.
    fn has_full_disk(&self, config: &StreamConfig) -> bool {
        config.storage == Storage::File
            && self.info.is_leaving
            && self.capacity[storage_index(Storage::File)] == 0
    }

    /// The states in which a server is avoided, worst first. Smaller arrays are preferred.
    fn handicaps(&self, config: &StreamConfig) -> [bool; 4] {
        [
            !self.info.is_up,
            self.info.is_leaving,
            self.has_full_disk(config),
            self.is_stalled,
        ]
    }

    fn can_store(&self, config: &StreamConfig) -> bool {
        self.info.is_up && !self.has_full_disk(config)
    }

    fn unique_tag(&self, prefix: &str) -> Option<&str> {
        self.info
            .tags
            .iter()
            .map(String::as_str)
            .find(|tag| tag.starts_with(prefix))
    }
}

/// Adds servers to `retained` until there are `count`. If `retained` is empty, the first server is
/// the preferred leader. Servers outside the chosen cluster are not kept.
///
/// # Errors
/// If too few servers are eligible. The error lists the same reasons as nats-server's.
pub(super) fn choose(
    config: &StreamConfig,
    count: usize,
    retained: &[Peer],
    candidates: &[Candidate<'_>],
    rules: &PlacementRules<'_>,
) -> Result<Vec<Peer>, ApiError> {
    let clusters = match &config.placement {
        Some(placement) if !placement.cluster.is_empty() => &[placement.cluster.as_str()],
        _ => rules.clusters,
    };

    let mut skipped = BTreeSet::new();
    for cluster in clusters {
        let (inside, outside): (Vec<Candidate<'_>>, Vec<_>) = candidates
            .iter()
            .partition(|server| server.info.cluster_name == *cluster);
        // A server whose cluster is unknown is kept.
        let mut retained = retained.to_vec();
        retained.retain(|peer| {
            !outside
                .iter()
                .any(|server| server.peer == *peer && !server.info.cluster_name.is_empty())
        });
        if let Some(chosen) = choose_among(config, count, &retained, &inside, rules, &mut skipped) {
            return Ok(chosen);
        }
    }
    Err(no_peers_error(&skipped))
}

/// Sorts servers from most to least preferred for a new replica. `count` is the stream's number of
/// replicas.
fn sort_by_preference(
    servers: &mut Vec<&Candidate<'_>>,
    config: &StreamConfig,
    count: usize,
    rules: &PlacementRules<'_>,
) {
    let storage = storage_index(config.storage);
    let capacities = servers.iter().map(|server| server.capacity[storage]);
    let scales = Scale::from_capacities(&capacities.collect::<Vec<_>>());
    let fills = servers
        .iter()
        .map(|server| server.fill_percent(config, rules));
    let lowest_fill = fills.min().unwrap_or(0);

    let mut scaled: Vec<_> = servers.drain(..).zip(scales).collect();
    scaled.sort_cold_by_key(|(candidate, scale)| {
        // The key lists the criteria in order of priority. Smaller values, and `false`, are
        // preferred.
        let fill = candidate.fill_percent(config, rules);
        let replicated = if count > 1 {
            candidate.load.replicated + 1
        } else {
            0
        };
        let unclaimed = candidate.capacity[storage].saturating_sub(candidate.claimed[storage]);
        (
            candidate.handicaps(config),
            (fill >= 100, (fill - lowest_fill) / FILL_STEP_PERCENT),
            scale.level(replicated),
            scale.level(candidate.load.streams + 1),
            std::cmp::Reverse(unclaimed),
        )
    });
    servers.extend(scaled.into_iter().map(|(server, _)| server));
}

/// Like [`choose`], but within one cluster.
fn choose_among<'a>(
    config: &'a StreamConfig,
    count: usize,
    retained: &[Peer],
    candidates: &[Candidate<'_>],
    rules: &PlacementRules<'_>,
    skipped: &mut BTreeSet<SkipReason<'a>>,
) -> Option<Vec<Peer>> {
    let (retained_candidates, mut others): (Vec<&Candidate<'_>>, Vec<_>) = candidates
        .iter()
        .partition(|candidate| retained.contains(&candidate.peer));
    sort_by_preference(&mut others, config, count, rules);

    let mut usable_count = retained_candidates
        .iter()
        .filter(|candidate| candidate.can_store(config))
        .count();
    let mut chosen: Vec<&Candidate<'_>> = Vec::new();
    for candidate in others {
        if retained.len() + chosen.len() >= count {
            break;
        }

        let may_be_offline = rules.allow_offline && usable_count >= majority(count);
        // The meta leader cannot know how much a server with a full disk can reserve.
        let may_be_full =
            may_be_offline && candidate.has_full_disk(config) && reservation(config) == 0;
        let reason = if !candidate.info.is_up && !may_be_offline {
            Some(SkipReason::Offline)
        } else if candidate.is_excluded() {
            Some(SkipReason::Excluded)
        } else {
            let has_space = may_be_full || candidate.has_space(config, rules);
            let members = retained_candidates.iter().chain(&chosen).copied();
            candidate.broken_rule(config, count, has_space, members, rules)
        };

        if let Some(reason) = reason {
            skipped.insert(reason);
        } else {
            usable_count += usize::from(candidate.can_store(config));
            chosen.push(candidate);
        }
    }
    if retained.len() + chosen.len() < count {
        return None;
    }

    // Put the best leader first.
    chosen.sort_cold_by_key(|server| (server.handicaps(config), server.load.preferred_leader));
    let mut servers = retained.to_vec();
    servers.extend(chosen.iter().map(|server| server.peer));
    Some(servers)
}
