//! A hundred thousand clients connect, subscribe and close, properly or not. Afterwards the broker
//! has the same memory, descriptors and interest as before, and other clients were not disturbed.

use crate::support::actors::{Bystanders, QUIET, TEST_TIMEOUT, join};
use crate::support::{Launch, RawClient, wait_until};
use std::net::SocketAddr;
use std::thread;

/// The first round may allocate memory. The following ones must not add to it.
const ROUND: usize = 8_500;
const ROUNDS: usize = 4;
/// If each of the 8,500 connections leaked its 2 KiB, every round would add 17 MiB.
const GROWTH_MAX_KIB: u64 = 6 << 10;

on_1_2_and_4_shards!(expensive_nothing_is_left);

fn expensive_nothing_is_left(shards: u32) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let bystanders = Bystanders::start(server.address());
    let files = server.open_files();
    storm(server.address());
    let warm_kib = server.resident_kib();
    for _ in 1..ROUNDS {
        storm(server.address());
    }
    bystanders.finish();
    // The bystanders have closed too.
    let closed = || server.open_files() + 2 <= files;
    assert!(
        wait_until(TEST_TIMEOUT, closed),
        "descriptors: {} before, {} now",
        files,
        server.open_files()
    );
    let grown_kib = server.resident_kib().saturating_sub(warm_kib);
    println!(
        "{} more connections added {grown_kib} KiB",
        ROUND * (ROUNDS - 1)
    );
    assert!(grown_kib < GROWTH_MAX_KIB, "memory grew by {grown_kib} KiB");

    let mut requester = server.join(r#"{"verbose":false,"headers":true,"no_responders":true}"#);
    requester.patience(TEST_TIMEOUT);
    crate::support::actors::subscribe(&mut requester, "inbox 1");
    for subject in ["storm.plain", "storm.queue", "storm.wild.card"] {
        let request = format!("PUB {subject} inbox 0\r\n\r\n");
        requester
            .send(request.as_bytes())
            .expect("the server reads");
        let status = requester.message().expect("a status");
        assert!(
            status.body.starts_with(b"NATS/1.0 503"),
            "somebody is still interested in {subject}"
        );
    }
}

fn storm(address: SocketAddr) {
    let threads = 2;
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                for index in 0..ROUND / threads {
                    visit(address, index);
                }
            });
        }
    });
}

fn visit(address: SocketAddr, index: usize) {
    let subscriptions = b"SUB storm.plain 1\r\nSUB storm.queue crew 2\r\nSUB storm.wild.* 3\r\nPUB storm.plain 1\r\nx\r\n";
    match index % 5 {
        // Closed without sending anything.
        0 => drop(RawClient::connect(address).expect("the server accepts connections")),
        // Closed without reading, which causes a reset.
        1 => {
            let mut client = RawClient::connect(address).expect("the server accepts connections");
            client
                .send(format!("CONNECT {QUIET}\r\n").as_bytes())
                .expect("the server reads");
            client.send(subscriptions).expect("the server reads");
        }
        2 => {
            RawClient::connect(address)
                .expect("the server accepts connections")
                .reset();
        }
        // Closed properly.
        _ => {
            let mut client = join(address);
            client.send(subscriptions).expect("the server reads");
            client.send(b"PING\r\n").expect("the server reads");
            while client.line().expect("the server answers") != b"PONG\r\n" {}
        }
    }
}
