//! Reload comparisons for options that need more than an "old and new value" message.
//!
//! *Control path.* No I/O. Each function is the [`Compare`](super::row::Compare) of a row.
//!
//! - Messages match nats-server's.
//! - No message contains a secret.

use super::Options;
use super::row::not_supported;
use super::value::Shown;
use crate::claims::{Operator, Signed};
use crate::config::cluster::Cluster;
use crate::config::duration::GoDuration;
use crate::config::jetstream::{Jetstream, SyncInterval, friendly_bytes};
use crate::config::mqtt::Mqtt;
use crate::config::streaming::Streaming;
use crate::config::tls::{HandshakeFirst, Tls};
use crate::model::{Auth, Credentials, Secret, User, is_default_user};
use std::fmt::Display;
use std::time::Duration;
use trunkline_base::cold::SortCold;
use trunkline_base::go_text::go_quote;
use trunkline_base::ids::AccountId;

/// The log lines for a change, or the error that rejects the reload.
type ReloadLines = Result<Vec<String>, String>;

/// A line for the log, if a value has changed.
fn line_if_changed<T: PartialEq>(old: &T, new: &T, text: impl FnOnce() -> String) -> ReloadLines {
    let line = (old != new).then(text);
    Ok(line.into_iter().collect())
}

pub(super) fn client_advertise(old: &Options, new: &Options) -> ReloadLines {
    let old = &old.client_advertise;
    let new = &new.client_advertise;
    // "Reload" instead of "Reloaded" matches nats-server's message.
    line_if_changed(old, new, || {
        format!("Reload: client_advertise = {}", new.shown())
    })
}

/// As in nats-server, the old file is left in place, and nothing is logged if the option was
/// removed.
pub(super) fn pid_file(old: &Options, new: &Options) -> ReloadLines {
    let old = &old.pid_file;
    let new = &new.pid_file;
    match new {
        Some(path) => line_if_changed(old, new, || {
            format!("Reloaded: pid_file = {}", path.display())
        }),
        None => Ok(Vec::new()),
    }
}

pub(super) fn tags(old: &Options, new: &Options) -> ReloadLines {
    let tags = || "Reloaded: tags".to_owned();
    line_if_changed(&old.labels.tags(), &new.labels.tags(), tags)
}

pub(super) fn metadata(old: &Options, new: &Options) -> ReloadLines {
    let metadata = || "Reloaded: metadata".to_owned();
    line_if_changed(&old.labels.metadata, &new.labels.metadata, metadata)
}

pub(super) fn oidc(old: &Options, new: &Options) -> ReloadLines {
    line_if_changed(&old.oidc, &new.oidc, || "Reloaded: oidc".to_owned())
}

pub(super) fn rate_limits(old: &Options, new: &Options) -> ReloadLines {
    let text = || "Reloaded: rate_limits".to_owned();
    line_if_changed(&old.rate_limits, &new.rate_limits, text)
}

pub(super) fn slow_consumers(old: &Options, new: &Options) -> ReloadLines {
    let text = || "Reloaded: slow_consumers".to_owned();
    line_if_changed(&old.slow_consumers, &new.slow_consumers, text)
}

pub(super) fn fast_producer_stall(old: &Options, new: &Options) -> ReloadLines {
    let old = old.no_fast_producer_stall;
    let new = new.no_fast_producer_stall;
    let negation = if new { "not " } else { "" };
    line_if_changed(&old, &new, || {
        format!("Reloaded: fast producers will {negation}be stalled")
    })
}

pub(super) fn jetstream(old: &Options, new: &Options) -> ReloadLines {
    let has_hint = |options: &Options| {
        options
            .jetstream
            .as_ref()
            .map(|jetstream| jetstream.will_extend)
    };
    let hints = has_hint(old).zip(has_hint(new));
    if old.asks_hub != new.asks_hub || hints.is_some_and(|(old, new)| old != new) {
        return Err("config reload not supported for JetStreamExtHint".to_owned());
    }

    let (old, new) = match (&old.jetstream, &new.jetstream) {
        (Some(old), Some(new)) => (old, new),
        (None, None) => return Ok(Vec::new()),
        _ => return Ok(vec!["Reloaded: JetStream".to_owned()]),
    };

    let reject = |field, old: &dyn Display, new: &dyn Display| {
        Err(not_supported(field, &old.to_string(), &new.to_string()))
    };
    if old.archive != new.archive {
        return Err("config reload not supported for the archive of jetstream".to_owned());
    }
    if old.strict != new.strict {
        return reject("NoJetStreamStrict", &!old.strict, &!new.strict);
    }

    let mut lines = Vec::new();
    for (name, old, new) in [
        ("max_mem_store", old.max_memory_store, new.max_memory_store),
        ("max_file_store", old.max_file_store, new.max_file_store),
    ] {
        let detail = match (old, new) {
            (old, new) if old == new => continue,
            (Some(old), Some(new)) if new > old => {
                let size = friendly_bytes(new);
                lines.push(format!("Reloaded: JetStream {name} = {size}"));
                continue;
            }
            (Some(_), Some(_)) => "decreasing jetstream max memory and store",
            (Some(_), None) => "jetstream max memory and max store",
            (None, _) => "jetstream dynamic max memory and store",
        };
        return Err(format!("config reload not supported for {detail}"));
    }

    for (name, has_changed, size) in [
        (
            "max_cache",
            old.max_cache != new.max_cache,
            new.cache_limit(),
        ),
        (
            "max_index",
            old.max_index != new.max_index,
            new.index_limit(),
        ),
        (
            "max_asset_memory",
            old.max_asset_memory != new.max_asset_memory,
            new.asset_memory_limit(),
        ),
    ] {
        if has_changed {
            let size = friendly_bytes(size);
            lines.push(format!("Reloaded: JetStream {name} = {size}"));
        }
    }

    if old.rebalances != new.rebalances {
        lines.push(format!(
            "Reloaded: JetStream rebalance = {}",
            new.rebalances
        ));
    }
    if old.rebalance_rate != new.rebalance_rate {
        let rate = friendly_bytes(new.rebalance_rate);
        lines.push(format!("Reloaded: JetStream rebalance_rate = {rate}"));
    }
    if old.continues_without_majority != new.continues_without_majority {
        let policy = if new.continues_without_majority {
            "continue"
        } else {
            "wait"
        };
        lines.push(format!("Reloaded: JetStream on_lost_majority = {policy}"));
    }
    for (name, old, new) in [
        ("peer_timeout", old.peer_timeout, new.peer_timeout),
        (
            "unreachable_timeout",
            old.unreachable_timeout,
            new.unreachable_timeout,
        ),
    ] {
        if old != new {
            lines.push(format!("Reloaded: JetStream {name} = {}", GoDuration(new)));
        }
    }
    if old.durability != new.durability {
        let name = new.durability.unwrap_or_default().name();
        lines.push(format!("Reloaded: JetStream durability = {name}"));
    }
    if old.consistent_reads != new.consistent_reads {
        let is_enabled = new.consistent_reads;
        lines.push(format!(
            "Reloaded: JetStream consistent_reads = {is_enabled}"
        ));
    }

    if old.keys.key != new.keys.key || old.keys.cipher != new.keys.cipher {
        return Err("config reload not supported for JetStreamKey and JetStreamCipher".to_owned());
    }
    if old.domain != new.domain {
        return reject("JetStreamDomain", &old.domain, &new.domain);
    }
    if old.unique_tag != new.unique_tag {
        return reject("JetStreamUniqueTag", &old.unique_tag, &new.unique_tag);
    }

    let limits = |settings: &Jetstream| {
        let consumer_limits = (settings.max_ack_pending, settings.max_request_batch);
        (
            consumer_limits,
            settings.duplicate_window,
            settings.default_max_consumers,
            settings.max_ha_assets,
            settings.batch,
        )
    };
    if limits(old) != limits(new) {
        lines.push("Reloaded: JetStream limits".to_owned());
    }

    match (old.sync_interval, new.sync_interval) {
        (old, new) if old == new => Ok(lines),
        (SyncInterval::Every(old), SyncInterval::Every(new)) => {
            reject("SyncInterval", &GoDuration(old), &GoDuration(new))
        }
        (old, new) => {
            let is_always = |interval| interval == SyncInterval::Always;
            reject("SyncAlways", &is_always(old), &is_always(new))
        }
    }
}

/// Only the certificates can change. Their files are reread, as for [`tls`].
pub(super) fn websocket(old: &Options, new: &Options) -> ReloadLines {
    let without_tls = |options: &Options| {
        let mut websocket = options.websocket.clone();
        if let Some(websocket) = &mut websocket {
            websocket.tls = websocket.tls.take().map(|_| Tls::default());
        }
        websocket
    };
    if without_tls(old) == without_tls(new) {
        return Ok(Vec::new());
    }
    Err("config reload not supported for Websocket".to_owned())
}

/// Session settings can change, and apply to new connections.
pub(super) fn mqtt(old: &Options, new: &Options) -> ReloadLines {
    let immutable = |options: &Options| {
        let mqtt = options.mqtt.clone()?;
        let logins = (
            mqtt.auth,
            mqtt.auth_timeout,
            mqtt.no_auth_user,
            mqtt.tls.map(|tls| tls.map),
        );
        Some((mqtt.host, mqtt.port, mqtt.js_domain, logins))
    };
    if immutable(old) != immutable(new) {
        return Err("config reload not supported for MQTT".to_owned());
    }
    let without_tls =
        |options: &Options| options.mqtt.clone().map(|mqtt| Mqtt { tls: None, ..mqtt });
    line_if_changed(&without_tls(old), &without_tls(new), || {
        "Reloaded: MQTT".to_owned()
    })
}

/// Limits, heartbeats and `replace_durable` can change.
pub(super) fn streaming(old: &Options, new: &Options) -> ReloadLines {
    let (old, new) = match (&old.streaming, &new.streaming) {
        (Some(old), Some(new)) => (old, new),
        (None, None) => return Ok(Vec::new()),
        (old, new) => {
            let old = old.is_some().shown();
            let new = new.is_some().shown();
            return Err(not_supported("Streaming", &old, &new));
        }
    };

    let immutable = |settings: &Streaming| {
        let store = if settings.is_in_memory {
            "memory"
        } else {
            "file"
        };
        [
            ("cluster_id", settings.cluster_id.clone()),
            ("discover_prefix", settings.discover_prefix.clone()),
            ("subject_prefix", settings.subject_prefix.clone()),
            ("account", settings.account.clone()),
            ("store", store.to_owned()),
            ("replicas", settings.replicas.shown()),
        ]
    };

    let mut pairs = immutable(old).into_iter().zip(immutable(new));
    match pairs.find(|(old, new)| old != new) {
        Some(((key, old), (_, new))) => Err(not_supported(&format!("Streaming {key}"), &old, &new)),
        None => line_if_changed(old, new, || "Reloaded: streaming".to_owned()),
    }
}

pub(super) fn accounts(old: &Options, new: &Options) -> ReloadLines {
    let accounts = || "Reloaded: accounts".to_owned();
    line_if_changed(&old.accounts, &new.accounts, accounts)
}

/// The user of [`Auth::UserPassword`], and the password.
fn single_user(options: &Options) -> (&str, Secret) {
    match &options.auth {
        Auth::UserPassword { user, password } => (user, password.clone()),
        _ => ("", Secret::default()),
    }
}

pub(super) fn user(old: &Options, new: &Options) -> ReloadLines {
    let user = || "Reloaded: authorization username".to_owned();
    line_if_changed(&single_user(old).0, &single_user(new).0, user)
}

pub(super) fn password(old: &Options, new: &Options) -> ReloadLines {
    let password = || "Reloaded: authorization password".to_owned();
    line_if_changed(&single_user(old).1, &single_user(new).1, password)
}

pub(super) fn token(old: &Options, new: &Options) -> ReloadLines {
    let token = |options: &Options| match &options.auth {
        Auth::Token(token) => token.expose().to_owned(),
        _ => String::new(),
    };
    line_if_changed(&token(old), &token(new), || {
        "Reloaded: authorization token".to_owned()
    })
}

pub(super) fn auth_timeout(old: &Options, new: &Options) -> ReloadLines {
    let old = old.auth_timeout;
    let new = new.auth_timeout;
    line_if_changed(&old, &new, || {
        format!("Reloaded: authorization timeout = {}", new.as_secs_f64())
    })
}

pub(super) fn users(old: &Options, new: &Options) -> ReloadLines {
    let users_of_kind = |options: &Options, with_nkey: bool| -> Vec<User> {
        let Auth::Users(users) = &options.auth else {
            return Vec::new();
        };
        let has_nkey = |user: &&User| matches!(user.credentials, Credentials::Nkey(_));
        let users = users.iter().filter(|user| has_nkey(user) == with_nkey);
        let mut users: Vec<User> = users.cloned().collect();
        // Their order in the file does not matter.
        users.sort_cold_by(|a, b| a.name().cmp(b.name()));
        users
    };
    let lines = [(true, "nkey users"), (false, "users")]
        .into_iter()
        .filter(|(with_nkey, _)| users_of_kind(old, *with_nkey) != users_of_kind(new, *with_nkey))
        .map(|(_, detail)| format!("Reloaded: authorization {detail}"));
    Ok(lines.collect())
}

/// The option cannot change, except to be removed together with its user. The implicit user added
/// by the server is ignored.
pub(super) fn no_auth_user(old: &Options, new: &Options) -> ReloadLines {
    let configured = |options: &Options| {
        let name = options.no_auth_user.clone();
        let name = name.filter(|name| !is_default_user(name));
        name.unwrap_or_default()
    };
    let old_user = configured(old);
    let new_user = configured(new);
    let is_user = |name: &str| match &new.auth {
        Auth::Users(users) => users.iter().any(|user| user.has_name(name)),
        _ => false,
    };
    if old_user == new_user || new_user.is_empty() && !is_user(&old_user) {
        return Ok(Vec::new());
    }
    Err(not_supported("NoAuthUser", &old_user, &new_user))
}

/// The name of the system account. As in nats-server, it is empty for the built-in one.
pub(super) fn system_account(options: &Options) -> String {
    let id = options.system_account;
    match options.accounts.get(id.index()) {
        Some(account) if id != AccountId::SYSTEM => account.name.clone(),
        _ => String::new(),
    }
}

/// Like [`websocket`], allows only the certificates to change.
pub(super) fn http_gateway(old: &Options, new: &Options) -> ReloadLines {
    let without_tls = |options: &Options| {
        let mut gateway = options.http_gateway.clone()?;
        Some((gateway.tls.take().map(|tls| tls.map), gateway))
    };
    if without_tls(old) == without_tls(new) {
        Ok(Vec::new())
    } else {
        Err("config reload not supported for HttpGateway".to_owned())
    }
}

/// The certificates and the origins can change.
pub(super) fn console(old: &Options, new: &Options) -> ReloadLines {
    let immutable = |options: &Options| {
        let console = options.console.as_ref()?;
        let maps_certificates = console.tls.as_ref().map(|tls| tls.map);
        Some((console.host.clone(), console.port, maps_certificates))
    };
    if immutable(old) != immutable(new) {
        return Err("config reload not supported for Console".to_owned());
    }
    let origins = |options: &Options| Some(options.console.as_ref()?.allowed_origins.clone());
    line_if_changed(&origins(old), &origins(new), || {
        "Reloaded: console allowed_origins".to_owned()
    })
}

pub(super) fn monitor_origins(old: &Options, new: &Options) -> ReloadLines {
    if old.monitor_origins == new.monitor_origins {
        Ok(Vec::new())
    } else {
        Err("config reload not supported for HTTPAllowedOrigins".to_owned())
    }
}

pub(super) fn auth_callout(old: &Options, new: &Options) -> ReloadLines {
    if old.auth_callout == new.auth_callout {
        Ok(Vec::new())
    } else {
        Err("config reload not supported for AuthCallout".to_owned())
    }
}

/// Rejects any change to a list, formatting the list as Go does.
fn reject_if_changed(field: &str, old: &[String], new: &[String]) -> ReloadLines {
    let format_list = |list: &[String]| format!("[{}]", list.join(" "));
    if old == new {
        Ok(Vec::new())
    } else {
        Err(not_supported(field, &format_list(old), &format_list(new)))
    }
}

/// Operators cannot change. The error lists their public nkeys.
pub(super) fn operators(old: &Options, new: &Options) -> ReloadLines {
    let operators_of = |options| -> Vec<Signed<Operator>> {
        Options::trust(options).map_or_else(Vec::new, |trust| trust.operators.clone())
    };
    let old = operators_of(old);
    let new = operators_of(new);
    let keys = |operators: &[Signed<Operator>]| -> Vec<String> {
        let keys = operators.iter().map(|operator| &operator.base.subject);
        keys.cloned().collect()
    };
    reject_if_changed("TrustedOperators", &keys(&old), &keys(&new))?;
    if old == new {
        Ok(Vec::new())
    } else {
        let reason = "config reload not supported for TrustedOperators: a token has changed";
        Err(reason.to_owned())
    }
}

pub(super) fn resolver(old: &Options, new: &Options) -> ReloadLines {
    let resolver = |options| Options::trust(options).map(|trust| &trust.resolver);
    if resolver(old) == resolver(new) {
        Ok(Vec::new())
    } else {
        Err("config reload not supported for AccountResolver".to_owned())
    }
}

pub(super) fn trusted_keys(old: &Options, new: &Options) -> ReloadLines {
    let keys = |options| -> Vec<String> {
        Options::trust(options).map_or_else(Vec::new, |trust| trust.trusted_keys.clone())
    };
    reject_if_changed("TrustedKeys", &keys(old), &keys(new))
}

pub(super) fn proxies(old: &Options, new: &Options) -> ReloadLines {
    let missing = |baseline: &[String], candidates: &[String]| -> Vec<String> {
        let candidates = candidates.iter().filter(|key| !baseline.contains(key));
        candidates.map(|key| go_quote(key)).collect()
    };
    let old = &old.trusted_proxies;
    let new = &new.trusted_proxies;
    let lines = [(missing(new, old), "removed"), (missing(old, new), "added")]
        .into_iter()
        .filter(|(keys, _)| !keys.is_empty())
        .map(|(keys, detail)| {
            let keys = keys.join(" ");
            format!("Reloaded: proxies trusted keys [{keys}] were {detail}")
        });
    Ok(lines.collect())
}

/// Certificates may have changed even if their paths have not, so every reload rereads the files
/// and logs that.
pub(super) fn tls(old: &Options, new: &Options) -> ReloadLines {
    let is_enabled = new.tls.is_some();
    if old.tls.is_none() && !is_enabled {
        return Ok(Vec::new());
    }

    let state = if is_enabled { "enabled" } else { "disabled" };
    // Without TLS, the other values are the defaults.
    let [old, new] = [old, new].map(|options| options.tls.clone().unwrap_or_default());
    let rate = |tls: &Tls| tls.connection_rate_limit.unwrap_or_default().to_string();
    for (field, old, new) in [
        ("TLSMap", old.map.to_string(), new.map.to_string()),
        ("TLSRateLimit", rate(&old), rate(&new)),
    ] {
        if old != new {
            return Err(not_supported(field, &old, &new));
        }
    }

    let is_first = |tls: &Tls| tls.handshake_first != HandshakeFirst::No;
    let fallback = |tls: &Tls| match tls.handshake_first {
        HandshakeFirst::Within(delay) => delay,
        HandshakeFirst::No | HandshakeFirst::Always => Duration::ZERO,
    };
    let pinned = new.pinned_certs.as_ref().map_or(0, |pins| pins.len());

    let lines = [
        line_if_changed(&old.timeout, &new.timeout, || {
            format!("Reloaded: tls timeout = {}", new.timeout.as_secs_f64())
        })?,
        vec![format!("Reloaded: tls = {state}")],
        line_if_changed(&old.pinned_certs, &new.pinned_certs, || {
            format!("Reloaded: {pinned} pinned_certs")
        })?,
        line_if_changed(&is_first(&old), &is_first(&new), || {
            let first = is_first(&new);
            format!("Reloaded: Client TLS handshake first: {first}")
        })?,
        line_if_changed(&fallback(&old), &fallback(&new), || {
            let wait = GoDuration(fallback(&new));
            format!("Reloaded: Client TLS handshake first fallback delay: {wait}")
        })?,
    ];
    Ok(lines.concat())
}

/// The cluster's name, address and use of TLS cannot change, because other servers know them.
/// Everything else can.
pub(super) fn cluster(old: &Options, new: &Options) -> ReloadLines {
    let reject = |detail: &str| Err(format!("config reload not supported for Cluster{detail}"));
    let keeps_name = old.cluster_name_without_port == new.cluster_name_without_port;
    let (old, new) = match (&old.cluster, &new.cluster) {
        (None, None) if !keeps_name => return reject(" name"),
        (None, None) => return Ok(Vec::new()),
        (Some(old), Some(new)) => (old, new),
        _ => return reject(": it cannot be turned on or off"),
    };
    let immutable = [
        (" name", old.name != new.name),
        (" host", old.host != new.host),
        (" port", old.port != new.port),
        (" tls", old.tls.is_some() != new.tls.is_some()),
    ];
    if let Some((detail, _)) = immutable.iter().find(|(_, has_changed)| *has_changed) {
        return reject(detail);
    }
    let with_old_routes = Cluster {
        routes: old.routes.clone(),
        ..new.clone()
    };
    let lines = [
        (with_old_routes != *old).then_some("Reloaded: cluster"),
        (old.routes != new.routes).then_some("Reloaded: cluster routes"),
    ];
    Ok(lines.into_iter().flatten().map(str::to_owned).collect())
}

/// The gateway's name, address and use of TLS cannot change, because other clusters know them.
pub(super) fn gateway(old: &Options, new: &Options) -> ReloadLines {
    let immutable = |options: &Options| {
        let gateway = options.gateway.as_ref()?;
        Some((
            gateway.name.clone(),
            gateway.host.clone(),
            gateway.port,
            gateway.tls.is_some(),
        ))
    };
    if immutable(old) != immutable(new) {
        let reason = "its name, its address, and whether it has TLS cannot be changed";
        return Err(format!("config reload not supported for Gateway: {reason}"));
    }
    line_if_changed(&old.gateway, &new.gateway, || {
        "Reloaded: gateway".to_owned()
    })
}

/// A clustered server cannot gain leaf nodes by a reload: with leaf nodes, all routes live on one
/// shard, and a reload does not move them.
pub(super) fn leafnodes(old: &Options, new: &Options) -> ReloadLines {
    let listener_settings = |options: &Options| {
        let leafnodes = options.leafnodes.as_ref()?;
        Some((
            leafnodes.host.clone(),
            leafnodes.port?,
            leafnodes.tls.is_some(),
            leafnodes.account,
        ))
    };
    let reason = if listener_settings(old) != listener_settings(new) {
        "its address, its `account`, and whether it has TLS cannot be changed"
    } else if old.leafnodes.is_some() && new.leafnodes.is_none() {
        "it cannot be turned off"
    } else if !old.has_leafs_or_gateways() && new.has_leafs_or_gateways() && new.cluster.is_some() {
        "a server in a cluster must start with a list of remotes, which may be empty"
    } else {
        let text = || "Reloaded: leafnodes".to_owned();
        return line_if_changed(&old.leafnodes, &new.leafnodes, text);
    };
    Err(format!(
        "config reload not supported for LeafNode: {reason}"
    ))
}

pub(super) fn feature_flags(old: &Options, new: &Options) -> ReloadLines {
    if old.writes_v2_acks == new.writes_v2_acks {
        Ok(Vec::new())
    } else {
        Err("config reload not supported for FeatureFlags".to_owned())
    }
}

pub(super) fn default_js_domains(old: &Options, new: &Options) -> ReloadLines {
    if old.default_js_domains == new.default_js_domains {
        Ok(Vec::new())
    } else {
        Err("config reload not supported for JsAccDefaultDomain".to_owned())
    }
}
