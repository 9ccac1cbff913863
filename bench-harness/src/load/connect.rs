//! Opens connections: TCP, TLS, the protocol's handshake, and subscriptions. Several at a time, but
//! not more than the server's accept queue holds.

use super::connection::{Connection, wrong_protocol};
use super::counters::Counters;
use super::pacing::Clock;
use super::socket::Socket;
use super::subscriber::Ignore;
use super::websocket::WebSocket;
use super::{Address, LoadError, Target};
use crate::wire::{Greeting, Handshake, Protocol, Wire, mqtt};
use mio::{Events, Interest, Poll, Token};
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
    /// The local address. `None`: the kernel selects it.
    pub(super) source: Option<Ipv4Addr>,
    /// The position of its server in [`Target::servers`].
    pub(super) server: usize,
    pub(super) mqtt: Option<mqtt::Options>,
}

impl Spec {
    /// A connection to the first server, which is not a part of the load.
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

/// Opens all connections. The token of each is its index. `None` if `stop` was set.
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
    stage: Stage,
    /// Bytes of the handshake that have not been parsed yet.
    held: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Connecting,
    /// Waits for the server's greeting before TLS.
    Greeting,
    Tls,
    Handshake,
    /// With the index of the next pattern.
    Subscribing(usize),
    /// Waits for the answer to a flush.
    Flushing,
    Finished,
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
            let spec = &self.specs[index];
            let target = self.server_of(index);
            let address = &target.address;
            let mut socket = match Socket::connect(address, spec.source) {
                // The accept queue of a Unix socket is full. The next tick tries again.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                socket => socket.map_err(unreachable(address))?,
            };
            self.poll
                .registry()
                .register(
                    &mut socket,
                    Token(index),
                    Interest::READABLE | Interest::WRITABLE,
                )
                .map_err(machine("watch a socket"))?;
            let mut wire = W::new(&target.credentials, &spec.name);
            if let Some(options) = &spec.mqtt {
                wire.configure(options);
            }
            self.opening.push(Opening {
                connection: Connection::new(socket, address.clone(), wire),
                stage: Stage::Connecting,
                held: Vec::new(),
            });
        }
        Ok(())
    }

    /// Continues with one connection until it has to wait.
    fn advance(&mut self, index: usize, is_ending: bool) -> Result<(), LoadError> {
        let connection = &mut self.opening[index].connection;
        connection.is_readable = true;
        connection.is_ending |= is_ending;
        loop {
            let before = self.opening[index].stage;
            match before {
                Stage::Connecting => self.connected(index)?,
                Stage::Greeting => self.greeted(index).map_err(unanswered::<W>)?,
                Stage::Tls => self.secure(index)?,
                Stage::Handshake => self.handshake(index).map_err(unanswered::<W>)?,
                Stage::Subscribing(next) => self.subscribe(index, next)?,
                Stage::Flushing => self.finish(index)?,
                Stage::Finished => return Ok(()),
            }
            if self.opening[index].stage == before {
                return Ok(());
            }
            self.progress_ns = self.clock.now_ns();
        }
    }

    fn connected(&mut self, index: usize) -> Result<(), LoadError> {
        let target = self.server_of(index);
        let opening = &mut self.opening[index];
        let socket = &opening.connection.pipe.transport.socket;
        let connected = socket.is_connected();
        if !connected.map_err(unreachable(&target.address))? {
            return Ok(());
        }
        socket.send_at_once().map_err(machine("set up a socket"))?;
        match &target.tls {
            None => self.open(index),
            Some(tls) if tls.is_first || target.is_websocket => self.begin_tls(index),
            Some(_) => {
                opening.stage = Stage::Greeting;
                Ok(())
            }
        }
    }

    /// Sends the driver's first bytes.
    fn open(&mut self, index: usize) -> Result<(), LoadError> {
        let target = self.server_of(index);
        let opening = &mut self.opening[index];
        if target.is_websocket {
            opening.connection.pipe.websocket = Some(Box::new(WebSocket::new(&target.address)));
        }
        opening
            .connection
            .wire
            .open(&mut opening.connection.out.bytes);
        opening.connection.send()?;
        opening.stage = Stage::Handshake;
        Ok(())
    }

    /// Reads the server's greeting, which is a line. TLS begins after it.
    fn greeted(&mut self, index: usize) -> Result<(), LoadError> {
        let Opening {
            connection, held, ..
        } = &mut self.opening[index];
        while connection.is_readable && !held.ends_with(b"\n") {
            connection.receive_raw(held)?;
        }
        if held.ends_with(b"\n") {
            return self.begin_tls(index);
        }
        Ok(())
    }

    fn begin_tls(&mut self, index: usize) -> Result<(), LoadError> {
        let target = self.server_of(index);
        let opening = &mut self.opening[index];
        if let Some(tls) = &target.tls {
            let begun = opening.connection.pipe.transport.secure(tls);
            begun.map_err(insecure(&target.address))?;
        }
        opening.connection.wire.secured();
        opening.stage = Stage::Tls;
        Ok(())
    }

    fn secure(&mut self, index: usize) -> Result<(), LoadError> {
        let target = self.server_of(index);
        let connection = &mut self.opening[index].connection;
        let is_over = connection
            .pipe
            .transport
            .handshake()
            .map_err(insecure(&target.address))?;
        if is_over {
            return self.open(index);
        }
        Ok(())
    }

    fn handshake(&mut self, index: usize) -> Result<(), LoadError> {
        let target = self.server_of(index);
        let address = || target.address.clone();
        let Opening {
            connection,
            stage,
            held,
        } = &mut self.opening[index];
        connection.send()?;
        // The greeting from before TLS is already there.
        let mut has_more = !held.is_empty();
        while has_more || connection.is_readable && connection.receive_raw(held)? {
            has_more = false;
            let (consumed, state) = connection.wire.handshake(held, &mut connection.out.bytes);
            match state {
                Handshake::More => {
                    held.drain(..consumed);
                    connection.send()?;
                }
                Handshake::Ready(greeting) => {
                    held.drain(..consumed);
                    connection.put_back(held);
                    held.clear();
                    self.greeting.get_or_insert(greeting);
                    *stage = Stage::Subscribing(0);
                    return Ok(());
                }
                Handshake::Refused(said) => {
                    let address = address();
                    return Err(LoadError::Refused { address, said });
                }
                Handshake::WrongProtocol => {
                    return Err(wrong_protocol::<W>(&target.address, &held[consumed..]));
                }
                Handshake::Unable(what) => {
                    let address = address();
                    return Err(LoadError::Unable { address, what });
                }
            }
        }
        Ok(())
    }

    fn subscribe(&mut self, index: usize, mut next: usize) -> Result<(), LoadError> {
        let spec = &self.specs[index];
        let opening = &mut self.opening[index];
        let connection = &mut opening.connection;
        while connection.send()? {
            let Some(pattern) = spec.patterns.get(next) else {
                connection.wire.flush(&mut connection.out.bytes);
                connection.send()?;
                opening.stage = Stage::Flushing;
                return Ok(());
            };
            let out = &mut connection.out.bytes;
            next += 1;
            connection
                .wire
                .subscribe(out, next as u64, pattern, spec.group.as_deref());
            for pattern in &spec.patterns[next..] {
                if out.len() > BUFFER_BYTES {
                    break;
                }
                next += 1;
                connection
                    .wire
                    .subscribe(out, next as u64, pattern, spec.group.as_deref());
            }
        }
        opening.stage = Stage::Subscribing(next);
        // Some protocols acknowledge subscriptions. Without reading, both sides would wait for each
        // other.
        self.receive(index)?;
        Ok(())
    }

    fn finish(&mut self, index: usize) -> Result<(), LoadError> {
        self.opening[index].connection.send()?;
        if self.receive(index)? {
            self.opening[index].stage = Stage::Finished;
            self.finished += 1;
        }
        Ok(())
    }

    /// Returns whether a flush was answered.
    fn receive(&mut self, index: usize) -> Result<bool, LoadError> {
        let connection = &mut self.opening[index].connection;
        let mut is_flushed = false;
        while connection.is_readable && !is_flushed {
            let flushed = connection.receive(
                &mut self.buffer,
                &self.clock,
                &mut self.counters,
                &mut Ignore,
            )?;
            is_flushed = flushed > 0;
        }
        Ok(is_flushed)
    }

    /// Fails if no connection has made progress for a while.
    fn check_timeout(&self) -> Result<(), LoadError> {
        let waited_ns = self.clock.now_ns() - self.progress_ns;
        if waited_ns < self.timeout_s * 1_000_000_000 {
            return Ok(());
        }
        let is_waiting = |opening: &Opening<W>| opening.stage != Stage::Finished;
        let waiting = self.opening.iter().position(is_waiting).unwrap_or(0);
        let address = self.server_of(waiting).address.clone();
        let is_connecting = self
            .opening
            .iter()
            .all(|opening| opening.stage == Stage::Connecting);
        Err(match is_connecting {
            true => LoadError::Unreachable {
                address,
                source: io::ErrorKind::TimedOut.into(),
            },
            false => LoadError::Silent {
                address,
                protocol: W::PROTOCOL,
                waited_s: self.timeout_s,
            },
        })
    }
}

/// Sockets can hold some 100,000 subscriptions. The server is silent until it has read them all.
fn timeout_s(specs: &[Spec]) -> u64 {
    let most = specs.iter().map(|spec| spec.patterns.len()).max();
    let least_s = match specs.iter().any(|spec| spec.mqtt.is_some()) {
        true => STORING_TIMEOUT_S,
        false => TIMEOUT_S,
    };
    least_s + (most.unwrap_or(0) as u64 / 1000).min(SUBSCRIBING_S_MAX)
}

fn unreachable(address: &Address) -> impl Fn(io::Error) -> LoadError {
    |source| LoadError::Unreachable {
        address: address.clone(),
        source,
    }
}

fn insecure(address: &Address) -> impl Fn(io::Error) -> LoadError {
    |source| LoadError::Tls {
        address: address.clone(),
        source,
    }
}

/// If the server closes the connection during the handshake, it may speak another protocol.
fn unanswered<W: Wire>(error: LoadError) -> LoadError {
    match error {
        LoadError::Closed { address, source } => LoadError::Unanswered {
            address,
            protocol: W::PROTOCOL,
            source,
        },
        other => other,
    }
}

pub(super) fn machine(what: &'static str) -> impl Fn(io::Error) -> LoadError {
    move |source| LoadError::Machine { what, source }
}

const AT_A_TIME: usize = 128;
/// The accept queue of Mosquitto holds 100. A connection beyond them waits for a second.
const MQTT_AT_A_TIME: usize = 64;
const BUFFER_BYTES: usize = 64 << 10;
const TICK: Duration = Duration::from_millis(50);
const TIMEOUT_S: u64 = 5;
/// An MQTT server may store each session and each subscription before it answers.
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
