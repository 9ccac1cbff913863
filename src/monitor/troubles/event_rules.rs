//! Alerts for events in the streams' history that discarded unfinished work. Performs no I/O.
//!
//! They cover API requests, such as a purge, and the expiry of consumers. Work that a limit drops
//! is reported by `ledger_rules` instead, from the stream's ledger: a record of lost work that is
//! stored in the same commit batch as the loss.

use super::rules::{Trouble, some};
use crate::events::EventTable;
use crate::go_json::{Time, uptime};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};
use trunkline_jetstream::history::{Action, Event};
use trunkline_jetstream::ledger::LOSS_RECENT_FOR;

/// `nats stream view` pages through a stream with a durable consumer, and leaves it to expire.
const PAGER_PREFIX: &str = "stream_pager_";

/// One alert per stream and kind, for the events of the last day. An alert names a consumer if all
/// of its events are about that consumer.
pub(super) fn troubles(table: &EventTable, since_epoch: Duration) -> Vec<Trouble> {
    let age = |event: &Event| since_epoch.saturating_sub(duration(event.end_time().nanos()));
    let mut groups: BTreeMap<[&str; 3], Vec<&Event>> = BTreeMap::new();
    for event in table.all() {
        if let Some(kind) = kind(event).filter(|_| age(event) < LOSS_RECENT_FOR) {
            let key = [kind, &event.account, &event.stream];
            groups.entry(key).or_default().push(event);
        }
    }

    let troubles = groups.values().filter_map(|events| {
        let last = events.iter().max_by_key(|it| it.end_time())?;
        let first = events.iter().map(|it| it.time.nanos()).min()?;
        let lost = events
            .iter()
            .fold(0, |sum, it| it.lost_work().saturating_add(sum));
        let is_of_one = events.iter().all(|it| it.consumer == last.consumer);
        let consumer = if is_of_one { &*last.consumer } else { "" };
        let what = if is_of_one || last.consumer.is_empty() {
            cause(last.action).to_owned()
        } else {
            format!("had a consumer that {}", cause(last.action))
        };
        let text = format!(
            "{what} {} ago, and has {} {} in the last day",
            uptime(age(last)),
            if last.discarded > 0 {
                "discarded"
            } else {
                "left"
            },
            some(lost, "unfinished message"),
        );
        let trouble = Trouble {
            lost: Some(lost),
            last_loss: format!("{}-{}", last.id, last.count),
            started_at: Some(Time(SystemTime::UNIX_EPOCH + duration(first))),
            ..Trouble::warning(kind(last)?, text)
        };
        Some(trouble.of(&last.account, &last.stream, consumer))
    });
    troubles.collect()
}

fn kind(event: &Event) -> Option<&'static str> {
    match event.action {
        _ if event.intended || event.lost_work() == 0 => None,
        Action::Discarded => None,
        // The ledger of an interest stream already reports the messages that were discarded with
        // the consumer.
        Action::ConsumerExpired if event.discarded > 0 => None,
        Action::ConsumerExpired if event.consumer.starts_with(PAGER_PREFIX) => None,
        Action::ConsumerExpired => Some("consumer_expired"),
        _ => Some("discarded"),
    }
}

fn cause(action: Action) -> &'static str {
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
