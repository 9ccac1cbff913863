//! Decides whether a message may be forwarded on a link, and in which form. *Hot path* on a server
//! with leaf nodes or gateways.
//!
//! - If a whole cluster is a leaf node, the hub sends a message to each of its servers that has a
//!   matching subscription. They do not forward it to each other, even behind a service import, so
//!   a queue group receives it once per server that has a member. JetStream executes a request
//!   once.
//! - A message that an import on a leaf node brings into another account is not sent back to a hub.
//!   An import that connects two accounts of the hub belongs on the hub.
//! - A response through a service import reaches every subscriber of the reply subject. nats-server
//!   does not forward it from the hub to the other servers of a leaf cluster.

use super::{ApiRole, Links, OpenLink, imports_copy};
use crate::account::Accounts;
use crate::interest::{Audience, LinkLocation};
use crate::lanes::{Origin, Routing};
use crate::links::{LinkFamily, LinkKind};
use crate::router::delivery::{Delivering, Envelope};
use crate::router::link_delivery::REDIRECTED_HOPS;
use crate::router::{Outboxes, SystemApi, Watch};
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::mqtt::copies::{CopyState, may_have_copies};
use trunkline_protocols::protocol::route::delivery::is_ack;
use trunkline_protocols::protocol::route::marks::{ReplyMark, may_be_marked};

/// How long other clusters are assumed not to know of a new subscription (as in nats-server).
pub(super) const INTEREST_PROPAGATION_DELAY: Duration = Duration::from_secs(2);

impl Links {
    /// The link on which a message arrived, or `None` if it counts as a client's message.
    ///
    /// A message from a leaf node link keeps its link after a service import, because a hub sends a
    /// request to every server of a cluster, and each of them imports it. An imported message from
    /// any other kind of link counts as a client's message. So does a response
    /// ([`Origin::Response`]), because only one server awaits it.
    #[inline]
    fn sender_of(&self, routing: &Routing) -> Option<&OpenLink> {
        if routing.publisher.origin() != Origin::Link {
            return None;
        }
        let id = routing.publisher.connection()?;
        let shard = routing.publisher.shard;
        let slot = id.slot;
        let link = if shard == self.shard {
            self.get(slot)
        } else {
            self.directory.get(LinkLocation { shard, slot })
        };

        // The slot may have been reused.
        let link = link.filter(|link| link.id == id)?;
        let counts_as_client = routing.scope.audience() == Audience::SERVED
            && (!link.kind.is_leaf() || self.api_role() == ApiRole::Imported);
        (!counts_as_client).then_some(link)
    }

    /// Whether a message may be forwarded on `link`. The kind of `link` must accept messages from
    /// the kind of link that received it, and the message must not return to its origin (the leaf
    /// cluster that it came from), except to a leaf node in another account.
    #[inline]
    pub(in crate::router) fn may_forward(&self, link: &OpenLink, routing: &Routing) -> bool {
        let Some(relay) = &self.relay else {
            return true;
        };

        let sender = self.sender_of(routing);
        let is_routed = routing.scope.audience() == Audience::ROUTED;
        let source_kind = sender
            .map(|sender| sender.kind)
            .or_else(|| is_routed.then_some(LinkKind::Route));
        let origin = match source_kind.map(LinkKind::family) {
            Some(LinkFamily::Routes) => &relay.context.origin,
            Some(LinkFamily::Leafs) => sender.map_or(&[][..], OpenLink::origin),
            Some(LinkFamily::Gateways) | None => &[],
        };

        let is_rerouted = !is_routed
            && routing.hops >= REDIRECTED_HOPS
            && source_kind == Some(LinkKind::Route)
            && link.kind != LinkKind::GatewayIn;

        let crossed_accounts = || {
            let source_account = sender.and_then(|sender| sender.edge.as_ref()?.account);
            let source_account = source_account.unwrap_or_else(|| routing.scope.account());
            link.importer_from(source_account).is_some()
        };
        let is_echo = match link.kind {
            // Only the hub has the import that carries a message into another account of its leaf
            // node.
            LinkKind::Spoke => link.origin() == origin && !crossed_accounts(),
            // Otherwise every server of a leaf cluster would send back what it imported from a hub.
            LinkKind::Hub => {
                link.origin() == origin || source_kind == Some(LinkKind::Hub) && crossed_accounts()
            }
            LinkKind::Route | LinkKind::GatewayIn | LinkKind::GatewayOut => false,
        };

        (link.kind.receives_messages_from(source_kind) || is_rerouted) && !is_echo
    }

    /// The prefix to put on a reply subject for this link, if any.
    fn reply_prefix_for(
        &self,
        link: &OpenLink,
        envelope: &Envelope<'_>,
        outboxes: &Outboxes,
    ) -> Option<ReplyMark> {
        let relay = self.relay.as_ref()?;
        let reply = envelope.uniform.first.reply();
        if reply.is_empty() || is_ack(reply) {
            return None;
        }

        match link.kind {
            // A service import has replaced the reply subject.
            LinkKind::Route if envelope.routing.scope.audience() == Audience::SERVED => None,
            // The other server has a reply route of its own.
            LinkKind::Route => {
                let mark = relay.context.mark?;
                self.sender_of(&envelope.routing).and(Some(mark))
            }
            LinkKind::GatewayOut => {
                let subscribed_at = relay.subscribed_at.get(&envelope.routing.scope.account())?;
                if outboxes.now().since(*subscribed_at) >= INTEREST_PROPAGATION_DELAY {
                    return None;
                }
                relay.local_mark
            }
            LinkKind::Spoke | LinkKind::Hub | LinkKind::GatewayIn => None,
        }
    }

    /// The cluster that a message came from, if it came from a leaf node that is clustered.
    #[inline]
    fn leaf_cluster_of(&self, routing: &Routing) -> Option<Arc<[u8]>> {
        // After a service import, the message no longer counts as coming from a leaf node.
        if routing.scope.audience() == Audience::SERVED {
            return None;
        }
        let sender = self.sender_of(routing)?;
        let edge = sender.edge.as_ref()?;
        (sender.kind.is_leaf() && edge.is_cluster).then(|| Arc::clone(&edge.origin))
    }
}

impl OpenLink {
    /// A leaf node's account, if it receives the messages of `account` through stream imports.
    #[inline]
    fn importer_from(&self, account: AccountId) -> Option<AccountId> {
        self.edge
            .as_ref()?
            .account
            .filter(|leaf_account| *leaf_account != account)
    }

    /// Whether a queue group member behind this link may receive a message.
    #[inline]
    pub(in crate::router) fn exports_to_group(
        &self,
        envelope: &Envelope<'_>,
        queue: &[u8],
        accounts: &Accounts,
    ) -> bool {
        let account = envelope.routing.scope.account();
        let subject = envelope.uniform.first.subject;
        match self.importer_from(account) {
            None => self.policy.exports(account, subject, queue),
            Some(leaf_account) => imported_subjects(accounts, leaf_account, account, subject)
                .next()
                .is_some_and(|subject| self.policy.exports(leaf_account, &subject, queue)),
        }
    }
}

/// The subjects under which `importer` gets a message of `exporter`.
pub(super) fn imported_subjects<'a>(
    accounts: &'a Accounts,
    importer: AccountId,
    exporter: AccountId,
    subject: &'a [u8],
) -> impl Iterator<Item = Cow<'a, [u8]>> {
    accounts
        .get(importer)
        .into_iter()
        .flat_map(|account| &account.stream_imports)
        .filter(move |import| import.from == exporter && import.matches(subject))
        .map(|import| import.local_subject(subject))
}

impl<W: Watch> Delivering<'_, W> {
    /// Writes messages to a link, if they may be forwarded there. Returns whether the link counts
    /// as a recipient.
    pub(in crate::router) fn relay_to_link<'p>(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        queue_names: impl ExactSizeIterator<Item = &'p [u8]> + Clone,
    ) -> bool {
        let link = self.links.get(slot);
        let Some(link) = link.filter(|link| self.links.may_forward(link, &envelope.routing)) else {
            return false;
        };

        if let Some(leaf) = &link.policy.leaf
            && let Some(permissions) = &leaf.user_permissions
            && permissions.hides_stored_subjects()
            && self.has_hidden_message(envelope, permissions)
        {
            return self.relay_without_hidden(envelope, slot, &Vec::from_iter(queue_names));
        }

        let account = envelope.routing.scope.account();
        let first = &envelope.uniform.first;
        if let Some(importer) = link.importer_from(account) {
            return self.import_to_leaf(envelope, slot, importer, &queue_names.collect::<Vec<_>>());
        }

        // A mapping or a consumer can produce a subject with a routing prefix. The other server
        // would strip it and publish the rest, bypassing all permissions.
        if may_be_marked(first.subject)
            || queue_names.len() == 0 && !link.policy.exports(account, first.subject, b"")
        {
            return false;
        }
        if let Some(leaf) = &link.policy.leaf
            && leaf.carries(SystemApi::Sends, first.subject)
        {
            return self.forward_to_hub(envelope, slot, &queue_names.collect::<Vec<_>>());
        }

        let reply_prefix = self.links.reply_prefix_for(link, envelope, self.outboxes);
        let subject_prefix = self.links.reply_route(link, account, first.subject);
        let origin = match link.kind {
            LinkKind::Route => self.links.leaf_cluster_of(&envelope.routing),
            _ => None,
        };
        let origin = origin.as_deref().unwrap_or_default();
        if reply_prefix.is_none() && subject_prefix.is_none() {
            if link.kind.is_leaf() && may_have_copies(envelope.uniform) {
                let copy_state = link.policy.outgoing_copy(account, first.subject);
                return self.write_with_note(envelope, slot, &queue_names, copy_state);
            }
            return self.write_to_link(envelope, slot, queue_names, origin);
        }

        // With a mark on the subject or the reply subject, each message is encoded again.
        let with_prefix = |mark: Option<ReplyMark>, text| {
            mark.map_or_else(|| Vec::from(text), |mark| mark.prepend_to(text))
        };
        let subject = with_prefix(subject_prefix, first.subject);
        let reply = with_prefix(reply_prefix, first.reply());
        for single in envelope.uniform.iter_single() {
            let mut tail = Vec::new();
            let headers = single.first.headers();
            let payload = single.first.payload();
            let marked = Message::write(&subject, &reply, headers, payload, &mut tail);
            let uniform = UniformBatch::single(marked);
            let envelope = envelope.with_rewritten(&uniform);
            self.write_to_link(&envelope, slot, queue_names.clone(), origin);
        }
        true
    }

    /// Sends another account's messages to a leaf node, once per matching import.
    #[cold]
    fn import_to_leaf(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        importer: AccountId,
        mut queue_names: &[&[u8]],
    ) -> bool {
        let accounts = self.subscribers.accounts();
        let first = &envelope.uniform.first;
        let exporter = envelope.routing.scope.account();
        let mut has_recipient = false;

        let has_qos = may_have_copies(envelope.uniform);
        let lacks_copy = has_qos && !imports_copy(accounts, importer, exporter, first.subject);
        for subject in imported_subjects(accounts, importer, exporter, first.subject) {
            let link = self.links.get(slot);
            let reaches_plain_subscriptions = envelope.routing.hops < REDIRECTED_HOPS
                && link.is_some_and(|link| link.policy.exports(importer, &subject, b""));
            if queue_names.is_empty() && !reaches_plain_subscriptions {
                continue;
            }

            let uniform = envelope.uniform.with_first(Message {
                subject: &subject,
                ..*first
            });
            let envelope = envelope.with_batch(&uniform);

            // Only the first import carries the queue names, so that each group gets the message
            // once.
            let groups = std::mem::take(&mut queue_names).iter().copied();
            has_recipient |= if has_qos && let Some(link) = link {
                let copy_state = if lacks_copy {
                    CopyState::Missing
                } else {
                    link.policy.outgoing_copy(importer, &subject)
                };
                self.write_with_note(&envelope, slot, &groups, copy_state)
            } else {
                self.write_to_link(&envelope, slot, groups, b"")
            };
        }
        has_recipient
    }
}
