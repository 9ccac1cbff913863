//! A stream of large messages uses up the receive buffers again and again. The shard must not sleep
//! before its connections can receive again, because no new bytes would wake it.

use crate::support::Launch;
use crate::support::actors::{TEST_TIMEOUT, is_served, join, write_publish};
use std::time::Instant;

const PAYLOAD: [u8; 16 * 1024] = [b'x'; 16 * 1024];
/// Messages in one write, and writes: 128 MiB. A shard that sleeps until its next timer needs 50 s.
const BATCH: usize = 64;
const BATCHES: usize = 128;

on_1_2_and_4_shards!(a_stream_never_stops);

fn a_stream_never_stops(shards: u32) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let mut publisher = join(server.address());
    let mut bytes = Vec::new();
    for _ in 0..BATCH {
        write_publish(&mut bytes, "large", &PAYLOAD);
    }
    let began = Instant::now();
    for _ in 0..BATCHES {
        publisher.send(&bytes).expect("the server reads");
    }
    is_served(&mut publisher).expect("all was taken");
    assert!(began.elapsed() < TEST_TIMEOUT, "{:?}", began.elapsed());
}
