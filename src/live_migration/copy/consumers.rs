//! Recreates the consumers of an *original* (a stream on the old servers) on its *copy* on the new
//! servers, including their pending messages.
//!
//! A message is considered pending if it matches the filter, lies between the ack floor and the
//! last delivery, and no ack for it was seen. If the count equals the original's, the state is
//! exact.
//!
//! Invariant: an inexact state has too many pending messages, never too few.

use super::acks::{ConsumerAcks, StreamAcks};
use super::session::Session;
use super::{Sides, StreamCopy, start};
use crate::client::{ConsumerInfo, StreamInfo};
use crate::failure::{Failure, Result};
use crate::tasks::wall_nanos;
use serde_json::Value;
use std::collections::BTreeMap;
use trunkline_api::config::Retention;
use trunkline_api::consumer_config::{AckPolicy, ConsumerConfig, DeliverPolicy};
use trunkline_api::json::Time;
use trunkline_api::progress::{BackupProgress, PortablePending, PortableProgress, SequencePair};
use trunkline_api::requests::FillOrder;

/// A consumer's state as written to the copy.
#[derive(Debug)]
pub(crate) struct MovedConsumer {
    pub(crate) name: String,
    pub(crate) created: Time,
    /// Pending messages for which no ack was seen, with their delivery counts in the copy. Messages
    /// with an ack are left out, because that ack may belong to an earlier delivery.
    pub(crate) pending: BTreeMap<u64, u32>,
    /// Whether the ack policy is explicit, so that each finished message has its own ack.
    pub(crate) acks_each_message: bool,
    /// The last message that the original had delivered.
    pub(crate) delivered: u64,
    pub(crate) differences: Differences,
    /// Number of messages that must be pending in the copy.
    ack_pending: u64,
}

/// How the deliveries of a migrated consumer will differ from those of its original.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Differences {
    /// Upper bound on the acked messages that will be redelivered.
    pub(crate) redeliveries: u64,
    /// Pending messages that were removed, or that no longer match after a filter update.
    pub(crate) unmatched: u64,
    /// Messages that `last_per_subject` would have skipped.
    pub(crate) superseded: u64,
    /// Messages that the original counts as undelivered, but the copy does not.
    pub(crate) missing_pending: u64,
}

/// The offset of the new side's wall clock, which governs ack deadlines. The local clock may be
/// wrong.
#[derive(Clone, Copy, Default)]
struct ClockOffset {
    nanos_ahead: i64,
}

const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// Bounds on the limit for a consumer's migrated pending messages. Within them, the limit is the
/// original's pending count. Beyond the limit, the consumer is rewound to the first message that
/// does not fit.
const PENDING_MAX: std::ops::RangeInclusive<u64> = 10_000..=200_000;

/// Whether the consumer feeds a mirror or a source.
pub(crate) fn feeds_mirror_or_source(config: &ConsumerConfig) -> bool {
    config.sourcing || config.ack_policy == AckPolicy::FlowControl
}

impl StreamCopy {
    /// Creates the consumers on the copy. `acks` are the acks seen by the time `consumers` was
    /// read.
    pub(crate) async fn add_consumers(
        &mut self,
        sides: &Sides,
        consumers: &[ConsumerInfo],
        acks: &StreamAcks,
    ) -> Result<Vec<MovedConsumer>> {
        let mut clock = ClockOffset::default();
        if consumers.iter().any(|info| info.num_ack_pending > 0) {
            clock =
                ClockOffset::from_info(&sides.new.stream_with(self.name(), &Value::Null).await?);
        }

        let mut session = self.take_session(sides).await?;
        let mut results = Vec::new();
        let names = consumers.iter().map(|info| info.name.clone()).collect();
        session.write_order(FillOrder::KeepConsumers(names));

        for consumer in consumers {
            let acks = acks.get(&consumer.name);
            let start =
                start::first_sequence(sides, &self.original, &mut session, consumer).await?;
            let (progress, mut differences) =
                reconstruct_progress(&mut session, consumer, start, acks, clock).await?;
            differences.superseded = count_superseded(&mut session, consumer).await?;

            let is_unseen = |sequence: &u64| !acks.is_some_and(|acks| acks.is_done(*sequence));
            let mut config = Box::new(consumer.config.parsed.clone());
            config.name.clone_from(&consumer.name);
            // Pausing the original for the migration raised its required API level.
            config.record_required_level();
            session.write_order(FillOrder::Consumer {
                progress: BackupProgress::from_portable(&progress, &config),
                config,
                created: consumer.created,
            });

            results.push(MovedConsumer {
                name: consumer.name.clone(),
                created: consumer.created,
                ack_pending: progress.pending.len() as u64,
                pending: (progress.pending.into_iter())
                    .filter(|(sequence, _)| is_unseen(sequence))
                    .map(|(sequence, pending)| (sequence, pending.deliveries))
                    .collect(),
                acks_each_message: consumer.config.parsed.ack_policy == AckPolicy::Explicit,
                delivered: consumer.delivered.stream_seq,
                differences,
            });
        }

        self.commit(session).await?;
        self.check_consumers(sides, consumers, &mut results).await?;
        Ok(results)
    }

    /// Reads the copy's consumers back, and compares their remaining messages with the originals'.
    async fn check_consumers(
        &self,
        sides: &Sides,
        consumers: &[ConsumerInfo],
        moved: &mut [MovedConsumer],
    ) -> Result<()> {
        if consumers.is_empty() {
            return Ok(());
        }
        let copies = sides.new.consumers(self.name()).await?;
        if !copies
            .iter()
            .map(|info| &info.name)
            .eq(consumers.iter().map(|info| &info.name))
        {
            return Err(Failure::transient("the copy lacks a consumer"));
        }

        for ((old, new), moved) in consumers.iter().zip(&copies).zip(moved) {
            let has_started = old.delivered.consumer_seq > 0;
            if has_started && new.delivered.stream_seq > old.delivered.stream_seq
                || new.num_ack_pending < moved.ack_pending
            {
                let text = format!("the copy of the consumer {} would skip messages", old.name);
                return Err(Failure::transient(text));
            }
            if !self.original.config.parsed.has_origins()
                && !feeds_mirror_or_source(&old.config.parsed)
            {
                let differences = &mut moved.differences;
                differences.missing_pending = old.num_pending.saturating_sub(new.num_pending);
                // A cluster may report zero for a consumer that is being created or deleted.
                let policy = old.config.parsed.deliver_policy;
                if !has_started && matches!(policy, DeliverPolicy::Last | DeliverPolicy::New) {
                    let expected = old.num_pending + differences.superseded;
                    differences.redeliveries += new.num_pending.saturating_sub(expected);
                }
            }
        }
        Ok(())
    }

    /// Counts, per consumer, the finished (acked or terminated) messages that have no ack in
    /// `acks`. The acks may be newer than `consumers`, so a message that is counted as pending
    /// there may have an ack.
    pub(crate) async fn count_repeats(
        &mut self,
        sides: &Sides,
        consumers: &[ConsumerInfo],
        acks: &StreamAcks,
    ) -> Result<Vec<u64>> {
        let mut session = self.take_session(sides).await?;
        let mut results = Vec::new();
        for consumer in consumers {
            let start =
                start::first_sequence(sides, &self.original, &mut session, consumer).await?;
            let first = start.max(consumer.ack_floor.stream_seq + 1);
            let search = Search::new(consumer, first, consumer.delivered.stream_seq);
            let (_, without_ack) = search.run(&mut session, acks.get(&consumer.name)).await?;
            results.push(without_ack.saturating_sub(consumer.num_ack_pending));
        }
        self.commit(session).await.map(|()| results)
    }
}

/// Upper bound on the finished messages redelivered to a consumer if no run sees their acks.
pub(crate) fn repeats_without_acks(original: &StreamInfo, consumer: &ConsumerInfo) -> u64 {
    let config = &consumer.config.parsed;
    let pending = consumer.num_ack_pending;
    let delivered = consumer.delivered;
    let floor = consumer.ack_floor;
    let in_window = (delivered.stream_seq.saturating_sub(floor.stream_seq))
        .min(delivered.consumer_seq.saturating_sub(floor.consumer_seq))
        .min(original.state.messages);
    let is_exact = pending == 0
        || config.ack_policy != AckPolicy::Explicit
        // A message that has exhausted its deliveries stays in a work queue.
        || original.config.parsed.retention == Retention::WorkQueue && config.max_deliver <= 0;
    if is_exact {
        0
    } else {
        in_window.saturating_sub(pending)
    }
}

impl ClockOffset {
    /// `copy` must be a fresh response from the new side.
    fn from_info(copy: &StreamInfo) -> ClockOffset {
        ClockOffset {
            nanos_ahead: copy.ts.nanos().saturating_sub_unsigned(wall_nanos()),
        }
    }

    /// Converts local wall-clock time to the new side's.
    fn to_remote(self, nanos: u64) -> u64 {
        nanos.saturating_add_signed(self.nanos_ahead)
    }
}

/// Counts the messages that a `last_per_subject` consumer has yet to skip. The API does not say
/// which ones they are.
async fn count_superseded(session: &mut Session, consumer: &ConsumerInfo) -> Result<u64> {
    let config = &consumer.config.parsed;
    if config.deliver_policy != DeliverPolicy::LastPerSubject {
        return Ok(0);
    }
    let first = consumer.delivered.stream_seq + 1;
    let search = Search::new(consumer, first, session.state.last_seq);
    let (_, count) = search.run(session, None).await?;
    Ok(count.saturating_sub(consumer.num_pending))
}

/// Reconstructs a consumer's state. `start` is the first sequence that it can have delivered, or 1.
async fn reconstruct_progress(
    session: &mut Session,
    consumer: &ConsumerInfo,
    start: u64,
    acks: Option<&ConsumerAcks>,
    clock: ClockOffset,
) -> Result<(PortableProgress, Differences)> {
    let config = &consumer.config.parsed;
    let ack_pending = consumer.num_ack_pending;
    let [delivered, floor] = [consumer.delivered, consumer.ack_floor].map(|pair| SequencePair {
        consumer_sequence: pair.consumer_seq,
        stream_sequence: pair.stream_seq,
    });
    let progress_at = |position| PortableProgress {
        delivered: position,
        floor: position,
        ..PortableProgress::default()
    };

    if delivered == SequencePair::default() {
        let before_start = SequencePair {
            consumer_sequence: 0,
            stream_sequence: start - 1,
        };
        return Ok((progress_at(before_start), Differences::default()));
    } else if ack_pending == 0 || config.ack_policy == AckPolicy::None {
        return Ok((progress_at(delivered), Differences::default()));
    } else if feeds_mirror_or_source(config) {
        // A mirror or source skips the messages that it already has.
        return Ok((progress_at(floor), Differences::default()));
    }

    // Only with explicit acks does an ack concern exactly one message.
    let acks = if config.ack_policy == AckPolicy::Explicit {
        acks
    } else {
        None
    };
    let after_floor = floor.stream_sequence + 1;
    let mut search = Search::new(consumer, start.max(after_floor), delivered.stream_sequence);
    search.listed_max = ack_pending.clamp(*PENDING_MAX.start(), *PENDING_MAX.end());
    if start > after_floor && search.run(session, None).await?.1 < ack_pending {
        // The old servers' clocks differ, so the consumer started earlier than estimated.
        search.first = after_floor;
    }

    let (mut pending, mut count) = search.run(session, acks).await?;
    let mut redeliveries = count.saturating_sub(ack_pending);
    if count < ack_pending && acks.is_some() {
        // The original did not accept some of these acks, so none of them is trusted.
        let count_with_acks = count;
        (pending, count) = search.run(session, None).await?;
        redeliveries = count - count_with_acks;
    }

    let mut progress = PortableProgress {
        delivered,
        floor,
        ..PortableProgress::default()
    };
    // There are more pending messages than can be listed, so rewind the consumer to the last listed
    // one.
    if count > pending.len() as u64
        && let Some(last) = pending.last()
    {
        progress.delivered.stream_sequence = *last;
        redeliveries +=
            (delivered.stream_sequence - last).saturating_sub(count - pending.len() as u64);
    }
    match pending.first() {
        Some(first) => progress.floor.stream_sequence = first - 1,
        None => progress.floor = delivered,
    }

    let ack_wait = u64::try_from(config.ack_wait.0).unwrap_or(0);
    for (sequence, consumer_sequence) in pending.into_iter().zip(floor.consumer_sequence + 1..) {
        let delay = acks.and_then(|acks| acks.delay(sequence));
        // Once the delay has expired, the message may have been redelivered to a worker.
        let delayed = delay.filter(|delay| delay.until > wall_nanos());
        // Choose the delivery time so that the ack wait ends when the nak's delay does.
        let delayed = delayed.map(|delay| {
            clock
                .to_remote(delay.until)
                .saturating_sub(ack_wait)
                .div_ceil(NANOS_PER_SECOND)
        });
        let entry = PortablePending {
            consumer_sequence,
            deliveries: delay.map_or(1, |delay| u32::try_from(delay.deliveries).unwrap_or(1)),
            since_seconds: delayed
                .unwrap_or_else(|| clock.to_remote(wall_nanos()) / NANOS_PER_SECOND),
        };
        progress.pending.insert(sequence, entry);
    }

    let differences = Differences {
        redeliveries,
        unmatched: ack_pending.saturating_sub(count),
        ..Differences::default()
    };
    Ok((progress, differences))
}

/// A search of the copy for the messages that a consumer has delivered.
struct Search {
    first: u64,
    last: u64,
    filters: Vec<String>,
    listed_max: u64,
}

impl Search {
    /// A search from `first` to `last` that only counts the matches.
    fn new(consumer: &ConsumerInfo, first: u64, last: u64) -> Search {
        let filters = consumer.config.parsed.filters();
        Search {
            first,
            last,
            filters: filters.map(str::to_owned).collect(),
            listed_max: 0,
        }
    }

    /// Returns the first `listed_max` unacked matches, and the total number of unacked matches.
    async fn run(
        &self,
        session: &mut Session,
        acks: Option<&ConsumerAcks>,
    ) -> Result<(Vec<u64>, u64)> {
        let mut next = self.first;
        let mut unacked = Vec::new();
        let mut count = 0;
        while next <= self.last {
            let found = session.find(next, self.last, &self.filters).await?;
            for sequence in found.ranges.iter().flat_map(|&(from, to)| from..=to) {
                if !acks.is_some_and(|acks| acks.is_done(sequence)) {
                    count += 1;
                    if count <= self.listed_max {
                        unacked.push(sequence);
                    }
                }
            }
            next = found.next;
        }
        Ok((unacked, count))
    }
}
