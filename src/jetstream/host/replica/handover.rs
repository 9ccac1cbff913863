//! The first step of a planned leadership transfer. *Control path.*
//!
//! The leader announces the transfer, so that the servers hold back their clients' messages for the
//! stream. It keeps serving until the messages in flight have arrived, and only then removes its
//! subscriptions.

use super::StreamReplica;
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

#[derive(Clone, Copy, Debug)]
pub(super) struct TransferAnnouncement {
    /// The id of the Raft member that will take over.
    successor: u64,
    announced_at: MonoTime,
    /// The stream's next sequence, and when it last changed.
    last_append: (Sequence, MonoTime),
}

impl TransferAnnouncement {
    pub(super) fn due_at(&self) -> MonoTime {
        self.last_append
            .1
            .after(QUIET_PERIOD)
            .min(self.announced_at.after(MAX_ANNOUNCE_WAIT))
    }
}

impl StreamReplica {
    /// Announces a leadership transfer to `successor`.
    pub(super) fn start_handover(
        &mut self,
        view: &mut StreamView<'_>,
        successor: u64,
        reason: &str,
    ) {
        if let Some(member) = self
            .member
            .as_ref()
            .filter(|_| self.leader_state.announcement.is_none())
        {
            member.group.log_debug(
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
                last_append: (0, now),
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
        let stream = view
            .slot
            .recovered_stream()
            .expect("a leader's stream is open");
        if announcement.last_append.0 != stream.log().next_sequence() {
            announcement.last_append = (stream.log().next_sequence(), now);
        }
        let successor = announcement.successor;
        let is_due = announcement.due_at() <= now;
        let is_done = is_due || view.context.scheduler.is_closing;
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
        let stream = view
            .slot
            .recovered_stream()
            .expect("a leader's stream is open");
        for (subject, reply, body) in stream.wind_down(view.context.responder.time) {
            view.context
                .relay()
                .hold_pull(view.slot, subject, &reply, body);
        }
        let timeout = view.context.known_peers().stall_timeout();
        self.leader_state.handover =
            Some((successor, view.context.responder.time.now.after(timeout)));
        view.touch();
    }
}
