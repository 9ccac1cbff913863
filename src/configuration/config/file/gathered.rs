//! Collects the contents of a file's blocks, then resolves the settings that span several blocks.
//!
//! *Control path.* No I/O.
//!
//! - An account keeps its [`AccountId`] across reloads, because the existing accounts are
//!   registered first.
//! - The order of blocks in a file does not matter.

use super::accounts::PendingAccount;
use super::{Positioned, Reader, callout, leafnodes, operators};
use crate::config::language::Position;
use crate::config::quote_value;
use crate::model::{Account, Credentials, Permissions, User};
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::ids::AccountId;

#[derive(Debug)]
pub(super) struct PendingBlocks {
    /// `authorization { users }`.
    pub(super) users: Option<Positioned<Vec<Positioned<User>>>>,
    /// `authorization { default_permissions }`.
    pub(super) default_permissions: Option<Positioned<Permissions>>,
    /// `system_account`.
    pub(super) system_account: Option<Positioned<String>>,
    /// Indexed by [`AccountId`]: first the existing accounts, then the new ones.
    pub(super) accounts: Vec<Account>,
    ids: BTreeMap<String, AccountId>,
    /// The accounts that the file defines, in file order.
    pub(super) defined: Vec<PendingAccount>,
    defined_ids: BTreeSet<AccountId>,
    /// Operators and their account JWTs.
    pub(super) trust: operators::UnresolvedTrust,
    pub(super) callout: callout::UnresolvedCallout,
    pub(super) oidc: super::oidc::UnresolvedAccounts,
    pub(super) leafnodes: leafnodes::UnresolvedLeafnodes,
}

/// The number of accounts that exist without being defined: `$G` and `$SYS`.
const BUILTIN_ACCOUNTS: usize = 2;

impl PendingBlocks {
    /// `existing` holds the server's existing accounts, indexed by ID.
    pub(super) fn new(existing: &[Account]) -> PendingBlocks {
        let mut pending = PendingBlocks {
            users: None,
            default_permissions: None,
            oidc: Vec::new(),
            system_account: None,
            accounts: Vec::with_capacity(existing.len()),
            ids: BTreeMap::new(),
            defined: Vec::new(),
            defined_ids: BTreeSet::new(),
            trust: operators::UnresolvedTrust::default(),
            callout: callout::UnresolvedCallout::default(),
            leafnodes: leafnodes::UnresolvedLeafnodes::default(),
        };
        for account in existing {
            let id = pending.find_or_insert(&account.name);
            assert!(id.is_some(), "there were not too many accounts before");
        }
        for account in pending.accounts.iter_mut().skip(BUILTIN_ACCOUNTS) {
            account.is_removed = true;
        }
        assert_eq!(pending.ids.get(GLOBAL), Some(&AccountId::GLOBAL));
        assert_eq!(pending.ids.get(SYSTEM), Some(&AccountId::SYSTEM));
        pending
    }

    /// Assigns an ID to an account that the file defines.
    ///
    /// # Errors
    /// If the name is reserved or already used, or if there are too many accounts.
    pub(super) fn define(&mut self, name: &str) -> Result<AccountId, String> {
        if name == GLOBAL {
            return Err(format!("{} is a Reserved Account", quote_value(name)));
        }
        if name.is_empty() {
            return Err("an account needs a name".to_owned());
        }
        let Some(id) = self.find_or_insert(name) else {
            return Err(format!(
                "there are more than {ACCOUNTS_MAX} accounts, including those of earlier configurations"
            ));
        };
        if !self.defined_ids.insert(id) {
            return Err(format!("Duplicate Account Entry: {name}"));
        }
        Ok(id)
    }

    /// Stores the definition of an account.
    pub(super) fn add(&mut self, account: Account, pending_account: PendingAccount) {
        self.accounts[pending_account.id.index()] = account;
        self.defined.push(pending_account);
    }

    /// The ID of an account that the file defines.
    pub(super) fn find(&self, name: &str) -> Option<AccountId> {
        let id = self.ids.get(name)?;
        self.defined_ids.contains(id).then_some(*id)
    }

    fn find_or_insert(&mut self, name: &str) -> Option<AccountId> {
        if let Some(id) = self.ids.get(name) {
            return Some(*id);
        }
        if self.accounts.len() == ACCOUNTS_MAX {
            return None;
        }
        let id = AccountId::from_index(self.accounts.len())?;
        self.ids.insert(name.to_owned(), id);
        self.accounts.push(Account {
            name: name.to_owned(),
            ..Account::default()
        });
        Some(id)
    }
}

impl Reader<'_> {
    /// Resolves the settings that span several blocks, and stores them in the options.
    pub(super) fn resolve_blocks(&mut self) {
        // If a user was rejected, do not also report that there are no users.
        let has_no_errors = self.errors.is_empty();
        self.resolve_oidc();
        let users = self.resolve_users();
        if has_no_errors {
            self.check_ineffective_auth(&users);
        }
        self.check_single_user(&users);
        self.check_unique(&users);
        self.resolve_trust();
        self.resolve_system_account();
        self.resolve_callout();
        self.validate_store_dir();
        self.resolve_leafnodes();
        self.validate_default_domains();
        self.validate_websocket_auth(!users.is_empty());
        self.validate_mqtt_auth(!users.is_empty());
        // As in nats-server, imports are matched with exports only if there are no other errors.
        if self.errors.is_empty() {
            self.resolve_exports_and_imports();
        }
        self.builder.users = users.into_iter().map(|user| user.value).collect();
        self.builder.options.accounts = std::mem::take(&mut self.pending.accounts);
    }

    /// Returns all users with their effective permissions: first the users of the `authorization`
    /// block, then those of the accounts.
    fn resolve_users(&mut self) -> Vec<Positioned<User>> {
        let mut all_users = Vec::new();
        let defaults = self.pending.default_permissions.take();
        if let Some(users) = &mut self.pending.users {
            let defaults = defaults.as_ref().map(|defaults| &defaults.value);
            let users = std::mem::take(&mut users.value);
            all_users.append(&mut with_defaults(users, defaults));
        }
        if let Some(defaults) = defaults
            && all_users.is_empty()
            && self.builder.options.oidc.is_empty()
        {
            self.note(
                defaults.position,
                "these permissions have no effect and restrict no client: they are for the users \
                 in the list of this block, and there are none",
            );
        }

        for defined in &mut self.pending.defined {
            let account = &self.pending.accounts[defined.id.index()];
            let defaults = account.default_permissions.as_ref();
            let users = std::mem::take(&mut defined.users);
            all_users.append(&mut with_defaults(users, defaults));
        }

        for Positioned { position, value } in &mut all_users {
            let Some(template) = value.permissions.take() else {
                continue;
            };
            match template.for_user(value.name()) {
                Ok(permissions) => value.permissions = Some(permissions),
                Err(reason) => self.error(*position, reason),
            }
        }
        all_users
    }

    /// Reports an empty user list, and also a `proxy_required` that applies to no user.
    fn check_ineffective_auth(&mut self, users: &[Positioned<User>]) {
        let has_single_login = !self.builder.user.is_empty() || !self.builder.token.is_empty();
        if let Some(list) = &self.pending.users
            && users.is_empty()
            && !has_single_login
            && self.builder.options.oidc.is_empty()
            && !self.pending.trust.has_operator()
        {
            let position = list.position;
            self.error(
                position,
                "there are no users, so anyone can connect: omit users if that is intended",
            );
        }
        if self.builder.options.proxy_required
            && !has_single_login
            && self
                .position_of_option("authorization.auth_callout")
                .is_none()
            && let Some(position) = self.position_of_option("authorization.proxy_required")
        {
            let reason = "it is for the user or the token of this block, and there is none; \
                       a user in a list has its own";
            self.warn_no_effect(position, "proxy_required", reason);
        }
    }

    /// Rejects a single user or a token that is combined with a user list, even an empty one.
    fn check_single_user(&mut self, users: &[Positioned<User>]) {
        let has_user = !self.builder.user.is_empty();
        let has_token = !self.builder.token.is_empty();
        let setting = match (has_user, has_token) {
            (_, true) => "a token",
            (true, _) => "a single user/pass",
            _ => return,
        };
        if let Some(list) = &self.pending.users {
            let position = list.position;
            self.error(
                position,
                format!("Can not have {setting} and a users array"),
            );
        } else if let Some(user) = users.first() {
            self.error(
                user.position,
                format!("Can not have {setting} and accounts"),
            );
        }
    }

    fn check_unique(&mut self, users: &[Positioned<User>]) {
        let mut names = BTreeSet::new();
        for Positioned { position, value } in users {
            let (setting, name) = match &value.credentials {
                Credentials::Password { name, .. } | Credentials::Process { name, .. } => {
                    ("user", name)
                }
                Credentials::Nkey(key) => ("nkey", key),
            };
            if !names.insert(name) {
                self.error(
                    *position,
                    format!("Duplicate {setting} {} detected", quote_value(name)),
                );
            }
        }
    }

    /// Finds the system account: the configured one, or `$SYS`.
    fn resolve_system_account(&mut self) {
        let configured = match self.pending.system_account.take() {
            // nats-server ignores an empty name.
            Some(configured) if !configured.value.is_empty() => {
                match self.pending.find(&configured.value) {
                    Some(id) => Some(id),
                    None if configured.value == GLOBAL => Some(AccountId::GLOBAL),
                    // nats-server has this error too, but only at startup.
                    None => {
                        let name = quote_value(&configured.value);
                        let reason =
                            format!("error resolving system account: {name} is not defined");
                        return self.error(configured.position, reason);
                    }
                }
            }
            _ => self.pending.find(SYSTEM),
        };
        let Some(system) = configured else {
            return;
        };
        self.builder.options.system_account = system;
        self.builder.options.no_system_account = false;
        // A configuration that defines only the system account protects just that account. Other
        // clients may still connect without credentials.
        self.builder.opens_global_account = system != AccountId::GLOBAL
            && self.pending.defined.len() == 1
            && !self.has_authorization_block();
    }

    /// Reports settings that have no effect because JetStream is disabled. Must run after the flags
    /// are applied.
    pub(super) fn warn_missing_jetstream(&mut self) {
        if self.builder.jetstream_enabled || self.builder.streaming.is_enabled {
            return;
        }
        let reason = "the server has no JetStream; add a jetstream block at the top level, or -js";
        let accounts = self.builder.options.accounts.iter();
        let mut enabled = accounts.filter(|account| account.jetstream.is_some());
        // With `extension_hint: will_extend`, the accounts use the hub's JetStream.
        if !self.builder.jetstream.will_extend
            && let (Some(first), Some(position)) =
                (enabled.next(), self.position_of_option("accounts"))
        {
            let setting = match enabled.count() {
                0 => format!("jetstream of account {}", first.name),
                others => format!("jetstream of account {} and of {others} more", first.name),
            };
            self.warn_no_effect(position, &setting, reason);
        }
        if let Some(position) = self.position_of_option("store_dir") {
            self.warn_no_effect(position, "store_dir", reason);
        }
    }

    fn has_authorization_block(&self) -> bool {
        let entries = self.document.root.in_order();
        entries
            .iter()
            .any(|(key, _)| key.eq_ignore_ascii_case("authorization"))
    }

    /// The position at which the named option was last set.
    pub(super) fn position_of_option(&self, name: &str) -> Option<Position> {
        let last_set = self.seen.iter().rev().find(|(row, _)| row.name() == name);
        last_set.map(|(_, position)| *position)
    }
}

fn with_defaults(
    mut users: Vec<Positioned<User>>,
    defaults: Option<&Permissions>,
) -> Vec<Positioned<User>> {
    for user in &mut users {
        if user.value.permissions.is_none() {
            user.value.permissions = defaults.cloned();
        }
    }
    users
}

pub(super) const GLOBAL: &str = "$G";
pub(super) const SYSTEM: &str = "$SYS";
/// Maximum number of accounts from configuration files. Accounts from other sources may have higher
/// IDs.
const ACCOUNTS_MAX: usize = 1 << 16;
