//! The interface of the pump (a shard's event loop) to the kernel, implemented on both io_uring and
//! epoll. *Hot path.*
//!
//! The interface is modelled on io_uring. The pump arms multishot accepts and receives, and reaps
//! [`Event`]s that carry the received bytes. `epoll` emulates the same events with its own system
//! calls.
//!
//! | file | contents |
//! |---|---|
//! | `ring` | the io_uring driver |
//! | `epoll` | the driver for systems where io_uring is unavailable |
//! | `buffers` | the receive buffers of both |
//! | `event` | the events of both |
//!
//! Invariant: a socket leaves a shard through [`Driver::close`] or [`Driver::release`].

pub(super) mod buffers;
mod epoll;
mod event;
pub(super) mod ring;

use buffers::{Buffers, ReceiveBuffer};
use bytes::Bytes;
use epoll::Epoll;
pub(super) use event::Event;
use ring::Ring;
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;
use trunkline_base::ids::ConnectionId;
use trunkline_protocols::wire::listener::ListenerId;

/// One shard's I/O driver. Field order matters: a ring must be dropped before the memory that it
/// writes to.
#[derive(Debug)]
pub(super) struct Driver {
    backend: Backend,
    buffers: Buffers,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a shard has one, and it stays")]
enum Backend {
    Ring(Ring),
    Epoll(Epoll),
}

impl Driver {
    /// Creates an io_uring driver.
    /// # Errors
    /// If the kernel rejects the ring. [`super::engine::remedy`] explains such an error.
    pub(super) fn with_io_uring() -> io::Result<Driver> {
        let (ring, buffers) = Ring::new()?;
        let backend = Backend::Ring(ring);
        Ok(Driver { backend, buffers })
    }

    /// Creates an epoll driver.
    /// # Errors
    /// If the process is out of descriptors or memory.
    pub(super) fn with_epoll() -> io::Result<Driver> {
        Ok(Driver {
            backend: Backend::Epoll(Epoll::new()?),
            buffers: Buffers::unregistered(),
        })
    }

    /// The ring, if there is one. It can submit many sends with one system call.
    #[inline]
    pub(super) fn ring(&mut self) -> Option<&mut Ring> {
        match &mut self.backend {
            Backend::Ring(ring) => Some(ring),
            Backend::Epoll(_) => None,
        }
    }

    /// Whether there is something to reap. Makes no system call, so it may miss new work.
    #[inline]
    pub(super) fn has_work(&mut self) -> bool {
        match &mut self.backend {
            Backend::Ring(ring) => ring.has_work(),
            Backend::Epoll(epoll) => epoll.has_work(),
        }
    }

    /// Whether [`Driver::poll_now`] can detect new work. If not, only [`Driver::sleep`] can.
    pub(super) fn can_poll(&self) -> bool {
        match &self.backend {
            Backend::Ring(ring) => !ring.needs_syscall_to_poll(),
            Backend::Epoll(_) => true,
        }
    }

    /// Polls for new events so that [`Driver::has_work`] sees them. For a shard that busy-polls.
    #[inline]
    pub(super) fn poll_now(&mut self) {
        if let Backend::Epoll(epoll) = &mut self.backend {
            epoll.poll_now();
        }
    }

    /// Whether the next turn should reap immediately, because of operations queued in this one.
    #[inline]
    pub(super) fn has_queued(&mut self) -> bool {
        match &mut self.backend {
            // After the kernel has rejected submissions for lack of memory, they are retried only
            // after a short delay.
            Backend::Ring(ring) => ring.has_queued() && ring.rejection().is_none(),
            Backend::Epoll(epoll) => epoll.has_work(),
        }
    }

    /// The error with which the kernel last rejected submissions for lack of memory, if it did.
    #[inline]
    pub(super) fn submit_rejection(&self) -> Option<Errno> {
        match &self.backend {
            Backend::Ring(ring) => ring.rejection(),
            Backend::Epoll(_) => None,
        }
    }

    /// Appends the completed events.
    ///
    /// # Errors
    /// If the driver itself fails, which is fatal for the shard.
    #[inline]
    pub(super) fn reap(&mut self, events: &mut Vec<Event>) -> io::Result<()> {
        match &mut self.backend {
            Backend::Ring(ring) => ring.submit_and_reap(&self.buffers, events),
            Backend::Epoll(epoll) => epoll.reap(&mut self.buffers, events),
        }
    }

    /// Sleeps until there is something to reap, or for `max_wait`.
    ///
    /// # Errors
    /// If the driver itself fails.
    pub(super) fn sleep(&mut self, max_wait: Option<Duration>) -> io::Result<()> {
        match &mut self.backend {
            Backend::Ring(ring) => ring.sleep(1, max_wait),
            Backend::Epoll(epoll) => epoll.sleep(max_wait),
        }
    }

    /// Sleeps for `max_wait`. May return early once there are `arrivals` events.
    ///
    /// # Errors
    /// If the driver itself fails.
    pub(super) fn linger(&mut self, arrivals: usize, max_wait: Duration) -> io::Result<()> {
        match &mut self.backend {
            Backend::Ring(ring) => ring.linger(arrivals, max_wait),
            Backend::Epoll(epoll) => {
                epoll.linger(max_wait);
                Ok(())
            }
        }
    }

    /// Starts polling an eventfd. Each write to it produces an event, and its value need not be
    /// read.
    pub(super) fn watch_doorbell(&mut self, doorbell: BorrowedFd<'_>) {
        match &mut self.backend {
            Backend::Ring(ring) => ring.watch_doorbell(doorbell),
            Backend::Epoll(epoll) => epoll.watch_doorbell(doorbell),
        }
    }

    /// Accepts connections until an error or [`Driver::stop_accepting`].
    pub(super) fn accept(&mut self, socket: BorrowedFd<'_>, listener: ListenerId) {
        match &mut self.backend {
            Backend::Ring(ring) => ring.accept(socket, listener),
            Backend::Epoll(epoll) => epoll.accept(socket, listener),
        }
    }

    /// Closes a listener. An armed accept ends with a final event.
    pub(super) fn stop_accepting(&mut self, socket: OwnedFd, listener: ListenerId) {
        match &mut self.backend {
            Backend::Ring(ring) => {
                ring.cancel_accept(listener);
                ring.close(socket);
            }
            Backend::Epoll(epoll) => epoll.end_accept(listener, Errno::CANCELED),
        }
    }

    /// Receives until the stream ends, no buffer is free, or [`Driver::cancel_receive`].
    #[inline]
    pub(super) fn receive(&mut self, socket: BorrowedFd<'_>, id: ConnectionId) {
        match &mut self.backend {
            Backend::Ring(ring) => ring.receive(socket, id, &mut self.buffers),
            Backend::Epoll(epoll) => epoll.receive(socket, id, None),
        }
    }

    /// Receives once, and at most `max_bytes`. The rest stays in the socket.
    pub(super) fn receive_once(
        &mut self,
        socket: BorrowedFd<'_>,
        id: ConnectionId,
        max_bytes: u16,
    ) {
        match &mut self.backend {
            Backend::Ring(ring) => ring.receive_once(socket, id, max_bytes, &mut self.buffers),
            Backend::Epoll(epoll) => epoll.receive(socket, id, Some(max_bytes)),
        }
    }

    /// Cancels a receive. Its last event is an [`Event::ReceiveEnded`] with `ECANCELED`.
    pub(super) fn cancel_receive(&mut self, id: ConnectionId) {
        match &mut self.backend {
            Backend::Ring(ring) => ring.cancel_receive(id),
            Backend::Epoll(epoll) => epoll.cancel_receive(id),
        }
    }

    /// Requests one [`Event::Writable`] when the socket becomes writable.
    pub(super) fn watch_writable(&mut self, socket: BorrowedFd<'_>, id: ConnectionId) {
        match &mut self.backend {
            Backend::Ring(ring) => ring.watch_writable(socket, id),
            Backend::Epoll(epoll) => epoll.watch_writable(socket, id),
        }
    }

    /// Closes the socket of a connection.
    pub(super) fn close(&mut self, socket: OwnedFd, id: ConnectionId) {
        match &mut self.backend {
            Backend::Ring(ring) => ring.close(socket),
            // Dropping `socket` closes it.
            Backend::Epoll(epoll) => epoll.release(socket.as_fd(), id),
        }
    }

    /// Deregisters a socket that migrates to another shard. No operation may be armed on it.
    pub(super) fn release(&mut self, socket: BorrowedFd<'_>, id: ConnectionId) {
        if let Backend::Epoll(epoll) = &mut self.backend {
            epoll.release(socket, id);
        }
    }

    #[inline]
    pub(super) fn bytes(&self, buffer: &ReceiveBuffer) -> &[u8] {
        self.buffers.bytes(buffer)
    }

    #[inline]
    pub(super) fn bytes_mut(&mut self, buffer: &mut ReceiveBuffer) -> &mut [u8] {
        self.buffers.bytes_mut(buffer)
    }

    /// The received bytes in shared ownership.
    pub(super) fn share(&mut self, buffer: &ReceiveBuffer) -> Bytes {
        self.buffers.share(buffer)
    }

    /// Returns to the pool the shared buffers whose last owner is gone.
    #[inline]
    pub(super) fn reclaim_shared(&mut self) {
        self.buffers.reclaim_shared();
    }

    pub(super) fn release_buffer(&mut self, buffer: ReceiveBuffer) {
        self.buffers.release(buffer);
    }
}

#[cfg(test)]
mod tests;
