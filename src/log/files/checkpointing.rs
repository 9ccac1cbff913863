//! When a log writes its checkpoint. *Control path.*
//!
//! | when | what |
//! |---|---|
//! | a clean stop | all; of a small log the head, as its segments are as quick to read as a body |
//! | so much was written that a checkpoint is small beside it | all |
//! | a log becomes large, or the configuration of a large one changes | the head at least |
//! | damage is found | a head that fits no files, so that each start finds the damage again |
//!
//! A checkpoint begins when waves have all changes (`draft.rs`). It takes the place of the last one
//! when all that it says is durable.
//!
//! Invariant: a checkpoint never says more than the segments do.

use crate::files::Purpose;
use crate::files::draft::Draft;
use crate::format::checkpoint::Checkpoint;
use crate::format::file_op::{FileError, FileNumber, Work};
use crate::format::record::Record;
use crate::messages::segment::Segment;
use crate::{Log, Report, SavedState, Sequence};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use trunkline_base::budget::price;

/// What a log keeps for its checkpoints.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    /// The states, as the records so far have them, and their memory.
    pub(crate) values: BTreeMap<Box<[u8]>, SavedState>,
    values_bytes: usize,
    /// The owner takes no checkpoints, and has the states itself.
    keeps_no_values: bool,
    /// States with so many changes that a new value would be shorter.
    overgrown: Vec<Box<[u8]>>,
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
    /// The open segment is being cut to its length, so no wave may begin.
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

/// The name of the state that is the configuration of the log's owner.
pub const CONFIG_STATE: &[u8] = b".";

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

/// After so many changes, a state is written anew if they are longer than its value.
const CHANGES_STEP: usize = 128;

/// The memory of a value or a change beside its bytes.
const VALUE_EXTRA_BYTES: usize = 40;

fn memory_of(state: &SavedState) -> usize {
    let values = std::iter::once(&state.value).chain(&state.changes);
    values.map(|value| value.len() + VALUE_EXTRA_BYTES).sum()
}

impl Checkpoints {
    /// The states that an opening has found.
    pub(crate) fn set_values(&mut self, values: &BTreeMap<Box<[u8]>, SavedState>) {
        self.values.clone_from(values);
        self.values_bytes = values.values().map(memory_of).sum();
    }

    /// Follows a record of a state.
    pub(crate) fn note_state(&mut self, record: &Record<'_>) {
        if self.keeps_no_values {
            return;
        }
        let replaced = match *record {
            Record::PutState { name, value } => {
                let (value, changes) = (value.to_vec(), Vec::new());
                let state = SavedState { value, changes };
                self.is_outdated |=
                    self.is_large && name == CONFIG_STATE && self.values.get(name) != Some(&state);
                self.values_bytes += memory_of(&state);
                self.values.insert(name.into(), state)
            }
            Record::ChangeState { name, change } => return self.note_change(name, change),
            Record::RemoveState { name } => self.values.remove(name),
            _ => None,
        };
        self.values_bytes -= replaced.as_ref().map_or(0, memory_of);
    }

    fn note_change(&mut self, name: &[u8], change: &[u8]) {
        let Some(state) = self.values.get_mut(name) else {
            return;
        };
        state.changes.push(change.to_vec());
        self.values_bytes += change.len() + VALUE_EXTRA_BYTES;
        let bytes = || state.changes.iter().map(Vec::len).sum::<usize>();
        let is_long = change.len() > 1024 || state.changes.len() % CHANGES_STEP == 0;
        let is_known = || self.overgrown.last().is_some_and(|last| **last == *name);
        if is_long && bytes() > state.value.len() && !is_known() {
            self.overgrown.push(name.into());
        }
    }

    /// Work on files is done. A checkpoint that could not be written costs only time.
    pub(crate) fn note_result(&mut self, purpose: &Purpose, error: Option<FileError>) {
        match (purpose, error) {
            (Purpose::Wave(wave), None) => self.written_since += wave.bytes(),
            (Purpose::Wave(_), Some(_)) => self.give_up(),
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
    pub(crate) fn is_pending(&self) -> bool {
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

impl Log {
    /// Lets even a small log take whole checkpoints, often, and in small slices. For tests.
    pub fn checkpoint_eagerly(&mut self) {
        if let Some(files) = &mut self.files {
            files.checkpoints.is_eager = true;
        }
    }

    /// A state that its owner should put anew, because the log keeps all its changes in memory.
    pub fn take_overgrown_state(&mut self) -> Option<Box<[u8]>> {
        match &mut self.files {
            Some(files) => files.checkpoints.overgrown.pop(),
            None => self.replication.as_mut()?.states.overgrown.pop(),
        }
    }

    /// For an owner that takes no checkpoints: the log keeps no copy of the states.
    pub fn forget_state_values(&mut self) {
        if let Some(files) = &mut self.files {
            files.checkpoints.set_values(&BTreeMap::new());
            files.checkpoints.keeps_no_values = true;
        }
    }

    /// The memory of the states, which the log keeps for checkpoints.
    pub fn states_bytes(&self) -> u64 {
        let files = self.files.as_ref();
        files.map_or(0, |files| files.checkpoints.values_bytes as u64)
    }

    /// What the owner has given to the checkpoint from which the log was opened.
    pub fn take_memo(&mut self) -> Option<Memo> {
        self.files.as_mut()?.checkpoints.memo.take()
    }

    /// Whether the owner must call [`Log::write_checkpoint`] or [`Log::put_off_checkpoint`], and
    /// then take orders again. To be asked after [`Log::take_orders`].
    #[inline]
    pub fn wants_checkpoint(&self) -> bool {
        self.files.as_ref().is_some_and(|files| {
            let own = &files.checkpoints;
            let has_work = || own.is_pending() || own.has_draft_file || self.due().is_some();
            own.out.is_none() && !files.is_deleted && has_work()
        })
    }

    /// The owner has no memo yet, or the disk is full.
    pub fn put_off_checkpoint(&mut self) {
        if let Some(files) = &mut self.files {
            files.checkpoints.give_up();
        }
        self.remove_draft_file();
    }

    /// Does a slice of the checkpoint that is due. The result of its order leads to the next one.
    pub fn write_checkpoint(&mut self, memo: &mut MemoSource<'_>) {
        if !self.wants_checkpoint() {
            return;
        }
        let Some(files) = &mut self.files else {
            return;
        };
        let own = &mut files.checkpoints;
        let is_overtaken = match files.report.as_deref().is_some_and(Report::is_lasting) {
            true => !own.is_void,
            false => files.end_mark.is_wanted && own.last.is_none(),
        };
        if is_overtaken {
            own.give_up();
        }
        let slice_bytes = if own.is_eager { 1 } else { SLICE_BYTES };
        let Some(mut draft) = own.draft.take().or_else(|| self.begin_draft()) else {
            return self.remove_draft_file();
        };
        let mut has_more = draft.add_part(self, memo);
        while has_more && draft.file.waiting_bytes() < slice_bytes {
            has_more = draft.add_part(self, memo);
        }
        let is_finished = !has_more && draft.finish(self);
        if has_more || is_finished {
            self.meter.count(draft.file.waiting_bytes() / price::COPIED);
            self.order_slice(&mut draft, is_finished);
        }
        if let Some(files) = self.files.as_mut().filter(|_| !is_finished) {
            // Without an order, a draft with more parts has become too long.
            files.checkpoints.draft =
                (!has_more || files.checkpoints.out.is_some()).then_some(draft);
        }
    }

    #[inline]
    fn due(&self) -> Option<Kind> {
        let files = self.files.as_ref()?;
        let own = &files.checkpoints;
        if files.report.as_deref().is_some_and(Report::is_lasting) {
            return (!own.is_void || own.is_outdated).then_some(Kind::Void);
        }
        if files.end_mark.is_wanted {
            let bytes = self.segments_bytes();
            let is_due = own.is_outdated || own.last != Some((self.changes, bytes));
            return is_due.then_some(match own.is_eager || bytes > SMALL_LOG_BYTES {
                true => Kind::Whole,
                false => Kind::Head,
            });
        }
        if own.is_eager {
            let is_due = own.is_outdated || own.written_since > own.last_bytes;
            return is_due.then_some(Kind::Whole);
        }
        let has_become_large = !own.is_large && self.bytes() > SMALL_LOG_BYTES;
        let is_oversized = own.last_bytes > SMALL_LOG_BYTES + self.bytes();
        let must_replace = own.is_outdated || has_become_large || is_oversized;
        if !must_replace && own.written_since <= BETWEEN_BYTES_MIN {
            return None;
        }
        let expected = self.memory().index / INDEX_FACTOR;
        let between = BETWEEN_BYTES_MIN.max(BETWEEN_FACTOR * own.last_bytes.max(expected));
        // A start reads all of a log that is no longer than that.
        match self.bytes() > between {
            true => (must_replace || own.written_since > between).then_some(Kind::Whole),
            false => must_replace.then_some(Kind::Head),
        }
    }

    /// The length of all segments.
    pub(crate) fn segments_bytes(&self) -> u64 {
        let ends = self.segments.iter().map(|segment| segment.content.end());
        ends.map(u64::from).sum()
    }

    /// `None` if no checkpoint is due, or if this is not the moment for it.
    fn begin_draft(&mut self) -> Option<Box<Draft>> {
        let open = self.segments.back()?;
        let is_written = open.file.as_ref()?.durable > 0 && !open.must_stay_open();
        let can_write = is_written && self.fault().is_none();
        let kind = self.due().filter(|kind| can_write || *kind == Kind::Void);
        let have_waves_all = self.have_waves_all();
        let files = self.files.as_mut()?;
        files.checkpoints.is_waiting = can_write && kind.is_some();
        let (kind, is_stopping) = (kind?, files.end_mark.is_wanted);
        let is_copied = |segment: &Segment| files.compactor.has(segment.number());
        let is_at_rest = || {
            let mut purposes = files.orders.purposes();
            purposes.all(|purpose| matches!(purpose, Purpose::MarkEnd | Purpose::Read(..)))
        };
        let can_begin = || {
            have_waves_all && !self.segments.iter().any(is_copied) && (!is_stopping || is_at_rest())
        };
        if kind != Kind::Void && !can_begin() {
            return None;
        }
        let (files, bytes) = (self.files.as_ref()?, self.segments_bytes());
        let named = self.segments.iter().filter(|_| kind != Kind::Void);
        let named = named.map(|segment| (segment.number(), segment.content.end().into()));
        let mut head = Checkpoint::new(named.collect(), self.state(), &files.checkpoints.values);
        head.is_large = kind == Kind::Whole || bytes.max(self.bytes()) > SMALL_LOG_BYTES;
        let mut draft = Draft::of_head(self, &head, files.orders.directory.number);
        if kind == Kind::Whole {
            draft = draft.with_body(self);
        }
        let own = &mut self.files.as_mut()?.checkpoints;
        // One in the background leaves the reserved space, so the stop needs another.
        own.last = is_stopping.then_some((self.changes, bytes));
        own.last_bytes = 0;
        (own.is_large, own.is_void) = (head.is_large, kind == Kind::Void);
        (own.is_outdated, own.is_waiting) = (false, false);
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
            && files.orders.wave().is_none()
            && let Some(open) = self.segments.back_mut()
            && let Some(file) = open.file.as_mut()
            && file.durable > 0
            && file.allocated > file.durable
        {
            // Without reserved space, any further wave changes the length of the file.
            let bytes = file.durable;
            file.allocated = bytes;
            works.push((file.number, Work::Truncate { bytes }));
            own.is_cutting = true;
        }
        // That of a large log takes the last one's place in one step, and is durable then.
        let file = match own.is_large {
            true => FileNumber::CHECKPOINT_DRAFT,
            false => FileNumber::CHECKPOINT,
        };
        works.extend((offset == 0).then_some((file, Work::Make)));
        let pieces = vec![bytes];
        works.push((file, Work::Write { offset, pieces }));
        if is_last && own.is_large {
            works.push((FileNumber::CHECKPOINT, Work::Replace { by: file }));
        }
        own.has_draft_file |= own.is_large;
        own.out = Some(match is_last {
            true => Out::LastSlice,
            false => Out::Slice,
        });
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
}
