//! The epoll driver, for systems where io_uring is unavailable. *Hot path.*
//!
//! epoll reports which sockets are ready. This driver then accepts and receives, and reports the
//! results as the io_uring driver does. Connections are edge-triggered, so arming or cancelling a
//! receive needs no system call. A request-response exchange costs three system calls: the wait,
//! the receive and the send.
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
const FOUND_MAX: usize = 1024;
/// Maximum number of connections accepted per listener and turn.
const ACCEPTED_MAX: usize = 128;
/// Maximum number of buffers that one connection fills per turn. With more, the data would be
/// evicted from the CPU cache before it is read.
const BUFFERS_PER_TURN: usize = 4;
/// `epoll_wait` counts in milliseconds. Shorter waits go through `ppoll`.
const WAIT_MIN: Duration = Duration::from_millis(1);
/// Maximum timeout, chosen so that any kernel supports it.
const WAIT_MAX: Duration = Duration::from_secs(3600);

/// An event's user data is either a connection's slot, or has the `DOORBELL_TOKEN` or
/// `LISTENER_BIT` bit set.
const BELL: u64 = 1 << 63;
const LISTENER: u64 = 1 << 62;

const RECEIVING: EventFlags = EventFlags::IN
    .union(EventFlags::PRI)
    .union(EventFlags::RDHUP)
    .union(EventFlags::ET);
const FAILED: EventFlags = EventFlags::HUP.union(EventFlags::ERR);
/// After these events, a short read does not prove that the socket is drained. The end of the
/// stream, an error, or bytes after urgent data may remain.
const UNUSUAL: EventFlags = FAILED.union(EventFlags::RDHUP).union(EventFlags::PRI);

/// A shard's epoll instance, and the readiness that it has reported.
pub(super) struct Epoll {
    epoll: OwnedFd,
    found: Vec<epoll::Event>,
    /// Whether epoll has been polled since the last turn.
    has_looked: bool,
    /// Indexed by slot.
    connections: Vec<Option<Watched>>,
    /// The readable connections with a receive armed, in round-robin order.
    ready: VecDeque<ConnectionId>,
    /// The listeners with an accept armed.
    listeners: Vec<Listening>,
    /// Events for the next turn.
    done: Vec<Event>,
    /// A deferred error, which the next turn returns.
    failure: Option<Errno>,
}

/// A connection that epoll watches.
#[derive(Debug)]
struct Watched {
    id: ConnectionId,
    socket: RawFd,
    is_receiving: bool,
    /// If set, the receive ends after one read of at most this many bytes.
    once_bytes_max: Option<u16>,
    is_readable: bool,
    is_unusual: bool,
    /// Whether the connection is in [`Epoll::ready`].
    is_queued: bool,
    wants_room: bool,
}

#[derive(Debug)]
struct Listening {
    id: ListenerId,
    socket: RawFd,
    is_ready: bool,
}

impl Epoll {
    pub(super) fn new() -> io::Result<Epoll> {
        Ok(Epoll {
            epoll: epoll::create(CreateFlags::CLOEXEC)?,
            found: Vec::with_capacity(FOUND_MAX),
            has_looked: false,
            connections: Vec::new(),
            ready: VecDeque::new(),
            listeners: Vec::new(),
            done: Vec::new(),
            failure: None,
        })
    }

    /// Whether there is something to reap, as of the last poll.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !self.ready.is_empty()
            || !self.done.is_empty()
            || self.failure.is_some()
            || self.listeners.iter().any(|listener| listener.is_ready)
    }

    /// Polls for readiness without blocking.
    pub(super) fn look(&mut self) {
        self.wait(Some(&Timespec::default()));
    }

    pub(super) fn sleep(&mut self, at_most: Option<Duration>) -> io::Result<()> {
        let timeout = at_most.map(timespec);
        if at_most.is_none_or(|time| time >= WAIT_MIN) {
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
        if !self.has_looked {
            self.look();
        }
        self.has_looked = false;
        if let Some(failure) = self.failure.take() {
            return Err(failure.into());
        }
        for index in (0..self.listeners.len()).rev() {
            if self.listeners[index].is_ready {
                self.accept_some(index);
            }
        }
        events.append(&mut self.done);
        for _ in 0..self.ready.len().min(FOUND_MAX) {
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

    pub(super) fn listen(&mut self, bell: BorrowedFd<'_>) {
        let flags = EventFlags::IN | EventFlags::ET;
        if let Err(error) = epoll::add(&self.epoll, bell, EventData::new_u64(BELL), flags) {
            self.failure = Some(error);
        }
    }

    pub(super) fn accept(&mut self, socket: BorrowedFd<'_>, id: ListenerId) {
        self.listeners.push(Listening {
            id,
            socket: socket.as_raw_fd(),
            is_ready: false,
        });
        let data = EventData::new_u64(LISTENER | u64::from(id.0));
        if let Err(error) = epoll::add(&self.epoll, socket, data, EventFlags::IN) {
            self.end_accept(id, error);
        }
    }

    /// Ends the accept of a listener, if it has one, and reports why.
    pub(super) fn end_accept(&mut self, id: ListenerId, why: Errno) {
        let Some(index) = self.listeners.iter().position(|one| one.id == id) else {
            return;
        };
        let socket = self.listeners.swap_remove(index).socket;
        // This fails only for a listener that could not be added.
        let _ = epoll::delete(&self.epoll, borrowed(&socket));
        self.done.push(Event::Accepted {
            listener: id,
            result: Err(why),
            is_last: true,
        });
    }

    pub(super) fn receive(
        &mut self,
        socket: BorrowedFd<'_>,
        id: ConnectionId,
        once_bytes_max: Option<u16>,
    ) {
        self.watch(socket, id);
        if let Some(watched) = watched(&mut self.connections, id) {
            watched.is_receiving = true;
            watched.once_bytes_max = once_bytes_max;
            watched.queue_if_ready(&mut self.ready);
        }
    }

    pub(super) fn cancel_receive(&mut self, id: ConnectionId) {
        if let Some(watched) = watched(&mut self.connections, id).filter(|one| one.is_receiving) {
            self.done.push(watched.end_receive(Some(Errno::CANCELED)));
        }
    }

    pub(super) fn watch_writable(&mut self, socket: BorrowedFd<'_>, id: ConnectionId) {
        self.watch(socket, id);
        if let Some(watched) = watched(&mut self.connections, id) {
            watched.set_write_interest(true, &self.epoll, &mut self.done);
        }
    }

    /// Deregisters a socket that is about to be closed or to leave the shard.
    pub(super) fn release(&mut self, socket: BorrowedFd<'_>, id: ConnectionId) {
        let place = self.connections.get_mut(id.slot.index());
        if let Some(watched) = place.and_then(Option::take) {
            assert_eq!(watched.id, id, "a slot has one socket at a time");
            // This fails only for a socket that is not registered.
            let _ = epoll::delete(&self.epoll, socket);
        }
    }

    /// Registers a socket with epoll, unless it already is. If that fails, the connection is
    /// reported as broken.
    fn watch(&mut self, socket: BorrowedFd<'_>, id: ConnectionId) {
        let slot = id.slot.index();
        if self.connections.len() <= slot {
            self.connections.resize_with(slot + 1, || None);
        }
        if let Some(watched) = &self.connections[slot] {
            return assert_eq!(watched.id, id, "a slot has one socket at a time");
        }
        if let Err(error) = epoll::add(&self.epoll, socket, data_of(id), RECEIVING) {
            let error = Some(error);
            return self.done.push(Event::ReceiveEnded { id, error });
        }
        self.connections[slot] = Some(Watched {
            id,
            socket: socket.as_raw_fd(),
            is_receiving: false,
            once_bytes_max: None,
            is_readable: false,
            is_unusual: false,
            is_queued: false,
            wants_room: false,
        });
    }

    /// Waits for ready descriptors, and records their readiness.
    fn wait(&mut self, timeout: Option<&Timespec>) {
        let mut found = std::mem::take(&mut self.found);
        match epoll::wait(&self.epoll, spare_capacity(&mut found), timeout) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => self.failure = Some(error),
        }
        for epoll::Event { flags, data } in found.drain(..) {
            self.note(data.u64(), flags);
        }
        self.found = found;
        self.has_looked = true;
    }

    fn note(&mut self, data: u64, flags: EventFlags) {
        if data == BELL {
            return self.done.push(Event::Rung { is_last: false });
        }
        if data & LISTENER != 0 {
            for listener in &mut self.listeners {
                listener.is_ready |= LISTENER | u64::from(listener.id.0) == data;
            }
            return;
        }
        let place = usize::try_from(data).ok();
        let Some(watched) = place.and_then(|slot| self.connections.get_mut(slot)?.as_mut()) else {
            unreachable!("epoll reports the sockets that it watches");
        };
        watched.is_unusual |= flags.intersects(UNUSUAL);
        watched.is_readable |= flags.intersects(UNUSUAL | EventFlags::IN);
        watched.queue_if_ready(&mut self.ready);
        if watched.wants_room && flags.intersects(FAILED | EventFlags::OUT) {
            self.done.push(Event::Writable { id: watched.id });
            watched.set_write_interest(false, &self.epoll, &mut self.done);
        }
    }

    /// Accepts a bounded number of connections from a listener. If more are pending, epoll reports
    /// it again.
    fn accept_some(&mut self, index: usize) {
        self.listeners[index].is_ready = false;
        let Listening { id, socket, .. } = self.listeners[index];
        for _ in 0..ACCEPTED_MAX {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            match accept_with(borrowed(&socket), flags) {
                Ok(accepted) => self.done.push(Event::Accepted {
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

impl Watched {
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
            let wanted = self.once_bytes_max.map_or(BUFFER_BYTES, u32::from) as usize;
            let into =
                |buffer: &mut [u8]| Ok(recv(socket, &mut buffer[..wanted], RecvFlags::DONTWAIT)?.0);
            match buffers.fill(into) {
                Ok(Some(bytes)) => {
                    // A short read means that the socket is drained, except after an `EXCEPTIONAL`
                    // event.
                    self.is_readable = buffers.bytes(&bytes).len() == wanted || self.is_unusual;
                    let id = self.id;
                    let is_last = self.once_bytes_max.is_some();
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
    fn set_write_interest(&mut self, is_wanted: bool, epoll: &OwnedFd, done: &mut Vec<Event>) {
        self.wants_room = is_wanted;
        let mut flags = RECEIVING;
        flags.set(EventFlags::OUT, is_wanted);
        if let Err(error) = epoll::modify(epoll, borrowed(&self.socket), data_of(self.id), flags) {
            done.push(self.end_receive(Some(error)));
        }
    }
}

/// Looks up a connection. Returns `None` if it is gone.
fn watched(connections: &mut [Option<Watched>], id: ConnectionId) -> Option<&mut Watched> {
    let watched = connections.get_mut(id.slot.index())?.as_mut()?;
    (watched.id == id).then_some(watched)
}

fn data_of(id: ConnectionId) -> EventData {
    EventData::new_u64(u64::from(id.slot.0))
}

fn borrowed(socket: &RawFd) -> BorrowedFd<'_> {
    // SAFETY: a descriptor is registered here only while it is open (see the invariants).
    unsafe { BorrowedFd::borrow_raw(*socket) }
}

fn timespec(time: Duration) -> Timespec {
    Timespec::try_from(time.min(WAIT_MAX)).expect("`MAX_TIMEOUT` fits in a timespec")
}

impl std::fmt::Debug for Epoll {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Epoll")
            .field("ready", &self.ready)
            .field("listeners", &self.listeners)
            .finish_non_exhaustive()
    }
}
