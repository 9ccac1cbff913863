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
use super::sessions::Sessions;
use crate::message::ShardMessage;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::histogram::Histogram;
use trunkline_base::ids::{ShardId, ShardSet};
use trunkline_routing::interest::Lookahead;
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

impl Unpacking {
    /// Takes the next parcel of the current drain.
    fn next(sessions: &mut Sessions, lane_times: &mut Histogram) -> Option<Unpacking> {
        let (from, parcel) = sessions.router.lanes.next_arrival()?;
        standby::start_parcel(&mut sessions.router, from, &parcel);
        sessions.history.counters.parcels += 1;
        let started_at = sessions.router.lanes.drain_started_at();
        // A shard may sleep through announcements. That delays no client, so they are recorded as
        // zero latency.
        let counts_latency = !parcel.is_announcement();
        lane_times.record(
            if counts_latency {
                parcel.sealed_at()
            } else {
                started_at
            },
            started_at,
        );
        Some(Unpacking {
            from,
            remaining: parcel.items().remainder(),
            parcel,
            delivered: 0,
        })
    }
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
            self.sessions.router.lanes.start_drain(clock);
        }
    }

    /// The first half of [`Shard::start_drain`]; [`Shard::snapshot_announcements`] is the second.
    /// Other shards may push between the two, and the simulator exercises that.
    pub fn snapshot_messages(&mut self, clock: impl FnOnce() -> MonoTime) {
        self.sessions.router.lanes.snapshot_messages(clock);
    }

    /// See [`Shard::snapshot_messages`].
    pub fn snapshot_announcements(&mut self) {
        self.sessions.router.lanes.snapshot_announcements();
    }

    /// Whether part of the last drain's snapshot has not been handled yet.
    pub fn is_draining(&self) -> bool {
        self.unpacking.is_some() || self.sessions.router.lanes.has_snapshot_parcels()
    }

    /// Whether the last drain is unfinished, because it has more to handle or is waiting for an
    /// outstanding parcel. If so, the driver holds the bytes that it reaps until the next drain
    /// starts.
    pub fn defers_input(&self) -> bool {
        self.is_draining() || self.sessions.router.lanes.is_blocked_by_debt()
    }

    /// Handles the drain's next parcel, or part of it. Returns `false` if there is no parcel, or no
    /// budget left. Between two calls, the driver may send outboxes that have grown large.
    #[inline]
    pub fn drain_next(&mut self) -> bool {
        self.is_draining() && self.unpack_next_parcel()
    }

    #[inline(never)]
    fn unpack_next_parcel(&mut self) -> bool {
        if self.sessions.router.is_spent() {
            return false;
        }
        let next = || Unpacking::next(&mut self.sessions, &mut self.lane_times);
        let Some(unpacking) = self.unpacking.take().or_else(next) else {
            return false;
        };
        self.unpack(unpacking);
        true
    }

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
        self.sessions.router.outboxes.set_source(peer);
        message_origin::use_context_of(&mut self.sessions.router, peer);
        let remaining = loop {
            let remaining = items.remainder();
            let Some(item) = items.next() else {
                break remaining;
            };
            match item {
                Item::Messages(mut forwarded) => {
                    if delivered > 0 {
                        forwarded = forwarded.skip(delivered);
                    }
                    identify_publisher(&self.sessions, &mut forwarded);
                    lookahead.next_hint(&mut cache_hint);
                    let Sessions {
                        router, services, ..
                    } = &mut self.sessions;
                    let count = match router.receive(&forwarded, &mut cache_hint) {
                        Some(count) => count,
                        None => services.receive(router, &forwarded, &mut cache_hint),
                    };
                    if count < forwarded.uniform.count {
                        delivered += count;
                        break remaining;
                    }
                    delivered = 0;
                    batch_count += 1;
                    lookahead.prefetch(&self.sessions.router.interest, cache_hint, || {
                        items.subjects()
                    });
                }
                Item::PublishBatch(forwarded) => {
                    let rest = forwarded.skip(delivered);
                    let count = self.sessions.receive_publish_batch(rest, &mut cache_hint);
                    batch_count += count as u64;
                    if count < rest.batch.offset_table.len() {
                        delivered += count;
                        break remaining;
                    }
                    delivered = 0;
                }
                Item::InterestUpdate(update) => {
                    self.sessions.router.apply_peer_update(peer, &update);
                    if update.weight == 0 {
                        self.sessions.services.handle_peer_withdrawal();
                    }
                }
                Item::Traced(ticket, mut forwarded) => {
                    identify_publisher(&self.sessions, &mut forwarded);
                    self.sessions.receive_traced(ticket, &forwarded);
                }
                Item::Shown(stored_subject, mut forwarded) => {
                    identify_publisher(&self.sessions, &mut forwarded);
                    let Sessions {
                        router, services, ..
                    } = &mut self.sessions;
                    services.receive_shown(router, stored_subject, &forwarded, &mut cache_hint);
                }
                Item::InDeliveryBatch(stored_subject, forwarded) => {
                    let first = (stored_subject, forwarded);
                    items = self
                        .sessions
                        .receive_delivery_batch(first, items, &mut cache_hint);
                }
                Item::ByReference(message) => {
                    self.sessions
                        .receive_by_reference(&message, &mut cache_hint);
                }
                Item::TraceReport(report) => self.sessions.handle_trace_report(report),
                Item::Responder {
                    account,
                    subject,
                    info,
                } => {
                    let Sessions {
                        router, services, ..
                    } = &mut self.sessions;
                    services.handle_responder(router, account, subject, info);
                }
                Item::Pause(publisher, pause) => self.sessions.pause(publisher, pause),
                Item::StallProbe(publisher) => {
                    let outboxes = &mut self.sessions.router.outboxes;
                    outboxes.start_probe(Sender::new(peer, publisher));
                }
                Item::Resume(publisher) => {
                    // The publisher may publish now, as a connection of this shard.
                    let this_shard = self.id();
                    self.sessions.router.outboxes.set_source(this_shard);
                    self.sessions.resume(publisher);
                    self.sessions.router.outboxes.set_source(peer);
                }
                Item::HostMessage(account, index) => {
                    let remaining = items.remainder();
                    let message = ShardMessage::from_lane(parcel.take_host_message(index));
                    self.sessions.dispatch_message(peer, account, message);
                    items = parcel.resume_items(remaining);
                }
                Item::Context(context) => {
                    message_origin::handle_context(&mut self.sessions.router, peer, context)
                }
                Item::Migration(migration) => self.sessions.handle_move(peer, migration),
            }
            self.sessions.router.charge(cost::OPERATION);
            if self.sessions.router.is_spent() {
                break items.remainder();
            }
        };
        let this_shard = self.id();
        self.sessions.router.outboxes.set_source(this_shard);
        message_origin::use_context_of(&mut self.sessions.router, this_shard);
        self.lane_cache_hints[peer.index()] = cache_hint;
        self.sessions.history.counters.batches_from_lanes += batch_count;
        self.sessions.settle();
        if remaining.is_empty() {
            self.sessions.router.lanes.recycle(peer, parcel);
        } else {
            self.unpacking = Some(Unpacking {
                from: peer,
                parcel,
                remaining,
                delivered,
            });
        }
    }

    /// Pushes the packed parcels onto the lanes, and returns the shards to wake. The clock must be
    /// read now, not earlier in the turn.
    pub fn push_parcels(&mut self, clock: impl FnOnce() -> MonoTime) -> ShardSet {
        self.count_subscription_memory();
        let pushed = self.sessions.router.lanes.push(clock);
        if !self.sessions.router.lanes.is_congested() {
            self.sessions.handle_all_pushed();
        }
        pushed
    }

    /// Among the shards that the last [`Shard::push_parcels`] returned, those that need not be
    /// woken unless they [act on announcements](Shard::acts_on_announcements).
    pub fn lazy_wake_shards(&self) -> ShardSet {
        self.sessions.router.lanes.lazy_wake_shards()
    }

    /// Whether another shard's announcement can cause work here. If not, it may wait until the
    /// shard wakes for another reason, because a turn drains the lanes before it routes a message.
    pub fn acts_on_announcements(&self) -> bool {
        let sessions = &self.sessions;
        sessions.router.links.needs_announcements()
            || sessions.router.interest.watches.is_any_urgent()
            || sessions.services.has_moved_pulls()
    }

    /// Whether the drain has announcements left. Timers wait for them, because they may be older
    /// than the sleep that has just ended.
    pub fn has_unread_announcements(&self) -> bool {
        let is_unpacking = |unpacking: &Unpacking| unpacking.parcel.is_announcement();
        self.unpacking.as_ref().is_some_and(is_unpacking)
            || self.sessions.router.lanes.has_snapshot_announcements()
    }

    /// Whether the shard has no session.
    pub fn is_unused(&self) -> bool {
        self.sessions.slots.is_empty()
    }

    /// Whether the driver may send to clients. It may not while an announcement is waiting for
    /// space on a lane.
    pub fn may_send(&self) -> bool {
        !self.sessions.router.lanes.announcements_blocked()
    }

    /// Whether client input should wait. One reason is a lane that is full, or whose reader is
    /// overloaded. The other is that a message that may have caused the input is still in transit,
    /// or only partly handled.
    pub fn is_congested(&self) -> bool {
        let lanes = &self.sessions.router.lanes;
        lanes.is_congested() || lanes.is_overloading_peer() || self.defers_input()
    }

    /// See [`Lanes::end_floods`](trunkline_routing::lanes::Lanes::end_floods).
    #[inline]
    pub fn end_floods(&mut self) -> bool {
        self.sessions.router.lanes.end_floods()
    }

    /// See [`Lanes::flood_weight`](trunkline_routing::lanes::Lanes::flood_weight).
    #[inline]
    pub fn flood_weight(&self) -> usize {
        self.sessions.router.lanes.flood_weight()
    }

    /// Whether an open parcel is large enough to be pushed before the turn ends.
    pub fn has_heavy_parcel(&self) -> bool {
        self.sessions.router.lanes.should_push_early()
    }

    pub fn has_arrivals(&self) -> bool {
        self.sessions.router.lanes.has_arrivals()
    }

    /// Which shards the received messages came from.
    pub fn inflow_stats(&self) -> InflowStats {
        self.sessions.router.lanes.inflow()
    }

    /// Whether any packed parcels have yet to be taken by [`Shard::push_parcels`].
    pub fn has_open_parcels(&self) -> bool {
        self.sessions.router.lanes.has_open_parcels()
    }
}

/// Makes sure that a publisher without echo does not receive its message, even if it has moved to
/// this shard since. Another client that has taken over the publisher's slot must receive it.
#[inline]
fn identify_publisher(sessions: &Sessions, forwarded: &mut ForwardedMessages<'_>) {
    if forwarded.echo {
        return;
    }

    let publisher = forwarded.publisher;
    let this_shard = sessions.router.lanes.shard();
    if let Some(id) = sessions
        .waiting
        .transit
        .former_senders
        .current_id(publisher)
    {
        forwarded.publisher = Sender::new(this_shard, id);
    } else if publisher.shard == this_shard {
        let connection = publisher.connection();
        forwarded.echo = connection.is_none_or(|id| !sessions.slots.is_current(id));
    }
}
