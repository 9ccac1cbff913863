//! Backpressure from streams: a client that publishes faster than the disk writes is not read from
//! until the stream has caught up. *Hot path: one check per run of consecutive messages for a
//! stream.*
//!
//! A stream ingests each message immediately, which preserves the order of messages and requests.
//! Clients are throttled at a high-water mark below the limit at which the stream rejects messages.
//! The gap leaves capacity for messages in flight, and for publishers that cannot be throttled:
//! other streams, and the server itself.
//!
//! Clients of other servers in a cluster are throttled by those servers (`remote_throttles`).
//!
//! Invariants
//! - A throttle expires unless it is renewed, so no client stays paused forever.
//! - A stream throttles clients only while it drains. After [`STALL_TIMEOUT`] without progress,
//!   they are released, and get errors once the stream reaches its limit.

use super::Receiver;
use super::remote_holds::Due;
use crate::session::role::Context;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_jetstream::capacity::Capacity;
use trunkline_jetstream::interest::InterestId;
use trunkline_routing::lanes::Pause;
use trunkline_routing::router::{Feeders, Origin, Sender, SinkBatch, SinkMessage};

/// The high-water mark of pending bytes per stream, above which its publishers are throttled, while
/// memory is plentiful.
const MARK_BYTES: u64 = 16 << 20;

/// The high-water mark once all streams together have used half of their memory for pending
/// messages.
const CROWDED_MARK_BYTES: u64 = 32 << 10;

const STUCK_AFTER: Duration = Duration::from_secs(10);

/// The renewal interval of a throttle. Far less than the duration of [`Pause::Held`].
const RENEW_EVERY: Duration = Duration::from_millis(250);

/// Interval between releasing groups of clients, so that they do not refill the stream all at once.
/// One group's messages arrive within this time.
const RELEASE_EVERY: Duration = Duration::from_millis(1);

/// The release interval for clients of other servers, whose messages take longer to arrive.
const FAR_RELEASE_EVERY: Duration = Duration::from_millis(10);

/// How long a stream must have kept up before the throttle on other servers is lifted.
const FAR_LIFT_AFTER: Duration = Duration::from_millis(100);

/// Consecutive messages of one publisher for one subscription.
#[derive(Clone, Copy, Debug)]
struct Burst {
    id: InterestId,
    sender: Sender,
    bytes: usize,
}

/// The subscriptions whose streams are behind.
#[derive(Debug, Default)]
pub(super) struct Holds {
    behind: BTreeMap<InterestId, Behind>,
    /// Pending notices for other servers.
    notices: Vec<Due>,
}

#[derive(Debug)]
struct Behind {
    feeders: Feeders,
    /// The pending bytes at the last check, and when they last decreased.
    waiting: u64,
    drained_at: Now,
    is_stuck: bool,
    renew_at: Now,
    release_at: Now,
    /// Set while other servers throttle their clients for this stream.
    far: Option<Far>,
}

#[derive(Debug, Default)]
struct Far {
    told_at: Option<Now>,
    caught_up_at: Option<Now>,
}

/// Whether a message came from another server that can throttle its publisher.
#[inline]
pub(super) fn is_remote_publisher(sender: Sender, context: &Context<'_>) -> bool {
    sender.origin() == Origin::Link && context.settings.options.cluster.is_some()
}

impl Holds {
    /// Whether the stream has given up throttling its publishers.
    #[inline]
    pub(super) fn is_stuck(&self, id: InterestId) -> bool {
        self.behind.get(&id).is_some_and(|behind| behind.is_stuck)
    }

    /// Throttles the publishers of the messages in `range` if their stream is behind. The messages
    /// must all be for the subscription `id`.
    #[inline]
    pub(super) fn note(
        &mut self,
        id: InterestId,
        batch: &SinkBatch,
        taken: Range<usize>,
        receiver: &impl Receiver,
        context: &mut Context<'_>,
    ) {
        let waiting = receiver.waiting_bytes(id);
        if waiting == 0 || waiting <= mark_of(&context.settings.capacity) {
            return;
        }
        let weight = usize::try_from(receiver.weight(id)).unwrap_or(1);
        let mut burst: Option<Burst> = None;
        for message in taken.filter_map(|index| batch.get(index)) {
            let sender = message.sender;
            let bytes = 0;
            if let Some(ended) = burst.take_if(|one| one.sender != sender) {
                self.hold(ended, waiting, context);
            }
            burst.get_or_insert(Burst { id, sender, bytes }).bytes += bytes_of(&message) * weight;
        }
        if let Some(ended) = burst {
            self.hold(ended, waiting, context);
        }
    }

    #[cold]
    fn hold(&mut self, burst: Burst, waiting: u64, context: &mut Context<'_>) {
        let now = context.now;
        let behind = self.behind.entry(burst.id).or_insert_with(|| Behind {
            feeders: Feeders::default(),
            waiting,
            drained_at: now,
            is_stuck: false,
            renew_at: now.after(RENEW_EVERY),
            release_at: now,
            far: None,
        });
        behind.observe(waiting, now);
        context.router.charge(price::LOOK_UP);
        if !behind.is_stuck && is_remote_publisher(burst.sender, context) {
            behind.far.get_or_insert_default();
        }
        if !behind.is_stuck && behind.feeders.add(burst.sender, burst.bytes) {
            context.router.outboxes.pause(burst.sender, Pause::Held);
        }
    }

    /// Lifts and renews throttles. Returns when this is next due, unless a stream drains earlier.
    pub(super) fn review(&mut self, receiver: &impl Receiver, context: &mut Context<'_>) -> Now {
        if self.behind.is_empty() {
            return Now::NEVER;
        }
        let now = context.now;
        let mark = mark_of(&context.settings.capacity);
        context.router.charge(self.behind.len() * price::NODE);
        let outboxes = &mut context.router.outboxes;
        let mut next = Now::NEVER;
        self.behind.retain(|id, behind| {
            behind.observe(receiver.waiting_bytes(*id), now);
            let has_caught_up = behind.waiting <= mark / 4 * 3;
            let lift = |sender| outboxes.pause(sender, Pause::Lifted);
            if behind.is_stuck {
                behind.feeders.release_all(lift);
            } else if has_caught_up && behind.release_at <= now {
                let room = usize::try_from(mark - behind.waiting).unwrap_or(usize::MAX);
                behind.feeders.release(room.max(1), lift);
                behind.release_at = now.after(RELEASE_EVERY);
            }
            // Other servers count plain message bytes, so divide by the pending bytes that each
            // such byte adds.
            let room = has_caught_up.then(|| (mark - behind.waiting) / receiver.weight(*id));
            next = next.min(behind.update_remote_hold(room, now, |credit| {
                self.notices.push((*id, credit));
            }));
            if behind.feeders.is_empty() {
                return !has_caught_up || behind.far.is_some();
            }
            if behind.renew_at <= now {
                let held = behind.feeders.paused();
                held.for_each(|sender| outboxes.pause(sender, Pause::Held));
                behind.renew_at = now.after(RENEW_EVERY);
            }
            next = next.min(behind.renew_at);
            if has_caught_up {
                next = next.min(behind.release_at);
            }
            true
        });
        next
    }

    /// Takes the next notice for other servers that [`Holds::review`] produced.
    #[inline]
    pub(super) fn next_notice(&mut self) -> Option<Due> {
        self.notices.pop()
    }
}

impl Behind {
    /// Sends any due notice to other servers. `capacity` is the stream's free capacity if it has
    /// caught up. `notify` gets the publishers' credit in bytes, or `None` to lift the throttle.
    /// Returns when this is next due.
    fn update_remote_hold(
        &mut self,
        room: Option<u64>,
        now: Now,
        tell: impl FnOnce(Option<u64>),
    ) -> Now {
        let Some(far) = &mut self.far else {
            return Now::NEVER;
        };
        far.caught_up_at = room.map(|_| far.caught_up_at.unwrap_or(now));
        if self.is_stuck
            || far
                .caught_up_at
                .is_some_and(|at| now.since(at) >= FAR_LIFT_AFTER)
        {
            self.far = None;
            tell(None);
            return Now::NEVER;
        }
        let every = room.map_or(RENEW_EVERY, |_| FAR_RELEASE_EVERY);
        if far.told_at.is_none_or(|at| at.after(every) <= now) {
            far.told_at = Some(now);
            tell(Some(room.map_or(0, |room| room.max(1))));
        }
        far.told_at.unwrap_or(now).after(every)
    }

    fn observe(&mut self, waiting: u64, now: Now) {
        if waiting < std::mem::replace(&mut self.waiting, waiting) {
            self.drained_at = now;
        }
        self.is_stuck = now.since(self.drained_at) >= STUCK_AFTER;
    }
}

/// The approximate memory size of a pending message.
fn bytes_of(message: &SinkMessage<'_>) -> usize {
    const RECORD_BYTES: usize = 32;
    RECORD_BYTES + message.subject.len() + message.headers.len() + message.payload.len()
}

/// The current high-water mark of pending bytes per stream.
#[inline]
fn mark_of(capacity: &Capacity) -> u64 {
    let disk = &capacity.disk;
    let of_all = disk.waiting_max();
    let mark = MARK_BYTES.min(of_all / 4);
    if disk.waiting() > of_all / 2 || capacity.replication.is_crowded() {
        mark.min(CROWDED_MARK_BYTES)
    } else {
        mark
    }
}
