//! The last phase of opening: compares the log with its end mark (how far it is known to have
//! come) and its manifest (the list of its segments), and reports what was lost. *Control path.*

use super::{LogOpener, OpenStep, OpenedLog};
use crate::files::checkpointing::SMALL_LOG_BYTES;
use crate::files::end::{EndMark, PROGRESS, UNSYNCED_END};
use crate::format::file_op::FileNumber;
use crate::format::manifest::{self, Manifest, SegmentStatus};
use crate::log::Log;
use crate::log::dropping::RemovalProgress;
use crate::losses::{LossCause, PENDING_LOSS_STATE};
use crate::messages::segment::Segment;
use crate::pending_loss::PendingLoss;
use crate::replication::APPLIED_STATE;
use crate::report::DamageReport;
use crate::states::CONFIG_STATE;
use trunkline_base::cold::SortCold;

impl LogOpener {
    pub(super) fn finish(&mut self) -> OpenStep {
        let mut log = self
            .log
            .take()
            .unwrap_or_else(|| self.new_log(self.first_seq, None));
        // Drop all messages before the first sequence. Their files may have reappeared, if their
        // removal was not synced.
        let first = self.first_alive;
        match log.unindex_some(&mut (0..=first.saturating_sub(1))) {
            RemovalProgress::Done => {}
            RemovalProgress::More | RemovalProgress::Waiting => {
                self.log = Some(log);
                return OpenStep::More;
            }
        }
        let pending_loss = self.find_lost_tail(&log);
        self.apply_end_mark(&mut log, pending_loss.is_some());
        self.compare_with_manifest(&mut log);
        self.report_suspect_states(&mut log);
        self.report.remove_lost(&(0..=first.saturating_sub(1)));
        let segment_bytes = log.messages.segments.bytes();
        let end = log.messages.segments.durable_end();
        let files = log.files.as_mut().expect("the log uses file storage");
        let erasures = std::mem::take(&mut self.torn_erasures).finish(&mut self.report);
        files.holes.short_segments = self.holes.take_short_segments(&self.report);
        files.holes.queue = std::mem::take(&mut self.holes).finish(&self.report, &erasures);
        files.holes.committed_first = first;
        for location in erasures {
            files.eraser.add_recorded(location, 0);
        }
        let file_exists = |file| log.messages.segments.index_of_file(file).is_some();
        let has_all_state_files = files.states.files_with_values().all(file_exists);
        let is_intact = self.report == DamageReport::default()
            && has_all_state_files
            && end >= self.restored_end;
        if self.checkpoint_bytes.is_some() && !is_intact {
            return self.restart_without_checkpoint();
        }
        let checkpoints = &mut files.checkpoints;
        checkpoints.state_values.replace_all(&self.states);
        checkpoints.bytes_since_last = self.read_bytes;
        checkpoints.last_bytes = self.checkpoint_bytes.unwrap_or(0);
        checkpoints.is_large = self.checkpoint_bytes.is_some();
        checkpoints.is_outdated = self.has_unused_checkpoint
            || checkpoints.is_large
                && self.restored_config.as_ref() != self.states.get(CONFIG_STATE);
        let mut listed = self.listed_files.iter();
        checkpoints.has_draft_file = listed.any(|file| file.0 == FileNumber::CHECKPOINT_DRAFT);
        let is_fully_covered = self.checkpoint_bytes.is_some() || segment_bytes <= SMALL_LOG_BYTES;
        checkpoints.last = (self.is_durable && is_fully_covered).then_some((0, segment_bytes));
        files.mark_opened(self.next_ticket, &self.report, &mut log.messages);
        // Messages may be missing at the end. Every open reports that through this state, until the
        // stream has skipped their sequences.
        if let Some(loss) = pending_loss {
            let state = self.states.entry(PENDING_LOSS_STATE.into()).or_default();
            if state.value.is_empty() {
                state.value = loss.to_state();
            }
        }
        OpenStep::Done(Box::new(OpenedLog {
            log,
            states: std::mem::take(&mut self.states),
            report: std::mem::take(&mut self.report),
        }))
    }

    /// Returns a loss if the end mark shows that messages may be missing at the end, but not how
    /// many.
    fn find_lost_tail(&self, log: &Log) -> Option<PendingLoss> {
        let mark = self.end_mark?;
        let is_behind = log.messages.next < mark.base;
        if mark.salt == UNSYNCED_END && is_behind {
            return Some(PendingLoss {
                cause: LossCause::PowerCut,
                floor: 0,
            });
        }
        // A replica's mark dates from before it joined its group, which has the later messages.
        if mark.salt != PROGRESS || self.states.contains_key(APPLIED_STATE) {
            return None;
        }

        // Even if no message before the mark is missing, the batches after it may be.
        let marked = mark.previous?;
        let last_segment = self.segment_starts.last().map(|(file, _)| *file);
        let is_commit_lost = self.last_commit_end < (marked.number.0, marked.length);
        let is_cut = self.is_damaged && last_segment == Some(marked.number) && is_commit_lost;
        let is_missing = log.messages.segments.durable_end().0 < marked.number;
        if !is_behind && !is_cut && !is_missing {
            return None;
        }
        Some(PendingLoss {
            cause: LossCause::Damage,
            floor: mark.base.saturating_sub(1),
        })
    }

    /// Reports the file and the messages that should exist according to the end mark but do not,
    /// and skips those sequences. With `has_lost_tail`, the stream skips them instead. Starts a new
    /// segment if the last one cannot accept more records.
    fn apply_end_mark(&mut self, log: &mut Log, has_lost_tail: bool) {
        let last_file = log
            .messages
            .segments
            .back()
            .and_then(|last_file| last_file.file.as_ref());
        let last_file = last_file
            .filter(|file| file.durable > 0)
            .map(|file| file.number);
        // If the last segment is a compacted copy, its successors are lost, and nothing can be
        // appended to it.
        let mut needs_new_segment = self.is_compacted || self.is_damaged;
        let mut missing = None;
        if let Some(mark) = self.end_mark {
            missing = mark
                .previous
                .filter(|newest| Some(newest.number) > last_file);
            if let Some(newest) = missing {
                self.report
                    .damaged
                    .push((newest.number, newest.length.into()));
                self.report.missing.push(newest.number);
                self.suspect_states.gaps.push((newest.number.0, 0));
                needs_new_segment = true;
            }
            if log.messages.next < mark.base && !has_lost_tail {
                self.report.add_lost(log.messages.next, mark.base);
                if missing.is_none() {
                    self.holes.resolve_sequences(log.messages.next..mark.base);
                }
                log.messages.next = mark.base;
                log.messages.last_time = mark.last_time;
            }
        }
        if let Some(files) = &mut log.files {
            let lost_from = has_lost_tail.then_some(log.messages.next);
            files.end_mark = EndMark::from_existing(self.end_mark, lost_from);
            if needs_new_segment && last_file.is_some() {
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
        let Some((mut manifest, location)) = self.manifest.take() else {
            // A missing file must be recorded in a manifest, even if there is only one segment.
            let is_needed = !files.manifests.missing.is_empty();
            files.manifests.last_written = is_needed.then(Manifest::default);
            return;
        };
        // If a later manifest was lost, files that this one needs may have been removed
        // legitimately.
        let is_latest_manifest = manifest.file == self.last_written
            && !self.suspect_states.has_loss_after(manifest::NAME, location);
        for (number, status) in &manifest.closed {
            let index = self
                .segment_starts
                .partition_point(|(file, _)| file < number);
            let Some((next, start)) = self
                .segment_starts
                .get(index)
                .filter(|(file, _)| file != number)
            else {
                continue;
            };
            let next_file = match status {
                SegmentStatus::Needed if is_latest_manifest => *next,
                SegmentStatus::Missing { next_file } => *next_file,
                SegmentStatus::Needed | SegmentStatus::Removable => continue,
            };
            files.manifests.missing.push((*number, next_file));
            self.report.missing.push(*number);
            self.suspect_states.gaps.push((number.0, 0));
            let base = log
                .messages
                .segments
                .get(index)
                .map_or(0, |segment| segment.base);
            let base = self.headerless.get(next).copied().flatten().unwrap_or(base);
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
                files.empty_files.unexpected.insert(number);
                self.report.unexpected.push(number);
            }
        }
        if !is_latest_manifest {
            // No segment has this number, so the next batch writes a manifest.
            manifest.file = FileNumber(0);
        }
        files.manifests.last_written = Some(manifest);
    }

    fn report_suspect_states(&mut self, log: &mut Log) {
        self.suspect_states.clear(manifest::NAME);
        self.report.suspect_states = self.suspect_states.suspects(&self.states);
        self.report.gaps.clone_from(&self.suspect_states.gaps);
        self.report.has_damaged_removal = self.suspect_states.has_damaged_removal;
        if let Some(files) = &mut log.files {
            for (name, file) in self.suspect_states.lost_states() {
                files.states.track_lost(name, file);
            }
        }
    }
}
