//! Each server's counts of API requests, per account. *Control path.*
//!
//! Heartbeats carry the counts that have changed. Like nats-server, a server counts from its own
//! start.

use std::collections::{BTreeMap, BTreeSet};
use trunkline_consensus::Peer;
use trunkline_jetstream::api::ApiCounts;

#[derive(Debug, Default)]
pub(super) struct RequestCounts {
    accounts: BTreeMap<String, BTreeMap<Peer, ApiCounts>>,
    /// The boot id to which each other server's counts belong.
    boots: BTreeMap<Peer, u64>,
    /// The accounts whose local counts have not been sent in a heartbeat yet.
    unreported: BTreeSet<String>,
}

const ACCOUNTS_A_BEAT: usize = 1024;

impl RequestCounts {
    /// Adds requests that a shard of this server has counted.
    pub(super) fn add_own(&mut self, me: Peer, account: String, further: ApiCounts) {
        let own = self
            .accounts
            .entry(account.clone())
            .or_default()
            .entry(me)
            .or_default();
        own.total += further.total;
        own.errors += further.errors;
        self.unreported.insert(account);
    }

    pub(super) fn handle_heartbeat(
        &mut self,
        from: Peer,
        boot: u64,
        counts: Vec<(String, ApiCounts)>,
    ) {
        // The server has restarted, so discard its old counts.
        if self.boots.insert(from, boot).is_some_and(|it| it != boot) {
            self.accounts.retain(|_, by_server| {
                by_server.remove(&from);
                !by_server.is_empty()
            });
        }
        for (account, counts) in counts {
            self.accounts
                .entry(account)
                .or_default()
                .insert(from, counts);
        }
    }

    pub(super) fn report_all_again(&mut self) {
        self.unreported.extend(self.accounts.keys().cloned());
    }

    /// Takes the counts to send in the next heartbeat.
    pub(super) fn take_unreported(&mut self, me: Peer) -> Vec<(String, ApiCounts)> {
        let names = std::iter::from_fn(|| self.unreported.pop_first()).take(ACCOUNTS_A_BEAT);
        let own = |name: String| Some((name.clone(), *self.accounts.get(&name)?.get(&me)?));
        names.filter_map(own).collect()
    }

    /// The sum over all servers. `latest` is what the server `origin` has just reported, which may
    /// be newer than its heartbeats.
    pub(super) fn sum(&self, account: &str, origin: Peer, fresh: ApiCounts) -> ApiCounts {
        let mut sum = fresh;
        for (peer, told) in self.accounts.get(account).into_iter().flatten() {
            let counted = if *peer == origin {
                fresh
            } else {
                ApiCounts::default()
            };
            sum.total = sum
                .total
                .saturating_add(told.total.saturating_sub(counted.total));
            sum.errors = sum
                .errors
                .saturating_add(told.errors.saturating_sub(counted.errors));
        }
        sum
    }
}
