//! Registration of NATS Streaming clients, liveness checks and closing. *Control path.*
//!
//! A client is identified by the sequence of its record in the log.

use super::failures::Failed;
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
const CHALLENGE_WAIT: Duration = Duration::from_millis(500);

/// The memory accounted per client, in addition to its strings.
const CLIENT_BYTES: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Clients {
    pub(super) all: BTreeMap<Sequence, Client>,
    pub(super) by_id: BTreeMap<String, Sequence>,
    by_connection: BTreeMap<Vec<u8>, Sequence>,
}

#[derive(Debug)]
pub(super) struct Client {
    id: String,
    pub(super) heartbeat_inbox: String,
    /// Empty in protocol 0.
    connection: Vec<u8>,
    /// The ids of the client's subscriptions.
    pub(super) members: BTreeSet<u64>,
    /// Number of consecutive unanswered heartbeats.
    pub(super) failures: u32,
    awaits_answer: bool,
    /// Another client's pending request for this id, with its reply subject.
    challenger: Option<Box<(ConnectRequest, Vec<u8>)>>,
}

impl Client {
    fn bytes(&self) -> u64 {
        let texts = 2 * (self.id.len() + self.connection.len()) + self.heartbeat_inbox.len();
        (CLIENT_BYTES + texts) as u64
    }
}

impl Clients {
    /// Whether the sender of a publish is registered.
    #[inline]
    pub(super) fn knows(&self, connection: &[u8], id: &str) -> bool {
        if connection.is_empty() {
            self.by_id.contains_key(id)
        } else {
            self.by_connection.contains_key(connection)
        }
    }

    pub(super) fn check_invariants(&self) {
        let Clients {
            all,
            by_id,
            by_connection,
        } = self;
        assert_eq!(by_id.len(), all.len(), "an id has one client");
        assert!(by_id.iter().all(|(id, number)| all[number].id == *id));
        assert!(
            by_connection
                .iter()
                .all(|(id, number)| all[number].connection == *id)
        );
    }
}

impl Adapter {
    pub(super) fn connect(&mut self, message: &Publication<'_>, io: &mut Io<'_>) {
        let reply = self.reply_of(message);
        match ConnectRequest::decode(message.payload) {
            Ok(request) => self.admit(request, reply, io),
            Err(_) => self.reject_connect(reply, INVALID_CONNECT),
        }
    }

    fn admit(&mut self, request: ConnectRequest, reply: Vec<u8>, io: &mut Io<'_>) {
        let id = &request.client_id;
        let connection = &request.connection_id;
        let holder = self.clients.by_id.get(id).copied();
        let is_in_id = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        let is_foreign = |client: &Sequence| holder != Some(*client);
        let refusal = if !(self.subjects).may_send_to(request.heartbeat_inbox.as_bytes())
            || id.len().max(connection.len()) > TEXT_BYTES_MAX
        {
            INVALID_CONNECT
        } else if id.is_empty() || !id.bytes().all(is_in_id) {
            INVALID_ID
        } else if (self.clients.by_connection.get(connection)).is_some_and(is_foreign) {
            INVALID_CONNECT
        } else if let Some(holder) = holder {
            return self.challenge(holder, request, reply, io);
        } else if !io.may_grow {
            NO_RESOURCES
        } else {
            return self.register(request, reply, io);
        };
        self.reject_connect(reply, refusal);
    }

    /// Checks whether the current holder of an id is alive, before admitting a new client with that
    /// id.
    fn challenge(&mut self, holder: Sequence, new: ConnectRequest, to: Vec<u8>, io: &mut Io<'_>) {
        let client = self.clients.all.get_mut(&holder).expect("the owner of an id is registered");
        if client.challenger.is_some() {
            self.reject_connect(to, ID_TAKEN);
        } else if io.clients.exists(client.heartbeat_inbox.as_bytes()) {
            client.challenger = Some(Box::new((new, to)));
            self.send_heartbeat(holder, CHALLENGE_WAIT);
        } else {
            self.register(new, to, io);
        }
    }

    /// Registers a client, replacing any client with the same id.
    fn register(&mut self, request: ConnectRequest, reply: Vec<u8>, io: &mut Io<'_>) {
        if io.log.fault().is_some() {
            return self.reject_connect(reply, NO_RESOURCES);
        }
        let pattern = |subscription| self.subjects.pattern(subscription);
        let mut answer = ConnectResponse {
            publish_prefix: self.subjects.publishes.trim_end_matches('.').to_owned(),
            subscribe_subject: pattern(AdapterSubscription::Subscribes),
            unsubscribe_subject: pattern(AdapterSubscription::Unsubscribes),
            close_subject: pattern(AdapterSubscription::Closes),
            close_subscription_subject: pattern(AdapterSubscription::SubscriptionCloses),
            protocol: 1,
            ..ConnectResponse::default()
        };
        if request.protocol >= 1 {
            answer.ping_subject = pattern(AdapterSubscription::Pings);
            answer.ping_interval = request.ping_interval;
            answer.ping_max_out = request.ping_max_out;
        }
        let id = request.client_id;
        let inbox = request.heartbeat_inbox;
        let client = records::add_client(&id, &inbox, &request.connection_id, io);
        self.add_client(client, id, inbox, request.connection_id);
        self.wake(Timer::Client(client), self.options.heartbeat_interval);
        let answer = WhenDurable::Answer(reply, answer.encode_to_vec());
        self.records.when_durable(answer);
    }

    pub(super) fn add_client(&mut self, number: Sequence, id: String, inbox: String, own: Vec<u8>) {
        if let Some(earlier) = self.clients.by_id.get(&id).copied() {
            self.remove_client(earlier, None);
        }
        self.clients.by_id.insert(id.clone(), number);
        if !own.is_empty() {
            self.clients.by_connection.insert(own.clone(), number);
        }
        let client = Client {
            id,
            heartbeat_inbox: inbox,
            connection: own,
            members: BTreeSet::new(),
            failures: 0,
            awaits_answer: false,
            challenger: None,
        };
        self.bytes += client.bytes();
        self.clients.all.insert(number, client);
    }

    fn reject_connect(&mut self, to: Vec<u8>, error: &str) {
        self.count_failure(Failed::Connect, error);
        let answer = ConnectResponse {
            error: error.to_owned(),
            ..ConnectResponse::default()
        };
        self.answer(to, &answer);
    }

    /// Removes a client and closes its subscriptions. The response is sent to `reply` once the
    /// removal is durable.
    pub(super) fn remove_client(&mut self, number: Sequence, reply: Option<Vec<u8>>) {
        let Some(client) = self.clients.all.remove(&number) else {
            return;
        };
        self.bytes -= client.bytes();
        self.clients.by_id.remove(&client.id);
        if self.clients.by_connection.get(&client.connection) == Some(&number) {
            self.clients.by_connection.remove(&client.connection);
        }
        self.timers.cancel(Timer::Client(number));
        self.records.remove(number);
        self.depart(client.members, reply);
        if let Some(challenger) = client.challenger {
            self.reject_connect(challenger.1, ID_TAKEN);
        }
    }

    pub(super) fn close(&mut self, message: &Publication<'_>, io: &mut Io<'_>) {
        let reply = self.reply_of(message);
        let found = CloseRequest::decode(message.payload)
            .map(|request| self.clients.by_id.get(&request.client_id).copied());
        let error = match found {
            Ok(Some(number)) => {
                let challenger = self.client(number).challenger.take();
                self.remove_client(number, Some(reply));
                if let Some(challenger) = challenger {
                    self.admit(challenger.0, challenger.1, io);
                }
                return;
            }
            Ok(None) => UNKNOWN_CLIENT.to_owned(),
            Err(_) => INVALID_CLOSE.to_owned(),
        };
        self.count_failure(Failed::Registration, &error);
        self.answer(reply, &Outcome { error });
    }

    pub(super) fn ping(&mut self, message: &Publication<'_>) {
        let Ok(ping) = Ping::decode(message.payload) else {
            return self.count_failure(Failed::Decoding, "");
        };
        let mut answer = Outcome::default();
        match self.clients.by_connection.get(&ping.connection_id).copied() {
            None => {
                self.count_failure(Failed::Registration, NOT_REGISTERED);
                answer.error = NOT_REGISTERED.to_owned();
            }
            Some(number) => {
                let client = self.client(number);
                if client.failures > 0 && !client.awaits_answer {
                    self.send_heartbeat(number, self.options.heartbeat_timeout);
                }
            }
        }
        self.answer(self.reply_of(message), &answer);
    }

    fn client(&mut self, number: Sequence) -> &mut Client {
        self.clients.all.get_mut(&number).expect("the client is registered")
    }

    /// Starts heartbeats for the clients recovered from the log. They get a full interval to
    /// reconnect.
    pub(super) fn begin_heartbeats(&mut self) {
        let at = self.time.now.after(self.options.heartbeat_interval);
        for number in self.clients.all.keys() {
            self.timers.set(Timer::Client(*number), at);
        }
    }

    fn send_heartbeat(&mut self, number: Sequence, wait: Duration) {
        let client = self.client(number);
        client.awaits_answer = true;
        let to = client.heartbeat_inbox.clone().into_bytes();
        self.effects.push_back(StreamEffect::Send(OutboundMessage {
            to,
            reply: self.subjects.inbox(HEARTBEAT, number),
            ..OutboundMessage::default()
        }));
        self.wake(Timer::Client(number), wait);
    }

    pub(super) fn heartbeat_answered(&mut self, number: Sequence) {
        let Some(client) = self.clients.all.get_mut(&number) else {
            return;
        };
        if let Some(challenger) = client.challenger.take() {
            self.reject_connect(challenger.1, ID_TAKEN);
        }
        self.note_failures(number, 0);
    }

    /// Handles a client's timer: either a heartbeat is due, or its response has timed out.
    pub(super) fn review_client(&mut self, number: Sequence, io: &mut Io<'_>) {
        let failures_max = self.options.heartbeat_failures_max;
        let client = self.client(number);
        if !client.awaits_answer {
            return self.send_heartbeat(number, self.options.heartbeat_timeout);
        }
        let failures = client.failures.saturating_add(1);
        if let Some(challenger) = client.challenger.take() {
            self.note_failures(number, failures);
            self.register(challenger.0, challenger.1, io);
        } else if failures > failures_max {
            self.count_failure(Failed::Heartbeats, "");
            self.remove_client(number, None);
        } else {
            self.note_failures(number, failures);
        }
    }

    /// Records the outcome of a heartbeat, and schedules the next.
    fn note_failures(&mut self, number: Sequence, failures: u32) {
        self.wake(Timer::Client(number), self.options.heartbeat_interval);
        let client = self.clients.all.get_mut(&number).expect("the client is registered");
        client.awaits_answer = false;
        // Update the client's subscriptions if it starts or stops failing.
        if (std::mem::replace(&mut client.failures, failures) > 0) != (failures > 0) {
            for member in &client.members {
                self.groups.set_failing(*member, failures > 0);
            }
        }
    }
}
