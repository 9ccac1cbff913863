//! Detects a steadily growing consumer backlog, and estimates when it will hit a stream limit.
//! Performs no I/O.

use super::rules::Alert;
use crate::go_json::uptime;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_jetstream::api::{ConsumerInfo, StreamInfo};

/// For an alert, the backlog must have grown over `RISES_MIN` consecutive samples, and by
/// `GROWTH_MIN` messages in total.
const RISES_MIN: usize = 3;
const GROWTH_MIN: u32 = 100;
/// Bursts are normal, so the backlog must also have been growing for this long, unless it will hit
/// a size limit within `IMMINENT_WITHIN`.
const GROWTH_SECONDS_MIN: u32 = 300;
const IMMINENT_WITHIN: Duration = Duration::from_secs(3600);

/// How much further a consumer's backlog can grow before it hits a stream limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Headroom {
    /// The number of messages until the nearest size limit, with that limit's configuration key.
    messages: Option<(u64, &'static str)>,
    /// The time until the oldest message in the backlog reaches `max_age`.
    time: Option<Duration>,
}

impl Headroom {
    /// Returns `None` for an ephemeral consumer, which may fall behind without harm.
    pub(super) fn new(stream: &StreamInfo, consumer: &ConsumerInfo) -> Option<Headroom> {
        let config = &stream.config;
        let state = &stream.state;
        let limit = |limit: i64| u64::try_from(limit).ok().filter(|limit| *limit > 0);
        let avg_size = state.bytes.checked_div(state.messages).unwrap_or(0);
        let max_msgs_by_bytes =
            limit(config.max_bytes).and_then(|bytes| bytes.checked_div(avg_size));
        let limits = [
            (limit(config.max_msgs), "max_msgs"),
            (max_msgs_by_bytes, "max_bytes"),
        ];

        let lag = consumer.num_pending + consumer.num_ack_pending as u64;
        let remaining = |(max, key): (Option<u64>, _)| Some((max?.saturating_sub(lag), key));
        consumer.config.is_durable().then(|| Headroom {
            messages: limits.into_iter().filter_map(remaining).min(),
            time: (consumer.backlog_age).map(|age| config.max_age.duration().saturating_sub(age)),
        })
    }
}

/// Returns an alert if the backlog is growing steadily. `trend` holds `[Unix seconds, backlog]`
/// samples.
pub(super) fn growth_alert(trend: &VecDeque<[u32; 2]>, headroom: Headroom) -> Option<Alert> {
    // Going back from the newest sample, count the consecutive steps in which the backlog grew.
    let pairs = trend.iter().rev().zip(trend.iter().rev().skip(1));
    let rises = pairs
        .take_while(|(later, earlier)| later[0] > earlier[0] && later[1] > earlier[1])
        .count();
    let [start_time, start_backlog] = trend.iter().rev().nth(rises)?;
    let [end_time, backlog] = trend.back()?;
    let seconds = end_time - start_time;
    let growth = backlog - start_backlog;
    if rises < RISES_MIN || growth < GROWTH_MIN {
        return None;
    }

    // Estimate when the backlog will hit a limit, at its current rate of growth.
    let by_size = headroom.messages.map(|(remaining, key)| {
        let seconds = remaining.saturating_mul(seconds.into()) / u64::from(growth);
        (Duration::from_secs(seconds), key)
    });
    // This is a lower bound, because any progress by the consumer makes its oldest message newer.
    let by_age = headroom.time.map(|remaining| (remaining, "max_age"));
    let nearest_limit = by_size.into_iter().chain(by_age).min();
    if seconds < GROWTH_SECONDS_MIN
        && by_size.is_none_or(|(remaining, _)| remaining > IMMINENT_WITHIN)
    {
        return None;
    }

    let outlook = match nearest_limit {
        Some((remaining, key)) => format!("may reach the stream's {key} in {}", uptime(remaining)),
        None => "only the account and the store limit it".to_owned(),
    };
    let text = format!(
        "is falling behind: its backlog of {backlog} messages has grown by {growth} in {}, and \
         {outlook}",
        uptime(Duration::from_secs(seconds.into()))
    );
    Some(Alert::warning("backlog_growing", text))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The alert text for backlog samples taken 30 s apart.
    fn text(backlogs: impl IntoIterator<Item = u32>, remaining: Option<u64>) -> Option<String> {
        let trend = (0..).zip(backlogs).map(|(step, lag)| [step * 30, lag]);
        let messages = remaining.map(|remaining| (remaining, "max_msgs"));
        let headroom = Headroom {
            messages,
            time: None,
        };
        growth_alert(&trend.collect(), headroom).map(|alert| alert.text)
    }

    #[test]
    fn a_backlog_that_nears_its_limit_says_when() {
        assert_eq!(
            text([900, 0, 300, 600, 900], Some(6000)).as_deref(),
            Some(
                "is falling behind: its backlog of 900 messages has grown by 900 in 1m30s, and may \
                 reach the stream's max_msgs in 10m0s"
            )
        );
    }

    #[test]
    fn bursts_and_small_backlogs_are_quiet() {
        assert_eq!(text([], Some(6000)), None);
        assert_eq!(text([0, 300, 600, 900], None), None);
        assert_eq!(text([0, 300, 600, 900], Some(1_000_000)), None);
        assert_eq!(text([0, 300, 600, 900, 800], Some(6000)), None);
        assert_eq!(text(0..60, Some(10)), None);
        assert!(text((0..=10).map(|step| step * 100), None).is_some());
    }
}
