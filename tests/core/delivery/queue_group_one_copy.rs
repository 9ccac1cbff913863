//! Each message goes to exactly one member of a queue group in the whole server. No message is lost
//! while one member stays, even if others join and leave (promise 2 of
//! docs/internals/architecture.md).

use crate::support::actors::{
    Rng, StopAtEnd, TEST_TIMEOUT, is_served, join, subscribe, write_publish,
};
use crate::support::{Launch, RawClient, wait_until};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

const PUBLISHERS: usize = 2;
const MESSAGES: usize = 20_000;

on_1_2_and_4_shards!(
    each_message_goes_to_one_steady_member,
    each_message_goes_to_one_member_while_others_come_and_go,
    each_group_has_its_copy,
);

/// How often each message has reached a member.
struct Seen(Vec<AtomicU32>);

impl Seen {
    fn new() -> Self {
        Self(
            (0..PUBLISHERS * MESSAGES)
                .map(|_| AtomicU32::new(0))
                .collect(),
        )
    }

    fn count(&self, body: &[u8]) {
        let number: usize = std::str::from_utf8(body)
            .ok()
            .and_then(|text| text.parse().ok())
            .expect("a message's number");
        self.0[number].fetch_add(1, Ordering::Relaxed);
    }

    fn missing(&self) -> usize {
        self.0
            .iter()
            .filter(|count| count.load(Ordering::Relaxed) == 0)
            .count()
    }

    fn doubled(&self) -> usize {
        self.0
            .iter()
            .filter(|count| count.load(Ordering::Relaxed) > 1)
            .count()
    }

    /// Waits for all messages, and a moment longer for duplicates.
    fn check(&self) {
        let complete = wait_until(TEST_TIMEOUT, || self.missing() == 0);
        thread::sleep(Duration::from_millis(100));
        assert!(
            complete,
            "{} of {} messages reached no member",
            self.missing(),
            self.0.len()
        );
        assert_eq!(self.doubled(), 0, "messages that reached two members");
    }
}

/// Reads messages until `stop`.
fn collect(member: &mut RawClient, seen: &Seen, stop: &AtomicBool) {
    member.patience(Duration::from_millis(50));
    while !stop.load(Ordering::Relaxed) {
        match member.message() {
            Ok(message) => seen.count(&message.body),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {}
            Err(error) => panic!("a steady member stays: {error}"),
        }
    }
}

fn publish_all(address: SocketAddr, publisher: usize, subject: &str) {
    let mut client = join(address);
    let mut bytes = Vec::new();
    for sequence in 0..MESSAGES {
        let number = publisher * MESSAGES + sequence;
        write_publish(&mut bytes, subject, number.to_string().as_bytes());
        if sequence % 50 == 49 {
            client.send(&bytes).expect("the server reads");
            bytes.clear();
            // Slow enough that members join and leave many times.
            is_served(&mut client).expect("the server answers");
        }
    }
}

fn each_message_goes_to_one_steady_member(shards: u32) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let address = server.address();
    let seen = Seen::new();
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..6 {
            let mut member = join(address);
            subscribe(&mut member, "work.* crew 1");
            let seen = &seen;
            let stop = &stop;
            scope.spawn(move || collect(&mut member, seen, stop));
        }
        let _stop_also_on_panic = StopAtEnd(&stop);
        for publisher in 0..PUBLISHERS {
            publish_all(address, publisher, "work.a");
        }
        seen.check();
    });
}

fn each_message_goes_to_one_member_while_others_come_and_go(shards: u32) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let address = server.address();
    let seen = Seen::new();
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let seen = &seen;
        let stop = &stop;
        // The member that stays joins first. Additional connections before it put it on each shard
        // in turn.
        let mut steady = join(address);
        subscribe(&mut steady, "work.a crew 1");
        scope.spawn(move || collect(&mut steady, seen, stop));
        for number in 0..6 {
            let mut fickle = join(address);
            scope.spawn(move || come_and_go(&mut fickle, number, seen, stop));
        }
        let _stop_also_on_panic = StopAtEnd(stop);
        thread::scope(|publishers| {
            for publisher in 0..PUBLISHERS {
                publishers.spawn(move || publish_all(address, publisher, "work.a"));
            }
        });
        seen.check();
    });
}

/// Joins and leaves the group repeatedly, with `UNSUB` or with a maximum number of messages. After
/// each leave it reads up to the `PONG`, so that all its messages are counted.
fn come_and_go(client: &mut RawClient, number: u64, seen: &Seen, stop: &AtomicBool) {
    let mut rng = Rng::new(number);
    for sid in 1.. {
        let join = match rng.below(2) {
            0 => format!("SUB work.a crew {sid}\r\n"),
            _ => format!(
                "SUB work.a crew {sid}\r\nUNSUB {sid} {}\r\n",
                1 + rng.below(10)
            ),
        };
        client.send(join.as_bytes()).expect("the server reads");
        thread::sleep(Duration::from_micros(rng.below(3_000) as u64));
        client
            .send(format!("UNSUB {sid}\r\nPING\r\n").as_bytes())
            .expect("the server reads");
        loop {
            let line = client.line().expect("the server answers");
            if line == b"PONG\r\n" {
                break;
            }
            let size = line
                .rsplit(|byte| *byte == b' ')
                .next()
                .and_then(|size| {
                    std::str::from_utf8(size)
                        .ok()?
                        .trim_end()
                        .parse::<usize>()
                        .ok()
                })
                .expect("a MSG line");
            let body = client.exactly(size + 2).expect("a payload");
            seen.count(&body[..size]);
        }
        if stop.load(Ordering::Relaxed) {
            break;
        }
    }
}

fn each_group_has_its_copy(shards: u32) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let address = server.address();
    let stop = AtomicBool::new(false);
    // Two groups, and a plain subscription, which also gets each message once.
    let copies = [Seen::new(), Seen::new(), Seen::new()];
    thread::scope(|scope| {
        for (group, members) in [("red ", 3), ("blue ", 2), ("", 1)].iter().zip(&copies) {
            let (name, count) = group;
            for _ in 0..*count {
                let mut member = join(address);
                subscribe(&mut member, &format!("work.> {name}1"));
                let stop = &stop;
                scope.spawn(move || collect(&mut member, members, stop));
            }
        }
        let _stop_also_on_panic = StopAtEnd(&stop);
        for publisher in 0..PUBLISHERS {
            publish_all(address, publisher, "work.b");
        }
        for seen in &copies {
            seen.check();
        }
    });
}
