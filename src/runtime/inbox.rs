//! Queues received bytes until their sessions process them, and schedules connections fairly. *Hot
//! path.*
//!
//! The shard processes a connection's input until the connection has used up its share
//! ([`trunkline_base::limits::TIME_SLICE_STEPS`]) of the turn, which is one pass of the event loop.
//! The rest of its bytes wait. Connections that have not had a share since their bytes arrived go
//! before those that need another one. So a flooding client waits for the others, and they do not
//! wait for it.
//!
//! A connection whose messages flood another shard is *held*: it gets no further share until that
//! shard has caught up (`routing::lanes::flood`).
//!
//! Invariants
//! - A connection's bytes are processed in the order in which they arrived.
//! - A connection with pending bytes is queued exactly once.
//! - If some connections wait for a first share and others for a further one, neither group waits
//!   for more than one turn of the other, plus one short turn.
//! - A single share may take longer than a whole turn should. A *short turn* then follows, with
//!   only the first shares of authenticated clients. A response to such a client therefore waits
//!   for at most one long share. Short turns are never consecutive.

use super::driver::buffers::ReceiveBuffer;
use rustix::io::Errno;
use std::collections::VecDeque;
use trunkline_base::ids::ConnectionId;
use trunkline_shards::session::close::CloseReason;

/// Maximum number of empty queues that a shard keeps for reuse.
const MAX_SPARE_QUEUES: usize = 256;

/// The connections with pending input.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    /// Connections that are waiting for their first share since their bytes arrived. Those in
    /// `repeat_shares` have had one, and need another.
    first_shares: VecDeque<ConnectionId>,
    repeat_shares: VecDeque<ConnectionId>,
    held: VecDeque<ConnectionId>,
    /// Whether this turn must start with a repeat share, because the previous turn gave none.
    owes_repeat_share: bool,
    /// Whether this turn has given a repeat share.
    gave_repeat_share: bool,
    /// Whether this turn is a short one. `owes_short_turn` says whether the next one will be.
    is_short_turn: bool,
    owes_short_turn: bool,
    /// The number of queued receive buffers.
    buffer_count: usize,
    /// The number of queued bytes outside receive buffers.
    owned_bytes: usize,
    /// Empty queues for reuse. Most connections are idle, so each holds a queue only while it has
    /// pending input.
    spare_queues: Vec<VecDeque<InputPart>>,
}

/// One connection's pending input, oldest first.
#[derive(Debug, Default)]
pub(super) struct InputQueue {
    parts: VecDeque<InputPart>,
    is_scheduled: bool,
}

#[derive(Debug)]
pub(super) enum InputPart {
    /// Raw bytes from the socket.
    Received(Received),
    /// Bytes for the session, which have passed all stages (TLS, WebSocket, compression).
    Decoded(OwnedBytes),
    /// Bytes that TLS has decrypted, for the next stage.
    Decrypted(OwnedBytes),
    /// The socket was closed or failed.
    SocketEnded(SocketEnd),
    /// The decrypted stream has ended, although the socket is still open.
    StreamEnded(CloseReason),
}

/// Where received bytes are stored.
#[derive(Debug)]
pub(super) enum Received {
    ReceiveBuffer(ReceiveBuffer),
    /// Copied out of the receive buffer, to free it for other connections.
    Copied(OwnedBytes),
}

impl Received {
    /// Consumes `count` bytes. Returns whether any remain.
    pub(super) fn skip(&mut self, count: usize) -> bool {
        match self {
            Received::ReceiveBuffer(buffer) => buffer.skip(count),
            Received::Copied(owned) => owned.skip(count),
        }
    }
}

/// Owned bytes, of which a prefix may have been consumed.
#[derive(Debug)]
pub(super) struct OwnedBytes {
    bytes: Vec<u8>,
    consumed: usize,
}

impl OwnedBytes {
    pub(super) fn new(bytes: Vec<u8>) -> OwnedBytes {
        OwnedBytes { bytes, consumed: 0 }
    }

    pub(super) fn rest(&self) -> &[u8] {
        &self.bytes[self.consumed..]
    }

    pub(super) fn rest_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.consumed..]
    }

    /// Consumes `count` bytes. Returns whether any remain.
    pub(super) fn skip(&mut self, count: usize) -> bool {
        self.consumed += count;
        self.consumed < self.bytes.len()
    }
}

/// Why a socket will receive no more bytes.
#[derive(Clone, Copy, Debug)]
pub(super) enum SocketEnd {
    /// The peer closed its sending direction. It may still read.
    Closed,
    Broken(Errno),
}

impl SocketEnd {
    pub(super) fn reason(self) -> CloseReason {
        match self {
            SocketEnd::Closed => CloseReason::ClientClosed,
            SocketEnd::Broken(_) => CloseReason::ReadError,
        }
    }
}

impl InputQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Takes the next part.
    #[inline]
    pub(super) fn next(&mut self, inbox: &mut Inbox) -> Option<InputPart> {
        let part = self.parts.pop_front()?;
        inbox.count_out(&part);
        Some(part)
    }

    /// Returns the rest of a part to the front of the queue.
    pub(super) fn push_front(&mut self, part: InputPart, inbox: &mut Inbox) {
        inbox.count_in(&part);
        self.parts.push_front(part);
    }

    /// Appends a part, without scheduling the connection.
    pub(super) fn push_back(&mut self, part: InputPart, inbox: &mut Inbox) {
        inbox.count_in(&part);
        if self.parts.capacity() == 0 {
            self.parts = inbox.spare_queues.pop().unwrap_or_default();
        }
        self.parts.push_back(part);
    }

    /// Detaches a connection that migrates to another shard. It must not hold any receive buffer.
    pub(super) fn detach(&mut self, inbox: &mut Inbox) {
        self.is_scheduled = false;
        self.parts.iter().for_each(|part| inbox.count_out(part));
    }

    /// Attaches a connection that migrated from another shard, without scheduling it.
    pub(super) fn attach(&mut self, inbox: &mut Inbox) {
        self.parts.iter().for_each(|part| inbox.count_in(part));
    }

    /// Removes the last receive buffer, and returns it with its index.
    pub(super) fn take_last_buffer(&mut self, inbox: &mut Inbox) -> Option<(usize, ReceiveBuffer)> {
        let index = self
            .parts
            .iter()
            .rposition(|part| matches!(part, InputPart::Received(Received::ReceiveBuffer(_))))?;
        match self.parts.remove(index)? {
            InputPart::Received(Received::ReceiveBuffer(buffer)) => {
                inbox.buffer_count -= 1;
                Some((index, buffer))
            }
            other => unreachable!("expected a receive buffer, found {other:?}"),
        }
    }

    /// Inserts copied bytes at the index of their former receive buffer.
    pub(super) fn insert_copied(&mut self, index: usize, bytes: Vec<u8>, inbox: &mut Inbox) {
        let part = InputPart::Received(Received::Copied(OwnedBytes::new(bytes)));
        inbox.count_in(&part);
        self.parts.insert(index, part);
    }
}

impl Inbox {
    /// Appends a part, and schedules the connection.
    #[inline]
    pub(super) fn add(&mut self, id: ConnectionId, queue: &mut InputQueue, part: InputPart) {
        queue.push_back(part, self);
        self.schedule(id, queue);
    }

    /// Schedules a connection, unless it is already scheduled.
    #[inline]
    pub(super) fn schedule(&mut self, id: ConnectionId, queue: &mut InputQueue) {
        if !std::mem::replace(&mut queue.is_scheduled, true) {
            self.first_shares.push_back(id);
        }
    }

    pub(super) fn start_turn(&mut self) {
        let gave_repeat = std::mem::take(&mut self.gave_repeat_share);
        self.is_short_turn = std::mem::take(&mut self.owes_short_turn);
        self.owes_repeat_share =
            !gave_repeat && !self.is_short_turn && !self.repeat_shares.is_empty();
    }

    /// Records that a share took much more than a turn's budget.
    pub(super) fn record_long_share(&mut self) {
        self.owes_short_turn = !self.is_short_turn;
    }

    /// Defers connection `id` to a later turn if this turn is short and the client has not
    /// authenticated, because a login may be slow. Returns whether it was deferred.
    #[inline]
    pub(super) fn defer_login(
        &mut self,
        id: ConnectionId,
        is_authenticated: impl FnOnce() -> bool,
    ) -> bool {
        let is_deferred = self.is_short_turn && !is_authenticated();
        if is_deferred {
            self.repeat_shares.push_back(id);
        }
        is_deferred
    }

    /// Takes the next connection. Call [`Inbox::finish_share`] once it has had its share.
    #[inline]
    pub(super) fn next(&mut self) -> Option<ConnectionId> {
        if !std::mem::take(&mut self.owes_repeat_share)
            && let Some(first) = self.first_shares.pop_front()
        {
            return Some(first);
        }
        if self.is_short_turn {
            return None;
        }
        let repeat = self.repeat_shares.pop_front();
        self.gave_repeat_share |= repeat.is_some();
        repeat
    }

    /// Schedules the connection that has been held longest.
    #[inline]
    pub(super) fn release_held(&mut self) {
        if let Some(id) = self.held.pop_front() {
            self.repeat_shares.push_back(id);
        }
    }

    #[inline]
    pub(super) fn has_held(&self) -> bool {
        !self.held.is_empty()
    }

    /// Ends a connection's share. Returns whether it has more input, for which it is queued or,
    /// with `must_hold`, held.
    #[inline]
    pub(super) fn finish_share(
        &mut self,
        id: ConnectionId,
        input: &mut InputQueue,
        must_hold: bool,
    ) -> bool {
        input.is_scheduled = !input.is_empty();
        if input.is_scheduled && must_hold {
            self.held.push_back(id);
        } else if input.is_scheduled {
            self.repeat_shares.push_back(id);
        } else {
            let parts = std::mem::take(&mut input.parts);
            if self.spare_queues.len() < MAX_SPARE_QUEUES {
                self.spare_queues.push(parts);
            }
        }
        input.is_scheduled
    }

    /// The scheduled connections, in reverse order.
    pub(super) fn iter_rev(&self) -> impl Iterator<Item = ConnectionId> {
        let queues = [&self.held, &self.repeat_shares, &self.first_shares];
        queues
            .into_iter()
            .flat_map(|queue| queue.iter().rev())
            .copied()
    }

    /// Whether no connection can have a share now.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.first_shares.is_empty() && self.repeat_shares.is_empty()
    }

    /// The number of queued receive buffers.
    pub(super) fn buffer_count(&self) -> usize {
        self.buffer_count
    }

    /// The number of queued bytes outside receive buffers.
    pub(super) fn owned_bytes(&self) -> usize {
        self.owned_bytes
    }

    #[inline]
    fn count_in(&mut self, part: &InputPart) {
        match part {
            InputPart::Received(Received::ReceiveBuffer(_)) => self.buffer_count += 1,
            InputPart::Received(Received::Copied(owned))
            | InputPart::Decoded(owned)
            | InputPart::Decrypted(owned) => {
                self.owned_bytes += owned.bytes.len();
            }
            InputPart::SocketEnded(_) | InputPart::StreamEnded(_) => {}
        }
    }

    #[inline]
    fn count_out(&mut self, part: &InputPart) {
        match part {
            InputPart::Received(Received::ReceiveBuffer(_)) => self.buffer_count -= 1,
            InputPart::Received(Received::Copied(owned))
            | InputPart::Decoded(owned)
            | InputPart::Decrypted(owned) => {
                self.owned_bytes -= owned.bytes.len();
            }
            InputPart::SocketEnded(_) | InputPart::StreamEnded(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_base::ids::Slot;

    fn id(slot: u32) -> ConnectionId {
        let slot = Slot(slot);
        ConnectionId {
            slot,
            generation: 0,
        }
    }

    fn owned(text: &[u8]) -> InputPart {
        InputPart::Decoded(OwnedBytes::new(text.to_vec()))
    }

    /// Consumes a share of `helping` bytes from the next connection. Returns its slot and the
    /// bytes.
    fn hear(inbox: &mut Inbox, all: &mut [InputQueue], helping: usize) -> Option<(u32, Vec<u8>)> {
        let id = inbox.next()?;
        let queue = &mut all[id.slot.index()];
        let mut heard = Vec::new();
        while heard.len() < helping
            && let Some(part) = queue.next(inbox)
        {
            let InputPart::Decoded(mut owned) = part else {
                panic!("only bytes were put in");
            };
            let count = owned.rest().len().min(helping - heard.len());
            heard.extend_from_slice(&owned.rest()[..count]);
            if owned.skip(count) {
                queue.push_front(InputPart::Decoded(owned), inbox);
            }
        }
        inbox.finish_share(id, queue, false);
        Some((id.slot.0, heard))
    }

    #[test]
    fn an_idle_connection_keeps_no_queue() {
        let mut inbox = Inbox::default();
        let mut all = [InputQueue::default(), InputQueue::default()];
        for slot in 0..2 {
            inbox.add(id(slot), &mut all[slot as usize], owned(b"ab"));
            assert_eq!(hear(&mut inbox, &mut all, 2), Some((slot, b"ab".to_vec())));
        }
        assert!(all.iter().all(|queue| queue.parts.capacity() == 0));
        assert_eq!(
            inbox.spare_queues.len(),
            1,
            "the second has used the first's"
        );
    }

    #[test]
    fn a_quiet_connection_comes_before_the_second_share_of_a_flood() {
        let mut inbox = Inbox::default();
        let mut all = [
            InputQueue::default(),
            InputQueue::default(),
            InputQueue::default(),
        ];
        inbox.add(id(0), &mut all[0], owned(b"abcd"));
        inbox.add(id(1), &mut all[1], owned(b"efgh"));
        inbox.start_turn();
        assert_eq!(hear(&mut inbox, &mut all, 2), Some((0, b"ab".to_vec())));
        inbox.add(id(0), &mut all[0], owned(b"xy"));
        inbox.add(id(2), &mut all[2], owned(b"q"));
        assert_eq!(hear(&mut inbox, &mut all, 2), Some((1, b"ef".to_vec())));
        assert_eq!(hear(&mut inbox, &mut all, 2), Some((2, b"q".to_vec())));
        // Later bytes of the flood come later.
        assert_eq!(hear(&mut inbox, &mut all, 3), Some((0, b"cdx".to_vec())));
        assert_eq!(hear(&mut inbox, &mut all, 3), Some((1, b"gh".to_vec())));
        assert_eq!(hear(&mut inbox, &mut all, 3), Some((0, b"y".to_vec())));
        assert!(inbox.is_empty() && inbox.owned_bytes() == 0);
    }

    #[test]
    fn many_quiet_connections_do_not_starve_a_busy_one() {
        let mut inbox = Inbox::default();
        let mut all = [InputQueue::default(), InputQueue::default()];
        inbox.add(id(0), &mut all[0], owned(b"ab"));
        assert_eq!(hear(&mut inbox, &mut all, 1), Some((0, b"a".to_vec())));
        inbox.add(id(1), &mut all[1], owned(b"q"));
        inbox.start_turn();
        assert_eq!(hear(&mut inbox, &mut all, 1), Some((0, b"b".to_vec())));
        assert_eq!(hear(&mut inbox, &mut all, 1), Some((1, b"q".to_vec())));
    }

    #[test]
    fn no_connection_starves_if_each_share_takes_a_whole_turn() {
        let mut inbox = Inbox::default();
        let mut all = [InputQueue::default(), InputQueue::default()];
        let hear_in_a_turn = |inbox: &mut Inbox, all: &mut [InputQueue]| {
            inbox.start_turn();
            hear(inbox, all, 1).map(|(slot, _)| slot)
        };
        inbox.add(id(0), &mut all[0], owned(b"abcdef"));
        assert_eq!(hear_in_a_turn(&mut inbox, &mut all), Some(0));
        for _ in 0..2 {
            inbox.add(id(1), &mut all[1], owned(b"q"));
            let heard = [(); 2].map(|()| hear_in_a_turn(&mut inbox, &mut all));
            assert!(heard.contains(&Some(1)), "{heard:?}");
            assert!(heard.contains(&Some(0)), "{heard:?}");
        }
    }

    #[test]
    fn a_quiet_connection_does_not_wait_for_a_second_long_share() {
        let mut inbox = Inbox::default();
        let mut all = [InputQueue::default(), InputQueue::default()];
        inbox.add(id(0), &mut all[0], owned(b"abc"));
        for letter in [b"a", b"b", b"c"] {
            inbox.start_turn();
            assert_eq!(hear(&mut inbox, &mut all, 1), Some((0, letter.to_vec())));
            inbox.record_long_share();
            inbox.add(id(1), &mut all[1], owned(b"q"));
            inbox.start_turn();
            assert_eq!(hear(&mut inbox, &mut all, 1), Some((1, b"q".to_vec())));
            assert_eq!(hear(&mut inbox, &mut all, 1), None);
            // A long share in a short turn does not starve the others.
            inbox.record_long_share();
        }
    }

    #[test]
    fn logins_wait_for_the_turn_after_a_short_one() {
        let mut inbox = Inbox::default();
        let mut all = [InputQueue::default(), InputQueue::default()];
        inbox.record_long_share();
        inbox.add(id(0), &mut all[0], owned(b"CONNECT"));
        inbox.add(id(1), &mut all[1], owned(b"PING"));
        for wanted in [1, 0] {
            inbox.start_turn();
            let mut heard = Vec::new();
            while let Some(next) = inbox.next() {
                if !inbox.defer_login(next, || next == id(1)) {
                    heard.push(next);
                }
            }
            assert_eq!(heard, [id(wanted)]);
        }
    }
}
