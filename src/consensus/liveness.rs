//! Liveness data on other servers. *Hot path: `PeerLiveness::record_bytes`.*
//!
//! The links to a server can be on any shard, so they record activity in atomics that all threads
//! share. The failure detector reads these, and adds information from heartbeats. Groups read the
//! result directly, so a server that is briefly slow neither changes the peer list nor wakes any
//! group.
//!
//! Invariant: timestamps only increase, and no safety guarantee depends on any of them.
#![allow(
    clippy::disallowed_types,
    reason = "a shard takes the lock once per link, and finds it free or held for some microseconds"
)]

use super::Peer;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// Liveness data for every server known to a link or to the failure detector.
#[derive(Debug, Default)]
pub struct Liveness(Mutex<BTreeMap<Peer, Arc<LastSeen>>>);

/// Liveness data for one server. The default value records nothing, and represents a server that is
/// never slow.
#[derive(Clone, Debug, Default)]
pub struct PeerLiveness(Option<Arc<LastSeen>>);

/// Times are in nanoseconds.
#[derive(Debug, Default)]
struct LastSeen {
    bytes_at: AtomicU64,
    heartbeat_at: AtomicU64,
    /// When the server last acknowledged part of a backlog on a replica link.
    backlog_acked_at: AtomicU64,
    /// When the last packet arrived from the server's kernel.
    packet_at: AtomicU64,
    /// When the local kernel was last seen waiting for the server without a response.
    unanswered_at: AtomicU64,
    is_disk_stalled: AtomicBool,
    is_watched: AtomicBool,
}

/// Minimum interval between updates for traffic, so that shards rarely write to shared memory.
const RECORD_INTERVAL: Duration = Duration::from_millis(20);

impl Liveness {
    /// Returns the handle for the named server. A link calls this once and keeps the handle.
    pub fn handle_for(&self, server_name: &str) -> PeerLiveness {
        let mut servers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let peer = Peer::named(server_name);
        if !servers.contains_key(&peer) {
            // Before adding a server, drop those for which no handle is left.
            servers.retain(|_, seen| Arc::strong_count(seen) > 1);
        }
        PeerLiveness(Some(Arc::clone(servers.entry(peer).or_default())))
    }
}

impl PeerLiveness {
    /// A server whose last heartbeat is older than this has missed two heartbeats.
    pub const LATE_AFTER: Duration = Duration::from_millis(750);

    /// Records that bytes arrived from the server, on any link.
    #[inline]
    pub fn record_bytes(&self, now: MonoTime) {
        if let Some(seen) = &self.0
            && load_time(&seen.bytes_at).after(RECORD_INTERVAL) <= now
        {
            seen.bytes_at.fetch_max(now.nanos(), Relaxed);
        }
    }

    /// Records that a replica link delivered part of its backlog to the server.
    #[inline]
    pub fn record_backlog_ack(&self, at: MonoTime) {
        if let Some(seen) = &self.0
            && load_time(&seen.backlog_acked_at).after(RECORD_INTERVAL) <= at
        {
            seen.backlog_acked_at.fetch_max(at.nanos(), Relaxed);
        }
    }

    pub(super) fn backlog_acked_at(&self) -> MonoTime {
        self.time(|seen| &seen.backlog_acked_at)
    }

    /// One of the recorded times, or zero if this handle records nothing.
    fn time(&self, field: impl Fn(&LastSeen) -> &AtomicU64) -> MonoTime {
        let seen = self.0.as_deref();
        seen.map_or(MonoTime::ZERO, |seen| load_time(field(seen)))
    }

    /// Records the kernel's view of one link: the time since the last incoming packet, and whether
    /// a retransmission went unanswered.
    pub fn record_tcp_info(&self, silence: Duration, is_unanswered: bool, now: MonoTime) {
        let Some(seen) = &self.0 else { return };
        let packet_at = MonoTime::from_duration(now.since(MonoTime::ZERO).saturating_sub(silence));
        seen.packet_at.fetch_max(packet_at.nanos(), Relaxed);
        if is_unanswered {
            seen.unanswered_at.fetch_max(now.nanos(), Relaxed);
        }
    }

    pub fn record_heartbeat(&self, is_disk_stalled: bool, now: MonoTime) {
        let Some(seen) = &self.0 else { return };
        seen.heartbeat_at.fetch_max(now.nanos(), Relaxed);
        seen.is_disk_stalled.store(is_disk_stalled, Relaxed);
    }

    /// Sets whether the failure detector wants the links' TCP state (see `record_tcp_info`) when
    /// the server is silent.
    pub fn set_watched(&self, is_watched: bool) {
        if let Some(seen) = &self.0 {
            seen.is_watched.store(is_watched, Relaxed);
        }
    }

    pub fn is_watched(&self) -> bool {
        matches!(&self.0, Some(seen) if seen.is_watched.load(Relaxed))
    }

    /// When data was last received from the server's process.
    pub fn last_received_at(&self) -> MonoTime {
        let bytes_at = self.time(|seen| &seen.bytes_at);
        bytes_at.max(self.time(|seen| &seen.heartbeat_at))
    }

    /// How long the server's machine is known to have been unresponsive on all links, counting from
    /// `since` at the earliest.
    pub fn unreachable_for(&self, since: MonoTime) -> Duration {
        let packet_at = self.time(|seen| &seen.packet_at);
        let last = self.last_received_at().max(packet_at).max(since);
        self.time(|seen| &seen.unanswered_at).max(last).since(last)
    }

    /// Whether the server's heartbeats are late, because it is paused or starved of CPU, or because
    /// a link is congested.
    pub fn is_late(&self, now: MonoTime) -> bool {
        self.is_overdue(self.time(|seen| &seen.heartbeat_at), now)
    }

    /// Whether the server's heartbeats are late or its disk is stalled. Either delays its
    /// responses.
    pub fn is_slow(&self, now: MonoTime) -> bool {
        self.is_late(now) || self.is_disk_stalled()
    }

    /// Whether the server's process or disk is stalled. A server that is merely busy still sends
    /// bytes.
    pub fn is_stalled(&self, now: MonoTime) -> bool {
        self.is_disk_stalled() || self.is_overdue(self.last_received_at(), now)
    }

    fn is_disk_stalled(&self) -> bool {
        matches!(&self.0, Some(seen) if seen.is_disk_stalled.load(Relaxed))
    }

    fn is_overdue(&self, last_at: MonoTime, now: MonoTime) -> bool {
        self.0.is_some() && last_at.after(PeerLiveness::LATE_AFTER) <= now
    }
}

/// Two handles are equal if they refer to the same server, regardless of the recorded values.
impl PartialEq for PeerLiveness {
    fn eq(&self, other: &PeerLiveness) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }
}

impl Eq for PeerLiveness {}

#[inline]
fn load_time(nanos: &AtomicU64) -> MonoTime {
    MonoTime::from_duration(Duration::from_nanos(nanos.load(Relaxed)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> MonoTime {
        MonoTime::from_duration(Duration::from_millis(millis))
    }

    #[test]
    fn a_machine_is_unreachable_only_if_no_link_receives_from_it() {
        let servers = Liveness::default();
        let one = servers.handle_for("a");
        let other = servers.handle_for("a");
        let millis = |since| one.unreachable_for(at(since)).as_millis();
        one.record_bytes(at(1000));
        one.record_tcp_info(Duration::from_secs(2), false, at(3000));
        assert_eq!(millis(0), 0, "a closed window is no sign");
        one.record_tcp_info(Duration::from_secs(2), true, at(3000));
        assert_eq!((millis(0), millis(2500), millis(4000)), (2000, 500, 0));
        other.record_tcp_info(Duration::from_millis(300), false, at(3000));
        assert_eq!(millis(0), 300);
        other.record_bytes(at(3100));
        assert_eq!(millis(0), 0);
    }

    #[test]
    fn signs_that_nobody_holds_are_forgotten() {
        let servers = Liveness::default();
        let kept = servers.handle_for("kept");
        for number in 0..100 {
            servers
                .handle_for(&number.to_string())
                .record_bytes(at(1000));
        }
        assert_eq!(servers.0.lock().expect("no panic").len(), 2);
        assert_eq!(servers.handle_for("kept"), kept);
    }
}
