//! Replies that must find a subscription of which no link has told yet. *Off the hot path.*
//!
//! Between clusters, interest and messages take different connections. So a request can overtake
//! the subscription for its reply, and its server marks the reply subject. A **way back** stands in
//! for that subscription until it comes, or for two seconds. What takes it gets the mark again.
//!
//! nats-server gives a marked reply to that one gateway only, and the requester's server publishes
//! it for all others. Trunkline publishes it as usual. So the marked reply of a Trunkline is not
//! published anew. A marked reply for a nats-server that has other recipients takes a **detour**:
//! it goes to that gateway alone, and the others get what the requester's server publishes.

use super::passing::UNKNOWN_FOR;
use super::{Links, OpenLink, Router};
use crate::interest::{Detour, Layer, LinkInterest, Memo, Recipients, RemoteWish, Scope, Wants};
use crate::links::{LinkKind, Source};
use std::collections::{BTreeMap, VecDeque};
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::subject::{Pattern, is_imported_reply, matches};
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::route::marks::Mark;
use trunkline_protocols::protocol::route::writer;

/// A further one ends the oldest.
const WAYS_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct WaysBack {
    links: BTreeMap<Slot, OfLink>,
    /// When each ends. Some have ended already.
    ends: VecDeque<(Now, Slot, AccountId, Box<[u8]>)>,
}

#[derive(Debug)]
struct OfLink {
    interest: LinkInterest,
    ways: BTreeMap<Box<[u8]>, Way>,
}

#[derive(Clone, Copy, Debug)]
struct Way {
    account: AccountId,
    mark: Mark,
    /// It lasts for its whole time. A reply that is between two shards when its detour ends would
    /// miss the subscribers on the first one.
    is_detour: bool,
}

impl Links {
    /// The mark of a subject on a link, if it takes a way back there.
    #[inline]
    pub(super) fn way_back(&self, slot: Slot, account: AccountId, subject: &[u8]) -> Option<Mark> {
        let ways = self.relay.as_ref()?.ways_back.links.get(&slot)?;
        let way = ways.ways.get(subject)?;
        (way.account == account).then_some(way.mark)
    }

    /// The route of an account to the server that has made a mark.
    pub fn route_to(&self, to: Mark, account: &str) -> Option<&OpenLink> {
        self.iter()
            .find(|route| route.hash == to.server() && route.share.has(account))
    }

    /// When [`Router::end_old_ways_back`] has something to do.
    #[inline]
    pub fn way_back_ends_at(&self) -> Option<Now> {
        Some(self.relay.as_ref()?.ways_back.ends.front()?.0)
    }
}

impl Router {
    /// A message with a marked reply subject has come on the link `from`.
    pub fn begin_way_back(&mut self, from: Slot, account: AccountId, reply: &[u8], mark: Mark) {
        let gateway = self
            .links
            .gateways()
            .find(|link| link.kind == LinkKind::GatewayOut && link.hash == mark.cluster());
        // A leaf node must not lead replies to a cluster of its choice.
        let leaf = self.links.get(from).filter(|link| link.kind.is_leaf());
        let (link, is_gateway) = (leaf.or(gateway), leaf.is_none());
        // nats-server does not do that with the responses of service imports.
        let publishes_anew = link.is_some_and(|link| !link.is_trunkline && !link.kind.is_leaf())
            && !is_imported_reply(reply);
        let pattern = Pattern::new(reply).filter(|pattern| pattern.is_literal());
        let (Some(slot), Some(pattern)) = (link.map(|link| link.id.slot), pattern) else {
            return;
        };
        let known = self
            .interest
            .answer(Scope::published(account), reply, &mut Memo::default());
        let recipients = known.map(|known| known.answer.recipients());
        // A wildcard that is known may be of another client than the requester.
        let (is_covered, has_others) = match recipients {
            None | Some(Recipients::None) => (false, false),
            Some(Recipients::Many(all)) if all.links.contains(&slot) => {
                let is_alone = all.targets.is_empty() && all.groups.is_empty();
                (
                    true,
                    !is_alone || !all.shards.is_empty() || all.links.len() > 1,
                )
            }
            Some(_) => (false, true),
        };
        let is_needed = !is_covered || is_gateway && !self.interest.is_linked(account, reply);
        let Some(relay) = self.links.relay.as_mut().filter(|_| is_needed) else {
            return;
        };
        let WaysBack { links, ends } = &mut relay.ways_back;
        let own = links.entry(slot).or_insert_with(|| OfLink {
            interest: LinkInterest::new(slot),
            ways: BTreeMap::new(),
        });
        if own.ways.contains_key(reply) {
            return;
        }
        let is_detour = publishes_anew && has_others;
        own.ways.insert(
            reply.into(),
            Way {
                account,
                mark,
                is_detour,
            },
        );
        ends.push_back((self.now.after(UNKNOWN_FOR), slot, account, reply.into()));
        let wish = RemoteWish {
            account,
            pattern,
            queue: b"",
        };
        // No limit refuses a literal pattern.
        let _ = (own.interest).set(&mut self.interest, &wish, 1, &mut |it| {
            self.lanes.announce(it)
        });
        if is_detour {
            self.announce_detour(account, reply, Some(slot));
        }
        self.shift_inner(account, reply, Source::Gateway, [0, 1]);
        self.end_old_ways_back();
    }

    /// Gives a marked reply to the server of this cluster that it is for. Returns whether a route
    /// leads there.
    pub fn forward_reply(&mut self, account: &str, to: Mark, message: &Message<'_>) -> bool {
        let route = self.links.route_to(to, account);
        let route = route.filter(|route| {
            route.has_headers
                && self.outboxes.pending(route.id.slot) < route.terms.pending_max
                && writer::are_words([message.subject, message.reply(), b""])
        });
        let write = |route: &&OpenLink| {
            let name = route.share.pinned_account().map_or(account, |_| "");
            route.write(&mut self.outboxes, |into| {
                writer::write_head(name.as_bytes(), message, true, into);
                into.extend_from_slice(message.tail);
            });
        };
        route.inspect(write).is_some()
    }

    pub fn end_old_ways_back(&mut self) {
        while let Some(relay) = &mut self.links.relay {
            let ends = &mut relay.ways_back.ends;
            let is_due = ends.len() > WAYS_MAX || ends.front().is_some_and(|it| it.0 <= self.now);
            let Some((_, slot, account, reply)) = is_due.then(|| ends.pop_front()).flatten() else {
                return;
            };
            self.end_way_back(slot, account, &reply);
        }
    }

    /// A link has told of a plain subscription: the ways back that it serves are not needed.
    #[inline]
    pub fn replace_ways_back(&mut self, slot: Slot, account: AccountId, pattern: &[u8]) {
        if self.links.way_back_ends_at().is_none() {
            return;
        }
        if Pattern::new(pattern).is_some_and(Pattern::is_literal) {
            if !self.interest.has_detour(account, pattern) {
                self.end_way_back(slot, account, pattern);
            }
            return;
        }
        self.end_ways_back_if(slot, |way, reply| {
            way.account == account && !way.is_detour && matches(pattern, reply)
        });
    }

    /// Tells all shards that a subject goes to this link alone, or with `None`, as usual again.
    fn announce_detour(&mut self, account: AccountId, reply: &[u8], link: Option<Slot>) {
        let weight = u32::from(link.is_some());
        self.lanes
            .announce(&Wants::new(Layer::detours(account), reply, b"", weight));
        self.interest
            .set_detour(account, reply, link.map(Detour::Link));
    }

    pub(super) fn end_ways_back_on(&mut self, slot: Slot) {
        self.end_ways_back_if(slot, |_, _| true);
    }

    #[inline]
    fn end_ways_back_if(&mut self, slot: Slot, ends: impl Fn(&Way, &[u8]) -> bool) {
        let relay = self.links.relay.as_ref();
        let Some(own) = relay.and_then(|relay| relay.ways_back.links.get(&slot)) else {
            return;
        };
        let ending = own.ways.iter().filter(|(reply, way)| ends(way, reply));
        let ending: Vec<_> = ending
            .map(|(reply, way)| (way.account, reply.clone()))
            .collect();
        self.charge(own.ways.len() * price::NODE);
        for (account, reply) in ending {
            self.end_way_back(slot, account, &reply);
        }
    }

    fn end_way_back(&mut self, slot: Slot, account: AccountId, reply: &[u8]) {
        let Some(relay) = &mut self.links.relay else {
            return;
        };
        let links = &mut relay.ways_back.links;
        let has_it =
            |own: &&mut OfLink| own.ways.get(reply).is_some_and(|it| it.account == account);
        let Some(own) = links.get_mut(&slot).filter(has_it) else {
            return;
        };
        let was_detour = own.ways.remove(reply).is_some_and(|way| way.is_detour);
        let wish = RemoteWish {
            account,
            pattern: Pattern::new(reply).expect("it was checked when it came"),
            queue: b"",
        };
        let _ = (own.interest).set(&mut self.interest, &wish, 0, &mut |it| {
            self.lanes.announce(it)
        });
        if own.ways.is_empty() {
            links.remove(&slot);
        }
        if was_detour {
            self.announce_detour(account, reply, None);
        }
        self.shift_inner(account, reply, Source::Gateway, [1, 0]);
    }
}
