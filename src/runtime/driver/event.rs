//! The events that an I/O driver (io_uring or epoll) reports to the shard's event loop. *Hot path.*

use super::buffers::ReceiveBuffer;
use rustix::io::Errno;
use std::os::fd::OwnedFd;
use trunkline_base::ids::ConnectionId;
use trunkline_protocols::wire::listener::ListenerId;

/// A completed I/O operation.
#[derive(Debug)]
pub(crate) enum Event {
    Accepted {
        listener: ListenerId,
        result: Result<OwnedFd, Errno>,
        is_last: bool,
    },
    /// Bytes were received. With `is_last`, the receive has ended and must be rearmed.
    Received {
        id: ConnectionId,
        bytes: ReceiveBuffer,
        is_last: bool,
    },
    /// A receive ended without bytes, at the end of the stream or with an error.
    ReceiveEnded {
        id: ConnectionId,
        error: Option<Errno>,
    },
    Sent {
        id: ConnectionId,
        result: Result<usize, Errno>,
    },
    Writable {
        id: ConnectionId,
    },
    /// The ring's write of a WAL batch completed or failed.
    Written {
        result: Result<usize, Errno>,
    },
    /// Another thread signalled the shard's doorbell (its wakeup eventfd). With `is_last`, its poll
    /// must be rearmed.
    Doorbell {
        is_last: bool,
    },
}

impl Event {
    /// Whether the event carries input from a peer.
    pub(crate) fn is_peer_input(&mut self) -> bool {
        matches!(self, Event::Received { .. } | Event::ReceiveEnded { .. })
    }
}
