//! The session store's side of the channels to its agents. An agent relays between the MQTT
//! connections of one shard and the store. A *channel* is an ordered sequence of records between
//! the two, carried in NATS messages called *frames*. A *handle* identifies a connection on its
//! agent. *Hot path.*
//!
//! Invariant: an agent lists exactly the sessions whose address refers to it.

mod barrier;
mod filter_cover;
pub(crate) mod leases;

use crate::call_context::Io;
use crate::sessions::table::SessionTable;
use crate::sessions::{Address, SessionKey};
use crate::store_protocol::channel::{Channel, Frame, FrameKind, agent_subject};
use crate::store_protocol::lease::PARTITION_TIMEOUT;
use crate::store_protocol::records::{AgentUpdate, ConnectionEvent, Record};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::MESSAGE_BYTES_MAX;

/// An agent is considered lost after this much silence. While it has connections, it sends a frame
/// every second.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// An agent with more unread bytes than this is dropped. An agent may exceed its flow-control
/// credit by only one message.
const UNREAD_BYTES_MAX: u64 = 2 * MESSAGE_BYTES_MAX as u64;

#[derive(Debug)]
pub(crate) struct Agents {
    pub(crate) by_id: BTreeMap<u64, Agent>,
    /// The agents with pending output.
    pub(crate) with_output: BTreeSet<u64>,
    /// When to next check for silent agents.
    pub(crate) check_at: MonoTime,
}

#[derive(Debug, Default)]
pub(crate) struct Agent {
    pub(crate) channel: Channel,
    last_seen: MonoTime,
    pub(crate) has_input: bool,
    reply_due: bool,
    welcome_sent: bool,
    /// The last response, buffered so that identical ones can be coalesced.
    pending_response: Option<PendingResponse>,
    /// The sessions of this agent's connections.
    pub(crate) sessions: BTreeSet<SessionKey>,
    /// The sessions that wait for credit on this channel.
    pub(crate) awaiting_credit: BTreeSet<SessionKey>,
}

/// A run of `count` identical responses to one connection.
#[derive(Debug)]
struct PendingResponse {
    handle: u64,
    reason: u8,
    count: u32,
}

impl Agent {
    pub(crate) fn may_be_partitioned(&self, now: MonoTime) -> bool {
        now.since(self.last_seen) >= PARTITION_TIMEOUT
    }

    fn unconfirmed_bytes(&self) -> u64 {
        self.channel.end_offset() - self.channel.confirmed()
    }

    fn flush_response(&mut self) {
        if let Some(response) = self.pending_response.take() {
            self.channel.push(&ConnectionEvent::Answer {
                handle: response.handle,
                reason: response.reason,
                count: response.count,
            });
        }
    }
}

impl Agents {
    pub(crate) fn new() -> Agents {
        Agents {
            by_id: BTreeMap::new(),
            with_output: BTreeSet::new(),
            check_at: MonoTime::NEVER,
        }
    }

    #[inline]
    pub(crate) fn generation_of(&self, id: u64) -> Option<u64> {
        Some(self.by_id.get(&id)?.channel.generation)
    }

    /// Returns an agent whose channel is open, such as the one in a session's address.
    #[inline]
    pub(crate) fn agent_mut(&mut self, id: u64) -> &mut Agent {
        self.by_id.get_mut(&id).expect("the channel is open")
    }

    pub(crate) fn open(&mut self, id: u64, generation: u64, now: MonoTime) {
        let agent = Agent {
            channel: Channel::new(id, generation),
            last_seen: now,
            ..Agent::default()
        };
        self.by_id.insert(id, agent);
        self.check_at = self.check_at.min(now.after(IDLE_TIMEOUT));
    }

    /// Handles a frame on an open channel. Returns the sessions that have credit again, or `None`
    /// if the channel must be closed.
    pub(crate) fn receive(
        &mut self,
        frame: &Frame<'_>,
        welcome: &AgentUpdate<'_>,
        now: MonoTime,
    ) -> Option<BTreeSet<SessionKey>> {
        let agent = self.agent_mut(frame.agent);
        if !agent.channel.receive(frame) || agent.channel.unread_bytes() > UNREAD_BYTES_MAX {
            return None;
        }

        agent.last_seen = now;
        agent.has_input = true;
        // Also reply to large data frames. On a slow link, the agent's heartbeats queue up behind
        // the frames of a long record.
        agent.reply_due |= frame.kind != FrameKind::Data || frame.is_large();

        // The reply to `Open` carries no data, so that losing it costs the agent nothing.
        if frame.kind != FrameKind::Open && !agent.welcome_sent {
            agent.welcome_sent = true;
            agent.channel.push(welcome);
        }

        let mut with_credit = BTreeSet::new();
        if !agent.channel.is_congested() {
            with_credit = std::mem::take(&mut agent.awaiting_credit);
        }
        self.with_output.insert(frame.agent);
        Some(with_credit)
    }

    /// Responds to a connection's request. Consecutive identical responses are coalesced into one
    /// record.
    #[inline]
    pub(crate) fn respond(&mut self, address: Address, reason: u8) {
        let Address { agent: id, handle } = address;
        let agent = self.agent_mut(id);
        match &mut agent.pending_response {
            Some(last) if last.handle == handle && last.reason == reason => last.count += 1,
            _ => {
                agent.flush_response();
                agent.pending_response = Some(PendingResponse {
                    handle,
                    reason,
                    count: 1,
                });
                self.with_output.insert(id);
            }
        }
    }

    pub(crate) fn timed_out(&self, now: MonoTime) -> Vec<u64> {
        self.by_id
            .iter()
            .filter(|(_, agent)| now.since(agent.last_seen) >= IDLE_TIMEOUT)
            .map(|(id, _)| *id)
            .collect()
    }

    #[inline]
    pub(crate) fn send<'a>(&mut self, id: u64, record: &impl Record<'a>) {
        let agent = self.agent_mut(id);
        agent.flush_response();
        agent.channel.push(record);
        self.with_output.insert(id);
    }

    /// Sends the frames produced during this call.
    pub(crate) fn flush(&mut self, io: &mut Io<'_>) {
        let agents = &mut self.by_id;
        self.with_output.retain(|id| {
            let Some(agent) = agents.get_mut(id) else {
                return false;
            };

            agent.flush_response();
            if std::mem::take(&mut agent.reply_due) || agent.channel.needs_flush() {
                let subject = agent_subject(*id);
                let send =
                    |frame: &[u8]| (io.publish)(&io.log, [subject.as_bytes(), b"", b"", frame]);
                agent.channel.flush(FrameKind::Data, io.payload_max, send);
            }
            // Keep an agent listed while it has unprocessed input.
            agent.has_input
        });
    }

    pub(crate) fn check_invariants(&self, sessions: &SessionTable) {
        let Self {
            by_id: agents,
            with_output,
            // No invariants to check.
            check_at: _,
        } = self;

        let addressed = sessions
            .iter()
            .filter_map(|(key, session)| Some((session.address?.agent, key)));
        let listed = agents
            .iter()
            .flat_map(|(id, agent)| agent.sessions.iter().map(|key| (*id, *key)));
        assert_eq!(BTreeSet::from_iter(listed), BTreeSet::from_iter(addressed));

        for (id, agent) in agents {
            let has_work = agent.has_input || agent.pending_response.is_some();
            assert!(
                !has_work || with_output.contains(id),
                "an agent with work gets its turn"
            );
        }
    }
}

pub(crate) fn send_reset(agent: u64, generation: u64, io: &mut Io<'_>) {
    let reset = Channel::new(agent, generation).control_frame(FrameKind::Reset);
    (io.publish)(&io.log, [agent_subject(agent).as_bytes(), b"", b"", &reset]);
}
