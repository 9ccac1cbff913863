//! Compiles changed accounts, and makes the next version of all accounts. *Control path.*
//!
//! 1. Compile the exports, mappings and limits of the changed accounts.
//! 2. Compile the imports of these accounts. Do the same for accounts that import from an account
//!    whose exports have changed. All exports are known by now, so the order of the accounts does
//!    not matter.
//!
//! The cost depends on the changed accounts and their importers only.

use super::error::AccountError;
use super::export::{ExportId, Exports};
use super::jetstream_api;
use super::links::relink;
use super::service::{ServiceImport, ServiceImports};
use super::stream::StreamImport;
use super::system_services::SystemServices;
use super::{Account, Accounts, Routes};
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{Destination, Mappings};
use trunkline_configuration::model::{self, ImportKind};

impl Accounts {
    /// Compiles all accounts of a server. The index of an account is its [`AccountId`].
    ///
    /// # Errors
    /// If an account is invalid.
    pub fn compile(
        accounts: &[model::Account],
        system: AccountId,
    ) -> Result<Accounts, AccountError> {
        Accounts::compile_in(None, Routes::None, false, accounts, system)
    }

    /// Compiles the accounts of a server in `cluster`. `asks_hub` is set on a leaf node that uses
    /// its hub's JetStream.
    ///
    /// # Errors
    /// If an account is invalid.
    pub fn compile_in(
        cluster: Option<&str>,
        routes: Routes,
        asks_hub: bool,
        accounts: &[model::Account],
        system: AccountId,
    ) -> Result<Accounts, AccountError> {
        let empty = Accounts {
            system,
            cluster: cluster.map(Arc::from),
            routes,
            asks_hub,
            ..Accounts::default()
        };
        empty.with(&empty.changes(accounts))
    }

    pub(super) fn has_routes(&self) -> bool {
        self.routes != Routes::None
    }

    /// Returns the entries of `accounts` that are new or changed. An account's index is its
    /// [`AccountId`].
    pub fn changes<'a>(
        &self,
        accounts: &'a [model::Account],
    ) -> Vec<(AccountId, &'a model::Account)> {
        let numbered = accounts.iter().enumerate();
        let numbered =
            numbered.filter_map(|(index, account)| Some((AccountId::at(index)?, account)));
        let is_same = |id: AccountId, account: &model::Account| {
            self.get(id).is_some_and(|before| *before.model == *account)
        };
        numbered
            .filter(|(id, account)| !is_same(*id, account))
            .collect()
    }

    /// Builds the next version by applying `changes`, as returned by `find_changes`. A removed
    /// account remains as an empty placeholder ([`model::Account::is_removed`]).
    ///
    /// # Errors
    /// If a changed account is invalid, or no longer exports something that another account
    /// imports.
    pub fn with(&self, changes: &[(AccountId, &model::Account)]) -> Result<Accounts, AccountError> {
        let mut next = self.clone();
        next.version = self.version.wrapping_add(1);
        next.coming = Arc::default();
        let changed: BTreeSet<AccountId> = changes.iter().map(|(id, _)| *id).collect();
        let mut to_link = changed.clone();
        for (id, model) in changes {
            let before = self.get(*id);
            let account = next.compile_own(*id, model, before)?;
            let has_other_exports =
                before.is_some_and(|before| !Arc::ptr_eq(&before.exports, &account.exports));
            if before.is_none_or(|before| before.name != account.name) {
                next.by_name.insert_mut(account.name.as_str().into(), *id);
            }
            next.accounts.set(id.index(), account);
            if has_other_exports && let Some(importers) = self.importers.get(id.index()) {
                to_link.extend(importers.accounts());
            }
            if has_other_exports && *id == self.system && self.exports_jetstream() {
                // Any account may import the JetStream API from the system account.
                to_link.extend(self.iter_from(AccountId::GLOBAL).map(|(id, _)| id));
            }
        }
        for id in to_link {
            let Some(account) = next.get(id) else {
                continue;
            };
            let model = Arc::clone(&account.model);
            let (streams, services) = next.compile_imports(id, &model)?;
            if let Some(account) = next.accounts.get_mut(id.index()) {
                account.streams = streams;
                account.services = Arc::new(services);
            }
        }
        relink(
            &mut next.importers,
            &self.accounts,
            &next.accounts,
            &changed,
        );
        next.changed = Arc::new(changed);
        Ok(next)
    }

    /// Compiles an account without its imports.
    fn compile_own(
        &mut self,
        id: AccountId,
        model: &model::Account,
        before: Option<&Account>,
    ) -> Result<Account, AccountError> {
        let kept = before.filter(|before| before.model.mappings == model.mappings);
        let mappings = match kept {
            Some(before) => Arc::clone(&before.mappings),
            None => Arc::new(mappings(model, self.cluster.as_deref())?),
        };
        let kept = before.filter(|before| before.model.exports == model.exports);
        let exports = match kept {
            Some(before) => Arc::clone(&before.exports),
            None => {
                let mut exports = Exports::new(model, self.version);
                if id == self.system && self.system_services.is_some() {
                    let services = SystemServices::new(id, &mut exports, self.has_routes());
                    self.system_services = Some(Arc::new(services));
                }
                if id == self.system && self.exports_jetstream() {
                    jetstream_api::export(&mut exports);
                }
                Arc::new(exports)
            }
        };
        Ok(Account {
            name: model.name.clone(),
            limits: model.limits,
            streams: Vec::new(),
            services: Arc::default(),
            mappings,
            message_trace: model.message_trace.clone(),
            jetstream: model.jetstream,
            model: Arc::new(model.clone()),
            exports,
            leafnodes: before
                .map(|before| Arc::clone(&before.leafnodes))
                .unwrap_or_default(),
            connections: before
                .map(|before| Arc::clone(&before.connections))
                .unwrap_or_default(),
        })
    }

    fn compile_imports(
        &self,
        importer: AccountId,
        account: &model::Account,
    ) -> Result<(Vec<Arc<StreamImport>>, ServiceImports), AccountError> {
        let mut streams = Vec::new();
        let mut services = ServiceImports::default();
        let mut add = |import: &model::Import| {
            let refused = |why: &str| AccountError::new(account, import, why);
            let exporter = self.get(import.from);
            let exporter = exporter.ok_or_else(|| refused("there is no such account"))?;
            let exports = &exporter.exports;
            match &import.kind {
                ImportKind::Stream { to } => {
                    if !exports.stream_is_for(&import.subject, importer, &account.name) {
                        return Err(refused("the stream is not exported to this account"));
                    }
                    let stream = StreamImport::compile(import, to.as_deref());
                    let stream = stream.map_err(|error| refused(&error.to_string()))?;
                    streams.push(Arc::new(stream));
                }
                ImportKind::Service { to, share } => {
                    let export = exports.service_for(&import.subject, importer, &account.name);
                    let export = export
                        .ok_or_else(|| refused("the service is not exported to this account"))?;
                    let export = ExportId::new(import.from, export, exports);
                    let service = ServiceImport::compile(import, to.as_deref(), *share, export);
                    services.add(service.map_err(|error| refused(&error.to_string()))?);
                }
            }
            Ok(())
        };
        for import in &account.imports {
            let added = add(import);
            match account.token {
                // The account comes from a JWT, so the account loader has already validated the
                // import. A bug in the loader must not break other accounts.
                Some(_) => debug_assert!(added.is_ok(), "{added:?}"),
                None => added?,
            }
        }
        if let Some(import) = self.import_of_jetstream(importer, account, &services) {
            services.add(import);
        }
        Ok((streams, services))
    }
}

fn mappings(account: &model::Account, cluster: Option<&str>) -> Result<Mappings, AccountError> {
    let mut mappings = Mappings::default();
    for mapping in &account.mappings {
        let destinations = mapping.destinations.iter().map(|destination| Destination {
            subject: &destination.subject,
            weight: destination.weight,
            cluster: destination.cluster.as_deref(),
        });
        let destinations: Vec<_> = destinations.collect();
        mappings
            .add(&mapping.source, &destinations, cluster)
            .map_err(|error| {
                AccountError::in_mapping(account, &mapping.source, &error.to_string())
            })?;
    }
    Ok(mappings)
}
