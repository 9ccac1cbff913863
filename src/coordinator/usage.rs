//! Tracks the bytes and consumers of the cluster's streams, and which server leads each. *Control
//! path.*
//!
//! A *host* runs one account's streams on one shard. Leaders report usage in their servers'
//! heartbeats. An account can therefore exceed its limits by as much as other hosts store in half a
//! second.
//!
//! Invariant: a heartbeat only contains the usage of streams that local hosts lead.

use super::catalog::Catalog;
use super::context::Context;
use super::outbox::{HostId, Outbox};
use super::request_counts::RequestCounts;
use super::sums::{AccountSums, Contribution, Sum, UsageTotals};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_consensus::Peer;
use trunkline_jetstream::catalog::reservation;
use trunkline_jetstream::cluster::messages::{BytesByTier, HostCommand, StreamUsage};
use trunkline_jetstream::cluster::{Assignment, HEARTBEAT_INTERVAL, Phase, storage_index};

#[derive(Debug, Default)]
pub(super) struct Usage {
    /// Keyed by stream number, with the server that reported the usage.
    streams: BTreeMap<u64, (StreamUsage, Peer)>,
    /// The streams that were just created, and whose leaders have not reported yet.
    new_streams: BTreeSet<u64>,
    /// Grows whenever a stream of unknown size may have been reported or deleted.
    pub(super) sizes_revision: u64,
    /// The streams that local hosts lead.
    led_locally: BTreeMap<u64, LedStream>,
    /// The streams in `led_locally` whose usage has not been sent in a heartbeat yet.
    unreported: BTreeSet<u64>,
    /// Each account's hosts, with the totals last sent to them. `None` if a host has since changed
    /// its own copy.
    hosts: BTreeMap<String, BTreeMap<HostId, Option<BytesByTier>>>,
    sums: UsageTotals,
    pub(super) requests: RequestCounts,
    /// The streams whose contributions to `sums` may be stale.
    stale_streams: BTreeSet<u64>,
    /// Accounts whose hosts may need an update.
    changed_accounts: BTreeSet<String>,
    /// The earliest time of the next update to the hosts.
    next_host_update_at: MonoTime,
}

#[derive(Debug)]
struct LedStream {
    host: HostId,
    is_replicated: bool,
}

const REPORTS_PER_HEARTBEAT_MAX: usize = 4096;
const NEW_LEADER_REPORT_DELAY: Duration = Duration::from_millis(1);

impl Usage {
    /// A stream's last known usage, with the server that reported it.
    pub(super) fn get(&self, number: u64) -> Option<(StreamUsage, Peer)> {
        self.streams.get(&number).copied()
    }

    /// A stream's usage, or `None` if no leader has reported it since this server started.
    pub(super) fn known(&self, number: u64) -> Option<StreamUsage> {
        match self.get(number) {
            Some((usage, _)) => Some(usage),
            None if self.new_streams.contains(&number) => Some(StreamUsage::default()),
            None => None,
        }
    }

    /// The streams that local hosts lead.
    pub(super) fn led_streams(&self) -> impl Iterator<Item = (u64, HostId)> {
        self.led_locally
            .iter()
            .map(|(number, led)| (*number, led.host))
    }

    pub(super) fn leading_host(&self, number: u64) -> Option<HostId> {
        self.led_locally.get(&number).map(|led| led.host)
    }

    pub(super) fn replicated_leader_count(&self) -> usize {
        self.led_locally
            .values()
            .filter(|led| led.is_replicated)
            .count()
    }

    /// Subscribes a host to the usage of its account's streams on other hosts.
    pub(super) fn watch(&mut self, host: HostId, account: &str) {
        self.hosts
            .entry(account.to_owned())
            .or_default()
            .entry(host)
            .or_insert_with(|| Some(BytesByTier::default()));
        self.changed_accounts.insert(account.to_owned());
    }

    pub(super) fn handle_catalog_changes(&mut self, changed: &BTreeSet<u64>, catalog: &Catalog) {
        for number in changed {
            self.stale_streams.insert(*number);
            let Some(stream) = catalog.existing_stream(*number) else {
                self.streams.remove(number);
                self.new_streams.remove(number);
                self.sizes_revision += 1;
                continue;
            };

            if stream.phase == Phase::Creating {
                self.new_streams.insert(*number);
            }
            if let Some(led) = self.led_locally.get_mut(number) {
                led.is_replicated = stream.replicas() > 1;
            }
        }
    }

    /// Records that a consumer was added to or removed from the catalog, which heartbeats may not
    /// reflect yet.
    pub(super) fn record_consumer_change(&mut self, number: u64) {
        self.sums.mark_recent(number);
    }

    /// Reports all usage again, for a server that has just come up.
    pub(super) fn report_all_again(&mut self) {
        self.unreported.extend(self.led_locally.keys());
        self.requests.report_all_again();
    }

    /// Takes the usage to send in the next heartbeat.
    pub(super) fn take_unreported(&mut self) -> Vec<StreamUsage> {
        debug_assert!(
            self.unreported
                .iter()
                .all(|number| self.led_locally.contains_key(number))
        );

        std::iter::from_fn(|| self.unreported.pop_first())
            .take(REPORTS_PER_HEARTBEAT_MAX)
            .filter_map(|number| Some(self.streams.get(&number)?.0))
            .collect()
    }

    /// Records the usage of a stream that a local host leads. Returns whether the host has just
    /// become leader.
    pub(super) fn handle_local_usage(
        &mut self,
        host: HostId,
        usage: StreamUsage,
        catalog: Option<&Catalog>,
        has_been_current: bool,
        context: &mut Context,
    ) -> bool {
        let stream = catalog.and_then(|catalog| catalog.streams.get(&usage.number));
        let is_replicated = stream.is_some_and(|stream| stream.replicas() > 1);
        let led = LedStream {
            host,
            is_replicated,
        };
        let is_new_leader = self.led_locally.insert(usage.number, led).is_none();

        // The host has subtracted the stream from its copy of the other hosts' totals, using its
        // own numbers. So the totals must be sent again.
        if is_new_leader && let Some(stream) = stream {
            let hosts = self.hosts.get_mut(&stream.account);
            if let Some(last_sent) = hosts.and_then(|hosts| hosts.get_mut(&host)) {
                *last_sent = None;
            }
            self.changed_accounts.insert(stream.account.clone());
        }

        // Scaling keeps the current leader, so the meta leader must know who that is.
        if is_new_leader {
            let timer = &mut context.heartbeat_timer;
            timer.send_within(context.time.now, NEW_LEADER_REPORT_DELAY);
        }

        self.unreported.insert(usage.number);
        self.stale_streams.insert(usage.number);
        let local_peer = context.known_peers.me;
        self.handle_usage_reports(local_peer, vec![usage], catalog, has_been_current);
        is_new_leader
    }

    /// Handles a stream's completed move between shards. The account's hosts received no updates
    /// during the move.
    pub(super) fn handle_move(
        &mut self,
        number: u64,
        account: AccountId,
        location: Option<(HostId, &str)>,
    ) {
        if let Some((host, name)) = location {
            if let Some(led) = self.led_locally.get_mut(&number) {
                led.host = host;
            }
            self.stale_streams.insert(number);
            self.watch(host, name);
        }

        let mut accounts = self.hosts.iter_mut();
        if let Some((name, hosts)) = accounts.find(|(_, hosts)| {
            hosts
                .keys()
                .next()
                .is_some_and(|host| host.account == account)
        }) {
            hosts.values_mut().for_each(|last_sent| *last_sent = None);
            self.changed_accounts.insert(name.clone());
        }
    }

    pub(super) fn handle_resignation(&mut self, number: u64) {
        self.led_locally.remove(&number);
        self.unreported.remove(&number);
        self.stale_streams.insert(number);
    }

    pub(super) fn handle_usage_reports(
        &mut self,
        from: Peer,
        reports: Vec<StreamUsage>,
        catalog: Option<&Catalog>,
        has_been_current: bool,
    ) {
        for usage in reports {
            // A leader's last heartbeat may arrive after its successor's first, so ignore a report
            // from an earlier leader of the same group.
            let (group, term) = usage.lead;
            if let Some((stored, _)) = self.streams.get(&usage.number)
                && let (stored_group, stored_term) = stored.lead
                && stored_group == group
                && stored_term > term
            {
                continue;
            }

            // A server that has just started receives usage before it has the catalog.
            let stream = catalog.and_then(|catalog| catalog.existing_stream(usage.number));
            if stream.is_some() || !has_been_current {
                let previous = self.streams.insert(usage.number, (usage, from));
                self.sizes_revision += u64::from(previous.is_none());
                self.new_streams.remove(&usage.number);
                self.stale_streams.insert(usage.number);
            }
        }
    }

    /// Records the usage from a stream's response to a stats query.
    pub(super) fn handle_queried_usage(&mut self, usage: StreamUsage) {
        self.streams.entry(usage.number).or_default().0 = usage;
        self.stale_streams.insert(usage.number);
    }

    /// An account's totals, as of the last [`Usage::recount`].
    pub(super) fn account_sums(&self, account: &str) -> Option<&AccountSums> {
        self.sums.for_account(account)
    }

    /// The bytes that streams use or reserve on a server, as of the last [`Usage::recount`].
    pub(super) fn claimed_on(&self, server: Peer) -> [u64; 2] {
        self.sums.claimed_on(server)
    }

    /// Brings the sums up to date.
    pub(super) fn recount(&mut self, catalog: &Catalog) {
        while let Some(number) = self.stale_streams.pop_first() {
            let account = match catalog.streams.get(&number) {
                Some(stream) => self.sums.set(number, self.contribution_of(stream)),
                None => self.sums.remove(number),
            };
            self.changed_accounts.extend(account);
        }

        // A different number of streams means that the catalog has been replaced, so recount
        // everything.
        if catalog.changed.is_empty() && self.sums.numbers().len() != catalog.streams.len() {
            self.stale_streams
                .extend(self.sums.numbers().chain(catalog.streams.keys().copied()));
            self.recount(catalog);
        }
    }

    fn contribution_of(&self, stream: &Assignment) -> Option<Contribution> {
        let usage = self.get(stream.number).unwrap_or_default().0;
        (stream.phase != Phase::Deleted).then(|| Contribution {
            account: stream.account.clone(),
            tier: stream.replicas(),
            storage: storage_index(stream.config.storage),
            sum: Sum {
                bytes: usage.bytes.into(),
                reserved: reservation(&stream.config).into(),
                streams: 1,
                consumers: usage.consumers as i128,
            },
            in_lower_tiers: usage.in_lower_tiers,
            host: self.leading_host(stream.number),
            servers: stream.wanted.clone(),
        })
    }

    /// Sends updated totals to the hosts of changed accounts, if that is due.
    pub(super) fn run(&mut self, catalog: Option<&Catalog>, context: &mut Context) {
        let Some(catalog) = catalog else {
            return;
        };
        self.recount(catalog);

        let now = context.time.now;
        if self.next_host_update_at <= now && !self.changed_accounts.is_empty() {
            self.next_host_update_at = now.after(HEARTBEAT_INTERVAL / 2);
            for account in std::mem::take(&mut self.changed_accounts) {
                self.send_usage_to_hosts(&account, &mut context.outbox);
            }
        }
    }

    fn send_usage_to_hosts(&mut self, account: &str, outbox: &mut Outbox) {
        let sums = self.sums.for_account(account);
        for (host, last_sent) in self.hosts.get_mut(account).into_iter().flatten() {
            let bytes_elsewhere = sums
                .map(|sums| sums.bytes_excluding(*host))
                .unwrap_or_default();
            if last_sent.replace(bytes_elsewhere) != Some(bytes_elsewhere) {
                outbox.send_to_host(*host, HostCommand::RemoteUsage(Box::new(bytes_elsewhere)));
            }
        }
    }
}
