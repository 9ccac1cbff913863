//! The files of a WAL: which one takes the next batch, and which are made, zeroed and removed.
//!
//! ```text
//! made ──► spare ──► head ──► used      The head takes the batches. A used file is retired when
//!           │ ▲                 │       no member and no stream needs its batches.
//!           │ └──── retired ────┘
//!           └──► leaving ──► removed
//! ```
//!
//! Invariants
//! - A spare is named by a durable batch before it is written, so a replay misses it if it is gone.
//!   The last block of the head is kept for such a batch.
//! - A file is written again, zeroed or removed only when a durable batch says that it is not
//!   needed, and removed only when the newest one does not name it.
//! - An erasure *taints* all files that have been written. It is done when none is tainted.

use crate::file_name::{FileName, SLOTS};
use crate::output_queue::{OutputQueue, Purpose};
use crate::outputs::{BLOCK, Chore};
use crate::settings::Settings;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::FileError;

const BLOCK_BYTES: u64 = BLOCK as u64;
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The first write to allocated space also changes metadata. From this length on, that costs less
/// than to write the space with zeros in advance.
const LARGE_BATCH_BYTES: u64 = 32 << 10;
/// With so many files in use, the entries in the oldest one have mostly been stored.
const USED_FILES: usize = 3;
/// Files grow if one lasts less than this for each stream that its retirement hurries. They grow no
/// further than that, because batches wait in the disk behind the zeros of a new file.
const LIFE_PER_STREAM: Duration = Duration::from_millis(100);
/// A file that lasts so long is large enough for any number of streams.
const LIFE_ENOUGH: Duration = Duration::from_secs(5);
/// Files shrink if none is filled within this time.
const SHRINK_AFTER: Duration = Duration::from_secs(300);
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(1);
/// A file that is only nice to have is tried again after so many of those times.
const PATIENT_RETRIES: u32 = 30;
/// Deletions of streams cost at most so many zeros in a second, on average. Otherwise frequent ones
/// would have every byte of the other streams overwritten once more.
const ZEROS_A_SECOND: u64 = 2 << 20;
const ERASURE_PAUSE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct FileRing {
    /// The name of its files, but for slot and length.
    name: FileName,
    pub(crate) bytes_max: u64,
    file_bytes_min: u64,
    /// The length that files should have at the present rate of writes.
    pace: u64,
    /// The mean length of the last batches.
    batch_bytes: u64,
    /// The oldest first. The last one is the head.
    used: VecDeque<File>,
    spares: Vec<File>,
    leaving: Vec<File>,
    making: Option<FileName>,
    /// The WAL could not go on without the last file that it has ordered.
    was_needed: bool,
    /// Why the last file could not be made, and when.
    unmade: Option<(FileError, Now)>,
    /// The spares that the newest durable batch names, and those of the batch that is out.
    announced: u64,
    announcing: u64,
    head_since: Now,
    shrink_at: Now,
    retry_at: Now,
    /// The bytes of a record that waits for room, or 0.
    pub(crate) unfit: u64,
    /// The streams that had bytes only in the file that was retired last.
    pub(crate) hurried: usize,
    /// Files that were begun since the last update or order of an owner.
    pub(crate) own_rotations: usize,
    /// Counts of erasures.
    pub(crate) erasures_begun: u64,
    pub(crate) erasures_done: u64,
    /// No deletion of a stream begins an erasure before this time.
    pub(crate) erasure_pause_end: Now,
}

#[derive(Debug)]
struct File {
    name: FileName,
    /// The number of its first batch, and where the next one goes.
    first: u64,
    end: u64,
    /// Behind this it has only zeros.
    written: u64,
    is_tainted: bool,
    has_failed: bool,
    /// A chore on it is out.
    is_busy: bool,
    retry_at: Now,
}

/// The state of the WAL, as far as its files depend on it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Demand {
    /// The bytes that it would take to write all again.
    pub(crate) live: u64,
    /// There is something to write, or soon will be.
    pub(crate) wants_files: bool,
    /// Something cannot be written until there is another file.
    pub(crate) is_blocked: bool,
    pub(crate) is_stopping: bool,
    /// The WAL stops and has nothing to keep, so all files go.
    pub(crate) is_closing: bool,
    pub(crate) is_writing: bool,
}

impl File {
    fn bit(&self) -> u64 {
        1 << self.name.slot
    }

    /// The bytes that batches may take. The last block is for the end block of the last one.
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

    /// The bytes of all its files.
    pub(crate) fn bytes(&self) -> u64 {
        self.all().map(|file| file.name.bytes()).sum()
    }

    /// The bytes that it has beyond its limit, and beyond the two files that it always keeps.
    pub(crate) fn surplus_bytes(&self) -> u64 {
        let kept = self.bytes_max.max(2 * self.pace);
        self.bytes().saturating_sub(kept)
    }

    fn staying_bytes(&self) -> u64 {
        let staying = self.used.iter().chain(&self.spares);
        staying.map(|file| file.name.bytes()).sum()
    }

    /// Whether it can go on writing without a new file.
    pub(crate) fn can_rotate(&self) -> bool {
        self.used.len() + self.spares.len() >= 2
    }

    pub(crate) fn next_time(&self) -> Now {
        self.shrink_at.min(self.retry_at)
    }

    /// The longest file that the limit allows. One more than a full ring fits, for a replacement.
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

    /// Whether it has gone once round its files for nothing but writing the same again.
    fn is_circling(&self) -> bool {
        self.own_rotations > self.used.len() + self.spares.len()
    }

    /// The room that the waiting record needs in a file: for itself, for the head of its batch,
    /// for the batch that names a spare, and for an end block.
    fn needed(&self) -> u64 {
        self.unfit.next_multiple_of(BLOCK_BYTES) + 3 * BLOCK_BYTES
    }

    /// The best spare that can take so many bytes now.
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

    /// Whether a file of the right length would be filled too soon, at the rate of this head.
    fn is_outpaced(&self, head: &File, now: Now) -> bool {
        let streams = u32::try_from(self.hurried.max(1)).unwrap_or(u32::MAX);
        let wanted = (LIFE_PER_STREAM * streams).min(LIFE_ENOUGH);
        let share = head.name.bytes() as f64 / self.pace as f64;
        now.since(self.head_since) < wanted.mul_f64(share)
    }

    /// Lets the batch with this number begin a new file, if that is due and possible.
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

    /// The bytes that a batch with records may have. `None` if not even an empty one has a place.
    pub(crate) fn room(&self) -> Option<u64> {
        self.used.back()?.room().checked_sub(BLOCK_BYTES)
    }

    /// The first batch in its files.
    pub(crate) fn first(&self) -> u64 {
        self.used.front().map_or(0, |file| file.first)
    }

    /// The spares for a batch that needs none before `oldest`.
    pub(crate) fn spares_with(&self, oldest: u64) -> u64 {
        let pairs = self.used.iter().zip(self.used.iter().skip(1));
        let retired = pairs.filter(|(_, next)| next.first <= oldest);
        let all = retired.map(|(file, _)| file).chain(&self.spares);
        all.fold(0, |mask, file| mask | file.bit())
    }

    /// Whether a batch with these spares would give it a further file to write to.
    pub(crate) fn gains_by(&self, spares: u64, oldest: u64) -> bool {
        spares & !self.announced != 0 || self.used.get(1).is_some_and(|it| it.first <= oldest)
    }

    /// Whether a file waits for a batch that does not name it.
    pub(crate) fn wants_to_remove(&self) -> bool {
        let is_named = |file: &File| self.announced & file.bit() != 0;
        self.leaving.iter().any(is_named)
    }

    /// The place of a batch that names these spares. `bytes` include its end block.
    pub(crate) fn place(&mut self, bytes: u64, spares: u64) -> (FileName, u64) {
        let head = self.used.back_mut().expect("a batch has had room");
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

    /// Another place for the batch whose write has failed.
    pub(crate) fn replace(&mut self, number: u64, bytes: u64, now: Now) -> Option<(FileName, u64)> {
        let head = self.used.back_mut()?;
        head.has_failed = true;
        let is_tainted = head.is_tainted;
        let spare = self.usable(bytes + BLOCK_BYTES, 0, false)?;
        self.rotate_to(spare, number, now);
        self.used.back_mut()?.is_tainted = is_tainted;
        Some(self.place(bytes, self.announcing))
    }

    /// The batch that was out is durable.
    pub(crate) fn written(&mut self, oldest: u64) {
        self.announced = std::mem::take(&mut self.announcing);
        while self.used.get(1).is_some_and(|next| next.first <= oldest) {
            self.spares.extend(self.used.pop_front());
        }
    }

    /// The batch before which all should be retired now, and whether that must not wait for owners.
    pub(crate) fn to_retire(&self, demand: Demand) -> Option<(u64, bool)> {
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
        // It may take longer to make a large file than to fill a small one.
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

    /// Orders the chores that are due.
    pub(crate) fn maintain<O>(&mut self, demand: Demand, now: Now, outputs: &mut OutputQueue<O>) {
        self.retry_at = Now::NEVER;
        if self.shrink_at <= now {
            // If writing all again filled a file, they would grow again at once.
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
        // One file is zeroed at a time, because batches wait in the disk behind the zeros.
        if !self.spares.iter().any(|file| file.is_busy)
            && let Some(file) = self.spares.iter_mut().find(|file| file.is_tainted)
        {
            file.is_busy = true;
            let bytes = file.written;
            let file = file.name;
            outputs.chore(Purpose::Zero(file), Chore::Zero { file, bytes });
        }
        let named = self.announced | self.announcing;
        for file in &mut self.leaving {
            if file.retry_at > now {
                self.retry_at = self.retry_at.min(file.retry_at);
            } else if named & file.bit() == 0 && !std::mem::replace(&mut file.is_busy, true) {
                outputs.chore(Purpose::Remove(file.name), Chore::Remove(file.name));
            }
        }
        if self.making.is_none() && !demand.is_closing && self.wants_file(demand) {
            self.make(self.pace.max(for_live), demand, now, outputs);
        }
        if self.is_erasing() && !self.all().any(|file| file.is_tainted) {
            self.erasures_done = self.erasures_begun;
        }
    }

    /// Lets the files go that it does not need.
    fn drop_surplus(&mut self, demand: Demand) {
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

    fn wants_file(&self, demand: Demand) -> bool {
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

    fn make<O>(&mut self, mut bytes: u64, demand: Demand, now: Now, outputs: &mut OutputQueue<O>) {
        let is_urgent = demand.is_blocked || self.is_erasing() && !self.can_rotate();
        let is_needed = is_urgent || demand.live > 0 && !self.can_rotate();
        if is_needed && self.unmade.is_some() {
            // A full disk may have room for the shortest file that helps.
            bytes = bytes.min(self.needed().max(self.file_bytes_min));
            // It has not been tried with the reserve.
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
            Purpose::Make(file),
            Chore::Make {
                file,
                is_needed,
                is_prewritten,
            },
        );
    }

    /// Why no file comes for a record that waits for one.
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

    /// Other files have left the disk, so a file may be made now.
    pub(crate) fn has_new_room(&mut self) {
        self.unmade = None;
    }

    /// A file that cannot be zeroed is removed.
    pub(crate) fn zeroed(&mut self, name: FileName, is_done: bool) {
        let place = self.spares.iter().position(|file| file.name == name);
        let mut file = self.spares.remove(place.expect("a busy spare stays"));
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

    /// `oldest` is the first batch that a replay needs, and `next` the one that is filled next.
    pub(crate) fn check_invariants(&self, oldest: u64, next: u64) {
        let Self {
            used: own_used,
            leaving: own_leaving,
            making: own_making,
            announced: own_announced,
            // These have no rule here.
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
