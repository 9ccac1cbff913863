//! Finds the publishes, acks and direct gets that a lost server has taken with it. *Hot path* for
//! the requests that go to streams over a route, and for their answers.
//!
//! Both pass the same link, which keeps a `request_log` of their subjects. When the link ends or
//! its server counts as down, the requests without an answer are *lost*, and the shard answers
//! them. The other server takes no part in this, except that it names the subjects of its streams.
//!
//! Invariants
//! - While links stay open and their servers up, only a direct get without a replica is lost.
//! - A request whose answer has passed the link is not lost.
//! - A link without requests for streams has no request log and no timer.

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
use trunkline_protocols::protocol::route::delivery::is_direct_answer;

pub use request_log::{LostRequest, RequestKind};

/// A successor may have got a request too. Its answer has this time to come first.
const LOST_AFTER: Duration = Duration::from_millis(500);
/// The request logs of a shard share so many pages, which take 6 MiB. Each may have some in any
/// case.
const PAGES_MAX: usize = 256;
const PAGES_ASSURED: usize = 8;
/// Further direct gets without a replica get no answer until these have theirs.
const UNSERVED_MAX: usize = 1024;
const LOST_A_SLICE: usize = 256;
const CONGESTION_PAUSE: Duration = Duration::from_millis(2);

/// The requests for streams that have lately left on the links of a shard.
#[derive(Debug, Default)]
pub(super) struct OpenRequests {
    all: Vec<OfLink>,
    /// The limit of each request log.
    pages_max: usize,
    /// The open links whose servers count as down.
    down: Vec<Slot>,
    matchings: VecDeque<Matching>,
    unserved: Vec<LostRequest>,
    look_at: Option<Now>,
}

/// The requests that have left on one link.
#[derive(Debug)]
pub(super) struct OfLink {
    /// `None` when the link has ended.
    link: Option<Slot>,
    request_log: RequestLog,
    /// That of the last request. Its answers are known to come on this link.
    account: AccountId,
    gets: Gets,
    asked_at: Now,
    lost_at: Now,
}

/// The direct gets in a request log. They decide which messages may be answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Gets {
    None,
    WithHeaders,
    /// Some want the payload alone, which looks like any other message.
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
        self.all.push(OfLink {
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

    /// Whether the server behind a link counts as down.
    pub(super) fn is_down(&self, link: Slot) -> bool {
        self.down.contains(&link)
    }

    /// Takes out the requests of a link that moves to another shard, where their answers will come.
    pub(super) fn take_link(&mut self, link: Slot) -> Option<OfLink> {
        let own = self.all.swap_remove(self.place_of(link)?);
        self.share_pages();
        Some(own)
    }

    /// Takes in the requests of a link that has come from another shard.
    pub(super) fn put_link(&mut self, link: Slot, mut own: OfLink) {
        own.link = Some(link);
        self.look_by(own.lost_at.min(own.asked_at.after(KEPT_FOR)));
        self.all.push(own);
        self.share_pages();
    }

    /// A message for a queue group is dropped, because that has no member left.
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
    /// Notes a message that links have got, if a stream behind one of them owes it an answer.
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
        // The answers to the requests of other servers and clusters do not pass this one.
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
        // The subscriptions of a vanished server outlast it. Any other one may be its successor's.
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

    /// Whether the answers of a Trunkline in an account come on the link that has the requests.
    fn carries_answers(&self, link: Slot, account: AccountId) -> bool {
        let name = self.subscribers.accounts().name(account);
        (self.links.get(link))
            .is_some_and(|it| it.kind == LinkKind::Route && it.is_trunkline && it.share.has(name))
    }
}

impl Router {
    /// Notes `count` equal messages of a link, if a stream may have said them.
    #[inline(never)]
    pub fn note_answers(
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

    /// Says whether the server behind an open link counts as down. One that comes back in time
    /// answers its requests itself.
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

    /// Does one slice of looking for lost requests, if it is time. The caller answers them.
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
        let ends_at = |it: &OfLink| it.lost_at.min(it.asked_at.after(KEPT_FOR));
        for own in awaited.all.extract_if(.., |it| ends_at(it) <= now) {
            if own.lost_at <= now {
                awaited.matchings.push_back(Matching::new(own.request_log));
            }
        }
        awaited.share_pages();
        let mut lost = std::mem::take(&mut awaited.unserved);
        if let Some(matching) = awaited.matchings.front_mut() {
            lost.extend(matching.go_on(LOST_A_SLICE, now));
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
    /// Whether [`Router::note_answers`] has something to do.
    #[inline]
    pub fn awaits_answers(&self) -> bool {
        !self.awaited.all.is_empty()
    }

    /// When [`Router::take_lost_requests`] has something to do.
    pub fn lost_requests_due_at(&self) -> Option<Now> {
        self.awaited.look_at
    }
}

/// Whether a message has a reply subject for an answer, and not for the ack of a delivery.
#[inline]
fn is_request(message: &Message<'_>, watch: &impl Watch) -> bool {
    !message.reply().is_empty() && watch.delivers() && watch.shown().is_none()
}

/// Whether a message looks like an answer of a stream. Most core messages do not, and take no room
/// in a request log. Statuses, confirmations and the answers within a batch have no payload.
#[inline]
fn may_be_answer(message: &Message<'_>, gets: Gets) -> bool {
    let payload = message.payload();
    payload.is_empty()
        || payload.starts_with(br#"{"stream":"#)
        || payload.starts_with(br#"{"error":"#)
        || match gets {
            Gets::None => false,
            Gets::WithHeaders => {
                message.header_len.is_some() && is_direct_answer(message.headers())
            }
            Gets::Bare => true,
        }
}
