//! Receives frames from agents (each shard's proxy for its MQTT clients), and dispatches each
//! request to its handler. *Hot path.*

use super::SessionStore;
use crate::agents::send_reset;
use crate::call_context::Io;
use crate::connections::Arrival;
use crate::delivery::acks::{complete_delivery, handle_pubrec};
use crate::publish::{inject, publish, store_without_ack};
use crate::retained::LateRequest;
use crate::spreading::transfer_receiver::{finish_transfer, receive_retained, receive_session};
use crate::store_protocol::channel::{Frame, FrameKind};
use crate::store_protocol::records::{AgentUpdate, Record, Request};
use trunkline_base::budget::cost;
use trunkline_jetstream::stream::SliceStatus;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

impl SessionStore {
    /// Receives a frame from an agent. Its requests are handled by [`SessionStore::run`].
    pub fn handle_agent_frame(&mut self, bytes: &[u8], io: &mut Io<'_>) {
        let Some(frame) = Frame::read(bytes).filter(|_| self.is_loaded()) else {
            return;
        };
        match frame.kind {
            FrameKind::Data | FrameKind::Heartbeat | FrameKind::Reset => {
                self.handle_frame(frame, io)
            }
            FrameKind::Open | FrameKind::OpenSpread => {
                if self.spreading.admits_agent(&mut self.core, &frame, io) {
                    self.handle_frame(frame.as_open(), io);
                }
            }
            FrameKind::SpreadRequest => self.spreading.handle_spread_request(
                &self.core,
                frame.agent,
                frame.record().unwrap_or(0),
                io.time.now,
            ),
            FrameKind::Layout => {}
        }
    }

    /// Receives a frame from a store that transfers to this one. [`SessionStore::run`] must be
    /// called afterwards.
    pub fn handle_transfer_frame(&mut self, bytes: &[u8], io: &mut Io<'_>) {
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
        let agent_id = frame.agent;
        let now = io.time.now;
        let generation = self.core.agents.generation_of(agent_id);
        if frame.kind == FrameKind::Open
            && generation.is_none_or(|current| current < frame.generation)
        {
            self.connections.drop_agent(&mut self.core, agent_id, io);
            self.core.agents.open(agent_id, frame.generation, now);
        }
        if self.core.agents.generation_of(agent_id) == Some(frame.generation) {
            let store_id = self.core.partition.id;
            let run_id = self.core.leases.run_id;
            let welcome = AgentUpdate::Welcome { store_id, run_id };
            match self.core.agents.receive(&frame, &welcome, now) {
                Some(sessions_with_credit) => {
                    return sessions_with_credit
                        .into_iter()
                        .for_each(|key| self.core.sessions.wake(key));
                }
                None => self.connections.drop_agent(&mut self.core, agent_id, io),
            }
        }
        send_reset(agent_id, frame.generation, io);
    }

    /// Handles pending requests, up to one slice (a bounded amount of work) per agent.
    pub(super) fn process_requests(&mut self, io: &mut Io<'_>) -> SliceStatus {
        let agent_ids: Vec<u64> = self.core.agents.with_output.iter().copied().collect();
        let mut status = SliceStatus::Idle;
        for agent_id in agent_ids {
            let Some(agent) = self
                .core
                .agents
                .by_id
                .get_mut(&agent_id)
                .filter(|agent| agent.has_input)
            else {
                continue;
            };
            let mut input = agent.channel.take_input();
            let slice_end = io.log.slice_end();
            let mut has_input = true;
            while has_input && !io.log.meter.has_reached(slice_end) {
                let record = input.next_record();
                has_input = record.is_some();
                let bytes = record.map_or(0, <[u8]>::len);
                io.log
                    .meter
                    .count(cost::STORE_MESSAGE + bytes / cost::COPIED_BYTES_PER_STEP);
                // `Some(None)` is a record that cannot be parsed, and `None` is the end of the
                // input.
                match record.map(|mut bytes| Request::read(&mut bytes)) {
                    Some(Some(request)) => {
                        self.core.retained.late = LateRequest::from_request(&request);
                        self.handle_request(agent_id, request, io);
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
                .get_mut(&agent_id)
                .expect("no request ends a channel");
            agent.channel.restore_input(input);
            agent.has_input = has_input;
            status = if has_input { SliceStatus::More } else { status };
        }
        status
    }

    fn handle_request(&mut self, agent: u64, request: Request<'_>, io: &mut Io<'_>) {
        let token = match request {
            Request::TransferSession { from, transferred } => {
                return receive_session(
                    &mut self.core,
                    &mut self.connections.subscriptions,
                    from,
                    &transferred,
                    io,
                );
            }
            Request::TransferRetained { from, content } => {
                return receive_retained(&mut self.core, from, content, io);
            }
            Request::Given { from } => return finish_transfer(&mut self.core, from, io),
            Request::PassBarrier {} => return self.core.leases.barriers.handle_pass(agent),
            _ if !self.core.partition.is_serving() => return,
            Request::Join { claim, join } => {
                return self.connections.handle_claim(
                    &mut self.core,
                    agent,
                    claim,
                    Some(&join),
                    Arrival::New,
                    io,
                );
            }
            Request::Retain { content, .. } => {
                return store_without_ack(&mut self.core, content, io);
            }
            Request::Claim {
                claim,
                partitioned_since,
            } => {
                return match partitioned_since.0 {
                    0 => self.connections.handle_claim(
                        &mut self.core,
                        agent,
                        claim,
                        None,
                        Arrival::New,
                        io,
                    ),
                    since => self.connections.handle_claim(
                        &mut self.core,
                        agent,
                        claim,
                        None,
                        Arrival::Late(since),
                        io,
                    ),
                };
            }
            Request::Renew {
                version,
                requested_at,
            } => {
                return self.core.leases.renew(
                    &mut self.core.agents,
                    &self.core.partition,
                    agent,
                    version,
                    requested_at,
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
                self.connections.wills.settle_will(
                    &mut self.core,
                    token,
                    will.map(|_| is_published.0),
                    io,
                );
                if let Some(will) = will.take_if(|_| is_published.0) {
                    self.connections.wills.handle_local_will(
                        &mut self.core,
                        token,
                        id,
                        will.content,
                        io,
                    );
                }
                return self.connections.handle_leave(
                    &mut self.core,
                    token,
                    id,
                    expiry_seconds,
                    will,
                    io,
                );
            }
            Request::Inject {
                reply,
                content,
                has_no_subscribers,
                ..
            } => {
                return inject(&mut self.core, reply, content, has_no_subscribers.0, io);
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
        let Some(key) = self.core.sessions.find_by_token(token) else {
            // A later connection with the same client id may have overtaken this one on another
            // channel.
            if let Request::Publish {
                content,
                requested_at,
                ..
            } = request
                && requested_at.0 != 0
                && Envelope::read(content.headers).qos == 0
            {
                store_without_ack(&mut self.core, content, io);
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
            Request::Done { id, .. } => return complete_delivery(&mut self.core, key, id, io),
            Request::Resume { .. } => return self.core.sessions.resume(key),
            Request::Drained { in_flight_max, .. } if in_flight_max.0 > 0 => {
                self.core.sessions[key].settings.in_flight_max = in_flight_max.0;
                return self.core.sessions.wake(key);
            }
            _ => return self.core.sessions.handle_drained(key),
        };
        self.core.respond(key, reason);
    }
}
