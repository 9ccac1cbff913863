//! A *view* yields the messages that a log had at one moment, in order, while the log keeps
//! changing. *Control path.* Without a view, a removal costs one extra comparison.
//!
//! A view reads from the log itself, and *retains* each message that is removed before the view
//! reaches it. For a message in a file it retains only the location, and consecutive messages share
//! one location, called a *run*. A work queue that is drained meanwhile therefore costs almost no
//! memory. A message that is not durable in a file is copied.
//!
//! Invariants:
//!
//! - While a view exists, messages are removed one by one.
//! - A file with a run is not removed, compacted or overwritten. If a compacted copy is already
//!   replacing the file, that copy contains the run's messages.
//! - A view that would retain more than [`RETAINED_BYTES_MAX`] is lost, and reports that. It never
//!   skips a message. Views of selected messages, of which there may be many, share one such limit.

use super::Files;
use super::reading::{lookup, zero_padded};
use super::requests::Purpose;
use crate::format::file_op::{FileNumber, FileOpKind, FileResult};
use crate::format::record::{self, Salt, length};
use crate::messages::Messages;
use crate::messages::segment::{OffsetMap, Segment};
use crate::{Lookup, Sequence};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

/// Identifies a view within one log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ViewId(u64);

/// The next item of a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ViewItem {
    Message(Sequence),
    End,
    /// Too many messages were removed before the view reached them.
    Lost,
}

#[derive(Debug, Default)]
pub(crate) struct Views {
    open: BTreeMap<ViewId, View>,
    /// Number of views ever opened.
    opened_count: u64,
}

#[derive(Debug, Default)]
struct View {
    /// The view has passed all messages before this one.
    next: Sequence,
    last: Sequence,
    /// If set, the view covers only these messages, in ascending order.
    selection: Option<Box<[Sequence]>>,
    /// Copies of the records of retained messages.
    copies: BTreeMap<Sequence, Box<[u8]>>,
    /// The runs of retained messages.
    runs: BTreeMap<RunStart, Run>,
    retained_bytes: usize,
    window: Window,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RunStart {
    file: FileNumber,
    first: Sequence,
}

/// Messages with consecutive sequences in one file.
#[derive(Debug)]
struct Run {
    last: Sequence,
    /// The offset of a record at or before the next message.
    offset: u32,
}

/// The bytes that a view last read for its runs.
#[derive(Debug, Default)]
struct Window {
    file: FileNumber,
    start: u32,
    bytes: Bytes,
    is_read_in_flight: bool,
    /// Whether the next read must wait for `Log::retry`.
    has_failed: bool,
}

/// The result of searching a window for a message's record.
enum WindowSearch {
    /// The record is at the run's offset.
    Found,
    /// This many bytes must be read from the run's offset.
    NeedsRead(u32),
    Damaged,
}

const RETAINED_BYTES_MAX: usize = 64 << 20;
/// Memory overhead per run, and per copied record.
const RETAINED_OVERHEAD_BYTES: usize = 64;
const WINDOW_BYTES: u32 = 64 << 10;

/// A log's views, together with the parts of the log that they read.
#[derive(Debug)]
pub struct LogViews<'a> {
    pub(crate) views: &'a mut Views,
    pub(crate) messages: &'a Messages,
    pub(crate) files: Option<&'a mut Files>,
}

impl<'a> LogViews<'a> {
    /// Opens a view of the current messages. It lasts until `Self::close`.
    pub fn open(&mut self) -> ViewId {
        let state = self.messages.state();
        self.add(View {
            next: state.first,
            last: state.last,
            ..View::default()
        })
    }

    /// Opens a view of the messages in `selection`. The caller knows their sequences, so it does
    /// not need `Self::next`.
    pub fn open_selection(&mut self, mut selection: Vec<Sequence>) -> ViewId {
        assert!(selection.is_sorted(), "a view goes forward");
        selection.retain(|sequence| self.messages.contains(*sequence));
        self.add(View {
            last: selection.last().copied().unwrap_or(0),
            selection: Some(selection.into()),
            ..View::default()
        })
    }

    fn add(&mut self, view: View) -> ViewId {
        self.views.opened_count += 1;
        let id = ViewId(self.views.opened_count);
        self.views.open.insert(id, view);
        id
    }

    pub fn close(&mut self, id: ViewId) {
        self.views.open.remove(&id);
    }

    /// Closes all views of selected messages.
    pub fn close_selections(&mut self) {
        self.views.open.retain(|_, view| view.selection.is_none());
    }

    /// Whether the view was dropped because it retained too much.
    pub fn is_lost(&self, id: ViewId) -> bool {
        !self.views.open.contains_key(&id)
    }

    /// Whether the view retains this message in a file whose reads are failing.
    pub fn is_unreadable(&self, id: ViewId, sequence: Sequence) -> bool {
        let view = self.views.open.get(&id);
        view.is_some_and(|view| view.window.has_failed && !view.copies.contains_key(&sequence))
            && !self.messages.contains(sequence)
    }

    /// The memory that a view retains.
    pub fn retained_bytes(&self, id: ViewId) -> usize {
        let view = self.views.open.get(&id);
        view.map_or(0, |view| view.retained_bytes)
    }

    /// The first message that the view has not passed yet.
    pub fn next(&self, id: ViewId) -> ViewItem {
        let Some(view) = self.views.open.get(&id) else {
            return ViewItem::Lost;
        };

        let first_run = view.runs.keys().next();
        let candidates = [
            self.messages.first_in(view.next, view.last),
            view.copies.keys().next().copied(),
            first_run.map(|start| view.next.max(start.first)),
        ];
        let next = candidates.into_iter().flatten().min();
        next.map_or(ViewItem::End, ViewItem::Message)
    }

    /// Reads the view's next message.
    pub fn get(self, id: ViewId, sequence: Sequence) -> Lookup<'a> {
        if self.messages.contains(sequence) {
            // `true`: count this as a cache hit.
            return lookup(self.messages, self.files, sequence, true);
        }

        let view = self.views.open.get_mut(&id).expect("the view is open");
        if view.copies.contains_key(&sequence) {
            return parse_message(Some(&*view.copies[&sequence]));
        }

        let oldest = view.runs.iter_mut().next();
        let Some((start, run)) = oldest.filter(|(start, _)| start.first <= sequence) else {
            assert!(view.selection.is_some(), "the message is kept");
            return Lookup::NotFound;
        };

        let number = start.file;
        let files = self.files.expect("only files have runs");
        let file = self
            .messages
            .segments
            .by_file(number)
            .and_then(|segment| segment.file.as_ref())
            .expect("a file is not removed while a view has a run in it");
        if files.compactor.is_replacing(number) {
            return Lookup::Reading;
        }

        match view.window.search(number, file.durable, run, sequence) {
            WindowSearch::Found => view.window.message_at(run.offset, file.salt),
            WindowSearch::Damaged => Lookup::Damaged,
            WindowSearch::NeedsRead(_)
                if view.window.is_read_in_flight || view.window.has_failed =>
            {
                Lookup::Reading
            }
            WindowSearch::NeedsRead(needed) => {
                let offset = run.offset;
                let bytes = needed.max(WINDOW_BYTES).min(file.durable - offset);
                view.window.is_read_in_flight = true;
                let purpose = Purpose::ReadForView(id, number, offset..offset + bytes);
                let ops = vec![(number, FileOpKind::Read { offset, bytes })];
                files.requests.add(purpose, ops);
                Lookup::Reading
            }
        }
    }

    /// Advances the view past `sequence`.
    pub fn advance_past(&mut self, id: ViewId, sequence: Sequence) {
        let view = self.views.open.get_mut(&id).expect("the view is open");
        assert!(view.next <= sequence, "a view goes forward");
        view.next = sequence + 1;

        if let Some(copy) = view.copies.remove(&sequence) {
            view.retained_bytes -= RETAINED_OVERHEAD_BYTES + copy.len();
        } else if let Some(run) = view.runs.first_entry()
            && run.get().last == sequence
        {
            run.remove();
            view.retained_bytes -= RETAINED_OVERHEAD_BYTES;
        }
    }
}

fn parse_message(bytes: Option<&[u8]>) -> Lookup<'_> {
    let message = bytes.and_then(record::parse_message);
    message.map_or(Lookup::Damaged, Lookup::Ready)
}

impl Views {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    /// The memory that all views retain.
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        let views = self.open.values();
        views.map(|view| view.retained_bytes as u64).sum()
    }

    /// Lets the views retain a message of `segment` that is about to be removed.
    #[inline(never)]
    pub(crate) fn retain_message(&mut self, segment: &Segment, sequence: Sequence) {
        let mut shared_bytes = 0;
        self.open.retain(|_, view| {
            if view.will_read(sequence) {
                view.retain_message(segment, sequence);
            }

            if view.selection.is_none() {
                return view.retained_bytes <= RETAINED_BYTES_MAX;
            }

            // Views of selected messages share one limit.
            let fits = shared_bytes + view.retained_bytes <= RETAINED_BYTES_MAX;
            if fits {
                shared_bytes += view.retained_bytes;
            }
            fits
        });
    }

    /// For each view, the range of files from its first run to its last.
    fn files(&self) -> impl Iterator<Item = RangeInclusive<FileNumber>> {
        self.open.values().filter_map(|view| {
            let first = view.runs.keys().next()?;
            let last = view.runs.keys().next_back()?;
            Some(first.file..=last.file)
        })
    }

    /// Updates the offsets after `file` was compacted.
    pub(super) fn handle_file_replaced(&mut self, file: FileNumber, copied: &OffsetMap) {
        let start = |first| RunStart { file, first };
        for view in self.open.values_mut() {
            for (_, run) in view.runs.range_mut(start(0)..=start(Sequence::MAX)) {
                // The copy was complete before the message was removed.
                let new_offset = copied.new_offset(run.offset);
                run.offset = new_offset.expect("the compacted copy has the message");
            }
            if view.window.file == file {
                view.window.bytes = Bytes::new();
            }
        }
    }

    pub(super) fn finish_read(
        &mut self,
        id: ViewId,
        file: FileNumber,
        range: Range<u32>,
        result: FileResult,
    ) {
        let Some(View { window, .. }) = self.open.get_mut(&id) else {
            return;
        };
        window.is_read_in_flight = false;
        window.has_failed = result.is_err();
        if let Ok(bytes) = result {
            window.file = file;
            window.start = range.start;
            // Bytes missing from the file count as damaged.
            window.bytes = zero_padded(bytes, range.len());
        }
    }

    pub(crate) fn has_failed_reads(&self) -> bool {
        self.open.values().any(|view| view.window.has_failed)
    }

    pub(crate) fn retry(&mut self) {
        for view in self.open.values_mut() {
            view.window.has_failed = false;
        }
    }
}

impl View {
    /// Whether the view includes this message and has not passed it yet.
    fn will_read(&self, sequence: Sequence) -> bool {
        let selection = self.selection.as_deref();
        (self.next..=self.last).contains(&sequence)
            && selection.is_none_or(|selection| selection.binary_search(&sequence).is_ok())
    }

    fn retain_message(&mut self, segment: &Segment, sequence: Sequence) {
        let Some(entry) = segment.indexed_entry(sequence) else {
            return;
        };
        if entry.is_lost() {
            // An empty copy reads as damaged.
            return self.retain_copy(sequence, &[]);
        }

        // Copy a record that is not durable, because a failed batch moves such records and drops
        // removed ones.
        let offset = entry.offset;
        if offset + length(entry.record_bytes()) > segment.durable() {
            let record = segment.content.get(offset, entry.record_bytes());
            return self.retain_copy(sequence, record.unwrap_or_default());
        }

        let file = segment.number();
        let start = |first| RunStart { file, first };
        match self.runs.range_mut(start(0)..start(sequence)).next_back() {
            Some((_, run)) if run.last + 1 == sequence => run.last = sequence,
            _ => {
                let last = sequence;
                self.runs.insert(start(sequence), Run { last, offset });
                self.retained_bytes += RETAINED_OVERHEAD_BYTES;
            }
        }
    }

    fn retain_copy(&mut self, sequence: Sequence, record: &[u8]) {
        self.retained_bytes += RETAINED_OVERHEAD_BYTES + record.len();
        self.copies.insert(sequence, record.into());
    }
}

impl Window {
    /// Advances `run` to the record of message `sequence`. The file's records end at `end`.
    fn search(
        &self,
        file: FileNumber,
        end: u32,
        run: &mut Run,
        sequence: Sequence,
    ) -> WindowSearch {
        let head_bytes = length(record::HEAD_BYTES);
        loop {
            let remaining = end.saturating_sub(run.offset);
            if remaining < head_bytes {
                return WindowSearch::Damaged;
            }
            if self.file != file {
                return WindowSearch::NeedsRead(head_bytes);
            }

            let rest = self.bytes_from(run.offset);
            let Some(head) = record::peek(rest) else {
                return WindowSearch::NeedsRead(head_bytes);
            };
            if !(head_bytes..=remaining).contains(&head.bytes) || head.sequence > Some(sequence) {
                return WindowSearch::Damaged;
            }
            if head.sequence == Some(sequence) {
                return match record::first(rest) {
                    Some(_) => WindowSearch::Found,
                    None => WindowSearch::NeedsRead(head.bytes),
                };
            }
            run.offset += head.bytes;
        }
    }

    fn message_at(&self, offset: u32, salt: Salt) -> Lookup<'_> {
        parse_message(record::verified(self.bytes_from(offset), salt, offset))
    }

    /// The window's bytes from the file offset `offset` on. Empty if that lies outside the window.
    fn bytes_from(&self, offset: u32) -> &[u8] {
        let start = offset.checked_sub(self.start);
        start
            .and_then(|start| self.bytes.get(start as usize..))
            .unwrap_or_default()
    }
}

/// The files that views need, as of the last time that the log submitted file operations.
#[derive(Debug, Default)]
pub(crate) struct FilesInViews(Vec<RangeInclusive<FileNumber>>);

impl FilesInViews {
    pub(crate) fn update(&mut self, views: &Views) {
        self.0.clear();
        self.0.extend(views.files());
    }

    /// Whether a view may have a run in this file.
    pub(crate) fn contains(&self, file: FileNumber) -> bool {
        self.0.iter().any(|files| files.contains(&file))
    }
}
