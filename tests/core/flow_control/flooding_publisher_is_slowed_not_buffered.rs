//! TCP slows down a flooding publisher, and the broker does not buffer its messages without limit.
//! With any mix of reading and silent subscribers, the broker's memory has an upper bound, and the
//! reading ones go on receiving.

use crate::support::actors::{StopAtEnd, TEST_TIMEOUT, join, write_publish};
use crate::support::{Launch, RawClient};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const PENDING_MAX_KIB: u64 = 2 << 10;
const SLOW: usize = 4;
const FAST: usize = 2;
const RECEIVED_MIN: usize = 1 << 20;

/// Each subscriber may have `max_pending` bytes waiting, in buffers up to twice as large. Each lane
/// may be full (64 parcels of 64 KiB, likewise). The buffers of each shard are added.
fn bound_kib(shards: u32) -> u64 {
    let shards = u64::from(shards);
    let outboxes = (SLOW + FAST) as u64 * PENDING_MAX_KIB * 2;
    let lanes = shards * (shards - 1) * (8 << 10);
    outboxes + lanes + shards * (16 << 10) + (16 << 10)
}

on_1_2_and_4_shards!(
    memory_stays_bounded_with_small_messages,
    memory_stays_bounded_with_large_messages
);

fn memory_stays_bounded_with_small_messages(shards: u32) {
    flood(shards, 100);
}

fn memory_stays_bounded_with_large_messages(shards: u32) {
    flood(shards, 64 << 10);
}

fn flood(shards: u32, payload: usize) {
    // The allocator keeps freed memory for a while. That would be over half of the growth.
    let server = Launch::trunkline(shards)
        .prelude("export MIMALLOC_PURGE_DELAY=0")
        .flags([
            "--max_pending",
            &format!("{PENDING_MAX_KIB}KB"),
            "--write_deadline",
            "30s",
        ])
        .start()
        .expect("the server starts");
    let start_kib = server.resident_kib();
    let bound_kib = bound_kib(shards);
    let enough = usize::try_from(3 * bound_kib * 1024).expect("fits");
    let stop = AtomicBool::new(false);
    let published = AtomicUsize::new(0);
    let received = AtomicUsize::new(0);
    let mut peak_kib = 0;
    thread::scope(|scope| {
        let _stop_also_on_panic = StopAtEnd(&stop);
        for _ in 0..3 {
            let mut publisher = join(server.address());
            let stop = &stop;
            let published = &published;
            scope.spawn(move || {
                let mut bytes = Vec::new();
                while bytes.len() < 256 << 10 {
                    write_publish(&mut bytes, "flood", &vec![b'x'; payload]);
                }
                while !stop.load(Ordering::Relaxed) {
                    publisher.send(&bytes).expect("a publisher is not closed");
                    published.fetch_add(bytes.len(), Ordering::Relaxed);
                }
            });
        }
        for _ in 0..FAST {
            let mut reader = listening(server.address());
            let address = server.address();
            let stop = &stop;
            let received = &received;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    match reader.exactly(64 << 10) {
                        Ok(bytes) => drop(received.fetch_add(bytes.len(), Ordering::Relaxed)),
                        // On a busy machine a reader may be too slow for the limit. Then a new one
                        // replaces it.
                        Err(_) if reader.has_ended() => reader = listening(address),
                        Err(_) => {}
                    }
                }
            });
        }
        let mut silent: Vec<_> = (0..SLOW).map(|_| listening(server.address())).collect();
        // A busy machine may take longer.
        let end = Instant::now() + TEST_TIMEOUT * 4;
        let is_enough = || {
            published.load(Ordering::Relaxed) >= enough
                && received.load(Ordering::Relaxed) > RECEIVED_MIN
        };
        while Instant::now() < end && !is_enough() {
            peak_kib = peak_kib.max(server.resident_kib());
            thread::sleep(Duration::from_millis(10));
            // A closed silent subscriber is replaced by another one.
            if server.log().matches("Slow Consumer").count() + SLOW > silent.len() {
                silent.push(listening(server.address()));
            }
        }
    });
    let published_kib = published.into_inner() as u64 >> 10;
    let grown_kib = peak_kib.saturating_sub(start_kib);
    println!(
        "published {published_kib} KiB, memory grew by at most {grown_kib} KiB of {bound_kib}"
    );
    assert!(
        published_kib > 2 * bound_kib,
        "{published_kib} KiB are no flood"
    );
    assert!(
        received.into_inner() > RECEIVED_MIN,
        "the fast ones are served"
    );
    assert!(
        grown_kib < bound_kib,
        "memory grew by {grown_kib} KiB; the bound is {bound_kib}"
    );
}

fn listening(address: std::net::SocketAddr) -> RawClient {
    let mut client = join(address);
    client.patience(Duration::from_millis(500));
    client.send(b"SUB flood 1\r\n").expect("the server reads");
    client
}
