//! Handles connections from the end of their session until their socket is closed. *Once per
//! connection.*
//!
//! Invariant: a socket is closed only when it has no operation in flight, and no queued submission
//! refers to it.

use super::shard_io::{ShardIo, socket_of};
use crate::socket::{CLOSE_STALL_TIMEOUT, CloseDeadline};
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::ids::ConnectionId;
use trunkline_shards::session::close::CloseReason;

/// Maximum number of closing connections checked per turn.
const MAX_CHECKED_PER_TURN: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Closing {
    /// Connections whose sessions have ended, but whose sockets are still open.
    connections: VecDeque<ConnectionId>,
    /// Whether this turn closed any, in which case others may be ready too.
    has_closed_some: bool,
}

impl Closing {
    /// Whether the next turn may find more to close at once.
    pub(super) fn has_more(&self) -> bool {
        self.has_closed_some && !self.connections.is_empty()
    }

    /// How long a sleeping shard may wait before it checks the closing connections again. `None` if
    /// there are none.
    pub(super) fn poll_interval(&self) -> Option<Duration> {
        // With no closing connection, there is nothing to poll.
        self.connections.front()?;
        // Each turn checks only some. Wake often enough to check all within a tenth of their
        // timeout.
        let turns = u32::try_from(self.connections.len() / MAX_CHECKED_PER_TURN + 1);
        Some(CLOSE_STALL_TIMEOUT / 10 / turns.unwrap_or(u32::MAX))
    }
}

impl ShardIo {
    /// Starts closing a connection whose session has ended. Its pending output is still sent, until
    /// a deadline.
    pub(super) fn start_close(&mut self, id: ConnectionId, reason: CloseReason) {
        let Some(socket) = self.sockets.get(id) else {
            return;
        };
        if let Some(stages) = &mut socket.transport.stages {
            stages.set_close_reason(reason.websocket_status(), &reason.to_string());
        }

        // Reset a link that is silent, replaced or ended by `-ERR`. Otherwise the kernel would keep
        // sending its old messages, and nats-server might read them after newer ones from the next
        // link.
        let is_replaced_or_failed = matches!(
            reason,
            CloseReason::DuplicateRoute | CloseReason::ParseError
        );
        let mut deadline = CloseDeadline::new(self.now, self.shard.pending(id));
        if socket.transport.is_link && (is_replaced_or_failed || reason.is_unresponsive()) {
            socket.transport.reset_on_close();
            // Expire the deadline now, or a socket with a full send buffer would stay open while
            // the rest of the outbox waits to be sent.
            if socket
                .in_flight
                .as_ref()
                .is_some_and(|send| !send.in_kernel)
            {
                deadline.expire_at(self.now);
            }
        }

        socket.closing = Some(Box::new(deadline));
        self.closing.connections.push_back(id);
        self.discard_input(id);
    }

    /// Lets the client of a closing connection finish what it is sending.
    pub(super) fn drain(&mut self, id: ConnectionId) {
        let socket = self.sockets.get(id);
        if let Some(deadline) = socket.and_then(|socket| socket.closing.as_mut()) {
            deadline.start_draining(self.now);
            // Reading from this client may have been paused.
            self.resume_reading(id);
        }
    }

    /// Closes the sockets of ended sessions that have nothing left to send, or whose deadline has
    /// passed.
    pub(super) fn close_sockets(&mut self) {
        self.closing.has_closed_some = false;
        for _ in 0..self.closing.connections.len().min(MAX_CHECKED_PER_TURN) {
            let Some(id) = self.closing.connections.pop_front() else {
                break;
            };

            let pending = self.shard.pending(id);
            // Part of the connection's output may still be on another shard.
            let is_arriving = self.socket(id).is_arriving && !self.is_stopping;
            let has_output = is_arriving || pending > 0 || self.flush_close_frames(id);
            let socket = socket_of(&mut self.sockets, id);
            let is_draining = !self.is_stopping && socket.is_draining(self.now);

            // A stopping server does not wait for slow connections, even if they make progress.
            // Reporting `usize::MAX` hides any progress from the deadline.
            let pending_bytes = if self.is_stopping {
                usize::MAX
            } else {
                pending
            };
            let deadline = socket.closing.as_mut();
            let is_expired =
                deadline.is_some_and(|deadline| deadline.check_expired(self.now, pending_bytes));

            let in_kernel = socket.in_flight.as_ref().is_some_and(|send| send.in_kernel);
            if (has_output || is_draining) && !is_expired && !socket.transport.is_broken {
                self.closing.connections.push_back(id);
            } else if in_kernel {
                // The kernel is still reading the buffer of a send. Shutting down the socket makes
                // the kernel release that buffer soon.
                socket.transport.shut_down();
                self.closing.connections.push_back(id);
            } else {
                self.close(id);
            }
        }
    }

    fn close(&mut self, id: ConnectionId) {
        if let Some(transport) = self.sockets.remove(id) {
            transport.shut_down();
            if transport.is_counted {
                self.doorbells.count_departure(self.id());
            }
            self.driver.close(transport.into_descriptor(), id);
        }
        self.shard.release(id);
        self.closing.has_closed_some = true;
    }

    /// Has the stages (such as TLS and WebSocket) send their closing frames, now that the session
    /// has nothing left to send. Returns `true` if any of those frames are still unsent.
    #[inline]
    fn flush_close_frames(&mut self, id: ConnectionId) -> bool {
        let socket = socket_of(&mut self.sockets, id);
        socket.transport.stages.is_some() && self.send_close_frames(id)
    }

    fn send_close_frames(&mut self, id: ConnectionId) -> bool {
        let socket = socket_of(&mut self.sockets, id);
        if socket.transport.is_broken {
            return false;
        }
        if let Some(stages) = &mut socket.transport.stages {
            stages.queue_close();
        }
        if socket.in_flight.is_none() && socket.has_staged_output() {
            self.send_staged(id, false);
        }
        let socket = self.socket(id);
        socket.has_staged_output() || socket.in_flight.is_some()
    }
}
