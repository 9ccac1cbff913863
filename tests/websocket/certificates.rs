//! The WebSocket port has a `tls` block of its own: client certificates, and reloads.

use crate::support::http::get;
use crate::support::websocket::{WebSocket, request, response};
use crate::support::{Certificates, RawClient, Server};
use crate::websocket::{QUIET, on_each};
use std::io;

fn block(certificates: &Certificates, more: &str) -> String {
    format!("port: -1, host: 127.0.0.1, {}", certificates.block(more))
}

/// A connection to a server of this name. The client presents the certificate `shown`.
fn secured(
    server: &Server,
    certificates: &Certificates,
    name: &'static str,
    shown: Option<&str>,
) -> io::Result<RawClient> {
    let mut raw = RawClient::connect(server.websocket())?;
    raw.secure(&certificates.client_of(rustls::ALL_VERSIONS, shown), name)?;
    Ok(raw)
}

/// Sends `CONNECT <options>` and `PING`. Returns the client with the answer.
fn log_in(server: &Server, raw: io::Result<RawClient>, options: &str) -> (WebSocket, String) {
    let mut web = WebSocket::over(raw.expect("a handshake"), server.websocket(), "");
    web.line();
    web.say(&format!("CONNECT {options}\r\nPING\r\n"));
    let answer = web.line();
    (web, answer)
}

#[test]
fn verify_admits_only_certificates_of_the_authority() {
    let certificates = Certificates::create();
    certificates.issue_client("ann", "ann@example.com");
    let other = Certificates::create();
    other.issue_client("eve", "ann@example.com");
    for file in ["eve.pem", "eve.key"] {
        std::fs::copy(other.path(file), certificates.path(file)).expect("the file is copied");
    }
    on_each(&block(&certificates, "verify: true"), "", |server, _| {
        let with = |shown| secured(server, &certificates, "localhost", shown);
        assert_eq!(log_in(server, with(Some("ann")), QUIET).1, "PONG");
        for shown in [None, Some("eve")] {
            // With TLS 1.3, the client learns of the refusal after its part of the handshake.
            let head = with(shown).and_then(|mut raw| {
                raw.send(request(server.websocket(), "").as_bytes())?;
                response(&mut raw)
            });
            let error = head.expect_err("the server refuses the client");
            assert_ne!(error.kind(), io::ErrorKind::TimedOut, "{shown:?}");
        }
        // The client port needs no certificate.
        server.join(QUIET);
    });
}

#[test]
fn verify_and_map_takes_the_user_from_the_certificate() {
    let certificates = Certificates::create();
    certificates.issue_client("ann", "ann@example.com");
    certificates.issue_client("eve", "eve@example.com");
    let users = r#"authorization { timeout: 60, users: [
        {user: "ann@example.com", permissions: {publish: {deny: secret}}}
        {user: bob, password: b} ] }"#;
    let block = block(&certificates, "verify_and_map: true");
    on_each(&block, users, |server, _| {
        let with = |shown| secured(server, &certificates, "localhost", Some(shown));
        let (mut ann, answer) = log_in(server, with("ann"), QUIET);
        assert_eq!(answer, "PONG");
        let page = |path| get(server.monitor(), path).expect("a page").json();
        let connection = &page("/connz?auth=true")["connections"][0];
        assert_eq!(connection["authorized_user"], "ann@example.com");
        assert_eq!(connection["tls_version"], "1.3");
        assert_eq!(page("/varz")["websocket"]["tls_map"], true);
        ann.say("PUB secret 0\r\n\r\n");
        let denied = "-ERR 'Permissions Violation for Publish to \"secret\"'";
        assert_eq!(ann.line(), denied);

        let as_bob = r#"{"verbose":false,"user":"bob","pass":"b"}"#;
        for options in [QUIET, as_bob] {
            let (_, answer) = log_in(server, with("eve"), options);
            assert_eq!(answer, "-ERR 'Authorization Violation'", "{options}");
        }
        // Passwords still count on the client port.
        server.join(as_bob);
    });
}

#[test]
fn a_reload_replaces_the_certificate_and_nothing_else() {
    let certificates = Certificates::create();
    certificates.issue_server("next", "next.example");
    let first = block(&certificates, "");
    let next = first
        .replace("server.pem", "next.pem")
        .replace("server.key", "next.key");
    on_each(&first, "", |server, _| {
        let to = |name| secured(server, &certificates, name, None);
        let (mut old, _) = log_in(server, to("localhost"), QUIET);
        old.say("SUB a 1\r\nPING\r\n");
        assert_eq!(old.line(), "PONG");
        assert!(to("next.example").is_err());

        let reload = |block: &str| server.reload(&format!("websocket {{ {block} }}\n"));
        assert_eq!(reload(&next), Ok(true), "{}", server.log());
        assert!(to("localhost").is_err());
        let (mut new, _) = log_in(server, to("next.example"), QUIET);
        new.say("PUB a 2\r\nhi\r\n");
        assert_eq!([(); 2].map(|()| old.line()), ["MSG a 1 2", "hi"]);

        assert_eq!(reload(&format!("compression: true, {first}")), Ok(false));
        let rejection = "config reload not supported for Websocket";
        assert!(server.log().contains(rejection), "{}", server.log());
        assert_eq!(log_in(server, to("next.example"), QUIET).1, "PONG");
    });
}
