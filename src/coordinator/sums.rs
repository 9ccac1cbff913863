//! Running usage totals per account and per server. *Control path.*
//!
//! Invariant: the totals equal the sum of the contributions recorded for the streams. Updating one
//! stream therefore costs the same, however many others there are.

use super::outbox::HostId;
use std::collections::{BTreeMap, VecDeque};
use trunkline_consensus::Peer;
use trunkline_jetstream::cluster::messages::BytesByTier;
use trunkline_jetstream::cluster::storage_index;
use trunkline_jetstream::config::Storage;

#[derive(Debug, Default)]
pub(super) struct UsageTotals {
    /// Keyed by stream number. `None` for a deleted stream.
    contributions: BTreeMap<u64, Option<Contribution>>,
    accounts: BTreeMap<String, AccountSums>,
    /// The bytes that streams claim on each server, in memory and in files.
    claimed: BTreeMap<Peer, [i128; 2]>,
}

/// One stream's contribution to the totals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Contribution {
    pub(super) account: String,
    /// The stream's indexes in [`BytesByTier`]: its number of replicas, and its storage type.
    pub(super) tier: usize,
    pub(super) storage: usize,
    pub(super) sum: Sum,
    /// The number of consumers that count in each tier below the stream's, starting with R1.
    pub(super) in_lower_tiers: [u32; 4],
    /// The host (an account's JetStream on one shard) that leads the stream, if this server leads
    /// it.
    pub(super) host: Option<HostId>,
    /// The stream's desired servers.
    pub(super) servers: Vec<Peer>,
}

/// Totals that count one replica of each stream. They use `i128` so that sums of 64-bit values
/// cannot overflow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sum {
    pub(super) bytes: i128,
    pub(super) reserved: i128,
    pub(super) streams: i128,
    pub(super) consumers: i128,
}

#[derive(Debug, Default)]
pub(super) struct AccountSums {
    /// Indexed like [`BytesByTier`]: by number of replicas, then by storage type.
    pub(super) by_tier: [[Sum; 2]; 6],
    /// The bytes of the streams that each local host leads.
    led_by_host: BTreeMap<HostId, [[i128; 2]; 6]>,
    /// The most recently changed streams, newest last.
    pub(super) recent: VecDeque<u64>,
}

pub(super) const RECENT_MAX: usize = 8;

impl UsageTotals {
    pub(super) fn for_account(&self, account: &str) -> Option<&AccountSums> {
        self.accounts.get(account)
    }

    pub(super) fn claimed_on(&self, server: Peer) -> [u64; 2] {
        self.claimed
            .get(&server)
            .map_or([0; 2], |bytes| bytes.map(clamped))
    }

    /// The numbers of all known streams.
    pub(super) fn numbers(&self) -> impl ExactSizeIterator<Item = u64> {
        self.contributions.keys().copied()
    }

    /// Replaces a stream's contribution. Returns the account whose totals have changed.
    pub(super) fn set(&mut self, number: u64, new: Option<Contribution>) -> Option<String> {
        let old = self.contributions.insert(number, new.clone()).flatten();
        if old == new {
            return None;
        }

        if let Some(new) = &new {
            self.add(new, 1);
        }
        if let Some(old) = &old {
            self.add(old, -1);
        }

        let account = new.as_ref().or(old.as_ref())?.account.clone();
        if let Some(account_sums) = self.accounts.get_mut(&account) {
            account_sums.recent.retain(|other| *other != number);
        }
        self.mark_recent(number);
        Some(account)
    }

    pub(super) fn mark_recent(&mut self, number: u64) {
        if let Some(Some(contribution)) = self.contributions.get(&number)
            && let Some(AccountSums { recent, .. }) = self.accounts.get_mut(&contribution.account)
        {
            recent.retain(|other| *other != number);
            recent.push_back(number);
            recent.drain(..recent.len().saturating_sub(RECENT_MAX));
        }
    }

    /// Removes a stream that is no longer in the catalog.
    pub(super) fn remove(&mut self, number: u64) -> Option<String> {
        let account = self.set(number, None);
        self.contributions.remove(&number);
        account
    }

    fn add(&mut self, contribution: &Contribution, sign: i128) {
        let Contribution { tier, storage, .. } = *contribution;
        for server in &contribution.servers {
            let claim = contribution.sum.bytes.max(contribution.sum.reserved);
            self.claimed.entry(*server).or_default()[storage] += sign * claim;
        }

        let account = contribution.account.clone();
        let account_sums = self.accounts.entry(account).or_default();
        let sum = &mut account_sums.by_tier[tier][storage];
        sum.bytes += sign * contribution.sum.bytes;
        sum.reserved += sign * contribution.sum.reserved;
        sum.streams += sign * contribution.sum.streams;
        sum.consumers += sign * contribution.sum.consumers;
        for (lower, count) in (1..).zip(contribution.in_lower_tiers) {
            account_sums.by_tier[tier][storage].consumers -= sign * i128::from(count);
            account_sums.by_tier[lower][storage].consumers += sign * i128::from(count);
        }
        if let Some(host) = contribution.host {
            account_sums.led_by_host.entry(host).or_default()[tier][storage] +=
                sign * contribution.sum.bytes;
        }

        let all_sums = account_sums.by_tier.as_flattened();
        if all_sums.iter().all(|sum| sum.streams == 0) {
            self.accounts.remove(&contribution.account);
        }
    }
}

impl AccountSums {
    pub(super) fn bytes_of_all_replicas(&self, storage: Storage) -> u64 {
        let storage = storage_index(storage);
        let tiers = (0..).zip(&self.by_tier);
        let bytes = tiers.map(|(replicas, sums)| replicas * sums[storage].bytes);
        clamped(bytes.sum())
    }

    /// The bytes of the streams that `host` does not lead.
    pub(super) fn bytes_excluding(&self, host: HostId) -> BytesByTier {
        let led_bytes = self.led_by_host.get(&host).copied().unwrap_or_default();
        std::array::from_fn(|tier| {
            [0, 1].map(|storage| {
                clamped(self.by_tier[tier][storage].bytes - led_bytes[tier][storage])
            })
        })
    }
}

/// Converts a total, which is never negative, to `u64`, saturating on overflow.
pub(super) fn clamped(sum: i128) -> u64 {
    u64::try_from(sum).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contribution(account: &str, bytes: u64) -> Option<Contribution> {
        Some(Contribution {
            account: account.to_owned(),
            tier: 3,
            storage: 1,
            sum: Sum {
                bytes: bytes.into(),
                streams: 1,
                ..Sum::default()
            },
            in_lower_tiers: [0; 4],
            host: None,
            servers: vec![Peer(1)],
        })
    }

    #[test]
    fn sums_follow_their_parts_and_go_with_the_last_one() {
        let mut sums = UsageTotals::default();
        for number in 0..20 {
            assert_eq!(
                sums.set(number, contribution("A", u64::MAX)).as_deref(),
                Some("A")
            );
        }
        for number in (0..20).rev() {
            sums.set(number, contribution("A", number));
        }
        assert_eq!(sums.set(7, contribution("A", 7)), None);
        let own = sums.for_account("A").expect("it has streams");
        assert_eq!(
            (own.by_tier[3][1].bytes, own.by_tier[3][1].streams),
            (190, 20)
        );
        assert_eq!(sums.claimed_on(Peer(1)), [0, 190]);
        assert!(own.recent.iter().copied().eq((0..RECENT_MAX as u64).rev()));

        for number in 0..20 {
            assert_eq!(sums.remove(number).as_deref(), Some("A"));
        }
        assert!(sums.accounts.is_empty() && sums.contributions.is_empty());
    }
}
