//! Parses the `cluster` block.
//!
//! *Control path.* No I/O. Error messages match nats-server's, where it has an equivalent.

use super::addresses::{advertise, listen, port, text};
use super::{Field, Positioned, Reader, permissions, tls};
use crate::config::cluster::{
    Cluster, Compression, Login, PING_INTERVAL_MAX, POOL_SIZE_MAX, RouteUrl,
};
use crate::config::duration::parse_duration;
use crate::config::language::Value;
use crate::config::shown;
use crate::config::tls::Tls;
use crate::model::{Permissions, Secret};
use std::ops::RangeInclusive;
use std::time::Duration;

/// Valid range of `max_pending` and `max_interest`. A smaller limit could not hold one message of
/// the default `max_payload`.
pub(super) const LIMIT_BYTES: RangeInclusive<i64> = 1 << 20..=u32::MAX as i64;
const COUNT: RangeInclusive<i64> = 0..=i32::MAX as i64;

pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut cluster = Cluster::default();
    let mut own_port = None;
    for part in reader.parts("cluster", field.map()) {
        match part.name() {
            "name" => cluster.name = text(&part),
            "listen" => (cluster.host, own_port) = listen(reader, &part),
            "host" => part.text().clone_into(&mut cluster.host),
            "port" => own_port = port(reader, &part),
            "advertise" => cluster.advertise = advertise(reader, &part),
            "no_advertise" => cluster.no_advertise = part.switch(),
            "routes" => cluster.routes = routes(reader, &part),
            "connect_retries" => cluster.connect_retries = connect_retries(reader, &part),
            "connect_backoff" => cluster.connect_backoff = part.switch(),
            "authorization" => authorization(reader, &part, &mut cluster),
            "permissions" => cluster.permissions = Some(import_and_export(reader, &part)),
            "tls" => cluster.tls = Some(mutual(tls::read_server_tls(reader, &part))),
            "pool_size" => cluster.pool_size = pool_size(reader, &part, cluster.pool_size),
            "accounts" => cluster.accounts = accounts(reader, &part),
            "compression" => cluster.compression = compression(reader, &part, Compression::Fast),
            "ping_interval" => cluster.ping_interval = ping_interval(reader, &part),
            "ping_max" => {
                cluster.ping_max = Some(number(reader, &part, COUNT)).filter(|max| *max > 0);
            }
            "write_deadline" => cluster.write_deadline = span(reader, &part),
            "write_timeout" => write_timeout(reader, &part),
            "max_pending" => cluster.max_pending = number(reader, &part, LIMIT_BYTES),
            "accept_clients_after" => cluster.awaits_sync = awaits_sync(reader, &part),
            "max_interest" => cluster.max_interest = number(reader, &part, LIMIT_BYTES),
            _ => part.unreachable_type(),
        }
    }
    reader.draft.cluster = cluster;
    reader.draft.cluster_port = own_port;
}

/// Reads an integer in `range`, which must fit in `T`.
pub(super) fn number<'a, T: TryFrom<i64> + Default>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    range: RangeInclusive<i64>,
) -> T {
    let Value::Integer(number) = field.value() else {
        field.unreachable_type()
    };
    if !range.contains(number) {
        let (min, max) = range.into_inner();
        let reason = format!("{} must be {min} to {max}, not {number}", field.key);
        reader.fault(field.position(), reason);
    }
    T::try_from(*number).unwrap_or_default()
}

/// Reads a duration. Zero selects the default and yields `None`.
pub(super) fn span<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<Duration> {
    Some(reader.read_duration_field(field)).filter(|span| !span.is_zero())
}

fn ping_interval<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<Duration> {
    let interval = span(reader, field)?;
    if interval > PING_INTERVAL_MAX {
        let text = "Cluster 'ping_interval' will reset to 30s which is the max for routes";
        reader.warn(field.position(), text);
    }
    Some(interval.min(PING_INTERVAL_MAX))
}

/// Validates `write_timeout`. All three values behave the same here: a route stays open while it
/// accepts bytes, and is closed when it accepts none.
pub(super) fn write_timeout<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    if !matches!(field.text(), "default" | "close" | "retry") {
        let reason = "write_timeout must be 'default', 'close' or 'retry'";
        reader.fault(field.position(), reason);
    }
}

fn awaits_sync<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> bool {
    if !matches!(field.text(), "at_once" | "synced") {
        let reason = "accept_clients_after must be 'at_once' or 'synced'";
        reader.fault(field.position(), reason);
    }
    field.text() == "synced"
}

/// Reads `connect_retries`. A negative number counts as 0.
pub(super) fn connect_retries<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> u32 {
    if is_negative(field) {
        0
    } else {
        number(reader, field, COUNT)
    }
}

fn is_negative(field: &Field<'_>) -> bool {
    matches!(field.value(), Value::Integer(..0))
}

/// Reads `pool_size`. 0 selects the default, and a negative number disables pooling.
fn pool_size<'a>(reader: &mut Reader<'a>, field: &Field<'a>, default: u16) -> u16 {
    if is_negative(field) {
        return 0;
    }
    match number::<i64>(reader, field, -1..=i64::from(POOL_SIZE_MAX)) {
        0 => default,
        size => u16::try_from(size).unwrap_or(0),
    }
}

fn accounts<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<String> {
    let mut accounts: Vec<String> = Vec::new();
    for Positioned { position, value } in reader.texts(field) {
        if accounts.iter().any(|account| account == value) {
            let name = shown(value);
            let reason = format!("found duplicate account name {name} in pinned accounts list");
            reader.fault(position, reason);
        }
        accounts.push(value.to_owned());
    }
    accounts
}

fn routes<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<RouteUrl> {
    let mut routes = Vec::new();
    for Positioned { position, value } in reader.texts(field) {
        match RouteUrl::parse(value) {
            Ok(url) if routes.contains(&url) => {
                reader.warn(position, "Duplicate route entry detected");
            }
            Ok(url) => routes.push(url),
            Err(why) => reader.fault(position, format!("error parsing route url: {why}")),
        }
    }
    routes
}

fn authorization<'a>(reader: &mut Reader<'a>, field: &Field<'a>, cluster: &mut Cluster) {
    let other = |reader: &mut Reader<'a>, part: &Field<'a>| match part.name() {
        "timeout" => cluster.auth_timeout = span(reader, part),
        "permissions" => {
            let text = "invalid use of field \"authorization\": setting \"permissions\" within \
                        cluster authorization block is deprecated";
            reader.warn(field.position(), text);
            let permissions = import_and_export(reader, part);
            cluster.permissions.get_or_insert(permissions);
        }
        _ => part.unreachable_type(),
    };
    cluster.login = login(reader, field, "cluster_authorization", "Cluster", other);
}

/// Reads the single user in the `authorization` block of a server-to-server listener. Error
/// messages start with `noun`. `read_other` handles the fields that are not credentials.
pub(super) fn login<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    section: &str,
    noun: &str,
    mut other: impl FnMut(&mut Reader<'a>, &Field<'a>),
) -> Option<Login> {
    let mut login = Login::default();
    for part in reader.parts(section, field.map()) {
        let mut refuse = |what: &str| {
            let reason = format!("{noun} authorization does not {what}");
            reader.fault(field.position(), reason);
        };
        match part.name() {
            "users" => refuse("allow multiple users"),
            "token" => refuse("support tokens"),
            "auth_callout" => refuse("support callouts"),
            "user" => part.text().clone_into(&mut login.user),
            "password" => login.password = Secret::new(part.text()),
            _ => other(reader, &part),
        }
    }
    if login.user.is_empty() && !login.password.is_empty() {
        reader.fault(field.position(), "a password needs a user");
    }
    Some(login).filter(|login| !login.user.is_empty())
}

fn import_and_export<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Permissions {
    let permissions = permissions::read(reader, field);
    if permissions.grants.is_some() {
        reader.fault(
            field.position(),
            "Cluster permissions do not support grants",
        );
    }
    if permissions.responses.is_some() {
        let reason = "Cluster permissions do not support dynamic responses";
        reader.fault(field.position(), reason);
    }
    permissions
}

pub(super) fn mutual(tls: Tls) -> Tls {
    Tls {
        verify: true,
        ..tls
    }
}

/// Reads a boolean, a mode name, or a map with a mode and thresholds. `true` selects
/// `enabled_mode`.
pub(super) fn compression<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    on: Compression,
) -> Compression {
    let name = match field.value() {
        Value::Boolean(true) => "on",
        Value::Boolean(false) => "off",
        Value::Text(name) => name,
        _ => return compression_block(reader, field, on),
    };
    if matches!(&*name.to_ascii_lowercase(), "on" | "enabled" | "true") {
        return on;
    }
    // Uncompressed framing cannot be configured; it results only from `s2_auto`.
    let mode = Compression::named(name).filter(|mode| *mode != Compression::Uncompressed);
    mode.unwrap_or_else(|| {
        let reason = format!("unsupported compression mode {}", shown(name));
        reader.fault(field.position(), reason);
        Compression::Off
    })
}

fn compression_block<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    on: Compression,
) -> Compression {
    // The default mode is `s2_auto` for leaf nodes, whose `enabled_mode` is also `s2_auto`, and
    // `accept` for routes.
    let usual = Some(on).filter(|on| *on == Compression::AUTO);
    let mut mode = usual.unwrap_or_default();
    let mut near = None;
    for part in reader.parts("compression", field.map()) {
        match part.name() {
            "mode" => mode = compression(reader, &part, on),
            "rtt_thresholds" => near = thresholds(reader, &part).first().copied(),
            _ => part.unreachable_type(),
        }
    }
    match (mode, near) {
        (Compression::Auto(_), Some(near)) => Compression::Auto(near),
        _ => mode,
    }
}

fn thresholds<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<Duration> {
    let mut spans = Vec::new();
    for (position, element) in &field.list().elements {
        let span = match element {
            Value::Integer(0) => Some(Duration::ZERO),
            Value::Text(text) => parse_duration(text),
            _ => None,
        };
        match span {
            Some(span) => spans.push(span),
            None => reader.fault(*position, "expected a duration such as \"10ms\""),
        }
    }
    spans
}
