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
mod stream_extents;

use crate::file_name::FileName;
use crate::format::{BLANK_FILE_HEAD, EndBlock, Key, ParsedBatch, Record, number_at};
use crate::outputs::BLOCK;
use crate::raft_update::{Entry, Member, Suspicion};
use crate::settings::Cipher;
use early_log::EarlyFiles;
use ending::TailStatus;
use members::{MemberHistories, MissingBatches};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use stream_extents::ExtentCollector;
use trunkline_log::{FileNumber, StreamDirectory};

/// The number of segment bytes before an extent that its anchor's checksum covers.
pub const ANCHOR_BYTES: u32 = 40;

/// Reads the files of [`crate::DIRECTORY`] one by one, in any order.
#[derive(Debug)]
pub struct ReplayReader {
    applied_run: u64,
    cipher: Option<Arc<dyn Cipher>>,
    page_cache: u64,
    are_writes_direct: bool,
    /// Keyed by run and id.
    wals: BTreeMap<(u64, u64), WalFiles>,
    legacy_logs: Vec<(u64, Option<Member>)>,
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

/// A batch is encrypted, and the cipher is missing or has the wrong key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongKey;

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

/// Distinguishes an extent's segment from a file with which an operator has replaced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Anchor {
    /// The number that was passed to `eligible_sync_result`.
    pub identity: u32,
    /// The CRC-32C of the [`ANCHOR_BYTES`] before the extent, as `FileOpKind::Read` returns them.
    pub checksum: u32,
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
            page_cache: 0,
            are_writes_direct: false,
            wals: BTreeMap::new(),
            legacy_logs: Vec::new(),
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
        let wal_files = self.wals.entry((name.run, name.wal_id)).or_default();
        if name.is_early_log() {
            return wal_files.early.add_log(name, bytes, self.cipher.as_deref());
        }
        if name.is_marks() {
            wal_files.early.add_marks(bytes);
            return Ok(());
        }
        let mut offset = 0;
        let mut newest_batch = 0;
        let mut previous_end = None;
        let is_complete = bytes.len() as u64 >= name.bytes();
        let has_head = name.kib == 0 || bytes.starts_with(&BLANK_FILE_HEAD);
        let bytes = if name.kib == 0 { &[] } else { bytes };
        while offset < bytes.len() {
            let Some(mut batch) = ParsedBatch::parse(&bytes[offset..], name.wal_id) else {
                if let Some(end_block) = EndBlock::parse(&bytes[offset..], name.wal_id) {
                    let number = end_block.number;
                    wal_files.add_end_block(end_block, previous_end);
                    previous_end = Some(number);
                }
                wal_files.highest_invalid = wal_files
                    .highest_invalid
                    .max(number_at(&bytes[offset..], name.wal_id).unwrap_or(0));
                offset += BLOCK;
                continue;
            };
            if !batch.decrypt(name.wal_id, self.cipher.as_deref()) {
                return Err(WrongKey);
            }
            offset += batch.blocks() * BLOCK;
            newest_batch = newest_batch.max(batch.header.number);
            wal_files.batches.insert(batch.header.number, batch);
        }
        wal_files.files.push(FileInfo {
            name,
            is_complete,
            has_head,
            newest_batch,
        });
        Ok(())
    }

    /// Declares that this WAL has had a durable batch. If its files contain none, they are damaged.
    pub fn expect_wal(&mut self, run: u64, wal: u64) {
        self.wals.entry((run, wal)).or_default().is_expected = true;
    }

    /// Declares that this WAL's last write may have failed. An incomplete one is then no damage.
    pub fn expect_failed_write(&mut self, run: u64, wal: u64) {
        self.wals.entry((run, wal)).or_default().has_failed_write = true;
    }

    /// Adds a Raft log in an earlier format, or `None` for a damaged one. It is used unless a WAL
    /// has something newer.
    pub fn add_legacy(&mut self, stream: u64, member: Option<Member>) {
        self.legacy_logs.push((stream, member));
    }

    pub fn finish(self) -> Replay {
        let runs = || {
            self.wals
                .iter()
                .map(|((run, _), wal_files)| (*run, wal_files))
        };
        let supersedes =
            |wal_files: &WalFiles| wal_files.batches.values().any(|it| it.header.supersedes);
        let superseding = runs().filter(|(_, wal_files)| supersedes(wal_files));
        let first_run = superseding.map(|(run, _)| run).max().unwrap_or(0);
        let last_run = runs().map(|(run, _)| run).fold(self.applied_run, u64::max);
        let mut replay = Replay {
            run: last_run.saturating_add(1),
            has_files: !(self.wals.is_empty() && self.legacy_logs.is_empty()),
            ..Replay::default()
        };
        let mut histories = MemberHistories::default();
        if first_run == 0 {
            for (stream, member) in &self.legacy_logs {
                histories.add_legacy(*stream, member.as_ref());
            }
        }
        for (&(run, wal), wal_files) in &self.wals {
            if run < first_run {
                replay
                    .unneeded_files
                    .extend(wal_files.files.iter().map(|file| file.name));
                continue;
            }
            let mut extents = ExtentCollector::default();
            // A failed write leaves the same gaps as a power cut.
            let page_cache = if wal_files.has_failed_write {
                0
            } else {
                self.page_cache
            };
            let tail_status = wal_files.tail_status(page_cache, self.are_writes_direct);
            let damage = wal_files.replay(run, wal, tail_status, &mut histories, &mut extents);
            // Vacating a file of a damaged or torn WAL could hide that from the next startup.
            if damage.is_empty() && matches!(tail_status, TailStatus::Intact) {
                let oldest = wal_files
                    .batches
                    .values()
                    .next_back()
                    .map_or(1, |it| it.header.oldest);
                let unneeded = wal_files
                    .files
                    .iter()
                    .filter(|file| file.newest_batch < oldest);
                replay.unneeded_files.extend(unneeded.map(|file| file.name));
            }
            // The startup that stored the applied run has already handled the earlier runs.
            if run >= self.applied_run {
                replay.damage.extend(damage);
                replay
                    .suspect
                    .extend(wal_files.early.suspect_streams(self.page_cache));
                extents.finish(&mut replay.extents);
            }
        }
        replay.unneeded_files.retain(|name| name.kib > 0);
        let open_ended = histories.finish(&mut replay);
        for (_, wal_files) in runs().filter(|(run, _)| *run >= first_run) {
            wal_files.early.extend_members(&mut replay.members);
            for stream in wal_files.early.suspect_streams(self.page_cache) {
                if let Some(member) = replay.members.get_mut(stream) {
                    member.state.suspicion = Suspicion::Unflushed;
                }
            }
        }
        for stream in open_ended {
            let member = replay
                .members
                .get_mut(&stream)
                .expect("the member was reconstructed");
            if member
                .entries
                .last()
                .is_none_or(|it| it.data != Entry::HOLE)
            {
                member.entries.push(Entry::hole(member.last().1));
            }
        }
        replay
    }
}

impl WalFiles {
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

    /// Passes the valid records to `histories` and `extents`, and returns the damage.
    fn replay<'a>(
        &'a self,
        run: u64,
        wal: u64,
        tail_status: TailStatus<'_>,
        histories: &mut MemberHistories<'a>,
        extents: &mut ExtentCollector<'a>,
    ) -> Vec<Damage> {
        let missing_batches = |next_present, stamp_of, incomplete| MissingBatches {
            wal,
            next_present,
            run_and_stamp: (run, stamp_of),
            incomplete,
        };
        let report_gap =
            |histories: &mut MemberHistories<'a>, next_present, stamp_of, keys: Option<&[Key]>| {
                histories.add_gap(missing_batches(next_present, stamp_of, None), keys);
                let streams =
                    keys.map(|keys| keys.iter().map(|key| key.stream).collect::<Vec<_>>());
                let has_streams = streams.as_ref().is_none_or(|streams| !streams.is_empty());
                let continued_streams = BTreeSet::new();
                has_streams.then_some(Damage {
                    run,
                    wal,
                    streams,
                    continued_streams,
                })
            };
        let mut damage = Vec::new();
        let Some(newest) = self.batches.values().next_back().map(|batch| batch.header) else {
            // A file only gets its name once it is complete, so a short file is damage.
            if self.is_expected || self.files.iter().any(|file| !file.is_complete) {
                damage.extend(report_gap(histories, u64::MAX, u64::MAX, None));
            }
            return damage;
        };
        let mut expected_number = newest.oldest;
        let mut forgotten_in = BTreeMap::new();
        for (&number, batch) in self.batches.range(newest.oldest..) {
            let Some(content) = batch.content() else {
                continue;
            };
            if number > expected_number {
                let keys = (number == expected_number + 1).then_some(&content.previous_keys[..]);
                damage.extend(report_gap(histories, number, batch.header.stamp, keys));
            }
            expected_number = number + 1;
            for (stream, record) in content.records {
                match record {
                    Record::Commits { .. } | Record::Forget => {
                        for earlier in &mut damage {
                            earlier.continued_streams.insert(stream);
                        }
                        if matches!(record, Record::Forget) {
                            forgotten_in.insert(stream, number);
                        }
                        extents.add(stream, record);
                    }
                    _ => histories.add(stream, (run, wal, number), record),
                }
            }
        }
        // An early log record is treated as if it were at the start of the following WAL batch.
        for (next, stream, record) in self.early.records() {
            let is_valid = next >= newest.oldest && forgotten_in.get(&stream) < Some(&next);
            if is_valid && matches!(record, Record::Commits { .. }) {
                extents.add(stream, record);
            }
        }
        let tail_status = if expected_number <= newest.number || self.early.has_damaged_marks {
            TailStatus::Damaged(None)
        } else {
            tail_status
        };
        let stamp_of = |last: Option<&EndBlock>| last.map_or(u64::MAX, |it| it.stamp);
        match tail_status {
            TailStatus::Intact => {}
            TailStatus::Interrupted(last) => {
                let gap = missing_batches(u64::MAX, stamp_of(last), Some(Suspicion::Interrupted));
                histories.add_gap(gap, last.map(|end_block| &end_block.keys[..]));
            }
            TailStatus::Torn(last) => {
                let gap = missing_batches(u64::MAX, last.stamp, Some(Suspicion::Torn));
                histories.add_gap(gap, Some(&last.keys));
            }
            TailStatus::Damaged(last) => {
                let keys = last.map(|it| &it.keys[..]);
                damage.extend(report_gap(histories, u64::MAX, stamp_of(last), keys));
            }
        }
        damage
    }
}

impl Replay {
    /// The argument to [`crate::Wal::new`] for shard 0. It shares the entries' data with `self`.
    pub fn recovered_state(&self) -> RecoveredState {
        let members = self.members.iter();
        RecoveredState {
            members: members.map(|(stream, it)| (*stream, it.clone())).collect(),
            has_files: self.has_files,
            has_members: self.has_members || !self.members.is_empty(),
        }
    }
}

impl Anchor {
    /// Whether `before` equals the bytes that preceded the extent when it was written.
    pub fn matches(self, before: &[u8]) -> bool {
        before.len() == ANCHOR_BYTES as usize && crc32c::crc32c(before) == self.checksum
    }
}

impl Damage {
    /// Whether a stream's last commit batches may be lost. Its log cannot detect that itself,
    /// whereas it does detect a gap before later batches.
    pub fn may_have_truncated(&self, stream: u64) -> bool {
        let is_affected = self.streams.as_ref().is_none_or(|it| it.contains(&stream));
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
