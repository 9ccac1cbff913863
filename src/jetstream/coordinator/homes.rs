//! The homes on this server: which of them get the roster, and how many streams each has. *Control
//! path.*
//!
//! Invariants
//! - A home gets the roster before its first stream, and again after each change.
//! - Each stream counts once for its home and once for its shard, and no count is 0.

use super::context::Context;
use super::outbox::HomeId;
use crate::capacity::AccountCapacity;
use crate::cluster::messages::HostCommand;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trunkline_base::ids::{AccountId, ShardId};

#[derive(Debug, Default)]
pub(super) struct Homes {
    /// The homes that get the roster.
    known: BTreeSet<HomeId>,
    /// The streams on each shard: of each home, and of all accounts.
    counts: BTreeMap<HomeId, usize>,
    totals: BTreeMap<ShardId, usize>,
    capacities: BTreeMap<AccountId, Arc<AccountCapacity>>,
}

impl Homes {
    /// A home gets the roster from now on.
    pub(super) fn register(&mut self, home: HomeId, context: &mut Context) {
        if self.known.insert(home) {
            context
                .outbox
                .send_to_host(home, HostCommand::Peers(Arc::clone(&context.known_peers)));
        }
    }

    pub(super) fn send_known_peers(&self, context: &mut Context) {
        for home in &self.known {
            context
                .outbox
                .send_to_host(*home, HostCommand::Peers(Arc::clone(&context.known_peers)));
        }
    }

    /// Chooses the home with the fewest streams for a further one of this account, and counts it.
    pub(super) fn add_stream(&mut self, account: AccountId, context: &Context) -> HomeId {
        // Servers that share a machine begin with different shards.
        let count = context.setup.shards;
        let place = context
            .known_peers
            .servers
            .range(..context.known_peers.me)
            .count();
        let all = (0..=u8::MAX).take(count).map(ShardId);
        let shards = all.cycle().skip((place + 1) % count.max(1)).take(count);
        let load = |shard: &ShardId| {
            (
                self.counts.get(&(account, *shard)).copied(),
                self.totals.get(shard).copied(),
            )
        };
        let home = (account, shards.min_by_key(load).unwrap_or(ShardId(0)));
        *self.counts.entry(home).or_default() += 1;
        *self.totals.entry(home.1).or_default() += 1;
        home
    }

    pub(super) fn remove_stream(&mut self, home: HomeId) {
        fn decrease<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K) {
            let count = counts.remove(&key).expect("the stream has been counted") - 1;
            counts.extend((count > 0).then_some((key, count)));
        }
        decrease(&mut self.counts, home);
        decrease(&mut self.totals, home.1);
        debug_assert_eq!(
            self.counts.values().sum::<usize>(),
            self.totals.values().sum::<usize>()
        );
    }

    /// All homes of an account share this capacity.
    pub(super) fn capacity(&mut self, account: AccountId) -> Arc<AccountCapacity> {
        Arc::clone(self.capacities.entry(account).or_default())
    }
}
