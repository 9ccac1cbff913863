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
use trunkline_base::budget::price;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::subject::Pattern;
use trunkline_protocols::protocol::route::{Announced, WEIGHT_MAX};
use trunkline_routing::interest::{
    Entry, FAR, Interest, LinkInterest, RemoteSubscription, led_subject,
};
use trunkline_routing::lanes::Move;
use trunkline_routing::links::LinkKind;
use trunkline_routing::router::relay::remote_subscriptions;
use trunkline_routing::router::{LinkMoveRemainder, Relayed, Router, layer_of, link_move};

/// The memory overhead of one pattern or kept weight, excluding its names. `TOKEN_BYTES` is that of
/// one token in the trie.
const ENTRY_BYTES: usize = 128;
const TOKEN_BYTES: usize = 64;

/// Number of patterns checked against new exports in one step.
const CHECKED_AT_ONCE: u32 = 64;

/// Each account is guaranteed `max_interest` divided by this, even on a full link.
const ASSURED_PART: usize = 1024;

#[derive(Debug)]
pub(super) struct RemoteInterest {
    link: Slot,
    kind: LinkKind,
    applied: LinkInterest,
    /// The part of the interest that was relayed to other links.
    relayed: Relayed,
    /// The interest that is kept by name, as described in the module documentation.
    kept: BTreeMap<Name, Origins>,
    /// The subjects of the streams that the remote server leads.
    led: Led,
    /// For each newly added account, the last key of `by_name` that has been applied.
    to_apply: Vec<Name>,
    /// After a change of the exports, the index of the next pattern to check against them.
    to_check: Option<u32>,
    bytes: usize,
    /// The size of the applied interest, by account.
    bytes_of: BTreeMap<AccountId, usize>,
    pub(super) bytes_max: usize,
}

type Led = BTreeSet<(AccountId, Box<[u8]>)>;

/// The interest that the old shard of a link keeps until the move is over.
#[derive(Debug)]
pub(super) struct LeftBehind {
    applied: LinkInterest,
    led: Led,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    account: Box<[u8]>,
    pattern: Box<[u8]>,
    queue: Box<[u8]>,
}

/// Weights by origin. The remote server's own clients have the empty origin.
#[derive(Debug, Default)]
struct Origins {
    weights: BTreeMap<Box<[u8]>, u32>,
    sum: u64,
}

/// Why interest is ignored, for the log.
pub(super) type Ignored = &'static str;

const TOO_MANY_BYTES: Ignored = "the link exceeds max_interest";

impl RemoteInterest {
    pub(super) fn new(
        link: Slot,
        kind: LinkKind,
        origin: Arc<[u8]>,
        bytes_max: usize,
    ) -> RemoteInterest {
        RemoteInterest {
            link,
            kind,
            applied: LinkInterest::new(link, layer_of(kind)),
            relayed: Relayed::new(kind, origin),
            to_check: None,
            kept: BTreeMap::new(),
            led: BTreeSet::new(),
            to_apply: Vec::new(),
            bytes: 0,
            bytes_of: BTreeMap::new(),
            bytes_max,
        }
    }

    pub(super) fn applied(&self) -> &LinkInterest {
        &self.applied
    }

    pub(super) fn relayed(&self) -> &Relayed {
        &self.relayed
    }

    /// Number of patterns and queue groups, excluding those that stream imports derived for a leaf
    /// node.
    pub(super) fn own_count(&self) -> usize {
        if self.kind.is_leaf() {
            self.applied.len().saturating_sub(self.kept.len())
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
        let wish = RemoteSubscription {
            account,
            pattern,
            queue,
        };
        self.applied.weight(&router.interest, &wish) > 0
    }

    /// Handles one interest update. `account` is `None` if this server has no account of that name.
    pub(super) fn note(
        &mut self,
        announced: &Announced<'_>,
        account: Option<AccountId>,
        router: &mut Router,
    ) -> Result<(), Ignored> {
        let pattern = Pattern::new(announced.pattern).ok_or("its subject is invalid")?;
        let queue = announced.queue;
        let wish = account.map(|account| RemoteSubscription {
            account,
            pattern,
            queue,
        });
        let name = || Name {
            account: announced.account.into(),
            pattern: announced.pattern.into(),
            queue: queue.into(),
        };
        let is_kept = !self.kept.is_empty() && self.kept.contains_key(&name());
        let weight = match wish {
            Some(_) if announced.origin.is_empty() && !is_kept => announced.weight,
            _ => {
                router.charge(price::SUBSCRIPTION);
                self.keep(name(), announced, wish.as_ref(), &router.interest)?
            }
        };
        let Some(wish) = wish else {
            return Ok(());
        };
        self.apply(&wish, weight, router)?;
        remote_subscriptions::relay(
            router,
            &mut self.relayed,
            entry_of(&wish),
            announced.origin,
            announced.weight,
        );
        Ok(())
    }

    /// Records the weight of one origin. Returns the key's effective weight: that of the remote
    /// server's own clients if they have one, and otherwise the sum over its leaf nodes.
    fn keep(
        &mut self,
        name: Name,
        announced: &Announced<'_>,
        wish: Option<&RemoteSubscription<'_>>,
        interest: &Interest,
    ) -> Result<u32, Ignored> {
        let names = ENTRY_BYTES + name.account.len() + name.pattern.len() + name.queue.len();
        let mut origins = self.kept.remove(&name).unwrap_or_else(|| {
            let mut origins = Origins::default();
            let own = wish.map_or(0, |wish| self.applied.weight(interest, wish));
            self.bytes += names * usize::from(origins.set(b"", own));
            origins
        });
        let bytes = names + announced.origin.len();
        let was_there = origins.weights.contains_key(announced.origin);
        let has_room = was_there || announced.weight == 0 || self.bytes + bytes <= self.bytes_max;
        if has_room {
            self.bytes += bytes * usize::from(origins.set(announced.origin, announced.weight));
            self.bytes -= bytes * usize::from(was_there);
        }
        let sum = origins.weight();
        if origins.sum > 0 {
            self.kept.insert(name, origins);
        }
        has_room.then_some(sum).ok_or(TOO_MANY_BYTES)
    }

    fn apply(
        &mut self,
        wish: &RemoteSubscription<'_>,
        weight: u32,
        router: &mut Router,
    ) -> Result<(), Ignored> {
        if let Some(subject) = led_subject(wish.pattern.as_bytes(), wish.queue) {
            return self.apply_badge(wish.account, subject, weight > 0, router);
        }
        let is_exported = self.exports(wish.account, wish.pattern.as_bytes(), wish.queue, router);
        let weight = match weight {
            1.. if !is_exported => 0,
            // `FAR` gives queue members behind a leaf node or gateway a lower priority.
            1.. if self.kind != LinkKind::Route => weight | FAR,
            _ => weight,
        };
        let tokens = if wish.pattern.is_literal() {
            0
        } else {
            wish.pattern.token_count()
        };
        let names = wish.pattern.as_bytes().len() + wish.queue.len();
        let bytes = ENTRY_BYTES + names + tokens * TOKEN_BYTES;
        let own = self.bytes_of.entry(wish.account).or_default();
        let is_assured = *own + bytes <= self.bytes_max / ASSURED_PART;
        let is_full = weight > 0 && self.bytes + bytes > self.bytes_max && !is_assured;
        if is_full && self.applied.weight(&router.interest, wish) == 0 {
            return Err(TOO_MANY_BYTES);
        }
        let was_there =
            remote_subscriptions::set_link_interest(router, &mut self.applied, wish, weight);
        let was_there = was_there.map_err(|_| "there are too many wildcards or queue groups")?;
        for sum in [own, &mut self.bytes] {
            *sum += bytes * usize::from(weight > 0);
            *sum -= bytes * usize::from(was_there);
        }
        Ok(())
    }

    /// Records whether the remote server leads a stream with this subject. This does not route any
    /// message.
    fn apply_badge(
        &mut self,
        account: AccountId,
        subject: &[u8],
        leads: bool,
        router: &mut Router,
    ) -> Result<(), Ignored> {
        let key = (account, subject.into());
        let bytes = ENTRY_BYTES + 2 * subject.len();
        if self.kind != LinkKind::Route || self.led.contains(&key) == leads {
            return Ok(());
        }
        if !leads {
            self.led.remove(&key);
            self.bytes -= bytes;
        } else if self.bytes + bytes <= self.bytes_max {
            self.led.insert(key);
            self.bytes += bytes;
        } else {
            return Err(TOO_MANY_BYTES);
        }
        router.set_leader(account, subject, self.link, leads);
        Ok(())
    }

    fn exports(&self, account: AccountId, pattern: &[u8], queue: &[u8], router: &Router) -> bool {
        let link = router.links.get(self.link);
        // The session has already checked a leaf node's pattern.
        self.kind.is_leaf() || link.is_none_or(|link| link.terms.exports(account, pattern, queue))
    }

    /// Schedules a recheck after this server's exports have changed. Interest in subjects that are
    /// no longer exported will be removed. The remote server announces it again if they are
    /// exported again.
    pub(super) fn check_again(&mut self) {
        self.to_check = Some(0);
    }

    /// Checks a few patterns starting at index `from`, and removes the interest that is not
    /// exported.
    fn check_some(&mut self, from: u32, router: &mut Router) -> Result<(), Ignored> {
        let mut refused = Vec::new();
        let mut steps = CHECKED_AT_ONCE as usize * price::PICK;
        let check = |account, pattern: &[u8], queue: &[u8]| {
            steps += price::PERMISSION;
            if !self.exports(account, pattern, queue, router) {
                refused.push((account, pattern.to_vec(), queue.to_vec()));
            }
        };
        self.to_check = self
            .applied
            .describe(&router.interest, from, CHECKED_AT_ONCE, check);
        router.charge(steps);
        for (account, pattern, queue) in &refused {
            let wish = RemoteSubscription {
                account: *account,
                pattern: Pattern::new(pattern).expect("the pattern was validated when it was announced"),
                queue,
            };
            self.apply(&wish, 0, router)?;
        }
        Ok(())
    }

    /// Whether any interest is kept by name for this account.
    pub(super) fn keeps_any_of(&self, account: &[u8]) -> bool {
        let before_all = Name {
            account: account.into(),
            ..Name::default()
        };
        self.next_kept(&before_all).is_some()
    }

    /// Schedules the kept interest of a newly added account to be applied.
    pub(super) fn handle_account_added(&mut self, account: &str) {
        let before_all = Name {
            account: account.as_bytes().into(),
            ..Name::default()
        };
        if self.next_kept(&before_all).is_some() {
            self.to_apply.push(before_all);
        }
    }

    /// Whether [`RemoteInterest::apply_next`] has something to do.
    pub(super) fn has_to_apply(&self, router: &Router) -> bool {
        let owes_readers = router.links.owes_readers(&self.relayed);
        !self.to_apply.is_empty() || self.to_check.is_some() || owes_readers
    }

    /// Passes some of the relayed interest to shards that have just started reading it. Returns
    /// `true` once they have all of it.
    pub(super) fn inform_some(&mut self, router: &mut Router) -> bool {
        while router.links.owes_readers(&self.relayed) {
            remote_subscriptions::inform_readers(router, &mut self.relayed);
            if router.is_spent() {
                return false;
            }
        }
        true
    }

    /// Performs one step of pending work: passes one name to new readers, checks some patterns
    /// against new exports, or applies one kept name of a new account.
    pub(super) fn apply_next(&mut self, router: &mut Router) -> Result<(), Ignored> {
        if router.links.owes_readers(&self.relayed) {
            remote_subscriptions::inform_readers(router, &mut self.relayed);
            return Ok(());
        }
        if let Some(from) = self.to_check {
            return self.check_some(from, router);
        }
        router.charge(price::SUBSCRIPTION);
        let last = self.to_apply.pop();
        let Some((name, origins)) = last.and_then(|last| self.next_kept(&last)) else {
            return Ok(());
        };
        let name = name.clone();
        let weight = origins.weight();
        let origins = origins.weights.clone();
        let account = router.interest.accounts().named(&name.account);
        let mut applied = Ok(());
        if let (Some(account), Some(pattern)) = (account, Pattern::new(&name.pattern)) {
            let wish = RemoteSubscription {
                account,
                pattern,
                queue: &name.queue,
            };
            applied = self.apply(&wish, weight, router);
            for (origin, weight) in origins.iter().filter(|_| applied.is_ok()) {
                remote_subscriptions::relay(
                    router,
                    &mut self.relayed,
                    entry_of(&wish),
                    origin,
                    *weight,
                );
            }
        }
        self.to_apply.push(name);
        applied
    }

    /// The kept name that follows `last` in the same account.
    fn next_kept(&self, last: &Name) -> Option<(&Name, &Origins)> {
        let mut later = self.kept.range((Bound::Excluded(last), Bound::Unbounded));
        later
            .next()
            .filter(|(name, _)| name.account == last.account)
    }

    /// Removes interest, as far as the budget allows. Returns whether all of it is gone.
    pub(super) fn end_some(&mut self, router: &mut Router) -> bool {
        while !router.is_spent()
            && let Some((_, origins)) = self.kept.pop_first()
        {
            router.charge(price::OPERATION * origins.weights.len());
        }
        while !router.is_spent()
            && let Some((account, subject)) = self.led.pop_first()
        {
            router.set_leader(account, &subject, self.link, false);
        }
        let has_ended = remote_subscriptions::end_some_link_interest(router, &mut self.applied)
            && self.led.is_empty();
        remote_subscriptions::end_some_relayed(router, &mut self.relayed)
            && has_ended
            && self.kept.is_empty()
    }
}

/// Migration to another shard.
impl RemoteInterest {
    /// Number of entries that a move must recreate.
    pub(super) fn moved_count(&self) -> usize {
        self.applied.len() + self.led.len()
    }

    pub(super) fn leave(&mut self) -> LeftBehind {
        let none = LinkInterest::new(self.link, layer_of(self.kind));
        LeftBehind {
            applied: std::mem::replace(&mut self.applied, none),
            led: self.led.clone(),
        }
    }

    pub(super) fn arrive(&mut self, link: Slot, applied: LinkInterest, router: &mut Router) {
        self.link = link;
        self.applied = applied;
        for (account, subject) in &self.led {
            router.set_leader(*account, subject, link, true);
        }
    }
}

impl LeftBehind {
    pub(super) fn end(self, moved: Move, router: &mut Router) -> LinkMoveRemainder {
        for (account, subject) in &self.led {
            router.set_leader(*account, subject, moved.old_id.slot, false);
        }
        link_move::finish_link_move(router, moved, self.applied)
    }
}

fn entry_of<'a>(wish: &RemoteSubscription<'a>) -> Entry<'a> {
    Entry {
        account: wish.account,
        pattern: wish.pattern.as_bytes(),
        queue: wish.queue,
    }
}

impl Origins {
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
        let of_leafs = if sum > 0 { sum | FAR } else { 0 };
        self.weights.get(&b""[..]).copied().unwrap_or(of_leafs)
    }
}
