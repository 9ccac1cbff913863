//! Queues received bytes until their sessions process them, and schedules connections fairly. *Hot
//! path.*
//!
//! The shard processes a connection's input until the connection has used up its share of the turn,
//! which is one pass of the event loop ([`trunkline_base::limits::TIME_SLICE_STEPS`]). The rest of
//! its bytes wait. Connections that have not had a share since their bytes arrived go before those
//! that need another one. So a flooding client waits for the others, and they do not wait for it.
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
const SPARE_MAX: usize = 256;

/// The connections with pending input.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    /// Connections that are waiting for their first share since their bytes arrived. Those in
    /// `repeat_shares` have had one, and need another.
    first_helpings: VecDeque<ConnectionId>,
    second_helpings: VecDeque<ConnectionId>,
    /// Whether this turn must start with a repeat share, because the previous turn gave none.
    owes_second: bool,
    /// Whether this turn has given a repeat share.
    has_heard_second: bool,
    /// Whether this turn is a short one. `owes_short_turn` says whether the next one will be.
    is_short: bool,
    owes_short: bool,
    /// The number of queued receive buffers.
    lent: usize,
    /// The number of queued bytes outside receive buffers.
    kept_bytes: usize,
    /// Empty queues for reuse. Most connections are idle, so each holds a queue only while it has
    /// pending input.
    spare: Vec<VecDeque<Part>>,
}

/// One connection's pending input, oldest first.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    parts: VecDeque<Part>,
    is_listed: bool,
}

#[derive(Debug)]
pub(super) enum Part {
    /// Raw bytes from the socket.
    Received(Received),
    /// Bytes for the session, which have passed all stages (TLS, WebSocket, compression).
    Opened(Kept),
    /// Bytes that TLS has decrypted, for the next stage.
    Decrypted(Kept),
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
    Copied(Kept),
}

impl Received {
    /// Consumes `count` bytes. Returns whether any remain.
    pub(super) fn skip(&mut self, count: usize) -> bool {
        match self {
            Received::ReceiveBuffer(lent) => lent.skip(count),
            Received::Copied(kept) => kept.skip(count),
        }
    }
}

/// Owned bytes, of which a prefix may have been consumed.
#[derive(Debug)]
pub(super) struct Kept {
    bytes: Vec<u8>,
    taken: usize,
}

impl Kept {
    pub(super) fn new(bytes: Vec<u8>) -> Kept {
        Kept { bytes, taken: 0 }
    }

    pub(super) fn rest(&self) -> &[u8] {
        &self.bytes[self.taken..]
    }

    pub(super) fn rest_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.taken..]
    }

    /// Consumes `count` bytes. Returns whether any remain.
    pub(super) fn skip(&mut self, count: usize) -> bool {
        self.taken += count;
        self.taken < self.bytes.len()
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

impl Waiting {
    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Takes the next part.
    #[inline]
    pub(super) fn next(&mut self, inbox: &mut Inbox) -> Option<Part> {
        let part = self.parts.pop_front()?;
        inbox.count_out(&part);
        Some(part)
    }

    /// Returns the rest of a part to the front of the queue.
    pub(super) fn put_back(&mut self, part: Part, inbox: &mut Inbox) {
        inbox.count_in(&part);
        self.parts.push_front(part);
    }

    /// Appends a part, without scheduling the connection.
    pub(super) fn put_last(&mut self, part: Part, inbox: &mut Inbox) {
        inbox.count_in(&part);
        if self.parts.capacity() == 0 {
            self.parts = inbox.spare.pop().unwrap_or_default();
        }
        self.parts.push_back(part);
    }

    /// Detaches a connection that migrates to another shard. It must not hold any receive buffer.
    pub(super) fn leave(&mut self, inbox: &mut Inbox) {
        self.is_listed = false;
        self.parts.iter().for_each(|part| inbox.count_out(part));
    }

    /// Attaches a connection that migrated from another shard, without scheduling it.
    pub(super) fn enter(&mut self, inbox: &mut Inbox) {
        self.parts.iter().for_each(|part| inbox.count_in(part));
    }

    /// Removes the last receive buffer, and returns it with its index.
    pub(super) fn take_last_lent(&mut self, inbox: &mut Inbox) -> Option<(usize, ReceiveBuffer)> {
        let is_lent = |part: &Part| matches!(part, Part::Received(Received::ReceiveBuffer(_)));
        let index = self.parts.iter().rposition(is_lent)?;
        match self.parts.remove(index)? {
            Part::Received(Received::ReceiveBuffer(lent)) => {
                inbox.lent -= 1;
                Some((index, lent))
            }
            other => unreachable!("{other:?} was found as lent"),
        }
    }

    /// Inserts copied bytes at the index of their former receive buffer.
    pub(super) fn put_copied(&mut self, index: usize, bytes: Vec<u8>, inbox: &mut Inbox) {
        let part = Part::Received(Received::Copied(Kept::new(bytes)));
        inbox.count_in(&part);
        self.parts.insert(index, part);
    }
}

impl Inbox {
    /// Appends a part, and schedules the connection.
    #[inline]
    pub(super) fn add(&mut self, id: ConnectionId, waiting: &mut Waiting, part: Part) {
        waiting.put_last(part, self);
        self.list(id, waiting);
    }

    /// Schedules a connection, unless it is already scheduled.
    #[inline]
    pub(super) fn list(&mut self, id: ConnectionId, waiting: &mut Waiting) {
        if !std::mem::replace(&mut waiting.is_listed, true) {
            self.first_helpings.push_back(id);
        }
    }

    pub(super) fn begin_turn(&mut self) {
        let had_their_turn = std::mem::take(&mut self.has_heard_second);
        self.is_short = std::mem::take(&mut self.owes_short);
        self.owes_second = !had_their_turn && !self.is_short && !self.second_helpings.is_empty();
    }

    /// Records that a share took much more than a turn's budget.
    pub(super) fn record_long_share(&mut self) {
        self.owes_short = !self.is_short;
    }

    /// Defers connection `id` to a later turn if this turn is short and the client has not
    /// authenticated, because a login may be slow. Returns whether it was deferred.
    #[inline]
    pub(super) fn defers_login(
        &mut self,
        id: ConnectionId,
        is_known: impl FnOnce() -> bool,
    ) -> bool {
        let waits = self.is_short && !is_known();
        if waits {
            self.second_helpings.push_back(id);
        }
        waits
    }

    /// Takes the next connection. Call [`Inbox::heard`] once it has had its share.
    #[inline]
    pub(super) fn next(&mut self) -> Option<ConnectionId> {
        if !std::mem::take(&mut self.owes_second)
            && let Some(first) = self.first_helpings.pop_front()
        {
            return Some(first);
        }
        if self.is_short {
            return None;
        }
        let second = self.second_helpings.pop_front();
        self.has_heard_second |= second.is_some();
        second
    }

    /// Ends a connection's share. Returns whether it is queued for another.
    #[inline]
    pub(super) fn heard(&mut self, id: ConnectionId, waiting: &mut Waiting) -> bool {
        waiting.is_listed = !waiting.is_empty();
        if waiting.is_listed {
            self.second_helpings.push_back(id);
        } else {
            let queue = std::mem::take(&mut waiting.parts);
            if self.spare.len() < SPARE_MAX {
                self.spare.push(queue);
            }
        }
        waiting.is_listed
    }

    /// The scheduled connections, in reverse order.
    pub(super) fn last_first(&self) -> impl Iterator<Item = ConnectionId> {
        let last = self.second_helpings.iter().rev();
        last.chain(self.first_helpings.iter().rev()).copied()
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.first_helpings.is_empty() && self.second_helpings.is_empty()
    }

    /// The number of queued receive buffers.
    pub(super) fn lent(&self) -> usize {
        self.lent
    }

    /// The number of queued bytes outside receive buffers.
    pub(super) fn kept_bytes(&self) -> usize {
        self.kept_bytes
    }

    #[inline]
    fn count_in(&mut self, part: &Part) {
        match part {
            Part::Received(Received::ReceiveBuffer(_)) => self.lent += 1,
            Part::Received(Received::Copied(kept)) | Part::Opened(kept) | Part::Decrypted(kept) => {
                self.kept_bytes += kept.bytes.len();
            }
            Part::SocketEnded(_) | Part::StreamEnded(_) => {}
        }
    }

    #[inline]
    fn count_out(&mut self, part: &Part) {
        match part {
            Part::Received(Received::ReceiveBuffer(_)) => self.lent -= 1,
            Part::Received(Received::Copied(kept)) | Part::Opened(kept) | Part::Decrypted(kept) => {
                self.kept_bytes -= kept.bytes.len();
            }
            Part::SocketEnded(_) | Part::StreamEnded(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_base::ids::Slot;

    fn id(slot: u32) -> ConnectionId {
        let slot = Slot(slot);
        ConnectionId { slot, reuse: 0 }
    }

    fn kept(text: &[u8]) -> Part {
        Part::Opened(Kept::new(text.to_vec()))
    }

    /// Consumes a share of `helping` bytes from the next connection. Returns its slot and the
    /// bytes.
    fn hear(inbox: &mut Inbox, all: &mut [Waiting], helping: usize) -> Option<(u32, Vec<u8>)> {
        let id = inbox.next()?;
        let waiting = &mut all[id.slot.index()];
        let mut heard = Vec::new();
        while heard.len() < helping
            && let Some(part) = waiting.next(inbox)
        {
            let Part::Opened(mut kept) = part else {
                panic!("only bytes were put in");
            };
            let count = kept.rest().len().min(helping - heard.len());
            heard.extend_from_slice(&kept.rest()[..count]);
            if kept.skip(count) {
                waiting.put_back(Part::Opened(kept), inbox);
            }
        }
        inbox.heard(id, waiting);
        Some((id.slot.0, heard))
    }

    #[test]
    fn an_idle_connection_keeps_no_queue() {
        let mut inbox = Inbox::default();
        let mut all = [Waiting::default(), Waiting::default()];
        for slot in 0..2 {
            inbox.add(id(slot), &mut all[slot as usize], kept(b"ab"));
            assert_eq!(hear(&mut inbox, &mut all, 2), Some((slot, b"ab".to_vec())));
        }
        assert!(all.iter().all(|waiting| waiting.parts.capacity() == 0));
        assert_eq!(inbox.spare.len(), 1, "the second has used the first's");
    }

    #[test]
    fn a_quiet_connection_comes_before_the_second_share_of_a_flood() {
        let mut inbox = Inbox::default();
        let mut all = [Waiting::default(), Waiting::default(), Waiting::default()];
        inbox.add(id(0), &mut all[0], kept(b"abcd"));
        inbox.add(id(1), &mut all[1], kept(b"efgh"));
        inbox.begin_turn();
        assert_eq!(hear(&mut inbox, &mut all, 2), Some((0, b"ab".to_vec())));
        inbox.add(id(0), &mut all[0], kept(b"xy"));
        inbox.add(id(2), &mut all[2], kept(b"q"));
        assert_eq!(hear(&mut inbox, &mut all, 2), Some((1, b"ef".to_vec())));
        assert_eq!(hear(&mut inbox, &mut all, 2), Some((2, b"q".to_vec())));
        // Later bytes of the flood come later.
        assert_eq!(hear(&mut inbox, &mut all, 3), Some((0, b"cdx".to_vec())));
        assert_eq!(hear(&mut inbox, &mut all, 3), Some((1, b"gh".to_vec())));
        assert_eq!(hear(&mut inbox, &mut all, 3), Some((0, b"y".to_vec())));
        assert!(inbox.is_empty() && inbox.kept_bytes() == 0);
    }

    #[test]
    fn many_quiet_connections_do_not_starve_a_busy_one() {
        let mut inbox = Inbox::default();
        let mut all = [Waiting::default(), Waiting::default()];
        inbox.add(id(0), &mut all[0], kept(b"ab"));
        assert_eq!(hear(&mut inbox, &mut all, 1), Some((0, b"a".to_vec())));
        inbox.add(id(1), &mut all[1], kept(b"q"));
        inbox.begin_turn();
        assert_eq!(hear(&mut inbox, &mut all, 1), Some((0, b"b".to_vec())));
        assert_eq!(hear(&mut inbox, &mut all, 1), Some((1, b"q".to_vec())));
    }

    #[test]
    fn no_connection_starves_if_each_share_takes_a_whole_turn() {
        let mut inbox = Inbox::default();
        let mut all = [Waiting::default(), Waiting::default()];
        let hear_in_a_turn = |inbox: &mut Inbox, all: &mut [Waiting]| {
            inbox.begin_turn();
            hear(inbox, all, 1).map(|(slot, _)| slot)
        };
        inbox.add(id(0), &mut all[0], kept(b"abcdef"));
        assert_eq!(hear_in_a_turn(&mut inbox, &mut all), Some(0));
        for _ in 0..2 {
            inbox.add(id(1), &mut all[1], kept(b"q"));
            let heard = [(); 2].map(|()| hear_in_a_turn(&mut inbox, &mut all));
            assert!(heard.contains(&Some(1)), "{heard:?}");
            assert!(heard.contains(&Some(0)), "{heard:?}");
        }
    }

    #[test]
    fn a_quiet_connection_does_not_wait_for_a_second_long_share() {
        let mut inbox = Inbox::default();
        let mut all = [Waiting::default(), Waiting::default()];
        inbox.add(id(0), &mut all[0], kept(b"abc"));
        for letter in [b"a", b"b", b"c"] {
            inbox.begin_turn();
            assert_eq!(hear(&mut inbox, &mut all, 1), Some((0, letter.to_vec())));
            inbox.record_long_share();
            inbox.add(id(1), &mut all[1], kept(b"q"));
            inbox.begin_turn();
            assert_eq!(hear(&mut inbox, &mut all, 1), Some((1, b"q".to_vec())));
            assert_eq!(hear(&mut inbox, &mut all, 1), None);
            // A long share in a short turn does not starve the others.
            inbox.record_long_share();
        }
    }

    #[test]
    fn logins_wait_for_the_turn_after_a_short_one() {
        let mut inbox = Inbox::default();
        let mut all = [Waiting::default(), Waiting::default()];
        inbox.record_long_share();
        inbox.add(id(0), &mut all[0], kept(b"CONNECT"));
        inbox.add(id(1), &mut all[1], kept(b"PING"));
        for wanted in [1, 0] {
            inbox.begin_turn();
            let mut heard = Vec::new();
            while let Some(next) = inbox.next() {
                if !inbox.defers_login(next, || next == id(1)) {
                    heard.push(next);
                }
            }
            assert_eq!(heard, [id(wanted)]);
        }
    }
}
