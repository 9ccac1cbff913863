//! A *stale* replica, whose data is damaged or belongs to an earlier group. *Control path.*
//!
//! Such a replica asks to join its Raft group under a new member id, and keeps its files until a
//! leader offers a Raft snapshot. Until then it reports its status to the meta leader, because the
//! stream may have to continue from it.
//!
//! Invariant: files that may contain a message that the leader lacks are set aside (quarantined),
//! and never deleted. All remaining entries of the previous member are applied to them first.

use crate::cluster::messages::ReplicaStatus;
use crate::host::slot::StreamSlot;
use crate::stream::Stream;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::replica::{Replica, StateMachine};
use trunkline_consensus::{Body, Group, RepairStep, Suspicion, Testimony};
use trunkline_log::{Applied, Change, Log, RemovalProgress, Sequence, SliceStatus};

#[derive(Debug)]
pub(super) struct StaleReplica {
    /// The status of the previous member.
    pub(super) status: ReplicaStatus,
    previous_member: Option<Replica>,
    /// Whether the files must be set aside.
    pub(super) must_set_aside: bool,
    /// The stream has applied everything that the previous member's entries can supply.
    has_applied_all: bool,
    /// Whether replay has skipped a hole (a range of lost entries) in the previous member's Raft
    /// log.
    has_skipped_hole: bool,
    /// The first sequence that the previous member did not know to be committed.
    first_uncommitted: Option<Sequence>,
    /// The sequence ranges that were lost in such holes.
    pub(super) lost_in_holes: Vec<(Sequence, Sequence)>,
    fork_report: ForkReport,
    has_sent_testimony: bool,
    /// If the replica founds a new group: the next message to verify.
    pub(super) verify_cursor: Sequence,
    /// If the replica founds a new group: whether its segments have been padded to their former
    /// lengths.
    pub(super) has_padded: bool,
}

/// The progress of reporting a fork (a history that has diverged) to the leader.
#[derive(Clone, Copy, Debug)]
enum ForkReport {
    NotStarted,
    RepeatedUntil(MonoTime),
    Recorded,
}

/// How long a fork is reported, if the leader does not respond.
const FORK_REPORT_DURATION: Duration = Duration::from_secs(5);

/// A state machine for the entries after a hole. It applies only messages and removals, because a
/// change to a saved state could depend on changes that were lost.
struct AfterHole<'a> {
    stream: &'a mut Stream,
    lost: &'a mut Vec<(Sequence, Sequence)>,
}

impl StateMachine for AfterHole<'_> {
    fn log(&mut self) -> &mut Log {
        self.stream.log_mut()
    }

    fn apply(&mut self, change: &Change<'_>) -> RemovalProgress {
        let next = self.stream.log().next_sequence();
        match *change {
            Change::PutState(..) | Change::ChangeState(..) | Change::RemoveState(_) => {
                return RemovalProgress::Done;
            }
            Change::Append(first, _) | Change::SkipTo(first, _) if first > next => {
                self.lost.push((next, first - 1));
            }
            _ => {}
        }
        self.stream.apply(change)
    }
}

impl StaleReplica {
    /// `is_intact` means that the member is intact, and was only superseded by a later group.
    pub(super) fn new(previous_member: Option<Replica>, is_intact: bool) -> Box<StaleReplica> {
        let group = previous_member.as_ref().map(|member| &member.group);
        let mut status = group.map(status_of).unwrap_or_default();
        if group.is_some_and(|group| group.is_broken() || ends_with_hole(group)) {
            status.log = None;
        }
        status.is_whole = is_intact && group.is_some();

        Box::new(StaleReplica {
            status,
            must_set_aside: group.is_some_and(Group::has_forked),
            previous_member,
            has_applied_all: false,
            has_skipped_hole: false,
            first_uncommitted: None,
            lost_in_holes: Vec::new(),
            fork_report: ForkReport::NotStarted,
            has_sent_testimony: false,
            verify_cursor: 1,
            has_padded: false,
        })
    }

    pub(super) fn has_forked(&self) -> bool {
        self.previous_member
            .as_ref()
            .is_some_and(|member| member.group.has_forked())
    }

    /// Marks the files to be set aside when they are removed. Returns whether they contain all
    /// entries, or can take no more because a write has failed.
    pub(super) fn set_aside(&mut self, log: &mut Log) -> bool {
        self.must_set_aside = true;
        log.quarantine_on_delete();
        self.has_applied_all && log.stored().index >= log.applied().index
            || log.write_error().is_some()
    }

    pub(super) fn handle_fork_recorded(&mut self) {
        self.fork_report = ForkReport::Recorded;
    }

    /// The previous member, if its entries continue `log`.
    fn continuing_member(&self, log: &Log) -> Option<&Group> {
        let Applied { group, index, .. } = log.applied();
        let previous = &self.previous_member.as_ref()?.group;
        let (before_cache, _) = previous.cache_extent();
        (previous.identity().group == group && index >= before_cache).then_some(previous)
    }

    /// The term and index of the last entry up to which this replica can give a stream every entry.
    pub(super) fn reach(&self, log: &Log) -> Option<(u64, u64)> {
        let group = self.continuing_member(log)?;
        Some(group.last_intact(log.applied().index))
    }

    /// The first sequence that another leader may have given to another message. A sole voter had
    /// no other leader.
    pub(super) fn first_doubtful(&self) -> Option<Sequence> {
        let members = self.previous_member.as_ref()?.group.members();
        if members.voters().count() > 1 {
            self.first_uncommitted
        } else {
            None
        }
    }

    /// Runs a bounded part of applying all of the previous member's entries to `stream`, whether
    /// committed or not.
    pub(super) fn apply_all(&mut self, stream: &mut Stream) -> SliceStatus {
        if self.continuing_member(stream.log()).is_none() {
            self.has_applied_all = true;
            return SliceStatus::Idle;
        }

        let previous_member = self
            .previous_member
            .as_mut()
            .expect("a previous member that continues the log exists");
        let (last, _) = previous_member.group.last();

        // Apply the committed entries first, to learn where they end.
        if self.first_uncommitted.is_none() {
            let committed = previous_member.group.committed().min(last);
            match previous_member.apply_up_to(committed, stream) {
                SliceStatus::Idle => self.first_uncommitted = Some(stream.log().next_sequence()),
                status => return status,
            }
        }

        let lost = &mut self.lost_in_holes;
        let status = if self.has_skipped_hole {
            previous_member.apply_up_to(last, &mut AfterHole { stream, lost })
        } else {
            previous_member.apply_up_to(last, stream)
        };

        let applied = stream.log().applied();
        if status == SliceStatus::Idle
            && let Some(index) = previous_member.group.hole_after(applied.index.min(last))
            && index < last
            && !previous_member.is_mid_entry()
        {
            self.has_skipped_hole = true;
            stream
                .log_mut()
                .replicator()
                .set_applied(Applied { index, ..applied });
            return SliceStatus::More;
        }
        self.has_applied_all = status == SliceStatus::Idle;
        status
    }

    /// Handles a reopening of the stream's files: a partly applied entry starts over.
    pub(super) fn forget_log(&mut self) {
        if let Some(member) = &mut self.previous_member {
            member.reset_log_state();
        }
        self.has_applied_all = false;
    }

    /// Handles a leader's snapshot offer to `joiner`, the new member. `gaps` are the sequence
    /// ranges that the leader lacks. Returns whether the files can be replaced now. Until then, the
    /// leader repeats its offer.
    pub(super) fn handle_offer(
        &mut self,
        slot: &mut StreamSlot,
        gaps: &[(Sequence, Sequence)],
        joiner: &mut Group,
        leader: u64,
        now: MonoTime,
    ) -> bool {
        let Some(stream) = slot.recovered_stream() else {
            // Files that are not open may contain any message.
            slot.sets_files_aside |= self.must_set_aside || !gaps.is_empty();
            return slot.failure().is_some();
        };
        let log = stream.log_mut();

        // The joiner's unsent frames would be dropped with the files, so wait for the next offer
        // after the first testimony.
        if !gaps.is_empty()
            && let Some(testimony) = self.testimony()
        {
            joiner.send(leader, testimony.to_body());
            if !std::mem::replace(&mut self.has_sent_testimony, true) {
                return false;
            }
        }

        self.must_set_aside |= self.may_fill_gaps(log, gaps);
        if !self.must_set_aside {
            return true;
        }
        if !self.set_aside(log) {
            return false;
        }

        // A forked replica first lets the leader record the fork.
        if self.continue_fork_report(now) {
            let state = log.state();
            let time = state.last_time;
            joiner.send(leader, Body::Repair(state.last, RepairStep::Fork { time }));
            return false;
        }
        true
    }

    /// The previous member's account of its log, if that member is intact.
    fn testimony(&self) -> Option<Testimony> {
        if !self.status.is_whole {
            return None;
        }
        Testimony::from_group(&self.previous_member.as_ref()?.group, u64::MAX)
    }

    /// Whether the files, or the entries that they still lack, may have a message in `gaps`.
    fn may_fill_gaps(&self, log: &Log, gaps: &[(Sequence, Sequence)]) -> bool {
        let applied = log.applied().index;
        let has_unapplied_entries = self.continuing_member(log).is_some_and(|group| {
            let (last_index, _) = group.last();
            last_index > applied + u64::from(ends_with_hole(group))
        });
        gaps.iter().any(|&(first, last)| {
            log.first_in(first, last).is_some()
                || has_unapplied_entries && log.next_sequence() <= last
        })
    }

    /// Starts the report of a fork, if there is one. Returns whether it must be sent now.
    fn continue_fork_report(&mut self, now: MonoTime) -> bool {
        if !self.has_forked() {
            return false;
        }
        match self.fork_report {
            ForkReport::NotStarted => {
                self.fork_report = ForkReport::RepeatedUntil(now.after(FORK_REPORT_DURATION));
                true
            }
            ForkReport::RepeatedUntil(deadline) => now < deadline,
            ForkReport::Recorded => false,
        }
    }
}

/// Whether an unknown number of entries may be missing at the end of a member's log.
fn ends_with_hole(group: &Group) -> bool {
    let (last, _) = group.last();
    let (before_cache, _) = group.cache_extent();
    last > before_cache && group.hole_after(last - 1).is_some()
}

/// The status that a leaderless member reports to the meta leader.
pub(super) fn status_of(group: &Group) -> ReplicaStatus {
    let (index, term) = group.last();
    let identity = group.identity();
    ReplicaStatus {
        group: identity.group,
        log: Some((identity.member, (term, index))),
        members: group.members().clone(),
        is_suspect: group.suspicion() == Suspicion::Unflushed,
        is_torn: matches!(group.suspicion(), Suspicion::Interrupted | Suspicion::Torn),
        last_members: group.term_and_members_at(index).map(|(_, members)| members),
        ..ReplicaStatus::default()
    }
}
