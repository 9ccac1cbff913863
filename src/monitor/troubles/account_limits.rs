//! The usage of each account limit, and alerts for limits that are nearly reached.
//!
//! Connections and leaf nodes are counted across all servers. For streams, a clustered server sees
//! only those in its own snapshot, so the console sums the usage of all servers.

use super::census::Census;
use super::rules::{Trouble, near, percent};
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
    pub fn of(self, account: &Account) -> Option<u64> {
        let own = &account.limits;
        let jetstream = account.jetstream.as_ref();
        let most = match self {
            Limit::Connections => own.connections_max?.into(),
            Limit::LeafNodes => own.leafnodes_max?.into(),
            Limit::Subscriptions => own.subscriptions_max?.into(),
            Limit::Payload => own.payload_max?.into(),
            Limit::Streams => Some(jetstream?.max_streams).filter(|most| *most > 0)?,
            Limit::Consumers => Some(jetstream?.max_consumers).filter(|most| *most > 0)?,
            Limit::Files => jetstream?.max_storage,
            Limit::Memory => jetstream?.max_memory,
        };
        // A negative value means unlimited.
        u64::try_from(most).ok()
    }
}

/// The resources used by an account's streams.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stored {
    pub streams: u64,
    /// The highest consumer count of any one stream, because the limit applies per stream.
    pub consumers: u64,
    /// This and `memory_bytes` count every replica.
    pub file_bytes: u64,
    pub memory_bytes: u64,
    /// The stored bytes, counting each stream once, regardless of replicas.
    pub bytes: u64,
}

pub fn stored(census: &Census) -> BTreeMap<&str, Stored> {
    let mut all: BTreeMap<&str, Stored> = BTreeMap::new();
    for stream in census.streams.iter().map(|row| &row.shown) {
        let own = all.entry(&stream.account).or_default();
        own.streams += 1;
        own.consumers = own.consumers.max(stream.consumers as u64);
        own.bytes += stream.bytes;
        let bytes = stream.bytes.saturating_mul(stream.replicas.unsigned_abs());
        if stream.is_in_memory() {
            own.memory_bytes += bytes;
        } else {
            own.file_bytes += bytes;
        }
    }
    all
}

/// The numbers of an account's clients and leaf nodes, across all servers.
fn peers(context: &MonitorContext, id: AccountId) -> [u64; 2] {
    let account = context.server_state.accounts.get(id);
    account.map_or([0; 2], |it| it.cluster_connection_counts().map(u64::from))
}

/// The percentage used of each measurable limit of each account.
pub(crate) fn percents<'a>(
    context: &'a MonitorContext,
    census: &Census,
) -> Vec<(&'a Account, Limit, u64)> {
    let stored = stored(census);
    let mut all = Vec::new();
    for (id, account) in context.accounts() {
        let own = stored.get(&*account.name).copied().unwrap_or_default();
        let [connections, leaf_nodes] = peers(context, id);
        for (limit, used) in [
            (Limit::Connections, connections),
            (Limit::LeafNodes, leaf_nodes),
            (Limit::Streams, own.streams),
            (Limit::Consumers, own.consumers),
            (Limit::Files, own.file_bytes),
            (Limit::Memory, own.memory_bytes),
        ] {
            let used = limit.of(account).and_then(|most| percent(used, most));
            all.extend(used.map(|used| (account, limit, used)));
        }
    }
    all
}

/// Alerts for connection and storage limits that are nearly reached. It is normal for an account to
/// use exactly its quota of streams, consumers or leaf nodes, so those limits raise an alert only
/// when an attempt to exceed them is rejected.
pub(super) fn troubles(context: &MonitorContext, census: &Census) -> Vec<Trouble> {
    let troubles = percents(context, census).into_iter();
    let troubles = troubles.filter_map(|(account, limit, used)| {
        let (trouble, what) = match limit {
            Limit::Connections => (near("max_connections", Some(used))?, "max_connections"),
            Limit::Files => (near("account_full", Some(used))?, "The file storage"),
            Limit::Memory => (near("account_full", Some(used))?, "The memory storage"),
            _ => return None,
        };
        let about = format!("{what} of account {}", account.tag());
        Some(trouble.about(about).of(&account.name, "", ""))
    });
    troubles.collect()
}
