//! The alert type, and the rules for server-level alerts. The console, the `trunkline_trouble`
//! metric and `trunkline top` all use these rules. docs/reference/troubles.md lists them.

use super::archive_rules::of_archive;
use super::census::Census;
use super::disk_fault;
use super::history::RECENT_MINUTES;
use super::link_rules::of_links;
use super::restarts::RESTART;
use super::{account_limits, failures};
use crate::context::MonitorContext;
use crate::go_json::Time;
use crate::reply::Refusal;
use crate::slow_consumers::newest_slow_consumers;
use crate::surveyor::ShardCounts;
use crate::totals::Totals;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use trunkline_base::clock::Now;
use trunkline_base::cold::SortCold;
use trunkline_base::failures::AffectedParty;
use trunkline_configuration::config::Options;
use trunkline_configuration::model::ConnectionType;
use trunkline_jetstream::capacity::without_reserve;

/// The usage at which a limit counts as nearly reached.
pub(super) const NEAR_PERCENT: u64 = 90;
/// Days before a certificate or JWT expires at which a warning is raised. `EXPIRY_CRITICAL_DAYS` is
/// the threshold for a critical alert.
const EXPIRY_WARNING_DAYS: i64 = 30;
const EXPIRY_CRITICAL_DAYS: i64 = 7;
const DAY_SECONDS: i64 = 86_400;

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
pub struct Trouble {
    pub level: Level,
    pub kind: &'static str,
    /// What the alert is about, such as "Server n1", if that is not a stream or consumer.
    pub(crate) about: String,
    pub(crate) account: String,
    pub stream: String,
    pub(crate) consumer: String,
    /// The rest of the sentence that starts with `about`, or with the name of the stream or
    /// consumer.
    pub text: String,
    /// When the alert became active, as far as this server knows. Only [`find`] sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) started_at: Option<Time>,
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
    pub(super) unavailable: Option<[Now; 2]>,
}

impl Trouble {
    pub(super) fn warning(kind: &'static str, text: impl Into<String>) -> Trouble {
        let [about, account, stream, consumer] = Default::default();
        let [cause, server, reason, overtaken, failure] = Default::default();
        Trouble {
            level: Level::Warning,
            kind,
            about,
            account,
            stream,
            consumer,
            text: text.into(),
            cause,
            server,
            started_at: None,
            since: None,
            reason,
            cid: None,
            sequence: None,
            overtaken,
            failure,
            wider_reason: None,
            reached: None,
            lost: None,
            last_loss: String::new(),
            silenced_until: None,
            unavailable: None,
        }
    }

    pub(super) fn critical(kind: &'static str, text: impl Into<String>) -> Trouble {
        Trouble {
            level: Level::Critical,
            ..Trouble::warning(kind, text)
        }
    }

    pub(super) fn notice(kind: &'static str, text: impl Into<String>) -> Trouble {
        Trouble {
            level: Level::Notice,
            ..Trouble::warning(kind, text)
        }
    }

    pub(crate) fn of(self, account: &str, stream: &str, consumer: &str) -> Trouble {
        let [account, stream, consumer] = [account, stream, consumer].map(str::to_owned);
        Trouble {
            account,
            stream,
            consumer,
            ..self
        }
    }

    pub(super) fn about(self, about: impl Into<String>) -> Trouble {
        Trouble {
            about: about.into(),
            ..self
        }
    }

    /// The alert's identity, which is the same whichever server reports it.
    pub fn key(&self) -> String {
        key_of(
            &self.account,
            &self.stream,
            &self.consumer,
            &self.about,
            self.kind,
            &self.failure,
        )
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

pub(super) fn key_of(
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

/// Formats a count with its noun, pluralized as needed.
pub(super) fn some(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// The percentage of `limit` that is used. `None` without a limit.
pub(super) fn percent(used: u64, limit: impl TryInto<u64>) -> Option<u64> {
    used.saturating_mul(100).checked_div(limit.try_into().ok()?)
}

/// Evaluates all rules. Returns the alerts without duplicates, most severe first.
pub async fn find(context: &MonitorContext, census: &Census) -> Result<Vec<Trouble>, Refusal> {
    let shards = context.surveyor.counts().await?;
    let mut all = of_server(context, &shards).await?;
    all.extend(of_links(context).await?);
    all.extend(expiry_troubles(context));
    all.extend(of_archive(context));
    all.extend(account_limits::troubles(context, census));

    let failed = failures::recent(context).await?;
    let own = &context.server_state.info.server_name;
    let now = context.clock();
    let is_failing = |whom: &AffectedParty, attempt| census.is_failing(whom, attempt);
    let mut of_failures = failures::troubles(&failed, is_failing, own, now);
    let history = &context.trends.history;
    let attempts = Totals::of(&shards).connected;
    let attempts_since = |first| attempts.saturating_sub(history.borrow().connected_at(first));
    // The login alerts cover the rejections of all clients, and so replace the per-client alerts.
    of_failures.extend(failures::of_logins(&failed, attempts_since, own, now));
    all.extend(prefer_ledgers(census, of_failures));
    let of_streams = census
        .streams
        .iter()
        .filter_map(|row| row.shown.trouble.as_ref());
    let of_consumers = census
        .consumers
        .iter()
        .filter_map(|row| row.shown.trouble.as_ref());
    all.extend(
        of_streams
            .filter(|one| one.consumer.is_empty())
            .chain(of_consumers)
            // Skip cached failure alerts, which were just recomputed.
            .filter(|one| one.failure.is_empty())
            .cloned(),
    );
    suppress_restart_troubles(context, census, &mut all);
    context
        .trends
        .silences
        .borrow()
        .apply(&mut all, context.unix_seconds());
    keep_shown_causes(&mut all);

    all.sort_cold_by_key(|one| (one.level, one.key()));
    all.dedup_by_key(|one| one.key());
    set_start_times(context, &mut all);
    Ok(all)
}

/// Sets `started_at` on every alert. An alert without a start time of its own starts when it is
/// first seen.
fn set_start_times(context: &MonitorContext, all: &mut [Trouble]) {
    let mut first_seen = context.trends.first_seen.borrow_mut();
    let before = std::mem::take(&mut *first_seen);
    for trouble in all {
        let key = trouble.key();
        let at = before.get(&key).copied().unwrap_or_else(|| context.clock());
        first_seen.insert(key, at);
        let own = trouble.started_at.or(trouble.since);
        trouble.started_at = Some(own.unwrap_or_else(|| Time(context.time_of_day(at))));
    }
}

/// Clears each `cause` that has no visible alert to be grouped under. Critical alerts are not
/// grouped under a missing server whose alert is silenced.
fn keep_shown_causes(all: &mut [Trouble]) {
    let mut is_silenced: BTreeMap<String, bool> = all
        .iter()
        .filter(|one| one.kind == "server_missing" && one.cause.is_empty())
        .map(|one| (one.server.clone(), one.silenced_until.is_some()))
        .collect();
    is_silenced.insert(RESTART.to_owned(), false);
    for one in all {
        let cause = is_silenced.get(&one.cause);
        if cause.is_none_or(|is_silenced| *is_silenced && one.level == Level::Critical) {
            one.cause.clear();
        }
    }
}

fn suppress_restart_troubles(context: &MonitorContext, census: &Census, all: &mut Vec<Trouble>) {
    let state = &context.server_state;
    let now = context.clock();
    let mut restarts = context.trends.restarts.borrow_mut();
    restarts.record_departures(&state.mesh.departures);
    let is_joining = state.options.cluster.is_some() && state.mesh.departures.is_empty();
    let joining = is_joining.then_some(&*state.info.server_name);
    restarts.excuse(all, joining, census.at.unwrap_or(now), now);
}

/// Merges the snapshot's alerts with the failure alerts. If both report the same loss, the ledger's
/// alert is kept for its complete count, and takes the failure's example message.
fn prefer_ledgers(census: &Census, of_failures: Vec<Trouble>) -> Vec<Trouble> {
    let mut of_failures: BTreeMap<_, _> = of_failures
        .into_iter()
        .map(|one| (one.failure_key(), one))
        .collect();
    let mut all = census.troubles.clone();
    for one in all.iter_mut().filter(|one| one.lost.is_some()) {
        one.sequence = of_failures
            .remove(&one.failure_key())
            .and_then(|same| same.sequence);
    }
    all.extend(
        of_failures
            .into_values()
            .filter(|one| !census.is_judged_by_ledger(one)),
    );
    all
}

async fn of_server(
    context: &MonitorContext,
    shards: &[ShardCounts],
) -> Result<Vec<Trouble>, Refusal> {
    let state = &context.server_state;
    let mut all = Vec::new();
    let server = format!("Server {}", state.info.server_name);
    if let Some(options) = &state.options.jetstream {
        if options.has_empty_key && options.keys.key.is_none() {
            let text = "has an empty encryption key, so its store is not encrypted";
            all.push(Trouble::warning("not_encrypted", text).about(&server));
        }
        let totals = context.surveyor.scan().await?.stream_totals().await?;
        for (kind, used, limit) in [
            ("file", totals.storage, options.file_store()),
            ("memory", totals.memory, options.memory_store()),
        ] {
            all.extend(
                near("store_full", percent(used, limit)).map(|one| {
                    one.about(format!("The {kind} store of {}", state.info.server_name))
                }),
            );
        }
        for (key, used, limit) in [
            ("max_index", totals.index_bytes, options.index()),
            (
                "max_asset_memory",
                totals.asset_bytes,
                options.asset_memory(),
            ),
        ] {
            let trouble = near("budget_full", percent(used, without_reserve(limit)));
            all.extend(
                trouble.map(|one| one.about(format!("{key} of {}", state.info.server_name))),
            );
        }
    }
    if let Some(at) = state.reload_refused_at {
        let text = "rejected a reload, and is running with its previous configuration: \
                    see its log for the reason";
        all.push(Trouble {
            since: Some(Time(context.time_of_day(at))),
            ..Trouble::warning("reload_refused", text).about(&server)
        });
    }
    if let Some((directory, why)) = disk_fault(context) {
        all.push(
            Trouble::critical("disk", why)
                .of(&directory.account, &directory.stream, "")
                .about(&server),
        );
    }
    let stalls = context.trends.history.borrow().flushes.trouble();
    all.extend(stalls.map(|one| one.about(&server)));
    if shards.iter().any(|shard| shard.counts.in_lame_duck) {
        all.push(
            Trouble::notice(
                "lame_duck",
                "is in lame duck mode, and is disconnecting its clients",
            )
            .about(&server),
        );
    }
    let connections = shards
        .iter()
        .map(|shard| shard.counts.snapshot.connections as u64)
        .sum();
    let used = percent(connections, state.options.max_connections);
    all.extend(
        near("max_connections", used)
            .map(|one| one.about(format!("max_connections of {}", state.info.server_name))),
    );
    let [closed, dropped] = context.trends.history.borrow().recent_slow_counts(shards);
    let lately = format!("in the last {RECENT_MINUTES} minutes");
    let of_clients = |trouble: Trouble| Trouble {
        server: state.info.server_name.clone(),
        ..trouble.about(&server)
    };
    if closed > 0 {
        let text = format!("has closed {} {lately}", some(closed, "slow consumer"));
        let last = newest_slow_consumers(context, 1).await?;
        all.push(Trouble {
            cid: last.first().map(|slow| slow.number.0),
            ..of_clients(Trouble::warning("slow_consumers", text))
        });
    }
    if dropped > 0 {
        let text = format!(
            "has dropped {} for slow consumers {lately}",
            some(dropped, "message")
        );
        all.push(of_clients(Trouble::warning("slow_drops", text)));
    }
    Ok(all)
}

/// The alert for a limit that is nearly reached. `used` is a percentage.
pub(super) fn near(kind: &'static str, used: Option<u64>) -> Option<Trouble> {
    Some(match used.filter(|used| *used >= NEAR_PERCENT)? {
        used @ 99.. => Trouble::critical(kind, format!("is {} % used", used.min(100))),
        used => Trouble::warning(kind, format!("is {used} % used")),
    })
}

/// Names the certificate files of a listener, as the end of a sentence.
fn certificate_files(options: &Options, listener: &str) -> String {
    let tls = match listener {
        "clients" => options.tls_of(ConnectionType::Standard),
        "WebSocket" => options.tls_of(ConnectionType::Websocket),
        "the HTTP gateway" => options.tls_of(ConnectionType::Http),
        "the console" => options.tls_of(ConnectionType::Console),
        "leaf nodes" => options.tls_of(ConnectionType::Leafnode),
        "MQTT" => options.tls_of(ConnectionType::Mqtt),
        "routes" => options.cluster.as_ref().and_then(|it| it.tls.as_ref()),
        "gateways" => options.gateway.as_ref().and_then(|it| it.tls.as_ref()),
        _ => None,
    };
    let files = tls.iter().flat_map(|tls| &tls.certificates);
    let files: Vec<_> = files.map(|it| it.certificate.to_string_lossy()).collect();
    match files.len() {
        0 => String::new(),
        1 => format!(": its file is {}", files[0]),
        _ => format!(": its file is one of {}", files.join(", ")),
    }
}

/// Expiry alerts for listener certificates, and for the JWTs of operators and loaded accounts.
fn expiry_troubles(context: &MonitorContext) -> Vec<Trouble> {
    let state = &context.server_state;
    let now = i64::try_from(context.unix_seconds()).unwrap_or(i64::MAX);
    let ending = |kind, end: i64| {
        let days = end.saturating_sub(now).div_euclid(DAY_SECONDS);
        Some(match days {
            // 0 means that it never expires.
            _ if end == 0 => return None,
            ..0 => Trouble::critical(kind, "has expired"),
            0 => Trouble::critical(kind, "expires within a day"),
            1..EXPIRY_CRITICAL_DAYS => Trouble::critical(kind, format!("expires in {days} days")),
            EXPIRY_CRITICAL_DAYS..EXPIRY_WARNING_DAYS => {
                Trouble::warning(kind, format!("expires in {days} days"))
            }
            _ => return None,
        })
    };
    let mut all = Vec::new();
    for (listener, end) in &state.certificate_ends {
        let about = || {
            format!(
                "The certificate of {} for {listener}",
                state.info.server_name
            )
        };
        all.extend(ending("certificate", *end).map(|mut one| {
            one.text += &certificate_files(&state.options, listener);
            one.about(about())
        }));
    }
    for operator in state
        .options
        .trust()
        .iter()
        .flat_map(|trust| &trust.operators)
    {
        let about = || format!("The token of operator {}", operator.base.name);
        all.extend(ending("token", operator.base.expires).map(|one| one.about(about())));
    }
    for (_, account) in context.accounts() {
        let end = account
            .token
            .as_ref()
            .and_then(|token| ending("token", token.claims.base.expires));
        all.extend(end.map(|one| {
            one.about(format!("The token of account {}", account.tag()))
                .of(&account.name, "", "")
        }));
    }
    all
}
