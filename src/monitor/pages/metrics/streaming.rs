//! The metrics of NATS Streaming, with the names and labels of prometheus-nats-exporter
//! (`collector/streaming.go`).

use super::family::{Families, Labels, Value, as_float};
use crate::context::MonitorContext;
use crate::pages::streaming::Serverz;
use crate::pages::streaming::census::{Census, Channel};
use crate::reply::Refusal;
use std::collections::BTreeSet;

/// Maximum numbers of channels, and of subscriptions in total, that get their own series.
const CHANNELS_MAX: usize = 1000;
const SUBSCRIPTIONS_MAX: usize = 1000;

/// Metrics of the server: name, help, and the field of `/streaming/serverz`.
const OF_SERVER: &[(&str, &str, &str)] = &[
    ("bytes_total", "Stored bytes", "total_bytes"),
    ("bytes_in", "Published bytes", "in_bytes"),
    ("bytes_out", "Delivered bytes", "out_bytes"),
    ("msgs_total", "Stored messages", "total_msgs"),
    ("msgs_in", "Published messages", "in_msgs"),
    ("msgs_out", "Delivered messages", "out_msgs"),
    ("channels", "Channels", "channels"),
    ("subscriptions", "Subscriptions", "subscriptions"),
    ("clients", "Clients", "clients"),
];

/// The labels of `nss_server_info`, and their fields.
const INFO: &[(&str, &str)] = &[
    ("server_id", "server_id"),
    ("cluster_id", "cluster_id"),
    ("version", "version"),
    ("go_version", "go"),
    ("state", "state"),
    ("role", "role"),
    ("start_time", "start_time"),
];

pub(super) async fn add(families: &mut Families, context: &MonitorContext) -> Result<(), Refusal> {
    let Some(options) = &context.server_state.options.streaming else {
        return Ok(());
    };
    let census = Census::begin(context, options).await?;
    let mut channels = census.channels().await?;
    let page = Serverz::new(context, &census, &channels).await?;
    let page = serde_json::to_value(page).unwrap_or_default();
    channels.truncate(CHANNELS_MAX);
    (census.list_subscriptions(&mut channels, SUBSCRIPTIONS_MAX)).await?;

    let text = |field: &str| page[field].as_str().unwrap_or_default().to_owned();
    let mut labels = vec![("server_id", text("server_id"))];
    for (name, help, field) in OF_SERVER {
        let value = page[field].as_u64().unwrap_or_default();
        gauge(families, &format!("server_{name}"), help, &labels, value);
    }
    let help = "1 if this server serves the clients";
    let is_active = census.is_active();
    gauge(families, "server_active", help, &labels, is_active.into());
    let info = INFO.iter().map(|(label, field)| (*label, text(field)));
    gauge(families, "server_info", "Always 1", &info.collect(), 1);
    labels.push(("server_role", text("role")));
    for channel in &channels {
        add_channel(families, labels.clone(), channel);
    }
    Ok(())
}

fn add_channel(families: &mut Families, mut labels: Labels, channel: &Channel) {
    labels.push(("channel", channel.name.clone()));
    for (name, help, value) in [
        ("chan_bytes_total", "Bytes of a channel", channel.bytes),
        ("chan_msgs_total", "Messages of a channel", channel.msgs),
        ("chan_last_seq", "Its last sequence", channel.last_seq),
    ] {
        gauge(families, name, help, &labels, value);
    }
    let mut known = BTreeSet::new();
    for one in &channel.subscriptions {
        let (durable, group) = one.durable_and_group();
        let mut labels = labels.clone();
        labels.extend([
            ("client_id", one.client_id.clone()),
            ("inbox", one.inbox.clone()),
            ("queue_name", group.to_owned()),
            ("is_durable", one.is_durable.to_string()),
            ("is_offline", one.is_offline.to_string()),
            ("durable_name", durable.to_owned()),
        ]);
        // A client may reuse an inbox, but a page must not contain duplicate series.
        if !known.insert(labels.clone()) {
            continue;
        }
        for (name, help, value) in [
            ("last_sent", "Last delivered sequence", one.last_sent),
            ("pending_count", "Messages without ack", one.pending_count),
            ("max_inflight", "The limit of those", one.max_inflight),
        ] {
            gauge(families, &format!("chan_subs_{name}"), help, &labels, value);
        }
    }
}

fn gauge(families: &mut Families, name: &str, help: &str, labels: &Labels, value: u64) {
    let value = Value::Gauge(as_float(value));
    families.add(&format!("nss_{name}"), help, labels.clone(), value);
}
