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
//! A link moves in the same steps. `router::link_move` has its specifics.

use super::sessions::Sessions;
use super::{Effect, Shard};
use crate::session::record::SubscriptionRecord;
use crate::session::route::DepartedLink;
use crate::session::session_move::{Immovable, Mover};
use crate::session::settings::Settings;
use crate::session::{MovableSession, Session};
use std::sync::Arc;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{ConnectionId, ShardId, ShardSet, Slot};
use trunkline_base::limits::MOVED_SUBSCRIPTIONS_MAX;
use trunkline_base::subject::Pattern;
use trunkline_routing::interest::{NewSubscription, SubscriptionId};
use trunkline_routing::lanes::Move;
use trunkline_routing::router::standby;
use trunkline_routing::router::{
    Asked, Delivery, LinkMoveRemainder, MovedLink, MovedOutbox, link_preparation,
};

/// Connections that are in transit between this shard and another.
#[derive(Debug, Default)]
pub(super) struct Transit {
    departed: Vec<Departed>,
    arrived: Vec<Arrived>,
    /// Outbox remainders, which are sent once all outgoing messages are on the lanes.
    rests: Vec<(ShardId, Box<Rest>)>,
}

/// A connection whose session has left this shard, but whose messages still arrive here.
#[derive(Debug)]
struct Departed {
    id: ConnectionId,
    subscriptions: Vec<SubscriptionId>,
    link: Option<DepartedLink>,
    news: News,
}

/// A connection whose session has arrived on this shard.
#[derive(Debug)]
struct Arrived {
    id: ConnectionId,
    subscriptions: Vec<SubscriptionId>,
    /// `None` until it arrives from the old shard.
    rest: Option<Box<Rest>>,
    /// The session of a link that was closed during the move. Its subscriptions end after the move.
    ended: Option<Session>,
}

/// The deliveries that the session must still be notified of.
#[derive(Debug, Default)]
pub(super) struct News {
    /// The reply subjects of delivered requests.
    pub(super) requests: Vec<Asked>,
    /// Deliveries for the trace log.
    pub(super) traced: Vec<Delivery>,
}

/// A session on its way to another shard.
#[derive(Debug)]
pub struct MovedSession {
    /// The old shard, and the connection's ID there.
    from: (ShardId, ConnectionId),
    session: MovableSession,
    subscriptions: Vec<SubscriptionRecord>,
    link: Option<MovedLink>,
    outbox: MovedOutbox,
    /// The settings that the session follows, and their version number.
    settings: Arc<Settings>,
    settings_number: u32,
}

/// Everything that the old shard received for a connection after its session left.
#[derive(Debug)]
pub struct Rest {
    /// The connection's ID on its new shard.
    to: ConnectionId,
    outbox: MovedOutbox,
    /// The delivery count of each subscription on the old shard.
    deliveries: Vec<u64>,
    link: Option<LinkMoveRemainder>,
    news: News,
}

impl Shard {
    /// Finds the connection to move to another shard. A connection that is merely busy is returned
    /// too, since it may be able to move later.
    ///
    /// # Errors
    /// If the connection cannot move for any other reason.
    pub fn find_movable(
        &self,
        mover: impl Into<Mover>,
        to: ShardId,
    ) -> Result<ConnectionId, Immovable> {
        let sessions = &self.sessions;
        let found = match mover.into() {
            Mover::Connection(number) => {
                let edge = || Some(sessions.numbered_edge(number)?.id());
                let client = sessions.numbered(number).map(|client| client.id());
                client.or_else(edge)
            }
            Mover::Route(number) => sessions.numbered_link(number),
        };
        let id = found.ok_or(Immovable::NoSuchClient)?;
        match self.sessions.check_move(id, to) {
            Ok(_) | Err(Immovable::Busy) => Ok(id),
            Err(why) => Err(why),
        }
    }

    /// The cost of moving a connection, as a number of subscriptions.
    ///
    /// # Errors
    /// If it cannot move now.
    pub fn move_cost(&self, id: ConnectionId, to: ShardId) -> Result<usize, Immovable> {
        let subscriptions = self.sessions.check_move(id, to)?;
        match self.sessions.route(id) {
            Some(route) => route.move_cost(to, &self.sessions.router),
            None => Ok(subscriptions.len()),
        }
    }

    /// The local client that was the only recipient of a client's last message. This is only a
    /// hint, and may be stale.
    pub fn last_recipient(&self, id: ConnectionId) -> Option<ConnectionId> {
        let slots = &self.sessions.slots;
        let memo = slots.client(id)?.memo();
        let slot = self.sessions.router.interest.only_recipient(memo)?;
        slots.client_in(slot).map(|_| slots.id_of(slot))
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
    ) -> Result<Box<MovedSession>, Immovable> {
        self.sessions.depart(id, to)
    }

    /// Adopts a session from another shard. The driver must not read for it before
    /// [`Effect::Arrived`].
    ///
    /// # Errors
    /// Returns the session if it has newer settings than this shard. The driver retries after the
    /// next reload.
    pub fn arrive(&mut self, moved: Box<MovedSession>) -> Result<ConnectionId, Box<MovedSession>> {
        let arrived = self.sessions.arrive(moved);
        self.sessions.settle();
        arrived
    }

    /// Handles the rest of a moved session's outbox ([`Effect::SendRest`]).
    pub fn complete_move(&mut self, rest: Box<Rest>) {
        let id = rest.to;
        let mut arrived = self.sessions.waiting.transit.arrived.iter_mut();
        if let Some(arrived) = arrived.find(|arrived| arrived.id == id) {
            arrived.rest = Some(rest);
        }
        self.sessions.serve_arrived(id);
        self.sessions.settle();
    }
}

/// The old shard's part.
impl Sessions {
    /// Checks that a connection can move to shard `to` now, and returns its subscriptions.
    fn check_move(&self, id: ConnectionId, to: ShardId) -> Result<Vec<SubscriptionId>, Immovable> {
        let session = self.slots.get(id).ok_or(Immovable::NoSuchClient)?;
        if to == self.router.lanes.shard() {
            return Err(Immovable::AlreadyThere);
        }
        if !self.router.lanes.peers().any(|peer| peer == to) {
            return Err(Immovable::NoSuchShard);
        }
        if self.status.is_lame_duck {
            return Err(Immovable::Stopping);
        }
        let subscriptions = match session.as_route() {
            Some(route) => route.move_cost(to, &self.router).map(|_| Vec::new())?,
            None => subscriptions_that_move(session)?,
        };
        // Two shards cannot count towards one delivery limit.
        let interest = &self.router.interest;
        let is_limited = subscriptions.iter().any(|id| interest.is_limited(*id));
        let is_moving =
            self.router.outboxes.has_gate(id.slot) || self.waiting.transit.has_arrived(id);
        // The connection may be a slow consumer that has not been closed yet.
        let may_be_slow = self.router.outboxes.has_overflowed();
        // The driver has yet to switch the connection's compression.
        let switches = self.requests.compressions.iter().any(|(it, _)| *it == id);
        if is_limited || is_moving || may_be_slow || switches || self.settings_before.is_some() {
            Err(Immovable::Busy)
        } else {
            Ok(subscriptions)
        }
    }

    fn depart(&mut self, id: ConnectionId, to: ShardId) -> Result<Box<MovedSession>, Immovable> {
        let subscriptions = self.check_move(id, to)?;
        if self.route(id).is_some() && !self.router.links.is_prepared(to) {
            link_preparation::ask_to_prepare(&mut self.router, to);
            return Err(Immovable::Busy);
        }
        let lanes = &self.router.lanes;
        if lanes.is_congested() || lanes.has_open_parcels() {
            return Err(Immovable::Busy);
        }
        let from = (lanes.shard(), id);
        let records = self.subscription_records(subscriptions.clone());
        let session = self.slots.begin_closing(id);
        let session = session.and_then(Session::into_movable);
        let mut session = session.ok_or(Immovable::NoSuchClient)?;
        // The slot stays occupied until the subscriptions end.
        self.slots.socket_closed(id);
        self.members.leave(id.slot);
        let (link, departed_link) = match &mut session {
            MovableSession::Client(_) => {
                self.history.tally.moved_away += 1;
                (None, None)
            }
            MovableSession::Route(route) => {
                let (link, departed, record) = route.depart(&mut self.router);
                self.waiting.links.note_left(record, self.now);
                (Some(link), Some(departed))
            }
        };
        self.waiting.transit.departed.push(Departed {
            id,
            subscriptions,
            link: departed_link,
            news: News::default(),
        });
        let all = self.all_shards();
        Ok(Box::new(MovedSession {
            from,
            session,
            subscriptions: records,
            link,
            outbox: self.router.outboxes.leave(id, to, all),
            settings: Arc::clone(&self.settings),
            settings_number: self.settings_number,
        }))
    }

    fn all_shards(&self) -> ShardSet {
        let lanes = &self.router.lanes;
        let mut all = ShardSet::EMPTY;
        lanes
            .peers()
            .chain([lanes.shard()])
            .for_each(|shard| all.insert(shard));
        all
    }

    /// The pending notifications for the session in this slot, if it has departed.
    pub(super) fn pending_notifications_for(&mut self, slot: Slot) -> Option<&mut News> {
        let mut departed = self.waiting.transit.departed.iter_mut();
        let departed = departed.find(|departed| departed.id.slot == slot)?;
        Some(&mut departed.news)
    }

    /// Finishes the old shard's part, once all messages that it must deliver have arrived.
    fn finish_move(&mut self, moved: Move) {
        // Pending delivery reports belong to this connection, and its slot may soon be reused.
        self.report_deliveries();
        let id = moved.old_id;
        let departed = &mut self.waiting.transit.departed;
        let Some(place) = departed.iter().position(|departed| departed.id == id) else {
            return;
        };
        let Departed {
            subscriptions,
            link,
            news,
            ..
        } = departed.swap_remove(place);
        let interest = &self.router.interest;
        let deliveries = subscriptions.iter().map(|id| interest.delivered(*id));
        let deliveries = deliveries.collect();
        for subscription in subscriptions {
            self.services.unsubscribe(&mut self.router, subscription);
        }
        self.router.interest.hide(id.slot, None);
        self.router.interest.set_delivery_permissions(id.slot, None);
        self.router.watch_replies(id.slot, false);
        let link = link.map(|link| link.finish(moved, &mut self.router));
        let rest = Rest {
            to: moved.new_id,
            outbox: self.router.outboxes.take_rest(id.slot),
            deliveries,
            link,
            news,
        };
        self.slots.subscriptions_ended(id);
        self.waiting.transit.rests.push((moved.to, Box::new(rest)));
    }

    /// Sends the outbox remainders. All outgoing messages must already be on the lanes.
    pub(super) fn send_rests(&mut self) {
        for (to, rest) in self.waiting.transit.rests.drain(..) {
            self.effects.push(Effect::SendRest(to, rest));
        }
    }
}

/// The part of every shard.
impl Sessions {
    /// Handles a `Move` from `peer`, whose subsequent messages are for the connection's new shard.
    #[cold]
    pub(super) fn note_move(&mut self, peer: ShardId, moved: Move) {
        let this_shard = self.router.lanes.shard();
        let all = self.all_shards();
        let outboxes = &mut self.router.outboxes;
        let lanes = &mut self.router.lanes;
        let is_news = moved.to == peer;
        if is_news {
            for shard in [moved.from, moved.to] {
                if shard != this_shard {
                    lanes.send_move(shard, moved);
                }
            }
        }
        if moved.to == this_shard {
            outboxes.let_in(moved.new_id, peer, all);
            self.serve_arrived(moved.new_id);
        }
        if moved.from == this_shard {
            let outboxes = &mut self.router.outboxes;
            let mut has_all = outboxes.keep_out(moved.old_id, peer);
            if is_news {
                has_all = outboxes.keep_out(moved.old_id, this_shard);
            }
            if has_all {
                self.finish_move(moved);
            }
        }
    }
}

/// The new shard's part.
impl Sessions {
    fn arrive(&mut self, moved: Box<MovedSession>) -> Result<ConnectionId, Box<MovedSession>> {
        let lead = moved.settings_number.wrapping_sub(self.settings_number);
        // The version wraps around, so a small positive difference means that the session's is
        // newer.
        if lead != 0 && lead < u32::MAX / 2 {
            return Err(moved);
        }
        let MovedSession {
            from,
            session,
            subscriptions,
            link,
            outbox,
            settings,
            ..
        } = *moved;
        let mut session = Session::from(session);
        let this_shard = self.router.lanes.shard();
        standby::leave(&mut self.router);
        let id = self.slots.next_id();
        self.router.outboxes.enter(id, outbox, this_shard);
        let subscriptions: Vec<_> = subscriptions
            .iter()
            .map(|record| {
                self.router.subscribe_moved(&NewSubscription {
                    account: record.account,
                    slot: id.slot,
                    pattern: Pattern::new(&record.subject).expect("the old shard has validated the pattern"),
                    queue: &record.queue,
                    sid: &record.sid,
                })
            })
            .collect();
        let moved = Move {
            from: from.0,
            old_id: from.1,
            to: this_shard,
            new_id: id,
        };
        if let Some((route, link)) = session.as_route_mut().zip(link) {
            route.arrive_as((moved, link), &mut self.context());
        } else {
            session.arrive(id, &subscriptions, &mut self.context());
            self.history.tally.moved_here += 1;
            let lanes = &mut self.router.lanes;
            for peer in lanes.peers() {
                lanes.send_move(peer, moved);
            }
        }
        self.members.join(id.slot, session.account());
        self.slots.insert(session, self.settings_number);
        self.waiting.transit.arrived.push(Arrived {
            id,
            subscriptions,
            rest: None,
            ended: None,
        });
        if lead != 0 {
            // The session has older settings than this shard, whose reload has already passed this
            // slot.
            self.step(id, |session, context| {
                if let Some(route) = session.as_route_mut() {
                    route.catch_up_on_accounts(&settings, context);
                }
                session.reload(&settings, context)?;
                session.enforce_limits(context).map(|_| ())
            });
        }
        self.set_timer(id);
        Ok(id)
    }

    /// Resumes serving an arrived connection, if its move is complete.
    fn serve_arrived(&mut self, id: ConnectionId) {
        if self.router.outboxes.has_gate(id.slot) {
            // The messages that caused its unread input may still be on a lane.
            return;
        }
        if self.settings_before.is_some() {
            // Apply the reload first: a link that it closes must still be found among the arrived
            // connections.
            self.take_settings(id);
        }
        let is_complete = |arrived: &mut Arrived| arrived.id == id && arrived.rest.is_some();
        let complete = self
            .waiting
            .transit
            .arrived
            .extract_if(.., is_complete)
            .next();
        let Some(Arrived {
            subscriptions,
            rest: Some(rest),
            ended,
            ..
        }) = complete
        else {
            return;
        };
        if let Some(mut session) = ended {
            if let Some(route) = session.as_route_mut() {
                route.end_arrival();
            }
            self.waiting.end_later(session);
        }
        if !self.slots.has_socket(id) {
            return;
        }
        for (subscription, deliveries) in subscriptions.into_iter().zip(rest.deliveries) {
            self.router.count_earlier(subscription, id.slot, deliveries);
        }
        self.router.add_rest(id.slot, rest.outbox);
        let news = rest.news;
        let link = rest.link;
        self.step(id, |session, context| {
            for asked in &news.requests {
                session.note_request(asked, context);
            }
            for delivery in &news.traced {
                session.trace_delivery(delivery, context);
            }
            let link = session.as_route_mut().zip(link);
            link.map_or(Ok(()), |(route, rest)| route.settle_in(rest, context))
        });
        self.effects.push(Effect::Arrived(id));
    }
}

/// The subscriptions of a client, if both they and its session can move.
fn subscriptions_that_move(session: &Session) -> Result<Vec<SubscriptionId>, Immovable> {
    session.may_move()?;
    if session.subscription_count() > MOVED_SUBSCRIPTIONS_MAX {
        return Err(Immovable::TooManySubscriptions);
    }
    let client = session.describe().ok_or(Immovable::NoSuchClient)?;
    let mut subscriptions: Vec<_> = client.subscriptions().collect();
    subscriptions.sort_cold();
    Ok(subscriptions)
}

impl Transit {
    pub(super) fn has_rests(&self) -> bool {
        !self.rests.is_empty()
    }
    /// Keeps the session of a link that was closed before its move completed. Returns any other
    /// session.
    pub(super) fn keep_ended(&mut self, session: Session) -> Option<Session> {
        let is_it = |one: &&mut Arrived| session.as_route().is_some() && one.id == session.id();
        match self.arrived.iter_mut().find(is_it) {
            Some(arrived) => arrived.ended = Some(session),
            None => return Some(session),
        }
        None
    }

    fn has_arrived(&self, id: ConnectionId) -> bool {
        self.arrived.iter().any(|arrived| arrived.id == id)
    }
}
