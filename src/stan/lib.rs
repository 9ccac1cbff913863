//! NATS Streaming, implemented as a sans-IO service on a stream.
//!
//! The *adapter* serves NATS Streaming clients from streams and consumers. It is part of the stream
//! [`mapping::CLIENTS_STREAM`], and runs on that stream's leader (docs/decisions/0028). It accesses
//! channels like any JetStream client, so they may be on any shard or server.
//!
//! | file | contents |
//! |---|---|
//! | `service` | the registration with JetStream; starts and stops the adapter |
//! | `protocol` | the messages of NATS Streaming |
//! | `mapping` | maps channels to streams, and subscriptions to consumers |
//! | `subjects` | the subjects that the adapter subscribes to, and those it may send to |
//! | `founder` | creates the clients stream |
//! | `records` | the log records of clients and subscriptions, and recovery from them |
//! | `clients` | connects, pings, heartbeats and closes |
//! | `channels` | finds, creates and deletes the streams of channels |
//! | `publishing` | publishes messages to a channel |
//! | `subscribing` | requests to start and end subscriptions |
//! | `groups` | the consumer of a subscription or a queue group |
//! | `delivering` | pulls, deliveries and acks |
//! | `windows` | chooses the member of a group that gets a message |
//! | `unacked` | each client's unacknowledged bytes |
//! | `calls` | JetStream API requests, retried until they are answered |
//! | `lease` | keeps a deposed leader from acting |
//! | `failures` | errors, as the monitor counts them |
//! | `timers`, `report` | timers; data for the monitor |
//!
//! Invariants
//! - No change to a client or a subscription is confirmed before it is durable.
//! - Losing the adapter's in-memory state never loses a message, because the consumers track what
//!   is pending.
//! - Ids are never reused, so a late response or timer finds nothing.
//!
//! The other parts of NATS Streaming
//!
//! | where | what | why there |
//! |---|---|---|
//! | `configuration::config::streaming` | options | they are read with all others |
//! | `jetstream::config::channel` | the mark of a channel | it changes two limits of a stream |
//! | `jetstream::consumer::bulk` | acks for many messages | they change a consumer's progress |
//! | `server::monitor` | the pages `/streaming` | they query all shards |
//!
//! This crate is internal to the Trunkline broker, not a public API: any release may change it.
#![forbid(unsafe_code)]

mod calls;
mod channels;
mod clients;
mod delivering;
mod failures;
mod founder;
mod groups;
mod lease;
pub mod mapping;
pub mod protocol;
mod publishing;
mod records;
pub mod report;
mod service;
mod subjects;
mod subscribing;
mod timers;
mod unacked;
mod windows;

use crate::protocol::Message;
use calls::Call;
use channels::Channels;
use clients::Clients;
use groups::Groups;
use lease::Lease;
use publishing::Publishes;
use records::Records;
use report::Counts;
pub use service::{StanFactory, find_adapter};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use subjects::{AdapterSubscription, Subjects};
use subscribing::Departures;
use timers::{Timer, Timers};
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::secrets::Secrets;
use trunkline_configuration::config::streaming::Streaming;
use trunkline_jetstream::consumer::{Interest, Moment};
use trunkline_jetstream::failures::Failures;
use trunkline_jetstream::stream::service::ServiceLog;
use trunkline_jetstream::stream::{OutboundMessage, Publication, SliceStatus, StreamEffect};
use trunkline_log::Sequence;

/// Maximum length of a name, an id or an inbox.
const TEXT_BYTES_MAX: usize = 1024;

/// JetStream's error message for a full disk or exhausted memory.
const NO_RESOURCES: &str = "insufficient resources";

/// How long to wait for another server with the same cluster id to respond. `PROBE_INTERVAL` is the
/// retry interval if one does.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Adapter {
    options: Arc<Streaming>,
    subjects: Subjects,
    stage: Stage,
    random: Secrets,
    payload_max: usize,
    /// The limit on unacknowledged bytes per client.
    unacked_bytes_max: usize,
    /// The time of the current call.
    time: Moment,
    last_id: u64,
    records: Records,
    clients: Clients,
    channels: Channels,
    publishes: Publishes,
    groups: Groups,
    departures: Departures,
    calls: BTreeMap<u64, Call>,
    timers: Timers,
    counts: Counts,
    failures: Failures,
    /// Estimated memory used by clients, channels and subscriptions.
    bytes: u64,
    effects: VecDeque<StreamEffect>,
    lease: Lease,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Recovering the records from this sequence on.
    Loading(Sequence),
    /// Waiting to see whether another server has the same cluster id.
    Probing,
    /// Another server has the cluster id, so this adapter does not serve.
    Yielding,
    Serving,
}

/// The context available to the adapter during a call.
pub struct Io<'a> {
    pub log: ServiceLog<'a>,
    pub clients: &'a mut dyn Interest,
    pub time: Moment,
    /// Whether clients and subscriptions may be added.
    pub may_grow: bool,
}

impl std::fmt::Debug for Io<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Io").field("time", &self.time).finish()
    }
}

impl Adapter {
    /// `created` is the stream's creation time. Returns `None` if NATS Streaming is not configured.
    pub fn new(
        server: &trunkline_jetstream::api::Server,
        created: i64,
        mut random: Secrets,
    ) -> Option<Adapter> {
        let options = Arc::clone(server.streaming.as_ref()?);
        Some(Adapter {
            subjects: Subjects::new(&options, server.site, created, random.next_u64()),
            options,
            stage: Stage::Loading(0),
            random,
            payload_max: server.max_payload,
            unacked_bytes_max: unacked::bytes_max(server.max_pending),
            time: Moment {
                now: MonoTime::ZERO,
                wall: 0,
            },
            last_id: 0,
            records: Records::default(),
            clients: Clients::default(),
            channels: Channels::default(),
            publishes: Publishes::default(),
            groups: Groups::default(),
            departures: Departures::default(),
            calls: BTreeMap::new(),
            timers: Timers::default(),
            counts: Counts::default(),
            failures: Failures::default(),
            bytes: 0,
            effects: VecDeque::new(),
            lease: Lease::default(),
        })
    }

    /// Applies a reloaded `max_pending`.
    pub fn set_max_pending(&mut self, bytes: usize) {
        self.unacked_bytes_max = unacked::bytes_max(bytes);
    }

    /// Applies reloaded options.
    pub fn set_options(&mut self, options: &Arc<Streaming>) {
        if !Arc::ptr_eq(&self.options, options) {
            let old = std::mem::replace(&mut self.options, Arc::clone(options));
            if old != *options && self.stage == Stage::Serving {
                self.list_channels(0);
            }
        }
    }

    /// Handles a message on one of the adapter's subscriptions. The adapter must run afterwards.
    fn handle_message(
        &mut self,
        subscription: AdapterSubscription,
        message: &Publication<'_>,
        io: &mut Io<'_>,
    ) {
        self.time = io.time;
        let subject = message.subject.as_bytes();

        match subscription {
            AdapterSubscription::Publishes => self.handle_publish(message, io),
            AdapterSubscription::Deliveries(id) => self.handle_delivery(id, message, io),
            AdapterSubscription::Inbox => self.handle_inbox_message(message),
            AdapterSubscription::Responses => match self.subjects.parse_reply_subject(subject) {
                Some((subjects::STORED, publish)) => self.handle_publish_ack(publish, message),
                Some((subjects::CALL_RESPONSE, call)) => self.handle_response(call, message, io),
                _ => {}
            },
            AdapterSubscription::Pings => self.handle_ping(message),
            AdapterSubscription::Connects => self.handle_connect(message, io),
            AdapterSubscription::Closes => self.handle_close(message, io),
            AdapterSubscription::Subscribes => self.handle_subscribe(message, io),
            // The boolean is `is_permanent`: an unsubscribe also deletes a durable, and a close
            // does not.
            AdapterSubscription::Unsubscribes => self.handle_unsubscribe(message, true, io),
            AdapterSubscription::SubscriptionCloses => self.handle_unsubscribe(message, false, io),
            AdapterSubscription::Advisories => self.handle_advisory(subject),
            AdapterSubscription::Presence => {}
        }
    }

    /// Handles an ack, or a response to a heartbeat or a probe.
    fn handle_inbox_message(&mut self, message: &Publication<'_>) {
        let parsed = self.subjects.parse_inbox(message.subject.as_bytes());
        if let Some((subjects::ACK, member)) = parsed {
            return self.handle_ack(member, message.payload);
        }

        // "No responders" is not a response to a heartbeat or a probe.
        if message.headers.starts_with(b"NATS/1.0 503") {
            return;
        }
        match parsed {
            Some((subjects::HEARTBEAT, client)) => self.handle_heartbeat_reply(client),
            Some((subjects::PROBE, _)) if self.stage == Stage::Probing => self.yield_cluster_id(),
            _ => {}
        }
    }

    /// Runs one slice (a bounded amount) of the pending work.
    pub fn run(&mut self, io: &mut Io<'_>) -> SliceStatus {
        self.time = io.time;
        let status = self.run_slice(io);
        self.lease
            .update(&mut io.log, self.time.now, self.effects.len());
        status
    }

    fn run_slice(&mut self, io: &mut Io<'_>) -> SliceStatus {
        if let Stage::Loading(from) = self.stage {
            match self.recover_slice(from, io) {
                SliceStatus::Idle => self.probe(io),
                status => return status,
            }
        }

        let slice_end = io.log.slice_end();
        while !io.log.meter.has_reached(slice_end)
            && let Some(timer) = self.timers.take_due(self.time.now)
        {
            io.log.meter.count(cost::LOOKUP);
            self.handle_timer(timer, io);
        }

        if self.stage != Stage::Serving {
            return SliceStatus::Idle;
        }

        let status = self.process_departures(io).or(self.commit_slice(io));
        let status = status
            .or(self.advance_channels(io))
            .or(self.advance_groups(io));
        if self.records.can_progress(&io.log) || self.channels.has_due() {
            SliceStatus::More
        } else {
            status
        }
    }

    fn handle_timer(&mut self, timer: Timer, io: &mut Io<'_>) {
        match timer {
            Timer::Probe if self.stage == Stage::Probing => self.start_serving(),
            Timer::Probe => self.probe(io),
            Timer::Publishes => self.expire_publishes(),
            Timer::Listing => self.list_channels(0),
            Timer::Call(id) => self.retry_call(id, io),
            Timer::Client(client) => self.handle_client_timer(client, io),
            Timer::Channel(id) => self.channels.schedule(id),
            Timer::Group(id) => self.groups.schedule(id),
        }
    }

    /// Starts serving, unless another server responds for the cluster id.
    fn probe(&mut self, io: &mut Io<'_>) {
        self.listen(AdapterSubscription::Inbox);
        let discover = self.subjects.pattern(AdapterSubscription::Connects);
        if !io.clients.has_receiver(discover.as_bytes(), b"") {
            return self.start_serving();
        }

        self.stage = Stage::Probing;
        self.set_timer(Timer::Probe, PROBE_TIMEOUT);
        self.effects.push_back(StreamEffect::Send(OutboundMessage {
            to: discover.into_bytes(),
            reply: self.subjects.inbox(subjects::PROBE, 0),
            ..OutboundMessage::default()
        }));
    }

    fn yield_cluster_id(&mut self) {
        self.stage = Stage::Yielding;
        self.set_timer(Timer::Probe, PROBE_INTERVAL);
        self.warn(format!(
            "serves no clients: discovered another streaming server with cluster ID {:?}",
            self.options.cluster_id
        ));
    }

    fn start_serving(&mut self) {
        self.stage = Stage::Serving;
        for subscription in AdapterSubscription::FIXED {
            self.listen(subscription);
        }
        self.list_channels(0);
        self.start_heartbeats();
    }

    /// Stops the adapter, and returns the remaining effects for the JetStream code that runs it.
    /// They include the removal of its subscriptions.
    pub fn stop(mut self) -> VecDeque<StreamEffect> {
        self.effects
            .retain(|effect| !matches!(effect, StreamEffect::Send(_)));

        let subscriptions = AdapterSubscription::FIXED
            .into_iter()
            .chain(self.groups.subscriptions());
        let unsubscribes = subscriptions
            .map(|subscription| StreamEffect::Subscribe(subscription.to_host_id(), None));
        self.effects.extend(unsubscribes);
        self.effects
    }

    #[inline]
    pub fn poll_effect(&mut self) -> Option<StreamEffect> {
        if self.effects.is_empty() || !self.lease.try_release(self.time.now) {
            return None;
        }
        self.effects.pop_front()
    }

    /// The deadline for the next [`Adapter::run`], unless an event arrives first.
    pub fn next_deadline(&self) -> MonoTime {
        self.timers.next_deadline()
    }

    /// Estimated memory use, excluding publishes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn set_timer(&mut self, timer: Timer, delay: Duration) {
        self.timers.set(timer, self.time.now.after(delay));
    }

    fn listen(&mut self, subscription: AdapterSubscription) {
        let pattern = Some(self.subjects.pattern(subscription));
        self.effects
            .push_back(StreamEffect::Subscribe(subscription.to_host_id(), pattern));
    }

    /// A request's reply subject, or an empty one if the adapter must not send to it.
    fn reply_subject(&self, message: &Publication<'_>) -> Vec<u8> {
        if self.subjects.may_send_to(message.reply) {
            message.reply.to_vec()
        } else {
            Vec::new()
        }
    }

    /// Sends to a subject that has already been validated. Does nothing if it is empty.
    fn send(&mut self, to: Vec<u8>, payload: Vec<u8>) {
        if !to.is_empty() {
            self.effects.push_back(StreamEffect::Send(OutboundMessage {
                to,
                payload,
                ..OutboundMessage::default()
            }));
        }
    }

    fn respond(&mut self, to: Vec<u8>, response: &impl Message) {
        self.send(to, response.encode_to_vec());
    }

    /// Logs a warning. `text` is worded to follow the stream's name.
    fn warn(&mut self, text: String) {
        self.effects.push_back(StreamEffect::Warn(text));
    }

    /// Panics if the adapter's components are inconsistent. The simulators call this after each
    /// step.
    pub fn check_invariants(&self) {
        let Adapter {
            clients,
            channels,
            groups,
            calls,
            last_id,
            // No invariants to check: entries are looked up by id, and a stale id finds nothing.
            records: _,
            publishes: _,
            departures: _,
            timers: _,
            // Settings, statistics and outputs.
            options: _,
            subjects: _,
            stage: _,
            random: _,
            payload_max: _,
            unacked_bytes_max: _,
            time: _,
            counts: _,
            failures: _,
            bytes: _,
            effects: _,
            lease: _,
        } = self;

        clients.check_invariants();
        channels.check_invariants();
        groups.check_invariants();
        assert!(
            calls.keys().all(|id| id <= last_id),
            "no number is used twice"
        );
    }
}

#[cfg(test)]
mod tests;
