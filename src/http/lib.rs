//! Serves HTTP clients: the HTTP gateway, the console's port, and WebSocket over HTTP/2 (RFC 8441).
//!
//! hyper runs on dedicated threads, which exist only if one of these is configured. They talk to
//! the shards through socket pairs. At the other end of each pair is an ordinary session, which has
//! the client's address and certificate (docs/decisions/0015).
//!
//! Invariants
//! - This crate makes no decisions about users. The session enforces logins, permissions, limits
//!   and accounts, and each session counts towards `max_connections`.
//! - Shards know nothing about HTTP, and other clients' messages never wait for these threads.
//! - No text from a request reaches a protocol line unless it is a validated subject.
//!
//! | file | contents |
//! |---|---|
//! | `accepting` | listeners, and the gateway's further threads |
//! | `connection` | TLS, HTTP/1.1 and HTTP/2 on one connection, and their limits |
//! | `unread` | drains the body of a request whose response was sent early |
//! | `websocket` | WebSocket over an HTTP/2 stream, or on the console's port |
//! | `console` | requests on the console's port, and their host and origin checks |
//! | `api` | gateway requests and CORS |
//! | `events`, `buckets` | subscriptions as server-sent events; key-value buckets |
//! | `keys`, `replay`, `reader` | a bucket's keys; a stream as events; the consumer for both |
//! | `logins`, `session` | authentication and session pooling; the NATS client session |
//! | `message`, `response` | conversion between HTTP and messages; bodies and errors |
//! | `failures` | reports rejected requests and connections to the monitor |
//! | `statuses` | maps JetStream errors to HTTP statuses |
//!
//! This crate is internal to the Trunkline broker. Any release may change its API.
#![forbid(unsafe_code)]
#![expect(clippy::disallowed_types, reason = "no shard takes these locks")]

mod accepting;
mod api;
mod buckets;
mod connection;
mod console;
mod events;
mod failures;
mod keys;
mod logins;
mod message;
mod reader;
mod replay;
mod response;
mod session;
mod statuses;
mod unread;
mod websocket;

use accepting::Listener;
use failures::FailureCounter;
use logins::{Challenges, RecentLogins, SessionPool};
use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;
use tokio::task::spawn_local;
use trunkline_base::ids::ShardId;
use trunkline_base::log::{Level, Record};
use trunkline_base::secrets::Secrets;
use trunkline_configuration::config::Console;
use trunkline_monitor::RelayedPages;
use trunkline_monitor::reply::ResponsesInFlight;
use trunkline_net::tasks;
use trunkline_os::clock::Clock;
use trunkline_os::logger::Logger;
use trunkline_protocols::wire::handshake::RelayedHandshake;
use trunkline_protocols::wire::listener::{ListenerId, ListenerPolicies, ListenerPolicy};
use trunkline_protocols::wire::tls::{TlsInfo, revocation};
use trunkline_runtime::directive::{Accepted, Directive};
use trunkline_runtime::doorbell::Doorbells;

/// The parts of the server that the threads use.
#[derive(Debug)]
pub struct Dependencies {
    pub doorbells: Doorbells,
    pub clock: Clock,
    pub logger: Logger,
    /// Generates unguessable reply subjects.
    pub secrets: Mutex<Secrets>,
    /// In operator mode, a bearer token is a user JWT rather than the server's `token`.
    pub has_operators: bool,
    /// Present if the console has its own port.
    pub console_pages: Option<RelayedPages>,
}

/// The main thread's handle to the HTTP thread. Dropping it closes the listeners. Existing
/// connections continue until their sessions end.
#[derive(Debug)]
pub struct HttpServer(watch::Sender<ListenerPolicies>);

impl HttpServer {
    /// Starts the threads.
    ///
    /// # Errors
    /// When a thread cannot be started.
    pub fn start(
        sockets: Vec<(ListenerId, OwnedFd)>,
        policies: ListenerPolicies,
        dependencies: Dependencies,
    ) -> io::Result<HttpServer> {
        let (sender, mut policies) = watch::channel(policies);
        let server = Arc::new(dependencies);
        let mut listeners = Vec::new();
        for (id, socket) in sockets {
            let listener = Listener {
                id,
                policies: policies.clone(),
                server: Arc::clone(&server),
                challenges: Arc::default(),
            };
            let helpers = listener.start_helpers()?;
            listeners.push((listener, socket, helpers));
        }

        tasks::spawn_thread("gateway", async move || {
            let mut accepting = Vec::new();
            for (listener, socket, helpers) in listeners {
                accepting.push(spawn_local(listener.accept(socket, helpers)));
            }
            // Wait until the `HttpServer` is dropped.
            while policies.changed().await.is_ok() {}
            accepting.iter().for_each(|task| task.abort());
            // Keep the thread running for the existing connections.
            std::future::pending().await
        })?;
        Ok(HttpServer(sender))
    }

    /// Replaces the policies used for new connections.
    pub fn reload(&self, policies: ListenerPolicies) {
        self.0.send_replace(policies);
    }
}

/// The client of one HTTP connection.
struct HttpClient {
    failures: FailureCounter,
    server: Arc<Dependencies>,
    listener: ListenerId,
    policy: Arc<ListenerPolicy>,
    /// The latest policies, for their revocation lists and the console's allowed origins.
    policies: watch::Receiver<ListenerPolicies>,
    address: SocketAddr,
    tls_info: Option<Box<TlsInfo>>,
    pool: SessionPool,
    /// Shared by all clients of the listener, because a browser opens several connections.
    recent_logins: Rc<RefCell<RecentLogins>>,
    /// The console responses in flight, shared by all clients of the listener.
    in_flight: ResponsesInFlight,
    /// Pending nkey challenges, shared by all clients of the listener.
    challenges: Arc<Challenges>,
}

impl HttpClient {
    /// The console's current options, if this connection is on the console's port.
    fn console(&self) -> Option<Arc<Console>> {
        let policies = self.policies.borrow();
        policies[usize::from(self.listener.0)].console.clone()
    }

    /// Hands a socket to the shards as a connection from this client.
    async fn send_to_shard(&self, socket: OwnedFd, relayed: Option<RelayedHandshake>) {
        let accepted = Accepted {
            socket,
            listener: self.listener,
            origin: self.address.into(),
            relayed: relayed.map(Box::new),
        };
        self.server
            .doorbells
            .send_async(ShardId(0), Directive::Assign(accepted))
            .await;
    }

    /// Completes only if the client's certificate is revoked.
    fn until_revoked(&self) -> impl Future<Output = io::Result<()>> + use<> {
        let certificate = self.tls_info.as_ref().and_then(|tls| tls.peer.first());
        let certificate = certificate.cloned();
        let mut policies = self.policies.clone();
        let server = Arc::clone(&self.server);
        let address = self.address;
        let index = usize::from(self.listener.0);
        let failures = self.failures.clone();

        async move {
            let Some(certificate) = certificate else {
                return std::future::pending().await;
            };
            let is_revoked = |current: &ListenerPolicies| {
                let tls = current[index].tls.as_ref();
                let lists = tls.and_then(|tls| tls.revocations());
                lists.is_some_and(|lists| lists.is_revoked(&certificate))
            };

            // An error means that the listeners have closed, so no new revocation lists will
            // arrive.
            let was_revoked = policies.wait_for(is_revoked).await.is_ok();
            if !was_revoked {
                return std::future::pending().await;
            }

            let text = format!("{address} - {}", revocation::DISCONNECTED);
            server.logger.log(Record::new(Level::Info, text));
            failures.count_close("certificate_withdrawn", "the certificate is revoked", false);
            Ok(())
        }
    }

    fn log_error(&self, text: &str) {
        let text = format!("{} - {text}", self.address);
        self.server.logger.log(Record::new(Level::Error, text));
    }
}
