//! Chooses the servers of a stream. *Control path.* Pure.
//!
//! One rule serves creation, scaling and evacuation: among the servers that suit, it prefers those
//! that would be least full with the stream, and then those with the fewest streams for their
//! capacity. Rebalancing evens out the same [levels](super::scale).
//!
//! Invariant: the servers that it chooses are in one cluster.

use super::scale::Scale;
use crate::catalog::Load;
use std::collections::BTreeSet;
use trunkline_api::config::{Storage, StreamConfig};
use trunkline_api::errors::{ApiError, CLUSTER_NO_PEERS};
use trunkline_base::cold::SortCold;
use trunkline_consensus::{Peer, Presence, majority};
use trunkline_jetstream::catalog::reservation;
use trunkline_jetstream::cluster::storage_index;

/// A server that could get a replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate<'a> {
    pub(super) peer: Peer,
    pub(super) presence: &'a Presence,
    pub(super) load: Load,
    /// What its streams may reserve: in memory, and in files.
    pub(super) capacity: [u64; 2],
    /// What they take of that. Each counts with its size, or its reservation if that is larger.
    pub(super) claimed: [u64; 2],
    /// Its disk stands still, so a stream that it founds would wait.
    pub(super) is_stalled: bool,
}

/// Where a stream may go, and what the configuration says.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules<'a> {
    /// The first of these that has room gets the stream, unless its placement names a cluster.
    pub(super) clusters: &'a [&'a str],
    /// The replicas of a stream differ in their tags with this prefix. Empty: none.
    pub(super) unique_tag: &'a str,
    /// Replicated streams on one server. 0: any number.
    pub(super) replicated_max: u64,
    /// A minority of the servers may be down, or have full disks. They get their copies later.
    pub(super) takes_offline: bool,
    /// The size of the stream's messages.
    pub(super) bytes: u64,
}

/// Why servers were passed over, in all clusters that were tried.
#[derive(Debug, Default)]
struct Reasons<'a> {
    /// Each with its place in the text.
    texts: BTreeSet<(u8, &'static str)>,
    lacked: BTreeSet<&'a String>,
}

/// A server with this tag gets no stream.
const EXCLUDED: &str = "!jetstream";
/// Servers whose fill differs by less than this count as equally full. Otherwise all new streams
/// would go to the same ones, because an empty stream changes nothing.
const FILL_STEP_PERCENT: u64 = 10;

/// The tags of a placement that a server does not meet. With `!` before it, a tag excludes.
pub(super) fn unmet_tags<'t>(
    config: &'t StreamConfig,
    server: &Presence,
) -> impl Iterator<Item = &'t String> {
    let tags = config.placement.iter().flat_map(|it| &it.tags);
    tags.filter(|tag| match tag.strip_prefix('!') {
        Some(excluded) => server.has_tag(excluded),
        None => !server.has_tag(tag),
    })
}

impl<'a> Rules<'a> {
    /// The prefix of the tags in which the servers of a stream must differ.
    fn unique_prefix(&self, config: &StreamConfig) -> Option<&'a str> {
        // A placement that names such a tag asks for its servers.
        let mut tags = config.placement.iter().flat_map(|it| &it.tags);
        Some(self.unique_tag).filter(|prefix| {
            !prefix.is_empty() && !tags.any(|tag| tag.to_lowercase().starts_with(prefix))
        })
    }
}

impl Candidate<'_> {
    /// The tags of a placement that it does not meet.
    pub(super) fn lacks<'t>(&self, config: &'t StreamConfig) -> impl Iterator<Item = &'t String> {
        unmet_tags(config, self.presence)
    }

    pub(super) fn is_excluded(&self) -> bool {
        self.presence.has_tag(EXCLUDED)
    }

    /// Whether it should be given work that can wait.
    pub(super) fn is_ready(&self) -> bool {
        self.presence.is_up && !self.presence.is_leaving && !self.is_stalled
    }

    /// Whether [`choose`] would add it to the `others`. This is quick enough to try many streams.
    pub(super) fn can_join<'o>(
        &self,
        config: &StreamConfig,
        mut others: impl Iterator<Item = &'o Candidate<'o>>,
        rules: &Rules<'_>,
    ) -> bool {
        let is_unique = |prefix| {
            let own = self.unique_tag(prefix);
            own.is_some() && others.all(|it| it.unique_tag(prefix) != own)
        };
        self.lacks(config).next().is_none()
            && self.free(config) >= reservation(config).max(1)
            && (config.num_replicas <= 1 || !self.is_crowded(rules))
            && rules.unique_prefix(config).is_none_or(is_unique)
    }

    fn is_crowded(&self, rules: &Rules<'_>) -> bool {
        (1..=self.load.replicated).contains(&rules.replicated_max)
    }

    fn free(&self, config: &StreamConfig) -> u64 {
        let kind = storage_index(config.storage);
        self.capacity[kind].saturating_sub(self.load.reserved[kind])
    }

    /// Whether it has room for the stream's reservation, and for the messages that it has already.
    fn has_room(&self, config: &StreamConfig, rules: &Rules<'_>) -> bool {
        let kind = storage_index(config.storage);
        self.free(config) >= reservation(config).max(1)
            && self.capacity[kind].saturating_sub(self.claimed[kind]) >= rules.bytes
    }

    /// How full it would be with the stream.
    fn fill_percent(&self, config: &StreamConfig, rules: &Rules<'_>) -> u64 {
        let kind = storage_index(config.storage);
        let bytes = self.claimed[kind].saturating_add(rules.bytes.max(reservation(config)));
        let percent = u128::from(bytes) * 100 / u128::from(self.capacity[kind].max(1));
        u64::try_from(percent).unwrap_or(u64::MAX)
    }

    /// Whether the stream needs files, and the server reports that its disk takes none.
    fn has_full_disk(&self, config: &StreamConfig) -> bool {
        config.storage == Storage::File
            && self.presence.is_leaving
            && self.capacity[storage_index(Storage::File)] == 0
    }

    fn unique_tag(&self, prefix: &str) -> Option<&str> {
        self.presence
            .tags
            .iter()
            .map(String::as_str)
            .find(|tag| tag.starts_with(prefix))
    }
}

/// Adds servers to those that are `kept`, until there are `count`. Without kept ones, the first
/// one is meant to lead. A server in another cluster than the chosen one is not kept.
///
/// # Errors
/// If too few servers suit, with nats-server's reasons.
pub(super) fn choose(
    config: &StreamConfig,
    count: usize,
    kept: &[Peer],
    candidates: &[Candidate<'_>],
    rules: &Rules<'_>,
) -> Result<Vec<Peer>, ApiError> {
    let named = config.placement.as_ref().map(|it| it.cluster.as_str());
    let named = named.filter(|name| !name.is_empty());
    let mut reasons = Reasons::default();
    for cluster in named.as_ref().map_or(rules.clusters, std::slice::from_ref) {
        let (inside, outside): (Vec<Candidate<'_>>, Vec<_>) = candidates
            .iter()
            .partition(|it| it.presence.cluster_name == *cluster);
        let is_outside = |peer: &Peer| {
            let mut known = outside
                .iter()
                .filter(|it| !it.presence.cluster_name.is_empty());
            known.any(|it| it.peer == *peer)
        };
        let kept: Vec<Peer> = kept.iter().copied().filter(|it| !is_outside(it)).collect();
        if let Some(chosen) = choose_among(config, count, &kept, &inside, rules, &mut reasons) {
            return Ok(chosen);
        }
    }
    let Reasons { texts, lacked } = reasons;
    let mut text: String = texts.iter().flat_map(|(_, text)| [", ", text]).collect();
    for (what, excludes) in [("not matched", false), ("excluded", true)] {
        let own = lacked.iter().filter(|tag| tag.starts_with('!') == excludes);
        let own = own.map(|tag| format!("'{}'", tag.trim_start_matches('!')));
        let tags: Vec<String> = own.collect();
        if !tags.is_empty() {
            text += &format!(", tags {what} [{}]", tags.join(", "));
        }
    }
    Err(CLUSTER_NO_PEERS.with(text))
}

/// Puts the best server for a new replica first. `count` is the stream's number of replicas.
fn sort_by_preference(
    servers: &mut Vec<&Candidate<'_>>,
    config: &StreamConfig,
    count: usize,
    rules: &Rules<'_>,
) {
    let kind = storage_index(config.storage);
    let scales = Scale::of_all(&Vec::from_iter(servers.iter().map(|it| it.capacity[kind])));
    let fills = servers.iter().map(|it| it.fill_percent(config, rules));
    let lowest = fills.min().unwrap_or(0);
    let mut scaled: Vec<_> = servers.drain(..).zip(scales).collect();
    scaled.sort_cold_by_key(|(it, scale)| {
        let fill = it.fill_percent(config, rules);
        let replicated = if count > 1 { it.load.replicated + 1 } else { 0 };
        (
            !it.presence.is_up,
            it.presence.is_leaving,
            it.has_full_disk(config),
            it.is_stalled,
            (fill >= 100, (fill - lowest) / FILL_STEP_PERCENT),
            scale.level(replicated),
            scale.level(it.load.streams + 1),
            std::cmp::Reverse(it.capacity[kind].saturating_sub(it.claimed[kind])),
        )
    });
    servers.extend(scaled.into_iter().map(|(server, _)| server));
}

/// [`choose`] within one cluster.
fn choose_among<'a>(
    config: &'a StreamConfig,
    count: usize,
    kept: &[Peer],
    candidates: &[Candidate<'_>],
    rules: &Rules<'_>,
    reasons: &mut Reasons<'a>,
) -> Option<Vec<Peer>> {
    let prefix = rules.unique_prefix(config);
    let (old, mut new): (Vec<_>, Vec<_>) =
        candidates.iter().partition(|it| kept.contains(&it.peer));
    let tag_of = |it: &&Candidate<'_>| it.unique_tag(prefix?).map(str::to_owned);
    let mut taken: BTreeSet<String> = old.iter().filter_map(tag_of).collect();
    sort_by_preference(&mut new, config, count, rules);
    let can_store = |it: &Candidate<'_>| it.presence.is_up && !it.has_full_disk(config);
    let mut up = old.iter().filter(|it| can_store(it)).count();
    let mut chosen = Vec::new();
    for it in new {
        let is_crowded = count > 1 && it.is_crowded(rules);
        let may_come_later = rules.takes_offline && up >= majority(count);
        // The catalog cannot tell how much a server with a full disk can reserve.
        let may_be_full = may_come_later && it.has_full_disk(config) && reservation(config) == 0;
        let reason = if kept.len() + chosen.len() >= count {
            break;
        } else if !(it.presence.is_up || may_come_later) {
            (0, "peer offline")
        } else if it.is_excluded() {
            (1, "exclude tag set")
        } else if it.lacks(config).next().is_some() {
            reasons.lacked.extend(it.lacks(config).take(1));
            continue;
        } else if !it.has_room(config, rules) && !may_be_full {
            (2, "insufficient storage")
        } else if is_crowded {
            (4, "miscellaneous issue")
        } else if prefix.is_some() && !tag_of(&it).is_some_and(|tag| taken.insert(tag)) {
            (3, "server tag not unique")
        } else {
            up += usize::from(can_store(it));
            chosen.push(it);
            continue;
        };
        reasons.texts.insert(reason);
    }
    if kept.len() + chosen.len() < count {
        return None;
    }
    chosen.sort_cold_by_key(|it| {
        (
            !it.presence.is_up,
            it.presence.is_leaving,
            it.has_full_disk(config),
            it.is_stalled,
            it.load.first,
        )
    });
    Some(
        kept.iter()
            .copied()
            .chain(chosen.iter().map(|it| it.peer))
            .collect(),
    )
}
