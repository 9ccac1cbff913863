//! Runs an account's JetStream on one shard as a session, which subscribes and publishes in the
//! account like a client. *Hot path* for stream messages.
//!
//! It has a port (an in-memory queue with subscriptions) instead of a socket. The shard notifies it
//! of new messages ([`Role::handle_sink_ready`]), and resumes it like any session that is behind
//! ([`Role::resume`]).
//!
//! It is not a client: it has no limits, no pings and no row in the monitor, and lame duck mode
//! does not close it. A slow receiver of its messages pauses it, like any publisher.
//!
//! If a reload disables JetStream for the account, the session is suspended: it ends its
//! subscriptions, but keeps its streams. Another reload resumes it where it left off.
//!
//! Invariant: subscriptions are added before messages are sent, so a response never overtakes the
//! effects of its request.

mod frames;
mod switch;

use super::failures;
use crate::message::ShardMessage;
use crate::session::close::CloseReason;
use crate::session::endpoint::Endpoint;
use crate::session::intake::Intake;
use crate::session::placement::COORDINATOR_SHARD;
use crate::session::port::{
    Arrival, Port, Receiver, SinkRun, is_for_session_stores, is_jetstream_control_subject,
};
use crate::session::role::{CloseInfo, Context, FileCompletion, Handled, Role};
use crate::session::settings::Settings;
use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, ShardId, Slot};
use trunkline_base::log::Level;
use trunkline_base::peer_address::PeerAddress;
use trunkline_base::subject::relayed;
use trunkline_configuration::model::JetstreamLimits;
use trunkline_jetstream::api::Server;
use trunkline_jetstream::catalog::ClaimStatus;
use trunkline_jetstream::consumer::{Interest, Moment};
use trunkline_jetstream::file_work::WalEvent;
use trunkline_jetstream::host::{
    HostMessage, JetStreamAccount, Output, PurgeProgress, RecoveredPart,
};
use trunkline_jetstream::ids::StreamId;
use trunkline_jetstream::interest::InterestId;
use trunkline_log::tap::{TapChunk, TapError, TapRequest, TappedStream};
use trunkline_protocols::events::client_info::ClientInfo;
use trunkline_routing::interest::{Scope, SubscriptionId};
use trunkline_routing::router::{Origin, Router};
use trunkline_routing::services::Services;

/// No external connection has this number.
pub(super) const INTERNAL_CLIENT_NUMBER: ClientNumber = ClientNumber(0);
pub(super) const UNSPECIFIED_ADDRESS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The streams of one account.
#[derive(Debug)]
pub struct JetStreamSession {
    endpoint: Endpoint,
    account: AccountId,
    jetstream: JetStreamAccount,
    port: Port,
    intake: Intake,
    /// Host messages (internal values that the parts of JetStream send each other) from other
    /// shards. Each has the number of NATS messages that the port had received before it.
    host_messages: VecDeque<(u64, HostMessage)>,
    /// The deadline that was reported to the shard.
    wake_at: MonoTime,
}

/// The account's streams as the port's receiver, with a fixed current time.
struct StreamReceiver<'a> {
    jetstream: &'a mut JetStreamAccount,
    account: AccountId,
    time: Moment,
}

impl Receiver for StreamReceiver<'_> {
    #[inline]
    fn handle_message(&mut self, arrival: &Arrival<'_>, context: &mut Context<'_>) {
        let jetstream = &mut *self.jetstream;
        let id = arrival.id;
        let message = &arrival.message;
        let mut clients = ClientInterest {
            router: context.router,
            account: self.account,
            ingesting: Some((arrival, context.services)),
        };
        let mut trace_step = None;
        // `is_rejected` means that the queue was full, and the payload was discarded.
        match (arrival.trace, arrival.is_rejected) {
            // A message sent by a stream may be stored, but not executed as a request, because no
            // permission was checked for its subject. A response on its way to the frontend is
            // no request.
            _ if arrival.sender.origin() == Origin::Stream
                && !jetstream.is_for_messages(id)
                && relayed::parse(message.subject.as_bytes()).is_none() =>
            {
                clients.router.counters.dropped_no_interest += 1;
                let mut failure = failures::misaddressed(message.subject.as_bytes());
                // Expected, since other subscribers still get the message.
                failure.reason = failure.reason.expected_if(true);
                context.requests.failures.add(failure, context.now);
            }
            (None, false) => jetstream.handle_message(id, message, self.time, &mut clients),
            (Some(ticket), false) => {
                trace_step = jetstream.handle_traced(
                    id,
                    message,
                    ticket.is_trace_only(),
                    self.time,
                    &mut clients,
                );
            }
            (Some(ticket), true) if ticket.is_trace_only() => {}
            (_, true) => jetstream.reject_busy(id, message),
        }
        context.router.charge(jetstream.take_steps());
        if let Some(ticket) = arrival.trace {
            context
                .traces
                .report_stream(ticket, trace_step, context.router);
        }
    }

    #[inline]
    fn handle_run<'a>(
        &mut self,
        first: &Arrival<'a>,
        rest: &mut SinkRun<'a>,
        context: &mut Context<'_>,
    ) {
        if first.sender.origin() == Origin::Stream && !self.jetstream.is_for_messages(first.id) {
            return self.handle_message(first, context);
        }
        let mut clients = ClientInterest {
            router: context.router,
            account: self.account,
            ingesting: Some((first, context.services)),
        };
        self.jetstream
            .handle_batch(first.id, &first.message, rest, self.time, &mut clients);
        context.router.charge(self.jetstream.take_steps());
    }

    #[inline]
    fn waiting_bytes(&self, id: InterestId) -> u64 {
        self.jetstream.queued_bytes(id)
    }

    fn weight(&self, id: InterestId) -> u64 {
        self.jetstream.weight(id)
    }
}

/// The consumers' view of the account's clients.
struct ClientInterest<'a> {
    router: &'a mut Router,
    account: AccountId,
    /// The message being ingested, and the services that may describe its publisher.
    ingesting: Option<(&'a Arrival<'a>, &'a Services)>,
}

impl ClientInterest<'_> {
    fn new(router: &mut Router, account: AccountId) -> ClientInterest<'_> {
        ClientInterest {
            router,
            account,
            ingesting: None,
        }
    }
}

impl Interest for ClientInterest<'_> {
    fn requester(&self) -> Option<ClientInfo> {
        let (arrival, services) = self.ingesting.filter(|(current, _)| !current.is_imported)?;
        let requester = services.requester(self.account, arrival.sender);
        Some(requester.cloned().unwrap_or_default())
    }

    fn is_publisher_paced(&self) -> bool {
        self.ingesting
            .is_some_and(|(arrival, _)| arrival.is_publisher_throttleable)
    }

    fn exists(&mut self, subject: &[u8]) -> bool {
        self.router
            .charge(cost::NODE + subject.len() / cost::SUBJECT_BYTES);
        self.router.has_interest(self.account, subject)
    }

    fn has_other_recipient(&mut self, subject: &[u8]) -> bool {
        self.router
            .interest
            .has_wide_interest(Scope::published(self.account), subject)
    }

    fn exists_in_system(&mut self, subject: &[u8]) -> bool {
        let system = self.router.interest.accounts().system();
        self.router.has_interest(system, subject)
    }

    fn has_system_receiver(&mut self, subject: &[u8]) -> bool {
        let system = self.router.interest.accounts().system();
        self.router.interest.has_subscription(system, subject, true)
    }

    fn has_receiver(&mut self, subject: &[u8], group: &[u8]) -> bool {
        let scope = Scope::published(self.account);
        !is_jetstream_control_subject(subject)
            && !is_for_session_stores(subject)
            && self
                .router
                .interest
                .has_subscription(self.account, subject, group.is_empty())
            && (group.is_empty()
                || self
                    .router
                    .interest
                    .has_group_interest(scope, subject, group))
    }
}

impl JetStreamSession {
    /// Creates the session in `account`, whose outbox must be open. It starts with its first
    /// [`Role::resume`].
    pub(super) fn new(
        id: ConnectionId,
        account: AccountId,
        jetstream: JetStreamAccount,
        context: &mut Context<'_>,
    ) -> JetStreamSession {
        let mut intake = Intake::default();
        intake.fall_behind();
        JetStreamSession {
            endpoint: Endpoint::new(
                id,
                INTERNAL_CLIENT_NUMBER,
                PeerAddress::Network(UNSPECIFIED_ADDRESS),
                context.now,
            ),
            account,
            jetstream,
            port: Port::open(id, account, context),
            intake,
            host_messages: VecDeque::new(),
            wake_at: MonoTime::NEVER,
        }
    }

    /// Adopts a stream that was recovered after a restart.
    ///
    /// # Errors
    /// If the stream cannot be used, with the reason.
    pub fn adopt_recovered(
        &mut self,
        recovered: RecoveredPart,
        context: &Context<'_>,
    ) -> Result<ClaimStatus, &'static str> {
        self.intake.fall_behind();
        self.jetstream.inherit(recovered, self.time(context))
    }

    /// Queues a host message from another shard. It is handled after the NATS messages that
    /// preceded it.
    pub fn queue_host_message(&mut self, message: HostMessage, context: &Context<'_>) {
        self.host_messages
            .push_back((self.port.position(context), message));
        self.intake.fall_behind();
    }

    /// Handles the host messages that are due, as far as the budget allows.
    fn read_host_messages(&mut self, context: &mut Context<'_>) {
        while let Some((position, _)) = self.host_messages.front()
            && self.port.has_read(*position)
            && let Some((_, message)) = self.host_messages.pop_front()
        {
            let time = self.time(context);
            let mut clients = ClientInterest::new(context.router, self.account);
            self.jetstream
                .handle_host_message(message, time, &mut clients);
            let steps = cost::STREAM_REQUEST + self.jetstream.take_steps();
            context.router.charge(steps);
            if context.router.is_spent() {
                self.intake.fall_behind();
                context.requests.changed.push(self.endpoint.id);
                return;
            }
        }
    }

    /// Starts moving a stream to another shard. Returns whether the move started.
    pub fn move_stream(&mut self, id: StreamId, to: ShardId, context: &Context<'_>) -> bool {
        self.intake.fall_behind();
        !self.port.is_suspended() && self.jetstream.move_stream(id, to, self.time(context))
    }

    /// Reports the streams that did work since the last call, each with its cost in steps.
    pub fn drain_work_stats(&mut self, mut report: impl FnMut(AccountId, StreamId, u64)) {
        let account = self.account;
        self.jetstream
            .drain_work_stats(|id, steps| report(account, id, steps));
    }

    /// The current time on the streams' clock.
    fn time(&self, context: &Context<'_>) -> Moment {
        self.jetstream.time(context.status.wall, context.now)
    }

    pub(crate) fn streams(&self) -> &JetStreamAccount {
        &self.jetstream
    }

    /// Notifies clients with pending pull requests that the server is shutting down.
    pub fn shut_down(&mut self, context: &mut Context<'_>) {
        if !self.port.is_suspended() {
            let time = self.time(context);
            let mut clients = ClientInterest::new(context.router, self.account);
            self.jetstream.shut_down(time, &mut clients);
            self.flush_outputs(context);
            self.intake.fall_behind();
        }
    }

    /// Performs the next step of deleting all streams, even while the session is suspended.
    pub fn purge_some(&mut self, context: &mut Context<'_>) -> PurgeProgress {
        let time = self.time(context);
        let mut clients = ClientInterest::new(context.router, self.account);
        let progress = self.jetstream.purge_step(time, &mut clients);
        self.intake.fall_behind();
        progress
    }

    pub(crate) fn list_for_archive(
        &mut self,
        after: Option<StreamId>,
        out: &mut Vec<TappedStream>,
    ) -> Option<StreamId> {
        self.jetstream.list_for_archive(after, out)
    }

    pub(crate) fn handle_tap_request(
        &mut self,
        stream: StreamId,
        request: TapRequest,
        context: &mut Context<'_>,
    ) -> Result<TapChunk, TapError> {
        self.intake.fall_behind();
        self.jetstream
            .handle_tap_request(stream, request, self.time(context))
    }

    /// Reads received messages, as far as the budget allows.
    fn read_messages(&mut self, context: &mut Context<'_>) {
        let mut streams = StreamReceiver {
            time: self.time(context),
            jetstream: &mut self.jetstream,
            account: self.account,
        };
        if self.port.read(&mut streams, context) {
            self.intake.fall_behind();
            context.requests.changed.push(self.endpoint.id);
        }
    }

    /// Runs the streams, as far as the budget and the queues to other shards allow.
    fn run_streams(&mut self, context: &mut Context<'_>) {
        if self.port.is_suspended() {
            // Even while suspended, apply the outputs, so that an account purge continues.
            let port = &mut self.port;
            let account = self.account;
            let slot = self.endpoint.id.slot;
            self.jetstream
                .poll_shard_outputs(|output| apply_output(output, port, account, slot, context));
            self.jetstream.shrink_if_empty();
            return self.submit_wal_requests(context);
        }
        let time = self.time(context);
        loop {
            context.router.charge(cost::LOOKUP);
            let mut clients = ClientInterest::new(context.router, self.account);
            self.jetstream.run(time, &mut clients);
            self.flush_outputs(context);
            context.router.charge(self.jetstream.take_steps());
            if self.jetstream.poll_timeout() > context.now {
                break;
            }
            if context.router.is_spent() || context.router.lanes.is_congested() {
                self.intake.fall_behind();
                context.requests.changed.push(self.endpoint.id);
                break;
            }
        }
        self.submit_wal_requests(context);
        let watches = &mut context.router.interest.watches;
        watches.set_urgent(self.endpoint.id.slot, self.jetstream.awaits_subscriber());
        let streams = StreamReceiver {
            jetstream: &mut self.jetstream,
            account: self.account,
            time,
        };
        // Waking too early is harmless, whereas a new timer per message would be costly.
        let wake_at = self
            .port
            .update_throttles(&streams, context)
            .min(self.jetstream.poll_timeout());
        if self.intake.is_open() && wake_at < self.wake_at {
            self.wake_at = wake_at;
            context.requests.changed.push(self.endpoint.id);
        }
    }

    /// Applies subscription changes, and then sends the streams' outgoing messages.
    fn flush_outputs(&mut self, context: &mut Context<'_>) {
        self.announce_replica_placement(context);
        let port = &mut self.port;
        let account = self.account;
        let slot = self.endpoint.id.slot;
        let mut messages = self
            .jetstream
            .poll_outputs(|output| apply_output(output, port, account, slot, context));
        let has_more = messages.send_leader_requests(|subject, payload| {
            let has_leader = ClientInterest::new(context.router, account)
                .has_system_receiver(subject.as_bytes());
            if has_leader {
                port.publish_in_system(subject, payload, context);
            }
            has_leader
        });
        if has_more {
            messages = self
                .jetstream
                .poll_outputs(|output| apply_output(output, port, account, slot, context));
        }
        messages.drain(&mut port.outlet(context));
        self.send_frames(context);
    }

    fn submit_wal_requests(&mut self, context: &mut Context<'_>) {
        let id = self.endpoint.id;
        let requests = &mut context.requests.wal;
        self.jetstream
            .take_wal_requests(|request| requests.push((id, request)));
    }
}

/// Executes one output of the account whose session is in `slot`.
#[inline]
fn apply_output(
    output: Output,
    port: &mut Port,
    account: AccountId,
    slot: Slot,
    context: &mut Context<'_>,
) {
    match output {
        Output::Alert(line) => context.log.add(Level::Error, line),
        Output::Warning(line) => {
            context
                .log
                .add_rate_limited(context.now, Level::Warn, &line, line.clone());
        }
        Output::Debug(line) => context.log.debug(|| line),
        Output::Notice(line) => context.log.add(Level::Info, line),
        Output::Interest(change) => port.change_interest(&change, context),
        Output::Gate(change) => switch::change_gate(change, port, account, slot, context.router),
        Output::ToShard(to, message) => {
            context.router.charge(cost::OPERATION);
            ShardMessage::Host(message).send(&mut context.router.lanes, to, account);
        }
        Output::ToCoordinator(event) => {
            context.router.charge(cost::OPERATION);
            context.send_to_shard(COORDINATOR_SHARD, account, ShardMessage::Coordinator(event));
        }
        Output::SystemMessage(subject, payload) => {
            port.publish_in_system(&subject, &payload, context);
        }
        Output::Outbound(message) => port.send_outbound(&message, context),
    }
}

impl Role for JetStreamSession {
    fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    fn endpoint_mut(&mut self) -> &mut Endpoint {
        &mut self.endpoint
    }

    fn account(&self) -> AccountId {
        self.account
    }

    /// Ignores bytes: there is no peer that could send any.
    fn receive(&mut self, bytes: &[u8], _context: &mut Context<'_>) -> Result<usize, CloseReason> {
        Ok(bytes.len())
    }

    fn handle_sink_ready(&mut self, context: &mut Context<'_>) -> Handled {
        self.read_messages(context);
        self.intake.fall_behind();
        Ok(())
    }

    fn configure_jetstream(
        &mut self,
        config: Option<(JetstreamLimits, Arc<Server>)>,
        context: &mut Context<'_>,
    ) {
        if let Some((limits, server)) = config {
            self.jetstream.set_limits(limits, &server);
            self.port.resume(context);
        } else if !self.port.is_suspended() {
            self.jetstream.forget_owners();
            self.port.suspend(context);
        }
        self.intake.fall_behind();
    }

    fn handle_clock_step(&mut self, _context: &Context<'_>) {
        self.intake.fall_behind();
    }

    fn handle_interest_change(&mut self, patterns: &[u64]) {
        self.jetstream.recheck_push_interest(patterns);
        self.intake.fall_behind();
    }

    fn stop(&mut self, context: &mut Context<'_>) {
        self.jetstream.stop();
        self.intake.fall_behind();
        self.submit_wal_requests(context);
    }

    fn handle_file_done(&mut self, done: FileCompletion, _context: &mut Context<'_>) -> Handled {
        self.jetstream
            .handle_file_result(done.log, done.ticket, done.result);
        self.intake.fall_behind();
        Ok(())
    }

    fn handle_wal_event(&mut self, stream: StreamId, event: WalEvent) {
        self.jetstream.handle_wal_event(stream, event);
        self.intake.fall_behind();
    }

    fn deadline(&self) -> MonoTime {
        self.wake_at
    }

    fn tick(&mut self, context: &mut Context<'_>) -> Handled {
        self.wake_at = MonoTime::NEVER;
        if self.intake.is_open() {
            self.run_streams(context);
        }
        Ok(())
    }

    fn write_deadline(&self, _settings: &Settings) -> Option<Duration> {
        None
    }

    fn intake(&mut self) -> Option<&mut Intake> {
        Some(&mut self.intake)
    }

    fn resume(&mut self, context: &mut Context<'_>) -> Handled {
        if self.intake.resume() {
            self.read_messages(context);
            self.read_host_messages(context);
            self.run_streams(context);
        }
        Ok(())
    }

    fn subscription_count(&self) -> usize {
        self.port.subscription_count()
    }

    fn subscription_ids(&self) -> Vec<SubscriptionId> {
        self.port.subscription_ids()
    }

    fn end(&mut self, _close_info: CloseInfo<'_>, context: &mut Context<'_>) -> bool {
        self.end_subscriptions(context)
    }

    fn end_subscriptions(&mut self, context: &mut Context<'_>) -> bool {
        self.port.end_some(context)
    }
}

/// The current time on the server's own clock.
pub(crate) fn moment(context: &Context<'_>) -> Moment {
    Moment::from_clock(context.status.wall, context.now)
}
