//! The publish path of a client. *Hot path.*
//!
//! The order matches nats-server: the account's mappings, then the client's permissions, then the
//! check for subjects and reply subjects that are reserved for the server. Messages arrive as
//! uniform batches (consecutive messages that differ only in their payloads). The
//! `classify` module decides which steps they need.

use super::classify::{Access, Classifier, Step, access};
use super::{ConnectedUser, is_reserved_reply};
use crate::session::endpoint::Endpoint;
use crate::session::member::publisher;
use crate::session::role::Context;
use bytes::Bytes;
use trunkline_base::subject::{Mapped, user_inbox};
use trunkline_configuration::config::mqtt::is_copy;
use trunkline_jetstream::api::Call;
use trunkline_jetstream::failures;
use trunkline_protocols::protocol::dialect::client;
use trunkline_protocols::protocol::message::{Message, UniformBatch, write_tail};
use trunkline_protocols::protocol::reply::{self, ErrorReply, quoted};
use trunkline_routing::interest::CacheHint;
use trunkline_routing::router::{Published, Publisher, Router};
use trunkline_routing::services;
use trunkline_routing::tracing::request::is_server_subject;

impl ConnectedUser {
    #[inline(always)]
    pub(in crate::session) fn publish(
        &mut self,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) {
        self.publish_from::<false>(Step::Stamp, uniform, shared, context);
    }

    /// Runs the steps from `start` on that the messages need, and routes them. A step that changes
    /// or splits the messages calls this again for the steps that remain. `start` must be a
    /// constant, so that the checks for earlier steps compile away.
    #[inline(always)]
    pub(super) fn publish_from<const TRACED: bool>(
        &mut self,
        start: Step,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) {
        let mut step = self.next_step(start, uniform);
        if step == Some(Step::MqttHeaders) {
            if self.publish_with_mqtt_headers(uniform, context) {
                return;
            }
            step = self.next_step(Step::Trace, uniform);
        }

        match step {
            Some(Step::Stamp) => self.publish_stamped(uniform, context),
            Some(Step::PedanticError) => {
                self.publish_with_pedantic_errors(uniform, shared, context)
            }
            Some(Step::Trace) => self.publish_with_trace_check(uniform, shared, context),
            Some(Step::Mapping) => self.publish_mapped::<TRACED>(uniform, shared, context),
            Some(Step::Permissions)
                if self.enforce_permissions::<TRACED>(uniform, shared, context) => {}
            Some(Step::MqttHeaders | Step::Permissions) | None => {
                self.publish_allowed::<TRACED>(uniform, shared, context);
            }
        }
    }

    #[inline(always)]
    fn next_step(&mut self, start: Step, uniform: &UniformBatch<'_>) -> Option<Step> {
        let mut classifier = Classifier {
            rules: &self.member.rules,
            is_pedantic: start <= Step::PedanticError && self.profile.options.pedantic,
            mappings: None,
            granted: &mut self.granted,
        };
        // For a uniform batch, each step makes its own lookups and charges for them.
        classifier.classify(start.., uniform, |_| {})
    }

    /// A pedantic client gets an error for each message with an invalid subject. As in nats-server,
    /// the message is published all the same.
    #[cold]
    #[inline(never)]
    fn publish_with_pedantic_errors(
        &mut self,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) {
        for (single, count) in uniform.iter_single().zip(1..) {
            self.endpoint
                .send_error(&ErrorReply::InvalidPublishSubject, context);
            self.publish_with_header_checks(&single, shared, context);
            if context.router.defer_rest(uniform, count) {
                break;
            }
        }
    }

    #[inline(always)]
    pub(super) fn publish_with_header_checks(
        &mut self,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) {
        self.publish_from::<false>(Step::MqttHeaders, uniform, shared, context);
    }

    #[inline]
    pub(super) fn map_and_publish<const TRACED: bool>(
        &mut self,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) {
        self.publish_from::<TRACED>(Step::Mapping, uniform, shared, context);
    }

    /// Publishes under the subject that the account's mappings give.
    #[cold]
    #[inline(never)]
    fn publish_mapped<const TRACED: bool>(
        &mut self,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) {
        let accounts = &context.settings.accounts;
        let account = accounts.get(self.member.rules.account);
        let steps = account.map_or(0, |account| account.mappings.cost(uniform.first.subject));
        let Some(mapping) =
            account.and_then(|account| account.mappings.find(uniform.first.subject))
        else {
            context.router.charge(steps);
            return self.publish_unmapped::<TRACED>(uniform, shared, context);
        };

        let mut map_and_publish_batch = |uniform: &UniformBatch<'_>, context: &mut Context<'_>| {
            context.router.charge(steps);
            let subject = match mapping.map(uniform.first.subject, &mut |bound| {
                context.router.random_below(bound)
            }) {
                Mapped::To(subject) => subject,
                // nats-server publishes to an empty subject, which nothing can subscribe to.
                Mapped::Dropped => Vec::new(),
            };

            trace_mapping(&self.endpoint, uniform.first.subject, &subject, context);
            context.traces.record_mapping(&subject);
            let first = Message {
                subject: &subject,
                ..uniform.first
            };
            self.publish_unmapped::<TRACED>(&uniform.with_first(first), shared, context);
        };

        if mapping.is_random() {
            for (single, count) in uniform.iter_single().zip(1..) {
                map_and_publish_batch(&single, context);
                if context.router.defer_rest(uniform, count) {
                    break;
                }
            }
        } else {
            map_and_publish_batch(uniform, context);
        }
    }

    /// Checks the permissions and publishes. Any mapping has already been applied.
    #[inline]
    pub(super) fn publish_unmapped<const TRACED: bool>(
        &mut self,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) {
        self.publish_from::<TRACED>(Step::Permissions, uniform, shared, context);
    }

    /// Checks and publishes each message separately. Any mapping has already been applied.
    #[inline(always)]
    pub(super) fn publish_one_by_one(
        &mut self,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) {
        for (single, count) in uniform.iter_single().zip(1..) {
            self.publish_unmapped::<false>(&single, shared, context);
            if context.router.defer_rest(uniform, count) {
                break;
            }
        }
    }

    #[inline(always)]
    pub(super) fn publish_allowed<const TRACED: bool>(
        &mut self,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) {
        let message = &uniform.first;
        let may_be_special = |subject: &[u8]| matches!(subject.first(), Some(b'$' | b'_'));
        if (may_be_special(message.subject) || may_be_special(message.reply()))
            && self.handle_reserved_subjects(uniform, context)
        {
            return;
        }

        let options = &self.profile.options;
        if options.verbose {
            self.endpoint.send(reply::OK, context);
        }
        let is_delivered = if TRACED {
            self.publish_traced(message, shared, context)
        } else {
            self.route(uniform, shared, context)
        };
        if !is_delivered && message.reply_len > 0 {
            self.handle_no_responders(message, context);
        }
    }

    /// Routes the messages. Returns whether they reached a subscription.
    #[inline(always)]
    pub(in crate::session) fn route(
        &mut self,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) -> bool {
        let publisher = publisher(
            &self.endpoint,
            self.member.rules.account,
            self.profile.options.echo,
            &mut self.member.cache_hint,
            context.router,
        );
        match context.router.publish(publisher, uniform, shared) {
            Published::Delivered => true,
            Published::Undelivered => false,
            Published::Imported => self.publish_imported(uniform, shared, context),
        }
    }

    /// Describes this user to the router, with a temporary match cache.
    pub(super) fn publisher<'m>(
        &self,
        cache_hint: &'m mut CacheHint,
        router: &Router,
    ) -> Publisher<'m> {
        let account = self.member.rules.account;
        let echo = self.profile.options.echo;
        publisher(&self.endpoint, account, echo, cache_hint, router)
    }

    /// Publishes through the account's service imports. Returns whether a subscription was reached.
    #[cold]
    fn publish_imported(
        &mut self,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) -> bool {
        let mut cache_hint = self.member.cache_hint;
        let publisher = self.publisher(&mut cache_hint, context.router);
        let settings = context.settings;
        let status = context.status;
        let describe = |detail| self.info(detail, settings, status);
        context
            .services
            .publish(context.router, publisher, uniform, shared, &describe)
    }

    /// Rejects messages that the client may not publish, and returns whether it handled the batch.
    /// A uniform batch of responses is published one message at a time.
    #[inline(never)]
    fn enforce_permissions<const TRACED: bool>(
        &mut self,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) -> bool {
        let Some(granted) = &mut self.granted else {
            return false;
        };
        if granted.grants.is_some() {
            return self.enforce_effects(uniform, shared, context)
                || self.enforce_grants::<TRACED>(uniform, shared, context);
        }

        match access(granted, uniform, |steps| context.router.charge(steps)) {
            Access::Allowed => return false,
            Access::NeedsEffectCheck => return self.check_each(uniform, shared, context),
            Access::OnlyAsResponse => {}
        }

        // Each response uses up a permission.
        let subject = uniform.first.subject;
        if uniform.count > 1 && granted.may_respond() {
            self.publish_one_by_one(uniform, shared, context);
            return true;
        }
        if granted.admit_publish(subject, context.now) {
            return self.enforce_effects(uniform, shared, context);
        }

        let error = ErrorReply::PublishRejected(subject);
        context.traces.record_rejection(&error.text());
        for count in 1..=uniform.count {
            self.endpoint.send_error(&error, context);
            self.log_publish_violation(subject, context);
            if context.router.defer_rest(uniform, count) {
                break;
            }
        }
        true
    }

    pub(super) fn log_publish_violation(&self, subject: &[u8], context: &mut Context<'_>) {
        let text = format!("Publish Violation - Subject {}", quoted(subject));
        self.endpoint.log_rate_limited(&text, context);
    }

    /// Rejects subjects and reply subjects that are reserved for the server, and returns whether it
    /// did. For responses whose latency is measured, and for JetStream requests, passes on the
    /// publisher's identity first.
    #[inline(never)]
    fn handle_reserved_subjects(
        &self,
        uniform: &UniformBatch<'_>,
        context: &mut Context<'_>,
    ) -> bool {
        let message = &uniform.first;
        let subject = message.subject;
        if self.is_server_subject(subject, context) {
            self.log_publish_violation(subject, context);
            let error = ErrorReply::PublishRejected(subject);
            context.traces.record_rejection(&error.text());
            self.endpoint.send_error(&error, context);
            return true;
        }

        let reply = message.reply();
        let is_reserved = is_reserved_reply(reply);
        if is_reserved {
            self.reject_reply(reply, context);
        } else if services::is_measured(subject) {
            self.identify_responder(subject, context);
        } else if subject.starts_with(b"$JS.") && !subject.starts_with(b"$JS.ACK.") {
            self.identify_requester(subject, context);
        }
        is_reserved
    }

    /// Identifies the responder of a response whose latency is measured, possibly on another shard.
    #[cold]
    fn identify_responder(&self, subject: &[u8], context: &mut Context<'_>) {
        let settings = context.settings;
        let status = context.status;
        let describe = |detail| self.info(detail, settings, status);
        let account = self.member.rules.account;
        context
            .services
            .announce_responder(context.router, account, subject, &describe);
    }

    /// Whether only the server may publish to this subject.
    pub(in crate::session) fn is_server_subject(
        &self,
        subject: &[u8],
        context: &Context<'_>,
    ) -> bool {
        let is_system = self.member.rules.account == context.settings.accounts.system();
        is_server_subject(subject, is_system) || self.member.rules.has_mqtt && is_copy(subject)
    }

    /// Handles a request that reached no subscription.
    #[cold]
    pub(super) fn handle_no_responders(&self, message: &Message<'_>, context: &mut Context<'_>) {
        let is_jetstream_request = message.subject.starts_with(b"$JS.");
        if is_jetstream_request && self.reject_without_jetstream(message, context) {
            return;
        }

        let mut failure = failures::no_responders().with_message(message.subject, b"");
        if let Some(call) = Call::parse(message.subject) {
            failure = failures::attribute_to_call(failure, &call);
        }
        // Tools probe for services and for what a system account's servers offer, so these failures
        // are expected.
        let is_discovery =
            message.subject.starts_with(b"$SRV.") || message.subject.starts_with(b"$SYS.");
        failure.reason = failure.reason.expected_if(is_discovery);

        self.endpoint.record_failure(failure, context);
        if self.profile.options.no_responders {
            self.send_no_responders(message, context);
        }
    }

    /// Sends a no-responders status, if the requester has subscribed to its own reply subject.
    fn send_no_responders(&self, message: &Message<'_>, context: &mut Context<'_>) {
        let reply = message.reply();
        let slot = self.endpoint.id.slot;
        let account = self.member.rules.account;
        let interest = &mut context.router.interest;
        let Some(id) = interest.subscription_for(account, slot, reply) else {
            return;
        };

        let sid = interest.subscription(id).sid.clone();
        let headers = reply::no_responders_headers(message.subject);
        context.router.outboxes.write(slot, |out| {
            let unqualified = user_inbox::unqualified(reply);
            client::write_head(unqualified.as_deref().unwrap_or(reply), sid.as_slice(), out);
            write_tail(out, b"", &headers, b"");
        });
    }
}

fn trace_mapping(endpoint: &Endpoint, from: &[u8], to: &[u8], context: &mut Context<'_>) {
    context.log.trace(|| {
        let [from, to] = [from, to].map(String::from_utf8_lossy);
        endpoint.log_line(&format!("<<- [MAPPING {from} -> {to}]"))
    });
}
