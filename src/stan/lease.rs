//! Keeps a deposed leader from acting. *Hot path.*
//!
//! A server that was frozen finds the requests of that time on its routes, before it hears that
//! another one has served them. So the adapter of a replicated stream sends nothing unless its
//! group has lately confirmed that it leads.

use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_jetstream::stream::service::ServiceLog;
use trunkline_log::Position;

/// A third of the time after which a silent leader is replaced.
const TERM: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Lease {
    /// [`Now::NEVER`] without replicas.
    until: Now,
    /// How many effects have left, and how many may do so also after the end of the lease.
    sent: usize,
    confirmed: usize,
    question: Option<Question>,
}

#[derive(Debug)]
struct Question {
    position: Position,
    asked_at: Now,
    /// All effects before it.
    effects: usize,
}

impl Lease {
    /// Takes a confirmation, and asks for the next one in time. So many effects are `waiting`.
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

    /// Whether the next want may leave. Then it must.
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
