//! Decides when a leader sends its commit index to its followers. *Hot path.*
//!
//! Every append carries the commit index. Under load the next append follows soon, so an empty
//! append and its response would only double the number of frames (messages between members). A
//! leader whose last proposal closely followed a commit therefore waits briefly for the next
//! proposal.
//!
//! Gain: without this, `stream-publish-1 --replicas 3` uses 15 % more CPU time.
//!
//! Invariant: a commit index is sent at most [`MAX_DELAY`] after the leader learns it.

use super::{Body, Frame, Group, Peer};
use raft::eraftpb::MessageType;
use std::time::Duration;
use trunkline_base::clock::MonoTime;

#[derive(Debug, Default)]
pub(super) struct CommitNotice {
    /// The last log index and the commit index at the previous call.
    last_index: u64,
    committed: u64,
    committed_at: Option<MonoTime>,
    /// The commit index that has been sent to all followers.
    announced: u64,
    /// Whether the last proposal came within `MAX_DELAY` of a commit.
    is_busy: bool,
    due_at: Option<MonoTime>,
}

/// Maximum delay of a commit notice. It is short because a direct get on a follower waits for the
/// commit index.
const MAX_DELAY: Duration = Duration::from_millis(1);

impl Group {
    /// Sends the commit index to the followers, unless an append is likely to carry it soon.
    /// Returns when it must be called next. Once the group's owner has called this method, it must
    /// call it before every drain of the outbox.
    pub fn announce_commit(&mut self, now: MonoTime) -> MonoTime {
        self.node.skip_bcast_commit(true);
        if !self.is_leader() {
            self.commit_notice = CommitNotice::default();
            return MonoTime::NEVER;
        }

        let last = self.last_index();
        let committed = self.committed();
        let notice = &mut self.commit_notice;
        if committed > notice.committed {
            notice.committed_at = Some(now);
        }

        // The appends of a new proposal may already carry the commit index.
        if last > notice.last_index {
            notice.is_busy = matches!(notice.committed_at, Some(at) if now.since(at) < MAX_DELAY);
            if let Some(sent) = lowest_commit_in(&self.outbox)
                && sent > notice.announced
            {
                notice.announced = sent;
                notice.due_at = None;
            }
        }
        notice.committed = committed;
        notice.last_index = last;
        if notice.announced >= committed {
            return MonoTime::NEVER;
        }

        // A busy leader waits for its next proposal.
        let due_at = *notice.due_at.get_or_insert_with(|| now.after(MAX_DELAY));
        if notice.is_busy && now < due_at {
            return due_at;
        }

        notice.announced = committed;
        notice.due_at = None;
        self.node.raft.bcast_append();
        self.advance(now);
        MonoTime::NEVER
    }
}

/// The lowest commit index among the appends in `outbox`.
fn lowest_commit_in(outbox: &[(Peer, Frame)]) -> Option<u64> {
    let commits = outbox.iter().filter_map(|(_, frame)| match &frame.body {
        Body::Raft(message) if message.msg_type == MessageType::MsgAppend => Some(message.commit),
        _ => None,
    });
    commits.min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Identity, Member, Members, Peer};

    /// Exchanges frames between two members until both are idle. Returns the number of appends that
    /// the first one sent.
    fn talk(pair: &mut [Group; 2], now: MonoTime) -> usize {
        let mut appends = 0;
        for side in [0, 1].repeat(8) {
            pair[side].advance(now);
            pair[side].announce_commit(now);
            for (_, frame) in std::mem::take(&mut pair[side].outbox) {
                if let Body::Raft(message) = &frame.body {
                    appends += usize::from(message.msg_type == MessageType::MsgAppend);
                }
                pair[1 - side].handle_frame(frame, now);
            }
        }
        appends
    }

    #[test]
    fn only_a_busy_leader_waits_with_the_commit_index_and_not_for_long() {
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
        pair[0].campaign_as_sole_voter(MonoTime::ZERO);
        talk(&mut pair, MonoTime::ZERO);

        let mut now = MonoTime::ZERO.after(10 * MAX_DELAY);
        let mut last = pair[0].propose(b"after a pause", now);
        assert_eq!((talk(&mut pair, now), pair[1].committed()), (2, last));
        for _ in 0..20 {
            now = now.after(MAX_DELAY / 2);
            last = pair[0].propose(b"at once", now);
            assert_eq!((talk(&mut pair, now), pair[1].committed()), (1, last - 1));
        }
        let due = pair[0].announce_commit(now);
        assert_eq!(due, now.after(MAX_DELAY));
        assert_eq!((talk(&mut pair, due), pair[1].committed()), (1, last));
        assert_eq!(pair[0].announce_commit(due), MonoTime::NEVER);
    }
}
