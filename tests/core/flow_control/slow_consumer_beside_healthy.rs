//! A subscriber that keeps reading, but more slowly than a feed, is closed if it would otherwise
//! set the pace for a healthy one.

use crate::links::mesh::Kind::Trunkline;
use crate::links::mesh::{Config, Mesh, QUIET};
use crate::support::actors::{StopAtEnd, join, subscribe, write_publish};
use crate::support::{Launch, RawClient, Server};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

const PAYLOAD: usize = 64 << 10;
/// A burst that takes the healthy subscriber far beyond the size at which backpressure starts.
const WINDOW: usize = 96;
/// Many times the limit and the kernel's buffers.
const WINDOWS_MAX: usize = 100;

on_1_2_and_4_shards!(
    it_is_closed_beside_a_subscriber_of_the_same_subject,
    it_is_closed_beside_a_subscriber_of_another_subject
);

fn it_is_closed_beside_a_subscriber_of_the_same_subject(shards: u32) {
    on_one_server(shards, "feed");
}

fn it_is_closed_beside_a_subscriber_of_another_subject(shards: u32) {
    on_one_server(shards, "other");
}

fn on_one_server(shards: u32, healthy_subject: &str) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let [publisher, mut slow, mut healthy] = [(); 3].map(|()| join(server.address()));
    subscribe(&mut slow, "feed 1");
    subscribe(&mut healthy, &format!("{healthy_subject} 1"));

    feed_until_closed(&server, publisher, slow, healthy, healthy_subject);
}

#[test]
fn it_is_closed_beside_a_subscriber_on_the_publishers_server() {
    let mesh = Mesh::new(&[Trunkline(2); 2], Config::more(""));
    let healthy = mesh.subscriber(0, QUIET, &["feed"]);
    let slow = mesh.subscriber(1, QUIET, &["feed"]);
    mesh.settle(QUIET);

    let publisher = mesh.servers[0].join(QUIET);
    feed_until_closed(&mesh.servers[1], publisher, slow, healthy, "feed");
}

/// `server` is that of the slow subscriber.
fn feed_until_closed(
    server: &Server,
    mut publisher: RawClient,
    mut slow: RawClient,
    mut healthy: RawClient,
    healthy_subject: &str,
) {
    let mut window = Vec::new();
    for _ in 0..WINDOW {
        write_publish(&mut window, "feed", &vec![b'x'; PAYLOAD]);
    }
    write_publish(&mut window, healthy_subject, b"end");

    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop_also_on_panic = StopAtEnd(&stop);
        // About 11 MB/s. A stalled publisher still sends 6.5 MB/s, which this keeps up with.
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) && slow.exactly(24 << 10).is_ok() {
                thread::sleep(Duration::from_millis(2));
            }
        });

        let expected = if healthy_subject == "feed" { WINDOW } else { 0 };
        let is_closed = (0..WINDOWS_MAX).any(|_| {
            publisher.send(&window).expect("the server reads");
            for _ in 0..expected {
                assert_eq!(healthy.message().expect("a message").body.len(), PAYLOAD);
            }
            assert_eq!(healthy.message().expect("a message").body, b"end");
            server.log().contains("Slow Consumer Detected: MaxPending")
        });
        assert!(is_closed, "the slow subscriber has set the pace");
    });
}
