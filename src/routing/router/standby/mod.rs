//! Shards that have never had a session share one table of the other shards' subscriptions
//! (docs/decisions/0052). *Runs on those shards only, for each parcel (a batch sent between shards)
//! of subscription announcements.*
//!
//! ```text
//!          the preceding shard gets its first session;            a job replays
//!          this shard takes a snapshot of the table               the snapshot
//! Sharing ---------------------------------------------> Replaying ---------------> Ready
//! ```
//!
//! A shard that gets a session or link before it is ready finishes the replay immediately.
//!
//! Gain: without it, a subscription takes four times the memory on 64 shards.
//!
//! Invariants
//! - A shard is ready before it looks up a subject, and then stays ready.
//! - Each announcement reaches a shard's index exactly once: through its snapshot or from its lane
//!   (the queue from the announcing shard). All shards get the same parcels from a peer, so the
//!   time at which a parcel was sealed determines which of the two applies.
#![allow(
    clippy::disallowed_types,
    reason = "only shards without sessions take the lock, so no client waits for it"
)]

use super::{LinkControl, Router, link_mail};
use crate::interest::{InterestUpdate, Layer};
use crate::lanes::{Item, Parcel};
use crate::links::FIRST_LINK_SHARD;
use hashbrown::HashTable;
use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ShardId;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::limits::SHARDS_MAX;

/// The first shard that starts on standby. With fewer shards, the table would cost more than it
/// saves.
pub const FIRST_STANDBY_SHARD: ShardId = ShardId(4);

/// The number of copy-on-write parts in the table. A part is copied in one step if it changes while
/// a snapshot shares it.
const PART_COUNT: usize = 1024;
/// The number of updates replayed per job slice.
const REPLAY_BATCH: usize = 64;

/// A server's shared table. It is freed when the last shard leaves standby.
#[derive(Clone, Debug)]
pub struct SharedInterest {
    first: ShardId,
    table: Arc<Mutex<Table>>,
}

/// The latest update with a nonzero weight for each shard, pattern and queue group.
#[derive(Clone, Debug)]
struct Table {
    parts: Vec<Arc<HashTable<OwnedUpdate>>>,
    /// Per shard, the seal time of its last parcel that was applied to the table.
    last_sealed_at: Vec<MonoTime>,
    hasher: KeyedHasher,
}

/// An [`InterestUpdate`] that owns its text.
#[derive(Clone, Debug)]
struct OwnedUpdate {
    /// The pattern, and then the queue group.
    text: Box<[u8]>,
    pattern_len: u32,
    layer: Layer,
    weight: u32,
    from: ShardId,
    is_first: bool,
}

/// One shard's progress towards having its own index.
#[derive(Debug, Default)]
pub(super) struct Standby {
    stage: Stage,
    /// The table's `last_sealed_at` when this shard took its snapshot. Empty without a snapshot.
    snapshot_sealed_at: Vec<MonoTime>,
    /// Whether the parcel being processed is already in the table or the snapshot.
    is_parcel_in_table: bool,
    /// The next shard, if it is on standby and this one has never had a session.
    successor: Option<ShardId>,
}

#[derive(Debug, Default)]
enum Stage {
    Sharing(SharedInterest),
    Replaying(Replay),
    #[default]
    Ready,
}

/// A snapshot of the table, followed by the updates that have arrived since.
#[derive(Debug)]
struct Replay {
    parts: Vec<Arc<HashTable<OwnedUpdate>>>,
    current_part: Vec<OwnedUpdate>,
    queued: VecDeque<OwnedUpdate>,
}

impl SharedInterest {
    /// Creates the table for the shards from `first` on.
    pub fn new(first: ShardId) -> SharedInterest {
        assert_ne!(first, FIRST_LINK_SHARD, "it takes links at once");

        let table = Table {
            parts: std::iter::repeat_n(Arc::default(), PART_COUNT).collect(),
            last_sealed_at: vec![MonoTime::ZERO; SHARDS_MAX],
            hasher: KeyedHasher::default(),
        };
        let table = Arc::new(Mutex::new(table));
        SharedInterest { first, table }
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    /// Applies a parcel of announcements, unless another shard already has.
    fn add(&mut self, from: ShardId, parcel: &Parcel) {
        if parcel.sealed_at() <= self.last_sealed_at[from.index()] {
            return;
        }
        self.last_sealed_at[from.index()] = parcel.sealed_at();

        for item in parcel.items() {
            if let Item::InterestUpdate(update) = item
                && is_shared(&update)
            {
                self.set(from, &update);
            }
        }
    }

    fn set(&mut self, from: ShardId, update: &InterestUpdate<'_>) {
        let key = UpdateKey::new(from, update);
        let hash = self.hasher.hash_one(&key);
        let rehash = |entry: &OwnedUpdate| self.hasher.hash_one(entry.key());

        // Pick the part by the middle bits, because a part's hash table uses the lowest and highest
        // ones.
        let part = Arc::make_mut(&mut self.parts[(hash >> 32) as usize % PART_COUNT]);
        if let Ok(old) = part.find_entry(hash, |entry| entry.key() == key) {
            old.remove();
        }

        if update.weight > 0 {
            let first = InterestUpdate {
                is_first: true,
                ..*update
            };
            part.insert_unique(hash, OwnedUpdate::new(from, &first), rehash);
        } else if part.len() < part.capacity() / 4 {
            part.shrink_to(2 * part.len(), rehash);
        }
    }
}

/// What identifies an update in the table.
#[derive(PartialEq, Eq, Hash)]
struct UpdateKey<'a> {
    from: u8,
    layer: u32,
    pattern: &'a [u8],
    queue: &'a [u8],
}

impl<'a> UpdateKey<'a> {
    fn new(from: ShardId, update: &InterestUpdate<'a>) -> UpdateKey<'a> {
        UpdateKey {
            from: from.0,
            layer: update.layer.number(),
            pattern: update.pattern,
            queue: update.queue,
        }
    }
}

/// Whether an update belongs in the shared table. A link's migration changes its queue groups
/// without announcements, so each shard keeps those itself.
fn is_shared(update: &InterestUpdate<'_>) -> bool {
    update.layer.has_patterns() && (update.queue.is_empty() || !update.layer.is_links())
}

impl OwnedUpdate {
    fn new(from: ShardId, update: &InterestUpdate<'_>) -> OwnedUpdate {
        OwnedUpdate {
            text: [update.pattern, update.queue].concat().into(),
            pattern_len: u32::try_from(update.pattern.len())
                .expect("the length of an announced pattern fits in a u32"),
            layer: update.layer,
            weight: update.weight,
            from,
            is_first: update.is_first,
        }
    }

    fn key(&self) -> UpdateKey<'_> {
        UpdateKey::new(self.from, &self.as_update())
    }

    fn as_update(&self) -> InterestUpdate<'_> {
        let (pattern, queue) = self.text.split_at(self.pattern_len as usize);
        InterestUpdate {
            is_first: self.is_first,
            ..InterestUpdate::new(self.layer, pattern, queue, self.weight)
        }
    }
}

impl Iterator for Replay {
    type Item = OwnedUpdate;

    fn next(&mut self) -> Option<OwnedUpdate> {
        while self.current_part.is_empty()
            && let Some(part) = self.parts.pop()
        {
            self.current_part.extend(Arc::unwrap_or_clone(part));
        }
        self.current_part.pop().or_else(|| self.queued.pop_front())
    }
}

/// Called by each new shard before it first reads from its lanes. Shards below `first` only record
/// their successor.
pub fn start(router: &mut Router, shared: SharedInterest) {
    let local_shard = router.lanes.shard();
    let next = router.lanes.peers().find(|peer| *peer > local_shard);
    router.standby.successor = next.filter(|next| *next >= shared.first);
    if local_shard >= shared.first {
        router.standby.stage = Stage::Sharing(shared);
        router.interest.is_on_standby = true;
    }
}

/// Must be called before the items of each parcel are processed.
#[inline]
pub fn start_parcel(router: &mut Router, from: ShardId, parcel: &Parcel) {
    let standby = &mut router.standby;
    if let Stage::Sharing(shared) = &standby.stage {
        share(shared, from, parcel);
        standby.is_parcel_in_table = true;
    } else if let Some(stamp) = standby.snapshot_sealed_at.get(from.index()) {
        standby.is_parcel_in_table = parcel.sealed_at() <= *stamp;
    }
}

#[inline(never)]
fn share(shared: &SharedInterest, from: ShardId, parcel: &Parcel) {
    if parcel.is_announcement() {
        shared.lock().add(from, parcel);
    }
}

/// Returns `true` if the update will reach the shard's index through a replay, so that the caller
/// must not apply it now. Queues the update if a replay is in progress.
#[inline]
pub(super) fn try_defer(router: &mut Router, from: ShardId, update: &InterestUpdate<'_>) -> bool {
    if router.standby.is_parcel_in_table {
        return is_shared(update);
    }
    let Stage::Replaying(state) = &mut router.standby.stage else {
        return false;
    };
    if !is_shared(update) {
        return false;
    }

    state.queued.push_back(OwnedUpdate::new(from, update));
    // Replay two updates for each one queued, so that the replay ends however fast they arrive.
    replay(router, 2);
    true
}

/// Handles [`LinkControl::LeaveStandby`].
pub fn start_replay(router: &mut Router) {
    if let Stage::Sharing(shared) = &router.standby.stage {
        let snapshot = shared.lock().clone();
        router.standby.snapshot_sealed_at = snapshot.last_sealed_at;
        router.standby.stage = Stage::Replaying(Replay {
            parts: snapshot.parts,
            current_part: Vec::new(),
            queued: VecDeque::new(),
        });
    }
}

/// Whether [`replay_batch`] has something to do.
#[inline]
pub fn is_replaying(router: &Router) -> bool {
    matches!(router.standby.stage, Stage::Replaying(_))
}

#[inline]
pub fn replay_batch(router: &mut Router) {
    if is_replaying(router) {
        replay(router, REPLAY_BATCH);
    }
}

/// Makes the shard ready for a session or link, and tells the next shard to get ready in the
/// background.
pub fn leave(router: &mut Router) {
    start_replay(router);
    replay(router, usize::MAX);
    if let Some(next) = router.standby.successor.take() {
        link_mail::send_control(router, next, LinkControl::LeaveStandby);
    }
}

fn replay(router: &mut Router, updates_max: usize) {
    let Stage::Replaying(state) = &mut router.standby.stage else {
        return;
    };

    for _ in 0..updates_max {
        let Some(update) = state.next() else {
            router.standby.stage = Stage::Ready;
            router.interest.is_on_standby = false;
            return;
        };
        router.interest.budget.charge(cost::OPERATION);
        router
            .interest
            .apply_peer_update(update.from, &update.as_update());
    }
}

#[cfg(test)]
mod tests;
