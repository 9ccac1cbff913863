//! A host: runs an account's JetStream on one shard, and subscribes and publishes for it in the
//! account. *Hot path* for stream messages.
//!
//! If a reload disables JetStream for the account, the host is suspended: it ends its
//! subscriptions, but keeps its streams. Another reload resumes it where it left off.
//!
//! Invariant: subscriptions are added before messages are sent, so a response never overtakes the
//! effects of its request.

mod frames;
mod receiver;
mod switch;

use super::HostedStream;
use super::part::Part;
use super::port::Port;
use super::setup::COORDINATOR_SHARD;
use crate::message::ShardMessage;
use crate::session::role::Context;
use receiver::{ClientInterest, StreamReceiver};
use std::collections::VecDeque;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::ids::{ConnectionId, ShardId};
use trunkline_base::log::Level;
use trunkline_configuration::model::JetstreamLimits;
use trunkline_jetstream::api::Server;
use trunkline_jetstream::catalog::ClaimStatus;
use trunkline_jetstream::consumer::{Interest, Moment};
use trunkline_jetstream::file_work::{FileCompletion, WalEvent};
use trunkline_jetstream::host::{
    HostMessage, JetStreamAccount, Output, PurgeProgress, RecoveredPart,
};
use trunkline_jetstream::ids::StreamId;
use trunkline_log::tap::{TapChunk, TapError, TapRequest, TappedStream};

/// The streams of one account.
#[derive(Debug)]
pub(super) struct Host {
    jetstream: JetStreamAccount,
    port: Port,
    host_messages: VecDeque<QueuedMessage>,
}

/// A value from another part of JetStream, which must not overtake the NATS messages before it.
#[derive(Debug)]
struct QueuedMessage {
    /// The [`Port::position`] when it arrived.
    position: u64,
    message: HostMessage,
}

impl Host {
    pub(super) fn new(port: Port, jetstream: JetStreamAccount) -> Host {
        Host {
            jetstream,
            port,
            host_messages: VecDeque::new(),
        }
    }

    pub(super) fn id(&self) -> ConnectionId {
        self.port.id
    }

    pub(super) fn streams(&self) -> &JetStreamAccount {
        &self.jetstream
    }

    /// Sets the account's limits and the server's settings, or suspends the host with `None`.
    pub(super) fn configure(
        &mut self,
        config: Option<(JetstreamLimits, &Arc<Server>)>,
        context: &mut Context<'_>,
    ) {
        if let Some((limits, server)) = config {
            self.jetstream.set_limits(limits, server);
            self.port.resume(context);
        } else if !self.port.is_suspended() {
            self.jetstream.forget_owners();
            self.port.suspend(context);
        }
        self.port.intake.fall_behind();
    }

    /// Adopts a stream that was recovered after a restart.
    ///
    /// # Errors
    /// If the stream cannot be used, with the reason.
    pub(super) fn adopt_recovered(
        &mut self,
        recovered: RecoveredPart,
        context: &Context<'_>,
    ) -> Result<ClaimStatus, &'static str> {
        self.port.intake.fall_behind();
        self.jetstream.inherit(recovered, self.time(context))
    }

    /// Queues a host message. It is handled after the NATS messages that preceded it.
    pub(super) fn queue_host_message(&mut self, message: HostMessage, context: &Context<'_>) {
        let position = self.port.position(context);
        self.host_messages
            .push_back(QueuedMessage { position, message });
        self.port.intake.fall_behind();
    }

    /// Starts moving a stream to another shard. Returns whether the move started.
    pub(super) fn move_stream(&mut self, id: StreamId, to: ShardId, context: &Context<'_>) -> bool {
        self.port.intake.fall_behind();
        !self.port.is_suspended() && self.jetstream.move_stream(id, to, self.time(context))
    }

    /// Reports the streams that did work since the last call, each with its cost in steps.
    pub(super) fn drain_work_stats(&mut self, mut report: impl FnMut(HostedStream, u64)) {
        let account = self.port.account;
        self.jetstream
            .drain_work_stats(|id, steps| report(HostedStream { account, id }, steps));
    }

    /// Notifies clients with pending pull requests that the server is shutting down.
    pub(super) fn shut_down(&mut self, context: &mut Context<'_>) {
        if self.port.is_suspended() {
            return;
        }

        let time = self.time(context);
        let mut clients = ClientInterest::new(context.router, self.port.account);
        self.jetstream.shut_down(time, &mut clients);
        self.flush_outputs(context);
        self.port.intake.fall_behind();
    }

    /// Performs the next step of deleting all streams, even while the host is suspended.
    pub(super) fn purge_some(&mut self, context: &mut Context<'_>) -> PurgeProgress {
        self.port.intake.fall_behind();
        let time = self.time(context);
        let mut clients = ClientInterest::new(context.router, self.port.account);
        self.jetstream.purge_step(time, &mut clients)
    }

    pub(super) fn list_for_archive(
        &mut self,
        after: Option<StreamId>,
        out: &mut Vec<TappedStream>,
    ) -> Option<StreamId> {
        self.jetstream.list_for_archive(after, out)
    }

    pub(super) fn handle_tap_request(
        &mut self,
        stream: StreamId,
        request: TapRequest,
        context: &Context<'_>,
    ) -> Result<TapChunk, TapError> {
        self.port.intake.fall_behind();
        self.jetstream
            .handle_tap_request(stream, request, self.time(context))
    }

    /// The current time on the streams' clock.
    fn time(&self, context: &Context<'_>) -> Moment {
        self.jetstream.time(context.status.wall, context.now)
    }

    /// Reads received messages, as far as the budget allows.
    fn read_messages(&mut self, context: &mut Context<'_>) {
        let mut streams = StreamReceiver {
            time: self.time(context),
            jetstream: &mut self.jetstream,
            account: self.port.account,
        };
        if self.port.read(&mut streams, context) {
            self.port.continue_later(context);
        }
    }

    /// Handles the host messages that are due, as far as the budget allows.
    fn read_host_messages(&mut self, context: &mut Context<'_>) {
        while let Some(queued) =
            (self.host_messages).pop_front_if(|queued| self.port.has_read(queued.position))
        {
            let time = self.time(context);
            let mut clients = ClientInterest::new(context.router, self.port.account);
            self.jetstream
                .handle_host_message(queued.message, time, &mut clients);

            let steps = cost::STREAM_REQUEST + self.jetstream.take_steps();
            context.router.charge(steps);
            if context.router.is_spent() {
                return self.port.continue_later(context);
            }
        }
    }

    /// Runs the streams, as far as the budget and the lanes allow.
    fn run_streams(&mut self, time: Moment, context: &mut Context<'_>) {
        loop {
            context.router.charge(cost::LOOKUP);
            let mut clients = ClientInterest::new(context.router, self.port.account);
            self.jetstream.run(time, &mut clients);
            self.flush_outputs(context);
            context.router.charge(self.jetstream.take_steps());

            if self.jetstream.poll_timeout() > context.now {
                return;
            }
            if context.router.is_spent() || context.router.lanes.is_congested() {
                return self.port.continue_later(context);
            }
        }
    }

    /// Applies subscription changes, and then sends the streams' outgoing messages.
    fn flush_outputs(&mut self, context: &mut Context<'_>) {
        self.announce_replica_placement(context);
        let port = &mut self.port;
        let mut messages = self
            .jetstream
            .poll_outputs(|output| apply_output(output, port, context));

        // Sending the requests for leaders may produce more outputs.
        let has_more = messages.send_leader_requests(|subject, payload| {
            let has_leader = ClientInterest::new(context.router, port.account)
                .has_system_receiver(subject.as_bytes());
            if has_leader {
                port.publish_in_system(subject, payload, context);
            }
            has_leader
        });
        if has_more {
            messages = self
                .jetstream
                .poll_outputs(|output| apply_output(output, port, context));
        }

        messages.drain(&mut port.outlet(context));
        self.send_frames(context);
    }

    fn submit_wal_requests(&mut self, context: &mut Context<'_>) {
        let id = self.port.id;
        self.jetstream
            .take_wal_requests(|request| context.requests.wal.push((id, request)));
    }
}

impl Part for Host {
    fn port(&mut self) -> &mut Port {
        &mut self.port
    }

    fn read_sink(&mut self, context: &mut Context<'_>) {
        self.read_messages(context);
        self.port.intake.fall_behind();
    }

    fn run(&mut self, context: &mut Context<'_>) {
        if self.port.is_suspended() {
            // Even while suspended, apply the outputs, so that an account purge continues.
            self.jetstream
                .poll_shard_outputs(|output| apply_output(output, &mut self.port, context));
            self.jetstream.shrink_if_empty();
            return self.submit_wal_requests(context);
        }

        let time = self.time(context);
        self.run_streams(time, context);
        self.submit_wal_requests(context);

        let watches = &mut context.router.interest.watches;
        watches.set_urgent(self.port.id.slot, self.jetstream.awaits_subscriber());

        let streams = StreamReceiver {
            jetstream: &mut self.jetstream,
            account: self.port.account,
            time,
        };
        let throttles_due_at = self.port.update_throttles(&streams, context);

        // Waking too early is harmless, whereas a new timer per message would be costly.
        let wake_at = throttles_due_at.min(self.jetstream.poll_timeout());
        if self.port.intake.is_open() && wake_at < self.port.wake_at {
            self.port.set_timer(wake_at, context);
        }
    }

    fn catch_up(&mut self, context: &mut Context<'_>) {
        self.read_messages(context);
        self.read_host_messages(context);
        self.run(context);
    }

    fn handle_interest_change(&mut self, patterns: &[u64]) {
        self.jetstream.recheck_push_interest(patterns);
        self.port.intake.fall_behind();
    }

    fn handle_file_done(&mut self, done: FileCompletion) {
        self.jetstream
            .handle_file_result(done.log, done.ticket, done.result);
        self.port.intake.fall_behind();
    }

    fn handle_wal_event(&mut self, stream: StreamId, event: WalEvent) {
        self.jetstream.handle_wal_event(stream, event);
        self.port.intake.fall_behind();
    }

    fn stop(&mut self, context: &mut Context<'_>) {
        self.jetstream.stop();
        self.port.intake.fall_behind();
        self.submit_wal_requests(context);
    }
}

/// Executes one output of the account's JetStream.
#[inline]
fn apply_output(output: Output, port: &mut Port, context: &mut Context<'_>) {
    match output {
        Output::Alert(line) => context.log.add(Level::Error, line),
        Output::Warning(line) => {
            let log = &mut *context.log;
            log.add_rate_limited(context.now, Level::Warn, &line, line.clone());
        }
        Output::Debug(line) => context.log.debug(|| line),
        Output::Notice(line) => context.log.add(Level::Info, line),
        Output::Interest(change) => port.change_interest(&change, context),
        Output::Gate(change) => switch::change_gate(change, port, context.router),
        Output::ToShard(to, message) => {
            context.router.charge(cost::OPERATION);
            ShardMessage::Host(message).send(&mut context.router.lanes, to, port.account);
        }
        Output::ToCoordinator(event) => {
            context.router.charge(cost::OPERATION);
            let message = ShardMessage::Coordinator(event);
            context.send_to_shard(COORDINATOR_SHARD, port.account, message);
        }
        Output::SystemMessage(subject, payload) => {
            port.publish_in_system(&subject, &payload, context);
        }
        Output::Outbound(message) => port.send_outbound(&message, context),
    }
}
