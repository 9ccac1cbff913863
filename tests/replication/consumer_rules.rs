//! Rules for consumers that are those of a cluster of nats-servers.

use super::advisories::Listener;
use super::client::{EMPTY, consumer_request, sequences};
use super::repeats::Repeats;
use crate::support::Launch;
use crate::support::cluster::{Cluster, PATIENCE};
use serde_json::json;

on_both_brands!(
    deliveries_without_acks_are_not_repeated,
    replicas_of_consumers_follow_their_stream,
    a_named_ephemeral_is_created_twice,
    a_partial_pull_that_does_not_wait_times_out,
    a_consumer_that_begins_paused_is_announced,
);

fn deliveries_without_acks_are_not_repeated(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    client.add_consumer("S", "C", json!({"ack_policy": "none", "ack_wait": null}));
    cluster.settled("S", 3);
    let leader = cluster.consumer_leader("S", "C");
    let mut client = cluster[cluster.others(leader)[0]].client();
    client.store("S.a", &[], "one");
    assert_eq!(sequences(&client.fetch("S", "C", 1)), [1]);
    // The note of the delivery is on its way. It is there when a later write is committed.
    client.store("S.a", &[], "two");
    let _repeats = Repeats::allow();
    cluster[leader].stop("KILL");
    cluster.consumer_leader("S", "C");
    assert_eq!(sequences(&client.fetch("S", "C", 1)), [2]);
}

fn replicas_of_consumers_follow_their_stream(launch: Launch) {
    let cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    // With limits, a consumer may have fewer replicas than its stream.
    for (stream, retention, regrown) in [("L", "limits", 1), ("I", "interest", 3)] {
        client.add_stream(stream, json!({"retention": retention}));
        client.add_consumer(stream, "C", json!({"num_replicas": 3}));
        for (replicas, expected) in [(1, 1), (3, regrown)] {
            let _repeats = Repeats::allow();
            client.update(stream, json!({"num_replicas": replicas}));
            cluster.settled(stream, replicas);
            let mut info = client.until(&format!("CONSUMER.INFO.{stream}.C"), EMPTY, |info| {
                info["config"]["num_replicas"] == expected
            });
            info["config"]["description"] = format!("with {replicas}").into();
            client.add_consumer(stream, "C", info["config"].take());
        }
    }
}

fn a_partial_pull_that_does_not_wait_times_out(launch: Launch) {
    let cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    client.add_consumer("S", "C", json!({}));
    client.store("S.a", &[], "one");
    client.until("CONSUMER.INFO.S.C", EMPTY, |info| info["num_pending"] == 1);
    let subject = "$JS.API.CONSUMER.MSG.NEXT.S.C";
    let pull = r#"{"batch":3,"no_wait":true}"#;
    client.begin(subject, &[], pull);
    let answers = [(); 2].map(|()| client.any_answer(PATIENCE).expect("an answer"));
    assert_eq!(answers.map(|answer| answer.status()), [None, Some(408)]);
    assert_eq!(client.request(subject, &[], pull).status(), Some(404));
}

fn a_named_ephemeral_is_created_twice(launch: Launch) {
    let cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    let mut request = consumer_request("S", "E", json!({"durable_name": null}));
    request["action"] = "create".into();
    let first = client.must("CONSUMER.CREATE.S.E", request.clone());
    let second = client.must("CONSUMER.CREATE.S.E", request.clone());
    assert_eq!(first["created"], second["created"]);
    request["config"]["description"] = "another".into();
    client.rejected("CONSUMER.CREATE.S.E", request, 10148);
}

fn a_consumer_that_begins_paused_is_announced(launch: Launch) {
    let cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    let mut listener = Listener::new(&cluster, |index| cluster[index].client(), 0);
    let until = "2100-01-01T00:00:00Z";
    client.add_consumer("S", "C", json!({"pause_until": until}));
    let event = listener.expect("CONSUMER.PAUSE.S.C", "consumer_pause", None);
    assert_eq!(
        (&event["paused"], &event["pause_until"]),
        (&json!(true), &json!(until))
    );
}
