//! Benchmarks passing a message between shards: packing it into a parcel (a batch of messages),
//! sending the parcel over a lane (a queue between two shards), and unpacking it. The parcel is
//! pushed every `MESSAGES_PER_PUSH` messages, as at the end of a shard's event loop turn.

use crate::operations::OPERATIONS;
use crate::traffic;
use gungraun::{library_benchmark, library_benchmark_group};
use std::hint::black_box;
use trunkline::base::clock::Now;
use trunkline::base::ids::{AccountId, ConnectionId, ShardId, Slot};
use trunkline::base::limits::LANE_PARCELS;
use trunkline::interest::Scope;
use trunkline::lanes::{self, Item, Lanes, Routing, Sender};
use trunkline::protocol::message::UniformBatch;
use trunkline::protocol::parser::{self, Limits, LineMemo};

const LIMITS: Limits = Limits {
    control_line: 4096,
    payload: 1 << 20,
    headers: true,
};
/// Messages per turn.
const PUSH_EVERY: usize = 50;

pub(crate) struct Crossing {
    left: Lanes,
    right: Lanes,
    text: Vec<u8>,
}

impl Crossing {
    fn new(payload_bytes: usize) -> Crossing {
        let mut ends = lanes::build(2, LANE_PARCELS);
        let (Some(right), Some(left)) = (ends.pop(), ends.pop()) else {
            unreachable!("two were asked for");
        };
        let text = traffic::publish(traffic::SUBJECT, payload_bytes);
        let mut crossing = Crossing { left, right, text };
        assert_eq!(crossing.cross(), OPERATIONS);
        crossing
    }

    /// Sends all messages across. Returns the number that arrived.
    fn cross(&mut self) -> usize {
        let (message, _) = parser::next_publish(&self.text, &LIMITS, &mut LineMemo::default())
            .expect("the input is a well-formed PUB");
        let routing = Routing {
            scope: Scope::published(AccountId::GLOBAL),
            publisher: Sender::new(
                ShardId(0),
                ConnectionId {
                    slot: Slot(0),
                    reuse: 0,
                },
            ),
            plain: true,
            echo: true,
            hops: 0,
        };
        let to = self.right.shard();
        let mut received = 0;
        for _ in 0..OPERATIONS / PUSH_EVERY {
            for _ in 0..PUSH_EVERY {
                let message = black_box(message);
                self.left.send(
                    to,
                    &UniformBatch::of_one(message),
                    None,
                    routing,
                    std::iter::empty(),
                );
            }
            self.left.push(|| Now::ZERO);
            self.right.begin_drain(|| Now::NEVER);
            while let Some((from, parcel)) = self.right.next_arrival() {
                for item in parcel.items() {
                    if let Item::Messages(carried) = black_box(item) {
                        black_box(carried.uniform);
                        received += 1;
                    }
                }
                self.right.recycle(from, parcel);
            }
        }
        received
    }
}

fn crossing(payload_bytes: usize) -> Crossing {
    Crossing::new(payload_bytes)
}

#[library_benchmark]
#[bench::cross_16(args = (16,), setup = crossing)]
#[bench::cross_1024(args = (1024,), setup = crossing)]
fn cross(mut crossing: Crossing) -> Crossing {
    black_box(crossing.cross());
    crossing
}

library_benchmark_group!(name = lane, benchmarks = [cross]);
