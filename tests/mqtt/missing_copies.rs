//! Each kind of subscription gets a message of another JetStream once, with or without its copy.

use super::clean_members::ACCOUNTS;
use super::device::{Device, Hello, QOS_1};
use super::servers::join;
use super::shared::{COUNT, assert_each_once, member, payloads, publish};
use super::shared_over_leaf::with_domain;
use super::{OURS, config};
use crate::links::nodes::{self, Node, Port, cluster, dialling, settle_clients};
use crate::links::peers;

/// Subscribes in each way. Without a `user`, the server has no accounts.
fn subscribers(node: &Node, user: Option<&str>) -> [Device; 4] {
    // An import joins the queue groups of two accounts if they have one name.
    let shared = |kind: &str| format!("$share/{kind}{}/sensors/#", user.unwrap_or_default());
    let of_clean = shared("c");
    let of_persistent = shared("p");
    [
        (Hello::clean("cg"), of_clean.as_str()),
        (Hello::persistent("pg"), of_persistent.as_str()),
        (Hello::clean("c"), "sensors/#"),
        (Hello::persistent("p"), "sensors/#"),
    ]
    .map(|(hello, filter)| {
        let hello = match user {
            Some(user) => hello.login(user, "p"),
            None => hello,
        };
        join(&hello, node).leave();
        member(&hello, node, filter, 1)
    })
}

fn check_each_once(from: &Node, all: impl IntoIterator<Item = Device>) {
    publish(from, QOS_1, "sensors/a");
    for device in all {
        assert_each_once(&payloads(&mut [device], COUNT));
    }
}

fn hub_and_leaf(accounts: &str, link: &str, more: &str) -> [Node; 2] {
    let of_hub = with_domain("hub", "64KB") + accounts + "no_auth_user: a\n";
    let hub = Node::hub(OURS[0], &of_hub);
    let remote = dialling(&hub.url(Port::Leaf, &format!("{link}:p@")), more);
    let leaf = Node::start(OURS[0], "leaf", &(with_domain("leaf", "64KB") + &remote));
    [hub, leaf]
}

/// The leaf node logs in as the user `link`, and the subscribers on the hub as `user`.
fn check_upwards(accounts: &str, link: &str, more: &str, user: &str) {
    let [hub, leaf] = hub_and_leaf(accounts, link, more);
    let all = subscribers(&hub, Some(user));
    assert!(settle_clients(leaf.client(), hub.client_of(user)));
    check_each_once(&leaf, all);
}

fn check_downwards(accounts: &str, link: &str, more: &str) {
    let [hub, leaf] = hub_and_leaf(accounts, link, more);
    let all = subscribers(&leaf, None);
    assert!(settle_clients(hub.client_of("a"), leaf.client()));
    check_each_once(&hub, all);
}

#[test]
fn a_stream_import_may_be_on_either_side_of_the_link() {
    check_upwards(ACCOUNTS, "a", "", "b");
    check_downwards(ACCOUNTS, "b", "");
}

#[test]
fn an_import_that_includes_the_copies_brings_each_message_once() {
    let accounts = r#"accounts {
      A { jetstream: true, users: [{ user: a, password: p }], exports: [{ stream: ">" }] }
      B { jetstream: true, users: [{ user: b, password: p }]
          imports: [{ stream: { account: A, subject: "sensors.>" } }
                    { stream: { account: A, subject: "settle.>" } }
                    { stream: { account: A, subject: "$MQTT.msgs.>" } }] }
    }
    "#;
    check_upwards(accounts, "a", "", "b");
    check_downwards(accounts, "b", "");
}

#[test]
fn a_service_import_brings_each_message_once() {
    let accounts = r#"accounts {
      A { jetstream: true, users: [{ user: a, password: p }]
          imports: [{ service: { account: B, subject: "sensors.>" } }
                    { service: { account: B, subject: "settle.>" } }] }
      B { jetstream: true, users: [{ user: b, password: p }]
          exports: [{ service: "sensors.>" }, { service: "settle.>" }] }
    }
    "#;
    check_upwards(accounts, "a", "", "b");
}

#[test]
fn the_permissions_of_either_side_may_forbid_the_copies() {
    check_upwards(ACCOUNTS, "narrow", "", "a");
    check_downwards(ACCOUNTS, "narrow", "");
    check_upwards(ACCOUNTS, "a", r#"deny_exports: ["$MQTT.>"]"#, "a");
    check_downwards(ACCOUNTS, "a", r#"deny_imports: ["$MQTT.>"]"#);
}

#[test]
fn clusters_without_domains_give_each_other_a_message_once() {
    let mut hubs = ["h0", "h1"].map(|name| Node::plan(OURS[0], name));
    let of_hubs = config("", &cluster("hubs", &hubs)) + ACCOUNTS;
    hubs[0].run(&format!("{of_hubs}leafnodes {{ @leaf }}"));
    hubs[1].run(&of_hubs);
    let mut leafs = ["l0", "l1"].map(|name| Node::plan(OURS[0], name));
    let remote = dialling(&hubs[0].url(Port::Leaf, "a:p@"), "");
    let of_leafs = config("", &cluster("leafs", &leafs)) + &remote;
    leafs.iter_mut().for_each(|leaf| leaf.run(&of_leafs));
    join(&Hello::clean(""), &leafs[0]).leave();
    // This server has no `leafnodes` block, so its clean members have a queue too.
    let all = ["a", "b"].map(|user| subscribers(&hubs[1], Some(user)));
    for (leaf, hub) in leafs
        .iter()
        .flat_map(|leaf| hubs.iter().map(move |hub| (leaf, hub)))
    {
        assert!(settle_clients(leaf.client(), hub.client_of("b")));
    }
    check_each_once(&leafs[0], all.into_iter().flatten());
}

#[test]
fn the_largest_accepted_message_has_space_for_its_note() {
    let [hub, leaf] = hub_and_leaf(ACCOUNTS, "b", "");
    let mut subscriber = member(&Hello::persistent("p"), &leaf, "sensors/#", 1);
    let _local = member(&Hello::persistent("local"), &hub, "sensors/#", 1);
    assert!(settle_clients(hub.client_of("a"), leaf.client()));

    let mut publisher = hub.client_of("a");
    let is_accepted = |size: &usize| {
        let ack = publisher.request("sensors.a", &["Nmqtt-Pub: 1"], &vec![b'x'; *size]);
        ack.json()["error"].is_null()
    };
    let largest = (0..=(64 << 10) - 30).rev().find(is_accepted);
    assert_eq!(Some(subscriber.take().payload.len()), largest);
}

#[test]
fn a_note_does_not_take_a_message_beyond_the_limit_of_the_link() {
    let accounts = r#"accounts { A {
      users: [{ user: a, password: p }
              { user: narrow, password: p, permissions { publish: ["sensors.>"] } }]
      limits { max_payload: 100 }
    } }"#;
    let hub = Node::hub(OURS[0], accounts).used_by("a");
    let mut subscriber = hub.subscriber(&["sensors.a"]);
    let mut peer = peers::leaf(&hub, "shop", &nodes::user("narrow"));
    let headers = "NATS/1.0\r\nNmqtt-Pub:1\r\n\r\n";
    for (size, has_note) in [(100, false), (85, true)] {
        let length = headers.len();
        let payload = "x".repeat(size - headers.len());
        peer.tell(&format!(
            "HMSG sensors.a {length} {size}\r\n{headers}{payload}\r\n"
        ));
        let message = subscriber.next();
        assert_eq!(message.payload(), payload.as_bytes());
        assert_eq!(message.headers().contains("Nmqtt-Copy"), has_note);
    }
}
