//! Parses permissions, accepting all of nats-server's aliases for their fields.
//!
//! *Control path.* No I/O. nats-server ignores an empty allow list, and so allows everything. The
//! operator may have meant the opposite, so an empty allow list is rejected here unless the rest of
//! the permissions makes the intent clear.

use super::{Field, Positioned, Reader, grants, subjects};
use crate::config::duration::parse_duration_with_unit;
use crate::config::language::{Map, Position, Value};
use crate::config::quote_value;
use crate::model::{AllowResponses, Grants, Permissions, RuleLocations, SubjectRules};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Reads `authorization { default_permissions }`.
pub(super) fn read_defaults<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let value = read(reader, field);
    reader.pending.default_permissions = Some(Positioned {
        position: field.position(),
        value,
    });
}

/// Reads a map of permissions.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Permissions {
    let mut permissions = Permissions::default();
    let mut locations = BTreeMap::new();
    let mut empty_publish = None;
    let mut empty_subscribe = None;
    let mut all_grants: Option<Grants> = None;
    for child in reader.fields("permissions", field.map()) {
        match child.name() {
            "publish" => {
                (permissions.publish, empty_publish) = rules(reader, &child, &mut locations)
            }
            "subscribe" => {
                (permissions.subscribe, empty_subscribe) = rules(reader, &child, &mut locations);
            }
            "allow_responses" => permissions.responses = responses(reader, &child),
            "streams" | "buckets" | "object_stores" => {
                let entries = grants::read(reader, &child, &mut locations);
                all_grants.get_or_insert_default().entries.extend(entries);
            }
            _ => child.unreachable_type(),
        }
    }

    permissions.locations = RuleLocations(Some(Arc::new(locations)));
    if let Some(grants) = all_grants {
        return permissions.with_grants(grants);
    }

    // With `allow_responses`, an empty list allows nothing in nats-server too.
    if permissions.responses.is_none() {
        handle_empty_allow(reader, empty_publish, &mut permissions.publish);
    }
    handle_empty_allow(reader, empty_subscribe, &mut permissions.subscribe);

    // A user that may respond may publish nothing else, unless `publish` allows it.
    if permissions.responses.is_some() {
        permissions.publish.allow.get_or_insert_default();
    }
    permissions
}

/// Handles an empty allow list. `empty_list` is its key, or `None` if there is no such list.
fn handle_empty_allow(
    reader: &mut Reader<'_>,
    empty_list: Option<Positioned<&str>>,
    rules: &mut SubjectRules,
) {
    let Some(Positioned {
        position,
        value: key,
    }) = empty_list
    else {
        return;
    };
    if rules.deny.is_empty() {
        let reason =
            format!("{key} is empty, which allows everything: leave it out, or deny \">\"");
        return reader.error(position, reason);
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
fn key_if_empty<'a>(field: &Field<'a>) -> Option<Positioned<&'a str>> {
    let is_empty = matches!(field.value(), Value::List(list) if list.elements.is_empty());
    is_empty.then(|| Positioned {
        position: field.position(),
        value: field.key,
    })
}

/// Whether a queue group may follow the subject.
#[derive(Clone, Copy, PartialEq, Eq)]
enum QueueGroups {
    Allowed,
    Rejected,
}

/// Reads `publish` or `subscribe`, and records the location of each rule in `locations`. Also
/// returns the key of the allow list, if that list is empty.
fn rules<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    locations: &mut BTreeMap<String, String>,
) -> (SubjectRules, Option<Positioned<&'a str>>) {
    let mut rules = SubjectRules::default();
    let mut empty_list = None;
    let verb = field.name();
    let Value::Map(map) = field.value() else {
        rules.allow = Some(subject_list(reader, field, verb, "allow", locations));
        return (rules, key_if_empty(field));
    };
    for child in reader.fields("rules", map) {
        let list = subject_list(reader, &child, verb, child.name(), locations);
        match child.name() {
            "allow" => (rules.allow, empty_list) = (Some(list), key_if_empty(&child)),
            "deny" => rules.deny = list,
            _ => child.unreachable_type(),
        }
    }
    (rules, empty_list)
}

fn subject_list<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    verb: &str,
    effect: &str,
    locations: &mut BTreeMap<String, String>,
) -> Vec<String> {
    let queues = match verb {
        "subscribe" => QueueGroups::Allowed,
        _ => QueueGroups::Rejected,
    };
    locations.insert(
        format!("{verb}.{effect}"),
        reader.document.location(field.position()),
    );

    let mut list = Vec::new();
    for Positioned { position, value } in reader.texts(field) {
        match subject_rule(value, queues) {
            Ok(rule) => {
                locations.insert(
                    format!("{verb}.{effect} {rule}"),
                    reader.document.location(position),
                );
                list.push(rule);
            }
            Err(reason) => reader.error(position, reason),
        }
    }
    list
}

/// Validates a subject with an optional queue group, and normalizes the separator to one space.
fn subject_rule(text: &str, queues: QueueGroups) -> Result<String, String> {
    if subjects::is_pattern(text) {
        return Ok(text.to_owned());
    }
    let words: Vec<&str> = text.split_ascii_whitespace().collect();
    let invalid =
        |subject: &str| format!("subject {} is not a valid subject", quote_value(subject));
    match words[..] {
        [subject, queue] if queues == QueueGroups::Allowed => {
            if !subjects::is_pattern(subject) {
                return Err(invalid(subject));
            }
            if !subjects::is_pattern(queue) {
                return Err(format!("queue {} is not a valid queue", quote_value(queue)));
            }
            Ok(format!("{subject} {queue}"))
        }
        _ => Err(invalid(text)),
    }
}

fn responses<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<AllowResponses> {
    match field.value() {
        Value::Boolean(false) => None,
        Value::Boolean(true) => Some(DEFAULT_RESPONSES),
        _ => Some(response_limits(reader, field.map())),
    }
}

fn response_limits<'a>(reader: &mut Reader<'a>, map: &'a Map) -> AllowResponses {
    let mut limits = DEFAULT_RESPONSES;
    for child in reader.fields("responses", map) {
        match (child.name(), child.value()) {
            // Zero means the default, and a negative number means no limit.
            ("max", Value::Integer(0)) => limits.max = DEFAULT_RESPONSES.max,
            ("max", Value::Integer(number)) if *number < 0 => limits.max = None,
            ("max", Value::Integer(number)) => {
                limits.max = Some(u32::try_from(*number).unwrap_or(u32::MAX));
            }
            ("expires", Value::Text(text)) => {
                limits.expires = expires(reader, child.position(), text);
            }
            _ => child.unreachable_type(),
        }
    }
    limits
}

fn expires(reader: &mut Reader<'_>, position: Position, text: &str) -> Option<Duration> {
    let (is_negative, magnitude) = match text.strip_prefix('-') {
        Some(magnitude) => (true, magnitude),
        None => (false, text),
    };
    match parse_duration_with_unit(magnitude) {
        Some(Duration::ZERO) => DEFAULT_RESPONSES.expires,
        Some(_) if is_negative => None,
        Some(duration) => Some(duration),
        None => {
            let reason = format!(
                "error parsing expires: {} is not a duration such as 2m or 500ms",
                quote_value(text)
            );
            reader.error(position, reason);
            DEFAULT_RESPONSES.expires
        }
    }
}

/// nats-server's defaults.
const DEFAULT_RESPONSES: AllowResponses = AllowResponses {
    max: Some(1),
    expires: Some(Duration::from_secs(120)),
};
