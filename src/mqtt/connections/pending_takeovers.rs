//! Claims (requests of new connections for a client id) that are deferred until the connection that
//! owns their session has ended. *Per connection.*
//!
//! A client may send `DISCONNECT` and immediately reconnect on another shard or server. Its new
//! claim can then overtake the leave request that cancels its will. The session store therefore
//! first dismisses a connection that has a will, and grants the claim once that connection has
//! left.
//!
//! A will is fsynced before the `CONNACK` of a device that names its client id, even for a clean
//! session. After a crash, it is published when the device reconnects, or after 30 to 45 seconds.
//!
//! Invariant: at most one claim is deferred per client id, and the agent that relayed it still has
//! the same channel to the store.

use crate::agents::Agents;
use crate::core::Core;
use crate::sessions::SessionKey;
use crate::store_protocol::records::{Claim, ConnectionEvent, Join, Record, to_bytes};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_protocols::protocol::mqtt::Reason;

/// How long a claim waits for the old connection, whose server may be gone. After this time, the
/// old connection's will is published.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Takeovers {
    by_id: BTreeMap<Box<[u8]>, Takeover>,
    /// The client ids, ordered by deadline.
    pub(super) deadlines: BTreeSet<(MonoTime, Box<[u8]>)>,
}

#[derive(Debug)]
pub(super) struct Takeover {
    pub(super) agent: u64,
    claim: Box<[u8]>,
    join: Option<Box<[u8]>>,
    deadline: MonoTime,
}

impl Takeover {
    pub(super) fn claim(&self) -> Claim<'_> {
        Claim::read(&mut &self.claim[..]).expect("the claim was serialized by `defer`")
    }

    pub(super) fn join(&self) -> Option<Join<'_>> {
        Join::read(&mut self.join.as_deref()?)
    }
}

impl Takeovers {
    pub(crate) fn next_deadline(&self) -> MonoTime {
        self.deadlines
            .first()
            .map_or(MonoTime::NEVER, |(at, _)| *at)
    }

    pub(super) fn remove(&mut self, id: &[u8]) -> Option<Takeover> {
        let (id, takeover) = self.by_id.remove_entry(id)?;
        self.deadlines.remove(&(takeover.deadline, id));
        Some(takeover)
    }

    /// Drops the claims of a channel that has ended. Their connections will resend them.
    pub(super) fn forget_agent(&mut self, agent: u64) {
        self.by_id.retain(|_, takeover| takeover.agent != agent);
        self.deadlines.retain(|(_, id)| self.by_id.contains_key(id));
    }

    /// Defers a claim if another connection with a will owns the session `key`, replacing any claim
    /// that is already deferred. Returns whether the claim was deferred.
    pub(super) fn defer(
        &mut self,
        core: &mut Core,
        key: SessionKey,
        agent: u64,
        claim: &Claim<'_>,
        join: Option<&Join<'_>>,
        now: MonoTime,
    ) -> bool {
        let session = &core.sessions[key];
        let reason = Reason::TAKEN_OVER.0;
        let deadline = if let Some(previous) = self.remove(claim.id) {
            let handle = previous.claim().handle;
            let event = ConnectionEvent::Dismissed { handle, reason };
            core.agents.send(previous.agent, &event);
            previous.deadline
        } else if session.address.is_some() && session.will.is_some() {
            core.notify(key, |handle| ConnectionEvent::Dismissed { handle, reason });
            now.after(LEAVE_TIMEOUT)
        } else {
            return false;
        };

        let takeover = Takeover {
            agent,
            claim: to_bytes(claim),
            join: join.map(to_bytes),
            deadline,
        };
        self.by_id.insert(claim.id.into(), takeover);
        self.deadlines.insert((deadline, claim.id.into()));
        true
    }

    /// Drops the deferred claim of a connection that has ended. Returns whether there was one.
    pub(super) fn withdraw_claim(&mut self, id: &[u8], token: u64) -> bool {
        let pending = self.by_id.get(id);
        pending.is_some_and(|takeover| takeover.claim().token == token) && self.remove(id).is_some()
    }

    pub(super) fn check_invariants(&self, agents: &Agents) {
        let Self { by_id, deadlines } = self;
        assert_eq!(deadlines.len(), by_id.len());
        for (deadline, id) in deadlines {
            let takeover = &by_id[id];
            assert_eq!(takeover.deadline, *deadline);
            assert!(
                agents.generation_of(takeover.agent).is_some(),
                "a claim ends with its channel"
            );
        }
    }
}
