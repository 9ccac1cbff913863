//! Long work, cut into slices that run between the steps of turns. *Off the hot path.*
//!
//! | chore | what may take long |
//! |---|---|
//! | a session that is behind | bytes from a pause, or subscriptions that a `CONNECT` ends |
//! | messages for a session without a socket | it stores them (`jetstream`) |
//! | requests and news of MQTT clients | a session store may have megabytes for them (`agents`) |
//! | a session that has ended | its subscriptions: a million of them take a second |
//! | subscriptions after their last delivery | one message can end all of its subject |
//! | slow consumers | one message can be too much for thousands of them (`slow`) |
//! | a new configuration | bringing it to all sessions and subscriptions (`reload`) |
//! | clients beyond a new limit | listing all clients (`surplus`) |
//! | lame duck mode | telling all clients (`lame_duck`) |
//! | servers that join or leave the cluster | telling all clients |
//! | a step of the system's clock | telling all sessions |
//! | subscriptions that have ended on other shards | telling other servers |
//! | the end of a shard's standby | learning the subscriptions of all other shards |
//! | a shard's first link | announcing all subscriptions again (`link_mail`) |
//!
//! Invariants
//! - A slice begins only while the budget lasts, and not while the lanes are full, because the
//!   slice may make announcements.
//! - Unfinished work does no harm. Nothing is delivered to a session that has ended, nor to a
//!   subscription that has had its last message.

use super::lame_duck::LameDuck;
use super::reload::Reloading;
use super::sessions::Sessions;
use super::surplus::Surplus;
use trunkline_base::budget::price;
use trunkline_routing::router::{announcer, standby};

/// Long work for all sessions, as far as any is unfinished.
#[derive(Debug, Default)]
pub(super) struct Chores {
    pub(super) reloading: Option<Reloading>,
    pub(super) surplus: Option<Surplus>,
    pub(super) lame_duck: Option<LameDuck>,
    /// The next slot whose client gets a new `INFO`.
    pub(super) informing: Option<u32>,
    /// The next slot whose session hears of a step of the system's clock.
    pub(super) following_clock: Option<u32>,
}

impl Chores {
    pub(super) fn are_unfinished(&self, sessions: &Sessions) -> bool {
        sessions.waiting.has_work()
            || !sessions.requests.uplinks.due.is_empty()
            || sessions.router.outboxes.has_unread()
            || sessions.router.outboxes.has_overflowed()
            || sessions.router.interest.watches.has_changed()
            || sessions.router.has_spent()
            || sessions.router.links.has_fading()
            || sessions.has_work_for_links()
            || standby::is_replaying(&sessions.router)
            || self.informing.is_some()
            || self.following_clock.is_some()
            || self.are_reloading()
            || self.lame_duck.as_ref().is_some_and(LameDuck::has_to_warn)
    }

    /// Whether the last configuration, or the last limit on connections, has not reached all
    /// sessions.
    pub(super) fn are_reloading(&self) -> bool {
        self.reloading.is_some() || self.surplus.is_some()
    }

    /// Makes a small step of each chore.
    pub(super) fn go_on(&mut self, sessions: &mut Sessions) {
        sessions.tell_jetstream_of_clients();
        match sessions.router.outboxes.next_unread() {
            Some(slot) => sessions.hand_in(slot),
            None => sessions.catch_up(),
        }
        sessions.run_uplink();
        sessions.end_subscriptions();
        announcer::take_back_faded(&mut sessions.router);
        sessions.work_for_links();
        standby::replay_some(&mut sessions.router);
        self.informing = self.informing.and_then(|from| inform_some(sessions, from));
        self.following_clock = (self.following_clock).and_then(|from| follow_clock(sessions, from));
        self.surplus.take_if(|surplus| !surplus.go_on(sessions));
        self.reloading
            .take_if(|reloading| !reloading.go_on(sessions));
        if let Some(lame_duck) = &mut self.lame_duck {
            lame_duck.warn_some(sessions);
        }
        sessions.settle();
    }
}

/// Sends `INFO` to the clients in the next slots from `from` on. Gives the slot to go on with.
pub(super) fn inform_some(sessions: &mut Sessions, from: u32) -> Option<u32> {
    sessions.for_some(from, |sessions, id| {
        sessions.step(id, |session, context| {
            if session.send_info(&context.settings.info, context) {
                context.router.charge(price::ERROR);
            }
            Ok(())
        });
        true
    })
}

/// Tells the sessions in the next slots that the clock has stepped. Gives the slot to go on with.
fn follow_clock(sessions: &mut Sessions, from: u32) -> Option<u32> {
    sessions.for_some(from, |sessions, id| {
        sessions.step(id, |session, context| {
            session.follow_clock(context);
            context.requests.changed.push(id);
            Ok(())
        });
        true
    })
}
