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
use super::space::{Layer, LinkLayer, Scope};
use super::stream_leaders::{RemoteStream, is_direct_get};
use super::subscribers::Subscribers;
use super::subscription_counts::{SCAN_THRESHOLD, SubscriptionCounts};
use super::trie::Walk;
use super::{CacheHint, Interest, NONE, PatternId, SYSTEM_QUEUE, SubscriptionId};
use crate::account::Accounts;
use std::sync::Arc;
use trunkline_base::budget::{Budget, cost};
use trunkline_base::ids::{ShardSet, Slot};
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
        let is_one_off = is_absent && self.is_one_off(subject.as_bytes());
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
        let Interest {
            patterns,
            local,
            remote,
            routed_replies,
            subscription_counts,
            scratch,
            ..
        } = self;
        let bytes = subject.as_bytes();
        let account = scope.account();
        let visited = scratch.walk.visited;
        scratch.walk.depends_on_last_token = false;
        scratch.walk.consumed_last_token = false;
        scratch.patterns.clear();
        scratch.plain.clear();
        scratch.links.clear();
        scratch.match_layer(patterns, Layer::clients(account), subject, hash);
        if scope.audience().has_importers() && local.imported.has_importers(account) {
            scratch.match_layer(patterns, Layer::importers(account), subject, hash);
        }
        let mut shards = match &self.hashed {
            Some(hashed) => hashed.shards_for(Layer::clients(account), bytes, hash),
            None => ShardSet::EMPTY,
        };
        if remote.has_patterns() {
            let in_audience = |layer: &LinkLayer| scope.audience().includes(*layer);
            for layer in remote.layers().filter(in_audience) {
                let layer = layer.layer(account);
                let digest_shards = remote.digest.shards_for(layer, bytes);
                shards = shards.union(remote.retain_linked(layer, digest_shards));
                scratch.match_layer(patterns, layer, subject, hash);
                patterns.match_prefixed(layer, bytes, &mut scratch.patterns);
            }
        }
        // No wildcard pattern matches a private subject.
        if bytes.starts_with(PRIVATE_PREFIX.as_bytes()) {
            scratch.patterns.retain(|id| !patterns[*id].is_wildcard());
        } else if is_copy(bytes) {
            scratch
                .patterns
                .retain(|id| patterns[*id].text().starts_with(b"$"));
        } else if let Some(prefix) = relayed::frontend_prefix(bytes) {
            scratch
                .patterns
                .retain(|id| patterns[*id].text().starts_with(prefix));
        }
        if let Some(route) = routed_replies.get(scope, bytes) {
            // On a detour, the route's links are the only recipients.
            if route.is_detour {
                scratch.patterns.clear();
                shards = ShardSet::EMPTY;
            }
            scratch.links.extend(&route.links);
            shards = shards.union(route.shards);
        }
        let visited = usize::try_from(scratch.walk.visited - visited).unwrap_or(usize::MAX);
        let mut has_groups = false;
        let mut remote_stream = RemoteStream::None;
        for id in &scratch.patterns {
            let entry = &patterns[*id];
            shards = shards.union(remote.retain_linked(entry.layer(), entry.shards));
            has_groups |= local.groups.count(*id) > 0;
            if entry.layer().is_links() {
                let first = scratch.links.len();
                remote.add_links(entry.first_plain, &mut scratch.links);
                let links = &scratch.links[first..];
                if !links.is_empty() {
                    remote_stream =
                        (remote.leaders).merge_stream(account, entry.text(), links, remote_stream);
                }
                continue;
            }
            let mut cursor = entry.first_plain;
            while cursor != NONE {
                scratch.plain.push(cursor);
                cursor = local.subscriptions[cursor].position.next();
            }
        }
        let recipients = scratch.patterns.len() + scratch.plain.len() + scratch.links.len();
        if scratch.links.len() > 1 {
            scratch.links.sort_unstable();
            scratch.links.dedup();
        }
        let work_units = visited + recipients;
        self.budget
            .charge(cost::LOOKUP + cost::LOOKUP_PER_MATCH * work_units);
        scratch.walk.visited += recipients as u64;
        let mut kind = match (
            scratch.walk.depends_on_last_token,
            scratch.walk.consumed_last_token,
        ) {
            (true, _) => AnswerKind::Specific,
            (false, true) => AnswerKind::General,
            (false, false) => AnswerKind::OpenEnded,
        };
        if !local.denied.is_empty() {
            local.retain_permitted(&mut scratch.plain, &mut scratch.denied, bytes);
            if !scratch.denied.is_empty() {
                kind = AnswerKind::Filtered;
            }
        }
        let peer_load = max_peer_load(patterns, subscription_counts, &scratch.patterns);
        let hops = hops(&local.accounts, &self.response_prefix, scope, bytes);
        let has_groups_or_links = has_groups || !scratch.links.is_empty();
        let is_local_only = shards.is_empty() && !has_groups_or_links;
        let (mut recipients, sid) = match scratch.plain.as_slice() {
            _ if hops.is_some() => {
                let mut fanout = local.build_fanout(bytes, scratch, shards);
                fanout.set_peer_load(peer_load, bytes);
                fanout.hops = hops;
                (Recipients::Many(Box::new(fanout)), &b""[..])
            }
            [] if is_local_only => (Recipients::None, &b""[..]),
            [sole_id] if is_local_only && !local.imported.contains(*sole_id) => {
                let subscription = &local.subscriptions[*sole_id];
                let single = Recipients::One {
                    slot: subscription.slot,
                    subscription: *sole_id,
                };
                (single, subscription.sid.as_slice())
            }
            [] if !has_groups_or_links && peer_load == 0 => (Recipients::Shards(shards), &b""[..]),
            _ => {
                let mut fanout = local.build_fanout(bytes, scratch, shards);
                fanout.set_peer_load(peer_load, bytes);
                (Recipients::Many(Box::new(fanout)), &b""[..])
            }
        };
        if let Recipients::Many(fanout) = &mut recipients {
            let is_remote_direct_get =
                has_groups && fanout.has_links && is_direct_get(bytes, SYSTEM_QUEUE);
            fanout.remote_stream = if is_remote_direct_get {
                RemoteStream::DirectGet
            } else {
                remote_stream
            };
            scratch.walk.visited += fanout.groups.iter().map(group_work).sum::<u64>();
        }
        let mut answer = Answer::new(bytes, sid, recipients, &mut scratch.head);
        let importer = local.accounts.get(account);
        let imports = importer.map_or(0, |importer| importer.services.cost());
        self.budget.charge(local.meter.take() + imports);
        answer.kind = kind;
        answer
    }
}

impl Scratch {
    #[inline]
    fn match_layer(&mut self, patterns: &Patterns, layer: Layer, subject: Subject<'_>, hash: u64) {
        let Scratch {
            patterns: found,
            walk,
            ..
        } = self;
        found.extend(patterns.find_literal(layer, subject.as_bytes(), hash));
        patterns.match_wildcards(layer, subject, walk, found);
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
            hops.push(Hop::Request {
                import,
                subject: subject.into(),
            });
        });
    }
    if !response_prefix.is_empty() && subject.starts_with(response_prefix) {
        hops.push(Hop::Response);
    }
    (!hops.is_empty()).then(|| hops.into())
}
