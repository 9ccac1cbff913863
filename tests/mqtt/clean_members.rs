//! Clean members of a shared subscription get each message that a leaf node link brings, once.

use super::device::{Hello, QOS_1};
use super::servers::join;
use super::shared::{COUNT, assert_each_once, member, payloads, publish};
use super::shared_over_leaf::with_domain;
use super::{OURS, config};
use crate::links::nodes::{Node, Port, cluster, dialling, settle, settle_clients};

pub(super) const ACCOUNTS: &str = r#"
accounts {
  A {
    jetstream: true
    users: [
      { user: a, password: p }
      { user: narrow, password: p, permissions {
        publish: ["sensors.>", "settle.>"], subscribe: ["sensors.>", "settle.>"] } }
    ]
    exports: [{ stream: "sensors.>" }, { stream: "settle.>" }]
  }
  B {
    jetstream: true
    users: [{ user: b, password: p }]
    imports: [
      { stream: { account: A, subject: "sensors.>" } }
      { stream: { account: A, subject: "settle.>" } }
    ]
  }
}
"#;

/// Publishes on `from` for two groups on `to`. `wait` lets their subscriptions spread.
fn check_groups(from: &Node, to: &Node, hello: &Hello, wait: impl Fn()) {
    let plain = member(hello, to, "$share/g/sensors/#", 1);
    // Its first filter has a queue, so the session store has its session.
    let kept = hello.at(to).subscribed("other", 1);
    let mut members = [plain, kept.subscribed("$share/h/sensors/#", 1)];
    wait();
    publish(from, QOS_1, "sensors/a");
    for own in payloads(&mut members, 2 * COUNT) {
        assert_each_once(&[own]);
    }
}

/// The leaf node logs in as the user `link`, and the members on the hub as `user`.
fn check_without_copies(link: &str, user: &str) {
    let hub = Node::hub(OURS[0], &(with_domain("hub", "64KB") + ACCOUNTS));
    let remote = dialling(&hub.url(Port::Leaf, &format!("{link}:p@")), "");
    let leaf = Node::start(OURS[0], "leaf", &(with_domain("leaf", "64KB") + &remote));
    check_groups(&leaf, &hub, &Hello::clean("").login(user, "p"), || {
        assert!(settle_clients(leaf.client(), hub.client_of(user)));
    });
}

#[test]
fn they_get_what_their_account_imports_from_a_leaf_node() {
    check_without_copies("a", "b");
}

#[test]
fn they_need_no_permission_of_the_link_for_copies() {
    check_without_copies("narrow", "a");
}

#[test]
fn they_get_a_message_once_between_clusters_without_domains() {
    let mut hubs = ["h0", "h1"].map(|name| Node::plan(OURS[0], name));
    let of_hubs = config("", &cluster("hubs", &hubs)) + "leafnodes { @leaf }";
    hubs.iter_mut().for_each(|hub| hub.run(&of_hubs));
    let mut leafs = ["l0", "l1"].map(|name| Node::plan(OURS[0], name));
    let remote = dialling(&hubs[0].url(Port::Leaf, ""), "");
    let of_leafs = config("", &cluster("leafs", &leafs)) + &remote;
    leafs.iter_mut().for_each(|leaf| leaf.run(&of_leafs));
    let hello = Hello::clean("");
    for node in [&hubs[0], &leafs[0]] {
        join(&hello, node).leave();
    }
    check_groups(&leafs[0], &hubs[0], &hello, || {
        leafs.iter().for_each(|leaf| settle(leaf, &hubs[0]));
    });
}
