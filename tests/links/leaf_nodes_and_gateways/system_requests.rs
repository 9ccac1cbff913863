//! A leaf node without JetStream sends requests to its hub through the system account.

use crate::links::nodes::Brand::{NatsServer, Trunkline};
use crate::links::nodes::{Brand, Node, PAIRS, Port, cluster, each, settle_as, settle_clients};
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;
use std::time::Duration;

const HUB: &str = r#"
system_account: SYS
accounts {
  SYS { users: [{ user: sys, password: p }] }
  A { users: [{ user: a, password: p }], jetstream: enabled }
  B { users: [{ user: b, password: p }], jetstream: enabled }
  C { users: [{ user: c, password: p }] }
}
"#;
/// `B` is bound to the hub's `A`.
const LEAF: &str = r#"
system_account: SYS
accounts {
  SYS { users: [{ user: sys, password: p }] }
  B { users: [{ user: a, password: p }], jetstream: enabled }
  C { users: [{ user: c, password: p }], jetstream: enabled }
}
"#;
const HINT: &str = "jetstream { enabled: false, extension_hint: will_extend }";
const OF_B: &str = r#"Nats-Request-Info: {"acc":"B"}"#;

fn hub(brand: Brand, domain: &str) -> Node {
    Node::hub(
        brand,
        &format!("{HUB}jetstream {{ @store, domain: {domain:?} }}"),
    )
}

/// Its system account logs in to the hub as the user `system`.
fn leaf(brand: Brand, hub: &Node, system: &str, jetstream: &str) -> Node {
    let remotes = [(system, "SYS"), ("a", "B")].map(|(user, account)| {
        let url = hub.url(Port::Leaf, &format!("{user}:p@"));
        format!("{{ url: {url:?}, account: {account}, first_info_timeout: 20s }}")
    });
    let remotes = remotes.join(",");
    let config = format!("{LEAF}{jetstream}\nleafnodes {{ remotes: [{remotes}] }}");
    let leaf = Node::start(brand, "leaf", &config).used_by("a");
    assert!(settle_clients(leaf.client_of("sys"), hub.client_of(system)));
    settle_as("a", &leaf, hub);
    leaf
}

fn streams(mut client: ApiClient) -> u64 {
    let info = client.must("INFO", "");
    info["streams"].as_u64().expect("a count")
}

/// Creates a stream and a consumer from the leaf node, and finds them in the right account.
fn check_is_served(hub: &Node, leaf: &Node) {
    let mut client = leaf.client();
    let config = br#"{"name":"S","subjects":["s"]}"#;
    // A client cannot choose the account.
    let created = client.request("$JS.API.STREAM.CREATE.S", &[OF_B], config);
    assert_eq!(created.status(), None);
    assert_eq!(created.json()["config"]["name"], "S");
    client.add_consumer("S", "C", r#""ack_policy":"explicit""#);
    settle_as("a", leaf, hub);
    assert_eq!(client.store("s", b"")["seq"], 1);
    assert_eq!(client.consumer("S", "C")["name"], "C");
    assert_eq!(client.api("STREAM.INFO.T", "")["error"]["code"], 404);
    assert_eq!(streams(hub.client_of("a")), 1);
    assert_eq!(streams(hub.client_of("b")), 0);
    let rejected = leaf.client_of("c").api("INFO", "");
    assert_eq!(rejected["error"]["err_code"], 10039);
}

#[test]
fn a_leaf_node_of_nats_server_with_the_domain_of_its_hub_is_served() {
    let hub = hub(Trunkline(2), "hub");
    let jetstream = "jetstream { enabled: false, domain: hub }";
    check_is_served(&hub, &leaf(NatsServer, &hub, "sys", jetstream));
}

#[test]
fn without_domains_a_hint_is_enough_for_trunkline_and_nats_server() {
    each(&PAIRS, |[upper, lower]| {
        let hub = hub(upper, "");
        check_is_served(&hub, &leaf(lower, &hub, "sys", HINT));
    });
}

#[test]
fn a_cluster_serves_a_leaf_node_of_trunkline_or_nats_server() {
    let mut hubs = ["h0", "h1"].map(|name| Node::plan(Trunkline(1), name));
    let config = cluster("hub", &hubs) + HUB + "jetstream { @store }, leafnodes { @leaf }";
    hubs.iter_mut().for_each(|hub| hub.run(&config));
    for hub in &hubs {
        eventually("the cluster has a leader", || {
            let health = hub.page("/healthz");
            require(health["status"] == "ok", health)
        });
    }
    for (brand, hub, name) in [(NatsServer, &hubs[0], "S"), (Trunkline(1), &hubs[1], "T")] {
        let leaf = leaf(brand, hub, "sys", HINT);
        let mut client = leaf.client();
        client.add_stream(name, r#""num_replicas":2"#);
        client.add_consumer(name, "C", r#""ack_policy":"explicit""#);
        assert_eq!(client.state(name)["consumer_count"], 1);
    }
    assert_eq!(streams(hubs[0].client_of("a")), 2);
}

#[test]
fn other_leaf_nodes_of_trunkline_and_nats_server_have_no_responder() {
    each(&[Trunkline(1), NatsServer], |brand| {
        let plain = hub(Trunkline(1), "");
        let named = hub(Trunkline(1), "hub");
        // No hint, another domain, and a link that the hub binds to an ordinary account.
        for (hub, system, hint) in [
            (&plain, "sys", ""),
            (&named, "sys", HINT),
            (&plain, "c", HINT),
        ] {
            let leaf = leaf(brand, hub, system, hint);
            let answer = leaf.client().request("$JS.API.INFO", &[], b"");
            assert_eq!(answer.status(), Some(503));
        }
    });
}

#[test]
fn a_header_that_nats_server_leaves_in_a_request_names_no_account() {
    let hub = hub(Trunkline(1), "");
    let leaf = leaf(NatsServer, &hub, "sys", HINT);
    let mut client = leaf.client();
    let behind_bare_line_feed = format!("Color: red\n{OF_B}");
    for headers in [&[OF_B, OF_B][..], &[&behind_bare_line_feed]] {
        client.send(
            "$JS.API.STREAM.CREATE.S",
            "unheard",
            headers,
            br#"{"name":"S"}"#,
        );
    }
    client.add_stream("LAST", r#""subjects":["s"]"#);
    assert_eq!(streams(hub.client_of("b")), 0);
}

#[test]
fn a_client_of_the_hub_names_no_account() {
    let hub = hub(Trunkline(1), "");
    for user in ["a", "c", "sys"] {
        let mut client = hub.client_of(user);
        client.request("$JS.API.STREAM.CREATE.S", &[OF_B], br#"{"name":"S"}"#);
    }
    assert_eq!(streams(hub.client_of("b")), 0);
}

#[test]
fn a_leaf_node_of_nats_server_with_jetstream_keeps_its_streams() {
    let hub = hub(Trunkline(1), "");
    let leaf = leaf(NatsServer, &hub, "sys", "jetstream { @store }");
    let mut client = leaf.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    assert!(settle_clients(leaf.client_of("sys"), hub.client_of("sys")));
    assert!(client.next_within(Duration::from_millis(100)).is_none());
    assert_eq!(streams(hub.client_of("a")), 0);
}

#[test]
fn a_system_user_of_a_leaf_node_names_no_account() {
    let hub = hub(Trunkline(1), "");
    let leaf = leaf(Trunkline(2), &hub, "sys", HINT);
    let mut client = leaf.client_of("sys");
    let of_a = r#"Nats-Request-Info: {"acc":"A"}"#;
    client.send(
        "$JS.API.STREAM.CREATE.S",
        "unheard",
        &[of_a],
        br#"{"name":"S"}"#,
    );
    assert!(settle_clients(client, hub.client_of("sys")));
    leaf.client().add_stream("LAST", r#""subjects":["s"]"#);
    assert_eq!(streams(hub.client_of("a")), 1);
}
