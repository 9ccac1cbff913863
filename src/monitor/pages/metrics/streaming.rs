//! The metrics of NATS Streaming, with the names and labels of prometheus-nats-exporter
//! (`collector/streaming.go`).

use super::family::{Families, Labels, Value, as_float};
use crate::context::MonitorContext;
use crate::pages::streaming::Serverz;
use crate::pages::streaming::snapshot::{Channel, Snapshot};
use crate::reply::Rejection;
use std::collections::BTreeSet;

/// Maximum numbers of channels, and of subscriptions in total, that get their own series.
const CHANNELS_MAX: usize = 1000;
const SUBSCRIPTIONS_MAX: usize = 1000;

/// Metrics of the server: name, help, and the field of `/streaming/serverz`.
const SERVER_METRICS: &[(&str, &str, &str)] = &[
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
const INFO_LABELS: &[(&str, &str)] = &[
    ("server_id", "server_id"),
    ("cluster_id", "cluster_id"),
    ("version", "version"),
    ("go_version", "go"),
    ("state", "state"),
    ("role", "role"),
    ("start_time", "start_time"),
];

pub(super) async fn add(
    families: &mut Families,
    context: &MonitorContext,
) -> Result<(), Rejection> {
    let Some(options) = &context.server_state.options.streaming else {
        return Ok(());
    };

    let snapshot = Snapshot::start(context, options).await?;
    let mut channels = snapshot.channels().await?;
    let page = Serverz::new(context, &snapshot, &channels).await?;
    let page = serde_json::to_value(page).unwrap_or_default();
    channels.truncate(CHANNELS_MAX);
    snapshot
        .list_subscriptions(&mut channels, SUBSCRIPTIONS_MAX)
        .await?;

    let text = |field: &str| page[field].as_str().unwrap_or_default().to_owned();
    let mut labels = vec![("server_id", text("server_id"))];
    for (name, help, field) in SERVER_METRICS {
        let value = page[field].as_u64().unwrap_or_default();
        add_gauge(families, &format!("server_{name}"), help, &labels, value);
    }

    let help = "1 if this server serves the clients";
    let is_active = snapshot.is_active();
    add_gauge(families, "server_active", help, &labels, is_active.into());
    let info = INFO_LABELS
        .iter()
        .map(|(label, field)| (*label, text(field)));
    add_gauge(families, "server_info", "Always 1", &info.collect(), 1);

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
        add_gauge(families, name, help, &labels, value);
    }

    let mut seen_labels = BTreeSet::new();
    for subscription in &channel.subscriptions {
        let (durable, group) = subscription.durable_and_group();
        let mut labels = labels.clone();
        labels.extend([
            ("client_id", subscription.client_id.clone()),
            ("inbox", subscription.inbox.clone()),
            ("queue_name", group.to_owned()),
            ("is_durable", subscription.is_durable.to_string()),
            ("is_offline", subscription.is_offline.to_string()),
            ("durable_name", durable.to_owned()),
        ]);

        // A client may reuse an inbox, but a page must not contain duplicate series.
        if !seen_labels.insert(labels.clone()) {
            continue;
        }
        for (name, help, value) in [
            (
                "last_sent",
                "Last delivered sequence",
                subscription.last_sent,
            ),
            (
                "pending_count",
                "Unacknowledged messages",
                subscription.pending_count,
            ),
            (
                "max_inflight",
                "Maximum number of unacknowledged messages",
                subscription.max_inflight,
            ),
        ] {
            add_gauge(families, &format!("chan_subs_{name}"), help, &labels, value);
        }
    }
}

fn add_gauge(families: &mut Families, name: &str, help: &str, labels: &Labels, value: u64) {
    let value = Value::Gauge(as_float(value));
    families.add(&format!("nss_{name}"), help, labels.clone(), value);
}
