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
//! | `matching`, `fanout`, `fanout_builder` | resolving a subject to its recipients |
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
mod fanout_builder;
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
use remote::RemoteInterest;
use reply_routes::ReplyRoutes;
use std::sync::Arc;
use subscription_counts::SubscriptionCounts;
use trunkline_base::budget::Budget;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::key_map::KeyMap;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::subject::PatternSet;

pub use branches::{Branch, is_batchable};
pub use cache::CacheHint;
pub use changes::{InterestUpdate, LimitExceeded, NewSubscription};
pub use delivery_counts::DeliveryCounts;
pub use fanout::{Answer, Fanout, GroupFanout, Hop, Recipients, Target};
pub(crate) use groups::total_weight;
pub use linked_groups::LinkLocation;
pub use listing::{InterestStats, SubscriptionView};
pub use lookahead::Lookahead;
pub use matching::Resolved;
pub use remote::{FAR, LinkInterest, OwnedSubscription, RemoteSubscription};
pub use reply_routes::ReplyRoute;
pub use server_interest::{AnnouncedCursor, AnnouncedPattern};
pub use space::{Audience, Layer, LinkLayer, Scope};
pub(crate) use stream_leaders::is_direct_get;
pub use stream_leaders::{RemoteStream, marker_subject};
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
    local: Subscribers,
    remote: RemoteInterest,
    routed_replies: ReplyRoutes,
    subscription_counts: SubscriptionCounts,
    delivery_counts: DeliveryCounts,
    epochs: Epochs,
    cache: Cache,
    /// The most recent uncached answer.
    uncached: Answer,
    stats: InterestStats,
    /// The budget to which lookups are charged. It lives here so that a cache hit need not touch
    /// it.
    pub budget: Budget,
    /// The number of client subscriptions in each account.
    subscriptions_by_account: KeyMap<AccountId, usize>,
    /// The total length of the local subscriptions' SIDs.
    sid_bytes: usize,
    /// The subject prefix of responses for this shard. Empty until one is expected.
    response_prefix: Box<[u8]>,
    /// The accounts in which `response_prefix` has been announced to other shards.
    response_accounts: Vec<AccountId>,
    scratch: Scratch,
    hasher: KeyedHasher,
    pub watches: Watches,
    /// Whether the shard is on standby, and so lacks patterns of other shards (`router::standby`).
    pub(crate) is_on_standby: bool,
}

impl Interest {
    /// `seed` must be secret, so that clients cannot choose subjects that collide in hash tables.
    pub fn new(accounts: Arc<Accounts>, seed: u64) -> Interest {
        let hasher = KeyedHasher::with_seed(seed);
        Interest {
            patterns: Patterns::new(hasher.clone(), seed),
            hashed: None,
            hashed_depths: HashedDepths::new(),
            local: Subscribers::new(accounts, seed),
            remote: RemoteInterest::new(hasher.clone()),
            routed_replies: ReplyRoutes::default(),
            subscription_counts: SubscriptionCounts::default(),
            delivery_counts: DeliveryCounts::default(),
            epochs: Epochs::new(seed),
            cache: Cache::new(hasher.clone()),
            uncached: Answer::empty(),
            stats: InterestStats::default(),
            budget: Budget::default(),
            subscriptions_by_account: KeyMap::new(),
            sid_bytes: 0,
            response_prefix: Box::default(),
            response_accounts: Vec::new(),
            scratch: Scratch::default(),
            hasher,
            watches: Watches::default(),
            is_on_standby: false,
        }
    }

    /// Makes a new shard store most patterns of other shards only as hashes. It then cannot list
    /// the server's interest (`server_interest`), and must not get a link before
    /// [`Interest::finish_full_patterns`].
    pub fn use_hashed_patterns(&mut self) {
        self.hashed = Some(HashedPatterns::new(self.hasher.clone()));
    }

    /// Whether another shard has interest in the literal pattern with this hash, stored only as a
    /// hash.
    #[inline]
    fn has_hashed(&self, account: AccountId, hash: u64) -> bool {
        let layer = Layer::clients(account);
        matches!(&self.hashed, Some(hashed) if !hashed.shards_for_literal(layer, hash).is_empty())
    }

    /// Sets the memory limit of the answer cache.
    pub fn set_cache_limit(&mut self, bytes: usize) {
        self.cache.bytes_max = bytes;
    }

    /// Frees some unused memory. The shard calls this every [`RECLAIM_INTERVAL`] while
    /// [`Interest::has_reclaimable_memory`] is true.
    ///
    /// [`RECLAIM_INTERVAL`]: trunkline_base::limits::RECLAIM_INTERVAL
    pub fn reclaim_memory(&mut self) {
        self.cache.age();
        self.uncached = Answer::empty();
        self.scratch.shrink();
        self.delivery_counts
            .shrink(self.local.subscriptions.key_bound());
        self.local.shrink();
    }

    /// Whether there are cached answers or buffers that may later be freed.
    pub fn has_reclaimable_memory(&self) -> bool {
        let has_stale_counts =
            self.local.subscriptions.is_empty() && self.delivery_counts.len() > 0;
        let has_answers = self.cache.len() > 0 || self.uncached.heap_bytes() > 0;
        has_answers || self.scratch.is_large() || has_stale_counts
    }

    pub fn accounts(&self) -> &Arc<Accounts> {
        &self.local.accounts
    }

    /// Treats subjects that start with `prefix` as responses for this shard ([`Hop::Response`]).
    /// The prefix applies in every account, but is announced only in `account`. `services` maps
    /// each response to its request.
    pub fn expect_responses(&mut self, account: AccountId, prefix: &[u8]) {
        self.response_accounts.push(account);
        self.response_prefix = prefix.into();
    }

    /// Omits a connection from new answers for these subjects. If the connection has subscriptions,
    /// the caller must also call [`Interest::invalidate_all_answers`].
    pub fn set_denied_subjects(&mut self, slot: Slot, denied: Option<Arc<PatternSet>>) {
        match denied {
            Some(subjects) => self.local.denied.insert(slot, subjects),
            None => self.local.denied.remove(&slot),
        };
    }

    /// Restricts a connection to the stored messages that the grants in `permissions` cover. Pass
    /// `None` for a connection without grants.
    pub fn set_delivery_permissions(
        &mut self,
        slot: Slot,
        permissions: Option<Arc<crate::auth::Permissions>>,
    ) {
        self.local.delivery_permissions.set(slot, permissions);
    }

    /// Whether the literal inboxes of a client with grants get aliases (extra subscriptions under
    /// the subject that the client wrote).
    pub fn has_inbox_aliases(&self, slot: Slot) -> bool {
        self.local.delivery_permissions.may_share_consumers(slot)
    }

    /// Charges the work of [`Subscribers::is_shown_denied`].
    #[inline]
    pub fn charge_deny_checks(&mut self) {
        self.budget.charge(self.local.meter.take());
    }

    /// The shard's keyed hash, for session tables with client-chosen keys.
    #[inline]
    pub fn hash(&self, bytes: &[u8]) -> u64 {
        self.hasher.hash_bytes(bytes)
    }

    #[inline]
    pub fn subscription(&self, id: SubscriptionId) -> &Subscription {
        &self.local.subscriptions[id]
    }

    /// The account and the pattern of a subscription.
    pub fn pattern_of_subscription(&self, id: SubscriptionId) -> (AccountId, &[u8]) {
        let record = &self.patterns[self.local.subscriptions[id].pattern];
        (record.layer().account(), record.text())
    }

    /// Whether any other server has announced interest.
    pub fn has_remote_interest(&self) -> bool {
        self.remote.has_patterns()
    }

    /// Whether a client of another account subscribes to this account's streams.
    pub fn has_importers(&self, exporter: AccountId) -> bool {
        self.local.imported.has_importers(exporter)
    }

    /// The importing account and the import that created an import subscription. `None` for other
    /// subscriptions.
    pub fn import_of(&self, id: SubscriptionId) -> Option<(AccountId, &StreamImport)> {
        self.local.import_of(id)
    }

    /// Whether a delivery that shows this subject must be withheld from a subscription. Charges the
    /// search to the budget.
    #[inline]
    pub fn withholds(&mut self, id: SubscriptionId, shown_subject: &[u8], reply: &[u8]) -> bool {
        if self.local.is_outside_grants(id, shown_subject, reply) {
            return true;
        }
        if !self.local.has_denied_subjects() {
            return false;
        }

        let is_denied = self.local.is_shown_denied(id, shown_subject);
        self.charge_deny_checks();
        is_denied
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
    pub fn add_migrated_deliveries(&mut self, id: SubscriptionId, slot: Slot, deliveries: u64) {
        let subscription = self.local.subscriptions.get(id);
        if subscription.is_some_and(|subscription| subscription.slot == slot) {
            self.delivery_counts.add_migrated(id, deliveries);
        }
    }

    /// Whether a subscription has reached its delivery limit. `false` if it was removed.
    pub fn is_exhausted(&self, id: SubscriptionId) -> bool {
        self.delivery_counts.is_exhausted(id)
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
        let limit = self.delivery_counts.limit_of(id)?;
        Some(limit.saturating_sub(self.delivered(id)))
    }

    /// Makes a subscription end after `max` deliveries. It must have had fewer so far.
    pub fn limit_deliveries(&mut self, id: SubscriptionId, max: u64) {
        self.delivery_counts.set_limit(id, max);
    }

    /// Returns the lookup work since the last call: nodes visited plus recipients found. One unit
    /// takes some tens of nanoseconds.
    pub fn take_work(&mut self) -> u64 {
        std::mem::take(&mut self.scratch.walk.visited)
    }

    /// The number of subscriptions on this shard, excluding import subscriptions.
    pub fn subscription_count(&self) -> usize {
        self.local.subscriptions.len() - self.local.imported.len()
    }

    /// The number of patterns with subscriptions on any shard.
    #[inline]
    pub fn pattern_count(&self) -> usize {
        let hashed = self.hashed.as_ref().map_or(0, HashedPatterns::len);
        self.patterns.len() + hashed + self.remote.digest.len()
    }

    /// An estimate of the memory for the subscriptions of this server's clients, on all shards
    /// that this one has entries for. The interest of links has a limit of its own.
    #[inline]
    pub fn client_memory_bytes(&self) -> usize {
        const SUBSCRIPTION_BYTES: usize = 64;
        const HASH_BYTES: usize = 16;

        let hashes = self.hashed.as_ref().map_or(0, HashedPatterns::len);
        self.local.subscriptions.len() * SUBSCRIPTION_BYTES
            + self.sid_bytes
            + hashes * HASH_BYTES
            + self.patterns.client_memory_bytes()
            + self.local.groups.memory_bytes()
    }

    /// The number of cached answers.
    pub fn cached_count(&self) -> usize {
        self.cache.len()
    }
}
