//! `/dashboard`: serves the console's page, and its static files from `web`.

use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::pages::index::{ICON, STYLE, escape_html, heading};
use trunkline_monitor::pages::{Route, ready_page};
use trunkline_monitor::reply::{CSS, HTML, JAVASCRIPT, Reply, TEXT};

macro_rules! files {
    ($($kind:ident: $($name:literal)*;)*) => {
        &[
            ("/dashboard/index.css", |_, _| {
                ready_page(Ok(Reply::page(CSS, STYLE)))
            }),
            ("/dashboard/troubles.md", |_, _| {
                ready_page(Ok(Reply::page(TEXT, include_str!("../../docs/reference/troubles.md"))))
            }),
            $($((concat!("/dashboard/", $name), |_, _| {
                ready_page(Ok(Reply::page($kind, include_str!(concat!("web/", $name)))))
            }),)*)*
        ]
    };
}

/// The static files, grouped by content type.
pub(super) const FILES: &[Route] = files! {
    CSS: "pictures.css" "style.css" "vendor/charts.css";
    JAVASCRIPT: "accounts.js" "address.js" "alerts.js" "charts.js" "chunks.js" "connections.js"
        "consumers.js" "definitions-export.js" "definitions-file.js" "definitions-import.js"
        "definitions.js" "dialogs.js" "failures.js" "files.js" "find.js" "first-programs.js"
        "first-steps.js" "flow.js" "format.js" "history.js" "jetstream.js" "keys.js" "ledger.js"
        "letters.js" "live.js" "login.js" "messages.js" "objects.js" "overview.js"
        "page.js" "pairs.js" "payload.js" "picture.js" "polling.js" "rebalance.js" "scan.js"
        "server.js" "stores.js" "streams.js" "table.js" "topology-details.js" "topology-picture.js"
        "topology.js" "trace-events.js" "trace-stream.js" "trace.js" "trouble-actions.js" "units.js"
        "vendor/charts.js" "vendor/nats.js" "vendor/sha256.js" "vendor/views.js";
    TEXT: "vendor/LICENSES.txt";
};

/// The page as served on the monitoring port, where logging in requires the WebSocket listener.
pub(super) fn page(context: &MonitorContext) -> Reply {
    let options = &context.server_state.options;
    let info = &context.server_state.info;
    let listener = options.websocket.as_ref().zip(info.websocket.as_ref());
    // Without an advertised address, the URL has only a port, and the page fills in the host that
    // it was loaded from.
    let websocket_url = listener.map_or_else(String::new, |(listener, (_, port))| {
        let scheme = if listener.tls.is_some() { "wss" } else { "ws" };
        match &listener.advertise {
            Some(address) => format!("{scheme}://{address}"),
            None => format!("{scheme}://:{port}"),
        }
    });
    render(context, &websocket_url, &context.index_path(), false)
}

/// The page as served on the console's own port, where it logs in at the address that the browser
/// opened.
pub(super) fn page_with_login(context: &MonitorContext) -> Reply {
    let state = &context.server_state;
    let allows_guests = !state.info.auth_required || state.options.no_auth_user.is_some();
    let websocket_url = context.page_path("/dashboard/nats");
    render(context, &websocket_url, "", allows_guests)
}

/// Fills in the page template. `home` is the path of the monitoring pages, if this port has them.
/// With `allows_guests`, the page logs in immediately without credentials.
fn render(context: &MonitorContext, websocket_url: &str, home: &str, allows_guests: bool) -> Reply {
    let info = &context.server_state.info;
    let console_url = context.server_state.console_url.as_deref();
    // Substitute the server's name last, because it may itself look like a placeholder.
    let page = include_str!("web/page.html")
        .replace("{guests}", &allows_guests.to_string())
        .replace("{console}", &escape_html(console_url.unwrap_or_default()))
        .replace("{websocket}", &escape_html(websocket_url))
        .replace("{base}", &escape_html(&context.page_path("")))
        .replace("{home}", &escape_html(home))
        .replace("{icon}", ICON)
        .replace("{name}", &escape_html(&heading(info)));
    Reply::page(HTML, page)
}
