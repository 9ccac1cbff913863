//! The last phase of opening: compares the log with its end mark (how far it is known to have
//! come) and its manifest (the list of its segments), and reports what was lost. *Control path.*

use super::{LogOpener, OpenStep, OpenedLog};
use crate::files::checkpointing::{Checkpoints, LogExtent, SMALL_LOG_BYTES};
use crate::files::end::{EndMark, MarkKind};
use crate::files::manifests::MissingFile;
use crate::format::file_op::{FileNumber, FilePosition};
use crate::format::head::{PreviousSegment, SegmentHeader};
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
        let removed = 0..=self.first_alive.saturating_sub(1);
        if log.unindex_some(&mut removed.clone()) != RemovalProgress::Done {
            self.log = Some(log);
            return OpenStep::More;
        }

        // Complete the damage report.
        let pending_loss = self.find_lost_tail(&log);
        self.apply_end_mark(&mut log, pending_loss.as_ref());
        self.compare_with_manifest(&mut log);
        self.report_suspect_states(&mut log);
        self.report.remove_lost(&removed);
        let erasures = std::mem::take(&mut self.torn_erasures).finish(&mut self.report);

        // Pass the damage that can be repaired, and the interrupted erasures, to the log.
        let files = log.files.as_mut().expect("the log uses file storage");
        files.holes.short_segments = self.holes.take_short_segments(&self.report);
        files.holes.queue = std::mem::take(&mut self.holes).finish(&self.report, &erasures);
        files.holes.committed_first = self.first_alive;
        for location in erasures {
            files.eraser.add_recorded(location, 0);
        }

        // A checkpoint is only trusted if the log still has everything that it describes.
        let segments = &log.messages.segments;
        let is_intact = self.report == DamageReport::default()
            && files
                .states
                .files_with_values()
                .all(|file| segments.by_file(file).is_some())
            && segments.durable_end() >= self.restored_end;
        if self.checkpoint_bytes.is_some() && !is_intact {
            return self.restart_without_checkpoint();
        }

        self.resume_checkpoints(&mut files.checkpoints, segments.bytes());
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

    /// Initialises the log's checkpoint state from what opening has found. `bytes` is the total
    /// length of the segments.
    fn resume_checkpoints(&self, checkpoints: &mut Checkpoints, bytes: u64) {
        let was_restored = self.checkpoint_bytes.is_some();
        checkpoints.state_values.replace_all(&self.states);
        checkpoints.bytes_since_last = self.read_bytes;
        checkpoints.last_bytes = self.checkpoint_bytes.unwrap_or(0);
        checkpoints.is_large = was_restored;
        checkpoints.is_outdated = self.has_unused_checkpoint
            || was_restored && self.restored_config.as_ref() != self.states.get(CONFIG_STATE);

        let mut listed = self.listed_files.iter();
        checkpoints.has_draft_file = listed.any(|(file, _)| *file == FileNumber::CHECKPOINT_DRAFT);

        let is_current = self.is_durable && (was_restored || bytes <= SMALL_LOG_BYTES);
        checkpoints.last = is_current.then_some(LogExtent { changes: 0, bytes });
    }

    /// Returns a loss if the end mark shows that messages may be missing at the end, but not how
    /// many.
    fn find_lost_tail(&self, log: &Log) -> Option<PendingLoss> {
        let mark = self.end_mark?;
        match MarkKind::of(&mark) {
            // The number is known, so `apply_end_mark` reports the sequences.
            MarkKind::Exact => None,
            MarkKind::Unsynced => (log.next < mark.base).then_some(PendingLoss {
                cause: LossCause::PowerCut,
                floor: 0,
            }),
            // A replica's mark dates from before it joined its group, which has the later messages.
            MarkKind::Progress if self.states.contains_key(APPLIED_STATE) => None,
            MarkKind::Progress => self.falls_short_of(&mark, log).then_some(PendingLoss {
                cause: LossCause::Damage,
                floor: mark.base.saturating_sub(1),
            }),
        }
    }

    /// Whether the log lacks something that was durable when the progress mark was written. Even if
    /// that held no message, the batches after it may have.
    fn falls_short_of(&self, mark: &SegmentHeader, log: &Log) -> bool {
        let Some(marked) = mark.previous else {
            return false;
        };
        if log.next < mark.base || log.segments.durable_end().file < marked.number {
            return true;
        }

        // The messages and the marked file exist, but damage may have cut off its last commits.
        let last_segment = self.segment_starts.last().map(|start| start.file);
        let marked_end = FilePosition {
            file: marked.number,
            offset: marked.length,
        };
        self.is_damaged && last_segment == Some(marked.number) && self.last_commit_end < marked_end
    }

    /// Reports the file and the messages that should exist according to the end mark but do not,
    /// and skips those sequences. If there is a `pending_loss`, the stream skips them instead.
    fn apply_end_mark(&mut self, log: &mut Log, pending_loss: Option<&PendingLoss>) {
        let open = log.segments.open();
        let last_file = (open.durable() > 0).then(|| open.number());
        let marked = self.end_mark.and_then(|mark| mark.previous);
        let missing = marked.filter(|marked| Some(marked.number) > last_file);
        if let Some(missing) = missing {
            let bytes = missing.length.into();
            self.report.damaged.push((missing.number, bytes));
            self.report_missing(missing.number);
        }

        if let Some(mark) = self.end_mark
            && log.next < mark.base
            && pending_loss.is_none()
        {
            self.report.add_lost(log.next, mark.base);
            if missing.is_none() {
                self.holes.resolve_sequences(log.next..mark.base);
            }
            log.messages.next = mark.base;
            log.messages.last_time = mark.last_time;
        }

        let lost_from = pending_loss.is_some().then_some(log.next);
        let files = log.files.as_mut().expect("the log uses file storage");
        files.end_mark = EndMark::from_existing(self.end_mark, lost_from);

        // Nothing can be appended to a damaged segment, or to one whose successors are lost. A
        // compacted copy always had successors.
        if last_file.is_some() && (self.is_compacted || self.is_damaged || missing.is_some()) {
            start_segment(log, missing);
        }
    }

    /// Reports a missing file, which may have held any record.
    fn report_missing(&mut self, file: FileNumber) {
        self.report.missing.push(file);
        let gap = FilePosition { file, offset: 0 };
        self.suspect_states.gaps.push(gap);
    }

    /// Reports the differences between the manifest and the files, and hands it to the log.
    fn compare_with_manifest(&mut self, log: &mut Log) {
        let Some(mut manifest) = self.manifest.take() else {
            // A missing file must be recorded in a manifest, even if there is only one segment.
            let files = log.files.as_mut().expect("the log uses file storage");
            let is_needed = !files.manifests.missing.is_empty();
            files.manifests.last_written = is_needed.then(Manifest::default);
            return;
        };

        let is_latest = manifest.file == self.last_written
            && !self
                .suspect_states
                .has_loss_after(manifest::NAME, self.manifest_position);
        self.report_listed_files(log, &manifest, is_latest);
        self.report_unexpected_files(log, &manifest);

        if !is_latest {
            // No segment has this number, so the next batch writes a manifest.
            manifest.file = FileNumber(0);
        }
        let files = log.files.as_mut().expect("the log uses file storage");
        files.manifests.last_written = Some(manifest);
    }

    /// Reports the files that the manifest lists but that are missing, and their messages.
    fn report_listed_files(&mut self, log: &mut Log, manifest: &Manifest, is_latest: bool) {
        let files = log.files.as_mut().expect("the log uses file storage");
        let segments = &log.messages.segments;
        for (&number, status) in &manifest.closed {
            // The file is missing if the first segment from its number on is a later one.
            let starts = &self.segment_starts;
            let index = starts.partition_point(|start| start.file < number);
            let Some(&successor) = starts.get(index).filter(|start| start.file != number) else {
                continue;
            };
            let next_file = match *status {
                SegmentStatus::Needed if is_latest => successor.file,
                SegmentStatus::Missing { next_file } => next_file,
                // A later manifest, which was lost, may have released a file that this one needs.
                SegmentStatus::Needed | SegmentStatus::Removable => continue,
            };
            files
                .manifests
                .missing
                .push(MissingFile { number, next_file });
            self.report_missing(number);

            // The file's messages lay between those of its neighbours.
            let first_lost = successor.next;
            let base = match self.headerless.get(&successor.file) {
                Some(&Some(first)) => first,
                _ => segments.get(index).map_or(0, |segment| segment.base),
            };
            let lost = &self.report.lost;
            if !lost.iter().any(|range| range.contains(&first_lost)) {
                self.report.add_lost(first_lost, base);
            }
        }
        self.report.lost.sort_cold_by_key(|lost| *lost.start());
    }

    /// Reports the empty files that should not exist according to the manifest.
    fn report_unexpected_files(&mut self, log: &mut Log, manifest: &Manifest) {
        let files = log.files.as_mut().expect("the log uses file storage");
        let segments = &log.messages.segments;
        for segment in segments.iter().filter(|segment| segment.alive() == 0) {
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
    }

    fn report_suspect_states(&mut self, log: &mut Log) {
        self.suspect_states.clear(manifest::NAME);
        self.report.suspect_states = self.suspect_states.suspects(&self.states);
        let gaps = self.suspect_states.gaps.iter();
        self.report.gaps = gaps.map(|gap| (gap.file.0, gap.offset)).collect();
        self.report.has_damaged_removal = self.suspect_states.has_damaged_removal;

        if let Some(files) = &mut log.files {
            for (name, file) in self.suspect_states.lost_states() {
                files.states.track_lost(name, file);
            }
        }
    }
}

/// Starts a new segment, whose header records the `missing` file before it.
fn start_segment(log: &mut Log, missing: Option<PreviousSegment>) {
    let files = log.files.as_mut().expect("the log uses file storage");
    let mut file = files.names.next_file();
    file.missing_previous = missing;
    if let Some(missing) = missing {
        files.manifests.missing.push(MissingFile {
            number: missing.number,
            next_file: file.number,
        });
    }

    let segment = Segment::new(log.messages.next, Some(file));
    log.messages.segments.push_back(segment);
}
