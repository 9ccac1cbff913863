//! The leader's side of a snapshot, which it sends in *slices*. A *hole* is a range of removed
//! messages. *Control path.*
//!
//! 1. The member reports its next sequence. The leader sends the first holes before that sequence,
//!    which may free space that the member needs, and then the messages from that sequence on.
//! 2. Near the end of its log, the leader chooses a *point* between two entries, and captures its
//!    states. It sends the remaining messages before the point, and the holes among them.
//! 3. The last slice contains the states. The member then receives the entries after the point.
//!
//! Before the first step and before the last, the member checks that its log is consistent with the
//! leader's.
//!
//! The log's owner may have state that is not in the log. That state is sent too: most of it before
//! the point is chosen, and the rest after the holes.
//!
//! The log keeps changing in the meantime, so a snapshot may already lack messages that are only
//! removed by entries after the point.
//!
//! ```text
//! [Verifying] -> Offered -> [Check] -> FirstHoles -> Messages -> Holes
//!             -> [OwnerState -> States] -> Finished
//! ```
//!
//! Invariant: a slice is sent only once all earlier changes are committed. So a member never misses
//! a message whose removal is rolled back.

use super::fork_check::ForkCheck;
use super::{MAX_COMMIT_WAIT, Replica, StateMachine};
use crate::{Body, Group, Peers, SnapshotStep};
use bytes::Bytes;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::codec::Encode;
use trunkline_log::{CopyStatus, Log, PENDING_LOSS_STATE, Position, Sequence, SliceStatus};

/// Slice kind (the first byte of a slice): a sequence of changes.
pub(super) const CHANGES: u8 = 1;
/// Slice kind: removals that the member applies as erasures (secure deletions).
pub(super) const ERASURES: u8 = 2;
/// Slice kind: the point's index, term, last erasure and membership, followed by changes.
pub(super) const END: u8 = 3;
/// Slice kind: a `ForkCheck`.
pub(super) const CHECK: u8 = 4;

#[derive(Debug)]
pub(super) struct SnapshotSender {
    pub(super) to: u64,
    pub(super) number: u64,
    phase: Phase,
    /// The next message or hole to send.
    cursor: Sequence,
    /// The cursor for [`StateMachine::extend_snapshot`].
    owner_cursor: Sequence,
    /// The member's applied index when it accepted the snapshot.
    applied: u64,
    supports_checks: bool,
    slices: VecDeque<QueuedSlice>,
    /// The number of chunks sent, and the number that the member has applied.
    sent_chunks: u64,
    acked_chunks: u64,
    /// An upper bound on the bytes of the chunks that are sent but not applied.
    in_flight_bytes: u64,
    last_progress_at: MonoTime,
    offer_at: MonoTime,
    commit_dependency: CommitDependency,
}

#[derive(Debug)]
struct QueuedSlice {
    /// The log position and the index that must be committed before the slice is sent.
    position: Position,
    index: u64,
    /// The bytes that have not been sent yet.
    bytes: Bytes,
}

/// Whether commits depend on the member that receives a snapshot.
#[derive(Clone, Copy, Debug)]
enum CommitDependency {
    /// The member is not a voter.
    None,
    /// The other voters form a majority, but one of them may be unable to store entries, which it
    /// does not report. They are assumed to be merely slow until no leader on this server has
    /// committed for this long.
    IfOthersFail(Duration),
    Certain,
}

#[derive(Debug)]
enum Phase {
    /// The member's files may hold the only intact copy of a message, so the leader first verifies
    /// its own messages. Contains the next sequence to verify.
    Verifying(Sequence),
    Offered,
    Check,
    FirstHoles,
    Messages(Option<SnapshotPoint>),
    Holes(SnapshotPoint),
    OwnerState(SnapshotPoint),
    States(SnapshotPoint),
    /// Contains the index of the point.
    Finished(u64),
}

#[derive(Debug)]
struct SnapshotPoint {
    index: u64,
    next: Sequence,
    erased_at: u64,
    end_slice: Vec<u8>,
}

const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS_IN_FLIGHT_MAX: u64 = 16;
const QUEUED_SLICES_MAX: usize = 8;
/// The point is chosen when this many sequences remain.
const POINT_DISTANCE: u64 = 1024;
const OFFER_INTERVAL: Duration = Duration::from_millis(100);
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leader goes without a commit before it counts as deadlocked, if it has no majority
/// apart from the members that are waiting for snapshots.
const DEADLOCK_TIMEOUT: Duration = Duration::from_secs(1);

impl SnapshotSender {
    fn new(to: u64, number: u64, phase: Phase, now: MonoTime) -> SnapshotSender {
        SnapshotSender {
            to,
            number,
            phase,
            cursor: 0,
            owner_cursor: 0,
            applied: 0,
            supports_checks: false,
            slices: VecDeque::new(),
            sent_chunks: 0,
            acked_chunks: 0,
            in_flight_bytes: 0,
            last_progress_at: now,
            offer_at: now,
            commit_dependency: CommitDependency::None,
        }
    }

    pub(super) fn handle_step(&mut self, step: &SnapshotStep, now: MonoTime) {
        match *step {
            SnapshotStep::Accept {
                next,
                applied,
                supports_checks,
            } if matches!(self.phase, Phase::Offered) => {
                self.cursor = next;
                self.applied = applied;
                self.supports_checks = supports_checks;
                self.phase = if supports_checks {
                    Phase::Check
                } else {
                    Phase::FirstHoles
                };
            }
            SnapshotStep::Ack(chunks) => {
                self.acked_chunks = chunks.clamp(self.acked_chunks, self.sent_chunks);
                let bytes_max = (self.sent_chunks - self.acked_chunks) * CHUNK_BYTES as u64;
                self.in_flight_bytes = self.in_flight_bytes.min(bytes_max);
            }
            _ => return,
        }
        self.last_progress_at = now;
    }

    /// Memory used by the queued and in-flight slices.
    pub(super) fn bytes(&self) -> u64 {
        let queued = self.slices.iter().map(|slice| slice.bytes.len() as u64);
        self.in_flight_bytes + queued.sum::<u64>()
    }

    /// Queues a slice that depends on the log's current state, and on the entry `index`.
    fn add_slice(&mut self, slice: Vec<u8>, index: u64, log: &Log) {
        // A slice with only its kind byte is empty.
        if slice.len() > 1 {
            self.slices.push_back(QueuedSlice {
                position: log.end(),
                index,
                bytes: slice.into(),
            });
        }
    }

    /// Queues a check. Like any other slice, it is sent once everything that it depends on is
    /// committed.
    fn add_check(&mut self, check: ForkCheck, log: &Log) {
        let mut slice = vec![CHECK];
        check.write(&mut slice);
        self.add_slice(slice, 0, log);
    }

    /// The kind of a slice with holes. They are erasures if the member has missed the log's last
    /// erasure, which is in entry `erased_at`.
    fn kind_of_holes(&self, erased_at: u64) -> u8 {
        if erased_at > self.applied && self.applied > 0 {
            ERASURES
        } else {
            CHANGES
        }
    }

    /// Produces the next slice, if possible.
    fn next_slice(&mut self, machine: &mut impl StateMachine, group: &Group) -> SliceStatus {
        let mut slice = vec![CHANGES];

        // The owner's state comes first. The phase does not advance while there is more of it.
        let is_near_end =
            self.cursor.saturating_add(POINT_DISTANCE) >= machine.log().next_sequence();
        let has_more_state = match &self.phase {
            Phase::Messages(None) if is_near_end => {
                machine.extend_snapshot(&mut self.owner_cursor, None, &mut slice)
            }
            Phase::OwnerState(point) => {
                machine.extend_snapshot(&mut self.owner_cursor, Some(point.next), &mut slice)
            }
            _ => false,
        };
        let log = machine.log();
        if has_more_state {
            self.add_slice(slice, 0, log);
            return SliceStatus::More;
        }

        // `Reading` means that the phase is blocked for now.
        let mut status = SliceStatus::More;
        let mut index = 0;
        self.phase = match std::mem::replace(&mut self.phase, Phase::Offered) {
            Phase::Verifying(mut next) => match log.verify_messages(&mut next) {
                SliceStatus::Idle => Phase::Offered,
                unfinished => {
                    status = unfinished;
                    Phase::Verifying(next)
                }
            },
            Phase::Check => {
                let check = ForkCheck::before_snapshot(log, group, self.cursor, self.applied);
                if let Some(check) = check {
                    self.add_check(check, log);
                    Phase::FirstHoles
                } else {
                    status = SliceStatus::Reading;
                    Phase::Check
                }
            }
            // Wait until the open changes are proposed, because one of them may be an erasure.
            Phase::FirstHoles if has_open_changes(log) => {
                status = SliceStatus::Reading;
                Phase::FirstHoles
            }
            Phase::FirstHoles => {
                slice[0] = self.kind_of_holes(log.applied().erased_at);
                log.copy_gaps(&mut 1, self.cursor.min(log.next_sequence()), &mut slice);
                Phase::Messages(None)
            }
            Phase::Messages(mut point) => {
                if point.is_none() && is_near_end {
                    point = SnapshotPoint::capture(log, group, self.to);
                }
                let end = point
                    .as_ref()
                    .map_or_else(|| log.next_sequence(), |point| point.next);
                let copied =
                    log.copy_messages(&mut self.cursor, end, CHUNK_BYTES - 4096, &mut slice);

                match (copied, point) {
                    (CopyStatus::Done, Some(point)) => {
                        self.cursor = 1;
                        Phase::Holes(point)
                    }
                    (CopyStatus::More, point) => Phase::Messages(point),
                    // A corrupt message will be repaired or removed in the meantime.
                    (_, point) => {
                        status = SliceStatus::Reading;
                        Phase::Messages(point)
                    }
                }
            }
            Phase::Holes(point) if self.cursor < point.next => {
                slice[0] = self.kind_of_holes(point.erased_at);
                log.copy_gaps(&mut self.cursor, point.next, &mut slice);
                Phase::Holes(point)
            }
            Phase::Holes(point) if self.owner_cursor > 0 => Phase::OwnerState(point),
            Phase::OwnerState(point) => Phase::States(point),
            Phase::Holes(point) | Phase::States(point) => {
                if self.supports_checks {
                    self.add_check(ForkCheck::after_snapshot(log, group, point.next), log);
                }
                slice = point.end_slice;
                index = point.index;
                Phase::Finished(index)
            }
            phase @ (Phase::Offered | Phase::Finished(_)) => {
                status = SliceStatus::Idle;
                phase
            }
        };

        self.add_slice(slice, index, log);
        status
    }

    /// Returns whether the snapshot is still needed and its member still responds. Otherwise
    /// cancels it, if the member can be reached.
    fn keep_or_cancel(&mut self, group: &mut Group, known_peers: &Peers, now: MonoTime) -> bool {
        let Some(member) = group.members().get(self.to) else {
            return false;
        };
        if !group.is_leader() || !known_peers.is_up(member.peer) {
            return false;
        }

        // A late server's responses are delayed like its heartbeats, and a new snapshot would be no
        // faster.
        if known_peers.is_late(member.peer, now) || matches!(self.phase, Phase::Verifying(_)) {
            self.last_progress_at = now;
        }

        let mut goal = group.node.store().base.index;
        let mut awaits_response = self.sent_chunks > self.acked_chunks;
        match self.phase {
            Phase::Offered => awaits_response = true,
            Phase::Finished(index) => {
                goal = goal.min(index);
                awaits_response |= self.slices.is_empty();
            }
            _ => {}
        }

        let is_silent = awaits_response && self.last_progress_at.after(RESPONSE_TIMEOUT) <= now;
        let keep = !is_silent && group.matched(self.to) < goal;
        if !keep {
            self.cancel_transfer(group);
        }
        keep
    }

    /// Repeats the offer if that is due, sends what is ready, and produces one more slice.
    fn run(
        &mut self,
        machine: &mut impl StateMachine,
        group: &mut Group,
        now: MonoTime,
    ) -> SliceStatus {
        if matches!(self.phase, Phase::Offered) && self.offer_at <= now {
            self.offer_at = now.after(OFFER_INTERVAL);
            let term = group.term();
            let gaps = loss_gaps(machine.log());
            self.send_step(SnapshotStep::Offer { term, gaps }, group);
        }
        self.send(machine.log(), group, now);

        let may_read = group.budget_share.may_send_snapshot(self.bytes());
        if self.slices.len() >= QUEUED_SLICES_MAX || !may_read {
            return SliceStatus::Idle;
        }
        let status = self.next_slice(machine, group);
        self.send(machine.log(), group, now);
        status
    }

    fn send_step(&self, step: SnapshotStep, group: &mut Group) {
        group.send(self.to, Body::Snapshot(self.number, step));
    }

    /// Notifies the member that its snapshot is cancelled, because it applies no entries while it
    /// waits for one. An out-of-order chunk aborts a snapshot.
    fn cancel_transfer(&self, group: &mut Group) {
        if !matches!(self.phase, Phase::Finished(_)) || !self.slices.is_empty() {
            let step = SnapshotStep::Chunk {
                number: 0,
                is_last: true,
                bytes: Bytes::new(),
            };
            self.send_step(step, group);
        }
    }

    /// Sends committed slices, up to the limit on chunks in flight.
    fn send(&mut self, log: &Log, group: &mut Group, now: MonoTime) {
        while self.sent_chunks < self.acked_chunks + CHUNKS_IN_FLIGHT_MAX
            && let Some(slice) = self.slices.front_mut()
            && let Some(replication) = log.replication()
            && replication.is_committed(slice.position)
            && slice.index <= group.committed()
        {
            if self.sent_chunks == self.acked_chunks {
                self.last_progress_at = now;
            }

            let bytes = slice.bytes.split_to(slice.bytes.len().min(CHUNK_BYTES));
            let is_last = slice.bytes.is_empty();
            if is_last {
                self.slices.pop_front();
            }

            self.sent_chunks += 1;
            self.in_flight_bytes += bytes.len() as u64;
            let step = SnapshotStep::Chunk {
                number: self.sent_chunks,
                is_last,
                bytes,
            };
            self.send_step(step, group);
        }
    }
}

impl SnapshotPoint {
    /// Returns `None` unless the log is at an entry boundary, at which `member` belongs to the
    /// group.
    fn capture(log: &Log, group: &Group, member: u64) -> Option<SnapshotPoint> {
        let applied = log.applied();
        let is_leading = log.is_leading();
        let index = if !is_leading {
            applied.index
        } else if log
            .replication()
            .is_some_and(|state| state.has_closed_entries())
        {
            group.last_index()
        } else {
            // Any later entry is only a membership change, and committing it may require this very
            // member.
            group.committed()
        };
        if has_open_changes(log) || !is_leading && index > group.committed() {
            return None;
        }
        let (term, members) = group.term_and_members_at(index)?;
        members.get(member)?;

        let mut end_slice = vec![END];
        end_slice.put_varints(&[index, term, applied.erased_at]);
        members.write(&mut end_slice);
        log.copy_states(&mut end_slice);
        Some(SnapshotPoint {
            index,
            next: log.next_sequence(),
            erased_at: applied.erased_at,
            end_slice,
        })
    }
}

fn has_open_changes(log: &Log) -> bool {
    let replication = log.replication();
    replication.is_some_and(|state| state.has_open_changes())
}

/// The gaps left by data loss, including one that the log is about to record.
fn loss_gaps(log: &Log) -> Vec<(Sequence, Sequence)> {
    let losses = log.losses();
    let listed = losses.gaps().map(|gap| (*gap.start(), *gap.end()));
    let has_lost_end = log.states().contains_key(PENDING_LOSS_STATE);
    let end = has_lost_end.then(|| (log.next_sequence(), Sequence::MAX));
    listed.chain(end).collect()
}

impl Replica {
    /// Whether a snapshot is waiting for the log's changes to be committed.
    pub(super) fn has_snapshot_awaiting_commit(&self) -> bool {
        self.senders.iter().any(|sender| match sender.phase {
            Phase::Verifying(_) | Phase::Offered | Phase::Finished(_) => !sender.slices.is_empty(),
            _ => true,
        })
    }

    /// Whether the log must give up leadership, so that a snapshot can be built from committed
    /// state.
    pub fn is_deadlocked(&self, now: MonoTime) -> bool {
        let since = self.stalled_since;

        self.has_snapshot_awaiting_commit()
            && (self.senders.iter()).any(|sender| match sender.commit_dependency {
                CommitDependency::None => false,
                CommitDependency::IfOthersFail(wait) => {
                    since.max(self.group.server_committed_at()).after(wait) <= now
                        || since.after(MAX_COMMIT_WAIT.max(wait)) <= now
                }
                CommitDependency::Certain => since.after(DEADLOCK_TIMEOUT) <= now,
            })
    }

    /// Runs one slice of work on the snapshots for lagging members.
    pub fn send_snapshots(
        &mut self,
        machine: &mut impl StateMachine,
        known_peers: &Peers,
        now: MonoTime,
    ) -> SliceStatus {
        let group = &mut self.group;
        let log = machine.log();
        if !log.is_leading() {
            group.mark_committed(log.applied().index);
        }

        // Start the snapshots that raft-rs has asked for, and end those that are over.
        for to in group.take_lagging_members() {
            if self.senders.iter().all(|sender| sender.to != to) {
                let phase = if group.may_replace_files(to) {
                    Phase::Verifying(1)
                } else {
                    Phase::Offered
                };
                let sender = SnapshotSender::new(to, self.rng.next_u64(), phase, now);
                self.senders.push(sender);
            }
        }
        self.senders
            .retain_mut(|sender| sender.keep_or_cancel(group, known_peers, now));
        if self.senders.is_empty() {
            return SliceStatus::Idle;
        }
        self.update_deadlock_detection(known_peers, now);

        // Send no snapshot while messages are missing from the log, because they would look
        // removed.
        if log.damage().is_some() && (log.awaits_messages() || !log.unlisted_losses().is_empty()) {
            return SliceStatus::Idle;
        }

        let mut status = SliceStatus::Idle;
        for sender in &mut self.senders {
            status = status.or(sender.run(machine, &mut self.group, now));
        }
        status
    }

    /// Updates the state from which [`Replica::is_deadlocked`] decides.
    fn update_deadlock_detection(&mut self, known_peers: &Peers, now: MonoTime) {
        let group = &self.group;
        if group.has_progressed_since(self.stalled_since, known_peers, now) {
            self.stalled_since = now;
        }

        let can_commit = group.is_majority(|voter| {
            // A server that asks to join has lost its voter.
            known_peers.is_up(voter.peer)
                && !group.is_joining(voter.peer)
                && self.senders.iter().all(|sender| sender.to != voter.id)
        });
        let patience = known_peers.stall_timeout().saturating_mul(2);
        for sender in &mut self.senders {
            sender.commit_dependency = match (group.members().is_voter(sender.to), can_commit) {
                (false, _) => CommitDependency::None,
                (true, true) => CommitDependency::IfOthersFail(patience),
                (true, false) => CommitDependency::Certain,
            };
        }
    }
}
