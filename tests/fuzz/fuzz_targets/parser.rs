//! Arbitrary bytes with payloads of any size: the parser finds the same operations and the same
//! error, however the bytes are cut.
#![no_main]

#[path = "../size.rs"]
mod size;

use arbitrary::Arbitrary;
use libfuzzer_sys::fuzz_target;
use size::{PAYLOAD_MAX, Size};
use trunkline::protocol::op::Op;
use trunkline::protocol::parser::{Limits, ParseError, Step, must_buffer, parse};

#[derive(Arbitrary, Debug)]
struct Input<'a> {
    headers: bool,
    /// Use the default limits instead of small ones.
    is_large: bool,
    /// Lengths of the pieces, which are used in turn.
    pieces: Vec<Size>,
    parts: Vec<Part<'a>>,
}

#[derive(Arbitrary, Debug)]
enum Part<'a> {
    Raw(&'a [u8]),
    /// A publish. Its payload sometimes has a byte more or less than announced.
    Publish {
        headers: Option<u8>,
        size: Size,
        off: u8,
    },
    /// Spaces, which may make the line too long.
    Blanks(u16),
    Subject(u16),
}

/// Limits the length of an input, so that it is parsed quickly.
const BYTES_MAX: usize = 3 * PAYLOAD_MAX;

/// An operation with all its visible parts.
#[derive(Debug, PartialEq, Eq)]
enum Seen {
    Message {
        subject: Vec<u8>,
        reply: Vec<u8>,
        header_len: Option<u32>,
        headers: Vec<u8>,
        payload: Vec<u8>,
    },
    Other(String),
}

/// The operations and the error at the end.
type Outcome = (Vec<Seen>, Option<ParseError>);

fuzz_target!(|input: Input<'_>| {
    let limits = if input.is_large {
        Limits {
            control_line: 4096,
            payload: PAYLOAD_MAX,
            headers: input.headers,
        }
    } else {
        Limits {
            control_line: 64,
            payload: 128,
            headers: input.headers,
        }
    };
    let mut bytes = Vec::new();
    for part in &input.parts {
        part.push_to(&mut bytes);
        if bytes.len() > BYTES_MAX {
            break;
        }
    }
    let whole = run([&bytes[..]].into_iter(), &limits);
    let pieces = run(split(&bytes, &input.pieces), &limits);
    assert!(whole == pieces, "{:?} and {:?}", whole.1, pieces.1);
});

impl Part<'_> {
    fn push_to(&self, bytes: &mut Vec<u8>) {
        match self {
            Part::Raw(raw) => bytes.extend_from_slice(raw),
            Part::Publish { headers, size, off } => {
                let size = size.bytes();
                let line = match headers {
                    Some(headers) => format!("HPUB a.b {headers} {size}\r\n"),
                    None => format!("PUB a.b c {size}\r\n"),
                };
                bytes.extend_from_slice(line.as_bytes());
                let really = match off {
                    0 => size + 1,
                    1 => size.saturating_sub(1),
                    _ => size,
                };
                bytes.resize(bytes.len() + really, b'x');
                bytes.extend_from_slice(b"\r\n");
            }
            Part::Blanks(count) => bytes.resize(bytes.len() + usize::from(*count), b' '),
            Part::Subject(length) => bytes.resize(bytes.len() + usize::from(*length), b's'),
        }
    }
}

fn split<'a>(bytes: &'a [u8], lengths: &'a [Size]) -> impl Iterator<Item = &'a [u8]> {
    // Many small pieces of a large input would take too long.
    let least = 1 + bytes.len() / 300;
    let mut left = bytes;
    let mut lengths = lengths.iter().cycle();
    std::iter::from_fn(move || {
        if left.is_empty() {
            return None;
        }
        let length = lengths.next().map_or(1, |length| length.bytes());
        let (piece, rest) = left.split_at(length.max(least).min(left.len()));
        left = rest;
        Some(piece)
    })
}

fn run<'a>(pieces: impl Iterator<Item = &'a [u8]>, limits: &Limits) -> Outcome {
    let mut found = Vec::new();
    let mut carry = Vec::new();
    for piece in pieces {
        carry.extend_from_slice(piece);
        let mut taken = 0;
        while taken < carry.len() {
            let left = &carry[taken..];
            match parse(left, limits) {
                Ok(Step::Op(op, len)) => {
                    assert!(len > 0 && len <= left.len());
                    found.push(see(op));
                    taken += len;
                }
                Ok(Step::Incomplete(wanted)) => {
                    assert!(wanted > left.len(), "it asks for what it has");
                    // Spaces before the arguments do not count, as in nats-server.
                    let is_blank = |byte: &&u8| matches!(**byte, b' ' | b'\t');
                    // Counting them takes long, so it comes last.
                    let blanks = || left.iter().filter(is_blank).count();
                    let longest = 6 + limits.control_line + 2 + limits.payload + 2;
                    assert!(
                        wanted <= longest
                            || wanted == left.len() + 1
                            || wanted <= longest + blanks()
                    );
                    break;
                }
                Err(error) => return (found, Some(error)),
            }
        }
        carry.drain(..taken);
        carry.truncate(must_buffer(&carry).len());
    }
    (found, None)
}

fn see(op: Op<'_>) -> Seen {
    let mut scratch = Vec::new();
    let message = match op {
        Op::Publish(message) => message,
        Op::PublishNonCanonical(loose) => loose.canonicalize_tail(&mut scratch),
        other => return Seen::Other(format!("{other:?}")),
    };
    let headers = message.headers();
    let payload = message.payload();
    assert_eq!(headers.len() + payload.len(), message.size());
    Seen::Message {
        subject: message.subject.to_vec(),
        reply: message.reply().to_vec(),
        header_len: message.header_len,
        headers: headers.to_vec(),
        payload: payload.to_vec(),
    }
}
