//! Manages the files of a WAL: which one receives the next batch, and which are created, zeroed and
//! removed.
//!
//! ```text
//! new  ──► spare ──► head ──► used      The head receives the batches. A used file is retired
//!           │ ▲                 │       when no member and no stream needs its batches.
//!           │ └──── retired ────┘
//!           └──► removing ──► removed
//! ```
//!
//! All WALs together normally stay within a sixteenth of the volume and of `max_file_store`, and
//! within a quarter of `memory_limit`, because startup reads them into memory. In a cluster, they
//! exceed a quarter of the free space only for entries that are not in any segment.
//!
//! Invariants
//! - A spare is listed in a durable batch before it is written, so a replay notices if it is
//!   missing. The last block of the head is reserved for such a batch.
//! - A file is reused, zeroed or removed only after a durable batch says that it is not needed, and
//!   is removed only when the newest batch does not list it.
//! - An erasure overwrites deleted data in the files with zeros. It *taints* all files that have
//!   been written. It is complete when no file is tainted.

use crate::file_name::{FileName, SLOTS};
use crate::output_queue::{JobPurpose, OutputQueue};
use crate::outputs::{BLOCK, WalJob};
use crate::settings::WalSettings;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::FileError;

const BLOCK_BYTES: u64 = BLOCK as u64;
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The first write to allocated space also updates metadata. For batches of at least this size,
/// that costs less than prewriting the space with zeros.
const LARGE_BATCH_BYTES: u64 = 32 << 10;
/// The target number of used files. With this many, most entries in the oldest one have already
/// been stored in their streams' segments.
const TARGET_USED_FILES: usize = 3;
/// Retiring a file forces some streams to flush. Files grow if one fills up in less than this time
/// multiplied by the number of such streams. They do not grow more than necessary, because batches
/// queue in the disk behind the zeros of a new file.
const MIN_LIFETIME_PER_STREAM: Duration = Duration::from_millis(100);
/// A file that lasts this long is large enough for any number of streams.
const SUFFICIENT_LIFETIME: Duration = Duration::from_secs(5);
/// Files shrink if none is filled within this time.
const SHRINK_AFTER: Duration = Duration::from_secs(300);
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(1);
/// A file that is not urgently needed is retried after this many times `RETRY_AFTER`.
const LAZY_RETRY_FACTOR: u32 = 30;
/// Limits the average rate of zeroing caused by stream deletions, in bytes per second. Otherwise
/// frequent deletions would cause every byte of the other streams to be overwritten once more.
const ZEROED_BYTES_PER_SECOND: u64 = 2 << 20;
const ERASURE_COOLDOWN_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct FileRing {
    /// The template for file names. Only the slot and the length vary.
    name_template: FileName,
    pub(crate) bytes_max: u64,
    file_bytes_min: u64,
    /// The target file length for the current write rate.
    target_file_bytes: u64,
    /// Moving average of the batch size.
    avg_batch_bytes: u64,
    /// The files that have batches, oldest first. The last one is the head.
    used: VecDeque<WalFile>,
    spares: Vec<WalFile>,
    removing: Vec<WalFile>,
    creating: Option<FileName>,
    /// Whether the WAL could not continue without the last file that it requested.
    last_create_was_required: bool,
    /// Why the last attempt to create a file failed, and when that attempt ended.
    create_error: Option<FileError>,
    create_finished_at: MonoTime,
    /// Bit masks of the spares listed in the newest durable batch, and in the batch in flight.
    listed_spares: u64,
    listed_spares_in_flight: u64,
    head_since: MonoTime,
    shrink_at: MonoTime,
    retry_at: MonoTime,
    /// The size of a record that is waiting for space, or 0.
    pub(crate) blocked_record_bytes: u64,
    /// The number of streams that had bytes only in the most recently retired file.
    pub(crate) forced_streams: usize,
    /// Number of rotations since the last update or file operation from an owner.
    pub(crate) idle_rotations: usize,
    /// The numbers of erasures started and completed.
    pub(crate) erasures_started: u64,
    pub(crate) erasures_done: u64,
    /// No stream deletion starts an erasure before this time.
    pub(crate) erasure_cooldown_end: MonoTime,
}

#[derive(Debug, Default)]
struct WalFile {
    name: FileName,
    /// The number of the file's first batch, and the offset of the next batch.
    first_batch: u64,
    end: u64,
    /// The file contains only zeros beyond this offset.
    dirty_end: u64,
    is_tainted: bool,
    has_failed: bool,
    /// A background job on this file is in flight.
    is_busy: bool,
    retry_at: MonoTime,
}

/// The parts of the WAL's state that file management depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileDemand {
    /// The bytes needed to rewrite all live data.
    pub(crate) live_bytes: u64,
    /// There is something to write, or soon will be.
    pub(crate) needs_files: bool,
    /// Something cannot be written until there is another file.
    pub(crate) is_blocked: bool,
    pub(crate) is_stopping: bool,
    /// The WAL is stopping and has nothing to keep, so all files are removed.
    pub(crate) is_closing: bool,
    pub(crate) is_writing: bool,
}

/// The batches that should be retired now.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RetirementTarget {
    pub(crate) first_kept: u64,
    /// The WAL must not wait for the streams and members to release their data.
    pub(crate) is_urgent: bool,
}

impl WalFile {
    fn bit(&self) -> u64 {
        1 << self.name.slot
    }

    /// The bytes available for batches. The last block is reserved for the end block, a marker that
    /// follows the last batch.
    fn capacity(&self) -> u64 {
        self.name.bytes() - BLOCK_BYTES - self.end
    }
}

impl FileRing {
    pub(crate) fn new(settings: &WalSettings) -> FileRing {
        let file_bytes_min = settings
            .file_bytes_min
            .next_multiple_of(BLOCK_BYTES)
            .max(5 * BLOCK_BYTES);

        FileRing {
            name_template: FileName {
                run: settings.run,
                wal_id: settings.id,
                slot: 0,
                kib: 0,
            },
            bytes_max: settings.bytes_max,
            file_bytes_min,
            target_file_bytes: file_bytes_min,
            shrink_at: MonoTime::NEVER,
            retry_at: MonoTime::NEVER,
            ..FileRing::default()
        }
    }

    fn all_files(&self) -> impl Iterator<Item = &WalFile> {
        self.used.iter().chain(&self.spares).chain(&self.removing)
    }

    /// The total size of all files.
    pub(crate) fn bytes(&self) -> u64 {
        self.all_files().map(|file| file.name.bytes()).sum()
    }

    /// The bytes in excess of both the limit and the two files that are always kept.
    pub(crate) fn surplus_bytes(&self) -> u64 {
        let allowed_bytes = self.bytes_max.max(2 * self.target_file_bytes);
        self.bytes().saturating_sub(allowed_bytes)
    }

    fn active_bytes(&self) -> u64 {
        let active = self.used.iter().chain(&self.spares);
        active.map(|file| file.name.bytes()).sum()
    }

    /// Whether writing can continue without a new file.
    pub(crate) fn can_rotate(&self) -> bool {
        self.used.len() + self.spares.len() >= 2
    }

    pub(crate) fn next_time(&self) -> MonoTime {
        self.shrink_at.min(self.retry_at)
    }

    /// The largest file size that the limit allows. A full ring plus one replacement file must fit.
    fn target_file_bytes_max(&self) -> u64 {
        let share = self.bytes_max / (TARGET_USED_FILES as u64 + 2) / BLOCK_BYTES * BLOCK_BYTES;
        share.min(FILE_BYTES_MAX).max(self.file_bytes_min)
    }

    fn is_oversize(&self, file: &WalFile, live_bytes: u64) -> bool {
        file.name.bytes() > self.target_file_bytes.max(live_bytes / 2)
    }

    /// Whether the file has had a failed write, or is too large to keep.
    fn is_unsuitable(&self, file: &WalFile, live_bytes: u64) -> bool {
        file.has_failed || self.is_oversize(file, live_bytes)
    }

    fn is_well_sized(&self, file: &WalFile, live_bytes: u64) -> bool {
        file.name.bytes() >= self.target_file_bytes && !self.is_unsuitable(file, live_bytes)
    }

    fn is_too_large(&self, live_bytes: u64) -> bool {
        self.active_bytes() > self.bytes_max.max(4 * live_bytes)
    }

    /// Whether the WAL has cycled through all of its files just to rewrite the same data.
    fn is_cycling(&self) -> bool {
        self.idle_rotations > self.used.len() + self.spares.len()
    }

    /// The space that the waiting record needs in a file: for itself, for its batch's header, for
    /// the batch that lists a spare, and for an end block.
    fn needed_bytes(&self) -> u64 {
        self.blocked_record_bytes.next_multiple_of(BLOCK_BYTES) + 3 * BLOCK_BYTES
    }

    /// Whether any spare is large enough for the waiting record.
    fn has_fitting_spare(&self) -> bool {
        let needed = self.needed_bytes();
        self.spares.iter().any(|file| file.name.bytes() >= needed)
    }

    /// Raises the target file length to at least `bytes`.
    fn grow_target(&mut self, bytes: u64) {
        self.target_file_bytes = self.target_file_bytes.max(bytes);
    }

    /// The best spare that can accept `bytes` now.
    fn find_usable_spare(
        &self,
        bytes: u64,
        live_bytes: u64,
        can_list_spare: bool,
    ) -> Option<usize> {
        let usable = self.spares.iter().enumerate().filter(|(_, file)| {
            let is_listed = self.listed_spares & file.bit() != 0 || !can_list_spare;
            is_listed && !file.is_tainted && file.name.bytes() >= bytes
        });
        let best =
            usable.max_by_key(|(_, file)| (!file.has_failed, self.is_well_sized(file, live_bytes)));
        best.map(|(index, _)| index)
    }

    fn rotate_to(&mut self, spare: usize, number: u64, now: MonoTime) {
        let mut file = self.spares.swap_remove(spare);
        assert!(!file.is_busy, "a file that is being zeroed takes no batch");
        file.first_batch = number;
        file.end = 0;
        self.used.push_back(file);

        self.head_since = now;
        self.idle_rotations += 1;
        if self.target_file_bytes > self.file_bytes_min {
            self.shrink_at = now.after(SHRINK_AFTER);
        }
    }

    /// Whether a file of the target length would fill up too soon, at the rate at which `head` did.
    fn fills_too_fast(&self, head: &WalFile, now: MonoTime) -> bool {
        let streams = u32::try_from(self.forced_streams.max(1)).unwrap_or(u32::MAX);
        let min_lifetime = (MIN_LIFETIME_PER_STREAM * streams).min(SUFFICIENT_LIFETIME);
        let size_ratio = head.name.bytes() as f64 / self.target_file_bytes as f64;
        now.since(self.head_since) < min_lifetime.mul_f64(size_ratio)
    }

    /// Starts a new file with batch `number`, if that is due and possible.
    pub(crate) fn rotate(&mut self, number: u64, live_bytes: u64, now: MonoTime) {
        let needed = self.needed_bytes();
        let head = self.used.back();
        let is_filled = head.is_none_or(|head| head.capacity() + BLOCK_BYTES < needed);
        let is_tainted = head.is_some_and(|head| head.is_tainted);
        let is_oversize = head.is_some_and(|head| self.is_oversize(head, live_bytes));
        if !(is_filled || is_tainted || is_oversize) {
            return;
        }

        let can_list_spare = head.is_some_and(|head| head.capacity() > 0);
        let Some(spare) = self.find_usable_spare(needed, live_bytes, can_list_spare) else {
            return;
        };

        if is_filled && head.is_some_and(|head| self.fills_too_fast(head, now)) {
            self.grow_target(self.target_file_bytes_max().min(self.target_file_bytes * 4));
        }
        if is_filled || is_tainted || self.is_well_sized(&self.spares[spare], live_bytes) {
            self.rotate_to(spare, number, now);
        }
    }

    /// The maximum size of a batch with records. Returns `None` if not even an empty batch fits.
    pub(crate) fn capacity(&self) -> Option<u64> {
        self.used.back()?.capacity().checked_sub(BLOCK_BYTES)
    }

    /// The number of the first batch in the files.
    pub(crate) fn first_batch(&self) -> u64 {
        self.used.front().map_or(0, |file| file.first_batch)
    }

    /// The spares to list in a batch that needs no batch before `oldest`.
    pub(crate) fn spares_mask(&self, oldest: u64) -> u64 {
        let pairs = self.used.iter().zip(self.used.iter().skip(1));
        let retired = pairs.filter(|(_, next)| next.first_batch <= oldest);
        let files = retired.map(|(file, _)| file).chain(&self.spares);
        files.fold(0, |mask, file| mask | file.bit())
    }

    /// Whether a batch that lists `spares` would make another file available for writing.
    pub(crate) fn would_free_file(&self, spares: u64, oldest: u64) -> bool {
        spares & !self.listed_spares != 0 || self.is_first_file_retired(oldest)
    }

    /// Whether the first used file is not the head, and has only batches before `oldest`.
    fn is_first_file_retired(&self, oldest: u64) -> bool {
        let second = self.used.get(1);
        second.is_some_and(|file| file.first_batch <= oldest)
    }

    /// Whether a file's removal is waiting for a batch that does not list it.
    pub(crate) fn has_blocked_removal(&self) -> bool {
        let is_listed = |file: &WalFile| self.listed_spares & file.bit() != 0;
        self.removing.iter().any(is_listed)
    }

    /// Allocates the file and offset for a batch that lists `spares`. `bytes` includes its end
    /// block.
    pub(crate) fn allocate(&mut self, bytes: u64, spares: u64) -> (FileName, u64) {
        let head = self
            .used
            .back_mut()
            .expect("the head had capacity for this batch");
        let offset = head.end;
        let bytes = bytes - BLOCK_BYTES;
        assert!(bytes <= head.capacity(), "a batch stays within its file");
        assert!(
            bytes.is_multiple_of(BLOCK_BYTES),
            "a batch shares no block with the next one"
        );

        head.end += bytes;
        self.avg_batch_bytes = (3 * self.avg_batch_bytes + bytes) / 4;
        head.dirty_end = head.dirty_end.max(head.end + BLOCK_BYTES);
        self.listed_spares_in_flight = spares;
        (head.name, offset)
    }

    /// Allocates another location for a batch whose write has failed.
    pub(crate) fn reallocate(
        &mut self,
        number: u64,
        bytes: u64,
        now: MonoTime,
    ) -> Option<(FileName, u64)> {
        let head = self.used.back_mut()?;
        head.has_failed = true;
        let is_tainted = head.is_tainted;

        let spare = self.find_usable_spare(bytes + BLOCK_BYTES, 0, false)?;
        self.rotate_to(spare, number, now);
        self.used.back_mut()?.is_tainted = is_tainted;
        Some(self.allocate(bytes, self.listed_spares_in_flight))
    }

    /// Records that the batch in flight is durable.
    pub(crate) fn handle_batch_durable(&mut self, oldest: u64) {
        self.listed_spares = std::mem::take(&mut self.listed_spares_in_flight);
        while self.is_first_file_retired(oldest) {
            self.spares.extend(self.used.pop_front());
        }
    }

    /// Decides which of the used files should be retired now.
    pub(crate) fn retirement_target(&self, demand: FileDemand) -> Option<RetirementTarget> {
        let head = self.used.back()?;
        let target = |first_kept, is_urgent| {
            Some(RetirementTarget {
                first_kept,
                is_urgent,
            })
        };

        // An erasure or a shutdown is waiting for these files.
        if let Some(first) = self.first_batch_after(|file| file.is_tainted || demand.is_closing) {
            return target(first, true);
        }
        if self.is_cycling() && !head.is_tainted {
            return None;
        }

        // The head needs a successor. Creating a large file may take longer than filling a small
        // one.
        let second_file_start = self.used.get(1)?.first_batch;
        let is_half_full = head.end >= head.name.bytes() / 2;
        let is_late = is_half_full && 2 * demand.live_bytes <= self.active_bytes();
        let awaits_file =
            self.creating.is_some() && self.used.len() <= TARGET_USED_FILES && !is_late;
        if self.spares.is_empty() && !awaits_file {
            let is_urgent = is_half_full || self.create_error.is_some() || demand.is_blocked;
            return target(second_file_start, is_urgent || head.is_tainted);
        }

        // Without urgency, shrink the ring, and replace unsuitable files.
        if self.used.len() > 2 && self.is_too_large(demand.live_bytes) {
            return target(second_file_start, false);
        }
        let first = self.first_batch_after(|file| self.is_unsuitable(file, demand.live_bytes))?;
        target(first, false)
    }

    /// The first batch after the last used file that matches. The head, which must exist, is
    /// skipped.
    fn first_batch_after(&self, matches: impl Fn(&WalFile) -> bool) -> Option<u64> {
        let index = self.used.range(..self.used.len() - 1).rposition(matches)?;
        Some(self.used[index + 1].first_batch)
    }

    pub(crate) fn is_erasing(&self) -> bool {
        self.erasures_done < self.erasures_started
    }

    pub(crate) fn start_erasure(&mut self, now: MonoTime) {
        let bytes_to_zero: u64 = self.all_files().map(|file| file.dirty_end).sum();
        let cooldown = Duration::from_secs(bytes_to_zero / ZEROED_BYTES_PER_SECOND);
        self.erasure_cooldown_end = now.after(cooldown.min(ERASURE_COOLDOWN_MAX));

        self.erasures_started += 1;
        let files = self.used.iter_mut().chain(&mut self.spares);
        for file in files.chain(&mut self.removing) {
            file.is_tainted = file.dirty_end > 0;
        }
    }

    /// Submits the background jobs that are due.
    pub(crate) fn maintain<O>(
        &mut self,
        demand: FileDemand,
        now: MonoTime,
        outputs: &mut OutputQueue<O>,
    ) {
        self.retry_at = MonoTime::NEVER;
        let new_file_bytes = self.adjust_target(demand.live_bytes, now);
        self.drop_surplus(demand);

        // Only one file is zeroed at a time, because batches queue in the disk behind the zeros.
        if !self.spares.iter().any(|file| file.is_busy)
            && let Some(file) = self.spares.iter_mut().find(|file| file.is_tainted)
        {
            file.is_busy = true;
            let bytes = file.dirty_end;
            let file = file.name;
            outputs.push_job(JobPurpose::Zero(file), WalJob::Zero { file, bytes });
        }

        // A file is removed only once neither the newest batch nor the one in flight lists it.
        let listed = self.listed_spares | self.listed_spares_in_flight;
        for file in &mut self.removing {
            if file.retry_at > now {
                self.retry_at = self.retry_at.min(file.retry_at);
            } else if listed & file.bit() == 0 && !std::mem::replace(&mut file.is_busy, true) {
                outputs.push_job(JobPurpose::Remove(file.name), WalJob::Remove(file.name));
            }
        }

        if self.creating.is_none() && !demand.is_closing && self.needs_new_file(demand) {
            self.create_file(new_file_bytes, demand, now, outputs);
        }

        if self.is_erasing() && !self.all_files().any(|file| file.is_tainted) {
            self.erasures_done = self.erasures_started;
        }
    }

    /// Adapts the target file length to the live data and the waiting record. Returns the length
    /// for a new file, which exceeds the target if there is much live data.
    fn adjust_target(&mut self, live_bytes: u64, now: MonoTime) -> u64 {
        if self.shrink_at <= now {
            // If rewriting all live data filled a file, the files would grow again immediately.
            let sufficient = (2 * live_bytes)
                .next_power_of_two()
                .max(self.file_bytes_min);
            self.target_file_bytes = self.target_file_bytes.min(sufficient);
            self.shrink_at = MonoTime::NEVER;
        }

        let bytes_for_live = (live_bytes / 8).next_power_of_two();
        self.grow_target(bytes_for_live.min(self.target_file_bytes_max()));
        if self.needed_bytes() > self.target_file_bytes / 2 {
            self.grow_target((2 * self.needed_bytes()).next_power_of_two());
        }
        self.target_file_bytes.max(bytes_for_live)
    }

    /// Schedules the removal of files that are not needed.
    fn drop_surplus(&mut self, demand: FileDemand) {
        if demand.is_closing {
            let idle = self.spares.extract_if(.., |file| !file.is_busy);
            self.removing.extend(idle);
            let is_last = self.all_files().count() == 1 && self.creating.is_none();
            if is_last && !demand.is_writing {
                self.removing.extend(self.used.pop_back());
                self.listed_spares = 0;
            }
            return;
        }

        while self.spares.len() > 1
            && let Some(index) = self.find_surplus_spare(demand.live_bytes)
        {
            self.removing.push(self.spares.swap_remove(index));
        }
    }

    /// An unwanted spare for which another one can stand in. Prefers one that is badly sized.
    fn find_surplus_spare(&self, live_bytes: u64) -> Option<usize> {
        let is_well_sized = |file: &WalFile| self.is_well_sized(file, live_bytes);
        let surplus = self.spares.iter().enumerate().filter(|(_, file)| {
            let mut others = self.spares.iter().filter(|other| other.name != file.name);
            let has_better =
                others.any(|other| is_well_sized(other) || other.name.kib >= file.name.kib);
            let is_unwanted = !is_well_sized(file) || self.is_too_large(live_bytes);
            !file.is_busy && has_better && is_unwanted
        });
        let (index, _) = surplus.min_by_key(|(_, file)| is_well_sized(file))?;
        Some(index)
    }

    fn needs_new_file(&self, demand: FileDemand) -> bool {
        if self.used.is_empty() && !demand.needs_files {
            return false;
        }
        if demand.is_blocked && !self.has_fitting_spare() {
            return true;
        }
        if !self.can_rotate() {
            return !demand.is_stopping || self.is_erasing();
        }

        // Writing can continue without a new file, so one is only created to improve the ring.
        let live_bytes = demand.live_bytes;
        let mut spares = self.spares.iter();
        if demand.is_stopping || spares.any(|file| self.is_well_sized(file, live_bytes)) {
            return false;
        }

        let bytes = self.active_bytes();
        let is_allowed = bytes + self.target_file_bytes <= self.bytes_max;
        if self.spares.is_empty() {
            2 * live_bytes > bytes
                || self.is_cycling()
                || (self.used.len() < TARGET_USED_FILES && is_allowed)
        } else {
            is_allowed
                || self
                    .spares
                    .iter()
                    .all(|file| self.is_unsuitable(file, live_bytes))
        }
    }

    fn create_file<O>(
        &mut self,
        mut bytes: u64,
        demand: FileDemand,
        now: MonoTime,
        outputs: &mut OutputQueue<O>,
    ) {
        let is_urgent = demand.is_blocked || self.is_erasing() && !self.can_rotate();
        let is_needed = is_urgent || demand.live_bytes > 0 && !self.can_rotate();
        if is_needed && self.create_error.is_some() {
            // A full disk may still have space for the smallest useful file.
            bytes = bytes.min(self.needed_bytes().max(self.file_bytes_min));
            // Retry immediately if the failed attempt was not allowed to use the disk's reserve.
            if !self.last_create_was_required {
                self.create_error = None;
            }
        }

        // Back off after a failure.
        if self.create_error.is_some() {
            let delay = RETRY_AFTER * if is_urgent { 1 } else { LAZY_RETRY_FACTOR };
            let due = self.create_finished_at.after(delay);
            if due > now {
                self.retry_at = self.retry_at.min(due);
                return;
            }
        }

        self.last_create_was_required = is_needed;
        let used_slots = self.all_files().fold(0, |mask, file| mask | file.bit());
        let Some(slot) = (0..SLOTS).find(|slot| used_slots & (1 << slot) == 0) else {
            self.create_error = Some(FileError::Full);
            self.create_finished_at = now;
            self.retry_at = self.retry_at.min(now.after(RETRY_AFTER));
            return;
        };

        let kib = u32::try_from(bytes >> 10).expect("a file is far smaller than 4 TiB");
        let file = FileName {
            slot,
            kib,
            ..self.name_template
        };
        self.creating = Some(file);
        let job = WalJob::Create {
            file,
            is_needed,
            is_prewritten: self.avg_batch_bytes < LARGE_BATCH_BYTES,
        };
        outputs.push_job(JobPurpose::Create(file), job);
    }

    /// Why no file is available for a record that is waiting for one.
    pub(crate) fn allocation_error(&self) -> Option<FileError> {
        let error = self.create_error?;
        (!self.has_fitting_spare()).then_some(error)
    }

    pub(crate) fn handle_created(
        &mut self,
        name: FileName,
        result: Result<(), FileError>,
        now: MonoTime,
    ) {
        self.creating = None;
        self.create_error = result.err();
        self.create_finished_at = now;
        if result.is_err() {
            return;
        }

        self.idle_rotations = 0;
        self.spares.push(WalFile {
            name,
            ..WalFile::default()
        });
    }

    /// Allows another attempt to create a file, because other files have been removed from the
    /// disk.
    pub(crate) fn handle_space_freed(&mut self) {
        self.create_error = None;
    }

    /// Handles the result of zeroing a file. A file that cannot be zeroed is removed.
    pub(crate) fn handle_zeroed(&mut self, name: FileName, succeeded: bool) {
        let index = self.spares.iter().position(|file| file.name == name);
        let mut file = self
            .spares
            .remove(index.expect("a spare is not removed while it is being zeroed"));
        file.is_busy = false;
        if succeeded {
            file.dirty_end = 0;
            file.is_tainted = false;
            self.spares.push(file);
        } else {
            self.removing.push(file);
        }
    }

    pub(crate) fn handle_removed(&mut self, name: FileName, succeeded: bool, now: MonoTime) {
        self.removing.retain_mut(|file| {
            if file.name == name {
                file.is_busy = false;
                file.retry_at = now.after(RETRY_AFTER);
            }
            file.name != name || !succeeded
        });
    }

    /// `oldest` is the first batch that a replay needs, and `next` is the batch that is filled
    /// next.
    pub(crate) fn check_invariants(&self, oldest: u64, next: u64) {
        let Self {
            used,
            removing,
            creating,
            listed_spares,
            // No invariants to check.
            name_template: _,
            bytes_max: _,
            file_bytes_min: _,
            target_file_bytes: _,
            avg_batch_bytes: _,
            spares: _,
            last_create_was_required: _,
            create_error: _,
            create_finished_at: _,
            listed_spares_in_flight: _,
            head_since: _,
            shrink_at: _,
            retry_at: _,
            blocked_record_bytes: _,
            forced_streams: _,
            idle_rotations: _,
            erasures_started: _,
            erasures_done: _,
            erasure_cooldown_end: _,
        } = self;

        let slots = self.all_files().fold(0_u64, |mask, file| mask | file.bit());
        assert_eq!(
            slots.count_ones() as usize,
            self.all_files().count(),
            "each file has a slot of its own"
        );
        assert!(creating.is_none_or(|name| slots & 1 << name.slot == 0));

        assert!(used.iter().is_sorted_by_key(|file| file.first_batch));
        assert!(
            oldest == 0 || self.first_batch() <= oldest || self.first_batch() + 1 >= next,
            "the needed batches are in files"
        );

        for file in used {
            assert!(file.first_batch <= next && file.end <= file.dirty_end.min(file.name.bytes()));
            assert!(!file.is_busy, "a file in use is neither zeroed nor removed");
        }
        for file in removing.iter().filter(|file| file.is_busy) {
            assert_eq!(
                *listed_spares & file.bit(),
                0,
                "the newest batch names no file that is removed"
            );
        }

        assert!(
            self.is_erasing() || self.all_files().all(|file| !file.is_tainted),
            "an erasure leaves no file tainted"
        );
    }
}
