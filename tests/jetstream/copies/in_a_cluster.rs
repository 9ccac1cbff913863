//! Origins in a cluster: they may start again empty with their old definition, and have followers.

use super::{add, await_count, await_info, data, numbers, update};
use crate::support::Launch;
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::jetstream::ApiClient;
use serde_json::{Value, json};
use std::ops::Range;
use std::time::Duration;

/// A client, once these streams answer it.
fn client_of(cluster: &Cluster, streams: &[&str]) -> ApiClient {
    let mut client = ApiClient::join(cluster[0].server(), "");
    for stream in streams {
        eventually("the stream has a leader", || {
            let subject = format!("$JS.API.STREAM.INFO.{stream}");
            let answer = client.try_request(&subject, Duration::from_secs(2))?;
            let text = String::from_utf8_lossy(&answer.body).into_owned();
            require(text.contains(r#""leader":"s"#), text)
        });
    }
    client
}

/// The server may not know of the stream's subject yet.
fn store_each(client: &mut ApiClient, subject: &str, numbers: Range<u64>) {
    for number in numbers {
        eventually("the message is stored", || {
            let ack = client.request(subject, &[], number.to_string().as_bytes());
            let text = String::from_utf8_lossy(&ack.body).into_owned();
            require(text.contains("seq") && !text.contains("error"), text)
        });
    }
}

fn from(origin: &str) -> Value {
    json!({"sources": [{"name": origin}]})
}

#[test]
fn copies_notice_an_origin_that_starts_again_empty() {
    let mut cluster = Cluster::start(Launch::trunkline(1), 3);
    let mut client = client_of(&cluster, &[]);
    let origins = [("L", "limits"), ("W", "workqueue"), ("Q", "workqueue")];
    for (name, retention) in origins {
        let config = json!({"storage": "memory", "retention": retention});
        add(&mut client, name, config);
        store_each(&mut client, name, 0..3);
    }
    let present = [("A", "L"), ("B", "W")];
    let late = [("C", "L"), ("D", "Q")];
    for (copy, origin) in [present, late].concat() {
        add(&mut client, copy, from(origin));
        await_count(&mut client, copy, 3);
    }
    add(&mut client, "M", json!({"mirror": {"name": "L"}}));
    await_count(&mut client, "M", 3);
    // These come back only when their origins have passed the old sequence.
    for (copy, _) in late {
        update(&mut client, copy, json!({}));
    }

    cluster.stop_all("INT");
    cluster.start_all();
    let mut client = client_of(&cluster, &["L", "W", "Q", "A", "B", "C", "D", "M"]);
    for (name, _) in origins {
        store_each(&mut client, name, 3..8);
    }
    for (copy, origin) in late {
        update(&mut client, copy, from(origin));
    }
    for (copy, _) in [present, late].concat() {
        await_info(&mut client, copy, |it| it["sources"][0]["seq"] == 5);
        assert_eq!(data(&mut client, copy), numbers(0..8), "{copy}");
    }
    await_info(&mut client, "M", |it| {
        let error = it["mirror"]["error"]["description"].as_str();
        error.is_some_and(|text| text.contains("has started again"))
    });
    assert_eq!(data(&mut client, "M"), numbers(0..3));

    // A source that comes back to the same history copies nothing twice.
    update(&mut client, "C", json!({}));
    store_each(&mut client, "L", 8..9);
    update(&mut client, "C", from("L"));
    await_info(&mut client, "C", |it| it["sources"][0]["seq"] == 6);
    assert_eq!(data(&mut client, "C"), numbers(0..9));
}

#[test]
fn the_start_of_a_source_ends_with_the_history_of_a_work_queue() {
    let mut cluster = Cluster::start(Launch::trunkline(1), 3);
    let mut client = client_of(&cluster, &[]);
    // `A` copies the last message of the old history, and `B` copies none.
    let copies = [("A", "W", 3), ("B", "Q", 4)];
    for (copy, origin, start) in copies {
        let config = json!({"storage": "memory", "retention": "workqueue"});
        add(&mut client, origin, config);
        store_each(&mut client, origin, 0..3);
        let source = json!({"name": origin, "opt_start_seq": start});
        add(&mut client, copy, json!({"sources": [source]}));
        await_info(&mut client, copy, |it| it["sources"][0]["seq"] == 3);
    }

    cluster.stop_all("INT");
    cluster.start_all();
    let mut client = client_of(&cluster, &["W", "Q", "A", "B"]);
    for (copy, origin, start) in copies {
        store_each(&mut client, origin, 3..8);
        await_info(&mut client, copy, |it| it["sources"][0]["seq"] == 5);
        assert_eq!(data(&mut client, copy), numbers(start - 1..8), "{copy}");
    }
}

#[test]
fn no_replica_counts_the_consumer_of_a_mirror() {
    let cluster = Cluster::start(Launch::trunkline(1), 3);
    let mut client = client_of(&cluster, &[]);
    add(&mut client, "O", json!({"num_replicas": 3}));
    client.add_consumer("O", "C", r#""ack_policy":"explicit""#);
    add(&mut client, "M", json!({"mirror": {"name": "O"}}));
    store_each(&mut client, "O", 0..1);
    await_count(&mut client, "M", 1);
    // A replica that has this message has both consumers.
    store_each(&mut client, "O", 1..2);
    for member in &cluster.members {
        let state = eventually("the replica has both messages", || {
            let page = member.page("/jsz?streams=1");
            let accounts = page["account_details"].as_array().into_iter().flatten();
            let mut streams = accounts
                .filter_map(|it| it["stream_detail"].as_array())
                .flatten();
            let origin = streams.find(|it| it["name"] == "O");
            let state = origin.map(|it| it["state"].clone()).unwrap_or_default();
            require(state["messages"] == 2, state)
        });
        assert_eq!(state["consumer_count"], 1, "{}", member.name);
    }
}
