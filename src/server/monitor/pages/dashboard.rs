//! `/dashboard`: a page that shows the server at work.
//!
//! The page gets a stream of events, and requests the rest. Counters are sent as they are, and the
//! page computes rates, so the server keeps no state for it.
//!
//! | file | what |
//! |---|---|
//! | `cluster` | the other servers of a cluster |
//! | `edges` | leaf nodes and gateways |
//! | `feed` | an event each second: the server and its shards |
//! | `lists` | subjects, accounts, slow consumers |
//! | `replicas` | leaders and replicas of JetStream in a cluster |
//! | `streams` | streams and consumers of JetStream |
//! | `page.html`, `style.css`, `*.js` | the files of the page |

mod cluster;
mod edges;
mod feed;
mod lists;
mod replicas;
mod streams;

use super::index::{ICON, escaped, heading};
use crate::monitor::context::MonitorContext;
use crate::monitor::reply::{CSS, HTML, JAVASCRIPT, Reply};

pub(super) use cluster::cluster;
pub(super) use edges::edges;
pub(super) use feed::events;
pub(super) use lists::{accounts, newest_slow_consumers, slow, subjects};
pub(super) use replicas::replicas;
pub(super) use streams::streams;

/// The files of the page: path, type, content.
const FILES: &[(&str, &str, &str)] = &[
    (
        "/dashboard/accounts.js",
        JAVASCRIPT,
        include_str!("dashboard/accounts.js"),
    ),
    (
        "/dashboard/chart.js",
        JAVASCRIPT,
        include_str!("dashboard/chart.js"),
    ),
    (
        "/dashboard/cluster.js",
        JAVASCRIPT,
        include_str!("dashboard/cluster.js"),
    ),
    (
        "/dashboard/connections.js",
        JAVASCRIPT,
        include_str!("dashboard/connections.js"),
    ),
    (
        "/dashboard/details.js",
        JAVASCRIPT,
        include_str!("dashboard/details.js"),
    ),
    (
        "/dashboard/edges.js",
        JAVASCRIPT,
        include_str!("dashboard/edges.js"),
    ),
    (
        "/dashboard/figures.js",
        JAVASCRIPT,
        include_str!("dashboard/figures.js"),
    ),
    ("/dashboard/index.css", CSS, include_str!("index.css")),
    (
        "/dashboard/page.js",
        JAVASCRIPT,
        include_str!("dashboard/page.js"),
    ),
    (
        "/dashboard/questions.js",
        JAVASCRIPT,
        include_str!("dashboard/questions.js"),
    ),
    (
        "/dashboard/replicas.js",
        JAVASCRIPT,
        include_str!("dashboard/replicas.js"),
    ),
    (
        "/dashboard/server.js",
        JAVASCRIPT,
        include_str!("dashboard/server.js"),
    ),
    (
        "/dashboard/stream.js",
        JAVASCRIPT,
        include_str!("dashboard/stream.js"),
    ),
    (
        "/dashboard/streams.js",
        JAVASCRIPT,
        include_str!("dashboard/streams.js"),
    ),
    (
        "/dashboard/style.css",
        CSS,
        include_str!("dashboard/style.css"),
    ),
    (
        "/dashboard/subjects.js",
        JAVASCRIPT,
        include_str!("dashboard/subjects.js"),
    ),
];

pub(super) fn page(context: &MonitorContext) -> Reply {
    let has_jetstream = context.server_state.options.jetstream.is_some();
    let has_cluster = context.server_state.options.cluster.is_some();
    let has_replicas = context.server_state.options.is_replicated();
    let has_edges = context.server_state.options.has_edges();
    let page = include_str!("dashboard/page.html")
        .replace("{cluster}", if has_cluster { "" } else { " hidden" })
        .replace("{edges}", if has_edges { "" } else { " hidden" })
        .replace("{replicas}", if has_replicas { "" } else { " hidden" })
        .replace("{streams}", if has_jetstream { "" } else { " hidden" })
        .replace("{name}", &escaped(&heading(&context.server_state.info)))
        .replace("{base}", &escaped(&context.link("")))
        .replace("{home}", &escaped(&context.index_path()))
        .replace("{icon}", ICON);
    Reply::page(HTML, page)
}

/// The paths of the page's files.
pub(super) fn files() -> impl Iterator<Item = &'static str> {
    FILES.iter().map(|(path, ..)| *path)
}

/// One of the page's files.
pub(super) fn file(path: &str) -> Option<Reply> {
    let (_, kind, text) = FILES.iter().find(|(known, ..)| *known == path)?;
    Some(Reply::page(kind, *text))
}
