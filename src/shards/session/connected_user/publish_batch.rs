//! Routes a *publish batch*: consecutive messages of one client, such as a window of pipelined
//! publishes or a worker's acks. *Hot path* of streams.
//!
//! Invariant: a publish batch ends before any message for which `publish` would do more than route
//! it. The router never batches a subject that is reserved for the server, or that requires the
//! publisher's identity.

use super::stamps::needs_no_stamp;
use super::{ConnectedUser, is_reserved_reply};
use crate::session::member::publisher;
use crate::session::role::Context;
use trunkline_base::budget::Budget;
use trunkline_base::subject::is_pedantic_publish;
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::parser::Limits;
use trunkline_protocols::protocol::publish_batch::{ClientVerbs, PublishBatchReader};
use trunkline_routing::router::ConsumedBatch;
use trunkline_routing::tracing::request::TraceRequest;

impl ConnectedUser {
    /// Publishes the batch at the start of `bytes`, if there is one. `subject` is that of its first
    /// message. The client must not be verbose or traced.
    #[inline]
    pub(in crate::session) fn publish_batch(
        &mut self,
        bytes: &[u8],
        subject: &[u8],
        limits: Limits,
        context: &mut Context<'_>,
    ) -> ConsumedBatch {
        if self.has_grants() {
            self.publish_qualified_batch(bytes, limits, context)
        } else {
            self.route_publish_batch(bytes, subject, limits, context)
        }
    }

    /// Routes a publish batch. The user's grants, if any, must allow all of `bytes`.
    #[inline(never)]
    pub(super) fn route_publish_batch(
        &mut self,
        bytes: &[u8],
        subject: &[u8],
        limits: Limits,
        context: &mut Context<'_>,
    ) -> ConsumedBatch {
        let rules = self.member.rules;
        let options = &self.profile.options;
        let account = context.settings.accounts.get(rules.account);
        let mappings = account
            .filter(|_| rules.has_mappings)
            .map(|it| &it.mappings);
        // Only plain permissions are checked here. The caller has already checked any grants.
        let mut granted = self.granted.as_deref_mut().filter(|it| it.grants.is_none());
        let is_pedantic = options.pedantic;
        let needs_rule_checks =
            is_pedantic || mappings.is_some() || granted.is_some() || rules.stamps_sender;
        let mut passes_rules = |message: &Message<'_>, budget: &mut Budget| {
            let subject = message.subject;
            let is_mapped = mappings.is_some_and(|mappings| {
                budget.charge(mappings.cost(subject));
                mappings.find(subject).is_some()
            });
            let is_allowed = granted.as_mut().is_none_or(|granted| {
                let is_allowed = granted.may_always_publish(subject);
                budget.charge(granted.take_steps());
                is_allowed
                    && !granted.may_forbid_reply(message.reply())
                    && !granted.may_have_effects(message.into())
            });
            !is_mapped
                && is_allowed
                && (!is_pedantic || is_pedantic_publish(subject))
                && (!rules.stamps_sender || needs_no_stamp(message))
        };
        let needs_slow_path = |headers: &[u8]| {
            TraceRequest::may_be_in(headers, rules.traces_contexts)
                || rules.has_mqtt && memchr::memmem::find(headers, b"Nmqtt-").is_some()
        };
        let is_batchable = |message: &Message<'_>, budget: &mut Budget| {
            !is_reserved_reply(message.reply())
                && (message.header_len.is_none() || !needs_slow_path(message.headers()))
                && (!needs_rule_checks || passes_rules(message, budget))
        };
        let router = &mut *context.router;
        let cache_hint = &mut self.member.cache_hint;
        let publisher = publisher(
            &self.endpoint,
            rules.account,
            options.echo,
            cache_hint,
            router,
        );
        let reader = PublishBatchReader::new(bytes, ClientVerbs, limits);
        router.publish_batch(publisher, subject, reader, is_batchable)
    }
}
