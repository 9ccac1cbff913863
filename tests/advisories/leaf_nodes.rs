//! Leaf nodes and gateways, with the test as the other server.

use crate::links::nodes::Brand::{self, NatsServer, Trunkline};
use crate::links::nodes::{LEAF_PORT, SYSTEM, until_last, user};
use crate::links::nodes::{Node, Port, each, passing, regions, settle_all, subscribed};
use crate::links::peers::{Dialled, leaf, leaf_connect, with_header};
use crate::support::peer::{greeted, last_words};

const BOTH: [Brand; 2] = [Trunkline(2), NatsServer];

const ACCOUNTS: &str = r#"accounts {
  A {
    users: [
      { user: a, password: p }
      { user: shop, password: p, permissions { publish: ["open", "help", "last"], subscribe: open } }
    ]
    imports: [{ service: { account: B, subject: help } }]
  }
  B { users: [{ user: b, password: p }], exports: [{ service: help }] }
}
"#;

/// The destination of a trace was not checked for messages of leaf nodes.
#[test]
fn advisory_2026_20() {
    each(&BOTH, |brand| {
        let hub = Node::hub(brand, ACCOUNTS).used_by("a");
        let mut watcher = hub.subscriber(&["secret", "last"]);
        let mut peer = leaf(&hub, "shop", &user("shop"));
        peer.say(&(with_header("HMSG open", "Nats-Trace-Dest: secret") + "PING\r\n"));
        while peer.0.line().is_ok_and(|line| line != b"PONG\r\n") {}
        // The event of a later trace would follow that one.
        watcher.send("open", "", &["Nats-Trace-Dest: last"], b"");
        assert_eq!(until_last(&mut watcher), []);
    });
}

/// The `Nats-Request-Info` of a leaf node was believed.
#[test]
fn cve_2026_33246() {
    each(&BOTH, |brand| {
        let hub = Node::hub(brand, ACCOUNTS);
        let mut service = subscribed(hub.client_of("b"), &["help"]);
        let mut peer = leaf(&hub, "shop", &user("shop"));
        peer.say(&with_header(
            "HMSG help inbox",
            r#"Nats-Request-Info: {"acc":"FORGED"}"#,
        ));
        let headers = service.next().headers();
        assert!(
            headers.contains(r#""acc":"A""#) && !headers.contains("FORGED"),
            "{headers}"
        );
    });
}

/// With `no_auth_user`, a first operation other than `CONNECT` let a link in.
#[test]
fn advisory_2026_16() {
    const LOGIN: &str = "authorization { user: link, password: p }";
    each(&BOTH, |brand| {
        let ports =
            format!("leafnodes {{ @leaf, {LOGIN} }}\ngateway {{ name: near, @gateway, {LOGIN} }}");
        let config = format!(
            "{SYSTEM}{ports}\nauthorization {{ users: [{{ user: a, password: p }}] }}\nno_auth_user: a"
        );
        let node = Node::start(brand, "near", &config);
        let mut watcher = node.subscriber(&["x", "last"]);
        for (port, lines) in [
            (Port::Leaf, "LMSG x 0\r\n\r\n".to_owned()),
            (Port::Leaf, "PING\r\nLMSG x 0\r\n\r\n".to_owned()),
            (Port::Leaf, leaf_connect("shop", "") + "LMSG x 0\r\n\r\n"),
            (Port::Gateway, "RMSG $G x 0\r\n\r\n".to_owned()),
            (Port::Gateway, "PING\r\nRMSG $G x 0\r\n\r\n".to_owned()),
        ] {
            let mut socket = greeted(node.address(port));
            socket.send(lines.as_bytes()).expect("it reads");
            last_words(&mut socket);
        }
        watcher.raw.publish("last", b"");
        assert_eq!(until_last(&mut watcher), []);
    });
}

/// Steps of the handshake in a wrong order, or twice, ended the process before a login.
#[test]
fn cve_2026_29785_and_33218_and_2026_19() {
    let hub = Node::hub(Trunkline(2), ACCOUNTS).used_by("a");
    let mut watcher = hub.subscriber(&["x", "last"]);
    let steps = [
        "INFO {\"compression\":\"s2_fast\"}\r\n",
        "INFO {\"compression\":\"off\"}\r\n",
        "INFO {\"connect_info\":true,\"remote_account\":\"A\"}\r\n",
        &leaf_connect("shop", r#","compress_mode":"s2_fast""#),
        "LS+ x\r\n",
        "LMSG x | 0\r\n\r\n",
        "LMSG x 0\r\n\r\n",
    ];
    for first in &steps[..4] {
        for (second, third) in steps.iter().flat_map(|one| steps.map(|other| (one, other))) {
            let mut socket = greeted(hub.address(Port::Leaf));
            drop(socket.send([first, second, third].concat().as_bytes()));
            drop(socket.finish_sending());
            last_words(&mut socket);
        }
    }
    watcher.raw.publish("last", b"");
    assert_eq!(until_last(&mut watcher), []);
    leaf(&hub, "shop", &user("shop"));
}

/// Control characters in a subject became lines for other servers.
#[test]
fn advisory_2026_22() {
    let [east, west] = regions([Trunkline(2), Trunkline(1)], LEAF_PORT);
    let shop = Node::leaf(Trunkline(1), "shop", &east);
    let _all = [&west, &shop].map(|node| node.subscriber(&[">"]));
    settle_all(&[&east, &west, &shop]);
    for word in ["a\x0bb", "a\x0cb", "a\rb", "a\0b", "|", "+", "a\u{85}b"] {
        for line in [
            format!("SUB {word} 1\r\n"),
            format!("SUB x {word} 1\r\n"),
            format!("PUB {word} 0\r\n\r\n"),
            format!("PUB x {word} 0\r\n\r\n"),
        ] {
            let mut socket = east.client().raw;
            drop(socket.send(format!("{line}PING\r\n").as_bytes()));
            while socket.line().is_ok_and(|line| line != b"PONG\r\n") {}
        }
    }
    for node in [&west, &shop] {
        assert_eq!(passing(&east, &["y"], node, &["y"]), ["y"]);
        assert!(!node.log().contains("connection closed"));
    }
}

/// The weights of queue groups were summed in 32 bits, and made into lists.
#[test]
fn weights_fixed_in_2_15_2() {
    let far = Dialled::open();
    let node = Node::start(Trunkline(2), "near", &(far.gateway_block() + LEAF_PORT));
    let mut gateway = far.accept_gateway();
    let before = node.server().resident_kib();
    gateway.tell("RS+ $G work q 2000000000\r\n");
    let mut leafs = ["a", "b", "c"].map(|name| leaf(&node, name, ""));
    for peer in &mut leafs {
        peer.tell("LS+ work q 2000000000\r\nLS+ last\r\n");
    }
    let mut client = node.client();
    (0..60).for_each(|_| client.raw.publish("work", b""));
    client.raw.publish("last", b"");
    let counts = leafs.each_mut().map(|peer| {
        let lines = std::iter::repeat_with(|| peer.line()).take_while(|it| it != "LMSG last 0");
        lines.filter(|line| line.starts_with("LMSG work")).count()
    });
    assert!(
        counts.iter().sum::<usize>() == 60 && !counts.contains(&0),
        "{counts:?}"
    );
    assert!(node.server().resident_kib() < before + 50_000);
}

/// Subjects under `$MQTT.` were exempt from the permissions of a leaf node.
#[test]
fn mqtt_subjects_fixed_in_2_15_2() {
    let hub = Node::hub(Trunkline(2), ACCOUNTS).used_by("a");
    let mut watcher = hub.subscriber(&["$MQTT.in", "last"]);
    let mut peer = leaf(&hub, "shop", &user("shop"));
    peer.tell("LS+ $MQTT.out\r\nLS+ $MQTT.*\r\nLS+ open\r\n");
    watcher.raw.publish("$MQTT.out", b"");
    watcher.raw.publish("open", b"");
    let mut lines = std::iter::repeat_with(|| peer.line());
    assert_eq!(
        lines.find(|line| line.starts_with("LMSG")).as_deref(),
        Some("LMSG open 0")
    );
    peer.say("LMSG $MQTT.in 0\r\n\r\n");
    assert!(last_words(&mut peer.0).contains("Permissions Violation"));
    watcher.raw.publish("last", b"");
    assert_eq!(until_last(&mut watcher), []);
}
