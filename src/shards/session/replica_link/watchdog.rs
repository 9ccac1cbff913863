//! Detects a replica link that the network has silently dropped, while its server is still
//! reachable on other links. *Hot path: `Timer::record_frame_sent`.*
//!
//! Silence is measured in checks that actually ran, so a pause of this server adds nothing. The
//! count restarts while the remote server's heartbeats are late, and when a backlog makes progress.
//!
//! A firewall or NAT may drop its state for the link while the route stays up. The link is then
//! closed after `unreachable_timeout`, or after `peer_timeout` behind a proxy, and a new one is
//! opened.
//!
//! Invariant: a link's timer only runs from sending a frame until something is received again.

use crate::session::route::SendQueue;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::PeerLiveness;

/// Watches one link for silence. The link table starts its timer, and the session runs it.
#[derive(Debug)]
pub(super) struct Watchdog {
    timer: Rc<Timer>,
    has_received: bool,
    silence: Duration,
    /// The last measurement of the send queue during the current silence.
    send_queue: Option<SendQueue>,
}

#[derive(Debug, Default)]
pub(super) struct Timer {
    check_at: Cell<Option<MonoTime>>,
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
pub(super) enum LinkHealth {
    Alive,
    /// The remote end should be pinged, and the kernel's send queue measured.
    Silent,
    Lost,
}

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The lower bound on the `silent` timeout. A paused server's heartbeats become late well before
/// this, so its link is not abandoned.
const MIN_SILENCE_TIMEOUT: Duration = PeerLiveness::LATE_AFTER.saturating_mul(2);

impl Timer {
    /// Records a sent frame. Returns whether the session has a new deadline.
    #[inline]
    pub(super) fn record_frame_sent(&self, now: MonoTime) -> bool {
        self.has_sent.set(true);
        let starts_timer = self.check_at.get().is_none();
        if starts_timer {
            self.check_at.set(Some(now.after(CHECK_INTERVAL)));
        }
        starts_timer
    }
}

impl Watchdog {
    pub(super) fn new(timer: Rc<Timer>) -> Watchdog {
        Watchdog {
            timer,
            has_received: false,
            silence: Duration::ZERO,
            send_queue: None,
        }
    }

    pub(super) fn check_at(&self) -> MonoTime {
        self.timer.check_at.get().unwrap_or(MonoTime::NEVER)
    }

    #[inline]
    pub(super) fn record_received(&mut self) {
        self.has_received = true;
    }

    pub(super) fn handle_send_queue(&mut self, queue: SendQueue) {
        let previous = self.send_queue.replace(queue);
        // A backlog is draining, so the link works even though nothing has been received.
        if previous.is_some_and(|last| last.unsent > 0 && queue.acked > last.acked) {
            self.silence = Duration::ZERO;
        }
    }

    /// Runs one check. `are_heartbeats_late` refers to the remote server's heartbeats.
    pub(super) fn check(
        &mut self,
        are_heartbeats_late: bool,
        timeouts: Timeouts,
        now: MonoTime,
    ) -> LinkHealth {
        let has_sent = self.timer.has_sent.take();
        let next_check_at = now.after(CHECK_INTERVAL);
        if std::mem::take(&mut self.has_received) {
            // The last frame may have been sent after the last byte was received.
            self.timer.check_at.set(has_sent.then_some(next_check_at));
            self.silence = Duration::ZERO;
            self.send_queue = None;
            return LinkHealth::Alive;
        }

        self.timer.check_at.set(Some(next_check_at));
        self.silence = if are_heartbeats_late {
            Duration::ZERO
        } else {
            self.silence + CHECK_INTERVAL
        };

        let is_unreachable = self.send_queue.is_some_and(|queue| {
            queue.is_unacked && queue.silence.min(self.silence) >= timeouts.unreachable
        });
        if is_unreachable || self.silence >= timeouts.silent.max(MIN_SILENCE_TIMEOUT) {
            LinkHealth::Lost
        } else {
            LinkHealth::Silent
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
    fn lost_at(are_heartbeats_late: bool, kernel: impl Fn(u32) -> SendQueue) -> Option<u32> {
        let mut watch = Watchdog::new(Rc::default());
        assert!(watch.timer.record_frame_sent(MonoTime::ZERO));
        (1..100).find(|check| {
            let finding = watch.check(are_heartbeats_late, TIMEOUTS, watch.check_at());
            watch.handle_send_queue(kernel(*check));
            finding == LinkHealth::Lost
        })
    }

    #[test]
    fn a_silent_link_is_given_up_unless_its_server_is_paused_or_its_backlog_moves() {
        let dropped = |_| SendQueue {
            silence: Duration::from_secs(60),
            is_unacked: true,
            ..SendQueue::default()
        };
        let narrow = |check: u32| SendQueue {
            acked: check.into(),
            unsent: 1,
            ..SendQueue::default()
        };
        assert_eq!(lost_at(false, dropped), Some(4));
        assert_eq!(lost_at(false, |_| SendQueue::default()), Some(16));
        assert_eq!(lost_at(true, |_| SendQueue::default()), None);
        assert_eq!(lost_at(false, narrow), None);
    }

    #[test]
    fn the_timer_ends_when_the_link_is_seen_alive_after_its_last_frame() {
        let mut watch = Watchdog::new(Rc::default());
        assert!(
            watch.timer.record_frame_sent(MonoTime::ZERO)
                && !watch.timer.record_frame_sent(MonoTime::ZERO)
        );
        for finding in [LinkHealth::Alive, LinkHealth::Silent, LinkHealth::Alive] {
            if finding == LinkHealth::Alive {
                watch.record_received();
            }
            assert!(watch.check_at() < MonoTime::NEVER);
            assert_eq!(watch.check(false, TIMEOUTS, watch.check_at()), finding);
        }
        assert_eq!(watch.check_at(), MonoTime::NEVER);
    }
}
