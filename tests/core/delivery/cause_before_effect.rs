//! If a client publishes because of a message or a `PONG`, every subscriber gets the earlier
//! message first, however many shards there are (promise 3 of docs/internals/architecture.md).

use crate::support::actors::{is_served, join, subscribe, write_publish};
use crate::support::{Launch, RawClient};
use std::thread;

/// Groups of clients that are active at the same time. Only busy shards are late enough to break
/// the promise.
const GROUPS: usize = 6;
const ROUNDS: usize = 1_500;

macro_rules! on_3_and_4_shards {
    ($($behaviour:ident),+ $(,)?) => {$(
        mod $behaviour {
            #[test]
            fn on_3_shards() {
                super::$behaviour(3);
            }
            #[test]
            fn on_4_shards() {
                super::$behaviour(4);
            }
        }
    )+};
}

on_3_and_4_shards!(
    expensive_what_was_confirmed_comes_first,
    expensive_what_was_confirmed_comes_before_a_drain_is_over,
    a_request_comes_before_its_reply
);

/// Runs `rounds` for several groups of three clients. A new connection goes to the shard with the
/// fewest, so the three clients of a group are on different shards.
fn in_groups(shards: u32, rounds: impl Fn(usize, [RawClient; 3]) + Sync) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let address = server.address();
    let groups: Vec<_> = (0..GROUPS)
        .map(|_| [(); 3].map(|()| join(address)))
        .collect();
    thread::scope(|scope| {
        for (number, group) in groups.into_iter().enumerate() {
            let rounds = &rounds;
            scope.spawn(move || rounds(number, group));
        }
    });
}

fn expensive_what_was_confirmed_comes_first(shards: u32) {
    in_groups(shards, |number, [mut first, mut second, mut third]| {
        let subject = format!("told.{number}");
        subscribe(&mut third, &format!("{subject} 1"));
        for round in 0..ROUNDS {
            publish(&mut first, &subject, "cause");
            is_served(&mut first).expect("the cause was taken");
            publish(&mut second, &subject, "effect");
            let heard = [(); 2].map(|()| third.message().expect("both arrive").body);
            assert_eq!(heard, [&b"cause"[..], b"effect"], "round {round}");
        }
    });
}

/// A client drains a subscription with `UNSUB` and `PING`. Messages that others published earlier
/// must arrive before the `PONG`.
fn expensive_what_was_confirmed_comes_before_a_drain_is_over(shards: u32) {
    in_groups(shards, |number, [mut publisher, _, mut subscriber]| {
        let subject = format!("told.{number}");
        for round in 0..ROUNDS {
            subscribe(&mut subscriber, &format!("{subject} 1"));
            let payloads = ["first", "second", "third"];
            for payload in payloads {
                publish(&mut publisher, &subject, payload);
            }
            is_served(&mut publisher).expect("all were taken");
            subscriber
                .send(b"UNSUB 1\r\nPING\r\n")
                .expect("the server reads");
            let heard = payloads.map(|_| subscriber.message().expect("all arrive").body);
            assert_eq!(heard, payloads.map(str::as_bytes), "round {round}");
            subscriber.expect_line("PONG");
        }
    });
}

fn a_request_comes_before_its_reply(shards: u32) {
    in_groups(
        shards,
        |number, [mut requester, mut service, mut observer]| {
            subscribe(&mut requester, &format!("reply.{number} 1"));
            subscribe(&mut service, &format!("ask.{number} 1"));
            subscribe(&mut observer, &format!("*.{number} 1"));
            for round in 0..ROUNDS {
                publish(&mut requester, &format!("ask.{number}"), "?");
                service.message().expect("the request arrives");
                publish(&mut service, &format!("reply.{number}"), "!");
                let heard = [(); 2].map(|()| observer.message().expect("both arrive").body);
                assert_eq!(heard, [&b"?"[..], b"!"], "round {round}");
                requester.message().expect("the reply arrives");
            }
        },
    );
}

fn publish(client: &mut RawClient, subject: &str, payload: &str) {
    let mut bytes = Vec::new();
    write_publish(&mut bytes, subject, payload.as_bytes());
    client.send(&bytes).expect("the server reads");
}
