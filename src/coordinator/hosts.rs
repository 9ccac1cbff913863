//! Tracks this server's hosts: which ones receive the peer list, and how many streams each has. A
//! *host* runs one account's streams on one shard. *Control path.*
//!
//! Invariants
//! - A host receives the peer list before its first stream, and again after every change.
//! - Each stream is counted once for its host and once for its shard, and no stored count is 0.

use super::catalog::Catalog;
use super::context::Context;
use super::outbox::HostId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_jetstream::capacity::AccountCapacity;
use trunkline_jetstream::cluster::Assignment;
use trunkline_jetstream::cluster::messages::HostCommand;

#[derive(Debug, Default)]
pub(super) struct Hosts {
    /// The hosts that receive the peer list.
    registered: BTreeSet<HostId>,
    /// Stream counts per host, and per shard across all accounts.
    streams_per_host: BTreeMap<HostId, usize>,
    streams_per_shard: BTreeMap<ShardId, usize>,
    capacities: BTreeMap<AccountId, Arc<AccountCapacity>>,
}

/// The lowest unused [`Assignment::ordinal`]. Dense ordinals spread streams evenly over any number
/// of shards.
pub(super) fn free_ordinal(catalog: &Catalog) -> u32 {
    let mut is_taken = vec![false; catalog.streams.len() + 1];
    for ordinal in catalog
        .existing_streams()
        .filter_map(|stream| stream.ordinal)
    {
        if let Some(slot) = is_taken.get_mut(ordinal as usize) {
            *slot = true;
        }
    }
    let free = (0..).zip(is_taken).find(|(_, is_taken)| !is_taken);
    free.map_or(0, |(ordinal, _)| ordinal)
}

impl Hosts {
    /// Subscribes a host to the peer list.
    pub(super) fn register(&mut self, host: HostId, context: &mut Context) {
        if self.registered.insert(host) {
            let peers = HostCommand::Peers(Arc::clone(&context.known_peers));
            context.outbox.send_to_host(host, peers);
        }
    }

    pub(super) fn broadcast_peers(&self, context: &mut Context) {
        for host in &self.registered {
            let peers = HostCommand::Peers(Arc::clone(&context.known_peers));
            context.outbox.send_to_host(*host, peers);
        }
    }

    /// Chooses the host for a new stream of this account, and counts the stream. A replicated
    /// stream gets the same shard number on all servers, so that few replica links (connections
    /// between the shards of two servers) are needed. Any other stream goes to the host with the
    /// fewest streams.
    pub(super) fn add_stream(
        &mut self,
        account: AccountId,
        stream: &Assignment,
        context: &Context,
    ) -> HostId {
        // The group number is 0 only if the stream has always had a single replica.
        let shard = if stream.group > 0 {
            let ordinal = stream.ordinal.map_or(stream.number, u64::from);
            let shards = context.setup.shards;
            shards.shard_of_ordinal(&stream.config, ordinal)
        } else {
            self.least_loaded_shard(account, stream, context)
        };
        let host = HostId { account, shard };
        self.count_stream(host);
        host
    }

    /// The shard with the fewest streams of the account, and then with the fewest of all accounts.
    fn least_loaded_shard(
        &self,
        account: AccountId,
        stream: &Assignment,
        context: &Context,
    ) -> ShardId {
        let all_streams = self.streams_per_shard.values().sum();
        let shard_count = context.setup.shards.candidates(&stream.config, all_streams);

        // Start the search at a different shard on each server, in case several servers share a
        // machine.
        let known_peers = &context.known_peers;
        let rank = known_peers.servers.range(..known_peers.me).count();
        (0..=u8::MAX)
            .take(shard_count)
            .map(ShardId)
            .cycle()
            .skip((rank + 1) % shard_count.max(1))
            .take(shard_count)
            .min_by_key(|&shard| {
                let of_account = self.streams_per_host.get(&HostId { account, shard });
                (of_account, self.streams_per_shard.get(&shard))
            })
            .unwrap_or(ShardId(0))
    }

    pub(super) fn count_stream(&mut self, host: HostId) {
        *self.streams_per_host.entry(host).or_default() += 1;
        *self.streams_per_shard.entry(host.shard).or_default() += 1;
    }

    pub(super) fn uncount_stream(&mut self, host: HostId) {
        fn decrease<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K) {
            let count = counts
                .get_mut(&key)
                .expect("a stream is counted before it is removed");
            *count -= 1;
            if *count == 0 {
                counts.remove(&key);
            }
        }

        decrease(&mut self.streams_per_host, host);
        decrease(&mut self.streams_per_shard, host.shard);
        debug_assert_eq!(
            self.streams_per_host.values().sum::<usize>(),
            self.streams_per_shard.values().sum::<usize>()
        );
    }

    /// The capacity shared by all hosts of an account.
    pub(super) fn capacity(&mut self, account: AccountId) -> Arc<AccountCapacity> {
        Arc::clone(self.capacities.entry(account).or_default())
    }
}
