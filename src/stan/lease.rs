//! A leader lease that keeps a deposed leader from acting. *Hot path.*
//!
//! A server that was frozen finds the requests from that period on its routes before it learns that
//! another server has served them. The adapter of a replicated stream therefore sends nothing
//! unless its Raft group has recently confirmed its leadership.

use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_jetstream::stream::service::ServiceLog;
use trunkline_log::Position;

/// The lease duration: a third of the time after which a silent leader is replaced.
const TERM: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Lease {
    /// When the lease expires, or [`Now::NEVER`] if the stream is not replicated.
    until: Now,
    /// Number of effects released. The first `confirmed` effects may be released even after the
    /// lease has expired.
    sent: usize,
    confirmed: usize,
    question: Option<Question>,
}

#[derive(Debug)]
struct Question {
    position: Position,
    asked_at: Now,
    /// Number of effects produced before this confirmation was requested.
    effects: usize,
}

impl Lease {
    /// Processes a confirmation, and requests the next one in time. `waiting` is the number of
    /// pending effects.
    #[inline]
    pub(super) fn review(&mut self, log: &mut ServiceLog<'_>, now: Now, waiting: usize) {
        if !log.is_replicated() {
            self.until = Now::NEVER;
            self.question = None;
            return;
        }
        if self.until == Now::NEVER {
            self.until = Now::ZERO;
        }
        if let Some(answered) = self.question.take_if(|it| it.position <= log.durable()) {
            self.until = answered.asked_at.after(TERM);
            self.confirmed = answered.effects;
        }
        if waiting > 0 && self.question.is_none() && self.until <= now.after(TERM / 2) {
            log.confirm_lead();
            self.question = Some(Question {
                position: log.end(),
                asked_at: now,
                effects: self.sent + waiting,
            });
        }
    }

    /// Whether the next effect may be released. If so, it is counted, and the caller must release
    /// it.
    #[inline]
    pub(super) fn lets_pass(&mut self, now: Now) -> bool {
        let passes = now < self.until || self.sent < self.confirmed;
        self.sent += usize::from(passes);
        passes
    }

    pub(super) fn awaits_log(&self) -> bool {
        self.question.is_some()
    }
}
