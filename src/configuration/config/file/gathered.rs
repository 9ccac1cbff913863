//! Collects the contents of a file's blocks, then resolves the settings that span several blocks.
//!
//! *Control path.* No I/O.
//!
//! - An account keeps its [`AccountId`] across reloads, because the existing accounts are
//!   registered first.
//! - The order of blocks in a file does not matter.

use super::accounts::Defined;
use super::{Positioned, Reader, callout, leafnodes, operators};
use crate::config::language::Position;
use crate::config::shown;
use crate::model::{Account, Credentials, Permissions, User};
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::ids::AccountId;

#[derive(Debug)]
pub(super) struct Gathered {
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
    pub(super) defined: Vec<Defined>,
    defined_ids: BTreeSet<AccountId>,
    /// Operators and their account JWTs.
    pub(super) trust: operators::Written,
    pub(super) callout: callout::Written,
    pub(super) oidc: super::oidc::Written,
    pub(super) leafnodes: leafnodes::Written,
}

/// The number of accounts that exist without being defined: `$G` and `$SYS`.
const PREDEFINED: usize = 2;

impl Gathered {
    /// `existing` holds the server's existing accounts, indexed by ID.
    pub(super) fn new(known: &[Account]) -> Gathered {
        let mut gathered = Gathered {
            users: None,
            default_permissions: None,
            oidc: Vec::new(),
            system_account: None,
            accounts: Vec::with_capacity(known.len()),
            ids: BTreeMap::new(),
            defined: Vec::new(),
            defined_ids: BTreeSet::new(),
            trust: operators::Written::default(),
            callout: callout::Written::default(),
            leafnodes: leafnodes::Written::default(),
        };
        for account in known {
            let id = gathered.id(&account.name);
            assert!(id.is_some(), "there were not too many accounts before");
        }
        for account in gathered.accounts.iter_mut().skip(PREDEFINED) {
            account.is_former = true;
        }
        assert_eq!(gathered.ids.get(GLOBAL), Some(&AccountId::GLOBAL));
        assert_eq!(gathered.ids.get(SYSTEM), Some(&AccountId::SYSTEM));
        gathered
    }

    /// Assigns an ID to an account that the file defines.
    ///
    /// # Errors
    /// If the name is reserved or already used, or if there are too many accounts.
    pub(super) fn define(&mut self, name: &str) -> Result<AccountId, String> {
        if name == GLOBAL {
            return Err(format!("{} is a Reserved Account", shown(name)));
        }
        if name.is_empty() {
            return Err("an account needs a name".to_owned());
        }
        let Some(id) = self.id(name) else {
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
    pub(super) fn add(&mut self, account: Account, defined: Defined) {
        self.accounts[defined.id.index()] = account;
        self.defined.push(defined);
    }

    /// The ID of an account that the file defines.
    pub(super) fn find(&self, name: &str) -> Option<AccountId> {
        let id = self.ids.get(name)?;
        self.defined_ids.contains(id).then_some(*id)
    }

    fn id(&mut self, name: &str) -> Option<AccountId> {
        if let Some(id) = self.ids.get(name) {
            return Some(*id);
        }
        if self.accounts.len() == ACCOUNTS_MAX {
            return None;
        }
        let id = AccountId::at(self.accounts.len())?;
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
    pub(super) fn settle(&mut self) {
        // If a user was rejected, do not also report that there are no users.
        let is_sound = self.faults.is_empty();
        self.resolve_oidc();
        let users = self.resolve_users();
        if is_sound {
            self.check_lists(&users);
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
        if self.faults.is_empty() {
            self.resolve_exports_and_imports();
        }
        self.draft.users = users.into_iter().map(|user| user.value).collect();
        self.draft.options.accounts = std::mem::take(&mut self.gathered.accounts);
    }

    /// Returns all users with their effective permissions: first the users of the `authorization`
    /// block, then those of the accounts.
    fn resolve_users(&mut self) -> Vec<Positioned<User>> {
        let mut all = Vec::new();
        let defaults = self.gathered.default_permissions.take();
        if let Some(users) = &mut self.gathered.users {
            let defaults = defaults.as_ref().map(|defaults| &defaults.value);
            all.append(&mut with_defaults(
                std::mem::take(&mut users.value),
                defaults,
            ));
        }
        if let Some(defaults) = defaults
            && all.is_empty()
            && self.draft.options.oidc.is_empty()
        {
            self.note(
                defaults.position,
                "these permissions have no effect and restrict no client: they are for the users \
                 in the list of this block, and there are none",
            );
        }
        for defined in &mut self.gathered.defined {
            let defaults = self.gathered.accounts[defined.id.index()]
                .default_permissions
                .as_ref();
            all.append(&mut with_defaults(
                std::mem::take(&mut defined.users),
                defaults,
            ));
        }
        for Positioned { position, value } in &mut all {
            let named = value.permissions.take().map(|it| it.of_user(value.name()));
            match named.transpose() {
                Ok(permissions) => value.permissions = permissions,
                Err(reason) => self.fault(*position, reason),
            }
        }
        all
    }

    /// Reports an empty user list, and also a `proxy_required` that applies to no user.
    fn check_lists(&mut self, users: &[Positioned<User>]) {
        let is_single = !self.draft.user.is_empty() || !self.draft.token.is_empty();
        if let Some(list) = &self.gathered.users
            && users.is_empty()
            && !is_single
            && self.draft.options.oidc.is_empty()
            && !self.gathered.trust.has_operator()
        {
            let position = list.position;
            self.fault(
                position,
                "there are no users, so anyone can connect: omit users if that is intended",
            );
        }
        if self.draft.options.proxy_required
            && !is_single
            && self
                .position_of_option("authorization.auth_callout")
                .is_none()
            && let Some(position) = self.position_of_option("authorization.proxy_required")
        {
            let why = "it is for the user or the token of this block, and there is none; \
                       a user in a list has its own";
            self.warn_no_effect(position, "proxy_required", why);
        }
    }

    /// Rejects a single user or a token that is combined with a user list, even an empty one.
    fn check_single_user(&mut self, users: &[Positioned<User>]) {
        let has_user = !self.draft.user.is_empty();
        let has_token = !self.draft.token.is_empty();
        let what = match (has_user, has_token) {
            (_, true) => "a token",
            (true, _) => "a single user/pass",
            _ => return,
        };
        if let Some(list) = &self.gathered.users {
            let position = list.position;
            self.fault(position, format!("Can not have {what} and a users array"));
        } else if let Some(user) = users.first() {
            self.fault(user.position, format!("Can not have {what} and accounts"));
        }
    }

    fn check_unique(&mut self, users: &[Positioned<User>]) {
        let mut names = BTreeSet::new();
        for Positioned { position, value } in users {
            let (what, name) = match &value.credentials {
                Credentials::Password { name, .. } | Credentials::Process { name, .. } => {
                    ("user", name)
                }
                Credentials::Nkey(key) => ("nkey", key),
            };
            if !names.insert(name) {
                self.fault(
                    *position,
                    format!("Duplicate {what} {} detected", shown(name)),
                );
            }
        }
    }

    /// Finds the system account: the configured one, or `$SYS`.
    fn resolve_system_account(&mut self) {
        let named = match self.gathered.system_account.take() {
            // nats-server ignores an empty name.
            Some(named) if !named.value.is_empty() => {
                match self.gathered.find(&named.value) {
                    Some(id) => Some(id),
                    None if named.value == GLOBAL => Some(AccountId::GLOBAL),
                    // nats-server has this error too, but only at startup.
                    None => {
                        let name = shown(&named.value);
                        let reason =
                            format!("error resolving system account: {name} is not defined");
                        return self.fault(named.position, reason);
                    }
                }
            }
            _ => self.gathered.find(SYSTEM),
        };
        let Some(system) = named else {
            return;
        };
        self.draft.options.system_account = system;
        self.draft.options.no_system_account = false;
        // A configuration that defines only the system account protects just that account. Other
        // clients may still connect without credentials.
        self.draft.opens_global_account = system != AccountId::GLOBAL
            && self.gathered.defined.len() == 1
            && !self.has_authorization_block();
    }

    /// Reports settings that have no effect because JetStream is disabled. Must run after the flags
    /// are applied.
    pub(super) fn warn_missing_jetstream(&mut self) {
        if self.draft.jetstream_on || self.draft.streaming.is_on {
            return;
        }
        let why = "the server has no JetStream; add a jetstream block at the top level, or -js";
        let accounts = self.draft.options.accounts.iter();
        let mut enabled = accounts.filter(|account| account.jetstream.is_some());
        // With `extension_hint: will_extend`, the accounts use the hub's JetStream.
        if !self.draft.jetstream.will_extend
            && let (Some(first), Some(position)) =
                (enabled.next(), self.position_of_option("accounts"))
        {
            let what = match enabled.count() {
                0 => format!("jetstream of account {}", first.name),
                more => format!("jetstream of account {} and of {more} more", first.name),
            };
            self.warn_no_effect(position, &what, why);
        }
        if let Some(position) = self.position_of_option("store_dir") {
            self.warn_no_effect(position, "store_dir", why);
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
        let set = self.seen.iter().rev().find(|(row, _)| row.name() == name);
        set.map(|(_, position)| *position)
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
