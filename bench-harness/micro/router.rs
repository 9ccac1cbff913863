//! Benchmarks routing a publish into outboxes (per-connection send queues), with the recipients
//! cached. Each message is appended to the outbox's open batch. The batches are removed every
//! `MESSAGES_PER_SEND` messages, which is how often a busy shard would send them.

use crate::operations::OPERATIONS;
use crate::traffic;
use gungraun::{library_benchmark, library_benchmark_group};
use std::hint::black_box;
use std::sync::Arc;
use trunkline::base::ids::{AccountId, ConnectionId, ShardId, Slot};
use trunkline::base::keyed;
use trunkline::base::secrets::Secrets;
use trunkline::interest::{CacheHint, NewSubscription, Scope};
use trunkline::lanes;
use trunkline::protocol::message::UniformBatch;
use trunkline::protocol::parser::{self, Limits, LineCache};
use trunkline::router::{OutboxLimits, Published, Publisher, Router, Sender};
use trunkline::subject::Pattern;

const LIMITS: Limits = Limits {
    control_line: 4096,
    payload: 1 << 20,
    headers: true,
};
const OUTBOX_LIMITS: OutboxLimits = OutboxLimits {
    pending: 64 << 20,
    may_stall_publishers: true,
};
const PUBLISHER: ConnectionId = ConnectionId {
    slot: Slot(0),
    generation: 0,
};
/// Messages between two sends.
const MESSAGES_PER_SEND: usize = 100;

pub(crate) struct PublishBench {
    router: Router,
    bytes: Vec<u8>,
    subscribers: u32,
}

impl PublishBench {
    fn new(payload_bytes: usize, subscribers: u32, queue: &[u8]) -> PublishBench {
        keyed::make_repeatable();
        let lanes = lanes::build(1, 1).pop().expect("one shard");
        let mut router = Router::new(
            lanes,
            Arc::default(),
            OUTBOX_LIMITS,
            false,
            Secrets::from_seed(7),
        );
        router.outboxes.open(PUBLISHER.slot);
        for slot in (1..=subscribers).map(Slot) {
            router.outboxes.open(slot);
            let pattern = Pattern::new(traffic::SUBJECT.as_bytes()).expect("the pattern is valid");
            let result = router.subscribe(&NewSubscription {
                account: AccountId::GLOBAL,
                slot,
                pattern,
                queue,
                sid: b"1",
            });
            result.expect("the subscription is within the limits");
        }
        let mut bench = PublishBench {
            router,
            bytes: traffic::publish(traffic::SUBJECT, payload_bytes),
            subscribers,
        };
        bench.publish();
        let copies = if queue.is_empty() { subscribers } else { 1 };
        let expected = u64::from(copies) * OPERATIONS as u64;
        assert_eq!(bench.router.counters.delivered.messages, expected);
        bench
    }

    fn publish(&mut self) {
        let mut last_lookup = CacheHint::default();
        let bytes = std::mem::take(&mut self.bytes);
        let (message, _) = parser::next_publish(&bytes, &LIMITS, &mut LineCache::default())
            .expect("the input is a well-formed PUB");
        for _ in 0..OPERATIONS / MESSAGES_PER_SEND {
            for _ in 0..MESSAGES_PER_SEND {
                let publisher = Publisher {
                    sender: Sender::new(ShardId(0), PUBLISHER),
                    scope: Scope::published(AccountId::GLOBAL),
                    echo: true,
                    hint: &mut last_lookup,
                };
                let message = black_box(message);
                let published =
                    self.router
                        .publish(publisher, &UniformBatch::single(message), None);
                assert!(published == Published::Delivered);
            }
            self.send();
        }
        self.bytes = bytes;
    }

    /// Empties every subscriber's outbox, as if its batch had been written to a socket.
    fn send(&mut self) {
        for slot in (1..=self.subscribers).map(Slot) {
            if let Some(batch) = self.router.outboxes.take_batch(slot) {
                let len = black_box(&batch).len();
                self.router.outboxes.record_sent(slot, len);
                self.router.outboxes.finish_batch(slot, batch);
            }
        }
        while self.router.outboxes.next_dirty().is_some() {}
    }
}

fn to_one(payload_bytes: usize) -> PublishBench {
    PublishBench::new(payload_bytes, 1, b"")
}

fn to_each_of_eight(payload_bytes: usize) -> PublishBench {
    PublishBench::new(payload_bytes, 8, b"")
}

fn to_one_of_a_group_of_eight(payload_bytes: usize) -> PublishBench {
    PublishBench::new(payload_bytes, 8, b"workers")
}

#[library_benchmark]
#[bench::one_16(args = (16,), setup = to_one)]
#[bench::one_128(args = (128,), setup = to_one)]
#[bench::eight_128(args = (128,), setup = to_each_of_eight)]
#[bench::queue_of_eight_16(args = (16,), setup = to_one_of_a_group_of_eight)]
fn publish(mut bench: PublishBench) -> PublishBench {
    bench.publish();
    bench
}

library_benchmark_group!(name = delivery, benchmarks = [publish]);
