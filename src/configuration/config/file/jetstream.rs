//! Parses the `jetstream` blocks of the server and of accounts.
//!
//! *Control path.* No I/O.

use super::{Field, Reader, StoreCipher, archive};
use crate::config::jetstream::{BatchLimits, DEFAULT_MAX_CONSUMERS, Jetstream, SyncInterval};
use crate::config::language::{Map, Value};
use crate::config::shown;
use crate::model::{Durability, JetstreamLimits};
use std::time::Duration;

const EMPTY_KEY: &str = "the encryption key of jetstream is empty, so it does NOT encrypt the \
                         store. If it comes from a variable, set that variable";

/// Reads the server's block. JetStream is enabled unless the block sets `enabled` to false.
pub(super) fn of_server<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let is_on = match field.value() {
        Value::Map(map) => {
            let (settings, is_on) = settings(reader, map);
            reader.draft.jetstream = settings;
            is_on
        }
        _ => switch(reader, field),
    };
    reader.draft.set_jetstream_enabled(is_on);
}

/// Reads an account's block. Returns `None` if JetStream is disabled for the account.
pub(super) fn of_account<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
) -> Option<JetstreamLimits> {
    match field.value() {
        Value::Map(map) => Some(limits(reader, map)),
        _ => switch(reader, field).then(JetstreamLimits::default),
    }
}

/// Reads a boolean, or a string such as `enabled` or `disabled`.
fn switch<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> bool {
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
                shown(text)
            );
            reader.fault(field.position(), reason);
            false
        }
    }
}

/// Reads the settings in the server's block. Also returns whether JetStream is enabled.
fn settings<'a>(reader: &mut Reader<'a>, map: &'a Map) -> (Jetstream, bool) {
    let mut settings = Jetstream::default();
    let mut is_on = true;
    for part in reader.parts("jetstream", map) {
        match part.name() {
            "enabled" => is_on = part.switch(),
            "store_dir" => {
                let text = Some(part.text()).filter(|text| !text.is_empty());
                settings.store_dir = text.map(Into::into);
            }
            "max_memory_store" => settings.max_memory_store = size(reader, &part),
            "max_file_store" => settings.max_file_store = size(reader, &part),
            "max_cache" => settings.max_cache = size(reader, &part),
            "max_index" => settings.max_index = size(reader, &part),
            "max_asset_memory" => settings.max_asset_memory = size(reader, &part),
            "domain" => settings.domain = domain(reader, &part),
            "extension_hint" => {
                settings.will_extend = part.text().eq_ignore_ascii_case("will_extend");
                settings.never_extends = part.text().eq_ignore_ascii_case("no_extend");
            }
            "sync_interval" => settings.sync_interval = sync_interval(reader, &part),
            "unique_tag" => settings.unique_tag = part.text().trim().to_lowercase(),
            "peer_timeout" => settings.peer_timeout = silence(reader, &part),
            "unreachable_timeout" => settings.unreachable_timeout = silence(reader, &part),
            "on_lost_majority" => settings.continues_without_majority = continues(reader, &part),
            "rebalance" => settings.rebalances = part.switch(),
            "rebalance_rate" => match size(reader, &part).filter(|rate| *rate > 0) {
                Some(rate) => settings.rebalance_rate = rate,
                None => reader.fault(part.position(), "rebalance_rate must be above 0".to_owned()),
            },
            "encryption_key" => {
                settings.keys.key = secret(&part);
                settings.has_empty_key = settings.keys.key.is_none();
                if settings.has_empty_key {
                    reader.note(part.position(), EMPTY_KEY);
                }
            }
            "prev_encryption_key" => settings.keys.previous = secret(&part),
            "cipher" => settings.keys.cipher = cipher(reader, &part),
            "archive" => settings.archive = Some(archive::read(reader, &part)),
            "strict" => settings.strict = part.switch(),
            "durability" => settings.durability = durability(reader, &part),
            "consistent_reads" => settings.consistent_reads = part.switch(),
            "limits" => server_limits(reader, part.map(), &mut settings),
            // Ignored: messages and requests are queued in the outbox (the output buffer) of the
            // account's JetStream instead.
            "max_buffered_size"
            | "max_buffered_msgs"
            | "request_queue_limit"
            | "info_queue_limit" => {}
            _ => part.unreachable_type(),
        }
    }
    (settings, is_on)
}

/// Reads a peer timeout. The minimum is 1 s, because servers send four heartbeats per second and
/// some may be late.
fn silence<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Duration {
    let time = reader.read_duration_field(field);
    if time < Duration::from_secs(1) {
        reader.fault(
            field.position(),
            format!("{} must be at least 1s", field.key),
        );
    }
    time
}

fn secret(field: &Field<'_>) -> Option<String> {
    Some(field.text().to_owned()).filter(|text| !text.is_empty())
}

fn cipher<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> StoreCipher {
    StoreCipher::named(field.text()).unwrap_or_else(|| {
        let reason = format!(
            "Unknown cipher type: {}: use chacha or aes",
            shown(field.text())
        );
        reader.fault(field.position(), reason);
        StoreCipher::default()
    })
}

fn server_limits<'a>(reader: &mut Reader<'a>, map: &'a Map, settings: &mut Jetstream) {
    for part in reader.parts("jetstream_limits", map) {
        match part.name() {
            "max_ack_pending" => settings.max_ack_pending = integer(&part),
            "max_request_batch" => settings.max_request_batch = integer(&part),
            "max_ha_assets" => settings.max_ha_assets = integer(&part),
            "default_max_consumers" => {
                let max = Some(integer(&part)).filter(|max| *max != 0);
                settings.default_max_consumers = max.unwrap_or(DEFAULT_MAX_CONSUMERS);
            }
            "duplicate_window" => settings.duplicate_window = reader.read_duration_field(&part),
            "batch" => settings.batch = batch_limits(reader, part.map()),
            _ => part.unreachable_type(),
        }
    }
}

fn batch_limits<'a>(reader: &mut Reader<'a>, map: &'a Map) -> BatchLimits {
    let count = |part: &Field<'_>| u64::try_from(integer(part)).unwrap_or(0);
    let mut limits = BatchLimits::default();
    for part in reader.parts("jetstream_batch", map) {
        match part.name() {
            "max_inflight_per_stream" => limits.max_inflight_per_stream = count(&part),
            "max_inflight_total" => limits.max_inflight_total = count(&part),
            "max_msgs" => limits.max_msgs = count(&part),
            "timeout" => limits.timeout = reader.read_duration_field(&part),
            _ => part.unreachable_type(),
        }
    }
    limits
}

fn limits<'a>(reader: &mut Reader<'a>, map: &'a Map) -> JetstreamLimits {
    let mut limits = JetstreamLimits::default();
    for part in reader.parts("account_jetstream", map) {
        match part.name() {
            "max_memory" => limits.max_memory = integer(&part),
            "max_file" => limits.max_storage = integer(&part),
            "max_streams" => limits.max_streams = integer(&part),
            "max_consumers" => limits.max_consumers = integer(&part),
            "max_ack_pending" => limits.max_ack_pending = integer(&part),
            "max_bytes_required" => limits.max_bytes_required = part.switch(),
            "memory_max_stream_bytes" => limits.memory_max_stream_bytes = integer(&part),
            "disk_max_stream_bytes" => limits.storage_max_stream_bytes = integer(&part),
            "durability" => limits.durability = durability(reader, &part),
            "consistent_reads" => limits.consistent_reads = Some(part.switch()),
            _ => part.unreachable_type(),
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
        _ => size_in_quotes(field.text()),
    };
    if bytes.is_none() {
        let reason = format!(
            "invalid value {} for {}: a size in quotes must end in K, M, G or T",
            shown(field.text()),
            field.key
        );
        reader.fault(field.position(), reason);
    }
    bytes.and_then(|bytes| u64::try_from(bytes).ok())
}

/// Parses a quoted size, for which nats-server has different rules than for an unquoted one.
fn size_in_quotes(text: &str) -> Option<i64> {
    let Some(unit) = text.chars().next_back() else {
        return Some(0);
    };
    let power = match unit {
        'K' => 10,
        'M' => 20,
        'G' => 30,
        'T' => 40,
        _ => return None,
    };
    let number: i64 = text[..text.len() - 1].parse().ok()?;
    number.checked_mul(1 << power)
}

/// Reads a domain, which must be a single subject token.
fn domain<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> String {
    let text = field.text();
    let is_forbidden = |letter: char| letter.is_whitespace() || ".*>".contains(letter);
    if text.contains(is_forbidden) {
        let reason = "invalid domain name: may not contain ., * or >";
        reader.fault(field.position(), reason);
    }
    text.to_owned()
}

fn durability<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<Durability> {
    let durability = Durability::named(&field.text().to_lowercase());
    if durability.is_none() {
        let reason = format!(
            "Unknown durability: {}: use flushed or written",
            shown(field.text())
        );
        reader.fault(field.position(), reason);
    }
    durability
}

/// Whether `on_lost_majority` is set to `continue`.
fn continues<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> bool {
    let policy = field.text().to_lowercase();
    if !["wait", "continue"].contains(&&*policy) {
        let shown = shown(field.text());
        let reason = format!("Unknown value of on_lost_majority: {shown}: use wait or continue");
        reader.fault(field.position(), reason);
    }
    policy == "continue"
}

fn sync_interval<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> SyncInterval {
    match field.value() {
        Value::Text(text) if text.eq_ignore_ascii_case("always") => SyncInterval::Always,
        _ => match reader.read_duration_field(field) {
            Duration::ZERO => SyncInterval::Every(SYNC_INTERVAL),
            interval => SyncInterval::Every(interval),
        },
    }
}

/// The interval that nats-server uses when `sync_interval` is 0.
const SYNC_INTERVAL: Duration = Duration::from_secs(120);

impl Reader<'_> {
    /// Rejects a `store_dir` that is set both at the top level and in the `jetstream` block.
    pub(super) fn validate_store_dir(&mut self) {
        let is_in_both = self.draft.store_dir.is_some() && self.draft.jetstream.store_dir.is_some();
        if let Some(position) = self.position_of_option("store_dir").filter(|_| is_in_both) {
            self.fault(position, "Duplicate \"store_dir\" configuration");
        }
    }
}
