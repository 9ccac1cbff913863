//! Long-running work, cut into slices that run between the steps of a turn (one pass of the shard's
//! event loop). *Off the hot path.*
//!
//! | job | what may take long |
//! |---|---|
//! | a session that is behind | input buffered in a pause, or subscriptions that a `CONNECT` ends |
//! | messages for a socketless session | storing them (`jetstream`) |
//! | MQTT requests and store events | a session store may have megabytes of them (`agents`) |
//! | a session that has ended | removing its subscriptions: a million take a second |
//! | exhausted subscriptions | one message can end all subscriptions to its subject |
//! | slow consumers | one message can overflow thousands of them (`slow`) |
//! | a new configuration | applying it to all sessions and subscriptions (`reload`) |
//! | clients beyond a new limit | listing all clients (`surplus`) |
//! | lame duck mode | notifying all clients (`lame_duck`) |
//! | servers that join or leave the cluster | notifying all clients |
//! | a step of the system clock | notifying all sessions |
//! | subscriptions that ended on other shards | notifying other servers, and withdrawing pulls |
//! | the end of a shard's standby | learning the subscriptions of all other shards |
//! | a shard's first link | announcing all subscriptions again (`link_mail`) |
//!
//! Invariants
//! - A slice only starts while there is budget, and not while the lanes (the queues to other
//!   shards) are full, because it may announce subscriptions on them.
//! - Unfinished work is harmless. Nothing is delivered to a session that has ended, or to a
//!   subscription that has exhausted its delivery limit.

use super::lame_duck::LameDuck;
use super::reload::ReloadJob;
use super::sessions::Sessions;
use super::surplus::Surplus;
use trunkline_base::budget::cost;
use trunkline_routing::router::{announcer, standby};

/// The progress of unfinished jobs that visit all sessions.
#[derive(Debug, Default)]
pub(super) struct Jobs {
    pub(super) reload: Option<ReloadJob>,
    pub(super) surplus: Option<Surplus>,
    pub(super) lame_duck: Option<LameDuck>,
    /// The next slot whose client gets a new `INFO`.
    pub(super) info_cursor: Option<u32>,
    /// The next slot whose session is notified of a step of the system clock.
    pub(super) clock_step_cursor: Option<u32>,
}

impl Jobs {
    pub(super) fn has_pending(&self, sessions: &Sessions) -> bool {
        sessions.waiting.has_work()
            || !sessions.requests.uplinks.due.is_empty()
            || sessions.router.outboxes.has_unread()
            || sessions.router.outboxes.has_overflowed()
            || sessions.router.interest.watches.has_changed()
            || sessions.router.has_exhausted()
            || sessions.router.links.has_deferred_withdrawals()
            || sessions.services.must_check_moved_pulls()
            || sessions.has_link_work()
            || standby::is_replaying(&sessions.router)
            || self.info_cursor.is_some()
            || self.clock_step_cursor.is_some()
            || self.is_reloading()
            || self
                .lame_duck
                .as_ref()
                .is_some_and(LameDuck::has_unnotified)
    }

    /// Whether the latest configuration or connection limit has yet to reach all sessions.
    pub(super) fn is_reloading(&self) -> bool {
        self.reload.is_some() || self.surplus.is_some()
    }

    /// Advances each job by a small step.
    pub(super) fn run_slice(&mut self, sessions: &mut Sessions) {
        sessions.notify_jetstream_of_interest();
        match sessions.router.outboxes.next_unread() {
            Some(slot) => sessions.read_sink(slot),
            None => sessions.resume_oldest(),
        }
        sessions.run_uplink();
        sessions.end_subscriptions();
        announcer::send_deferred_withdrawal(&mut sessions.router);
        sessions.services.check_moved_pulls(&mut sessions.router);
        sessions.run_link_work();
        standby::replay_batch(&mut sessions.router);
        self.info_cursor = self
            .info_cursor
            .and_then(|from| send_info_to_some(sessions, from));
        self.clock_step_cursor =
            (self.clock_step_cursor).and_then(|from| notify_clock_step(sessions, from));
        // `run_slice` returns `false` when its job is finished, which drops the job.
        self.surplus.take_if(|surplus| !surplus.run_slice(sessions));
        self.reload
            .take_if(|reloading| !reloading.run_slice(sessions));
        if let Some(lame_duck) = &mut self.lame_duck {
            lame_duck.notify_some(sessions);
        }
        sessions.settle();
    }
}

/// Sends `INFO` to the clients in some slots starting at `from`. Returns the slot to continue with.
pub(super) fn send_info_to_some(sessions: &mut Sessions, from: u32) -> Option<u32> {
    sessions.visit_slots(from, |sessions, id| {
        sessions.step(id, |session, context| {
            if session.send_info(&context.settings.info, context) {
                context.router.charge(cost::ERROR);
            }
            Ok(())
        });
        true
    })
}

/// Notifies the sessions in some slots that the clock has stepped. Returns the slot to continue
/// with.
fn notify_clock_step(sessions: &mut Sessions, from: u32) -> Option<u32> {
    sessions.visit_slots(from, |sessions, id| {
        sessions.step(id, |session, context| {
            session.handle_clock_step(context);
            context.requests.changed.push(id);
            Ok(())
        });
        true
    })
}
