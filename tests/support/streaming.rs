//! A client of NATS Streaming that can send any request, and a server for it.
//!
//! The client has no thread: it answers heartbeats only while it waits for something.

use super::{Folder, Launch, Message, RawClient, Server};
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
pub(crate) use trunkline_stan::protocol::{Message as Protobuf, *};

pub(crate) const DISCOVER: &str = "_STAN.discover.test-cluster";
/// Both servers log this when they take requests.
pub(crate) const READY: &str = "Streaming Server is ready";
/// Only a hanging server takes so long.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// A server with a file store that it keeps over restarts, and with a monitoring port.
#[derive(Debug)]
pub(crate) struct StanServer {
    // The server ends before its store is removed.
    server: Option<Server>,
    launch: Launch,
    /// The configuration outside of the block `streaming`. A change counts from the next start.
    pub(crate) outside: String,
    /// The lines in the block `streaming`. A change counts from the next start.
    pub(crate) lines: String,
    store: Folder,
}

impl StanServer {
    /// Starts a server with these lines in its block `streaming`.
    pub(crate) fn start(launch: Launch, lines: &str) -> Self {
        Self::start_with(launch, lines, "")
    }

    /// [`Self::start`] with more configuration outside of the block.
    pub(crate) fn start_with(launch: Launch, lines: &str, outside: &str) -> Self {
        let mut this = Self {
            server: None,
            launch: launch.flags(["-m", "-1"]),
            outside: outside.to_owned(),
            lines: lines.to_owned(),
            store: Folder::create().expect("a folder"),
        };
        this.start_again();
        this
    }

    /// The configuration file. `STORE` in [`Self::outside`] stands for the store's folder.
    pub(crate) fn config(&self) -> String {
        let store = format!("{:?}", self.store());
        let outside = self.outside.replace("STORE", &store);
        let lines = &self.lines;
        format!("{outside}\nstreaming {{\nstore: file\ndir: {store}\n{lines}\n}}")
    }

    /// The running server.
    pub(crate) fn server(&self) -> &Server {
        self.server.as_ref().expect("the server runs")
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.server().address()
    }

    pub(crate) fn store(&self) -> &Path {
        self.store.path()
    }

    pub(crate) fn is_trunkline(&self) -> bool {
        self.launch.is_trunkline()
    }

    /// A registered client without credentials.
    pub(crate) fn client(&self, id: &str) -> StanClient {
        StanClient::connect(self.address(), id)
    }

    /// Ends the server with a signal: `INT` for a clean stop, or `KILL`.
    pub(crate) fn stop(&mut self, signal: &str) {
        let mut server = self.server.take().expect("the server runs");
        server.stop(signal, PATIENCE).expect("the server ends");
    }

    /// Starts the server on the store as it is, and waits until it takes requests.
    pub(crate) fn start_again(&mut self) {
        let server = self.launch.clone().config_line(&self.config()).start();
        let server = server.unwrap_or_else(|error| panic!("{error}"));
        assert!(server.logs_within(READY, PATIENCE), "{}", server.log());
        self.server = Some(server);
    }

    /// [`Self::stop`], then [`Self::start_again`].
    pub(crate) fn restart(&mut self, signal: &str) {
        self.stop(signal);
        self.start_again();
    }
}

/// An error of a request is the server's text, `no responders` or `no answer`.
#[derive(Debug)]
pub(crate) struct StanClient {
    pub(crate) raw: RawClient,
    /// What [`Self::register`] sends.
    pub(crate) hello: ConnectRequest,
    /// What the server has answered to it.
    pub(crate) subjects: ConnectResponse,
    pub(crate) answers_heartbeats: bool,
    /// How many it has read.
    pub(crate) heartbeats: u32,
    /// How long it waits for an answer.
    pub(crate) patience: Duration,
    credentials: String,
    /// The client subscribes to all subjects below this one.
    prefix: String,
    inboxes: u64,
    /// Messages that have come while the client waited for others.
    kept: VecDeque<Message>,
}

#[derive(Debug, Clone)]
pub(crate) struct Subscription {
    pub(crate) channel: String,
    pub(crate) inbox: String,
    pub(crate) ack_inbox: String,
}

/// A subscription to all messages of a channel, with a window of 1,024 and an ack wait that no test
/// outlasts. [`StanClient::subscribe`] adds the client id and the inbox.
pub(crate) fn all_of(channel: &str) -> SubscriptionRequest {
    SubscriptionRequest {
        channel: channel.to_owned(),
        max_in_flight: 1024,
        ack_wait: 600,
        start_position: start::FIRST,
        ..SubscriptionRequest::default()
    }
}

/// [`all_of`] with a durable name and a group. Each may be empty.
pub(crate) fn named(channel: &str, durable: &str, group: &str) -> SubscriptionRequest {
    SubscriptionRequest {
        durable: durable.to_owned(),
        group: group.to_owned(),
        ..all_of(channel)
    }
}

impl StanClient {
    /// Connects without credentials, and registers.
    pub(crate) fn connect(address: SocketAddr, id: &str) -> Self {
        let mut client = Self::unregistered(address, id, "");
        client.register().expect("the server takes the client");
        client
    }

    /// Only connects to NATS. `credentials` are further fields of `CONNECT`, each with a comma
    /// before it.
    pub(crate) fn unregistered(address: SocketAddr, id: &str, credentials: &str) -> Self {
        static CLIENTS: AtomicU64 = AtomicU64::new(0);
        let number = CLIENTS.fetch_add(1, Ordering::Relaxed);
        let prefix = format!("_INBOX.stan{number}");
        Self {
            raw: join(address, credentials, &prefix),
            hello: ConnectRequest {
                client_id: id.to_owned(),
                heartbeat_inbox: format!("{prefix}.heartbeat"),
                protocol: 1,
                connection_id: format!("connection{number}").into_bytes(),
                ping_interval: 5,
                ping_max_out: 88,
            },
            subjects: ConnectResponse::default(),
            answers_heartbeats: true,
            heartbeats: 0,
            patience: PATIENCE,
            credentials: credentials.to_owned(),
            prefix,
            inboxes: 0,
            kept: VecDeque::new(),
        }
    }

    /// Replaces the NATS connection, as a library does. Unread messages are lost.
    pub(crate) fn reconnect(&mut self, address: SocketAddr) {
        self.raw = join(address, &self.credentials, &self.prefix);
        self.kept.clear();
    }

    pub(crate) fn register(&mut self) -> Result<(), String> {
        let answer: ConnectResponse = self.ask(DISCOVER, &self.hello.encode_to_vec())?;
        outcome(&answer.error)?;
        self.subjects = answer;
        Ok(())
    }

    pub(crate) fn ping(&mut self) -> Result<(), String> {
        let connection_id = self.hello.connection_id.clone();
        let subject = self.subjects.ping_subject.clone();
        let ping = Ping { connection_id };
        outcome(&self.ask::<Outcome>(&subject, &ping.encode_to_vec())?.error)
    }

    pub(crate) fn close(&mut self) -> Result<(), String> {
        let client_id = self.hello.client_id.clone();
        let request = CloseRequest { client_id }.encode_to_vec();
        let subject = self.subjects.close_subject.clone();
        outcome(&self.ask::<Outcome>(&subject, &request)?.error)
    }

    /// A publish of this client with a new guid.
    pub(crate) fn message(&mut self, channel: &str, data: impl AsRef<[u8]>) -> Publish {
        Publish {
            client_id: self.hello.client_id.clone(),
            guid: self.new_inbox(),
            channel: channel.to_owned(),
            reply: String::new(),
            data: data.as_ref().to_vec(),
            connection_id: self.hello.connection_id.clone(),
        }
    }

    /// Publishes, and panics unless the server acknowledges it.
    #[track_caller]
    pub(crate) fn publish(&mut self, channel: &str, data: impl AsRef<[u8]>) {
        assert_eq!(self.try_publish(channel, data), Ok(()));
    }

    pub(crate) fn try_publish(
        &mut self,
        channel: &str,
        data: impl AsRef<[u8]>,
    ) -> Result<(), String> {
        let message = self.message(channel, data);
        self.publish_on(channel, &message)
    }

    /// Sends any publish to the NATS subject of `channel`.
    pub(crate) fn publish_on(&mut self, channel: &str, message: &Publish) -> Result<(), String> {
        let subject = format!("{}.{channel}", self.subjects.publish_prefix);
        let ack: PublishAck = self.ask(&subject, &message.encode_to_vec())?;
        assert_eq!(ack.guid, message.guid, "the guid of the ack");
        outcome(&ack.error)
    }

    #[track_caller]
    pub(crate) fn subscribe(&mut self, request: SubscriptionRequest) -> Subscription {
        self.try_subscribe(request).expect("a subscription")
    }

    /// Fills in the client id and a new inbox, where the request has none.
    pub(crate) fn try_subscribe(
        &mut self,
        mut request: SubscriptionRequest,
    ) -> Result<Subscription, String> {
        if request.client_id.is_empty() {
            request.client_id.clone_from(&self.hello.client_id);
        }
        if request.inbox.is_empty() {
            request.inbox = self.new_inbox();
        }
        let subject = self.subjects.subscribe_subject.clone();
        let answer: SubscriptionResponse = self.ask(&subject, &request.encode_to_vec())?;
        outcome(&answer.error).map(|()| Subscription {
            channel: request.channel,
            inbox: request.inbox,
            ack_inbox: answer.ack_inbox,
        })
    }

    pub(crate) fn unsubscribe(&mut self, subscription: &Subscription) -> Result<(), String> {
        self.leave(&self.subjects.unsubscribe_subject.clone(), subscription)
    }

    pub(crate) fn close_subscription(&mut self, subscription: &Subscription) -> Result<(), String> {
        let subject = self.subjects.close_subscription_subject.clone();
        self.leave(&subject, subscription)
    }

    fn leave(&mut self, subject: &str, subscription: &Subscription) -> Result<(), String> {
        let request = UnsubscribeRequest {
            client_id: self.hello.client_id.clone(),
            channel: subscription.channel.clone(),
            inbox: subscription.ack_inbox.clone(),
        };
        let answer: SubscriptionResponse = self.ask(subject, &request.encode_to_vec())?;
        outcome(&answer.error)
    }

    /// The next delivery of a subscription. It is not acknowledged.
    #[track_caller]
    pub(crate) fn next(&mut self, subscription: &Subscription) -> Delivery {
        let delivery = self.next_within(subscription, PATIENCE);
        delivery.expect("a delivery")
    }

    pub(crate) fn next_within(
        &mut self,
        subscription: &Subscription,
        within: Duration,
    ) -> Option<Delivery> {
        let found = self.next_of_any(&[subscription], within);
        found.map(|(_, delivery)| delivery)
    }

    /// The next delivery of one of these subscriptions, with its index.
    pub(crate) fn next_of_any(
        &mut self,
        subscriptions: &[&Subscription],
        within: Duration,
    ) -> Option<(usize, Delivery)> {
        let index = |it: &Message| subscriptions.iter().position(|one| one.inbox == it.subject);
        let message = self.await_message(within, |message| index(message).is_some())?;
        let delivery = Delivery::decode(&message.body[..]).expect("a delivery in protobuf");
        Some((index(&message)?, delivery))
    }

    pub(crate) fn ack(&mut self, subscription: &Subscription, sequence: u64) {
        // The type `Ack` lacks field 1, the channel. `CloseRequest` has a text with that number.
        let client_id = subscription.channel.clone();
        let mut ack = CloseRequest { client_id }.encode_to_vec();
        ack.extend(Ack { sequence }.encode_to_vec());
        self.raw.publish(&subscription.ack_inbox, &ack);
    }

    /// A subject on which the client listens.
    pub(crate) fn new_inbox(&mut self) -> String {
        self.inboxes += 1;
        format!("{}.{}", self.prefix, self.inboxes)
    }

    /// Sends any bytes as a request, and waits for the answer.
    pub(crate) fn ask<T: Protobuf + Default>(
        &mut self,
        subject: &str,
        body: &[u8],
    ) -> Result<T, String> {
        let reply = self.begin(subject, body);
        self.answer(&reply)
    }

    /// Sends a request. Returns the subject of its answer.
    pub(crate) fn begin(&mut self, subject: &str, body: &[u8]) -> String {
        let reply = self.new_inbox();
        self.raw.publish(&format!("{subject} {reply}"), body);
        reply
    }

    pub(crate) fn answer<T: Protobuf + Default>(&mut self, reply: &str) -> Result<T, String> {
        let answer = self.await_message(self.patience, |message| message.subject == reply);
        let answer = answer.ok_or("no answer")?;
        if answer.status() == Some(503) {
            return Err("no responders".to_owned());
        }
        Ok(T::decode(&answer.body[..]).unwrap_or_else(|_| panic!("no protobuf: {answer:?}")))
    }

    /// Reads until so many more heartbeats have come.
    #[track_caller]
    pub(crate) fn await_heartbeats(&mut self, count: u32) {
        let goal = self.heartbeats + count;
        let end = Instant::now() + PATIENCE;
        while self.heartbeats < goal {
            assert!(self.read(end), "no heartbeat has come");
        }
    }

    /// Takes the first message that `fits`, and keeps the others.
    pub(crate) fn await_message(
        &mut self,
        within: Duration,
        fits: impl Fn(&Message) -> bool,
    ) -> Option<Message> {
        let end = Instant::now() + within;
        let mut seen = 0;
        loop {
            if let Some(index) = self.kept.range(seen..).position(&fits) {
                return self.kept.remove(seen + index);
            }
            seen = self.kept.len();
            if !self.read(end) {
                return None;
            }
        }
    }

    /// Reads one message or heartbeat. Returns whether one has come in time.
    fn read(&mut self, end: Instant) -> bool {
        let left = end.saturating_duration_since(Instant::now());
        let message = self.raw.patience(left).message();
        self.raw.patience(PATIENCE);
        match message {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => return false,
            Err(error) => panic!("{}: {error}", self.hello.client_id),
            Ok(message) if message.subject == self.hello.heartbeat_inbox => {
                self.heartbeats += 1;
                if self.answers_heartbeats {
                    self.raw.publish(&message.reply, b"");
                }
            }
            Ok(message) => self.kept.push_back(message),
        }
        true
    }
}

fn join(address: SocketAddr, credentials: &str, prefix: &str) -> RawClient {
    let options = r#""verbose":false,"pedantic":false,"headers":true,"no_responders":true"#;
    let mut raw = RawClient::join(address, &format!("{{{options}{credentials}}}"));
    // Without a `sync`, before whose answer a delivery may come.
    let line = format!("SUB {prefix}.* stan\r\n");
    raw.send(line.as_bytes()).expect("the server reads");
    raw
}

fn outcome(error: &str) -> Result<(), String> {
    match error {
        "" => Ok(()),
        text => Err(text.to_owned()),
    }
}
