//! Why a transform was rejected. The messages match nats-server's configuration errors.

use std::fmt;

/// The reason, and the offending token of the destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransformError {
    pub reason: Reason,
    /// Empty if the error concerns the whole destination.
    pub token: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The subject has an empty token or a `>` that is not last, only one of source and destination
    /// ends in `>`, or the destination contains `*`.
    InvalidSubject,
    /// Whitespace, or an invalid subject.
    InvalidTransform,
    UnusedWildcards,
    UnknownFunction,
    WildcardOutOfRange,
    NotEnoughArguments,
    TooManyArguments,
    InvalidArgument,
    NotForImports,
}

impl TransformError {
    pub(in crate::subject) fn new(reason: Reason, token: impl Into<String>) -> TransformError {
        TransformError {
            reason,
            token: token.into(),
        }
    }

    pub(in crate::subject) fn invalid_subject() -> TransformError {
        TransformError::new(Reason::InvalidSubject, "")
    }
}

impl fmt::Display for TransformError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = match self.reason {
            Reason::InvalidSubject => return f.write_str("invalid subject"),
            Reason::InvalidTransform => "invalid transform",
            Reason::UnusedWildcards => "not using all of the token wildcard(s)",
            Reason::UnknownFunction => "unknown function",
            Reason::WildcardOutOfRange => "wildcard index out of range",
            Reason::NotEnoughArguments => "not enough arguments passed to the function",
            Reason::TooManyArguments => "too many arguments passed to the function",
            Reason::InvalidArgument => "function argument is invalid or in the wrong format",
            Reason::NotForImports => {
                "the only mapping function allowed for import transforms is {{Wildcard()}}"
            }
        };
        write!(f, "invalid mapping destination: {reason}")?;
        if !self.token.is_empty() {
            write!(f, " in {}", self.token)?;
        }
        Ok(())
    }
}

impl std::error::Error for TransformError {}
