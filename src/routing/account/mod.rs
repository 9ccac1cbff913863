//! The accounts of the server, compiled for fast look-ups: exports, imports, mappings and limits.
//!
//! *Read-only*, and shared by all shards. [`Accounts::with`] makes the next version: it compiles
//! the accounts that have changed, and shares all others with the previous version.
//!
//! Messages pass from one account to another through imports:
//!
//! | import of | what happens | where |
//! |---|---|---|
//! | a stream | a subscription gets an import subscription in the exporting account | `interest` |
//! | a service | a request goes to the exporting account, its response comes back | `services` |
//!
//! | file | what it has |
//! |---|---|
//! | `compile`, `error` | the making of the next version, and the error for invalid accounts |
//! | `export` | the exports of an account, and the accounts that may import them |
//! | `stream`, `service` | stream imports and service imports |
//! | `links` | the accounts that import from an account |
//! | `system_services` | the services of the system account that every account imports |
//! | `jetstream_api` | the import of the JetStream API of other servers |
//! | `connections` | the count of an account's clients, here and on other servers |
//! | `pages` | a list that shares its unchanged elements with earlier versions |
//!
//! Invariants
//! - An account can import only what another account exports to it.
//! - An account has the same [`AccountId`] in all versions, and the versions share the count of its
//!   clients.
//! - This module knows no subscriptions, messages or connections.
//!
//! `config` refuses imports that form a cycle, so this module does not look for them.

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

pub use connections::Change;
pub use error::AccountError;
pub use export::{ExportId, ServiceExport};
pub use service::{ServiceImport, ServiceImports};
pub use stream::StreamImport;
pub use system_services::{HISTORY, SILENCE, importable_system_services};

/// All accounts of a server. A clone shares them, and is cheap.
#[derive(Clone, Debug, Default)]
pub struct Accounts {
    /// By [`AccountId`].
    accounts: Pages<Account>,
    /// By the [`AccountId`] of the exporter.
    importers: Pages<Importers>,
    /// Other servers know accounts by their names.
    by_name: RedBlackTreeMapSync<Arc<str>, AccountId>,
    /// The configured name of the server's cluster, if it is in one.
    cluster: Option<Arc<str>>,
    routes: Routes,
    /// The server has no JetStream, and asks that of a hub through the system account.
    asks_hub: bool,
    system: AccountId,
    /// `None` for a server without a system account of its own.
    system_services: Option<Arc<SystemServices>>,
    /// The number of this version.
    version: u32,
    /// The accounts that are not the same as in the previous version.
    changed: Arc<BTreeSet<AccountId>>,
    /// The names of the accounts that the next version adds ([`Accounts::give_way_to`]).
    coming: Arc<OnceLock<BTreeMap<AccountId, String>>>,
}

/// What a server does with other servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Routes {
    /// It has no port for routes.
    #[default]
    None,
    /// It routes messages, and has no JetStream.
    Plain,
    /// It also replicates streams.
    Replicating,
}

/// One account.
#[derive(Clone, Debug)]
pub struct Account {
    pub name: String,
    pub limits: AccountLimits,
    /// Subscriptions hold references to these imports. After a reload, an import lives until the
    /// shard has moved its subscriptions to the new version.
    pub streams: Vec<Arc<StreamImport>>,
    pub services: Arc<ServiceImports>,
    pub mappings: Arc<Mappings>,
    /// Where the traces of messages with a sampled trace context go.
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
            None => self.coming_name(account).unwrap_or("$G"),
        }
    }

    #[cold]
    fn coming_name(&self, account: AccountId) -> Option<&str> {
        self.coming.get()?.get(&account).map(String::as_str)
    }

    /// A shard goes on with the `next` version. The shards that still have this one may hear of
    /// subscriptions in its new accounts, and must name these on their links.
    pub fn give_way_to(&self, next: &Accounts) {
        if next.succeeds(self) {
            self.coming.get_or_init(|| {
                let new = next.changed.iter().filter(|id| self.get(**id).is_none());
                new.map(|id| (*id, next.name(*id).to_owned())).collect()
            });
        }
    }

    /// The account with this name. An account that was removed keeps its name.
    pub fn named(&self, name: &[u8]) -> Option<AccountId> {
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
        let importers = self.importers.get(exporter.index());
        let streams = importers
            .into_iter()
            .flat_map(|importers| &importers.streams);
        streams.filter_map(|(importer, place)| {
            let stream = self.get(*importer)?.streams.get(*place)?;
            Some((*importer, &**stream))
        })
    }

    /// The export of a service. `None` if the exports of the account have changed.
    pub fn export(&self, id: ExportId) -> Option<&ServiceExport> {
        self.get(id.account)?.exports.service(id)
    }

    /// Whether `before` is the previous version.
    pub fn succeeds(&self, before: &Accounts) -> bool {
        self.version == before.version.wrapping_add(1)
    }

    /// The accounts that differ from those `before`. If `before` is not the previous version, these
    /// are all accounts.
    pub fn changed_since(&self, before: &Accounts) -> Arc<BTreeSet<AccountId>> {
        if self.succeeds(before) {
            Arc::clone(&self.changed)
        } else {
            Arc::new(self.iter().map(|(id, _)| id).collect())
        }
    }

    /// Whether an account has the same stream imports in both versions.
    pub fn has_streams_like(&self, other: &Accounts, account: AccountId) -> bool {
        let [one, other] = [self, other].map(|accounts| {
            let account = accounts.get(account).into_iter();
            account.flat_map(|account| account.model.streams())
        });
        one.eq(other)
    }

    /// All accounts with their numbers.
    pub fn iter(&self) -> impl Iterator<Item = (AccountId, &Account)> {
        self.iter_from(AccountId::GLOBAL)
    }

    /// The accounts with this number and higher ones.
    pub fn iter_from(&self, first: AccountId) -> impl Iterator<Item = (AccountId, &Account)> {
        let accounts = self.accounts.iter_from(first.index());
        accounts.filter_map(|(index, account)| Some((AccountId::at(index)?, account)))
    }
}

impl Account {
    /// The account before it was compiled.
    pub fn model(&self) -> &model::Account {
        &self.model
    }

    /// The account for people ([`model::Account::tag`]).
    pub fn tag(&self) -> &str {
        self.model.tag()
    }

    /// The account in log lines.
    pub fn label(&self) -> String {
        match self.model.name_tag.as_str() {
            "" => self.name.clone(),
            tag => format!("{}/{tag}", self.name),
        }
    }

    /// The number of clients on all shards.
    pub fn connections(&self) -> u32 {
        self.connections.count()
    }

    /// Its clients and its leaf nodes on all servers, as its limits count them.
    pub fn peers_everywhere(&self) -> [u32; 2] {
        [self.connections.total(), self.leafnodes.total()]
    }

    /// Counts a new client. `false` if the account is at its limit.
    pub fn admit(&self) -> bool {
        self.connections.admit(self.connections_max())
    }

    /// Stops counting a client if the account is above its limit, which a reload may have lowered.
    /// Returns whether it was.
    pub fn give_way(&self) -> bool {
        self.connections.give_way(self.connections_max())
    }

    /// Stops counting a client.
    pub fn dismiss(&self) {
        self.connections.dismiss();
    }

    /// The number of leaf nodes, in both directions.
    pub fn leafnodes(&self) -> u32 {
        self.leafnodes.count()
    }

    /// Counts a new leaf node. `false` if the account is at its limit.
    pub fn admit_leaf(&self) -> bool {
        self.leafnodes
            .admit(self.leafnodes.share_of(self.limits.leafnodes_max))
    }

    /// As [`Account::give_way`].
    pub fn leaf_gives_way(&self) -> bool {
        self.leafnodes
            .give_way(self.leafnodes.share_of(self.limits.leafnodes_max))
    }

    pub fn dismiss_leaf(&self) {
        self.leafnodes.dismiss();
    }

    /// Sets the number of leaf nodes on other servers. They count for the limit.
    pub fn set_remote_leafnodes(&self, count: u32) {
        self.leafnodes.set_remote(count);
    }

    /// Sets the number of clients on other servers. They count for the limit.
    pub fn set_remote_connections(&self, count: u32) {
        self.connections.set_remote(count);
    }

    /// How many clients of this server are above the limit.
    pub fn surplus(&self) -> u32 {
        let max = self.connections_max();
        max.map_or(0, |max| self.connections().saturating_sub(max))
    }

    /// How many leaf nodes of this server are above the limit.
    pub fn leaf_surplus(&self) -> u32 {
        let max = self.leafnodes.share_of(self.limits.leafnodes_max);
        max.map_or(0, |max| self.leafnodes().saturating_sub(max))
    }

    /// Whether it has clients or leaf nodes on this server.
    pub fn is_in_use(&self) -> bool {
        self.connections() > 0 || self.leafnodes() > 0
    }

    fn connections_max(&self) -> Option<u32> {
        self.connections.share_of(self.limits.connections_max)
    }
}
