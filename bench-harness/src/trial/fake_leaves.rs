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
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);

type TrialResult<T = ()> = Result<T, Box<dyn Error>>;

/// A group of fake leaf nodes. If `stop` is set, every wait returns immediately.
pub(super) struct FakeLeaves<'a> {
    poll: Poll,
    events: Events,
    leaves: Vec<Leaf>,
    /// The number of leaf nodes that have received a `PONG`, and the number that have received a
    /// message.
    joined_count: usize,
    served_count: usize,
    stop: &'a AtomicBool,
}

impl<'a> FakeLeaves<'a> {
    /// Connects `count` leaf nodes, and returns once the hub has all their subscriptions.
    pub(super) fn join(hub: SocketAddr, count: usize, stop: &'a AtomicBool) -> TrialResult<Self> {
        let mut group = FakeLeaves {
            poll: Poll::new()?,
            events: Events::with_capacity(1024),
            leaves: Vec::with_capacity(count),
            joined_count: 0,
            served_count: 0,
            stop,
        };
        group.poll_until("the hub did not accept all leaf nodes", |group| {
            while group.leaves.len() < count.min(group.joined_count + HANDSHAKES_MAX) {
                group.dial(hub)?;
            }
            Ok(group.joined_count == count)
        })?;
        Ok(group)
    }

    /// The subject of the leaf node with this number.
    pub(super) fn subject(number: usize) -> String {
        format!("leaf.{number}")
    }

    /// Responds to pings for `duration`.
    pub(super) fn idle(&mut self, duration: Duration) -> TrialResult {
        let start = Instant::now();
        while start.elapsed() < duration && !self.stop.load(Relaxed) {
            self.poll_once()?;
        }
        Ok(())
    }

    /// Waits until every leaf node has received a message, calling `on_poll` repeatedly.
    pub(super) fn wait_for_messages(
        &mut self,
        mut on_poll: impl FnMut() -> TrialResult,
    ) -> TrialResult {
        self.poll_until("the hub does not deliver to each leaf node", |group| {
            on_poll()?;
            Ok(group.served_count == group.leaves.len())
        })
    }

    /// Waits until the hub has closed every connection.
    pub(super) fn wait_for_close(mut self) -> TrialResult {
        let start = Instant::now();
        for leaf in &mut self.leaves {
            while leaf.read().is_ok() {
                if start.elapsed() > PROGRESS_TIMEOUT {
                    return Err("the connections of a killed hub stay open".into());
                }
                self.poll.poll(&mut self.events, Some(STOP_POLL_INTERVAL))?;
            }
        }
        Ok(())
    }

    fn dial(&mut self, hub: SocketAddr) -> TrialResult {
        let number = self.leaves.len();
        let mut stream = TcpStream::connect(hub)?;
        let registry = self.poll.registry();
        registry.register(&mut stream, Token(number), Interest::READABLE)?;
        self.leaves.push(Leaf {
            stream,
            number,
            input: Vec::new(),
            stage: Stage::Dialled,
        });
        Ok(())
    }

    fn poll_until(
        &mut self,
        timeout_message: &str,
        mut is_done: impl FnMut(&mut Self) -> TrialResult<bool>,
    ) -> TrialResult {
        let mut progress = 0;
        let mut last_progress = Instant::now();
        while !self.stop.load(Relaxed) && !is_done(self)? {
            self.poll_once()?;
            if self.joined_count + self.served_count > progress {
                progress = self.joined_count + self.served_count;
                last_progress = Instant::now();
            } else if last_progress.elapsed() > PROGRESS_TIMEOUT {
                return Err(timeout_message.into());
            }
        }
        Ok(())
    }

    fn poll_once(&mut self) -> TrialResult {
        match self.poll.poll(&mut self.events, Some(STOP_POLL_INTERVAL)) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(()),
            other => other?,
        }
        for event in &self.events {
            let leaf = &mut self.leaves[event.token().0];
            let old_stage = leaf.stage;
            // Handle the input even if the read failed: the last lines may explain why.
            let read = leaf.read();
            let handled = leaf.handle_input().and(read);
            handled.map_err(|error| format!("leaf node {}: {error}", leaf.number))?;
            let has_reached = |stage| usize::from(old_stage < stage && stage <= leaf.stage);
            self.joined_count += has_reached(Stage::Joined);
            self.served_count += has_reached(Stage::Served);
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
    input: Vec<u8>,
    stage: Stage,
}

impl Leaf {
    /// Drains the socket. Fails if the connection is closed.
    fn read(&mut self) -> TrialResult {
        let mut buffer = [0; 4096];
        loop {
            match self.stream.read(&mut buffer) {
                Ok(0) => return Err("the hub closed the connection".into()),
                Ok(count) => self.input.extend(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Handles the complete lines. The trial's messages have empty payloads, so they can be parsed
    /// as lines too.
    fn handle_input(&mut self) -> TrialResult {
        let end = memchr::memrchr(b'\n', &self.input).map_or(0, |last| last + 1);
        let lines: Vec<u8> = self.input.drain(..end).collect();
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
