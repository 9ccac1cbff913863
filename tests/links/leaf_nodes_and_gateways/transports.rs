//! TLS, WebSocket, compression and proxies under a link.

use crate::links::nodes::{
    Node, PAIRS, Port, certificates, check_all_reach_all, dialling, each, gateway, settle,
};
use crate::support::narrow_link::NarrowLink;

#[test]
fn expensive_tls_begins_behind_the_info_or_before_it() {
    let certificates = certificates();
    let cases = [("false", "false"), ("true", "true"), ("\"50ms\"", "false")];
    each(&PAIRS, |[hub, leaf]| {
        each(&cases, |(of_hub, of_leaf)| {
            let tls = |first| certificates.block(&format!("timeout: 20, handshake_first: {first}"));
            let hub = Node::start(
                hub,
                "hub",
                &format!("leafnodes {{ @leaf, {} }}", tls(of_hub)),
            );
            let config = dialling(&hub.url(Port::Leaf, ""), &tls(of_leaf));
            check_all_reach_all(&[&hub, &Node::start(leaf, "leaf", &config)]);
        });
    });
}

#[test]
fn a_leaf_node_does_not_trust_another_authority() {
    let own = certificates();
    let other = certificates();
    each(&PAIRS[..1], |[hub, leaf]| {
        let hub = Node::start(
            hub,
            "hub",
            &format!("leafnodes {{ @leaf, {} }}", own.block("timeout: 20")),
        );
        let leaf = Node::start(
            leaf,
            "leaf",
            &dialling(&hub.url(Port::Leaf, ""), &other.block("timeout: 20")),
        );
        leaf.await_log("certificate");
        assert!(!hub.log().contains("Remote: \"leaf\""));
    });
}

#[test]
fn gateways_show_each_other_certificates() {
    let certificates = certificates();
    let tls = certificates.block("timeout: 20");
    each(&PAIRS, |[east, west]| {
        let east = Node::start(east, "e", &gateway("east", &[], &tls));
        let west = Node::start(west, "w", &gateway("west", &[("east", &east)], &tls));
        check_all_reach_all(&[&east, &west]);
    });
}

#[test]
fn a_leaf_node_comes_over_websocket() {
    let certificates = certificates();
    let tls = certificates.block("timeout: 20");
    let cases = [
        ("ws", "no_tls: true", "compression: off"),
        (
            "ws",
            "no_tls: true",
            "ws_no_masking: true, compression: s2_fast",
        ),
        ("wss", &*tls, &*tls),
    ];
    each(&PAIRS, |[hub, leaf]| {
        each(&[0, 1, 2], |case: usize| {
            let (scheme, of_hub, of_leaf) = cases[case];
            let hub = Node::hub(hub, &format!("websocket {{ @websocket, {of_hub} }}"));
            let config = dialling(
                &format!("{scheme}://{}", hub.address(Port::Websocket)),
                of_leaf,
            );
            check_all_reach_all(&[&hub, &Node::start(leaf, "leaf", &config)]);
        });
    });
}

#[test]
fn s2_makes_messages_smaller_if_both_sides_want_it() {
    const BYTES: usize = 500_000;
    each(&PAIRS, |[hub, leaf]| {
        each(
            &[("s2_fast", true), ("off", false)],
            |(mode, is_compressed)| {
                let hub = Node::start(hub, "hub", "leafnodes { @leaf, compression: s2_fast }");
                let link = NarrowLink::to(hub.address(Port::Leaf));
                let config = dialling(
                    &format!("nats://{}", link.address),
                    &format!("compression: {mode}"),
                );
                let leaf = Node::start(leaf, "leaf", &config);
                for (from, to) in [(&hub, &leaf), (&leaf, &hub)] {
                    let mut subscriber = to.subscriber(&[&to.name]);
                    settle(from, to);
                    let before = link.bytes();
                    let body = vec![b'x'; BYTES];
                    from.client().raw.publish_and_sync(&to.name, &body);
                    assert!(subscriber.next().body == body);
                    assert_eq!(link.bytes() - before < BYTES / 2, is_compressed);
                }
            },
        );
    });
}

#[test]
fn a_leaf_node_dials_through_an_http_proxy() {
    each(&[PAIRS[0], PAIRS[2]], |[hub, leaf]| {
        let hub = Node::hub(hub, "websocket { @websocket, no_tls: true }");
        let target = hub.address(Port::Websocket);
        let proxy = NarrowLink::proxy_to(target);
        let block = format!(
            "proxy {{ url: \"http://{}\", username: u, password: p }}",
            proxy.address
        );
        let leaf = Node::start(leaf, "leaf", &dialling(&format!("ws://{target}"), &block));
        check_all_reach_all(&[&hub, &leaf]);
        let request = &proxy.requests()[0];
        assert!(
            request.starts_with(&format!("CONNECT {target} HTTP/1.1\r\n")),
            "{request}"
        );
        assert!(
            request.contains("Proxy-Authorization: Basic dTpw\r\n"),
            "{request}"
        );
        assert!(proxy.bytes() > 100_000);
    });
}
