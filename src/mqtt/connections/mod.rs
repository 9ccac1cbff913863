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
use crate::sessions::{Address, SessionKey};
use crate::store_protocol::records::{Added, Addition, Claim, ConnectionEvent, Join, Note, Stamp};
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
        // Only the store that owns the will's topic keeps the will.
        claim
            .will
            .take_if(|will| !core.partition.owns(will.content.subject));
        io.log.meter.count(cost::SESSION);
        let handle = claim.handle;
        let mut existing = core.sessions.find_by_id(claim.id);
        let is_same_connection =
            existing.is_some_and(|key| core.sessions[key].token == claim.token);

        if let Some(Reason(reason)) = self.reject_claim(core, existing, &claim, arrival, io) {
            let event = ConnectionEvent::Dismissed { handle, reason };
            return core.agents.send(agent, &event);
        }
        if let Some(event) = join.and_then(|join| reject_join(core, existing, &claim, join)) {
            return core.agents.send(agent, &event);
        }

        // Take the session over from another connection.
        if !is_same_connection && let Some(key) = existing {
            let now = io.time.now;
            if arrival == Arrival::New && self.takeovers.defer(core, key, agent, &claim, join, now)
            {
                return;
            }
            if matches!(arrival, Arrival::Late(_)) {
                self.wills.expect_local_will(core, key, io);
            }
            existing = self.displace_owner(core, key, claim.is_clean_start, io);
        }

        let claimed_at = match arrival {
            Arrival::Late(accepted_at) => accepted_at,
            Arrival::New | Arrival::Deferred if claim.is_renewal => 0,
            Arrival::New | Arrival::Deferred => io.time.wall,
        };
        let stamp = if is_same_connection {
            None
        } else if let Some(join) = join {
            Some(join.stamp)
        } else {
            Some(self.stamps.new_stamp(core, existing, claimed_at, io))
        };
        let key = self.record_owner(core, existing, &claim, stamp, io);
        if let Some(join) = join {
            self.subscriptions
                .set_subscriptions(core, key, join.subscriptions, io);
        }

        // A connection repeats its claim if its channel ended before the response.
        let session = &mut core.sessions[key];
        session.is_new =
            existing.is_none() || is_same_connection && session.is_new && !claim.is_renewal;
        session.outbox_bytes_max = claim.outbox_bytes_max;

        attach(core, key, Address { agent, handle });
        for group_key in core.sessions.partners(key).collect::<Vec<_>>() {
            announce_first_member(core, group_key, io);
        }

        // A connection that renews or joins already knows its subscriptions.
        let mut subscriptions = Vec::new();
        if !claim.is_renewal && join.is_none() {
            core.sessions[key].write_subscriptions(&mut subscriptions);
        }
        let mut accepted = Vec::new();
        let grant = Added(self.lag.pause(core, key, &mut accepted, io.time.now));
        let session = &core.sessions[key];
        let granted = ConnectionEvent::Granted {
            handle,
            store_id: core.partition.id,
            has_session: !session.is_new,
            scans: u32::try_from(session.scan_count()).expect("the number of scans is limited"),
            subscriptions: &subscriptions,
            can_queue: Added(true),
            grant,
        };
        core.agents.send(agent, &granted);
    }

    /// Returns the reason why a claim cannot be granted, if there is one. `existing` is the session
    /// with the claim's client id.
    fn reject_claim(
        &self,
        core: &mut Core,
        existing: Option<SessionKey>,
        claim: &Claim<'_>,
        arrival: Arrival,
        io: &Io<'_>,
    ) -> Option<Reason> {
        if claim.id.is_empty() || claim.id.contains(&0) {
            return Some(Reason::INVALID_CLIENT_ID);
        }

        let session = existing.map(|key| &core.sessions[key]);
        let is_persistent = claim.settings.expiry_seconds > 0;
        if let Some(session) = session
            && session.token == claim.token
        {
            // The connection was presumed lost, and its will was published. The device must
            // reconnect, so that it announces to other clients that it is back.
            if claim.will.is_some() && !session.is_owned() && session.will.is_none() {
                return Some(Reason::UNAVAILABLE);
            }
        } else {
            // The connection may have been taken over without learning of it, because the dismissal
            // was lost with a channel.
            let has_lost_session = claim.is_renewal && (session.is_some() || is_persistent);
            let has_later_owner = matches!(arrival, Arrival::Late(accepted_at)
                if session.is_some_and(|session| session.stamp.claimed_at > accepted_at));
            if has_lost_session || has_later_owner || self.wills.is_settled(claim.token) {
                // Without a session, this is not a takeover: the stream may have been deleted.
                return Some(session.map_or(Reason::UNAVAILABLE, |_| Reason::TAKEN_OVER));
            }
        }

        if is_persistent && session.is_none_or(|session| session.durable.is_none()) && !io.may_grow
        {
            core.output.warn("has no space for a new MQTT session");
            return Some(Reason::QUOTA_EXCEEDED);
        }
        None
    }

    /// Dismisses the connection that owns a session, and settles its will. Returns the session if
    /// the next connection resumes it, and otherwise ends it.
    fn displace_owner(
        &mut self,
        core: &mut Core,
        key: SessionKey,
        is_clean_start: bool,
        io: &mut Io<'_>,
    ) -> Option<SessionKey> {
        let reason = Reason::TAKEN_OVER.0;
        core.notify(key, |handle| ConnectionEvent::Dismissed { handle, reason });

        let session = &core.sessions[key];
        if is_clean_start || session.durable.is_none() || session.settings.expiry_seconds == 0 {
            self.end_session(core, key, io);
            return None;
        }

        // Resuming the session cancels a will that has a delay.
        if session.will().is_some_and(|will| will.delay_seconds == 0) {
            self.wills.publish_session_will(core, key, io);
        } else if session.will.is_some() {
            self.wills.settled.insert(session.token, io.time.wall);
        }
        Some(key)
    }

    /// Makes the claim's connection the owner of `existing`, or of a new session. `stamp` is `None`
    /// if the session already has that connection's token.
    fn record_owner(
        &mut self,
        core: &mut Core,
        existing: Option<SessionKey>,
        claim: &Claim<'_>,
        stamp: Option<Stamp>,
        io: &mut Io<'_>,
    ) -> SessionKey {
        let is_persistent = claim.settings.expiry_seconds > 0;
        let key = existing.unwrap_or_else(|| core.sessions.create(claim.id, is_persistent, io));
        self.detach(core, key);

        let held_note = Note::Held {
            id: claim.id,
            token: claim.token,
            settings: claim.settings,
            left_at: 0,
            will: claim.will,
        };
        if existing.is_none() {
            core.sessions[key].stamp =
                stamp.expect("a new session has a new connection, and so a stamp");
            core.sessions[key].apply(&held_note);
            // A full store still accepts a clean session, but keeps its will only in memory.
            if is_persistent || io.may_grow {
                core.sessions.save(key, &mut io.log);
            }
        } else if let Some(stamp) = stamp {
            core.sessions.record(key, held_note);
            let stamped = Addition::Stamped { stamp };
            core.sessions.record_addition(key, &stamped);
        } else if !core.sessions[key].is_owned() {
            core.sessions.record(key, held_note);
        }
        key
    }

    /// Processes the deferred claim for this client id, if any.
    fn finish_takeover(&mut self, core: &mut Core, id: &[u8], io: &mut Io<'_>) {
        if let Some(takeover) = self.takeovers.remove(id) {
            let claim = takeover.claim();
            let join = takeover.join();
            self.handle_claim(
                core,
                takeover.agent,
                claim,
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

/// Connects a session to `address`, and schedules the resend of its unacknowledged messages.
fn attach(core: &mut Core, key: SessionKey, address: Address) {
    core.sessions.connect(key, address);
    core.agents.agent_mut(address.agent).sessions.insert(key);

    if let Some(outgoing) = &mut core.sessions[key].outgoing {
        outgoing.resend_count = outgoing.in_flight.len();
        outgoing.is_timed_resend = false;
    }
    core.sessions.wake_with_groups(key);
}
