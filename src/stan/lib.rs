//! NATS Streaming, as a service on a stream, sans-IO.
//!
//! The *adapter* serves the clients of NATS Streaming from streams and consumers. It is a part of
//! the stream [`mapping::CLIENTS_STREAM`], and runs where that stream leads (docs/decisions/0028).
//! It reaches channels as any client of JetStream does, so they may be on any shard or server.
//!
//! | file | what |
//! |---|---|
//! | `service` | the registration with JetStream; starts and stops the adapter |
//! | `protocol` | the messages of NATS Streaming |
//! | `mapping` | channels as streams, and subscriptions as consumers |
//! | `subjects` | where the adapter listens, and where it may send |
//! | `founder` | creates the stream of the clients |
//! | `records` | what the log has of clients and subscriptions, and the start from it |
//! | `clients` | connects, pings, heartbeats and closes |
//! | `channels` | finds, creates and deletes the streams of channels |
//! | `publishing` | messages on their way into a channel |
//! | `subscribing` | requests to begin and to end subscriptions |
//! | `groups` | the consumer of a subscription or a queue group |
//! | `delivering` | pulls, deliveries and acks |
//! | `windows` | which member of a group gets a message |
//! | `unacked` | the bytes that each client has got and has not acknowledged |
//! | `calls` | requests to the JetStream API, repeated until they are answered |
//! | `lease` | keeps a deposed leader from acting |
//! | `failures` | errors, as the monitor counts them |
//! | `timers`, `report` | what is due; what the monitor shows |
//!
//! Invariants
//! - No change of a client or a subscription is confirmed before it is durable.
//! - The adapter holds nothing whose loss loses a message. Consumers know what is pending.
//! - No number is used twice, so a late answer or timer finds nothing.
//!
//! The other parts of NATS Streaming
//!
//! | where | what | why there |
//! |---|---|---|
//! | `configuration::config::streaming` | options | they are read with all others |
//! | `jetstream::config::channel` | the mark of a channel | it changes two limits of a stream |
//! | `jetstream::consumer::bulk` | acks for many messages | they change a consumer's progress |
//! | `server::monitor` | the pages `/streaming` | they ask all shards |
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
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
pub use service::{StanFactory, adapter_in};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use subjects::AdapterSubscription;
use subjects::Subjects;
use subscribing::Departures;
use timers::{Timer, Timers};
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::secrets::Secrets;
use trunkline_configuration::config::streaming::Streaming;
use trunkline_jetstream::consumer::{Interest, Moment};
use trunkline_jetstream::failures::Failures;
use trunkline_jetstream::stream::service::ServiceLog;
use trunkline_jetstream::stream::{OutboundMessage, Publication, Rest, StreamEffect};
use trunkline_log::Sequence;

/// Bytes of a name, an id or an inbox.
const TEXT_BYTES_MAX: usize = 1024;

/// JetStream's text for a full disk, or for no memory.
const NO_RESOURCES: &str = "insufficient resources";

/// How long another server with the same cluster id has to answer, and when it is asked again.
const PROBE_WAIT: Duration = Duration::from_millis(250);
const PROBE_AGAIN: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Adapter {
    options: Arc<Streaming>,
    subjects: Subjects,
    stage: Stage,
    random: Secrets,
    payload_max: usize,
    /// Of one client.
    unacked_bytes_max: usize,
    /// Of the present call.
    time: Moment,
    last_number: u64,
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
    /// About the memory of its clients, channels and subscriptions.
    bytes: u64,
    effects: VecDeque<StreamEffect>,
    lease: Lease,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// It reads its records from this one on.
    Loading(Sequence),
    /// It has asked whether another server has its cluster id.
    Probing,
    /// One has.
    Yielding,
    Serving,
}

/// What the adapter may use during a call.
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
    /// `created` is the time of its stream. `None` if the server has no NATS Streaming.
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
                now: Now::ZERO,
                wall: 0,
            },
            last_number: 0,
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

    /// Follows a reload of `max_pending`.
    pub fn set_max_pending(&mut self, bytes: usize) {
        self.unacked_bytes_max = unacked::bytes_max(bytes);
    }

    /// Follows a reload.
    pub fn set_options(&mut self, options: &Arc<Streaming>) {
        if !Arc::ptr_eq(&self.options, options) {
            let old = std::mem::replace(&mut self.options, Arc::clone(options));
            if old != *options && self.stage == Stage::Serving {
                self.list_channels(0);
            }
        }
    }

    /// Takes what one of its subscriptions has got. It must run then.
    fn take(
        &mut self,
        subscription: AdapterSubscription,
        message: &Publication<'_>,
        io: &mut Io<'_>,
    ) {
        self.time = io.time;
        match subscription {
            AdapterSubscription::Publishes => self.publish(message, io),
            AdapterSubscription::Deliveries(number) => self.take_delivery(number, message, io),
            AdapterSubscription::Inbox => {
                match self.subjects.read_inbox(message.subject.as_bytes()) {
                    Some((subjects::ACK, member)) => self.take_ack(member, message.payload),
                    _ if message.headers.starts_with(b"NATS/1.0 503") => {}
                    Some((subjects::HEARTBEAT, client)) => self.heartbeat_answered(client),
                    Some((subjects::PROBE, _)) if self.stage == Stage::Probing => self.yield_id(),
                    _ => {}
                }
            }
            AdapterSubscription::Answers => {
                match self.subjects.read_own(message.subject.as_bytes()) {
                    Some((subjects::STORED, ticket)) => self.take_stored(ticket, message),
                    Some((subjects::ANSWER, call)) => self.take_answer(call, message, io),
                    _ => {}
                }
            }
            AdapterSubscription::Pings => self.ping(message),
            AdapterSubscription::Connects => self.connect(message, io),
            AdapterSubscription::Closes => self.close(message, io),
            AdapterSubscription::Subscribes => self.subscribe(message, io),
            AdapterSubscription::Unsubscribes => self.unsubscribe(message, true, io),
            AdapterSubscription::SubscriptionCloses => self.unsubscribe(message, false, io),
            AdapterSubscription::Advisories => self.take_advisory(message.subject.as_bytes()),
            AdapterSubscription::Presence => {}
        }
    }

    /// Does one slice of the work that is left.
    pub fn run(&mut self, io: &mut Io<'_>) -> Rest {
        self.time = io.time;
        let rest = self.run_slice(io);
        self.lease
            .review(&mut io.log, self.time.now, self.effects.len());
        rest
    }

    fn run_slice(&mut self, io: &mut Io<'_>) -> Rest {
        if let Stage::Loading(from) = self.stage {
            match self.load_some(from, io) {
                Rest::Idle => self.probe(io),
                rest => return rest,
            }
        }
        let slice = io.log.slice();
        while !io.log.meter.has_reached(slice)
            && let Some(timer) = self.timers.take_due(self.time.now)
        {
            io.log.meter.count(price::LOOK_UP);
            self.do_due(timer, io);
        }
        if self.stage != Stage::Serving {
            return Rest::Idle;
        }
        let rest = self.depart_some(io).or(self.confirm_some(io));
        let rest = rest.or(self.serve_channels(io)).or(self.serve_groups(io));
        if self.records.can_go_on(&io.log) || self.channels.are_due() {
            Rest::More
        } else {
            rest
        }
    }

    fn do_due(&mut self, timer: Timer, io: &mut Io<'_>) {
        match timer {
            Timer::Probe if self.stage == Stage::Probing => self.begin_serving(),
            Timer::Probe => self.probe(io),
            Timer::Publishes => self.forget_old_publishes(),
            Timer::Listing => self.list_channels(0),
            Timer::Call(number) => self.repeat_call(number, io),
            Timer::Client(client) => self.review_client(client, io),
            Timer::Channel(number) => self.channels.touch(number),
            Timer::Group(number) => self.groups.touch(number),
        }
    }

    /// Begins to serve, unless another server answers for the cluster id.
    fn probe(&mut self, io: &mut Io<'_>) {
        self.listen(AdapterSubscription::Inbox);
        let discover = self.subjects.pattern(AdapterSubscription::Connects);
        if !io.clients.has_receiver(discover.as_bytes(), b"") {
            return self.begin_serving();
        }
        self.stage = Stage::Probing;
        self.wake(Timer::Probe, PROBE_WAIT);
        self.effects.push_back(StreamEffect::Send(OutboundMessage {
            to: discover.into_bytes(),
            reply: self.subjects.inbox(subjects::PROBE, 0),
            ..OutboundMessage::default()
        }));
    }

    fn yield_id(&mut self) {
        self.stage = Stage::Yielding;
        self.wake(Timer::Probe, PROBE_AGAIN);
        self.warn(format!(
            "serves no clients: discovered another streaming server with cluster ID {:?}",
            self.options.cluster_id
        ));
    }

    fn begin_serving(&mut self) {
        self.stage = Stage::Serving;
        AdapterSubscription::FIXED
            .into_iter()
            .for_each(|subscription| self.listen(subscription));
        self.list_channels(0);
        self.begin_heartbeats();
    }

    /// Returns what is left to do for its host: the end of its subscriptions.
    pub fn end(mut self) -> VecDeque<StreamEffect> {
        self.effects
            .retain(|effect| !matches!(effect, StreamEffect::Send(_)));
        let subscriptions = AdapterSubscription::FIXED
            .into_iter()
            .chain(self.groups.subscriptions());
        let ends =
            subscriptions.map(|subscription| StreamEffect::Listen(subscription.for_host(), None));
        self.effects.extend(ends);
        self.effects
    }

    #[inline]
    pub fn poll_effect(&mut self) -> Option<StreamEffect> {
        let passes = !self.effects.is_empty() && self.lease.lets_pass(self.time.now);
        passes.then(|| self.effects.pop_front())?
    }

    /// When [`Adapter::run`] has something to do, if no event comes first.
    pub fn next_time(&self) -> Now {
        self.timers.next_time()
    }

    /// About the memory that it takes, without publishes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    fn new_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn wake(&mut self, timer: Timer, after: Duration) {
        self.timers.set(timer, self.time.now.after(after));
    }

    fn listen(&mut self, subscription: AdapterSubscription) {
        let pattern = Some(self.subjects.pattern(subscription));
        self.effects
            .push_back(StreamEffect::Listen(subscription.for_host(), pattern));
    }

    /// The reply subject of a request. Empty if the adapter must not send there.
    fn reply_of(&self, message: &Publication<'_>) -> Vec<u8> {
        if self.subjects.may_send_to(message.reply) {
            message.reply.to_vec()
        } else {
            Vec::new()
        }
    }

    /// Sends to a subject that was checked, unless that is empty.
    fn send(&mut self, to: Vec<u8>, payload: Vec<u8>) {
        if !to.is_empty() {
            self.effects.push_back(StreamEffect::Send(OutboundMessage {
                to,
                payload,
                ..OutboundMessage::default()
            }));
        }
    }

    fn answer(&mut self, to: Vec<u8>, answer: &impl Message) {
        self.send(to, answer.encode_to_vec());
    }

    /// `what` is the rest of a sentence about its stream.
    fn warn(&mut self, what: String) {
        self.effects.push_back(StreamEffect::Warn(what));
    }

    /// Panics if its parts contradict each other. The simulators call it after each step.
    pub fn check_invariants(&self) {
        let Adapter {
            clients,
            channels,
            groups,
            calls,
            last_number,
            // Their entries are found by numbers, and a number that has gone finds nothing.
            records: _,
            publishes: _,
            departures: _,
            timers: _,
            // Settings, figures and outputs.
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
            calls.keys().all(|number| number <= last_number),
            "no number is used twice"
        );
    }
}

#[cfg(test)]
mod tests;
