//! `/dashboard`: the console's page and its files, and what only this server knows.
//!
//! The lists of the whole cluster come from `monitor::console`. What needs a login goes from the
//! browser to the WebSocket listener, and never through here.
//!
//! | file | what |
//! |---|---|
//! | `feed` | an event each second: the server and its shards |
//! | `lists` | subjects, accounts, slow consumers |
//! | `cluster`, `edges`, `replicas`, `streams` | short summaries of this server, for scripts |
//! | `page.html`, `style.css`, `*.js` | the files of the page; `page.js` begins |
//! | `vendor` | its libraries, from `scripts/vendor-console` |

mod cluster;
mod edges;
mod feed;
mod lists;
mod replicas;
mod streams;

use crate::monitor::pages::index::{ICON, escaped, heading};
use crate::monitor::context::MonitorContext;
use crate::monitor::reply::{CSS, HTML, JAVASCRIPT, Reply, TEXT};

pub(super) use cluster::cluster;
pub(crate) use edges::Link;
pub(super) use edges::edges;
pub(super) use feed::events;
pub(super) use lists::{accounts, newest_slow_consumers, slow, subjects};
pub(super) use replicas::replicas;
pub(super) use streams::streams;

macro_rules! files {
    ($($kind:ident: $($name:literal)*;)*) => {
        &[
            ("/dashboard/index.css", CSS, include_str!("index.css")),
            $($((concat!("/dashboard/", $name), $kind, include_str!(concat!("dashboard/", $name))),)*)*
        ]
    };
}

/// The files of the page: path, type, content.
const FILES: &[(&str, &str, &str)] = files! {
    CSS: "style.css" "vendor/charts.css";
    JAVASCRIPT: "accounts.js" "address.js" "charts.js" "connections.js" "consumers.js" "dialogs.js"
        "format.js" "jetstream.js" "letters.js" "live.js" "login.js" "losses.js" "messages.js"
        "overview.js" "page.js" "polling.js" "server.js" "stores.js" "streams.js"
        "table.js" "topology.js" "units.js"
        "vendor/charts.js" "vendor/nats.js" "vendor/views.js";
    TEXT: "vendor/LICENSES.txt";
};

pub(super) fn page(context: &MonitorContext) -> Reply {
    let (options, info) = (&context.server_state.options, &context.server_state.info);
    let listener = options.websocket.as_ref().zip(info.websocket.as_ref());
    // Without a host, the page takes its own.
    let websocket = listener.map_or_else(String::new, |(listener, (_, port))| {
        let scheme = if listener.tls.is_some() { "wss" } else { "ws" };
        match &listener.advertise {
            Some(address) => format!("{scheme}://{address}"),
            None => format!("{scheme}://:{port}"),
        }
    });
    // A name is the last to be filled in: it may look like a placeholder.
    let page = include_str!("dashboard/page.html")
        .replace("{websocket}", &escaped(&websocket))
        .replace("{base}", &escaped(&context.link("")))
        .replace("{home}", &escaped(&context.index_path()))
        .replace("{icon}", ICON)
        .replace("{name}", &escaped(&heading(info)));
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
