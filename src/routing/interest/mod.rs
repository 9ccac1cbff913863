//! The subscriptions that one shard knows, and which of them get a message. *Hot path:
//! [`Interest::answer`]. The rest runs when a subscription begins or ends.*
//!
//! It knows each subscription of this shard's own connections. Of every other shard, it knows the
//! patterns that have subscriptions there, and the number of members of each queue group. To a
//! shard, another shard is what a routed server is to a NATS cluster.
//!
//! | file | what |
//! |---|---|
//! | `space` | accounts, kinds of recipients, audiences |
//! | `changes`, `reload` | subscriptions that begin and end, and new accounts |
//! | `patterns`, `trie`, `prefixed` | all patterns, and those that match a subject |
//! | `hashed_patterns` | the most numerous patterns of other shards, as hashes |
//! | `subscribers`, `groups` | subscriptions, and their queue groups |
//! | `import_subscriptions` | the subscriptions that stream imports make |
//! | `remote`, `digest` | the interest of other servers |
//! | `server_interest` | the interest that other servers are told of |
//! | `stream_leaders` | which patterns of other servers are those of streams |
//! | `linked_groups` | the members of queue groups behind the links of other shards |
//! | `reply_routes` | replies that go to a link which has not asked for them |
//! | `delivery_counts`, `subscription_counts` | counts of deliveries and of equal subscriptions |
//! | `matching`, `fanout` | from a subject to its recipients |
//! | `cache`, `epochs`, `admission_filter`, `lookahead` | answers that are used again |
//! | `one_off_subjects`, `stems` | one answer for many reply subjects |
//! | `queries` | questions about recipients, without a message |
//! | `branches` | subjects that have the same recipients |
//! | `delivery_permissions` | the stored messages that clients with grants may get |
//! | `listing` | descriptions for the monitor |
//! | `watches` | accounts whose changes are noted |
//!
//! Invariant: it knows no sockets, sessions or messages.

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
pub use linked_groups::LinkPlace;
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

/// The number of a subscription of this shard. Another one may get it later.
pub type SubscriptionId = u32;
type PatternId = u32;

const NONE: u32 = u32::MAX;

/// The queue group of the server's own subscriptions. Clients cannot join it.
pub const SYSTEM_QUEUE: &[u8] = b"_sys_";

/// The subscriptions of one shard, and what it knows of those on other shards.
#[derive(Debug)]
pub struct Interest {
    patterns: Patterns,
    /// Until the shard prepares for its first link.
    hashed: Option<HashedPatterns>,
    hashed_depths: HashedDepths,
    own: Subscribers,
    remote: Remote,
    routed_replies: RoutedReplies,
    subscription_counts: SubscriptionCounts,
    delivery_counts: DeliveryCounts,
    epochs: Epochs,
    cache: Cache,
    /// The last answer that was not remembered.
    once: Answer,
    usage: Usage,
    /// Pays for look-ups. It is here so that a remembered answer need not touch it.
    pub budget: Budget,
    /// How many subscriptions the clients of each account have.
    by_account: KeyMap<AccountId, usize>,
    /// What the subjects of responses for this shard begin with. Empty until one is expected.
    responses: Box<[u8]>,
    /// The accounts in which the other shards know that.
    responding: Vec<AccountId>,
    scratch: Scratch,
    hasher: Keyed,
    pub watches: Watches,
    /// The shard stands by, and lacks patterns of the other shards (`router::standby`).
    pub(crate) is_incomplete: bool,
}

impl Interest {
    /// `seed` is a secret. With it, clients cannot choose subjects that share a place in a table.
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

    /// Lets a new shard know most patterns of other shards by a hash only. It has no ledger then,
    /// and gets no link before [`Interest::end_naming`].
    pub fn do_without_names(&mut self) {
        self.hashed = Some(HashedPatterns::new(self.hasher.clone()));
    }

    /// Whether another shard wants the literal pattern with this hash, and it has no name here.
    #[inline]
    fn has_hashed(&self, account: AccountId, hash: u64) -> bool {
        let has_it = |all: &HashedPatterns| !all.of_literal(Layer::own(account), hash).is_empty();
        self.hashed.as_ref().is_some_and(has_it)
    }

    /// Sets the memory for cached answers.
    pub fn limit_cache(&mut self, bytes: usize) {
        self.cache.bytes_max = bytes;
    }

    /// Gives back some memory that is not needed any more. The shard calls it every
    /// [`GIVE_BACK_EVERY`] while [`Interest::has_to_give_back`].
    ///
    /// [`GIVE_BACK_EVERY`]: trunkline_base::limits::GIVE_BACK_EVERY
    pub fn give_back(&mut self) {
        self.cache.age();
        self.once = Answer::empty();
        self.scratch.give_back();
        self.delivery_counts
            .give_back(self.own.subscriptions.bound());
        self.own.give_back();
    }

    /// Whether it holds answers, or memory, that may not be needed later.
    pub fn has_to_give_back(&self) -> bool {
        let has_old_tallies = self.own.subscriptions.is_empty() && self.delivery_counts.len() > 0;
        let has_answers = self.cache.len() > 0 || self.once.heap_bytes() > 0;
        has_answers || self.scratch.is_large() || has_old_tallies
    }

    pub fn accounts(&self) -> &Arc<Accounts> {
        &self.own.accounts
    }

    /// From now on, messages whose subjects begin with `prefix` are responses for this shard
    /// ([`Hop::Response`]). This holds in every account, and is announced in `account`. `services`
    /// knows the request of each response.
    pub fn expect_responses(&mut self, account: AccountId, prefix: &[u8]) {
        self.responding.push(account);
        self.responses = prefix.into();
    }

    /// From now on, new answers leave a connection out for these subjects. If the connection has
    /// subscriptions, the caller also calls [`Interest::outdate_all`].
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

    /// Until the next [`Interest::hide`], what is hidden from a connection also counts for the
    /// subjects that deliveries of JetStream show.
    pub fn hide_shown(&mut self, slot: Slot) {
        if let Some(hidden) = self.own.hidden.get_mut(&slot) {
            hidden.applies_to_shown = true;
        }
    }

    /// From now on, a connection gets only the stored messages that the grants in these permissions
    /// cover. `None` for a connection without grants.
    pub fn set_delivery_permissions(
        &mut self,
        slot: Slot,
        permissions: Option<Arc<crate::auth::Permissions>>,
    ) {
        self.own.delivery_permissions.set(slot, permissions);
    }

    /// Whether the literal inboxes of a client with grants get aliases.
    pub fn gives_aliases(&self, slot: Slot) -> bool {
        self.own.delivery_permissions.may_share_consumers(slot)
    }

    /// Charges the work of [`Subscribers::is_shown_hidden`].
    #[inline]
    pub fn pay_for_hiding(&mut self) {
        self.budget.charge(self.own.meter.take());
    }

    /// The keyed hash of the shard, for tables of its sessions whose keys clients choose.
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

    /// Whether another server wants any messages.
    pub fn has_remote_interest(&self) -> bool {
        self.remote.has_patterns()
    }

    /// Whether a client of another account subscribes to this account's streams.
    pub fn has_importers(&self, exporter: AccountId) -> bool {
        self.own.imported.has_importers(exporter)
    }

    /// The importing account and the import that has made an import subscription. `None` for other
    /// subscriptions.
    pub fn import_of(&self, id: SubscriptionId) -> Option<(AccountId, &StreamImport)> {
        self.own.import_of(id)
    }

    /// Whether a delivery must not show this subject to a subscription. Pays for the search.
    #[inline]
    pub fn withholds(&mut self, id: SubscriptionId, shown: &[u8], reply: &[u8]) -> bool {
        self.own.is_beyond_grants(id, shown, reply)
            || self.own.hides_some() && {
                let is_hidden = self.own.is_shown_hidden(id, shown);
                self.pay_for_hiding();
                is_hidden
            }
    }

    /// Counts deliveries to a subscription that has no last one.
    #[inline]
    pub fn count_deliveries(&mut self, id: SubscriptionId, count: usize) {
        self.delivery_counts.count_many(id, count);
    }

    /// How many messages a subscription has got. Those that stream imports bring are not counted,
    /// as in nats-server, where each import subscription has its own count.
    pub fn delivered(&self, id: SubscriptionId) -> u64 {
        self.delivery_counts.delivered(id)
    }

    /// Counts messages that a subscription of a connection got on another shard. Does nothing if
    /// the subscription has ended.
    pub fn count_earlier(&mut self, id: SubscriptionId, slot: Slot, deliveries: u64) {
        let subscription = self.own.subscriptions.get(id);
        if subscription.is_some_and(|subscription| subscription.slot == slot) {
            self.delivery_counts.count_earlier(id, deliveries);
        }
    }

    /// Whether a subscription has had its last delivery. `false` for one that has ended.
    pub fn is_spent(&self, id: SubscriptionId) -> bool {
        self.delivery_counts.is_spent(id)
    }

    /// Whether a subscription is to the inbox of a user with grants.
    pub fn is_user_inbox(&self, id: SubscriptionId) -> bool {
        self.delivery_counts.is_user_inbox(id)
    }

    /// Whether a subscription ends by itself after some deliveries.
    pub fn is_limited(&self, id: SubscriptionId) -> bool {
        self.delivery_counts.is_limited(id)
    }

    /// How many more messages a subscription with a limit gets.
    pub fn deliveries_left(&self, id: SubscriptionId) -> Option<u64> {
        Some(
            self.delivery_counts
                .limit_of(id)?
                .saturating_sub(self.delivered(id)),
        )
    }

    /// Lets a subscription end with its `max`-th delivery. It has had fewer.
    pub fn limit_deliveries(&mut self, id: SubscriptionId, max: u64) {
        self.delivery_counts.limit(id, max);
    }

    /// The work of look-ups since the last call: nodes visited and recipients found. One takes some
    /// tens of nanoseconds.
    pub fn take_work(&mut self) -> u64 {
        std::mem::take(&mut self.scratch.walk.visited)
    }

    /// How many subscriptions this shard has, without import subscriptions.
    pub fn subscription_count(&self) -> usize {
        self.own.subscriptions.len() - self.own.imported.len()
    }

    /// How many patterns have subscriptions, here or on other shards.
    #[inline]
    pub fn pattern_count(&self) -> usize {
        let hashed = self.hashed.as_ref().map_or(0, HashedPatterns::len);
        self.patterns.len() + hashed + self.remote.digest.len()
    }

    /// How many answers are remembered.
    pub fn cached_count(&self) -> usize {
        self.cache.len()
    }
}
