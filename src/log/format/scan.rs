//! Finds the valid records of a segment's file, batch by batch. *Control path.*
//!
//! A batch that is not whole is either *torn* or *damaged*. A torn one was in flight when the
//! server died. No client was told of it, so the segment ends before it. A damaged one was durable:
//! its other records are still good, and all that follows is.
//!
//! A batch was durable if a later commit record names an offset behind it, or if the next segment
//! began. For the very last batch of a log, only the end mark of a clean stop does (`end.rs`).
//! After a crash, damage there looks like a torn batch, unless it is a single wrong bit.
//!
//! A scan holds the file from the last batch on, as far as it is read. Only a batch that is not
//! whole makes it ask for all the rest.

use crate::format::head::HEAD_BYTES;
use crate::format::record::{self, COMMIT_BYTES, Commit, Record, Salt, length};
use memchr::memmem;
use std::ops::Range;

/// A disk writes so many bytes whole or not at all.
const SECTOR_BYTES: usize = 512;

#[derive(Debug)]
pub(crate) struct Scan {
    /// The file from `skipped` on, as far as it is read.
    data: Vec<u8>,
    skipped: usize,
    /// What is to be read ends here.
    limit: usize,
    /// The length of the segment, if the next one says it.
    length: Option<u32>,
    /// The least length of the last segment.
    least: u32,
    /// The offset that the last commit record names; 0 for the first batch, which has the head.
    last_batch: usize,
    /// Up to here the records of the next batch are good.
    checked: usize,
    salt: Salt,
    /// Up to here the segment was durable, says the next one or the end mark.
    known: usize,
    /// There is a later segment, so all batches were durable.
    is_followed: bool,
    /// Where the next batch begins.
    at: usize,
    /// Bytes that should be records, and are none.
    pub(crate) damaged: usize,
    /// The file is shorter than it was.
    pub(crate) is_cut: bool,
}

/// The salt of a segment whose head is lost, if the file ends with the commit record of a batch
/// that was not its first. Then the head was durable, and no crash has torn it.
pub(crate) fn salt_at_end(data: &[u8]) -> Option<Salt> {
    // A commit record ends with a sequence, whose highest bytes are zero like reserved space.
    let written = data.iter().rposition(|byte| *byte != 0)? + 1;
    (written..written + 8).find_map(|end| {
        let at = end.checked_sub(COMMIT_BYTES)?;
        let last = record::first(data.get(at..end)?)?;
        let Record::Commit(commit) = record::parse(last)? else {
            return None;
        };
        let salt = record::salt_of(last, length(at))?;
        let start = commit.start as usize;
        let at = start.checked_sub(COMMIT_BYTES).filter(|_| start <= at)?;
        let before = record::verified(data.get(at..start)?, salt, length(at))?;
        matches!(record::parse(before)?, Record::Commit(_)).then_some(salt)
    })
}

impl Scan {
    /// Looks at the records of a file of `bytes` bytes from `start` on. It is read from `from` on.
    /// `known`: the length of the segment, if another file says it.
    pub(crate) fn new([from, start, bytes]: [u32; 3], salt: Salt, known: Option<u32>) -> Scan {
        Scan {
            data: Vec::new(),
            skipped: from as usize,
            // What follows the known length was never valid.
            limit: bytes.min(known.unwrap_or(bytes)) as usize,
            length: known,
            least: 0,
            last_batch: from as usize,
            checked: 0,
            salt,
            known: 0,
            is_followed: known.is_some(),
            at: start as usize,
            damaged: 0,
            is_cut: false,
        }
    }

    /// Notes that there is a later segment, which may not say how long this one is.
    pub(crate) fn followed(mut self, is_followed: bool) -> Scan {
        self.is_followed |= is_followed;
        self
    }

    /// Notes that the last segment was durable up to `length`. More batches may follow there.
    pub(crate) fn durable_up_to(mut self, length: u32) -> Scan {
        self.least = if self.is_followed { 0 } else { length };
        self
    }

    /// What is not read yet.
    pub(crate) fn unread(&self) -> Range<u32> {
        length(self.read_end())..length(self.limit)
    }

    /// How far the file of a closed segment was read, with its reserved space. 0 for the last one.
    pub(crate) fn closed_bytes(&self) -> u32 {
        if self.is_followed {
            length(self.limit)
        } else {
            0
        }
    }

    fn read_end(&self) -> usize {
        self.skipped + self.data.len()
    }

    /// Takes the next bytes of the file. Fewer than `asked` are its last ones.
    pub(crate) fn feed(&mut self, bytes: &[u8], asked: u32) {
        self.data.drain(..self.last_batch - self.skipped);
        self.skipped = self.last_batch;
        let left = self.limit.saturating_sub(self.read_end());
        self.data.extend_from_slice(&bytes[..bytes.len().min(left)]);
        if bytes.len() < asked as usize || self.read_end() >= self.limit {
            // What is missing is damaged.
            self.limit = self.read_end();
            let durable = self.length.unwrap_or(self.least) as usize;
            self.known = durable.min(self.limit);
            self.damaged = durable - self.known;
            self.is_cut = self.damaged > 0;
        }
    }

    /// The commit record that ends where the next batch begins.
    pub(crate) fn commit_before(&self) -> Option<Commit> {
        match record::parse(self.verified(self.at.checked_sub(COMMIT_BYTES)?, self.at)?)? {
            Record::Commit(commit) => Some(commit),
            _ => None,
        }
    }

    fn get(&self, range: Range<usize>) -> Option<&[u8]> {
        let start = range.start.checked_sub(self.skipped)?;
        self.data.get(start..range.end.checked_sub(self.skipped)?)
    }

    /// The end of the valid part, as far as the scan has come.
    pub(crate) fn end(&self) -> u32 {
        length(self.at)
    }

    /// Bytes of the file, which may be damaged.
    pub(crate) fn bytes(&self, range: Range<usize>) -> &[u8] {
        self.get(range).unwrap_or_default()
    }

    pub(crate) fn salt(&self) -> Salt {
        self.salt
    }

    /// The first offset whose bytes it still holds.
    pub(crate) fn first_held(&self) -> u32 {
        length(self.skipped)
    }

    /// The valid part from `offset` on.
    pub(crate) fn from(&self, offset: usize) -> &[u8] {
        self.get(offset..self.at).unwrap_or_default()
    }

    /// The record at `offset`, which is in a range that [`Scan::next_batch`] has found.
    pub(crate) fn record(&self, offset: usize) -> Option<&[u8]> {
        record::first(self.get(offset..self.read_end())?)
    }

    /// Where the valid records of the next batch are. `None` at the end of what is read.
    pub(crate) fn next_batch(&mut self) -> Option<Vec<Range<usize>>> {
        let start = self.at;
        let mut at = start.max(self.checked);
        while let Some(record) = self.verified(at, self.read_end()) {
            at += record.len();
            if let Some(Record::Commit(commit)) = record::parse(record)
                && commit.start as usize <= start
            {
                self.at = at;
                if commit.start > HEAD_BYTES {
                    self.last_batch = self.last_batch.max(commit.start as usize);
                }
                return Some(std::iter::once(start..at).collect());
            }
        }
        if !self.unread().is_empty() {
            self.checked = at;
            return None;
        }
        self.checked = 0;
        // The batch is not whole.
        let flipped = self.with_wrong_bit(at);
        let mut from = at;
        while let Some((commit, end)) = self.next_commit(from) {
            from = end;
            let later = commit.start as usize;
            if later > start && later < end {
                return Some(self.salvage(later));
            }
            let was_durable = self.is_followed || end <= self.known || self.has_batch_from(end);
            if later <= start && (was_durable || flipped.is_some()) {
                return Some(self.salvage(end));
            }
        }
        if let Some(record) = flipped
            && matches!(record::parse(&record), Some(Record::Commit(it)) if it.start as usize <= start)
        {
            return Some(self.salvage(at + record.len()));
        }
        let end = if self.is_followed && self.known == 0 {
            // Space that was reserved and not used is zero.
            self.skipped + self.data.iter().rposition(|byte| *byte != 0)? + 1
        } else {
            self.known
        };
        (start < end).then(|| self.salvage(end))
    }

    /// The record at `at` as it was written, if one of its bits is wrong. A torn write leaves a
    /// zero where a sector or its rest is missing, so a byte that is zero now is no such sign.
    fn with_wrong_bit(&self, at: usize) -> Option<Vec<u8>> {
        let bytes = self.get(at..self.read_end())?;
        let written = record::mended(bytes, self.salt, length(at))?;
        let wrong = written
            .iter()
            .zip(bytes)
            .position(|(one, other)| one != other);
        let is_cut = |wrong: usize| {
            let sector_end = (at + wrong + 1).next_multiple_of(SECTOR_BYTES) - at;
            let rest = &bytes[wrong..sector_end.min(written.len())];
            rest.iter().all(|byte| *byte == 0)
        };
        (!wrong.is_some_and(is_cut)).then_some(written)
    }

    /// Whether a valid commit record says that the segment was durable up to `start`.
    fn has_batch_from(&self, start: usize) -> bool {
        let mut from = start;
        while let Some((commit, end)) = self.next_commit(from) {
            if commit.start as usize >= start {
                return true;
            }
            from = end;
        }
        false
    }

    /// The next valid commit record, and its end.
    fn next_commit(&self, from: usize) -> Option<(Commit, usize)> {
        let rest = self.get(from..self.read_end())?;
        let wanted = length(COMMIT_BYTES).to_le_bytes();
        memmem::find_iter(rest, &wanted).find_map(|at| {
            let record = self.verified(from + at, self.read_end())?;
            match record::parse(record)? {
                Record::Commit(commit) => Some((commit, from + at + record.len())),
                _ => None,
            }
        })
    }

    /// The ranges of good records that begin before `end`, where the next batch begins. A repair
    /// packs messages without the lost commit records, so one may reach into that batch.
    fn salvage(&mut self, end: usize) -> Vec<Range<usize>> {
        let mut found: Vec<Range<usize>> = Vec::new();
        let mut at = self.at;
        // Each byte may look like the beginning of a long record, so the search has a limit.
        let mut work = 16 * (end - at) + 4096;
        while at < end {
            if let Some(record) = self.verified(at, self.read_end()) {
                let next = at + record.len();
                match found.last_mut() {
                    Some(range) if range.end == at => range.end = next,
                    _ => found.push(at..next),
                }
                at = next;
                continue;
            }
            let next = self.next_record(at, end, &mut work);
            self.damaged += next - at;
            at = next;
        }
        self.at = at;
        found
    }

    /// The first good record after a damaged one, or `end`.
    fn next_record(&self, damaged: usize, end: usize, work: &mut usize) -> usize {
        // The damage may have spared the length.
        let rest = self.get(damaged..end).unwrap_or_default();
        if let Some(record) = record::first(rest) {
            let next = damaged + record.len();
            if next == end || self.verified(next, self.read_end()).is_some() {
                return next;
            }
        }
        for at in damaged + 1..end {
            let rest = self.get(at..end).unwrap_or_default();
            if let Some(record) = record::first(rest).filter(|record| record::has_kind(record)) {
                let Some(left) = work.checked_sub(record.len()) else {
                    return end;
                };
                *work = left;
                if self.verified(at, end).is_some() {
                    return at;
                }
            }
        }
        end
    }

    /// The record at `at`, if it is good and ends before `end`.
    fn verified(&self, at: usize, end: usize) -> Option<&[u8]> {
        let bytes = self.get(at..end)?;
        let record = record::verified(bytes, self.salt, length(at))?;
        record::parse(record).map(|_| record)
    }
}
