//! Parses the `cluster` block.
//!
//! *Control path.* No I/O. Error messages match nats-server's, where it has an equivalent.

use super::addresses::{non_empty_text, port, read_advertise, read_listen};
use super::{Field, Positioned, Reader, permissions, tls};
use crate::config::cluster::{
    Cluster, Compression, Login, PING_INTERVAL_MAX, POOL_SIZE_MAX, RouteUrl,
};
use crate::config::duration::parse_duration;
use crate::config::language::Value;
use crate::config::quote_value;
use crate::config::tls::Tls;
use crate::model::Permissions;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Valid range of `max_pending` and `max_interest`. A smaller limit could not hold one message of
/// the default `max_payload`.
pub(super) const BYTE_LIMIT_RANGE: RangeInclusive<i64> = 1 << 20..=u32::MAX as i64;
const COUNT_RANGE: RangeInclusive<i64> = 0..=i32::MAX as i64;

pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut cluster = Cluster::default();
    let mut listen_port = None;
    for child in reader.fields("cluster", field.map()) {
        match child.name() {
            "name" => cluster.name = non_empty_text(&child),
            "listen" => (cluster.host, listen_port) = read_listen(reader, &child),
            "host" => child.text().clone_into(&mut cluster.host),
            "port" => listen_port = port(reader, &child),
            "advertise" => cluster.advertise = read_advertise(reader, &child),
            "no_advertise" => cluster.no_advertise = child.boolean(),
            "routes" => cluster.routes = routes(reader, &child),
            "connect_retries" => cluster.connect_retries = connect_retries(reader, &child),
            "connect_backoff" => cluster.connect_backoff = child.boolean(),
            "authorization" => authorization(reader, &child, &mut cluster),
            "permissions" => cluster.permissions = Some(route_permissions(reader, &child)),
            "tls" => cluster.tls = Some(require_mutual(tls::read_server_tls(reader, &child))),
            "pool_size" => cluster.pool_size = pool_size(reader, &child, cluster.pool_size),
            "accounts" => cluster.accounts = accounts(reader, &child),
            "compression" => cluster.compression = compression(reader, &child, Compression::Fast),
            "ping_interval" => cluster.ping_interval = ping_interval(reader, &child),
            "ping_max" => {
                cluster.ping_max = Some(number(reader, &child, COUNT_RANGE)).filter(|max| *max > 0);
            }
            "write_deadline" => cluster.write_deadline = read_duration(reader, &child),
            "write_timeout" => write_timeout(reader, &child),
            "max_pending" => cluster.max_pending = number(reader, &child, BYTE_LIMIT_RANGE),
            "accept_clients_after" => cluster.awaits_sync = awaits_sync(reader, &child),
            "max_interest" => cluster.max_interest = number(reader, &child, BYTE_LIMIT_RANGE),
            _ => child.unreachable_type(),
        }
    }

    reader.builder.cluster = cluster;
    reader.builder.cluster_port = listen_port;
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
        reader.error(field.position(), reason);
    }
    T::try_from(*number).unwrap_or_default()
}

/// Reads a duration. Zero selects the default and yields `None`.
pub(super) fn read_duration<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<Duration> {
    Some(reader.read_duration_field(field)).filter(|duration| !duration.is_zero())
}

fn ping_interval<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<Duration> {
    let interval = read_duration(reader, field)?;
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
        reader.error(field.position(), reason);
    }
}

fn awaits_sync<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> bool {
    if !matches!(field.text(), "at_once" | "synced") {
        let reason = "accept_clients_after must be 'at_once' or 'synced'";
        reader.error(field.position(), reason);
    }
    field.text() == "synced"
}

/// Reads `connect_retries`. A negative number counts as 0.
pub(super) fn connect_retries<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> u32 {
    if is_negative(field) {
        0
    } else {
        number(reader, field, COUNT_RANGE)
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
            let name = quote_value(value);
            let reason = format!("found duplicate account name {name} in pinned accounts list");
            reader.error(position, reason);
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
            Err(reason) => reader.error(position, format!("error parsing route url: {reason}")),
        }
    }
    routes
}

fn authorization<'a>(reader: &mut Reader<'a>, field: &Field<'a>, cluster: &mut Cluster) {
    let read_other = |reader: &mut Reader<'a>, child: &Field<'a>| match child.name() {
        "timeout" => cluster.auth_timeout = read_duration(reader, child),
        "permissions" => {
            let text = "invalid use of field \"authorization\": setting \"permissions\" within \
                        cluster authorization block is deprecated";
            reader.warn(field.position(), text);
            let permissions = route_permissions(reader, child);
            cluster.permissions.get_or_insert(permissions);
        }
        _ => child.unreachable_type(),
    };
    cluster.login = login(
        reader,
        field,
        "cluster_authorization",
        "Cluster",
        read_other,
    );
}

/// Reads the single user in the `authorization` block of a server-to-server listener. Error
/// messages start with `noun`. `read_other` handles the fields that are not credentials.
pub(super) fn login<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    section: &str,
    noun: &str,
    mut read_other: impl FnMut(&mut Reader<'a>, &Field<'a>),
) -> Option<Login> {
    let mut login = Login::default();
    for child in reader.fields(section, field.map()) {
        let mut reject = |restriction: &str| {
            let reason = format!("{noun} authorization does not {restriction}");
            reader.error(field.position(), reason);
        };
        match child.name() {
            "users" => reject("allow multiple users"),
            "token" => reject("support tokens"),
            "auth_callout" => reject("support callouts"),
            "user" => child.text().clone_into(&mut login.user),
            "password" => login.password = super::users::read_password(reader, &child),
            _ => read_other(reader, &child),
        }
    }
    if login.user.is_empty() && !login.password.is_empty() {
        reader.error(field.position(), "a password needs a user");
    }
    Some(login).filter(|login| !login.user.is_empty())
}

fn route_permissions<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Permissions {
    let permissions = permissions::read(reader, field);
    if permissions.grants.is_some() {
        reader.error(
            field.position(),
            "Cluster permissions do not support grants",
        );
    }
    if let Err(reason) = permissions.check_literal() {
        reader.error(field.position(), reason);
    }
    if permissions.responses.is_some() {
        let reason = "Cluster permissions do not support dynamic responses";
        reader.error(field.position(), reason);
    }
    permissions
}

pub(super) fn require_mutual(tls: Tls) -> Tls {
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
    enabled_mode: Compression,
) -> Compression {
    let name = match field.value() {
        Value::Boolean(true) => "on",
        Value::Boolean(false) => "off",
        Value::Text(name) => name,
        _ => return compression_block(reader, field, enabled_mode),
    };
    if matches!(&*name.to_ascii_lowercase(), "on" | "enabled" | "true") {
        return enabled_mode;
    }
    // Uncompressed framing cannot be configured; it results only from `s2_auto`.
    let mode = Compression::from_name(name).filter(|mode| *mode != Compression::Uncompressed);
    mode.unwrap_or_else(|| {
        let reason = format!("unsupported compression mode {}", quote_value(name));
        reader.error(field.position(), reason);
        Compression::Off
    })
}

fn compression_block<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    enabled_mode: Compression,
) -> Compression {
    // The default mode is `s2_auto` for leaf nodes, whose `enabled_mode` is also `s2_auto`, and
    // `accept` for routes.
    let default_mode = Some(enabled_mode).filter(|enabled_mode| *enabled_mode == Compression::AUTO);
    let mut mode = default_mode.unwrap_or_default();
    let mut threshold = None;
    for child in reader.fields("compression", field.map()) {
        match child.name() {
            "mode" => mode = compression(reader, &child, enabled_mode),
            "rtt_thresholds" => threshold = thresholds(reader, &child).first().copied(),
            _ => child.unreachable_type(),
        }
    }
    match (mode, threshold) {
        (Compression::Auto(_), Some(threshold)) => Compression::Auto(threshold),
        _ => mode,
    }
}

fn thresholds<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<Duration> {
    let mut durations = Vec::new();
    for (position, element) in &field.list().elements {
        let duration = match element {
            Value::Integer(0) => Some(Duration::ZERO),
            Value::Text(text) => parse_duration(text),
            _ => None,
        };
        match duration {
            Some(duration) => durations.push(duration),
            None => reader.error(*position, "expected a duration such as \"10ms\""),
        }
    }
    durations
}
