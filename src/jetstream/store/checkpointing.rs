//! When a log writes its checkpoint, and what goes into it. *Control path.*
//!
//! A checkpoint is taken when waves have all changes, and written when these are durable. That
//! happens at a clean stop, and in the background when so much was written that the checkpoint is
//! small beside it. A small log has a head only: to read its segments is as quick as a body.
//!
//! Invariants
//! - A checkpoint never says more than the segments do.
//! - A log with damage has a checkpoint that fits no files. So each start finds the damage again.

use super::checkpoint::Checkpoint;
use super::files::Purpose;
use super::orders::{FileError, FileNumber, Work};
use super::record::{Record, length};
use super::saving::NamesWritten;
use super::segment::Segment;
use super::{Log, SavedState, Sequence};
use bytes::Bytes;
use std::collections::BTreeMap;

/// What a log keeps for its checkpoints.
#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// The states, as the records so far have them.
    pub(super) values: BTreeMap<Box<[u8]>, SavedState>,
    /// States with so many changes that a new value would be shorter.
    overgrown: Vec<Box<[u8]>>,
    /// Taken, and written when so many changes are durable.
    taken: Option<(u64, Bytes, Kind)>,
    /// The changes and the length of all segments at the last one.
    pub(super) last: Option<(u64, u64)>,
    pub(super) last_bytes: u64,
    /// Bytes that were written to segments since.
    pub(super) written_since: u64,
    /// The file has a body that does not fit the segments, and could seem to later.
    pub(super) is_misleading: bool,
    is_void: bool,
    is_out: bool,
    /// The open segment is being cut to its length, so no wave may begin.
    pub(super) is_cutting: bool,
    is_eager: bool,
    /// What the owner has put into the checkpoint from which the log was opened.
    pub(super) memo: Option<Memo>,
}

/// What the owner of a log has derived from the messages before `next`.
#[derive(Debug)]
pub struct Memo {
    pub next: Sequence,
    pub bytes: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// It names no files, and only tells the last known states.
    Void,
    Head,
    Whole,
}

/// Segments that are as long as this together get no body.
pub const SMALL_LOG_BYTES: u64 = 4 << 20;

/// Between two checkpoints in the background, segments get so many bytes at least, and this
/// multiple of the last checkpoint.
const BETWEEN_BYTES_MIN: u64 = 32 << 20;
const BETWEEN_FACTOR: u64 = 16;

/// A checkpoint is taken in one turn. In the background that is worth it only if the messages take
/// this multiple of their index, or if the index is small.
const WORTH_FACTOR: u64 = 64;
const SMALL_INDEX_BYTES: u64 = 8 << 20;

/// The longest file that one order can write and read.
pub(super) const CHECKPOINT_BYTES_MAX: u64 = 1 << 31;

/// After so many changes, a state is written anew if they are longer than its value.
const CHANGES_STEP: usize = 128;

impl Checkpoints {
    /// Follows a record of a state.
    pub(super) fn note_state(&mut self, record: &Record<'_>) {
        match *record {
            Record::PutState { name, value } => {
                let (value, changes) = (value.to_vec(), Vec::new());
                self.values
                    .insert(name.into(), SavedState { value, changes });
            }
            Record::ChangeState { name, change } => {
                let Some(state) = self.values.get_mut(name) else {
                    return;
                };
                state.changes.push(change.to_vec());
                let bytes = || state.changes.iter().map(Vec::len).sum::<usize>();
                let is_long = change.len() > 1024 || state.changes.len() % CHANGES_STEP == 0;
                let is_known = || self.overgrown.last().is_some_and(|last| **last == *name);
                if is_long && bytes() > state.value.len() && !is_known() {
                    self.overgrown.push(name.into());
                }
            }
            Record::RemoveState { name } => drop(self.values.remove(name)),
            _ => {}
        }
    }

    /// Work on files is done. A checkpoint that could not be written costs only time.
    pub(super) fn note_result(&mut self, purpose: &Purpose, error: Option<FileError>) {
        match (purpose, error) {
            (Purpose::Wave(wave), None) => self.written_since += wave.bytes(),
            (Purpose::Wave(_), Some(_)) if self.taken.is_some() => {
                (self.taken, self.last) = (None, None);
            }
            (Purpose::Checkpoint, _) => (self.is_out, self.is_cutting) = (false, false),
            _ => {}
        }
    }
}

impl Log {
    /// Lets even a small log take whole checkpoints, and often. For tests.
    pub fn checkpoint_eagerly(&mut self) {
        if let Some(files) = &mut self.files {
            files.checkpoints.is_eager = true;
        }
    }

    /// A state that its owner should put anew, because the log keeps all its changes in memory.
    pub fn take_overgrown_state(&mut self) -> Option<Box<[u8]>> {
        self.files.as_mut()?.checkpoints.overgrown.pop()
    }

    /// What the owner has given to the checkpoint from which the log was opened.
    pub fn take_memo(&mut self) -> Option<Memo> {
        self.files.as_mut()?.checkpoints.memo.take()
    }

    /// Whether [`Log::take_checkpoint`] is due. To be asked after [`Log::take_orders`].
    #[inline]
    pub fn wants_checkpoint(&self) -> bool {
        self.due_checkpoint().is_some()
    }

    fn due_checkpoint(&self) -> Option<Kind> {
        let files = self.files.as_ref()?;
        let (own, is_stopping) = (&files.checkpoints, files.end_mark.is_wanted);
        let must_void = files.report.is_some() && !own.is_void;
        let between = match own.is_eager {
            true => own.last_bytes,
            false => BETWEEN_BYTES_MIN.max(BETWEEN_FACTOR * own.last_bytes),
        };
        let is_oversized = !own.is_eager && own.last_bytes > SMALL_LOG_BYTES + self.bytes();
        let must_replace = own.is_misleading || is_oversized;
        if !(is_stopping || must_void || must_replace || own.written_since > between) {
            return None;
        }
        if own.is_out || own.taken.is_some() || files.is_deleted {
            return None;
        }
        if files.report.is_some() {
            return must_void.then_some(Kind::Void);
        }
        let index = self.memory().index;
        let is_worth = own.is_eager || index <= SMALL_INDEX_BYTES.max(self.bytes() / WORTH_FACTOR);
        if !(is_stopping || must_replace || is_worth) {
            return None;
        }
        let open = self.segments.back()?;
        let is_written = open.file.as_ref()?.durable > 0 && !open.must_stay_open();
        let is_copied = |segment: &Segment| files.compactor.has(segment.number());
        if !is_written || !self.have_waves_all() || self.segments.iter().any(is_copied) {
            return None;
        }
        let bytes = self.segments_bytes();
        if is_stopping {
            let is_at_rest = files
                .orders
                .purposes()
                .all(|purpose| matches!(purpose, Purpose::MarkEnd | Purpose::Read(..)));
            if !is_at_rest || own.last == Some((self.changes, bytes)) {
                return None;
            }
        }
        let has_body = own.is_eager || bytes > SMALL_LOG_BYTES && (is_stopping || is_worth);
        Some(if has_body { Kind::Whole } else { Kind::Head })
    }

    /// The length of all segments.
    pub(super) fn segments_bytes(&self) -> u64 {
        let ends = self.segments.iter().map(|segment| segment.content.end());
        ends.map(u64::from).sum()
    }

    /// Takes a checkpoint if one is due. `memo` is what the owner has derived from all messages so
    /// far. A later [`Log::take_orders`] writes it.
    pub fn take_checkpoint(&mut self, memo: &[u8]) {
        let (Some(kind), Some(files)) = (self.due_checkpoint(), &self.files) else {
            return;
        };
        let named = self.segments.iter().filter(|_| kind != Kind::Void);
        let named = named.map(|segment| (segment.number(), segment.content.end().into()));
        let head = Checkpoint::new(named.collect(), self.state(), &files.checkpoints.values);
        let stream = files.orders.directory.number;
        let whole = (kind == Kind::Whole)
            .then(|| head.with_body(stream, |out| self.write_body(memo, out)))
            .filter(|bytes| bytes.len() as u64 <= CHECKPOINT_BYTES_MAX);
        let bytes = whole.unwrap_or_else(|| head.to_bytes(stream));
        let (changes, segments_bytes) = (self.changes, self.segments_bytes());
        let Some(files) = &mut self.files else {
            return;
        };
        let own = &mut files.checkpoints;
        // One in the background leaves the reserved space, so the stop needs another.
        own.last = files
            .end_mark
            .is_wanted
            .then_some((changes, segments_bytes));
        own.last_bytes = if kind == Kind::Whole {
            bytes.len() as u64
        } else {
            0
        };
        (own.written_since, own.is_misleading) = (0, false);
        own.taken = Some((changes, bytes.into(), kind));
    }

    /// The form is in `opening/resuming.rs`, which reads it.
    fn write_body(&self, memo: &[u8], out: &mut Vec<u8>) {
        let Some(files) = &self.files else {
            return;
        };
        add_part(out, |out| out.extend_from_slice(memo));
        add_part(out, |out| files.states.save(out));
        add_part(out, |out| {
            if let Some(manifest) = &files.manifests.written {
                out.extend(manifest.file.0.to_le_bytes());
                out.extend(manifest.to_bytes());
            }
        });
        let mut names = NamesWritten::default();
        for (index, segment) in self.segments.iter().enumerate() {
            let file = segment.file.as_ref().expect("the log is in files");
            add_part(out, |out| {
                out.extend(segment.base.to_le_bytes());
                out.extend(file.salt.0.to_le_bytes());
                out.extend(file.other_bytes.to_le_bytes());
                out.extend(file.removed_in.iter().flat_map(|file| file.0.to_le_bytes()));
            });
            add_part(out, |out| self.save_messages(index, &mut names, out));
        }
    }

    /// Orders the checkpoint that was taken, as soon as all in it is durable.
    pub(super) fn write_checkpoint(&mut self) {
        let Some(files) = &mut self.files else {
            return;
        };
        let (own, durable) = (&mut files.checkpoints, files.waves.durable());
        let Some((_, bytes, kind)) = own.taken.take_if(|(changes, ..)| *changes <= durable) else {
            return;
        };
        let mut works = Vec::new();
        if files.end_mark.is_wanted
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
        // A body must not be durable before the segments, and takes the last one's place at once.
        let file = match kind {
            Kind::Whole => FileNumber::CHECKPOINT_DRAFT,
            Kind::Void | Kind::Head => FileNumber::CHECKPOINT,
        };
        let (offset, pieces) = (0, vec![bytes]);
        works.extend([(file, Work::Make), (file, Work::Write { offset, pieces })]);
        if kind == Kind::Whole {
            works.push((FileNumber::CHECKPOINT, Work::Replace { by: file }));
        }
        (own.is_out, own.is_void) = (true, kind == Kind::Void);
        files.orders.add(Purpose::Checkpoint, works);
    }
}

/// Appends what `write` appends, behind its length.
pub(super) fn add_part(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend([0; 4]);
    write(out);
    let bytes = length(out.len() - start - 4);
    out[start..start + 4].copy_from_slice(&bytes.to_le_bytes());
}

/// Takes what [`add_part`] has appended.
pub(super) fn next_part<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (bytes, after) = rest.split_first_chunk()?;
    let (part, after) = after.split_at_checked(u32::from_le_bytes(*bytes) as usize)?;
    *rest = after;
    Some(part)
}
