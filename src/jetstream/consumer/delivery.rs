//! A batch of messages to send to a consumer's clients. It holds only sequences: the messages are
//! read when they are sent. *Hot path.*

use super::ack_subject::DeliveryNumbers;
use super::displaced::MessageCopy;
use std::ops::Range;
use std::sync::Arc;
use trunkline_log::Sequence;
use trunkline_log::Stored;

/// A client's reply subject. It is reference-counted because many outputs share it.
pub type ReplySubject = Arc<[u8]>;

/// A batch of messages in stream order. Each keeps its own subject, and gets its ack subject as
/// reply subject. Only first deliveries are batched, so a redelivery is always a single message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    pub to: Recipients,
    /// The delivery metadata of the first message, as encoded in its ack subject.
    pub numbers: DeliveryNumbers,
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
    pub removed: Vec<(Sequence, Arc<MessageCopy>)>,
    /// Whether the consumer releases the messages (lets the stream remove them) as soon as they are
    /// sent, because no ack will follow.
    pub releases: bool,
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
    earlier: Vec<Range<Sequence>>,
    last: Range<Sequence>,
}

impl DeliveryNumbers {
    /// Returns the metadata of the message at `index` in a batch. `self` is the metadata of the
    /// batch's first message.
    #[inline]
    #[must_use]
    pub fn in_batch(&self, index: u64, sequence: Sequence, time: u64) -> DeliveryNumbers {
        DeliveryNumbers {
            deliveries: self.deliveries,
            stream_sequence: sequence,
            consumer_sequence: self.consumer_sequence + index,
            time,
            pending: self.pending - index,
        }
    }
}

impl Recipients {
    pub(super) fn only(subject: &ReplySubject) -> Recipients {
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
    pub(super) fn only(sequence: Sequence) -> Sequences {
        Sequences {
            earlier: Vec::new(),
            last: sequence..sequence + 1,
        }
    }

    /// Appends a higher sequence. At most `further` more will follow, which lets one allocation
    /// cover all gaps.
    #[inline]
    pub(super) fn push(&mut self, sequence: Sequence, further: u64) {
        if sequence != self.last.end {
            debug_assert!(sequence > self.last.end, "sequences ascend");
            if self.earlier.is_empty() {
                let gaps = usize::try_from(1 + further).expect("the length of a batch fits in a usize");
                self.earlier.reserve_exact(gaps);
            }
            self.earlier.push(self.last.clone());
            self.last.start = sequence;
        }
        self.last.end = sequence + 1;
    }

    pub(super) fn last(&self) -> Sequence {
        self.last.end - 1
    }

    pub fn contains(&self, sequence: Sequence) -> bool {
        sequence < self.last.end && self.ranges().any(|range| range.contains(&sequence))
    }

    /// Iterates over the contiguous, non-empty ranges in ascending order.
    #[inline]
    pub fn ranges(&self) -> impl Iterator<Item = Range<Sequence>> {
        self.earlier.iter().chain([&self.last]).cloned()
    }
}

/// Supplies the messages of a batch, in ascending order.
pub(super) trait Source<'a> {
    /// Returns the next message, if it can be read immediately. The batch ends unless the caller
    /// then calls `consume`.
    fn offer(&mut self) -> Option<Stored<'a>>;

    fn taken(&mut self, sequence: Sequence);
}

/// What a batch delivered and how far it moved the cursor.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outcome {
    /// The number of messages, previously held back by per-key ordering, at the start of the batch.
    pub(super) late: u64,
    /// The number of messages ahead of the cursor that were delivered or deferred. `last` is the
    /// last of them.
    pub(super) passed: u64,
    pub(super) last: Sequence,
    pub(super) searched_to: Option<Sequence>,
}

#[cfg(test)]
impl Delivery {
    /// Returns the recipient and the numbers of each message. All but the first must be in the log.
    pub(super) fn messages(
        &self,
        log: &trunkline_log::Log,
    ) -> Vec<(ReplySubject, DeliveryNumbers)> {
        let message = |(index, sequence)| {
            let time = match index {
                0 => self.numbers.time,
                _ => log.time_of(sequence).expect("it is stored"),
            };
            let to = ReplySubject::clone(self.to.at(index));
            (to, self.numbers.in_batch(index, sequence, time))
        };
        let sequences = self.sequences.ranges().flatten();
        (0..).zip(sequences).map(message).collect()
    }
}
