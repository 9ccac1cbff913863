//! Stream imports, which let an account's subscriptions receive messages from another account.

use std::borrow::Cow;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{
    Pattern, Reason, Transform, TransformError, intersection, matches, numbered, unnumbered,
};
use trunkline_configuration::model::Import;

/// A compiled stream import.
#[derive(Debug)]
pub struct StreamImport {
    /// The exporting account.
    pub from: AccountId,
    pub allow_trace: bool,
    /// The pattern in the exporting account.
    there: Box<[u8]>,
    /// The pattern in the importing account.
    here: Box<[u8]>,
    names: Names,
}

/// How subjects map between the two accounts.
#[derive(Debug)]
enum Names {
    Same,
    /// Each account has a single subject.
    Literal,
    Changed {
        to_here: Transform,
        to_there: Transform,
    },
}

impl StreamImport {
    pub(super) fn compile(
        import: &Import,
        to: Option<&str>,
    ) -> Result<StreamImport, TransformError> {
        let there = import.subject.as_str();
        let to = to.unwrap_or(there);
        let is_literal = Pattern::new(there.as_bytes()).is_some_and(Pattern::is_literal);
        let names = if to == there {
            Names::Same
        } else if is_literal {
            Names::Literal
        } else {
            let to_here = Transform::compile_strict(there, &numbered(to))?;
            let to_there = reversed(&to_here, to)?;
            Names::Changed { to_here, to_there }
        };
        Ok(StreamImport {
            from: import.from,
            allow_trace: import.allow_trace,
            there: there.as_bytes().into(),
            here: unnumbered(to).into_bytes().into(),
            names,
        })
    }

    /// The pattern in the importing account.
    pub fn here(&self) -> &[u8] {
        &self.here
    }

    /// The pattern in the exporting account.
    pub fn there(&self) -> &[u8] {
        &self.there
    }

    /// Translates a subscription to `wanted` into a pattern in the exporting account. Returns
    /// `None` if the subscription does not overlap the import.
    pub fn pattern_there(&self, wanted: Pattern<'_>) -> Option<Vec<u8>> {
        let common = intersection(wanted.as_bytes(), &self.here)?;
        Some(match &self.names {
            Names::Same => common,
            Names::Literal => self.there.to_vec(),
            Names::Changed { to_there, .. } => to_there.rewrite(&common, &mut no_random),
        })
    }

    /// Whether the import matches a subject of the exporting account.
    pub fn takes(&self, subject: &[u8]) -> bool {
        matches(&self.there, subject)
    }

    /// Translates a subject from the exporting account to the importing account.
    pub fn subject_here<'s>(&'s self, subject: &'s [u8]) -> Cow<'s, [u8]> {
        match &self.names {
            Names::Same => subject.into(),
            Names::Literal => (&*self.here).into(),
            Names::Changed { to_here, .. } => to_here.rewrite(subject, &mut no_random).into(),
        }
    }

    /// Whether messages keep their subject when they cross into the importing account.
    pub fn keeps_subjects(&self) -> bool {
        matches!(self.names, Names::Same)
    }
}

/// Reverses a transform. Fails if the transform uses a wildcard twice.
pub(super) fn reversed(transform: &Transform, text: &str) -> Result<Transform, TransformError> {
    transform.reverse().ok_or_else(|| TransformError {
        reason: Reason::UnusedWildcards,
        place: text.to_owned(),
    })
}

/// A stub random source for transforms. Imports cannot use the functions that need randomness.
pub(super) fn no_random(_: u32) -> u32 {
    0
}
