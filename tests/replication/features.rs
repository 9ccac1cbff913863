//! What a leader keeps in mind besides messages: a new leader must know it too.

use super::client::{Client, code, payload, seconds};
use super::repeats::Repeats;
use crate::support::Launch;
use crate::support::cluster::Cluster;
use serde_json::{Value, json};

on_both_brands!(
    duplicates_and_counters_are_known_to_the_next_leader,
    the_next_leader_ends_lifetimes_and_runs_schedules,
    an_atomic_batch_is_whole_or_absent,
    a_follower_answers_direct_gets_alone,
);

fn duplicates_and_counters_are_known_to_the_next_leader(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({"duplicate_window": seconds(600)}));
    client.add_stream("N", json!({"allow_msg_counter": true}));
    client.store("S.a", &["Nats-Msg-Id: one"], "first");
    client.store("S.a", &["Nats-Msg-Id: two"], "second");
    client.store("N.a", &["Nats-Incr: +5"], "");
    cluster.settled("N", 3);
    cluster.hand_over("N", cluster.leader("S"));

    cluster.fail_over("S");
    cluster.leader("N");
    let mut client = cluster.client();
    let ack = client.publish("S.a", &["Nats-Msg-Id: one"], "again");
    assert_eq!(ack, json!({"stream": "S", "seq": 1, "duplicate": true}));
    // After a failover, nats-server does not always answer this.
    if cluster.is_trunkline() {
        let wrong = client.publish("S.a", &["Nats-Expected-Last-Msg-Id: one"], "wrong");
        assert_eq!(code(&wrong), 10070, "{wrong}");
    }
    client.store("S.a", &["Nats-Expected-Last-Msg-Id: two"], "third");
    client.await_messages("S", 3);
    assert_eq!(client.publish("N.a", &["Nats-Incr: +2"], "")["val"], "7");
}

fn the_next_leader_ends_lifetimes_and_runs_schedules(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    let config = json!({"allow_msg_ttl": true, "allow_msg_schedules": true});
    client.add_stream("S", config);
    cluster.settled("S", 3);
    client.store("S.lasting", &[], "stays");
    client.store("S.brief", &["Nats-TTL: 2s"], "goes");
    let time = jiff::Timestamp::now() + std::time::Duration::from_secs(2);
    let schedule = format!("Nats-Schedule: @at {time}");
    client.store(
        "S.plan",
        &[&schedule, "Nats-Schedule-Target: S.due"],
        "planned",
    );

    cluster.fail_over("S");
    let mut client = cluster.client();
    assert_eq!(client.get("S", json!({"last_by_subj": "S.due"})), "planned");
    let are_left = |info: &Value| info["state"]["subjects"] == json!({"S.lasting": 1, "S.due": 1});
    client.until("STREAM.INFO.S", json!({"subjects_filter": ">"}), are_left);
    let _repeats = Repeats::allow();
    cluster.start_all();
    cluster
        .members
        .iter()
        .for_each(|one| one.await_replica("S", 2));
    assert_eq!(
        client.info("S")["state"]["last_seq"],
        4,
        "the schedule ran once"
    );
}

/// Sends one message of a batch, and returns the payload of the answer.
fn batch_message(client: &mut Client, batch: &str, place: u64, commits: bool) -> String {
    let id = format!("Nats-Batch-Id: {batch}");
    let place = format!("Nats-Batch-Sequence: {place}");
    let headers = [&id, &place, "Nats-Batch-Commit: 1"];
    payload(&client.request("S.a", &headers[..2 + usize::from(commits)], batch))
}

fn an_atomic_batch_is_whole_or_absent(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({"allow_atomic": true}));
    cluster.settled("S", 3);
    for (batch, place) in [("whole", 1), ("open", 1), ("whole", 2), ("open", 2)] {
        assert_eq!(batch_message(&mut client, batch, place, false), "");
    }
    let commit = |client: &mut Client, batch, place| -> Value {
        serde_json::from_str(&batch_message(client, batch, place, true)).expect("JSON")
    };
    let ack = commit(&mut client, "whole", 3);
    assert_eq!(
        ack,
        json!({"stream": "S", "seq": 3, "batch": "whole", "count": 3})
    );

    cluster.fail_over("S");
    let mut client = cluster.client();
    assert_eq!(code(&commit(&mut client, "open", 3)), 10176);
    batch_message(&mut client, "later", 1, false);
    assert_eq!(commit(&mut client, "later", 2)["seq"], 5);
    let stored = (1..=5).map(|sequence| client.get("S", json!({"seq": sequence})));
    assert_eq!(
        Vec::from_iter(stored),
        ["whole", "whole", "whole", "later", "later"]
    );
    let _repeats = Repeats::allow();
    cluster.start_all();
    cluster
        .members
        .iter()
        .for_each(|one| one.await_replica("S", 5));
}

/// The others are killed, so the answer cannot be theirs.
fn a_follower_answers_direct_gets_alone(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let ledger = crate::support::ledger::Ledger::begin(&cluster, "S", 30);
    ledger.verify(&cluster, 3);
    let follower = cluster.others(cluster.leader("S"))[0];
    if !cluster.is_trunkline() {
        // A follower of nats-server looks every two seconds whether it has caught up.
        std::thread::sleep(std::time::Duration::from_secs(5));
    }
    let _repeats = Repeats::allow();
    for other in cluster.others(follower) {
        cluster[other].stop("KILL");
    }
    ledger.verify_on(&cluster, &[follower]);
}
