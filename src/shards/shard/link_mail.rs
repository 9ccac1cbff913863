//! Handles the control messages that shards exchange about links to other servers. Before a shard
//! opens its first link it must *prepare*, by learning the subscriptions of all other shards
//! (`router::link_preparation`). *Control path.*

use super::Effect;
use super::sessions::Sessions;
use crate::session::route::{Route, RouteRecord};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::ids::{ClientNumber, ConnectionId, ShardId, ShardSet};
use trunkline_routing::interest::LinkLocation;
use trunkline_routing::links::{Family, LinkCommand};
use trunkline_routing::router::{
    LinkControl, LinkMove, OpenLink, link_directory, link_mail, link_move, link_preparation,
    standby,
};

/// Number of patterns that one slice of an interest sync scans.
const PATTERNS_AT_ONCE: usize = 256;
/// How long a link that has moved away is still reported. The monitor queries one shard after
/// another, and could otherwise miss it on both.
const SHOWN_FOR: Duration = Duration::from_secs(1);

/// Deferred work for links.
#[derive(Debug, Default)]
pub(super) struct LinkWork {
    /// The links that are waiting until this shard is prepared.
    unopened: VecDeque<ConnectionId>,
    introduction: Option<Introduction>,
    /// Commands for links that have moved away, kept until their new shard confirms the move.
    orders: Vec<(ClientNumber, LinkCommand)>,
    /// The final records of links that have moved away, and when they did.
    left: VecDeque<(Now, RouteRecord)>,
}

/// The progress of announcing all of this shard's subscriptions to the shards that are preparing
/// for links.
#[derive(Debug)]
struct Introduction {
    to: ShardSet,
    /// The next client pattern to announce. Once it is `None`, `next_slot` is the next slot that
    /// may hold a link.
    pattern: Option<u32>,
    slot: u32,
}

impl LinkWork {
    pub(super) fn unopened(&self) -> impl Iterator<Item = ConnectionId> {
        self.unopened.iter().copied()
    }

    pub(super) fn keep_order(&mut self, number: ClientNumber, order: LinkCommand) {
        self.orders.push((number, order));
    }

    pub(super) fn note_left(&mut self, record: RouteRecord, now: Now) {
        self.left.retain(|(at, _)| now.since(*at) < SHOWN_FOR);
        self.left.push_back((now, record));
    }
}

impl Sessions {
    /// Handles a link control message from another shard.
    #[cold]
    pub(super) fn take_link_mail(&mut self, shard: ShardId, mail: LinkControl) {
        let router = &mut self.router;
        match mail {
            LinkControl::Open(link) => {
                let is_new = router.links.shard_of(link.name()).is_none();
                link_directory::handle_link_opened(router, shard, Arc::clone(&link));
                if is_new {
                    self.judge_twins_of(&link);
                }
            }
            LinkControl::Closed(slot) => {
                link_directory::handle_link_closed(router, LinkLocation { shard, slot })
            }
            LinkControl::Moved(news) => self.note_link_move(&news),
            LinkControl::LeaveStandby => standby::begin_replay(router),
            LinkControl::Prepare => link_preparation::prepare(router),
            LinkControl::Introduce => {
                router.links.handle_introduce(shard);
                let earlier = self.waiting.links.introduction.take();
                let to = earlier.map_or(ShardSet::EMPTY, |earlier| earlier.to);
                self.waiting.links.introduction = Some(Introduction {
                    to: to.union(ShardSet::only(shard)),
                    pattern: Some(0),
                    slot: 0,
                });
            }
            LinkControl::Introduced => link_preparation::handle_introduced(router, shard),
            LinkControl::Prepared => router.links.handle_prepared(shard),
            LinkControl::Order(number, order) => self.follow_link_order(number, &order),
            LinkControl::Reply(reply) => router.write_reply(&reply),
        }
    }

    fn note_link_move(&mut self, news: &LinkMove) {
        link_move::note_link_move(&mut self.router, news);
        self.note_move(news.moved.to, news.moved);
        for (number, order) in std::mem::take(&mut self.waiting.links.orders) {
            self.follow_link_order(number, &order);
        }
    }

    /// Checks `link`, which opened on another shard, against its twins here: the leaf node links
    /// from the same account to the same cluster.
    fn judge_twins_of(&mut self, link: &OpenLink) {
        let Some((account, origin)) = link.leaf_of() else {
            return;
        };
        let own = self.router.links.own_of_origin(account, origin);
        for id in own.map(|twin| twin.id).collect::<Vec<_>>() {
            self.router.charge(price::OPERATION);
            self.step_route(id, |route, context| route.judge_twin(link, context));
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

    /// Whether [`Sessions::work_for_links`] has work to do.
    pub(super) fn has_work_for_links(&self) -> bool {
        let work = &self.waiting.links;
        work.introduction.is_some()
            || self.router.links.has_to_prepare()
            || !work.unopened.is_empty() && self.router.links.takes_links()
    }

    /// Advances each kind of [`LinkWork`] by a small step.
    pub(super) fn work_for_links(&mut self) {
        if let Some(introduction) = self.waiting.links.introduction.take() {
            self.waiting.links.introduction = self.introduce_some(introduction);
        }
        link_preparation::continue_preparing(&mut self.router);
        if self.router.links.takes_links()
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
    fn introduce_some(&mut self, mut own: Introduction) -> Option<Introduction> {
        if own.pattern.is_some() {
            for _ in 0..PATTERNS_AT_ONCE {
                own.pattern = own
                    .pattern
                    .and_then(|id| link_preparation::announce_again(&mut self.router, id));
            }
            return Some(own);
        }
        let next = self.for_some(own.slot, |sessions, id| {
            let mut is_done = true;
            if sessions.route(id).is_some() {
                sessions.step_route(id, |route, context| {
                    is_done = route.inform_readers(context);
                    Ok(())
                });
            }
            is_done
        });
        if next.is_none() {
            for shard in own.to.iter() {
                link_mail::mail(&mut self.router, shard, LinkControl::Introduced);
            }
        }
        next.map(|slot| Introduction { slot, ..own })
    }

    /// The final records of the links that have just moved away from this shard, and are still
    /// open.
    pub(super) fn links_just_left(&self, family: Family) -> impl Iterator<Item = &RouteRecord> {
        let links = &self.router.links;
        let left = self.waiting.links.left.iter();
        let recent = left.filter(|(at, _)| self.now.since(*at) < SHOWN_FOR);
        recent.map(|(_, record)| record).filter(move |record| {
            let name = record.facts.name();
            let is_open = links.named(name).is_some() || links.shard_of(name).is_some();
            is_open && record.facts.kind().family() == family
        })
    }
}
