//! The membership of a group. A membership change entry contains the complete new list.

use super::Peer;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState};
use serde::{Deserialize, Serialize};
use trunkline_base::codec::{Decode, Encode};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// A random id, which is odd for a replica of a stream. A replica that loses its data gets a
    /// new id.
    pub id: u64,
    pub peer: Peer,
    /// `false` for a learner.
    pub is_voter: bool,
}

impl Member {
    /// Creates a placeholder voter for an absent server. It never responds. Its id is even and
    /// nonzero.
    pub fn placeholder(peer: Peer, random: u64) -> Member {
        Member {
            id: (random & !1).max(2),
            peer,
            is_voter: true,
        }
    }

    /// Whether this member of a stream's group is a placeholder: it counts towards the majority
    /// size, but never had a replica.
    pub fn is_placeholder(self) -> bool {
        self.id & 1 == 0
    }
}

/// A member id with its server. That member may not belong to the group yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemberAddress {
    pub(super) peer: Peer,
    pub(super) id: u64,
}

/// The members, in the order in which they joined. The list is empty on a joining member that has
/// not received a snapshot yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members(pub Vec<Member>);

/// Maximum size of a group. The meta group has a member on every server.
pub(super) const MEMBERS_MAX: usize = 2048;

impl Members {
    pub(super) fn iter(&self) -> impl Iterator<Item = Member> + Clone {
        self.0.iter().copied()
    }

    pub fn get(&self, id: u64) -> Option<Member> {
        self.iter().find(|member| member.id == id)
    }

    pub fn voters(&self) -> impl Iterator<Item = Member> + Clone {
        self.iter().filter(|member| member.is_voter)
    }

    pub(super) fn has_voter_on(&self, peer: Peer) -> bool {
        self.voters().any(|voter| voter.peer == peer)
    }

    pub(super) fn without(&self, id: u64) -> Members {
        Members(self.iter().filter(|member| member.id != id).collect())
    }

    /// The servers of the voters of a stream's group, excluding placeholders.
    pub fn voting_replicas(&self) -> impl Iterator<Item = Peer> {
        let real = self.voters().filter(|voter| !voter.is_placeholder());
        real.map(|voter| voter.peer)
    }

    pub fn is_voter(&self, id: u64) -> bool {
        self.get(id).is_some_and(|member| member.is_voter)
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        out.put_varint(self.0.len() as u64);
        for member in &self.0 {
            out.put_varints(&[member.id, member.peer.0, member.is_voter.into()]);
        }
    }

    /// Decodes a list. Returns `None` unless it is valid for raft-rs.
    pub fn read(rest: &mut &[u8]) -> Option<Members> {
        let count = rest.take_varint()?;
        if count > MEMBERS_MAX as u64 {
            return None;
        }

        let mut members = Members::default();
        for _ in 0..count {
            let [id, peer, is_voter] = rest.take_varints()?;
            if id == 0 || members.get(id).is_some() {
                return None;
            }
            members.0.push(Member {
                id,
                peer: Peer(peer),
                is_voter: is_voter != 0,
            });
        }
        (count == 0 || members.voters().next().is_some()).then_some(members)
    }

    pub(super) fn conf_state(&self) -> ConfState {
        let ids = |is_voter| {
            let matching = self.0.iter().filter(|member| member.is_voter == is_voter);
            matching.map(|member| member.id).collect()
        };
        ConfState {
            voters: ids(true),
            learners: ids(false),
            ..ConfState::default()
        }
    }

    /// The raft-rs configuration change from `self` to `new`. Returns `None` unless exactly one
    /// member differs.
    pub(super) fn change_to(&self, new: &Members) -> Option<ConfChangeV2> {
        let removed = self
            .iter()
            .filter(|old| new.get(old.id).is_none())
            .map(|old| (old.id, ConfChangeType::RemoveNode));
        let added = new
            .iter()
            .filter(|member| self.get(member.id) != Some(*member));
        let mut changes = removed.chain(added.map(|member| {
            if member.is_voter {
                (member.id, ConfChangeType::AddNode)
            } else {
                (member.id, ConfChangeType::AddLearnerNode)
            }
        }));

        let (node_id, change_type) = changes.next()?;
        if changes.next().is_some() {
            return None;
        }

        let change = ConfChangeSingle {
            change_type,
            node_id,
            ..ConfChangeSingle::default()
        };
        Some(ConfChangeV2 {
            changes: vec![change].into(),
            ..ConfChangeV2::default()
        })
    }
}
