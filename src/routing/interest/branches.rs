//! Branches: sets of subjects with a common prefix and identical recipients. *Hot path:
//! [`Branch::covers`].* A branch is computed once per batch of messages.
//!
//! The subjects of a stream, or of a consumer's acks, differ only in tokens that no pattern
//! mentions. A walk of the pattern trie finds where those tokens start. Patterns stored by hash
//! cannot be walked, so [`HashedDepths`] tracks how deep they reach.
//!
//! Gain: without branches, the benchmark `stream-many-subjects` takes 15 % more CPU time.
//!
//! Invariant: a branch may be narrower than necessary, but never too wide. It is valid only until
//! the subscriptions change, so it is never kept beyond one router call.

use super::Interest;
use super::patterns::{Key, PatternText};
use super::prefixed::PrefixPattern;
use super::space::{Layer, Scope};
use trunkline_base::budget::cost;
use trunkline_base::bytes::bytes_eq;
use trunkline_base::ids::AccountId;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::subject::{Subject, tokens};

const ACK_PREFIX: &[u8] = b"$JS.ACK.";
const CELL_COUNT: usize = 1 << 10;
/// Maximum number of service imports to compare. An account with more has no branches.
const IMPORTS_MAX: usize = 256;

/// A set of subjects that have the same recipients as a given subject.
#[derive(Clone, Copy, Debug)]
pub struct Branch<'a> {
    /// Includes the trailing dot.
    prefix: &'a [u8],
    /// The range for the number of dots after the prefix.
    dots_min: usize,
    dots_max: usize,
}

/// How many of a subject's tokens can affect matching.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Depth {
    /// No pattern has a literal token after this many tokens.
    pub(super) literal_tokens: usize,
    /// Once a subject has this many tokens, further tokens do not affect matching.
    pub(super) ignored_from: usize,
}

/// The greatest [`Depth`] of any hashed pattern so far, indexed by the hash of its account and
/// first token. Removed patterns and hash collisions only make branches narrower.
#[derive(Debug)]
pub(super) struct HashedDepths(Box<[PackedDepth]>);

/// A [`Depth`] whose counts saturate at `u16::MAX`.
#[derive(Clone, Copy, Debug, Default)]
struct PackedDepth {
    literal_tokens: u16,
    ignored_from: u16,
}

/// Whether messages with this subject may be routed together in a publish batch. Subjects that
/// start with `$` or `_` get special treatment from the server, so they are excluded, except for
/// acks and key-value or object store subjects. No branch mixes batchable and excluded subjects.
#[inline]
pub fn is_batchable(subject: &[u8]) -> bool {
    match subject.first() {
        None | Some(b'_') => false,
        Some(b'$') => {
            subject.starts_with(ACK_PREFIX)
                || subject.starts_with(b"$KV.")
                || subject.starts_with(b"$O.")
        }
        Some(_) => true,
    }
}

impl Branch<'_> {
    #[inline(always)]
    pub fn covers(&self, subject: &[u8]) -> bool {
        let Some((start, rest)) = subject.split_at_checked(self.prefix.len()) else {
            return false;
        };
        let dots = || rest.iter().filter(|byte| **byte == b'.').count();
        let allows_any_depth = self.dots_min == 0 && self.dots_max == usize::MAX;
        bytes_eq(start, self.prefix)
            && Subject::new(subject).is_some()
            && (allows_any_depth || (self.dots_min..=self.dots_max).contains(&dots()))
    }
}

impl Depth {
    fn merge(self, other: Depth) -> Depth {
        Depth {
            literal_tokens: self.literal_tokens.max(other.literal_tokens),
            ignored_from: self.ignored_from.max(other.ignored_from),
        }
    }
}

impl HashedDepths {
    pub(super) fn new() -> HashedDepths {
        HashedDepths(vec![PackedDepth::default(); CELL_COUNT].into())
    }

    /// Records the depth of a new pattern that may be stored by hash.
    #[inline]
    pub(super) fn record(&mut self, key: Key<'_>, hasher: &KeyedHasher) {
        let text = key.bytes();
        if !is_batchable(text) {
            return;
        }

        let token_count = text.iter().filter(|byte| **byte == b'.').count() + 1;
        let (literal_tokens, ignored_from) = match key.text {
            PatternText::Literal { .. } => (token_count, 0),
            // Such a pattern can only be in the trie.
            PatternText::Wildcard(pattern) if PrefixPattern::new(pattern).is_none() => return,
            PatternText::Wildcard(pattern) if pattern.is_open_ended() => (token_count - 1, 0),
            PatternText::Wildcard(_) => (token_count - 1, token_count + 1),
        };

        let to_u16 = |count: usize| u16::try_from(count).unwrap_or(u16::MAX);
        let cell = &mut self.0[cell_index(key.layer.account(), text, hasher)];
        cell.literal_tokens = cell.literal_tokens.max(to_u16(literal_tokens));
        cell.ignored_from = cell.ignored_from.max(to_u16(ignored_from));
    }

    fn depth_for(&self, account: AccountId, subject: &[u8], hasher: &KeyedHasher) -> Depth {
        let cell = self.0[cell_index(account, subject, hasher)];
        // A prefix includes at least the tokens that select the cell.
        let cell_tokens = 1 + usize::from(subject.starts_with(ACK_PREFIX));
        Depth {
            literal_tokens: usize::from(cell.literal_tokens).max(cell_tokens),
            ignored_from: usize::from(cell.ignored_from),
        }
    }
}

/// Returns the index into `HashedDepths` for a subject or pattern. Acks get their own cell, because
/// the JetStream API's patterns also start with `$JS`.
fn cell_index(account: AccountId, text: &[u8], hasher: &KeyedHasher) -> usize {
    let first = if text.starts_with(ACK_PREFIX) {
        ACK_PREFIX
    } else {
        tokens(text).next().unwrap_or(text)
    };
    let hash = hasher.hash_bytes(first) ^ Scope::published(account).salt();
    usize::from((hash >> 48) as u16) % CELL_COUNT
}

impl Interest {
    /// Computes the branch of a subject that satisfies [`is_batchable`]. Returns `None` if its last
    /// token may matter. Denied subjects are ignored, so the branch must not be used with a lookup
    /// result that filters recipients by permissions.
    pub fn branch<'s>(&mut self, scope: Scope, subject: &'s [u8]) -> Option<Branch<'s>> {
        let account = scope.account();
        let valid_subject = Subject::new(subject)?;

        // Find how deep the patterns of all layers look into this subject.
        let mut depth = self.hashed_depths.depth_for(account, subject, &self.hasher);
        let walk = &mut self.scratch.walk;
        let visited_before = walk.visited;
        let client_layers = [Layer::clients(account), Layer::importers(account)];
        let link_layers = self.remote.layers().map(|layer| layer.layer(account));
        for layer in client_layers.into_iter().chain(link_layers) {
            depth = depth.merge(self.patterns.wildcards.depth(layer, valid_subject, walk));
        }
        let visited = usize::try_from(walk.visited - visited_before).unwrap_or(usize::MAX);
        self.budget
            .charge(cost::LOOKUP + cost::LOOKUP_PER_MATCH * visited);

        // The prefix ends after the last token that a pattern may match literally.
        let mut dots = memchr::memchr_iter(b'.', subject);
        let prefix = &subject[..=dots.nth(depth.literal_tokens - 1)?];
        if self.routed_replies.has_any(account) || self.may_import(account, prefix) {
            return None;
        }

        // The number of tokens after it must be this subject's, unless no pattern counts that far.
        let suffix_dots = dots.count();
        let ignored_from_dots = depth.ignored_from.saturating_sub(depth.literal_tokens + 1);
        let (dots_min, dots_max) = if suffix_dots >= ignored_from_dots {
            (ignored_from_dots, usize::MAX)
        } else {
            (suffix_dots, suffix_dots)
        };
        Some(Branch {
            prefix,
            dots_min,
            dots_max,
        })
    }

    /// Whether a service import may match a subject that begins with `prefix`.
    fn may_import(&mut self, account: AccountId, prefix: &[u8]) -> bool {
        let Some(account) = self.local.accounts.get(account) else {
            return false;
        };

        let prefix_tokens = &prefix[..prefix.len() - 1];
        account.services.iter().zip(0..).any(|(import, index)| {
            self.budget.charge(cost::DELIVERY);
            let mut pairs = tokens(import.local_pattern()).zip(tokens(prefix_tokens));
            index >= IMPORTS_MAX
                || pairs.all(|(import_token, token)| {
                    import_token == token || matches!(import_token, b"*" | b">")
                })
        })
    }
}
