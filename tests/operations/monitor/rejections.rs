//! Each port and each protocol counts what it refuses, and a failed login names its cause.

use super::listed;
use crate::links::nodes::{Brand, Node, Port};
use crate::mqtt::device::{Hello, QOS_1};
use crate::support::actors::TEST_TIMEOUT;
use crate::support::cluster::{eventually, require};
use crate::support::http::{get, get_with};
use crate::support::streaming::{StanClient, StanServer, all_of};
use crate::support::tokens::{free, sign, token};
use crate::support::{Launch, Server, wait_until};
use nkeys::KeyPair;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

const BRAND: Brand = Brand::Trunkline(2);

fn start(config: &str) -> Node {
    Node::start(BRAND, "one", config)
}

fn rows(server: &Server) -> Vec<Value> {
    listed(server, "failures&expected=1")
}

/// Waits for the row of a failure.
#[track_caller]
fn row(server: &Server, failure: &str) -> Value {
    let find = || rows(server).into_iter().find(|it| it["failure"] == failure);
    let has_come = wait_until(TEST_TIMEOUT, || find().is_some());
    assert!(has_come, "no {failure} in {:?}", rows(server));
    find().expect("a row stays for minutes")
}

#[track_caller]
fn assert_unexpected(server: &Server, failure: &str) {
    assert_eq!(row(server, failure)["expected"], false);
}

#[track_caller]
fn assert_expected(server: &Server, failure: &str) {
    assert_eq!(row(server, failure)["expected"], true);
}

fn send_until_closed(address: SocketAddr, text: &str) {
    let mut stream = TcpStream::connect(address).expect("the server accepts");
    stream
        .set_read_timeout(Some(TEST_TIMEOUT))
        .expect("a socket");
    stream.write_all(text.as_bytes()).expect("the server reads");
    // The server may reset the connection.
    let _ = stream.read_to_end(&mut Vec::new());
}

fn fail_login(node: &Node, port: Port, connect: &Value) {
    send_until_closed(node.address(port), &format!("CONNECT {connect}\r\n"));
}

#[test]
fn a_silent_callout_service_is_distinguished_from_a_wrong_password() {
    let node = start(&format!(
        "authorization {{ timeout: 1, users: [{{ user: auth, password: p }}]
           auth_callout {{ issuer: {}, auth_users: [auth] }} }}",
        KeyPair::new_account().public_key()
    ));
    fail_login(&node, Port::Client, &json!({"user": "ann", "pass": "p"}));
    let silent = row(node.server(), "refused_connection.callout_unavailable");
    assert_eq!(silent["text"], "the auth callout service is not responding");
    assert_eq!(rows(node.server()).len(), 1, "a login counts once");
    let metrics = get(node.server().monitor(), "/metrics").expect("the server replies");
    let labels = r#"reason="authentication_failure",expected="false",cause="callout_unavailable""#;
    assert!(metrics.text().contains(labels));
    fail_login(&node, Port::Client, &json!({"user": "auth", "pass": "x"}));
    assert_unexpected(node.server(), "refused_connection.authentication_failure");
}

#[test]
fn a_password_check_that_takes_too_long_counts_as_a_timeout() {
    let hash = format!("$2a$18${}", ".".repeat(53));
    let node = start(&format!(
        "authorization {{ timeout: 1, user: ann, password: {hash:?} }}"
    ));
    fail_login(&node, Port::Client, &json!({"user": "ann", "pass": "p"}));
    assert_unexpected(node.server(), "refused_connection.logins_overloaded");
    let metrics = get(node.server().monitor(), "/metrics").expect("the server replies");
    let labels = r#"reason="authentication_timeout",expected="false",cause="logins_overloaded""#;
    assert!(metrics.text().contains(labels));
}

#[test]
fn a_silent_oidc_provider_is_distinguished_from_an_expired_token() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let issuer = format!("http://{}", silent.local_addr().expect("an address"));
    let node = start(&format!(
        "accounts {{ A {{ users: [{{ user: a, password: p }}] }} }}
         authorization {{ timeout: 1, oidc: [{{ issuer: {issuer:?}, audience: nats
           algorithms: [ES256], rules: [{{ claims {{ sub: ann }}, account: A }}] }}] }}"
    ));
    for (expiry, name) in [(u32::MAX, "oidc_unavailable"), (1, "token_expired")] {
        let claims = json!({"iss": issuer, "aud": "nats", "sub": "ann", "exp": expiry});
        let header = r#"{"alg":"ES256","kid":"one"}"#;
        let token = sign(&KeyPair::new_user(), header, &claims.to_string());
        fail_login(&node, Port::Client, &json!({"auth_token": token}));
        assert_unexpected(node.server(), &format!("refused_connection.{name}"));
    }
}

#[test]
fn a_broken_resolver_is_distinguished_from_an_unknown_account() {
    let resolver = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = resolver.local_addr().expect("an address");
    // The first request is the check at the start.
    std::thread::spawn(move || {
        for (status, mut stream) in [200, 404, 500].iter().zip(resolver.incoming().flatten()) {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            lines.take_while(|line| !line.is_empty()).for_each(drop);
            let head =
                format!("HTTP/1.0 {status} -\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
            stream.write_all(head.as_bytes()).expect("the server reads");
        }
    });
    let key = KeyPair::new_operator();
    let operator = token(&key, &key, "operator", json!({}), json!({}));
    let node = start(&format!(
        "operator: {operator}\nresolver: URL(http://{address}/)"
    ));
    for (base, name) in [
        (json!({}), "unknown_account"),
        (json!({}), "resolver_unavailable"),
        (json!({"exp": 1}), "token_expired"),
    ] {
        let account = KeyPair::new_account();
        let jwt = token(&account, &KeyPair::new_user(), "user", free(), base);
        fail_login(&node, Port::Client, &json!({"jwt": jwt}));
        assert_unexpected(node.server(), &format!("refused_connection.{name}"));
    }
}

#[test]
fn a_foreign_origin_is_distinguished_from_a_probe_of_the_websocket_port() {
    let node = start("websocket { @websocket, no_tls: true, same_origin: true }");
    let address = node.address(Port::Websocket);
    send_until_closed(address, "GET / HTTP/1.1\r\nHost: here\r\n\r\n");
    assert_expected(node.server(), "refused_connection.websocket_upgrade");
    let upgrade = "GET / HTTP/1.1\r\nHost: here\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
                   Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\
                   Origin: http://elsewhere\r\n\r\n";
    send_until_closed(address, upgrade);
    assert_unexpected(node.server(), "refused_connection.websocket_origin");
    assert_eq!(rows(node.server()).len(), 2, "each counts once");
}

#[test]
fn a_route_with_a_wrong_password_is_counted() {
    let node = start("cluster { name: c, @route, authorization { user: r, password: p } }");
    fail_login(&node, Port::Route, &json!({"user": "r", "pass": "x"}));
    assert_unexpected(node.server(), "refused_connection.link_authentication");
}

#[test]
fn a_handshake_that_makes_space_for_a_newer_one_is_counted() {
    let node =
        start("cluster { name: c, @route, authorization { user: r, password: p, timeout: 60 } }");
    let connect = |_| TcpStream::connect(node.address(Port::Route)).expect("the server accepts");
    let _silent: Vec<_> = (0..=256).map(connect).collect();
    assert_unexpected(node.server(), "refused_connection.link_handshakes");
}

#[test]
fn the_http_gateway_counts_its_rejections() {
    let node = start(r#"http_gateway { listen: "127.0.0.1:-1", no_tls: true }"#);
    let gateway = node.server().gateway();
    get(gateway, "/nothing").expect("a reply");
    assert_expected(node.server(), "refused_request.http_not_found");
    get_with(gateway, "/v1/openapi.json", "Origin: http://elsewhere\r\n").expect("a reply");
    assert_unexpected(node.server(), "refused_request.http_forbidden");
}

#[test]
fn rejected_system_requests_and_removed_users_are_counted() {
    let config = "accounts { S { users: [{ user: sam, password: p }] } }, system_account: S";
    let mut node = start(config);
    let mut client = node.client_of("sam");
    client.request("$SYS.REQ.SERVER.PING.CONNZ", &[], b"{");
    assert_unexpected(node.server(), "refused_request.system_bad_request");
    node.reload(&config.replace("sam", "sue"));
    assert_expected(node.server(), "disconnected.reconfigured");
}

#[test]
fn a_stream_without_acks_counts_its_rejections() {
    let node = start("jetstream { @store }");
    let mut client = node.client();
    client.add_stream("S", r#""subjects":["s"],"no_ack":true,"max_msg_size":1"#);
    client.send("s", "", &[], b"long");
    assert_unexpected(node.server(), "refused_publish.max_msg_size");
}

#[test]
fn a_message_that_a_clean_member_takes_with_it_raises_an_alert() {
    let node = crate::mqtt::server(BRAND, "", "");
    let mut member = Hello::clean("m").at(&node).subscribed("$share/g/t", 1);
    let mut publisher = Hello::clean("p").at(&node);
    publisher.publish(QOS_1, "t", "finished");
    member.take();
    publisher.publish(QOS_1, "t", "lost");
    member.peek();
    member.leave();

    assert_eq!(row(node.server(), "dropped.mqtt_member_left")["count"], 1);
    eventually("it is an alert", || {
        let alerts = listed(node.server(), "troubles");
        require(alerts.iter().any(|alert| alert["kind"] == "dropped"), "")
    });
}

#[test]
fn each_message_that_an_mqtt_session_loses_is_counted() {
    let node = crate::mqtt::server(BRAND, "max_session_bytes: 10KB", "");
    Hello::persistent("s").at(&node).subscribed("#", 1).leave();
    let mut publisher = Hello::clean("p").at(&node);
    (0..50).for_each(|_| publisher.publish(QOS_1, "a", &"x".repeat(1000)));
    assert_unexpected(node.server(), "dropped.max_session_bytes");
    Hello::clean("s").at(&node).leave();
    assert_expected(node.server(), "dropped.mqtt_session_ended");
    eventually("all messages are counted", || {
        let dropped = rows(node.server())
            .into_iter()
            .filter(|it| it["outcome"] == "dropped");
        let count: u64 = dropped.filter_map(|it| it["count"].as_u64()).sum();
        require(count == 50, count)
    });
}

#[test]
fn a_device_that_acknowledges_nothing_raises_an_alert() {
    let node = crate::mqtt::server(BRAND, "ack_wait: 100ms", "");
    let _device = Hello::persistent("s").at(&node).subscribed("a", 1);
    Hello::clean("p").at(&node).publish(QOS_1, "a", "x");
    eventually("it is a trouble", || {
        let all = listed(node.server(), "troubles");
        require(
            all.iter()
                .any(|it| it["failure"] == "repeated.mqtt_ack_wait"),
            json!(all),
        )
    });
}

#[test]
fn errors_of_nats_streaming_are_counted() {
    let stan = StanServer::start(Launch::trunkline(2), "limits { max_channels: 1 }");
    let mut client = stan.client("ann");
    client.publish("first", "data");
    assert!(client.try_publish("second", "data").is_err());
    assert_unexpected(stan.server(), "refused_publish.stan_publish");
    assert!(client.try_subscribe(all_of("a.*")).is_err());
    assert_unexpected(stan.server(), "refused_request.stan_subscription");
    let mut invalid = StanClient::unregistered(stan.address(), "a:b", "");
    assert!(invalid.register().is_err());
    assert_unexpected(stan.server(), "refused_request.stan_connect");
}
