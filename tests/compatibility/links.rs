//! The answers and log lines of servers about their listeners, links and options.

use crate::links::nodes::Brand::{self, NatsServer, Trunkline};
use crate::links::nodes::{
    LEAF_PORT, Node, Port, SYSTEM, certificates, cluster, dialling, each, gateway, settle,
    settle_all, settle_as,
};
use crate::support::cluster::{eventually, require};
use crate::support::{Launch, RawClient, http};
use serde_json::Value;
use std::collections::BTreeSet;

const BOTH: [Brand; 2] = [Trunkline(2), NatsServer];

#[test]
fn a_hub_without_jetstream_for_an_account_asks_the_leaf_node_of_its_domain() {
    each(&BOTH, |brand| {
        let config = |own: &str| {
            format!(
                "jetstream {{ @store, domain: D }}\naccounts {{ A {{ {own} users: [{{ user: a, password: p }}] }} }}\n"
            )
        };
        let hub = Node::hub(brand, &(config("") + "default_js_domain { A: D }"));
        let remote = dialling(&hub.url(Port::Leaf, "a:p@"), "account: A");
        let leaf = Node::start(brand, "leaf", &(config("jetstream: enabled,") + &remote));
        settle_as("a", &hub, &leaf);
        settle_as("a", &leaf, &hub);
        hub.client_of("a").add_stream("S", r#""subjects":["s"]"#);
        assert_eq!(leaf.page("/jsz")["streams"], 1);
    });
}

#[test]
fn routes_between_servers_that_list_each_other_are_configured() {
    let mut nodes = ["a", "b", "c"].map(|name| Node::plan(Trunkline(1), name));
    let config = cluster("C", &nodes);
    nodes.iter_mut().for_each(|it| it.run(&config));
    for node in &nodes {
        eventually("all routes are configured", || {
            let page = node.page("/routez");
            let routes = page["routes"].as_array().expect("routes");
            let is_it = |it: &Value| it["did_solicit"] == true && it["is_configured"] == true;
            require(routes.len() == 8 && routes.iter().all(is_it), &page).map(drop)
        });
    }
}

#[test]
fn a_client_does_not_discover_its_own_server_by_another_name() {
    let seed = Node::start(Trunkline(1), "seed", &cluster("C", &[]));
    let config = format!(
        "cluster {{ name: C, listen: \"127.0.0.1:-1\", routes: [{:?}] }}",
        seed.url(Port::Route, "")
    );
    let launch = Launch::trunkline(1).listen("listen: \"localhost:-1\"");
    let server = launch.config_line(&config).start().expect("it starts");
    let own = format!("localhost:{}", server.address().port());
    eventually("it tells the name that it listens on", || {
        let mut raw = RawClient::connect(seed.server().address()).expect("a connection");
        let line = String::from_utf8(raw.line().expect("INFO")).expect("text");
        require(line.contains(&own), line)
    });
}

#[test]
fn a_port_with_tls_says_what_it_wants() {
    each(&BOTH, |brand| {
        let certificates = certificates();
        let tls = certificates.block("");
        let config = format!("{tls}\nallow_non_tls: true\nwebsocket {{ @websocket, {tls} }}");
        let node = Node::start(brand, "one", &config);
        node.await_log("TLS available for client connections");
        let reply = http::get(node.address(Port::Websocket), "/").expect("an answer");
        assert_eq!(reply.status, 400);
    });
}

#[test]
fn warnings_follow_the_options_and_the_peers() {
    let east = Node::start(
        Trunkline(1),
        "a",
        &(cluster("C", &[]) + &gateway("C", &[], "")),
    );
    let routes = cluster("C", std::slice::from_ref(&east));
    let mut plain = Node::start(Trunkline(1), "b", &routes);
    for node in [&east, &plain] {
        node.await_log(r#"Server "a" has a gateway block, and "b" of the same cluster has none"#);
    }
    for _ in 0..2 {
        plain.reload(&format!(
            "{routes}authorization {{ user: u, password: plain }}"
        ));
    }
    assert_eq!(plain.log().matches("Plaintext passwords").count(), 1);
    assert_eq!(plain.log().matches("gateway block").count(), 1);
}

#[test]
fn each_hop_of_a_trace_has_its_own_name() {
    let brand = Trunkline(1);
    let mut pair = ["a", "b"].map(|name| Node::plan(brand, name));
    let config = cluster("east", &pair) + &gateway("east", &[], "") + LEAF_PORT;
    pair.iter_mut().for_each(|it| it.run(&config));
    let west = Node::start(
        brand,
        "w",
        &(gateway("west", &[("east", &pair[0])], "") + SYSTEM),
    );
    let leaves: Vec<_> = (0..6)
        .map(|it| Node::leaf(brand, &format!("l{it}"), &pair[it % 2]))
        .collect();
    let others: Vec<_> = leaves.iter().chain([&pair[1], &west]).collect();
    let mut tracer = pair[0].subscriber(&["trace"]);
    let _subscribers: Vec<_> = others.iter().map(|it| it.subscriber(&["s"])).collect();
    settle_all(&[&pair[0], &pair[1]]);
    for other in &others {
        settle(&pair[0], other);
        settle(other, &pair[0]);
    }
    tracer.send("s", "", &["Nats-Trace-Dest: trace"], b"");
    let mut sent = BTreeSet::new();
    let mut received = BTreeSet::new();
    for _ in 0..=others.len() {
        let event = tracer.next().json();
        let steps = event["events"].as_array().expect("steps").iter();
        sent.extend(steps.filter_map(|it| it["hop"].as_str().map(str::to_owned)));
        received.extend(
            event["request"]["header"]["Nats-Trace-Hop"][0]
                .as_str()
                .map(str::to_owned),
        );
    }
    assert_eq!((sent.len(), &sent), (others.len(), &received));
}
