//! Alerts for the work that a stream or consumer has lost, according to its ledger (its stored
//! record of losses). Performs no I/O.

use super::rules::Alert;
use crate::events::pluralize;
use crate::go_json::uptime;
use std::time::{Duration, SystemTime};
use trunkline_configuration::config::duration::GoDuration;
use trunkline_jetstream::api::{ConsumerInfo, StreamInfo};
use trunkline_jetstream::config::Retention;
use trunkline_jetstream::config::extensions::{EXPECTED_LOSSES_KEY, is_enabled};
use trunkline_jetstream::ledger::{Cause, LostTo, LostWork, RECENT_LOSS_WINDOW};

/// How long lost work is critical. It is then a warning until a day has passed since the last loss.
const CRITICAL_FOR: Duration = Duration::from_secs(3600);

/// The alerts for a consumer's losses in the last day, one per kind.
pub(crate) fn consumer_alerts(stream: &StreamInfo, info: &ConsumerInfo) -> Vec<Alert> {
    let ledgers = info.ledger.iter();
    let losses = ledgers.flat_map(|ledger| recent(stream, &ledger.lost));

    let mut alerts = Vec::new();
    let mut dropped = Vec::new();
    for lost in losses.filter(|lost| lost.unfinished() > 0) {
        let lost = &LostTo {
            recent: lost.unfinished(),
            ..*lost
        };
        match lost.cause {
            Cause::MaxDeliver => {
                let count = pluralize(lost.recent, "message");
                let max = info.config.max_deliver;
                let text = format!(
                    "has given up on {count}, {}: no ack was received, and its max_deliver is \
                     {max}",
                    describe_last_loss(stream, lost)
                );
                alerts.push(Alert {
                    failure: "given_up.max_deliver".to_owned(),
                    ..loss_alert("given_up", text, stream, lost)
                });
            }
            Cause::MaxAge => alerts.extend(removal_alert("max_age", stream, &[*lost])),
            _ => dropped.push(*lost),
        }
    }

    // The other limits share one alert.
    if let Some(mut alert) = removal_alert("dropped", stream, &dropped) {
        alert.failure = "dropped.removed_before_ack".to_owned();
        alerts.push(alert);
    }
    alerts
}

/// The alerts for messages that a stream has skipped while copying from an origin (the stream that
/// it mirrors or sources), and for lost messages that none of its consumers has counted.
pub(crate) fn stream_alerts(stream: &StreamInfo, consumers: &[ConsumerInfo]) -> Vec<Alert> {
    let mut alerts = Vec::new();
    let mut uncounted = Vec::new();
    let ledgers = stream.ledger.iter();
    for lost in ledgers.flat_map(|ledger| recent(stream, &ledger.lost)) {
        if lost.cause == Cause::Origin {
            let text = format!(
                "has skipped up to {}, {}: its origin had removed them before they were copied, or \
                 was recreated",
                pluralize(lost.recent, "message"),
                describe_last_loss(stream, lost)
            );
            alerts.push(loss_alert("origin_skipped", text, stream, lost));
            continue;
        }

        let ledgers = consumers
            .iter()
            .filter_map(|consumer| consumer.ledger.as_ref());
        let consumer_losses = ledgers.flat_map(|ledger| recent(stream, &ledger.lost));
        // Only in a work queue is a lost message counted by both the stream and a consumer.
        let is_queue = stream.config.retention == Retention::WorkQueue;
        let counted = consumer_losses.filter(|other| is_queue && other.cause == lost.cause);
        let recent = (lost.recent).saturating_sub(counted.map(|other| other.recent).sum());
        if recent > 0 {
            uncounted.push(LostTo { recent, ..*lost });
        }
    }

    alerts.extend(removal_alert("dropped", stream, &uncounted));
    alerts
}

/// The losses of the last day, or none if the stream's metadata declares losses as intended.
fn recent<'a>(
    stream: &StreamInfo,
    lost: &'a LostWork,
) -> impl Iterator<Item = &'a LostTo> + use<'a> {
    let losses_intended = is_enabled(&stream.config.metadata, EXPECTED_LOSSES_KEY);
    let now = now_nanos(stream);
    let losses = lost.entries().iter();
    losses.filter(move |lost| !losses_intended && lost.age(now) < RECENT_LOSS_WINDOW)
}

fn now_nanos(stream: &StreamInfo) -> u64 {
    stream.time.nanos().try_into().unwrap_or(0)
}

fn describe_last_loss(stream: &StreamInfo, lost: &LostTo) -> String {
    format!("most recently {} ago", uptime(lost.age(now_nanos(stream))))
}

fn loss_alert(kind: &'static str, text: String, stream: &StreamInfo, lost: &LostTo) -> Alert {
    let alert = if lost.age(now_nanos(stream)) < CRITICAL_FOR {
        Alert::critical(kind, text)
    } else {
        Alert::warning(kind, text)
    };
    Alert {
        lost: Some(lost.recent),
        active_at: Some(SystemTime::UNIX_EPOCH + Duration::from_nanos(lost.last_at)),
        last_loss: format!("{}-{}", lost.last_at, lost.recent),
        ..alert
    }
}

/// A single alert for the messages that the given stream limits have removed.
fn removal_alert(kind: &'static str, stream: &StreamInfo, losses: &[LostTo]) -> Option<Alert> {
    let total = LostTo {
        recent: losses.iter().map(|lost| lost.recent).sum(),
        ..*losses.iter().max_by_key(|lost| lost.last_at)?
    };

    let limits: Vec<String> = losses
        .iter()
        .map(|lost| describe_limit(stream, lost.cause))
        .collect();
    let text = format!(
        "has lost {} to {}, {}",
        pluralize(total.recent, "unfinished message"),
        limits.join(" and "),
        describe_last_loss(stream, &total)
    );
    Some(loss_alert(kind, text, stream, &total))
}

/// Describes a limit, with its current value if it is still set.
fn describe_limit(stream: &StreamInfo, cause: Cause) -> String {
    let config = &stream.config;
    let count = |value: i64| (value > 0).then(|| value.to_string());
    let (name, value) = match cause {
        Cause::MaxMsgs => ("max_msgs", count(config.max_msgs)),
        Cause::MaxBytes => ("max_bytes", count(config.max_bytes)),
        Cause::MaxMsgsPerSubject => ("max_msgs_per_subject", count(config.max_msgs_per_subject)),
        Cause::MaxAge => {
            let age = Some(config.max_age.duration()).filter(|age| !age.is_zero());
            ("max_age", age.map(|age| GoDuration(age).to_string()))
        }
        Cause::InactiveThreshold => {
            return "the inactive_threshold of a durable consumer".to_owned();
        }
        Cause::MaxDeliver => return "the max_deliver of a deleted consumer".to_owned(),
        _ => return "their TTL".to_owned(),
    };
    match value {
        Some(value) => format!("the stream's {name}, which is {value}"),
        None => format!("the stream's earlier {name}"),
    }
}
