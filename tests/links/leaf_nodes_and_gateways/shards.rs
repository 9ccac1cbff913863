//! Links on different shards of one server behave as if they were on one.

use crate::links::nodes::Brand::{NatsServer, Trunkline};
use crate::links::nodes::{Node, PAIRS, Port, each, regions, settle_all, user};
use crate::links::operator::{ACCOUNTS, Operator, leaf_of};
use crate::links::peers::{leaf, leaf_connect};
use crate::support::peer::{Peer, greeted, last_words};
use serde_json::json;
use std::collections::BTreeSet;

/// Wherever a server places new links, one of four begins on another shard than these.
const SHARDS_OF_OLD_LINK: [usize; 4] = [0, 0, 1, 2];

fn hub(shards: u32, config: &str) -> (Node, Operator) {
    let hub = Node::hub(Trunkline(shards), config).used_by("app");
    let operator = Operator::join(&hub).expect("a Trunkline");
    (hub, operator)
}

/// The fields for the `CONNECT` of a leaf node in this cluster.
fn member_of(cluster: &str) -> String {
    format!(r#"{},"cluster":"{cluster}""#, user("app"))
}

/// Leaf nodes of so many clusters, each on a shard of its own.
fn shops<const N: usize>(hub: &Node, operator: &mut Operator) -> [Peer; N] {
    let names: [String; N] = std::array::from_fn(|number| format!("shop{number}"));
    let peers = names.map(|name| leaf(hub, &name, &member_of(&name)));
    operator.spread(N, 0);
    peers
}

/// Returns the lines before it.
fn read_until(peer: &mut Peer, wanted: &str) -> Vec<String> {
    std::iter::from_fn(|| Some(peer.line()).filter(|line| line != wanted)).collect()
}

#[test]
fn a_queue_group_behind_leaf_nodes_gets_each_message_once() {
    const COUNT: usize = 100;
    let (hub, mut operator) = hub(4, ACCOUNTS);
    let sites = [("a0", "a"), ("a1", "a"), ("b", "b"), ("c", "c")];
    let [mut publisher, mut sibling, mut b, mut c] =
        sites.map(|(name, cluster)| leaf(&hub, name, &member_of(cluster)));
    operator.spread(4, 0);
    let member = |name| format!("LS+ work q 1\r\nLS+ work\r\nLS+ last\r\nLS+ ready.{name}\r\n");
    sibling.say(&member("a1"));
    read_until(&mut b, "LS+ ready.a1");
    for (peer, name) in [(&mut b, "b"), (&mut c, "c")] {
        peer.say(&member(name));
        read_until(&mut publisher, &format!("LS+ ready.{name}"));
    }

    for number in 0..COUNT {
        publisher.say(&format!("LMSG work | q 3\r\n{number:03}\r\n"));
    }
    publisher.say("LMSG last 0\r\n\r\n");
    let all: Vec<String> = (0..COUNT).map(|number| format!("{number:03}")).collect();
    let mut of_group = Vec::new();
    for peer in [&mut b, &mut c] {
        let mut lines = read_until(peer, "LMSG last 0");
        lines.retain(|line| !line.starts_with("LS"));
        // The other server gives each line to its plain subscriptions.
        let bodies: Vec<String> = lines.iter().skip(1).step_by(2).cloned().collect();
        assert_eq!(bodies, all);
        let picked = lines.chunks(2).filter(|it| it[0] == "LMSG work | q 3");
        let before = of_group.len();
        of_group.extend(picked.map(|message| message[1].clone()));
        assert!(of_group.len() > before, "both members get work");
    }
    of_group.sort();
    assert_eq!(of_group, all);

    // The publisher's own cluster has served its subscriptions itself.
    hub.client().raw.publish_and_sync("last", b"");
    let lines = read_until(&mut sibling, "LMSG last 0");
    assert!(lines.iter().all(|it| it.starts_with("LS")), "{lines:?}");
}

/// Each request leaves in one write with the subscription for its reply.
fn check_fresh_inboxes(asker: &Node, helper: &Node, round: usize) {
    let subject = format!("help.{}.{round}", helper.name);
    let mut client = asker.client();
    let mut service = helper.subscriber(&[&subject]);
    settle_all(&[asker, helper]);
    for number in 0..50 {
        let inbox = format!("answer.{subject}.{number}");
        let lines = format!("SUB {inbox} {number}\r\nPUB {subject} {inbox} 0\r\n\r\n");
        client.raw.send(lines.as_bytes()).expect("the server reads");
        let request = service.next();
        service.send(&request.reply, "", &[], b"!");
        let answer = client.next();
        assert_eq!((answer.subject, answer.body), (inbox, b"!".to_vec()));
    }
}

#[test]
fn a_request_from_leaf_node_to_leaf_node_is_answered() {
    each(&[Trunkline(2), NatsServer], |brand| {
        let (hub, mut operator) = hub(3, ACCOUNTS);
        let [asker, helper] = ["asker", "helper"].map(|name| leaf_of(&hub, brand, name, ""));
        for first in 0..3 {
            operator.spread(2, first);
            check_fresh_inboxes(&asker, &helper, first);
        }
    });
}

#[test]
fn a_request_is_answered_across_gateways_on_two_shards() {
    each(&PAIRS, |brands| {
        let [east, west] = regions(brands, ACCOUNTS).map(|node| node.used_by("app"));
        for first in 0..2 {
            for mut operator in [&east, &west].into_iter().filter_map(Operator::join) {
                operator.spread(2, first);
            }
            check_fresh_inboxes(&east, &west, first);
            check_fresh_inboxes(&west, &east, first);
        }
    });
}

#[test]
fn a_request_between_the_leaf_nodes_of_two_regions_is_answered() {
    let config = format!("leafnodes {{ @leaf }}\n{ACCOUNTS}");
    let hubs = regions([Trunkline(3); 2], &config);
    let asker = leaf_of(&hubs[0], Trunkline(1), "asker", "");
    let helper = leaf_of(&hubs[1], Trunkline(1), "helper", "");
    for first in 0..3 {
        for mut operator in hubs.iter().filter_map(Operator::join) {
            operator.spread(3, first);
        }
        check_fresh_inboxes(&asker, &helper, first);
    }
}

#[test]
fn the_first_link_of_a_shard_learns_of_earlier_subscriptions() {
    const CLIENTS: usize = 8;
    let (hub, operator) = hub(4, ACCOUNTS);
    let join = |number| hub.subscriber(&[&format!("client.{number}"), "wild.*", "work q"]);
    let _clients: Vec<_> = (0..CLIENTS).map(join).collect();
    let mut earlier: BTreeSet<_> = (0..CLIENTS).map(|it| format!("LS+ client.{it}")).collect();
    earlier.extend(["LS+ wild.*".to_owned(), format!("LS+ work q {CLIENTS}")]);
    let mut peers = Vec::new();
    for name in ["a", "b", "c", "d", "e", "f"] {
        let mut peer = Peer(greeted(hub.address(Port::Leaf)));
        peer.say(&leaf_connect(name, &member_of(name)));
        let mut missing = earlier.clone();
        while !missing.is_empty() {
            missing.remove(&peer.line());
        }
        let own = [format!("LS+ leaf.{name}"), format!("LS+ job {name} 2")];
        peer.tell(&(own.join("\r\n") + "\r\n"));
        earlier.extend(own);
        peers.push(peer);
    }
    let shards: BTreeSet<_> = operator.links().iter().map(|link| link.shard).collect();
    assert!(shards.len() > 1, "the links have begun on {shards:?}");
}

#[test]
fn a_leaf_node_that_dials_again_replaces_its_link_on_another_shard() {
    let (hub, mut operator) = hub(3, ACCOUNTS);
    let mut client = hub.subscriber(&["up"]);
    let mut old = leaf(&hub, "shop", &member_of("shop"));
    let mut has_changed_shards = false;
    for shard in SHARDS_OF_OLD_LINK {
        old.tell("LS+ old\r\n");
        operator.spread(1, shard);
        let mut new = leaf(&hub, "shop", &member_of("shop"));
        last_words(&mut old.0);
        has_changed_shards |= operator.await_links(1)[0].shard != shard;
        new.say("LS+ new\r\nLMSG up 0\r\n\r\n");
        assert_eq!(client.next().subject, "up");
        client.raw.publish("old", b"");
        client.raw.publish("new", b"");
        let lines = read_until(&mut new, "LMSG new 0");
        assert!(lines.iter().all(|it| it.starts_with("LS")), "{lines:?}");
        old = new;
    }
    assert!(has_changed_shards);
}

#[test]
fn a_loop_is_found_whichever_shard_has_the_other_link() {
    let (hub, mut operator) = hub(3, ACCOUNTS);
    let mut spoke = leaf(&hub, "one", &member_of("shop"));
    for shard in SHARDS_OF_OLD_LINK {
        operator.spread(1, shard);
        // The cluster of the spoke also says that it is this server's hub.
        let connect = leaf_connect("other", &(member_of("shop") + r#","is_hub":true"#));
        let mut other = Peer(greeted(hub.address(Port::Leaf)));
        other.say(&connect);
        let words = last_words(&mut other.0);
        assert!(words.contains("Loop detected"), "{words}");
        spoke.tell("");
    }
}

#[test]
fn the_monitor_lists_the_leaf_nodes_of_all_shards() {
    let (hub, mut operator) = hub(3, ACCOUNTS);
    let mut peers: [Peer; 3] = shops(&hub, &mut operator);
    for (number, peer) in peers.iter_mut().enumerate() {
        peer.tell(&format!("LS+ of.{number}\r\n"));
    }
    let page = hub.page("/leafz?subs=1");
    assert_eq!(page["leafnodes"], 3);
    for number in 0..3 {
        let entry = &page["leafs"][number];
        assert_eq!(entry["name"], format!("shop{number}"));
        assert_eq!(entry["shard"], number);
        assert_eq!(entry["subscriptions_list"], json!([format!("of.{number}")]));
    }
    assert_eq!(hub.page("/varz")["leafnodes"], 3);
}

fn with_leaf_limit(max: usize) -> String {
    let limited = format!("APP {{ limits {{ max_leafnodes: {max} }}, ");
    ACCOUNTS.replace("APP { ", &limited) + "cluster { name: hub, @route }\n"
}

#[test]
fn a_reload_closes_only_the_leaf_nodes_beyond_the_limit_of_all_shards() {
    let (mut hub, mut operator) = hub(4, &with_leaf_limit(4));
    let mut peers: [Peer; 4] = shops(&hub, &mut operator);
    hub.reload(&format!("leafnodes {{ @leaf }}\n{}", with_leaf_limit(2)));
    let left = operator.await_links(2);
    for (number, peer) in peers.iter_mut().enumerate() {
        if left.iter().any(|it| it.name == format!("shop{number}")) {
            peer.tell("");
        } else {
            let words = last_words(&mut peer.0);
            assert!(words.contains("maximum account active"), "{words}");
        }
    }
}

#[test]
fn the_newest_leaf_nodes_of_all_shards_make_space_for_those_of_another_server() {
    let (hub, mut operator) = hub(4, &with_leaf_limit(4));
    let mut peers: [Peer; 4] = shops(&hub, &mut operator);
    // The oldest and the newest are neither on the first shard nor on the last one.
    operator.spread(4, 2);
    let counts = json!({"server": {"id": "OTHER"}, "acc": "APP", "leafnodes": 2}).to_string();
    let mut other = hub.client_of("sys");
    (other.raw).publish_and_sync("$SYS.SERVER.ACCOUNT.APP.CONNS", counts.as_bytes());
    for peer in &mut peers[2..] {
        last_words(&mut peer.0);
    }
    let names = operator.await_links(2).into_iter().map(|link| link.name);
    assert_eq!(names.collect::<Vec<_>>(), ["shop0", "shop1"]);
}
