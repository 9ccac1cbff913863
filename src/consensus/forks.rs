//! Detects that a member's committed entries differ from its leader's. *Hot path.*
//!
//! Raft rules this out only if no member loses persisted state. A server that is restored from an
//! older copy of its store does lose state, and can help elect a leader that lacks committed
//! entries:
//!
//! ```text
//! n1      1 2 3 4 5        has committed 4 and 5 with n2
//! n2, n3  1 2 3 4' 5' 6'   n2 has forgotten them
//! ```
//!
//! raft-rs never re-examines committed entries, so three checks are added:
//! - A member compares its entries with every entry that its leader refers to or sends.
//! - Appends and heartbeats carry a running [`Digest`], because both sides may have used the same
//!   term.
//! - A snapshot is checked against the member's log, in `replica/fork_check`.
//!
//! Either side of the fork may be leading. So at first a member only *rejects* a leader with a
//! different history: it ignores that leader's frames and does not vote for it. If a majority does
//! so, it elects a leader from its own side. If the leader makes progress without the member, the
//! member gives up and counts as forked.
//!
//! The extra data travels in fields that raft-rs leaves at zero and that earlier releases ignore:
//!
//! | field | in an append | in a heartbeat |
//! |---|---|---|
//! | `commit_term`, `reject_hint` | the digest before its entries | the digest at `commit` |
//! | `log_term` | set by raft-rs | the term at `commit` |
//! | `index` | set by raft-rs | 1 if the leader has committed an entry of its term |

use super::entry_cache::Digest;
use super::{Body, Frame, Group, SnapshotStep};
use raft::Storage;
use raft::eraftpb::MessageType::{
    MsgAppend, MsgAppendResponse, MsgHeartbeat, MsgRequestPreVote, MsgRequestVote,
};
use raft::eraftpb::{Entry, Message};
use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// Tracks whether a member may continue under its id, and which leaders it rejects.
#[derive(Debug, Default)]
pub(super) struct Integrity {
    /// The member has lost entries that it had acknowledged, or has received invalid ones.
    is_broken: bool,
    /// The member has committed entries that its leader does not have.
    has_forked: bool,
    rejected: Vec<RejectedLeader>,
}

impl Integrity {
    #[inline]
    pub(super) fn is_broken(&self) -> bool {
        self.is_broken || self.has_forked
    }

    pub(super) fn has_forked(&self) -> bool {
        self.has_forked
    }

    pub(super) fn set_broken(&mut self) {
        self.is_broken = true;
    }

    pub(super) fn set_forked(&mut self) {
        self.has_forked = true;
    }

    /// Whether the leader of `term` was rejected for having a different history.
    pub(super) fn rejects_leader_of(&self, term: u64) -> bool {
        self.rejected.iter().any(|entry| entry.leader.1 == term)
    }
}

/// The id and term of a leader with a different history.
#[derive(Clone, Copy, Debug)]
struct RejectedLeader {
    leader: (u64, u64),
    since: MonoTime,
}

/// How long a member rejects a leader before it gives up. The delay is needed because a leader that
/// was paused assumes that it has a majority until the others have elected a new one.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The index of the entry whose term and digest a leader's message carries.
fn referenced_index(message: &Message) -> Option<u64> {
    match message.msg_type {
        MsgAppend => Some(message.index),
        MsgHeartbeat => Some(message.commit),
        _ => None,
    }
}

impl Group {
    /// Fills in the fields listed in the module documentation.
    pub(super) fn add_digest(&self, message: &mut Message) {
        if message.msg_type == MsgHeartbeat {
            message.log_term = self.node.store().term(message.commit).unwrap_or(0);
            message.index = self.node.raft.commit_to_current_term().into();
        }
        if let Some(digest) = self.digest_for(message) {
            message.commit_term = digest.since;
            message.reject_hint = digest.sum;
        }
    }

    /// This member's digest at the entry that `message` refers to, if it has that entry.
    fn digest_for(&self, message: &Message) -> Option<Digest> {
        let cache = self.node.store();
        let index = referenced_index(message)?;
        let has_entry = message.log_term > 0 && cache.term(index).ok()? == message.log_term;
        cache.digest_at(index).filter(|_| has_entry)
    }

    /// Whether `frame` comes from the other side of a fork. If so, the caller must drop it.
    pub(super) fn is_across_fork(&mut self, frame: &Frame, now: MonoTime) -> bool {
        let rejected = self
            .integrity
            .rejected
            .iter()
            .find(|entry| entry.leader.0 == frame.from)
            .copied();
        let message = match &frame.body {
            Body::Raft(message) | Body::Quiesce(message) if message.term >= self.term() => message,
            Body::Snapshot(_, SnapshotStep::Offer { term, .. }) => {
                return rejected.is_some_and(|entry| entry.leader.1 == *term);
            }
            _ => return false,
        };
        if self.has_second_leader(message) {
            self.debug_log
                .add(message.from, "has a second leader in one term".to_owned());
            self.node
                .raft
                .become_follower(message.term + 1, raft::INVALID_ID);
            self.wake(now);
            return true;
        }
        self.record_later_term(message);
        if self.has_more_than_survivor(message) {
            self.integrity.set_forked();
            return true;
        }
        match (message.msg_type, rejected) {
            (MsgRequestPreVote | MsgRequestVote, Some(_)) => {}
            (kind @ (MsgAppend | MsgHeartbeat), Some(entry)) if entry.leader.1 == message.term => {
                // `index == 1` means that the rejected leader has committed without this member, so
                // give up.
                if kind == MsgHeartbeat
                    && message.index == 1
                    && now.since(entry.since) >= REJECTION_TIMEOUT
                {
                    self.integrity.set_forked();
                }
            }
            _ if self.shows_fork(message) => self.reject_leader((message.from, message.term), now),
            _ => return false,
        }
        true
    }

    /// Whether `message` shows a second leader in the current term. Only a new term can resolve
    /// that.
    fn has_second_leader(&self, message: &Message) -> bool {
        let leader_id = self.node.raft.leader_id;
        message.term == self.term()
            && match message.msg_type {
                MsgAppend | MsgHeartbeat => ![raft::INVALID_ID, message.from].contains(&leader_id),
                MsgAppendResponse => {
                    self.is_leader() && !message.reject && message.index > self.last().0
                }
                _ => false,
            }
    }

    /// Rejects the leader with this id and term, because its history differs.
    pub(super) fn reject_leader(&mut self, leader: (u64, u64), now: MonoTime) {
        let members = self.members().clone();
        self.integrity
            .rejected
            .retain(|entry| entry.leader.0 != leader.0 && members.get(entry.leader.0).is_some());
        self.integrity
            .rejected
            .push(RejectedLeader { leader, since: now });
        self.debug_log.add(
            leader.0,
            "rejected a leader with a divergent history".to_owned(),
        );
        self.node
            .raft
            .become_follower(leader.1.max(self.term()), raft::INVALID_ID);
        self.wake(now);
    }

    /// Whether a leader's append or heartbeat proves that its history differs from this member's.
    /// May adopt the leader's digest.
    fn shows_fork(&mut self, message: &Message) -> bool {
        let Some(index) = referenced_index(message).filter(|_| message.log_term > 0) else {
            return false;
        };
        let differs = |entry: &Entry| {
            let local = self.node.store().get(entry.index);
            self.contradicts((entry.index, entry.term))
                || local.is_some_and(|local| local.term == entry.term && local.data != entry.data)
        };
        if self.contradicts((index, message.log_term)) || message.entries.iter().any(differs) {
            return true;
        }
        let since = message.commit_term;
        let sum = message.reject_hint;
        match self.digest_for(message).filter(|_| since > 0) {
            Some(local) if local.since == since => return local.sum != sum,
            // After a snapshot or an upgrade, the member adopts its leader's digest.
            Some(_) => {
                let identity = self.identity();
                let cache = self.node.mut_store();
                cache.set_digest(index, Digest { since, sum });
                if let Some(log) = &mut self.raft_log {
                    log.rebuild_head(identity, cache);
                }
            }
            None => {}
        }
        false
    }

    /// Whether this entry cannot be in the same log as the member's committed entries, given that
    /// terms never decrease.
    pub(super) fn contradicts(&self, entry_id: (u64, u64)) -> bool {
        let (index, term) = entry_id;
        let log = &self.node.raft.raft_log;
        let base = self.node.store().base;
        // raft-rs returns term 0 for an entry that it does not have.
        match log.term(index.min(log.committed)).unwrap_or(0) {
            0 => index < base.0 && term > base.1,
            local if index <= log.committed => term != local,
            local => term < local,
        }
    }
}
