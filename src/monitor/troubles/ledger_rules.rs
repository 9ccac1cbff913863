//! Alerts for the work that a stream or consumer has lost, according to its ledger (its stored
//! record of losses). Performs no I/O.

use super::rules::{Trouble, some};
use crate::go_json::uptime;
use std::time::Duration;
use trunkline_configuration::config::duration::GoDuration;
use trunkline_jetstream::api::{ConsumerInfo, StreamInfo};
use trunkline_jetstream::config::Retention;
use trunkline_jetstream::config::extensions::{MEANT_LOSSES_KEY, is_on};
use trunkline_jetstream::ledger::{Cause, LOSS_RECENT_FOR, LostTo, LostWork};

/// How long lost work is critical. It is then a warning until a day has passed since the last loss.
const CRITICAL_FOR: Duration = Duration::from_secs(3600);

/// The alerts for a consumer's losses in the last day, one per kind.
pub(crate) fn of_consumer(stream: &StreamInfo, info: &ConsumerInfo) -> Vec<Trouble> {
    let lost = info.ledger.iter().flat_map(|it| recent(stream, &it.lost));
    let mut troubles = Vec::new();
    let mut dropped = Vec::new();
    for lost in lost.filter(|lost| lost.unfinished() > 0) {
        let lost = &LostTo {
            recent: lost.unfinished(),
            ..*lost
        };
        match lost.cause {
            Cause::MaxDeliver => {
                let count = some(lost.recent, "message");
                let max = info.config.max_deliver;
                let text = format!(
                    "has given up on {count}, {}: no ack was received, and its max_deliver is \
                     {max}",
                    last(stream, lost)
                );
                troubles.push(Trouble {
                    failure: "given_up.max_deliver".to_owned(),
                    ..trouble("given_up", text, stream, lost)
                });
            }
            Cause::MaxAge => troubles.extend(removed("max_age", stream, &[*lost])),
            _ => dropped.push(*lost),
        }
    }
    troubles.extend(removed("dropped", stream, &dropped).map(|found| Trouble {
        failure: "dropped.removed_before_ack".to_owned(),
        ..found
    }));
    troubles
}

/// The alerts for messages that a stream has skipped while copying from an origin (the stream that
/// it mirrors or sources), and for lost messages that none of its consumers has counted.
pub(crate) fn of_stream(stream: &StreamInfo, consumers: &[ConsumerInfo]) -> Vec<Trouble> {
    let lost = stream.ledger.iter().flat_map(|it| recent(stream, &it.lost));
    let mut troubles = Vec::new();
    let mut jobs = Vec::new();
    for lost in lost {
        if lost.cause == Cause::Origin {
            let text = format!(
                "has skipped up to {}, {}: its origin had removed them before they were copied, or \
                 was recreated",
                some(lost.recent, "message"),
                last(stream, lost)
            );
            troubles.push(trouble("origin_skipped", text, stream, lost));
            continue;
        }

        let ledgers = consumers.iter().filter_map(|one| one.ledger.as_ref());
        let of_consumers = ledgers.flat_map(|ledger| recent(stream, &ledger.lost));
        // Only in a work queue is a lost message counted by both the stream and a consumer.
        let is_queue = stream.config.retention == Retention::WorkQueue;
        let counted = of_consumers.filter(|other| is_queue && other.cause == lost.cause);
        let recent = (lost.recent).saturating_sub(counted.map(|other| other.recent).sum());
        jobs.extend((recent > 0).then_some(LostTo { recent, ..*lost }));
    }
    troubles.extend(removed("dropped", stream, &jobs));
    troubles
}

/// The losses of the last day, or none if the stream's metadata declares losses as intended.
fn recent<'a>(
    stream: &StreamInfo,
    lost: &'a LostWork,
) -> impl Iterator<Item = &'a LostTo> + use<'a> {
    let are_meant = is_on(&stream.config.metadata, MEANT_LOSSES_KEY);
    let wall = wall(stream);
    let all = lost.all().iter();
    all.filter(move |lost| !are_meant && lost.age(wall) < LOSS_RECENT_FOR)
}

fn wall(stream: &StreamInfo) -> u64 {
    stream.time.nanos().try_into().unwrap_or(0)
}

fn last(stream: &StreamInfo, lost: &LostTo) -> String {
    format!("the last {} ago", uptime(lost.age(wall(stream))))
}

fn trouble(kind: &'static str, text: String, stream: &StreamInfo, lost: &LostTo) -> Trouble {
    let found = if lost.age(wall(stream)) < CRITICAL_FOR {
        Trouble::critical(kind, text)
    } else {
        Trouble::warning(kind, text)
    };
    Trouble {
        lost: Some(lost.recent),
        last_loss: format!("{}-{}", lost.last_at, lost.recent),
        ..found
    }
}

/// A single alert for the messages that the given stream limits have removed.
fn removed(kind: &'static str, stream: &StreamInfo, all: &[LostTo]) -> Option<Trouble> {
    let sum = LostTo {
        recent: all.iter().map(|lost| lost.recent).sum(),
        ..*all.iter().max_by_key(|lost| lost.last_at)?
    };
    let limits: Vec<String> = all.iter().map(|lost| limit(stream, lost.cause)).collect();
    let text = format!(
        "has lost {} to {}, {}",
        some(sum.recent, "unfinished message"),
        limits.join(" and "),
        last(stream, &sum)
    );
    Some(trouble(kind, text, stream, &sum))
}

/// Describes a limit, with its current value if it is still set.
fn limit(stream: &StreamInfo, cause: Cause) -> String {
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
