//! The changes that the meta leader makes without a request: in response to the servers' status
//! updates, and to servers joining and leaving. *Control path.*
//!
//! Invariant: a round that changes the set of admitted servers changes nothing else.

use super::awaited::AwaitedAnswers;
use super::offers::Offers;
use super::redefinitions::Redefinitions;
use super::round::{CHANGES_A_ROUND, RoundContext};
use super::statuses::ReplicaStatuses;
use super::{adoption, servers};
use crate::catalog::CatalogChangeSet;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_consensus::{ABSENT_WAIT, Peer};
use trunkline_jetstream::cluster::messages::StatusUpdate;
use trunkline_jetstream::cluster::report::WaitReport;
use trunkline_jetstream::cluster::{Assignment, Phase};

#[derive(Debug)]
pub(crate) struct Upkeep {
    updates: Vec<(Peer, StatusUpdate)>,
    pub(super) offers: Offers,
    pub(super) statuses: ReplicaStatuses,
    pub(crate) redefinitions: Redefinitions,
    /// For each stream that is waiting for its founder (the server that creates the stream, or its
    /// new Raft group), when the wait was first observed.
    creating: BTreeMap<u64, Now>,
    /// Servers have joined, left or changed, so any stream may need repair.
    must_review: bool,
}

/// Maximum number of pending updates. Servers resend the dropped ones.
const UPDATES_MAX: usize = 1 << 16;
const CREATION_MAX: Duration = Duration::from_secs(10);

impl Upkeep {
    pub(super) fn new() -> Upkeep {
        Upkeep {
            updates: Vec::new(),
            offers: Offers::default(),
            statuses: ReplicaStatuses::default(),
            redefinitions: Redefinitions::default(),
            creating: BTreeMap::new(),
            must_review: true,
        }
    }

    pub(crate) fn handle_updates(&mut self, from: Peer, updates: Vec<StatusUpdate>) {
        if self.updates.len() < UPDATES_MAX {
            self.updates
                .extend(updates.into_iter().map(|update| (from, update)));
        }
    }

    /// The streams whose wait has lasted long enough to be reported.
    pub(crate) fn waits(&self) -> impl Iterator<Item = &WaitReport> {
        self.statuses.waits()
    }

    pub(crate) fn handle_server_change(&mut self) {
        self.must_review = true;
    }

    /// Adds the changes that are due to a round, which is the meta leader's next batch of catalog
    /// changes.
    pub(super) fn draft(
        &mut self,
        awaited: &mut AwaitedAnswers,
        round: &mut RoundContext<'_>,
        draft: &mut CatalogChangeSet,
    ) {
        assert!(draft.is_empty(), "upkeep comes first in a round");
        servers::admit(round, draft);
        if !draft.is_empty() || round.catalog.servers.is_empty() {
            return;
        }
        adoption::review_offers(&mut self.offers, round);
        self.statuses.expire(round.context.time.now);
        let count = self.updates.len().min(CHANGES_A_ROUND);
        let updates: Vec<_> = self.updates.drain(..count).collect();
        round.context.has_work |= !self.updates.is_empty();
        for (from, update) in updates {
            self.draft_update(from, update, awaited, round, draft);
        }
        self.watch_founders(round, draft);
        if draft.is_empty() && self.must_review {
            servers::repair_streams(round, draft);
            self.must_review = !draft.is_empty();
        }
        self.redefinitions
            .draft(round.catalog, draft, &mut round.context.outbox);
    }

    fn draft_update(
        &mut self,
        from: Peer,
        update: StatusUpdate,
        awaited: &mut AwaitedAnswers,
        round: &mut RoundContext<'_>,
        draft: &mut CatalogChangeSet,
    ) {
        let new = match update {
            StatusUpdate::Report(report) => {
                let new = round
                    .drafted(report.number, draft)
                    .and_then(|it| it.after(&report));
                self.statuses.forget(report.number);
                if let Some(error) = report.refusal.filter(|_| new.is_some()) {
                    awaited.record_refusal(report.number, error);
                }
                new
            }
            StatusUpdate::Gone(number) => {
                let stream = round.drafted(number, draft);
                stream
                    .filter(|it| it.holders.contains(&from) && !it.is_active_on(from))
                    .map(|it| {
                        let holders = it
                            .holders
                            .iter()
                            .copied()
                            .filter(|peer| *peer != from)
                            .collect();
                        Assignment {
                            holders,
                            ..it.clone()
                        }
                    })
            }
            StatusUpdate::Decline(number) => {
                let record = draft
                    .servers
                    .get(&from)
                    .or_else(|| round.catalog.servers.get(&from));
                if let Some(mut record) =
                    record.filter(|it| !it.declined.contains(&number)).cloned()
                {
                    record.declined.push(number);
                    draft.servers.insert(from, record);
                }
                None
            }
            StatusUpdate::Replica(status) => {
                self.statuses.handle_status(from, status, round, draft)
            }
            StatusUpdate::Adopt(stream) => {
                let new =
                    adoption::handle_offer(from, *stream, &mut self.offers, awaited, round, draft);
                // A stream restored from the archive arrives with one replica, and may need more.
                self.must_review |= new.as_ref().is_some_and(|it| it.replicas() > 1);
                new
            }
        };
        new.into_iter().for_each(|new| draft.put(new));
    }

    /// Gives up on founders that have failed. A stream that is still being created can be deleted,
    /// because no client knows of it yet.
    fn watch_founders(&mut self, round: &RoundContext<'_>, draft: &mut CatalogChangeSet) {
        let catalog = &*round.catalog;
        let now = round.context.time.now;
        self.creating
            .retain(|number, _| catalog.unfounded.contains(number));
        for stream in catalog
            .unfounded
            .iter()
            .filter_map(|it| catalog.streams.get(it))
        {
            let Some((founder, boot)) = stream
                .founder
                .filter(|_| !draft.streams.contains_key(&stream.number))
            else {
                continue;
            };
            let server = round
                .context
                .known_peers
                .servers
                .get(&founder)
                .filter(|server| server.is_up);
            let has_restarted = server.is_some_and(|server| server.boot != boot);
            let since = self.creating.entry(stream.number).or_insert(now);
            // Founding a new group for an existing stream may take a long time, so count only the
            // time during which the founder is down.
            if stream.phase != Phase::Creating && server.is_some() {
                *since = now;
            }
            let since = *since;
            let is_late = now.since(since) > CREATION_MAX && stream.restore_for.is_none();
            if stream.phase == Phase::Creating && (has_restarted || server.is_none() || is_late) {
                draft.put(Assignment {
                    phase: Phase::Deleted,
                    ..(**stream).clone()
                });
            } else if has_restarted || server.is_none() && now.since(since) > ABSENT_WAIT {
                draft.put(Assignment {
                    founder: None,
                    ..(**stream).clone()
                });
            }
        }
    }
}
