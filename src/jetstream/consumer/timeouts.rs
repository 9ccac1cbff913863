//! A consumer's timers: ack wait expiry, heartbeats, pull request expiry, and deletion for
//! inactivity. *Off the hot path.*

use super::activity::Retry;
use super::delivery::ReplySubject;
use super::output::Output;
use super::{
    Action, Consumer, Interest, Moment, Side, Status, ack_subject, push_output, send_end_statuses,
    send_status,
};
use crate::advisory::Event;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::Sequence;

/// Maximum number of expired ack waits that one slice (bounded unit of work) handles.
const EXPIRIES_PER_SLICE: usize = 256;
/// A delivery may be held back until the log is durable. Its ack wait is restarted often enough
/// that at most `1 / RENEW_DIVISOR` of it passes in the meantime.
const HELD_PART: u32 = 10;
const RENEW_EVERY_MIN: Duration = Duration::from_millis(1);

impl Consumer {
    /// Returns when [`Consumer::run`] next has work to do, unless an event arrives first.
    pub fn next_time(&self) -> Now {
        let side = match &self.side {
            Side::Pull(requests) => requests.next_wake(),
            Side::Push(receiver) if receiver.is_listening => receiver.next_heartbeat,
            Side::Push(_) => Now::NEVER,
        };
        let paused_until = self.paused_until.unwrap_or(Now::NEVER);
        let save_deadline = self.save_deadline().unwrap_or(Now::NEVER);
        let times = [
            self.progress.pending().next_due(self.progress.waits()),
            side,
            self.not_before.unwrap_or(Now::NEVER),
            paused_until,
            save_deadline,
            self.progress.ledger().next_time(),
            self.activity.next_look(),
            self.inactive_at(),
            (self.progress.keys().and_then(|keys| keys.first_lingering()))
                .map_or(Now::NEVER, |it| it.0),
            self.dead_letters
                .as_ref()
                .map_or(Now::NEVER, |own| own.next_time()),
        ];
        times.into_iter().fold(Now::NEVER, Now::min)
    }

    /// Restarts the ack wait of a message whose delivery has not left the server yet.
    pub fn renew_wait(&mut self, sequence: Sequence, now: Now) {
        self.progress.renew_wait(sequence, now);
    }

    /// Returns when to call [`Consumer::renew_ack_wait`] for deliveries that are being held back
    /// now, if they still have not been sent by then.
    pub fn next_renewal(&self, now: Now) -> Now {
        let waits = self.progress.waits();
        let shortest = waits.steps.iter().min().unwrap_or(&waits.usual);
        if self.awaits_acks() && !waits.usual.is_zero() {
            now.after((*shortest / HELD_PART).max(RENEW_EVERY_MIN))
        } else {
            Now::NEVER
        }
    }

    /// Handles the timers that have expired. Returns `true` if more may be due.
    pub(super) fn handle_timeouts(
        &mut self,
        time: Moment,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) -> bool {
        let now = time.now;
        if self.paused_until.take_if(|until| *until <= now).is_some() {
            push_output(outputs, Action::Event(Event::Resumed));
        }
        if let Some(lost) = self.progress.ledger_mut().take_event(now) {
            push_output(outputs, Action::Event(lost));
        }
        // Messages that went to a previous deliver subject are due immediately, before any expired
        // ack waits.
        let later = self.inherited.len().saturating_sub(EXPIRIES_PER_SLICE);
        let mut due: Vec<_> = self.inherited.drain(later..).rev().collect();
        if due.is_empty() {
            self.progress
                .pending()
                .due(now, self.progress.waits(), EXPIRIES_PER_SLICE, &mut due);
        } else if later == 0 {
            self.inherited = Vec::new();
        }
        if !due.is_empty() && !self.config.is_push() {
            let last_due = self.progress.pending().last_due(self.progress.waits());
            self.activity
                .seen(last_due.map_or(now, |last| last.min(now)));
        }
        for sequence in &due {
            let entry = self.progress.pending().get(*sequence);
            if entry.is_some_and(|it| it.ack_deadline(self.progress.waits()).is_some()) {
                self.activity.retried(Retry::AckWait, now);
            }
            self.queue_redelivery(*sequence, now, outputs);
        }
        self.handle_client_timeouts(now, interest, outputs);
        self.note_waiting(now);
        if self.inactive_at() <= now {
            self.activity.seen(now);
            push_output(outputs, Action::DeleteInactive);
        }
        due.len() >= EXPIRIES_PER_SLICE
    }

    /// Updates the inactivity timer with whether any pull requests are waiting.
    pub(super) fn note_waiting(&mut self, now: Now) {
        let is_waiting = matches!(&self.side, Side::Pull(requests) if !requests.is_empty());
        self.activity.set_waiting(is_waiting, now);
    }

    fn handle_client_timeouts(
        &mut self,
        now: Now,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) {
        let mut heartbeats = Vec::new();
        let mut ended = Vec::new();
        let is_full = self.is_full() && !self.progress.pending().has_redeliveries();
        match &mut self.side {
            Side::Pull(requests) => {
                let pins = requests.pins.as_mut().filter(|pins| pins.ends_at() <= now);
                if let Some(unpinned) = pins.and_then(|pins| pins.take("timeout")) {
                    push_output(outputs, Action::Event(unpinned));
                }
                requests.wake(now, is_full, interest, &mut heartbeats, &mut ended);
                if self.activity.next_look() <= now {
                    requests.drop_until_interest(interest);
                }
            }
            Side::Push(receiver) if receiver.is_listening && receiver.next_heartbeat <= now => {
                receiver.beat(now);
                heartbeats.push(ReplySubject::clone(&receiver.subject));
            }
            Side::Push(_) => {}
        }
        send_end_statuses(&mut ended, outputs);
        if !heartbeats.is_empty() {
            let heartbeat = self.heartbeat();
            for to in heartbeats {
                send_status(outputs, to, heartbeat.clone());
            }
            self.ask_for_acks(outputs);
        }
    }

    fn heartbeat(&self) -> Status {
        let stalled = match &self.side {
            Side::Push(receiver) => receiver
                .window
                .as_ref()
                .and_then(|window| window.outstanding_request()),
            Side::Pull(_) => None,
        };
        let subject = |question| ack_subject::flow_control(&self.ack_tokens, &self.name, question);
        Status::IdleHeartbeat {
            consumer_sequence: self.progress.delivered().consumer_sequence,
            stream_sequence: self.cursor.next().saturating_sub(1),
            stalled: stalled.map(|question| subject(question).into()),
        }
    }

    /// Returns when the consumer is deleted, unless a client uses it before then.
    fn inactive_at(&self) -> Now {
        match &self.side {
            Side::Push(receiver) if receiver.is_listening => Now::NEVER,
            Side::Push(_) => self.activity.ends_at(|| None),
            Side::Pull(_) => self
                .activity
                .ends_at(|| self.progress.pending().last_due(self.progress.waits())),
        }
    }
}
