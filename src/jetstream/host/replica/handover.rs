//! The first step of a planned leadership transfer. *Control path.*
//!
//! The leader announces the transfer, so that the servers hold back their clients' messages for the
//! stream. It keeps serving until the messages in flight have arrived, and only then removes its
//! subscriptions.

use super::StreamReplica;
use crate::host::view::StreamView;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::Sequence;

/// Once no message has arrived for this long, the leader assumes that all messages in flight have
/// arrived.
const QUIET: Duration = Duration::from_millis(60);
/// Maximum wait after the announcement. Messages may never stop, because those from clients of leaf
/// nodes are not held back. Neither are those from the streams that this one mirrors or sources.
const ANNOUNCED_MAX: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, Debug)]
pub(super) struct Announced {
    /// The id of the Raft member that will take over.
    successor: u64,
    at: Now,
    /// The stream's next sequence, and when it last changed.
    quiet: (Sequence, Now),
}

impl Announced {
    pub(super) fn due_at(&self) -> Now {
        self.quiet.1.after(QUIET).min(self.at.after(ANNOUNCED_MAX))
    }
}

impl StreamReplica {
    /// Announces a leadership transfer to `successor`.
    pub(super) fn begin_handover(&mut self, view: &mut StreamView<'_>, successor: u64, why: &str) {
        if let Some(member) = self
            .member
            .as_ref()
            .filter(|_| self.lead.announced.is_none())
        {
            member
                .group
                .log_debug(successor, format!("{why}, so it is choosing a new leader"));
        }
        let now = view.context.responder.time.now;
        if !view.slot.is_serving || view.context.scheduler.is_closing {
            self.wind_down(view, successor);
        } else if self.lead.announced.is_none() {
            self.hold_clients(view);
            self.lead.announced = Some(Announced {
                successor,
                at: now,
                // 0 is a placeholder, which the first poll replaces with the actual sequence.
                quiet: (0, now),
            });
            view.touch();
        }
    }

    /// Returns whether the wait after the announcement is over and the stream has stopped serving.
    pub(super) fn follow_announcement(&mut self, view: &mut StreamView<'_>) -> bool {
        let now = view.context.responder.time.now;
        let own = self.lead.announced.as_mut().expect("a leadership transfer has been announced");
        let stream = view.slot.recovered_stream().expect("a leader's stream is open");
        if own.quiet.0 != stream.log().next_sequence() {
            own.quiet = (stream.log().next_sequence(), now);
        }
        let successor = own.successor;
        let is_due = own.due_at() <= now;
        let is_over = is_due || view.context.scheduler.is_closing;
        if is_over {
            self.wind_down(view, successor);
        }
        is_over
    }

    /// Stops accepting messages, and transfers leadership to `successor` once everything so far is
    /// committed.
    fn wind_down(&mut self, view: &mut StreamView<'_>, member: u64) {
        self.lead.announced = None;
        self.set_serving(view, false);
        let stream = view.slot.recovered_stream().expect("a leader's stream is open");
        for (subject, reply, body) in stream.wind_down(view.context.responder.time) {
            view.context
                .relay()
                .keep_pull(view.slot, subject, &reply, body);
        }
        let patience = view.context.known_peers().patience();
        self.lead.handover = Some((member, view.context.responder.time.now.after(patience)));
        view.touch();
    }
}
