//! Orders the streams of a cut-over by the flow of messages between them.
//!
//! A source catches up on missed messages, so its stream only has to be *finished* (copied to its
//! end) after its origin, the stream that it reads. A message republished into a stream that is
//! *fenced* (closed to publishers) or not yet open is lost, however. A stream is therefore fenced
//! after all streams that republish into it, and opened before them.

use super::closing::Closing;
use super::origins::{id_of, look_up};
use crate::copy::configs;
use crate::tasks::{WIDTH, run_concurrently};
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
    pub(super) async fn find(streams: &mut [Closing<'_>]) -> Flows {
        let mut by_name: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (place, it) in streams.iter().enumerate() {
            by_name.entry(it.copy.name()).or_default().push(place);
        }
        let all = &*streams;
        let named = |name: &str| by_name.get(name).into_iter().flatten().copied();
        let is_near = |one: usize, other: usize| std::ptr::eq(all[one].own, all[other].own);
        let each = all.iter().enumerate().map(async |(place, stream)| {
            let mut certain = BTreeMap::new();
            let mut possible = BTreeSet::new();
            for origin in stream.copy.original.config.known.origins() {
                // `None` for an origin in the same account. `Some(None)` for an external origin
                // that cannot be reached, which may be any stream of that name.
                let created = match origin.external {
                    Some(_) => Some(
                        look_up(stream.own, origin)
                            .await
                            .map(|it| configs::created(&it)),
                    ),
                    None => None,
                };
                for other in named(&origin.name).filter(|it| *it != place) {
                    let is_it = match created {
                        None => is_near(place, other),
                        Some(created) => {
                            created == Some(configs::created(&all[other].copy.original))
                        }
                    };
                    certain.extend(is_it.then(|| (id_of(&origin.name, &origin.external), other)));
                    possible.extend((is_it || created == Some(None)).then_some(other));
                }
            }
            (certain, possible)
        });
        let (origins, mut feeders): (Vec<_>, Vec<BTreeSet<usize>>) =
            run_concurrently(WIDTH, each).await.into_iter().unzip();
        let config = |place: usize| &all[place].copy.original.config.known;
        let republishers: BTreeSet<usize> = (0..all.len())
            .filter(|it| config(*it).republish.is_some())
            .collect();
        let by_sources = feeders.clone();
        for (place, own) in feeders.iter_mut().enumerate() {
            let subjects = configs::own_subjects(&all[place].copy.original);
            // A client cannot see the imports between accounts. A republisher in another account is
            // only revealed by the headers of the messages that it has sent.
            let seen = &all[place].copy.verified.sightings().republishers;
            let feeds = |other: &usize| {
                if is_near(place, *other) {
                    republishes_into(config(*other), &subjects)
                } else {
                    seen.contains(all[*other].copy.name())
                }
            };
            own.extend(
                republishers
                    .iter()
                    .copied()
                    .filter(|it| *it != place)
                    .filter(feeds),
            );
        }
        let mut upstream = BTreeSet::new();
        let mut unseen = Vec::from_iter(republishers.iter().copied());
        while let Some(place) = unseen.pop() {
            unseen.extend(feeders[place].iter().filter(|_| !upstream.contains(&place)));
            upstream.insert(place);
        }
        let others =
            |taken: &BTreeSet<usize>| (0..all.len()).filter(|it| !taken.contains(it)).collect();
        let mut opening = in_order(others(&republishers), &by_sources);
        let flows = Flows {
            others: in_order(others(&upstream), &feeders),
            upstream: in_order(upstream, &feeders),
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
        for (turn, group) in opening.iter().enumerate() {
            group.iter().for_each(|place| streams[*place].turn = turn);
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
fn in_order(mut left: BTreeSet<usize>, feeders: &[BTreeSet<usize>]) -> Groups {
    let mut groups = Groups::new();
    while !left.is_empty() {
        let ready = left.iter().filter(|it| feeders[**it].is_disjoint(&left));
        let mut group: Vec<usize> = ready.copied().collect();
        if group.is_empty() {
            group.extend(&left);
        }
        left.retain(|it| group.binary_search(it).is_err());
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
