//! Adds commit batches to the journal. *Hot path, on the journal's thread.*

use super::extents::{ANCHOR_BYTES, Extents};
use super::file::{HalfWriter, identity};
use super::format::{Anchor, BATCH_HEAD_BYTES, ENTRY_HEAD_BYTES, Entry, HALF_BYTES};
use super::{Journal, JournalFile, held, relative};
use crate::directory::StoreDirectory;
use crate::layers::LogFile;
use bytes::Bytes;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::{MutexGuard, RwLock};
use std::time::Instant;
use trunkline_log::{FileNumber, FileOp, Work};

/// To write a larger commit batch twice costs more than a flush of its own.
const COMMIT_BATCH_BYTES_MAX: usize = 32 << 10;

/// A half with less room is retired.
const ROOM_BYTES_MIN: usize = HALF_BYTES / 8;

/// A commit batch that the journal can take.
#[derive(Debug)]
pub(crate) struct SmallCommitBatch<'a> {
    file: FileNumber,
    allocate: Option<u32>,
    offset: u32,
    pieces: &'a [Bytes],
}

/// Commit batches that become durable together.
#[derive(Debug)]
pub(crate) struct Batch<'a> {
    journal: &'a Journal,
    file: &'a JournalFile,
    writer: MutexGuard<'a, HalfWriter>,
    extents: &'a RwLock<Extents>,
    entries: Vec<u8>,
}

impl<'a> SmallCommitBatch<'a> {
    /// `None` for all other work, and for the first commit batch of a segment.
    pub(crate) fn of(orders: &'a [FileOp]) -> Option<SmallCommitBatch<'a>> {
        let (before, [write, sync]) = orders.split_last_chunk()?;
        let (&Work::Write { offset, ref pieces }, Work::Sync) = (&write.work, &sync.work) else {
            return None;
        };
        let allocate = match (before.len(), before.first().map(|order| &order.work)) {
            (0, _) => None,
            (1, Some(Work::Allocate { bytes })) => Some(*bytes),
            _ => return None,
        };
        let is_small = pieces.iter().map(Bytes::len).sum::<usize>() <= COMMIT_BATCH_BYTES_MAX;
        (write.is_append && is_small && offset >= ANCHOR_BYTES).then_some(SmallCommitBatch {
            file: write.file,
            allocate,
            offset,
            pieces,
        })
    }
}

impl Journal {
    /// Makes the commit batches durable that `fill` adds. `None` if the journal takes no commit
    /// batches. After an error, each needs a flush of its own.
    pub(crate) fn write_batch(&self, fill: impl FnOnce(&mut Batch<'_>)) -> Option<io::Result<()>> {
        let mut state = held(self.state.lock());
        let file = state
            .file
            .clone()
            .filter(|_| state.takes_commit_batches())?;
        if state.used_since.is_none() {
            state.used_since = Some(Instant::now());
            self.changed.notify_all();
        }
        let half = file.half(state.epoch);
        // It is taken before the epoch can end, so maintenance waits for this batch.
        let writer = held(half.writer.lock());
        let epoch = state.epoch;
        drop(state);
        let had_room = writer.room() >= ROOM_BYTES_MIN;
        let mut batch = Batch {
            journal: self,
            file: &file,
            writer,
            extents: &half.extents,
            entries: Vec::new(),
        };
        fill(&mut batch);
        let result = match batch.entries.is_empty() {
            true => Ok(()),
            false => batch.writer.append(&file.file, &batch.entries),
        };
        let is_filled = had_room && batch.writer.room() < ROOM_BYTES_MIN;
        drop(batch);
        if is_filled {
            self.change(|state| state.is_due |= state.epoch == epoch);
        }
        Some(result)
    }
}

impl Batch<'_> {
    /// Writes a commit batch to its segment in the directory `stream`, and adds it. After an error
    /// it needs a flush of its own, and may be written again.
    pub(crate) fn add(
        &mut self,
        store: &StoreDirectory,
        stream: PathBuf,
        commit: &SmallCommitBatch<'_>,
    ) -> io::Result<()> {
        let mut segment = stream;
        segment.push(commit.file.name());
        let (path, mut data) = (
            relative(&self.journal.store, &segment),
            commit.pieces.concat(),
        );
        let bytes = BATCH_HEAD_BYTES + ENTRY_HEAD_BYTES + path.len() + data.len();
        if self.entries.len() + bytes > self.writer.room() {
            return Err(ErrorKind::StorageFull.into());
        }
        let log_file = LogFile::open(store, &segment, true)?;
        log_file.check_open(store)?;
        log_file.encrypt(commit.offset, &mut data);
        let (file, offset) = (log_file.file(), log_file.place_of(commit.offset));
        let mut anchor = None;
        if !held(self.extents.read()).ends_at(path, offset) {
            // A snapshot of the segment's volume must have all that was acknowledged.
            let metadata = file.metadata()?;
            if metadata.dev() != self.file.device {
                return Err(ErrorKind::CrossesDevices.into());
            }
            let mut before = [0; ANCHOR_BYTES as usize];
            file.read_exact_at(&mut before, (offset - ANCHOR_BYTES).into())?;
            anchor = Some(Anchor {
                identity: identity(&metadata),
                checksum: crc32c::crc32c(&before),
            });
        }
        if let Some(bytes) = commit.allocate {
            log_file.allocate(bytes)?;
        }
        file.write_all_at(&data, offset.into())?;
        let entry = Entry {
            path,
            offset,
            anchor,
            data: &data,
        };
        entry.write(&mut self.entries);
        held(self.extents.write()).add(entry);
        Ok(())
    }
}
