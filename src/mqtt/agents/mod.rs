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
use crate::sessions::Key;
use crate::sessions::table::SessionTable;
use crate::store_protocol::channel::{Channel, Frame, Kind, agent_subject};
use crate::store_protocol::lease::CUT_OFF_SILENCE_MIN;
use crate::store_protocol::records::{AgentUpdate, ConnectionEvent, Record};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::MESSAGE_BYTES_MAX;

/// An agent is considered lost after this much silence. While it has connections, it sends a frame
/// every second.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(10);
/// An agent with more unread bytes than this is dropped. An agent may exceed its flow-control
/// credit by only one message.
const UNREAD_BYTES_MAX: u64 = 2 * MESSAGE_BYTES_MAX as u64;

#[derive(Debug)]
pub(crate) struct Agents {
    pub(crate) by_id: BTreeMap<u64, Agent>,
    /// The agents with pending output.
    pub(crate) with_output: BTreeSet<u64>,
    /// When to next check for silent agents.
    pub(crate) review_at: Now,
}

#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) channel: Channel,
    heard_at: Now,
    pub(crate) has_input: bool,
    owes_frame: bool,
    is_welcomed: bool,
    /// The last response as handle, reason and count, buffered so that identical ones can be
    /// coalesced.
    answer: Option<(u64, u8, u32)>,
    /// The sessions of this agent's connections.
    pub(crate) sessions: BTreeSet<Key>,
    /// The sessions that wait for credit on this channel.
    pub(crate) waiting: BTreeSet<Key>,
}

impl Agent {
    pub(crate) fn may_be_cut_off(&self, now: Now) -> bool {
        now.since(self.heard_at) >= CUT_OFF_SILENCE_MIN
    }

    fn untaken_bytes(&self) -> u64 {
        self.channel.end() - self.channel.confirmed()
    }

    fn end_answer(&mut self) {
        if let Some((handle, reason, count)) = self.answer.take() {
            self.channel.push(&ConnectionEvent::Answer {
                handle,
                reason,
                count,
            });
        }
    }
}

impl Agents {
    pub(crate) fn new() -> Agents {
        Agents {
            by_id: BTreeMap::new(),
            with_output: BTreeSet::new(),
            review_at: Now::NEVER,
        }
    }

    #[inline]
    pub(crate) fn generation_of(&self, id: u64) -> Option<u64> {
        Some(self.by_id.get(&id)?.channel.generation)
    }

    pub(crate) fn open(&mut self, id: u64, generation: u64, now: Now) {
        let agent = Agent {
            channel: Channel::new(id, generation),
            heard_at: now,
            has_input: false,
            owes_frame: false,
            is_welcomed: false,
            answer: None,
            sessions: BTreeSet::new(),
            waiting: BTreeSet::new(),
        };
        self.by_id.insert(id, agent);
        self.review_at = self.review_at.min(now.after(SILENCE_MAX));
    }

    /// Handles a frame on an open channel. Returns the sessions that have credit again, or `None`
    /// if the channel must be closed.
    pub(crate) fn receive(
        &mut self,
        frame: &Frame<'_>,
        welcome: &AgentUpdate<'_>,
        now: Now,
    ) -> Option<BTreeSet<Key>> {
        let agent = self
            .by_id
            .get_mut(&frame.agent)
            .expect("the frame's agent has an open channel");
        if !agent.channel.receive(frame) || agent.channel.unread_bytes() > UNREAD_BYTES_MAX {
            return None;
        }
        agent.heard_at = now;
        agent.has_input = true;
        // Also reply to large data frames. On a slow link, the agent's heartbeats queue up behind
        // the frames of a long record.
        agent.owes_frame |= frame.kind != Kind::Data || frame.is_large();
        // The reply to `Open` carries no data, so that losing it costs the agent nothing.
        if frame.kind != Kind::Open && !std::mem::replace(&mut agent.is_welcomed, true) {
            agent.channel.push(welcome);
        }
        self.with_output.insert(frame.agent);
        Some(if agent.channel.is_congested() {
            BTreeSet::new()
        } else {
            std::mem::take(&mut agent.waiting)
        })
    }

    /// Responds to a connection's request. Consecutive identical responses are coalesced into one
    /// record.
    #[inline]
    pub(crate) fn answer(&mut self, id: u64, handle: u64, reason: u8) {
        let agent = self
            .by_id
            .get_mut(&id)
            .expect("no session keeps the address of a removed agent");
        match &mut agent.answer {
            Some(last) if (last.0, last.1) == (handle, reason) => last.2 += 1,
            _ => {
                agent.end_answer();
                agent.answer = Some((handle, reason, 1));
                self.with_output.insert(id);
            }
        }
    }

    pub(crate) fn silent(&self, now: Now) -> Vec<u64> {
        let silent = (self.by_id.iter()).filter(|(_, it)| now.since(it.heard_at) >= SILENCE_MAX);
        silent.map(|(id, _)| *id).collect()
    }

    #[inline]
    pub(crate) fn send<'a>(&mut self, id: u64, news: &impl Record<'a>) {
        let agent = self
            .by_id
            .get_mut(&id)
            .expect("no session keeps the address of a removed agent");
        agent.end_answer();
        agent.channel.push(news);
        self.with_output.insert(id);
    }

    /// Sends the frames produced during this call.
    pub(crate) fn flush(&mut self, io: &mut Io<'_>) {
        let agents = &mut self.by_id;
        self.with_output.retain(|id| {
            let Some(agent) = agents.get_mut(id) else {
                return false;
            };
            agent.end_answer();
            if std::mem::take(&mut agent.owes_frame) || agent.channel.has_news() {
                let subject = agent_subject(*id);
                let send = |frame: &[u8]| (io.say)(&io.log, [subject.as_bytes(), b"", b"", frame]);
                agent.channel.flush(Kind::Data, io.payload_max, send);
            }
            // Keep an agent listed while it has unprocessed input.
            agent.has_input
        });
    }

    pub(crate) fn check_invariants(&self, sessions: &SessionTable) {
        let Self {
            by_id: own_by_id,
            with_output,
            // No invariants to check.
            review_at: _,
        } = self;
        let addressed = sessions
            .iter()
            .filter_map(|(key, it)| Some((it.address?.0, key)));
        let listed =
            (own_by_id.iter()).flat_map(|(id, it)| it.sessions.iter().map(|key| (*id, *key)));
        assert_eq!(BTreeSet::from_iter(listed), BTreeSet::from_iter(addressed));
        for (id, agent) in own_by_id {
            let has_work = agent.has_input || agent.answer.is_some();
            assert!(
                !has_work || with_output.contains(id),
                "an agent with work gets its turn"
            );
        }
    }
}

pub(crate) fn send_reset(agent: u64, generation: u64, io: &mut Io<'_>) {
    let reset = Channel::new(agent, generation).signal(Kind::Reset);
    (io.say)(&io.log, [agent_subject(agent).as_bytes(), b"", b"", &reset]);
}
