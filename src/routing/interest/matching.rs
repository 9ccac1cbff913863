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
use super::stream_leaders::{RemoteStream, is_for_replicas};
use super::subscribers::Subscribers;
use super::subscription_counts::{FEW, SubscriptionCounts};
use super::trie::Walk;
use super::{Interest, Memo, NONE, PatternId, SYSTEM_QUEUE, SubscriptionId};
use crate::account::Accounts;
use std::sync::Arc;
use trunkline_base::budget::{Budget, price};
use trunkline_base::ids::{ShardSet, Slot};
use trunkline_base::limits::{SCRATCH_KEPT, SHARDS_MAX};
use trunkline_base::subject::Subject;
use trunkline_configuration::config::mqtt::{PRIVATE_PREFIX, is_copy};

/// An answer, together with the state needed to deliver to its recipients.
#[derive(Debug)]
pub struct Known<'a> {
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
    left_out: Vec<SubscriptionId>,
    pub(super) links: Vec<Slot>,
    pub(super) walk: Walk,
    pub(super) head: Vec<u8>,
    /// A buffer for a subject such as `_INBOX.abc.*`, whose answer stands in for many subjects
    /// ([`super::one_off_subjects`]). `wildcard_hint` is the last cache position of that answer.
    pub(super) general: Vec<u8>,
    pub(super) general_memo: Memo,
    /// Counts replies that missed the cache, for sampling.
    pub(super) replies: u8,
}

/// Where a newly built answer is stored.
enum Made {
    Remembered(Memo),
    /// In [`Interest::once`].
    Once,
}

impl Interest {
    /// Looks up the recipients of `subject`. Returns `None` for a subject with an empty token,
    /// which has no recipients. `memo` is the position of the caller's previous answer, and is
    /// updated.
    #[inline(always)]
    pub fn answer(&mut self, scope: Scope, subject: &[u8], memo: &mut Memo) -> Option<Known<'_>> {
        match self.cache.look_up(scope, subject, *memo, &self.epochs) {
            CacheLookup::Current(found) => *memo = found,
            missed => match self.make(scope, subject, missed)? {
                Made::Remembered(made) => *memo = made,
                Made::Once => return Some(self.known_once()),
            },
        }
        Some(Known {
            answer: self.cache.answer(*memo),
            delivery_counts: &mut self.delivery_counts,
            subscribers: &self.own,
            budget: &mut self.budget,
        })
    }

    /// The connection in the answer at `memo`, if it is the only recipient. The answer may be
    /// stale, or belong to another subject by now.
    pub fn only_recipient(&self, memo: Memo) -> Option<Slot> {
        match self.cache.get(memo)?.recipients() {
            Recipients::One { slot, .. } => Some(*slot),
            Recipients::None | Recipients::Shards(_) | Recipients::Many(_) => None,
        }
    }

    /// The subscriptions omitted from a filtered answer ([`Answer::is_filtered`]), with the state
    /// needed to deliver to them.
    #[cold]
    pub fn left_out(
        &mut self,
        scope: Scope,
        subject: &[u8],
    ) -> (Vec<SubscriptionId>, &mut DeliveryCounts, &Subscribers) {
        let mut left_out = Vec::new();
        if let Some(subject) = Subject::new(subject) {
            let hash = self.hasher.hash_bytes(subject.as_bytes());
            if self.resolve(scope, subject, hash).is_filtered() {
                left_out = std::mem::take(&mut self.scratch.left_out);
            }
        }
        self.budget.charge(left_out.len() * price::DELIVERY);
        (left_out, &mut self.delivery_counts, &self.own)
    }

    fn known_once(&mut self) -> Known<'_> {
        Known {
            answer: &self.once,
            delivery_counts: &mut self.delivery_counts,
            subscribers: &self.own,
            budget: &mut self.budget,
        }
    }

    #[inline(never)]
    fn make(&mut self, scope: Scope, subject: &[u8], missed: CacheLookup) -> Option<Made> {
        self.usage.misses += 1;
        self.budget.charge(subject.len() / price::SUBJECT_BYTES);
        let subject = Subject::new(subject)?;
        let hash = self.hasher.hash_bytes(subject.as_bytes());
        let is_absent = matches!(missed, CacheLookup::Absent);
        if is_absent && self.answer_for_key(scope, subject.as_bytes(), hash) {
            return Some(Made::Once);
        }
        let is_once = is_absent && self.is_used_once(subject.as_bytes());
        if !is_once && let Some(made) = self.resolve_and_cache(scope, subject, hash, missed) {
            match made {
                Ok(memo) => return Some(Made::Remembered(memo)),
                Err(answer) => self.once = answer,
            }
        } else if !self.answer_once(scope, subject, hash) {
            self.once = self.resolve(scope, subject, hash);
        }
        Some(Made::Once)
    }

    /// Builds an answer and caches it. Returns the answer as the error if it does not fit, and
    /// `None` if the cache does not admit the subject.
    pub(super) fn resolve_and_cache(
        &mut self,
        scope: Scope,
        subject: Subject<'_>,
        hash: u64,
        missed: CacheLookup,
    ) -> Option<Result<Memo, Answer>> {
        if let CacheLookup::Outdated(memo) = missed {
            let answer = self.resolve(scope, subject, hash);
            return Some(self.cache.refresh(memo, answer, hash, &self.epochs));
        }
        if !self.cache.admits(scope, subject.as_bytes(), hash) {
            return None;
        }
        let answer = self.resolve(scope, subject, hash);
        Some(self.cache.remember(scope, answer, hash, &self.epochs))
    }

    /// Builds the answer for a subject from the patterns that match it. `hash` is the subject's
    /// hash.
    pub(super) fn resolve(&mut self, scope: Scope, subject: Subject<'_>, hash: u64) -> Answer {
        debug_assert!(!self.is_incomplete, "a shard that stands by routes nothing");
        let Interest {
            patterns,
            own,
            remote,
            routed_replies,
            subscription_counts,
            scratch,
            ..
        } = self;
        let bytes = subject.as_bytes();
        let account = scope.account();
        let visited = scratch.walk.visited;
        scratch.walk.names_last = false;
        scratch.walk.reaches_last = false;
        scratch.patterns.clear();
        scratch.plain.clear();
        scratch.links.clear();
        scratch.match_layer(patterns, Layer::own(account), subject, hash);
        if scope.audience().has_importers() && own.imported.has_importers(account) {
            scratch.match_layer(patterns, Layer::importers(account), subject, hash);
        }
        let mut shards = match &self.hashed {
            Some(hashed) => hashed.shards_for(Layer::own(account), bytes, hash),
            None => ShardSet::EMPTY,
        };
        if remote.has_patterns() {
            let is_asked = |layer: &LinkLayer| scope.audience().has(*layer);
            for layer in remote.layers().filter(is_asked) {
                let layer = layer.of(account);
                let digested = remote.digest.shards_for(layer, bytes);
                shards = shards.union(remote.counting(layer, digested));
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
        }
        if let Some(route) = routed_replies.of(scope, bytes) {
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
            let wanted = &patterns[*id];
            shards = shards.union(remote.counting(wanted.layer(), wanted.shards));
            has_groups |= own.groups.count(*id) > 0;
            if wanted.layer().is_links() {
                let first = scratch.links.len();
                remote.add_links(wanted.plain, &mut scratch.links);
                let links = &scratch.links[first..];
                if !links.is_empty() {
                    remote_stream =
                        (remote.leaders).find(account, wanted.text(), links, remote_stream);
                }
                continue;
            }
            let mut at = wanted.plain;
            while at != NONE {
                scratch.plain.push(at);
                at = own.subscriptions[at].position.next();
            }
        }
        let recipients = scratch.patterns.len() + scratch.plain.len() + scratch.links.len();
        if scratch.links.len() > 1 {
            scratch.links.sort_unstable();
            scratch.links.dedup();
        }
        let parts = visited + recipients;
        self.budget
            .charge(price::LOOK_UP + price::LOOK_UP_EACH * parts);
        scratch.walk.visited += recipients as u64;
        let mut kind = match (scratch.walk.names_last, scratch.walk.reaches_last) {
            (true, _) => AnswerKind::Particular,
            (false, true) => AnswerKind::General,
            (false, false) => AnswerKind::OpenEnded,
        };
        if !own.hidden.is_empty() {
            own.retain_permitted(&mut scratch.plain, &mut scratch.left_out, bytes);
            if !scratch.left_out.is_empty() {
                kind = AnswerKind::Filtered;
            }
        }
        let load = load_elsewhere(patterns, subscription_counts, &scratch.patterns);
        let hops = hops(&own.accounts, &self.responses, scope, bytes);
        let needs_fanout = has_groups || !scratch.links.is_empty();
        let is_here_only = shards.is_empty() && !needs_fanout;
        let (mut recipients, sid) = match scratch.plain.as_slice() {
            _ if hops.is_some() => {
                let mut fanout = own.fan_out(bytes, scratch, shards);
                fanout.set_load_elsewhere(load, bytes);
                fanout.hops = hops;
                (Recipients::Many(Box::new(fanout)), &b""[..])
            }
            [] if is_here_only => (Recipients::None, &b""[..]),
            [only] if is_here_only && !own.imported.contains(*only) => {
                let subscription = &own.subscriptions[*only];
                let one = Recipients::One {
                    slot: subscription.slot,
                    subscription: *only,
                };
                (one, subscription.sid.as_slice())
            }
            [] if !needs_fanout && load == 0 => (Recipients::Shards(shards), &b""[..]),
            _ => {
                let mut fanout = own.fan_out(bytes, scratch, shards);
                fanout.set_load_elsewhere(load, bytes);
                (Recipients::Many(Box::new(fanout)), &b""[..])
            }
        };
        if let Recipients::Many(fanout) = &mut recipients {
            let is_read = has_groups && fanout.has_links && is_for_replicas(bytes, SYSTEM_QUEUE);
            fanout.remote_stream = if is_read {
                RemoteStream::Reads
            } else {
                remote_stream
            };
            scratch.walk.visited += fanout.groups.iter().map(parts_of).sum::<u64>();
        }
        let mut answer = Answer::new(bytes, sid, recipients, &mut scratch.head);
        let importer = own.accounts.get(account);
        let imports = importer.map_or(0, |importer| importer.services.price());
        self.budget.charge(own.meter.take() + imports);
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
        self.patterns.capacity().max(self.plain.capacity()) > SCRATCH_KEPT
    }

    /// Frees buffers that grew for a large answer.
    pub(super) fn give_back(&mut self) {
        if self.is_large() {
            let visited = self.walk.visited;
            *self = Scratch::default();
            self.walk.visited = visited;
        }
    }
}

fn parts_of(group: &GroupFanout) -> u64 {
    let links = group.links.len() + group.far.len();
    let links_elsewhere = group.links_elsewhere.len() + group.far_elsewhere.len();
    (group.members.len() + group.elsewhere.len() + links + links_elsewhere + 1) as u64
}

/// The approximate number of plain subscriptions to these patterns on the busiest other shard, or 0
/// if it is small.
fn load_elsewhere(
    patterns: &Patterns,
    subscription_counts: &SubscriptionCounts,
    found: &[PatternId],
) -> usize {
    let few = FEW as usize;
    if subscription_counts.is_here_only() && found.len() <= few {
        return 0;
    }
    let mut loads = [0; SHARDS_MAX];
    for id in found {
        for shard in patterns[*id].shards.iter() {
            loads[shard.index()] += 1;
        }
        for (shard, count) in subscription_counts.elsewhere(*id) {
            loads[shard.index()] += *count as usize;
        }
    }
    let most = loads.into_iter().max().unwrap_or(0);
    if most > few { most } else { 0 }
}

/// The hops into other accounts for a subject. `responses` is the subject prefix of the responses
/// that this shard expects.
pub(super) fn hops(
    accounts: &Accounts,
    responses: &[u8],
    scope: Scope,
    subject: &[u8],
) -> Option<Arc<[Hop]>> {
    let mut hops = Vec::new();
    if !scope.audience().is_of_peer() {
        accounts.services_for(scope.account(), subject, &mut |import, subject| {
            hops.push(Hop::Request {
                import,
                subject: subject.into(),
            });
        });
    }
    if !responses.is_empty() && subject.starts_with(responses) {
        hops.push(Hop::Response);
    }
    (!hops.is_empty()).then(|| hops.into())
}
