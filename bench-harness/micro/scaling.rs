//! Counts the instructions for a message, a subscription and an idle turn, summed over up to 64
//! shards. The load is constant, so the counts show how the broker scales, even on a two-core
//! machine. They do not include the cost of waking a core or moving a cache line.
//!
//! Each read holds few messages, as at typical rates, which exposes the fixed costs per turn (one
//! iteration of a shard's event loop) and per parcel (a batch of messages for another shard).

use crate::operations::OPERATIONS;
use crate::shard::{Broker, subscription};
use crate::traffic;
use gungraun::{library_benchmark, library_benchmark_group};
use trunkline::base::ids::ConnectionId;

/// The number of publisher-subscriber pairs in [`eight_streams`], and of subscribers in
/// [`one_to_eight`].
const CLIENTS: usize = 8;
const MESSAGES_PER_READ: usize = 25;
const PAYLOAD_BYTES: usize = 16;
const CHANGES_PER_READ: usize = 5;

pub(crate) struct Load {
    broker: Broker,
    publishers: Vec<Publisher>,
}

struct Publisher {
    shard: usize,
    connection: ConnectionId,
    input: Vec<u8>,
}

impl Load {
    /// Warms up with an uncounted run, and asserts that it makes `deliveries` deliveries.
    fn warm_up(broker: Broker, publishers: Vec<Publisher>, deliveries: usize) -> Load {
        let mut load = Load { broker, publishers };
        load.publish();
        load.broker.run_turns();
        load.broker.assert_routed(deliveries);
        // Some messages of the last turn stay on the lanes (the queues between shards) until the
        // next turn. Starting and ending in that state makes the counted run include a full set of
        // deliveries.
        load.publish();
        load
    }

    /// The publishers send round-robin. After each round, every shard with clients runs a turn.
    fn publish(&mut self) {
        let rounds = OPERATIONS / MESSAGES_PER_READ / self.publishers.len();
        for _ in 0..rounds {
            for publisher in &self.publishers {
                self.broker
                    .receive(publisher.shard, publisher.connection, &publisher.input);
            }
            self.broker.run_turns_of_first(CLIENTS + 1);
        }
    }
}

impl Publisher {
    fn connect(broker: &mut Broker, shard: usize, subject: &str) -> Publisher {
        Publisher {
            shard,
            connection: broker.connect_client(shard, ""),
            input: traffic::publish(subject, PAYLOAD_BYTES).repeat(MESSAGES_PER_READ),
        }
    }
}

/// Eight publishers with a subscriber each. The clients are spread evenly, and with several shards
/// every subscriber is on another shard than its publisher.
fn eight_streams(shards: u8) -> Load {
    let mut broker = Broker::new(shards);
    let shards = usize::from(shards);
    let mut publishers = Vec::new();
    for (number, subject) in traffic::subjects(CLIENTS).enumerate() {
        broker.connect_client((number + 1) % shards, &format!("SUB {subject} 1\r\n"));
        publishers.push(Publisher::connect(&mut broker, number % shards, &subject));
    }
    Load::warm_up(broker, publishers, OPERATIONS)
}

/// One publisher and eight subscribers, which are spread evenly. Each subscriber gets all messages.
fn one_to_eight(shards: u8) -> Load {
    let mut broker = Broker::new(shards);
    for number in 0..CLIENTS {
        broker.connect_client(number % usize::from(shards), &subscription(""));
    }
    let publisher = Publisher::connect(&mut broker, 0, traffic::SUBJECT);
    Load::warm_up(broker, vec![publisher], CLIENTS * OPERATIONS)
}

#[library_benchmark]
#[bench::eight_streams_on_1(args = (1,), setup = eight_streams)]
#[bench::eight_streams_on_2(args = (2,), setup = eight_streams)]
#[bench::eight_streams_on_4(args = (4,), setup = eight_streams)]
#[bench::eight_streams_on_8(args = (8,), setup = eight_streams)]
#[bench::eight_streams_on_16(args = (16,), setup = eight_streams)]
#[bench::eight_streams_on_64(args = (64,), setup = eight_streams)]
#[bench::one_to_eight_on_1(args = (1,), setup = one_to_eight)]
#[bench::one_to_eight_on_2(args = (2,), setup = one_to_eight)]
#[bench::one_to_eight_on_4(args = (4,), setup = one_to_eight)]
#[bench::one_to_eight_on_8(args = (8,), setup = one_to_eight)]
#[bench::one_to_eight_on_16(args = (16,), setup = one_to_eight)]
#[bench::one_to_eight_on_64(args = (64,), setup = one_to_eight)]
fn messages(mut load: Load) -> Load {
    load.publish();
    load
}

/// Returns a broker in which every shard has a subscriber and has announced it to the others.
fn settled(shards: u8) -> Broker {
    let mut broker = Broker::new(shards);
    for (shard, subject) in traffic::subjects(usize::from(shards)).enumerate() {
        broker.connect_client(shard, &format!("SUB {subject} 1\r\n"));
    }
    broker.run_turns();
    broker.run_turns();
    assert!(!broker.has_lane_work());
    broker
}

#[library_benchmark]
#[bench::idle_turn_on_2(args = (2,), setup = settled)]
#[bench::idle_turn_on_16(args = (16,), setup = settled)]
#[bench::idle_turn_on_64(args = (64,), setup = settled)]
fn idle_turns(mut broker: Broker) -> Broker {
    for _ in 0..OPERATIONS {
        broker.run_turns_of_first(1);
        assert!(!broker.has_lane_work());
    }
    broker
}

/// A client that subscribes and unsubscribes. Each `SUB` and each `UNSUB` is an operation.
pub(crate) struct Churn {
    broker: Broker,
    client: ConnectionId,
    reads: Vec<String>,
}

fn churn(shards: u8) -> Churn {
    let mut broker = Broker::new(shards);
    let client = broker.connect_client(0, "");
    let subjects = traffic::subjects(OPERATIONS / 2).enumerate();
    let subs = subjects.map(|(sid, subject)| format!("SUB {subject} {sid}\r\n"));
    let unsubs = (0..OPERATIONS / 2).map(|sid| format!("UNSUB {sid}\r\n"));
    let lines: Vec<String> = subs.chain(unsubs).collect();
    let reads = lines.chunks(CHANGES_PER_READ).map(<[_]>::concat).collect();
    Churn {
        broker,
        client,
        reads,
    }
}

#[library_benchmark]
#[bench::subscription_change_on_2(args = (2,), setup = churn)]
#[bench::subscription_change_on_16(args = (16,), setup = churn)]
#[bench::subscription_change_on_64(args = (64,), setup = churn)]
fn changes(mut churn: Churn) -> Churn {
    for read in &churn.reads {
        churn.broker.receive(0, churn.client, read.as_bytes());
        churn.broker.run_turns();
    }
    churn
}

library_benchmark_group!(name = shards, benchmarks = [messages, idle_turns, changes]);
