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

use super::fork_check::Check;
use super::{Replica, StateMachine, TURN_WAIT_MAX};
use crate::{Body, Group, Peers, SnapshotStep};
use bytes::Bytes;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::codec::Put;
use trunkline_log::{Copied, LOSS_STATE, Log, Position, Rest, Sequence};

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
    from: Sequence,
    /// The cursor for [`StateMachine::extend_snapshot`].
    told: Sequence,
    /// The member's applied index when it accepted the snapshot.
    applied: u64,
    takes_checks: bool,
    /// Queued slices, each with the log position and the index that must be committed before it is
    /// sent.
    slices: VecDeque<(Position, u64, Bytes)>,
    /// The number of chunks sent, and the number that the member has applied.
    sent: u64,
    taken: u64,
    /// An upper bound on the bytes of the chunks that are sent but not applied.
    in_flight: u64,
    heard_at: Now,
    offer_at: Now,
    need: CommitDependency,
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
    Messages(Option<Point>),
    Holes(Point),
    Knowledge(Point),
    States(Point),
    /// Contains the index of the point.
    Finished(u64),
}

#[derive(Debug)]
struct Point {
    index: u64,
    next: Sequence,
    erased_at: u64,
    end: Vec<u8>,
}

const PIECE_BYTES: usize = 256 << 10;
const PIECES_IN_FLIGHT_MAX: u64 = 16;
const SLICES_WAITING_MAX: usize = 8;
/// The point is chosen when this many sequences remain.
const LEFT_AT_POINT: u64 = 1024;
const OFFER_EVERY: Duration = Duration::from_millis(100);
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(5);
/// How long a leader goes without a commit before it counts as deadlocked, if it has no majority
/// apart from the members that are waiting for snapshots.
const STALL_MAX: Duration = Duration::from_secs(1);

impl SnapshotSender {
    pub(super) fn hear(&mut self, step: &SnapshotStep, now: Now) {
        match (step, &self.phase) {
            (
                &SnapshotStep::Accept {
                    next,
                    applied,
                    takes_checks,
                },
                Phase::Offered,
            ) => {
                self.from = next;
                self.applied = applied;
                self.takes_checks = takes_checks;
                self.phase = if takes_checks {
                    Phase::Check
                } else {
                    Phase::FirstHoles
                };
            }
            (&SnapshotStep::Taken(pieces), _) => {
                self.taken = pieces.clamp(self.taken, self.sent);
                self.in_flight =
                    (self.in_flight).min((self.sent - self.taken) * PIECE_BYTES as u64);
            }
            _ => return,
        }
        self.heard_at = now;
    }

    /// Memory used by the queued and in-flight slices.
    pub(super) fn bytes(&self) -> u64 {
        let waiting = self.slices.iter().map(|(.., slice)| slice.len() as u64);
        self.in_flight + waiting.sum::<u64>()
    }

    /// Queues a check. Like any other slice, it is sent once everything that it depends on is
    /// committed.
    fn add_check(&mut self, check: Check, log: &Log) {
        let mut slice = vec![CHECK];
        check.write(&mut slice);
        self.slices.push_back((log.end(), 0, slice.into()));
    }

    /// Produces the next slice, if possible.
    fn read(&mut self, machine: &mut impl StateMachine, group: &Group) -> Rest {
        let mut slice = vec![CHANGES];
        let is_near_end = self.from.saturating_add(LEFT_AT_POINT) >= machine.log().next_sequence();
        let knows_more = match &self.phase {
            Phase::Messages(None) if is_near_end => {
                machine.extend_snapshot(&mut self.told, None, &mut slice)
            }
            Phase::Knowledge(point) => {
                machine.extend_snapshot(&mut self.told, Some(point.next), &mut slice)
            }
            _ => false,
        };
        let log = machine.log();
        let mut rest = Rest::More;
        let mut index = 0;
        self.phase = match std::mem::replace(&mut self.phase, Phase::Offered) {
            phase if knows_more => phase,
            Phase::Verifying(mut next) => match log.verify_messages(&mut next) {
                Rest::Idle => Phase::Offered,
                unfinished => {
                    rest = unfinished;
                    Phase::Verifying(next)
                }
            },
            Phase::Check => match Check::before_snapshot(log, group, self.from, self.applied) {
                Some(check) => {
                    self.add_check(check, log);
                    Phase::FirstHoles
                }
                None => {
                    rest = Rest::Reading;
                    Phase::Check
                }
            },
            // Wait until the open changes are proposed, because one of them may be an erasure.
            Phase::FirstHoles if log.replication().is_some_and(|own| own.has_open_changes()) => {
                rest = Rest::Reading;
                Phase::FirstHoles
            }
            Phase::FirstHoles => {
                if log.applied().erased_at > self.applied && self.applied > 0 {
                    slice[0] = ERASURES;
                }
                log.copy_holes(&mut 1, self.from.min(log.next_sequence()), &mut slice);
                Phase::Messages(None)
            }
            Phase::Messages(mut point) => {
                if point.is_none() && is_near_end {
                    point = Point::now(log, group, self.to);
                }
                let end = point
                    .as_ref()
                    .map_or_else(|| log.next_sequence(), |point| point.next);
                match (
                    log.copy_messages(&mut self.from, end, PIECE_BYTES - 4096, &mut slice),
                    point,
                ) {
                    (Copied::All, Some(point)) => {
                        self.from = 1;
                        Phase::Holes(point)
                    }
                    // A corrupt message will be repaired or removed in the meantime.
                    (copied, point) => {
                        rest = if copied == Copied::More {
                            Rest::More
                        } else {
                            Rest::Reading
                        };
                        Phase::Messages(point)
                    }
                }
            }
            Phase::Holes(point) if self.from < point.next => {
                if point.erased_at > self.applied && self.applied > 0 {
                    slice[0] = ERASURES;
                }
                log.copy_holes(&mut self.from, point.next, &mut slice);
                Phase::Holes(point)
            }
            Phase::Holes(point) if self.told > 0 => Phase::Knowledge(point),
            Phase::Knowledge(point) => Phase::States(point),
            Phase::Holes(point) | Phase::States(point) => {
                if self.takes_checks {
                    self.add_check(Check::after_snapshot(log, group, point.next), log);
                }
                slice = point.end;
                index = point.index;
                Phase::Finished(index)
            }
            phase @ (Phase::Offered | Phase::Finished(_)) => {
                rest = Rest::Idle;
                phase
            }
        };
        // A slice with only its kind byte is empty.
        if slice.len() > 1 {
            self.slices.push_back((log.end(), index, slice.into()));
        }
        rest
    }

    /// Notifies the member that its snapshot is cancelled, because it applies no entries while it
    /// waits for one. An out-of-order chunk aborts a snapshot, even on a server of an earlier
    /// release.
    fn cancel_transfer(&self, group: &mut Group) {
        if !matches!(self.phase, Phase::Finished(_)) || !self.slices.is_empty() {
            let step = SnapshotStep::Piece {
                number: 0,
                is_last: true,
                bytes: Bytes::new(),
            };
            group.send(self.to, Body::Snapshot(self.number, step));
        }
    }

    /// Sends committed slices, up to the limit on chunks in flight.
    fn send(&mut self, log: &Log, group: &mut Group, now: Now) {
        while self.sent < self.taken + PIECES_IN_FLIGHT_MAX
            && let Some((position, index, slice)) = self.slices.front_mut()
            && log
                .replication()
                .is_some_and(|own| own.is_committed(*position))
            && *index <= group.committed()
        {
            if self.sent == self.taken {
                self.heard_at = now;
            }
            let bytes = slice.split_to(slice.len().min(PIECE_BYTES));
            self.sent += 1;
            self.in_flight += bytes.len() as u64;
            let number = self.sent;
            let is_last = slice.is_empty();
            group.send(
                self.to,
                Body::Snapshot(
                    self.number,
                    SnapshotStep::Piece {
                        number,
                        is_last,
                        bytes,
                    },
                ),
            );
            if is_last {
                self.slices.pop_front();
            }
        }
    }
}

impl Point {
    /// Returns `None` unless the log is at an entry boundary, at which `member` belongs to the
    /// group.
    fn now(log: &Log, group: &Group, member: u64) -> Option<Point> {
        let applied = log.applied();
        let is_leading = log.is_leading();
        let has_entries_out = || {
            log.replication()
                .is_some_and(|own| own.has_closed_entries())
        };
        let index = match is_leading {
            true if has_entries_out() => group.last().0,
            // Any later entry is only a membership change, and committing it may require this very
            // member.
            true => group.committed(),
            false => applied.index,
        };
        if log.replication().is_some_and(|own| own.has_open_changes())
            || !is_leading && index > group.committed()
        {
            return None;
        }
        let (term, members) = group
            .at(index)
            .filter(|(_, all)| all.get(member).is_some())?;
        let mut end = vec![END];
        end.numbers(&[index, term, applied.erased_at]);
        members.write(&mut end);
        log.copy_states(&mut end);
        Some(Point {
            index,
            next: log.next_sequence(),
            erased_at: applied.erased_at,
            end,
        })
    }
}

/// The gaps left by data loss, including one that the log is about to record.
fn gaps_of(log: &Log) -> Vec<(Sequence, Sequence)> {
    let losses = log.losses();
    let listed = losses.gaps().map(|gap| (*gap.start(), *gap.end()));
    let has_lost_end = log.states().contains_key(LOSS_STATE);
    let end = has_lost_end.then(|| (log.next_sequence(), Sequence::MAX));
    listed.chain(end).collect()
}

impl Replica {
    /// Whether a snapshot is waiting for the log's changes to be committed.
    pub(super) fn holds_snapshots(&self) -> bool {
        let is_reading = |one: &SnapshotSender| {
            !matches!(
                one.phase,
                Phase::Verifying(_) | Phase::Offered | Phase::Finished(_)
            )
        };
        self.senders
            .iter()
            .any(|one| !one.slices.is_empty() || is_reading(one))
    }

    /// Whether the log must give up leadership, so that a snapshot can be built from committed
    /// state.
    pub fn is_deadlocked(&self, now: Now) -> bool {
        let since = self.stalled_since;
        let is_over = |one: &SnapshotSender| match one.need {
            CommitDependency::None => false,
            CommitDependency::IfOthersFail(wait) => {
                since.max(self.group.server_committed_at()).after(wait) <= now
                    || since.after(TURN_WAIT_MAX.max(wait)) <= now
            }
            CommitDependency::Certain => since.after(STALL_MAX) <= now,
        };
        self.holds_snapshots() && self.senders.iter().any(is_over)
    }

    /// Runs one slice of work on the snapshots for lagging members.
    pub fn send_snapshots(
        &mut self,
        machine: &mut impl StateMachine,
        known_peers: &Peers,
        now: Now,
    ) -> Rest {
        let group = &mut self.group;
        let log = machine.log();
        if !log.is_leading() {
            group.note_committed(log.applied().index);
        }
        // Send no snapshot while messages are missing from the log, because they would look
        // removed.
        let is_whole =
            log.damage().is_none() || !log.awaits_messages() && log.unlisted_losses().is_empty();
        let base = group.cache().0;
        for to in group.take_lagging_members() {
            if !self.senders.iter().any(|one| one.to == to) {
                self.senders.push(SnapshotSender {
                    to,
                    number: self.rng.next_u64(),
                    phase: if group.may_replace_files(to) {
                        Phase::Verifying(1)
                    } else {
                        Phase::Offered
                    },
                    from: 0,
                    told: 0,
                    applied: 0,
                    takes_checks: false,
                    slices: VecDeque::new(),
                    sent: 0,
                    taken: 0,
                    in_flight: 0,
                    heard_at: now,
                    offer_at: now,
                    need: CommitDependency::None,
                });
            }
        }
        self.senders.retain_mut(|one| {
            let server = group.members().get(one.to).map(|it| it.peer);
            let is_up = server.is_some_and(|it| known_peers.is_up(it));
            // The server's responses are delayed like its heartbeats, and a new snapshot would be
            // no faster.
            let is_late = server.is_some_and(|it| known_peers.is_late(it, now));
            if is_late || matches!(one.phase, Phase::Verifying(_)) {
                one.heard_at = now;
            }
            let (goal, is_awaited) = match one.phase {
                Phase::Offered => (base, true),
                Phase::Finished(index) => (
                    index.min(base),
                    one.slices.is_empty() || one.sent > one.taken,
                ),
                _ => (base, one.sent > one.taken),
            };
            let is_silent = is_awaited && one.heard_at.after(SILENCE_MAX) <= now;
            let is_open = group.is_leader() && is_up;
            let goes_on = is_open && !is_silent && group.progress(one.to, now).matched < goal;
            if is_open && !goes_on {
                one.cancel_transfer(group);
            }
            goes_on
        });
        if !self.senders.is_empty() {
            if group.has_moved_since(self.stalled_since, known_peers, now) {
                self.stalled_since = now;
            }
            let can_commit = group.is_majority(|voter| {
                // A server that asks to join has lost its voter.
                known_peers.is_up(voter.peer)
                    && !group.is_joining(voter.peer)
                    && self.senders.iter().all(|it| it.to != voter.id)
            });
            for one in &mut self.senders {
                one.need = match (group.members().is_voter(one.to), can_commit) {
                    (false, _) => CommitDependency::None,
                    (true, true) => {
                        CommitDependency::IfOthersFail(known_peers.patience().saturating_mul(2))
                    }
                    (true, false) => CommitDependency::Certain,
                };
            }
        }
        let mut rest = Rest::Idle;
        for one in self.senders.iter_mut().filter(|_| is_whole) {
            if matches!(one.phase, Phase::Offered) && one.offer_at <= now {
                one.offer_at = now.after(OFFER_EVERY);
                let term = group.term();
                let gaps = gaps_of(machine.log());
                group.send(
                    one.to,
                    Body::Snapshot(one.number, SnapshotStep::Offer { term, gaps }),
                );
            }
            one.send(machine.log(), group, now);
            if one.slices.len() < SLICES_WAITING_MAX && group.share.may_send_snapshot(one.bytes()) {
                rest = rest.or(one.read(machine, group));
                one.send(machine.log(), group, now);
            }
        }
        rest
    }
}
