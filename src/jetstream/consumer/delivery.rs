//! A batch of messages to send to a consumer's clients. It holds only sequences: the messages are
//! read when they are sent. *Hot path.*

use super::ack_subject::DeliveryMetadata;
use super::displaced::MessageCopy;
use std::ops::Range;
use std::sync::Arc;
use trunkline_log::{Sequence, Stored};

/// A client's reply subject. It is reference-counted because many outputs share it.
pub type ReplySubject = Arc<[u8]>;

/// A batch of messages in stream order. Each keeps its own subject, and gets its ack subject as
/// reply subject. Only first deliveries are batched, so a redelivery is always a single message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    pub recipients: Recipients,
    /// The delivery metadata of the first message, as encoded in its ack subject.
    pub numbers: DeliveryMetadata,
    pub sequences: Sequences,
    /// Send only the headers, with the payload size as an extra header.
    pub headers_only: bool,
    /// Whether the receiving client's server must report when that client disconnects.
    pub is_tracked: bool,
    /// The pin ID that the client must include in its next request.
    pub pin: Option<Arc<str>>,
    /// A copy of the batch's only message, if it is no longer in the log.
    pub copy: Option<Arc<MessageCopy>>,
    /// Copies of the batch's messages that the stream removed before they could be sent.
    pub removed_copies: Vec<(Sequence, Arc<MessageCopy>)>,
    /// Whether the consumer releases the messages (lets the stream remove them) as soon as they are
    /// sent, because no ack will follow.
    pub releases_on_send: bool,
}

/// The subjects that receive the messages of a batch, round-robin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recipients {
    pub(super) first: ReplySubject,
    pub(super) others: Box<[ReplySubject]>,
}

/// A non-empty list of ascending sequences. It does not allocate unless there is a gap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sequences {
    earlier_ranges: Vec<Range<Sequence>>,
    last_range: Range<Sequence>,
}

impl DeliveryMetadata {
    /// Returns the metadata of the message at `index` in a batch. `self` is the metadata of the
    /// batch's first message.
    #[inline]
    #[must_use]
    pub fn in_batch(&self, index: u64, sequence: Sequence, time: u64) -> DeliveryMetadata {
        DeliveryMetadata {
            deliveries: self.deliveries,
            stream_sequence: sequence,
            consumer_sequence: self.consumer_sequence + index,
            time,
            pending: self.pending - index,
        }
    }
}

impl Recipients {
    pub(super) fn single(subject: &ReplySubject) -> Recipients {
        Recipients {
            first: ReplySubject::clone(subject),
            others: Box::default(),
        }
    }

    /// Returns the subject that receives the message at `index`.
    #[inline]
    pub fn at(&self, index: u64) -> &ReplySubject {
        if self.others.is_empty() {
            return &self.first;
        }
        let index = usize::try_from(index).expect("the length of a batch fits in a usize");
        let other = (index % (1 + self.others.len())).checked_sub(1);
        other.map_or(&self.first, |other| &self.others[other])
    }

    pub fn iter(&self) -> impl Iterator<Item = &ReplySubject> {
        std::iter::once(&self.first).chain(&self.others)
    }
}

impl Sequences {
    #[inline]
    pub(super) fn single(sequence: Sequence) -> Sequences {
        Sequences {
            earlier_ranges: Vec::new(),
            last_range: sequence..sequence + 1,
        }
    }

    /// Appends a higher sequence. At most `max_remaining` more will follow, which lets one
    /// allocation cover all gaps.
    #[inline]
    pub(super) fn push(&mut self, sequence: Sequence, max_remaining: u64) {
        if sequence != self.last_range.end {
            debug_assert!(sequence > self.last_range.end, "sequences ascend");
            if self.earlier_ranges.is_empty() {
                let gaps = usize::try_from(1 + max_remaining)
                    .expect("the length of a batch fits in a usize");
                self.earlier_ranges.reserve_exact(gaps);
            }
            self.earlier_ranges.push(self.last_range.clone());
            self.last_range.start = sequence;
        }
        self.last_range.end = sequence + 1;
    }

    pub(super) fn last(&self) -> Sequence {
        self.last_range.end - 1
    }

    pub fn contains(&self, sequence: Sequence) -> bool {
        sequence < self.last_range.end && self.ranges().any(|range| range.contains(&sequence))
    }

    /// Iterates over the contiguous, non-empty ranges in ascending order.
    #[inline]
    pub fn ranges(&self) -> impl Iterator<Item = Range<Sequence>> {
        self.earlier_ranges
            .iter()
            .chain([&self.last_range])
            .cloned()
    }
}

/// Supplies the messages of a batch, in ascending order.
pub(super) trait MessageSource<'a> {
    /// Returns the next message, if it can be read immediately. The batch ends unless the caller
    /// then calls `consume`.
    fn peek(&mut self) -> Option<Stored<'a>>;

    fn consume(&mut self, sequence: Sequence);
}

/// What a batch delivered and how far it moved the cursor.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BatchOutcome {
    /// The number of messages, previously held back by per-key ordering, at the start of the batch.
    pub(super) deferred_count: u64,
    /// The number of messages ahead of the cursor that were delivered or deferred. `last` is the
    /// last of them.
    pub(super) advanced_count: u64,
    pub(super) last: Sequence,
    pub(super) searched_to: Option<Sequence>,
}

#[cfg(test)]
impl Delivery {
    /// Returns the recipient and the numbers of each message. All but the first must be in the log.
    pub(super) fn messages(
        &self,
        log: &trunkline_log::Log,
    ) -> Vec<(ReplySubject, DeliveryMetadata)> {
        let message = |(index, sequence)| {
            let time = match index {
                0 => self.numbers.time,
                _ => log.time_of(sequence).expect("it is stored"),
            };
            let to = ReplySubject::clone(self.recipients.at(index));
            (to, self.numbers.in_batch(index, sequence, time))
        };
        let sequences = self.sequences.ranges().flatten();
        (0..).zip(sequences).map(message).collect()
    }
}
