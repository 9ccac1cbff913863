//! The epoll driver, for systems where io_uring is unavailable. *Hot path.*
//!
//! epoll reports which sockets are ready. This driver then accepts and receives, and reports the
//! results as the io_uring driver does. Connections are edge-triggered, so arming or cancelling a
//! receive needs no system call. A request-response exchange costs three system calls: the wait,
//! the receive and the send.
//!
//! A message does not end a linger (see `idle`), so one-way messages cost less CPU time than with
//! io_uring, and have a higher latency.
//!
//! Invariants
//! - A socket that may have bytes stays marked readable until a receive shows that it has none.
//! - A descriptor is registered here only while it is open and on this shard ([`Epoll::release`],
//!   [`Epoll::end_accept`]).
//!
//! Why `unsafe`: the pump (the shard's event loop) and the acceptor own the sockets, and this
//! driver uses their raw descriptors later, as the kernel does for a ring.
#![allow(unsafe_code)]

use super::Event;
use super::buffers::{BUFFER_BYTES, Buffers};
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SocketFlags, accept_with, recv};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;
use trunkline_base::ids::ConnectionId;
use trunkline_protocols::wire::listener::ListenerId;

/// Maximum number of events per `epoll_wait`.
const MAX_EVENTS: usize = 1024;
/// Maximum number of connections accepted per listener and turn.
const MAX_ACCEPTS_PER_TURN: usize = 128;
/// Maximum number of buffers that one connection fills per turn. With more, the data would be
/// evicted from the CPU cache before it is read.
const BUFFERS_PER_TURN: usize = 4;
/// `epoll_wait` counts in milliseconds. Shorter waits go through `ppoll`.
const MIN_EPOLL_TIMEOUT: Duration = Duration::from_millis(1);
/// Maximum timeout, chosen so that any kernel supports it.
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);

/// An event's user data is either a connection's slot, or has the `DOORBELL_TOKEN` or
/// `LISTENER_BIT` bit set.
const DOORBELL_TOKEN: u64 = 1 << 63;
const LISTENER_BIT: u64 = 1 << 62;

const RECEIVE_FLAGS: EventFlags = EventFlags::IN
    .union(EventFlags::PRI)
    .union(EventFlags::RDHUP)
    .union(EventFlags::ET);
const FAILED: EventFlags = EventFlags::HUP.union(EventFlags::ERR);
/// After these events, a short read does not prove that the socket is drained. The end of the
/// stream, an error, or bytes after urgent data may remain.
const EXCEPTIONAL: EventFlags = FAILED.union(EventFlags::RDHUP).union(EventFlags::PRI);

/// A shard's epoll instance, and the readiness that it has reported.
pub(super) struct Epoll {
    epoll: OwnedFd,
    epoll_events: Vec<epoll::Event>,
    /// Whether epoll has been polled since the last turn.
    has_polled: bool,
    /// Indexed by slot.
    connections: Vec<Option<Registration>>,
    /// The readable connections with a receive armed, in round-robin order.
    ready: VecDeque<ConnectionId>,
    /// The listeners with an accept armed.
    listeners: Vec<ListenerState>,
    /// Events for the next turn.
    completed: Vec<Event>,
    /// A deferred error, which the next turn returns.
    failure: Option<Errno>,
}

/// A connection that epoll watches.
#[derive(Debug)]
struct Registration {
    id: ConnectionId,
    socket: RawFd,
    is_receiving: bool,
    /// If set, the receive ends after one read of at most this many bytes.
    oneshot_limit: Option<u16>,
    is_readable: bool,
    is_exceptional: bool,
    /// Whether the connection is in [`Epoll::ready`].
    is_queued: bool,
    wants_writable: bool,
}

#[derive(Debug)]
struct ListenerState {
    id: ListenerId,
    socket: RawFd,
    is_ready: bool,
}

impl Epoll {
    pub(super) fn new() -> io::Result<Epoll> {
        Ok(Epoll {
            epoll: epoll::create(CreateFlags::CLOEXEC)?,
            epoll_events: Vec::with_capacity(MAX_EVENTS),
            has_polled: false,
            connections: Vec::new(),
            ready: VecDeque::new(),
            listeners: Vec::new(),
            completed: Vec::new(),
            failure: None,
        })
    }

    /// Whether there is something to reap, as of the last poll.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !self.ready.is_empty()
            || !self.completed.is_empty()
            || self.failure.is_some()
            || self.listeners.iter().any(|listener| listener.is_ready)
    }

    /// Polls for readiness without blocking.
    pub(super) fn poll_now(&mut self) {
        self.wait(Some(&Timespec::default()));
    }

    pub(super) fn sleep(&mut self, max_wait: Option<Duration>) -> io::Result<()> {
        let timeout = max_wait.map(timespec);
        if max_wait.is_none_or(|time| time >= MIN_EPOLL_TIMEOUT) {
            self.wait(timeout.as_ref());
            return Ok(());
        }
        let mut epoll = [PollFd::new(&self.epoll, PollFlags::IN)];
        match poll(&mut epoll, timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Sleeps for `time`, regardless of new events. epoll cannot wait for a minimum number of them.
    pub(super) fn linger(&mut self, time: Duration) {
        if !self.has_work() {
            // A signal only shortens the sleep.
            let _ = rustix::thread::nanosleep(&timespec(time));
        }
    }

    pub(super) fn reap(
        &mut self,
        buffers: &mut Buffers,
        events: &mut Vec<Event>,
    ) -> io::Result<()> {
        if !self.has_polled {
            self.poll_now();
        }
        self.has_polled = false;
        if let Some(failure) = self.failure.take() {
            return Err(failure.into());
        }

        for index in (0..self.listeners.len()).rev() {
            if self.listeners[index].is_ready {
                self.accept_some(index);
            }
        }
        events.append(&mut self.completed);

        for _ in 0..self.ready.len().min(MAX_EVENTS) {
            let id = self.ready.pop_front();
            let Some(watched) = id.and_then(|id| watched(&mut self.connections, id)) else {
                continue;
            };
            watched.is_queued = false;
            watched.receive_some(buffers, events);
            watched.queue_if_ready(&mut self.ready);
        }
        Ok(())
    }

    pub(super) fn watch_doorbell(&mut self, doorbell: BorrowedFd<'_>) {
        let flags = EventFlags::IN | EventFlags::ET;
        if let Err(error) = epoll::add(
            &self.epoll,
            doorbell,
            EventData::new_u64(DOORBELL_TOKEN),
            flags,
        ) {
            self.failure = Some(error);
        }
    }

    pub(super) fn accept(&mut self, socket: BorrowedFd<'_>, id: ListenerId) {
        self.listeners.push(ListenerState {
            id,
            socket: socket.as_raw_fd(),
            is_ready: false,
        });
        let data = EventData::new_u64(LISTENER_BIT | u64::from(id.0));
        if let Err(error) = epoll::add(&self.epoll, socket, data, EventFlags::IN) {
            self.end_accept(id, error);
        }
    }

    /// Ends the accept of a listener, if it has one, and reports why.
    pub(super) fn end_accept(&mut self, id: ListenerId, errno: Errno) {
        let Some(index) = self.listeners.iter().position(|entry| entry.id == id) else {
            return;
        };
        let socket = self.listeners.swap_remove(index).socket;
        // This fails only for a listener that could not be added.
        let _ = epoll::delete(&self.epoll, borrowed(&socket));
        self.completed.push(Event::Accepted {
            listener: id,
            result: Err(errno),
            is_last: true,
        });
    }

    pub(super) fn receive(
        &mut self,
        socket: BorrowedFd<'_>,
        id: ConnectionId,
        oneshot_limit: Option<u16>,
    ) {
        self.register(socket, id);
        if let Some(watched) = watched(&mut self.connections, id) {
            watched.is_receiving = true;
            watched.oneshot_limit = oneshot_limit;
            watched.queue_if_ready(&mut self.ready);
        }
    }

    pub(super) fn cancel_receive(&mut self, id: ConnectionId) {
        if let Some(watched) = watched(&mut self.connections, id).filter(|entry| entry.is_receiving)
        {
            self.completed
                .push(watched.end_receive(Some(Errno::CANCELED)));
        }
    }

    pub(super) fn watch_writable(&mut self, socket: BorrowedFd<'_>, id: ConnectionId) {
        self.register(socket, id);
        if let Some(watched) = watched(&mut self.connections, id) {
            watched.set_write_interest(true, &self.epoll, &mut self.completed);
        }
    }

    /// Deregisters a socket that is about to be closed or to leave the shard.
    pub(super) fn release(&mut self, socket: BorrowedFd<'_>, id: ConnectionId) {
        let entry = self.connections.get_mut(id.slot.index());
        if let Some(watched) = entry.and_then(Option::take) {
            assert_eq!(watched.id, id, "a slot has one socket at a time");
            // This fails only for a socket that is not registered.
            let _ = epoll::delete(&self.epoll, socket);
        }
    }

    /// Registers a socket with epoll, unless it already is. If that fails, the connection is
    /// reported as broken.
    fn register(&mut self, socket: BorrowedFd<'_>, id: ConnectionId) {
        let slot = id.slot.index();
        if self.connections.len() <= slot {
            self.connections.resize_with(slot + 1, || None);
        }
        if let Some(watched) = &self.connections[slot] {
            return assert_eq!(watched.id, id, "a slot has one socket at a time");
        }

        if let Err(error) = epoll::add(&self.epoll, socket, event_data(id), RECEIVE_FLAGS) {
            let error = Some(error);
            return self.completed.push(Event::ReceiveEnded { id, error });
        }
        self.connections[slot] = Some(Registration {
            id,
            socket: socket.as_raw_fd(),
            is_receiving: false,
            oneshot_limit: None,
            is_readable: false,
            is_exceptional: false,
            is_queued: false,
            wants_writable: false,
        });
    }

    /// Waits for ready descriptors, and records their readiness.
    fn wait(&mut self, timeout: Option<&Timespec>) {
        let mut epoll_events = std::mem::take(&mut self.epoll_events);
        match epoll::wait(&self.epoll, spare_capacity(&mut epoll_events), timeout) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => self.failure = Some(error),
        }
        for epoll::Event { flags, data } in epoll_events.drain(..) {
            self.record_readiness(data.u64(), flags);
        }
        self.epoll_events = epoll_events;
        self.has_polled = true;
    }

    fn record_readiness(&mut self, data: u64, flags: EventFlags) {
        if data == DOORBELL_TOKEN {
            return self.completed.push(Event::Doorbell { is_last: false });
        }
        if data & LISTENER_BIT != 0 {
            for listener in &mut self.listeners {
                listener.is_ready |= LISTENER_BIT | u64::from(listener.id.0) == data;
            }
            return;
        }

        let entry = usize::try_from(data).ok();
        let Some(watched) = entry.and_then(|slot| self.connections.get_mut(slot)?.as_mut()) else {
            unreachable!("epoll reports the sockets that it watches");
        };
        watched.is_exceptional |= flags.intersects(EXCEPTIONAL);
        watched.is_readable |= flags.intersects(EXCEPTIONAL | EventFlags::IN);
        watched.queue_if_ready(&mut self.ready);
        if watched.wants_writable && flags.intersects(FAILED | EventFlags::OUT) {
            self.completed.push(Event::Writable { id: watched.id });
            watched.set_write_interest(false, &self.epoll, &mut self.completed);
        }
    }

    /// Accepts a bounded number of connections from a listener. If more are pending, epoll reports
    /// it again.
    fn accept_some(&mut self, index: usize) {
        self.listeners[index].is_ready = false;
        let ListenerState { id, socket, .. } = self.listeners[index];
        for _ in 0..MAX_ACCEPTS_PER_TURN {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            match accept_with(borrowed(&socket), flags) {
                Ok(accepted) => self.completed.push(Event::Accepted {
                    listener: id,
                    result: Ok(accepted),
                    is_last: false,
                }),
                Err(Errno::AGAIN | Errno::INTR) => return,
                Err(error) => return self.end_accept(id, error),
            }
        }
    }
}

impl Registration {
    fn is_ready(&self) -> bool {
        self.is_receiving && self.is_readable
    }

    fn queue_if_ready(&mut self, ready: &mut VecDeque<ConnectionId>) {
        if self.is_ready() && !std::mem::replace(&mut self.is_queued, true) {
            ready.push_back(self.id);
        }
    }

    fn receive_some(&mut self, buffers: &mut Buffers, events: &mut Vec<Event>) {
        for _ in 0..BUFFERS_PER_TURN {
            if !self.is_ready() {
                return;
            }

            let socket = borrowed(&self.socket);
            let read_len = self.oneshot_limit.map_or(BUFFER_BYTES, u32::from) as usize;
            let read_into = |buffer: &mut [u8]| {
                Ok(recv(socket, &mut buffer[..read_len], RecvFlags::DONTWAIT)?.0)
            };
            match buffers.fill(read_into) {
                Ok(Some(bytes)) => {
                    // A short read means that the socket is drained, except after an `EXCEPTIONAL`
                    // event.
                    self.is_readable =
                        buffers.bytes(&bytes).len() == read_len || self.is_exceptional;
                    let id = self.id;
                    let is_last = self.oneshot_limit.is_some();
                    self.is_receiving = !is_last;
                    events.push(Event::Received { id, bytes, is_last });
                }
                Ok(None) => events.push(self.end_receive(None)),
                Err(Errno::AGAIN) => self.is_readable = false,
                Err(Errno::INTR) => {}
                Err(error) => events.push(self.end_receive(Some(error))),
            }
        }
    }

    fn end_receive(&mut self, error: Option<Errno>) -> Event {
        self.is_receiving = false;
        Event::ReceiveEnded { id: self.id, error }
    }

    /// Enables or disables `EPOLLOUT`. It is only enabled while needed, because a Unix socket would
    /// report every read by its peer. The modification makes epoll recheck the socket, so a socket
    /// that is already writable is reported too.
    fn set_write_interest(
        &mut self,
        is_enabled: bool,
        epoll: &OwnedFd,
        completed: &mut Vec<Event>,
    ) {
        self.wants_writable = is_enabled;
        let mut flags = RECEIVE_FLAGS;
        flags.set(EventFlags::OUT, is_enabled);
        if let Err(error) = epoll::modify(epoll, borrowed(&self.socket), event_data(self.id), flags)
        {
            completed.push(self.end_receive(Some(error)));
        }
    }
}

/// Looks up a connection. Returns `None` if it is gone.
fn watched(
    connections: &mut [Option<Registration>],
    id: ConnectionId,
) -> Option<&mut Registration> {
    let registration = connections.get_mut(id.slot.index())?.as_mut()?;
    (registration.id == id).then_some(registration)
}

fn event_data(id: ConnectionId) -> EventData {
    EventData::new_u64(u64::from(id.slot.0))
}

fn borrowed(socket: &RawFd) -> BorrowedFd<'_> {
    // SAFETY: a descriptor is registered here only while it is open (see the invariants).
    unsafe { BorrowedFd::borrow_raw(*socket) }
}

fn timespec(time: Duration) -> Timespec {
    Timespec::try_from(time.min(MAX_TIMEOUT)).expect("`MAX_TIMEOUT` fits in a timespec")
}

impl std::fmt::Debug for Epoll {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Epoll")
            .field("ready", &self.ready)
            .field("listeners", &self.listeners)
            .finish_non_exhaustive()
    }
}
