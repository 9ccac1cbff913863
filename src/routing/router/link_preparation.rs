//! Prepares a shard for its first link (connection to another server). *Once per shard.*
//!
//! A link must receive each subscription's full pattern before any message that is published later.
//! Only the link's own shard can write both in that order, so that shard needs the patterns. The
//! first shard has them from the start. Any other shard stores most subscriptions only as hashes
//! until it gets a link:
//!
//! 1. It starts storing full patterns, and asks the other shards to resend theirs.
//! 2. Each of them announces its clients' subscriptions again (`interest::hashed_patterns`), and
//!    its links' entries in the interest tables, which a server with leaf nodes or gateways uses to
//!    relay subscriptions (`relay::remote_subscriptions`). From then on it announces every change.
//! 3. When all have responded, the shard adds the client subscriptions to its interest tables, and
//!    accepts links.
//!
//! ```text
//! Unprepared --prepare--> Collecting --all resent--> Filling --tables filled--> Prepared
//! ```
//!
//! Invariant: a prepared shard stays prepared.

use super::{LinkControl, Links, Router, link_mail, relay, standby};
use crate::interest::AnnouncedCursor;
use crate::links::FIRST_LINK_SHARD;
use trunkline_base::ids::{ShardId, ShardSet};

#[derive(Debug)]
pub(super) struct Preparation {
    stage: Stage,
    /// The shards that are known to store full patterns and interest tables. May include this one.
    full_pattern_shards: ShardSet,
    /// The subset of `full_pattern_shards` that accepts links.
    prepared: ShardSet,
    /// The shards that this one has asked to prepare.
    requested: ShardSet,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Unprepared,
    /// Waiting for these shards to resend their patterns.
    Collecting(ShardSet),
    /// Adding the client subscriptions to the interest tables.
    Filling(AnnouncedCursor),
    Prepared,
}

impl Preparation {
    pub(super) fn is_collecting(&self) -> bool {
        matches!(self.stage, Stage::Collecting(_))
    }

    pub(super) fn full_pattern_shards(&self) -> ShardSet {
        self.full_pattern_shards
    }

    pub(super) fn check_invariants(&self, links: &Links) {
        let Self {
            full_pattern_shards,
            prepared,
            // No invariant applies to these fields.
            stage: _,
            requested: _,
        } = self;
        assert!(
            prepared.without(*full_pattern_shards).is_empty(),
            "a shard has the names before it takes links"
        );
        assert!(links.accepts_links() || links.by_key.is_empty());
    }

    pub(super) fn new(shard: ShardId) -> Preparation {
        let prepared = ShardSet::single(FIRST_LINK_SHARD).union(ShardSet::single(shard));
        Preparation {
            stage: Stage::Prepared,
            full_pattern_shards: prepared,
            prepared,
            requested: ShardSet::EMPTY,
        }
    }
}

impl Links {
    /// Whether this shard has the interest tables of a server with leaf nodes or gateways.
    #[inline]
    pub(super) fn has_interest_tables(&self) -> bool {
        self.relays() && !matches!(self.preparation.stage, Stage::Unprepared)
    }

    /// The other shards that may have links.
    pub fn other_link_shards(&self) -> ShardSet {
        let local = ShardSet::single(self.shard);
        self.preparation.full_pattern_shards.without(local)
    }

    /// Whether another shard accepts links.
    pub fn is_prepared(&self, shard: ShardId) -> bool {
        self.preparation.prepared.contains(shard)
    }

    /// Whether another shard was asked to prepare, and does not accept links yet.
    pub fn is_preparing(&self, shard: ShardId) -> bool {
        self.preparation.requested.contains(shard) && !self.is_prepared(shard)
    }

    /// Whether `continue_preparing` has something to do.
    pub fn has_preparation_work(&self) -> bool {
        matches!(self.preparation.stage, Stage::Filling(_))
    }

    /// Whether this shard accepts links.
    pub fn accepts_links(&self) -> bool {
        matches!(self.preparation.stage, Stage::Prepared)
    }

    /// Handles [`LinkControl::RequestPatterns`]. The caller then resends this shard's patterns.
    pub fn handle_pattern_request(&mut self, shard: ShardId) {
        self.preparation.full_pattern_shards.insert(shard);
    }

    /// Handles [`LinkControl::Prepared`].
    pub fn handle_prepared(&mut self, shard: ShardId) {
        self.preparation.prepared.insert(shard);
    }
}

/// Makes a new shard store most subscriptions only as hashes, until it prepares for a link.
pub fn use_hashed_patterns(router: &mut Router) {
    router.interest.use_hashed_patterns();
    let local = router.links.shard;
    let preparation = &mut router.links.preparation;
    preparation.stage = Stage::Unprepared;
    preparation.full_pattern_shards.remove(local);
    preparation.prepared.remove(local);
}

/// Starts preparing this shard, unless it has already started.
pub fn prepare(router: &mut Router) {
    standby::leave(router);
    let local = router.links.shard;
    let preparation = &mut router.links.preparation;
    if !matches!(preparation.stage, Stage::Unprepared) {
        return;
    }

    let peers = router.lanes.peers().map(ShardSet::single);
    preparation.stage = Stage::Collecting(peers.fold(ShardSet::EMPTY, ShardSet::union));
    preparation.full_pattern_shards.insert(local);
    router.interest.start_full_patterns();

    link_mail::broadcast_control(router, || LinkControl::RequestPatterns);
}

/// Asks another shard to prepare.
pub fn request_prepare(router: &mut Router, shard: ShardId) {
    router.links.preparation.requested.insert(shard);
    link_mail::send_control(router, shard, LinkControl::Prepare);
}

/// Resends one of this shard's patterns, and returns the next pattern ID, if any. See
/// [`Interest::reannounce`].
///
/// [`Interest::reannounce`]: crate::interest::Interest::reannounce
pub fn reannounce(router: &mut Router, pattern_id: u32) -> Option<u32> {
    let lanes = &mut router.lanes;
    router
        .interest
        .reannounce(pattern_id, &mut |update| lanes.announce(update))
}

/// Handles [`LinkControl::PatternsSent`].
pub fn handle_patterns_sent(router: &mut Router, shard: ShardId) {
    let stage = &mut router.links.preparation.stage;
    let Stage::Collecting(pending) = stage else {
        unreachable!("each shard introduces itself once, when it is asked");
    };

    pending.remove(shard);
    if pending.is_empty() {
        *stage = Stage::Filling(AnnouncedCursor::default());
        router.interest.finish_full_patterns();
    }
}

/// In the `Filling` stage, adds more client subscriptions to the interest tables, as far as the
/// budget allows.
pub fn continue_preparing(router: &mut Router) {
    let Stage::Filling(mut cursor) = router.links.preparation.stage else {
        return;
    };

    while router.links.relays() && relay::index_next_pattern(router, &mut cursor) {
        if router.interest.budget.is_spent() {
            router.links.preparation.stage = Stage::Filling(cursor);
            return;
        }
    }

    router.links.preparation.stage = Stage::Prepared;
    link_mail::broadcast_control(router, || LinkControl::Prepared);
}
