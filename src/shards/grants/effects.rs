//! Applies a user's `publish` and `subscribe` rules to what a message causes beyond its own
//! subject.
//! *Control path.*
//!
//! | a message can | the rule |
//! |---|---|
//! | make a responder publish to its reply subject | [`EffectCheck::allows_reply`] |
//! | make a consumer, stream or backup publish | not to a denied subject, a bucket or the server |
//! | remove or schedule the messages of other subjects | the user may publish to all of those |
//! | republish a dead letter | the user may get and delete it, and publish to its subject |
//! | read stored messages | `stored_reads`: none can have a subject in `subscribe.deny` |
//!
//! Only the last rule applies to a user with grants, for whom `Authorizer` has stricter ones.

use super::bodies::parse_body;
use super::imports::{destination_pattern, imported_request, is_imported_as, mapped_subjects};
use super::{AssetInfoCache, AuthResult, Pass, PublishAttempt, api_prefix, find_lookup, reject};
use serde::Deserialize;
use std::collections::BTreeMap;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{Pattern, intersection, tokens};
use trunkline_jetstream::api::{Call, Kind, RepublishRequest};
use trunkline_jetstream::consumer::config::DEAD_LETTER_KEY;
use trunkline_protocols::protocol::headers;
use trunkline_routing::account::{Account, Accounts};
use trunkline_routing::auth::grants::{INBOX_TOKEN, put_target_stream};
use trunkline_routing::auth::{GrantLookupResult, LookupTarget, Permissions};
use trunkline_routing::services::{api_call, is_server_request};

/// The subjects of JetStream and of its buckets and object stores.
const JETSTREAM_PATTERNS: [&[u8]; 3] = [b"$JS.>", b"$KV.>", b"$O.>"];

#[derive(Clone, Copy, Debug)]
pub struct EffectCheck<'a> {
    pub permissions: &'a Permissions,
    pub account: &'a Account,
    pub accounts: &'a Accounts,
    /// The results of the JetStream lookups made for this message.
    pub lookups: &'a [(LookupTarget, GrantLookupResult)],
    pub cache: Option<(&'a AssetInfoCache, AccountId, MonoTime)>,
}

/// Lets further requests with the same subject skip the check, whatever their bodies.
#[derive(Debug)]
pub struct ReadPass {
    pub pass: Pass,
    /// The cached metadata that the next check will need.
    pub depends_on: Vec<LookupTarget>,
}

/// The settings of a stream, consumer or backup that name a subject to publish to.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Destinations {
    config: Option<Box<Destinations>>,
    deliver_subject: Option<String>,
    metadata: Option<BTreeMap<String, String>>,
    republish: Option<Republish>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Republish {
    dest: String,
}

/// Whether a user has no grants, and `publish` restricts it. Grants have their own rules for reply
/// subjects and headers.
pub fn has_publish_rules(permissions: &Permissions) -> bool {
    permissions.grants().is_none() && permissions.restricts_publishing()
}

/// Whether the body of a JetStream request may name a subject for the server to publish to.
pub fn names_destination(subject: &[u8]) -> bool {
    const CALLS: [&[u8]; 7] = [
        b"CONSUMER.CREATE.",
        b"CONSUMER.DURABLE.CREATE.",
        b"STREAM.CREATE.",
        b"STREAM.UPDATE.",
        b"STREAM.REPUBLISH.",
        b"STREAM.RESTORE.",
        b"STREAM.SNAPSHOT.",
    ];
    api_call(subject).is_some_and(|call| CALLS.iter().any(|start| call.starts_with(start)))
}

/// The key or object that a message to `$JS.<domain>.API.$KV.…` or `….$O.…` writes.
pub fn put_in_domain(subject: &[u8]) -> Option<&[u8]> {
    api_call(subject).filter(|rest| rest.starts_with(b"$KV.") || rest.starts_with(b"$O."))
}

/// The pattern of the bucket or object store that `subject` belongs to.
fn all_keys_beside(subject: &[u8]) -> Vec<u8> {
    let pattern = Vec::from_iter(tokens(subject).take(2).chain([&b">"[..]]));
    pattern.join(&b'.')
}

/// Whether the server acts on some message that matches a pattern.
fn is_for_server(pattern: &[u8]) -> bool {
    let overlaps = |other: &&[u8]| intersection(other, pattern).is_some();
    is_server_request(pattern)
        || JETSTREAM_PATTERNS.iter().any(overlaps)
        || [&b"$SYS.>"[..], b"$TRUNKLINE.>"].iter().any(overlaps)
}

impl<'a> EffectCheck<'a> {
    /// Creates a check with no stream metadata.
    pub fn new(
        permissions: &'a Permissions,
        account: AccountId,
        accounts: &'a Accounts,
    ) -> EffectCheck<'a> {
        EffectCheck {
            permissions,
            account: accounts
                .get(account)
                .expect("a removed account keeps its ID"),
            accounts,
            lookups: &[],
            cache: None,
        }
    }

    /// The approximate cost of a check, in budget steps.
    pub fn cost(&self, attempt: PublishAttempt<'_>) -> usize {
        let is_request = attempt.subject.starts_with(b"$JS.");
        let bytes = attempt.headers.len() + if is_request { attempt.body.len() } else { 0 };
        self.permissions.publish_check_cost()
            + self.permissions.overlap_check_cost()
            + self.account.services.cost()
            + bytes * cost::JSON_BYTE
    }

    /// Checks the headers of a message and, if it is a JetStream request, its body.
    ///
    /// # Errors
    /// If the message is rejected, or must wait for a lookup.
    pub fn check(&self, attempt: PublishAttempt<'_>) -> AuthResult<Option<ReadPass>> {
        let has_publish_rules = has_publish_rules(self.permissions);
        if has_publish_rules {
            self.check_put_in_domain(attempt)?;
            self.check_headers(attempt.subject, attempt.headers)?;
        }

        let imported = match api_call(attempt.subject) {
            Some(_) => None,
            None => imported_request(self.accounts, self.account, attempt.subject),
        };
        let Some(rest) = api_call(imported.as_deref().unwrap_or(attempt.subject)) else {
            return Ok(None);
        };
        let subject = [b"$JS.API.", rest].concat();
        let Some(call) = Call::parse(&subject) else {
            return Ok(None);
        };

        if has_publish_rules && imported.is_none() && names_destination(&subject) {
            match call.kind {
                Kind::Republish => self.check_republish(&call, rest, attempt)?,
                kind => self.check_destinations(kind, attempt.body)?,
            }
        }
        if !self.permissions.hides_stored_subjects() {
            return Ok(None);
        }

        let prefix = attempt.subject.strip_suffix(rest);
        let is_own_jetstream =
            imported.is_none() && prefix == Some(api_prefix(self.account).as_bytes());
        let depends_on = self.check_reads(&call, is_own_jetstream, attempt)?;
        Ok(depends_on.map(|depends_on| ReadPass {
            pass: Pass::Literal(attempt.subject.into()),
            depends_on,
        }))
    }

    /// Checks a leaf node's message to `$JS.`, which cannot wait for a lookup.
    ///
    /// # Errors
    /// If the message is rejected.
    pub fn check_request_of_link(&self, attempt: PublishAttempt<'_>) -> AuthResult<()> {
        self.check_put_in_domain(attempt)?;

        let Some(rest) = api_call(attempt.subject) else {
            return Ok(());
        };
        match Call::parse(&[b"$JS.API.", rest].concat()) {
            Some(call) if call.kind == Kind::Republish => {
                self.check_republish(&call, rest, attempt)
            }
            Some(call) if self.permissions.hides_stored_subjects() => {
                self.check_reads_of_link(&call, attempt)
            }
            _ => Ok(()),
        }
    }

    /// A denied key is also denied under the subject by which another domain's clients write it.
    fn check_put_in_domain(&self, attempt: PublishAttempt<'_>) -> AuthResult<()> {
        let Some(key) = put_in_domain(attempt.subject) else {
            return Ok(());
        };
        let removes_all = headers::iter(attempt.headers)
            .any(|(name, value)| name == b"Nats-Rollup" && value.eq_ignore_ascii_case(b"all"));
        let affected = if removes_all {
            all_keys_beside(key)
        } else {
            key.to_vec()
        };

        if self.permissions.denies_any_publish(&affected) {
            let affected = String::from_utf8_lossy(&affected);
            return Err(reject(format_args!(
                "publish.deny covers {affected:?}, or part of it"
            )));
        }
        Ok(())
    }

    /// Whether the user may direct responses to all subjects of a pattern. It may if it can publish
    /// there itself, or if they are ordinary subjects on which it can receive the responses.
    pub fn allows_reply(&self, pattern: &[u8]) -> bool {
        self.after_mappings(pattern).iter().all(|target| {
            self.permissions.may_publish_all(target)
                || self.is_harmless(target) && self.permissions.may_subscribe(target, b"")
        })
    }

    /// Whether neither `publish.deny` nor the server cares about messages to a pattern.
    fn is_harmless(&self, pattern: &[u8]) -> bool {
        !self.permissions.denies_any_publish(pattern)
            && !is_for_server(pattern)
            && !is_imported_as(self.accounts, self.account, pattern, is_for_server)
    }

    /// The subjects or patterns that a message to `pattern` may get.
    fn after_mappings(&self, pattern: &[u8]) -> Vec<Box<[u8]>> {
        let mut targets = mapped_subjects(self.account, pattern);
        targets.push(pattern.into());
        targets
    }

    /// A user who may create streams or consumers does so for others too, so a destination need not
    /// be in its own `allow` lists.
    fn check_destinations(&self, kind: Kind, body: &[u8]) -> AuthResult<()> {
        // JetStream reports a body that is not JSON, in its own words.
        if serde_json::from_slice::<serde::de::IgnoredAny>(body).is_err() {
            return Ok(());
        }

        let mut settings: Destinations = parse_body(body)?;
        if !matches!(kind, Kind::StreamCreate | Kind::StreamUpdate | Kind::Backup) {
            settings = settings.config.map(|config| *config).unwrap_or_default();
        }

        let dead_letters = settings
            .metadata
            .and_then(|mut all| all.remove(DEAD_LETTER_KEY));
        let republish = settings
            .republish
            .map(|republish| destination_pattern(&republish.dest));

        for (setting, destination) in [
            ("deliver_subject", settings.deliver_subject),
            (DEAD_LETTER_KEY, dead_letters),
            ("republish", republish),
        ] {
            let Some(destination) = destination else {
                continue;
            };
            let pattern = destination.as_bytes();
            if Pattern::new(pattern).is_none() || pattern.starts_with(INBOX_TOKEN) {
                continue;
            }

            let is_allowed = self
                .after_mappings(pattern)
                .iter()
                .all(|target| self.permissions.may_publish_all(target) || self.is_harmless(target));
            if !is_allowed {
                return Err(reject(format_args!(
                    "{setting} leads to {destination:?}, where the user may not publish"
                )));
            }
        }
        Ok(())
    }

    /// The user must be allowed to do by hand what republishing a dead letter does. `endpoint` is
    /// the request's subject after the API prefix.
    fn check_republish(
        &self,
        call: &Call<'_>,
        endpoint: &[u8],
        attempt: PublishAttempt<'_>,
    ) -> AuthResult<()> {
        let prefix = &attempt.subject[..attempt.subject.len() - endpoint.len()];
        for request in [&b"STREAM.MSG.GET."[..], b"STREAM.MSG.DELETE."] {
            self.require_publish("republishing", &[prefix, request, call.rest].concat())?;
        }

        let request: RepublishRequest = parse_body(attempt.body)?;
        self.require_publish("republishing", request.subject.as_bytes())
    }

    /// Checks the headers that make a stream change the messages of other subjects.
    ///
    /// # Errors
    /// If the message is rejected, or must wait for a lookup.
    pub fn check_headers(&self, subject: &[u8], block: &[u8]) -> AuthResult<()> {
        for (name, value) in headers::iter(block).filter(|(_, value)| !value.is_empty()) {
            match name {
                b"Nats-Rollup" if value.eq_ignore_ascii_case(b"all") => {
                    self.check_rollup_of_stream(subject)?;
                }
                // A rollup removes the messages of all subjects that its wildcards match.
                b"Nats-Rollup"
                    if Pattern::new(subject).is_some_and(|pattern| !pattern.is_literal()) =>
                {
                    self.require_publish("the rollup", subject)?;
                }
                b"Nats-Schedule-Target" | b"Nats-Scheduler" => {
                    self.require_publish("the schedule", value)?;
                }
                b"Nats-Schedule-Source" => self.require_visible(value)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn check_rollup_of_stream(&self, subject: &[u8]) -> AuthResult<()> {
        let may_purge = |stream: &str| {
            let request = format!("{}STREAM.PURGE.{stream}", api_prefix(self.account));
            self.permissions.may_publish(request.as_bytes())
        };
        if let Some(stream) = put_target_stream(subject) {
            if may_purge(&stream) {
                return Ok(());
            }
            return self.require_publish("the rollup", &all_keys_beside(subject));
        }

        let target = LookupTarget::StreamForSubject(String::from_utf8_lossy(subject).into_owned());
        let Some(GrantLookupResult::Stream(stream)) = find_lookup(self.lookups, target)? else {
            return Ok(());
        };
        if may_purge(&stream.name) {
            return Ok(());
        }
        if !stream.origins.is_empty() {
            return self.require_publish("the rollup", b">");
        }
        for pattern in &stream.subjects {
            self.require_publish("the rollup", pattern.as_bytes())?;
        }
        Ok(())
    }

    fn require_publish(&self, what: &str, pattern: &[u8]) -> AuthResult<()> {
        if self.permissions.may_publish_all(pattern) {
            return Ok(());
        }
        Err(reject(format_args!(
            "{what} affects {:?}, but the user may not publish to all of that",
            String::from_utf8_lossy(pattern)
        )))
    }
}
