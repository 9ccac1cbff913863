//! What the pump asks of the kernel, and what it hears back: one interface over io_uring and epoll.
//! *Hot path.*
//!
//! The interface is that of io_uring. The pump arms accepts and receives, which go on until they
//! are cancelled, and reaps [`Event`]s with received bytes in them. `epoll` makes the same events
//! with system calls of its own.
//!
//! | file | what |
//! |---|---|
//! | `ring` | the driver on io_uring |
//! | `epoll` | the driver for where io_uring cannot be used |
//! | `buffers` | the receive buffers of either |
//! | `event` | what either reports |
//!
//! Invariant: a socket leaves a shard through [`Driver::close`] or [`Driver::release`].

pub(super) mod buffers;
mod epoll;
mod event;
pub(super) mod ring;

use buffers::{Buffers, Lent};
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

/// The sockets' side of one shard. The order of the fields matters: a ring must be dropped before
/// the memory that it writes to.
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
    /// # Errors
    /// When the kernel refuses. [`super::engine::remedy`] explains such an error.
    pub(super) fn on_io_uring() -> io::Result<Driver> {
        let (ring, buffers) = Ring::new()?;
        let kernel = Kernel::Ring(ring);
        Ok(Driver { kernel, buffers })
    }

    /// # Errors
    /// When the process is out of descriptors or memory.
    pub(super) fn on_epoll() -> io::Result<Driver> {
        Ok(Driver {
            kernel: Kernel::Epoll(Epoll::new()?),
            buffers: Buffers::unregistered(),
        })
    }

    /// The ring, if there is one: it sends many loads with one system call.
    #[inline]
    pub(super) fn ring(&mut self) -> Option<&mut Ring> {
        match &mut self.kernel {
            Kernel::Ring(ring) => Some(ring),
            Kernel::Epoll(_) => None,
        }
    }

    /// Whether there is something to reap, without a system call. It may miss new work.
    #[inline]
    pub(super) fn has_work(&mut self) -> bool {
        match &mut self.kernel {
            Kernel::Ring(ring) => ring.has_work(),
            Kernel::Epoll(epoll) => epoll.has_work(),
        }
    }

    /// Whether [`Driver::look`] can see new work. If not, only [`Driver::sleep`] can.
    pub(super) fn can_look(&self) -> bool {
        match &self.kernel {
            Kernel::Ring(ring) => !ring.is_blind(),
            Kernel::Epoll(_) => true,
        }
    }

    /// Lets [`Driver::has_work`] see what has come, for a shard that spins.
    #[inline]
    pub(super) fn look(&mut self) {
        if let Kernel::Epoll(epoll) = &mut self.kernel {
            epoll.look();
        }
    }

    /// Whether the next turn should reap at once, because of what this one has asked for.
    #[inline]
    pub(super) fn has_queued(&mut self) -> bool {
        match &mut self.kernel {
            // After a refusal, submissions reach the kernel a little later.
            Kernel::Ring(ring) => ring.has_queued() && ring.refusal().is_none(),
            Kernel::Epoll(epoll) => epoll.has_work(),
        }
    }

    /// Why the kernel has refused what was asked of it, if it had no memory.
    #[inline]
    pub(super) fn refusal(&self) -> Option<Errno> {
        match &self.kernel {
            Kernel::Ring(ring) => ring.refusal(),
            Kernel::Epoll(_) => None,
        }
    }

    /// Appends what has happened.
    ///
    /// # Errors
    /// When the driver itself fails. The shard cannot go on then.
    #[inline]
    pub(super) fn reap(&mut self, events: &mut Vec<Event>) -> io::Result<()> {
        match &mut self.kernel {
            Kernel::Ring(ring) => ring.submit_and_reap(&self.buffers, events),
            Kernel::Epoll(epoll) => epoll.reap(&mut self.buffers, events),
        }
    }

    /// Sleeps until there is something to reap, or the time is over.
    ///
    /// # Errors
    /// When the driver itself fails.
    pub(super) fn sleep(&mut self, at_most: Option<Duration>) -> io::Result<()> {
        match &mut self.kernel {
            Kernel::Ring(ring) => ring.sleep(1, at_most),
            Kernel::Epoll(epoll) => epoll.sleep(at_most),
        }
    }

    /// Sleeps for this time. So many `arrivals` may end it sooner.
    ///
    /// # Errors
    /// When the driver itself fails.
    pub(super) fn linger(&mut self, arrivals: usize, at_most: Duration) -> io::Result<()> {
        match &mut self.kernel {
            Kernel::Ring(ring) => ring.linger(arrivals, at_most),
            Kernel::Epoll(epoll) => {
                epoll.linger(at_most);
                Ok(())
            }
        }
    }

    /// Watches an eventfd from now on. Each write to it is an event; its value need not be read.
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

    /// Closes a listener. An armed accept ends with a last event.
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

    /// Ends a receive. Its last event is an [`Event::ReceiveEnded`] with `ECANCELED`.
    pub(super) fn cancel_receive(&mut self, id: ConnectionId) {
        match &mut self.kernel {
            Kernel::Ring(ring) => ring.cancel_receive(id),
            Kernel::Epoll(epoll) => epoll.cancel_receive(id),
        }
    }

    /// Asks for one [`Event::Writable`] when the socket has room again.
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
            Kernel::Epoll(epoll) => epoll.release(socket.as_fd(), id),
        }
    }

    /// The socket goes to another shard. Nothing is armed on it.
    pub(super) fn release(&mut self, socket: BorrowedFd<'_>, id: ConnectionId) {
        if let Kernel::Epoll(epoll) = &mut self.kernel {
            epoll.release(socket, id);
        }
    }

    #[inline]
    pub(super) fn bytes(&self, lent: &Lent) -> &[u8] {
        self.buffers.bytes(lent)
    }

    #[inline]
    pub(super) fn bytes_mut(&mut self, lent: &mut Lent) -> &mut [u8] {
        self.buffers.bytes_mut(lent)
    }

    /// The received bytes in shared ownership.
    pub(super) fn share(&mut self, lent: &Lent) -> Bytes {
        self.buffers.share(lent)
    }

    /// Frees shared buffers that have no owner any more.
    #[inline]
    pub(super) fn take_back_shared(&mut self) {
        self.buffers.take_back_shared();
    }

    pub(super) fn give_back(&mut self, lent: Lent) {
        self.buffers.give_back(lent);
    }
}

#[cfg(test)]
mod tests;
