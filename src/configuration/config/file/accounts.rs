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
use crate::config::shown;
use crate::model::{Account, AccountLimits, MessageTrace, User};
use nkeys::KeyPairType;
use trunkline_base::ids::AccountId;

/// The parts of an account definition that are resolved after the whole file has been read.
#[derive(Debug)]
pub(super) struct Defined {
    pub(super) id: AccountId,
    /// The account's users. Its default permissions are not applied to them yet, because those may
    /// come later in the file.
    pub(super) users: Vec<Positioned<User>>,
    pub(super) exports: Vec<exports::Written>,
    pub(super) imports: Vec<imports::Written>,
}

/// Reads the `accounts` block.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    match field.value() {
        Value::List(list) => names(reader, list),
        _ => {
            for (name, entry) in field.map().in_order() {
                // A key that is referenced elsewhere defines a variable, not an account.
                if entry.is_referenced() {
                    continue;
                }
                match &entry.value {
                    Value::Map(map) => define(reader, name, entry.position, Some(map)),
                    other => {
                        reader.fault(entry.position, wrong_type(name, "a map", other));
                    }
                }
            }
        }
    }
}

/// Reads `system_account`.
pub(super) fn system_account<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    reader.gathered.system_account = Some(Positioned {
        position: field.position(),
        value: field.text().to_owned(),
    });
}

/// Reads the short form, a list of names.
fn names<'a>(reader: &mut Reader<'a>, list: &'a List) {
    for (position, element) in &list.elements {
        match element {
            Value::Text(name) => define(reader, name, *position, None),
            other => {
                let reason = wrong_type("the name of an account", "a text", other);
                reader.fault(*position, reason);
            }
        }
    }
}

fn define<'a>(reader: &mut Reader<'a>, name: &str, position: Position, map: Option<&'a Map>) {
    let id = match reader.gathered.define(name) {
        Ok(id) => id,
        Err(reason) => return reader.fault(position, reason),
    };
    let mut account = Account {
        name: name.to_owned(),
        ..Account::default()
    };
    let mut defined = Defined {
        id,
        users: Vec::new(),
        exports: Vec::new(),
        imports: Vec::new(),
    };
    if let Some(map) = map {
        parts(reader, map, &mut account, &mut defined);
    }
    reader.gathered.add(account, defined);
}

fn parts<'a>(reader: &mut Reader<'a>, map: &'a Map, account: &mut Account, defined: &mut Defined) {
    for part in reader.parts("account", map) {
        match part.name() {
            "nkey" => account.nkey = nkey(reader, &part),
            "users" => defined.users = users::read(reader, &part, defined.id),
            "default_permissions" => {
                account.default_permissions = Some(permissions::read(reader, &part));
            }
            "stamp_sender" => account.stamps_sender = part.switch(),
            "exports" => defined.exports = exports::read(reader, &part),
            "imports" => defined.imports = imports::read(reader, &part),
            "mappings" => account.mappings = mappings::read(reader, &part),
            "limits" => account.limits = limits(reader, part.map()),
            "msg_trace" => account.message_trace = message_trace(reader, &part),
            "jetstream" => {
                account.jetstream = jetstream::of_account(reader, &part);
                let without = account.jetstream.is_none().then(|| account.name.clone());
                reader.draft.streaming.without_jetstream.extend(without);
            }
            // `reader.fields` yields only the keys in the option table.
            _ => part.unreachable_type(),
        }
    }
}

fn nkey<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<String> {
    let text = field.text();
    if !is_public_key(text, &KeyPairType::Account) {
        let reason = format!("Not a valid public nkey for an account: {}", shown(text));
        reader.fault(field.position(), reason);
    }
    Some(text.to_owned())
}

fn limits<'a>(reader: &mut Reader<'a>, map: &'a Map) -> AccountLimits {
    let mut limits = AccountLimits::default();
    for part in reader.parts("limits", map) {
        let limit = match part.value() {
            Value::Integer(number) => limit(reader, &part, *number),
            _ => part.unreachable_type(),
        };
        match part.name() {
            "max_connections" => limits.connections_max = limit,
            "max_subscriptions" => limits.subscriptions_max = limit,
            "max_payload" => limits.payload_max = limit,
            "max_leafnodes" => limits.leafnodes_max = limit,
            _ => part.unreachable_type(),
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
    let fitting = i32::try_from(number)
        .ok()
        .and_then(|number| u32::try_from(number).ok());
    if fitting.is_none() {
        let reason = format!(
            "invalid value {number} for {}: must be -1 to {}",
            field.key,
            i32::MAX
        );
        reader.fault(field.position(), reason);
    }
    fitting
}

/// Reads `msg_trace`. Without a destination, returns `None`, and warns if a sampling rate was set.
fn message_trace<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<MessageTrace> {
    let mut destination = None;
    let mut sampling = None;
    match field.value() {
        Value::Text(_) => destination = Some(trace_destination(reader, field)),
        _ => {
            for part in reader.parts("trace", field.map()) {
                match part.name() {
                    "dest" => destination = Some(trace_destination(reader, &part)),
                    "sampling" => sampling = percent(reader, &part),
                    _ => part.unreachable_type(),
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
        let reason = format!("Trace destination {} is not valid", shown(text));
        reader.fault(field.position(), reason);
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
        reader.fault(field.position(), reason);
    }
    percent
}
