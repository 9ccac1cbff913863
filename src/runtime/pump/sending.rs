//! The send path, from the shard's outboxes to sockets, and from its parcels (batches of messages)
//! to other shards. *Hot path.*
//!
//! A *load* is the data of one send: an outbox batch, possibly transformed by the connection's
//! stages (codecs such as TLS and WebSocket). A load that they have encoded is *staged*.
//!
//! Invariants
//! - Parcels are pushed before sends, so that a response never arrives before what it depends on.
//! - At most one load per connection is in flight, so staged loads are sent in the order in which
//!   they were encoded.
//! - A turn deflates only short batches, until the codec's budget is spent. The connections that
//!   spent it then wait for the next turn, and the others' batches are sent uncompressed.
#![allow(unsafe_code)]

use super::shard_io::{ShardIo, socket_of};
use crate::send_queue;
use crate::socket::{InFlight, Load};
use rustix::io::Errno;
use trunkline_base::ids::ConnectionId;
use trunkline_base::log::Level;
use trunkline_routing::router::SendBatch;
use trunkline_shards::session::close::CloseReason;
use trunkline_shards::session::route::SendQueue;

/// Maximum size of a load that is sent through the ring, where one system call covers all loads of
/// a turn. A larger load is sent immediately, while it is still in the CPU cache.
const MAX_RING_SEND_BYTES: usize = 8 * 1024;
/// If a turn has at most this many loads, even the small ones bypass the ring, unless the shard is
/// about to linger. Through the ring, their completions would cost the shard another turn before it
/// sleeps.
const MAX_DIRECT_SENDS: usize = 4;
/// Maximum number of buffers for staged loads that a shard keeps for reuse. `MAX_SPARE_BYTES`
/// limits the size of each.
const MAX_SPARE_BUFFERS: usize = 16;
const MAX_SPARE_BYTES: usize = 256 * 1024;

/// The state for staged loads that persists between turns.
#[derive(Debug, Default)]
pub(super) struct Staging {
    /// Empty buffers for reuse.
    spare: Vec<Vec<u8>>,
    /// Connections that wait for the next turn's deflate budget.
    pub(super) next_turn: Vec<ConnectionId>,
}

impl ShardIo {
    /// Pushes large parcels and sends large outboxes in the middle of a turn, while they are still
    /// in the CPU cache.
    #[inline]
    pub(super) fn flush_heavy(&mut self) {
        if self.shard.has_heavy_parcel() {
            self.push_parcels();
        }
        while let Some(id) = self.shard.next_heavy() {
            // Push before each send, because its content may depend on a subscription announcement
            // in a parcel.
            self.push_parcels();
            if !self.shard.may_send() {
                break;
            }
            self.send(id, false);
        }
    }

    #[inline]
    pub(super) fn push_parcels(&mut self) {
        let clock = self.clock;
        let to_wake = self.shard.push_parcels(|| clock.now());
        self.doorbells.wake(to_wake, self.shard.lazy_wake_shards());
    }

    /// Pushes all parcels, then sends the outboxes. If the shard `lingers` after this turn, it
    /// enters the kernel anyway, so sending through the ring is free.
    pub(super) fn flush(&mut self, lingers: bool) {
        self.push_parcels();
        if !self.shard.may_send() {
            return;
        }
        let load_count = self.shard.dirty_count() + self.stages_to_send.len();
        let may_defer = lingers || load_count > MAX_DIRECT_SENDS;
        while let Some(id) = self.shard.next_dirty() {
            self.send(id, may_defer);
        }
        while let Some(id) = self.stages_to_send.pop() {
            self.send(id, may_defer);
        }
    }

    /// Sends the next batch of a connection, unless one is in flight.
    fn send(&mut self, id: ConnectionId, may_defer: bool) {
        let Some(socket) = self.sockets.get(id) else {
            return;
        };
        if socket.holds_sends() {
            return;
        }
        if socket.transport.stages.is_some() {
            return self.send_staged(id, may_defer);
        }
        if self.shard.must_defer_send(id) {
            return;
        }

        let Some(batch) = self.shard.take_batch(id) else {
            return;
        };
        self.bytes_since_idle += batch.len();
        self.send_load(id, Load::Plain(batch), may_defer);
    }

    /// Like `send`, for a connection with stages. They may have bytes to send even without a batch.
    pub(super) fn send_staged(&mut self, id: ConnectionId, may_defer: bool) {
        let Some(socket) = self.sockets.get(id) else {
            return;
        };
        socket.wants_send = socket.in_flight.is_some();
        if socket.wants_send {
            return;
        }
        let Some(stages) = &mut socket.transport.stages else {
            return;
        };

        // Take the next batch, unless it is deferred or must wait for the next turn to be deflated.
        let batch = if self.shard.must_defer_send(id) {
            None
        } else if socket.deflated_in_turn == self.stats.turns && !self.codec.may_deflate() {
            self.staging.next_turn.push(id);
            None
        } else {
            if stages.would_deflate(&self.codec) {
                socket.deflated_in_turn = self.stats.turns;
                self.shard.split_next_batch(id);
            }
            self.shard.take_batch(id)
        };
        let Some(mut batch) = batch else {
            if stages.has_pending_output() {
                let bytes = stages.take_outgoing();
                self.send_load(id, Load::Staged { bytes, batch: None }, may_defer);
            }
            return;
        };

        self.bytes_since_idle += batch.len();
        let mut bytes = self.staging.spare.pop().unwrap_or_default();
        // A small batch is copied instead, so that it is one slice and can go through the ring.
        if batch.len() > MAX_RING_SEND_BYTES
            && stages.write_head(batch.len(), &self.codec, &mut bytes)
        {
            return self.send_load(id, Load::Framed { head: bytes, batch }, may_defer);
        }

        if stages
            .seal(batch.slices(0), batch.len(), &mut self.codec, &mut bytes)
            .is_err()
        {
            self.shard.batch_finished(id, batch);
            self.shard
                .log(id, Level::Error, "TLS keys have reached their usage limit");
            return self.shard.hang_up(id, CloseReason::WriteError);
        }

        batch.release_tails();
        let batch = Some(batch);
        let load = Load::Staged { bytes, batch };
        if load.len() == 0 {
            // The stream has ended, so nothing more that the session writes can be sent.
            return self.finish_send(id, load);
        }
        self.send_load(id, load, may_defer);
    }

    /// Sends a load: through the ring if it is small and `may_defer` is set, and immediately
    /// otherwise.
    #[inline]
    fn send_load(&mut self, id: ConnectionId, load: Load, may_defer: bool) {
        self.stats.sends += 1;
        if let Some(balance) = &mut self.balancer {
            balance.record_sent(id, load.len());
        }

        let socket = socket_of(&mut self.sockets, id);
        assert!(
            socket.in_flight.is_none(),
            "at most one load of a connection is in flight"
        );
        socket.was_sent_to = true;

        let ring_bytes = load
            .as_one_slice()
            .filter(|bytes| may_defer && bytes.len() <= MAX_RING_SEND_BYTES);
        match ring_bytes.zip(self.driver.ring()) {
            Some((bytes, ring)) => {
                // SAFETY: `in_flight` owns the load until the send has completed, and the load's
                // heap memory stays where it is when the load moves.
                unsafe { ring.send(socket.descriptor(), id, bytes) };
                socket.in_flight = Some(InFlight {
                    load,
                    sent: 0,
                    in_kernel: true,
                });
                self.shard.batch_delayed();
            }
            None => self.send_now(id, load, 0),
        }
    }

    /// Sends as much as the socket accepts now, and waits for writability to send the rest.
    fn send_now(&mut self, id: ConnectionId, mut load: Load, offset: usize) {
        let socket = socket_of(&mut self.sockets, id);
        let Ok(sent) = socket.send_now(&load, offset) else {
            return self.handle_send_failure(id, load);
        };

        let progress = load.progress(offset, sent);
        if sent > 0 {
            self.shard.batch_progressed(id, progress.batch_bytes);
        }
        let Some(sent) = progress.rest_from else {
            return self.finish_send(id, load);
        };

        // Keep the rest until the socket is writable.
        if let Load::Plain(batch) | Load::Framed { batch, .. } = &mut load {
            batch.copy_borrowed();
        }
        socket.in_flight = Some(InFlight {
            load,
            sent,
            in_kernel: false,
        });
        self.driver.watch_writable(socket.descriptor(), id);
        self.shard.batch_delayed();
    }

    /// Continues a partial send once the socket is writable.
    pub(super) fn send_rest(&mut self, id: ConnectionId) {
        let Some(socket) = self.sockets.get(id) else {
            return;
        };
        let Some(in_flight) = socket.in_flight.take_if(|load| !load.in_kernel) else {
            return;
        };
        if self.shard.charge_rest(id) {
            self.send_now(id, in_flight.load, in_flight.sent);
        } else {
            // Out of budget. The driver reports the socket as writable again in the next turn.
            socket.in_flight = Some(in_flight);
            self.driver.watch_writable(socket.descriptor(), id);
        }
    }

    /// Reports the state of the kernel's send queue to a link.
    pub(super) fn measure_send_queue(&mut self, id: ConnectionId) {
        if let Some(queue) = self.send_queue_of(id) {
            self.shard.handle_send_queue(id, queue);
        }
    }

    pub(super) fn send_queue_of(&self, id: ConnectionId) -> Option<SendQueue> {
        send_queue::query(self.sockets.find(id)?.descriptor())
    }

    /// Handles the completion of a send through the ring.
    pub(super) fn handle_sent(&mut self, id: ConnectionId, result: Result<usize, Errno>) {
        let Some(InFlight { load, sent, .. }) = self.socket(id).in_flight.take() else {
            unreachable!("a load is in flight until its send has completed");
        };
        match result {
            Ok(accepted) => {
                let progress = load.progress(sent, accepted);
                self.shard.batch_progressed(id, progress.batch_bytes);
                match progress.rest_from {
                    None => self.finish_send(id, load),
                    Some(sent) => self.send_now(id, load, sent),
                }
            }
            Err(Errno::AGAIN | Errno::INTR | Errno::NOBUFS) => self.send_now(id, load, sent),
            Err(_) => self.handle_send_failure(id, load),
        }
    }

    /// Releases a load that has been sent or abandoned.
    #[inline]
    fn finish_send(&mut self, id: ConnectionId, load: Load) {
        match load {
            Load::Plain(batch) => self.shard.batch_finished(id, batch),
            Load::Framed { head, batch } => self.finish_staged_send(id, head, Some(batch)),
            Load::Staged { bytes, batch } => self.finish_staged_send(id, bytes, batch),
        }
    }

    fn finish_staged_send(
        &mut self,
        id: ConnectionId,
        mut bytes: Vec<u8>,
        batch: Option<SendBatch>,
    ) {
        if let Some(batch) = batch {
            self.shard.batch_finished(id, batch);
        }
        if self.staging.spare.len() < MAX_SPARE_BUFFERS && bytes.capacity() <= MAX_SPARE_BYTES {
            bytes.clear();
            self.staging.spare.push(bytes);
        }
        if let Some(socket) = self.sockets.get(id)
            && (socket.wants_send || socket.has_staged_output())
        {
            self.stages_to_send.push(id);
        }
    }

    #[cold]
    fn handle_send_failure(&mut self, id: ConnectionId, load: Load) {
        self.socket(id).transport.is_broken = true;
        self.finish_send(id, load);
        if self.shard.is_rate_limited(id) {
            // Bytes that have already arrived can still be read. The session ends after them.
            return self.socket(id).transport.shut_down();
        }
        self.shard.hang_up(id, CloseReason::WriteError);
    }
}
