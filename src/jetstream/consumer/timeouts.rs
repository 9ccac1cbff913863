//! A consumer's timers: ack wait expiry, heartbeats, pull request expiry, and deletion for
//! inactivity. *Off the hot path.*
//!
//! With replicas or order by key, a delivery waits until it is recorded. That wait consumes at most
//! a tenth of the ack wait, so a stalled disk or link causes no redelivery.

use super::activity::RetryCause;
use super::delivery::ReplySubject;
use super::output::Output;
use super::{
    Action, Consumer, DeliveryMode, Interest, Moment, Status, ack_subject, push_output, send_status,
};
use crate::advisory::Event;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::Sequence;

/// Maximum number of expired ack waits that one slice (bounded unit of work) handles.
const EXPIRIES_PER_SLICE: usize = 256;
/// A delivery may be held back until the log is durable. Its ack wait is restarted often enough
/// that at most `1 / RENEW_DIVISOR` of it passes in the meantime.
const RENEW_DIVISOR: u32 = 10;
const MIN_RENEW_INTERVAL: Duration = Duration::from_millis(1);

impl Consumer {
    /// Returns when [`Consumer::run`] next has work to do, unless an event arrives first.
    pub fn next_deadline(&self) -> MonoTime {
        let client_deadline = match &self.mode {
            DeliveryMode::Pull(requests) => requests.next_wake(),
            DeliveryMode::Push(receiver) if receiver.is_listening => receiver.next_heartbeat,
            DeliveryMode::Push(_) => MonoTime::NEVER,
        };
        let lingering = self.progress.keys().and_then(|keys| keys.first_lingering());
        let dead_letters = self.dead_letters.as_ref();

        let deadlines = [
            self.progress.pending().next_due(self.progress.ack_waits()),
            client_deadline,
            self.not_before.unwrap_or(MonoTime::NEVER),
            self.paused_until.unwrap_or(MonoTime::NEVER),
            self.save_deadline().unwrap_or(MonoTime::NEVER),
            self.progress.ledger().next_deadline(),
            self.activity.next_interest_check(),
            self.inactive_at(),
            lingering.map_or(MonoTime::NEVER, |(deadline, _)| deadline),
            dead_letters.map_or(MonoTime::NEVER, |queue| queue.next_deadline()),
        ];
        deadlines.into_iter().fold(MonoTime::NEVER, MonoTime::min)
    }

    /// Restarts the ack wait of a message whose delivery has not left the server yet.
    pub fn renew_ack_wait(&mut self, sequence: Sequence, now: MonoTime) {
        self.progress.renew_ack_wait(sequence, now);
    }

    /// Returns when to call [`Consumer::renew_ack_wait`] for deliveries that are being held back
    /// now, if they still have not been sent by then.
    pub fn next_renewal(&self, now: MonoTime) -> MonoTime {
        let waits = self.progress.ack_waits();
        let shortest = waits.backoff.iter().min().unwrap_or(&waits.ack_wait);
        if self.awaits_acks() && !waits.ack_wait.is_zero() {
            now.after((*shortest / RENEW_DIVISOR).max(MIN_RENEW_INTERVAL))
        } else {
            MonoTime::NEVER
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
        if let Some(loss_event) = self.progress.ledger_mut().poll_event(now) {
            push_output(outputs, Action::Event(loss_event));
        }

        let has_more_due = self.expire_ack_waits(now, outputs);
        self.handle_client_timeouts(now, interest, outputs);

        self.update_waiting(now);
        if self.inactive_at() <= now {
            self.activity.record_use(now);
            push_output(outputs, Action::DeleteInactive);
        }
        has_more_due
    }

    /// Queues one slice of the due messages for redelivery. Returns `true` if more may be due.
    #[inline]
    fn expire_ack_waits(&mut self, now: MonoTime, outputs: &mut Vec<Output>) -> bool {
        // Messages that went to a previous deliver subject are due immediately, before any expired
        // ack waits.
        let inherited = &mut self.inherited_pending;
        let keep_len = inherited.len().saturating_sub(EXPIRIES_PER_SLICE);
        let mut due: Vec<_> = inherited.drain(keep_len..).rev().collect();
        let pending = self.progress.pending();
        let waits = self.progress.ack_waits();
        if due.is_empty() {
            pending.collect_due(now, waits, EXPIRIES_PER_SLICE, &mut due);
        } else if keep_len == 0 {
            *inherited = Vec::new();
        }

        // A pull consumer counts as in use until its pending messages are due.
        if !due.is_empty() && !self.config.is_push() {
            let last_due = pending.last_due(waits).unwrap_or(now);
            self.activity.record_use(last_due.min(now));
        }

        for sequence in &due {
            if let Some(entry) = self.progress.pending().get(*sequence)
                && entry.ack_deadline(self.progress.ack_waits()).is_some()
            {
                self.activity.record_retry(RetryCause::AckWait, now);
            }
            self.queue_redelivery(*sequence, now, outputs);
        }
        due.len() >= EXPIRIES_PER_SLICE
    }

    /// Updates the inactivity timer with whether any pull requests are waiting.
    pub(super) fn update_waiting(&mut self, now: MonoTime) {
        let is_waiting = matches!(&self.mode, DeliveryMode::Pull(requests) if !requests.is_empty());
        self.activity.set_waiting(is_waiting, now);
    }

    /// Expires pins and pull requests, and sends the heartbeats that are due.
    fn handle_client_timeouts(
        &mut self,
        now: MonoTime,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) {
        let mut heartbeats = Vec::new();
        let is_stalled = self.is_full() && !self.progress.pending().has_redeliveries();
        match &mut self.mode {
            DeliveryMode::Pull(requests) => {
                if let Some(pins) = &mut requests.pins
                    && pins.expires_at() <= now
                    && let Some(unpinned) = pins.revoke("timeout")
                {
                    push_output(outputs, Action::Event(unpinned));
                }
                requests.handle_timeouts(now, is_stalled, interest, &mut heartbeats, outputs);
                if self.activity.next_interest_check() <= now {
                    requests.drop_leading_without_interest(interest);
                }
            }
            DeliveryMode::Push(receiver)
                if receiver.is_listening && receiver.next_heartbeat <= now =>
            {
                receiver.record_heartbeat(now);
                heartbeats.push(ReplySubject::clone(&receiver.subject));
            }
            DeliveryMode::Push(_) => {}
        }

        if !heartbeats.is_empty() {
            let heartbeat = self.heartbeat_status();
            for subject in heartbeats {
                send_status(outputs, subject, heartbeat.clone());
            }
            self.request_acks(outputs);
        }
    }

    fn heartbeat_status(&self) -> Status {
        let mut stalled = None;
        if let DeliveryMode::Push(receiver) = &self.mode
            && let Some(window) = &receiver.window
            && let Some(request_id) = window.outstanding_request()
        {
            stalled = Some(ack_subject::flow_control(
                &self.ack_tokens,
                &self.name,
                request_id,
            ));
        }

        Status::IdleHeartbeat {
            consumer_sequence: self.progress.delivered().consumer_sequence,
            stream_sequence: self.cursor.next().saturating_sub(1),
            stalled: stalled.map(Vec::into_boxed_slice),
        }
    }

    /// Returns when the consumer is deleted, unless a client uses it before then.
    fn inactive_at(&self) -> MonoTime {
        match &self.mode {
            DeliveryMode::Push(receiver) if receiver.is_listening => MonoTime::NEVER,
            DeliveryMode::Push(_) => self.activity.expires_at(|| None),
            DeliveryMode::Pull(_) => self
                .activity
                .expires_at(|| self.progress.pending().last_due(self.progress.ack_waits())),
        }
    }
}
