//! With `placement: pack`, connections share one shard while it has room. If it has too much to do,
//! some move to others, and no message is lost, doubled or out of order.

use crate::mqtt::device::Hello;
use crate::support::actors::{StopAtEnd, TEST_TIMEOUT, join, subscribe, write_publish};
use crate::support::http::get;
use crate::support::jetstream::StoringServer;
use crate::support::{Launch, RawClient, Server, wait_until};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

const STREAMS: usize = 4;
const BATCH: usize = 500;

fn launch(shards: u32) -> Server {
    let flags = ["--placement", "pack", "-m", "-1"];
    let launch = Launch::trunkline(shards).flags(flags);
    launch.start().expect("the server starts")
}

/// A figure of all shards, in their order.
fn by_shard(server: &Server, name: &str) -> Vec<u64> {
    let page = get(server.monitor(), "/metrics").expect("the server replies");
    let name = format!("trunkline_shard_{name}{{");
    let page = String::from_utf8(page.body).expect("text");
    let lines = page.lines().filter(|line| line.starts_with(&name));
    let value = |line: &str| {
        let value = line.rsplit(' ').next()?;
        value.trim_end_matches(".0").parse().ok()
    };
    lines.map(|line| value(line).expect("a number")).collect()
}

/// Quiet clients that are all on the first shard.
fn packed(server: &Server, count: usize) -> Vec<RawClient> {
    let mut clients = Vec::new();
    let are_packed = || {
        clients = (0..count).map(|_| join(server.address())).collect();
        let counts = by_shard(server, "connections");
        counts[0] == count as u64 && counts[1..].iter().all(|count| *count == 0)
    };
    // If other programs keep the first shard from its core, it has no room.
    assert!(wait_until(TEST_TIMEOUT, are_packed), "they are spread");
    clients
}

#[test]
fn quiet_clients_share_a_shard() {
    packed(&launch(4), 12);
}

#[test]
fn mqtt_clients_are_spread_when_they_connect() {
    let launch = Launch::trunkline(4)
        .flags(["--placement", "pack"])
        .config_line("server_name: one, mqtt { listen: \"127.0.0.1:-1\" }");
    let storing = StoringServer::start(launch);
    let server = storing.server();

    let connect = |number: usize| {
        let raw = RawClient::connect(server.listener("mqtt")).expect("the server listens");
        let device = Hello::clean(&format!("d{number}")).say(raw);
        device.admitted().expect("it is admitted")
    };
    let _devices: Vec<_> = (0..10).map(connect).collect();
    assert_eq!(by_shard(server, "connections"), [4, 4, 2, 0]);
}

#[test]
fn a_busy_shard_gives_connections_away() {
    let server = launch(2);
    let mut listeners = packed(&server, 2 * STREAMS + 1);
    let mut writers = listeners.split_off(STREAMS);
    let ballast = writers.pop().expect("one more");
    for (stream, client) in listeners.iter_mut().enumerate() {
        subscribe(client, &format!("numbers.{stream} 1"));
    }
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let stop_at_end = StopAtEnd(&stop);
        let stop = &stop;
        scope.spawn(move || keep_busy(ballast, stop));
        let writers: Vec<_> = (writers.into_iter().enumerate())
            .map(|(stream, client)| scope.spawn(move || write_until(client, stream, stop)))
            .collect();
        let listeners: Vec<_> = listeners
            .into_iter()
            .map(|client| scope.spawn(move || hear_all(client)))
            .collect();
        let has_moved = || by_shard(&server, "connections_moved_in_total")[1] > 0;
        assert!(wait_until(TEST_TIMEOUT, has_moved), "it keeps them all");
        drop(stop_at_end);
        for (writer, listener) in writers.into_iter().zip(listeners) {
            let written = writer.join().expect("no panic");
            assert_eq!(listener.join().expect("no panic"), written);
        }
    });
}

/// Sends what costs the server much more than the client. The numbers alone do not fill a shard:
/// their clients are slower than the server.
fn keep_busy(mut client: RawClient, stop: &AtomicBool) {
    let words = "SUB ballast.*.a 1\r\nUNSUB 1\r\n".repeat(BATCH);
    while !stop.load(Ordering::Relaxed) {
        client.send(words.as_bytes()).expect("the server reads");
    }
}

/// Publishes numbers as fast as the server takes them, and an empty message at the end. Returns how
/// many numbers.
fn write_until(mut client: RawClient, stream: usize, stop: &AtomicBool) -> usize {
    let subject = format!("numbers.{stream}");
    let mut written = 0;
    while !stop.load(Ordering::Relaxed) {
        let mut bytes = Vec::new();
        for number in written..written + BATCH {
            write_publish(&mut bytes, &subject, number.to_string().as_bytes());
        }
        client.send(&bytes).expect("the server reads");
        // So that no client becomes a slow consumer.
        client.sync().expect("the server answers");
        written += BATCH;
    }
    let mut end = Vec::new();
    write_publish(&mut end, &subject, b"");
    client.send(&end).expect("the server reads");
    client.sync().expect("the server answers");
    written
}

/// Reads numbers, which come in order, until the empty message. Returns how many.
fn hear_all(mut client: RawClient) -> usize {
    for next in 0.. {
        let message = client.message().expect("a message arrives");
        if message.body.is_empty() {
            return next;
        }
        assert_eq!(message.body, next.to_string().as_bytes());
    }
    unreachable!("the numbers do not end")
}
