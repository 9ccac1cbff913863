//! Handles closed and lost connections, and session expiry (MQTT 5 §3.1.2.11.2). Connections reach
//! the session store through an *agent* on their shard, over a *channel*. *Per connection.*

use super::Connections;
use crate::agents::{SILENCE_MAX, send_reset};
use crate::call_context::{Io, SECOND};
use crate::core::Core;
use crate::retained::Late;
use crate::sessions::{Key, RENEWAL_WAIT};
use crate::store_protocol::records::{Note, Record, SessionSettings, Will};
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::stream::Rest;

impl Connections {
    pub(crate) fn leave(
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
        let Some(key) = core.sessions.with_id(id) else {
            // The connection may predate this session store. Publish its will anyway, but only
            // once.
            if let Some(will) = will.filter(|_| self.wills.settled.insert(token, io.time.wall)) {
                self.wills.publish_will(core, will.content, io);
            }
            return;
        };
        let session = &core.sessions[key];
        if session.token == token && session.is_held() {
            let terms = SessionSettings {
                expiry_seconds,
                ..session.terms
            };
            self.release(core, key, terms, will, io);
            self.finish_takeover(core, id, io);
        }
    }

    /// Takes a session offline, or ends it if it is not persistent.
    fn release(
        &mut self,
        core: &mut Core,
        key: Key,
        terms: SessionSettings,
        will: Option<Will<'_>>,
        io: &mut Io<'_>,
    ) {
        io.log.meter.count(price::SESSION);
        self.detach(core, key);
        let id = core.sessions[key].id.clone();
        let token = core.sessions[key].token;
        // 0 would mean that a connection still owns the session.
        let left_at = io.time.wall.max(1);
        core.sessions.note(
            key,
            Note::Held {
                id: &id,
                token,
                terms,
                left_at,
                will,
            },
        );
        if core.sessions[key].durable.is_none() || terms.expiry_seconds == 0 {
            return self.end(core, key, io);
        }
        // `false`: the client may return, so requeue only where another member is connected.
        core.sessions.return_shared(key, false);
        // The messages queued for its shared subscriptions may now go to another session store.
        core.sessions.wake_with_groups(key);
        self.review_offline(core, key, io);
    }

    /// Publishes an offline session's will or expires the session, if due, and schedules what
    /// remains.
    fn review_offline(&mut self, core: &mut Core, key: Key, io: &mut Io<'_>) {
        // If the clock has stepped backwards, restart the delays rather than extend them by the
        // step.
        if let Some(durable) = &mut core.sessions[key].durable {
            durable.left_at = durable.left_at.min(io.time.wall.max(1));
        }
        let has_come = |at: Option<u64>| at.is_some_and(|at| at <= io.time.wall);
        let [will_at, ends_at] = core.sessions[key].ends();
        if has_come(ends_at) {
            return self.end(core, key, io);
        } else if has_come(will_at) {
            self.wills.publish_will_of(core, key, io);
            core.sessions.save(key, &mut io.log);
        }
        core.sessions.schedule_expiry(key, io.time);
    }

    /// Ends a session permanently, and publishes any pending will.
    pub(crate) fn end(&mut self, core: &mut Core, key: Key, io: &mut Io<'_>) {
        self.detach(core, key);
        // `true`: the client will not return, so requeue to all its shared subscriptions.
        core.sessions.return_shared(key, true);
        self.subscriptions.unsubscribe_all(core, key, io);
        self.wills.publish_will_of(core, key, io);
        core.remove_session(key, io);
    }

    /// Detaches a session from its connection, and drops the per-connection state.
    pub(super) fn detach(&mut self, core: &mut Core, key: Key) {
        core.sessions.set_due(key, None);
        self.subscriptions.unqueued.remove_all_of(key);
        core.leases.forget_connection(key);
        self.lag.keys.remove(&key);
        let address = core.sessions.disconnect(key);
        let session = &mut core.sessions[key];
        if let Some(agent) = address.and_then(|(id, _)| core.agents.by_id.get_mut(&id)) {
            agent.sessions.remove(&key);
        }
        if let Some(outgoing) = &mut session.outgoing {
            // Keep the persisted scans for retained messages, because a client that resumes its
            // session need not subscribe again.
            outgoing.scans.retain(|scan| scan.next.is_some());
            (outgoing.scans.iter_mut()).for_each(|scan| scan.is_inherited = true);
            outgoing.unmarked_bytes = 0;
            outgoing.awaits_drain = false;
        }
    }

    /// Detaches a session whose channel has ended, and gives its connection `RENEWAL_TIMEOUT` to
    /// claim it again.
    fn await_renewal(&mut self, core: &mut Core, key: Key, time: Moment) {
        self.detach(core, key);
        core.sessions
            .set_due(key, Some(time.now.nanos() + RENEWAL_WAIT));
    }

    /// Schedules a session's next timer when the store starts serving.
    pub(crate) fn plan_without_connection(&mut self, core: &mut Core, key: Key, time: Moment) {
        match &core.sessions[key] {
            session if session.as_group().is_some() => core.sessions.wake(key),
            session if session.is_held() => self.await_renewal(core, key, time),
            _ => core.sessions.schedule_expiry(key, time),
        }
    }

    /// Runs one slice of the sessions' due timers.
    pub(crate) fn run_due(&mut self, core: &mut Core, io: &mut Io<'_>) -> Rest {
        let slice = io.log.slice();
        while let Some(key) = core.sessions.first_due(io.time.now) {
            if io.log.meter.has_reached(slice) {
                return Rest::More;
            }
            io.log.meter.count(price::LOOK_UP);
            core.sessions.set_due(key, None);
            let session = &core.sessions[key];
            if session.as_group().is_some() {
                self.subscriptions.review_handover(core, key, io);
            } else if session.address.is_some() {
                core.sessions.remind(key);
            } else if session.is_held() {
                let terms = session.terms;
                let will = session.will.clone();
                let will = will.as_deref().and_then(|mut bytes| Will::read(&mut bytes));
                // The device may have reconnected to a partitioned server. Backdate the will so
                // that the device's later messages win, including those sent while the silence went
                // undetected.
                let waited = RENEWAL_WAIT + 2 * SILENCE_MAX.as_secs() * SECOND;
                core.retained.late = Some(Late::at(io.time.wall.saturating_sub(waited)));
                self.release(core, key, terms, will, io);
                core.retained.late = None;
            } else {
                self.review_offline(core, key, io);
            }
        }
        Rest::Idle
    }

    pub(crate) fn review_agents(&mut self, core: &mut Core, io: &mut Io<'_>) {
        let now = io.time.now;
        if core.agents.review_at > now {
            return;
        }
        for id in core.agents.silent(now) {
            self.lose_agent(core, id, io);
        }
        core.leases.forget_ended(now);
        io.log.meter.count(core.agents.by_id.len() * price::NODE);
        core.agents.review_at = if core.agents.by_id.is_empty() {
            Now::NEVER
        } else {
            now.after(SILENCE_MAX / 4)
        };
    }

    /// Resets all channels, and notifies their agents.
    pub(crate) fn lose_all_agents(&mut self, core: &mut Core, io: &mut Io<'_>) {
        while let Some((&id, agent)) = core.agents.by_id.first_key_value() {
            send_reset(id, agent.channel.generation, io);
            self.lose_agent(core, id, io);
        }
    }

    /// Removes an agent whose channel has ended. Its connections may claim their sessions again.
    pub(crate) fn lose_agent(&mut self, core: &mut Core, id: u64, io: &mut Io<'_>) {
        self.takeovers.forget_agent(id);
        core.leases.forget_channel(id);
        for key in core
            .agents
            .by_id
            .remove(&id)
            .into_iter()
            .flat_map(|agent| agent.sessions)
        {
            io.log.meter.count(price::LOOK_UP);
            core.sessions[key].address = None;
            self.await_renewal(core, key, io.time);
        }
    }
}
