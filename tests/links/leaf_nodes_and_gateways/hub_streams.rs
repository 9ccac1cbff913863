//! A leaf node reaches the JetStream of its hub without naming a domain, or through an import.

use crate::links::nodes::Brand::Trunkline;
use crate::links::nodes::subscribed;
use crate::links::nodes::{
    Node, PAIRS, Port, dialling, each, settle_all, settle_as, settle_clients,
};
use crate::support::Launch;
use crate::support::cluster::{Cluster, eventually, require};
use std::time::Duration;

const ACCOUNTS: &str = r#"
system_account: SYS
accounts {
  SYS { users: [{ user: sys, password: p }] }
  A {
    users: [{ user: a, password: p }], jetstream: enabled
    exports: [{ service: "$JS.API.CONSUMER.MSG.NEXT.S.C", response_type: stream }]
  }
  B {
    users: [{ user: b, password: p }]
    imports: [{ service: { account: A, subject: "$JS.API.CONSUMER.MSG.NEXT.S.C" } }]
  }
}
"#;
const JETSTREAM: &str = "jetstream { @store, domain: hub }\n";

/// With links for the system account and for `A`.
fn sharing_system_account(hub: &Node, jetstream: &str) -> Node {
    let [sys, a] = ["sys:p@", "a:p@"].map(|login| hub.url(Port::Leaf, login));
    let remotes = format!("{{ url: {sys:?}, account: SYS }}, {{ url: {a:?}, account: A }}");
    let config = format!("{ACCOUNTS}{jetstream}\nleafnodes {{ remotes: [{remotes}] }}");
    let leaf = Node::start(Trunkline(1), "leaf", &config).used_by("a");
    settle_as("sys", &leaf, hub);
    leaf
}

#[test]
fn a_leaf_node_with_the_system_account_and_domain_uses_trunkline_or_nats_server() {
    each(&PAIRS[1..], |[hub, _]| {
        let hub = Node::hub(hub, &format!("{ACCOUNTS}{JETSTREAM}")).used_by("a");
        let leaf = sharing_system_account(&hub, "jetstream { enabled: false, domain: hub }");
        settle_all(&[&hub, &leaf]);
        let mut client = leaf.client();
        assert_eq!(client.must("INFO", "")["domain"], "hub");
        client.add_stream("S", r#""subjects":["s"]"#);
        settle_all(&[&hub, &leaf]);
        assert_eq!(client.store("s", b"")["seq"], 1);
        assert_eq!(hub.client().state("S")["messages"], 1);
        assert!(!hub.log().contains("JetStream is not extended"));
    });
}

#[test]
fn a_leaf_node_with_an_empty_store_gives_way_to_the_hub() {
    let hub = Node::hub(Trunkline(1), &format!("{ACCOUNTS}{JETSTREAM}")).used_by("a");
    hub.client().add_stream("S", r#""subjects":["S"]"#);
    let leaf = sharing_system_account(&hub, JETSTREAM);
    leaf.await_log("Reloaded server configuration");
    eventually("the hub answers", || {
        let answer = leaf
            .client()
            .try_request("$JS.API.INFO", Duration::from_secs(5))?;
        require(answer.status().is_none(), answer.headers())
    });
    settle_all(&[&hub, &leaf]);
    let mut client = leaf.client();
    client.add_stream("S", r#""subjects":["S"]"#);
    assert_eq!(client.store("S", b"")["seq"], 1);
    assert_eq!(client.state("S"), hub.client().state("S"));
    assert_eq!(leaf.page("/jsz")["disabled"], true);
}

#[test]
fn a_leaf_node_with_streams_keeps_them_and_has_an_alert() {
    let config = format!("{ACCOUNTS}{JETSTREAM}");
    let hub = Node::hub(Trunkline(1), &config);
    let mut leaf = Node::start(Trunkline(1), "leaf", &config).used_by("a");
    leaf.client().add_stream("OWN", r#""subjects":["own"]"#);
    leaf.kill();
    leaf.run(&(config + &dialling(&hub.url(Port::Leaf, "sys:p@"), "account: SYS")));
    eventually("the trouble is shown", || {
        let page = crate::support::http::get(leaf.server().monitor(), "/metrics").expect("a page");
        require(page.text().contains("shared_domain"), "")
    });
    assert_eq!(leaf.client().state("OWN")["messages"], 0);
}

#[test]
fn the_system_user_of_a_hub_reaches_the_catalog_of_a_leaf_cluster_by_its_domain() {
    let hub = Node::hub(Trunkline(1), ACCOUNTS);
    let remote = dialling(&hub.url(Port::Leaf, "sys:p@"), r#"account: "$SYS""#);
    let cluster = Cluster::start_with(Launch::trunkline(1), 3, |_, member| {
        member.lines = remote.clone();
        member.jetstream = Some("domain: E".to_owned());
    });
    let before = cluster.catalog_leader();
    let mut system = hub.client_of("sys");
    eventually("the catalog has another leader", || {
        let answer =
            system.try_request("$JS.E.API.META.LEADER.STEPDOWN", Duration::from_secs(5))?;
        require(
            answer.status().is_none() && answer.json()["success"] == true,
            answer.headers(),
        )?;
        require(cluster.catalog_leader() != before, "the same")
    });
}

#[test]
fn a_message_that_is_only_traced_passes_no_mapping_of_the_hub() {
    each(&PAIRS, |[hub, leaf]| {
        let hub = Node::hub(hub, "mappings { order: mapped }");
        let leaf = Node::leaf(leaf, "leaf", &hub);
        let mut subscriber = hub.subscriber(&["mapped"]);
        let mut client = leaf.subscriber(&["trace"]);
        settle_all(&[&hub, &leaf]);
        client.send(
            "order",
            "",
            &["Nats-Trace-Dest: trace", "Nats-Trace-Only: true"],
            b"traced",
        );
        client.send("order", "", &[], b"real");
        assert_eq!(subscriber.next().payload(), b"real");
        let events = [client.next().json(), client.next().json()];
        assert!(
            events.iter().any(|it| it["events"][1]["to"] == "mapped"),
            "{events:?}"
        );
    });
}

#[test]
fn a_literal_stream_import_may_have_a_wildcard_as_its_name() {
    let config = r#"accounts {
        A { users: [{ user: a, password: p }], exports: [{ stream: "out.>" }] }
        B { users: [{ user: b, password: p }], imports: [{ stream: { account: A, subject: out.one }, to: "in.*" }] }
    }"#;
    let node = Node::start(Trunkline(1), "one", config);
    let mut subscriber = subscribed(node.client_of("b"), &["in.*"]);
    let mut publisher = node.client_of("a");
    publisher.send("out.one", "", &[], b"");
    assert_eq!(subscriber.next().subject, "in.one");
}

#[test]
fn an_account_that_imports_pulls_asks_by_the_domain_as_in_nats_server() {
    each(&PAIRS, |[hub, leaf]| {
        let hub = Node::hub(hub, &format!("{ACCOUNTS}{JETSTREAM}"));
        let mut owner = hub.client_of("a");
        owner.add_stream("S", r#""subjects":["s"]"#);
        owner.add_consumer("S", "C", r#""ack_policy":"explicit""#);
        owner.store("s", b"stored");
        let leaf = Node::start(leaf, "leaf", &dialling(&hub.url(Port::Leaf, "b:p@"), ""));
        let mut client = subscribed(leaf.client(), &["pulled"]);
        assert!(settle_clients(leaf.client(), hub.client_of("b")));
        client.send("$JS.hub.API.CONSUMER.MSG.NEXT.S.C", "pulled", &[], b"1");
        assert_eq!(client.next().payload(), b"stored");
    });
}
