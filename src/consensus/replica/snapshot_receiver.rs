//! The receiving side of a snapshot. The data arrives in *slices*, each of which is sent as one or
//! more chunks. The *snapshot point* is the entry up to which the snapshot reaches. See
//! `snapshot_sender` for the protocol. *Control path.*
//!
//! Invariants
//! - Everything that a log contains beyond its entries comes from committed entries. A snapshot can
//!   therefore be aborted at any step, and the next one resumes at the next sequence.
//! - The states and the snapshot point are written in one commit batch (an atomic write to the
//!   stream's files). The group is informed of the snapshot once that batch is durable.

use super::fork_check::ForkCheck;
use super::snapshot_sender::{CHANGES, CHECK, END, ERASURES, RESPONSE_TIMEOUT};
use super::{Replica, StateMachine, apply_changes};
use crate::entry_cache::NUMBER_MAX;
use crate::raft_node::Leader;
use crate::{Body, Members, SnapshotStep};
use bytes::{Buf, Bytes};
use std::collections::{BTreeSet, VecDeque};
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::codec::Decode;
use trunkline_log::{APPLIED_STATE, Applied, Change, Log, RemovalProgress, SliceStatus};

#[derive(Debug, Default)]
pub(super) struct SnapshotReceiver {
    pub(super) leader: Leader,
    pub(super) number: u64,
    /// The number of chunks received, and the number reported to the leader as applied.
    received_chunks: u64,
    acked_chunks: u64,
    partial_slice: Vec<u8>,
    /// Complete slices that have not been applied yet, each with its kind.
    slices: VecDeque<(u8, Bytes)>,
    /// The snapshot point, while the log is making it durable.
    point: Option<ReceivedPoint>,
    last_chunk_at: MonoTime,
}

/// The index, term and membership of a snapshot point.
#[derive(Debug)]
struct ReceivedPoint {
    index: u64,
    term: u64,
    members: Members,
}

/// Maximum size of a slice, which may hold one message or the states of all consumers.
const SLICE_BYTES_MAX: usize = 1 << 30;
/// Maximum number of unapplied chunks. The leader sends no more until some are applied.
const UNAPPLIED_CHUNKS_MAX: u64 = 64;
/// Maximum number of messages erased in one call of `apply_erasures`.
const ERASURES_PER_RUN_MAX: usize = 256;

impl SnapshotReceiver {
    /// Memory used by the unapplied slices.
    pub(super) fn bytes(&self) -> u64 {
        let slices = self.slices.iter().map(|(_, slice)| slice.len());
        (self.partial_slice.len() + slices.sum::<usize>()) as u64
    }

    /// Adds a chunk. Returns `false` if it aborts the snapshot, because it is out of order or
    /// exceeds a limit.
    pub(super) fn add_chunk(
        &mut self,
        chunk: u64,
        is_last: bool,
        bytes: &[u8],
        now: MonoTime,
    ) -> bool {
        let fits = self.partial_slice.len() + bytes.len() <= SLICE_BYTES_MAX
            && self.received_chunks < self.acked_chunks + UNAPPLIED_CHUNKS_MAX;
        if chunk != self.received_chunks + 1 || !fits || self.point.is_some() {
            return false;
        }

        self.received_chunks = chunk;
        self.last_chunk_at = now;
        self.partial_slice.extend_from_slice(bytes);
        if is_last && !self.partial_slice.is_empty() {
            let mut slice = Bytes::from(std::mem::take(&mut self.partial_slice));
            self.slices.push_back((slice.get_u8(), slice));
        }
        true
    }
}

impl Replica {
    /// Responds to an offer, unless the member cannot take a snapshot now.
    pub(super) fn accept_snapshot(
        &mut self,
        leader: Leader,
        number: u64,
        log: &Log,
        now: MonoTime,
    ) {
        let has_started = self.receiver.as_ref().is_some_and(|receiver| {
            (receiver.leader, receiver.number) == (leader, number) && receiver.received_chunks > 0
        });
        let is_leader = self.group.is_leader() || log.is_leading();
        let is_busy = has_started || self.applying.is_some() || log.awaits_messages();
        if is_busy || is_leader || !self.group.accepts_snapshot() {
            return;
        }

        self.receiver = Some(SnapshotReceiver {
            leader,
            number,
            last_chunk_at: now,
            ..SnapshotReceiver::default()
        });

        let step = SnapshotStep::Accept {
            next: log.next_sequence(),
            applied: log.applied().index,
            supports_checks: true,
        };
        self.group.send(leader.id, Body::Snapshot(number, step));
    }

    /// Applies one slice of the incoming snapshot. Returns `None` if no snapshot is in progress.
    pub(super) fn run_receiver(
        &mut self,
        machine: &mut impl StateMachine,
        now: MonoTime,
    ) -> Option<SliceStatus> {
        // Any early return from here on aborts or ends the snapshot, by dropping the receiver.
        let mut receiver = self.receiver.take()?;
        let Leader { id: leader, term } = receiver.leader;
        let is_silent =
            receiver.slices.is_empty() && receiver.last_chunk_at.after(2 * RESPONSE_TIMEOUT) <= now;
        let is_stuck = receiver.point.is_none() && (is_silent || self.group.is_full());
        if term < self.group.term() || is_stuck {
            return None;
        }

        // Apply the oldest slice, and keep whatever is left of it.
        let mut status = SliceStatus::Idle;
        if let Some((kind, mut bytes)) = receiver.slices.pop_front() {
            match kind {
                CHANGES => status = apply_changes(&mut bytes, &mut 0, machine, |_| {})?,
                ERASURES => status = apply_erasures(&mut bytes, machine)?,
                CHECK => match ForkCheck::read(&bytes)?.shows_fork(machine.log(), &self.group) {
                    None => status = SliceStatus::Reading,
                    Some(false) => {}
                    Some(true) => {
                        self.group.reject_leader(receiver.leader, now);
                        return Some(SliceStatus::More);
                    }
                },
                END => receiver.point = Some(apply_end(&bytes, machine)?),
                _ => return None,
            }
            if status != SliceStatus::Idle {
                receiver.slices.push_front((kind, bytes));
            } else if !receiver.slices.is_empty() {
                status = SliceStatus::More;
            }
        }

        if receiver.slices.is_empty() && receiver.acked_chunks < receiver.received_chunks {
            receiver.acked_chunks = receiver.received_chunks;
            let ack = SnapshotStep::Ack(receiver.acked_chunks);
            self.group
                .send(leader, Body::Snapshot(receiver.number, ack));
        }

        // The snapshot is complete once its point is durable.
        let log = machine.log();
        if let Some(point) = receiver
            .point
            .take_if(|point| log.stored().index >= point.index)
        {
            let last_entry = (point.index, point.term);
            self.group
                .restore(leader, term, last_entry, point.members, now);
            return Some(SliceStatus::More);
        }
        if receiver.point.is_some() {
            log.persist_applied();
        }

        self.receiver = Some(receiver);
        Some(status)
    }
}

/// Applies the removals in `bytes` as erasures, and consumes them.
fn apply_erasures(bytes: &mut Bytes, machine: &mut impl StateMachine) -> Option<SliceStatus> {
    machine.log().meter.count(cost::SLICE);
    for _ in 0..ERASURES_PER_RUN_MAX {
        if bytes.is_empty() {
            return Some(SliceStatus::Idle);
        }

        let mut tail = &bytes[..];
        let Change::Remove(first, last) = Change::read(&mut tail)? else {
            return None;
        };
        match machine.log().first_in(first, last) {
            None => bytes.advance(bytes.len() - tail.len()),
            Some(sequence) if machine.apply(&Change::Erase(sequence)) == RemovalProgress::Done => {}
            Some(_) => return Some(SliceStatus::Reading),
        }
    }
    Some(SliceStatus::More)
}

/// Replaces the states, and returns the snapshot point. Changes nothing unless the whole slice is
/// valid.
fn apply_end(mut rest: &[u8], machine: &mut impl StateMachine) -> Option<ReceivedPoint> {
    let [index @ ..NUMBER_MAX, term, erased_at] = rest.take_varints()? else {
        return None;
    };
    let members = Members::read(&mut rest)?;
    let steps = rest.len() / cost::COPIED_BYTES_PER_STEP;
    machine.log().meter.count(steps);

    let mut changes = Vec::new();
    let mut kept_names = BTreeSet::from([APPLIED_STATE]);
    while !rest.is_empty() {
        let change = Change::read(&mut rest)?;
        match change {
            Change::PutState(name, _) => drop(kept_names.insert(name)),
            Change::ChangeState(..) | Change::SkipTo(..) => {}
            _ => return None,
        }
        changes.push(change);
    }

    let previous = machine.log().applied();
    // After a crash, the log may be ahead of its Raft log, and already past the snapshot point. It
    // then keeps its own states.
    if previous.index < index {
        let existing = machine.log().states().keys();
        let removed: Vec<_> = existing
            .filter(|name| !kept_names.contains(&***name))
            .cloned()
            .collect();
        let removals = removed.iter().map(|name| Change::RemoveState(name));
        for change in removals.chain(changes) {
            machine.apply(&change);
        }
        machine.log().replicator().set_applied(Applied {
            index,
            erased_at,
            ..previous
        });
    }

    Some(ReceivedPoint {
        index,
        term,
        members,
    })
}
