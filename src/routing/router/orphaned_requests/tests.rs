//! Tests of a request that is in transit between shards while its subscription is removed.

use super::*;
use crate::account::Accounts;
use crate::interest::{InterestUpdate, Layer, NewSubscription};
use crate::lanes::{self, Item};
use crate::router::{OpenLink, OutboxLimits};
use std::sync::Arc;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId, Slot};
use trunkline_base::secrets::Secrets;
use trunkline_base::subject::Pattern;
use trunkline_configuration::model::builtin_accounts;
use trunkline_protocols::protocol::message::UniformBatch;

const CLIENT: Slot = Slot(0);
const LISTENER: Slot = Slot(1);
const ROUTE: Slot = Slot(2);

fn route() -> OpenLink {
    let mut link = crate::router::tests::route(ROUTE, 1 << 20);
    link.policy.replication_account = Some(AccountId::SYSTEM);
    link
}

/// The shard with the route, after `count` requests from another shard found no recipient on it.
fn with_orphans(count: usize) -> Router {
    let accounts =
        Arc::new(Accounts::compile(&builtin_accounts(), AccountId::SYSTEM).expect("valid"));
    let limits = OutboxLimits {
        pending: 1 << 30,
        may_stall_publishers: false,
    };
    let mut routers = lanes::build(2, 4).into_iter().map(|lanes| {
        let accounts = Arc::clone(&accounts);
        let secrets = Secrets::from_seed(7);
        let mut router = Router::new(lanes, accounts, limits, false, secrets);
        for slot in [CLIENT, LISTENER, ROUTE] {
            router.outboxes.open(slot);
        }
        router
    });
    let mut from = routers.next().unwrap();
    let mut to = routers.next().unwrap();
    to.links.add(route());
    let layer = Layer::clients(AccountId::GLOBAL);
    from.apply_peer_update(ShardId(1), &InterestUpdate::new(layer, b"S.a", b"", 1));
    for _ in 0..count {
        let slot = CLIENT;
        let mut tail = Vec::new();
        let publisher = Publisher {
            sender: Sender::new(
                ShardId(0),
                ConnectionId {
                    slot,
                    generation: 0,
                },
            ),
            scope: Scope::published(AccountId::GLOBAL),
            echo: true,
            hint: &mut CacheHint::default(),
        };
        let request = Message::write(b"S.a", b"inbox", b"", b"hi", &mut tail);
        from.publish(publisher, &UniformBatch::single(request), None);
        from.lanes.push(|| MonoTime::ZERO);
        to.lanes.start_drain(|| MonoTime::NEVER);
        while let Some((_, parcel)) = to.lanes.next_arrival() {
            for item in parcel.items() {
                if let Item::Messages(carried) = item {
                    to.receive(&carried, &mut CacheHint::default());
                }
            }
        }
    }
    assert_eq!(to.counters.dropped_interest_gone, count as u64);
    to
}

/// A former leader of the stream with these subjects becomes known.
fn listen(router: &mut Router, subjects: &str) {
    for pattern in [LISTENER_SUBJECT, &(orphans::prefix(Some("$G")) + subjects)] {
        let wish = NewSubscription {
            account: AccountId::SYSTEM,
            slot: LISTENER,
            pattern: Pattern::new(pattern.as_bytes()).expect("valid"),
            queue: b"",
            sid: b"1",
        };
        router.subscribe(&wish).expect("not too much");
    }
}

/// Polls the router for `time`. Returns the number of orphaned requests that the listener has
/// received so far.
fn wait(router: &mut Router, time: Duration) -> u64 {
    let end = router.now().after(time);
    while let Some(at) = router.orphans_due_at().filter(|at| *at <= end) {
        router.set_now(at);
        router.report_waiting_orphans();
    }
    router.outboxes.traffic(LISTENER).messages
}

#[test]
fn orphans_reach_a_listener_that_becomes_known_after_them() {
    let mut router = with_orphans(3);
    assert_eq!(wait(&mut router, WAIT_MAX / 4), 0);
    listen(&mut router, "other.*");
    assert_eq!(wait(&mut router, WAIT_MAX / 4), 0);
    listen(&mut router, "S.*");
    assert_eq!(wait(&mut router, POLL_INTERVAL), 3);
    assert_eq!((router.orphans_due_at(), router.orphans.bytes), (None, 0));
}

#[test]
fn orphans_without_a_listener_are_forgotten() {
    let mut router = with_orphans(3);
    wait(&mut router, WAIT_MAX);
    assert_eq!((router.orphans_due_at(), router.orphans.bytes), (None, 0));
    listen(&mut router, "S.*");
    assert_eq!(wait(&mut router, WAIT_MAX), 0);
}

#[test]
fn waiting_orphans_stay_within_their_limit() {
    let mut router = with_orphans(0);
    let count = WAITING_BYTES_MAX / REPLY_OVERHEAD_BYTES;
    let subject = orphans::prefix(Some("$G")) + "S.a";
    for _ in 0..count {
        router
            .orphans
            .enqueue(subject.as_bytes(), b"inbox", MonoTime::ZERO);
    }
    assert!(router.orphans.bytes <= WAITING_BYTES_MAX);
    let kept = router.orphans.groups[0].replies.len();
    assert!((count / 2..count).contains(&kept), "{kept}");
    listen(&mut router, "S.*");
    assert_eq!(wait(&mut router, POLL_INTERVAL), kept as u64);
}
