//! The usage of each account limit, and alerts for limits that are nearly reached.
//!
//! Connections and leaf nodes are counted across all servers. For streams, a clustered server sees
//! only those in its own snapshot, so the console sums the usage of all servers.

use super::rules::{Alert, near_limit_alert, percent};
use super::snapshot::Snapshot;
use crate::context::MonitorContext;
use std::collections::BTreeMap;
use trunkline_base::ids::AccountId;
use trunkline_configuration::model::Account;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    Connections,
    LeafNodes,
    Subscriptions,
    Payload,
    Streams,
    Consumers,
    Files,
    Memory,
}

impl Limit {
    pub const ALL: [Limit; 8] = [
        Limit::Connections,
        Limit::LeafNodes,
        Limit::Subscriptions,
        Limit::Payload,
        Limit::Streams,
        Limit::Consumers,
        Limit::Files,
        Limit::Memory,
    ];

    /// The limit's key in the configuration file.
    pub fn key(self) -> &'static str {
        match self {
            Limit::Connections => "max_connections",
            Limit::LeafNodes => "max_leafnodes",
            Limit::Subscriptions => "max_subscriptions",
            Limit::Payload => "max_payload",
            Limit::Streams => "max_streams",
            Limit::Consumers => "max_consumers",
            Limit::Files => "max_file",
            Limit::Memory => "max_memory",
        }
    }

    /// The value of this limit for `account`, if it is set.
    pub fn value_for(self, account: &Account) -> Option<u64> {
        let limits = &account.limits;
        let jetstream = account.jetstream.as_ref();
        let max = match self {
            Limit::Connections => limits.connections_max?.into(),
            Limit::LeafNodes => limits.leafnodes_max?.into(),
            Limit::Subscriptions => limits.subscriptions_max?.into(),
            Limit::Payload => limits.payload_max?.into(),
            Limit::Streams => Some(jetstream?.max_streams).filter(|max| *max > 0)?,
            Limit::Consumers => Some(jetstream?.max_consumers).filter(|max| *max > 0)?,
            Limit::Files => jetstream?.max_storage,
            Limit::Memory => jetstream?.max_memory,
        };
        // A negative value means unlimited.
        u64::try_from(max).ok()
    }
}

/// The resources used by an account's streams.
#[derive(Clone, Copy, Debug, Default)]
pub struct StreamUsage {
    pub streams: u64,
    /// The highest consumer count of any one stream, because the limit applies per stream.
    pub consumers: u64,
    /// This and `memory_bytes` count every replica.
    pub file_bytes: u64,
    pub memory_bytes: u64,
    /// The stored bytes, counting each stream once, regardless of replicas.
    pub bytes: u64,
}

pub fn stream_usage(snapshot: &Snapshot) -> BTreeMap<&str, StreamUsage> {
    let mut by_account: BTreeMap<&str, StreamUsage> = BTreeMap::new();
    for stream in snapshot.streams.iter().map(|row| &row.data) {
        let usage = by_account.entry(&stream.account).or_default();
        usage.streams += 1;
        usage.consumers = usage.consumers.max(stream.consumers as u64);
        usage.bytes += stream.bytes;
        let bytes = stream.bytes.saturating_mul(stream.replicas.unsigned_abs());
        if stream.is_in_memory() {
            usage.memory_bytes += bytes;
        } else {
            usage.file_bytes += bytes;
        }
    }
    by_account
}

/// The numbers of an account's clients and leaf nodes, across all servers.
fn connection_counts(context: &MonitorContext, id: AccountId) -> [u64; 2] {
    let account = context.server_state.accounts.get(id);
    account.map_or([0; 2], |entry| {
        entry.cluster_connection_counts().map(u64::from)
    })
}

/// The percentage used of each measurable limit of each account.
pub(crate) fn usage_percents<'a>(
    context: &'a MonitorContext,
    snapshot: &Snapshot,
) -> Vec<(&'a Account, Limit, u64)> {
    let usage_by_account = stream_usage(snapshot);
    let mut rows = Vec::new();
    for (id, account) in context.accounts() {
        let usage = usage_by_account
            .get(&*account.name)
            .copied()
            .unwrap_or_default();
        let [connections, leaf_nodes] = connection_counts(context, id);
        for (limit, used) in [
            (Limit::Connections, connections),
            (Limit::LeafNodes, leaf_nodes),
            (Limit::Streams, usage.streams),
            (Limit::Consumers, usage.consumers),
            (Limit::Files, usage.file_bytes),
            (Limit::Memory, usage.memory_bytes),
        ] {
            if let Some(max) = limit.value_for(account)
                && let Some(used_percent) = percent(used, max)
            {
                rows.push((account, limit, used_percent));
            }
        }
    }
    rows
}

/// Alerts for connection and storage limits that are nearly reached. It is normal for an account to
/// use exactly its quota of streams, consumers or leaf nodes, so those limits raise an alert only
/// when an attempt to exceed them is rejected.
pub(super) fn alerts(context: &MonitorContext, snapshot: &Snapshot) -> Vec<Alert> {
    let mut alerts = Vec::new();
    for (account, limit, used_percent) in usage_percents(context, snapshot) {
        let (kind, resource) = match limit {
            Limit::Connections => ("max_connections", "max_connections"),
            Limit::Files => ("account_full", "The file storage"),
            Limit::Memory => ("account_full", "The memory storage"),
            _ => continue,
        };

        if let Some(alert) = near_limit_alert(kind, Some(used_percent)) {
            let about = format!("{resource} of account {}", account.display_name());
            alerts.push(alert.about(about).for_stream(&account.name, "", ""));
        }
    }
    alerts
}
