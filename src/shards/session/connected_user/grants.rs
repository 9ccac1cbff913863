//! Enforces grants (rights on streams and buckets) on a user's publishes. *Hot path* for such
//! users: a subject with a pass (a cached authorization) costs one comparison, and everything else
//! goes to [`crate::grants`].
//!
//! Each message is examined twice. Before it is consumed from the client's input, the metadata
//! needed to authorize it is fetched from JetStream. It is then authorized where all other
//! permissions are checked, after the mappings.

use super::ConnectedUser;
use crate::grants::{
    Authorizer, DestinationKind, GrantDecision, NotAllowed, PublishAttempt, Rejection, api_prefix,
    without_domain,
};
use crate::session::permissions::GrantState;
use crate::session::role::Context;
use crate::session::settings::Settings;
use bytes::Bytes;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::failures::Outcome;
use trunkline_base::subject::Mapped;
use trunkline_jetstream::api::{Call, Kind};
use trunkline_jetstream::errors::{ApiError, CLUSTER_NOT_AVAILABLE};
use trunkline_jetstream::failures;
use trunkline_protocols::protocol::dialect::client;
use trunkline_protocols::protocol::message::{Message, UniformBatch, write_tail};
use trunkline_protocols::protocol::reply::{ErrorReply, quoted};
use trunkline_routing::auth::grants::is_jetstream_subject;
use trunkline_routing::auth::{Check, GrantLookup, GrantLookupResult, LookupPurpose, LookupTarget};

/// Maximum body size of a JetStream request.
const MAX_BODY_BYTES: usize = 256 << 10;

impl<'a> From<&Message<'a>> for PublishAttempt<'a> {
    #[inline]
    fn from(message: &Message<'a>) -> PublishAttempt<'a> {
        PublishAttempt {
            subject: message.subject,
            reply: message.reply(),
            headers: message.headers(),
            body: message.payload(),
        }
    }
}

impl ConnectedUser {
    #[inline]
    pub(super) fn grant_state(&self) -> Option<&GrantState> {
        self.granted.as_ref()?.grants.as_deref()
    }

    #[inline]
    pub(in crate::session) fn has_grants(&self) -> bool {
        self.grant_state().is_some()
    }

    /// Whether the connection has no grants, or once had none.
    pub(in crate::session) fn has_been_without_grants(&self) -> bool {
        self.grant_state().is_none_or(|state| state.had_no_grants)
    }

    /// Whether [`ConnectedUser::needs_lookup_first`] must see this message.
    #[inline(always)]
    pub(in crate::session) fn may_need_lookup(&self, message: &Message<'_>) -> bool {
        self.granted.as_ref().is_some_and(|granted| {
            granted.grants.is_some()
                || self.member.rules.has_mappings
                || granted.may_have_effects(message.into())
        })
    }

    /// Expires stale passes. Call this before handling the client's input.
    #[inline(always)]
    pub(in crate::session) fn expire_passes(&mut self, context: &Context<'_>) {
        if let Some(granted) = &mut self.granted {
            granted.expire(context.now);
        }
    }

    /// Starts any JetStream lookup that is needed to authorize a message, whose subject is not
    /// mapped yet. Returns whether the message must wait for the result.
    #[inline(never)]
    pub(in crate::session) fn needs_lookup_first(
        &mut self,
        attempt: PublishAttempt<'_>,
        context: &mut Context<'_>,
    ) -> bool {
        // Authorize the mapped subject. Of a weighted mapping, only the first destination is tried.
        let mut attempt = attempt;
        let mapped;
        if self.member.rules.has_mappings
            && let Some(account) = context.settings.accounts.get(self.account())
            && let Some(mapping) = account.mappings.find(attempt.subject)
            && let Mapped::To(subject) = mapping.map(attempt.subject, &mut |_| 0)
        {
            mapped = subject;
            attempt.subject = &mapped;
        }

        let Some(granted) = self.granted.as_deref_mut() else {
            return false;
        };
        let needs_grant = granted.grants.is_some() && !granted.needs_no_lookup(attempt);
        let has_effects = granted.may_have_effects(attempt)
            && (granted.grants.is_some() || granted.may_always_publish(attempt.subject));
        if !needs_grant && !has_effects {
            granted.lookups.is_waiting = false;
            return false;
        }
        granted.lookups.start_message();

        let mut result = self.check_effects(attempt, context);
        if result.is_ok() && needs_grant {
            result = self.authorize(attempt, context).map(drop);
        }

        let granted = self.granted.as_mut().expect("the user has permissions");
        let Err(NotAllowed::NeedsLookup(lookup_target)) = result else {
            granted.lookups.is_waiting = false;
            return false;
        };
        granted.lookups.is_waiting = true;
        let purpose = if attempt.reply.is_empty() {
            LookupPurpose::Publish
        } else {
            LookupPurpose::Request
        };
        self.start_lookup(lookup_target, purpose, context);
        true
    }

    /// Stores the result of a lookup. A result for other permissions or another account is dropped.
    pub(in crate::session) fn handle_lookup_result(
        &mut self,
        lookup: GrantLookup,
        result: GrantLookupResult,
    ) {
        if lookup.account == self.account()
            && let Some(granted) = &mut self.granted
            && Arc::ptr_eq(granted.shared_permissions(), &lookup.permissions)
            && granted.lookups.is_waiting
        {
            granted.lookups.results.push((lookup.target, result));
        }
    }

    pub(super) fn start_lookup(
        &self,
        target: LookupTarget,
        purpose: LookupPurpose,
        context: &mut Context<'_>,
    ) {
        let granted = self.granted.as_ref().expect("the user has permissions");
        let account = context.settings.accounts.get(self.account());
        let lookup = GrantLookup {
            account: self.account(),
            api_prefix: account.map(api_prefix).unwrap_or_default(),
            target,
            permissions: Arc::clone(granted.shared_permissions()),
            purpose,
        };

        context.router.charge(cost::STREAM_REQUEST);
        (context.requests.checks).push((self.endpoint.id, Check::GrantLookup(Box::new(lookup))));
    }

    /// Authorizes a message, and caches any resulting pass.
    fn authorize(
        &mut self,
        attempt: PublishAttempt<'_>,
        context: &mut Context<'_>,
    ) -> Result<GrantDecision, NotAllowed> {
        let account_id = self.account();
        let now = context.now;
        let granted = self.granted.as_deref_mut().expect("the user has grants");
        let permissions = &Arc::clone(granted.shared_permissions());
        let state = granted.grants.as_mut().expect("the user has grants");
        let account = context
            .settings
            .accounts
            .get(account_id)
            .ok_or(NotAllowed::Reject(CLUSTER_NOT_AVAILABLE))?;
        let grants = permissions.grants().expect("the user has grants");

        let parses_body = attempt.subject.starts_with(b"$JS.");
        let steps = permissions.publish_check_cost() + account.services.cost() + cost::ERROR;
        let bytes = attempt.headers.len() + if parses_body { attempt.body.len() } else { 0 };
        (context.router)
            .charge(steps + grants.entries.len() * cost::NODE + bytes * cost::JSON_BYTE);
        if parses_body && attempt.body.len() > MAX_BODY_BYTES {
            return Err(NotAllowed::Reject(trunkline_jetstream::errors::BAD_REQUEST));
        }

        let Settings {
            accounts, options, ..
        } = context.settings;
        let authorizer = Authorizer {
            is_configured_user: self.profile.token_user().is_none(),
            may_use_unowned: state.had_no_grants,
            lookups: &granted.lookups.results,
            cache: Some((&context.requests.asset_info, account_id, now)),
            ..Authorizer::new(permissions, account, accounts, options).expect("the user has grants")
        };
        let decision = authorizer.authorize(attempt)?;
        if attempt.subject.starts_with(b"$JS.ACK.") || attempt.subject.starts_with(b"$JS.FC.") {
            state.ack_route = authorizer.ack_route();
        }
        let GrantDecision::RouteAndCache(pass, lookup_target) = decision else {
            return Ok(decision);
        };

        state.passes.add(pass, now);
        let cache = &mut context.requests.asset_info;
        if let Some(lookup_target) = lookup_target
            && cache.claim_refresh(account_id, &lookup_target, now)
        {
            self.start_lookup(lookup_target, LookupPurpose::Refresh, context);
        }
        Ok(GrantDecision::Route)
    }

    /// Rejects, responds to or rewrites messages that the grants do not allow unchanged. Returns
    /// whether it handled them.
    #[inline]
    pub(super) fn enforce_grants<const TRACED: bool>(
        &mut self,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) -> bool {
        let attempt = PublishAttempt::from(&uniform.first);
        let granted = self.granted.as_deref().expect("the user has grants");
        let has_uniform_headers = uniform.count == 1 || uniform.first.header_len.is_none();
        if has_uniform_headers && granted.has_pass(attempt) {
            return self.publish_qualified::<TRACED>(uniform, context);
        }
        if uniform.count > 1 {
            self.publish_one_by_one(uniform, shared, context);
            return true;
        }

        match self.decide(attempt, context) {
            Ok(GrantDecision::Route | GrantDecision::RouteAndCache(..)) => {
                return self.publish_qualified::<TRACED>(uniform, context);
            }
            Ok(GrantDecision::Rewrite(body)) => {
                let reply = self.qualified_reply(attempt.reply, context);
                let mut tail = Vec::new();
                let message = Message::write(
                    attempt.subject,
                    reply.as_deref().unwrap_or(attempt.reply),
                    attempt.headers,
                    &body,
                    &mut tail,
                );
                self.publish_allowed::<TRACED>(&UniformBatch::single(message), None, context);
            }
            Ok(GrantDecision::Respond(body)) => {
                _ = self.respond(attempt.reply, b"", &body, context)
            }
            Err(error) => self.reject_attempt(attempt, error, context),
        }
        true
    }

    /// Authorizes a message that may be stored but must not be a JetStream request, such as an MQTT
    /// client's. Returns whether it is allowed.
    pub(super) fn grants_allow(
        &mut self,
        attempt: PublishAttempt<'_>,
        context: &mut Context<'_>,
    ) -> bool {
        let granted = self.granted.as_deref().expect("the user has grants");
        !attempt.subject.starts_with(b"$JS.")
            && (granted.has_pass(attempt) || self.decide(attempt, context).is_ok())
    }

    #[inline(never)]
    fn decide(
        &mut self,
        attempt: PublishAttempt<'_>,
        context: &mut Context<'_>,
    ) -> Result<GrantDecision, ApiError> {
        let granted = self.granted.as_deref_mut().expect("the user has grants");
        let is_response = granted.may_be_response(attempt);
        if is_response
            && attempt.subject.starts_with(b"_")
            && granted.admit_response(attempt.subject, context.now)
        {
            return Ok(GrantDecision::Route);
        }

        let error = match self.authorize(attempt, context) {
            Ok(decision) => {
                self.invalidate_cache(attempt.subject, context);
                return Ok(decision);
            }
            // The message came by a path that cannot wait, such as a weighted mapping.
            Err(NotAllowed::NeedsLookup(lookup_target)) => {
                self.start_lookup(lookup_target, LookupPurpose::Refresh, context);
                CLUSTER_NOT_AVAILABLE
            }
            Err(NotAllowed::Reject(error)) => error,
        };

        // A message that the grants reject may still be a response to a request.
        let granted = self.granted.as_deref_mut().expect("the user has grants");
        if is_response && granted.admit_response(attempt.subject, context.now) {
            Ok(GrantDecision::Route)
        } else {
            Err(error)
        }
    }

    /// Whether the user's grants, if any, allow trace events to be sent to `destination`.
    pub(super) fn grants_allow_trace(&self, destination: &[u8], context: &Context<'_>) -> bool {
        let Settings {
            accounts, options, ..
        } = context.settings;
        let authorizer = self.granted.as_ref().and_then(|granted| {
            let account = accounts.get(self.account())?;
            Authorizer::new(granted.permissions(), account, accounts, options)
        });
        authorizer.is_none_or(|authorizer| {
            authorizer
                .check_destination(DestinationKind::Reply, "the trace", destination)
                .is_ok()
        })
    }

    /// Invalidates the cached metadata that this request may change.
    fn invalidate_cache(&mut self, subject: &[u8], context: &mut Context<'_>) {
        let account = context.settings.accounts.get(self.account());
        let subject_without_domain = account.and_then(|account| without_domain(subject, account));
        let subject = subject_without_domain.as_deref().unwrap_or(subject);
        if !is_jetstream_subject(subject) {
            return;
        }

        let lookup_target = match Call::parse(subject) {
            Some(call) if call.kind == Kind::ConsumerDelete => {
                LookupTarget::Consumer(call.stream.to_owned(), call.consumer.to_owned())
            }
            Some(call) if matches!(call.kind, Kind::StreamUpdate | Kind::StreamDelete) => {
                LookupTarget::Stream(call.stream.to_owned())
            }
            _ => return,
        };

        let cache = &mut context.requests.asset_info;
        cache.remove(self.account(), &lookup_target);
        if let Some(granted) = &mut self.granted {
            granted.forget_passes();
        }
    }

    #[cold]
    pub(super) fn reject_attempt(
        &self,
        attempt: PublishAttempt<'_>,
        error: ApiError,
        context: &mut Context<'_>,
    ) {
        let subject = attempt.subject;
        let is_forbidden = error.code == 403;
        let error_reply = ErrorReply::PublishRejected(subject);
        context.traces.record_rejection(&error.description);
        let mut failure = failures::from_error(Outcome::RejectedRequest, &error);
        failure.reason = failure.reason.expected_if(error.code == 404);
        if is_forbidden {
            // Use a fixed text, because the error's description contains the subject.
            failure.text = if self.has_grants() {
                "the user lacks a grant".into()
            } else {
                "the user lacks a permission".into()
            };
        }
        let failure = failure
            .with_message(subject, b"")
            .with_detail(&error.description);
        self.endpoint.record_failure(failure, context);

        // An ack for a deleted consumer is not a violation.
        if is_forbidden || error.code >= 500 {
            let text = format!(
                "Publish Violation - Subject {}: {}",
                quoted(subject),
                error.description
            );
            self.endpoint.log_rate_limited(&text, context);
        }

        let is_unavailable = error.code >= 500 && !subject.starts_with(b"$JS.");
        let Some(account) = context.settings.accounts.get(self.account()) else {
            return self.endpoint.write_error(&error_reply, context);
        };
        let rejection = Rejection::new(subject, account, error);
        // Send the error first, or an HTTP gateway session would attribute it to its next request.
        if rejection.needs_error_line {
            self.endpoint.write_error(&error_reply, context);
        }
        let has_responded =
            self.respond(attempt.reply, &rejection.headers, &rejection.body, context);
        if !has_responded && !rejection.needs_error_line && (is_forbidden || is_unavailable) {
            self.endpoint.write_error(&error_reply, context);
        }
    }

    /// Responds directly to the client if it has subscribed to `reply`, and returns whether it
    /// could. No other client receives the response.
    fn respond(
        &self,
        reply: &[u8],
        headers: &[u8],
        body: &[u8],
        context: &mut Context<'_>,
    ) -> bool {
        let slot = self.endpoint.id.slot;
        let supports_headers = self.supports_headers(context.settings);
        let headers = if supports_headers { headers } else { &[] };
        if reply.is_empty() || headers.is_empty() && body.is_empty() {
            return false;
        }

        let inbox = self.qualified_inbox(reply);
        let subscribed = inbox.as_deref().unwrap_or(reply);
        let router = &mut *context.router;
        let Some(id) = router
            .interest
            .subscription_for(self.account(), slot, subscribed)
        else {
            return false;
        };

        let sid = router.interest.subscription(id).sid.clone();
        router.charge(body.len() / cost::COPIED_BYTES_PER_STEP);
        router.outboxes.write(slot, |out| {
            client::write_head_for(!headers.is_empty(), reply, sid.as_slice(), out);
            write_tail(out, b"", headers, body);
        });
        true
    }
}
