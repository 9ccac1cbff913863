//! The bytes that wait to be sent to each connection of a shard, with their limit. *Hot path.*
//!
//! Invariants
//! - `pending` counts all bytes that the outbox has taken in and the kernel has not: those of the
//!   open batch, of full batches, and of the batch in flight.
//! - At most one batch of a connection is in flight. Bytes leave in the order in which they came.
//! - An outbox above its limit takes nothing more, and [`Outboxes::next_overflowed`] names it: its
//!   client is a slow consumer.
//! - An outbox above its share slows the publishers that fill it, but only while it drains
//!   ([`Outboxes::over_share`]).
//! - An empty outbox owns no heap memory.

mod backlog;
mod borrowing;
mod moving;
mod paced;
mod pausing;
mod pressure;
mod queue;
mod shelf;
mod sink;
mod windows;

use super::batch::Batch;
use crate::lanes::{Pause, Sender};
use borrowing::Borrowing;
use bytes::Bytes;
use pressure::Pressure;
use queue::SendQueue;
use shelf::Shelves;
use sink::Sinks;
use std::collections::VecDeque;
use trunkline_base::clock::Now;
use trunkline_base::ids::{ShardId, Slot};
use trunkline_base::limits::{
    BATCH_BYTES, BATCH_START_BYTES, BATCHES_SPARE, OUTBOX_FLUSH_BYTES, OUTBOX_SHARE_BYTES, PAUSE,
    PAUSE_CREDIT_MAX, PAUSE_EARNED_BY_BYTES, SHARED_TAIL_BYTES,
};
use trunkline_protocols::protocol::dialect::Dialect;
use trunkline_protocols::protocol::message::{COPIED_BEYOND_MAX, Message, Run};
use windows::Windows;

pub use backlog::Filler;
use moving::Gate;
pub use moving::MovedOutbox;
pub(super) use moving::Passage;
pub use pressure::BacklogLimits;
pub use shelf::Shelved;
pub(super) use sink::Incoming;
pub use sink::{Feeders, SinkBatch, SinkGate, SinkMessage, StreamTicket};

/// The highest credit for pauses, in the bytes that earn it.
const CREDIT_MAX: usize =
    (PAUSE_CREDIT_MAX.as_micros() / PAUSE.as_micros()) as usize * PAUSE_EARNED_BY_BYTES;

/// The outboxes of a shard, by connection slot.
#[derive(Debug)]
pub struct Outboxes {
    boxes: Vec<Outbox>,
    limits: OutboxLimits,
    /// What an outbox may hold before it slows publishers.
    share: usize,
    now: Now,
    waiting: Waiting,
    queue: SendQueue,
    /// Oldest first: a hold must not overtake its end.
    pauses: VecDeque<(Sender, Pause)>,
    resumes: Vec<Sender>,
    spare: Vec<Vec<u8>>,
    /// Of connections that move from or to this shard; mostly none.
    gates: Vec<Gate>,
    /// Where the messages were published that are being delivered.
    source: ShardId,
    borrowing: Borrowing,
    pressure: Pressure,
    sinks: Sinks,
    windows: Windows,
    shelves: Shelves,
}

/// Slots whose outboxes wait for something.
#[derive(Debug, Default)]
struct Waiting {
    /// Outboxes with bytes to send, and with no batch in flight.
    dirty: Vec<Slot>,
    /// Those of them that hold enough for a send in the middle of the turn.
    heavy: Vec<Slot>,
    overflowed: Vec<Slot>,
}

/// What became of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivered {
    /// The connection takes no more messages.
    No,
    Yes,
    /// The connection has taken the message, and holds more than its share now. The caller calls
    /// [`Outboxes::over_share`].
    OverShare,
}

/// The options that concern outboxes.
#[derive(Clone, Copy, Debug)]
pub struct OutboxLimits {
    /// The most bytes that may wait (`max_pending`). With one more, the client is a slow consumer.
    pub pending: usize,
    /// Whether outboxes slow publishers. `no_fast_producer_stall` turns it off.
    pub stall: bool,
}

#[derive(Debug, Default)]
struct Outbox {
    open: Batch,
    full: VecDeque<Batch>,
    pending: usize,
    /// Bytes that wait in the window of an MQTT client.
    held: usize,
    /// Bytes of `pending` that have piled up while the shard was behind with its sends, or that are
    /// on a shelf.
    excused: usize,
    in_flight: bool,
    /// Bytes of the batch in flight that the kernel has not taken.
    unsent: usize,
    accepts: bool,
    is_dirty: bool,
    is_heavy: bool,
    dialect: Dialect,
    /// When the kernel last took bytes, or when it got the batch in flight.
    progress: Now,
    /// The credit for pauses, in the bytes that earn it.
    credit: usize,
    /// When the outbox last paused a publisher, and the bytes of `traffic` then.
    paused_at: Option<(Now, u64)>,
    /// The publishers that the outbox has paused. They go on when `pending` is below
    /// `resume_below`.
    feeders: Vec<Sender>,
    resume_below: usize,
    traffic: Traffic,
    /// How many messages of `traffic` were in batches that have been taken to be sent, and when the
    /// last of these was taken.
    messages_taken: u64,
    delivered_at: Option<Now>,
}

/// Messages and bytes that a connection has sent or got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub messages: u64,
    /// Headers and payload.
    pub bytes: u64,
}

impl Traffic {
    /// Counts one message of `size` bytes.
    #[inline]
    pub fn count(&mut self, size: usize) {
        self.messages += 1;
        self.bytes += size as u64;
    }

    /// Counts `count` messages of `size` bytes each.
    #[inline]
    pub fn count_run(&mut self, count: usize, size: usize) {
        self.messages += count as u64;
        self.bytes += (count * size) as u64;
    }

    /// Takes `count` messages of `size` bytes each off the counts.
    pub fn take_back(&mut self, count: usize, size: usize) {
        self.messages -= count as u64;
        self.bytes -= (count * size) as u64;
    }

    pub fn add(&mut self, other: Traffic) {
        self.messages += other.messages;
        self.bytes += other.bytes;
    }
}

impl Outboxes {
    pub fn new(limits: OutboxLimits) -> Outboxes {
        Outboxes {
            boxes: Vec::new(),
            limits,
            share: share(limits),
            now: Now::ZERO,
            waiting: Waiting::default(),
            queue: SendQueue::default(),
            pauses: VecDeque::new(),
            resumes: Vec::new(),
            spare: Vec::new(),
            gates: Vec::new(),
            source: ShardId(0),
            borrowing: Borrowing::default(),
            pressure: Pressure::default(),
            sinks: Sinks::default(),
            windows: Windows::default(),
            shelves: Shelves::new(),
        }
    }

    /// Sets new limits for all outboxes.
    pub fn set_limits(&mut self, limits: OutboxLimits) {
        self.share = share(limits);
        self.limits = limits;
    }

    /// Lets `act` fill an outbox that has a limit of its own.
    #[inline]
    pub(super) fn with_limit<T>(
        &mut self,
        pending: usize,
        act: impl FnOnce(&mut Outboxes) -> T,
    ) -> T {
        let usual = std::mem::replace(&mut self.limits.pending, pending);
        let result = act(self);
        self.limits.pending = usual;
        result
    }

    pub(super) fn now(&self) -> Now {
        self.now
    }

    /// Sets the time for all that follows in this turn.
    pub fn set_now(&mut self, now: Now) {
        self.now = now;
    }

    /// Opens an empty outbox for a slot that has none.
    pub fn open(&mut self, slot: Slot) {
        let index = slot.index();
        if self.boxes.len() <= index {
            self.boxes.resize_with(index + 1, Outbox::default);
        }
        let outbox = &mut self.boxes[index];
        assert!(
            !outbox.accepts && outbox.pending == 0,
            "slot {slot} has an outbox"
        );
        outbox.accepts = true;
        outbox.progress = self.now;
        outbox.credit = CREDIT_MAX;
        outbox.traffic = Traffic::default();
        outbox.messages_taken = 0;
        outbox.delivered_at = None;
    }

    /// Drops the outbox of a slot. The runtime gives a batch in flight back later.
    pub fn close(&mut self, slot: Slot) {
        self.take_out(slot);
    }

    fn take_out(&mut self, slot: Slot) -> Outbox {
        self.forget(slot);
        self.remove_gate(slot);
        self.sinks.close(slot, &mut self.resumes);
        self.windows.close(slot);
        self.shelves.remove(&slot);
        let mut outbox = std::mem::take(&mut self.boxes[slot.index()]);
        self.resumes.append(&mut outbox.feeders);
        outbox
    }

    /// Removes a slot from all lists of slots that something is to be done for.
    fn forget(&mut self, slot: Slot) {
        let waiting = &mut self.waiting;
        for slots in [
            &mut waiting.dirty,
            &mut waiting.heavy,
            &mut waiting.overflowed,
        ] {
            slots.retain(|other| *other != slot);
        }
        self.queue.forget(slot);
    }

    /// The outbox takes no more messages, but what it holds is still sent. The connection is about
    /// to be closed.
    pub fn seal(&mut self, slot: Slot) {
        self.remove_gate(slot);
        self.boxes[slot.index()].accepts = false;
    }

    /// Drops what the kernel has not got. The connection cannot take it any more.
    pub fn discard(&mut self, slot: Slot) {
        self.remove_gate(slot);
        self.clear_shelf(slot);
        let outbox = &mut self.boxes[slot.index()];
        outbox.accepts = false;
        outbox.pending -= outbox.open.len() + outbox.full.iter().map(Batch::len).sum::<usize>();
        outbox.open = Batch::default();
        outbox.full = VecDeque::new();
    }

    /// Sets how messages are written for a connection.
    pub fn set_dialect(&mut self, slot: Slot, dialect: Dialect) {
        self.boxes[slot.index()].dialect = dialect;
    }

    pub(super) fn dialect(&self, slot: Slot) -> Dialect {
        self.boxes[slot.index()].dialect
    }

    /// The messages that were delivered to a connection.
    pub fn traffic(&self, slot: Slot) -> Traffic {
        self.boxes[slot.index()].traffic
    }

    /// When messages were last sent to a connection. `None` if it has got none.
    pub fn delivered_at(&self, slot: Slot) -> Option<Now> {
        self.boxes[slot.index()].delivered_at
    }

    /// The bytes that the kernel has not taken.
    pub fn pending(&self, slot: Slot) -> usize {
        self.boxes[slot.index()].pending
    }

    /// Appends something other than a delivery.
    pub fn write(&mut self, slot: Slot, say: impl FnOnce(&mut Vec<u8>)) {
        let outbox = &mut self.boxes[slot.index()];
        if !outbox.accepts {
            if self.has_gate(slot) && self.has_room_behind_gate(slot) {
                self.open_gate(slot);
                self.write(slot, say);
                self.shut_gate(slot);
            }
            return;
        }
        let copied = outbox.room(&mut self.spare, &mut self.pressure);
        let before = copied.len();
        say(copied);
        let added = copied.len() - before;
        outbox.added(added, slot, &mut self.waiting, self.limits.pending);
    }

    /// Appends a delivery: its head, and its tail, which is copied or shared. `size` is the number
    /// of bytes that the counts show for it.
    ///
    /// Always inlined, with the functions that it calls, because it runs for every delivered
    /// message.
    #[inline(always)]
    pub(super) fn deliver(
        &mut self,
        slot: Slot,
        head: &[u8],
        tail: &[u8],
        shared: Option<&Bytes>,
        size: usize,
    ) -> Delivered {
        let Some(outbox) = self
            .boxes
            .get_mut(slot.index())
            .filter(|outbox| outbox.accepts)
        else {
            return Delivered::No;
        };
        outbox.traffic.count(size);
        let copied = outbox.room(&mut self.spare, &mut self.pressure);
        match shared {
            None if tail.len() < SHARED_TAIL_BYTES => {
                copied.extend_from_slice(head);
                copied.extend_from_slice(tail);
            }
            None => {
                copied.extend_from_slice(head);
                self.borrowing.put(slot, outbox, tail);
            }
            Some(tail) => {
                copied.extend_from_slice(head);
                outbox.open.splice(tail.clone());
            }
        }
        let added = head.len() + tail.len();
        outbox.added(added, slot, &mut self.waiting, self.limits.pending);
        outbox.load(self.share)
    }

    /// Appends a delivery whose tail differs from that of the publisher.
    pub(super) fn deliver_rewritten(
        &mut self,
        slot: Slot,
        head: &[u8],
        message: &Message<'_>,
    ) -> Delivered {
        let outbox = &mut self.boxes[slot.index()];
        if !outbox.accepts {
            return Delivered::No;
        }
        let dialect = outbox.dialect;
        let copied = outbox.room(&mut self.spare, &mut self.pressure);
        let before = copied.len();
        let size = dialect.write(head, message, copied);
        let added = copied.len() - before;
        outbox.traffic.count(size);
        outbox.added(added, slot, &mut self.waiting, self.limits.pending);
        outbox.load(self.share)
    }

    /// Whether an outbox can take so many bytes and stay within its limit.
    pub(super) fn has_room(&self, slot: Slot, bytes: usize) -> bool {
        let outbox = self.boxes.get(slot.index());
        outbox.is_some_and(|outbox| outbox.accepts && outbox.pending + bytes <= self.limits.pending)
    }

    /// Appends deliveries with the same head, as many as the outbox takes. Returns their number.
    /// `rendered` is what [`Run::write_behind`] writes with that head, if other outboxes get the
    /// same.
    pub(super) fn deliver_run(
        &mut self,
        slot: Slot,
        head: &[u8],
        run: &Run<'_>,
        rendered: Option<&[u8]>,
    ) -> (usize, Delivered) {
        let limit = self.limits.pending;
        let outbox = &mut self.boxes[slot.index()];
        let each = head.len() + run.first.tail.len();
        if !outbox.accepts {
            return (0, Delivered::No);
        }
        let mut run = *run;
        if outbox.counted() + each * run.count > limit {
            // One message more than there is room for makes the client a slow consumer.
            let count = limit.saturating_sub(outbox.counted()) / each + 1;
            run = run.beginning(count.min(run.count));
        }
        outbox.traffic.count_run(run.count, run.first.size());
        let mut left = run;
        loop {
            outbox.room(&mut self.spare, &mut self.pressure);
            let count = outbox.open.room_for(each).min(left.count);
            outbox.open.reserve(each * count + COPIED_BEYOND_MAX);
            let copied = outbox.open.copied();
            if let Some(text) = rendered {
                let start = each * (run.count - left.count);
                copied.extend_from_slice(&text[start..][..each * count]);
            } else {
                left.beginning(count).write_behind(head, copied);
            }
            if count == left.count {
                break;
            }
            left = left.behind(count);
        }
        outbox.added(each * run.count, slot, &mut self.waiting, limit);
        (run.count, outbox.load(self.share))
    }

    /// The next batch to send, if there is one and none is in flight. The runtime gives it back
    /// with [`Outboxes::finished`].
    pub fn take(&mut self, slot: Slot) -> Option<Batch> {
        let outbox = self.boxes.get_mut(slot.index())?;
        outbox.is_heavy = false;
        if outbox.in_flight || outbox.pending == 0 {
            return None;
        }
        let batch = outbox
            .full
            .pop_front()
            .unwrap_or_else(|| std::mem::take(&mut outbox.open));
        assert!(!batch.is_empty(), "pending bytes are in a batch");
        outbox.in_flight = true;
        outbox.unsent = batch.len();
        outbox.progress = self.now;
        if outbox.messages_taken != outbox.traffic.messages {
            outbox.messages_taken = outbox.traffic.messages;
            outbox.delivered_at = Some(self.now);
        }
        Some(batch)
    }

    /// Cuts the next batch into batches of the usual size, if a large message has made it long.
    pub fn cut_next(&mut self, slot: Slot) {
        let outbox = &mut self.boxes[slot.index()];
        if outbox.next_batch().len() <= 2 * BATCH_BYTES {
            return;
        }
        let long = outbox.full.pop_front();
        let long = long.unwrap_or_else(|| std::mem::take(&mut outbox.open));
        for mut piece in long.pieces().into_iter().rev() {
            piece.is_fixed = true;
            outbox.full.push_front(piece);
        }
    }

    /// The kernel has taken so many bytes of the batch in flight.
    pub fn sent(&mut self, slot: Slot, bytes: usize) {
        let outbox = &mut self.boxes[slot.index()];
        outbox.pending -= bytes;
        outbox.unsent -= bytes;
        outbox.excused = outbox.excused.min(outbox.pending);
        outbox.progress = self.now;
        outbox.credit = (outbox.credit + bytes).min(CREDIT_MAX);
        if !outbox.feeders.is_empty() && outbox.pending + outbox.held <= outbox.resume_below {
            self.resumes.append(&mut outbox.feeders);
        }
    }

    /// The batch in flight is no longer needed. The next one may follow.
    pub fn finished(&mut self, slot: Slot, batch: Batch) {
        let outbox = &mut self.boxes[slot.index()];
        assert!(outbox.in_flight, "a batch comes back once");
        outbox.in_flight = false;
        // The rest of a batch that was given up will not be sent.
        outbox.pending -= std::mem::take(&mut outbox.unsent);
        if outbox.pending > 0 {
            outbox.wait_for_send(slot, &mut self.waiting);
            if outbox.excused > 0 {
                self.refill(slot);
            }
        }
        self.recycle(batch);
    }

    /// Keeps the buffer of a batch for the next one.
    pub fn recycle(&mut self, batch: Batch) {
        let buffer = batch.into_buffer();
        // A buffer that a large message has made larger is not kept.
        if self.spare.len() < BATCHES_SPARE && buffer.capacity() <= BATCH_BYTES * 2 {
            self.spare.push(buffer);
        }
    }

    /// Puts an outbox back among those that should be sent.
    pub fn put_back(&mut self, slot: Slot) {
        let outbox = &mut self.boxes[slot.index()];
        if outbox.pending > 0 {
            outbox.wait_for_send(slot, &mut self.waiting);
        }
    }

    /// A connection whose outbox is above its limit, or has a batch for [`Outboxes::shelve`].
    pub fn next_overflowed(&mut self) -> Option<Slot> {
        self.waiting.overflowed.pop()
    }

    #[inline]
    pub fn has_overflowed(&self) -> bool {
        !self.waiting.overflowed.is_empty()
    }

    /// Asks for a pause of a publisher on any shard, or for the end of a hold.
    pub fn pause(&mut self, publisher: Sender, pause: Pause) {
        if self.pauses.back() != Some(&(publisher, pause)) {
            self.pauses.push_back((publisher, pause));
        }
    }

    /// A publisher to pause.
    pub fn next_pause(&mut self) -> Option<(Sender, Pause)> {
        self.pauses.pop_front()
    }

    /// Whether [`Outboxes::next_pause`] has a publisher.
    pub fn has_pauses(&self) -> bool {
        !self.pauses.is_empty()
    }

    /// Whether [`Outboxes::next_resume`] has a publisher.
    pub fn has_resumes(&self) -> bool {
        !self.resumes.is_empty()
    }

    /// A publisher that may go on, because the outbox that has paused it has drained.
    pub fn next_resume(&mut self) -> Option<Sender> {
        std::iter::from_fn(|| self.resumes.pop()).find(|one| !self.queue.has_paused(*one))
    }

    /// Since when the kernel has taken no byte of the batch in flight. `None` if no batch is in
    /// flight.
    pub fn stuck_since(&self, slot: Slot) -> Option<Now> {
        let outbox = &self.boxes[slot.index()];
        outbox.in_flight.then_some(outbox.progress)
    }

    /// The batches and bytes that wait, for the log line about a slow consumer.
    pub fn backlog(&self, slot: Slot) -> (usize, usize) {
        let outbox = &self.boxes[slot.index()];
        let open = usize::from(!outbox.open.is_empty());
        (
            outbox.full.len() + open + usize::from(outbox.in_flight),
            outbox.pending,
        )
    }
}

impl Outbox {
    /// The bytes that count for its limit.
    #[inline(always)]
    fn counted(&self) -> usize {
        self.pending.saturating_sub(self.excused)
    }

    /// The batch that is sent next. It may be empty.
    #[inline]
    fn next_batch(&self) -> &Batch {
        self.full.front().unwrap_or(&self.open)
    }

    /// The buffer of the open batch, with room for more.
    #[inline(always)]
    fn room(&mut self, spare: &mut Vec<Vec<u8>>, pressure: &mut Pressure) -> &mut Vec<u8> {
        if self.open.is_full() || self.open.has_no_buffer() {
            self.begin_batch(spare, pressure);
        }
        self.open.copied()
    }

    #[inline(never)]
    fn begin_batch(&mut self, spare: &mut Vec<Vec<u8>>, pressure: &mut Pressure) {
        if self.open.is_full() {
            pressure.queued += self.open.len() as u64;
            self.full.push_back(std::mem::take(&mut self.open));
        }
        let buffer = spare.pop();
        let buffer = buffer.unwrap_or_else(|| Vec::with_capacity(BATCH_START_BYTES));
        self.open.begin_with(buffer);
    }

    /// The result of a delivery that the outbox has just taken.
    #[inline(always)]
    fn load(&self, share: usize) -> Delivered {
        if self.pending > share {
            Delivered::OverShare
        } else {
            Delivered::Yes
        }
    }

    /// Notes that there is something to send.
    #[inline(always)]
    fn wait_for_send(&mut self, slot: Slot, waiting: &mut Waiting) {
        if !self.is_dirty {
            self.is_dirty = true;
            waiting.dirty.push(slot);
        }
    }

    /// Counts bytes that have been put into the open batch.
    #[inline(always)]
    fn added(&mut self, bytes: usize, slot: Slot, waiting: &mut Waiting, pending_max: usize) {
        self.pending += bytes;
        if !self.in_flight {
            self.wait_for_send(slot, waiting);
            if self.pending >= OUTBOX_FLUSH_BYTES && !self.is_heavy {
                self.is_heavy = true;
                waiting.heavy.push(slot);
            }
        }
        if self.pending > pending_max && self.counted() > pending_max && self.accepts {
            self.accepts = false;
            waiting.overflowed.push(slot);
        }
    }
}

fn share(limits: OutboxLimits) -> usize {
    OUTBOX_SHARE_BYTES.min(limits.pending / 4)
}

#[cfg(test)]
mod tests {
    use super::pausing::STUCK_AFTER;
    use super::*;
    use proptest::prelude::*;
    use trunkline_base::ids::{ConnectionId, ShardId, Slot};

    const LIMITS: OutboxLimits = OutboxLimits {
        pending: 8 << 20,
        stall: true,
    };
    const FAST: Sender = Sender::new(
        ShardId(0),
        ConnectionId {
            slot: Slot(5),
            reuse: 0,
        },
    );
    const SLOT: Slot = Slot(0);

    fn opened() -> Outboxes {
        let mut outboxes = Outboxes::new(LIMITS);
        outboxes.open(SLOT);
        outboxes
    }

    fn fill(outboxes: &mut Outboxes, bytes: usize) {
        outboxes.write(SLOT, |into| into.resize(into.len() + bytes, b'x'));
    }

    proptest! {
        /// Compared with one flat buffer: all bytes come out once and in order, with one batch in
        /// flight at a time.
        #[test]
        fn bytes_leave_in_the_order_they_came(
            operations in prop::collection::vec((0u8..4, 1usize..40_000), 1..60),
        ) {
            let mut outboxes = opened();
            let (mut flat, mut sent) = (Vec::new(), Vec::new());
            let mut in_flight: Option<(Batch, usize)> = None;
            let drain = std::iter::repeat_n([(2u8, 40_000usize), (3, 40_000)], 200).flatten();
            for (kind, size) in operations.into_iter().chain(drain) {
                match kind {
                    0 | 1 => {
                        let tail = vec![u8::try_from(flat.len() % 251).expect("small"); size];
                        let shared = (kind == 1).then(|| Bytes::from(tail.clone()));
                        let delivered = outboxes.deliver(SLOT, b"MSG ", &tail, shared.as_ref(), size);
                        prop_assert_ne!(delivered, Delivered::No);
                        flat.extend_from_slice(b"MSG ");
                        flat.extend_from_slice(&tail);
                    }
                    2 => if let Some(batch) = outboxes.take(SLOT) {
                        prop_assert!(in_flight.is_none(), "two batches in flight");
                        in_flight = Some((batch, 0));
                    },
                    _ => if let Some((batch, done)) = in_flight.take() {
                        let bytes: Vec<u8> = batch.slices(done).collect::<Vec<_>>().concat();
                        let taken = size.min(bytes.len());
                        sent.extend_from_slice(&bytes[..taken]);
                        outboxes.sent(SLOT, taken);
                        if taken == bytes.len() {
                            outboxes.finished(SLOT, batch);
                        } else {
                            in_flight = Some((batch, done + taken));
                        }
                    },
                }
                prop_assert_eq!(outboxes.pending(SLOT), flat.len() - sent.len());
            }
            prop_assert_eq!(sent, flat);
        }
    }

    #[test]
    fn at_the_limit_it_takes_one_byte_more_and_is_done() {
        let mut outboxes = opened();
        fill(&mut outboxes, LIMITS.pending);
        assert!(!outboxes.has_overflowed(), "the limit itself is allowed");
        fill(&mut outboxes, 1);
        assert_eq!(outboxes.next_overflowed(), Some(SLOT));
        assert_eq!(
            outboxes.deliver(SLOT, b"MSG ", b"x", None, 1),
            Delivered::No
        );
        assert_eq!(outboxes.pending(SLOT), LIMITS.pending + 1);
    }

    #[test]
    fn above_its_share_it_slows_its_publisher_until_it_has_drained() {
        let mut outboxes = opened();
        let payload = vec![b'x'; OUTBOX_SHARE_BYTES];
        let delivered = outboxes.deliver(SLOT, b"", &payload, None, payload.len());
        assert_eq!(delivered, Delivered::Yes, "the share itself is allowed");
        let delivered = outboxes.deliver(SLOT, b"", b"x", None, 1);
        assert_eq!(delivered, Delivered::OverShare);
        outboxes.over_share(SLOT, FAST);
        outboxes.over_share(SLOT, FAST);
        assert_eq!(
            (outboxes.next_pause(), outboxes.next_pause()),
            (Some((FAST, Pause::Short)), None)
        );
        let batch = outboxes.take(SLOT).expect("a batch");
        outboxes.sent(SLOT, batch.len());
        outboxes.finished(SLOT, batch);
        assert_eq!(outboxes.next_resume(), Some(FAST));
    }

    #[test]
    fn a_connection_that_takes_one_byte_is_not_stuck() {
        let mut outboxes = opened();
        fill(&mut outboxes, 1000);
        let _batch = outboxes.take(SLOT).expect("a batch");
        assert_eq!(outboxes.stuck_since(SLOT), Some(Now::ZERO));
        let later = Now::ZERO.after(STUCK_AFTER);
        outboxes.set_now(later);
        assert_eq!(outboxes.stuck_since(SLOT), Some(Now::ZERO));
        outboxes.sent(SLOT, 1);
        assert_eq!(outboxes.stuck_since(SLOT), Some(later));
    }

    #[test]
    fn the_share_of_an_outbox_follows_a_new_limit() {
        let mut outboxes = opened();
        outboxes.set_limits(OutboxLimits {
            pending: 4000,
            ..LIMITS
        });
        let delivered = outboxes.deliver(SLOT, b"", &[b'x'; 1000], None, 1000);
        assert_eq!(delivered, Delivered::Yes, "a quarter of the limit");
        let delivered = outboxes.deliver(SLOT, b"", b"x", None, 1);
        assert_eq!(delivered, Delivered::OverShare);
    }

    /// Asks for a pause every [`PAUSE`] until none is granted. Returns how many were granted, and
    /// the time.
    fn pauses_granted(outboxes: &mut Outboxes, from: Now) -> (usize, Now) {
        let mut now = from;
        for granted in 0..1000 {
            outboxes.set_now(now);
            outboxes.over_share(SLOT, FAST);
            if outboxes.next_pause().is_none() {
                return (granted, now);
            }
            now = now.after(PAUSE);
        }
        (1000, now)
    }

    #[test]
    fn near_its_limit_it_stalls_a_publisher_by_the_bytes_that_it_adds() {
        let mut outboxes = opened();
        fill(&mut outboxes, LIMITS.pending / 4 * 3);
        let mut pause_after = |bytes: usize| {
            let delivered = outboxes.deliver(SLOT, b"", &vec![0; bytes], None, bytes);
            assert_eq!(delivered, Delivered::OverShare);
            outboxes.over_share(SLOT, FAST);
            outboxes.next_pause().map(|(_, pause)| pause)
        };
        assert_eq!(pause_after(100), Some(Pause::Short));
        assert_eq!(pause_after(66_000), Some(Pause::Stall(10)));
        assert_eq!(pause_after(100), Some(Pause::Short));
        assert_eq!(pause_after(1_500_000), Some(Pause::Stall(200)));
    }

    #[test]
    fn pauses_cost_credit_that_only_draining_earns() {
        let mut outboxes = opened();
        fill(&mut outboxes, OUTBOX_SHARE_BYTES * 3);
        let (granted, now) = pauses_granted(&mut outboxes, Now::ZERO);
        assert_eq!(granted, CREDIT_MAX / PAUSE_EARNED_BY_BYTES);
        let _batch = outboxes.take(SLOT).expect("a batch");
        outboxes.sent(SLOT, PAUSE_EARNED_BY_BYTES * 2);
        assert_eq!(pauses_granted(&mut outboxes, now).0, 2);
    }

    #[test]
    fn near_the_limit_pauses_are_free_but_not_for_the_stuck() {
        let mut outboxes = opened();
        fill(&mut outboxes, LIMITS.pending / 4 * 3 + 1);
        let (granted, now) = pauses_granted(&mut outboxes, Now::ZERO);
        let free = STUCK_AFTER.as_micros() / PAUSE.as_micros();
        assert_eq!(granted as u128, free, "until it counts as stuck");
        assert_eq!(now.since(Now::ZERO), STUCK_AFTER);
    }

    #[test]
    fn a_closed_slot_starts_anew() {
        let mut outboxes = opened();
        fill(&mut outboxes, 100_000);
        let batch = outboxes.take(SLOT);
        outboxes.close(SLOT);
        assert!(outboxes.next_dirty().is_none() && outboxes.next_heavy().is_none());
        outboxes.open(SLOT);
        assert_eq!(
            (outboxes.pending(SLOT), outboxes.take(SLOT).is_none()),
            (0, true)
        );
        drop(batch);
    }
}
