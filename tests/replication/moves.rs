//! With `placement: pack`, the streams of a cluster move between the shards of their servers, and
//! no client notices.

use super::client::{Client, EMPTY, payload, seconds};
use super::repeats::Repeats;
use crate::support::cluster::{Cluster, PATIENCE, eventually, require};
use crate::support::http::get;
use crate::support::{Launch, Server};
use serde_json::{Value, json};

/// Of each kind, there are enough for the second shard of some server.
const STREAMS: [(&str, u64, &str); 8] = [
    ("A", 3, "file"),
    ("B", 3, "file"),
    ("C", 3, "memory"),
    ("D", 3, "memory"),
    ("E", 1, "file"),
    ("F", 1, "file"),
    ("G", 1, "file"),
    ("H", 1, "file"),
];

/// A figure of the second shard.
fn of_second_shard(server: &Server, name: &str) -> u64 {
    let page = get(server.monitor(), "/metrics").expect("the server replies");
    let page = String::from_utf8(page.body).expect("text");
    let name = format!("trunkline_shard_{name}{{");
    let mut lines = page.lines().filter(|line| line.starts_with(&name));
    let value = lines.nth(1).and_then(|line| line.rsplit(' ').next());
    let value = value.and_then(|it| it.trim_end_matches(".0").parse().ok());
    value.expect("the page has the figure")
}

fn leads(client: &mut Client) -> Vec<Value> {
    let lead = |(name, ..): (&str, u64, &str)| {
        let cluster = client.info(name)["cluster"].take();
        json!([cluster["leader"], cluster["leader_since"]])
    };
    STREAMS.into_iter().map(lead).collect()
}

/// Stores the message `number` in each stream, and finds it there by a request to the leader.
fn store_in_all(client: &mut Client, number: u64) {
    for (name, ..) in STREAMS {
        let sequence = client.store(&format!("{name}.data"), &[], &number.to_string());
        assert_eq!(sequence, number, "{name}");
        client.must(&format!("STREAM.MSG.GET.{name}"), json!({"seq": number}));
    }
}

#[test]
fn expensive_light_streams_gather_with_their_leads_and_their_pulls() {
    let mut cluster = Cluster::start(Launch::trunkline(2).flags(["--placement", "pack"]), 3);
    let mut client = cluster.client();
    let mut puller = cluster.client();
    for (name, replicas, storage) in STREAMS {
        client.add_stream(name, json!({"num_replicas": replicas, "storage": storage}));
        client.add_consumer(name, "C", json!({"filter_subject": format!("{name}.last")}));
    }
    let pull = json!({"batch": 1, "expires": seconds(600)}).to_string();
    let pulls = STREAMS.map(|(name, ..)| {
        let reply = puller.begin(&format!("$JS.API.CONSUMER.MSG.NEXT.{name}.C"), &[], &pull);
        let waits = |info: &Value| info["num_waiting"] == 1;
        client.until(&format!("CONSUMER.INFO.{name}.C"), EMPTY, waits);
        reply
    });
    let before = leads(&mut client);
    let mut stored = 0;
    eventually("all streams are on the first shards", || {
        stored += 1;
        store_in_all(&mut client, stored);
        // Without a rest, these requests are no light load for a slow processor.
        std::thread::sleep(std::time::Duration::from_millis(250));
        let left = [0, 1, 2].map(|it| of_second_shard(cluster[it].server(), "streams"));
        require(left == [0; 3], format!("{left:?}"))
    });
    stored += 1;
    store_in_all(&mut client, stored);
    assert_eq!(leads(&mut client), before);
    for ((name, ..), pull) in STREAMS.into_iter().zip(&pulls) {
        client.store(&format!("{name}.last"), &[], name);
        let delivery = puller.any_answer(PATIENCE).expect("the pull is served");
        assert_eq!(payload(&delivery), name, "{pull}");
    }

    // The coordinator finds a stream on its new shard, and a start finds its member.
    client.update("B", json!({"max_msgs": 100_000}));
    client.must("STREAM.DELETE.D", EMPTY);
    cluster.stop_all("KILL");
    cluster.start_all();
    let _repeats = Repeats::allow();
    let files = STREAMS.into_iter().filter(|it| it.2 == "file");
    for (name, ..) in files {
        cluster.client().await_messages(name, stored + 1);
    }
    for index in 0..3 {
        let log = cluster[index].log();
        assert!(!log.contains("is fetching a new copy"), "{log}");
    }
}
