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
    boot_ids: BTreeMap<Peer, u64>,
    /// The accounts whose local counts have not been sent in a heartbeat yet.
    unreported: BTreeSet<String>,
}

const ACCOUNTS_PER_HEARTBEAT_MAX: usize = 1024;

impl RequestCounts {
    /// Adds requests that a shard of this server has counted.
    pub(super) fn add_local(&mut self, local_peer: Peer, account: String, delta: ApiCounts) {
        let by_server = self.accounts.entry(account.clone()).or_default();
        let counts = by_server.entry(local_peer).or_default();
        counts.total += delta.total;
        counts.errors += delta.errors;
        self.unreported.insert(account);
    }

    pub(super) fn handle_heartbeat(
        &mut self,
        from: Peer,
        boot_id: u64,
        counts: Vec<(String, ApiCounts)>,
    ) {
        // The server has restarted, so discard its old counts.
        let previous_boot_id = self.boot_ids.insert(from, boot_id);
        if previous_boot_id.is_some_and(|previous| previous != boot_id) {
            self.accounts.retain(|_, by_server| {
                by_server.remove(&from);
                !by_server.is_empty()
            });
        }

        for (account, counts) in counts {
            let by_server = self.accounts.entry(account).or_default();
            by_server.insert(from, counts);
        }
    }

    pub(super) fn report_all_again(&mut self) {
        self.unreported.extend(self.accounts.keys().cloned());
    }

    /// Takes the counts to send in the next heartbeat.
    pub(super) fn take_unreported(&mut self, local_peer: Peer) -> Vec<(String, ApiCounts)> {
        std::iter::from_fn(|| self.unreported.pop_first())
            .take(ACCOUNTS_PER_HEARTBEAT_MAX)
            .filter_map(|account| {
                let counts = *self.accounts.get(&account)?.get(&local_peer)?;
                Some((account, counts))
            })
            .collect()
    }

    /// The sum over all servers. `latest` is what the server `origin` has just reported, which may
    /// be newer than its heartbeats.
    pub(super) fn sum(&self, account: &str, origin: Peer, latest: ApiCounts) -> ApiCounts {
        let mut sum = latest;
        for (peer, reported) in self.accounts.get(account).into_iter().flatten() {
            let already_counted = if *peer == origin {
                latest
            } else {
                ApiCounts::default()
            };
            let total = reported.total.saturating_sub(already_counted.total);
            let errors = reported.errors.saturating_sub(already_counted.errors);
            sum.total = sum.total.saturating_add(total);
            sum.errors = sum.errors.saturating_add(errors);
        }
        sum
    }
}
