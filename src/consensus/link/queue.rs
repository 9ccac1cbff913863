//! Frames that wait for a replica link. *Hot path under load.*
//!
//! Streams take turns, frame by frame. One large frame at a time leaves in parts, and as many
//! bytes of small frames leave between two parts. So a stream with small messages does not wait
//! for the large ones of others, and the other end puts together only one frame of each queue.
//!
//! Invariant: a stream with a line is in exactly one of `small`, `large` and `cut`.

use super::records::Writer;
use super::{Address, PART_BYTES, Sink};
use crate::{Body, Frame};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use trunkline_base::limits::SHARED_TAIL_BYTES;

#[derive(Debug)]
pub(super) struct Queue {
    /// Names the queue in the records of its parts.
    number: u8,
    lines: BTreeMap<Address, VecDeque<Frame>>,
    /// The streams whose next frame is small, and those whose next one is large.
    small: VecDeque<Address>,
    large: VecDeque<Address>,
    cut: Option<PartialFrame>,
    /// Bytes of small frames that may leave before the next part.
    credit: usize,
    bytes: usize,
    pub(super) bytes_max: usize,
}

/// The rest of a large frame.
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

    /// Returns `false` if there is no room.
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

    /// Writes a small frame or a part. Returns about how many bytes that is.
    pub(super) fn send_next(&mut self, writer: &mut Writer<'_, impl Sink>) -> usize {
        let has_large = self.cut.is_some() || !self.large.is_empty();
        if (self.credit > 0 || !has_large)
            && let Some(to) = self.small.pop_front()
        {
            // A longer frame may have taken the place of the one that was listed.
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
            let to = self.large.pop_front().expect("a frame waits");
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
        let frame = frame.expect("a listed stream has a frame");
        self.bytes -= weight(&frame);
        frame
    }

    /// Puts a stream behind the others, or forgets it.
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
            // These have no rule here.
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
        written.expect("appends and pieces cross the network");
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

/// Whether an append makes an earlier one needless. The earlier one has only named a commit index,
/// or its leader has repeated it for a follower that is silent. Or the leader has gone back after a
/// gap, as when a stream changes its link: it then sends all later entries again.
fn supersedes(new: &Frame, old: &Frame) -> bool {
    let (Body::Raft(later), Body::Raft(earlier)) = (&new.body, &old.body) else {
        return false;
    };
    (new.group, new.from, new.to, later.term) == (old.group, old.from, old.to, earlier.term)
        && (later.index < earlier.index
            || later.index == earlier.index && later.entries.len() >= earlier.entries.len())
}
