//! Parses the users of the `authorization` block and of accounts.
//!
//! *Control path.* No I/O. The `gathered` module later checks that names and keys are unique.

use super::{Field, Positioned, Reader, permissions};
use crate::claims::is_public_key;
use crate::config::language::{Map, Position, Value};
use crate::config::system_names::{GROUPS_FILE, USERS_FILE};
use crate::model::{ConnectionType, Credentials, PeerRule, Permissions, Secret, User};
use nkeys::KeyPairType;
use trunkline_base::ids::AccountId;

/// Reads `authorization { users }`.
pub(super) fn of_authorization<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let value = read(reader, field, AccountId::GLOBAL);
    reader.gathered.users = Some(Positioned {
        position: field.position(),
        value,
    });
}

/// Reads a list of users.
pub(super) fn read<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    account: AccountId,
) -> Vec<Positioned<User>> {
    let maps = reader.maps(field.list(), "a user");
    maps.into_iter()
        .filter_map(|Positioned { position, value }| {
            let user = user(reader, position, value, account)?;
            Some(Positioned {
                position,
                value: user,
            })
        })
        .collect()
}

fn user<'a>(
    reader: &mut Reader<'a>,
    position: Position,
    map: &'a Map,
    account: AccountId,
) -> Option<User> {
    let mut name = "";
    let mut password = None;
    let mut nkey = "";
    let mut permissions: Option<Permissions> = None;
    let mut connection_types = None;
    let mut proxy_required = false;
    let mut rule = PeerRule::default();
    let mut is_sound = true;
    let mut nkey_position = position;
    for part in reader.parts("user", map) {
        match part.name() {
            "user" => name = part.text(),
            "password" => password = Some(part.text()),
            "nkey" => {
                nkey = part.text();
                nkey_position = part.position();
            }
            "permissions" => permissions = Some(permissions::read(reader, &part)),
            "allowed_connection_types" => connection_types = Some(ways(reader, &part)),
            "proxy_required" => proxy_required = part.switch(),
            "peer_user" => {
                rule.user = number(reader, &part, USERS_FILE);
                is_sound &= rule.user.is_some();
            }
            "peer_group" => {
                rule.group = number(reader, &part, GROUPS_FILE);
                is_sound &= rule.group.is_some();
            }
            _ => part.unreachable_type(),
        }
    }
    if !is_sound {
        return None;
    }
    match credentials(name, password, nkey, rule) {
        Ok(credentials) => Some(User {
            credentials,
            account,
            permissions,
            connection_types,
            proxy_required,
        }),
        Err(fault) => {
            match fault {
                BadCredentials::Nkey => {
                    reader.fault(nkey_position, "Not a valid public nkey for a user")
                }
                BadCredentials::Combination(reason) => reader.fault(position, reason),
            }
            None
        }
    }
}

enum BadCredentials {
    Nkey,
    /// The entry has an invalid combination of fields.
    Combination(&'static str),
}

fn credentials(
    name: &str,
    password: Option<&str>,
    nkey: &str,
    rule: PeerRule,
) -> Result<Credentials, BadCredentials> {
    if rule != PeerRule::default() {
        return match (name, password, nkey) {
            ("", _, _) => Err(BadCredentials::Combination("User entry requires a user")),
            (name, None, "") => Ok(Credentials::Process {
                name: name.to_owned(),
                rule,
            }),
            _ => Err(BadCredentials::Combination(
                "Users with peer_user or peer_group take no password and no nkey",
            )),
        };
    }
    match (name, nkey) {
        ("", "") => Err(BadCredentials::Combination("User entry requires a user")),
        (name, "") => Ok(Credentials::Password {
            name: name.to_owned(),
            password: Secret::new(password.unwrap_or_default()),
        }),
        (_, nkey) if !is_public_key(nkey, &KeyPairType::User) => Err(BadCredentials::Nkey),
        ("", nkey) if password.unwrap_or_default().is_empty() => {
            Ok(Credentials::Nkey(nkey.to_owned()))
        }
        _ => Err(BadCredentials::Combination(
            "Nkey users do not take usernames or passwords",
        )),
    }
}

/// Resolves a field to a Linux user or group ID.
fn number<'a>(reader: &mut Reader<'a>, field: &Field<'a>, file: &str) -> Option<u32> {
    let found = match field.value() {
        Value::Integer(number) => u32::try_from(*number).ok(),
        Value::Text(text) => reader.machine.number(text, file),
        _ => field.unreachable_type(),
    };
    if found.is_none() {
        let what = field.name();
        let reason = format!("{what}: {file} does not list it, and it is not a numeric ID");
        reader.fault(field.position(), reason);
    }
    found
}

/// Reads a user's allowed connection types. An empty list is rejected, because nats-server would
/// treat it as allowing all types.
pub(super) fn ways<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<ConnectionType> {
    let texts = reader.texts(field);
    if texts.is_empty() {
        let reason = format!(
            "{} is empty, which allows every connection type: omit it",
            field.key
        );
        reader.fault(field.position(), reason);
    }
    let mut ways = Vec::new();
    for Positioned { position, value } in texts {
        match ConnectionType::named(value) {
            Some(way) if ways.contains(&way) => {}
            Some(way) => ways.push(way),
            None => {
                let names = ConnectionType::NAMES.map(|(name, _)| name);
                let reason = format!(
                    "invalid connection types [{}]: there are {}",
                    crate::config::shown(value),
                    names.join(", ")
                );
                reader.fault(position, reason);
            }
        }
    }
    ways
}
