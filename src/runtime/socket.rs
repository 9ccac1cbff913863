//! A shard's sockets. This module handles bytes only, and knows no protocol. *Hot path.*
//!
//! A *load* is the data of one send. *Stages* are a connection's codecs, such as TLS, WebSocket and
//! S2. A [`Socket`] is a [`Transport`] plus this shard's I/O state for it. The transport is not
//! tied to a shard, so a connection can take it along when it migrates.

use super::inbox::{InputQueue, SocketEnd};
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendFlags, getsockname, sendmsg};
use std::io::IoSlice;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ConnectionId;
use trunkline_protocols::wire::handshake::Handshake;
use trunkline_protocols::wire::stages::Stages;
use trunkline_routing::router::SendBatch;

/// After its session ends, the peer must read some of the pending bytes within this time, and all
/// of them within `CLOSE_TIMEOUT` (nats-server's `write_deadline`).
pub(super) const CLOSE_STALL_TIMEOUT: Duration = Duration::from_secs(1);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client may take to finish sending a message that was rejected.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum number of slices per send (`UIO_MAXIOV`).
const MAX_SLICES: usize = 1024;

/// A connected socket with its stages. It refers to no shard, ring or slot.
#[derive(Debug)]
pub(super) struct Transport {
    descriptor: OwnedFd,
    /// `None` for a plain connection, which needs no stages.
    pub(super) stages: Option<Box<Stages>>,
    /// Whether the acceptor counts the connection, and so must be notified when it is gone.
    pub(super) is_counted: bool,
    /// Whether the peer is another server.
    pub(super) is_link: bool,
    /// Whether no more bytes will arrive, because the peer closed its direction or the connection
    /// broke.
    pub(super) has_ended: bool,
    /// Whether sending has become impossible.
    pub(super) is_broken: bool,
}

/// The socket of a connection on this shard.
#[derive(Debug)]
pub(super) struct Socket {
    pub(super) id: ConnectionId,
    pub(super) transport: Transport,
    /// Whether a receive is armed.
    pub(super) is_receiving: bool,
    /// Whether the armed receive has been cancelled and will end soon.
    pub(super) is_receive_cancelled: bool,
    /// Whether the session wants input. `false` while its publisher is paused.
    pub(super) wants_bytes: bool,
    /// Whether the connection is about to migrate to another shard. Nothing is received meanwhile.
    pub(super) is_leaving: bool,
    /// Whether the connection has migrated here, but the rest of its outbox has not arrived.
    /// Nothing is read meanwhile.
    pub(super) is_arriving: bool,
    /// Received bytes that the session has not consumed yet.
    pub(super) input: InputQueue,
    /// The last turn in which bytes were received.
    pub(super) received_in_turn: u64,
    /// The last turn in which the connection used some of the deflate budget.
    pub(super) deflated_in_turn: u64,
    /// Whether anything was sent since bytes were last received.
    pub(super) was_sent_to: bool,
    /// Whether the connection's handshake is queued to run.
    pub(super) is_handshake_queued: bool,
    pub(super) in_flight: Option<InFlight>,
    /// Whether another send is due once `in_flight` completes.
    pub(super) wants_send: bool,
    /// Set once the session has ended. Its pending output may still be sent until this deadline.
    pub(super) closing: Option<Box<CloseDeadline>>,
}

/// The deadlines by which a closing connection must accept its pending bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct CloseDeadline {
    /// The pending bytes when progress was last seen.
    pending_bytes: usize,
    stalls_at: MonoTime,
    expires_at: MonoTime,
    /// Until this time, the client's bytes are received and discarded.
    drains_until: MonoTime,
}

impl CloseDeadline {
    pub(super) fn new(now: MonoTime, pending_bytes: usize) -> CloseDeadline {
        CloseDeadline {
            pending_bytes,
            stalls_at: now.after(CLOSE_STALL_TIMEOUT),
            expires_at: now.after(CLOSE_TIMEOUT),
            drains_until: MonoTime::ZERO,
        }
    }

    pub(super) fn expire_at(&mut self, now: MonoTime) {
        self.expires_at = now;
    }

    pub(super) fn start_draining(&mut self, now: MonoTime) {
        self.drains_until = now.after(DRAIN_TIMEOUT);
    }

    /// Records progress, given that `pending_bytes` bytes are now pending. Returns whether a
    /// deadline has passed.
    pub(super) fn check_expired(&mut self, now: MonoTime, pending_bytes: usize) -> bool {
        if pending_bytes < self.pending_bytes {
            self.pending_bytes = pending_bytes;
            self.stalls_at = now.after(CLOSE_STALL_TIMEOUT);
        }
        now >= self.stalls_at.min(self.expires_at)
    }
}

/// A shard's sockets, indexed by connection slot.
#[derive(Debug, Default)]
pub(super) struct Sockets {
    by_slot: Vec<Option<Socket>>,
}

impl Sockets {
    /// Inserts a transport into its connection's slot, which must be free.
    pub(super) fn insert(&mut self, id: ConnectionId, transport: Transport) -> &mut Socket {
        let index = id.slot.index();
        if self.by_slot.len() <= index {
            self.by_slot.resize_with(index + 1, || None);
        }
        self.by_slot[index].insert(Socket::new(id, transport))
    }

    /// A connection's socket. Returns `None` if it is gone, even if the slot has been reused.
    #[inline]
    pub(super) fn get(&mut self, id: ConnectionId) -> Option<&mut Socket> {
        let socket = self.by_slot.get_mut(id.slot.index())?.as_mut()?;
        (socket.id == id).then_some(socket)
    }

    /// Like [`Sockets::get`], for reading.
    pub(super) fn find(&self, id: ConnectionId) -> Option<&Socket> {
        let socket = self.by_slot.get(id.slot.index())?.as_ref()?;
        (socket.id == id).then_some(socket)
    }

    /// Removes a connection's transport from its slot. The kernel must no longer reference its
    /// loads.
    pub(super) fn remove(&mut self, id: ConnectionId) -> Option<Transport> {
        let socket = self.by_slot[id.slot.index()].take()?;
        assert!(
            socket.in_flight.is_none_or(|load| !load.in_kernel),
            "a load outlives its send"
        );
        Some(socket.transport)
    }

    pub(super) fn are_all_closed(&self) -> bool {
        self.by_slot.iter().all(Option::is_none)
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = Socket> {
        self.by_slot.drain(..).flatten()
    }
}

/// A load that the kernel has not fully accepted.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) load: Load,
    pub(super) sent: usize,
    /// Whether io_uring holds a pointer into the load, which must then stay unchanged until the
    /// send completes.
    pub(super) in_kernel: bool,
}

/// The data of one send.
#[derive(Debug)]
pub(super) enum Load {
    Plain(SendBatch),
    /// An unmodified batch, preceded by its WebSocket frame header.
    Framed {
        head: Vec<u8>,
        batch: SendBatch,
    },
    /// The stages' encoding of a batch, plus any bytes of their own.
    Staged {
        bytes: Vec<u8>,
        batch: Option<SendBatch>,
    },
}

/// The progress of a load after one send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Progress {
    /// The bytes of the batch that this send covered.
    pub(super) batch_bytes: usize,
    /// The offset of the unsent rest of the load. `None` if all of it was sent.
    pub(super) rest_from: Option<usize>,
}

impl Load {
    /// The progress when the kernel accepts `accepted` bytes after the first `sent`.
    #[inline]
    pub(super) fn progress(&self, sent: usize, accepted: usize) -> Progress {
        let total = sent + accepted;
        Progress {
            batch_bytes: self.batch_bytes_in(total) - self.batch_bytes_in(sent),
            rest_from: (total < self.len()).then_some(total),
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        match self {
            Load::Plain(batch) => batch.len(),
            Load::Framed { head, batch } => head.len() + batch.len(),
            Load::Staged { bytes, .. } => bytes.len(),
        }
    }

    pub(super) fn as_one_slice(&self) -> Option<&[u8]> {
        match self {
            Load::Plain(batch) => batch.as_contiguous(),
            Load::Framed { .. } => None,
            Load::Staged { bytes, .. } => Some(bytes),
        }
    }

    /// The number of batch bytes within the first `sent` bytes of the load. For a staged load, this
    /// is interpolated linearly.
    #[inline]
    fn batch_bytes_in(&self, sent: usize) -> usize {
        match self {
            Load::Plain(_) => sent,
            Load::Framed { head, .. } => sent.saturating_sub(head.len()),
            Load::Staged {
                bytes,
                batch: batch_len,
            } => {
                let batch_len = batch_len.as_ref().map_or(0, SendBatch::len);
                if sent == bytes.len() {
                    batch_len
                } else {
                    batch_len * sent / bytes.len()
                }
            }
        }
    }
}

impl Transport {
    pub(super) fn new(descriptor: OwnedFd) -> Transport {
        Transport {
            descriptor,
            stages: None,
            is_counted: true,
            is_link: false,
            has_ended: false,
            is_broken: false,
        }
    }

    /// Takes the descriptor, in order to close it.
    pub(super) fn into_descriptor(self) -> OwnedFd {
        self.descriptor
    }

    /// Makes closing the socket discard its unsent bytes and send a reset.
    pub(super) fn reset_on_close(&self) {
        // An error means that the connection is already gone.
        let _ = rustix::net::sockopt::set_socket_linger(&self.descriptor, Some(Duration::ZERO));
    }

    /// Shuts down both directions, which also ends an armed receive.
    pub(super) fn shut_down(&self) {
        // An error means that the connection is already gone.
        let _ = rustix::net::shutdown(&self.descriptor, rustix::net::Shutdown::Both);
    }
}

impl Socket {
    fn new(id: ConnectionId, transport: Transport) -> Socket {
        Socket {
            id,
            transport,
            is_receiving: false,
            is_receive_cancelled: false,
            wants_bytes: true,
            is_leaving: false,
            is_arriving: false,
            input: InputQueue::default(),
            received_in_turn: 0,
            deflated_in_turn: 0,
            was_sent_to: false,
            is_handshake_queued: false,
            in_flight: None,
            wants_send: false,
            closing: None,
        }
    }

    /// The stages, unless the connection is closing.
    #[inline]
    pub(super) fn stages(&mut self) -> Option<&mut Stages> {
        match self.closing {
            None => self.transport.stages.as_deref_mut(),
            Some(_) => None,
        }
    }

    /// The handshake, while it is in progress.
    pub(super) fn handshake(&mut self) -> Option<&mut Handshake> {
        self.stages()?.handshake()
    }

    /// Whether the stages have bytes of their own to send, even if the connection is closing.
    pub(super) fn has_staged_output(&self) -> bool {
        let stages = self.transport.stages.as_ref();
        stages.is_some_and(|stages| stages.has_pending_output())
    }

    /// Whether no new send may start. A socket leaves its shard once its receive has ended, and a
    /// send in flight would then keep it here.
    #[inline]
    pub(super) fn holds_sends(&self) -> bool {
        self.is_leaving && self.is_receiving
    }

    /// Whether received bytes still have a session to go to.
    #[inline]
    pub(super) fn has_reader(&self) -> bool {
        !self.transport.has_ended && self.closing.is_none()
    }

    /// Whether the session has ended and the client may still be sending.
    #[inline]
    pub(super) fn is_draining(&self, now: MonoTime) -> bool {
        let deadline = self.closing.as_ref();
        !self.transport.has_ended && deadline.is_some_and(|deadline| now < deadline.drains_until)
    }

    /// Records that no more bytes will arrive.
    pub(super) fn end(&mut self, end: SocketEnd) {
        self.transport.has_ended = true;
        self.transport.is_broken |= matches!(end, SocketEnd::Broken(_));
    }

    /// The local address of the connection.
    pub(super) fn local_address(&self) -> Option<SocketAddr> {
        let address = getsockname(&self.transport.descriptor).ok()?;
        let address = SocketAddr::try_from(address).ok()?;
        let ip = address.ip().to_canonical();
        Some(SocketAddr::new(ip, address.port()))
    }

    pub(super) fn descriptor(&self) -> BorrowedFd<'_> {
        self.transport.descriptor.as_fd()
    }

    /// Sends as much of a load as the socket accepts without blocking, starting at offset `offset`.
    /// Returns the number of bytes sent.
    pub(super) fn send_now(&self, load: &Load, offset: usize) -> Result<usize, Errno> {
        let descriptor = self.descriptor();
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        let send = |bytes: &[u8]| rustix::net::send(descriptor, &bytes[offset..], flags);
        let send_slices = |head: &[u8], batch: &SendBatch| {
            let rest = batch.slices(offset.saturating_sub(head.len()));
            let slices = head.get(offset..).into_iter().chain(rest).take(MAX_SLICES);
            let slices: Vec<IoSlice<'_>> = slices.map(IoSlice::new).collect();
            let no_ancillary = &mut SendAncillaryBuffer::default();
            sendmsg(descriptor, &slices, no_ancillary, flags)
        };

        let sent = match load {
            Load::Framed { head, batch } => send_slices(head, batch),
            Load::Staged { bytes, .. } => send(bytes),
            Load::Plain(batch) => match batch.as_contiguous() {
                Some(bytes) => send(bytes),
                None => send_slices(&[], batch),
            },
        };

        match sent {
            // Nothing can be sent right now.
            Err(Errno::AGAIN | Errno::INTR | Errno::NOBUFS) => Ok(0),
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_base::ids::Slot;
    use trunkline_routing::router::{OutboxLimits, Outboxes};

    fn batch(bytes: usize) -> SendBatch {
        let mut outboxes = Outboxes::new(OutboxLimits {
            pending: 1 << 20,
            may_stall_publishers: false,
        });
        outboxes.open(Slot(0));
        outboxes.write(Slot(0), |into| into.resize(bytes, b'x'));
        outboxes.take_batch(Slot(0)).expect("a batch")
    }

    #[test]
    fn a_transport_can_move_to_another_shard() {
        fn can_move<T: Send + 'static>() {}
        can_move::<Transport>();
    }

    #[test]
    fn partial_sends_count_each_byte_of_a_batch_once() {
        let staged = |bytes: usize, of_batch: Option<usize>| Load::Staged {
            bytes: vec![b's'; bytes],
            batch: of_batch.map(batch),
        };
        for (load, whole) in [
            (Load::Plain(batch(1_000)), 1_000),
            (
                Load::Framed {
                    head: vec![0; 4],
                    batch: batch(1_000),
                },
                1_000,
            ),
            (staged(1_029, Some(1_000)), 1_000),
            (staged(100, Some(10)), 10),
            (staged(100, None), 0),
        ] {
            for step in [1, 7, 333, load.len() - 1, load.len()] {
                let mut sent = 0;
                let mut of_batch = 0;
                loop {
                    let accepted = step.min(load.len() - sent);
                    let progress = load.progress(sent, accepted);
                    of_batch += progress.batch_bytes;
                    sent += accepted;
                    let Some(rest_from) = progress.rest_from else {
                        break;
                    };
                    assert_eq!(rest_from, sent);
                }
                assert_eq!((sent, of_batch), (load.len(), whole), "{step} at a time");
            }
        }
    }
}
