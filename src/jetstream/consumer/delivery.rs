//! A batch of messages on its way to the clients of a consumer. It names the messages,
//! which are read when they leave. *Hot path.*

use super::ack_subject::DeliveryNumbers;
use super::displaced::MessageCopy;
use std::ops::Range;
use std::sync::Arc;
use trunkline_log::Sequence;
use trunkline_log::Stored;

/// A subject that a client has chosen for answers. Many outputs go to the same one.
pub type ReplySubject = Arc<[u8]>;

/// Messages in stream order. The subject of each is its own, and its reply subject is that of its
/// numbers. Only first deliveries come in delivery batches of more than one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    pub to: Recipients,
    /// Those of the first message.
    pub numbers: DeliveryNumbers,
    pub sequences: Sequences,
    /// Send the headers only, and the size of the payload as one of them.
    pub headers_only: bool,
    /// The worker's server must tell when the connection ends.
    pub is_tracked: bool,
    /// The pin that the client shall name in its next request.
    pub pin: Option<Arc<str>>,
    /// The only message, if it is no longer in the log.
    pub copy: Option<Arc<MessageCopy>>,
    /// Copies of those of its messages that the stream has removed before they could leave.
    pub removed: Vec<(Sequence, Arc<MessageCopy>)>,
    /// No ack follows: the messages are released when they have left.
    pub releases: bool,
}

/// The subjects that get the messages of a delivery batch, each one in turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recipients {
    pub(super) first: ReplySubject,
    pub(super) others: Box<[ReplySubject]>,
}

/// Ascending sequences, at least one. Without a gap they need no allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sequences {
    earlier: Vec<Range<Sequence>>,
    last: Range<Sequence>,
}

impl DeliveryNumbers {
    /// The numbers of the message at `index` in a delivery batch that begins with these.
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

    /// The subject that gets the message at `index`.
    #[inline]
    pub fn at(&self, index: u64) -> &ReplySubject {
        if self.others.is_empty() {
            return &self.first;
        }
        let index = usize::try_from(index).expect("a run is short");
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

    /// Adds a higher sequence. At most `further` ones follow it, so one allocation serves all gaps.
    #[inline]
    pub(super) fn push(&mut self, sequence: Sequence, further: u64) {
        if sequence != self.last.end {
            debug_assert!(sequence > self.last.end, "sequences ascend");
            if self.earlier.is_empty() {
                let gaps = usize::try_from(1 + further).expect("a run is short");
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

    /// The ranges without a gap, ascending. None is empty.
    #[inline]
    pub fn ranges(&self) -> impl Iterator<Item = Range<Sequence>> {
        self.earlier.iter().chain([&self.last]).cloned()
    }
}

/// Where the messages of a batch come from. They ascend.
pub(super) trait Source<'a> {
    /// The next message, if it can be read at once. The batch ends unless it is taken.
    fn offer(&mut self) -> Option<Stored<'a>>;

    fn taken(&mut self, sequence: Sequence);
}

/// What a run has taken and passed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outcome {
    /// So many of its first messages were deferred before.
    pub(super) late: u64,
    /// The messages ahead of the cursor that are delivered or deferred now, and the last of them.
    pub(super) passed: u64,
    pub(super) last: Sequence,
    pub(super) searched_to: Option<Sequence>,
}

#[cfg(test)]
impl Delivery {
    /// The recipient and the numbers of each message. They must be in the log, except the first.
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
