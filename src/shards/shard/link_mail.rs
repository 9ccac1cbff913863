//! Handles the control messages that shards exchange about links to other servers. Before a shard
//! opens its first link it must *prepare*, by learning the subscriptions of all other shards
//! (`router::link_preparation`). *Control path.*

use super::Effect;
use super::common::Common;
use super::connections::Connections;
use crate::session::route::{Route, RouteRecord};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ClientNumber, ConnectionId, ShardId, ShardSet};
use trunkline_routing::interest::LinkLocation;
use trunkline_routing::links::{LinkCommand, LinkFamily};
use trunkline_routing::router::{
    LinkControl, LinkMove, OpenLink, Router, link_directory, link_mail, link_move,
    link_preparation, standby,
};

/// Number of patterns that one slice of an interest sync scans.
const PATTERNS_PER_SLICE: usize = 256;
/// How long a link that has moved away is still reported. The monitor queries one shard after
/// another, and could otherwise miss it on both.
const DEPARTED_RECORD_TTL: Duration = Duration::from_secs(1);

/// Deferred work for links.
#[derive(Debug, Default)]
pub(super) struct LinkWork {
    /// The links that are waiting until this shard is prepared.
    unopened: VecDeque<ConnectionId>,
    interest_sync: Option<InterestSync>,
    /// Commands for links that have moved away, kept until their new shard confirms the move.
    commands: Vec<(ClientNumber, LinkCommand)>,
    departed: VecDeque<DepartedRecord>,
}

/// The final record of a link that has moved away.
#[derive(Debug)]
struct DepartedRecord {
    expires_at: MonoTime,
    record: RouteRecord,
}

/// The progress of announcing all of this shard's subscriptions to the shards that are preparing
/// for links.
#[derive(Debug)]
struct InterestSync {
    targets: ShardSet,
    /// The next client pattern to announce. Once it is `None`, `next_slot` is the next slot that
    /// may hold a link.
    next_pattern: Option<u32>,
    next_slot: u32,
}

impl LinkWork {
    pub(super) fn unopened(&self) -> impl Iterator<Item = ConnectionId> {
        self.unopened.iter().copied()
    }

    pub(super) fn defer_command(&mut self, number: ClientNumber, command: LinkCommand) {
        self.commands.push((number, command));
    }

    pub(super) fn record_departed(&mut self, record: RouteRecord, now: MonoTime) {
        self.departed.retain(|departed| now < departed.expires_at);
        let expires_at = now.after(DEPARTED_RECORD_TTL);
        self.departed
            .push_back(DepartedRecord { expires_at, record });
    }

    /// The final records of the links that have just moved away from this shard, and are still
    /// open.
    pub(super) fn recently_departed<'a>(
        &'a self,
        common: &'a Common,
        family: LinkFamily,
    ) -> impl Iterator<Item = &'a RouteRecord> {
        let links = &common.router.links;
        self.departed
            .iter()
            .filter(|departed| common.now < departed.expires_at)
            .map(|departed| &departed.record)
            .filter(move |record| {
                let key = record.info.key();
                let is_open = links.find_by_key(key).is_some() || links.shard_of(key).is_some();
                is_open && record.info.kind().family() == family
            })
    }

    /// Whether [`Connections::run_link_work`] has work to do.
    pub(super) fn has_work(&self, router: &Router) -> bool {
        self.interest_sync.is_some()
            || router.links.has_preparation_work()
            || !self.unopened.is_empty() && router.links.accepts_links()
    }

    /// Restarts the interest sync from the beginning, with one more target.
    fn start_interest_sync(&mut self, target: ShardId) {
        let previous = self.interest_sync.take();
        let mut targets = previous.map_or(ShardSet::EMPTY, |previous| previous.targets);
        targets.insert(target);
        self.interest_sync = Some(InterestSync {
            targets,
            next_pattern: Some(0),
            next_slot: 0,
        });
    }
}

impl Connections {
    /// Handles a link control message from another shard.
    #[cold]
    pub(super) fn handle_link_control(
        &mut self,
        common: &mut Common,
        shard: ShardId,
        control: LinkControl,
    ) {
        let router = &mut common.router;
        match control {
            LinkControl::Open(link) => {
                let is_new = router.links.shard_of(link.key()).is_none();
                link_directory::handle_link_opened(router, shard, Arc::clone(&link));
                if is_new {
                    self.check_twins_of(common, &link);
                }
            }
            LinkControl::Closed(slot) => {
                link_directory::handle_link_closed(router, LinkLocation { shard, slot })
            }
            LinkControl::Moved(link_move) => self.handle_link_move(common, &link_move),
            LinkControl::LeaveStandby => standby::start_replay(router),
            LinkControl::Prepare => link_preparation::prepare(router),
            LinkControl::RequestPatterns => {
                router.links.handle_pattern_request(shard);
                self.links.start_interest_sync(shard);
            }
            LinkControl::PatternsSent => link_preparation::handle_patterns_sent(router, shard),
            LinkControl::Prepared => router.links.handle_prepared(shard),
            LinkControl::Command(number, command) => {
                self.handle_link_command(common, number, &command);
            }
            LinkControl::Reply(reply) => router.write_reply(&reply),
        }
    }

    fn handle_link_move(&mut self, common: &mut Common, link_move: &LinkMove) {
        link_move::handle_link_moved(&mut common.router, link_move);
        self.handle_move(common, link_move.moved.to, link_move.moved);

        for (number, command) in std::mem::take(&mut self.links.commands) {
            self.handle_link_command(common, number, &command);
        }
    }

    /// Checks `link`, which opened on another shard, against its twins here: the leaf node links
    /// from the same account to the same cluster.
    fn check_twins_of(&mut self, common: &mut Common, link: &OpenLink) {
        let Some((account, origin)) = link.leaf_identity() else {
            return;
        };

        let twins = common.router.links.local_leafs_with_origin(account, origin);
        for id in twins.map(|twin| twin.id).collect::<Vec<_>>() {
            common.router.charge(cost::OPERATION);
            self.step_route(common, id, |route, context| route.check_twin(link, context));
        }
    }

    /// Queues a new link if it must wait until this shard is prepared, and returns whether it was
    /// queued.
    pub(super) fn queue_if_unprepared(&mut self, id: ConnectionId) -> bool {
        let is_waiting = self.sessions.route(id).is_some_and(Route::is_waiting);
        if is_waiting {
            self.links.unopened.push_back(id);
        }
        is_waiting
    }

    /// Advances each kind of [`LinkWork`] by a small step.
    pub(super) fn run_link_work(&mut self, common: &mut Common) {
        if let Some(sync) = self.links.interest_sync.take() {
            self.links.interest_sync = self.sync_some_interest(common, sync);
        }
        link_preparation::continue_preparing(&mut common.router);

        // A waiting link opens on its next tick.
        if common.router.links.accepts_links()
            && let Some(id) = self.links.unopened.pop_front()
        {
            self.tick(common, id);
            if self.sessions.get(id).is_some() {
                common.effects.push(Effect::ResumeReading(id));
            }
        }
    }

    /// Runs one slice of an interest sync. Returns the updated progress, or `None` when the sync is
    /// complete.
    fn sync_some_interest(
        &mut self,
        common: &mut Common,
        mut sync: InterestSync,
    ) -> Option<InterestSync> {
        // First the patterns of clients, then those of links.
        if sync.next_pattern.is_some() {
            for _ in 0..PATTERNS_PER_SLICE {
                let Some(id) = sync.next_pattern else { break };
                sync.next_pattern = link_preparation::reannounce(&mut common.router, id);
            }
            return Some(sync);
        }

        let next = self.visit_slots(common, sync.next_slot, |connections, common, id| {
            if connections.sessions.route(id).is_none() {
                return true;
            }
            connections
                .step_route(common, id, |route, context| Ok(route.sync_readers(context)))
                .unwrap_or(true)
        });
        if let Some(next_slot) = next {
            return Some(InterestSync { next_slot, ..sync });
        }

        for shard in sync.targets.iter() {
            link_mail::send_control(&mut common.router, shard, LinkControl::PatternsSent);
        }
        None
    }
}
