//! Why a consumer with work to do makes no progress. *Control path*, for operators.

use super::{Consumer, Side};
use std::time::Duration;
use trunkline_base::clock::Now;

/// A consumer that is short of clients or of acks for less than this is only busy.
const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stall {
    Paused,
    /// No client pulls, or subscribes to its deliveries.
    NoClient,
    /// `max_ack_pending` is reached, and no ack comes.
    AckPending,
    /// Most of its pending messages are delivered again and again.
    Redelivering,
    /// Its dead letters are not stored, for this reason.
    DeadLetters(String),
}

impl Consumer {
    /// Why it is stuck, if it is.
    pub fn stall(&self, now: Now) -> Option<Stall> {
        if let Some(refusal) = self.dead_letter_refusal() {
            return Some(Stall::DeadLetters(refusal.to_owned()));
        }
        if self.paused_until.is_some_and(|until| until > now) {
            return Some(Stall::Paused);
        }
        let has_client = match &self.side {
            Side::Pull(requests) => !requests.is_empty(),
            Side::Push(receiver) => receiver.is_listening,
        };
        let [delivered, acked] = self.activity.quiet_since().map(|since| now.since(since));
        let has_work =
            self.cursor.left() + self.deliverable_deferred() > 0 || self.pending.has_again();
        // Clients that work on their messages do not pull meanwhile.
        let is_worked_on = self.pending.len() > self.pending.again_len();
        if has_work && !has_client && !is_worked_on && delivered.min(acked) >= PATIENCE {
            Some(Stall::NoClient)
        } else if self.pending.redelivered() * 2 > self.pending.len() && acked >= PATIENCE {
            Some(Stall::Redelivering)
        } else if has_work && self.is_full() && acked >= PATIENCE {
            Some(Stall::AckPending)
        } else {
            None
        }
    }
}
