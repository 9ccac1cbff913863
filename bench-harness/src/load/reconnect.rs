//! Reconnects a client whose connection broke, as the official NATS clients do.
//!
//! The client tries the servers of its pool in turn, without blocking its thread, and subscribes
//! again. The pool has the servers that the user named, and those that they advertise. The delay
//! after all servers have failed is shorter than the libraries' two seconds, so that the dip in the
//! timeline shows the cluster's outage and not the client's wait.

use super::connect::ConnectionSpec;
use super::connection::Connection;
use super::handshake::{HandshakeContext, Handshaker, dial};
use super::{Address, LoadError, Target};
use crate::wire::{Greeting, Wire};
use mio::{Registry, Token};
use std::net::ToSocketAddrs;

/// Pause after every server of the pool has failed.
const RETRY_DELAY_NS: u64 = 200_000_000;
/// Time limit for one attempt, as in nats.go.
const ATTEMPT_TIMEOUT_NS: u64 = 2_000_000_000;

/// The servers of `target` in their order, followed by the others that `greeting` advertises.
pub(super) fn pool(target: &Target, greeting: &Greeting) -> Vec<Target> {
    let mut pool: Vec<Target> = target.servers().map(Target::without_cluster).collect();
    // Only TCP clients, with or without TLS, use the servers in `connect_urls`. WebSocket and Unix
    // socket clients keep to the servers of `target`.
    if target.is_websocket || matches!(target.address, Address::Unix(_)) {
        return pool;
    }
    for url in &greeting.connect_urls {
        let resolved = url
            .to_socket_addrs()
            .ok()
            .and_then(|mut addresses| addresses.next());
        if let Some(address) = resolved.map(Address::from)
            && pool.iter().all(|server| server.address != address)
        {
            pool.push(Target {
                address,
                ..target.without_cluster()
            });
        }
    }
    pool
}

/// The state of a client between losing its connection and getting a new one.
#[derive(Debug)]
pub(super) struct Outage {
    pub(super) start_ns: u64,
    /// The reason for the disconnect, or the error of the last failed attempt.
    pub(super) error: LoadError,
    /// Index in the pool of the server that is being tried, or is next.
    pub(super) server: usize,
    failed_attempts: usize,
    /// `None` between attempts.
    handshaker: Option<Handshaker>,
    /// When the current attempt times out, or the next one starts.
    deadline_ns: u64,
}

impl Outage {
    /// Starts an outage. The first server to try depends on `client`, an index, so that the clients
    /// of `lost_server` spread over the other servers.
    pub(super) fn new(
        error: LoadError,
        lost_server: usize,
        client: usize,
        pool: &[Target],
        now_ns: u64,
    ) -> Outage {
        let offset = client.checked_rem(pool.len() - 1).unwrap_or(0);
        Outage {
            start_ns: now_ns,
            error,
            server: (lost_server + 1 + offset) % pool.len(),
            failed_attempts: 0,
            handshaker: None,
            deadline_ns: now_ns,
        }
    }

    /// Times out the current attempt, and starts the next one when it is due. Returns the new
    /// attempt's connection, which replaces the client's.
    pub(super) fn poll_dial<W: Wire>(
        &mut self,
        registry: &Registry,
        token: Token,
        pool: &[Target],
        spec: &ConnectionSpec,
        now_ns: u64,
    ) -> Option<Connection<W>> {
        if self.handshaker.is_some() && now_ns >= self.deadline_ns {
            let timeout = LoadError::HandshakeTimeout {
                address: pool[self.server].address.clone(),
                protocol: W::PROTOCOL,
                waited_s: ATTEMPT_TIMEOUT_NS / 1_000_000_000,
            };
            self.record_failure(Some(timeout), pool.len(), now_ns);
        }
        while self.handshaker.is_none() && now_ns >= self.deadline_ns {
            match dial(registry, token, &pool[self.server], spec) {
                Ok(Some(connection)) => {
                    self.handshaker = Some(Handshaker::new(false));
                    self.deadline_ns = now_ns + ATTEMPT_TIMEOUT_NS;
                    return Some(connection);
                }
                result => self.record_failure(result.err(), pool.len(), now_ns),
            }
        }
        None
    }

    /// Handles an event of the socket. Returns `true` once the client is connected again.
    pub(super) fn handle_event<W: Wire>(
        &mut self,
        attempt: &mut HandshakeContext<'_, W>,
        pool_size: usize,
        now_ns: u64,
    ) -> bool {
        let Some(handshaker) = &mut self.handshaker else {
            return false;
        };
        match handshaker.advance(attempt) {
            Ok(()) => handshaker.is_finished(),
            Err(error) => {
                self.record_failure(Some(error), pool_size, now_ns);
                false
            }
        }
    }

    fn record_failure(&mut self, error: Option<LoadError>, pool_size: usize, now_ns: u64) {
        if let Some(error) = error {
            self.error = error;
        }
        self.handshaker = None;
        self.failed_attempts += 1;
        self.server = (self.server + 1) % pool_size;
        self.deadline_ns = now_ns;
        if self.failed_attempts.is_multiple_of(pool_size) {
            self.deadline_ns += RETRY_DELAY_NS;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Protocol;
    use std::net::SocketAddr;

    fn server(port: u16) -> Target {
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        Target::new(address.into(), Protocol::Nats)
    }

    #[test]
    fn the_pool_has_each_named_or_advertised_server_once() {
        let named = Target::from_servers([server(1), server(2)]).unwrap();
        let greeting = Greeting {
            connect_urls: vec!["127.0.0.1:3".to_owned(), "127.0.0.1:2".to_owned()],
            ..Greeting::default()
        };
        let addresses = |target| {
            let pool = pool(target, &greeting);
            pool.into_iter().map(|it| it.address).collect::<Vec<_>>()
        };
        assert_eq!(addresses(&named), [1, 2, 3].map(|it| server(it).address));
        let websocket = Target {
            is_websocket: true,
            ..server(1)
        };
        assert_eq!(addresses(&websocket), [server(1).address]);
    }

    #[test]
    fn the_clients_of_a_lost_server_try_different_servers_first() {
        let pool = [1, 2, 3].map(server);
        let first_try = |client| {
            let error = LoadError::Settings(String::new());
            Outage::new(error, 1, client, &pool, 0).server
        };
        assert_eq!([0, 1, 2, 3].map(first_try), [2, 0, 2, 0]);
    }
}
