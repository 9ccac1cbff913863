//! The deferred messages of one key: with per-key ordering, those that wait behind an earlier
//! message with the same key. A *count* finds out how many there are, after a restart or a filter
//! change. A *refill* scans the stream for the sequences of uncached messages. *Hot path* of keys
//! with waiting messages.
//!
//! The messages form three consecutive parts of the stream:
//!
//! ```text
//! cached                uncached                 uncounted (only during a count)
//! sequences in memory   only their number        not even their number
//!                       ^ uncached_from          ^ uncounted_from
//! ```

use std::collections::VecDeque;
use trunkline_api::progress::state::SavedKey;
use trunkline_base::clock::MonoTime;
use trunkline_log::Sequence;

#[derive(Debug, Default)]
pub(super) struct Backlog {
    cached: VecDeque<Sequence>,
    /// The number of further deferred messages, all at or after `uncached_from`.
    uncached: u64,
    uncached_from: Sequence,
    /// During a count, the first sequence that it has not reached. Otherwise 0.
    uncounted_from: Sequence,
    /// The sequence of the key's lingering message, or 0. A message lingers if the stream has
    /// removed it while a client is still processing it.
    pub(super) lingering: Sequence,
    pub(super) index_entries: IndexEntries,
    /// Whether a refill is requested or in progress.
    pub(super) is_refilling: bool,
    /// The number of the last scan that found a message while `cached` was full. That scan has
    /// skipped a message, so it cannot refill this backlog any further.
    overflowed_scan: u64,
    /// The backlog as last saved. `is_unsaved` is set while it is queued for the consumer's next
    /// progress record.
    saved: SavedKey,
    is_unsaved: bool,
}

/// A backlog's current entries in the indexes of `Keys`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct IndexEntries {
    /// The backlog's sort key in `Keys::ready`, if it is listed there. The next two fields do the
    /// same for `unready` and `blocked`.
    pub(super) ready: Option<Sequence>,
    pub(super) unready: Option<Sequence>,
    pub(super) blocked: Option<MonoTime>,
    /// Whether the backlog has uncached messages.
    pub(super) is_incomplete: bool,
}

/// One scan over a part of the stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scan {
    /// Identifies the scan. The first scan has number 1.
    pub(super) number: u64,
    pub(super) start: Sequence,
}

impl Backlog {
    /// Restores a backlog, whose messages still have to be counted.
    pub(super) fn from_saved(saved: SavedKey) -> Backlog {
        Backlog {
            uncounted_from: saved.first_deferred,
            lingering: saved.lingering,
            saved,
            ..Backlog::default()
        }
    }

    pub(super) fn len(&self) -> u64 {
        self.cached.len() as u64 + self.uncached
    }

    /// Returns the sequence of the first deferred message or, if that is unknown, a lower bound
    /// that is above all delivered messages of the key.
    pub(super) fn head(&self) -> Option<Sequence> {
        let uncached = (self.uncached > 0).then_some(self.uncached_from);
        let uncounted = Some(self.uncounted_from).filter(|from| *from > 0);
        self.cached.front().copied().or(uncached).or(uncounted)
    }

    pub(super) fn is_unused(&self) -> bool {
        self.head().is_none() && self.lingering == 0
    }

    pub(super) fn compute_index_entries(&self, has_pending: bool, since: MonoTime) -> IndexEntries {
        let head = self.head();
        let is_busy = has_pending || self.lingering > 0;
        let is_ready = !is_busy && !self.cached.is_empty();
        IndexEntries {
            ready: if is_ready { head } else { None },
            unready: if is_ready || has_pending { None } else { head },
            blocked: (is_busy && head.is_some()).then_some(since),
            is_incomplete: self.uncached > 0,
        }
    }

    /// Whether the backlog contains a message, which must have this key and precede the cursor.
    pub(super) fn contains(&self, sequence: Sequence) -> bool {
        self.is_uncounted(sequence)
            || self.uncached > 0 && sequence >= self.uncached_from
            || self.cached.binary_search(&sequence).is_ok()
    }

    pub(super) fn is_uncounted(&self, sequence: Sequence) -> bool {
        self.uncounted_from > 0 && sequence >= self.uncounted_from
    }

    /// Appends a message. Returns whether its sequence is kept in memory.
    pub(super) fn push(&mut self, sequence: Sequence, max_cached: usize) -> bool {
        if self.uncounted_from > 0 {
            self.uncounted_from = sequence + 1;
        }

        if self.uncached == 0 && self.cached.len() < max_cached {
            debug_assert!(self.cached.back() < Some(&sequence), "sequences ascend");
            self.cached.push_back(sequence);
            return true;
        }

        if self.uncached == 0 {
            self.uncached_from = sequence;
        }
        self.uncached += 1;
        false
    }

    /// Removes a message. Returns whether its sequence was in memory, or `None` if it was not
    /// counted.
    pub(super) fn remove(&mut self, sequence: Sequence) -> Option<bool> {
        if self.is_uncounted(sequence) {
            return None;
        }
        if self.uncached > 0 && sequence >= self.uncached_from {
            self.uncached -= 1;
            return Some(false);
        }

        let index = self.cached.binary_search(&sequence).ok()?;
        self.cached.remove(index);
        if self.cached.capacity() > 4 * self.cached.len() + 8 {
            self.cached.shrink_to(2 * self.cached.len());
        }
        Some(true)
    }

    /// Discards the messages so that they are recounted. Returns where the count must start.
    pub(super) fn start_count(&mut self) -> Option<Sequence> {
        let head = self.head();
        self.count_from(head.unwrap_or(0));
        head
    }

    pub(super) fn count_from(&mut self, first: Sequence) {
        self.cached = VecDeque::new();
        self.uncached = 0;
        self.uncounted_from = first;
    }

    pub(super) fn finish_count(&mut self) {
        self.uncounted_from = 0;
    }

    /// Whether the backlog needs a refill.
    pub(super) fn needs_refill(&self, max_cached: usize) -> bool {
        self.uncached > 0 && self.cached.len() * 2 <= max_cached
    }

    /// Returns where a refill must start.
    pub(super) fn uncached_from(&self) -> Sequence {
        self.uncached_from
    }

    /// Whether `scan` can refill this backlog: the next message of this key that it finds at or
    /// after `uncached_from` must be the first uncached one.
    pub(super) fn can_refill_from(&self, scan: Scan) -> bool {
        self.uncached > 0 && self.uncached_from >= scan.start && self.overflowed_scan != scan.number
    }

    /// Handles a message of this key found by `scan`. Returns whether its sequence was added to
    /// `cached`.
    pub(super) fn handle_found(
        &mut self,
        sequence: Sequence,
        scan: Scan,
        max_cached: usize,
    ) -> bool {
        if !self.can_refill_from(scan) || sequence < self.uncached_from {
            return false;
        }
        if self.cached.len() >= max_cached {
            self.overflowed_scan = scan.number;
            self.uncached_from = sequence;
            return false;
        }

        self.cached.push_back(sequence);
        self.uncached -= 1;
        self.uncached_from = sequence + 1;
        true
    }

    /// Records that a scan in which this backlog took part ended before `end`.
    pub(super) fn advance_to(&mut self, end: Sequence) {
        self.uncached_from = self.uncached_from.max(end);
    }

    /// Drops the uncached messages after a scan reached the cursor without finding them, which
    /// means that they were lost to corruption. Returns the number of messages dropped.
    pub(super) fn drop_uncached(&mut self) -> u64 {
        std::mem::take(&mut self.uncached)
    }

    fn to_record(&self) -> SavedKey {
        SavedKey {
            first_deferred: self.head().unwrap_or(0),
            lingering: self.lingering,
        }
    }

    pub(super) fn has_record(&self) -> bool {
        self.saved != SavedKey::default()
    }

    /// Marks the backlog as unsaved if it has changed since it was last saved. Returns `true` if it
    /// was not marked before, in which case the caller must queue it for the next record.
    pub(super) fn mark_unsaved_if_changed(&mut self) -> bool {
        let needs_queueing = !self.is_unsaved && self.to_record() != self.saved;
        self.is_unsaved |= needs_queueing;
        needs_queueing
    }

    pub(super) fn take_record(&mut self) -> SavedKey {
        self.saved = self.to_record();
        self.is_unsaved = false;
        self.saved
    }
}
