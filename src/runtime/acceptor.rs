//! Accepts connections on all listeners, and assigns each to a shard. *Once per connection, on
//! shard 0.*
//!
//! With `placement: pack`, `balance` chooses the shard. With `spread`, a connection goes to the
//! shard with the fewest, and stays there. Leaf nodes are then assigned round-robin.

use super::balance::{ConnectionPlacer, Loads};
use super::directive::{Accepted, Directive, NewConnection};
use super::doorbell::Doorbells;
use super::driver::Driver;
use super::peer_credentials;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{acceptfrom, getpeername};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::failures::{Failure, Outcome, Reason};
use trunkline_base::ids::{ClientNumber, ShardId};
use trunkline_base::limits::DESCRIPTORS_RESERVED;
use trunkline_base::log::{Level, Record};
use trunkline_base::peer_address::PeerAddress;
use trunkline_disk::workers::StoreWorkers;
use trunkline_os::machine::usage::descriptors_max;
use trunkline_protocols::wire::listener::ListenerId;

/// The initial backoff after an accept error. It doubles up to the maximum (nats-server: 10 ms to 1
/// s).
const INITIAL_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum number of connections to accept and close when out of descriptors. More than a listen
/// backlog usually holds.
const MAX_SHED_CONNECTIONS: usize = 4096;
/// The reserve for the store and the routes is capped at half of what remains of the descriptor
/// limit after subtracting this many.
const MIN_FREE_DESCRIPTORS: u64 = 48;

/// The server's listening sockets, which shard 0 owns.
#[derive(Debug)]
pub struct ListeningSockets {
    /// Indexed by [`ListenerId`].
    pub sockets: Vec<ListeningSocket>,
    pub connections_max: u32,
    /// The number of other servers in the cluster that the configuration names.
    pub peers: u64,
    /// The number of routes to each peer.
    pub routes_per_peer: u64,
}

#[derive(Debug)]
pub struct ListeningSocket {
    /// `None` if the HTTP thread owns the socket.
    pub socket: Option<OwnedFd>,
    pub kind: ListenerKind,
    pub role: ListenerRole,
}

/// An MQTT client never migrates, so it goes to the first shard with fewer connections than this,
/// or else to the shard with the fewest.
const PACKED_MQTT_CLIENTS_MAX: u64 = 4;

/// The kind of peer that connects to a listener. Leaf nodes do not count against `max_connections`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerRole {
    Clients,
    /// Clients or leaf nodes: only a WebSocket's request reveals which.
    ClientsAndLeafs,
    Leafs,
    Mqtt,
}

/// The listener's address type, which determines how the acceptor identifies a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    Port,
    UnixSocket,
}

/// Accepts on all listening sockets.
#[derive(Debug)]
pub(super) struct Acceptor {
    listeners: Vec<Listener>,
    doorbells: Doorbells,
    /// Set with `placement: pack`, which keeps connections on as few shards as possible.
    placer: Option<ConnectionPlacer>,
    /// With `placement: spread`, the shard for the next connection that may be a leaf node.
    next_for_leaf: ShardId,
    connections_max: u64,
    /// Connections handed to each shard so far.
    assigned: Vec<u64>,
    next_number: u64,
    /// An exclusive upper bound on the descriptors of connections. The kernel allocates the lowest
    /// free descriptor, so a descriptor at or above this bound means that few are left.
    descriptors_max: u64,
    /// When the descriptor shortage was last logged.
    shortage_logged_at: Option<MonoTime>,
    /// Connections closed for lack of descriptors that have not been reported as failures yet.
    unreported_rejections: u64,
    backoff: Duration,
    retry_at: Option<MonoTime>,
    /// A spare descriptor. When no other is left, the acceptor releases it to accept and close a
    /// connection, which is more informative for the client than silence.
    spare_fd: Option<OwnedFd>,
}

/// One of the listeners. Its position in the list is its [`ListenerId`].
#[derive(Debug)]
struct Listener {
    /// `None` once it is closed.
    socket: Option<OwnedFd>,
    kind: ListenerKind,
    role: ListenerRole,
    /// Whether a multishot accept is armed.
    is_armed: bool,
}

impl Acceptor {
    pub(super) fn new(
        listening_sockets: ListeningSockets,
        doorbells: Doorbells,
        loads: Option<Loads>,
        store: Option<&StoreWorkers>,
    ) -> Acceptor {
        let ListeningSockets {
            sockets,
            connections_max,
            peers,
            routes_per_peer,
        } = listening_sockets;

        let limit = descriptors_max();
        let shards = doorbells.shards() as u64;
        // With JetStream, each shard has a replica link to each peer, and accepts one from it.
        let stream_fds = store.map_or(0, |workers| {
            workers.descriptors(shards) + 2 * peers * shards
        });
        let base_reserve = (limit / 16).min(DESCRIPTORS_RESERVED);
        let reserved = base_reserve + peers * routes_per_peer + stream_fds;

        Acceptor {
            listeners: sockets
                .into_iter()
                .map(|ListeningSocket { socket, kind, role }| Listener {
                    role,
                    socket,
                    kind,
                    is_armed: false,
                })
                .collect(),
            assigned: vec![0; doorbells.shards()],
            doorbells,
            placer: loads.map(ConnectionPlacer::new),
            next_for_leaf: ShardId(0),
            connections_max: u64::from(connections_max),
            next_number: 0,
            // Cap the reserve at half of the usable descriptors, but keep at least the base
            // reserve.
            descriptors_max: limit
                - reserved
                    .min(limit.saturating_sub(MIN_FREE_DESCRIPTORS) / 2)
                    .max(base_reserve),
            shortage_logged_at: None,
            unreported_rejections: 0,
            backoff: INITIAL_BACKOFF,
            retry_at: None,
            spare_fd: open_spare_fd(),
        }
    }

    /// Arms an accept on each listener that has none.
    pub(super) fn arm(&mut self, driver: &mut Driver) {
        self.retry_at = None;
        for (listener, id) in self.listeners.iter_mut().zip(0u8..) {
            if !listener.is_armed
                && let Some(socket) = &listener.socket
            {
                driver.accept(socket.as_fd(), ListenerId(id));
                listener.is_armed = true;
            }
        }
    }

    /// Handles the end of a listener's multishot accept. It is rearmed at once, or after the
    /// backoff if there was an error.
    pub(super) fn handle_accept_ended(&mut self, id: ListenerId, driver: &mut Driver) {
        if let Some(listener) = self.listeners.get_mut(usize::from(id.0)) {
            listener.is_armed = false;
        }
        if self.retry_at.is_none() {
            self.arm(driver);
        }
    }

    /// Closes all listeners: for lame duck mode, or because the server stops.
    pub(super) fn stop(&mut self, driver: &mut Driver) {
        for (listener, id) in self.listeners.iter_mut().zip(0u8..) {
            if let Some(socket) = listener.socket.take() {
                // The armed accept keeps the socket open a while longer, so shut it down to stop
                // listening now.
                let _ = rustix::net::shutdown(&socket, rustix::net::Shutdown::Both);
                driver.stop_accepting(socket, ListenerId(id));
            }
        }
        self.retry_at = None;
    }

    /// Whether all listeners are closed, and the kernel has reported every connection that it has
    /// accepted.
    pub(super) fn has_stopped(&self) -> bool {
        self.listeners
            .iter()
            .all(|listener| listener.socket.is_none() && !listener.is_armed)
    }

    /// Sets the connection limit. If it is exceeded, each shard closes its newest connections, and
    /// this returns how many shard 0 may keep.
    ///
    /// nats-server closes connections at random. Here, the shards with the most connections close
    /// the most.
    pub(super) fn limit_connections(
        &mut self,
        connections_max: u32,
        log: &mut Vec<Record>,
    ) -> Option<usize> {
        self.connections_max = u64::from(connections_max);
        let active_counts: Vec<u64> = self.active_counts().map(|(active, _)| active).collect();
        let total: u64 = active_counts.iter().sum();
        let excess = total
            .checked_sub(self.connections_max)
            .filter(|excess| *excess > 0)?;

        let text = format!("Closed {excess} connections to fall within max_connections");
        log.push(Record::new(Level::Info, text));

        let mut local_max = None;
        for (max_clients, shard) in counts_after_closing(active_counts, excess)
            .into_iter()
            .zip(0u8..)
        {
            let max_clients = usize::try_from(max_clients).unwrap_or(usize::MAX);
            if shard == 0 {
                local_max = Some(max_clients);
                continue;
            }

            let mut unsent = Some(Directive::LimitClients(max_clients));
            // Retry until the directive fits, as the supervisor does. The shard is draining its
            // mailbox, so the wait is short.
            while let Some(directive) = unsent.take() {
                unsent = self.doorbells.try_send(ShardId(shard), directive);
                std::thread::yield_now();
            }
        }

        local_max
    }

    /// The connection count of each shard.
    fn active_counts(&self) -> impl Iterator<Item = (u64, ShardId)> + Clone {
        self.assigned.iter().zip(0u8..).map(|(assigned, shard)| {
            let shard = ShardId(shard);
            let arrivals = assigned + self.doorbells.moved_in(shard);
            (
                arrivals.saturating_sub(self.doorbells.departed(shard)),
                shard,
            )
        })
    }

    pub(super) fn retry_at(&self) -> Option<MonoTime> {
        self.retry_at
    }

    /// Handles a completed accept. Returns the connection if it is assigned to shard 0.
    pub(super) fn handle_accept(
        &mut self,
        id: ListenerId,
        result: Result<OwnedFd, Errno>,
        has_tls: bool,
        now: MonoTime,
        log: &mut Vec<Record>,
    ) -> Option<NewConnection> {
        let listener = self.listeners.get(usize::from(id.0))?;

        match result {
            Ok(socket) if self.is_reserved(&socket) => {
                self.report_descriptor_shortage(now, log);
                None
            }
            Ok(socket) => {
                let origin = origin(&socket, listener.kind)?;
                self.backoff = INITIAL_BACKOFF;
                self.assign(
                    Accepted {
                        socket,
                        listener: id,
                        origin,
                        relayed: None,
                    },
                    has_tls,
                    now,
                    log,
                )
            }
            Err(_) if listener.socket.is_none() => None,
            // The client disconnected before its connection was accepted.
            Err(Errno::CONNABORTED | Errno::PROTO | Errno::AGAIN) => None,
            Err(error) => {
                self.handle_accept_error(error, now, log);
                None
            }
        }
    }

    /// Like `handle_accept`, for a connection handed over by the HTTP thread.
    pub(super) fn adopt(
        &mut self,
        accepted: Accepted,
        has_tls: bool,
        now: MonoTime,
        log: &mut Vec<Record>,
    ) -> Option<NewConnection> {
        if self.is_reserved(&accepted.socket) {
            self.report_descriptor_shortage(now, log);
            return None;
        }
        let is_open = self
            .listeners
            .iter()
            .any(|listener| listener.socket.is_some());
        is_open
            .then(|| self.assign(accepted, has_tls, now, log))
            .flatten()
    }

    /// Assigns a connection to a shard. `has_tls` means that the shard must perform a TLS
    /// handshake.
    fn assign(
        &mut self,
        accepted: Accepted,
        has_tls: bool,
        now: MonoTime,
        log: &mut Vec<Record>,
    ) -> Option<NewConnection> {
        let total: u64 = self.active_counts().map(|(active, _)| active).sum();
        let role = self.listeners[usize::from(accepted.listener.0)].role;
        let shard = self.choose_shard(role, has_tls, now);

        self.next_number += 1;
        let number = ClientNumber(self.next_number);
        let is_within_limit = total < self.connections_max || role == ListenerRole::Leafs;
        self.assigned[shard.index()] += 1;

        let origin = accepted.origin.clone();
        let arrival = NewConnection {
            accepted,
            number,
            is_within_limit,
        };
        if shard == ShardId(0) {
            return Some(arrival);
        }

        if self
            .doorbells
            .try_send(shard, Directive::Adopt(arrival))
            .is_some()
        {
            self.assigned[shard.index()] -= 1;
            let text = format!("Shard {shard} is not accepting connections; {origin} was closed");
            log.push(Record::new(Level::Error, text));
            let reason = Reason::new(Outcome::RejectedConnection, "shard_busy");
            let failure = Failure::new(reason, "too many new connections are waiting for a shard");
            self.doorbells.count_failure(failure);
        }
        None
    }

    /// Chooses the shard for a new connection.
    fn choose_shard(&mut self, role: ListenerRole, has_tls: bool, now: MonoTime) -> ShardId {
        // Only its request shows whether a WebSocket client speaks MQTT.
        let has_mqtt = (self.listeners.iter()).any(|listener| listener.role == ListenerRole::Mqtt);
        let may_be_mqtt =
            has_mqtt && matches!(role, ListenerRole::Mqtt | ListenerRole::ClientsAndLeafs);

        match &mut self.placer {
            Some(_) if may_be_mqtt => {
                let (_, shard) = self
                    .active_counts()
                    .min_by_key(|(count, shard)| {
                        ((*count).max(PACKED_MQTT_CLIENTS_MAX - 1), *shard)
                    })
                    .expect("a server has a shard");
                shard
            }
            Some(placer) => placer.choose_shard(has_tls, now),
            // Use round robin: a leaf node no longer counts as a connection once it has logged in,
            // so its shard would always seem to have the fewest.
            None if matches!(role, ListenerRole::ClientsAndLeafs | ListenerRole::Leafs) => {
                let shard = self.next_for_leaf;
                let is_last = shard.index() + 1 == self.assigned.len();
                self.next_for_leaf = ShardId(if is_last { 0 } else { shard.0 + 1 });
                shard
            }
            _ => self.active_counts().min().expect("a server has a shard").1,
        }
    }

    /// Whether the socket's descriptor lies in the range that is reserved for the store and the
    /// routes.
    fn is_reserved(&self, socket: &OwnedFd) -> bool {
        u64::try_from(socket.as_raw_fd()).is_ok_and(|number| number >= self.descriptors_max)
    }

    /// Takes a failure report for the connections closed for lack of descriptors since the last
    /// call.
    pub(super) fn take_failure(&mut self) -> Option<Failure> {
        let count =
            Some(std::mem::take(&mut self.unreported_rejections)).filter(|count| *count > 0)?;
        let reason = Reason::new(Outcome::RejectedConnection, "descriptors");
        let text = format!("it is out of file descriptors; {}", descriptor_hint());
        Some(Failure::new(reason, text).with_count(count))
    }

    /// Counts a connection closed for lack of descriptors, and logs that at most once per second.
    fn report_descriptor_shortage(&mut self, now: MonoTime, log: &mut Vec<Record>) {
        self.unreported_rejections += 1;
        if self
            .shortage_logged_at
            .is_none_or(|at| now.since(at) >= MAX_BACKOFF)
        {
            self.shortage_logged_at = Some(now);
            let text = format!(
                "Temporary Client Accept Error ({}), closed at once; {}",
                std::io::Error::from(Errno::MFILE),
                descriptor_hint()
            );
            log.push(Record::new(Level::Error, text));
        }
    }

    /// Handles an accept error. If the process is out of descriptors, which is the usual cause,
    /// uses the spare one to accept and close the waiting connections one by one.
    fn handle_accept_error(&mut self, error: Errno, now: MonoTime, log: &mut Vec<Record>) {
        let is_out_of_descriptors = matches!(error, Errno::MFILE | Errno::NFILE);
        let mut text = format!(
            "Temporary Client Accept Error ({}), sleeping {}ms",
            std::io::Error::from(error),
            self.backoff.as_millis()
        );
        if is_out_of_descriptors {
            text = format!("{text}; {}", descriptor_hint());
        }
        log.push(Record::new(Level::Error, text));

        if is_out_of_descriptors && self.spare_fd.take().is_some() {
            self.shed_pending_connections();
            self.spare_fd = open_spare_fd();
        }

        self.retry_at = Some(now.after(self.backoff));
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
    }

    fn shed_pending_connections(&mut self) {
        for socket in self
            .listeners
            .iter()
            .filter_map(|listener| listener.socket.as_ref())
        {
            for _ in 0..MAX_SHED_CONNECTIONS {
                if !has_pending_connection(socket) || acceptfrom(socket).is_err() {
                    break;
                }
                self.unreported_rejections += 1;
            }
        }
    }
}

fn descriptor_hint() -> String {
    format!("raise `ulimit -n`, which is {}", descriptors_max())
}

/// The peer's address. Returns `None` if it has already disconnected.
fn origin(socket: &OwnedFd, kind: ListenerKind) -> Option<PeerAddress> {
    match kind {
        ListenerKind::UnixSocket => {
            let peer = peer_credentials::query(socket.as_fd()).ok()?;
            Some(PeerAddress::Local(Arc::new(peer)))
        }
        ListenerKind::Port => {
            let address: SocketAddr = getpeername(socket).ok().flatten()?.try_into().ok()?;
            Some(PeerAddress::Network(address))
        }
    }
}

/// The connection count of each shard after closing `excess` connections, each on the shard that
/// then has the most.
fn counts_after_closing(mut shares: Vec<u64>, excess: u64) -> Vec<u64> {
    for _ in 0..excess {
        if let Some(largest) = shares.iter_mut().max() {
            *largest = largest.saturating_sub(1);
        }
    }
    shares
}

fn has_pending_connection(socket: &OwnedFd) -> bool {
    let mut fds = [PollFd::new(socket, PollFlags::IN)];
    poll(&mut fds, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}

fn open_spare_fd() -> Option<OwnedFd> {
    rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaf_nodes_take_the_shards_in_turn_with_placement_spread() {
        let (doorbells, _mailboxes) = Doorbells::new(3).expect("eventfds");
        let sockets = ListeningSockets {
            sockets: Vec::new(),
            connections_max: 1,
            peers: 0,
            routes_per_peer: 0,
        };
        let mut acceptor = Acceptor::new(sockets, doorbells, None, None);
        let shards = [(); 4].map(|()| {
            acceptor
                .choose_shard(ListenerRole::Leafs, false, MonoTime::ZERO)
                .0
        });
        assert_eq!(shards, [0, 1, 2, 0]);
    }

    #[test]
    fn the_shards_with_the_most_connections_close_the_most() {
        assert_eq!(counts_after_closing(vec![3, 3, 2], 2), [2, 2, 2]);
        assert_eq!(counts_after_closing(vec![9, 1, 1], 4), [5, 1, 1]);
        assert_eq!(counts_after_closing(vec![2, 2], 4), [0, 0]);
        assert_eq!(counts_after_closing(vec![1], 0), [1]);
    }
}
