//! Reference-counts the messages in the log, and removes those that are no longer needed. *Hot
//! path.*
//!
//! Invariants
//! - A message is stored once, however many queues hold it, and is removed with its last reference.
//! - A retained message stays while any delivery of it is unacknowledged.

mod expiry;
pub(crate) mod stored_message;

use crate::call_context::Io;
use crate::owned_topics::Partition;
use crate::sessions::SessionKey;
use crate::sessions::table::SessionTable;
use crate::store_protocol::records::{Content, Note, Sent};
use crate::store_protocol::stream_schema::{QUEUED, RETAINED};
use expiry::Expiries;
use hashbrown::HashMap;
use std::collections::{BTreeMap, VecDeque};
use trunkline_base::budget::cost;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::subject::Subject;
use trunkline_jetstream::stream::SliceStatus;
use trunkline_log::{Log, NewMessage, Sequence};

#[derive(Debug)]
pub(crate) struct Messages {
    pub(crate) refs: HashMap<Sequence, MessageRefs, KeyedHasher>,
    /// Retained messages with unacknowledged deliveries, and their counts. They stay even if
    /// replaced.
    pinned: BTreeMap<Sequence, u32>,
    pub(crate) removals: VecDeque<Removal>,
    pub(crate) expiries: Expiries,
    /// Total number of entries in all queues.
    pub(crate) queued: u64,
}

/// The reference count and size of a message that is queued or unacknowledged.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MessageRefs {
    count: u32,
    bytes: u32,
}

#[derive(Debug)]
pub(crate) enum Removal {
    Message(Sequence),
    /// This subject's messages before the given sequence, stopping at the first pinned one.
    Retained(Vec<u8>, Sequence),
    /// A retained message, unless it is pinned or is the latest for a topic that this store owns.
    Replaced(Sequence),
    /// The queue of a session that has ended.
    Queue(VecDeque<Sequence>),
}

impl Messages {
    pub(crate) fn new(log: &Log, seed: u64) -> Messages {
        Messages {
            refs: HashMap::with_hasher(KeyedHasher::with_seed(seed)),
            pinned: BTreeMap::new(),
            removals: VecDeque::new(),
            expiries: Expiries::new(log),
            queued: 0,
        }
    }

    /// Estimates the memory used by the queues.
    pub(crate) fn bytes(&self) -> u64 {
        self.queued * 12 + self.refs.len() as u64 * 32 + self.expiries.bytes()
    }

    /// Adds a reference to a queued message, for a holder other than a queue.
    pub(crate) fn acquire(&mut self, sequence: Sequence) {
        self.refs.entry(sequence).or_default().count += 1;
    }

    /// Keeps a retained message until [`Messages::release_delivered`].
    pub(crate) fn pin(&mut self, sequence: Sequence) {
        *self.pinned.entry(sequence).or_default() += 1;
    }

    pub(crate) fn append(
        &mut self,
        name: &[u8],
        content: Content<'_>,
        expiry: Option<u32>,
        io: &mut Io<'_>,
    ) -> Sequence {
        let message = NewMessage {
            subject: Subject::new(name)
                .expect("a prefix followed by a valid subject is a valid subject"),
            headers: content.headers,
            payload: content.payload,
            time: io.time.wall.max(io.log.last_time()),
        };

        debug_assert!(name.starts_with(QUEUED) || name.starts_with(RETAINED));
        let sequence = io.log.append(&message);
        self.expiries.add(sequence, message.time, expiry);
        sequence
    }

    /// Appends a message to the log, and adds it to the queues of `recipients`.
    #[inline]
    pub(crate) fn append_queued(
        &mut self,
        sessions: &mut SessionTable,
        recipients: &[SessionKey],
        content: Content<'_>,
        expiry: Option<u32>,
        io: &mut Io<'_>,
    ) {
        let bytes_before = io.log.bytes();
        let sequence = self.append(&[QUEUED, content.subject].concat(), content, expiry, io);
        let bytes = io.log.bytes() - bytes_before;
        self.enqueue(sessions, recipients, sequence, bytes);
    }

    /// Adds a message that takes `bytes` in the log to the queues of `recipients`.
    pub(crate) fn enqueue(
        &mut self,
        sessions: &mut SessionTable,
        recipients: &[SessionKey],
        sequence: Sequence,
        bytes: u64,
    ) {
        let refs = self.refs.entry(sequence).or_default();
        refs.count +=
            u32::try_from(recipients.len()).expect("the number of sessions fits in a u32");
        refs.bytes = u32::try_from(bytes).expect("a message's size fits in a u32");
        self.queued += recipients.len() as u64;

        for key in recipients {
            let durable = sessions.durable_mut(*key);
            debug_assert!(durable.queue.back().is_none_or(|last| *last <= sequence));
            durable.queue.push_back(sequence);
            durable.queue_bytes += bytes;
            sessions.wake(*key);
        }
    }

    /// Pops the first message of a queue. The queue's reference passes to the caller.
    pub(crate) fn dequeue(
        &mut self,
        sessions: &mut SessionTable,
        key: SessionKey,
    ) -> Option<Sequence> {
        let durable = sessions[key].durable.as_mut()?;
        let sequence = durable.queue.pop_front()?;
        durable.queue_bytes -= u64::from(self.refs[&sequence].bytes);
        if durable.queue.is_empty() {
            durable.queue = VecDeque::new();
        }

        debug_assert!(
            self.queued > durable.queue.len() as u64,
            "each entry is counted"
        );
        self.queued -= 1;
        sessions.record(key, Note::Passed { next: sequence + 1 });
        Some(sequence)
    }

    /// Drops a reference to a queued message. The last one schedules its removal.
    #[inline]
    pub(crate) fn release(&mut self, sequence: Sequence) {
        let refs = self
            .refs
            .get_mut(&sequence)
            .expect("a referenced message has a reference count");
        debug_assert!(refs.count > 0, "a message goes with its last user");
        refs.count -= 1;
        if refs.count == 0 {
            self.refs.remove(&sequence);
            self.removals.push_back(Removal::Message(sequence));
        }
    }

    /// Releases the queued or retained message that a delivery kept in the log.
    #[inline]
    pub(crate) fn release_delivered(&mut self, sent: &Sent) {
        if sent.needs_message() {
            self.release(sent.sequence);
        } else if sent.pins_message() {
            let count = self.pinned.get_mut(&sent.sequence);
            let count = count.expect("a pinned message has a pin count");
            *count -= 1;
            if *count == 0 {
                self.pinned.remove(&sent.sequence);
                self.removals.push_back(Removal::Replaced(sent.sequence));
            }
        }
    }

    pub(crate) fn release_later(&mut self, queue: VecDeque<Sequence>) {
        if !queue.is_empty() {
            self.removals.push_back(Removal::Queue(queue));
        }
    }

    /// Runs one slice of the pending removals.
    pub(crate) fn remove_slice(&mut self, partition: &Partition, io: &mut Io<'_>) -> SliceStatus {
        let slice_end = io.log.slice_end();
        while let Some(removal) = self.removals.front_mut() {
            if io.log.meter.has_reached(slice_end) {
                return SliceStatus::More;
            }
            io.log.meter.count(cost::TLS_RECORD);

            // A removal stays at the front until it has no message left to remove.
            let to_remove = match removal {
                Removal::Message(sequence) => io.log.contains(*sequence).then_some(*sequence),
                Removal::Retained(name, end) => {
                    let first = io.log.subject(name).map(|(id, _)| io.log.first_of(id));
                    // The subject exists, but its first sequence requires a disk read.
                    if first == Some(None) {
                        return SliceStatus::Reading;
                    }
                    first
                        .flatten()
                        .filter(|first| first < end && !self.pinned.contains_key(first))
                }
                Removal::Replaced(sequence)
                    if io.log.contains(*sequence) && !self.pinned.contains_key(sequence) =>
                {
                    let Some((_, subject, _)) = io.log.sizes(*sequence).next() else {
                        return SliceStatus::Reading;
                    };
                    let sequence = *sequence;
                    let mut name = Vec::new();
                    if sequence < partition.state.since {
                        io.log.subject_name(subject, &mut name);
                    }
                    let state = io.log.subject_state(subject);
                    let is_replaced = state.is_some_and(|state| state.last > sequence);
                    (is_replaced || partition.has_transferred(&name)).then_some(sequence)
                }
                Removal::Replaced(_) => None,
                Removal::Queue(queue) => {
                    if let Some(sequence) = queue.pop_front() {
                        self.release(sequence);
                        continue;
                    }
                    None
                }
            };

            match to_remove {
                Some(sequence) if !io.log.is_indexed(sequence) => return SliceStatus::Reading,
                Some(sequence) => {
                    io.log.remove(sequence, io.time);
                    self.expiries.cancel(sequence);
                }
                None => drop(self.removals.pop_front()),
            }
        }

        // Free the memory that a burst has left behind.
        if self.refs.capacity() > 1024 + 8 * self.refs.len() {
            self.refs.shrink_to_fit();
            self.removals = VecDeque::new();
        }
        SliceStatus::Idle
    }

    pub(crate) fn check_invariants(&self, sessions: &SessionTable) {
        let Self {
            refs,
            pinned,
            removals,
            queued: queued_total,
            // No invariants to check.
            expiries: _,
        } = self;

        let mut ref_counts = BTreeMap::<Sequence, u32>::new();
        let mut pins = BTreeMap::new();
        let mut count = |sequence: &Sequence| *ref_counts.entry(*sequence).or_default() += 1;
        for sent in sessions.iter().flat_map(|(_, session)| session.in_flight()) {
            if sent.needs_message() {
                count(&sent.sequence);
            } else if sent.pins_message() {
                *pins.entry(sent.sequence).or_default() += 1;
            }
        }

        let mut queued = 0;
        for durable in sessions.iter().flat_map(|(_, session)| &session.durable) {
            for sequence in durable.queue.iter().chain(&durable.returned) {
                count(sequence);
            }
            let sizes = durable.queue.iter().map(|seq| u64::from(refs[seq].bytes));
            assert_eq!(durable.queue_bytes, sizes.sum::<u64>());
            queued += durable.queue.len() as u64;
        }

        for removal in removals {
            if let Removal::Queue(queue) = removal {
                queue.iter().for_each(&mut count);
            }
        }

        assert_eq!((*queued_total, pinned), (queued, &pins));
        // A session that recovery could not read holds an extra reference to all older messages.
        if !sessions.has_unreadable {
            let counted = refs.iter().map(|(sequence, refs)| (*sequence, refs.count));
            assert_eq!(
                BTreeMap::from_iter(counted),
                ref_counts,
                "each user of a message is counted"
            );
        }
    }
}
