//! With a policy, a subscriber that does not keep up loses messages and keeps its connection. Each
//! message is either delivered or counted as dropped.

use crate::support::actors::{TEST_TIMEOUT, join_as, write_publish};
use crate::support::{Launch, Server, http};
use std::collections::BTreeMap;

on_1_2_and_4_shards!(the_newest_messages_arrive_and_drops_are_counted);

/// More bytes than the two kernel buffers of a connection can hold.
const MESSAGES: u64 = 6_000;
const PAYLOAD: usize = 4_000;

/// One late message has a subject of its own, and the others take turns on three.
fn flood(server: &Server) {
    let mut publisher = join_as(server.address(), "a", "p");
    publisher.patience(TEST_TIMEOUT);
    for number in 0..MESSAGES {
        let subject = if number == MESSAGES - 1_000 {
            3
        } else {
            number % 3
        };
        let mut bytes = Vec::new();
        let payload = format!("{number:<PAYLOAD$}");
        write_publish(&mut bytes, &format!("a.{subject}"), payload.as_bytes());
        publisher.send(&bytes).expect("the server reads");
    }
    publisher.sync().expect("the publisher is not held up");
}

fn the_newest_messages_arrive_and_drops_are_counted(shards: u32) {
    for (policies, subjects) in [
        ("accounts { A: drop_oldest }", 3),
        ("accounts { A: close }, users { slow: keep_last }", 4),
    ] {
        let server = Launch::trunkline(shards)
            .flags(["-m", "-1", "--max_pending", "1MB"])
            .config_line("write_deadline: 5m")
            .config_line(
                "accounts { A { users: [{user: a, password: p}, {user: slow, password: p}] } }",
            )
            .config_line(&format!("slow_consumers {{ {policies} }}"))
            .start()
            .expect("the server starts");
        let mut slow = join_as(server.address(), "slow", "p");
        slow.patience(TEST_TIMEOUT).subscribe("a.*");
        flood(&server);

        let mut last = BTreeMap::new();
        let mut received = 0;
        while last
            .values()
            .filter(|number| **number >= MESSAGES - 3)
            .count()
            < 3
        {
            let message = slow.message().expect("it stays connected");
            let number: u64 = String::from_utf8_lossy(&message.body)
                .trim_end()
                .parse()
                .expect("a number");
            assert!(
                last.insert(message.subject, number) < Some(number),
                "a subject keeps its order"
            );
            received += 1;
        }
        while last.len() < subjects {
            last.insert(slow.message().expect("the rare subject is kept").subject, 0);
            received += 1;
        }
        slow.sync().expect("nothing else waits");
        assert_eq!(last.len(), subjects, "{policies}");
        let page = |path| http::get(server.monitor(), path).expect("a page");
        let dropped = MESSAGES - received;
        assert_eq!(
            page("/connz?user=slow").json()["connections"][0]["dropped_msgs"],
            dropped
        );
        let metrics = page("/metrics").text();
        let counts = |line: &str| {
            line.contains("reason=\"slow_consumer\"") && line.ends_with(&format!(" {dropped}"))
        };
        assert!(metrics.lines().any(counts), "{dropped} are dropped");
    }
}
