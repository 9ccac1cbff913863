//! Parses the `leafnodes` block, except for its remotes.
//!
//! *Control path.* No I/O. Error messages match nats-server's, where it has an equivalent.

use super::addresses::{port, read_advertise, read_listen};
use super::cluster::{BYTE_LIMIT_RANGE, compression, number, read_duration, write_timeout};
use super::gathered::{GLOBAL, SYSTEM};
use super::unused::no_effect_reason;
use super::{Field, Positioned, Reader, leaf_remotes, tls};
use crate::claims::is_public_key;
use crate::config::cluster::Compression;
use crate::config::language::{Map, Position};
use crate::config::leafnodes::{Leafnodes, parse_version};
use crate::config::quote_value;
use crate::model::{Auth, Credentials, Secret, User};
use nkeys::KeyPairType;
use std::collections::BTreeSet;
use std::time::Duration;
use trunkline_base::ids::AccountId;

/// The lowest allowed `min_version`. Older servers do not report their version.
const OLDEST_MIN_VERSION: [u32; 3] = [2, 8, 0];

/// The settings that name accounts, which may be defined later in the file.
#[derive(Debug, Default)]
pub(super) struct UnresolvedLeafnodes {
    /// Each user with the name of its account.
    users: Vec<(User, Positioned<String>)>,
    account: Option<Positioned<String>>,
    /// The local accounts of the remotes.
    pub(super) remote_accounts: Vec<Positioned<String>>,
}

pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    // The numbers of errors and warnings so far, for rolling back below.
    let counts_before = (reader.errors.len(), reader.warnings.len());
    reader.builder.options.leafnodes = read_block(reader, field);
    // Configuration templates often emit a block that makes no connections. Errors in such a block
    // are harmless, so discard them.
    if let Some(reason) = no_effect_reason("leafnodes", field.value()) {
        reader.errors.truncate(counts_before.0);
        reader.warnings.truncate(counts_before.1);
        reader.pending.leafnodes = UnresolvedLeafnodes::default();
        reader.warn_no_effect(field.position(), field.key, reason);
    }
}

/// Returns `None` if the block has neither a port nor a list of remotes.
fn read_block<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<Leafnodes> {
    let mut leaf = Leafnodes::default();
    let mut remotes = None;
    let mut dial_timeout = None;
    let mut auth_timeout = None;
    for child in reader.fields("leafnodes", field.map()) {
        match child.name() {
            "listen" => (leaf.host, leaf.port) = read_listen(reader, &child),
            "host" => child.text().clone_into(&mut leaf.host),
            "port" => leaf.port = port(reader, &child),
            "advertise" => leaf.advertise = read_advertise(reader, &child),
            "no_advertise" => leaf.no_advertise = child.boolean(),
            "tls" => leaf.tls = Some(tls::read_outbound_tls(reader, &child)),
            "authorization" => auth_timeout = authorization(reader, &child),
            "min_version" => leaf.min_version = min_version(reader, &child),
            "compression" => leaf.compression = compression(reader, &child, Compression::AUTO),
            "isolate_leafnode_interest" => leaf.isolates_interest = child.boolean(),
            "write_deadline" => leaf.write_deadline = read_duration(reader, &child),
            "write_timeout" => write_timeout(reader, &child),
            "max_pending" => leaf.max_pending = number(reader, &child, BYTE_LIMIT_RANGE),
            "max_interest" => leaf.max_interest = number(reader, &child, BYTE_LIMIT_RANGE),
            "reconnect" => leaf.reconnect = read_duration(reader, &child).unwrap_or(leaf.reconnect),
            "dial_timeout" => dial_timeout = read_duration(reader, &child),
            "remotes" => remotes = Some(child),
            _ => child.unreachable_type(),
        }
    }

    if let Some(remotes) = &remotes {
        leaf.remotes = leaf_remotes::read(reader, remotes, dial_timeout);
    }

    // As in nats-server, the block's pinned certificates also apply to remotes.
    let pinned = leaf.tls.as_ref().and_then(|tls| tls.pinned_certs.as_ref());
    let remote_tls = leaf.remotes.iter_mut().flat_map(|remote| &mut remote.tls);
    for tls in remote_tls {
        tls.pinned_certs = tls.pinned_certs.take().or_else(|| pinned.cloned());
    }

    if leaf.port.is_none() {
        leaf.tls = None;
    }
    if let Some(tls) = &leaf.tls {
        leaf.auth_timeout = tls.timeout + Duration::from_secs(1);
        if tls.certificates.is_empty() {
            reader.error(field.position(), tls::NO_CERTIFICATE);
        }
        if tls.checks_known_urls {
            let reason = "verify_cert_and_check_known_urls not supported in this context";
            reader.error(field.position(), reason);
        }
    }

    leaf.auth_timeout = auth_timeout.unwrap_or(leaf.auth_timeout);
    (leaf.port.is_some() || remotes.is_some()).then_some(leaf)
}

fn min_version<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<[u32; 3]> {
    let reason = match parse_version(field.text()) {
        Some(version) if version >= OLDEST_MIN_VERSION => return Some(version),
        Some(_) => "the minimum version should be at least 2.8.0",
        None => "invalid leafnode's minimum version: expected a version such as 2.10.0",
    };
    reader.error(field.position(), reason);
    None
}

/// Collects the users of the `authorization` block. Returns its `timeout`.
fn authorization<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<Duration> {
    let mut name = "";
    let mut password = Secret::default();
    let mut nkey = "";
    let mut account = "";
    let mut users = Vec::new();
    let mut timeout = None;
    let mut proxy_required = false;
    let position = field.position();
    for child in reader.fields("leaf_authorization", field.map()) {
        match child.name() {
            "user" => name = child.text(),
            "password" => password = super::users::read_password(reader, &child),
            "nkey" => {
                nkey = child.text();
                if !is_public_key(nkey, &KeyPairType::User) {
                    let reason = "Not a valid public nkey for leafnode authorization";
                    reader.error(child.position(), reason);
                }
            }
            "account" => account = child.text(),
            "users" => {
                let maps = reader.maps(child.list(), "a user").into_iter();
                users = maps.map(|map| listed_user(reader, &map)).collect();
            }
            "timeout" => timeout = read_duration(reader, &child),
            "proxy_required" => proxy_required = child.boolean(),
            _ => child.unreachable_type(),
        }
    }

    let single_login = match (name, nkey) {
        ("", "") => None,
        ("", nkey) => Some(("nkey", Credentials::Nkey(nkey.to_owned()))),
        (name, _) => Some(("user/pass", with_password(name, password.clone()))),
    };
    match single_login {
        Some((label, _)) if !users.is_empty() => {
            let reason = format!("can not have a single {label} and a users array");
            reader.error(position, reason);
        }
        Some((_, credentials)) => users.push((user(credentials), positioned(position, account))),
        None if users.is_empty() && !password.is_empty() => {
            reader.error(position, "a password needs a user");
        }
        None => {}
    }

    if proxy_required && users.is_empty() {
        let reason = "proxy_required is for the users of this block, and there are none";
        reader.error(position, reason);
    }
    let mut names = BTreeSet::new();
    for (user, account) in &mut users {
        user.proxy_required |= proxy_required;
        if !names.insert(user.name().to_owned()) {
            let name = quote_value(user.name());
            let reason = format!("duplicate user {name} detected in leafnode authorization");
            reader.error(account.position, reason);
        }
    }

    let unresolved = &mut reader.pending.leafnodes;
    unresolved.account =
        (users.is_empty() && !account.is_empty()).then(|| positioned(position, account));
    unresolved.users = users;
    timeout
}

fn listed_user<'a>(
    reader: &mut Reader<'a>,
    map: &Positioned<&'a Map>,
) -> (User, Positioned<String>) {
    let mut name = "";
    let mut password = Secret::default();
    let mut account = "";
    let mut proxy_required = false;
    for child in reader.fields("leaf_user", map.value) {
        match child.name() {
            "user" => name = child.text(),
            "password" => password = super::users::read_password(reader, &child),
            "account" => account = child.text(),
            "proxy_required" => proxy_required = child.boolean(),
            _ => child.unreachable_type(),
        }
    }
    if name.is_empty() {
        reader.error(map.position, "User entry requires a user");
    }
    let user = User {
        proxy_required,
        ..user(with_password(name, password))
    };
    (user, positioned(map.position, account))
}

fn with_password(name: &str, password: Secret) -> Credentials {
    let name = name.to_owned();
    Credentials::Password { name, password }
}

fn user(credentials: Credentials) -> User {
    User {
        credentials,
        account: AccountId::GLOBAL,
        permissions: None,
        connection_types: None,
        proxy_required: false,
    }
}

fn positioned(position: Position, name: &str) -> Positioned<String> {
    let value = name.to_owned();
    Positioned { position, value }
}

impl Reader<'_> {
    /// Resolves the account names in the block. Must run after the system account is resolved.
    pub(super) fn resolve_leafnodes(&mut self) {
        let unresolved = std::mem::take(&mut self.pending.leafnodes);
        // Operator mode.
        if self.builder.trust.is_some() {
            return self.check_operator_leafnodes(unresolved);
        }

        for name in &unresolved.remote_accounts {
            self.local_account(name, "remote");
        }
        let mut find = |name| self.local_account(&name, "authorization");
        let account = unresolved.account.map(&mut find);
        let users: Vec<User> = unresolved
            .users
            .into_iter()
            .map(|(user, name)| User {
                account: find(name),
                ..user
            })
            .collect();

        let options = &mut self.builder.options;
        let Some(leaf) = &mut options.leafnodes else {
            return;
        };
        leaf.account = account.unwrap_or(AccountId::GLOBAL);
        leaf.auth = (!users.is_empty()).then_some(Auth::Users(users));
        if leaf.port.is_some()
            && options.gateway.is_some()
            && self.position_of_option("system_account").is_none()
            && let Some(position) = self.position_of_option("leafnodes")
        {
            let reason = "leaf nodes and gateways (both being defined) require a system account \
                          to also be configured";
            self.error(position, reason);
        }
    }

    fn check_operator_leafnodes(&mut self, unresolved: UnresolvedLeafnodes) {
        if let Some((_, account)) = unresolved.users.first() {
            let reason = "operator mode does not allow specifying users in leafnode config";
            self.error(account.position, reason);
        }
        if let Some(account) = unresolved.account {
            let reason = "the token of a leaf node names its account";
            self.warn_no_effect(account.position, "account", reason);
        }
        for name in unresolved.remote_accounts {
            if !is_public_key(&name.value, &KeyPairType::Account) {
                let reason = "operator mode requires account nkeys in remotes: give each remote \
                              an `account` with the public key of an account (`A…`)";
                self.error(name.position, reason);
            }
        }
    }

    /// Looks up an account by name. If it is unknown, reports an error and returns `$G`.
    fn local_account(&mut self, name: &Positioned<String>, context: &str) -> AccountId {
        let options = &self.builder.options;
        let has_builtin_system =
            options.system_account == AccountId::SYSTEM && !options.no_system_account;
        let found = match &*name.value {
            "" | GLOBAL => Some(AccountId::GLOBAL),
            SYSTEM if has_builtin_system => Some(AccountId::SYSTEM),
            name => self.pending.find(name),
        };
        found.unwrap_or_else(|| {
            let quoted = quote_value(&name.value);
            let reason =
                format!("cannot find local account {quoted} specified in leafnode {context}");
            self.error(name.position, reason);
            AccountId::GLOBAL
        })
    }
}
