//! The steps by which a leader moves its group to the desired set of servers. *Control path.*
//!
//! A new member joins as a learner, and is promoted to voter once it has caught up. Creating,
//! scaling, moving and repairing replicas all consist of these steps.
//!
//! Invariants
//! - Only one member changes at a time, and only after the previous change is committed.
//! - No step leaves fewer voters than [`voters_needed`], or leaves the group without a live
//!   majority.
//! - A member whose store is full is not made necessary for commits while a server with free space
//!   is waiting to become a voter.

use super::entry_cache::MEMBERS;
use super::{Body, Group, Member, Members, Peer, Peers, majority};
use raft::eraftpb::{Entry, EntryType};
use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// The progress of a leader's membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Every desired server has a voter, and there are no other members.
    Done,
    /// Only the leader itself remains to be removed.
    MustTransferLeadership,
    InProgress,
}

/// The commit index that learners must reach, and when it was set.
///
/// Under load, a distant learner always lags by one round trip's worth of entries. It is therefore
/// promoted if it reaches a round's goal before that round ends (Raft thesis, section 4.2.1).
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CatchUpRound(Option<(u64, MonoTime)>);

impl CatchUpRound {
    /// Returns the commit index that learners must reach. Starts a new round if the last one has
    /// ended.
    fn goal(&mut self, committed: u64, now: MonoTime) -> u64 {
        self.0
            .take_if(|(_, started_at)| now.since(*started_at) >= ROUND_DURATION);
        self.0.get_or_insert((committed, now)).0
    }
}

const ROUND_DURATION: Duration = Duration::from_secs(1);
/// A learner that lacks at most this many committed entries is promoted without waiting for a
/// round.
const LAG_MAX: u64 = 16;
/// A member that has sent a frame within this time is eligible for a leadership transfer.
const LIVENESS_WINDOW: Duration = Duration::from_secs(1);

/// The smallest number of voters whose majority is also a majority of `target_count` servers.
pub fn voters_needed(target_count: usize) -> usize {
    (2 * (majority(target_count) - 1)).max(1)
}

impl Group {
    /// Proposes the next step towards `targets`, if one is possible.
    pub fn change_membership(
        &mut self,
        targets: &[Peer],
        known_peers: &Peers,
        now: MonoTime,
    ) -> MembershipChange {
        if !self.can_propose() || self.node.raft.has_pending_conf() {
            return MembershipChange::InProgress;
        }
        let is_complete = self.members().0.len() == targets.len() && self.has_voters_on(targets);
        if is_complete && self.contacts.join_requests().is_empty() {
            return MembershipChange::Done;
        }
        if let Some(members) = self.next_members(targets, known_peers, now) {
            self.propose_members(&members, now);
            return MembershipChange::InProgress;
        }
        if self.has_voters_on(targets) && !targets.contains(&self.local_peer) {
            MembershipChange::MustTransferLeadership
        } else {
            MembershipChange::InProgress
        }
    }

    /// Whether a majority knows that the last membership change is committed. Until then, the next
    /// election may need the vote of a removed member.
    pub fn is_membership_settled(&self) -> bool {
        let raft = &self.node.raft;
        let committed = |id| raft.prs().get(id).map_or(0, |it| it.committed_index);
        self.is_majority(|it| it.id == raft.id || committed(it.id) >= raft.pending_conf_index)
    }

    /// Adds a placeholder voter for an absent server, if that is the only way to make every commit
    /// require a majority of the desired servers. The placeholder never responds. When the server
    /// arrives, it replaces the placeholder in the same way that it would replace its own former
    /// voter after losing its disk.
    pub fn add_placeholder(
        &mut self,
        targets: &[Peer],
        known_peers: &Peers,
        random: u64,
        now: MonoTime,
    ) {
        let members = self.members();
        let up = members.voters().filter(|it| known_peers.is_up(it.peer));
        if members.voters().count() >= voters_needed(targets.len())
            || up.count() < majority(targets.len())
            || !self.can_propose()
            || self.node.raft.has_pending_conf()
        {
            return;
        }
        let absent = targets.iter().filter(|it| !self.has_voters_on(&[**it]));
        // `false` sorts first, so a server that is down is preferred.
        let peer = absent.copied().min_by_key(|it| known_peers.is_up(*it));
        let placeholder = peer.map(|peer| Member::placeholder(peer, random));
        if let Some(placeholder) = placeholder.filter(|it| members.get(it.id).is_none()) {
            let mut members = members.clone();
            members.0.push(placeholder);
            self.propose_members(&members, now);
        }
    }

    fn propose_members(&mut self, members: &Members, now: MonoTime) {
        let mut data = vec![MEMBERS];
        members.write(&mut data);
        let entry = Entry {
            entry_type: EntryType::EntryConfChangeV2,
            data: data.into(),
            ..Entry::default()
        };
        self.node.raft.pending_conf_index = self.append(vec![entry], now);
    }

    /// Invites each desired server that has no member to send a join request.
    pub fn invite(&mut self, targets: &[Peer]) {
        for peer in targets {
            if !self.members().0.iter().any(|member| member.peer == *peer) {
                self.send_to(*peer, 0, Body::Invite);
            }
        }
    }

    fn has_voters_on(&self, servers: &[Peer]) -> bool {
        let has_voter = |peer: &Peer| self.members().voters().any(|voter| voter.peer == *peer);
        servers.iter().all(has_voter)
    }

    /// Whether the learner on `peer` is out of space, and must let a server with free space become
    /// a voter first.
    fn must_defer_promotion(&self, peer: Peer, targets: &[Peer], known_peers: &Peers) -> bool {
        let has_space = |peer: Peer| known_peers.is_up(peer) && self.budget_share.retains_for(peer);
        let voters = || self.members().voters();
        let is_waiting = |other: &Peer| has_space(*other) && !self.has_voters_on(&[*other]);
        !self.budget_share.retains_for(peer)
            && voters().filter(|it| has_space(it.peer)).count() < majority(voters().count() + 1)
            && targets.iter().any(is_waiting)
    }

    /// The membership after the next step towards `targets`, or `None` if no step is possible now.
    fn next_members(
        &mut self,
        targets: &[Peer],
        known_peers: &Peers,
        now: MonoTime,
    ) -> Option<Members> {
        let local_id = self.identity().member;
        let members = self.members().clone();
        let committed = self.committed();
        let goal = self.catch_up.goal(committed, now);
        let without =
            |id: u64| Members(members.0.iter().copied().filter(|it| it.id != id).collect());
        let can_remove = |member: &Member| {
            let remaining = members.voters().filter(|voter| voter.id != member.id);
            let count = remaining.clone().count();
            let up = remaining.filter(|it| known_peers.is_up(it.peer)).count();
            let is_safe = count >= voters_needed(targets.len()) && up >= majority(count);
            member.id != local_id && (!member.is_voter || is_safe)
        };
        let local_peer = self.local_peer;
        self.contacts.retain_join_requests(|(peer, id)| {
            *peer != local_peer && targets.contains(peer) && members.get(*id).is_none()
        });
        if let Some((peer, id)) = self.contacts.join_requests().first().copied() {
            // A server has only one replica, so its previous member is permanently gone.
            if let Some(old) = members
                .0
                .iter()
                .find(|it| it.peer == peer && can_remove(it))
            {
                return Some(without(old.id));
            }
            let new = Member {
                id,
                peer,
                is_voter: false,
            };
            return Some(Members([&members.0[..], &[new]].concat()));
        }
        // If two members are on one server, the one that has been silent for longer is gone. Remove
        // it, because as a voter it would count as an additional failure.
        let silence = |it: &Member| self.progress(it.id, now).silence.unwrap_or(Duration::MAX);
        let is_replaced = |member: &&Member| {
            let mut others = members.0.iter().filter(|it| it.peer == member.peer);
            others.any(|other| silence(other) < silence(member))
        };
        if let Some(old) = members
            .0
            .iter()
            .filter(is_replaced)
            .find(|it| can_remove(it))
        {
            return Some(without(old.id));
        }
        let has_all_voters = self.has_voters_on(targets);
        let has_caught_up = |member: &Member| {
            let matched = self.progress(member.id, now).matched;
            matched > 0 && (matched >= goal || matched + LAG_MAX >= committed)
        };
        // A server that is down may return with its data, so its voter stays as long as the group
        // would have too few voters without it.
        let has_spare_voter = members.voters().count() > targets.len();
        let has_successor = (members.0.iter())
            .any(|it| !it.is_voter && targets.contains(&it.peer) && has_caught_up(it));
        for (index, member) in members.0.iter().enumerate() {
            let is_target = targets.contains(&member.peer);
            // A learner is promoted only after the previous voter on its server is removed, unless
            // the group needs all of its voters.
            let has_predecessor = members.voters().any(|it| it.peer == member.peer)
                && members.voters().count() > voters_needed(targets.len());
            if is_target
                && !member.is_voter
                && !has_predecessor
                && !self.must_defer_promotion(member.peer, targets, known_peers)
                && has_caught_up(member)
            {
                let mut promoted = members.clone();
                promoted.0[index].is_voter = true;
                return Some(promoted);
            }
            let is_down = !known_peers.is_up(member.peer);
            let is_replaceable = has_all_voters || (is_down && (has_spare_voter || has_successor));
            let is_unwanted = !is_target && (is_replaceable || !member.is_voter);
            if is_unwanted && can_remove(member) {
                return Some(without(member.id));
            }
        }
        None
    }

    /// The voter that could take over leadership soonest, among those on servers that `is_eligible`
    /// accepts.
    pub fn successor(
        &self,
        known_peers: &Peers,
        now: MonoTime,
        is_eligible: impl Fn(Peer) -> bool,
    ) -> Option<Member> {
        let is_alive = |voter: &Member| {
            let silence = self.progress(voter.id, now).silence;
            silence.is_some_and(|silence| {
                silence < LIVENESS_WINDOW
                    || self.is_quiescent()
                    || self.progress(voter.id, now).matched == self.last().0
            })
        };
        let others = self
            .members()
            .voters()
            .filter(|voter| voter.peer != self.local_peer);
        let eligible =
            others.filter(|voter| known_peers.can_lead(voter.peer) && is_eligible(voter.peer));
        // The tie-break varies with the term.
        let tie_break = |voter: &Member| voter.id.wrapping_mul(2 * self.term() + 1).rotate_left(32);
        eligible.filter(is_alive).max_by_key(|voter| {
            let is_responsive = !known_peers.is_slow(voter.peer, now);
            (
                is_responsive,
                self.progress(voter.id, now).matched,
                tie_break(voter),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Identity;

    /// Delivers one member's outgoing frames to those members that are in `all`.
    fn speak(all: &mut [Group], index: usize) {
        all[index].advance(MonoTime::ZERO);
        for (peer, frame) in std::mem::take(&mut all[index].outbox) {
            if let Some(other) = all.iter_mut().find(|it| it.local_peer == peer) {
                other.handle_frame(frame, MonoTime::ZERO);
            }
        }
    }

    #[test]
    fn a_removal_is_known_only_when_followers_have_learned_of_its_commit() {
        let voter = |id| Member {
            id,
            peer: Peer(id),
            is_voter: true,
        };
        let all = &mut [1, 2, 3].map(|member| {
            let identity = Identity {
                cluster: 1,
                group: 1,
                member,
            };
            let members = Members([1, 2, 3, 4].map(voter).into());
            Group::new(identity, Peer(member), members, None, member)
        });
        all[0].campaign_as_sole_voter(MonoTime::ZERO);
        (0..24).for_each(|turn| speak(all, turn % 3));
        all[0].propose_members(&Members([1, 2, 3].map(voter).into()), MonoTime::ZERO);
        (0..3).for_each(|index| speak(all, index));
        all[0].advance(MonoTime::ZERO);
        assert_eq!(all.each_ref().map(|it| it.members().0.len()), [3, 4, 4]);
        assert!(!all[0].is_membership_settled());
        (0..2).for_each(|index| speak(all, index));
        assert!(all[0].is_membership_settled());
    }
}
