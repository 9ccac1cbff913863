//! A barrier: a round trip from the session store to its agents, before it scans for retained
//! messages. An *agent* relays between one shard's MQTT connections and the store, over an ordered
//! *channel*. *Per subscription.*
//!
//! A shard routes a retained message to the subscribers that it knows, and then sends it to the
//! session store. A subscription on another shard can race with that: it is too late for the
//! router, and its scan is too early for the log. Once an agent has passed a barrier, it knows the
//! subscription, and its earlier messages are stored.
//!
//! An agent takes part only if no server link can lie between it and the store. Another server may
//! learn of the subscription after the barrier, so in that case a QoS 1 or 2 subscription gets a
//! queue.
//!
//! Invariant: at most one barrier is open at a time. All requests made in the meantime share the
//! next one.

use super::Agents;
use crate::store_protocol::records::AgentUpdate;
use std::collections::BTreeSet;

/// The state of the barriers, which are numbered from 1. `members` are the agents that take part.
#[derive(Debug, Default)]
pub(crate) struct Barriers {
    members: BTreeSet<u64>,
    /// The members that have yet to pass the barrier `last_opened`.
    pending: BTreeSet<u64>,
    last_opened: u64,
    last_requested: u64,
}

impl Barriers {
    /// Handles [`crate::records::Request::PassBarrier`].
    pub(crate) fn handle_pass(&mut self, agent: u64) {
        self.members.insert(agent);
        self.pending.remove(&agent);
    }

    pub(super) fn remove_agent(&mut self, agent: u64) {
        self.members.remove(&agent);
        self.pending.remove(&agent);
    }

    /// Requests a barrier for a scan that starts now. Returns `None` if there is only one channel,
    /// which is ordered anyway.
    pub(super) fn request(&mut self, agents: &Agents) -> Option<u64> {
        // Return early unless at least two members have connections.
        self.with_connections(agents).nth(1)?;
        self.last_requested = self.last_opened + 1;
        Some(self.last_requested)
    }

    /// Opens the next barrier if one is requested and none is open. Returns the last one that all
    /// have passed.
    pub(super) fn advance(&mut self, agents: &mut Agents) -> u64 {
        if self.pending.is_empty() && self.last_opened < self.last_requested {
            self.last_opened += 1;
            self.pending = self.with_connections(agents).collect();
            for agent in &self.pending {
                agents.send(*agent, &AgentUpdate::Barrier {});
            }
        }
        self.last_opened - u64::from(!self.pending.is_empty())
    }

    /// The members that have connections. Any other member may have exited silently.
    fn with_connections(&self, agents: &Agents) -> impl Iterator<Item = u64> {
        let members = self.members.iter().copied();
        members.filter(|id| !agents.by_id[id].sessions.is_empty())
    }
}
