//! A copy brings a replica in memory the ids of messages that are gone.

use super::repeats::Repeats;
use crate::support::cluster::Cluster;
use serde_json::json;

#[test]
fn a_restarted_replica_in_memory_knows_the_ids_of_removed_messages() {
    // More ids than one part of a copy has.
    const COUNT: u64 = 1100;
    let id = |number: u64| format!("Nats-Msg-Id: {number}");
    let mut cluster = Cluster::start(crate::trunkline(), 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({"storage": "memory", "max_msgs": 1}));
    cluster.settled("S", 3);
    for number in 1..COUNT {
        client.send("S.a", "", &[&id(number)], "");
    }
    assert_eq!(client.store("S.a", &[&id(COUNT)], ""), COUNT);

    let restarted = cluster.others(cluster.leader("S"))[0];
    let _repeats = Repeats::allow();
    cluster[restarted].stop("KILL");
    cluster.start_all();
    cluster[restarted].await_replica("S", 1);
    cluster.settled("S", 3);
    cluster.hand_over("S", restarted);
    let mut client = cluster.client();
    for number in [1, COUNT - 1, COUNT] {
        assert_eq!(client.store("S.a", &[&id(number)], ""), number);
    }
    assert_eq!(client.store("S.a", &[&id(0)], ""), COUNT + 1);
}
