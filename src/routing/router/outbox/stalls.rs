//! Stops a slow subscriber from stalling a publisher whose other subscribers keep up. *Off the hot
//! path.*
//!
//! A subscriber near its limit *stalls* its publishers, and so sets their pace. That is right if
//! the publisher outruns all of its subscribers. If another one keeps up, each stall delays that
//! subscriber, and the delays add up without a bound.
//!
//! ```text
//! the publisher's shard                       the shards that get its messages
//! is asked for a stall       ── probe ──▶     watch for the publisher's next delivery
//! ignores further stalls   ◀── objection ──   ... to an outbox that is keeping up
//! ```
//!
//! Without stalls, the slow subscriber reaches its limit, and its policy applies. During a probe,
//! all deliveries take the cold path for backpressure, so only sinks check for probes themselves.
//!
//! Invariant: after an objection, no stall lasts beyond [`GRACE`] from the first one.

use super::Outboxes;
use crate::lanes::{Pause, Sender};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::Slot;

/// How long stalls may delay other subscribers. It gives a subscriber time to get over a pause.
const GRACE: Duration = Duration::from_millis(100);
/// A publisher is forgotten after this long without a stall, and so is a probe.
const MEMORY: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// How long an outbox that was far behind does not object. It has only caught up because of the
/// stalls, so without them the subscribers of an unpaced publisher would be closed one by one.
const OUTRUN_MEMORY: Duration = Duration::from_secs(10);
/// Maximum number of probes. Each is repeated until it is answered, so old ones can be dropped.
const PROBES_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub(super) struct Stalls {
    /// The stalled publishers of this shard.
    publishers: BTreeMap<Sender, StalledPublisher>,
    swept_at: MonoTime,
    /// The stalled publishers, of any shard, for which this shard has not objected yet.
    probes: BTreeSet<Sender>,
    probes_end_at: MonoTime,
}

#[derive(Clone, Copy, Debug)]
struct StalledPublisher {
    first_at: MonoTime,
    last_at: MonoTime,
    probe_at: MonoTime,
    has_objection: bool,
}

/// The decision on a subscriber's request for a stall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::router) struct StallDecision {
    /// When the stall ends. `None` if the request is ignored.
    pub(in crate::router) until: Option<MonoTime>,
    pub(in crate::router) needs_probe: bool,
}

impl Stalls {
    #[inline]
    pub(super) fn has_probes(&self) -> bool {
        !self.probes.is_empty()
    }
}

/// The publisher's shard.
impl Outboxes {
    pub(in crate::router) fn decide_stall(
        &mut self,
        publisher: Sender,
        duration: Duration,
    ) -> StallDecision {
        let now = self.now;
        let stalls = &mut self.stalls;

        if now.since(stalls.swept_at) >= MEMORY {
            stalls.swept_at = now;
            stalls
                .publishers
                .retain(|_, stalled| now.since(stalled.last_at) < MEMORY);
        }

        let stalled = stalls
            .publishers
            .entry(publisher)
            .or_insert(StalledPublisher {
                first_at: now,
                last_at: now,
                probe_at: now,
                has_objection: false,
            });
        stalled.last_at = now;

        let mut until = now.after(duration);
        if stalled.has_objection {
            until = until.min(stalled.first_at.after(GRACE));
        }
        let needs_probe = !stalled.has_objection && stalled.probe_at <= now;
        if needs_probe {
            stalled.probe_at = now.after(PROBE_INTERVAL);
        }
        StallDecision {
            until: (until > now).then_some(until),
            needs_probe,
        }
    }

    /// Records an objection to the stalls of a publisher of this shard.
    pub fn record_objection(&mut self, publisher: Sender) {
        if let Some(stalled) = self.stalls.publishers.get_mut(&publisher) {
            stalled.has_objection = true;
        }
    }
}

/// The shards of the publisher's subscribers.
impl Outboxes {
    /// Starts to watch for a subscriber that keeps up with a stalled publisher.
    pub fn start_probe(&mut self, publisher: Sender) {
        if self.stalls.probes.len() >= PROBES_MAX {
            self.stalls.probes.clear();
        }
        self.stalls.probes.insert(publisher);
        self.stalls.probes_end_at = self.now.after(MEMORY);
        self.update_cold_threshold();
    }

    /// Handles a delivery to an outbox or a sink, which now has `waiting_bytes`. A recipient that
    /// keeps up can still hold a large message, or the burst that follows a stall.
    #[cold]
    pub(super) fn answer_probe(&mut self, slot: Slot, publisher: Sender, waiting_bytes: usize) {
        let outbox = &mut self.slots[slot.index()];
        if waiting_bytes > self.limits.pending / 4 {
            outbox.outrun_until = self.now.after(OUTRUN_MEMORY);
        }
        let keeps_up = outbox.outrun_until <= self.now;

        if self.stalls.probes_end_at <= self.now {
            self.stalls.probes.clear();
        }
        if keeps_up && self.stalls.probes.remove(&publisher) {
            self.pause(publisher, Pause::Objection);
        }
        self.update_cold_threshold();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::outbox::{Delivered, OutboxLimits};
    use trunkline_base::ids::{ConnectionId, ShardId};

    const LIMIT: usize = 8 << 20;
    const SLOW: Slot = Slot(0);
    const OTHER: Slot = Slot(1);
    const PUBLISHER: Sender = Sender::new(
        ShardId(0),
        ConnectionId {
            slot: Slot(2),
            generation: 0,
        },
    );
    const STEP: Duration = Duration::from_millis(10);

    /// One shard, on which `SLOW` is near its limit and keeps reading.
    struct World(Outboxes);

    impl World {
        fn new() -> World {
            let mut outboxes = Outboxes::new(OutboxLimits {
                pending: LIMIT,
                may_stall_publishers: true,
            });
            outboxes.open(SLOW);
            outboxes.open(OTHER);
            let mut world = World(outboxes);
            world.deliver(SLOW, LIMIT / 8 * 7);
            world
        }

        fn deliver(&mut self, slot: Slot, bytes: usize) {
            if self.0.deliver(slot, b"", &vec![0; bytes], None, bytes) == Delivered::OverShare {
                self.0.apply_backpressure(slot, PUBLISHER);
            }
        }

        fn drain(&mut self, slot: Slot) {
            while let Some(batch) = self.0.take_batch(slot) {
                self.0.record_sent(slot, batch.len());
                self.0.finish_batch(slot, batch);
            }
        }

        /// Publishes a small message to each of `slots`. Returns whether the publisher is stalled.
        fn step(&mut self, slots: &[Slot]) -> bool {
            let now = self.0.now().after(STEP);
            self.0.set_now(now);
            self.0.slots[SLOW.index()].progress_at = now;
            for slot in slots {
                self.deliver(*slot, 10);
            }

            let mut is_stalled = false;
            while let Some((publisher, pause)) = self.0.next_pause() {
                match pause {
                    Pause::Objection => self.0.record_objection(publisher),
                    Pause::SubscriberStall(_) => {
                        let decision = self.0.decide_stall(publisher, pause.duration());
                        is_stalled |= decision.until.is_some();
                        if decision.needs_probe {
                            self.0.start_probe(publisher);
                        }
                    }
                    _ => {}
                }
            }
            is_stalled
        }

        fn stalled_steps(&mut self, steps: usize, slots: &[Slot]) -> usize {
            (0..steps).filter(|_| self.step(slots)).count()
        }
    }

    #[test]
    fn an_only_subscriber_keeps_its_backpressure() {
        assert_eq!(World::new().stalled_steps(500, &[SLOW]), 500);
    }

    #[test]
    fn stalls_end_after_the_grace_period_if_another_subscriber_keeps_up() {
        let mut world = World::new();
        assert_eq!(world.stalled_steps(500, &[SLOW, OTHER]), 10);
        assert!(!world.0.stalls.has_probes());
    }

    #[test]
    fn one_message_for_another_subscriber_ends_the_stalls() {
        let mut world = World::new();
        assert_eq!(world.stalled_steps(300, &[SLOW]), 300);
        assert!(!world.step(&[OTHER, SLOW]));
        assert_eq!(world.stalled_steps(300, &[SLOW]), 0);
    }

    #[test]
    fn a_subscriber_that_holds_a_burst_still_keeps_up() {
        let mut world = World::new();
        world.deliver(OTHER, LIMIT / 8);
        assert_eq!(world.stalled_steps(100, &[SLOW, OTHER]), 10);
    }

    #[test]
    fn a_subscriber_that_the_publisher_has_outrun_objects_only_later() {
        let mut world = World::new();
        world.deliver(OTHER, LIMIT / 2);
        world.drain(OTHER);
        assert_eq!(world.stalled_steps(990, &[SLOW, OTHER]), 990);
        assert!(world.stalled_steps(100, &[SLOW, OTHER]) <= 10);
    }

    #[test]
    fn an_unanswered_probe_ends() {
        let mut world = World::new();
        world.step(&[SLOW]);
        world.stalled_steps(100, &[]);
        world.deliver(OTHER, 10);
        assert_eq!(world.0.next_pause(), None);
        assert_eq!(world.0.cold_above, world.0.share);
    }
}
