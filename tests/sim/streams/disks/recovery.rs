//! What a start does with the disks, as `disk::recovery` does it with files.

use super::{Disks, Found, Mutant, StreamDisk, trace};
use crate::chance::{chance, range};
use std::sync::Arc;
use trunkline::jetstream::restored::Restored;
use trunkline::jetstream::stream::UnloadedStream;
use trunkline::log::{Checkpoint, FileNumber, Fit, Opened, Opening, Report, Step, Work};
use trunkline::wal::Replay;

/// How often a stream that its host could load is left to it, in percent.
const UNREAD: u32 = 60;

/// An opening that takes longer hangs.
const STEPS_MAX: u32 = 1_000_000;

impl Disks {
    /// Whether the last start has reported that this message is lost.
    pub(crate) fn has_told_of(&self, sequence: u64) -> bool {
        self.reports.iter().any(|report| {
            let mut lost = report.lost.iter();
            !report.quarantined.is_empty() || lost.any(|range| range.contains(&sequence))
        })
    }

    /// Describes a stream to which the last server has added, and whose checkpoint does not fit.
    pub(crate) fn ahead_of_its_checkpoint(&self) -> Option<String> {
        let mut streams = self.by_stream.values().filter(|stream| stream.has_grown);
        let stream = streams.find(|stream| {
            let is_behind = !stream.disk.list().is_empty() && stream.fit() != Fit::Exact;
            is_behind && !stream.shows_torn_erasure()
        })?;
        let (name, files) = (&stream.directory.stream, stream.disk.list());
        let named = stream.checkpoint().map(|checkpoint| checkpoint.files);
        Some(format!("{name} has {files:?}, its checkpoint {named:?}"))
    }

    /// Brings the segments up to date. The power may go before that is complete.
    pub(crate) fn replay(&mut self, crashes: u32) -> Replay {
        self.counts.replays += u64::from(!self.wal.read().extents.is_empty());
        while chance(&mut self.rng, crashes) {
            let before = self.wal.stored.clone();
            self.wal.replay(&mut self.by_stream);
            self.wal.stored = before;
            self.by_stream.values_mut().for_each(StreamDisk::lose_power);
        }
        self.wal.replay(&mut self.by_stream)
    }

    /// Opens all streams. The power may go meanwhile, again and again. Also returns those that
    /// cannot be used.
    pub(crate) fn recover(&mut self, crashes: u32) -> (Vec<Found>, Vec<String>) {
        let (mut found, mut left_out) = (Vec::new(), Vec::new());
        self.reports.clear();
        for (number, mut stream) in std::mem::take(&mut self.by_stream) {
            if stream.disk.list().is_empty() && chance(&mut self.rng, 50) {
                // Its directory is gone, too.
                continue;
            }
            stream.has_grown = false;
            if self.mutant == Mutant::TrustOldCheckpoint {
                stream.cut_at_checkpoint();
            }
            match self.recover_one(&mut stream, crashes) {
                Some(restored) => found.push((Arc::clone(&stream.directory), restored)),
                // The first commit batch of another stream may be torn. If its creation was
                // answered, the list of streams shows the loss.
                None if stream.directory.stream != "S" => {}
                None => left_out.push(format!("{:?} has lost its configuration", stream.directory)),
            }
            self.by_stream.insert(number, stream);
        }
        (found, left_out)
    }

    /// `None` if the stream has lost its configuration.
    fn recover_one(&mut self, stream: &mut StreamDisk, crashes: u32) -> Option<Restored> {
        while chance(&mut self.rng, crashes) {
            let steps = range(&mut self.rng, 1, 40);
            self.open(stream, steps);
            stream.lose_power();
        }
        let may_rest = chance(&mut self.rng, UNREAD);
        let is_large = chance(&mut self.rng, 50);
        let unread = |mut checkpoint: Checkpoint, fit, stream: &StreamDisk| {
            let resting = UnloadedStream::at_start(&checkpoint, fit, is_large, trunkline::SERVICES)
                .filter(|_| may_rest)?;
            checkpoint.files = stream.disk.list();
            Some(Restored::Unread(checkpoint, Box::new(resting)))
        };
        let checkpoint = stream.checkpoint();
        if let Some(unread) = checkpoint.and_then(|one| unread(one, stream.fit(), stream)) {
            return Some(unread);
        }
        let Some(opened) = self.open(stream, STEPS_MAX) else {
            panic!("the log of {:?} never opens", stream.directory);
        };
        let is_damaged = !stream.disk.quarantine.is_empty() || opened.report != Report::default();
        self.reports.push(opened.report.clone());
        if is_damaged {
            return (!opened.states.is_empty()).then(|| Restored::Read(Box::new(opened)));
        }
        // The checkpoint that this start would write, as the next one would find it.
        let checkpoint = Checkpoint::new(Vec::new(), opened.log.state(), &opened.states);
        let unread = unread(checkpoint, Fit::Exact, stream);
        Some(unread.unwrap_or_else(|| Restored::Read(Box::new(opened))))
    }

    /// `None` if it takes more steps.
    fn open(&mut self, stream: &mut StreamDisk, steps: u32) -> Option<Opened> {
        (stream.disk.failures, stream.disk.lies) = (0, 0);
        let (directory, files) = (Arc::clone(&stream.directory), stream.disk.list());
        let mut opening = Opening::new(directory, files, 1, self.rng.next_u64());
        opening = opening.with_fit(stream.fit());
        if chance(&mut self.rng, 50) {
            opening = opening.evicting_eagerly();
        }
        let mut read = 0;
        for _ in 0..steps {
            let mut orders = Vec::new();
            opening.take_orders(&mut orders);
            for order in &orders {
                if let (Work::Read { bytes, .. }, true) = (&order.work, order.file.is_segment()) {
                    read += u64::from(*bytes);
                }
                if self.is_traced {
                    trace(order);
                }
            }
            stream.disk.submit(orders);
            if let Some((ticket, result)) = stream.disk.work() {
                opening.completed(ticket, result);
            }
            match opening.step() {
                Step::More | Step::Waiting => {}
                Step::Done(opened) => {
                    self.counts.short_starts += u64::from(read < opened.log.bytes() / 2);
                    return Some(*opened);
                }
                Step::Failed(error) => panic!("a sound disk cannot be read: {error:?}"),
            }
        }
        None
    }
}

impl StreamDisk {
    fn checkpoint(&self) -> Option<Checkpoint> {
        let file = self.disk.content(FileNumber::CHECKPOINT)?;
        Checkpoint::from_bytes(file, self.directory.number)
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
