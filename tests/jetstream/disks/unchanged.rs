//! A request that changes nothing writes nothing, so it waits for no fsync.

use super::tools::segments;
use crate::support::Launch;
use crate::support::jetstream::{ApiClient, StoringServer};
use serde_json::json;
use std::fs;

/// Runs `requests` on a new server, and counts how often `text` is in the segments of `S`.
fn times_written(text: &str, requests: impl FnOnce(&mut ApiClient)) -> usize {
    let mut server = StoringServer::start(Launch::trunkline(1));
    requests(&mut server.client());
    server.stop("INT");

    let count_in = |file| {
        let bytes = fs::read(file).expect("a segment");
        memchr::memmem::find_iter(&bytes, text).count()
    };
    segments(server.store(), "S").iter().map(count_in).sum()
}

#[test]
fn a_repeated_declaration_is_not_written() {
    let declare = |times: usize| {
        times_written("marker", |client| {
            let stream = json!({"name": "S", "description": "marker"}).to_string();
            client.must("STREAM.CREATE.S", &stream);
            for _ in 0..times {
                client.must("STREAM.UPDATE.S", &stream);
                client.add_consumer("S", "c", r#""description":"marker""#);
            }
        })
    };
    assert_eq!(declare(5), declare(1));
}

#[test]
fn a_consumer_in_memory_leaves_no_record() {
    let count = times_written("marker", |client| {
        client.add_stream("S", r#""subjects":["s"]"#);
        let config = json!({"name": "marker", "mem_storage": true, "ack_policy": "none"});
        let request = json!({"stream_name": "S", "config": config});
        client.must("CONSUMER.CREATE.S.marker", &request.to_string());
        client.must("CONSUMER.DELETE.S.marker", "");
    });
    assert_eq!(count, 0);
}
