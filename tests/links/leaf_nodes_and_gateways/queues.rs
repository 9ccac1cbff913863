//! Which member of a queue group gets a message.

use crate::links::nodes::{MEMBER, Node, PAIRS, WORK, each, regions, settle, settle_all, shares};
use crate::support::jetstream::ApiClient;

fn own_members_come_first(nodes: [&Node; 2]) {
    for [near, far] in [nodes, [nodes[1], nodes[0]]] {
        let mut members = [near, far].map(|node| node.subscriber(MEMBER));
        settle_all(&nodes);
        assert_eq!(shares(near, &mut members), [WORK, 0]);
        let leave = |member: &mut ApiClient| {
            member.raw.send(b"UNSUB work/q\r\n").expect("it reads");
            member.raw.sync().expect("it answers");
        };
        leave(&mut members[0]);
        assert_eq!(shares(near, &mut members), [0, WORK]);
        leave(&mut members[1]);
        settle(near, far);
        let answer = near.client().request("work", &[], b"");
        assert_eq!(answer.status(), Some(503));
    }
}

#[test]
fn a_leaf_node_gets_work_only_when_the_own_server_has_no_member() {
    each(&PAIRS, |[hub, leaf]| {
        let hub = Node::hub(hub, "");
        own_members_come_first([&hub, &Node::leaf(leaf, "leaf", &hub)]);
    });
}

#[test]
fn another_cluster_gets_work_only_when_the_own_one_has_no_member() {
    each(&PAIRS, |brands| {
        own_members_come_first(regions(brands, "").each_ref())
    });
}

#[test]
fn the_work_of_a_leaf_node_that_fails_goes_to_another_one() {
    each(&PAIRS, |[hub, leaf]| {
        let hub = Node::hub(hub, "");
        let [one, mut other] = ["one", "other"].map(|name| Node::leaf(leaf, name, &hub));
        let mut members = [&one, &other].map(|node| node.subscriber(MEMBER));
        settle_all(&[&hub, &one, &other]);
        assert!(!shares(&hub, &mut members).contains(&0));
        other.kill();
        hub.await_log("Leafnode connection closed");
        settle(&hub, &one);
        assert_eq!(shares(&hub, &mut members[..1]), [WORK]);
    });
}
