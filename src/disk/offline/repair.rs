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

use super::copying::{Failure, Tally, failure, read_messages};
use super::writer::StreamWriter;
use crate::directory::{Found, StoreDirectory};
use crate::offline::check::{Checked, Files, check_log};
use crate::offline::staging::{self, Staging};
use crate::removal::SET_ASIDE;
use crate::replay::{self, Replay};
use crate::stream_files::read_checkpoint;
use std::fs::File;
use std::path::{Path, PathBuf};
use trunkline_base::cold::SortCold;
use trunkline_configuration::config::{Options, StoreKeys};
use trunkline_jetstream::stream::{RepairedStates, States, has_open_damage};
use trunkline_log::{
    Change, Checkpoint, FileNumber, MARK_STATE, NewMessage, Opened, Report, Salvage, Sequence,
};
use trunkline_os::clock::unix_seconds;
use trunkline_os::logger::Logger;

/// Everything that can be recovered of a damaged stream.
struct DamagedStream {
    opened: Opened,
    salvage: Salvage,
    checkpoint: Option<Checkpoint>,
    /// Whether the checkpoint matches exactly these files, in which case the checkpoint has the
    /// latest states (configuration and consumers).
    does_it_fit: bool,
}

/// Repairs the store in `parent`, passing each report line to `say`. Returns whether all streams
/// are now intact.
///
/// # Errors
/// Returns a message for the operator if the command cannot continue.
pub fn run(parent: &Path, keys: &StoreKeys, say: &mut dyn FnMut(&str)) -> Result<bool, String> {
    let store = StoreDirectory::take_over(parent, keys)?;
    let root = store.path();
    let logger = Logger::start(&Options::default()).map_err(|error| error.to_string())?;
    let replayed = replay::replay(&store, &logger);
    logger.flush_and_stop();
    replayed?;
    let mut listed = store.list().map_err(failure(root))?;
    let mut repaired = 0;
    let mut left = listed.unreadable.len();
    for (path, error) in listed.unreadable {
        say(&failure(&path)(error));
    }
    listed
        .streams
        .retain(|found| !store.is_internal(&found.directory));
    listed
        .streams
        .sort_cold_by_key(|found| store.of(&found.directory));
    for found in listed.streams {
        let directory = &found.directory;
        let name = &directory.stream;
        let account = &directory.account;
        let shown = format!("Stream {name:?} of account {account:?}");
        match repair(&store, parent, found, &shown) {
            Ok(lines) => {
                repaired += usize::from(!lines.is_empty());
                lines.iter().for_each(|line| say(line));
            }
            Err(Failure::Stream(why)) => {
                say(&format!("{shown}: NOT REPAIRED: {why}"));
                left += 1;
            }
            Err(Failure::Target(why)) => return Err(format!("{shown}: {why}. It is unchanged")),
        }
    }
    say(&format!(
        "{}: repaired: {repaired}, not repaired: {left}",
        root.display()
    ));
    Ok(left == 0)
}

/// Repairs one stream, and returns its report lines, which are empty if it needs no repair. `label`
/// is the stream's name in the report.
fn repair(
    store: &StoreDirectory,
    parent: &Path,
    found: Found,
    shown: &str,
) -> Result<Vec<String>, Failure> {
    let directory = found.directory.clone();
    let replay = &Replay::default();
    let path = &store.of(&directory);
    let files = Files {
        store,
        path,
        replay,
    };
    let Some(remains) = DamagedStream::find(found, files)? else {
        return Ok(Vec::new());
    };
    let mended = remains.states(&directory.stream)?;
    let staging = Staging::create(parent).map_err(Failure::Target)?;
    let annex = staging.create_store().map_err(Failure::Target)?;
    let annex = store.annex(&annex).map_err(failure(&annex))?;
    let mut writer = StreamWriter::new(&annex, directory, &mended.config)?;
    let mut tally = Tally::default();
    let lost = remains.copy(files, &mut writer, &mut tally)?;
    let (last, time) = remains.last();
    let new = writer.finish_with(|log| {
        log.apply(&Change::SkipTo(last + 1, time));
        mended.save(log);
    })?;
    staging.make_durable().map_err(Failure::Target)?;
    let kept = free_name(path);
    let streams = path.parent().expect("a stream's directory has a parent in the store");
    let swapped =
        staging::exchange(&new, path, &kept).and_then(|()| File::open(streams)?.sync_all());
    swapped.map_err(|error| Failure::Target(failure(path)(error)))?;
    let first = tally.first.unwrap_or(last + 1);
    let messages = tally.messages;
    let lost = lost.into_iter().map(|(first, last)| {
        if first == last {
            format!("LOST: message {first}")
        } else {
            format!("LOST: messages {first} to {last}")
        }
    });
    let old = format!(
        "its old files are in {}: remove them when you no longer need them",
        kept.display()
    );
    let notes = lost
        .chain(mended.notes)
        .chain([old])
        .map(|note| format!("    {note}"));
    let line = format!("{shown}: repaired, sequences {first} to {last}, messages: {messages}");
    Ok(std::iter::once(line).chain(notes).collect())
}

fn free_name(stream: &Path) -> PathBuf {
    let name = |count: u32| {
        let mut name = stream.as_os_str().to_owned();
        name.push(format!("{SET_ASIDE}-{count}"));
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
    fn find(found: Found, files: Files<'_>) -> Result<Option<DamagedStream>, Failure> {
        let checkpoint = read_checkpoint(files.store, &found.directory);
        let does_it_fit = checkpoint
            .as_ref()
            .is_some_and(|own| own.fits(&found.files));
        let names = found
            .others
            .iter()
            .filter_map(|path| path.file_name()?.to_str());
        let is_segment = |name: &&str| {
            name.split_once(".damaged-")
                .is_some_and(|(name, _)| FileNumber::parse(name).is_some())
        };
        let mut names: Vec<String> = names.filter(is_segment).map(str::to_owned).collect();
        let Checked { opened, faults, .. } = check_log(found, files);
        let opened = opened.ok_or_else(|| faults.join("; "))?;
        names.extend(opened.report.quarantined.iter().map(|file| file.name()));
        names.sort_cold();
        let mut salvage = Salvage::default();
        for name in names {
            let bytes = files.read(&name, 0, u32::MAX);
            salvage.add(&bytes.map_err(failure(&files.path.join(name)))?);
        }
        // Unresolved earlier damage adds exactly one entry to `problems`. That entry is ignored,
        // because only a user can resolve it.
        let is_good = faults.len() == usize::from(has_open_damage(&opened.states));
        let own = DamagedStream {
            opened,
            salvage,
            checkpoint,
            does_it_fit,
        };
        if is_good
            && own
                .salvage
                .messages()
                .all(|(sequence, _)| !own.lacks(sequence))
        {
            return Ok(None);
        }
        if own.opened.states.contains_key(MARK_STATE) {
            Err("it is a replica, and gets a new copy from the others. If none is left, run `trunkline store detach` first".to_owned().into())
        } else {
            Ok(Some(own))
        }
    }

    /// Whether the damage may have removed the message with this sequence from the log.
    fn lacks(&self, sequence: Sequence) -> bool {
        let Opened { log, report, .. } = &self.opened;
        let lost = report.lost.partition_point(|range| *range.end() < sequence);
        sequence > log.state().last
            || report
                .lost
                .get(lost)
                .is_some_and(|range| range.contains(&sequence))
    }

    fn last(&self) -> (Sequence, u64) {
        let log = &self.opened.log;
        let noted = self
            .checkpoint
            .iter()
            .map(|own| (own.state.last, own.state.last_time));
        noted.fold(
            self.salvage.last.max((log.state().last, log.last_time())),
            Ord::max,
        )
    }

    fn states(&self, name: &str) -> Result<RepairedStates, String> {
        let noted = self
            .checkpoint
            .as_ref()
            .map_or_else(States::new, Checkpoint::states);
        let now = unix_seconds().unsigned_abs() * 1_000_000_000;
        if self.does_it_fit {
            RepairedStates::of(name, &noted, &Report::default(), &[], now, crate::SERVICES)
        } else {
            RepairedStates::of(
                name,
                &self.opened.states,
                &self.opened.report,
                &[&self.salvage.states, &noted],
                now,
                crate::SERVICES,
            )
        }
    }

    /// Merges the log's messages with the salvaged ones, and writes them in order. Returns the lost
    /// ranges.
    fn copy(
        &self,
        files: Files<'_>,
        writer: &mut StreamWriter<'_>,
        tally: &mut Tally,
    ) -> Result<Vec<(Sequence, Sequence)>, Failure> {
        let log = &self.opened.log;
        let salvage = &self.salvage;
        let salvaged = || {
            salvage
                .messages()
                .filter(|(sequence, _)| self.lacks(*sequence))
        };
        let mut waiting = salvaged().peekable();
        let mut add = |sequence, message: &NewMessage<'_>| {
            tally.add(sequence, message);
            writer.append(sequence, message)
        };
        read_messages(log, files, &mut |sequence, message| {
            while let Some((sequence, message)) = waiting.next_if(|(own, _)| *own < sequence) {
                add(sequence, &message)?;
            }
            if salvage.are_removed(sequence, sequence) {
                Ok(())
            } else {
                add(sequence, message)
            }
        })?;
        for (sequence, message) in waiting {
            add(sequence, &message)?;
        }
        // The lost ranges are those that the log is missing, minus the salvaged messages and the
        // ranges that were removed anyway.
        let mut lost = Vec::new();
        let mut found = salvaged().map(|(sequence, _)| sequence).peekable();
        let ranges = self
            .opened
            .report
            .lost
            .iter()
            .map(|range| (*range.start(), *range.end()));
        for (mut first, last) in ranges.chain([(log.state().last + 1, self.last().0)]) {
            while let Some(sequence) = found.next_if(|own| *own <= last) {
                lost.push((first, sequence - 1));
                first = sequence + 1;
            }
            lost.push((first, last));
        }
        lost.retain(|(first, last)| first <= last && !salvage.are_removed(*first, *last));
        Ok(lost)
    }
}
