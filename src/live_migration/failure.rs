//! The migration's error type, which also says whether a retry can succeed.

use std::fmt;
use trunkline_api::errors::{self, ApiError};

pub(crate) type Result<T> = std::result::Result<T, Failure>;

#[derive(Clone, Debug)]
pub(crate) struct Failure {
    /// The failure is transient, such as a lost connection or a leader election.
    pub(crate) is_transient: bool,
    /// A reported condition blocks the migration. Results in exit code 1.
    pub(crate) is_blocker: bool,
    /// The API's `err_code`, a status code, or 0.
    code: u16,
    text: String,
}

const NO_RESPONDERS: u16 = 503;
/// Transient errors, which a cluster returns when it lacks a leader or a server, or is overloaded.
const TRANSIENT_ERRORS: [ApiError; 7] = [
    errors::CLUSTER_NOT_AVAILABLE,
    errors::STREAM_GENERAL,
    errors::STREAM_IS_OFFLINE,
    errors::CONSUMER_IS_OFFLINE,
    errors::STREAM_OFFLINE,
    errors::STREAM_TOO_MANY_REQUESTS,
    errors::NOT_ENABLED,
];
/// Prefixes of transient errors whose API error code is also used for permanent ones.
const TRANSIENT_ERROR_PREFIXES: [&str; 5] = [
    "no suitable peers for placement, peer offline",
    "restore failed: another session",
    "restore failed: the session",
    "restore failed: a chunk is missing",
    "restore failed: the files",
];

impl Failure {
    pub(crate) fn transient(text: impl fmt::Display) -> Failure {
        Failure {
            is_transient: true,
            ..Failure::permanent(text)
        }
    }

    pub(crate) fn permanent(text: impl fmt::Display) -> Failure {
        Failure {
            is_transient: false,
            is_blocker: false,
            code: 0,
            text: text.to_string(),
        }
    }

    pub(crate) fn blocker(text: impl fmt::Display) -> Failure {
        Failure {
            is_blocker: true,
            ..Failure::permanent(text)
        }
    }

    pub(crate) fn no_responders(subject: &str) -> Failure {
        Failure {
            code: NO_RESPONDERS,
            ..Failure::transient(format!("no responders for {subject}"))
        }
    }

    pub(crate) fn has_no_responders(&self) -> bool {
        self.code == NO_RESPONDERS
    }

    pub(crate) fn from_api(error: &ApiError) -> Failure {
        let code = error.err_code;
        let text = &error.description;
        Failure {
            is_transient: TRANSIENT_ERRORS.iter().any(|error| error.err_code == code)
                || TRANSIENT_ERROR_PREFIXES
                    .iter()
                    .any(|prefix| text.starts_with(prefix)),
            is_blocker: false,
            code,
            text: format!("{text} ({code})"),
        }
    }

    pub(crate) fn is_api_error(&self, error: &ApiError) -> bool {
        self.code == error.err_code
    }

    /// A disk is full, or a limit of the server or the account is reached.
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.is_api_error(&errors::STORAGE_RESOURCES_EXCEEDED)
            || self.is_api_error(&errors::MEMORY_RESOURCES_EXCEEDED)
    }

    /// Prefixes the message with context.
    #[must_use]
    pub(crate) fn context(mut self, prefix: impl fmt::Display) -> Failure {
        self.text = format!("{prefix}: {}", self.text);
        self
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Maps the not-found error `not_found` to `None`.
pub(crate) fn none_if_not_found<T>(result: Result<T>, not_found: &ApiError) -> Result<Option<T>> {
    match result {
        Err(failure) if failure.is_api_error(not_found) => Ok(None),
        result => result.map(Some),
    }
}
