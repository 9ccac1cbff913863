//! The HTTP gateway tells by its status whether a stream has stored a message.

use crate::support::jetstream::StoringServer;
use crate::support::{Launch, http};
use std::io::Write;
use std::net::TcpStream;

#[test]
fn the_gateway_answers_a_rejected_message_with_an_error() {
    let gateway = r#"http_gateway { listen: "127.0.0.1:-1", no_tls: true }"#;
    let server = StoringServer::start(Launch::trunkline(1).config_line(gateway));
    let fields = r#""max_msgs":1,"discard":"new","max_msg_size":100"#;
    server.client().add_stream("S", fields);
    for (header, bytes, status, code) in [
        ("Nats-Msg-Id: 1", 1, 200, None),
        ("Nats-Msg-Id: 1", 1, 200, None),
        ("Nats-Msg-Id: 2", 1, 503, Some(10077)),
        ("Nats-Msg-Id: 3", 101, 413, Some(10054)),
        ("Nats-Expected-Last-Sequence: 7", 1, 412, Some(10071)),
        ("Nats-Expected-Stream: T", 1, 400, Some(10060)),
    ] {
        let mut socket = TcpStream::connect(server.server().gateway()).expect("a connection");
        socket
            .set_read_timeout(Some(super::PATIENCE))
            .expect("a timeout");
        let body = "x".repeat(bytes);
        let request = format!(
            "POST /v1/request/S?timeout=30s HTTP/1.0\r\n{header}\r\n\
             Content-Length: {bytes}\r\n\r\n{body}"
        );
        socket
            .write_all(request.as_bytes())
            .expect("the server reads");
        let reply = http::receive(&mut socket).expect("a response");
        let error = reply.json()["error"]["err_code"].as_u64();
        assert_eq!((reply.status, error), (status, code), "{header}");
    }
}
