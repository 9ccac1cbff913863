//! Decides whether a message may be forwarded on a link, and in which form. *Hot path* on a server
//! with leaf nodes or gateways.

use super::{ApiTurn, Links, OpenLink, imports_copy};
use crate::account::Accounts;
use crate::interest::{Audience, LinkLocation};
use crate::lanes::{Origin, Routing};
use crate::links::{Family, LinkKind};
use crate::router::delivery::{Copy, Delivering};
use crate::router::link_delivery::HANDED_ON;
use crate::router::{Outboxes, SystemApi, Watch};
use std::borrow::Cow;
use std::time::Duration;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::mqtt::copies::{Copied, may_have_copies};
use trunkline_protocols::protocol::route::delivery::is_ack;
use trunkline_protocols::protocol::route::marks::{Mark, may_be_marked};

/// How long other clusters are assumed not to know of a new subscription (as in nats-server).
pub(super) const UNKNOWN_FOR: Duration = Duration::from_secs(2);

impl Links {
    /// The link on which a message arrived, or `None` if it counts as a client's message.
    ///
    /// A message from a leaf node link keeps its link after a service import, because a hub sends a
    /// request to every server of a cluster, and each of them imports it. An imported message from
    /// any other kind of link counts as a client's message. So does a response
    /// ([`Origin::Response`]), because only one server awaits it.
    #[inline]
    fn sender_of(&self, routing: &Routing) -> Option<&OpenLink> {
        let is_linked = routing.publisher.origin() == Origin::Link;
        let id = routing.publisher.connection().filter(|_| is_linked)?;
        let shard = routing.publisher.shard;
        let slot = id.slot;
        let link = if shard == self.shard {
            self.get(slot)
        } else {
            self.directory.get(LinkLocation { shard, slot })
        };
        let link = link.filter(|link| link.id == id)?;
        let is_as_client = routing.scope.audience() == Audience::SERVED
            && (!link.kind.is_leaf() || self.api_turn() == ApiTurn::Taken);
        (!is_as_client).then_some(link)
    }

    /// Whether a message may be forwarded on `link`. The kind of `link` must accept messages from
    /// the kind of link that received it, and the message must not return to its origin (the leaf
    /// cluster that it came from).
    #[inline]
    pub(in crate::router) fn may_pass(&self, link: &OpenLink, routing: &Routing) -> bool {
        let Some(relay) = &self.relay else {
            return true;
        };
        let sender = self.sender_of(routing);
        let is_routed = routing.scope.audience() == Audience::ROUTED;
        let kind = sender
            .map(|it| it.kind)
            .or_else(|| is_routed.then_some(LinkKind::Route));
        let origin = match kind.map(LinkKind::family) {
            Some(Family::Routes) => &relay.passing.origin,
            Some(Family::Leafs) => sender.map_or(&[][..], OpenLink::origin),
            Some(Family::Gateways) | None => &[],
        };
        let is_handed_on = !is_routed
            && routing.hops >= HANDED_ON
            && kind == Some(LinkKind::Route)
            && link.kind != LinkKind::GatewayIn;
        let has_crossed = || {
            let first = sender.and_then(|sender| sender.edge.as_ref()?.account);
            let first = first.unwrap_or_else(|| routing.scope.account());
            link.importer_from(first).is_some()
        };
        let is_echo = match link.kind {
            // Only the hub has the import that carries a message into another account of its leaf
            // node.
            LinkKind::Spoke => link.origin() == origin && !has_crossed(),
            // Otherwise every server of a leaf cluster would send back what it imported from a hub.
            LinkKind::Hub => {
                link.origin() == origin || kind == Some(LinkKind::Hub) && has_crossed()
            }
            LinkKind::Route | LinkKind::GatewayIn | LinkKind::GatewayOut => false,
        };
        (link.kind.gets_from(kind) || is_handed_on) && !is_echo
    }

    /// The prefix to put on a reply subject for this link, if any.
    fn mark_for(&self, link: &OpenLink, copy: &Copy<'_>, outboxes: &Outboxes) -> Option<Mark> {
        let relay = self.relay.as_ref()?;
        let reply = copy.uniform.first.reply();
        if reply.is_empty() || is_ack(reply) {
            return None;
        }
        match link.kind {
            // A service import has replaced the reply subject.
            LinkKind::Route if copy.routing.scope.audience() == Audience::SERVED => None,
            // The other server has a reply route of its own.
            LinkKind::Route => relay
                .passing
                .mark
                .filter(|_| self.sender_of(&copy.routing).is_some()),
            LinkKind::GatewayOut => {
                let at = relay.subscribed_at.get(&copy.routing.scope.account())?;
                let own = relay.gateway.as_ref().map(|(_, mark)| *mark);
                own.filter(|_| outboxes.now().since(*at) < UNKNOWN_FOR)
            }
            LinkKind::Spoke | LinkKind::Hub | LinkKind::GatewayIn => None,
        }
    }
}

impl OpenLink {
    /// A leaf node's account, if it receives the messages of `account` through stream imports.
    #[inline]
    fn importer_from(&self, account: AccountId) -> Option<AccountId> {
        self.edge.as_ref()?.account.filter(|own| *own != account)
    }

    /// Whether a queue group member behind this link may receive a message.
    #[inline]
    pub(in crate::router) fn exports_to_group(
        &self,
        copy: &Copy<'_>,
        queue: &[u8],
        accounts: &Accounts,
    ) -> bool {
        let account = copy.routing.scope.account();
        let subject = copy.uniform.first.subject;
        match self.importer_from(account) {
            None => self.terms.exports(account, subject, queue),
            Some(own) => imported(accounts, own, account, subject)
                .next()
                .is_some_and(|subject| self.terms.exports(own, &subject, queue)),
        }
    }
}

/// The subjects under which `importer` gets a message of `exporter`.
pub(super) fn imported<'a>(
    accounts: &'a Accounts,
    importer: AccountId,
    exporter: AccountId,
    subject: &'a [u8],
) -> impl Iterator<Item = Cow<'a, [u8]>> {
    let imports = accounts
        .get(importer)
        .into_iter()
        .flat_map(|it| &it.streams);
    let taking = imports.filter(move |import| import.from == exporter && import.takes(subject));
    taking.map(|import| import.subject_here(subject))
}

impl<W: Watch> Delivering<'_, W> {
    /// Writes messages to a link, if they may be forwarded there. Returns whether the link counts
    /// as a recipient.
    pub(in crate::router) fn relay_to_link<'p>(
        &mut self,
        copy: &Copy<'_>,
        slot: Slot,
        names: impl ExactSizeIterator<Item = &'p [u8]> + Clone,
    ) -> bool {
        let link = self.links.get(slot);
        let Some(link) = link.filter(|link| self.links.may_pass(link, &copy.routing)) else {
            return false;
        };
        let account = copy.routing.scope.account();
        let first = &copy.uniform.first;
        if let Some(importer) = link.importer_from(account) {
            return self.import_to_leaf(copy, slot, importer, &names.collect::<Vec<_>>());
        }
        // A mapping or a consumer can produce a subject with a routing prefix. The other server
        // would strip it and publish the rest, bypassing all permissions.
        if may_be_marked(first.subject)
            || names.len() == 0 && !link.terms.exports(account, first.subject, b"")
        {
            return false;
        }
        let border = link.terms.border.as_ref();
        if border.is_some_and(|border| border.carries(SystemApi::Asks, first.subject)) {
            return self.forward_to_hub(copy, slot, &names.collect::<Vec<_>>());
        }
        let of_reply = self.links.mark_for(link, copy, self.outboxes);
        let of_subject = self.links.reply_route(link, account, first.subject);
        let sender = match link.kind {
            // After a service import, the message no longer counts as coming from a leaf node.
            _ if copy.routing.scope.audience() == Audience::SERVED => None,
            LinkKind::Route => self.links.sender_of(&copy.routing),
            _ => None,
        };
        let edge = sender
            .filter(|it| it.kind.is_leaf())
            .and_then(|it| it.edge.as_ref());
        let origin = edge
            .filter(|edge| edge.is_cluster)
            .map(|edge| edge.origin.clone());
        let origin = origin.as_deref().unwrap_or_default();
        if of_reply.is_none() && of_subject.is_none() {
            if link.kind.is_leaf() && may_have_copies(copy.uniform) {
                let copied = link.terms.outgoing_copy(account, first.subject);
                return self.write_with_note(copy, slot, &names, copied);
            }
            return self.write_to_link(copy, slot, names, origin);
        }
        let marked =
            |mark: Option<Mark>, text| mark.map_or_else(|| Vec::from(text), |it| it.before(text));
        let subject = marked(of_subject, first.subject);
        let reply = marked(of_reply, first.reply());
        for one in copy.uniform.singly() {
            let mut tail = Vec::new();
            let headers = one.first.headers();
            let payload = one.first.payload();
            let uniform = UniformBatch::of_one(Message::write(
                &subject, &reply, headers, payload, &mut tail,
            ));
            let copy = Copy {
                uniform: &uniform,
                shared: None,
                routing: copy.routing,
            };
            self.write_to_link(&copy, slot, names.clone(), origin);
        }
        true
    }

    /// Sends another account's messages to a leaf node, once per matching import.
    #[cold]
    fn import_to_leaf(
        &mut self,
        copy: &Copy<'_>,
        slot: Slot,
        importer: AccountId,
        mut names: &[&[u8]],
    ) -> bool {
        let accounts = self.subscribers.accounts();
        let first = &copy.uniform.first;
        let exporter = copy.routing.scope.account();
        let mut is_wanted = false;
        let has_qos = may_have_copies(copy.uniform);
        let lacks_copy = has_qos && !imports_copy(accounts, importer, exporter, first.subject);
        for subject in imported(accounts, importer, exporter, first.subject) {
            let link = self.links.get(slot);
            let is_plain = copy.routing.hops < HANDED_ON
                && link.is_some_and(|it| it.terms.exports(importer, &subject, b""));
            if names.is_empty() && !is_plain {
                continue;
            }
            let uniform = copy.uniform.with_first(Message {
                subject: &subject,
                ..*first
            });
            // Only the first import carries the queue names, so that each group gets the message
            // once.
            let groups = std::mem::take(&mut names).iter().copied();
            let copy = Copy {
                uniform: &uniform,
                ..*copy
            };
            let copied = link.filter(|_| has_qos).map(|link| {
                if lacks_copy {
                    Copied::Missing
                } else {
                    link.terms.outgoing_copy(importer, &subject)
                }
            });
            is_wanted |= match copied {
                Some(copied) => self.write_with_note(&copy, slot, &groups, copied),
                None => self.write_to_link(&copy, slot, groups, b""),
            };
        }
        is_wanted
    }
}
