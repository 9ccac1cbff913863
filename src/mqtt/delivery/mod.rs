//! Schedules deliveries round-robin among the sessions and shared subscriptions that can send. *Hot
//! path.*
//!
//! | file | contents |
//! |---|---|
//! | `sends` | sends a session's next queued, retained or redelivered message |
//! | `acks` | the client's `PUBACK`, `PUBREC` and `PUBCOMP` |
//! | `shared_queue_transfer` | moves a shared queue to a store with a connected member |
//!
//! Invariant: a session that waits for a disk read is scheduled again in the next call.

pub(crate) mod acks;
pub(crate) mod sends;
mod shared_queue_transfer;

use crate::call_context::Io;
use crate::connections::spreading_backlog::LaggingSessions;
use crate::core::Core;
use crate::sessions::Key;
use sends::{Step, send_next, send_queued};
use shared_queue_transfer::Handovers;
use trunkline_base::budget::price;
use trunkline_jetstream::stream::Rest;

/// Maximum number of messages that a session sends before it yields to the next session.
const SENT_AT_ONCE: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Dispatcher {
    /// The sessions that wait for a disk read.
    reading: Vec<Key>,
    pub(crate) handovers: Handovers,
}

impl Dispatcher {
    /// Runs one slice (a bounded amount) of deliveries.
    pub(crate) fn deliver_some(
        &mut self,
        core: &mut Core,
        lag: &mut LaggingSessions,
        io: &mut Io<'_>,
    ) -> Rest {
        std::mem::take(&mut self.reading)
            .into_iter()
            .for_each(|key| core.sessions.wake(key));
        let slice = io.log.slice();
        while !io.log.meter.has_reached(slice)
            && let Some(key) = core.sessions.ready.pop_front()
        {
            let Some(session) = core.sessions.get_mut(key) else {
                continue;
            };
            session.is_ready = false;
            let is_group = session.as_group().is_some();
            let mut steps = (0..SENT_AT_ONCE).map_while(|_| {
                io.log.meter.count(price::STORED);
                let has_time = !io.log.meter.has_reached(slice);
                has_time.then(|| {
                    if is_group {
                        self.share_next(core, key, io)
                    } else {
                        send_next(core, key, io)
                    }
                })
            });
            match steps.find(|step| *step != Step::Done) {
                Some(Step::Reading) => self.reading.push(key),
                Some(_) => {
                    core.sessions.park(key);
                    lag.review(core, key, io);
                }
                // The batch or the time is used up, so the session goes to the back of the queue.
                None => core.sessions.wake(key),
            }
        }
        match (core.sessions.ready.is_empty(), self.reading.is_empty()) {
            (false, _) => Rest::More,
            (true, false) => Rest::Reading,
            (true, true) => Rest::Idle,
        }
    }

    /// Sends a shared subscription's next message to the next member that can accept it.
    fn share_next(&mut self, core: &mut Core, shared: Key, io: &mut Io<'_>) -> Step {
        if let Some(step) = self.handovers.hand_over(core, shared, io) {
            return step;
        }
        let durable = core.sessions[shared]
            .durable
            .as_ref()
            .expect("a shared subscription is persistent");
        let Some(sequence) = durable
            .returned
            .front()
            .or_else(|| durable.queue.front())
            .copied()
        else {
            return Step::Idle;
        };
        for _ in 0..durable.partners.len() {
            io.log.meter.count(price::NODE);
            let members = &mut core.sessions[shared]
                .durable
                .as_mut()
                .expect("a shared subscription is persistent")
                .partners;
            let member = members[0];
            members.rotate_left(1);
            let session = &core.sessions[member];
            let is_drained = session
                .outgoing
                .as_ref()
                .is_none_or(|outgoing| !outgoing.awaits_drain);
            if session.has_window() && is_drained && core.has_credit(member) {
                return send_queued(core, shared, member, sequence, io);
            }
        }
        Step::Idle
    }
}
