//! Passes a link's parsed messages to the router. *Hot path.*
//! Messages arrive in uniform batches: consecutive messages that differ only in their payloads. A
//! reply mark is a subject prefix that names the requester's cluster and server, so that the reply
//! finds its way back across a gateway.

use super::delivery_batch::is_small_reply;
use super::{Route, traces};
use crate::session::failures;
use crate::session::role::Context;
use bytes::Bytes;
use trunkline_base::budget::cost;
use trunkline_base::ids::AccountId;
use trunkline_base::log::Level;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::mqtt::copies::{CopyState, may_have_copies};
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::reply::quoted;
use trunkline_protocols::protocol::route::marks::{ReplyMark, may_be_marked};
use trunkline_protocols::protocol::route::{QueueGroups, delivery};
use trunkline_protocols::protocol::tail::TailParts;
use trunkline_routing::interest::{Audience, CacheHint, Scope};
use trunkline_routing::links::LinkKind;
use trunkline_routing::router::relay::{message_origin, reply_routes};
use trunkline_routing::router::{Published, Publisher, Router, Sender, ShownSubject, Unwatched};
use trunkline_routing::services::{LeafSource, is_measured};

/// The kind of a message that crosses into another account.
#[derive(Clone, Copy)]
pub(super) enum CrossingKind<'a> {
    Plain,
    Delivery(&'a [u8]),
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
        let mut count = uniform.count;
        let first = &uniform.first;
        if let Some(account) = self.account_named(account, context) {
            let is_marked = || may_be_marked(first.subject) || may_be_marked(first.reply());
            count = if context.router.links.relays() && is_marked() {
                self.publish_marked(account, first, groups, context);
                1
            } else {
                self.publish_unmarked(account, uniform, shared, groups, context)
            };
            if context.router.links.awaits_responses() {
                context
                    .router
                    .record_responses(self.endpoint.id.slot, account, first, count);
            }
            let traffic = context
                .router
                .links
                .traffic_mut(account, self.kind.family());
            traffic.received.count_many(count, first.size());
        } else if self.forward_unloaded(account, first, context) {
            count = 1;
        } else {
            context.router.counters.dropped_no_interest += count as u64;
            let text = format!("Unknown account {} for a routed message", quoted(account));
            self.endpoint.log_rate_limited(&text, context);
            let failure = failures::dropped(
                "unknown_account",
                "another server sent them in an account that this server does not have",
            );
            self.endpoint
                .record_failure(failure.with_count(count as u64).with_detail(&text), context);
            context.router.charge(cost::ERROR);
        }
        context.router.charge(count * cost::OPERATION);
        context
            .router
            .counters
            .from_links
            .count_many(count, first.size());
        self.received.count_many(count, first.size());
        count
    }

    /// Forwards another cluster's marked reply to the requester's server, if this server has not
    /// loaded the account yet. Returns whether it did.
    #[cold]
    fn forward_unloaded(
        &self,
        account: &[u8],
        message: &Message<'_>,
        context: &mut Context<'_>,
    ) -> bool {
        let marked = ReplyMark::split(message.subject).filter(|_| self.kind == LinkKind::GatewayIn);
        let (Some((reply_mark, subject)), Ok(account)) = (marked, std::str::from_utf8(account))
        else {
            return false;
        };
        context.router.charge(cost::LOOKUP);
        // A Trunkline server has already sent the reply to the other recipients.
        let subject = if self.info.is_trunkline {
            subject
        } else {
            message.subject
        };
        let message = Message {
            subject,
            ..*message
        };
        context
            .router
            .forward_reply(account, reply_mark, &message, None)
    }

    /// Publishes messages that carry no reply mark. Returns the number handled before the budget
    /// ran out.
    #[inline]
    fn publish_unmarked(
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

    /// The status of these messages' copies, if they are MQTT messages and the link forbids their
    /// copies.
    #[inline]
    fn forbidden_copies(
        &self,
        account: AccountId,
        uniform: &UniformBatch<'_>,
        router: &Router,
    ) -> Option<CopyState> {
        // An MQTT message always has headers.
        uniform.first.header_len?;
        let policy = &router.links.get(self.endpoint.id.slot)?.policy;
        let subject = uniform.first.subject;
        (policy.permissions.is_some()
            && may_have_copies(uniform)
            && policy.imports(account, subject))
        .then(|| policy.incoming_copy(account, subject))
        .filter(|copy_state| *copy_state != CopyState::Forwarded)
    }

    /// Publishes MQTT messages with a header that tells local sessions not to expect copies.
    /// Returns the number handled before the budget ran out.
    #[inline(never)]
    fn publish_without_copies(
        &mut self,
        account: AccountId,
        uniform: &UniformBatch<'_>,
        copy_state: CopyState,
        groups: QueueGroups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        self.warn_of_missing_copy(account, &uniform.first, context);
        let payload_max = context.settings.payload_max;
        let limit = self.local_size_limit();
        let mut count = 0;
        for single in uniform.iter_single() {
            context
                .router
                .charge(single.first.tail.len() / cost::COPIED_BYTES_PER_STEP);
            let mut tail = Vec::new();
            let annotated = copy_state.annotate(&single.first, &mut tail);
            let annotated = annotated.filter(|annotated| {
                annotated.size() <= payload_max && limit.is_none_or(|limit| limit.allows(annotated))
            });
            let single = UniformBatch::single(annotated.unwrap_or(single.first));
            self.publish_from_leaf(account, &single, None, groups, context);
            count += 1;
            if context.router.is_spent() || self.failure.is_some() {
                break;
            }
        }
        count
    }

    fn warn_of_missing_copy(
        &self,
        account: AccountId,
        message: &Message<'_>,
        context: &mut Context<'_>,
    ) {
        let options = &context.settings.options;
        let name = context.settings.accounts.name(account);
        if options.mqtt.is_some()
            && Envelope::read(message.headers()).has_copy(message.subject)
            && !delivery::is_ack(message.reply())
            && (self.info.edge.as_ref()).is_some_and(|edge| edge.has_jetstream)
            && !options.has_remote_mqtt_store(name)
        {
            let text = "Persistent MQTT sessions miss the QoS 1 and 2 messages of the other side: \
                        the permissions of this leaf node link do not allow \"$MQTT.>\"";
            context.log.add_rate_limited_for_client(
                context.now,
                Level::Warn,
                self.endpoint.log_line(text),
            );
        }
    }

    /// Publishes a cross-cluster request or reply, stripping the marks, which clients must not see.
    #[cold]
    fn publish_marked(
        &mut self,
        account: AccountId,
        message: &Message<'_>,
        groups: QueueGroups<'_>,
        context: &mut Context<'_>,
    ) {
        let name = context.settings.accounts.name(account);
        let router = &mut *context.router;
        let slot = self.endpoint.id.slot;
        router.charge(cost::LOOKUP + message.tail.len() / cost::COPIED_BYTES_PER_STEP);
        let (reply_mark, subject) = ReplyMark::split(message.subject).unzip();
        let local_mark = router.links.local_mark();
        let is_leaf = self.kind.is_leaf();
        let reply_mark = reply_mark.filter(|_| !is_leaf);
        let is_from_gateway = self.kind == LinkKind::GatewayIn;
        // A Trunkline server has already sent the reply to the other recipients.
        let is_from_trunkline = is_from_gateway && self.info.is_trunkline;
        if let Some(reply_mark) = reply_mark {
            if local_mark.is_none_or(|local_mark| local_mark.cluster() != reply_mark.cluster()) {
                // No failure: the requester is in another cluster, which gets its own copy.
                router.counters.dropped_no_interest += 1;
                return;
            }
            if is_from_gateway
                && !is_from_trunkline
                && router.forward_reply(name, reply_mark, message, None)
            {
                return;
            }
        }
        let (reply_to_mark, reply) = ReplyMark::split(message.reply()).unzip();
        let subject = subject.unwrap_or(message.subject);
        let reply = reply.unwrap_or_else(|| message.reply());
        if may_be_marked(subject) || may_be_marked(reply) {
            router.counters.dropped_no_interest += 1;
            return self
                .endpoint
                .record_failure(failures::misaddressed(subject), context);
        }
        // Ignore a mark from an inbound leaf node. Routes would forward it, which would let the
        // leaf node direct replies to a cluster of its choice.
        let reply_to_mark =
            reply_to_mark.filter(|_| self.kind != LinkKind::Spoke || self.info.is_dialled);
        if let Some(reply_to_mark) = reply_to_mark {
            reply_routes::start_reply_route(router, slot, account, reply, reply_to_mark);
        }
        let mut tail = Vec::with_capacity(message.tail.len());
        let unmarked = Message::write(
            subject,
            reply,
            message.headers(),
            message.payload(),
            &mut tail,
        );
        message_origin::set_mark(context.router, reply_to_mark);
        if reply_mark.is_some() && !is_from_trunkline {
            self.publish_mapped(account, subject, &unmarked, context);
        } else {
            self.publish_unmarked(
                account,
                &UniformBatch::single(unmarked),
                None,
                groups,
                context,
            );
        }
        // The requester's server may not have announced its subscription to this one yet.
        if let Some(reply_mark) =
            reply_mark.filter(|_| is_from_trunkline && self.includes_plain_subs(groups))
        {
            let message = Message {
                subject,
                ..*message
            };
            context
                .router
                .forward_reply(name, reply_mark, &message, Some(account));
        }
        message_origin::set_mark(context.router, None);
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
        let (reply, stored_subject) = delivery::split_reply(message.reply()).unzip();
        let mut tail = Vec::new();
        let mut cache_hint = CacheHint::default();
        let headers = message.headers();
        let payload = message.payload();
        let message = reply.map_or(*message, |it| {
            Message::write(message.subject, it, headers, payload, &mut tail)
        });
        let router = &mut *context.router;
        let services = &mut *context.services;
        let sender = match self.leaf {
            Some(_) => Sender::link(router.lanes.shard(), self.endpoint.id),
            None => Sender::server(router.lanes.shard()),
        };
        let publisher = |cache_hint| Publisher {
            sender,
            scope: Scope::published(account),
            echo: true,
            hint: cache_hint,
        };
        if let Some(journal) = context.traces.journal() {
            let describe = |detail| {
                let user = self.leaf.as_ref().map(|leaf| leaf.user());
                let info = user.map(|it| it.info(detail, context.settings, context.status));
                info.unwrap_or_default()
            };
            let publisher = publisher(&mut cache_hint);
            services.publish_traced(router, Some(journal), publisher, &message, None, &describe);
            return;
        }
        if router.publish_for_stream(publisher(&mut cache_hint), message, stored_subject)
            != Published::Imported
        {
            return;
        }
        let mut cache_hint = CacheHint::default();
        match self.leaf.as_ref().filter(|_| stored_subject.is_none()) {
            Some(leaf) => {
                let describe = |detail| leaf.user().info(detail, context.settings, context.status);
                services.publish(
                    router,
                    publisher(&mut cache_hint),
                    &UniformBatch::single(message),
                    None,
                    &describe,
                )
            }
            None => services.publish_shown(router, account, sender, &message, stored_subject),
        };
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
        if let Some((reply, stored_subject)) = delivery::split_reply(uniform.first.reply()) {
            self.route_delivery(
                account,
                &uniform.first,
                reply,
                stored_subject,
                groups,
                context,
            );
            1
        } else if uniform.first.header_len.is_some()
            && traces::may_request_trace(account, uniform, context)
        {
            self.route_with_trace_check(account, uniform, shared, groups, context)
        } else if is_small_reply(uniform)
            && self.route_in_delivery_batch(
                account,
                groups,
                (uniform.first.subject, None),
                &uniform.first,
                context.router,
            )
        {
            1
        } else {
            self.route(account, uniform, shared, groups, context)
        }
    }

    #[inline]
    pub(super) fn route(
        &mut self,
        account: AccountId,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        groups: QueueGroups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        let includes_plain = self.includes_plain_subs(groups);
        let publisher = self.publisher(account, context.router);
        let routed = (context.router).publish_routed(
            publisher,
            uniform,
            shared,
            groups,
            includes_plain,
            Unwatched,
        );
        for single in uniform
            .iter_single()
            .take(routed.count)
            .take_while(|_| routed.is_response)
        {
            self.forward_to_other_accounts(
                account,
                &single.first,
                shared,
                routed.has_recipient,
                CrossingKind::Plain,
                context,
            );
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
        if self.route_in_delivery_batch(
            account,
            groups,
            (message.subject, Some(stored_subject)),
            &parts,
            router,
        ) {
            return;
        }
        let mut tail = Vec::with_capacity(message.tail.len());
        let message = Message::write(message.subject, reply, headers, payload, &mut tail);
        let uniform = UniformBatch::single(message);
        let includes_plain = self.includes_plain_subs(groups);
        let publisher = self.publisher(account, router);
        let routed = router.publish_routed(
            publisher,
            &uniform,
            None,
            groups,
            includes_plain,
            ShownSubject(stored_subject),
        );
        if routed.is_response {
            self.forward_to_other_accounts(
                account,
                &message,
                None,
                routed.has_recipient,
                CrossingKind::Delivery(stored_subject),
                context,
            );
        }
    }

    /// Forwards a message that was delivered in its own account into other accounts.
    #[cold]
    pub(super) fn forward_to_other_accounts(
        &mut self,
        account: AccountId,
        message: &Message<'_>,
        shared: Option<&Bytes>,
        is_delivered: bool,
        kind: CrossingKind<'_>,
        context: &mut Context<'_>,
    ) {
        let router = &mut *context.router;
        let services = &mut *context.services;
        let (stored_subject, journal) = match kind {
            CrossingKind::Plain => (None, None),
            CrossingKind::Delivery(stored_subject) => (Some(stored_subject), None),
            CrossingKind::Traced => (None, context.traces.journal()),
        };
        let sender = Sender::link(router.lanes.shard(), self.endpoint.id);
        match (&self.leaf, stored_subject) {
            (Some(leaf), _) => {
                let describe = |detail| leaf.user().info(detail, context.settings, context.status);
                let source = LeafSource {
                    account,
                    sender,
                    is_reached: is_delivered,
                };
                services.cross_from_leaf(
                    router,
                    source,
                    message,
                    stored_subject,
                    &describe,
                    journal,
                );
            }
            (None, Some(stored_subject)) => {
                services.respond_shown_from_link(router, account, sender, message, stored_subject)
            }
            (None, None) => {
                services.respond_from_link(router, account, sender, message, shared, journal)
            }
        }
    }

    /// Whether a message with these groups is also for plain subscriptions.
    #[inline]
    pub(super) fn includes_plain_subs(&self, groups: QueueGroups<'_>) -> bool {
        groups.is_empty() || !self.info.is_trunkline || groups.repetitions() == 0
    }

    #[inline]
    pub(super) fn publisher(&mut self, account: AccountId, router: &Router) -> Publisher<'_> {
        let audience = match self.kind {
            LinkKind::Route => Audience::ROUTED,
            LinkKind::Spoke | LinkKind::Hub => Audience::ALL,
            LinkKind::GatewayIn | LinkKind::GatewayOut => Audience::RELAYED,
        };
        Publisher {
            sender: Sender::link(router.lanes.shard(), self.endpoint.id),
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
        match &self.cached_account {
            Some((cached_name, account)) if cached_name == name => Some(*account),
            _ => {
                context.router.charge(cost::LOOKUP);
                let pinned = self.info.share.pinned_account().map(str::as_bytes);
                let account = context
                    .settings
                    .accounts
                    .find_by_name(pinned.unwrap_or(name))?;
                self.cached_account = Some((name.to_vec(), account));
                Some(account)
            }
        }
    }
}
