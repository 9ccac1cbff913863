//! A hub gives a message to each server of a leaf cluster, and the cluster serves it once.

use crate::links::nodes::Brand::{self, NatsServer, Trunkline};
use crate::links::nodes::{Node, Port, cluster, each, settle_as, subscribed};
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;
use std::time::Duration;

/// `B` imports from `A`.
const OF_LEAFS: &str = r#"
system_account: SYS
accounts {
  SYS {}
  A {
    users: [{ user: a, password: p }], jetstream: enabled
    exports: [{ service: help }, { service: "$JS.API.>" }]
  }
  B {
    users: [{ user: b, password: p }]
    imports: [
      { service: { account: A, subject: help } }
      { service: { account: A, subject: "$JS.API.>" }, to: "js.>" }
    ]
  }
}
"#;
const OF_HUB: &str =
    "accounts { A { users: [{ user: a, password: p }] }, B { users: [{ user: b, password: p }] } }";

/// Each server of the cluster has a link for each of the `users`, and `more`.
fn start(brand: Brand, users: &[&str], more: &str) -> (Node, [Node; 3]) {
    let hub = Node::hub(brand, OF_HUB);
    let mut leafs = ["l0", "l1", "l2"].map(|name| Node::plan(brand, name));
    let remote = |name: &&str| {
        let url = hub.url(Port::Leaf, &format!("{name}:p@"));
        format!(
            "{{ url: {url:?}, account: {}, first_info_timeout: 20s }}",
            name.to_uppercase()
        )
    };
    let remotes = users.iter().map(remote).collect::<Vec<_>>().join(",");
    let routes = cluster("shop", &leafs);
    let config = format!("{OF_LEAFS}{routes}leafnodes {{ remotes: [{remotes}] }}\n{more}");
    leafs.iter_mut().for_each(|leaf| leaf.run(&config));
    for leaf in &leafs {
        users.iter().for_each(|name| settle_as(name, &hub, leaf));
    }
    (hub, leafs)
}

/// How many messages come, if one does.
fn count(client: &mut ApiClient) -> usize {
    client.next();
    1 + std::iter::from_fn(|| client.next_within(Duration::from_millis(300))).count()
}

#[test]
fn an_imported_service_gets_a_request_once_as_in_nats_server() {
    each(&[Trunkline(2), NatsServer], |brand| {
        let (hub, leafs) = start(brand, &["b"], "");
        let mut services =
            ["help", "help workers"].map(|it| subscribed(leafs[0].client_of("a"), &[it]));
        leafs[1..]
            .iter()
            .for_each(|leaf| settle_as("a", leaf, &leafs[0]));
        hub.client_of("b").raw.publish_and_sync("help answer", b"");
        assert_eq!(services.each_mut().map(count), [1, 1]);
    });
}

/// nats-server passes no response from a hub on to a route.
#[test]
fn the_response_of_a_hub_reaches_each_subscriber_of_its_reply_subject_once() {
    let (hub, leafs) = start(Trunkline(2), &["a", "b"], "");
    let mut service = subscribed(hub.client_of("a"), &["help"]);
    let others = [&leafs[1], &leafs[2], &hub];
    let mut listeners = others.map(|node| subscribed(node.client_of("b"), &["answer"]));
    settle_as("a", &leafs[0], &hub);
    for node in others {
        settle_as("b", &leafs[0], node);
    }
    let mut requester = leafs[0].client_of("b");
    requester.send("help", "answer", &[], b"?");
    let reply = service.next().reply;
    service.send(&reply, "", &[], b"!");
    assert_eq!(listeners.each_mut().map(count), [1, 1, 1]);
}

#[test]
fn jetstream_carries_out_a_request_once() {
    let (hub, leafs) = start(
        Trunkline(1),
        &["a", "b"],
        "jetstream { @store, domain: shop }",
    );
    let mut local = leafs[0].client_of("a");
    eventually("the stream is created", || {
        let config = br#"{"name": "S", "num_replicas": 3, "allow_direct": true}"#;
        let answer = local.request("$JS.API.STREAM.CREATE.S", &[], config);
        let text = String::from_utf8_lossy(&answer.body).into_owned();
        require(answer.status().is_none() && !text.contains("error"), text)
    });
    local.store("S", b"stored");
    leafs.iter().for_each(|leaf| settle_as("a", &hub, leaf));
    for (name, api) in [("a", "$JS.shop.API"), ("b", "js")] {
        let mut client = subscribed(hub.client_of(name), &["answer"]);
        for (call, body) in [
            ("CONSUMER.CREATE.S", r#"{"stream_name": "S", "config": {}}"#),
            ("DIRECT.GET.S", r#"{"seq": 1}"#),
        ] {
            client.send(&format!("{api}.{call}"), "answer", &[], body.as_bytes());
            assert_eq!(count(&mut client), 1, "{api}.{call}");
        }
    }
    assert_eq!(local.state("S")["consumer_count"], 2);
}
