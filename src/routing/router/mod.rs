//! One shard's router, which turns publishes into deliveries. *Hot path.*
//!
//! It owns everything that a delivery touches: the shard's interest (its subscription index), its
//! connections' outboxes, and its ends of the lanes (the queues between shards). A *link* is a
//! connection to another server.
//!
//! | file | contents |
//! |---|---|
//! | `publish` | messages published on this shard |
//! | `lane_receive` | messages received from other shards |
//! | `delivery` | delivery to each kind of recipient |
//! | `publish_batch` | differing messages with the same recipients: publish windows, acks |
//! | `queue_batch` | uniform batches for a queue group |
//! | `delivery_batch` | consecutive stream messages for one recipient |
//! | `links`, `announcer`, `link_delivery` | interest and messages to and from other servers |
//! | `link_writer` | encoding messages for one link |
//! | `remote_queue_choice` | picking the shard or link for a queue group message |
//! | `link_directory`, `link_mail` | other shards' links, and control messages about links |
//! | `link_preparation` | preparing a shard for its first link |
//! | `standby` | shards without sessions share one subscription table |
//! | `remote_backpressure` | pausing publishers for streams on other servers |
//! | `link_permissions` | which subjects may pass a link |
//! | `relay` | forwarding between links, with leaf nodes and gateways |
//! | `outbox`, `send_batch` | per-connection output; sinks for sessions without a socket |
//! | `imported_pulls` | whether a JetStream message would reach a subscriber |
//! | `orphaned_requests` | requests for a stream that is no longer led here |
//! | `lost_requests` | stream requests that were in flight to a failed server |
//! | `jetstream_permissions` | permissions for JetStream deliveries |
//! | `client_move` | subscriptions and messages of connections that change shard |
//! | `link_move` | the same for links |
//! | `stall_probes` | whether a slow subscriber's stalls delay other subscribers |
//! | `budget` | charging routing work to the budget |
//! | `observed_deliveries`, `delivery_hooks` | deliveries observed by logs, sessions, traces |
//!
//! Each link-related file owns one type with private fields, such as `LinkDirectory` or
//! `ReplyRoutes`. Operations that also need the interest, lanes or outboxes are functions that take
//! the router.
//!
//! Invariants
//! - A message goes to every plain subscription once, and to one member of each queue group across
//!   the whole server. The publisher's shard picks the member's shard, and that shard picks the
//!   member.
//! - Another shard gets one copy for all its recipients, and does not forward it. The exception is
//!   a queue group with no member left there, for which the message is redirected, at most
//!   [`QUEUE_HOPS_MAX`] times.
//! - The router works within one account. If a message may continue into another, it reports that
//!   before delivering anything ([`Published::Imported`], [`Router::receive`]), and `services`
//!   takes over.
//! - Every dropped message is counted, by reason ([`Counters`]).
//!
//! [`QUEUE_HOPS_MAX`]: trunkline_base::limits::QUEUE_HOPS_MAX

pub mod announcer;
mod budget;
mod client_move;
mod delivery;
mod delivery_batch;
mod delivery_hooks;
pub(crate) mod imported_pulls;
mod jetstream_permissions;
mod lane_receive;
mod link_delivery;
pub mod link_directory;
pub mod link_mail;
pub mod link_move;
mod link_permissions;
pub mod link_preparation;
mod link_writer;
mod links;
mod lost_requests;
mod observed_deliveries;
mod orphaned_requests;
mod outbox;
mod publish;
mod publish_batch;
mod queue_batch;
pub mod relay;
mod remote_backpressure;
mod remote_queue_choice;
mod send_batch;
mod stall_probes;
pub mod standby;

#[cfg(test)]
mod tests;

use crate::account::Accounts;
use crate::interest::{
    Interest, InterestUpdate, Layer, LimitExceeded, NewSubscription, SubscriptionId,
};
use crate::lanes::Lanes;
use crate::router::relay::{remote_subscriptions, reply_routes};
use delivery::Scratch;
use imported_pulls::ImportedPulls;
use observed_deliveries::DeliveryObserver;
use orphaned_requests::WaitingOrphans;
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ShardId, Slot};
use trunkline_base::limits::RECLAIM_INTERVAL;
use trunkline_base::rng::Rng;
use trunkline_base::secrets::Secrets;
use trunkline_protocols::protocol::publish_batch::PackedOffsets;

pub use crate::lanes::{Origin, Sender};
pub use crate::links::LinkKey;
pub use delivery::{Envelope, SINK_SEES_SHOWN};
pub use delivery_batch::DeliveryBatch;
pub use delivery_hooks::{ForwardAction, MissReason, ShownSubject, Unwatched, Watch};
pub use imported_pulls::{OtherResponders, PULL_SUFFIX};
pub use link_delivery::RouteOutcome;
pub use link_directory::layer_of;
pub use link_mail::LinkControl;
pub use link_move::{DirtyInterest, LinkMove, LinkMoveRemainder, MovedLink};
pub use link_permissions::{LeafPolicy, LinkPolicy, SystemApi};
pub use links::{LinkTraffic, Links, NATS_META_VOTE_SUBJECT, OpenLink, Oversized};
pub use lost_requests::{LostPublish, LostRequest, RequestKind};
pub use observed_deliveries::{DeliveredRequest, Delivery, DeliveryKind};
pub use outbox::{
    BacklogLimits, BacklogProgress, BacklogSource, Feeders, MovedOutbox, OutboxLimits, Outboxes,
    SinkBatch, SinkGate, SinkMessage, SinkParts, StreamTicket, Traffic,
};
pub use publish::{Published, Publisher};
pub use publish_batch::{ConsumedBatch, PublishBatchBackoff};
pub use relay::{
    API_GROUP_PREFIX, ApiRole, Edge, LOOP_PREFIX, MarkedReply, RelayCursor, RelayedInterest,
};
pub use remote_backpressure::ThrottleNotice;
pub use send_batch::SendBatch;

/// Routing for one shard.
#[derive(Debug)]
pub struct Router {
    pub interest: Interest,
    pub outboxes: Outboxes,
    pub lanes: Lanes,
    pub links: Links,
    pub counters: Counters,
    rng: Rng,
    /// Subscriptions that have reached their delivery limit. Their sessions remove them.
    exhausted: Vec<SubscriptionId>,
    /// `None` unless deliveries are logged, or a client may respond to the messages it receives.
    observer: Option<DeliveryObserver>,
    scratch: Scratch,
    /// A reusable buffer for the offsets of the publish batch being read.
    offsets: Vec<PackedOffsets>,
    pulls: ImportedPulls,
    orphans: WaitingOrphans,
    standby: standby::Standby,
    /// The number of messages at the end of the last uniform batch (a run of messages that differ
    /// only in their payloads) that were deferred because the budget ran out.
    deferred_count: usize,
    now: MonoTime,
    /// When unused memory was last freed.
    reclaimed_at: MonoTime,
}

/// Counters of this shard's routed and dropped messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Messages published by this shard's clients.
    pub published: Traffic,
    /// Messages put into outboxes of this shard.
    pub delivered: Traffic,
    /// Messages without a recipient.
    pub dropped_no_interest: u64,
    /// Messages from other shards whose plain subscriptions had ended, and responses that no
    /// request awaits.
    pub dropped_interest_gone: u64,
    /// Messages for queue groups that had no member left.
    pub dropped_group_gone: u64,
    /// Deliveries to connections that are about to be closed. Other recipients may have got the
    /// message.
    pub rejected_closing: u64,
    /// Messages that no queue group member accepted, because each member was closing, was at its
    /// delivery limit, or belonged to a publisher with echo off. Other recipients may have received
    /// the message.
    pub rejected_by_group: u64,
    /// Messages redirected to another shard because the picked group had no local member left.
    pub rerouted: u64,
    /// Messages received from other servers on this shard. `to_links` counts those written to its
    /// links.
    pub from_links: Traffic,
    pub to_links: Traffic,
    /// Messages dropped because a link was full, or because their control line cannot be sent on a
    /// link.
    pub dropped_link_full: u64,
    /// Messages that exceed the size limit of a leaf node or hub.
    pub dropped_link_payload: u64,
    /// Messages for MQTT clients whose subject is not a valid topic, or that exceed the client's
    /// size limit.
    pub dropped_unfit: u64,
    /// Deliveries dropped or replaced by a slow consumer policy.
    pub dropped_slow: u64,
}

impl Router {
    pub fn new(
        lanes: Lanes,
        accounts: Arc<Accounts>,
        limits: OutboxLimits,
        trace: bool,
        mut secrets: Secrets,
    ) -> Router {
        let mut outboxes = Outboxes::new(limits);
        outboxes.set_source(lanes.shard());
        Router {
            interest: Interest::new(accounts, secrets.next_u64()),
            outboxes,
            links: Links::new(lanes.shard()),
            lanes,
            counters: Counters::default(),
            now: MonoTime::ZERO,
            reclaimed_at: MonoTime::ZERO,
            rng: Rng::from_seed(secrets.next_u64()),
            exhausted: Vec::new(),
            observer: DeliveryObserver::if_logging(trace),
            scratch: Scratch::default(),
            offsets: Vec::new(),
            pulls: ImportedPulls::default(),
            orphans: WaitingOrphans::default(),
            standby: standby::Standby::default(),
            deferred_count: 0,
        }
    }

    /// Applies new accounts and options, from the next message on. Returns the accounts whose
    /// stream imports changed. The caller must call [`Router::refresh_imports`] for their
    /// subscriptions.
    pub fn reload(
        &mut self,
        accounts: &Arc<Accounts>,
        limits: OutboxLimits,
        trace: bool,
    ) -> BTreeSet<AccountId> {
        self.outboxes.set_limits(limits);
        DeliveryObserver::set_logging(&mut self.observer, trace);
        self.interest.reload(accounts)
    }

    /// Applies the account's new stream imports to a subscription.
    pub fn refresh_imports(&mut self, id: SubscriptionId) {
        self.update_interest(|interest, mut announce| interest.refresh_imports(id, &mut announce));
    }

    /// Runs `action` on this shard's interest, and announces the resulting updates to other shards
    /// and servers.
    #[inline(always)]
    fn update_interest<T>(
        &mut self,
        action: impl FnOnce(&mut Interest, &mut dyn FnMut(&InterestUpdate<'_>)) -> T,
    ) -> T {
        let lanes = &mut self.lanes;
        let links = &mut self.links;
        let result = action(&mut self.interest, &mut |update| {
            lanes.announce(update);
            links.queue_update(update);
        });

        announcer::flush_interest_to_links(self);
        result
    }

    pub fn set_now(&mut self, now: MonoTime) {
        self.now = now;
        self.outboxes.set_now(now);
    }

    pub fn now(&self) -> MonoTime {
        self.now
    }

    /// When [`Router::reclaim_memory`] has something to do.
    pub fn reclaim_due_at(&self) -> Option<MonoTime> {
        let has_work =
            self.lanes.has_reclaimable_memory() || self.interest.has_reclaimable_memory();
        has_work.then(|| self.reclaimed_at.after(RECLAIM_INTERVAL))
    }

    /// Frees unused memory, if that is due.
    pub fn reclaim_memory(&mut self) {
        if self.reclaim_due_at().is_some_and(|at| at <= self.now) {
            self.interest.reclaim_memory();
            self.lanes.reclaim_memory();
            self.reclaimed_at = self.now;
        }
    }

    /// A random number below `bound`.
    pub fn random_below(&mut self, bound: u32) -> u32 {
        self.rng.below(bound)
    }

    /// Adds a subscription, and announces it to the other shards.
    pub fn subscribe(
        &mut self,
        request: &NewSubscription<'_>,
    ) -> Result<SubscriptionId, LimitExceeded> {
        self.update_interest(|interest, mut announce| interest.subscribe(request, &mut announce))
    }

    /// Removes a subscription, and announces that to the other shards. Sessions unsubscribe through
    /// `services`, which may have pending responses for the subscription.
    pub fn unsubscribe(&mut self, id: SubscriptionId) {
        let lanes = &mut self.lanes;
        let links = &mut self.links;
        self.interest.unsubscribe(id, &mut |update| {
            lanes.announce(update);
            // Links need to know only when the last plain subscription ends. A lower count matters
            // only to other shards.
            if update.weight == 0 || !update.queue.is_empty() {
                links.queue_update(update);
            }
        });

        announcer::flush_interest_to_links(self);
    }

    /// Takes a subscription that has reached its delivery limit. Its session must remove it.
    pub fn next_exhausted(&mut self) -> Option<SubscriptionId> {
        // The subscription may have been removed in the meantime, and its ID reused.
        std::iter::from_fn(|| self.exhausted.pop()).find(|id| self.interest.is_exhausted(*id))
    }

    /// A connection's subscriptions that [`Router::next_exhausted`] has yet to return. May contain
    /// duplicates.
    pub fn exhausted_for(&mut self, slot: Slot) -> Vec<SubscriptionId> {
        self.charge(cost::LOOKUP_PER_MATCH * self.exhausted.len());

        let interest = &self.interest;
        let ids = self.exhausted.iter().copied();
        ids.filter(|id| interest.is_exhausted(*id) && interest.subscription(*id).slot == slot)
            .collect()
    }

    /// Whether [`Router::next_exhausted`] may return a subscription.
    pub fn has_exhausted(&self) -> bool {
        !self.exhausted.is_empty()
    }

    /// The deliveries since the last call, if deliveries are logged.
    pub fn take_logged_deliveries(&mut self) -> Vec<Delivery> {
        self.observer
            .as_mut()
            .map_or_default(DeliveryObserver::take_logged)
    }

    /// Sets whether [`Router::take_reply_subjects`] reports the reply subjects of a connection's
    /// deliveries.
    pub fn watch_replies(&mut self, slot: Slot, enabled: bool) {
        DeliveryObserver::watch_replies(&mut self.observer, slot, enabled);
    }

    /// Takes the deliveries since the last call to which clients may respond.
    pub fn take_reply_subjects(&mut self) -> Vec<DeliveredRequest> {
        let observer = self.observer.as_mut();
        let mut replies = observer.map_or_default(DeliveryObserver::take_reply_subjects);
        replies.append(&mut self.scratch.tracked);
        replies
    }

    /// Whether there is something for [`Router::take_logged_deliveries`] or
    /// [`Router::take_reply_subjects`].
    #[inline]
    pub fn has_observed(&self) -> bool {
        self.observer
            .as_ref()
            .is_some_and(|observed| !observed.is_empty())
            || !self.scratch.tracked.is_empty()
    }

    /// Announces to other shards and servers that subjects starting with `prefix` in `account` are
    /// responses for this shard.
    pub fn expect_responses(&mut self, account: AccountId, prefix: &[u8]) {
        self.interest.expect_responses(account, prefix);

        let pattern = &[prefix, b">"].concat();
        let update = InterestUpdate::new(Layer::clients(account), pattern, b"", 1);
        self.lanes.announce(&update);
        announcer::send_interest_to_links(self, announcer::entry_of(&update), 1);
    }

    /// Applies an announcement from another shard.
    pub fn apply_peer_update(&mut self, peer: ShardId, update: &InterestUpdate<'_>) {
        if !update.layer.has_patterns() {
            return self.apply_special_update(peer, update);
        }
        if standby::try_defer(self, peer, update) {
            return;
        }

        let old_weight = announcer::weight_before(self, update);
        self.interest.apply_peer_update(peer, update);
        if let Some(old_weight) = old_weight {
            announcer::propagate_peer_change(self, update, old_weight);
        }
    }

    /// Applies an announcement that is not about a subscription.
    #[inline(never)]
    fn apply_special_update(&mut self, peer: ShardId, update: &InterestUpdate<'_>) {
        let layer = update.layer;
        let account = update.layer.account();
        if layer == Layer::pulls(account) {
            imported_pulls::apply_pull_update(self, update);
        } else if layer == Layer::interest_table(account) {
            remote_subscriptions::apply_weight_change(self, update);
        } else if layer == Layer::reply_routes(account) {
            reply_routes::apply_reply_route(self, update);
        } else {
            debug_assert_eq!(layer, Layer::moved_groups(account));
            let this_shard = self.lanes.shard();
            self.interest.apply_moved_group(peer, this_shard, update);
        }
    }
}
