//! Orders the streams of a cut-over by the flow of messages between them.
//!
//! A source catches up on missed messages, so its stream only has to be *finished* (copied to its
//! end) after its origin, the stream that it reads. A message republished into a stream that is
//! *fenced* (closed to publishers) or not yet open is lost, however. A stream is therefore fenced
//! after all streams that republish into it, and opened before them.

use super::closing::ClosingStream;
use super::origins::{fetch_origin, origin_id};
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
        let mut by_name: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (index, it) in streams.iter().enumerate() {
            by_name.entry(it.copy.name()).or_default().push(index);
        }
        let all = &*streams;
        let indexes_named = |name: &str| by_name.get(name).into_iter().flatten().copied();
        let same_account =
            |a: usize, other: usize| std::ptr::eq(all[a].migration, all[other].migration);
        let futures = all.iter().enumerate().map(async |(index, stream)| {
            let mut known_origins = BTreeMap::new();
            let mut possible_feeders = BTreeSet::new();
            for origin in stream.copy.original.config.parsed.origins() {
                // `None` for an origin in the same account. `Some(None)` for an external origin
                // that cannot be reached, which may be any stream of that name.
                let created = match origin.external {
                    Some(_) => Some(
                        fetch_origin(stream.migration, origin)
                            .await
                            .map(|it| configs::created(&it)),
                    ),
                    None => None,
                };
                for other in indexes_named(&origin.name).filter(|it| *it != index) {
                    let is_origin = match created {
                        None => same_account(index, other),
                        Some(created) => {
                            created == Some(configs::created(&all[other].copy.original))
                        }
                    };
                    known_origins.extend(
                        is_origin.then(|| (origin_id(&origin.name, &origin.external), other)),
                    );
                    possible_feeders.extend((is_origin || created == Some(None)).then_some(other));
                }
            }
            (known_origins, possible_feeders)
        });
        let (origins, mut feeders): (Vec<_>, Vec<BTreeSet<usize>>) =
            run_concurrently(DEFAULT_CONCURRENCY, futures)
                .await
                .into_iter()
                .unzip();
        let config = |index: usize| &all[index].copy.original.config.parsed;
        let republishers: BTreeSet<usize> = (0..all.len())
            .filter(|it| config(*it).republish.is_some())
            .collect();
        let source_feeders = feeders.clone();
        for (index, stream_feeders) in feeders.iter_mut().enumerate() {
            let subjects = configs::real_subjects(&all[index].copy.original);
            // A client cannot see the imports between accounts. A republisher in another account is
            // only revealed by the headers of the messages that it has sent.
            let seen_republishers = &all[index].copy.verified.provenance().republishers;
            let feeds = |other: &usize| {
                if same_account(index, *other) {
                    republishes_into(config(*other), &subjects)
                } else {
                    seen_republishers.contains(all[*other].copy.name())
                }
            };
            stream_feeders.extend(
                republishers
                    .iter()
                    .copied()
                    .filter(|it| *it != index)
                    .filter(feeds),
            );
        }
        let mut upstream = BTreeSet::new();
        let mut to_visit = Vec::from_iter(republishers.iter().copied());
        while let Some(index) = to_visit.pop() {
            to_visit.extend(feeders[index].iter().filter(|_| !upstream.contains(&index)));
            upstream.insert(index);
        }
        let all_except = |excluded: &BTreeSet<usize>| {
            (0..all.len()).filter(|it| !excluded.contains(it)).collect()
        };
        let mut opening = topological_groups(all_except(&republishers), &source_feeders);
        let flows = Flows {
            others: topological_groups(all_except(&upstream), &feeders),
            upstream: topological_groups(upstream, &feeders),
            opening: Vec::new(),
        };
        for group in flows.upstream.iter().rev() {
            opening.push(
                group
                    .iter()
                    .copied()
                    .filter(|it| republishers.contains(it))
                    .collect(),
            );
        }
        for (stream, origins) in streams.iter_mut().zip(origins) {
            stream.origins = origins;
        }
        for (order, group) in opening.iter().enumerate() {
            group
                .iter()
                .for_each(|index| streams[*index].unfence_order = order);
        }
        Flows { opening, ..flows }
    }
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
            .is_some_and(|it| it.parse::<u32>().is_ok());
        if is_function
            && ["split", "slice"]
                .iter()
                .any(|it| token.to_lowercase().contains(it))
        {
            // These functions produce any number of tokens.
            tokens.push(">");
            break;
        }
        tokens.push(if is_function || is_number { "*" } else { token });
    }
    let pattern = tokens.join(".");
    subjects.iter().any(|it| overlap(it, &pattern))
}

/// Sorts `remaining` topologically into groups. Streams that form a cycle come last, in one group.
fn topological_groups(mut remaining: BTreeSet<usize>, feeders: &[BTreeSet<usize>]) -> Groups {
    let mut groups = Groups::new();
    while !remaining.is_empty() {
        let ready = remaining
            .iter()
            .filter(|it| feeders[**it].is_disjoint(&remaining));
        let mut group: Vec<usize> = ready.copied().collect();
        if group.is_empty() {
            group.extend(&remaining);
        }
        remaining.retain(|it| group.binary_search(it).is_err());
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
