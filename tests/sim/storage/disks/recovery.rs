//! What a start does with the disks, as `disk::recovery` does it with files.

use super::{Disks, Folder, Mutant, trace};
use crate::chance::{chance, range};
use std::sync::Arc;
use trunkline::jetstream::catalog::Entry;
use trunkline::jetstream::host::superseded;
use trunkline::jetstream::ids::StreamId;
use trunkline::jetstream::restored::{Outage, Restored, Unopened};
use trunkline::jetstream::stream::UnloadedStream;
use trunkline::log::{
    Checkpoint, FileNumber, Fit, Opened, Opening, Report, Step, StreamDirectory, Work,
};
use trunkline::wal::Replay;

/// A stream that was found on its disk.
pub(crate) type Found = (Arc<StreamDirectory>, Restored);

/// How often a stream that its host could load is left to it, in percent.
const UNREAD: u32 = 70;

/// An opening that takes longer hangs.
const STEPS_MAX: u32 = 1_000_000;

impl Disks {
    /// Opens all streams. In so many percent of the attempts, the power goes meanwhile.
    pub(crate) fn recover(&mut self, crashes: u32) -> (Vec<Found>, Replay) {
        let mut replay = self.replay(crashes);
        let mut found = Vec::new();
        self.reports.clear();
        for (number, mut folder) in std::mem::take(&mut self.folders) {
            if folder.disk.list().is_empty() {
                continue;
            }
            folder.has_grown = false;
            if self.mutant == Mutant::TrustOldCheckpoint {
                folder.cut_at_checkpoint();
            }
            if let Some(restored) = self.recover_one(&mut folder, crashes) {
                found.push((Arc::clone(&folder.directory), restored));
                folder.disk.sync_all();
                self.folders.insert(number, folder);
            }
        }

        let is_found = |number: &u64| self.folders.contains_key(number);
        (replay.members).retain(|stream, _| *stream == StreamId::CATALOG.0 || is_found(stream));
        (found, replay)
    }

    /// Leaves out the second directories of the streams of a single server.
    pub(crate) fn set_aside(&mut self, found: &mut Vec<Found>) {
        let all = found.iter().map(|(directory, it)| (&**directory, it));
        for place in superseded(all).into_iter().rev() {
            self.folders.remove(&found.remove(place).0.number);
        }
    }

    /// Whether the last start has reported that this message is lost.
    pub(crate) fn has_told_of(&self, stream: &str, sequence: u64) -> bool {
        let mut own = self.reports.iter().filter(|(name, _)| name == stream);
        own.any(|(_, report)| {
            let mut lost = report.lost.iter();
            !report.quarantined.is_empty() || lost.any(|range| range.contains(&sequence))
        })
    }

    /// Describes a stream to which the last server has added, and whose checkpoint does not fit.
    pub(crate) fn ahead_of_its_checkpoint(&self) -> Option<String> {
        // The stores of services still write while their clients are being closed.
        let is_of_users = |it: &&Folder| !it.directory.stream.starts_with('$');
        let mut grown = self
            .folders
            .values()
            .filter(is_of_users)
            .filter(|it| it.has_grown);
        let folder = grown
            .find(|it| it.has_stream() && it.fit() != Fit::Exact && !it.shows_torn_erasure())?;
        let named = folder.checkpoint().map(|checkpoint| checkpoint.files);
        let (name, files) = (&folder.directory.stream, folder.disk.list());
        Some(format!("{name} has {files:?}, its checkpoint {named:?}"))
    }

    /// Brings the segments up to date.
    fn replay(&mut self, crashes: u32) -> Replay {
        while chance(&mut self.rng, crashes) {
            let before = self.wal.stored.clone();
            self.wal.replay(&mut self.folders);
            self.wal.stored = before;
            self.folders.values_mut().for_each(Folder::lose_power);
        }
        let mut replay = self.wal.replay(&mut self.folders);

        if let Some((earlier, has_lost_power)) = self.last_honest.take() {
            let lost = earlier.into_iter();
            let lost = lost.filter(|(it, _)| has_lost_power && self.lies_about_member(*it));
            replay.members.extend(lost);
            self.last_honest = Some((replay.members.clone(), false));
        }
        replay
    }

    /// `None` if its creation was never finished.
    fn recover_one(&mut self, folder: &mut Folder, crashes: u32) -> Option<Restored> {
        while chance(&mut self.rng, crashes) {
            let steps = range(&mut self.rng, 1, 40);
            self.open_in_steps(folder, folder.fit(), steps);
            folder.lose_power();
        }
        if let Some(mut checkpoint) = folder.checkpoint()
            && chance(&mut self.rng, UNREAD)
            && let Some(unloaded) = UnloadedStream::at_start(
                &checkpoint,
                folder.fit(),
                chance(&mut self.rng, 50),
                trunkline::SERVICES,
            )
        {
            checkpoint.files = folder.disk.list();
            return Some(Restored::Unread(checkpoint, Box::new(unloaded)));
        }

        let opened = self.open(folder, folder.fit());
        let name = folder.directory.stream.clone();
        self.reports.push((name, opened.report.clone()));
        if folder.is_of_raft() || Entry::read(&opened.states).is_some() {
            return Some(Restored::Read(Box::new(opened)));
        }
        let is_unfinished = opened.states.is_empty()
            && opened.report == Report::default()
            && folder.disk.list().is_empty();
        let unopened = Unopened {
            entry: None,
            bytes: 0,
            outage: Outage::LostConfig,
        };
        (!is_unfinished).then(|| Restored::Offline(Box::new(unopened)))
    }

    pub(super) fn open(&mut self, folder: &mut Folder, fit: Fit) -> Opened {
        let opened = self.open_in_steps(folder, fit, STEPS_MAX);
        opened.unwrap_or_else(|| panic!("the log of {:?} never opens", folder.directory))
    }

    /// `None` if it takes more steps.
    fn open_in_steps(&mut self, folder: &mut Folder, fit: Fit, steps: u32) -> Option<Opened> {
        folder.disk.failures = 0;
        folder.disk.lies = 0;
        let directory = Arc::clone(&folder.directory);
        let opening = Opening::new(directory, folder.disk.list(), 1, self.rng.next_u64());
        let mut opening = match folder.is_of_raft() {
            true => opening.without_checkpoint(),
            false if chance(&mut self.rng, 50) => opening.with_fit(fit).evicting_eagerly(),
            false => opening.with_fit(fit),
        };

        let mut read = 0;
        for _ in 0..steps {
            let mut orders = Vec::new();
            opening.take_orders(&mut orders);
            for order in &orders {
                if let (Work::Read { bytes, .. }, true) = (&order.work, order.file.is_segment()) {
                    read += u64::from(*bytes);
                }
                trace(order);
            }
            folder.disk.submit(orders);
            if let Some((ticket, result)) = folder.disk.work() {
                opening.completed(ticket, result);
            }
            match opening.step() {
                Step::More | Step::Waiting => {}
                Step::Done(opened) => {
                    let is_short = read < opened.log.bytes() / 2;
                    self.seen.count_if(is_short, "starts from checkpoints");
                    return Some(*opened);
                }
                Step::Failed(error) => panic!("a sound disk cannot be read: {error:?}"),
            }
        }
        None
    }
}

impl Folder {
    fn checkpoint(&self) -> Option<Checkpoint> {
        let file = self.disk.content(FileNumber::CHECKPOINT)?;
        Checkpoint::from_bytes(file, self.directory.number).filter(|_| !self.is_of_raft())
    }

    /// A power cut can tear a record that is being overwritten. No message is lost, but the file is
    /// damaged, and a log that knows of damage has a checkpoint that names no files.
    fn shows_torn_erasure(&self) -> bool {
        let is_there = |file: &FileNumber| self.disk.content(*file).is_some();
        let is_void = self.checkpoint().is_some_and(|one| one.files.is_empty());
        is_void && self.maybe_torn.iter().any(is_there)
    }

    fn fit(&self) -> Fit {
        let fits = |checkpoint: Checkpoint| checkpoint.fits(&self.disk.list());
        match (self.checkpoint().is_some_and(fits), self.is_touched) {
            (false, _) => Fit::Behind,
            (true, true) => Fit::Touched,
            (true, false) => Fit::Exact,
        }
    }

    /// Takes away what the segments have got since the checkpoint.
    fn cut_at_checkpoint(&mut self) {
        let Some(checkpoint) = self.checkpoint() else {
            return;
        };
        for (file, _) in self.disk.list() {
            match checkpoint.files.iter().find(|(known, _)| *known == file) {
                Some((_, bytes)) => self.disk.cut(file, usize::try_from(*bytes).expect("small")),
                None if file == FileNumber::CHECKPOINT => {}
                None => self.disk.put(file, None),
            }
        }
    }
}
