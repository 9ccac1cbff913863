//! Newtypes for identifiers, so that the compiler rejects a shard's number where a connection's is
//! expected.

use std::fmt;

/// The account name under which a clustered server stores the catalog and the Raft logs.
pub const RAFT_ACCOUNT: &str = "$RAFT";

/// A zero-based shard index, limited by [`super::limits::SHARDS_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u8);

impl ShardId {
    pub fn index(self) -> usize {
        usize::from(self.0)
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A connection's index in its shard's tables. Slots are reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(pub u32);

impl Slot {
    #[inline]
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies a connection on a shard by its slot and the slot's generation.
///
/// An I/O completion, timer or message from another shard that arrives after the connection has
/// closed carries a stale `generation`, and the shard ignores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConnectionId {
    pub slot: Slot,
    pub generation: u32,
}

/// The connection number that clients see (`client_id` in INFO, `cid` in logs): unique in the
/// process, never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientNumber(pub u64);

impl fmt::Display for ClientNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An account's number, which is stable for the life of the process even if other accounts are
/// removed. For an account from the configuration file, it is the index in `Options::accounts`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AccountId(pub u32);

impl AccountId {
    /// `$G`, the account of clients whose user names no other.
    pub const GLOBAL: AccountId = AccountId(0);
    /// `$SYS`, unless the configuration names another system account.
    pub const SYSTEM: AccountId = AccountId(1);

    /// Bits available for an account id in messages between shards and in cached lookup results.
    pub const BITS: u32 = 20;
    pub const MAX: AccountId = AccountId((1 << AccountId::BITS) - 1);

    /// Returns the account with this [`AccountId::index`], or `None` if it is out of range.
    pub fn from_index(index: usize) -> Option<AccountId> {
        let account = u32::try_from(index).ok().map(AccountId);
        account.filter(|account| *account <= AccountId::MAX)
    }

    #[inline]
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// A bit set of this process's shards.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardSet(u64);

impl ShardSet {
    pub const EMPTY: ShardSet = ShardSet(0);

    #[inline]
    pub const fn single(shard: ShardId) -> ShardSet {
        ShardSet(1 << shard.0)
    }

    /// Creates a set in which bit `n` stands for shard `n`.
    #[inline]
    pub fn from_bits(bits: u64) -> ShardSet {
        ShardSet(bits)
    }

    #[inline]
    pub fn insert(&mut self, shard: ShardId) {
        self.0 |= 1 << shard.0;
    }

    #[inline]
    pub fn remove(&mut self, shard: ShardId) {
        self.0 &= !(1 << shard.0);
    }

    /// Inserts or removes a shard.
    #[inline]
    pub fn set(&mut self, shard: ShardId, is_member: bool) {
        self.0 = self.0 & !(1 << shard.0) | u64::from(is_member) << shard.0;
    }

    #[inline]
    pub fn contains(self, shard: ShardId) -> bool {
        self.0 & (1 << shard.0) != 0
    }

    #[must_use]
    #[inline]
    pub fn union(self, other: ShardSet) -> ShardSet {
        ShardSet(self.0 | other.0)
    }

    /// Returns the set difference.
    #[must_use]
    #[inline]
    pub fn without(self, other: ShardSet) -> ShardSet {
        ShardSet(self.0 & !other.0)
    }

    /// The inverse of [`ShardSet::from_bits`].
    #[inline]
    pub fn bits(self) -> u64 {
        self.0
    }

    #[inline]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn len(self) -> u32 {
        self.0.count_ones()
    }

    /// Iterates over the members in ascending order.
    #[inline]
    pub fn iter(self) -> impl Iterator<Item = ShardId> {
        let mut remaining = self.0;
        std::iter::from_fn(move || {
            let lowest = u8::try_from(remaining.trailing_zeros())
                .ok()
                .filter(|bit| *bit < 64)?;
            remaining &= remaining - 1;
            Some(ShardId(lowest))
        })
    }
}

impl fmt::Debug for ShardSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set()
            .entries(self.iter().map(|shard| shard.0))
            .finish()
    }
}
