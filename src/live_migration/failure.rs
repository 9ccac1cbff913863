//! Why a step has failed, and whether another attempt can succeed.

use std::fmt;
use trunkline_api::errors::{self, ApiError};

pub(crate) type Result<T> = std::result::Result<T, Failure>;

#[derive(Clone, Debug)]
pub(crate) struct Failure {
    /// Such as a lost connection or an election.
    pub(crate) is_passing: bool,
    /// Something stands in the way, which the command has named. That is exit code 1.
    pub(crate) is_obstacle: bool,
    /// The `err_code` of the API, a status, or 0.
    code: u16,
    text: String,
}

const NO_RESPONDERS: u16 = 503;
/// Errors that a cluster gives while it lacks a leader, a server or time.
const PASSING: [ApiError; 7] = [
    errors::CLUSTER_NOT_AVAILABLE,
    errors::STREAM_GENERAL,
    errors::STREAM_IS_OFFLINE,
    errors::CONSUMER_IS_OFFLINE,
    errors::STREAM_OFFLINE,
    errors::STREAM_TOO_MANY_REQUESTS,
    errors::NOT_ENABLED,
];
/// These begin the text of a passing error whose code has lasting ones too.
const PASSING_TEXTS: [&str; 5] = [
    "no suitable peers for placement, peer offline",
    "restore failed: another session",
    "restore failed: the session",
    "restore failed: a chunk is missing",
    "restore failed: the files",
];

impl Failure {
    pub(crate) fn passing(text: impl fmt::Display) -> Failure {
        Failure {
            is_passing: true,
            ..Failure::lasting(text)
        }
    }

    pub(crate) fn lasting(text: impl fmt::Display) -> Failure {
        Failure {
            is_passing: false,
            is_obstacle: false,
            code: 0,
            text: text.to_string(),
        }
    }

    pub(crate) fn obstacle(text: impl fmt::Display) -> Failure {
        Failure {
            is_obstacle: true,
            ..Failure::lasting(text)
        }
    }

    pub(crate) fn no_responders(subject: &str) -> Failure {
        Failure {
            code: NO_RESPONDERS,
            ..Failure::passing(format!("no responders for {subject}"))
        }
    }

    pub(crate) fn has_no_responders(&self) -> bool {
        self.code == NO_RESPONDERS
    }

    pub(crate) fn of_api(error: &ApiError) -> Failure {
        let code = error.err_code;
        let text = &error.description;
        Failure {
            is_passing: PASSING.iter().any(|it| it.err_code == code)
                || PASSING_TEXTS.iter().any(|it| text.starts_with(it)),
            is_obstacle: false,
            code,
            text: format!("{text} ({code})"),
        }
    }

    pub(crate) fn is(&self, error: &ApiError) -> bool {
        self.code == error.err_code
    }

    /// A disk is full, or a limit of the server or the account is reached.
    pub(crate) fn is_lack_of_room(&self) -> bool {
        self.is(&errors::STORAGE_RESOURCES_EXCEEDED) || self.is(&errors::MEMORY_RESOURCES_EXCEEDED)
    }

    /// Says where it has happened.
    #[must_use]
    pub(crate) fn at(mut self, place: impl fmt::Display) -> Failure {
        self.text = format!("{place}: {}", self.text);
        self
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// `None` in place of the error that says that something is not there.
pub(crate) fn unless_absent<T>(result: Result<T>, absent: &ApiError) -> Result<Option<T>> {
    match result {
        Err(failure) if failure.is(absent) => Ok(None),
        result => result.map(Some),
    }
}
