//! A stream's *origins*: the stream that it mirrors, or its sources. *Control path.*
//!
//! Origins that would form a cycle within an account are rejected. Within one account,
//! `mirror_direct` follows the origin's `allow_direct`.

use super::names::{is_asset_name, is_valid, overlap};
use super::{StreamConfig, SubjectTransform};
use crate::errors::{self, ApiError, STREAM_INVALID_CONFIG};
use crate::json::{Nanos, OffsetTime, is_default};
use crate::patterns;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};
use trunkline_base::go_text::go_quote;
use trunkline_base::subject::{Transform, covers, is_pedantic_publish};
use trunkline_protocols::events::server_hash;

/// The configuration of an origin, a stream from which messages are copied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StreamSource {
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub opt_start_seq: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub opt_start_time: Option<OffsetTime>,
    #[serde(skip_serializing_if = "is_default")]
    pub filter_subject: String,
    /// The source pattern of each transform also acts as a filter.
    #[serde(skip_serializing_if = "is_default")]
    pub subject_transforms: Vec<SubjectTransform>,
    #[serde(skip_serializing_if = "is_default")]
    pub external: Option<External>,
    #[serde(skip_serializing_if = "is_default")]
    pub consumer: Option<SourceConsumer>,
}

/// The subject prefixes for reaching an origin in another account or domain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename = "ExternalStream")]
pub struct External {
    /// Replaces `$JS.API`.
    pub api: String,
    /// The prefix of the deliver subject.
    pub deliver: String,
}

/// A durable consumer that the user has created on the origin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename = "StreamConsumerSource")]
pub struct SourceConsumer {
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub deliver_subject: String,
}

/// The error for each kind of mistake. Mirrors and sources report the same mistakes with different
/// codes.
struct OriginErrors {
    name: ApiError,
    consumer: ApiError,
    multiple_filters: ApiError,
    filter: ApiError,
    destination: ApiError,
    overlap: ApiError,
    /// Whether two filters conflict.
    conflicts: fn(&str, &str) -> bool,
}

const MIRROR_ERRORS: OriginErrors = OriginErrors {
    name: errors::MIRROR_INVALID_STREAM_NAME,
    consumer: errors::MIRROR_CONSUMER_INVALID,
    multiple_filters: errors::MIRROR_MULTIPLE_FILTERS,
    filter: errors::MIRROR_INVALID_FILTER,
    destination: errors::MIRROR_INVALID_DESTINATION,
    overlap: errors::MIRROR_OVERLAPPING_FILTERS,
    conflicts: overlap,
};

const SOURCE_ERRORS: OriginErrors = OriginErrors {
    name: errors::SOURCE_INVALID_STREAM_NAME,
    consumer: errors::SOURCE_CONSUMER_INVALID,
    multiple_filters: errors::SOURCE_MULTIPLE_FILTERS,
    filter: errors::SOURCE_INVALID_FILTER,
    destination: errors::SOURCE_INVALID_DESTINATION,
    overlap: errors::SOURCE_OVERLAPPING_FILTERS,
    conflicts: |one, other| covers(other.as_bytes(), one.as_bytes()),
};

/// Limits on the sources of a stream, and on the transforms of a source, which are compared
/// pairwise. nats-server limits neither.
const SOURCES_MAX: usize = 10_000;
const TRANSFORMS_MAX: usize = 256;

const DEFAULT_API_PREFIX: &str = "$JS.API";

impl StreamSource {
    /// Returns the origin's name, qualified by hashes of its API prefix and consumer name if it has
    /// them.
    pub fn label(&self) -> String {
        let mut label = self.qualified_name();
        if let Some(consumer) = &self.consumer {
            label += &format!(":C={}", server_hash(&consumer.name));
        }
        label
    }

    fn qualified_name(&self) -> String {
        match &self.external {
            Some(external) => format!("{}:{}", self.name, server_hash(&external.api)),
            None => self.name.clone(),
        }
    }

    /// Returns the filters and the destinations as two space-separated words. Within a word,
    /// several subjects are separated by form feeds.
    pub fn filter_key(&self) -> String {
        let or_all = |subject: &str| match subject {
            "" => ">".to_owned(),
            subject => subject.to_owned(),
        };
        if self.subject_transforms.is_empty() {
            return format!("{} >", or_all(&self.filter_subject));
        }
        let transforms = self.subject_transforms.iter();
        let (filters, destinations): (Vec<_>, Vec<_>) = transforms
            .map(|rule| (or_all(&rule.source), or_all(&rule.destination)))
            .unzip();
        format!("{} {}", filters.join("\u{c}"), destinations.join("\u{c}"))
    }

    /// Returns the key that identifies this source within its stream, in nats-server's format.
    pub fn key(&self) -> String {
        format!("{} {}", self.label(), self.filter_key())
    }

    /// Returns the subject for sending an API request to the origin's JetStream.
    pub fn api_subject(&self, request: &str) -> String {
        let prefix = self
            .external
            .as_ref()
            .map(|external| external.api.trim_end_matches('.'))
            .filter(|prefix| !prefix.is_empty())
            .unwrap_or(DEFAULT_API_PREFIX);
        format!("{prefix}.{request}")
    }

    fn check(&self, origin_errors: OriginErrors) -> Result<(), ApiError> {
        if !is_asset_name(&self.name) {
            return Err(origin_errors.name);
        }

        let has_start = self.opt_start_seq > 0 || self.opt_start_time.is_some();
        let has_filter = !self.filter_subject.is_empty();
        if let Some(consumer) = &self.consumer
            && (!is_asset_name(&consumer.name)
                || !is_literal(&consumer.deliver_subject)
                || has_start
                || has_filter)
        {
            return Err(origin_errors.consumer);
        }

        let transforms = &self.subject_transforms;
        if has_filter && !transforms.is_empty() {
            return Err(origin_errors.multiple_filters);
        }
        if transforms.len() > TRANSFORMS_MAX {
            return Err(patterns::unsupported_error(
                "more than 256 transforms in a source",
            ));
        }
        patterns::check_size(transforms.iter().map(|rule| &*rule.source))?;

        for SubjectTransform {
            source,
            destination,
        } in transforms
        {
            if !source.is_empty() && !is_valid(source) {
                return Err(origin_errors
                    .filter
                    .with(format_args!("invalid subject {source}")));
            }
            if !destination.is_empty() {
                Transform::compile_mapping(source, destination)
                    .map_err(|error| origin_errors.destination.with(error))?;
            }
        }

        let filters = || transforms.iter().map(|rule| &*rule.source).enumerate();
        let has_conflict = |(index, filter): (usize, &str)| {
            filters().any(|(at, other)| at != index && (origin_errors.conflicts)(filter, other))
        };
        if filters().any(has_conflict) {
            Err(origin_errors.overlap)
        } else {
            Ok(())
        }
    }
}

impl StreamConfig {
    /// Iterates over the mirrored stream or the sources.
    pub fn origins(&self) -> impl Iterator<Item = &StreamSource> + Clone {
        self.mirror.as_deref().into_iter().chain(&self.sources)
    }

    /// Whether the configurations are equal, including the time zones of their start times.
    pub fn eq_with_time_zones(&self, other: &StreamConfig) -> bool {
        let zone = |it: &StreamSource| it.opt_start_time.map(OffsetTime::offset_minutes);
        self == other && self.origins().map(zone).eq(other.origins().map(zone))
    }

    /// Whether the stream mirrors one of the same name, in another account or domain.
    pub fn has_name_of_origin(&self) -> bool {
        self.mirror
            .as_ref()
            .is_some_and(|origin| origin.name == self.name)
    }

    pub fn has_origins(&self) -> bool {
        self.mirror.is_some() || !self.sources.is_empty()
    }
}

fn is_literal(subject: &str) -> bool {
    is_valid(subject) && is_pedantic_publish(subject.as_bytes())
}

/// Runs the checks that do not depend on other streams.
pub(super) fn check(config: &StreamConfig) -> Result<(), ApiError> {
    if let Some(mirror) = &config.mirror {
        check_mirror(config)?;
        mirror.check(MIRROR_ERRORS)?;
    }

    if !config.sources.is_empty() && config.allow_msg_schedules {
        return Err(errors::SOURCE_WITH_SCHEDULES);
    }
    if config.sources.len() > SOURCES_MAX {
        return Err(patterns::unsupported_error("more than 10000 sources"));
    }

    let mut keys = BTreeSet::new();
    let mut consumers = BTreeSet::new();
    for source in &config.sources {
        if !keys.insert(source.key()) {
            return Err(errors::SOURCE_DUPLICATE);
        }
        source.check(SOURCE_ERRORS)?;
        if let Some(consumer) = &source.consumer
            && !consumers.insert((source.qualified_name(), &consumer.name))
        {
            return Err(errors::SOURCE_CONSUMER_DUPLICATE);
        }
    }

    let externals = || {
        config
            .origins()
            .filter_map(|origin| origin.external.as_ref())
    };
    let is_invalid = |prefix: &str| !prefix.is_empty() && !is_literal(prefix);
    if let Some(invalid) = externals().find(|external| is_invalid(&external.deliver)) {
        return Err(errors::EXTERNAL_DELIVER_INVALID.with(&invalid.deliver));
    }
    for External { api, .. } in externals() {
        if is_invalid(api) {
            return Err(STREAM_INVALID_CONFIG.with(format_args!(
                "stream external api prefix {} must be a valid subject without wildcards",
                go_quote(api)
            )));
        }
        if api == DEFAULT_API_PREFIX {
            return Err(errors::EXTERNAL_API_OVERLAP.with_both(api, DEFAULT_API_PREFIX));
        }
    }
    Ok(())
}

fn check_mirror(config: &StreamConfig) -> Result<(), ApiError> {
    let has_markers = config.subject_delete_marker_ttl > Nanos::ZERO;
    let violations = [
        (config.first_seq > 0, errors::MIRROR_WITH_FIRST_SEQ),
        (!config.subjects.is_empty(), errors::MIRROR_WITH_SUBJECTS),
        (!config.sources.is_empty(), errors::MIRROR_WITH_SOURCES),
        (config.allow_msg_counter, errors::MIRROR_WITH_COUNTERS),
        (config.allow_atomic, errors::MIRROR_WITH_ATOMIC_PUBLISH),
        (config.allow_batched, errors::MIRROR_WITH_BATCH_PUBLISH),
        (config.allow_msg_schedules, errors::MIRROR_WITH_SCHEDULES),
        (
            has_markers,
            STREAM_INVALID_CONFIG.with("subject delete markers forbidden on mirrors"),
        ),
    ];
    let first = violations.into_iter().find(|(is_violated, _)| *is_violated);
    first.map_or(Ok(()), |(_, error)| Err(error))
}

/// Checks a validated configuration against the other streams of its account, which `find` looks up
/// by name. A mirror inherits `mirror_direct` from its origin. If the request was `pedantic`, a
/// mismatch is an error instead.
pub fn check_origins<'a>(
    config: &mut StreamConfig,
    pedantic: bool,
    find: impl Fn(&str) -> Option<&'a StreamConfig>,
) -> Result<(), ApiError> {
    let local_origin_configs = || {
        let local_origins = config.origins().filter(|origin| origin.external.is_none());
        local_origins.filter_map(|origin| find(&origin.name))
    };

    let max_msg_size = config.max_msg_size;
    if max_msg_size > 0 && local_origin_configs().any(|origin| origin.max_msg_size > max_msg_size) {
        return Err(match config.mirror {
            Some(_) => errors::MIRROR_MAX_MESSAGE_SIZE,
            None => errors::SOURCE_MAX_MESSAGE_SIZE,
        });
    }

    let externals = config
        .origins()
        .filter_map(|origin| origin.external.as_ref());
    let prefixes: BTreeSet<&str> = externals.map(|external| &*external.deliver).collect();
    for prefix in prefixes.into_iter().filter(|prefix| !prefix.is_empty()) {
        // Only a pattern that ends in `>` can match its own subjects with a prefix added.
        let subjects = local_origin_configs().flat_map(|origin| &origin.subjects);
        for subject in subjects {
            if subject.ends_with('>') && overlap(subject, &format!("{prefix}.{subject}")) {
                return Err(errors::EXTERNAL_DELIVER_OVERLAP.with_both(prefix, subject));
            }
        }
    }

    if has_cycle(config, &find) {
        return Err(STREAM_INVALID_CONFIG.with("detected cycle"));
    }

    // A mirror inherits direct access from its origin.
    let first_origin = local_origin_configs().next();
    if config.mirror.is_some()
        && let Some(origin) = first_origin
    {
        let allows_direct = origin.allow_direct;
        if pedantic && config.mirror_direct != allows_direct {
            let text = "origin stream has direct get set, mirror has it disabled";
            return Err(errors::PEDANTIC.with(text));
        }
        config.mirror_direct = allows_direct;
    }
    Ok(())
}

/// Whether messages could flow back into a stream. Two streams may source each other if their
/// filters exclude their own subjects. As in nats-server, a second path to an already visited
/// origin also counts as a cycle, because its messages would be copied twice.
fn has_cycle<'a: 'b, 'b>(
    config: &'b StreamConfig,
    find: &impl Fn(&str) -> Option<&'a StreamConfig>,
) -> bool {
    let mut queue = VecDeque::from([config]);
    let mut queued = BTreeSet::from([&*config.name]);
    let mut visited = BTreeSet::new();

    while let Some(stream) = queue.pop_front() {
        visited.insert(&*stream.name);
        for origin in stream.origins().filter(|origin| origin.external.is_none()) {
            let matches_own_subjects = |filter: &str| {
                filter.is_empty()
                    || stream
                        .subjects
                        .iter()
                        .any(|subject| overlap(subject, filter))
            };
            let transforms = &origin.subject_transforms;
            let is_circular = stream.mirror.is_some()
                || if transforms.is_empty() {
                    matches_own_subjects(&origin.filter_subject)
                } else {
                    transforms
                        .iter()
                        .any(|rule| matches_own_subjects(&rule.source))
                };
            if visited.contains(&*origin.name) && is_circular {
                return true;
            }

            if queued.insert(&origin.name) {
                queue.extend(find(&origin.name));
            }
        }
    }
    false
}
