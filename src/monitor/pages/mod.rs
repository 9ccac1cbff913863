//! The monitoring pages, one per file. *Control path.*
//!
//! To add a page, add a file here and a row to `PAGES`.
//!
//! | file | contents |
//! |---|---|
//! | `index` | `/`, with links to the other pages |
//! | `varz`, `healthz` | the server's state and health |
//! | `connz`, `subsz` | connections and subscriptions |
//! | `accounts` | `/accountz` and `/accstatz` |
//! | `routez`, `leafz`, `gatewayz` | routes, leaf nodes and gateways |
//! | `jsz`, `raftz` | streams and consumers; Raft groups |
//! | `meta` | the meta group's section of `/jsz`, `/varz` and the statistics |
//! | `streaming` | the NATS Streaming pages, under `/streaming` |
//! | `metrics` | `/metrics`, for Prometheus |
//! | `lanes` | `/ipqueuesz`, which shows the lanes between shards |
//! | `process` | `/stacksz` and `/debug/vars` |
//! | `statistics` | the statistics published in the system account, which have no HTTP page |

pub mod accounts;
pub mod connz;
pub mod gatewayz;
pub(super) mod healthz;
pub mod index;
pub(super) mod jsz;
mod lanes;
mod leafz;
mod meta;
mod metrics;
mod process;
mod raftz;
mod routez;
mod statistics;
mod streaming;
pub mod subsz;
mod varz;

use super::context::MonitorContext;
use super::own_fields;
use super::query::Query;
use super::reply::{Rejection, Reply};
use std::future::ready;
use std::pin::Pin;
use std::rc::Rc;

pub(super) use connz::subject_filter;
pub(super) use healthz::startup_page;
pub(super) use statistics::statistics;

pub(super) const HEALTH_PATH: &str = "/healthz";

pub(crate) type PageFuture<'a> = Pin<Box<dyn Future<Output = Result<Reply, Rejection>> + 'a>>;

/// A handler that renders a page from a request's query parameters.
pub(crate) type PageHandler = for<'a> fn(&'a Rc<MonitorContext>, &'a Query) -> PageFuture<'a>;

/// A path and its handler.
pub type Route = (&'static str, PageHandler);

/// The monitor's own pages. The console adds more at startup.
pub(super) const PAGES: &[Route] = &[
    ("/", |context, _| ready_page(Ok(index::page(context)))),
    ("/accountz", |context, query| {
        Box::pin(accounts::accountz(context, query))
    }),
    ("/accstatz", |context, query| {
        Box::pin(accounts::accstatz(context, query))
    }),
    ("/connz", |context, query| {
        Box::pin(connz::page(context, query))
    }),
    ("/debug/vars", |context, _| Box::pin(process::vars(context))),
    ("/gatewayz", |context, query| {
        Box::pin(gatewayz::page(context, query))
    }),
    (HEALTH_PATH, |context, query| {
        Box::pin(healthz::page(context, query))
    }),
    ("/ipqueuesz", |context, query| {
        Box::pin(lanes::page(context, query))
    }),
    ("/jsz", |context, query| Box::pin(jsz::page(context, query))),
    ("/leafz", |context, query| {
        Box::pin(leafz::page(context, query))
    }),
    ("/metrics", |context, _| Box::pin(metrics::page(context))),
    ("/raftz", |context, query| {
        Box::pin(raftz::page(context, query))
    }),
    ("/routez", |context, query| {
        Box::pin(routez::page(context, query))
    }),
    ("/stacksz", |_, _| ready_page(Ok(process::threads()))),
    ("/streaming", |context, _| {
        ready_page(streaming::root(context))
    }),
    ("/streaming/channelsz", |context, query| {
        Box::pin(streaming::channelsz(context, query))
    }),
    ("/streaming/clientsz", |context, query| {
        Box::pin(streaming::clientsz(context, query))
    }),
    ("/streaming/isFTActive", |context, _| {
        ready_page(streaming::is_ft_active(context))
    }),
    ("/streaming/serverz", |context, _| {
        Box::pin(streaming::serverz(context))
    }),
    ("/streaming/storez", |context, _| {
        Box::pin(streaming::storez(context))
    }),
    ("/subscriptionsz", |context, query| {
        Box::pin(subsz::page(context, query))
    }),
    ("/subsz", |context, query| {
        Box::pin(subsz::page(context, query))
    }),
    ("/varz", |context, _| Box::pin(varz::page(context))),
];

/// Returns `path` as a static string, if it is one of the routes.
pub(super) fn find(routes: &[Route], path: &str) -> Option<&'static str> {
    let mut paths = routes.iter().map(|(route_path, _)| *route_path);
    paths.find(|route_path| *route_path == path)
}

/// Renders the page at a path returned by [`find`].
pub(super) async fn page(
    routes: &[Route],
    path: &str,
    context: &Rc<MonitorContext>,
    query: &Query,
) -> Result<Reply, Rejection> {
    let route = routes.iter().find(|(route_path, _)| *route_path == path);
    let (_, handler) = route.ok_or(Rejection::NotFound("404 page not found\n"))?;
    let mut reply = handler(context, query).await?;
    reply.body = own_fields::strip_if_strict(context, path, query, reply.body)?;
    Ok(reply)
}

/// Wraps a page in a ready future. For pages that are rendered without querying the shards.
pub fn ready_page<'a>(page: Result<Reply, Rejection>) -> PageFuture<'a> {
    Box::pin(ready(page))
}

/// The body of `/healthz`, with the HTTP status embedded.
pub(super) async fn health(context: &MonitorContext, query: &Query) -> Result<Vec<u8>, Rejection> {
    healthz::body_with_status(context, query).await
}
