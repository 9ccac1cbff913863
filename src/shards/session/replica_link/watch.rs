//! Detects a replica link that the network has silently dropped, while its server is still
//! reachable on other links. *Hot path: `Timer::record_frame_sent`.*
//!
//! Silence is measured in checks that actually ran, so a pause of this server adds nothing. The
//! count restarts while the remote server's heartbeats are late, and when a backlog makes progress.
//!
//! Invariant: a link's timer only runs from sending a frame until something is received again.

use crate::session::route::SendQueue;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_consensus::PeerLiveness;

/// Watches one link for silence. The link table starts its timer, and the session runs it.
#[derive(Debug)]
pub(super) struct Watch {
    timer: Rc<Timer>,
    is_heard: bool,
    silence: Duration,
    /// The last measurement of the send queue during the current silence.
    send_queue: Option<SendQueue>,
}

#[derive(Debug, Default)]
pub(super) struct Timer {
    look_at: Cell<Option<Now>>,
    /// Whether a frame was sent since the last check.
    has_sent: Cell<bool>,
}

/// The durations of silence after which a link is abandoned: `unreachable` if the kernel's
/// transmissions go unacknowledged, and `silent` in any case.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    pub(super) unreachable: Duration,
    pub(super) silent: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    Heard,
    /// The remote end should be pinged, and the kernel's send queue measured.
    Silent,
    Lost,
}

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// The lower bound on the `silent` timeout. A paused server's heartbeats become late well before
/// this, so its link is not abandoned.
const SILENCE_MIN: Duration = PeerLiveness::LATE_AFTER.saturating_mul(2);

impl Timer {
    /// Records a sent frame. Returns whether the session has a new deadline.
    #[inline]
    pub(super) fn note_frame(&self, now: Now) -> bool {
        self.has_sent.set(true);
        let begins = self.look_at.get().is_none();
        if begins {
            self.look_at.set(Some(now.after(LOOK_EVERY)));
        }
        begins
    }
}

impl Watch {
    pub(super) fn new(timer: Rc<Timer>) -> Watch {
        Watch {
            timer,
            is_heard: false,
            silence: Duration::ZERO,
            send_queue: None,
        }
    }

    pub(super) fn look_at(&self) -> Now {
        self.timer.look_at.get().unwrap_or(Now::NEVER)
    }

    #[inline]
    pub(super) fn note_bytes(&mut self) {
        self.is_heard = true;
    }

    pub(super) fn note_send_queue(&mut self, queue: SendQueue) {
        let before = self.send_queue.replace(queue);
        // A backlog is draining, so the link works even though nothing has been received.
        if before.is_some_and(|it| it.unsent > 0 && queue.acked > it.acked) {
            self.silence = Duration::ZERO;
        }
    }

    /// Runs one check. `are_heartbeats_late` refers to the remote server's heartbeats.
    pub(super) fn look(&mut self, is_late: bool, timeouts: Timeouts, now: Now) -> Finding {
        let has_sent = self.timer.has_sent.take();
        let next = now.after(LOOK_EVERY);
        if std::mem::take(&mut self.is_heard) {
            // The last frame may have been sent after the last byte was received.
            self.timer.look_at.set(has_sent.then_some(next));
            self.silence = Duration::ZERO;
            self.send_queue = None;
            return Finding::Heard;
        }
        self.timer.look_at.set(Some(next));
        self.silence = if is_late {
            Duration::ZERO
        } else {
            self.silence + LOOK_EVERY
        };
        let unanswered = self.send_queue.filter(|it| it.is_unanswered);
        let is_unreachable =
            unanswered.is_some_and(|it| it.silence.min(self.silence) >= timeouts.unreachable);
        if is_unreachable || self.silence >= timeouts.silent.max(SILENCE_MIN) {
            Finding::Lost
        } else {
            Finding::Silent
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUTS: Timeouts = Timeouts {
        unreachable: Duration::from_secs(1),
        silent: Duration::from_secs(4),
    };

    /// The number of the check that abandons a link that stays silent after one frame.
    fn lost_at(is_late: bool, kernel: impl Fn(u32) -> SendQueue) -> Option<u32> {
        let mut watch = Watch::new(Rc::default());
        assert!(watch.timer.note_frame(Now::ZERO));
        (1..100).find(|look| {
            let finding = watch.look(is_late, TIMEOUTS, watch.look_at());
            watch.note_send_queue(kernel(*look));
            finding == Finding::Lost
        })
    }

    #[test]
    fn a_silent_link_is_given_up_unless_its_server_is_paused_or_its_backlog_moves() {
        let dropped = |_| SendQueue {
            silence: Duration::from_secs(60),
            is_unanswered: true,
            ..SendQueue::default()
        };
        let narrow = |look: u32| SendQueue {
            acked: look.into(),
            unsent: 1,
            ..SendQueue::default()
        };
        assert_eq!(lost_at(false, dropped), Some(4));
        assert_eq!(lost_at(false, |_| SendQueue::default()), Some(16));
        assert_eq!(lost_at(true, |_| SendQueue::default()), None);
        assert_eq!(lost_at(false, narrow), None);
    }

    #[test]
    fn the_timer_ends_when_the_link_is_heard_after_its_last_frame() {
        let mut watch = Watch::new(Rc::default());
        assert!(watch.timer.note_frame(Now::ZERO) && !watch.timer.note_frame(Now::ZERO));
        for finding in [Finding::Heard, Finding::Silent, Finding::Heard] {
            if finding == Finding::Heard {
                watch.note_bytes();
            }
            assert!(watch.look_at() < Now::NEVER);
            assert_eq!(watch.look(false, TIMEOUTS, watch.look_at()), finding);
        }
        assert_eq!(watch.look_at(), Now::NEVER);
    }
}
