//! Requests of browsers, which carry the cookies of all applications on a host.

use super::{block_on, both_servers, http2, start};
use crate::support::websocket::{frame, request, response};
use crate::support::{Certificates, Launch, RawClient, http};
use hyper::ext::Protocol;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use trunkline::wire::websocket::head::{FrameHeader, Opcode};

const PLAIN: &str = "listen: '127.0.0.1:-1', no_tls: true";
const LOGIN: &str = "authorization { token: secret, timeout: 60 }";

fn large(count: usize) -> Vec<u8> {
    let cookies = (0..count).map(|number| format!("c{number}={}; ", "x".repeat(4000)));
    cookies.collect::<String>().into_bytes()
}

/// Lists of cookies in which `token` is `secret`.
fn jars() -> Vec<Vec<u8>> {
    vec![
        [&large(3)[..], b"token=secret"].concat(),
        [&large(12)[..], b"token=secret"].concat(),
        ["a=b; ".repeat(170).as_bytes(), b"token=secret"].concat(),
        b"token=old; token=secret".to_vec(),
        b"name=caf\xe9; token=secret; other=\xff".to_vec(),
        b"token=secret; token=caf\xe9".to_vec(),
        b"flag; ; token =\"secret\"".to_vec(),
    ]
}

fn greeting() -> Vec<u8> {
    let text = b"CONNECT {\"verbose\":false}\r\nPING\r\n";
    frame(FrameHeader::new(Opcode::Binary, text.len()), text)
}

/// Sends a request with one more header. Returns the head of the response.
fn ask(address: SocketAddr, name: &str, value: &[u8]) -> (RawClient, String) {
    let head = request(address, &format!("{name}: "));
    let head = head.strip_suffix("\r\n").expect("a line end").as_bytes();
    let mut raw = RawClient::connect(address).expect("a connection");
    raw.send(&[head, value, b"\r\n\r\n"].concat())
        .expect("the server reads");
    let head = response(&mut raw).expect("a response");
    (raw, head)
}

#[test]
fn a_cookie_logs_in_beside_any_others() {
    for launch in both_servers() {
        let config = format!("websocket {{ {PLAIN}, token_cookie: token }}\n{LOGIN}");
        let server = start(launch, &config);
        let is_let_in = |jar: &[u8]| {
            let (mut raw, head) = ask(server.websocket(), "Cookie", jar);
            assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
            raw.send(&greeting()).expect("the server reads");
            let mut lines = std::iter::from_fn(|| raw.line().ok());
            lines.any(|line| line.ends_with(b"PONG\r\n"))
        };
        for (number, jar) in jars().iter().enumerate() {
            assert!(is_let_in(jar), "{number}");
        }
        assert!(!is_let_in(b"token=secret; token=other"));
    }
}

#[test]
fn an_origin_that_is_not_utf8_is_not_taken_for_none() {
    for launch in both_servers() {
        let server = start(
            launch,
            &format!("websocket {{ {PLAIN}, same_origin: true }}"),
        );
        let (_, head) = ask(server.websocket(), "Origin", b"http://caf\xe9.example");
        assert!(head.starts_with("HTTP/1.1 403 "), "{head}");
    }
}

#[test]
fn a_cookie_logs_in_over_http2() {
    let certificates = Certificates::create();
    let config = format!(
        "websocket {{ listen: '127.0.0.1:-1', http2: true, token_cookie: token\n{} }}\n{LOGIN}",
        certificates.block("timeout: 60")
    );
    let server = start(Launch::trunkline(1), &config);
    block_on(async {
        let mut connection = http2(server.websocket(), &certificates).await;
        for (number, jar) in jars().iter().enumerate() {
            let mut request = Request::connect("https://localhost/")
                .extension(Protocol::from_static("websocket"))
                .header("sec-websocket-version", "13");
            // With HTTP/2, browsers send a header for each cookie.
            for cookie in jar.split(|byte| *byte == b';') {
                request = request.header("cookie", cookie.trim_ascii());
            }
            let request = request.body(String::new()).expect("a request");
            let response = connection.send_request(request).await.expect("a response");
            assert_eq!(response.status(), StatusCode::OK, "{number}");
            let stream = hyper::upgrade::on(response).await.expect("a stream");
            let mut stream = TokioIo::new(stream);
            stream
                .write_all(&greeting())
                .await
                .expect("the server reads");
            let mut bytes = Vec::new();
            while !bytes.ends_with(b"PONG\r\n") {
                bytes.push(stream.read_u8().await.expect("the client is let in"));
            }
        }
    });
}

/// Checks that a request is answered with `status` whatever its cookies are.
fn takes_all_jars(address: SocketAddr, line: &str, status: &str) {
    let mut headers: Vec<_> = jars()
        .iter()
        .map(|jar| [b"Cookie: ", &jar[..], b"\r\n"].concat())
        .collect();
    headers.push("Cookie: a=b\r\n".repeat(170).into_bytes());
    for (number, headers) in headers.iter().enumerate() {
        let mut raw = RawClient::connect(address).expect("a connection");
        let line = format!("{line} HTTP/1.1\r\nHost: localhost\r\n");
        raw.send(&[line.as_bytes(), headers, b"\r\n"].concat())
            .expect("the server reads");
        let head = response(&mut raw).expect("a response");
        assert!(
            head.starts_with(&format!("HTTP/1.1 {status} ")),
            "{number}: {head}"
        );
    }
}

#[test]
fn the_monitor_answers_beside_any_cookies() {
    for launch in both_servers() {
        let server = start(launch.flags(["-m", "-1"]), "server_name: a");
        takes_all_jars(server.monitor(), "GET /varz", "200");
    }
}

#[test]
fn the_http_gateway_answers_beside_any_cookies() {
    let server = start(Launch::trunkline(1), &format!("http_gateway {{ {PLAIN} }}"));
    let without = http::ask(server.gateway(), "POST", "/v1/publish/a").expect("a reply");
    assert!((200..300).contains(&without.status), "{without:?}");
    takes_all_jars(
        server.gateway(),
        "POST /v1/publish/a",
        &without.status.to_string(),
    );
}

#[test]
fn the_http_gateway_answers_beside_large_cookies_over_http2() {
    let certificates = Certificates::create();
    let tls = certificates.block("timeout: 60");
    let config = format!("http_gateway {{ listen: '127.0.0.1:-1'\n{tls} }}");
    let server = start(Launch::trunkline(1), &config);
    block_on(async {
        let mut connection = http2(server.gateway(), &certificates).await;
        let request = Request::post("https://localhost/v1/publish/a");
        let request = request
            .header("cookie", large(12).trim_ascii())
            .body(String::new());
        let response = connection.send_request(request.expect("a request")).await;
        assert!(response.expect("a response").status().is_success());
    });
}
