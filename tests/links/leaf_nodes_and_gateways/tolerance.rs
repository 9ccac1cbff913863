//! A leaf node's link outlasts errors that concern one subscription or one message.

use crate::links::nodes::Brand::{NatsServer, Trunkline};
use crate::links::nodes::{Node, Port, dialling, each, passing, settle, settle_all, subscribed};

#[track_caller]
fn assert_never_closed(leaf: &Node) {
    assert!(!leaf.log().contains("Leafnode connection closed"));
}

/// A leaf node that is the user `shop`.
fn shop_of(hub: &Node) -> Node {
    Node::start(
        Trunkline(1),
        "leaf",
        &dialling(&hub.url(Port::Leaf, "shop:p@"), ""),
    )
}

#[test]
fn a_subscription_beyond_the_limit_of_nats_server_leaves_the_link() {
    let account = "users: [{ user: shop, password: p }], limits { max_subscriptions: 30 }";
    let hub = Node::hub(NatsServer, &format!("accounts {{ A {{ {account} }} }}")).used_by("shop");
    let leaf = shop_of(&hub);
    settle(&leaf, &hub);
    let subjects: Vec<String> = (0..40).map(|it| format!("s.{it}")).collect();
    let _subscriber = leaf.subscriber(&subjects.iter().map(String::as_str).collect::<Vec<_>>());
    leaf.await_log("maximum subscriptions exceeded");
    assert_eq!(passing(&leaf, &["up"], &hub, &["up"]), ["up"]);
    assert_never_closed(&leaf);
}

#[test]
fn nats_server_learns_of_no_subscription_for_which_it_closes_the_link() {
    let users = r#"authorization { users: [{ user: a, password: p }, { user: shop, password: p
        permissions { subscribe: ["jobs workers", "settle.>"] } }] }"#;
    each(&[NatsServer, Trunkline(1)], |brand| {
        let hub = Node::hub(brand, users).used_by("a");
        let leaf = shop_of(&hub);
        settle(&hub, &leaf);
        let mut worker = leaf.subscriber(&["jobs workers", "_R_.one", "$JS.ACK.a.b"]);
        settle(&hub, &leaf);
        assert_never_closed(&leaf);
        if hub.is_trunkline() {
            hub.client().raw.publish_and_sync("jobs", b"");
            assert_eq!(worker.next().subject, "jobs");
        }
    });
}

#[test]
fn a_request_that_an_import_has_grown_breaks_no_link_even_to_nats_server() {
    let accounts = "max_payload: 1000, accounts {
        A { users: [{ user: a, password: p }], exports: [{ service: help }] }
        B { users: [{ user: b, password: p }]
            imports: [{ service: { account: A, subject: help } }] }
    }\n";
    let pairs = [
        [Trunkline(2); 2],
        [NatsServer, Trunkline(1)],
        [Trunkline(1), NatsServer],
    ];
    each(&pairs, |[hub, leaf]| {
        let hub = Node::hub(hub, accounts).used_by("a");
        let config = dialling(&hub.url(Port::Leaf, "a:p@"), "account: A") + accounts;
        let leaf = Node::start(leaf, "leaf", &config).used_by("a");
        let ways = [(&hub, &leaf), (&leaf, &hub)];
        for (from, to) in ways.into_iter().filter(|(from, _)| from.is_trunkline()) {
            let mut service = subscribed(to.client(), &["help"]);
            settle(from, to);
            let mut requester = from.client_of("b");
            requester.raw.publish("help", &[b'x'; 1000]);
            requester.raw.publish("help", b"small");
            if to.is_trunkline() {
                assert_eq!(service.next().payload().len(), 1000)
            } else {
                from.await_log("the max_payload of the other server is 1000")
            }
            assert_eq!(service.next().payload(), b"small");
        }
        assert_never_closed(&leaf);
    });
}

#[test]
fn each_end_follows_the_max_payload_of_the_other() {
    let config_of = |node: &Node, hub: &Node, max: u32| {
        if node.name == hub.name {
            format!("leafnodes {{ @leaf }}, max_payload: {max}")
        } else {
            format!(
                "{}max_payload: {max}",
                dialling(&hub.url(Port::Leaf, ""), "")
            )
        }
    };
    each(&[0, 1], |small: usize| {
        let mut nodes = ["hub", "leaf"].map(|name| Node::plan(Trunkline(1), name));
        for index in 0..2 {
            let max = if index == small { 1000 } else { 5000 };
            let config = config_of(&nodes[index], &nodes[0], max);
            nodes[index].run(&config);
        }
        let first_to_arrive = |from: &Node, to: &Node| {
            let mut subscriber = to.subscriber(&["x"]);
            settle_all(&[from, to]);
            let mut publisher = from.client();
            publisher.raw.publish("x", &[b'x'; 2000]);
            publisher.raw.publish("x", b"x");
            subscriber.next().body.len()
        };
        assert_eq!(first_to_arrive(&nodes[1 - small], &nodes[small]), 1);
        nodes[1 - small].await_log("Dropped a message of 2000 bytes");
        let config = config_of(&nodes[small], &nodes[0], 5000);
        nodes[small].reload(&config);
        assert_eq!(first_to_arrive(&nodes[1 - small], &nodes[small]), 2000);
        assert_never_closed(&nodes[1]);
    });
}
