//! Collects debug log lines that explain why a member votes, campaigns or steps down. *Control
//! path.*
//!
//! Most lines come from the `raft` crate. It logs to an `slog` drain, which has no reference to its
//! group, so the drain and the group share a buffer. The group's owner moves the lines to the
//! server's log.
#![expect(
    clippy::disallowed_types,
    reason = "slog needs a drain that is Sync. Only the thread of the group takes this lock"
)]

use super::{Group, Peers};
use slog::KV;
use std::fmt::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// Maximum number of buffered lines. Further lines are dropped until the owner drains the buffer.
const LINES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct DebugLog {
    /// Lets the owner skip the lock when there are no new lines.
    has_lines: AtomicBool,
    lines: Mutex<Vec<Line>>,
}

#[derive(Debug)]
struct Line {
    text: String,
    /// The id of the other member that the line is about.
    member: Option<u64>,
}

impl DebugLog {
    pub(super) fn logger(self: &Arc<DebugLog>) -> slog::Logger {
        slog::Logger::root(Arc::clone(self), slog::o!())
    }

    /// Adds a line about another member.
    pub(super) fn add(&self, member: u64, text: String) {
        let member = Some(member);
        self.push(Line { text, member });
    }

    fn push(&self, line: Line) {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        if lines.len() < LINES_MAX {
            lines.push(line);
        }
        self.has_lines.store(true, Ordering::Relaxed);
    }

    pub(super) fn clear(&self) {
        self.take();
    }

    fn take(&self) -> Vec<Line> {
        self.has_lines.store(false, Ordering::Relaxed);
        std::mem::take(&mut self.lines.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl slog::Drain for DebugLog {
    type Ok = ();
    type Err = slog::Never;

    fn log(&self, record: &slog::Record<'_>, _: &slog::OwnedKVList) -> Result<(), slog::Never> {
        // Lower levels log a line for every Raft message.
        if record.level().is_at_least(slog::Level::Info) {
            let text = record.msg().to_string();
            let member = None;
            let mut line = Line { text, member };
            // Writing to a string cannot fail.
            let _ = record.kv().serialize(record, &mut line);
            self.push(line);
        }
        Ok(())
    }
}

impl slog::Serializer for Line {
    fn emit_arguments(&mut self, key: slog::Key, value: &fmt::Arguments<'_>) -> slog::Result {
        match key {
            "from" | "lead_transferee" => self.member = value.to_string().parse().ok(),
            "approvals" | "rejections" | "type" | "msg type" => {
                write!(self.text, ", {key}: {value}")?
            }
            // Most other keys already appear in the text.
            _ => {}
        }
        Ok(())
    }
}

impl Group {
    /// Adds a line about a member to the debug log.
    pub fn log_debug(&self, member: u64, text: String) {
        self.debug_log.add(member, text);
    }

    /// Drains the buffered lines into `emit`. A line about a member gets the name of that member's
    /// server appended.
    #[inline]
    pub fn take_debug_lines(&self, known_peers: &Peers, mut emit: impl FnMut(String)) {
        if !self.debug_log.has_lines.load(Ordering::Relaxed) {
            return;
        }

        for Line { text, member } in self.debug_log.take() {
            emit(match member.and_then(|id| self.peer_of(id)) {
                Some(peer) => format!("{text} (server {:?})", known_peers.name(peer)),
                None => text,
            });
        }
    }
}
