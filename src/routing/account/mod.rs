//! The server's accounts, compiled for fast lookups: exports, imports, mappings and limits.
//!
//! *Read-only*, and shared by all shards. [`Accounts::with_changes`] builds the next version: it
//! compiles the changed accounts, and shares all others with the previous version.
//!
//! Messages cross from one account to another through imports:
//!
//! | import of | what happens | where |
//! |---|---|---|
//! | a stream | a subscription gets an import subscription in the exporter | `interest` |
//! | a service | a request goes to the exporter, and its response comes back | `services` |
//!
//! | file | contents |
//! |---|---|
//! | `compile`, `error` | building the next version, and the error for invalid accounts |
//! | `export` | the exports of an account, and the accounts that may import them |
//! | `stream`, `service` | stream imports and service imports |
//! | `links` | the reverse index from an account to its importers |
//! | `system_services` | the services of the system account that every account imports |
//! | `jetstream_api` | the import of the JetStream API of other servers |
//! | `connections` | an account's connection counts, local and remote |
//! | `pages` | a copy-on-write list that shares unchanged elements with earlier versions |
//!
//! Invariants
//! - An account can import only what another account exports to it.
//! - An account has the same [`AccountId`] in all versions, and the versions share its connection
//!   counts.
//! - This module knows nothing of subscriptions, messages or connections.
//!
//! `config` rejects import cycles, so this module does not check for them.

mod compile;
mod connections;
mod error;
mod export;
mod jetstream_api;
mod links;
mod pages;
mod service;
mod stream;
mod system_services;

#[cfg(test)]
mod tests;

use connections::Connections;
use export::Exports;
use links::Importers;
use pages::Pages;
use rpds::RedBlackTreeMapSync;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use system_services::SystemServices;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::Mappings;
use trunkline_configuration::model::{self, AccountLimits, JetstreamLimits, MessageTrace};

pub use connections::ConnectionChange;
pub use error::AccountError;
pub use export::{ExportId, ServiceExport};
pub use service::{ServiceImport, ServiceImports};
pub use stream::StreamImport;
pub use system_services::{HISTORY, LIST, SILENCE, importable_system_services};

/// All accounts of a server. Cloning is cheap, because clones share the accounts.
#[derive(Clone, Debug, Default)]
pub struct Accounts {
    /// Indexed by [`AccountId`].
    accounts: Pages<Account>,
    /// Indexed by the exporter's [`AccountId`].
    importers: Pages<Importers>,
    /// Other servers identify accounts by name.
    by_name: RedBlackTreeMapSync<Arc<str>, AccountId>,
    /// The configured name of the server's cluster, if it is in one.
    cluster: Option<Arc<str>>,
    cluster_role: ClusterRole,
    /// Whether the server has no JetStream of its own and uses a hub's, through the system account.
    uses_hub_jetstream: bool,
    system: AccountId,
    /// `None` for a server without a system account of its own.
    system_services: Option<Arc<SystemServices>>,
    /// The number of this version.
    version: u32,
    /// The accounts that differ from the previous version.
    changed: Arc<BTreeSet<AccountId>>,
    /// The names of the accounts that the next version adds ([`Accounts::prepare_successor`]).
    upcoming_names: Arc<OnceLock<BTreeMap<AccountId, String>>>,
}

/// The server's role in a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClusterRole {
    /// The server has no route port.
    #[default]
    None,
    /// The server routes messages, but has no JetStream.
    Plain,
    /// The server also replicates streams.
    Replicating,
}

/// A compiled account.
#[derive(Clone, Debug)]
pub struct Account {
    pub name: String,
    pub limits: AccountLimits,
    /// Subscriptions hold references to these imports. After a reload, an import lives until the
    /// shard has moved its subscriptions to the new version.
    pub stream_imports: Vec<Arc<StreamImport>>,
    pub services: Arc<ServiceImports>,
    pub mappings: Arc<Mappings>,
    /// The destination for traces of messages that carry a sampled trace context.
    pub message_trace: Option<MessageTrace>,
    /// `None` if the account has no JetStream.
    pub jetstream: Option<JetstreamLimits>,
    model: Arc<model::Account>,
    exports: Arc<Exports>,
    connections: Arc<Connections>,
    leafnodes: Arc<Connections>,
}

impl Accounts {
    #[inline]
    pub fn get(&self, account: AccountId) -> Option<&Account> {
        self.accounts.get(account.index())
    }

    /// The name of an account, or `$G` if there is no such account.
    pub fn name(&self, account: AccountId) -> &str {
        match self.get(account) {
            Some(account) => &account.name,
            None => self.upcoming_name(account).unwrap_or("$G"),
        }
    }

    #[cold]
    fn upcoming_name(&self, account: AccountId) -> Option<&str> {
        self.upcoming_names.get()?.get(&account).map(String::as_str)
    }

    /// Called when a shard switches to the `next` version. Shards that are still on this version
    /// may receive subscriptions for the new accounts, and need their names to propagate them to
    /// other servers.
    pub fn prepare_successor(&self, next: &Accounts) {
        if next.is_successor_of(self) {
            self.upcoming_names.get_or_init(|| {
                let added = next.changed.iter().filter(|id| self.get(**id).is_none());
                added.map(|id| (*id, next.name(*id).to_owned())).collect()
            });
        }
    }

    /// Looks up an account by name. A removed account keeps its name.
    pub fn find_by_name(&self, name: &[u8]) -> Option<AccountId> {
        self.by_name.get(std::str::from_utf8(name).ok()?).copied()
    }

    pub fn system(&self) -> AccountId {
        self.system
    }

    /// The stream imports from an account, each with the importing account.
    pub fn streams_from(
        &self,
        exporter: AccountId,
    ) -> impl Iterator<Item = (AccountId, &StreamImport)> {
        self.importers
            .get(exporter.index())
            .into_iter()
            .flat_map(|importers| &importers.streams)
            .filter_map(|id| {
                let stream = self.get(id.importer)?.stream_imports.get(id.index)?;
                Some((id.importer, &**stream))
            })
    }

    /// Looks up a service export. Returns `None` if the account's exports have changed since `id`
    /// was created.
    pub fn export(&self, id: ExportId) -> Option<&ServiceExport> {
        self.get(id.account)?.exports.service(id)
    }

    /// Whether `previous` is the previous version.
    pub fn is_successor_of(&self, previous: &Accounts) -> bool {
        self.version == previous.version.wrapping_add(1)
    }

    /// The accounts that changed since `previous`, or all accounts if `previous` is not the
    /// previous version.
    pub fn changed_since(&self, previous: &Accounts) -> Arc<BTreeSet<AccountId>> {
        if self.is_successor_of(previous) {
            Arc::clone(&self.changed)
        } else {
            Arc::new(self.iter().map(|(id, _)| id).collect())
        }
    }

    /// Whether an account has the same stream imports in both versions.
    pub fn has_same_stream_imports(&self, other_version: &Accounts, account: AccountId) -> bool {
        let [ours, theirs] = [self, other_version].map(|accounts| {
            let account = accounts.get(account).into_iter();
            account.flat_map(|account| account.model.stream_imports())
        });
        ours.eq(theirs)
    }

    /// Iterates over all accounts and their IDs.
    pub fn iter(&self) -> impl Iterator<Item = (AccountId, &Account)> {
        self.iter_from(AccountId::GLOBAL)
    }

    /// Iterates over the accounts with an ID of `first` or higher.
    pub fn iter_from(&self, first: AccountId) -> impl Iterator<Item = (AccountId, &Account)> {
        let accounts = self.accounts.iter_from(first.index());
        accounts.filter_map(|(index, account)| Some((AccountId::from_index(index)?, account)))
    }
}

impl Account {
    /// The definition from which this account was compiled.
    pub fn model(&self) -> &model::Account {
        &self.model
    }

    /// The human-readable name ([`model::Account::display_name`]).
    pub fn display_name(&self) -> &str {
        self.model.display_name()
    }

    /// The account's name as it appears in log lines.
    pub fn log_name(&self) -> String {
        match self.model.name_tag.as_str() {
            "" => self.name.clone(),
            tag => format!("{}/{tag}", self.name),
        }
    }

    /// The number of clients on all shards.
    pub fn connections(&self) -> u32 {
        self.connections.local_count()
    }

    /// The numbers of clients and leaf nodes across all servers, as counted against the limits.
    pub fn cluster_connection_counts(&self) -> [u32; 2] {
        [self.connections.total(), self.leafnodes.total()]
    }

    /// Counts a new client. Returns `false` if the account is at its limit.
    pub fn admit(&self) -> bool {
        self.connections.try_admit(self.connections_max())
    }

    /// Decrements the client count if it exceeds the limit, which a reload may have lowered.
    /// Returns whether it did.
    pub fn shed_excess(&self) -> bool {
        self.connections.shed_excess(self.connections_max())
    }

    /// Decrements the client count when a client leaves.
    pub fn release(&self) {
        self.connections.release();
    }

    /// The number of leaf node connections, inbound and outbound.
    pub fn leafnodes(&self) -> u32 {
        self.leafnodes.local_count()
    }

    /// Counts a new leaf node. Returns `false` if the account is at its limit.
    pub fn admit_leaf(&self) -> bool {
        self.leafnodes.try_admit(self.leafnodes_max())
    }

    /// Like [`Account::shed_excess`], for leaf nodes.
    pub fn shed_excess_leaf(&self) -> bool {
        self.leafnodes.shed_excess(self.leafnodes_max())
    }

    pub fn release_leaf(&self) {
        self.leafnodes.release();
    }

    /// Sets the number of leaf nodes on other servers, which count against the limit.
    pub fn set_remote_leafnodes(&self, count: u32) {
        self.leafnodes.set_remote(count);
    }

    /// Sets the number of clients on other servers, which count against the limit.
    pub fn set_remote_connections(&self, count: u32) {
        self.connections.set_remote(count);
    }

    /// The number of local clients in excess of the limit.
    pub fn excess_clients(&self) -> u32 {
        let max = self.connections_max();
        max.map_or(0, |max| self.connections().saturating_sub(max))
    }

    /// The number of local leaf nodes in excess of the limit.
    pub fn excess_leafnodes(&self) -> u32 {
        let max = self.leafnodes_max();
        max.map_or(0, |max| self.leafnodes().saturating_sub(max))
    }

    /// Whether the account has clients or leaf nodes on this server.
    pub fn is_in_use(&self) -> bool {
        self.connections() > 0 || self.leafnodes() > 0
    }

    fn connections_max(&self) -> Option<u32> {
        self.connections.local_limit(self.limits.connections_max)
    }

    fn leafnodes_max(&self) -> Option<u32> {
        self.leafnodes.local_limit(self.limits.leafnodes_max)
    }
}
