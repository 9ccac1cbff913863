//! Collects the server's status from all parts of the coordinator: the heartbeat for the other
//! servers, and the report for the monitor. *Control path.*

use super::Coordinator;
use super::definitions;
use super::heartbeat::Heartbeat;
use super::leader::MetaLeader;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::api::ApiCounts;
use trunkline_jetstream::cluster::report::{AccountUsage, CatalogReport, DeadLetterSubjects};
use trunkline_jetstream::cluster::{Phase, messages, subjects};
use trunkline_jetstream::config::extensions::{ARCHIVE_KEY, bool_setting};
use trunkline_jetstream::config::{Storage, StreamConfig};
use trunkline_log::tap::{Catalog, CatalogStream};

/// How long a fork (a replica that has diverged from its group) or a rescue stays in the report. A
/// fork is repaired within moments, but an operator must still learn of it.
pub(super) const FORK_REPORT_TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// Maximum number of leaderless streams in the report. Each of them also has a missing-leader alert
/// and a log line.
const REPORTED_WAITS_MAX: usize = 1000;

impl Coordinator {
    pub(super) fn send_heartbeat(&mut self) {
        let now = self.context.time.now;
        let context = &mut self.context;
        if !context.heartbeat_timer.take_due(now) {
            return;
        }

        let capacity = &context.setup.server.capacity;
        let progress = capacity.disk.progress();
        let timeout = context.known_peers.stall_timeout();
        if let Some((level, text)) = context.disk.observe(progress, timeout, now) {
            context.outbox.log(level, text);
        }

        let free_space = context
            .free_space
            .report(capacity, &context.known_peers, now);
        let found = &self.assignments.found;
        let mut heartbeat = Heartbeat {
            name: context.setup.server.name.clone(),
            cluster_name: context.setup.cluster_name.clone(),
            boot: context.boot_id,
            tags: context.setup.tags.clone(),
            is_leaving: context.is_leaving(),
            capacity: context.reservable_bytes(),
            is_stalled: context.disk.is_stalled(now),
            spare_memory: capacity.spare_memory(),
            free_assets: Some(capacity.free_asset_memory()),
            reachable_boot_ids: self.detector.reachable_boot_ids(),
            cluster: context.known_peers.cluster,
            log: self.membership.stale_position().unwrap_or_default(),
            offer: self.founding.offer(),
            is_rescuing: self.membership.is_rescuing(now),
            ballot: self.membership.ballot(),
            leads: self.usage.replicated_leader_count(),
            offers: found.offer_count(self.membership.catalog()),
            declined: found.declined(),
            plain_servers: context.setup.routed.servers_without_jetstream,
            figures: self.usage.take_unreported(),
            requests: self.usage.requests.take_unreported(context.known_peers.me),
            stepdowns: self.balancer.take_unsent_stepdowns(),
            takes_definitions: true,
            spreads_sessions: true,
            has_metadata_settings: true,
            has_damaged_catalog: self.membership.has_damaged_catalog(),
            room: free_space,
            clock: self.clocks.reading(now),
            ..Heartbeat::default()
        };
        if let Some(catalog_replica) = self.membership.replica() {
            let group = catalog_replica.group();
            let applied = catalog_replica.catalog.log.applied().index;
            heartbeat.member = group.identity().member;
            heartbeat.log = catalog_replica.position();
            heartbeat.is_established = catalog_replica.is_established();
            heartbeat.lead = self.leader.as_ref().map(|_| (group.term(), applied));
            if !heartbeat.is_established {
                heartbeat.founders = group.members().clone();
            }
        }

        let payload = messages::encode(&heartbeat);
        context
            .outbox
            .publish(subjects::HEARTBEATS.to_owned(), payload);
    }

    /// Returns one page of the dead letter subjects in the catalog. A dead letter stream may be on
    /// a different server than the consumer, and its server needs this list to know which subjects
    /// to count. `from` is a cursor that starts empty.
    pub fn dead_letter_subjects(&self, from: &[u8]) -> DeadLetterSubjects {
        let Some(catalog) = self.membership.catalog() else {
            return DeadLetterSubjects::default();
        };
        let (found, next) = definitions::dead_letter_subjects(&catalog.log, from);
        let subjects = found.into_iter().filter_map(|(stream, subject)| {
            Some((catalog.streams.get(&stream)?.account.clone(), subject))
        });
        DeadLetterSubjects {
            subjects: subjects.collect(),
            next,
        }
    }

    /// An account's usage across the whole cluster. `requests` is this server's own count.
    pub fn account_usage(&self, account: &str, requests: ApiCounts) -> AccountUsage {
        let sums = self.usage.account_sums(account);
        let bytes = |storage| sums.map_or(0, |sums| sums.bytes_of_all_replicas(storage));
        let local_peer = self.context.known_peers.me;
        AccountUsage {
            memory: bytes(Storage::Memory),
            storage: bytes(Storage::File),
            requests: self.usage.requests.sum(account, local_peer, requests),
        }
    }

    /// The random number assigned to the cluster at its founding, once the cluster is established.
    pub fn cluster_number(&self) -> Option<u64> {
        let cluster = self.context.known_peers.cluster;
        (self.membership.replica()?.is_established() && cluster != 0).then_some(cluster)
    }

    /// The numbers of the cluster's streams or, if `deleted`, of the deleted streams of which some
    /// server still has files. Returns `None` unless this server is the meta leader.
    pub fn stream_numbers(&self, deleted: bool) -> Option<Vec<u64>> {
        self.leader.as_ref()?;
        let streams = self.membership.catalog()?.streams.values();
        let matching = streams.filter(|stream| (stream.phase == Phase::Deleted) == deleted);
        Some(matching.map(|stream| stream.number).collect())
    }

    /// The cluster's streams, plus the local streams that await adoption into the cluster. Returns
    /// `None` if the catalog is still at `known_revision`, or if this server has no catalog.
    pub fn catalog_for_archive(&self, known_revision: Option<u64>) -> Option<Catalog> {
        let catalog = self.membership.catalog()?;
        let revision = catalog.log.applied().index;
        if known_revision == Some(revision) {
            return None;
        }

        let to_entry = |number, account: &str, config: &StreamConfig, created| CatalogStream {
            number,
            account: account.to_owned(),
            name: config.name.clone(),
            created,
            is_excluded: bool_setting(&config.metadata, ARCHIVE_KEY) == Some(false),
        };
        let mut streams = Vec::new();
        for (directory, entry) in self.assignments.found.awaiting_adoption() {
            let account = &directory.account;
            streams.push(to_entry(directory.number, account, &entry.config, 0));
        }
        for stream in catalog.existing_streams() {
            if stream.phase != Phase::Creating || stream.adopted_at.is_some() {
                let created = stream.created.nanos().try_into().unwrap_or(1);
                streams.push(to_entry(
                    stream.number,
                    &stream.account,
                    &stream.config,
                    created,
                ));
            }
        }
        Some(Catalog { revision, streams })
    }

    pub fn report(&self, now: MonoTime) -> CatalogReport {
        let known_peers = &*self.context.known_peers;
        let leader = self.leader.as_deref();
        let catalog = self.membership.catalog();
        let found = &self.assignments.found;
        let is_recent = |at: MonoTime| now.since(at) < FORK_REPORT_TTL;
        let forks = self.forks.iter().filter(|(_, at)| is_recent(**at));
        let waits = leader.into_iter().flat_map(|leader| leader.upkeep.waits());

        let mut report = CatalogReport {
            was_rescued: self.membership.rescued_at().is_some_and(is_recent),
            forked_streams: forks.map(|(names, _)| names.clone()).collect(),
            is_rescuing: self.membership.is_rescuing(now),
            pending_requests: self.requests.len() + leader.map_or(0, |leader| leader.queue.len()),
            unplaced_streams: self.assignments.unplaced(catalog, known_peers.me),
            alert: self.membership.alert().map(str::to_owned),
            awaited_servers: self.founding.absent_servers().map(str::to_owned),
            is_standing_by: self.founding.absent_servers().is_some() && found.is_empty(),
            excluded_streams: found.report(catalog, self.membership.is_shut_out()),
            leaderless_streams: waits.take(REPORTED_WAITS_MAX).cloned().collect(),
            disk_stuck_for: self.context.disk.stuck_for(),
            clock_skew: self.clocks.describe_skew(),
            ..CatalogReport::default()
        };
        report.cluster.name = self.context.setup.cluster_name.clone();

        if let Some(catalog_replica) = self.membership.replica() {
            catalog_replica.report(&mut report, leader.map(MetaLeader::since), known_peers, now);
            report.is_current = self.is_catalog_current()
                && catalog_replica.group().is_voter()
                && self.membership.has_been_current()
                && catalog_replica.catalog.changed.is_empty();
        }
        report
    }
}
