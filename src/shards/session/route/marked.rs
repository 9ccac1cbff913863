//! Handles requests and replies that cross a gateway. *Off the hot path.*
//!
//! A *reply mark* is a prefix that names the requester's cluster and server, so that a reply finds
//! its way back. A request has the mark in its reply subject, and a reply has it in its subject.
//!
//! Invariant: no message is published with a mark, because clients must not see one.

use super::Route;
use crate::session::failures;
use crate::session::role::Context;
use trunkline_base::budget::cost;
use trunkline_base::ids::AccountId;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::route::QueueGroups;
use trunkline_protocols::protocol::route::marks::{ReplyMark, may_be_marked};
use trunkline_routing::links::LinkKind;
use trunkline_routing::router::relay::{message_origin, reply_routes};

impl Route {
    /// Publishes a cross-cluster request or reply without its marks.
    #[cold]
    pub(super) fn publish_marked(
        &mut self,
        account: AccountId,
        message: &Message<'_>,
        groups: QueueGroups<'_>,
        context: &mut Context<'_>,
    ) {
        let name = context.settings.accounts.name(account);
        let router = &mut *context.router;
        router.charge(cost::LOOKUP + message.tail.len() / cost::COPIED_BYTES_PER_STEP);

        // Trunkline sends a reply to all of its recipients. nats-server sends it to this server
        // alone, which has to pass it on.
        let is_from_gateway = self.kind == LinkKind::GatewayIn;
        let is_from_trunkline = is_from_gateway && self.info.is_trunkline;
        let (subject_mark, subject) = split_mark(message.subject, !self.kind.is_leaf());
        if let Some(mark) = subject_mark {
            if router
                .links
                .local_mark()
                .is_none_or(|local| local.cluster() != mark.cluster())
            {
                // No failure: the requester is in another cluster, which gets its own copy.
                router.counters.dropped_no_interest += 1;
                return;
            }
            if is_from_gateway
                && !is_from_trunkline
                && router.forward_reply(name, mark, message, None)
            {
                return;
            }
        }

        // Ignore a mark from an inbound leaf node. Routes would forward it, which would let the
        // leaf node direct replies to a cluster of its choice.
        let is_inbound_leaf = self.kind == LinkKind::Spoke && !self.info.is_dialled;
        let (reply_mark, reply) = split_mark(message.reply(), !is_inbound_leaf);
        if may_be_marked(subject) || may_be_marked(reply) {
            router.counters.dropped_no_interest += 1;
            return self
                .endpoint
                .record_failure(failures::misaddressed(subject), context);
        }
        if let Some(mark) = reply_mark {
            reply_routes::start_reply_route(router, self.endpoint.id.slot, account, reply, mark);
        }

        // The router holds the reply subject's mark for the duration of the publish.
        let mut tail = Vec::with_capacity(message.tail.len());
        let headers = message.headers();
        let unmarked = Message::write(subject, reply, headers, message.payload(), &mut tail);
        message_origin::set_mark(router, reply_mark);
        if subject_mark.is_some() && !is_from_trunkline {
            self.publish_mapped(account, subject, &unmarked, context);
        } else {
            let single = UniformBatch::single(unmarked);
            self.publish_unmarked(account, &single, None, groups, context);
        }

        // The requester's server may not have announced its subscription to this one yet.
        if is_from_trunkline
            && self.includes_plain_subs(groups)
            && let Some(mark) = subject_mark
        {
            let message = Message {
                subject,
                ..*message
            };
            context
                .router
                .forward_reply(name, mark, &message, Some(account));
        }
        message_origin::set_mark(context.router, None);
    }

    /// Forwards another cluster's marked reply to the requester's server, if this server has not
    /// loaded the account yet. Returns whether it did.
    #[cold]
    pub(super) fn forward_unloaded(
        &self,
        account: &[u8],
        mut message: Message<'_>,
        context: &mut Context<'_>,
    ) -> bool {
        if self.kind == LinkKind::GatewayIn
            && let Some((mark, subject)) = ReplyMark::split(message.subject)
            && let Ok(account) = str::from_utf8(account)
        {
            context.router.charge(cost::LOOKUP);
            // A Trunkline server has already sent the reply to the other recipients.
            if self.info.is_trunkline {
                message.subject = subject;
            }
            return context.router.forward_reply(account, mark, &message, None);
        }
        false
    }
}

/// Splits a subject into its mark, if any, and the rest. An untrusted mark is discarded.
fn split_mark(subject: &[u8], is_trusted: bool) -> (Option<ReplyMark>, &[u8]) {
    match ReplyMark::split(subject) {
        Some((mark, rest)) => (is_trusted.then_some(mark), rest),
        None => (None, subject),
    }
}
