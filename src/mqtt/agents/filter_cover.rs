//! A *cover*: a bounded set of subject patterns that matches everything that a larger set matches,
//! and possibly more. *Per subscription.*
//!
//! The first patterns are kept exactly. Further patterns are made *coarse*: they get wildcards at
//! the tokens that vary most, so a million patterns `dev.<id>.cmd` collapse to `dev.*.cmd`, which
//! still excludes `dev.<id>.state`.
//!
//! Invariant: the cover matches every subject of every pattern that was added and not removed.

use crate::sessions::Text;
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::subject::tokens;

/// Total weight limits for exact and for coarse patterns. Each token weighs 1, and so does each 32
/// bytes.
const EXACT_WEIGHT_MAX: usize = 4096;
const COARSE_WEIGHT_MAX: usize = 512;
const BYTES_PER_WEIGHT: usize = 32;
/// Maximum number of distinct tokens after one coarse prefix. Further tokens become `*`.
const BRANCHES_MAX: u8 = 8;

#[derive(Debug, Default)]
pub(super) struct FilterCover {
    /// The exact patterns, with reference counts.
    exact: BTreeMap<Text, u64>,
    exact_weight: usize,
    /// The coarse patterns. They share one reference count, `coarse_refs`, and are all kept until
    /// it drops to 0.
    coarse: BTreeSet<Text>,
    coarse_refs: u64,
    /// The prefixes of the coarse patterns, each with the number of distinct tokens that follow it.
    branches: BTreeMap<Text, u8>,
    coarse_weight: usize,
}

fn weight_of(pattern: &[u8]) -> usize {
    tokens(pattern).count() + pattern.len() / BYTES_PER_WEIGHT
}

impl FilterCover {
    /// Iterates over the cover. A pattern that is both exact and coarse appears twice.
    pub(super) fn patterns(&self) -> impl Iterator<Item = &[u8]> {
        self.exact
            .keys()
            .chain(&self.coarse)
            .map(|pattern| &**pattern)
    }

    /// Adds a pattern. If the cover grew, returns the pattern that it gained.
    pub(super) fn add(&mut self, pattern: &[u8]) -> Option<Text> {
        if let Some(count) = self.exact.get_mut(pattern) {
            *count += 1;
            return None;
        }

        if self.exact_weight + weight_of(pattern) <= EXACT_WEIGHT_MAX {
            self.exact_weight += weight_of(pattern);
            self.exact.insert(pattern.into(), 1);
            return Some(pattern.into());
        }

        self.coarse_refs += 1;
        let coarse = self.coarsen(pattern);
        self.coarse.insert(coarse.clone()).then_some(coarse)
    }

    /// Undoes one [`FilterCover::add`]. Returns the patterns that left the cover.
    pub(super) fn remove(&mut self, pattern: &[u8]) -> Vec<Text> {
        if let Some(count) = self.exact.get_mut(pattern) {
            *count -= 1;
            if *count > 0 {
                return Vec::new();
            }
            self.exact.remove(pattern);
            self.exact_weight -= weight_of(pattern);
            return vec![pattern.into()];
        }

        debug_assert!(self.coarse_refs > 0, "the pattern was added");
        self.coarse_refs = self.coarse_refs.saturating_sub(1);
        if self.coarse_refs > 0 {
            return Vec::new();
        }

        self.branches = BTreeMap::new();
        self.coarse_weight = 0;
        std::mem::take(&mut self.coarse).into_iter().collect()
    }

    /// Generalizes a pattern token by token. A new token under a full prefix becomes `*`. At the
    /// weight limit, the rest becomes `>`.
    fn coarsen(&mut self, pattern: &[u8]) -> Text {
        let mut coarse = Vec::new();
        for token in tokens(pattern) {
            let parent = Text::from(&coarse[..]);
            let dot: &[u8] = if parent.is_empty() { b"" } else { b"." };
            let child = |token: &[u8]| [&parent[..], dot, token].concat();

            coarse = child(token);
            let is_parent_full = self.branches.get(&parent) >= Some(&BRANCHES_MAX);
            if is_parent_full && token != b">" && !self.branches.contains_key(&coarse[..]) {
                coarse = child(b"*");
            }
            if self.branches.contains_key(&coarse[..]) {
                continue;
            }

            let weight = self.coarse_weight + 1 + coarse.len() / BYTES_PER_WEIGHT;
            if weight > COARSE_WEIGHT_MAX {
                return child(b">").into();
            }
            self.coarse_weight = weight;
            self.branches.insert(coarse[..].into(), 0);
            *self.branches.entry(parent).or_default() += 1;
        }
        coarse.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_base::subject::matches;

    fn covers(cover: &FilterCover, subject: &str) -> bool {
        cover
            .patterns()
            .any(|pattern| matches(pattern, subject.as_bytes()))
    }

    #[test]
    fn many_devices_share_one_coarse_pattern() {
        let mut cover = FilterCover::default();
        let of = |id: usize| format!("dev.{id}.cmd");
        let grown = (0..20_000).filter_map(|id| cover.add(of(id).as_bytes()));
        assert_eq!(grown.count(), EXACT_WEIGHT_MAX / 3 + 9);
        assert!(covers(&cover, &of(19_999)) && !covers(&cover, "dev.19999.state"));
        for id in 0..19_999 {
            cover.remove(of(id).as_bytes());
        }
        assert!(covers(&cover, &of(19_999)));
        cover.remove(of(19_999).as_bytes());
        assert_eq!(cover.patterns().count(), 0);
    }

    #[test]
    fn patterns_without_a_common_form_are_covered_within_the_limit() {
        let of = |number: usize| {
            let digits = (0..6).map(|place| (number >> (2 * place) & 3).to_string());
            digits.collect::<Vec<_>>().join(".")
        };
        let mut cover = FilterCover::default();
        (0..4096).for_each(|number| drop(cover.add(of(number).as_bytes())));
        assert!(cover.patterns().count() <= EXACT_WEIGHT_MAX / 6 + 2 * COARSE_WEIGHT_MAX + 1);
        assert!(
            (0..4096)
                .step_by(7)
                .all(|pattern| covers(&cover, &of(pattern)))
        );
    }
}
