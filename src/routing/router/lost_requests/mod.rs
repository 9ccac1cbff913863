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

use super::delivery::{Delivering, Envelope, Pick};
use super::delivery_hooks::Watch;
use super::link_delivery::REDIRECTED_HOPS;
use super::{Links, Router};
use crate::interest::{Audience, Fanout, RemoteStream, SYSTEM_QUEUE, is_direct_get};
use crate::links::LinkKind;
use request_log::{Event, Matcher, PAGE_ENTRIES, RETENTION, RequestLog, SUBJECT_BYTES_MAX};
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::route::delivery::is_direct_get_response;
use trunkline_protocols::protocol::route::marks::NameHash;

pub use request_log::{LostPublish, LostRequest, RequestKind};

/// The grace period before requests count as lost. The stream's next leader may have received a
/// request too, and its response should come first.
const LOST_GRACE: Duration = Duration::from_millis(500);
/// Maximum number of pages shared by a shard's request logs, which is 6 MiB. Each log is guaranteed
/// `PAGES_MIN`.
const PAGES_MAX: usize = 256;
const PAGES_MIN: usize = 8;
/// Maximum number of queued direct gets that found no replica. Further ones get no response until
/// these have been handled.
const UNSERVED_MAX: usize = 1024;
const LOST_PER_SLICE: usize = 256;
/// Maximum size of the postponed requests. A request that does not fit gets its error at once.
const POSTPONED_BYTES_MAX: usize = 8 << 20;
const POSTPONE_INTERVAL: Duration = Duration::from_millis(100);
const CONGESTION_BACKOFF: Duration = Duration::from_millis(2);

/// The stream requests recently sent on a shard's links.
#[derive(Debug, Default)]
pub(super) struct OpenRequests {
    by_link: Vec<LinkRequests>,
    /// The page limit of each request log.
    pages_max: usize,
    /// The open links whose servers are considered down.
    down_links: Vec<Slot>,
    matchers: VecDeque<Matcher>,
    unserved_gets: Vec<LostRequest>,
    /// The lost requests that wait for their streams' next leaders, oldest first.
    postponed: VecDeque<PostponedRequest>,
    postponed_bytes: usize,
    check_at: Option<MonoTime>,
}

#[derive(Debug)]
struct PostponedRequest {
    request: LostRequest,
    due_at: MonoTime,
}

impl PostponedRequest {
    fn bytes(&self) -> usize {
        let publish = self.request.publish.as_ref();
        size_of::<PostponedRequest>()
            + self.request.reply.len()
            + publish.map_or(0, |publish| publish.subject.len() + publish.headers.len())
    }
}

/// The requests sent on one link.
#[derive(Debug)]
pub(super) struct LinkRequests {
    /// `None` once the link has closed.
    link: Option<Slot>,
    /// The server behind the link.
    server: NameHash,
    request_log: RequestLog,
    /// The account of the last request. Its responses are known to arrive on this link.
    account: AccountId,
    get_kind: GetKind,
    last_request_at: MonoTime,
    lost_at: MonoTime,
}

impl LinkRequests {
    /// When the log ends, because its requests are either lost or too old to matter.
    fn expires_at(&self) -> MonoTime {
        self.lost_at.min(self.last_request_at.after(RETENTION))
    }
}

/// The kinds of direct get in a request log, which determine what may count as a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GetKind {
    None,
    WithHeaders,
    /// Some gets requested only the payload, so their responses look like any other message.
    PayloadOnly,
}

impl OpenRequests {
    fn index_of(&self, link: Slot) -> Option<usize> {
        self.by_link
            .iter()
            .position(|entry| entry.link == Some(link))
    }

    fn schedule_check(&mut self, at: MonoTime) {
        self.check_at = Some(self.check_at.map_or(at, |current| current.min(at)));
    }

    fn rebalance_pages(&mut self) {
        self.pages_max = (PAGES_MAX / self.by_link.len().max(1)).max(PAGES_MIN);
    }

    #[cold]
    fn start_log(
        &mut self,
        link: Slot,
        server: NameHash,
        account: AccountId,
        now: MonoTime,
    ) -> usize {
        self.by_link.push(LinkRequests {
            link: Some(link),
            server,
            request_log: RequestLog::default(),
            account,
            get_kind: GetKind::None,
            last_request_at: now,
            lost_at: MonoTime::NEVER,
        });
        self.rebalance_pages();
        self.schedule_check(now.after(RETENTION));
        self.by_link.len() - 1
    }

    fn schedule_loss(&mut self, index: usize, now: MonoTime) {
        let at = self.by_link[index].lost_at.min(now.after(LOST_GRACE));
        self.by_link[index].lost_at = at;
        self.schedule_check(at);
    }

    pub(super) fn handle_link_closed(&mut self, link: Slot, now: MonoTime) {
        self.down_links.retain(|other| *other != link);
        if let Some(index) = self.index_of(link) {
            self.by_link[index].link = None;
            self.schedule_loss(index, now);
        }
    }

    /// Whether the server behind a link is considered down.
    pub(super) fn is_down(&self, link: Slot) -> bool {
        self.down_links.contains(&link)
    }

    /// Removes the requests of a link that migrates to another shard, where their responses will
    /// arrive.
    pub(super) fn take_link(&mut self, link: Slot) -> Option<LinkRequests> {
        let requests = self.by_link.swap_remove(self.index_of(link)?);
        self.rebalance_pages();
        Some(requests)
    }

    /// Adopts the requests of a link that migrated from another shard.
    pub(super) fn put_link(&mut self, link: Slot, mut requests: LinkRequests) {
        requests.link = Some(link);
        self.schedule_check(requests.expires_at());
        self.by_link.push(requests);
        self.rebalance_pages();
    }

    /// Handles a queue message that is dropped because its group has no members. If it is a direct
    /// get, it is lost.
    #[cold]
    pub(super) fn handle_group_miss(
        &mut self,
        envelope: &Envelope<'_>,
        name: &[u8],
        watch: &impl Watch,
    ) {
        let message = &envelope.uniform.first;
        if is_direct_get(message.subject, name)
            && is_request(message, watch)
            && message.reply().len() <= SUBJECT_BYTES_MAX
            && self.unserved_gets.len() < UNSERVED_MAX
        {
            self.unserved_gets.push(LostRequest {
                account: envelope.routing.scope.account(),
                reply: message.reply().into(),
                kind: RequestKind::DirectGet,
                publish: None,
            });
            self.schedule_check(MonoTime::ZERO);
        }
    }
}

impl<W: Watch> Delivering<'_, W> {
    /// Logs a message that was sent to links, if a stream behind one of them owes a response.
    /// `picks` are the links that were picked for queue groups.
    #[inline(never)]
    pub(super) fn record_request(
        &mut self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        picks: &[Pick<Slot>],
        plain: bool,
    ) {
        let message = &envelope.uniform.first;
        let routing = &envelope.routing;

        // Responses to requests from other servers and clusters do not pass through this server.
        let is_local_request = matches!(routing.scope.audience(), Audience::ALL | Audience::SERVED)
            && routing.hops < REDIRECTED_HOPS;
        if !is_local_request || !is_request(message, self.watch) {
            return;
        }

        let (link, kind) = match fanout.remote_stream {
            RemoteStream::Ingest(link) if plain => (link, RequestKind::Publish),
            // An ack that asks for the next message is a pull.
            RemoteStream::Acks(link) if plain && !message.payload().starts_with(b"+NXT") => {
                (link, RequestKind::Ack)
            }
            RemoteStream::DirectGet => {
                let mut picks = picks.iter();
                match picks.find(|pick| *fanout.groups[pick.group].name == *SYSTEM_QUEUE) {
                    Some(pick) => (pick.to, RequestKind::DirectGet),
                    None => return,
                }
            }
            _ => return,
        };

        if self.links.moving.has_left(link) || self.is_served_by_peer(link) {
            return;
        }

        // The subscriptions of a server that is down linger for a while. If the subject has another
        // subscriber, that may be the stream's next leader, which will respond. The request is then
        // not logged, unless it is a direct get.
        let is_down = self.links.open_requests.is_down(link);
        if is_down
            && kind != RequestKind::DirectGet
            && (fanout.links.len() > 1 || !fanout.targets.is_empty() || !fanout.shards.is_empty())
        {
            return;
        }

        // Find the link's log, or start one.
        let account = routing.scope.account();
        let now = self.outboxes.now();
        let open = &self.links.open_requests;
        let index = open.index_of(link);
        let is_known_account = index.is_some_and(|index| open.by_link[index].account == account);
        if !is_known_account && !self.carries_responses(link, account) {
            return;
        }
        let index = index.unwrap_or_else(|| {
            let links = &mut *self.links;
            let server = links.get(link).expect("the link carries responses").hash;
            links.open_requests.start_log(link, server, account, now)
        });

        // Log the request.
        let open = &mut self.links.open_requests;
        let requests = &mut open.by_link[index];
        requests.account = account;
        requests.last_request_at = now;
        if kind == RequestKind::DirectGet && requests.get_kind != GetKind::PayloadOnly {
            let is_payload_only = memchr::memmem::find(message.payload(), b"no_hdr").is_some();
            requests.get_kind = if is_payload_only {
                GetKind::PayloadOnly
            } else {
                GetKind::WithHeaders
            };
        }
        let request_log = &mut requests.request_log;
        if message.header_len.is_some() && kind == RequestKind::Publish {
            request_log.push_with_headers(account, message, open.pages_max, now);
        } else {
            let event = Event::Request(kind);
            request_log.push(account, message.reply(), event, open.pages_max, now);
        }

        if is_down {
            open.schedule_loss(index, now);
        }
    }

    /// Whether a link is a route to a Trunkline server that also carries this account's responses.
    fn carries_responses(&self, slot: Slot, account: AccountId) -> bool {
        let name = self.subscribers.accounts().name(account);
        self.links.get(slot).is_some_and(|link| {
            link.kind == LinkKind::Route && link.is_trunkline && link.share.contains(name)
        })
    }
}

impl Router {
    /// Logs `count` equal messages received on a link, if they may be responses from a stream.
    #[inline(never)]
    pub fn record_responses(
        &mut self,
        link: Slot,
        account: AccountId,
        message: &Message<'_>,
        count: usize,
    ) {
        let open = &mut self.links.open_requests;
        let Some(index) = open.index_of(link) else {
            return;
        };

        let requests = &mut open.by_link[index];
        if may_be_response(message, requests.get_kind) {
            let event = Event::Responses(u16::try_from(count).unwrap_or(u16::MAX));
            requests
                .request_log
                .push(account, message.subject, event, open.pages_max, self.now);
        }
    }

    /// Sets whether the server behind an open link is considered down. A server that recovers in
    /// time responds to its requests itself.
    pub fn set_link_down(&mut self, link: Slot, is_down: bool) {
        let open = &mut self.links.open_requests;
        open.down_links.retain(|other| *other != link);
        if is_down {
            open.down_links.push(link);
        }

        match open.index_of(link) {
            Some(index) if is_down => open.schedule_loss(index, self.now),
            Some(index) => open.by_link[index].lost_at = MonoTime::NEVER,
            None => {}
        }
    }

    /// See [`Interest::set_leader`](crate::interest::Interest::set_leader).
    pub fn set_leader(&mut self, account: AccountId, pattern: &[u8], link: Slot, is_leader: bool) {
        self.interest.set_leader(account, pattern, link, is_leader);
    }

    /// Runs one slice of the search for lost requests, if it is due. The caller must respond to the
    /// returned requests.
    pub fn take_lost_requests(&mut self) -> Vec<LostRequest> {
        let open = &mut self.links.open_requests;
        let now = self.now;
        if open.check_at.is_none_or(|at| at > now) {
            return Vec::new();
        }
        if self.lanes.is_congested() {
            open.check_at = Some(now.after(CONGESTION_BACKOFF));
            return Vec::new();
        }

        // End the expired logs. Those with lost requests are matched, one page per call.
        for requests in open.by_link.extract_if(.., |log| log.expires_at() <= now) {
            if requests.lost_at <= now {
                let closed_server = requests.link.is_none().then_some(requests.server);
                let matcher = Matcher::new(requests.request_log, closed_server);
                open.matchers.push_back(matcher);
            }
        }
        open.rebalance_pages();

        let mut lost = std::mem::take(&mut open.unserved_gets);
        if let Some(matcher) = open.matchers.front_mut() {
            lost.extend(matcher.step(LOST_PER_SLICE, now));
            self.interest.budget.charge(PAGE_ENTRIES * cost::OPERATION);
            if matcher.is_done() {
                open.matchers.pop_front();
            }
        }

        while lost.len() < LOST_PER_SLICE
            && let Some(postponed) = open.postponed.pop_front_if(|first| first.due_at <= now)
        {
            open.postponed_bytes -= postponed.bytes();
            lost.push(postponed.request);
        }
        if open.postponed.is_empty() {
            open.postponed = VecDeque::new();
        }

        open.check_at = if open.matchers.is_empty() {
            let postponed_until = open.postponed.front().map(|first| first.due_at);
            let expiries = open.by_link.iter().map(LinkRequests::expires_at);
            expiries.chain(postponed_until).min()
        } else {
            Some(now)
        };
        lost
    }

    /// Makes [`Router::take_lost_requests`] return a request again in a moment. Returns the request
    /// if too many are postponed.
    pub fn postpone_lost_request(&mut self, request: LostRequest) -> Option<LostRequest> {
        let open = &mut self.links.open_requests;
        let due_at = self.now.after(POSTPONE_INTERVAL);
        let postponed = PostponedRequest { request, due_at };
        if open.postponed_bytes + postponed.bytes() > POSTPONED_BYTES_MAX {
            return Some(postponed.request);
        }

        open.postponed_bytes += postponed.bytes();
        open.postponed.push_back(postponed);
        open.schedule_check(due_at);
        None
    }
}

impl Links {
    /// Whether any shard has a route to this server. A server gets a new ID each time it starts.
    pub fn has_route_to(&self, server: NameHash) -> bool {
        self.routes()
            .chain(self.directory.routes_and_gateways())
            .any(|link| link.kind == LinkKind::Route && link.hash == server)
    }

    /// Whether [`Router::record_responses`] has something to do.
    #[inline]
    pub fn awaits_responses(&self) -> bool {
        !self.open_requests.by_link.is_empty()
    }

    /// When [`Router::take_lost_requests`] has something to do.
    pub fn lost_requests_due_at(&self) -> Option<MonoTime> {
        self.open_requests.check_at
    }
}

/// Whether a message's reply subject is for a response, rather than for acking a delivery.
#[inline]
fn is_request(message: &Message<'_>, watch: &impl Watch) -> bool {
    !message.reply().is_empty() && watch.delivers() && watch.shown_subject().is_none()
}

/// Whether a message looks like a stream's response. Most core messages do not, and so stay out of
/// the request log. Statuses, confirmations and responses within a batch have no payload.
#[inline]
fn may_be_response(message: &Message<'_>, get_kind: GetKind) -> bool {
    let payload = message.payload();
    payload.is_empty()
        || payload.starts_with(br#"{"stream":"#)
        || payload.starts_with(br#"{"error":"#)
        || match get_kind {
            GetKind::None => false,
            GetKind::WithHeaders => {
                message.header_len.is_some() && is_direct_get_response(message.headers())
            }
            GetKind::PayloadOnly => true,
        }
}
