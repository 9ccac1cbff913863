//! With default settings, a subscription does not wake the shards that only hold idle streams, and
//! the subscriptions of all shards share one memory budget.

use crate::links::nodes::{Brand, Node, regions, settle};
use crate::support::actors::{TEST_TIMEOUT, join, join_as, subscribe};
use crate::support::jetstream::StoringServer;
use crate::support::{Launch, Server};
use std::fmt::Write;
use std::thread;
use std::time::Duration;

const SHARDS: u32 = 8;

fn shard_sleeps(server: &Server) -> Vec<u64> {
    let threads = server.thread_sleeps().into_iter();
    let shards = threads.filter(|(name, _)| name.starts_with("shard-"));
    shards.map(|(_, count)| count).collect()
}

/// A server whose shards all hold a stream.
fn server_with_streams() -> StoringServer {
    let storing = StoringServer::start(Launch::trunkline(SHARDS).flags(["--spin_us", "0"]));
    let mut client = storing.client();
    for number in 0..SHARDS {
        let subjects = format!(r#""subjects":["s{number}"]"#);
        client.add_stream(&format!("S{number}"), &subjects);
    }
    storing
}

#[test]
fn a_subscription_does_not_wake_the_shards_of_idle_streams() {
    const ROUNDS: u64 = 200;
    let storing = server_with_streams();
    let mut client = join(storing.server().address());

    let before = shard_sleeps(storing.server());
    for round in 0..ROUNDS {
        subscribe(&mut client, &format!("inbox.{round} 1"));
        client.send(b"UNSUB 1\r\n").expect("the server reads");
        // The shards need time to fall asleep.
        thread::sleep(Duration::from_millis(1));
    }
    let after = shard_sleeps(storing.server());

    let wakeups = after
        .iter()
        .zip(&before)
        .map(|(after, before)| after - before);
    let woken = wakeups.filter(|count| *count > ROUNDS / 2).count();
    assert!(woken <= 1, "{before:?} {after:?}");
}

#[test]
fn a_push_consumer_on_a_sleeping_shard_notices_its_subscriber() {
    let storing = server_with_streams();
    let mut client = storing.client();
    for number in 0..SHARDS {
        client.store(&format!("s{number}"), b"x");
        let fields = format!(r#""deliver_subject":"push.{number}","ack_policy":"none""#);
        client.add_consumer(&format!("S{number}"), "C", &fields);
    }

    for number in 0..SHARDS {
        client.listen(&format!("push.{number}"));
        assert_eq!(client.next().subject, format!("s{number}"));
    }
}

#[test]
fn subscriptions_stay_within_the_memory_limit() {
    let launch = Launch::trunkline(SHARDS).config_line("memory_limit: 128MB");
    let server = launch.start().expect("the server starts");
    let mut others: Vec<_> = (1..SHARDS).map(|_| join(server.address())).collect();
    let mut greedy = join(server.address());
    greedy.patience(TEST_TIMEOUT);

    let rejection = (0..1_000).find_map(|batch| {
        let mut words = String::new();
        for number in batch * 200..(batch + 1) * 200 {
            write!(words, "SUB device.{number}.*.state group {number}\r\n").expect("a string");
        }
        greedy
            .send((words + "PING\r\n").as_bytes())
            .expect("the server reads");
        Some(greedy.line().expect("the server answers")).filter(|line| line.starts_with(b"-ERR"))
    });
    let rejection = String::from_utf8(rejection.expect("there is a limit")).expect("text");
    assert!(rejection.contains("maximum subscriptions exceeded: memory_limit"));
    assert!(
        server.resident_kib() < 160 << 10,
        "{}",
        server.resident_kib()
    );

    // Clients with few subscriptions have a reserve.
    for client in &mut others {
        subscribe(client, "mine 1");
    }
}

#[test]
fn a_subscription_wakes_the_shard_of_a_leaf_node_or_a_gateway() {
    const ROUNDS: u64 = 100;
    let ours = Brand::Trunkline(4);
    let hub = Node::hub(ours, "");
    let leaf = Node::leaf(ours, "leaf", &hub);
    let [east, west] = regions([ours; 2], "");

    for (near, far) in [(&hub, &leaf), (&leaf, &hub), (&east, &west)] {
        settle(far, near);
        let mut clients: Vec<_> = (0..4).map(|_| join(near.server().address())).collect();
        for client in &mut clients {
            // The far server wakes only for what the link's shard passes on.
            let sleeps = || shard_sleeps(far.server()).iter().sum::<u64>();
            let before = sleeps();
            for round in 0..ROUNDS {
                subscribe(client, &format!("a.{before}.{round} group {round}"));
                thread::sleep(Duration::from_millis(2));
            }
            let wakeups = sleeps() - before;
            assert!(wakeups > ROUNDS / 5, "{}: {wakeups}", near.name);
        }
    }
}

#[test]
fn one_account_leaves_memory_for_the_subscriptions_of_others() {
    let server = Launch::trunkline(1)
        .config_line("memory_limit: 64MB")
        .config_line("accounts { A { users: [{user: a, password: p}] }, B { users: [{user: b, password: p}] } }")
        .start()
        .expect("the server starts");
    let padding = "x".repeat(2_000);

    let mut greedy = Vec::new();
    let is_rejected = (0..500).any(|number| {
        let mut words = String::new();
        for sid in 0..99 {
            write!(words, "SUB {padding}.{number}.{sid}.* {sid}\r\n").expect("a string");
        }
        let mut client = join_as(server.address(), "a", "p");
        client
            .send((words + "PING\r\n").as_bytes())
            .expect("the server reads");
        let line = client.line().expect("the server answers");
        greedy.push(client);
        line.starts_with(b"-ERR")
    });
    assert!(is_rejected);

    subscribe(&mut join_as(server.address(), "b", "p"), "mine 1");
}
