//! Replicates a log across servers, by connecting a [`Log`] to a [`Group`]. *Hot path.*
//!
//! - A follower applies entries once they are committed, and makes no decisions of its own.
//! - A leader changes its log immediately. The changes collect in the *open entry*, and are then
//!   proposed as entries, and any output that depends on them is held back until they are
//!   committed.
//! - A member that is too far behind for entries gets a snapshot: `snapshot_sender`,
//!   `snapshot_receiver`, `fork_check`.
//! - A replica with corrupt messages fetches them from the other replicas: `repair`.
//!
//! The group's leader puts its log in leader mode only after it has applied all entries. Until
//! then, and after a rollback, the log behaves as a follower's.

mod fork_check;
mod repair;
mod snapshot_receiver;
mod snapshot_sender;

use crate::memory_budget::BytesOutsideCache;
use crate::raft_node::Leader;
use crate::{Body, Frame, Group, Next, Peer, Peers, Proposal, SnapshotStep, is_unique_by};
use bytes::{Buf, Bytes};
use snapshot_receiver::SnapshotReceiver;
use snapshot_sender::SnapshotSender;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::rng::Rng;
use trunkline_log::{Applied, Change, EntryParts, Log, RemovalProgress, Sequence, SliceStatus};

pub use repair::{Donors, Repair};

/// The owner of a replicated log: a stream, or the catalog (the meta group's state).
pub trait StateMachine {
    fn log(&mut self) -> &mut Log;

    /// Applies a committed change to the log ([`Log::apply`]) and to the owner's own state.
    fn apply(&mut self, change: &Change<'_>) -> RemovalProgress;

    /// Adds the owner's own state to a snapshot: state about messages that is not part of the log.
    /// It is appended to `out` as changes. `from` is a cursor that starts at 0. The implementation
    /// advances it. `end` is the first sequence after the snapshot, once that is chosen. Returns
    /// `true` if more data is ready.
    fn extend_snapshot(
        &self,
        _from: &mut Sequence,
        _end: Option<Sequence>,
        _out: &mut Vec<u8>,
    ) -> bool {
        false
    }
}

#[derive(Debug)]
pub struct Replica {
    pub group: Group,
    /// A partly applied entry: the log's position after it, and its remaining changes.
    applying: Option<(Applied, Proposal)>,
    senders: Vec<SnapshotSender>,
    receiver: Option<SnapshotReceiver>,
    /// When to propose open changes that no client is waiting for.
    propose_at: MonoTime,
    /// Since when proposed entries have been waiting without a commit or any other progress.
    stalled_since: MonoTime,
    /// The last index of the slowest follower that lacks stored entries, and since when it has been
    /// at that index.
    slowest_index: Option<u64>,
    slowest_since: MonoTime,
    rng: Rng,
}

/// The open entry is proposed when it reaches this size, regardless of how many entries are in
/// flight. An entry commits only as a whole, so on a slow link its responses wait for all of it.
/// Most entries of this size still fit in one part.
pub const ENTRY_BYTES: usize = EntryParts::PART_BYTES / 4 * 3;
/// Maximum number of uncommitted entries in flight. Beyond it, new changes are batched into the
/// open entry.
const UNCOMMITTED_MAX: usize = 2;
const PROPOSE_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of an entry's changes that are applied in one step. Direct gets may observe a
/// longer entry half applied.
const CHANGES_PER_STEP_MAX: usize = 8192;
/// How long a leader may go without a commit while other groups on its server are committing.
pub const MAX_COMMIT_WAIT: Duration = Duration::from_secs(30);

impl Replica {
    pub fn new(group: Group, seed: u64) -> Replica {
        Replica {
            group,
            applying: None,
            senders: Vec::new(),
            receiver: None,
            propose_at: MonoTime::NEVER,
            stalled_since: MonoTime::NEVER,
            slowest_index: None,
            slowest_since: MonoTime::ZERO,
            rng: Rng::from_seed(seed),
        }
    }

    /// Handles an incoming frame. `log` is `None` while the files are not open. If the frame offers
    /// a snapshot that cannot be accepted for that reason, returns the gaps in the leader's log.
    pub fn handle_frame(
        &mut self,
        frame: Frame,
        log: Option<&Log>,
        now: MonoTime,
    ) -> Option<Vec<(Sequence, Sequence)>> {
        // The group handles everything except snapshots.
        let frame = self.group.handle_frame(frame, now)?;
        let Body::Snapshot(number, step) = frame.body else {
            return None;
        };

        match step {
            SnapshotStep::Offer { term, .. } if term < self.group.term() => {}
            SnapshotStep::Offer { term, gaps } => {
                let Some(log) = log else { return Some(gaps) };
                if self.may_fill_gap(&gaps, log) {
                    self.group.integrity.has_forked = true;
                } else {
                    self.accept_snapshot(Leader::new(frame.from, term), number, log, now);
                }
            }
            SnapshotStep::Chunk {
                number: chunk,
                is_last,
                bytes,
            } => {
                if let Some(receiver) = &mut self.receiver
                    && (receiver.leader.id, receiver.number) == (frame.from, number)
                    && !receiver.add_chunk(chunk, is_last, &bytes, now)
                {
                    self.receiver = None;
                }
            }
            SnapshotStep::Accept { .. } | SnapshotStep::Ack(_) => {
                let mut senders = self.senders.iter_mut();
                if let Some(sender) = senders.find(|sender| sender.to == frame.from)
                    && sender.number == number
                {
                    sender.handle_step(&step, now);
                }
            }
        }
        None
    }

    /// Whether an entry is partly applied.
    pub fn is_mid_entry(&self) -> bool {
        self.applying.is_some()
    }

    /// Whether the log, or the unapplied entries, may contain a message that the leader has lost.
    fn may_fill_gap(&self, gaps: &[(Sequence, Sequence)], log: &Log) -> bool {
        let has_entries = self.group.last_index() > log.applied().index;
        gaps.iter().any(|&(first, last)| {
            log.first_in(first, last).is_some()
                || has_entries && (first..=last).contains(&log.next_sequence())
        })
    }

    /// Runs one slice (a bounded amount) of a follower's work.
    pub fn run_follower(&mut self, machine: &mut impl StateMachine, now: MonoTime) -> SliceStatus {
        let log = machine.log();
        // No commit batch (a write to the stream's files) can start in the middle of an entry, so a
        // started entry must be applied to its end.
        let has_memory =
            self.applying.is_some() || self.group.budget_share.may_apply(log.pending_bytes());
        if log.write_error().is_some() || !has_memory || log.awaits_messages() {
            // `Reading` means that the work is blocked for now, here by a write error, a lack of
            // memory or missing messages.
            return SliceStatus::Reading;
        }

        match self.run_receiver(machine, now) {
            Some(status) => status,
            None => self.apply_up_to(self.group.committed(), machine),
        }
    }

    /// Applies the entries up to `end`, for one slice of work.
    pub fn apply_up_to(&mut self, end: u64, machine: &mut impl StateMachine) -> SliceStatus {
        let slice_end = machine.log().slice_end();
        while let Some((mut applied, mut proposal)) = self.next_to_apply(machine.log(), end) {
            let status = apply_proposal(&mut proposal, &mut applied, machine);
            let is_done = status == Some(SliceStatus::Idle);
            let log = machine.log();
            log.replicator().set_mid_entry(!is_done);

            if !is_done {
                self.applying = Some((applied, proposal));
                if status.is_none() {
                    self.group.set_broken();
                }
                return status.unwrap_or(SliceStatus::Idle);
            }

            log.replicator().set_applied(applied);
            if log.meter.has_reached(slice_end) {
                return SliceStatus::More;
            }
        }
        SliceStatus::Idle
    }

    /// Takes the partly applied entry, or else the next one up to `end`.
    #[inline]
    fn next_to_apply(&mut self, log: &Log, end: u64) -> Option<(Applied, Proposal)> {
        if self.applying.is_some() {
            return self.applying.take();
        }

        let previous = log.applied();
        match self.group.next_after(previous.index, end) {
            Next::Entry(index, proposal) => Some((Applied { index, ..previous }, proposal)),
            Next::None => None,
        }
    }

    /// Whether this member is the group's leader, and its log has applied all entries.
    pub fn is_ready_to_lead(&self, log: &Log) -> bool {
        let last = self.group.last_index();
        self.group.can_propose()
            && self.group.committed() == last
            && log.applied().index == last
            && !log.awaits_messages()
    }

    /// Runs a leader's work: commits, and proposes the open changes when they are due. `is_awaited`
    /// means that some output depends on these changes. `has_change_in_progress` means that an
    /// entry must not end now. Returns whether the commit has advanced.
    pub fn run_leader(
        &mut self,
        log: &mut Log,
        is_awaited: bool,
        has_change_in_progress: bool,
        now: MonoTime,
    ) -> bool {
        let has_advanced = self.commit(log, now);
        let bytes = match open_bytes(log) {
            Some(bytes) if self.group.can_propose() => bytes,
            _ => {
                self.propose_at = MonoTime::NEVER;
                return has_advanced;
            }
        };
        self.propose_at = self.propose_at.min(now.after(PROPOSE_DELAY));

        // A full entry is proposed regardless of how many are in flight.
        let is_needed = is_awaited || self.propose_at <= now || self.has_snapshot_awaiting_commit();
        let in_flight = log.replication().map_or(0, |state| state.unacked_count());
        let is_due = is_needed && in_flight < UNCOMMITTED_MAX || bytes >= ENTRY_BYTES;
        if is_due && !has_change_in_progress {
            self.close_entry(log, now);
            return self.commit(log, now) || has_advanced;
        }

        if self.propose_at <= now {
            self.propose_at = now.after(PROPOSE_DELAY);
        }
        has_advanced
    }

    /// Proposes the open changes, or requests a read if there are none. [`Group::can_propose`] must
    /// be true.
    pub fn close_entry(&mut self, log: &mut Log, now: MonoTime) {
        let steps = cost::LOOKUP + 3 * open_bytes(log).unwrap_or(0) / cost::COPIED_BYTES_PER_STEP;
        log.meter.count(steps);

        self.group.request_write_reports(log.allows_early_ack());
        log.replicator().close_entry(|changes| {
            if changes.is_empty() {
                self.group.start_read(now)
            } else {
                self.group.propose_parts(changes, now)
            }
        });
        self.propose_at = MonoTime::NEVER;
    }

    /// Passes the committed and written indexes to a leader's log. Returns whether either has
    /// advanced.
    pub fn commit(&mut self, log: &mut Log, now: MonoTime) -> bool {
        self.group.advance(now);
        let read = self.group.confirmed_read();
        let has_advanced = log.replicator().commit(self.group.committed(), read);
        if has_advanced {
            self.group.record_commit(now);
        }

        let in_flight = log.replication().map_or(0, |state| state.closed_count());
        if in_flight == 0 {
            self.stalled_since = MonoTime::NEVER;
        } else if has_advanced || now < self.stalled_since {
            self.stalled_since = now;
        }

        let has_released_early =
            log.allows_early_ack() && log.replicator().release(self.group.written_index(), read);
        has_advanced || has_released_early
    }

    /// Resets the state that is tied to the log, after the log has lost leadership or was reopened.
    pub fn reset_log_state(&mut self) {
        self.applying = None;
        self.receiver = None;
        self.senders = Vec::new();
        self.propose_at = MonoTime::NEVER;
        self.stalled_since = MonoTime::NEVER;
    }

    /// Runs the timers, processes ready messages and writes, and releases the entries that the log
    /// has stored.
    pub fn finish_turn(
        &mut self,
        log: Option<&Log>,
        known_peers: &Peers,
        others: &[Peer],
        now: MonoTime,
    ) {
        let has_fault = self.has_fault(log);
        let is_complete = log.is_some_and(|log| !log.awaits_messages());
        let is_fit = is_complete && !has_fault && known_peers.can_lead(known_peers.me);
        let is_busy = self.has_snapshot_transfer();
        self.group
            .run_timers(known_peers, others, is_fit, is_busy, now);
        self.group.advance(now);

        match log {
            Some(log) => self.release_stored(log.stored(), known_peers, now),
            None => self.group.budget_share.awaited_after = None,
        }

        let outside = BytesOutsideCache {
            unproposed: log.and_then(open_bytes).unwrap_or(0) as u64,
            snapshots_out: self.senders.iter().map(SnapshotSender::bytes).sum(),
            snapshot_in: self.receiver.as_ref().map_or(0, SnapshotReceiver::bytes),
        };
        let stored = log.map_or(0, |log| log.stored().index);
        self.group
            .update_memory_usage(stored, outside, has_fault || log.is_none());
    }

    /// Releases the entries up to `stored`, apart from those that followers still need.
    fn release_stored(&mut self, stored: Applied, known_peers: &Peers, now: MonoTime) {
        // Find the slowest voter that is working, and that can still catch up from the cache.
        let group = &self.group;
        let mut has_lagging_member = false;
        let mut slowest = None;
        if group.is_leader() {
            for member in group.members().iter() {
                let matched = group.matched(member.id);
                let is_lagging = matched < stored.index
                    && member.peer != known_peers.me
                    && known_peers.is_up(member.peer)
                    && group.budget_share.retains_for(member.peer);
                has_lagging_member |= is_lagging;

                if is_lagging
                    && member.is_voter
                    && matched >= group.node.store().base.index
                    && known_peers.is_working(member.peer, now)
                {
                    slowest = Some(matched.min(slowest.unwrap_or(u64::MAX)));
                }
            }
        }

        // Its entries are awaited for as long as it makes progress.
        if self.slowest_index != slowest {
            self.slowest_index = slowest;
            self.slowest_since = now;
        }
        let patience = known_peers.stall_timeout().saturating_mul(2);
        let is_progressing = now < self.slowest_since.after(patience);
        self.group.budget_share.awaited_after = if is_progressing { slowest } else { None };

        self.group
            .release(stored.index, stored.erased_at, has_lagging_member);
    }

    /// Whether the Raft log or the stream's log is currently unable to write.
    pub fn has_fault(&self, log: Option<&Log>) -> bool {
        let raft_log = self.group.raft_log.as_ref();
        raft_log.is_some_and(|log| log.has_fault())
            || log.is_some_and(|log| log.write_error().is_some())
    }

    /// Whether a snapshot is being sent or received.
    pub fn has_snapshot_transfer(&self) -> bool {
        !self.senders.is_empty() || self.receiver.is_some()
    }

    pub fn is_receiving(&self) -> bool {
        self.receiver.is_some()
    }

    /// The next time at which the replica has work, unless an event arrives first.
    pub fn next_deadline(&self) -> MonoTime {
        self.group.next_deadline().min(self.propose_at)
    }

    /// Panics if the replica's state is inconsistent. The simulators call this after each step.
    pub fn check_invariants(&self) {
        let Self {
            group,
            applying,
            senders,
            // No invariants to check.
            receiver: _,
            propose_at: _,
            stalled_since: _,
            slowest_index: _,
            slowest_since: _,
            rng: _,
        } = self;

        group.check_invariants();
        assert!(
            is_unique_by(senders, |sender| sender.to),
            "a member gets one copy at a time"
        );
        if let Some((applied, _)) = applying {
            assert!(
                applied.index <= group.last_index(),
                "the group has the entry that is applied"
            );
        }
    }
}

/// The size of a leader's open entry, if there is one.
#[inline]
fn open_bytes(log: &Log) -> Option<usize> {
    log.replication()?.open_bytes()
}

/// Applies and consumes the changes of `proposal`, and records any erasure in `applied`. Returns
/// `Idle` once all are applied, and `None` if a change cannot be decoded.
fn apply_proposal(
    proposal: &mut Proposal,
    applied: &mut Applied,
    machine: &mut impl StateMachine,
) -> Option<SliceStatus> {
    let mut count = 0;
    loop {
        let status = apply_changes(&mut proposal.part, &mut count, machine, |change| {
            if matches!(change, Change::Erase(_)) {
                applied.erased_at = applied.index;
            }
        });
        match status {
            Some(SliceStatus::Idle) if proposal.advance() => {}
            // The change may continue in the next part.
            None if proposal.join() => {}
            status => return status,
        }
    }
}

/// Applies changes from the front of `bytes`, and consumes them. `count` is the number of changes
/// applied in this slice. `inspect` is called on each change first. Returns `None` if the next
/// change cannot be decoded.
fn apply_changes(
    bytes: &mut Bytes,
    count: &mut usize,
    machine: &mut impl StateMachine,
    mut inspect: impl FnMut(&Change<'_>),
) -> Option<SliceStatus> {
    let mut remaining = &bytes[..];
    let count_before = *count;
    let status = loop {
        if remaining.is_empty() {
            break Some(SliceStatus::Idle);
        }
        if *count == CHANGES_PER_STEP_MAX {
            break Some(SliceStatus::More);
        }

        let mut tail = remaining;
        let Some(change) = Change::read(&mut tail) else {
            break None;
        };
        inspect(&change);
        *count += 1;
        match machine.apply(&change) {
            RemovalProgress::Done => remaining = tail,
            RemovalProgress::More => break Some(SliceStatus::More),
            RemovalProgress::Waiting => break Some(SliceStatus::Reading),
        }
    };

    // Charge the work to the log's meter.
    let consumed = bytes.len() - remaining.len();
    let mut steps = (*count - count_before) * cost::STORE_MESSAGE / 2;
    steps += consumed / cost::COPIED_BYTES_PER_STEP;
    if status == Some(SliceStatus::More) {
        steps += cost::SLICE;
    }
    machine.log().meter.count(steps);

    bytes.advance(consumed);
    status
}

#[cfg(test)]
mod tests;
