//! Runs the server's own recovery on the simulated disks, and cuts the power during it.

use super::{Disks, Folder, Mutant, trace};
use crate::chance::{chance, range};
use std::sync::Arc;
use trunkline::base::log::Level;
use trunkline::jetstream::host::superseded;
use trunkline::jetstream::recovery::{
    Listing, StreamFiles, recover_catalog, recover_stream, retain_members,
};
use trunkline::jetstream::restored::Restored;
use trunkline::log::{
    Checkpoint, FileNumber, FileOpKind, LogOpener, OpenStep, OpenedLog, StreamDirectory,
};
use trunkline::wal::Replay;

/// A stream that was found on its disk.
pub(crate) type Found = (Arc<StreamDirectory>, Restored);

/// A folder during one start.
pub(super) struct SimFiles<'a> {
    disks: &'a mut Disks,
    folder: &'a mut Folder,
    /// The power goes after so many steps.
    steps_left: u32,
    /// Simulated streams are small, so half of them claim to be large.
    is_large: bool,
}

/// An opening that takes longer hangs.
pub(super) const STEPS_MAX: u32 = 1_000_000;

impl Disks {
    /// Opens all streams. In so many percent of the attempts, the power goes meanwhile.
    pub(crate) fn recover(&mut self, crashes: u32) -> (Vec<Found>, Replay) {
        let mut replay = self.replay(crashes);
        let mut found = Vec::new();
        self.reports.clear();
        for (number, mut folder) in std::mem::take(&mut self.folders) {
            folder.has_grown = false;
            if self.mutant == Mutant::TrustOldCheckpoint {
                folder.cut_at_checkpoint();
            }
            while chance(&mut self.rng, crashes) {
                let steps = range(&mut self.rng, 1, 40);
                SimFiles::new(self, &mut folder, steps).recover();
                folder.lose_power();
            }
            let mut files = SimFiles::new(self, &mut folder, STEPS_MAX);
            let restored = files.recover();
            assert!(files.steps_left > 0, "{:?} never opens", files.directory());
            if let Some(restored) = restored {
                found.push((Arc::clone(&folder.directory), restored));
                folder.disk.sync_all();
                self.folders.insert(number, folder);
            }
        }
        retain_members(&mut replay, self.folders.keys().copied());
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
            .find(|it| it.has_stream() && !it.matches_checkpoint() && !it.shows_torn_erasure())?;
        let named = folder.checkpoint().map(|checkpoint| checkpoint.files);
        let name = &folder.directory.stream;
        let files = folder.disk.list();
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
}

impl<'a> SimFiles<'a> {
    pub(super) fn new(disks: &'a mut Disks, folder: &'a mut Folder, steps: u32) -> SimFiles<'a> {
        folder.disk.failure_one_in = 0;
        folder.disk.fake_sync_one_in = 0;
        SimFiles {
            is_large: chance(&mut disks.rng, 50),
            disks,
            folder,
            steps_left: steps,
        }
    }

    /// A folder without files stands for a directory that does not exist.
    fn recover(&mut self) -> Option<Restored> {
        let listing = self.list().filter(|it| !it.files.is_empty())?;
        let seed = self.disks.rng.next_u64();
        if self.folder.is_of_raft() {
            return Some(recover_catalog(self, listing, seed));
        }
        recover_stream(self, listing, trunkline::SERVICES, seed)
    }
}

impl StreamFiles for SimFiles<'_> {
    fn directory(&self) -> &Arc<StreamDirectory> {
        &self.folder.directory
    }

    fn list(&self) -> Option<Listing> {
        Some(Listing {
            files: self.folder.disk.list(),
            has_other_files: false,
        })
    }

    fn read_checkpoint(&self) -> Option<Checkpoint> {
        self.folder.checkpoint()
    }

    fn write_checkpoint(&mut self, bytes: Vec<u8>) {
        self.folder.disk.put(FileNumber::CHECKPOINT, Some(bytes));
    }

    fn is_modified(&self, _: &[(FileNumber, u64)]) -> bool {
        self.folder.is_touched
    }

    fn is_large(&self, _: &[(FileNumber, u64)]) -> bool {
        self.is_large
    }

    fn open(&mut self, mut opening: LogOpener) -> Option<Box<OpenedLog>> {
        if !self.folder.is_of_raft() && chance(&mut self.disks.rng, 50) {
            opening = opening.evicting_eagerly();
        }
        let mut read = 0;
        loop {
            self.steps_left = self.steps_left.checked_sub(1)?;
            let mut orders = Vec::new();
            opening.take_requests(&mut orders);
            for order in &orders {
                if let (FileOpKind::Read { bytes, .. }, true) =
                    (&order.kind, order.file.is_segment())
                {
                    read += u64::from(*bytes);
                }
                trace(order);
            }
            self.folder.disk.submit(orders);
            if let Some((ticket, result)) = self.folder.disk.step() {
                opening.handle_completion(ticket, result);
            }
            match opening.step() {
                OpenStep::More | OpenStep::Waiting => {}
                OpenStep::Done(opened) => {
                    let is_short = read < opened.log.bytes() / 2;
                    (self.disks.seen).count_if(is_short, "starts from checkpoints");
                    let name = self.folder.directory.stream.clone();
                    self.disks.reports.push((name, opened.report.clone()));
                    return Some(opened);
                }
                OpenStep::Failed(error) => panic!("a sound disk cannot be read: {error:?}"),
            }
        }
    }

    fn set_aside(&mut self) -> Option<String> {
        Some(format!("{}.damaged", self.folder.directory.stream))
    }

    fn log(&self, _: Level, text: &str) {
        if super::trace_level() > 0 {
            println!("Store: {}: {text}", self.folder.directory.stream);
        }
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

    fn matches_checkpoint(&self) -> bool {
        let fits = |checkpoint: Checkpoint| checkpoint.matches_files(&self.disk.list());
        !self.is_touched && self.checkpoint().is_some_and(fits)
    }

    /// Takes away what the segments have got since the checkpoint.
    fn cut_at_checkpoint(&mut self) {
        let Some(checkpoint) = self.checkpoint() else {
            return;
        };
        for (file, _) in self.disk.list() {
            match checkpoint.files.iter().find(|(known, _)| *known == file) {
                Some((_, bytes)) => self
                    .disk
                    .truncate(file, usize::try_from(*bytes).expect("small")),
                None if file == FileNumber::CHECKPOINT => {}
                None => self.disk.put(file, None),
            }
        }
    }
}
