//! Whether a group that has lost its majority can begin anew, and from which replica. *Control
//! path.* Pure.
//!
//! Invariant: without an operator's word, a file stream begins anew only from a replica that is
//! known to have every committed entry.

use crate::cluster::Assignment;
use crate::cluster::messages::ReplicaStatus;
use crate::config::Storage;
use std::collections::BTreeMap;
use trunkline_consensus::{Members, Peer, majority};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The group can elect a leader, or a server that may have its entries has not been heard.
    Wait,
    /// This server founds the group of this number.
    Found(Peer, u64),
    /// Acknowledged messages may be lost.
    NeedsOperator,
}

/// How a stream goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Its replicas leave their group, and then tell again what they have.
    Close,
    /// This server founds the group of this number.
    Found(Peer, u64),
}

/// Whether a log shows that a founder lacks nothing. A suspect founder reports a loss anyway.
fn vouches_for(replica: &ReplicaStatus, founder: &ReplicaStatus) -> bool {
    !replica.is_suspect || founder.is_suspect
}

/// `heard` has the replicas that know no leader.
pub(super) fn judge(stream: &Assignment, heard: &BTreeMap<Peer, ReplicaStatus>) -> Verdict {
    let rank = |it: &ReplicaStatus| {
        (
            it.applied > 0,
            it.group,
            it.log.map(|(_, last)| last),
            it.applied,
        )
    };
    let Some(newest) = heard.values().max_by_key(|it| rank(it)) else {
        return Verdict::Wait;
    };
    let of_group = || heard.values().filter(|it| it.group == newest.group);
    let is_voter = |it: &&ReplicaStatus| it.log.is_some_and(|(id, _)| newest.members.is_voter(id));
    let voters = match newest.members.0.is_empty() {
        true => stream.voters.len(),
        false => newest.members.voters().count(),
    };
    let needed = majority(voters);
    let can_elect = of_group().filter(is_voter).filter(|it| it.is_whole).count() >= needed;
    let is_awaited = |peer: &Peer| {
        let is_given_up = stream.is_forced && !stream.wanted.contains(peer);
        !heard.contains_key(peer) && stream.active.contains(peer) && !is_given_up
    };
    // A stand-in counts for the majority, but its server has nothing to tell.
    let replicas: Vec<Peer> = newest.members.voting_replicas().collect();
    if can_elect && newest.group == stream.group
        || replicas.iter().chain(&stream.voters).any(is_awaited)
    {
        return Verdict::Wait;
    }
    let able = heard.iter().filter(|(_, it)| it.can_found);
    let as_new = |it: &ReplicaStatus| {
        (rank(it).0, rank(it).1, rank(it).2) == (rank(newest).0, rank(newest).1, rank(newest).2)
    };
    let best = able.max_by_key(|(_, it)| (as_new(it) && it.is_whole, rank(it)));
    let Some((founder, best)) = best else {
        return Verdict::Wait;
    };
    // Each committed entry is on a majority. If fewer than that are unknown, the newest log has it.
    let known = of_group()
        .filter(is_voter)
        .filter(|it| vouches_for(it, best))
        .count();
    let has_all = as_new(best) && best.is_whole && voters - known < needed;
    // One replica has no more to lose than a server alone.
    let is_wiped = stream.active == [*founder];
    let was_alone = voters <= 1 && (best.applied > 0 || is_wiped) && as_new(best);
    match has_all || was_alone || stream.is_forced || stream.config.storage == Storage::Memory {
        true => Verdict::Found(*founder, stream.group.max(newest.group) + 1),
        false => Verdict::NeedsOperator,
    }
}

/// How a stream goes on although voters are absent. Of two voters, each has every committed entry,
/// yet neither can be elected alone. So the stream needs a new group when a majority of its wanted
/// servers is there: a third one has come, or an operator has lowered the number of replicas.
///
/// An absent voter might return and commit more, so the group is closed first. Only what the
/// replicas tell after that decides. `may_return`: a server is worth waiting for.
pub(super) fn without_absent(
    stream: &Assignment,
    heard: &BTreeMap<Peer, ReplicaStatus>,
    may_return: impl Fn(Peer) -> bool,
) -> Option<Step> {
    let group = stream.closed_group.unwrap_or(stream.group);
    let of_group = || heard.iter().filter(|(_, it)| it.group == group);
    let last = |it: &ReplicaStatus| it.log.map(|(_, last)| last);
    let (founder, newest) = of_group().max_by_key(|(_, it)| (last(it), it.is_whole, it.applied))?;
    // A log that is cut or old may know too few voters.
    let is_recent = last(newest).is_some_and(|(_, index)| index >= stream.committed);
    let whole = |members: &Members| {
        let ids = of_group()
            .filter(|(_, it)| it.is_whole && vouches_for(it, newest))
            .filter_map(|(_, it)| it.log);
        ids.filter(|(id, _)| members.is_voter(*id)).count()
    };
    // Each committed entry is on a majority of one of these two lists.
    let has_all = [&newest.members, newest.last_members.as_ref()?]
        .into_iter()
        .all(|members| {
            let count = members.voters().count();
            let mut absent = members.voters().filter(|it| !heard.contains_key(&it.peer));
            count > 0
                && count.saturating_sub(whole(members)) < majority(count)
                && !absent.any(|it| may_return(it.peer))
        });
    if !(has_all && is_recent && newest.is_whole && newest.can_found && newest.applied > 0) {
        return None;
    }
    if stream.closed_group.is_some() {
        return Some(Step::Found(*founder, stream.group + 1));
    }
    let can_elect = whole(&newest.members) >= majority(newest.members.voters().count());
    let present = stream.wanted.iter().filter(|it| heard.contains_key(it));
    (!can_elect && present.count() >= majority(stream.wanted.len())).then_some(Step::Close)
}
