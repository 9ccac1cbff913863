//! Opens the connections of a run concurrently, without overflowing the server's accept queue.

use super::connection::Connection;
use super::counters::Counters;
use super::handshake::{HandshakeContext, Handshaker, Stage, dial};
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
pub(super) struct ConnectionSpec {
    pub(super) name: String,
    pub(super) patterns: Arc<Vec<String>>,
    pub(super) group: Option<String>,
    /// The local address. With `None`, the kernel selects it.
    pub(super) source: Option<Ipv4Addr>,
    /// The index of the connection's server in [`Target::servers`].
    pub(super) server: usize,
    pub(super) mqtt: Option<mqtt::Options>,
}

impl ConnectionSpec {
    /// An auxiliary connection to the first server, which is not part of the load.
    pub(super) fn auxiliary(name: &str, patterns: Arc<Vec<String>>) -> ConnectionSpec {
        ConnectionSpec {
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
    specs: &[ConnectionSpec],
    stop: &AtomicBool,
) -> Result<Option<Opened<W>>, LoadError> {
    let mut connector = Connector {
        poll,
        target,
        specs,
        dialled: Vec::with_capacity(specs.len()),
        finished_count: 0,
        greeting: None,
        counters: Counters::new(false),
        buffer: vec![0; BUFFER_BYTES],
        clock: Clock::start(),
        last_progress_ns: 0,
        timeout_s: timeout_s(specs),
    };
    let mut events = Events::with_capacity(MAX_CONCURRENT_HANDSHAKES);
    while connector.finished_count < specs.len() {
        if stop.load(Relaxed) {
            return Ok(None);
        }
        connector.start_handshakes()?;
        match connector.poll.poll(&mut events, Some(POLL_TIMEOUT)) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                return Err(system_error("wait for events")(error));
            }
            _ => {}
        }
        for event in &events {
            // The tokens of the thread's waker and timer are above those of connections.
            if event.token().0 < connector.dialled.len() {
                connector.advance(event.token().0, event.is_read_closed())?;
            }
        }
        connector.check_timeout()?;
    }
    let mut connections: Vec<_> = connector
        .dialled
        .into_iter()
        .map(|o| o.connection)
        .collect();
    for connection in &mut connections {
        connection.out.shrink();
    }
    Ok(Some(Opened {
        connections,
        greeting: connector.greeting,
    }))
}

struct Connector<'a, W> {
    poll: &'a mut Poll,
    target: &'a Target,
    specs: &'a [ConnectionSpec],
    dialled: Vec<PendingConnection<W>>,
    finished_count: usize,
    greeting: Option<Greeting>,
    counters: Counters,
    buffer: Vec<u8>,
    clock: Clock,
    last_progress_ns: u64,
    timeout_s: u64,
}

struct PendingConnection<W> {
    connection: Connection<W>,
    handshaker: Handshaker,
}

impl<'a, W: Wire> Connector<'a, W> {
    fn server_of(&self, index: usize) -> &'a Target {
        self.target.server(self.specs[index].server)
    }

    fn start_handshakes(&mut self) -> Result<(), LoadError> {
        let max_concurrent = match W::PROTOCOL {
            Protocol::Mqtt => MQTT_MAX_CONCURRENT_HANDSHAKES,
            Protocol::Nats | Protocol::Resp => MAX_CONCURRENT_HANDSHAKES,
        };
        while self.dialled.len() < self.specs.len()
            && self.dialled.len() - self.finished_count < max_concurrent
        {
            let index = self.dialled.len();
            let target = self.server_of(index);
            let registry = self.poll.registry();
            // If the accept queue of a Unix socket is full, try again after the next poll.
            let Some(connection) = dial(registry, Token(index), target, &self.specs[index])? else {
                return Ok(());
            };
            let handshaker = Handshaker::new(true);
            self.dialled.push(PendingConnection {
                connection,
                handshaker,
            });
        }
        Ok(())
    }

    /// Drives one connection's handshake until it would block.
    fn advance(&mut self, index: usize, is_read_closed: bool) -> Result<(), LoadError> {
        let target = self.server_of(index);
        let PendingConnection {
            connection,
            handshaker,
        } = &mut self.dialled[index];
        connection.is_read_closed |= is_read_closed;
        let old_stage = handshaker.stage;
        handshaker.advance(&mut HandshakeContext {
            connection,
            target,
            spec: &self.specs[index],
            buffer: &mut self.buffer,
            counters: &mut self.counters,
        })?;
        if handshaker.stage != old_stage {
            self.last_progress_ns = self.clock.now_ns();
            self.finished_count += usize::from(handshaker.is_finished());
        }
        if let Some(greeting) = handshaker.greeting.take() {
            self.greeting.get_or_insert(greeting);
        }
        Ok(())
    }

    /// Fails if no connection has made progress for a while.
    fn check_timeout(&self) -> Result<(), LoadError> {
        let waited_ns = self.clock.now_ns() - self.last_progress_ns;
        if waited_ns < self.timeout_s * 1_000_000_000 {
            return Ok(());
        }
        let is_waiting = |opening: &PendingConnection<W>| !opening.handshaker.is_finished();
        let stalled_index = self.dialled.iter().position(is_waiting).unwrap_or(0);
        let address = self.server_of(stalled_index).address.clone();
        let is_connecting = self
            .dialled
            .iter()
            .all(|opening| opening.handshaker.stage == Stage::Connecting);
        Err(if is_connecting {
            LoadError::Unreachable {
                address,
                source: io::ErrorKind::TimedOut.into(),
            }
        } else {
            LoadError::HandshakeTimeout {
                address,
                protocol: W::PROTOCOL,
                waited_s: self.timeout_s,
            }
        })
    }
}

/// Returns the progress timeout, which grows with the number of subscriptions. Socket buffers can
/// hold about 100,000 subscriptions, and the server is silent until it has read them all.
fn timeout_s(specs: &[ConnectionSpec]) -> u64 {
    let max_patterns = specs.iter().map(|spec| spec.patterns.len()).max();
    let base_s = if specs.iter().any(|spec| spec.mqtt.is_some()) {
        MQTT_TIMEOUT_S
    } else {
        TIMEOUT_S
    };
    base_s + (max_patterns.unwrap_or(0) as u64 / 1000).min(MAX_SUBSCRIBE_TIMEOUT_S)
}

pub(super) fn system_error(operation: &'static str) -> impl Fn(io::Error) -> LoadError {
    move |source| LoadError::System {
        what: operation,
        source,
    }
}

const MAX_CONCURRENT_HANDSHAKES: usize = 128;
/// Maximum number of concurrent MQTT handshakes. Mosquitto's accept queue holds 100, and any
/// further connection is delayed by a second.
const MQTT_MAX_CONCURRENT_HANDSHAKES: usize = 64;
const BUFFER_BYTES: usize = 64 << 10;
const POLL_TIMEOUT: Duration = Duration::from_millis(50);
const TIMEOUT_S: u64 = 5;
/// The progress timeout for MQTT. It is long, because an MQTT server may persist each session and
/// subscription before it responds.
const MQTT_TIMEOUT_S: u64 = 60;
const MAX_SUBSCRIBE_TIMEOUT_S: u64 = 100;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_subscriptions_get_more_time_up_to_a_limit() {
        let spec = |count| ConnectionSpec::auxiliary("test", Arc::new(vec![String::new(); count]));
        let timeouts = [1, 20_000, 200_000].map(|count| timeout_s(&[spec(0), spec(count)]));
        assert_eq!(timeouts, [5, 25, 105]);
    }
}
