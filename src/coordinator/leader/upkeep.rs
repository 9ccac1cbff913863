//! The changes that the meta leader makes without a request: in response to the servers' status
//! updates, and to servers joining and leaving. *Control path.*
//!
//! Invariant: a round that changes the set of admitted servers changes nothing else.

use super::awaited::PendingResponses;
use super::offers::Offers;
use super::redefinitions::Redefinitions;
use super::round::{CHANGES_PER_ROUND_MAX, RoundContext};
use super::statuses::ReplicaStatuses;
use super::{adoption, servers};
use crate::catalog::CatalogChangeSet;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::{ABSENT_WAIT, Peer};
use trunkline_jetstream::cluster::messages::StatusUpdate;
use trunkline_jetstream::cluster::report::LeaderlessReport;
use trunkline_jetstream::cluster::{Assignment, Phase};

#[derive(Debug)]
pub(crate) struct Upkeep {
    updates: Vec<(Peer, StatusUpdate)>,
    pub(super) offers: Offers,
    pub(super) statuses: ReplicaStatuses,
    pub(crate) redefinitions: Redefinitions,
    /// For each stream that is waiting for its founder (the server that creates the stream, or its
    /// new Raft group), when the wait was first observed.
    founder_wait_since: BTreeMap<u64, MonoTime>,
    /// Servers have joined, left or changed, so any stream may need repair.
    needs_repair: bool,
    /// Set while repairs wait for the sizes of streams. They are tried again when it changes.
    size_wait: Option<SizeWait>,
}

/// What decides whether a repair has to wait for the sizes of streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SizeWait {
    sizes_revision: u64,
    has_timed_out: bool,
}

/// Maximum number of pending updates. Servers resend the dropped ones.
const UPDATES_MAX: usize = 1 << 16;
const CREATION_TIMEOUT: Duration = Duration::from_secs(10);

impl Upkeep {
    pub(super) fn new() -> Upkeep {
        Upkeep {
            updates: Vec::new(),
            offers: Offers::default(),
            statuses: ReplicaStatuses::default(),
            redefinitions: Redefinitions::default(),
            founder_wait_since: BTreeMap::new(),
            needs_repair: true,
            size_wait: None,
        }
    }

    pub(crate) fn handle_updates(&mut self, from: Peer, updates: Vec<StatusUpdate>) {
        if self.updates.len() < UPDATES_MAX {
            self.updates
                .extend(updates.into_iter().map(|update| (from, update)));
        }
    }

    /// The streams whose wait has lasted long enough to be reported.
    pub(crate) fn waits(&self) -> impl Iterator<Item = &LeaderlessReport> {
        self.statuses.waits()
    }

    pub(crate) fn handle_server_change(&mut self) {
        self.needs_repair = true;
    }

    /// Adds the changes that are due to a round, which is the meta leader's next batch of catalog
    /// changes.
    pub(super) fn add_to_round(
        &mut self,
        pending_responses: &mut PendingResponses,
        round: &mut RoundContext<'_>,
        changes: &mut CatalogChangeSet,
    ) {
        assert!(changes.is_empty(), "upkeep comes first in a round");
        servers::admit_servers(round, changes);
        if !changes.is_empty() || round.catalog.servers.is_empty() {
            return;
        }

        adoption::update_offers(&mut self.offers, round);
        self.statuses.expire(round.context.time.now);
        let count = self.updates.len().min(CHANGES_PER_ROUND_MAX);
        let updates: Vec<_> = self.updates.drain(..count).collect();
        round.context.has_work |= !self.updates.is_empty();
        for (from, update) in updates {
            self.apply_update(from, update, pending_responses, round, changes);
        }
        self.check_founders(round, changes);

        let size_wait = SizeWait {
            sizes_revision: round.view.usage.sizes_revision,
            has_timed_out: round.time_as_leader >= ABSENT_WAIT,
        };
        self.needs_repair |= self.size_wait.is_some_and(|earlier| earlier != size_wait);
        if changes.is_empty() && self.needs_repair {
            let is_waiting = servers::repair_streams(round, changes);
            self.size_wait = is_waiting.then_some(size_wait);
            self.needs_repair = !changes.is_empty();
        }

        self.redefinitions
            .add_to_round(round.catalog, changes, &mut round.context.outbox);
    }

    fn apply_update(
        &mut self,
        from: Peer,
        update: StatusUpdate,
        pending_responses: &mut PendingResponses,
        round: &mut RoundContext<'_>,
        changes: &mut CatalogChangeSet,
    ) {
        let new = match update {
            StatusUpdate::Report(report) => {
                let stream = round.pending_stream(report.number, changes);
                let new = stream.and_then(|stream| stream.apply_report(&report));
                self.statuses.remove(report.number);
                if new.is_some()
                    && let Some(error) = report.refusal
                {
                    pending_responses.record_rejection(report.number, error);
                }
                new
            }
            StatusUpdate::Gone(number) => {
                let stream = round.pending_stream(number, changes);
                stream.and_then(|stream| without_holder(stream, from))
            }
            StatusUpdate::Decline(number) => {
                let committed = round.catalog.servers.get(&from);
                if let Some(record) = changes.servers.get(&from).or(committed)
                    && !record.declined.contains(&number)
                {
                    let mut record = record.clone();
                    record.declined.push(number);
                    changes.servers.insert(from, record);
                }
                None
            }
            StatusUpdate::Replica(status) => {
                self.statuses.handle_status(from, status, round, changes)
            }
            StatusUpdate::Adopt(stream) => {
                let new = adoption::handle_offer(
                    from,
                    *stream,
                    &mut self.offers,
                    pending_responses,
                    round,
                    changes,
                );
                // A stream restored from the archive arrives with one replica, and may need more.
                self.needs_repair |= new.as_ref().is_some_and(|stream| stream.replicas() > 1);
                new
            }
        };

        if let Some(new) = new {
            changes.put(new);
        }
    }

    /// Gives up on founders that have failed. A stream that is still being created can be deleted,
    /// because no client knows of it yet.
    fn check_founders(&mut self, round: &RoundContext<'_>, changes: &mut CatalogChangeSet) {
        let catalog = &*round.catalog;
        let now = round.context.time.now;
        self.founder_wait_since
            .retain(|number, _| catalog.unfounded.contains(number));

        for number in &catalog.unfounded {
            let Some(stream) = catalog.streams.get(number) else {
                continue;
            };
            let Some((founder, boot_id)) = stream.founder else {
                continue;
            };
            if changes.streams.contains_key(number) {
                continue;
            }

            let servers = &round.context.known_peers.servers;
            let server = servers.get(&founder).filter(|server| server.is_up);
            let is_down = server.is_none();
            let has_restarted = server.is_some_and(|server| server.boot != boot_id);

            // Founding a new group for an existing stream may take a long time, so count only the
            // time during which the founder is down.
            let since = self.founder_wait_since.entry(*number).or_insert(now);
            if stream.phase != Phase::Creating && !is_down {
                *since = now;
            }
            let waited = now.since(*since);

            let has_timed_out = waited > CREATION_TIMEOUT && stream.restore_for.is_none();
            if stream.phase == Phase::Creating && (has_restarted || is_down || has_timed_out) {
                changes.put(Assignment {
                    phase: Phase::Deleted,
                    ..Assignment::clone(stream)
                });
            } else if has_restarted || is_down && waited > ABSENT_WAIT {
                changes.put(Assignment {
                    founder: None,
                    ..Assignment::clone(stream)
                });
            }
        }
    }
}

/// The stream after `server` has removed its files. Returns `None` if that changes nothing, or if
/// the server must run a replica again.
fn without_holder(stream: &Assignment, server: Peer) -> Option<Assignment> {
    if !stream.holders.contains(&server) || stream.is_active_on(server) {
        return None;
    }
    let mut new = stream.clone();
    new.holders.retain(|peer| *peer != server);
    Some(new)
}
