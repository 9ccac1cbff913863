//! Runs a server's JetStream cluster coordinator as a session of the system account. *Control
//! path.*
//!
//! Like an account's JetStream, it has a port (an in-memory queue with subscriptions) instead of a
//! socket, and is not a client. It lives on the first shard.

use super::close::CloseReason;
use super::endpoint::Endpoint;
use super::intake::Intake;
use super::jetstream::{INTERNAL_CLIENT_NUMBER, UNSPECIFIED_ADDRESS, moment};
use super::placement::frontend_shard;
use super::port::{Arrival, Port, Receiver, THROTTLE_NOTICES, handle_throttle_notice};
use super::role::{CloseInfo, Context, FileCompletion, Handled, Role, WalRequest};
use super::settings::Settings;
use crate::message::ShardMessage;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ConnectionId};
use trunkline_base::log::Level;
use trunkline_base::peer_address::PeerAddress;
use trunkline_coordinator::{Coordinator, Network, Output};
use trunkline_jetstream::file_work::WalEvent;
use trunkline_jetstream::host::HostMessage;
use trunkline_jetstream::ids::StreamId;
use trunkline_jetstream::interest::InterestId;
use trunkline_routing::interest::SubscriptionId;
use trunkline_routing::links::LinkKind;
use trunkline_routing::router::Origin;
use trunkline_wal::Deferral;

#[derive(Debug)]
pub struct ClusterCoordinator {
    endpoint: Endpoint,
    /// The system account.
    account: AccountId,
    coordinator: Coordinator,
    port: Port,
    intake: Intake,
    /// The deadline that was reported to the shard.
    wake_at: MonoTime,
}

impl Receiver for Coordinator {
    fn handle_message(&mut self, arrival: &Arrival<'_>, context: &mut Context<'_>) {
        let is_trace_only = arrival.trace.is_some_and(|ticket| ticket.is_trace_only());
        if arrival.id == THROTTLE_NOTICES {
            if arrival.sender.origin() == Origin::Link && !is_trace_only {
                handle_throttle_notice(arrival.message.payload, context);
            }
        } else if !arrival.is_rejected && !is_trace_only {
            let is_from_client = arrival.sender.origin() == Origin::Client;
            self.handle_message(
                arrival.id,
                &arrival.message,
                is_from_client,
                moment(context),
            );
            context
                .router
                .charge(arrival.message.payload.len() * cost::JSON_BYTE);
        }
        if let Some(ticket) = arrival.trace {
            context.traces.report_stream(ticket, None, context.router);
        }
    }

    fn waiting_bytes(&self, _: InterestId) -> u64 {
        0
    }
}

/// The coordinator's view of the shard.
struct ShardNetwork<'a, 'b> {
    system: AccountId,
    context: &'a mut Context<'b>,
}

impl Network for ShardNetwork<'_, '_> {
    fn has_subscriber(&mut self, subject: &str) -> bool {
        self.context
            .router
            .interest
            .has_subscription(self.system, subject.as_bytes(), true)
    }

    fn account(&mut self, name: &str) -> Option<AccountId> {
        let accounts = &self.context.settings.accounts;
        let id = accounts.find_by_name(name.as_bytes());
        // Request the account even if it is already loaded, so that it stays loaded.
        self.context.requests.accounts_to_load.push(name.to_owned());
        id.filter(|id| {
            accounts
                .get(*id)
                .is_some_and(|account| account.jetstream.is_some())
        })
    }

    fn has_foreign_jetstream(&mut self) -> bool {
        self.context.router.has_foreign_jetstream()
    }

    fn has_gateway(&mut self, cluster: &str) -> bool {
        let links = self.context.router.links.peers();
        let outbound = links.filter(|link| link.kind == LinkKind::GatewayOut);
        let mut edges = outbound.filter_map(|link| link.edge.as_ref());
        edges.any(|edge| *edge.origin == *cluster.as_bytes())
    }
}

impl ClusterCoordinator {
    /// Creates the session, whose outbox must be open. It starts with its first [`Role::resume`].
    pub(super) fn new(
        id: ConnectionId,
        account: AccountId,
        coordinator: Coordinator,
        context: &mut Context<'_>,
    ) -> ClusterCoordinator {
        // A session that is marked as behind is resumed by the shard, which makes it run.
        let mut intake = Intake::default();
        intake.fall_behind();
        let mut port = Port::open(id, account, context);
        port.subscribe_to_throttle_notices(context);
        ClusterCoordinator {
            endpoint: Endpoint::new(
                id,
                INTERNAL_CLIENT_NUMBER,
                PeerAddress::Network(UNSPECIFIED_ADDRESS),
                context.now,
            ),
            account,
            coordinator,
            port,
            intake,
            wake_at: MonoTime::NEVER,
        }
    }

    pub(crate) fn coordinator(&self) -> &Coordinator {
        &self.coordinator
    }

    /// Returns the coordinator for modification, and schedules it to run.
    pub(crate) fn coordinator_mut(&mut self) -> &mut Coordinator {
        self.intake.fall_behind();
        &mut self.coordinator
    }

    fn run(&mut self, context: &mut Context<'_>) {
        // A reload has disabled JetStream. Suspending ends the subscriptions and heartbeats, so
        // other servers consider this one down.
        if context.settings.options.jetstream.is_none() {
            return self.port.suspend(context);
        }
        self.port.resume(context);
        let mut has_more = self.port.read(&mut self.coordinator, context);
        context.router.charge(cost::STREAM_REQUEST);
        let time = moment(context);
        self.coordinator.run(
            time,
            &mut ShardNetwork {
                system: self.account,
                context,
            },
        );
        self.process_outputs(context);
        self.wake_at = self.coordinator.poll_timeout();
        has_more |= self.wake_at <= context.now;
        if has_more {
            self.wake_at = MonoTime::NEVER;
            self.intake.fall_behind();
        }
        context.requests.changed.push(self.endpoint.id);
    }

    fn process_outputs(&mut self, context: &mut Context<'_>) {
        let shard_count = context.router.lanes.peers().count() + 1;
        while let Some(output) = self.coordinator.poll_output() {
            match output {
                Output::Log(Level::Debug, text) => context.log.debug(|| text),
                Output::Log(level, text) => context.log.add(level, text),
                Output::History(event) => context.requests.history.push(event),
                Output::Interest(change) => self.port.change_interest(&change, context),
                Output::Command((account, shard), command) => {
                    let shard = shard.unwrap_or_else(|| {
                        frontend_shard(context.settings.accounts.name(account), shard_count)
                    });
                    context.router.charge(cost::OPERATION);
                    let message = ShardMessage::Host(HostMessage::from(command));
                    context.send_to_shard(shard, account, message);
                }
                Output::Publish(subject, payload) => {
                    self.port.publish_in_system(&subject, &payload, context)
                }
                Output::File(log, op) => {
                    let request = WalRequest::File {
                        log,
                        op,
                        deferral: Deferral::None,
                    };
                    context.requests.wal.push((self.endpoint.id, request));
                }
                Output::Update(update) => {
                    let request = WalRequest::Update(update);
                    context.requests.wal.push((self.endpoint.id, request));
                }
            }
        }
    }
}

impl Role for ClusterCoordinator {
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
        self.port.read(&mut self.coordinator, context);
        self.intake.fall_behind();
        Ok(())
    }

    fn handle_clock_step(&mut self, _context: &Context<'_>) {
        self.intake.fall_behind();
    }

    fn handle_interest_change(&mut self, _patterns: &[u64]) {
        self.coordinator_mut().handle_interest_change();
    }

    fn stop(&mut self, context: &mut Context<'_>) {
        self.coordinator.stop();
        self.process_outputs(context);
    }

    fn handle_file_done(&mut self, done: FileCompletion, _context: &mut Context<'_>) -> Handled {
        self.coordinator_mut()
            .handle_file_result(done.log, done.ticket, done.result);
        Ok(())
    }

    fn handle_wal_event(&mut self, stream: StreamId, event: WalEvent) {
        if let WalEvent::Member(event) = event {
            self.coordinator_mut().handle_member_event(stream, event);
        }
    }

    fn deadline(&self) -> MonoTime {
        self.wake_at
    }

    fn tick(&mut self, context: &mut Context<'_>) -> Handled {
        self.wake_at = MonoTime::NEVER;
        if self.intake.is_open() {
            self.run(context);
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
            self.run(context);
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
