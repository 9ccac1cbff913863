//! Any request for a WebSocket, and any frames behind it. The session gets the same bytes, however
//! they are cut.
#![no_main]

use arbitrary::Arbitrary;
use libfuzzer_sys::fuzz_target;
use std::sync::Arc;
use trunkline::config::Websocket;
use trunkline::wire::stages::{Reader, StreamEnd};
use trunkline::wire::websocket::Policy;
use trunkline::wire::websocket::codec::Codec;
use trunkline::wire::websocket::dial;
use trunkline::wire::websocket::framing::{Framing, NegotiatedOptions};
use trunkline::wire::websocket::head::{FrameHeader, Opcode};
use trunkline::wire::websocket::upgrade;

/// Bytes of a client: whole frames, so that the fuzzer does not have to find them, and anything.
#[derive(Arbitrary, Debug)]
enum Part<'a> {
    Frame {
        opcode: u8,
        is_final: bool,
        is_compressed: bool,
        payload: &'a [u8],
    },
    /// A compressed message.
    Deflated(&'a [u8]),
    Other(&'a [u8]),
}

#[derive(Default)]
struct Session(Vec<u8>);

impl Reader for Session {
    fn read(&mut self, bytes: &mut [u8]) -> usize {
        self.0.extend_from_slice(bytes);
        bytes.len()
    }

    fn charge(&mut self, _steps: usize) -> bool {
        true
    }

    fn is_authenticated(&self) -> bool {
        true
    }
}

fuzz_target!(|input: (&[u8], bool, Vec<Part<'_>>, Vec<u8>)| {
    let (request, compresses, parts, cuts) = input;
    let policy = Policy {
        options: Websocket {
            compression: true,
            same_origin: true,
            ..Websocket::default()
        },
        payload_max: 1 << 16,
        accepts_leafs: true,
        accepts_mqtt: false,
    };
    let _ = upgrade::respond(request, false, &policy);
    let _ = dial::check_tunnel(&request[..dial::head_len(request).unwrap_or(0)]);
    let _ = dial::UpgradeRequest::new([0; 16], true).check(request);
    let policy = Arc::new(policy);
    let mut bytes = Vec::new();
    parts.iter().for_each(|part| write(part, &mut bytes));
    let agreement = NegotiatedOptions {
        compresses,
        ..NegotiatedOptions::default()
    };
    let whole = read(Framing::new(Arc::clone(&policy), agreement), &bytes, &[]);
    let cut = read(Framing::new(policy, agreement), &bytes, &cuts);
    if is_unreadable(&whole.1) && is_unreadable(&cut.1) {
        // A message is inflated as it arrives, so the cuts decide how much comes before the error.
        assert!(whole.0.starts_with(&cut.0) || cut.0.starts_with(&whole.0));
    } else {
        assert_eq!(whole, cut);
    }
});

fn is_unreadable(end: &Option<StreamEnd>) -> bool {
    matches!(end, Some(StreamEnd::Malformed(why)) if why.contains("compressed message"))
}

fn write(part: &Part<'_>, into: &mut Vec<u8>) {
    let mut deflated = Vec::new();
    let (opcode, is_final, is_compressed, payload) = match part {
        Part::Other(other) => return into.extend_from_slice(other),
        Part::Frame {
            opcode,
            is_final,
            is_compressed,
            payload,
        } => (*opcode, *is_final, *is_compressed, *payload),
        Part::Deflated(plain) => {
            Codec::default().deflate(std::iter::once(*plain), &mut deflated);
            (2, true, true, &deflated[..])
        }
    };
    let opcodes = [
        Opcode::Continuation,
        Opcode::Text,
        Opcode::Binary,
        Opcode::Close,
        Opcode::Ping,
        Opcode::Pong,
    ];
    let head = FrameHeader {
        is_final,
        is_compressed,
        // This mask changes nothing.
        mask: Some([0; 4]),
        ..FrameHeader::new(opcodes[usize::from(opcode) % opcodes.len()], payload.len())
    };
    head.write(into);
    into.extend_from_slice(payload);
}

/// What the session gets of bytes that arrive in pieces, and how the stream ends.
fn read(mut framing: Framing, bytes: &[u8], cuts: &[u8]) -> (Vec<u8>, Option<StreamEnd>) {
    let mut session = Session::default();
    let mut codec = Codec::default();
    let mut bytes = bytes.to_vec();
    let mut left = &mut bytes[..];
    let mut cuts = cuts.iter().cycle();
    while !left.is_empty() {
        let len = cuts.next().map_or(left.len(), |cut| 1 + usize::from(*cut));
        let len = len.min(left.len());
        let intake = framing.open(&mut left[..len], &mut codec, &mut session);
        assert!(intake.unread.is_empty() && intake.decrypted.is_empty());
        if intake.end.is_some() {
            return (session.0, intake.end);
        }
        left = &mut left[intake.consumed..];
    }
    (session.0, None)
}
