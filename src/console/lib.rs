//! The web console: the pages below `/dashboard`, on its own port and on the monitoring port.
//! *Control path*, on the monitor's thread.
//!
//! A request that needs a login goes from the browser over a WebSocket to a shard, and never
//! through here.
//!
//! | file | what |
//! |---|---|
//! | `web/` | the JavaScript, HTML and CSS; `page.js` begins |
//! | `web/vendor/` | their libraries, from `scripts/packaging/vendor-console` |
//! | `page` | serves these files |
//! | `definitions` | what the server would make of a user's configuration of a stream or consumer |
//! | `feed` | an event each second: the server and its shards |
//! | `lists` | lists of the whole cluster, which are searched, sorted and paged here |
//! | `summaries` | short summaries of this server |
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
#![forbid(unsafe_code)]

mod definitions;
mod feed;
mod lists;
mod page;
mod summaries;

use trunkline_monitor::pages::{Route, connz, done};
use trunkline_monitor::query::Query;

pub use lists::{SUBJECT, part};

/// The pages and their paths. The files of `web` have a list of their own.
const PAGES: &[Route] = &[
    ("/dashboard", |context, _| done(Ok(page::page(context)))),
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
        done(feed::events(context))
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

/// All that the console adds to the monitoring port.
pub fn routes() -> Vec<Route> {
    [PAGES, page::FILES].concat()
}

/// All pages of the console's own port. The first one hides its namesake of the monitoring port.
pub fn own_port_routes() -> Vec<Route> {
    let first: Route = ("/dashboard", |context, _| {
        done(Ok(page::with_login(context)))
    });
    [&[first], PAGES, page::FILES].concat()
}

/// Whether a page names clients, or the subjects that they listen to.
pub fn needs_login(path: &str, query: &Query) -> bool {
    match path {
        "/dashboard/connections" | "/dashboard/slow" | "/dashboard/subjects" => true,
        "/dashboard/list" => lists::names_clients(query),
        _ => false,
    }
}
