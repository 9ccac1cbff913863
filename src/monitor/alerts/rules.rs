//! The alert type, and the rules for server-level alerts. The console, the `trunkline_trouble`
//! metric and `trunkline top` all use these rules. docs/reference/troubles.md lists them.

use super::archive_rules::archive_alerts;
use super::disk_error;
use super::history::RECENT_MINUTES;
use super::link_rules::link_alerts;
use super::restarts::RESTART;
use super::snapshot::Snapshot;
use super::{account_limits, failures};
use crate::context::MonitorContext;
use crate::events::pluralize;
use crate::go_json::Time;
use crate::reply::Rejection;
use crate::slow_consumers::newest_slow_consumers;
use crate::surveyor::ShardCounts;
use crate::totals::Totals;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::SystemTime;
use trunkline_base::clock::MonoTime;
use trunkline_base::cold::SortCold;
use trunkline_base::failures::FailureScope;
use trunkline_jetstream::capacity::without_reserve;

/// The usage at which a limit counts as nearly reached.
pub(super) const NEAR_PERCENT: u64 = 90;

/// The severity of an alert. More severe levels sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Critical,
    Warning,
    /// An alert that is planned, or that a user has silenced.
    Notice,
}

#[derive(Clone, Debug, Serialize)]
pub struct Alert {
    pub level: Level,
    pub kind: &'static str,
    /// The alert's subject, such as "Server n1", if that is not a stream or consumer.
    pub(crate) about: String,
    pub account: String,
    pub stream: String,
    pub consumer: String,
    /// The rest of the sentence that starts with `about`, or with the name of the stream or
    /// consumer.
    pub text: String,
    /// When the alert became active, as far as this server knows. Only [`evaluate`] sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) started_at: Option<Time>,
    /// Whether the alert may be much older than `started_at`, because of a restart or an election.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) started_before: bool,
    /// A time at which the alert was already active, according to stored data.
    #[serde(skip)]
    pub(super) active_at: Option<SystemTime>,
    /// The name of the missing server that caused this alert, or `restart`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cause: String,
    /// The name of the server that is missing, has a duplicate name, or has slow clients.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) server: String,
    /// Since when that server has been missing. `reason` says why.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) since: Option<Time>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) reason: String,
    /// The most recent slow client that was closed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cid: Option<u64>,
    /// The message that is holding back a consumer's ack floor.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) sequence: Option<u64>,
    /// The consumer that is losing messages to a stream limit.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) overtaken: String,
    /// The outcome and reason of the failures that this alert summarizes.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) failure: String,
    /// The broader reason under which the metrics count those failures, if it differs.
    #[serde(skip)]
    pub(crate) wider_reason: Option<&'static str>,
    /// The last sequence of a lagging replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reached: Option<u64>,
    /// The number of messages that a ledger (a stream's or consumer's record of lost work) has
    /// counted as lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) lost: Option<u64>,
    /// A marker that changes with each further loss. Only an alert that has one can be dismissed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) last_loss: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) silenced_until: Option<Time>,
    /// The times of the first and last rejection, if a restart could have caused them.
    #[serde(skip)]
    pub(super) unavailable: Option<[MonoTime; 2]>,
}

impl Alert {
    pub(super) fn warning(kind: &'static str, text: impl Into<String>) -> Alert {
        Alert {
            level: Level::Warning,
            kind,
            about: String::new(),
            account: String::new(),
            stream: String::new(),
            consumer: String::new(),
            text: text.into(),
            cause: String::new(),
            server: String::new(),
            started_at: None,
            started_before: false,
            active_at: None,
            since: None,
            reason: String::new(),
            cid: None,
            sequence: None,
            overtaken: String::new(),
            failure: String::new(),
            wider_reason: None,
            reached: None,
            lost: None,
            last_loss: String::new(),
            silenced_until: None,
            unavailable: None,
        }
    }

    pub(super) fn critical(kind: &'static str, text: impl Into<String>) -> Alert {
        Alert {
            level: Level::Critical,
            ..Alert::warning(kind, text)
        }
    }

    pub(super) fn notice(kind: &'static str, text: impl Into<String>) -> Alert {
        Alert {
            level: Level::Notice,
            ..Alert::warning(kind, text)
        }
    }

    pub(crate) fn for_stream(self, account: &str, stream: &str, consumer: &str) -> Alert {
        Alert {
            account: account.to_owned(),
            stream: stream.to_owned(),
            consumer: consumer.to_owned(),
            ..self
        }
    }

    pub(super) fn about(self, about: impl Into<String>) -> Alert {
        Alert {
            about: about.into(),
            ..self
        }
    }

    /// The alert's identity, which is the same whichever server reports it.
    pub fn key(&self) -> String {
        make_key(
            &self.account,
            &self.stream,
            &self.consumer,
            &self.about,
            self.kind,
            &self.failure,
        )
    }

    pub fn is_silenced(&self) -> bool {
        self.silenced_until.is_some()
    }

    /// A key shared by a ledger's alert and the failure alert for the same loss.
    fn failure_key(&self) -> [String; 4] {
        [&self.failure, &self.account, &self.stream, &self.consumer].map(String::clone)
    }

    /// A key shared by the alerts that the console groups into one row.
    pub fn group(&self) -> (Level, &str, &str) {
        (self.level, self.kind, &self.failure)
    }
}

pub(super) fn make_key(
    account: &str,
    stream: &str,
    consumer: &str,
    about: &str,
    kind: &str,
    failure: &str,
) -> String {
    let key = format!("{account} {stream} {consumer} {about} {kind} {failure}");
    key.trim_end().to_owned()
}

/// The percentage of `limit` that is used. `None` without a limit.
pub(super) fn percent(used: u64, limit: impl TryInto<u64>) -> Option<u64> {
    used.saturating_mul(100).checked_div(limit.try_into().ok()?)
}

/// Evaluates all rules. Returns the alerts without duplicates, most severe first.
pub async fn evaluate(
    context: &MonitorContext,
    snapshot: &Snapshot,
) -> Result<Vec<Alert>, Rejection> {
    let shards = context.collector.counts().await?;
    let mut alerts = server_alerts(context, &shards).await?;
    alerts.extend(link_alerts(context).await?);
    alerts.extend(super::expiry_rules::alerts(context));
    alerts.extend(archive_alerts(context));
    alerts.extend(account_limits::alerts(context, snapshot));

    let recent_failures = failures::recent(context).await?;
    let server_name = &context.server_state.info.server_name;
    let now = context.clock();
    let is_failing = |scope: &FailureScope, attempt| snapshot.is_failing(scope, attempt);
    let mut failure_alerts = failures::alerts(&recent_failures, is_failing, server_name, now);
    let history = &context.alert_state.history;
    let attempts = Totals::from_shards(&shards).total_connections;
    let attempts_since =
        |first| attempts.saturating_sub(history.borrow().connection_total_at(first));
    // The login alerts cover the rejections of all clients, and so replace the per-client alerts.
    let login_alerts = failures::login_alerts(&recent_failures, attempts_since, server_name, now);
    failure_alerts.extend(login_alerts);
    alerts.extend(prefer_ledgers(snapshot, failure_alerts));

    // Skip the rows' cached failure alerts, which were just recomputed, and the alerts that streams
    // only show for their consumers.
    let stream_alerts = snapshot.streams.iter().flat_map(|row| &row.data.trouble);
    let consumer_alerts = snapshot.consumers.iter().flat_map(|row| &row.data.trouble);
    let row_alerts = stream_alerts
        .filter(|alert| alert.consumer.is_empty())
        .chain(consumer_alerts)
        .filter(|alert| alert.failure.is_empty());
    alerts.extend(row_alerts.cloned());

    suppress_restart_alerts(context, snapshot, &mut alerts);
    let silences = context.alert_state.silences.borrow();
    silences.apply(&mut alerts, context.unix_seconds());
    drop(silences);
    clear_hidden_causes(&mut alerts);

    alerts.sort_cold_by_key(|alert| (alert.level, alert.key()));
    alerts.dedup_by_key(|alert| alert.key());
    let mut start_times = context.alert_state.start_times.borrow_mut();
    start_times.apply(&mut alerts, context, snapshot);
    Ok(alerts)
}

/// Clears each `cause` that has no visible alert to be grouped under. Critical alerts are not
/// grouped under a missing server whose alert is silenced.
fn clear_hidden_causes(alerts: &mut [Alert]) {
    let mut is_silenced: BTreeMap<String, bool> = alerts
        .iter()
        .filter(|alert| alert.kind == "server_missing" && alert.cause.is_empty())
        .map(|alert| (alert.server.clone(), alert.silenced_until.is_some()))
        .collect();
    is_silenced.insert(RESTART.to_owned(), false);

    for alert in alerts {
        let cause_is_silenced = is_silenced.get(&alert.cause);
        if cause_is_silenced
            .is_none_or(|is_silenced| *is_silenced && alert.level == Level::Critical)
        {
            alert.cause.clear();
        }
    }
}

fn suppress_restart_alerts(context: &MonitorContext, snapshot: &Snapshot, alerts: &mut Vec<Alert>) {
    let state = &context.server_state;
    let now = context.clock();
    let mut restarts = context.alert_state.restarts.borrow_mut();
    restarts.record_departures(&state.mesh.departures);
    let is_joining = state.options.cluster.is_some() && state.mesh.departures.is_empty();
    let joining = is_joining.then_some(&*state.info.server_name);
    restarts.suppress(alerts, joining, snapshot.taken_at.unwrap_or(now), now);
}

/// Merges the snapshot's alerts with the failure alerts. If both report the same loss, the ledger's
/// alert is kept for its complete count, and takes the failure's example message.
fn prefer_ledgers(snapshot: &Snapshot, failure_alerts: Vec<Alert>) -> Vec<Alert> {
    let mut failure_alerts: BTreeMap<_, _> = failure_alerts
        .into_iter()
        .map(|alert| (alert.failure_key(), alert))
        .collect();

    let mut alerts = snapshot.alerts.clone();
    for alert in alerts.iter_mut().filter(|alert| alert.lost.is_some()) {
        alert.sequence = failure_alerts
            .remove(&alert.failure_key())
            .and_then(|duplicate| duplicate.sequence);
    }

    let others = failure_alerts.into_values();
    alerts.extend(others.filter(|alert| !snapshot.is_covered_by_ledger(alert)));
    alerts
}

async fn server_alerts(
    context: &MonitorContext,
    shards: &[ShardCounts],
) -> Result<Vec<Alert>, Rejection> {
    let state = &context.server_state;
    let server_name = &state.info.server_name;
    let server = format!("Server {server_name}");
    let mut alerts = store_alerts(context).await?;

    if let Some(at) = state.reload_rejected_at {
        let text = "rejected a reload, and is running with its previous configuration: \
                    see its log for the reason";
        alerts.push(Alert {
            since: Some(Time(context.time_of_day(at))),
            ..Alert::warning("reload_refused", text).about(&server)
        });
    }
    if let Some((directory, reason)) = disk_error(context) {
        let alert = Alert::critical("disk", reason).about(&server);
        alerts.push(alert.for_stream(&directory.account, &directory.stream, ""));
    }
    let stall_alert = context.alert_state.history.borrow().write_latency.alert();
    alerts.extend(stall_alert.map(|alert| alert.about(&server)));
    if shards.iter().any(|shard| shard.counts.in_lame_duck) {
        let text = "is in lame duck mode, and is disconnecting its clients";
        alerts.push(Alert::notice("lame_duck", text).about(&server));
    }

    let connections = shards
        .iter()
        .map(|shard| shard.counts.snapshot.connections as u64)
        .sum();
    let used = percent(connections, state.options.max_connections);
    if let Some(alert) = near_limit_alert("max_connections", used) {
        alerts.push(alert.about(format!("max_connections of {server_name}")));
    }

    let history = &context.alert_state.history;
    let [closed, dropped] = history.borrow().recent_slow_counts(shards);
    let window_text = format!("in the last {RECENT_MINUTES} minutes");
    let for_server = |alert: Alert| Alert {
        server: server_name.clone(),
        ..alert.about(&server)
    };
    if closed > 0 {
        let text = format!(
            "has closed {} {window_text}",
            pluralize(closed, "slow consumer")
        );
        let last = newest_slow_consumers(context, 1).await?;
        alerts.push(Alert {
            cid: last.first().map(|slow| slow.number.0),
            ..for_server(Alert::warning("slow_consumers", text))
        });
    }
    if dropped > 0 {
        let text = format!(
            "has dropped {} for slow consumers {window_text}",
            pluralize(dropped, "message")
        );
        alerts.push(for_server(Alert::warning("slow_drops", text)));
    }
    Ok(alerts)
}

/// The alerts for the store's encryption, and for its limits and memory budgets.
async fn store_alerts(context: &MonitorContext) -> Result<Vec<Alert>, Rejection> {
    let server_name = &context.server_state.info.server_name;
    let mut alerts = Vec::new();
    let Some(options) = &context.server_state.options.jetstream else {
        return Ok(alerts);
    };

    if options.has_empty_key && options.keys.key.is_none() {
        let text = "has an empty encryption key, so its store is not encrypted";
        alerts.push(Alert::warning("not_encrypted", text).about(format!("Server {server_name}")));
    }

    let totals = context.collector.scan().await?.stream_totals().await?;
    for (kind, used, limit) in [
        ("file", totals.storage, options.file_store_limit()),
        ("memory", totals.memory, options.memory_store_limit()),
    ] {
        if let Some(alert) = near_limit_alert("store_full", percent(used, limit)) {
            alerts.push(alert.about(format!("The {kind} store of {server_name}")));
        }
    }

    let asset_limit = options.asset_memory_limit();
    for (key, used, limit) in [
        ("max_index", totals.index_bytes, options.index_limit()),
        ("max_asset_memory", totals.asset_bytes, asset_limit),
    ] {
        let used = percent(used, without_reserve(limit));
        if let Some(alert) = near_limit_alert("budget_full", used) {
            alerts.push(alert.about(format!("{key} of {server_name}")));
        }
    }
    Ok(alerts)
}

/// The alert for a limit that is nearly reached. `used` is a percentage.
pub(super) fn near_limit_alert(kind: &'static str, used: Option<u64>) -> Option<Alert> {
    Some(match used.filter(|used| *used >= NEAR_PERCENT)? {
        used @ 99.. => Alert::critical(kind, format!("is {} % used", used.min(100))),
        used => Alert::warning(kind, format!("is {used} % used")),
    })
}
