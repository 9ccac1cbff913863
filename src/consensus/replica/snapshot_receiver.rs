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
use crate::{Body, Members, SnapshotStep};
use bytes::{Buf, Bytes};
use std::collections::{BTreeSet, VecDeque};
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::codec::Decode;
use trunkline_log::{APPLIED_STATE, Applied, Change, Log, RemovalProgress, SliceStatus};

#[derive(Debug)]
pub(super) struct SnapshotReceiver {
    /// The leader's id and term.
    leader: (u64, u64),
    number: u64,
    /// The number of chunks received, and the number reported to the leader as applied.
    received_chunks: u64,
    acked_chunks: u64,
    partial_slice: Vec<u8>,
    /// Complete slices that have not been applied yet, each with its kind.
    slices: VecDeque<(u8, Bytes)>,
    /// The index, term and membership of the snapshot point, while the log is making it durable.
    point: Option<((u64, u64), Members)>,
    last_chunk_at: MonoTime,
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
}

impl Replica {
    pub(super) fn accept_snapshot(
        &mut self,
        leader: (u64, u64),
        number: u64,
        log: &Log,
        now: MonoTime,
    ) {
        let is_same =
            |receiver: &SnapshotReceiver| (receiver.leader, receiver.number) == (leader, number);
        let has_started = self
            .receiver
            .as_ref()
            .is_some_and(|receiver| is_same(receiver) && receiver.received_chunks > 0);
        let is_leader = self.group.is_leader() || log.is_leading();
        let is_busy = has_started || self.applying.is_some() || log.awaits_messages();
        if is_busy || is_leader || !self.group.accepts_snapshot() {
            return;
        }
        self.receiver = Some(SnapshotReceiver {
            leader,
            number,
            received_chunks: 0,
            acked_chunks: 0,
            partial_slice: Vec::new(),
            slices: VecDeque::new(),
            point: None,
            last_chunk_at: now,
        });
        let next = log.next_sequence();
        let applied = log.applied().index;
        self.group.send(
            leader.0,
            Body::Snapshot(
                number,
                SnapshotStep::Accept {
                    next,
                    applied,
                    supports_checks: true,
                },
            ),
        );
    }

    pub(super) fn handle_chunk(
        &mut self,
        snapshot: (u64, u64),
        chunk: u64,
        is_last: bool,
        bytes: &[u8],
        now: MonoTime,
    ) {
        let Some(receiver) = self
            .receiver
            .as_mut()
            .filter(|receiver| (receiver.leader.0, receiver.number) == snapshot)
        else {
            return;
        };
        let fits = receiver.partial_slice.len() + bytes.len() <= SLICE_BYTES_MAX
            && receiver.received_chunks < receiver.acked_chunks + UNAPPLIED_CHUNKS_MAX;
        if chunk != receiver.received_chunks + 1 || !fits || receiver.point.is_some() {
            self.receiver = None;
            return;
        }
        receiver.received_chunks = chunk;
        receiver.last_chunk_at = now;
        receiver.partial_slice.extend_from_slice(bytes);
        if is_last && !receiver.partial_slice.is_empty() {
            let mut slice = Bytes::from(std::mem::take(&mut receiver.partial_slice));
            receiver.slices.push_back((slice.get_u8(), slice));
        }
    }

    /// Applies one slice of the incoming snapshot. Returns `None` if no snapshot is in progress.
    pub(super) fn run_receiver(
        &mut self,
        machine: &mut impl StateMachine,
        now: MonoTime,
    ) -> Option<SliceStatus> {
        // Any early return from here on aborts or ends the snapshot, by dropping the receiver.
        let mut receiver = self.receiver.take()?;
        let is_silent = receiver.slices.is_empty()
            && receiver.point.is_none()
            && receiver.last_chunk_at.after(2 * RESPONSE_TIMEOUT) <= now;
        if receiver.leader.1 < self.group.term()
            || is_silent
            || self.group.is_full() && receiver.point.is_none()
        {
            return None;
        }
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
            self.group.send(
                receiver.leader.0,
                Body::Snapshot(receiver.number, SnapshotStep::Ack(receiver.acked_chunks)),
            );
        }
        let log = machine.log();
        match receiver
            .point
            .take_if(|((index, _), _)| log.stored().index >= *index)
        {
            Some((point, members)) => {
                let (leader, term) = receiver.leader;
                self.group.restore(leader, term, point, members, now);
                return Some(SliceStatus::More);
            }
            None if receiver.point.is_some() => log.persist_applied(),
            None => {}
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
fn apply_end(mut rest: &[u8], machine: &mut impl StateMachine) -> Option<((u64, u64), Members)> {
    let [index, term, erased_at] = rest.take_varints()?;
    let members = Members::read(&mut rest).filter(|_| index < 1 << 62)?;
    machine
        .log()
        .meter
        .count(rest.len() / cost::COPIED_BYTES_PER_STEP);
    let mut changes = Vec::new();
    let mut kept_names = BTreeSet::from([APPLIED_STATE]);
    while !rest.is_empty() {
        changes.push(Change::read(&mut rest)?);
        match *changes.last()? {
            Change::PutState(name, _) => drop(kept_names.insert(name)),
            Change::ChangeState(..) | Change::SkipTo(..) => {}
            _ => return None,
        }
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
        for change in removed
            .iter()
            .map(|name| Change::RemoveState(name))
            .chain(changes)
        {
            machine.apply(&change);
        }
        machine.log().replicator().set_applied(Applied {
            index,
            erased_at,
            ..previous
        });
    }
    Some(((index, term), members))
}
