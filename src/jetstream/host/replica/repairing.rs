//! Drives the repair of a replica's corrupt messages, and handles the report of a *fork*: a replica
//! whose history has diverged from the leader's. *Control path.*
//!
//! | damage | repair |
//! |---|---|
//! | message records | The replica fetches them from the others, and keeps its vote. |
//! | a message on all replicas | The leader records it as lost, and removes it. |
//! | anything else | The replica becomes stale, and gets a full snapshot: `stages`. |

use super::{ReplicaStage, StreamReplica};
use crate::host::open_failure::{OpenFailure, Salvage};
use crate::host::view::StreamView;
use crate::ids::LogId;
use crate::stream::Role;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::backoff::Backoff;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::replica::{Donors, Repair};
use trunkline_consensus::{ABSENT_WAIT, Body, Frame, Peer, Peers, RepairStep, Testimony};
use trunkline_log::{FileOpKind, SliceStatus};

/// A replica's state while it repairs itself or helps another replica.
#[derive(Debug, Default)]
pub(super) struct RepairState {
    exchange: Repair,
    /// The logged description of what the repair is waiting for.
    pub(super) stall_reason: Option<String>,
    /// Since when the replica has been following a leader while lacking a message that is not
    /// recorded as lost.
    unrecorded_since: Option<MonoTime>,
    /// Since when the replica has been its group's leader, but unable to serve until the repair is
    /// done.
    elected_at: Option<MonoTime>,
    /// Limits how often a repair without progress reopens the stream.
    reopen_backoff: Backoff,
}

/// How long a follower waits for the leader to record a message as lost. The leader does so once it
/// has failed to repair the message too.
const LOSS_RECORD_TIMEOUT: Duration = Duration::from_secs(5);

const MAX_LEADER_REPAIR_WAIT: Duration = Duration::from_secs(2);

impl RepairState {
    pub(super) fn forget_log(&mut self) {
        self.exchange.reset_log_state();
    }

    pub(super) fn awaits_commit(&self) -> bool {
        self.exchange.awaits_commit()
    }

    /// Call this while the replica is its group's leader but cannot serve. Returns whether it
    /// should let another member try now.
    pub(super) fn should_yield_leadership(&mut self, now: MonoTime) -> bool {
        let elected_at = *self.elected_at.get_or_insert(now);
        let is_due = elected_at.after(MAX_LEADER_REPAIR_WAIT) <= now;
        if is_due {
            self.elected_at = None;
        }
        is_due
    }

    /// Whether the leader has a message that this replica could not repair. That is assumed if the
    /// leader has not recorded the loss in time.
    pub(super) fn lacks_leaders_message(&self, now: MonoTime) -> bool {
        self.unrecorded_since
            .is_some_and(|since| since.after(LOSS_RECORD_TIMEOUT) <= now)
    }
}

impl StreamReplica {
    /// Handles a frame that contains a repair step.
    pub(super) fn handle_repair_frame(&mut self, view: &mut StreamView<'_>, frame: Frame) {
        let now = view.context.responder.time.now;
        let stream = match self.rollback {
            None => view.slot.recovered_stream(),
            Some(_) => None,
        };

        match (&frame.body, &mut self.stage) {
            (&Body::Repair(last, RepairStep::Fork { time }), _) => {
                if let Some(stream) = stream.filter(|stream| stream.role() == Role::Leading)
                    && let Some(member) = &mut self.member
                    && stream.record_fork(last, time)
                {
                    let ack = Body::Repair(last, RepairStep::ForkRecorded);
                    member.group.send_to(frame.peer, frame.from, ack);
                }
            }
            (
                &Body::Repair(
                    index,
                    RepairStep::Testimony {
                        member,
                        last_term,
                        term,
                    },
                ),
                _,
            ) => {
                if let Some(stream) = stream.filter(|stream| stream.role() == Role::Leading) {
                    let last = (last_term, index);
                    stream.handle_testimony(&Testimony { member, last, term });
                }
            }
            (Body::Repair(_, RepairStep::ForkRecorded), ReplicaStage::Stale(stale)) => {
                stale.handle_fork_recorded()
            }
            (_, ReplicaStage::Stale(stale)) if stale.has_forked() => {
                // A forked replica's messages may differ from the requested ones.
                if let (&Body::Repair(sequence, RepairStep::Request { .. }), Some(member)) =
                    (&frame.body, &mut self.member)
                {
                    let response = Body::Repair(sequence, RepairStep::Unknown { end: u64::MAX });
                    member.group.send_to(frame.peer, frame.from, response);
                }
            }
            _ => {
                let repairs = self.repairs.get_or_insert_default();
                repairs
                    .exchange
                    .handle_frame(frame, stream.map(|stream| stream.log_mut()), now);
            }
        }
    }

    /// Runs the repair work that is due. Returns when to run next.
    #[inline]
    pub(super) fn run_repairs(
        &mut self,
        view: &mut StreamView<'_>,
        status: &mut SliceStatus,
    ) -> MonoTime {
        let is_open = self.member.is_some() && self.rollback.is_none();
        let (Some(stream), true) = (view.slot.recovered_stream(), is_open) else {
            return self.respond_without_files(view);
        };

        let log = stream.log_mut();
        log.enable_repairs();
        if self.repairs.is_none() && log.damage().is_none() {
            return MonoTime::NEVER;
        }
        self.repair(view, status)
    }

    /// Responds to repair requests while the stream is not open. A replica that has only lost its
    /// configuration still supplies its messages. One whose files cannot be opened has nothing to
    /// supply.
    fn respond_without_files(&mut self, view: &mut StreamView<'_>) -> MonoTime {
        let (Some(repairs), Some(member)) = (&mut self.repairs, &mut self.member) else {
            return MonoTime::NEVER;
        };

        let is_permanent = view.slot.failure().is_some_and(OpenFailure::is_permanent);
        let id = LogId::Stream(view.slot.id);
        match view.slot.salvage() {
            Some(Salvage::Messages(log)) => {
                repairs
                    .exchange
                    .respond_from_partial_log(log, &mut member.group);
                let mut ops = Vec::new();
                log.take_requests(&mut ops);
                ops.retain(|op| {
                    matches!(
                        op.kind,
                        FileOpKind::Read { .. } | FileOpKind::ReadIndex { .. }
                    )
                });
                view.slot.opening_ops_in_flight += ops.len();
                let ops = ops.into_iter().map(|op| (id, op));
                view.context.scheduler.file_ops.extend(ops);
            }
            Some(Salvage::Nothing) if is_permanent => repairs.exchange.reject(&mut member.group),
            Some(Salvage::Nothing | Salvage::Unknown) | None => {}
        }
        MonoTime::NEVER
    }

    #[cold]
    fn repair(&mut self, view: &mut StreamView<'_>, status: &mut SliceStatus) -> MonoTime {
        let known_peers = Arc::clone(view.context.known_peers());
        let now = view.context.responder.time.now;
        // A stale replica needs no repair, because it is about to get a full snapshot. The
        // exception is a replica that must found the stream's new group.
        let is_needed = matches!(self.stage, ReplicaStage::Member) || self.must_found(&known_peers);

        let open = view
            .slot
            .as_open_mut()
            .expect("`run_repairs` has checked that the stream is open");
        let group = &mut self
            .member
            .as_mut()
            .expect("`run_repairs` has checked that the replica has a member")
            .group;
        let repairs = self.repairs.get_or_insert_default();
        let log = open.stream.log_mut();

        // Respond to the other replicas, and request the missing messages from them.
        let was_waiting = log.awaits_messages();
        let may_apply = group.last().0 > log.applied().index;
        repairs.exchange.respond(log, group, may_apply);
        if is_needed {
            // A departing server keeps its files until the other replicas are known to be intact.
            let wanted = &self.assignment.wanted;
            let active = self.assignment.active.iter();
            let leaving = active.filter(|&peer| !wanted.contains(peer) && known_peers.is_up(*peer));
            let servers: Vec<Peer> = wanted.iter().chain(leaving).copied().collect();
            let donors = Donors {
                servers: &servers,
                known_peers: &known_peers,
                timeout: known_peers
                    .continues_without_majority
                    .then_some(ABSENT_WAIT),
            };
            repairs.exchange.send_requests(log, group, donors, now);
        }
        if was_waiting && !log.awaits_messages() {
            *status = SliceStatus::More;
        }

        // A follower gives the leader some time to record a message as lost.
        let is_unrecorded = group
            .leader()
            .is_some_and(|leader| leader != known_peers.me)
            && !self.accepts_damage
            && !log.unlisted_losses().is_empty();
        repairs.unrecorded_since = is_unrecorded.then(|| repairs.unrecorded_since.unwrap_or(now));

        let is_repairing = log.is_repairing();
        let must_be_reopened = log.must_be_reopened();
        if is_needed && is_repairing {
            open.flush_soon();
        } else if open.stream.role() == Role::Leading && open.stream.record_damage() {
            *status = SliceStatus::More;
        }

        let name = self.assignment.name();
        let mut stall_reason = None;
        if let Some((sequence, servers)) = repairs.exchange.stalled_at(now)
            && is_needed
        {
            stall_reason = Some(stall_text(sequence, &servers, &known_peers));
        }
        if stall_reason != repairs.stall_reason {
            if let Some(text) = &stall_reason {
                view.context.responder.raise_alert(name, text);
            }
            repairs.stall_reason = stall_reason;
            // Lets readers that cannot wait get their error.
            *status = SliceStatus::More;
        }

        let repaired_count = if is_repairing {
            0
        } else {
            repairs.exchange.take_repaired()
        };
        if repaired_count > 0 {
            let account = &self.assignment.account;
            view.context.rejections.notices.push(format!(
                "JetStream stream {name:?} of account {account:?} has repaired its damaged \
                 messages from its other replicas: {repaired_count}"
            ));
        }

        let mut wake_at = repairs.exchange.next_deadline();
        if let Some(since) = repairs.unrecorded_since {
            wake_at = wake_at.min(since.after(LOSS_RECORD_TIMEOUT));
        }
        let has_work = is_unrecorded || is_needed && is_repairing;
        if !has_work && repairs.exchange.is_idle() {
            self.repairs = None;
        } else if is_needed && must_be_reopened {
            if !repairs.reopen_backoff.try_attempt(now) {
                return wake_at.min(repairs.reopen_backoff.next_attempt_at());
            }
            self.reopen(view);
            *status = SliceStatus::More;
        }
        wake_at
    }
}

/// Describes a repair that is waiting for `servers`, as text that follows the stream's name in a
/// log line.
fn stall_text(sequence: u64, servers: &[Peer], known_peers: &Peers) -> String {
    let advice = if known_peers.continues_without_majority {
        "After a minute, the message is considered lost"
    } else {
        "To continue without that message, set `on_lost_majority: continue`, and reload"
    };
    format!(
        "is waiting for {}, which may have the only intact copy of the damaged message {sequence}. \
         {advice}",
        known_peers.format_names(servers)
    )
}
