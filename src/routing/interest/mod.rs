//! One shard's subscription index, which finds the recipients of a message. *Hot path:
//! [`Interest::answer`]. The rest runs when a subscription is added or removed.*
//!
//! The index holds every subscription of this shard's own connections. For each other shard, it
//! holds the subscribed patterns and the member count of each queue group. Shards relate to each
//! other like the routed servers of a NATS cluster.
//!
//! The result of a lookup is called an *answer*: the recipients of one subject. A *link* is a
//! connection to another server. A JetStream delivery is routed by the consumer's delivery subject,
//! but *shows* the stored message's subject to the client.
//!
//! | file | contents |
//! |---|---|
//! | `space` | accounts, kinds of recipients, audiences |
//! | `changes`, `reload` | adding and removing subscriptions, and applying new accounts |
//! | `patterns`, `trie`, `prefixed` | storing patterns, and matching them against a subject |
//! | `hashed_patterns` | the most numerous patterns of other shards, as hashes |
//! | `subscribers`, `groups` | subscriptions and their queue groups |
//! | `import_subscriptions` | the subscriptions that stream imports create |
//! | `remote`, `digest` | the interest of other servers |
//! | `server_interest` | the interest that is announced to other servers |
//! | `stream_leaders` | which patterns of other servers belong to streams |
//! | `linked_groups` | queue group members behind the links of other shards |
//! | `reply_routes` | replies sent to a link that has not announced interest |
//! | `delivery_counts`, `subscription_counts` | counts of deliveries and equal subscriptions |
//! | `matching`, `fanout` | resolving a subject to its recipients |
//! | `cache`, `epochs`, `admission_filter`, `lookahead` | caching answers |
//! | `one_off_subjects`, `stems` | one answer for many reply subjects |
//! | `queries` | recipient queries without a message |
//! | `branches` | subjects that have the same recipients |
//! | `delivery_permissions` | the stored messages that clients with grants may receive |
//! | `listing` | listings for monitoring |
//! | `watches` | tracking interest changes in watched accounts |
//!
//! Invariant: this module knows nothing of sockets, sessions or messages.

mod admission_filter;
mod branches;
mod cache;
mod changes;
mod delivery_counts;
mod delivery_permissions;
mod digest;
mod epochs;
mod fanout;
mod groups;
mod hashed_patterns;
mod import_subscriptions;
mod linked_groups;
mod listing;
mod lookahead;
mod matching;
mod one_off_subjects;
mod patterns;
mod prefixed;
mod queries;
mod reload;
mod remote;
mod reply_routes;
mod server_interest;
mod space;
mod stems;
mod stream_leaders;
mod subscribers;
mod subscription_counts;
mod trie;
mod watches;

#[cfg(test)]
mod tests;

use crate::account::{Accounts, StreamImport};
use branches::HashedDepths;
use cache::Cache;
use epochs::Epochs;
use hashed_patterns::HashedPatterns;
use matching::Scratch;
use patterns::Patterns;
use remote::Remote;
use reply_routes::RoutedReplies;
use std::sync::Arc;
use subscription_counts::SubscriptionCounts;
use trunkline_base::budget::Budget;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::key_map::KeyMap;
use trunkline_base::keyed::Keyed;
use trunkline_base::subject::PatternSet;

pub use branches::{Branch, is_for_publish_batch};
pub use cache::Memo;
pub use changes::{InterestUpdate, LimitExceeded, NewSubscription};
pub use delivery_counts::DeliveryCounts;
pub use fanout::{Answer, Fanout, GroupFanout, Hop, Recipients, Target};
pub(crate) use groups::sum as sum_of_weights;
pub use linked_groups::LinkLocation;
pub use listing::{Listed, Usage};
pub use lookahead::Lookahead;
pub use matching::Known;
pub use remote::{FAR, LinkInterest, OwnedSubscription, RemoteSubscription};
pub use reply_routes::ReplyRoute;
pub use server_interest::{Cursor, Entry};
pub use space::{Audience, Layer, LinkLayer, Scope};
pub(crate) use stream_leaders::is_for_replicas;
pub use stream_leaders::{RemoteStream, led_subject};
pub use subscribers::{Subscribers, Subscription};
pub use watches::Watches;

/// Identifies a subscription on this shard. IDs are reused.
pub type SubscriptionId = u32;
type PatternId = u32;

const NONE: u32 = u32::MAX;

/// The queue group of the server's own subscriptions. Clients cannot join it.
pub const SYSTEM_QUEUE: &[u8] = b"_sys_";

/// One shard's subscriptions, and its view of those on other shards.
#[derive(Debug)]
pub struct Interest {
    patterns: Patterns,
    /// `Some` until the shard prepares for its first link.
    hashed: Option<HashedPatterns>,
    hashed_depths: HashedDepths,
    own: Subscribers,
    remote: Remote,
    routed_replies: RoutedReplies,
    subscription_counts: SubscriptionCounts,
    delivery_counts: DeliveryCounts,
    epochs: Epochs,
    cache: Cache,
    /// The most recent uncached answer.
    once: Answer,
    usage: Usage,
    /// The budget to which lookups are charged. It lives here so that a cache hit need not touch
    /// it.
    pub budget: Budget,
    /// The number of client subscriptions in each account.
    by_account: KeyMap<AccountId, usize>,
    /// The subject prefix of responses for this shard. Empty until one is expected.
    responses: Box<[u8]>,
    /// The accounts in which `response_prefix` has been announced to other shards.
    responding: Vec<AccountId>,
    scratch: Scratch,
    hasher: Keyed,
    pub watches: Watches,
    /// Whether the shard is on standby, and so lacks patterns of other shards (`router::standby`).
    pub(crate) is_incomplete: bool,
}

impl Interest {
    /// `seed` must be secret, so that clients cannot choose subjects that collide in hash tables.
    pub fn new(accounts: Arc<Accounts>, seed: u64) -> Interest {
        let hasher = Keyed::with_seed(seed);
        Interest {
            patterns: Patterns::new(hasher.clone(), seed),
            hashed: None,
            hashed_depths: HashedDepths::new(),
            own: Subscribers::new(accounts, seed),
            remote: Remote::new(hasher.clone()),
            routed_replies: RoutedReplies::default(),
            subscription_counts: SubscriptionCounts::default(),
            delivery_counts: DeliveryCounts::default(),
            epochs: Epochs::new(seed),
            cache: Cache::new(hasher.clone()),
            once: Answer::empty(),
            usage: Usage::default(),
            budget: Budget::default(),
            by_account: KeyMap::new(),
            responses: Box::default(),
            responding: Vec::new(),
            scratch: Scratch::default(),
            hasher,
            watches: Watches::default(),
            is_incomplete: false,
        }
    }

    /// Makes a new shard store most patterns of other shards only as hashes. It then cannot list
    /// the server's interest (`server_interest`), and must not get a link before
    /// [`Interest::end_naming`].
    pub fn use_hashed_patterns(&mut self) {
        self.hashed = Some(HashedPatterns::new(self.hasher.clone()));
    }

    /// Whether another shard has interest in the literal pattern with this hash, stored only as a
    /// hash.
    #[inline]
    fn has_hashed(&self, account: AccountId, hash: u64) -> bool {
        let has_it = |all: &HashedPatterns| !all.of_literal(Layer::own(account), hash).is_empty();
        self.hashed.as_ref().is_some_and(has_it)
    }

    /// Sets the memory limit of the answer cache.
    pub fn limit_cache(&mut self, bytes: usize) {
        self.cache.bytes_max = bytes;
    }

    /// Frees some unused memory. The shard calls this every [`RECLAIM_INTERVAL`] while
    /// [`Interest::has_reclaimable_memory`] is true.
    ///
    /// [`RECLAIM_INTERVAL`]: trunkline_base::limits::RECLAIM_INTERVAL
    pub fn give_back(&mut self) {
        self.cache.age();
        self.once = Answer::empty();
        self.scratch.give_back();
        self.delivery_counts
            .give_back(self.own.subscriptions.bound());
        self.own.give_back();
    }

    /// Whether there are cached answers or buffers that may later be freed.
    pub fn has_reclaimable_memory(&self) -> bool {
        let has_old_tallies = self.own.subscriptions.is_empty() && self.delivery_counts.len() > 0;
        let has_answers = self.cache.len() > 0 || self.once.heap_bytes() > 0;
        has_answers || self.scratch.is_large() || has_old_tallies
    }

    pub fn accounts(&self) -> &Arc<Accounts> {
        &self.own.accounts
    }

    /// Treats subjects that start with `prefix` as responses for this shard ([`Hop::Response`]).
    /// The prefix applies in every account, but is announced only in `account`. `services` maps
    /// each response to its request.
    pub fn expect_responses(&mut self, account: AccountId, prefix: &[u8]) {
        self.responding.push(account);
        self.responses = prefix.into();
    }

    /// Omits a connection from new answers for these subjects. If the connection has subscriptions,
    /// the caller must also call [`Interest::invalidate_all_answers`].
    pub fn hide(&mut self, slot: Slot, hidden: Option<Arc<PatternSet>>) {
        match hidden {
            Some(subjects) => self.own.hidden.insert(
                slot,
                subscribers::Hidden {
                    subjects,
                    applies_to_shown: false,
                },
            ),
            None => self.own.hidden.remove(&slot),
        };
    }

    /// Also applies a connection's denied subjects to the subjects shown in JetStream deliveries,
    /// until the next [`Interest::hide`].
    pub fn hide_shown(&mut self, slot: Slot) {
        if let Some(hidden) = self.own.hidden.get_mut(&slot) {
            hidden.applies_to_shown = true;
        }
    }

    /// Restricts a connection to the stored messages that the grants in `permissions` cover. Pass
    /// `None` for a connection without grants.
    pub fn set_delivery_permissions(
        &mut self,
        slot: Slot,
        permissions: Option<Arc<crate::auth::Permissions>>,
    ) {
        self.own.delivery_permissions.set(slot, permissions);
    }

    /// Whether the literal inboxes of a client with grants get aliases (extra subscriptions under
    /// the subject that the client wrote).
    pub fn gives_aliases(&self, slot: Slot) -> bool {
        self.own.delivery_permissions.may_share_consumers(slot)
    }

    /// Charges the work of [`Subscribers::is_shown_hidden`].
    #[inline]
    pub fn charge_deny_checks(&mut self) {
        self.budget.charge(self.own.meter.take());
    }

    /// The shard's keyed hash, for session tables with client-chosen keys.
    #[inline]
    pub fn hash(&self, bytes: &[u8]) -> u64 {
        self.hasher.hash_bytes(bytes)
    }

    #[inline]
    pub fn subscription(&self, id: SubscriptionId) -> &Subscription {
        &self.own.subscriptions[id]
    }

    /// The account and the pattern of a subscription.
    pub fn pattern_of_subscription(&self, id: SubscriptionId) -> (AccountId, &[u8]) {
        let wanted = &self.patterns[self.own.subscriptions[id].pattern];
        (wanted.layer().account(), wanted.text())
    }

    /// Whether any other server has announced interest.
    pub fn has_remote_interest(&self) -> bool {
        self.remote.has_patterns()
    }

    /// Whether a client of another account subscribes to this account's streams.
    pub fn has_importers(&self, exporter: AccountId) -> bool {
        self.own.imported.has_importers(exporter)
    }

    /// The importing account and the import that created an import subscription. `None` for other
    /// subscriptions.
    pub fn import_of(&self, id: SubscriptionId) -> Option<(AccountId, &StreamImport)> {
        self.own.import_of(id)
    }

    /// Whether a delivery that shows this subject must be withheld from a subscription. Charges the
    /// search to the budget.
    #[inline]
    pub fn withholds(&mut self, id: SubscriptionId, shown: &[u8], reply: &[u8]) -> bool {
        self.own.is_outside_grants(id, shown, reply)
            || self.own.has_denied_subjects() && {
                let is_hidden = self.own.is_shown_hidden(id, shown);
                self.charge_deny_checks();
                is_hidden
            }
    }

    /// Counts deliveries to a subscription without a delivery limit.
    #[inline]
    pub fn count_deliveries(&mut self, id: SubscriptionId, count: usize) {
        self.delivery_counts.count_many(id, count);
    }

    /// The number of messages delivered to a subscription, excluding those through stream imports.
    /// That matches nats-server, where each import subscription has its own count.
    pub fn delivered(&self, id: SubscriptionId) -> u64 {
        self.delivery_counts.delivered(id)
    }

    /// Adds deliveries that a connection's subscription received on another shard. Does nothing if
    /// the subscription was removed.
    pub fn count_earlier(&mut self, id: SubscriptionId, slot: Slot, deliveries: u64) {
        let subscription = self.own.subscriptions.get(id);
        if subscription.is_some_and(|subscription| subscription.slot == slot) {
            self.delivery_counts.count_earlier(id, deliveries);
        }
    }

    /// Whether a subscription has reached its delivery limit. `false` if it was removed.
    pub fn is_spent(&self, id: SubscriptionId) -> bool {
        self.delivery_counts.is_spent(id)
    }

    /// Whether a subscription is to the inbox of a user with grants.
    pub fn is_user_inbox(&self, id: SubscriptionId) -> bool {
        self.delivery_counts.is_user_inbox(id)
    }

    /// Whether a subscription has a delivery limit.
    pub fn is_limited(&self, id: SubscriptionId) -> bool {
        self.delivery_counts.is_limited(id)
    }

    /// The remaining deliveries of a subscription with a limit.
    pub fn deliveries_left(&self, id: SubscriptionId) -> Option<u64> {
        Some(
            self.delivery_counts
                .limit_of(id)?
                .saturating_sub(self.delivered(id)),
        )
    }

    /// Makes a subscription end after `max` deliveries. It must have had fewer so far.
    pub fn limit_deliveries(&mut self, id: SubscriptionId, max: u64) {
        self.delivery_counts.limit(id, max);
    }

    /// Returns the lookup work since the last call: nodes visited plus recipients found. One unit
    /// takes some tens of nanoseconds.
    pub fn take_work(&mut self) -> u64 {
        std::mem::take(&mut self.scratch.walk.visited)
    }

    /// The number of subscriptions on this shard, excluding import subscriptions.
    pub fn subscription_count(&self) -> usize {
        self.own.subscriptions.len() - self.own.imported.len()
    }

    /// The number of patterns with subscriptions on any shard.
    #[inline]
    pub fn pattern_count(&self) -> usize {
        let hashed = self.hashed.as_ref().map_or(0, HashedPatterns::len);
        self.patterns.len() + hashed + self.remote.digest.len()
    }

    /// The number of cached answers.
    pub fn cached_count(&self) -> usize {
        self.cache.len()
    }
}
