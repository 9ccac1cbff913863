//! Parses the `jetstream` blocks of the server and of accounts.
//!
//! *Control path.* No I/O.

use super::{Field, Reader, StoreCipher, archive};
use crate::config::jetstream::{BatchLimits, DEFAULT_MAX_CONSUMERS, Jetstream, SyncInterval};
use crate::config::language::{Map, Value};
use crate::config::quote_value;
use crate::config::subjects;
use crate::model::{Durability, JetstreamLimits};
use std::time::Duration;

const EMPTY_KEY_WARNING: &str = "the encryption key of jetstream is empty, so it does NOT encrypt the \
                         store. If it comes from a variable, set that variable";

/// Reads the server's block. JetStream is enabled unless the block sets `enabled` to false.
pub(super) fn read_server_block<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let is_enabled = match field.value() {
        Value::Map(map) => {
            let (settings, is_enabled) = settings(reader, map);
            reader.builder.jetstream = settings;
            is_enabled
        }
        _ => read_enabled(reader, field),
    };
    reader.builder.set_jetstream_enabled(is_enabled);
}

/// Reads an account's block. Returns `None` if JetStream is disabled for the account.
pub(super) fn read_account_block<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
) -> Option<JetstreamLimits> {
    match field.value() {
        Value::Map(map) => Some(limits(reader, map)),
        _ => read_enabled(reader, field).then(JetstreamLimits::default),
    }
}

/// Reads a boolean, or a string such as `enabled` or `disabled`.
fn read_enabled<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> bool {
    let text = match field.value() {
        Value::Boolean(on) => return *on,
        _ => field.text(),
    };
    match text.to_lowercase().as_str() {
        "enabled" | "enable" => true,
        "disabled" | "disable" => false,
        _ => {
            let key = field.key;
            let reason = format!(
                "{key} must be enabled, disabled or a map, not {}",
                quote_value(text)
            );
            reader.error(field.position(), reason);
            false
        }
    }
}

/// Reads the settings in the server's block. Also returns whether JetStream is enabled.
fn settings<'a>(reader: &mut Reader<'a>, map: &'a Map) -> (Jetstream, bool) {
    let mut settings = Jetstream::default();
    let mut is_enabled = true;
    for child in reader.fields("jetstream", map) {
        match child.name() {
            "enabled" => is_enabled = child.boolean(),
            "store_dir" => {
                let text = Some(child.text()).filter(|text| !text.is_empty());
                settings.store_dir = text.map(Into::into);
            }
            "max_memory_store" => settings.max_memory_store = size(reader, &child),
            "max_file_store" => settings.max_file_store = size(reader, &child),
            "max_cache" => settings.max_cache = size(reader, &child),
            "max_index" => settings.max_index = size(reader, &child),
            "max_asset_memory" => settings.max_asset_memory = size(reader, &child),
            "domain" => settings.domain = domain(reader, &child),
            "extension_hint" => {
                settings.will_extend = child.text().eq_ignore_ascii_case("will_extend");
                settings.never_extends = child.text().eq_ignore_ascii_case("no_extend");
            }
            "sync_interval" => settings.sync_interval = sync_interval(reader, &child),
            "unique_tag" => settings.unique_tag = child.text().trim().to_lowercase(),
            "peer_timeout" => settings.peer_timeout = read_peer_timeout(reader, &child),
            "unreachable_timeout" => {
                settings.unreachable_timeout = read_peer_timeout(reader, &child)
            }
            "on_lost_majority" => {
                settings.continues_without_majority = continues_without_majority(reader, &child)
            }
            "rebalance" => settings.rebalances = child.boolean(),
            "rebalance_rate" => match size(reader, &child).filter(|rate| *rate > 0) {
                Some(rate) => settings.rebalance_rate = rate,
                None => reader.error(
                    child.position(),
                    "rebalance_rate must be above 0".to_owned(),
                ),
            },
            "encryption_key" => {
                settings.keys.key = secret(&child);
                settings.has_empty_key = settings.keys.key.is_none();
                if settings.has_empty_key {
                    reader.note(child.position(), EMPTY_KEY_WARNING);
                }
            }
            "prev_encryption_key" => settings.keys.previous = secret(&child),
            "cipher" => settings.keys.cipher = cipher(reader, &child),
            "archive" => settings.archive = Some(archive::read(reader, &child)),
            "strict" => settings.strict = child.boolean(),
            "durability" => settings.durability = durability(reader, &child),
            "consistent_reads" => settings.consistent_reads = child.boolean(),
            "limits" => server_limits(reader, child.map(), &mut settings),
            // Ignored: messages and requests are queued in the outbox (the output buffer) of the
            // account's JetStream instead.
            "max_buffered_size"
            | "max_buffered_msgs"
            | "request_queue_limit"
            | "info_queue_limit" => {}
            _ => child.unreachable_type(),
        }
    }
    (settings, is_enabled)
}

/// Reads a peer timeout. The minimum is 1 s, because servers send four heartbeats per second and
/// some may be late.
fn read_peer_timeout<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Duration {
    let timeout = reader.read_duration_field(field);
    if timeout < Duration::from_secs(1) {
        reader.error(
            field.position(),
            format!("{} must be at least 1s", field.key),
        );
    }
    timeout
}

fn secret(field: &Field<'_>) -> Option<String> {
    Some(field.text().to_owned()).filter(|text| !text.is_empty())
}

fn cipher<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> StoreCipher {
    StoreCipher::from_name(field.text()).unwrap_or_else(|| {
        let reason = format!(
            "Unknown cipher type: {}: use chacha or aes",
            quote_value(field.text())
        );
        reader.error(field.position(), reason);
        StoreCipher::default()
    })
}

fn server_limits<'a>(reader: &mut Reader<'a>, map: &'a Map, settings: &mut Jetstream) {
    for child in reader.fields("jetstream_limits", map) {
        match child.name() {
            "max_ack_pending" => settings.max_ack_pending = integer(&child),
            "max_request_batch" => settings.max_request_batch = integer(&child),
            "max_ha_assets" => settings.max_ha_assets = integer(&child),
            "default_max_consumers" => {
                let max = Some(integer(&child)).filter(|max| *max != 0);
                settings.default_max_consumers = max.unwrap_or(DEFAULT_MAX_CONSUMERS);
            }
            "duplicate_window" => settings.duplicate_window = reader.read_duration_field(&child),
            "batch" => settings.batch = batch_limits(reader, child.map()),
            _ => child.unreachable_type(),
        }
    }
}

fn batch_limits<'a>(reader: &mut Reader<'a>, map: &'a Map) -> BatchLimits {
    let count = |child: &Field<'_>| u64::try_from(integer(child)).unwrap_or(0);
    let mut limits = BatchLimits::default();
    for child in reader.fields("jetstream_batch", map) {
        match child.name() {
            "max_inflight_per_stream" => limits.max_inflight_per_stream = count(&child),
            "max_inflight_total" => limits.max_inflight_total = count(&child),
            "max_msgs" => limits.max_msgs = count(&child),
            "timeout" => limits.timeout = reader.read_duration_field(&child),
            _ => child.unreachable_type(),
        }
    }
    limits
}

fn limits<'a>(reader: &mut Reader<'a>, map: &'a Map) -> JetstreamLimits {
    let mut limits = JetstreamLimits::default();
    for child in reader.fields("account_jetstream", map) {
        match child.name() {
            "max_memory" => limits.max_memory = integer(&child),
            "max_file" => limits.max_storage = integer(&child),
            "max_streams" => limits.max_streams = integer(&child),
            "max_consumers" => limits.max_consumers = integer(&child),
            "max_ack_pending" => limits.max_ack_pending = integer(&child),
            "max_bytes_required" => limits.max_bytes_required = child.boolean(),
            "memory_max_stream_bytes" => limits.memory_max_stream_bytes = integer(&child),
            "disk_max_stream_bytes" => limits.storage_max_stream_bytes = integer(&child),
            "durability" => limits.durability = durability(reader, &child),
            "consistent_reads" => limits.consistent_reads = Some(child.boolean()),
            _ => child.unreachable_type(),
        }
    }
    limits
}

fn integer(field: &Field<'_>) -> i64 {
    match field.value() {
        Value::Integer(number) => *number,
        _ => field.unreachable_type(),
    }
}

/// Reads a size: a number, or a quoted number with a binary unit suffix. A negative size selects
/// the default and yields `None`.
fn size<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<u64> {
    let bytes = match field.value() {
        Value::Integer(number) => Some(*number),
        _ => parse_quoted_size(field.text()),
    };
    if bytes.is_none() {
        let reason = format!(
            "invalid value {} for {}: a size in quotes must end in K, M, G or T",
            quote_value(field.text()),
            field.key
        );
        reader.error(field.position(), reason);
    }
    bytes.and_then(|bytes| u64::try_from(bytes).ok())
}

/// Parses a quoted size, for which nats-server has different rules than for an unquoted one.
fn parse_quoted_size(text: &str) -> Option<i64> {
    let Some(unit) = text.chars().next_back() else {
        return Some(0);
    };
    let shift = match unit {
        'K' => 10,
        'M' => 20,
        'G' => 30,
        'T' => 40,
        _ => return None,
    };
    let number: i64 = text[..text.len() - 1].parse().ok()?;
    number.checked_mul(1 << shift)
}

/// Reads a domain, which must be a single subject token.
fn domain<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> String {
    let text = field.text();
    let is_forbidden = |c: char| c.is_whitespace() || ".*>".contains(c);
    if text.contains(is_forbidden) {
        let reason = "invalid domain name: may not contain ., * or >";
        reader.error(field.position(), reason);
    }
    if subjects::is_reserved_domain(text) {
        reader.error(
            field.position(),
            format!("invalid domain name: {text:?} is reserved"),
        );
    }
    text.to_owned()
}

fn durability<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<Durability> {
    let durability = Durability::from_name(&field.text().to_lowercase());
    if durability.is_none() {
        let reason = format!(
            "Unknown durability: {}: use flushed or written",
            quote_value(field.text())
        );
        reader.error(field.position(), reason);
    }
    durability
}

/// Whether `on_lost_majority` is set to `continue`.
fn continues_without_majority<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> bool {
    let policy = field.text().to_lowercase();
    if !["wait", "continue"].contains(&&*policy) {
        let quoted = quote_value(field.text());
        let reason = format!("Unknown value of on_lost_majority: {quoted}: use wait or continue");
        reader.error(field.position(), reason);
    }
    policy == "continue"
}

fn sync_interval<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> SyncInterval {
    match field.value() {
        Value::Text(text) if text.eq_ignore_ascii_case("always") => SyncInterval::Always,
        _ => match reader.read_duration_field(field) {
            Duration::ZERO => SyncInterval::Every(DEFAULT_SYNC_INTERVAL),
            interval => SyncInterval::Every(interval),
        },
    }
}

/// The interval that nats-server uses when `sync_interval` is 0.
const DEFAULT_SYNC_INTERVAL: Duration = Duration::from_secs(120);

impl Reader<'_> {
    /// Rejects a `store_dir` that is set both at the top level and in the `jetstream` block.
    pub(super) fn validate_store_dir(&mut self) {
        if self.builder.store_dir.is_some()
            && self.builder.jetstream.store_dir.is_some()
            && let Some(position) = self.position_of_option("store_dir")
        {
            self.error(position, "Duplicate \"store_dir\" configuration");
        }
    }
}
