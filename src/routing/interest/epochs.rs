//! Epoch counters that invalidate cached answers (subject lookup results) when a wildcard pattern
//! changes. *Hot path.*
//!
//! Every cached answer carries a [`Stamp`] from when it was computed. Adding or removing a pattern
//! advances one counter: that of its first two literal tokens, that of its first token, or, if it
//! starts with a wildcard, that of its account. An answer is current while the counters of its
//! subject's first tokens and of its account are unchanged.
//!
//! Tokens and accounts are hashed onto shared counters. A collision can cause a needless lookup,
//! but never a wrong answer. There is therefore no per-account cost.
//!
//! Counters advance in steps of 2^[`SCOPE_BITS`], which leaves the low bits of a stamp for the
//! answer's scope (its account and the kinds of recipient that it includes). An answer for the same
//! subject in another scope has a different stamp, so checking the scope is free.
//!
//! nats-server drops its whole cache on every change, so a server with constant subscription churn
//! effectively has no cache.
//!
//! Gain: with only one counter per account, messages on 1,000 subjects take 2.5 times the CPU time
//! if an inbox is added and removed every 1,000 messages.

use super::space::{SCOPE_BITS, Scope};
use trunkline_base::ids::AccountId;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::subject::Pattern;

const ACCOUNT_COUNTERS: usize = 1 << 10;
const FIRST_TOKEN_COUNTERS: usize = 1 << 10;
const TOKEN_PAIR_COUNTERS: usize = 1 << 12;
/// The increment of a counter, which leaves 42 bits for counting. A stale answer would appear
/// current after exactly 2^42 changes: a million changes per second for 50 days.
const STEP: u64 = 1 << SCOPE_BITS;

/// The epoch counters of accounts, first tokens, and pairs of first tokens.
#[derive(Debug)]
pub(super) struct Epochs {
    accounts: Counters<ACCOUNT_COUNTERS>,
    first_tokens: Counters<FIRST_TOKEN_COUNTERS>,
    token_pairs: Counters<TOKEN_PAIR_COUNTERS>,
    hasher: KeyedHasher,
}

/// `N` counters, where `N` is a power of two. Indices are masked, which is cheaper than a bounds
/// check.
#[derive(Debug)]
struct Counters<const N: usize>(Box<[u64; N]>);

impl<const N: usize> Counters<N> {
    fn new(start: u64) -> Counters<N> {
        let counters = vec![start; N].into_boxed_slice().try_into();
        Counters(counters.expect("the vector has exactly N elements"))
    }

    #[inline]
    fn get(&self, index: usize) -> u64 {
        self.0[index % N]
    }

    fn advance(&mut self, index: usize) {
        let counter = &mut self.0[index % N];
        *counter = counter.wrapping_add(STEP);
    }
}

/// The indices of the counters for a subject's first tokens.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EpochIndices {
    first_token: u16,
    token_pair: u16,
}

/// The sum of an answer's counters, plus its scope. Counters only grow, so an equal sum means that
/// none has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stamp(u64);

impl Stamp {
    /// A stamp that is older than that of any answer in `scope`.
    pub(super) fn stale(scope: Scope) -> Stamp {
        Stamp(scope.bits())
    }

    pub(super) fn scope(self) -> Scope {
        Scope::from_bits(self.0)
    }
}

impl Epochs {
    pub(super) fn new(seed: u64) -> Epochs {
        Epochs {
            // Zeroed pages take no memory until they are written.
            accounts: Counters::new(0),
            token_pairs: Counters::new(0),
            // Start above zero, so that no answer's stamp equals `Stamp::stale`.
            first_tokens: Counters::new(STEP),
            hasher: KeyedHasher::with_seed(seed),
        }
    }

    /// Invalidates the account's answers that `pattern` could affect.
    pub(super) fn advance(&mut self, account: AccountId, pattern: Pattern<'_>) {
        let prefix = literal_prefix(pattern);
        if prefix.is_empty() {
            return self.invalidate_account(account);
        }

        let [first, token_pair] = first_tokens(prefix);
        let counter = usize::from(self.counter_index(account, token_pair));
        if first.len() == prefix.len() {
            self.first_tokens.advance(counter);
        } else {
            self.token_pairs.advance(counter);
        }
    }

    /// Invalidates all answers of an account.
    pub(super) fn invalidate_account(&mut self, account: AccountId) {
        self.accounts.advance(account.index());
    }

    /// Invalidates all answers. Each depends on one of the `first_tokens` counters.
    pub(super) fn invalidate_all(&mut self) {
        for counter in self.first_tokens.0.iter_mut() {
            *counter = counter.wrapping_add(STEP);
        }
    }

    pub(super) fn indices_for(&self, account: AccountId, subject: &[u8]) -> EpochIndices {
        let [first, token_pair] = first_tokens(subject);
        EpochIndices {
            first_token: self.counter_index(account, first),
            token_pair: self.counter_index(account, token_pair),
        }
    }

    #[inline]
    pub(super) fn stamp(&self, scope: Scope, indices: EpochIndices) -> Stamp {
        let account = self.accounts.get(scope.account().index());
        let first = self.first_tokens.get(usize::from(indices.first_token));
        let second = self.token_pairs.get(usize::from(indices.token_pair));
        let sum = account.wrapping_add(first).wrapping_add(second);
        Stamp(sum + scope.bits())
    }

    fn counter_index(&self, account: AccountId, prefix: &[u8]) -> u16 {
        let hash = self.hasher.hash_bytes(prefix) ^ Scope::published(account).salt();
        // Use the high bits, because the cache's table uses the low bits of the same hash.
        (hash >> 48) as u16
    }
}

/// The tokens before the first wildcard, without the last dot.
fn literal_prefix(pattern: Pattern<'_>) -> &[u8] {
    let mut len = 0;
    for token in pattern.tokens() {
        if token == b"*" || token == b">" {
            break;
        }
        len += token.len() + 1;
    }
    &pattern.as_bytes()[..len.saturating_sub(1)]
}

/// The first token, and the first two with the dot between them. Most tokens are too short for
/// `memchr` to pay off.
fn first_tokens(bytes: &[u8]) -> [&[u8]; 2] {
    let mut dots = (0..bytes.len()).filter(|at| bytes[*at] == b'.');
    [dots.next(), dots.next()].map(|dot| &bytes[..dot.unwrap_or(bytes.len())])
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: AccountId = AccountId(3);

    fn touches(pattern: &str, subject: &str) -> bool {
        touches_from(HERE, pattern, subject)
    }

    fn touches_from(account: AccountId, pattern: &str, subject: &str) -> bool {
        let mut epochs = Epochs::new(1);
        let scopes = [Scope::published(HERE), Scope::served(HERE)];
        let indices = epochs.indices_for(HERE, subject.as_bytes());
        let before = scopes.map(|scope| epochs.stamp(scope, indices));
        assert_ne!(before[0], before[1]);
        assert_eq!(before.map(Stamp::scope), scopes);
        epochs.advance(account, Pattern::new(pattern.as_bytes()).expect("valid"));
        let after = scopes.map(|scope| epochs.stamp(scope, indices));
        assert_eq!(after[0] == before[0], after[1] == before[1]);
        assert!(
            scopes
                .iter()
                .all(|scope| !after.contains(&Stamp::stale(*scope)))
        );
        after[0] != before[0]
    }

    #[test]
    fn a_pattern_touches_every_subject_it_matches() {
        for (pattern, subject) in [
            (">", "a"),
            ("*", "a"),
            ("*.b", "a.b"),
            ("a.*", "a.b"),
            ("a.>", "a.b.c"),
            ("a.b.*", "a.b.c"),
            ("a.b.c.*.e.>", "a.b.c.d.e.f"),
        ] {
            assert!(touches(pattern, subject), "{pattern} {subject}");
        }
    }

    #[test]
    fn a_pattern_elsewhere_leaves_answers_alone() {
        assert!(!touches("_INBOX.x.*", "orders.new"));
        assert!(!touches("orders.eu.*", "orders.us.1"));
        assert!(!touches("orders.eu.>", "orders"));
    }

    #[test]
    fn a_pattern_of_another_account_leaves_answers_alone() {
        for pattern in [">", "*", "a.>", "a.b.>"] {
            assert!(!touches_from(AccountId(2), pattern, "a.b.c"), "{pattern}");
        }
    }
}
