//! Tests of traces over lanes, between routers without shards.

use super::*;
use crate::account::Accounts;
use crate::interest::{CacheHint, NewSubscription, Scope, SubscriptionId};
use crate::lanes::{self, Item, Lanes, Parcel, Sender};
use crate::router::{OutboxLimits, Publisher, Unwatched};
use serde_json::Value;
use std::sync::Arc;
use trunkline_base::budget::Budget;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ConnectionId;
use trunkline_base::limits::{QUEUE_HOPS_MAX, TRACE_PART_BYTES_MAX};
use trunkline_base::secrets::Secrets;
use trunkline_base::subject::Pattern;
use trunkline_configuration::config::Options;
use trunkline_configuration::model::builtin_accounts;
use trunkline_protocols::protocol::dialect::Dialect;
use trunkline_protocols::protocol::message::Message;

/// The connection on shard 0 that publishes all messages and receives all events.
const SELF: Slot = Slot(0);
/// The subscribing connection on each shard.
const OTHER: Slot = Slot(1);

/// The parts of a shard that tracing needs.
struct Part {
    router: Router,
    traces: Traces,
}

struct Routers {
    all: Vec<Part>,
    info: ServerInfo,
    /// The name of every connection.
    name: String,
    /// The headers of the published messages.
    headers: BTreeMap<String, Vec<String>>,
}

impl Routers {
    fn new(shards: u8) -> Routers {
        let accounts = Accounts::compile(&builtin_accounts(), AccountId::SYSTEM).expect("valid");
        let accounts = Arc::new(accounts);
        let limits = OutboxLimits {
            pending: 1 << 30,
            may_stall_publishers: false,
        };
        let part = |lanes: Lanes| {
            let traces = Traces::new(lanes.shard());
            let mut router = Router::new(
                lanes,
                Arc::clone(&accounts),
                limits,
                false,
                Secrets::from_seed(7),
            );
            for slot in [SELF, OTHER] {
                router.outboxes.open(slot);
                router.outboxes.set_dialect(slot, Dialect::Hmsg);
            }
            Part { router, traces }
        };
        let all = lanes::build(shards, 4).into_iter().map(part).collect();
        let mut routers = Routers {
            all,
            info: info(),
            name: String::new(),
            headers: BTreeMap::new(),
        };
        routers.subscribe(0, SELF, "trace", "");
        routers
    }

    fn subscribe(
        &mut self,
        shard: usize,
        slot: Slot,
        pattern: &str,
        queue: &str,
    ) -> SubscriptionId {
        let id = self.all[shard].router.subscribe(&NewSubscription {
            account: AccountId::GLOBAL,
            slot,
            pattern: Pattern::new(pattern.as_bytes()).expect("valid"),
            queue: queue.as_bytes(),
            sid: b"1",
        });
        self.push(shard);
        for peer in 0..self.all.len() {
            self.receive(peer);
        }
        id.expect("not too much")
    }

    /// Publishes on shard 0. Returns whether the message reached a subscription.
    fn publish(&mut self, subject: &str, trace_only: bool) -> bool {
        let Part { router, traces } = &mut self.all[0];
        let traced = TracedMessage {
            account: AccountId::GLOBAL,
            destination: b"trace".to_vec(),
            encoding: None,
            headers: self.headers.clone(),
            size: 2,
            trace_only,
            connection: Connection::default(),
            subject: subject.to_owned(),
        };
        traces.start(traced, MonoTime::ZERO);
        let mut tail = Vec::new();
        let message = Message::write(subject.as_bytes(), b"", b"", b"hi", &mut tail);
        let publisher = Publisher {
            sender: Sender::new(
                ShardId(0),
                ConnectionId {
                    slot: SELF,
                    generation: 0,
                },
            ),
            scope: Scope::published(AccountId::GLOBAL),
            echo: true,
            hint: &mut CacheHint::default(),
        };
        let journal = traces.journal().expect("a trace has begun");
        let reached = router.publish_in_account(publisher, message, None, journal);
        traces.end(router);
        self.render_journal(0);
        reached
    }

    fn render_journal(&mut self, shard: usize) {
        let name = |slot: Slot| Connection {
            number: u64::from(slot.0) + 10 * shard as u64,
            name: self.name.clone(),
            link: None,
        };
        let Part { router, traces } = &mut self.all[shard];
        for journal in traces.take_journals() {
            let event = traces.render_journal(&journal, router, &self.info, &name);
            event.into_iter().for_each(|event| say(router, &event));
        }
    }

    fn push(&mut self, shard: usize) {
        self.all[shard].router.lanes.push(|| MonoTime::ZERO);
    }

    /// Processes everything that has arrived on a shard's lanes.
    fn receive(&mut self, shard: usize) {
        self.all[shard].router.lanes.start_drain(|| MonoTime::NEVER);
        while let Some((peer, parcel)) = self.all[shard].router.lanes.next_arrival() {
            self.unpack(shard, peer, &parcel);
        }
        self.render_journal(shard);
    }

    fn unpack(&mut self, shard: usize, peer: ShardId, parcel: &Parcel) {
        let Part { router, traces } = &mut self.all[shard];
        for item in parcel.items() {
            match item {
                Item::Traced(ticket, carried) => {
                    let origin = carried.publisher.shard;
                    let mut journal = traces.journal_for(origin, ticket, MonoTime::ZERO);
                    router.receive_in_account(&carried, &mut CacheHint::default(), &mut journal);
                    traces.queue_journal(journal, router);
                }
                Item::Messages(carried) => {
                    router.receive(&carried, &mut CacheHint::default());
                }
                Item::TraceReport(report) => {
                    let event = traces.handle_report(report, router, &self.info);
                    event.into_iter().for_each(|event| say(router, &event));
                }
                Item::InterestUpdate(wants) => router.apply_peer_update(peer, &wants),
                Item::Responder { .. }
                | Item::HostMessage(..)
                | Item::Pause(..)
                | Item::Resume(_)
                | Item::StallProbe(_)
                | Item::Migration(_)
                | Item::PublishBatch(_)
                | Item::Shown(..)
                | Item::ByReference(_)
                | Item::Context(_)
                | Item::InDeliveryBatch(..) => {}
            }
        }
    }

    /// Runs until nothing is in transit.
    fn settle(&mut self) {
        for _ in 0..4 * usize::from(QUEUE_HOPS_MAX) {
            for shard in 0..self.all.len() {
                self.push(shard);
                self.receive(shard);
            }
        }
    }

    /// Everything that a connection has received, as text.
    fn got(&mut self, shard: usize, slot: Slot) -> String {
        let outboxes = &mut self.all[shard].router.outboxes;
        let mut text = String::new();
        while let Some(batch) = outboxes.take_batch(slot) {
            let bytes: Vec<u8> = batch.slices(0).flatten().copied().collect();
            text += std::str::from_utf8(&bytes).expect("text");
            outboxes.record_sent(slot, bytes.len());
            outboxes.finish_batch(slot, batch);
        }
        text
    }

    /// The events received so far, each as the list of connections that the message went to.
    fn events(&mut self) -> Vec<Vec<u64>> {
        let text = self.got(0, SELF);
        let events = text.lines().filter(|line| line.starts_with('{'));
        let connections = |event: &str| {
            let event: Value = serde_json::from_str(event).expect("JSON");
            let steps = event["events"].as_array().expect("a list");
            assert_eq!(steps[0]["type"], "in");
            let mut numbers: Vec<u64> = steps[1..]
                .iter()
                .map(|step| {
                    assert_eq!(step["type"], "eg");
                    step["cid"].as_u64().expect("a number")
                })
                .collect();
            numbers.sort_unstable();
            numbers
        };
        events.map(connections).collect()
    }
}

/// Publishes an event as the services do.
fn say(router: &mut Router, event: &TraceEvent) {
    let mut tail = Vec::new();
    let message = Message::write(&event.destination, b"", b"", &event.body, &mut tail);
    let publisher = Publisher {
        sender: Sender::server(router.lanes.shard()),
        scope: Scope::published(event.account),
        echo: true,
        hint: &mut CacheHint::default(),
    };
    router.publish_in_account(publisher, message, None, Unwatched);
}

#[test]
fn the_event_waits_for_every_shard() {
    let mut routers = Routers::new(3);
    for shard in 0..3 {
        routers.subscribe(shard, OTHER, "a", "");
    }
    assert!(routers.publish("a", false));
    routers.push(0);
    routers.receive(1);
    routers.push(1);
    routers.receive(0);
    assert!(routers.events().is_empty(), "shard 2 has not said a word");
    routers.settle();
    assert_eq!(routers.events(), [[1, 11, 21]]);
    for shard in 0..3 {
        assert_eq!(routers.got(shard, OTHER), "MSG a 1 2\r\nhi\r\n");
    }
    assert!(routers.all[0].traces.pending.is_empty());
}

#[test]
fn what_is_reported_only_is_delivered_nowhere() {
    let mut routers = Routers::new(2);
    for shard in 0..2 {
        routers.subscribe(shard, OTHER, "a", "");
    }
    routers.subscribe(1, OTHER, "a", "group");
    assert!(routers.publish("a", true));
    routers.settle();
    assert_eq!(routers.events(), [[1, 11, 11]]);
    for shard in 0..2 {
        assert_eq!(routers.got(shard, OTHER), "");
        // The event itself.
        let event = u64::from(shard == 0);
        assert_eq!(routers.all[shard].router.counters.delivered.messages, event);
    }
}

/// The member has left by the time the message arrives, so its shard redirects the message along
/// with its trace.
#[test]
fn a_message_that_is_handed_on_is_traced_there() {
    for only in [false, true] {
        let mut routers = Routers::new(3);
        let leaving = routers.subscribe(1, OTHER, "a", "group");
        assert!(routers.publish("a", only));
        routers.push(0);
        routers.all[1].router.unsubscribe(leaving);
        routers.subscribe(2, OTHER, "a", "group");
        routers.settle();
        assert_eq!(routers.all[1].router.counters.rerouted, 1);
        assert_eq!(routers.events(), [[21]]);
        let got = routers.got(2, OTHER);
        assert_eq!(got, if only { "" } else { "MSG a 1 2\r\nhi\r\n" });
        assert!(routers.all[0].traces.pending.is_empty());
    }
}

#[test]
fn a_message_whose_group_has_gone_still_makes_an_event() {
    let mut routers = Routers::new(2);
    let leaving = routers.subscribe(1, OTHER, "a", "group");
    assert!(routers.publish("a", false));
    routers.push(0);
    routers.all[1].router.unsubscribe(leaving);
    routers.settle();
    assert_eq!(routers.events(), [Vec::<u64>::new()]);
    let dropped: u64 = routers
        .all
        .iter()
        .map(|one| one.router.counters.dropped_group_gone)
        .sum();
    assert_eq!(dropped, 1);
}

/// A message beyond the limit is still delivered, and its event reports the local steps.
#[test]
fn at_the_limit_traces_are_cut_short() {
    let mut routers = Routers::new(2);
    for shard in 0..2 {
        routers.subscribe(shard, OTHER, "a", "");
    }
    for _ in 0..TRACES_WAITING_MAX {
        routers.publish("a", false);
    }
    assert_eq!(routers.all[0].traces.incomplete_count(), 0);
    assert!(routers.events().is_empty());
    routers.publish("a", false);
    assert!(routers.publish("a", true));
    assert_eq!(routers.all[0].traces.incomplete_count(), 2);
    assert_eq!(routers.events(), [[1], [1]]);
    routers.settle();
    let events = routers.events();
    assert_eq!(events.len(), TRACES_WAITING_MAX);
    assert!(events.iter().all(|event| *event == [1, 11]));
    for shard in 0..2 {
        let delivered = routers.got(shard, OTHER).matches("MSG a").count();
        assert_eq!(
            delivered,
            TRACES_WAITING_MAX + 1,
            "what is told only is not delivered"
        );
    }
    routers.publish("a", false);
    assert_eq!(routers.all[0].traces.incomplete_count(), 2);
}

/// Clients with long names, and with very many subscriptions.
#[test]
fn an_event_has_a_limit_and_says_how_much_is_not_in_it() {
    const CROWD: usize = 4_000;
    const STEPS: u32 = 1_000_000;
    for (shards, name_bytes) in [(1, 0), (1, 4_000), (6, 0)] {
        let mut routers = Routers::new(shards);
        routers.name = "n".repeat(name_bytes);
        for shard in 0..usize::from(shards) {
            for _ in 1..CROWD {
                let wish = NewSubscription {
                    account: AccountId::GLOBAL,
                    slot: OTHER,
                    pattern: Pattern::new(b"a").expect("valid"),
                    queue: b"",
                    sid: b"1",
                };
                let subscribed = routers.all[shard].router.subscribe(&wish);
                subscribed.expect("not too much");
            }
            routers.subscribe(shard, OTHER, "a", "");
        }
        routers.all[0].router.set_budget(Budget::with_steps(STEPS));
        assert!(routers.publish("a", true));
        let used = routers.all[0].router.budget().used_out_of(STEPS);
        assert!(used > 100_000, "its publisher pays: {used}");
        routers.settle();
        let text = routers.got(0, SELF);
        let event = text.lines().find(|line| line.starts_with('{'));
        let event = event.expect("an event");
        assert!(event.len() < TRACE_BYTES_MAX + 1_000, "{}", event.len());
        let event: Value = serde_json::from_str(event).expect("JSON");
        let told = event["events"].as_array().expect("a list").len() - 1;
        let omitted = event["omitted"].as_u64().expect("a number");
        let all = CROWD * usize::from(shards);
        assert_eq!(told as u64 + omitted, all as u64);
        assert!(told >= TRACE_PART_BYTES_MAX / (name_bytes + 120), "{told}");
        assert_eq!(routers.all[0].traces.incomplete_count(), 1);
    }
}

#[test]
fn expensive_traces_that_wait_have_a_limit_in_bytes() {
    let mut routers = Routers::new(2);
    let value = "h".repeat(64 * 1024);
    routers.headers = BTreeMap::from([("Key".to_owned(), vec![value])]);
    routers.subscribe(1, OTHER, "a", "");
    let room = TRACES_WAITING_BYTES_MAX / (64 * 1024 + size_of::<Trace>() + 128);
    for _ in 0..room {
        routers.publish("a", false);
    }
    assert_eq!(routers.all[0].traces.incomplete_count(), 0);
    for _ in 0..10 {
        routers.publish("a", false);
        assert!(routers.all[0].traces.pending_bytes <= TRACES_WAITING_BYTES_MAX);
    }
    assert!(routers.all[0].traces.incomplete_count() >= 9);
    routers.settle();
    assert_eq!(routers.events().len(), room + 10);
    assert_eq!(routers.all[0].traces.pending_bytes, 0);
}

/// However often shares are split, they add up, and the splitting terminates.
#[test]
fn shares_add_up() {
    let ticket = TraceTicket {
        number: 1,
        weight: journal::FULL_WEIGHT,
        account: AccountId::GLOBAL,
        trace_only: false,
    };
    let mut journal = Journal::new(ShardId(0), ticket, Duration::ZERO);
    let mut sum = 0u64;
    for _ in 0..63 {
        let share = journal
            .split_weight()
            .expect("there is enough for 63 shards");
        assert!(share.weight >= 1 << 20, "and for those who hand it on");
        sum += u64::from(share.weight);
    }
    assert_eq!(
        sum + u64::from(journal.report(&journal::RenderedSteps::default()).weight),
        u64::from(journal::FULL_WEIGHT)
    );
    let poor = TraceTicket {
        weight: 3,
        ..ticket
    };
    let mut journal = Journal::new(ShardId(0), poor, Duration::ZERO);
    let shares: Vec<u32> = std::iter::from_fn(|| journal.split_weight())
        .map(|share| share.weight)
        .collect();
    assert_eq!(shares, [1, 1]);
    assert_eq!(
        journal.report(&journal::RenderedSteps::default()).weight,
        journal::MIN_WEIGHT
    );
}

fn info() -> ServerInfo {
    ServerInfo::new(&Options::default(), "ID")
}
