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
use super::members::MemberAddress;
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

/// The commit index that learners must reach, and until when.
///
/// Under load, a distant learner always lags by one round trip's worth of entries. It is therefore
/// promoted if it reaches a round's goal before that round ends (Raft thesis, section 4.2.1).
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CatchUpRound {
    goal: u64,
    ends_at: MonoTime,
}

impl CatchUpRound {
    /// Returns the commit index that learners must reach. Starts a new round if the last one has
    /// ended.
    fn poll_goal(&mut self, committed: u64, now: MonoTime) -> u64 {
        if self.ends_at <= now {
            self.goal = committed;
            self.ends_at = now.after(ROUND_DURATION);
        }
        self.goal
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
        if is_complete && self.contacts.join_requests.is_empty() {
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
        self.is_majority(|voter| {
            let progress = raft.prs().get(voter.id);
            let committed = progress.map_or(0, |progress| progress.committed_index);
            voter.id == raft.id || committed >= raft.pending_conf_index
        })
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
        let up = members
            .voters()
            .filter(|voter| known_peers.is_up(voter.peer));
        if members.voters().count() >= voters_needed(targets.len())
            || up.count() < majority(targets.len())
            || !self.can_propose()
            || self.node.raft.has_pending_conf()
        {
            return;
        }

        // `false` sorts first, so a server that is down is preferred.
        let absent = targets.iter().filter(|peer| !members.has_voter_on(**peer));
        if let Some(&peer) = absent.min_by_key(|peer| known_peers.is_up(**peer))
            && let placeholder = Member::placeholder(peer, random)
            && members.get(placeholder.id).is_none()
        {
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
            if !self.members().iter().any(|member| member.peer == *peer) {
                self.send_to(*peer, 0, Body::Invite);
            }
        }
    }

    fn has_voters_on(&self, servers: &[Peer]) -> bool {
        servers
            .iter()
            .all(|&peer| self.members().has_voter_on(peer))
    }

    /// Whether the learner on `peer` is out of space, and must let a server with free space become
    /// a voter first.
    fn must_defer_promotion(&self, peer: Peer, targets: &[Peer], known_peers: &Peers) -> bool {
        let has_space = |peer: Peer| known_peers.is_up(peer) && self.budget_share.retains_for(peer);
        let members = self.members();
        let with_space = members.voters().filter(|voter| has_space(voter.peer));
        !self.budget_share.retains_for(peer)
            && with_space.count() < majority(members.voters().count() + 1)
            && targets
                .iter()
                .any(|&other| has_space(other) && !members.has_voter_on(other))
    }

    /// Whether the group can do without `member`. A leader never removes itself.
    fn can_remove(&self, member: Member, targets: &[Peer], known_peers: &Peers) -> bool {
        let remaining = self
            .members()
            .voters()
            .filter(|voter| voter.id != member.id);
        let count = remaining.clone().count();
        let up = remaining.filter(|voter| known_peers.is_up(voter.peer));
        let is_safe = count >= voters_needed(targets.len()) && up.count() >= majority(count);
        member.id != self.identity().member && (!member.is_voter || is_safe)
    }

    /// Whether another member on the server of `member` has sent a frame more recently.
    fn is_replaced(&self, member: Member, now: MonoTime) -> bool {
        let silence = |id| self.progress(id, now).silence.unwrap_or(Duration::MAX);
        let mut others = self.members().iter();
        others.any(|other| other.peer == member.peer && silence(other.id) < silence(member.id))
    }

    /// The membership after the next step towards `targets`, or `None` if no step is possible now.
    fn next_members(
        &mut self,
        targets: &[Peer],
        known_peers: &Peers,
        now: MonoTime,
    ) -> Option<Members> {
        let goal = self.catch_up.poll_goal(self.committed(), now);
        let mut members = self.members().clone();
        self.contacts.join_requests.retain(|joiner| {
            joiner.peer != self.local_peer
                && targets.contains(&joiner.peer)
                && members.get(joiner.id).is_none()
        });
        let can_remove = |member| self.can_remove(member, targets, known_peers);

        // Join requests come first. A server has only one replica, so its previous member is
        // permanently gone.
        if let Some(&MemberAddress { peer, id }) = self.contacts.join_requests.first() {
            if let Some(old) = members
                .iter()
                .find(|&old| old.peer == peer && can_remove(old))
            {
                return Some(members.without(old.id));
            }
            let is_voter = false;
            members.0.push(Member { id, peer, is_voter });
            return Some(members);
        }

        // If two members are on one server, the one that has been silent for longer is gone. Remove
        // it, because as a voter it would count as an additional failure.
        for member in members.iter() {
            if self.is_replaced(member, now) && can_remove(member) {
                return Some(members.without(member.id));
            }
        }

        self.promote_or_remove(targets, goal, known_peers, now)
    }

    /// The membership after promoting a learner that has reached `goal`, or after removing a member
    /// from an undesired server, whichever is earlier in the list.
    fn promote_or_remove(
        &self,
        targets: &[Peer],
        goal: u64,
        known_peers: &Peers,
        now: MonoTime,
    ) -> Option<Members> {
        let members = self.members();
        let voter_count = members.voters().count();
        let is_ready_learner = |member: Member| {
            let matched = self.progress(member.id, now).matched;
            let is_near = matched >= goal || matched + LAG_MAX >= self.committed();
            !member.is_voter && targets.contains(&member.peer) && matched > 0 && is_near
        };

        // A server that is down may return with its data, so its voter stays as long as the group
        // would have too few voters without it.
        let has_substitute = voter_count > targets.len() || members.iter().any(is_ready_learner);
        let has_all_voters = self.has_voters_on(targets);

        for (index, member) in members.iter().enumerate() {
            // A learner is promoted only after the previous voter on its server is removed, unless
            // the group needs all of its voters.
            let has_predecessor =
                members.has_voter_on(member.peer) && voter_count > voters_needed(targets.len());
            if is_ready_learner(member)
                && !has_predecessor
                && !self.must_defer_promotion(member.peer, targets, known_peers)
            {
                let mut promoted = members.clone();
                promoted.0[index].is_voter = true;
                return Some(promoted);
            }

            let is_replaceable =
                has_all_voters || has_substitute && !known_peers.is_up(member.peer);
            let is_unwanted =
                !targets.contains(&member.peer) && (is_replaceable || !member.is_voter);
            if is_unwanted && self.can_remove(member, targets, known_peers) {
                return Some(members.without(member.id));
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
        let candidates = self.members().voters().filter(|voter| {
            voter.peer != self.local_peer
                && known_peers.can_lead(voter.peer)
                && is_eligible(voter.peer)
                && self.is_alive(voter.id, now)
        });

        candidates.max_by_key(|voter| {
            let is_responsive = !known_peers.is_slow(voter.peer, now);
            let matched = self.progress(voter.id, now).matched;
            // The tie-break varies with the term.
            let tie_break = voter.id.wrapping_mul(2 * self.term() + 1).rotate_left(32);
            (is_responsive, matched, tie_break)
        })
    }

    /// Whether a member has sent a frame recently, or has had no reason to since its last one.
    fn is_alive(&self, id: u64, now: MonoTime) -> bool {
        let progress = self.progress(id, now);
        let is_idle = self.is_quiescent() || progress.matched == self.last_index();
        matches!(progress.silence, Some(silence) if silence < LIVENESS_WINDOW || is_idle)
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
