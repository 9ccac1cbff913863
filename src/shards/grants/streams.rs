//! Authorizes requests about a stream and its messages. *Control path.* A *narrowed* grant covers
//! only some subjects of its stream. An *origin* is a stream that a mirror or source copies from.

use super::bodies::{parse_body, parse_optional_body, with_field};
use super::imports::destination_pattern;
use super::{AuthResult, Authorizer, DestinationKind, GrantDecision, NotAllowed, Pass, reject};
use serde::Deserialize;
use serde_json::json;
use trunkline_base::subject::{Pattern, covers, intersection};
use trunkline_configuration::model::AssetKind;
use trunkline_configuration::model::Right::{self, Consume, Manage, Read, Write};
use trunkline_jetstream::api::{
    BackupRequest, Call, InfoRequest, Kind, MessageRequest, PurgeRequest,
};
use trunkline_jetstream::config::{StreamConfig, StreamSource, is_asset_name};
use trunkline_jetstream::errors::BAD_REQUEST;
use trunkline_jetstream::owners::OWNER_KEY;
use trunkline_routing::auth::grants::{is_application_pattern, user_inbox};
use trunkline_routing::auth::{GrantLookupResult, InspectedStream, LookupTarget, Scope};

impl<'a> Authorizer<'a> {
    fn stream(&self, name: &str) -> AuthResult<Option<&'a InspectedStream>> {
        if !is_asset_name(name) {
            return Err(NotAllowed::Reject(BAD_REQUEST));
        }
        Ok(match self.lookup(LookupTarget::Stream(name.to_owned()))? {
            Some(GrantLookupResult::Stream(info)) => Some(info),
            _ => None,
        })
    }

    pub(super) fn is_work_queue(&self, stream: &str) -> AuthResult<bool> {
        Ok(self.stream(stream)?.is_some_and(|info| info.is_work_queue))
    }

    /// Authorizes a stream info request. Subject names count as data, since they are a bucket's
    /// keys.
    pub(super) fn authorize_stream_info(&self, stream: &str, body: &[u8]) -> AuthResult {
        let request: InfoRequest = parse_optional_body(body)?;
        let rights = [Read, Consume, Manage];
        let scope = self.scope(stream, &rights);

        let of_dry_run = request.dry_run.iter().flat_map(|change| change.filters());
        let mut filters = of_dry_run.chain([request.subjects_filter.as_str()]);
        let may_see = filters.all(|filter| filter.is_empty() || scope.covers(filter.as_bytes()));
        self.require(may_see, &rights, stream)
            .map(|()| GrantDecision::Route)
    }

    /// The subjects that get requests may read. A writer of objects may read their metadata.
    fn readable_scope(&self, stream: &str) -> Scope {
        self.scope_with_objects(stream, Read, &["M"])
    }

    /// The scope of a right. In an object store, a writer also has the right on these `parts` of
    /// the subject space: `M` for metadata and `C` for chunks.
    fn scope_with_objects(&self, stream: &str, right: Right, parts: &[&str]) -> Scope {
        let mut scope = self.scope(stream, &[right]);
        if let (AssetKind::ObjectStore, name) = AssetKind::from_stream_name(stream)
            && self.has_unrestricted(stream, Write)
        {
            let patterns = parts.iter().map(|part| format!("$O.{name}.{part}.>"));
            scope.patterns.extend(patterns);
        }
        scope
    }

    pub(super) fn authorize_get_last(&self, call: &Call<'_>, subject: &[u8]) -> AuthResult {
        let scope = self.readable_scope(call.stream);
        let subject_prefix = &subject[..subject.len() - call.rest.len()];
        let mut patterns = scope.patterns.iter().map(String::as_bytes);
        let pattern = if scope.is_unrestricted {
            Some(&b">"[..])
        } else {
            patterns.find(|pattern| covers(pattern, call.rest))
        };
        let pattern = pattern.ok_or_else(|| self.missing_grant(&[Read], call.stream))?;

        let pass = Pass::from_pattern(&[subject_prefix, pattern].concat());
        Ok(GrantDecision::RouteAndCache(pass, None))
    }

    /// Authorizes a get. With a narrowed grant, the request must set exactly one of the fields that
    /// select subjects, and that field must be one that no server ignores.
    /// `stored_reads::filters_of_get` makes the same distinction for `subscribe.deny`.
    pub(super) fn authorize_get(&self, call: &Call<'_>, subject: &[u8], body: &[u8]) -> AuthResult {
        let scope = self.readable_scope(call.stream);
        if scope.is_unrestricted {
            return Ok(GrantDecision::cache_literal(subject, None));
        }

        let request: MessageRequest = parse_body(body)?;
        let is_covered = match (&*request.last, &*request.next, &request.multi_last[..]) {
            (last, "", []) => {
                request.sequence == 0 && request.start_time.is_none() && scope.covers_all([last])
            }
            ("", next, []) => scope.covers_all([next]),
            ("", "", subjects) => {
                call.kind == Kind::DirectGet
                    && scope.covers_all(subjects.iter().map(String::as_str))
            }
            _ => false,
        };
        self.require(is_covered, &[Read], call.stream)
            .map(|()| GrantDecision::Route)
    }

    pub(super) fn authorize_purge(&self, stream: &str, body: &[u8]) -> AuthResult {
        let filter = parse_optional_body::<PurgeRequest>(body)?.filter;
        let scope = self.scope_with_objects(stream, Manage, &["C", "M"]);
        if !scope.covers_all([&*filter]) {
            self.check_manages_all(stream)?;
        }
        Ok(GrantDecision::Route)
    }

    /// Checks that the user manages the whole stream. A narrowed grant suffices if the stream has
    /// no subjects outside of it, and if any mirror, source or transform was added by this user as
    /// the stream's owner.
    pub(super) fn check_manages_all(&self, stream: &str) -> AuthResult<()> {
        let scope = self.scope(stream, &[Manage]);
        let is_covered = |info: &InspectedStream| {
            let covers_subjects = scope.covers_all(info.subjects.iter().map(String::as_str));
            let is_owner = info.owner.as_ref() == Some(&self.grants.user);
            if info.has_other_subjects {
                is_owner && (covers_subjects || info.subjects.is_empty())
            } else {
                covers_subjects
            }
        };
        let can_manage = scope.is_unrestricted
            || !scope.is_empty() && self.stream(stream)?.is_none_or(is_covered);
        self.require(can_manage, &[Manage], stream)
    }

    /// To silence a stream's alerts, a user must manage all of that stream. A deleted stream may
    /// have had any subjects, so a narrowed grant does not cover it.
    pub(super) fn authorize_silence(&self, subject: &[u8], body: &[u8]) -> AuthResult {
        self.authorize_publish(subject)?;
        let StreamSelector { stream } = parse_optional_body(body)?;
        // The service itself rejects a request without a stream.
        if !stream.is_empty() {
            self.check_manages_all(&stream)?;
            let is_known =
                self.has_unrestricted(&stream, Manage) || self.stream(&stream)?.is_some();
            self.require(is_known, &[Manage], &stream)?;
        }
        Ok(GrantDecision::Route)
    }

    /// A stream's history names all its subjects and consumers, so a narrowed grant does not cover
    /// it. No grant covers the history of the whole account.
    pub(super) fn authorize_history(&self, subject: &[u8], body: &[u8]) -> AuthResult {
        self.authorize_publish(subject)?;
        let StreamSelector { stream } = parse_optional_body(body)?;
        if stream.is_empty() {
            return Err(reject("a user with grants must name a stream"));
        }
        let is_covered = self.scope(&stream, &[Read, Manage]).is_unrestricted;
        self.require(is_covered, &[Read, Manage], &stream)?;
        Ok(GrantDecision::Route)
    }

    pub(super) fn check_backup(&self, stream: &str) -> AuthResult<()> {
        self.require_unrestricted(stream, Manage)?;
        self.require_unrestricted(stream, Read)
    }

    pub(super) fn authorize_backup(&self, stream: &str, body: &[u8]) -> AuthResult {
        self.check_backup(stream)?;
        let deliver_subject = parse_body::<BackupRequest>(body)?.deliver_subject;
        let target = deliver_subject.as_bytes();
        self.check_destination(DestinationKind::Reply, "deliver_subject", target)?;

        let Some(inbox) = user_inbox(self.grants).qualified(target) else {
            return Ok(GrantDecision::Route);
        };
        let inbox = String::from_utf8_lossy(&inbox).into();
        let body = with_field(body, "deliver_subject", inbox);
        Ok(GrantDecision::Rewrite(body))
    }

    /// Authorizes a stream create or update. The configuration must not give access to data that
    /// the user cannot reach.
    pub(super) fn authorize_stream_config(&self, stream: &str, body: &[u8]) -> AuthResult {
        let mut config: StreamConfig = parse_body(body)?;
        self.check_manages_all(stream)?;

        // A stream without subjects or origins has its name as its subject.
        let has_origin = config.mirror.is_some() || !config.sources.is_empty();
        if config.subjects.is_empty() && !has_origin {
            self.check_stream_subject(stream, stream)?;
        }
        for subject in &config.subjects {
            self.check_stream_subject(stream, subject)?;
        }

        // Deliveries carry the transformed subject, so check that too.
        let origin_transforms = config
            .origins()
            .flat_map(|origin| &origin.subject_transforms);
        for transform in origin_transforms.chain(&config.subject_transform) {
            if !transform.destination.is_empty() && transform.destination != transform.source {
                self.check_stream_subject(stream, &destination_pattern(&transform.destination))?;
            }
        }

        for source in &config.sources {
            self.check_origin(source)?;
        }
        if let Some(mirror) = &config.mirror {
            self.check_origin(mirror)?;
            // A mirror answers direct gets for its origin, including those of other users.
            self.require_unrestricted(&mirror.name, Manage)?;
        }
        if let Some(republish) = &config.republish
            && !republish.destination.is_empty()
        {
            self.require_unrestricted(stream, Read)?;
            let pattern = destination_pattern(&republish.destination);
            self.check_destination(DestinationKind::Pattern, "republish", pattern.as_bytes())?;
        }

        // Unless the user manages its origin, a source lasts only as long as the user's grant.
        let manages_sources = config
            .sources
            .iter()
            .all(|source| self.has_unrestricted(&source.name, Manage));
        // A narrowed grant only covers a stream with other subjects if its user is the owner, so
        // such a user must not be able to choose the owner.
        let has_other_subjects = has_origin || config.subject_transform.is_some();
        let has_narrowed_grant = !self.has_unrestricted(stream, Manage);
        let needs_owner = !manages_sources || has_other_subjects && has_narrowed_grant;

        let metadata = &mut config.metadata;
        if needs_owner && self.has_local_jetstream() {
            metadata.insert(OWNER_KEY.to_owned(), self.grants.user.clone());
        } else if has_narrowed_grant && metadata.contains_key(OWNER_KEY) {
            metadata.remove(OWNER_KEY);
        } else {
            return Ok(GrantDecision::Route);
        }
        let body = with_field(body, "metadata", json!(metadata));
        Ok(GrantDecision::Rewrite(body))
    }

    /// Checks a stream's subject as if it were a subscription, since the stream receives the same
    /// messages.
    fn check_stream_subject(&self, stream: &str, subject: &str) -> AuthResult<()> {
        let bytes = subject.as_bytes();
        let in_namespace = match AssetKind::from_stream_name(stream) {
            (AssetKind::Stream, _) => is_application_pattern(bytes),
            (AssetKind::Bucket, name) => subject.starts_with(&format!("$KV.{name}.")),
            (AssetKind::ObjectStore, name) => subject.starts_with(&format!("$O.{name}.")),
        };
        let is_denied = |entry: &String| {
            let denied = entry.split(' ').next().unwrap_or_default();
            Pattern::new(bytes).is_some() && intersection(denied.as_bytes(), bytes).is_some()
        };
        let denied = &self.permissions.definition().subscribe.deny;
        if !in_namespace || denied.iter().any(is_denied) {
            return Err(reject(format_args!(
                "a stream of this user cannot have the subject {subject:?}"
            )));
        }

        let is_covered = self.scope(stream, &[Manage]).covers(bytes);
        self.require(is_covered, &[Manage], stream)
    }

    fn check_origin(&self, origin: &StreamSource) -> AuthResult<()> {
        let name = &origin.name;
        if origin.external.is_some() || origin.consumer.is_some() {
            return Err(reject(format_args!(
                "with grants, the origin {name:?} can have neither external nor consumer"
            )));
        }

        let filter = Some(&*origin.filter_subject).filter(|filter| !filter.is_empty());
        let is_covered = |right| {
            let transforms = origin.subject_transforms.iter();
            let sources = transforms.map(|transform| &*transform.source);
            self.scope(name, &[right])
                .covers_all(filter.into_iter().chain(sources))
        };
        self.require(is_covered(Read), &[Read], name)?;

        // Copying a message removes it from a work queue. An origin that is created later may be a
        // work queue, and then makes this check itself, but only if its server knows the user.
        let is_checked_later = self.is_configured_user
            && self.has_local_jetstream()
            && !self.has_unrestricted(name, Manage);
        let may_copy = is_covered(Consume)
            || self
                .stream(name)?
                .map_or(is_checked_later, |info| !info.is_work_queue);
        self.require(may_copy, &[Consume], name)
    }
}

/// The part of a request to `$TRUNKLINE` that decides which grant it needs.
#[derive(Default, Deserialize)]
#[serde(default)]
struct StreamSelector {
    stream: String,
}
