//! Subject mappings, which rewrite the subjects of an account's messages before routing.
//!
//! *Control path* to build, *hot path* to query. A mapping has destinations with weights in
//! percent. If the weights sum to less than 100, the remaining messages keep their subject. If the
//! source is itself one of the destinations, the remaining messages are dropped instead, which is
//! how message loss is simulated. Destinations for this server's cluster replace those without a
//! cluster. Source: nats-server `accounts.go`.
//!
//! Invariant: literal mappings are tried first, and then patterns in insertion order. nats-server
//! orders a configuration file's mappings randomly.
//!
//! A subject is mapped only once. The result is not mapped again.

use super::transform::{SPACE, Source, Transform, TransformError, number_wildcards};
use super::{Pattern, is_short_enough, tokens};
use crate::budget::cost;
use crate::keyed::KeyedHasher;
use hashbrown::HashMap;
use std::fmt;

/// The cost of mapping a subject is charged per chunk of this length.
const COST_UNIT_BYTES: usize = 64;

/// The mappings of an account.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mappings {
    /// Mappings without wildcards, by subject.
    literals: HashMap<Box<[u8]>, Mapping, KeyedHasher>,
    patterns: Vec<Mapping>,
    /// The total length of the sources in `patterns`.
    pattern_bytes: usize,
    /// The highest cost of any destination, in steps of the shard's work budget, for a subject of
    /// [`COST_UNIT_BYTES`].
    cost_max: usize,
}

/// One source with its destinations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mapping {
    source: String,
    pattern: Source,
    is_literal: bool,
    choices: Vec<Choice>,
}

/// A configured destination.
#[derive(Clone, Copy, Debug)]
pub struct Destination<'a> {
    pub subject: &'a str,
    /// The percentage of messages.
    pub weight: u8,
    /// If set, the destination applies only in this cluster.
    pub cluster: Option<&'a str>,
}

/// The result of a mapping.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mapped {
    To(Vec<u8>),
    /// The message is dropped.
    Dropped,
}

/// A compiled destination. For a random number from 0 to 99, the first choice with a greater
/// `threshold` wins.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Choice {
    threshold: u8,
    transform: Transform,
}

impl Mappings {
    /// Adds a mapping, or replaces the existing mapping for `source`. `cluster` is the name of the
    /// cluster this server is in.
    pub fn add(
        &mut self,
        source: &str,
        destinations: &[Destination<'_>],
        cluster: Option<&str>,
    ) -> Result<(), MappingError> {
        let mapping = Mapping::compile(source, destinations, cluster)?;
        let costs = mapping
            .choices
            .iter()
            .map(|choice| choice.transform.cost(COST_UNIT_BYTES));
        self.cost_max = costs.fold(self.cost_max, usize::max);

        if mapping.is_literal {
            self.literals.insert(source.as_bytes().into(), mapping);
            return Ok(());
        }

        let existing = self.patterns.iter_mut().find(|old| old.source == source);
        match existing {
            Some(old) => *old = mapping,
            None => {
                self.pattern_bytes += source.len();
                self.patterns.push(mapping);
            }
        }
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.literals.is_empty() && self.patterns.is_empty()
    }

    /// An upper bound on the steps needed to find and apply the mapping for `subject`.
    pub fn cost(&self, subject: &[u8]) -> usize {
        let units = subject.len().div_ceil(COST_UNIT_BYTES);
        self.pattern_bytes / cost::SUBJECT_BYTES + self.cost_max * units
    }

    /// The mapping for this subject.
    pub fn find(&self, subject: &[u8]) -> Option<&Mapping> {
        if let Some(mapping) = self.literals.get(subject) {
            return Some(mapping);
        }
        if self.patterns.is_empty() {
            return None;
        }
        let subject_tokens: Vec<&[u8]> = tokens(subject).collect();
        let mut patterns = self.patterns.iter();
        patterns.find(|mapping| mapping.pattern.matches(&subject_tokens))
    }
}

impl Mapping {
    fn compile(
        source: &str,
        destinations: &[Destination<'_>],
        cluster: Option<&str>,
    ) -> Result<Mapping, MappingError> {
        let invalid = || MappingError::Transform(TransformError::invalid_subject());
        if source.contains(SPACE) {
            return Err(invalid());
        }
        let is_literal = Pattern::new(source.as_bytes())
            .ok_or_else(invalid)?
            .is_literal();

        let mut weighted = Vec::with_capacity(destinations.len());
        for (index, destination) in destinations.iter().enumerate() {
            check_weights(&destinations[..=index])?;
            let transform = Transform::compile_mapping(source, destination.subject)
                .map_err(MappingError::Transform)?;
            weighted.push((
                destination.restricted_cluster(),
                destination.weight,
                transform,
            ));
        }

        // Use the destinations for this server's cluster if there are any, and otherwise those
        // without a cluster.
        let has_own = weighted.iter().any(|(other, ..)| *other == cluster);
        let active_cluster = if has_own { cluster } else { None };
        weighted.retain(|(destination_cluster, ..)| *destination_cluster == active_cluster);

        // The remaining weight keeps its subject, unless the source is itself a destination.
        let total_weight: u8 = weighted.iter().map(|(_, weight, _)| weight).sum();
        let drops_rest = destinations.iter().any(|other| other.subject == source);
        if total_weight < 100 && !drops_rest {
            let identity = Transform::compile(source, &number_wildcards(source))
                .map_err(MappingError::Transform)?;
            weighted.push((active_cluster, 100 - total_weight, identity));
        }

        Ok(Mapping {
            source: source.to_owned(),
            pattern: Source::compile(source).ok_or_else(invalid)?,
            is_literal,
            choices: to_choices(weighted.into_iter().map(|(_, weight, to)| (weight, to))),
        })
    }

    pub fn source(&self) -> &str {
        &self.source
    }

    /// Whether the result for one subject can vary.
    pub fn is_random(&self) -> bool {
        match self.choices.as_slice() {
            [] => false,
            [single] if single.threshold == 100 => single.transform.is_random(),
            _ => true,
        }
    }

    /// Maps a subject that matches the source. `random` picks a number below its argument.
    pub fn map(&self, subject: &[u8], random: &mut impl FnMut(u32) -> u32) -> Mapped {
        let choice = match self.choices.as_slice() {
            [] => None,
            [single] if single.threshold == 100 => Some(single),
            choices => {
                let number = random(100);
                choices
                    .iter()
                    .find(|candidate| number < u32::from(candidate.threshold))
            }
        };

        // For a literal source, nats-server usually hashes an empty string in `{{partition(n)}}`,
        // because it has not tokenized the subject. The result is a constant either way, so use the
        // same constant.
        let subject = if self.is_literal { b"" } else { subject };
        // Drop an overlong result here, so that it appears in neither the log nor traces.
        let mapped = choice.map(|choice| choice.transform.rewrite(subject, random));
        match mapped.filter(|mapped| is_short_enough(mapped)) {
            Some(mapped) => Mapped::To(mapped),
            None => Mapped::Dropped,
        }
    }
}

impl<'a> Destination<'a> {
    /// The cluster that the destination is restricted to. An empty name means none.
    fn restricted_cluster(&self) -> Option<&'a str> {
        self.cluster.filter(|name| !name.is_empty())
    }
}

/// Checks that the last destination is no duplicate, and that it keeps its cluster's total weight
/// within 100.
fn check_weights(destinations: &[Destination<'_>]) -> Result<(), MappingError> {
    let Some((last, others)) = destinations.split_last() else {
        return Ok(());
    };
    if others.iter().any(|other| other.subject == last.subject) {
        return Err(MappingError::Duplicate(last.subject.to_owned()));
    }
    if last.weight > 100 {
        return Err(MappingError::Weight);
    }

    let total: u32 = destinations
        .iter()
        .filter(|candidate| candidate.restricted_cluster() == last.restricted_cluster())
        .map(|candidate| u32::from(candidate.weight))
        .sum();
    if total > 100 {
        return Err(MappingError::TotalWeight);
    }
    Ok(())
}

/// Converts weights to cumulative thresholds, omitting destinations with weight zero.
fn to_choices(weighted: impl Iterator<Item = (u8, Transform)>) -> Vec<Choice> {
    let mut threshold = 0;
    weighted
        .filter(|(weight, _)| *weight > 0)
        .map(|(weight, transform)| {
            threshold += weight;
            Choice {
                threshold,
                transform,
            }
        })
        .collect()
}

/// Why a mapping was rejected. The messages match nats-server's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MappingError {
    Transform(TransformError),
    /// The same destination twice.
    Duplicate(String),
    Weight,
    TotalWeight,
}

impl fmt::Display for MappingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MappingError::Transform(error) => error.fmt(f),
            MappingError::Duplicate(subject) => write!(f, "duplicate entry for {subject:?}"),
            MappingError::Weight => f.write_str("individual weights need to be <= 100"),
            MappingError::TotalWeight => f.write_str("total weight needs to be <= 100"),
        }
    }
}

impl std::error::Error for MappingError {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::SUBJECT_BYTES_MAX;
    use crate::rng::Rng;

    fn to(subject: &str, weight: u8) -> Destination<'_> {
        Destination {
            subject,
            weight,
            cluster: None,
        }
    }

    fn mapped(mappings: &Mappings, subject: &str) -> Option<String> {
        let mapping = mappings.find(subject.as_bytes())?;
        match mapping.map(subject.as_bytes(), &mut |_| {
            unreachable!("no random number is needed")
        }) {
            Mapped::To(bytes) => Some(String::from_utf8(bytes).expect("text")),
            Mapped::Dropped => Some("dropped".to_owned()),
        }
    }

    #[test]
    fn literal_sources_go_before_patterns() {
        let mut mappings = Mappings::default();
        assert!(mappings.is_empty());
        for (source, destination) in [("a.>", "first.>"), ("a.*", "second.$1"), ("a.b", "third")] {
            let added = mappings.add(source, &[to(destination, 100)], None);
            added.expect("valid");
        }
        assert_eq!(mapped(&mappings, "a.b").as_deref(), Some("third"));
        assert_eq!(mapped(&mappings, "a.c").as_deref(), Some("first.c"));
        assert_eq!(mapped(&mappings, "b"), None);
        // A replaced mapping keeps its position in the order.
        let replaced = mappings.add("a.>", &[to("fourth.>", 100)], None);
        replaced.expect("valid");
        assert_eq!(mapped(&mappings, "a.c").as_deref(), Some("fourth.c"));
    }

    #[test]
    fn a_result_that_is_too_long_is_dropped() {
        let mut mappings = Mappings::default();
        let doubled = mappings.add("a.*", &[to("$1.$1.x", 100)], None);
        doubled.expect("valid");
        // Twice the token, two dots and one letter.
        let token = "t".repeat((SUBJECT_BYTES_MAX - 3) / 2);
        let longest = format!("{token}.{token}.x");
        assert_eq!(longest.len(), SUBJECT_BYTES_MAX);
        assert_eq!(mapped(&mappings, &format!("a.{token}")), Some(longest));
        let dropped = mapped(&mappings, &format!("a.{token}t"));
        assert_eq!(dropped.as_deref(), Some("dropped"));
    }

    #[test]
    fn an_endless_result_is_cut_short() {
        let repeated = vec!["$1"; 200].join(".");
        let transform = Transform::compile("a.*", &repeated).expect("valid");
        let subject = ["a.", &"t".repeat(SUBJECT_BYTES_MAX - 2)].concat();
        let result = transform.rewrite(subject.as_bytes(), &mut |_| 0);
        assert!(!is_short_enough(&result) && result.len() <= 3 * SUBJECT_BYTES_MAX);
    }

    #[test]
    fn destinations_of_this_cluster_replace_the_others() {
        let here = Destination {
            cluster: Some("here"),
            ..to("x.here", 100)
        };
        let unnamed = Destination {
            cluster: Some(""),
            ..to("x.any", 100)
        };
        for (cluster, result) in [
            (Some("here"), "x.here"),
            (Some("there"), "x.any"),
            (None, "x.any"),
        ] {
            let mut mappings = Mappings::default();
            mappings.add("x", &[here, unnamed], cluster).expect("valid");
            assert_eq!(mapped(&mappings, "x").as_deref(), Some(result));
        }
    }

    #[test]
    fn weights_decide_the_shares() {
        let mut mappings = Mappings::default();
        let added = mappings.add(
            "a.*",
            &[to("b.$1", 60), to("c.$1", 10), to("d.$1", 0)],
            None,
        );
        added.expect("valid");
        let mapping = mappings.find(b"a.x").expect("it is mapped");
        assert!(mapping.is_random());
        let mut shares = std::collections::BTreeMap::new();
        for number in 0..100 {
            *shares
                .entry(mapping.map(b"a.x", &mut |_| number))
                .or_insert(0) += 1;
        }
        let found: Vec<(Mapped, i32)> = shares.into_iter().collect();
        let share = |subject: &[u8], share| (Mapped::To(subject.to_vec()), share);
        assert_eq!(
            found,
            [share(b"a.x", 30), share(b"b.x", 60), share(b"c.x", 10)]
        );
    }

    #[test]
    fn a_source_among_its_destinations_drops_the_rest() {
        let mut mappings = Mappings::default();
        mappings.add("a", &[to("a", 1)], None).expect("valid");
        let mapping = mappings.find(b"a").expect("it is mapped");
        assert_eq!(mapping.map(b"a", &mut |_| 0), Mapped::To(b"a".to_vec()));
        assert_eq!(mapping.map(b"a", &mut |_| 1), Mapped::Dropped);
        mappings.add("a", &[to("a", 0)], None).expect("valid");
        assert_eq!(mapped(&mappings, "a").as_deref(), Some("dropped"));
    }

    #[test]
    fn weights_and_names_are_checked() {
        let rejected = |source: &str, destinations: &[Destination<'_>]| {
            let mut mappings = Mappings::default();
            let error = mappings.add(source, destinations, None).expect_err(source);
            assert!(mappings.is_empty());
            error.to_string()
        };
        assert_eq!(
            rejected("a", &[to("b", 101)]),
            "individual weights need to be <= 100"
        );
        assert_eq!(
            rejected("a", &[to("b", 60), to("c", 41)]),
            "total weight needs to be <= 100"
        );
        assert_eq!(
            rejected("a", &[to("b", 1), to("b", 1)]),
            "duplicate entry for \"b\""
        );
        assert_eq!(rejected("a b", &[to("b", 1)]), "invalid subject");
        assert_eq!(rejected("a..b", &[]), "invalid subject");
        // nats-server accepts this, and crashes at the first message.
        assert_eq!(
            rejected("a", &[to("", 1)]),
            "invalid mapping destination: invalid transform"
        );
        let others = Destination {
            cluster: Some("other"),
            ..to("c", 100)
        };
        let mut mappings = Mappings::default();
        assert_eq!(mappings.add("a", &[to("b", 100), others], None), Ok(()));
    }

    #[test]
    fn varying_results_are_recognised() {
        let mut rng = Rng::from_seed(5);
        for _ in 0..500 {
            let mut destinations = Vec::new();
            let mut left = 100;
            for subject in ["b.$1", "c.{{random(2)}}", "a.*"] {
                let weight = u8::try_from(rng.below(left + 1)).expect("at most 100");
                if subject != "a.*" && rng.below(3) > 0 {
                    destinations.push(to(subject, weight));
                    left -= u32::from(weight);
                }
            }
            let mut mappings = Mappings::default();
            mappings.add("a.*", &destinations, None).expect("valid");
            let mapping = mappings.find(b"a.x").expect("it is mapped");
            let results: std::collections::BTreeSet<Mapped> = (0..100)
                .map(|number| mapping.map(b"a.x", &mut |bound| number % bound))
                .collect();
            assert_eq!(mapping.is_random(), results.len() > 1, "{destinations:?}");
        }
    }
}
