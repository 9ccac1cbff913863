//! When a log writes its checkpoint. *Control path.*
//!
//! | when | what |
//! |---|---|
//! | a clean stop | all; of a small log the head, as its segments are as quick to read as a body |
//! | so much was written that a checkpoint is small beside it | all |
//! | a log becomes large, or the configuration of a large one changes | the head at least |
//! | damage is found | a head that fits no files, so that each start finds the damage again |
//!
//! A checkpoint begins when batches have all changes (`draft.rs`). It takes the place of the last
//! one when all that it says is durable.
//!
//! Invariant: a checkpoint never says more than the segments do.

use super::Files;
use super::draft::Draft;
use super::orders::Purpose;
use super::views::Views;
use crate::Sequence;
use crate::format::checkpoint::{Checkpoint, SavedState};
use crate::format::file_op::{FileError, FileNumber, Work};
use crate::format::record::Record;
use crate::messages::Messages;
use crate::messages::segment::Segment;
use crate::report::Report;
use crate::states::{CONFIG_STATE, StateValues};
use bytes::Bytes;
use std::collections::VecDeque;
use trunkline_base::budget::price;

/// What a log keeps for its checkpoints.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    pub(crate) values: StateValues,
    draft: Option<Box<Draft>>,
    /// The file of the draft may exist.
    pub(crate) has_draft_file: bool,
    /// One is due, and waits for the copy of a segment.
    is_waiting: bool,
    /// The changes and the length of all segments at the last one, if a stop can leave it.
    pub(crate) last: Option<(u64, u64)>,
    /// The length of the last one, if it has a body.
    pub(crate) last_bytes: u64,
    /// Bytes that were written to segments since.
    pub(crate) written_since: u64,
    /// See [`Checkpoint::is_large`].
    pub(crate) is_large: bool,
    /// The last one has another configuration, or a body that does not fit the segments and could
    /// seem to later.
    pub(crate) is_outdated: bool,
    is_void: bool,
    out: Option<Out>,
    /// Writes that have failed one after the other.
    failures: u32,
    /// The open segment is being cut to its length, so no batch may begin.
    pub(crate) is_cutting: bool,
    is_eager: bool,
    /// What the owner has put into the checkpoint from which the log was opened.
    pub(crate) memo: Option<Memo>,
}

/// What the owner of a log has derived from the messages before `next`.
#[derive(Debug)]
pub struct Memo {
    pub next: Sequence,
    pub parts: VecDeque<Bytes>,
}

/// How far the owner has written its memo. The log only keeps the last two fields.
#[derive(Clone, Copy, Debug)]
pub struct MemoPlace {
    /// The memo is about the messages before this one.
    pub next: Sequence,
    pub section: u8,
    pub from: Sequence,
}

impl MemoPlace {
    pub fn before(next: Sequence) -> MemoPlace {
        MemoPlace {
            next,
            section: 0,
            from: 0,
        }
    }
}

/// Appends the next part of a memo, and moves the place behind it. No bytes end the memo.
pub type MemoSource<'a> = dyn FnMut(&mut MemoPlace, &mut Vec<u8>) + 'a;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// It names no files, and only tells the last known states.
    Void,
    Head,
    Whole,
}

/// What the orders that are out do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Out {
    Slice,
    LastSlice,
    Removal,
}

/// Segments that are as long as this together get no body.
pub const SMALL_LOG_BYTES: u64 = 4 << 20;

/// Between two checkpoints in the background, segments get so many bytes at least, and this
/// multiple of a checkpoint.
const BETWEEN_BYTES_MIN: u64 = 32 << 20;
const BETWEEN_FACTOR: u64 = 16;

/// The index in memory is about this multiple of a checkpoint.
const INDEX_FACTOR: u64 = 2;

/// One turn adds parts until it has so many bytes.
const SLICE_BYTES: usize = 128 << 10;

/// An outdated checkpoint is replaced again at once after so many failures at most.
const ATTEMPTS: u32 = 3;

impl Checkpoints {
    /// Whether the file has a checkpoint that makes the next opening read all segments.
    pub(crate) fn is_voided(&self) -> bool {
        self.is_void && !self.is_outdated && self.draft.is_none() && self.out.is_none()
    }
    /// Follows a record of a state.
    pub(crate) fn note_state(&mut self, record: &Record<'_>) {
        if let Record::PutState { name, value } = *record
            && self.is_large
            && name == CONFIG_STATE
        {
            let is_same = |state: &SavedState| state.value == value && state.changes.is_empty();
            self.is_outdated |= !self.values.all().get(name).is_some_and(is_same);
        }
        self.values.note(record);
    }

    /// Work on files is done. A checkpoint that could not be written costs only time.
    pub(super) fn note_result(&mut self, purpose: &Purpose, error: Option<FileError>) {
        match (purpose, error) {
            (Purpose::CommitBatch(batch), None) => self.written_since += batch.bytes(),
            (Purpose::CommitBatch(_), Some(_)) => self.give_up(),
            (Purpose::Checkpoint, _) => {
                self.is_cutting = false;
                match (self.out.take().expect("its orders were out"), error) {
                    (Out::LastSlice, None) => {
                        self.has_draft_file &= !self.is_large;
                        self.failures = 0;
                    }
                    (Out::Slice | Out::LastSlice, Some(_)) => {
                        self.draft = None;
                        self.failures += 1;
                        self.is_outdated |= self.failures < ATTEMPTS;
                    }
                    (Out::Slice, None) | (Out::Removal, _) => {}
                }
            }
            _ => {}
        }
    }

    /// Whether the copy of a segment must not begin.
    pub(super) fn is_pending(&self) -> bool {
        self.draft.is_some() || self.is_waiting
    }

    /// Ends the draft. The reason for it may still hold, so another one follows.
    fn give_up(&mut self) {
        self.is_waiting = false;
        if self.draft.take().is_some() {
            self.is_outdated = true;
        }
    }
}

/// A log in files, as a checkpoint reads it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckpointSource<'a> {
    pub(crate) files: &'a Files,
    pub(crate) messages: &'a Messages,
    pub(crate) views: &'a Views,
    /// How many changes the log has had.
    pub(crate) changes: u64,
}

impl CheckpointSource<'_> {
    /// Whether a checkpoint is due or unfinished, and none of its orders is out.
    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        let own = &self.files.checkpoints;
        let has_work = || own.is_pending() || own.has_draft_file || self.due().is_some();
        own.out.is_none() && !self.files.is_deleted && has_work()
    }

    #[inline]
    fn due(&self) -> Option<Kind> {
        let files = self.files;
        let own = &files.checkpoints;
        if files.report.as_deref().is_some_and(Report::is_lasting) {
            return (!own.is_void || own.is_outdated).then_some(Kind::Void);
        }
        if files.end_mark.is_wanted {
            let bytes = self.messages.segments.bytes();
            let is_due = own.is_outdated || own.last != Some((self.changes, bytes));
            return is_due.then_some(if own.is_eager || bytes > SMALL_LOG_BYTES {
                Kind::Whole
            } else {
                Kind::Head
            });
        }
        if own.is_eager {
            let is_due = own.is_outdated || own.written_since > own.last_bytes;
            return is_due.then_some(Kind::Whole);
        }
        let has_become_large = !own.is_large && self.messages.bytes() > SMALL_LOG_BYTES;
        let is_oversized = own.last_bytes > SMALL_LOG_BYTES + self.messages.bytes();
        let must_replace = own.is_outdated || has_become_large || is_oversized;
        if !must_replace && own.written_since <= BETWEEN_BYTES_MIN {
            return None;
        }
        let index = self.messages.index_bytes(files.index.in_files) + self.views.bytes();
        let expected = index / INDEX_FACTOR;
        let between = BETWEEN_BYTES_MIN.max(BETWEEN_FACTOR * own.last_bytes.max(expected));
        // A start reads all of a log that is no longer than that.
        if self.messages.bytes() > between {
            (must_replace || own.written_since > between).then_some(Kind::Whole)
        } else {
            must_replace.then_some(Kind::Head)
        }
    }
}

/// Writes the checkpoints of a log. It does nothing for a log in memory.
#[derive(Debug)]
pub struct Checkpointer<'a> {
    pub(crate) files: Option<&'a mut Files>,
    pub(crate) messages: &'a mut Messages,
    pub(crate) views: &'a Views,
    /// How many changes the log has had.
    pub(crate) changes: u64,
}

impl Checkpointer<'_> {
    /// Lets even a small log take whole checkpoints, often, and in small slices. For tests.
    pub fn write_eagerly(&mut self) {
        if let Some(files) = &mut self.files {
            files.checkpoints.is_eager = true;
        }
    }

    /// What the owner has given to the checkpoint from which the log was opened.
    pub fn take_memo(&mut self) -> Option<Memo> {
        self.files.as_mut()?.checkpoints.memo.take()
    }

    /// The owner has no memo yet, or the disk is full.
    pub fn put_off(&mut self) {
        if let Some(files) = &mut self.files {
            files.checkpoints.give_up();
        }
        self.remove_draft_file();
    }

    /// Does a slice of the checkpoint that is due. The result of its order leads to the next one.
    pub fn write(&mut self, memo: &mut MemoSource<'_>) {
        if self.files.is_none() || !self.source().has_work() {
            return;
        }
        let Some(files) = &mut self.files else {
            return;
        };
        let own = &mut files.checkpoints;
        let is_overtaken = if files.report.as_deref().is_some_and(Report::is_lasting) {
            !own.is_void
        } else {
            files.end_mark.is_wanted && own.last.is_none()
        };
        if is_overtaken {
            own.give_up();
        }
        let slice_bytes = if own.is_eager { 1 } else { SLICE_BYTES };
        let Some(mut draft) = own.draft.take().or_else(|| self.begin_draft()) else {
            return self.remove_draft_file();
        };
        let mut has_more = draft.add_part(self.source(), memo);
        while has_more && draft.file.waiting_bytes() < slice_bytes {
            has_more = draft.add_part(self.source(), memo);
        }
        let is_finished = !has_more && draft.finish(self.source());
        if has_more || is_finished {
            self.messages
                .meter
                .count(draft.file.waiting_bytes() / price::COPIED);
            self.order_slice(&mut draft, is_finished);
        }
        if let Some(files) = self.files.as_mut().filter(|_| !is_finished) {
            // Without an order, a draft with more parts has become too long.
            files.checkpoints.draft =
                (!has_more || files.checkpoints.out.is_some()).then_some(draft);
        }
    }

    /// `None` if no checkpoint is due, or if this is not the moment for it.
    fn begin_draft(&mut self) -> Option<Box<Draft>> {
        let open = self.messages.segments.back()?;
        let is_written = open.file.as_ref()?.durable > 0 && !open.must_stay_open();
        let can_write = is_written && self.files.as_ref()?.writer.fault().is_none();
        let kind = self
            .source()
            .due()
            .filter(|kind| can_write || *kind == Kind::Void);
        let files = self.files.as_mut()?;
        let has_all = files.writer.has_all(self.changes);
        files.checkpoints.is_waiting = can_write && kind.is_some();
        let kind = kind?;
        let is_stopping = files.end_mark.is_wanted;
        let is_copied = |segment: &Segment| files.compactor.has(segment.number());
        let is_at_rest = || {
            let mut purposes = files.orders.purposes();
            purposes.all(|purpose| matches!(purpose, Purpose::MarkEnd | Purpose::Read(..)))
        };
        let can_begin = || {
            has_all
                && !self.messages.segments.iter().any(is_copied)
                && (!is_stopping || is_at_rest())
        };
        if kind != Kind::Void && !can_begin() {
            return None;
        }
        let files = self.files.as_ref()?;
        let bytes = self.messages.segments.bytes();
        let named = self.messages.segments.iter().filter(|_| kind != Kind::Void);
        let named = named.map(|segment| (segment.number(), segment.content.end().into()));
        let mut head = Checkpoint::new(
            named.collect(),
            self.messages.state(),
            files.checkpoints.values.all(),
        );
        head.is_large = kind == Kind::Whole || bytes.max(self.messages.bytes()) > SMALL_LOG_BYTES;
        let mut draft = Draft::of_head(self.changes, &head, files.orders.directory.number);
        if kind == Kind::Whole {
            draft = draft.with_body(self.source());
        }
        let own = &mut self.files.as_mut()?.checkpoints;
        // One in the background leaves the reserved space, so the stop needs another.
        own.last = is_stopping.then_some((self.changes, bytes));
        own.last_bytes = 0;
        own.is_large = head.is_large;
        own.is_void = kind == Kind::Void;
        own.is_outdated = false;
        own.is_waiting = false;
        own.written_since = match kind {
            Kind::Whole => 0,
            Kind::Head | Kind::Void => bytes,
        };
        Some(Box::new(draft))
    }

    /// Orders what the draft has, unless it has become too long.
    fn order_slice(&mut self, draft: &mut Draft, is_last: bool) {
        let Some(files) = &mut self.files else {
            return;
        };
        let own = &mut files.checkpoints;
        if draft.has_body {
            own.last_bytes = draft.file.bytes();
        }
        let Some((offset, bytes)) = draft.file.take() else {
            return;
        };
        let mut works = Vec::new();
        if is_last
            && files.end_mark.is_wanted
            && files.orders.batch().is_none()
            && !files.writer.has_unsynced()
            && let Some(open) = self.messages.segments.back_mut()
            && let Some(file) = open.file.as_mut()
            && file.durable > 0
            && file.allocated > file.durable
        {
            // Without reserved space, any further batch changes the length of the file.
            let bytes = file.durable;
            file.allocated = bytes;
            works.push((file.number, Work::Truncate { bytes }));
            own.is_cutting = true;
        }
        // That of a large log takes the last one's place in one step, and is durable then.
        let file = if own.is_large {
            FileNumber::CHECKPOINT_DRAFT
        } else {
            FileNumber::CHECKPOINT
        };
        works.extend((offset == 0).then_some((file, Work::Make)));
        let pieces = vec![bytes];
        works.push((file, Work::Write { offset, pieces }));
        if is_last && own.is_large {
            works.push((FileNumber::CHECKPOINT, Work::Replace { by: file }));
        }
        own.has_draft_file |= own.is_large;
        own.out = Some(if is_last { Out::LastSlice } else { Out::Slice });
        files.orders.add(Purpose::Checkpoint, works);
    }

    /// Frees the space of a draft that was given up.
    fn remove_draft_file(&mut self) {
        if let Some(files) = &mut self.files
            && files.checkpoints.out.is_none()
            && std::mem::take(&mut files.checkpoints.has_draft_file)
        {
            files.checkpoints.out = Some(Out::Removal);
            let works = vec![(FileNumber::CHECKPOINT_DRAFT, Work::Remove)];
            files.orders.add(Purpose::Checkpoint, works);
        }
    }

    fn source(&self) -> CheckpointSource<'_> {
        CheckpointSource {
            files: self.files.as_deref().expect("the log is in files"),
            messages: self.messages,
            views: self.views,
            changes: self.changes,
        }
    }
}
