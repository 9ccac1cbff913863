//! Migrates a link to another shard (`shard::connection_move`, `router::link_move`). *Per move.*

use super::leaf::renew_implicit_interest;
use super::remote_interest::LeftBehind;
use super::{Route, RouteRecord, Stage};
use crate::session::role::{Context, Handled, Role};
use crate::session::session_move::Immovable;
use crate::session::settings::Settings;
use trunkline_base::ids::ShardId;
use trunkline_base::limits::{MOVED_LINK_SUBSCRIPTIONS_MAX, MOVED_SUBSCRIPTIONS_MAX};
use trunkline_routing::interest::Memo;
use trunkline_routing::lanes::Move;
use trunkline_routing::router::{LinkMoveRemainder, MovedLink, Router, link_move};

/// The part of a link that its old shard keeps until all shards have processed the move.
#[derive(Debug)]
pub(crate) struct DepartedLink(LeftBehind);

impl DepartedLink {
    /// Finishes the move, once the old shard has received all messages that were addressed to the
    /// link there.
    pub(crate) fn finish(self, moved: Move, router: &mut Router) -> LinkMoveRemainder {
        self.0.end(moved, router)
    }
}

impl Route {
    /// The cost of moving this link, expressed as the number of subscriptions of a client that
    /// would cost as much.
    ///
    /// # Errors
    /// If the link cannot move to shard `to` now.
    pub(crate) fn move_cost(&self, to: ShardId, router: &Router) -> Result<usize, Immovable> {
        let count = self.remote_interest.moved_count();
        if count > MOVED_LINK_SUBSCRIPTIONS_MAX {
            return Err(Immovable::LinkTooLarge);
        }
        let has_work = self.listing.is_some()
            || !self.touched.is_empty()
            || self.remote_interest.has_to_apply(router)
            || self.leaf.as_ref().is_some_and(|leaf| leaf.has_old_imported);
        let is_movable = self.stage == Stage::Open
            && !self.has_early_bytes
            && self.failure.is_none()
            && router.is_link_movable(self.endpoint.id.slot);
        if is_movable && !has_work && !router.links.awaits(to) {
            Ok(count * MOVED_SUBSCRIPTIONS_MAX / MOVED_LINK_SUBSCRIPTIONS_MAX)
        } else {
            Err(Immovable::Busy)
        }
    }

    /// Detaches the session from its shard. Returns the state for the new shard, the part that
    /// stays behind, and the link's final monitoring record on this shard.
    pub(crate) fn depart(&mut self, router: &mut Router) -> (MovedLink, DepartedLink, RouteRecord) {
        let record = self.record(router);
        let moved = link_move::depart_link(
            router,
            self.endpoint.id.slot,
            self.remote_interest.applied(),
        );
        self.stage = Stage::Arriving;
        self.memo = Memo::default();
        self.batch = None;
        (moved, DepartedLink(self.remote_interest.leave()), record)
    }

    /// Attaches the session to the context's shard.
    pub(crate) fn arrive_as(&mut self, arrival: (Move, MovedLink), context: &mut Context<'_>) {
        let id = arrival.0.new_id;
        let settings = context.settings;
        self.endpoint.id = id;
        self.facts.link.shard = arrival.0.to;
        if let Some(leaf) = &mut self.leaf {
            leaf.client().arrive(id, &[], context);
        }
        let account = self.leaf.as_ref().map(|leaf| leaf.account());
        let wanted = context.router.arrive_link(arrival, |router| {
            if let Some(account) = account {
                renew_implicit_interest(account, settings, router);
            }
        });
        self.remote_interest.arrive(id.slot, wanted, context.router);
    }

    /// Applies the account changes that the link missed while it was moving: those since
    /// `old_settings`.
    pub(crate) fn catch_up_on_accounts(&mut self, before: &Settings, context: &mut Context<'_>) {
        if !self.kind.is_leaf() {
            let changed = context.settings.accounts.changed_since(&before.accounts);
            self.note_accounts(changed.iter().copied(), context);
        }
    }

    /// Called when all shards have processed the move. The session may have ended in the meantime.
    pub(crate) fn end_arrival(&mut self) {
        self.stage = Stage::Open;
    }

    /// Completes the move on the new shard, and resumes the work that was frozen.
    pub(crate) fn settle_in(
        &mut self,
        rest: LinkMoveRemainder,
        context: &mut Context<'_>,
    ) -> Handled {
        self.end_arrival();
        self.touched = context
            .router
            .links
            .settle_link(self.endpoint.id.slot, rest);
        self.work(context);
        context.requests.changed.push(self.endpoint.id);
        self.judge_twins(context)
    }
}
