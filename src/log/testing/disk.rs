//! A simulated disk that guarantees only as much durability as a real one.
//!
//! Depending on the seed, operations complete in any order that their links allow, or fail. A crash
//! keeps, loses or tears each unsynced sector, and unsynced names may vanish or reappear. The
//! simulator of the whole server uses such disks too (`tests/sim/storage`).

use crate::{FileError, FileNumber, FileOp, FileOpKind, FileResult, Ticket, progress_mark};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use trunkline_base::rng::Rng;

const SECTOR: usize = 512;

/// The length of a segment's header, and the offset of the salt in it
/// (docs/internals/store-format.md).
const HEADER_BYTES: usize = 64;
const SALT_OFFSET: usize = 20;

/// A read beyond the end of any file. It replaces an operation that must fail.
const FAILING_OP: FileOpKind = FileOpKind::Read {
    offset: u32::MAX,
    bytes: 0,
};

#[derive(Debug)]
pub struct Disk {
    pub rng: Rng,
    files: BTreeMap<FileNumber, SimFile>,
    /// Index files, keyed by segment.
    pub indexes: BTreeMap<FileNumber, Vec<u8>>,
    pub quarantine: Vec<FileNumber>,
    /// The pending chains of linked operations.
    chains: Vec<VecDeque<FileOp>>,
    /// One in this many operations fails. 0 means never.
    pub failure_one_in: u32,
    /// One in this many fsyncs reports success without doing anything. 0 means never.
    pub fake_sync_one_in: u32,
    /// Whether an fsync is followed by a progress mark, as it is without `sync_interval`.
    pub writes_progress_marks: bool,
    /// The mark for the commit batch whose fsync comes next.
    progress_mark: Option<Vec<u8>>,
}

#[derive(Clone, Debug, Default)]
struct SimFile {
    /// What a read returns.
    content: Vec<u8>,
    durable: Vec<u8>,
    dirty: BTreeSet<usize>,
    exists: bool,
    exists_after_crash: bool,
    /// Set after a rename that is not yet durable: this file's former number, and the file that it
    /// replaced. A crash may undo the rename.
    replaces: Option<(FileNumber, Box<SimFile>)>,
}

impl Disk {
    pub fn new(seed: u64) -> Disk {
        Disk {
            rng: Rng::from_seed(seed),
            files: BTreeMap::new(),
            indexes: BTreeMap::new(),
            quarantine: Vec::new(),
            chains: Vec::new(),
            failure_one_in: 0,
            fake_sync_one_in: 0,
            writes_progress_marks: false,
            progress_mark: None,
        }
    }

    pub fn list(&self) -> Vec<(FileNumber, u64)> {
        let existing = self.files.iter().filter(|(_, file)| file.exists);
        existing
            .map(|(number, file)| (*number, file.content.len() as u64))
            .collect()
    }

    pub fn submit(&mut self, requests: Vec<FileOp>) {
        let mut chain = VecDeque::new();
        for request in requests {
            let is_linked = request.is_linked;
            chain.push_back(request);
            if !is_linked {
                self.chains.push(std::mem::take(&mut chain));
            }
        }
        assert!(chain.is_empty(), "the last order of a chain is not linked");
    }

    /// Whether any operations are pending.
    pub fn is_busy(&self) -> bool {
        !self.chains.is_empty()
    }

    /// Executes the next operation of a random chain.
    pub fn step(&mut self) -> Option<(Ticket, FileResult)> {
        let count = u32::try_from(self.chains.len()).expect("the number of chains fits in a u32");
        if count == 0 {
            return None;
        }
        let index = self.rng.below(count) as usize;
        let request = self.chains[index].pop_front()?;
        let result = if self.is_one_in(self.failure_one_in) {
            Err(self.fail(&request))
        } else {
            self.execute(&request)
        };
        if result.is_err() {
            // The rest of the chain is reported as failed too.
            for request in &mut self.chains[index] {
                request.kind = FAILING_OP;
            }
        } else if self.writes_progress_marks && request.marks_progress {
            self.mark_progress(&request);
        }
        if self.chains[index].is_empty() {
            self.chains.swap_remove(index);
        }
        Some((request.ticket, result))
    }

    /// Handles a successful operation of a commit batch.
    fn mark_progress(&mut self, request: &FileOp) {
        match &request.kind {
            FileOpKind::Write { offset, chunks } if request.is_linked => {
                let stream = request.directory.number;
                self.progress_mark = progress_mark(stream, request.file, *offset, chunks);
            }
            FileOpKind::Sync => {
                let mark = self
                    .progress_mark
                    .take()
                    .expect("a batch has a commit record");
                let file = self.files.entry(FileNumber::END_MARK).or_default();
                file.exists = true;
                file.write(0, &mark);
            }
            _ => {}
        }
    }

    fn is_one_in(&mut self, count: u32) -> bool {
        count > 0 && self.rng.below(count) == 0
    }

    fn fail(&mut self, request: &FileOp) -> FileError {
        let file = self.files.entry(request.file).or_default();
        match &request.kind {
            // Part of the data may have been written.
            FileOpKind::Write { offset, chunks } => {
                let content = chunks.concat();
                let written = self
                    .rng
                    .below(u32::try_from(content.len()).expect("the length fits in a u32") + 1);
                file.write(*offset as usize, &content[..written as usize]);
            }
            // The kernel forgets which pages it failed to write.
            FileOpKind::Sync => {
                let dirty = std::mem::take(&mut file.dirty);
                file.durable.resize(file.content.len(), 0);
                for sector in dirty {
                    if self.rng.below(2) == 0 {
                        file.persist_sector(sector);
                    }
                }
                // The pages may belong to another chain. Linux reports the error to every
                // descriptor that was open, and a chain writes and syncs through one descriptor.
                let is_same_file_sync = |other: &FileOp| {
                    other.file == request.file && matches!(other.kind, FileOpKind::Sync)
                };
                for other in self.chains.iter_mut().flatten() {
                    if is_same_file_sync(other) {
                        other.kind = FAILING_OP;
                    }
                }
            }
            _ => {}
        }
        match self.rng.below(2) {
            0 => FileError::Full,
            _ => FileError::Failed,
        }
    }

    fn execute(&mut self, request: &FileOp) -> FileResult {
        if let Some(bytes) = self.execute_index_op(request) {
            return Ok(bytes.into());
        }
        let is_fake_sync =
            matches!(request.kind, FileOpKind::Sync) && self.is_one_in(self.fake_sync_one_in);
        if matches!(request.kind, FileOpKind::SyncDirectory) {
            for file in self.files.values_mut() {
                file.exists_after_crash = file.exists;
                file.replaces = None;
            }
            self.files.retain(|_, file| file.exists);
            return Ok(Default::default());
        }
        if matches!(
            request.kind,
            FileOpKind::RemoveStream | FileOpKind::QuarantineStream
        ) {
            self.files.clear();
            self.indexes.clear();
            return Ok(Default::default());
        }
        if matches!(request.kind, FileOpKind::List) {
            return Ok(FileNumber::encode_listing(&self.list()));
        }
        if let FileOpKind::Replace { source } = request.kind {
            return self.replace(request.file, source);
        }
        if matches!(request.kind, FileOpKind::Remove) {
            if let Some(file) = self.files.get_mut(&request.file) {
                file.exists = false;
            }
            return Ok(Default::default());
        }
        let file = match request.kind {
            FileOpKind::Create => self.files.entry(request.file).or_default(),
            _ => self.files.get_mut(&request.file).ok_or(FileError::Failed)?,
        };
        match &request.kind {
            FileOpKind::Create => {
                file.truncate(0);
                file.exists = true;
            }
            _ if !file.exists => return Err(FileError::Failed),
            FileOpKind::Allocate { bytes } => {
                let length = file.content.len().max(*bytes as usize);
                file.content.resize(length, 0);
            }
            FileOpKind::Write { offset, chunks } => file.write(*offset as usize, &chunks.concat()),
            FileOpKind::Sync if is_fake_sync => {}
            FileOpKind::Sync => file.sync(),
            FileOpKind::Truncate { bytes } => file.truncate(*bytes as usize),
            FileOpKind::Read { offset, bytes } => {
                let rest = file
                    .content
                    .get(*offset as usize..)
                    .ok_or(FileError::Failed)?;
                let end = rest.len().min(*bytes as usize);
                return Ok(rest[..end].to_vec().into());
            }
            FileOpKind::Remove | FileOpKind::Compress => {}
            FileOpKind::Quarantine => {
                file.exists = false;
                self.quarantine.push(request.file);
            }
            FileOpKind::SyncDirectory
            | FileOpKind::RemoveStream
            | FileOpKind::QuarantineStream
            | FileOpKind::Replace { .. }
            | FileOpKind::List => {}
            FileOpKind::WriteIndex { .. } | FileOpKind::ReadIndex { .. } => {}
        }
        Ok(Default::default())
    }

    /// Executes an index file operation. `None` for any other operation.
    fn execute_index_op(&mut self, request: &FileOp) -> Option<Vec<u8>> {
        match request.kind {
            FileOpKind::WriteIndex { ref bytes } => {
                self.indexes.insert(request.file, bytes.to_vec())
            }
            FileOpKind::Remove | FileOpKind::Quarantine | FileOpKind::Replace { .. } => {
                self.indexes.remove(&request.file);
                return None;
            }
            FileOpKind::ReadIndex { offset, bytes } => {
                let file = self.indexes.get(&request.file).into_iter().flatten();
                return Some(
                    file.skip(offset as usize)
                        .take(bytes as usize)
                        .copied()
                        .collect(),
                );
            }
            _ => return None,
        };
        Some(Vec::new())
    }

    /// Empties or truncates a random index file, flips a bit in it, or replaces its content with
    /// another's.
    pub fn corrupt_index(&mut self) {
        let mut below = |end: usize| {
            self.rng
                .below(u32::try_from(end).expect("the count fits in a u32")) as usize
        };
        if self.indexes.is_empty() {
            return;
        }
        let count = self.indexes.len();
        let other = self.indexes.values().nth(below(count)).cloned();
        let file = self
            .indexes
            .values_mut()
            .nth(below(count))
            .expect("the index is below the number of index files");
        let offset = below(file.len().max(1));
        match below(4) {
            0 => file.clear(),
            1 => file.truncate(offset),
            2 if offset < file.len() => file[offset] ^= 1 << below(8),
            _ => *file = other.unwrap_or_default(),
        }
    }

    /// The bytes of a file, if it exists.
    #[allow(dead_code, reason = "for the simulator of the server")]
    pub fn content(&self, file: FileNumber) -> Option<&[u8]> {
        let file = self.files.get(&file).filter(|file| file.exists)?;
        Some(&file.content)
    }

    /// Writes to a file immediately, and syncs it if `should_sync`. Returns whether the file
    /// exists.
    pub fn write_at(
        &mut self,
        file: FileNumber,
        offset: u32,
        bytes: &[u8],
        should_sync: bool,
    ) -> bool {
        let should_sync = should_sync && !self.is_one_in(self.fake_sync_one_in);
        let Some(file) = self.files.get_mut(&file).filter(|file| file.exists) else {
            return false;
        };
        file.write(offset as usize, bytes);
        if should_sync {
            file.sync();
        }
        true
    }

    /// Durably sets a file's content, or removes the file.
    #[allow(dead_code, reason = "for the simulator of the server")]
    pub fn put(&mut self, file: FileNumber, content: Option<Vec<u8>>) {
        self.files.remove(&file);
        if let Some(content) = content {
            let file_state = SimFile {
                durable: content.clone(),
                content,
                exists: true,
                exists_after_crash: true,
                ..SimFile::default()
            };
            self.files.insert(file, file_state);
        }
    }

    fn replace(&mut self, file: FileNumber, source: FileNumber) -> FileResult {
        let is_fake_sync = self.is_one_in(self.fake_sync_one_in);
        let exists = |file: &&SimFile| file.exists;
        if file.is_segment() && self.files.get(&file).filter(exists).is_none() {
            return Err(FileError::Failed);
        }
        self.files
            .get(&source)
            .filter(exists)
            .ok_or(FileError::Failed)?;
        let mut new = self.files.remove(&source).unwrap_or_default();
        if !is_fake_sync {
            new.sync();
        }
        let old = self.files.remove(&file).unwrap_or_default();
        new.replaces = Some((source, Box::new(old)));
        self.files.insert(file, new);
        Ok(Default::default())
    }

    /// Simulates killing the process. The page cache survives.
    pub fn kill(&mut self) {
        self.chains.clear();
    }

    /// Makes everything written durable, as startup does.
    #[allow(dead_code, reason = "for the simulator of a cluster")]
    pub fn sync_all(&mut self) {
        self.files.retain(|_, file| file.exists);
        for file in self.files.values_mut() {
            file.sync();
            file.exists_after_crash = true;
            file.replaces = None;
        }
    }

    /// Simulates a power cut in which no unsynced sector reached the disk.
    #[allow(dead_code, reason = "for the simulator of a cluster")]
    pub fn lose_all_unsynced(&mut self) {
        self.files.values_mut().for_each(|file| file.dirty.clear());
        self.crash();
    }

    /// Simulates a power cut.
    pub fn crash(&mut self) {
        self.chains.clear();
        self.corrupt_index();
        let replaced = self
            .files
            .iter()
            .filter(|(_, file)| file.replaces.is_some());
        for number in replaced.map(|(number, _)| *number).collect::<Vec<_>>() {
            let is_undone = self.rng.below(2) == 0;
            let Some(file) = self.files.get_mut(&number) else {
                continue;
            };
            if let Some((source, old)) = file.replaces.take().filter(|_| is_undone) {
                let new = std::mem::replace(file, *old);
                self.files.insert(source, new);
            }
        }
        for file in self.files.values_mut() {
            if file.exists != file.exists_after_crash {
                file.exists = self.rng.below(2) == 0;
            }
            // The length is metadata, which may have reached the disk independently.
            if self.rng.below(2) == 0 {
                file.durable.resize(file.content.len(), 0);
            }
            for sector in std::mem::take(&mut file.dirty) {
                match self.rng.below(4) {
                    0 | 1 => {}
                    2 => file.persist_sector(sector),
                    _ => {
                        // Tear the sector: only its first part gets the new content.
                        let old = file.durable.clone();
                        file.persist_sector(sector);
                        let start = sector * SECTOR;
                        let middle = start + self.rng.below(512) as usize;
                        let end = (start + SECTOR).min(old.len()).max(middle);
                        if let Some(rest) = old.get(middle..end) {
                            file.durable[middle..end].copy_from_slice(rest);
                        }
                    }
                }
            }
            file.content.clone_from(&file.durable);
            file.exists_after_crash = file.exists;
        }
        self.files.retain(|_, file| file.exists);
    }

    /// The total length of all files.
    pub fn bytes(&self) -> usize {
        self.files.values().map(|file| file.content.len()).sum()
    }

    /// Whether any file contains `bytes`.
    pub fn contains_bytes(&self, bytes: &[u8]) -> bool {
        let mut files = self.files.values();
        files.any(|file| memchr::memmem::find(&file.content, bytes).is_some())
    }

    /// Flips a bit in a random file. Returns whether it did.
    pub fn flip_random_bit(&mut self) -> bool {
        let files: Vec<FileNumber> = self.files.keys().copied().collect();
        if files.is_empty() {
            return false;
        }
        let index = self
            .rng
            .below(u32::try_from(files.len()).expect("the count fits in a u32"))
            as usize;
        let Some(file) = self.files.get_mut(&files[index]) else {
            return false;
        };
        let length = u32::try_from(file.content.len()).expect("the length fits in a u32");
        if length == 0 {
            return false;
        }
        let offset = self.rng.below(length) as usize;
        file.content[offset] ^= 1 << self.rng.below(8);
        file.durable.clone_from(&file.content);
        true
    }

    /// Flips a bit in written data, as opposed to preallocated space. Returns its location.
    pub fn flip_used_bit(&mut self) -> Option<(FileNumber, usize)> {
        let is_used = |file: &SimFile| file.used_bytes() > 0;
        let used = self.files.iter().filter(|(_, file)| is_used(file));
        let used: Vec<FileNumber> = used.map(|(number, _)| *number).collect();
        let count = u32::try_from(used.len()).expect("the count fits in a u32");
        let number = *used.get(self.rng.below(count.max(1)) as usize)?;
        let file = self.files.get_mut(&number)?;
        let length = u32::try_from(file.used_bytes()).expect("the length fits in a u32");
        let offset = self.rng.below(length) as usize;
        file.content[offset] ^= 1 << self.rng.below(8);
        file.durable.clone_from(&file.content);
        Some((number, offset))
    }

    /// Simulates a misdirected write: the first records of one file land at the same offset of
    /// another. With `fix_checksums`, they get the checksums that they would have there, as if
    /// there were no salt.
    pub fn misdirect(&mut self, fix_checksums: bool) {
        let used = self
            .files
            .iter()
            .filter(|(_, file)| file.used_bytes() > HEADER_BYTES);
        let mut used: Vec<FileNumber> = used.map(|(number, _)| *number).collect();
        if used.len() < 2 {
            return;
        }
        let [from, to] = [(); 2].map(|()| {
            let count = u32::try_from(used.len()).expect("the count fits in a u32");
            used.swap_remove(self.rng.below(count) as usize)
        });
        let end = self.files[&from]
            .used_bytes()
            .min(self.files[&to].used_bytes());
        let mut block = self.files[&from].content[..end.min(2 * SECTOR)].to_vec();
        let file = self.files.get_mut(&to).expect("the file exists");
        if fix_checksums {
            block[SALT_OFFSET..SALT_OFFSET + 4]
                .copy_from_slice(&file.content[SALT_OFFSET..SALT_OFFSET + 4]);
            seal_all(&mut block);
        }
        file.content[HEADER_BYTES..block.len()].copy_from_slice(&block[HEADER_BYTES..]);
        file.durable.clone_from(&file.content);
    }

    /// Overwrites part of a record or file header, and fixes up the checksums. `record` is an index
    /// into the headers and records of all files, modulo their number.
    pub fn forge_record(&mut self, record: usize, offset: usize, bytes: &[u8]) {
        let files = self
            .files
            .iter()
            .filter(|(_, file)| file.used_bytes() > HEADER_BYTES);
        let ranges = files.flat_map(|(number, file)| {
            let ranges = std::iter::once(0..HEADER_BYTES).chain(records(&file.content));
            ranges.map(|range| (*number, range))
        });
        let ranges: Vec<_> = ranges.collect();
        let Some((number, range)) = ranges.get(record % ranges.len().max(1)).cloned() else {
            return;
        };
        let file = self.files.get_mut(&number).expect("the file exists");
        let from = range.start + offset % range.len();
        for (old, new) in file.content[from..range.end].iter_mut().zip(bytes) {
            *old = *new;
        }
        let checksum = crc32c::crc32c(&file.content[..HEADER_BYTES - 4]);
        file.content[HEADER_BYTES - 4..HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
        seal_all(&mut file.content);
        file.durable.clone_from(&file.content);
    }

    /// Flips a bit in the byte at `offset`.
    #[allow(dead_code, reason = "the simulator of the server has no use for it")]
    pub fn flip_bit_at(&mut self, file: FileNumber, offset: usize) {
        if let Some(file) = self.files.get_mut(&file) {
            file.content[offset] ^= 1 << self.rng.below(8);
            file.durable.clone_from(&file.content);
        }
    }

    /// Durably truncates a file to `offset` bytes.
    pub fn truncate(&mut self, file: FileNumber, offset: usize) {
        if let Some(file) = self.files.get_mut(&file) {
            file.content.truncate(offset);
            file.durable.clone_from(&file.content);
        }
    }
}

/// The byte ranges of a segment's complete records.
fn records(segment: &[u8]) -> Vec<Range<usize>> {
    let next_record = |previous: &Range<usize>| {
        let length = u32_at(segment, previous.end)? as usize;
        let record = previous.end..previous.end + length;
        (length >= 8 && record.end <= segment.len()).then_some(record)
    };
    std::iter::successors(next_record(&(0..HEADER_BYTES)), next_record).collect()
}

/// Recomputes the checksums of a segment's records with its salt.
fn seal_all(segment: &mut [u8]) {
    let salt = u32_at(segment, SALT_OFFSET).expect("the segment has a header");
    for range in records(segment) {
        let [offset, length] =
            [range.start, range.len()].map(|n| u32::try_from(n).expect("the length fits in a u32"));
        let seed = salt ^ offset.wrapping_mul(0x9e37_79b1) ^ length.rotate_left(16);
        let record = &mut segment[range];
        let checksum = crc32c::crc32c_append(seed, &record[8..]);
        record[4..8].copy_from_slice(&checksum.to_le_bytes());
    }
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

impl SimFile {
    /// The length excluding preallocated space.
    fn used_bytes(&self) -> usize {
        let last = self.content.iter().rposition(|byte| *byte != 0);
        last.map_or(0, |last| last + 1)
    }

    fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if self.content.len() < end {
            self.content.resize(end, 0);
        }
        self.content[offset..end].copy_from_slice(bytes);
        self.dirty.extend(offset / SECTOR..end.div_ceil(SECTOR));
    }

    fn truncate(&mut self, bytes: usize) {
        self.content.truncate(bytes);
        // The rest of the last sector is now zero.
        self.dirty.retain(|sector| sector * SECTOR < bytes);
        self.dirty.insert(bytes / SECTOR);
    }

    /// Persists only what was written since the last attempt, because an fsync does not retry
    /// failed pages.
    fn sync(&mut self) {
        self.durable.resize(self.content.len(), 0);
        for sector in std::mem::take(&mut self.dirty) {
            self.persist_sector(sector);
        }
    }

    /// Persists one sector.
    fn persist_sector(&mut self, sector: usize) {
        let end = self.content.len().min(self.durable.len());
        let range = (sector * SECTOR).min(end)..((sector + 1) * SECTOR).min(end);
        self.durable[range.clone()].copy_from_slice(&self.content[range]);
    }
}
