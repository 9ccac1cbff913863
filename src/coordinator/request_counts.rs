//! The requests to the API that each server has counted for each account. *Control path.*
//!
//! Beats carry the counts that have changed. A server counts from its start, as nats-server does.

use std::collections::{BTreeMap, BTreeSet};
use trunkline_consensus::Peer;
use trunkline_jetstream::api::ApiCounts;

#[derive(Debug, Default)]
pub(super) struct RequestCounts {
    accounts: BTreeMap<String, BTreeMap<Peer, ApiCounts>>,
    /// The start of each other server, from which on it has counted.
    boots: BTreeMap<Peer, u64>,
    /// The accounts whose count on this server no beat has had.
    unreported: BTreeSet<String>,
}

const ACCOUNTS_A_BEAT: usize = 1024;

impl RequestCounts {
    /// A host here has counted further requests.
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

    pub(super) fn handle_beat(&mut self, from: Peer, boot: u64, counts: Vec<(String, ApiCounts)>) {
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

    /// The counts for the next beat.
    pub(super) fn take_unreported(&mut self, me: Peer) -> Vec<(String, ApiCounts)> {
        let names = std::iter::from_fn(|| self.unreported.pop_first()).take(ACCOUNTS_A_BEAT);
        let own = |name: String| Some((name.clone(), *self.accounts.get(&name)?.get(&me)?));
        names.filter_map(own).collect()
    }

    /// The sum over all servers. `fresh` is what the server `origin` has just told, which may be
    /// ahead of its beats.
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
