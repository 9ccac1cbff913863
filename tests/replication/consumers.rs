//! Consumers of each kind, and the retention that follows their acks, across a failover.

use super::client::{
    ATTEMPT, Client, Delivery, EMPTY, code, consumer_request, list, seconds, sequences,
};
use super::repeats::Repeats;
use crate::support::cluster::{Cluster, PATIENCE, eventually, require};
use crate::support::ledger::Ledger;
use crate::support::{Launch, Message};
use serde_json::json;
use std::time::Duration;

on_both_brands!(
    acks_survive_a_failover,
    a_push_consumer_goes_on,
    an_ephemeral_consumer_ends_on_all_servers,
    an_ordered_consumer_misses_nothing,
    a_work_queue_forgets_what_is_done,
    interest_retention_waits_for_all_consumers,
);

/// Kills the leader of a consumer of `S`. Returns a client of another server.
fn fail_over(cluster: &mut Cluster, consumer: &str) -> Client {
    let old = cluster.consumer_leader("S", consumer);
    let _repeats = Repeats::allow();
    cluster[old].stop("KILL");
    cluster.leader("S");
    cluster.consumer_leader("S", consumer);
    cluster.client()
}

pub(super) fn acks_survive_a_failover(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    Ledger::begin(&cluster, "S", 10);
    let mut client = cluster.client();
    client.add_consumer("S", "C", json!({}));
    let deliveries = client.fetch("S", "C", 6);
    client.ack(&deliveries[..2]);
    client.ack(&deliveries[3..4]);

    let mut client = fail_over(&mut cluster, "C");
    let info = client.consumer("S", "C");
    assert_eq!(info["ack_floor"]["stream_seq"], 2, "{info}");
    assert_eq!(info["delivered"]["stream_seq"], 6, "{info}");
    assert_eq!(info["num_ack_pending"], 3, "{info}");
    assert_eq!(info["num_pending"], 4, "{info}");
    // The new leader takes answers to deliveries of the old one.
    client.ack(&deliveries[4..]);
    client.request(&deliveries[2].reply, &[], "-NAK");
    let again = client.fetch("S", "C", 5);
    assert_eq!(sequences(&again), [3, 7, 8, 9, 10]);
    assert_eq!(Delivery::of(&again[0]).count, 2);
    client.ack(&again);

    let _repeats = Repeats::allow();
    cluster.start_all();
    let info = fail_over(&mut cluster, "C").consumer("S", "C");
    assert_eq!(info["ack_floor"]["stream_seq"], 10, "{info}");
    assert_eq!(info["num_ack_pending"], 0, "{info}");
}

fn a_push_consumer_goes_on(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let mut ledger = Ledger::begin(&cluster, "S", 3);
    let config = json!({"deliver_subject": "pushed", "ack_wait": seconds(2)});
    cluster.client().add_consumer("S", "C", config);
    let mut client = cluster[cluster.others(cluster.consumer_leader("S", "C"))[0]].client();
    client.listen("pushed");
    let first = [(); 3].map(|()| client.hear(PATIENCE).expect("a delivery"));
    assert_eq!(sequences(&first), [1, 2, 3]);
    client.ack(&first[..2]);
    // A slow machine may have redelivered these before their acks.
    client.consumer("S", "C");
    while client.hear(Duration::ZERO).is_some() {}

    fail_over(&mut cluster, "C");
    ledger.store(&cluster, 2);
    let mut missing = vec![3, 4, 5];
    while !missing.is_empty() {
        let message = client.hear(PATIENCE).expect("a delivery");
        let sequence = Delivery::of(&message).stream_sequence;
        assert!(sequence > 2, "{sequence} was acknowledged");
        missing.retain(|other| *other != sequence);
        client.ack(&[message]);
    }
    client.until("CONSUMER.INFO.S.C", EMPTY, |info| {
        info["ack_floor"]["stream_seq"] == 5
    });
}

fn an_ephemeral_consumer_ends_on_all_servers(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    Ledger::begin(&cluster, "S", 4);
    let ephemeral = |time| json!({"durable_name": null, "inactive_threshold": seconds(time)});
    cluster.client().add_consumer("S", "LONG", ephemeral(600));
    for (member, sequence) in cluster.members.iter().zip(1..) {
        assert_eq!(
            sequences(&member.client().fetch("S", "LONG", 1)),
            [sequence]
        );
    }
    cluster.client().add_consumer("S", "SHORT", ephemeral(1));
    // On nats-server it has one replica, and is lost with that server.
    if cluster.is_trunkline() {
        let mut client = fail_over(&mut cluster, "LONG");
        // Progress is noted once a second, so deliveries may come again.
        assert!(sequences(&client.fetch("S", "LONG", 1))[0] <= 4);
    }
    for index in cluster.running() {
        let mut client = cluster[index].client();
        client.until("CONSUMER.NAMES.S", EMPTY, |names| {
            names["consumers"] == json!(["LONG"])
        });
        eventually("the replica has no such consumer", || {
            let replica = cluster[index].replica("S");
            let mut consumers = list(&replica["consumer_detail"]).iter();
            require(consumers.all(|one| one["name"] != "SHORT"), replica.clone())
        });
    }
}

/// Reads `S` as client libraries do: after a gap or missed heartbeats, it creates a new consumer.
struct OrderedReader {
    client: Client,
    consumers: u64,
    consumer_sequence: u64,
    read: Vec<u64>,
}

impl OrderedReader {
    fn renew(&mut self) {
        self.consumers += 1;
        self.consumer_sequence = 0;
        let name = format!("O{}", self.consumers);
        self.client.listen(&name);
        let config = json!({
            "durable_name": null, "deliver_subject": name, "ack_policy": "none", "max_deliver": 1,
            "flow_control": true, "idle_heartbeat": seconds(1) / 2, "mem_storage": true,
            "num_replicas": 1, "deliver_policy": "by_start_sequence",
            "opt_start_seq": self.read.last().map_or(1, |last| last + 1),
        });
        let subject = format!("CONSUMER.CREATE.S.{name}");
        let body = consumer_request("S", &name, config);
        // If this fails, the heartbeats are missing, and the reader tries again.
        drop(self.client.try_api(&subject, &body, ATTEMPT));
    }

    fn is_in_order(&self, message: &Message) -> bool {
        match message.status() {
            None => Delivery::of(message).consumer_sequence == self.consumer_sequence + 1,
            Some(_) => super::client::header(message, "Nats-Last-Consumer")
                .is_none_or(|last| last == self.consumer_sequence.to_string()),
        }
    }

    fn read_up_to(&mut self, last: u64) {
        eventually("the reader has all messages", || {
            while self.read.last() != Some(&last) {
                match self.client.hear(Duration::from_millis(1500)) {
                    Some(old) if old.sid != format!("O{}", self.consumers) => {}
                    Some(message) if self.is_in_order(&message) => {
                        if message.status().is_some() {
                            return Err(format!("a heartbeat after {:?}", self.read.last()));
                        }
                        self.consumer_sequence += 1;
                        self.read.push(Delivery::of(&message).stream_sequence);
                    }
                    _ => {
                        self.renew();
                        return Err(format!("a gap after {:?}", self.read.last()));
                    }
                }
            }
            Ok(())
        });
    }
}

fn an_ordered_consumer_misses_nothing(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let mut ledger = Ledger::begin(&cluster, "S", 20);
    let leader = cluster.leader("S");
    let mut reader = OrderedReader {
        client: cluster[cluster.others(leader)[0]].client(),
        consumers: 0,
        consumer_sequence: 0,
        read: Vec::new(),
    };
    reader.renew();
    reader.read_up_to(20);
    ledger.store(&cluster, 20);
    let _repeats = Repeats::allow();
    cluster[leader].stop("KILL");
    ledger.store(&cluster, 20);
    reader.read_up_to(60);
    assert_eq!(reader.read, Vec::from_iter(1..=60));
}

fn a_work_queue_forgets_what_is_done(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({"retention": "workqueue"}));
    client.add_consumer("S", "C", json!({}));
    client.rejected(
        "CONSUMER.CREATE.S.D",
        consumer_request("S", "D", json!({})),
        10099,
    );
    Ledger::new("S").store(&cluster, 10);
    let jobs = client.fetch("S", "C", 6);
    client.ack(&jobs[..4]);

    let mut client = fail_over(&mut cluster, "C");
    assert_eq!(client.await_messages("S", 6)["first_seq"], 5);
    client.ack(&jobs[4..]);
    let rest = client.fetch("S", "C", 4);
    assert_eq!(sequences(&rest), [7, 8, 9, 10]);
    client.ack(&rest[1..]);
    let _repeats = Repeats::allow();
    cluster.start_all();
    cluster
        .members
        .iter()
        .for_each(|one| one.await_replica("S", 1));
    assert_eq!(client.await_messages("S", 1)["first_seq"], 7);
}

fn interest_retention_waits_for_all_consumers(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({"retention": "interest"}));
    let single = consumer_request("S", "A", json!({"num_replicas": 1}));
    client.rejected("CONSUMER.CREATE.S.A", single, 10134);
    for name in ["A", "B"] {
        client.add_consumer("S", name, json!({}));
    }
    Ledger::new("S").store(&cluster, 6);
    let of_a = client.fetch("S", "A", 4);
    client.ack(&of_a);
    client.await_messages("S", 6);

    let mut client = fail_over(&mut cluster, "A");
    let of_b = client.fetch("S", "B", 2);
    client.ack(&of_b);
    assert_eq!(client.await_messages("S", 4)["first_seq"], 3);
    let _repeats = Repeats::allow();
    cluster.start_all();
    client.must("CONSUMER.DELETE.S.B", EMPTY);
    client.until("CONSUMER.INFO.S.B", EMPTY, |answer| code(answer) == 10014);
    cluster
        .members
        .iter()
        .for_each(|one| one.await_replica("S", 2));
}
