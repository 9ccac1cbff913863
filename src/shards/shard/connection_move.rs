//! Moves a connection to another shard. *Per move, not per message.*
//!
//! The driver stops reading, and passes the session, the socket and any unread bytes to the new
//! shard as one value. The session continues there, but other shards still send its messages to the
//! old shard. The old shard therefore keeps its subscriptions and its outbox for a moment:
//!
//! 1. The session leaves once all of the old shard's outgoing messages are on the lanes, the queues
//!    between shards ([`Shard::depart`]).
//! 2. The new shard subscribes for it ([`Shard::arrive`]), and sends a [`Migration`] to all other
//!    shards.
//! 3. Each shard that receives the `Migration` forwards it to the old and the new shard. On that
//!    shard's lanes, the forwarded `Migration` separates the messages that the connection gets
//!    through its old shard from those that it gets through the new one.
//! 4. Once the old shard has the `Migration` from all others, it has every message that it must
//!    deliver. It ends the subscriptions, and sends the remainder of the outbox to the new shard
//!    ([`Effect::SendRemainder`]).
//! 5. Once the new shard has that remainder, and the `Migration` from all others, it prepends the
//!    remainder to its own outbox, and resumes serving the client ([`Effect::Arrived`]). No shard
//!    has blocked on another.
//!
//! **No message is lost or duplicated.** Each shard publishes some messages before it receives the
//! `Migration`, and the others afterwards. The former are for the old shard, which still has the
//! subscriptions. The latter are for the new one, whose subscriptions are already known, because
//! announcements of subscriptions overtake messages. A shard may send a message to both because of
//! other subscriptions. Each of the two outboxes therefore has a gate, which accepts or blocks
//! messages by source shard (`router::outbox`). Both gates switch on the same `Migration`.
//!
//! **Order is preserved.** The client receives everything from the old shard first. Suppose that
//! message `q` causally follows message `p`, and `p` is for the new shard. Then the publisher of
//! `p` had received the `Migration`, or sent it. So `q` also follows the `Migration`, and the
//! publisher of `q` received the `Migration` first (`lanes`). So `q` is for the new shard too. The
//! client's own publishes are on the lanes before it resumes.
//!
//! If a gate blocks a message for which the connection was the chosen member of a queue group, the
//! message is rerouted, as if the member had left.
//!
//! `MoveError` lists the connections that cannot move. A paused publisher, a client that does not
//! read, and a client with an auto-unsubscribe limit are busy: the driver retries briefly, and then
//! keeps the connection.
//!
//! A link moves in the same steps. `router::link_move` has its specifics.

use super::common::Common;
use super::connections::Connections;
use super::former_senders::FormerSenders;
use super::slots::Owner;
use super::{Effect, Shard};
use crate::session::record::SubscriptionRecord;
use crate::session::route::{DepartedLink, Route};
use crate::session::session_move::{MoveError, MoveTarget};
use crate::session::settings::Settings;
use crate::session::{MovableSession, Session};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{ConnectionId, ShardId, Slot};
use trunkline_base::limits::MOVED_SUBSCRIPTIONS_MAX;
use trunkline_base::subject::Pattern;
use trunkline_routing::interest::{NewSubscription, SubscriptionId};
use trunkline_routing::lanes::{Migration, Sender};
use trunkline_routing::router::{
    DeliveredRequest, Delivery, LinkMoveRemainder, MovedLink, MovedOutbox, Router,
    link_preparation, standby,
};

/// Connections that are in transit between this shard and another.
#[derive(Debug, Default)]
pub(super) struct Transit {
    departed: BTreeMap<Slot, Departed>,
    /// By slot and generation, because a slot can be reused before its last move is complete.
    arrived: BTreeMap<(Slot, u32), Arrived>,
    pub(super) former_senders: FormerSenders,
    /// Outbox remainders, which are sent once all outgoing messages are on the lanes.
    remainders: Vec<(ShardId, Box<MoveRemainder>)>,
}

/// A connection whose session has left this shard, but whose messages still arrive here.
#[derive(Debug)]
struct Departed {
    id: ConnectionId,
    subscriptions: Vec<SubscriptionId>,
    link: Option<DepartedLink>,
    notifications: PendingNotifications,
}

/// A connection whose session has arrived on this shard.
#[derive(Debug)]
struct Arrived {
    subscriptions: Vec<SubscriptionId>,
    /// `None` until it arrives from the old shard.
    remainder: Option<Box<MoveRemainder>>,
    /// The session of a link that was closed during the move. Its subscriptions end after the move.
    closed_session: Option<Session>,
}

/// The deliveries that the session must still be notified of.
#[derive(Debug, Default)]
pub(super) struct PendingNotifications {
    /// The reply subjects of delivered requests.
    pub(super) requests: Vec<DeliveredRequest>,
    /// Deliveries for the trace log.
    pub(super) traced: Vec<Delivery>,
}

/// A session on its way to another shard.
#[derive(Debug)]
pub struct MovedSession {
    from: ShardId,
    /// The connection's ID on the old shard.
    old_id: ConnectionId,
    session: MovableSession,
    subscriptions: Vec<SubscriptionRecord>,
    /// Empty unless the client has turned echo off.
    former_senders: Vec<Sender>,
    link: Option<MovedLink>,
    outbox: MovedOutbox,
    /// The settings that the session follows, and their version number.
    settings: Arc<Settings>,
    settings_version: u32,
}

/// Everything that the old shard received for a connection after its session left.
#[derive(Debug)]
pub struct MoveRemainder {
    /// The connection's ID on its new shard.
    to: ConnectionId,
    outbox: MovedOutbox,
    /// The delivery count of each subscription on the old shard.
    deliveries: Vec<u64>,
    link: Option<LinkMoveRemainder>,
    notifications: PendingNotifications,
}

impl Shard {
    /// Finds the connection to move to another shard. A connection that is merely busy is returned
    /// too, since it may be able to move later.
    ///
    /// # Errors
    /// If the connection cannot move for any other reason.
    pub fn find_movable(
        &self,
        target: impl Into<MoveTarget>,
        to: ShardId,
    ) -> Result<ConnectionId, MoveError> {
        let connections = &self.connections;
        let found = match target.into() {
            MoveTarget::Connection(number) => match connections.sessions.find_client(number) {
                Some(client) => Some(client.id()),
                None => self.find_edge(number).map(Route::id),
            },
            MoveTarget::Route(number) => connections
                .find_link(&self.common.router, number)
                .map(Route::id),
        };
        let id = found.ok_or(MoveError::NoSuchClient)?;

        match connections.check_move(&self.common, id, to) {
            Ok(_) | Err(MoveError::Busy) => Ok(id),
            Err(error) => Err(error),
        }
    }

    /// The cost of moving a connection, as a number of subscriptions. A client that is merely busy
    /// has one too, because it usually comes to rest once the driver stops reading from it.
    ///
    /// # Errors
    /// If it cannot move.
    pub fn move_cost(&self, id: ConnectionId, to: ShardId) -> Result<usize, MoveError> {
        let session = self.connections.session_to_move(&self.common, id, to)?;
        if let Some(route) = session.as_route() {
            return route.move_cost(to, &self.common.router);
        }

        match session.check_movable() {
            Ok(()) | Err(MoveError::Busy) => movable_subscription_count(session),
            Err(error) => Err(error),
        }
    }

    /// The local client that was the only recipient of a client's last message. This is only a
    /// hint, and may be stale.
    pub fn last_recipient(&self, id: ConnectionId) -> Option<ConnectionId> {
        let sessions = &self.connections.sessions;
        let cache_hint = sessions.client(id)?.cache_hint();
        let slot = self.common.router.interest.sole_recipient(cache_hint)?;
        Some(sessions.client_in(slot)?.id())
    }

    /// Detaches a connection's session from this shard. Call this after [`Shard::push_parcels`].
    /// The driver must have no I/O in flight for the connection, and must not receive from it. It
    /// passes the session to [`Shard::arrive`] on the other shard.
    ///
    /// # Errors
    /// If the connection cannot move now.
    pub fn depart(
        &mut self,
        id: ConnectionId,
        to: ShardId,
    ) -> Result<Box<MovedSession>, MoveError> {
        self.connections.depart(&mut self.common, id, to)
    }

    /// Adopts a session from another shard. The driver must not read for it before
    /// [`Effect::Arrived`].
    ///
    /// # Errors
    /// Returns the session if it has newer settings than this shard. The driver retries after the
    /// next reload.
    pub fn arrive(&mut self, moved: Box<MovedSession>) -> Result<ConnectionId, Box<MovedSession>> {
        let arrived = self.connections.arrive(&mut self.common, moved);
        self.settle();
        arrived
    }

    /// Handles the rest of a moved session's outbox ([`Effect::SendRemainder`]).
    pub fn complete_move(&mut self, remainder: Box<MoveRemainder>) {
        let id = remainder.to;
        if let Some(arrived) = self.connections.transit.arrived_mut(id) {
            arrived.remainder = Some(remainder);
        }
        self.connections.serve_arrived(&mut self.common, id);
        self.settle();
    }
}

/// The old shard's part.
impl Connections {
    /// Returns a connection's session, if this shard can move sessions to shard `to`.
    fn session_to_move(
        &self,
        common: &Common,
        id: ConnectionId,
        to: ShardId,
    ) -> Result<&Session, MoveError> {
        let session = self.sessions.get(id).ok_or(MoveError::NoSuchClient)?;
        if to == common.router.lanes.shard() {
            return Err(MoveError::AlreadyThere);
        }
        if to.index() >= common.router.lanes.shard_count() {
            return Err(MoveError::NoSuchShard);
        }
        if common.status.is_lame_duck {
            return Err(MoveError::Stopping);
        }
        Ok(session)
    }

    /// Checks that a connection can move to shard `to` now, and returns its subscriptions.
    fn check_move(
        &self,
        common: &Common,
        id: ConnectionId,
        to: ShardId,
    ) -> Result<Vec<SubscriptionId>, MoveError> {
        let router = &common.router;
        let session = self.session_to_move(common, id, to)?;
        let subscriptions = match session.as_route() {
            Some(route) => route.move_cost(to, router).map(|_| Vec::new())?,
            None => movable_subscriptions(session)?,
        };

        // Two shards cannot count towards one delivery limit.
        let interest = &router.interest;
        let has_delivery_limit = subscriptions.iter().any(|id| interest.is_limited(*id));
        let is_moving = router.outboxes.has_gate(id.slot) || self.transit.has_arrived(id);
        // The connection may be a slow consumer that has not been closed yet.
        let may_be_slow = router.outboxes.has_overflowed();
        // The driver has yet to switch the connection's compression.
        let compressions = &common.requests.compressions;
        let switches_compression = compressions.iter().any(|(link, _)| *link == id);
        let is_reloading = self.old_settings.is_some();
        if has_delivery_limit || is_moving || may_be_slow || switches_compression || is_reloading {
            return Err(MoveError::Busy);
        }
        Ok(subscriptions)
    }

    fn depart(
        &mut self,
        common: &mut Common,
        id: ConnectionId,
        to: ShardId,
    ) -> Result<Box<MovedSession>, MoveError> {
        let subscriptions = self.check_move(common, id, to)?;
        let router = &mut common.router;
        if self.sessions.route(id).is_some() && !router.links.is_prepared(to) {
            link_preparation::request_prepare(router, to);
            return Err(MoveError::Busy);
        }
        if router.lanes.is_congested() || router.lanes.has_open_parcels() {
            return Err(MoveError::Busy);
        }

        // Take the session. Its slot stays occupied until the subscriptions end.
        let from = router.lanes.shard();
        let sessions = &mut self.sessions;
        let records = sessions.subscription_records(router, subscriptions.clone());
        let mut session = sessions
            .start_closing(id)
            .and_then(Session::into_movable)
            .ok_or(MoveError::NoSuchClient)?;
        sessions.socket_closed(id, &mut common.slots);
        common.members.leave(id.slot);

        let mut former_senders = Vec::new();
        let (link, departed_link) = match &mut session {
            MovableSession::Client(client) => {
                if !client.has_echo() {
                    let known = &self.transit.former_senders;
                    former_senders = known.after_departure(Sender::new(from, id));
                }
                self.history.counters.moved_out += 1;
                (None, None)
            }
            MovableSession::Route(route) => {
                let (link, departed, record) = route.depart(router);
                self.links.record_departed(record, common.now);
                (Some(link), Some(departed))
            }
        };

        let departed = Departed {
            id,
            subscriptions,
            link: departed_link,
            notifications: PendingNotifications::default(),
        };
        self.transit.departed.insert(id.slot, departed);

        let shards = router.lanes.all_shards();
        Ok(Box::new(MovedSession {
            from,
            old_id: id,
            session,
            subscriptions: records,
            former_senders,
            link,
            outbox: router.outboxes.start_move_out(id, to, shards),
            settings: Arc::clone(&common.settings),
            settings_version: self.settings_version,
        }))
    }

    /// Finishes the old shard's part, once all messages that it must deliver have arrived.
    fn finish_move(&mut self, common: &mut Common, migration: Migration) {
        // Pending delivery reports belong to this connection, and its slot may soon be reused.
        self.report_deliveries(common);

        let id = migration.old_id;
        let departed = match self.transit.departed.entry(id.slot) {
            Entry::Occupied(entry) if entry.get().id == id => entry.remove(),
            _ => return,
        };
        self.transit.former_senders.remove(id);

        // Remove the connection from the router.
        let router = &mut common.router;
        let deliveries = (departed.subscriptions.iter())
            .map(|id| router.interest.delivered(*id))
            .collect();
        for subscription in departed.subscriptions {
            common.services.unsubscribe_moved(router, subscription);
        }
        router.interest.set_denied_subjects(id.slot, None);
        router.interest.set_delivery_permissions(id.slot, None);
        router.watch_replies(id.slot, false);
        let link = departed.link.map(|link| link.finish(migration, router));

        let remainder = Box::new(MoveRemainder {
            to: migration.new_id,
            outbox: router.outboxes.take_moved_outbox(id.slot),
            deliveries,
            link,
            notifications: departed.notifications,
        });
        self.sessions.subscriptions_ended(id, &mut common.slots);
        self.transit.remainders.push((migration.to, remainder));
    }
}

/// The part of every shard.
impl Connections {
    /// Handles a `Migration` from `peer`, whose subsequent messages are for the connection's new
    /// shard.
    #[cold]
    pub(super) fn handle_move(&mut self, common: &mut Common, peer: ShardId, migration: Migration) {
        let lanes = &mut common.router.lanes;
        let this_shard = lanes.shard();
        let shards = lanes.all_shards();

        // The new shard's `Migration` makes this shard switch too (step 3).
        let is_from_new_shard = migration.to == peer;
        if is_from_new_shard {
            for shard in [migration.from, migration.to] {
                if shard != this_shard {
                    lanes.send_migration(shard, migration);
                }
            }
        }

        let outboxes = &mut common.router.outboxes;
        if migration.to == this_shard {
            outboxes.admit_shard(migration.new_id, peer, shards);
            self.serve_arrived(common, migration.new_id);
        } else if migration.from == this_shard {
            let mut is_complete = outboxes.block_shard(migration.old_id, peer);
            if is_from_new_shard {
                is_complete = outboxes.block_shard(migration.old_id, this_shard);
            }
            if is_complete {
                self.finish_move(common, migration);
            }
        }
    }
}

/// The new shard's part.
impl Connections {
    fn arrive(
        &mut self,
        common: &mut Common,
        moved: Box<MovedSession>,
    ) -> Result<ConnectionId, Box<MovedSession>> {
        // The version wraps around, so a small positive difference means that the session's is
        // newer.
        let version_lead = moved.settings_version.wrapping_sub(self.settings_version);
        if version_lead != 0 && version_lead < u32::MAX / 2 {
            return Err(moved);
        }
        let moved = *moved;

        // Give the session a slot, an outbox and its subscriptions.
        let router = &mut common.router;
        let this_shard = router.lanes.shard();
        standby::leave(router);
        let id = common.slots.allocate(Owner::Connection);
        router.outboxes.start_move_in(id, moved.outbox, this_shard);
        let subscriptions: Vec<_> = (moved.subscriptions.iter())
            .map(|record| resubscribe(router, id.slot, record))
            .collect();

        // Notify the other shards. A link does that itself.
        let migration = Migration {
            from: moved.from,
            old_id: moved.old_id,
            to: this_shard,
            new_id: id,
        };
        let mut session = Session::from(moved.session);
        if let Some((route, link)) = session.as_route_mut().zip(moved.link) {
            route.attach((migration, link), &mut common.context());
        } else {
            session.finish_migration(id, &subscriptions, &mut common.context());
            self.history.counters.moved_in += 1;
            for peer in common.router.lanes.peers() {
                common.router.lanes.send_migration(peer, migration);
            }
        }

        common.members.join(id.slot, session.account());
        self.sessions.insert(session, self.settings_version);
        let arrived = Arrived {
            subscriptions,
            remainder: None,
            closed_session: None,
        };
        let transit = &mut self.transit;
        transit.arrived.insert((id.slot, id.generation), arrived);
        transit.former_senders.insert(id, moved.former_senders);

        if version_lead != 0 {
            // The session has older settings than this shard, whose reload has already passed this
            // slot.
            self.step(common, id, |session, context| {
                if let Some(route) = session.as_route_mut() {
                    route.catch_up_on_accounts(&moved.settings, context);
                }
                session.reload(&moved.settings, context)?;
                session.enforce_limits(context)
            });
        }
        self.set_timer(common, id);
        Ok(id)
    }

    /// Resumes serving an arrived connection, if its move is complete.
    fn serve_arrived(&mut self, common: &mut Common, id: ConnectionId) {
        if common.router.outboxes.has_gate(id.slot) {
            // The messages that caused its unread input may still be on a lane.
            return;
        }
        if self.old_settings.is_some() {
            // Apply the reload first: a link that it closes must still be found among the arrived
            // connections.
            self.apply_settings(common, id);
        }

        let Entry::Occupied(mut entry) = self.transit.arrived.entry((id.slot, id.generation))
        else {
            return;
        };
        let Some(remainder) = entry.get_mut().remainder.take() else {
            return;
        };
        let remainder = *remainder;
        let arrived = entry.remove();

        // The connection may have been closed during its move.
        if let Some(mut session) = arrived.closed_session {
            if let Some(route) = session.as_route_mut() {
                route.end_arrival();
            }
            self.end_later(session);
        }
        if !self.sessions.has_socket(id) {
            return;
        }

        // Add everything that the old shard received after the session had left.
        let router = &mut common.router;
        for (subscription, count) in arrived.subscriptions.into_iter().zip(remainder.deliveries) {
            router.add_migrated_deliveries(subscription, id.slot, count);
        }
        router.prepend_moved_outbox(id.slot, remainder.outbox);
        self.step(common, id, |session, context| {
            for request in &remainder.notifications.requests {
                session.record_delivered_request(request, context);
            }
            for delivery in &remainder.notifications.traced {
                session.trace_delivery(delivery, context);
            }
            match session.as_route_mut().zip(remainder.link) {
                Some((route, link)) => route.finish_move(link, context),
                None => Ok(()),
            }
        });
        common.effects.push(Effect::Arrived(id));
    }
}

/// Restores a subscription of a connection that has arrived in `slot`.
fn resubscribe(router: &mut Router, slot: Slot, record: &SubscriptionRecord) -> SubscriptionId {
    router.subscribe_moved(&NewSubscription {
        account: record.account,
        slot,
        pattern: Pattern::new(&record.subject).expect("the old shard has validated the pattern"),
        queue: &record.queue,
        sid: &record.sid,
    })
}

/// The subscriptions of a client, if both they and its session can move.
fn movable_subscriptions(session: &Session) -> Result<Vec<SubscriptionId>, MoveError> {
    session.check_movable()?;
    movable_subscription_count(session)?;

    let client = session.describe().ok_or(MoveError::NoSuchClient)?;
    let mut subscriptions: Vec<_> = client.subscriptions().collect();
    subscriptions.sort_cold();
    Ok(subscriptions)
}

fn movable_subscription_count(session: &Session) -> Result<usize, MoveError> {
    let count = session.subscription_count();
    if count > MOVED_SUBSCRIPTIONS_MAX {
        return Err(MoveError::TooManySubscriptions);
    }
    Ok(count)
}

impl Transit {
    pub(super) fn has_remainders(&self) -> bool {
        !self.remainders.is_empty()
    }

    /// Sends the outbox remainders. All outgoing messages must already be on the lanes.
    pub(super) fn send_remainders(&mut self, effects: &mut Vec<Effect>) {
        for (to, remainder) in self.remainders.drain(..) {
            effects.push(Effect::SendRemainder(to, remainder));
        }
    }

    /// The pending notifications for the session in this slot, if it has departed.
    pub(super) fn notifications_for(&mut self, slot: Slot) -> Option<&mut PendingNotifications> {
        Some(&mut self.departed.get_mut(&slot)?.notifications)
    }

    /// Keeps the session of a link that was closed before its move completed. Returns any other
    /// session.
    pub(super) fn keep_closed_link(&mut self, session: Session) -> Option<Session> {
        if session.as_route().is_some()
            && let Some(arrived) = self.arrived_mut(session.id())
        {
            arrived.closed_session = Some(session);
            return None;
        }
        Some(session)
    }

    fn arrived_mut(&mut self, id: ConnectionId) -> Option<&mut Arrived> {
        self.arrived.get_mut(&(id.slot, id.generation))
    }

    fn has_arrived(&self, id: ConnectionId) -> bool {
        self.arrived.contains_key(&(id.slot, id.generation))
    }
}
