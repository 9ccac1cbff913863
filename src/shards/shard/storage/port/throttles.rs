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
//! Throttles also apply through imports, and regardless of `no_fast_producer_stall`. Meanwhile the
//! server reads from clients 16 KiB at a time, because data from a throttled publisher stays in
//! memory.
//!
//! Invariants
//! - A throttle expires unless it is renewed, so no client stays paused forever.
//! - A stream throttles clients only while it drains. After [`STALL_TIMEOUT`] without progress,
//!   they are released, and get errors once the stream reaches its limit.

use super::Receiver;
use super::remote_throttles::PendingNotice;
use crate::session::role::Context;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::capacity::Capacity;
use trunkline_jetstream::interest::InterestId;
use trunkline_routing::lanes::Pause;
use trunkline_routing::router::{Feeders, Origin, Sender, SinkBatch, SinkMessage};

/// The high-water mark of pending bytes per stream, above which its publishers are throttled, while
/// memory is plentiful.
const HIGH_WATER_BYTES: u64 = 16 << 20;

/// The high-water mark once all streams together have used half of their memory for pending
/// messages.
const LOW_MEMORY_HIGH_WATER_BYTES: u64 = 32 << 10;

const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The renewal interval of a throttle. Far less than the duration of [`Pause::Throttled`].
const RENEW_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between releasing groups of clients, so that they do not refill the stream all at once.
/// One group's messages arrive within this time.
const RELEASE_INTERVAL: Duration = Duration::from_millis(1);

/// The release interval for clients of other servers, whose messages take longer to arrive.
const REMOTE_RELEASE_INTERVAL: Duration = Duration::from_millis(10);

/// How long a stream must have kept up before the throttle on other servers is lifted.
const REMOTE_LIFT_DELAY: Duration = Duration::from_millis(100);

/// Consecutive messages of one publisher for one subscription.
#[derive(Clone, Copy, Debug)]
struct Burst {
    id: InterestId,
    sender: Sender,
    bytes: usize,
}

/// The subscriptions whose streams are behind.
#[derive(Debug, Default)]
pub(super) struct Throttles {
    backlogs: BTreeMap<InterestId, Backlog>,
    /// Pending notices for other servers.
    notices: Vec<PendingNotice>,
}

#[derive(Debug)]
struct Backlog {
    publishers: Feeders,
    /// The pending bytes at the last check, and when they last decreased.
    pending_bytes: u64,
    drained_at: MonoTime,
    is_stuck: bool,
    renew_at: MonoTime,
    release_at: MonoTime,
    /// Set while other servers throttle their clients for this stream.
    remote: Option<RemoteThrottle>,
}

#[derive(Debug, Default)]
struct RemoteThrottle {
    notified_at: Option<MonoTime>,
    caught_up_at: Option<MonoTime>,
}

/// Whether a message came from another server that can throttle its publisher.
#[inline]
pub(super) fn is_remote_publisher(sender: Sender, context: &Context<'_>) -> bool {
    sender.origin() == Origin::Link && context.settings.options.cluster.is_some()
}

impl Throttles {
    /// Whether the stream has given up throttling its publishers.
    #[inline]
    pub(super) fn is_stuck(&self, id: InterestId) -> bool {
        self.backlogs
            .get(&id)
            .is_some_and(|backlog| backlog.is_stuck)
    }

    /// Throttles the publishers of the messages in `range` if their stream is behind. The messages
    /// must all be for the subscription `id`.
    #[inline]
    pub(super) fn throttle_if_behind(
        &mut self,
        id: InterestId,
        batch: &SinkBatch,
        range: Range<usize>,
        receiver: &impl Receiver,
        context: &mut Context<'_>,
    ) {
        let pending_bytes = receiver.waiting_bytes(id);
        if pending_bytes == 0 || pending_bytes <= high_water_mark(&context.settings.capacity) {
            return;
        }

        let weight = usize::try_from(receiver.weight(id)).unwrap_or(1);
        let mut burst: Option<Burst> = None;
        for message in range.filter_map(|index| batch.get(index)) {
            let sender = message.sender;
            if let Some(finished) = burst.take_if(|current| current.sender != sender) {
                self.throttle(finished, pending_bytes, context);
            }
            let current = burst.get_or_insert(Burst {
                id,
                sender,
                bytes: 0,
            });
            current.bytes += pending_size(&message) * weight;
        }
        if let Some(finished) = burst {
            self.throttle(finished, pending_bytes, context);
        }
    }

    #[cold]
    fn throttle(&mut self, burst: Burst, pending_bytes: u64, context: &mut Context<'_>) {
        let now = context.now;
        let backlog = self.backlogs.entry(burst.id).or_insert_with(|| Backlog {
            publishers: Feeders::default(),
            pending_bytes,
            drained_at: now,
            is_stuck: false,
            renew_at: now.after(RENEW_INTERVAL),
            release_at: now,
            remote: None,
        });
        backlog.record_pending_bytes(pending_bytes, now);
        context.router.charge(cost::LOOKUP);
        if backlog.is_stuck {
            return;
        }

        if is_remote_publisher(burst.sender, context) {
            backlog.remote.get_or_insert_default();
        }
        if backlog.publishers.add(burst.sender, burst.bytes) {
            let outboxes = &mut context.router.outboxes;
            outboxes.pause(burst.sender, Pause::Throttled);
        }
    }

    /// Lifts and renews throttles. Returns when this is next due, unless a stream drains earlier.
    pub(super) fn update(
        &mut self,
        receiver: &impl Receiver,
        context: &mut Context<'_>,
    ) -> MonoTime {
        if self.backlogs.is_empty() {
            return MonoTime::NEVER;
        }

        let now = context.now;
        let high_water = high_water_mark(&context.settings.capacity);
        context.router.charge(self.backlogs.len() * cost::NODE);
        let outboxes = &mut context.router.outboxes;
        let mut next_due = MonoTime::NEVER;

        self.backlogs.retain(|id, backlog| {
            backlog.record_pending_bytes(receiver.waiting_bytes(*id), now);
            let has_caught_up = backlog.pending_bytes <= high_water / 4 * 3;

            // Release as many publishers as the stream has capacity for.
            let unthrottle = |sender| outboxes.pause(sender, Pause::Unthrottled);
            if backlog.is_stuck {
                backlog.publishers.release_all(unthrottle);
            } else if has_caught_up && backlog.release_at <= now {
                let capacity =
                    usize::try_from(high_water - backlog.pending_bytes).unwrap_or(usize::MAX);
                backlog.publishers.release(capacity.max(1), unthrottle);
                backlog.release_at = now.after(RELEASE_INTERVAL);
            }

            // Other servers count plain message bytes, so divide by the pending bytes that each
            // such byte adds.
            let capacity =
                has_caught_up.then(|| (high_water - backlog.pending_bytes) / receiver.weight(*id));
            let remote_due = backlog.update_remote_throttle(capacity, now, |credit| {
                self.notices.push(PendingNotice { id: *id, credit });
            });
            next_due = next_due.min(remote_due);
            if backlog.publishers.is_empty() {
                return !has_caught_up || backlog.remote.is_some();
            }

            // Renew the pauses of the remaining publishers.
            if backlog.renew_at <= now {
                for sender in backlog.publishers.paused() {
                    outboxes.pause(sender, Pause::Throttled);
                }
                backlog.renew_at = now.after(RENEW_INTERVAL);
            }
            next_due = next_due.min(backlog.renew_at);
            if has_caught_up {
                next_due = next_due.min(backlog.release_at);
            }
            true
        });
        next_due
    }

    /// Takes the next notice for other servers that [`Throttles::update`] produced.
    #[inline]
    pub(super) fn poll_notice(&mut self) -> Option<PendingNotice> {
        self.notices.pop()
    }
}

impl Backlog {
    /// Sends any due notice to other servers. `capacity` is the stream's free capacity if it has
    /// caught up. `notify` gets the publishers' credit in bytes, or `None` to lift the throttle.
    /// Returns when this is next due.
    fn update_remote_throttle(
        &mut self,
        capacity: Option<u64>,
        now: MonoTime,
        notify: impl FnOnce(Option<u64>),
    ) -> MonoTime {
        let Some(remote) = &mut self.remote else {
            return MonoTime::NEVER;
        };

        remote.caught_up_at = capacity.map(|_| remote.caught_up_at.unwrap_or(now));
        let kept_up_for = now.since(remote.caught_up_at.unwrap_or(now));
        if self.is_stuck || kept_up_for >= REMOTE_LIFT_DELAY {
            self.remote = None;
            notify(None);
            return MonoTime::NEVER;
        }

        let interval = capacity.map_or(RENEW_INTERVAL, |_| REMOTE_RELEASE_INTERVAL);
        if remote
            .notified_at
            .is_none_or(|at| at.after(interval) <= now)
        {
            remote.notified_at = Some(now);
            notify(Some(capacity.map_or(0, |capacity| capacity.max(1))));
        }
        remote.notified_at.unwrap_or(now).after(interval)
    }

    fn record_pending_bytes(&mut self, pending_bytes: u64, now: MonoTime) {
        if pending_bytes < self.pending_bytes {
            self.drained_at = now;
        }
        self.pending_bytes = pending_bytes;
        self.is_stuck = now.since(self.drained_at) >= STALL_TIMEOUT;
    }
}

/// The approximate memory size of a pending message.
fn pending_size(message: &SinkMessage<'_>) -> usize {
    const RECORD_BYTES: usize = 32;
    RECORD_BYTES + message.subject.len() + message.headers.len() + message.payload.len()
}

/// The current high-water mark of pending bytes per stream.
#[inline]
fn high_water_mark(capacity: &Capacity) -> u64 {
    let disk = &capacity.disk;
    let total_max = disk.pending_bytes_max();
    let high_water = HIGH_WATER_BYTES.min(total_max / 4);
    if disk.pending_bytes() > total_max / 2 || capacity.replication.is_under_pressure() {
        high_water.min(LOW_MEMORY_HIGH_WATER_BYTES)
    } else {
        high_water
    }
}
