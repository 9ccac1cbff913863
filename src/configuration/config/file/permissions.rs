//! Parses permissions, accepting all of nats-server's aliases for their fields.
//!
//! *Control path.* No I/O. nats-server ignores an empty allow list, and so allows everything. The
//! operator may have meant the opposite, so an empty allow list is rejected here unless the rest of
//! the permissions makes the intent clear.

use super::{Field, Positioned, Reader, grants, subjects};
use crate::config::duration::parse_duration;
use crate::config::language::{Map, Position, Value};
use crate::config::shown;
use crate::model::{AllowResponses, Grants, Permissions, Places, SubjectRules};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Reads `authorization { default_permissions }`.
pub(super) fn of_authorization<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let value = read(reader, field);
    reader.gathered.default_permissions = Some(Positioned {
        position: field.position(),
        value,
    });
}

/// Reads a map of permissions.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Permissions {
    let mut permissions = Permissions::default();
    let mut places = BTreeMap::new();
    let mut publish_at = None;
    let mut subscribe_at = None;
    let mut granted: Option<Grants> = None;
    for part in reader.parts("permissions", field.map()) {
        match part.name() {
            "publish" => (permissions.publish, publish_at) = rules(reader, &part, &mut places),
            "subscribe" => {
                (permissions.subscribe, subscribe_at) = rules(reader, &part, &mut places);
            }
            "allow_responses" => permissions.responses = responses(reader, &part),
            "streams" | "buckets" | "object_stores" => {
                let entries = grants::read(reader, &part, &mut places);
                granted.get_or_insert_default().entries.extend(entries);
            }
            _ => part.unreachable_type(),
        }
    }
    permissions.places = Places(Some(Arc::new(places)));
    if let Some(grants) = granted {
        return permissions.with_grants(grants);
    }
    // With `allow_responses`, an empty list allows nothing in nats-server too.
    if permissions.responses.is_none() {
        handle_empty_allow(reader, publish_at, &mut permissions.publish);
    }
    handle_empty_allow(reader, subscribe_at, &mut permissions.subscribe);
    // A user that may respond may publish nothing else, unless `publish` allows it.
    if permissions.responses.is_some() {
        permissions.publish.allow.get_or_insert_default();
    }
    permissions
}

/// Handles an empty allow list. `empty_list` is its key, or `None` if there is no such list.
fn handle_empty_allow(
    reader: &mut Reader<'_>,
    empty: Option<Positioned<&str>>,
    rules: &mut SubjectRules,
) {
    let Some(Positioned {
        position,
        value: key,
    }) = empty
    else {
        return;
    };
    if rules.deny.is_empty() {
        let reason =
            format!("{key} is empty, which allows everything: leave it out, or deny \">\"");
        return reader.fault(position, reason);
    }
    // A deny list makes sense only if other subjects are allowed.
    rules.allow = None;
    reader.warn_no_effect(
        position,
        key,
        "it is empty, so everything that is not denied is allowed",
    );
}

/// The key of a list, if the list is empty.
fn if_empty<'a>(field: &Field<'a>) -> Option<Positioned<&'a str>> {
    let is_empty = matches!(field.value(), Value::List(list) if list.elements.is_empty());
    is_empty.then(|| Positioned {
        position: field.position(),
        value: field.key,
    })
}

/// Whether a queue group may follow the subject.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Queues {
    Taken,
    Refused,
}

/// Reads `publish` or `subscribe`, and records the location of each rule in `places`. Also returns
/// the key of the allow list, if that list is empty.
fn rules<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    places: &mut BTreeMap<String, String>,
) -> (SubjectRules, Option<Positioned<&'a str>>) {
    let mut rules = SubjectRules::default();
    let mut empty = None;
    let verb = field.name();
    let Value::Map(map) = field.value() else {
        rules.allow = Some(subject_list(reader, field, verb, "allow", places));
        return (rules, if_empty(field));
    };
    for part in reader.parts("rules", map) {
        let list = subject_list(reader, &part, verb, part.name(), places);
        match part.name() {
            "allow" => (rules.allow, empty) = (Some(list), if_empty(&part)),
            "deny" => rules.deny = list,
            _ => part.unreachable_type(),
        }
    }
    (rules, empty)
}

fn subject_list<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    verb: &str,
    effect: &str,
    places: &mut BTreeMap<String, String>,
) -> Vec<String> {
    let queues = match verb {
        "subscribe" => Queues::Taken,
        _ => Queues::Refused,
    };
    places.insert(
        format!("{verb}.{effect}"),
        reader.document.place(field.position()),
    );
    let mut list = Vec::new();
    for Positioned { position, value } in reader.texts(field) {
        match subject_rule(value, queues) {
            Ok(rule) => {
                places.insert(
                    format!("{verb}.{effect} {rule}"),
                    reader.document.place(position),
                );
                list.push(rule);
            }
            Err(reason) => reader.fault(position, reason),
        }
    }
    list
}

/// Validates a subject with an optional queue group, and normalizes the separator to one space.
fn subject_rule(text: &str, queues: Queues) -> Result<String, String> {
    if subjects::is_pattern(text) {
        return Ok(text.to_owned());
    }
    let words: Vec<&str> = text.split_ascii_whitespace().collect();
    let invalid = |subject: &str| format!("subject {} is not a valid subject", shown(subject));
    match words[..] {
        [subject, queue] if queues == Queues::Taken => {
            if !subjects::is_pattern(subject) {
                return Err(invalid(subject));
            }
            if !subjects::is_pattern(queue) {
                return Err(format!("queue {} is not a valid queue", shown(queue)));
            }
            Ok(format!("{subject} {queue}"))
        }
        _ => Err(invalid(text)),
    }
}

fn responses<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<AllowResponses> {
    match field.value() {
        Value::Boolean(false) => None,
        Value::Boolean(true) => Some(RESPONSES),
        _ => Some(response_limits(reader, field.map())),
    }
}

fn response_limits<'a>(reader: &mut Reader<'a>, map: &'a Map) -> AllowResponses {
    let mut limits = RESPONSES;
    for part in reader.parts("responses", map) {
        match (part.name(), part.value()) {
            // Zero means the default, and a negative number means no limit.
            ("max", Value::Integer(0)) => limits.max = RESPONSES.max,
            ("max", Value::Integer(number)) if *number < 0 => limits.max = None,
            ("max", Value::Integer(number)) => {
                limits.max = Some(u32::try_from(*number).unwrap_or(u32::MAX));
            }
            ("expires", Value::Text(text)) => {
                limits.expires = expires(reader, part.position(), text);
            }
            _ => part.unreachable_type(),
        }
    }
    limits
}

fn expires(reader: &mut Reader<'_>, position: Position, text: &str) -> Option<Duration> {
    let (is_negative, magnitude) = match text.strip_prefix('-') {
        Some(magnitude) => (true, magnitude),
        None => (false, text),
    };
    let has_unit = magnitude == "0" || magnitude.ends_with(char::is_alphabetic);
    match parse_duration(magnitude).filter(|_| has_unit) {
        Some(Duration::ZERO) => RESPONSES.expires,
        Some(_) if is_negative => None,
        Some(span) => Some(span),
        None => {
            let reason = format!(
                "error parsing expires: {} is not a duration such as 2m or 500ms",
                shown(text)
            );
            reader.fault(position, reason);
            RESPONSES.expires
        }
    }
}

/// nats-server's defaults.
const RESPONSES: AllowResponses = AllowResponses {
    max: Some(1),
    expires: Some(Duration::from_secs(120)),
};
