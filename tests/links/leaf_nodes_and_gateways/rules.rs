//! What may pass a leaf node's link: permissions, deny lists, roles, isolation and limits.

use crate::links::nodes::Brand::Trunkline;
use crate::links::nodes::{Node, PAIRS, Port, dialling, each, passing, remote, settle, settle_all};
use crate::links::nodes::{check_all_reach_all, cluster, until_last, user};
use crate::links::peers::{leaf, leaf_connect};
use crate::support::peer::{greeted, last_words};

const SUBJECTS: [&str; 4] = ["up.open", "up.secret", "down.open", "down.secret"];

/// What comes up to the hub and down to the leaf node. It is the same with and without wildcards.
fn both_ways(hub: &Node, leaf: &Node, with_wildcards: bool) -> [Vec<String>; 2] {
    [(leaf, hub), (hub, leaf)].map(|(from, to)| {
        let passed = passing(from, &SUBJECTS, to, &SUBJECTS);
        if with_wildcards {
            assert_eq!(passing(from, &SUBJECTS, to, &["up.*", "down.*"]), passed);
        }
        passed
    })
}

#[test]
fn the_permissions_of_its_user_hold_for_a_leaf_node_and_are_reloaded() {
    let config = |denied: &str| {
        format!(
            "leafnodes {{ @leaf }}
             authorization {{ users: [{{ user: a, password: p }}, {{ user: shop, password: p
               permissions {{
                 publish {{ allow: [\"up.>\", \"settle.>\", last], deny: up.{denied} }}
                 subscribe {{ allow: [\"down.>\", \"settle.>\", last], deny: down.{denied} }}
             }} }}] }}"
        )
    };
    each(&PAIRS, |[hub, leaf]| {
        let mut hub = Node::start(hub, "hub", &config("secret")).used_by("a");
        let leaf = Node::start(leaf, "leaf", &dialling(&hub.url(Port::Leaf, "shop:p@"), ""));
        assert_eq!(both_ways(&hub, &leaf, true), [["up.open"], ["down.open"]]);
        // nats-server keeps the permissions of a link until it ends.
        if hub.is_trunkline() {
            hub.reload(&config("open"));
            leaf.await_log("Leafnode connection closed");
            assert_eq!(
                both_ways(&hub, &leaf, true),
                [["up.secret"], ["down.secret"]]
            );
        }
    });
}

#[test]
fn a_remote_denies_imports_and_exports() {
    each(&PAIRS, |[hub, leaf]| {
        let hub = Node::hub(hub, "");
        let lists = r#"deny_imports: ["up.>", "*.secret"], deny_exports: ["down.>", "*.secret"]"#;
        let leaf = Node::start(leaf, "leaf", &dialling(&hub.url(Port::Leaf, ""), lists));
        // nats-server ignores a wildcard that overlaps a list.
        assert_eq!(
            both_ways(&hub, &leaf, leaf.is_trunkline()),
            [["up.open"], ["down.open"]]
        );
    });
}

#[test]
fn a_long_deny_list_applies_to_its_end() {
    let hub = Node::hub(Trunkline(2), "");
    let entries = Vec::from_iter((0..5000).map(|number| format!("private.{number}")));
    let lists = format!("deny_exports: {entries:?}");
    let leaf = Node::start(
        Trunkline(2),
        "leaf",
        &dialling(&hub.url(Port::Leaf, ""), &lists),
    );

    let subjects = ["private.0", "private.4999", "private.other"];
    assert_eq!(
        passing(&leaf, &subjects, &hub, &subjects),
        ["private.other"]
    );
}

#[test]
fn a_deny_list_resolves_the_account_hash() {
    let hub = Node::hub(Trunkline(2), "");
    let lists = r#"deny_exports: ["private.{{account-hash()}}"]"#;
    let leaf = Node::start(
        Trunkline(2),
        "leaf",
        &dialling(&hub.url(Port::Leaf, ""), lists),
    );

    let denied = format!("private.{}", trunkline::events::server_hash("$G"));
    let subjects = [&denied, "private.other"];
    assert_eq!(
        passing(&leaf, &subjects, &hub, &subjects),
        ["private.other"]
    );
}

/// Only a hub tells of the subscriptions of its routes.
#[test]
fn the_server_that_dials_can_be_the_hub() {
    each(&PAIRS, |[spoke, hub]| {
        let spoke = Node::start(spoke, "spoke", "leafnodes { @leaf }");
        let mut hubs = ["h0", "h1"].map(|name| Node::plan(hub, name));
        let routes = cluster("hub", &hubs);
        hubs[0].run(&(dialling(&spoke.url(Port::Leaf, ""), "hub: true") + &routes));
        hubs[1].run(&routes);
        check_all_reach_all(&[&spoke, &hubs[0], &hubs[1]]);
    });
}

#[test]
fn expensive_isolated_leaf_nodes_learn_only_of_the_hub() {
    let cases = [
        ("isolate_leafnode_interest: true", ""),
        ("", "request_isolation: true"),
    ];
    each(&PAIRS, |[hub, leaf]| {
        each(&cases, |(of_hub, of_leaf)| {
            let hub = Node::start(hub, "hub", &format!("leafnodes {{ @leaf\n{of_hub} }}"));
            let config = format!(
                "leafnodes {{ {} }}",
                remote(&hub.url(Port::Leaf, ""), of_leaf)
            );
            let [one, other] = ["one", "other"].map(|name| Node::start(leaf, name, &config));
            let mut service = other.subscriber(&["help"]);
            settle_all(&[&hub, &other]);
            settle_all(&[&hub, &one]);
            assert_eq!(one.client().request("help", &[], b"").status(), Some(503));
            hub.client().raw.publish_and_sync("help", b"of the hub");
            assert_eq!(service.next().body, b"of the hub");
        });
    });
}

fn limited(limits: &str) -> Node {
    let account = format!("A {{ users: [{{ user: a, password: p }}], limits {{ {limits} }} }}");
    Node::hub(Trunkline(2), &format!("accounts {{ {account} }}")).used_by("a")
}

#[test]
fn an_account_has_only_so_many_leaf_nodes() {
    let hub = limited("max_leafnodes: 1, max_connections: 2");
    let first = leaf(&hub, "first", &user("a"));
    let mut second = greeted(hub.address(Port::Leaf));
    second
        .send(leaf_connect("second", &user("a")).as_bytes())
        .expect("it reads");
    assert!(last_words(&mut second).contains("maximum account active connections exceeded"));
    // Leaf nodes and clients are counted apart.
    let _clients = [hub.client(), hub.client()];
    drop(first);
    hub.await_log("connection closed");
    leaf(&hub, "third", &user("a"));
}

#[test]
fn the_limits_of_its_account_hold_for_a_leaf_node() {
    let hub = limited("max_payload: 100, max_subscriptions: 3");
    let mut peer = leaf(&hub, "shop", &user("a"));
    peer.tell("LS+ s.1\r\nLS+ s.2\r\nLS+ s.3\r\nLS+ s.4\r\n");
    let mut client = hub.subscriber(&["x", "last"]);
    assert_eq!(client.request("s.4", &[], b"").status(), Some(503));
    client.raw.publish("s.3", b"");
    assert!(std::iter::repeat_with(|| peer.line()).any(|line| line == "LMSG s.3 0"));
    let message = |bytes| format!("LMSG x {bytes}\r\n{}\r\n", "x".repeat(bytes));
    peer.say(&(message(100) + &message(101)));
    assert!(last_words(&mut peer.0).contains("Maximum Payload Violation"));
    client.raw.publish("last", b"");
    assert_eq!(until_last(&mut client).len(), 1);
}

#[test]
fn each_account_of_a_leaf_node_has_its_own_link() {
    let accounts = "accounts { A { users: [{ user: a, password: p }] }
        B { users: [{ user: b, password: p }] } }\n";
    each(&PAIRS, |[hub, leaf]| {
        let hub = Node::hub(hub, accounts).used_by("b");
        // The names of the accounts are crossed.
        let [a, b] = ["a:p@", "b:p@"].map(|login| hub.url(Port::Leaf, login));
        let remotes = format!("{{ url: {a:?}, account: B }}, {{ url: {b:?}, account: A }}");
        let config = format!("{accounts}leafnodes {{ remotes: [{remotes}] }}");
        let leaf = Node::start(leaf, "leaf", &config).used_by("a");
        let mut subscriber = hub.subscriber(&["x"]);
        settle(&leaf, &hub);
        leaf.client_of("b").raw.publish_and_sync("x", b"other");
        leaf.client().raw.publish_and_sync("x", b"own");
        assert_eq!(subscriber.next().body, b"own");
    });
}

#[test]
fn a_reload_of_what_routes_import_holds_for_leaf_nodes() {
    let mut hubs = ["a", "b"].map(|name| Node::plan(Trunkline(1), name));
    let open = cluster("hub", &hubs) + "leafnodes { @leaf }";
    hubs.iter_mut().for_each(|hub| hub.run(&open));
    let leaf = Node::leaf(Trunkline(1), "leaf", &hubs[0]);
    let mut subscriber = leaf.subscriber(&["down.open", "down.secret", "last"]);
    let mut heard_from = |hub: &Node| -> Vec<String> {
        settle(hub, &leaf);
        let mut publisher = hub.client();
        for subject in ["down.open", "down.secret", "last"] {
            publisher.raw.publish(subject, b"");
        }
        let messages = until_last(&mut subscriber).into_iter();
        messages.map(|message| message.subject).collect()
    };
    assert_eq!(heard_from(&hubs[1]), ["down.open", "down.secret"]);

    let denial = "@route, permissions { import { deny: down.secret } }";
    hubs[0].reload(&open.replace("@route", denial));
    assert_eq!(heard_from(&hubs[1]), ["down.open"]);
    hubs[0].reload(&open);
    assert_eq!(heard_from(&hubs[1]), ["down.open", "down.secret"]);
}
