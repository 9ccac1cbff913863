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
    kernel: Kernel,
    buffers: Buffers,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a shard has one, and it stays")]
enum Kernel {
    Ring(Ring),
    Epoll(Epoll),
}

impl Driver {
    /// Creates an io_uring driver.
    /// # Errors
    /// If the kernel rejects the ring. [`super::engine::remedy`] explains such an error.
    pub(super) fn on_io_uring() -> io::Result<Driver> {
        let (ring, buffers) = Ring::new()?;
        let kernel = Kernel::Ring(ring);
        Ok(Driver { kernel, buffers })
    }

    /// Creates an epoll driver.
    /// # Errors
    /// If the process is out of descriptors or memory.
    pub(super) fn on_epoll() -> io::Result<Driver> {
        Ok(Driver {
            kernel: Kernel::Epoll(Epoll::new()?),
            buffers: Buffers::unregistered(),
        })
    }

    /// The ring, if there is one. It can submit many sends with one system call.
    #[inline]
    pub(super) fn ring(&mut self) -> Option<&mut Ring> {
        match &mut self.kernel {
            Kernel::Ring(ring) => Some(ring),
            Kernel::Epoll(_) => None,
        }
    }

    /// Whether there is something to reap. Makes no system call, so it may miss new work.
    #[inline]
    pub(super) fn has_work(&mut self) -> bool {
        match &mut self.kernel {
            Kernel::Ring(ring) => ring.has_work(),
            Kernel::Epoll(epoll) => epoll.has_work(),
        }
    }

    /// Whether [`Driver::look`] can detect new work. If not, only [`Driver::sleep`] can.
    pub(super) fn can_poll(&self) -> bool {
        match &self.kernel {
            Kernel::Ring(ring) => !ring.needs_syscall_to_poll(),
            Kernel::Epoll(_) => true,
        }
    }

    /// Polls for new events so that [`Driver::has_work`] sees them. For a shard that busy-polls.
    #[inline]
    pub(super) fn look(&mut self) {
        if let Kernel::Epoll(epoll) = &mut self.kernel {
            epoll.look();
        }
    }

    /// Whether the next turn should reap immediately, because of operations queued in this one.
    #[inline]
    pub(super) fn has_queued(&mut self) -> bool {
        match &mut self.kernel {
            // After the kernel has rejected submissions for lack of memory, they are retried only
            // after a short delay.
            Kernel::Ring(ring) => ring.has_queued() && ring.refusal().is_none(),
            Kernel::Epoll(epoll) => epoll.has_work(),
        }
    }

    /// The error with which the kernel last rejected submissions for lack of memory, if it did.
    #[inline]
    pub(super) fn refusal(&self) -> Option<Errno> {
        match &self.kernel {
            Kernel::Ring(ring) => ring.refusal(),
            Kernel::Epoll(_) => None,
        }
    }

    /// Appends the completed events.
    ///
    /// # Errors
    /// If the driver itself fails, which is fatal for the shard.
    #[inline]
    pub(super) fn reap(&mut self, events: &mut Vec<Event>) -> io::Result<()> {
        match &mut self.kernel {
            Kernel::Ring(ring) => ring.submit_and_reap(&self.buffers, events),
            Kernel::Epoll(epoll) => epoll.reap(&mut self.buffers, events),
        }
    }

    /// Sleeps until there is something to reap, or for `at_most`.
    ///
    /// # Errors
    /// If the driver itself fails.
    pub(super) fn sleep(&mut self, at_most: Option<Duration>) -> io::Result<()> {
        match &mut self.kernel {
            Kernel::Ring(ring) => ring.sleep(1, at_most),
            Kernel::Epoll(epoll) => epoll.sleep(at_most),
        }
    }

    /// Sleeps for `at_most`. May return early once there are `arrivals` events.
    ///
    /// # Errors
    /// If the driver itself fails.
    pub(super) fn linger(&mut self, arrivals: usize, at_most: Duration) -> io::Result<()> {
        match &mut self.kernel {
            Kernel::Ring(ring) => ring.linger(arrivals, at_most),
            Kernel::Epoll(epoll) => {
                epoll.linger(at_most);
                Ok(())
            }
        }
    }

    /// Starts polling an eventfd. Each write to it produces an event, and its value need not be
    /// read.
    pub(super) fn listen(&mut self, bell: BorrowedFd<'_>) {
        match &mut self.kernel {
            Kernel::Ring(ring) => ring.listen(bell),
            Kernel::Epoll(epoll) => epoll.listen(bell),
        }
    }

    /// Accepts connections until an error or [`Driver::stop_accepting`].
    pub(super) fn accept(&mut self, socket: BorrowedFd<'_>, listener: ListenerId) {
        match &mut self.kernel {
            Kernel::Ring(ring) => ring.accept(socket, listener),
            Kernel::Epoll(epoll) => epoll.accept(socket, listener),
        }
    }

    /// Closes a listener. An armed accept ends with a final event.
    pub(super) fn stop_accepting(&mut self, socket: OwnedFd, listener: ListenerId) {
        match &mut self.kernel {
            Kernel::Ring(ring) => {
                ring.cancel_accept(listener);
                ring.close(socket);
            }
            Kernel::Epoll(epoll) => epoll.end_accept(listener, Errno::CANCELED),
        }
    }

    /// Receives until the stream ends, no buffer is free, or [`Driver::cancel_receive`].
    #[inline]
    pub(super) fn receive(&mut self, socket: BorrowedFd<'_>, id: ConnectionId) {
        match &mut self.kernel {
            Kernel::Ring(ring) => ring.receive(socket, id, &mut self.buffers),
            Kernel::Epoll(epoll) => epoll.receive(socket, id, None),
        }
    }

    /// Receives once, and at most `bytes_max`. The rest stays in the socket.
    pub(super) fn receive_once(
        &mut self,
        socket: BorrowedFd<'_>,
        id: ConnectionId,
        bytes_max: u16,
    ) {
        match &mut self.kernel {
            Kernel::Ring(ring) => ring.receive_once(socket, id, bytes_max, &mut self.buffers),
            Kernel::Epoll(epoll) => epoll.receive(socket, id, Some(bytes_max)),
        }
    }

    /// Cancels a receive. Its last event is an [`Event::ReceiveEnded`] with `ECANCELED`.
    pub(super) fn cancel_receive(&mut self, id: ConnectionId) {
        match &mut self.kernel {
            Kernel::Ring(ring) => ring.cancel_receive(id),
            Kernel::Epoll(epoll) => epoll.cancel_receive(id),
        }
    }

    /// Requests one [`Event::Writable`] when the socket becomes writable.
    pub(super) fn watch_writable(&mut self, socket: BorrowedFd<'_>, id: ConnectionId) {
        match &mut self.kernel {
            Kernel::Ring(ring) => ring.watch_writable(socket, id),
            Kernel::Epoll(epoll) => epoll.watch_writable(socket, id),
        }
    }

    /// Closes the socket of a connection.
    pub(super) fn close(&mut self, socket: OwnedFd, id: ConnectionId) {
        match &mut self.kernel {
            Kernel::Ring(ring) => ring.close(socket),
            // Dropping `socket` closes it.
            Kernel::Epoll(epoll) => epoll.release(socket.as_fd(), id),
        }
    }

    /// Deregisters a socket that migrates to another shard. No operation may be armed on it.
    pub(super) fn release(&mut self, socket: BorrowedFd<'_>, id: ConnectionId) {
        if let Kernel::Epoll(epoll) = &mut self.kernel {
            epoll.release(socket, id);
        }
    }

    #[inline]
    pub(super) fn bytes(&self, lent: &ReceiveBuffer) -> &[u8] {
        self.buffers.bytes(lent)
    }

    #[inline]
    pub(super) fn bytes_mut(&mut self, lent: &mut ReceiveBuffer) -> &mut [u8] {
        self.buffers.bytes_mut(lent)
    }

    /// The received bytes in shared ownership.
    pub(super) fn share(&mut self, lent: &ReceiveBuffer) -> Bytes {
        self.buffers.share(lent)
    }

    /// Returns to the pool the shared buffers whose last owner is gone.
    #[inline]
    pub(super) fn reclaim_shared(&mut self) {
        self.buffers.reclaim_shared();
    }

    pub(super) fn give_back(&mut self, lent: ReceiveBuffer) {
        self.buffers.give_back(lent);
    }
}

#[cfg(test)]
mod tests;
