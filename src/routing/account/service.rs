//! Service imports. A message published to an imported subject becomes a request to another
//! account.

use super::export::ExportId;
use super::stream::{no_random, reversed};
use hashbrown::HashMap;
use std::borrow::Cow;
use trunkline_base::budget::cost;
use trunkline_base::ids::AccountId;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::subject::{
    Pattern, Transform, TransformError, matches, number_wildcards, tokens, unnumber_wildcards,
};
use trunkline_configuration::model::Import;

/// The service imports of one account.
#[derive(Debug, Default)]
pub struct ServiceImports {
    imports: Vec<ServiceImport>,
    /// Imports without wildcards, by subject.
    literals: HashMap<Box<[u8]>, Vec<usize>, KeyedHasher>,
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
    local_pattern: Box<[u8]>,
    exporter_pattern: Box<[u8]>,
    mapping: SubjectMapping,
}

/// How a subject in the importing account maps to one in the exporting account.
#[derive(Debug)]
enum SubjectMapping {
    Identity,
    /// Every match maps to the exporting account's one literal subject.
    Literal,
    Transformed(Transform),
}

impl ServiceImports {
    pub(super) fn add(&mut self, import: ServiceImport) {
        let index = self.imports.len();
        if Pattern::new(&import.local_pattern).is_some_and(Pattern::is_literal) {
            let local_pattern = import.local_pattern.clone();
            self.literals.entry(local_pattern).or_default().push(index);
        } else {
            self.wildcards.push(index);
        }
        self.imports.push(import);
    }

    pub fn is_empty(&self) -> bool {
        self.imports.is_empty()
    }

    /// Whether there is an import with exactly this subject.
    pub(super) fn has_literal(&self, subject: &[u8]) -> bool {
        self.literals.contains_key(subject)
    }

    pub fn get(&self, index: usize) -> Option<&ServiceImport> {
        self.imports.get(index)
    }

    pub fn iter(&self) -> impl Iterator<Item = &ServiceImport> {
        self.imports.iter()
    }

    /// The cost of [`ServiceImports::for_each_match`], in budget steps.
    pub fn cost(&self) -> usize {
        self.wildcards.len() * cost::NODE
    }

    /// Calls `on_match` for each import that matches `subject`, with the index of the import and
    /// the subject in the exporting account.
    pub fn for_each_match(&self, subject: &[u8], on_match: &mut impl FnMut(usize, &[u8])) {
        let literals = self.literals.get(subject).into_iter().flatten();
        let is_match = |index: &&usize| matches(&self.imports[**index].local_pattern, subject);
        for index in literals.chain(self.wildcards.iter().filter(is_match)) {
            on_match(*index, &self.imports[*index].exporter_subject(subject));
        }
    }
}

impl ServiceImport {
    /// Whether the import targets the exporting account's JetStream API, with or without a domain.
    pub fn is_jetstream_api(&self) -> bool {
        let rest = self
            .exporter_pattern
            .strip_prefix(b"$JS.")
            .unwrap_or_default();
        tokens(rest).take(2).any(|token| token == b"API")
    }

    pub(super) fn compile(
        import: &Import,
        to: Option<&str>,
        share: bool,
        export: ExportId,
    ) -> Result<ServiceImport, TransformError> {
        let local_pattern = to.unwrap_or(&import.subject);
        let exporter_pattern = unnumber_wildcards(&import.subject);
        let is_literal = Pattern::new(exporter_pattern.as_bytes()).is_some_and(Pattern::is_literal);

        let mapping = if is_literal {
            SubjectMapping::Literal
        } else if local_pattern == import.subject {
            SubjectMapping::Identity
        } else {
            // As in nats-server, compile a strict transform from the exporter's subject to the
            // importer's, and reverse it. Only the importer's subject may therefore reorder the
            // wildcards.
            let to_local =
                Transform::compile_strict(&exporter_pattern, &number_wildcards(local_pattern))?;
            SubjectMapping::Transformed(reversed(&to_local, local_pattern)?)
        };

        Ok(ServiceImport {
            from: import.from,
            export,
            share,
            allow_trace: import.allow_trace,
            local_pattern: unnumber_wildcards(local_pattern).into_bytes().into(),
            exporter_pattern: exporter_pattern.into_bytes().into(),
            mapping,
        })
    }

    /// Creates an import shared by all accounts. `exporter_pattern` has a wildcard for the
    /// importing account's name.
    pub(super) fn shared(
        local_pattern: &str,
        exporter_pattern: &str,
        share: bool,
        export: ExportId,
    ) -> ServiceImport {
        ServiceImport {
            from: export.account,
            export,
            share,
            allow_trace: false,
            local_pattern: local_pattern.as_bytes().into(),
            exporter_pattern: exporter_pattern.as_bytes().into(),
            mapping: SubjectMapping::Literal,
        }
    }

    /// Creates a server-defined import with the same pattern in both accounts. It shares the
    /// requesting client's identity with the exporter.
    pub(super) fn from_pattern(pattern: &str, export: ExportId) -> ServiceImport {
        ServiceImport {
            mapping: SubjectMapping::Identity,
            ..ServiceImport::shared(pattern, pattern, true, export)
        }
    }

    /// The pattern in the importing account.
    pub fn local_pattern(&self) -> &[u8] {
        &self.local_pattern
    }

    /// The pattern in the exporting account.
    pub fn exporter_pattern(&self) -> &[u8] {
        &self.exporter_pattern
    }

    fn exporter_subject<'s>(&'s self, subject: &'s [u8]) -> Cow<'s, [u8]> {
        match &self.mapping {
            SubjectMapping::Identity => subject.into(),
            SubjectMapping::Literal => (&*self.exporter_pattern).into(),
            SubjectMapping::Transformed(transform) => {
                transform.rewrite(subject, &mut no_random).into()
            }
        }
    }
}
