//! Recovers the contents of the WALs of earlier runs (executions of the server). *Used at startup
//! and by the store commands.*
//!
//! A WAL's newest valid batch says which earlier batches are needed. If one of those is missing,
//! that is damage, and the following batch lists the affected streams. The module `ending` decides
//! what may have come after the newest batch.
//!
//! All streams without a later record are affected if several consecutive batches are damaged, if a
//! file is missing or too short, or if a WAL has a sentinel but no batch. An affected member does
//! not vote, and receives a snapshot, unless later records contain everything that it needs. An
//! affected unreplicated stream reports the messages as lost.

mod early_log;
mod ending;
mod members;
mod records;
mod stream_extents;

use crate::file_name::FileName;
use crate::format::{
    Anchor, BLANK_FILE_HEAD, BatchHeader, EndBlock, ParsedBatch, WrongKey, number_at,
};
use crate::outputs::BLOCK;
use crate::raft_update::{Entry, Member, Suspicion};
use crate::settings::Cipher;
use early_log::EarlyFiles;
use ending::TailStatus;
use members::MemberHistories;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trunkline_log::{FileNumber, StreamDirectory};

/// Reads the files of [`crate::DIRECTORY`] one by one, in any order.
#[derive(Debug, Default)]
pub struct ReplayReader {
    applied_run: u64,
    cipher: Option<Arc<dyn Cipher>>,
    page_cache: u64,
    are_writes_direct: bool,
    wals: BTreeMap<WalKey, WalFiles>,
    legacy_logs: Vec<(u64, Option<Member>)>,
}

/// Identifies a WAL. WALs sort by run, so they are replayed from the oldest run to the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WalKey {
    run: u64,
    id: u64,
}

/// The files of one WAL.
#[derive(Debug, Default)]
struct WalFiles {
    files: Vec<FileInfo>,
    batches: BTreeMap<u64, ParsedBatch>,
    /// The end block with the highest number.
    end_block: Option<EndBlock>,
    /// The highest number in the head of any invalid batch, or 0.
    highest_invalid: u64,
    /// The highest number of a batch whose end block follows that of the previous batch in one
    /// file, or 0. The head of such a batch was never written.
    highest_headless: u64,
    /// The WAL is known to have had a durable batch.
    is_expected: bool,
    /// The last write may have failed, and left any part of its blocks behind.
    has_failed_write: bool,
    early: EarlyFiles,
}

#[derive(Debug)]
struct FileInfo {
    name: FileName,
    is_complete: bool,
    /// The file starts with the magic bytes, as every blank or written file does.
    has_head: bool,
    /// The highest batch number in the file, or 0.
    newest_batch: u64,
}

/// The recovered contents of all WALs.
#[derive(Debug, Default)]
pub struct Replay {
    /// The number of the run that is starting. The caller must make the extents durable in their
    /// segments, then store this number as the applied run, and only then start the WALs.
    pub run: u64,
    /// The members, by stream. Each has [`crate::Receipt::RECOVERED`]. Remove those whose streams
    /// no longer exist before calling [`Replay::recovered_state`].
    pub members: BTreeMap<u64, Member>,
    /// Streams whose members may have lost a vote or an entry. If anything is left of such a
    /// member, it is in `members`, with [holes](Entry::HOLE).
    pub lost: BTreeSet<u64>,
    /// Streams that may have lost commit batches with the page cache. For members, this is recorded
    /// in their states instead.
    pub suspect: BTreeSet<u64>,
    /// Bytes that may be missing from segments. The extents of one segment are in offset order.
    pub extents: Vec<Extent>,
    pub damage: Vec<Damage>,
    /// Files that contain nothing that is needed. To free space, rename one to
    /// [`FileName::vacated`], make the rename durable, and truncate the file to zero bytes. A file
    /// that is simply removed counts as damage.
    pub unneeded_files: Vec<FileName>,
    /// Whether there are files of earlier runs, or Raft logs in an earlier format.
    pub has_files: bool,
    /// Whether those files contain records of any members, including ended or lost ones.
    pub has_members: bool,
}

/// Consecutive commit batches of a segment. The offsets and bytes are those of `FileOpKind::Write`,
/// so they are not encrypted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Extent {
    pub directory: Arc<StreamDirectory>,
    pub file: FileNumber,
    pub offset: u32,
    pub anchor: Anchor,
    pub data: Vec<u8>,
}

/// Data missing from a WAL that no crash can explain. Displays as a sentence for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    pub run: u64,
    pub wal: u64,
    /// The streams that had records there, or `None` if that is unknown.
    pub streams: Option<Vec<u64>>,
    /// The streams that have commit batches or a `Forget` after the damage.
    continued_streams: BTreeSet<u64>,
}

/// The members with which the WAL of shard 0 starts, and whether there are files of earlier runs,
/// which that WAL must remove.
#[derive(Clone, Debug, Default)]
pub struct RecoveredState {
    pub(crate) members: Vec<(u64, Member)>,
    pub(crate) has_files: bool,
    pub(crate) has_members: bool,
}

impl ReplayReader {
    /// `applied_run` is the last [`Replay::run`] that was stored, or 0. The extents of earlier runs
    /// are already in their segments.
    pub fn new(applied_run: u64, cipher: Option<Arc<dyn Cipher>>) -> ReplayReader {
        ReplayReader {
            applied_run,
            cipher,
            ..ReplayReader::default()
        }
    }

    /// Sets the id of the page cache through which the files are read. Without it, all streams that
    /// used an early log are suspect. In either case the caller must fsync the early logs, because
    /// their entries count as durable from now on.
    pub fn set_page_cache(&mut self, page_cache: u64) {
        self.page_cache = page_cache;
    }

    /// Declares that batches bypass the page cache, so that killing the process cannot cut them at
    /// a page boundary.
    pub fn assume_direct_writes(&mut self) {
        self.are_writes_direct = true;
    }

    /// Adds the contents of a file. Pass zeros for blocks that cannot be read.
    pub fn add_file(&mut self, name: FileName, bytes: &[u8]) -> Result<(), WrongKey> {
        let key = WalKey {
            run: name.run,
            id: name.wal_id,
        };
        let wal_files = self.wals.entry(key).or_default();
        let cipher = self.cipher.as_deref();

        if name.is_early_log() {
            wal_files.early.add_log(name, bytes, cipher)
        } else if name.is_marks() {
            wal_files.early.add_marks(bytes);
            Ok(())
        } else {
            wal_files.add_file(name, bytes, cipher)
        }
    }

    /// Declares that this WAL has had a durable batch. If its files contain none, they are damaged.
    pub fn expect_wal(&mut self, run: u64, id: u64) {
        self.wals.entry(WalKey { run, id }).or_default().is_expected = true;
    }

    /// Declares that this WAL's last write may have failed. An incomplete one is then no damage.
    pub fn expect_failed_write(&mut self, run: u64, id: u64) {
        let wal_files = self.wals.entry(WalKey { run, id }).or_default();
        wal_files.has_failed_write = true;
    }

    /// Adds a Raft log in an earlier format, or `None` for a damaged one. It is used unless a WAL
    /// has something newer.
    pub fn add_legacy(&mut self, stream: u64, member: Option<Member>) {
        self.legacy_logs.push((stream, member));
    }

    /// Combines the files that were added.
    pub fn finish(self) -> Replay {
        let last_run = self.wals.keys().next_back().map_or(0, |wal| wal.run);
        let mut replay = Replay {
            run: last_run.max(self.applied_run).saturating_add(1),
            has_files: !(self.wals.is_empty() && self.legacy_logs.is_empty()),
            ..Replay::default()
        };

        // Everything before the newest run that has rewritten all members is obsolete.
        let superseding = self.wals.iter().rfind(|(_, files)| files.supersedes());
        let first_run = superseding.map_or(0, |(wal, _)| wal.run);

        let mut histories = MemberHistories::default();
        if first_run == 0 {
            for (stream, member) in &self.legacy_logs {
                histories.add_legacy(*stream, member.as_ref());
            }
        }
        for (&wal, wal_files) in &self.wals {
            if wal.run < first_run {
                let names = wal_files.files.iter().map(|file| file.name);
                replay.unneeded_files.extend(names);
            } else {
                self.replay_wal(wal, wal_files, &mut histories, &mut replay);
            }
        }
        // A file whose name has a length of 0 is already vacated.
        replay.unneeded_files.retain(|name| name.kib > 0);

        // Rebuild the members, then append the entries that only the early logs have.
        let open_ended = histories.finish(&mut replay);
        for (_, wal_files) in self.wals.iter().filter(|(wal, _)| wal.run >= first_run) {
            wal_files.early.extend_members(&mut replay.members);
            for stream in wal_files.early.suspect_streams(self.page_cache) {
                if let Some(member) = replay.members.get_mut(stream) {
                    member.state.suspicion = Suspicion::Unflushed;
                }
            }
        }

        // A hole at the end of a log says that a vote and any number of entries may be missing.
        for stream in open_ended {
            let member = replay
                .members
                .get_mut(&stream)
                .expect("the member was reconstructed");
            let last = member.entries.last();
            if last.is_none_or(|entry| entry.data != Entry::HOLE) {
                member.entries.push(Entry::hole(member.last().term));
            }
        }
        replay
    }

    /// Adds the member records of one WAL to `histories`, and its other contents to `replay`.
    fn replay_wal<'a>(
        &self,
        wal: WalKey,
        wal_files: &'a WalFiles,
        histories: &mut MemberHistories<'a>,
        replay: &mut Replay,
    ) {
        // A failed write leaves the same gaps as a power cut.
        let page_cache = if wal_files.has_failed_write {
            0
        } else {
            self.page_cache
        };
        let tail_status = wal_files.tail_status(page_cache, self.are_writes_direct);
        let findings = wal_files.read_records(wal, tail_status, histories);

        // Vacating a file of a damaged or torn WAL could hide that from the next startup.
        if findings.damage.is_empty() && matches!(tail_status, TailStatus::Intact) {
            let oldest = wal_files.newest_header().map_or(1, |header| header.oldest);
            for file in &wal_files.files {
                if file.newest_batch < oldest {
                    replay.unneeded_files.push(file.name);
                }
            }
        }

        // The startup that stored the applied run has already handled the earlier runs.
        if wal.run >= self.applied_run {
            let suspects = wal_files.early.suspect_streams(self.page_cache);
            replay.suspect.extend(suspects);
            replay.damage.extend(findings.damage);
            findings.extents.finish(&mut replay.extents);
        }
    }
}

impl WalFiles {
    /// The header of the newest valid batch.
    fn newest_header(&self) -> Option<BatchHeader> {
        self.batches.values().next_back().map(|batch| batch.header)
    }

    /// Whether this WAL replaces the member records of all earlier runs.
    fn supersedes(&self) -> bool {
        self.batches.values().any(|batch| batch.header.supersedes)
    }

    /// Collects the batches and end blocks of one file of the ring.
    fn add_file(
        &mut self,
        name: FileName,
        bytes: &[u8],
        cipher: Option<&dyn Cipher>,
    ) -> Result<(), WrongKey> {
        // A vacated file may still have its old contents, which are ignored.
        let is_vacated = name.kib == 0;
        let mut file = FileInfo {
            name,
            is_complete: bytes.len() as u64 >= name.bytes(),
            has_head: is_vacated || bytes.starts_with(&BLANK_FILE_HEAD),
            newest_batch: 0,
        };

        let mut offset = 0;
        let mut previous_end = None;
        while !is_vacated && offset < bytes.len() {
            let rest = &bytes[offset..];
            if let Some(mut batch) = ParsedBatch::parse(rest, name.wal_id) {
                batch.decrypt(name.wal_id, cipher)?;
                offset += batch.blocks() * BLOCK;
                file.newest_batch = file.newest_batch.max(batch.header.number);
                self.batches.insert(batch.header.number, batch);
                continue;
            }

            // Any other block may be evidence of how the WAL ended.
            if let Some(end_block) = EndBlock::parse(rest, name.wal_id) {
                let number = end_block.number;
                self.add_end_block(end_block, previous_end);
                previous_end = Some(number);
            }
            if let Some(number) = number_at(rest, name.wal_id) {
                self.highest_invalid = self.highest_invalid.max(number);
            }
            offset += BLOCK;
        }

        self.files.push(file);
        Ok(())
    }

    /// `previous_end` is the number of the preceding end block in the same file.
    fn add_end_block(&mut self, end_block: EndBlock, previous_end: Option<u64>) {
        let number = end_block.number;
        if previous_end.is_some_and(|previous| previous + 1 == number) {
            self.highest_headless = self.highest_headless.max(number);
        }

        if (self.end_block.as_ref()).is_none_or(|newest| newest.number <= number) {
            self.end_block = Some(end_block);
        }
    }
}

impl Replay {
    /// The argument to [`crate::Wal::new`] for shard 0. It shares the entries' data with `self`.
    pub fn recovered_state(&self) -> RecoveredState {
        RecoveredState {
            members: self.members.clone().into_iter().collect(),
            has_files: self.has_files,
            has_members: self.has_members || !self.members.is_empty(),
        }
    }
}

impl Damage {
    /// Whether a stream's last commit batches may be lost. Its log cannot detect that itself,
    /// whereas it does detect a gap before later batches.
    pub fn may_have_truncated(&self, stream: u64) -> bool {
        let streams = self.streams.as_ref();
        let is_affected = streams.is_none_or(|streams| streams.contains(&stream));
        is_affected && !self.continued_streams.contains(&stream)
    }
}

impl std::fmt::Display for Damage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let run = self.run;
        let wal = self.wal;
        write!(
            f,
            "the write-ahead log {run}-{wal:016x} is damaged: the last writes of "
        )?;
        match self.streams.as_ref().map(Vec::len) {
            None => write!(f, "any stream may be lost"),
            Some(1) => write!(f, "one stream may be lost"),
            Some(count) => write!(f, "{count} streams may be lost"),
        }
    }
}
