//! Decides whether to restart a stream's group that cannot elect a leader, and from which replica.
//! *Control path.* Performs no I/O.
//!
//! A restart takes two steps, each of which requires [`is_vote_won`]. The replicas' statuses lead
//! to [`Verdict::CloseGroup`], which is committed to the catalog. A replica that has seen that
//! entry never acts in the old group again, so its next status is a promise. Only promises lead to
//! [`Verdict::FoundGroup`], in which one replica, the *founder*, starts a new Raft group from its
//! data.
//!
//! | the responding replicas | result |
//! |---|---|
//! | prove that one of them has every committed entry | That replica founds a new group. |
//! | win the vote, and a majority has data | The best one does, and reports a possible loss. |
//! | win the vote, but too many are empty | The same, if an operator or the policy allows it. |
//! | are too few | They wait. |
//!
//! Before it accepts a loss, the group waits [`trunkline_consensus::ABSENT_WAIT`] for an absent
//! replica.
//!
//! A stream that was created while some of its servers were down, and then loses a replica that its
//! majority needs, resumes when an absent server starts. If replicas lose their data, it does not
//! wait for the absent servers, which never had any.
//!
//! Invariant: a stream that restarts from a replica that may lack an acknowledged message reports a
//! loss. The exception is a memory stream of which nothing is left.

use std::collections::BTreeMap;
use trunkline_api::config::Storage;
use trunkline_base::cold::SortCold;
use trunkline_consensus::{Members, Peer, Witnesses, is_vote_won, majority};
use trunkline_jetstream::cluster::messages::ReplicaStatus;
use trunkline_jetstream::cluster::{Assignment, Phase, TailLoss};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Wait(Wait),
    /// The replicas must leave their group, and then report their state again.
    CloseGroup,
    /// `founder` founds a new group with the number `group`.
    FoundGroup {
        founder: Peer,
        group: u64,
        loss: Option<TailLoss>,
    },
}

/// What a leaderless stream is waiting for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// Its members can elect a leader themselves.
    Election,
    /// It needs one of these servers for a majority.
    Majority(Vec<Peer>),
    /// These servers may have more entries than the others. This wait has a deadline.
    Absent(Vec<Peer>),
    /// The servers in `empty` have lost the stream's data, and the policy is to wait.
    Operator { empty: Vec<Peer>, absent: Vec<Peer> },
    /// No replica can open its files.
    Files,
}

/// A stream, and the statuses reported by its leaderless replicas.
pub(super) struct RestartSituation<'a> {
    pub(super) stream: &'a Assignment,
    pub(super) statuses: &'a BTreeMap<Peer, ReplicaStatus>,
    /// Returns whether a server has been down so briefly that even a lossless restart should wait
    /// for it.
    pub(super) may_return: &'a dyn Fn(Peer) -> bool,
    /// Whether the deadline of [`Wait::Absent`] has passed.
    pub(super) is_overdue: bool,
    pub(super) continues_without_majority: bool,
}

impl RestartSituation<'_> {
    pub(super) fn decide(&self) -> Verdict {
        let Some(newest) = self.newest() else {
            return Verdict::Wait(Wait::Election);
        };
        let quorum = majority(self.voter_count(newest));
        let absent = self.absent_voters(newest);
        if let Some(wait) = self.wait_for_election(newest, quorum, &absent) {
            return Verdict::Wait(wait);
        }

        let has_won_vote = self.has_won_vote(newest);
        if (!absent.is_empty() || !has_won_vote)
            && let Some(verdict) = self.restart_without_absent()
        {
            return verdict;
        }

        // A new group needs a founder, and the support of enough replicas.
        let Some((founder, best_replica)) = self.best_replica() else {
            return Verdict::Wait(Wait::Files);
        };
        let present = self.present_voters(newest);
        if !absent.is_empty() && present.len() < quorum {
            return Verdict::Wait(Wait::Majority(absent));
        }
        if !has_won_vote {
            return Verdict::Wait(Wait::Majority(self.silent_servers().collect()));
        }
        if absent.is_empty() && self.has_lost_nothing(newest, best_replica) {
            return self.restart(founder, newest, None);
        }

        // Data may be lost. Wait for the absent replicas, or for an operator.
        let stream = self.stream;
        let (with_data, empty): (Vec<Peer>, Vec<Peer>) = present
            .into_iter()
            .partition(|peer| self.statuses[peer].applied > 0);
        let may_lose_data = self.continues_without_majority
            || stream.is_forced
            || stream.config.storage == Storage::Memory
            // A single replica has no more to lose than a standalone server.
            || stream.active == [founder];
        if with_data.len() < quorum && !may_lose_data {
            return Verdict::Wait(Wait::Operator { empty, absent });
        }
        if !absent.is_empty() && !self.is_overdue {
            return Verdict::Wait(Wait::Absent(absent));
        }

        let is_flushed = |status: &ReplicaStatus| !status.is_torn || absent.is_empty();
        let loss = if self.has_all_committed(newest, best_replica, is_flushed, &[]) {
            Some(TailLoss::Unflushed)
        } else if stream.config.storage == Storage::Memory && best_replica.applied == 0 {
            None
        } else {
            Some(TailLoss::Unknown)
        };
        self.restart(founder, newest, loss)
    }

    /// The *witnesses*: the absent voters whose logs, together with the present ones, would rule
    /// out a loss.
    pub(super) fn witnesses(&self) -> Option<Witnesses> {
        let (newest, (_, best_replica)) = self.newest().zip(self.best_replica())?;
        let absent = self.absent_voters(newest);
        let members: Vec<u64> = newest
            .members
            .voters()
            .filter(|voter| absent.contains(&voter.peer))
            .map(|voter| voter.id)
            .collect();
        let would_prove =
            self.has_all_committed(newest, best_replica, |status| !status.is_suspect, &members);
        (!absent.is_empty() && members.len() == absent.len() && would_prove).then_some(Witnesses {
            survivor: best_replica.reach()?,
            term: u64::MAX,
            members,
        })
    }

    /// The status with the most recent log, and therefore the most recent membership.
    fn newest(&self) -> Option<&ReplicaStatus> {
        self.statuses.values().max_by_key(|status| {
            let has_data = status.applied > 0;
            (
                has_data,
                status.group,
                status.last_entry(),
                status.reach(),
                status.applied,
            )
        })
    }

    /// The servers that may be running a Raft member of the stream, and have not sent a status.
    fn silent_servers(&self) -> impl Iterator<Item = Peer> {
        let active = self.stream.active.iter().copied();
        active.filter(|peer| {
            !self.statuses.contains_key(peer) && !self.stream.given_up.contains(peer)
        })
    }

    /// Whether the silent servers cannot form a quorum. The group may have changed its membership
    /// without the catalog's knowledge, so the vote includes all servers that run a replica.
    fn has_won_vote(&self, newest: &ReplicaStatus) -> bool {
        let silent: Vec<Peer> = self.silent_servers().collect();
        let memberships = known_memberships(newest).map(|members| members.voters().count());
        let min_voters = memberships.fold(self.stream.min_replicas(), usize::min);
        is_vote_won(&self.stream.active, min_voters, |peer| {
            !silent.contains(&peer)
        })
    }

    /// The number of voters, including placeholders, which count towards the majority size.
    fn voter_count(&self, newest: &ReplicaStatus) -> usize {
        let latest = known_memberships(newest).next();
        latest.map_or(self.stream.voters.len(), |members| members.voters().count())
    }

    /// The voters that have responded, from the same list that [`RestartSituation::voter_count`]
    /// counts.
    fn present_voters(&self, newest: &ReplicaStatus) -> Vec<Peer> {
        let mut servers: Vec<Peer> = match known_memberships(newest).next() {
            Some(members) => members.voting_replicas().collect(),
            None => self.stream.voters.clone(),
        };
        servers.retain(|peer| self.statuses.contains_key(peer));
        servers.sort_cold();
        servers.dedup();
        servers
    }

    /// The silent servers that are voters in any known membership, and so may have committed
    /// entries.
    fn absent_voters(&self, newest: &ReplicaStatus) -> Vec<Peer> {
        let is_voter = |peer: &Peer| {
            let mut memberships = known_memberships(newest);
            self.stream.voters.contains(peer)
                || memberships.any(|members| members.voting_replicas().any(|voter| voter == *peer))
        };
        let mut absent: Vec<Peer> = self.silent_servers().filter(is_voter).collect();
        absent.sort_cold();
        absent
    }

    /// Whether `best_replica` has every committed entry. Each such entry is on a majority, so the
    /// newest log has it if fewer than a majority of the logs are unknown. A log is known if its
    /// status passes `is_trusted`. The members in `assumed` also count as known.
    fn has_all_committed(
        &self,
        newest: &ReplicaStatus,
        best_replica: &ReplicaStatus,
        is_trusted: impl Fn(&ReplicaStatus) -> bool,
        assumed: &[u64],
    ) -> bool {
        let is_covered = |members: &Members| {
            let trusted = self.statuses.values().filter(|status| {
                status.group == newest.group && status.is_voter_of(members) && is_trusted(status)
            });
            let assumed = assumed.iter().filter(|id| members.is_voter(**id));
            let count = members.voters().count();
            count.saturating_sub(trusted.count() + assumed.count()) < majority(count)
        };

        let reaches_end =
            best_replica.group == newest.group && best_replica.reach() >= newest.last_entry();
        let mut memberships = known_memberships(newest).peekable();
        reaches_end
            && best_replica.applied > 0
            && memberships.peek().is_some()
            && memberships.all(is_covered)
    }

    /// Whether `best_replica` has everything that was acknowledged, given that no voter is absent.
    fn has_lost_nothing(&self, newest: &ReplicaStatus, best_replica: &ReplicaStatus) -> bool {
        let stream = self.stream;
        // A group that has never reported to the catalog cannot have responded to any client.
        let has_just_started =
            stream.committed == 0 && best_replica.applied == 1 && newest.log.is_none();
        let was_sole_voter = self.voter_count(newest) <= 1
            && best_replica.group == newest.group
            && best_replica.applied > 0
            && (best_replica.group == 0 || has_just_started);
        let is_unused = stream.phase == Phase::Restarting
            && best_replica.group == stream.group
            && best_replica.applied > 0;
        was_sole_voter
            || is_unused
            || self.has_all_committed(newest, best_replica, |status| !status.is_suspect, &[])
    }

    /// Returns `CloseGroup` first, and `FoundGroup` only once the statuses are promises.
    fn restart(&self, founder: Peer, newest: &ReplicaStatus, loss: Option<TailLoss>) -> Verdict {
        let stream = self.stream;
        let running = self.statuses.values().filter(|status| {
            status.is_whole && status.group == stream.group && status.is_voter_of(&newest.members)
        });
        let silent = stream
            .active
            .iter()
            .filter(|peer| !self.statuses.contains_key(peer));

        // The members of an unfinished restart serve no clients, but may still commit entries.
        let may_commit = newest.group == stream.group
            && running.count() + silent.count() >= majority(self.voter_count(newest));
        if stream.phase != Phase::Restarting || may_commit {
            return Verdict::CloseGroup;
        }
        Verdict::FoundGroup {
            founder,
            group: stream.group.max(newest.group) + 1,
            loss,
        }
    }

    /// Returns what the members are waiting for, or `None` if they cannot elect a leader
    /// themselves.
    fn wait_for_election(
        &self,
        newest: &ReplicaStatus,
        quorum: usize,
        absent: &[Peer],
    ) -> Option<Wait> {
        let members = self.statuses.values().filter(|status| {
            status.group == newest.group && status.is_whole && status.is_voter_of(&newest.members)
        });
        if newest.group != self.stream.group || members.clone().count() < quorum {
            return None;
        }

        let trusted = members.filter(|status| !status.is_suspect && !status.is_torn);
        if trusted.count() >= quorum {
            return Some(Wait::Election);
        }

        // Suspect members (those whose logs may have lost entries) cannot compare their logs with a
        // stale replica's.
        let mut statuses = self.statuses.values();
        if statuses.any(|status| !status.is_whole && status.applied > 0) {
            None
        } else if absent.is_empty() {
            Some(Wait::Election)
        } else {
            Some(Wait::Absent(absent.to_vec()))
        }
    }

    /// The replica from which a new group would retain the most data.
    fn best_replica(&self) -> Option<(Peer, &ReplicaStatus)> {
        let candidates = || self.statuses.iter().filter(|(_, status)| status.can_found);
        let (peer, candidate) = candidates().max_by_key(|(_, status)| {
            let has_data = status.applied > 0;
            let condition = (!status.is_damaged, status.is_whole);
            (
                has_data,
                status.group,
                status.reach(),
                condition,
                status.applied,
            )
        })?;

        // Stream files contain only committed entries, even if no remaining Raft log knows their
        // terms.
        let reached = candidate
            .reach()
            .map_or(candidate.applied, |(_, index)| index);
        let further_ahead = candidates()
            .filter(|(_, status)| status.group == candidate.group && status.applied > reached);
        let (peer, candidate) = further_ahead
            .max_by_key(|(_, status)| status.applied)
            .unwrap_or((peer, candidate));
        Some((*peer, candidate))
    }

    /// Decides whether a stream can continue without loss although voters are absent. With two
    /// voters, each has every committed entry, but neither can be elected alone. So the stream
    /// needs a new group once a majority of its desired servers is present: either a third server
    /// has joined, or an operator has lowered the number of replicas.
    fn restart_without_absent(&self) -> Option<Verdict> {
        let stream = self.stream;
        let statuses = self.statuses;
        let group = stream.closed_group.unwrap_or(stream.group);
        let group_statuses = || statuses.iter().filter(|(_, status)| status.group == group);
        let (founder, newest) = group_statuses()
            .max_by_key(|(_, status)| (status.last_entry(), status.is_whole, status.applied))?;

        // A truncated or stale log may list too few voters.
        let is_recent = newest
            .last_entry()
            .is_some_and(|(_, index)| index >= stream.committed);
        if !is_recent || !newest.is_whole || !newest.can_found || newest.applied == 0 {
            return None;
        }

        // Each committed entry is on a majority of one of these two lists.
        let intact_voters = |members: &Members| {
            group_statuses()
                .filter(|(_, status)| status.is_whole && !status.is_suspect && !status.is_torn)
                .filter(|(_, status)| status.is_voter_of(members))
                .count()
        };
        for members in [&newest.members, newest.last_members.as_ref()?] {
            let count = members.voters().count();
            let unknown_logs = count.saturating_sub(intact_voters(members));
            let may_return = members
                .voters()
                .any(|voter| !statuses.contains_key(&voter.peer) && (self.may_return)(voter.peer));
            if count == 0 || unknown_logs >= majority(count) || may_return {
                return None;
            }
        }

        if stream.closed_group.is_some() {
            return Some(Verdict::FoundGroup {
                founder: *founder,
                group: stream.group + 1,
                loss: None,
            });
        }

        let can_elect = intact_voters(&newest.members) >= majority(newest.members.voters().count());
        let present = stream
            .wanted
            .iter()
            .filter(|peer| statuses.contains_key(peer));
        (!can_elect && present.count() >= majority(stream.wanted.len()))
            .then_some(Verdict::CloseGroup)
    }
}

/// The memberships that a replica knows: the committed one, and the one as of its last entry.
fn known_memberships(status: &ReplicaStatus) -> impl Iterator<Item = &Members> {
    let memberships = [&status.members].into_iter().chain(&status.last_members);
    memberships.filter(|members| !members.0.is_empty())
}
