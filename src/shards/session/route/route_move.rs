//! Migrates a link to another shard (`shard::connection_move`, `router::link_move`). *Per move.*

use super::leaf::renew_implicit_interest;
use super::remote_interest::DepartedInterest;
use super::{LinkState, Route, RouteRecord};
use crate::session::role::{Context, Handled, Role};
use crate::session::session_move::MoveError;
use crate::session::settings::Settings;
use trunkline_base::ids::ShardId;
use trunkline_base::limits::{MOVED_LINK_SUBSCRIPTIONS_MAX, MOVED_SUBSCRIPTIONS_MAX};
use trunkline_routing::interest::CacheHint;
use trunkline_routing::lanes::Migration;
use trunkline_routing::router::{LinkMoveRemainder, MovedLink, Router, link_move};

/// The part of a link that its old shard keeps until all shards have processed the move.
#[derive(Debug)]
pub(crate) struct DepartedLink(DepartedInterest);

impl DepartedLink {
    /// Finishes the move, once the old shard has received all messages that were addressed to the
    /// link there.
    pub(crate) fn finish(self, migration: Migration, router: &mut Router) -> LinkMoveRemainder {
        self.0.end(migration, router)
    }
}

impl Route {
    /// The cost of moving this link, expressed as the number of subscriptions of a client that
    /// would cost as much.
    ///
    /// # Errors
    /// If the link cannot move to shard `to` now.
    pub(crate) fn move_cost(&self, to: ShardId, router: &Router) -> Result<usize, MoveError> {
        let count = self.remote_interest.moved_count();
        if count > MOVED_LINK_SUBSCRIPTIONS_MAX {
            return Err(MoveError::LinkTooLarge);
        }

        let has_work = self.listing.is_some()
            || !self.changed_names.is_empty()
            || self.remote_interest.has_pending_work(router)
            || self.has_stale_imports();
        let is_movable = self.state == LinkState::Open
            && !self.has_early_bytes
            && self.failure.is_none()
            && router.is_link_movable(self.endpoint.id.slot);
        if is_movable && !has_work && !router.links.is_preparing(to) {
            Ok(count * MOVED_SUBSCRIPTIONS_MAX / MOVED_LINK_SUBSCRIPTIONS_MAX)
        } else {
            Err(MoveError::Busy)
        }
    }

    /// Detaches the session from its shard. Returns the state for the new shard, the part that
    /// stays behind, and the link's final monitoring record on this shard.
    pub(crate) fn depart(&mut self, router: &mut Router) -> (MovedLink, DepartedLink, RouteRecord) {
        let record = self.record(router);
        let slot = self.endpoint.id.slot;
        let moved = link_move::detach_link(router, slot, self.remote_interest.applied());

        self.state = LinkState::Arriving;
        self.cache_hint = CacheHint::default();
        self.delivery_batch = None;
        (moved, DepartedLink(self.remote_interest.leave()), record)
    }

    /// Attaches the session to the context's shard.
    pub(crate) fn attach(&mut self, arrival: (Migration, MovedLink), context: &mut Context<'_>) {
        let (migration, moved_link) = arrival;
        let id = migration.new_id;
        let settings = context.settings;
        self.endpoint.id = id;
        self.info.link.shard = migration.to;

        if let Some(leaf) = &mut self.leaf {
            leaf.client().finish_migration(id, &[], context);
        }

        let account = self.leaf.as_ref().map(|leaf| leaf.account());
        let interest = context.router.adopt_link(migration, moved_link, |router| {
            if let Some(account) = account {
                renew_implicit_interest(account, settings, router);
            }
        });
        self.remote_interest
            .arrive(id.slot, interest, context.router);
    }

    /// Applies the account changes that the link missed while it was moving: those since
    /// `old_settings`.
    pub(crate) fn catch_up_on_accounts(
        &mut self,
        old_settings: &Settings,
        context: &mut Context<'_>,
    ) {
        if !self.kind.is_leaf() {
            let changed = context
                .settings
                .accounts
                .changed_since(&old_settings.accounts);
            self.handle_accounts_changed(changed.iter().copied(), context);
        }
    }

    /// Called when all shards have processed the move. The session may have ended in the meantime.
    pub(crate) fn end_arrival(&mut self) {
        self.state = LinkState::Open;
    }

    /// Completes the move on the new shard, and resumes the work that was frozen.
    pub(crate) fn finish_move(
        &mut self,
        remainder: LinkMoveRemainder,
        context: &mut Context<'_>,
    ) -> Handled {
        self.end_arrival();
        self.changed_names = context
            .router
            .links
            .complete_link_move(self.endpoint.id.slot, remainder);

        self.run_pending_work(context);
        context.requests.changed.push(self.endpoint.id);
        self.check_twins(context)
    }
}
