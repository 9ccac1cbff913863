//! Tests of the limits on traffic between accounts.

use super::*;
use crate::account::Accounts;
use crate::interest::{InterestUpdate, Layer, NewSubscription};
use crate::lanes::{self, Item, Lanes, Sender};
use crate::router::{OutboxLimits, Published};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::Budget;
use trunkline_base::ids::{ConnectionId, ShardId, Slot};
use trunkline_base::limits::CROSSINGS_STEPS_MAX;
use trunkline_base::limits::{ACCOUNT_RESPONSES_BYTES_MAX, IMPORT_CHAIN_MAX, RELAYED_PARCELS_MAX};
use trunkline_base::secrets::Secrets;
use trunkline_configuration::model;
use trunkline_configuration::model::{Export, ExportKind, Import, ImportKind, ResponseKind};
use trunkline_protocols::protocol::dialect::Dialect;

const REQUESTER: Slot = Slot(0);
const RESPONDER: Slot = Slot(1);

/// A chain of accounts, each of which imports the service `a` from the next.
fn chain(length: usize) -> Arc<Accounts> {
    chain_with(length, ResponseKind::Singleton)
}

fn chain_with(length: usize, responses: ResponseKind) -> Arc<Accounts> {
    let list = chain_of(length, responses);
    Arc::new(Accounts::compile(&list, AccountId::GLOBAL).expect("valid"))
}

fn chain_of(length: usize, responses: ResponseKind) -> Vec<model::Account> {
    let mut list = model::builtin_accounts();
    list.truncate(1);
    for index in 1..=length {
        list.push(model::Account {
            name: format!("A{index}"),
            exports: vec![Export {
                subject: "a".to_owned(),
                accounts: None,
                account_token_position: 0,
                kind: ExportKind::Service {
                    responses,
                    response_threshold: Duration::from_secs(60),
                    latency: None,
                },
                allow_trace: false,
            }],
            ..model::Account::default()
        });
    }
    for (index, account) in list.iter_mut().take(length).enumerate() {
        account.imports.push(Import {
            from: account_id(index + 1),
            subject: "a".to_owned(),
            kind: ImportKind::Service {
                to: None,
                share: false,
            },
            allow_trace: false,
        });
    }
    list
}

fn account_id(index: usize) -> AccountId {
    AccountId(u32::try_from(index).expect("few"))
}

/// The cross-account routing state of a shard, without the rest of it.
struct Shard {
    router: Router,
    services: Services,
}

fn shard(lanes: Lanes, accounts: &Arc<Accounts>) -> Shard {
    let limits = OutboxLimits {
        pending: 1 << 20,
        may_stall_publishers: false,
    };
    let mut router = Router::new(
        lanes,
        Arc::clone(accounts),
        limits,
        false,
        Secrets::from_seed(7),
    );
    for slot in [REQUESTER, RESPONDER] {
        router.outboxes.open(slot);
        router.outboxes.set_dialect(slot, Dialect::Hmsg);
    }
    Shard {
        router,
        services: Services::new(Secrets::from_seed(8)),
    }
}

fn subscribe(shard: &mut Shard, slot: Slot, account: AccountId, pattern: &str) -> SubscriptionId {
    shard
        .router
        .subscribe(&NewSubscription {
            account,
            slot,
            pattern: Pattern::new(pattern.as_bytes()).expect("valid"),
            queue: b"",
            sid: b"1",
        })
        .expect("not too much")
}

/// Publishes as a client of this shard. Returns whether any subscription received the message.
fn publish(shard: &mut Shard, account: AccountId, subject: &str, reply: &str) -> bool {
    let mut tail = Vec::new();
    let message = Message::write(subject.as_bytes(), reply.as_bytes(), b"", b"hi", &mut tail);
    let uniform = UniformBatch::single(message);
    let connection = ConnectionId {
        slot: REQUESTER,
        generation: 0,
    };
    let publisher = |hint| Publisher {
        sender: Sender::new(ShardId(0), connection),
        scope: Scope::published(account),
        echo: true,
        hint,
    };
    let describe = |_| ClientInfo::default();
    let Shard { router, services } = shard;
    match router.publish(publisher(&mut CacheHint::default()), &uniform, None) {
        Published::Undelivered => false,
        Published::Delivered => true,
        Published::Imported => {
            let mut hint = CacheHint::default();
            services.publish(router, publisher(&mut hint), &uniform, None, &describe)
        }
    }
}

/// The reply subject of the last message sent to a connection.
fn reply_of(shard: &mut Shard, slot: Slot) -> String {
    let outboxes = &mut shard.router.outboxes;
    let batch = outboxes.take_batch(slot).expect("something was sent");
    let bytes: Vec<u8> = batch.slices(0).flatten().copied().collect();
    outboxes.finish_batch(slot, batch);
    let text = String::from_utf8(bytes).expect("text");
    let mut words = text.split(' ');
    words
        .find(|word| word.starts_with("_R_."))
        .expect("a request")
        .to_owned()
}

#[test]
fn a_request_goes_through_as_many_accounts_as_it_may() {
    for (length, arrives) in [
        (1, true),
        (IMPORT_CHAIN_MAX, true),
        (IMPORT_CHAIN_MAX + 1, false),
    ] {
        let mut shard = shard(lanes::build(1, 1).remove(0), &chain(length));
        subscribe(&mut shard, RESPONDER, account_id(length), "a");
        subscribe(&mut shard, REQUESTER, AccountId::GLOBAL, "in");
        assert_eq!(
            publish(&mut shard, AccountId::GLOBAL, "a", "in"),
            arrives,
            "{length}"
        );
        // No response stays pending if none can arrive.
        assert_eq!(
            shard.services.pending_response_count(),
            if arrives { length } else { 0 }
        );
        if arrives {
            let reply = reply_of(&mut shard, RESPONDER);
            assert!(publish(&mut shard, account_id(length), &reply, ""));
            assert_eq!(shard.services.pending_response_count(), 0);
            assert_eq!(shard.router.counters.delivered.messages, 2);
        }
    }
}

#[test]
fn one_message_crosses_only_so_often() {
    let most = CROSSINGS_STEPS_MAX / cost::IMPORT;
    for (services, rejected) in [(most, 0), (most + 1, 1)] {
        let mut list = model::builtin_accounts();
        let model = chain_of(1, ResponseKind::Singleton);
        list.truncate(1);
        for index in 1..=services {
            let name = format!("A{index}");
            let from = account_id(index);
            list.push(model::Account {
                name,
                ..model[1].clone()
            });
            list[0].imports.push(Import {
                from,
                ..model[0].imports[0].clone()
            });
        }
        let accounts = Arc::new(Accounts::compile(&list, AccountId::GLOBAL).expect("valid"));
        let mut shard = shard(lanes::build(1, 1).remove(0), &accounts);
        // The count restarts with each message.
        for round in 1..=2 {
            publish(&mut shard, AccountId::GLOBAL, "a", "");
            assert_eq!(shard.services.counters.requests_rejected, round * rejected);
        }
    }
}

#[test]
fn expensive_measurements_count_among_the_bytes_of_awaited_responses() {
    const BYTES: usize = 60_000;
    let mut list = chain_of(1, ResponseKind::Singleton);
    if let ExportKind::Service { latency, .. } = &mut list[1].exports[0].kind {
        *latency = Some(model::ServiceLatency {
            sampling: model::Sampling::Percent(100),
            subject: "m".repeat(BYTES),
        });
    }
    let accounts = Arc::new(Accounts::compile(&list, AccountId::GLOBAL).expect("valid"));
    let mut shard = shard(lanes::build(1, 1).remove(0), &accounts);
    subscribe(&mut shard, RESPONDER, account_id(1), "a");
    let most = ACCOUNT_RESPONSES_BYTES_MAX / BYTES;
    let is_taken = |_: &usize| publish(&mut shard, AccountId::GLOBAL, "a", "r");
    let taken = (0..2 * most).take_while(is_taken).count();
    assert!((most * 9 / 10..=most).contains(&taken), "{taken}");
}

#[test]
fn reporting_a_timeout_is_charged_to_the_budget() {
    let mut list = chain_of(1, ResponseKind::Singleton);
    if let ExportKind::Service { latency, .. } = &mut list[1].exports[0].kind {
        *latency = Some(model::ServiceLatency {
            sampling: model::Sampling::Percent(100),
            subject: "m".to_owned(),
        });
    }
    let accounts = Arc::new(Accounts::compile(&list, AccountId::GLOBAL).expect("valid"));
    let mut shard = shard(lanes::build(1, 1).remove(0), &accounts);
    subscribe(&mut shard, RESPONDER, account_id(1), "a");
    for reply in ["in.1", "in.2"] {
        assert!(publish(&mut shard, AccountId::GLOBAL, "a", reply));
    }

    // The budget covers the lookups of an expiry, but not the JSON of its report.
    let Shard { router, services } = &mut shard;
    router.set_now(MonoTime::ZERO.after(Duration::from_secs(60)));
    router.set_budget(Budget::with_steps(300));
    services.expire(router);
    assert_eq!(services.pending_response_count(), 1);
}

#[test]
fn what_is_waited_for_ends_with_the_requesters_interest_or_with_its_time() {
    let mut shard = shard(lanes::build(1, 1).remove(0), &chain(1));
    subscribe(&mut shard, RESPONDER, account_id(1), "a");
    let inbox = subscribe(&mut shard, REQUESTER, AccountId::GLOBAL, "in.*");
    assert!(publish(&mut shard, AccountId::GLOBAL, "a", "in.1"));
    let other = subscribe(&mut shard, REQUESTER, AccountId::GLOBAL, "in.1");
    shard.services.unsubscribe(&mut shard.router, inbox);
    assert_eq!(
        shard.services.pending_response_count(),
        1,
        "another one wants it"
    );
    shard.services.unsubscribe(&mut shard.router, other);
    assert_eq!(shard.services.pending_response_count(), 0);
    assert!(publish(&mut shard, AccountId::GLOBAL, "a", "in.1"));
    let deadline = MonoTime::ZERO.after(Duration::from_secs(60));
    assert_eq!(shard.services.deadline(), Some(deadline));
    shard.services.expire(&mut shard.router);
    assert_eq!(shard.services.pending_response_count(), 1);
    shard.router.set_now(deadline);
    shard.services.expire(&mut shard.router);
    assert_eq!(
        (
            shard.services.pending_response_count(),
            shard.services.deadline()
        ),
        (0, None)
    );
}

#[test]
fn each_response_of_several_may_take_as_long_as_the_first() {
    let accounts = chain_with(1, ResponseKind::Stream);
    let mut shard = shard(lanes::build(1, 1).remove(0), &accounts);
    subscribe(&mut shard, RESPONDER, account_id(1), "a");
    subscribe(&mut shard, REQUESTER, AccountId::GLOBAL, "in");
    assert!(publish(&mut shard, AccountId::GLOBAL, "a", "in"));
    let reply = reply_of(&mut shard, RESPONDER);
    let at = |second| MonoTime::ZERO.after(Duration::from_secs(second));
    for second in [50, 100, 150] {
        shard.router.set_now(at(second));
        shard.services.expire(&mut shard.router);
        assert!(publish(&mut shard, account_id(1), &reply, ""));
    }
    assert_eq!(shard.services.deadline(), Some(at(210)));
    assert_eq!(shard.router.counters.delivered.messages, 4);
}

#[test]
fn a_response_is_not_passed_on_behind_too_much() {
    for (waiting, is_passed_on) in [
        (RELAYED_PARCELS_MAX, true),
        (RELAYED_PARCELS_MAX + 1, false),
    ] {
        let mut ends = lanes::build(2, 1);
        let mut there = ends.pop().expect("two");
        let mut shard = shard(ends.pop().expect("two"), &chain(1));
        subscribe(&mut shard, RESPONDER, account_id(1), "a");
        // Only the other shard has interest in the requester's reply subject.
        let layer = Layer::clients(AccountId::GLOBAL);
        shard
            .router
            .apply_peer_update(there.shard(), &InterestUpdate::new(layer, b"in", b"", 1));
        shard
            .router
            .apply_peer_update(there.shard(), &InterestUpdate::new(layer, b"fill", b"", 1));
        assert!(publish(&mut shard, AccountId::GLOBAL, "a", "in"));
        let reply = reply_of(&mut shard, RESPONDER);
        // One parcel fits the lane.
        for _ in 0..=waiting {
            assert!(publish(&mut shard, AccountId::GLOBAL, "fill", ""));
            shard.router.lanes.push(|| MonoTime::ZERO);
        }
        assert_eq!(shard.router.lanes.backlog_len(), waiting);
        publish(&mut shard, account_id(1), &reply, "");
        assert_eq!(
            shard.services.counters.responses_congested,
            u64::from(!is_passed_on)
        );
        assert_eq!(shard.router.counters.dropped_interest_gone, 0);
        let mut passed_on = 0;
        for _ in 0..=waiting + 1 {
            there.start_drain(|| MonoTime::NEVER);
            while let Some((_, parcel)) = there.next_arrival() {
                passed_on += parcel.items().filter(is_response).count();
            }
            shard.router.lanes.push(|| MonoTime::ZERO);
        }
        assert_eq!(passed_on, usize::from(is_passed_on));
    }
}

fn is_response(item: &Item<'_>) -> bool {
    matches!(item, Item::Messages(carried) if carried.uniform.first.subject == b"in")
}
