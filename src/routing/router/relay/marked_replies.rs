//! Replies of other clusters for the server of this one whose mark they have. *Off the hot path.*
//!
//! The route to that server may be on another shard than the gateway. That shard then gets the lines
//! by mail, in order with the messages.

use super::{LinkName, Links, OpenLink, Router};
use crate::links::LinkKind;
use crate::router::LinkMail;
use trunkline_base::ids::ShardId;
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::route::marks::Mark;
use trunkline_protocols::protocol::route::writer;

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
    /// leads there. If it `was_counted`, the route gets it only if it has got nothing since
    /// [`Router::count_before_reply`].
    pub fn forward_reply(
        &mut self,
        (account, to): (&str, Mark),
        message: &Message<'_>,
        was_counted: bool,
    ) -> bool {
        let fits = writer::are_words([message.subject, message.reply(), b""]);
        let route = self.links.route_to(to, account);
        let Some(route) = route.filter(|route| route.has_headers && fits) else {
            return false;
        };
        let (name, mut lines) = (route.name(), Vec::new());
        let account = route.share.pinned_account().map_or(account, |_| "");
        writer::write_head(account.as_bytes(), message, true, &mut lines);
        lines.extend_from_slice(message.tail);
        match self.links.other_shard_for(name) {
            Some(shard) => self.mail(shard, LinkMail::Reply(name, lines, was_counted)),
            None => self.write_reply(name, &lines, was_counted),
        }
        true
    }

    /// A marked reply is about to be published as usual, and may not reach its server in this way.
    pub fn count_before_reply(&mut self, account: &str, to: Mark) {
        let Some(name) = self.links.route_to(to, account).map(OpenLink::name) else {
            return;
        };
        match self.links.other_shard_for(name) {
            Some(shard) => self.mail(shard, LinkMail::Count(name)),
            None => self.count_for_reply(name),
        }
    }

    /// Follows [`LinkMail::Count`].
    pub fn count_for_reply(&mut self, route: LinkName) {
        let route = self.links.named(route);
        let sent = route.map_or(0, |route| self.outboxes.traffic(route.id.slot).messages);
        if let Some(relay) = &mut self.links.relay {
            relay.counted = sent;
        }
    }

    /// Follows [`LinkMail::Reply`].
    pub fn write_reply(&mut self, route: LinkName, lines: &[u8], was_counted: bool) {
        let counted = self.links.relay.as_ref().map_or(0, |relay| relay.counted);
        let Some(route) = self.links.named(route) else {
            self.counters.dropped_interest_gone += 1;
            return;
        };
        if was_counted && self.outboxes.traffic(route.id.slot).messages != counted {
            return;
        }
        match self.outboxes.pending(route.id.slot) < route.terms.pending_max {
            true => route.write(&mut self.outboxes, |into| into.extend_from_slice(lines)),
            false => self.counters.dropped_link_full += 1,
        }
    }
}
