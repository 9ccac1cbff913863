//! The receiving side of a snapshot. The data arrives in *slices*, each of which is sent as one or
//! more chunks. The *snapshot point* is the entry up to which the snapshot reaches. See
//! `snapshot_sender` for the protocol. *Control path.*
//!
//! Invariants
//! - Everything that a log contains beyond its entries comes from committed entries. A snapshot can
//!   therefore be aborted at any step, and the next one resumes at the next sequence.
//! - The states and the snapshot point are written in one commit batch (an atomic write to the
//!   stream's files). The group is informed of the snapshot once that batch is durable.

use super::fork_check::Check;
use super::snapshot_sender::{CHANGES, CHECK, END, ERASURES, SILENCE_MAX};
use super::{Replica, StateMachine, apply_some};
use crate::{Body, Members, SnapshotStep};
use bytes::{Buf, Bytes};
use std::collections::{BTreeSet, VecDeque};
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::codec::Take;
use trunkline_log::{Applied, Change, Forgotten, Log, MARK_STATE, Rest};

#[derive(Debug)]
pub(super) struct SnapshotReceiver {
    /// The leader's id and term.
    leader: (u64, u64),
    number: u64,
    /// The number of chunks received, and the number reported to the leader as applied.
    pieces: u64,
    taken: u64,
    partial: Vec<u8>,
    /// Complete slices that have not been applied yet, each with its kind.
    slices: VecDeque<(u8, Bytes)>,
    /// The index, term and membership of the snapshot point, while the log is making it durable.
    point: Option<((u64, u64), Members)>,
    heard_at: Now,
}

/// Maximum size of a slice, which may hold one message or the states of all consumers.
const SLICE_BYTES_MAX: usize = 1 << 30;
/// Maximum number of unapplied chunks. The leader sends no more until some are applied.
const PIECES_UNTAKEN_MAX: u64 = 64;
/// Maximum number of messages erased in one call of `apply_erasures`.
const ERASED_AT_ONCE: usize = 256;

impl SnapshotReceiver {
    /// Memory used by the unapplied slices.
    pub(super) fn bytes(&self) -> u64 {
        let slices = self.slices.iter().map(|(_, slice)| slice.len());
        (self.partial.len() + slices.sum::<usize>()) as u64
    }
}

impl Replica {
    pub(super) fn accept_snapshot(&mut self, leader: (u64, u64), number: u64, log: &Log, now: Now) {
        let is_known = |own: &SnapshotReceiver| (own.leader, own.number) == (leader, number);
        let has_begun = self
            .receiver
            .as_ref()
            .is_some_and(|own| is_known(own) && own.pieces > 0);
        let leads = self.group.is_leader() || log.is_leading();
        let is_busy = has_begun || self.applying.is_some() || log.awaits_messages();
        if is_busy || leads || !self.group.takes_snapshot() {
            return;
        }
        self.receiver = Some(SnapshotReceiver {
            leader,
            number,
            pieces: 0,
            taken: 0,
            partial: Vec::new(),
            slices: VecDeque::new(),
            point: None,
            heard_at: now,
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
                    takes_checks: true,
                },
            ),
        );
    }

    pub(super) fn take_piece(
        &mut self,
        snapshot: (u64, u64),
        piece: u64,
        is_last: bool,
        bytes: &[u8],
        now: Now,
    ) {
        let Some(own) = self
            .receiver
            .as_mut()
            .filter(|own| (own.leader.0, own.number) == snapshot)
        else {
            return;
        };
        let fits = own.partial.len() + bytes.len() <= SLICE_BYTES_MAX
            && own.pieces < own.taken + PIECES_UNTAKEN_MAX;
        if piece != own.pieces + 1 || !fits || own.point.is_some() {
            self.receiver = None;
            return;
        }
        own.pieces = piece;
        own.heard_at = now;
        own.partial.extend_from_slice(bytes);
        if is_last && !own.partial.is_empty() {
            let mut slice = Bytes::from(std::mem::take(&mut own.partial));
            own.slices.push_back((slice.get_u8(), slice));
        }
    }

    /// Applies one slice of the incoming snapshot. Returns `None` if no snapshot is in progress.
    pub(super) fn run_receiving(
        &mut self,
        machine: &mut impl StateMachine,
        now: Now,
    ) -> Option<Rest> {
        // Any early return from here on aborts or ends the snapshot, by dropping the receiver.
        let mut own = self.receiver.take()?;
        let is_silent = own.slices.is_empty()
            && own.point.is_none()
            && own.heard_at.after(2 * SILENCE_MAX) <= now;
        if own.leader.1 < self.group.term()
            || is_silent
            || self.group.is_full() && own.point.is_none()
        {
            return None;
        }
        let mut rest = Rest::Idle;
        if let Some((kind, mut bytes)) = own.slices.pop_front() {
            match kind {
                CHANGES => rest = apply_some(&mut bytes, &mut 0, machine, |_| {})?,
                ERASURES => rest = erase_some(&mut bytes, machine)?,
                CHECK => match Check::read(&bytes)?.shows_fork(machine.log(), &self.group) {
                    None => rest = Rest::Reading,
                    Some(false) => {}
                    Some(true) => {
                        self.group.reject(own.leader, now);
                        return Some(Rest::More);
                    }
                },
                END => own.point = Some(apply_end(&bytes, machine)?),
                _ => return None,
            }
            if rest != Rest::Idle {
                own.slices.push_front((kind, bytes));
            } else if !own.slices.is_empty() {
                rest = Rest::More;
            }
        }
        if own.slices.is_empty() && own.taken < own.pieces {
            own.taken = own.pieces;
            self.group.send(
                own.leader.0,
                Body::Snapshot(own.number, SnapshotStep::Taken(own.taken)),
            );
        }
        let log = machine.log();
        match own
            .point
            .take_if(|((index, _), _)| log.stored().index >= *index)
        {
            Some((at, members)) => {
                self.group.restore(own.leader, at, members, now);
                return Some(Rest::More);
            }
            None if own.point.is_some() => log.store_applied(),
            None => {}
        }
        self.receiver = Some(own);
        Some(rest)
    }
}

/// Applies the removals in `bytes` as erasures, and consumes them.
fn erase_some(bytes: &mut Bytes, machine: &mut impl StateMachine) -> Option<Rest> {
    machine.log().meter.count(price::SLICE);
    for _ in 0..ERASED_AT_ONCE {
        if bytes.is_empty() {
            return Some(Rest::Idle);
        }
        let mut after = &bytes[..];
        let Change::Remove(first, last) = Change::read(&mut after)? else {
            return None;
        };
        match machine.log().first_in(first, last) {
            None => bytes.advance(bytes.len() - after.len()),
            Some(sequence) if machine.apply(&Change::Erase(sequence)) == Forgotten::All => {}
            Some(_) => return Some(Rest::Reading),
        }
    }
    Some(Rest::More)
}

/// Replaces the states, and returns the snapshot point. Changes nothing unless the whole slice is
/// valid.
fn apply_end(mut rest: &[u8], machine: &mut impl StateMachine) -> Option<((u64, u64), Members)> {
    let [index, term, erased_at] = rest.numbers()?;
    let members = Members::read(&mut rest).filter(|_| index < 1 << 62)?;
    machine.log().meter.count(rest.len() / price::COPIED);
    let mut changes = Vec::new();
    let mut names = BTreeSet::from([MARK_STATE]);
    while !rest.is_empty() {
        changes.push(Change::read(&mut rest)?);
        match *changes.last()? {
            Change::PutState(name, _) => drop(names.insert(name)),
            Change::ChangeState(..) | Change::SkipTo(..) => {}
            _ => return None,
        }
    }
    let before = machine.log().applied();
    // After a crash, the log may be ahead of its Raft log, and already past the snapshot point. It
    // then keeps its own states.
    if before.index < index {
        let known = machine.log().states().keys();
        let gone: Vec<_> = known
            .filter(|name| !names.contains(&***name))
            .cloned()
            .collect();
        for change in gone
            .iter()
            .map(|name| Change::RemoveState(name))
            .chain(changes)
        {
            machine.apply(&change);
        }
        machine.log().replicator().set_applied(Applied {
            index,
            erased_at,
            ..before
        });
    }
    Some(((index, term), members))
}
