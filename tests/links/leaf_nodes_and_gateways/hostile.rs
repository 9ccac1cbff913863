//! Bad input from leaf nodes, hubs and gateways. The log says what is wrong, and others go on.

use crate::links::nodes::Brand::{NatsServer, Trunkline};
use crate::links::nodes::{
    Node, Port, SYSTEM, dialling, each, gateway, settle_all, until_last, user,
};
use crate::links::peers::{Dialled, INTEREST_ONLY, gateway_connect, gateway_info, inbound_gateway};
use crate::links::peers::{leaf, leaf_connect};
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;
use crate::support::peer::{Peer, connect_line, greeted, last_words};
use crate::support::{ClosedPort, RawClient};

const ALL_PORTS: &str = "leafnodes { @leaf }
    gateway { name: near, @gateway }
    cluster { name: near, @route }\n";

fn with_all_ports(accounts: &str) -> Node {
    Node::start(Trunkline(2), "near", &format!("{ALL_PORTS}{accounts}"))
}

/// The subjects that a subscriber of `>` has got. It must still be served.
fn heard(bystander: &mut ApiClient) -> Vec<String> {
    bystander.raw.publish("last", b"");
    let messages = until_last(bystander).into_iter();
    messages.map(|message| message.subject).collect()
}

/// Says something that must end the connection. Returns the server's last words.
fn rejected(mut socket: RawClient, bytes: impl AsRef<[u8]>) -> String {
    // The server may close before it has read all.
    drop(socket.send(bytes.as_ref()));
    last_words(&mut socket)
}

fn complaints(node: &Node) -> usize {
    let is_complaint = |line: &&str| line.contains("[ERR]") || line.contains("[WRN]");
    node.log().lines().filter(is_complaint).count()
}

/// Waits until the log has more errors and warnings than `before`.
#[track_caller]
fn await_complaint(node: &Node, before: usize) {
    eventually("the log complains", || {
        require(complaints(node) > before, before)
    });
}

#[test]
fn nothing_counts_before_connect() {
    let node = with_all_ports(SYSTEM);
    let mut bystander = node.subscriber(&[">"]);
    let lines = [
        "LS+ x\r\n",
        "LMSG x 0\r\n\r\n",
        "HMSG x 12 12\r\nNATS/1.0\r\n\r\n\r\n",
        "RS+ $G x\r\n",
        "RMSG $G x 0\r\n\r\n",
        "PUB x 0\r\n\r\n",
        "SUB > 1\r\n",
        "A+ $G\r\n",
        "CONNECT {\r\n",
        "GET / HTTP/1.1\r\n\r\n",
        &format!("CONNECT {{\"name\":\"{}", "x".repeat(2 << 20)),
    ];
    for port in [Port::Leaf, Port::Gateway] {
        let before = complaints(&node);
        for line in lines {
            let said = rejected(greeted(node.address(port)), line);
            assert!(!said.contains("S+ "), "{port:?} {line:.40}: {said}");
        }
        await_complaint(&node, before);
    }
    assert_eq!(heard(&mut bystander), [""; 0]);
}

#[test]
fn a_malformed_line_ends_its_link() {
    let node = with_all_ports(SYSTEM);
    let back = ClosedPort::take();
    let mut bystander = node.subscriber(&[">"]);
    let long = "x".repeat(100_000);
    let of_both = |message: &str, headers: &str| {
        [
            format!("{message}\r\n"),
            format!("{message} x\r\n"),
            format!("{message} x -1\r\n"),
            format!("{message} x 99999999999999999999\r\n"),
            format!("{message} x 2000000000\r\n"),
            format!("{message} x 1\r\nabc\r\n"),
            format!("{message} x ? reply q 0\r\n\r\n"),
            format!("{message} {long} 0\r\n\r\n"),
            format!("{headers} x 13 12\r\nNATS/1.0\r\n\r\n\r\n"),
            "PUB x 0\r\n\r\n".to_owned(),
            "SUB x 1\r\n".to_owned(),
            "INFO {\r\n".to_owned(),
            "\0\u{7f}\r\n".to_owned(),
        ]
    };
    let of_leaf = [
        "LS+\r\n".to_owned(),
        "LS+ a b c d e\r\n".to_owned(),
        leaf_connect("again", ""),
    ];
    for line in of_both("LMSG", "HMSG").iter().chain(&of_leaf) {
        eprintln!("of a leaf node: {line:.40?}");
        rejected(leaf(&node, "shop", "").0, line);
    }
    await_complaint(&node, 0);
    for line in of_both("RMSG $G", "HMSG $G") {
        eprintln!("of a gateway: {line:.40?}");
        rejected(inbound_gateway(&node, &back).0, line);
    }
    assert_eq!(heard(&mut bystander), [""; 0]);
}

#[test]
fn a_malformed_frame_of_s2_ends_its_link() {
    const MAGIC: &[u8] = b"\xff\x06\0\0S2sTwO";
    let node = Node::start(
        Trunkline(2),
        "hub",
        "leafnodes { @leaf, compression: s2_fast }",
    );
    let mut bystander = node.subscriber(&[">"]);
    let frames: [&[u8]; 6] = [
        b"\xff\x06\0\0wrong!",
        // Plain bytes with a wrong checksum.
        b"\x01\x0a\0\0\0\0\0\0PING\r\n",
        // A block that claims 4 GiB.
        b"\x00\x0a\0\0\0\0\0\0\xff\xff\xff\xff\x0f\0",
        // A copy from before the beginning.
        b"\x00\x07\0\0\0\0\0\0\x08\x11\xff",
        // Too short for its checksum.
        b"\x00\x01\0\0\0",
        // A type that must not be skipped.
        b"\x02\x01\0\0\0",
    ];
    for frame in frames {
        let mut socket = greeted(node.address(Port::Leaf));
        socket
            .send(b"INFO {\"compression\":\"s2_fast\"}\r\n")
            .expect("it reads");
        socket.exactly(MAGIC.len()).expect("the frames begin");
        rejected(socket, [MAGIC, frame].concat());
    }
    await_complaint(&node, 0);
    assert_eq!(heard(&mut bystander), [""; 0]);
}

const TWO_ACCOUNTS: &str = r#"system_account: SYS
accounts {
  SYS {}
  A { users: [
    { user: a, password: p }
    { user: shop, password: p, permissions { publish { deny: secret } } }
  ] }
  B { users: [{ user: b, password: p }] }
}"#;

#[test]
fn a_leaf_node_cannot_name_another_account_or_origin() {
    let node = with_all_ports(TWO_ACCOUNTS).used_by("b");
    let mut bystander = node.subscriber(&[">"]);
    let login = user("shop") + r#","account":"B","acc":"B","acc_is_sys":true"#;
    for line in [
        "RMSG B x 0\r\n\r\n",
        "LMSG B x 0\r\n\r\n",
        "LMSG other B x 0\r\n\r\n",
        "RS+ B >\r\n",
        "LS+ other B >\r\n",
        "INFO {\"remote_account\":\"B\",\"connect_info\":true}\r\nLMSG x 0\r\n\r\nLS+ >\r\n",
    ] {
        let mut socket = greeted(node.address(Port::Leaf));
        socket
            .send(leaf_connect("shop", &login).as_bytes())
            .expect("it reads");
        drop(socket.line());
        drop(socket.send(format!("{line}PING\r\n").as_bytes()));
        while socket.line().is_ok_and(|line| line != b"PONG\r\n") {}
        bystander.raw.publish("private", b"");
        assert_eq!(heard(&mut bystander), ["private"], "{line}");
        drop(socket.send(b"?\r\n"));
        assert!(!last_words(&mut socket).contains("private"), "{line}");
    }
}

#[test]
fn a_forged_mark_opens_no_way() {
    let far = Dialled::open();
    let config = format!(
        "leafnodes {{ @leaf }}\n{}{TWO_ACCOUNTS}",
        far.gateway_block()
    );
    let node = Node::start(Trunkline(2), "near", &config).used_by("a");
    let mut outbound = far.accept_gateway();
    let mut bystander = node.subscriber(&[">"]);
    let mark = |cluster| {
        format!(
            "_GR_.{}.server",
            &trunkline::events::server_hash(cluster)[..6]
        )
    };
    let own = mark("near");
    let other = mark("far");

    // A mark does not hide a subject from the permissions.
    for subject in [format!("{own}.secret"), format!("{own}.{own}.secret")] {
        rejected(
            leaf(&node, "shop", &user("shop")).0,
            format!("LMSG {subject} 0\r\n\r\n?\r\n"),
        );
    }
    // It leads neither a leaf node's message nor the reply to it into another cluster.
    let mut peer = leaf(&node, "shop", &user("shop"));
    peer.tell(&format!(
        "LMSG {other}.open 0\r\n\r\nLMSG help {other}.secret 0\r\n\r\n"
    ));
    let request = std::iter::repeat_with(|| bystander.next()).find(|it| it.subject != "open");
    let request = request.expect("a message");
    assert_eq!((&*request.subject, &*request.reply), ("help", "secret"));
    bystander.raw.publish("secret", b"");
    assert_eq!(heard(&mut bystander), ["secret"]);
    assert!(!outbound.tell("").iter().any(|line| line.contains("MSG A ")));

    // A reply for another cluster, or with half a mark, reaches no client here.
    let back = ClosedPort::take();
    let mut inbound = inbound_gateway(&node, &back);
    inbound.tell(&format!(
        "RMSG A {other}.x 0\r\n\r\nRMSG A _GR_.x 0\r\n\r\n"
    ));
    inbound.say("RMSG A last 0\r\n\r\n");
    assert_eq!(until_last(&mut bystander), []);
}

#[test]
fn a_flood_of_interest_ends_at_a_limit() {
    let node = Node::start(
        Trunkline(2),
        "hub",
        "leafnodes { @leaf, max_interest: 1MB }",
    );
    let honest = Node::leaf(Trunkline(1), "honest", &node);
    let mut peer = leaf(&node, "shop", "");
    let flood: String = (0..40_000)
        .map(|it| format!("LS+ flood.{it}.*\r\n"))
        .collect();
    peer.tell(&flood);
    node.await_log("subscription of the remote server is ignored");
    settle_all(&[&node, &honest]);
    let answer = honest.client().request("flood.39999.x", &[], b"");
    assert_eq!(answer.status(), Some(503));
}

#[test]
fn a_link_that_does_not_read_holds_up_nobody() {
    each(&[Port::Leaf, Port::Gateway], |port| {
        let far = Dialled::open();
        let config = far
            .gateway_block()
            .replace("name: near", "name: near, write_deadline: 300ms");
        let config = config + SYSTEM + "leafnodes { @leaf, write_deadline: 300ms }";
        let node = Node::start(Trunkline(2), "near", &config);
        let (mut stalled, line) = match port {
            Port::Leaf => (leaf(&node, "shop", ""), "LS+ x\r\n"),
            _ => (far.accept_gateway(), "RS+ $G x\r\n"),
        };
        stalled.tell(line);
        let mut publisher = node.client();
        let mut bystander = node.subscriber(&["x"]);
        let body = vec![b'x'; 1 << 19];
        for _ in 0..40 {
            publisher.raw.publish("x", &body);
            assert!(bystander.next().body == body);
        }
        node.await_log("Slow Consumer");
    });
}

#[test]
fn a_silent_peer_is_closed() {
    let back = ClosedPort::take();
    // The handshakes below must end before the links count as stale.
    let hasty = "ping_interval: 200ms, ping_max: 15";
    let node = with_all_ports(&format!("{SYSTEM}{hasty}"));
    let brief = "authorization { timeout: 0.2 }";
    let peers = [leaf(&node, "shop", ""), inbound_gateway(&node, &back)];
    for Peer(mut socket) in peers {
        assert!(last_words(socket.leave_pings()).contains("Stale Connection"));
    }
    node.await_log("Stale");
    let config = format!(
        "{SYSTEM}leafnodes {{ @leaf, {brief} }}\n{}",
        gateway("near", &[], brief)
    );
    let node = Node::start(Trunkline(1), "near", &config);
    for port in [Port::Leaf, Port::Gateway] {
        last_words(greeted(node.address(port)).leave_pings());
    }
}

#[test]
fn a_gateway_that_sends_all_interest_or_none_is_rejected() {
    let far = Dialled::open();
    let node = Node::start(Trunkline(1), "near", &far.gateway_block());
    let old = gateway_info(far.address(), "").replace("2.15.1", "2.8.4");
    rejected(far.accept().0, old);
    node.await_log("2.8.4");
}

#[test]
fn a_hub_that_talks_nonsense_is_dialled_again() {
    let hub = Dialled::open();
    let info = format!(
        "INFO {{\"server_id\":\"hub\",\"client_id\":1,\"leafnode_urls\":[\"{}\"],\"headers\":true,\
         \"info_on_connect\":true}}\r\n",
        hub.address()
    );
    let cases = [
        "HTTP/1.1 400 Bad Request\r\n\r\n".to_owned(),
        "INFO {\"client_id\":\r\n".to_owned(),
        "LMSG x 0\r\n\r\n".to_owned(),
        format!("INFO {{\"server_id\":\"{}", "x".repeat(2 << 20)),
        format!("{info}INFO {{\"connect_info\":true}}\r\nLMSG x -1\r\n"),
    ];
    // Each case has a server, since the pause between dials grows.
    for case in &cases {
        let config = dialling(&hub.url(), "").replace("remotes", "reconnect: 1s, remotes");
        let node = Node::start(Trunkline(1), "leaf", &config);
        let mut bystander = node.subscriber(&[">"]);
        rejected(hub.accept().0, case);
        await_complaint(&node, 0);
        assert_eq!(heard(&mut bystander), [""; 0]);
        if case == &cases[cases.len() - 1] {
            let mut again = hub.accept();
            again.say(&info);
            assert!(again.line().starts_with("CONNECT "));
        }
    }
}

const KINDS: [Port; 4] = [Port::Client, Port::Route, Port::Leaf, Port::Gateway];

/// Each of these kinds of peers, with each port that is not for it.
fn wrong_ports(kinds: &[Port]) -> Vec<(Port, Port)> {
    let all = kinds.iter().flat_map(|it| KINDS.map(|port| (*it, port)));
    all.filter(|(kind, port)| kind != port).collect()
}

#[test]
fn each_port_rejects_the_connect_of_each_other_kind() {
    let back = ClosedPort::take();
    let connect = |kind| match kind {
        Port::Route => connect_line("other").replace("\"C\"", "\"near\""),
        Port::Leaf => leaf_connect("other", r#","cluster":"shop""#) + "LS+ x\r\n",
        Port::Gateway => gateway_connect("") + &gateway_info(back.address(), INTEREST_ONLY),
        _ => "CONNECT {\"verbose\":false,\"lang\":\"go\",\"version\":\"1.0\"}\r\n".to_owned(),
    };
    // Each case has a server, since the log leaves out refusals that follow each other closely.
    each(&wrong_ports(&KINDS), |(kind, port)| {
        let node = with_all_ports(SYSTEM);
        let mut bystander = node.subscriber(&[">"]);
        let message = match kind {
            Port::Client => "PUB x 0\r\n\r\n",
            Port::Leaf => "LMSG x 0\r\n\r\n",
            _ => "RMSG $G x 0\r\n\r\n",
        };
        let before = complaints(&node);
        let said = connect(kind) + message;
        let answer = rejected(greeted(node.address(port)), said);
        assert!(answer.contains("-ERR"), "{answer}");
        await_complaint(&node, before);
        assert_eq!(heard(&mut bystander), [""; 0]);
    });
}

#[test]
fn a_server_that_dials_the_wrong_port_says_so() {
    each(&[Trunkline(1), NatsServer], |brand| {
        let target = Node::start(brand, "near", &format!("{ALL_PORTS}{SYSTEM}"));
        let _service = target.subscriber(&["help"]);
        each(&wrong_ports(&KINDS[1..]), |(kind, port)| {
            let url = target.url(port, "");
            let config = match kind {
                Port::Route => format!("cluster {{ name: near, @route, routes: [{url:?}] }}"),
                Port::Leaf => dialling(&url, ""),
                _ => format!(
                    "gateway {{ name: far, @gateway, gateways: [{{ name: near, url: {url:?} }}] }}"
                ),
            };
            let node = Node::start(Trunkline(1), "far", &config);
            let names_it = |line: &str| line.contains("[ERR]") && line.contains(" port");
            eventually("the log names the port", || {
                require(node.log().lines().any(names_it), "")
            });
            assert_eq!(node.client().request("help", &[], b"").status(), Some(503));
        });
    });
}
