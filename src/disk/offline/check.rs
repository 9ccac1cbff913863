//! `trunkline store check DIR`: verifies the files of all streams while no server uses them. *In a
//! separate process.*
//!
//! Each stream is opened with the same checks as at startup, but read-only. Where startup would
//! remove, truncate or rename a file, the command reports that instead.

use crate::directory::{CHECKPOINT, Found, Listed, StoreDirectory};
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
use trunkline_jetstream::stream::{has_open_damage, is_readable};
use trunkline_log::{
    Checkpoint, Doubt, EARLY_SEQUENCES_MAX, FileError, FileNumber, FileOp, FileResult, LOSS_STATE,
    LogState, Opened, Opening, Report, Step, Work,
};

/// Checks all streams. Returns whether all are intact.
pub fn run(parent: &Path, keys: &StoreKeys, say: &mut dyn FnMut(&str)) -> Result<bool, String> {
    let store = StoreDirectory::inspect(parent, keys)?;
    let shown = store.path().display();
    let replay = Replay::read(&store)?;
    for fault in replay.faults() {
        say(&format!("{shown}: {fault}"));
    }
    let listed = store.list();
    let Listed {
        mut streams,
        unreadable,
        deleted,
        foreign,
    } = listed.map_err(|error| format!("{shown} cannot be read: {error}"))?;
    for (path, error) in &unreadable {
        say(&format!("{} cannot be read: {error}", path.display()));
    }
    for path in deleted {
        let path = path.display();
        say(&format!(
            "{path} is left over from a deleted stream. The next start removes it"
        ));
    }
    for path in foreign {
        say(&format!("{} is not part of the store", path.display()));
    }
    streams.sort_cold_by(|one, other| {
        let name = |found: &Found| {
            (
                found.directory.account.clone(),
                found.directory.stream.clone(),
            )
        };
        name(one).cmp(&name(other))
    });
    let is_stream = |found: &&Found| !store.is_internal(&found.directory);
    let count = streams.iter().filter(is_stream).count();
    let mut damaged = unreadable.len();
    let mut are_all_encrypted = true;
    for found in streams {
        let account = &found.directory.account;
        let stream = &found.directory.stream;
        let is_internal = store.is_internal(&found.directory);
        let name = match LogId::of_directory(&found.directory) {
            _ if !is_internal => format!("Stream {stream:?} of account {account:?}"),
            LogId::Stream(_) => "The catalog".to_owned(),
            LogId::Raft(StreamId::CATALOG) => "The Raft log of the meta group".to_owned(),
            LogId::Raft(StreamId(number)) => {
                format!("The Raft log of the stream with the number {number:016x}")
            }
        };
        let path = store.of(&found.directory);
        let is_lost = replay.wal.lost.contains(&found.directory.number);
        let Checked {
            opened,
            faults,
            unflushed_end,
            notes,
        } = check_log(
            found,
            Files {
                store: &store,
                path: &path,
                replay: &replay,
            },
        );
        let state = opened.map(|opened| opened.log.state()).unwrap_or_default();
        let has_plain = sweep::has_plain_files(&store, &path);
        let verdict = match (faults.is_empty(), has_plain) {
            (false, _) => "DAMAGED",
            (true, true) => "NOT ENCRYPTED",
            (true, false) => "good",
        };
        let LogState {
            messages,
            first,
            last,
            ..
        } = state;
        say(&if is_internal {
            format!("{name}: {verdict}")
        } else {
            format!("{name}: {verdict}, sequences {first} to {last}, messages: {messages}")
        });
        if !faults.is_empty() {
            damaged += 1;
            say(&format!("    in {}", path.display()));
        }
        for line in faults.iter().chain(&unflushed_end).chain(&notes) {
            say(&format!("    {line}"));
        }
        if is_lost {
            say("    its Raft log is damaged. The next start fetches it from the other servers");
        }
        if has_plain {
            are_all_encrypted = false;
            say("    some of its files are not encrypted. The next start encrypts them");
        }
    }
    say(&format!("{shown}: streams: {count}, damaged: {damaged}"));
    Ok(damaged == 0 && are_all_encrypted && replay.faults().next().is_none())
}

/// The result of checking a stream's files.
#[derive(Debug, Default)]
pub struct Checked {
    /// `None` if the files are unreadable.
    pub opened: Option<Opened>,
    /// Descriptions of lost or damaged data.
    pub faults: Vec<String>,
    /// Describes messages that a power cut may have lost under `durability: written`. Set only
    /// while the stream has not yet skipped past the affected sequences.
    pub unflushed_end: Option<String>,
    /// Harmless findings, such as the leftovers of a crash.
    notes: Vec<String>,
}

/// The files of one log, as they would be after replaying the WALs.
#[derive(Clone, Copy, Debug)]
pub struct Files<'a> {
    pub store: &'a StoreDirectory,
    pub path: &'a Path,
    pub replay: &'a Replay,
}

impl Files<'_> {
    pub(super) fn read(self, name: &str, offset: u32, bytes: u32) -> io::Result<Bytes> {
        let file = self.replay.open(self.store, &self.path.join(name))?;
        let left = file.length()?.saturating_sub(offset.into());
        file.read(
            offset,
            u32::try_from(left).map_or(bytes, |left| left.min(bytes)),
        )
    }
}

/// Opens one log without changing its files, and collects the findings.
pub fn check_log(mut found: Found, of: Files<'_>) -> Checked {
    of.replay.lengthen(of.store, of.path, &mut found.files);
    let mut checked = Checked::default();
    let mut opening = Opening::new(Arc::new(found.directory.clone()), found.files.clone(), 1, 0)
        .without_checkpoint();
    let opened = loop {
        let mut orders = Vec::new();
        opening.take_orders(&mut orders);
        for order in orders {
            let ticket = order.ticket;
            let result = checked.dry_run(order, &found.files, of);
            opening.completed(ticket, result);
        }
        match opening.step() {
            Step::More | Step::Waiting => {}
            Step::Failed(_) => return checked,
            Step::Done(opened) => break *opened,
        }
    };
    checked.add_report(&opened.report);
    if !of.store.is_internal(&found.directory) {
        checked.check_stream(&found, of, &opened);
    }
    if opened.states.contains_key(LOSS_STATE) || of.replay.has_unflushed_end(of.path) {
        let next = opened.log.next_sequence();
        checked.unflushed_end = Some(format!(
            "it may have lost messages from {next} on, which were written but not synced before a \
             power failure or a disk error. Its next sequence is {}",
            next + EARLY_SEQUENCES_MAX
        ));
    }
    for other in found.others {
        let name = other.file_name().unwrap_or_default().to_string_lossy();
        let note = format!("{name} is not a log file, and may have been set aside earlier");
        checked.notes.push(note);
    }
    checked.opened = Some(opened);
    checked
}

impl Checked {
    /// Runs the checks that apply only to a stream's log.
    fn check_stream(&mut self, found: &Found, of: Files<'_>, opened: &Opened) {
        self.compare(of, found.directory.number, &found.files, opened);
        let is_unfinished = opened.states.is_empty() && opened.log.state().last == 0;
        if is_unfinished && self.faults.is_empty() && found.others.is_empty() {
            if found.files.is_empty() {
                self.notes
                    .push("its creation was not completed. The next start removes it".into())
            } else {
                self.faults
                    .push("its files are truncated, or were never completed".into())
            }
        } else if !opened.states.contains_key(&b"."[..]) {
            let fault = "its configuration is lost, so the stream is offline";
            self.faults.push(fault.to_owned());
        }
        for (name, saved) in &opened.states {
            if !is_readable(name, saved, crate::SERVICES) {
                let name = String::from_utf8_lossy(name);
                let fault = format!("the state {name:?} cannot be read");
                self.faults.push(fault);
            }
        }
        if has_open_damage(&opened.states) {
            let fault = "it lost a configuration or a consumer to earlier damage: see /healthz";
            self.faults.push(fault.to_owned());
        }
    }

    /// Executes a read. For any other operation, only records what it would do.
    fn dry_run(&mut self, order: FileOp, files: &[(FileNumber, u64)], of: Files<'_>) -> FileResult {
        let name = order.file.name();
        match order.work {
            Work::Read { offset, bytes } => {
                return self.read(of, &name, offset, bytes);
            }
            Work::Remove => {
                let note = format!(
                    "{name} is left over from an interrupted write. The next start removes it"
                );
                self.notes.push(note);
            }
            Work::Truncate { bytes } => {
                let length = files.iter().find(|(number, _)| *number == order.file);
                let length = length.map_or(0, |(_, length)| *length);
                let rest = u32::try_from(length)
                    .unwrap_or(u32::MAX)
                    .saturating_sub(bytes);
                let rest = self.read(of, &name, bytes, rest)?;
                // Preallocated space reads as zeros.
                let written = rest.iter().rposition(|byte| *byte != 0);
                if let Some(last) = written {
                    let assurance = if of.replay.has_unflushed_end(of.path) {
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

    fn read(&mut self, of: Files<'_>, name: &str, offset: u32, bytes: u32) -> FileResult {
        of.read(name, offset, bytes).map_err(|error| {
            self.faults.push(format!("{name} cannot be read: {error}"));
            FileError::Failed
        })
    }

    /// Compares the checkpoint with the opened stream, if the checkpoint describes the same files.
    fn compare(
        &mut self,
        of: Files<'_>,
        number: u64,
        files: &[(FileNumber, u64)],
        opened: &Opened,
    ) {
        let Ok(bytes) = of.read(CHECKPOINT, 0, u32::MAX) else {
            return;
        };
        match Checkpoint::from_bytes(&bytes, number) {
            None => {
                let note = "its checkpoint is damaged, so the next start reads all files";
                self.notes.push(note.to_owned());
            }
            Some(checkpoint) if checkpoint.fits(files) => {
                let is_right =
                    checkpoint.state == opened.log.state() && checkpoint.states() == opened.states;
                if !is_right && self.faults.is_empty() {
                    let fault = "its checkpoint does not match its files: remove the file \
                                 `checkpoint`";
                    self.faults.push(fault.to_owned());
                }
            }
            Some(_) => {}
        }
    }

    fn add_report(&mut self, report: &Report) {
        let lost = report.lost.iter().map(RangeInclusive::clone);
        let faults = lost.map(|range| match range.into_inner() {
            (first, last) if first == last => format!("message {first} is damaged and lost"),
            (first, last) => format!("messages {first} to {last} are damaged and lost"),
        });
        self.faults.extend(faults);
        for (file, bytes) in &report.damaged {
            let fault = format!("{} has {bytes} damaged bytes", file.name());
            self.faults.push(fault);
        }
        for file in &report.missing {
            self.faults.push(format!("{} is missing", file.name()));
        }
        for file in report.quarantined.iter().chain(&report.unexpected) {
            let name = file.name();
            let fault = format!("{name} is not part of the stream. The next start sets it aside");
            self.faults.push(fault);
        }
        for (name, doubt) in &report.doubts {
            let is_session = trunkline_mqtt::is_state(name);
            let name = String::from_utf8_lossy(name);
            let what = match name.strip_suffix('.') {
                _ if is_session => format!("the MQTT session {name:?}"),
                Some("") => "its configuration".to_owned(),
                Some(name) => format!("the configuration of consumer {name:?}"),
                None => format!("the progress of consumer {name:?}"),
            };
            self.faults.push(match doubt {
                Doubt::Lost => format!("a record of {what} is lost"),
                Doubt::Gaps { .. } => format!("a record of {what} may be lost"),
            });
        }
        if report.misplaced > 0 {
            let fault = format!("{} messages are out of order", report.misplaced);
            self.faults.push(fault);
        }
    }
}
