//! The failures that the shards have recently counted, and the alerts raised for persistent ones.
//!
//! `alerts` classifies a failure by its outcome and count, so a new reason needs no new rule. Some
//! reasons are marked as *expected*, because they also occur in normal operation. They need
//! stronger evidence to raise an alert.
//!
//! An expected failure raises a warning if it is persistent and makes up at least 95 % of:
//!
//! - a stream's publishes, for rejected publishes (see `ratios`);
//! - the info, create and update requests for a stream's consumers, for a consumer that is missing
//!   or already exists;
//! - the new connections since the first such failure, for rejected or stale connections.
//!
//! Requests for a stream that is missing, or has different settings, fail the same way every time.
//! Ten of them for one name, in three different 30-second buckets, also raise a warning.

use super::history::RECENT_MINUTES;
use super::ratios::{is_most, is_nearly_all};
use super::rules::{Alert, Level};
use crate::context::MonitorContext;
use crate::go_json::{Time, uptime};
use crate::reply::Rejection;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::failures::{FailureScope, Outcome, Reason, RecentFailure, RowKey};
use trunkline_jetstream::failures::{attempt_of, is_existence_error, is_unavailability};
use trunkline_jetstream::ledger::Attempt;

/// A failure is persistent once it has occurred `PERSISTENT_COUNT_MIN` times, or in
/// `PERSISTENT_BUCKETS_MIN` different 30-second buckets. A single mistake on a command line,
/// including the client library's retries, stays below both.
const PERSISTENT_COUNT_MIN: u64 = 10;
const PERSISTENT_BUCKETS_MIN: usize = 3;
/// A rejection's alert clears after this long without another, because the client was informed.
/// Lost work (dropped or abandoned messages) remains an alert for `RECENT_MINUTES`, but is critical
/// only for this long.
const CLEAR_AFTER: Duration = Duration::from_secs(60);

/// A client whose pull is rejected sends the next one within this time.
const PULL_RETRY_WINDOW: Duration = Duration::from_secs(35);

/// This server's recent failures, with one row per reason and affected party.
pub async fn recent(context: &MonitorContext) -> Result<Vec<RecentFailure>, Rejection> {
    let now = context.clock();
    let mut rows = context.collector.scan().await?.failures(now).await?;
    rows.extend(context.alert_state.history.borrow().recent_drops(now));
    let mut merged: BTreeMap<RowKey, RecentFailure> = BTreeMap::new();
    for (key, row) in rows {
        match merged.get_mut(&key) {
            Some(sum) => merge_row(sum, row),
            None => _ = merged.insert(key, row),
        }
    }
    Ok(merged.into_values().collect())
}

/// Merges `row` into `merged`, keeping the more recent example.
fn merge_row(merged: &mut RecentFailure, mut row: RecentFailure) {
    if row.last_at > merged.last_at {
        std::mem::swap(merged, &mut row);
    }
    merged.failure.count += row.failure.count;
    merged.first_at = merged.first_at.min(row.first_at);
    merged.active_buckets = merged.active_buckets.max(row.active_buckets);
}

/// Whether a single failure has a lasting effect. A client subscribes only once, and most libraries
/// hide the rejection, so it goes on missing its messages.
fn has_lasting_effect(outcome: Outcome) -> bool {
    outcome == Outcome::RejectedSubscription
}

/// Whether a failure drops an MQTT message whose publisher already has its acknowledgement.
fn drops_acknowledged_message(reason: Reason) -> bool {
    matches!(reason.name, "max_session_bytes" | "mqtt_member_left")
}

fn is_persistent(row: &RecentFailure) -> bool {
    has_lasting_effect(row.failure.reason.outcome)
        || drops_acknowledged_message(row.failure.reason)
        || row.failure.count >= PERSISTENT_COUNT_MIN
        || row.active_buckets >= PERSISTENT_BUCKETS_MIN
}

/// Failures per second since the first one.
fn rate(row: &RecentFailure, now: MonoTime) -> f64 {
    let count = u32::try_from(row.failure.count).unwrap_or(u32::MAX);
    f64::from(count) / now.since(row.first_at).as_secs_f64().max(1.0)
}

/// Whether persistence is judged per client. In a large fleet every client loses its connection
/// occasionally, so only repeated losses by one client raise an alert. Other failures are summed
/// per stream, consumer or account.
fn is_per_client(outcome: Outcome) -> bool {
    matches!(
        outcome,
        Outcome::RejectedConnection | Outcome::Disconnected | Outcome::Resent
    )
}

/// The failure alerts of the server named `server_name`. They name no client or subject, because
/// they also appear in metrics and logs. `is_failing` reports whether nearly all attempts of a kind
/// fail in a stream.
pub(super) fn alerts(
    rows: &[RecentFailure],
    is_failing: impl Fn(&FailureScope, Attempt) -> bool,
    server_name: &str,
    now: MonoTime,
) -> Vec<Alert> {
    let mut groups: BTreeMap<(Reason, [&str; 3]), RecentFailure> = BTreeMap::new();
    for row in rows {
        let reason = row.failure.reason;
        let scope = &row.failure.scope;
        if is_per_client(reason.outcome) && !is_persistent(row) {
            continue;
        }
        groups
            .entry((reason, [&scope.account, &scope.stream, &scope.consumer]))
            .and_modify(|merged| merge_row(merged, row.clone()))
            .or_insert_with(|| row.clone());
    }

    let persistent = groups.values().filter(|merged| {
        let failure = &merged.failure;
        if !failure.reason.is_expected {
            return is_persistent(merged);
        }
        match attempt_of(failure.reason) {
            Some(attempt) => is_persistent(merged) && is_failing(&failure.scope, attempt),
            None => is_repeatedly_not_found(merged),
        }
    });
    persistent
        .filter_map(|merged| alert(merged, server_name, now))
        .collect()
}

/// Whether clients keep requesting a stream that is missing, or that differs from what they expect.
/// A fleet that is starting up does that too, but only briefly.
fn is_repeatedly_not_found(merged: &RecentFailure) -> bool {
    let failure = &merged.failure;
    is_existence_error(failure.reason)
        && !failure.scope.stream.is_empty()
        && failure.count >= PERSISTENT_COUNT_MIN
        && merged.active_buckets >= PERSISTENT_BUCKETS_MIN
}

/// Alerts for when most new connections are rejected or go stale, even if each client has tried
/// only once. For an expected reason, nearly all connections must fail. `attempts_since` returns
/// the number of connections opened since a given time.
pub(super) fn login_alerts(
    rows: &[RecentFailure],
    attempts_since: impl Fn(MonoTime) -> u64,
    server_name: &str,
    now: MonoTime,
) -> Vec<Alert> {
    let mut groups: BTreeMap<(Reason, &str), RecentFailure> = BTreeMap::new();
    for row in rows {
        let reason = row.failure.reason;
        if reason.outcome == Outcome::RejectedConnection || reason.name == "stale_connection" {
            let account = &row.failure.scope.account;
            groups
                .entry((reason, account))
                .and_modify(|merged| merge_row(merged, row.clone()))
                .or_insert_with(|| row.clone());
        }
    }

    let widespread = groups.values().filter(|merged| {
        let attempts = attempts_since(merged.first_at);
        if merged.failure.reason.is_expected {
            is_nearly_all(merged.failure.count, attempts)
        } else {
            is_most(merged.failure.count, attempts)
        }
    });
    widespread
        .filter_map(|merged| alert(merged, server_name, now))
        .collect()
}

fn alert(merged: &RecentFailure, server_name: &str, now: MonoTime) -> Option<Alert> {
    let failure = &merged.failure;
    let scope = &merged.failure.scope;
    let quiet_for = now.since(merged.last_at);
    let outcome = failure.reason.outcome;
    let is_lost_work = matches!(outcome, Outcome::Dropped | Outcome::Abandoned);
    let has_cleared = quiet_for >= CLEAR_AFTER;
    if has_cleared && !is_lost_work && !has_lasting_effect(outcome) {
        return None;
    }

    let (verb, noun) = match outcome {
        Outcome::RejectedPublish => ("rejected", "publishes"),
        Outcome::RejectedRequest => ("rejected", "requests"),
        Outcome::RejectedSubscription if failure.count == 1 => ("rejected", "subscription"),
        Outcome::RejectedSubscription => ("rejected", "subscriptions"),
        Outcome::RejectedConnection => ("rejected", "connections"),
        Outcome::Disconnected => ("closed", "connections"),
        Outcome::Dropped => ("dropped", "messages"),
        Outcome::Abandoned => ("given up on", "messages"),
        Outcome::Resent => ("repeated", "messages"),
    };
    let rate = rate(merged, now);
    let frequency = if has_cleared || has_lasting_effect(outcome) {
        format!("most recently {} ago", uptime(quiet_for))
    } else if rate >= 1.0 {
        format!("{rate:.0} per second")
    } else {
        format!("{:.0} per minute", (rate * 60.0).max(1.0))
    };
    let count = failure.count;
    let reason_text = &failure.text;
    let text = format!(
        "has {verb} {count} {noun} in the last {RECENT_MINUTES} minutes, {frequency}: {reason_text}"
    );

    let alert = match outcome {
        Outcome::Dropped if has_cleared => Alert::warning("dropped", text),
        Outcome::Dropped => Alert::critical("dropped", text),
        Outcome::Abandoned if has_cleared => Alert::warning("given_up", text),
        Outcome::Abandoned => Alert::critical("given_up", text),
        Outcome::Resent => Alert::warning("redelivering", text),
        Outcome::Disconnected => Alert::warning("disconnected", text),
        Outcome::RejectedPublish if !scope.stream.is_empty() => Alert::critical("refused", text),
        _ => Alert::warning("refused", text),
    };

    let alert = Alert {
        level: if failure.reason.is_expected {
            Level::Warning
        } else {
            alert.level
        },
        failure: full_reason_name(failure.reason),
        wider_reason: failure.reason.parent,
        server: server_name.to_owned(),
        unavailable: is_unavailability(failure.reason).then_some([merged.first_at, merged.last_at]),
        sequence: failure.example.sequence,
        ..alert.about(format!("Server {server_name}"))
    };
    Some(alert.for_stream(&scope.account, &scope.stream, &scope.consumer))
}

/// The reason why each consumer's pulls are currently rejected, keyed by `[consumer, stream,
/// account]`.
pub(super) fn rejected_pulls(rows: &[RecentFailure], now: MonoTime) -> BTreeMap<[&str; 3], &str> {
    let pull_rejections = rows.iter().filter(|row| {
        let failure = &row.failure;
        failure.reason.outcome == Outcome::RejectedRequest
            && !failure.scope.consumer.is_empty()
            && now.since(row.last_at) < PULL_RETRY_WINDOW
    });
    let mut by_consumer = BTreeMap::new();
    for RecentFailure { failure, .. } in pull_rejections {
        let scope = &failure.scope;
        let key = [&*scope.consumer, &scope.stream, &scope.account];
        by_consumer.insert(key, &*failure.text);
    }
    by_consumer
}

/// Joins the external names of a reason's outcome and of the reason itself, as in
/// `refused_publish.max_bytes`.
fn full_reason_name(reason: Reason) -> String {
    format!("{}.{}", reason.outcome.name(), reason.name).to_ascii_lowercase()
}

/// A failure row as the console lists it after a login.
#[derive(Debug, Serialize)]
pub struct FailureRow<'a> {
    /// A stable identity for the row, which does not change with its example.
    key: String,
    /// The same name as in the corresponding alert.
    pub failure: String,
    outcome: &'static str,
    pub expected: bool,
    text: &'a str,
    pub count: u64,
    rate: f64,
    last: Time,
    #[serde(skip)]
    pub quiet_millis: u64,
    server: &'a str,
    pub account: &'a str,
    pub stream: &'a str,
    pub consumer: &'a str,
    user: &'a str,
    client: &'a str,
    subject: &'a str,
    inbox: &'a str,
    detail: &'a str,
    cid: Option<u64>,
    sequence: Option<u64>,
}

impl<'a> FailureRow<'a> {
    pub fn new(context: &'a MonitorContext, row: &'a RecentFailure) -> FailureRow<'a> {
        let failure = &row.failure;
        let scope = &row.failure.scope;
        let example = &row.failure.example;
        let name = full_reason_name(failure.reason);
        let parent_reason = failure.reason.parent.unwrap_or_default();
        FailureRow {
            key: format!(
                "{name} {parent_reason} {} {} {}",
                scope.user,
                scope.client,
                example.topic()
            ),
            failure: name,
            outcome: failure.reason.outcome.name(),
            expected: failure.reason.is_expected,
            text: &failure.text,
            count: failure.count,
            rate: rate(row, context.clock()),
            last: Time(context.time_of_day(row.last_at)),
            quiet_millis: u64::try_from(context.clock().since(row.last_at).as_millis())
                .unwrap_or(u64::MAX),
            server: &context.server_state.info.server_name,
            account: &scope.account,
            stream: &scope.stream,
            consumer: &scope.consumer,
            user: &scope.user,
            client: &scope.client,
            subject: &example.subject,
            inbox: &example.inbox,
            detail: &example.detail,
            cid: example.connection.map(|number| number.0),
            sequence: example.sequence,
        }
    }

    /// The text that searches match against. It is unique across the cluster.
    pub fn search_text(&self) -> String {
        let FailureRow {
            failure,
            account,
            stream,
            consumer,
            user,
            client,
            subject,
            server,
            text,
            ..
        } = self;
        format!("{failure} {account} {stream} {consumer} {user} {client} {subject} {server} {text}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_base::failures::{Failure, FailureTable};

    fn at(seconds: u64) -> MonoTime {
        MonoTime::from_duration(Duration::from_secs(seconds))
    }

    /// The alerts at second `now`, after failures given as `(client, second, count)`.
    fn after(reason: Reason, cases: &[(&str, u64, u64)], now: u64) -> Vec<(Level, String)> {
        let mut table = FailureTable::default();
        for (client, second, count) in cases {
            let mut failure = Failure::new(reason, "why")
                .with_stream("S", "")
                .with_count(*count);
            failure.scope.client = (*client).to_owned();
            table.add(failure, at(*second));
        }
        let rows: Vec<RecentFailure> = table.recent(None, at(now)).map(|(_, row)| row).collect();
        let found = alerts(&rows, |_, _| false, "n1", at(now)).into_iter();
        found.map(|one| (one.level, one.text)).collect()
    }

    #[test]
    fn a_rejection_raises_an_alert_while_it_goes_on() {
        let full = Reason::new(Outcome::RejectedPublish, "full");
        assert_eq!(after(full, &[("a", 0, 3), ("a", 40, 3)], 41), []);
        let text = "has rejected 80 publishes in the last 5 minutes, 7 per second: why";
        let burst = [("a", 0, 40), ("b", 10, 40)];
        assert_eq!(
            after(full, &burst, 11),
            [(Level::Critical, text.to_owned())]
        );
        assert_eq!(after(full, &burst, 70), []);
        assert_eq!(after(full.expected_if(true), &burst, 11), []);
        let trickle = after(full, &[("a", 0, 1), ("a", 45, 1), ("a", 90, 1)], 91);
        assert!(trickle[0].1.contains("2 per minute"), "{trickle:?}");
    }

    #[test]
    fn one_rejected_subscription_raises_an_alert() {
        let denied = Reason::new(Outcome::RejectedSubscription, "permissions_violation");
        let text = "has rejected 1 subscription in the last 5 minutes, most recently 2m0s ago: why";
        assert_eq!(
            after(denied, &[("a", 0, 1)], 120),
            [(Level::Warning, text.to_owned())]
        );
    }

    #[test]
    fn lost_work_stays_an_alert_for_five_minutes() {
        let lost = Reason::new(Outcome::Abandoned, "max_deliver");
        let text =
            "has given up on 126 messages in the last 5 minutes, most recently 2m0s ago: why";
        assert_eq!(
            after(lost, &[("", 0, 126)], 120),
            [(Level::Warning, text.to_owned())]
        );
        assert_eq!(after(lost, &[("", 0, 126)], 300), []);
    }

    #[test]
    fn a_fleet_may_lose_connections_but_one_client_may_not_again_and_again() {
        let closed = Reason::new(Outcome::Disconnected, "duplicate_client_id");
        let names: Vec<String> = (0..100).map(|number| number.to_string()).collect();
        let fleet: Vec<_> = names.iter().map(|name| (&**name, 0, 1)).collect();
        assert_eq!(after(closed, &fleet, 1), []);
        assert_eq!(after(closed, &[("a", 0, 10)], 1).len(), 1);
    }
}
