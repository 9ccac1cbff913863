//! Alerts for events in the streams' history that discarded unfinished work. Performs no I/O.
//!
//! They cover API requests, such as a purge, and the expiry of consumers. Work that a limit drops
//! is reported by `ledger_rules` instead, from the stream's ledger: a record of lost work that is
//! stored in the same commit batch as the loss.

use super::rules::Alert;
use crate::events::EventTable;
use crate::events::pluralize;
use crate::go_json::{Time, uptime};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};
use trunkline_jetstream::history::{Action, Event};
use trunkline_jetstream::ledger::RECENT_LOSS_WINDOW;

/// `nats stream view` pages through a stream with a durable consumer, and leaves it to expire.
const PAGER_PREFIX: &str = "stream_pager_";

/// One alert per stream and kind, for the events of the last day. An alert names a consumer if all
/// of its events are about that consumer.
pub(super) fn alerts(table: &EventTable, since_epoch: Duration) -> Vec<Alert> {
    let age = |event: &Event| since_epoch.saturating_sub(duration(event.end_time().nanos()));
    let mut groups: BTreeMap<[&str; 3], Vec<&Event>> = BTreeMap::new();
    for event in table.all() {
        if age(event) < RECENT_LOSS_WINDOW
            && let Some(kind) = alert_kind(event)
        {
            let key = [kind, &event.account, &event.stream];
            groups.entry(key).or_default().push(event);
        }
    }

    let alerts = groups.values().filter_map(|events| {
        let latest = events.iter().max_by_key(|event| event.end_time())?;
        let first_nanos = events.iter().map(|event| event.time.nanos()).min()?;
        let lost = events
            .iter()
            .fold(0, |sum, event| event.lost_work().saturating_add(sum));

        let is_single_consumer = events.iter().all(|event| event.consumer == latest.consumer);
        let consumer = if is_single_consumer {
            &*latest.consumer
        } else {
            ""
        };
        let description = if is_single_consumer || latest.consumer.is_empty() {
            describe_action(latest.action).to_owned()
        } else {
            format!("had a consumer that {}", describe_action(latest.action))
        };

        let text = format!(
            "{description} {} ago, and has {} {} in the last day",
            uptime(age(latest)),
            if latest.discarded > 0 {
                "discarded"
            } else {
                "left"
            },
            pluralize(lost, "unfinished message"),
        );

        let alert = Alert {
            lost: Some(lost),
            last_loss: format!("{}-{}", latest.id, latest.count),
            started_at: Some(Time(SystemTime::UNIX_EPOCH + duration(first_nanos))),
            ..Alert::warning(alert_kind(latest)?, text)
        };
        Some(alert.for_stream(&latest.account, &latest.stream, consumer))
    });
    alerts.collect()
}

fn alert_kind(event: &Event) -> Option<&'static str> {
    if event.intended || event.lost_work() == 0 {
        return None;
    }

    match event.action {
        Action::Discarded => None,
        // The ledger of an interest stream already reports the messages that were discarded with
        // the consumer.
        Action::ConsumerExpired if event.discarded > 0 => None,
        Action::ConsumerExpired if event.consumer.starts_with(PAGER_PREFIX) => None,
        Action::ConsumerExpired => Some("consumer_expired"),
        _ => Some("discarded"),
    }
}

fn describe_action(action: Action) -> &'static str {
    match action {
        Action::Purged => "was purged",
        Action::MessageDeleted => "had a message deleted",
        Action::ConsumerUpdated => "had its filter changed",
        Action::ConsumerReset => "was reset",
        Action::ConsumerExpired => "reached its inactive_threshold",
        _ => "was deleted",
    }
}

fn duration(nanos: i64) -> Duration {
    Duration::from_nanos(nanos.try_into().unwrap_or(0))
}
