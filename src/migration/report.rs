//! A conversion's output for the operator: findings about each stream, and progress.
#![allow(
    clippy::disallowed_types,
    reason = "no shard runs in the process of a transfer"
)]

use super::{Entry, Failure};
use std::fmt;
use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

const STATUS_EVERY: Duration = Duration::from_secs(5);

/// The changes and losses found in one stream.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) notes: Vec<String>,
    /// Whether the files being read were written by this conversion. If so, any damage is fatal.
    pub(super) are_files_new: bool,
    accepts_loss: bool,
}

impl Findings {
    pub(super) fn new(accepts_loss: bool) -> Findings {
        Findings {
            accepts_loss,
            ..Findings::default()
        }
    }

    pub(super) fn of_new_files() -> Findings {
        Findings {
            are_files_new: true,
            ..Findings::default()
        }
    }

    /// Records damage. Returns an error unless the operator accepts data loss.
    pub(super) fn lose(&mut self, what: impl fmt::Display) -> Result<(), Failure> {
        if self.are_files_new {
            return Err(Failure::Target(format!("in its new files, {what}")));
        }
        if !self.accepts_loss {
            let way_out = "--accept-loss moves what is intact";
            return Err(Failure::Stream(format!("{what}. {way_out}")));
        }
        self.notes.push(format!("LOST: {what}"));
        Ok(())
    }

    pub(super) fn lines(self, first: String) -> Vec<String> {
        let notes = self.notes.into_iter().map(|note| format!("    {note}"));
        std::iter::once(first).chain(notes).collect()
    }
}

/// The progress of a conversion.
#[derive(Debug, Default)]
pub(super) struct Status {
    position: Mutex<Position>,
    messages: AtomicU64,
}

#[derive(Debug, Default)]
struct Position {
    /// The current stream, or `None` after the last one.
    stream: Option<String>,
    streams_begun: usize,
    step: &'static str,
}

impl Status {
    /// Runs `work`, and periodically prints a progress line to standard error in the meantime.
    pub(super) fn show_during<T>(streams: usize, work: impl FnOnce(&Status) -> T) -> T {
        let status = &Status::default();
        let (running, end) = mpsc::channel::<()>();
        thread::scope(|scope| {
            scope.spawn(move || {
                while end.recv_timeout(STATUS_EVERY) == Err(RecvTimeoutError::Timeout) {
                    let _ = writeln!(std::io::stderr(), "{}", status.line(streams));
                }
            });
            // Dropping the sender when `work` ends stops the printing thread.
            let _running = running;
            work(status)
        })
    }

    pub(super) fn begin_stream(&self, entry: &Entry) {
        let mut position = self.position();
        position.stream = Some(entry.to_string());
        position.streams_begun += 1;
    }

    pub(super) fn begin_step(&self, step: &'static str) {
        self.position().step = step;
        self.show_messages(0);
    }

    /// Marks the start of the final flush, which follows the last stream.
    pub(super) fn begin_flush(&self) {
        self.position().stream = None;
    }

    pub(super) fn show_messages(&self, messages: u64) {
        self.messages.store(messages, Ordering::Relaxed);
    }

    fn line(&self, streams: usize) -> String {
        let position = self.position();
        let messages = self.messages.load(Ordering::Relaxed);
        let begun = position.streams_begun;
        let step = position.step;
        match &position.stream {
            Some(name) => format!("{name} ({begun} of {streams}): {step}, {messages} messages"),
            None => "Flushing the new store".to_owned(),
        }
    }

    fn position(&self) -> MutexGuard<'_, Position> {
        self.position.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Stream {:?} of account {:?}", self.name, self.account)
    }
}

pub(super) fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.div_ceil(1_000_000))
}
