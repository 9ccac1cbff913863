//! Simulates the adapter with real streams and consumers, under random requests, losses and
//! restarts.

use super::{StanFactory, find_adapter};
use crate::protocol::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::rng::Rng;
use trunkline_base::subject::{Subject, matches};
use trunkline_configuration::config::streaming::Streaming;
use trunkline_jetstream::api::Server;
use trunkline_jetstream::config::{AccountLimits, ServerLimits};
use trunkline_jetstream::consumer::{Interest, Moment};
use trunkline_jetstream::host::{JetStreamAccount, Location, Output};
use trunkline_jetstream::interest::{InterestChange, InterestId};
use trunkline_jetstream::json::UnknownFields;
use trunkline_jetstream::stream::Publication;
use trunkline_jetstream::stream::service::Services;

const ACK_WAIT: Duration = Duration::from_secs(2);
/// The durable name and the group of each kind of subscription. The last kind is never
/// unsubscribed.
const KINDS: [(&str, &str); 5] = [("", ""), ("d", ""), ("", "g"), ("d", "g"), ("kept", "g")];

/// A message: destination subject, displayed subject, reply subject, headers and payload.
type Sent = [Vec<u8>; 5];

#[derive(Default)]
struct Network {
    subscriptions: BTreeMap<InterestId, Box<str>>,
    /// The client whose connection is lost.
    absent: Option<String>,
}

impl Interest for Network {
    fn exists(&mut self, subject: &[u8]) -> bool {
        let is_absent = |id: &String| subject.starts_with(format!("in.{id}.").as_bytes());
        subject.starts_with(b"in.") && !self.absent.as_ref().is_some_and(is_absent)
            || (self.subscriptions.values()).any(|it| matches(it.as_bytes(), subject))
    }

    fn has_receiver(&mut self, subject: &[u8], _group: &[u8]) -> bool {
        (self.subscriptions.values()).any(|it| it.as_bytes() == subject)
    }
}

struct Member {
    request: SubscriptionRequest,
    ack_inbox: String,
    /// The unacknowledged messages, each with its delivery time.
    unacked: BTreeMap<u64, (MonoTime, Vec<u8>)>,
}

struct World {
    jetstream: JetStreamAccount,
    network: Network,
    rng: Rng,
    time: Moment,
    travelling: VecDeque<Sent>,
    /// One in `loss` messages between the adapter and JetStream is dropped. 0 drops none.
    loss: usize,
    /// Since this time, the adapter has had no reason to take messages back from members.
    calm_since: MonoTime,
    requests: u64,
    members: BTreeMap<String, Member>,
    /// The payloads of the acknowledged publishes to `a`. `handled` has those that the group `kept`
    /// has acknowledged.
    stored: BTreeSet<Vec<u8>>,
    handled: BTreeSet<Vec<u8>>,
}

fn server(has_streaming: bool) -> Arc<Server> {
    let mut options = Streaming {
        max_channels: 3,
        ..Streaming::default()
    };
    options.limits.max_subscriptions = 8;
    let mut brief = options.limits;
    brief.max_inactivity = Duration::from_secs(3);
    options.channels.push(("b".into(), brief));
    Arc::new(Server {
        name: "s".into(),
        version: "2.15.1".into(),
        domain: String::new(),
        ack_format: trunkline_jetstream::consumer::AckFormat::default(),
        owners: Default::default(),
        site: None,
        streaming: has_streaming.then(|| Arc::new(options)),
        unknown_fields: UnknownFields::Reject,
        is_strict: false,
        limits: ServerLimits::default(),
        max_payload: 1 << 20,
        max_pending: 64 << 20,
        capacity: Arc::default(),
    })
}

fn below(rng: &mut Rng, bound: usize) -> usize {
    rng.below(u32::try_from(bound).expect("it is small")) as usize
}

impl World {
    fn new(seed: u64) -> World {
        let limits = AccountLimits::default();
        World {
            jetstream: JetStreamAccount::new(
                "$G",
                server(true),
                limits,
                Location::SINGLE_SHARD,
                seed,
            )
            .with_services(Services::new(&[&StanFactory])),
            network: Network::default(),
            rng: Rng::from_seed(seed),
            time: Moment {
                now: MonoTime::ZERO,
                wall: 1_800_000_000_000_000_000,
            },
            travelling: VecDeque::new(),
            loss: 0,
            calm_since: MonoTime::ZERO,
            requests: 0,
            members: BTreeMap::new(),
            stored: BTreeSet::new(),
            handled: BTreeSet::new(),
        }
    }

    fn send(&mut self, to: &str, reply: &str, message: &impl Message) {
        let [to, shown, reply] = [to, to, reply].map(Vec::from);
        (self.travelling).push_back([to, shown, reply, Vec::new(), message.encode_to_vec()]);
    }

    /// Delivers at most `max` messages. Returns whether more work is ready.
    fn carry(&mut self, max: usize) -> bool {
        if self.jetstream.poll_timeout() <= self.time.now {
            self.jetstream.run(self.time, &mut self.network);
        }
        let mut said: Vec<Sent> = Vec::new();
        let subscriptions = &mut self.network.subscriptions;
        let messages = self.jetstream.poll_outputs(|output| match output {
            Output::Interest(
                InterestChange::Add { id, pattern }
                | InterestChange::AddForDeliveries { id, pattern },
            ) => drop(subscriptions.insert(id, pattern)),
            Output::Interest(InterestChange::Remove { id }) => drop(subscriptions.remove(&id)),
            Output::Interest(other) => unreachable!("it is in no cluster: {other:?}"),
            Output::Outbound(it) => said.push([
                it.to.clone(),
                it.to,
                it.reply.into(),
                it.headers.into(),
                it.payload,
            ]),
            _ => {}
        });
        messages.drain(&mut |it: &trunkline_jetstream::stream::Outgoing<'_>| {
            let shown = it.display_subject.unwrap_or(it.to);
            said.push([it.to, shown, it.reply, it.headers, it.payload].map(Vec::from));
            true
        });
        for sent in said {
            if self.loss > 0 && !sent[0].starts_with(b"in.") && below(&mut self.rng, self.loss) == 0
            {
                self.calm_since = MonoTime::NEVER;
            } else {
                self.travelling.push_back(sent)
            }
        }
        let count = max.min(self.travelling.len());
        for sent in self.travelling.drain(..count).collect::<Vec<_>>() {
            self.arrive(&sent);
        }
        count > 0 || !self.travelling.is_empty() || self.jetstream.poll_timeout() <= self.time.now
    }

    fn arrive(&mut self, [to, shown, reply, headers, payload]: &Sent) {
        if to.starts_with(b"in.") && self.network.exists(to) {
            return self.take_for_client(str::from_utf8(to).expect("ASCII"), reply, payload);
        }
        let message = Publication {
            subject: Subject::new(shown).expect("a subject"),
            reply,
            headers,
            payload,
        };
        let all = self.network.subscriptions.iter();
        let ids = all.filter(|(_, it)| matches(it.as_bytes(), to));
        for id in ids.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.jetstream
                .handle_message(id, &message, self.time, &mut self.network);
        }
    }

    fn take_for_client(&mut self, to: &str, reply: &[u8], payload: &[u8]) {
        let now = self.time.now;
        if to.ends_with(".heartbeat") {
            self.send(str::from_utf8(reply).expect("ASCII"), "", &());
        } else if to.ends_with(".stored.a") {
            let ack = PublishAck::decode(payload).expect("protobuf");
            (self.stored).extend(ack.error.is_empty().then(|| ack.guid.into_bytes()));
        } else if let Some(inbox) = to.strip_suffix(".joined") {
            let answer = SubscriptionResponse::decode(payload).expect("protobuf");
            self.members.get_mut(inbox).expect("asked").ack_inbox = answer.ack_inbox;
        } else if let Some(member) = self.members.get_mut(to) {
            let delivery = Delivery::decode(payload).expect("protobuf");
            let since = |at: MonoTime| at > self.calm_since && now.since(at) < ACK_WAIT;
            let held = member.unacked.values().filter(|(at, _)| since(*at)).count();
            let window = member.request.max_in_flight.unsigned_abs() as usize;
            assert!(delivery.is_redelivered || held < window, "{to} has {held}");
            let sequence = delivery.sequence;
            // A redelivery does not count against the window, because another member's late ack may
            // settle it.
            let at = if delivery.is_redelivered {
                MonoTime::ZERO
            } else {
                now
            };
            member.unacked.insert(sequence, (at, delivery.data));
            // The message's previous member no longer holds it.
            let own = member.request.clone();
            for other in self.members.values_mut().filter(|it| it.request != own) {
                let [one, two] = [&own, &other.request].map(|it| (&it.channel, &it.group));
                if let Some((at, _)) = other.unacked.get_mut(&sequence).filter(|_| one == two) {
                    *at = MonoTime::ZERO;
                }
            }
        }
    }

    fn pass(&mut self, span: Duration) {
        let end = self.time.now.after(span);
        for _ in 0..1_000_000 {
            if !self.carry(usize::MAX) {
                if self.time.now == end {
                    return;
                }
                let next = self.jetstream.poll_timeout().min(end);
                self.time.wall += next.nanos() - self.time.now.nanos();
                self.time.now = next;
            }
        }
        panic!("the work has no end");
    }

    fn connect(&mut self, id: &str) {
        let request = ConnectRequest {
            client_id: id.into(),
            heartbeat_inbox: format!("in.{id}.heartbeat"),
            ..ConnectRequest::default()
        };
        self.send("_STAN.discover.test-cluster", "in.x.connected", &request);
    }

    fn close(&mut self, id: &str) {
        let client_id = id.into();
        self.send("_STAN.close.test-cluster", "", &CloseRequest { client_id });
    }

    fn subscribe(&mut self, id: &str, channel: &str, kind: (&str, &str)) {
        let (durable, group) = kind;
        self.requests += 1;
        let request = SubscriptionRequest {
            client_id: id.into(),
            channel: channel.into(),
            group: group.into(),
            durable: durable.into(),
            inbox: format!("in.{id}.{}", self.requests),
            max_in_flight: [1, 2, 50][below(&mut self.rng, 3)],
            ack_wait: 2,
            start_position: [0, 1, 2, 3, 4][below(&mut self.rng, 5)],
            start_sequence: 3,
            start_time_delta: 1_000_000_000,
        };
        let reply = format!("{}.joined", request.inbox);
        self.send("_STAN.sub.test-cluster", &reply, &request);
        let member = Member {
            request,
            ack_inbox: String::new(),
            unacked: BTreeMap::new(),
        };
        self.members.insert(member.request.inbox.clone(), member);
    }

    fn publish(&mut self, id: &str, channel: &str) {
        self.requests += 1;
        let publish = Publish {
            client_id: id.into(),
            guid: self.requests.to_string(),
            channel: channel.into(),
            data: self.requests.to_string().into(),
            ..Publish::default()
        };
        let to = format!("_STAN.pub.test-cluster.{channel}");
        self.send(&to, &format!("in.x.stored.{channel}"), &publish);
    }

    /// Each member acknowledges about one in `one_in` of its messages.
    fn acknowledge(&mut self, one_in: usize) {
        let mut acks = Vec::new();
        for member in self
            .members
            .values_mut()
            .filter(|it| !it.ack_inbox.is_empty())
        {
            let is_kept = member.request.durable == "kept" && member.request.channel == "a";
            member.unacked.retain(|&sequence, (_, data)| {
                let is_done = below(&mut self.rng, one_in) == 0;
                self.handled
                    .extend((is_done && is_kept).then(|| data.clone()));
                acks.extend(is_done.then(|| (member.ack_inbox.clone(), Ack { sequence })));
                !is_done
            });
        }
        acks.iter().for_each(|(to, ack)| self.send(to, "", ack));
    }

    fn leave(&mut self) {
        let index = below(&mut self.rng, self.members.len());
        let of = &self.members.values().nth(index).expect("a member").request;
        let way = if of.durable == "kept" || below(&mut self.rng, 2) == 0 {
            "_STAN.subclose.test-cluster"
        } else {
            "_STAN.unsub.test-cluster"
        };
        let request = UnsubscribeRequest {
            client_id: of.client_id.clone(),
            channel: of.channel.clone(),
            inbox: of.inbox.clone(),
        };
        self.send(way, "", &request);
    }

    /// Stops the adapter, and starts a new one from the log.
    fn restart(&mut self) {
        for has_streaming in [false, true] {
            (self.jetstream).set_limits(AccountLimits::default(), &server(has_streaming));
            self.carry(0);
            while self.jetstream.poll_timeout() <= self.time.now {
                self.carry(0);
            }
        }
    }

    fn step(&mut self) {
        let id = ["one", "two", "three"][below(&mut self.rng, 3)];
        let channel = ["a", "a", "a", "b", "b", "B", "c", "d"][below(&mut self.rng, 8)];
        let step = below(&mut self.rng, 100);
        let kind = KINDS[below(&mut self.rng, KINDS.len())];
        match step {
            0..10 => self.connect(id),
            10..13 => self.close(id),
            13..28 => self.subscribe(id, channel, kind),
            28..38 => self.leave(),
            38..68 => self.publish(id, channel),
            68..83 => self.acknowledge(2),
            83..90 => self.pass(Duration::from_millis(300)),
            90..93 => self.pass(Duration::from_secs(5)),
            93 => self.send("$JS.API.STREAM.DELETE.STAN_b", "in.x.api", &()),
            94 => self.send("$JS.API.CONSUMER.DELETE.STAN_a.q~d~g", "in.x.api", &()),
            95..97 => self.restart(),
            _ => self.network.absent = self.network.absent.is_none().then(|| id.into()),
        }
        if step >= 95 && self.calm_since < MonoTime::NEVER {
            self.calm_since = self.time.now.after(Duration::from_secs(1));
        }
        for _ in 0..below(&mut self.rng, 4) {
            let max = below(&mut self.rng, 6);
            self.carry(max);
        }
    }
}

fn simulate(seed: u64) {
    let mut world = World::new(seed);
    let second = Duration::from_secs(1);
    world.pass(second);
    world.connect("one");
    world.subscribe("one", "a", KINDS[4]);
    world.pass(second);
    world.loss = [0, 0, 30, 5][below(&mut world.rng, 4)];
    (0..300).for_each(|_| world.step());

    world.loss = 0;
    world.network.absent = None;
    world.pass(15 * second);
    for id in ["one", "two", "three"] {
        world.close(id);
    }
    world.connect("last");
    world.pass(15 * second);
    world.subscribe("last", "a", KINDS[4]);
    for _ in 0..400 {
        world.pass(second / 10);
        world.acknowledge(1);
    }
    let lost: Vec<_> = world.stored.difference(&world.handled).collect();
    assert!(!world.stored.is_empty() && lost.is_empty(), "{lost:?}");
    world.close("last");
    world.pass(15 * second);
    let counts = find_adapter(&world.jetstream).expect("it serves").counts();
    assert_eq!((counts.clients, counts.subscriptions), (0, 0));
    let mut lines = world.network.subscriptions.values();
    assert_eq!(lines.find(|it| it.contains(".next.")), None);
}

/// Set `STREAMING_SEEDS` to run more seeds.
#[test]
fn expensive_a_durable_group_gets_each_stored_message_within_its_windows() {
    let seeds = std::env::var("STREAMING_SEEDS").map_or(40, |it| it.parse().expect("a number"));
    for seed in 0..seeds {
        let outcome = std::panic::catch_unwind(|| simulate(seed));
        assert!(outcome.is_ok(), "seed {seed}");
    }
}
