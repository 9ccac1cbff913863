//! Answers (lookup results) for subjects that are used once. *Hot path of replies.*
//!
//! A client has one subscription for all replies to it, such as `_INBOX.abc.*`, and each reply has
//! a subject of its own. Caching the answer for each reply would evict useful answers, and building
//! each one is expensive. So the answer for the subject `_INBOX.abc.*` is cached, and used for all
//! subjects that differ in the last token only.
//!
//! As a token of a subject, `*` equals no literal token of a pattern. So the answer for
//! `_INBOX.abc.*` has exactly the patterns that match regardless of the last token. It is complete
//! for a subject if no pattern names that subject's last token:
//! - No literal pattern is equal to the subject. This is looked up each time.
//! - No wildcard pattern has a literal token in that position ([`AnswerKind::General`]).
//!
//! The subjects of a stream's acks differ in many tokens. The answer for
//! `$JS.ACK.<stream>.*` serves them all, unless a wildcard pattern examines these tokens
//! ([`AnswerKind::OpenEnded`]).
//!
//! The keys of a large bucket are served in that way too, for puts and for direct gets. Keys do
//! recur, but a cache entry per key would no longer be in the CPU cache when it is needed.
//!
//! Gain: a flood of replies takes 25 % more CPU time without the shared answer, and 33 % more
//! without sampling the replies that are offered to the cache. `kv-get --window 64` takes 12 % more
//! without the bucket's answer.

use super::cache::CacheLookup;
use super::fanout::{AnswerKind, Recipients};
use super::matching::hops;
use super::space::{Layer, LinkLayer, Scope};
use super::{CacheHint, Interest};
use trunkline_base::budget::cost;
use trunkline_base::subject::{INBOX_PREFIX, Subject};

const ACK_PREFIX: &[u8] = b"$JS.ACK.";
/// Subject prefixes that are followed by the name of a bucket or of its stream, and then by a key.
const KEY_SUBJECT_PREFIXES: [&[u8]; 2] = [b"$KV.", b"$JS.API.DIRECT.GET."];

/// Only one in this many replies is offered to the cache. A busy inbox is still cached soon.
const REPLY_SAMPLE_INTERVAL: u8 = 31;

impl Interest {
    /// Records a cache miss. Returns whether the subject is so unlikely to recur that it is not
    /// offered to the cache. The admission filter would cost each such subject a CPU cache miss.
    #[inline]
    pub(super) fn sample_one_off(&mut self, subject: &[u8]) -> bool {
        if subject.starts_with(INBOX_PREFIX) && self.cache.is_selective() {
            self.scratch.reply_misses = (self.scratch.reply_misses + 1) % REPLY_SAMPLE_INTERVAL;
            return self.scratch.reply_misses != 0;
        }
        subject.starts_with(ACK_PREFIX)
    }

    /// Tries to derive [`Interest::uncached`] for a subject from a shared answer. Returns whether
    /// it succeeded. `hash` is the subject's hash.
    pub(super) fn try_shared_answer(
        &mut self,
        scope: Scope,
        subject: Subject<'_>,
        hash: u64,
    ) -> bool {
        let bytes = subject.as_bytes();
        let Some(recipients) = self.general_recipients(scope, bytes, hash) else {
            return false;
        };
        self.set_uncached(bytes, recipients);
        true
    }

    /// Like [`Interest::try_shared_answer`], for a put or get of a key. Applies only if the cache
    /// is large and the bucket's shared answer is as cheap to use as an entry.
    #[inline]
    pub(super) fn try_bucket_answer(&mut self, scope: Scope, subject: &[u8], hash: u64) -> bool {
        // Some patterns of other servers are not in the trie, so the walk cannot tell how deep they
        // reach.
        if !subject.starts_with(b"$") || !self.cache.is_selective() || self.remote.has_patterns() {
            return false;
        }

        let Some(recipients) = self.bucket_recipients(scope, subject, hash) else {
            return false;
        };
        self.set_uncached(subject, recipients);
        true
    }

    fn bucket_recipients(&mut self, scope: Scope, subject: &[u8], hash: u64) -> Option<Recipients> {
        let mut prefixes = KEY_SUBJECT_PREFIXES.iter();
        let suffix = prefixes.find_map(|prefix| subject.strip_prefix(*prefix))?;
        let dot = subject.len() - suffix.len() + suffix.iter().position(|byte| *byte == b'.')?;
        if self.has_specific_rule(scope, subject, hash) {
            return None;
        }

        let hint = self.general_answer(scope, &subject[..=dot], true)?;
        let general = self.cache.answer(hint);
        match (general.kind, general.recipients()) {
            (AnswerKind::OpenEnded, &Recipients::Shards(shards)) => {
                Some(Recipients::Shards(shards))
            }
            (AnswerKind::OpenEnded, &Recipients::One { slot, subscription }) => {
                Some(Recipients::One { slot, subscription })
            }
            _ => None,
        }
    }

    /// Whether a literal pattern, a permission or a service import may apply to this subject in
    /// particular.
    #[inline]
    fn has_specific_rule(&self, scope: Scope, subject: &[u8], hash: u64) -> bool {
        !self.local.denied.is_empty()
            || self.has_literal(scope, subject, hash)
            || hops(&self.local.accounts, &self.response_prefix, scope, subject).is_some()
    }

    #[inline]
    fn set_uncached(&mut self, subject: &[u8], recipients: Recipients) {
        let sid = match &recipients {
            Recipients::One { subscription, .. } => {
                self.local.subscriptions[*subscription].sid.as_slice()
            }
            _ => b"",
        };
        self.budget.charge(cost::LOOKUP / 4);
        self.uncached.reuse_for(subject, sid, recipients);
    }

    #[inline]
    fn general_recipients(
        &mut self,
        scope: Scope,
        subject: &[u8],
        hash: u64,
    ) -> Option<Recipients> {
        if self.has_specific_rule(scope, subject, hash) {
            return None;
        }

        // Some patterns of other servers are not in the trie, so the walk cannot tell how deep they
        // reach.
        let is_ack = subject.starts_with(ACK_PREFIX) && !self.remote.has_patterns();
        let dot = if is_ack {
            let suffix = &subject[ACK_PREFIX.len()..];
            ACK_PREFIX.len() + suffix.iter().position(|byte| *byte == b'.')?
        } else {
            memchr::memrchr(b'.', subject)?
        };

        let hint = self.general_answer(scope, &subject[..=dot], true)?;
        let general = self.cache.answer(hint);
        match general.kind {
            AnswerKind::OpenEnded => {}
            AnswerKind::General if !is_ack => {}
            _ => return None,
        }

        Some(match general.recipients() {
            Recipients::None => Recipients::None,
            Recipients::Shards(shards) => Recipients::Shards(*shards),
            &Recipients::One { slot, subscription } => Recipients::One { slot, subscription },
            Recipients::Many(fanout) => Recipients::Many(Box::new(fanout.clone_if_headless()?)),
        })
    }

    /// Whether a literal pattern or a reply route names a subject.
    pub(super) fn has_literal(&self, scope: Scope, subject: &[u8], hash: u64) -> bool {
        let account = scope.account();
        let is_in_layer = |layer| self.patterns.find_literal(layer, subject, hash).is_some();
        let is_in_links = |link_layer: LinkLayer| {
            let layer = link_layer.layer(account);
            is_in_layer(layer) || self.remote.digest.has_literal(layer, subject)
        };

        is_in_layer(Layer::clients(account))
            || self.has_hashed(account, hash)
            || self.local.imported.has_importers(account) && is_in_layer(Layer::importers(account))
            || self.remote.has_patterns() && self.remote.layers().any(is_in_links)
            || self.routed_replies.get(scope, subject).is_some()
    }

    /// The cache position of the answer for `stem` followed by `*`, or `None` if it is not cached.
    /// An absent answer is built and offered to the cache only if `may_insert` is set.
    #[inline]
    pub(super) fn general_answer(
        &mut self,
        scope: Scope,
        stem: &[u8],
        may_insert: bool,
    ) -> Option<CacheHint> {
        let mut general = std::mem::take(&mut self.scratch.wildcard_subject);
        general.clear();
        general.extend_from_slice(stem);
        general.push(b'*');

        let last_hint = self.scratch.wildcard_hint;
        let hint = match self.cache.lookup(scope, &general, last_hint, &self.epochs) {
            CacheLookup::Current(hint) => Some(hint),
            CacheLookup::Absent if !may_insert => None,
            miss => self.cache_general(scope, &general, miss),
        };
        self.scratch.wildcard_subject = general;
        self.scratch.wildcard_hint = hint.unwrap_or(last_hint);
        hint
    }

    #[inline(never)]
    fn cache_general(
        &mut self,
        scope: Scope,
        general: &[u8],
        miss: CacheLookup,
    ) -> Option<CacheHint> {
        self.budget.charge(general.len() / cost::SUBJECT_BYTES);
        let hash = self.hasher.hash_bytes(general);
        self.resolve_and_cache(scope, Subject::new(general)?, hash, miss)?
            .ok()
    }
}
