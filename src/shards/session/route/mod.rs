//! The session of a link to another server after its handshake: a route, a leaf node or a gateway.
//! *Hot path: `Route::handle_operations`.*
//!
//! The session sends all of this server's subscriptions to the remote server, a few at a time. This
//! is called the listing. The router sends later changes, and writes the link's messages
//! (`router::links`, `router::link_delivery`).
//!
//! A link is never paused, because one slow subscriber would hold up the messages of all others.
//!
//! | all links | |
//! |---|---|
//! | `role` | the calls from the shard |
//! | `opening` | opening a link: its policy, and whether it is allowed |
//! | `route_move` | migrating a link to another shard |
//! | `api_subscriptions` | the remote server's subscriptions for JetStream API requests |
//! | `listing` | the progress of sending this server's subscriptions |
//! | `remote_interest` | the subscriptions that the remote server has announced |
//! | `messages`, `traces` | passes parsed messages to the router, untraced and traced |
//! | `marked` | requests and replies that cross a gateway |
//! | `delivery_batch` | consecutive deliveries and replies for one client |
//! | `publish_batch` | publishes and acks that go to a stream together |
//! | `pings` | detects a server that has gone silent |
//! | `peer_monitor` | liveness signals for JetStream's failure detector |
//! | `lost_requests` | errors for the requests in flight to a lost server |
//! | `monitoring` | the statistics of a leaf node or gateway for monitoring |
//!
//! | leaf node links | |
//! |---|---|
//! | `leaf` | the link's user, its permissions, and loop detection |
//! | `leaf_messages` | checks, stamps and maps the leaf node's messages |
//! | `mqtt_copies` | MQTT messages whose copies the link forbids |
//! | `twins` | links that lead from one account to the same cluster |
//! | `sizes` | message size limits |
//! | `system_api` | JetStream requests on a link of the system account |
//!
//! A leaf node logs in through `session::client::leaf`. The server's `peering` dials hubs, and
//! `routing::links::hubs` decides the backoff between dials.
//!
//! Invariant: a `PONG` is sent after everything that the link had to announce when the `PING`
//! arrived.

mod api_subscriptions;
mod delivery_batch;
mod leaf;
mod leaf_messages;
mod listing;
mod lost_requests;
mod marked;
mod messages;
mod monitoring;
mod mqtt_copies;
mod opening;
mod peer_monitor;
mod pings;
mod publish_batch;
mod remote_interest;
mod role;
mod route_move;
mod sizes;
mod system_api;
mod traces;
mod twins;

use super::carry::{Carry, Ingest};
use super::close::CloseReason;
use super::endpoint::Endpoint;
use super::liveness::round_trip;
use super::role::{Context, Handled};
use crate::session::failures;
use bytes::Bytes;
use leaf::{Leaf, LinkErrorKind};
use listing::Listing;
pub(crate) use lost_requests::respond_to_lost_requests;
use peer_monitor::PeerMonitor;
use pings::Pings;
pub use pings::SendQueue;
use remote_interest::{IgnoreReason, RemoteInterest};
pub(crate) use route_move::DepartedLink;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_base::limits::BATCH_BYTES;
use trunkline_base::log::Level;
use trunkline_configuration::config::cluster::Compression;
use trunkline_protocols::protocol::message::UniformBatch;
use trunkline_protocols::protocol::reply::{self, quoted};
use trunkline_protocols::protocol::route::greeting::{GATEWAY_GOSSIP, RouteInfo};
use trunkline_protocols::protocol::route::parser::{self, RouteLimits, RouteStep};
use trunkline_protocols::protocol::route::{InterestOp, QueueGroups, RouteOp};
use trunkline_protocols::wire::tls::revocation;
use trunkline_routing::auth::LoginFailure;
use trunkline_routing::interest::CacheHint;
use trunkline_routing::links::{LinkCloseReason, LinkCommand, LinkEvent, LinkInfo};
use trunkline_routing::links::{LinkFamily, LinkKind};
use trunkline_routing::router::relay::{message_origin, reply_routes};
use trunkline_routing::router::{
    DeliveryBatch, DirtyInterest, NATS_META_VOTE_SUBJECT, PublishBatchBackoff, Router, Traffic,
    link_directory, link_move,
};

/// Maximum `INFO` bytes that a server may send between two pings. Another thread processes them.
const MAX_INFO_BYTES: usize = 4 << 20;
/// Outbox size above which sending the subscription list pauses.
const MAX_LISTING_BACKLOG: usize = 1 << 20;
const LISTING_PAUSE: Duration = Duration::from_millis(2);
/// Delay of the first ping, as in nats-server. A Trunkline server is pinged immediately, since its
/// `PONG` signals that the link is synced.
const FIRST_PING_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Route {
    endpoint: Endpoint,
    info: LinkInfo,
    kind: LinkKind,
    state: LinkState,
    leaf: Option<Leaf>,
    /// The link must be closed for this reason.
    failure: Option<CloseReason>,
    carry: Carry,
    /// The link is open, but `carry` still holds operations received before that.
    has_early_bytes: bool,
    remote_interest: RemoteInterest,
    listing: Option<Listing>,
    /// After the link has moved between shards, the subscriptions to announce to the remote server
    /// again.
    changed_names: DirtyInterest,
    /// When incremental work resumes.
    work_at: MonoTime,
    pings: Pings,
    monitor: PeerMonitor,
    /// Number of `PONG`s that are waiting for the end of the listing.
    pongs_owed: u64,
    cached_account: Option<CachedAccount>,
    cache_hint: CacheHint,
    /// The destination of the last delivery or reply in the input being handled.
    delivery_batch: Option<DeliveryBatch>,
    /// A scratch buffer for rewriting the tail (everything after the subject) of a non-canonical
    /// message.
    tail_buffer: Vec<u8>,
    received: Traffic,
    active_at: MonoTime,
    /// The `INFO` bytes received since the last ping.
    info_bytes: usize,
    /// Index 1 holds those of the system account, and index 0 those of all other accounts.
    api_subscriptions: [api_subscriptions::ApiSubscriptions; 2],
    /// Number of dropped messages that have been logged.
    drops_logged: u64,
}

/// The account name in the last control line, and the account that it resolved to.
#[derive(Debug)]
struct CachedAccount {
    name: Vec<u8>,
    id: AccountId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkState {
    /// The shard is not prepared for links yet. The link buffers its input, and sends nothing.
    Waiting,
    Open,
    /// The link has moved from another shard, and not all shards know that yet. Its interest is
    /// frozen.
    Arriving,
}

/// A snapshot of a link for monitoring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteRecord {
    /// Includes the latest round-trip time.
    pub info: LinkInfo,
    pub started_at: MonoTime,
    pub active_at: MonoTime,
    pub pending: usize,
    pub received: Traffic,
    pub sent: Traffic,
    pub dropped: u64,
    pub subscriptions: usize,
    /// The number of completed flush round trips. See [`Route::flush`].
    pub flushed: u64,
}

/// A remote server's subscription, for monitoring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteSubscription {
    pub account: AccountId,
    pub pattern: Box<[u8]>,
    pub queue: Box<[u8]>,
}

impl RemoteSubscription {
    /// An upper bound on the JSON size of the strings, doubled because a monitoring page repeats
    /// them in the subscription's ID.
    pub fn json_bytes(&self) -> usize {
        2 * super::record::json_bytes(&[&self.pattern, &self.queue])
    }
}

impl Route {
    /// Executes a command from the cluster membership.
    pub fn handle_command(&mut self, command: &LinkCommand, context: &mut Context<'_>) -> Handled {
        let reason = match command {
            LinkCommand::Send(line) => {
                self.send(line, context);
                return Ok(());
            }
            LinkCommand::Close(reason) => reason,
        };

        Err(match reason {
            LinkCloseReason::Replaced => CloseReason::DuplicateRoute,
            LinkCloseReason::Renamed => CloseReason::ClusterNameConflict,
            LinkCloseReason::Removed if self.kind == LinkKind::Route => CloseReason::RouteRemoved,
            LinkCloseReason::Removed => {
                self.log(Level::Info, "Removed from the configuration", context);
                CloseReason::Reconfigured
            }
            LinkCloseReason::Unauthorized => {
                self.log(Level::Error, "authentication error", context);
                CloseReason::AuthenticationFailure(LoginFailure::Credentials)
            }
            LinkCloseReason::Revoked => {
                self.log(Level::Info, revocation::DISCONNECTED, context);
                CloseReason::TlsHandshakeFailure
            }
            LinkCloseReason::Unpinned => {
                let text = "Disconnected due to pinned certs reload";
                self.log(Level::Info, text, context);
                CloseReason::TlsHandshakeFailure
            }
        })
    }

    /// Applies the remote server's subscriptions that were waiting for these new or changed
    /// accounts.
    pub fn handle_accounts_changed(
        &mut self,
        accounts: impl Iterator<Item = AccountId>,
        context: &mut Context<'_>,
    ) {
        for account in accounts {
            let name = context.settings.accounts.name(account);
            self.remote_interest.handle_account_added(name);
        }
        self.run_pending_work(context);
    }

    /// Continues passing the link's subscriptions to shards that are preparing for links. Returns
    /// `true` if there is nothing more to pass on for now.
    pub fn sync_readers(&mut self, context: &mut Context<'_>) -> bool {
        self.state != LinkState::Open || self.remote_interest.sync_readers(context.router)
    }

    /// Handles a measurement of the send queue, counting its progress as a write. The kernel only
    /// reports a socket as writable once a third of its buffer is free. On a slow link, that takes
    /// longer than the write deadline, even though bytes are flowing.
    pub fn handle_send_queue(&mut self, queue: SendQueue, context: &mut Context<'_>) {
        self.monitor.record_send_queue(queue, context.now);
        if self.pings.handle_send_queue(queue) {
            // An empty write counts as progress against the write deadline.
            context
                .router
                .outboxes
                .record_sent(self.endpoint.id.slot, 0);
        }
    }

    pub fn record(&self, router: &Router) -> RouteRecord {
        let slot = self.endpoint.id.slot;
        let outboxes = &router.outboxes;
        let sent_at = outboxes.delivered_at(slot).unwrap_or(MonoTime::ZERO);
        RouteRecord {
            info: self.info.clone(),
            started_at: self.endpoint.started_at,
            active_at: self.active_at.max(sent_at),
            pending: outboxes.pending(slot),
            received: self.received,
            sent: outboxes.traffic(slot),
            dropped: router.links.get(slot).map_or(0, |link| link.dropped),
            flushed: self.pings.trips_done,
            subscriptions: self.remote_interest.direct_count(),
        }
    }

    /// Returns the remote server's subscriptions among `count` patterns starting at index `from`,
    /// and the index to continue from.
    pub fn subscriptions(
        &self,
        from: u32,
        count: u32,
        router: &Router,
    ) -> (Vec<RemoteSubscription>, Option<u32>) {
        let mut subscriptions = Vec::new();
        let applied = self.remote_interest.applied();
        let next = applied.scan(&router.interest, from, count, |account, pattern, queue| {
            subscriptions.push(RemoteSubscription {
                account,
                pattern: pattern.into(),
                queue: queue.into(),
            });
        });
        (subscriptions, next)
    }

    fn handle_op(&mut self, op: RouteOp<'_>, context: &mut Context<'_>) -> Handled {
        context.router.charge(cost::OPERATION);

        match op {
            RouteOp::Messages { account, uniform } => {
                self.publish(account, &uniform, None, QueueGroups::default(), context);
            }
            RouteOp::NonCanonicalMessage { origin, .. }
            | RouteOp::Interest(InterestOp { origin, .. })
                if !origin.is_empty() && self.kind != LinkKind::Route =>
            {
                return Err(self.reject("Unknown Protocol Operation", context));
            }
            RouteOp::NonCanonicalMessage {
                origin,
                account,
                groups,
                message,
            } => {
                let mut tail = std::mem::take(&mut self.tail_buffer);
                let uniform = UniformBatch::single(message.canonicalize_tail(&mut tail));
                context
                    .router
                    .charge(uniform.first.tail.len() / cost::COPIED_BYTES_PER_STEP);

                message_origin::set_origin(context.router, origin);
                self.publish(account, &uniform, None, groups, context);
                message_origin::set_origin(context.router, b"");

                if tail.capacity() <= BATCH_BYTES {
                    self.tail_buffer = tail;
                }
            }
            RouteOp::Interest(update) => return self.handle_interest(update, context),
            RouteOp::Ping => {
                self.pongs_owed += 1;
                self.send_owed_pong(context);
            }
            RouteOp::Pong => self.handle_pong(context),
            RouteOp::Info(json) => return self.handle_remote_info(json, context),
            RouteOp::Ignored => {}
            RouteOp::Err(text) if self.kind.is_leaf() => {
                return self.handle_remote_error(text, context);
            }
            RouteOp::Err(text) => {
                let text = String::from_utf8_lossy(text);
                self.log_close_reason(&format!("{} Error {text}", self.kind_name()), context);
                return Err(CloseReason::ParseError);
            }
            RouteOp::Connect(_) => return Err(self.reject("CONNECT on an open route", context)),
        }
        Ok(())
    }

    fn handle_interest(&mut self, update: InterestOp<'_>, context: &mut Context<'_>) -> Handled {
        let account = self.account_named(update.account, context);
        // An inbound gateway is never sent messages.
        if self.kind == LinkKind::GatewayIn {
            return Ok(());
        }

        if self.kind.is_leaf()
            && let Some(account) = account
        {
            self.handle_leaf_interest(account, update, context)?;
        } else if !self.defer_api_subscription(&update, context) {
            self.apply_peer_interest(account, update, context);
        }

        if update.weight > 0
            && update.queue.is_empty()
            && let Some(account) = account
        {
            let slot = self.endpoint.id.slot;
            reply_routes::replace_reply_routes(context.router, slot, account, update.pattern);
        }
        Ok(())
    }

    fn apply_peer_interest(
        &mut self,
        account: Option<AccountId>,
        update: InterestOp<'_>,
        context: &mut Context<'_>,
    ) {
        let policy = &context.settings.link_settings(&self.info).policy;

        // The JetStream of a remote nats-server cluster is not part of this one.
        if self.kind == LinkKind::GatewayOut && update.pattern == NATS_META_VOTE_SUBJECT {
            if update.weight > 0 && account.is_some() && account == policy.replication_account {
                let text = "A nats-server with JetStream is behind this gateway. Only one \
                            implementation may run JetStream in a super-cluster: turn it off on \
                            one side";
                self.endpoint.log_rate_limited(text, context);
            }
            return;
        }

        // An account that is not loaded yet is not the system account.
        let effective_account = account.unwrap_or(AccountId::GLOBAL);
        if update.weight > 0 && !policy.exports(effective_account, update.pattern, update.queue) {
            context.router.charge(cost::PERMISSION);
            return context.log.debug(|| {
                let pattern = quoted(update.pattern);
                let text =
                    format!("Can not export {pattern}, ignoring remote subscription request");
                self.endpoint.log_line(&text)
            });
        }

        let pinned = self.info.share.pinned_account();
        let update = InterestOp {
            account: pinned.map_or(update.account, str::as_bytes),
            ..update
        };
        let is_new_unloaded_account =
            account.is_none() && !self.remote_interest.tracks_account(update.account);
        let result = self
            .remote_interest
            .handle_update(&update, account, context.router);

        if is_new_unloaded_account && result.is_ok() && update.weight > 0 {
            self.request_account_load(update.account, context);
        }
        self.log_ignored(result, context);
    }

    /// Requests the loading of an account whose subscriptions a route has announced. Other clusters
    /// may dial only this server, so this server must represent the whole cluster, even in accounts
    /// where it has no client.
    fn request_account_load(&self, name: &[u8], context: &mut Context<'_>) {
        let options = &context.settings.options;
        if self.kind == LinkKind::Route && options.gateway.is_some() && options.trust().is_some() {
            let name = String::from_utf8_lossy(name).into_owned();
            context.requests.accounts_to_load.push(name);
        }
    }

    fn log_ignored(&self, result: Result<(), IgnoreReason>, context: &mut Context<'_>) {
        if let Err(reason) = result {
            context.router.charge(cost::ERROR);
            let text = format!("A subscription of the remote server is ignored: {reason}");
            self.endpoint.log_rate_limited(&text, context);

            let failure = failures::rejected_subscription(
                "link_limit",
                "a subscription of another server is ignored",
            );
            self.endpoint
                .record_failure(failure.with_detail(&text), context);
        }
    }

    fn handle_remote_info(&mut self, json: &[u8], context: &mut Context<'_>) -> Handled {
        context.router.charge(cost::CONNECT + json.len());

        let Ok(info) = serde_json::from_slice::<Box<RouteInfo>>(json) else {
            return Err(self.reject("Invalid INFO", context));
        };
        // A gateway sends this command for each account, but all accounts are treated alike.
        if self.kind == LinkKind::GatewayOut && info.gateway_cmd > GATEWAY_GOSSIP {
            return Ok(());
        }

        self.info_bytes += size_of::<RouteInfo>() + json.len();
        if self.info_bytes > MAX_INFO_BYTES {
            return Err(self.reject("Too many INFO protocols", context));
        }

        self.handle_size_limit(&info, context);

        // A route's own `INFO` carries its current permissions.
        let is_from_peer = self.kind == LinkKind::Route && info.server_id == self.info.server_id;
        if is_from_peer && info.route_acc_add_reqid.is_empty() && info.gateway_cmd == 0 {
            self.info.import.clone_from(&info.import);
            if self.info.export != info.export {
                // The remote server ignored the subscriptions that it did not export before.
                let listing =
                    Listing::for_export_change(self.info.export.as_ref(), info.export.as_ref());
                self.info.export.clone_from(&info.export);
                self.restart_listing(listing, context);
            }
        }

        self.report(LinkEvent::Info(info), context);
        Ok(())
    }

    fn send_owed_pong(&mut self, context: &mut Context<'_>) {
        if self.listing.is_none() {
            self.pongs_owed -= 1;
            context.router.charge(cost::OPERATION);
            self.send(reply::PONG, context);
        }
    }

    fn handle_pong(&mut self, context: &mut Context<'_>) {
        if let Some(sent_at) = self.pings.sent_at.take() {
            self.info.round_trip = round_trip(sent_at, context.now);
            let link = context.router.links.get_mut(self.endpoint.id.slot);
            if let Some(edge) = link.and_then(|link| link.edge.as_mut()) {
                edge.round_trip = self.info.round_trip;
            }
            // Each shard picks the nearest gateway for a queue group.
            if self.kind == LinkKind::GatewayOut {
                link_directory::publish_link(context.router, self.endpoint.id.slot);
            }
            self.choose_compression(context);
        }

        if self.pings.record_pong() && self.pings.pongs == 1 {
            self.report(LinkEvent::Synced, context);
        }
        self.advance_flush(context);
    }

    /// Chooses the compression level again, from the round-trip time (with `s2_auto`) and the
    /// current configuration. Only a new link can gain or lose S2 framing.
    fn choose_compression(&mut self, context: &mut Context<'_>) {
        let info = &mut self.info;
        let options = &context.settings.options;
        let configured = if self.kind == LinkKind::Route {
            options.cluster.as_ref().map(|cluster| cluster.compression)
        } else if info.is_dialled {
            None
        } else {
            options.leafnodes.as_ref().map(|leafs| leafs.compression)
        };
        let chosen = configured.map_or(Compression::Off, |configured| {
            configured.negotiate(info.compression, info.round_trip)
        });

        if chosen != info.compression && chosen != Compression::Off {
            info.compression = chosen;
            let is_compressed = chosen != Compression::Uncompressed;
            context
                .requests
                .compressions
                .push((self.endpoint.id, is_compressed));
        }
    }

    /// Starts a flush. Once [`RouteRecord::flushed`] reaches the returned value, the remote server
    /// has all of this server's current subscriptions.
    pub fn flush(&mut self, context: &mut Context<'_>) -> u64 {
        let end = self.pings.flush();
        self.advance_flush(context);
        end
    }

    fn advance_flush(&mut self, context: &mut Context<'_>) {
        if self.listing.is_none() && self.pings.start_trip() {
            self.send_ping(context);
        }
    }

    fn send_ping(&mut self, context: &mut Context<'_>) {
        self.pings.record_ping(context.now);
        self.send(reply::PING, context);
    }

    fn restart_listing(&mut self, listing: Listing, context: &mut Context<'_>) {
        self.listing = Some(match self.listing.take() {
            Some(unfinished) => unfinished.merged(listing),
            None => listing,
        });
        self.schedule_work(context);
    }

    fn schedule_work(&mut self, context: &mut Context<'_>) {
        self.work_at = context.now;
        context.requests.changed.push(self.endpoint.id);
    }

    /// Continues incremental work, as far as the budget, the lanes and the outbox allow.
    fn run_pending_work(&mut self, context: &mut Context<'_>) {
        let slot = self.endpoint.id.slot;
        self.work_at = loop {
            let router = &mut *context.router;
            if self.state != LinkState::Open {
                break MonoTime::NEVER;
            }

            // Do one step of the most urgent work. `PONG`s come last, since each confirms the rest.
            if !self.changed_names.is_empty() {
                link_move::resend_changed_interest(router, slot, &mut self.changed_names);
            } else if self.has_stale_imports() {
                self.refresh_imported(context);
            } else if self.remote_interest.has_pending_work(router) {
                if router.lanes.is_congested() {
                    break context.now.after(LISTING_PAUSE);
                }
                let applied = self.remote_interest.apply_next(router);
                self.log_ignored(applied, context);
            } else if let Some(listing) = &mut self.listing {
                if router.outboxes.pending(slot) > MAX_LISTING_BACKLOG {
                    break context.now.after(LISTING_PAUSE);
                }
                if !listing.send_next(slot, router) {
                    self.listing = None;
                    self.advance_flush(context);
                }
            } else if self.pongs_owed > 0 {
                self.send_owed_pong(context);
            } else {
                break MonoTime::NEVER;
            }

            if context.router.is_spent() {
                break context.now;
            }
        };
    }

    fn has_stale_imports(&self) -> bool {
        self.leaf
            .as_ref()
            .is_some_and(|leaf| leaf.has_stale_imports)
    }

    /// The limit on this link's output buffer, which also limits an incoming message.
    fn pending_max(&self, context: &Context<'_>) -> usize {
        let settings = context.settings.link_settings(&self.info);
        settings.policy.pending_max
    }

    /// Logs why the link is being closed, and sends the reason to the remote server.
    #[cold]
    fn reject(&self, reason: &str, context: &mut Context<'_>) -> CloseReason {
        self.log_close_reason(reason, context);
        self.send(format!("-ERR '{reason}'\r\n").as_bytes(), context);
        CloseReason::ProtocolViolation
    }

    /// Logs an error that ends the link.
    fn log_close_reason(&self, reason: &str, context: &mut Context<'_>) {
        match self.kind {
            LinkKind::Route => self.log(Level::Error, reason, context),
            _ => self.abandon_dial(reason, LinkErrorKind::parse(reason).redial_delay(), context),
        }
    }

    /// The name of this kind of link in the log.
    fn kind_name(&self) -> &'static str {
        match self.kind.family() {
            LinkFamily::Routes => "Route",
            LinkFamily::Leafs => "Leafnode",
            LinkFamily::Gateways => "Gateway",
        }
    }

    fn send(&self, line: &[u8], context: &mut Context<'_>) {
        match context.router.links.get(self.endpoint.id.slot) {
            Some(_) => context.router.write_to_link(self.endpoint.id.slot, line),
            None => self.endpoint.send(line, context),
        }
    }

    fn report(&self, event: LinkEvent, context: &mut Context<'_>) {
        // The thread that creates links does not know about inbound leaf nodes.
        if self.info.is_dialled || !self.kind.is_leaf() {
            context.requests.links.push((self.endpoint.number, event));
        }
    }

    fn log(&self, level: Level, text: &str, context: &mut Context<'_>) {
        context.log.add(level, self.endpoint.log_line(text));
    }

    #[cold]
    fn trace(&self, op: &[u8], context: &mut Context<'_>) {
        let line = op.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let text = format!("<<- [{}]", String::from_utf8_lossy(line.trim_ascii_end()));
        context.log.trace(|| self.endpoint.log_line(&text));
    }
}

impl Ingest for Route {
    fn carry(&mut self) -> &mut Carry {
        &mut self.carry
    }

    fn is_open(&self) -> bool {
        self.state != LinkState::Waiting
    }

    fn buffer_while_paused(&mut self, bytes: &[u8], context: &mut Context<'_>) -> Handled {
        self.buffer_early(bytes, context)
    }

    fn handle_operations(
        &mut self,
        bytes: &[u8],
        shared_buf: Option<&Bytes>,
        context: &mut Context<'_>,
    ) -> Result<usize, CloseReason> {
        let limits = RouteLimits {
            has_account_field: self.info.share.pinned_account().is_none(),
            payload_max: match self.local_size_limit() {
                Some(limit) => limit.size_max(),
                // An outbound gateway carries no incoming messages.
                None if self.kind == LinkKind::GatewayOut => 0,
                None => self.pending_max(context),
            },
            uniform_batches: shared_buf.is_none() && !context.log.trace,
        };
        let mut backoff = PublishBatchBackoff::default();
        let mut consumed = 0;
        let received_before = self.received.messages;
        self.delivery_batch = None;

        while consumed < bytes.len() {
            let (op, len) = match parser::parse_as(&bytes[consumed..], &limits, self.kind.is_leaf())
            {
                Ok(RouteStep::Op(op, len)) => (op, len),
                Ok(RouteStep::Incomplete(needed_len)) => {
                    self.carry.set_needed_len(needed_len);
                    break;
                }
                Err(error) => return Err(self.reject(&error.to_string(), context)),
            };

            if context.log.trace && !matches!(op, RouteOp::Connect(_)) {
                self.trace(&bytes[consumed..], context);
            }

            if let RouteOp::Messages { account, uniform } = op {
                // Publishes and acks for a stream can go to it together.
                if backoff.is_due(&uniform, consumed, len, bytes.len()) && limits.uniform_batches {
                    let batch = self.publish_batch(
                        &bytes[consumed..],
                        account,
                        uniform.first.subject,
                        limits.payload_max,
                        context,
                    );
                    backoff.record_attempt(&batch, consumed, len);
                    consumed += batch.len;
                    if batch.len > 0 {
                        if context.router.is_spent() {
                            break;
                        }
                        continue;
                    }
                }

                let shared = shared_buf.map(|shared_buf| shared_buf.slice_ref(uniform.first.tail));
                let groups = QueueGroups::default();
                let count = self.publish(account, &uniform, shared.as_ref(), groups, context);
                consumed += if count == uniform.count {
                    len
                } else {
                    // All messages of a uniform batch have the same length.
                    len / uniform.count * count
                };
            } else {
                self.handle_op(op, context)?;
                self.delivery_batch = None;
                consumed += len;
            }

            self.take_failure()?;
            if context.router.is_spent() {
                break;
            }
        }

        if self.received.messages != received_before {
            self.active_at = context.now;
        }
        Ok(consumed)
    }
}
