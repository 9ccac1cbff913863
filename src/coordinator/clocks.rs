//! Chooses the wall clock that a cluster's streams use: the one that most servers agree on.
//! *Control path.*
//!
//! A leader timestamps and expires messages, so a wrong clock on the leader would delete messages
//! on all replicas. See docs/decisions/0047 for the rules.
//!
//! Invariant: a server whose clock is near the median uses its own clock.

use super::outbox::Outbox;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::{MonoTime, WallClock};
use trunkline_base::cold::SortCold;
use trunkline_base::log::Level;
use trunkline_consensus::Peer;
use trunkline_jetstream::consumer::Moment;

/// Two clocks agree if they differ by at most this much.
const TOLERANCE: Duration = Duration::from_secs(2);
/// Maximum decrease of a clock estimate per heartbeat. A heartbeat can arrive late, but never
/// early.
const MAX_DRIFT_PER_HEARTBEAT: Duration = Duration::from_micros(250);
/// A server that has adopted another server's clock ignores changes in the estimate of that clock
/// that are smaller than this.
const JITTER: Duration = Duration::from_millis(100);

/// A reading of a server's own clock, as sent in its heartbeats.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ClockReading {
    /// Nanoseconds since the Unix epoch: now, and at the origin of the monotonic clock. `origin`
    /// only changes on a clock step or a restart.
    time: u64,
    origin: u64,
    /// A majority has agreed with this clock since its last step.
    is_confirmed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Clocks {
    local: WallClock,
    is_confirmed: bool,
    /// Each other server's last reading, and the estimate of its clock. Servers that are down still
    /// count. Otherwise a wrong clock would prevail as soon as its server was partitioned.
    peers: BTreeMap<Peer, (ClockReading, WallClock)>,
    /// The median clock, while the local clock is far from it.
    adopted: Option<WallClock>,
}

impl Clocks {
    /// Updates the local clock. Returns whether it was stepped.
    pub(super) fn set_local(&mut self, time: Moment) -> bool {
        let previous = std::mem::replace(&mut self.local, time.clock());
        self.is_confirmed &= previous.distance(self.local) <= TOLERANCE;
        previous != self.local
    }

    pub(super) fn reading(&self, now: MonoTime) -> ClockReading {
        ClockReading {
            time: Moment::from_clock(self.local, now).wall,
            origin: Moment::from_clock(self.local, MonoTime::ZERO).wall,
            is_confirmed: self.is_confirmed,
        }
    }

    pub(super) fn handle_reading(&mut self, peer: Peer, reading: ClockReading, now: MonoTime) {
        let lower_bound = self
            .peers
            .get(&peer)
            .filter(|(last, _)| last.origin == reading.origin)
            .map(|(_, clock)| clock.at(now).saturating_sub(MAX_DRIFT_PER_HEARTBEAT));
        let estimate = Duration::from_nanos(reading.time).max(lower_bound.unwrap_or_default());
        self.peers
            .insert(peer, (reading, WallClock::from_reading(estimate, now)));
    }

    /// Compares the clocks of the servers that `is_included` accepts, and returns the clock to use.
    /// `is_slow` returns whether a given clock is behind a time that the cluster has already seen.
    pub(super) fn select_clock(
        &mut self,
        is_included: impl Fn(Peer) -> bool,
        is_slow: impl Fn(WallClock) -> bool,
        outbox: &mut Outbox,
    ) -> WallClock {
        let mut clocks: Vec<_> = self
            .peers
            .iter()
            .filter(|(peer, _)| is_included(**peer))
            .map(|(_, (reading, clock))| (*clock, reading.is_confirmed))
            .collect();
        clocks.push((self.local, self.is_confirmed));
        clocks.sort_cold();
        let is_near = |clock: WallClock| clock.distance(self.local) <= TOLERANCE;
        let agreeing = clocks.iter().filter(|(clock, _)| is_near(*clock)).count();

        // With an even count there are two medians, each a `(clock, is_confirmed)` pair. Without
        // evidence for the later clock, the earlier one wins, because it expires fewer messages.
        let median = match (clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]) {
            // Only the later clock is confirmed.
            ((_, false), (later, true)) => later,
            ((earlier, false), (later, false))
                if earlier.distance(later) > TOLERANCE && is_slow(earlier) && !is_slow(later) =>
            {
                later
            }
            ((earlier, _), _) => earlier,
        };

        let unchanged = self.adopted.filter(|clock| clock.distance(median) < JITTER);
        let adopted = (!is_near(median)).then(|| unchanged.unwrap_or(median));
        self.is_confirmed =
            adopted.is_none() && (self.is_confirmed || agreeing > (clocks.len() / 2).max(1));

        let has_changed = self.adopted.is_some() != adopted.is_some();
        self.adopted = adopted;
        if has_changed {
            match self.describe_skew() {
                Some(skew) => outbox.log(Level::Warn, format!("This server {skew}")),
                None => outbox.log(
                    Level::Info,
                    "The clock of this server is in sync with its cluster again".to_owned(),
                ),
            }
        }
        adopted.unwrap_or(self.local)
    }

    /// Describes the local clock's skew, as the predicate of a sentence about the server.
    pub(super) fn describe_skew(&self) -> Option<String> {
        let median = self.adopted?;
        let direction = if self.local > median {
            "ahead of"
        } else {
            "behind"
        };
        Some(format!(
            "has a clock that is {:.0}s {direction} those of its cluster. Its streams use the cluster's \
             time",
            self.local.distance(median).as_secs_f64()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 1_800_000_000;

    fn clock(seconds: u64) -> WallClock {
        WallClock::from_reading(Duration::from_secs(seconds), MonoTime::ZERO)
    }

    /// Sets the servers' clocks, exchanges heartbeats, and returns the clock that each server uses.
    fn agreed(servers: &mut [Clocks], estimate: &[u64]) -> Vec<WallClock> {
        for (server, seconds) in servers.iter_mut().zip(estimate) {
            server.set_local(Moment::from_clock(clock(*seconds), MonoTime::ZERO));
        }
        let readings: Vec<_> = servers
            .iter()
            .map(|it| it.reading(MonoTime::ZERO))
            .collect();
        let review = |(me, server): (u64, &mut Clocks)| {
            for (peer, reading) in (0..).zip(&readings).filter(|(peer, _)| *peer != me) {
                server.handle_reading(Peer(peer), *reading, MonoTime::ZERO);
            }
            server.select_clock(|_| true, |it| it < clock(NOON - 60), &mut Outbox::default())
        };
        (0..).zip(servers).map(review).collect()
    }

    #[test]
    fn one_clock_is_overruled_and_a_majority_is_followed() {
        for wrong in [NOON - 7200, NOON + 7200] {
            let servers = &mut <[Clocks; 3]>::default();
            assert_eq!(agreed(servers, &[wrong, NOON, NOON]), [clock(NOON); 3]);
            assert!(servers[0].describe_skew().is_some() && servers[1].describe_skew().is_none());
            assert_eq!(agreed(servers, &[wrong, wrong, NOON]), [clock(wrong); 3]);
        }
    }

    #[test]
    fn of_two_clocks_the_one_without_a_step_wins() {
        for wrong in [NOON - 7200, NOON + 7200] {
            let servers = &mut <[Clocks; 2]>::default();
            agreed(servers, &[NOON, NOON]);
            assert_eq!(agreed(servers, &[wrong, NOON]), [clock(NOON); 2]);
            assert_eq!(agreed(servers, &[wrong, wrong]), [clock(wrong); 2]);
        }
    }

    #[test]
    fn of_two_new_clocks_the_earlier_one_wins_unless_its_time_has_passed() {
        for wrong in [NOON - 7200, NOON + 7200] {
            let servers = &mut <[Clocks; 2]>::default();
            assert_eq!(agreed(servers, &[wrong, NOON]), [clock(NOON); 2]);
        }
    }

    #[test]
    fn late_heartbeats_are_no_skew() {
        let servers = &mut <[Clocks; 3]>::default();
        agreed(servers, &[NOON; 3]);
        let reading = servers[1].reading(MonoTime::ZERO);
        let late = Duration::from_secs(30);
        for peer in [1, 2] {
            servers[0].handle_reading(Peer(peer), reading, MonoTime::from_duration(late));
        }
        assert_eq!(
            servers[0].select_clock(|_| true, |it| it < clock(NOON - 60), &mut Outbox::default()),
            clock(NOON)
        );
    }
}
