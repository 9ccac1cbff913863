//! A minimal server that passes the single-server JetStream scenarios: `simplest_streams PORT
//! DIRECTORY`. It measures the bare cost of the kernel and the JetStream protocol, as a baseline
//! for real servers. `servers.toml` lists it as `simplest-streams`.
//!
//! Each round reads until no socket is readable, appends the messages of all streams to one log,
//! and writes and syncs the log once. Only then are acks and deliveries sent, in the same format as
//! a real server's.
//!
//! | module | contents |
//! |---|---|
//! | `log` | the messages, in memory and in a file |
//! | `stream` | sequences, message ids, and the values of a bucket |
//! | `consumer` | pull requests, deliveries and their acknowledgements |
//! | `api` | the requests that the load generator makes before and after a run |
//!
//! Everything that these scenarios cannot observe is omitted. There are no checksums, limits or
//! timers, consumers are not persisted, messages are never freed, and the file is never read.
//! Responses go to the requesting connection, with the SID of its last subscription.

mod api;
mod consumer;
mod log;
#[path = "../simplest/mod.rs"]
mod simplest;
mod stream;

use consumer::Consumer;
use log::{Log, Message};
use simplest::{Publish, Service, parse_decimal};
use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::path::PathBuf;
use stream::Stream;

/// Maximum number of unflushed bytes. Reaching it ends the round.
const ROUND_BYTES_MAX: usize = 4 << 20;

type Map<K, V> = HashMap<K, V, foldhash::fast::FixedState>;

struct Streams {
    /// One log for memory streams, and one for file streams.
    logs: [Log; 2],
    streams: Vec<Stream>,
    /// Stream indexes, keyed by the stream's subject without its wildcard.
    prefixes: Map<Vec<u8>, usize>,
    consumers: Vec<Consumer>,
    /// The most recently used stream and consumer.
    last_stream: usize,
    last_consumer: usize,
    /// The subscription id of each connection, between two spaces.
    sids: Vec<Vec<u8>>,
    /// The timestamp of this round's messages, set by the first message.
    now_ns: Option<u64>,
}

/// The destination of a response.
struct Reply<'a> {
    subject: &'a [u8],
    /// The subscription id, between two spaces.
    sid: &'a [u8],
    out: &'a mut Vec<u8>,
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let port: u16 = arguments.next().ok_or("which port?")?.parse()?;
    let directory = PathBuf::from(arguments.next().ok_or("which directory?")?);
    let streams = Streams {
        logs: [Log::default(), Log::create(&directory.join("log"))?],
        streams: Vec::new(),
        prefixes: Map::default(),
        consumers: Vec::new(),
        last_stream: 0,
        last_consumer: 0,
        sids: Vec::new(),
        now_ns: None,
    };
    simplest::serve(port, streams)
}

impl Service for Streams {
    fn subscribe(&mut self, connection: usize, args: &[u8]) {
        self.sids
            .resize(self.sids.len().max(connection + 1), Vec::new());
        self.sids[connection] = [&args[memchr::memrchr(b' ', args).unwrap_or(0)..], b" "].concat();
    }

    fn publish(&mut self, connection: usize, publish: &Publish<'_>, outgoing: &mut [Vec<u8>]) {
        let subject = publish.subject;
        if subject.starts_with(b"$JS.ACK.") {
            return self.acknowledge(subject);
        }
        let (reply, header_length) = if publish.has_header {
            let space = publish.options.iter().rposition(|byte| *byte == b' ');
            let (reply, digits) = publish.options.split_at(space.unwrap_or(0));
            (reply, parse_decimal(&digits[1..]))
        } else {
            (publish.options, 0)
        };
        // Strip the leading space. A message without a reply subject is ignored.
        let Some(reply) = reply.get(1..) else {
            return;
        };
        let body = &publish.rest[publish.rest.len() - publish.length - 2..];
        let out = &mut outgoing[connection];
        if let Some(request) = subject.strip_prefix(b"$JS.API.") {
            return self.handle_request(connection, request, body, reply, out);
        }
        let Some(index) = self.find_stream(subject) else {
            return;
        };
        let now = || u64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(0);
        let time_ns = *self.now_ns.get_or_insert_with(now);
        let message = Message {
            time_ns,
            subject,
            header_length,
            body,
        };
        let stream = &mut self.streams[index];
        let reply = Reply {
            subject: reply,
            sid: &self.sids[connection],
            out,
        };
        stream.store(&mut self.logs[stream.log_index], &message, reply);
    }

    fn wants_more(&self) -> bool {
        // Extend the round only if the file log has unflushed bytes, and is below the limit.
        (1..ROUND_BYTES_MAX).contains(&self.logs[1].unflushed())
    }

    fn before_writing(&mut self, outgoing: &mut [Vec<u8>]) -> io::Result<()> {
        self.now_ns = None;
        self.logs[1].flush()?;
        for consumer in &mut self.consumers {
            let stream = &self.streams[consumer.stream];
            consumer.deliver(stream, &self.logs[stream.log_index], &self.sids, outgoing);
        }
        Ok(())
    }
}

impl Streams {
    /// Returns the index of the stream that stores `subject`. Tries the most recently used stream
    /// first.
    fn find_stream(&mut self, subject: &[u8]) -> Option<usize> {
        if !subject.starts_with(&self.streams.get(self.last_stream)?.subject_prefix) {
            let ends = memchr::memrchr_iter(b'.', subject).map(|dot| dot + 1);
            let mut prefixes = ends.chain([subject.len()]).map(|end| &subject[..end]);
            self.last_stream = *prefixes.find_map(|prefix| self.prefixes.get(prefix))?;
        }
        Some(self.last_stream)
    }

    fn acknowledge(&mut self, subject: &[u8]) {
        let owns_subject = |consumer: &Consumer| subject.starts_with(&consumer.ack_prefix);
        if !self
            .consumers
            .get(self.last_consumer)
            .is_some_and(owns_subject)
        {
            let Some(index) = self.consumers.iter().position(owns_subject) else {
                return;
            };
            self.last_consumer = index;
        }
        let consumer = &mut self.consumers[self.last_consumer];
        let stream = &mut self.streams[consumer.stream];
        consumer.acknowledge(subject, stream);
    }
}

impl Reply<'_> {
    /// Sends a message with these parts as its payload.
    #[inline]
    fn send(self, parts: &[&[u8]]) {
        put(self.out, &[b"MSG ", self.subject, self.sid]);
        put_number(self.out, parts.iter().map(|part| part.len()).sum(), b"\r\n");
        put(self.out, parts);
        self.out.extend_from_slice(b"\r\n");
    }
}

#[inline(always)]
fn put(out: &mut Vec<u8>, parts: &[&[u8]]) {
    for part in parts {
        out.extend_from_slice(part);
    }
}

/// Appends `number` in decimal, followed by `end`.
#[inline(always)]
fn put_number(out: &mut Vec<u8>, number: usize, end: &[u8]) {
    put(out, &[itoa::Buffer::new().format(number).as_bytes(), end]);
}
