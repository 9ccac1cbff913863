//! Any bytes on the monitoring port: escaping changes the targets of requests, and nothing else
//! about them.
#![no_main]

#[path = "../size.rs"]
mod size;

use arbitrary::Arbitrary;
use futures_lite::future::block_on;
use hyper::body::{Body, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use libfuzzer_sys::fuzz_target;
use size::Size;
use std::cell::RefCell;
use std::convert::Infallible;
use std::future::ready;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, ReadBuf, join, sink};
use trunkline::monitor::targets::EscapingReader;

/// Common parts of requests, so that the fuzzer does not have to find them.
#[derive(Arbitrary, Debug)]
enum Part<'a> {
    Get,
    Post,
    Version,
    LineEnd,
    HeadEnd,
    Host,
    Length(u8),
    Chunked,
    Chunk(u8),
    Continue,
    Close,
    Filler(Size),
    Other(&'a [u8]),
}

impl Part<'_> {
    fn push_to(&self, bytes: &mut Vec<u8>) {
        let text = match self {
            Part::Get => "GET /connz?a=>",
            Part::Post => "POST /varz",
            Part::Version => " HTTP/1.1\r\n",
            Part::LineEnd => "\r\n",
            Part::HeadEnd => "\r\n\r\n",
            Part::Host => "Host: m\r\n",
            Part::Length(length) => &format!("Content-Length: {length}\r\n"),
            Part::Chunked => "Transfer-Encoding: chunked\r\n",
            Part::Chunk(length) => &format!("{length:x}\r\n"),
            Part::Continue => "Expect: 100-continue\r\n",
            Part::Close => "Connection: close\r\n",
            Part::Filler(size) => &"f".repeat(size.bytes().min(2 * HEAD_BYTES_MAX)),
            Part::Other(other) => return bytes.extend_from_slice(other),
        };
        bytes.extend_from_slice(text.as_bytes());
    }
}

/// The limit of the monitoring port.
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// The length of a byte that is escaped.
const ESCAPED_BYTES: usize = 3;

/// A request without its target and its body.
#[derive(Debug, PartialEq)]
struct Asked {
    method: String,
    fields: Vec<(String, Vec<u8>)>,
}

fuzz_target!(|input: (Vec<Part<'_>>, Vec<Size>)| {
    let (parts, pieces) = input;
    let mut bytes = Vec::new();
    parts.iter().for_each(|part| part.push_to(&mut bytes));
    let plain = requests(Pieces::new(&bytes, &[]));
    let whole = requests(EscapingReader::new(Pieces::new(&bytes, &[])));
    let cut = requests(EscapingReader::new(Pieces::new(&bytes, &pieces)));
    if bytes.len() > HEAD_BYTES_MAX / ESCAPED_BYTES {
        // Whether hyper takes a head near its limit depends on the pieces in which it comes.
        return;
    }
    assert_eq!(whole, cut);
    // Escaping adds requests that hyper would refuse, and leaves the others as they are.
    assert!(whole.starts_with(&plain), "{plain:?} and {whole:?}");
});

/// The requests that hyper finds in the bytes. As on the port, one with a body is the last.
fn requests(reader: impl AsyncRead + Unpin) -> Vec<Asked> {
    let asked: RefCell<Vec<Asked>> = RefCell::default();
    let answer = service_fn(|request: Request<Incoming>| {
        let fields = request.headers().iter();
        let fields = fields.map(|(name, value)| (name.to_string(), value.as_bytes().to_vec()));
        RefCell::borrow_mut(&asked).push(Asked {
            method: request.method().to_string(),
            fields: fields.collect(),
        });
        let mut response = Response::new(String::new());
        if !request.body().is_end_stream() {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(CONNECTION, close);
        }
        ready(Ok::<_, Infallible>(response))
    });
    let stream = TokioIo::new(join(reader, sink()));
    let mut builder = http1::Builder::new();
    let connection = builder
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(stream, answer);
    // An error ends the connection; the requests before it count.
    drop(block_on(connection));
    asked.into_inner()
}

/// Bytes that arrive in pieces of these lengths.
struct Pieces<'a> {
    left: &'a [u8],
    lengths: std::iter::Cycle<std::slice::Iter<'a, Size>>,
    least: usize,
}

impl<'a> Pieces<'a> {
    fn new(bytes: &'a [u8], lengths: &'a [Size]) -> Pieces<'a> {
        Pieces {
            left: bytes,
            lengths: lengths.iter().cycle(),
            least: 1 + bytes.len() / 2000,
        }
    }
}

impl AsyncRead for Pieces<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let length = this
            .lengths
            .next()
            .map_or(usize::MAX, |length| length.bytes());
        let length = length
            .max(this.least)
            .min(this.left.len())
            .min(into.remaining());
        let (piece, rest) = this.left.split_at(length);
        into.put_slice(piece);
        this.left = rest;
        Poll::Ready(Ok(()))
    }
}
