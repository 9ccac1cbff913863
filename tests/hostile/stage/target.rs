//! The broker from the attackers' side: connections to the attacked shard or to the other one,
//! floods, and the time limit.

use crate::support::{Delays, RawClient, Server, actors, http};
use rustix::io::Errno;
use rustix::net::{self, RecvFlags};
use rustls::ClientConfig;
use std::io;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// One of the two shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shard {
    Attacked = 0,
    Other = 1,
}

#[derive(Debug)]
pub(crate) struct Target<'a> {
    server: &'a Server,
    time: Duration,
    /// Set by the first [`Target::goes_on`]: then the preparations are finished.
    until: OnceLock<Instant>,
    /// Connections that reached the wrong shard. They stay open, because the next connection goes
    /// to the shard with fewer.
    elsewhere: Mutex<Vec<RawClient>>,
}

impl<'a> Target<'a> {
    /// For an attack of this duration, without its preparations.
    pub(crate) fn new(server: &'a Server, time: Duration) -> Target<'a> {
        Target {
            server,
            time,
            until: OnceLock::new(),
            elsewhere: Mutex::default(),
        }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.server.address()
    }

    pub(crate) fn monitor(&self) -> SocketAddr {
        self.server.monitor()
    }

    pub(crate) fn websocket(&self) -> SocketAddr {
        self.server.websocket()
    }

    pub(crate) fn gateway(&self) -> SocketAddr {
        self.server.gateway()
    }

    pub(crate) fn route_port(&self) -> SocketAddr {
        self.server.route_port()
    }

    /// Whether there is time left.
    pub(crate) fn goes_on(&self) -> bool {
        let now = Instant::now();
        now < *self.until.get_or_init(|| now + self.time)
    }

    /// Runs `count` attackers at the same time. Each gets its number.
    pub(crate) fn at_once(&self, count: usize, attacker: impl Fn(usize) + Sync) {
        thread::scope(|scope| {
            for number in 0..count {
                let attacker = &attacker;
                scope.spawn(move || attacker(number));
            }
        });
    }

    /// Keeps 40 logins under way until the time is over. `credentials` gets the number of each.
    pub(crate) fn log_in_again_and_again(&self, credentials: impl Fn(usize) -> String) {
        let mut clients = Vec::new();
        for number in (0..).take_while(|_| self.goes_on()) {
            clients.push(actors::knock(self.address(), &credentials(number)));
            if clients.len() >= 40 {
                // Close it, even if it has not got its answer.
                clients.remove(0);
                thread::sleep(Duration::from_millis(1));
            }
        }
    }

    /// A client on the attacked shard.
    pub(crate) fn join(&self) -> RawClient {
        self.join_on(Shard::Attacked, "")
    }

    /// A client on the attacked shard, with this user and the password `p`.
    pub(crate) fn join_as(&self, user: &str) -> RawClient {
        let login = format!(r#","user":"{user}","pass":"p""#);
        self.join_on(Shard::Attacked, &login)
    }

    /// A TLS client on any shard.
    pub(crate) fn join_secured(&self, config: &Arc<ClientConfig>) -> RawClient {
        let mut client =
            RawClient::connect(self.address()).expect("the server accepts connections");
        client.patience(actors::TEST_TIMEOUT);
        client.line().expect("the server greets");
        client
            .secure(config, "localhost")
            .expect("the handshake succeeds");
        let words = b"CONNECT {\"verbose\":false}\r\nPING\r\n";
        client.send(words).expect("the server reads");
        client.expect_line("PONG");
        client
    }

    /// A client on this shard. `fields` are added to its `CONNECT`, each with a comma before it.
    pub(crate) fn join_on(&self, shard: Shard, fields: &str) -> RawClient {
        // The metrics show the connections of each shard. The count that rises is that of the
        // client's shard, if no other client connects meanwhile.
        let elsewhere = self.elsewhere.lock();
        let mut elsewhere = elsewhere.unwrap_or_else(PoisonError::into_inner);
        for _ in 0..PLACES_TRIED {
            let before = self.connections_of(shard);
            let credentials = format!(r#""headers":true,"no_responders":true{fields}"#);
            let mut client = actors::knock(self.address(), &credentials);
            client.expect_line("PONG");
            if before.is_none() || self.connections_of(shard) > before {
                return client;
            }
            elsewhere.push(client);
        }
        panic!("no connection comes to shard {shard:?}");
    }

    /// `None` if the server has no shards.
    fn connections_of(&self, shard: Shard) -> Option<f64> {
        let page = http::get(self.monitor(), "/metrics")
            .expect("an answer arrives")
            .text();
        let name = format!(
            "trunkline_shard_connections{{shard=\"{}\"}} ",
            shard as usize
        );
        let value = page.lines().find_map(|line| line.strip_prefix(&name));
        value.map(|value| value.parse().expect("a number"))
    }

    /// Requests a small page, which only the load of the machine may delay.
    pub(crate) fn expect_small_page(&self) {
        let delays = Delays::of(self.server.pid(), MONITOR_THREAD).with_own();
        let lost_before = delays.sum();
        let asked_at = Instant::now();
        let page = http::get(self.monitor(), "/healthz").expect("the server replies");
        let took = asked_at.elapsed();
        let lost = delays.sum().saturating_sub(lost_before);
        assert_eq!(page.status, 200);
        let waited = took.saturating_sub(lost);
        assert!(waited < PAGE_WITHIN, "a small page waits for {waited:?}");
    }

    /// Sends `bytes` repeatedly and reads everything, until the time is over or the broker closes
    /// the connection.
    pub(crate) fn flood(&self, client: RawClient, bytes: &[u8]) {
        self.flood_with(client, |client| {
            for chunk in bytes.chunks(CHUNK_BYTES) {
                if !self.goes_on() {
                    break;
                }
                client.send(chunk)?;
            }
            Ok(())
        });
    }

    /// Calls `send` repeatedly and reads everything, until the time is over or the broker closes
    /// the connection.
    pub(crate) fn flood_with(
        &self,
        mut client: RawClient,
        mut send: impl FnMut(&mut RawClient) -> io::Result<()>,
    ) {
        let reading = client.stream().try_clone().expect("a second handle");
        thread::scope(|scope| {
            scope.spawn(move || self.read_all_of(vec![reading]));
            while self.goes_on() && send(&mut client).is_ok() {}
        });
    }

    /// Sends `bytes` and waits until the broker has handled them, until the time is over. This is
    /// for bytes that cost much: a flood of them would keep the broker busy long after that.
    pub(crate) fn send_in_rounds(&self, mut client: RawClient, bytes: &[u8]) {
        while self.goes_on() {
            client.send(bytes).expect("the server reads");
            self.settle(&mut client).expect("the server answers");
        }
    }

    /// Sends each request and waits for its answer on `told`, all of them once at least.
    pub(crate) fn ask_again_and_again(&self, requests: &[String]) {
        let mut client = self.join();
        client.subscribe("told");
        while self.goes_on() {
            for request in requests {
                let words = format!("{request}\r\n");
                client.send(words.as_bytes()).expect("the server reads");
                client.message().expect("an answer");
            }
        }
    }

    /// Reads from all `listeners` while `attack` runs, at most until the time is over.
    pub(crate) fn while_listening(&self, listeners: &[RawClient], attack: impl FnOnce()) {
        let again = |client: &RawClient| client.stream().try_clone().expect("a second handle");
        let streams = listeners.iter().map(again).collect();
        thread::scope(|scope| {
            scope.spawn(|| self.read_all_of(streams));
            attack();
        });
    }

    /// Sends `PING` and reads up to its `PONG`. An error is the end of the connection.
    pub(crate) fn settle(&self, client: &mut RawClient) -> io::Result<()> {
        client.send(b"PING\r\n")?;
        while client.line()? != b"PONG\r\n" {}
        Ok(())
    }

    fn read_all_of(&self, mut streams: Vec<TcpStream>) {
        let mut chunk = vec![0; 1 << 18];
        while self.goes_on() && !streams.is_empty() {
            let mut has_come = false;
            // Leave the sockets in blocking mode: other threads write to them.
            streams.retain(
                |stream| match net::recv(stream, &mut chunk[..], RecvFlags::DONTWAIT) {
                    Ok((_, length)) => {
                        has_come = true;
                        length > 0
                    }
                    Err(error) => error == Errno::AGAIN,
                },
            );
            if !has_come {
                thread::sleep(Duration::from_micros(200));
            }
        }
        for stream in streams {
            // A writer must get an error instead of waiting for a broker that reads no more.
            drop(stream.shutdown(Shutdown::Both));
        }
    }
}

/// This thread has a low priority, so it may wait long on a busy machine.
const MONITOR_THREAD: &str = "monitor";
const PAGE_WITHIN: Duration = Duration::from_secs(10);
/// How many connections are tried until one reaches the right shard.
const PLACES_TRIED: usize = 16;
/// Bytes that an attacker sends before it checks the time.
const CHUNK_BYTES: usize = 64 << 10;
