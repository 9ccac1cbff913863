//! The signs of life of other servers. *Hot path: `PeerLiveness::note_bytes`.*
//!
//! The links to a server may live on any shard, so they note what they see in numbers that all
//! threads share. The failure detector reads these, and adds what the beats say. Groups read that
//! in turn: a server that is slow for a moment changes no list of peers, and wakes no group.
//!
//! Invariant: each time only grows, and no promise rests on any of them.
#![allow(
    clippy::disallowed_types,
    reason = "a shard takes the lock once per link, and finds it free or held for some microseconds"
)]

use super::Peer;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use trunkline_base::clock::Now;

/// The signs of life of all servers that a link or the detector knows.
#[derive(Debug, Default)]
pub struct Liveness(Mutex<BTreeMap<Peer, Arc<LastSeen>>>);

/// The signs of life of one server. The default takes no notes, and stands for a server that is
/// never slow.
#[derive(Clone, Debug, Default)]
pub struct PeerLiveness(Option<Arc<LastSeen>>);

/// Times are in nanoseconds.
#[derive(Debug, Default)]
struct LastSeen {
    bytes_at: AtomicU64,
    beat_at: AtomicU64,
    /// The last time at which it has acknowledged bytes of a backlog on a replica link.
    carried_at: AtomicU64,
    /// The last packet of its kernel.
    packet_at: AtomicU64,
    /// The last time at which the kernel here was found to wait for it in vain.
    missed_at: AtomicU64,
    is_disk_stalled: AtomicBool,
    is_watched: AtomicBool,
}

/// Bytes are noted no more often, so that shards seldom write to the memory that they share.
const NOTE_EVERY: Duration = Duration::from_millis(20);

impl Liveness {
    /// The signs of life of the server with this name. A link asks once, and keeps them.
    pub fn of(&self, server_name: &str) -> PeerLiveness {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let peer = Peer::named(server_name);
        if !all.contains_key(&peer) {
            all.retain(|_, seen| Arc::strong_count(seen) > 1);
        }
        PeerLiveness(Some(Arc::clone(all.entry(peer).or_default())))
    }
}

impl PeerLiveness {
    /// A server whose last beat is older has missed two.
    pub const LATE_AFTER: Duration = Duration::from_millis(750);

    /// Bytes of the server have come, on any link.
    #[inline]
    pub fn note_bytes(&self, now: Now) {
        if let Some(seen) = &self.0
            && time(&seen.bytes_at).after(NOTE_EVERY) <= now
        {
            seen.bytes_at.fetch_max(now.nanos(), Relaxed);
        }
    }

    /// A replica link has carried a part of its backlog to the server.
    #[inline]
    pub fn note_carried(&self, at: Now) {
        if let Some(seen) = &self.0
            && time(&seen.carried_at).after(NOTE_EVERY) <= at
        {
            seen.carried_at.fetch_max(at.nanos(), Relaxed);
        }
    }

    pub(super) fn carried_at(&self) -> Now {
        self.0.as_ref().map_or(Now::ZERO, |it| time(&it.carried_at))
    }

    /// Takes what the kernel says of one link: how long no packet has come, and whether it has
    /// repeated one of its own in vain.
    pub fn note_kernel(&self, silence: Duration, is_unanswered: bool, now: Now) {
        let Some(seen) = &self.0 else { return };
        let packet_at = Now::from_duration(now.since(Now::ZERO).saturating_sub(silence));
        seen.packet_at.fetch_max(packet_at.nanos(), Relaxed);
        if is_unanswered {
            seen.missed_at.fetch_max(now.nanos(), Relaxed);
        }
    }

    pub fn note_beat(&self, is_disk_stalled: bool, now: Now) {
        let Some(seen) = &self.0 else { return };
        seen.beat_at.fetch_max(now.nanos(), Relaxed);
        seen.is_disk_stalled.store(is_disk_stalled, Relaxed);
    }

    /// Says whether the detector wants to know what the kernel says when the server is silent.
    pub fn set_watched(&self, is_watched: bool) {
        if let Some(seen) = &self.0 {
            seen.is_watched.store(is_watched, Relaxed);
        }
    }

    pub fn is_watched(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|it| it.is_watched.load(Relaxed))
    }

    /// When its process was last heard.
    pub fn heard_at(&self) -> Now {
        let last = |seen: &Arc<LastSeen>| time(&seen.bytes_at).max(time(&seen.beat_at));
        self.0.as_ref().map_or(Now::ZERO, last)
    }

    /// How long its machine is known to have answered nothing on any link, from `since` on.
    pub fn unreachable_for(&self, since: Now) -> Duration {
        self.0.as_ref().map_or(Duration::ZERO, |seen| {
            let last = self.heard_at().max(time(&seen.packet_at)).max(since);
            time(&seen.missed_at).max(last).since(last)
        })
    }

    /// Whether its beats are late: it is paused or starved, or they wait on a full link.
    pub fn is_late(&self, now: Now) -> bool {
        let is_late =
            |seen: &Arc<LastSeen>| time(&seen.beat_at).after(PeerLiveness::LATE_AFTER) <= now;
        self.0.as_ref().is_some_and(is_late)
    }

    /// Whether its beats are late or its disk stands still. Either holds up its answers.
    pub fn is_slow(&self, now: Now) -> bool {
        let is_stalled = |seen: &Arc<LastSeen>| seen.is_disk_stalled.load(Relaxed);
        self.is_late(now) || self.0.as_ref().is_some_and(is_stalled)
    }

    /// Whether its process or its disk stands still. One that is only busy still sends bytes.
    pub fn is_halted(&self, now: Now) -> bool {
        self.0.as_ref().is_some_and(|seen| {
            seen.is_disk_stalled.load(Relaxed)
                || self.heard_at().after(PeerLiveness::LATE_AFTER) <= now
        })
    }
}

/// Two are equal if they are those of one server, whatever has been noted.
impl PartialEq for PeerLiveness {
    fn eq(&self, other: &PeerLiveness) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }
}

impl Eq for PeerLiveness {}

#[inline]
fn time(nanos: &AtomicU64) -> Now {
    Now::from_duration(Duration::from_nanos(nanos.load(Relaxed)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Now {
        Now::from_duration(Duration::from_millis(millis))
    }

    #[test]
    fn a_machine_is_unreachable_only_if_no_link_hears_it() {
        let all = Liveness::default();
        let one = all.of("a");
        let other = all.of("a");
        let millis = |since| one.unreachable_for(at(since)).as_millis();
        one.note_bytes(at(1000));
        one.note_kernel(Duration::from_secs(2), false, at(3000));
        assert_eq!(millis(0), 0, "a closed window is no sign");
        one.note_kernel(Duration::from_secs(2), true, at(3000));
        assert_eq!((millis(0), millis(2500), millis(4000)), (2000, 500, 0));
        other.note_kernel(Duration::from_millis(300), false, at(3000));
        assert_eq!(millis(0), 300);
        other.note_bytes(at(3100));
        assert_eq!(millis(0), 0);
    }

    #[test]
    fn signs_that_nobody_holds_are_forgotten() {
        let all = Liveness::default();
        let kept = all.of("kept");
        for number in 0..100 {
            all.of(&number.to_string()).note_bytes(at(1000));
        }
        assert_eq!(all.0.lock().expect("no panic").len(), 2);
        assert_eq!(all.of("kept"), kept);
    }
}
