//! Users with grants do their work without API subjects, and find every other door closed.

use crate::links::nodes::Brand::{NatsServer, Trunkline};
use crate::links::nodes::{Node, Port, cluster, dialling, each, settle_as, subscribed};
use crate::mqtt::device::{Hello, QOS_1};
use crate::support::Message;
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;
use serde_json::{Value, json};
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(20);
const NOT_GRANTED: u64 = 19001;

/// `more` is in the account, and `worker` are the grants of that user.
fn accounts(more: &str, worker: &str) -> String {
    format!(
        r#"authorization {{ timeout: 60 }}
        accounts {{ A {{
          {more}
          default_permissions {{
            buckets {{ state: {{ read: "{{{{name}}}}.>", write: "{{{{name}}}}.>" }} }}
          }}
          users: [
            {{ user: admin, password: p, permissions {{ publish: ">" }} }}
            {{ user: shop, password: p, permissions {{ streams {{ ORDERS: write }} }} }}
            {{ user: worker, password: p, permissions {{ streams {{ {worker} }} }} }}
            {{ user: other, password: p, permissions {{ streams {{ ORDERS: consume }} }} }}
            {{ user: ann, password: p }}
            {{ user: boss, password: p, permissions {{ publish: ">", streams {{ ORDERS: manage }} }} }}
          ]
        }} }}
        "#
    )
}

fn config(worker: &str) -> String {
    let parts = "jetstream { @store }\nmqtt { @mqtt, js_api_timeout: 60s }\n";
    accounts("jetstream: enabled", worker) + parts
}

fn fill(node: &Node, replicas: u32) -> ApiClient {
    let mut admin = node.client_of("admin");
    for (name, subject) in [
        ("ORDERS", "orders.>"),
        ("PAY", "pay.>"),
        ("KV_state", "$KV.state.>"),
    ] {
        let config = json!({
            "name": name, "subjects": [subject], "num_replicas": replicas,
            "allow_direct": true, "allow_rollup_hdrs": true,
        });
        eventually("the stream is created", || {
            let answer = admin.api(&format!("STREAM.CREATE.{name}"), &config.to_string());
            require(answer["error"].is_null(), answer)
        });
    }
    for subject in ["pay.1", "$KV.state.bob.pin", "$KV.state.ann.pin"] {
        eventually("the stream has a leader", || {
            let answer = admin.request(subject, &[], b"secret");
            require(answer.status().is_none(), subject)
        });
    }
    admin
}

#[track_caller]
pub(super) fn assert_rejected(answer: &Value) {
    assert_eq!(answer["error"]["err_code"], NOT_GRANTED, "{answer}");
}

/// Publishes a message that must be refused. Returns the answer.
#[track_caller]
pub(super) fn rejected_publish(client: &mut ApiClient, subject: &str, headers: &[&str]) -> Message {
    let port = client.raw.local_address().expect("an address").port();
    client.send(subject, &format!("_INBOX.{port}.refused"), headers, b"x");
    // With `default_js_domain`, the line has the subject with that domain.
    let line = client.raw.line().expect("an error");
    let line = String::from_utf8_lossy(&line).replace("$JS.hub.API.$KV", "$KV");
    let line = line.replace("$JS.hub.", "$JS.");
    assert_eq!(
        line.trim_end(),
        format!("-ERR 'Permissions Violation for Publish to {subject:?}'")
    );
    client.next()
}

#[track_caller]
fn assert_pull_is_rejected(client: &mut ApiClient) {
    let answer = rejected_publish(client, "$JS.API.CONSUMER.MSG.NEXT.ORDERS.own", &[]);
    assert_eq!(answer.status(), Some(400));
    assert!(answer.headers().contains("permissions violation"));
}

/// What the users do on `node`, wherever the streams are.
fn work_and_doors(node: &Node, admin: &mut ApiClient) {
    let [mut shop, mut worker, mut other, mut ann] =
        ["shop", "worker", "other", "ann"].map(|name| node.client_of(name));
    for number in 1..=3 {
        assert_eq!(shop.store(&format!("orders.{number}"), b"x")["seq"], number);
    }
    assert_rejected(&rejected_publish(&mut shop, "pay.2", &[]).json());
    assert_rejected(&rejected_publish(&mut shop, "orders.4", &["Nats-Rollup: all"]).json());
    assert_rejected(&shop.try_consumer("ORDERS", "c", r#""ack_policy":"explicit""#));

    let made = worker.add_consumer("ORDERS", "own", r#""ack_policy":"explicit""#);
    assert_eq!(made["config"]["metadata"]["trunkline.owner"], "worker");
    let messages = worker.fetch("ORDERS", "own", 2, WITHIN);
    worker.ack(&messages[0], "+ACK");
    assert_eq!(
        rejected_publish(&mut other, &messages[1].reply, &[]).status(),
        Some(503)
    );
    assert_eq!(admin.consumer("ORDERS", "own")["num_ack_pending"], 1);
    assert_pull_is_rejected(&mut other);
    assert_rejected(&other.api("CONSUMER.DELETE.ORDERS.own", ""));
    assert_rejected(&other.try_consumer("ORDERS", "own", r#""ack_policy":"explicit""#));
    let mut boss = node.client_of("boss");
    let updated = boss.add_consumer(
        "ORDERS",
        "own",
        r#""ack_policy":"explicit","max_deliver":9"#,
    );
    assert_eq!(updated["config"]["metadata"]["trunkline.owner"], "worker");
    assert_rejected(&rejected_publish(&mut boss, "$SYS.REQ.ACCOUNT.PING.CONNZ", &[]).json());
    for request in [
        "STREAM.INFO.PAY",
        "STREAM.MSG.GET.ORDERS",
        "STREAM.PURGE.ORDERS",
    ] {
        assert_rejected(&worker.api(request, r#"{"seq":1}"#));
    }

    admin.add_consumer("ORDERS", "shared", r#""ack_policy":"explicit""#);
    other.add_consumer("ORDERS", "shared", r#""ack_policy":"explicit""#);
    assert_eq!(other.fetch("ORDERS", "shared", 3, WITHIN).len(), 3);
    assert_rejected(&other.api("CONSUMER.DELETE.ORDERS.shared", ""));
    assert_eq!(
        other.must("CONSUMER.NAMES.ORDERS", "")["consumers"],
        json!(["shared"])
    );
    assert_eq!(other.must("STREAM.NAMES", "")["streams"], json!(["ORDERS"]));
    assert_eq!(ann.must("STREAM.LIST", "")["total"], 1);

    assert!(ann.store("$KV.state.ann.mode", b"on")["seq"].is_u64());
    assert_rejected(&rejected_publish(&mut ann, "$KV.state.bob.pin", &[]).json());
    let mut get = |key: &str| {
        ann.request(
            &format!("$JS.API.DIRECT.GET.KV_state.$KV.state.{key}"),
            &[],
            b"",
        )
    };
    assert_eq!(get("ann.pin").payload(), b"secret");
    assert_eq!(get("bob.pin").status(), Some(403));
    for request in [r#"{"seq":1}"#, r#"{"last_by_subj":"$KV.state.*.pin"}"#] {
        assert_rejected(&ann.api("STREAM.MSG.GET.KV_state", request));
    }
    for pattern in [">", "_INBOX.>", "$KV.state.>", "$JS.EVENT.>"] {
        ann.listen(pattern);
        let line = format!("-ERR 'Permissions Violation for Subscription to {pattern:?}'");
        ann.raw.expect_line(&line);
    }
}

#[test]
fn grants_hold_on_one_server() {
    each(&[Trunkline(1), Trunkline(2)], |brand| {
        let node = Node::start(brand, "one", &config("ORDERS: consume"));
        work_and_doors(&node, &mut fill(&node, 1));
    });
}

#[test]
fn grants_hold_on_a_server_of_a_cluster_without_the_stream() {
    let mut nodes = ["a", "b", "c"].map(|name| Node::plan(Trunkline(2), name));
    let users = accounts("jetstream: enabled", "ORDERS: consume");
    let config = format!("{users}jetstream {{ @store }}\n{}", cluster("c", &nodes));
    nodes.iter_mut().for_each(|node| node.run(&config));
    for node in &nodes {
        eventually("the cluster is up", || {
            let health = node.page("/healthz");
            require(health["status"] == "ok", health)
        });
    }
    let mut admin = fill(&nodes[0], 1);
    let leader = admin.must("STREAM.INFO.ORDERS", "")["cluster"]["leader"].take();
    let far = nodes
        .iter()
        .find(|node| leader != node.name.as_str())
        .expect("there are three");
    nodes
        .iter()
        .filter(|node| node.name != far.name)
        .for_each(|node| settle_as("admin", far, node));
    work_and_doors(far, &mut admin);
}

#[test]
fn grants_hold_on_a_leaf_node_of_trunkline_or_nats_server() {
    each(&[Trunkline(2), NatsServer], |brand| {
        let users = "accounts { A { jetstream: enabled, users: [{ user: admin, password: p }] } }";
        let hub = Node::hub(
            brand,
            &format!("{users}\njetstream {{ @store, domain: hub }}"),
        );
        let remote = dialling(&hub.url(Port::Leaf, "admin:p@"), "account: A");
        let config = accounts("", "ORDERS: consume") + &remote + "default_js_domain { A: hub }";
        let leaf = Node::start(Trunkline(2), "leaf", &config);
        let mut admin = fill(&hub, 1);
        settle_as("admin", &leaf, &hub);
        work_and_doors(&leaf, &mut admin);
    });
}

#[test]
fn a_reload_stops_what_is_under_way() {
    let mut node = Node::start(Trunkline(2), "one", &config("ORDERS: [read, consume]"));
    let mut admin = fill(&node, 1);
    let mut worker = subscribed(node.client_of("worker"), &["_INBOX.pushed"]);
    let push = r#"{"stream_name":"ORDERS","config":{"deliver_subject":"_INBOX.pushed"}}"#;
    worker.must("CONSUMER.CREATE.ORDERS", push);
    worker.add_consumer("ORDERS", "own", r#""ack_policy":"explicit""#);
    worker.pull("ORDERS", "own", "100");
    admin.store("orders.open", b"");
    assert_eq!(
        [worker.next().subject, worker.next().subject],
        ["orders.open"; 2]
    );

    node.reload(&config(
        r#"ORDERS: { read: "orders.open", consume: "orders.open" }"#,
    ));
    admin.store("orders.closed", b"");
    admin.store("orders.open", b"");
    assert_eq!(
        [worker.next().subject, worker.next().subject],
        ["orders.open"; 2]
    );
    assert_pull_is_rejected(&mut worker);
}

#[test]
fn the_first_grants_can_come_with_a_reload() {
    let with = |permissions: &str| {
        format!(
            "jetstream {{ @store }}\nauthorization {{ timeout: 60, users: [
               {{ user: admin, password: p }}, {{ user: shop, password: p {permissions} }} ] }}"
        )
    };
    let mut node = Node::start(Trunkline(2), "one", &with(""));
    fill(&node, 1);
    let mut shop = node.client_of("shop");
    node.reload(&with(", permissions { streams { ORDERS: write } }"));
    assert_rejected(&rejected_publish(&mut shop, "pay.2", &[]).json());
    assert_eq!(shop.store("orders.1", b"")["seq"], 1);
}

#[test]
fn messages_keep_their_order_while_jetstream_is_asked() {
    let node = Node::start(Trunkline(2), "one", &config("ORDERS: consume"));
    let mut admin = fill(&node, 1);
    let mut shop = node.client_of("shop");
    let large = "x".repeat(200_000);
    let mut bytes = format!("pub  orders.0 {}\r\n{large}\r\n", large.len());
    for number in 1..500 {
        bytes += &format!("PUB orders.{number} 1\r\nx\r\n");
    }
    shop.raw.send(bytes.as_bytes()).expect("the server reads");
    assert_eq!(shop.store("orders.last", b"")["seq"], 501);
    for number in [0, 1, 499] {
        let stored = admin.must(
            "STREAM.MSG.GET.ORDERS",
            &json!({"seq": number + 1}).to_string(),
        );
        assert_eq!(stored["message"]["subject"], format!("orders.{number}"));
    }
}

#[test]
fn a_publish_outlasts_a_pause_of_the_server_that_has_its_stream() {
    let users = "accounts { A { jetstream: enabled, users: [{ user: admin, password: p }] } }";
    let config = format!("{users}\njetstream {{ @store, domain: hub }}");
    let hub = Node::hub(Trunkline(2), &config);
    let remote = dialling(&hub.url(Port::Leaf, "admin:p@"), "account: A");
    let config = accounts("", "ORDERS: consume") + &remote + "default_js_domain { A: hub }";
    let leaf = Node::start(Trunkline(2), "leaf", &config);
    let mut admin = fill(&hub, 1);
    settle_as("admin", &leaf, &hub);
    let mut shop = leaf.client_of("shop");
    let mut asker = leaf.client_of("shop");

    hub.server().signal("STOP").expect("it runs");
    shop.send("orders.first", "", &[], b"");
    shop.send("orders.second", "", &[], b"");
    // Each request waits in vain, and hears so.
    for _ in 0..2 {
        let answer = asker.request("orders.asked", &[], b"").json();
        assert_eq!(answer["error"]["err_code"], 10008, "{answer}");
    }
    hub.server().signal("CONT").expect("it runs");
    assert_eq!(shop.store("orders.last", b"")["seq"], 3);
    let first = admin.must("STREAM.MSG.GET.ORDERS", r#"{"seq":1}"#);
    assert_eq!(first["message"]["subject"], "orders.first");
}

#[test]
fn a_device_writes_where_its_grants_say() {
    let node = Node::start(Trunkline(2), "one", &config("ORDERS: consume"));
    let mut admin = fill(&node, 1);
    let mut device = Hello::clean("d").login("shop", "p").at(&node);
    for topic in ["pay/2", "$JS/API/STREAM/PURGE/PAY", "orders/1"] {
        device.offer(0, 0, topic, &[], "");
    }
    device.publish(QOS_1, "orders/2", "");
    eventually("the stream has them", || {
        let state = admin.state("ORDERS");
        require(state["messages"] == 2, state)
    });
    assert_eq!(admin.state("PAY")["messages"], 1);
}

#[test]
fn a_device_with_grants_subscribes_only_to_inboxes_with_its_name() {
    const REJECTED: u8 = 0x80;
    let node = Node::start(Trunkline(2), "one", &config("ORDERS: consume"));
    let mut device = Hello::clean("d").login("shop", "p").at(&node);
    assert!(device.subscribe_with("_INBOX/x/1", 0, &[]) >= REJECTED);
    assert_eq!(device.subscribe_with("_INBOX_shop/x/1", 0, &[]), 0);
}

#[test]
fn a_leaf_node_cannot_have_grants() {
    let hub = Node::hub(Trunkline(2), &config("ORDERS: consume"));
    let _leaf = Node::start(
        Trunkline(1),
        "leaf",
        &dialling(&hub.url(Port::Leaf, "worker:p@"), ""),
    );
    hub.await_log("A leaf node cannot be a user with grants");
}
