//! Passes a link's parsed messages to the router. *Hot path.*
//!
//! Messages arrive in uniform batches: consecutive messages that differ only in their payloads. A
//! step that returns a number may handle only that many messages of its batch, and the caller
//! parses the rest again.
//!
//! | step | what it does |
//! |---|---|
//! | `publish` | finds the account and counts traffic; hands marked messages to `marked` |
//! | `publish_unmarked` | hands a leaf node's messages to `leaf_messages`, which rejoins below |
//! | `dispatch` | singles out JetStream deliveries, traced messages and small replies |
//! | `route`, `route_one` | deliver within the account |
//! | `forward_to_other_accounts` | continues through the account's imports |
//!
//! In all of them, `groups` are the queue groups that the remote server picked for the message, and
//! `shared` is the message's tail as a slice of a shared buffer, if it has one.

use super::delivery_batch::is_small_reply;
use super::{CachedAccount, Route, traces};
use crate::session::failures;
use crate::session::role::Context;
use bytes::Bytes;
use trunkline_base::budget::cost;
use trunkline_base::ids::AccountId;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::reply::quoted;
use trunkline_protocols::protocol::route::marks::may_be_marked;
use trunkline_protocols::protocol::route::{QueueGroups, delivery};
use trunkline_protocols::protocol::tail::TailParts;
use trunkline_routing::interest::{Audience, CacheHint, Scope};
use trunkline_routing::links::LinkKind;
use trunkline_routing::router::{Published, Publisher, Router, Sender, ShownSubject, Unwatched};
use trunkline_routing::services::{LeafSource, is_measured};

/// The special treatment that a message needs while it is routed.
#[derive(Clone, Copy)]
pub(super) enum MessageKind<'a> {
    Plain,
    /// A JetStream delivery. Subscribers see this subject, under which the message was stored.
    Delivery(&'a [u8]),
    /// A message whose path is recorded in the current trace.
    Traced,
}

impl Route {
    /// Publishes the remote server's messages. Returns the number handled before the work budget
    /// ran out.
    #[inline]
    pub(super) fn publish(
        &mut self,
        account: &[u8],
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        groups: QueueGroups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        let first = &uniform.first;
        let count = if let Some(account) = self.account_named(account, context) {
            let is_marked = context.router.links.relays()
                && (may_be_marked(first.subject) || may_be_marked(first.reply()));
            let count = if is_marked {
                self.publish_marked(account, first, groups, context);
                1
            } else {
                self.publish_unmarked(account, uniform, shared, groups, context)
            };

            let router = &mut *context.router;
            if router.links.awaits_responses() {
                router.record_responses(self.endpoint.id.slot, account, first, count);
            }
            let traffic = router.links.traffic_mut(account, self.kind.family());
            traffic.received.count_many(count, first.size());
            count
        } else if self.forward_unloaded(account, *first, context) {
            1
        } else {
            self.drop_for_unknown_account(account, uniform.count as u64, context);
            uniform.count
        };

        let router = &mut *context.router;
        router.charge(count * cost::OPERATION);
        router.counters.from_links.count_many(count, first.size());
        self.received.count_many(count, first.size());
        count
    }

    #[cold]
    fn drop_for_unknown_account(&mut self, account: &[u8], count: u64, context: &mut Context<'_>) {
        context.router.counters.dropped_no_interest += count;
        let text = format!("Unknown account {} for a routed message", quoted(account));
        self.endpoint.log_rate_limited(&text, context);

        let reason = "another server sent them in an account that this server does not have";
        let failure = failures::dropped("unknown_account", reason).with_count(count);
        self.endpoint
            .record_failure(failure.with_detail(&text), context);
        context.router.charge(cost::ERROR);
    }

    /// Publishes messages that carry no reply mark. Returns the number handled before the budget
    /// ran out.
    #[inline]
    pub(super) fn publish_unmarked(
        &mut self,
        account: AccountId,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        groups: QueueGroups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        if self.kind.is_leaf() {
            if let Some(copy_state) = self.forbidden_copies(account, uniform, context.router) {
                return self.publish_without_copies(account, uniform, copy_state, groups, context);
            }
            return self.publish_from_leaf(account, uniform, shared, groups, context);
        }

        // Latency tracking: a measured request, or another server's half of a measurement.
        let router = &mut *context.router;
        let services = &mut *context.services;
        let first = &uniform.first;
        if is_measured(first.reply()) {
            services.record_arrival(router, account, first.reply());
        }
        if context.settings.system == Some(account) && services.is_remote_half(first.subject) {
            services.handle_remote_half(router, first.payload());
            return 1;
        }

        self.dispatch(account, uniform, shared, groups, context)
    }

    /// Publishes a message for which the remote server picked no queue groups. This is either a
    /// leaf node's mapped message, or a marked reply from nats-server, which no other server
    /// received.
    pub(super) fn publish_to_all(
        &mut self,
        account: AccountId,
        message: &Message<'_>,
        context: &mut Context<'_>,
    ) {
        let router = &mut *context.router;
        let services = &mut *context.services;

        // A JetStream delivery carries its stored subject inside its reply subject.
        let mut tail = Vec::new();
        let mut message = *message;
        let (reply, stored_subject) = delivery::split_reply(message.reply()).unzip();
        if let Some(reply) = reply {
            let headers = message.headers();
            message = Message::write(
                message.subject,
                reply,
                headers,
                message.payload(),
                &mut tail,
            );
        }

        let sender = match self.leaf {
            Some(_) => self.sender(router),
            None => Sender::server(router.lanes.shard()),
        };
        let publisher = |hint| Publisher {
            sender,
            scope: Scope::published(account),
            echo: true,
            hint,
        };
        let describe = |detail| match &self.leaf {
            Some(leaf) => leaf.user().info(detail, context.settings, context.status),
            None => Default::default(),
        };

        let mut cache_hint = CacheHint::default();
        if let Some(journal) = context.traces.journal() {
            let publisher = publisher(&mut cache_hint);
            services.publish_traced(router, Some(journal), publisher, &message, None, &describe);
            return;
        }

        let outcome =
            router.publish_for_stream(publisher(&mut cache_hint), message, stored_subject);
        if outcome != Published::Imported {
            return;
        }

        // The subject is imported, so the services publish the message.
        if self.leaf.is_some() && stored_subject.is_none() {
            let mut cache_hint = CacheHint::default();
            let single = UniformBatch::single(message);
            services.publish(router, publisher(&mut cache_hint), &single, None, &describe);
        } else {
            services.publish_shown(router, account, sender, &message, stored_subject);
        }
    }

    /// Routes messages whose subject is final. Returns the number handled before the budget ran
    /// out.
    #[inline]
    pub(super) fn dispatch(
        &mut self,
        account: AccountId,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        groups: QueueGroups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        let first = &uniform.first;
        if let Some((reply, stored_subject)) = delivery::split_reply(first.reply()) {
            self.route_delivery(account, first, reply, stored_subject, groups, context);
            return 1;
        }
        if first.header_len.is_some() && traces::may_request_trace(account, uniform, context) {
            return self.route_with_trace_check(account, uniform, shared, groups, context);
        }

        let subjects = (first.subject, None);
        if is_small_reply(uniform)
            && self.route_in_delivery_batch(account, groups, subjects, first, context.router)
        {
            return 1;
        }

        self.route(account, uniform, shared, groups, context)
    }

    /// Routes plain messages. Returns the number handled before the budget ran out.
    #[inline]
    pub(super) fn route(
        &mut self,
        account: AccountId,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        groups: QueueGroups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        let router = &mut *context.router;
        let plain = self.includes_plain_subs(groups);
        let publisher = self.publisher(account, router);
        let routed = router.publish_routed(publisher, uniform, shared, groups, plain, Unwatched);

        if routed.is_response {
            for single in uniform.iter_single().take(routed.count) {
                self.forward_to_other_accounts(
                    account,
                    &single.first,
                    shared,
                    routed.has_recipient,
                    MessageKind::Plain,
                    context,
                );
            }
        }
        routed.count
    }

    /// Routes a JetStream delivery, restoring its reply subject and its `stored_subject`.
    fn route_delivery(
        &mut self,
        account: AccountId,
        message: &Message<'_>,
        reply: &[u8],
        stored_subject: &[u8],
        groups: QueueGroups<'_>,
        context: &mut Context<'_>,
    ) {
        let router = &mut *context.router;
        router.charge(message.tail.len() / cost::COPIED_BYTES_PER_STEP);

        let headers = message.headers();
        let payload = message.payload();
        let parts = TailParts {
            reply,
            headers,
            payload,
        };
        let subjects = (message.subject, Some(stored_subject));
        if self.route_in_delivery_batch(account, groups, subjects, &parts, router) {
            return;
        }

        // Outside a delivery batch, the router needs the tail in one piece.
        let mut tail = Vec::with_capacity(message.tail.len());
        let message = Message::write(message.subject, reply, headers, payload, &mut tail);
        let single = UniformBatch::single(message);
        let kind = MessageKind::Delivery(stored_subject);
        self.route_one(account, &single, None, groups, kind, context);
    }

    /// Routes a single message of any kind.
    #[inline]
    pub(super) fn route_one(
        &mut self,
        account: AccountId,
        single: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        groups: QueueGroups<'_>,
        kind: MessageKind<'_>,
        context: &mut Context<'_>,
    ) {
        let router = &mut *context.router;
        let plain = self.includes_plain_subs(groups);
        let publisher = self.publisher(account, router);
        let routed = if let MessageKind::Delivery(stored_subject) = kind {
            let watch = ShownSubject(stored_subject);
            router.publish_routed(publisher, single, shared, groups, plain, watch)
        } else if let MessageKind::Traced = kind
            && let Some(journal) = context.traces.journal()
        {
            router.publish_routed(publisher, single, shared, groups, plain, journal)
        } else {
            router.publish_routed(publisher, single, shared, groups, plain, Unwatched)
        };

        if routed.is_response {
            let is_delivered = routed.has_recipient;
            let message = &single.first;
            self.forward_to_other_accounts(account, message, shared, is_delivered, kind, context);
        }
    }

    /// Forwards a message that was delivered in its own account into other accounts.
    #[cold]
    fn forward_to_other_accounts(
        &mut self,
        account: AccountId,
        message: &Message<'_>,
        shared: Option<&Bytes>,
        is_delivered: bool,
        kind: MessageKind<'_>,
        context: &mut Context<'_>,
    ) {
        let router = &mut *context.router;
        let services = &mut *context.services;
        let (stored_subject, journal) = match kind {
            MessageKind::Plain => (None, None),
            MessageKind::Delivery(stored_subject) => (Some(stored_subject), None),
            MessageKind::Traced => (None, context.traces.journal()),
        };

        let sender = self.sender(router);
        if let Some(leaf) = &self.leaf {
            let describe = |detail| leaf.user().info(detail, context.settings, context.status);
            let source = LeafSource {
                account,
                sender,
                is_reached: is_delivered,
            };
            services.cross_from_leaf(router, source, message, stored_subject, &describe, journal);
        } else if let Some(stored_subject) = stored_subject {
            services.respond_shown_from_link(router, account, sender, message, stored_subject);
        } else {
            services.respond_from_link(router, account, sender, message, shared, journal);
        }
    }

    /// Whether a message with these groups is also for plain subscriptions.
    #[inline]
    pub(super) fn includes_plain_subs(&self, groups: QueueGroups<'_>) -> bool {
        groups.is_empty() || !self.info.is_trunkline || groups.repetitions() == 0
    }

    /// This link as the sender of a message.
    #[inline]
    pub(super) fn sender(&self, router: &Router) -> Sender {
        Sender::link(router.lanes.shard(), self.endpoint.id)
    }

    /// This link as a publisher. Its kind decides which recipients its messages may reach.
    #[inline]
    pub(super) fn publisher(&mut self, account: AccountId, router: &Router) -> Publisher<'_> {
        let audience = match self.kind {
            LinkKind::Route => Audience::ROUTED,
            LinkKind::Spoke | LinkKind::Hub => Audience::ALL,
            LinkKind::GatewayIn | LinkKind::GatewayOut => Audience::RELAYED,
        };
        Publisher {
            sender: self.sender(router),
            scope: Scope::new(account, audience),
            echo: true,
            hint: &mut self.cache_hint,
        }
    }

    /// Looks up the account that a control line names. The name is empty for a pinned account.
    #[inline]
    pub(super) fn account_named(
        &mut self,
        name: &[u8],
        context: &mut Context<'_>,
    ) -> Option<AccountId> {
        if let Some(cached) = &self.cached_account
            && cached.name == name
        {
            return Some(cached.id);
        }

        context.router.charge(cost::LOOKUP);
        let pinned = self.info.share.pinned_account().map(str::as_bytes);
        let accounts = &context.settings.accounts;
        let id = accounts.find_by_name(pinned.unwrap_or(name))?;
        let name = name.to_vec();
        self.cached_account = Some(CachedAccount { name, id });
        Some(id)
    }
}
