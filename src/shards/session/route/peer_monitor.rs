//! Reports a link's observations of the remote server to the JetStream cluster's failure detector.
//! *Hot path: `PeerMonitor::record_bytes`.*
//!
//! When the remote server falls silent, the link probes it by asking the kernel for the socket's
//! TCP state. There is no probe while that server is sending on any link.

use super::SendQueue;
use crate::session::settings::Settings;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::PeerLiveness;
use trunkline_routing::links::LinkInfo;

#[derive(Debug)]
pub(super) struct PeerMonitor {
    liveness: PeerLiveness,
    pub(super) check_at: MonoTime,
    /// Whether the server counted as down at the last check. `None` until the detector has seen it.
    is_down: Option<bool>,
}

/// The silence after which the kernel is queried, which amounts to two missed heartbeats.
const PROBE_DELAY: Duration = PeerLiveness::LATE_AFTER;
const PROBE_INTERVAL: Duration = Duration::from_millis(125);

impl PeerMonitor {
    /// The monitor is inactive for a link that cannot lead to a server of the same JetStream
    /// cluster.
    pub(super) fn new(info: &LinkInfo, settings: &Settings, now: MonoTime) -> PeerMonitor {
        let mut monitor = PeerMonitor {
            liveness: PeerLiveness::default(),
            check_at: MonoTime::NEVER,
            is_down: None,
        };
        if settings.options.has_replicas() && info.is_trunkline && !info.kind().is_leaf() {
            monitor.liveness = settings.capacity.liveness.handle_for(&info.server_name);
            monitor.check_at = now.after(PROBE_DELAY);
        }
        monitor
    }

    #[inline]
    pub(super) fn record_bytes(&self, now: MonoTime) {
        self.liveness.record_bytes(now);
    }

    pub(super) fn record_send_queue(&self, queue: SendQueue, now: MonoTime) {
        self.liveness
            .record_tcp_info(queue.silence, queue.is_unacked, now);
    }

    /// Returns whether the socket's TCP state should be queried now.
    pub(super) fn poll_probe(&mut self, now: MonoTime) -> bool {
        if self.check_at > now {
            return false;
        }

        let silent_at = if self.liveness.is_watched() {
            self.liveness.last_received_at().after(PROBE_DELAY)
        } else {
            now.after(PROBE_DELAY)
        };
        self.check_at = silent_at.max(now.after(PROBE_INTERVAL));
        silent_at <= now
    }

    /// Returns the new state if it has changed since the last call: `true` if the remote server is
    /// down. It is down if it is silent and the failure detector no longer watches it.
    pub(super) fn poll_down_change(&mut self, now: MonoTime) -> Option<bool> {
        let is_watched = self.liveness.is_watched();
        let was_down = self.is_down.or_else(|| is_watched.then_some(false))?;

        let is_down = !is_watched && self.liveness.last_received_at().after(PROBE_DELAY) <= now;
        self.is_down = Some(is_down);
        if is_down {
            self.check_at = self.check_at.min(now.after(PROBE_INTERVAL));
        }
        (is_down != was_down).then_some(is_down)
    }
}
