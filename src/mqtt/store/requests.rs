//! Receives frames from agents (each shard's proxy for its MQTT clients), and dispatches each
//! request to its handler. *Hot path.*

use super::SessionStore;
use crate::agents::send_reset;
use crate::call_context::Io;
use crate::connections::Arrival;
use crate::delivery::acks::{handle_pubrec, note_done};
use crate::publish::{inject, publish, store_unanswered};
use crate::retained::Late;
use crate::spreading::transfer_receiver::{finish_transfer, take_retained, take_session};
use crate::store_protocol::channel::{Frame, Kind};
use crate::store_protocol::records::{AgentUpdate, Record, Request};
use trunkline_base::budget::price;
use trunkline_jetstream::stream::Rest;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

impl SessionStore {
    /// Receives a frame from an agent. Its requests are handled by [`SessionStore::run`].
    pub fn take(&mut self, bytes: &[u8], io: &mut Io<'_>) {
        let Some(frame) = Frame::read(bytes).filter(|_| self.is_loaded()) else {
            return;
        };
        match frame.kind {
            Kind::Data | Kind::Beat | Kind::Reset => self.handle_frame(frame, io),
            Kind::Open | Kind::OpenSpread => {
                if self.spreading.admits(&mut self.core, &frame, io) {
                    self.handle_frame(frame.as_open(), io);
                }
            }
            Kind::Wish => self.spreading.handle_spread_request(
                &self.core,
                frame.agent,
                frame.record().unwrap_or(0),
                io.time.now,
            ),
            Kind::Layout => {}
        }
    }

    /// Receives a frame from a store that transfers to this one. [`SessionStore::run`] must be
    /// called afterwards.
    pub fn take_transfer(&mut self, bytes: &[u8], io: &mut Io<'_>) {
        if let Some(frame) = Frame::read(bytes)
            && self.is_loaded()
            && self.core.partition.is_receiving()
        {
            self.handle_frame(frame, io);
        }
    }

    /// Passes a frame to its agent's channel. Replies with a reset if the channel is unknown or
    /// broken.
    fn handle_frame(&mut self, frame: Frame<'_>, io: &mut Io<'_>) {
        let id = frame.agent;
        let now = io.time.now;
        let known = self.core.agents.generation_of(id);
        if frame.kind == Kind::Open && known.is_none_or(|own| own < frame.generation) {
            self.connections.lose_agent(&mut self.core, id, io);
            self.core.agents.open(id, frame.generation, now);
        }
        if self.core.agents.generation_of(id) == Some(frame.generation) {
            let store_id = self.core.partition.id;
            let witness = self.core.leases.witness;
            let welcome = AgentUpdate::Welcome { store_id, witness };
            match self.core.agents.receive(&frame, &welcome, now) {
                Some(with_credit) => {
                    return with_credit
                        .into_iter()
                        .for_each(|key| self.core.sessions.wake(key));
                }
                None => self.connections.lose_agent(&mut self.core, id, io),
            }
        }
        send_reset(id, frame.generation, io);
    }

    /// Handles pending requests, up to one slice (a bounded amount of work) per agent.
    pub(super) fn process_requests(&mut self, io: &mut Io<'_>) -> Rest {
        let ids: Vec<u64> = self.core.agents.with_output.iter().copied().collect();
        let mut rest = Rest::Idle;
        for id in ids {
            let Some(agent) = self
                .core
                .agents
                .by_id
                .get_mut(&id)
                .filter(|agent| agent.has_input)
            else {
                continue;
            };
            let mut input = agent.channel.lend_input();
            let slice = io.log.slice();
            let mut has_input = true;
            while has_input && !io.log.meter.has_reached(slice) {
                let record = input.next_record();
                has_input = record.is_some();
                let bytes = record.map_or(0, <[u8]>::len);
                io.log.meter.count(price::STORED + bytes / price::COPIED);
                // `Some(None)` is a record that cannot be parsed, and `None` is the end of the
                // input.
                match record.map(|mut bytes| Request::read(&mut bytes)) {
                    Some(Some(request)) => {
                        self.core.retained.late = Late::of(&request);
                        self.follow(id, request, io);
                        self.core.retained.late = None;
                    }
                    Some(None) => self
                        .core
                        .output
                        .warn("received a request of a newer version".to_owned()),
                    None => {}
                }
            }
            let agent = self
                .core
                .agents
                .by_id
                .get_mut(&id)
                .expect("no request ends a channel");
            agent.channel.give_back(input);
            agent.has_input = has_input;
            rest = if has_input { Rest::More } else { rest };
        }
        rest
    }

    fn follow(&mut self, agent: u64, request: Request<'_>, io: &mut Io<'_>) {
        let token = match request {
            Request::GiveSession { from, transferred } => {
                return take_session(
                    &mut self.core,
                    &mut self.connections.subscriptions,
                    from,
                    &transferred,
                    io,
                );
            }
            Request::GiveRetained { from, content } => {
                return take_retained(&mut self.core, from, content, io);
            }
            Request::Given { from } => return finish_transfer(&mut self.core, from, io),
            Request::PassBarrier {} => return self.core.leases.barriers.pass(agent),
            _ if !self.core.partition.is_serving() => return,
            Request::Join { claim, join } => {
                return self.connections.claim(
                    &mut self.core,
                    agent,
                    claim,
                    Some(&join),
                    Arrival::New,
                    io,
                );
            }
            Request::Retain { content, .. } => {
                return store_unanswered(&mut self.core, content, io);
            }
            Request::Claim { claim, alone_since } => {
                return match alone_since.0 {
                    0 => {
                        self.connections
                            .claim(&mut self.core, agent, claim, None, Arrival::New, io)
                    }
                    since => self.connections.claim(
                        &mut self.core,
                        agent,
                        claim,
                        None,
                        Arrival::Late(since),
                        io,
                    ),
                };
            }
            Request::Renew { version, asked_at } => {
                return self.core.leases.renew(
                    &mut self.core.agents,
                    &self.core.partition,
                    agent,
                    version,
                    asked_at,
                    io,
                );
            }
            Request::Leave {
                token,
                id,
                expiry_seconds,
                mut will,
                is_published,
                ..
            } => {
                will.take_if(|will| !self.core.partition.owns(will.content.subject));
                self.connections.wills.decide_will(
                    &mut self.core,
                    token,
                    will.map(|_| is_published.0),
                    io,
                );
                if let Some(will) = will.take_if(|_| is_published.0) {
                    self.connections.wills.take_local_will(
                        &mut self.core,
                        token,
                        id,
                        will.content,
                        io,
                    );
                }
                return self
                    .connections
                    .leave(&mut self.core, token, id, expiry_seconds, will, io);
            }
            Request::Inject {
                reply,
                content,
                is_unheard,
                ..
            } => {
                return inject(&mut self.core, reply, content, is_unheard.0, io);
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
        // A connection that does not own its session has already been dismissed.
        let Some(key) = self.core.sessions.held_by(token) else {
            // A later connection with the same client id may have overtaken this one on another
            // channel.
            if let Request::Publish {
                content, made_at, ..
            } = request
                && made_at.0 != 0
                && Envelope::read(content.headers).qos == 0
            {
                store_unanswered(&mut self.core, content, io);
            }
            return;
        };
        let reason = match request {
            Request::Publish {
                id, content, reply, ..
            } => publish(&mut self.core, key, id, reply.0, content, io),
            Request::Release { id, .. } => self.core.sessions.free_id(key, id),
            Request::Subscribe {
                subscription,
                wants_retained,
                ..
            } => self.connections.subscriptions.subscribe(
                &mut self.core,
                key,
                subscription,
                wants_retained,
                io,
            ),
            Request::Unsubscribe { group, pattern, .. } => self
                .connections
                .subscriptions
                .unsubscribe(&mut self.core, key, group, pattern, io),
            Request::Received { id, .. } => return handle_pubrec(&mut self.core, key, id, io),
            Request::Done { id, .. } => return note_done(&mut self.core, key, id, io),
            Request::Resume { .. } => return self.core.sessions.resume(key),
            Request::Drained { in_flight_max, .. } if in_flight_max.0 > 0 => {
                self.core.sessions[key].terms.in_flight_max = in_flight_max.0;
                return self.core.sessions.wake(key);
            }
            _ => return self.core.sessions.note_drained(key),
        };
        self.core.answer(key, reason);
    }
}
