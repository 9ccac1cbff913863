//! A shard's sessions, and everything that a session may access. *Hot path: [`Sessions::step`].*
//!
//! Every event on a connection becomes a step of its session. After the step, [`Sessions::settle`]
//! handles its consequences: deliveries to report, publishers to pause, and connections that are
//! too slow.
//!
//! Invariants
//! - During a reload, a session applies the new settings before its next step
//!   ([`Sessions::apply_settings`]).
//! - A session ends once. Its slot is freed when the socket is closed and its last subscription has
//!   ended ([`Slots`]).

use super::Effect;
use super::history::History;
use super::members::{Member, Members};
use super::slots::Slots;
use super::timers::Timers;
use super::waiting::WaitQueues;
use crate::session::Session;
use crate::session::close::CloseReason;
use crate::session::role::{CloseInfo, Context, Handled, Requests};
use crate::session::settings::{AffectedSessions, Settings};
use crate::session::status::ServerStatus;
use crate::shard::jetstream::JetStreamAccounts;
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::failures::Failure;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId, Slot};
use trunkline_base::log::Log;
use trunkline_routing::auth::{Check, LookupPurpose};
use trunkline_routing::interest::SubscriptionId;
use trunkline_routing::lanes::{ForwardedMessages, Lanes, TraceReport, TraceTicket};
use trunkline_routing::router::standby;
use trunkline_routing::router::{Router, Sender};
use trunkline_routing::services::Services;
use trunkline_routing::tracing::{Connection, Traces};

#[derive(Debug)]
pub(super) struct Sessions {
    pub(super) settings: Arc<Settings>,
    /// During a reload, the old settings that some sessions still follow.
    pub(super) old_settings: Option<Arc<Settings>>,
    /// The sessions that the latest change of settings affects.
    pub(super) affected: AffectedSessions,
    /// The version of the settings, incremented by each reload.
    pub(super) settings_version: u32,
    pub(super) status: ServerStatus,
    pub(super) router: Router,
    pub(super) services: Services,
    pub(super) traces: Traces,
    pub(super) slots: Slots,
    pub(super) members: Members,
    pub(super) timers: Timers,
    pub(super) waiting: WaitQueues,
    pub(super) history: History,
    /// The server's internal connections on this shard, by account.
    pub(super) internal_clients: BTreeMap<AccountId, Vec<ConnectionId>>,
    pub(super) log: Log,
    pub(super) now: MonoTime,
    /// Pending effects for the driver.
    pub(super) effects: Vec<Effect>,
    pub(super) requests: Requests,
    /// Number of complete pushes: those after which no outgoing message was left waiting for a lane
    /// (a queue to another shard).
    complete_pushes: u64,
    /// Outboxes that are held back until the next complete push.
    deferred_outboxes: Vec<Slot>,
}

/// Number of slots visited in one slice of a job.
const SLOTS_PER_SLICE: u32 = 64;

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
        let shards = router.lanes.peers().count() + 1;
        Sessions {
            old_settings: None,
            affected: AffectedSessions::All,
            settings_version: 0,
            status: ServerStatus::default(),
            traces: Traces::new(router.lanes.shard()),
            router,
            services,
            slots: Slots::default(),
            members: Members::new(jetstream_accounts),
            timers: Timers::default(),
            waiting: WaitQueues::default(),
            history: History::new(&settings, shards),
            internal_clients: BTreeMap::new(),
            log: Log::new(options.debug, options.trace),
            now: MonoTime::ZERO,
            effects: Vec::new(),
            requests: Requests::default(),
            complete_pushes: 0,
            deferred_outboxes: Vec::new(),
            settings,
        }
    }

    /// Gives a new connection a slot, an outbox and a session.
    pub(super) fn add(
        &mut self,
        create: impl FnOnce(ConnectionId, &mut Context<'_>) -> Session,
    ) -> ConnectionId {
        standby::leave(&mut self.router);
        let id = self.slots.next_id();
        self.router.outboxes.open(id.slot);
        let session = create(id, &mut self.context());
        let client = session.describe();
        let counters = &mut self.history.counters;
        counters.connected += u64::from(client.is_some());
        counters.connected_as_leafs += u64::from(client.is_some_and(|client| client.is_leaf()));
        self.timers.set(id, session.deadline());
        self.members.join(id.slot, session.account());
        self.slots.insert(session, self.settings_version);
        id
    }

    /// Runs one step of a session. If the step fails, the connection is closed.
    pub(super) fn step(
        &mut self,
        id: ConnectionId,
        f: impl FnOnce(&mut Session, &mut Context<'_>) -> Handled,
    ) {
        if self.old_settings.is_some() {
            self.apply_settings(id);
        }
        let pushes = self.complete_pushes;
        let (slots, mut context) = self.split();
        let Some(session) = slots.start_step(id, pushes) else {
            return;
        };
        if let Err(reason) = f(session, &mut context) {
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

    pub(super) fn close_with(&mut self, id: ConnectionId, close_info: CloseInfo<'_>) {
        let cause = match self.slots.get(id) {
            Some(session @ Session::Client(client))
                if close_info.reason == CloseReason::AuthenticationTimeout =>
            {
                let failure = client.timeout_failure();
                failure.map(|failure| session.endpoint().login_timeout_failure(failure))
            }
            _ => None,
        };
        self.close_with_cause(id, close_info, cause);
    }

    /// The single place where sessions end. Without a `cause`, the close reason determines the
    /// failure that is counted.
    pub(super) fn close_with_cause(
        &mut self,
        id: ConnectionId,
        close_info: CloseInfo<'_>,
        cause: Option<Failure>,
    ) {
        if self.slots.get(id).is_none() {
            return;
        }
        let reason = close_info.reason;
        if self.traces.has_journals() {
            self.report_traces();
        }
        self.router.charge(cost::SESSION);
        self.record_closed(id, reason);
        if let Some(session) = self.slots.get(id)
            && let Some(failure) = (session.endpoint()).close_failure(
                reason,
                cause,
                session.describe(),
                &self.settings.accounts,
            )
        {
            self.requests.failures.add(failure, self.now);
        }
        let Some(mut session) = self.slots.start_closing(id) else {
            return;
        };
        self.members.leave(id.slot);
        self.waiting.transit.former_senders.remove(id);
        let all_removed = session.end(close_info, &mut self.context());
        if reason.prevents_sending() {
            self.router.outboxes.discard(id.slot);
        } else {
            self.router.outboxes.seal(id.slot);
        }
        if all_removed {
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
            || self.router.has_exhausted()
            || !self.requests.changed.is_empty()
            || !self.requests.local_messages.is_empty()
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
            && let Some(id) = self.router.next_exhausted()
        {
            self.end_exhausted(id);
        }
        while let Some((account, message)) = self.requests.local_messages.pop_front() {
            self.dispatch_message(self.router.lanes.shard(), account, message);
        }
        self.dispatch_received_frames();
        while let Some(id) = self.requests.changed.pop() {
            self.handle_session_change(id);
            while let Some((id, reason)) = self.requests.to_close.pop() {
                self.close(id, reason);
            }
        }
        self.log_oversized();
        self.close_overflowed();
        while let Some((publisher, pause)) = self.router.outboxes.next_pause() {
            self.dispatch_to_publisher(
                publisher,
                |sessions, id| sessions.pause(id, pause),
                |lanes, shard, id| lanes.pause(shard, id, pause),
            );
        }
        while let Some(publisher) = self.router.outboxes.next_resume() {
            self.dispatch_to_publisher(publisher, Sessions::resume, Lanes::resume);
        }
    }

    fn dispatch_to_publisher(
        &mut self,
        publisher: Sender,
        on_local: impl FnOnce(&mut Sessions, ConnectionId),
        on_remote: impl FnOnce(&mut Lanes, ShardId, ConnectionId),
    ) {
        let Some(connection) = publisher.connection() else {
            return;
        };
        if publisher.shard == self.router.lanes.shard() {
            on_local(self, connection);
        } else {
            on_remote(&mut self.router.lanes, publisher.shard, connection);
        }
    }

    /// Handles a session that has a new deadline, a new account, or more work than its turn
    /// allowed.
    fn handle_session_change(&mut self, id: ConnectionId) {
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
        self.history.counters.leafs_logged_in += 1;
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
                route
                    .map(|route| route.trace_connection())
                    .unwrap_or_default()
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
    pub(super) fn receive_traced(
        &mut self,
        ticket: TraceTicket,
        forwarded: &ForwardedMessages<'_>,
    ) {
        let origin = forwarded.publisher.shard;
        let mut journal = self.traces.journal_for(origin, ticket, self.now);
        self.services
            .receive_traced(&mut self.router, forwarded, &mut journal);
        self.traces.queue_journal(journal, &mut self.router);
    }

    /// Handles another shard's report on a traced message.
    #[cold]
    pub(super) fn handle_trace_report(&mut self, report: TraceReport<'_>) {
        let server = &self.settings.info;
        if let Some(event) = self.traces.handle_report(report, &self.router, server) {
            self.services.publish_trace_event(&mut self.router, &event);
        }
    }

    /// Reports deliveries to the sessions that need to know of them.
    #[cold]
    pub(super) fn report_deliveries(&mut self) {
        for request in self.router.take_reply_subjects() {
            let bytes = request.subject.len();
            self.router
                .charge(cost::LOOKUP + bytes / cost::SUBJECT_BYTES);
            if let Some(notifications) = self.pending_notifications_for(request.slot) {
                notifications.requests.push(request);
                continue;
            }
            self.step(self.slots.id_of(request.slot), |session, context| {
                session.record_delivered_request(&request, context);
                Ok(())
            });
        }
        for delivery in self.router.take_logged_deliveries() {
            if let Some(notifications) = self.pending_notifications_for(delivery.slot) {
                notifications.traced.push(delivery);
                continue;
            }
            self.step(self.slots.id_of(delivery.slot), |session, context| {
                session.trace_delivery(&delivery, context);
                Ok(())
            });
        }
    }

    fn end_exhausted(&mut self, id: SubscriptionId) {
        let slot = self.router.interest.subscription(id).slot;
        self.step(self.slots.id_of(slot), |session, context| {
            session.end_subscription(id, context);
            Ok(())
        });
    }

    /// Has a session apply the settings of a reload, unless it already has.
    #[cold]
    pub(super) fn apply_settings(&mut self, id: ConnectionId) {
        let version = self.settings_version;
        if self.slots.get(id).is_none() || !self.slots.set_settings_version(id, version) {
            return;
        }
        let account = self.members.account(id.slot);
        if self.affected.first_from(account) != Some(account) {
            return;
        }
        // All shards contend on this `Arc`'s reference count, so clone it only for a session that
        // needs them.
        let Some(old_settings) = self.old_settings.clone() else {
            return;
        };
        self.step(id, |session, context| {
            session.reload(&old_settings, context)
        });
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
    pub(super) fn visit_slots(
        &mut self,
        from: u32,
        mut f: impl FnMut(&mut Sessions, ConnectionId) -> bool,
    ) -> Option<u32> {
        let bound = self.slots.bound();
        let end = from.saturating_add(SLOTS_PER_SLICE);
        for slot in from..end.min(bound) {
            self.router.charge(cost::OPERATION);
            if let Some(session) = self.slots.in_slot(Slot(slot)) {
                let id = session.id();
                self.router.charge(cost::LOOKUP);
                if !f(self, id) {
                    return Some(slot);
                }
            }
        }
        (end < bound).then_some(end)
    }

    /// Calls `f` for some sessions of `accounts`, starting at `from`. Returns the session to
    /// continue with, if there are more. If `f` returns `false`, its session is not done, and
    /// iteration stops there.
    pub(super) fn visit_members(
        &mut self,
        accounts: &AffectedSessions,
        from: Member,
        mut f: impl FnMut(&mut Sessions, ConnectionId) -> bool,
    ) -> Option<Member> {
        let mut next = from;
        for _ in 0..SLOTS_PER_SLICE {
            self.router.charge(cost::OPERATION);
            let member = self.members.first_from(next)?;
            let (account, slot) = member;
            let next_affected = accounts.first_from(account)?;
            if next_affected != account {
                next = (next_affected, Slot::default());
                continue;
            }
            self.router.charge(cost::LOOKUP);
            if !f(self, self.slots.id_of(slot)) {
                return Some(member);
            }
            next = (account, Slot(slot.0 + 1));
        }
        Some(next)
    }

    /// Number of clients whose sessions have not ended.
    pub(super) fn client_count(&self) -> usize {
        self.history.counters.client_count()
    }

    /// Whether nothing may be sent to a connection now, because messages that its client caused are
    /// waiting for space on a lane. If so, its outbox is sent once they have been pushed.
    pub(super) fn must_defer_send(&mut self, id: ConnectionId) -> bool {
        let is_deferred = self.slots.is_current(id)
            && self.slots.last_step_push(id) == self.complete_pushes
            && self.router.lanes.is_congested();
        if is_deferred {
            self.deferred_outboxes.push(id.slot);
        }
        is_deferred
    }

    /// Records a complete push: all outgoing messages are now on the lanes.
    #[inline]
    pub(super) fn handle_all_pushed(&mut self) {
        self.complete_pushes += 1;
        if !self.deferred_outboxes.is_empty() || self.waiting.transit.has_remainders() {
            self.release_deferred();
        }
    }

    #[inline(never)]
    fn release_deferred(&mut self) {
        for slot in self.deferred_outboxes.drain(..) {
            self.router.outboxes.mark_dirty_if_pending(slot);
        }
        self.send_remainders();
    }

    /// Takes the pending effects, oldest first.
    pub(super) fn take_effects(&mut self, out: &mut Vec<Effect>) {
        self.take_wal_effects();
        for (id, check) in self.requests.checks.drain(..) {
            // The session waits for the result, unless the check only refreshes a cache.
            if !matches!(&check, Check::GrantLookup(inquiry) if inquiry.purpose == LookupPurpose::Refresh)
            {
                self.effects.push(Effect::PauseReading(id));
            }
            self.effects.push(Effect::Check(id, check));
        }
        let changes = self.requests.account_changes.drain(..);
        self.effects.extend(changes.map(Effect::AccountChanged));
        let events = self.requests.history.drain(..);
        self.effects.extend(events.map(Effect::History));
        let to_load = self.requests.accounts_to_load.drain(..);
        self.effects.extend(to_load.map(Effect::LoadAccount));
        let events = self.requests.links.drain(..);
        self.effects
            .extend(events.map(|(number, events)| Effect::Link(number, events)));
        let compressions = self.requests.compressions.drain(..);
        self.effects
            .extend(compressions.map(|(id, is_on)| Effect::Compress(id, is_on)));
        let framings = self.requests.framings.drain(..);
        self.effects
            .extend(framings.map(|(id, is_on)| Effect::StartFraming(id, is_on)));
        let probes = self.requests.send_queue_probes.drain(..);
        self.effects.extend(probes.map(Effect::MeasureSendQueue));
        out.append(&mut self.effects);
    }

    /// Whether [`Sessions::take_effects`] has anything to return.
    pub(super) fn has_effects(&self) -> bool {
        let Requests {
            checks,
            account_changes,
            history,
            accounts_to_load,
            links,
            compressions,
            framings,
            send_queue_probes,
            ..
        } = &self.requests;
        let has_requests = !checks.is_empty() || !account_changes.is_empty() || self.has_wal_work();
        let has_requests = has_requests || !accounts_to_load.is_empty() || !framings.is_empty();
        let has_requests = has_requests || !send_queue_probes.is_empty() || !history.is_empty();
        has_requests || !links.is_empty() || !compressions.is_empty() || !self.effects.is_empty()
    }
}
