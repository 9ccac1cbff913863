//! The log. A thread of its own writes the lines that shards and the supervisor hand over.
//!
//! *Control path*, but for [`Logger::log`]: shards call it, and it never waits.
//!
//! - A slow pipe or disk costs lines, not time. The queue is bounded in lines and in bytes. The log
//!   drops and counts what does not fit, and writes the count as soon as there is room again.
//! - A line has the time at which it was logged, not the time at which it was written.
//! - Lines of one thread are written in their order.
//! - Lines are the same as those of nats-server to the byte, unless JSON is asked for. Labels have
//!   colours on a terminal only.
//!
//! The thread may run on the cores that its creator may use. So it starts before any thread is
//! pinned.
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
use line::Form;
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
    queue: SyncSender<Order>,
    shared: Arc<Shared>,
    /// The shard that logs through this handle.
    shard: Option<ShardId>,
}

impl Logger {
    /// Opens the log that `options` describe, and starts its thread.
    ///
    /// # Errors
    /// When the log file or syslog cannot be opened, with the text of nats-server. When the thread
    /// cannot be started.
    pub fn start(options: &Options) -> Result<Logger, LogStartError> {
        Logger::start_on(Output::open(options)?, options)
    }

    fn start_on(output: Output, options: &Options) -> Result<Logger, LogStartError> {
        let (queue, orders) = sync_channel(QUEUE_LINES_MAX);
        let shared = Arc::new(Shared::default());
        let logger = Logger {
            queue,
            shared: Arc::clone(&shared),
            shard: None,
        };
        logger.set_levels(options.debug, options.trace);
        let form = Form::new(&output, options);
        let writer = Writer::new(orders, shared, output, form);
        let spawned = thread::Builder::new()
            .name("log".to_owned())
            .spawn(move || writer.run());
        spawned.map(|_| logger).map_err(LogStartError::Thread)
    }

    /// The same log, for the lines of one shard.
    pub fn of_shard(&self, shard: ShardId) -> Logger {
        Logger {
            shard: Some(shard),
            ..self.clone()
        }
    }

    /// Whether a line of `level` would be written. It costs one relaxed load: call it before
    /// formatting a text.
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

    /// Hands a record over, if its level is enabled. Never waits. Drops and counts what does not
    /// fit.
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
            when: SystemTime::now(),
            shard: self.shard,
            record,
        };
        if !fits || self.queue.try_send(Order::Line(entry)).is_err() {
            self.shared
                .queued_bytes
                .fetch_sub(length, Ordering::Relaxed);
            self.shared.drop_lines(1);
            // Wakes the thread, so that it reports the loss even if this was the last line. A full
            // queue needs no wake-up.
            let _ = self.queue.try_send(Order::Wake);
        }
    }

    /// How many lines have been dropped so far, for any reason.
    pub fn lost_lines(&self) -> u64 {
        self.shared.lost_lines.load(Ordering::Relaxed)
    }

    /// Opens the log file again by its name, after another program has moved it. Lines that are
    /// still queued go to the new file.
    ///
    /// As in nats-server, a line says that this has happened, or that there is no log file. If it
    /// fails, the old file stays in use and an error says so. nats-server exits then.
    pub fn reopen(&self) {
        self.shared.reopen.store(true, Ordering::Release);
        // A full queue needs no wake-up: the thread looks at the flag after the next line.
        let _ = self.queue.try_send(Order::Wake);
    }

    /// Opens the log that other options describe, for [`Logger::change`]. Changes nothing yet.
    ///
    /// # Errors
    /// When the log file or syslog cannot be opened, with the text of nats-server.
    pub fn prepare(options: &Options) -> Result<LogChange, LogStartError> {
        let output = Output::open(options)?;
        let form = Form::new(&output, options);
        Ok(LogChange {
            to: Box::new((output, form)),
            debug: options.debug,
            trace: options.trace,
        })
    }

    /// Changes to a log that [`Logger::prepare`] has opened. Lines that were logged before still go
    /// to the old one.
    ///
    /// If the thread takes nothing for a while, because the reader of the log does not read, the
    /// log stays as it is.
    pub fn change(&self, change: LogChange) {
        self.set_levels(change.debug, change.trace);
        let deadline = Instant::now() + CHANGE_WAIT_MAX;
        let mut order = Order::Change(change.to);
        while let Err(TrySendError::Full(back)) = self.queue.try_send(order) {
            if Instant::now() >= deadline {
                return;
            }
            order = back;
            thread::sleep(STOP_RETRY);
        }
    }

    /// Waits until all lines so far are written, and ends the thread. Later lines are lost.
    ///
    /// Gives up after [`STOP_WAIT_MAX`]: a stuck pipe must not keep the process from exiting.
    pub fn flush_and_stop(&self) {
        let deadline = Instant::now() + STOP_WAIT_MAX;
        let (written, done) = sync_channel(1);
        let mut order = Order::Stop(written);
        loop {
            match self.queue.try_send(order) {
                Ok(()) => break,
                Err(TrySendError::Full(back)) if Instant::now() < deadline => order = back,
                Err(_) => return,
            }
            thread::sleep(STOP_RETRY);
        }
        let _ = done.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    }
}

/// A log that is open and not in use yet.
#[derive(Debug)]
pub struct LogChange {
    to: Box<(Output, Form)>,
    debug: bool,
    trace: bool,
}

/// What all handles share with the thread.
#[derive(Debug, Default)]
struct Shared {
    debug: AtomicBool,
    trace: AtomicBool,
    reopen: AtomicBool,
    queued_bytes: AtomicUsize,
    /// Dropped lines that the log has not reported yet.
    dropped_lines: AtomicU64,
    /// All dropped lines.
    lost_lines: AtomicU64,
}

impl Shared {
    fn drop_lines(&self, lines: u64) {
        self.dropped_lines.fetch_add(lines, Ordering::Relaxed);
        self.lost_lines.fetch_add(lines, Ordering::Relaxed);
    }
}

#[derive(Debug)]
enum Order {
    Line(Entry),
    /// Look at the flags.
    Wake,
    /// Write the next lines to another output, or in another form.
    Change(Box<(Output, Form)>),
    /// Write all lines before this one, answer, and end.
    Stop(SyncSender<()>),
}

/// Lines that may wait. At 100 bytes each, a very talkative server logs as many in a second.
const QUEUE_LINES_MAX: usize = 8192;
/// Bytes that may wait. Trace lines contain payloads, so a limit on lines alone would not bound the
/// memory.
const QUEUE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How long an exit waits for the log.
pub const STOP_WAIT_MAX: Duration = Duration::from_secs(2);
/// How long a reload waits for room in the queue.
const CHANGE_WAIT_MAX: Duration = Duration::from_secs(2);
const STOP_RETRY: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests;
