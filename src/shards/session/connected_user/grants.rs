//! Enforces grants (rights on streams and buckets) on a user's publishes. *Hot path* for such
//! users: a subject with a pass (a cached authorization) costs one comparison, and everything else
//! goes to [`crate::grants`].
//!
//! Each message is examined twice. Before it is consumed from the client's input, the metadata
//! needed to authorize it is fetched from JetStream. It is then authorized where all other
//! permissions are checked, after the mappings.

use super::ConnectedUser;
use crate::grants::{Attempt, GrantDecision, Judge, Outlet, Refusal, Stop, api_of, without_domain};
use crate::session::role::Context;
use crate::session::settings::Settings;
use bytes::Bytes;
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_base::failures::Outcome;
use trunkline_base::subject::Mapped;
use trunkline_jetstream::api::{Call, Kind};
use trunkline_jetstream::errors::{ApiError, CLUSTER_NOT_AVAILABLE};
use trunkline_jetstream::failures;
use trunkline_protocols::protocol::dialect::client;
use trunkline_protocols::protocol::message::{Message, UniformBatch, write_tail};
use trunkline_protocols::protocol::reply::{ErrorReply, quoted};
use trunkline_routing::auth::grants::is_of_jetstream;
use trunkline_routing::auth::{Check, Finding, Inquiry, Purpose, Topic};

/// Maximum body size of a JetStream request.
const BODY_BYTES_MAX: usize = 256 << 10;

impl<'a> From<&Message<'a>> for Attempt<'a> {
    #[inline]
    fn from(message: &Message<'a>) -> Attempt<'a> {
        Attempt {
            subject: message.subject,
            reply: message.reply(),
            headers: message.headers(),
            body: message.payload(),
        }
    }
}

impl ConnectedUser {
    #[inline]
    pub(in crate::session) fn has_grants(&self) -> bool {
        (self.granted.as_ref()).is_some_and(|it| it.grants.is_some())
    }

    /// Expires stale passes. Call this before handling the client's input.
    #[inline(always)]
    pub(in crate::session) fn expire_passes(&mut self, context: &Context<'_>) {
        if let Some(state) = self.granted.as_mut().and_then(|it| it.grants.as_mut()) {
            state.expire(context.now);
        }
    }

    /// Starts any JetStream lookup that is needed to authorize a message, whose subject is not
    /// mapped yet. Returns whether the message must wait for the result.
    #[inline(never)]
    pub(in crate::session) fn needs_lookup_first(
        &mut self,
        attempt: Attempt<'_>,
        context: &mut Context<'_>,
    ) -> bool {
        let account = context.settings.accounts.get(self.account());
        let mappings = account
            .filter(|_| self.member.rules.has_mappings)
            .map(|it| &it.mappings);
        let mapped = mappings
            .and_then(|all| Some(all.find(attempt.subject)?.map(attempt.subject, &mut |_| 0)));
        let attempt = match &mapped {
            Some(Mapped::To(subject)) => Attempt { subject, ..attempt },
            _ => attempt,
        };
        let Some(granted) = self
            .granted
            .as_deref_mut()
            .filter(|it| !it.is_routine(attempt))
        else {
            return false;
        };
        let Some(state) = &mut granted.grants else {
            return false;
        };
        state.begin_message();
        let topic = match self.judge(attempt, context) {
            Err(Stop::Ask(topic)) => Some(topic),
            _ => None,
        };
        let state = self.granted.as_mut().and_then(|it| it.grants.as_mut());
        state.expect("the user has grants").is_waiting = topic.is_some();
        let purpose = if attempt.reply.is_empty() {
            Purpose::Publish
        } else {
            Purpose::Request
        };
        topic
            .map(|topic| self.inquire(topic, purpose, context))
            .is_some()
    }

    /// Stores the result of a lookup. A result for other permissions or another account is dropped.
    pub(in crate::session) fn handle_lookup_result(&mut self, inquiry: Inquiry, finding: Finding) {
        let is_own = inquiry.account == self.account();
        if let Some(granted) = self.granted.as_deref_mut().filter(|_| is_own)
            && Arc::ptr_eq(granted.shared_permissions(), &inquiry.permissions)
            && let Some(state) = granted.grants.as_mut().filter(|it| it.is_waiting)
        {
            state.asked.push((inquiry.topic, finding));
        }
    }

    fn inquire(&self, topic: Topic, purpose: Purpose, context: &mut Context<'_>) {
        let granted = self.granted.as_ref().expect("the user has grants");
        let account = self.account();
        let inquiry = Inquiry {
            account,
            api: context
                .settings
                .accounts
                .get(account)
                .map(api_of)
                .unwrap_or_default(),
            topic,
            permissions: Arc::clone(granted.shared_permissions()),
            purpose,
        };
        context.router.charge(price::STREAM_REQUEST);
        (context.requests.checks).push((self.endpoint.id, Check::Inquiry(Box::new(inquiry))));
    }

    /// Authorizes a message, and caches any resulting pass.
    fn judge(
        &mut self,
        attempt: Attempt<'_>,
        context: &mut Context<'_>,
    ) -> Result<GrantDecision, Stop> {
        let id = self.account();
        let now = context.now;
        let granted = self.granted.as_deref_mut().expect("the user has grants");
        let (permissions, state) = granted.parts().expect("the user has grants");
        let account = context
            .settings
            .accounts
            .get(id)
            .ok_or(Stop::Refuse(CLUSTER_NOT_AVAILABLE))?;
        let grants = permissions.grants().expect("the user has grants");
        let is_read = attempt.subject.starts_with(b"$JS.");
        let steps = permissions.publish_check_cost() + account.services.price() + price::ERROR;
        let bytes = attempt.headers.len() + if is_read { attempt.body.len() } else { 0 };
        (context.router)
            .charge(steps + grants.entries.len() * price::NODE + bytes * price::JSON_BYTE);
        if is_read && attempt.body.len() > BODY_BYTES_MAX {
            return Err(Stop::Refuse(trunkline_jetstream::errors::BAD_REQUEST));
        }
        let Settings {
            accounts, options, ..
        } = context.settings;
        let judge = Judge {
            is_configured: self.profile.token_user().is_none(),
            asked: &state.asked,
            recent: Some((&context.requests.recent_facts, id, now)),
            ..Judge::new(permissions, account, accounts, options).expect("the user has grants")
        };
        let ruling = judge.judge(attempt)?;
        if attempt.subject.starts_with(b"$JS.ACK.") || attempt.subject.starts_with(b"$JS.FC.") {
            state.ack_route = judge.ack_route();
        }
        let GrantDecision::Pass(pass, topic) = ruling else {
            return Ok(ruling);
        };
        state.passes.add(pass, now);
        let facts = &mut context.requests.recent_facts;
        if let Some(topic) = topic.filter(|topic| facts.take_renewal(id, topic, now)) {
            self.inquire(topic, Purpose::Renewal, context);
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
        let attempt = Attempt::from(&uniform.first);
        let granted = self.granted.as_deref().expect("the user has grants");
        let are_alike = uniform.count == 1 || uniform.first.header_len.is_none();
        if are_alike && granted.has_pass(attempt) {
            return self.publish_qualified::<TRACED>(uniform, context);
        } else if uniform.count > 1 {
            for (one, done) in uniform.singly().zip(1..) {
                self.publish_unmapped::<false>(&one, shared, context);
                if context.router.holds_back(uniform, done) {
                    break;
                }
            }
            return true;
        }
        match self.decide(attempt, context) {
            Ok(GrantDecision::Route | GrantDecision::Pass(..)) => {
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
                self.publish_allowed::<TRACED>(&UniformBatch::of_one(message), None, context);
            }
            Ok(GrantDecision::Answer(body)) => _ = self.answer(attempt.reply, b"", &body, context),
            Err(error) => self.refuse_attempt(attempt, error, context),
        }
        true
    }

    /// Authorizes a message that may be stored but must not be a JetStream request, such as an MQTT
    /// client's. Returns whether it is allowed.
    pub(super) fn grants_allow(&mut self, attempt: Attempt<'_>, context: &mut Context<'_>) -> bool {
        let granted = self.granted.as_deref().expect("the user has grants");
        !attempt.subject.starts_with(b"$JS.")
            && (granted.has_pass(attempt) || self.decide(attempt, context).is_ok())
    }

    #[inline(never)]
    fn decide(
        &mut self,
        attempt: Attempt<'_>,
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
        let error = match self.judge(attempt, context) {
            Ok(ruling) => {
                self.forget_changed(attempt.subject, context);
                return Ok(ruling);
            }
            // The message came by a path that cannot wait, such as a weighted mapping.
            Err(Stop::Ask(topic)) => {
                self.inquire(topic, Purpose::Renewal, context);
                CLUSTER_NOT_AVAILABLE
            }
            Err(Stop::Refuse(error)) => error,
        };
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
        let judge = self.granted.as_ref().and_then(|granted| {
            Judge::new(
                granted.permissions(),
                accounts.get(self.account())?,
                accounts,
                options,
            )
        });
        judge.is_none_or(|it| {
            it.check_outlet(Outlet::Reply, "the trace", destination)
                .is_ok()
        })
    }

    /// Invalidates the cached metadata that this request may change.
    fn forget_changed(&mut self, subject: &[u8], context: &mut Context<'_>) {
        let account = context.settings.accounts.get(self.account());
        let plain = account.and_then(|it| without_domain(subject, it));
        let subject = plain.as_deref().unwrap_or(subject);
        let topic = match Call::of(subject).filter(|_| is_of_jetstream(subject)) {
            Some(call) if call.kind == Kind::ConsumerDelete => {
                Topic::Consumer(call.stream.to_owned(), call.consumer.to_owned())
            }
            Some(call) if matches!(call.kind, Kind::StreamUpdate | Kind::StreamDelete) => {
                Topic::Stream(call.stream.to_owned())
            }
            _ => return,
        };
        context.requests.recent_facts.forget(self.account(), &topic);
        if let Some(state) = self.granted.as_mut().and_then(|it| it.grants.as_mut()) {
            state.passes = Default::default();
        }
    }

    #[cold]
    fn refuse_attempt(&self, attempt: Attempt<'_>, error: ApiError, context: &mut Context<'_>) {
        let subject = attempt.subject;
        let is_forbidden = error.code == 403;
        let line = ErrorReply::PublishRefused(subject);
        context.traces.record_rejection(&error.description);
        let mut failure = failures::of_error(Outcome::RefusedRequest, &error);
        failure.reason = failure.reason.expected_if(error.code == 404);
        if is_forbidden {
            // Use a fixed text, because the error's description contains the subject.
            failure.text = "the user lacks a grant".into();
        }
        let failure = failure
            .of_message(subject, b"")
            .with_detail(&error.description);
        self.endpoint.count(failure, context);
        // An ack for a deleted consumer is not a violation.
        if is_forbidden || error.code >= 500 {
            let text = format!(
                "Publish Violation - Subject {}: {}",
                quoted(subject),
                error.description
            );
            self.endpoint.log_seldom(&text, context);
        }
        let is_unavailable = error.code >= 500 && !subject.starts_with(b"$JS.");
        let Some(account) = context.settings.accounts.get(self.account()) else {
            return self.endpoint.write_error(&line, context);
        };
        let refusal = Refusal::new(subject, account, error);
        // Send the error first, or an HTTP gateway session would attribute it to its next request.
        if refusal.needs_error_line {
            self.endpoint.write_error(&line, context);
        }
        let is_answered = self.answer(attempt.reply, &refusal.headers, &refusal.body, context);
        if !is_answered && !refusal.needs_error_line && (is_forbidden || is_unavailable) {
            self.endpoint.write_error(&line, context);
        }
    }

    /// Responds directly to the client if it has subscribed to `reply`, and returns whether it
    /// could. No other client receives the response.
    fn answer(&self, reply: &[u8], headers: &[u8], body: &[u8], context: &mut Context<'_>) -> bool {
        let slot = self.endpoint.id.slot;
        let takes_headers = self.profile.options.headers && context.settings.headers;
        let headers = if takes_headers { headers } else { &[] };
        if reply.is_empty() || headers.is_empty() && body.is_empty() {
            return false;
        }
        let inbox = self.qualified_inbox(reply);
        let subscribed = inbox.as_deref().unwrap_or(reply);
        let Some(id) = context
            .router
            .interest
            .subscription_for(self.account(), slot, subscribed)
        else {
            return false;
        };
        let sid = context.router.interest.subscription(id).sid.clone();
        context.router.charge(body.len() / price::COPIED);
        context.router.outboxes.write(slot, |into| {
            client::write_head_for(!headers.is_empty(), reply, sid.as_slice(), into);
            write_tail(into, b"", headers, body);
        });
        true
    }
}
