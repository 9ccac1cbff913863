//! Holds the streams found in the store at startup, until they are given to a host (the part that
//! runs an account's streams on one shard). *Control path.*
//!
//! The streams wait until the catalog (the meta group's replicated state) has caught up. Each is
//! then given to a host, or offered for adoption if it has never been in a cluster, or *left out*:
//! it is not run, and its files stay untouched.
//!
//! Invariant: no stream is added after startup.

use super::catalog::Catalog;
use super::context::Context;
use super::heartbeat::Declined;
use super::left_out::{self, LeftOut, REPORTED_MAX, Reason};
use super::outbox::Outbox;
use super::removals::Removals;
use std::collections::{BTreeMap, btree_map};
use std::sync::Arc;
use trunkline_api::patterns::Comparison;
use trunkline_base::budget::Meter;
use trunkline_base::log::Level;
use trunkline_jetstream::catalog::Entry;
use trunkline_jetstream::cluster::messages::{RecoveredFiles, StatusUpdate};
use trunkline_jetstream::cluster::report::ExcludedStreamReport;
use trunkline_jetstream::cluster::{Assignment, Phase};
use trunkline_jetstream::restored::Restored;
use trunkline_jetstream::stream::has_been_in_cluster;
use trunkline_log::StreamDirectory;
use trunkline_wal::Replay;

#[derive(Debug, Default)]
pub(super) struct FoundStreams {
    /// The streams not yet given to a host, by number.
    unclaimed: BTreeMap<u64, Unclaimed>,
    /// Streams that the cluster does not run from the local files. The files stay untouched.
    left_out: BTreeMap<u64, LeftOut>,
}

#[derive(Debug)]
struct Unclaimed {
    files: RecoveredFiles,
    /// The stream's stored configuration and creation time. `None` if they cannot be read.
    entry: Option<Entry>,
    has_been_in_cluster: bool,
}

impl Unclaimed {
    fn is_adoptable(&self) -> bool {
        !self.has_been_in_cluster && self.entry.is_some()
    }

    fn last_sequence(&self) -> u64 {
        match &self.files.restored {
            Restored::Read(opened) => opened.log.state().last,
            Restored::Unread(checkpoint, _) => checkpoint.state.last,
            Restored::Offline(_) | Restored::Unlisted => 0,
        }
    }
}

impl FoundStreams {
    /// Pairs streams with their Raft members. Removes incompletely created streams, and members
    /// without a stream.
    pub(super) fn new(
        streams: Vec<(Arc<StreamDirectory>, Restored)>,
        mut replay: Replay,
        removals: &mut Removals,
        outbox: &mut Outbox,
    ) -> FoundStreams {
        let mut found = FoundStreams::default();
        for (directory, restored) in streams {
            let number = directory.number;
            let is_unfinished = matches!(&restored, Restored::Read(opened)
                if opened.states.is_empty() && opened.log.state().last == 0);
            let member = replay.members.remove(&number);
            let states = restored.states();
            let entry = states.as_deref().and_then(Entry::read);
            let has_been_in_cluster = states.is_some_and(|it| has_been_in_cluster(&it))
                || member.is_some()
                || replay.lost.contains(&number);
            let files = RecoveredFiles {
                directory,
                restored,
                member,
            };
            if is_unfinished {
                removals.remove_found(files);
            } else if let btree_map::Entry::Vacant(slot) = found.unclaimed.entry(number) {
                let unclaimed = Unclaimed {
                    files,
                    entry,
                    has_been_in_cluster,
                };
                slot.insert(unclaimed);
            } else {
                let StreamDirectory {
                    account, stream, ..
                } = &*files.directory;
                let text = format!(
                    "Stream {stream:?} of account {account:?} is not loaded, and its files are \
                     kept: another stream has the same number"
                );
                outbox.log(Level::Warn, text);
            }
        }
        for (stream, member) in &replay.members {
            removals.remove_member(*stream, member);
        }
        found
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unclaimed.is_empty()
    }

    pub(super) fn contains(&self, number: u64) -> bool {
        self.unclaimed.contains_key(&number)
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = u64> {
        self.unclaimed.keys().copied()
    }

    pub(super) fn left_out(&self) -> impl Iterator<Item = u64> {
        self.left_out.keys().copied()
    }

    /// The directories of the streams that are not left out.
    pub(super) fn undecided(&self) -> impl Iterator<Item = &StreamDirectory> {
        let all = self.unclaimed.values().map(|it| &*it.files.directory);
        all.filter(|it| !self.left_out.contains_key(&it.number))
    }

    /// The streams that have never been in a cluster, and are not left out.
    pub(super) fn awaiting_adoption(&self) -> impl Iterator<Item = (&StreamDirectory, &Entry)> {
        let all = self.unclaimed.iter();
        let all =
            all.filter(|(number, it)| it.is_adoptable() && !self.left_out.contains_key(number));
        all.filter_map(|(_, it)| Some((&*it.files.directory, it.entry.as_ref()?)))
    }

    pub(super) fn has_clustered_streams(&self) -> bool {
        self.unclaimed
            .values()
            .any(|stream| stream.has_been_in_cluster)
    }

    /// Hands over a stream's files, for a host or for removal.
    pub(super) fn claim(&mut self, number: u64) -> Option<RecoveredFiles> {
        self.unclaimed
            .remove(&number)
            .map(|unclaimed| unclaimed.files)
    }

    /// Records that a host has stopped this stream but kept its files, because the catalog does not
    /// place it here.
    pub(super) fn mark_abandoned(&mut self, stream: &Assignment) {
        let left_out = LeftOut {
            account: stream.account.clone(),
            stream: stream.name().to_owned(),
            reason: Reason::Unplaced,
        };
        self.left_out.insert(stream.number, left_out);
    }

    /// Records that the catalog lists this server as a holder of the stream, so the stream is not
    /// left out.
    pub(super) fn mark_placed(&mut self, number: u64) {
        self.left_out.remove(&number);
    }

    /// Handles a found stream that the catalog does not place on this server: offers it to the
    /// cluster for adoption, or leaves it out. Returns the update to send to the meta leader.
    pub(super) fn offer(
        &mut self,
        number: u64,
        catalog: &mut Catalog,
        context: &mut Context,
    ) -> Option<StatusUpdate> {
        let unclaimed = self.unclaimed.get(&number)?;
        let directory = Arc::clone(&unclaimed.files.directory);
        let local_peer = context.known_peers.me;
        let meter = Meter::default();
        let is_declined = catalog
            .servers
            .get(&local_peer)
            .is_some_and(|it| it.declined.contains(&number));
        let previous_reason = self.left_out.get(&number).map(|it| it.reason);
        // The stream is no longer declined, because an operator has requested its adoption.
        if !is_declined
            && matches!(
                previous_reason,
                Some(Reason::Conflict {
                    is_declined: true,
                    ..
                })
            )
        {
            self.left_out.remove(&number);
        }
        let account = &directory.account;
        let last_seq = unclaimed.last_sequence();
        let reason = match &unclaimed.entry {
            _ if unclaimed.has_been_in_cluster => Reason::Unplaced,
            None => Reason::Unreadable,
            Some(Entry { config, created }) => {
                let comparison = Comparison::unlimited(&meter);
                let is_adoptable_now = !is_declined
                    && !self.left_out.contains_key(&number)
                    && catalog.stream_by_name(account, &config.name).is_none()
                    && !catalog.streams.contains_key(&number)
                    && (catalog.check_subjects_free(account, &config.subjects, &[], comparison))
                        .is_ok();
                if is_adoptable_now {
                    return Some(StatusUpdate::Adopt(Box::new(Assignment {
                        account: account.clone(),
                        number,
                        config: config.clone(),
                        created: *created,
                        phase: Phase::Ready,
                        revision: 1,
                        wanted: vec![local_peer],
                        active: vec![local_peer],
                        holders: vec![local_peer],
                        voters: vec![local_peer],
                        adopted_at: Some(last_seq),
                        ..Assignment::default()
                    })));
                }
                Reason::Conflict {
                    created: *created,
                    last_seq,
                    is_declined,
                }
            }
        };
        let account = account.clone();
        let stream = directory.stream.clone();
        self.leave_out(
            number,
            LeftOut {
                account,
                stream,
                reason,
            },
            catalog,
            &mut context.outbox,
        );
        // Have the catalog record the conflict. Otherwise this stream would be adopted once the
        // conflicting stream is deleted, and its old messages would reappear.
        matches!(
            reason,
            Reason::Conflict {
                is_declined: false,
                ..
            }
        )
        .then_some(StatusUpdate::Decline(number))
    }

    /// Marks a stream as left out, and logs that once.
    fn leave_out(
        &mut self,
        number: u64,
        left_out: LeftOut,
        catalog: &Catalog,
        outbox: &mut Outbox,
    ) {
        if !self.left_out.contains_key(&number) {
            let ExcludedStreamReport {
                account,
                stream,
                reason,
                ..
            } = left_out.explain(number, Some(catalog));
            let text = format!(
                "Stream {stream:?} of account {account:?} is not loaded, and its files are kept: \
                 {reason}"
            );
            outbox.log(Level::Warn, text);
        }
        self.left_out.insert(number, left_out);
    }

    /// The number of streams that this server offers for adoption, or will offer once its catalog
    /// has caught up.
    pub(super) fn offer_count(&self, catalog: Option<&Catalog>) -> usize {
        let is_in_catalog =
            |number: &u64| catalog.is_some_and(|it| it.streams.contains_key(number));
        let streams = self.unclaimed.iter();
        streams
            .filter(|(number, it)| it.is_adoptable() && !is_in_catalog(number))
            .filter(|(number, _)| !self.left_out.contains_key(number))
            .count()
    }

    pub(super) fn declined(&self) -> Vec<Declined> {
        let all = self
            .left_out
            .iter()
            .filter_map(|(number, it)| match it.reason {
                Reason::Conflict {
                    last_seq,
                    is_declined: true,
                    ..
                } => Some(Declined {
                    key: left_out::stream_key(&it.account, &it.stream),
                    number: *number,
                    last: last_seq,
                }),
                _ => None,
            });
        all.take(REPORTED_MAX).collect()
    }

    /// Lists the streams that are left out. If this server cannot join its cluster (`is_shut_out`),
    /// all of its streams are.
    pub(super) fn report(
        &self,
        catalog: Option<&Catalog>,
        is_shut_out: bool,
    ) -> Vec<ExcludedStreamReport> {
        let directories = self.unclaimed.values().map(|it| &it.files.directory);
        let shut_out = directories.filter(|_| is_shut_out).map(|directory| {
            let left_out = LeftOut {
                account: directory.account.clone(),
                stream: directory.stream.clone(),
                reason: Reason::ShutOut,
            };
            left_out.explain(directory.number, catalog)
        });
        let reports = self.left_out.iter();
        let reports = reports.map(|(number, left_out)| left_out.explain(*number, catalog));
        reports.chain(shut_out).take(REPORTED_MAX).collect()
    }
}
