//! The statuses of replicas that have no leader, and the restart of their groups. *Control path.*
//!
//! Invariant: a stream has an entry only while it has a status, and a status counts only for the
//! revision and the group that its replica knew.

use super::restart::{self, Step, Verdict};
use super::round::RoundContext;
use crate::cluster::messages::ReplicaStatus;
use crate::cluster::{Assignment, Phase};
use crate::coordinator::catalog::Draft;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::log::Level;
use trunkline_consensus::Peer;

#[derive(Debug, Default)]
pub(super) struct ReplicaStatuses {
    /// By the number of the stream, each with the time at which it came.
    streams: BTreeMap<u64, BTreeMap<Peer, (ReplicaStatus, Now)>>,
}

/// A replica without a leader repeats its status each second.
const STATUS_FOR: Duration = Duration::from_millis(2500);

impl ReplicaStatuses {
    pub(super) fn has(&self, number: u64) -> bool {
        let statuses = self.streams.get(&number);
        debug_assert!(statuses.is_none_or(|all| !all.is_empty()));
        statuses.is_some()
    }

    /// A stream has a leader again.
    pub(super) fn forget(&mut self, number: u64) {
        self.streams.remove(&number);
    }

    pub(super) fn expire(&mut self, now: Now) {
        self.streams.retain(|_, all| {
            all.retain(|_, (_, at)| now.since(*at) < STATUS_FOR);
            !all.is_empty()
        });
    }

    /// Records a status, and returns the stream's new assignment if its group can go on now.
    pub(super) fn handle_status(
        &mut self,
        from: Peer,
        status: ReplicaStatus,
        round: &mut RoundContext<'_>,
        draft: &Draft,
    ) -> Option<Assignment> {
        let stream = round.drafted(status.number, draft)?.clone();
        let knows = (stream.revision, stream.group);
        if status.knows != knows || stream.founder.is_some() || !stream.is_active_on(from) {
            return None;
        }
        let all = self.streams.entry(stream.number).or_default();
        all.insert(from, (status, round.context.time.now));
        let heard = all.iter().filter(|(_, (it, _))| it.knows == knows);
        let heard: BTreeMap<Peer, ReplicaStatus> =
            heard.map(|(peer, (it, _))| (*peer, it.clone())).collect();
        let (name, account) = (stream.name(), &stream.account);
        let step = match restart::judge(&stream, &heard) {
            Verdict::Wait => restart::without_absent(&stream, &heard, |it| round.may_return(it))?,
            Verdict::NeedsOperator => {
                round.context.outbox.log_once(&format!(
                    "Stream {name:?} of account {account:?} has lost data on a majority of its \
                     replicas, and waits. To go on with what is left, remove one of its peers"
                ));
                return None;
            }
            Verdict::Found(founder, group) => Step::Found(founder, group),
        };
        self.streams.remove(&stream.number);
        Some(match step {
            Step::Close => Assignment {
                phase: Phase::Restarting,
                closed_group: Some(stream.group),
                group: stream.group + 1,
                ..stream
            },
            Step::Found(founder, group) => {
                let server = round.context.known_peers.name(founder);
                let text = format!(
                    "Stream {name:?} of account {account:?} goes on from its replica on {server:?}"
                );
                round.context.outbox.log(Level::Warn, text);
                Assignment {
                    phase: Phase::Restarting,
                    committed: 0,
                    group,
                    founder: Some((founder, round.context.boot_of(founder))),
                    ..stream
                }
            }
        })
    }
}
