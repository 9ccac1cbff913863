//! Claims that wait until the connection which holds their session has ended. *Per connection.*
//!
//! A client may send `DISCONNECT` and connect again at once, on another shard or server. Its claim
//! can then reach the session store before the farewell that cancels its will. So the session store
//! dismisses a connection with a will first, and grants the claim when that connection has left.
//!
//! Invariant: at most one claim waits for a client id, and its agent has the same channel still.

use super::claims::Arrival;
use super::records::{Claim, Join, News, Record, packed};
use super::{Io, Key, SessionStore};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_jetstream::stream::Rest;
use trunkline_protocols::protocol::mqtt::Reason;

/// The server of the old connection may be gone. Its will is published after this time.
const FAREWELL_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Takeovers {
    by_id: BTreeMap<Box<[u8]>, Takeover>,
    /// The client ids, by the ends of their waits.
    deadlines: BTreeSet<(Now, Box<[u8]>)>,
}

#[derive(Debug)]
struct Takeover {
    agent: u64,
    claim: Box<[u8]>,
    join: Option<Box<[u8]>>,
    deadline: Now,
}

impl Takeover {
    fn claim(&self) -> Claim<'_> {
        Claim::read(&mut &self.claim[..]).expect("it was written here")
    }
}

impl Takeovers {
    pub(super) fn next_time(&self) -> Now {
        self.deadlines.first().map_or(Now::NEVER, |(at, _)| *at)
    }

    fn remove(&mut self, id: &[u8]) -> Option<Takeover> {
        let (id, takeover) = self.by_id.remove_entry(id)?;
        self.deadlines.remove(&(takeover.deadline, id));
        Some(takeover)
    }

    /// Drops the claims of a channel that has ended. Their connections send them again.
    pub(super) fn forget_agent(&mut self, agent: u64) {
        self.by_id.retain(|_, takeover| takeover.agent != agent);
        self.deadlines.retain(|(_, id)| self.by_id.contains_key(id));
    }
}

impl SessionStore {
    /// Makes a claim wait if another connection holds the session `key` with a will. Returns
    /// whether it waits. It takes the place of a claim that waits already.
    pub(super) fn defer(
        &mut self,
        key: Key,
        agent: u64,
        (claim, join): (&Claim<'_>, Option<&Join<'_>>),
        now: Now,
    ) -> bool {
        let (session, reason) = (&self.sessions[key], Reason::TAKEN_OVER.0);
        let deadline = if let Some(earlier) = self.takeovers.remove(claim.id) {
            let handle = earlier.claim().handle;
            self.tell_agent(earlier.agent, &News::Dismissed { handle, reason });
            earlier.deadline
        } else if session.address.is_some() && session.will.is_some() {
            self.tell(key, |handle| News::Dismissed { handle, reason });
            now.after(FAREWELL_WAIT)
        } else {
            return false;
        };
        let takeover = Takeover {
            agent,
            claim: packed(claim),
            join: join.map(packed),
            deadline,
        };
        self.takeovers.by_id.insert(claim.id.into(), takeover);
        self.takeovers.deadlines.insert((deadline, claim.id.into()));
        true
    }

    /// Drops the waiting claim of a connection that has ended. Returns whether it had one.
    pub(super) fn withdraw_claim(&mut self, id: &[u8], token: u64) -> bool {
        let waiting = self.takeovers.by_id.get(id);
        waiting.is_some_and(|it| it.claim().token == token) && self.takeovers.remove(id).is_some()
    }

    /// Answers the claim that waits for this client id, if there is one.
    pub(super) fn finish_takeover(&mut self, id: &[u8], io: &mut Io<'_>) {
        if let Some(takeover) = self.takeovers.remove(id) {
            let join = takeover
                .join
                .as_deref()
                .and_then(|mut it| Join::read(&mut it));
            self.claim(
                takeover.agent,
                takeover.claim(),
                join.as_ref(),
                Arrival::Deferred,
                io,
            );
        }
    }

    /// Answers one slice of the claims that have waited long enough.
    pub(super) fn finish_late_takeovers(&mut self, io: &mut Io<'_>) -> Rest {
        let slice = io.log.slice();
        while let Some((at, id)) = self.takeovers.deadlines.first()
            && *at <= io.time.now
        {
            if io.log.meter.has_reached(slice) {
                return Rest::More;
            }
            io.log.meter.count(price::LOOK_UP);
            self.finish_takeover(&id.clone(), io);
        }
        Rest::Idle
    }
}
