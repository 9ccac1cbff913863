//! A cut-over from a system whose applications keep working.

use super::Pair;
use crate::jetstream::copies::add;
use crate::support::http;
use crate::support::jetstream::ApiClient;
use serde_json::json;

const LARGE_BYTES: u64 = 8 << 20;

/// The bytes that the old server has sent to all clients.
fn bytes_sent(pair: &Pair) -> u64 {
    let page = http::get(pair.old.server().monitor(), "/varz").expect("an answer");
    page.json()["out_bytes"].as_u64().expect("a number")
}

fn add_large_stream(old: &mut ApiClient) {
    add(old, "LARGE", json!({}));
    (0..LARGE_BYTES >> 14).for_each(|_| drop(old.store("LARGE", &[b'x'; 1 << 14])));
}

#[test]
fn a_cut_over_from_a_single_server_reads_nothing_again() {
    let (pair, mut old) = Pair::start();
    add_large_stream(&mut old);
    let _follower = pair.follow();
    let before = bytes_sent(&pair);
    pair.cut_over();
    assert!(bytes_sent(&pair) - before < LARGE_BYTES / 8);
}
