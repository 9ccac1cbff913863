//! The coordinator: the part of a server that keeps it in its JetStream cluster. It does no I/O
//! itself. *Control path.*
//!
//! The *catalog* is the meta group's replicated state: the cluster's streams and servers. A *host*
//! runs one account's streams on one shard. A [`Coordinator`] only routes inputs to its parts, and
//! runs them in order. Each file below uses only the files above it in the table.
//!
//! | file | what it does |
//! |---|---|
//! | `setup` | the configuration, and the queries to the shard |
//! | `outbox` | the outputs for the shard to execute |
//! | `operator_request` | parses the requests of the system account |
//! | `free_space` | reports this server's free space, and estimates that of the others |
//! | `heartbeat` | the heartbeat, and when it is sent |
//! | `disk_watch` | detects that this server's disk is stalled |
//! | `context` | state shared by all parts; sends messages and responses |
//! | `detector` | the other servers' heartbeats, and which servers are up |
//! | `definitions` | the catalog's copies of consumer definitions |
//! | `catalog` | the committed states of the catalog |
//! | `known_peers` | derives the peer list from the heartbeats and the catalog |
//! | `removals` | removes directories and members that no host owns |
//! | `clocks` | the wall-clock time that most servers agree on |
//! | `catalog_replica` | the catalog, with this server's member of the meta group |
//! | `left_out` | why the cluster does not run a stream whose files are here |
//! | `found` | the streams found at startup; offers them for adoption |
//! | `hosts` | the local hosts, and the choice of a shard for a stream |
//! | `request_counts` | each server's counts of API requests |
//! | `usage`, `sums` | the usage of streams and accounts |
//! | `balancer` | balances stream leaders |
//! | `assignments` | instructs the local hosts which replicas to run |
//! | `stream_moves` | holds back commands while a stream moves to another shard |
//! | `membership` | founds, joins, repairs and rescues the meta group |
//! | `decision_queue` | requests waiting for a round of the meta leader |
//! | `offline_consumers` | lists the consumers of a stream that cannot respond |
//! | `requests` | routes requests to the responsible server, and holds them meanwhile |
//! | `leader` | the meta leader: its rounds, decisions and upkeep |
//! | `status` | builds the heartbeat, and the report for the monitor |
//!
//! How to use a [`Coordinator`]
//! - Pass each input to its `handle_*` method. Then call [`Coordinator::run`], and call it again at
//!   [`Coordinator::poll_timeout`].
//! - After each run, execute everything that [`Coordinator::poll_output`] returns.
//!
//! Invariant: `leader` is set only while the server has a replica of the catalog.
//!
//! This crate is internal to the Trunkline broker. Any release may change its API.
#![forbid(unsafe_code)]

mod assignments;
mod balancer;
mod catalog;
mod catalog_replica;
mod clocks;
mod context;
mod decision_queue;
mod definitions;
mod detector;
mod disk_watch;
mod found;
mod free_space;
mod heartbeat;
mod hosts;
mod known_peers;
mod leader;
mod left_out;
mod membership;
mod offline_consumers;
mod operator_request;
mod outbox;
mod removals;
mod request_counts;
mod requests;
mod setup;
mod status;
mod stream_moves;
mod sums;
mod usage;

pub use outbox::{Address, Output};
pub use setup::{Network, Setup};

use assignments::{LocalAssignments, Reconciler};
use balancer::LeaderBalancer;
use catalog_replica::{CATALOG, CatalogReplica};
use clocks::Clocks;
use context::Context;
use detector::FailureDetector;
use found::FoundStreams;
use hosts::Hosts;
use leader::{ClusterView, MetaLeader, PendingResponses};
use membership::{Founding, Membership};
use operator_request::OperatorRequest;
use outbox::HostId;
use removals::Removals;
use requests::{Forwarder, PendingRequests};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use stream_moves::StreamMoves;
use trunkline_api::errors;
use trunkline_api::json::Time;
use trunkline_base::clock::MonoTime;
use trunkline_base::log::Level;
use trunkline_configuration::config::RAFT_ACCOUNT;
use trunkline_consensus::{Frame, Peer, VERSION};
use trunkline_jetstream::api::{Call, Kind};
use trunkline_jetstream::cluster::messages::{
    self, ControlMessage, DefinitionChanges, HostCommand, HostEvent, ToCoordinator,
};
use trunkline_jetstream::cluster::subjects;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::ids::{LogId, StreamId};
use trunkline_jetstream::interest::{InterestChange, InterestId};
use trunkline_jetstream::restored::Restored;
use trunkline_jetstream::stream::{self, Publication};
use trunkline_log::{FileResult, StreamDirectory, Ticket};
use trunkline_wal::{MemberEvent, Replay};
use usage::Usage;

#[derive(Debug)]
pub struct Coordinator {
    context: Context,
    detector: FailureDetector,
    clocks: Clocks,
    founding: Founding,
    membership: Membership,
    removals: Removals,
    hosts: Hosts,
    assignments: LocalAssignments,
    moves: StreamMoves,
    usage: Usage,
    balancer: LeaderBalancer,
    requests: PendingRequests,
    /// When local replicas were found to have forked (diverged from their group's history), by
    /// account and name.
    forks: BTreeMap<(String, String), MonoTime>,
    /// Set while this server is the meta leader.
    leader: Option<Box<MetaLeader>>,
    /// The deletions that this server decided as an earlier meta leader, and has yet to confirm.
    former_deletions: PendingResponses,
    is_stopping: bool,
}

const HEARTBEATS: InterestId = InterestId(1);
const PRESENCE: InterestId = InterestId(2);
const OPERATORS: InterestId = InterestId(3);
const RESCUE: InterestId = InterestId(4);
/// The id of the first of three subscriptions. They let a hub choose one server for a request to
/// this JetStream domain. The request itself is mapped, and arrives at [`OPERATORS`].
const FIRST_DOMAIN: InterestId = InterestId(5);
/// The first inbox subscription. Each cluster that the server has been in since startup gets the
/// next id.
const FIRST_INBOX: InterestId = InterestId(8);

impl Coordinator {
    /// `found` holds the store's directories, and `replay` its Raft members. `seed` must differ on
    /// every start.
    pub fn new(
        setup: Setup,
        found: Vec<(Arc<StreamDirectory>, Restored)>,
        mut replay: Replay,
        seed: u64,
        time: Moment,
    ) -> Coordinator {
        let mut context = Context::new(setup, seed, time);
        let founding = Founding::new(&mut context);
        subscribe(&mut context);

        // Separate the catalog's files from those of the streams.
        let (catalog_files, streams): (Vec<_>, _) = found
            .into_iter()
            .partition(|(directory, _)| directory.account == RAFT_ACCOUNT);
        let catalog_files = catalog_files
            .into_iter()
            .find(|(directory, _)| directory.number == CATALOG);
        let [member, promise] = Membership::take_members(&mut replay);
        let mut removals = Removals::default();
        let found = FoundStreams::new(streams, replay, &mut removals, &mut context.outbox);
        let membership = Membership::open(
            catalog_files,
            member,
            promise,
            FIRST_INBOX,
            &mut removals,
            &mut context,
        );

        Coordinator {
            context,
            detector: FailureDetector::new(time.now),
            clocks: Clocks::default(),
            founding,
            membership,
            removals,
            hosts: Hosts::default(),
            assignments: LocalAssignments::new(found),
            moves: StreamMoves::default(),
            usage: Usage::default(),
            balancer: LeaderBalancer::default(),
            requests: PendingRequests::default(),
            forks: BTreeMap::new(),
            leader: None,
            former_deletions: PendingResponses::default(),
            is_stopping: false,
        }
    }

    /// Sets the current time. `local_time` is on the server's own clock, while the coordinator uses
    /// the cluster's clock.
    fn set_time(&mut self, local_time: Moment) {
        if self.clocks.set_local(local_time) {
            self.context.heartbeat_timer.send_soon();
        }
        let cluster_clock = self.context.known_peers.clock;
        self.context.time = cluster_clock.map_or(local_time, |clock| {
            Moment::from_clock(clock, local_time.now)
        });
    }

    /// Applies a new configuration after a reload, a change of accounts, or entering lame duck
    /// mode.
    pub fn handle_setup(&mut self, setup: Setup) {
        if setup.is_leaving != self.context.setup.is_leaving {
            self.context.heartbeat_timer.send_soon();
        }
        self.context.setup = setup;
        self.assignments.retry_accounts();
        self.context.has_work = true;
    }

    /// Handles a change in the system account's subscriptions, on any server.
    pub fn handle_interest_change(&mut self) {
        self.requests.retry_soon();
        self.context.has_work = true;
    }

    /// Handles a message for one of the coordinator's subscriptions. `is_from_client` means that a
    /// client of this server published it.
    pub fn handle_message(
        &mut self,
        id: InterestId,
        message: &Publication<'_>,
        is_from_client: bool,
        time: Moment,
    ) {
        self.set_time(time);
        self.context.has_work = true;

        if id == OPERATORS || id == RESCUE {
            return self.handle_operator_message(message, is_from_client, id == RESCUE);
        }
        // Clients must not pose as servers. The presence and domain subscriptions exist only to
        // advertise interest.
        if is_from_client || id == PRESENCE || (FIRST_DOMAIN..FIRST_INBOX).contains(&id) {
            return;
        }

        let bytes = message.payload;
        if id == HEARTBEATS {
            self.handle_heartbeat(bytes);
        } else if !messages::is_control(bytes) {
            self.handle_frame(bytes, time.now);
        } else if let Some(message) = messages::decode(bytes) {
            self.handle_control(message);
        } else {
            let text = "Ignoring an unreadable message from another server";
            self.context.outbox.log_once(text);
        }
    }

    /// Handles a Raft message of the meta group.
    fn handle_frame(&mut self, bytes: &[u8], now: MonoTime) {
        if let Some(frame) = Frame::read(bytes) {
            if let Some(CatalogReplica { catalog, replica }) = self.membership.running_replica() {
                replica.handle_frame(frame, Some(&catalog.log), now);
            }
        } else if bytes.first() > Some(&VERSION) {
            let text = "Another server is sending frames of a newer version: upgrade this server";
            self.context.outbox.log_once(text);
        }
    }

    /// Handles an API request in the system account. Every server receives a rescue request.
    fn handle_operator_message(
        &mut self,
        message: &Publication<'_>,
        is_from_client: bool,
        is_rescue: bool,
    ) {
        let context = &mut self.context;
        let Some(request) = operator_request::parse_request(
            message,
            is_from_client,
            &context.setup,
            context.known_peers.me,
        ) else {
            return;
        };

        match OperatorRequest::parse(&request.subject) {
            Some((OperatorRequest::Rescue, response_type)) if is_rescue => {
                let quorums = self.membership.handle_rescue(
                    message.payload,
                    &mut self.founding,
                    &self.detector,
                    context,
                );
                let payload =
                    operator_request::rescue_response(response_type, quorums, &context.setup);
                context.respond(request, payload, false);
            }
            // The rescue subscription receives this request too.
            Some((OperatorRequest::Rescue, _)) => {}
            Some(_) => self.requests.enqueue(request, context),
            // The system account has no streams.
            None => {
                if let Some(mut call) = Call::parse(message.subject.as_bytes()) {
                    if call.kind != Kind::AccountInfo {
                        call.response_type = "io.nats.jetstream.api.v1.system_response";
                    }
                    let payload = stream::error_response(&call, errors::NOT_ENABLED_FOR_ACCOUNT);
                    context.respond(request, payload, true);
                }
            }
        }
    }

    fn handle_heartbeat(&mut self, bytes: &[u8]) {
        let Some((peer, heartbeat)) = self.detector.handle_heartbeat(bytes, &mut self.context)
        else {
            return;
        };
        let now = self.context.time.now;
        self.clocks.handle_reading(peer, heartbeat.clock, now);
        if heartbeat.cluster != self.context.known_peers.cluster {
            return;
        }

        // The detector keeps the heartbeat, so move out the reports that it does not need.
        let free_space = std::mem::take(&mut heartbeat.room);
        self.context.handle_free_space(peer, free_space);

        let catalog = self.membership.catalog();
        let has_been_current = self.membership.has_been_current();
        let usage = std::mem::take(&mut heartbeat.figures);
        self.usage
            .handle_usage_reports(peer, usage, catalog, has_been_current);

        let counts = std::mem::take(&mut heartbeat.requests);
        self.usage
            .requests
            .handle_heartbeat(peer, heartbeat.boot, counts);
        for number in std::mem::take(&mut heartbeat.stepdowns) {
            self.balancer.handle_stepdown(number, catalog, now);
        }
    }

    fn handle_control(&mut self, message: ControlMessage) {
        match (message, &mut self.leader) {
            (ControlMessage::Request(request), _) => {
                self.requests.enqueue(*request, &mut self.context)
            }
            (ControlMessage::Answer(request, payload, is_rejection), _) => self
                .context
                .respond_locally(request, payload.0, is_rejection),
            (ControlMessage::Receipts(account, tickets), _) => {
                self.context
                    .send_to_frontend(account, HostCommand::Receipts(tickets));
            }
            (ControlMessage::Updates(from, updates), Some(leader)) => {
                leader.upkeep.handle_updates(from, updates)
            }
            (ControlMessage::Redefined(from, changes), Some(leader)) => {
                leader.upkeep.redefinitions.handle_changes(from, changes)
            }
            (ControlMessage::Surveyed(number, usage, info), Some(leader)) => leader
                .stats_queries
                .handle_response(number, usage, info, &mut self.usage),
            (ControlMessage::HandOver(number, to), _) => {
                if let Some(host) = self.usage.leading_host(number) {
                    let command = HostCommand::TransferLeadership(number, to);
                    self.context.outbox.send_to_host(host, command);
                }
            }
            // This server is not the meta leader. The sender will resend its message to the next
            // leader, or its stats query has already ended.
            (
                ControlMessage::Updates(..)
                | ControlMessage::Redefined(..)
                | ControlMessage::Surveyed(..),
                None,
            ) => {}
        }
    }

    pub fn handle_host_message(&mut self, message: ToCoordinator, time: Moment) {
        self.set_time(time);
        let context = &mut self.context;
        let catalog = self.membership.catalog();
        context.has_work = true;

        let host = HostId {
            account: message.account,
            shard: message.shard,
        };
        self.hosts.register(host, context);

        match message.event {
            HostEvent::Request(mut request) => {
                // The response will go to this host's account.
                context.register_account(&request.account, message.account);
                if request.hops == 0 {
                    request.origin = context.known_peers.me;
                }
                self.requests.enqueue(*request, context);
            }
            HostEvent::Status(update) => self.assignments.push_update(update),
            HostEvent::Redefined(changes) => self.send_definitions(changes),
            HostEvent::Usage(usage) => {
                let has_been_current = self.membership.has_been_current();
                if self
                    .usage
                    .handle_local_usage(host, usage, catalog, has_been_current, context)
                {
                    self.balancer.handle_became_leader(usage.number);
                }
            }
            HostEvent::ApiCounts(account, counts) => {
                let local_peer = context.known_peers.me;
                self.usage.requests.add_local(local_peer, account, counts);
            }
            HostEvent::Resized => context.report_free_space_soon(),
            HostEvent::SteppingDown(number) => self
                .balancer
                .handle_local_stepdown(number, catalog, context),
            HostEvent::Resigned(number) => self.usage.handle_resignation(number),
            HostEvent::MoveRequested(number, to) => {
                self.moves.request(host, number, to, &mut context.outbox)
            }
            HostEvent::MoveCompleted(number) => {
                self.assignments
                    .handle_arrival(number, host, &mut self.hosts);
                self.finish_move(number, host);
            }
            HostEvent::MoveAborted(number) => self.finish_move(number, host),
            HostEvent::Removed(number) => self.assignments.handle_removal(number, &mut self.hosts),
            HostEvent::ReadyToSetAside(number) => self.assignments.handle_ready_to_keep(number),
            HostEvent::Forked(account, stream) => {
                self.forks
                    .retain(|_, at| time.now.since(*at) < status::FORK_REPORT_TTL);
                self.forks.insert((account, stream), time.now);
            }
            HostEvent::BecameLeader(account, stream) => context.outbox.log(
                Level::Info,
                format!("JetStream cluster new stream leader for '{account} > {stream}'"),
            ),
        }
    }

    /// Completes a move whose result `host` has reported.
    fn finish_move(&mut self, number: u64, host: HostId) {
        self.moves.finish(host.account);
        let location = self.assignments.host_and_account(number);
        self.usage.handle_move(number, host.account, location);
    }

    /// Handles the result of a file operation.
    pub fn handle_file_result(&mut self, id: LogId, ticket: Ticket, result: FileResult) {
        self.context.has_work = true;
        if id.stream() == StreamId::CATALOG
            && let Some(CatalogReplica { catalog, .. }) = self.membership.replica_mut()
        {
            catalog.log.handle_completion(ticket, result);
        } else if let Some(stream) = self.removals.handle_file_result(id, ticket, result) {
            self.assignments.schedule(stream);
        }
    }

    /// Handles an event from the write-ahead log about a stream's member.
    pub fn handle_member_event(&mut self, stream: StreamId, event: MemberEvent) {
        self.context.has_work = true;
        if stream == StreamId::PROMISE {
            self.membership
                .handle_promise_event(event, &mut self.context);
        } else if stream == StreamId::CATALOG
            && let Some(CatalogReplica { replica, .. }) = self.membership.replica_mut()
            && let Some(raft_log) = &mut replica.group.raft_log
        {
            raft_log.handle_event(event);
        } else if self.removals.handle_wal_event(stream, event) && stream != StreamId::CATALOG {
            self.assignments.schedule(stream.0);
        }
    }

    /// Runs a bounded amount of the work that is due.
    pub fn run(&mut self, time: Moment, network: &mut dyn Network) {
        self.set_time(time);
        self.context.has_work = false;

        // Find out which servers are up, and whether any is slow.
        if self.context.heartbeat_timer.is_overdue(time.now) {
            self.detector.handle_pause(time.now);
        }
        self.update_known_peers(network);
        if self.detector.is_any_slow(time.now) || self.context.disk.is_stalled(time.now) {
            self.context.last_slow_at = Some(time.now);
        }

        // Apply the meta group's entries, and pass their effects on to the local hosts.
        self.run_membership(network);
        self.run_assignments(network);
        self.send_updates();

        // Route the waiting requests, and decide them if this server is the meta leader.
        self.run_requests(network);
        if let Some(catalog) = self.membership.catalog() {
            self.usage.recount(catalog);
        }
        self.run_leader(network);

        // Update the other parts from the catalog.
        let is_current = self.is_catalog_current();
        let context = &mut self.context;
        let catalog = self.membership.catalog();
        self.usage.run(catalog, context);
        let domain = &context.setup.server.capacity.domain;
        if catalog.is_some_and(|catalog| !catalog.streams.is_empty()) {
            domain.record_stream();
        }
        domain.knows_meta_state.store(is_current, Relaxed);
        self.balancer
            .run(catalog, &self.usage, &self.detector, context);

        // Send and write what this run has produced.
        self.membership.finish_run(context);
        self.send_heartbeat();
        self.submit_file_ops();
    }

    /// Prepares for shutdown by writing out everything that the catalog has applied.
    pub fn stop(&mut self) {
        self.is_stopping = true;
        self.submit_file_ops();
    }

    /// Returns the next output for the shard to execute.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.moves.poll(&mut self.context.outbox, &self.assignments)
    }

    /// The next time at which [`Coordinator::run`] has work.
    pub fn poll_timeout(&self) -> MonoTime {
        if self.context.has_work {
            return MonoTime::ZERO;
        }

        // All slower timers are checked on every heartbeat.
        let heartbeat_deadline = self.context.heartbeat_timer.deadline();
        let mut deadline = heartbeat_deadline.min(self.requests.next_deadline());
        if self.membership.is_running()
            && let Some(CatalogReplica { replica, .. }) = self.membership.replica()
        {
            deadline = deadline.min(replica.next_deadline());
        }
        deadline
    }

    /// Determines which servers are up, and notifies the other parts of any change.
    fn update_known_peers(&mut self, network: &mut dyn Network) {
        let context = &mut self.context;
        let membership = &mut self.membership;
        self.detector.update_status(context, network);

        let catalog = membership.catalog();
        let is_included = |peer| {
            let record = catalog.and_then(|catalog| catalog.servers.get(&peer));
            self.detector.is_reachable(peer) || record.is_some_and(|record| !record.is_removed)
        };
        // A clock is slow if some stream was created at a later time than it shows.
        let is_slow = |clock| {
            let time = Time::since_epoch(Moment::from_clock(clock, context.time.now).wall);
            catalog
                .is_some_and(|catalog| catalog.streams.values().any(|stream| stream.created > time))
        };
        let clock = self
            .clocks
            .select_clock(is_included, is_slow, &mut context.outbox);

        let new = known_peers::derive(
            membership.cluster(),
            clock,
            catalog,
            &self.detector,
            context,
        );
        if new == *context.known_peers {
            return;
        }

        if known_peers::log_changes(&new, &self.detector, context) {
            self.usage.report_all_again();
        }
        context.known_peers = Arc::new(new);
        context.update_free_space();
        self.hosts.broadcast_peers(context);
        self.requests.retry_soon();
        if let Some(CatalogReplica { replica, .. }) = membership.replica_mut() {
            replica.group.handle_peers_changed(context.time.now);
        }
        if let Some(leader) = &mut self.leader {
            leader.upkeep.handle_server_change();
        }
    }

    fn run_membership(&mut self, network: &mut dyn Network) {
        self.membership.update(
            &mut self.founding,
            &self.assignments,
            &mut self.removals,
            &self.detector,
            &mut self.context,
            network,
        );
        if self.membership.replica().is_none() {
            self.step_down();
        }
        if self.membership.update_inbox(&mut self.context) {
            self.update_known_peers(network);
        }

        let changes = self.membership.run_replica(&mut self.context);
        if changes.have_servers_changed {
            self.context.heartbeat_timer.send_soon();
            self.assignments.schedule_left_out();
            if let Some(leader) = &mut self.leader {
                leader.upkeep.handle_server_change();
            }
        }
        if changes.has_new_leader {
            self.requests.retry_soon();
        }
    }

    fn run_assignments(&mut self, network: &mut dyn Network) {
        if self.is_catalog_current() && self.membership.mark_current() {
            self.assignments.schedule_all();
        }

        // Do not reconcile while a Raft snapshot is being received, because it may deliver streams
        // with the same name in any order.
        if self.membership.has_been_current()
            && let Some(catalog_replica) = self.membership.replica_mut()
            && !catalog_replica.replica.is_receiving()
        {
            let mut reconciler = Reconciler {
                local: &mut self.assignments,
                catalog: &mut catalog_replica.catalog,
                hosts: &mut self.hosts,
                removals: &mut self.removals,
                usage: &mut self.usage,
                context: &mut self.context,
            };
            reconciler.run(network);
        }
    }

    /// Sends this server's status updates. They are held while it has no replica of the catalog.
    fn send_updates(&mut self) {
        if self.membership.replica().is_none() {
            return;
        }
        let updates = self.assignments.take_updates();
        if !updates.is_empty()
            && let Some(leader) = self.meta_leader()
        {
            let local_peer = self.context.known_peers.me;
            self.send_control(leader, ControlMessage::Updates(local_peer, updates));
        }
    }

    /// Forwards a local host's consumer definitions to the meta leader.
    fn send_definitions(&mut self, changes: DefinitionChanges) {
        let local_peer = self.context.known_peers.me;
        if let Some(leader) = self.meta_leader() {
            self.send_control(leader, ControlMessage::Redefined(local_peer, changes));
        }
    }

    /// Delivers a message to the coordinator of any server, including this one.
    fn send_control(&mut self, to: Peer, message: ControlMessage) {
        if to == self.context.known_peers.me {
            self.handle_control(message)
        } else {
            self.context.send(to, &message)
        }
    }

    fn run_requests(&mut self, network: &mut dyn Network) {
        self.context.flush_responses(network);
        let forwarder = Forwarder {
            catalog: self.membership.catalog(),
            is_catalog_current: self.is_catalog_current(),
            meta_leader: self.meta_leader(),
            queue: self.leader.as_mut().map(|leader| &mut leader.queue),
            context: &mut self.context,
        };
        self.requests.run(forwarder, network);
    }

    fn run_leader(&mut self, network: &mut dyn Network) {
        let Some(catalog_replica) = self.membership.replica_mut() else {
            assert!(self.leader.is_none(), "a leader ends with its replica");
            let deletions = std::mem::take(&mut self.former_deletions);
            return deletions.complete_all(&mut self.requests, &mut self.context);
        };
        self.former_deletions.complete_ready(
            &catalog_replica.catalog,
            &mut self.requests,
            &mut self.context,
        );

        let leader = match &mut self.leader {
            Some(leader) if leader.is_still_leader(catalog_replica.group()) => leader,
            Some(_) => return self.step_down(),
            vacant if catalog_replica.is_ready_to_lead() => {
                self.requests.retry_soon();
                let leader = MetaLeader::start(catalog_replica, &mut self.context);
                vacant.insert(Box::new(leader))
            }
            None => return,
        };

        let view = ClusterView {
            detector: &self.detector,
            founding: &self.founding,
            found: &self.assignments.found,
            usage: &self.usage,
        };
        leader.run(
            catalog_replica,
            view,
            &mut self.requests,
            &mut self.context,
            network,
        );

        for step in std::mem::take(&mut leader.rebalancing.leader_transfers) {
            self.send_control(step.from, ControlMessage::HandOver(step.number, step.to));
        }
    }

    fn step_down(&mut self) {
        if let Some(leader) = self.leader.take() {
            leader.step_down(
                &mut self.former_deletions,
                &mut self.requests,
                &mut self.context,
            );
        }
    }

    fn submit_file_ops(&mut self) {
        let now = if self.is_stopping {
            MonoTime::NEVER
        } else {
            self.context.time.now
        };
        self.removals.submit_file_ops(now, &mut self.context.outbox);
        self.membership.submit_file_ops(now, &mut self.context);
    }

    fn meta_leader(&self) -> Option<Peer> {
        self.membership
            .meta_leader(&self.detector, &self.context.known_peers)
    }

    fn is_catalog_current(&self) -> bool {
        self.membership.is_current(
            self.leader.is_some(),
            &self.detector,
            self.context.known_peers.me,
        )
    }

    /// Panics if the coordinator's state is inconsistent. The simulators call this after each step.
    pub fn check_invariants(&self) {
        let Self {
            membership,
            // No invariants to check.
            context: _,
            detector: _,
            clocks: _,
            founding: _,
            removals: _,
            hosts: _,
            assignments: _,
            moves: _,
            usage: _,
            balancer: _,
            requests: _,
            forks: _,
            leader: _,
            former_deletions: _,
            is_stopping: _,
        } = self;
        if let Some(catalog_replica) = &membership.replica {
            catalog_replica.catalog.log.check_invariants();
            catalog_replica.replica.check_invariants();
        }
    }
}

/// Adds the subscriptions that last as long as the coordinator.
fn subscribe(context: &mut Context) {
    let outbox = &mut context.outbox;
    for (id, pattern) in [
        (PRESENCE, &*subjects::presence(context.boot_id)),
        (HEARTBEATS, subjects::HEARTBEATS),
        (RESCUE, operator_request::RESCUE_SUBJECT),
    ] {
        let pattern = pattern.into();
        outbox.change_interest(InterestChange::AddInSystem { id, pattern });
    }
    outbox.change_interest(InterestChange::AddShared {
        id: OPERATORS,
        pattern: "$JS.API.>".into(),
    });

    let domain = &context.setup.server.domain;
    if !domain.is_empty() {
        let ids = (FIRST_DOMAIN.0..).map(InterestId);
        for (id, kind) in ids.zip(["META", "SERVER", "ACCOUNT"]) {
            let pattern = format!("$JS.{domain}.API.{kind}.>").into();
            outbox.change_interest(InterestChange::AddShared { id, pattern });
        }
    }
}
