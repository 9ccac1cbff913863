//! Receives frames from agents (each shard's proxy for its MQTT clients), and dispatches each
//! request to its handler. *Hot path.*

use super::SessionStore;
use crate::agents::send_reset;
use crate::call_context::Io;
use crate::connections::Arrival;
use crate::delivery::acks::{complete_delivery, handle_pubrec};
use crate::publish::{inject, publish, store_and_copy};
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
        if !self.is_loaded() {
            return;
        }
        let Some(frame) = Frame::read(bytes) else {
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
                    for key in sessions_with_credit {
                        self.core.sessions.wake(key);
                    }
                    return;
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
            let agent = self.core.agents.by_id.get_mut(&agent_id);
            let Some(agent) = agent.filter(|agent| agent.has_input) else {
                continue;
            };

            let mut input = agent.channel.take_input();
            let slice_end = io.log.slice_end();
            let mut has_input = true;
            while has_input && !io.log.meter.has_reached(slice_end) {
                let record = input.next_record();
                has_input = record.is_some();
                let bytes = record.map_or(0, <[u8]>::len);
                io.count_with_copy(cost::STORE_MESSAGE, bytes);
                if let Some(record) = record {
                    self.handle_record(agent_id, record, io);
                }
            }

            // No request ends a channel.
            let agent = self.core.agents.agent_mut(agent_id);
            agent.channel.restore_input(input);
            agent.has_input = has_input;
            if has_input {
                status = SliceStatus::More;
            }
        }
        status
    }

    #[inline]
    fn handle_record(&mut self, agent: u64, mut record: &[u8], io: &mut Io<'_>) {
        let Some(request) = Request::read(&mut record) else {
            let text = "received a request of a newer version";
            return self.core.output.warn(text);
        };

        self.core.retained.late = LateRequest::from_request(&request);
        self.handle_request(agent, request, io);
        self.core.retained.late = None;
    }

    fn handle_request(&mut self, agent: u64, request: Request<'_>, io: &mut Io<'_>) {
        let core = &mut self.core;
        let subscriptions = &mut self.connections.subscriptions;
        match request {
            Request::TransferSession { from, transferred } => {
                receive_session(core, subscriptions, from, &transferred, io)
            }
            Request::TransferRetained { from, content } => {
                receive_retained(core, from, content, io)
            }
            Request::Given { from } => finish_transfer(core, from, io),
            Request::PassBarrier {} => core.leases.barriers.handle_pass(agent),
            _ => self.handle_serving_request(agent, request, io),
        }
    }

    /// Handles a request that only a serving store accepts.
    #[inline]
    fn handle_serving_request(&mut self, agent: u64, request: Request<'_>, io: &mut Io<'_>) {
        let core = &mut self.core;
        let connections = &mut self.connections;
        if !core.partition.is_serving() {
            return;
        }

        match request {
            Request::Join { claim, join } => {
                connections.handle_claim(core, agent, claim, Some(&join), Arrival::New, io)
            }
            Request::Retain { content, .. } => _ = store_and_copy(core, content, io),
            Request::Claim {
                claim,
                partitioned_since,
            } => {
                let arrival = match partitioned_since.0 {
                    0 => Arrival::New,
                    since => Arrival::Late(since),
                };
                connections.handle_claim(core, agent, claim, None, arrival, io);
            }
            Request::Renew {
                version,
                requested_at,
            } => {
                let agents = &mut core.agents;
                core.leases
                    .renew(agents, &core.partition, agent, version, requested_at, io);
            }
            Request::Leave {
                token,
                id,
                expiry_seconds,
                mut will,
                is_published,
                ..
            } => {
                let wills = &mut connections.wills;
                will.take_if(|will| !core.partition.owns(will.content.subject));
                wills.settle_will(core, token, will.map(|_| is_published.0), io);
                if is_published.0
                    && let Some(will) = will.take()
                {
                    wills.handle_local_will(core, token, id, will.content, io);
                }
                connections.handle_leave(core, token, id, expiry_seconds, will, io);
            }
            Request::Inject {
                reply,
                content,
                has_no_subscribers,
                ..
            } => inject(core, reply, content, has_no_subscribers.0, io),
            Request::Publish { token, .. }
            | Request::Release { token, .. }
            | Request::Subscribe { token, .. }
            | Request::Unsubscribe { token, .. }
            | Request::Received { token, .. }
            | Request::Done { token, .. }
            | Request::Resume { token }
            | Request::Drained { token, .. } => self.handle_session_request(token, request, io),
            Request::TransferSession { .. }
            | Request::TransferRetained { .. }
            | Request::Given { .. }
            | Request::PassBarrier {} => unreachable!("`handle_request` handles these itself"),
        }
    }

    /// Handles a request that acts on the session of the connection `token`.
    #[inline]
    fn handle_session_request(&mut self, token: u64, request: Request<'_>, io: &mut Io<'_>) {
        let core = &mut self.core;
        let subscriptions = &mut self.connections.subscriptions;

        // A connection that does not own its session has already been dismissed.
        let Some(key) = core.sessions.find_by_token(token) else {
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
                store_and_copy(core, content, io);
            }
            return;
        };

        let reason = match request {
            Request::Publish {
                id, content, reply, ..
            } => publish(core, key, id, reply.0, content, io),
            Request::Release { id, .. } => core.sessions.free_id(key, id),
            Request::Subscribe {
                subscription,
                wants_retained,
                ..
            } => subscriptions.subscribe(core, key, subscription, wants_retained, io),
            Request::Unsubscribe { group, pattern, .. } => {
                subscriptions.unsubscribe(core, key, group, pattern, io)
            }

            // The requests below get no response.
            Request::Received { id, .. } => return handle_pubrec(core, key, id, io),
            Request::Done { id, .. } => return complete_delivery(core, key, id, io),
            Request::Resume { .. } => return core.sessions.resume(key),
            Request::Drained { in_flight_max, .. } if in_flight_max.0 > 0 => {
                core.sessions[key].settings.in_flight_max = in_flight_max.0;
                return core.sessions.wake(key);
            }
            Request::Drained { .. } => return core.sessions.handle_drained(key),
            _ => unreachable!("`handle_serving_request` passes only the requests above"),
        };
        core.respond(key, reason);
    }
}
