//! What is wrong with this server. The console, the metric `trunkline_trouble` and `trunkline top`
//! all use these rules. docs/operating/console.md lists them.

use super::census::{self, Census, Urgency};
use super::disk_fault;
use super::history::RECENT_MINUTES;
use crate::monitor::context::MonitorContext;
use crate::monitor::dials;
use crate::monitor::reply::Refusal;
use serde::Serialize;
use std::collections::BTreeMap;
use trunkline_jetstream::cluster::report::CatalogReport;

/// A limit is near from here on.
pub(super) const NEAR_PERCENT: u64 = 90;
/// Days before the end of a certificate or a token: a warning, and then a critical trouble.
const END_NEAR_DAYS: i64 = 30;
const END_CLOSE_DAYS: i64 = 7;
const DAY_SECONDS: i64 = 86_400;

/// The worse one comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Level {
    Critical,
    Warning,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Trouble {
    pub(crate) level: Level,
    pub(crate) kind: &'static str,
    /// What it is about, if that is no stream or consumer.
    pub(crate) about: String,
    pub(crate) account: String,
    pub(crate) stream: String,
    pub(crate) consumer: String,
    /// The rest of a sentence about that.
    pub(crate) text: String,
}

impl Trouble {
    pub(super) fn warning(kind: &'static str, text: impl Into<String>) -> Trouble {
        let [about, account, stream, consumer] = Default::default();
        Trouble {
            level: Level::Warning,
            kind,
            about,
            account,
            stream,
            consumer,
            text: text.into(),
        }
    }

    pub(super) fn critical(kind: &'static str, text: impl Into<String>) -> Trouble {
        Trouble {
            level: Level::Critical,
            ..Trouble::warning(kind, text)
        }
    }

    pub(super) fn of(self, account: &str, stream: &str, consumer: &str) -> Trouble {
        let [account, stream, consumer] = [account, stream, consumer].map(str::to_owned);
        Trouble {
            account,
            stream,
            consumer,
            ..self
        }
    }

    fn about(self, about: impl Into<String>) -> Trouble {
        Trouble {
            about: about.into(),
            ..self
        }
    }

    /// Equal for one trouble, whichever server tells of it.
    pub(crate) fn key(&self) -> String {
        let Trouble {
            about,
            account,
            stream,
            consumer,
            kind,
            ..
        } = self;
        format!("{account} {stream} {consumer} {about} {kind}")
    }
}

/// The part of a limit that is used. `None` without a limit.
pub(super) fn percent(used: u64, limit: impl TryInto<u64>) -> Option<u64> {
    used.saturating_mul(100).checked_div(limit.try_into().ok()?)
}

/// All troubles, the worst first, and each once.
pub(crate) async fn all(context: &MonitorContext) -> Result<Vec<Trouble>, Refusal> {
    find(context, &*census::take(context, Urgency::Usual).await?).await
}

pub(crate) async fn find(
    context: &MonitorContext,
    census: &Census,
) -> Result<Vec<Trouble>, Refusal> {
    let mut all = of_server(context).await?;
    all.extend(of_links(context).await?);
    all.extend(of_ends(context));
    all.extend(of_accounts(context, census));
    all.extend(census.troubles.iter().cloned());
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
            .cloned(),
    );
    all.sort_by_cached_key(|one| (one.level, one.key()));
    all.dedup_by_key(|one| one.key());
    Ok(all)
}

async fn of_server(context: &MonitorContext) -> Result<Vec<Trouble>, Refusal> {
    let (state, mut all) = (&context.server_state, Vec::new());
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
    }
    if let Some((directory, why)) = disk_fault(context) {
        all.push(
            Trouble::critical("disk", why)
                .of(&directory.account, &directory.stream, "")
                .about(&server),
        );
    }
    let shards = context.surveyor.counts().await?;
    if shards.iter().any(|shard| shard.counts.in_lame_duck) {
        all.push(
            Trouble::warning(
                "lame_duck",
                "is in lame duck mode, and sends its clients away",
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
    let [closed, dropped] = context.trends.history.borrow().slow_lately(&shards);
    for (kind, count, what) in [
        ("slow_consumers", closed, "has closed {} slow consumers"),
        (
            "slow_drops",
            dropped,
            "has dropped {} messages for slow consumers",
        ),
    ] {
        let text = format!(
            "{} in the last {RECENT_MINUTES} minutes",
            what.replace("{}", &count.to_string())
        );
        all.extend((count > 0).then(|| Trouble::warning(kind, text).about(&server)));
    }
    Ok(all)
}

fn near(kind: &'static str, used: Option<u64>) -> Option<Trouble> {
    Some(match used.filter(|used| *used >= NEAR_PERCENT)? {
        used @ 99.. => Trouble::critical(kind, format!("is {} % used", used.min(100))),
        used => Trouble::warning(kind, format!("is {used} % used")),
    })
}

async fn of_links(context: &MonitorContext) -> Result<Vec<Trouble>, Refusal> {
    let (mesh, mut all) = (&context.server_state.mesh, Vec::new());
    let own = &context.server_state.info.server_name;
    super::history::note_servers(context).await?;
    let mut missing = context.trends.history.borrow().departed(context.clock());
    if let Some(catalog) = context.catalog().await? {
        let down = catalog.servers.iter().filter(|server| !server.is_up);
        missing = down.map(|server| server.name.clone()).collect();
        all.extend(of_catalog(&catalog, own));
    }
    for name in missing {
        all.push(Trouble::critical("server_missing", "is missing").about(format!("Server {name}")));
    }
    for address in &mesh.unreachable {
        all.push(
            Trouble::warning("route_down", "reaches no server")
                .about(format!("The route to {address}")),
        );
    }
    if mesh.links_missing > 0 {
        let text = format!("lacks {} links to other servers", mesh.links_missing);
        all.push(Trouble::warning("route_down", text).about(format!("Server {own}")));
    }
    for (kind, what, dials) in [
        ("leaf_down", "leaf", dials::remotes(context)),
        ("gateway_down", "gateway", dials::gateways(context)),
    ] {
        for dial in dials.iter().filter(|dial| !dial.is_up) {
            let text = ["is down", dial.error].join(": ");
            let to = if dial.name.is_empty() {
                &dial.urls.join(", ")
            } else {
                dial.name
            };
            all.push(
                Trouble::critical(kind, text.trim_end_matches(": "))
                    .about(format!("The {what} link from {own} to {to}")),
            );
        }
    }
    Ok(all)
}

/// `own` is the name of this server.
fn of_catalog(catalog: &CatalogReport, own: &str) -> Vec<Trouble> {
    let mut all = Vec::new();
    for (account, stream) in &catalog.stranded {
        all.push(
            Trouble::critical("stream_offline", "is offline: its servers are down")
                .of(account, stream, ""),
        );
    }
    for left in &catalog.left_out {
        let text = format!("is left out on server {own}: {}", left.why);
        let trouble = match left.is_superseded {
            true => Trouble::warning("stream_left_out", text),
            false => Trouble::critical("stream_left_out", text),
        };
        all.push(trouble.of(&left.account, &left.stream, ""));
    }
    if let Some(time) = catalog.disk_stuck_for {
        let text = format!(
            "stores nothing: its disk has finished no write for {}s",
            time.as_secs()
        );
        all.push(Trouble::critical("disk", text).about(format!("Server {own}")));
    }
    if let Some(why) = &catalog.trouble {
        let text = format!("has a problem with its JetStream cluster. {why}");
        all.push(Trouble::critical("catalog", text).about(format!("Server {own}")));
    }
    if catalog.cluster.leader.is_empty() {
        let text = match &catalog.awaited {
            Some(absent) => format!("is not founded yet: it waits for {absent}"),
            None => "has no leader: streams and consumers cannot be created or changed".to_owned(),
        };
        all.push(Trouble::critical("no_leader", text).about("The cluster"));
    }
    all
}

/// Certificates of listeners, and the tokens of operators and of loaded accounts.
fn of_ends(context: &MonitorContext) -> Vec<Trouble> {
    let state = &context.server_state;
    let now = i64::try_from(context.unix_seconds()).unwrap_or(i64::MAX);
    let ending = |kind, end: i64| {
        let days = end.saturating_sub(now).div_euclid(DAY_SECONDS);
        Some(match days {
            _ if end == 0 => return None,
            ..0 => Trouble::critical(kind, "has expired"),
            0 => Trouble::critical(kind, "expires within a day"),
            1..END_CLOSE_DAYS => Trouble::critical(kind, format!("expires in {days} days")),
            END_CLOSE_DAYS..END_NEAR_DAYS => {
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
        all.extend(ending("certificate", *end).map(|one| one.about(about())));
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

/// In a cluster, a server sees only the streams that it counts.
fn of_accounts(context: &MonitorContext, census: &Census) -> Vec<Trouble> {
    let mut used: BTreeMap<&str, [u64; 2]> = BTreeMap::new();
    for stream in census.streams.iter().map(|row| &row.shown) {
        let bytes = stream.bytes.saturating_mul(stream.replicas.unsigned_abs());
        used.entry(&stream.account).or_default()[usize::from(stream.is_in_memory())] += bytes;
    }
    let mut all = Vec::new();
    for (_, account) in context.accounts() {
        let (Some(limits), Some([file, memory])) = (&account.jetstream, used.get(&*account.name))
        else {
            continue;
        };
        for (kind, used) in [
            ("file", percent(*file, limits.max_storage)),
            ("memory", percent(*memory, limits.max_memory)),
        ] {
            let about = || format!("The {kind} storage of account {}", account.tag());
            all.extend(
                near("account_full", used).map(|one| one.about(about()).of(&account.name, "", "")),
            );
        }
    }
    all
}
