//! Parses the `leafnodes` block, except for its remotes.
//!
//! *Control path.* No I/O. Error messages match nats-server's, where it has an equivalent.

use super::addresses::{advertise, listen, port};
use super::cluster::{LIMIT_BYTES, compression, number, span, write_timeout};
use super::gathered::{GLOBAL, SYSTEM};
use super::unused::no_effect_reason;
use super::{Field, Positioned, Reader, leaf_remotes, tls};
use crate::claims::is_public_key;
use crate::config::cluster::Compression;
use crate::config::language::{Map, Position};
use crate::config::leafnodes::{Leafnodes, version_numbers};
use crate::config::shown;
use crate::model::{Auth, Credentials, Secret, User};
use nkeys::KeyPairType;
use std::collections::BTreeSet;
use std::time::Duration;
use trunkline_base::ids::AccountId;

/// The lowest allowed `min_version`. Older servers do not report their version.
const MIN_VERSION_MIN: [u32; 3] = [2, 8, 0];

/// The settings that name accounts, which may be defined later in the file.
#[derive(Debug, Default)]
pub(super) struct Written {
    /// Each user with the name of its account.
    users: Vec<(User, Positioned<String>)>,
    account: Option<Positioned<String>>,
    /// The local accounts of the remotes.
    pub(super) of_remotes: Vec<Positioned<String>>,
}

pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    // The numbers of errors and warnings so far, for rolling back below.
    let counts = (reader.faults.len(), reader.warnings.len());
    reader.draft.options.leafnodes = block(reader, field);
    // Configuration templates often emit a block that makes no connections. Errors in such a block
    // are harmless, so discard them.
    if let Some(why) = no_effect_reason("leafnodes", field.value()) {
        reader.faults.truncate(counts.0);
        reader.warnings.truncate(counts.1);
        reader.gathered.leafnodes = Written::default();
        reader.warn_no_effect(field.position(), field.key, why);
    }
}

/// Returns `None` if the block has neither a port nor a list of remotes.
fn block<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<Leafnodes> {
    let mut leaf = Leafnodes::default();
    let mut remotes = None;
    let mut dial_timeout = None;
    let mut auth_timeout = None;
    for part in reader.parts("leafnodes", field.map()) {
        match part.name() {
            "listen" => (leaf.host, leaf.port) = listen(reader, &part),
            "host" => part.text().clone_into(&mut leaf.host),
            "port" => leaf.port = port(reader, &part),
            "advertise" => leaf.advertise = advertise(reader, &part),
            "no_advertise" => leaf.no_advertise = part.switch(),
            "tls" => leaf.tls = Some(tls::read_outbound_tls(reader, &part)),
            "authorization" => auth_timeout = authorization(reader, &part),
            "min_version" => leaf.min_version = min_version(reader, &part),
            "compression" => leaf.compression = compression(reader, &part, Compression::AUTO),
            "isolate_leafnode_interest" => leaf.isolates = part.switch(),
            "write_deadline" => leaf.write_deadline = span(reader, &part),
            "write_timeout" => write_timeout(reader, &part),
            "max_pending" => leaf.max_pending = number(reader, &part, LIMIT_BYTES),
            "max_interest" => leaf.max_interest = number(reader, &part, LIMIT_BYTES),
            "reconnect" => leaf.reconnect = span(reader, &part).unwrap_or(leaf.reconnect),
            "dial_timeout" => dial_timeout = span(reader, &part),
            "remotes" => remotes = Some(part),
            _ => part.unreachable_type(),
        }
    }
    if let Some(remotes) = &remotes {
        leaf.remotes = leaf_remotes::read(reader, remotes, dial_timeout);
    }
    // As in nats-server, the block's pinned certificates also apply to remotes.
    let pinned = leaf.tls.as_ref().and_then(|tls| tls.pinned_certs.as_ref());
    for tls in leaf.remotes.iter_mut().filter_map(|one| one.tls.as_mut()) {
        tls.pinned_certs = tls.pinned_certs.take().or_else(|| pinned.cloned());
    }
    leaf.tls = leaf.tls.filter(|_| leaf.port.is_some());
    if let Some(tls) = &leaf.tls {
        leaf.auth_timeout = tls.timeout + Duration::from_secs(1);
        if tls.certificates.is_empty() {
            reader.fault(field.position(), tls::NO_CERTIFICATE);
        }
        if tls.checks_known_urls {
            let reason = "verify_cert_and_check_known_urls not supported in this context";
            reader.fault(field.position(), reason);
        }
    }
    leaf.auth_timeout = auth_timeout.unwrap_or(leaf.auth_timeout);
    (leaf.port.is_some() || remotes.is_some()).then_some(leaf)
}

fn min_version<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<[u32; 3]> {
    let reason = match version_numbers(field.text()) {
        Some(version) if version >= MIN_VERSION_MIN => return Some(version),
        Some(_) => "the minimum version should be at least 2.8.0",
        None => "invalid leafnode's minimum version: expected a version such as 2.10.0",
    };
    reader.fault(field.position(), reason);
    None
}

/// Collects the users of the `authorization` block. Returns its `timeout`.
fn authorization<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<Duration> {
    let mut name = "";
    let mut password = "";
    let mut nkey = "";
    let mut account = "";
    let mut users = Vec::new();
    let mut timeout = None;
    let mut proxy_required = false;
    let position = field.position();
    for part in reader.parts("leaf_authorization", field.map()) {
        match part.name() {
            "user" => name = part.text(),
            "password" => password = part.text(),
            "nkey" => {
                nkey = part.text();
                if !is_public_key(nkey, &KeyPairType::User) {
                    let reason = "Not a valid public nkey for leafnode authorization";
                    reader.fault(part.position(), reason);
                }
            }
            "account" => account = part.text(),
            "users" => {
                let maps = reader.maps(part.list(), "a user").into_iter();
                users = maps.map(|map| listed_user(reader, &map)).collect();
            }
            "timeout" => timeout = span(reader, &part),
            "proxy_required" => proxy_required = part.switch(),
            _ => part.unreachable_type(),
        }
    }
    let single = match (name, nkey) {
        ("", "") => None,
        ("", nkey) => Some(("nkey", Credentials::Nkey(nkey.to_owned()))),
        (name, _) => Some(("user/pass", with_password(name, password))),
    };
    match single {
        Some((what, _)) if !users.is_empty() => {
            let reason = format!("can not have a single {what} and a users array");
            reader.fault(position, reason);
        }
        Some((_, credentials)) => users.push((user(credentials), placed(position, account))),
        None if users.is_empty() && !password.is_empty() => {
            reader.fault(position, "a password needs a user");
        }
        None => {}
    }
    if proxy_required && users.is_empty() {
        let reason = "proxy_required is for the users of this block, and there are none";
        reader.fault(position, reason);
    }
    let mut names = BTreeSet::new();
    for (user, account) in &mut users {
        user.proxy_required |= proxy_required;
        if !names.insert(user.name().to_owned()) {
            let name = shown(user.name());
            let reason = format!("duplicate user {name} detected in leafnode authorization");
            reader.fault(account.position, reason);
        }
    }
    let written = &mut reader.gathered.leafnodes;
    written.account = (users.is_empty() && !account.is_empty()).then(|| placed(position, account));
    written.users = users;
    timeout
}

fn listed_user<'a>(
    reader: &mut Reader<'a>,
    map: &Positioned<&'a Map>,
) -> (User, Positioned<String>) {
    let mut name = "";
    let mut password = "";
    let mut account = "";
    let mut proxy_required = false;
    for part in reader.parts("leaf_user", map.value) {
        match part.name() {
            "user" => name = part.text(),
            "password" => password = part.text(),
            "account" => account = part.text(),
            "proxy_required" => proxy_required = part.switch(),
            _ => part.unreachable_type(),
        }
    }
    if name.is_empty() {
        reader.fault(map.position, "User entry requires a user");
    }
    let user = User {
        proxy_required,
        ..user(with_password(name, password))
    };
    (user, placed(map.position, account))
}

fn with_password(name: &str, password: &str) -> Credentials {
    let name = name.to_owned();
    let password = Secret::new(password);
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

fn placed(position: Position, name: &str) -> Positioned<String> {
    let value = name.to_owned();
    Positioned { position, value }
}

impl Reader<'_> {
    /// Resolves the account names in the block. Must run after the system account is resolved.
    pub(super) fn resolve_leafnodes(&mut self) {
        let written = std::mem::take(&mut self.gathered.leafnodes);
        // Operator mode.
        if self.draft.trust.is_some() {
            return self.check_leafnodes_of_operators(written);
        }
        for name in &written.of_remotes {
            self.local_account(name, "remote");
        }
        let mut find = |name| self.local_account(&name, "authorization");
        let account = written.account.map(&mut find);
        let in_account = |(user, name)| User {
            account: find(name),
            ..user
        };
        let users: Vec<User> = written.users.into_iter().map(in_account).collect();
        let options = &mut self.draft.options;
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
            self.fault(position, reason);
        }
    }

    fn check_leafnodes_of_operators(&mut self, written: Written) {
        if let Some((_, account)) = written.users.first() {
            let reason = "operator mode does not allow specifying users in leafnode config";
            self.fault(account.position, reason);
        }
        if let Some(account) = written.account {
            let why = "the token of a leaf node names its account";
            self.warn_no_effect(account.position, "account", why);
        }
        for name in written.of_remotes {
            if !is_public_key(&name.value, &KeyPairType::Account) {
                let reason = "operator mode requires account nkeys in remotes: give each remote \
                              an `account` with the public key of an account (`A…`)";
                self.fault(name.position, reason);
            }
        }
    }

    /// Looks up an account by name. If it is unknown, reports an error and returns `$G`.
    fn local_account(&mut self, name: &Positioned<String>, place: &str) -> AccountId {
        let options = &self.draft.options;
        let has_own = options.system_account == AccountId::SYSTEM && !options.no_system_account;
        let found = match &*name.value {
            "" | GLOBAL => Some(AccountId::GLOBAL),
            SYSTEM if has_own => Some(AccountId::SYSTEM),
            name => self.gathered.find(name),
        };
        found.unwrap_or_else(|| {
            let shown = shown(&name.value);
            let reason = format!("cannot find local account {shown} specified in leafnode {place}");
            self.fault(name.position, reason);
            AccountId::GLOBAL
        })
    }
}
