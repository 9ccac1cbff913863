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

#[derive(Debug)]
pub(super) struct Queue {
    /// Identifies this queue in the records of a large frame.
    number: u8,
    lines: BTreeMap<Address, VecDeque<Frame>>,
    /// The streams whose next frame is small, and the streams whose next frame is large.
    small: VecDeque<Address>,
    large: VecDeque<Address>,
    cut: Option<PartialFrame>,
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
    left: usize,
}

impl Queue {
    pub(super) fn new(number: u8, bytes_max: usize) -> Queue {
        Queue {
            number,
            lines: BTreeMap::new(),
            small: VecDeque::new(),
            large: VecDeque::new(),
            cut: None,
            credit: 0,
            bytes: 0,
            bytes_max,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub(super) fn has(&self, to: Address) -> bool {
        self.lines.contains_key(&to)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.cut.as_ref().map_or(0, |cut| cut.left)
    }

    /// Queues a frame, replacing those that it supersedes. Returns `false` if the queue is full.
    pub(super) fn push(&mut self, to: Address, frame: Frame) -> bool {
        if self.bytes + weight(&frame) > self.bytes_max {
            return false;
        }
        self.bytes += weight(&frame);
        let is_new = !self.has(to);
        let line = self.lines.entry(to).or_default();
        while line.back().is_some_and(|last| supersedes(&frame, last))
            && let Some(old) = line.pop_back()
        {
            self.bytes -= weight(&old);
        }
        line.push_back(frame);
        if is_new {
            self.list(to);
        }
        true
    }

    /// Writes one small frame or one part. Returns its approximate size.
    pub(super) fn send_next(&mut self, writer: &mut Writer<'_, impl Sink>) -> usize {
        let has_large = self.cut.is_some() || !self.large.is_empty();
        if (self.credit > 0 || !has_large)
            && let Some(to) = self.small.pop_front()
        {
            // A larger frame may have superseded the one that was scheduled.
            if self.lines[&to].front().is_some_and(is_large) {
                self.large.push_back(to);
                return 0;
            }
            let frame = self.pop(to);
            writer.frame(to, &frame);
            self.credit = self.credit.saturating_sub(frame.size_max());
            self.list(to);
            return frame.size_max();
        }
        let mut cut = self.cut.take().unwrap_or_else(|| {
            let to = self.large.pop_front().expect("the queue is not empty, so a large frame is waiting");
            let cut = PartialFrame::new(to, &self.pop(to));
            writer.begin(self.number, to, cut.left);
            cut
        });
        let bytes = cut.left.min(PART_BYTES);
        writer.part(self.number, bytes, &mut cut.chunks);
        cut.left -= bytes;
        self.credit = bytes;
        match cut.left {
            0 => self.list(cut.to),
            _ => self.cut = Some(cut),
        }
        bytes
    }

    fn pop(&mut self, to: Address) -> Frame {
        let frame = self.lines.get_mut(&to).and_then(VecDeque::pop_front);
        let frame = frame.expect("a scheduled stream has a frame");
        self.bytes -= weight(&frame);
        frame
    }

    /// Schedules a stream at the back of the rotation, or removes it if it has no more frames.
    fn list(&mut self, to: Address) {
        match self.lines[&to].front().map(is_large) {
            Some(true) => self.large.push_back(to),
            Some(false) => self.small.push_back(to),
            None => drop(self.lines.remove(&to)),
        }
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            lines,
            small,
            large,
            cut: own_cut,
            bytes,
            // No invariants to check.
            number: _,
            credit: _,
            bytes_max: _,
        } = self;
        let cut = own_cut.iter().map(|cut| &cut.to);
        let turns: Vec<&Address> = small.iter().chain(large).chain(cut).collect();
        for to in lines.keys() {
            assert_eq!(
                turns.iter().filter(|it| **it == to).count(),
                1,
                "a stream with frames has one turn"
            );
        }
        assert_eq!(*bytes, lines.values().flatten().map(weight).sum::<usize>());
    }
}

impl PartialFrame {
    fn new(to: Address, frame: &Frame) -> PartialFrame {
        let mut chunks = VecDeque::new();
        let mut copied = Vec::new();
        let written = frame.write_around(&mut copied, |copied, payload| {
            if payload.len() < SHARED_TAIL_BYTES {
                return copied.extend_from_slice(payload);
            }
            chunks.extend([Bytes::from(std::mem::take(copied)), payload.clone()]);
        });
        written.expect("appends and chunks can always be encoded");
        chunks.push_back(copied.into());
        let left = chunks.iter().map(Bytes::len).sum();
        PartialFrame { to, chunks, left }
    }
}

fn is_large(frame: &Frame) -> bool {
    frame.size_max() > PART_BYTES
}

fn weight(frame: &Frame) -> usize {
    size_of::<Frame>() + frame.size_max()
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
