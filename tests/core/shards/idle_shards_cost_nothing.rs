//! With default settings, a subscription does not wake the shards that only hold idle streams, and
//! the subscriptions of all shards share one memory budget.

use crate::support::actors::{TEST_TIMEOUT, join, subscribe};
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
