//! Detects publishes, acks and direct gets that were in flight to a server that failed. *Hot path*
//! for requests to streams over a route, and for their responses.
//!
//! A request and its response use the same link (route connection), which keeps a `request_log` of
//! their subjects. When the link closes or its server is considered down, the requests without a
//! response are *lost*, and the shard responds to them itself. The other server's only part in this
//! is to advertise its streams' subjects.
//!
//! Invariants
//! - While links stay open and their servers are up, only a direct get without a replica is lost.
//! - A request whose response has arrived on the link is not lost.
//! - A link without stream requests has no request log and no timer.

mod request_log;

use super::delivery::{Copy, Delivering};
use super::delivery_hooks::Watch;
use super::link_delivery::HANDED_ON;
use super::{Links, Router};
use crate::interest::{Audience, Fanout, RemoteStream, SYSTEM_QUEUE, is_for_replicas};
use crate::links::LinkKind;
use request_log::{Event, KEPT_FOR, Matching, PAGE_ENTRIES, RequestLog, SUBJECT_BYTES_MAX};
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::route::delivery::is_direct_get_response;

pub use request_log::{LostRequest, RequestKind};

/// The grace period before requests count as lost. The stream's next leader may have received a
/// request too, and its response should come first.
const LOST_AFTER: Duration = Duration::from_millis(500);
/// Maximum number of pages shared by a shard's request logs, which is 6 MiB. Each log is guaranteed
/// `PAGES_ASSURED`.
const PAGES_MAX: usize = 256;
const PAGES_ASSURED: usize = 8;
/// Maximum number of queued direct gets that found no replica. Further ones get no response until
/// these have been handled.
const UNSERVED_MAX: usize = 1024;
const LOST_PER_SLICE: usize = 256;
const CONGESTION_PAUSE: Duration = Duration::from_millis(2);

/// The stream requests recently sent on a shard's links.
#[derive(Debug, Default)]
pub(super) struct OpenRequests {
    all: Vec<LinkRequests>,
    /// The page limit of each request log.
    pages_max: usize,
    /// The open links whose servers are considered down.
    down: Vec<Slot>,
    matchings: VecDeque<Matching>,
    unserved: Vec<LostRequest>,
    look_at: Option<Now>,
}

/// The requests sent on one link.
#[derive(Debug)]
pub(super) struct LinkRequests {
    /// `None` once the link has closed.
    link: Option<Slot>,
    request_log: RequestLog,
    /// The account of the last request. Its responses are known to arrive on this link.
    account: AccountId,
    gets: Gets,
    asked_at: Now,
    lost_at: Now,
}

/// The kinds of direct get in a request log, which determine what may count as a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Gets {
    None,
    WithHeaders,
    /// Some gets requested only the payload, so their responses look like any other message.
    Bare,
}

impl OpenRequests {
    fn place_of(&self, link: Slot) -> Option<usize> {
        self.all.iter().position(|it| it.link == Some(link))
    }

    fn look_by(&mut self, at: Now) {
        self.look_at = Some(self.look_at.map_or(at, |known| known.min(at)));
    }

    fn share_pages(&mut self) {
        self.pages_max = (PAGES_MAX / self.all.len().max(1)).max(PAGES_ASSURED);
    }

    #[cold]
    fn begin(&mut self, link: Slot, account: AccountId, now: Now) -> usize {
        self.all.push(LinkRequests {
            link: Some(link),
            request_log: RequestLog::default(),
            account,
            gets: Gets::None,
            asked_at: now,
            lost_at: Now::NEVER,
        });
        self.share_pages();
        self.look_by(now.after(KEPT_FOR));
        self.all.len() - 1
    }

    fn lose_soon(&mut self, place: usize, now: Now) {
        let at = self.all[place].lost_at.min(now.after(LOST_AFTER));
        self.all[place].lost_at = at;
        self.look_by(at);
    }

    pub(super) fn end_link(&mut self, link: Slot, now: Now) {
        self.down.retain(|other| *other != link);
        if let Some(place) = self.place_of(link) {
            self.all[place].link = None;
            self.lose_soon(place, now);
        }
    }

    /// Whether the server behind a link is considered down.
    pub(super) fn is_down(&self, link: Slot) -> bool {
        self.down.contains(&link)
    }

    /// Removes the requests of a link that migrates to another shard, where their responses will
    /// arrive.
    pub(super) fn take_link(&mut self, link: Slot) -> Option<LinkRequests> {
        let own = self.all.swap_remove(self.place_of(link)?);
        self.share_pages();
        Some(own)
    }

    /// Adopts the requests of a link that migrated from another shard.
    pub(super) fn put_link(&mut self, link: Slot, mut own: LinkRequests) {
        own.link = Some(link);
        self.look_by(own.lost_at.min(own.asked_at.after(KEPT_FOR)));
        self.all.push(own);
        self.share_pages();
    }

    /// Handles a queue message that is dropped because its group has no members. If it is a direct
    /// get, it is lost.
    #[cold]
    pub(super) fn miss_group(&mut self, copy: &Copy<'_>, name: &[u8], watch: &impl Watch) {
        let message = &copy.uniform.first;
        if is_for_replicas(message.subject, name)
            && is_request(message, watch)
            && message.reply().len() <= SUBJECT_BYTES_MAX
            && self.unserved.len() < UNSERVED_MAX
        {
            self.unserved.push(LostRequest {
                account: copy.routing.scope.account(),
                reply: message.reply().into(),
                kind: RequestKind::DirectGet,
            });
            self.look_by(Now::ZERO);
        }
    }
}

impl<W: Watch> Delivering<'_, W> {
    /// Logs a message that was sent to links, if a stream behind one of them owes a response.
    /// `picks` are the links that were picked for queue groups.
    #[inline(never)]
    pub(super) fn await_answer(
        &mut self,
        copy: &Copy<'_>,
        fanout: &Fanout,
        picks: &[(Slot, usize)],
        plain: bool,
    ) {
        let message = &copy.uniform.first;
        let routing = &copy.routing;
        // Responses to requests from other servers and clusters do not pass through this server.
        let is_own = matches!(routing.scope.audience(), Audience::ALL | Audience::SERVED)
            && routing.hops < HANDED_ON;
        if !is_own || !is_request(message, self.watch) {
            return;
        }
        let (link, kind) = match fanout.remote_stream {
            RemoteStream::Stores(link) if plain => (link, RequestKind::Publish),
            // An ack that asks for the next message is a pull.
            RemoteStream::TakesAcks(link) if plain && !message.payload().starts_with(b"+NXT") => {
                (link, RequestKind::Ack)
            }
            RemoteStream::Reads => {
                let is_it =
                    |(_, index): &&(Slot, usize)| *fanout.groups[*index].name == *SYSTEM_QUEUE;
                let Some((link, _)) = picks.iter().find(is_it) else {
                    return;
                };
                (*link, RequestKind::DirectGet)
            }
            _ => return,
        };
        if self.links.moving.has_left(link) || self.is_served_elsewhere(link) {
            return;
        }
        let is_down = self.links.awaited.is_down(link);
        // The subscriptions of a server that is down linger for a while. If the subject has another
        // subscriber, that may be the stream's next leader, which will respond. The request is then
        // not logged.
        let has_others =
            || fanout.links.len() > 1 || !fanout.targets.is_empty() || !fanout.shards.is_empty();
        if is_down && kind != RequestKind::DirectGet && has_others() {
            return;
        }
        let account = routing.scope.account();
        let now = self.outboxes.now();
        let place = self.links.awaited.place_of(link);
        let is_known = place.is_some_and(|it| self.links.awaited.all[it].account == account);
        if !is_known && !self.carries_answers(link, account) {
            return;
        }
        let awaited = &mut self.links.awaited;
        let place = place.unwrap_or_else(|| awaited.begin(link, account, now));
        let own = &mut awaited.all[place];
        own.account = account;
        own.asked_at = now;
        if kind == RequestKind::DirectGet && own.gets != Gets::Bare {
            let is_bare = memchr::memmem::find(message.payload(), b"no_hdr").is_some();
            own.gets = if is_bare {
                Gets::Bare
            } else {
                Gets::WithHeaders
            };
        }
        let to = (account, message.reply());
        own.request_log
            .push(to, Event::Asked(kind), awaited.pages_max, now);
        if is_down {
            awaited.lose_soon(place, now);
        }
    }

    /// Whether a link is a route to a Trunkline server that also carries this account's responses.
    fn carries_answers(&self, link: Slot, account: AccountId) -> bool {
        let name = self.subscribers.accounts().name(account);
        (self.links.get(link))
            .is_some_and(|it| it.kind == LinkKind::Route && it.is_trunkline && it.share.has(name))
    }
}

impl Router {
    /// Logs `count` equal messages received on a link, if they may be responses from a stream.
    #[inline(never)]
    pub fn record_responses(
        &mut self,
        (link, account): (Slot, AccountId),
        message: &Message<'_>,
        count: usize,
    ) {
        let awaited = &mut self.links.awaited;
        let Some(place) = awaited.place_of(link) else {
            return;
        };
        let own = &mut awaited.all[place];
        if may_be_answer(message, own.gets) {
            let event = Event::Answered(u16::try_from(count).unwrap_or(u16::MAX));
            let to = (account, message.subject);
            own.request_log.push(to, event, awaited.pages_max, self.now);
        }
    }

    /// Sets whether the server behind an open link is considered down. A server that recovers in
    /// time responds to its requests itself.
    pub fn set_link_down(&mut self, link: Slot, is_down: bool) {
        let awaited = &mut self.links.awaited;
        awaited.down.retain(|other| *other != link);
        awaited.down.extend(is_down.then_some(link));
        match awaited.place_of(link) {
            Some(place) if is_down => awaited.lose_soon(place, self.now),
            Some(place) => awaited.all[place].lost_at = Now::NEVER,
            None => {}
        }
    }

    /// See [`Interest::set_leader`](crate::interest::Interest::set_leader).
    pub fn set_leader(&mut self, account: AccountId, pattern: &[u8], link: Slot, leads: bool) {
        self.interest.set_leader(account, pattern, link, leads);
    }

    /// Runs one slice of the search for lost requests, if it is due. The caller must respond to the
    /// returned requests.
    pub fn take_lost_requests(&mut self) -> Vec<LostRequest> {
        let awaited = &mut self.links.awaited;
        let now = self.now;
        if awaited.look_at.is_none_or(|at| at > now) {
            return Vec::new();
        }
        if self.lanes.is_congested() {
            awaited.look_at = Some(now.after(CONGESTION_PAUSE));
            return Vec::new();
        }
        let ends_at = |it: &LinkRequests| it.lost_at.min(it.asked_at.after(KEPT_FOR));
        for own in awaited.all.extract_if(.., |it| ends_at(it) <= now) {
            if own.lost_at <= now {
                awaited.matchings.push_back(Matching::new(own.request_log));
            }
        }
        awaited.share_pages();
        let mut lost = std::mem::take(&mut awaited.unserved);
        if let Some(matching) = awaited.matchings.front_mut() {
            lost.extend(matching.go_on(LOST_PER_SLICE, now));
            self.interest.budget.charge(PAGE_ENTRIES * price::OPERATION);
            if matching.is_done() {
                awaited.matchings.pop_front();
            }
        }
        awaited.look_at = if awaited.matchings.is_empty() {
            awaited.all.iter().map(ends_at).min()
        } else {
            Some(now)
        };
        lost
    }
}

impl Links {
    /// Whether [`Router::record_responses`] has something to do.
    #[inline]
    pub fn awaits_answers(&self) -> bool {
        !self.awaited.all.is_empty()
    }

    /// When [`Router::take_lost_requests`] has something to do.
    pub fn lost_requests_due_at(&self) -> Option<Now> {
        self.awaited.look_at
    }
}

/// Whether a message's reply subject is for a response, rather than for acking a delivery.
#[inline]
fn is_request(message: &Message<'_>, watch: &impl Watch) -> bool {
    !message.reply().is_empty() && watch.delivers() && watch.shown().is_none()
}

/// Whether a message looks like a stream's response. Most core messages do not, and so stay out of
/// the request log. Statuses, confirmations and responses within a batch have no payload.
#[inline]
fn may_be_answer(message: &Message<'_>, gets: Gets) -> bool {
    let payload = message.payload();
    payload.is_empty()
        || payload.starts_with(br#"{"stream":"#)
        || payload.starts_with(br#"{"error":"#)
        || match gets {
            Gets::None => false,
            Gets::WithHeaders => {
                message.header_len.is_some() && is_direct_get_response(message.headers())
            }
            Gets::Bare => true,
        }
}
