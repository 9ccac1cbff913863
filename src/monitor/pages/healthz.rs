//! `/healthz`: checks that clients can connect.
//!
//! On request, it also checks that the cluster's mesh is complete, and that a given stream or
//! consumer exists. With JetStream, it checks that streams are online and writable. In a cluster,
//! it also checks that the disk is making progress, and that the meta group and the replicas are
//! current.

use crate::context::MonitorContext;
use crate::health::{AccountHealth, Failure, HealthError, Scope, check_catalog, check_streams};
use crate::query::Query;
use crate::reply::{JSON, Refusal, Reply};
use crate::troubles::disk_fault;
use hyper::StatusCode;
use serde::Serialize;
use std::ops::ControlFlow;
use trunkline_base::go_text::go_quote;
use trunkline_base::log::{Level, Record};
use trunkline_os::logger::Logger;

pub(super) async fn page(context: &MonitorContext, query: &Query) -> Result<Reply, Refusal> {
    run_checks(context, query).await.map(reply)
}

/// The response before the shards are running. As in nats-server, every valid check fails until
/// clients can connect, even one that excludes the streams.
pub(crate) fn at_start(logger: &Logger, query: &Query) -> Result<Reply, Refusal> {
    let check = Check::read(query)?;
    let failure = missing_name(query).unwrap_or_else(|| not_ready("server"));
    Ok(reply(verdict(logger, Some(failure), check.with_details)))
}

fn reply((status, health): (StatusCode, Health)) -> Reply {
    Reply {
        status,
        // Plain data can always be serialized.
        ..Reply::page(JSON, serde_json::to_vec(&health).unwrap_or_default())
    }
}

/// The health response with the HTTP status embedded, for `$SYS` requests, whose responses have no
/// status of their own.
pub(super) async fn with_code(context: &MonitorContext, query: &Query) -> Result<Vec<u8>, Refusal> {
    let (status, mut health) = run_checks(context, query).await?;
    health.status_code = Some(status.as_u16());
    Ok(serde_json::to_vec(&health).unwrap_or_default())
}

/// The checks that a request asks for.
struct Check {
    with_jetstream: bool,
    /// In a cluster, check only the meta group.
    is_meta_only: bool,
    with_mesh: bool,
    with_details: bool,
}

impl Check {
    fn read(query: &Query) -> Result<Check, Refusal> {
        // `|` does not short-circuit, so both parameters are validated.
        let enabled_only = query.boolean("js-enabled")? | query.boolean("js-enabled-only")?;
        let server_only = query.boolean("js-server-only")?;
        Ok(Check {
            with_jetstream: !enabled_only && !server_only,
            is_meta_only: query.boolean("js-meta-only")?,
            with_details: query.boolean("details")?,
            with_mesh: query.boolean("mesh")?,
        })
    }
}

/// The failure for a request that names a stream without its account, or a consumer without its
/// stream.
fn missing_name(query: &Query) -> Option<Failure> {
    let is_set = |name: &str| !query.text(name).is_empty();
    let (what, of) = [("account", "stream"), ("stream", "consumer")]
        .into_iter()
        .find(|(what, of)| is_set(of) && !is_set(what))?;
    let text = format!("\"{what}\" must not be empty when checking {of} health");
    Some(Failure::new(StatusCode::BAD_REQUEST, "BAD_REQUEST", text))
}

async fn run_checks(
    context: &MonitorContext,
    query: &Query,
) -> Result<(StatusCode, Health), Refusal> {
    let check = Check::read(query)?;
    let mut failure = missing_name(query);
    if failure.is_none() {
        failure = readiness(context).await;
    }
    if failure.is_none() && check.with_mesh {
        failure = mesh(context);
    }
    if failure.is_none() && check.with_jetstream {
        let names = ["account", "stream", "consumer"].map(|name| query.text(name));
        failure = jetstream(context, names, check.is_meta_only).await?;
    }
    let logger = &context.server_state.logger;
    Ok(verdict(logger, failure, check.with_details))
}

/// Whether the JetStream checks pass. Unlike the page, this logs nothing.
pub(super) async fn streams_are_healthy(context: &MonitorContext) -> Result<bool, Refusal> {
    // Empty names select all streams, and `false` checks more than the meta group.
    Ok(jetstream(context, [""; 3], false).await?.is_none())
}

/// Returns a failure if clients cannot connect because the server is in lame duck mode or a shard
/// is not responding.
async fn readiness(context: &MonitorContext) -> Option<Failure> {
    let failed = |what: &str| Some(not_ready(what));
    match context.surveyor.counts().await {
        Ok(shards) if shards.iter().any(|shard| shard.counts.in_lame_duck) => failed("server"),
        Ok(_) => None,
        Err(Refusal::Unavailable(text)) => failed(&text),
        Err(_) => failed("server"),
    }
}

fn not_ready(what: &str) -> Failure {
    let text = format!("failed to be ready for connections after 1ms: {what}");
    Failure::new(StatusCode::INTERNAL_SERVER_ERROR, "CONNECTION", text)
}

/// Returns a failure if the cluster's mesh (its set of routes) is incomplete. This is checked only
/// on request, because a server that has lost a peer still serves its clients and must not be
/// restarted for that.
fn mesh(context: &MonitorContext) -> Option<Failure> {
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
async fn jetstream(
    context: &MonitorContext,
    names: [&str; 3],
    is_meta_only: bool,
) -> Result<Option<Failure>, Refusal> {
    let [account, stream, consumer] = names;
    let scope = Scope {
        account,
        stream,
        is_meta_only,
    };
    if let Some(report) = context.catalog().await?
        && let ControlFlow::Break(verdict) = check_catalog(&report, scope)
    {
        return Ok(verdict);
    }
    streams(context, scope, consumer).await
}

fn disk(context: &MonitorContext) -> Option<Failure> {
    let (directory, why) = disk_fault(context)?;
    let names = [&*directory.account, &*directory.stream];
    let [account, stream] = names.map(go_quote);
    let code = StatusCode::SERVICE_UNAVAILABLE;
    if directory.stream.is_empty() {
        let text = format!("JetStream {why}");
        return Some(Failure::of_jetstream(code, "JETSTREAM", text, &[]));
    }
    let text = format!("JetStream stream {stream} on account {account} {why}");
    Some(Failure::of_jetstream(code, "STREAM", text, &names))
}

/// Checks that the streams are healthy, and that the named account, stream or consumer exists.
/// Always passes without JetStream.
async fn streams(
    context: &MonitorContext,
    scope: Scope<'_>,
    consumer: &str,
) -> Result<Option<Failure>, Refusal> {
    if context.server_state.options.jetstream.is_none() {
        return Ok(None);
    }
    if let Some(failure) = disk(context) {
        return Ok(Some(failure));
    }
    let Scope {
        account, stream, ..
    } = scope;
    let scan = context.surveyor.scan().await?;
    let mut accounts = scan.streams().await?;
    let health = accounts.iter().map(|(id, found)| AccountHealth {
        name: context.account_name(*id),
        is_restoring: found.is_restoring,
        unhealthy: &found.unhealthy,
    });
    let failure = check_streams(&health.collect::<Vec<_>>(), scope);
    if failure.is_some() || account.is_empty() {
        return Ok(failure);
    }
    let names = [account, stream, consumer];
    let not_found = |kind, text, names| {
        let code = StatusCode::NOT_FOUND;
        Ok(Some(Failure::of_jetstream(code, kind, text, names)))
    };
    let [of_account, of_stream, of_consumer] = names.map(go_quote);
    let id = context.account_named(account).map(|(id, _)| id);
    let Some((id, found)) = id.and_then(|id| Some((id, accounts.remove(&id)?))) else {
        let text = format!("JetStream account {of_account} not found");
        return not_found("ACCOUNT", text, &names[..1]);
    };
    let mut known = found.streams.iter();
    if !stream.is_empty() && !known.any(|info| info.config.name == stream) {
        let text = format!("JetStream stream {of_stream} not found on account {of_account}");
        return not_found("STREAM", text, &names[..2]);
    }
    if consumer.is_empty() {
        return Ok(None);
    }
    let consumers = match found.shards.get(stream) {
        Some(shard) => scan.consumers(*shard, id, stream).await?,
        None => Vec::new(),
    };
    if consumers.iter().any(|info| info.name == consumer) {
        return Ok(None);
    }
    let text = format!(
        "JetStream consumer {of_consumer} not found for stream {of_stream} on account {of_account}"
    );
    not_found("CONSUMER", text, &names)
}

fn verdict(logger: &Logger, failure: Option<Failure>, with_details: bool) -> (StatusCode, Health) {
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
        fault,
    } = failure;
    let text = if with_details {
        "Healthcheck failed: 1 errors".to_owned()
    } else {
        format!("Healthcheck failed: {}", go_quote(&fault.error))
    };
    logger.log(Record::new(Level::Warn, text));
    if with_details {
        health.status = "error";
        health.errors.push(fault);
    } else {
        health.status = status;
        health.error = fault.error;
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
