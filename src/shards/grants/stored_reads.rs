//! Rejects JetStream requests that could read a stored message whose subject is in the user's
//! `subscribe.deny`. *Control path.*
//!
//! A request is judged by the subjects that it selects, and by those that its stream can hold. A
//! stream may also hold subjects that its configuration does not show: older ones, and those of an
//! origin in another domain or account. They are covered as follows.
//!
//! | request | unknown subjects |
//! |---|---|
//! | a consumer or a pull | the router withholds them, if they go to an inbox |
//! | a get or a backup | a lookup asks whether the stream has any denied subject |
//! | the same in another domain or account | they count as present, because nothing is looked up |
//! | a transform or `republish` | they count as present, because an origin can change later |

use super::bodies::{parse_body, parse_optional_body};
use super::imports::destination_pattern;
use super::{AuthResult, EffectCheck, NotAllowed, PublishAttempt, find_lookup, reject};
use serde::Deserialize;
use std::collections::BTreeSet;
use trunkline_base::subject::{Pattern, covers, intersection};
use trunkline_configuration::model::AssetKind;
use trunkline_jetstream::api::{Call, ConsumerRequest, Kind, MessageRequest};
use trunkline_jetstream::config::{StreamConfig, StreamSource, SubjectTransform, is_asset_name};
use trunkline_routing::auth::{GrantLookupResult, InspectedStream, LookupTarget};

/// Maximum number of streams that are looked up for one request. Further origins count as holding
/// any subject.
const STREAMS_MAX: usize = 64;

/// The start of the default inboxes, and of the usual custom ones.
const INBOX_START: &[u8] = b"_INBOX";

/// The settings through which a stream gets subjects other than its own.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct StreamInputs {
    mirror: Option<StreamSource>,
    sources: Option<Vec<StreamSource>>,
    subject_transform: Option<SubjectTransform>,
}

/// Fills in `added_subjects`, `presumed_subjects` and `origins`.
pub(super) fn inspect_inputs(inputs: &StreamInputs) -> InspectedStream {
    let mut stream = InspectedStream::default();
    let added = &mut stream.added_subjects;
    if let Some(transform) = &inputs.subject_transform {
        added.push(destination_pattern(&transform.destination));
    }

    for origin in inputs.mirror.iter().chain(inputs.sources.iter().flatten()) {
        for transform in renaming_transforms(origin) {
            added.push(destination_pattern(&transform.destination));
        }

        for filter in plain_filters(origin) {
            let filter = if filter.is_empty() { ">" } else { filter };
            if origin.external.is_none() {
                stream
                    .origins
                    .push((origin.name.clone(), filter.to_owned()));
            } else {
                let presumed = narrow(filter, &presumed_subjects(&origin.name));
                stream.presumed_subjects.extend(presumed);
            }
        }
    }
    stream
}

/// The transforms that give an origin's messages other subjects.
fn renaming_transforms(origin: &StreamSource) -> impl Iterator<Item = &SubjectTransform> {
    let transforms = origin.subject_transforms.iter();
    transforms.filter(|transform| !transform.destination.is_empty())
}

/// The filters through which an origin's messages are copied with their own subjects.
fn plain_filters(origin: &StreamSource) -> Vec<&str> {
    if origin.subject_transforms.is_empty() {
        return vec![&origin.filter_subject];
    }
    let transforms = origin.subject_transforms.iter();
    let plain = transforms.filter(|transform| transform.destination.is_empty());
    plain.map(|transform| &*transform.source).collect()
}

/// The subjects of a stream that cannot be looked up.
fn presumed_subjects(stream: &str) -> String {
    match AssetKind::from_stream_name(stream) {
        (AssetKind::Stream, _) => ">".to_owned(),
        // A bucket that mirrors another stores its keys under the other bucket's name.
        (AssetKind::Bucket, _) => "$KV.>".to_owned(),
        (AssetKind::ObjectStore, _) => "$O.>".to_owned(),
    }
}

/// A filter that is empty, or not a pattern, selects everything.
fn as_pattern(filter: &str) -> &str {
    match Pattern::new(filter.as_bytes()) {
        Some(_) => filter,
        None => ">",
    }
}

fn as_patterns<'f>(filters: &[&'f str]) -> Vec<&'f str> {
    if filters.is_empty() {
        return vec![">"];
    }
    Vec::from_iter(filters.iter().map(|filter| as_pattern(filter)))
}

fn is_inbox(subject: &[u8]) -> bool {
    subject.starts_with(INBOX_START)
}

fn may_match_inbox(pattern: &str) -> bool {
    let first_token = pattern.split('.').next().unwrap_or_default();
    is_inbox(pattern.as_bytes()) || matches!(first_token, "*" | ">") && pattern != "*"
}

fn narrow(filter: &str, pattern: &str) -> Option<String> {
    String::from_utf8(intersection(filter.as_bytes(), pattern.as_bytes())?).ok()
}

/// One walk from a stream to the streams that it copies from.
#[derive(Debug, Default)]
struct Walk {
    is_own_jetstream: bool,
    /// Only a pull may rely on cached metadata, because the router checks its deliveries too.
    uses_cache: bool,
    /// Whether something else covers the subjects that are only presumed.
    skips_presumed: bool,
    /// Whether that has made a difference. The verdict then holds for this request only.
    has_skipped: bool,
    /// The streams seen so far, starting with that of the request.
    visited: Vec<Visit>,
}

/// A stream, and the filter through which a walk reached it.
#[derive(Debug, PartialEq, Eq)]
struct Visit {
    stream: String,
    filter: String,
}

impl<'a> EffectCheck<'a> {
    /// Returns `Some` if any request with the same subject is allowed, with the cached metadata
    /// that this rests on.
    pub(super) fn check_reads(
        &self,
        call: &Call<'_>,
        is_own_jetstream: bool,
        attempt: PublishAttempt<'_>,
    ) -> AuthResult<Option<Vec<LookupTarget>>> {
        let stream = call.stream;
        let mut walk = Walk {
            is_own_jetstream,
            ..Walk::default()
        };

        match call.kind {
            Kind::ConsumerNext if is_own_jetstream => return self.check_pull(call, attempt.reply),
            Kind::ConsumerNext if !is_inbox(attempt.reply) => {
                self.check_filters(stream, &[], &mut walk)?;
            }
            Kind::ConsumerCreate | Kind::DurableCreate => {
                let config = parse_body::<ConsumerRequest>(attempt.body)?.config;
                walk.skips_presumed =
                    !config.is_push() || is_inbox(config.deliver_subject.as_bytes());
                self.check_filters(stream, &Vec::from_iter(config.filters()), &mut walk)?;
            }
            Kind::DirectGetLast => {
                let filter = String::from_utf8_lossy(call.rest);
                self.check_get(stream, &[&filter], &mut walk)?;
            }
            Kind::MessageGet | Kind::DirectGet => {
                let request: MessageRequest = parse_optional_body(attempt.body)?;
                let filters = filters_of_get(&request, call.kind);
                self.check_get(stream, &filters, &mut walk)?;
                return Ok((filters.is_empty() && !walk.has_skipped).then(Vec::new));
            }
            Kind::Backup | Kind::Fill => self.check_get(stream, &[], &mut walk)?,
            Kind::StreamCreate | Kind::StreamUpdate => {
                self.check_stream_config(stream, &parse_body(attempt.body)?)?;
            }
            _ => {}
        }
        Ok(None)
    }

    /// Like `check_reads`, for a leaf node's request. The link withholds denied deliveries and
    /// responses, so this checks only the requests whose results do not show their subjects.
    pub(super) fn check_reads_of_link(
        &self,
        call: &Call<'_>,
        attempt: PublishAttempt<'_>,
    ) -> AuthResult<()> {
        let is_filtered = match call.kind {
            Kind::MessageGet | Kind::ConsumerCreate | Kind::DurableCreate | Kind::ConsumerNext => {
                true
            }
            Kind::DirectGet | Kind::DirectGetLast => {
                !parse_optional_body::<MessageRequest>(attempt.body)?.no_headers
            }
            _ => false,
        };
        if is_filtered {
            return Ok(());
        }
        self.check_reads(call, false, attempt).map(drop)
    }

    fn check_get(&self, stream: &str, filters: &[&str], walk: &mut Walk) -> AuthResult<()> {
        walk.skips_presumed = walk.is_own_jetstream;
        self.check_filters(stream, filters, walk)?;
        if walk.visited.is_empty() {
            return Ok(());
        }

        let mut denied = BTreeSet::new();
        for filter in as_patterns(filters) {
            let hidden = self.permissions.hidden_subjects();
            denied.extend(hidden.filter_map(|entry| narrow(filter, entry)));
        }
        let target = LookupTarget::StoredSubject(stream.to_owned(), Vec::from_iter(denied));
        match find_lookup(self.lookups, target)? {
            Some(GrantLookupResult::StoredSubject(Some(pattern))) => {
                self.require_visible(pattern.as_bytes())
            }
            _ => Ok(()),
        }
    }

    fn check_pull(&self, call: &Call<'_>, reply: &[u8]) -> AuthResult<Option<Vec<LookupTarget>>> {
        let consumer = LookupTarget::Consumer(call.stream.to_owned(), call.consumer.to_owned());
        let check = |uses_cache| {
            let mut walk = Walk {
                is_own_jetstream: true,
                uses_cache,
                skips_presumed: is_inbox(reply),
                ..Walk::default()
            };
            if let Some(GrantLookupResult::Consumer(info)) = self.find(consumer.clone(), &walk)? {
                let filters = Vec::from_iter(info.filters.iter().map(String::as_str));
                self.check_filters(call.stream, &filters, &mut walk)?;
            }
            if walk.has_skipped {
                return Ok(None);
            }

            let streams = walk
                .visited
                .into_iter()
                .map(|visit| LookupTarget::Stream(visit.stream));
            Ok(Some(Vec::from_iter(streams.chain([consumer.clone()]))))
        };

        let result = match check(true) {
            // The cached metadata may be stale, so decide again without it.
            Err(NotAllowed::Reject(_)) => check(false),
            result => result,
        };
        match result {
            // JetStream has not answered. The pull can wait for it, as other users' pulls do.
            Err(NotAllowed::Reject(error)) if error.code != 403 => Ok(Some(Vec::new())),
            result => result,
        }
    }

    /// A stream may hold denied subjects, since reading it is checked. But the user must not give
    /// those messages other subjects, or a stream that seems unable to hold them. This needs no
    /// lookup, so the order in which streams are created makes no difference.
    fn check_stream_config(&self, name: &str, config: &StreamConfig) -> AuthResult<()> {
        let mut inputs = config.subjects.clone();
        if inputs.is_empty() && !config.has_origins() {
            inputs.push(name.to_owned());
        }
        if let Some(subject) = inputs.iter().find(|subject| may_match_inbox(subject)) {
            return Err(reject(format_args!(
                "a user with subscribe.deny may not store {subject:?}, which can match an inbox"
            )));
        }

        let presumed = presumed_subjects(name);
        let is_presumed = |pattern: &str| covers(presumed.as_bytes(), pattern.as_bytes());
        for subject in inputs.iter().filter(|subject| !is_presumed(subject)) {
            self.require_visible(subject.as_bytes())?;
        }

        for origin in config.origins() {
            for transform in renaming_transforms(origin) {
                self.require_visible(as_pattern(&transform.source).as_bytes())?;
            }
            for filter in plain_filters(origin).into_iter().map(as_pattern) {
                if !is_presumed(filter) && !is_presumed(&presumed_subjects(&origin.name)) {
                    self.require_visible(filter.as_bytes())?;
                }
                inputs.extend(narrow(filter, &presumed_subjects(&origin.name)));
            }
        }

        let transformed = config.subject_transform.as_ref().map(|rule| &rule.source);
        let republished = config.republish.as_ref().map(|rule| &rule.source);
        for source in transformed.into_iter().chain(republished) {
            for input in &inputs {
                self.check_pattern(as_pattern(source), input)?;
            }
        }
        Ok(())
    }

    /// Checks what filters select from a stream. No filter, or an empty one, selects everything.
    fn check_filters(&self, stream: &str, filters: &[&str], walk: &mut Walk) -> AuthResult<()> {
        for filter in as_patterns(filters) {
            self.check_named(stream, filter, walk)?;
        }
        Ok(())
    }

    fn check_named(&self, name: &str, filter: &str, walk: &mut Walk) -> AuthResult<()> {
        let visit = Visit {
            stream: name.to_owned(),
            filter: filter.to_owned(),
        };
        if self.permissions.hidden_overlap(filter.as_bytes()).is_none()
            || !is_asset_name(name)
            || walk.visited.contains(&visit)
        {
            return Ok(());
        }

        // The stream may hold older messages that its configuration no longer shows.
        self.check_not_wholly_hidden(filter.as_bytes())?;
        if !walk.is_own_jetstream || walk.visited.len() >= STREAMS_MAX {
            return self.check_presumed(filter, &presumed_subjects(name), walk);
        }

        walk.visited.push(visit);
        let found = self.find(LookupTarget::Stream(name.to_owned()), walk)?;
        if let Some(GrantLookupResult::Stream(stream)) = found {
            return self.check_stream(stream, filter, walk);
        }

        // A copy keeps its messages when its origin is deleted.
        if walk.visited[0].stream != name {
            self.check_presumed(filter, &presumed_subjects(name), walk)?;
        }
        Ok(())
    }

    fn check_stream(
        &self,
        stream: &InspectedStream,
        filter: &str,
        walk: &mut Walk,
    ) -> AuthResult<()> {
        for pattern in stream.subjects.iter().chain(&stream.added_subjects) {
            self.check_pattern(filter, pattern)?;
        }
        for pattern in &stream.presumed_subjects {
            self.check_presumed(filter, pattern, walk)?;
        }
        for (origin, origin_filter) in &stream.origins {
            if let Some(filter) = narrow(filter, origin_filter) {
                self.check_named(origin, &filter, walk)?;
            }
        }
        Ok(())
    }

    fn check_presumed(&self, filter: &str, pattern: &str, walk: &mut Walk) -> AuthResult<()> {
        let result = self.check_pattern(filter, pattern);
        if result.is_err() && walk.skips_presumed {
            walk.has_skipped = true;
            return Ok(());
        }
        result
    }

    fn check_pattern(&self, filter: &str, pattern: &str) -> AuthResult<()> {
        match narrow(filter, pattern) {
            Some(selected) => self.require_visible(selected.as_bytes()),
            None => Ok(()),
        }
    }

    fn check_not_wholly_hidden(&self, filter: &[u8]) -> AuthResult<()> {
        let entry = self.permissions.hidden_overlap(filter);
        if entry.is_some_and(|entry| covers(entry.as_bytes(), filter)) {
            return self.require_visible(filter);
        }
        Ok(())
    }

    pub(super) fn require_visible(&self, pattern: &[u8]) -> AuthResult<()> {
        match self.permissions.hidden_overlap(pattern) {
            Some(entry) => Err(reject(format_args!(
                "subscribe.deny has {entry:?}, which this request could read; filter by other subjects"
            ))),
            None => Ok(()),
        }
    }

    fn find(&self, target: LookupTarget, walk: &Walk) -> AuthResult<Option<&'a GrantLookupResult>> {
        if walk.uses_cache
            && let Some((cache, account, now)) = self.cache
            && let Some(cached) = cache.get(account, &target, now)
        {
            return Ok(Some(cached));
        }
        find_lookup(self.lookups, target)
    }
}

/// The subjects that a get selects. Empty if it may select any, or if a server might ignore them.
/// `Authorizer::authorize_get` makes the same distinction for a narrowed grant.
fn filters_of_get(request: &MessageRequest, kind: Kind) -> Vec<&str> {
    match (&*request.last, &*request.next, &request.multi_last[..]) {
        ("", "", subjects) if kind == Kind::DirectGet => {
            subjects.iter().map(String::as_str).collect()
        }
        (last, "", []) if request.sequence == 0 && request.start_time.is_none() => vec![last],
        ("", next, []) => vec![next],
        _ => Vec::new(),
    }
}
