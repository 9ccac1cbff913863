//! The send queue of a replica link, which carries Raft messages (frames) between shards of two
//! servers. *Hot path under load.*
//!
//! Streams are served round-robin, one frame at a time. A large frame is sent in parts, and only
//! one large frame is in progress at a time. After each part, small frames of the same total size
//! may be sent. A stream with small messages therefore does not wait for the large messages of
//! other streams, and the peer reassembles only one frame per queue.
//!
//! Invariant: every stream in `per_stream` is in exactly one of `small`, `large` and `partial`.

use super::records::Writer;
use super::{Address, PART_BYTES, Sink};
use crate::{Body, Frame};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use trunkline_base::limits::SHARED_TAIL_BYTES;

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// Identifies this queue in the records of a large frame.
    id: u8,
    per_stream: BTreeMap<Address, VecDeque<Frame>>,
    /// The streams whose next frame is small, and the streams whose next frame is large.
    small: VecDeque<Address>,
    large: VecDeque<Address>,
    partial: Option<PartialFrame>,
    /// Bytes of small frames that may be sent before the next part.
    credit: usize,
    bytes: usize,
    pub(super) bytes_max: usize,
}

/// The unsent remainder of a large frame.
#[derive(Debug)]
struct PartialFrame {
    to: Address,
    chunks: VecDeque<Bytes>,
    remaining: usize,
}

impl Queue {
    pub(super) fn new(id: u8, bytes_max: usize) -> Queue {
        Queue {
            id,
            bytes_max,
            ..Queue::default()
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.per_stream.is_empty()
    }

    pub(super) fn contains(&self, to: Address) -> bool {
        self.per_stream.contains_key(&to)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.partial.as_ref().map_or(0, |partial| partial.remaining)
    }

    /// Queues a frame, replacing those that it supersedes. Returns `false` if the queue is full.
    pub(super) fn push(&mut self, to: Address, frame: Frame) -> bool {
        if self.bytes + queued_size(&frame) > self.bytes_max {
            return false;
        }

        self.bytes += queued_size(&frame);
        let is_new = !self.contains(to);
        let frames = self.per_stream.entry(to).or_default();
        while frames.back().is_some_and(|last| supersedes(&frame, last))
            && let Some(old) = frames.pop_back()
        {
            self.bytes -= queued_size(&old);
        }

        frames.push_back(frame);
        if is_new {
            self.schedule(to);
        }
        true
    }

    /// Writes one small frame or one part. Returns its approximate size.
    pub(super) fn send_next(&mut self, writer: &mut Writer<'_, impl Sink>) -> usize {
        let has_large = self.partial.is_some() || !self.large.is_empty();
        if (self.credit > 0 || !has_large)
            && let Some(to) = self.small.pop_front()
        {
            // A larger frame may have superseded the one that was scheduled.
            if self.per_stream[&to].front().is_some_and(is_large) {
                self.large.push_back(to);
                return 0;
            }

            let frame = self.pop(to);
            writer.frame(to, &frame);
            self.credit = self.credit.saturating_sub(frame.max_encoded_len());
            self.schedule(to);
            return frame.max_encoded_len();
        }

        // Continue the large frame that is in progress, or begin the next one.
        let mut partial = self.partial.take().unwrap_or_else(|| {
            let to = self
                .large
                .pop_front()
                .expect("the queue is not empty, so a large frame is waiting");
            let partial = PartialFrame::new(to, &self.pop(to));
            writer.begin(self.id, to, partial.remaining);
            partial
        });

        let bytes = partial.remaining.min(PART_BYTES);
        writer.part(self.id, bytes, &mut partial.chunks);
        partial.remaining -= bytes;
        self.credit = bytes;
        match partial.remaining {
            0 => self.schedule(partial.to),
            _ => self.partial = Some(partial),
        }
        bytes
    }

    fn pop(&mut self, to: Address) -> Frame {
        let frame = self.per_stream.get_mut(&to).and_then(VecDeque::pop_front);
        let frame = frame.expect("a scheduled stream has a frame");
        self.bytes -= queued_size(&frame);
        frame
    }

    /// Schedules a stream at the back of the rotation, or removes it if it has no more frames.
    fn schedule(&mut self, to: Address) {
        match self.per_stream[&to].front().map(is_large) {
            Some(true) => self.large.push_back(to),
            Some(false) => self.small.push_back(to),
            None => drop(self.per_stream.remove(&to)),
        }
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            per_stream,
            small,
            large,
            partial: partial_frame,
            bytes,
            // No invariants to check.
            id: _,
            credit: _,
            bytes_max: _,
        } = self;

        let partial = partial_frame.iter().map(|partial| &partial.to);
        let scheduled: Vec<&Address> = small.iter().chain(large).chain(partial).collect();
        for to in per_stream.keys() {
            let turns = scheduled.iter().filter(|address| **address == to).count();
            assert_eq!(turns, 1, "a stream with frames has one turn");
        }

        let frames = per_stream.values().flatten();
        assert_eq!(*bytes, frames.map(queued_size).sum::<usize>());
    }
}

impl PartialFrame {
    fn new(to: Address, frame: &Frame) -> PartialFrame {
        // Large payloads are shared with the frame. Everything between them is copied.
        let mut chunks = VecDeque::new();
        let mut copied = Vec::new();
        let written = frame.write_with(&mut copied, |copied, payload| {
            if payload.len() < SHARED_TAIL_BYTES {
                return copied.extend_from_slice(payload);
            }
            chunks.extend([Bytes::from(std::mem::take(copied)), payload.clone()]);
        });
        written.expect("appends and chunks can always be encoded");
        chunks.push_back(copied.into());

        let remaining = chunks.iter().map(Bytes::len).sum();
        PartialFrame {
            to,
            chunks,
            remaining,
        }
    }
}

/// Whether a frame is sent in parts.
#[inline]
pub(super) fn is_large(frame: &Frame) -> bool {
    frame.max_encoded_len() > PART_BYTES
}

fn queued_size(frame: &Frame) -> usize {
    size_of::<Frame>() + frame.max_encoded_len()
}

/// Whether the append `new` makes the queued append `old` redundant. Either `old` only carried a
/// commit index, or the leader has resent it to an unresponsive follower, or the leader has rewound
/// after a gap (as when a stream switches links) and will resend all later entries.
fn supersedes(new: &Frame, old: &Frame) -> bool {
    let (Body::Raft(later), Body::Raft(earlier)) = (&new.body, &old.body) else {
        return false;
    };
    (new.group, new.from, new.to, later.term) == (old.group, old.from, old.to, earlier.term)
        && (later.index < earlier.index
            || later.index == earlier.index && later.entries.len() >= earlier.entries.len())
}
