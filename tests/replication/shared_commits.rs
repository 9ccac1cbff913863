//! A message, its delivery and the ack of the previous one share one Raft entry.

use crate::support::actors::TEST_TIMEOUT;
use crate::support::cluster::Cluster;
use serde_json::json;

/// The commit index of the only stream.
fn committed(cluster: &Cluster, server: usize) -> u64 {
    let page = cluster[server].page("/raftz?acc=$G");
    let groups = page["$G"].as_object().expect("the account's groups");
    let group = groups.values().next().expect("the stream's group");
    group["committed"].as_u64().expect("an index")
}

#[test]
fn a_delivered_message_takes_one_entry() {
    const COUNT: u64 = 50;
    let cluster = Cluster::start(crate::trunkline(), 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    cluster.settled("S", 3);
    client.listen("out");
    client.add_consumer("S", "c", json!({"deliver_subject": "out"}));
    let leader = cluster.leader("S");

    let before = committed(&cluster, leader);
    for _ in 0..COUNT {
        client.send("S.a", "", &[], "");
        let delivery = client.hear(TEST_TIMEOUT).expect("a delivery");
        client.send(&delivery.reply, "", &[], "");
    }
    let entries = committed(&cluster, leader) - before;
    assert!((COUNT / 2..COUNT * 3 / 2).contains(&entries), "{entries}");
}
