//! The server's log. A dedicated thread writes the lines that the shards and the supervisor (the
//! main thread) submit.
//!
//! *Control path*, except for [`Logger::log`], which shards call and which never blocks.
//!
//! - A slow pipe or disk causes dropped lines, never stalls. The queue is bounded in lines and in
//!   bytes. Lines that do not fit are dropped and counted, and the count is logged as soon as
//!   possible.
//! - A line's timestamp is the time at which it was logged, not written.
//! - The lines of each thread are written in order.
//! - Lines match nats-server's byte for byte, unless JSON is requested. Labels are coloured only on
//!   a terminal.
//!
//! The thread inherits its creator's CPU affinity, so it is started before any thread is pinned.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "files and clocks are what this thread is for"
)]

mod entry;
mod error;
mod line;
mod log_file;
mod output;
mod syslog;
mod writer;

use entry::Entry;
pub use error::LogStartError;
use line::LineFormatter;
use output::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::thread;
use std::time::{Duration, Instant, SystemTime};
use trunkline_base::ids::ShardId;
use trunkline_base::log::{Level, Record};
use trunkline_configuration::config::Options;
use writer::Writer;

/// A handle to the log. Clones share one queue and one thread.
#[derive(Clone, Debug)]
pub struct Logger {
    queue: SyncSender<LogCommand>,
    shared: Arc<Shared>,
    /// The shard that logs through this handle.
    shard: Option<ShardId>,
}

impl Logger {
    /// Opens the log that `options` describe, and starts its thread.
    ///
    /// # Errors
    /// If the log file or syslog cannot be opened, worded as in nats-server, or if the thread
    /// cannot be spawned.
    pub fn start(options: &Options) -> Result<Logger, LogStartError> {
        Logger::start_on(Output::open(options)?, options)
    }

    fn start_on(output: Output, options: &Options) -> Result<Logger, LogStartError> {
        let (queue, commands) = sync_channel(QUEUE_LINES_MAX);
        let shared = Arc::new(Shared::default());
        let logger = Logger {
            queue,
            shared: Arc::clone(&shared),
            shard: None,
        };
        logger.set_levels(options.debug, options.trace);

        let formatter = LineFormatter::new(&output, options);
        let writer = Writer::new(commands, shared, output, formatter);
        let spawned = thread::Builder::new()
            .name("log".to_owned())
            .spawn(move || writer.run());
        spawned.map(|_| logger).map_err(LogStartError::Thread)
    }

    /// Returns a handle that tags its lines with `shard`.
    pub fn for_shard(&self, shard: ShardId) -> Logger {
        Logger {
            shard: Some(shard),
            ..self.clone()
        }
    }

    /// Whether a line at `level` would be written. Costs one relaxed load, so call it before
    /// formatting a message.
    pub fn enabled(&self, level: Level) -> bool {
        match level {
            Level::Debug => self.shared.debug.load(Ordering::Relaxed),
            Level::Trace => self.shared.trace.load(Ordering::Relaxed),
            _ => true,
        }
    }

    /// Changes the levels for all clones.
    pub fn set_levels(&self, debug: bool, trace: bool) {
        self.shared.debug.store(debug, Ordering::Relaxed);
        self.shared.trace.store(trace, Ordering::Relaxed);
    }

    /// Queues a record if its level is enabled. Never blocks: a record that does not fit is dropped
    /// and counted.
    pub fn log(&self, record: Record) {
        if !self.enabled(record.level) {
            return;
        }

        let length = record.text.len();
        let queued = self
            .shared
            .queued_bytes
            .fetch_add(length, Ordering::Relaxed);
        let fits = queued.saturating_add(length) <= QUEUE_BYTES_MAX;

        let entry = Entry {
            time: SystemTime::now(),
            shard: self.shard,
            record,
        };
        if !fits || self.queue.try_send(LogCommand::Line(entry)).is_err() {
            self.shared
                .queued_bytes
                .fetch_sub(length, Ordering::Relaxed);
            self.shared.count_dropped_lines(1);
            // Wakes the thread, so that it reports the loss even if this was the last line. A full
            // queue needs no wake-up.
            let _ = self.queue.try_send(LogCommand::Wake);
        }
    }

    /// Total number of lines dropped so far, for any reason.
    pub fn lost_lines(&self) -> u64 {
        self.shared.lost_lines.load(Ordering::Relaxed)
    }

    /// Reopens the log file by name, after another program has moved it. Lines that are still
    /// queued go to the new file.
    ///
    /// As in nats-server, a line reports the reopening, or that there is no log file. On failure,
    /// the old file stays in use and an error is logged, whereas nats-server exits.
    pub fn reopen(&self) {
        self.shared
            .is_reopen_requested
            .store(true, Ordering::Release);
        // A full queue needs no wake-up: the thread checks the flag after the next line.
        let _ = self.queue.try_send(LogCommand::Wake);
    }

    /// Opens the log that new options describe, for a later [`Logger::apply_change`]. Has no effect
    /// on the current log.
    ///
    /// # Errors
    /// If the log file or syslog cannot be opened, worded as in nats-server.
    pub fn prepare(options: &Options) -> Result<LogChange, LogStartError> {
        let output = Output::open(options)?;
        let formatter = LineFormatter::new(&output, options);
        Ok(LogChange {
            target: Box::new((output, formatter)),
            debug: options.debug,
            trace: options.trace,
        })
    }

    /// Switches to a log that [`Logger::prepare`] has opened. Lines logged earlier still go to the
    /// old one.
    ///
    /// If the queue stays full because the log's reader is stuck, the output is left unchanged.
    pub fn apply_change(&self, change: LogChange) {
        self.set_levels(change.debug, change.trace);
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        let mut command = LogCommand::Change(change.target);
        while let Err(TrySendError::Full(rejected)) = self.queue.try_send(command) {
            if Instant::now() >= deadline {
                return;
            }
            command = rejected;
            thread::sleep(RETRY_INTERVAL);
        }
    }

    /// Waits until all queued lines are written, and stops the thread. Later lines are lost.
    ///
    /// Gives up after [`STOP_TIMEOUT`], because a stuck pipe must not keep the process from
    /// exiting.
    pub fn flush_and_stop(&self) {
        let deadline = Instant::now() + STOP_TIMEOUT;
        let (done_tx, done_rx) = sync_channel(1);
        let mut command = LogCommand::Stop(done_tx);
        loop {
            match self.queue.try_send(command) {
                Ok(()) => break,
                Err(TrySendError::Full(rejected)) if Instant::now() < deadline => {
                    command = rejected
                }
                Err(_) => return,
            }
            thread::sleep(RETRY_INTERVAL);
        }

        let _ = done_rx.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    }
}

/// A log output that is open but not yet in use.
#[derive(Debug)]
pub struct LogChange {
    target: Box<(Output, LineFormatter)>,
    debug: bool,
    trace: bool,
}

/// State shared between the handles and the thread.
#[derive(Debug, Default)]
struct Shared {
    debug: AtomicBool,
    trace: AtomicBool,
    is_reopen_requested: AtomicBool,
    queued_bytes: AtomicUsize,
    /// Dropped lines that the log has not reported yet.
    unreported_drops: AtomicU64,
    /// All dropped lines.
    lost_lines: AtomicU64,
}

impl Shared {
    fn count_dropped_lines(&self, lines: u64) {
        self.unreported_drops.fetch_add(lines, Ordering::Relaxed);
        self.lost_lines.fetch_add(lines, Ordering::Relaxed);
    }
}

#[derive(Debug)]
enum LogCommand {
    Line(Entry),
    /// Makes the thread check the shared flags and counters.
    Wake,
    /// Switches to another output or format.
    Change(Box<(Output, LineFormatter)>),
    /// Writes all earlier lines, replies, and stops the thread.
    Stop(SyncSender<()>),
}

/// Queue capacity in lines. At 100 bytes each, this is about one second's output of a very verbose
/// server.
const QUEUE_LINES_MAX: usize = 8192;
/// Queue capacity in bytes. Trace lines contain payloads, so a line limit alone would not bound
/// memory.
const QUEUE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How long process exit waits for the log to drain.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a reload waits for space in the queue.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests;
