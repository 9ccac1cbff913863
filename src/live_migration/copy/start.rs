//! Finds the sequence at which a consumer started, when its info does not show it.
//!
//! Before 2.15, nats-server reports an ack floor of 0 until the first ack. In 2.10, a replicated
//! consumer with the policy `last` also reports 0 as its last delivery until it has made one. The
//! start is then derived from the consumer's deliver policy and creation time.
//!
//! Invariant: the consumer's pending count is only used to reject a derived start, in favour of the
//! stream's beginning. It never selects a start. Counts are often wrong, and a start that is too
//! late would skip messages.

use super::Sides;
use super::session::Session;
use crate::client::{ConsumerInfo, Sequences, StreamInfo};
use crate::failure::Result;
use trunkline_api::consumer_config::DeliverPolicy;
use trunkline_api::json::Time;

/// The first sequence that the consumer can have delivered. Returns 1 if the consumer's info shows
/// its position, or if it starts at the beginning.
pub(super) async fn first_sequence(
    sides: &Sides,
    original: &StreamInfo,
    session: &mut Session,
    consumer: &ConsumerInfo,
) -> Result<u64> {
    let config = &consumer.config.parsed;
    let has_delivered_nothing = consumer.delivered == Sequences::default();
    let lacks_floor = consumer.num_ack_pending > 0 && consumer.ack_floor == Sequences::default();
    if !has_delivered_nothing && !lacks_floor {
        return Ok(1);
    }

    let filters: Vec<String> = config.filters().map(str::to_owned).collect();
    let start = match (config.deliver_policy, config.opt_start_time) {
        (DeliverPolicy::New, _) => first_sequence_since(sides, original, consumer.created).await?,
        (DeliverPolicy::Last, _) => {
            let end = first_sequence_since(sides, original, consumer.created).await?;
            let earlier_matches = count_matches(session, 1, end - 1, &filters).await?;
            earlier_matches.last.unwrap_or(end)
        }
        // If the consumer has delivered nothing, the new side derives the start for these two
        // policies itself.
        (DeliverPolicy::ByStartSequence, _) if !has_delivered_nothing => {
            config.opt_start_seq.max(1)
        }
        (DeliverPolicy::ByStartTime, Some(time)) if !has_delivered_nothing => {
            first_sequence_since(sides, original, time.time).await?
        }
        _ => 1,
    };

    // Reject a start that leaves fewer messages than the consumer has pending.
    if has_delivered_nothing && start > 1 {
        let last = session.state.last_seq;
        if count_matches(session, start, last, &filters).await?.count < consumer.num_pending {
            return Ok(1);
        }
    }
    Ok(start)
}

/// Binary-searches for the sequence after the old stream's last message that is older than `time`.
async fn first_sequence_since(sides: &Sides, original: &StreamInfo, time: Time) -> Result<u64> {
    let mut range = 1..original.state.last_seq + 1;
    while !range.is_empty() {
        let middle = range.start.midpoint(range.end);
        let message = sides.old.message(original.name(), middle, Some(">"));
        match message.await? {
            Some(message) if message.time < time => range.start = message.seq + 1,
            _ => range.end = middle,
        }
    }
    Ok(range.start)
}

#[derive(Default)]
struct Matches {
    count: u64,
    last: Option<u64>,
}

/// Counts the new stream's messages from `first` to `last` that match `filters`.
async fn count_matches(
    session: &mut Session,
    mut first: u64,
    last: u64,
    filters: &[String],
) -> Result<Matches> {
    let mut result = Matches::default();
    while first <= last {
        let found = session.find(first, last, filters).await?;
        for (from, to) in found.ranges {
            result.count += to - from + 1;
            result.last = Some(to);
        }
        first = found.next;
    }
    Ok(result)
}
