//! Handles closed and lost connections, and session expiry (MQTT 5 §3.1.2.11.2). Connections reach
//! the session store through an *agent* on their shard, over a *channel*. *Per connection.*

use super::Connections;
use crate::agents::{IDLE_TIMEOUT, send_reset};
use crate::call_context::{Io, SECOND};
use crate::core::Core;
use crate::retained::LateRequest;
use crate::sessions::{RENEWAL_TIMEOUT, SessionKey};
use crate::store_protocol::records::{Note, Record, SessionSettings, Will};
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::stream::SliceStatus;

impl Connections {
    /// Handles the end of the connection `token`. `will` is `None` if there is none to publish.
    pub(crate) fn handle_leave(
        &mut self,
        core: &mut Core,
        token: u64,
        id: &[u8],
        expiry_seconds: u32,
        will: Option<Will<'_>>,
        io: &mut Io<'_>,
    ) {
        if self.takeovers.withdraw_claim(id, token) {
            return;
        }

        let Some(key) = core.sessions.find_by_id(id) else {
            // The connection may predate this session store. Publish its will anyway, but only
            // once.
            if let Some(will) = will
                && self.wills.mark_published(core, token, io)
            {
                self.wills.publish_will(core, will.content, io);
            }
            return;
        };

        let session = &core.sessions[key];
        if session.token == token && session.is_owned() {
            let settings = SessionSettings {
                expiry_seconds,
                ..session.settings
            };
            self.release_session(core, key, settings, will, io);
            self.finish_takeover(core, id, io);
        }
    }

    /// Takes a session offline, or ends it if it is not persistent.
    fn release_session(
        &mut self,
        core: &mut Core,
        key: SessionKey,
        settings: SessionSettings,
        will: Option<Will<'_>>,
        io: &mut Io<'_>,
    ) {
        io.log.meter.count(cost::SESSION);
        self.detach(core, key);

        let id = core.sessions[key].id.clone();
        let token = core.sessions[key].token;
        // 0 would mean that a connection still owns the session.
        let left_at = io.time.wall.max(1);
        let note = Note::Held {
            id: &id,
            token,
            settings,
            left_at,
            will,
        };
        core.sessions.record(key, note);

        if core.sessions[key].durable.is_none() || settings.expiry_seconds == 0 {
            return self.end_session(core, key, io);
        }

        // `false`: the client may return, so requeue only where another member is connected.
        core.sessions.requeue_shared(key, false);
        // The messages queued for its shared subscriptions may now go to another session store.
        core.sessions.wake_with_groups(key);
        self.check_offline(core, key, io);
    }

    /// Publishes an offline session's will or expires the session, if due, and schedules what
    /// remains.
    fn check_offline(&mut self, core: &mut Core, key: SessionKey, io: &mut Io<'_>) {
        // If the clock has stepped backwards, restart the delays rather than extend them by the
        // step.
        if let Some(durable) = &mut core.sessions[key].durable {
            durable.left_at = durable.left_at.min(io.time.wall.max(1));
        }

        let is_due = |at: Option<u64>| at.is_some_and(|at| at <= io.time.wall);
        if is_due(core.sessions[key].expires_at()) {
            return self.end_session(core, key, io);
        }
        if is_due(core.sessions[key].will_due_at()) {
            self.wills.publish_session_will(core, key, io);
            core.sessions.save(key, &mut io.log);
        }
        core.sessions.schedule_expiry(key, io.time);
    }

    /// Ends a session permanently, and publishes any pending will.
    pub(crate) fn end_session(&mut self, core: &mut Core, key: SessionKey, io: &mut Io<'_>) {
        self.detach(core, key);
        // `true`: the client will not return, so requeue to all its shared subscriptions.
        core.sessions.requeue_shared(key, true);
        self.subscriptions.unsubscribe_all(core, key, io);
        self.wills.publish_session_will(core, key, io);
        core.remove_session(key, io);
    }

    /// Detaches a session from its connection, and drops the per-connection state.
    pub(super) fn detach(&mut self, core: &mut Core, key: SessionKey) {
        core.sessions.set_timer(key, None);
        self.subscriptions.unqueued.remove_session(key);
        core.leases.forget_connection(key);
        self.lag.keys.remove(&key);

        if let Some(address) = core.sessions.disconnect(key)
            && let Some(agent) = core.agents.by_id.get_mut(&address.agent)
        {
            agent.sessions.remove(&key);
        }

        if let Some(outgoing) = &mut core.sessions[key].outgoing {
            // Keep the persisted scans for retained messages, because a client that resumes its
            // session need not subscribe again.
            outgoing.scans.retain(|scan| scan.next.is_some());
            for scan in &mut outgoing.scans {
                scan.is_inherited = true;
            }
            outgoing.unmarked_bytes = 0;
            outgoing.awaits_drain = false;
        }
    }

    /// Detaches a session whose channel has ended, and gives its connection `RENEWAL_TIMEOUT` to
    /// claim it again.
    fn await_renewal(&mut self, core: &mut Core, key: SessionKey, time: Moment) {
        self.detach(core, key);
        core.sessions
            .set_timer(key, Some(time.now.nanos() + RENEWAL_TIMEOUT));
    }

    /// Schedules a session's next timer when the store starts serving.
    pub(crate) fn schedule_detached(&mut self, core: &mut Core, key: SessionKey, time: Moment) {
        let session = &core.sessions[key];
        if session.as_group().is_some() {
            core.sessions.wake(key);
        } else if session.is_owned() {
            self.await_renewal(core, key, time);
        } else {
            core.sessions.schedule_expiry(key, time);
        }
    }

    /// Runs one slice of the sessions' due timers.
    pub(crate) fn run_timers(&mut self, core: &mut Core, io: &mut Io<'_>) -> SliceStatus {
        let slice_end = io.log.slice_end();
        while let Some(key) = core.sessions.first_due(io.time.now) {
            if io.log.meter.has_reached(slice_end) {
                return SliceStatus::More;
            }
            io.log.meter.count(cost::LOOKUP);
            core.sessions.set_timer(key, None);

            let session = &core.sessions[key];
            if session.as_group().is_some() {
                self.subscriptions.handle_handover_timeout(core, key, io);
            } else if session.address.is_some() {
                core.sessions.start_resend(key);
            } else if session.is_owned() {
                self.presume_lost(core, key, io);
            } else {
                self.check_offline(core, key, io);
            }
        }
        SliceStatus::Idle
    }

    /// Releases a session whose connection has not renewed its claim in time.
    fn presume_lost(&mut self, core: &mut Core, key: SessionKey, io: &mut Io<'_>) {
        let settings = core.sessions[key].settings;
        let will = core.sessions[key].will.clone();
        let will = will.as_deref().and_then(|mut bytes| Will::read(&mut bytes));

        // The device may have reconnected to a partitioned server. Backdate the will so that the
        // device's later messages win, including those sent while the silence went undetected.
        let backdate_nanos = RENEWAL_TIMEOUT + 2 * IDLE_TIMEOUT.as_secs() * SECOND;
        core.retained.late = Some(LateRequest::at(io.time.wall.saturating_sub(backdate_nanos)));
        self.release_session(core, key, settings, will, io);
        core.retained.late = None;
    }

    pub(crate) fn expire_agents(&mut self, core: &mut Core, io: &mut Io<'_>) {
        let now = io.time.now;
        if core.agents.check_at > now {
            return;
        }

        for id in core.agents.timed_out(now) {
            self.drop_agent(core, id, io);
        }

        core.leases.remove_expired(now);
        io.log.meter.count(core.agents.by_id.len() * cost::NODE);
        core.agents.check_at = if core.agents.by_id.is_empty() {
            MonoTime::NEVER
        } else {
            now.after(IDLE_TIMEOUT / 4)
        };
    }

    /// Resets all channels, and notifies their agents.
    pub(crate) fn drop_all_agents(&mut self, core: &mut Core, io: &mut Io<'_>) {
        while let Some((&id, agent)) = core.agents.by_id.first_key_value() {
            send_reset(id, agent.channel.generation, io);
            self.drop_agent(core, id, io);
        }
    }

    /// Removes an agent whose channel has ended. Its connections may claim their sessions again.
    pub(crate) fn drop_agent(&mut self, core: &mut Core, id: u64, io: &mut Io<'_>) {
        self.takeovers.forget_agent(id);
        core.leases.forget_channel(id);
        let Some(agent) = core.agents.by_id.remove(&id) else {
            return;
        };

        for key in agent.sessions {
            io.log.meter.count(cost::LOOKUP);
            core.sessions[key].address = None;
            self.await_renewal(core, key, io.time);
        }
    }
}
