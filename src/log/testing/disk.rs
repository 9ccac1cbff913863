//! A simulated disk that guarantees only as much durability as a real one.
//!
//! Depending on the seed, operations complete in any order that their links allow, or fail. A crash
//! keeps, loses or tears each unsynced sector, and unsynced names may vanish or reappear. The
//! simulator of the whole server uses such disks too (`tests/sim/storage`).

use crate::{FileError, FileNumber, FileOp, FileResult, Ticket, Work};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use trunkline_base::rng::Rng;

const SECTOR: usize = 512;

/// The length of a segment's header, and the offset of the salt in it
/// (docs/internals/store-format.md).
const HEAD: usize = 64;
const SALT: usize = 20;

/// A read beyond the end of any file. It replaces an operation that must fail.
const FAILS: Work = Work::Read {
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
    pub failures: u32,
    /// One in this many fsyncs reports success without doing anything. 0 means never.
    pub lies: u32,
}

#[derive(Clone, Debug, Default)]
struct SimFile {
    /// What a read returns.
    content: Vec<u8>,
    durable: Vec<u8>,
    dirty: BTreeSet<usize>,
    is_there: bool,
    is_there_after_crash: bool,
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
            failures: 0,
            lies: 0,
        }
    }

    pub fn list(&self) -> Vec<(FileNumber, u64)> {
        let there = self.files.iter().filter(|(_, file)| file.is_there);
        there
            .map(|(number, file)| (*number, file.content.len() as u64))
            .collect()
    }

    pub fn submit(&mut self, orders: Vec<FileOp>) {
        let mut chain = VecDeque::new();
        for order in orders {
            let is_linked = order.is_linked;
            chain.push_back(order);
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
    pub fn work(&mut self) -> Option<(Ticket, FileResult)> {
        let count = u32::try_from(self.chains.len()).expect("the number of chains fits in a u32");
        if count == 0 {
            return None;
        }
        let index = self.rng.below(count) as usize;
        let order = self.chains[index].pop_front()?;
        let result = if self.is_one_in(self.failures) {
            Err(self.fail(&order))
        } else {
            self.execute(&order)
        };
        if result.is_err() {
            // The rest of the chain is reported as failed too.
            for order in &mut self.chains[index] {
                order.work = FAILS;
            }
        }
        if self.chains[index].is_empty() {
            self.chains.swap_remove(index);
        }
        Some((order.ticket, result))
    }

    fn is_one_in(&mut self, count: u32) -> bool {
        count > 0 && self.rng.below(count) == 0
    }

    fn fail(&mut self, order: &FileOp) -> FileError {
        let file = self.files.entry(order.file).or_default();
        match &order.work {
            // Part of the data may have been written.
            Work::Write { offset, pieces } => {
                let content = pieces.concat();
                let written = self
                    .rng
                    .below(u32::try_from(content.len()).expect("the length fits in a u32") + 1);
                file.write(*offset as usize, &content[..written as usize]);
            }
            // The kernel forgets which pages it failed to write.
            Work::Sync => {
                let dirty = std::mem::take(&mut file.dirty);
                file.durable.resize(file.content.len(), 0);
                for sector in dirty {
                    if self.rng.below(2) == 0 {
                        file.keep(sector);
                    }
                }
                // The pages may belong to another chain. Linux reports the error to every
                // descriptor that was open, and a chain writes and syncs through one descriptor.
                let is_its_sync =
                    |other: &FileOp| other.file == order.file && matches!(other.work, Work::Sync);
                for other in self.chains.iter_mut().flatten() {
                    if is_its_sync(other) {
                        other.work = FAILS;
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

    fn execute(&mut self, order: &FileOp) -> FileResult {
        if let Some(bytes) = self.work_on_index(order) {
            return Ok(bytes.into());
        }
        let is_lie = matches!(order.work, Work::Sync) && self.is_one_in(self.lies);
        if matches!(order.work, Work::SyncDirectory) {
            for file in self.files.values_mut() {
                file.is_there_after_crash = file.is_there;
                file.replaces = None;
            }
            self.files.retain(|_, file| file.is_there);
            return Ok(Default::default());
        }
        if matches!(order.work, Work::RemoveStream | Work::SetAside) {
            self.files.clear();
            self.indexes.clear();
            return Ok(Default::default());
        }
        if matches!(order.work, Work::List) {
            return Ok(FileNumber::listing(&self.list()));
        }
        if let Work::Replace { by } = order.work {
            return self.replace(order.file, by);
        }
        if matches!(order.work, Work::Remove) {
            if let Some(file) = self.files.get_mut(&order.file) {
                file.is_there = false;
            }
            return Ok(Default::default());
        }
        let file = match order.work {
            Work::Make => self.files.entry(order.file).or_default(),
            _ => self.files.get_mut(&order.file).ok_or(FileError::Failed)?,
        };
        match &order.work {
            Work::Make => {
                file.truncate(0);
                file.is_there = true;
            }
            _ if !file.is_there => return Err(FileError::Failed),
            Work::Allocate { bytes } => {
                let length = file.content.len().max(*bytes as usize);
                file.content.resize(length, 0);
            }
            Work::Write { offset, pieces } => file.write(*offset as usize, &pieces.concat()),
            Work::Sync if is_lie => {}
            Work::Sync => file.sync(),
            Work::Truncate { bytes } => file.truncate(*bytes as usize),
            Work::Read { offset, bytes } => {
                let rest = file
                    .content
                    .get(*offset as usize..)
                    .ok_or(FileError::Failed)?;
                let end = rest.len().min(*bytes as usize);
                return Ok(rest[..end].to_vec().into());
            }
            Work::Remove | Work::Pack => {}
            Work::Quarantine => {
                file.is_there = false;
                self.quarantine.push(order.file);
            }
            Work::SyncDirectory
            | Work::RemoveStream
            | Work::SetAside
            | Work::Replace { .. }
            | Work::List => {}
            Work::WriteIndex { .. } | Work::ReadIndex { .. } => {}
        }
        Ok(Default::default())
    }

    /// Executes an index file operation. `None` for any other operation.
    fn work_on_index(&mut self, order: &FileOp) -> Option<Vec<u8>> {
        match order.work {
            Work::WriteIndex { ref bytes } => self.indexes.insert(order.file, bytes.to_vec()),
            Work::Remove | Work::Quarantine | Work::Replace { .. } => {
                self.indexes.remove(&order.file);
                return None;
            }
            Work::ReadIndex { offset, bytes } => {
                let file = self.indexes.get(&order.file).into_iter().flatten();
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
    pub fn spoil_index(&mut self) {
        let mut below = |end: usize| self.rng.below(u32::try_from(end).expect("the count fits in a u32")) as usize;
        if self.indexes.is_empty() {
            return;
        }
        let count = self.indexes.len();
        let other = self.indexes.values().nth(below(count)).cloned();
        let file = self.indexes.values_mut().nth(below(count)).expect("the index is below the number of index files");
        let at = below(file.len().max(1));
        match below(4) {
            0 => file.clear(),
            1 => file.truncate(at),
            2 if at < file.len() => file[at] ^= 1 << below(8),
            _ => *file = other.unwrap_or_default(),
        }
    }

    /// The bytes of a file, if it exists.
    #[allow(dead_code, reason = "for the simulator of the server")]
    pub fn content(&self, file: FileNumber) -> Option<&[u8]> {
        let file = self.files.get(&file).filter(|file| file.is_there)?;
        Some(&file.content)
    }

    /// Writes to a file immediately, and syncs it if `syncs`. Returns whether the file exists.
    pub fn write_at(&mut self, file: FileNumber, offset: u32, bytes: &[u8], syncs: bool) -> bool {
        let syncs = syncs && !self.is_one_in(self.lies);
        let Some(file) = self.files.get_mut(&file).filter(|file| file.is_there) else {
            return false;
        };
        file.write(offset as usize, bytes);
        if syncs {
            file.sync();
        }
        true
    }

    /// Durably sets a file's content, or removes the file.
    #[allow(dead_code, reason = "for the simulator of the server")]
    pub fn put(&mut self, file: FileNumber, content: Option<Vec<u8>>) {
        self.files.remove(&file);
        if let Some(content) = content {
            let made = SimFile {
                durable: content.clone(),
                content,
                is_there: true,
                is_there_after_crash: true,
                ..SimFile::default()
            };
            self.files.insert(file, made);
        }
    }

    fn replace(&mut self, file: FileNumber, by: FileNumber) -> FileResult {
        let is_lie = self.is_one_in(self.lies);
        let is_there = |file: &&SimFile| file.is_there;
        if file.is_segment() && self.files.get(&file).filter(is_there).is_none() {
            return Err(FileError::Failed);
        }
        self.files
            .get(&by)
            .filter(is_there)
            .ok_or(FileError::Failed)?;
        let mut new = self.files.remove(&by).unwrap_or_default();
        if !is_lie {
            new.sync();
        }
        let old = self.files.remove(&file).unwrap_or_default();
        new.replaces = Some((by, Box::new(old)));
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
        self.files.retain(|_, file| file.is_there);
        for file in self.files.values_mut() {
            file.sync();
            file.is_there_after_crash = true;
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
        self.spoil_index();
        let replaced = self
            .files
            .iter()
            .filter(|(_, file)| file.replaces.is_some());
        for number in replaced.map(|(number, _)| *number).collect::<Vec<_>>() {
            let is_undone = self.rng.below(2) == 0;
            let Some(file) = self.files.get_mut(&number) else {
                continue;
            };
            if let Some((by, old)) = file.replaces.take().filter(|_| is_undone) {
                let new = std::mem::replace(file, *old);
                self.files.insert(by, new);
            }
        }
        for file in self.files.values_mut() {
            if file.is_there != file.is_there_after_crash {
                file.is_there = self.rng.below(2) == 0;
            }
            // The length is metadata, which may have reached the disk independently.
            if self.rng.below(2) == 0 {
                file.durable.resize(file.content.len(), 0);
            }
            for sector in std::mem::take(&mut file.dirty) {
                match self.rng.below(4) {
                    0 | 1 => {}
                    2 => file.keep(sector),
                    _ => {
                        // Tear the sector: only its first part gets the new content.
                        let old = file.durable.clone();
                        file.keep(sector);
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
            file.is_there_after_crash = file.is_there;
        }
        self.files.retain(|_, file| file.is_there);
    }

    /// The total length of all files.
    pub fn bytes(&self) -> usize {
        self.files.values().map(|file| file.content.len()).sum()
    }

    /// Whether any file contains `bytes`.
    pub fn has(&self, bytes: &[u8]) -> bool {
        let mut files = self.files.values();
        files.any(|file| memchr::memmem::find(&file.content, bytes).is_some())
    }

    /// Flips a bit in a random file. Returns whether it did.
    pub fn flip(&mut self) -> bool {
        let files: Vec<FileNumber> = self.files.keys().copied().collect();
        if files.is_empty() {
            return false;
        }
        let index = self.rng.below(u32::try_from(files.len()).expect("the count fits in a u32")) as usize;
        let Some(file) = self.files.get_mut(&files[index]) else {
            return false;
        };
        let length = u32::try_from(file.content.len()).expect("the length fits in a u32");
        if length == 0 {
            return false;
        }
        let at = self.rng.below(length) as usize;
        file.content[at] ^= 1 << self.rng.below(8);
        file.durable.clone_from(&file.content);
        true
    }

    /// Flips a bit in written data, as opposed to preallocated space. Returns its location.
    pub fn flip_used(&mut self) -> Option<(FileNumber, usize)> {
        let is_used = |file: &SimFile| file.used() > 0;
        let used = self.files.iter().filter(|(_, file)| is_used(file));
        let used: Vec<FileNumber> = used.map(|(number, _)| *number).collect();
        let count = u32::try_from(used.len()).expect("the count fits in a u32");
        let number = *used.get(self.rng.below(count.max(1)) as usize)?;
        let file = self.files.get_mut(&number)?;
        let length = u32::try_from(file.used()).expect("the length fits in a u32");
        let at = self.rng.below(length) as usize;
        file.content[at] ^= 1 << self.rng.below(8);
        file.durable.clone_from(&file.content);
        Some((number, at))
    }

    /// Simulates a misdirected write: the first records of one file land at the same offset of
    /// another. With `fit`, they get the checksums that they would have there, as if there were no
    /// salt.
    pub fn misdirect(&mut self, fit: bool) {
        let used = self.files.iter().filter(|(_, file)| file.used() > HEAD);
        let mut used: Vec<FileNumber> = used.map(|(number, _)| *number).collect();
        if used.len() < 2 {
            return;
        }
        let [from, to] = [(); 2].map(|()| {
            let count = u32::try_from(used.len()).expect("the count fits in a u32");
            used.swap_remove(self.rng.below(count) as usize)
        });
        let end = self.files[&from].used().min(self.files[&to].used());
        let mut block = self.files[&from].content[..end.min(2 * SECTOR)].to_vec();
        let file = self.files.get_mut(&to).expect("the file exists");
        if fit {
            block[SALT..SALT + 4].copy_from_slice(&file.content[SALT..SALT + 4]);
            seal_all(&mut block);
        }
        file.content[HEAD..block.len()].copy_from_slice(&block[HEAD..]);
        file.durable.clone_from(&file.content);
    }

    /// Overwrites part of a record or file header, and fixes up the checksums. `record` is an index
    /// into the headers and records of all files, modulo their number.
    pub fn forge(&mut self, record: usize, at: usize, bytes: &[u8]) {
        let files = self.files.iter().filter(|(_, file)| file.used() > HEAD);
        let places = files.flat_map(|(number, file)| {
            let places = std::iter::once(0..HEAD).chain(records(&file.content));
            places.map(|place| (*number, place))
        });
        let places: Vec<_> = places.collect();
        let Some((number, place)) = places.get(record % places.len().max(1)).cloned() else {
            return;
        };
        let file = self.files.get_mut(&number).expect("the file exists");
        let from = place.start + at % place.len();
        for (old, new) in file.content[from..place.end].iter_mut().zip(bytes) {
            *old = *new;
        }
        let checksum = crc32c::crc32c(&file.content[..HEAD - 4]);
        file.content[HEAD - 4..HEAD].copy_from_slice(&checksum.to_le_bytes());
        seal_all(&mut file.content);
        file.durable.clone_from(&file.content);
    }

    /// Flips a bit in the byte at `at`.
    #[allow(dead_code, reason = "the simulator of the server has no use for it")]
    pub fn flip_at(&mut self, file: FileNumber, at: usize) {
        if let Some(file) = self.files.get_mut(&file) {
            file.content[at] ^= 1 << self.rng.below(8);
            file.durable.clone_from(&file.content);
        }
    }

    /// Durably truncates a file to `at` bytes.
    pub fn cut(&mut self, file: FileNumber, at: usize) {
        if let Some(file) = self.files.get_mut(&file) {
            file.content.truncate(at);
            file.durable.clone_from(&file.content);
        }
    }
}

/// The byte ranges of a segment's complete records.
fn records(segment: &[u8]) -> Vec<Range<usize>> {
    let after = |before: &Range<usize>| {
        let length = number_at(segment, before.end)? as usize;
        let record = before.end..before.end + length;
        (length >= 8 && record.end <= segment.len()).then_some(record)
    };
    std::iter::successors(after(&(0..HEAD)), after).collect()
}

/// Recomputes the checksums of a segment's records with its salt.
fn seal_all(segment: &mut [u8]) {
    let salt = number_at(segment, SALT).expect("the segment has a header");
    for place in records(segment) {
        let [offset, length] = [place.start, place.len()].map(|n| u32::try_from(n).expect("the length fits in a u32"));
        let start = salt ^ offset.wrapping_mul(0x9e37_79b1) ^ length.rotate_left(16);
        let record = &mut segment[place];
        let checksum = crc32c::crc32c_append(start, &record[8..]);
        record[4..8].copy_from_slice(&checksum.to_le_bytes());
    }
}

fn number_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

impl SimFile {
    /// The length excluding preallocated space.
    fn used(&self) -> usize {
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
            self.keep(sector);
        }
    }

    /// Persists one sector.
    fn keep(&mut self, sector: usize) {
        let end = self.content.len().min(self.durable.len());
        let range = (sector * SECTOR).min(end)..((sector + 1) * SECTOR).min(end);
        self.durable[range.clone()].copy_from_slice(&self.content[range]);
    }
}
