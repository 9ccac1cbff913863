//! Attacks on the WebSocket port: requests without an end, floods of tiny frames, compression
//! bombs (advisories 2026-02 and 2026-11), and deliveries that take long to compress.

use crate::stage::{Attack, Target};
use crate::support::RawClient;
use crate::support::websocket::{compressed, frame, request, response};
use std::time::Duration;
use trunkline::wire::websocket::head::{FrameHeader, Opcode};

const CONFIG: &str = "websocket { listen: \"127.0.0.1:-1\", no_tls: true, compression: true }";

fn binary(payload: &[u8]) -> Vec<u8> {
    frame(FrameHeader::new(Opcode::Binary, payload.len()), payload)
}

fn upgraded(target: &Target<'_>) -> RawClient {
    let mut raw = RawClient::connect(target.websocket()).expect("a connection");
    let asks = "Sec-WebSocket-Extensions: permessage-deflate\r\n";
    raw.patience(crate::support::actors::TEST_TIMEOUT);
    raw.send(request(target.websocket(), asks).as_bytes())
        .expect("the server reads");
    response(&mut raw).expect("the server answers");
    raw
}

fn flood(target: &Target<'_>, frames: &[u8]) {
    target.at_once(2, |_| {
        let mut raw = upgraded(target);
        raw.send(&binary(b"CONNECT {\"verbose\":false}\r\n"))
            .expect("the server reads");
        let small = rustix::net::sockopt::set_socket_send_buffer_size(raw.stream(), 16 << 10);
        small.expect("a socket");
        target.flood(raw, frames);
    });
}

#[test]
fn half_requests() {
    Attack::named("2,000 requests for a WebSocket never end")
        .config(CONFIG)
        .run(|target| {
            let head = format!("GET / HTTP/1.1\r\nX: {:7000}", "x");
            let mut all: Vec<RawClient> = (0..2000)
                .map_while(|_| RawClient::connect(target.websocket()).ok())
                .collect();
            all.retain_mut(|raw| raw.send(head.as_bytes()).is_ok());
            while target.goes_on() {
                all.retain_mut(|raw| raw.send(b"x").is_ok());
                std::thread::sleep(Duration::from_millis(50));
            }
        });
}

#[test]
fn tiny_frames() {
    let frames = [
        binary(b""),
        frame(FrameHeader::new(Opcode::Ping, 0), b""),
        compressed(b""),
    ];
    let frames = frames.concat().repeat(3000);
    let attack =
        Attack::named("two WebSockets send empty frames, pings and empty compressed messages");
    attack.config(CONFIG).run(|target| flood(target, &frames));
}

#[test]
fn compressed_floods() {
    let frames = compressed(
        format!("PUB a 50000\r\n{:50000}\r\n", "")
            .repeat(20)
            .as_bytes(),
    );
    let attack = Attack::named("two WebSockets send small messages that inflate to 1 MB");
    attack.config(CONFIG).run(|target| flood(target, &frames));
}

#[test]
fn empty_blocks() {
    // Four blocks with the fixed code and nothing in them take five bytes (RFC 1951, 3.2.6).
    let mut blocks = [0x02, 0x08, 0x20, 0x80, 0x00].repeat(800_000);
    blocks.push(0);
    let head = FrameHeader {
        is_compressed: true,
        ..FrameHeader::new(Opcode::Binary, blocks.len())
    };
    let frames = frame(head, &blocks);
    let attack = Attack::named("two WebSockets send messages of 4 MB that inflate to nothing");
    attack.config(CONFIG).run(|target| flood(target, &frames));
}

#[test]
fn compression_bombs() {
    let bomb = compressed(&vec![b' '; 64 << 20]);
    Attack::named("messages that inflate to 64 MiB, before any login")
        .config(CONFIG)
        .run(|target| {
            while target.goes_on() {
                let mut raw = upgraded(target);
                // The server may close the connection before it has all of it.
                let _ = raw.send(&bomb);
                while raw.exactly(1).is_ok() {}
                assert!(raw.has_ended());
            }
        });
}

#[test]
fn deliveries_to_compress() {
    let mut message = b"PUB a 1000000\r\n".to_vec();
    let mut noise = vec![0; 1_000_000];
    aws_lc_rs::rand::fill(&mut noise).expect("random bytes");
    message.extend(noise);
    message.extend(b"\r\n");
    let subscribe = binary(b"CONNECT {\"verbose\":false}\r\nSUB a 1\r\n");
    Attack::named("200 WebSockets with compression get messages of 1 MB of random bytes")
        .config(CONFIG)
        .config("max_pending: 4MB")
        .run(|target| {
            let mut listeners: Vec<RawClient> = (0..200).map(|_| upgraded(target)).collect();
            for listener in &mut listeners {
                listener.send(&subscribe).expect("the server reads");
            }
            target.while_listening(&listeners, || target.flood(target.join(), &message));
        });
}
