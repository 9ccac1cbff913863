//! The failures that the shards have recently counted, and the alerts raised for persistent ones.
//!
//! `alerts` classifies a failure by its outcome and count, so a new reason needs no new rule. Some
//! reasons are marked as *expected*, because they also occur in normal operation. They need
//! stronger evidence to raise an alert.

use super::history::RECENT_MINUTES;
use super::rules::{Level, Trouble};
use super::shares::{is_most, is_nearly_all};
use crate::context::MonitorContext;
use crate::go_json::{Time, uptime};
use crate::reply::Refusal;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::failures::{AffectedParty, Outcome, Reason, Recent, RowKey};
use trunkline_jetstream::failures::{attempt_of, is_about_existence, is_unavailability};
use trunkline_jetstream::ledger::Attempt;

/// A failure is persistent once it has occurred `PERSISTENT_COUNT_MIN` times, or in
/// `PERSISTENT_BUCKETS_MIN` different 30-second buckets. A single mistake on a command line,
/// including the client library's retries, stays below both.
const PERSISTENT_COUNT_MIN: u64 = 10;
const PERSISTENT_STEPS_MIN: usize = 3;
/// A rejection's alert clears after this long without another, because the client was informed.
/// Lost work (dropped or abandoned messages) remains an alert for `RECENT_MINUTES`, but is critical
/// only for this long.
const OVER_AFTER: Duration = Duration::from_secs(60);

/// A client whose pull is rejected sends the next one within this time.
const PULLS_WITHIN: Duration = Duration::from_secs(35);

/// This server's recent failures, with one row per reason and affected party.
pub async fn recent(context: &MonitorContext) -> Result<Vec<Recent>, Refusal> {
    let now = context.clock();
    let mut rows = context.surveyor.scan().await?.failures(now).await?;
    rows.extend(context.trends.history.borrow().recent_drops(now));
    let mut merged: BTreeMap<RowKey, Recent> = BTreeMap::new();
    for (key, row) in rows {
        match merged.get_mut(&key) {
            Some(sum) => add(sum, row),
            None => _ = merged.insert(key, row),
        }
    }
    Ok(merged.into_values().collect())
}

/// Merges `row` into `merged`, keeping the more recent example.
fn add(sum: &mut Recent, mut row: Recent) {
    if row.last_at > sum.last_at {
        std::mem::swap(sum, &mut row);
    }
    sum.failure.count += row.failure.count;
    sum.first_at = sum.first_at.min(row.first_at);
    sum.busy_steps = sum.busy_steps.max(row.busy_steps);
}

/// Whether a single failure has a lasting effect. A client subscribes only once, and most libraries
/// hide the rejection, so it goes on missing its messages.
fn is_lasting(outcome: Outcome) -> bool {
    outcome == Outcome::RefusedSubscription
}

fn is_persistent(row: &Recent) -> bool {
    is_lasting(row.failure.reason.outcome)
        || row.failure.count >= PERSISTENT_COUNT_MIN
        || row.busy_steps >= PERSISTENT_STEPS_MIN
}

/// Failures per second since the first one.
fn rate(row: &Recent, now: Now) -> f64 {
    let count = u32::try_from(row.failure.count).unwrap_or(u32::MAX);
    f64::from(count) / now.since(row.first_at).as_secs_f64().max(1.0)
}

/// Whether persistence is judged per client. In a large fleet every client loses its connection
/// occasionally, so only repeated losses by one client raise an alert. Other failures are summed
/// per stream, consumer or account.
fn is_judged_by_client(outcome: Outcome) -> bool {
    matches!(
        outcome,
        Outcome::RefusedConnection | Outcome::Disconnected | Outcome::Repeated
    )
}

/// The failure alerts of the server named `server_name`. They name no client or subject, because
/// they are visible without a login. `is_failing` reports whether nearly all attempts of a kind
/// fail in a stream.
pub(super) fn troubles(
    rows: &[Recent],
    is_failing: impl Fn(&AffectedParty, Attempt) -> bool,
    own: &str,
    now: Now,
) -> Vec<Trouble> {
    let mut groups: BTreeMap<(Reason, [&str; 3]), Recent> = BTreeMap::new();
    for row in rows {
        let reason = row.failure.reason;
        let whom = &row.failure.whom;
        if is_judged_by_client(reason.outcome) && !is_persistent(row) {
            continue;
        }
        groups
            .entry((reason, [&whom.account, &whom.stream, &whom.consumer]))
            .and_modify(|sum| add(sum, row.clone()))
            .or_insert_with(|| row.clone());
    }

    let lasting = groups.values().filter(|sum| {
        let failure = &sum.failure;
        match attempt_of(failure.reason) {
            _ if !failure.reason.is_expected => is_persistent(sum),
            Some(attempt) => is_persistent(sum) && is_failing(&failure.whom, attempt),
            None => is_repeatedly_not_found(sum),
        }
    });
    lasting.filter_map(|sum| trouble(sum, own, now)).collect()
}

/// Whether clients keep requesting a stream that is missing, or that differs from what they expect.
/// A fleet that is starting up does that too, but only briefly.
fn is_repeatedly_not_found(sum: &Recent) -> bool {
    let failure = &sum.failure;
    is_about_existence(failure.reason)
        && !failure.whom.stream.is_empty()
        && failure.count >= PERSISTENT_COUNT_MIN
        && sum.busy_steps >= PERSISTENT_STEPS_MIN
}

/// Alerts for when most new connections are rejected or go stale, even if each client has tried
/// only once. For an expected reason, nearly all connections must fail. `attempts_since` returns
/// the number of connections opened since a given time.
pub(super) fn of_logins(
    rows: &[Recent],
    attempts_since: impl Fn(Now) -> u64,
    own: &str,
    now: Now,
) -> Vec<Trouble> {
    let mut sums: BTreeMap<(Reason, &str), Recent> = BTreeMap::new();
    for row in rows {
        let reason = row.failure.reason;
        if reason.outcome == Outcome::RefusedConnection || reason.name == "stale_connection" {
            let account = &row.failure.whom.account;
            sums.entry((reason, account))
                .and_modify(|sum| add(sum, row.clone()))
                .or_insert_with(|| row.clone());
        }
    }

    let are_most = |sum: &&Recent| {
        if sum.failure.reason.is_expected {
            is_nearly_all(sum.failure.count, attempts_since(sum.first_at))
        } else {
            is_most(sum.failure.count, attempts_since(sum.first_at))
        }
    };
    let most = sums.values().filter(are_most);
    most.filter_map(|sum| trouble(sum, own, now)).collect()
}

fn trouble(sum: &Recent, own: &str, now: Now) -> Option<Trouble> {
    let failure = &sum.failure;
    let whom = &sum.failure.whom;
    let quiet_for = now.since(sum.last_at);
    let outcome = failure.reason.outcome;
    let is_over = quiet_for >= OVER_AFTER;
    let (verb, things) = match outcome {
        Outcome::RefusedPublish => ("rejected", "publishes"),
        Outcome::RefusedRequest => ("rejected", "requests"),
        Outcome::RefusedSubscription if failure.count == 1 => ("rejected", "subscription"),
        Outcome::RefusedSubscription => ("rejected", "subscriptions"),
        Outcome::RefusedConnection => ("rejected", "connections"),
        Outcome::Disconnected => ("closed", "connections"),
        Outcome::Dropped => ("dropped", "messages"),
        Outcome::GivenUp => ("given up on", "messages"),
        Outcome::Repeated => ("repeated", "messages"),
    };
    let pace = match rate(sum, now) {
        _ if is_over || is_lasting(outcome) => format!("the last {} ago", uptime(quiet_for)),
        rate @ 1.0.. => format!("{rate:.0} per second"),
        rate => format!("{:.0} per minute", (rate * 60.0).max(1.0)),
    };
    let count = failure.count;
    let why = &failure.text;
    let text =
        format!("has {verb} {count} {things} in the last {RECENT_MINUTES} minutes, {pace}: {why}");
    let trouble = match outcome {
        Outcome::Dropped if is_over => Trouble::warning("dropped", text),
        Outcome::Dropped => Trouble::critical("dropped", text),
        Outcome::GivenUp if is_over => Trouble::warning("given_up", text),
        Outcome::GivenUp => Trouble::critical("given_up", text),
        _ if is_over && !is_lasting(outcome) => return None,
        Outcome::Repeated => Trouble::warning("redelivering", text),
        Outcome::Disconnected => Trouble::warning("disconnected", text),
        Outcome::RefusedPublish if !whom.stream.is_empty() => Trouble::critical("refused", text),
        _ => Trouble::warning("refused", text),
    };
    let trouble = Trouble {
        level: if failure.reason.is_expected {
            Level::Warning
        } else {
            trouble.level
        },
        failure: name_of(failure.reason),
        wider_reason: failure.reason.wider,
        server: own.to_owned(),
        unavailable: is_unavailability(failure.reason).then_some([sum.first_at, sum.last_at]),
        sequence: failure.example.sequence,
        ..trouble.about(format!("Server {own}"))
    };
    Some(trouble.of(&whom.account, &whom.stream, &whom.consumer))
}

/// The reason why each consumer's pulls are currently rejected, keyed by `[consumer, stream,
/// account]`.
pub(super) fn refused_pulls(rows: &[Recent], now: Now) -> BTreeMap<[&str; 3], &str> {
    let of_pulls = rows.iter().filter(|row| {
        let failure = &row.failure;
        failure.reason.outcome == Outcome::RefusedRequest
            && !failure.whom.consumer.is_empty()
            && now.since(row.last_at) < PULLS_WITHIN
    });
    let named = of_pulls.map(|Recent { failure, .. }| {
        let whom = &failure.whom;
        (
            [&*whom.consumer, &whom.stream, &whom.account],
            &*failure.text,
        )
    });
    named.collect()
}

/// Joins the external names of a reason's outcome and of the reason itself, as in
/// `refused_publish.max_bytes`.
fn name_of(reason: Reason) -> String {
    format!("{}.{}", reason.outcome.name(), reason.name).to_ascii_lowercase()
}

/// A failure row as the console lists it after a login.
#[derive(Debug, Serialize)]
pub struct Listed<'a> {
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

impl<'a> Listed<'a> {
    pub fn new(context: &'a MonitorContext, row: &'a Recent) -> Listed<'a> {
        let failure = &row.failure;
        let whom = &row.failure.whom;
        let example = &row.failure.example;
        let name = name_of(failure.reason);
        let wider = failure.reason.wider.unwrap_or_default();
        Listed {
            key: format!(
                "{name} {wider} {} {} {}",
                whom.user,
                whom.client,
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
            account: &whom.account,
            stream: &whom.stream,
            consumer: &whom.consumer,
            user: &whom.user,
            client: &whom.client,
            subject: &example.subject,
            inbox: &example.inbox,
            detail: &example.detail,
            cid: example.connection.map(|number| number.0),
            sequence: example.sequence,
        }
    }

    /// The text that searches match against. It is unique across the cluster.
    pub fn words(&self) -> String {
        let Listed {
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

    fn at(seconds: u64) -> Now {
        Now::from_duration(Duration::from_secs(seconds))
    }

    /// The alerts at second `now`, after failures given as `(client, second, count)`.
    fn after(reason: Reason, cases: &[(&str, u64, u64)], now: u64) -> Vec<(Level, String)> {
        let mut table = FailureTable::default();
        for (client, second, count) in cases {
            let mut failure = Failure::new(reason, "why").of_stream("S", "").times(*count);
            failure.whom.client = (*client).to_owned();
            table.add(failure, at(*second));
        }
        let rows: Vec<Recent> = table.recent(None, at(now)).map(|(_, row)| row).collect();
        let found = troubles(&rows, |_, _| false, "n1", at(now)).into_iter();
        found.map(|one| (one.level, one.text)).collect()
    }

    #[test]
    fn a_refusal_is_a_trouble_while_it_goes_on() {
        let full = Reason::new(Outcome::RefusedPublish, "full");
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
    fn one_refused_subscription_is_a_trouble() {
        let denied = Reason::new(Outcome::RefusedSubscription, "permissions_violation");
        let text = "has rejected 1 subscription in the last 5 minutes, the last 2m0s ago: why";
        assert_eq!(
            after(denied, &[("a", 0, 1)], 120),
            [(Level::Warning, text.to_owned())]
        );
    }

    #[test]
    fn lost_work_stays_a_trouble_for_five_minutes() {
        let lost = Reason::new(Outcome::GivenUp, "max_deliver");
        let text = "has given up on 126 messages in the last 5 minutes, the last 2m0s ago: why";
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
