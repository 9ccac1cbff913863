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
use crate::sessions::SessionKey;
use sends::{SendOutcome, send_next, send_queued};
use shared_queue_transfer::Handovers;
use trunkline_base::budget::cost;
use trunkline_jetstream::stream::SliceStatus;

/// Maximum number of messages that a session sends before it yields to the next session.
const SEND_BATCH_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Dispatcher {
    /// The sessions that wait for a disk read.
    reading: Vec<SessionKey>,
    pub(crate) handovers: Handovers,
}

impl Dispatcher {
    /// Runs one slice (a bounded amount) of deliveries.
    pub(crate) fn deliver_slice(
        &mut self,
        core: &mut Core,
        lag: &mut LaggingSessions,
        io: &mut Io<'_>,
    ) -> SliceStatus {
        for key in std::mem::take(&mut self.reading) {
            core.sessions.wake(key);
        }

        let slice_end = io.log.slice_end();
        while !io.log.meter.has_reached(slice_end)
            && let Some(key) = core.sessions.ready.pop_front()
        {
            let Some(session) = core.sessions.get_mut(key) else {
                continue;
            };
            session.is_ready = false;
            let is_group = session.as_group().is_some();

            let mut outcome = SendOutcome::Done;
            for _ in 0..SEND_BATCH_MAX {
                io.log.meter.count(cost::STORE_MESSAGE);
                if io.log.meter.has_reached(slice_end) {
                    break;
                }
                outcome = if is_group {
                    self.send_next_shared(core, key, io)
                } else {
                    send_next(core, key, io)
                };
                if outcome != SendOutcome::Done {
                    break;
                }
            }

            match outcome {
                SendOutcome::Reading => self.reading.push(key),
                SendOutcome::Idle => {
                    core.sessions.park(key);
                    lag.check_caught_up(core, key, io);
                }
                // The batch or the time is used up, so the session goes to the back of the queue.
                SendOutcome::Done => core.sessions.wake(key),
            }
        }

        match (core.sessions.ready.is_empty(), self.reading.is_empty()) {
            (false, _) => SliceStatus::More,
            (true, false) => SliceStatus::Reading,
            (true, true) => SliceStatus::Idle,
        }
    }

    /// Sends a shared subscription's next message to the next member that can accept it.
    fn send_next_shared(
        &mut self,
        core: &mut Core,
        group_key: SessionKey,
        io: &mut Io<'_>,
    ) -> SendOutcome {
        if let Some(outcome) = self.handovers.step_handover(core, group_key, io) {
            return outcome;
        }

        let durable = core.sessions.durable_mut(group_key);
        let Some(&sequence) = durable.returned.front().or_else(|| durable.queue.front()) else {
            return SendOutcome::Idle;
        };

        // Rotating the members makes the next message start with the following one.
        for _ in 0..durable.partners.len() {
            io.log.meter.count(cost::NODE);
            let members = &mut core.sessions.durable_mut(group_key).partners;
            let member = members[0];
            members.rotate_left(1);

            let session = &core.sessions[member];
            let outgoing = session.outgoing.as_ref();
            let is_drained = outgoing.is_none_or(|outgoing| !outgoing.awaits_drain);
            if session.has_window() && is_drained && core.has_credit(member) {
                return send_queued(core, group_key, member, sequence, io);
            }
        }
        SendOutcome::Idle
    }
}
