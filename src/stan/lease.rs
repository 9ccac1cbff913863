//! A leader lease that keeps a deposed leader from acting. *Hot path.*
//!
//! When a frozen server resumes, it reads the requests that queued up on its routes. Only later
//! does it learn that another server has served them. The NATS Streaming adapter therefore releases
//! no effects (its outgoing messages and other output) unless its stream's Raft group has recently
//! confirmed its leadership.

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
    /// Extends the lease if a confirmation has arrived. Requests the next confirmation if effects
    /// are waiting and at most half of the lease remains. `pending_effects` is the number of
    /// unreleased effects.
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
