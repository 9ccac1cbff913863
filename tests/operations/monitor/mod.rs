//! HTTP monitoring from the outside: pages compared with those of `nats-server`, pages with many
//! connections, and clients that must not disturb others.

mod accounts;
mod activity;
mod console;
mod dashboard;
pub(crate) mod edges;
mod failures;
mod http2;
mod http2_client;
mod http2_floods;
mod jetstream;
mod ledger;
mod lists;
mod metrics;
mod parity;
mod refusals;
mod reload;
mod replicas;
mod rude_clients;
mod silences;
mod start;
mod streaming;
