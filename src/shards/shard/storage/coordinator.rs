//! Runs a server's JetStream cluster coordinator, which subscribes and publishes in the system
//! account. It lives on the first shard. *Control path.*

use super::part::Part;
use super::port::{Arrival, Port, Receiver, THROTTLE_NOTICES, handle_throttle_notice};
use super::setup::frontend_shard;
use crate::message::ShardMessage;
use crate::session::role::Context;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_base::log::Level;
use trunkline_coordinator::{Coordinator, Network, Output};
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::file_work::{FileCompletion, WalEvent, WalRequest};
use trunkline_jetstream::host::HostMessage;
use trunkline_jetstream::ids::StreamId;
use trunkline_jetstream::interest::InterestId;
use trunkline_routing::links::LinkKind;
use trunkline_routing::router::Origin;
use trunkline_wal::Deferral;

#[derive(Debug)]
pub(super) struct ClusterCoordinator {
    coordinator: Coordinator,
    port: Port,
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
            let message = &arrival.message;
            self.handle_message(arrival.id, message, is_from_client, moment(context));
            let steps = message.payload.len() * cost::JSON_BYTE;
            context.router.charge(steps);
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
        // Request the account even if it is already loaded, so that it stays loaded.
        self.context.requests.accounts_to_load.push(name.to_owned());

        let accounts = &self.context.settings.accounts;
        let id = accounts.find_by_name(name.as_bytes())?;
        accounts.get(id)?.jetstream.is_some().then_some(id)
    }

    fn has_foreign_jetstream(&mut self) -> bool {
        self.context.router.has_foreign_jetstream()
    }

    fn has_gateway(&mut self, cluster: &str) -> bool {
        let links = self.context.router.links.peers();
        links
            .filter(|link| link.kind == LinkKind::GatewayOut)
            .filter_map(|link| link.edge.as_ref())
            .any(|edge| *edge.origin == *cluster.as_bytes())
    }
}

impl ClusterCoordinator {
    pub(super) fn new(
        mut port: Port,
        coordinator: Coordinator,
        context: &mut Context<'_>,
    ) -> ClusterCoordinator {
        port.subscribe_to_throttle_notices(context);
        ClusterCoordinator { coordinator, port }
    }

    pub(super) fn coordinator(&self) -> &Coordinator {
        &self.coordinator
    }

    /// Returns the coordinator for modification, and marks it as having work.
    pub(super) fn coordinator_mut(&mut self) -> &mut Coordinator {
        self.port.intake.fall_behind();
        &mut self.coordinator
    }

    fn process_outputs(&mut self, context: &mut Context<'_>) {
        while let Some(output) = self.coordinator.poll_output() {
            match output {
                Output::Log(Level::Debug, text) => context.log.debug(|| text),
                Output::Log(level, text) => context.log.add(level, text),
                Output::History(event) => context.requests.history.push(event),
                Output::Interest(change) => self.port.change_interest(&change, context),
                Output::Command((account, shard), command) => {
                    let shard = shard.unwrap_or_else(|| {
                        let name = context.settings.accounts.name(account);
                        frontend_shard(name, context.router.lanes.shard_count())
                    });
                    context.router.charge(cost::OPERATION);
                    let message = ShardMessage::Host(HostMessage::from(command));
                    context.send_to_shard(shard, account, message);
                }
                Output::Publish(subject, payload) => {
                    self.port.publish_in_system(&subject, &payload, context);
                }
                Output::File(log, op) => {
                    let deferral = Deferral::None;
                    let request = WalRequest::File { log, op, deferral };
                    context.requests.wal.push((self.port.id, request));
                }
                Output::Update(update) => {
                    let request = WalRequest::Update(update);
                    context.requests.wal.push((self.port.id, request));
                }
            }
        }
    }
}

impl Part for ClusterCoordinator {
    fn port(&mut self) -> &mut Port {
        &mut self.port
    }

    fn read_sink(&mut self, context: &mut Context<'_>) {
        self.port.read(&mut self.coordinator, context);
        self.port.intake.fall_behind();
    }

    fn run(&mut self, context: &mut Context<'_>) {
        // A reload has disabled JetStream. Suspending ends the subscriptions and heartbeats, so
        // other servers consider this one down.
        if context.settings.options.jetstream.is_none() {
            return self.port.suspend(context);
        }
        self.port.resume(context);

        let has_unread = self.port.read(&mut self.coordinator, context);
        context.router.charge(cost::STREAM_REQUEST);
        let time = moment(context);
        let mut network = ShardNetwork {
            system: self.port.account,
            context,
        };
        self.coordinator.run(time, &mut network);
        self.process_outputs(context);

        let wake_at = self.coordinator.poll_timeout();
        if has_unread || wake_at <= context.now {
            self.port.wake_at = MonoTime::NEVER;
            self.port.continue_later(context);
        } else {
            self.port.set_timer(wake_at, context);
        }
    }

    fn handle_interest_change(&mut self, _patterns: &[u64]) {
        self.coordinator_mut().handle_interest_change();
    }

    fn handle_file_done(&mut self, done: FileCompletion) {
        self.coordinator_mut()
            .handle_file_result(done.log, done.ticket, done.result);
    }

    fn handle_wal_event(&mut self, stream: StreamId, event: WalEvent) {
        if let WalEvent::Member(event) = event {
            self.coordinator_mut().handle_member_event(stream, event);
        }
    }

    fn stop(&mut self, context: &mut Context<'_>) {
        self.coordinator.stop();
        self.process_outputs(context);
    }
}

/// The current time on the server's own clock.
pub(super) fn moment(context: &Context<'_>) -> Moment {
    Moment::from_clock(context.status.wall, context.now)
}
