//! The last phase of opening: compares the log with its end mark (where it ended at the last clean
//! stop) and its manifest (the list of its segments), and reports what was lost. *Control path.*

use super::{Opened, Opening, Step};
use crate::files::checkpointing::SMALL_LOG_BYTES;
use crate::files::end::{EndMark, UNFLUSHED_END};
use crate::format::file_op::FileNumber;
use crate::format::manifest::{self, Manifest, SegmentStatus};
use crate::log::Log;
use crate::log::dropping::Forgotten;
use crate::losses::LOSS_STATE;
use crate::messages::segment::Segment;
use crate::report::Report;
use crate::states::CONFIG_STATE;
use trunkline_base::cold::SortCold;

impl Opening {
    pub(super) fn finish(&mut self) -> Step {
        let mut log = self
            .log
            .take()
            .unwrap_or_else(|| self.new_log(self.first, None));
        // Drop all messages before the first sequence. Their files may have reappeared, if their
        // removal was not synced.
        let first = self.first_alive;
        match log.forget_some(&mut (0..=first.saturating_sub(1))) {
            Forgotten::All => {}
            Forgotten::More | Forgotten::Waiting => {
                self.log = Some(log);
                return Step::More;
            }
        }
        self.reach_end_mark(&mut log);
        self.compare_with_manifest(&mut log);
        self.report_doubts(&mut log);
        self.report.remove_lost(&(0..=first.saturating_sub(1)));
        let bytes = log.messages.segments.bytes();
        let end = log.messages.segments.durable_place();
        let files = log.files.as_mut().expect("the log uses file storage");
        let erasures = std::mem::take(&mut self.torn_erasures).finish(&mut self.report);
        files.holes.short = self.holes.take_short(&self.report);
        files.holes.open = std::mem::take(&mut self.holes).finish(&self.report, &erasures);
        files.holes.committed_first = first;
        for place in erasures {
            files.eraser.add_recorded(place, 0);
        }
        let is_there = |file| log.messages.segments.with_file(file).is_some();
        let has_states = files.states.files_with_values().all(is_there);
        let is_sound = self.report == Report::default() && has_states && end >= self.resumed_end;
        if self.resumed_bytes.is_some() && !is_sound {
            return self.start_over();
        }
        let own = &mut files.checkpoints;
        own.values.set(&self.states);
        own.written_since = self.read_bytes;
        own.last_bytes = self.resumed_bytes.unwrap_or(0);
        own.is_large = self.resumed_bytes.is_some();
        own.is_outdated = self.has_unused_checkpoint
            || own.is_large && self.resumed_config.as_ref() != self.states.get(CONFIG_STATE);
        let mut listed = self.listed.iter();
        own.has_draft_file = listed.any(|file| file.0 == FileNumber::CHECKPOINT_DRAFT);
        let has_all = self.resumed_bytes.is_some() || bytes <= SMALL_LOG_BYTES;
        own.last = (self.is_durable && has_all).then_some((0, bytes));
        files.mark_opened(self.next_ticket, &self.report, &mut log.messages);
        // Messages may be missing at the end. Every open reports that through this state, until the
        // stream has skipped their sequences.
        if self.end_mark.is_some_and(|it| log.messages.next < it.base) {
            self.states.entry(LOSS_STATE.into()).or_default();
        }
        Step::Done(Box::new(Opened {
            log,
            states: std::mem::take(&mut self.states),
            report: std::mem::take(&mut self.report),
        }))
    }

    /// Reports the file and the messages that should exist according to the end mark but do not,
    /// and skips those sequences. Starts a new segment if the last one cannot accept more records.
    fn reach_end_mark(&mut self, log: &mut Log) {
        let last = log
            .messages
            .segments
            .back()
            .and_then(|last| last.file.as_ref());
        let last = last.filter(|file| file.durable > 0).map(|file| file.number);
        // If the last segment is a compacted copy, its successors are lost, and nothing can be
        // appended to it.
        let mut is_closed = self.is_copy || self.is_damaged;
        let mut missing = None;
        if let Some(mark) = self.end_mark {
            missing = mark.previous.filter(|newest| Some(newest.number) > last);
            if let Some(newest) = missing {
                self.report
                    .damaged
                    .push((newest.number, newest.length.into()));
                self.report.missing.push(newest.number);
                self.doubts.gaps.push((newest.number.0, 0));
                is_closed = true;
            }
            if log.messages.next < mark.base && mark.salt != UNFLUSHED_END {
                self.report.add_lost(log.messages.next, mark.base);
                if missing.is_none() {
                    self.holes.close(log.messages.next..mark.base);
                }
                log.messages.next = mark.base;
                log.messages.last_time = mark.last_time;
            }
        }
        if let Some(files) = &mut log.files {
            files.end_mark = EndMark::found(self.end_mark);
            if is_closed && last.is_some() {
                let mut file = files.names.next_file();
                file.missing_previous = missing;
                let missing = missing.map(|missing| (missing.number, file.number));
                files.manifests.missing.extend(missing);
                log.messages
                    .segments
                    .push_back(Segment::new(log.messages.next, Some(file)));
            }
        }
    }

    /// Reports files that the manifest lists but are missing, and empty files that exist but should
    /// not.
    fn compare_with_manifest(&mut self, log: &mut Log) {
        let Some(files) = &mut log.files else {
            return;
        };
        let Some((mut manifest, place)) = self.manifest.take() else {
            // A missing file must be recorded in a manifest, even if there is only one segment.
            let is_needed = !files.manifests.missing.is_empty();
            files.manifests.written = is_needed.then(Manifest::default);
            return;
        };
        // If a later manifest was lost, files that this one needs may have been removed
        // legitimately.
        let is_last = manifest.file == self.last_written
            && !self.doubts.has_loss_after(manifest::NAME, place);
        for (number, status) in &manifest.closed {
            let index = self.starts.partition_point(|(file, _)| file < number);
            let Some((next, start)) = self.starts.get(index).filter(|(file, _)| file != number)
            else {
                continue;
            };
            let before = match status {
                SegmentStatus::Needed if is_last => *next,
                SegmentStatus::Missing { before } => *before,
                SegmentStatus::Needed | SegmentStatus::Spare => continue,
            };
            files.manifests.missing.push((*number, before));
            self.report.missing.push(*number);
            self.doubts.gaps.push((number.0, 0));
            let base = log
                .messages
                .segments
                .get(index)
                .map_or(0, |segment| segment.base);
            let base = self.headless.get(next).copied().flatten().unwrap_or(base);
            if !self.report.lost.iter().any(|lost| lost.contains(start)) {
                self.report.add_lost(*start, base);
            }
        }
        self.report.lost.sort_cold_by_key(|lost| *lost.start());
        for segment in log
            .messages
            .segments
            .iter()
            .filter(|segment| segment.alive() == 0)
        {
            let number = segment.number();
            let is_unexpected = match manifest.closed.get(&number) {
                None => number < manifest.file,
                Some(status) => matches!(status, SegmentStatus::Missing { .. }),
            };
            if is_unexpected {
                files.emptied.unexpected.insert(number);
                self.report.unexpected.push(number);
            }
        }
        if !is_last {
            // No segment has this number, so the next batch writes a manifest.
            manifest.file = FileNumber(0);
        }
        files.manifests.written = Some(manifest);
    }

    fn report_doubts(&mut self, log: &mut Log) {
        self.doubts.forget(manifest::NAME);
        self.report.doubts = self.doubts.of(&self.states);
        self.report.gaps.clone_from(&self.doubts.gaps);
        if let Some(files) = &mut log.files {
            for (name, file) in self.doubts.lost() {
                files.states.note_lost(name, file);
            }
        }
    }
}
