//! The accounts that are in memory.
//!
//! A new JWT rebuilds its own account. It rebuilds that account's importers only if the exports or
//! signing keys changed.

use super::account::AccountBuilder;
use super::reserved_storage::ReservedStorage;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use trunkline_base::ids::AccountId;
use trunkline_configuration::config::Options;
use trunkline_configuration::config::crossings::{ExportIndex, Imports};
use trunkline_configuration::model::{Account, TrustedAccount};

#[derive(Debug)]
pub(super) struct LoadedAccounts {
    /// Indexed by account ID, which is stable for the lifetime of the process.
    accounts: Vec<Account>,
    ids: HashMap<String, AccountId>,
    /// The importers of each account, by the exporter's key. The exporter need not be loaded.
    importers: HashMap<String, BTreeSet<AccountId>>,
    export_index: ExportIndex,
    imports: Imports,
    reserved: ReservedStorage,
    /// Accounts to rebuild, each with the version that the shards currently have.
    outdated: BTreeMap<AccountId, Account>,
    /// The times at which imports may resolve differently, indexed by time and by account.
    timers: BTreeSet<(i64, AccountId)>,
    timer_by_account: BTreeMap<AccountId, i64>,
}

/// An account that a rebuild has changed.
pub(super) struct ChangedAccount {
    pub(super) id: AccountId,
    pub(super) previous: Account,
    pub(super) account: Account,
}

impl LoadedAccounts {
    pub(super) fn new(options: &Options) -> LoadedAccounts {
        let names = options.accounts.iter().map(|account| account.name.clone());
        LoadedAccounts {
            accounts: options.accounts.clone(),
            ids: names.zip((0..).map(AccountId)).collect(),
            importers: HashMap::new(),
            export_index: ExportIndex::new(!options.no_system_account),
            imports: Imports::default(),
            reserved: ReservedStorage::default(),
            outdated: BTreeMap::new(),
            timers: BTreeSet::new(),
            timer_by_account: BTreeMap::new(),
        }
    }

    pub(super) fn token(&self, key: &str) -> Option<&Arc<TrustedAccount>> {
        self.accounts[self.ids.get(key)?.index()].token.as_ref()
    }

    pub(super) fn keys(&self) -> Vec<String> {
        let loaded = self
            .accounts
            .iter()
            .filter(|account| account.token.is_some());
        loaded.map(|account| account.name.clone()).collect()
    }

    pub(super) fn has_importers(&self, key: &str) -> bool {
        self.importers.contains_key(key)
    }

    /// Sets an account's JWT, or removes the account. Returns `false` if account IDs are exhausted.
    pub(super) fn set_token(&mut self, key: &str, token: Option<Arc<TrustedAccount>>) -> bool {
        let previous = self.token(key).cloned();
        if previous == token {
            return true;
        }
        let Some(id) = self.id_for(key) else {
            return false;
        };

        self.mark_outdated(id);
        // Rebuild the importers only if the part that they depend on has changed.
        if previous.as_deref().map(exported_surface) != token.as_deref().map(exported_surface) {
            for importer in self.importers.get(key).cloned().unwrap_or_default() {
                self.mark_outdated(importer);
            }
        }

        // Register the account with its new exporters instead of its old ones.
        for exporter in previous.iter().flat_map(|previous| previous.exporters()) {
            let importers = self.importers.get_mut(exporter);
            if importers.is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
                self.importers.remove(exporter);
            }
        }
        for exporter in token.iter().flat_map(|token| token.exporters()) {
            let importers = self.importers.entry(exporter.to_owned()).or_default();
            importers.insert(id);
        }
        self.accounts[id.index()].token = token;
        true
    }

    /// Marks an account to be rebuilt from its current JWT.
    pub(super) fn mark_for_rebuild(&mut self, key: &str) {
        if let Some(id) = self.ids.get(key) {
            self.mark_outdated(*id);
        }
    }

    pub(super) fn deadline(&self) -> Option<i64> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// The accounts whose imports are due to be resolved again.
    pub(super) fn due_keys(&self, now: i64) -> Vec<String> {
        let due = self.timers.range(..=(now, AccountId::MAX));
        due.map(|(_, id)| self.accounts[id.index()].name.clone())
            .collect()
    }

    /// Rebuilds the outdated accounts, and returns those that changed.
    pub(super) fn rebuild(&mut self, options: &Options, now: i64) -> Vec<ChangedAccount> {
        let outdated = std::mem::take(&mut self.outdated);

        // Add all exports before any import, so that the order of the accounts does not matter.
        for id in outdated.keys().copied() {
            self.clear_account(id);
            let account = &mut self.accounts[id.index()];
            match account.token.clone() {
                Some(token) => self.builder(id, &token, now).build_without_imports(options),
                None => {
                    // Releasing storage cannot fail.
                    let _ = self.reserved.update(account.jetstream, None, None);
                    *account = removed_account(&account.name);
                }
            }
        }

        for id in outdated.keys().copied() {
            let Some(token) = self.accounts[id.index()].token.clone() else {
                continue;
            };
            if let Some(at) = self.builder(id, &token, now).add_imports(options) {
                self.timers.insert((at, id));
                self.timer_by_account.insert(id, at);
            }
        }

        outdated
            .into_iter()
            .filter(|(id, previous)| self.accounts[id.index()] != *previous)
            .map(|(id, previous)| ChangedAccount {
                id,
                previous,
                account: self.accounts[id.index()].clone(),
            })
            .collect()
    }

    fn builder<'a>(
        &'a mut self,
        id: AccountId,
        token: &'a Arc<TrustedAccount>,
        now: i64,
    ) -> AccountBuilder<'a> {
        AccountBuilder {
            id,
            token,
            accounts: &mut self.accounts,
            ids: &self.ids,
            export_index: &mut self.export_index,
            imports: &mut self.imports,
            reserved: &mut self.reserved,
            now,
        }
    }

    /// Forgets the exports, the imports and the timer of an account.
    fn clear_account(&mut self, id: AccountId) {
        self.export_index.remove_account(id);
        self.imports
            .replace::<()>(&mut self.accounts, id, Vec::new());
        if let Some(at) = self.timer_by_account.remove(&id) {
            self.timers.remove(&(at, id));
        }
    }

    fn mark_outdated(&mut self, id: AccountId) {
        self.outdated
            .entry(id)
            .or_insert_with(|| self.accounts[id.index()].clone());
    }

    fn id_for(&mut self, key: &str) -> Option<AccountId> {
        if let Some(id) = self.ids.get(key) {
            return Some(*id);
        }
        let id = AccountId::from_index(self.accounts.len())?;
        self.ids.insert(key.to_owned(), id);
        self.accounts.push(removed_account(key));
        Some(id)
    }
}

/// The part of a JWT that affects other accounts' imports.
fn exported_surface(token: &TrustedAccount) -> impl PartialEq {
    let claims = &token.claims.claims;
    (&claims.exports, &claims.signing_keys, token.is_strict)
}

/// A placeholder that keeps the ID of an account that is removed or not built yet.
fn removed_account(key: &str) -> Account {
    Account {
        name: key.to_owned(),
        is_removed: true,
        ..Account::default()
    }
}
