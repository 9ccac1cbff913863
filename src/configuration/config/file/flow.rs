//! Reads `rate_limits` and `slow_consumers`.
//!
//! *Control path.* No I/O.

use super::cluster::number;
use super::values::wrong_type;
use super::{Field, Reader};
use crate::config::flow::{ByName, Rate, RateLimits, SlowPolicy};
use crate::config::language::{Map, Position, Value};
use crate::config::shown;
use std::collections::BTreeMap;
use std::num::NonZeroU64;

pub(super) fn rate_limits<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut limits = RateLimits::default();
    for part in reader.parts("rate_limits", field.map()) {
        match part.name() {
            "connection" => limits.connection = Some(rate(reader, part.map(), part.position())),
            "users" => limits.shared.users = rates(reader, &part),
            "accounts" => limits.shared.accounts = rates(reader, &part),
            _ => part.unreachable_type(),
        }
    }
    reader.draft.options.rate_limits = limits;
}

fn rates<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> BTreeMap<String, Rate> {
    let mut rates = BTreeMap::new();
    for (name, entry) in field.map().in_order() {
        if let Value::Map(map) = &entry.value {
            rates.insert(name.to_owned(), rate(reader, map, entry.position));
        } else {
            let reason = wrong_type(name, "a map with msgs or bytes", &entry.value);
            reader.fault(entry.position, reason);
        }
    }
    rates
}

fn rate<'a>(reader: &mut Reader<'a>, map: &'a Map, position: Position) -> Rate {
    if map.in_order().is_empty() {
        reader.fault(position, "a rate limit needs msgs or bytes");
    }
    let mut rate = Rate::default();
    for part in reader.parts("rate", map) {
        let value = NonZeroU64::new(number(reader, &part, 1..=i64::MAX));
        match part.name() {
            "msgs" => rate.messages = value,
            "bytes" => rate.bytes = value,
            _ => part.unreachable_type(),
        }
    }
    rate
}

pub(super) fn slow_consumers<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut all = ByName::default();
    for part in reader.parts("slow_consumers", field.map()) {
        match part.name() {
            "users" => all.users = policies(reader, &part),
            "accounts" => all.accounts = policies(reader, &part),
            _ => part.unreachable_type(),
        }
    }
    reader.draft.options.slow_consumers = all;
}

fn policies<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> BTreeMap<String, SlowPolicy> {
    let mut policies = BTreeMap::new();
    for (name, entry) in field.map().in_order() {
        let is_it = |known: &str| matches!(&entry.value, Value::Text(text) if text.eq_ignore_ascii_case(known));
        if let Some((_, policy)) = SlowPolicy::NAMES.iter().find(|(known, _)| is_it(known)) {
            policies.insert(name.to_owned(), *policy);
        } else {
            let name = shown(name);
            let reason = format!("the policy of {name} must be close, drop_oldest or keep_last");
            reader.fault(entry.position, reason);
        }
    }
    policies
}
