//! One account's subscription counts by name and source. *Used when a subscription is added or
//! removed.*
//!
//! A *weight* is a number of subscriptions, and an *origin* is the leaf cluster that they come
//! from. The weight announced on a link is the sum over the sources whose interest the link
//! receives, excluding the link's own origin. So the table needs no per-link copy.

use crate::links::{InterestSource, LinkKind};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// The prefix of loop detection subjects. Each server announces one such subject for each account
/// with leaf nodes. If the subject comes back, the links form a loop. These subjects therefore
/// cross every leaf node link.
pub const LOOP_PREFIX: &[u8] = b"$LDS.";

const NON_LEAF_SOURCES: [InterestSource; 4] = [
    InterestSource::Clients,
    InterestSource::Account,
    InterestSource::Route,
    InterestSource::Gateway,
];
const LEAF_SOURCES: [InterestSource; 3] = [
    InterestSource::RoutedSpoke,
    InterestSource::Spoke,
    InterestSource::Hub,
];

/// Weights by name. A name is a pattern, followed by a space and the queue group if there is one.
/// Leaf node subscriptions are stored separately, so that listing for an isolated leaf node can
/// skip them.
#[derive(Debug, Default)]
pub(super) struct InterestTable {
    non_leaf: BTreeMap<Box<[u8]>, [u64; NON_LEAF_SOURCES.len()]>,
    leafs: BTreeMap<Box<[u8]>, LeafWeights>,
}

#[derive(Debug, Default)]
struct LeafWeights {
    sums: [u64; LEAF_SOURCES.len()],
    /// Sorted by origin.
    origins: Vec<OriginWeights>,
}

#[derive(Debug)]
struct OriginWeights {
    origin: Arc<[u8]>,
    sums: [u64; LEAF_SOURCES.len()],
}

/// The properties of a link that determine which interest it receives.
#[derive(Clone, Copy, Debug)]
pub(super) struct InterestRecipient<'a> {
    pub(super) kind: LinkKind,
    pub(super) origin: &'a [u8],
    pub(super) is_isolated: bool,
}

/// A change in one source's subscription count for a name, from `before` to `after`.
#[derive(Clone, Copy, Debug)]
pub(super) struct WeightChange<'a> {
    pub(super) name: &'a [u8],
    pub(super) source: InterestSource,
    /// Set for sources that are leaf nodes.
    pub(super) origin: Option<&'a Arc<[u8]>>,
    pub(super) before: u32,
    pub(super) after: u32,
}

/// The position of a listing of the interest table.
#[derive(Clone, Debug, Default)]
pub(super) struct TableCursor {
    in_leaf_section: bool,
    last_name: Box<[u8]>,
}

/// A pattern, followed by a space and the queue group if there is one.
pub(in crate::router) type InterestName = Box<[u8]>;

pub(in crate::router) fn interest_name(pattern: &[u8], queue: &[u8]) -> InterestName {
    match queue {
        b"" => pattern.into(),
        _ => [pattern, b" ", queue].concat().into(),
    }
}

/// The pattern and the queue group of a name.
pub(super) fn split_name(name: &[u8]) -> (&[u8], &[u8]) {
    memchr::memchr(b' ', name).map_or((name, b""), |position| {
        (&name[..position], &name[position + 1..])
    })
}

fn source_index(source: InterestSource) -> usize {
    let position_in =
        |weights: &[InterestSource]| weights.iter().position(|candidate| *candidate == source);
    position_in(&NON_LEAF_SOURCES)
        .or_else(|| position_in(&LEAF_SOURCES))
        .unwrap_or(0)
}

impl InterestRecipient<'_> {
    fn receives(self, name: &[u8], source: InterestSource) -> bool {
        let is_loop_probe = self.kind.is_leaf() && name.starts_with(LOOP_PREFIX);
        (self.kind.receives_interest_from(source) || is_loop_probe)
            && !(self.is_isolated && source.is_leaf())
    }

    /// Whether a change affects this link's weight.
    pub(super) fn is_affected_by(self, change: &WeightChange<'_>) -> bool {
        let is_own_origin = |origin: &Arc<[u8]>| self.kind.is_leaf() && **origin == *self.origin;
        self.receives(change.name, change.source) && !change.origin.is_some_and(is_own_origin)
    }
}

impl LeafWeights {
    fn find(&self, origin: &[u8]) -> Result<usize, usize> {
        self.origins
            .binary_search_by(|entry| (*entry.origin).cmp(origin))
    }

    fn for_origin(&self, origin: &[u8]) -> [u64; LEAF_SOURCES.len()] {
        self.find(origin).map_or_else(
            |_| Default::default(),
            |position| self.origins[position].sums,
        )
    }
}

impl InterestTable {
    pub(super) fn is_empty(&self) -> bool {
        self.non_leaf.is_empty() && self.leafs.is_empty()
    }

    /// The weight of this server's own clients.
    pub(super) fn client_weight(&self, name: &[u8]) -> u32 {
        let weight = self
            .non_leaf
            .get(name)
            .map_or(0, |weights| weights[source_index(InterestSource::Clients)]);
        u32::try_from(weight).unwrap_or(u32::MAX)
    }

    /// Applies a change. Returns `true` if the change is masked: every link that it affects also
    /// has other subscriptions to the name. This is only meaningful for plain (non-queue)
    /// subscriptions.
    pub(super) fn apply(&mut self, change: &WeightChange<'_>) -> bool {
        let index = source_index(change.source);
        let adjust =
            |sum: &mut u64| *sum = *sum + u64::from(change.after) - u64::from(change.before);

        let Some(origin) = change.origin else {
            let sums = self.non_leaf.entry(change.name.into()).or_default();
            adjust(&mut sums[index]);
            let is_masked = sums[index] > u64::from(change.after);
            if *sums == [0; NON_LEAF_SOURCES.len()] {
                self.non_leaf.remove(change.name);
            }
            return is_masked;
        };

        let weights = self.leafs.entry(change.name.into()).or_default();
        adjust(&mut weights.sums[index]);
        let position = weights.find(origin).unwrap_or_else(|position| {
            // Allocate the first origin exactly, instead of `Vec`'s minimum capacity.
            let origins = &mut weights.origins;
            origins.reserve_exact(usize::from(origins.is_empty()));
            let origin = Arc::clone(origin);
            let sums = Default::default();
            origins.insert(position, OriginWeights { origin, sums });
            position
        });
        adjust(&mut weights.origins[position].sums[index]);
        if weights.origins[position].sums == [0; LEAF_SOURCES.len()] {
            weights.origins.remove(position);
        }

        // Each link excludes at most one origin, so two others always suffice.
        let others = weights
            .origins
            .iter()
            .filter(|entry| entry.origin != *origin && entry.sums[index] > 0);
        let is_masked = others.take(2).count() == 2;
        if weights.origins.is_empty() {
            self.leafs.remove(change.name);
        }
        is_masked
    }

    /// The number of subscriptions to `name` that are announced on a link.
    pub(super) fn weight(&self, name: &[u8], recipient: InterestRecipient<'_>) -> u64 {
        let sum_received = |sources: &[InterestSource], sums: &[u64]| -> u64 {
            std::iter::zip(sources, sums)
                .filter(|(source, _)| recipient.receives(name, **source))
                .map(|(_, sum)| *sum)
                .sum()
        };

        let mut weight = 0;
        if let Some(sums) = self.non_leaf.get(name) {
            weight += sum_received(&NON_LEAF_SOURCES, sums);
        }
        if let Some(weights) = self.leafs.get(name) {
            weight += sum_received(&LEAF_SOURCES, &weights.sums);
            if recipient.kind.is_leaf() {
                weight -= sum_received(&LEAF_SOURCES, &weights.for_origin(recipient.origin));
            }
        }
        weight
    }

    /// The weight of this server's spokes (the leaf nodes that it is the hub of) with one origin.
    /// Each origin is announced on routes separately.
    pub(super) fn spoke_weight(&self, name: &[u8], origin: &[u8]) -> u64 {
        let weights = self.leafs.get(name);
        weights.map_or(0, |weights| {
            weights.for_origin(origin)[source_index(InterestSource::Spoke)]
        })
    }

    /// The weight of this server's spokes, for each origin that has any.
    pub(super) fn spokes(&self, name: &[u8]) -> impl Iterator<Item = (&[u8], u64)> {
        self.leafs
            .get(name)
            .into_iter()
            .flat_map(|weights| &weights.origins)
            .map(|entry| {
                (
                    &*entry.origin,
                    entry.sums[source_index(InterestSource::Spoke)],
                )
            })
            .filter(|(_, weight)| *weight > 0)
    }

    /// The next name in a link's listing. A name may be returned twice.
    pub(super) fn next_name(
        &self,
        cursor: &mut TableCursor,
        recipient: InterestRecipient<'_>,
    ) -> Option<&[u8]> {
        fn after<'b, T>(map: &'b BTreeMap<Box<[u8]>, T>, last: &[u8]) -> Option<&'b [u8]> {
            let mut range = map.range::<[u8], _>((Bound::Excluded(last), Bound::Unbounded));
            range.next().map(|(name, _)| &**name)
        }

        // Client subscriptions are announced on routes by `announcer`, not from here.
        let mut next = None;
        if !cursor.in_leaf_section && recipient.kind != LinkKind::Route {
            next = after(&self.non_leaf, &cursor.last_name);
        }
        if next.is_none() && !recipient.is_isolated {
            if !cursor.in_leaf_section {
                cursor.in_leaf_section = true;
                cursor.last_name = Box::default();
            }
            next = after(&self.leafs, &cursor.last_name);
        }

        cursor.last_name = next?.into();
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    const NAMES: [&[u8]; 3] = [b"a", b"b", b"$LDS.x"];
    const ORIGINS: [&[u8]; 3] = [b"x", b"y", b"z"];

    fn listeners() -> impl Iterator<Item = InterestRecipient<'static>> {
        let leafs = ORIGINS.into_iter().flat_map(|origin| {
            let pairs = |kind| [(kind, origin, false), (kind, origin, true)];
            [pairs(LinkKind::Spoke), pairs(LinkKind::Hub)].concat()
        });
        let weights = leafs.chain([(LinkKind::GatewayIn, ORIGINS[0], false)]);
        weights.map(|(kind, origin, is_isolated)| InterestRecipient {
            kind,
            origin,
            is_isolated,
        })
    }

    fn apply(
        table: &mut InterestTable,
        name: &[u8],
        source: InterestSource,
        origin: &[u8],
        pairs: [u32; 2],
    ) -> bool {
        let origin = Arc::from(origin);
        table.apply(&WeightChange {
            name,
            source,
            origin: source.is_leaf().then_some(&origin),
            before: pairs[0],
            after: pairs[1],
        })
    }

    #[test]
    fn a_leaf_node_learns_nothing_of_its_own_origin_and_an_isolated_one_of_none() {
        let mut table = InterestTable::default();
        let name = interest_name(b"a", b"q");
        assert_eq!(split_name(&name), (&b"a"[..], &b"q"[..]));
        for (source, origin, weight) in [
            (InterestSource::Clients, "", 1),
            (InterestSource::Gateway, "", 2),
            (InterestSource::Spoke, "x", 4),
            (InterestSource::RoutedSpoke, "x", 8),
            (InterestSource::Spoke, "y", 16),
            (InterestSource::Hub, "z", 32),
        ] {
            apply(&mut table, &name, source, origin.as_bytes(), [0, weight]);
        }
        for (kind, origin, is_isolated, weight) in [
            (LinkKind::Spoke, "x", false, 1 + 2 + 16 + 32),
            (LinkKind::Spoke, "x", true, 1 + 2),
            (LinkKind::Hub, "z", false, 1 + 4 + 16),
            (LinkKind::GatewayIn, "x", false, 1 + 4 + 8 + 16),
        ] {
            let recipient = InterestRecipient {
                kind,
                origin: origin.as_bytes(),
                is_isolated,
            };
            assert_eq!(table.weight(&name, recipient), weight, "{recipient:?}");
        }
        let spokes: Vec<_> = table.spokes(&name).collect();
        assert_eq!(spokes, [(ORIGINS[0], 4), (ORIGINS[1], 16)]);
        assert_eq!(
            (table.client_weight(&name), table.spoke_weight(&name, b"x")),
            (1, 4)
        );
    }

    proptest! {
        /// Each change adds or removes one plain subscription, given by name, source and origin.
        #[test]
        fn no_link_misses_a_change_or_a_name_and_nothing_stays(
            changes in prop::collection::vec((0..2_usize, 0..7_usize, 0..3_usize), 0..40),
            first_name in 0..2_usize,
        ) {
            let mut table = InterestTable::default();
            let mut held = BTreeSet::new();
            let sources = [&NON_LEAF_SOURCES[..], &LEAF_SOURCES[..]].concat();
            let sum_received = |table: &InterestTable, name| -> Vec<bool> {
                listeners().map(|it| table.weight(name, it) > 0).collect()
            };
            for change @ (name, source, origin) in changes {
                let pairs = if held.remove(&change) { [1, 0] } else { [0, 1] };
                held.extend((pairs[1] > 0).then_some(change));
                let name = NAMES[first_name + name];
                let before = sum_received(&table, name);
                let is_masked = apply(&mut table, name, sources[source], ORIGINS[origin], pairs);
                prop_assert!(!is_masked || sum_received(&table, name) == before);
            }
            for recipient in listeners() {
                let mut cursor = TableCursor::default();
                let listed: Vec<_> =
                    std::iter::from_fn(|| table.next_name(&mut cursor, recipient)).collect();
                let is_missing = |name| table.weight(name, recipient) > 0 && !listed.contains(&name);
                prop_assert!(!NAMES.into_iter().any(is_missing));
            }
            for (name, source, origin) in held {
                apply(&mut table, NAMES[first_name + name], sources[source], ORIGINS[origin], [1, 0]);
            }
            prop_assert!(table.is_empty());
        }
    }
}
