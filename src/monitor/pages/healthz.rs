//! `/healthz`: checks that clients can connect.
//!
//! On request, it also checks that the cluster's mesh is complete, and that a given stream or
//! consumer exists. With JetStream, it checks that streams are online and writable. In a cluster,
//! it also checks that the disk is making progress, and that the meta group and the replicas are
//! current.

use crate::alerts::disk_error;
use crate::context::MonitorContext;
use crate::health::{AccountHealth, Failure, HealthError, Scope, check_meta_group, check_streams};
use crate::query::Query;
use crate::reply::{JSON, Rejection, Reply};
use crate::surveyor::{Overview, streams_query};
use hyper::StatusCode;
use serde::Serialize;
use std::ops::ControlFlow;
use trunkline_base::go_text::go_quote;
use trunkline_base::log::{Level, Record};
use trunkline_os::logger::Logger;
use trunkline_shards::shard::stats::{StatsQuery, StreamListing};

pub(super) async fn page(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
    run_checks(context, query).await.map(reply)
}

/// The response before the shards are running. As in nats-server, every valid check fails until
/// clients can connect, even one that excludes the streams.
pub(crate) fn startup_page(logger: &Logger, query: &Query) -> Result<Reply, Rejection> {
    let check = CheckOptions::parse(query)?;
    let failure = check_required_names(query).unwrap_or_else(|| not_ready("server"));
    let outcome = log_and_build_health(logger, Some(failure), check.with_details);
    Ok(reply(outcome))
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
    let failure = find_failure(context, query, &check).await?;
    let logger = &context.server_state.logger;
    Ok(log_and_build_health(logger, failure, check.with_details))
}

async fn find_failure(
    context: &MonitorContext,
    query: &Query,
    check: &CheckOptions,
) -> Result<Option<Failure>, Rejection> {
    if let Some(failure) = check_required_names(query) {
        return Ok(Some(failure));
    }
    let scope = Scope {
        account: query.text("account"),
        stream: query.text("stream"),
        is_meta_only: check.is_meta_only,
    };

    // Clients cannot connect if a shard is not responding, or in lame duck mode.
    let overview = match query_shards(context, check, scope).await {
        Ok(overview) => overview,
        Err(Rejection::Unavailable(text)) => return Ok(Some(not_ready(&text))),
        Err(_) => return Ok(Some(not_ready("server"))),
    };
    let mut shards = overview.counts.iter();
    if shards.any(|shard| shard.counts.in_lame_duck) {
        return Ok(Some(not_ready("server")));
    }

    if check.with_mesh
        && let Some(failure) = check_mesh(context)
    {
        return Ok(Some(failure));
    }
    if !check.with_jetstream {
        return Ok(None);
    }
    match check_jetstream(context, &overview, scope) {
        ControlFlow::Break(verdict) => Ok(verdict),
        ControlFlow::Continue(()) => {
            check_existence(context, &overview, scope, query.text("consumer")).await
        }
    }
}

/// Fetches the data for all requested checks.
async fn query_shards(
    context: &MonitorContext,
    check: &CheckOptions,
    scope: Scope<'_>,
) -> Result<Overview, Rejection> {
    // A check that does not cover the streams does not wait for the scans of other pages.
    let is_meta_only = scope.is_meta_only && context.server_state.options.is_replicated();
    if !check.with_jetstream || is_meta_only {
        let mut overview = Overview {
            counts: context.collector.counts_for_totals().await?,
            ..Overview::default()
        };
        if check.with_jetstream {
            overview.meta = context.meta_report().await?;
        }
        return Ok(overview);
    }

    let mut queries = vec![streams_query(StreamListing::Health)];
    if !scope.stream.is_empty()
        && let Some((account, _)) = context.account_named(scope.account)
    {
        let name = scope.stream.into();
        queries.push(StatsQuery::Stream { account, name });
    }
    context.overview(queries).await
}

/// Whether the JetStream checks pass, given an overview with [`StreamListing::Health`]. Unlike the
/// page, this logs nothing.
pub(super) fn streams_are_healthy(context: &MonitorContext, overview: &Overview) -> bool {
    let verdict = check_jetstream(context, overview, Scope::default());
    !matches!(verdict, ControlFlow::Break(Some(_)))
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
    let code = StatusCode::SERVICE_UNAVAILABLE;
    Some(Failure::new(code, "CONNECTION", text))
}

/// Checks the meta group, if the server is clustered, and then the streams. `Break` carries the
/// verdict, where `None` means healthy. `Continue` leaves the verdict to [`check_existence`].
fn check_jetstream(
    context: &MonitorContext,
    overview: &Overview,
    scope: Scope<'_>,
) -> ControlFlow<Option<Failure>> {
    if context.server_state.options.jetstream.is_none() {
        return ControlFlow::Break(None);
    }
    if let Some(report) = &overview.meta {
        check_meta_group(report, scope)?;
    }
    if let Some(failure) = check_disk(context) {
        return ControlFlow::Break(Some(failure));
    }

    let health = overview.accounts.iter().map(|(id, account)| AccountHealth {
        name: context.account_name(*id),
        is_restoring: account.is_restoring,
        unhealthy_failure: &account.unhealthy,
    });
    match check_streams(&health.collect::<Vec<_>>(), scope) {
        Some(failure) => ControlFlow::Break(Some(failure)),
        None => ControlFlow::Continue(()),
    }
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

/// Checks that the named account, stream or consumer exists.
async fn check_existence(
    context: &MonitorContext,
    overview: &Overview,
    scope: Scope<'_>,
    consumer: &str,
) -> Result<Option<Failure>, Rejection> {
    let Scope {
        account, stream, ..
    } = scope;
    if account.is_empty() {
        return Ok(None);
    }

    let names = [account, stream, consumer];
    let not_found = |kind, text, names| {
        let code = StatusCode::NOT_FOUND;
        Ok(Some(Failure::jetstream(code, kind, text, names)))
    };
    let [quoted_account, quoted_stream, quoted_consumer] = names.map(go_quote);
    let id = context.account_named(account).map(|(id, _)| id);
    let Some(id) = id.filter(|id| overview.accounts.contains_key(id)) else {
        let text = format!("JetStream account {quoted_account} not found");
        return not_found("ACCOUNT", text, &names[..1]);
    };
    if stream.is_empty() {
        return Ok(None);
    }

    let Some((shard, _)) = &overview.stream else {
        let text =
            format!("JetStream stream {quoted_stream} not found on account {quoted_account}");
        return not_found("STREAM", text, &names[..2]);
    };
    if consumer.is_empty() {
        return Ok(None);
    }

    let scan = context.collector.scan().await?;
    let consumers = scan.consumers(*shard, id, stream).await?;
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

    let text = if with_details {
        health.status = "error";
        health.errors.push(failure.detail);
        "Healthcheck failed: 1 errors".to_owned()
    } else {
        health.status = failure.status;
        health.error = failure.detail.error;
        format!("Healthcheck failed: {}", go_quote(&health.error))
    };
    logger.log(Record::new(Level::Warn, text));
    (failure.code, health)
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
