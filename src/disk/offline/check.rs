//! `trunkline store check DIR`: verifies the files of all streams while no server uses them. *In a
//! separate process.*
//!
//! Each stream is opened with the same checks as at startup, but read-only. Where startup would
//! remove, truncate or rename a file, the command reports that instead.

use crate::directory::{CHECKPOINT, StoreDirectory, StoreListing, StreamListing};
use crate::layers::sweep;
use crate::replay::Replay;
use bytes::Bytes;
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use trunkline_base::cold::SortCold;
use trunkline_configuration::config::StoreKeys;
use trunkline_jetstream::ids::{LogId, StreamId};
use trunkline_jetstream::stream::{has_unresolved_damage, is_readable};
use trunkline_log::{
    Checkpoint, DamageReport, FileError, FileNumber, FileOp, FileOpKind, FileResult, LogOpener,
    LossCause, OpenStep, OpenedLog, StreamDirectory, Suspicion,
};

/// Checks all streams. Returns whether all are intact.
pub fn run(parent: &Path, keys: &StoreKeys, print: &mut dyn FnMut(&str)) -> Result<bool, String> {
    let store = StoreDirectory::open_read_only(parent, keys)?;
    let store_path = store.path().display();
    let replay = Replay::read(&store)?;
    for problem in replay.problems() {
        print(&format!("{store_path}: {problem}"));
    }

    let listing = store.list();
    let StoreListing {
        mut streams,
        unreadable,
        deleted,
        foreign,
    } = listing.map_err(|error| format!("{store_path} cannot be read: {error}"))?;
    for (path, error) in &unreadable {
        print(&format!("{} cannot be read: {error}", path.display()));
    }
    for path in deleted {
        let path = path.display();
        let text = format!("{path} is left over from a deleted stream. The next start removes it");
        print(&text);
    }
    for path in foreign {
        print(&format!("{} is not part of the store", path.display()));
    }

    streams.sort_cold_by(|a, b| {
        let name_of_a = (&a.directory.account, &a.directory.stream);
        name_of_a.cmp(&(&b.directory.account, &b.directory.stream))
    });
    let is_stream = |stream_listing: &&StreamListing| !store.is_internal(&stream_listing.directory);
    let stream_count = streams.iter().filter(is_stream).count();

    let mut damaged = unreadable.len();
    let mut all_encrypted = true;
    for stream_listing in streams {
        let is_internal = store.is_internal(&stream_listing.directory);
        let name = describe_log(&store, &stream_listing.directory);
        let path = store.stream_path(&stream_listing.directory);
        let is_raft_log_lost = replay.wal.lost.contains(&stream_listing.directory.number);
        let files = LogFiles {
            store: &store,
            path: &path,
            replay: &replay,
        };
        let check = check_log(stream_listing, files);
        let problems = &check.problems;

        let has_plaintext = sweep::has_plaintext_files(&store, &path);
        let verdict = match (problems.is_empty(), has_plaintext) {
            (false, _) => "DAMAGED",
            (true, true) => "NOT ENCRYPTED",
            (true, false) => "good",
        };
        if is_internal {
            print(&format!("{name}: {verdict}"));
        } else {
            let state = check
                .opened
                .map(|opened| opened.log.state())
                .unwrap_or_default();
            let content = super::describe_content(state.first, state.last, state.messages);
            print(&format!("{name}: {verdict}, {content}"));
        }

        if !problems.is_empty() {
            damaged += 1;
            print(&format!("    in {}", path.display()));
        }
        for line in problems.iter().chain(&check.lost_tail).chain(&check.notes) {
            print(&format!("    {line}"));
        }
        if is_raft_log_lost {
            print("    its Raft log is damaged. The next start fetches it from the other servers");
        }
        if has_plaintext {
            all_encrypted = false;
            print("    some of its files are not encrypted. The next start encrypts them");
        }
    }

    print(&format!(
        "{store_path}: streams: {stream_count}, damaged: {damaged}"
    ));
    Ok(damaged == 0 && all_encrypted && replay.problems().next().is_none())
}

/// The name of a log in the report.
fn describe_log(store: &StoreDirectory, directory: &StreamDirectory) -> String {
    if !store.is_internal(directory) {
        let StreamDirectory {
            account, stream, ..
        } = directory;
        return format!("Stream {stream:?} of account {account:?}");
    }

    match LogId::from_directory(directory) {
        LogId::Stream(_) => "The catalog".to_owned(),
        LogId::Raft(StreamId::CATALOG) => "The Raft log of the meta group".to_owned(),
        LogId::Raft(StreamId(number)) => {
            format!("The Raft log of the stream with the number {number:016x}")
        }
    }
}

/// The result of checking a stream's files.
#[derive(Debug, Default)]
pub struct CheckResult {
    /// `None` if the files are unreadable.
    pub opened: Option<OpenedLog>,
    /// Descriptions of lost or damaged data.
    pub problems: Vec<String>,
    /// Describes the last messages that damage, or a power cut under `durability: written`, may
    /// have lost. Set only while the stream has not yet skipped past the affected sequences.
    pub lost_tail: Option<String>,
    /// Harmless findings, such as the leftovers of a crash.
    notes: Vec<String>,
}

/// The files of one log, as they would be after replaying the WALs.
#[derive(Clone, Copy, Debug)]
pub struct LogFiles<'a> {
    pub store: &'a StoreDirectory,
    pub path: &'a Path,
    pub replay: &'a Replay,
}

impl LogFiles<'_> {
    pub(super) fn read(self, name: &str, offset: u32, bytes: u32) -> io::Result<Bytes> {
        let file = self.replay.open(self.store, &self.path.join(name))?;
        let remaining = file.length()?.saturating_sub(offset.into());
        let bytes = u32::try_from(remaining).unwrap_or(u32::MAX).min(bytes);
        file.read(offset, bytes)
    }
}

/// Opens one log without changing its files, and collects the findings.
pub fn check_log(mut stream_listing: StreamListing, log_files: LogFiles<'_>) -> CheckResult {
    let LogFiles {
        store,
        path,
        replay,
    } = log_files;
    replay.update_lengths(store, path, &mut stream_listing.files);

    let mut check = CheckResult::default();
    let directory = Arc::new(stream_listing.directory.clone());
    let files = stream_listing.files.clone();
    let mut opener = LogOpener::new(directory, files, 1, 0).without_checkpoint();

    let opened = loop {
        let mut requests = Vec::new();
        opener.take_requests(&mut requests);
        for request in requests {
            let ticket = request.ticket;
            let result = check.dry_run(request, &stream_listing.files, log_files);
            opener.handle_completion(ticket, result);
        }
        match opener.step() {
            OpenStep::More | OpenStep::Waiting => {}
            OpenStep::Failed(_) => return check,
            OpenStep::Done(opened) => break *opened,
        }
    };

    check.add_report(&opened.report);
    if !store.is_internal(&stream_listing.directory) {
        check.check_stream(&stream_listing, log_files, &opened);
    }

    let pending_loss = opened.pending_loss();
    if pending_loss.is_some() || replay.has_unflushed_end(path) {
        let first = opened.log.next_sequence();
        let next = opened.next_after_lost_tail();
        let reason = if pending_loss == Some(LossCause::Damage) {
            "because the end of its newest segment is damaged or missing"
        } else {
            "which were written but not synced before a power failure or a disk error"
        };
        check.lost_tail = Some(format!(
            "it may have lost messages from sequence {first} on, {reason}. Its next sequence is \
             {next}"
        ));
    }

    for path in stream_listing.other_files {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let note = format!("{name} is not a log file, and may have been set aside earlier");
        check.notes.push(note);
    }
    check.opened = Some(opened);
    check
}

impl CheckResult {
    /// Runs the checks that apply only to a stream's log.
    fn check_stream(
        &mut self,
        stream_listing: &StreamListing,
        log_files: LogFiles<'_>,
        opened: &OpenedLog,
    ) {
        self.compare_checkpoint(log_files, stream_listing, opened);

        let is_unfinished = opened.states.is_empty() && opened.log.state().last == 0;
        if is_unfinished && self.problems.is_empty() && stream_listing.other_files.is_empty() {
            if stream_listing.files.is_empty() {
                self.notes
                    .push("its creation was not completed. The next start removes it".into())
            } else {
                self.problems
                    .push("its files are truncated, or were never completed".into())
            }
        } else if !opened.states.contains_key(&b"."[..]) {
            let problem = "its configuration is lost, so the stream is offline";
            self.problems.push(problem.to_owned());
        }

        for (name, saved) in &opened.states {
            if !is_readable(name, saved, crate::SERVICES) {
                let name = String::from_utf8_lossy(name);
                let problem = format!("the state {name:?} cannot be read");
                self.problems.push(problem);
            }
        }

        if has_unresolved_damage(&opened.states) {
            let problem = "it lost a configuration or a consumer to earlier damage: see /healthz";
            self.problems.push(problem.to_owned());
        }
    }

    /// Executes a read. For any other operation, only records what it would do.
    fn dry_run(
        &mut self,
        request: FileOp,
        files: &[(FileNumber, u64)],
        log_files: LogFiles<'_>,
    ) -> FileResult {
        let name = request.file.name();
        match request.kind {
            FileOpKind::Read { offset, bytes } => {
                return self.read(log_files, &name, offset, bytes);
            }
            FileOpKind::Remove => {
                let note = format!(
                    "{name} is left over from an interrupted write. The next start removes it"
                );
                self.notes.push(note);
            }
            FileOpKind::Truncate { bytes } => {
                let length = files.iter().find(|(number, _)| *number == request.file);
                let length = length.map_or(0, |(_, length)| *length);
                let rest = u32::try_from(length)
                    .unwrap_or(u32::MAX)
                    .saturating_sub(bytes);
                let rest = self.read(log_files, &name, bytes, rest)?;
                // Preallocated space reads as zeros.
                let last_nonzero = rest.iter().rposition(|byte| *byte != 0);
                if let Some(last) = last_nonzero {
                    let assurance = if log_files.replay.has_unflushed_end(log_files.path) {
                        ""
                    } else {
                        ", which was not acknowledged to any client"
                    };
                    let note = format!(
                        "{name} ends with {} bytes of an incomplete write{assurance}. The next \
                         start truncates them",
                        last + 1
                    );
                    self.notes.push(note);
                }
            }
            // The `DamageReport` already names the files that would be set aside.
            _ => {}
        }
        Ok(Bytes::new())
    }

    fn read(&mut self, log_files: LogFiles<'_>, name: &str, offset: u32, bytes: u32) -> FileResult {
        log_files.read(name, offset, bytes).map_err(|error| {
            self.problems
                .push(format!("{name} cannot be read: {error}"));
            FileError::Failed
        })
    }

    /// Compares the checkpoint with the opened stream, if the checkpoint describes the same files.
    fn compare_checkpoint(
        &mut self,
        log_files: LogFiles<'_>,
        stream_listing: &StreamListing,
        opened: &OpenedLog,
    ) {
        let Ok(bytes) = log_files.read(CHECKPOINT, 0, u32::MAX) else {
            return;
        };

        match Checkpoint::from_bytes(&bytes, stream_listing.directory.number) {
            None => {
                let note = "its checkpoint is damaged, so the next start reads all files";
                self.notes.push(note.to_owned());
            }
            Some(checkpoint) if checkpoint.matches_files(&stream_listing.files) => {
                let is_consistent =
                    checkpoint.state == opened.log.state() && checkpoint.states() == opened.states;
                if !is_consistent && self.problems.is_empty() {
                    let problem = "its checkpoint does not match its files: remove the file \
                                 `checkpoint`";
                    self.problems.push(problem.to_owned());
                }
            }
            Some(_) => {}
        }
    }

    fn add_report(&mut self, report: &DamageReport) {
        let lost = report.lost.iter().map(RangeInclusive::clone);
        let problems = lost.map(|range| match range.into_inner() {
            (first, last) if first == last => format!("message {first} is damaged and lost"),
            (first, last) => format!("messages {first} to {last} are damaged and lost"),
        });
        self.problems.extend(problems);

        for (file, bytes) in &report.damaged {
            let problem = format!("{} has {bytes} damaged bytes", file.name());
            self.problems.push(problem);
        }
        for file in &report.missing {
            self.problems.push(format!("{} is missing", file.name()));
        }
        for file in report.quarantined.iter().chain(&report.unexpected) {
            let name = file.name();
            let problem = format!("{name} is not part of the stream. The next start sets it aside");
            self.problems.push(problem);
        }

        for (name, suspicion) in &report.suspect_states {
            let text = String::from_utf8_lossy(name);
            let description = if trunkline_mqtt::is_state_name(name) {
                format!("the MQTT session {text:?}")
            } else {
                match text.strip_suffix('.') {
                    Some("") => "its configuration".to_owned(),
                    Some(consumer) => format!("the configuration of consumer {consumer:?}"),
                    None => format!("the progress of consumer {text:?}"),
                }
            };
            self.problems.push(match suspicion {
                Suspicion::Lost => format!("a record of {description} is lost"),
                Suspicion::Gaps { .. } => format!("a record of {description} may be lost"),
            });
        }

        if report.may_lack_removals() {
            self.problems
                .push(DamageReport::LOST_REMOVAL_TEXT.to_owned());
        }
        if report.duplicate_records > 0 {
            let problem = format!("{} messages are out of order", report.duplicate_records);
            self.problems.push(problem);
        }
    }
}
