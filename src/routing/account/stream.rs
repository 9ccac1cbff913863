//! Stream imports, which let an account's subscriptions receive messages from another account.

use std::borrow::Cow;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{
    Pattern, Reason, Transform, TransformError, intersection, matches, number_wildcards,
    unnumber_wildcards,
};
use trunkline_configuration::model::Import;

/// A compiled stream import.
#[derive(Debug)]
pub struct StreamImport {
    /// The exporting account.
    pub from: AccountId,
    pub allow_trace: bool,
    /// The pattern in the exporting account.
    exporter_pattern: Box<[u8]>,
    /// The pattern in the importing account.
    local_pattern: Box<[u8]>,
    mapping: SubjectMapping,
}

/// How subjects map between the two accounts.
#[derive(Debug)]
enum SubjectMapping {
    Same,
    /// Each account has a single subject.
    Literal,
    Changed {
        to_local: Transform,
        to_exporter: Transform,
    },
}

impl StreamImport {
    pub(super) fn compile(
        import: &Import,
        to: Option<&str>,
    ) -> Result<StreamImport, TransformError> {
        let exporter_pattern = import.subject.as_str();
        let to = to.unwrap_or(exporter_pattern);
        let is_literal = Pattern::new(exporter_pattern.as_bytes()).is_some_and(Pattern::is_literal);

        let mapping = if to == exporter_pattern {
            SubjectMapping::Same
        } else if is_literal {
            SubjectMapping::Literal
        } else {
            let to_local = Transform::compile_strict(exporter_pattern, &number_wildcards(to))?;
            let to_exporter = reversed(&to_local, to)?;
            SubjectMapping::Changed {
                to_local,
                to_exporter,
            }
        };

        Ok(StreamImport {
            from: import.from,
            allow_trace: import.allow_trace,
            exporter_pattern: exporter_pattern.as_bytes().into(),
            local_pattern: unnumber_wildcards(to).into_bytes().into(),
            mapping,
        })
    }

    /// The pattern in the importing account.
    pub fn local_pattern(&self) -> &[u8] {
        &self.local_pattern
    }

    /// The pattern in the exporting account.
    pub fn exporter_pattern(&self) -> &[u8] {
        &self.exporter_pattern
    }

    /// Translates a subscription to `pattern` into a pattern in the exporting account. Returns
    /// `None` if the subscription does not overlap the import.
    pub fn translate_pattern(&self, pattern: Pattern<'_>) -> Option<Vec<u8>> {
        let overlap = intersection(pattern.as_bytes(), &self.local_pattern)?;
        Some(match &self.mapping {
            SubjectMapping::Same => overlap,
            SubjectMapping::Literal => self.exporter_pattern.to_vec(),
            SubjectMapping::Changed { to_exporter, .. } => {
                to_exporter.rewrite(&overlap, &mut no_random)
            }
        })
    }

    /// Whether the import matches a subject of the exporting account.
    pub fn matches(&self, subject: &[u8]) -> bool {
        matches(&self.exporter_pattern, subject)
    }

    /// Translates a subject from the exporting account to the importing account.
    pub fn local_subject<'s>(&'s self, subject: &'s [u8]) -> Cow<'s, [u8]> {
        match &self.mapping {
            SubjectMapping::Same => subject.into(),
            SubjectMapping::Literal => (&*self.local_pattern).into(),
            SubjectMapping::Changed { to_local, .. } => {
                to_local.rewrite(subject, &mut no_random).into()
            }
        }
    }
}

/// Reverses a transform. Fails if the transform uses a wildcard twice.
pub(super) fn reversed(
    transform: &Transform,
    destination: &str,
) -> Result<Transform, TransformError> {
    transform.reverse().ok_or_else(|| TransformError {
        reason: Reason::UnusedWildcards,
        token: destination.to_owned(),
    })
}

/// A stub random source for transforms. Imports cannot use the functions that need randomness.
pub(super) fn no_random(_: u32) -> u32 {
    0
}
