//! `/healthz`: checks that clients can connect.
//!
//! On request, it also checks that the cluster's mesh is complete, and that a given stream or
//! consumer exists. With JetStream, it checks that streams are online and writable. In a cluster,
//! it also checks that the disk is making progress, and that the meta group and the replicas are
//! current.

use crate::context::MonitorContext;
use crate::health::{AccountHealth, Failure, HealthError, Scope, check_meta_group, check_streams};
use crate::query::Query;
use crate::reply::{JSON, Rejection, Reply};
use crate::troubles::disk_error;
use hyper::StatusCode;
use serde::Serialize;
use std::ops::ControlFlow;
use trunkline_base::go_text::go_quote;
use trunkline_base::log::{Level, Record};
use trunkline_os::logger::Logger;

pub(super) async fn page(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
    run_checks(context, query).await.map(reply)
}

/// The response before the shards are running. As in nats-server, every valid check fails until
/// clients can connect, even one that excludes the streams.
pub(crate) fn startup_page(logger: &Logger, query: &Query) -> Result<Reply, Rejection> {
    let check = CheckOptions::parse(query)?;
    let failure = check_required_names(query).unwrap_or_else(|| not_ready("server"));
    Ok(reply(log_and_build_health(
        logger,
        Some(failure),
        check.with_details,
    )))
}

fn reply(outcome: (StatusCode, Health)) -> Reply {
    let (status, health) = outcome;
    Reply {
        status,
        // Plain data can always be serialized.
        ..Reply::page(JSON, serde_json::to_vec(&health).unwrap_or_default())
    }
}

/// The health response with the HTTP status embedded, for `$SYS` requests, whose responses have no
/// status of their own.
pub(super) async fn body_with_status(
    context: &MonitorContext,
    query: &Query,
) -> Result<Vec<u8>, Rejection> {
    let (status, mut health) = run_checks(context, query).await?;
    health.status_code = Some(status.as_u16());
    Ok(serde_json::to_vec(&health).unwrap_or_default())
}

/// The checks that a request asks for.
struct CheckOptions {
    with_jetstream: bool,
    /// In a cluster, check only the meta group.
    is_meta_only: bool,
    with_mesh: bool,
    with_details: bool,
}

impl CheckOptions {
    fn parse(query: &Query) -> Result<CheckOptions, Rejection> {
        // `|` does not short-circuit, so both parameters are validated.
        let enabled_only = query.boolean("js-enabled")? | query.boolean("js-enabled-only")?;
        let server_only = query.boolean("js-server-only")?;
        Ok(CheckOptions {
            with_jetstream: !enabled_only && !server_only,
            is_meta_only: query.boolean("js-meta-only")?,
            with_details: query.boolean("details")?,
            with_mesh: query.boolean("mesh")?,
        })
    }
}

/// The failure for a request that names a stream without its account, or a consumer without its
/// stream.
fn check_required_names(query: &Query) -> Option<Failure> {
    let is_set = |name: &str| !query.text(name).is_empty();
    let (required, dependent) = [("account", "stream"), ("stream", "consumer")]
        .into_iter()
        .find(|(required, dependent)| is_set(dependent) && !is_set(required))?;
    let text = format!("\"{required}\" must not be empty when checking {dependent} health");
    Some(Failure::new(StatusCode::BAD_REQUEST, "BAD_REQUEST", text))
}

async fn run_checks(
    context: &MonitorContext,
    query: &Query,
) -> Result<(StatusCode, Health), Rejection> {
    let check = CheckOptions::parse(query)?;
    let mut failure = check_required_names(query);
    if failure.is_none() {
        failure = check_readiness(context).await;
    }
    if failure.is_none() && check.with_mesh {
        failure = check_mesh(context);
    }
    if failure.is_none() && check.with_jetstream {
        let names = ["account", "stream", "consumer"].map(|name| query.text(name));
        failure = check_jetstream(context, names, check.is_meta_only).await?;
    }
    let logger = &context.server_state.logger;
    Ok(log_and_build_health(logger, failure, check.with_details))
}

/// Whether the JetStream checks pass. Unlike the page, this logs nothing.
pub(super) async fn streams_are_healthy(context: &MonitorContext) -> Result<bool, Rejection> {
    // Empty names select all streams, and `false` checks more than the meta group.
    Ok(check_jetstream(context, [""; 3], false).await?.is_none())
}

/// Returns a failure if clients cannot connect because the server is in lame duck mode or a shard
/// is not responding.
async fn check_readiness(context: &MonitorContext) -> Option<Failure> {
    let failed = |component: &str| Some(not_ready(component));
    match context.collector.counts().await {
        Ok(shards) if shards.iter().any(|shard| shard.counts.in_lame_duck) => failed("server"),
        Ok(_) => None,
        Err(Rejection::Unavailable(text)) => failed(&text),
        Err(_) => failed("server"),
    }
}

fn not_ready(component: &str) -> Failure {
    let text = format!("failed to be ready for connections after 1ms: {component}");
    Failure::new(StatusCode::INTERNAL_SERVER_ERROR, "CONNECTION", text)
}

/// Returns a failure if the cluster's mesh (its set of routes) is incomplete. This is checked only
/// on request, because a server that has lost a peer still serves its clients and must not be
/// restarted for that.
fn check_mesh(context: &MonitorContext) -> Option<Failure> {
    let status = &context.server_state.mesh;
    let text = match (status.unreachable.as_slice(), status.links_missing) {
        ([], 0) => return None,
        ([], links) => format!("links to other servers are missing: {links}"),
        (routes, _) => format!("no server responds at {}", routes.join(", ")),
    };
    Some(Failure::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "CONNECTION",
        text,
    ))
}

/// Checks the meta group, if the server is clustered, and then the streams. `names` holds the
/// account, stream and consumer to check. An empty name selects all.
async fn check_jetstream(
    context: &MonitorContext,
    names: [&str; 3],
    is_meta_only: bool,
) -> Result<Option<Failure>, Rejection> {
    let [account, stream, consumer] = names;
    let scope = Scope {
        account,
        stream,
        is_meta_only,
    };
    if let Some(report) = context.meta_report().await?
        && let ControlFlow::Break(verdict) = check_meta_group(&report, scope)
    {
        return Ok(verdict);
    }
    check_stream_health(context, scope, consumer).await
}

fn check_disk(context: &MonitorContext) -> Option<Failure> {
    let (directory, reason) = disk_error(context)?;
    let names = [&*directory.account, &*directory.stream];
    let [account, stream] = names.map(go_quote);
    let code = StatusCode::SERVICE_UNAVAILABLE;
    if directory.stream.is_empty() {
        let text = format!("JetStream {reason}");
        return Some(Failure::jetstream(code, "JETSTREAM", text, &[]));
    }
    let text = format!("JetStream stream {stream} on account {account} {reason}");
    Some(Failure::jetstream(code, "STREAM", text, &names))
}

/// Checks that the streams are healthy, and that the named account, stream or consumer exists.
/// Always passes without JetStream.
async fn check_stream_health(
    context: &MonitorContext,
    scope: Scope<'_>,
    consumer: &str,
) -> Result<Option<Failure>, Rejection> {
    if context.server_state.options.jetstream.is_none() {
        return Ok(None);
    }
    if let Some(failure) = check_disk(context) {
        return Ok(Some(failure));
    }
    let Scope {
        account, stream, ..
    } = scope;
    let scan = context.collector.scan().await?;
    let mut accounts = scan.streams().await?;
    let health = accounts.iter().map(|(id, account_streams)| AccountHealth {
        name: context.account_name(*id),
        is_restoring: account_streams.is_restoring,
        unhealthy_failure: &account_streams.unhealthy,
    });
    let failure = check_streams(&health.collect::<Vec<_>>(), scope);
    if failure.is_some() || account.is_empty() {
        return Ok(failure);
    }
    let names = [account, stream, consumer];
    let not_found = |kind, text, names| {
        let code = StatusCode::NOT_FOUND;
        Ok(Some(Failure::jetstream(code, kind, text, names)))
    };
    let [quoted_account, quoted_stream, quoted_consumer] = names.map(go_quote);
    let id = context.account_named(account).map(|(id, _)| id);
    let Some((id, account_streams)) = id.and_then(|id| Some((id, accounts.remove(&id)?))) else {
        let text = format!("JetStream account {quoted_account} not found");
        return not_found("ACCOUNT", text, &names[..1]);
    };
    let mut stream_infos = account_streams.streams.iter();
    if !stream.is_empty() && !stream_infos.any(|info| info.config.name == stream) {
        let text =
            format!("JetStream stream {quoted_stream} not found on account {quoted_account}");
        return not_found("STREAM", text, &names[..2]);
    }
    if consumer.is_empty() {
        return Ok(None);
    }
    let consumers = match account_streams.shards.get(stream) {
        Some(shard) => scan.consumers(*shard, id, stream).await?,
        None => Vec::new(),
    };
    if consumers.iter().any(|info| info.name == consumer) {
        return Ok(None);
    }
    let text = format!(
        "JetStream consumer {quoted_consumer} not found for stream {quoted_stream} on account {quoted_account}"
    );
    not_found("CONSUMER", text, &names)
}

fn log_and_build_health(
    logger: &Logger,
    failure: Option<Failure>,
    with_details: bool,
) -> (StatusCode, Health) {
    let mut health = Health {
        status: "ok",
        status_code: None,
        error: String::new(),
        errors: Vec::new(),
    };
    let Some(failure) = failure else {
        return (StatusCode::OK, health);
    };
    let Failure {
        code,
        status,
        detail,
    } = failure;
    let text = if with_details {
        "Healthcheck failed: 1 errors".to_owned()
    } else {
        format!("Healthcheck failed: {}", go_quote(&detail.error))
    };
    logger.log(Record::new(Level::Warn, text));
    if with_details {
        health.status = "error";
        health.errors.push(detail);
    } else {
        health.status = status;
        health.error = detail.error;
    }
    (code, health)
}

#[derive(Debug, Serialize)]
struct Health {
    status: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    status_code: Option<u16>,
    #[serde(skip_serializing_if = "String::is_empty")]
    error: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    errors: Vec<HealthError>,
}
