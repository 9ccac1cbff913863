//! The log thread, which takes lines from the queue and writes them.
//!
//! *Control path.* It may block on the disk, a pipe or a syslog server. No other thread waits for
//! it.
//!
//! - Lines that cannot be written are counted as dropped. The count is logged once writing succeeds
//!   again.
//! - Lines for a file or a pipe are batched into blocks. Syslog gets one line at a time.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "clocks are what stamps lines"
)]

use super::entry::Entry;
use super::line::LineFormatter;
use super::log_file::Rotation;
use super::output::{BLOCK_BYTES_MAX, Output};
use super::{LogCommand, Shared};
use std::io::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::SystemTime;
use trunkline_base::go_text::go_error;
use trunkline_base::log::{Level, Record};

/// The state of the thread.
pub(super) struct Writer {
    commands: Receiver<LogCommand>,
    shared: Arc<Shared>,
    output: Output,
    formatter: LineFormatter,
    /// The lines batched for the next write.
    block: String,
    /// Why lines were lost since the last report, if the reason was not a full queue.
    failure_reason: Option<String>,
    /// Whether the current write failure has been reported on standard error.
    is_failure_reported: bool,
}

impl Writer {
    pub(super) fn new(
        commands: Receiver<LogCommand>,
        shared: Arc<Shared>,
        output: Output,
        formatter: LineFormatter,
    ) -> Writer {
        Writer {
            commands,
            shared,
            output,
            formatter,
            block: String::new(),
            failure_reason: None,
            is_failure_reported: false,
        }
    }

    pub(super) fn run(mut self) {
        self.announce_pending_rotation();
        while let Ok(command) = self.commands.recv() {
            // Drain the queue before writing, so that lines are written in blocks.
            let mut next = Ok(command);
            let stop = loop {
                match next {
                    Ok(LogCommand::Line(entry)) => {
                        self.shared
                            .queued_bytes
                            .fetch_sub(entry.record.text.len(), Ordering::Relaxed);
                        self.handle_entry(&entry);
                    }
                    Ok(LogCommand::Wake) => {}
                    Ok(LogCommand::Change(target)) => {
                        self.write_block();
                        (self.output, self.formatter) = *target;
                        self.announce_pending_rotation();
                    }
                    Ok(LogCommand::Stop(done_tx)) => break Some(done_tx),
                    Err(TryRecvError::Empty | TryRecvError::Disconnected) => break None,
                }

                let should_reopen = self
                    .shared
                    .is_reopen_requested
                    .swap(false, Ordering::Acquire);
                if should_reopen || self.block.len() >= self.output.block_bytes_max() {
                    self.write_block();
                }
                if should_reopen {
                    self.reopen();
                }
                next = self.commands.try_recv();
            };

            self.write_block();
            self.report_dropped();
            if let Some(done_tx) = stop {
                let _ = done_tx.try_send(());
                return;
            }
        }
    }

    /// Adds a line to the block, or sends it to syslog.
    fn handle_entry(&mut self, entry: &Entry) {
        let Output::Syslog(syslog) = &mut self.output else {
            self.formatter.push_line(&mut self.block, entry);
            return;
        };
        if syslog
            .send(entry, &self.formatter.syslog_message(entry))
            .is_err()
        {
            self.shared.count_dropped_lines(1);
        }
    }

    /// Writes the block. Counts lines that cannot be written as dropped.
    fn write_block(&mut self) {
        if self.block.is_empty() {
            return;
        }

        let written = self.output.write(self.block.as_bytes());
        let lost = &self.block.as_bytes()[written..];
        if lost.is_empty() {
            self.report_dropped();
            self.is_failure_reported = false;
        } else {
            let lines = memchr::memchr_iter(b'\n', lost).count() as u64;
            self.shared.count_dropped_lines(lines);
            self.record_failure();
        }

        self.block.clear();
        if self.block.capacity() > 4 * BLOCK_BYTES_MAX {
            self.block = String::new();
        }

        let Output::File(file) = &mut self.output else {
            return;
        };
        match file.rotate_if_due() {
            Rotation::NotDue => {}
            Rotation::Done(backup) => {
                let purge_lines = file.purge_backups();
                let text = format!("Rotated log, backup saved as {backup}");
                self.write_direct(Level::Info, text);
                for (level, text) in purge_lines {
                    self.write_direct(level, text);
                }
            }
            Rotation::Failed(error) => {
                let reason = go_error(&error);
                let text =
                    format!("Unable to rotate logfile ({reason}), will attempt at twice the size");
                self.write_direct(Level::Error, text);
            }
        }
    }

    /// Records why a write to the file failed. Reports it on standard error, once until writing
    /// succeeds again.
    fn record_failure(&mut self) {
        let Output::File(file) = &self.output else {
            return;
        };
        let Some(failure) = file.failure() else {
            return;
        };

        let reason = go_error(failure);
        if !std::mem::replace(&mut self.is_failure_reported, true) {
            let path = file.path().display();
            // Standard error may have no reader.
            let _ = writeln!(
                io::stderr(),
                "the log {path} cannot be written, its lines are dropped: {reason}"
            );
        }
        self.failure_reason = Some(reason);
    }

    fn report_dropped(&mut self) {
        let dropped = self.shared.unreported_drops.load(Ordering::Relaxed);
        if dropped == 0 {
            return;
        }

        let text = match &self.failure_reason {
            None => format!("Log could not keep up: {dropped} lines dropped"),
            Some(reason) => format!("Log could not be written: {dropped} lines dropped ({reason})"),
        };
        if self.write_direct(Level::Warn, text) {
            self.failure_reason = None;
            self.shared
                .unreported_drops
                .fetch_sub(dropped, Ordering::Relaxed);
        }
    }

    fn reopen(&mut self) {
        let Output::File(file) = &mut self.output else {
            self.write_direct(Level::Info, "File log re-open ignored, not a file logger");
            return;
        };
        match file.reopened() {
            Ok(opened) => {
                *file = opened;
                self.announce_pending_rotation();
                self.write_direct(Level::Info, "File log re-opened");
            }
            Err(error) => {
                self.write_direct(Level::Error, format!("File log not re-opened: {error}"));
            }
        }
    }

    /// If a newly opened file is already over its limit, logs that it is about to be rotated.
    fn announce_pending_rotation(&mut self) {
        if matches!(&self.output, Output::File(file) if file.is_rotation_due()) {
            self.write_direct(Level::Info, "Rotating logfile...");
        }
    }

    /// Writes a line from the log thread itself, bypassing the queue. Returns whether it was
    /// written.
    fn write_direct(&mut self, level: Level, text: impl Into<String>) -> bool {
        let entry = Entry {
            time: SystemTime::now(),
            shard: None,
            record: Record::new(level, text.into()),
        };
        if let Output::Syslog(syslog) = &mut self.output {
            return syslog
                .send(&entry, &self.formatter.syslog_message(&entry))
                .is_ok();
        }
        let mut line = String::new();
        self.formatter.push_line(&mut line, &entry);
        self.output.write(line.as_bytes()) == line.len()
    }
}
