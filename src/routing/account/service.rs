//! Service imports. A message published to an imported subject becomes a request to another
//! account.

use super::export::ExportId;
use super::stream::{no_random, reversed};
use hashbrown::HashMap;
use std::borrow::Cow;
use trunkline_base::budget::price;
use trunkline_base::ids::AccountId;
use trunkline_base::keyed::Keyed;
use trunkline_base::subject::{
    Pattern, Transform, TransformError, matches, numbered, tokens, unnumbered,
};
use trunkline_configuration::model::Import;

/// The service imports of one account.
#[derive(Debug, Default)]
pub struct ServiceImports {
    all: Vec<ServiceImport>,
    /// Imports without wildcards, by subject.
    literals: HashMap<Box<[u8]>, Vec<usize>, Keyed>,
    wildcards: Vec<usize>,
}

/// A compiled service import.
#[derive(Debug)]
pub struct ServiceImport {
    /// The exporting account.
    pub from: AccountId,
    pub export: ExportId,
    /// Whether the requesting client's identity is shared with the exporting account.
    pub share: bool,
    pub allow_trace: bool,
    here: Box<[u8]>,
    there: Box<[u8]>,
    names: Names,
}

/// How a subject in the importing account maps to one in the exporting account.
#[derive(Debug)]
enum Names {
    Same,
    /// Every match maps to the exporting account's one literal subject.
    Literal,
    Changed(Transform),
}

impl ServiceImports {
    pub(super) fn add(&mut self, import: ServiceImport) {
        let index = self.all.len();
        if Pattern::new(&import.here).is_some_and(Pattern::is_literal) {
            let here = import.here.clone();
            self.literals.entry(here).or_default().push(index);
        } else {
            self.wildcards.push(index);
        }
        self.all.push(import);
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Whether there is an import with exactly this subject.
    pub(super) fn has_literal(&self, here: &[u8]) -> bool {
        self.literals.contains_key(here)
    }

    pub fn get(&self, index: usize) -> Option<&ServiceImport> {
        self.all.get(index)
    }

    pub fn iter(&self) -> impl Iterator<Item = &ServiceImport> {
        self.all.iter()
    }

    /// The cost of [`ServiceImports::matching`], in budget steps.
    pub fn price(&self) -> usize {
        self.wildcards.len() * price::NODE
    }

    /// Calls `found` for each import that matches `subject`, with the index of the import and the
    /// subject in the exporting account.
    pub fn matching(&self, subject: &[u8], found: &mut impl FnMut(usize, &[u8])) {
        let literals = self.literals.get(subject).into_iter().flatten();
        let takes = |index: &&usize| matches(&self.all[**index].here, subject);
        for index in literals.chain(self.wildcards.iter().filter(takes)) {
            found(*index, &self.all[*index].subject_there(subject));
        }
    }
}

impl ServiceImport {
    /// Whether the import targets the exporting account's JetStream API, with or without a domain.
    pub fn is_of_jetstream_api(&self) -> bool {
        let rest = self.there.strip_prefix(b"$JS.").unwrap_or_default();
        tokens(rest).take(2).any(|token| token == b"API")
    }

    pub(super) fn compile(
        import: &Import,
        to: Option<&str>,
        share: bool,
        export: ExportId,
    ) -> Result<ServiceImport, TransformError> {
        let here = to.unwrap_or(&import.subject);
        let there = unnumbered(&import.subject);
        let is_literal = Pattern::new(there.as_bytes()).is_some_and(Pattern::is_literal);
        let names = if is_literal {
            Names::Literal
        } else if here == import.subject {
            Names::Same
        } else {
            // As in nats-server, compile a strict transform from the exporter's subject to the
            // importer's, and reverse it. Only the importer's subject may therefore reorder the
            // wildcards.
            let to_here = Transform::compile_strict(&there, &numbered(here))?;
            Names::Changed(reversed(&to_here, here)?)
        };
        Ok(ServiceImport {
            from: import.from,
            export,
            share,
            allow_trace: import.allow_trace,
            here: unnumbered(here).into_bytes().into(),
            there: there.into_bytes().into(),
            names,
        })
    }

    /// Creates an import shared by all accounts. `exporter_pattern` has a wildcard for the
    /// importing account's name.
    pub(super) fn of_all(here: &str, there: &str, share: bool, export: ExportId) -> ServiceImport {
        ServiceImport {
            from: export.account,
            export,
            share,
            allow_trace: false,
            here: here.as_bytes().into(),
            there: there.as_bytes().into(),
            names: Names::Literal,
        }
    }

    /// Creates a server-defined import with the same pattern in both accounts. It shares the
    /// requesting client's identity with the exporter.
    pub(super) fn of_pattern(pattern: &str, export: ExportId) -> ServiceImport {
        ServiceImport {
            names: Names::Same,
            ..ServiceImport::of_all(pattern, pattern, true, export)
        }
    }

    /// The pattern in the importing account.
    pub fn here(&self) -> &[u8] {
        &self.here
    }

    /// The pattern in the exporting account.
    pub fn there(&self) -> &[u8] {
        &self.there
    }

    fn subject_there<'s>(&'s self, subject: &'s [u8]) -> Cow<'s, [u8]> {
        match &self.names {
            Names::Same => subject.into(),
            Names::Literal => (&*self.there).into(),
            Names::Changed(transform) => transform.rewrite(subject, &mut no_random).into(),
        }
    }
}
