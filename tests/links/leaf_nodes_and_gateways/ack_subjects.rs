//! The ack subjects of `js_ack_fc_v2` cross a leaf node's link whose permissions name them.

use crate::links::nodes::Brand::{self, Trunkline};
use crate::links::nodes::{Node, PAIRS, Port, dialling, each, settle_all};
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;

const HUB: &str = r#"
feature_flags { js_ack_fc_v2: true }
jetstream { @store, domain: hub }
no_auth_user: owner
accounts {
  A {
    jetstream: enabled
    users: [
      { user: owner, password: p }
      { user: leaf, password: p, permissions: { publish: [
        "settle.>", "$JS.hub.API.>", "$JS.ACK.hub.*.JOBS.C.>", "$JS.FC.hub.*.COPIED.>"
      ] } }
    ]
  }
}
"#;
const WITH_LETTERS: &str =
    r#""ack_policy":"explicit","metadata":{"trunkline.dead_letter_subject":"dead"}"#;

fn await_messages(client: &mut ApiClient, stream: &str, count: u64) {
    eventually(&format!("{stream} has {count} messages"), || {
        let state = client.state(stream);
        require(state["messages"] == count, state)
    });
}

fn check_acks_cross(hub: Brand, leaf: Brand) {
    let hub = Node::hub(hub, HUB);
    let remote = dialling(&hub.url(Port::Leaf, "leaf:p@"), "");
    let leaf = Node::start(
        leaf,
        "leaf",
        &(remote + "jetstream { @store, domain: leaf }"),
    );
    let mut owner = hub.client();
    let mut worker = leaf.subscriber(&["pulled"]);
    owner.add_stream("DEAD", r#""subjects":["dead"]"#);
    owner.add_stream("JOBS", r#""subjects":["job@a.b"],"retention":"workqueue""#);
    owner.add_stream("COPIED", r#""subjects":["copied"],"retention":"workqueue""#);
    owner.add_consumer("JOBS", "C", WITH_LETTERS);
    settle_all(&[&hub, &leaf]);

    for verdict in ["+ACK", "+TERM"] {
        owner.store("job@a.b", verdict.as_bytes());
        worker.send("$JS.hub.API.CONSUMER.MSG.NEXT.JOBS.C", "pulled", &[], b"1");
        let job = worker.next();
        assert_eq!(job.subject, "job@a.b");
        assert!(job.reply.starts_with("$JS.ACK.hub."), "{}", job.reply);
        assert_eq!(job.reply.split('.').count(), 11, "{}", job.reply);
        worker.send(&job.reply, "", &[], verdict.as_bytes());
        await_messages(&mut owner, "JOBS", 0);
    }
    await_messages(&mut owner, "DEAD", hub.is_trunkline().into());

    // A work queue lets go of a copied message at the answer to flow control.
    owner.store("copied", b"x");
    let mirror = r#""mirror":{"name":"COPIED","external":{"api":"$JS.hub.API"}}"#;
    worker.add_stream("M", mirror);
    await_messages(&mut worker, "M", 1);
    await_messages(&mut owner, "COPIED", 0);
}

#[test]
fn acks_and_flow_control_cross_the_link() {
    check_acks_cross(Trunkline(2), Trunkline(1));
}

#[test]
fn acks_and_flow_control_cross_a_link_with_nats_server() {
    each(&PAIRS[1..], |[hub, leaf]| check_acks_cross(hub, leaf));
}
