//! A shard's sessions, and everything that a session may access. *Hot path: [`Sessions::step`].*
//!
//! Every event on a connection becomes a step of its session. After the step, [`Sessions::settle`]
//! handles its consequences: deliveries to report, publishers to pause, and connections that are
//! too slow.
//!
//! Invariants
//! - During a reload, a session applies the new settings before its next step
//!   ([`Sessions::take_settings`]).
//! - A session ends once. Its slot is freed when the socket is closed and its last subscription has
//!   ended ([`Slots`]).

use super::Effect;
use super::history::History;
use super::members::{Member, Members};
use super::slots::Slots;
use super::timers::Timers;
use super::waiting::Waiting;
use crate::session::Session;
use crate::session::close::CloseReason;
use crate::session::role::{Context, Ending, Handled, Requests};
use crate::session::settings::{AffectedSessions, Settings};
use crate::session::status::ServerStatus;
use crate::shard::jetstream::JetStreamAccounts;
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::failures::Failure;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId, Slot};
use trunkline_base::log::Log;
use trunkline_routing::auth::{Check, Purpose};
use trunkline_routing::interest::SubscriptionId;
use trunkline_routing::lanes::{Carried, Lanes, Report, Ticket};
use trunkline_routing::router::standby;
use trunkline_routing::router::{Router, Sender};
use trunkline_routing::services::Services;
use trunkline_routing::tracing::{Connection, Traces};

#[derive(Debug)]
pub(super) struct Sessions {
    pub(super) settings: Arc<Settings>,
    /// During a reload, the old settings that some sessions still follow.
    pub(super) settings_before: Option<Arc<Settings>>,
    /// The sessions that the latest change of settings affects.
    pub(super) concerned: AffectedSessions,
    /// The version of the settings, incremented by each reload.
    pub(super) settings_number: u32,
    pub(super) status: ServerStatus,
    pub(super) router: Router,
    pub(super) services: Services,
    pub(super) traces: Traces,
    pub(super) slots: Slots,
    pub(super) members: Members,
    pub(super) timers: Timers,
    pub(super) waiting: Waiting,
    pub(super) history: History,
    /// The server's internal connections on this shard, by account.
    pub(super) internal_clients: BTreeMap<AccountId, Vec<ConnectionId>>,
    pub(super) log: Log,
    pub(super) now: Now,
    /// Pending effects for the driver.
    pub(super) effects: Vec<Effect>,
    pub(super) requests: Requests,
    /// Number of complete pushes: those after which no outgoing message was left waiting for a lane
    /// (a queue to another shard).
    pushes: u64,
    /// Outboxes that are held back until the next complete push.
    held: Vec<Slot>,
}

/// Number of slots visited in one slice of a job.
const SLOTS_AT_ONCE: u32 = 64;

impl Sessions {
    pub(super) fn new(
        settings: Arc<Settings>,
        mut router: Router,
        mut services: Services,
        jetstream_accounts: JetStreamAccounts,
    ) -> Sessions {
        let options = &settings.options;
        super::routes::relay_if_needed(&settings, &mut router);
        if (options.cluster.is_some() || options.gateway.is_some()) && settings.system.is_some() {
            services.join_cluster(&settings.info.server_name);
        }
        Sessions {
            settings_before: None,
            concerned: AffectedSessions::All,
            settings_number: 0,
            status: ServerStatus::default(),
            traces: Traces::new(router.lanes.shard()),
            router,
            services,
            slots: Slots::default(),
            members: Members::new(jetstream_accounts),
            timers: Timers::default(),
            waiting: Waiting::default(),
            history: History::new(settings.closed_connections_max),
            internal_clients: BTreeMap::new(),
            log: Log::new(options.debug, options.trace),
            now: Now::ZERO,
            effects: Vec::new(),
            requests: Requests::default(),
            pushes: 0,
            held: Vec::new(),
            settings,
        }
    }

    /// Gives a new connection a slot, an outbox and a session.
    pub(super) fn add(
        &mut self,
        begin: impl FnOnce(ConnectionId, &mut Context<'_>) -> Session,
    ) -> ConnectionId {
        standby::leave(&mut self.router);
        let id = self.slots.next_id();
        self.router.outboxes.open(id.slot);
        let session = begin(id, &mut self.context());
        let client = session.describe();
        let tally = &mut self.history.tally;
        tally.connected += u64::from(client.is_some());
        tally.connected_as_leafs += u64::from(client.is_some_and(|client| client.is_leaf()));
        self.timers.set(id, session.deadline());
        self.members.join(id.slot, session.account());
        self.slots.insert(session, self.settings_number);
        id
    }

    /// Runs one step of a session. If the step fails, the connection is closed.
    pub(super) fn step(
        &mut self,
        id: ConnectionId,
        act: impl FnOnce(&mut Session, &mut Context<'_>) -> Handled,
    ) {
        if self.settings_before.is_some() {
            self.take_settings(id);
        }
        let pushes = self.pushes;
        let (slots, mut context) = self.split();
        let Some(session) = slots.begin_step(id, pushes) else {
            return;
        };
        if let Err(reason) = act(session, &mut context) {
            self.close(id, reason);
        }
    }

    pub(super) fn context(&mut self) -> Context<'_> {
        self.split().1
    }

    /// Borrows the slots and a session context at the same time.
    #[inline]
    fn split(&mut self) -> (&mut Slots, Context<'_>) {
        let context = Context {
            router: &mut self.router,
            services: &mut self.services,
            traces: &mut self.traces,
            settings: &self.settings,
            status: &self.status,
            log: &mut self.log,
            requests: &mut self.requests,
            now: self.now,
        };
        (&mut self.slots, context)
    }

    /// Ends a session. Its socket is closed once the outbox is empty.
    pub(super) fn close(&mut self, id: ConnectionId, reason: CloseReason) {
        self.close_with(id, reason.into());
    }

    pub(super) fn close_with(&mut self, id: ConnectionId, ending: Ending<'_>) {
        let cause = match self.slots.get(id) {
            Some(session @ Session::Client(client))
                if ending.reason == CloseReason::AuthenticationTimeout =>
            {
                let fault = client.fault_if_late();
                fault.map(|fault| session.endpoint().failure_of_late_login(fault))
            }
            _ => None,
        };
        self.close_for(id, ending, cause);
    }

    /// The single place where sessions end. Without a `cause`, the close reason determines the
    /// failure that is counted.
    pub(super) fn close_for(
        &mut self,
        id: ConnectionId,
        ending: Ending<'_>,
        cause: Option<Failure>,
    ) {
        if self.slots.get(id).is_none() {
            return;
        }
        let reason = ending.reason;
        if self.traces.has_journals() {
            self.report_traces();
        }
        self.router.charge(price::SESSION);
        self.remember(id, reason);
        if let Some(session) = self.slots.get(id)
            && let Some(failure) = (session.endpoint()).failure_of_close(
                reason,
                cause,
                session.describe(),
                &self.settings.accounts,
            )
        {
            self.requests.failures.add(failure, self.now);
        }
        let Some(mut session) = self.slots.begin_closing(id) else {
            return;
        };
        self.members.leave(id.slot);
        let have_ended = session.end(ending, &mut self.context());
        if reason.prevents_sending() {
            self.router.outboxes.discard(id.slot);
        } else {
            self.router.outboxes.seal(id.slot);
        }
        if have_ended {
            self.slots.subscriptions_ended(id);
        } else {
            self.waiting.end_later(session);
        }
        if self.router.outboxes.is_sink(id.slot) {
            // There is no socket for the driver to close.
            self.slots.socket_closed(id);
            self.router.outboxes.close(id.slot);
            return;
        }
        self.effects.push(Effect::Close(id, reason));
        if reason == CloseReason::MaximumPayloadExceeded {
            self.effects.push(Effect::Drain(id));
        }
    }

    /// Removes more subscriptions of a session that has ended.
    pub(super) fn end_subscriptions(&mut self) {
        let Some(mut session) = self.waiting.next_ending() else {
            return;
        };
        if session.end_subscriptions(&mut self.context()) {
            self.slots.subscriptions_ended(session.id());
        } else {
            // Requeue it, so that sessions that end together take turns.
            self.waiting.end_later(session);
        }
    }

    /// Handles the consequences of steps and deliveries. Call this after every step or delivery. It
    /// is cheap, since there is usually nothing to do.
    #[inline]
    pub(super) fn settle(&mut self) {
        if self.is_unsettled() {
            self.settle_all();
        }
    }

    fn is_unsettled(&self) -> bool {
        let outboxes = &self.router.outboxes;
        self.traces.has_journals()
            || self.router.has_observed()
            || self.router.has_spent()
            || !self.requests.changed.is_empty()
            || !self.requests.host_messages.is_empty()
            || !self.requests.replica_links.arrived.is_empty()
            || self.router.links.oversized.is_some()
            || outboxes.has_overflowed()
            || outboxes.has_pauses()
            || outboxes.has_resumes()
    }

    #[inline(never)]
    fn settle_all(&mut self) {
        if self.traces.has_journals() {
            self.report_traces();
        }
        if self.router.has_observed() {
            self.report_deliveries();
        }
        while !self.router.is_spent()
            && let Some(id) = self.router.next_spent()
        {
            self.end_spent(id);
        }
        while let Some((account, message)) = self.requests.host_messages.pop_front() {
            self.take_host_message(account, message);
        }
        self.dispatch_received_frames();
        while let Some(id) = self.requests.changed.pop() {
            self.follow_change(id);
            while let Some((id, reason)) = self.requests.dismissed.pop() {
                self.close(id, reason);
            }
        }
        self.log_oversized();
        self.close_overflowed();
        while let Some((publisher, pause)) = self.router.outboxes.next_pause() {
            self.pass_on(
                publisher,
                |sessions, id| sessions.pause(id, pause),
                |lanes, shard, id| lanes.pause(shard, id, pause),
            );
        }
        while let Some(publisher) = self.router.outboxes.next_resume() {
            self.pass_on(publisher, Sessions::resume, Lanes::resume);
        }
    }

    fn pass_on(
        &mut self,
        publisher: Sender,
        here: impl FnOnce(&mut Sessions, ConnectionId),
        there: impl FnOnce(&mut Lanes, ShardId, ConnectionId),
    ) {
        let Some(connection) = publisher.connection() else {
            return;
        };
        if publisher.shard == self.router.lanes.shard() {
            here(self, connection);
        } else {
            there(&mut self.router.lanes, publisher.shard, connection);
        }
    }

    /// Handles a session that has a new deadline, a new account, or more work than its turn
    /// allowed.
    fn follow_change(&mut self, id: ConnectionId) {
        if self.slots.get(id).is_some_and(Session::is_admitted_leaf) {
            self.link_leaf(id);
        }
        if let Some(session) = self.slots.get(id) {
            self.members.join(id.slot, session.account());
            self.timers.set(id, session.deadline());
        }
        if self.is_behind(id) {
            self.enqueue(id);
        }
    }

    /// Turns a logged-in leaf node from a client into a link.
    #[cold]
    fn link_leaf(&mut self, id: ConnectionId) {
        let (slots, mut context) = self.split();
        slots.convert(id, |session| session.into_link(&mut context));
        self.history.tally.linked += 1;
        self.effects.push(Effect::Linked(id));
        self.step(id, |session, context| session.tick(context));
        self.queue_if_unprepared(id);
    }

    /// Sets a session's timer to its current deadline.
    pub(super) fn set_timer(&mut self, id: ConnectionId) {
        if let Some(session) = self.slots.get(id) {
            self.timers.set(id, session.deadline());
        }
    }

    /// Reports the outcome of traced messages, while the connections that received them still
    /// exist.
    #[cold]
    fn report_traces(&mut self) {
        let slots = &self.slots;
        let connection = |slot| match slots.client_in(slot) {
            Some(client) => Connection {
                number: client.number().0,
                name: client.name().to_owned(),
                link: None,
            },
            None => {
                let route = slots.in_slot(slot).and_then(Session::as_route);
                route.map(|route| route.in_trace()).unwrap_or_default()
            }
        };
        let router = &mut self.router;
        let server = &self.settings.info;
        for journal in self.traces.take_journals() {
            let event = self
                .traces
                .render_journal(&journal, router, server, &connection);
            if let Some(event) = event {
                self.services.publish_trace_event(router, &event);
            }
        }
    }

    /// Delivers a traced message from another shard.
    #[cold]
    pub(super) fn receive_traced(&mut self, ticket: Ticket, carried: &Carried<'_>) {
        let origin = carried.publisher.shard;
        let mut journal = self.traces.journal_for(origin, ticket, self.now);
        self.services
            .receive_traced(&mut self.router, carried, &mut journal);
        self.traces.keep(journal, &mut self.router);
    }

    /// Handles another shard's report on a traced message.
    #[cold]
    pub(super) fn handle_trace_report(&mut self, report: Report<'_>) {
        let server = &self.settings.info;
        if let Some(event) = self.traces.hear(report, &self.router, server) {
            self.services.publish_trace_event(&mut self.router, &event);
        }
    }

    /// Reports deliveries to the sessions that need to know of them.
    #[cold]
    pub(super) fn report_deliveries(&mut self) {
        for asked in self.router.take_reply_subjects() {
            let bytes = asked.reply.len();
            self.router
                .charge(price::LOOK_UP + bytes / price::SUBJECT_BYTES);
            if let Some(news) = self.pending_notifications_for(asked.slot) {
                news.requests.push(asked);
                continue;
            }
            self.step(self.slots.id_of(asked.slot), |session, context| {
                session.note_request(&asked, context);
                Ok(())
            });
        }
        for delivery in self.router.take_traced() {
            if let Some(news) = self.pending_notifications_for(delivery.slot) {
                news.traced.push(delivery);
                continue;
            }
            self.step(self.slots.id_of(delivery.slot), |session, context| {
                session.trace_delivery(&delivery, context);
                Ok(())
            });
        }
    }

    fn end_spent(&mut self, id: SubscriptionId) {
        let slot = self.router.interest.subscription(id).slot;
        self.step(self.slots.id_of(slot), |session, context| {
            session.end_subscription(id, context);
            Ok(())
        });
    }

    /// Has a session apply the settings of a reload, unless it already has.
    #[cold]
    pub(super) fn take_settings(&mut self, id: ConnectionId) {
        let number = self.settings_number;
        if self.slots.get(id).is_none() || !self.slots.take_settings(id, number) {
            return;
        }
        let account = self.members.account(id.slot);
        if self.concerned.first_from(account) != Some(account) {
            return;
        }
        // All shards contend on this `Arc`'s reference count, so clone it only for a session that
        // needs them.
        let Some(before) = self.settings_before.clone() else {
            return;
        };
        self.step(id, |session, context| session.reload(&before, context));
        if self.is_behind(id) {
            self.wait_for_turn(id);
        }
        if let Some(session) = self.slots.get(id) {
            self.timers.set_earlier(id, session.deadline());
        }
    }

    /// Calls `f` for the sessions in some slots starting at `from`. Returns the slot to continue
    /// with, if there are more. If `f` returns `false`, its session is not done, and iteration
    /// stops at that slot.
    pub(super) fn for_some(
        &mut self,
        from: u32,
        mut act: impl FnMut(&mut Sessions, ConnectionId) -> bool,
    ) -> Option<u32> {
        let bound = self.slots.bound();
        let end = from.saturating_add(SLOTS_AT_ONCE);
        for slot in from..end.min(bound) {
            self.router.charge(price::OPERATION);
            if let Some(session) = self.slots.in_slot(Slot(slot)) {
                let id = session.id();
                self.router.charge(price::LOOK_UP);
                if !act(self, id) {
                    return Some(slot);
                }
            }
        }
        (end < bound).then_some(end)
    }

    /// Calls `f` for some sessions of `accounts`, starting at `from`. Returns the session to
    /// continue with, if there are more. If `f` returns `false`, its session is not done, and
    /// iteration stops there.
    pub(super) fn visit_some(
        &mut self,
        accounts: &AffectedSessions,
        from: Member,
        mut act: impl FnMut(&mut Sessions, ConnectionId) -> bool,
    ) -> Option<Member> {
        let mut next = from;
        for _ in 0..SLOTS_AT_ONCE {
            self.router.charge(price::OPERATION);
            let member = self.members.first_from(next)?;
            let (account, slot) = member;
            let concerned = accounts.first_from(account)?;
            if concerned != account {
                next = (concerned, Slot::default());
                continue;
            }
            self.router.charge(price::LOOK_UP);
            if !act(self, self.slots.id_of(slot)) {
                return Some(member);
            }
            next = (account, Slot(slot.0 + 1));
        }
        Some(next)
    }

    /// Number of clients whose sessions have not ended.
    pub(super) fn client_count(&self) -> usize {
        self.history.tally.client_count()
    }

    /// Whether nothing may be sent to a connection now, because messages that its client caused are
    /// waiting for space on a lane. If so, its outbox is sent once they have been pushed.
    pub(super) fn holds_back(&mut self, id: ConnectionId) -> bool {
        let is_held = self.slots.is_current(id)
            && self.slots.acted_after(id) == self.pushes
            && self.router.lanes.is_congested();
        if is_held {
            self.held.push(id.slot);
        }
        is_held
    }

    /// Records a complete push: all outgoing messages are now on the lanes.
    #[inline]
    pub(super) fn all_pushed(&mut self) {
        self.pushes += 1;
        if !self.held.is_empty() || self.waiting.transit.has_rests() {
            self.release_held();
        }
    }

    #[inline(never)]
    fn release_held(&mut self) {
        for slot in self.held.drain(..) {
            self.router.outboxes.put_back(slot);
        }
        self.send_rests();
    }

    /// Takes the pending effects, oldest first.
    pub(super) fn take_effects(&mut self, into: &mut Vec<Effect>) {
        self.take_wal_effects();
        for (id, check) in self.requests.checks.drain(..) {
            // The session waits for the result, unless the check only refreshes a cache.
            if !matches!(&check, Check::Inquiry(inquiry) if inquiry.purpose == Purpose::Renewal) {
                self.effects.push(Effect::PauseReading(id));
            }
            self.effects.push(Effect::Check(id, check));
        }
        let changes = self.requests.account_changes.drain(..);
        self.effects.extend(changes.map(Effect::AccountChanged));
        let events = self.requests.history.drain(..);
        self.effects.extend(events.map(Effect::History));
        let wanted = self.requests.wanted_accounts.drain(..);
        self.effects.extend(wanted.map(Effect::AccountWanted));
        let news = self.requests.links.drain(..);
        self.effects
            .extend(news.map(|(number, news)| Effect::Link(number, news)));
        let compressions = self.requests.compressions.drain(..);
        self.effects
            .extend(compressions.map(|(id, is_on)| Effect::Compress(id, is_on)));
        let framings = self.requests.framings.drain(..);
        self.effects
            .extend(framings.map(|(id, is_on)| Effect::Frame(id, is_on)));
        let measurements = self.requests.measurements.drain(..);
        self.effects
            .extend(measurements.map(Effect::MeasureSendQueue));
        into.append(&mut self.effects);
    }

    /// Whether [`Sessions::take_effects`] has anything to return.
    pub(super) fn has_effects(&self) -> bool {
        let Requests {
            checks,
            account_changes,
            history,
            wanted_accounts,
            links,
            compressions,
            framings,
            measurements,
            ..
        } = &self.requests;
        let has_requests = !checks.is_empty() || !account_changes.is_empty() || self.has_wal_work();
        let has_requests = has_requests || !wanted_accounts.is_empty() || !framings.is_empty();
        let has_requests = has_requests || !measurements.is_empty() || !history.is_empty();
        has_requests || !links.is_empty() || !compressions.is_empty() || !self.effects.is_empty()
    }
}
