//! Recovers the contents of the WALs of earlier runs (executions of the server). *Used at startup
//! and by the store commands.*
//!
//! A WAL's newest valid batch says which earlier batches are needed. If one of those is missing,
//! that is damage, and the following batch lists the affected streams. The module `ending` decides
//! what may have come after the newest batch.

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
use ending::Ending;
use members::{Histories, MissingBatches};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use stream_extents::Segments;
use trunkline_log::{FileNumber, StreamDirectory};

/// The number of segment bytes before an extent that its anchor's checksum covers.
pub const ANCHOR_BYTES: u32 = 40;

/// Reads the files of [`crate::DIRECTORY`] one by one, in any order.
#[derive(Debug)]
pub struct Reader {
    marker: u64,
    cipher: Option<Arc<dyn Cipher>>,
    page_cache: u64,
    are_writes_direct: bool,
    /// Keyed by run and id.
    wals: BTreeMap<(u64, u64), Read>,
    old: Vec<(u64, Option<Member>)>,
}

/// The files of one WAL.
#[derive(Debug, Default)]
struct Read {
    files: Vec<File>,
    batches: BTreeMap<u64, ParsedBatch>,
    /// The end block with the highest number.
    end_block: Option<EndBlock>,
    /// The highest number in the head of any invalid batch, or 0.
    begun: u64,
    /// The WAL is known to have had a durable batch.
    is_expected: bool,
    early: EarlyFiles,
}

#[derive(Debug)]
struct File {
    name: FileName,
    is_whole: bool,
    /// The file starts with the magic bytes, as every blank or written file does.
    has_head: bool,
    /// The highest batch number in the file, or 0.
    newest: u64,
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
    /// The members, by stream. Each has [`crate::Receipt::FOUND`]. Remove those whose streams no
    /// longer exist before calling [`Replay::inheritance`].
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
    pub spare: Vec<FileName>,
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
    continued: BTreeSet<u64>,
}

/// The members with which the WAL of shard 0 starts, and whether there are files of earlier runs,
/// which that WAL must remove.
#[derive(Clone, Debug, Default)]
pub struct Inheritance {
    pub(crate) members: Vec<(u64, Member)>,
    pub(crate) has_files: bool,
    pub(crate) has_members: bool,
}

impl Reader {
    /// `applied_run` is the last [`Replay::run`] that was stored, or 0. The extents of earlier runs
    /// are already in their segments.
    pub fn new(marker: u64, cipher: Option<Arc<dyn Cipher>>) -> Reader {
        Reader {
            marker,
            cipher,
            page_cache: 0,
            are_writes_direct: false,
            wals: BTreeMap::new(),
            old: Vec::new(),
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
    pub fn note_direct_writes(&mut self) {
        self.are_writes_direct = true;
    }

    /// Adds the contents of a file. Pass zeros for blocks that cannot be read.
    pub fn add_file(&mut self, name: FileName, bytes: &[u8]) -> Result<(), WrongKey> {
        let read = self.wals.entry((name.run, name.wal)).or_default();
        if name.is_early_log() {
            return read.early.add_log(name, bytes, self.cipher.as_deref());
        }
        if name.is_marks() {
            read.early.add_marks(bytes);
            return Ok(());
        }
        let mut at = 0;
        let mut newest = 0;
        let is_whole = bytes.len() as u64 >= name.bytes();
        let has_head = name.kib == 0 || bytes.starts_with(&BLANK_FILE_HEAD);
        let bytes = if name.kib == 0 { &[] } else { bytes };
        while at < bytes.len() {
            let Some(mut found) = ParsedBatch::at(&bytes[at..], name.wal) else {
                let end_blocks = [read.end_block.take(), EndBlock::at(&bytes[at..], name.wal)];
                read.end_block = end_blocks.into_iter().flatten().max_by_key(|it| it.number);
                read.begun = read
                    .begun
                    .max(number_at(&bytes[at..], name.wal).unwrap_or(0));
                at += BLOCK;
                continue;
            };
            if !found.decrypt(name.wal, self.cipher.as_deref()) {
                return Err(WrongKey);
            }
            at += found.blocks() * BLOCK;
            newest = newest.max(found.head.number);
            read.batches.insert(found.head.number, found);
        }
        read.files.push(File {
            name,
            is_whole,
            has_head,
            newest,
        });
        Ok(())
    }

    /// Declares that this WAL has had a durable batch. If its files contain none, they are damaged.
    pub fn expect(&mut self, run: u64, wal: u64) {
        self.wals.entry((run, wal)).or_default().is_expected = true;
    }

    /// Adds a Raft log in an earlier format, or `None` for a damaged one. It is used unless a WAL
    /// has something newer.
    pub fn add_old(&mut self, stream: u64, member: Option<Member>) {
        self.old.push((stream, member));
    }

    pub fn finish(self) -> Replay {
        let runs = || self.wals.iter().map(|((run, _), read)| (*run, read));
        let supersedes = |read: &Read| read.batches.values().any(|it| it.head.supersedes);
        let superseding = runs().filter(|(_, read)| supersedes(read));
        let first_run = superseding.map(|(run, _)| run).max().unwrap_or(0);
        let last_run = runs().map(|(run, _)| run).fold(self.marker, u64::max);
        let mut replay = Replay {
            run: last_run.saturating_add(1),
            has_files: !(self.wals.is_empty() && self.old.is_empty()),
            ..Replay::default()
        };
        let mut histories = Histories::default();
        if first_run == 0 {
            for (stream, member) in &self.old {
                histories.add_old(*stream, member.as_ref());
            }
        }
        for (&(run, wal), read) in &self.wals {
            if run < first_run {
                replay.spare.extend(read.files.iter().map(|file| file.name));
                continue;
            }
            let mut segments = Segments::default();
            let ending = read.ending(self.page_cache, self.are_writes_direct);
            let damage = read.replay(run, wal, ending, &mut histories, &mut segments);
            // Vacating a file of a damaged or torn WAL could hide that from the next startup.
            if damage.is_empty() && matches!(ending, Ending::Whole) {
                let oldest = read
                    .batches
                    .values()
                    .next_back()
                    .map_or(1, |it| it.head.oldest);
                let spare = read.files.iter().filter(|file| file.newest < oldest);
                replay.spare.extend(spare.map(|file| file.name));
            }
            // The startup that stored the applied run has already handled the earlier runs.
            if run >= self.marker {
                replay.damage.extend(damage);
                replay.suspect.extend(read.early.suspects(self.page_cache));
                segments.finish(&mut replay.extents);
            }
        }
        replay.spare.retain(|name| name.kib > 0);
        let open_ended = histories.finish(&mut replay);
        for (_, read) in runs().filter(|(run, _)| *run >= first_run) {
            read.early.extend(&mut replay.members);
            for stream in read.early.suspects(self.page_cache) {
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

impl Read {
    /// Passes the valid records to `histories` and `extents`, and returns the damage.
    fn replay<'a>(
        &'a self,
        run: u64,
        wal: u64,
        ending: Ending<'_>,
        histories: &mut Histories<'a>,
        segments: &mut Segments<'a>,
    ) -> Vec<Damage> {
        let missing = |before, stamp, is_torn| MissingBatches {
            wal,
            before,
            run_and_stamp: (run, stamp),
            is_torn,
        };
        let hit = |histories: &mut Histories<'a>, before, stamp, keys: Option<&[Key]>| {
            histories.hit(missing(before, stamp, false), keys);
            let streams = keys.map(|keys| keys.iter().map(|key| key.stream).collect::<Vec<_>>());
            let has_streams = streams.as_ref().is_none_or(|streams| !streams.is_empty());
            let continued = BTreeSet::new();
            has_streams.then_some(Damage {
                run,
                wal,
                streams,
                continued,
            })
        };
        let mut damage = Vec::new();
        let Some(newest) = self.batches.values().next_back().map(|found| found.head) else {
            // A file only gets its name once it is complete, so a short file is damage.
            if self.is_expected || self.files.iter().any(|file| !file.is_whole) {
                damage.extend(hit(histories, u64::MAX, u64::MAX, None));
            }
            return damage;
        };
        let mut expected = newest.oldest;
        let mut forgotten_in = BTreeMap::new();
        for (&number, found) in self.batches.range(newest.oldest..) {
            let Some(content) = found.content() else {
                continue;
            };
            if number > expected {
                let keys = (number == expected + 1).then_some(&content.previous[..]);
                damage.extend(hit(histories, number, found.head.stamp, keys));
            }
            expected = number + 1;
            for (stream, record) in content.records {
                match record {
                    Record::Commits { .. } | Record::Forget => {
                        for earlier in &mut damage {
                            earlier.continued.insert(stream);
                        }
                        if matches!(record, Record::Forget) {
                            forgotten_in.insert(stream, number);
                        }
                        segments.add(stream, record);
                    }
                    _ => histories.add(stream, (run, wal, number), record),
                }
            }
        }
        // An early log record is treated as if it were at the start of the following WAL batch.
        for (next, stream, record) in self.early.records() {
            let counts = next >= newest.oldest && forgotten_in.get(&stream) < Some(&next);
            if counts && matches!(record, Record::Commits { .. }) {
                segments.add(stream, record);
            }
        }
        let ending = if expected <= newest.number || self.early.has_damaged_marks {
            Ending::Damaged(None)
        } else {
            ending
        };
        let stamp = |last: Option<&EndBlock>| last.map_or(u64::MAX, |it| it.stamp);
        match ending {
            Ending::Whole => {}
            Ending::Torn(last) => {
                let keys = last.map(|it| &it.keys[..]);
                histories.hit(missing(u64::MAX, stamp(last), true), keys);
            }
            Ending::Damaged(last) => {
                let keys = last.map(|it| &it.keys[..]);
                damage.extend(hit(histories, u64::MAX, stamp(last), keys));
            }
        }
        damage
    }
}

impl Replay {
    /// The argument to [`crate::Wal::new`] for shard 0. It shares the entries' data with `self`.
    pub fn inheritance(&self) -> Inheritance {
        let members = self.members.iter();
        Inheritance {
            members: members.map(|(stream, it)| (*stream, it.clone())).collect(),
            has_files: self.has_files,
            has_members: self.has_members || !self.members.is_empty(),
        }
    }
}

impl Anchor {
    /// Whether `before` equals the bytes that preceded the extent when it was written.
    pub fn follows(self, before: &[u8]) -> bool {
        before.len() == ANCHOR_BYTES as usize && crc32c::crc32c(before) == self.checksum
    }
}

impl Damage {
    /// Whether a stream's last commit batches may be lost. Its log cannot detect that itself,
    /// whereas it does detect a gap before later batches.
    pub fn may_cut(&self, stream: u64) -> bool {
        let is_hit = self.streams.as_ref().is_none_or(|it| it.contains(&stream));
        is_hit && !self.continued.contains(&stream)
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
