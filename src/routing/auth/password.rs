//! Passwords and tokens, in plain text or hashed with bcrypt.

use std::hint::black_box;
use std::sync::{Arc, Weak};
use subtle::ConstantTimeEq;
use trunkline_base::peer_address::OriginKey;
use trunkline_configuration::model::Secret;

/// A configured password or token. During a rotation, two passwords are accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Password {
    plain: Vec<Secret>,
    hashes: Vec<Secret>,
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
    /// Empty if there is no such user, or if a plain password was wrong. Such a check always fails.
    hashes: Vec<Secret>,
    candidate: Secret,
    /// The highest [`Password::cost`] of the configured passwords. A failing check takes as long as
    /// a hash of this cost.
    cost_max: u32,
    origin: Option<OriginKey>,
    waiter: Weak<CheckWaiter>,
}

/// A password, and the hash that it has matched. A session keeps this, so that a reload which still
/// lists the hash needs no second comparison. The default value settles no check.
#[derive(Clone, Debug, Default)]
pub struct VerifiedPassword {
    hash: Secret,
    password: Secret,
}

/// Held by the session that waits for a [`PasswordCheck`]. Once it is dropped, the check can be
/// skipped.
#[derive(Debug)]
pub struct CheckWaiter;

impl Password {
    pub(super) fn new(configured: &Secret) -> Password {
        let mut password = Password {
            plain: Vec::new(),
            hashes: Vec::new(),
        };
        for secret in std::iter::once(configured).chain(configured.alternative()) {
            if secret.looks_like_bcrypt() {
                password.hashes.push(canonical_hash(secret));
            } else {
                password.plain.push(secret.clone());
            }
        }
        password
    }

    pub(super) fn compare(&self, candidate: &Secret) -> Comparison {
        if self
            .plain
            .iter()
            .any(|plain| is_same_secret(plain, candidate))
        {
            Comparison::Match
        } else if self.hashes.is_empty() {
            Comparison::Mismatch
        } else {
            Comparison::Deferred(PasswordCheck::new(&self.hashes, candidate))
        }
    }

    /// Whether both list a common password or hash, as they do in each step of a rotation.
    pub(super) fn overlaps(&self, other: &Password) -> bool {
        let mut secrets = self.plain.iter().chain(&self.hashes);
        secrets.any(|secret| {
            let mut others = other.plain.iter().chain(&other.hashes);
            others.any(|listed| is_same_secret(listed, secret))
        })
    }

    /// The bcrypt cost whose work is enough to check all hashes. `None` for plain passwords and
    /// malformed hashes.
    pub(super) fn cost(&self) -> Option<u32> {
        let rounds = rounds_of(&self.hashes);
        (rounds > 0).then(|| rounds.next_power_of_two().ilog2().min(COST_MAX))
    }
}

fn is_same_secret(left: &Secret, right: &Secret) -> bool {
    left.expose_bytes().ct_eq(right.expose_bytes()).into()
}

fn rounds_of(hashes: &[Secret]) -> u64 {
    hashes.iter().filter_map(cost).map(|cost| 1 << cost).sum()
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
    fn new(hashes: &[Secret], candidate: &Secret) -> PasswordCheck {
        PasswordCheck {
            hashes: hashes.to_vec(),
            candidate: candidate.clone(),
            cost_max: 0,
            origin: None,
            waiter: Weak::new(),
        }
    }

    /// A check that always fails, and takes as long as any failing check.
    pub(super) fn dummy(candidate: &Secret) -> PasswordCheck {
        PasswordCheck::new(&[], candidate)
    }

    /// Sets the highest cost of the configured hashes.
    pub(super) fn with_cost_max(mut self, cost_max: u32) -> PasswordCheck {
        self.cost_max = cost_max;
        self
    }

    /// Sets the origin of the login (its address or local user), to which the check is charged.
    pub fn set_origin(&mut self, origin: OriginKey) {
        self.origin = Some(origin);
    }

    pub fn origin(&self) -> Option<OriginKey> {
        self.origin
    }

    /// Whether both checks are bound to have the same result.
    pub fn is_same_as(&self, other: &PasswordCheck) -> bool {
        self.hashes == other.hashes
            && self.cost_max == other.cost_max
            && is_same_secret(&self.candidate, &other.candidate)
    }

    /// Whether `verified` shows that this check would succeed.
    pub fn is_settled_by(&self, verified: &VerifiedPassword) -> bool {
        self.hashes.contains(&verified.hash) && is_same_secret(&self.candidate, &verified.password)
    }

    /// Runs the comparison. Returns `None` if the password is wrong. A malformed hash matches no
    /// password.
    pub fn run(&self) -> Option<VerifiedPassword> {
        let candidate = self.candidate.expose_bytes();
        for hash in &self.hashes {
            if bcrypt::verify(candidate, hash.expose()).unwrap_or(false) {
                return Some(VerifiedPassword {
                    hash: hash.clone(),
                    password: self.candidate.clone(),
                });
            }
        }

        for cost in self.padding_costs() {
            // The result is discarded. Only the time that the hash takes matters.
            let _ = black_box(bcrypt::hash_with_salt(candidate, cost, [0; 16]));
        }
        None
    }

    /// The costs of the padding hashes for a failing check. Together with the real hashes, they add
    /// up to the work of one hash of the highest cost.
    fn padding_costs(&self) -> Vec<u32> {
        let missing_rounds = (1_u64 << self.cost_max).saturating_sub(rounds_of(&self.hashes));
        Vec::from_iter((COST_MIN..=COST_MAX).filter(|cost| missing_rounds & (1 << cost) != 0))
    }

    /// The work of a failing check, in rounds of bcrypt.
    #[cfg(test)]
    pub(super) fn work(&self) -> u64 {
        let padding = self.padding_costs().into_iter().map(|cost| 1 << cost);
        rounds_of(&self.hashes) + padding.sum::<u64>()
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

/// Removes what Go ignores, but the `bcrypt` crate rejects: text after the hash, such as a newline,
/// and the unused bits of the salt. Its 22 characters encode 16 bytes plus four spare bits, which
/// some programs set.
fn canonical_hash(hash: &Secret) -> Secret {
    const SALT_LAST_INDEX: usize = "$2a$10$".len() + 21;
    let mut bytes = hash.expose().as_bytes().to_vec();
    bytes.truncate(Secret::BCRYPT_LENGTH);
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
