//! What a driver reports. *Hot path.*

use super::buffers::Lent;
use rustix::io::Errno;
use std::os::fd::OwnedFd;
use trunkline_base::ids::ConnectionId;
use trunkline_protocols::wire::listener::ListenerId;

/// What the kernel has done.
#[derive(Debug)]
pub(crate) enum Event {
    Accepted {
        listener: ListenerId,
        result: Result<OwnedFd, Errno>,
        is_last: bool,
    },
    /// Bytes have come. With `is_last`, the receive has ended and has to be armed again.
    Received {
        id: ConnectionId,
        bytes: Lent,
        is_last: bool,
    },
    /// A receive has ended without bytes: at the end of the stream, or with an error.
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
    /// The ring has written a batch of the WAL, or has failed to.
    Written {
        result: Result<usize, Errno>,
    },
    /// The doorbell has rung. With `is_last`, it has to be watched again.
    Rung {
        is_last: bool,
    },
}

impl Event {
    /// Whether it brings what a peer has sent.
    pub(crate) fn is_of_peer(&mut self) -> bool {
        matches!(self, Event::Received { .. } | Event::ReceiveEnded { .. })
    }
}
