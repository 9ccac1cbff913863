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
use trunkline_base::log::Level;
use trunkline_consensus::Peer;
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

    /// The record under which the cluster would run the stream, on this server alone.
    fn to_assignment(&self, entry: &Entry, local_peer: Peer) -> Assignment {
        Assignment {
            account: self.files.directory.account.clone(),
            number: self.files.directory.number,
            config: entry.config.clone(),
            created: entry.created,
            phase: Phase::Ready,
            revision: 1,
            wanted: vec![local_peer],
            active: vec![local_peer],
            holders: vec![local_peer],
            voters: vec![local_peer],
            adopted_at: Some(self.last_sequence()),
            ..Assignment::default()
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
            let has_been_in_cluster = states.is_some_and(|states| has_been_in_cluster(&states))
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

        // The remaining members have no stream.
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
        self.unclaimed
            .values()
            .map(|stream| &*stream.files.directory)
            .filter(|directory| !self.left_out.contains_key(&directory.number))
    }

    /// The streams that have never been in a cluster, and are not left out.
    pub(super) fn awaiting_adoption(&self) -> impl Iterator<Item = (&StreamDirectory, &Entry)> {
        self.unclaimed
            .iter()
            .filter(|(number, stream)| stream.is_adoptable() && !self.left_out.contains_key(number))
            .filter_map(|(_, stream)| Some((&*stream.files.directory, stream.entry.as_ref()?)))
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
        let left_out = LeftOut::new(&stream.account, stream.name(), Reason::Unplaced);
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
        let directory = &unclaimed.files.directory;
        let local_peer = context.known_peers.me;
        let record = catalog.servers.get(&local_peer);
        let is_declined = record.is_some_and(|record| record.declined.contains(&number));

        // The stream is no longer declined, because an operator has requested its adoption.
        if !is_declined
            && let Some(left_out) = self.left_out.get(&number)
            && let Reason::Conflict { is_declined, .. } = left_out.reason
            && is_declined
        {
            self.left_out.remove(&number);
        }

        let last_seq = unclaimed.last_sequence();
        let mut update = None;
        let reason = if unclaimed.has_been_in_cluster {
            Reason::Unplaced
        } else if let Some(entry) = &unclaimed.entry {
            if !is_declined
                && !self.left_out.contains_key(&number)
                && catalog.can_adopt(&directory.account, number, &entry.config)
            {
                let stream = unclaimed.to_assignment(entry, local_peer);
                return Some(StatusUpdate::Adopt(Box::new(stream)));
            }
            // Have the catalog record the conflict. Otherwise this stream would be adopted once the
            // conflicting stream is deleted, and its old messages would reappear.
            if !is_declined {
                update = Some(StatusUpdate::Decline(number));
            }
            Reason::Conflict {
                created: entry.created,
                last_seq,
                is_declined,
            }
        } else {
            Reason::Unreadable
        };

        let left_out = LeftOut::new(&directory.account, &directory.stream, reason);
        self.leave_out(number, left_out, catalog, &mut context.outbox);
        update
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
            let LeftOut {
                account, stream, ..
            } = &left_out;
            let reason = left_out.explain(number, Some(catalog)).reason;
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
        self.awaiting_adoption()
            .filter(|(directory, _)| {
                catalog.is_none_or(|catalog| !catalog.streams.contains_key(&directory.number))
            })
            .count()
    }

    pub(super) fn declined(&self) -> Vec<Declined> {
        self.left_out
            .iter()
            .filter_map(|(number, left_out)| match left_out.reason {
                Reason::Conflict {
                    last_seq,
                    is_declined: true,
                    ..
                } => Some(Declined {
                    key: left_out::stream_key(&left_out.account, &left_out.stream),
                    number: *number,
                    last: last_seq,
                }),
                _ => None,
            })
            .take(REPORTED_MAX)
            .collect()
    }

    /// Lists the streams that are left out. If this server cannot join its cluster (`is_shut_out`),
    /// all of its streams are.
    pub(super) fn report(
        &self,
        catalog: Option<&Catalog>,
        is_shut_out: bool,
    ) -> Vec<ExcludedStreamReport> {
        let mut reports = Vec::new();
        for (number, left_out) in self.left_out.iter().take(REPORTED_MAX) {
            reports.push(left_out.explain(*number, catalog));
        }

        if is_shut_out {
            for (number, stream) in self.unclaimed.iter().take(REPORTED_MAX - reports.len()) {
                let directory = &stream.files.directory;
                let left_out = LeftOut::new(&directory.account, &directory.stream, Reason::ShutOut);
                reports.push(left_out.explain(*number, catalog));
            }
        }
        reports
    }
}
