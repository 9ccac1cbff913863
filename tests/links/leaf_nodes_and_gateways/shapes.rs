//! Messages, headers, requests and queue groups in each shape of a system.

use crate::links::nodes::Brand::{self, NatsServer, Older, Trunkline};
use crate::links::nodes::{
    LEAF_PORT, MEMBER, Node, PAIRS, Port, check_all_reach_all, cluster, dialling, each,
};
use crate::links::nodes::{SYSTEM, gateway, remote, settle_all, shares};

/// Also checks that one member of a group gets each message, wherever it is published.
fn check(nodes: &[&Node]) {
    check_all_reach_all(nodes);
    let ends = [nodes[0], nodes[nodes.len() - 1]];
    let mut members = ends.map(|node| node.subscriber(MEMBER));
    settle_all(nodes);
    for node in nodes {
        shares(node, &mut members);
    }
}

#[test]
fn a_hub_and_two_leaf_nodes() {
    each(&PAIRS, |[hub, leaf]| {
        let hub = Node::hub(hub, "");
        let leafs =
            [("a", leaf), ("b", Trunkline(3))].map(|(it, brand)| Node::leaf(brand, it, &hub));
        check(&[&leafs[0], &hub, &leafs[1]]);
    });
}

#[test]
fn a_chain() {
    let chains = [
        [Trunkline(1), Trunkline(2), Trunkline(1)],
        [NatsServer, Trunkline(2), NatsServer],
        [Trunkline(2), NatsServer, Trunkline(1)],
    ];
    each(&chains, |[top, middle, end]| {
        let top = Node::hub(top, "");
        let up = remote(&top.url(Port::Leaf, ""), "");
        let middle = Node::start(middle, "middle", &format!("leafnodes {{ @leaf, {up} }}"));
        check(&[&top, &middle, &Node::leaf(end, "end", &middle)]);
    });
}

fn planned(names: [&str; 2], brands: [Brand; 2]) -> [Node; 2] {
    [0, 1].map(|index| Node::plan(brands[index], names[index]))
}

#[test]
fn expensive_a_cluster_of_leaf_nodes_on_a_cluster() {
    let own = [Trunkline(2), Trunkline(1)];
    let mixed = [Trunkline(1), NatsServer];
    let cases = [
        (own, own),
        (own, [NatsServer; 2]),
        ([NatsServer; 2], own),
        (mixed, mixed),
    ];
    each(&cases, |(hubs, leafs)| {
        let mut hubs = planned(["h0", "h1"], hubs);
        let mut leafs = planned(["l0", "l1"], leafs);
        let above = cluster("hub", &hubs);
        let below = cluster("shop", &leafs);
        for (hub, leaf) in hubs.iter_mut().zip(&mut leafs) {
            hub.run(&format!("{above}leafnodes {{ @leaf }}"));
            leaf.run(&(dialling(&hub.url(Port::Leaf, ""), "") + &below));
        }
        settle_all(&[&hubs[0], &hubs[1]]);
        settle_all(&[&leafs[0], &leafs[1]]);
        check(&[&hubs[0], &hubs[1], &leafs[0], &leafs[1]]);
    });
}

/// The second and the third cluster know only the first one, which has two servers and a leaf node.
#[test]
fn expensive_three_clusters_find_each_other() {
    let cases = [
        [Trunkline(2), Trunkline(1), Trunkline(1)],
        [Trunkline(1), NatsServer, Trunkline(2)],
        [NatsServer, Trunkline(2), NatsServer],
    ];
    each(&cases, |[first, second, third]| {
        let mut seeds = planned(["a0", "a1"], [first; 2]);
        let config = cluster("a", &seeds) + &gateway("a", &[], "") + LEAF_PORT;
        seeds.iter_mut().for_each(|seed| seed.run(&config));
        settle_all(&[&seeds[0], &seeds[1]]);
        let start = |brand, name| {
            Node::start(
                brand,
                name,
                &(gateway(name, &[("a", &seeds[0])], "") + SYSTEM),
            )
        };
        let second = start(second, "b");
        let leaf = Node::leaf(third, "leaf", &seeds[1]);
        settle_all(&[&seeds[0], &seeds[1], &second]);
        check(&[&leaf, &seeds[0], &seeds[1], &second, &start(third, "c")]);
    });
}

#[test]
fn nats_server_2_10_as_hub_as_leaf_node_and_as_cluster() {
    let top = Node::start(Older, "top", "leafnodes { @leaf }");
    let up = remote(&top.url(Port::Leaf, ""), "");
    let middle = Node::start(
        Trunkline(2),
        "middle",
        &format!("leafnodes {{ @leaf, {up} }}"),
    );
    // It has no `first_info_timeout`.
    let down = |hub: &Node| {
        format!(
            "leafnodes {{ remotes: [{{ url: {:?} }}] }}",
            hub.url(Port::Leaf, "")
        )
    };
    check(&[&top, &middle, &Node::start(Older, "end", &down(&middle))]);

    let east = Node::start(Trunkline(2), "e", &gateway("east", &[], ""));
    let west = Node::start(Older, "w", &gateway("west", &[("east", &east)], ""));
    check(&[&east, &west]);
}
