//! Decides when sessions and the parts of storage run: when their timers expire, when their pauses
//! end, and when it is their turn to catch up.
//!
//! Both kinds have a slot and an [`Intake`], and wait in the same queues, so neither can starve the
//! other. The rules here hold for both.

use super::timers::Timers;
use super::{Effect, Shard};
use crate::session::intake::Intake;
use std::collections::VecDeque;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ConnectionId, Slot};
use trunkline_routing::lanes::{Pause, Sender};

#[derive(Debug, Default)]
pub(super) struct Scheduler {
    pub(super) timers: Timers,
    /// Paused publishers, sorted by the end of their pause. Some may already have been resumed.
    paused: VecDeque<Paused>,
    /// Sessions and parts that have more work but ran out of budget, oldest first.
    behind: VecDeque<ConnectionId>,
}

#[derive(Clone, Copy, Debug)]
struct Paused {
    until: MonoTime,
    id: ConnectionId,
}

impl Scheduler {
    /// When the next pause ends.
    pub(super) fn pause_ends_at(&self) -> Option<MonoTime> {
        self.paused.front().map(|paused| paused.until)
    }

    /// Whether [`Shard::resume_oldest`] has work to do.
    pub(super) fn has_behind(&self) -> bool {
        !self.behind.is_empty()
    }

    /// Queues the owner of `intake`, which is resumed if it is behind when its turn comes.
    pub(super) fn enqueue(&mut self, id: ConnectionId, intake: &mut Intake) {
        if intake.enqueue() {
            self.behind.push_back(id);
        }
    }
}

/// The calls that go to either a session or a part of storage.
impl Shard {
    fn intake(&mut self, id: ConnectionId) -> Option<&mut Intake> {
        match self.storage.part(&self.common.slots, id) {
            Some(part) => Some(&mut part.port().intake),
            None => self.connections.intake(id),
        }
    }

    fn enqueue(&mut self, id: ConnectionId) {
        let scheduler = &mut self.common.scheduler;
        if let Some(part) = self.storage.part(&self.common.slots, id) {
            part.enqueue(scheduler);
        } else if let Some(intake) = self.connections.intake(id) {
            scheduler.enqueue(id, intake);
        }
    }

    fn tick(&mut self, id: ConnectionId) {
        let common = &mut self.common;
        if let Some(part) = self.storage.part(&common.slots, id) {
            part.tick(&mut common.context());
            common.scheduler.timers.set(id, part.port().wake_at);
        } else {
            self.connections.tick(common, id);
        }
    }

    /// Ends a pause, and handles the input that was received in the meantime.
    fn resume(&mut self, id: ConnectionId) {
        let common = &mut self.common;
        if let Some(part) = self.storage.part(&common.slots, id) {
            part.resume(&mut common.context());
        } else {
            self.connections
                .step(common, id, |session, context| session.resume(context));
        }
        self.resume_reading_if_open(id);
    }

    /// Handles a new deadline, a new account, or more work than the budget allowed.
    pub(super) fn reschedule(&mut self, id: ConnectionId) {
        let common = &mut self.common;
        if let Some(part) = self.storage.part(&common.slots, id) {
            common.scheduler.timers.set(id, part.port().wake_at);
        } else {
            self.connections.handle_change(common, id);
        }

        if self.intake(id).is_some_and(|intake| intake.is_behind()) {
            self.enqueue(id);
        }
    }

    /// Lets the owner of a sink, the queue that takes the place of a socket, read it.
    pub(super) fn read_sink(&mut self, slot: Slot) {
        let common = &mut self.common;
        let id = common.slots.id_of(slot);
        self.storage.record_activity(&common.slots, id);

        if let Some(part) = self.storage.part(&common.slots, id) {
            part.read_sink(&mut common.context());
        } else {
            self.connections.step(common, id, |session, context| {
                session.handle_sink_ready(context)
            });
        }
        self.enqueue(id);
    }
}

/// The rules.
impl Shard {
    /// Runs expired timers, and ends expired pauses, as far as the budget allows.
    pub(super) fn run_due(&mut self) {
        let now = self.common.now;
        while !self.common.router.is_spent()
            && let Some(due) = self.common.scheduler.timers.next_due(now)
        {
            self.common.router.charge(cost::LOOKUP);
            if due.is_current {
                self.tick(due.id);
            }
        }

        while !self.common.router.is_spent()
            && let Some(Paused { until, id }) =
                (self.common.scheduler.paused).pop_front_if(|paused| paused.until <= now)
        {
            self.common.router.charge(cost::LOOKUP);
            // The entry is stale if the pause was ended early or extended.
            if self.intake(id).and_then(|intake| intake.paused_until()) == Some(until) {
                self.resume(id);
            }
        }
    }

    /// Pauses a publisher because its messages cannot be sent as fast as they arrive.
    pub(super) fn pause(&mut self, id: ConnectionId, pause: Pause) {
        match pause {
            Pause::Short | Pause::Stall(_) | Pause::Long | Pause::Throttled => {
                self.pause_until(id, pause, self.common.now.after(pause.duration()));
            }
            Pause::SubscriberStall(_) => {
                if let Some(until) = self.common.router.admit_stall(id, pause.duration()) {
                    self.pause_until(id, pause, until);
                }
            }
            Pause::Objection => {
                let publisher = Sender::new(self.id(), id);
                self.common.router.outboxes.record_objection(publisher);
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
            let queue = &mut self.common.scheduler.paused;
            let index = queue.partition_point(|paused| paused.until <= until);
            queue.insert(index, Paused { until, id });
        }
        if is_new_pause {
            self.connections.history.counters.pauses += 1;
            self.set_read_interest(id, Effect::PauseReading);
        }
    }

    /// Ends a pause. The publisher is queued instead of run, since many pauses may end at once.
    fn resume_later(&mut self, id: ConnectionId) {
        if let Some(intake) = self.intake(id)
            && intake.paused_until().is_some()
        {
            intake.resume();
            intake.fall_behind();
            self.enqueue(id);
        }
    }

    /// Ends a publisher's pause early, unless the publisher is being throttled.
    pub(super) fn end_pause(&mut self, id: ConnectionId) {
        if let Some(intake) = self.intake(id)
            && intake.paused_until().is_some()
            && !intake.is_throttled()
        {
            self.resume(id);
        }
    }

    /// Resumes the session or part of storage that has been behind for longest.
    pub(super) fn resume_oldest(&mut self) {
        if let Some(id) = self.common.scheduler.behind.pop_front()
            && let Some(intake) = self.intake(id)
        {
            intake.dequeue();
            // If a consumer has requested a pause in the meantime, the end of that pause resumes.
            if intake.is_behind() {
                self.resume(id);
            }
        }
    }

    /// Resumes reading from a connection, unless its session must wait for something else.
    pub(super) fn resume_reading_if_open(&mut self, id: ConnectionId) {
        let Some(intake) = self.intake(id) else {
            return;
        };

        if intake.is_behind() {
            self.enqueue(id);
        } else if intake.is_open() {
            self.set_read_interest(id, Effect::ResumeReading);
        }
    }

    /// Has the driver pause or resume reading from a slot, if it has a socket.
    fn set_read_interest(&mut self, id: ConnectionId, effect: fn(ConnectionId) -> Effect) {
        if !self.common.router.outboxes.is_sink(id.slot) {
            self.common.effects.push(effect(id));
        }
    }
}
