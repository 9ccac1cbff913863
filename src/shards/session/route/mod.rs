//! A link to another server of the cluster, after its handshake. *Hot path:
//! `Route::handle_all`.*
//!
//! The link tells the other server all subscriptions of this one, in slices. The router tells it of
//! later changes, and writes its messages (`router::links`, `router::forwarding`).
//!
//! A link is never paused: one slow subscriber would hold up the messages of all others.
//!
//! Invariant: a `PONG` follows everything that the link had to announce when the `PING` came.

mod listing;
mod pings;
mod remote_interest;
mod role;
mod traces;

use super::carry::{Carry, Ingest};
use super::close::CloseReason;
use super::endpoint::Endpoint;
use super::liveness::round_trip;
use super::role::{Context, Handled};
use bytes::Bytes;
use listing::Listing;
use pings::Pings;
use remote_interest::{Ignored, RemoteInterest};
use std::time::Duration;
use trunkline_configuration::base::budget::price;
use trunkline_configuration::base::clock::Now;
use trunkline_configuration::base::ids::{AccountId, ConnectionId};
use trunkline_configuration::base::limits::BATCH_BYTES;
use trunkline_configuration::base::log::Level;
use trunkline_configuration::base::peer_address::PeerAddress;
use trunkline_configuration::config::cluster::Compression;
use trunkline_protocols::protocol::message::{Message, Run};
use trunkline_protocols::protocol::reply::{self, quoted};
use trunkline_protocols::protocol::route::greeting::RouteInfo;
use trunkline_protocols::protocol::route::parser::{self, RouteLimits, RouteStep};
use trunkline_protocols::protocol::route::{Announced, Groups, RouteOp, delivery};
use trunkline_routing::cluster::{Dismissal, LinkFacts, LinkNews, LinkOrder};
use trunkline_routing::interest::{Audience, Memo, SYSTEM_QUEUE, Scope};
use trunkline_routing::router::{OpenLink, Publisher, Router, Sender, Shown, Traffic, Unwatched};
use trunkline_routing::services::is_measured;

/// Bytes of `INFO` that a server may send between two pings. Another thread reads them.
const INFO_BYTES_MAX: usize = 4 << 20;
/// While more waits in the outbox, the list of subscriptions is not written further.
const LISTING_BYTES_MAX: usize = 1 << 20;
const LISTING_PAUSE: Duration = Duration::from_millis(2);
/// As in nats-server. A Trunkline is pinged at once: its `PONG` says that the link is synced.
const FIRST_PING_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Route {
    endpoint: Endpoint,
    facts: LinkFacts,
    carry: Carry,
    remote_interest: RemoteInterest,
    listing: Option<Listing>,
    /// When long work goes on.
    works_at: Now,
    pings: Pings,
    /// They wait for the end of the listing.
    pongs_owed: u64,
    /// The account of the last line, by its name there.
    account: Option<(Vec<u8>, AccountId)>,
    memo: Memo,
    /// For the tails of loose messages.
    tail: Vec<u8>,
    received: Traffic,
    active_at: Now,
    /// Since the last ping.
    info_bytes: usize,
    /// How many dropped messages the log has told of.
    drops_logged: u64,
}

/// A link, as the monitor shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteRecord {
    /// With the last round trip.
    pub facts: LinkFacts,
    pub started_at: Now,
    pub active_at: Now,
    pub pending: usize,
    pub received: Traffic,
    pub sent: Traffic,
    pub dropped: u64,
    pub subscriptions: usize,
    /// For [`Route::flush`].
    pub flushed: u64,
}

/// A subscription of another server, as the monitor shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteSubscription {
    pub account: AccountId,
    pub pattern: Box<[u8]>,
    pub queue: Box<[u8]>,
}

impl RemoteSubscription {
    /// The most that its texts take as JSON. Its id on a page has them a second time.
    pub fn json_bytes(&self) -> usize {
        2 * super::record::json_bytes(&[&self.pattern, &self.queue])
    }
}

impl Route {
    /// A link whose outbox is open. It begins with its first [`Role::tick`].
    ///
    /// [`Role::tick`]: super::role::Role::tick
    pub(super) fn new(id: ConnectionId, facts: LinkFacts, context: &mut Context<'_>) -> Route {
        let (now, settings) = (context.now, &context.settings.routes);
        context.router.links.add(OpenLink {
            id,
            number: facts.link.number,
            share: facts.share.clone(),
            has_headers: facts.has_headers,
            is_trunkline: facts.is_trunkline,
            has_traces: facts.has_traces,
            terms: settings.terms.clone(),
            dropped: 0,
        });
        let address = PeerAddress::Network(facts.address);
        let endpoint = Endpoint {
            is_route: true,
            ..Endpoint::new(id, facts.link.number, address, now)
        };
        let first_ping_after = match facts.is_trunkline {
            true => Duration::ZERO,
            false => FIRST_PING_AFTER.min(settings.ping_interval),
        };
        let pings = Pings::new(facts.is_dialled, now.after(first_ping_after));
        let route = Route {
            endpoint,
            facts,
            carry: Carry::default(),
            remote_interest: RemoteInterest::new(id.slot, settings.interest_max),
            listing: Some(Listing::default()),
            works_at: now,
            pings,
            pongs_owed: 0,
            account: None,
            memo: Memo::default(),
            tail: Vec::new(),
            received: Traffic::default(),
            active_at: now,
            info_bytes: 0,
            drops_logged: 0,
        };
        route.log(Level::Info, "Route connection created", context);
        route
    }

    /// Follows an order of the membership.
    pub fn follow(&mut self, order: &LinkOrder, context: &mut Context<'_>) -> Handled {
        match order {
            LinkOrder::Send(line) => self.send(line, context),
            LinkOrder::Close(Dismissal::Replaced) => return Err(CloseReason::DuplicateRoute),
            LinkOrder::Close(Dismissal::Removed) => return Err(CloseReason::RouteRemoved),
            LinkOrder::Close(Dismissal::Renamed) => return Err(CloseReason::ClusterNameConflict),
            LinkOrder::Close(Dismissal::Unauthorized) => {
                self.log(Level::Error, "authentication error", context);
                return Err(CloseReason::AuthenticationFailure);
            }
            LinkOrder::Close(Dismissal::Unpinned) => {
                self.log(
                    Level::Info,
                    "Disconnected due to pinned certs reload",
                    context,
                );
                return Err(CloseReason::TlsHandshakeFailure);
            }
        }
        Ok(())
    }

    /// The server has these new or changed accounts.
    pub fn note_accounts(
        &mut self,
        accounts: impl Iterator<Item = AccountId>,
        context: &mut Context<'_>,
    ) {
        for account in accounts {
            let name = context.settings.accounts.name(account);
            self.remote_interest.account_has_come(name);
        }
        self.work(context);
    }

    pub fn record(&self, router: &Router) -> RouteRecord {
        let (slot, outboxes) = (self.endpoint.id.slot, &router.outboxes);
        let sent_at = outboxes.delivered_at(slot).unwrap_or(Now::ZERO);
        RouteRecord {
            facts: self.facts.clone(),
            started_at: self.endpoint.started_at,
            active_at: self.active_at.max(sent_at),
            pending: outboxes.pending(slot),
            received: self.received,
            sent: outboxes.traffic(slot),
            dropped: router.links.get(slot).map_or(0, |link| link.dropped),
            flushed: self.pings.trips_done,
            subscriptions: self.remote_interest.applied().len(),
        }
    }

    /// The subscriptions of the other server among `count` patterns from the number `from` on, and
    /// the number to go on with.
    pub fn subscriptions(
        &self,
        from: u32,
        count: u32,
        router: &Router,
    ) -> (Vec<RemoteSubscription>, Option<u32>) {
        let mut found = Vec::new();
        let applied = self.remote_interest.applied();
        let next = applied.describe(router.interest(), from, count, |account, pattern, queue| {
            let (pattern, queue) = (pattern.into(), queue.into());
            found.push(RemoteSubscription {
                account,
                pattern,
                queue,
            });
        });
        (found, next)
    }

    /// Publishes messages of the other server. Returns how many the budget sufficed for.
    #[inline]
    fn publish(
        &mut self,
        account: &[u8],
        run: &Run<'_>,
        shared: Option<&Bytes>,
        groups: Groups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        let mut count = run.count;
        if let Some(account) = self.account_named(account, context) {
            let has_headers = run.first.header_len.is_some();
            if is_measured(run.first.reply()) {
                let reply = run.first.reply();
                context
                    .services
                    .note_arrival(context.router, account, reply);
            }
            let is_system = context.settings.system == Some(account);
            count = if is_system && context.services.is_half(run.first.subject) {
                context
                    .services
                    .take_half(context.router, run.first.payload());
                1
            } else if let Some(parts) = delivery::split_reply(run.first.reply()) {
                self.route_delivery(account, &run.first, parts, groups, context);
                1
            } else if has_headers && traces::may_ask_for_trace(account, run, context) {
                self.route_perhaps_traced(account, run, shared, groups, context)
            } else {
                self.route(account, run, shared, groups, context)
            };
            let links = &mut context.router.links;
            links.count_received(account, count, run.first.size());
        } else {
            context.router.counters.dropped_no_interest += count as u64;
            let text = format!("Unknown account {} for a routed message", quoted(account));
            self.endpoint.log_seldom(&text, context);
            context.router.charge(price::ERROR);
        }
        context.router.charge(count * price::OPERATION);
        context
            .router
            .counters
            .from_links
            .count_run(count, run.first.size());
        self.received.count_run(count, run.first.size());
        count
    }

    #[inline(always)]
    fn route(
        &mut self,
        account: AccountId,
        run: &Run<'_>,
        shared: Option<&Bytes>,
        groups: Groups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        let (router, services) = (&mut *context.router, &mut *context.services);
        let plain = self.is_plain(groups);
        let publisher = self.publisher(account, router);
        let sender = publisher.sender;
        let routed = router.publish_routed(publisher, run, shared, groups, plain, Unwatched);
        for one in run
            .singly()
            .take(routed.count)
            .take_while(|_| routed.is_response)
        {
            services.respond_from_link(router, account, sender, &one.first, shared, None);
        }
        routed.count
    }

    /// Routes a delivery of JetStream, which gets another reply subject and shows `shown`.
    #[inline(never)]
    fn route_delivery(
        &mut self,
        account: AccountId,
        message: &Message<'_>,
        (reply, shown): (&[u8], &[u8]),
        groups: Groups<'_>,
        context: &mut Context<'_>,
    ) {
        let (router, services) = (&mut *context.router, &mut *context.services);
        let mut tail = Vec::with_capacity(message.tail.len());
        let (headers, payload) = (message.headers(), message.payload());
        let message = Message::write(message.subject, reply, headers, payload, &mut tail);
        router.charge(message.tail.len() / price::COPIED);
        let (run, plain) = (Run::of_one(message), self.is_plain(groups));
        let publisher = self.publisher(account, router);
        let sender = publisher.sender;
        let routed = router.publish_routed(publisher, &run, None, groups, plain, Shown(shown));
        if routed.is_response {
            services.respond_shown_from_link(router, account, sender, &message, shown);
        }
    }

    /// Whether a message with these groups is for plain subscriptions, too.
    #[inline(always)]
    fn is_plain(&self, groups: Groups<'_>) -> bool {
        groups.is_empty() || !self.facts.is_trunkline || groups.repetitions() == 0
    }

    #[inline(always)]
    fn publisher(&mut self, account: AccountId, router: &Router) -> Publisher<'_> {
        Publisher {
            sender: Sender::link(router.lanes.shard(), self.endpoint.id),
            scope: Scope::new(account, Audience::ROUTED),
            echo: true,
            memo: &mut self.memo,
        }
    }

    /// The account that a line names. The lines of a pinned account have an empty name.
    #[inline]
    fn account_named(&mut self, name: &[u8], context: &mut Context<'_>) -> Option<AccountId> {
        match &self.account {
            Some((last, account)) if last == name => Some(*account),
            _ => {
                context.router.charge(price::LOOK_UP);
                let pinned = self.facts.share.pinned_account().map(str::as_bytes);
                let account = context.settings.accounts.named(pinned.unwrap_or(name))?;
                self.account = Some((name.to_vec(), account));
                Some(account)
            }
        }
    }

    #[inline(never)]
    fn handle(&mut self, op: RouteOp<'_>, context: &mut Context<'_>) -> Handled {
        context.router.charge(price::OPERATION);
        match op {
            RouteOp::Messages { account, run } => {
                self.publish(account, &run, None, Groups::default(), context);
            }
            RouteOp::LooseMessage {
                account,
                groups,
                message,
            } => {
                let mut tail = std::mem::take(&mut self.tail);
                let run = Run::of_one(message.tighten(&mut tail));
                context.router.charge(run.first.tail.len() / price::COPIED);
                self.publish(account, &run, None, groups, context);
                if tail.capacity() <= BATCH_BYTES {
                    self.tail = tail;
                }
            }
            RouteOp::Interest(announced) => self.note_interest(announced, context),
            RouteOp::Ping => {
                self.pongs_owed += 1;
                self.answer_ping(context);
            }
            RouteOp::Pong => self.hear_pong(context),
            RouteOp::Info(json) => return self.hear_info(json, context),
            RouteOp::Ignored => {}
            RouteOp::Err(text) => {
                let text = format!("Route Error {}", String::from_utf8_lossy(text));
                self.log(Level::Error, &text, context);
                return Err(CloseReason::ParseError);
            }
            RouteOp::Connect(_) => return Err(self.refuse("CONNECT on an open route", context)),
        }
        Ok(())
    }

    fn note_interest(&mut self, announced: Announced<'_>, context: &mut Context<'_>) {
        let account = self.account_named(announced.account, context);
        let terms = &context.settings.routes.terms;
        if terms.replicates_in.is_some() && is_front(&announced) {
            return;
        }
        // An account that is not loaded yet is not the system account.
        let judged_as = account.unwrap_or(AccountId::GLOBAL);
        if announced.weight > 0 && !terms.exports(judged_as, announced.pattern, announced.queue) {
            context.router.charge(price::PERMISSION);
            return context.log.debug(|| {
                let pattern = quoted(announced.pattern);
                let text =
                    format!("Can not export {pattern}, ignoring remote subscription request");
                self.endpoint.line(&text)
            });
        }
        let pinned = self.facts.share.pinned_account();
        let announced = Announced {
            account: pinned.map_or(announced.account, str::as_bytes),
            ..announced
        };
        let noted = self
            .remote_interest
            .note(&announced, account, context.router);
        self.log_ignored(noted, context);
    }

    fn log_ignored(&self, noted: Result<(), Ignored>, context: &mut Context<'_>) {
        if let Err(why) = noted {
            context.router.charge(price::ERROR);
            let text = format!("A subscription of the remote server is ignored: {why}");
            self.endpoint.log_seldom(&text, context);
        }
    }

    fn hear_info(&mut self, json: &[u8], context: &mut Context<'_>) -> Handled {
        context.router.charge(price::CONNECT + json.len());
        self.info_bytes += size_of::<RouteInfo>() + json.len();
        if self.info_bytes > INFO_BYTES_MAX {
            return Err(self.refuse("Too many INFO protocols", context));
        }
        let Ok(info) = serde_json::from_slice::<Box<RouteInfo>>(json) else {
            return Err(self.refuse("Invalid INFO", context));
        };
        if info.server_id == self.facts.server_id && info.route_acc_add_reqid.is_empty() {
            self.facts.import.clone_from(&info.import);
            if self.facts.export != info.export {
                // The other server has ignored what it did not export before.
                let listing = Listing::of_exports(self.facts.export.as_ref(), info.export.as_ref());
                self.facts.export.clone_from(&info.export);
                self.list_again(listing, context);
            }
        }
        self.report(LinkNews::Info(info), context);
        Ok(())
    }

    fn answer_ping(&mut self, context: &mut Context<'_>) {
        if self.listing.is_none() {
            self.pongs_owed -= 1;
            context.router.charge(price::OPERATION);
            self.send(reply::PONG, context);
        }
    }

    fn hear_pong(&mut self, context: &mut Context<'_>) {
        if let Some(sent_at) = self.pings.sent_at.take() {
            self.facts.round_trip = round_trip(sent_at, context.now);
            self.choose_compression(context);
        }
        if self.pings.note_pong() && self.pings.answered == 1 {
            self.report(LinkNews::Synced, context);
        }
        self.go_on_with_flush(context);
    }

    /// Follows the round trip with `s2_auto`, and a reload. Only a new link can gain or lose the
    /// framing of S2.
    fn choose_compression(&mut self, context: &mut Context<'_>) {
        let (facts, Some(options)) = (&mut self.facts, &context.settings.options.cluster) else {
            return;
        };
        let chosen = options
            .compression
            .agreed(facts.compression, facts.round_trip);
        if chosen != facts.compression && chosen != Compression::Off {
            facts.compression = chosen;
            let is_on = chosen != Compression::Uncompressed;
            context
                .requests
                .compressions
                .push((self.endpoint.id, is_on));
        }
    }

    /// Begins a flush. The other server has all subscriptions that this one has now, once
    /// [`RouteRecord::flushed`] has reached the result.
    pub fn flush(&mut self, context: &mut Context<'_>) -> u64 {
        let end = self.pings.flush();
        self.go_on_with_flush(context);
        end
    }

    fn go_on_with_flush(&mut self, context: &mut Context<'_>) {
        if self.listing.is_none() && self.pings.begin_trip() {
            self.send_ping(context);
        }
    }

    fn send_ping(&mut self, context: &mut Context<'_>) {
        self.pings.note_ping(context.now);
        self.send(reply::PING, context);
    }

    fn list_again(&mut self, listing: Listing, context: &mut Context<'_>) {
        self.listing = Some(match self.listing.take() {
            Some(unfinished) => unfinished.merged(listing),
            None => listing,
        });
        self.work_soon(context);
    }

    fn work_soon(&mut self, context: &mut Context<'_>) {
        self.works_at = context.now;
        context.requests.changed.push(self.endpoint.id);
    }

    /// Goes on with long work, as far as the budget, the lanes and the outbox allow.
    fn work(&mut self, context: &mut Context<'_>) {
        let slot = self.endpoint.id.slot;
        self.works_at = loop {
            let router = &mut *context.router;
            if self.remote_interest.has_to_apply() {
                if router.lanes.is_congested() {
                    break context.now.after(LISTING_PAUSE);
                }
                let applied = self.remote_interest.apply_next(router);
                self.log_ignored(applied, context);
            } else if let Some(listing) = &mut self.listing {
                if router.outboxes.pending(slot) > LISTING_BYTES_MAX {
                    break context.now.after(LISTING_PAUSE);
                }
                if !listing.tell_next(slot, router) {
                    self.listing = None;
                    self.go_on_with_flush(context);
                }
            } else if self.pongs_owed > 0 {
                self.answer_ping(context);
            } else {
                break Now::NEVER;
            }
            if context.router.is_spent() {
                break context.now;
            }
        };
    }

    /// Logs why the link is closed, and tells the other server.
    #[cold]
    fn refuse(&self, why: &str, context: &mut Context<'_>) -> CloseReason {
        self.log(Level::Error, why, context);
        self.send(format!("-ERR '{why}'\r\n").as_bytes(), context);
        CloseReason::ProtocolViolation
    }

    fn send(&self, line: &[u8], context: &mut Context<'_>) {
        context.router.write_to_link(self.endpoint.id.slot, line);
    }

    fn report(&self, news: LinkNews, context: &mut Context<'_>) {
        context.requests.links.push((self.endpoint.number, news));
    }

    fn log(&self, level: Level, text: &str, context: &mut Context<'_>) {
        context.log.add(level, self.endpoint.line(text));
    }

    #[cold]
    fn trace(&self, op: &[u8], context: &mut Context<'_>) {
        let line = op.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let text = format!("<<- [{}]", String::from_utf8_lossy(line.trim_ascii_end()));
        context.log.trace(|| self.endpoint.line(&text));
    }
}

/// Whether this is the subscription by which another server takes requests to JetStream. A server
/// with JetStream leaves its clients' requests to its own. Direct gets go to any replica.
fn is_front(announced: &Announced<'_>) -> bool {
    const DIRECT_GET: &[u8] = b".DIRECT.GET.";
    let mut parts = announced.pattern.windows(DIRECT_GET.len());
    announced.queue == SYSTEM_QUEUE && !parts.any(|part| part == DIRECT_GET)
}

impl Ingest for Route {
    fn carry(&mut self) -> &mut Carry {
        &mut self.carry
    }

    fn is_open(&self) -> bool {
        true
    }

    fn handle_all(
        &mut self,
        bytes: &[u8],
        whole: Option<&Bytes>,
        context: &mut Context<'_>,
    ) -> Result<usize, CloseReason> {
        let limits = RouteLimits {
            names_accounts: self.facts.share.pinned_account().is_none(),
            payload: context.settings.routes.terms.pending_max,
            takes_runs: whole.is_none() && !context.log.trace,
        };
        let (mut taken, received_before) = (0, self.received.messages);
        while taken < bytes.len() {
            let (op, len) = match parser::parse(&bytes[taken..], &limits) {
                Ok(RouteStep::Op(op, len)) => (op, len),
                Ok(RouteStep::More(wanted)) => {
                    self.carry.want(wanted);
                    break;
                }
                Err(error) => return Err(self.refuse(&error.to_string(), context)),
            };
            if context.log.trace && !matches!(op, RouteOp::Connect(_)) {
                self.trace(&bytes[taken..], context);
            }
            if let RouteOp::Messages { account, run } = op {
                let shared = whole.map(|whole| whole.slice_ref(run.first.tail));
                let count =
                    self.publish(account, &run, shared.as_ref(), Groups::default(), context);
                taken += if count == run.count {
                    len
                } else {
                    len / run.count * count
                };
            } else {
                self.handle(op, context)?;
                taken += len;
            }
            if context.router.is_spent() {
                break;
            }
        }
        if self.received.messages != received_before {
            self.active_at = context.now;
        }
        Ok(taken)
    }
}
