//! What a copy does with the orders in the headers of its messages, and after an update.

use super::{PATIENCE, update, with};
use super::{add, await_count, await_info, data, messages, numbers, start, store, store_numbers};
use crate::support::jetstream::ApiClient;
use crate::support::{Launch, wait_until};
use serde_json::{Value, json};

on_both_servers!(
    a_copy_keeps_a_schedule_that_has_fired,
    lifetimes_that_are_allowed_later_end_stored_messages,
    a_source_that_comes_back_begins_at_its_start,
    a_null_among_the_sources_of_a_counter_is_empty,
);
on_1_2_and_4_shards!(a_promoted_mirror_runs_its_schedules);

fn schedule(client: &mut ApiClient, subject: &str, pattern: &str, target: &str) {
    let pattern = format!("Nats-Schedule: {pattern}");
    let target = format!("Nats-Schedule-Target: {target}");
    store(client, subject, &[&pattern, &target], "x");
}

fn subjects(client: &mut ApiClient, stream: &str) -> Vec<String> {
    let all = messages(client, stream).into_iter();
    all.map(|it| it.subject).collect()
}

/// Stores a schedule that fires once, after the copies have it.
fn fire_once(client: &mut ApiClient, copies: &[&str]) {
    let soon = std::time::SystemTime::UNIX_EPOCH.elapsed().expect("a time");
    let soon = soon + std::time::Duration::from_secs(3);
    let at = format!("@at {}", trunkline_protocols::events::rfc3339(soon));
    schedule(client, "o.plan", &at, "o.done");
    for copy in copies {
        await_info(client, copy, |info| info["state"]["last_seq"] == 2);
    }
}

fn a_copy_keeps_a_schedule_that_has_fired(launch: Launch) {
    let (_server, mut client) = start(launch, json!({"allow_msg_schedules": true}));
    let mirror = json!({"mirror": {"name": "O"}});
    add(&mut client, "M", mirror.clone());
    add(&mut client, "S", json!({"sources": [{"name": "O"}]}));
    let rollups = json!({"allow_rollup_hdrs": true});
    add(&mut client, "R", with(mirror, rollups));
    fire_once(&mut client, &["M", "S", "R"]);
    for stream in ["O", "R"] {
        await_count(&mut client, stream, 1);
        assert_eq!(subjects(&mut client, stream), ["o.done"]);
    }
    for stream in ["M", "S"] {
        assert_eq!(subjects(&mut client, stream), ["o.plan", "o.done"]);
    }
}

fn lifetimes_that_are_allowed_later_end_stored_messages(launch: Launch) {
    let (mut server, mut client) = start(launch, json!({"allow_msg_ttl": true}));
    let copy = |storage| json!({"sources": [{"name": "O"}], "storage": storage});
    let allow = |client: &mut ApiClient, name, storage| {
        let config = with(copy(storage), json!({"allow_msg_ttl": true}));
        update(client, name, config);
    };
    let copies = [("F", "file"), ("M", "memory"), ("K", "file")];
    for (name, storage) in copies {
        add(&mut client, name, copy(storage));
    }
    store(&mut client, "o.a", &["Nats-TTL: 3"], "ends");
    store(&mut client, "o.b", &["Nats-TTL: 1h"], "stays");
    for (name, _) in copies {
        await_count(&mut client, name, 2);
    }
    for (name, storage) in &copies[..2] {
        allow(&mut client, *name, *storage);
    }
    for (name, _) in &copies[..2] {
        await_count(&mut client, name, 1);
        assert_eq!(data(&mut client, name), ["stays"]);
    }
    // The stop writes a checkpoint that knows no lifetimes.
    server.restart("INT");
    let mut client = server.client();
    assert_eq!(data(&mut client, "K"), ["ends", "stays"]);
    allow(&mut client, "K", "file");
    if server.is_trunkline() {
        server.restart("KILL");
    }
    await_count(&mut server.client(), "K", 1);
}

fn a_promoted_mirror_runs_its_schedules(shards: u32) {
    let launch = Launch::trunkline(shards);
    let (_server, mut client) = start(launch, json!({"allow_msg_schedules": true}));
    add(&mut client, "M", json!({"mirror": {"name": "O"}}));
    fire_once(&mut client, &["M"]);
    schedule(&mut client, "o.clock", "@every 1s", "o.tick");
    await_info(&mut client, "M", |info| {
        info["state"]["last_seq"].as_u64() >= Some(3)
    });
    client.must("STREAM.DELETE.O", "");
    let promoted = json!({"subjects": ["o.*"], "allow_msg_schedules": true});
    update(&mut client, "M", promoted);
    let mut count = |subject| {
        let all = subjects(&mut client, "M");
        all.iter().filter(|it| *it == subject).count()
    };
    let before = count("o.tick");
    assert!(wait_until(PATIENCE, || count("o.tick") > before + 1));
    assert_eq!(count("o.done"), 1);
}

fn a_source_that_comes_back_begins_at_its_start(launch: Launch) {
    let (_server, mut client) = start(launch, json!({}));
    let config = |sources: Value| json!({"subjects": ["own"], "sources": sources});
    let come_back = |client: &mut ApiClient| {
        update(client, "S", config(json!([])));
        let from_fourth = json!([{"name": "O", "opt_start_seq": 4}]);
        update(client, "S", config(from_fourth));
    };
    add(&mut client, "S", config(json!([{"name": "O"}])));
    store_numbers(&mut client, "o.x", 1..6, 0);
    await_count(&mut client, "S", 5);
    // While the stream has messages of the source, nothing is copied twice.
    come_back(&mut client);
    store(&mut client, "o.x", &[], "6");
    await_count(&mut client, "S", 6);
    assert_eq!(data(&mut client, "S"), numbers(1..7));
    store(&mut client, "own", &["A: b"], "3");
    client.must("STREAM.PURGE.S", r#"{"filter":"o.x"}"#);
    come_back(&mut client);
    await_count(&mut client, "S", 4);
    assert_eq!(data(&mut client, "S"), numbers(3..7));
}

fn a_null_among_the_sources_of_a_counter_is_empty(launch: Launch) {
    let counters = json!({"allow_msg_counter": true});
    let (_server, mut client) = start(launch, counters.clone());
    let transform = json!([{"src": "o.*", "dest": "sum.{{wildcard(1)}}"}]);
    let sources = json!([{"name": "O", "subject_transforms": transform}]);
    let config = json!({"subjects": ["sum.*"], "sources": sources});
    add(&mut client, "S", with(counters, config));
    let nulls = ["null", r#"{"O":null}"#, r#"{"O":{"o.2":null}}"#];
    for (number, null) in (0..).zip(nulls) {
        let headers = ["Nats-Incr: 1", &format!("Nats-Counter-Sources: {null}")];
        store(&mut client, &format!("sum.{number}"), &headers, "");
        store(&mut client, &format!("o.{number}"), &["Nats-Incr: 5"], "");
        await_count(&mut client, "S", 2 * number + 2);
        assert_eq!(
            data(&mut client, "S").pop().as_deref(),
            Some(r#"{"val":"6"}"#)
        );
    }
}
