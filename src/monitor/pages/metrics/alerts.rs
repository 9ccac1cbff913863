//! The metrics of alerts, failures, and the limits that throttle clients.

use super::family::{Families, Value};
use super::jetstream::{STREAMS_MAX, add_omitted};
use crate::alerts::account_limits;
use crate::alerts::rules::{self, Alert, Level};
use crate::alerts::snapshot::{self, Freshness};
use crate::context::MonitorContext;
use crate::reply::Rejection;
use crate::surveyor::ShardCounts;
use std::collections::BTreeMap;

pub(super) async fn add(
    families: &mut Families,
    context: &MonitorContext,
    shards: &[ShardCounts],
) -> Result<(), Rejection> {
    let snapshot = snapshot::get_or_refresh(context, Freshness::Normal).await?;
    add_alerts(
        families,
        context,
        rules::evaluate(context, &snapshot).await?,
    );
    add_failures(families, context, shards);

    if context.server_state.store.is_some() {
        let times = context.alert_state.history.borrow().write_latency.times();
        let longest = Value::Gauge(times.map_or(0.0, |times| times.longest_seconds));
        let name = "trunkline_store_longest_write_seconds";
        let help = "Longest write, including fsync, in the last five minutes";
        families.add(name, help, vec![server_label(context)], longest);
    }

    let usages = account_limits::usage_percents(context, &snapshot);
    for (account, limit, percent) in usages.into_iter().take(STREAMS_MAX) {
        let labels = vec![
            server_label(context),
            ("account", account.name.clone()),
            ("limit", limit.key().to_owned()),
        ];
        let ratio = Value::Gauge(f64::from(u32::try_from(percent).unwrap_or(u32::MAX)) / 100.0);
        let help = "Fraction of a limit that an account uses";
        families.add("trunkline_account_limit_used_ratio", help, labels, ratio);
    }

    // All shards share the limiters, so one shard's view suffices.
    if let Some(shard) = shards.first() {
        for (scope, name, limiter) in shard.counts.limiters.iter() {
            let labels = vec![
                server_label(context),
                ("scope", scope.to_owned()),
                ("name", name.to_owned()),
            ];
            let waits = Value::Count(limiter.waits());
            let help = "Messages delayed by a rate limit";
            families.add("trunkline_rate_limit_waits", help, labels, waits);
        }
    }
    Ok(())
}

fn server_label(context: &MonitorContext) -> (&'static str, String) {
    ("server_name", context.server_state.info.server_name.clone())
}

fn add_alerts(families: &mut Families, context: &MonitorContext, alerts: Vec<Alert>) {
    let omitted = alerts.len().saturating_sub(STREAMS_MAX);
    add_omitted(families, &context.server_state.info, "trouble", omitted);

    for alert in alerts.into_iter().take(STREAMS_MAX) {
        let level = match alert.level {
            Level::Critical => "critical",
            Level::Warning => "warning",
            Level::Notice if alert.silenced_until.is_some() => continue,
            Level::Notice => "notice",
        };
        let mut labels = vec![
            server_label(context),
            ("kind", alert.kind.to_owned()),
            ("level", level.to_owned()),
            ("about", alert.about),
            ("account", alert.account),
            ("stream_name", alert.stream),
            ("consumer_name", alert.consumer),
        ];

        // A failure that belongs to a wider category is labelled with that category, and its own
        // name becomes the `cause`.
        if let Some((outcome, name)) = alert.failure.split_once('.') {
            let reason = alert.wider_reason.unwrap_or(name);
            labels.push(("failure", format!("{outcome}.{reason}")));
            if reason != name {
                labels.push(("cause", name.to_owned()));
            }
        }

        let help = "1 for each alert that the console shows";
        families.add("trunkline_trouble", help, labels, Value::Gauge(1.0));
    }
}

fn add_failures(families: &mut Families, context: &MonitorContext, shards: &[ShardCounts]) {
    let history = context.alert_state.history.borrow();
    let mut totals: BTreeMap<_, u64> = history.drops.totals().clone();
    for (reason, count) in shards.iter().flat_map(|shard| &shard.counts.failures) {
        *totals.entry(*reason).or_default() += count;
    }

    // Merge by lowercase name. API errors have uppercase names, and a status reply may have the
    // same name in lowercase.
    let mut by_name: BTreeMap<_, u64> = BTreeMap::new();
    for (reason, count) in totals {
        let name = reason.name.to_ascii_lowercase();
        *by_name
            .entry((reason.outcome, name, reason.parent, reason.is_expected))
            .or_default() += count;
    }

    for ((outcome, name, category, is_expected), count) in by_name {
        let reason = category.unwrap_or(&name);
        let mut labels = vec![
            server_label(context),
            ("outcome", outcome.name().to_owned()),
            ("reason", reason.to_owned()),
            ("expected", is_expected.to_string()),
        ];
        if reason != name {
            labels.push(("cause", name.clone()));
        }
        let help = "Work rejected, dropped or abandoned";
        families.add("trunkline_failures", help, labels, Value::Count(count));
    }
}
