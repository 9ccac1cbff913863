//! Opens the connections of a run concurrently, without overflowing the server's accept queue.

use super::connection::Connection;
use super::counters::Counters;
use super::handshake::{Attempt, Opener, Stage, dial};
use super::pacing::Clock;
use super::{LoadError, Target};
use crate::wire::{Greeting, Protocol, Wire, mqtt};
use mio::{Events, Poll, Token};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// A connection to open.
#[derive(Debug, Clone)]
pub(super) struct Spec {
    pub(super) name: String,
    pub(super) patterns: Arc<Vec<String>>,
    pub(super) group: Option<String>,
    /// The local address. With `None`, the kernel selects it.
    pub(super) source: Option<Ipv4Addr>,
    /// The index of the connection's server in [`Target::servers`].
    pub(super) server: usize,
    pub(super) mqtt: Option<mqtt::Options>,
}

impl Spec {
    /// An auxiliary connection to the first server, which is not part of the load.
    pub(super) fn single(name: &str, patterns: Arc<Vec<String>>) -> Spec {
        Spec {
            name: format!("trunkline-bench-{name}"),
            patterns,
            group: None,
            source: None,
            server: 0,
            mqtt: None,
        }
    }
}

/// The connections in the order of their specs, and the server's greeting to the first one.
#[derive(Debug)]
pub(super) struct Opened<W> {
    pub(super) connections: Vec<Connection<W>>,
    pub(super) greeting: Option<Greeting>,
}

/// Opens all connections, using each one's index as its poll token. Returns `None` if `stop` was
/// set.
pub(super) fn open_all<W: Wire>(
    poll: &mut Poll,
    target: &Target,
    specs: &[Spec],
    stop: &AtomicBool,
) -> Result<Option<Opened<W>>, LoadError> {
    let mut batch = Batch {
        poll,
        target,
        specs,
        opening: Vec::with_capacity(specs.len()),
        finished: 0,
        greeting: None,
        counters: Counters::new(false),
        buffer: vec![0; BUFFER_BYTES],
        clock: Clock::start(),
        progress_ns: 0,
        timeout_s: timeout_s(specs),
    };
    let mut events = Events::with_capacity(AT_A_TIME);
    while batch.finished < specs.len() {
        if stop.load(Relaxed) {
            return Ok(None);
        }
        batch.start_some()?;
        match batch.poll.poll(&mut events, Some(TICK)) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                return Err(machine("wait for events")(error));
            }
            _ => {}
        }
        for event in &events {
            // The tokens of the thread's waker and timer are above those of connections.
            if event.token().0 < batch.opening.len() {
                batch.advance(event.token().0, event.is_read_closed())?;
            }
        }
        batch.check_timeout()?;
    }
    let mut connections: Vec<_> = batch.opening.into_iter().map(|o| o.connection).collect();
    for connection in &mut connections {
        connection.out.shrink();
    }
    Ok(Some(Opened {
        connections,
        greeting: batch.greeting,
    }))
}

struct Batch<'a, W> {
    poll: &'a mut Poll,
    target: &'a Target,
    specs: &'a [Spec],
    opening: Vec<Opening<W>>,
    finished: usize,
    greeting: Option<Greeting>,
    counters: Counters,
    buffer: Vec<u8>,
    clock: Clock,
    progress_ns: u64,
    timeout_s: u64,
}

struct Opening<W> {
    connection: Connection<W>,
    opener: Opener,
}

impl<'a, W: Wire> Batch<'a, W> {
    fn server_of(&self, index: usize) -> &'a Target {
        self.target.server(self.specs[index].server)
    }

    fn start_some(&mut self) -> Result<(), LoadError> {
        let at_a_time = match W::PROTOCOL {
            Protocol::Mqtt => MQTT_AT_A_TIME,
            Protocol::Nats | Protocol::Resp => AT_A_TIME,
        };
        while self.opening.len() < self.specs.len()
            && self.opening.len() - self.finished < at_a_time
        {
            let index = self.opening.len();
            let target = self.server_of(index);
            let registry = self.poll.registry();
            // If the accept queue of a Unix socket is full, try again after the next poll.
            let Some(connection) = dial(registry, Token(index), target, &self.specs[index])? else {
                return Ok(());
            };
            let opener = Opener::new(true);
            self.opening.push(Opening { connection, opener });
        }
        Ok(())
    }

    /// Drives one connection's handshake until it would block.
    fn advance(&mut self, index: usize, is_ending: bool) -> Result<(), LoadError> {
        let target = self.server_of(index);
        let Opening { connection, opener } = &mut self.opening[index];
        connection.is_ending |= is_ending;
        let before = opener.stage;
        opener.advance(&mut Attempt {
            connection,
            target,
            spec: &self.specs[index],
            buffer: &mut self.buffer,
            counters: &mut self.counters,
        })?;
        if opener.stage != before {
            self.progress_ns = self.clock.now_ns();
            self.finished += usize::from(opener.is_finished());
        }
        if let Some(greeting) = opener.greeting.take() {
            self.greeting.get_or_insert(greeting);
        }
        Ok(())
    }

    /// Fails if no connection has made progress for a while.
    fn check_timeout(&self) -> Result<(), LoadError> {
        let waited_ns = self.clock.now_ns() - self.progress_ns;
        if waited_ns < self.timeout_s * 1_000_000_000 {
            return Ok(());
        }
        let is_waiting = |opening: &Opening<W>| !opening.opener.is_finished();
        let waiting = self.opening.iter().position(is_waiting).unwrap_or(0);
        let address = self.server_of(waiting).address.clone();
        let is_connecting = self
            .opening
            .iter()
            .all(|opening| opening.opener.stage == Stage::Connecting);
        Err(if is_connecting {
            LoadError::Unreachable {
                address,
                source: io::ErrorKind::TimedOut.into(),
            }
        } else {
            LoadError::Silent {
                address,
                protocol: W::PROTOCOL,
                waited_s: self.timeout_s,
            }
        })
    }
}

/// Returns the progress timeout, which grows with the number of subscriptions. Socket buffers can
/// hold about 100,000 subscriptions, and the server is silent until it has read them all.
fn timeout_s(specs: &[Spec]) -> u64 {
    let most = specs.iter().map(|spec| spec.patterns.len()).max();
    let least_s = if specs.iter().any(|spec| spec.mqtt.is_some()) {
        STORING_TIMEOUT_S
    } else {
        TIMEOUT_S
    };
    least_s + (most.unwrap_or(0) as u64 / 1000).min(SUBSCRIBING_S_MAX)
}

pub(super) fn machine(what: &'static str) -> impl Fn(io::Error) -> LoadError {
    move |source| LoadError::Machine { what, source }
}

const AT_A_TIME: usize = 128;
/// Maximum number of concurrent MQTT handshakes. Mosquitto's accept queue holds 100, and any
/// further connection is delayed by a second.
const MQTT_AT_A_TIME: usize = 64;
const BUFFER_BYTES: usize = 64 << 10;
const TICK: Duration = Duration::from_millis(50);
const TIMEOUT_S: u64 = 5;
/// The progress timeout for MQTT. It is long, because an MQTT server may persist each session and
/// subscription before it responds.
const STORING_TIMEOUT_S: u64 = 60;
const SUBSCRIBING_S_MAX: u64 = 100;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_subscriptions_get_more_time_up_to_a_limit() {
        let spec = |count| Spec::single("test", Arc::new(vec![String::new(); count]));
        let timeouts = [1, 20_000, 200_000].map(|count| timeout_s(&[spec(0), spec(count)]));
        assert_eq!(timeouts, [5, 25, 105]);
    }
}
