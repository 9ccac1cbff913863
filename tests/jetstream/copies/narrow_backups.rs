//! Backups and restores over a narrow link. Each takes longer than a client may be silent.

use super::backups::{back_up, back_up_with, noise, restore, restore_in_chunks};
use super::{start, store};
use crate::support::Launch;
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::narrow_link::NarrowLink;
use serde_json::json;
use std::time::{Duration, Instant};

/// The archive of so many messages has a little more than [`LARGE_CHUNK`].
const MESSAGES: u64 = 43;
const BYTES_A_SECOND: u32 = 22_000;
const SMALL_CHUNK: usize = 8 << 10;
/// The default. One takes 6 s here, and nats-server gives up after 5.
const LARGE_CHUNK: usize = 128 << 10;

/// A server with the stream `O`, a client beside it, and one behind the link.
fn scene(launch: Launch) -> (StoringServer, NarrowLink, [ApiClient; 2]) {
    let (server, mut near) = start(launch, json!({}));
    (0..MESSAGES).for_each(|number| store(&mut near, "o.a", &[], &noise(number)));
    let link = NarrowLink::to(server.server().address());
    let far = ApiClient::join_at(link.address, "");
    link.set_bytes_per_second(Some(BYTES_A_SECOND));
    link.set_delay(Duration::from_millis(20));
    (server, link, [near, far])
}

fn back_up_slowly(launch: Launch, sizes: [usize; 2]) {
    let (_server, _link, [mut near, mut far]) = scene(launch);
    let began = Instant::now();
    let [chunk, window] = sizes;
    let (request, archive) = back_up_with(&mut far, "O", chunk, window, || {});
    assert!(began.elapsed().as_secs() >= 5 && archive.len() > LARGE_CHUNK);
    near.must("STREAM.DELETE.O", "");
    let answer = restore(&mut near, &request, &archive);
    assert_eq!(answer["state"]["messages"], MESSAGES, "{answer}");
}

fn restore_slowly(launch: Launch, chunk_bytes: usize) {
    let (_server, _link, [mut near, mut far]) = scene(launch);
    let (request, archive) = back_up(&mut near, "O");
    let began = Instant::now();
    near.must("STREAM.DELETE.O", "");
    let answer = restore_in_chunks(&mut far, &request, &archive, chunk_bytes);
    assert_eq!(answer["state"]["messages"], MESSAGES, "{answer}");
    assert!(began.elapsed().as_secs() >= 5);
}

#[test]
fn a_backup_waits_for_a_chunk_that_is_on_its_way() {
    back_up_slowly(Launch::trunkline(2), [LARGE_CHUNK; 2]);
}

#[test]
fn a_restore_waits_for_a_chunk_that_is_on_its_way() {
    restore_slowly(Launch::trunkline(2), LARGE_CHUNK);
}

#[test]
fn the_timeout_of_a_backup_counts_from_the_last_ack() {
    back_up_slowly(Launch::trunkline(2), [SMALL_CHUNK, 2 * SMALL_CHUNK]);
}

#[test]
fn the_timeout_of_a_restore_counts_from_the_last_chunk() {
    restore_slowly(Launch::trunkline(2), SMALL_CHUNK);
}

#[test]
fn the_timeouts_of_nats_server_count_from_the_last_progress_too() {
    let launch = Launch::nats_server().expect("nats-server is installed");
    back_up_slowly(launch.clone(), [SMALL_CHUNK, 2 * SMALL_CHUNK]);
    restore_slowly(launch, SMALL_CHUNK);
}
