//! The interest that a link's remote server has announced. *Runs when a subscription begins or ends
//! there.*
//!
//! Most of it goes straight into the shard's interest. Two kinds are also kept here by name:
//! - Interest in an account that this server does not have yet. The account may be added by a
//!   reload, or by its first client in operator mode, and the remote server will not repeat the
//!   announcement.
//! - Interest of leaf nodes behind the remote server. It is tracked per origin (the leaf node's
//!   cluster), and the shard's interest holds the sum of the weights (subscriber counts). On a leaf
//!   node link, the same applies to the subscriptions that stream imports derive from each pattern.
//!
//! Invariant: the applied and the kept interest together use at most `max_interest` bytes. Further
//! interest is ignored, unless its account has very little, because accounts share a link and one
//! must not starve the others.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::subject::Pattern;
use trunkline_protocols::protocol::route::{InterestOp, WEIGHT_MAX};
use trunkline_routing::interest::{
    AnnouncedPattern, FAR, Interest, LinkInterest, RemoteSubscription, marker_subject,
};
use trunkline_routing::lanes::Migration;
use trunkline_routing::links::LinkKind;
use trunkline_routing::router::relay::remote_subscriptions;
use trunkline_routing::router::{LinkMoveRemainder, RelayedInterest, Router, layer_of, link_move};

/// The memory overhead of one pattern or kept weight, excluding its names. `TOKEN_BYTES` is that of
/// one token in the trie.
const ENTRY_BYTES: usize = 128;
const TOKEN_BYTES: usize = 64;

/// Number of patterns checked against new exports in one step.
const CHECK_BATCH_SIZE: u32 = 64;

/// Each account is guaranteed `max_interest` divided by this, even on a full link.
const GUARANTEED_SHARE_DIVISOR: usize = 1024;

#[derive(Debug)]
pub(super) struct RemoteInterest {
    link: Slot,
    kind: LinkKind,
    applied: LinkInterest,
    /// The part of the interest that was relayed to other links.
    relayed: RelayedInterest,
    /// The interest that is kept by name, as described in the module documentation.
    by_name: BTreeMap<InterestKey, OriginWeights>,
    /// The subjects of the streams that the remote server leads.
    led_subjects: LedSubjects,
    /// For each newly added account, the last key of `by_name` that has been applied.
    apply_cursors: Vec<InterestKey>,
    /// After a change of the exports, the index of the next pattern to check against them.
    check_cursor: Option<u32>,
    bytes: usize,
    /// The size of the applied interest, by account.
    bytes_by_account: BTreeMap<AccountId, usize>,
    pub(super) max_bytes: usize,
}

type LedSubjects = BTreeSet<(AccountId, Box<[u8]>)>;

/// The interest that the old shard of a link keeps until the move is over.
#[derive(Debug)]
pub(super) struct DepartedInterest {
    applied: LinkInterest,
    led_subjects: LedSubjects,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct InterestKey {
    account: Box<[u8]>,
    pattern: Box<[u8]>,
    queue: Box<[u8]>,
}

/// Weights by origin. The remote server's own clients have the empty origin.
#[derive(Debug, Default)]
struct OriginWeights {
    weights: BTreeMap<Box<[u8]>, u32>,
    sum: u64,
}

/// Why interest is ignored, for the log.
pub(super) type IgnoreReason = &'static str;

const TOO_MANY_BYTES: IgnoreReason = "the link exceeds max_interest";

impl RemoteInterest {
    pub(super) fn new(
        link: Slot,
        kind: LinkKind,
        origin: Arc<[u8]>,
        max_bytes: usize,
    ) -> RemoteInterest {
        RemoteInterest {
            link,
            kind,
            applied: LinkInterest::new(link, layer_of(kind)),
            relayed: RelayedInterest::new(kind, origin),
            check_cursor: None,
            by_name: BTreeMap::new(),
            led_subjects: BTreeSet::new(),
            apply_cursors: Vec::new(),
            bytes: 0,
            bytes_by_account: BTreeMap::new(),
            max_bytes,
        }
    }

    pub(super) fn applied(&self) -> &LinkInterest {
        &self.applied
    }

    pub(super) fn relayed(&self) -> &RelayedInterest {
        &self.relayed
    }

    /// Number of patterns and queue groups, excluding those that stream imports derived for a leaf
    /// node.
    pub(super) fn direct_count(&self) -> usize {
        if self.kind.is_leaf() {
            self.applied.len().saturating_sub(self.by_name.len())
        } else {
            self.applied.len()
        }
    }

    pub(super) fn has(
        &self,
        account: AccountId,
        pattern: Pattern<'_>,
        queue: &[u8],
        router: &Router,
    ) -> bool {
        let subscription = RemoteSubscription {
            account,
            pattern,
            queue,
        };
        self.applied.weight(&router.interest, &subscription) > 0
    }

    /// Handles one interest update. `account` is `None` if this server has no account of that name.
    pub(super) fn handle_update(
        &mut self,
        update: &InterestOp<'_>,
        account: Option<AccountId>,
        router: &mut Router,
    ) -> Result<(), IgnoreReason> {
        let pattern = Pattern::new(update.pattern).ok_or("its subject is invalid")?;
        let queue = update.queue;
        let subscription = account.map(|account| RemoteSubscription {
            account,
            pattern,
            queue,
        });

        // The common case, a direct subscription in a known account, is not kept by name.
        let name = || InterestKey {
            account: update.account.into(),
            pattern: update.pattern.into(),
            queue: queue.into(),
        };
        let is_tracked = !self.by_name.is_empty() && self.by_name.contains_key(&name());
        let weight = match subscription {
            Some(_) if update.origin.is_empty() && !is_tracked => update.weight,
            _ => {
                router.charge(cost::SUBSCRIPTION);
                self.track_by_name(name(), update, subscription.as_ref(), &router.interest)?
            }
        };

        let Some(subscription) = subscription else {
            return Ok(());
        };
        self.apply(&subscription, weight, router)?;
        let entry = entry_of(&subscription);
        let relayed = &mut self.relayed;
        remote_subscriptions::relay(router, relayed, entry, update.origin, update.weight);
        Ok(())
    }

    /// Records the weight of one origin. Returns the key's effective weight: that of the remote
    /// server's own clients if they have one, and otherwise the sum over its leaf nodes.
    fn track_by_name(
        &mut self,
        name: InterestKey,
        update: &InterestOp<'_>,
        subscription: Option<&RemoteSubscription<'_>>,
        interest: &Interest,
    ) -> Result<u32, IgnoreReason> {
        let name_bytes = ENTRY_BYTES + name.account.len() + name.pattern.len() + name.queue.len();
        let mut origins = self.by_name.remove(&name).unwrap_or_else(|| {
            let mut origins = OriginWeights::default();
            let direct_weight = subscription.map_or(0, |subscription| {
                self.applied.weight(interest, subscription)
            });
            self.bytes += name_bytes * usize::from(origins.set(b"", direct_weight));
            origins
        });

        let bytes = name_bytes + update.origin.len();
        let existed = origins.weights.contains_key(update.origin);
        let has_capacity = existed || update.weight == 0 || self.bytes + bytes <= self.max_bytes;
        if has_capacity {
            self.bytes += bytes * usize::from(origins.set(update.origin, update.weight));
            self.bytes -= bytes * usize::from(existed);
        }

        let weight = origins.weight();
        if origins.sum > 0 {
            self.by_name.insert(name, origins);
        }
        has_capacity.then_some(weight).ok_or(TOO_MANY_BYTES)
    }

    fn apply(
        &mut self,
        subscription: &RemoteSubscription<'_>,
        weight: u32,
        router: &mut Router,
    ) -> Result<(), IgnoreReason> {
        let pattern = subscription.pattern.as_bytes();
        if let Some(subject) = marker_subject(pattern, subscription.queue) {
            return self.apply_leader_marker(subscription.account, subject, weight > 0, router);
        }

        let is_exported = self.exports(subscription.account, pattern, subscription.queue, router);
        let weight = match weight {
            1.. if !is_exported => 0,
            // `FAR` gives queue members behind a leaf node or gateway a lower priority.
            1.. if self.kind != LinkKind::Route => weight | FAR,
            _ => weight,
        };

        let tokens = if subscription.pattern.is_literal() {
            0
        } else {
            subscription.pattern.token_count()
        };
        let bytes = ENTRY_BYTES + pattern.len() + subscription.queue.len() + tokens * TOKEN_BYTES;

        // A full link accepts no new pattern beyond its account's guaranteed share.
        let account_bytes = self
            .bytes_by_account
            .entry(subscription.account)
            .or_default();
        let is_guaranteed = *account_bytes + bytes <= self.max_bytes / GUARANTEED_SHARE_DIVISOR;
        let is_full = weight > 0 && self.bytes + bytes > self.max_bytes && !is_guaranteed;
        if is_full && self.applied.weight(&router.interest, subscription) == 0 {
            return Err(TOO_MANY_BYTES);
        }

        let existed = remote_subscriptions::set_link_interest(
            router,
            &mut self.applied,
            subscription,
            weight,
        )
        .map_err(|_| "there are too many wildcards or queue groups")?;
        for sum in [account_bytes, &mut self.bytes] {
            *sum += bytes * usize::from(weight > 0);
            *sum -= bytes * usize::from(existed);
        }
        Ok(())
    }

    /// Records whether the remote server leads a stream with this subject. This does not route any
    /// message.
    fn apply_leader_marker(
        &mut self,
        account: AccountId,
        subject: &[u8],
        is_leader: bool,
        router: &mut Router,
    ) -> Result<(), IgnoreReason> {
        let key = (account, subject.into());
        let bytes = ENTRY_BYTES + 2 * subject.len();
        if self.kind != LinkKind::Route || self.led_subjects.contains(&key) == is_leader {
            return Ok(());
        }

        if !is_leader {
            self.led_subjects.remove(&key);
            self.bytes -= bytes;
        } else if self.bytes + bytes <= self.max_bytes {
            self.led_subjects.insert(key);
            self.bytes += bytes;
        } else {
            return Err(TOO_MANY_BYTES);
        }
        router.set_leader(account, subject, self.link, is_leader);
        Ok(())
    }

    fn exports(&self, account: AccountId, pattern: &[u8], queue: &[u8], router: &Router) -> bool {
        let link = router.links.get(self.link);
        // The session has already checked a leaf node's pattern.
        self.kind.is_leaf() || link.is_none_or(|link| link.policy.exports(account, pattern, queue))
    }

    /// Schedules a recheck after this server's exports have changed. Interest in subjects that are
    /// no longer exported will be removed. The remote server announces it again if they are
    /// exported again.
    pub(super) fn schedule_export_check(&mut self) {
        self.check_cursor = Some(0);
    }

    /// Checks a few patterns starting at index `from`, and removes the interest that is not
    /// exported.
    fn check_exports_from(&mut self, from: u32, router: &mut Router) -> Result<(), IgnoreReason> {
        let mut rejected = Vec::new();
        let mut steps = CHECK_BATCH_SIZE as usize * cost::QUEUE_PICK;
        let check = |account, pattern: &[u8], queue: &[u8]| {
            steps += cost::PERMISSION;
            if !self.exports(account, pattern, queue, router) {
                rejected.push((account, pattern.to_vec(), queue.to_vec()));
            }
        };
        self.check_cursor = self
            .applied
            .scan(&router.interest, from, CHECK_BATCH_SIZE, check);
        router.charge(steps);

        for (account, pattern, queue) in &rejected {
            let subscription = RemoteSubscription {
                account: *account,
                pattern: Pattern::new(pattern)
                    .expect("the pattern was validated when it was announced"),
                queue,
            };
            self.apply(&subscription, 0, router)?;
        }
        Ok(())
    }

    /// Whether any interest is kept by name for this account.
    pub(super) fn tracks_account(&self, account: &[u8]) -> bool {
        self.next_tracked(&InterestKey::first_of(account)).is_some()
    }

    /// Schedules the kept interest of a newly added account to be applied.
    pub(super) fn handle_account_added(&mut self, account: &str) {
        let first_key = InterestKey::first_of(account.as_bytes());
        if self.next_tracked(&first_key).is_some() {
            self.apply_cursors.push(first_key);
        }
    }

    /// Whether [`RemoteInterest::apply_next`] has something to do.
    pub(super) fn has_pending_work(&self, router: &Router) -> bool {
        let has_unsynced_readers = router.links.has_unsynced_readers(&self.relayed);
        !self.apply_cursors.is_empty() || self.check_cursor.is_some() || has_unsynced_readers
    }

    /// Passes some of the relayed interest to shards that have just started reading it. Returns
    /// `true` once they have all of it.
    pub(super) fn sync_readers(&mut self, router: &mut Router) -> bool {
        while router.links.has_unsynced_readers(&self.relayed) {
            remote_subscriptions::sync_readers(router, &mut self.relayed);
            if router.is_spent() {
                return false;
            }
        }
        true
    }

    /// Performs one step of pending work: passes one name to new readers, checks some patterns
    /// against new exports, or applies one kept name of a new account.
    pub(super) fn apply_next(&mut self, router: &mut Router) -> Result<(), IgnoreReason> {
        if router.links.has_unsynced_readers(&self.relayed) {
            remote_subscriptions::sync_readers(router, &mut self.relayed);
            return Ok(());
        }
        if let Some(from) = self.check_cursor {
            return self.check_exports_from(from, router);
        }

        router.charge(cost::SUBSCRIPTION);
        let last = self.apply_cursors.pop();
        let Some((name, origins)) = last.and_then(|last| self.next_tracked(&last)) else {
            return Ok(());
        };
        let name = name.clone();
        let weight = origins.weight();
        let origins = origins.weights.clone();

        let account = router.interest.accounts().find_by_name(&name.account);
        let mut result = Ok(());
        if let (Some(account), Some(pattern)) = (account, Pattern::new(&name.pattern)) {
            let subscription = RemoteSubscription {
                account,
                pattern,
                queue: &name.queue,
            };
            result = self.apply(&subscription, weight, router);
            if result.is_ok() {
                for (origin, weight) in &origins {
                    let entry = entry_of(&subscription);
                    remote_subscriptions::relay(router, &mut self.relayed, entry, origin, *weight);
                }
            }
        }

        self.apply_cursors.push(name);
        result
    }

    /// The kept name that follows `last` in the same account.
    fn next_tracked(&self, last: &InterestKey) -> Option<(&InterestKey, &OriginWeights)> {
        let mut rest = self
            .by_name
            .range((Bound::Excluded(last), Bound::Unbounded));
        rest.next().filter(|(name, _)| name.account == last.account)
    }

    /// Removes interest, as far as the budget allows. Returns whether all of it is gone.
    pub(super) fn end_some(&mut self, router: &mut Router) -> bool {
        while !router.is_spent()
            && let Some((_, origins)) = self.by_name.pop_first()
        {
            router.charge(cost::OPERATION * origins.weights.len());
        }
        while !router.is_spent()
            && let Some((account, subject)) = self.led_subjects.pop_first()
        {
            router.set_leader(account, &subject, self.link, false);
        }

        let has_ended = remote_subscriptions::remove_link_interest(router, &mut self.applied)
            && self.led_subjects.is_empty();
        remote_subscriptions::withdraw_relayed(router, &mut self.relayed)
            && has_ended
            && self.by_name.is_empty()
    }
}

/// Migration to another shard.
impl RemoteInterest {
    /// Number of entries that a move must recreate.
    pub(super) fn moved_count(&self) -> usize {
        self.applied.len() + self.led_subjects.len()
    }

    pub(super) fn leave(&mut self) -> DepartedInterest {
        let empty = LinkInterest::new(self.link, layer_of(self.kind));
        DepartedInterest {
            applied: std::mem::replace(&mut self.applied, empty),
            led_subjects: self.led_subjects.clone(),
        }
    }

    pub(super) fn arrive(&mut self, link: Slot, applied: LinkInterest, router: &mut Router) {
        self.link = link;
        self.applied = applied;
        for (account, subject) in &self.led_subjects {
            router.set_leader(*account, subject, link, true);
        }
    }
}

impl DepartedInterest {
    pub(super) fn end(self, moved: Migration, router: &mut Router) -> LinkMoveRemainder {
        for (account, subject) in &self.led_subjects {
            router.set_leader(*account, subject, moved.old_id.slot, false);
        }
        link_move::finish_link_move(router, moved, self.applied)
    }
}

fn entry_of<'a>(subscription: &RemoteSubscription<'a>) -> AnnouncedPattern<'a> {
    AnnouncedPattern {
        account: subscription.account,
        pattern: subscription.pattern.as_bytes(),
        queue: subscription.queue,
    }
}

impl InterestKey {
    /// A key that sorts before all subscriptions of `account`.
    fn first_of(account: &[u8]) -> InterestKey {
        InterestKey {
            account: account.into(),
            ..InterestKey::default()
        }
    }
}

impl OriginWeights {
    /// Sets an origin's weight. Returns whether it is nonzero.
    fn set(&mut self, origin: &[u8], weight: u32) -> bool {
        self.sum -= u64::from(self.weights.remove(origin).unwrap_or(0));
        if weight > 0 {
            self.weights.insert(origin.into(), weight);
            self.sum += u64::from(weight);
        }
        weight > 0
    }

    /// The weight of the remote server's own clients, if any. Otherwise that of its leaf nodes,
    /// which have lower priority.
    fn weight(&self) -> u32 {
        let sum = u32::try_from(self.sum).unwrap_or(u32::MAX).min(WEIGHT_MAX);
        let leaf_weight = if sum > 0 { sum | FAR } else { 0 };
        self.weights.get(&b""[..]).copied().unwrap_or(leaf_weight)
    }
}
