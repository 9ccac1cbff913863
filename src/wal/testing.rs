//! An in-memory WAL directory, for tests and simulators. It can stall, fail, fill up and tear
//! writes.

use crate::file_name::FileName;
use crate::format::WrongKey;
use crate::outputs::{BLOCK, BatchWrite, WalJob, WalJobId};
use crate::replay::{Replay, ReplayReader};
use crate::settings::Cipher;
use crate::wal::Wal;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ShardId;
use trunkline_base::rng::Rng;
use trunkline_log::FileError;

/// In a crash, each sector of this size in an unfinished write is either kept or lost.
const SECTOR: usize = 512;

/// The files of all WALs of one server.
#[derive(Debug, Default)]
pub struct Disk {
    pub files: BTreeMap<FileName, Vec<u8>>,
    /// The last [`Replay::run`] that was stored.
    pub applied_run: u64,
    /// While this is set, no job is executed.
    pub is_stalled: bool,
    /// The number of upcoming jobs that fail. A failed write may have reached the file partly or
    /// completely.
    pub failures_left: u64,
    /// Creating a file fails if it would bring the total size beyond this.
    pub bytes_max: Option<u64>,
    /// The number of times that the page cache was lost.
    pub power_cuts: u64,
    jobs: VecDeque<(ShardId, DiskJob)>,
}

/// A WAL output for this disk. `WalJob::Append` is ignored here, because it belongs to the disk
/// that holds the segments.
#[derive(Debug)]
pub enum DiskJob {
    Write(BatchWrite),
    Job(WalJobId, WalJob),
}

/// A job with its result.
#[derive(Debug)]
pub struct DiskCompletion {
    pub shard: ShardId,
    pub job: DiskJob,
    pub result: Result<(), FileError>,
}

/// An insecure cipher for tests. It only hides the plaintext from a byte search.
#[derive(Debug)]
pub struct WeakCipher(pub u64);

impl Cipher for WeakCipher {
    fn apply(&self, wal: u64, batch: u64, body: &mut [u8]) {
        let mut rng = Rng::from_seed(self.0 ^ wal ^ batch.rotate_left(32));
        for chunk in body.chunks_mut(8) {
            let key = rng.next_u64().to_le_bytes();
            chunk
                .iter_mut()
                .zip(key)
                .for_each(|(byte, key)| *byte ^= key);
        }
    }
}

impl DiskCompletion {
    /// Reports the result to the WAL of [`DiskCompletion::shard`].
    pub fn report<O: Copy + Ord>(self, wal: &mut Wal<O>, now: MonoTime) {
        match self.job {
            DiskJob::Write(write) => wal.handle_write_result(write, self.result, now),
            DiskJob::Job(id, _) => wal.handle_job_result(id, self.result, now),
        }
    }
}

impl Disk {
    pub fn submit(&mut self, shard: ShardId, job: DiskJob) {
        self.jobs.push_back((shard, job));
    }

    pub fn bytes(&self) -> u64 {
        self.files.values().map(|file| file.len() as u64).sum()
    }

    /// Executes a random pending job.
    pub fn step(&mut self, rng: &mut Rng) -> Option<DiskCompletion> {
        let count = u32::try_from(self.jobs.len()).unwrap_or(u32::MAX);
        if self.is_stalled || count == 0 {
            return None;
        }
        let (shard, job) = self.jobs.remove(rng.below(count) as usize)?;
        let result = self.perform(&job, rng);
        Some(DiskCompletion { shard, job, result })
    }

    /// Executes a job immediately, for a caller that keeps its own queue.
    pub fn perform(&mut self, job: &DiskJob, rng: &mut Rng) -> Result<(), FileError> {
        if self.failures_left == 0 {
            return self.apply(job, || true);
        }
        self.failures_left -= 1;
        if !matches!(job, DiskJob::Job(_, WalJob::Create { .. })) {
            self.interrupt(job, rng);
        }
        Err(FileError::Failed)
    }

    /// Applies none of a job, all of it, or a random subset of its parts.
    pub fn tear(&mut self, job: &DiskJob, rng: &mut Rng) {
        let chance_in_eighths = [0, 4, 7, 8][rng.below(4) as usize];
        let _ = self.apply(job, || rng.below(8) < chance_in_eighths);
    }

    /// Applies none of a job, all of it, or a prefix of it, as a killed process would.
    pub fn interrupt(&mut self, job: &DiskJob, rng: &mut Rng) {
        let chance_in_eighths = [0, 4, 7, 8][rng.below(4) as usize];
        let mut continues = true;
        let _ = self.apply(job, || {
            continues &= rng.below(8) < chance_in_eighths;
            continues
        });
    }

    /// Simulates a power loss, which tears the pending jobs.
    pub fn crash(&mut self, rng: &mut Rng) {
        for (_, job) in std::mem::take(&mut self.jobs) {
            self.tear(&job, rng);
        }
        self.power_cuts += 1;
    }

    /// Simulates losing the page cache, by zeroing random sectors of the unsynced early logs.
    pub fn drop_page_cache(&mut self, rng: &mut Rng) {
        self.power_cuts += 1;
        // Startup has synced the early logs of earlier runs.
        let is_cached = |name: &FileName| name.is_early_log() && name.run == self.applied_run;
        let chance_in_eighths = [0, 1, 8][rng.below(3) as usize];
        for (_, file) in self.files.iter_mut().filter(|it| is_cached(it.0)) {
            file.chunks_mut(SECTOR)
                .filter(|_| rng.below(8) < chance_in_eighths)
                .for_each(|it| it.fill(0));
        }
    }

    pub fn page_cache(&self) -> u64 {
        self.power_cuts + 1
    }

    fn apply(
        &mut self,
        job: &DiskJob,
        mut is_applied: impl FnMut() -> bool,
    ) -> Result<(), FileError> {
        match job {
            DiskJob::Write(write) => {
                let bytes = write.bytes();
                let offset = write.offset;
                let numbers = [bytes.as_ptr().addr(), bytes.len(), to_usize(offset)];
                assert!(
                    write.file.is_early_log()
                        || numbers.iter().all(|number| number.is_multiple_of(BLOCK))
                );
                self.overwrite(write.file, offset, bytes, is_applied)?;
            }
            DiskJob::Job(_, WalJob::Zero { file, bytes }) => {
                self.overwrite(*file, 0, &blank(*bytes), is_applied)?;
            }
            DiskJob::Job(_, WalJob::Create { file: name, .. }) => {
                if self
                    .bytes_max
                    .is_some_and(|max| self.bytes() + name.bytes() > max)
                {
                    return Err(FileError::Full);
                }
                assert!(!self.files.contains_key(name), "{name} is there already");
                let file = is_applied().then(|| (*name, blank(name.bytes())));
                self.files.extend(file);
            }
            DiskJob::Job(_, WalJob::Put { file, bytes }) => {
                self.files
                    .extend(is_applied().then(|| (*file, bytes.clone())));
            }
            DiskJob::Job(_, WalJob::TruncateEarlyLog(name)) => {
                if let Some(file) = self.files.get_mut(name).filter(|_| is_applied()) {
                    file.truncate(to_usize(name.bytes()) - BLOCK);
                }
            }
            DiskJob::Job(_, WalJob::Remove(removed)) => {
                self.files
                    .retain(|name, _| name != removed || !is_applied());
            }
            DiskJob::Job(_, WalJob::RemoveEarlier { run }) => {
                self.files
                    .retain(|name, _| name.run >= *run || !is_applied());
            }
            DiskJob::Job(_, WalJob::Append { .. }) => {}
        }
        Ok(())
    }

    fn overwrite(
        &mut self,
        name: FileName,
        offset: u64,
        bytes: &[u8],
        mut is_applied: impl FnMut() -> bool,
    ) -> Result<(), FileError> {
        let file = self.files.get_mut(&name).ok_or(FileError::Failed)?;
        let target = &mut file[to_usize(offset)..][..bytes.len()];
        for (target, sector) in target.chunks_mut(SECTOR).zip(bytes.chunks(SECTOR)) {
            if is_applied() {
                target.copy_from_slice(sector);
            }
        }
        Ok(())
    }

    /// Replays all files, without changing them.
    pub fn replay(&self, cipher: Option<Arc<dyn Cipher>>) -> Result<Replay, WrongKey> {
        let mut reader = ReplayReader::new(self.applied_run, cipher);
        reader.set_page_cache(self.page_cache());
        for (name, bytes) in &self.files {
            reader.add_file(*name, bytes)?;
        }
        Ok(reader.finish())
    }

    /// Does what startup does once the extents are in their segments: stores the applied run, and
    /// vacates the unneeded files.
    pub fn finish_startup(&mut self, replay: &Replay) {
        self.applied_run = replay.run;
        for name in &replay.unneeded_files {
            self.files.remove(name);
            self.files.insert(name.vacated(), Vec::new());
        }
    }

    /// Whether any file contains `bytes`.
    pub fn contains(&self, bytes: &[u8]) -> bool {
        let contains_bytes =
            |file: &Vec<u8>| file.windows(bytes.len()).any(|window| window == bytes);
        self.files.values().any(contains_bytes)
    }
}

/// The contents of a file that has no batch.
pub fn blank(bytes: u64) -> Vec<u8> {
    let mut file = crate::BLANK_FILE_HEAD.to_vec();
    file.resize(to_usize(bytes), 0);
    file
}

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).expect("an in-memory file's size fits in a usize")
}
