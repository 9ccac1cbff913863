//! The first step of a planned leadership transfer. *Control path.*
//!
//! The leader announces the transfer, so that the servers hold back their clients' messages for the
//! stream. It keeps serving until the messages in flight have arrived, and only then removes its
//! subscriptions.

use super::StreamReplica;
use crate::host::context::HostContext;
use crate::host::view::StreamView;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::Sequence;

/// Once no message has arrived for this long, the leader assumes that all messages in flight have
/// arrived.
const QUIET_PERIOD: Duration = Duration::from_millis(60);
/// Maximum wait after the announcement. Messages may never stop, because those from clients of leaf
/// nodes are not held back. Neither are those from the streams that this one mirrors or sources.
const MAX_ANNOUNCE_WAIT: Duration = Duration::from_millis(300);

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Handover {
    /// The id of the Raft member that will take over.
    pub(super) successor: u64,
    /// When the leader stops waiting for its final commit, or for the transfer.
    pub(super) deadline: MonoTime,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct TransferAnnouncement {
    /// The id of the Raft member that will take over.
    successor: u64,
    announced_at: MonoTime,
    /// The stream's next sequence, and when it last changed.
    next_sequence: Sequence,
    appended_at: MonoTime,
}

impl TransferAnnouncement {
    pub(super) fn due_at(&self) -> MonoTime {
        self.appended_at
            .after(QUIET_PERIOD)
            .min(self.announced_at.after(MAX_ANNOUNCE_WAIT))
    }
}

impl StreamReplica {
    /// When a leadership transfer must next be checked, if one is announced or in progress.
    #[inline]
    pub(super) fn next_handover_deadline(&self, context: &HostContext, now: MonoTime) -> MonoTime {
        let mut wake_at = MonoTime::NEVER;
        if let Some(handover) = self.leader_state.handover {
            wake_at = handover.deadline;
            let drained_at = self.drained_at(context);
            if drained_at > now {
                wake_at = wake_at.min(drained_at);
            }
        }
        if let Some(announcement) = self.leader_state.announcement
            && announcement.due_at() > now
        {
            wake_at = wake_at.min(announcement.due_at());
        }
        wake_at
    }

    /// Announces a leadership transfer to `successor`.
    pub(super) fn start_handover(
        &mut self,
        view: &mut StreamView<'_>,
        successor: u64,
        reason: &str,
    ) {
        if self.leader_state.announcement.is_none()
            && let Some(group) = self.group()
        {
            group.log_debug(
                successor,
                format!("{reason}, so it is choosing a new leader"),
            );
        }

        let now = view.context.responder.time.now;
        if !view.slot.is_serving || view.context.scheduler.is_closing {
            self.drain_for_handover(view, successor);
        } else if self.leader_state.announcement.is_none() {
            self.throttle_clients(view);
            self.leader_state.announcement = Some(TransferAnnouncement {
                successor,
                announced_at: now,
                // 0 is a placeholder, which the first poll replaces with the actual sequence.
                next_sequence: 0,
                appended_at: now,
            });
            view.touch();
        }
    }

    /// Returns whether the wait after the announcement is over and the stream has stopped serving.
    pub(super) fn poll_announcement(&mut self, view: &mut StreamView<'_>) -> bool {
        let now = view.context.responder.time.now;
        let announcement = self
            .leader_state
            .announcement
            .as_mut()
            .expect("a leadership transfer has been announced");
        let stream = view.slot.stream_mut();
        if announcement.next_sequence != stream.log().next_sequence() {
            announcement.next_sequence = stream.log().next_sequence();
            announcement.appended_at = now;
        }

        let successor = announcement.successor;
        let is_done = announcement.due_at() <= now || view.context.scheduler.is_closing;
        if is_done {
            self.drain_for_handover(view, successor);
        }
        is_done
    }

    /// Stops accepting messages, and transfers leadership to `successor` once everything so far is
    /// committed.
    fn drain_for_handover(&mut self, view: &mut StreamView<'_>, successor: u64) {
        self.leader_state.announcement = None;
        self.set_serving(view, false);

        let stream = view.slot.stream_mut();
        for (subject, reply, body) in stream.wind_down(view.context.responder.time) {
            view.context
                .relay()
                .hold_pull(view.slot, subject, &reply, body);
        }

        let timeout = view.context.known_peers().stall_timeout();
        let deadline = view.context.responder.time.now.after(timeout);
        self.leader_state.handover = Some(Handover {
            successor,
            deadline,
        });
        view.touch();
    }
}
