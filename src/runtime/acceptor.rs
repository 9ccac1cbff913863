//! Accepts connections on all listeners, and assigns each to a shard. *Once per connection, on
//! shard 0.*

use super::balance::{ConnectionPlacer, Loads};
use super::directive::{Accepted, Arrival, Directive};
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
use trunkline_base::clock::Now;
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
const BACK_OFF: Duration = Duration::from_millis(10);
const BACK_OFF_MAX: Duration = Duration::from_secs(1);
/// Maximum number of connections to accept and close when out of descriptors. More than a listen
/// backlog usually holds.
const CLOSED_AT_ONCE: usize = 4096;
/// The reserve for the store and the routes is capped at half of what remains of the descriptor
/// limit after subtracting this many.
const DESCRIPTORS_LEFT_MIN: u64 = 48;

/// The server's listening sockets, which shard 0 owns.
#[derive(Debug)]
pub struct ListeningSockets {
    /// Indexed by [`ListenerId`].
    pub sockets: Vec<ListeningSocket>,
    pub connections_max: u32,
    /// The number of other servers in the cluster that the configuration names.
    pub peers: u64,
    /// The number of routes to each peer.
    pub routes_a_peer: u64,
}

#[derive(Debug)]
pub struct ListeningSocket {
    /// `None` if the HTTP thread owns the socket.
    pub socket: Option<OwnedFd>,
    pub kind: ListenerKind,
    pub callers: ListenerRole,
}

/// Once the server has this many connections, a new MQTT client goes to the shard with the fewest
/// connections.
const PACKED_DEVICES_MAX: u64 = 256;

/// The kind of peer that connects to a listener. Leaf nodes do not count against `max_connections`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerRole {
    Clients,
    /// Clients or leaf nodes: only a WebSocket's request reveals which.
    Both,
    Leafs,
    /// MQTT clients. They never migrate, so they are spread as soon as there are many.
    Devices,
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
    bells: Doorbells,
    /// Set with `placement: pack`, which keeps connections on as few shards as possible.
    newcomers: Option<ConnectionPlacer>,
    /// With `placement: spread`, the shard for the next connection that may be a leaf node.
    next_for_leaf: ShardId,
    connections_max: u64,
    /// Connections handed to each shard so far.
    handed: Vec<u64>,
    next_number: u64,
    /// An exclusive upper bound on the descriptors of connections. The kernel allocates the lowest
    /// free descriptor, so a descriptor at or above this bound means that few are left.
    descriptors_max: u64,
    /// When the descriptor shortage was last logged.
    told_at: Option<Now>,
    /// Connections closed for lack of descriptors that have not been reported as failures yet.
    refused: u64,
    back_off: Duration,
    retry_at: Option<Now>,
    /// A spare descriptor. When no other is left, the acceptor releases it to accept and close a
    /// connection, which is more informative for the client than silence.
    reserve: Option<OwnedFd>,
}

/// One of the listeners. Its position in the list is its [`ListenerId`].
#[derive(Debug)]
struct Listener {
    /// `None` once it is closed.
    socket: Option<OwnedFd>,
    kind: ListenerKind,
    callers: ListenerRole,
    /// Whether a multishot accept is armed.
    is_armed: bool,
}

impl Acceptor {
    pub(super) fn new(
        listening_sockets: ListeningSockets,
        bells: Doorbells,
        loads: Option<Loads>,
        store: Option<&StoreWorkers>,
    ) -> Acceptor {
        let ListeningSockets {
            sockets,
            connections_max,
            peers,
            routes_a_peer,
        } = listening_sockets;
        let limit = descriptors_max();
        let shards = bells.shards() as u64;
        // With JetStream, each shard has a replica link to each peer, and accepts one from it.
        let for_streams = store.map_or(0, |it| it.descriptors(shards) + 2 * peers * shards);
        let own = (limit / 16).min(DESCRIPTORS_RESERVED);
        let reserved = own + peers * routes_a_peer + for_streams;
        let listener = |ListeningSocket {
                            socket,
                            kind,
                            callers,
                        }| Listener {
            callers,
            socket,
            kind,
            is_armed: false,
        };
        Acceptor {
            listeners: sockets.into_iter().map(listener).collect(),
            handed: vec![0; bells.shards()],
            bells,
            newcomers: loads.map(ConnectionPlacer::new),
            next_for_leaf: ShardId(0),
            connections_max: u64::from(connections_max),
            next_number: 0,
            // Cap the reserve at half of the usable descriptors, but keep at least the base
            // reserve.
            descriptors_max: limit
                - reserved
                    .min(limit.saturating_sub(DESCRIPTORS_LEFT_MIN) / 2)
                    .max(own),
            told_at: None,
            refused: 0,
            back_off: BACK_OFF,
            retry_at: None,
            reserve: open_reserve(),
        }
    }

    /// Arms an accept on each listener that has none.
    pub(super) fn arm(&mut self, driver: &mut Driver) {
        self.retry_at = None;
        for (listener, id) in self.listeners.iter_mut().zip(0u8..) {
            if let Some(socket) = listener.socket.as_ref().filter(|_| !listener.is_armed) {
                driver.accept(socket.as_fd(), ListenerId(id));
                listener.is_armed = true;
            }
        }
    }

    /// Handles the end of a listener's multishot accept. It is rearmed at once, or after the
    /// backoff if there was an error.
    pub(super) fn ended(&mut self, id: ListenerId, driver: &mut Driver) {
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
        let is_closed = |listener: &Listener| listener.socket.is_none() && !listener.is_armed;
        self.listeners.iter().all(is_closed)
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
        let actives: Vec<u64> = self.actives().map(|(active, _)| active).collect();
        let total: u64 = actives.iter().sum();
        let closed = total
            .checked_sub(self.connections_max)
            .filter(|closed| *closed > 0)?;
        let text = format!("Closed {closed} connections to fall within max_connections");
        log.push(Record::new(Level::Info, text));
        let mut own = None;
        for (most, shard) in even_shares(actives, closed).into_iter().zip(0u8..) {
            let most = usize::try_from(most).unwrap_or(usize::MAX);
            if shard == 0 {
                own = Some(most);
                continue;
            }
            let mut waiting = Some(Directive::KeepAtMost(most));
            // Retry until the directive fits, as the supervisor does. The shard is draining its
            // mailbox, so the wait is short.
            while let Some(directive) = waiting.take() {
                waiting = self.bells.tell(ShardId(shard), directive);
                std::thread::yield_now();
            }
        }
        own
    }

    /// The connection count of each shard.
    fn actives(&self) -> impl Iterator<Item = (u64, ShardId)> + Clone {
        self.handed.iter().zip(0u8..).map(|(handed, shard)| {
            let shard = ShardId(shard);
            let came = handed + self.bells.moved_here(shard);
            (came.saturating_sub(self.bells.departed(shard)), shard)
        })
    }

    pub(super) fn retry_at(&self) -> Option<Now> {
        self.retry_at
    }

    /// Handles a completed accept. Returns the connection if it is assigned to shard 0.
    pub(super) fn accepted(
        &mut self,
        id: ListenerId,
        result: Result<OwnedFd, Errno>,
        has_tls: bool,
        now: Now,
        log: &mut Vec<Record>,
    ) -> Option<Arrival> {
        let listener = self.listeners.get(usize::from(id.0))?;
        match result {
            Ok(socket) if self.is_reserved(&socket) => {
                self.report_descriptor_shortage(now, log);
                None
            }
            Ok(socket) => {
                let origin = origin(&socket, listener.kind)?;
                self.back_off = BACK_OFF;
                self.place(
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
    pub(super) fn take(
        &mut self,
        accepted: Accepted,
        has_tls: bool,
        now: Now,
        log: &mut Vec<Record>,
    ) -> Option<Arrival> {
        if self.is_reserved(&accepted.socket) {
            self.report_descriptor_shortage(now, log);
            return None;
        }
        let is_open = self
            .listeners
            .iter()
            .any(|listener| listener.socket.is_some());
        is_open
            .then(|| self.place(accepted, has_tls, now, log))
            .flatten()
    }

    /// Assigns a connection to a shard. `has_tls` means that the shard must perform a TLS
    /// handshake.
    fn place(
        &mut self,
        accepted: Accepted,
        has_tls: bool,
        now: Now,
        log: &mut Vec<Record>,
    ) -> Option<Arrival> {
        let total: u64 = self.actives().map(|(active, _)| active).sum();
        let callers = self.listeners[usize::from(accepted.listener.0)].callers;
        let shard = self.choose(callers, total, has_tls, now);
        self.next_number += 1;
        let number = ClientNumber(self.next_number);
        let is_welcome = total < self.connections_max || callers == ListenerRole::Leafs;
        self.handed[shard.index()] += 1;
        let origin = accepted.origin.clone();
        let arrival = Arrival {
            accepted,
            number,
            is_welcome,
        };
        if shard == ShardId(0) {
            return Some(arrival);
        }
        if self.bells.tell(shard, Directive::Adopt(arrival)).is_some() {
            self.handed[shard.index()] -= 1;
            let text = format!("Shard {shard} is not accepting connections; {origin} was closed");
            log.push(Record::new(Level::Error, text));
            let reason = Reason::new(Outcome::RefusedConnection, "shard_busy");
            let failure = Failure::new(reason, "too many new connections are waiting for a shard");
            self.bells.count_failure(failure);
        }
        None
    }

    /// Chooses the shard for a new connection, given `total` existing ones.
    fn choose(&mut self, callers: ListenerRole, total: u64, has_tls: bool, now: Now) -> ShardId {
        match &mut self.newcomers {
            Some(newcomers) if callers != ListenerRole::Devices || total < PACKED_DEVICES_MAX => {
                newcomers.place(has_tls, now)
            }
            // Use round robin: a leaf node no longer counts as a connection once it has logged in,
            // so its shard would always seem to have the fewest.
            None if matches!(callers, ListenerRole::Both | ListenerRole::Leafs) => {
                let shard = self.next_for_leaf;
                let is_last = shard.index() + 1 == self.handed.len();
                self.next_for_leaf = ShardId(if is_last { 0 } else { shard.0 + 1 });
                shard
            }
            _ => self.actives().min().expect("a server has a shard").1,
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
        let count = Some(std::mem::take(&mut self.refused)).filter(|count| *count > 0)?;
        let reason = Reason::new(Outcome::RefusedConnection, "descriptors");
        let text = format!("it is out of file descriptors; {}", descriptors_remedy());
        Some(Failure::new(reason, text).times(count))
    }

    /// Counts a connection closed for lack of descriptors, and logs that at most once per second.
    fn report_descriptor_shortage(&mut self, now: Now, log: &mut Vec<Record>) {
        self.refused += 1;
        if self.told_at.is_none_or(|at| now.since(at) >= BACK_OFF_MAX) {
            self.told_at = Some(now);
            let text = format!(
                "Temporary Client Accept Error ({}), closed at once; {}",
                std::io::Error::from(Errno::MFILE),
                descriptors_remedy()
            );
            log.push(Record::new(Level::Error, text));
        }
    }

    /// Handles an accept error. If the process is out of descriptors, which is the usual cause,
    /// uses the spare one to accept and close the waiting connections one by one.
    fn handle_accept_error(&mut self, error: Errno, now: Now, log: &mut Vec<Record>) {
        let is_out_of_descriptors = matches!(error, Errno::MFILE | Errno::NFILE);
        let mut text = format!(
            "Temporary Client Accept Error ({}), sleeping {}ms",
            std::io::Error::from(error),
            self.back_off.as_millis()
        );
        if is_out_of_descriptors {
            text = format!("{text}; {}", descriptors_remedy());
        }
        log.push(Record::new(Level::Error, text));
        if is_out_of_descriptors && self.reserve.take().is_some() {
            self.close_waiting();
            self.reserve = open_reserve();
        }
        self.retry_at = Some(now.after(self.back_off));
        self.back_off = (self.back_off * 2).min(BACK_OFF_MAX);
    }

    fn close_waiting(&mut self) {
        for socket in self
            .listeners
            .iter()
            .filter_map(|listener| listener.socket.as_ref())
        {
            for _ in 0..CLOSED_AT_ONCE {
                if !has_waiting(socket) || acceptfrom(socket).is_err() {
                    break;
                }
                self.refused += 1;
            }
        }
    }
}

fn descriptors_remedy() -> String {
    format!("raise `ulimit -n`, which is {}", descriptors_max())
}

/// The peer's address. Returns `None` if it has already disconnected.
fn origin(socket: &OwnedFd, kind: ListenerKind) -> Option<PeerAddress> {
    match kind {
        ListenerKind::UnixSocket => {
            let peer = peer_credentials::of(socket.as_fd()).ok()?;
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
fn even_shares(mut shares: Vec<u64>, closed: u64) -> Vec<u64> {
    for _ in 0..closed {
        if let Some(most) = shares.iter_mut().max() {
            *most = most.saturating_sub(1);
        }
    }
    shares
}

fn has_waiting(socket: &OwnedFd) -> bool {
    let mut fds = [PollFd::new(socket, PollFlags::IN)];
    poll(&mut fds, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}

fn open_reserve() -> Option<OwnedFd> {
    rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaf_nodes_take_the_shards_in_turn_with_placement_spread() {
        let (bells, _mailboxes) = Doorbells::new(3).expect("eventfds");
        let sockets = ListeningSockets {
            sockets: Vec::new(),
            connections_max: 1,
            peers: 0,
            routes_a_peer: 0,
        };
        let mut acceptor = Acceptor::new(sockets, bells, None, None);
        let shards = [(); 4].map(|()| acceptor.choose(ListenerRole::Leafs, 0, false, Now::ZERO).0);
        assert_eq!(shards, [0, 1, 2, 0]);
    }

    #[test]
    fn the_shards_with_the_most_connections_close_the_most() {
        assert_eq!(even_shares(vec![3, 3, 2], 2), [2, 2, 2]);
        assert_eq!(even_shares(vec![9, 1, 1], 4), [5, 1, 1]);
        assert_eq!(even_shares(vec![2, 2], 4), [0, 0]);
        assert_eq!(even_shares(vec![1], 0), [1]);
    }
}
