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
use super::links::update_importers;
use super::service::{ServiceImport, ServiceImports};
use super::stream::StreamImport;
use super::system_services::SystemServices;
use super::{Account, Accounts, ClusterRole};
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{Destination, Mappings};
use trunkline_configuration::model::{self, ImportKind};

enum CompiledImport {
    Stream(StreamImport),
    Service(ServiceImport),
}

impl Accounts {
    /// Compiles all accounts of a server. The index of an account is its [`AccountId`].
    ///
    /// # Errors
    /// If an account is invalid.
    pub fn compile(
        accounts: &[model::Account],
        system: AccountId,
    ) -> Result<Accounts, AccountError> {
        Accounts::compile_in_cluster(None, ClusterRole::None, false, accounts, system)
    }

    /// Compiles the accounts of a server in `cluster`. `uses_hub_jetstream` is set on a leaf node
    /// that uses its hub's JetStream.
    ///
    /// # Errors
    /// If an account is invalid.
    pub fn compile_in_cluster(
        cluster: Option<&str>,
        cluster_role: ClusterRole,
        uses_hub_jetstream: bool,
        accounts: &[model::Account],
        system: AccountId,
    ) -> Result<Accounts, AccountError> {
        let empty = Accounts {
            system,
            cluster: cluster.map(Arc::from),
            cluster_role,
            uses_hub_jetstream,
            ..Accounts::default()
        };
        empty.with_changes(&empty.find_changes(accounts))
    }

    pub(super) fn has_routes(&self) -> bool {
        self.cluster_role != ClusterRole::None
    }

    /// Returns the entries of `accounts` that are new or changed. An account's index is its
    /// [`AccountId`].
    pub fn find_changes<'a>(
        &self,
        accounts: &'a [model::Account],
    ) -> Vec<(AccountId, &'a model::Account)> {
        accounts
            .iter()
            .enumerate()
            .filter_map(|(index, account)| Some((AccountId::from_index(index)?, account)))
            .filter(|(id, account)| self.get(*id).is_none_or(|old| *old.model != **account))
            .collect()
    }

    /// Builds the next version by applying `changes`, as returned by `find_changes`. A removed
    /// account remains as an empty placeholder ([`model::Account::is_removed`]).
    ///
    /// # Errors
    /// If a changed account is invalid, or no longer exports something that another account
    /// imports.
    pub fn with_changes(
        &self,
        changes: &[(AccountId, &model::Account)],
    ) -> Result<Accounts, AccountError> {
        let mut next = self.clone();
        next.version = self.version.wrapping_add(1);
        next.upcoming_names = Arc::default();

        // Compile all but the imports, and find the accounts whose imports are affected.
        let changed: BTreeSet<AccountId> = changes.iter().map(|(id, _)| *id).collect();
        let mut to_recompile_imports = changed.clone();
        for (id, model) in changes {
            let previous = self.get(*id);
            let account = next.compile_without_imports(*id, model, previous)?;
            let exports_changed =
                previous.is_some_and(|previous| !Arc::ptr_eq(&previous.exports, &account.exports));
            if previous.is_none_or(|previous| previous.name != account.name) {
                next.by_name.insert_mut(account.name.as_str().into(), *id);
            }
            next.accounts.set(id.index(), account);

            if exports_changed && let Some(importers) = self.importers.get(id.index()) {
                to_recompile_imports.extend(importers.accounts());
            }
            if exports_changed && *id == self.system && self.exports_jetstream() {
                // Any account may import the JetStream API from the system account.
                to_recompile_imports.extend(self.iter().map(|(id, _)| id));
            }
        }

        // All exports are known, so imports can be resolved in any order.
        for id in to_recompile_imports {
            let Some(account) = next.get(id) else {
                continue;
            };
            let model = Arc::clone(&account.model);
            let (streams, services) = next.compile_imports(id, &model)?;
            if let Some(account) = next.accounts.get_mut(id.index()) {
                account.stream_imports = streams;
                account.services = Arc::new(services);
            }
        }

        update_importers(
            &mut next.importers,
            &self.accounts,
            &next.accounts,
            &changed,
        );
        next.changed = Arc::new(changed);
        Ok(next)
    }

    /// Compiles an account without its imports.
    fn compile_without_imports(
        &mut self,
        id: AccountId,
        model: &model::Account,
        previous: Option<&Account>,
    ) -> Result<Account, AccountError> {
        let mappings = match previous {
            Some(old) if old.model.mappings == model.mappings => Arc::clone(&old.mappings),
            _ => Arc::new(mappings(model, self.cluster.as_deref())?),
        };
        let exports = match previous {
            Some(old) if old.model.exports == model.exports => Arc::clone(&old.exports),
            _ => Arc::new(self.compile_exports(id, model)),
        };

        Ok(Account {
            name: model.name.clone(),
            limits: model.limits,
            stream_imports: Vec::new(),
            services: Arc::default(),
            mappings,
            message_trace: model.message_trace.clone(),
            jetstream: model.jetstream,
            model: Arc::new(model.clone()),
            exports,
            leafnodes: previous.map_or_default(|old| Arc::clone(&old.leafnodes)),
            connections: previous.map_or_default(|old| Arc::clone(&old.connections)),
        })
    }

    /// Compiles an account's exports. Those of the system account include the built-in services,
    /// whose shared imports are replaced to match.
    fn compile_exports(&mut self, id: AccountId, model: &model::Account) -> Exports {
        let mut exports = Exports::new(model, self.version);
        if id == self.system && self.system_services.is_some() {
            let services = SystemServices::new(id, &mut exports, self.has_routes());
            self.system_services = Some(Arc::new(services));
        }
        if id == self.system && self.exports_jetstream() {
            jetstream_api::add_api_export(&mut exports);
        }
        exports
    }

    fn compile_imports(
        &self,
        importer: AccountId,
        account: &model::Account,
    ) -> Result<(Vec<Arc<StreamImport>>, ServiceImports), AccountError> {
        let mut streams = Vec::new();
        let mut services = ServiceImports::default();
        for import in &account.imports {
            match self.compile_import(importer, &account.name, import) {
                Ok(CompiledImport::Stream(stream)) => streams.push(Arc::new(stream)),
                Ok(CompiledImport::Service(service)) => services.add(service),
                // The account comes from a JWT, so the account loader has already validated the
                // import. A bug in the loader must not break other accounts.
                Err(reason) if account.token.is_some() => debug_assert!(false, "{reason}"),
                Err(reason) => return Err(AccountError::in_import(account, import, &reason)),
            }
        }

        if let Some(import) = self.jetstream_import(importer, account, &services) {
            services.add(import);
        }
        Ok((streams, services))
    }

    /// Compiles one import of the account `importer`, which is named `name`. The error is the
    /// reason why the import is invalid.
    fn compile_import(
        &self,
        importer: AccountId,
        name: &str,
        import: &model::Import,
    ) -> Result<CompiledImport, String> {
        let exporter = self.get(import.from).ok_or("there is no such account")?;
        let exports = &exporter.exports;

        let compiled = match &import.kind {
            ImportKind::Stream { to } => {
                if !exports.allows_stream_import(&import.subject, importer, name) {
                    return Err("the stream is not exported to this account".to_owned());
                }
                StreamImport::compile(import, to.as_deref()).map(CompiledImport::Stream)
            }
            ImportKind::Service { to, share } => {
                let Some(index) = exports.service_for(&import.subject, importer, name) else {
                    return Err("the service is not exported to this account".to_owned());
                };
                let export = ExportId::new(import.from, index, exports);
                ServiceImport::compile(import, to.as_deref(), *share, export)
                    .map(CompiledImport::Service)
            }
        };
        compiled.map_err(|error| error.to_string())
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
