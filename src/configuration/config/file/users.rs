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
pub(super) fn read_global_users<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let value = read(reader, field, AccountId::GLOBAL);
    reader.pending.users = Some(Positioned {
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
    let mut peer_rule = PeerRule::default();
    let mut is_valid = true;
    let mut nkey_position = position;

    for child in reader.fields("user", map) {
        match child.name() {
            "user" => name = child.text(),
            "password" => password = Some(read_password(reader, &child)),
            "nkey" => {
                nkey = child.text();
                nkey_position = child.position();
            }
            "permissions" => permissions = Some(permissions::read(reader, &child)),
            "allowed_connection_types" => {
                connection_types = Some(read_connection_types(reader, &child))
            }
            "proxy_required" => proxy_required = child.boolean(),
            "peer_user" => {
                peer_rule.user = read_system_id(reader, &child, USERS_FILE);
                is_valid &= peer_rule.user.is_some();
            }
            "peer_group" => {
                peer_rule.group = read_system_id(reader, &child, GROUPS_FILE);
                is_valid &= peer_rule.group.is_some();
            }
            _ => child.unreachable_type(),
        }
    }
    if !is_valid {
        return None;
    }

    match credentials(name, password, nkey, peer_rule) {
        Ok(credentials) => Some(User {
            credentials,
            account,
            permissions,
            connection_types,
            proxy_required,
        }),
        Err(BadCredentials::Nkey) => {
            reader.error(nkey_position, "Not a valid public nkey for a user");
            None
        }
        Err(BadCredentials::Combination(reason)) => {
            reader.error(position, reason);
            None
        }
    }
}

/// Reads a password, or a list of the two that are accepted during a rotation.
pub(super) fn read_password<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Secret {
    if let Value::Text(text) = field.value() {
        return Secret::new(&**text);
    }
    let texts = Vec::from_iter(reader.texts(field).into_iter().map(|text| text.value));
    match texts[..] {
        [only] if !only.is_empty() => Secret::new(only),
        [first, second] if !texts.contains(&"") => {
            Secret::new(first).with_alternative(Secret::new(second))
        }
        _ => {
            let reason = "a list of passwords needs one or two entries, and none may be empty";
            reader.error(field.position(), reason);
            Secret::default()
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
    password: Option<Secret>,
    nkey: &str,
    peer_rule: PeerRule,
) -> Result<Credentials, BadCredentials> {
    if peer_rule != PeerRule::default() {
        return match (name, &password, nkey) {
            ("", _, _) => Err(BadCredentials::Combination("User entry requires a user")),
            (name, None, "") => Ok(Credentials::Process {
                name: name.to_owned(),
                rule: peer_rule,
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
            password: password.unwrap_or_default(),
        }),
        (_, nkey) if !is_public_key(nkey, &KeyPairType::User) => Err(BadCredentials::Nkey),
        ("", nkey) if password.as_ref().is_none_or(Secret::is_empty) => {
            Ok(Credentials::Nkey(nkey.to_owned()))
        }
        _ => Err(BadCredentials::Combination(
            "Nkey users do not take usernames or passwords",
        )),
    }
}

/// Resolves a field to a Linux user or group ID.
fn read_system_id<'a>(reader: &mut Reader<'a>, field: &Field<'a>, file: &str) -> Option<u32> {
    let found = match field.value() {
        Value::Integer(number) => u32::try_from(*number).ok(),
        Value::Text(text) => reader.machine.resolve_id(text, file),
        _ => field.unreachable_type(),
    };
    if found.is_none() {
        let name = field.name();
        let reason = format!("{name}: {file} does not list it, and it is not a numeric ID");
        reader.error(field.position(), reason);
    }
    found
}

/// Reads a user's allowed connection types. An empty list is rejected, because nats-server would
/// treat it as allowing all types.
pub(super) fn read_connection_types<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
) -> Vec<ConnectionType> {
    let texts = reader.texts(field);
    if texts.is_empty() {
        let reason = format!(
            "{} is empty, which allows every connection type: omit it",
            field.key
        );
        reader.error(field.position(), reason);
    }

    let mut types = Vec::new();
    for Positioned { position, value } in texts {
        match ConnectionType::from_name(value) {
            Some(connection_type) if types.contains(&connection_type) => {}
            Some(connection_type) => types.push(connection_type),
            None => {
                let names = ConnectionType::NAMES.map(|(name, _)| name);
                let reason = format!(
                    "invalid connection types [{}]: there are {}",
                    crate::config::quote_value(value),
                    names.join(", ")
                );
                reader.error(position, reason);
            }
        }
    }
    types
}
