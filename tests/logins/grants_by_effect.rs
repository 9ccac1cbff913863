//! The server checks grants by the stream that a message reaches, and by the user that caused it.
//! `scripts/soak/access-rig` tries such ways at random.

use super::grants::{assert_rejected, rejected_publish};
use crate::links::nodes::Brand::Trunkline;
use crate::links::nodes::{Node, Port, dialling, settle_as, subscribed};
use crate::mqtt::device::Hello;
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;
use serde_json::json;
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(20);
const EXPLICIT: &str = r#""ack_policy":"explicit""#;

/// All users but `admin` have these permissions.
fn config(permissions: &str) -> String {
    format!(
        r#"authorization {{ timeout: 60 }}
        jetstream {{ @store, domain: edge }}
        accounts {{ A {{
          jetstream: enabled
          default_permissions {{ {permissions} }}
          users: [
            {{ user: admin, password: p, permissions {{ publish: ">" }} }}
            {{ user: ann, password: p }}, {{ user: ann.lee, password: p }}
          ]
        }} }}
        "#
    )
}

/// Has the streams `S` and `T`. Returns `admin` and `ann` too.
fn start(config: &str) -> (Node, ApiClient, ApiClient) {
    let node = Node::start(Trunkline(2), "one", config);
    let [mut admin, ann] = ["admin", "ann"].map(|name| node.client_of(name));
    admin.add_stream("S", r#""subjects":["s.>"],"allow_direct":true"#);
    admin.add_stream("T", r#""subjects":["t.>"]"#);
    (node, admin, ann)
}

fn hub() -> (Node, String) {
    let hub = Node::hub(Trunkline(1), &config("").replace("edge", "hub"));
    let remote = dialling(&hub.url(Port::Leaf, "admin:p@"), "account: A");
    (hub, remote)
}

fn await_messages(admin: &mut ApiClient, stream: &str, count: u64) {
    eventually("the stream has them", || {
        let state = admin.state(stream);
        require(state["messages"] == count, state)
    });
}

/// A leaf node without JetStream, whose account uses that of the hub.
fn leaf_with_default_domain(permissions: &str, remote: &str) -> Node {
    let config = config(permissions)
        .replace("jetstream: enabled", "")
        .replace(
            "jetstream { @store, domain: edge }",
            "default_js_domain { A: hub }",
        );
    Node::start(Trunkline(2), "leaf", &(config + remote))
}

#[test]
fn a_pull_request_cannot_fill_a_stream_in_another_domain() {
    let (hub, remote) = hub();
    let leaf = leaf_with_default_domain("publish: LOG, streams { S: consume }", &remote);
    let mut admin = hub.client_of("admin");
    admin.add_stream("S", r#""subjects":["S"]"#);
    admin.add_stream("LOG", r#""subjects":["LOG"]"#);
    admin.add_consumer("S", "c", EXPLICIT);
    admin.store("S", b"");
    settle_as("admin", &leaf, &hub);
    let mut ann = leaf.client_of("ann");
    ann.send("$JS.API.CONSUMER.MSG.NEXT.S.c", "LOG", &[], b"1");
    leaf.await_log("has no grant to write");
    assert_eq!(admin.consumer("S", "c")["num_pending"], 1);
}

#[test]
fn an_ephemeral_consumer_takes_no_work_after_its_grant_has_ended() {
    let (mut node, mut admin, mut ann) = start(&config("streams { W: [read, consume] }"));
    admin.add_stream("W", r#""retention":"workqueue""#);
    let consumer =
        json!({"name": "c", "ack_policy": "explicit", "inactive_threshold": 1_u64 << 40});
    let request = json!({"stream_name": "W", "config": consumer}).to_string();
    assert_eq!(ann.api("CONSUMER.CREATE.W.c", &request)["name"], "c");
    admin.store("W", b"job");
    node.reload(&config("streams { W: read }"));
    ann.listen("_INBOX.next");
    ann.send("$JS.API.CONSUMER.MSG.NEXT.W.c", "_INBOX.next", &[], b"1");
    node.await_log("has no grant to consume");
    assert_eq!(admin.consumer("W", "c")["num_pending"], 1);
}

#[test]
fn a_default_domain_does_not_lift_a_denial() {
    let (hub, remote) = hub();
    let denied = r#"publish { deny: ["$KV.b.locked", "$JS.API.STREAM.DELETE.>"] }"#;
    let permissions = format!("{denied}, buckets {{ b: [write, manage] }}");
    let leaf = leaf_with_default_domain(&permissions, &remote);
    hub.client_of("admin")
        .add_stream("KV_b", r#""subjects":["$KV.b.>"]"#);
    settle_as("admin", &leaf, &hub);
    let mut ann = leaf.client_of("ann");
    assert_eq!(ann.store("$KV.b.open", b"")["seq"], 1);
    assert_rejected(&ann.api("STREAM.DELETE.KV_b", ""));
    assert_rejected(&rejected_publish(&mut ann, "$KV.b.locked", &[]).json());
}

#[test]
fn an_ack_stays_in_its_domain() {
    let (hub, remote) = hub();
    let mut far = hub.client_of("admin");
    far.add_stream("S", r#""subjects":["jobs"],"retention":"workqueue""#);
    far.add_consumer("S", "c", EXPLICIT);
    far.store("jobs", b"secret");
    let (leaf, mut admin, mut ann) = start(&(config("streams { S: consume }") + &remote));
    settle_as("admin", &leaf, &hub);
    ann.add_consumer("S", "c", EXPLICIT);
    admin.store("s.1", b"own");
    ann.listen("_INBOX.next");
    ann.send("$JS.ACK.S.c.1.0.0.0.0", "_INBOX.next", &[], b"+NXT");
    let own = ann.next();
    assert_eq!(own.payload(), b"own");
    ann.ack(&own, "+ACK");
    settle_as("admin", &leaf, &hub);
    assert_eq!(far.consumer("S", "c")["num_pending"], 1);
    assert_eq!(admin.consumer("S", "c")["num_ack_pending"], 0);
}

#[test]
fn a_narrowed_writer_and_its_will_stay_in_their_stream() {
    let config = config(r#"streams { S: { write: "*.{{name}}.>" } }"#);
    let (node, mut admin, mut ann) = start(&(config + "mqtt { @mqtt, js_api_timeout: 60s }"));
    for topic in ["t/ann/will", "s/ann/will"] {
        drop(
            Hello::clean(&topic[..1])
                .login("ann", "p")
                .will(topic, &[])
                .at(&node),
        );
    }
    await_messages(&mut admin, "S", 1);
    assert_eq!(ann.store("s.ann.1", b"")["stream"], "S");
    assert_rejected(&rejected_publish(&mut ann, "t.ann.1", &[]).json());
    assert_eq!(admin.state("T")["messages"], 0);
}

#[test]
fn a_source_needs_its_grant_for_as_long_as_it_copies() {
    let with = |more: &str| {
        config(&format!(
            "streams {{ OWN: [manage, read], W: read, {more} }}"
        ))
    };
    let (mut node, mut admin, mut ann) = start(&with("S: read"));
    ann.add_stream("OWN", r#""sources":[{"name":"S"},{"name":"W"}]"#);
    admin.add_stream("W", r#""retention":"workqueue""#);
    admin.store("W", b"job");
    admin.store("s.1", b"");
    await_messages(&mut admin, "OWN", 1);
    node.await_log("has no grant to consume");
    node.reload(&with(""));
    admin.store("s.2", b"");
    node.await_log("has no grant to read");
    assert_eq!(admin.state("OWN")["messages"], 1);
    node.reload(&with("S: read"));
    await_messages(&mut admin, "OWN", 2);
    assert_eq!(admin.state("W")["messages"], 1);
}

#[test]
fn dead_letters_end_with_the_grant() {
    let with = |more: &str| config(&format!("streams {{ T: [read, write], {more} }}"));
    let (mut node, mut admin, mut ann) = start(&with("S: consume"));
    let fields = r#""deliver_subject":"_INBOX.pushed","max_deliver":1,"ack_wait":1000000,
        "metadata":{"trunkline.dead_letter_subject":"t.dead"}"#;
    ann.add_consumer("S", "c", &format!("{EXPLICIT},{fields}"));
    ann.listen("_INBOX.pushed");
    admin.store("s.1", b"");
    await_messages(&mut admin, "T", 1);
    node.reload(&with(""));
    admin.store("s.2", b"");
    eventually("the consumer is a trouble", || {
        let page = node
            .page("/jsz?streams=1&consumers=1&troubles=1")
            .to_string();
        require(page.contains("is stopped: permissions violation"), page)
    });
    assert_eq!(admin.consumer("S", "c")["num_pending"], 1);
    node.reload(&with("S: consume"));
    await_messages(&mut admin, "T", 2);
}

#[test]
fn keys_count_in_a_mirror_and_for_a_name_with_a_dot() {
    let (node, mut admin, _) = start(&config(
        r#"buckets { b: { write: "{{name}}.>" }, copy: { read: "{{name}}.>" } }"#,
    ));
    admin.add_stream("KV_b", r#""subjects":["$KV.b.>"]"#);
    admin.add_stream("KV_copy", r#""mirror":{"name":"KV_b"},"allow_direct":true"#);
    let mut user = node.client_of("ann.lee");
    for key in ["ann=2Elee.k", "ann%2Elee.k"] {
        assert_eq!(user.store(&format!("$KV.b.{key}"), b"v")["stream"], "KV_b");
    }
    await_messages(&mut admin, "KV_copy", 2);
    let mut get = |key| user.request(&format!("$JS.API.DIRECT.GET.KV_copy.$KV.b.{key}"), &[], b"");
    assert_eq!(get("ann=2Elee.k").payload(), b"v");
    assert_eq!(get("ann.k").status(), Some(403));
}

#[test]
fn a_reader_does_not_draw_the_deliveries_of_another_consumer() {
    let (mut node, mut admin, ann) = start(&config("streams { T: read }"));
    admin.store("s.1", b"kept");
    let mut ann = subscribed(ann, &["_INBOX.pushed"]);
    admin.add_consumer("S", "c", r#""deliver_subject":"_INBOX.pushed""#);
    let info = admin.consumer("S", "c");
    assert!(
        info["push_bound"].is_null() && info["num_pending"] == 1,
        "{info}"
    );
    node.reload(&config("streams { S: consume }"));
    assert_eq!(ann.next().payload(), b"kept");
}

#[test]
fn the_name_of_an_inbox_opens_nothing() {
    let (node, mut admin, ann) = start(&config(
        r#"subscribe: last, streams { S: { read: "s.{{name}}" } }"#,
    ));
    let mut ann = subscribed(
        ann,
        &["_INBOX.a.*", "_INBOX.a.1", "_INBOX.~{ann%2Elee}a.1", "last"],
    );
    admin.store("s.ann%2Elee", b"secret");
    for name in ["admin", "ann.lee"] {
        let mut reader = subscribed(node.client_of(name), &["_INBOX.a.*"]);
        reader.send("$JS.API.DIRECT.GET.S.s.ann%2Elee", "_INBOX.a.1", &[], b"");
        let value = reader.next();
        assert_eq!(
            (&*value.subject, value.payload()),
            ("_INBOX.a.1", &b"secret"[..])
        );
    }
    let mut reader = subscribed(node.client_of("admin"), &["_INBOX.b", "last"]);
    ann.send("$JS.API.INFO", "_INBOX.b", &[], b"");
    ann.must("INFO", "");
    admin.send("last", "", &[], b"");
    assert_eq!([ann.next().subject, reader.next().subject], ["last"; 2]);
}

#[test]
fn a_shared_push_consumer_reaches_the_inbox_that_it_names() {
    let (_node, mut admin, ann) = start(&config("streams { S: consume }"));
    let mut ann = subscribed(ann, &["_INBOX.shared"]);
    let push = r#""deliver_subject":"_INBOX.shared","idle_heartbeat":100000000"#;
    for (stream, subject) in [("T", "t.1"), ("S", "s.1")] {
        admin.store(subject, b"x");
        admin.add_consumer(stream, "c", push);
    }
    let first = std::iter::repeat_with(|| ann.next()).find(|it| it.status().is_none());
    assert_eq!(first.expect("it does not end").subject, "s.1");
    assert_eq!(ann.next().status(), Some(100));
}

#[test]
fn windows_of_publishes_and_acks_get_their_answers() {
    let (_hub, remote) = hub();
    let (mut node, mut admin, ann) = start(&(config("streams { S: [write, consume] }") + &remote));
    let mut ann = subscribed(ann, &["_INBOX.w.*"]);
    let window: String = (1..=900)
        .map(|it| format!("PUB s.{it} _INBOX.w.{it} 1\r\nx\r\n"))
        .collect();
    ann.raw.send(window.as_bytes()).expect("the server reads");
    for number in 1..=900 {
        let ack = ann.next();
        assert_eq!(
            (ack.json()["seq"].take(), ack.subject),
            (json!(number), format!("_INBOX.w.{number}"))
        );
    }
    ann.add_consumer("S", "c", EXPLICIT);
    let all = ann.fetch("S", "c", 900, WITHIN);
    let acks: String = all
        .iter()
        .map(|it| format!("PUB {} 0\r\n\r\n", it.reply))
        .collect();
    ann.raw.send(acks.as_bytes()).expect("the server reads");
    eventually("all are acknowledged", || {
        let info = admin.consumer("S", "c");
        require(info["ack_floor"]["stream_seq"] == 900, info)
    });
    // Its inbox stays when it loses its last grant.
    node.reload(&(config(r#"publish: ">""#) + &remote));
    assert_eq!(ann.store("t.1", b"")["seq"], 1);
}

#[test]
fn a_narrowed_manager_can_delete_the_streams_that_it_has_given_other_subjects() {
    let grants = r#"streams { MY: { manage: "my.>" }, S: read }"#;
    let (_node, mut admin, mut ann) = start(&config(grants));
    let transform = r#""subjects":["my.a"],"subject_transform":{"src":"my.a","dest":"my.b"}"#;
    for fields in [r#""sources":[{"name":"S"}]"#, transform] {
        ann.add_stream("MY", fields);
        ann.must("STREAM.DELETE.MY", "");
        admin.add_stream("MY", fields);
        assert_rejected(&ann.api("STREAM.DELETE.MY", ""));
        admin.must("STREAM.DELETE.MY", "");
    }
}

#[test]
fn a_narrowed_manager_cannot_name_the_owner_of_a_stream() {
    let (_node, _admin, mut ann) = start(&config(r#"streams { MY: { manage: "my.>" } }"#));
    let fields = r#""subjects":["my.a"],"metadata":{"trunkline.owner":"ann"}"#;
    ann.add_stream("MY", fields);
    let info = ann.must("STREAM.INFO.MY", "");
    assert!(
        info["config"]["metadata"]["trunkline.owner"].is_null(),
        "{info}"
    );
}
