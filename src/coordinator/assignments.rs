//! Makes this server run the streams that the catalog assigns to it. A *host* runs one account's
//! streams on one shard. *Control path.*
//!
//! [`LocalAssignments`] tracks what was sent to the hosts, and which streams are due for
//! reconciliation. A [`Reconciler`] compares this with the catalog, once the catalog has caught up.
//! The catalog is the meta group's replicated state. *Found* streams are those whose files were on
//! disk at startup.
//!
//! Invariants
//! - Files are deleted only if the catalog explicitly says so for that stream and this server.
//! - A hosted stream is neither among the found streams nor waiting for its account.
//! - A stream keeps its host until the host has removed its files. Only a move changes the host.

use super::catalog::Catalog;
use super::context::Context;
use super::definitions;
use super::found::FoundStreams;
use super::hosts::Hosts;
use super::outbox::HostId;
use super::removals::Removals;
use super::setup::Network;
use super::usage::Usage;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::Peer;
use trunkline_jetstream::cluster::messages::{Base64Bytes, HostCommand, StatusUpdate};
use trunkline_jetstream::cluster::{Assignment, HEARTBEAT_INTERVAL, Phase};

#[derive(Debug, Default)]
pub(super) struct LocalAssignments {
    pub(super) found: FoundStreams,
    /// The hosted streams, by number.
    hosted: BTreeMap<u64, Hosted>,
    /// Streams whose accounts are not available on this server.
    awaiting_account: BTreeSet<u64>,
    /// Streams to reconcile: `due` now, and `deferred` with the next heartbeat.
    due: BTreeSet<u64>,
    deferred: BTreeSet<u64>,
    deferred_until: Option<MonoTime>,
    /// Updates to send to the meta leader.
    updates: Vec<StatusUpdate>,
}

#[derive(Debug)]
struct Hosted {
    host: HostId,
    /// The assignment that was last sent to the host.
    assignment: Arc<Assignment>,
    is_being_removed: bool,
    /// Removing the stream sets its files aside instead of deleting them.
    keep_files: bool,
}

/// Reconciles the local assignments with the catalog.
pub(super) struct Reconciler<'a> {
    pub(super) local: &'a mut LocalAssignments,
    pub(super) catalog: &'a mut Catalog,
    pub(super) hosts: &'a mut Hosts,
    pub(super) removals: &'a mut Removals,
    pub(super) usage: &'a mut Usage,
    pub(super) context: &'a mut Context,
}

/// Maximum number of streams reconciled in one slice (one call of `Reconciler::run`).
const STREAMS_PER_SLICE: usize = 128;
/// Maximum number of definition changes sent to hosts in one slice.
const CHANGES_PER_SLICE: usize = 1024;
/// Maximum number of unplaced streams in the report for the monitor.
const UNPLACED_REPORTED_MAX: usize = 1024;

impl LocalAssignments {
    pub(super) fn new(found: FoundStreams) -> LocalAssignments {
        LocalAssignments {
            found,
            ..LocalAssignments::default()
        }
    }

    pub(super) fn retry_accounts(&mut self) {
        self.due.append(&mut self.awaiting_account);
    }

    /// Schedules the left-out streams (found, but not run) for reconciliation. The catalog may have
    /// declined to adopt one, or revoked such a decision.
    pub(super) fn schedule_left_out(&mut self) {
        self.due.extend(self.found.left_out());
    }

    /// Schedules every local stream for reconciliation, after the catalog has caught up.
    pub(super) fn schedule_all(&mut self) {
        self.due
            .extend(self.found.numbers().chain(self.hosted.keys().copied()));
    }

    fn schedule_later(&mut self, number: u64, now: MonoTime) {
        self.deferred.insert(number);
        self.deferred_until
            .get_or_insert_with(|| now.after(HEARTBEAT_INTERVAL));
    }

    /// Schedules a stream for reconciliation, after a host or the coordinator has removed its
    /// files.
    pub(super) fn schedule(&mut self, number: u64) {
        self.due.insert(number);
    }

    /// Handles a host's report that it is ready to set a stream's files aside.
    pub(super) fn handle_ready_to_keep(&mut self, number: u64) {
        if let Some(hosted) = self.hosted.get_mut(&number) {
            hosted.keep_files = true;
            self.schedule(number);
        }
    }

    /// Handles a host's report that it has removed all files of a stream.
    pub(super) fn handle_removal(&mut self, number: u64, hosts: &mut Hosts) {
        if let Some(hosted) = self.hosted.remove(&number) {
            hosts.uncount_stream(hosted.host);
        }
        self.schedule(number);
    }

    /// A stream's host, and the name of its account.
    pub(super) fn host_and_account(&self, number: u64) -> Option<(HostId, &str)> {
        let hosted = self.hosted.get(&number)?;
        Some((hosted.host, &hosted.assignment.account))
    }

    /// Records that a stream has moved to `host`.
    pub(super) fn handle_arrival(&mut self, number: u64, host: HostId, hosts: &mut Hosts) {
        let hosted = self.hosted.get_mut(&number);
        let hosted = hosted.expect("no stream is removed while it moves");
        hosts.count_stream(host);
        hosts.uncount_stream(std::mem::replace(&mut hosted.host, host));
    }

    pub(super) fn push_update(&mut self, update: StatusUpdate) {
        self.updates.push(update);
    }

    pub(super) fn take_updates(&mut self) -> Vec<StatusUpdate> {
        std::mem::take(&mut self.updates)
    }

    pub(super) fn has_clustered_streams(&self) -> bool {
        !self.hosted.is_empty() || self.found.has_clustered_streams()
    }

    /// The account and name of each stream that should run here but does not yet.
    pub(super) fn unplaced(
        &self,
        catalog: Option<&Catalog>,
        local_peer: Peer,
    ) -> Vec<(String, String)> {
        let assigned = self
            .awaiting_account
            .iter()
            .chain(&self.due)
            .filter_map(|number| catalog?.streams.get(number))
            .filter(|stream| {
                stream.is_active_on(local_peer) && !self.hosted.contains_key(&stream.number)
            })
            .map(|stream| (stream.account.clone(), stream.name().to_owned()));
        let offered = self
            .found
            .undecided()
            .filter(|stream| !self.awaiting_account.contains(&stream.number))
            .map(|stream| (stream.account.clone(), stream.stream.clone()));
        assigned
            .chain(offered)
            .take(UNPLACED_REPORTED_MAX)
            .collect()
    }
}

impl Reconciler<'_> {
    /// Runs one slice of reconciliation.
    pub(super) fn run(&mut self, network: &mut dyn Network) {
        let now = self.context.time.now;
        let local_peer = self.context.known_peers.me;
        let changed = std::mem::take(&mut self.catalog.changed);
        self.usage.handle_catalog_changes(&changed, self.catalog);
        if self.local.deferred_until.take_if(|at| *at <= now).is_some() {
            self.local.due.append(&mut self.local.deferred);
        }

        // Handle deletions first, so that a name is free before a new stream takes it.
        for number in changed {
            let stream = self.catalog.streams.get(&number);
            if stream.is_some_and(|stream| stream.is_active_on(local_peer)) {
                self.local.due.insert(number);
            } else {
                self.reconcile(number, network);
            }
        }

        for _ in 0..STREAMS_PER_SLICE {
            let Some(number) = self.local.due.pop_first() else {
                break;
            };
            self.reconcile(number, network);
        }
        self.context.has_work |= !self.local.due.is_empty();

        self.send_changed_definitions();
    }

    /// Reconciles one stream with the catalog.
    fn reconcile(&mut self, number: u64, network: &mut dyn Network) {
        let local = &mut *self.local;
        let context = &mut *self.context;
        let local_peer = context.known_peers.me;
        let now = context.time.now;
        let stream = self.catalog.streams.get(&number).cloned();
        let hosted = local.hosted.get_mut(&number);
        let was_awaiting_account = local.awaiting_account.remove(&number);
        debug_assert!(hosted.is_none() || !was_awaiting_account && !local.found.contains(number));

        let Some(stream) = stream.filter(|stream| stream.holders.contains(&local_peer)) else {
            // The catalog does not list this server as a holder of the stream, so this server must
            // not interfere with it.
            if let Some(hosted) = hosted.filter(|hosted| !hosted.is_being_removed) {
                context
                    .outbox
                    .send_to_host(hosted.host, HostCommand::Abandon(number));
                local.found.mark_abandoned(&hosted.assignment);
            }
            if let Some(update) = local.found.offer(number, self.catalog, context) {
                local.updates.push(update);
                local.schedule_later(number, now);
            }
            return;
        };

        local.found.mark_placed(number);
        if self.removals.is_removing(number)
            || hosted
                .as_ref()
                .is_some_and(|hosted| hosted.is_being_removed)
        {
            return;
        }

        // Before the files are set aside, a host must run the stream to apply all entries of its
        // Raft log to them.
        let must_keep_files = stream.has_bypassed(local_peer)
            && (hosted.as_ref())
                .map_or_else(|| local.found.contains(number), |hosted| !hosted.keep_files);
        if stream.is_active_on(local_peer) || must_keep_files {
            return self.assign(stream, network);
        }

        // The replica must leave this server: remove its files, or report that there are none.
        if let Some(hosted) = hosted {
            hosted.is_being_removed = true;
            // The flag says whether the stream was deleted, rather than only removed from this
            // server.
            let command = HostCommand::Remove(number, stream.phase == Phase::Deleted);
            context.outbox.send_to_host(hosted.host, command);
        } else if let Some(found) = local.found.claim(number) {
            self.removals.remove_found(found);
        } else {
            local.updates.push(StatusUpdate::Gone(number));
            local.schedule_later(number, now);
        }
    }

    fn assign(&mut self, stream: Arc<Assignment>, network: &mut dyn Network) {
        let number = stream.number;
        let host = match self.local.hosted.get(&number) {
            Some(hosted) => {
                assert!(!hosted.is_being_removed, "a removal is never taken back");
                hosted.host
            }
            None => {
                let Some(account) = network.account(&stream.account) else {
                    self.local.awaiting_account.insert(number);
                    return;
                };
                let host = self.hosts.add_stream(account, &stream, self.context);
                self.context.register_account(&stream.account, account);
                self.usage.watch(host, &stream.account);
                host
            }
        };

        let hosted = Hosted {
            host,
            assignment: Arc::clone(&stream),
            is_being_removed: false,
            keep_files: false,
        };
        self.local.hosted.insert(number, hosted);

        let capacity = self.hosts.capacity(host.account);
        let found = self.local.found.claim(number).map(Box::new);
        self.hosts.register(host, self.context);
        self.send_all_definitions(host, number);
        let mirrors = self.catalog.mirrors_of(&stream);
        let command = HostCommand::Assign(stream, capacity, found, mirrors);
        self.context.outbox.send_to_host(host, command);
    }

    /// Sends all consumer definitions of a stream to its host.
    fn send_all_definitions(&mut self, host: HostId, number: u64) {
        let entries = definitions::for_stream(&self.catalog.log, number)
            .map(|(name, value)| (name.to_owned(), Base64Bytes(value.to_vec())))
            .collect();
        self.context
            .outbox
            .send_to_host(host, HostCommand::Definitions(number, entries));
    }

    /// Sends one slice of the changed definitions to the local hosts.
    fn send_changed_definitions(&mut self) {
        for _ in 0..CHANGES_PER_SLICE {
            let Some((number, name)) = self.catalog.definitions.changed.pop_first() else {
                return;
            };
            self.usage.record_consumer_change(number);
            if let Some(hosted) = self.local.hosted.get(&number) {
                let definition = definitions::get(&self.catalog.log, number, &name)
                    .map(|bytes| Base64Bytes(bytes.to_vec()));
                let command = HostCommand::Definition(number, name, definition);
                self.context.outbox.send_to_host(hosted.host, command);
            }
        }
        self.context.has_work = true;
    }
}
