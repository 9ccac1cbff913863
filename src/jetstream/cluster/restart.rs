//! Whether a group that has lost its majority can begin anew, and from which replica. *Control
//! path.* Pure.
//!
//! Invariant: without an operator's word, a file stream begins anew only from a replica that is
//! known to have every committed entry.

use super::Assignment;
use super::messages::Standing;
use crate::config::Storage;
use crate::consensus::{Peer, majority};
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The group can elect a leader, or a server that may have its entries has not been heard.
    Wait,
    /// This server founds the group of this number.
    Found(Peer, u64),
    /// Acknowledged messages may be lost.
    NeedsOperator,
}

/// `heard` has the replicas that know no leader.
pub(super) fn judge(stream: &Assignment, heard: &BTreeMap<Peer, Standing>) -> Verdict {
    let rank = |it: &Standing| {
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
    let is_voter = |it: &&Standing| it.log.is_some_and(|(id, _)| newest.members.is_voter(id));
    let voters: Vec<Peer> = match newest.members.0.is_empty() {
        true => stream.voters.clone(),
        false => newest.members.voters().map(|voter| voter.peer).collect(),
    };
    let (needed, known) = (majority(voters.len()), of_group().filter(is_voter).count());
    let can_elect = of_group().filter(is_voter).filter(|it| it.is_whole).count() >= needed;
    let is_awaited = |peer: &Peer| {
        let is_given_up = stream.is_forced && !stream.wanted.contains(peer);
        !heard.contains_key(peer) && stream.active.contains(peer) && !is_given_up
    };
    if can_elect && newest.group == stream.group
        || voters.iter().chain(&stream.voters).any(is_awaited)
    {
        return Verdict::Wait;
    }
    let able = heard.iter().filter(|(_, it)| it.can_found);
    let as_new = |it: &Standing| {
        (rank(it).0, rank(it).1, rank(it).2) == (rank(newest).0, rank(newest).1, rank(newest).2)
    };
    let best = able.max_by_key(|(_, it)| (as_new(it) && it.is_whole, rank(it)));
    let Some((founder, best)) = best else {
        return Verdict::Wait;
    };
    // Each committed entry is on a majority. If fewer than that are unknown, the newest log has it.
    let has_all = as_new(best) && best.is_whole && voters.len() - known < needed;
    // One replica has no more to lose than a server alone.
    let is_wiped = stream.active == [*founder];
    let was_alone = voters.len() <= 1 && (best.applied > 0 || is_wiped) && as_new(best);
    match has_all || was_alone || stream.is_forced || stream.config.storage == Storage::Memory {
        true => Verdict::Found(*founder, stream.group.max(newest.group) + 1),
        false => Verdict::NeedsOperator,
    }
}
