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
use crate::driver::buffers::{BUFFER_COUNT, ReceiveBuffer};
use crate::inbox::{InputPart, OwnedBytes, Received, SocketEnd};
use crate::socket::Socket;
use rustix::io::Errno;
use trunkline_base::failures::{Failure, Outcome, Reason};
use trunkline_base::ids::ConnectionId;
use trunkline_base::limits::{
    INGEST_STEPS, LONG_TIME_SLICE_STEPS, SHARED_TAIL_BYTES, TIME_SLICE_STEPS,
};
use trunkline_base::log::Level;
use trunkline_protocols::wire::stages::{DecodeResult, Reader, StreamEnd};
use trunkline_shards::session::close::CloseReason;
use trunkline_shards::session::endpoint::Endpoint;
use trunkline_shards::shard::Shard;

/// The number of receive buffers to keep free for the kernel at the start of a turn.
const FREE_BUFFERS: usize = 8;
/// Maximum total bytes that a shard copies out of receive buffers to free them.
const MAX_COPIED_BYTES: usize = 16 * 1024 * 1024;
/// Maximum number of connections searched for buffers to free.
const MAX_SEARCHED_CONNECTIONS: usize = 128;
/// The read size for clients while streams are pausing publishers. A paused client holds on to
/// everything read from it, and there may be thousands of them.
const SHORT_READ_BYTES: u16 = 16 * 1024;
/// A connection's time slice while the shard floods another, which is enough for a few hundred
/// small messages.
const FLOOD_SLICE_STEPS: u32 = TIME_SLICE_STEPS / 8;
/// What a connection may add to a flood in one time slice without being held. A client that waits
/// for its responses adds less.
const FLOOD_ALLOWANCE: usize = 4 * 1024;

impl ShardIo {
    /// Queues bytes that the kernel received. They are processed after the lanes are drained.
    #[inline]
    pub(super) fn handle_received(
        &mut self,
        id: ConnectionId,
        bytes: ReceiveBuffer,
        is_last: bool,
    ) {
        let len = self.driver.bytes(&bytes).len();
        self.activity.record_received(id, len);
        if let Some(balance) = &mut self.balancer {
            balance.record_received(id, len);
        }

        let Some(socket) = self.sockets.get(id) else {
            return self.driver.release_buffer(bytes);
        };
        socket.received_in_turn = self.stats.turns;
        self.activity.exchanges += u64::from(std::mem::take(&mut socket.was_sent_to));

        if socket.has_reader() {
            self.stats.reads += 1;
            self.bytes_since_idle += len;
            let part = InputPart::Received(Received::ReceiveBuffer(bytes));
            self.inbox.add(id, &mut socket.input, part);
        } else {
            self.driver.release_buffer(bytes);
        }

        if is_last {
            self.handle_receive_ended(id, false);
        }
    }

    /// Handles a receive that ended without bytes.
    pub(super) fn handle_empty_receive(&mut self, id: ConnectionId, error: Option<Errno>) {
        match error {
            None => self.handle_socket_ended(id, SocketEnd::Closed),
            Some(Errno::NOBUFS) => self.handle_receive_ended(id, true),
            Some(Errno::CANCELED) => self.handle_receive_ended(id, false),
            Some(error) => self.handle_socket_ended(id, SocketEnd::Broken(error)),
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
        let mut has_input = false;
        let mut steps_used = 0;
        self.inbox.start_turn();
        if self.shard.end_floods() {
            // Another flood may last, and must not keep these connections held.
            self.inbox.release_held();
        }

        while steps_used < u64::from(INGEST_STEPS) && !self.shard.is_congested() {
            let flood_weight = self.shard.flood_weight();
            if flood_weight == 0 {
                self.inbox.release_held();
            }
            let Some(id) = self.inbox.next() else {
                break;
            };
            has_input = true;
            if self
                .inbox
                .defer_login(id, || is_authenticated(&self.shard, id))
            {
                continue;
            }

            let slice_steps = if flood_weight == 0 {
                TIME_SLICE_STEPS
            } else {
                FLOOD_SLICE_STEPS
            };
            self.shard.set_budget(slice_steps);
            self.ingest_from(id, flood_weight + FLOOD_ALLOWANCE);

            let share_steps = self.shard.budget().used_out_of(slice_steps);
            if share_steps >= u64::from(LONG_TIME_SLICE_STEPS) {
                self.inbox.record_long_share();
            }
            steps_used += share_steps;
        }
        if self.inbox.buffer_count() > usize::from(BUFFER_COUNT) - FREE_BUFFERS
            && !self.shard.is_congested()
        {
            self.free_buffers();
        }
        has_input
    }

    /// Passes a connection's pending input to its session, until its share is used up. Holds the
    /// connection if it raises the shard's flood weight above `flood_weight_max`.
    fn ingest_from(&mut self, id: ConnectionId, flood_weight_max: usize) {
        let mut must_hold = false;
        loop {
            let Some(socket) = self.sockets.get(id) else {
                return;
            };
            let Some(part) = socket.input.next(&mut self.inbox) else {
                break;
            };

            let has_stages = socket.transport.stages.is_some();
            match part {
                InputPart::Received(received) if has_stages => self.read_staged(id, received),
                InputPart::Received(Received::ReceiveBuffer(mut received_buffer)) => {
                    let may_be_large =
                        self.driver.bytes(&received_buffer).len() >= SHARED_TAIL_BYTES;
                    if may_be_large {
                        let buffer = self.driver.share(&received_buffer);
                        self.shard.set_receive_buffer(Some(buffer));
                    }
                    let consumed = self.shard.receive(id, self.driver.bytes(&received_buffer));
                    if may_be_large {
                        self.shard.set_receive_buffer(None);
                    }
                    if received_buffer.skip(consumed) {
                        self.put_back(
                            id,
                            InputPart::Received(Received::ReceiveBuffer(received_buffer)),
                        );
                    } else {
                        self.driver.release_buffer(received_buffer);
                    }
                }
                InputPart::Received(Received::Copied(mut owned))
                | InputPart::Decoded(mut owned) => {
                    let consumed = self.shard.receive(id, owned.rest());
                    if owned.skip(consumed) {
                        self.put_back(id, InputPart::Decoded(owned));
                    }
                }
                InputPart::Decrypted(owned) => self.read_decrypted(id, owned),
                InputPart::SocketEnded(end) => self.end_input(id, end),
                InputPart::StreamEnded(reason) => self.shard.hang_up(id, reason),
            }

            self.flush_heavy();
            must_hold = self.shard.flood_weight() > flood_weight_max;
            if must_hold || self.shard.budget().is_spent() || self.shard.is_congested() {
                break;
            }
        }

        let socket = socket_of(&mut self.sockets, id);
        // Rearm the receive if all input is consumed. Otherwise stop receiving until it is.
        if !self.inbox.finish_share(id, &mut socket.input, must_hold) {
            if !socket.is_receiving {
                self.schedule_receive(id);
            }
        } else if socket.is_receiving && !std::mem::replace(&mut socket.is_receive_cancelled, true)
        {
            self.driver.cancel_receive(id);
        }
    }

    /// Passes received bytes through their connection's stages (codecs such as TLS and WebSocket).
    fn read_staged(&mut self, id: ConnectionId, mut received: Received) {
        let bytes = match &mut received {
            Received::ReceiveBuffer(buffer) => self.driver.bytes_mut(buffer),
            Received::Copied(owned) => owned.rest_mut(),
        };
        let socket = socket_of(&mut self.sockets, id);

        if socket.handshake().is_some() {
            if self.handshakes.receive(socket, bytes) {
                self.advance_handshake(id);
            }
            return release_buffer(received, &mut self.driver);
        }

        let Some(stages) = socket.stages() else {
            return release_buffer(received, &mut self.driver);
        };
        let mut session = SessionReader {
            shard: &mut self.shard,
            id,
        };
        let decode_result = stages.open(bytes, &mut self.codec, &mut session);
        if stages.has_pending_output() {
            self.stages_to_send.push(id);
        }

        if received.skip(decode_result.consumed) {
            self.put_back(id, InputPart::Received(received));
        } else {
            release_buffer(received, &mut self.driver);
        }
        self.requeue_output(id, decode_result);
    }

    /// Passes decrypted bytes through their connection's remaining stages.
    fn read_decrypted(&mut self, id: ConnectionId, mut owned: OwnedBytes) {
        let socket = socket_of(&mut self.sockets, id);
        let Some(stages) = socket.stages() else {
            return;
        };

        let mut session = SessionReader {
            shard: &mut self.shard,
            id,
        };
        let decode_result = stages.open_decrypted(owned.rest_mut(), &mut self.codec, &mut session);
        if stages.has_pending_output() {
            self.stages_to_send.push(id);
        }

        if owned.skip(decode_result.consumed) {
            self.put_back(id, InputPart::Decrypted(owned));
        }
        self.requeue_output(id, decode_result);
    }

    /// Requeues the stages' unconsumed output ahead of all other input, followed by the end of the
    /// stream if it was reached.
    fn requeue_output(&mut self, id: ConnectionId, decode_result: DecodeResult) {
        let end = decode_result
            .end
            .map(|end| close_reason_for(end, id, &mut self.shard));
        if decode_result.unread.is_empty() && decode_result.decrypted.is_empty() {
            if let Some(reason) = end {
                self.shard.hang_up(id, reason);
            }
            return;
        }

        if let Some(reason) = end {
            self.queue_first(id, InputPart::StreamEnded(reason));
        }
        if !decode_result.decrypted.is_empty() {
            self.queue_first(
                id,
                InputPart::Decrypted(OwnedBytes::new(decode_result.decrypted)),
            );
        }
        if !decode_result.unread.is_empty() {
            self.queue_first(
                id,
                InputPart::Decoded(OwnedBytes::new(decode_result.unread)),
            );
        }
    }

    /// Queues a part ahead of all other pending input, and schedules the connection.
    pub(super) fn queue_first(&mut self, id: ConnectionId, part: InputPart) {
        let socket = self.sockets.get(id).filter(|socket| socket.has_reader());
        if let Some(socket) = socket {
            socket.input.push_front(part, &mut self.inbox);
            self.inbox.schedule(id, &mut socket.input);
        }
    }

    /// Requeues the rest of a part.
    fn put_back(&mut self, id: ConnectionId, part: InputPart) {
        let socket = socket_of(&mut self.sockets, id);
        socket.input.push_front(part, &mut self.inbox);
    }

    /// Handles the end of a socket, once the session has read everything before it.
    fn end_input(&mut self, id: ConnectionId, end: SocketEnd) {
        if self.socket(id).transport.stages.is_some() {
            self.abort_handshake(id, end);
            let socket = socket_of(&mut self.sockets, id);
            if !socket.input.is_empty() {
                // The handshake completed after all, and left bytes for the session.
                let end = InputPart::SocketEnded(end);
                return socket.input.push_back(end, &mut self.inbox);
            }
        }
        self.socket(id).end(end);
        self.shard.hang_up(id, end.reason());
    }

    /// Copies the bytes that will wait longest out of their receive buffers, to free some for the
    /// kernel.
    #[cold]
    fn free_buffers(&mut self) {
        let scheduled: Vec<ConnectionId> = self
            .inbox
            .iter_rev()
            .take(MAX_SEARCHED_CONNECTIONS)
            .collect();
        for id in scheduled {
            while self.inbox.buffer_count() > usize::from(BUFFER_COUNT) - FREE_BUFFERS
                && self.inbox.owned_bytes() < MAX_COPIED_BYTES
            {
                let input = self.sockets.get(id).map(|socket| &mut socket.input);
                let Some(input) = input else { break };
                let Some((index, buffer)) = input.take_last_buffer(&mut self.inbox) else {
                    break;
                };
                let bytes = self.driver.bytes(&buffer).to_vec();
                input.insert_copied(index, bytes, &mut self.inbox);
                self.driver.release_buffer(buffer);
            }
        }
    }

    /// Discards the pending input of an ended session, and releases its buffers.
    pub(super) fn discard_input(&mut self, id: ConnectionId) {
        while let Some(socket) = self.sockets.get(id)
            && let Some(part) = socket.input.next(&mut self.inbox)
        {
            match part {
                InputPart::Received(Received::ReceiveBuffer(buffer)) => {
                    self.driver.release_buffer(buffer)
                }
                InputPart::SocketEnded(end) => socket.end(end),
                InputPart::Received(Received::Copied(_))
                | InputPart::Decoded(_)
                | InputPart::Decrypted(_)
                | InputPart::StreamEnded(_) => {}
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
            && !std::mem::replace(&mut socket.is_receive_cancelled, true)
        {
            self.driver.cancel_receive(id);
        }
    }

    pub(super) fn resume_reading(&mut self, id: ConnectionId) {
        if let Some(socket) = self.sockets.get(id) {
            socket.wants_bytes = true;
            self.schedule_receive(id);
        }
    }

    /// Arms as many receives as there are free buffers. Any more would fail.
    pub(super) fn rearm_receives(&mut self) {
        self.driver.reclaim_shared();
        if !self.deferred_events.is_empty() {
            // Deferred events hold buffers too, so the free count would be wrong.
            return;
        }

        let free = usize::from(BUFFER_COUNT) - self.inbox.buffer_count();
        let sockets = &mut self.sockets;
        let driver = &mut self.driver;
        let now = self.now;
        self.rearm_queue.arm_up_to(free, |id| {
            let needs_receive = |socket: &&mut Socket| {
                let is_drained = socket.input.is_empty();
                let has_reader = socket.has_reader() || socket.is_draining(now);
                let is_moving = socket.is_leaving || socket.is_arriving;
                let wants_bytes = socket.wants_bytes && !is_moving;
                has_reader && is_drained && wants_bytes && !socket.is_receiving
            };
            let Some(socket) = sockets.get(id).filter(needs_receive) else {
                return false;
            };

            socket.is_receiving = true;
            socket.is_receive_cancelled = false;
            if self.shard.is_replication_under_pressure()
                && self.shard.endpoint(id).is_some_and(Endpoint::is_client)
            {
                driver.receive_once(socket.descriptor(), id, SHORT_READ_BYTES)
            } else {
                driver.receive(socket.descriptor(), id)
            }
            true
        });
    }

    /// Handles a receive that is no longer armed. `had_no_buffer` means that bytes arrived but no
    /// buffer was free.
    fn handle_receive_ended(&mut self, id: ConnectionId, had_no_buffer: bool) {
        let turn = self.stats.turns;
        let Some(socket) = self.sockets.get(id) else {
            return;
        };
        socket.is_receiving = false;
        if had_no_buffer && socket.input.is_empty() && socket.received_in_turn != turn {
            self.rearm_queue.add_starved(id);
        } else {
            self.schedule_receive(id);
        }
    }

    /// Schedules a receive to be rearmed, unless the connection still has pending input.
    pub(super) fn schedule_receive(&mut self, id: ConnectionId) {
        let turn = self.stats.turns;
        match self.sockets.get(id) {
            Some(socket) if !socket.input.is_empty() => {}
            Some(socket) => self
                .rearm_queue
                .add_served(id, socket.received_in_turn == turn),
            None => {}
        }
    }

    /// Queues the end of a socket, which the session sees after all bytes received so far.
    fn handle_socket_ended(&mut self, id: ConnectionId, end: SocketEnd) {
        let Some(socket) = self.sockets.get(id) else {
            return;
        };
        if socket.closing.is_some() {
            socket.end(end);
            return;
        }
        let end = InputPart::SocketEnded(end);
        self.inbox.add(id, &mut socket.input, end);
    }
}

/// Returns the receive buffer to the kernel, if the bytes are still in one.
fn release_buffer(received: Received, driver: &mut Driver) {
    if let Received::ReceiveBuffer(buffer) = received {
        driver.release_buffer(buffer);
    }
}

/// Whether a connection's peer has authenticated.
fn is_authenticated(shard: &Shard, id: ConnectionId) -> bool {
    shard.endpoint(id).is_some_and(Endpoint::is_admitted)
}

/// The close reason for a connection whose decoded stream has ended. Logs any error.
fn close_reason_for(end: StreamEnd, id: ConnectionId, shard: &mut Shard) -> CloseReason {
    let (level, text) = match end {
        StreamEnd::Closed => return CloseReason::ClientClosed,
        StreamEnd::Tls(text) => (Level::Debug, format!("TLS error: {text}")),
        StreamEnd::Malformed(text) => (Level::Error, format!("read error: {text}")),
    };
    shard.log(id, level, &text);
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
struct SessionReader<'a> {
    shard: &'a mut Shard,
    id: ConnectionId,
}

impl Reader for SessionReader<'_> {
    #[inline]
    fn read(&mut self, bytes: &mut [u8]) -> usize {
        self.shard.receive(self.id, bytes)
    }

    #[inline]
    fn charge(&mut self, steps: usize) -> bool {
        self.shard.charge(steps);
        !self.shard.budget().is_spent()
    }

    fn is_authenticated(&self) -> bool {
        is_authenticated(self.shard, self.id)
    }
}
