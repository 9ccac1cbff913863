//! Passwords and tokens, in plain text or hashed with bcrypt.

use std::hint::black_box;
use std::sync::{Arc, Weak};
use subtle::ConstantTimeEq;
use trunkline_base::peer_address::OriginKey;
use trunkline_configuration::model::Secret;

/// A configured password or token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Password {
    Plain(Secret),
    Bcrypt(Secret),
}

/// The result of a comparison.
#[derive(Debug)]
pub(super) enum Comparison {
    Match,
    Mismatch,
    /// The comparison is slow, and must run on a worker thread.
    Deferred(PasswordCheck),
}

/// A comparison of a password with a bcrypt hash. It takes about 60 ms, which is too long for a
/// shard.
///
/// A wrong password always costs as much as the most expensive configured hash. The timing of a
/// rejection therefore reveals neither which names exist nor how their passwords are stored.
#[derive(Clone, Debug)]
pub struct PasswordCheck {
    /// `None` if there is no such user, or if a plain password was wrong. Such a check always
    /// fails.
    hash: Option<Secret>,
    candidate: Secret,
    /// The highest cost of the configured hashes. A failing check takes as long as a hash of this
    /// cost.
    cost_max: u32,
    origin: Option<OriginKey>,
    waiter: Weak<CheckWaiter>,
}

/// Held by the session that waits for a [`PasswordCheck`]. Once it is dropped, the check can be
/// skipped.
#[derive(Debug)]
pub struct CheckWaiter;

impl Password {
    pub(super) fn new(configured: &Secret) -> Password {
        if configured.looks_like_bcrypt() {
            Password::Bcrypt(with_canonical_salt(configured))
        } else {
            Password::Plain(configured.clone())
        }
    }

    pub(super) fn compare(&self, candidate: &Secret) -> Comparison {
        match self {
            Password::Plain(secret) => {
                let secret = secret.expose_bytes();
                let candidate = candidate.expose_bytes();
                if secret.ct_eq(candidate).into() {
                    Comparison::Match
                } else {
                    Comparison::Mismatch
                }
            }
            Password::Bcrypt(hash) => {
                Comparison::Deferred(PasswordCheck::new(Some(hash), candidate))
            }
        }
    }

    /// The bcrypt cost. `None` for plain passwords and malformed hashes.
    pub(super) fn cost(&self) -> Option<u32> {
        match self {
            Password::Plain(_) => None,
            Password::Bcrypt(hash) => cost(hash),
        }
    }
}

/// Parses the cost of a bcrypt hash: two digits that give the logarithm of the number of rounds.
fn cost(hash: &Secret) -> Option<u32> {
    let digits = hash.expose().get("$2a$".len().."$2a$10".len())?;
    let cost = digits.parse().ok()?;
    (COST_MIN..=COST_MAX).contains(&cost).then_some(cost)
}

/// The range of costs that bcrypt allows.
const COST_MIN: u32 = 4;
const COST_MAX: u32 = 31;

impl PasswordCheck {
    fn new(hash: Option<&Secret>, candidate: &Secret) -> PasswordCheck {
        PasswordCheck {
            hash: hash.cloned(),
            candidate: candidate.clone(),
            cost_max: 0,
            origin: None,
            waiter: Weak::new(),
        }
    }

    /// A check that always fails, and takes as long as any failing check.
    pub(super) fn dummy(candidate: &Secret) -> PasswordCheck {
        PasswordCheck::new(None, candidate)
    }

    /// Sets the highest cost of the configured hashes.
    pub(super) fn with_cost_max(mut self, cost_max: u32) -> PasswordCheck {
        self.cost_max = cost_max;
        self
    }

    /// Sets the origin of the login (its address or local user), to which the check is charged.
    pub fn set_origin(&mut self, source: OriginKey) {
        self.origin = Some(source);
    }

    pub fn origin(&self) -> Option<OriginKey> {
        self.origin
    }

    /// Whether both checks are bound to have the same result.
    pub fn is_same_as(&self, other: &PasswordCheck) -> bool {
        let is_same_secret = |left: &Secret, other: &Secret| -> bool {
            left.expose_bytes().ct_eq(other.expose_bytes()).into()
        };
        let is_same_hash = match (&self.hash, &other.hash) {
            (None, None) => true,
            (Some(left), Some(other)) => is_same_secret(left, other),
            _ => false,
        };
        is_same_hash
            && self.cost_max == other.cost_max
            && is_same_secret(&self.candidate, &other.candidate)
    }

    /// Runs the comparison. A malformed hash matches no password.
    pub fn run(&self) -> bool {
        if let Some(hash) = &self.hash
            && bcrypt::verify(self.candidate.expose_bytes(), hash.expose()).unwrap_or(false)
        {
            return true;
        }
        for cost in self.padding_costs() {
            // The result is discarded. Only the time that the hash takes matters.
            let _ = black_box(bcrypt::hash_with_salt(
                self.candidate.expose_bytes(),
                cost,
                [0; 16],
            ));
        }
        false
    }

    /// The costs of the padding hashes for a failing check. Together with the real hash of cost
    /// `c`, they add up to the work of one hash of the highest cost, because each padding hash
    /// doubles the work done so far.
    fn padding_costs(&self) -> Vec<u32> {
        match self.hash.as_ref().and_then(cost) {
            Some(cost) => (cost..self.cost_max).collect(),
            None if self.cost_max == 0 => Vec::new(),
            None => vec![self.cost_max],
        }
    }

    /// The work of a failing check, in rounds of bcrypt.
    #[cfg(test)]
    pub(super) fn work(&self) -> u64 {
        let real_cost = self.hash.as_ref().and_then(cost);
        let costs = real_cost.into_iter().chain(self.padding_costs());
        costs.map(|cost| 1 << cost).sum()
    }

    /// Ties the check to a waiter. Once the returned handle is dropped, the check can be skipped.
    pub fn attach_waiter(&mut self) -> Arc<CheckWaiter> {
        let waiter = Arc::new(CheckWaiter);
        self.waiter = Arc::downgrade(&waiter);
        waiter
    }

    /// Whether a session still waits for the result.
    pub fn has_waiter(&self) -> bool {
        self.waiter.strong_count() > 0
    }
}

/// Clears the unused bits of the salt, whose 22 characters encode 16 bytes plus four spare bits.
/// Some programs set these bits. Go ignores them, but the `bcrypt` crate rejects such a hash.
fn with_canonical_salt(hash: &Secret) -> Secret {
    const SALT_LAST_INDEX: usize = "$2a$10$".len() + 21;
    let mut bytes = hash.expose().as_bytes().to_vec();
    if let Some(last) = bytes.get_mut(SALT_LAST_INDEX) {
        // Keep the top two of the character's six bits, in bcrypt's base64 alphabet.
        *last = match *last {
            b'.' | b'/' | b'A'..=b'N' => b'.',
            b'O'..=b'Z' | b'a'..=b'd' => b'O',
            b'e'..=b't' => b'e',
            b'u'..=b'z' | b'0'..=b'9' => b'u',
            other => other,
        };
    }
    String::from_utf8(bytes).map_or_else(|_| hash.clone(), Secret::new)
}
