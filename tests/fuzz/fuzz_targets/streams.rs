//! A client sends requests, messages and acks to JetStream, on the simulator's server. That server
//! crashes in between, and finds records in its files that it has not written, with valid
//! checksums. There is no panic and no endless turn, and all output is valid.
#![no_main]
#![allow(dead_code, reason = "the simulator uses the rest of its modules")]

#[path = "../../sim/chance.rs"]
mod chance;
#[expect(unused_imports, reason = "only the simulator names `Backup`")]
#[path = "../../sim/storage/disks/mod.rs"]
mod disks;
#[path = "../../sim/host.rs"]
mod host;
#[path = "../../sim/storage/mutant.rs"]
mod mutant;
#[path = "../../sim/storage/seen.rs"]
mod seen;
#[path = "../../sim/storage/server.rs"]
mod server;
#[path = "../../sim/server_lines.rs"]
mod server_lines;
#[path = "../stream_words.rs"]
mod words;

use arbitrary::Arbitrary;
use chance::Rngs;
use libfuzzer_sys::fuzz_target;
use server::{End, Server};
use server_lines::Line;
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::base::ids::AccountId;
use trunkline::config::{Jetstream, Options};
use trunkline::model::JetstreamLimits;
use words::{Field, Value};

#[derive(Arbitrary, Debug)]
enum Operation<'a> {
    Request {
        call: u8,
        names: u8,
        fields: Vec<Field<'a>>,
    },
    /// A request with any body.
    Garbage { call: u8, body: &'a [u8] },
    Publish {
        subject: u8,
        headers: Vec<Field<'a>>,
        fast: Option<[u8; 5]>,
        bytes: u8,
        times: u8,
    },
    /// Answers one of the last deliveries. A lie changes a token of its subject.
    Ack {
        delivery: u8,
        body: Value<'a>,
        lie: Option<(u8, u8)>,
    },
    /// In milliseconds.
    Wait(u16),
    Restart {
        /// A clean stop, a kill or a power cut.
        how: u8,
        /// Of the index files and checkpoints, in percent.
        spoils: u8,
        forgeries: Vec<Forgery<'a>>,
    },
}

#[derive(Arbitrary, Debug)]
struct Forgery<'a> {
    stream: u8,
    record: u8,
    at: u16,
    bytes: &'a [u8],
}

#[derive(Arbitrary, Debug)]
struct Input<'a> {
    seed: u8,
    /// The options of the first stream and its consumer.
    stream: Vec<Field<'a>>,
    consumer: Vec<Field<'a>>,
    /// Each with whether the next one follows at once, in the same write.
    operations: Vec<(Operation<'a>, bool)>,
}

/// Limits the work of one input.
const OPERATIONS_MAX: usize = 100;
/// A consumer can deliver into its own stream without end, so the server may never be quiet.
const TURNS_MAX: usize = 50;
const FIRST_WORDS: &str =
    "CONNECT {\"verbose\":false,\"headers\":true,\"no_responders\":true}\r\nSUB in.> 1\r\n";
const STORE_BYTES: u64 = 1 << 20;

fuzz_target!(|input: Input<'_>| {
    let mut world = World::new(input.seed.into());
    for (call, fields) in (0..).zip([&input.stream, &input.consumer]) {
        world.request(call, 0, fields);
        world.settle();
    }
    for (operation, is_followed) in input.operations.iter().take(OPERATIONS_MAX) {
        world.perform(operation);
        if !is_followed {
            world.settle();
        }
    }
    world.settle();
});

struct World {
    server: Server,
    rngs: Rngs,
    now: MonoTime,
    /// The reply subjects of what the client has got.
    deliveries: Vec<String>,
}

impl World {
    fn new(seed: u64) -> World {
        let mut world = World {
            server: Server::new("n0", options(), seed),
            rngs: Rngs::new(seed),
            now: MonoTime::ZERO,
            deliveries: Vec::new(),
        };
        world.begin();
        world
    }

    fn begin(&mut self) {
        self.server.begin(self.now, &mut self.rngs);
        self.server.host.connect(0, FIRST_WORDS, &mut self.rngs);
    }

    fn perform(&mut self, operation: &Operation<'_>) {
        match operation {
            Operation::Request {
                call,
                names,
                fields,
            } => self.request(*call, *names, fields),
            Operation::Garbage { call, body } => {
                self.publish(&words::request(*call, 0, &[]).0, "in.x", "", body);
            }
            Operation::Publish {
                subject,
                headers,
                fast,
                bytes,
                times,
            } => {
                let reply = fast.map_or_else(|| "in.x".to_owned(), words::fast_reply);
                let headers = words::headers(headers);
                let payload = vec![b'x'; (*bytes).into()];
                for _ in 0..=times % 8 {
                    self.publish(words::subject(*subject), &reply, &headers, &payload);
                }
            }
            Operation::Ack {
                delivery,
                body,
                lie,
            } => {
                let last = self.deliveries.iter().rev().cycle();
                if let Some(subject) = last.cloned().nth((*delivery).into()) {
                    let lie = lie.map(|(token, number)| words::lie(&subject, token, number));
                    let body = words::ack(*body).as_bytes();
                    self.publish(&lie.unwrap_or(subject), "in.x", "", body);
                }
            }
            Operation::Wait(millis) => {
                self.now = self.now.after(Duration::from_millis((*millis).into()));
            }
            Operation::Restart {
                how,
                spoils,
                forgeries,
            } => self.restart(*how, *spoils, forgeries),
        }
    }

    fn request(&mut self, call: u8, names: u8, fields: &[Field<'_>]) {
        let (subject, body) = words::request(call, names, fields);
        self.publish(&subject, "in.x", "", body.as_bytes());
    }

    fn publish(&mut self, subject: &str, reply: &str, headers: &str, payload: &[u8]) {
        let head = headers.len();
        let total = headers.len() + payload.len();
        let line = match head {
            0 => format!("PUB {subject} {reply} {total}\r\n"),
            _ => format!("HPUB {subject} {reply} {head} {total}\r\n{headers}"),
        };
        let whole = [line.as_bytes(), payload, b"\r\n"].concat();
        self.server.host.sockets[0].to_server.extend(whole);
    }

    fn restart(&mut self, how: u8, spoils: u8, forgeries: &[Forgery<'_>]) {
        let how = [End::Stopped, End::Killed, End::PowerCut][usize::from(how % 3)];
        self.server.end(how, self.now, &mut self.rngs);
        self.server.disks.spoil_indexes(spoils.into());
        self.server.disks.spoil_checkpoints(spoils.into());
        for one in forgeries {
            let [stream, record] = [one.stream, one.record].map(usize::from);
            let disks = &mut self.server.disks;
            disks.forge(stream, record, one.at.into(), one.bytes);
        }
        self.begin();
    }

    fn settle(&mut self) {
        for _ in 0..TURNS_MAX {
            self.now = self.now.after(Duration::from_micros(20));
            let Server { host, disks, .. } = &mut self.server;
            host.all_turns(self.now, &mut self.rngs);
            disks.submit(host);
            disks.work(host);
            self.listen();
            if self.server.is_quiet() {
                break;
            }
        }
    }

    fn listen(&mut self) {
        let socket = &mut self.server.host.sockets[0];
        let mut taken = 0;
        while let Some((line, length)) =
            server_lines::read(&socket.to_client[taken..]).expect("protocol")
        {
            taken += length;
            match line {
                Line::Ping => socket.to_server.extend(b"PONG\r\n"),
                Line::Message(message) if !message.reply.is_empty() => {
                    let reply = String::from_utf8_lossy(message.reply);
                    self.deliveries.push(reply.into_owned());
                }
                _ => {}
            }
        }
        socket.to_client.drain(..taken);
    }
}

fn options() -> Options {
    let mut options = Options {
        jetstream: Some(Jetstream {
            max_memory_store: Some(STORE_BYTES),
            max_file_store: Some(STORE_BYTES),
            max_cache: Some(STORE_BYTES / 100),
            ..Jetstream::default()
        }),
        ..Options::default()
    };
    options.accounts[AccountId::GLOBAL.index()].jetstream = Some(JetstreamLimits::default());
    options
}
