//! The receive path, from the kernel's receive buffers to the sessions. *Hot path.*
//!
//! Invariants
//! - A connection's bytes reach its session in order, followed by the end of the connection.
//! - A receive buffer is returned to the kernel as soon as its bytes are consumed. While the lanes
//!   (the queues to other shards) are full, received bytes stay in their buffers, so the kernel
//!   runs out of buffers and TCP slows the publishers.
//! - While a connection's bytes are waiting for budget, no more are received from it.
//! - Unless the lanes are full, the kernel has a few free buffers at the start of each turn, even
//!   during a flood.

use super::shard_io::{ShardIo, socket_of};
use crate::driver::Driver;
use crate::driver::buffers::{BUFFERS, ReceiveBuffer};
use crate::inbox::{Kept, Part, Received, SocketEnd};
use crate::socket::Socket;
use rustix::io::Errno;
use trunkline_base::failures::{Failure, Outcome, Reason};
use trunkline_base::ids::ConnectionId;
use trunkline_base::limits::{
    INGEST_STEPS, LONG_TIME_SLICE_STEPS, SHARED_TAIL_BYTES, TIME_SLICE_STEPS,
};
use trunkline_base::log::Level;
use trunkline_protocols::wire::stages::{Intake, Reader, StreamEnd};
use trunkline_shards::session::close::CloseReason;
use trunkline_shards::session::endpoint::Endpoint;
use trunkline_shards::shard::Shard;

/// The number of receive buffers to keep free for the kernel at the start of a turn.
const FREE_BUFFERS: usize = 8;
/// Maximum total bytes that a shard copies out of receive buffers to free them.
const KEPT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of connections searched for buffers to free.
const SEARCHED_MAX: usize = 128;
/// The read size for clients while streams are pausing publishers. A paused client holds on to
/// everything read from it, and there may be thousands of them.
const SHORT_READ_BYTES: u16 = 16 * 1024;

impl ShardIo {
    /// Queues bytes that the kernel received. They are processed after the lanes are drained.
    #[inline]
    pub(super) fn received(&mut self, id: ConnectionId, bytes: ReceiveBuffer, is_last: bool) {
        let len = self.driver.bytes(&bytes).len();
        self.activity.heard(id, len);
        if let Some(balance) = &mut self.balance {
            balance.heard(id, len);
        }
        let Some(socket) = self.sockets.get(id) else {
            return self.driver.give_back(bytes);
        };
        socket.received_in_turn = self.pulse.turns;
        self.activity.talks += u64::from(std::mem::take(&mut socket.was_sent_to));
        if socket.has_reader() {
            self.pulse.reads += 1;
            self.moved += len;
            let part = Part::Received(Received::ReceiveBuffer(bytes));
            self.inbox.add(id, &mut socket.waiting, part);
        } else {
            self.driver.give_back(bytes);
        }
        if is_last {
            self.receive_ended(id, false);
        }
    }

    /// Handles a receive that ended without bytes.
    pub(super) fn received_nothing(&mut self, id: ConnectionId, error: Option<Errno>) {
        match error {
            None => self.socket_ended(id, SocketEnd::Closed),
            Some(Errno::NOBUFS) => self.receive_ended(id, true),
            Some(Errno::CANCELED) => self.receive_ended(id, false),
            Some(error) => self.socket_ended(id, SocketEnd::Broken(error)),
        }
    }

    /// Passes received bytes to their sessions, giving each connection one share (a slice of the
    /// work budget) at a time. Stops when the budget is spent or the lanes are full. Returns
    /// whether there was any input.
    pub(super) fn ingest(&mut self) -> bool {
        if self.shard.is_congested() {
            // Skip `start_turn`, so that no connection loses a share that it is owed.
            return false;
        }
        let mut busy = false;
        let mut used = 0;
        self.inbox.begin_turn();
        while used < u64::from(INGEST_STEPS) && !self.shard.is_congested() {
            let Some(id) = self.inbox.next() else {
                break;
            };
            busy = true;
            if self.inbox.defers_login(id, || is_known(&self.shard, id)) {
                continue;
            }
            self.shard.grant(TIME_SLICE_STEPS);
            self.ingest_from(id);
            let share = self.shard.budget().used_of(TIME_SLICE_STEPS);
            if share >= u64::from(LONG_TIME_SLICE_STEPS) {
                self.inbox.record_long_share();
            }
            used += share;
        }
        if self.inbox.lent() > usize::from(BUFFERS) - FREE_BUFFERS && !self.shard.is_congested() {
            self.free_buffers();
        }
        busy
    }

    /// Passes a connection's pending input to its session, until its share is used up.
    fn ingest_from(&mut self, id: ConnectionId) {
        loop {
            let Some(socket) = self.sockets.get(id) else {
                return;
            };
            let Some(part) = socket.waiting.next(&mut self.inbox) else {
                break;
            };
            let has_stages = socket.transport.stages.is_some();
            match part {
                Part::Received(received) if has_stages => self.read_staged(id, received),
                Part::Received(Received::ReceiveBuffer(mut lent)) => {
                    let may_be_large = self.driver.bytes(&lent).len() >= SHARED_TAIL_BYTES;
                    if may_be_large {
                        let buffer = self.driver.share(&lent);
                        self.shard.set_receive_buffer(Some(buffer));
                    }
                    let taken = self.shard.receive(id, self.driver.bytes(&lent));
                    if may_be_large {
                        self.shard.set_receive_buffer(None);
                    }
                    if lent.skip(taken) {
                        self.put_back(id, Part::Received(Received::ReceiveBuffer(lent)));
                    } else {
                        self.driver.give_back(lent);
                    }
                }
                Part::Received(Received::Copied(mut kept)) | Part::Opened(mut kept) => {
                    let taken = self.shard.receive(id, kept.rest());
                    if kept.skip(taken) {
                        self.put_back(id, Part::Opened(kept));
                    }
                }
                Part::Decrypted(kept) => self.read_decrypted(id, kept),
                Part::SocketEnded(end) => self.end_input(id, end),
                Part::StreamEnded(reason) => self.shard.hang_up(id, reason),
            }
            self.flush_heavy();
            if self.shard.budget().is_spent() || self.shard.is_congested() {
                break;
            }
        }
        let socket = socket_of(&mut self.sockets, id);
        // Rearm the receive if all input is consumed. Otherwise stop receiving until it is.
        if !self.inbox.heard(id, &mut socket.waiting) {
            if !socket.is_receiving {
                self.receive_again(id);
            }
        } else if socket.is_receiving && !std::mem::replace(&mut socket.is_cancelled, true) {
            self.driver.cancel_receive(id);
        }
    }

    /// Passes received bytes through their connection's stages (codecs such as TLS and WebSocket).
    fn read_staged(&mut self, id: ConnectionId, mut received: Received) {
        let bytes = match &mut received {
            Received::ReceiveBuffer(lent) => self.driver.bytes_mut(lent),
            Received::Copied(kept) => kept.rest_mut(),
        };
        let socket = socket_of(&mut self.sockets, id);
        if socket.handshake().is_some() {
            if self.handshakes.receive(socket, bytes) {
                self.advance(id);
            }
            return give_back(received, &mut self.driver);
        }
        let Some(stages) = socket.stages() else {
            return give_back(received, &mut self.driver);
        };
        let mut session = Session {
            shard: &mut self.shard,
            id,
        };
        let intake = stages.open(bytes, &mut self.codec, &mut session);
        if stages.has_pending_output() {
            self.stages_to_send.push(id);
        }
        if received.skip(intake.taken) {
            self.put_back(id, Part::Received(received));
        } else {
            give_back(received, &mut self.driver);
        }
        self.keep_order(id, intake);
    }

    /// Passes decrypted bytes through their connection's remaining stages.
    fn read_decrypted(&mut self, id: ConnectionId, mut kept: Kept) {
        let socket = socket_of(&mut self.sockets, id);
        let Some(stages) = socket.stages() else {
            return;
        };
        let mut session = Session {
            shard: &mut self.shard,
            id,
        };
        let intake = stages.open_decrypted(kept.rest_mut(), &mut self.codec, &mut session);
        if stages.has_pending_output() {
            self.stages_to_send.push(id);
        }
        if kept.skip(intake.taken) {
            self.put_back(id, Part::Decrypted(kept));
        }
        self.keep_order(id, intake);
    }

    /// Requeues the stages' unconsumed output ahead of all other input, followed by the end of the
    /// stream if it was reached.
    fn keep_order(&mut self, id: ConnectionId, intake: Intake) {
        let end = intake.end.map(|end| reason_of(end, id, &mut self.shard));
        if intake.unread.is_empty() && intake.decrypted.is_empty() {
            if let Some(reason) = end {
                self.shard.hang_up(id, reason);
            }
            return;
        }
        if let Some(reason) = end {
            self.read_next(id, Part::StreamEnded(reason));
        }
        if !intake.decrypted.is_empty() {
            self.read_next(id, Part::Decrypted(Kept::new(intake.decrypted)));
        }
        if !intake.unread.is_empty() {
            self.read_next(id, Part::Opened(Kept::new(intake.unread)));
        }
    }

    /// Queues a part ahead of all other pending input, and schedules the connection.
    pub(super) fn read_next(&mut self, id: ConnectionId, part: Part) {
        let socket = self.sockets.get(id).filter(|socket| socket.has_reader());
        if let Some(socket) = socket {
            socket.waiting.put_back(part, &mut self.inbox);
            self.inbox.list(id, &mut socket.waiting);
        }
    }

    /// Requeues the rest of a part.
    fn put_back(&mut self, id: ConnectionId, part: Part) {
        let socket = socket_of(&mut self.sockets, id);
        socket.waiting.put_back(part, &mut self.inbox);
    }

    /// Handles the end of a socket, once the session has read everything before it.
    fn end_input(&mut self, id: ConnectionId, end: SocketEnd) {
        if self.socket(id).transport.stages.is_some() {
            self.cut_off(id, end);
            let socket = socket_of(&mut self.sockets, id);
            if !socket.waiting.is_empty() {
                // The handshake completed after all, and left bytes for the session.
                let end = Part::SocketEnded(end);
                return socket.waiting.put_last(end, &mut self.inbox);
            }
        }
        self.socket(id).end(end);
        self.shard.hang_up(id, end.reason());
    }

    /// Copies the bytes that will wait longest out of their receive buffers, to free some for the
    /// kernel.
    #[cold]
    fn free_buffers(&mut self) {
        let listed: Vec<ConnectionId> = self.inbox.last_first().take(SEARCHED_MAX).collect();
        for id in listed {
            while self.inbox.lent() > usize::from(BUFFERS) - FREE_BUFFERS
                && self.inbox.kept_bytes() < KEPT_BYTES_MAX
            {
                let waiting = self.sockets.get(id).map(|socket| &mut socket.waiting);
                let Some(waiting) = waiting else { break };
                let Some((index, lent)) = waiting.take_last_lent(&mut self.inbox) else {
                    break;
                };
                let bytes = self.driver.bytes(&lent).to_vec();
                waiting.put_copied(index, bytes, &mut self.inbox);
                self.driver.give_back(lent);
            }
        }
    }

    /// Discards the pending input of an ended session, and releases its buffers.
    pub(super) fn forget_waiting(&mut self, id: ConnectionId) {
        while let Some(socket) = self.sockets.get(id)
            && let Some(part) = socket.waiting.next(&mut self.inbox)
        {
            match part {
                Part::Received(Received::ReceiveBuffer(lent)) => self.driver.give_back(lent),
                Part::SocketEnded(end) => socket.end(end),
                Part::Received(Received::Copied(_))
                | Part::Opened(_)
                | Part::Decrypted(_)
                | Part::StreamEnded(_) => {}
            }
        }
    }

    /// Stops receiving from a connection whose publisher is paused.
    pub(super) fn pause_reading(&mut self, id: ConnectionId) {
        if let Some(socket) = self.sockets.get(id) {
            socket.wants_bytes = false;
            self.stop_receiving(id);
        }
    }

    pub(super) fn stop_receiving(&mut self, id: ConnectionId) {
        if let Some(socket) = self.sockets.get(id)
            && socket.is_receiving
            && !std::mem::replace(&mut socket.is_cancelled, true)
        {
            self.driver.cancel_receive(id);
        }
    }

    pub(super) fn resume_reading(&mut self, id: ConnectionId) {
        if let Some(socket) = self.sockets.get(id) {
            socket.wants_bytes = true;
            self.receive_again(id);
        }
    }

    /// Arms as many receives as there are free buffers. Any more would fail.
    pub(super) fn rearm_receives(&mut self) {
        self.driver.reclaim_shared();
        if !self.late.is_empty() {
            // Deferred events hold buffers too, so the free count would be wrong.
            return;
        }
        let free = usize::from(BUFFERS) - self.inbox.lent();
        let sockets = &mut self.sockets;
        let driver = &mut self.driver;
        let now = self.now;
        self.unarmed.arm(free, |id| {
            let needs_it = |socket: &&mut Socket| {
                let has_been_read = socket.waiting.is_empty();
                let is_read = socket.has_reader() || socket.is_draining(now);
                let is_moving = socket.is_leaving || socket.is_arriving;
                let wants_bytes = socket.wants_bytes && !is_moving;
                is_read && has_been_read && wants_bytes && !socket.is_receiving
            };
            let Some(socket) = sockets.get(id).filter(needs_it) else {
                return false;
            };
            socket.is_receiving = true;
            socket.is_cancelled = false;
            if self.shard.is_crowded() && self.shard.endpoint(id).is_some_and(Endpoint::is_client) {
                driver.receive_once(socket.descriptor(), id, SHORT_READ_BYTES)
            } else {
                driver.receive(socket.descriptor(), id)
            }
            true
        });
    }

    /// Handles a receive that is no longer armed. `had_no_buffer` means that bytes arrived but no
    /// buffer was free.
    fn receive_ended(&mut self, id: ConnectionId, found_none: bool) {
        let turn = self.pulse.turns;
        let Some(socket) = self.sockets.get(id) else {
            return;
        };
        socket.is_receiving = false;
        if found_none && socket.waiting.is_empty() && socket.received_in_turn != turn {
            self.unarmed.add_starved(id);
        } else {
            self.receive_again(id);
        }
    }

    /// Schedules a receive to be rearmed, unless the connection still has pending input.
    pub(super) fn receive_again(&mut self, id: ConnectionId) {
        let turn = self.pulse.turns;
        match self.sockets.get(id) {
            Some(socket) if !socket.waiting.is_empty() => {}
            Some(socket) => self.unarmed.add_served(id, socket.received_in_turn == turn),
            None => {}
        }
    }

    /// Queues the end of a socket, which the session sees after all bytes received so far.
    fn socket_ended(&mut self, id: ConnectionId, end: SocketEnd) {
        let Some(socket) = self.sockets.get(id) else {
            return;
        };
        if socket.closing.is_some() {
            socket.end(end);
            return;
        }
        let end = Part::SocketEnded(end);
        self.inbox.add(id, &mut socket.waiting, end);
    }
}

/// Returns the receive buffer to the kernel, if the bytes are still in one.
fn give_back(received: Received, driver: &mut Driver) {
    if let Received::ReceiveBuffer(lent) = received {
        driver.give_back(lent);
    }
}

/// Whether a connection's peer has authenticated.
fn is_known(shard: &Shard, id: ConnectionId) -> bool {
    shard.endpoint(id).is_some_and(Endpoint::is_known)
}

/// The close reason for a connection whose decoded stream has ended. Logs any error.
fn reason_of(end: StreamEnd, id: ConnectionId, shard: &mut Shard) -> CloseReason {
    let (level, text) = match end {
        StreamEnd::Closed => return CloseReason::ClientClosed,
        StreamEnd::Tls(text) => (Level::Debug, format!("TLS error: {text}")),
        StreamEnd::Malformed(text) => (Level::Error, format!("read error: {text}")),
    };
    shard.note(id, level, &text);
    // Some TLS libraries send an alert on a normal close, so a TLS error (logged at debug level)
    // counts as expected.
    let reason = Reason::new(Outcome::Disconnected, "invalid_frame");
    let failure = Failure::new(
        reason.expected_if(level == Level::Debug),
        "a frame of TLS, WebSocket or S2 cannot be read",
    );
    shard.count_failure(id, failure.with_detail(&text));
    CloseReason::ReadError
}

/// Adapts a session to receive the output of its connection's stages.
struct Session<'a> {
    shard: &'a mut Shard,
    id: ConnectionId,
}

impl Reader for Session<'_> {
    #[inline]
    fn read(&mut self, bytes: &mut [u8]) -> usize {
        self.shard.receive(self.id, bytes)
    }

    #[inline]
    fn pay(&mut self, steps: usize) -> bool {
        self.shard.charge(steps);
        !self.shard.budget().is_spent()
    }

    fn is_known(&self) -> bool {
        is_known(self.shard, self.id)
    }
}
