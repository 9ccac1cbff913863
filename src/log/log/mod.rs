//! The `Log`, which dispatches each change to its messages, files, replication and views. *Hot
//! path.*
//!
//! | file | purpose |
//! |---|---|
//! | `mod.rs` | appends, removes and reads messages, and gives access to the components |
//! | `cursor.rs` | reads a range of messages |
//! | `states.rs` | changes the states |
//! | `removing.rs` | removes a range of messages, and tells the owner what was removed |
//! | `dropping.rs` | removes whole segments' messages at once |
//! | `segmenting.rs` | closes segments |
//! | `committing.rs` | makes changes durable |
//! | `retiring.rs` | prepares the removal of files without messages |
//! | `replicating.rs`, `applying.rs` | record a leader's changes, and apply them |
//! | `copying.rs` | reads the log as changes, for a follower that is far behind |
//! | `repairing.rs` | fills a replica's damaged byte ranges with messages from other replicas |
//! | `tapping.rs` | reads the log for the archive |
//! | `rollback.rs` | rolls back the changes of a deposed leader's memory log |
//! | `slice_status.rs` | why a slice (a bounded amount of work) ended |

mod applying;
mod committing;
pub(crate) mod copying;
pub(crate) mod cursor;
pub(crate) mod dropping;
mod removing;
mod repairing;
mod replicating;
mod retiring;
pub(crate) mod rollback;
mod segmenting;
pub(crate) mod slice_status;
mod states;
mod tapping;

use crate::files::Files;
use crate::files::cache::LogCache;
use crate::files::checkpointing::Checkpointer;
use crate::files::maintenance::Maintenance;
use crate::files::reading::lookup;
use crate::files::status::FileStatus;
use crate::files::views::{LogViews, Views};
use crate::format::changes::Change;
use crate::format::file_op::StreamDirectory;
use crate::format::ranges::Ranges;
use crate::format::record;
use crate::messages::Messages;
use crate::messages::segment::{self, EvictableTotals, Segment};
use crate::replication::{Replication, Replicator};
use crate::tap::Tap;
use crate::{LogMemory, Lookup, NewMessage, RemovalMode, Removed, Sequence};
use std::ops::Deref;
use std::sync::Arc;
use trunkline_base::budget::cost;

/// The messages of one stream. Dereferences to [`Messages`] for searches and counts.
#[derive(Debug)]
pub struct Log {
    pub(crate) messages: Messages,
    /// The total number of changes.
    changes: u64,
    /// How many of those changes appended a message.
    appended: u64,
    pub(crate) segment_bytes_max: usize,
    /// The segment size chosen by [`Log::choose_segment_size`].
    segment_bytes_target: usize,
    /// `None` for a memory log.
    pub(crate) files: Option<Box<Files>>,
    /// `None` unless the log is one of several replicas.
    replication: Option<Box<Replication>>,
    views: Views,
    /// `None` unless the archive reads the log.
    tap: Option<Box<Tap>>,
    /// The sequences that were removed, or used without a message. `None` unless the owner watches.
    watched_removals: Option<Ranges>,
}

impl Log {
    /// Creates an empty memory log whose first message gets the sequence `first`. `seed` must be
    /// secret.
    pub fn in_memory(first: Sequence, seed: u64) -> Log {
        let first = first.max(1);
        Log::new(Segment::new(first, None), seed, None)
    }

    /// Creates an empty file log in a new directory. `seed` must be secret.
    pub fn in_files(directory: Arc<StreamDirectory>, first: Sequence, seed: u64) -> Log {
        let first = first.max(1);
        let mut files = Files::new(directory, seed);
        let segment = Segment::new(first, Some(files.names.next_file()));
        Log::new(segment, seed, Some(Box::new(files)))
    }

    pub(crate) fn new(segment: Segment, seed: u64, files: Option<Box<Files>>) -> Log {
        Log {
            messages: Messages::new(segment, seed),
            changes: 0,
            appended: 0,
            segment_bytes_max: segment::BYTES_MAX,
            segment_bytes_target: segment::BYTES_MAX,
            files,
            replication: None,
            views: Views::default(),
            tap: None,
            watched_removals: None,
        }
    }

    /// Frees part of a log that is no longer used, since dropping a large one at once would stall
    /// the shard. Returns `true` when nothing is left.
    pub fn free_some(&mut self) -> bool {
        self.messages.segments.pop_front();
        self.messages.subjects.free_some() && self.messages.segments.is_empty()
    }

    #[inline]
    pub fn memory(&self) -> LogMemory {
        let files = self.files.as_ref();
        let evictable = files.map_or_else(EvictableTotals::default, |files| files.index.totals);
        LogMemory {
            index: self.messages.index_bytes(evictable) + self.views.bytes(),
            removed_states: files.map_or(0, |files| files.states.removals_bytes()),
        }
    }

    /// Appends a message, and returns its sequence.
    pub fn append(&mut self, message: &NewMessage<'_>) -> Sequence {
        let sequence = self.messages.next;
        if self.is_leading() {
            self.record_message(sequence, message);
        }

        self.segment_for_append(record::message_bytes(message));
        if let Some(closed_chunk) = self.messages.push(message) {
            let number = self.messages.segments.open().number();
            self.cache_closed_chunk(number, Some(closed_chunk));
        }

        self.changes += 1;
        self.appended += 1;
        sequence
    }

    /// The number of messages appended since the log was opened.
    pub fn appended(&self) -> u64 {
        self.appended
    }

    /// Consumes a sequence without storing a message.
    pub fn skip_one(&mut self) -> Sequence {
        self.skip_to(self.messages.next + 1);
        self.messages.next - 1
    }

    /// Like `skip_one`, but also sets the last message's time to `time`, and reports the sequence
    /// to [`Log::take_removals`].
    pub fn skip_at(&mut self, time: u64) -> Sequence {
        self.record_change(&Change::SkipTo(self.messages.next + 1, time));
        self.collect_removal(self.messages.next, self.messages.next);
        self.messages.next += 1;
        self.messages.last_time = time;
        self.changes += 1;
        self.messages.next - 1
    }

    /// Skips sequences so that the next message gets `next`.
    pub fn skip_to(&mut self, next: Sequence) {
        self.record_change(&Change::SkipTo(next, self.messages.last_time));
        self.messages.next = self.messages.next.max(next);
        self.changes += 1;
    }

    /// Removes a message, whose index entry must be in memory. Returns `None` if there is no such
    /// message.
    pub fn remove(&mut self, sequence: Sequence, mode: RemovalMode) -> Option<Removed> {
        if self.is_leading() && self.contains(sequence) {
            self.record_change(&match mode {
                RemovalMode::Erase => Change::Erase(sequence),
                RemovalMode::Plain => Change::Remove(sequence, sequence),
            });
        }

        let location = match mode {
            RemovalMode::Erase => self.messages.segments.location_of(sequence),
            RemovalMode::Plain => None,
        };
        let removed = self.unindex(sequence)?;

        self.finish_removal(sequence, sequence);
        if let (Some(location), Some(files)) = (location, &mut self.files) {
            files.eraser.add(sequence, location, self.changes);
        }
        Some(removed)
    }

    pub fn get(&mut self, sequence: Sequence) -> Lookup<'_> {
        // `true`: count a message found in memory as a cache hit.
        lookup(&self.messages, self.files.as_deref_mut(), sequence, true)
    }

    /// Like `get`, for a message that was just looked up. It does not count as another cache hit.
    pub fn get_uncounted(&mut self, sequence: Sequence) -> Lookup<'_> {
        lookup(&self.messages, self.files.as_deref_mut(), sequence, false)
    }

    /// Returns a counted reference to the payload of a message that was just looked up, so that
    /// another thread can copy it. `None` for the newest messages, whose buffer still grows.
    ///
    /// The reference keeps its whole chunk in memory, so it must be short-lived.
    pub fn share_payload(&self, sequence: Sequence) -> Option<bytes::Bytes> {
        let segment = self.messages.segments.by_sequence(sequence)?;
        let entry = segment.entry(sequence)?;
        if !entry.is_alive() || entry.is_lost() {
            return None;
        }

        let record = segment.content.share(entry.offset, entry.record_bytes())?;
        let message = record::parse_message(&record)?;
        Some(record.slice_ref(message.payload()))
    }

    /// Closes the buffer of the newest messages if the last one has at least `bytes_min`, so that
    /// [`Log::share_payload`] can refer to them. That may copy them once.
    #[inline]
    pub fn share_newest(&mut self, bytes_min: usize) {
        let newest = self.messages.next.saturating_sub(1);
        let Some(segment) = self.messages.segments.back_mut() else {
            return;
        };

        if segment.content.tail_len() >= bytes_min
            && let Some(entry) = segment.entry(newest)
            && entry.record_bytes() >= bytes_min
        {
            let number = segment.number();
            let closed = segment.content.close_tail();
            self.cache_closed_chunk(number, closed);
        }
    }

    /// Removes a message from the in-memory index.
    pub(crate) fn unindex(&mut self, sequence: Sequence) -> Option<Removed> {
        let index = self.messages.segments.index_of(sequence)?;
        if !self.views.is_empty() {
            self.messages.meter.count(self.views.len() * cost::NODE);
            self.views
                .retain_message(&self.messages.segments[index], sequence);
        }

        let removed = self.messages.remove_at(index, sequence)?;
        self.handle_segment_changed(index);
        Some(removed)
    }

    /// Panics if the state is inconsistent. The simulators call this after each step.
    pub fn check_invariants(&self) {
        let Self {
            messages,
            changes,
            appended,
            files: maybe_files,
            replication: maybe_replication,
            // No invariants are checked for these.
            segment_bytes_max: _,
            segment_bytes_target: _,
            views: _,
            tap: _,
            watched_removals: _,
        } = self;

        messages.check_invariants();
        assert!(appended <= changes);
        if let Some(files) = maybe_files {
            files.index.check_invariants(&messages.segments);
            files.writer.check_invariants(*changes, messages.next);
        }
        if let Some(replication) = maybe_replication {
            replication.check_invariants(messages.next);
        }
    }
}

/// Access to the components.
impl Log {
    #[inline]
    pub fn files(&self) -> FileStatus<'_> {
        FileStatus {
            files: self.files.as_deref(),
            segments: &self.messages.segments,
        }
    }

    #[inline]
    pub fn maintenance(&mut self) -> Maintenance<'_> {
        Maintenance {
            files: self.files.as_deref_mut(),
            messages: &mut self.messages,
            segment_bytes_max: self.segment_bytes_max,
        }
    }

    #[inline]
    pub fn cache(&mut self) -> LogCache<'_> {
        LogCache {
            files: self.files.as_deref_mut(),
            messages: &mut self.messages,
        }
    }

    pub fn checkpointer(&mut self) -> Checkpointer<'_> {
        Checkpointer {
            files: self.files.as_deref_mut(),
            messages: &mut self.messages,
            views: &self.views,
            changes: self.changes,
        }
    }

    pub fn views(&mut self) -> LogViews<'_> {
        LogViews {
            views: &mut self.views,
            messages: &self.messages,
            files: self.files.as_deref_mut(),
        }
    }

    /// `None` unless the log is one of several replicas.
    #[inline]
    pub fn replication(&self) -> Option<&Replication> {
        self.replication.as_deref()
    }

    /// Returns the interface for changing the replication state. The log must be a replica.
    #[inline]
    pub fn replicator(&mut self) -> Replicator<'_> {
        Replicator {
            replication: self.replication.as_mut().expect("the log is replicated"),
            messages: &self.messages,
        }
    }
}

/// There is no `DerefMut`, because every change to the messages also affects the other components.
impl Deref for Log {
    type Target = Messages;

    #[inline]
    fn deref(&self) -> &Messages {
        &self.messages
    }
}
