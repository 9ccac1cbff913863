//! Predicts how many finished (acked) messages a cut-over would redeliver.
//!
//! These are the finished messages above a consumer's ack floor whose acks no run of the command
//! has seen. The code calls such redeliveries *repeats*. Workers keep acking during the count, so
//! the acks are newer than the consumer info, and the count can be too low. It is never too high,
//! so it never blocks a healthy system. The cut-over takes an exact count after pausing the
//! consumers, and rolls back if that exceeds the limit.

use super::migration::Migration;
use super::survey::Movable;
use crate::client::ConsumerInfo;
use crate::copy::{StreamCopy, repeats_without_acks};
use crate::failure::{Result, none_if_not_found};
use crate::report::{Report, format_count, pluralize};
use crate::tasks::{retry, try_all};
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use trunkline_api::errors::STREAM_NOT_FOUND;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Caps the wait for ack gaps to close, which is otherwise the cut-over's `--ack-wait`.
const GAP_WAIT_MAX: Duration = Duration::from_secs(10);

/// Returns whether `repeats` is within the user's limit, and reports an obstacle if not.
pub(super) fn are_allowed(limit: Option<u64>, repeats: u64, report: &Report) -> bool {
    let Some(limit) = limit.filter(|limit| repeats > *limit) else {
        return true;
    };
    let text = format!(
        "Up to {} would be redelivered, and --max-repeats allows {}. Let the command follow until \
         the consumers have finished their oldest messages",
        pluralize(repeats, "finished message"),
        format_count(limit)
    );
    report.emit("blocked", text, json!({ "messages": repeats }));
    false
}

/// Reports the consumers that would have finished messages redelivered, and returns the total. The
/// run must be subscribed to the acks.
pub(super) async fn report_repeats(migration: &Migration, streams: &[Movable]) -> Result<u64> {
    let deadline = Instant::now() + migration.options.ack_wait.min(GAP_WAIT_MAX);
    let with_consumers = streams.iter().filter(|stream| !stream.consumers.is_empty());
    let futures = with_consumers.map(async |stream| {
        let name = stream.original.name();
        let counts = retry(async || persistent_repeats(migration, stream, deadline).await).await;
        let counts = none_if_not_found(counts, &STREAM_NOT_FOUND)
            .map_err(|failure| failure.context(name))?;
        let mut sum = 0;
        for (consumer, count) in counts.unwrap_or_default() {
            report_expected_repeats(migration, name, &consumer, count);
            sum += count;
        }
        Ok(sum)
    });
    Ok(try_all(futures).await?.into_iter().sum())
}

/// Counts redeliveries per consumer. Busy workers constantly ack out of order, so a consumer counts
/// only if the gap above its ack floor is still open at `deadline`.
async fn persistent_repeats(
    migration: &Migration,
    stream: &Movable,
    deadline: Instant,
) -> Result<Vec<(String, u64)>> {
    let name = stream.original.name();
    let mut copy = StreamCopy::new(stream.original.clone());
    let consumers = migration.sides.old.consumers(name).await?;
    let mut counts = if stream.copy.is_some() && migration.verified.borrow().contains_key(name) {
        count_with_acks(migration, &mut copy, &consumers).await?
    } else {
        let migrated = consumers.iter().filter(|consumer| consumer.is_migrated());
        let upper_bounds = migrated.map(|consumer| {
            (
                consumer.name.clone(),
                repeats_without_acks(&stream.original, consumer),
            )
        });
        upper_bounds.collect()
    };
    counts.retain(|(_, count)| *count > 0);

    while !counts.is_empty() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        let later = migration.sides.old.consumers(name).await?;
        counts.retain(|(consumer, _)| {
            let initial = consumers.iter().find(|info| info.name == *consumer);
            let current = later.iter().find(|info| info.name == *consumer);
            initial.zip(current).is_some_and(|(initial, current)| {
                current.num_ack_pending > 0
                    && current.ack_floor.stream_seq < initial.delivered.stream_seq
            })
        });
    }
    Ok(counts)
}

/// Returns each migrated consumer's name and predicted redeliveries. `consumers` must be freshly
/// read.
pub(super) async fn count_with_acks(
    migration: &Migration,
    copy: &mut StreamCopy,
    consumers: &[ConsumerInfo],
) -> Result<Vec<(String, u64)>> {
    migration.flush_acks().await;
    migration.prune_acks(copy.name(), consumers);
    let acks = migration.acks_of(copy.name());

    let migrated = consumers
        .iter()
        .filter(|consumer| consumer.is_migrated())
        .cloned();
    let (inexact, exact): (Vec<_>, Vec<_>) =
        migrated.partition(|consumer| repeats_without_acks(&copy.original, consumer) > 0);
    let mut counts = Vec::new();
    if !inexact.is_empty() {
        counts = copy
            .count_repeats(&migration.sides, &inexact, &acks)
            .await?;
    }

    let names = |infos: Vec<ConsumerInfo>| infos.into_iter().map(|info| info.name);
    let exact = names(exact).map(|name| (name, 0));
    Ok(names(inexact).zip(counts).chain(exact).collect())
}

pub(super) fn report_expected_repeats(
    migration: &Migration,
    stream: &str,
    consumer: &str,
    count: u64,
) {
    let messages = pluralize(count, "finished message");
    let text = format!(
        "{stream}: after a cut-over now, up to {messages} would be redelivered to the consumer {consumer}"
    );
    let fields = json!({ "stream": stream, "consumer": consumer, "messages": count });
    migration.report.emit("repeats_ahead", text, fields);
}
