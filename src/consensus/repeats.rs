//! Responses that tell a leader nothing new. *Hot path.*
//!
//! Most responses to heartbeats, and to appends that only name a commit index, just say that their
//! sender lives. The owner of a group need not run for them.
//!
//! Invariant: only a group that ticks takes a frame for a repeat. So its owner soon runs anyway.

use super::{Body, Frame, Group};
use raft::ProgressState;
use raft::eraftpb::MessageType;

impl Group {
    /// Whether a frame that it has not taken yet repeats what this leader knows of a follower. The
    /// owner must then run only if the group [has work](Group::has_work) after the frame.
    #[inline]
    pub fn is_repeat(&self, frame: &Frame) -> bool {
        let Body::Raft(message) = &frame.body else {
            return false;
        };
        let is_response = matches!(
            message.msg_type,
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse
        );
        is_response
            && !message.reject
            && message.context.is_empty()
            && message.term == self.term()
            && self.can_propose()
            && !self.is_resting()
            && (self.node.raft.prs().get(frame.from)).is_some_and(|own| {
                own.state == ProgressState::Replicate && message.index <= own.matched
            })
    }

    /// Whether it has something to send, to write or to apply.
    #[inline]
    pub fn has_work(&self) -> bool {
        !self.outbox.is_empty() || self.node.has_ready()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Identity, Member, Members, Peer};
    use trunkline_base::clock::Now;

    /// Lets two members talk until they are silent. Returns for each frame to the first one
    /// whether its owner had to run.
    fn talk(pair: &mut [Group; 2]) -> Vec<bool> {
        let mut runs = Vec::new();
        for side in [0, 1].repeat(8) {
            pair[side].advance(Now::ZERO);
            for (_, frame) in std::mem::take(&mut pair[side].outbox) {
                let other = &mut pair[1 - side];
                let is_repeat = other.is_repeat(&frame);
                other.take(frame, Now::ZERO);
                runs.extend((side == 1).then(|| !is_repeat || other.has_work()));
            }
        }
        runs
    }

    #[test]
    fn a_leader_runs_for_entries_and_reads_but_not_for_signs_of_life() {
        let voter = |id| Member {
            id,
            peer: Peer(id),
            is_voter: true,
        };
        let mut pair = [1, 2].map(|member| {
            let identity = Identity {
                cluster: 1,
                group: 1,
                member,
            };
            let members = Members([1, 2].map(voter).into());
            Group::new(identity, Peer(member), members, None, member)
        });
        pair[0].begin_alone(Now::ZERO);
        talk(&mut pair);

        pair[0].propose(b"news", Now::ZERO);
        assert_eq!(talk(&mut pair), [true, false], "the entry, and its commit");
        pair[0].look_around(Now::ZERO);
        assert_eq!(talk(&mut pair), [false], "a heartbeat");
        pair[0].read(Now::ZERO);
        assert_eq!(talk(&mut pair), [true], "a read");
    }
}
