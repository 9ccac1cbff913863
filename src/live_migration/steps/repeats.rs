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
use crate::failure::{Result, unless_absent};
use crate::report::{Report, count, counted};
use crate::tasks::{all, persist, wall_nanos};
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use trunkline_api::errors::STREAM_NOT_FOUND;

const POLL_EVERY: Duration = Duration::from_millis(100);
/// Caps the wait for ack gaps to close, which is otherwise the cut-over's `--ack-wait`.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Returns whether `repeats` is within the user's limit, and reports an obstacle if not.
pub(super) fn are_allowed(limit: Option<u64>, repeats: u64, report: &Report) -> bool {
    let Some(limit) = limit.filter(|it| repeats > *it) else {
        return true;
    };
    let text = format!(
        "Up to {} would be redelivered, and --max-repeats allows {}. Let the command follow until \
         the consumers have finished their oldest messages",
        counted(repeats, "finished message"),
        count(limit)
    );
    report.tell("blocked", text, json!({ "messages": repeats }));
    false
}

/// Reports the consumers that would have finished messages redelivered, and returns the total. The
/// run must be subscribed to the acks.
pub(super) async fn announce(own: &Migration, streams: &[Movable]) -> Result<u64> {
    let deadline = Instant::now() + own.choices.ack_wait.min(WAIT_MAX);
    let with_consumers = streams.iter().filter(|it| !it.consumers.is_empty());
    let each = with_consumers.map(async |stream| {
        let name = stream.original.name();
        let counts = persist(async || lasting_repeats(own, stream, deadline).await).await;
        let counts = unless_absent(counts, &STREAM_NOT_FOUND).map_err(|it| it.at(name))?;
        let mut sum = 0;
        for (consumer, count) in counts.unwrap_or_default() {
            report_expected_repeats(own, name, &consumer, count);
            sum += count;
        }
        Ok(sum)
    });
    Ok(all(each).await?.into_iter().sum())
}

/// Counts redeliveries per consumer. Busy workers constantly ack out of order, so a consumer counts
/// only if the gap above its ack floor is still open at `deadline`.
async fn lasting_repeats(
    own: &Migration,
    stream: &Movable,
    deadline: Instant,
) -> Result<Vec<(String, u64)>> {
    let name = stream.original.name();
    let mut copy = StreamCopy::new(stream.original.clone());
    let consumers = own.sides.old.consumers(name).await?;
    let mut counts = if stream.copy.is_some() && own.verified.borrow().contains_key(name) {
        count_with_acks(own, &mut copy, &consumers).await?
    } else {
        let moving = consumers.iter().filter(|it| it.moves());
        let most = moving.map(|it| (it.name.clone(), repeats_without_acks(&stream.original, it)));
        most.collect()
    };
    counts.retain(|it| it.1 > 0);
    while !counts.is_empty() && Instant::now() < deadline {
        sleep(POLL_EVERY).await;
        let later = own.sides.old.consumers(name).await?;
        counts.retain(|(consumer, _)| {
            let before = consumers.iter().find(|it| it.name == *consumer);
            let now = later.iter().find(|it| it.name == *consumer);
            before.zip(now).is_some_and(|(before, now)| {
                now.num_ack_pending > 0 && now.ack_floor.stream_seq < before.delivered.stream_seq
            })
        });
    }
    Ok(counts)
}

/// Returns each migrated consumer's name and predicted redeliveries. `consumers` must be freshly
/// read.
pub(super) async fn count_with_acks(
    own: &Migration,
    copy: &mut StreamCopy,
    consumers: &[ConsumerInfo],
) -> Result<Vec<(String, u64)>> {
    own.flush_acks().await;
    (own.acks.borrow_mut()).prune(copy.name(), consumers, wall_nanos());
    let acks = own.acks.borrow().of(copy.name()).cloned();
    let moving = consumers.iter().filter(|it| it.moves()).cloned();
    let (open, exact): (Vec<_>, Vec<_>) =
        moving.partition(|it| repeats_without_acks(&copy.original, it) > 0);
    let mut counts = Vec::new();
    if !open.is_empty() {
        counts = (copy.count_repeats(&own.sides, &open, &acks.unwrap_or_default())).await?;
    }
    let names = |all: Vec<ConsumerInfo>| all.into_iter().map(|it| it.name);
    let exact = names(exact).map(|it| (it, 0));
    Ok(names(open).zip(counts).chain(exact).collect())
}

pub(super) fn report_expected_repeats(own: &Migration, stream: &str, consumer: &str, count: u64) {
    let messages = counted(count, "finished message");
    let text = format!(
        "{stream}: after a cut-over now, up to {messages} would be redelivered to the consumer {consumer}"
    );
    let fields = json!({ "stream": stream, "consumer": consumer, "messages": count });
    own.report.tell("repeats_ahead", text, fields);
}
