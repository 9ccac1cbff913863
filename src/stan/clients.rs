//! Registration of NATS Streaming clients, liveness checks and closing. *Control path.*
//!
//! A client is identified by the sequence of its record in the log.

use super::failures::FailedOperation;
use super::records::{self, WhenDurable};
use super::subjects::{AdapterSubscription, HEARTBEAT};
use super::timers::Timer;
use super::{Adapter, Io, NO_RESOURCES, TEXT_BYTES_MAX};
use crate::protocol::{CloseRequest, ConnectRequest, ConnectResponse, Message, Outcome, Ping};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_jetstream::stream::{OutboundMessage, Publication, StreamEffect};
use trunkline_log::Sequence;

const INVALID_CONNECT: &str = "stan: invalid connection request";
const INVALID_ID: &str =
    "stan: invalid clientID: only alphanumeric and `-` or `_` characters allowed";
const ID_TAKEN: &str = "stan: clientID already registered";
const INVALID_CLOSE: &str = "stan: invalid close request";
pub(super) const UNKNOWN_CLIENT: &str = "stan: unknown clientID";
const NOT_REGISTERED: &str = "client has been replaced or is no longer registered";

/// How long a client has to respond to a heartbeat when another client claims its id.
const CHALLENGE_TIMEOUT: Duration = Duration::from_millis(500);

/// The memory accounted per client, in addition to its strings.
const CLIENT_BYTES: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Clients {
    pub(super) by_sequence: BTreeMap<Sequence, Client>,
    pub(super) by_id: BTreeMap<String, Sequence>,
    by_connection: BTreeMap<Vec<u8>, Sequence>,
}

#[derive(Debug)]
pub(super) struct Client {
    id: String,
    pub(super) heartbeat_inbox: String,
    /// Empty in protocol 0.
    connection_id: Vec<u8>,
    /// The ids of the client's subscriptions.
    pub(super) members: BTreeSet<u64>,
    /// Number of consecutive unanswered heartbeats.
    pub(super) failures: u32,
    awaits_heartbeat: bool,
    challenger: Option<Box<Challenger>>,
}

/// Another client's pending request for a client's id.
#[derive(Debug)]
struct Challenger {
    request: ConnectRequest,
    reply: Vec<u8>,
}

impl Client {
    fn bytes(&self) -> u64 {
        let text_bytes =
            2 * (self.id.len() + self.connection_id.len()) + self.heartbeat_inbox.len();
        (CLIENT_BYTES + text_bytes) as u64
    }
}

impl Clients {
    pub(super) fn get_mut(&mut self, sequence: Sequence) -> &mut Client {
        let client = self.by_sequence.get_mut(&sequence);
        client.expect("the client is registered")
    }

    /// Whether the sender of a publish is registered.
    #[inline]
    pub(super) fn is_registered(&self, connection_id: &[u8], id: &str) -> bool {
        if connection_id.is_empty() {
            self.by_id.contains_key(id)
        } else {
            self.by_connection.contains_key(connection_id)
        }
    }

    pub(super) fn check_invariants(&self) {
        let Clients {
            by_sequence,
            by_id,
            by_connection,
        } = self;

        assert_eq!(by_id.len(), by_sequence.len(), "an id has one client");
        for (id, sequence) in by_id {
            assert_eq!(by_sequence[sequence].id, *id);
        }
        for (id, sequence) in by_connection {
            assert_eq!(by_sequence[sequence].connection_id, *id);
        }
    }
}

impl Adapter {
    pub(super) fn handle_connect(&mut self, message: &Publication<'_>, io: &mut Io<'_>) {
        let reply = self.reply_subject(message);
        match ConnectRequest::decode(message.payload) {
            Ok(request) => self.admit(request, reply, io),
            Err(_) => self.reject_connect(reply, INVALID_CONNECT),
        }
    }

    fn admit(&mut self, request: ConnectRequest, reply: Vec<u8>, io: &mut Io<'_>) {
        let id = &request.client_id;
        let connection_id = &request.connection_id;
        let owner = self.clients.by_id.get(id).copied();
        let is_id_byte = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        let is_other_client = |client: &Sequence| owner != Some(*client);

        let rejection = if !(self.subjects).may_send_to(request.heartbeat_inbox.as_bytes())
            || id.len().max(connection_id.len()) > TEXT_BYTES_MAX
        {
            INVALID_CONNECT
        } else if id.is_empty() || !id.bytes().all(is_id_byte) {
            INVALID_ID
        } else if (self.clients.by_connection.get(connection_id)).is_some_and(is_other_client) {
            INVALID_CONNECT
        } else if let Some(owner) = owner {
            return self.challenge(owner, request, reply, io);
        } else if !io.may_grow {
            NO_RESOURCES
        } else {
            return self.register(request, reply, io);
        };
        self.reject_connect(reply, rejection);
    }

    /// Checks whether the current holder of an id is alive, before admitting a new client with that
    /// id.
    fn challenge(
        &mut self,
        owner: Sequence,
        request: ConnectRequest,
        reply: Vec<u8>,
        io: &mut Io<'_>,
    ) {
        let client = self.clients.get_mut(owner);
        if client.challenger.is_some() {
            self.reject_connect(reply, ID_TAKEN);
        } else if io.clients.exists(client.heartbeat_inbox.as_bytes()) {
            client.challenger = Some(Box::new(Challenger { request, reply }));
            self.send_heartbeat(owner, CHALLENGE_TIMEOUT);
        } else {
            self.register(request, reply, io);
        }
    }

    /// Registers a client, replacing any client with the same id.
    fn register(&mut self, request: ConnectRequest, reply: Vec<u8>, io: &mut Io<'_>) {
        if io.log.write_error().is_some() {
            return self.reject_connect(reply, NO_RESOURCES);
        }

        let pattern = |subscription| self.subjects.pattern(subscription);
        let publish_prefix = self.subjects.publish_prefix.trim_end_matches('.');
        let mut response = ConnectResponse {
            publish_prefix: publish_prefix.to_owned(),
            subscribe_subject: pattern(AdapterSubscription::Subscribes),
            unsubscribe_subject: pattern(AdapterSubscription::Unsubscribes),
            close_subject: pattern(AdapterSubscription::Closes),
            close_subscription_subject: pattern(AdapterSubscription::SubscriptionCloses),
            protocol: 1,
            ..ConnectResponse::default()
        };
        if request.protocol >= 1 {
            response.ping_subject = pattern(AdapterSubscription::Pings);
            response.ping_interval = request.ping_interval;
            response.ping_max_out = request.ping_max_out;
        }

        let id = request.client_id;
        let inbox = request.heartbeat_inbox;
        let sequence = records::add_client(&id, &inbox, &request.connection_id, io);
        self.add_client(sequence, id, inbox, request.connection_id);
        self.set_timer(Timer::Client(sequence), self.options.heartbeat_interval);
        let response = WhenDurable::Respond(reply, response.encode_to_vec());
        self.records.when_durable(response);
    }

    pub(super) fn add_client(
        &mut self,
        sequence: Sequence,
        id: String,
        inbox: String,
        connection_id: Vec<u8>,
    ) {
        if let Some(previous) = self.clients.by_id.get(&id).copied() {
            self.remove_client(previous, None);
        }

        self.clients.by_id.insert(id.clone(), sequence);
        if !connection_id.is_empty() {
            self.clients
                .by_connection
                .insert(connection_id.clone(), sequence);
        }

        let client = Client {
            id,
            heartbeat_inbox: inbox,
            connection_id,
            members: BTreeSet::new(),
            failures: 0,
            awaits_heartbeat: false,
            challenger: None,
        };
        self.bytes += client.bytes();
        self.clients.by_sequence.insert(sequence, client);
    }

    fn reject_connect(&mut self, reply: Vec<u8>, error: &str) {
        self.count_failure(FailedOperation::Connect, error);
        let response = ConnectResponse {
            error: error.to_owned(),
            ..ConnectResponse::default()
        };
        self.respond(reply, &response);
    }

    /// Removes a client and closes its subscriptions. The response is sent to `reply` once the
    /// removal is durable.
    pub(super) fn remove_client(&mut self, sequence: Sequence, reply: Option<Vec<u8>>) {
        let Some(client) = self.clients.by_sequence.remove(&sequence) else {
            return;
        };

        self.bytes -= client.bytes();
        self.clients.by_id.remove(&client.id);
        if self.clients.by_connection.get(&client.connection_id) == Some(&sequence) {
            self.clients.by_connection.remove(&client.connection_id);
        }

        self.timers.cancel(Timer::Client(sequence));
        self.records.remove(sequence);
        self.queue_departures(client.members, reply);
        if let Some(challenger) = client.challenger {
            self.reject_connect(challenger.reply, ID_TAKEN);
        }
    }

    pub(super) fn handle_close(&mut self, message: &Publication<'_>, io: &mut Io<'_>) {
        let reply = self.reply_subject(message);
        let found = CloseRequest::decode(message.payload)
            .map(|request| self.clients.by_id.get(&request.client_id).copied());
        let error = match found {
            Ok(Some(sequence)) => {
                let challenger = self.clients.get_mut(sequence).challenger.take();
                self.remove_client(sequence, Some(reply));
                if let Some(challenger) = challenger {
                    self.admit(challenger.request, challenger.reply, io);
                }
                return;
            }
            Ok(None) => UNKNOWN_CLIENT.to_owned(),
            Err(_) => INVALID_CLOSE.to_owned(),
        };

        self.count_failure(FailedOperation::Registration, &error);
        self.respond(reply, &Outcome { error });
    }

    pub(super) fn handle_ping(&mut self, message: &Publication<'_>) {
        let Ok(ping) = Ping::decode(message.payload) else {
            return self.count_failure(FailedOperation::Decoding, "");
        };

        let mut response = Outcome::default();
        match self.clients.by_connection.get(&ping.connection_id).copied() {
            None => {
                self.count_failure(FailedOperation::Registration, NOT_REGISTERED);
                response.error = NOT_REGISTERED.to_owned();
            }
            Some(sequence) => {
                let client = self.clients.get_mut(sequence);
                if client.failures > 0 && !client.awaits_heartbeat {
                    self.send_heartbeat(sequence, self.options.heartbeat_timeout);
                }
            }
        }
        self.respond(self.reply_subject(message), &response);
    }

    /// Starts heartbeats for the clients recovered from the log. They get a full interval to
    /// reconnect.
    pub(super) fn start_heartbeats(&mut self) {
        let at = self.time.now.after(self.options.heartbeat_interval);
        for sequence in self.clients.by_sequence.keys() {
            self.timers.set(Timer::Client(*sequence), at);
        }
    }

    fn send_heartbeat(&mut self, sequence: Sequence, timeout: Duration) {
        let client = self.clients.get_mut(sequence);
        client.awaits_heartbeat = true;
        let inbox = client.heartbeat_inbox.clone().into_bytes();
        self.effects.push_back(StreamEffect::Send(OutboundMessage {
            to: inbox,
            reply: self.subjects.inbox(HEARTBEAT, sequence),
            ..OutboundMessage::default()
        }));
        self.set_timer(Timer::Client(sequence), timeout);
    }

    pub(super) fn handle_heartbeat_reply(&mut self, sequence: Sequence) {
        let Some(client) = self.clients.by_sequence.get_mut(&sequence) else {
            return;
        };
        if let Some(challenger) = client.challenger.take() {
            self.reject_connect(challenger.reply, ID_TAKEN);
        }
        self.record_heartbeat(sequence, 0);
    }

    /// Handles a client's timer: either a heartbeat is due, or its response has timed out.
    pub(super) fn handle_client_timer(&mut self, sequence: Sequence, io: &mut Io<'_>) {
        let failures_max = self.options.heartbeat_failures_max;
        let client = self.clients.get_mut(sequence);
        if !client.awaits_heartbeat {
            return self.send_heartbeat(sequence, self.options.heartbeat_timeout);
        }

        let failures = client.failures.saturating_add(1);
        if let Some(challenger) = client.challenger.take() {
            self.record_heartbeat(sequence, failures);
            self.register(challenger.request, challenger.reply, io);
        } else if failures > failures_max {
            self.count_failure(FailedOperation::Heartbeats, "");
            self.remove_client(sequence, None);
        } else {
            self.record_heartbeat(sequence, failures);
        }
    }

    /// Records the outcome of a heartbeat, and schedules the next.
    fn record_heartbeat(&mut self, sequence: Sequence, failures: u32) {
        self.set_timer(Timer::Client(sequence), self.options.heartbeat_interval);

        let client = self.clients.get_mut(sequence);
        let was_failing = client.failures > 0;
        client.awaits_heartbeat = false;
        client.failures = failures;

        // Update the client's subscriptions if it starts or stops failing.
        if was_failing != (failures > 0) {
            for member in &client.members {
                self.groups.set_failing(*member, failures > 0);
            }
        }
    }
}
