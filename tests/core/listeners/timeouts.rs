//! `handshake_timeout` of WebSocket holds for TLS and the request together. The other limits are
//! far longer than a test waits, so no test depends on speed.

use super::{WITHIN, block_on, both_servers, check, http2, start};
use crate::support::websocket::WebSocket;
use crate::support::{Certificates, Launch, RawClient};
use std::time::Duration;

fn config(certificates: &Certificates, own: &str, of_tls: &str) -> String {
    let tls = certificates.block(of_tls);
    format!("websocket {{ listen: '127.0.0.1:-1', {own}\n{tls} }}")
}

#[test]
fn a_short_handshake_timeout_ends_a_silent_client_before_tls() {
    let certificates = Certificates::create();
    for launch in both_servers() {
        let config = config(&certificates, "handshake_timeout: '300ms'", "timeout: 600");
        let server = start(launch, &config);
        let mut silent = RawClient::connect(server.websocket()).expect("a connection");
        silent
            .patience(WITHIN / 3)
            .end()
            .expect("the server closes it");
    }
}

#[test]
fn a_long_handshake_timeout_leaves_tls_its_time() {
    let certificates = Certificates::create();
    for launch in both_servers() {
        let server = start(
            launch,
            &config(&certificates, "handshake_timeout: '60s'", ""),
        );
        let mut slow = RawClient::connect(server.websocket()).expect("a connection");
        // Longer than the default of `tls { timeout }` on other ports.
        slow.silence(Duration::from_millis(2500))
            .expect("the server waits");
        slow.secure(&certificates.client(), "localhost")
            .expect("a handshake");
        let mut client = WebSocket::over(slow, server.websocket(), "");
        assert!(client.line().starts_with("INFO "));
    }
}

#[test]
fn the_handshake_timeout_ends_http2_without_a_request() {
    let certificates = Certificates::create();
    let config = config(&certificates, "http2: true, handshake_timeout: '3s'", "");
    let server = start(Launch::trunkline(1), &config);
    block_on(async {
        let connection = http2(server.websocket(), &certificates).await;
        let closed = async {
            while !connection.is_closed() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        // An idle connection would stay for 30 s.
        let closed = tokio::time::timeout(Duration::from_secs(25), closed).await;
        closed.expect("the server closes it");
    });
}

#[test]
fn the_timeouts_of_websocket_may_be_plain_seconds() {
    let config = "websocket { port: 8080, no_tls: true\n\
                  handshake_timeout: 5, authorization { timeout: 100 } }";
    let (is_valid, text) = check(config.as_bytes(), &[]);
    assert!(is_valid, "{text}");
}
