//! Forwards a reply from another cluster to its target server in this cluster. The reply subject's
//! mark (routing prefix) identifies that server. *Off the hot path.*
//!
//! The route to that server may be on a different shard than the gateway. The encoded lines are
//! then sent to that shard as a control message, in order with other messages.

use super::{LinkKey, Links, OpenLink, Router};
use crate::interest::{Audience, CacheHint, Recipients, Scope};
use crate::links::LinkKind;
use crate::router::{LinkControl, link_mail};
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::route::marks::ReplyMark;
use trunkline_protocols::protocol::route::writer;

/// A reply in transit to the shard that owns a route.
#[derive(Debug)]
pub struct MarkedReply {
    route: LinkKey,
    lines: Vec<u8>,
    /// The reply's account and subject, if it was also just published to that shard. The reply is
    /// redundant if the route has interest in them.
    published: Option<(AccountId, Box<[u8]>)>,
}

impl Links {
    /// The route that carries `account` to the server that created a mark.
    fn route_to(&self, mark: ReplyMark, account: &str) -> Option<&OpenLink> {
        let mut routes = self.peers().filter(|link| link.kind == LinkKind::Route);
        routes.find(|route| route.hash == mark.server() && route.share.contains(account))
    }

    /// The other shard through which this shard's messages reach a link. `None` if they reach it
    /// locally.
    fn other_shard_for(&self, link_key: LinkKey) -> Option<ShardId> {
        let local = self.find_by_key(link_key);
        if local.is_some_and(|link| !self.moving.has_left(link.id.slot)) {
            return None;
        }
        self.shard_of(link_key)
    }
}

impl Router {
    /// Forwards a marked reply to its target server in this cluster. Returns whether a route leads
    /// there. `published_in` is the account in which the reply was also just published normally, if
    /// any. The reply is then forwarded only if that publish did not reach the route.
    pub fn forward_reply(
        &mut self,
        account: &str,
        mark: ReplyMark,
        message: &Message<'_>,
        published_in: Option<AccountId>,
    ) -> bool {
        let is_valid = writer::are_valid_args([message.subject, message.reply(), b""]);
        let route = self.links.route_to(mark, account);
        let Some(route) = route.filter(|route| route.has_headers && is_valid) else {
            return false;
        };
        let account_field = route.share.pinned_account().map_or(account, |_| "");
        let route = route.key();
        let shard = self.links.other_shard_for(route);

        // A publish that went to a local route has delivered the reply. If it went to another
        // shard, only that shard can tell.
        let published_in = published_in
            .filter(|account| self.reaches_route(route, shard, *account, message.subject));
        if shard.is_none() && published_in.is_some() {
            return true;
        }

        let mut lines = Vec::new();
        writer::write_head(account_field.as_bytes(), message, true, &mut lines);
        lines.extend_from_slice(message.tail);
        let reply = MarkedReply {
            route,
            lines,
            published: published_in.map(|account| (account, message.subject.into())),
        };

        match shard {
            Some(shard) => link_mail::send_control(self, shard, LinkControl::Reply(reply)),
            None => self.write_reply(&reply),
        }
        true
    }

    /// Handles [`LinkControl::Reply`].
    pub fn write_reply(&mut self, reply: &MarkedReply) {
        if let Some((account, subject)) = &reply.published
            && self.reaches_route(reply.route, None, *account, subject)
        {
            return;
        }

        match self.links.find_by_key(reply.route) {
            None => self.counters.dropped_interest_gone += 1,
            Some(route) if self.outboxes.pending(route.id.slot) < route.policy.pending_max => {
                route.write(&mut self.outboxes, |out| out.extend(&reply.lines));
            }
            Some(_) => self.counters.dropped_link_full += 1,
        }
    }

    /// Whether normal routing sends a gateway's message with `subject` to `route`. If `shard` is
    /// given, the route is on that shard, and the result is whether the message goes to that shard.
    fn reaches_route(
        &mut self,
        route: LinkKey,
        shard: Option<ShardId>,
        account: AccountId,
        subject: &[u8],
    ) -> bool {
        let scope = Scope::new(account, Audience::RELAYED);
        let slot = self.links.find_by_key(route).map(|route| route.id.slot);
        let resolved = self
            .interest
            .answer(scope, subject, &mut CacheHint::default());

        resolved.is_some_and(|resolved| match (shard, resolved.answer.recipients()) {
            (Some(shard), _) => resolved.answer.shards().contains(shard),
            (None, Recipients::Many(fanout)) => {
                slot.is_some_and(|slot| fanout.links.contains(&slot))
            }
            (None, _) => false,
        })
    }
}
