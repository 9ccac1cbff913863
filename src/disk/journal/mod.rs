//! The *journal*: small commit batches of all streams share one flush. *On threads that may wait.*
//!
//! A commit batch is written to its segment without a flush, and then to the journal, where all
//! that wait share one flush. So only a power cut needs the journal. It has two halves: one takes
//! batches while the other is *retired*, which flushes its segments and empties it. A busy server
//! makes the journal, and a clean stop removes it. A commit batch that it cannot take is flushed in
//! its segment.
//!
//! | file | what it does |
//! |---|---|
//! | `batch` | adds commit batches |
//! | `maintenance` | makes, retires and removes the journal |
//! | `replay` | gives segments what a power cut has taken |
//! | `extents` | what a half has of each segment |
//! | `file`, `format` | the file and its bytes |
//!
//! Invariants
//! - Bytes of a segment that the journal has too do not change, so a replay is harmless.
//! - A half is emptied only when all its extents are durable in their segments.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "only threads that may wait take these locks"
)]

mod batch;
mod extents;
mod file;
mod format;
mod maintenance;
mod replay;

pub(super) use batch::SmallCommitBatch;
pub(super) use maintenance::Maintenance;
pub use replay::Replay;
pub(super) use replay::replay;

use extents::Extents;
use file::HalfWriter;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, LockResult, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

/// The file in the store's directory. No account's directory can have this name.
pub(super) const NAME: &str = "%journal";

/// The journal is made after so many small commit batches in so long a time.
const BUSY_COMMIT_BATCHES: u32 = 100;
const BUSY_WITHIN: Duration = Duration::from_secs(10);

/// What the threads of the store share.
#[derive(Debug)]
pub(super) struct Journal {
    store: PathBuf,
    /// [`State::takes_commit_batches`], for shards.
    takes_commit_batches: AtomicBool,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    file: Option<Arc<JournalFile>>,
    /// Its lowest bit is the half that takes batches. All epochs before the last one are retired.
    epoch: u64,
    /// When that half got its first batch.
    used_since: Option<Instant>,
    /// The journal is to be made, or a half to be retired.
    is_due: bool,
    /// The last attempt to flush the segments has failed.
    is_failing: bool,
    is_being_removed: bool,
    is_closed: bool,
    /// Small commit batches without a journal, and since when they are counted.
    counted: Option<(u32, Instant)>,
}

#[derive(Debug)]
struct JournalFile {
    file: File,
    device: u64,
    halves: [Half; 2],
}

#[derive(Debug)]
struct Half {
    writer: Mutex<HalfWriter>,
    extents: RwLock<Extents>,
}

/// A panic ends the process.
fn held<T>(result: LockResult<T>) -> T {
    result.unwrap_or_else(PoisonError::into_inner)
}

/// The name of a file or directory in the journal.
fn relative<'a>(store: &Path, path: &'a Path) -> &'a [u8] {
    let relative = path.strip_prefix(store).expect("a path in the store");
    relative.as_os_str().as_bytes()
}

impl State {
    fn takes_commit_batches(&self) -> bool {
        self.file.is_some() && !(self.is_failing || self.is_being_removed || self.is_closed)
    }
}

impl JournalFile {
    fn half(&self, epoch: u64) -> &Half {
        &self.halves[usize::from(epoch % 2 == 1)]
    }
}

impl Journal {
    pub(super) fn new(store: &Path) -> Journal {
        Journal {
            store: store.to_owned(),
            takes_commit_batches: AtomicBool::new(false),
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    /// A hint, which takes no lock.
    pub(super) fn takes_commit_batches(&self) -> bool {
        self.takes_commit_batches.load(Ordering::Relaxed)
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = held(self.state.lock());
        change(&mut state);
        self.takes_commit_batches
            .store(state.takes_commit_batches(), Ordering::Relaxed);
        self.changed.notify_all();
    }

    /// Counts a small commit batch that is flushed in its segment.
    pub(super) fn count_commit_batch(&self) {
        let mut state = held(self.state.lock());
        if state.file.is_some() {
            return;
        }
        let is_recent = |(_, since): &(u32, Instant)| since.elapsed() < BUSY_WITHIN;
        let recent = state.counted.filter(is_recent);
        let (count, since) = recent.unwrap_or_else(|| (0, Instant::now()));
        state.counted = Some((count + 1, since));
        if count + 1 == BUSY_COMMIT_BATCHES {
            state.is_due = true;
            self.changed.notify_all();
        }
    }

    /// Waits until the journal has none of these bytes of a segment, or of the segments in a
    /// directory. Commit batches that come meanwhile do not count.
    pub(super) fn release(&self, path: &Path, bytes: Range<u64>) -> io::Result<()> {
        let prefix = relative(&self.store, path);
        let has_some = |half: &Half| held(half.extents.read()).overlap(prefix, &bytes);
        let mut state = held(self.state.lock());
        let asked_in = state.epoch;
        while let Some(file) = &state.file
            && state.epoch <= asked_in + 1
            && file.halves.iter().any(has_some)
        {
            if state.is_failing {
                return Err(io::Error::other("the journal cannot flush its segments"));
            }
            if !state.is_due && has_some(file.half(state.epoch)) {
                state.is_due = true;
                self.changed.notify_all();
            }
            state = held(self.changed.wait(state));
        }
        Ok(())
    }

    /// Lets the maintenance thread remove the journal and end.
    pub(super) fn close(&self) {
        self.change(|state| state.is_closed = true);
    }
}
