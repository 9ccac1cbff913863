//! A stream's subject transforms: one applied before storing a message, and one for republishing.

use super::StreamConfig;
use super::names::{is_valid, overlap};
use crate::errors::{
    ApiError, PEDANTIC, STREAM_INVALID_CONFIG, STREAM_TRANSFORM_INVALID_DESTINATION,
    STREAM_TRANSFORM_INVALID_SOURCE,
};
use crate::json::is_default;
use serde::{Deserialize, Serialize};
use trunkline_base::subject::{Transform, tokens};

/// A subject transform. It has no effect if the destination is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename = "SubjectTransformConfig")]
pub struct SubjectTransform {
    #[serde(rename = "src")]
    pub source: String,
    #[serde(rename = "dest")]
    pub destination: String,
}

impl SubjectTransform {
    /// Returns a filter for the subjects that `subject` can become, if the transform applies to it.
    pub fn result_filter(&self, subject: &str) -> Option<String> {
        let transform = self.compile()?;
        let lowest = transform.apply(subject.as_bytes(), &mut |_| 0)?;
        let highest = transform.apply(subject.as_bytes(), &mut |bound| bound.saturating_sub(1))?;

        // Only the random tokens differ.
        let pairs = tokens(&lowest).zip(tokens(&highest));
        let filter: Vec<&[u8]> = pairs
            .map(|(low, high)| if low == high { low } else { b"*" })
            .collect();
        String::from_utf8(filter.join(&b'.')).ok()
    }

    /// Whether different subjects certainly stay different.
    pub fn is_reversible(&self) -> bool {
        self.compile()
            .is_some_and(|transform| transform.reverse().is_some())
    }

    /// Returns `None` if the transform has no effect. A stream's `Rewrites::new` follows the same
    /// rule when it compiles the transform that is applied to messages.
    fn compile(&self) -> Option<Transform> {
        if self.destination.is_empty() {
            return None;
        }
        Transform::compile(&self.source, &self.destination).ok()
    }
}

/// Where stored messages are republished. An empty destination disables republishing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename = "RePublish")]
pub struct Republish {
    #[serde(rename = "src", skip_serializing_if = "is_default")]
    pub source: String,
    #[serde(rename = "dest")]
    pub destination: String,
    #[serde(skip_serializing_if = "is_default")]
    pub headers_only: bool,
}

/// Validates the subject transform and the republish settings, and fills in their defaults. The
/// stream's subjects must already be filled in.
pub(super) fn check(config: &mut StreamConfig) -> Result<(), ApiError> {
    if let Some(transform) = &config.subject_transform {
        check_transform(transform)?;
    }
    check_republish(config)
}

fn check_transform(transform: &SubjectTransform) -> Result<(), ApiError> {
    let source = &transform.source;
    if !source.is_empty() && !is_valid(source) {
        let text = format_args!("invalid subject {source}");
        return Err(STREAM_TRANSFORM_INVALID_SOURCE.with(text));
    }
    if !transform.destination.is_empty() {
        Transform::compile_mapping(source, &transform.destination)
            .map_err(|error| STREAM_TRANSFORM_INVALID_DESTINATION.with(error))?;
    }
    Ok(())
}

fn check_republish(config: &mut StreamConfig) -> Result<(), ApiError> {
    let Some(republish) = &mut config.republish else {
        return Ok(());
    };
    let source = &mut republish.source;
    let destination = &mut republish.destination;

    if source.is_empty() {
        if config.pedantic {
            return Err(PEDANTIC.with("republish source can not be empty"));
        }
        ">".clone_into(source);
    }

    // Republishing from `>` to `>` means using the transformed subject, provided that the transform
    // applies to all of the stream's messages.
    if source == ">"
        && destination == ">"
        && let Some(transform) = &config.subject_transform
        && config.subjects == [&*transform.source]
    {
        if config.pedantic {
            return Err(PEDANTIC.with("implicit republish based on subject transform"));
        }
        source.clone_from(&transform.destination);
        destination.clone_from(&transform.destination);
    }

    let reject = |text: &str| Err(STREAM_INVALID_CONFIG.with(text));
    let mut subjects = config.subjects.iter();
    if subjects.any(|subject| overlap(destination, subject)) {
        return reject("stream configuration for republish destination forms a cycle");
    }
    if !destination.is_empty() && Transform::compile_mapping(source, destination).is_err() {
        return reject(&format!(
            "stream configuration for republish with transform from '{source}' to \
             '{destination}' not valid"
        ));
    }
    Ok(())
}
