//! `/`: links to the other pages.

use crate::context::MonitorContext;
use crate::reply::{HTML, Reply};
use std::fmt::Write;
use trunkline_protocols::protocol::info::ServerInfo;

/// The favicon: two tracks of a trunk line. It is a data URL, so the browser makes no extra
/// request.
pub const ICON: &str = "data:image/svg+xml,%3Csvg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 16 16'%3E\
    %3Crect width='16' height='16' rx='4' fill='%230b62c4'/%3E\
    %3Cpath d='M5 3v10M11 3v10M3 6h10M3 10h10' stroke='%23fff' stroke-width='1.6' stroke-linecap='round'/%3E%3C/svg%3E";

/// This page's style sheet, which the console also uses and serves.
pub const STYLE: &str = include_str!("index.css");

/// Titles and paths of the pages, in nats-server's order.
const LINKS: &[(&str, &str)] = &[
    ("Dashboard", "/dashboard"),
    ("General", "/varz"),
    ("JetStream", "/jsz"),
    ("Connections", "/connz"),
    ("Accounts", "/accountz"),
    ("Account Stats", "/accstatz"),
    ("Subscriptions", "/subsz"),
    ("Routes", "/routez"),
    ("LeafNodes", "/leafz"),
    ("Gateways", "/gatewayz"),
    ("Raft Groups", "/raftz"),
    ("Health Probe", "/healthz"),
    ("Lanes", "/ipqueuesz?all=1"),
    ("Threads", "/stacksz"),
    ("Process", "/debug/vars"),
    ("Metrics", "/metrics"),
];

const STREAMING_LINKS: &[(&str, &str)] = &[
    ("Streaming Server", "/streaming/serverz"),
    ("Streaming Store", "/streaming/storez"),
    ("Streaming Clients", "/streaming/clientsz"),
    ("Streaming Channels", "/streaming/channelsz"),
];

pub(super) fn page(context: &MonitorContext) -> Reply {
    let mut pages = LINKS.to_vec();
    if context.server_state.options.streaming.is_some() {
        pages.extend(STREAMING_LINKS);
    }

    let mut links = String::new();
    for (title, path) in pages {
        let link = context.page_path(path);
        let _ = writeln!(
            links,
            "<li><a href=\"{}\">{title}<code>{path}</code></a></li>",
            escape_html(&link)
        );
    }

    let info = &context.server_state.info;
    let page = include_str!("index.html")
        .replace("{name}", &escape_html(&heading(info)))
        .replace("{version}", &info.trunkline)
        .replace("{base}", &escape_html(&context.page_path("")))
        .replace("{icon}", ICON)
        .replace("{links}", &links);
    Reply::page(HTML, page)
}

/// The server's name. An unnamed server is shown by the start of its 56-character ID.
pub fn heading(info: &ServerInfo) -> String {
    match info.server_id.get(..ID_PREFIX_LEN) {
        Some(prefix) if info.server_name == info.server_id => format!("Server {prefix}…"),
        _ => info.server_name.clone(),
    }
}

const ID_PREFIX_LEN: usize = 8;

/// Escapes text for HTML. The name of a server and the base path may contain any characters.
pub fn escape_html(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for ch in text.chars() {
        match ch {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            ch => escaped.push(ch),
        }
    }
    escaped
}
