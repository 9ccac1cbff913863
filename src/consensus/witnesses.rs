//! Lets returning voters prove that a possible loss did not happen. *Control path.*
//!
//! A group that continues without some voters reports a possible loss, and lists those voters as
//! its [`Witnesses`]. Each witness sends a [`Testimony`] when it returns. If all of them had intact
//! logs, and none had more entries than the *survivor* (the log from which the group continued),
//! the group would have continued without a loss had they been present.

use super::{Body, Group, RepairStep};
use raft::eraftpb::{Message, MessageType};
use serde::{Deserialize, Serialize};
use trunkline_wal::Suspicion;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Witnesses {
    /// The term and index of the last entry of the log from which the group continued.
    pub survivor: (u64, u64),
    /// The term in which the group continued, or `u64::MAX` if a new group followed.
    pub term: u64,
    /// The ids of the members that have yet to testify.
    pub members: Vec<u64>,
}

/// A member's statement of where its intact log ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Testimony {
    pub member: u64,
    /// The term and index of its last entry.
    pub last: (u64, u64),
    /// The later term that it then learned of, or `u64::MAX` if its group had ended.
    pub term: u64,
}

/// Witnesses and testimony that a member holds until its stream takes them.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    pub(super) witnesses: Option<Box<Witnesses>>,
    testimony: Option<Box<Testimony>>,
}

impl Witnesses {
    /// Removes a witness from the list if it had no more entries than the survivor. Returns whether
    /// it was removed.
    pub fn accept(&mut self, testimony: &Testimony) -> bool {
        // A testimony from before the group continued is not final, because the member may have
        // received more entries afterwards.
        let is_final = testimony.term >= self.term;
        if is_final
            && testimony.last <= self.survivor
            && let Some(index) = self.members.iter().position(|id| *id == testimony.member)
        {
            self.members.remove(index);
            return true;
        }
        false
    }
}

impl Testimony {
    /// The member's testimony about its current log. Returns `None` if the log may lack
    /// acknowledged entries.
    pub fn from_group(group: &Group, term: u64) -> Option<Testimony> {
        let (index, last_term) = group.last();
        let is_intact = !group.is_broken() && group.suspicion() <= Suspicion::Torn;
        is_intact.then(|| Testimony {
            member: group.identity().member,
            last: (last_term, index),
            term,
        })
    }

    pub fn to_body(self) -> Body {
        let (last_term, index) = self.last;
        let step = RepairStep::Testimony {
            member: self.member,
            last_term,
            term: self.term,
        };
        Body::Repair(index, step)
    }
}

impl Group {
    /// Records the end of the log when the member learns of a later term. Pre-votes are ignored,
    /// because they carry a term that has not started.
    #[inline]
    pub(super) fn record_later_term(&mut self, message: &Message) {
        use MessageType::{MsgRequestPreVote, MsgRequestPreVoteResponse};
        if message.term > self.term()
            && message.msg_type != MsgRequestPreVote
            && (message.msg_type != MsgRequestPreVoteResponse || message.reject)
        {
            self.evidence.testimony = Testimony::from_group(self, message.term).map(Box::new);
        }
    }

    /// Takes the testimony about the last term change.
    #[inline]
    pub fn take_testimony(&mut self) -> Option<Testimony> {
        self.evidence.testimony.take().map(|testimony| *testimony)
    }

    /// Takes the witnesses of the loss with which this leader's term started.
    pub fn take_witnesses(&mut self) -> Option<Witnesses> {
        let witnesses = *self.evidence.witnesses.take()?;
        (witnesses.term == self.term()).then_some(witnesses)
    }

    /// Sends a frame to the leader, if another member is known to be leader.
    pub fn send_to_leader(&mut self, body: Body) {
        if self.leader().is_some() && !self.is_leader() {
            self.send(self.node.raft.leader_id, body);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_final_log_without_more_entries_counts() {
        let mut witnesses = Witnesses {
            survivor: (3, 10),
            term: 5,
            members: vec![7, 9],
        };
        let mut accepts = |member, last, term| witnesses.accept(&Testimony { member, last, term });
        assert!(!accepts(7, (3, 11), 5) && !accepts(7, (4, 2), 5));
        assert!(!accepts(7, (3, 10), 4) && !accepts(8, (3, 10), 5));
        assert!(accepts(7, (3, 10), 5) && !accepts(7, (3, 10), 5));
        assert!(accepts(9, (2, 20), 6));
    }
}
