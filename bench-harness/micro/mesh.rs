//! Benchmarks passing a message between shards: packing it into a parcel (a batch of messages),
//! sending the parcel over a lane (a queue between two shards), and unpacking it. The parcel is
//! pushed every `MESSAGES_PER_PUSH` messages, as at the end of a shard's event loop turn.

use crate::operations::OPERATIONS;
use crate::traffic;
use gungraun::{library_benchmark, library_benchmark_group};
use std::hint::black_box;
use trunkline::base::clock::MonoTime;
use trunkline::base::ids::{AccountId, ConnectionId, ShardId, Slot};
use trunkline::base::limits::LANE_PARCELS;
use trunkline::interest::Scope;
use trunkline::lanes::{self, Item, Lanes, Routing, Sender};
use trunkline::protocol::message::UniformBatch;
use trunkline::protocol::parser::{self, Limits, LineCache};

const LIMITS: Limits = Limits {
    control_line: 4096,
    payload: 1 << 20,
    headers: true,
};
/// Messages per turn.
const MESSAGES_PER_PUSH: usize = 50;

pub(crate) struct LaneBench {
    sender: Lanes,
    receiver: Lanes,
    bytes: Vec<u8>,
}

impl LaneBench {
    fn new(payload_bytes: usize) -> LaneBench {
        let mut ends = lanes::build(2, LANE_PARCELS);
        let (Some(receiver), Some(sender)) = (ends.pop(), ends.pop()) else {
            unreachable!("two were asked for");
        };
        let bytes = traffic::publish(traffic::SUBJECT, payload_bytes);
        let mut bench = LaneBench {
            sender,
            receiver,
            bytes,
        };
        assert_eq!(bench.transfer(), OPERATIONS);
        bench
    }

    /// Sends all messages across. Returns the number that arrived.
    fn transfer(&mut self) -> usize {
        let (message, _) = parser::next_publish(&self.bytes, &LIMITS, &mut LineCache::default())
            .expect("the input is a well-formed PUB");
        let routing = Routing {
            scope: Scope::published(AccountId::GLOBAL),
            publisher: Sender::new(
                ShardId(0),
                ConnectionId {
                    slot: Slot(0),
                    generation: 0,
                },
            ),
            plain: true,
            echo: true,
            hops: 0,
        };
        let to = self.receiver.shard();
        let mut received = 0;
        for _ in 0..OPERATIONS / MESSAGES_PER_PUSH {
            for _ in 0..MESSAGES_PER_PUSH {
                let message = black_box(message);
                self.sender.send(
                    to,
                    &UniformBatch::single(message),
                    None,
                    routing,
                    std::iter::empty(),
                );
            }
            self.sender.push(|| MonoTime::ZERO);
            self.receiver.start_drain(|| MonoTime::NEVER);
            while let Some((from, parcel)) = self.receiver.next_arrival() {
                for item in parcel.items() {
                    if let Item::Messages(messages) = black_box(item) {
                        black_box(messages.uniform);
                        received += 1;
                    }
                }
                self.receiver.recycle(from, parcel);
            }
        }
        received
    }
}

fn crossing(payload_bytes: usize) -> LaneBench {
    LaneBench::new(payload_bytes)
}

#[library_benchmark]
#[bench::cross_16(args = (16,), setup = crossing)]
#[bench::cross_1024(args = (1024,), setup = crossing)]
fn cross(mut bench: LaneBench) -> LaneBench {
    black_box(bench.transfer());
    bench
}

library_benchmark_group!(name = lane, benchmarks = [cross]);
