//! Decides which connection owns a client id, and starts or resumes its session (MQTT 5 §3.1.4). A
//! *claim* is a connection's request for a client id. It arrives from the connection's *agent* (its
//! shard's relay to the session store) over a *channel*, and is renewed if that channel ends. *Per
//! connection.*
//!
//! ```text
//!             claim              its channel ends
//! (none) ───────────► connected ─────────────────► awaiting renewal
//!   ▲                  │    ▲ ▲────── claim ──────────┘   │
//!   │            leave ▼    │ claim                       │ 30 s
//!   └── expiry ────── offline ◄───────────────────────────┘
//! ```
//!
//! A clean session expires immediately. An offline session publishes its will after the will delay.
//!
//! | file | contents |
//! |---|---|
//! | `disconnects` | closed and lost connections, and session expiry |
//! | `pending_takeovers` | claims that wait for the old connection to end |
//! | `session_epochs` | orders the claims of a session that spans several stores |
//! | `spreading_backlog` | sessions with messages from before the last spreading |
//!
//! Invariant: only the connection that owns a session can act on it.

mod disconnects;
mod pending_takeovers;
mod session_epochs;
pub(crate) mod spreading_backlog;

use crate::call_context::Io;
use crate::core::Core;
use crate::federation::shared_subscriptions::announce_first_member;
use crate::sessions::SessionKey;
use crate::store_protocol::records::{Added, Claim, ConnectionEvent, Join, Note, Record};
use crate::subscriptions::Subscriptions;
use crate::wills::Wills;
use pending_takeovers::Takeovers;
use session_epochs::{Stamps, reject_join};
use spreading_backlog::LaggingSessions;
use trunkline_base::budget::cost;
use trunkline_jetstream::stream::SliceStatus;
use trunkline_protocols::protocol::mqtt::Reason;

#[derive(Debug, Default)]
pub(crate) struct Connections {
    pub(crate) takeovers: Takeovers,
    stamps: Stamps,
    pub(crate) lag: LaggingSessions,
    pub(crate) wills: Wills,
    pub(crate) subscriptions: Subscriptions,
}

/// How a claim arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrival {
    /// A fresh claim, which may be deferred (`pending_takeovers`).
    New,
    /// A claim that has already been deferred.
    Deferred,
    /// A partitioned server accepted the connection at this time. Requests may follow the claim, so
    /// it cannot be deferred.
    Late(u64),
}

impl Connections {
    /// Grants or rejects a claim. If the account has several session stores, the first one decides,
    /// and each other store receives that grant as `join`.
    pub(crate) fn handle_claim(
        &mut self,
        core: &mut Core,
        agent: u64,
        mut claim: Claim<'_>,
        join: Option<&Join<'_>>,
        arrival: Arrival,
        io: &mut Io<'_>,
    ) {
        claim
            .will
            .take_if(|will| !core.partition.owns(will.content.subject));
        io.log.meter.count(cost::SESSION);
        let handle = claim.handle;
        let is_persistent = claim.settings.expiry_seconds > 0;
        let mut existing = core.sessions.find_by_id(claim.id);
        let is_same_connection =
            existing.is_some_and(|key| core.sessions[key].token == claim.token);
        let has_durable = existing.is_some_and(|key| core.sessions[key].durable.is_some());
        let (claimed_at, is_late) = match arrival {
            Arrival::Late(accepted_at) => (accepted_at, true),
            _ if claim.is_renewal => (0, false),
            _ => (io.time.wall, false),
        };
        // The connection may have been taken over without learning of it, because the dismissal was
        // lost with a channel.
        let is_displaced = claim.is_renewal && (existing.is_some() || is_persistent)
            || is_late
                && existing.is_some_and(|key| core.sessions[key].stamp.claimed_at > claimed_at)
            || self.wills.is_settled(claim.token);
        // The connection was presumed lost, and its will was published. The device must reconnect,
        // so that it announces to other clients that it is back.
        let has_outlived_its_will = is_same_connection
            && claim.will.is_some()
            && existing.is_some_and(|key| {
                let session = &core.sessions[key];
                !session.is_owned() && session.will.is_none()
            });
        let rejection = if claim.id.is_empty() || claim.id.contains(&0) {
            Some(Reason::INVALID_CLIENT_ID)
        } else if !is_same_connection && is_displaced {
            // Without a session, this is not a takeover: the stream may have been deleted.
            Some(existing.map_or(Reason::UNAVAILABLE, |_| Reason::TAKEN_OVER))
        } else if has_outlived_its_will {
            Some(Reason::UNAVAILABLE)
        } else if is_persistent && !has_durable && !io.may_grow {
            core.output
                .warn("has no space for a new MQTT session".to_owned());
            Some(Reason::QUOTA_EXCEEDED)
        } else {
            None
        };
        if let Some(Reason(reason)) = rejection {
            return core
                .agents
                .send(agent, &ConnectionEvent::Dismissed { handle, reason });
        } else if let Some(event) = join.and_then(|join| reject_join(core, existing, &claim, join))
        {
            return core.agents.send(agent, &event);
        }
        if let Some(key) = existing.filter(|_| !is_same_connection) {
            if arrival == Arrival::New
                && self
                    .takeovers
                    .defer(core, key, agent, &claim, join, io.time.now)
            {
                return;
            } else if is_late {
                self.wills.expect_local_will(core, key, io);
            }
            let reason = Reason::TAKEN_OVER.0;
            core.notify(key, |handle| ConnectionEvent::Dismissed { handle, reason });
            let session = &core.sessions[key];
            let resumes =
                has_durable && !claim.is_clean_start && session.settings.expiry_seconds > 0;
            if !resumes {
                self.end_session(core, key, io);
                existing = None;
            } else if session.will().is_some_and(|will| will.delay_seconds == 0) {
                self.wills.publish_session_will(core, key, io);
            } else if session.will.is_some() {
                self.wills.settled.insert(session.token, io.time.wall);
            }
        }
        let stamp = match join {
            _ if is_same_connection => None,
            Some(join) => Some(join.stamp),
            None => Some(self.stamps.new_stamp(core, existing, claimed_at, io)),
        };
        let key = existing.unwrap_or_else(|| core.sessions.create(claim.id, is_persistent, io));
        self.detach(core, key);
        let held_note = Note::Held {
            id: claim.id,
            token: claim.token,
            settings: claim.settings,
            left_at: 0,
            will: claim.will,
        };
        let is_unchanged = is_same_connection && core.sessions[key].is_owned();
        match existing {
            Some(_) if is_unchanged => {}
            Some(_) => {
                core.sessions.record(key, held_note);
                stamp
                    .into_iter()
                    .for_each(|it| core.sessions.record_stamp(key, it));
            }
            None => {
                core.sessions[key].stamp =
                    stamp.expect("a new session has a new connection, and so a stamp");
                core.sessions[key].apply(&held_note);
                // A full store still accepts a clean session, but keeps its will only in memory.
                if is_persistent || io.may_grow {
                    core.sessions.save(key, &mut io.log);
                }
            }
        }
        if let Some(join) = join {
            self.subscriptions
                .set_subscriptions(core, key, join.subscriptions, io);
        }
        // A connection repeats its claim if its channel ended before the response.
        let session = &mut core.sessions[key];
        session.is_new =
            existing.is_none() || is_same_connection && session.is_new && !claim.is_renewal;
        session.outbox_bytes_max = claim.outbox_bytes_max;
        let has_session = !session.is_new;
        let scan_count = session
            .outgoing
            .as_ref()
            .map_or(0, |outgoing| outgoing.scans.len());
        attach(core, key, (agent, handle));
        for shared in core.sessions.partners(key).collect::<Vec<_>>() {
            announce_first_member(core, shared, io);
        }
        let mut subscriptions = Vec::new();
        let mut accepted = Vec::new();
        let grant = Added(self.lag.pause(core, key, &mut accepted, io.time.now));
        let durable = core.sessions[key]
            .durable
            .iter()
            .filter(|_| !claim.is_renewal && join.is_none());
        for (subscription, _) in durable.flat_map(|durable| durable.subscriptions()) {
            subscription.write(&mut subscriptions);
        }
        let granted = ConnectionEvent::Granted {
            handle,
            store_id: core.partition.id,
            has_session,
            scans: u32::try_from(scan_count).expect("the number of scans is limited"),
            subscriptions: &subscriptions,
            can_queue: Added(true),
            grant,
        };
        core.agents.send(agent, &granted);
    }

    /// Processes the deferred claim for this client id, if any.
    fn finish_takeover(&mut self, core: &mut Core, id: &[u8], io: &mut Io<'_>) {
        if let Some(takeover) = self.takeovers.remove(id) {
            let join = takeover
                .join
                .as_deref()
                .and_then(|mut it| Join::read(&mut it));
            self.handle_claim(
                core,
                takeover.agent,
                takeover.claim(),
                join.as_ref(),
                Arrival::Deferred,
                io,
            );
        }
    }

    /// Processes one slice of the deferred claims whose deadline has passed.
    pub(crate) fn expire_takeovers(&mut self, core: &mut Core, io: &mut Io<'_>) -> SliceStatus {
        let slice_end = io.log.slice_end();
        while let Some((at, id)) = self.takeovers.deadlines.first()
            && *at <= io.time.now
        {
            if io.log.meter.has_reached(slice_end) {
                return SliceStatus::More;
            }
            io.log.meter.count(cost::LOOKUP);
            self.finish_takeover(core, &id.clone(), io);
        }
        SliceStatus::Idle
    }

    pub(crate) fn check_invariants(&self, core: &Core) {
        let Self {
            takeovers,
            lag,
            wills,
            subscriptions,
            // No invariants to check.
            stamps: _,
        } = self;
        takeovers.check_invariants(&core.agents);
        wills.check_invariants();
        subscriptions.check_invariants(&core.sessions);
        for key in &lag.keys {
            assert!(
                core.sessions[*key].address.is_some(),
                "only a connection lags"
            );
        }
    }
}

fn attach(core: &mut Core, key: SessionKey, address: (u64, u64)) {
    core.sessions.connect(key, address);
    let session = &mut core.sessions[key];
    let agent = core.agents.by_id.get_mut(&address.0);
    agent
        .expect("the agent that sent the claim has an open channel")
        .sessions
        .insert(key);
    if let Some(outgoing) = &mut session.outgoing {
        outgoing.resend_count = outgoing.in_flight.len();
        outgoing.is_timed_resend = false;
    }
    core.sessions.wake_with_groups(key);
}
