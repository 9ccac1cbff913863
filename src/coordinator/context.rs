//! The state that all parts of the coordinator share, and helpers for sending to other servers and
//! to clients. *Control path.*
//!
//! Invariant: a response only reaches a client through the server to which the client sent its
//! request.

use super::disk_watch::DiskWatch;
use super::free_space::{FreeSpaceReport, FreeSpaceReports, URGENT_REPORT_DELAY};
use super::heartbeat::HeartbeatTimer;
use super::operator_request;
use super::outbox::Outbox;
use super::setup::{Network, Setup};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use trunkline_api::advisory::{ClusterEvent, Origin};
use trunkline_api::errors::ApiError;
use trunkline_api::json::Time;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_base::rng::Rng;
use trunkline_base::secrets::Secrets;
use trunkline_consensus::{Peer, Peers};
use trunkline_jetstream::api::Call;
use trunkline_jetstream::cluster::messages::{
    self, Base64Bytes, ClientRequest, ControlMessage, HostCommand,
};
use trunkline_jetstream::cluster::subjects;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::stream;

#[derive(Debug)]
pub(super) struct Context {
    pub(super) setup: Setup,
    /// A random boot id, which changes on every restart.
    pub(super) boot_id: u64,
    pub(super) rng: Rng,
    /// The time of the current call.
    pub(super) time: Moment,
    pub(super) known_peers: Arc<Peers>,
    pub(super) heartbeat_timer: HeartbeatTimer,
    pub(super) disk: DiskWatch,
    pub(super) free_space: FreeSpaceReports,
    /// When this server, or another live server, was last seen to be slow.
    pub(super) last_slow_at: Option<MonoTime>,
    pub(super) outbox: Outbox,
    /// Whether the next run has work to do.
    pub(super) has_work: bool,
    /// Generates names that are visible to clients.
    id_generator: Secrets,
    /// The ids of the known accounts, by name. Responses go to an account's frontend, which handles
    /// its API requests.
    accounts: BTreeMap<String, AccountId>,
    /// Commands for the frontends of accounts from which the coordinator has not had a request yet.
    pending_responses: Vec<(String, HostCommand)>,
}

/// Maximum extension of a request's deadline while servers are slow. Clients wait 5 s in total.
const MAX_DEADLINE_EXTENSION: Duration = Duration::from_millis(1500);
/// Time that a server gets to catch up after it was slow.
const RECOVERY_TIME: Duration = Duration::from_millis(500);

impl Context {
    pub(super) fn new(setup: Setup, seed: u64, time: Moment) -> Context {
        let mut rng = Rng::from_seed(seed);
        Context {
            boot_id: rng.next_u64(),
            id_generator: Secrets::from_seed(rng.next_u64()),
            rng,
            time,
            known_peers: Arc::new(Peers {
                me: Peer::named(&setup.server.name),
                ..Peers::default()
            }),
            setup,
            heartbeat_timer: HeartbeatTimer::default(),
            disk: DiskWatch::default(),
            free_space: FreeSpaceReports::default(),
            last_slow_at: None,
            outbox: Outbox::default(),
            has_work: true,
            accounts: BTreeMap::new(),
            pending_responses: Vec::new(),
        }
    }

    /// Whether other servers should lead instead, because this one is stopping or is short of
    /// space.
    pub(super) fn is_leaving(&self) -> bool {
        self.setup.is_leaving
            || self.setup.server.capacity.disk.is_full()
            || self.free_space.is_low_on_space()
    }

    /// Handles the free space report in another server's heartbeat.
    pub(super) fn handle_free_space(&mut self, peer: Peer, report: FreeSpaceReport) {
        let capacity = &self.setup.server.capacity;
        let now = self.time.now;
        if self
            .free_space
            .handle_report(peer, report, capacity, &self.known_peers, now)
        {
            self.report_free_space_soon();
        }
    }

    /// Recomputes the free space of the servers that are currently up.
    pub(super) fn update_free_space(&mut self) {
        let capacity = &self.setup.server.capacity;
        let now = self.time.now;
        if self.free_space.update(capacity, &self.known_peers, now) {
            self.report_free_space_soon();
        }
    }

    pub(super) fn report_free_space_soon(&mut self) {
        self.heartbeat_timer
            .send_within(self.time.now, URGENT_REPORT_DELAY);
    }

    /// The bytes that streams may reserve on this server, in memory and in files. A full disk
    /// offers none.
    pub(super) fn reservable_bytes(&self) -> [u64; 2] {
        let [memory, files] = self.setup.capacity;
        let is_full = self.setup.server.capacity.disk.is_full();
        [memory, if is_full { 0 } else { files }]
    }

    /// Whether a request that waits for other servers, until `deadline`, has timed out. The
    /// deadline is extended while servers are slow.
    pub(super) fn is_overdue(&self, deadline: MonoTime) -> bool {
        let recovered_at = self
            .last_slow_at
            .map_or(deadline, |at| at.after(RECOVERY_TIME));
        recovered_at.clamp(deadline, deadline.after(MAX_DEADLINE_EXTENSION)) <= self.time.now
    }

    /// A server's boot id, or 0 if it is unknown.
    pub(super) fn boot_id_of(&self, server: Peer) -> u64 {
        self.known_peers
            .servers
            .get(&server)
            .map_or(0, |server| server.boot)
    }

    /// Sends a message to the coordinator of another server.
    pub(super) fn send(&mut self, to: Peer, message: &ControlMessage) {
        let subject = subjects::coordinator(self.known_peers.cluster, to);
        self.outbox.publish(subject, messages::encode(message));
    }

    /// Publishes an advisory in the system account.
    pub(super) fn publish_advisory(&mut self, event: &ClusterEvent<'_>) {
        let id = self.id_generator.next_name();
        let time = Time::since_epoch(self.time.wall);
        let origin = Origin {
            id: &id,
            time,
            domain: &self.setup.server.domain,
            account: "",
        };
        let payload = event.payload(&origin, &self.setup.cluster_name, "");
        self.outbox.publish(event.subject(), payload);
    }

    pub(super) fn reject(&mut self, request: ClientRequest, error: ApiError) {
        let payload = match Call::parse(request.subject.as_bytes()) {
            Some(call) => stream::error_response(&call, error),
            None => operator_request::rejection(&request.subject, error),
        };
        self.respond(request, payload, true);
    }

    /// Sends a response to the client's server, which knows the client's subscription.
    pub(super) fn respond(
        &mut self,
        mut request: ClientRequest,
        payload: Vec<u8>,
        is_rejection: bool,
    ) {
        // The request travels back with its response. Only an audit needs its body.
        if request.audited.is_none() {
            request.body = Base64Bytes::default();
        }

        let origin = request.origin;
        let request = Box::new(request);
        if origin == self.known_peers.me {
            self.respond_locally(request, payload, is_rejection);
        } else {
            let answer = ControlMessage::Answer(request, Base64Bytes(payload), is_rejection);
            self.send(origin, &answer);
        }
    }

    pub(super) fn respond_locally(
        &mut self,
        request: Box<ClientRequest>,
        payload: Vec<u8>,
        is_rejection: bool,
    ) {
        if request.account != self.setup.system_account {
            let account = request.account.clone();
            let response = HostCommand::Response(request, payload, is_rejection);
            self.send_to_frontend(account, response);
        } else if let Ok(reply) = String::from_utf8(request.reply.0)
            && !reply.is_empty()
        {
            self.outbox.publish(reply, payload);
        }
    }

    /// Sends a command to the frontend of the named account.
    pub(super) fn send_to_frontend(&mut self, name: String, command: HostCommand) {
        if let Some(account) = self.accounts.get(&name) {
            self.outbox.send_to_frontend(*account, command);
        } else {
            self.pending_responses.push((name, command));
            self.has_work = true;
        }
    }

    /// Records an account's id, so that responses can be sent to its frontend.
    pub(super) fn register_account(&mut self, name: &str, id: AccountId) {
        self.accounts.insert(name.to_owned(), id);
    }

    /// Forwards the responses whose accounts were unknown. Drops them if the shard does not know
    /// the account either.
    pub(super) fn flush_responses(&mut self, network: &mut dyn Network) {
        for (name, command) in std::mem::take(&mut self.pending_responses) {
            if let Some(account) = network.account(&name) {
                self.outbox.send_to_frontend(account, command);
            }
        }
    }
}
