//! `trunkline store repair DIR`: rewrites each damaged stream with everything that is still intact.
//! *In a separate process.*
//!
//! Unlike startup recovery, this command also salvages messages from files that lost their header
//! or were set aside (renamed as damaged), and can take the configuration from the checkpoint.
//!
//! Invariants:
//!
//! - The old files are never modified. They are set aside in the same step that installs the new
//!   ones.
//! - No sequence that appears in any old file is reused.

use super::copying::{CopyError, MessageTotals, path_error, read_messages};
use super::writer::StreamWriter;
use crate::directory::{StoreDirectory, StreamListing};
use crate::offline::check::{CheckResult, LogFiles, check_log};
use crate::offline::staging::{self, Staging};
use crate::removal::SET_ASIDE_SUFFIX;
use crate::replay::{self, Replay};
use crate::stream_files::read_checkpoint;
use std::fs::File;
use std::path::{Path, PathBuf};
use trunkline_base::cold::SortCold;
use trunkline_configuration::config::{Options, StoreKeys};
use trunkline_jetstream::stream::{RepairedStates, States, has_unresolved_damage};
use trunkline_log::{
    APPLIED_STATE, Change, Checkpoint, DamageReport, FileNumber, NewMessage, OpenedLog,
    PENDING_LOSS_STATE, Salvage, Sequence,
};
use trunkline_os::clock::unix_seconds;
use trunkline_os::logger::Logger;

/// Everything that can be recovered of a damaged stream.
struct DamagedStream {
    opened: OpenedLog,
    salvage: Salvage,
    checkpoint: Option<Checkpoint>,
    /// Whether the checkpoint matches exactly these files, in which case the checkpoint has the
    /// latest states (configuration and consumers).
    checkpoint_matches: bool,
}

/// Repairs the store in `parent`, passing each report line to `print`. Returns whether all streams
/// are now intact.
///
/// # Errors
/// Returns a message for the operator if the command cannot continue.
pub fn run(parent: &Path, keys: &StoreKeys, print: &mut dyn FnMut(&str)) -> Result<bool, String> {
    let store = StoreDirectory::open_for_update(parent, keys)?;
    let root = store.path();
    let logger = Logger::start(&Options::default()).map_err(|error| error.to_string())?;
    let replayed = replay::replay(&store, &logger);
    logger.flush_and_stop();
    replayed?;

    let listing = store.list().map_err(path_error(root))?;
    let mut repaired = 0;
    let mut unrepaired = listing.unreadable.len();
    for (path, error) in listing.unreadable {
        print(&path_error(&path)(error));
    }

    let mut streams = listing.streams;
    streams.retain(|stream_listing| !store.is_internal(&stream_listing.directory));
    streams.sort_cold_by_key(|stream_listing| store.stream_path(&stream_listing.directory));
    for stream_listing in streams {
        let directory = &stream_listing.directory;
        let name = &directory.stream;
        let account = &directory.account;
        let label = format!("Stream {name:?} of account {account:?}");
        match repair(&store, parent, stream_listing, &label) {
            Ok(lines) => {
                repaired += usize::from(!lines.is_empty());
                lines.iter().for_each(|line| print(line));
            }
            Err(CopyError::Stream(reason)) => {
                print(&format!("{label}: NOT REPAIRED: {reason}"));
                unrepaired += 1;
            }
            Err(CopyError::Target(reason)) => {
                return Err(format!("{label}: {reason}. It is unchanged"));
            }
        }
    }

    print(&format!(
        "{}: repaired: {repaired}, not repaired: {unrepaired}",
        root.display()
    ));
    Ok(unrepaired == 0)
}

/// Repairs one stream, and returns its report lines, which are empty if it needs no repair. `label`
/// is the stream's name in the report.
fn repair(
    store: &StoreDirectory,
    parent: &Path,
    stream_listing: StreamListing,
    label: &str,
) -> Result<Vec<String>, CopyError> {
    let directory = stream_listing.directory.clone();
    let replay = &Replay::default();
    let path = &store.stream_path(&directory);
    let files = LogFiles {
        store,
        path,
        replay,
    };
    let Some(damaged) = DamagedStream::inspect(stream_listing, files)? else {
        return Ok(Vec::new());
    };
    let repaired_states = damaged.repaired_states(&directory.stream)?;

    // Write the repaired stream into a staging store.
    let staging = Staging::create(parent).map_err(CopyError::Target)?;
    let staging_store = staging.create_store().map_err(CopyError::Target)?;
    let staging_store = store
        .staging(&staging_store)
        .map_err(path_error(&staging_store))?;
    let mut writer = StreamWriter::new(&staging_store, directory, &repaired_states.config)?;
    let mut totals = MessageTotals::default();
    let lost = damaged.copy_messages(files, &mut writer, &mut totals)?;
    let (last, time) = damaged.last_sequence_and_time();
    let new_path = writer.finish_with(|log| {
        log.apply(&Change::SkipTo(last + 1, time));
        repaired_states.save(log);
    })?;
    staging.make_durable().map_err(CopyError::Target)?;

    // Swap it in, and keep the old files.
    let backup_path = unused_backup_path(path);
    let streams_dir = path
        .parent()
        .expect("a stream's directory has a parent in the store");
    let swapped = staging::exchange(&new_path, path, &backup_path)
        .and_then(|()| File::open(streams_dir)?.sync_all());
    swapped.map_err(|error| CopyError::Target(path_error(path)(error)))?;

    let first = totals.first.unwrap_or(last + 1);
    let content = super::describe_content(first, last, totals.messages);
    let mut lines = vec![format!("{label}: repaired, {content}")];
    for (first, last) in lost {
        lines.push(if first == last {
            format!("    LOST: message {first}")
        } else {
            format!("    LOST: messages {first} to {last}")
        });
    }
    for note in repaired_states.notes {
        lines.push(format!("    {note}"));
    }
    lines.push(format!(
        "    its old files are in {}: remove them when you no longer need them",
        backup_path.display()
    ));
    Ok(lines)
}

fn unused_backup_path(stream: &Path) -> PathBuf {
    let name = |count: u32| {
        let mut name = stream.as_os_str().to_owned();
        name.push(format!("{SET_ASIDE_SUFFIX}-{count}"));
        PathBuf::from(name)
    };
    (1..u32::MAX)
        .map(name)
        .find(|name| !name.exists())
        .expect("a directory has fewer than u32::MAX entries")
}

impl DamagedStream {
    /// Checks the stream, and reads what can be salvaged. Returns `None` if the stream needs no
    /// repair.
    fn inspect(
        stream_listing: StreamListing,
        files: LogFiles<'_>,
    ) -> Result<Option<DamagedStream>, CopyError> {
        let checkpoint = read_checkpoint(files.store, &stream_listing.directory);
        let checkpoint_matches = checkpoint
            .as_ref()
            .is_some_and(|checkpoint| checkpoint.matches_files(&stream_listing.files));

        // Salvage the segments that were set aside earlier, and those that a start would set aside.
        let names = stream_listing
            .other_files
            .iter()
            .filter_map(|path| path.file_name()?.to_str());
        let is_segment = |name: &&str| {
            name.split_once(".damaged-")
                .is_some_and(|(name, _)| FileNumber::parse(name).is_some())
        };
        let mut names: Vec<String> = names.filter(is_segment).map(str::to_owned).collect();

        let CheckResult {
            opened, problems, ..
        } = check_log(stream_listing, files);
        let opened = opened.ok_or_else(|| problems.join("; "))?;
        names.extend(opened.report.quarantined.iter().map(|file| file.name()));
        names.sort_cold();

        let mut salvage = Salvage::default();
        for name in names {
            let bytes = files.read(&name, 0, u32::MAX);
            salvage.add_file(&bytes.map_err(path_error(&files.path.join(name)))?);
        }
        // Unresolved earlier damage adds exactly one entry to `problems`. That entry is ignored,
        // because only a user can resolve it.
        let is_intact = problems.len() == usize::from(has_unresolved_damage(&opened.states));

        let damaged = DamagedStream {
            opened,
            salvage,
            checkpoint,
            checkpoint_matches,
        };
        let has_salvaged_messages =
            (damaged.salvage.messages()).any(|(sequence, _)| damaged.may_lack(sequence));
        if is_intact && !has_salvaged_messages {
            return Ok(None);
        }

        if damaged.opened.states.contains_key(APPLIED_STATE) {
            let reason = "it is a replica, and gets a new copy from the others. If none is left, \
                          run `trunkline store detach` first";
            return Err(reason.to_owned().into());
        }
        Ok(Some(damaged))
    }

    /// Whether the damage may have removed the message with this sequence from the log.
    fn may_lack(&self, sequence: Sequence) -> bool {
        let OpenedLog { log, report, .. } = &self.opened;
        let range_index = report.lost.partition_point(|range| *range.end() < sequence);
        sequence > log.state().last
            || report
                .lost
                .get(range_index)
                .is_some_and(|range| range.contains(&sequence))
    }

    fn last_sequence_and_time(&self) -> (Sequence, u64) {
        let log = &self.opened.log;
        let last = self.salvage.last.max((log.state().last, log.last_time()));
        match &self.checkpoint {
            Some(checkpoint) => last.max((checkpoint.state.last, checkpoint.state.last_time)),
            None => last,
        }
    }

    fn repaired_states(&self, name: &str) -> Result<RepairedStates, String> {
        let mut checkpointed = self
            .checkpoint
            .as_ref()
            .map_or_else(States::new, Checkpoint::states);
        // A segment that was started after the checkpoint may be missing.
        if let Some(loss) = self.opened.states.get(PENDING_LOSS_STATE) {
            checkpointed.insert(PENDING_LOSS_STATE.into(), loss.clone());
        }

        let now = unix_seconds().unsigned_abs() * 1_000_000_000;
        let services = crate::SERVICES;
        if self.checkpoint_matches {
            let no_damage = DamageReport::default();
            RepairedStates::repair(name, &checkpointed, &no_damage, &[], now, services)
        } else {
            let OpenedLog { states, report, .. } = &self.opened;
            let fallbacks = [&self.salvage.states, &checkpointed];
            RepairedStates::repair(name, states, report, &fallbacks, now, services)
        }
    }

    /// Merges the log's messages with the salvaged ones, and writes them in order. Returns the lost
    /// ranges.
    fn copy_messages(
        &self,
        files: LogFiles<'_>,
        writer: &mut StreamWriter<'_>,
        totals: &mut MessageTotals,
    ) -> Result<Vec<(Sequence, Sequence)>, CopyError> {
        let log = &self.opened.log;
        let salvage = &self.salvage;
        let salvaged = || {
            salvage
                .messages()
                .filter(|(sequence, _)| self.may_lack(*sequence))
        };
        let mut pending = salvaged().peekable();
        let mut add = |sequence, message: &NewMessage<'_>| {
            totals.add(sequence, message);
            writer.append(sequence, message)
        };

        read_messages(log, files, &mut |sequence, message| {
            while let Some((sequence, message)) = pending.next_if(|(item, _)| *item < sequence) {
                add(sequence, &message)?;
            }
            if salvage.is_range_removed(sequence, sequence) {
                Ok(())
            } else {
                add(sequence, message)
            }
        })?;
        for (sequence, message) in pending {
            add(sequence, &message)?;
        }

        // The lost ranges are those that the log is missing, minus the salvaged messages and the
        // ranges that were removed anyway.
        let mut lost = Vec::new();
        let mut salvaged_sequences = salvaged().map(|(sequence, _)| sequence).peekable();
        let ranges = self.opened.report.lost.iter();
        let ranges = ranges.map(|range| (*range.start(), *range.end()));
        let lost_tail = (log.state().last + 1, self.last_sequence_and_time().0);
        for (mut first, last) in ranges.chain([lost_tail]) {
            while let Some(sequence) = salvaged_sequences.next_if(|item| *item <= last) {
                lost.push((first, sequence - 1));
                first = sequence + 1;
            }
            lost.push((first, last));
        }
        lost.retain(|(first, last)| first <= last && !salvage.is_range_removed(*first, *last));
        Ok(lost)
    }
}
