//! The metrics of prometheus-nats-exporter (`collector/*.go`), with the same names, labels and
//! meanings. As in the exporter, all are gauges.

use super::family::{Families, Labels, Value, as_float};
use crate::pages::accounts::AccountFlags;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::Value as Json;
use std::collections::BTreeMap;
use trunkline_shards::shard::stats::ConnectionTotals;

const PREFIX: &str = "gnatsd";
/// The string fields that are exported. Other strings are omitted.
const EXPORTED_STRING_FIELDS: &[&str] = &[
    "server_id",
    "server_name",
    "version",
    "domain",
    "leader",
    "name",
    "start",
    "config_load_time",
];

/// Derives metrics from monitoring pages.
#[derive(Debug)]
pub(super) struct Exporter<'a> {
    families: &'a mut Families,
    server_id: &'a str,
}

impl<'a> Exporter<'a> {
    pub(super) fn new(families: &'a mut Families, server_id: &'a str) -> Exporter<'a> {
        Exporter {
            families,
            server_id,
        }
    }

    /// Adds every number in a page, named after its JSON path.
    pub(super) fn add_page(&mut self, endpoint: &str, page: &impl Serialize) {
        let json = serde_json::to_value(page).unwrap_or_default();
        self.add_values(&format!("{PREFIX}_{endpoint}"), &json);
    }

    fn add_values(&mut self, name: &str, json: &Json) {
        for (key, value) in json.as_object().into_iter().flatten() {
            let name = join_name(name, key);
            match value {
                Json::Number(number) => {
                    let value = number.as_f64().unwrap_or_default();
                    self.gauge(&name, key, self.labels(), value);
                }
                Json::String(text) if EXPORTED_STRING_FIELDS.contains(&key.as_str()) => {
                    if let Ok(timestamp) = text.parse::<Timestamp>() {
                        // Timestamps are exported in milliseconds.
                        #[allow(
                            clippy::cast_precision_loss,
                            reason = "Prometheus keeps nothing else"
                        )]
                        let millis = timestamp.as_millisecond() as f64;
                        self.gauge(&name, key, self.labels(), millis);
                    } else {
                        let mut labels = self.labels();
                        labels.push(("value", text.clone()));
                        self.gauge(&name, key, labels, 1.0);
                    }
                }
                Json::Object(_) => self.add_values(&name, value),
                _ => {}
            }
        }
    }

    /// Adds totals over all connections. In contrast, prometheus-nats-exporter sums only the 1,024
    /// connections on the first page.
    pub(super) fn add_connections(&mut self, totals: &ConnectionTotals) {
        for (key, value) in [
            ("num_connections", totals.connections),
            ("total", totals.connections),
            ("offset", 0),
            ("limit", totals.connections),
            ("pending_bytes", totals.pending_bytes),
            ("subscriptions", totals.subscriptions),
            ("in_bytes", totals.received.bytes),
            ("out_bytes", totals.sent.bytes),
            ("in_msgs", totals.received.messages),
            ("out_msgs", totals.sent.messages),
        ] {
            let name = format!("{PREFIX}_connz_{key}");
            self.gauge(&name, key, self.labels(), as_float(value));
        }
    }

    /// Adds the per-account metrics of `/accstatz` and `/accountz`. The account limits from JWTs
    /// are not exported.
    pub(super) fn add_accounts(
        &mut self,
        page: &impl Serialize,
        system_account: &str,
        flags_by_account: &BTreeMap<&str, AccountFlags>,
    ) {
        let json = serde_json::to_value(page).unwrap_or_default();
        for account in json["account_statz"].as_array().into_iter().flatten() {
            let text = |key: &str| account[key].as_str().unwrap_or_default().to_owned();
            for (key, value) in [
                ("current_connections", &account["conns"]),
                ("total_connections", &account["total_conns"]),
                ("subscriptions", &account["num_subscriptions"]),
                ("leaf_nodes", &account["leafnodes"]),
                ("sent_messages", &account["sent"]["msgs"]),
                ("sent_bytes", &account["sent"]["bytes"]),
                ("received_messages", &account["received"]["msgs"]),
                ("received_bytes", &account["received"]["bytes"]),
                ("slow_consumers", &account["slow_consumers"]),
            ] {
                let mut labels = self.labels();
                labels.push(("account", text("acc")));
                labels.push(("account_id", text("acc")));
                labels.push(("account_name", text("name")));
                let name = format!("{PREFIX}_accstatz_{key}");
                self.gauge(&name, key, labels, value.as_f64().unwrap_or_default());
            }

            let flags = flags_by_account
                .get(&*text("acc"))
                .copied()
                .unwrap_or_default();
            let is_system = f64::from(text("acc") == system_account);
            let number = |key: &str| account[key].as_f64().unwrap_or_default();
            for (key, value) in [
                ("client_connections", number("conns")),
                ("leafnode_connections", number("leafnodes")),
                ("subscriptions", number("num_subscriptions")),
                ("is_system", is_system),
                ("complete", f64::from(flags.is_complete)),
                ("expired", f64::from(flags.is_expired)),
                ("jetstream_enabled", f64::from(flags.has_jetstream)),
            ] {
                let mut labels = self.labels();
                labels.push(("account_id", text("acc")));
                labels.push(("account_name", text("name")));
                let name = format!("{PREFIX}_accountz_{key}");
                self.gauge(&name, key, labels, value);
            }
        }
    }

    /// Adds the health metrics. As in the exporter, 0 means healthy.
    pub(super) fn add_health(&mut self, is_ready: bool, streams_are_healthy: bool) {
        for (endpoint, is_healthy) in [
            ("healthz", is_ready && streams_are_healthy),
            ("healthz_js_enabled_only", is_ready),
            ("healthz_js_server_only", is_ready),
        ] {
            let (status, text) = if is_healthy {
                (0.0, "ok")
            } else {
                (1.0, "error")
            };
            let name = format!("{PREFIX}_{endpoint}_status");
            self.gauge(&name, "status", self.labels(), status);

            let mut labels = self.labels();
            labels.push(("value", text.to_owned()));
            self.gauge(&format!("{name}_value"), "status", labels, 1.0 - status);
        }
    }

    fn gauge(&mut self, name: &str, help: &str, labels: Labels, value: f64) {
        self.families.add(name, help, labels, Value::Gauge(value));
    }

    fn labels(&self) -> Labels {
        vec![("server_id", self.server_id.to_owned())]
    }
}

/// Appends `key` to a metric name, replacing slashes with underscores and collapsing runs of
/// underscores.
fn join_name(name: &str, key: &str) -> String {
    let key = key.replace('/', "_");
    let parts = key.split('_').filter(|part| !part.is_empty());
    parts.fold(name.to_owned(), |name, part| format!("{name}_{part}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_become_names_like_the_exporters() {
        assert_eq!(
            join_name("gnatsd_varz_http_req_stats", "/debug/vars"),
            "gnatsd_varz_http_req_stats_debug_vars"
        );
        assert_eq!(join_name("gnatsd_varz", "in_msgs"), "gnatsd_varz_in_msgs");
        assert_eq!(
            join_name("gnatsd_varz_http_req_stats", "/"),
            "gnatsd_varz_http_req_stats"
        );
    }
}
