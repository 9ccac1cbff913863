//! Reloads the entries (per-message index records) of evicted segments, from the index file or else
//! from the segment itself. *Control path.*

use super::{Indexer, Indexing};
use crate::format::file_op::{FileNumber, FileResult, Work};
use crate::messages::content::Usage;
use crate::messages::wanted::Part;

/// Maximum number of in-flight reads of whole indexes.
const WHOLE_READS_MAX: usize = 4;

impl Indexer<'_> {
    /// Submits reads for the requested entries.
    pub(super) fn submit_index_reads(&mut self) {
        let wanted = self.messages.wanted.parts_mut();
        let are_whole = wanted
            .iter()
            .filter(|((_, part), is_out)| *part == Part::Whole && **is_out);
        let mut whole_reads = are_whole.count();
        // A request is kept while it is in flight or waiting, and dropped if it is obsolete.
        wanted.retain(|(number, part), is_out| {
            if *is_out {
                return true;
            }
            let segment = self.messages.segments.with_file(*number);
            let segment = segment.map(|index| &self.messages.segments[index]);
            let Some(segment) = segment.filter(|segment| segment.is_evicted()) else {
                self.index.rebuilds.remove(number);
                return false;
            };
            let is_whole = *part == Part::Whole;
            if is_whole && (whole_reads >= WHOLE_READS_MAX || self.index.is_unreadable(*number)) {
                return true;
            }
            let (purpose, work) = match (&segment.index_file, *part) {
                (Some(file), _) => {
                    let place = match *part {
                        Part::Whole => file.place_of(file.all_blocks()),
                        Part::Block(block) => file.place_of(block..block + 1),
                        Part::Postings(block) => file.range_of_postings(block..block + 1),
                    };
                    let offset = place.start;
                    let bytes = place.end - place.start;
                    let purpose = Indexing::Read(*part, file.stamp);
                    (purpose, Work::ReadIndex { offset, bytes })
                }
                (None, Part::Whole) => {
                    let rebuild = self.index.rebuilds.entry(*number).or_default();
                    (Indexing::Rebuild, rebuild.next_read(segment))
                }
                // The whole segment is already being loaded.
                (None, Part::Block(_) | Part::Postings(_)) => return false,
            };
            self.orders.add_index(*number, purpose, work);
            whole_reads += usize::from(is_whole);
            *is_out = true;
            true
        });
    }

    /// Handles a completed read of an index file. `stamp` identifies the version of the file that
    /// was read.
    pub(super) fn finish_read(
        &mut self,
        file: FileNumber,
        part: Part,
        stamp: u32,
        read: &FileResult,
    ) {
        let index = &mut *self.index;
        self.messages.wanted.parts_mut().remove(&(file, part));
        let segment = self
            .messages
            .segments
            .with_file(file)
            .map(|at| &mut self.messages.segments[at]);
        let Some(segment) = segment.filter(|segment| segment.is_evicted()) else {
            return;
        };
        if segment
            .index_file
            .as_ref()
            .is_some_and(|known| known.stamp == stamp)
        {
            let loaded = read.as_ref().ok().and_then(|bytes| match part {
                Part::Whole => segment.load(bytes, &self.messages.cold),
                Part::Block(block) => segment.load_block(block, bytes, &self.messages.cold),
                Part::Postings(block) => segment.load_postings(block, bytes),
            });
            if loaded.is_some() {
                segment.need.set(Usage::Awaited);
                index.cache(segment);
                index.recount(segment);
                if part == Part::Whole {
                    self.age_before(file);
                }
                return;
            }
            // The index file is unreadable. Forget it, so that the next request rebuilds the
            // entries from the segment.
            segment.index_file = None;
        }
        self.messages.wanted.add(file, Part::Whole);
    }

    /// Handles one read of a segment whose entries are being rebuilt, and requests the next.
    pub(super) fn finish_rebuild_read(&mut self, file: FileNumber, read: &FileResult) {
        let index = &mut *self.index;
        self.messages
            .wanted
            .parts_mut()
            .remove(&(file, Part::Whole));
        let mut rebuild = index.rebuilds.remove(&file).expect("a rebuild exists while its read is in flight");
        let at = self.messages.segments.with_file(file);
        let Some(at) = at.filter(|at| self.messages.segments[*at].is_evicted()) else {
            return;
        };
        let segment = &mut self.messages.segments[at];
        match read {
            Ok(bytes) if rebuild.collect_entries(bytes, segment, &self.messages.subjects) => {
                segment.retain_live(&mut rebuild.found);
                if segment.is_cold() {
                    self.messages.load_collected_cold(at, rebuild.found)
                } else {
                    segment.load_collected(rebuild.found)
                }
                let segment = &mut self.messages.segments[at];
                segment.need.set(Usage::Awaited);
                index.write_later(file);
                return index.recount(segment);
            }
            Ok(_) => rebuild.failures = 0,
            Err(_) => rebuild.failures += 1,
        }
        index.rebuilds.insert(file, rebuild);
        self.messages.wanted.add(file, Part::Whole);
    }
}
