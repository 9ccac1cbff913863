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
//! The extra data travels in fields that raft-rs leaves at zero:
//!
//! | field | in an append | in a heartbeat |
//! |---|---|---|
//! | `commit_term`, `reject_hint` | the digest before its entries | the digest at `commit` |
//! | `log_term` | set by raft-rs | the term at `commit` |
//! | `index` | set by raft-rs | 1 if the leader has committed an entry of its term |

use super::entry_cache::{Digest, EntryId};
use super::raft_node::Leader;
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
    pub(super) is_broken: bool,
    /// The member has committed entries that its leader does not have.
    pub(super) has_forked: bool,
    rejected: Vec<RejectedLeader>,
}

impl Integrity {
    /// Whether the leader of `term` was rejected for having a different history.
    pub(super) fn rejects_leader_of(&self, term: u64) -> bool {
        self.rejected.iter().any(|entry| entry.leader.term == term)
    }

    fn rejection_of(&self, member: u64) -> Option<RejectedLeader> {
        let mut rejected = self.rejected.iter().copied();
        rejected.find(|entry| entry.leader.id == member)
    }
}

/// A leader with a different history.
#[derive(Clone, Copy, Debug)]
struct RejectedLeader {
    leader: Leader,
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
        if message.log_term == 0 || cache.term(index).ok()? != message.log_term {
            return None;
        }
        cache.digest_at(index)
    }

    /// Whether `frame` comes from the other side of a fork. If so, the caller must drop it.
    pub(super) fn is_across_fork(&mut self, frame: &Frame, now: MonoTime) -> bool {
        let rejected = self.integrity.rejection_of(frame.from);
        let message = match &frame.body {
            Body::Raft(message) | Body::Quiesce(message) if message.term >= self.term() => message,
            Body::Snapshot(_, SnapshotStep::Offer { term, .. }) => {
                return rejected.is_some_and(|entry| entry.leader.term == *term);
            }
            _ => return false,
        };

        if self.has_second_leader(message) {
            self.log_debug(message.from, "has a second leader in one term".to_owned());
            self.become_leaderless(message.term + 1);
            self.wake(now);
            return true;
        }

        self.record_later_term(message);
        if self.has_more_than_survivor(message) {
            self.integrity.has_forked = true;
            return true;
        }

        // A rejected leader gets no vote, and is ignored for the rest of its term.
        if let Some(RejectedLeader { leader, since }) = rejected {
            let kind = message.msg_type;
            if matches!(kind, MsgRequestPreVote | MsgRequestVote) {
                return true;
            }
            if matches!(kind, MsgAppend | MsgHeartbeat) && leader.term == message.term {
                // Give up if that leader has committed without this member.
                let has_committed = kind == MsgHeartbeat && message.index == 1;
                if has_committed && now.since(since) >= REJECTION_TIMEOUT {
                    self.integrity.has_forked = true;
                }
                return true;
            }
        }

        let shows_fork = self.shows_fork(message);
        if shows_fork {
            self.reject_leader(Leader::new(message.from, message.term), now);
        }
        shows_fork
    }

    /// Whether `message` shows a second leader in the current term. Only a new term can resolve
    /// that.
    fn has_second_leader(&self, message: &Message) -> bool {
        let leader_id = self.node.raft.leader_id;
        message.term == self.term()
            && match message.msg_type {
                MsgAppend | MsgHeartbeat => ![raft::INVALID_ID, message.from].contains(&leader_id),
                MsgAppendResponse => {
                    self.is_leader() && !message.reject && message.index > self.last_index()
                }
                _ => false,
            }
    }

    /// Rejects a leader, because its history differs.
    pub(super) fn reject_leader(&mut self, leader: Leader, now: MonoTime) {
        // Keep at most one rejection per member.
        let members = self.members().clone();
        let rejected = &mut self.integrity.rejected;
        rejected.retain(|old| old.leader.id != leader.id && members.get(old.leader.id).is_some());
        rejected.push(RejectedLeader { leader, since: now });

        let text = "rejected a leader with a divergent history".to_owned();
        self.log_debug(leader.id, text);
        self.become_leaderless(leader.term.max(self.term()));
        self.wake(now);
    }

    /// Whether a leader's append or heartbeat proves that its history differs from this member's.
    /// May adopt the leader's digest.
    fn shows_fork(&mut self, message: &Message) -> bool {
        let Some(index) = referenced_index(message) else {
            return false;
        };
        if message.log_term == 0 {
            return false;
        }

        // Compare the entries that the message refers to or contains.
        if self.contradicts(EntryId::new(index, message.log_term))
            || message.entries.iter().any(|entry| self.differs_from(entry))
        {
            return true;
        }

        // Compare the digests, if the leader has sent one and this member has that entry.
        let digest = Digest {
            since: message.commit_term,
            sum: message.reject_hint,
        };
        if digest.since > 0
            && let Some(local) = self.digest_for(message)
        {
            if local.since == digest.since {
                return local.sum != digest.sum;
            }

            // After a snapshot or an upgrade, the member adopts its leader's digest.
            let identity = self.identity();
            let cache = self.node.mut_store();
            cache.set_digest(index, digest);
            if let Some(log) = &mut self.raft_log {
                log.rebuild_head(identity, cache);
            }
        }
        false
    }

    /// Whether a leader's entry contradicts the committed ones, or has other data than the local
    /// entry with its index and term.
    fn differs_from(&self, entry: &Entry) -> bool {
        let local = self.node.store().get(entry.index);
        self.contradicts(EntryId::of(entry))
            || local.is_some_and(|local| local.term == entry.term && local.data != entry.data)
    }

    /// Whether this entry cannot be in the same log as the member's committed entries, given that
    /// terms never decrease.
    pub(super) fn contradicts(&self, entry: EntryId) -> bool {
        let EntryId { index, term } = entry;
        let log = &self.node.raft.raft_log;
        let base = self.node.store().base;
        // raft-rs returns term 0 for an entry that it does not have.
        match log.term(index.min(log.committed)).unwrap_or(0) {
            0 => index < base.index && term > base.term,
            local if index <= log.committed => term != local,
            local => term < local,
        }
    }
}
