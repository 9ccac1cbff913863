//! Replies of other clusters for the server of this one whose mark they have. *Off the hot path.*
//!
//! The route to that server may be on another shard than the gateway. That shard then gets the
//! lines by mail, in order with the messages.

use super::{LinkName, Links, OpenLink, Router};
use crate::interest::{Audience, Memo, Recipients, Scope};
use crate::links::LinkKind;
use crate::router::{LinkMail, link_mail};
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::route::marks::Mark;
use trunkline_protocols::protocol::route::writer;

/// A reply on its way to the shard of a route.
#[derive(Debug)]
pub struct MarkedReply {
    route: LinkName,
    lines: Vec<u8>,
    /// Its account and subject, if it has just been published to that shard too. It is not needed
    /// if the route wants these.
    published: Option<(AccountId, Box<[u8]>)>,
}

impl Links {
    /// The route of an account to the server that has made a mark.
    fn route_to(&self, to: Mark, account: &str) -> Option<&OpenLink> {
        let mut routes = self.peers().filter(|link| link.kind == LinkKind::Route);
        routes.find(|route| route.hash == to.server() && route.share.has(account))
    }

    /// The other shard on which a link gets the messages of this one. `None` if it gets them here.
    fn other_shard_for(&self, name: LinkName) -> Option<ShardId> {
        let is_here = |link: &OpenLink| !self.moving.has_left(link.id.slot);
        let shard = self.shard_of(name);
        shard.filter(|_| !self.named(name).is_some_and(is_here))
    }
}

impl Router {
    /// Gives a marked reply to the server of this cluster that it is for. Returns whether a route
    /// leads there. If it has just been published as usual, in the account `published_in`, the
    /// route gets it only if it has not got it in that way.
    pub fn forward_reply(
        &mut self,
        (account, to): (&str, Mark),
        message: &Message<'_>,
        published_in: Option<AccountId>,
    ) -> bool {
        let fits = writer::are_words([message.subject, message.reply(), b""]);
        let route = self.links.route_to(to, account);
        let Some(route) = route.filter(|route| route.has_headers && fits) else {
            return false;
        };
        let named = route.share.pinned_account().map_or(account, |_| "");
        let route = route.name();
        let shard = self.links.other_shard_for(route);
        let published_in = published_in
            .filter(|account| self.is_published_towards(route, shard, *account, message.subject));
        if shard.is_none() && published_in.is_some() {
            return true;
        }
        let mut lines = Vec::new();
        writer::write_head(named.as_bytes(), message, true, &mut lines);
        lines.extend_from_slice(message.tail);
        let reply = MarkedReply {
            route,
            lines,
            published: published_in.map(|account| (account, message.subject.into())),
        };
        match shard {
            Some(shard) => link_mail::mail(self, shard, LinkMail::Reply(reply)),
            None => self.write_reply(&reply),
        }
        true
    }

    /// Follows [`LinkMail::Reply`].
    pub fn write_reply(&mut self, reply: &MarkedReply) {
        if let Some((account, subject)) = &reply.published
            && self.is_published_towards(reply.route, None, *account, subject)
        {
            return;
        }
        match self.links.named(reply.route) {
            None => self.counters.dropped_interest_gone += 1,
            Some(route) if self.outboxes.pending(route.id.slot) < route.terms.pending_max => {
                route.write(&mut self.outboxes, |into| into.extend(&reply.lines));
            }
            Some(_) => self.counters.dropped_link_full += 1,
        }
    }

    /// Whether a message of a gateway goes to a route of this shard, or else to the route's
    /// `shard`.
    fn is_published_towards(
        &mut self,
        route: LinkName,
        shard: Option<ShardId>,
        account: AccountId,
        subject: &[u8],
    ) -> bool {
        let scope = Scope::new(account, Audience::RELAYED);
        let slot = self.links.named(route).map(|route| route.id.slot);
        let known = self.interest.answer(scope, subject, &mut Memo::default());
        known.is_some_and(|known| match (shard, known.answer.recipients()) {
            (Some(shard), _) => known.answer.shards().contains(shard),
            (None, Recipients::Many(all)) => slot.is_some_and(|slot| all.links.contains(&slot)),
            (None, _) => false,
        })
    }
}
