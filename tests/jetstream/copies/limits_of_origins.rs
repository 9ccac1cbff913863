//! The limits that a user sets for consumers do not stop mirrors and sources.

use super::{add, await_count, start, store, update};
use crate::support::Launch;
use serde_json::json;

on_1_2_and_4_shards!(
    a_copy_needs_no_place_among_the_consumers,
    a_copy_is_not_refused_for_the_limits_of_consumers,
);

const ACKS: &str = r#""ack_policy":"explicit""#;

fn a_copy_needs_no_place_among_the_consumers(shards: u32) {
    for retention in ["limits", "interest"] {
        let fields = json!({"max_consumers": 1, "retention": retention});
        let (mut server, mut client) = start(Launch::trunkline(shards), fields);
        add(&mut client, "M", json!({"mirror": {"name": "O"}}));
        client.add_consumer("O", "C", ACKS);
        store(&mut client, "o.x", &[], "1");
        await_count(&mut client, "M", 1);
        server.restart("INT");
        let mut client = server.client();
        add(&mut client, "S", json!({"sources": [{"name": "O"}]}));
        store(&mut client, "o.x", &[], "2");
        await_count(&mut client, "M", 2);
        await_count(&mut client, "S", 2);
        let rejection = client.try_consumer("O", "D", ACKS);
        assert_eq!(rejection["error"]["err_code"], 10026, "{rejection}");
    }
}

fn a_copy_is_not_refused_for_the_limits_of_consumers(shards: u32) {
    let (_server, mut client) = start(Launch::trunkline(shards), json!({}));
    add(&mut client, "M", json!({"mirror": {"name": "O"}}));
    store(&mut client, "o.x", &[], "1");
    await_count(&mut client, "M", 1);
    let limits = json!({"inactive_threshold": 5_000_000_000_u64, "max_ack_pending": 10});
    let config = json!({"subjects": ["o.*"], "consumer_limits": limits});
    update(&mut client, "O", config);
    add(&mut client, "S", json!({"sources": [{"name": "O"}]}));
    await_count(&mut client, "S", 1);
}
