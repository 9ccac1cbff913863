//! Many fake leaf nodes on one thread, which implement only the minimum that a hub requires.
//!
//! Each logs in, announces one subject of its own, and responds to pings. It offers no compression.
//! It requests isolation and announces no loop detection subject. Otherwise the hub would propagate
//! each node's own subject and its loop detection subject to every other node, which is on the
//! order of 10^8 lines for 10,000 nodes.

use crate::wire::leaf;
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use std::error::Error;
use std::io::{ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Maximum number of concurrent handshakes. More would overflow the hub's accept queue, and the
/// kernel would retry only after a second.
const HANDSHAKES_MAX: usize = 64;
/// If the hub makes no progress for this long, it is considered to have failed.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const STOP_WITHIN: Duration = Duration::from_millis(20);

type Done<T = ()> = Result<T, Box<dyn Error>>;

/// A group of fake leaf nodes. If `stop` is set, every wait returns immediately.
pub(super) struct FakeLeaves<'a> {
    poll: Poll,
    events: Events,
    leaves: Vec<Leaf>,
    /// The number of leaf nodes that have received a `PONG`, and the number that have received a
    /// message.
    joined: usize,
    served: usize,
    stop: &'a AtomicBool,
}

impl<'a> FakeLeaves<'a> {
    /// Connects `count` leaf nodes, and returns once the hub has all their subscriptions.
    pub(super) fn join(hub: SocketAddr, count: usize, stop: &'a AtomicBool) -> Done<Self> {
        let mut all = FakeLeaves {
            poll: Poll::new()?,
            events: Events::with_capacity(1024),
            leaves: Vec::with_capacity(count),
            joined: 0,
            served: 0,
            stop,
        };
        all.until("the hub did not accept all leaf nodes", |all| {
            while all.leaves.len() < count.min(all.joined + HANDSHAKES_MAX) {
                all.dial(hub)?;
            }
            Ok(all.joined == count)
        })?;
        Ok(all)
    }

    /// The subject of the leaf node with this number.
    pub(super) fn subject(number: usize) -> String {
        format!("leaf.{number}")
    }

    /// Responds to pings for `time`.
    pub(super) fn idle(&mut self, time: Duration) -> Done {
        let begun = Instant::now();
        while begun.elapsed() < time && !self.stop.load(Relaxed) {
            self.turn()?;
        }
        Ok(())
    }

    /// Waits until every leaf node has received a message, calling `meanwhile` repeatedly.
    pub(super) fn wait_for_messages(&mut self, mut meanwhile: impl FnMut() -> Done) -> Done {
        self.until("the hub does not deliver to each leaf node", |all| {
            meanwhile()?;
            Ok(all.served == all.leaves.len())
        })
    }

    /// Waits until the hub has closed every connection.
    pub(super) fn wait_for_ends(mut self) -> Done {
        let begun = Instant::now();
        for leaf in &mut self.leaves {
            while leaf.read().is_ok() {
                if begun.elapsed() > SILENCE_MAX {
                    return Err("the connections of a killed hub stay open".into());
                }
                self.poll.poll(&mut self.events, Some(STOP_WITHIN))?;
            }
        }
        Ok(())
    }

    fn dial(&mut self, hub: SocketAddr) -> Done {
        let number = self.leaves.len();
        let mut stream = TcpStream::connect(hub)?;
        let registry = self.poll.registry();
        registry.register(&mut stream, Token(number), Interest::READABLE)?;
        self.leaves.push(Leaf {
            stream,
            number,
            unread: Vec::new(),
            stage: Stage::Dialled,
        });
        Ok(())
    }

    fn until(&mut self, overdue: &str, mut is_done: impl FnMut(&mut Self) -> Done<bool>) -> Done {
        let mut progress = 0;
        let mut since = Instant::now();
        while !self.stop.load(Relaxed) && !is_done(self)? {
            self.turn()?;
            if self.joined + self.served > progress {
                progress = self.joined + self.served;
                since = Instant::now();
            } else if since.elapsed() > SILENCE_MAX {
                return Err(overdue.into());
            }
        }
        Ok(())
    }

    fn turn(&mut self) -> Done {
        match self.poll.poll(&mut self.events, Some(STOP_WITHIN)) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(()),
            other => other?,
        }
        for event in &self.events {
            let leaf = &mut self.leaves[event.token().0];
            let before = leaf.stage;
            // Handle the input even if the read failed: the last lines may explain why.
            let read = leaf.read();
            let handled = leaf.answer().and(read);
            handled.map_err(|error| format!("leaf node {}: {error}", leaf.number))?;
            let has_reached = |stage| usize::from(before < stage && stage <= leaf.stage);
            self.joined += has_reached(Stage::Joined);
            self.served += has_reached(Stage::Served);
        }
        Ok(())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Dialled,
    LoggingIn,
    Subscribing,
    Joined,
    Served,
}

struct Leaf {
    stream: TcpStream,
    number: usize,
    unread: Vec<u8>,
    stage: Stage,
}

impl Leaf {
    /// Drains the socket. Fails if the connection is closed.
    fn read(&mut self) -> Done {
        let mut buffer = [0; 4096];
        loop {
            match self.stream.read(&mut buffer) {
                Ok(0) => return Err("the hub closed the connection".into()),
                Ok(count) => self.unread.extend(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Handles the complete lines. The trial's messages have empty payloads, so they can be parsed
    /// as lines too.
    fn answer(&mut self) -> Done {
        let end = memchr::memrchr(b'\n', &self.unread).map_or(0, |last| last + 1);
        let lines: Vec<u8> = self.unread.drain(..end).collect();
        let number = self.number;
        let mut out = String::new();
        let subject = FakeLeaves::subject(number);
        for line in String::from_utf8_lossy(&lines).lines() {
            let mut words = line.split(' ');
            match (words.next().unwrap_or_default(), self.stage) {
                ("INFO", Stage::Dialled) => {
                    out += &leaf::connect(true);
                    self.stage = Stage::LoggingIn;
                }
                ("INFO", Stage::LoggingIn) => {
                    out += &format!("LS+ {subject}\r\nPING\r\n");
                    self.stage = Stage::Subscribing;
                }
                ("PONG", Stage::Subscribing) => self.stage = Stage::Joined,
                ("LMSG", Stage::Joined) if words.next() == Some(&subject) => {
                    self.stage = Stage::Served;
                }
                ("PING", _) => out += "PONG\r\n",
                ("-ERR", _) => return Err(format!("the hub sent {line}").into()),
                _ => {}
            }
        }
        // The socket buffer always has space for these few bytes.
        Ok(self.stream.write_all(out.as_bytes())?)
    }
}
