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
//! stalls again             ◀── withdrawal ──  that outbox falls behind too
//! ```
//!
//! Without stalls, the slow subscriber reaches its limit, and its policy applies. During a probe,
//! all deliveries take the cold path for backpressure, so the hot path has no check for probes.
//!
//! Invariant: after an objection, no stall lasts beyond [`GRACE`] from the first one.

use super::Outboxes;
use crate::lanes::{Pause, Sender};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, Slot};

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
    stalled_link: Option<StalledLink>,
}

#[derive(Clone, Copy, Debug)]
struct StalledPublisher {
    first_at: MonoTime,
    last_at: MonoTime,
    probe_at: MonoTime,
    has_objection: bool,
}

/// A link whose message has reached a slow subscriber. A stall of the link also delays the
/// subject's subscribers on other servers, which cannot object.
#[derive(Debug)]
pub(in crate::router) struct StalledLink {
    pub(in crate::router) link: Sender,
    pub(in crate::router) account: AccountId,
    pub(in crate::router) subject: Box<[u8]>,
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

    /// Records an objection to the stalls of a publisher of this shard, or its withdrawal.
    pub fn set_objection(&mut self, publisher: Sender, has_objection: bool) {
        if let Some(stalled) = self.stalls.publishers.get_mut(&publisher) {
            stalled.has_objection = has_objection;
            // After a withdrawal, this gives the slow subscriber time to drain.
            stalled.probe_at = self.now.after(PROBE_INTERVAL);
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

    /// Removes the probe for a publisher, and returns whether there was one.
    fn take_probe(&mut self, publisher: Sender) -> bool {
        if self.stalls.probes_end_at <= self.now {
            self.stalls.probes.clear();
        }

        let had_probe = publisher.connection().is_some_and(|connection| {
            let probe = Sender::new(publisher.shard, connection);
            self.stalls.probes.remove(&probe)
        });
        self.update_cold_threshold();
        had_probe
    }

    /// Handles a delivery to an outbox or a sink that is within its share.
    #[cold]
    pub(super) fn answer_probe(&mut self, slot: Slot, publisher: Sender) {
        let is_outrun = self.now < self.slots[slot.index()].outrun_until;
        if !is_outrun && self.take_probe(publisher) {
            self.slots[slot.index()].has_objected = true;
            self.pause(publisher, Pause::Objection);
        }
    }

    /// Handles a delivery to an outbox that is above its share.
    pub(super) fn record_falling_behind(&mut self, slot: Slot, publisher: Sender) {
        let outbox = &mut self.slots[slot.index()];
        if outbox.pending > self.limits.pending / 4 {
            outbox.outrun_until = self.now.after(OUTRUN_MEMORY);
        }
        if std::mem::take(&mut outbox.has_objected) {
            self.pause(publisher, Pause::Withdrawal);
        }
    }

    /// Records the subject of a link's message that has caused a stall. The router checks one such
    /// subject per step.
    pub(in crate::router) fn record_stalled_link(
        &mut self,
        link: Sender,
        account: AccountId,
        subject: &[u8],
    ) {
        self.stalls.stalled_link = Some(StalledLink {
            link,
            account,
            subject: subject.into(),
        });
    }

    pub(in crate::router) fn take_stalled_link(&mut self) -> Option<StalledLink> {
        self.stalls.stalled_link.take()
    }

    /// Objects on behalf of the subscribers on other servers.
    pub(in crate::router) fn object_for_remote_subscribers(&mut self, link: Sender) {
        if self.take_probe(link) {
            self.pause(link, Pause::Objection);
        }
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
                    Pause::Objection => self.0.set_objection(publisher, true),
                    Pause::Withdrawal => self.0.set_objection(publisher, false),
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
    fn stalls_return_if_the_other_subscriber_falls_behind_too() {
        let mut world = World::new();
        world.stalled_steps(20, &[SLOW, OTHER]);
        world.deliver(OTHER, LIMIT / 8);
        world.step(&[]);
        assert_eq!(world.stalled_steps(100, &[SLOW, OTHER]), 100);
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
