//! Detects whether a subject leads to another account's JetStream, through a service import or a
//! chain of imports and mappings. *Control path.*
//!
//! Invariant: if there are too many imports to follow, the subject is assumed to lead to another
//! account's JetStream.

use super::Judge;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{Mapped, Pattern, intersection};
use trunkline_routing::account::{Account, ServiceImport};
use trunkline_routing::auth::grants::{is_of_jetstream, is_ordinary};

/// Maximum number of imports that are followed for one subject or pattern.
const CROSSINGS_MAX: usize = 256;

/// An exporting account, and the subject or pattern that a message has there.
type Crossing = (AccountId, Box<[u8]>);

impl Judge<'_> {
    pub(super) fn is_imported_jetstream(&self, subject: &[u8]) -> bool {
        // An account without JetStream may import one as its own, under the same subjects.
        let is_own = is_of_jetstream(subject) && self.may_import_jetstream();
        let is_closed = |there: &[u8]| is_of_jetstream(there) && !(is_own && there == subject);
        self.reaches(subject, crossings_of_subject, is_closed)
    }

    /// Whether an import routes some JetStream subject to a JetStream other than the account's own.
    pub(super) fn imports_jetstream(&self) -> bool {
        let takes_some =
            |it: &&ServiceImport| is_of_jetstream(it.here()) || matches!(it.here()[0], b'*' | b'>');
        let mut imports = self.account.services.iter().filter(takes_some);
        imports.any(|it| it.here() != it.there() || !self.may_import_jetstream())
    }

    /// Whether some subject of a pattern may lead to the JetStream of another account.
    pub(super) fn may_be_imported(&self, pattern: &[u8]) -> bool {
        self.reaches(pattern, crossings_of_pattern, |there| !is_ordinary(there))
    }

    /// Follows the imports from the user's account, visiting each hop once. Returns whether it
    /// reaches a subject for which `is_closed` holds.
    fn reaches(
        &self,
        start: &[u8],
        crossings_of: fn(&Account, &[u8]) -> Vec<Crossing>,
        is_closed: impl Fn(&[u8]) -> bool,
    ) -> bool {
        let mut all = crossings_of(self.account, start);
        let mut followed = 0;
        while let Some((exporter, there)) = all.get(followed) {
            if is_closed(there) || all.len() > CROSSINGS_MAX {
                return true;
            }
            let mut further = Vec::new();
            if let Some(account) = self.accounts.get(*exporter) {
                further = crossings_of(account, there);
                further.extend(
                    mapped_subjects(account, there)
                        .into_iter()
                        .map(|it| (*exporter, it)),
                );
            }
            further.retain(|crossing| !all.contains(crossing));
            all.append(&mut further);
            followed += 1;
        }
        false
    }
}

/// Every subject or pattern that an account's mappings can produce from `subject`.
pub(super) fn mapped_subjects(account: &Account, subject: &[u8]) -> Vec<Box<[u8]>> {
    if Pattern::new(subject).is_some_and(|it| !it.is_literal()) {
        let all = account.model().mappings.iter();
        let overlapping = all.filter(|it| intersection(it.source.as_bytes(), subject).is_some());
        let destinations = overlapping.flat_map(|it| &it.destinations);
        return destinations
            .map(|it| pattern_of(&it.subject).into_bytes().into())
            .collect();
    }
    let Some(mapping) = account.mappings.find(subject) else {
        return Vec::new();
    };
    // Weights are in percent, so 100 draws reach every destination of a weighted mapping.
    let draws = 0..if mapping.is_random() { 100 } else { 1 };
    let mapped = |draw| match mapping.map(subject, &mut |below| draw % below.max(1)) {
        Mapped::To(subject) => Some(subject.into()),
        Mapped::Nowhere => None,
    };
    let mut all: Vec<_> = draws.filter_map(mapped).collect();
    all.dedup();
    all
}

/// A pattern that covers every subject that a transform's destination can produce.
pub(super) fn pattern_of(destination: &str) -> String {
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    let is_fixed = |token: &&str| {
        !token.contains('{')
            && !matches!(*token, "*" | ">")
            && !token.strip_prefix('$').is_some_and(is_number)
    };
    let mut tokens: Vec<&str> = destination.split('.').take_while(is_fixed).collect();
    if tokens.len() < destination.split('.').count() {
        tokens.push(">");
    }
    tokens.join(".")
}

fn crossings_of_subject(account: &Account, subject: &[u8]) -> Vec<Crossing> {
    let mut all = Vec::new();
    account.services.matching(subject, &mut |index, there| {
        let import = account.services.get(index).expect("a matched import exists");
        all.push((import.from, there.into()));
    });
    all
}

/// The imports that `pattern` overlaps. Each hop has its import's whole pattern, which may be
/// broader than what `pattern` leads to.
fn crossings_of_pattern(account: &Account, pattern: &[u8]) -> Vec<Crossing> {
    let imports = account.services.iter();
    imports
        .filter(|import| intersection(import.here(), pattern).is_some())
        .map(|import| (import.from, import.there().into()))
        .collect()
}
