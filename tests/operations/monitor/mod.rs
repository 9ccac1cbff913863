//! HTTP monitoring from the outside: pages compared with those of `nats-server`, pages with many
//! connections, and clients that must not disturb others.

mod accounts;
mod activity;
mod console;
mod cost;
mod dashboard;
pub(crate) mod edges;
mod expiries;
mod failures;
mod history;
mod http2;
mod http2_client;
mod http2_floods;
mod jetstream;
mod ledger;
mod lists;
mod metrics;
mod parity;
mod rejections;
mod reload;
mod replicas;
mod rude_clients;
mod silences;
mod start;
mod streaming;
mod tenants;

/// The present rows of a list of the console. `query` begins with the name of the list.
fn listed(server: &crate::support::Server, query: &str) -> Vec<serde_json::Value> {
    let path = format!("/dashboard/list?fresh=1&of={query}");
    let page = crate::support::http::get(server.monitor(), &path).expect("the server replies");
    page.json()["rows"].as_array().expect("rows").clone()
}
