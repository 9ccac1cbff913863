//! A conversion's output for the operator: findings about each stream, and progress.
#![allow(
    clippy::disallowed_types,
    reason = "no shard runs in the process of a transfer"
)]

use super::{CopyError, StreamEntry};
use std::fmt;
use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

const STATUS_INTERVAL: Duration = Duration::from_secs(5);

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

    pub(super) fn for_new_files() -> Findings {
        Findings {
            are_files_new: true,
            ..Findings::default()
        }
    }

    /// Records damage. Returns an error unless the operator accepts data loss.
    pub(super) fn record_loss(&mut self, description: impl fmt::Display) -> Result<(), CopyError> {
        if self.are_files_new {
            return Err(CopyError::Target(format!(
                "in its new files, {description}"
            )));
        }
        if !self.accepts_loss {
            let hint = "--accept-loss moves what is intact";
            return Err(CopyError::Stream(format!("{description}. {hint}")));
        }
        self.notes.push(format!("LOST: {description}"));
        Ok(())
    }

    pub(super) fn into_lines(self, heading: String) -> Vec<String> {
        let notes = self.notes.into_iter().map(|note| format!("    {note}"));
        std::iter::once(heading).chain(notes).collect()
    }
}

/// The progress of a conversion.
#[derive(Debug, Default)]
pub(super) struct ProgressReporter {
    position: Mutex<Position>,
    messages: AtomicU64,
}

#[derive(Debug, Default)]
struct Position {
    /// The current stream, or `None` after the last one.
    stream: Option<String>,
    streams_started: usize,
    step: &'static str,
}

impl ProgressReporter {
    /// Runs `work`, and periodically prints a progress line to standard error in the meantime.
    pub(super) fn show_during<T>(
        stream_count: usize,
        work: impl FnOnce(&ProgressReporter) -> T,
    ) -> T {
        let reporter = &ProgressReporter::default();
        let (done_tx, done_rx) = mpsc::channel::<()>();
        thread::scope(|scope| {
            scope.spawn(move || {
                while done_rx.recv_timeout(STATUS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    let _ = writeln!(std::io::stderr(), "{}", reporter.line(stream_count));
                }
            });
            // Dropping the sender when `work` ends stops the printing thread.
            let _running = done_tx;
            work(reporter)
        })
    }

    pub(super) fn start_stream(&self, entry: &StreamEntry) {
        let mut position = self.position();
        position.stream = Some(entry.to_string());
        position.streams_started += 1;
    }

    pub(super) fn start_step(&self, step: &'static str) {
        self.position().step = step;
        self.set_message_count(0);
    }

    /// Marks the start of the final flush, which follows the last stream.
    pub(super) fn start_flush(&self) {
        self.position().stream = None;
    }

    pub(super) fn set_message_count(&self, messages: u64) {
        self.messages.store(messages, Ordering::Relaxed);
    }

    fn line(&self, stream_count: usize) -> String {
        let position = self.position();
        let messages = self.messages.load(Ordering::Relaxed);
        let started = position.streams_started;
        let step = position.step;
        match &position.stream {
            Some(name) => {
                format!("{name} ({started} of {stream_count}): {step}, {messages} messages")
            }
            None => "Flushing the new store".to_owned(),
        }
    }

    fn position(&self) -> MutexGuard<'_, Position> {
        self.position.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Display for StreamEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Stream {:?} of account {:?}", self.name, self.account)
    }
}

pub(super) fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.div_ceil(1_000_000))
}
