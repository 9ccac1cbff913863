//! The web console: the endpoints under `/dashboard`, served on its own port and on the monitoring
//! port. *Control path*, on the monitor's thread.
//!
//! Operations that need a login go from the browser to a shard over a WebSocket, and never pass
//! through this crate.
//!
//! | file | contents |
//! |---|---|
//! | `web/` | the JavaScript, HTML and CSS; the entry point is `page.js` |
//! | `web/vendor/` | their libraries, from `scripts/packaging/vendor-console` |
//! | `page` | serves these files |
//! | `definitions` | a dry run of a stream or consumer configuration |
//! | `feed` | per-second counters of the server and its shards |
//! | `lists` | cluster-wide lists with server-side search, sorting and paging |
//! | `summaries` | short summaries of this server |
//!
//! This crate is internal to the Trunkline broker. Any release may change its API.
#![forbid(unsafe_code)]

mod definitions;
mod feed;
mod lists;
mod page;
mod summaries;

use trunkline_monitor::pages::{Route, connz, ready_page};
use trunkline_monitor::query::Query;
use trunkline_monitor::relay::Audience;

pub use lists::{SUBJECT, handle_peer_request, list_page};

/// The dynamic endpoints. The static files in `web` are listed separately.
const PAGES: &[Route] = &[
    ("/dashboard", |context, _| {
        ready_page(Ok(page::page(context)))
    }),
    ("/dashboard/accounts", |context, _| {
        Box::pin(summaries::lists::accounts(context))
    }),
    ("/dashboard/connections", |context, query| {
        Box::pin(connz::search(context, query))
    }),
    ("/dashboard/cluster", |context, _| {
        Box::pin(summaries::cluster::cluster(context))
    }),
    ("/dashboard/definitions", |context, query| {
        Box::pin(definitions::definitions(context, query))
    }),
    ("/dashboard/edges", |context, _| {
        Box::pin(summaries::edges::edges(context))
    }),
    ("/dashboard/events", |context, _| {
        ready_page(feed::events(context))
    }),
    ("/dashboard/list", |context, query| {
        Box::pin(lists::list(context, query))
    }),
    ("/dashboard/replicas", |context, _| {
        Box::pin(summaries::replicas::replicas(context))
    }),
    ("/dashboard/slow", |context, _| {
        Box::pin(summaries::lists::slow(context))
    }),
    ("/dashboard/streams", |context, _| {
        Box::pin(summaries::streams::streams(context))
    }),
    ("/dashboard/subjects", |context, query| {
        Box::pin(summaries::lists::subjects(context, query))
    }),
];

/// The routes that the console adds to the monitoring port.
pub fn routes() -> Vec<Route> {
    [PAGES, page::FILES].concat()
}

/// The routes of the console's own port. The first route overrides the `/dashboard` entry in
/// `PAGES` with a page that logs in on this port.
pub fn own_port_routes() -> Vec<Route> {
    let index_route: Route = ("/dashboard", |context, _| {
        ready_page(Ok(page::page_with_login(context)))
    });
    [&[index_route], PAGES, page::FILES].concat()
}

/// Who may see an endpoint on the console's own port. A new endpoint is for operators until it is
/// listed here.
pub fn audience_of(path: &str, query: &Query) -> Audience {
    if page::FILES.iter().any(|(file, _)| *file == path) {
        return Audience::Everyone;
    }
    match path {
        "/dashboard" | "/dashboard/definitions" => Audience::Everyone,
        "/dashboard/connections" | "/dashboard/subjects" => Audience::Account,
        "/dashboard/list" => lists::audience_of(query),
        _ => Audience::Operators,
    }
}
