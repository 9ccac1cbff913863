//! Handles the control messages that shards exchange about links to other servers. Before a shard
//! opens its first link it must *prepare*, by learning the subscriptions of all other shards
//! (`router::link_preparation`). *Control path.*

use super::Effect;
use super::sessions::Sessions;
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
    LinkControl, LinkMove, OpenLink, link_directory, link_mail, link_move, link_preparation,
    standby,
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
    /// The final records of links that have moved away, and when they did.
    departed: VecDeque<(MonoTime, RouteRecord)>,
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
        self.departed
            .retain(|(at, _)| now.since(*at) < DEPARTED_RECORD_TTL);
        self.departed.push_back((now, record));
    }
}

impl Sessions {
    /// Handles a link control message from another shard.
    #[cold]
    pub(super) fn handle_link_control(&mut self, shard: ShardId, control: LinkControl) {
        let router = &mut self.router;
        match control {
            LinkControl::Open(link) => {
                let is_new = router.links.shard_of(link.key()).is_none();
                link_directory::handle_link_opened(router, shard, Arc::clone(&link));
                if is_new {
                    self.check_twins_of(&link);
                }
            }
            LinkControl::Closed(slot) => {
                link_directory::handle_link_closed(router, LinkLocation { shard, slot })
            }
            LinkControl::Moved(link_move) => self.handle_link_move(&link_move),
            LinkControl::LeaveStandby => standby::start_replay(router),
            LinkControl::Prepare => link_preparation::prepare(router),
            LinkControl::RequestPatterns => {
                router.links.handle_pattern_request(shard);
                let previous = self.waiting.links.interest_sync.take();
                let targets = previous.map_or(ShardSet::EMPTY, |previous| previous.targets);
                self.waiting.links.interest_sync = Some(InterestSync {
                    targets: targets.union(ShardSet::single(shard)),
                    next_pattern: Some(0),
                    next_slot: 0,
                });
            }
            LinkControl::PatternsSent => link_preparation::handle_patterns_sent(router, shard),
            LinkControl::Prepared => router.links.handle_prepared(shard),
            LinkControl::Command(number, command) => self.handle_link_command(number, &command),
            LinkControl::Reply(reply) => router.write_reply(&reply),
        }
    }

    fn handle_link_move(&mut self, link_move: &LinkMove) {
        link_move::handle_link_moved(&mut self.router, link_move);
        self.handle_move(link_move.moved.to, link_move.moved);
        for (number, command) in std::mem::take(&mut self.waiting.links.commands) {
            self.handle_link_command(number, &command);
        }
    }

    /// Checks `link`, which opened on another shard, against its twins here: the leaf node links
    /// from the same account to the same cluster.
    fn check_twins_of(&mut self, link: &OpenLink) {
        let Some((account, origin)) = link.leaf_identity() else {
            return;
        };
        let local = self.router.links.local_leafs_with_origin(account, origin);
        for id in local.map(|twin| twin.id).collect::<Vec<_>>() {
            self.router.charge(cost::OPERATION);
            self.step_route(id, |route, context| route.check_twin(link, context));
        }
    }

    /// Queues a new link if it must wait until this shard is prepared, and returns whether it was
    /// queued.
    pub(super) fn queue_if_unprepared(&mut self, id: ConnectionId) -> bool {
        let is_waiting = self.route(id).is_some_and(Route::is_waiting);
        if is_waiting {
            self.waiting.links.unopened.push_back(id);
        }
        is_waiting
    }

    /// Whether [`Sessions::run_link_work`] has work to do.
    pub(super) fn has_link_work(&self) -> bool {
        let work = &self.waiting.links;
        work.interest_sync.is_some()
            || self.router.links.has_preparation_work()
            || !work.unopened.is_empty() && self.router.links.accepts_links()
    }

    /// Advances each kind of [`LinkWork`] by a small step.
    pub(super) fn run_link_work(&mut self) {
        if let Some(interest_sync) = self.waiting.links.interest_sync.take() {
            self.waiting.links.interest_sync = self.sync_some_interest(interest_sync);
        }
        link_preparation::continue_preparing(&mut self.router);
        if self.router.links.accepts_links()
            && let Some(id) = self.waiting.links.unopened.pop_front()
        {
            self.step(id, |session, context| session.tick(context));
            self.set_timer(id);
            if self.slots.get(id).is_some() {
                self.effects.push(Effect::ResumeReading(id));
            }
        }
    }

    /// Runs one slice of an interest sync. Returns the updated progress, or `None` when the sync is
    /// complete.
    fn sync_some_interest(&mut self, mut sync: InterestSync) -> Option<InterestSync> {
        if sync.next_pattern.is_some() {
            for _ in 0..PATTERNS_PER_SLICE {
                sync.next_pattern = sync
                    .next_pattern
                    .and_then(|id| link_preparation::reannounce(&mut self.router, id));
            }
            return Some(sync);
        }
        let next = self.visit_slots(sync.next_slot, |sessions, id| {
            let mut is_done = true;
            if sessions.route(id).is_some() {
                sessions.step_route(id, |route, context| {
                    is_done = route.sync_readers(context);
                    Ok(())
                });
            }
            is_done
        });
        if next.is_none() {
            for shard in sync.targets.iter() {
                link_mail::send_control(&mut self.router, shard, LinkControl::PatternsSent);
            }
        }
        next.map(|next_slot| InterestSync { next_slot, ..sync })
    }

    /// The final records of the links that have just moved away from this shard, and are still
    /// open.
    pub(super) fn recently_departed_links(
        &self,
        family: LinkFamily,
    ) -> impl Iterator<Item = &RouteRecord> {
        let links = &self.router.links;
        let departed = self.waiting.links.departed.iter();
        let recent = departed.filter(|(at, _)| self.now.since(*at) < DEPARTED_RECORD_TTL);
        recent.map(|(_, record)| record).filter(move |record| {
            let name = record.info.key();
            let is_open = links.find_by_key(name).is_some() || links.shard_of(name).is_some();
            is_open && record.info.kind().family() == family
        })
    }
}
