//! A shard's end of the lanes: receives the parcels of other shards, and pushes its own. *Hot
//! path.*
//!
//! A lane is a queue from one shard to another, and a parcel is the batch that is put on it at
//! once. A drain is one pass over the incoming lanes. Invariants:
//! - Announcements (changes to subscriptions) are handled before messages. Messages are handled in
//!   the order in which their parcels were pushed, whichever shards pushed them (`lanes`).
//! - A drain first takes a snapshot of what is on the lanes, and then handles as much as the budget
//!   allows. The next turn resumes where it stopped, possibly within a parcel or a uniform batch.
//!   The next drain only starts once this one has handled its whole snapshot.
//! - Until then, the shard handles no client input ([`Shard::is_congested`]), because a client may
//!   have sent it in reaction to a message that is in the snapshot but not delivered yet. Bytes
//!   that the driver reaps in the meantime wait for the next drain, which sees what caused them
//!   ([`Shard::defers_input`]).

use super::Shard;
use super::delivery_batch::{receive_by_reference, receive_delivery_batch};
use super::publish_batch::receive_publish_batch;
use crate::message::ShardMessage;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ShardId, ShardSet};
use trunkline_routing::interest::{CacheHint, Lookahead};
use trunkline_routing::lanes::{ForwardedMessages, InflowStats, Item, Parcel, Remainder, Sender};
use trunkline_routing::router::relay::message_origin;
use trunkline_routing::router::standby;

/// A partially handled parcel.
#[derive(Debug)]
pub(super) struct Unpacking {
    from: ShardId,
    parcel: Parcel,
    remaining: Remainder,
    /// Number of messages of the next uniform batch that have already been delivered.
    delivered: usize,
}

impl Shard {
    /// Handles what is on the lanes now, as far as the budget allows. Parcels pushed in the
    /// meantime wait for the next turn, or a busy peer could keep this shard from ever sending.
    ///
    /// The clock must be read after the driver has reaped, which is later than the start of the
    /// turn.
    pub fn drain_lanes(&mut self, clock: impl FnOnce() -> MonoTime) {
        while self.drain_next() {}
        self.start_drain(clock);
        while self.drain_next() {}
    }

    /// Takes a snapshot of what is on the lanes, for [`Shard::drain_next`]. Does nothing while
    /// [`Shard::is_draining`].
    pub fn start_drain(&mut self, clock: impl FnOnce() -> MonoTime) {
        if !self.is_draining() {
            self.common.router.lanes.start_drain(clock);
        }
    }

    /// The first half of [`Shard::start_drain`]; [`Shard::snapshot_announcements`] is the second.
    /// Other shards may push between the two, and the simulator exercises that.
    pub fn snapshot_messages(&mut self, clock: impl FnOnce() -> MonoTime) {
        self.common.router.lanes.snapshot_messages(clock);
    }

    /// See [`Shard::snapshot_messages`].
    pub fn snapshot_announcements(&mut self) {
        self.common.router.lanes.snapshot_announcements();
    }

    /// Whether part of the last drain's snapshot has not been handled yet.
    pub fn is_draining(&self) -> bool {
        self.unpacking.is_some() || self.common.router.lanes.has_snapshot_parcels()
    }

    /// Whether the last drain is unfinished, because it has more to handle or is waiting for an
    /// outstanding parcel. If so, the driver holds the bytes that it reaps until the next drain
    /// starts.
    pub fn defers_input(&self) -> bool {
        self.is_draining() || self.common.router.lanes.is_blocked_by_debt()
    }

    /// Handles the drain's next parcel, or part of it. Returns `false` if there is no parcel, or no
    /// budget left. Between two calls, the driver may send outboxes that have grown large.
    #[inline]
    pub fn drain_next(&mut self) -> bool {
        self.is_draining() && self.unpack_next_parcel()
    }

    #[inline(never)]
    fn unpack_next_parcel(&mut self) -> bool {
        if self.common.router.is_spent() {
            return false;
        }
        let Some(unpacking) = self.unpacking.take().or_else(|| self.next_parcel()) else {
            return false;
        };
        self.unpack(unpacking);
        true
    }

    /// Takes the next parcel of the current drain.
    fn next_parcel(&mut self) -> Option<Unpacking> {
        let router = &mut self.common.router;
        let (from, parcel) = router.lanes.next_arrival()?;
        standby::start_parcel(router, from, &parcel);
        self.connections.history.counters.parcels += 1;

        // A shard may sleep through announcements. That delays no client, so they are recorded as
        // zero latency.
        let started_at = router.lanes.drain_started_at();
        let sent_at = if parcel.is_announcement() {
            started_at
        } else {
            parcel.sealed_at()
        };
        self.lane_times.record(sent_at, started_at);

        Some(Unpacking {
            from,
            remaining: parcel.items().remainder(),
            parcel,
            delivered: 0,
        })
    }

    /// Handles the items of a parcel as far as the budget allows, and keeps the rest for later.
    fn unpack(&mut self, unpacking: Unpacking) {
        let Unpacking {
            from: peer,
            mut parcel,
            remaining,
            mut delivered,
        } = unpacking;
        let mut items = parcel.resume_items(remaining);
        let mut cache_hint = self.lane_cache_hints[peer.index()];
        let mut lookahead = Lookahead::default();
        let mut batch_count = 0;
        self.set_source(peer);

        let remaining = loop {
            // A batch that is only partly delivered is unpacked again from here.
            let remaining = items.remainder();
            let Some(item) = items.next() else {
                break remaining;
            };

            match item {
                Item::Messages(mut forwarded) => {
                    if delivered > 0 {
                        forwarded = forwarded.skip(delivered);
                    }
                    self.identify_publisher(&mut forwarded);
                    lookahead.next_hint(&mut cache_hint);
                    let count = self.receive_messages(&forwarded, &mut cache_hint);
                    if count < forwarded.uniform.count {
                        delivered += count;
                        break remaining;
                    }

                    delivered = 0;
                    batch_count += 1;
                    let interest = &self.common.router.interest;
                    lookahead.prefetch(interest, cache_hint, || items.subjects());
                }
                Item::PublishBatch(forwarded) => {
                    let rest = forwarded.skip(delivered);
                    let count = receive_publish_batch(&mut self.common, rest, &mut cache_hint);
                    batch_count += count as u64;
                    if count < rest.batch.offset_table.len() {
                        delivered += count;
                        break remaining;
                    }
                    delivered = 0;
                }
                Item::InDeliveryBatch(stored_subject, forwarded) => {
                    items = receive_delivery_batch(
                        &mut self.common,
                        &mut self.connections.history.counters,
                        stored_subject,
                        forwarded,
                        items,
                        &mut cache_hint,
                    );
                }
                Item::ByReference(message) => {
                    receive_by_reference(&mut self.common, &message, &mut cache_hint);
                }
                Item::Shown(stored_subject, mut forwarded) => {
                    self.identify_publisher(&mut forwarded);
                    let router = &mut self.common.router;
                    let services = &mut self.common.services;
                    services.receive_shown(router, stored_subject, &forwarded, &mut cache_hint);
                }
                Item::Traced(ticket, mut forwarded) => {
                    self.identify_publisher(&mut forwarded);
                    self.common.receive_traced(ticket, &forwarded);
                }
                Item::TraceReport(report) => self.common.handle_trace_report(report),
                Item::InterestUpdate(update) => {
                    self.common.router.apply_peer_update(peer, &update);
                    if update.weight == 0 {
                        self.common.services.handle_peer_withdrawal();
                    }
                }
                Item::Responder {
                    account,
                    subject,
                    info,
                } => {
                    let services = &mut self.common.services;
                    services.handle_responder(&mut self.common.router, account, subject, info);
                }
                Item::Pause(publisher, pause) => self.pause(publisher, pause),
                Item::StallProbe(publisher) => {
                    let outboxes = &mut self.common.router.outboxes;
                    outboxes.start_probe(Sender::new(peer, publisher));
                }
                Item::Resume(publisher) => {
                    // The publisher may publish now, as a connection of this shard.
                    let this_shard = self.id();
                    self.common.router.outboxes.set_source(this_shard);
                    self.end_pause(publisher);
                    self.common.router.outboxes.set_source(peer);
                }
                Item::HostMessage(account, index) => {
                    let remaining = items.remainder();
                    let message = ShardMessage::from_lane(parcel.take_host_message(index));
                    self.dispatch_message(peer, account, message);
                    items = parcel.resume_items(remaining);
                }
                Item::Context(context) => {
                    message_origin::handle_context(&mut self.common.router, peer, context);
                }
                Item::Migration(migration) => {
                    self.connections
                        .handle_move(&mut self.common, peer, migration);
                }
            }

            self.common.router.charge(cost::OPERATION);
            if self.common.router.is_spent() {
                break items.remainder();
            }
        };

        self.set_source(self.id());
        self.lane_cache_hints[peer.index()] = cache_hint;
        self.connections.history.counters.batches_from_lanes += batch_count;
        self.settle();

        if remaining.is_empty() {
            self.common.router.lanes.recycle(peer, parcel);
        } else {
            self.unpacking = Some(Unpacking {
                from: peer,
                parcel,
                remaining,
                delivered,
            });
        }
    }

    /// Sets the shard from which the next deliveries come.
    #[inline]
    fn set_source(&mut self, shard: ShardId) {
        self.common.router.outboxes.set_source(shard);
        message_origin::use_context_of(&mut self.common.router, shard);
    }

    /// Delivers a uniform batch as far as the budget allows. Returns the number delivered.
    #[inline]
    fn receive_messages(
        &mut self,
        forwarded: &ForwardedMessages<'_>,
        hint: &mut CacheHint,
    ) -> usize {
        let router = &mut self.common.router;
        match router.receive(forwarded, hint) {
            Some(count) => count,
            None => self.common.services.receive(router, forwarded, hint),
        }
    }

    /// Makes sure that a publisher without echo does not receive its message, even if it has moved
    /// to this shard since. A client that has taken over the publisher's slot must receive it.
    #[inline]
    fn identify_publisher(&self, forwarded: &mut ForwardedMessages<'_>) {
        if forwarded.echo {
            return;
        }

        let publisher = forwarded.publisher;
        let former_senders = &self.connections.transit.former_senders;
        if let Some(id) = former_senders.current_id(publisher) {
            forwarded.publisher = Sender::new(self.id(), id);
        } else if publisher.shard == self.id() {
            let connection = publisher.connection();
            forwarded.echo = connection.is_none_or(|id| self.common.slots.owner(id).is_none());
        }
    }

    /// Pushes the packed parcels onto the lanes, and returns the shards to wake. The clock must be
    /// read now, not earlier in the turn.
    pub fn push_parcels(&mut self, clock: impl FnOnce() -> MonoTime) -> ShardSet {
        self.count_subscription_memory();
        let pushed = self.common.router.lanes.push(clock);
        if !self.common.router.lanes.is_congested() {
            self.connections.handle_all_pushed(&mut self.common);
        }
        pushed
    }

    /// Among the shards that the last [`Shard::push_parcels`] returned, those that need not be
    /// woken unless they [act on announcements](Shard::acts_on_announcements).
    pub fn lazy_wake_shards(&self) -> ShardSet {
        self.common.router.lanes.lazy_wake_shards()
    }

    /// Whether another shard's announcement can cause work here. If not, it may wait until the
    /// shard wakes for another reason, because a turn drains the lanes before it routes a message.
    pub fn acts_on_announcements(&self) -> bool {
        self.common.router.links.needs_announcements()
            || self.common.router.interest.watches.is_any_urgent()
            || self.common.services.has_moved_pulls()
    }

    /// Whether the drain has announcements left. Timers wait for them, because they may be older
    /// than the sleep that has just ended.
    pub fn has_unread_announcements(&self) -> bool {
        let unpacking = self.unpacking.as_ref();
        unpacking.is_some_and(|unpacking| unpacking.parcel.is_announcement())
            || self.common.router.lanes.has_snapshot_announcements()
    }

    /// Whether the shard has no session, no host and no coordinator.
    pub fn is_unused(&self) -> bool {
        self.common.slots.is_empty()
    }

    /// Whether the driver may send to clients. It may not while an announcement is waiting for
    /// space on a lane.
    pub fn may_send(&self) -> bool {
        !self.common.router.lanes.announcements_blocked()
    }

    /// Whether client input should wait. One reason is a lane that is full, or whose reader is
    /// overloaded. The other is that a message that may have caused the input is still in transit,
    /// or only partly handled.
    pub fn is_congested(&self) -> bool {
        let lanes = &self.common.router.lanes;
        lanes.is_congested() || lanes.is_overloading_peer() || self.defers_input()
    }

    /// See [`Lanes::end_floods`](trunkline_routing::lanes::Lanes::end_floods).
    #[inline]
    pub fn end_floods(&mut self) -> bool {
        self.common.router.lanes.end_floods()
    }

    /// See [`Lanes::flood_weight`](trunkline_routing::lanes::Lanes::flood_weight).
    #[inline]
    pub fn flood_weight(&self) -> usize {
        self.common.router.lanes.flood_weight()
    }

    /// Whether an open parcel is large enough to be pushed before the turn ends.
    pub fn has_heavy_parcel(&self) -> bool {
        self.common.router.lanes.should_push_early()
    }

    pub fn has_arrivals(&self) -> bool {
        self.common.router.lanes.has_arrivals()
    }

    /// Which shards the received messages came from.
    pub fn inflow_stats(&self) -> InflowStats {
        self.common.router.lanes.inflow()
    }

    /// Whether any packed parcels have yet to be taken by [`Shard::push_parcels`].
    pub fn has_open_parcels(&self) -> bool {
        self.common.router.lanes.has_open_parcels()
    }
}
