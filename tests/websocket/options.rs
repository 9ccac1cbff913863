//! Single keys of the `websocket` block have the same effect on both servers.

use crate::support::http::get;
use crate::support::tokens::{free, token, unlimited};
use crate::support::websocket::{WebSocket, request, response};
use crate::support::{RawClient, Server};
use crate::websocket::{PLAIN, QUIET, is_let_in, on_each};
use nkeys::KeyPair;
use serde_json::{Value, json};

/// The head of the response to these bytes.
fn answer_to(server: &Server, asked: &str) -> String {
    let mut raw = RawClient::connect(server.websocket()).expect("the server accepts connections");
    raw.send(asked.as_bytes()).expect("the server reads");
    response(&mut raw).expect("the server answers")
}

#[test]
fn jwt_cookie_logs_in_with_a_bearer_token() {
    let operator = KeyPair::new_operator();
    let account = KeyPair::new_account();
    let limits = json!({"limits": unlimited()});
    let realm = format!(
        "operator: {}\nresolver: MEMORY\nresolver_preload: {{ {}: {} }}",
        token(&operator, &operator, "operator", json!({}), json!({})),
        account.public_key(),
        token(&operator, &account, "account", limits, json!({})),
    );
    let user = |signer: &KeyPair, is_bearer: bool, kind: &str| {
        let mut claims = free();
        claims["bearer_token"] = json!(is_bearer);
        claims["allowed_connection_types"] = json!([kind]);
        token(signer, &KeyPair::new_user(), "user", claims, json!({}))
    };
    let bearer = user(&account, true, "WEBSOCKET");
    let foreign = user(&KeyPair::new_account(), true, "WEBSOCKET");
    on_each(&format!("{PLAIN}, jwt_cookie: j"), &realm, |server, _| {
        let cookie = |token: &str| format!("Cookie: other=1; j={token}\r\n");
        assert!(is_let_in(server, &cookie(&bearer), QUIET));
        for (why, headers) in [
            ("no cookie", String::new()),
            ("another name", format!("Cookie: k={bearer}\r\n")),
            ("no token", cookie("a.b.c")),
            ("an unknown account", cookie(&foreign)),
            ("no bearer", cookie(&user(&account, false, "WEBSOCKET"))),
            ("TCP only", cookie(&user(&account, true, "STANDARD"))),
        ] {
            assert!(!is_let_in(server, &headers, QUIET), "{why}");
        }
        // A token in `CONNECT` counts instead of the cookie.
        let with = |token: &str| json!({"verbose": false, "jwt": token}).to_string();
        assert!(is_let_in(server, &cookie(&foreign), &with(&bearer)));
        assert!(!is_let_in(server, &cookie(&bearer), &with(&foreign)));
    });
}

/// The address is for the `connect_urls` of a cluster. A single server only shows it in `/varz`.
#[test]
fn advertise_does_not_change_the_info_of_a_single_server() {
    let block = format!("{PLAIN}, advertise: \"web.example:443\"");
    let clients = "client_advertise: \"tcp.example:4000\"";
    on_each(&block, clients, |server, _| {
        let line = WebSocket::connect(server.websocket(), "").line();
        let info: Value = serde_json::from_str(line.trim_start_matches("INFO ")).expect("JSON");
        assert_eq!(info["host"], "127.0.0.1");
        assert_eq!(info["port"], server.websocket().port());
        assert!(!line.contains("connect_urls"), "{line}");
        let varz = get(server.monitor(), "/varz").expect("a page").json();
        assert_eq!(varz["websocket"]["advertise"], "web.example:443");
        WebSocket::join(server.websocket(), "", QUIET);
    });
}

#[test]
fn proxy_protocol_is_for_the_client_port_only() {
    on_each(PLAIN, "proxy_protocol: true", |server, _| {
        let usual = request(server.websocket(), "");
        let header = "PROXY TCP4 192.0.2.7 192.0.2.8 1000 2000\r\n";
        let head = answer_to(server, &format!("{header}{usual}"));
        assert!(head.starts_with("HTTP/1.1 400 "), "{head}");
        WebSocket::join(server.websocket(), "", QUIET);
    });
}

#[test]
fn same_origin_compares_scheme_host_and_port() {
    on_each(&format!("{PLAIN}, same_origin: true"), "", |server, _| {
        let address = server.websocket();
        for (origin, status) in [
            (format!("http://{address}"), 101),
            (format!("https://{address}"), 403),
            (format!("http://{}", address.ip()), 403),
            (format!("http://b.example:{}", address.port()), 403),
            ("null".to_owned(), 403),
        ] {
            let head = answer_to(server, &request(address, &format!("Origin: {origin}\r\n")));
            let expected = format!("HTTP/1.1 {status} ");
            assert!(head.starts_with(&expected), "{origin}: {head}");
        }
    });
}

#[test]
fn headers_come_with_the_upgrade() {
    let block = format!("{PLAIN}, headers {{ X-Own: \"a b\" }}");
    on_each(&block, "", |server, _| {
        let head = answer_to(server, &request(server.websocket(), ""));
        assert!(head.contains("\r\nX-Own: a b\r\n"), "{head}");
    });
}

#[test]
fn handshake_timeout_ends_half_a_request() {
    let block = format!("{PLAIN}, handshake_timeout: \"300ms\"");
    on_each(&block, "", |server, _| {
        let mut raw = RawClient::connect(server.websocket()).expect("a connection");
        // The time may be over already on a busy machine.
        let _ = raw.send(b"GET / HTTP/1.1\r\n");
        while raw.line().is_ok() {}
        assert!(raw.has_ended());
    });
}

#[test]
fn the_times_of_the_block_replace_those_of_the_server() {
    let block = format!("{PLAIN}, authorization {{ timeout: 0.3 }}");
    let usual = "authorization { token: t, timeout: 600 }";
    on_each(&block, usual, |server, _| {
        let mut silent = WebSocket::connect(server.websocket(), "");
        silent.line();
        assert_eq!(silent.line(), "-ERR 'Authentication Timeout'");
    });
    let block = format!("{PLAIN}, ping_interval: \"300ms\"");
    on_each(&block, "ping_interval: \"10m\"", |server, _| {
        let mut deaf = WebSocket::connect(server.websocket(), "");
        deaf.line();
        deaf.say(&format!("CONNECT {QUIET}\r\n"));
        assert_eq!(deaf.line(), "-ERR 'Stale Connection'");
    });
}
