//! Reads `rate_limits` and `slow_consumers`.
//!
//! *Control path.* No I/O.

use super::cluster::number;
use super::values::wrong_type;
use super::{Field, Reader};
use crate::config::flow::{ByName, Rate, RateLimits, SlowPolicy};
use crate::config::language::{Map, Position, Value};
use crate::config::quote_value;
use std::collections::BTreeMap;
use std::num::NonZeroU64;

pub(super) fn rate_limits<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut limits = RateLimits::default();
    for child in reader.fields("rate_limits", field.map()) {
        match child.name() {
            "connection" => limits.connection = Some(rate(reader, child.map(), child.position())),
            "users" => limits.shared.users = rates(reader, &child),
            "accounts" => limits.shared.accounts = rates(reader, &child),
            _ => child.unreachable_type(),
        }
    }
    reader.builder.options.rate_limits = limits;
}

fn rates<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> BTreeMap<String, Rate> {
    let mut rates = BTreeMap::new();
    for (name, entry) in field.map().in_order() {
        if let Value::Map(map) = &entry.value {
            rates.insert(name.to_owned(), rate(reader, map, entry.position));
        } else {
            let reason = wrong_type(name, "a map with msgs or bytes", &entry.value);
            reader.error(entry.position, reason);
        }
    }
    rates
}

fn rate<'a>(reader: &mut Reader<'a>, map: &'a Map, position: Position) -> Rate {
    if map.in_order().is_empty() {
        reader.error(position, "a rate limit needs msgs or bytes");
    }
    let mut rate = Rate::default();
    for child in reader.fields("rate", map) {
        let value = NonZeroU64::new(number(reader, &child, 1..=i64::MAX));
        match child.name() {
            "msgs" => rate.messages = value,
            "bytes" => rate.bytes = value,
            _ => child.unreachable_type(),
        }
    }
    rate
}

pub(super) fn slow_consumers<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut by_name = ByName::default();
    for child in reader.fields("slow_consumers", field.map()) {
        match child.name() {
            "users" => by_name.users = policies(reader, &child),
            "accounts" => by_name.accounts = policies(reader, &child),
            _ => child.unreachable_type(),
        }
    }
    reader.builder.options.slow_consumers = by_name;
}

fn policies<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> BTreeMap<String, SlowPolicy> {
    let mut policies = BTreeMap::new();
    for (name, entry) in field.map().in_order() {
        let is_match = |policy_name: &str| matches!(&entry.value, Value::Text(text) if text.eq_ignore_ascii_case(policy_name));
        if let Some((_, policy)) = SlowPolicy::NAMES
            .iter()
            .find(|(policy_name, _)| is_match(policy_name))
        {
            policies.insert(name.to_owned(), *policy);
        } else {
            let name = quote_value(name);
            let reason = format!("the policy of {name} must be close, drop_oldest or keep_last");
            reader.error(entry.position, reason);
        }
    }
    policies
}
