//! Benchmarks the full path of a message through real shards, from the publisher's bytes to the
//! batches handed to the kernel. The driver and its system calls are excluded.
//!
//! Reads are as large as the runtime's receive buffers, so operations are split across reads as
//! often as on a busy broker.

use crate::operations::OPERATIONS;
use crate::traffic;
use gungraun::{library_benchmark, library_benchmark_group};
use std::hint::black_box;
use std::net::{Ipv4Addr, SocketAddr};
use trunkline::auth::NonceKey;
use trunkline::base::clock::MonoTime;
use trunkline::base::ids::{ClientNumber, ConnectionId, Slot};
use trunkline::base::keyed;
use trunkline::base::limits::LANE_PARCELS;
use trunkline::base::secrets::Secrets;
use trunkline::config::Options;
use trunkline::lanes;
use trunkline::protocol::info::ServerInfo;
use trunkline::session::settings::Settings;
use trunkline::shard::Shard;

const READ_BYTES: usize = 64 * 1024;

pub(crate) struct Broker {
    shards: Vec<Shard>,
    /// Connected to the first shard.
    publisher: ConnectionId,
    input: Vec<u8>,
    read_size: usize,
    client_count: u64,
}

impl Broker {
    /// Creates the shards, and connects a publisher to the first.
    pub(crate) fn new(shards: u8) -> Broker {
        keyed::make_repeatable();
        let lanes_per_shard = lanes::build(shards, LANE_PARCELS);
        let shards = lanes_per_shard
            .into_iter()
            .map(|lanes| Shard::new(settings(), lanes, Secrets::from_seed(7)));
        let mut broker = Broker {
            shards: shards.collect(),
            publisher: ConnectionId {
                slot: Slot(0),
                generation: 0,
            },
            input: Vec::new(),
            read_size: READ_BYTES,
            client_count: 0,
        };
        broker.publisher = broker.connect_client(0, "");
        broker
    }

    /// Connects a client, which sends the protocol lines in `commands`.
    pub(crate) fn connect_client(&mut self, shard: usize, commands: &str) -> ConnectionId {
        self.client_count += 1;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let id = self.shards[shard].connect(ClientNumber(self.client_count), address);
        let text = format!("{}{commands}PING\r\n", traffic::CONNECT);
        self.shards[shard].receive(id, text.as_bytes());
        self.run_turns();
        id
    }

    /// Sets the publisher's traffic, warms up with an uncounted run, and asserts that it makes
    /// `deliveries` deliveries.
    fn with_input(mut self, input: Vec<u8>, deliveries: usize) -> Broker {
        self.input = input;
        self.publish();
        self.assert_routed(deliveries);
        self
    }

    /// Asserts the total numbers of published and delivered messages.
    pub(crate) fn assert_routed(&self, deliveries: usize) {
        let routed = self.shards.iter().map(|shard| shard.snapshot().routed);
        let (published, delivered) = routed.fold((0, 0), |(published, delivered), routed| {
            (
                published + routed.published.messages,
                delivered + routed.delivered.messages,
            )
        });
        assert_eq!(published, OPERATIONS as u64);
        assert_eq!(delivered, deliveries as u64);
    }

    pub(crate) fn receive(&mut self, shard: usize, connection: ConnectionId, read: &[u8]) {
        self.shards[shard].receive(connection, read);
    }

    /// Whether the first shard has work on its lanes (its queues to and from other shards). The
    /// runtime checks this in each turn.
    pub(crate) fn has_lane_work(&self) -> bool {
        let shard = black_box(&self.shards[0]);
        shard.has_arrivals() || shard.is_congested() || !shard.may_send()
    }

    /// Feeds the publisher's traffic in read-sized chunks, and runs a turn of every shard after
    /// each.
    fn publish(&mut self) {
        let input = std::mem::take(&mut self.input);
        for read in input.chunks(self.read_size) {
            self.shards[0].receive(self.publisher, read);
            self.run_turns();
        }
        self.input = input;
    }

    /// Runs a turn (one event loop iteration) of every shard, as the runtime would. Every send
    /// completes immediately.
    pub(crate) fn run_turns(&mut self) {
        self.run_turns_of_first(usize::MAX);
    }

    /// Runs a turn of the first `shard_count` shards, while the others sleep.
    pub(crate) fn run_turns_of_first(&mut self, shard_count: usize) {
        for shard in self.shards.iter_mut().take(shard_count) {
            shard.drain_lanes(|| MonoTime::NEVER);
            shard.push_parcels(|| MonoTime::ZERO);
            while let Some(id) = shard.next_heavy().or_else(|| shard.next_dirty()) {
                send(shard, id);
            }
        }
    }
}

fn send(shard: &mut Shard, id: ConnectionId) {
    while let Some(batch) = shard.take_batch(id) {
        let len = black_box(&batch).len();
        shard.batch_progressed(id, len);
        shard.batch_finished(id, batch);
    }
}

fn settings() -> Settings {
    let info = ServerInfo::new(&Options::default(), "MICRO");
    Settings::new(&Options::default(), info, NonceKey::new([0; 32]))
        .expect("the default accounts are valid")
}

pub(crate) fn subscription(queue: &str) -> String {
    format!("SUB {} {queue} 1\r\n", traffic::SUBJECT)
}

fn publishes(payload_bytes: usize) -> Vec<u8> {
    traffic::repeated(|_| traffic::publish(traffic::SUBJECT, payload_bytes))
}

fn operation_bytes(payload_bytes: usize) -> usize {
    traffic::publish(traffic::SUBJECT, payload_bytes).len()
}

fn no_interest(payload_bytes: usize) -> Broker {
    Broker::new(1).with_input(publishes(payload_bytes), 0)
}

/// Each read ends in the middle of an operation, 10 bytes later than the one before.
fn no_interest_in_chunks(payload_bytes: usize) -> Broker {
    let mut broker = Broker::new(1);
    broker.read_size = operation_bytes(payload_bytes) + 10;
    broker.with_input(publishes(payload_bytes), 0)
}

fn one_to_one(payload_bytes: usize) -> Broker {
    let mut broker = Broker::new(1);
    broker.connect_client(0, &subscription(""));
    broker.with_input(publishes(payload_bytes), OPERATIONS)
}

/// One message per read, and one turn for each, as at low load.
fn one_to_one_singly(payload_bytes: usize) -> Broker {
    let mut broker = Broker::new(1);
    broker.connect_client(0, &subscription(""));
    broker.read_size = operation_bytes(payload_bytes);
    broker.with_input(publishes(payload_bytes), OPERATIONS)
}

fn one_to_one_with_headers(payload_bytes: usize) -> Broker {
    let mut broker = Broker::new(1);
    broker.connect_client(0, &subscription(""));
    let input =
        traffic::repeated(|_| traffic::publish_with_headers(traffic::SUBJECT, payload_bytes));
    broker.with_input(input, OPERATIONS)
}

/// Cycles through 100 subjects, with one subscription each.
fn one_to_one_of_many_subjects(payload_bytes: usize) -> Broker {
    let subjects: Vec<String> = traffic::subjects(100).collect();
    let lines = subjects.iter().zip(1..);
    let commands: String = lines
        .map(|(subject, sid)| format!("SUB {subject} {sid}\r\n"))
        .collect();
    let mut broker = Broker::new(1);
    broker.connect_client(0, &commands);
    let input =
        traffic::repeated(|number| traffic::publish(&subjects[number % 100], payload_bytes));
    broker.with_input(input, OPERATIONS)
}

fn one_to_eight(payload_bytes: usize) -> Broker {
    let mut broker = Broker::new(1);
    for _ in 0..8 {
        broker.connect_client(0, &subscription(""));
    }
    broker.with_input(publishes(payload_bytes), 8 * OPERATIONS)
}

fn one_to_a_queue_of_eight(payload_bytes: usize) -> Broker {
    let mut broker = Broker::new(1);
    for _ in 0..8 {
        broker.connect_client(0, &subscription("workers"));
    }
    broker.with_input(publishes(payload_bytes), OPERATIONS)
}

/// The subscriber is on another shard. The instructions of both shards count.
fn one_to_one_across(payload_bytes: usize) -> Broker {
    let mut broker = Broker::new(2);
    broker.connect_client(1, &subscription(""));
    // Let the publisher's shard learn of the subscription before publishing starts.
    broker.run_turns();
    broker.with_input(publishes(payload_bytes), OPERATIONS)
}

#[library_benchmark]
#[bench::no_interest_16(args = (16,), setup = no_interest)]
#[bench::no_interest_16_in_pieces(args = (16,), setup = no_interest_in_chunks)]
#[bench::one_to_one_16(args = (16,), setup = one_to_one)]
#[bench::one_to_one_16_singly(args = (16,), setup = one_to_one_singly)]
#[bench::one_to_one_128(args = (128,), setup = one_to_one)]
#[bench::one_to_one_1024(args = (1024,), setup = one_to_one)]
#[bench::one_to_one_16_headers(args = (16,), setup = one_to_one_with_headers)]
#[bench::one_to_one_16_of_100_subjects(args = (16,), setup = one_to_one_of_many_subjects)]
#[bench::one_to_eight_128(args = (128,), setup = one_to_eight)]
#[bench::one_to_a_queue_of_eight_16(args = (16,), setup = one_to_a_queue_of_eight)]
#[bench::one_to_one_16_across_shards(args = (16,), setup = one_to_one_across)]
fn messages(mut broker: Broker) -> Broker {
    broker.publish();
    broker
}

library_benchmark_group!(name = publish, benchmarks = [messages]);
