//! Long-running work, cut into slices that run between the steps of a turn (one pass of the shard's
//! event loop). *Off the hot path.*
//!
//! | job | what may take long |
//! |---|---|
//! | a session that is behind | input buffered in a pause, or subscriptions that a `CONNECT` ends |
//! | messages in a sink | storing them (`storage`) |
//! | MQTT requests and store events | a session store may have megabytes of them (`agents`) |
//! | a session that has ended | removing its subscriptions: a million take a second |
//! | exhausted subscriptions | one message can end all subscriptions to its subject |
//! | slow consumers | one message can overflow thousands of them (`slow`) |
//! | a new configuration | applying it to all sessions and subscriptions (`reload`) |
//! | clients beyond a new limit | listing all clients (`surplus`) |
//! | lame duck mode | notifying all clients (`lame_duck`) |
//! | servers that join or leave the cluster | notifying all clients |
//! | a step of the system clock | notifying all sessions and the parts of storage |
//! | subscriptions that ended on other shards | notifying other servers, and withdrawing pulls |
//! | the end of a shard's standby | learning the subscriptions of all other shards |
//! | a shard's first link | announcing all subscriptions again (`link_mail`) |
//!
//! Invariants
//! - A slice only starts while there is budget, and not while the lanes (the queues to other
//!   shards) are full, because it may announce subscriptions on them.
//! - Unfinished work is harmless. Nothing is delivered to a session that has ended, or to a
//!   subscription that has exhausted its delivery limit.

use super::common::Common;
use super::connections::Connections;
use super::lame_duck::LameDuck;
use super::reload::ReloadJob;
use super::storage::Storage;
use super::surplus::Surplus;
use super::{Shard, agents};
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
    /// The next slot whose owner is notified of a step of the system clock.
    pub(super) clock_step_cursor: Option<u32>,
}

impl Jobs {
    /// Whether the latest configuration or connection limit has yet to reach all sessions.
    pub(super) fn is_reloading(&self) -> bool {
        self.reload.is_some() || self.surplus.is_some()
    }

    fn has_pending(&self) -> bool {
        let lame_duck = self.lame_duck.as_ref();
        self.info_cursor.is_some()
            || self.clock_step_cursor.is_some()
            || self.is_reloading()
            || lame_duck.is_some_and(LameDuck::has_unnotified)
    }

    fn run_slice(
        &mut self,
        common: &mut Common,
        connections: &mut Connections,
        storage: &mut Storage,
    ) {
        if let Some(from) = self.info_cursor {
            self.info_cursor = send_info_to_some(common, connections, from);
        }
        if let Some(from) = self.clock_step_cursor {
            self.clock_step_cursor = notify_clock_step(common, connections, storage, from);
        }

        if let Some(surplus) = &mut self.surplus
            && !surplus.run_slice(common, connections)
        {
            self.surplus = None;
        }
        if let Some(reload) = &mut self.reload
            && !reload.run_slice(common, connections, storage)
        {
            self.reload = None;
        }

        if let Some(lame_duck) = &mut self.lame_duck {
            lame_duck.notify_some(common, connections);
        }
    }
}

impl Shard {
    /// Whether [`Shard::run_jobs`] has work to do.
    pub fn has_jobs(&self) -> bool {
        let common = &self.common;
        let router = &common.router;
        self.has_work_beyond_budget()
            || !common.requests.uplinks.due.is_empty()
            || router.outboxes.has_unread()
            || router.outboxes.has_overflowed()
            || router.interest.watches.has_changed()
            || router.has_exhausted()
            || router.links.has_deferred_withdrawals()
            || common.services.must_check_moved_pulls()
            || self.connections.links.has_work(router)
            || standby::is_replaying(router)
            || self.jobs.has_pending()
    }

    /// Whether a session or a part of storage only lacks budget to continue.
    fn has_work_beyond_budget(&self) -> bool {
        self.common.scheduler.has_behind() || self.connections.has_ending()
    }

    /// Continues long-running work, as far as the budget allows. Each job makes at least a small
    /// step.
    pub fn run_jobs(&mut self) {
        while self.has_jobs() && !self.is_congested() {
            self.run_job_slices();
            if self.common.router.is_spent() {
                break;
            }
        }

        // Keep the flag only if a part may still be waiting to run because the budget ran out.
        // Congestion does not count: a lane to a stopped shard stays full, so shutdown would wait
        // forever.
        let has_waiting = self.has_work_beyond_budget() && !self.is_congested();
        self.storage.wal.has_woken_part &= has_waiting;
    }

    /// Advances each job by a small step.
    fn run_job_slices(&mut self) {
        self.storage.notify_of_interest(&mut self.common);
        match self.common.router.outboxes.next_unread() {
            Some(slot) => self.read_sink(slot),
            None => self.resume_oldest(),
        }

        let common = &mut self.common;
        let connections = &mut self.connections;
        agents::run_next_uplink(common, connections);
        connections.end_subscriptions(common);
        announcer::send_deferred_withdrawal(&mut common.router);
        common.services.check_moved_pulls(&mut common.router);
        connections.run_link_work(common);
        standby::replay_batch(&mut common.router);

        self.jobs.run_slice(common, connections, &mut self.storage);
        self.settle();
    }
}

/// Sends `INFO` to the clients in some slots starting at `from`. Returns the slot to continue with.
pub(super) fn send_info_to_some(
    common: &mut Common,
    connections: &mut Connections,
    from: u32,
) -> Option<u32> {
    connections.visit_slots(common, from, |connections, common, id| {
        connections.notify(common, id, |session, context| {
            if session.send_info(&context.settings.info, context) {
                context.router.charge(cost::ERROR);
            }
        });
        true
    })
}

/// Notifies the owners of some slots that the clock has stepped. Returns the slot to continue with.
fn notify_clock_step(
    common: &mut Common,
    connections: &mut Connections,
    storage: &mut Storage,
    from: u32,
) -> Option<u32> {
    connections.visit_slots(common, from, |connections, common, id| {
        if let Some(part) = storage.part(&common.slots, id) {
            // A part computes its deadlines whenever it runs.
            part.port().continue_later(&mut common.context());
        } else {
            connections.notify(common, id, |session, context| {
                session.handle_clock_step(context);
                context.requests.changed.push(id);
            });
        }
        true
    })
}
