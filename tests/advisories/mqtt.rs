//! Advisories about MQTT.

use crate::links::nodes::{Node, cluster, settle_all, subscribed, until_last};
use crate::mqtt::device::{Hello, QOS_1, RETAIN, dial};
use crate::mqtt::{OURS, config, server};
use crate::support::http;

const USERS: &str = r#"authorization { timeout: 60, users: [
    { user: all, password: p }
    { user: few, password: p, permissions { publish: "open.>", subscribe { allow: ">", deny: "secret.>" } } }
] }"#;

fn of(user: &str, hello: Hello) -> Hello {
    hello.login(user, "p")
}

/// The password of a device was shown as its identity.
#[test]
fn cve_2026_33216() {
    let users =
        "trace: true, debug: true, authorization { timeout: 60, user: u, password: hunter2 }";
    let node = server(OURS[0], "", users);
    let _device = Hello::clean("d").login("u", "hunter2").at(&node);
    assert!(
        Hello::clean("e")
            .login("u", "hunter2, mistyped")
            .try_at(&node)
            .is_err()
    );
    node.await_log("authentication error");
    let page = http::get(node.server().monitor(), "/connz?auth=1&state=any")
        .unwrap()
        .text();
    assert!(page.contains("mqtt_client") && !(page + &node.log()).contains("hunter2"));
}

/// Ids that were made to be alike in the store shared a session.
#[test]
fn cve_2026_33215() {
    let node = server(OURS[0], "", "");
    let mut owner = Hello::persistent("a.b").at(&node).subscribed("t", 1);
    for id in ["a.b ", "a/b", "a//b", "A.B", "a.*", "a.>", "a", "a.b\r\n"] {
        assert!(!Hello::persistent(id).at(&node).has_session, "{id:?}");
    }
    owner.ping();
}

/// Subjects under `$MQTT.` were outside permissions, and gave the messages of others.
#[test]
fn cve_2026_33217() {
    let node = server(OURS[1], "", USERS);
    let mut spy = of("few", Hello::clean("spy"))
        .at(&node)
        .subscribed("last", 0);
    for filter in ["$MQTT/#", "$MQTT/TL/keeper"] {
        assert_eq!(spy.subscribe_with(filter, 0, &[]), 0x80);
    }
    let mut client = subscribed(node.client_of("few"), &["$MQTT.>", "*.TL.>", "last"]);
    let victim = of("all", Hello::persistent("victim"));
    victim.at(&node).subscribed("#", 1).leave();
    for user in ["few", "all"] {
        let mut forger = of(user, Hello::clean("").v5(&[])).at(&node);
        assert_eq!(
            forger.publish_with(QOS_1, "$MQTT/TL/keeper", &[], "x"),
            0x87
        );
    }
    let mut forger = of("few", Hello::clean("").v5(&[])).at(&node);
    assert_eq!(
        forger.publish_with(QOS_1, "$MQTT/msgs/forged", &[], "x"),
        0x87
    );
    let mut publisher = of("all", Hello::clean("p")).at(&node);
    publisher.publish(QOS_1 | RETAIN, "secret/a", "x");
    publisher.publish(QOS_1, "last", "");
    assert!(spy.until_last().is_empty() && until_last(&mut client).is_empty());
    assert_eq!(victim.at(&node).until_last(), ["secret/a"]);
}

/// The server kept large halves of packets before a login.
#[test]
fn advisory_2026_21() {
    let node = server(OURS[0], "", &format!("max_payload: 8MB\n{USERS}"));
    let mut raw = dial(&node);
    raw.send(&[0x10, 0x80, 0x80, 0x40]).unwrap();
    assert!(std::iter::from_fn(|| raw.exactly(1).ok()).count() <= 4 && raw.has_ended());
}

/// Control characters in a filter became lines for other servers.
#[test]
fn advisory_2026_22() {
    let mut nodes = ["a", "b"].map(|name| Node::plan(OURS[0], name));
    let config = config("stream_replicas: 1", &cluster("c", &nodes));
    nodes.iter_mut().for_each(|node| node.run(&config));
    let mut watcher = nodes[1].subscriber(&["injected", "last"]);
    let lines = "a\r\nRMSG $G injected 0\r\n\r\nRS- $G b";
    let topic = &*lines.replace("\r\n", "\x0b");
    let mut device = Hello::clean("d").at(&nodes[0]).subscribed(topic, 0);
    for filter in [lines, "$share/q\r\nPING/a"] {
        assert_eq!(device.subscribe_with(filter, 0, &[]), 0x80);
    }
    settle_all(&nodes.each_ref());
    Hello::clean("p").at(&nodes[1]).publish(0, topic, "x");
    assert_eq!(device.take().topic, topic);
    device.publish(0, "last", "");
    assert!(until_last(&mut watcher).is_empty());
    assert!(!nodes[1].log().contains("Parser"));
}

/// Retained and queued messages, and wills, passed a `deny`.
#[test]
fn advisories_2026_25_and_26() {
    let node = server(OURS[1], "", USERS);
    of("all", Hello::persistent("s"))
        .at(&node)
        .subscribed("#", 1)
        .leave();
    drop(of("few", Hello::clean("w").will("forbidden", &[])).at(&node));
    let mut publisher = of("all", Hello::clean("w")).at(&node);
    for topic in ["secret/a", "open/a"] {
        publisher.publish(QOS_1 | RETAIN, topic, "x");
    }
    let mut heir = of("few", Hello::persistent("s")).at(&node);
    let mut late = of("few", Hello::clean("late")).at(&node).subscribed("#", 1);
    publisher.publish(QOS_1, "secret/b", "");
    publisher.publish(QOS_1, "last", "");
    assert_eq!([heir.until_last(), late.until_last()], [["open/a"]; 2]);
}
