//! The backlog of a slow client whose policy is to lose messages rather than its connection. *Off
//! the hot path*: used only while such a client is behind.
//!
//! The client's full batches are split into a *lossy backlog*, where individual messages can be
//! dropped or replaced. They are reassembled into batches as the client catches up. A *fixed* batch
//! is one that must be sent as it is.
//!
//! Such a client never slows a publisher. Its backlog holds at most `ENTRIES_MAX` messages, in
//! order per subject. `keep_last` drops the oldest if there are too many subjects, and never
//! replaces a request or a response (`is_replaceable_message`). Messages in the kernel's buffers
//! cannot be dropped.
//!
//! Invariants
//! - Bytes are sent in this order: the fixed batches at the front of the outbox, the lossy backlog,
//!   and then the other batches.
//! - While a lossy backlog is non-empty, a batch is in flight or a fixed batch is queued.
//! - Only whole messages are dropped, and never any other protocol line.
//! - The bytes of a lossy backlog count as `pending`, and its messages as `excused`, which means
//!   that they do not count against the outbox's limit.

use super::{Outbox, Outboxes};
use crate::lanes::{Pause, Sender};
use crate::router::SendBatch;
use hashbrown::HashMap;
use std::collections::{BTreeMap, VecDeque};
use trunkline_base::budget::cost;
use trunkline_base::ids::Slot;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::subject::INBOX_PREFIX;
use trunkline_configuration::config::flow::SlowPolicy;
use trunkline_protocols::protocol::dialect::Dialect;
use trunkline_protocols::protocol::dialect::client::Line;
use trunkline_protocols::protocol::headers;

/// Maximum number of entries in a lossy backlog. Each costs memory and time beyond its bytes.
const ENTRIES_MAX: usize = 100_000;
/// The cost of adding one message to a lossy backlog, in budget steps.
const ENTRY_STEPS: usize = 2 * cost::LOOKUP;

pub(super) type LossyBacklogs = BTreeMap<Slot, LossyBacklog>;

#[derive(Debug, Default)]
pub(super) struct LossyBacklog {
    policy: SlowPolicy,
    /// Protocol lines that precede all remaining entries.
    lines: Vec<u8>,
    entries: VecDeque<BacklogEntry>,
    /// The number of entries removed from the front so far.
    popped: usize,
    /// For each subject and subscription, its entry's index in `entries` plus `popped`.
    positions: HashMap<Box<[u8]>, usize, KeyedHasher>,
    /// The total size of the entries.
    entry_bytes: usize,
    dropped: u64,
    /// Whether the slot is in the overflowed list, so that [`Outboxes::move_to_lossy_backlog`] will
    /// be called.
    is_scheduled: bool,
}

#[derive(Debug)]
struct BacklogEntry {
    bytes: Box<[u8]>,
    is_message: bool,
    /// Its key in `positions`, if a later message may replace it.
    key: Option<Box<[u8]>>,
}

/// The messages dropped and the work done by one call of [`Outboxes::move_to_lossy_backlog`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BacklogProgress {
    pub dropped: u64,
    pub steps: usize,
}

impl Outboxes {
    /// Sets what happens when the client of a slot does not keep up.
    pub fn set_policy(&mut self, slot: Slot, policy: SlowPolicy) {
        if policy != SlowPolicy::Close || self.lossy_backlogs.contains_key(&slot) {
            self.lossy_backlogs.entry(slot).or_default().policy = policy;
        }
    }

    /// The number of messages that the slot's policy has dropped.
    pub fn dropped(&self, slot: Slot) -> u64 {
        self.lossy_backlogs
            .get(&slot)
            .map_or(0, |backlog| backlog.dropped)
    }

    /// Schedules moving an outbox's full batches into its lossy backlog, once the outbox is large
    /// enough for backpressure. Returns `false` if its policy is not lossy. The publisher waits
    /// only for that work, and never for the client.
    pub(super) fn schedule_lossy_backlog(&mut self, slot: Slot, publisher: Sender) -> bool {
        let backlog = self.lossy_backlogs.get(&slot);
        if !backlog.is_some_and(LossyBacklog::is_lossy) {
            return false;
        }

        let outbox = &self.slots[slot.index()];
        if outbox.full.back().is_some_and(|batch| !batch.is_fixed) {
            if outbox.counted_bytes() > 2 * self.share && publisher.connection().is_some() {
                self.pause(publisher, Pause::Short);
            }
            self.schedule_split(slot);
        }
        true
    }

    /// Has [`Outboxes::move_to_lossy_backlog`] called for a slot that has a lossy backlog.
    pub(super) fn schedule_split(&mut self, slot: Slot) {
        let backlog = self
            .lossy_backlogs
            .get_mut(&slot)
            .expect("the slot has a lossy policy");
        if !backlog.is_scheduled {
            backlog.is_scheduled = true;
            self.work_lists.overflowed.push(slot);
        }
    }

    /// Joins the backlog from a connection's old shard with the one here. `batches` are the old
    /// shard's too, and the outbox already counts both as pending. Returns the number of messages
    /// that this drops.
    pub(super) fn prepend_lossy_backlog(
        &mut self,
        slot: Slot,
        older: Option<Box<LossyBacklog>>,
        batches: &mut VecDeque<SendBatch>,
    ) -> u64 {
        let Some(backlog) = self.lossy_backlogs.get_mut(&slot) else {
            assert!(older.is_none(), "a policy moves ahead of its backlog");
            return 0;
        };

        let mut newer = std::mem::replace(backlog, older.map(|older| *older).unwrap_or_default());
        backlog.policy = newer.policy;
        backlog.is_scheduled = newer.is_scheduled;
        backlog.dropped += newer.dropped;
        if newer.len() == 0 {
            return 0;
        }

        // The old shard's unsplit batches lie between the two backlogs.
        let outbox = &mut self.slots[slot.index()];
        let dropped_before = backlog.dropped;
        let mut bytes_before = backlog.len() + newer.len();
        let first_unsplit = batches.partition_point(|batch| batch.is_fixed);
        for batch in batches.drain(first_unsplit..) {
            bytes_before += batch.len();
            backlog.add(&batch, outbox.dialect);
        }

        if !newer.lines.is_empty() {
            backlog.push(BacklogEntry {
                bytes: std::mem::take(&mut newer.lines).into(),
                is_message: false,
                key: None,
            });
        }
        for entry in newer.entries {
            backlog.push(entry);
        }

        backlog.trim_to(self.limits.pending);
        outbox.pending -= bytes_before - backlog.len();
        backlog.dropped - dropped_before
    }

    /// Moves one batch into the lossy backlog of a slot returned by [`Outboxes::next_overflowed`].
    /// Returns `None` if the slot was instead listed because its outbox exceeds its limit.
    pub fn move_to_lossy_backlog(&mut self, slot: Slot) -> Option<BacklogProgress> {
        let backlog = self
            .lossy_backlogs
            .get_mut(&slot)
            .filter(|backlog| backlog.is_scheduled)?;
        backlog.is_scheduled = false;

        let outbox = &mut self.slots[slot.index()];
        let position = outbox.full.partition_point(|batch| batch.is_fixed);
        let Some(batch) = outbox.full.remove(position) else {
            return Some(BacklogProgress::default());
        };

        let bytes_before = backlog.len() + batch.len();
        let dropped_before = backlog.dropped;
        let entry_count = backlog.add(&batch, outbox.dialect);
        backlog.trim_to(self.limits.pending);
        outbox.pending -= bytes_before - backlog.len();

        // Each call moves one batch, so further ones need another call.
        if position < outbox.full.len() {
            backlog.is_scheduled = true;
            self.work_lists.overflowed.push(slot);
        }

        let progress = BacklogProgress {
            dropped: backlog.dropped - dropped_before,
            steps: entry_count * ENTRY_STEPS + batch.len() / cost::COPIED_BYTES_PER_STEP,
        };
        backlog.refill(outbox);
        self.recycle(batch);
        Some(progress)
    }

    /// Builds the next batch from the lossy backlog, if any, after the batch in flight has
    /// finished.
    #[cold]
    pub(super) fn refill(&mut self, slot: Slot) {
        if let Some(backlog) = self.lossy_backlogs.get_mut(&slot) {
            backlog.refill(&mut self.slots[slot.index()]);
        }
    }

    /// Discards the lossy backlog of a slot that accepts nothing more.
    pub(super) fn clear_lossy_backlog(&mut self, slot: Slot) {
        if let Some(backlog) = self.lossy_backlogs.get_mut(&slot) {
            self.slots[slot.index()].pending -= backlog.len();
            *backlog = LossyBacklog {
                is_scheduled: backlog.is_scheduled,
                ..LossyBacklog::default()
            };
        }
    }
}

impl LossyBacklog {
    pub(super) fn is_lossy(&self) -> bool {
        self.policy != SlowPolicy::Close
    }

    /// Returns an empty backlog for the connection's new shard, which takes over the count of
    /// drops.
    pub(super) fn split_off_successor(&mut self) -> LossyBacklog {
        LossyBacklog {
            policy: self.policy,
            dropped: std::mem::take(&mut self.dropped),
            ..LossyBacklog::default()
        }
    }

    fn len(&self) -> usize {
        self.lines.len() + self.entry_bytes
    }

    /// Adds the messages and lines of a batch. Returns their number.
    fn add(&mut self, batch: &SendBatch, dialect: Dialect) -> usize {
        let data = batch.slices(0).collect::<Vec<_>>().concat();
        let mut rest = &data[..];
        let mut count = 0;
        while let Some(newline) = memchr::memchr(b'\n', rest) {
            let message = dialect.read_line(&rest[..=newline]);
            let body_len = message.map_or(0, |message| message.size + b"\r\n".len());
            let (bytes, after) = rest.split_at(newline + 1 + body_len);

            let mut key = None;
            if self.policy == SlowPolicy::KeepLast
                && let Some(message) = &message
                && is_replaceable_message(message, &bytes[newline + 1..])
            {
                key = Some([message.subject, b" ", message.sid].concat().into());
            }

            self.push(BacklogEntry {
                bytes: bytes.into(),
                is_message: message.is_some(),
                key,
            });
            rest = after;
            count += 1;
        }
        assert!(rest.is_empty(), "a batch that is not fixed has whole lines");
        count
    }

    /// Adds an entry. A replacing message takes over the old one's position. If it were appended, a
    /// frequently updated subject would never be sent.
    fn push(&mut self, entry: BacklogEntry) {
        self.entry_bytes += entry.bytes.len();
        if let Some(key) = &entry.key {
            if let Some(position) = self.positions.get(key) {
                let old = std::mem::replace(&mut self.entries[position - self.popped], entry);
                self.entry_bytes -= old.bytes.len();
                self.dropped += 1;
                return;
            }
            self.positions
                .insert(key.clone(), self.popped + self.entries.len());
        }
        self.entries.push_back(entry);
    }

    fn pop(&mut self) -> Option<BacklogEntry> {
        let entry = self.entries.pop_front()?;
        self.popped += 1;
        self.entry_bytes -= entry.bytes.len();
        if let Some(key) = &entry.key {
            self.positions.remove(key);
        }
        Some(entry)
    }

    /// Drops the oldest messages until the rest fit the limits. Always keeps the newest entry.
    fn trim_to(&mut self, bytes_max: usize) {
        while self.entries.len() > 1
            && (self.entry_bytes > bytes_max || self.entries.len() > ENTRIES_MAX)
            && let Some(entry) = self.pop()
        {
            if entry.is_message {
                self.dropped += 1;
            } else {
                self.lines.extend_from_slice(&entry.bytes)
            }
        }
    }

    /// Builds the outbox's next batch from the backlog, unless it already has one to send first.
    fn refill(&mut self, outbox: &mut Outbox) {
        let has_next = outbox.in_flight || outbox.full.front().is_some_and(|next| next.is_fixed);
        if !has_next && self.len() > 0 {
            let mut batch = SendBatch::default();
            batch.is_fixed = true;
            *batch.buffer_mut() = std::mem::take(&mut self.lines);
            while !batch.is_full()
                && let Some(entry) = self.pop()
            {
                batch.buffer_mut().extend_from_slice(&entry.bytes);
            }
            outbox.full.push_front(batch);
        }

        if self.entries.is_empty() {
            (self.entries, self.positions) = Default::default();
        }

        // Keep `excused` nonzero even if only protocol lines remain, because that is what triggers
        // the next refill.
        outbox.excused = self.entry_bytes.max(self.len().min(1));
    }
}

/// Whether a later message with the same subject supersedes this one. That is not so for a request,
/// a JetStream delivery, or one part of a multi-part response, whose parts share a subject.
/// Responses are recognised by the inbox prefix. For clients with a custom prefix, the headers
/// still identify a status or a batched direct get.
fn is_replaceable_message(message: &Line<'_>, body: &[u8]) -> bool {
    let header_block = &body[..message.header_len];
    message.reply.is_empty()
        && !message.subject.starts_with(INBOX_PREFIX)
        && !header_block.starts_with(b"NATS/1.0 ")
        && !headers::iter(header_block).any(|(name, _)| name == b"Nats-Num-Pending")
}

#[cfg(test)]
mod tests {
    use super::super::{Delivered, OutboxLimits};
    use super::*;
    use proptest::prelude::*;
    use trunkline_base::ids::ShardId;

    const SLOT: Slot = Slot(0);
    const LIMIT: usize = 512 << 10;

    /// An outbox with a policy, and the bytes that its client has received.
    struct Client {
        outboxes: Outboxes,
        in_flight: Option<SendBatch>,
        got: Vec<u8>,
    }

    impl Client {
        fn new(policy: SlowPolicy) -> Client {
            let mut outboxes = Outboxes::new(OutboxLimits {
                pending: LIMIT,
                may_stall_publishers: true,
            });
            outboxes.open(SLOT);
            outboxes.set_policy(SLOT, policy);
            Client {
                outboxes,
                in_flight: None,
                got: Vec::new(),
            }
        }

        fn deliver(&mut self, subject: usize, number: usize) {
            let head = format!("MSG s.{subject} 1 ");
            let tail = format!("1000\r\n{number:<1000}\r\n");
            let outboxes = &mut self.outboxes;
            match outboxes.deliver(SLOT, head.as_bytes(), tail.as_bytes(), None, 1000) {
                Delivered::OverShare => {
                    outboxes.apply_backpressure(SLOT, Sender::server(ShardId(0)));
                }
                delivered => assert_eq!(delivered, Delivered::Accepted),
            }
            while let Some(slot) = outboxes.next_overflowed() {
                assert!(
                    outboxes.move_to_lossy_backlog(slot).is_some(),
                    "it is no slow consumer"
                );
            }
        }

        /// Finishes the batch in flight, or takes the next one.
        fn read(&mut self) {
            match self.in_flight.take() {
                Some(batch) => {
                    batch.slices(0).for_each(|slice| self.got.extend(slice));
                    self.outboxes.record_sent(SLOT, batch.len());
                    self.outboxes.finish_batch(SLOT, batch);
                }
                None => self.in_flight = self.outboxes.take_batch(SLOT),
            }
        }

        /// Reads everything. Returns the subjects and numbers of the messages, and the `PONG`s.
        fn drain(&mut self) -> (Vec<(usize, usize)>, usize) {
            while self.outboxes.pending(SLOT) > 0 {
                self.read();
            }
            let text = str::from_utf8(&self.got).expect("text");
            let mut lines = text.lines();
            let mut messages = Vec::new();
            let mut pongs = 0;
            while let Some(line) = lines.next() {
                let Some(subject) = line.strip_prefix("MSG s.") else {
                    assert_eq!(line, "PONG");
                    pongs += 1;
                    continue;
                };
                let subject = subject.strip_suffix(" 1 1000").expect("a whole line");
                let number = lines.next().expect("a payload").trim();
                messages.push((
                    subject.parse().expect("a number"),
                    number.parse().expect("a number"),
                ));
            }
            (messages, pongs)
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn expensive_a_message_comes_or_is_counted_and_the_last_ones_come(
            keeps_last: bool,
            steps in prop::collection::vec((0usize..400, 0usize..4), 1..20),
        ) {
            let policy = if keeps_last { SlowPolicy::KeepLast } else { SlowPolicy::DropOldest };
            let mut client = Client::new(policy);
            let mut sent = 0;
            for (messages, reads) in &steps {
                for _ in 0..*messages {
                    client.deliver(sent % 7, sent);
                    sent += 1;
                }
                client.outboxes.write(SLOT, |into| into.extend(b"PONG\r\n"));
                (0..*reads).for_each(|_| client.read());
                prop_assert!(client.outboxes.pending(SLOT) < 2 * LIMIT);
            }
            let (messages, pongs) = client.drain();
            prop_assert_eq!(pongs, steps.len());
            prop_assert_eq!(messages.len() as u64 + client.outboxes.dropped(SLOT), sent as u64);
            prop_assert!(keeps_last || messages.is_sorted_by_key(|(_, number)| *number));
            for subject in 0..sent.min(7) {
                let own: Vec<usize> = messages.iter().filter(|one| one.0 == subject).map(|one| one.1).collect();
                prop_assert!(own.is_sorted());
                prop_assert!(own.last().is_some_and(|last| last + 7 >= sent));
            }
        }
    }

    #[test]
    fn a_closed_client_leaves_no_bytes() {
        let mut client = Client::new(SlowPolicy::DropOldest);
        (0..2000).for_each(|number| client.deliver(0, number));
        assert!(client.outboxes.dropped(SLOT) > 1000);
        client.outboxes.discard(SLOT);
        assert_eq!(client.outboxes.pending(SLOT), 0);
    }
}
