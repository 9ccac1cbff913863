//! Collects the statuses of leaderless replicas, and restarts their Raft groups from one replica,
//! the *founder*. *Control path.*
//!
//! Invariant: a stream has an entry only while it has a status, and a status is valid only for the
//! revision and group that its replica knew when sending it.

use super::restart::{RestartSituation, Verdict, Wait};
use super::round::RoundContext;
use crate::catalog::CatalogChangeSet;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::backoff::Backoff;
use trunkline_base::clock::MonoTime;
use trunkline_base::log::Level;
use trunkline_consensus::{ABSENT_WAIT, Peer, Peers};
use trunkline_jetstream::cluster::messages::ReplicaStatus;
use trunkline_jetstream::cluster::report::LeaderlessReport;
use trunkline_jetstream::cluster::{Assignment, Phase};

#[derive(Debug, Default)]
pub(super) struct ReplicaStatuses {
    /// Keyed by stream number.
    streams: BTreeMap<u64, LeaderlessStream>,
    /// Backoff for recently restarted streams, because a founder may fail repeatedly.
    restarts: BTreeMap<u64, Backoff>,
}

/// A stream without a leader.
#[derive(Debug, Default)]
struct LeaderlessStream {
    /// Each status with its arrival time.
    statuses: BTreeMap<Peer, (ReplicaStatus, MonoTime)>,
    /// What the stream is waiting for, and since when.
    wait: Option<(Wait, MonoTime)>,
    /// Since when the stream has been waiting for any absent replicas.
    absent_since: Option<MonoTime>,
    /// The report on the wait, once it has lasted long enough to be logged.
    reported_wait: Option<LeaderlessReport>,
}

/// How long a status stays valid. A leaderless replica repeats its status every second.
const STATUS_TTL: Duration = Duration::from_millis(2500);
/// A wait is logged after this long. Shorter waits are normal whenever a cluster starts.
const LOG_DELAY: Duration = Duration::from_secs(3);

impl ReplicaStatuses {
    pub(super) fn contains(&self, number: u64) -> bool {
        let stream = self.streams.get(&number);
        debug_assert!(stream.is_none_or(|stream| !stream.statuses.is_empty()));
        stream.is_some()
    }

    /// Forgets a stream that has a leader again.
    pub(super) fn remove(&mut self, number: u64) {
        self.streams.remove(&number);
    }

    pub(super) fn expire(&mut self, now: MonoTime) {
        self.restarts.retain(|_, backoff| !backoff.has_expired(now));
        self.streams.retain(|_, stream| {
            stream
                .statuses
                .retain(|_, (_, at)| now.since(*at) < STATUS_TTL);
            !stream.statuses.is_empty()
        });
    }

    /// The streams whose wait has lasted long enough to be reported.
    pub(super) fn waits(&self) -> impl Iterator<Item = &LeaderlessReport> {
        self.streams
            .values()
            .filter_map(|stream| stream.reported_wait.as_ref())
    }

    /// Records a status. Returns the stream's new assignment if its group can now make progress.
    pub(super) fn handle_status(
        &mut self,
        from: Peer,
        status: ReplicaStatus,
        round: &mut RoundContext<'_>,
        changes: &CatalogChangeSet,
    ) -> Option<Assignment> {
        if status.has_leader {
            self.remove(status.number);
            return None;
        }

        let stream = round.pending_stream(status.number, changes)?.clone();
        let current_version = (stream.revision, stream.group);
        if status.knows != current_version || !stream.is_active_on(from) {
            return None;
        }
        if let Some((founder, _)) = stream.founder {
            // The founder sends its status only if founding has failed.
            let has_failed = from == founder && status.has_given_up_founding;
            return has_failed.then_some(Assignment {
                founder: None,
                ..stream
            });
        }

        let now = round.context.time.now;
        let entry = self.streams.entry(stream.number).or_default();
        entry.statuses.insert(from, (status, now));
        let statuses: BTreeMap<Peer, ReplicaStatus> = entry
            .statuses
            .iter()
            .filter(|(_, (status, _))| status.knows == current_version)
            .map(|(peer, (status, _))| (*peer, status.clone()))
            .collect();

        let known_peers = &round.context.known_peers;
        let has_waited = entry
            .absent_since
            .is_some_and(|since| since.after(ABSENT_WAIT) <= now);
        let mut silent = stream
            .active
            .iter()
            .filter(|peer| !statuses.contains_key(peer));
        let situation = RestartSituation {
            stream: &stream,
            statuses: &statuses,
            may_return: &|peer| round.may_return(peer),
            is_overdue: has_waited || silent.all(|peer| known_peers.is_overdue(*peer)),
            continues_without_majority: known_peers.continues_without_majority,
        };

        match situation.decide() {
            Verdict::Wait(wait) => {
                entry.record_wait(wait, &stream, round);
                None
            }
            Verdict::CloseGroup => Some(Assignment {
                phase: Phase::Restarting,
                closed_group: Some(stream.group),
                group: stream.group + 1,
                ..stream
            }),
            Verdict::FoundGroup {
                founder,
                group,
                loss,
            } => {
                let backoff = self.restarts.entry(stream.number).or_default();
                if !backoff.try_attempt(now) {
                    return None;
                }
                self.streams.remove(&stream.number);

                let mut new = Assignment {
                    phase: Phase::Restarting,
                    committed: 0,
                    group,
                    founder: Some((founder, round.context.boot_id_of(founder))),
                    loss,
                    witnesses: None,
                    ..stream.clone()
                };
                if loss.is_some() {
                    record_absent(&mut new, &situation);
                }
                log_restart(&new, founder, round);
                Some(new)
            }
        }
    }
}

/// Records in `new` the replicas that a restart with a loss leaves behind.
fn record_absent(new: &mut Assignment, situation: &RestartSituation<'_>) {
    let old = situation.stream;
    for peer in &old.holders {
        if !situation.statuses.contains_key(peer) && !old.bypassed.contains(peer) {
            new.bypassed.push(*peer);
        }
    }

    // Witnesses are the absent voters whose logs could later rule out the loss. If the stream
    // already has a loss, they cannot rule out both, so none are recorded.
    if old.loss.is_none() {
        new.witnesses = situation.witnesses();
    }
}

fn log_restart(stream: &Assignment, founder: Peer, round: &mut RoundContext<'_>) {
    let name = stream.name();
    let account = &stream.account;
    let server = round.context.known_peers.name(founder);
    let mut text =
        format!("Stream {name:?} of account {account:?} continues from its replica on {server:?}");
    if stream.loss.is_some() {
        text += ", which may lack acknowledged messages";
    }
    round.context.outbox.log(Level::Warn, text);
}

impl LeaderlessStream {
    /// Tracks how long a wait has lasted, and logs a long one.
    fn record_wait(&mut self, wait: Wait, stream: &Assignment, round: &mut RoundContext<'_>) {
        let now = round.context.time.now;
        // After the group is closed, the replicas need a moment to resend their statuses.
        let is_still_absent = matches!(wait, Wait::Absent(_)) || stream.closed_group.is_some();
        self.absent_since = is_still_absent.then(|| self.absent_since.unwrap_or(now));

        if let Some((previous, _)) = &self.wait
            && *previous != wait
        {
            self.wait = None;
            self.reported_wait = None;
        }
        let (wait, since) = self.wait.get_or_insert((wait, now));
        if self.reported_wait.is_none()
            && now.since(*since) >= LOG_DELAY
            && let Some(reason) = describe_wait(wait, &round.context.known_peers)
        {
            let name = stream.name();
            let account = &stream.account;
            let text = format!("Stream {name:?} of account {account:?} {reason}");
            round.context.outbox.log(Level::Error, text);
            self.reported_wait = Some(LeaderlessReport {
                account: account.clone(),
                stream: name.to_owned(),
                reason,
            });
        }
    }
}

/// Describes a wait, as the predicate of a sentence about the stream. Returns `None` for an
/// election, which is simply retried.
fn describe_wait(wait: &Wait, known_peers: &Peers) -> Option<String> {
    Some(match wait {
        Wait::Election => return None,
        Wait::Majority(absent) => format!(
            "is waiting for {}: too few of its replicas are running",
            known_peers.format_names(absent)
        ),
        Wait::Absent(absent) => format!(
            "is waiting for {}, which may have messages that the other replicas lack. After a \
             minute, it continues without these messages, and reports a loss",
            known_peers.format_names(absent)
        ),
        Wait::Operator { empty, absent } => {
            let servers: Vec<Peer> = empty.iter().chain(absent).copied().collect();
            let awaited = if servers.is_empty() {
                String::new()
            } else {
                format!(" for the data of {}", known_peers.format_names(&servers))
            };
            format!(
                "has lost data on a majority of its replicas, and is waiting{awaited}. To continue \
                 with the remaining data, remove one of its peers, or set `on_lost_majority: \
                 continue`"
            )
        }
        Wait::Files => {
            "is waiting until one of its servers can open its files. If they are damaged on all \
             servers, put intact files back, or delete the stream and restore a backup"
                .to_owned()
        }
    })
}
