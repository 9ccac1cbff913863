//! WebSocket over HTTP/2 (RFC 8441), on the same port as over HTTP/1.1. Only Trunkline has it.

use crate::support::websocket::{WebSocket, frame};
use crate::support::{Certificates, Launch, RawClient, Server, http, wait_until};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::ext::Protocol;
use hyper::upgrade::Upgraded;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use trunkline::wire::websocket::head::{FrameHeader, Opcode};

const WITHIN: Duration = Duration::from_secs(120);

struct Stream(TokioIo<Upgraded>);

impl Stream {
    async fn open(
        connection: &mut SendRequest<String>,
        origin: &str,
    ) -> Result<Stream, StatusCode> {
        let request = Request::connect("https://localhost/")
            .extension(Protocol::from_static("websocket"))
            .header("sec-websocket-version", "13")
            .header("origin", origin)
            .header("cookie", "other=1")
            .header("cookie", "token=secret");
        let response = connection
            .send_request(request.body(String::new()).expect("a request"))
            .await
            .expect("a response");
        if response.status() != StatusCode::OK {
            return Err(response.status());
        }
        assert_eq!(response.headers()["x-own"], "yes");
        let mut stream = Stream(TokioIo::new(
            hyper::upgrade::on(response).await.expect("a stream"),
        ));
        stream.say("CONNECT {\"verbose\":false}\r\nPING\r\n").await;
        stream.read_until(b"PONG\r\n").await;
        Ok(stream)
    }

    async fn say(&mut self, text: &str) {
        let frame = frame(
            FrameHeader::new(Opcode::Binary, text.len()),
            text.as_bytes(),
        );
        self.0.write_all(&frame).await.expect("the server reads");
    }

    /// Returns how many bytes have come.
    async fn read_until(&mut self, end: &[u8]) -> usize {
        let mut bytes = Vec::new();
        while !bytes.ends_with(end) {
            bytes.push(self.0.read_u8().await.expect("a byte"));
        }
        bytes.len()
    }
}

async fn connect(server: &Server, certificates: &Certificates) -> SendRequest<String> {
    let mut config = Arc::unwrap_or_clone(certificates.client());
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let socket = tokio::net::TcpStream::connect(server.websocket())
        .await
        .expect("a connection");
    let tls = tokio_rustls::TlsConnector::from(Arc::new(config))
        .connect("localhost".try_into().expect("a name"), socket);
    let stream = TokioIo::new(tls.await.expect("a handshake"));
    let (requests, connection) = handshake(TokioExecutor::new(), stream)
        .await
        .expect("HTTP/2");
    tokio::spawn(connection);
    requests
}

#[test]
fn each_stream_is_a_client() {
    let certificates = Certificates::create();
    let block = format!(
        "websocket {{ listen: \"127.0.0.1:-1\", http2: true, same_origin: true, token_cookie: token\n\
         headers {{ X-Own: \"yes\" }}\n{} }}\nauthorization {{ token: secret, timeout: 60 }}",
        certificates.block("timeout: 60")
    );
    let server = Launch::trunkline(2)
        .flags(["-m", "-1"])
        .config_line(&block)
        .start()
        .expect("it starts");
    let clients = || {
        http::get(server.monitor(), "/connz")
            .expect("a page")
            .json()
    };

    let mut raw = RawClient::connect(server.websocket()).expect("a connection");
    raw.secure(&certificates.client(), "localhost")
        .expect("a handshake");
    let mut old = WebSocket::over(raw, server.websocket(), "Cookie: token=secret\r\n");
    old.line();
    old.say("CONNECT {\"verbose\":false}\r\nSUB a 1\r\nPING\r\n");
    assert_eq!(old.line(), "PONG");

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let dialogue = async {
        let mut connection = connect(&server, &certificates).await;
        let foreign = Stream::open(&mut connection, "https://example.com").await;
        assert_eq!(foreign.err(), Some(StatusCode::FORBIDDEN));
        let mut streams = Vec::new();
        for _ in 0..100 {
            streams.push(
                Stream::open(&mut connection, "https://localhost")
                    .await
                    .expect("a stream"),
            );
        }
        let page = clients();
        let last = &page["connections"][100];
        assert_eq!(
            [&last["type"], &last["tls_version"], &last["ip"]],
            ["websocket", "1.3", "127.0.0.1"]
        );
        streams[1].say("SUB a 1\r\nPING\r\n").await;
        streams[1].read_until(b"PONG\r\n").await;
        streams[0]
            .say(&format!("PUB a 500000\r\n{}!\r\n", " ".repeat(499_999)))
            .await;
        assert!(streams[1].read_until(b" !\r\n").await > 500_000);

        // One more stream has to wait until another one ends, here by a broken rule.
        let mut extra = std::pin::pin!(Stream::open(&mut connection, "https://localhost"));
        assert!(
            timeout(Duration::from_millis(200), &mut extra)
                .await
                .is_err()
        );
        let mut rude = streams.remove(2);
        rude.0
            .write_all(b"\x82\x00")
            .await
            .expect("the server reads");
        rude.read_until(b"\x03\xeamask bit missing").await;
        drop(rude);
        extra.await.expect("a stream");
    };
    runtime
        .block_on(async { timeout(WITHIN, dialogue).await })
        .expect("in time");
    assert_eq!(old.line(), "MSG a 1 500000");
    drop(runtime);
    assert!(wait_until(WITHIN, || clients()["num_connections"] == 1));
}
