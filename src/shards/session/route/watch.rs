//! Reports a link's observations of the remote server to the JetStream cluster's failure detector.
//! *Hot path: `PeerMonitor::record_bytes`.*
//!
//! When the remote server falls silent, the link probes it by asking the kernel for the socket's
//! TCP state. There is no probe while that server is sending on any link.

use super::SendQueue;
use crate::session::settings::Settings;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_consensus::PeerLiveness;
use trunkline_routing::links::LinkInfo;

#[derive(Debug)]
pub(super) struct Watch {
    signs: PeerLiveness,
    pub(super) look_at: Now,
    /// Whether the server counted as down at the last check. `None` until the detector has seen it.
    is_down: Option<bool>,
}

/// The silence after which the kernel is queried, which amounts to two missed heartbeats.
const ASK_AFTER: Duration = PeerLiveness::LATE_AFTER;
const ASK_EVERY: Duration = Duration::from_millis(125);

impl Watch {
    /// The monitor is inactive for a link that cannot lead to a server of the same JetStream
    /// cluster.
    pub(super) fn new(facts: &LinkInfo, settings: &Settings, now: Now) -> Watch {
        if settings.options.has_replicas() && facts.is_trunkline && !facts.kind().is_leaf() {
            Watch {
                signs: settings.capacity.signs.of(&facts.server_name),
                look_at: now.after(ASK_AFTER),
                is_down: None,
            }
        } else {
            Watch {
                signs: PeerLiveness::default(),
                look_at: Now::NEVER,
                is_down: None,
            }
        }
    }

    #[inline]
    pub(super) fn note_bytes(&self, now: Now) {
        self.signs.note_bytes(now);
    }

    pub(super) fn note_send_queue(&self, queue: SendQueue, now: Now) {
        self.signs
            .note_kernel(queue.silence, queue.is_unanswered, now);
    }

    /// Returns whether the socket's TCP state should be queried now.
    pub(super) fn expire(&mut self, now: Now) -> bool {
        if self.look_at > now {
            return false;
        }
        let silent_at = if self.signs.is_watched() {
            self.signs.heard_at().after(ASK_AFTER)
        } else {
            now.after(ASK_AFTER)
        };
        self.look_at = silent_at.max(now.after(ASK_EVERY));
        silent_at <= now
    }

    /// Returns the new state if it has changed since the last call: `true` if the remote server is
    /// down. It is down if it is silent and the failure detector no longer watches it.
    pub(super) fn take_verdict(&mut self, now: Now) -> Option<bool> {
        let is_watched = self.signs.is_watched();
        let was_down = self.is_down.or_else(|| is_watched.then_some(false))?;
        let is_down = !is_watched && self.signs.heard_at().after(ASK_AFTER) <= now;
        self.is_down = Some(is_down);
        if is_down {
            self.look_at = self.look_at.min(now.after(ASK_EVERY));
        }
        (is_down != was_down).then_some(is_down)
    }
}
