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
use trunkline::interest::{Memo, NewSubscription, Scope};
use trunkline::lanes;
use trunkline::protocol::message::UniformBatch;
use trunkline::protocol::parser::{self, Limits, LineMemo};
use trunkline::router::{OutboxLimits, Published, Publisher, Router, Sender};
use trunkline::subject::Pattern;

const LIMITS: Limits = Limits {
    control_line: 4096,
    payload: 1 << 20,
    headers: true,
};
const OUTBOX_LIMITS: OutboxLimits = OutboxLimits {
    pending: 64 << 20,
    stall: true,
};
const PUBLISHER: ConnectionId = ConnectionId {
    slot: Slot(0),
    reuse: 0,
};
/// Messages between two sends.
const SEND_EVERY: usize = 100;

pub(crate) struct Publishing {
    router: Router,
    text: Vec<u8>,
    subscribers: u32,
}

impl Publishing {
    fn new(payload_bytes: usize, subscribers: u32, queue: &[u8]) -> Publishing {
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
            let subscribed = router.subscribe(&NewSubscription {
                account: AccountId::GLOBAL,
                slot,
                pattern,
                queue,
                sid: b"1",
            });
            subscribed.expect("the subscription is within the limits");
        }
        let mut publishing = Publishing {
            router,
            text: traffic::publish(traffic::SUBJECT, payload_bytes),
            subscribers,
        };
        publishing.publish();
        let copies = if queue.is_empty() { subscribers } else { 1 };
        let expected = u64::from(copies) * OPERATIONS as u64;
        assert_eq!(publishing.router.counters.delivered.messages, expected);
        publishing
    }

    fn publish(&mut self) {
        let mut memo = Memo::default();
        let text = std::mem::take(&mut self.text);
        let (message, _) = parser::next_publish(&text, &LIMITS, &mut LineMemo::default())
            .expect("the input is a well-formed PUB");
        for _ in 0..OPERATIONS / SEND_EVERY {
            for _ in 0..SEND_EVERY {
                let publisher = Publisher {
                    sender: Sender::new(ShardId(0), PUBLISHER),
                    scope: Scope::published(AccountId::GLOBAL),
                    echo: true,
                    memo: &mut memo,
                };
                let message = black_box(message);
                let published =
                    self.router
                        .publish(publisher, &UniformBatch::of_one(message), None);
                assert!(published == Published::Delivered);
            }
            self.send();
        }
        self.text = text;
    }

    /// Empties every subscriber's outbox, as if its batch had been written to a socket.
    fn send(&mut self) {
        for slot in (1..=self.subscribers).map(Slot) {
            if let Some(batch) = self.router.outboxes.take(slot) {
                let len = black_box(&batch).len();
                self.router.outboxes.sent(slot, len);
                self.router.outboxes.finished(slot, batch);
            }
        }
        while self.router.outboxes.next_dirty().is_some() {}
    }
}

fn to_one(payload_bytes: usize) -> Publishing {
    Publishing::new(payload_bytes, 1, b"")
}

fn to_each_of_eight(payload_bytes: usize) -> Publishing {
    Publishing::new(payload_bytes, 8, b"")
}

fn to_one_of_a_group_of_eight(payload_bytes: usize) -> Publishing {
    Publishing::new(payload_bytes, 8, b"workers")
}

#[library_benchmark]
#[bench::one_16(args = (16,), setup = to_one)]
#[bench::one_128(args = (128,), setup = to_one)]
#[bench::eight_128(args = (128,), setup = to_each_of_eight)]
#[bench::queue_of_eight_16(args = (16,), setup = to_one_of_a_group_of_eight)]
fn publish(mut publishing: Publishing) -> Publishing {
    publishing.publish();
    publishing
}

library_benchmark_group!(name = delivery, benchmarks = [publish]);
