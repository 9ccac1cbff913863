//! One account's subscription counts by name and source. *Used when a subscription is added or
//! removed.*
//!
//! A *weight* is a number of subscriptions, and an *origin* is the leaf cluster that they come
//! from. The weight announced on a link is the sum over the sources whose interest the link
//! receives, excluding the link's own origin. So the table needs no per-link copy.

use crate::links::{LinkKind, Source};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// The prefix of loop detection subjects. Each server announces one such subject for each account
/// with leaf nodes. If the subject comes back, the links form a loop. These subjects therefore
/// cross every leaf node link.
pub const LOOP_PREFIX: &[u8] = b"$LDS.";

const INNER: [Source; 4] = [
    Source::Clients,
    Source::Account,
    Source::Route,
    Source::Gateway,
];
const LEAFS: [Source; 3] = [Source::RoutedSpoke, Source::Spoke, Source::Hub];

/// Weights by name. A name is a pattern, followed by a space and the queue group if there is one.
/// Leaf node subscriptions are stored separately, so that listing for an isolated leaf node can
/// skip them.
#[derive(Debug, Default)]
pub(super) struct InterestTable {
    inner: BTreeMap<Box<[u8]>, [u64; INNER.len()]>,
    leafs: BTreeMap<Box<[u8]>, LeafWeights>,
}

#[derive(Debug, Default)]
struct LeafWeights {
    sums: [u64; LEAFS.len()],
    /// Sorted by origin.
    origins: Vec<(Arc<[u8]>, [u64; LEAFS.len()])>,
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
    pub(super) source: Source,
    /// Set for sources that are leaf nodes.
    pub(super) origin: Option<&'a Arc<[u8]>>,
    pub(super) before: u32,
    pub(super) after: u32,
}

/// The position of a listing of the interest table.
#[derive(Clone, Debug, Default)]
pub(super) struct TableCursor {
    is_among_leafs: bool,
    last: Box<[u8]>,
}

/// A pattern, followed by a space and the queue group if there is one.
pub(in crate::router) type Name = Box<[u8]>;

pub(in crate::router) fn name_of(pattern: &[u8], queue: &[u8]) -> Name {
    match queue {
        b"" => pattern.into(),
        _ => [pattern, b" ", queue].concat().into(),
    }
}

/// The pattern and the queue group of a name.
pub(super) fn split(name: &[u8]) -> (&[u8], &[u8]) {
    memchr::memchr(b' ', name).map_or((name, b""), |at| (&name[..at], &name[at + 1..]))
}

fn place_of(source: Source) -> usize {
    let found = |all: &[Source]| all.iter().position(|one| *one == source);
    found(&INNER).or_else(|| found(&LEAFS)).unwrap_or(0)
}

impl InterestRecipient<'_> {
    fn hears(self, name: &[u8], source: Source) -> bool {
        let finds_loops = self.kind.is_leaf() && name.starts_with(LOOP_PREFIX);
        (self.kind.receives_interest_from(source) || finds_loops)
            && !(self.is_isolated && source.is_leaf())
    }

    /// Whether a change affects this link's weight.
    pub(super) fn is_concerned_by(self, shift: &WeightChange<'_>) -> bool {
        let is_own = |origin: &Arc<[u8]>| self.kind.is_leaf() && **origin == *self.origin;
        self.hears(shift.name, shift.source) && !shift.origin.is_some_and(is_own)
    }
}

impl LeafWeights {
    fn find(&self, origin: &[u8]) -> Result<usize, usize> {
        self.origins
            .binary_search_by(|(own, _)| (**own).cmp(origin))
    }

    fn of(&self, origin: &[u8]) -> [u64; LEAFS.len()] {
        self.find(origin)
            .map_or_else(|_| Default::default(), |at| self.origins[at].1)
    }
}

impl InterestTable {
    pub(super) fn is_empty(&self) -> bool {
        self.inner.is_empty() && self.leafs.is_empty()
    }

    /// The weight of this server's own clients.
    pub(super) fn of_clients(&self, name: &[u8]) -> u32 {
        let weight = self
            .inner
            .get(name)
            .map_or(0, |all| all[place_of(Source::Clients)]);
        u32::try_from(weight).unwrap_or(u32::MAX)
    }

    /// Applies a change. Returns `true` if the change is masked: every link that it affects also
    /// has other subscriptions to the name. This is only meaningful for plain (non-queue)
    /// subscriptions.
    pub(super) fn note(&mut self, shift: &WeightChange<'_>) -> bool {
        let place = place_of(shift.source);
        let shifted =
            |sum: &mut u64| *sum = *sum + u64::from(shift.after) - u64::from(shift.before);
        let Some(origin) = shift.origin else {
            let sums = self.inner.entry(shift.name.into()).or_default();
            shifted(&mut sums[place]);
            let is_covered = sums[place] > u64::from(shift.after);
            if *sums == [0; INNER.len()] {
                self.inner.remove(shift.name);
            }
            return is_covered;
        };
        let all = self.leafs.entry(shift.name.into()).or_default();
        shifted(&mut all.sums[place]);
        let at = all.find(origin).unwrap_or_else(|at| {
            // Allocate the first origin exactly, instead of `Vec`'s minimum capacity.
            all.origins
                .reserve_exact(usize::from(all.origins.is_empty()));
            all.origins
                .insert(at, (Arc::clone(origin), Default::default()));
            at
        });
        shifted(&mut all.origins[at].1[place]);
        if all.origins[at].1 == [0; LEAFS.len()] {
            all.origins.remove(at);
        }
        // Each link excludes at most one origin, so two others always suffice.
        let others = all
            .origins
            .iter()
            .filter(|(own, sums)| own != origin && sums[place] > 0);
        let is_covered = others.take(2).count() == 2;
        if all.origins.is_empty() {
            self.leafs.remove(shift.name);
        }
        is_covered
    }

    /// The number of subscriptions to `name` that are announced on a link.
    pub(super) fn weight(&self, name: &[u8], listener: InterestRecipient<'_>) -> u64 {
        let heard = |sources: &[Source], sums: &[u64]| -> u64 {
            let both = sources.iter().zip(sums);
            let heard = both.filter(|(source, _)| listener.hears(name, **source));
            heard.map(|(_, sum)| *sum).sum()
        };
        let inner = self.inner.get(name).map_or(0, |sums| heard(&INNER, sums));
        let leafs = self.leafs.get(name).map_or(0, |all| {
            let own = listener.kind.is_leaf().then(|| all.of(listener.origin));
            heard(&LEAFS, &all.sums) - own.map_or(0, |own| heard(&LEAFS, &own))
        });
        inner + leafs
    }

    /// The weight of this server's spokes (the leaf nodes that it is the hub of) with one origin.
    /// Each origin is announced on routes separately.
    pub(super) fn of_spokes(&self, name: &[u8], origin: &[u8]) -> u64 {
        let all = self.leafs.get(name);
        all.map_or(0, |all| all.of(origin)[place_of(Source::Spoke)])
    }

    /// The weight of this server's spokes, for each origin that has any.
    pub(super) fn spokes(&self, name: &[u8]) -> impl Iterator<Item = (&[u8], u64)> {
        let origins = self
            .leafs
            .get(name)
            .into_iter()
            .flat_map(|all| &all.origins);
        let weights = origins.map(|(origin, sums)| (&**origin, sums[place_of(Source::Spoke)]));
        weights.filter(|(_, weight)| *weight > 0)
    }

    /// The next name in a link's listing. A name may be returned twice.
    pub(super) fn next(
        &self,
        cursor: &mut TableCursor,
        listener: InterestRecipient<'_>,
    ) -> Option<&[u8]> {
        fn after<'b, T>(all: &'b BTreeMap<Box<[u8]>, T>, last: &[u8]) -> Option<&'b [u8]> {
            let mut later = all.range::<[u8], _>((Bound::Excluded(last), Bound::Unbounded));
            later.next().map(|(name, _)| &**name)
        }
        // Client subscriptions are announced on routes by `links`, not from here.
        let has_inner = !cursor.is_among_leafs && listener.kind != LinkKind::Route;
        let mut next = after(&self.inner, &cursor.last).filter(|_| has_inner);
        if next.is_none() && !listener.is_isolated {
            let was_among_leafs = std::mem::replace(&mut cursor.is_among_leafs, true);
            next = after(
                &self.leafs,
                if was_among_leafs { &cursor.last } else { b"" },
            );
        }
        cursor.last = next?.into();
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
            let both = |kind| [(kind, origin, false), (kind, origin, true)];
            [both(LinkKind::Spoke), both(LinkKind::Hub)].concat()
        });
        let all = leafs.chain([(LinkKind::GatewayIn, ORIGINS[0], false)]);
        all.map(|(kind, origin, is_isolated)| InterestRecipient {
            kind,
            origin,
            is_isolated,
        })
    }

    fn note(
        table: &mut InterestTable,
        name: &[u8],
        source: Source,
        origin: &[u8],
        both: [u32; 2],
    ) -> bool {
        let origin = Arc::from(origin);
        table.note(&WeightChange {
            name,
            source,
            origin: Some(&origin).filter(|_| source.is_leaf()),
            before: both[0],
            after: both[1],
        })
    }

    #[test]
    fn a_leaf_node_hears_nothing_of_its_own_origin_and_an_isolated_one_of_none() {
        let mut table = InterestTable::default();
        let name = name_of(b"a", b"q");
        assert_eq!(split(&name), (&b"a"[..], &b"q"[..]));
        for (source, origin, weight) in [
            (Source::Clients, "", 1),
            (Source::Gateway, "", 2),
            (Source::Spoke, "x", 4),
            (Source::RoutedSpoke, "x", 8),
            (Source::Spoke, "y", 16),
            (Source::Hub, "z", 32),
        ] {
            note(&mut table, &name, source, origin.as_bytes(), [0, weight]);
        }
        for (kind, origin, is_isolated, weight) in [
            (LinkKind::Spoke, "x", false, 1 + 2 + 16 + 32),
            (LinkKind::Spoke, "x", true, 1 + 2),
            (LinkKind::Hub, "z", false, 1 + 4 + 16),
            (LinkKind::GatewayIn, "x", false, 1 + 4 + 8 + 16),
        ] {
            let listener = InterestRecipient {
                kind,
                origin: origin.as_bytes(),
                is_isolated,
            };
            assert_eq!(table.weight(&name, listener), weight, "{listener:?}");
        }
        let spokes: Vec<_> = table.spokes(&name).collect();
        assert_eq!(spokes, [(ORIGINS[0], 4), (ORIGINS[1], 16)]);
        assert_eq!(
            (table.of_clients(&name), table.of_spokes(&name, b"x")),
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
            let sources = [&INNER[..], &LEAFS[..]].concat();
            let heard = |table: &InterestTable, name| -> Vec<bool> {
                listeners().map(|it| table.weight(name, it) > 0).collect()
            };
            for change @ (name, source, origin) in changes {
                let both = if held.remove(&change) { [1, 0] } else { [0, 1] };
                held.extend((both[1] > 0).then_some(change));
                let name = NAMES[first_name + name];
                let before = heard(&table, name);
                let is_covered = note(&mut table, name, sources[source], ORIGINS[origin], both);
                prop_assert!(!is_covered || heard(&table, name) == before);
            }
            for listener in listeners() {
                let mut cursor = TableCursor::default();
                let listed: Vec<_> =
                    std::iter::from_fn(|| table.next(&mut cursor, listener)).collect();
                let is_missing = |name| table.weight(name, listener) > 0 && !listed.contains(&name);
                prop_assert!(!NAMES.into_iter().any(is_missing));
            }
            for (name, source, origin) in held {
                note(&mut table, NAMES[first_name + name], sources[source], ORIGINS[origin], [1, 0]);
            }
            prop_assert!(table.is_empty());
        }
    }
}
