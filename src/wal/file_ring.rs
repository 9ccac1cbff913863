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
//! Invariants
//! - A spare is listed in a durable batch before it is written, so a replay notices if it is
//!   missing. The last block of the head is reserved for such a batch.
//! - A file is reused, zeroed or removed only after a durable batch says that it is not needed, and
//!   is removed only when the newest batch does not list it.
//! - An erasure overwrites deleted data in the files with zeros. It *taints* all files that have
//!   been written. It is complete when no file is tainted.

use crate::file_name::{FileName, SLOTS};
use crate::output_queue::{ChorePurpose, OutputQueue};
use crate::outputs::{BLOCK, Chore};
use crate::settings::Settings;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::FileError;

const BLOCK_BYTES: u64 = BLOCK as u64;
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The first write to allocated space also updates metadata. For batches of at least this size,
/// that costs less than prewriting the space with zeros.
const LARGE_BATCH_BYTES: u64 = 32 << 10;
/// The target number of used files. With this many, most entries in the oldest one have already
/// been stored in their streams' segments.
const USED_FILES: usize = 3;
/// Retiring a file forces some streams to flush. Files grow if one fills up in less than this time
/// multiplied by the number of such streams. They do not grow more than necessary, because batches
/// queue in the disk behind the zeros of a new file.
const LIFE_PER_STREAM: Duration = Duration::from_millis(100);
/// A file that lasts this long is large enough for any number of streams.
const LIFE_ENOUGH: Duration = Duration::from_secs(5);
/// Files shrink if none is filled within this time.
const SHRINK_AFTER: Duration = Duration::from_secs(300);
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(1);
/// A file that is not urgently needed is retried after this many times `RETRY_AFTER`.
const PATIENT_RETRIES: u32 = 30;
/// Limits the average rate of zeroing caused by stream deletions, in bytes per second. Otherwise
/// frequent deletions would cause every byte of the other streams to be overwritten once more.
const ZEROS_A_SECOND: u64 = 2 << 20;
const ERASURE_PAUSE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct FileRing {
    /// The template for file names. Only the slot and the length vary.
    name: FileName,
    pub(crate) bytes_max: u64,
    file_bytes_min: u64,
    /// The target file length for the current write rate.
    pace: u64,
    /// Moving average of the batch size.
    batch_bytes: u64,
    /// The files that have batches, oldest first. The last one is the head.
    used: VecDeque<File>,
    spares: Vec<File>,
    leaving: Vec<File>,
    making: Option<FileName>,
    /// Whether the WAL could not continue without the last file that it requested.
    was_needed: bool,
    /// Why the last attempt to create a file failed, and when.
    unmade: Option<(FileError, Now)>,
    /// Bit masks of the spares listed in the newest durable batch, and in the batch in flight.
    announced: u64,
    announcing: u64,
    head_since: Now,
    shrink_at: Now,
    retry_at: Now,
    /// The size of a record that is waiting for space, or 0.
    pub(crate) unfit: u64,
    /// The number of streams that had bytes only in the most recently retired file.
    pub(crate) hurried: usize,
    /// Number of rotations since the last update or file operation from an owner.
    pub(crate) own_rotations: usize,
    /// The numbers of erasures started and completed.
    pub(crate) erasures_begun: u64,
    pub(crate) erasures_done: u64,
    /// No stream deletion starts an erasure before this time.
    pub(crate) erasure_pause_end: Now,
}

#[derive(Debug)]
struct File {
    name: FileName,
    /// The number of the file's first batch, and the offset of the next batch.
    first: u64,
    end: u64,
    /// The file contains only zeros beyond this offset.
    written: u64,
    is_tainted: bool,
    has_failed: bool,
    /// A background job on this file is in flight.
    is_busy: bool,
    retry_at: Now,
}

/// The parts of the WAL's state that file management depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileDemand {
    /// The bytes needed to rewrite all live data.
    pub(crate) live: u64,
    /// There is something to write, or soon will be.
    pub(crate) wants_files: bool,
    /// Something cannot be written until there is another file.
    pub(crate) is_blocked: bool,
    pub(crate) is_stopping: bool,
    /// The WAL is stopping and has nothing to keep, so all files are removed.
    pub(crate) is_closing: bool,
    pub(crate) is_writing: bool,
}

impl File {
    fn bit(&self) -> u64 {
        1 << self.name.slot
    }

    /// The bytes available for batches. The last block is reserved for the end block, a marker that
    /// follows the last batch.
    fn room(&self) -> u64 {
        self.name.bytes() - BLOCK_BYTES - self.end
    }
}

impl FileRing {
    pub(crate) fn new(settings: &Settings) -> FileRing {
        let file_bytes_min = settings.file_bytes_min.next_multiple_of(BLOCK_BYTES);
        let file_bytes_min = file_bytes_min.max(5 * BLOCK_BYTES);
        FileRing {
            name: FileName {
                run: settings.run,
                wal: settings.id,
                slot: 0,
                kib: 0,
            },
            bytes_max: settings.bytes_max,
            file_bytes_min,
            pace: file_bytes_min,
            batch_bytes: 0,
            used: VecDeque::new(),
            spares: Vec::new(),
            leaving: Vec::new(),
            making: None,
            was_needed: false,
            unmade: None,
            announced: 0,
            announcing: 0,
            head_since: Now::ZERO,
            shrink_at: Now::NEVER,
            retry_at: Now::NEVER,
            unfit: 0,
            hurried: 0,
            own_rotations: 0,
            erasures_begun: 0,
            erasures_done: 0,
            erasure_pause_end: Now::ZERO,
        }
    }

    fn all(&self) -> impl Iterator<Item = &File> {
        self.used.iter().chain(&self.spares).chain(&self.leaving)
    }

    /// The total size of all files.
    pub(crate) fn bytes(&self) -> u64 {
        self.all().map(|file| file.name.bytes()).sum()
    }

    /// The bytes in excess of both the limit and the two files that are always kept.
    pub(crate) fn surplus_bytes(&self) -> u64 {
        let kept = self.bytes_max.max(2 * self.pace);
        self.bytes().saturating_sub(kept)
    }

    fn staying_bytes(&self) -> u64 {
        let staying = self.used.iter().chain(&self.spares);
        staying.map(|file| file.name.bytes()).sum()
    }

    /// Whether writing can continue without a new file.
    pub(crate) fn can_rotate(&self) -> bool {
        self.used.len() + self.spares.len() >= 2
    }

    pub(crate) fn next_time(&self) -> Now {
        self.shrink_at.min(self.retry_at)
    }

    /// The largest file size that the limit allows. A full ring plus one replacement file must fit.
    fn pace_max(&self) -> u64 {
        let share = self.bytes_max / (USED_FILES as u64 + 2) / BLOCK_BYTES * BLOCK_BYTES;
        share.min(FILE_BYTES_MAX).max(self.file_bytes_min)
    }

    fn is_oversize(&self, file: &File, live: u64) -> bool {
        file.name.bytes() > self.pace.max(live / 2)
    }

    fn is_right(&self, file: &File, live: u64) -> bool {
        file.name.bytes() >= self.pace && !self.is_oversize(file, live) && !file.has_failed
    }

    fn is_too_large(&self, live: u64) -> bool {
        self.staying_bytes() > self.bytes_max.max(4 * live)
    }

    /// Whether the WAL has cycled through all of its files just to rewrite the same data.
    fn is_circling(&self) -> bool {
        self.own_rotations > self.used.len() + self.spares.len()
    }

    /// The space that the waiting record needs in a file: for itself, for its batch's header, for
    /// the batch that lists a spare, and for an end block.
    fn needed(&self) -> u64 {
        self.unfit.next_multiple_of(BLOCK_BYTES) + 3 * BLOCK_BYTES
    }

    /// The best spare that can accept `bytes` now.
    fn usable(&self, bytes: u64, live: u64, can_announce: bool) -> Option<usize> {
        let usable = self.spares.iter().enumerate().filter(|(_, file)| {
            let is_known = self.announced & file.bit() != 0 || !can_announce;
            is_known && !file.is_tainted && file.name.bytes() >= bytes
        });
        let best = usable.max_by_key(|(_, file)| (!file.has_failed, self.is_right(file, live)));
        best.map(|(place, _)| place)
    }

    fn rotate_to(&mut self, spare: usize, number: u64, now: Now) {
        let mut file = self.spares.swap_remove(spare);
        assert!(!file.is_busy, "a file that is being zeroed takes no batch");
        file.first = number;
        file.end = 0;
        self.used.push_back(file);
        self.head_since = now;
        self.own_rotations += 1;
        if self.pace > self.file_bytes_min {
            self.shrink_at = now.after(SHRINK_AFTER);
        }
    }

    /// Whether a file of the target length would fill up too soon, at the rate at which `head` did.
    fn is_outpaced(&self, head: &File, now: Now) -> bool {
        let streams = u32::try_from(self.hurried.max(1)).unwrap_or(u32::MAX);
        let wanted = (LIFE_PER_STREAM * streams).min(LIFE_ENOUGH);
        let share = head.name.bytes() as f64 / self.pace as f64;
        now.since(self.head_since) < wanted.mul_f64(share)
    }

    /// Starts a new file with batch `number`, if that is due and possible.
    pub(crate) fn rotate(&mut self, number: u64, live: u64, now: Now) {
        let needed = self.needed();
        let head = self.used.back();
        let is_filled = head.is_none_or(|head| head.room() + BLOCK_BYTES < needed);
        let is_tainted = head.is_some_and(|head| head.is_tainted);
        let is_oversize = head.is_some_and(|head| self.is_oversize(head, live));
        if !(is_filled || is_tainted || is_oversize) {
            return;
        }
        let can_announce = head.is_some_and(|head| head.room() > 0);
        let Some(spare) = self.usable(needed, live, can_announce) else {
            return;
        };
        if is_filled && head.is_some_and(|head| self.is_outpaced(head, now)) {
            self.pace = self.pace.max(self.pace_max().min(self.pace * 4));
        }
        if is_filled || is_tainted || self.is_right(&self.spares[spare], live) {
            self.rotate_to(spare, number, now);
        }
    }

    /// The maximum size of a batch with records. Returns `None` if not even an empty batch fits.
    pub(crate) fn room(&self) -> Option<u64> {
        self.used.back()?.room().checked_sub(BLOCK_BYTES)
    }

    /// The number of the first batch in the files.
    pub(crate) fn first(&self) -> u64 {
        self.used.front().map_or(0, |file| file.first)
    }

    /// The spares to list in a batch that needs no batch before `oldest`.
    pub(crate) fn spares_with(&self, oldest: u64) -> u64 {
        let pairs = self.used.iter().zip(self.used.iter().skip(1));
        let retired = pairs.filter(|(_, next)| next.first <= oldest);
        let all = retired.map(|(file, _)| file).chain(&self.spares);
        all.fold(0, |mask, file| mask | file.bit())
    }

    /// Whether a batch that lists `spares` would make another file available for writing.
    pub(crate) fn gains_by(&self, spares: u64, oldest: u64) -> bool {
        spares & !self.announced != 0 || self.used.get(1).is_some_and(|it| it.first <= oldest)
    }

    /// Whether a file's removal is waiting for a batch that does not list it.
    pub(crate) fn wants_to_remove(&self) -> bool {
        let is_named = |file: &File| self.announced & file.bit() != 0;
        self.leaving.iter().any(is_named)
    }

    /// Allocates the file and offset for a batch that lists `spares`. `bytes` includes its end
    /// block.
    pub(crate) fn place(&mut self, bytes: u64, spares: u64) -> (FileName, u64) {
        let head = self.used.back_mut().expect("the head had capacity for this batch");
        let offset = head.end;
        let bytes = bytes - BLOCK_BYTES;
        assert!(bytes <= head.room(), "a batch stays within its file");
        assert!(
            bytes.is_multiple_of(BLOCK_BYTES),
            "a batch shares no block with the next one"
        );
        head.end += bytes;
        self.batch_bytes = (3 * self.batch_bytes + bytes) / 4;
        head.written = head.written.max(head.end + BLOCK_BYTES);
        self.announcing = spares;
        (head.name, offset)
    }

    /// Allocates another location for a batch whose write has failed.
    pub(crate) fn replace(&mut self, number: u64, bytes: u64, now: Now) -> Option<(FileName, u64)> {
        let head = self.used.back_mut()?;
        head.has_failed = true;
        let is_tainted = head.is_tainted;
        let spare = self.usable(bytes + BLOCK_BYTES, 0, false)?;
        self.rotate_to(spare, number, now);
        self.used.back_mut()?.is_tainted = is_tainted;
        Some(self.place(bytes, self.announcing))
    }

    /// Records that the batch in flight is durable.
    pub(crate) fn written(&mut self, oldest: u64) {
        self.announced = std::mem::take(&mut self.announcing);
        while self.used.get(1).is_some_and(|next| next.first <= oldest) {
            self.spares.extend(self.used.pop_front());
        }
    }

    /// Returns the number of a batch before which everything should be retired now. The flag says
    /// whether this is urgent, so that the WAL must not wait for the streams and members to release
    /// their data.
    pub(crate) fn to_retire(&self, demand: FileDemand) -> Option<(u64, bool)> {
        let head = self.used.back()?;
        let before_head = self.used.len() - 1;
        let last = |is_due: &dyn Fn(&File) -> bool| {
            let place = self.used.iter().take(before_head).rposition(is_due)?;
            Some(self.used[place + 1].first)
        };
        if let Some(first) = last(&|file| file.is_tainted || demand.is_closing) {
            return Some((first, true));
        }
        if self.is_circling() && !head.is_tainted {
            return None;
        }
        let second = self.used.get(1)?.first;
        let is_half_full = head.end >= head.name.bytes() / 2;
        // Creating a large file may take longer than filling a small one.
        let is_late = is_half_full && 2 * demand.live <= self.staying_bytes();
        let awaits_file = self.making.is_some() && self.used.len() <= USED_FILES && !is_late;
        if self.spares.is_empty() && !awaits_file {
            let is_short = is_half_full || self.unmade.is_some() || demand.is_blocked;
            return Some((second, is_short || head.is_tainted));
        }
        if self.used.len() > 2 && self.is_too_large(demand.live) {
            return Some((second, false));
        }
        last(&|file| file.has_failed || self.is_oversize(file, demand.live)).map(|it| (it, false))
    }

    pub(crate) fn is_erasing(&self) -> bool {
        self.erasures_done < self.erasures_begun
    }

    pub(crate) fn begin_erasure(&mut self, now: Now) {
        let zeros: u64 = self.all().map(|file| file.written).sum();
        let pause = Duration::from_secs(zeros / ZEROS_A_SECOND);
        self.erasure_pause_end = now.after(pause.min(ERASURE_PAUSE_MAX));
        self.erasures_begun += 1;
        let files = self.used.iter_mut().chain(&mut self.spares);
        for file in files.chain(&mut self.leaving) {
            file.is_tainted = file.written > 0;
        }
    }

    /// Submits the background jobs that are due.
    pub(crate) fn maintain<O>(
        &mut self,
        demand: FileDemand,
        now: Now,
        outputs: &mut OutputQueue<O>,
    ) {
        self.retry_at = Now::NEVER;
        if self.shrink_at <= now {
            // If rewriting all live data filled a file, the files would grow again immediately.
            let enough = (2 * demand.live)
                .next_power_of_two()
                .max(self.file_bytes_min);
            (self.shrink_at, self.pace) = (Now::NEVER, self.pace.min(enough));
        }
        let for_live = (demand.live / 8).next_power_of_two();
        self.pace = self.pace.max(for_live.min(self.pace_max()));
        if self.needed() > self.pace / 2 {
            self.pace = self.pace.max((2 * self.needed()).next_power_of_two());
        }
        self.drop_surplus(demand);
        // Only one file is zeroed at a time, because batches queue in the disk behind the zeros.
        if !self.spares.iter().any(|file| file.is_busy)
            && let Some(file) = self.spares.iter_mut().find(|file| file.is_tainted)
        {
            file.is_busy = true;
            let bytes = file.written;
            let file = file.name;
            outputs.chore(ChorePurpose::Zero(file), Chore::Zero { file, bytes });
        }
        let named = self.announced | self.announcing;
        for file in &mut self.leaving {
            if file.retry_at > now {
                self.retry_at = self.retry_at.min(file.retry_at);
            } else if named & file.bit() == 0 && !std::mem::replace(&mut file.is_busy, true) {
                outputs.chore(ChorePurpose::Remove(file.name), Chore::Remove(file.name));
            }
        }
        if self.making.is_none() && !demand.is_closing && self.wants_file(demand) {
            self.make(self.pace.max(for_live), demand, now, outputs);
        }
        if self.is_erasing() && !self.all().any(|file| file.is_tainted) {
            self.erasures_done = self.erasures_begun;
        }
    }

    /// Schedules the removal of files that are not needed.
    fn drop_surplus(&mut self, demand: FileDemand) {
        if demand.is_closing {
            let idle = self.spares.extract_if(.., |file| !file.is_busy);
            self.leaving.extend(idle);
            let is_last = self.all().count() == 1 && self.making.is_none();
            if is_last && !demand.is_writing {
                self.leaving.extend(self.used.pop_back());
                self.announced = 0;
            }
            return;
        }
        while self.spares.len() > 1 {
            let is_right = |file: &File| self.is_right(file, demand.live);
            let is_surplus = |file: &File| {
                let mut others = self.spares.iter().filter(|it| it.name != file.name);
                let has_better = others.any(|it| is_right(it) || it.name.kib >= file.name.kib);
                let is_unwanted = !is_right(file) || self.is_too_large(demand.live);
                !file.is_busy && has_better && is_unwanted
            };
            let surplus = self.spares.iter().enumerate().filter(|it| is_surplus(it.1));
            let Some((place, _)) = surplus.min_by_key(|(_, file)| is_right(file)) else {
                return;
            };
            self.leaving.push(self.spares.swap_remove(place));
        }
    }

    fn wants_file(&self, demand: FileDemand) -> bool {
        if self.used.is_empty() && !demand.wants_files {
            return false;
        }
        let fits = |file: &File| file.name.bytes() >= self.needed();
        if demand.is_blocked && !self.spares.iter().any(fits) {
            return true;
        }
        if !self.can_rotate() {
            return !demand.is_stopping || self.is_erasing();
        }
        let bytes = self.staying_bytes();
        let is_allowed = bytes + self.pace <= self.bytes_max;
        let is_right = |file: &File| self.is_right(file, demand.live);
        let is_poor = |file: &File| file.has_failed || self.is_oversize(file, demand.live);
        match self.spares.is_empty() {
            _ if demand.is_stopping || self.spares.iter().any(is_right) => false,
            true if 2 * demand.live > bytes || self.is_circling() => true,
            true => self.used.len() < USED_FILES && is_allowed,
            false => is_allowed || self.spares.iter().all(is_poor),
        }
    }

    fn make<O>(
        &mut self,
        mut bytes: u64,
        demand: FileDemand,
        now: Now,
        outputs: &mut OutputQueue<O>,
    ) {
        let is_urgent = demand.is_blocked || self.is_erasing() && !self.can_rotate();
        let is_needed = is_urgent || demand.live > 0 && !self.can_rotate();
        if is_needed && self.unmade.is_some() {
            // A full disk may still have space for the smallest useful file.
            bytes = bytes.min(self.needed().max(self.file_bytes_min));
            // Retry immediately if the failed attempt was not allowed to use the disk's reserve.
            self.unmade = self.unmade.filter(|_| self.was_needed);
        }
        if let Some((_, at)) = self.unmade {
            let due = at.after(RETRY_AFTER * if is_urgent { 1 } else { PATIENT_RETRIES });
            if due > now {
                self.retry_at = self.retry_at.min(due);
                return;
            }
        }
        self.was_needed = is_needed;
        let taken = self.all().fold(0, |mask, file| mask | file.bit());
        let Some(slot) = (0..SLOTS).find(|slot| taken & (1 << slot) == 0) else {
            self.unmade = Some((FileError::Full, now));
            self.retry_at = self.retry_at.min(now.after(RETRY_AFTER));
            return;
        };
        let kib = u32::try_from(bytes >> 10).expect("a file is far smaller than 4 TiB");
        let file = FileName {
            slot,
            kib,
            ..self.name
        };
        self.making = Some(file);
        let is_prewritten = self.batch_bytes < LARGE_BATCH_BYTES;
        outputs.chore(
            ChorePurpose::Make(file),
            Chore::Make {
                file,
                is_needed,
                is_prewritten,
            },
        );
    }

    /// Why no file is available for a record that is waiting for one.
    pub(crate) fn lack(&self) -> Option<FileError> {
        let fits = |file: &File| file.name.bytes() >= self.needed();
        let (error, _) = self.unmade.filter(|_| !self.spares.iter().any(fits))?;
        Some(error)
    }

    pub(crate) fn made(&mut self, name: FileName, result: Result<(), FileError>, now: Now) {
        self.making = None;
        self.unmade = result.err().map(|error| (error, now));
        self.own_rotations = if result.is_ok() {
            0
        } else {
            self.own_rotations
        };
        self.spares.extend(result.ok().map(|()| File {
            name,
            first: 0,
            end: 0,
            written: 0,
            is_tainted: false,
            has_failed: false,
            is_busy: false,
            retry_at: Now::ZERO,
        }));
    }

    /// Allows another attempt to create a file, because other files have been removed from the
    /// disk.
    pub(crate) fn has_new_room(&mut self) {
        self.unmade = None;
    }

    /// Handles the result of zeroing a file. A file that cannot be zeroed is removed.
    pub(crate) fn zeroed(&mut self, name: FileName, is_done: bool) {
        let place = self.spares.iter().position(|file| file.name == name);
        let mut file = self.spares.remove(place.expect("a spare is not removed while it is being zeroed"));
        file.is_busy = false;
        if is_done {
            file.written = 0;
            file.is_tainted = false;
            self.spares.push(file);
        } else {
            self.leaving.push(file);
        }
    }

    pub(crate) fn removed(&mut self, name: FileName, is_done: bool, now: Now) {
        self.leaving.retain_mut(|file| {
            if file.name == name {
                file.is_busy = false;
                file.retry_at = now.after(RETRY_AFTER);
            }
            file.name != name || !is_done
        });
    }

    /// `oldest` is the first batch that a replay needs, and `next` is the batch that is filled
    /// next.
    pub(crate) fn check_invariants(&self, oldest: u64, next: u64) {
        let Self {
            used: own_used,
            leaving: own_leaving,
            making: own_making,
            announced: own_announced,
            // No invariants to check.
            name: _,
            bytes_max: _,
            file_bytes_min: _,
            pace: _,
            batch_bytes: _,
            spares: _,
            was_needed: _,
            unmade: _,
            announcing: _,
            head_since: _,
            shrink_at: _,
            retry_at: _,
            unfit: _,
            hurried: _,
            own_rotations: _,
            erasures_begun: _,
            erasures_done: _,
            erasure_pause_end: _,
        } = self;
        let slots = self.all().fold(0_u64, |mask, file| mask | file.bit());
        assert_eq!(
            slots.count_ones() as usize,
            self.all().count(),
            "each file has a slot of its own"
        );
        assert!(own_making.is_none_or(|name| slots & 1 << name.slot == 0));
        assert!(own_used.iter().is_sorted_by_key(|file| file.first));
        assert!(
            oldest == 0 || self.first() <= oldest || self.first() + 1 >= next,
            "the needed batches are in files"
        );
        for file in own_used {
            assert!(file.first <= next && file.end <= file.written.min(file.name.bytes()));
            assert!(!file.is_busy, "a file in use is neither zeroed nor removed");
        }
        for file in own_leaving.iter().filter(|file| file.is_busy) {
            assert_eq!(
                *own_announced & file.bit(),
                0,
                "the newest batch names no file that is removed"
            );
        }
        assert!(
            self.is_erasing() || self.all().all(|file| !file.is_tainted),
            "an erasure leaves no file tainted"
        );
    }
}
