//! A shard's connections, from the start of their sessions to their end. *Hot path:
//! [`Connections::step`].*
//!
//! Every event on a connection becomes a step of its session. The shard then handles the step's
//! consequences (`settling`).
//!
//! Invariants
//! - During a reload, a session applies the new settings before its next step
//!   ([`Connections::apply_settings`]).
//! - A session ends once. Its slot is freed when the socket is closed and its last subscription has
//!   ended ([`SessionTable`]).

use super::Effect;
use super::common::{Common, SLOTS_PER_SLICE};
use super::connection_move::Transit;
use super::history::History;
use super::internal_client::InternalClients;
use super::link_mail::LinkWork;
use super::session_table::SessionTable;
use super::slots::Owner;
use crate::session::Session;
use crate::session::close::CloseReason;
use crate::session::intake::Intake;
use crate::session::role::{CloseInfo, Context};
use crate::session::settings::{AffectedSessions, Settings};
use std::collections::VecDeque;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::failures::Failure;
use trunkline_base::ids::{ConnectionId, Slot};
use trunkline_base::log::Level;
use trunkline_routing::tracing::Connection;

#[derive(Debug)]
pub(super) struct Connections {
    pub(super) sessions: SessionTable,
    /// Ended sessions whose subscriptions are still being removed, oldest first.
    ending: VecDeque<Session>,
    /// During a reload, the old settings that some sessions still follow.
    pub(super) old_settings: Option<Arc<Settings>>,
    /// The sessions that the latest change of settings affects.
    pub(super) affected: AffectedSessions,
    /// The version of the settings, incremented by each reload.
    pub(super) settings_version: u32,
    pub(super) transit: Transit,
    pub(super) links: LinkWork,
    pub(super) internal_clients: InternalClients,
    pub(super) history: History,
    /// Number of complete pushes: those after which no outgoing message was left waiting for a lane
    /// (a queue to another shard).
    complete_pushes: u64,
    /// Outboxes that are held back until the next complete push.
    deferred_outboxes: Vec<Slot>,
}

impl Connections {
    pub(super) fn new(history: History) -> Connections {
        Connections {
            sessions: SessionTable::default(),
            ending: VecDeque::new(),
            old_settings: None,
            affected: AffectedSessions::All,
            settings_version: 0,
            transit: Transit::default(),
            links: LinkWork::default(),
            internal_clients: InternalClients::default(),
            history,
            complete_pushes: 0,
            deferred_outboxes: Vec::new(),
        }
    }

    /// Gives a new connection a slot, an outbox and a session.
    pub(super) fn add(
        &mut self,
        common: &mut Common,
        create: impl FnOnce(ConnectionId, &mut Context<'_>) -> Session,
    ) -> ConnectionId {
        let id = common.open_slot(Owner::Connection);
        let session = create(id, &mut common.context());

        if let Some(client) = session.describe() {
            self.history.counters.connected += 1;
            self.history.counters.connected_as_leafs += u64::from(client.is_leaf());
        }
        common.scheduler.timers.set(id, session.deadline());
        common.members.join(id.slot, session.account());
        self.sessions.insert(session, self.settings_version);
        id
    }

    /// Runs one step of a session. Returns `None` if the session has ended, or if the step fails,
    /// which closes the connection.
    pub(super) fn step<T>(
        &mut self,
        common: &mut Common,
        id: ConnectionId,
        step: impl FnOnce(&mut Session, &mut Context<'_>) -> Result<T, CloseReason>,
    ) -> Option<T> {
        if self.old_settings.is_some() {
            self.apply_settings(common, id);
        }

        let session = self.sessions.start_step(id, self.complete_pushes)?;
        match step(session, &mut common.context()) {
            Ok(result) => Some(result),
            Err(reason) => {
                self.close(common, id, reason);
                None
            }
        }
    }

    /// Runs a step that cannot fail.
    pub(super) fn notify(
        &mut self,
        common: &mut Common,
        id: ConnectionId,
        notify: impl FnOnce(&mut Session, &mut Context<'_>),
    ) {
        self.step(common, id, |session, context| {
            notify(session, context);
            Ok(())
        });
    }

    /// Lets a session handle its expired timers, and sets the next one.
    pub(super) fn tick(&mut self, common: &mut Common, id: ConnectionId) {
        self.step(common, id, |session, context| session.tick(context));
        self.set_timer(common, id);
    }

    /// Sets a session's timer to its current deadline.
    pub(super) fn set_timer(&self, common: &mut Common, id: ConnectionId) {
        if let Some(session) = self.sessions.get(id) {
            common.scheduler.timers.set(id, session.deadline());
        }
    }

    /// Sets a session's timer, if its deadline has moved forward.
    pub(super) fn advance_timer(&self, common: &mut Common, id: ConnectionId) {
        if let Some(session) = self.sessions.get(id) {
            common.scheduler.timers.set_earlier(id, session.deadline());
        }
    }

    /// The flow control state of a session's input.
    pub(super) fn intake(&mut self, id: ConnectionId) -> Option<&mut Intake> {
        self.sessions.get_mut(id)?.intake()
    }

    /// If a session is behind, stops reading from its connection until it has caught up.
    pub(super) fn pause_if_behind(&mut self, common: &mut Common, id: ConnectionId) {
        if let Some(intake) = self.intake(id)
            && intake.is_behind()
        {
            common.effects.push(Effect::PauseReading(id));
            common.scheduler.enqueue(id, intake);
        }
    }

    /// Handles a session that has a new deadline or a new account.
    pub(super) fn handle_change(&mut self, common: &mut Common, id: ConnectionId) {
        if self.sessions.get(id).is_some_and(Session::is_admitted_leaf) {
            self.link_leaf(common, id);
        }

        if let Some(session) = self.sessions.get(id) {
            common.members.join(id.slot, session.account());
            common.scheduler.timers.set(id, session.deadline());
        }
    }

    /// Has a session apply the settings of a reload, unless it already has.
    #[cold]
    pub(super) fn apply_settings(&mut self, common: &mut Common, id: ConnectionId) {
        let version = self.settings_version;
        if self.sessions.get(id).is_none() || !self.sessions.set_settings_version(id, version) {
            return;
        }
        let account = common.members.account(id.slot);
        if self.affected.first_from(account) != Some(account) {
            return;
        }

        // All shards contend on this `Arc`'s reference count, so clone it only for a session that
        // needs the old settings.
        let Some(old_settings) = self.old_settings.clone() else {
            return;
        };
        self.step(common, id, |session, context| {
            session.reload(&old_settings, context)
        });
        self.pause_if_behind(common, id);
        self.advance_timer(common, id);
    }

    /// Calls `visit` for the sessions and storage parts in some slots, starting at `from`. Returns
    /// the slot to continue with, if there are more. If `visit` returns `false`, its slot is not
    /// done, and iteration stops there.
    pub(super) fn visit_slots(
        &mut self,
        common: &mut Common,
        from: u32,
        mut visit: impl FnMut(&mut Connections, &mut Common, ConnectionId) -> bool,
    ) -> Option<u32> {
        let bound = common.slots.bound();
        let end = from.saturating_add(SLOTS_PER_SLICE);
        for slot in from..end.min(bound) {
            common.router.charge(cost::OPERATION);
            let id = common.slots.id_of(Slot(slot));
            let is_running = match common.slots.owner(id) {
                Some(Owner::Connection) => self.sessions.get(id).is_some(),
                Some(Owner::Host(_) | Owner::Coordinator) => true,
                None => false,
            };
            if !is_running {
                continue;
            }

            common.router.charge(cost::LOOKUP);
            if !visit(self, common, id) {
                return Some(slot);
            }
        }
        (end < bound).then_some(end)
    }

    /// Number of clients whose sessions have not ended.
    pub(super) fn client_count(&self) -> usize {
        self.history.counters.client_count()
    }
}

/// The end of a session.
impl Connections {
    /// Ends a session. Its socket is closed once the outbox is empty.
    pub(super) fn close(&mut self, common: &mut Common, id: ConnectionId, reason: CloseReason) {
        let mut cause = None;
        if reason == CloseReason::AuthenticationTimeout
            && let Some(session @ Session::Client(client)) = self.sessions.get(id)
            && let Some(failure) = client.timeout_failure()
        {
            cause = Some(session.endpoint().login_timeout_failure(failure));
        }
        self.close_with_cause(common, id, reason.into(), cause);
    }

    /// Closes a client because the connection limit is exceeded.
    pub(super) fn close_over_limit(&mut self, common: &mut Common, id: ConnectionId) {
        if let Some(client) = self.sessions.client(id) {
            let text = "maximum connections exceeded";
            let line = client.log_line(text);
            let log = &mut common.log;
            log.add_rate_limited(common.now, Level::Error, text, line);
        }
        self.close(common, id, CloseReason::MaximumConnectionsExceeded);
    }

    /// The single place where sessions end. Without a `cause`, the close reason determines the
    /// failure that is counted.
    pub(super) fn close_with_cause(
        &mut self,
        common: &mut Common,
        id: ConnectionId,
        close_info: CloseInfo<'_>,
        cause: Option<Failure>,
    ) {
        let Some(session) = self.sessions.get(id) else {
            return;
        };
        let reason = close_info.reason;

        // Record everything that needs the session to be in the table.
        if common.traces.has_journals() {
            self.report_traces(common);
        }
        common.router.charge(cost::SESSION);
        self.history
            .record_closed(common, &self.sessions, id, reason);
        let accounts = &common.settings.accounts;
        let endpoint = session.endpoint();
        if let Some(failure) = endpoint.close_failure(reason, cause, session.describe(), accounts) {
            common.requests.failures.add(failure, common.now);
        }

        let mut session = self.sessions.start_closing(id).expect("it is open");
        common.members.leave(id.slot);
        self.transit.former_senders.remove(id);
        let all_removed = session.end(close_info, &mut common.context());
        if reason.prevents_sending() {
            common.router.outboxes.discard(id.slot);
        } else {
            common.router.outboxes.seal(id.slot);
        }
        if all_removed {
            self.sessions.subscriptions_ended(id, &mut common.slots);
        } else {
            self.end_later(session);
        }

        // An MQTT agent has no socket for the driver to close.
        if common.router.outboxes.is_sink(id.slot) {
            return self.release(common, id);
        }
        common.effects.push(Effect::Close(id, reason));
        if reason == CloseReason::MaximumPayloadExceeded {
            common.effects.push(Effect::Drain(id));
        }
    }

    /// Frees the outbox of an ended session whose socket is closed.
    pub(super) fn release(&mut self, common: &mut Common, id: ConnectionId) {
        self.sessions.socket_closed(id, &mut common.slots);
        common.router.outboxes.close(id.slot);
    }

    /// Queues an ended session for the removal of its subscriptions. A link that is still moving is
    /// held until its move completes.
    pub(super) fn end_later(&mut self, session: Session) {
        if let Some(session) = self.transit.keep_closed_link(session) {
            self.ending.push_back(session);
        }
    }

    /// Whether [`Connections::end_subscriptions`] has work to do.
    pub(super) fn has_ending(&self) -> bool {
        !self.ending.is_empty()
    }

    /// Removes more subscriptions of a session that has ended.
    pub(super) fn end_subscriptions(&mut self, common: &mut Common) {
        let Some(mut session) = self.ending.pop_front() else {
            return;
        };

        if session.end_subscriptions(&mut common.context()) {
            self.sessions
                .subscriptions_ended(session.id(), &mut common.slots);
        } else {
            // Requeue it, so that sessions that end together take turns.
            self.end_later(session);
        }
    }
}

/// The consequences of deliveries and pushes.
impl Connections {
    /// Reports the outcome of traced messages, while the connections that received them still
    /// exist.
    #[cold]
    pub(super) fn report_traces(&self, common: &mut Common) {
        let describe = |slot| self.trace_connection(slot).unwrap_or_default();
        let router = &mut common.router;
        let server = &common.settings.info;
        let traces = &mut common.traces;
        for journal in traces.take_journals() {
            if let Some(event) = traces.render_journal(&journal, router, server, &describe) {
                common.services.publish_trace_event(router, &event);
            }
        }
    }

    fn trace_connection(&self, slot: Slot) -> Option<Connection> {
        let session = self.sessions.in_slot(slot)?;
        let Some(client) = session.describe() else {
            return Some(session.as_route()?.trace_connection());
        };
        Some(Connection {
            number: client.number().0,
            name: client.name().to_owned(),
            link: None,
        })
    }

    /// Reports deliveries to the sessions that need to know of them. The reports for a session that
    /// is moving away follow it.
    #[cold]
    pub(super) fn report_deliveries(&mut self, common: &mut Common) {
        for request in common.router.take_reply_subjects() {
            let steps = cost::LOOKUP + request.subject.len() / cost::SUBJECT_BYTES;
            common.router.charge(steps);
            if let Some(notifications) = self.transit.notifications_for(request.slot) {
                notifications.requests.push(request);
            } else {
                let id = common.slots.id_of(request.slot);
                self.notify(common, id, |session, context| {
                    session.record_delivered_request(&request, context);
                });
            }
        }

        for delivery in common.router.take_logged_deliveries() {
            if let Some(notifications) = self.transit.notifications_for(delivery.slot) {
                notifications.traced.push(delivery);
            } else {
                let id = common.slots.id_of(delivery.slot);
                self.notify(common, id, |session, context| {
                    session.trace_delivery(&delivery, context);
                });
            }
        }
    }

    /// Whether nothing may be sent to a connection now, because messages that its client caused are
    /// waiting for space on a lane. If so, its outbox is sent once they have been pushed.
    pub(super) fn must_defer_send(&mut self, common: &Common, id: ConnectionId) -> bool {
        let is_deferred = self.sessions.is_current(id)
            && self.sessions.last_step_push(id) == self.complete_pushes
            && common.router.lanes.is_congested();
        if is_deferred {
            self.deferred_outboxes.push(id.slot);
        }
        is_deferred
    }

    /// Records a complete push: all outgoing messages are on the lanes.
    #[inline]
    pub(super) fn handle_all_pushed(&mut self, common: &mut Common) {
        self.complete_pushes += 1;
        if !self.deferred_outboxes.is_empty() || self.transit.has_remainders() {
            self.release_deferred(common);
        }
    }

    #[inline(never)]
    fn release_deferred(&mut self, common: &mut Common) {
        for slot in self.deferred_outboxes.drain(..) {
            common.router.outboxes.mark_dirty_if_pending(slot);
        }
        self.transit.send_remainders(&mut common.effects);
    }
}
