//! The session store's ends of the channels. *Hot path.*

use super::channel::{Channel, Frame, Kind, agent_subject};
use super::claims::Arrival;
use super::lease::CUT_OFF_SILENCE_MIN;
use super::recency::Late;
use super::records::{Briefing, Content, News, Record, Request};
use super::{Io, Key, SessionStore};
use std::collections::BTreeSet;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_jetstream::stream::Rest;
use trunkline_log::MESSAGE_BYTES_MAX;
use trunkline_protocols::protocol::mqtt::Reason;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

/// An agent counts as lost after this silence. With connections, it sends a frame each second.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(10);
/// An agent with more unread bytes is dropped. It may exceed its credit by one message only.
const UNREAD_BYTES_MAX: u64 = 2 * MESSAGE_BYTES_MAX as u64;

#[derive(Debug)]
pub(super) struct Agent {
    channel: Channel,
    heard_at: Now,
    has_input: bool,
    owes_frame: bool,
    is_welcomed: bool,
    /// The last answer, while equal ones may follow: handle, reason and count.
    answer: Option<(u64, u8, u32)>,
    /// The sessions of its connections.
    pub(super) sessions: BTreeSet<Key>,
    /// The sessions that wait for credit on this channel.
    waiting: BTreeSet<Key>,
}

impl Agent {
    pub(super) fn may_be_cut_off(&self, now: Now) -> bool {
        now.since(self.heard_at) >= CUT_OFF_SILENCE_MIN
    }

    pub(super) fn untaken_bytes(&self) -> u64 {
        self.channel.end() - self.channel.confirmed()
    }

    fn end_answer(&mut self) {
        if let Some((handle, reason, count)) = self.answer.take() {
            self.channel.push(&News::Answer {
                handle,
                reason,
                count,
            });
        }
    }
}

fn send_reset(agent: u64, generation: u64, io: &mut Io<'_>) {
    let reset = Channel::new(agent, generation).signal(Kind::Reset);
    (io.say)(&io.log, [agent_subject(agent).as_bytes(), b"", b"", &reset]);
}

impl SessionStore {
    /// Takes a frame of an agent. [`SessionStore::run`] follows its requests.
    pub fn take(&mut self, bytes: &[u8], io: &mut Io<'_>) {
        let Some(frame) = Frame::read(bytes).filter(|_| self.is_loaded()) else {
            return;
        };
        match frame.kind {
            Kind::Data | Kind::Beat | Kind::Reset => self.take_frame(frame, io),
            Kind::Open | Kind::OpenSpread => {
                if self.admits(&frame, io) {
                    self.take_frame(frame.as_open(), io);
                }
            }
            Kind::Wish => self.take_wish(frame.agent, frame.record().unwrap_or(0), io.time.now),
            Kind::Layout => {}
        }
    }

    /// Takes a frame of a store that gives to this one. [`SessionStore::run`] must follow.
    pub fn take_from_giver(&mut self, bytes: &[u8], io: &mut Io<'_>) {
        if let Some(frame) = Frame::read(bytes)
            && self.is_loaded()
            && self.place.is_receiving()
        {
            self.take_frame(frame, io);
        }
    }

    fn take_frame(&mut self, frame: Frame<'_>, io: &mut Io<'_>) {
        let (id, now) = (frame.agent, io.time.now);
        let known = self.agents.get(&id).map(|agent| agent.channel.generation);
        if frame.kind == Kind::Open && known.is_none_or(|own| own < frame.generation) {
            self.lose_agent(id, io);
            let agent = Agent {
                channel: Channel::new(id, frame.generation),
                heard_at: now,
                has_input: false,
                owes_frame: false,
                is_welcomed: false,
                answer: None,
                sessions: BTreeSet::new(),
                waiting: BTreeSet::new(),
            };
            self.agents.insert(id, agent);
            self.review_at = self.review_at.min(now.after(SILENCE_MAX));
        }
        let is_own = |agent: &&mut Agent| agent.channel.generation == frame.generation;
        if let Some(agent) = self.agents.get_mut(&id).filter(is_own) {
            if agent.channel.receive(&frame) && agent.channel.unread_bytes() <= UNREAD_BYTES_MAX {
                (agent.heard_at, agent.has_input) = (now, true);
                // On a narrow link, the beats are behind the frames of a long record.
                agent.owes_frame |= frame.kind != Kind::Data || frame.is_large();
                // The answer to `Open` has no bytes, so that its loss costs the agent nothing.
                if frame.kind != Kind::Open && !std::mem::replace(&mut agent.is_welcomed, true) {
                    let (store_id, witness) = (self.id, self.leases.witness);
                    agent.channel.push(&Briefing::Welcome { store_id, witness });
                }
                self.speaking.insert(id);
                if !agent.channel.is_congested() {
                    std::mem::take(&mut agent.waiting)
                        .into_iter()
                        .for_each(|key| self.wake(key));
                }
                return;
            }
            self.lose_agent(id, io);
        }
        send_reset(id, frame.generation, io);
    }

    /// Does one slice of the requests that have come.
    pub(super) fn follow_requests(&mut self, io: &mut Io<'_>) -> Rest {
        let ids: Vec<u64> = self.speaking.iter().copied().collect();
        let mut rest = Rest::Idle;
        for id in ids {
            let Some(agent) = self.agents.get_mut(&id).filter(|agent| agent.has_input) else {
                continue;
            };
            let (mut input, slice) = (agent.channel.lend_input(), io.log.slice());
            let mut has_input = true;
            while has_input && !io.log.meter.has_reached(slice) {
                let record = input.next_record();
                has_input = record.is_some();
                let bytes = record.map_or(0, <[u8]>::len);
                io.log.meter.count(price::STORED + bytes / price::COPIED);
                match record.map(|mut bytes| Request::read(&mut bytes)) {
                    Some(Some(request)) => {
                        self.recency.late = Late::of(&request);
                        self.follow(id, request, io);
                        self.recency.late = None;
                    }
                    Some(None) => self.warn("has got a request of a later version".to_owned()),
                    None => {}
                }
            }
            let agent = self.agents.get_mut(&id).expect("no request ends a channel");
            agent.channel.give_back(input);
            agent.has_input = has_input;
            rest = if has_input { Rest::More } else { rest };
        }
        rest
    }

    fn follow(&mut self, agent: u64, request: Request<'_>, io: &mut Io<'_>) {
        let token = match request {
            Request::GiveSession { from, heir } => return self.take_session(from, &heir, io),
            Request::GiveRetained { from, content } => {
                return self.take_retained(from, content, io);
            }
            Request::Given { from } => return self.note_given(from, io),
            _ if !self.place.is_serving() => return,
            Request::Join { claim, join } => {
                return self.claim(agent, claim, Some(&join), Arrival::New, io);
            }
            Request::Retain { content, .. } => return self.store_unanswered(content, io),
            Request::Claim { claim, alone_since } => {
                return match alone_since.0 {
                    0 => self.claim(agent, claim, None, Arrival::New, io),
                    since => self.claim(agent, claim, None, Arrival::Late(since), io),
                };
            }
            Request::Renew { version, asked_at } => {
                return self.renew_lease(agent, version, asked_at, io);
            }
            Request::Leave {
                token,
                id,
                expiry_seconds,
                mut will,
                is_published,
                ..
            } => {
                will.take_if(|will| !self.place.owns(will.content.subject));
                self.decide_will(token, will.map(|_| is_published.0), io);
                if let Some(will) = will.take_if(|_| is_published.0) {
                    self.take_local_will((token, id), will.content, io);
                }
                return self.leave((token, id), expiry_seconds, will, io);
            }
            Request::Inject {
                reply,
                content,
                is_unheard,
                ..
            } => {
                return self.inject(reply, content, is_unheard.0, io);
            }
            Request::Publish { token, .. }
            | Request::Release { token, .. }
            | Request::Subscribe { token, .. }
            | Request::Unsubscribe { token, .. }
            | Request::Received { token, .. }
            | Request::Done { token, .. }
            | Request::Resume { token }
            | Request::Drained { token, .. } => token,
        };
        // Any other connection has been told that it is dismissed.
        let Some(key) = self.held_by(token) else {
            // A later connection with the same client id may have come first, on another channel.
            if let Request::Publish {
                content, made_at, ..
            } = request
                && made_at.0 != 0
                && Envelope::read(content.headers).qos == 0
            {
                self.store_unanswered(content, io);
            }
            return;
        };
        let reason = match request {
            Request::Publish {
                id, content, reply, ..
            } => self.publish(key, id, reply.0, content, io),
            Request::Release { id, .. } => self.free_id(key, id),
            Request::Subscribe {
                subscription,
                wants_retained,
                ..
            } => self.subscribe(key, subscription, wants_retained, io),
            Request::Unsubscribe { group, pattern, .. } => {
                self.unsubscribe(key, group, pattern, io)
            }
            Request::Received { id, .. } => return self.note_received(key, id, io),
            Request::Done { id, .. } => return self.note_done(key, id, io),
            Request::Resume { .. } => return self.resume(key),
            Request::Drained { in_flight_max, .. } if in_flight_max.0 > 0 => {
                self.sessions[key].terms.in_flight_max = in_flight_max.0;
                return self.wake(key);
            }
            _ => return self.note_drained(key),
        };
        self.answer(key, reason);
    }

    /// Stores a retained message of QoS 0 for which no connection awaits an answer.
    fn store_unanswered(&mut self, content: Content<'_>, io: &mut Io<'_>) {
        if self.store(content, io) == Reason::SUCCESS {
            self.tell_peers(content, io);
        }
    }

    #[inline]
    pub(super) fn answer(&mut self, key: Key, Reason(reason): Reason) {
        let Some((id, handle)) = self.sessions[key].address else {
            return;
        };
        if self.leases.keeps_back(key, Reason(reason)) {
            return;
        }
        let agent = self
            .agents
            .get_mut(&id)
            .expect("an address ends with its agent");
        match &mut agent.answer {
            Some(last) if (last.0, last.1) == (handle, reason) => last.2 += 1,
            _ => {
                agent.end_answer();
                agent.answer = Some((handle, reason, 1));
                self.speaking.insert(id);
            }
        }
    }

    /// Tells the connection that holds a session, given its handle.
    #[inline]
    pub(super) fn tell<'a>(&mut self, key: Key, news: impl FnOnce(u64) -> News<'a>) {
        if let Some((agent, handle)) = self.sessions[key].address {
            self.tell_agent(agent, &news(handle));
        }
    }

    #[inline]
    pub(super) fn tell_agent<'a>(&mut self, id: u64, news: &impl Record<'a>) {
        let agent = self
            .agents
            .get_mut(&id)
            .expect("an address ends with its agent");
        agent.end_answer();
        agent.channel.push(news);
        self.speaking.insert(id);
    }

    /// Whether a delivery can go to a session now. Without credit, it is woken when there is some.
    pub(super) fn has_credit(&mut self, key: Key) -> bool {
        let agent = self.sessions[key]
            .address
            .filter(|_| !self.sessions[key].is_paused && !self.leases.is_waiting(key))
            .and_then(|(id, _)| self.agents.get_mut(&id));
        agent.is_some_and(|agent| {
            let is_congested = agent.channel.is_congested();
            agent.waiting.extend(is_congested.then_some(key));
            !is_congested
        })
    }

    /// Sends the frames of this call.
    pub(super) fn speak(&mut self, io: &mut Io<'_>) {
        let agents = &mut self.agents;
        self.speaking.retain(|id| {
            let Some(agent) = agents.get_mut(id) else {
                return false;
            };
            agent.end_answer();
            if std::mem::take(&mut agent.owes_frame) || agent.channel.has_news() {
                let subject = agent_subject(*id);
                let send = |frame: &[u8]| (io.say)(&io.log, [subject.as_bytes(), b"", b"", frame]);
                agent.channel.flush(Kind::Data, io.payload_max, send);
            }
            agent.has_input
        });
    }

    pub(super) fn review_agents(&mut self, io: &mut Io<'_>) {
        let now = io.time.now;
        if self.review_at > now {
            return;
        }
        let is_silent = |agent: &Agent| now.since(agent.heard_at) >= SILENCE_MAX;
        let silent = self.agents.iter().filter(|(_, agent)| is_silent(agent));
        for id in silent.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.lose_agent(id, io);
        }
        self.leases.forget_ended(now);
        io.log.meter.count(self.agents.len() * price::NODE);
        self.review_at = match self.agents.is_empty() {
            true => Now::NEVER,
            false => now.after(SILENCE_MAX / 4),
        };
    }

    /// Ends all channels, and tells their agents.
    pub(super) fn lose_all_agents(&mut self, io: &mut Io<'_>) {
        while let Some((&id, agent)) = self.agents.first_key_value() {
            send_reset(id, agent.channel.generation, io);
            self.lose_agent(id, io);
        }
    }

    /// Forgets an agent whose channel has ended. Its connections may claim their sessions again.
    fn lose_agent(&mut self, id: u64, io: &mut Io<'_>) {
        self.takeovers.forget_agent(id);
        self.leases.forget_channel(id);
        for key in self
            .agents
            .remove(&id)
            .into_iter()
            .flat_map(|agent| agent.sessions)
        {
            io.log.meter.count(price::LOOK_UP);
            self.sessions[key].address = None;
            self.await_renewal(key, io.time);
        }
    }
}
