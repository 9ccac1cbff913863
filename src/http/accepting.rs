//! Accepts HTTP connections, and deals those of the gateway to several threads in turn.
//!
//! A request costs the gateway's thread more than it costs a shard, so one thread would limit a
//! server with many cores. The console and WebSocket stay on the first thread.

use super::failures::FailureCounter;
use super::logins::{Challenges, RecentLogins, SessionPool};
use super::{Dependencies, HttpClient, connection};
use futures_lite::future::or;
use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_local;
use trunkline_base::log::{Level, Record};
use trunkline_monitor::reply::ResponsesInFlight;
use trunkline_net::connection_permits::ConnectionPermits;
use trunkline_net::tasks;
use trunkline_protocols::wire::listener::{ListenerId, ListenerPolicies};

/// Maximum number of connections per listener and thread. Idle connections are evicted to admit new
/// ones.
const CONNECTIONS_MAX: usize = 8192;
/// How long to wait before accepting again when the process is out of descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(250);
const SHARDS_PER_THREAD: usize = 4;
const THREADS_MAX: usize = 8;
/// Connections that may wait for another thread before the listener stops accepting.
const HANDED_OVER_MAX: usize = 64;

/// Hands connections to a further thread.
pub(super) type Helper = mpsc::Sender<(std::net::TcpStream, SocketAddr)>;

/// What all threads of a listener share.
#[derive(Clone)]
pub(super) struct Listener {
    pub(super) id: ListenerId,
    pub(super) policies: watch::Receiver<ListenerPolicies>,
    pub(super) server: Arc<Dependencies>,
    pub(super) challenges: Arc<Challenges>,
}

/// One thread's state for a listener.
struct Worker {
    listener: Listener,
    permits: ConnectionPermits,
    recent_logins: Rc<RefCell<RecentLogins>>,
    in_flight: ResponsesInFlight,
}

impl Listener {
    /// Starts the threads that serve this listener besides the first.
    pub(super) fn start_helpers(&self) -> io::Result<Vec<Helper>> {
        let index = usize::from(self.id.0);
        if self.policies.borrow()[index].http_gateway.is_none() {
            return Ok(Vec::new());
        }

        let shards = self.server.doorbells.shards();
        let threads = shards.div_ceil(SHARDS_PER_THREAD).min(THREADS_MAX);
        (1..threads).map(|_| self.clone().start_helper()).collect()
    }

    fn start_helper(self) -> io::Result<Helper> {
        let (sender, mut connections) = mpsc::channel(HANDED_OVER_MAX);
        tasks::spawn_thread("gateway", async move || {
            let worker = Worker::new(self);
            while let Some((stream, address)) = connections.recv().await {
                match TcpStream::from_std(stream) {
                    Ok(stream) => worker.admit(stream, address).await,
                    Err(error) => worker.listener.log_error(&error),
                }
            }
            // Keep the thread running for the existing connections.
            std::future::pending().await
        })?;
        Ok(sender)
    }

    pub(super) async fn accept(self, socket: OwnedFd, helpers: Vec<Helper>) {
        let socket = match TcpListener::from_std(socket.into()) {
            Ok(socket) => socket,
            Err(error) => return self.log_error(&error),
        };
        let worker = Worker::new(self.clone());

        // `None` stands for this thread.
        let threads = [None].into_iter().chain(helpers.iter().map(Some));
        for helper in threads.cycle() {
            let accepted = async {
                let (stream, address) = socket.accept().await?;
                match helper {
                    None => worker.admit(stream, address).await,
                    Some(helper) => {
                        let sent = helper.send((stream.into_std()?, address)).await;
                        sent.expect("a helper runs as long as it has a sender");
                    }
                }
                Ok(())
            };
            if let Err(error) = accepted.await {
                self.log_error(&error);
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }

    fn log_error(&self, error: &io::Error) {
        let text = format!("HTTP Accept Error ({error})");
        self.server.logger.log(Record::new(Level::Error, text));
    }
}

impl Worker {
    fn new(listener: Listener) -> Worker {
        let recent_logins = RecentLogins::new(listener.policies.clone());
        Worker {
            listener,
            permits: ConnectionPermits::new(CONNECTIONS_MAX),
            recent_logins: Rc::new(RefCell::new(recent_logins)),
            in_flight: ResponsesInFlight::default(),
        }
    }

    /// Waits for a permit, and starts a task that serves the connection.
    async fn admit(&self, stream: TcpStream, address: SocketAddr) {
        let permit = self.permits.acquire().await;

        let listener = &self.listener;
        let failures = FailureCounter {
            doorbells: listener.server.doorbells.clone(),
            client_ip: address.ip(),
        };
        let client = HttpClient {
            failures: failures.clone(),
            server: Arc::clone(&listener.server),
            listener: listener.id,
            policy: Arc::clone(&listener.policies.borrow()[usize::from(listener.id.0)]),
            policies: listener.policies.clone(),
            address,
            tls_info: None,
            pool: SessionPool::default(),
            recent_logins: Rc::clone(&self.recent_logins),
            in_flight: self.in_flight.clone(),
            challenges: Arc::clone(&listener.challenges),
        };

        spawn_local(async move {
            let evicted = async {
                permit.evicted().await;
                let text = "an idle HTTP connection was closed to admit a new one";
                failures.count_close("http_idle", text, true);
            };
            or(connection::serve(stream, client, &permit), evicted).await;
        });
    }
}
