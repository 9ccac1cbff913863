//! The files of a server's write-ahead logs (WALs).
//!
//! Work is durable when it is reported. Work that fails, or that is out when the server ends, may
//! be done in part. An early log takes its writes at once, and a power cut may undo any of them.

use crate::chance::{chance, pick};
use crate::host::{Host, WalWork};
use std::collections::BTreeMap;
use trunkline::base::rng::Rng;
use trunkline::log::testing::Disk;
use trunkline::log::{FileError, FileOp, FileOpKind, FileResult, Ticket};
use trunkline::wal::testing::blank;
use trunkline::wal::{
    ANCHOR_BYTES, BLOCK, Extent, FileName, RecoveredState, Replay, ReplayReader, WalJob,
    WalSettings, eligible_sync_result,
};

#[derive(Clone, Debug, Default)]
pub(crate) struct WalFiles {
    files: BTreeMap<FileName, Vec<u8>>,
    /// The last run whose start has brought the segments up to date.
    marker: u64,
    /// More than a crash has happened to them.
    is_spoiled: bool,
}

#[derive(Debug)]
pub(crate) struct WalDisk {
    pub(crate) stored: WalFiles,
    /// Each with its shard.
    waiting: Vec<(usize, WalWork)>,
    /// The bytes that come back at a power cut, because the disk has lied about their writes.
    overwritten: Vec<(FileName, usize, Vec<u8>)>,
    /// The same for the early logs, as far as the kernel has not written them back.
    cached: Vec<(FileName, usize, Vec<u8>)>,
    pub(crate) page_cache: u64,
    /// For mutants.
    pub(crate) hides_power_cuts: bool,
    pub(crate) drops_early_writes: bool,
    pub(crate) hides_damage: bool,
    /// The place of the last write that has landed whole, and what was there before.
    last_write: Option<(FileName, usize, Vec<u8>)>,
    /// Where the last such write ends, for each WAL of the present run.
    last_writes: BTreeMap<u64, (FileName, usize)>,
    rng: Rng,
}

/// The disks of the streams, by their numbers.
pub(crate) trait Segments {
    fn disk(&mut self, stream: u64) -> Option<&mut Disk>;
}

/// The syncs of commit batches that one stream's disk has not reported.
#[derive(Debug, Default)]
pub(crate) struct BatchSyncs(Vec<Ticket>);

const SECTOR: usize = 512;

impl BatchSyncs {
    pub(crate) fn note(&mut self, order: &FileOp) {
        if order.is_append && matches!(order.kind, FileOpKind::Sync) {
            self.0.push(order.ticket);
        }
    }

    /// Lets the result of such a sync say that further batches may go through the WAL.
    pub(crate) fn complete(&mut self, ticket: Ticket, result: FileResult) -> FileResult {
        match self.0.iter().position(|own| *own == ticket) {
            Some(place) => {
                self.0.swap_remove(place);
                result.map(|_| eligible_sync_result(1))
            }
            None => result,
        }
    }
}

/// How much of a write reaches its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Landed {
    Whole,
    /// The write has failed, or its process is killed.
    Prefix,
    /// The power has failed.
    AnySectors,
}

impl WalDisk {
    pub(crate) fn new(seed: u64) -> WalDisk {
        WalDisk {
            stored: WalFiles::default(),
            waiting: Vec::new(),
            overwritten: Vec::new(),
            cached: Vec::new(),
            page_cache: 1,
            hides_power_cuts: false,
            drops_early_writes: false,
            hides_damage: false,
            last_write: None,
            last_writes: BTreeMap::new(),
            rng: Rng::from_seed(!seed),
        }
    }

    fn below(&mut self, end: usize) -> usize {
        self.rng.below(u32::try_from(end).expect("small")) as usize
    }

    fn is_one_in(&mut self, count: u32) -> bool {
        count > 0 && self.rng.below(count) == 0
    }

    /// Takes what the shards want.
    pub(crate) fn submit(&mut self, host: &mut Host) {
        for (shard, work) in std::mem::take(&mut host.wal_work) {
            match &work {
                WalWork::Write(write) if write.file.is_early_log() => {
                    let at = usize::try_from(write.offset).expect("small");
                    let file = self.stored.files.get_mut(&write.file).expect("it is made");
                    let place = &mut file[at..][..write.bytes().len()];
                    self.cached.push((write.file, at, place.to_vec()));
                    if !self.drops_early_writes {
                        place.copy_from_slice(write.bytes());
                    }
                    host.wal_done(shard, work, Ok(()));
                }
                _ => self.waiting.push((shard, work)),
            }
        }
    }

    pub(crate) fn has_work(&self, may_begin: impl Fn(&WalWork) -> bool) -> bool {
        self.waiting.iter().any(|(_, work)| may_begin(work))
    }

    /// Takes out one piece of work that `may_begin`, as often as one of `others` disks gets a turn.
    pub(crate) fn choose(
        &mut self,
        others: usize,
        may_begin: impl Fn(&WalWork) -> bool,
    ) -> Option<(usize, WalWork)> {
        let places = (0..self.waiting.len()).filter(|at| may_begin(&self.waiting[*at].1));
        let places: Vec<usize> = places.collect();
        let chosen = self.below((places.len() + others).max(1));
        Some(self.waiting.remove(*places.get(chosen)?))
    }

    /// One piece of work in `failures` fails, and one write in `fake_sync_one_in` is not durable.
    /// 0: none.
    pub(crate) fn perform(
        &mut self,
        work: &WalWork,
        failures: u32,
        lies: u32,
        segments: &mut impl Segments,
    ) -> Result<(), FileError> {
        if self.is_one_in(failures) {
            self.execute(work, Landed::Prefix, segments);
            return Err(*pick(&mut self.rng, &[FileError::Full, FileError::Failed]));
        }
        if let WalWork::Write(write) = work
            && self.is_one_in(lies)
        {
            let at = usize::try_from(write.offset).expect("small");
            let before = self.stored.files[&write.file][at..][..write.bytes().len()].to_vec();
            self.overwritten.push((write.file, at, before));
        }
        (self.execute(work, Landed::Whole, segments).then_some(())).ok_or(FileError::Failed)
    }

    /// Does all of the work, or any part. Returns `false` if its segment is gone.
    fn execute(&mut self, work: &WalWork, landed: Landed, segments: &mut impl Segments) -> bool {
        let is_whole = landed == Landed::Whole;
        let percent = if is_whole {
            100
        } else {
            *pick(&mut self.rng, &[0, 50, 90, 100])
        };
        if let WalWork::Write(write) = work
            && is_whole
        {
            let at = usize::try_from(write.offset).expect("small");
            let before = &self.stored.files[&write.file][at..][..write.bytes().len()];
            self.last_write = Some((write.file, at, before.to_vec()));
            let end = at + write.bytes().len();
            self.last_writes
                .insert(write.file.wal_id, (write.file, end));
        }
        let files = &mut self.stored.files;
        let rng = &mut self.rng;
        let mut put = |file: FileName, at: u64, bytes: &[u8]| {
            let at = usize::try_from(at).expect("small");
            assert!(at % BLOCK == 0 && bytes.len().is_multiple_of(BLOCK));
            let file = files.get_mut(&file).expect("a file that has been made");
            let sectors = file[at..][..bytes.len()].chunks_mut(SECTOR);
            for (old, new) in sectors.zip(bytes.chunks(SECTOR)) {
                if chance(rng, percent) {
                    old.copy_from_slice(new);
                } else if landed == Landed::Prefix {
                    break;
                }
            }
        };

        match work {
            WalWork::Write(write) => put(write.file, write.offset, write.bytes()),
            WalWork::Job(_, WalJob::Zero { file, bytes }) => put(*file, 0, &blank(*bytes)),
            WalWork::Job(_, WalJob::Create { file, .. }) if is_whole => {
                files.insert(*file, blank(file.bytes()));
            }
            WalWork::Job(_, WalJob::Create { .. }) => {}
            WalWork::Job(_, WalJob::Put { file, bytes }) => {
                files.extend(chance(rng, percent).then(|| (*file, bytes.clone())));
            }
            WalWork::Job(_, WalJob::TruncateEarlyLog(name)) => {
                if let Some(file) = files.get_mut(name).filter(|_| chance(rng, percent)) {
                    let bytes = usize::try_from(name.bytes()).expect("a small file");
                    file.truncate(bytes - trunkline::wal::BLOCK);
                }
            }
            WalWork::Job(_, WalJob::Remove(file)) => {
                files.retain(|name, _| name != file || !chance(rng, percent));
            }
            WalWork::Job(_, WalJob::RemoveEarlier { run }) => {
                files.retain(|name, _| name.run >= *run || !chance(rng, percent));
            }
            WalWork::Job(
                _,
                WalJob::Append {
                    directory,
                    file,
                    offset,
                    chunks,
                },
            ) => {
                let bytes = chunks.concat();
                let bytes = &bytes[..bytes.len() * percent as usize / 100];
                let disk = segments.disk(directory.number);
                return disk.is_some_and(|disk| disk.write_at(*file, *offset, bytes, is_whole));
            }
        }
        true
    }

    /// The server has ended. Call it before the disks of the streams lose anything.
    pub(crate) fn end(&mut self, has_power: bool, segments: &mut impl Segments) {
        for (_, work) in std::mem::take(&mut self.waiting) {
            let landed = match chance(&mut self.rng, 30) {
                true => Landed::Whole,
                false if has_power || self.hides_power_cuts => Landed::Prefix,
                false => Landed::AnySectors,
            };
            self.execute(&work, landed, segments);
        }
        self.page_cache += u64::from(!has_power && !self.hides_power_cuts);
        for (file, at, before) in std::mem::take(&mut self.cached).into_iter().rev() {
            if let Some(file) = self.stored.files.get_mut(&file)
                && !has_power
                && chance(&mut self.rng, 70)
            {
                file[at..][..before.len()].copy_from_slice(&before);
            }
        }
        let overwritten = std::mem::take(&mut self.overwritten);
        for (file, at, before) in overwritten.into_iter().rev().filter(|_| !has_power) {
            self.stored.is_spoiled = true;
            if let Some(file) = self.stored.files.get_mut(&file) {
                file[at..][..before.len()].copy_from_slice(&before);
            }
        }
    }

    /// Reads all files.
    pub(crate) fn read(&self) -> Replay {
        let mut reader = ReplayReader::new(self.stored.marker, None);
        reader.set_page_cache(self.page_cache);
        for (name, bytes) in &self.stored.files {
            reader.add_file(*name, bytes).expect("there is no key");
        }
        let replay = reader.finish();
        let is_whole = replay.damage.is_empty() && replay.lost.is_empty();
        assert!(
            is_whole || self.stored.is_spoiled,
            "a crash has damaged a WAL: {:?}, lost {:?}",
            replay.damage,
            replay.lost
        );
        replay
    }

    /// Reads all files and brings the segments up to date, as `disk::replay` does.
    pub(crate) fn replay(&mut self, segments: &mut impl Segments) -> Replay {
        let mut replay = self.read();
        for extent in std::mem::take(&mut replay.extents) {
            if let Some(disk) = segments.disk(extent.directory.number) {
                restore(&extent, disk);
            }
        }
        self.stored.marker = replay.run;
        replay
    }

    /// Gives each shard its WAL. The files are mostly so small that a run uses them many times.
    pub(crate) fn open(&mut self, host: &mut Host, replay: &Replay) {
        self.last_writes.clear();
        let file_bytes_min = *pick(&mut self.rng, &[16 << 10, 16 << 10, 64 << 10, 256 << 10]);
        let bytes_max = file_bytes_min * *pick(&mut self.rng, &[2, 4, 16]);
        let busy_commit_batches = *pick(&mut self.rng, &[None, Some(1), Some(1), Some(5)]);
        for (index, shard) in host.shards.iter_mut().enumerate() {
            let settings = WalSettings {
                bytes_max,
                file_bytes_min,
                busy_commit_batches,
                early_log_kib: u32::try_from(file_bytes_min >> 10).expect("small"),
                page_cache: self.page_cache,
                ..WalSettings::new(shard.id(), replay.run, self.rng.next_u64())
            };
            let inheritance = match index {
                0 => replay.recovered_state(),
                _ => RecoveredState::default(),
            };
            shard.open_wal(settings, inheritance);
        }
    }

    /// Changes a bit of the last write, which a start could take for an unfinished one.
    pub(crate) fn damage_last_write(&mut self) -> Option<String> {
        let (name, start, before) = self.last_write.take()?;
        let at = start + self.below(64);
        let file = self.stored.files.get_mut(&name)?;
        if self.hides_damage {
            file[start..][..before.len()].copy_from_slice(&before)
        } else {
            file[at] ^= 1 << self.rng.below(8);
        }
        self.stored.is_spoiled = true;
        Some(format!("the WAL file {name} has a wrong bit at {at}"))
    }

    /// Takes the end block from the last write of each shard's WAL, as a power cut under load does.
    pub(crate) fn tear_last_writes(&mut self) {
        for (name, end) in std::mem::take(&mut self.last_writes).into_values() {
            if let Some(file) = self.stored.files.get_mut(&name) {
                file[end - BLOCK..end].fill(0);
                self.stored.is_spoiled = true;
            }
        }
    }

    /// Damages the batch of the last write of each shard's WAL, and leaves its end block.
    pub(crate) fn corrupt_last_writes(&mut self) {
        for (name, end) in std::mem::take(&mut self.last_writes).into_values() {
            if let Some(file) = self.stored.files.get_mut(&name) {
                file[end - 2 * BLOCK] ^= 1;
                self.stored.is_spoiled = true;
            }
        }
    }

    /// Changes a bit of the first copy of these bytes.
    pub(crate) fn flip_in(&mut self, bytes: &[u8]) -> Option<String> {
        self.stored.is_spoiled = true;
        self.stored.files.iter_mut().find_map(|(name, file)| {
            let at = memchr::memmem::find(file, bytes)?;
            file[at] ^= 1;
            Some(format!("the WAL file {name} has a wrong bit at {at}"))
        })
    }

    /// Changes a bit or a block of a batch, or shortens or removes a file or all. Says which.
    pub(crate) fn damage(&mut self) -> Option<String> {
        let names: Vec<FileName> = self.stored.files.keys().copied().collect();
        let name = names.first().map(|_| *pick(&mut self.rng, &names))?;
        let bytes = self.stored.files[&name].iter().enumerate();
        let used: Vec<usize> = bytes.filter(|it| *it.1 != 0).map(|it| it.0).collect();
        let at = used.first().map(|_| *pick(&mut self.rng, &used));
        self.stored.is_spoiled = true;
        let file = self.stored.files.get_mut(&name)?;
        let what = match (self.rng.below(8), at) {
            (0, _) => {
                self.stored.files.clear();
                "is removed with all others".to_owned()
            }
            (1, _) | (_, None) => {
                self.stored.files.remove(&name);
                "is removed".to_owned()
            }
            (2, Some(at)) => {
                file.truncate(at);
                format!("is cut at {at}")
            }
            (3, Some(at)) => {
                file.chunks_mut(BLOCK).nth(at / BLOCK)?.fill(0);
                format!("loses its block at {at}")
            }
            (_, Some(at)) => {
                file[at] ^= 1 << self.rng.below(8);
                format!("has a wrong bit at {at}")
            }
        };
        Some(format!("the WAL file {name} {what}"))
    }
}

/// Writes an extent to its segment, if that is there and has the bytes before it.
fn restore(extent: &Extent, disk: &mut Disk) {
    let end = extent.offset as usize;
    let before = disk.content(extent.file).and_then(|content| {
        let start = end.checked_sub(ANCHOR_BYTES as usize)?;
        content.get(start..end)
    });
    if before.is_some_and(|before| extent.anchor.matches(before)) {
        disk.fake_sync_one_in = 0;
        disk.write_at(extent.file, extent.offset, &extent.data, true);
    }
}
