//! Resolves a subject to its recipients. *Hot path: [`Interest::answer`] on a cache hit.*
//!
//! The result is called an *answer*. It depends on the message's *scope*: its account and its
//! *audience* (the kinds of recipient that it may reach). Invariant: an answer is built from
//! patterns, and contains exactly those subscriptions and import subscriptions of its account that
//! are in the audience.

use super::cache::CacheLookup;
use super::delivery_counts::DeliveryCounts;
use super::fanout::{Answer, AnswerKind, GroupFanout, Hop, Recipients};
use super::patterns::Patterns;
use super::space::{Layer, Scope};
use super::stream_leaders::{RemoteStream, is_direct_get};
use super::subscribers::Subscribers;
use super::subscription_counts::{SCAN_THRESHOLD, SubscriptionCounts};
use super::trie::Walk;
use super::{CacheHint, Interest, NONE, PatternId, SYSTEM_QUEUE, SubscriptionId};
use crate::account::Accounts;
use std::sync::Arc;
use trunkline_base::budget::{Budget, cost};
use trunkline_base::ids::{AccountId, ShardSet, Slot};
use trunkline_base::limits::{SCRATCH_CAPACITY, SHARDS_MAX};
use trunkline_base::subject::{Subject, relayed};
use trunkline_configuration::config::mqtt::{PRIVATE_PREFIX, is_copy};

/// An answer, together with the state needed to deliver to its recipients.
#[derive(Debug)]
pub struct Resolved<'a> {
    pub answer: &'a Answer,
    pub delivery_counts: &'a mut DeliveryCounts,
    pub subscribers: &'a Subscribers,
    /// The budget to which deliveries are charged.
    pub budget: &'a mut Budget,
}

/// Buffers that are reused for each answer, to avoid allocation.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    pub(super) patterns: Vec<PatternId>,
    pub(super) plain: Vec<SubscriptionId>,
    /// The plain subscriptions to which the subject is denied.
    denied: Vec<SubscriptionId>,
    pub(super) links: Vec<Slot>,
    pub(super) walk: Walk,
    pub(super) head: Vec<u8>,
    /// A buffer for a subject such as `_INBOX.abc.*`, whose answer stands in for many subjects
    /// ([`super::one_off_subjects`]). `wildcard_hint` is the last cache position of that answer.
    pub(super) wildcard_subject: Vec<u8>,
    pub(super) wildcard_hint: CacheHint,
    /// Counts replies that missed the cache, for sampling.
    pub(super) reply_misses: u8,
}

/// The recipients of a subject, apart from the subscriptions and links that [`Scratch`] lists.
struct OtherRecipients {
    shards: ShardSet,
    has_groups: bool,
    remote_stream: RemoteStream,
}

/// Where a newly built answer is stored.
enum AnswerLocation {
    Cached(CacheHint),
    /// In [`Interest::uncached`].
    Uncached,
}

impl Interest {
    /// Looks up the recipients of `subject`. Returns `None` for a subject with an empty token,
    /// which has no recipients. `hint` is the position of the caller's previous answer, and is
    /// updated.
    #[inline(always)]
    pub fn answer(
        &mut self,
        scope: Scope,
        subject: &[u8],
        hint: &mut CacheHint,
    ) -> Option<Resolved<'_>> {
        match self.cache.lookup(scope, subject, *hint, &self.epochs) {
            CacheLookup::Current(found) => *hint = found,
            miss => match self.handle_miss(scope, subject, miss)? {
                AnswerLocation::Cached(location) => *hint = location,
                AnswerLocation::Uncached => return Some(self.resolved_uncached()),
            },
        }
        Some(Resolved {
            answer: self.cache.answer(*hint),
            delivery_counts: &mut self.delivery_counts,
            subscribers: &self.local,
            budget: &mut self.budget,
        })
    }

    /// The connection in the answer at `hint`, if it is the only recipient. The answer may be
    /// stale, or belong to another subject by now.
    pub fn sole_recipient(&self, hint: CacheHint) -> Option<Slot> {
        match self.cache.get(hint)?.recipients() {
            Recipients::One { slot, .. } => Some(*slot),
            Recipients::None | Recipients::Shards(_) | Recipients::Many(_) => None,
        }
    }

    /// The subscriptions omitted from a filtered answer ([`Answer::is_filtered`]), with the state
    /// needed to deliver to them.
    #[cold]
    pub fn denied_subscriptions(
        &mut self,
        scope: Scope,
        subject: &[u8],
    ) -> (Vec<SubscriptionId>, &mut DeliveryCounts, &Subscribers) {
        let mut denied = Vec::new();
        if let Some(subject) = Subject::new(subject) {
            let hash = self.hasher.hash_bytes(subject.as_bytes());
            if self.resolve(scope, subject, hash).is_filtered() {
                denied = std::mem::take(&mut self.scratch.denied);
            }
        }
        self.budget.charge(denied.len() * cost::DELIVERY);
        (denied, &mut self.delivery_counts, &self.local)
    }

    fn resolved_uncached(&mut self) -> Resolved<'_> {
        Resolved {
            answer: &self.uncached,
            delivery_counts: &mut self.delivery_counts,
            subscribers: &self.local,
            budget: &mut self.budget,
        }
    }

    #[inline(never)]
    fn handle_miss(
        &mut self,
        scope: Scope,
        subject: &[u8],
        miss: CacheLookup,
    ) -> Option<AnswerLocation> {
        self.stats.misses += 1;
        self.budget.charge(subject.len() / cost::SUBJECT_BYTES);
        let subject = Subject::new(subject)?;
        let hash = self.hasher.hash_bytes(subject.as_bytes());

        let is_absent = matches!(miss, CacheLookup::Absent);
        if is_absent && self.try_bucket_answer(scope, subject.as_bytes(), hash) {
            return Some(AnswerLocation::Uncached);
        }

        // Cache a subject that may recur. For any other, prefer an answer that it shares with
        // similar subjects to building one.
        let is_one_off = is_absent && self.sample_one_off(subject.as_bytes());
        if !is_one_off && let Some(cached) = self.resolve_and_cache(scope, subject, hash, miss) {
            match cached {
                Ok(hint) => return Some(AnswerLocation::Cached(hint)),
                Err(answer) => self.uncached = answer,
            }
        } else if !self.try_shared_answer(scope, subject, hash) {
            self.uncached = self.resolve(scope, subject, hash);
        }
        Some(AnswerLocation::Uncached)
    }

    /// Builds an answer and caches it. Returns the answer as the error if it does not fit, and
    /// `None` if the cache does not admit the subject.
    pub(super) fn resolve_and_cache(
        &mut self,
        scope: Scope,
        subject: Subject<'_>,
        hash: u64,
        miss: CacheLookup,
    ) -> Option<Result<CacheHint, Answer>> {
        if let CacheLookup::Stale(hint) = miss {
            let answer = self.resolve(scope, subject, hash);
            return Some(self.cache.refresh(hint, answer, hash, &self.epochs));
        }

        if !self.cache.admits(scope, subject.as_bytes(), hash) {
            return None;
        }
        let answer = self.resolve(scope, subject, hash);
        Some(self.cache.insert(scope, answer, hash, &self.epochs))
    }

    /// Builds the answer for a subject from the patterns that match it. `hash` is the subject's
    /// hash.
    pub(super) fn resolve(&mut self, scope: Scope, subject: Subject<'_>, hash: u64) -> Answer {
        debug_assert!(!self.is_on_standby, "a shard that stands by routes nothing");
        let bytes = subject.as_bytes();
        let visited_before = self.scratch.walk.visited;
        let shards = self.match_patterns(scope, subject, hash);
        let others = self.collect_recipients(scope.account(), shards);

        // Charge for the nodes visited and for the recipients found.
        let scratch = &mut self.scratch;
        let visited = usize::try_from(scratch.walk.visited - visited_before).unwrap_or(usize::MAX);
        let found = scratch.patterns.len() + scratch.plain.len() + scratch.links.len();
        self.budget
            .charge(cost::LOOKUP + cost::LOOKUP_PER_MATCH * (visited + found));
        scratch.walk.visited += found as u64;

        // A link gets one copy, however many of its patterns match.
        if scratch.links.len() > 1 {
            scratch.links.sort_unstable();
            scratch.links.dedup();
        }

        let mut kind = if scratch.walk.depends_on_last_token {
            AnswerKind::Specific
        } else if scratch.walk.consumed_last_token {
            AnswerKind::General
        } else {
            AnswerKind::OpenEnded
        };
        if self.local.has_denied_subjects() {
            self.local
                .retain_permitted(&mut scratch.plain, &mut scratch.denied, bytes);
            if !scratch.denied.is_empty() {
                kind = AnswerKind::Filtered;
            }
        }

        let mut answer = self.build_answer(scope, bytes, &others);
        answer.kind = kind;

        let account = self.local.accounts.get(scope.account());
        let imports_cost = account.map_or(0, |account| account.services.cost());
        self.budget.charge(self.local.meter.take() + imports_cost);
        answer
    }

    /// Resets `scratch`, and lists there the patterns that match a subject and the links of its
    /// reply route. Returns the other shards that a hash or the reply route selects.
    #[inline]
    fn match_patterns(&mut self, scope: Scope, subject: Subject<'_>, hash: u64) -> ShardSet {
        let patterns = &self.patterns;
        let scratch = &mut self.scratch;
        let bytes = subject.as_bytes();
        let account = scope.account();
        scratch.reset();

        // The clients of this server.
        scratch.match_layer(patterns, Layer::clients(account), subject, hash);
        if scope.audience().has_importers() && self.local.imported.has_importers(account) {
            scratch.match_layer(patterns, Layer::importers(account), subject, hash);
        }
        let mut shards = match &self.hashed {
            Some(hashed) => hashed.shards_for(Layer::clients(account), bytes, hash),
            None => ShardSet::EMPTY,
        };

        // Other servers.
        let remote = &self.remote;
        if remote.has_patterns() {
            let audience = scope.audience();
            for layer in remote.layers().filter(|layer| audience.includes(*layer)) {
                let layer = layer.layer(account);
                let digest_shards = remote.digest.shards_for(layer, bytes);
                shards = shards.union(remote.retain_linked(layer, digest_shards));
                scratch.match_layer(patterns, layer, subject, hash);
                patterns.match_prefixed(layer, bytes, &mut scratch.patterns);
            }
        }
        drop_unentitled_patterns(&mut scratch.patterns, patterns, bytes);

        if let Some(route) = self.routed_replies.get(scope, bytes) {
            // On a detour, the route's links are the only recipients.
            if route.is_detour {
                scratch.patterns.clear();
                shards = ShardSet::EMPTY;
            }
            scratch.links.extend(&route.links);
            shards = shards.union(route.shards);
        }
        shards
    }

    /// Adds the plain subscriptions and links of the matched patterns to `scratch`. The result
    /// includes `shards`.
    #[inline]
    fn collect_recipients(&mut self, account: AccountId, mut shards: ShardSet) -> OtherRecipients {
        let remote = &self.remote;
        let scratch = &mut self.scratch;
        let mut has_groups = false;
        let mut remote_stream = RemoteStream::None;

        for id in &scratch.patterns {
            let entry = &self.patterns[*id];
            shards = shards.union(remote.retain_linked(entry.layer(), entry.shards));
            has_groups |= self.local.groups.count(*id) > 0;

            if entry.layer().is_links() {
                let first = scratch.links.len();
                scratch.links.extend(remote.links(entry.first_plain));
                let links = &scratch.links[first..];
                if !links.is_empty() {
                    let leaders = &remote.leaders;
                    remote_stream =
                        leaders.merge_stream(account, entry.text(), links, remote_stream);
                }
            } else {
                let mut cursor = entry.first_plain;
                while cursor != NONE {
                    scratch.plain.push(cursor);
                    cursor = self.local.subscriptions[cursor].position.next();
                }
            }
        }
        OtherRecipients {
            shards,
            has_groups,
            remote_stream,
        }
    }

    /// Builds the answer for the collected recipients, in the smallest form that can hold them.
    #[inline]
    fn build_answer(&mut self, scope: Scope, subject: &[u8], others: &OtherRecipients) -> Answer {
        let local = &self.local;
        let scratch = &mut self.scratch;
        let shards = others.shards;
        let peer_load = max_peer_load(&self.patterns, &self.subscription_counts, &scratch.patterns);
        let hops = hops(&local.accounts, &self.response_prefix, scope, subject);
        let is_plain = hops.is_none() && !others.has_groups && scratch.links.is_empty();

        let mut sid: &[u8] = b"";
        let recipients = match scratch.plain[..] {
            [] if is_plain && shards.is_empty() => Recipients::None,
            [] if is_plain && peer_load == 0 => Recipients::Shards(shards),
            [id] if is_plain && shards.is_empty() && !local.imported.contains(id) => {
                let subscription = &local.subscriptions[id];
                sid = subscription.sid.as_slice();
                Recipients::One {
                    slot: subscription.slot,
                    subscription: id,
                }
            }
            _ => {
                let mut fanout = local.build_fanout(subject, scratch, shards);
                fanout.set_peer_load(peer_load, subject);
                fanout.hops = hops;
                fanout.remote_stream = others.remote_stream;
                if others.has_groups && fanout.has_links && is_direct_get(subject, SYSTEM_QUEUE) {
                    fanout.remote_stream = RemoteStream::DirectGet;
                }
                scratch.walk.visited += fanout.groups.iter().map(group_work).sum::<u64>();
                Recipients::Many(Box::new(fanout))
            }
        };
        Answer::new(subject, sid, recipients, &mut scratch.head)
    }
}

impl Scratch {
    #[inline]
    fn reset(&mut self) {
        self.walk.depends_on_last_token = false;
        self.walk.consumed_last_token = false;
        self.patterns.clear();
        self.plain.clear();
        self.links.clear();
    }

    #[inline]
    fn match_layer(&mut self, patterns: &Patterns, layer: Layer, subject: Subject<'_>, hash: u64) {
        let literal = patterns.find_literal(layer, subject.as_bytes(), hash);
        self.patterns.extend(literal);
        let trie = &patterns.wildcards;
        trie.matches(layer, subject, &mut self.walk, &mut self.patterns);
    }

    pub(super) fn is_large(&self) -> bool {
        self.patterns.capacity().max(self.plain.capacity()) > SCRATCH_CAPACITY
    }

    /// Frees buffers that grew for a large answer.
    pub(super) fn shrink(&mut self) {
        if self.is_large() {
            let visited = self.walk.visited;
            *self = Scratch::default();
            self.walk.visited = visited;
        }
    }
}

/// Removes from `found` the patterns that match one of the server's internal subjects only through
/// a wildcard that is too wide. No wildcard pattern at all matches a private subject.
#[inline]
fn drop_unentitled_patterns(found: &mut Vec<PatternId>, patterns: &Patterns, subject: &[u8]) {
    if subject.starts_with(PRIVATE_PREFIX.as_bytes()) {
        found.retain(|id| !patterns[*id].is_wildcard());
    } else if is_copy(subject) {
        found.retain(|id| patterns[*id].text().starts_with(b"$"));
    } else if let Some(prefix) = relayed::frontend_prefix(subject) {
        found.retain(|id| patterns[*id].text().starts_with(prefix));
    }
}

/// The lookup work of a group, for [`Interest::take_work`].
fn group_work(group: &GroupFanout) -> u64 {
    let links = group.links.len() + group.far_links.len();
    let peer_links = group.peer_links.len() + group.peer_far_links.len();
    (group.members.len() + group.peer_weights.len() + links + peer_links + 1) as u64
}

/// The approximate number of plain subscriptions to these patterns on the busiest other shard, or 0
/// if it is small.
fn max_peer_load(
    patterns: &Patterns,
    subscription_counts: &SubscriptionCounts,
    found: &[PatternId],
) -> usize {
    let threshold = SCAN_THRESHOLD as usize;
    if subscription_counts.has_no_peer_counts() && found.len() <= threshold {
        return 0;
    }

    let mut loads = [0; SHARDS_MAX];
    for id in found {
        for shard in patterns[*id].shards.iter() {
            loads[shard.index()] += 1;
        }
        for (shard, count) in subscription_counts.peer_counts(*id) {
            loads[shard.index()] += *count as usize;
        }
    }

    let max_load = loads.into_iter().max().unwrap_or(0);
    if max_load > threshold { max_load } else { 0 }
}

/// The hops into other accounts for a subject. `response_prefix` is the subject prefix of the
/// responses that this shard expects.
pub(super) fn hops(
    accounts: &Accounts,
    response_prefix: &[u8],
    scope: Scope,
    subject: &[u8],
) -> Option<Arc<[Hop]>> {
    let mut hops = Vec::new();
    if !scope.audience().is_from_peer() {
        accounts.services_for(scope.account(), subject, &mut |import, subject| {
            let subject = subject.into();
            hops.push(Hop::Request { import, subject });
        });
    }
    if !response_prefix.is_empty() && subject.starts_with(response_prefix) {
        hops.push(Hop::Response);
    }
    (!hops.is_empty()).then(|| hops.into())
}
