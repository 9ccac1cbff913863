//! Imports, mappings, latency, traces and replies across leaf nodes and gateways.

use crate::links::nodes::Brand::{NatsServer, Trunkline};
use crate::links::nodes::{
    LEAF_PORT, Node, PAIRS, Port, dialling, each, passing, regions, settle_all,
};
use crate::links::nodes::{settle_as, settle_clients, subscribed};
use crate::links::peers::{Dialled, inbound_gateway};
use crate::support::ClosedPort;
use crate::support::jetstream::ApiClient;
use serde_json::Value;

const ACCOUNTS: &str = r#"
accounts {
  SYS { users: [{ user: sys, password: p }] }
  A {
    users: [{ user: a, password: p }]
    imports: [
      { service: { account: B, subject: help }, to: ask }
      { stream: { account: B, subject: "news.>" }, prefix: b }
    ]
    mappings { "old.*": "new.{{wildcard(1)}}" }
  }
  B {
    users: [{ user: b, password: p }]
    exports: [
      { service: help, latency: { sampling: 100, subject: latency } }
      { stream: "news.>" }
    ]
  }
}
system_account: SYS
"#;

/// `user` and `watcher` are clients of the two accounts. `wait` lets subscriptions spread.
fn check_imports(user: ApiClient, service: ApiClient, watcher: Option<ApiClient>, wait: impl Fn()) {
    let mut user = subscribed(user, &["b.news.*", "answer"]);
    let mut service = subscribed(service, &["help"]);
    let watcher = watcher.map(|client| subscribed(client, &["latency"]));
    wait();
    service.send("news.1", "", &[], b"news");
    assert_eq!(user.next().subject, "b.news.1");
    user.send("ask", "answer", &[], b"?");
    let request = service.next();
    assert!(
        request.headers().contains("Nats-Request-Info"),
        "{request:?}"
    );
    service.send(&request.reply, "", &[], b"!");
    assert_eq!(user.next().body, b"!");
    let Some(metric) = watcher.map(|mut client| client.next().json()) else {
        return;
    };
    assert!(
        metric["status"] == 200 && metric["requestor"]["acc"] == "A",
        "{metric}"
    );
}

#[test]
fn leaf_nodes_use_the_imports_and_mappings_of_the_hub() {
    each(&PAIRS, |[hub, leaf]| {
        let hub = Node::hub(hub, ACCOUNTS);
        let [of_a, of_b] = ["a", "b"].map(|name| {
            Node::start(
                leaf,
                name,
                &dialling(&hub.url(Port::Leaf, &format!("{name}:p@")), ""),
            )
        });
        let hub = hub.used_by("a");
        // nats-server measures no service behind a leaf node.
        let watcher = hub.is_trunkline().then(|| hub.client_of("b"));
        check_imports(of_a.client(), of_b.client(), watcher, || {
            assert!(settle_clients(hub.client_of("b"), of_b.client()));
            assert!(settle_clients(of_b.client(), hub.client_of("b")));
            // The leaf node of the exporter hears last of the importer's subscription.
            settle_all(&[&hub, &of_a]);
            assert!(settle_clients(of_b.client(), hub.client_of("b")));
        });
        assert_eq!(passing(&of_a, &["old.1"], &hub, &["new.*"]), ["new.1"]);
    });
}

#[test]
fn imports_and_their_latency_cross_gateways() {
    each(&PAIRS, |brands| {
        let nodes = regions(brands, ACCOUNTS).map(|node| node.used_by("a"));
        for (from, to) in [(&nodes[0], &nodes[1]), (&nodes[1], &nodes[0])] {
            check_imports(
                from.client(),
                to.client_of("b"),
                Some(from.client_of("b")),
                || {
                    for name in ["sys", "a", "b"] {
                        settle_as(name, from, to);
                        settle_as(name, to, from);
                    }
                },
            );
            assert_eq!(
                passing(from, &["old.1"], to, &["new.*", "old.*"]),
                ["new.1"]
            );
        }
    });
}

#[test]
fn the_system_account_reaches_all_clusters() {
    each(&PAIRS, |brands| {
        let nodes = regions(brands, ACCOUNTS).map(|node| node.used_by("sys"));
        for node in &nodes {
            let mut client = node.subscriber(&["answers"]);
            settle_all(&nodes.each_ref());
            client.send("$SYS.REQ.SERVER.PING", "answers", &[], b"");
            let mut names = [0, 1].map(|_| client.next().json()["server"]["cluster"].to_string());
            names.sort();
            assert_eq!(names, ["\"east\"", "\"west\""]);
        }
    });
}

/// `kind` is the number by which events name the link.
fn check_trace(from: &Node, to: &Node, kind: u8) {
    let subject = format!("to.{}", to.name);
    let mut tracer = from.subscriber(&["trace"]);
    let mut subscriber = to.subscriber(&[&subject]);
    settle_all(&[from, to]);
    tracer.send(
        &subject,
        "",
        &["Nats-Trace-Dest: trace", "Nats-Trace-Only: true"],
        b"traced",
    );
    let mut events = [0, 1].map(|_| tracer.next().json());
    events.sort_by_key(|event| event["server"]["name"] != from.name);
    let step = |event: &Value, kind: &str| {
        let mut all = event["events"].as_array().into_iter().flatten();
        all.find(|step| step["type"] == kind)
            .cloned()
            .unwrap_or_default()
    };
    let egress = step(&events[0], "eg");
    let ingress = step(&events[1], "in");
    assert!(
        events[0]["hops"] == 1 && egress["kind"] == kind,
        "{}",
        events[0]
    );
    assert!(
        egress["name"] == to.name
            && egress["hop"] == events[1]["request"]["header"]["Nats-Trace-Hop"][0],
        "{}",
        events[0]
    );
    assert!(
        ingress["kind"] == kind && ingress["name"] == from.name,
        "{}",
        events[1]
    );
    assert_eq!(step(&events[1], "eg")["sub"], subject);
    tracer.send(&subject, "", &[], b"plain");
    assert_eq!(subscriber.next().body, b"plain");
}

#[test]
fn a_trace_follows_its_message_over_a_leaf_node() {
    each(&PAIRS, |[hub, leaf]| {
        let hub = Node::hub(hub, "");
        let leaf = Node::leaf(leaf, "leaf", &hub);
        check_trace(&hub, &leaf, 4);
        check_trace(&leaf, &hub, 4);
    });
}

#[test]
fn a_trace_follows_its_message_over_a_gateway() {
    each(&PAIRS, |brands| {
        let [east, west] = regions(brands, "");
        check_trace(&east, &west, 2);
        check_trace(&west, &east, 2);
    });
}

/// The reply may be faster than the subscription of its inbox, which takes another connection.
#[test]
fn a_reply_finds_an_inbox_that_the_other_cluster_does_not_know_yet() {
    each(&PAIRS, |brands| {
        let nodes = regions(brands, LEAF_PORT);
        let leaf = Node::leaf(brands[1], "leaf", &nodes[0]);
        for (from, to) in [
            (&nodes[0], &nodes[1]),
            (&nodes[1], &nodes[0]),
            (&nodes[1], &leaf),
        ] {
            let subject = format!("help.{}", to.name);
            let mut requester = from.client();
            let mut service = to.subscriber(&[&subject]);
            settle_all(&[from, to]);
            for round in 0..20 {
                let inbox = format!("new.{}.{round}", to.name);
                let lines = format!("SUB {inbox} {round}\r\nPUB {subject} {inbox} 0\r\n\r\n");
                requester.raw.send(lines.as_bytes()).expect("it reads");
                let reply = service.next().reply;
                assert!(reply.ends_with(&inbox), "{reply}");
                service.send(&reply, "", &[], b"!");
                assert_eq!(requester.next().subject, inbox);
            }
        }
    });
}

/// The test is the other cluster, and tells of no inbox.
#[test]
fn replies_are_marked_on_gateways_and_plain_for_clients() {
    each(&[Trunkline(2), NatsServer], |brand| {
        let far = Dialled::open();
        let back = ClosedPort::take();
        let node = Node::start(brand, "near", &far.gateway_block());
        let mut outbound = far.accept_gateway();
        let mut inbound = inbound_gateway(&node, &back);
        // The list of `$G` begins and ends.
        let step = |it| {
            format!(r#"INFO {{"gateway":"far","gateway_cmd":{it},"gateway_cmd_payload":"JEc="}}"#)
        };
        let list = "RS+ $G there\r\nRS+ $G wild.>";
        outbound.tell(&format!("{}\r\n{list}\r\n{}\r\n", step(2), step(3)));
        let mut client = node.subscriber(&["here"]);
        let mut next_message = || {
            let mut lines = std::iter::repeat_with(|| outbound.line());
            lines
                .find(|line| line.starts_with("RMSG $G "))
                .expect("a message")
        };
        client
            .raw
            .send(b"SUB inbox 1\r\nPUB there inbox 0\r\n\r\n")
            .expect("it reads");
        let request = next_message();
        let reply = request.split(' ').nth(3).expect("a reply subject");
        assert!(
            reply.starts_with("_GR_.") && reply.ends_with(".inbox"),
            "{request}"
        );
        inbound.say(&format!("RMSG $G {reply} 0\r\n\r\n"));
        assert_eq!(client.next().subject, "inbox");

        let mark = format!(
            "_GR_.{}.server",
            &trunkline::events::server_hash("far")[..6]
        );
        inbound.say(&format!("RMSG $G here {mark}.theirs 0\r\n\r\n"));
        assert_eq!(client.next().reply, "theirs");
        client.send("theirs", "", &[], b"");
        assert_eq!(next_message(), format!("RMSG $G {mark}.theirs 0"));

        // The wildcard may be of another client, on another server than the requester's.
        inbound.say(&format!("RMSG $G here {mark}.wild.1 0\r\n\r\n"));
        assert_eq!(client.next().reply, "wild.1");
        client.send("wild.1", "", &[], b"");
        assert_eq!(next_message(), format!("RMSG $G {mark}.wild.1 0"));
    });
}

#[test]
fn the_subscriptions_of_leaf_nodes_are_counted() {
    const SYSTEM: &str = "accounts { \"$SYS\" { users: [{ user: sys, password: p }] } }";
    each(&[Trunkline(2), NatsServer], |brand| {
        let hub = Node::hub(brand, SYSTEM);
        let leaf = Node::leaf(Trunkline(1), "leaf", &hub);
        let _subscribers = [&hub, &leaf].map(|node| node.subscriber(&["orders.*", "other"]));
        settle_all(&[&hub, &leaf]);
        let mut system = subscribed(hub.client_of("sys"), &["answer"]);
        let body = br#"{"acc": "$G", "subject": "orders.1"}"#;
        system.send("$SYS.REQ.ACCOUNT.NSUBS", "answer", &[], body);
        assert_eq!(system.next().payload(), b"2");
    });
}

#[test]
fn the_imports_of_a_hub_join_two_accounts_of_one_leaf_node_as_in_nats_server() {
    each(&PAIRS, |[hub, leaf]| {
        let hub = Node::hub(hub, ACCOUNTS);
        let [a, b] = ["a:p@", "b:p@"].map(|login| hub.url(Port::Leaf, login));
        let config = format!(
            "accounts {{ A {{ users: [{{ user: a, password: p }}] }}
               B {{ users: [{{ user: b, password: p }}] }} }}
             leafnodes {{ remotes: [{{ url: {a:?}, account: A }}, {{ url: {b:?}, account: B }}] }}"
        );
        let leaf = Node::start(leaf, "leaf", &config);
        check_imports(leaf.client_of("a"), leaf.client_of("b"), None, || {
            for name in ["a", "b"] {
                settle_as(name, &hub, &leaf);
                settle_as(name, &leaf, &hub);
            }
        });
    });
}
