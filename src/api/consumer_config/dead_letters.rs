//! A consumer's dead-letter subject. It is a metadata key, so that any client can set it. *Control
//! path.*

use super::{AckPolicy, ConsumerConfig};
use crate::config::StreamConfig;
use crate::config::extensions::Metadata;
use crate::errors::{ApiError, CONSUMER_INVALID_POLICY};
use trunkline_base::subject::{self, Pattern};

pub use crate::config::extensions::DEAD_LETTER_KEY;

/// Maximum length of the subject, so that it fits in any control line.
const SUBJECT_BYTES_MAX: usize = 1024;

/// Returns the subject in the metadata, unvalidated. The value `false` disables dead letters. The
/// comparison ignores case, because Python writes `False`.
pub fn raw_dead_letter_subject(metadata: &Metadata) -> Option<&str> {
    let subject = metadata.get(DEAD_LETTER_KEY)?;
    (!subject.eq_ignore_ascii_case("false")).then_some(subject)
}

/// Returns `None` if no subject is set, or if an earlier release stored an invalid one.
pub fn dead_letter_subject(config: &ConsumerConfig) -> Option<&str> {
    let subject = raw_dead_letter_subject(&config.metadata)?;
    validation_error(subject, config)
        .is_none()
        .then_some(subject)
}

fn validation_error(subject: &str, config: &ConsumerConfig) -> Option<&'static str> {
    let is_word = !subject.contains(|c: char| c.is_whitespace() || c.is_control());
    let is_literal = Pattern::new(subject.as_bytes()).is_some_and(Pattern::is_literal);
    if !is_word || !is_literal || subject.len() > SUBJECT_BYTES_MAX {
        Some("must be a subject without wildcards, of at most 1024 bytes")
    } else if subject.starts_with("$JS.") {
        Some("must not be a subject of JetStream")
    } else if config.ack_policy != AckPolicy::Explicit {
        Some("needs explicit acks")
    } else {
        None
    }
}

pub(super) fn check(config: &ConsumerConfig, stream: &StreamConfig) -> Result<(), ApiError> {
    let Some(dead_letter_subject) = raw_dead_letter_subject(&config.metadata) else {
        return Ok(());
    };
    let matches =
        |pattern: &str| subject::matches(pattern.as_bytes(), dead_letter_subject.as_bytes());
    let is_stored_here = stream.subjects.iter().any(|pattern| matches(pattern));
    let matches_filter = config.filters().next().is_none() || config.filters().any(matches);
    let cycle = (is_stored_here && matches_filter)
        .then_some("forms a cycle: the consumer would get its own dead letters");
    match validation_error(dead_letter_subject, config).or(cycle) {
        Some(reason) => {
            Err(CONSUMER_INVALID_POLICY.with(format_args!("{DEAD_LETTER_KEY} {reason}")))
        }
        None => Ok(()),
    }
}
