//! The simplest server that passes the scenarios with streams on one server. It shows what the
//! kernel and JetStream's protocol cost by themselves, so that the figures of a real server can be
//! compared with them: `simplest_streams PORT DIRECTORY`. `servers.toml` has it as
//! `simplest-streams`.
//!
//! In each round, it reads until no socket has bytes, appends the messages of all streams to one
//! log, and writes and flushes the log once. Only then does it send acknowledgements and
//! deliveries, which have the same form as those of a real server.
//!
//! | module | what is in it |
//! |---|---|
//! | `log` | the messages, in memory and in a file |
//! | `stream` | sequences, message ids, and the values of a bucket |
//! | `consumer` | pull requests, deliveries and their acknowledgements |
//! | `api` | the requests that the load generator makes before and after a run |
//!
//! It leaves out all that these scenarios do not notice. It has no checksums, no limits and no
//! timers, does not store consumers, never frees a message, and never reads its file. It answers on
//! the connection that has asked, with the id of that connection's last subscription.

mod api;
mod consumer;
mod log;
#[path = "../simplest/mod.rs"]
mod simplest;
mod stream;

use consumer::Consumer;
use log::{Log, Message};
use simplest::{Publish, Service, decimal};
use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::path::PathBuf;
use stream::Stream;

/// A round ends when so many bytes wait for their flush.
const ROUND_BYTES_MAX: usize = 4 << 20;

type Map<K, V> = HashMap<K, V, foldhash::fast::FixedState>;

struct Streams {
    /// The log of the streams in memory, and that of the others.
    logs: [Log; 2],
    streams: Vec<Stream>,
    /// The number of each stream, by its subject without the wildcard.
    fronts: Map<Vec<u8>, usize>,
    consumers: Vec<Consumer>,
    /// The stream and the consumer that were used last.
    last_stream: usize,
    last_consumer: usize,
    /// The subscription id of each connection, between two spaces.
    ids: Vec<Vec<u8>>,
    /// The time of this round's messages, once it has one.
    now_ns: Option<u64>,
}

/// The place for an answer.
struct Reply<'a> {
    subject: &'a [u8],
    /// The subscription id, between two spaces.
    id: &'a [u8],
    out: &'a mut Vec<u8>,
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let port: u16 = arguments.next().ok_or("which port?")?.parse()?;
    let directory = PathBuf::from(arguments.next().ok_or("which directory?")?);
    let streams = Streams {
        logs: [Log::default(), Log::create(&directory.join("log"))?],
        streams: Vec::new(),
        fronts: Map::default(),
        consumers: Vec::new(),
        last_stream: 0,
        last_consumer: 0,
        ids: Vec::new(),
        now_ns: None,
    };
    simplest::serve(port, streams)
}

impl Service for Streams {
    fn subscribe(&mut self, connection: usize, words: &[u8]) {
        self.ids
            .resize(self.ids.len().max(connection + 1), Vec::new());
        self.ids[connection] = [&words[memchr::memrchr(b' ', words).unwrap_or(0)..], b" "].concat();
    }

    fn publish(&mut self, connection: usize, publish: &Publish<'_>, outgoing: &mut [Vec<u8>]) {
        let subject = publish.subject;
        if subject.starts_with(b"$JS.ACK.") {
            return self.acknowledge(subject);
        }
        let (reply, header_length) = if publish.has_header {
            let space = publish.options.iter().rposition(|byte| *byte == b' ');
            let (reply, digits) = publish.options.split_at(space.unwrap_or(0));
            (reply, decimal(&digits[1..]))
        } else {
            (publish.options, 0)
        };
        let Some(reply) = reply.get(1..) else {
            return;
        };
        let body = &publish.rest[publish.rest.len() - publish.length - 2..];
        let out = &mut outgoing[connection];
        if let Some(request) = subject.strip_prefix(b"$JS.API.") {
            return self.request(connection, request, body, reply, out);
        }
        let Some(number) = self.stream_of(subject) else {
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
        let stream = &mut self.streams[number];
        let reply = Reply {
            subject: reply,
            id: &self.ids[connection],
            out,
        };
        stream.store(&mut self.logs[stream.log], &message, reply);
    }

    fn wants_more(&self) -> bool {
        (1..ROUND_BYTES_MAX).contains(&self.logs[1].unflushed())
    }

    fn before_writing(&mut self, outgoing: &mut [Vec<u8>]) -> io::Result<()> {
        self.now_ns = None;
        self.logs[1].flush()?;
        for consumer in &mut self.consumers {
            let stream = &self.streams[consumer.stream];
            consumer.deliver(stream, &self.logs[stream.log], &self.ids, outgoing);
        }
        Ok(())
    }
}

impl Streams {
    fn stream_of(&mut self, subject: &[u8]) -> Option<usize> {
        if !subject.starts_with(&self.streams.get(self.last_stream)?.front) {
            let ends = memchr::memrchr_iter(b'.', subject).map(|dot| dot + 1);
            let mut fronts = ends.chain([subject.len()]).map(|end| &subject[..end]);
            self.last_stream = *fronts.find_map(|front| self.fronts.get(front))?;
        }
        Some(self.last_stream)
    }

    fn acknowledge(&mut self, subject: &[u8]) {
        let is_its = |consumer: &Consumer| subject.starts_with(&consumer.ack_front);
        if !self.consumers.get(self.last_consumer).is_some_and(is_its) {
            let Some(number) = self.consumers.iter().position(is_its) else {
                return;
            };
            self.last_consumer = number;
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
        put(self.out, &[b"MSG ", self.subject, self.id]);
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

#[inline(always)]
fn put_number(out: &mut Vec<u8>, number: usize, end: &[u8]) {
    put(out, &[itoa::Buffer::new().format(number).as_bytes(), end]);
}
