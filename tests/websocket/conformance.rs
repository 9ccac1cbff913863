//! The kinds of cases in the Autobahn test suite, on both servers. That suite needs a server that
//! echoes; here a subscription does. The numbers are those of its sections.
//!
//! Section 6 (UTF-8 in text frames) does not apply: for both servers, any data frame has bytes.

use crate::support::websocket::{WebSocket, compressed, frame};
use crate::websocket::{PLAIN, QUIET, on_each};
use trunkline::wire::websocket::head::{FrameHeader, Opcode};

/// A frame with any first byte: final bit, reserved bits and opcode.
fn raw(first: u8, payload: &[u8]) -> Vec<u8> {
    let mut bytes = frame(FrameHeader::new(Opcode::Binary, payload.len()), payload);
    bytes[0] = first;
    bytes
}

/// Sections 1, 5, 9, 10, 12 and 13.
#[test]
fn expensive_payloads_of_all_lengths_come_back() {
    on_each(&format!("{PLAIN}, compression: true"), "", |server, _| {
        let offer = "Sec-WebSocket-Extensions: permessage-deflate; client_no_context_takeover\r\n";
        let mut web = WebSocket::join(server.websocket(), offer, QUIET);
        web.say("SUB a 1\r\n");
        for len in [0, 1, 125, 126, 127, 128, 65_535, 65_536, 1_000_000] {
            let payload: String = ('a'..='w').cycle().take(len).collect();
            let bytes = payload.as_bytes();
            let fragments = bytes
                .chunks(1300)
                .flat_map(|some| [raw(0, some), raw(0x8a, b"")].concat());
            let fragmented = [raw(2, b""), fragments.collect(), raw(0x80, b"")].concat();
            for frames in [
                raw(0x81, bytes),
                raw(0x82, bytes),
                fragmented,
                compressed(bytes),
            ] {
                web.say(&format!("PUB a {len}\r\n"));
                frames.chunks(997).for_each(|chop| web.send_bytes(chop));
                web.say("\r\n");
                assert_eq!(web.line(), format!("MSG a 1 {len}"));
                assert!(web.line() == payload, "{len}");
            }
        }
    });
}

/// Section 2.
#[test]
fn pings_are_answered_with_their_payloads() {
    on_each(PLAIN, "", |server, _| {
        let mut web = WebSocket::join(server.websocket(), "", QUIET);
        for payload in [&b""[..], b"text", b"\x00\xff\xfe", &[0xfe; 125]] {
            raw(0x89, payload)
                .chunks(1)
                .for_each(|byte| web.send_bytes(byte));
            while web.pongs.is_empty() {
                web.read_frame().expect("a frame");
            }
            assert_eq!(std::mem::take(&mut web.pongs), [payload]);
        }
    });
}

/// Sections 2.5, 3, 4, 5 and 7, and lengths that lie (advisory 2026-03).
#[test]
fn each_ending_has_its_close_code() {
    let close = |code: u16, reason: &[u8]| raw(0x88, &[&code.to_be_bytes(), reason].concat());
    let mut broken = vec![
        raw(0x89, &[0; 126]),
        raw(0x09, b"a fragment of a ping"),
        raw(0x0a, b"a fragment of a pong"),
        raw(0x00, b""),
        raw(0x80, b""),
        [raw(0x01, b"PI"), raw(0x81, b"NG")].concat(),
        raw(0x88, b"\x03"),
        close(1000, &[b'x'; 124]),
        b"\x82\x06PING\r\n".to_vec(),
        [&[0x82][..], &[0xff; 13]].concat(),
    ];
    broken.extend((1..8).flat_map(|bits| [0x82, 0x89].map(|first| raw(first | bits << 4, b""))));
    broken.extend((3..8).chain(11..16).map(|opcode| raw(0x80 | opcode, b"")));
    broken.extend(
        [0, 999, 1004, 1005, 1006, 1015, 1016, 1100, 2000, 2999, 5000].map(|code| close(code, b"")),
    );
    let mut cases: Vec<(Vec<u8>, u16)> = broken.into_iter().map(|bytes| (bytes, 1002)).collect();
    let valid = (1000..=1003)
        .chain(1007..=1011)
        .chain([3000, 3999, 4000, 4999]);
    cases.extend(valid.map(|code| (close(code, &[b'x'; 123]), code)));
    cases.push((close(1000, b"\xed\xa0\x80"), 1007));
    on_each(PLAIN, "", |server, is_ours| {
        for (bytes, code) in &cases {
            let mut web = WebSocket::join(server.websocket(), "", QUIET);
            web.send_bytes(&[&bytes[..], &raw(0x89, b"too late")].concat());
            let farewell = web.end();
            // nats-server may close without a word.
            let fits = farewell
                .as_ref()
                .map_or(!is_ours, |said| said.starts_with(&code.to_be_bytes()));
            assert!(
                fits && web.pongs.is_empty(),
                "{is_ours} {bytes:x?}: {farewell:?}"
            );
        }
    });
}
