//! Whether a group that cannot elect a leader begins anew, and from which replica. *Control path.*
//! Pure.
//!
//! | the replicas that are there | what follows |
//! |---|---|
//! | show that one of them has each committed entry | It founds a new group. |
//! | are a majority, and have data | The best one does, and reports a loss. |
//! | are a majority, but too many are empty | The same, if an operator or the policy says so. |
//! | are too few | They wait. |
//!
//! Before a loss, an absent replica is waited for: [`trunkline_consensus::ABSENT_WAIT`].
//!
//! Invariant: a stream that begins anew from a replica which may lack an acknowledged message
//! reports that. Only a stream in memory of which nothing is left does not.

use std::collections::BTreeMap;
use trunkline_api::config::Storage;
use trunkline_base::cold::SortCold;
use trunkline_consensus::{Members, Peer, majority};
use trunkline_jetstream::cluster::messages::ReplicaStatus;
use trunkline_jetstream::cluster::{Assignment, LostEnd, Phase};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Wait(Wait),
    /// Its replicas leave their group, and then tell again what they have. Otherwise an absent
    /// voter might return, and commit more with them.
    Close,
    /// This server founds the group of this number.
    Found {
        founder: Peer,
        group: u64,
        loss: Option<LostEnd>,
    },
}

/// What a stream without a leader waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// Its members can elect one.
    Election,
    /// It has no majority without one of these servers.
    Majority(Vec<Peer>),
    /// These servers may have more than the others. The wait has a deadline.
    Absent(Vec<Peer>),
    /// These servers have lost its data, and the policy is to wait.
    Operator { empty: Vec<Peer>, absent: Vec<Peer> },
    /// No replica can open its files.
    Files,
}

/// A stream, and what its replicas that know no leader have told.
pub(super) struct Situation<'a> {
    pub(super) stream: &'a Assignment,
    pub(super) heard: &'a BTreeMap<Peer, ReplicaStatus>,
    /// Whether a server is down so briefly that even a restart without a loss waits for it.
    pub(super) may_return: &'a dyn Fn(Peer) -> bool,
    /// The deadline of [`Wait::Absent`] is over.
    pub(super) is_overdue: bool,
    pub(super) continues_without_majority: bool,
}

impl Situation<'_> {
    pub(super) fn judge(&self) -> Verdict {
        let (stream, heard) = (self.stream, self.heard);
        let known = |it: &&ReplicaStatus| {
            (
                it.applied > 0,
                it.group,
                it.log.map(|(_, last)| last),
                it.rank(),
            )
        };
        let Some(newest) = heard.values().max_by_key(known) else {
            return Verdict::Wait(Wait::Election);
        };
        let voters = match newest.members.0.is_empty() {
            true => stream.voters.len(),
            false => newest.members.voters().count(),
        };
        let needed = majority(voters);
        // A stand-in counts for the majority, but its server has nothing to tell.
        let mut servers: Vec<Peer> = newest
            .members
            .voting_replicas()
            .chain(stream.voters.iter().copied())
            .collect();
        servers.sort_cold();
        servers.dedup();
        let is_absent = |peer: &&Peer| {
            let is_given_up = stream.is_forced && !stream.wanted.contains(peer);
            !heard.contains_key(peer) && stream.active.contains(peer) && !is_given_up
        };
        let absent: Vec<Peer> = servers.iter().filter(is_absent).copied().collect();
        if let Some(wait) = self.wait_for_election(newest, needed, &absent) {
            return Verdict::Wait(wait);
        }
        if let Some(verdict) = self.without_absent().filter(|_| !absent.is_empty()) {
            return verdict;
        }
        let Some((founder, best)) = self.best() else {
            return Verdict::Wait(Wait::Files);
        };
        // A status is some time old, so members that could still commit must leave first.
        let running = heard.values().filter(|it| {
            it.is_whole && it.group == stream.group && it.is_voter_of(&newest.members)
        });
        let unheard = servers.iter().filter(|it| !heard.contains_key(it));
        let may_commit =
            running.count() + unheard.count() >= needed && newest.group == stream.group;
        let found = |loss| match may_commit {
            true => Verdict::Close,
            false => Verdict::Found {
                founder,
                group: stream.group.max(newest.group) + 1,
                loss,
            },
        };
        // Each committed entry is on a majority. If fewer than that are unknown, the newest log
        // has it.
        let has_all = |is_sure: &dyn Fn(&ReplicaStatus) -> bool| {
            let logs = heard.values().filter(|it| it.group == newest.group);
            let sure = logs.filter(|it| it.is_voter_of(&newest.members) && is_sure(it));
            let reaches_end =
                best.group == newest.group && best.reach() >= newest.log.map(|it| it.1);
            reaches_end && best.applied > 0 && voters.saturating_sub(sure.count()) < needed
        };
        // No client has had an answer from a group that the catalog has not heard of.
        let has_just_begun = stream.committed == 0 && best.applied == 1 && newest.log.is_none();
        let was_alone = voters <= 1
            && best.group == newest.group
            && best.applied > 0
            && (best.group == 0 || has_just_begun);
        let is_unused =
            stream.phase == Phase::Restarting && best.group == stream.group && best.applied > 0;
        if absent.is_empty() && (was_alone || is_unused || has_all(&|it| !it.is_suspect)) {
            return found(None);
        }
        let loss = match has_all(&|it| !it.is_torn || absent.is_empty()) {
            true => Some(LostEnd::Unflushed),
            false if stream.config.storage == Storage::Memory && best.applied == 0 => None,
            false => Some(LostEnd::Unknown),
        };
        let present = || {
            servers
                .iter()
                .filter_map(|peer| Some((*peer, heard.get(peer)?)))
        };
        let with_data = present().filter(|(_, it)| it.applied > 0).count();
        let needs_no_data = self.continues_without_majority
            || stream.is_forced
            || stream.config.storage == Storage::Memory
            // One replica has no more to lose than a server alone.
            || stream.active == [founder];
        if !absent.is_empty() && present().count() < needed {
            return Verdict::Wait(Wait::Majority(absent));
        }
        if with_data < needed && !needs_no_data {
            let empty = present().filter(|(_, it)| it.applied == 0);
            let empty = empty.map(|(peer, _)| peer).collect();
            return Verdict::Wait(Wait::Operator { empty, absent });
        }
        match absent.is_empty() || self.is_overdue {
            true => found(loss),
            false => Verdict::Wait(Wait::Absent(absent)),
        }
    }

    /// What the members wait for, if they can find a leader themselves.
    fn wait_for_election(
        &self,
        newest: &ReplicaStatus,
        needed: usize,
        absent: &[Peer],
    ) -> Option<Wait> {
        let all = self.heard.values();
        let members = all.clone().filter(|it| {
            it.group == newest.group && it.is_whole && it.is_voter_of(&newest.members)
        });
        if newest.group != self.stream.group || members.clone().count() < needed {
            return None;
        }
        if members.filter(|it| !it.is_suspect && !it.is_torn).count() >= needed {
            return Some(Wait::Election);
        }
        // Suspect members cannot compare their logs with that of a stale replica.
        let has_stale_data = all.into_iter().any(|it| !it.is_whole && it.applied > 0);
        (!has_stale_data).then(|| match absent {
            [] => Wait::Election,
            _ => Wait::Absent(absent.to_vec()),
        })
    }

    /// The replica that can give a new group the most.
    fn best(&self) -> Option<(Peer, &ReplicaStatus)> {
        let able = || self.heard.iter().filter(|(_, it)| it.can_found);
        let (peer, best) = able().max_by_key(|(_, it)| {
            let (has_data, group, reach, applied) = it.rank();
            (has_data, group, reach, !it.is_damaged, it.is_whole, applied)
        })?;
        // Files have only committed entries, also if no Raft log is left that knows their terms.
        let reached = best.reach().map_or(best.applied, |(_, index)| index);
        let further = able().filter(|(_, it)| it.group == best.group && it.applied > reached);
        let (peer, best) = further
            .max_by_key(|(_, it)| it.applied)
            .unwrap_or((peer, best));
        Some((*peer, best))
    }

    /// How a stream goes on without a loss although voters are absent. Of two voters, each has
    /// every committed entry, yet neither can be elected alone. So the stream needs a new group
    /// when a majority of its wanted servers is there: a third one has come, or an operator has
    /// lowered the number of replicas.
    fn without_absent(&self) -> Option<Verdict> {
        let (stream, heard) = (self.stream, self.heard);
        let group = stream.closed_group.unwrap_or(stream.group);
        let of_group = || heard.iter().filter(|(_, it)| it.group == group);
        let last = |it: &ReplicaStatus| it.log.map(|(_, last)| last);
        let (founder, newest) =
            of_group().max_by_key(|(_, it)| (last(it), it.is_whole, it.applied))?;
        // A log that is cut or old may know too few voters.
        let is_recent = last(newest).is_some_and(|(_, index)| index >= stream.committed);
        let whole = |members: &Members| {
            let sure = of_group().filter(|(_, it)| it.is_whole && !it.is_suspect && !it.is_torn);
            sure.filter(|(_, it)| it.is_voter_of(members)).count()
        };
        // Each committed entry is on a majority of one of these two lists.
        let has_all = [&newest.members, newest.last_members.as_ref()?]
            .into_iter()
            .all(|members| {
                let count = members.voters().count();
                let mut absent = members.voters().filter(|it| !heard.contains_key(&it.peer));
                count > 0
                    && count.saturating_sub(whole(members)) < majority(count)
                    && !absent.any(|it| (self.may_return)(it.peer))
            });
        if !(has_all && is_recent && newest.is_whole && newest.can_found && newest.applied > 0) {
            return None;
        }
        if stream.closed_group.is_some() {
            return Some(Verdict::Found {
                founder: *founder,
                group: stream.group + 1,
                loss: None,
            });
        }
        let can_elect = whole(&newest.members) >= majority(newest.members.voters().count());
        let present = stream.wanted.iter().filter(|it| heard.contains_key(it));
        (!can_elect && present.count() >= majority(stream.wanted.len())).then_some(Verdict::Close)
    }
}
