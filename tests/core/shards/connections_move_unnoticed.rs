//! An operator moves connections from shard to shard, hundreds of times, while they are in use.
//! Each subscription gets every message once and in order, a queue group gets one copy, requests
//! get their responses, and large messages arrive whole. With TLS too.

use crate::core::tls::tls_carries_everything;
use crate::support::actors::{
    Rng, StopAtEnd, TEST_TIMEOUT, join, join_as, request_until, respond, subscribe, write_publish,
};
use crate::support::{Certificates, Launch, RawClient, Server, wait_until};
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

on_1_2_and_4_shards!(
    expensive_streams_groups_and_requests_go_on,
    expensive_tls_and_large_messages_go_on,
    limits_and_pages_know_where_they_are
);

const MOVES: usize = 300;
const WRITERS: usize = 2;
const BATCH: usize = 100;

const CONFIG: &str = "accounts { SYS { users: [ {user: sys, password: p} ] }, \
    APP { users: [ {user: app, password: p} ] } }";

fn launch(shards: u32) -> Launch {
    Launch::trunkline(shards)
        .config_line(CONFIG)
        .config_line("system_account: SYS")
        .config_line("no_auth_user: app")
}

/// Orders moves. It is the first client, and the others have their numbers in the order in which
/// they connect.
struct Operator {
    client: RawClient,
    id: String,
    shards: usize,
    rng: Rng,
    moved: usize,
}

impl Operator {
    fn join(server: &Server, shards: u32, say_hello: impl FnOnce(SocketAddr) -> RawClient) -> Self {
        let mut client = say_hello(server.address());
        subscribe(&mut client, "answer 1");
        let id = ask(&mut client, "$SYS.REQ.SERVER.PING.IDZ", "")["id"].clone();
        Self {
            client,
            id: id.as_str().expect("a name").to_owned(),
            shards: shards as usize,
            rng: Rng::new(u64::from(shards)),
            moved: 0,
        }
    }

    fn ask(&mut self, name: &str, body: &str) -> Value {
        let subject = format!("$SYS.REQ.SERVER.{}.{name}", self.id);
        ask(&mut self.client, &subject, body)
    }

    /// The numbers of all clients, of which there are so many.
    fn cids(&mut self, count: usize) -> Vec<usize> {
        let page = self.ask("CONNZ", "");
        let connections = page["data"]["connections"].as_array().expect("a list");
        let cids = connections.iter().map(|connection| &connection["cid"]);
        let mut cids: Vec<_> = cids.filter_map(Value::as_u64).collect();
        assert_eq!(cids.len(), count, "{page}");
        cids.sort_unstable();
        cids.into_iter()
            .map(|cid| usize::try_from(cid).expect("small"))
            .collect()
    }

    /// Moves a client to a random shard, unless it is busy or there already.
    fn move_somewhere(&mut self, cid: usize) {
        let shard = self.rng.below(self.shards);
        let answer = self.ask("MOVE", &format!(r#"{{"cid":{cid},"shard":{shard}}}"#));
        match answer["error"]["description"].as_str() {
            None => self.moved += 1,
            Some("client is on this shard already") => {}
            Some(text) => assert!(text.starts_with("client is busy"), "{text}"),
        }
    }

    /// Moves these clients, and itself, many times.
    fn shuffle(&mut self, cids: std::ops::RangeInclusive<usize>) {
        for _ in 0..MOVES {
            let cid = match self.rng.below(20) {
                0 => 1,
                _ => cids.start() + self.rng.below(cids.clone().count()),
            };
            self.move_somewhere(cid);
        }
        assert!(
            self.shards == 1 || self.moved > MOVES / 10,
            "{}",
            self.moved
        );
    }
}

fn ask(client: &mut RawClient, subject: &str, body: &str) -> Value {
    let request = format!("PUB {subject} answer {}\r\n{body}\r\n", body.len());
    client.send(request.as_bytes()).expect("the server reads");
    let answer = client.message().expect("an answer");
    serde_json::from_slice(&answer.body).expect("valid JSON")
}

fn expensive_streams_groups_and_requests_go_on(shards: u32) {
    let server = launch(shards).start().expect("the server starts");
    let address = server.address();
    let mut operator = Operator::join(&server, shards, |at| join_as(at, "sys", "p"));
    let listener = |subject_and_sid: &str| {
        let mut client = join(address);
        subscribe(&mut client, subject_and_sid);
        subscribe(&mut client, "end 2");
        client
    };
    let listeners: Vec<_> = (0..3).map(|_| listener("numbers.* 1")).collect();
    let members: Vec<_> = (0..3).map(|_| listener("numbers.* group 1")).collect();
    let writers: Vec<_> = (0..WRITERS).map(|_| join(address)).collect();
    let mut responder = listener("question 1");
    let mut requester = join(address);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let stop_at_end = StopAtEnd(&stop);
        let stop = &stop;
        let writers: Vec<_> = (0..)
            .zip(writers)
            .map(|(writer, client)| scope.spawn(move || write_until(client, writer, stop)))
            .collect();
        let hear = |client, in_order| scope.spawn(move || hear_all(client, in_order));
        let listeners: Vec<_> = listeners.into_iter().map(|it| hear(it, true)).collect();
        // A message that was handed on may come after the next one.
        let members: Vec<_> = members.into_iter().map(|it| hear(it, false)).collect();
        scope.spawn(move || while respond(&mut responder) {});
        let requests = scope.spawn(move || {
            request_until(&mut requester, "question", Duration::from_micros(200), stop)
        });

        operator.shuffle(2..=3 + 3 + WRITERS + 3);
        drop(stop_at_end);
        let finish = |thread: thread::ScopedJoinHandle<'_, usize>| thread.join().expect("no panic");
        let written: Vec<usize> = writers.into_iter().map(finish).collect();
        assert!(finish(requests) > 0, "requests were made");
        let mut last = join(address);
        last.send(b"PUB end 0\r\n\r\n").expect("the server reads");
        let all: BTreeSet<_> = (0..WRITERS)
            .flat_map(|writer| (0..written[writer]).map(move |number| (writer, number)))
            .collect();
        for listener in listeners {
            let heard = listener.join().expect("no panic");
            assert_eq!(heard.len(), all.len(), "each message once");
            assert_eq!(BTreeSet::from_iter(heard), all);
        }
        let shares = members.into_iter().map(|it| it.join().expect("no panic"));
        let shares: Vec<_> = shares.flatten().collect();
        assert_eq!(shares.len(), all.len(), "one copy for the group");
        assert_eq!(BTreeSet::from_iter(shares), all);
    });
}

/// Publishes without a break until `stop`. Returns the number of messages.
fn write_until(mut client: RawClient, writer: usize, stop: &AtomicBool) -> usize {
    let mut written = 0;
    while !stop.load(Ordering::Relaxed) {
        let mut bytes = Vec::new();
        for number in written..written + BATCH {
            let subject = format!("numbers.{writer}");
            write_publish(&mut bytes, &subject, number.to_string().as_bytes());
        }
        client.send(&bytes).expect("the server reads");
        written += BATCH;
        // Wait for the server, so that no client becomes a slow consumer.
        client.sync().expect("the server answers");
        thread::sleep(Duration::from_millis(1));
    }
    written
}

/// Reads all messages up to the end, by writer and number.
fn hear_all(mut client: RawClient, in_order: bool) -> Vec<(usize, usize)> {
    let mut heard: Vec<(usize, usize)> = Vec::new();
    let mut next = [0; WRITERS];
    loop {
        let message = client.message().expect("a message arrives");
        if message.sid == "2" {
            return heard;
        }
        let (_, writer) = message.subject.rsplit_once('.').expect("a writer");
        let writer: usize = writer.parse().expect("a writer");
        let number = std::str::from_utf8(&message.body).expect("a number");
        let number: usize = number.parse().expect("a number");
        assert!(
            !in_order || number == next[writer],
            "{number} of {writer}, and {} is next",
            next[writer]
        );
        next[writer] = number + 1;
        heard.push((writer, number));
    }
}

fn expensive_tls_and_large_messages_go_on(shards: u32) {
    let certificates = Certificates::create();
    let launch = launch(shards).config_line(&certificates.block("").replace('\n', " "));
    let server = launch.start().expect("the server starts");
    let config = certificates.client();
    let mut operator = Operator::join(&server, shards, |_| {
        let mut client = tls_carries_everything::greeted(&server, &config);
        let words = r#"CONNECT {"verbose":false,"user":"sys","pass":"p"}"#;
        client
            .send(format!("{words}\r\nPING\r\n").as_bytes())
            .expect("the server reads");
        client.expect_line("PONG");
        client
    });
    let mut reader = tls_carries_everything::join(&server, &config);
    reader.patience(TEST_TIMEOUT);
    subscribe(&mut reader, "large 1");
    let mut writer = tls_carries_everything::join(&server, &config);
    let stop = AtomicBool::new(false);
    let read_count = AtomicUsize::new(0);
    thread::scope(|scope| {
        let stop_at_end = StopAtEnd(&stop);
        let stop = &stop;
        let read_count = &read_count;
        let written = scope.spawn(move || {
            let mut rng = Rng::new(7);
            let mut count = 0;
            while !stop.load(Ordering::Relaxed) {
                // Wait for the reader, so that it does not become a slow consumer.
                while read_count.load(Ordering::Relaxed) + 20 < count
                    && !stop.load(Ordering::Relaxed)
                {
                    thread::sleep(Duration::from_millis(1));
                }
                let payload = payload_of(count);
                let mut bytes = Vec::new();
                write_publish(&mut bytes, "large", &payload);
                // In pieces, so that moves find messages that have come in part.
                while !bytes.is_empty() {
                    let rest = bytes.split_off(bytes.len().min(1 + rng.below(200_000)));
                    writer.send(&bytes).expect("the server reads");
                    bytes = rest;
                    thread::sleep(Duration::from_micros(200));
                }
                count += 1;
            }
            write_last(&mut writer);
            count
        });
        let read = scope.spawn(move || {
            let mut count = 0;
            loop {
                let message = reader.message().expect("a message arrives");
                if message.body == b"end" {
                    return count;
                }
                assert!(
                    message.body == payload_of(count),
                    "message {count} is whole"
                );
                count += 1;
                read_count.store(count, Ordering::Relaxed);
            }
        });
        operator.shuffle(2..=3);
        drop(stop_at_end);
        let written = written.join().expect("no panic");
        assert_eq!(read.join().expect("no panic"), written);
    });
}

fn write_last(writer: &mut RawClient) {
    let mut bytes = Vec::new();
    write_publish(&mut bytes, "large", b"end");
    writer.send(&bytes).expect("the server reads");
    // A client that leaves now could take unread bytes with it: its kernel may send a reset.
    writer.sync().expect("the server answers");
}

fn payload_of(number: usize) -> Vec<u8> {
    let mut rng = Rng::new(number as u64);
    let size = [100, 20_000, 70_000, 600_000][rng.below(4)];
    rng.bytes(size)
}

fn limits_and_pages_know_where_they_are(shards: u32) {
    const LIMIT: usize = 8;
    let server = launch(shards)
        .flags(["--max_connections", &LIMIT.to_string()])
        .start()
        .expect("the server starts");
    let mut operator = Operator::join(&server, shards, |at| join_as(at, "sys", "p"));
    let mut clients: Vec<_> = (1..LIMIT).map(|_| join(server.address())).collect();
    for _ in 0..3 {
        for cid in operator.cids(LIMIT) {
            operator.move_somewhere(cid);
        }
        // The page still shows all of them.
        operator.cids(LIMIT);
        let mut rejected = server.connect();
        rejected.patience(TEST_TIMEOUT);
        rejected.line().expect("it is greeted");
        rejected.expect_line("-ERR 'maximum connections exceeded'");
        rejected.end().expect("the server closes the connection");
        // The oldest one, after the operator.
        let cid = operator.cids(LIMIT)[1];
        let answer = operator.ask("KICK", &format!(r#"{{"cid":{cid}}}"#));
        assert!(answer.get("error").is_none(), "{answer}");
        clients.remove(0).end().expect("it is closed");
        let mut next = None;
        let has_room = wait_until(TEST_TIMEOUT, || {
            next = try_join(&server);
            next.is_some()
        });
        assert!(has_room, "a closed connection makes room");
        clients.extend(next);
        for client in &mut clients {
            client.sync().expect("the server answers");
        }
    }
}

fn try_join(server: &Server) -> Option<RawClient> {
    let mut client = server.connect();
    client.patience(TEST_TIMEOUT);
    client.line().ok()?;
    client.send(b"CONNECT {\"verbose\":false}\r\n").ok()?;
    client.sync().ok()?;
    Some(client)
}
