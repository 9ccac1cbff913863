//! Orders the streams of a cut-over by the flow of messages between them.
//!
//! A source catches up on missed messages, so its stream only has to be *finished* (copied to its
//! end) after its origin, the stream that it reads. A message republished into a stream that is
//! *fenced* (closed to publishers) or not yet open is lost, however. A stream is therefore fenced
//! after all streams that republish into it, and opened before them.

use super::closing::ClosingStream;
use super::origins::{OriginId, fetch_origin, origin_id};
use crate::copy::configs;
use crate::tasks::{DEFAULT_CONCURRENCY, run_concurrently};
use std::collections::{BTreeMap, BTreeSet};
use trunkline_api::config::{StreamConfig, overlap};

/// Groups of stream indexes in topological order: each group follows those that it depends on.
pub(super) type Groups = Vec<Vec<usize>>;

pub(super) struct Flows {
    /// The streams that republish, and those that feed them. Each group is fenced and finished
    /// before the next.
    pub(super) upstream: Groups,
    /// All other streams. They are fenced together, and finished group by group.
    pub(super) others: Groups,
    /// The order in which the copies are opened.
    pub(super) opening: Groups,
}

impl Flows {
    /// Computes the order. Also sets each stream's `unfence_order` and `origins`.
    pub(super) async fn find(streams: &mut [ClosingStream<'_>]) -> Flows {
        let all = &*streams;
        let mut by_name: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (index, stream) in all.iter().enumerate() {
            by_name.entry(stream.copy.name()).or_default().push(index);
        }
        let futures = (0..all.len()).map(|index| find_origins(all, &by_name, index));
        let (origins, mut feeders): (Vec<_>, Vec<BTreeSet<usize>>) =
            run_concurrently(DEFAULT_CONCURRENCY, futures)
                .await
                .into_iter()
                .unzip();

        let config = |index: usize| &all[index].copy.original.config.parsed;
        let republishers: BTreeSet<usize> = (0..all.len())
            .filter(|index| config(*index).republish.is_some())
            .collect();

        // Add the streams that republish into each stream to its feeders.
        let source_feeders = feeders.clone();
        for (index, stream_feeders) in feeders.iter_mut().enumerate() {
            let subjects = configs::real_subjects(&all[index].copy.original);
            // A client cannot see the imports between accounts. A republisher in another account is
            // only revealed by the headers of the messages that it has sent.
            let seen_republishers = &all[index].copy.verified.provenance().republishers;
            let feeds = |other: &usize| {
                if std::ptr::eq(all[index].migration, all[*other].migration) {
                    republishes_into(config(*other), &subjects)
                } else {
                    seen_republishers.contains(all[*other].copy.name())
                }
            };
            stream_feeders.extend(
                republishers
                    .iter()
                    .copied()
                    .filter(|other| *other != index)
                    .filter(feeds),
            );
        }

        // Upstream are the republishers, and all streams that feed them directly or indirectly.
        let mut upstream = BTreeSet::new();
        let mut to_visit = Vec::from_iter(republishers.iter().copied());
        while let Some(index) = to_visit.pop() {
            if upstream.insert(index) {
                to_visit.extend(&feeders[index]);
            }
        }

        let all_except = |excluded: &BTreeSet<usize>| {
            (0..all.len())
                .filter(|index| !excluded.contains(index))
                .collect()
        };
        let others = topological_groups(all_except(&upstream), &feeders);
        let upstream = topological_groups(upstream, &feeders);

        // Republishers open last, each after the streams that it republishes into.
        let mut opening = topological_groups(all_except(&republishers), &source_feeders);
        for group in upstream.iter().rev() {
            let mut group = group.clone();
            group.retain(|index| republishers.contains(index));
            opening.push(group);
        }

        for (stream, origins) in streams.iter_mut().zip(origins) {
            stream.origins = origins;
        }
        for (order, group) in opening.iter().enumerate() {
            for &index in group {
                streams[index].unfence_order = order;
            }
        }
        Flows {
            upstream,
            others,
            opening,
        }
    }
}

/// Finds the origins of `streams[index]` among `streams`. Returns those that are certain, and the
/// indexes of all streams that may be one.
async fn find_origins(
    streams: &[ClosingStream<'_>],
    by_name: &BTreeMap<&str, Vec<usize>>,
    index: usize,
) -> (BTreeMap<OriginId, usize>, BTreeSet<usize>) {
    let stream = &streams[index];
    let mut known_origins = BTreeMap::new();
    let mut possible_feeders = BTreeSet::new();
    for origin in stream.copy.original.config.parsed.origins() {
        let is_external = origin.external.is_some();
        let mut created = None;
        if is_external {
            created = fetch_origin(stream.migration, origin)
                .await
                .as_ref()
                .map(configs::created);
        }
        // An external origin that cannot be reached may be any stream of that name.
        let is_unreachable = is_external && created.is_none();

        let namesakes = by_name.get(origin.name.as_str()).into_iter().flatten();
        for &other in namesakes.filter(|other| **other != index) {
            let is_origin = if is_external {
                created == Some(configs::created(&streams[other].copy.original))
            } else {
                std::ptr::eq(stream.migration, streams[other].migration)
            };
            if is_origin {
                known_origins.insert(origin_id(&origin.name, &origin.external), other);
            }
            if is_origin || is_unreachable {
                possible_feeders.insert(other);
            }
        }
    }
    (known_origins, possible_feeders)
}

/// Whether `stream` may republish a message on one of `subjects`.
pub(super) fn republishes_into(stream: &StreamConfig, subjects: &[String]) -> bool {
    let Some(republish) = &stream.republish else {
        return false;
    };
    let mut tokens = Vec::new();
    for token in republish.destination.split('.') {
        let is_function = token.starts_with("{{");
        let is_number = token
            .strip_prefix('$')
            .is_some_and(|digits| digits.parse::<u32>().is_ok());
        if is_function
            && ["split", "slice"]
                .iter()
                .any(|name| token.to_lowercase().contains(name))
        {
            // These functions produce any number of tokens.
            tokens.push(">");
            break;
        }
        tokens.push(if is_function || is_number { "*" } else { token });
    }

    let pattern = tokens.join(".");
    subjects.iter().any(|subject| overlap(subject, &pattern))
}

/// Sorts `remaining` topologically into groups. Streams that form a cycle come last, in one group.
fn topological_groups(mut remaining: BTreeSet<usize>, feeders: &[BTreeSet<usize>]) -> Groups {
    let mut groups = Groups::new();
    while !remaining.is_empty() {
        let ready = remaining
            .iter()
            .filter(|index| feeders[**index].is_disjoint(&remaining));
        let mut group: Vec<usize> = ready.copied().collect();
        if group.is_empty() {
            group.extend(&remaining);
        }
        remaining.retain(|index| group.binary_search(index).is_err());
        groups.push(group);
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_api::config::Republish;

    #[test]
    fn the_functions_of_a_destination_match_any_token() {
        let feeds = |destination: &str, subject: &str| {
            let republish = Republish {
                destination: destination.to_owned(),
                ..Republish::default()
            };
            let config = StreamConfig {
                republish: Some(republish),
                ..StreamConfig::default()
            };
            republishes_into(&config, &[subject.to_owned()])
        };
        assert!(feeds("audit.>", "audit.eu.*") && !feeds("audit.>", "orders.>"));
        assert!(feeds("a.{{wildcard(1)}}.$2", "a.b.c") && !feeds("a.$1", "a.b.c"));
        assert!(feeds("a.{{SplitFromLeft(1,2)}}", "a.b.c") && !feeds("$KV.a", "b.a"));
    }
}
