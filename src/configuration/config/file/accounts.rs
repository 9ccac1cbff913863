//! Parses `accounts`: names, limits and users. `exports`, `imports` and `mappings` have their own
//! modules.
//!
//! *Control path.* No I/O.

use super::values::wrong_type;
use super::{
    Field, Positioned, Reader, exports, imports, jetstream, mappings, permissions, subjects, users,
};
use crate::claims::is_public_key;
use crate::config::language::{List, Map, Position, Value};
use crate::config::quote_value;
use crate::model::{Account, AccountLimits, MessageTrace, User};
use nkeys::KeyPairType;
use trunkline_base::ids::AccountId;

/// The parts of an account definition that are resolved after the whole file has been read.
#[derive(Debug)]
pub(super) struct PendingAccount {
    pub(super) id: AccountId,
    /// The account's users. Its default permissions are not applied to them yet, because those may
    /// come later in the file.
    pub(super) users: Vec<Positioned<User>>,
    pub(super) exports: Vec<exports::UnresolvedExport>,
    pub(super) imports: Vec<imports::UnresolvedImport>,
}

/// Reads the `accounts` block.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    match field.value() {
        Value::List(list) => read_names(reader, list),
        _ => {
            for (name, entry) in field.map().in_order() {
                // A key that is referenced elsewhere defines a variable, not an account.
                if entry.is_referenced() {
                    continue;
                }
                match &entry.value {
                    Value::Map(map) => define(reader, name, entry.position, Some(map)),
                    other => {
                        reader.error(entry.position, wrong_type(name, "a map", other));
                    }
                }
            }
        }
    }
}

/// Reads `system_account`.
pub(super) fn system_account<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    reader.pending.system_account = Some(Positioned {
        position: field.position(),
        value: field.text().to_owned(),
    });
}

/// Reads the short form, a list of names.
fn read_names<'a>(reader: &mut Reader<'a>, list: &'a List) {
    for (position, element) in &list.elements {
        match element {
            Value::Text(name) => define(reader, name, *position, None),
            other => {
                let reason = wrong_type("the name of an account", "a text", other);
                reader.error(*position, reason);
            }
        }
    }
}

fn define<'a>(reader: &mut Reader<'a>, name: &str, position: Position, map: Option<&'a Map>) {
    let id = match reader.pending.define(name) {
        Ok(id) => id,
        Err(reason) => return reader.error(position, reason),
    };
    let mut account = Account {
        name: name.to_owned(),
        ..Account::default()
    };
    let mut pending = PendingAccount {
        id,
        users: Vec::new(),
        exports: Vec::new(),
        imports: Vec::new(),
    };
    if let Some(map) = map {
        read_fields(reader, map, &mut account, &mut pending);
    }
    reader.pending.add(account, pending);
}

fn read_fields<'a>(
    reader: &mut Reader<'a>,
    map: &'a Map,
    account: &mut Account,
    pending: &mut PendingAccount,
) {
    for child in reader.fields("account", map) {
        match child.name() {
            "nkey" => account.nkey = nkey(reader, &child),
            "users" => pending.users = users::read(reader, &child, pending.id),
            "default_permissions" => {
                account.default_permissions = Some(permissions::read(reader, &child));
            }
            "stamp_sender" => account.stamps_sender = child.boolean(),
            "exports" => pending.exports = exports::read(reader, &child),
            "imports" => pending.imports = imports::read(reader, &child),
            "mappings" => account.mappings = mappings::read(reader, &child, &account.name),
            "limits" => account.limits = limits(reader, child.map()),
            "msg_trace" => account.message_trace = message_trace(reader, &child),
            "jetstream" => {
                account.jetstream = jetstream::read_account_block(reader, &child);
                if account.jetstream.is_none() {
                    let streaming = &mut reader.builder.streaming;
                    streaming.without_jetstream.push(account.name.clone());
                }
            }
            // `reader.fields` yields only the keys in the option table.
            _ => child.unreachable_type(),
        }
    }
}

fn nkey<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<String> {
    let text = field.text();
    if !is_public_key(text, &KeyPairType::Account) {
        let reason = format!(
            "Not a valid public nkey for an account: {}",
            quote_value(text)
        );
        reader.error(field.position(), reason);
    }
    Some(text.to_owned())
}

fn limits<'a>(reader: &mut Reader<'a>, map: &'a Map) -> AccountLimits {
    let mut limits = AccountLimits::default();
    for child in reader.fields("limits", map) {
        let limit = match child.value() {
            Value::Integer(number) => limit(reader, &child, *number),
            _ => child.unreachable_type(),
        };
        match child.name() {
            "max_connections" => limits.connections_max = limit,
            "max_subscriptions" => limits.subscriptions_max = limit,
            "max_payload" => limits.payload_max = limit,
            "max_leafnodes" => limits.leafnodes_max = limit,
            _ => child.unreachable_type(),
        }
    }
    limits
}

/// Reads a limit. nats-server stores it in an `int32`, letting larger numbers wrap, and treats any
/// number below -1 as "none allowed". Both cases are rejected here.
fn limit<'a>(reader: &mut Reader<'a>, field: &Field<'a>, number: i64) -> Option<u32> {
    if number == -1 {
        return None;
    }
    let valid = i32::try_from(number)
        .ok()
        .and_then(|number| u32::try_from(number).ok());
    if valid.is_none() {
        let reason = format!(
            "invalid value {number} for {}: must be -1 to {}",
            field.key,
            i32::MAX
        );
        reader.error(field.position(), reason);
    }
    valid
}

/// Reads `msg_trace`. Without a destination, returns `None`, and warns if a sampling rate was set.
fn message_trace<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<MessageTrace> {
    let mut destination = None;
    let mut sampling = None;
    match field.value() {
        Value::Text(_) => destination = Some(trace_destination(reader, field)),
        _ => {
            for child in reader.fields("trace", field.map()) {
                match child.name() {
                    "dest" => destination = Some(trace_destination(reader, &child)),
                    "sampling" => sampling = percent(reader, &child),
                    _ => child.unreachable_type(),
                }
            }
        }
    }
    if destination.is_none() && sampling.is_some() {
        reader.warn(
            field.position(),
            "Trace destination sampling ignored since no destination was set",
        );
    }
    destination.map(|destination| MessageTrace {
        destination,
        sampling: sampling.unwrap_or(100),
    })
}

fn trace_destination<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> String {
    let text = field.text();
    if !subjects::is_literal(text) {
        let reason = format!("Trace destination {} is not valid", quote_value(text));
        reader.error(field.position(), reason);
    }
    text.to_owned()
}

/// Reads a percentage from 1 to 100, as a number or as a string with an optional `%`.
pub(super) fn percent<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<u8> {
    let number = match field.value() {
        Value::Integer(number) => Some(*number),
        Value::Text(text) => text.strip_suffix('%').unwrap_or(text).parse().ok(),
        _ => field.unreachable_type(),
    };
    let percent = number
        .and_then(|number| u8::try_from(number).ok())
        .filter(|percent| (1..=100).contains(percent));
    if percent.is_none() {
        let reason = format!("{} must be 1 to 100, or 1% to 100% in quotes", field.key);
        reader.error(field.position(), reason);
    }
    percent
}
