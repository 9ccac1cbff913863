//! Which links there are: loops, duplicates, outages, discovered servers and reloads.

use crate::links::nodes::Brand::{NatsServer, Trunkline};
use crate::links::nodes::{
    LEAF_PORT, Node, PAIRS, Port, await_log, check_all_reach_all, cluster, dialling, each,
};
use crate::links::nodes::{gateway, regions, remote, settle, settle_all, user};
use crate::links::peers::leaf;
use crate::support::cluster::{eventually, require};
use crate::support::peer::last_words;
use std::time::Duration;

#[test]
fn a_ring_of_leaf_nodes_is_found_out() {
    let rings = [[Trunkline(1); 3], [Trunkline(2), NatsServer, Trunkline(1)]];
    each(&rings, |brands| {
        let mut ring = [0, 1, 2].map(|at| Node::plan(brands[at], &format!("r{at}")));
        for at in 0..3 {
            let next = remote(&ring[(at + 1) % 3].url(Port::Leaf, ""), "");
            ring[at].run(&format!("leafnodes {{ @leaf, {next} }}"));
        }
        await_log(&ring.each_ref(), "Loop detected");
    });
}

#[test]
fn two_servers_that_dial_each_other_are_a_loop() {
    each(&PAIRS[..2], |brands| {
        let mut pair = [0, 1].map(|at| Node::plan(brands[at], &format!("p{at}")));
        for at in 0..2 {
            let other = remote(&pair[1 - at].url(Port::Leaf, ""), "");
            pair[at].run(&format!("leafnodes {{ @leaf, {other} }}"));
        }
        await_log(&pair.each_ref(), "Loop detected");
    });
}

#[test]
fn a_leaf_node_in_a_cluster_of_the_hubs_name_is_rejected() {
    const CLUSTER: &str = "cluster { name: same, @route }\n";
    each(&PAIRS, |[hub, leaf]| {
        let hub = Node::hub(hub, CLUSTER);
        let leaf = Node::start(
            leaf,
            "leaf",
            &(dialling(&hub.url(Port::Leaf, ""), "") + CLUSTER),
        );
        leaf.await_log("same cluster name");
    });
}

#[test]
fn a_leaf_node_that_comes_again_replaces_its_old_link() {
    each(&[Trunkline(2), NatsServer], |brand| {
        let hub = Node::hub(brand, "");
        let mut old = leaf(&hub, "shop", r#","cluster":"shop""#);
        old.tell("LS+ old\r\n");
        let mut new = leaf(&hub, "shop", r#","cluster":"shop""#);
        last_words(&mut old.0);
        new.tell("LS+ new\r\n");
        hub.client().raw.publish_and_sync("new", b"");
        assert!(std::iter::repeat_with(|| new.line()).any(|line| line == "LMSG new 0"));
    });
}

#[test]
fn two_remotes_to_one_cluster_bring_each_message_once() {
    each(&[Trunkline(1), NatsServer], |brand| {
        let mut hubs = ["h0", "h1"].map(|name| Node::plan(brand, name));
        let config = cluster("hub", &hubs) + "leafnodes { @leaf, no_advertise: true }";
        hubs.iter_mut().for_each(|hub| hub.run(&config));
        let [one, other] = hubs.each_ref().map(|hub| hub.url(Port::Leaf, ""));
        let config = format!("leafnodes {{ remotes: [{{ url: {one:?} }}, {{ url: {other:?} }}] }}");
        let leaf = Node::start(Trunkline(2), "leaf", &config);
        leaf.await_log("Another remote already connects");
        check_all_reach_all(&[&hubs[0], &hubs[1], &leaf]);
    });
}

#[test]
fn expensive_subscriptions_are_back_after_a_restart_of_either_side() {
    each(&PAIRS, |brands| {
        each(&["leaf node", "gateway"], |kind| {
            let mut nodes = match kind {
                "gateway" => regions(brands, ""),
                _ => {
                    let hub = Node::hub(brands[0], "");
                    let leaf = Node::leaf(brands[1], "leaf", &hub);
                    [hub, leaf]
                }
            };
            for (stays, goes) in [(1, 0), (0, 1)] {
                let subject = format!("to.{stays}");
                let mut subscriber = nodes[stays].subscriber(&[&subject]);
                let _service = nodes[goes].subscriber(&["help"]);
                settle_all(&nodes.each_ref());
                nodes[goes].kill();
                eventually("the interest of the other side is gone", || {
                    let mut client = nodes[stays].subscriber(&["inbox"]);
                    client.send("help", "inbox", &[], b"");
                    require(client.next_within(Duration::from_millis(50)).is_some(), "")
                });
                nodes[goes].run_again();
                settle(&nodes[goes], &nodes[stays]);
                nodes[goes].client().raw.publish_and_sync(&subject, b"back");
                assert_eq!(subscriber.next().body, b"back");
            }
        });
    });
}

#[test]
fn a_leaf_node_fails_over_to_a_server_that_it_has_learned_of() {
    each(&PAIRS, |[hub, leaf]| {
        let mut hubs = ["h0", "h1"].map(|name| Node::plan(hub, name));
        let config = cluster("hub", &hubs) + "leafnodes { @leaf }";
        hubs[0].run(&config);
        let leaf = Node::leaf(leaf, "leaf", &hubs[0]);
        settle(&leaf, &hubs[0]);
        hubs[1].run(&config);
        settle_all(&[&hubs[0], &hubs[1], &leaf]);
        hubs[0].kill();
        check_all_reach_all(&[&hubs[1], &leaf]);
    });
}

#[test]
fn a_gateway_fails_over_to_a_server_that_it_has_learned_of() {
    each(&PAIRS, |[east, west]| {
        let mut east = ["e0", "e1"].map(|name| Node::plan(east, name));
        let config = cluster("east", &east) + &gateway("east", &[], "");
        east[0].run(&config);
        let west = Node::start(west, "w", &gateway("west", &[("east", &east[0])], ""));
        settle_all(&[&east[0], &west]);
        east[1].run(&config);
        settle_all(&[&east[0], &east[1], &west]);
        east[0].kill();
        check_all_reach_all(&[&east[1], &west]);
    });
}

#[test]
fn an_unknown_cluster_can_be_rejected() {
    each(&PAIRS, |[east, other]| {
        let mut east = Node::plan(east, "e");
        let mut west = Node::plan(other, "w");
        east.run(&gateway(
            "east",
            &[("west", &west)],
            "reject_unknown_cluster: true",
        ));
        west.run(&gateway("west", &[("east", &east)], ""));
        let north = Node::start(other, "n", &gateway("north", &[("east", &east)], ""));
        north.await_log("rejected");
        let _service = north.subscriber(&["help"]);
        settle_all(&[&east, &west]);
        assert_eq!(east.client().request("help", &[], b"").status(), Some(503));
    });
}

#[test]
fn a_reload_adds_and_removes_remotes() {
    each(&[Trunkline(1), NatsServer], |brand| {
        let [one, other] = ["one", "other"].map(|it| Node::start(brand, it, "leafnodes { @leaf }"));
        let mut leaf = Node::leaf(Trunkline(2), "leaf", &one);
        let _service = one.subscriber(&["help"]);
        settle_all(&[&one, &leaf]);
        leaf.reload(&dialling(&other.url(Port::Leaf, ""), ""));
        check_all_reach_all(&[&other, &leaf]);
        one.await_log("Leafnode connection closed");
        assert_eq!(leaf.client().request("help", &[], b"").status(), Some(503));
    });
}

#[test]
fn a_reload_without_a_change_keeps_all_links() {
    let mut east = Node::plan(Trunkline(2), "e");
    let config = gateway("east", &[], "") + LEAF_PORT;
    east.run(&config);
    let of_west = gateway("west", &[("east", &east)], "");
    let of_leaf = dialling(&east.url(Port::Leaf, ""), "");
    let mut west = Node::start(Trunkline(1), "w", &of_west);
    let mut leaf = Node::start(Trunkline(1), "leaf", &of_leaf);
    settle_all(&[&east, &west, &leaf]);
    for (node, config) in [
        (&mut east, &config),
        (&mut west, &of_west),
        (&mut leaf, &of_leaf),
    ] {
        node.reload(config);
    }
    check_all_reach_all(&[&east, &west, &leaf]);
    assert!(!east.log().contains("connection closed"));
}

#[test]
fn a_reload_ends_the_link_of_a_user_that_is_gone() {
    let config = |name: &str| {
        format!(
            "leafnodes {{ @leaf }}\nauthorization {{ users: [{{ user: {name}, password: p }}] }}"
        )
    };
    let mut hub = Node::start(Trunkline(2), "hub", &config("a"));
    let mut peer = leaf(&hub, "shop", &user("a"));
    hub.reload(&config("b"));
    last_words(&mut peer.0);
    leaf(&hub, "shop", &user("b"));
}
