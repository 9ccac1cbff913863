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
use crate::{Body, Frame, Group, Next, Peer, Peers, Proposal, SnapshotStep};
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
    /// A partly applied entry.
    applying: Option<(Applied, Proposal)>,
    senders: Vec<SnapshotSender>,
    receiver: Option<SnapshotReceiver>,
    /// When to propose open changes that no client is waiting for.
    propose_at: MonoTime,
    /// Since when proposed entries have been waiting without a commit or any other progress.
    stalled_since: MonoTime,
    /// The last index of the slowest follower that lacks stored entries, and since when it has been
    /// at that index.
    slowest_follower: Option<(u64, MonoTime)>,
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
            slowest_follower: None,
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
        let Some(Frame {
            from,
            body: Body::Snapshot(number, step),
            ..
        }) = self.group.handle_frame(frame, now)
        else {
            return None;
        };
        match (step, log) {
            (SnapshotStep::Offer { term, .. }, _) if term < self.group.term() => {}
            (SnapshotStep::Offer { gaps, .. }, None) => return Some(gaps),
            (SnapshotStep::Offer { gaps, .. }, Some(log)) if self.may_fill_gap(&gaps, log) => {
                self.group.integrity.set_forked();
            }
            (SnapshotStep::Offer { term, .. }, Some(log)) => {
                self.accept_snapshot((from, term), number, log, now)
            }
            (
                SnapshotStep::Chunk {
                    number: chunk,
                    is_last,
                    bytes,
                },
                _,
            ) => {
                self.handle_chunk((from, number), chunk, is_last, &bytes, now);
            }
            (step, _) => {
                let is_match =
                    |sender: &&mut SnapshotSender| (sender.to, sender.number) == (from, number);
                if let Some(sender) = self.senders.iter_mut().find(is_match) {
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
        let has_entries = self.group.last().0 > log.applied().index;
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
        loop {
            let previous = machine.log().applied();
            let next = || match self.group.next_after(previous.index, end) {
                Next::Entry(index, proposal) => Some((Applied { index, ..previous }, proposal)),
                Next::None => None,
            };
            let Some((mut applied, mut proposal)) = self.applying.take().or_else(next) else {
                return SliceStatus::Idle;
            };
            let mut count = 0;
            let status = loop {
                let status = apply_changes(&mut proposal.part, &mut count, machine, |change| {
                    if matches!(change, Change::Erase(_)) {
                        applied.erased_at = applied.index;
                    }
                });
                match status {
                    Some(SliceStatus::Idle) if proposal.advance() => {}
                    // The change may continue in the next part.
                    None if proposal.join() => {}
                    status => break status,
                }
            };
            let log = machine.log();
            log.replicator()
                .set_mid_entry(status != Some(SliceStatus::Idle));
            match status {
                Some(SliceStatus::Idle) => log.replicator().set_applied(applied),
                status => {
                    self.applying = Some((applied, proposal));
                    if status.is_none() {
                        self.group.set_broken();
                    }
                    return status.unwrap_or(SliceStatus::Idle);
                }
            }
            if log.meter.has_reached(slice_end) {
                return SliceStatus::More;
            }
        }
    }

    /// Whether this member is the group's leader, and its log has applied all entries.
    pub fn is_ready_to_lead(&self, log: &Log) -> bool {
        let last = self.group.last().0;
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
        let mut has_advanced = self.commit(log, now);
        let open_bytes = log
            .replication()
            .and_then(|replication| replication.open_bytes())
            .filter(|_| self.group.can_propose());
        match open_bytes {
            None => self.propose_at = MonoTime::NEVER,
            Some(bytes) => {
                self.propose_at = self.propose_at.min(now.after(PROPOSE_DELAY));
                let is_needed =
                    is_awaited || self.propose_at <= now || self.has_snapshot_awaiting_commit();
                let is_due = is_needed
                    && log
                        .replication()
                        .map_or(0, |replication| replication.unacked_count())
                        < UNCOMMITTED_MAX
                    || bytes >= ENTRY_BYTES;
                if is_due && !has_change_in_progress {
                    self.close_entry(log, now);
                    has_advanced |= self.commit(log, now);
                } else if self.propose_at <= now {
                    self.propose_at = now.after(PROPOSE_DELAY);
                }
            }
        }
        has_advanced
    }

    /// Proposes the open changes, or requests a read if there are none. [`Group::can_propose`] must
    /// be true.
    pub fn close_entry(&mut self, log: &mut Log, now: MonoTime) {
        let open_bytes = log
            .replication()
            .and_then(|replication| replication.open_bytes());
        let steps = cost::LOOKUP + 3 * open_bytes.unwrap_or(0) / cost::COPIED_BYTES_PER_STEP;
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
        let has_advanced = log
            .replicator()
            .commit(self.group.committed(), self.group.confirmed_read());
        if has_advanced {
            self.group.record_commit(now);
        }
        self.stalled_since = match (
            log.replication()
                .map_or(0, |replication| replication.closed_count()),
            has_advanced,
        ) {
            (0, _) => MonoTime::NEVER,
            (_, true) => now,
            (_, false) => self.stalled_since.min(now),
        };
        let has_released_early = log.allows_early_ack()
            && log
                .replicator()
                .release(self.group.written_index(), self.group.confirmed_read());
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
        let is_busy = !self.senders.is_empty() || self.receiver.is_some();
        self.group
            .run_timers(known_peers, others, is_fit, is_busy, now);
        self.group.advance(now);
        if let Some(stored) = log.map(Log::stored) {
            let members = self.group.members().0.iter();
            let mut live =
                members.filter(|it| it.peer != known_peers.me && known_peers.is_up(it.peer));
            let has_lagging_member = self.group.is_leader()
                && live.any(|member| {
                    self.group.progress(member.id, now).matched < stored.index
                        && self.group.budget_share.retains_for(member.peer)
                });
            self.group.budget_share.awaited_after =
                self.awaited_index(has_lagging_member.then_some(stored.index), known_peers, now);
            self.group
                .release(stored.index, stored.erased_at, has_lagging_member);
        } else {
            self.group.budget_share.awaited_after = None;
        }
        let open_bytes = log.and_then(|log| log.replication()?.open_bytes());
        let outside = BytesOutsideCache {
            unproposed: open_bytes.unwrap_or(0) as u64,
            snapshots_out: self.senders.iter().map(SnapshotSender::bytes).sum(),
            snapshot_in: self.receiver.as_ref().map_or(0, SnapshotReceiver::bytes),
        };
        let stored = log.map_or(0, |log| log.stored().index);
        self.group
            .update_memory_usage(stored, outside, has_fault || log.is_none());
    }

    /// Returns the index after which entries are awaited by followers that are still making
    /// progress. Only followers below `stored_index` count.
    fn awaited_index(
        &mut self,
        stored_index: Option<u64>,
        known_peers: &Peers,
        now: MonoTime,
    ) -> Option<u64> {
        let group = &self.group;
        let slowest = stored_index.and_then(|end| {
            let working = group.members().voters().filter(|it| {
                it.peer != known_peers.me
                    && known_peers.is_working(it.peer, now)
                    && group.budget_share.retains_for(it.peer)
            });
            let matched = working.map(|it| group.progress(it.id, now).matched);
            matched
                .filter(|it| (group.cache_extent().0..end).contains(it))
                .min()
        });
        self.slowest_follower
            .take_if(|(index, _)| Some(*index) != slowest);
        let (index, since) = *self.slowest_follower.get_or_insert((slowest?, now));
        (now < since.after(known_peers.stall_timeout().saturating_mul(2))).then_some(index)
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
            slowest_follower: _,
            rng: _,
        } = self;
        group.check_invariants();
        for (index, sender) in senders.iter().enumerate() {
            assert!(
                senders[..index].iter().all(|it| it.to != sender.to),
                "a member gets one copy at a time"
            );
        }
        if let Some((applied, _)) = applying {
            assert!(
                applied.index <= group.last().0,
                "the group has the entry that is applied"
            );
        }
    }
}

/// Applies changes from the front of `bytes`, and consumes them. `count` is the number of changes
/// applied in this slice. `adapt` is called on each change first. Returns `None` if the next change
/// cannot be decoded.
fn apply_changes(
    bytes: &mut Bytes,
    count: &mut usize,
    machine: &mut impl StateMachine,
    mut adapt: impl FnMut(&mut Change<'_>),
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
        let Some(mut change) = Change::read(&mut tail) else {
            break None;
        };
        adapt(&mut change);
        *count += 1;
        match machine.apply(&change) {
            RemovalProgress::Done => remaining = tail,
            RemovalProgress::More => break Some(SliceStatus::More),
            RemovalProgress::Waiting => break Some(SliceStatus::Reading),
        }
    };
    let consumed = bytes.len() - remaining.len();
    let extra_cost = usize::from(status == Some(SliceStatus::More)) * cost::SLICE;
    machine.log().meter.count(
        (*count - count_before) * cost::STORE_MESSAGE / 2
            + consumed / cost::COPIED_BYTES_PER_STEP
            + extra_cost,
    );
    bytes.advance(consumed);
    status
}

#[cfg(test)]
mod tests;
