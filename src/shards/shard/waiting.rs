//! Sessions that cannot proceed at the moment: paused publishers, sessions with more work than a
//! turn allows, and ended sessions that still have subscriptions.

use super::Effect;
use super::connection_move::Transit;
use super::link_mail::LinkWork;
use super::sessions::Sessions;
use crate::session::Session;
use crate::session::intake::Intake;
use std::collections::VecDeque;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ConnectionId;
use trunkline_routing::lanes::{Pause, Sender};

/// Queues of sessions, oldest first.
#[derive(Debug, Default)]
pub(super) struct WaitQueues {
    /// Paused publishers, sorted by the end of their pause. Some may already have been resumed.
    paused: VecDeque<(MonoTime, ConnectionId)>,
    /// Sessions that are *behind*: they have more work, and only lack budget to continue.
    behind: VecDeque<ConnectionId>,
    /// Ended sessions whose subscriptions are still being removed.
    ending: VecDeque<Session>,
    /// Connections that are in transit between this shard and another.
    pub(super) transit: Transit,
    pub(super) links: LinkWork,
}

impl WaitQueues {
    /// When the next pause ends.
    pub(super) fn pause_ends_at(&self) -> Option<MonoTime> {
        self.paused.front().map(|(until, _)| *until)
    }

    /// Pops a session whose pause is over, with the time at which it ended.
    pub(super) fn next_expired_pause(&mut self, now: MonoTime) -> Option<(MonoTime, ConnectionId)> {
        let has_ended = self.pause_ends_at().is_some_and(|until| until <= now);
        has_ended.then(|| self.paused.pop_front()).flatten()
    }

    /// Whether any session only lacks budget to continue.
    pub(super) fn has_work(&self) -> bool {
        !self.behind.is_empty() || !self.ending.is_empty()
    }

    /// Queues an ended session for the removal of its subscriptions. A link that is still moving is
    /// held until its move completes.
    pub(super) fn end_later(&mut self, session: Session) {
        self.ending.extend(self.transit.keep_closed_link(session));
    }

    pub(super) fn next_ending(&mut self) -> Option<Session> {
        self.ending.pop_front()
    }
}

impl Sessions {
    /// Pauses a publisher because its messages cannot be sent as fast as they arrive.
    pub(super) fn pause(&mut self, id: ConnectionId, pause: Pause) {
        match pause {
            Pause::Short | Pause::Stall(_) | Pause::Long | Pause::Throttled => {
                self.pause_until(id, pause, self.now.after(pause.duration()));
            }
            Pause::SubscriberStall(_) => {
                if let Some(until) = self.router.admit_stall(id, pause.duration()) {
                    self.pause_until(id, pause, until);
                }
            }
            Pause::Objection => {
                let publisher = Sender::new(self.router.lanes.shard(), id);
                self.router.outboxes.record_objection(publisher);
                if self.intake(id).is_some_and(|intake| !intake.is_throttled()) {
                    self.resume_later(id);
                }
            }
            Pause::Unthrottled => {
                if self.intake(id).is_some_and(|intake| intake.is_throttled()) {
                    self.resume_later(id);
                }
            }
        }
    }

    /// Ends a pause. The session is queued instead of run, since many pauses may end at once.
    fn resume_later(&mut self, id: ConnectionId) {
        if let Some(intake) = self.intake(id)
            && intake.paused_until().is_some()
        {
            intake.resume();
            intake.fall_behind();
            self.enqueue(id);
        }
    }

    fn pause_until(&mut self, id: ConnectionId, pause: Pause, until: MonoTime) {
        let Some(intake) = self.intake(id) else {
            return;
        };

        let is_new_pause = intake.pause(until);
        let has_new_deadline = is_new_pause || pause != Pause::Short && intake.extend_pause(until);
        if pause == Pause::Throttled {
            intake.mark_throttled();
        }
        if has_new_deadline {
            let paused = &mut self.waiting.paused;
            paused.insert(
                paused.partition_point(|(end, _)| *end <= until),
                (until, id),
            );
        }
        if is_new_pause {
            self.history.counters.pauses += 1;
            set_read_interest(self, id, Effect::PauseReading);
        }
    }

    /// Ends a publisher's pause early, unless the publisher is being throttled.
    pub(super) fn resume(&mut self, id: ConnectionId) {
        let intake = self.intake(id);
        if intake.is_some_and(|intake| intake.paused_until().is_some() && !intake.is_throttled()) {
            self.resume_session(id);
        }
    }

    /// Lets a session handle the input received during a pause.
    pub(super) fn resume_session(&mut self, id: ConnectionId) {
        self.step(id, |session, context| session.resume(context));
        self.resume_reading_if_open(id);
    }

    /// Resumes reading from a connection, unless its session must wait for something else.
    pub(super) fn resume_reading_if_open(&mut self, id: ConnectionId) {
        match self.intake(id) {
            Some(intake) if intake.is_behind() => self.enqueue(id),
            Some(intake) if intake.is_open() => set_read_interest(self, id, Effect::ResumeReading),
            Some(_) | None => {}
        }
    }

    /// Whether a session only lacks budget to continue.
    pub(super) fn is_behind(&mut self, id: ConnectionId) -> bool {
        self.intake(id).is_some_and(|intake| intake.is_behind())
    }

    /// Stops reading from a connection until its session has caught up.
    pub(super) fn wait_for_turn(&mut self, id: ConnectionId) {
        self.effects.push(Effect::PauseReading(id));
        self.enqueue(id);
    }

    /// Queues a session to be resumed if it is behind.
    pub(super) fn enqueue(&mut self, id: ConnectionId) {
        if self.intake(id).is_some_and(Intake::enqueue) {
            self.waiting.behind.push_back(id);
        }
    }

    /// Resumes the session that has waited longest.
    pub(super) fn resume_oldest(&mut self) {
        let Some(id) = self.waiting.behind.pop_front() else {
            return;
        };
        if let Some(intake) = self.intake(id) {
            intake.dequeue();
            // A consumer may have requested a pause in the meantime. The session then resumes when
            // that pause ends.
            if intake.is_behind() {
                self.resume_session(id);
            }
        }
    }

    /// The flow control state of a session's input.
    pub(super) fn intake(&mut self, id: ConnectionId) -> Option<&mut Intake> {
        self.slots.get_mut(id)?.intake()
    }
}

/// Tells the driver to pause or resume reading from a connection, if it has a socket.
fn set_read_interest(
    sessions: &mut Sessions,
    id: ConnectionId,
    effect: fn(ConnectionId) -> Effect,
) {
    if !sessions.router.outboxes.is_sink(id.slot) {
        sessions.effects.push(effect(id));
    }
}
