//! The configurations of a run's streams and consumers, and the creation of a stream.

use super::api::Api;
use crate::load::LoadError;
use crate::scenario::jetstream::StreamName;
use crate::scenario::{JetStream, Storage, Work};
use serde_json::{Value, json};

/// The largest `max_bytes` that the generator chooses by itself.
const AUTO_MAX_BYTES: u64 = 4 << 30;

/// Creates a stream. `max_bytes` is its limit, or 0 for none.
pub(super) fn create_stream(
    api: &mut Api,
    jetstream: &JetStream,
    name: &StreamName,
    max_bytes: u64,
) -> Result<(), LoadError> {
    let mut config = if jetstream.work.has_buckets() {
        bucket_config(jetstream, name)
    } else {
        stream_config(jetstream, name)
    };
    if max_bytes > 0 {
        config["max_bytes"] = max_bytes.into();
        // Discarding old messages would look like a loss.
        config["discard"] = "new".into();
    }
    api.request(&format!("STREAM.CREATE.{}", name.stream), &config)?;
    Ok(())
}

/// Whether `error` says that the account requires a `max_bytes` for each stream
/// (`max_bytes_required`).
pub(super) fn requires_max_bytes(error: &LoadError) -> bool {
    matches!(error, LoadError::JetStream { message, .. } if message.contains("max bytes set"))
}

/// Chooses a limit for each stream, given the response to `$JS.API.INFO`. Together, the streams
/// reserve at most half of the account's free quota, because applications may need the rest.
pub(super) fn choose_max_bytes(account: &Value, jetstream: &JetStream) -> u64 {
    let tier = &account["tiers"][format!("R{}", jetstream.replicas)];
    let usage = if tier.is_object() { tier } else { account };
    let kind = match jetstream.storage {
        Storage::File => "storage",
        Storage::Memory => "memory",
    };
    // Absent limits are 0 or -1.
    let limit = |name: String| usage["limits"][name].as_u64().filter(|bytes| *bytes > 0);
    let used = |name: String| usage[name].as_u64().unwrap_or(0);
    let committed = used(kind.to_owned()).max(used(format!("reserved_{kind}")));
    let replica_total = u64::from(jetstream.streams * jetstream.replicas);
    let share =
        limit(format!("max_{kind}")).map(|max| max.saturating_sub(committed) / 2 / replica_total);
    let limits = [share, limit(format!("{kind}_max_stream_bytes"))];
    let max_bytes = limits.into_iter().flatten().fold(AUTO_MAX_BYTES, u64::min);
    max_bytes.max(1)
}

/// Returns a subscriber's consumer name. Work queue workers share one consumer, or one per filter.
/// Every other subscriber has its own.
pub(super) fn consumer_name(jetstream: &JetStream, subscriber: u32) -> String {
    match jetstream.work {
        Work::Queue if jetstream.filters > 0 => {
            format!("workers-{}", subscriber % jetstream.classes())
        }
        Work::Queue => "workers".to_owned(),
        _ => format!("reader-{subscriber}"),
    }
}

/// A durable consumer, configured as client libraries do.
pub(super) fn consumer_config(jetstream: &JetStream, stream: &str, consumer: &str) -> Value {
    let ack = if jetstream.is_acknowledged() {
        "explicit"
    } else {
        "none"
    };
    json!({
        "stream_name": stream,
        "action": "create",
        "config": {
            "name": consumer,
            "durable_name": consumer,
            "deliver_policy": "all",
            "ack_policy": ack,
            "replay_policy": "instant",
        },
    })
}

/// A bucket without limits and with one value per key, configured as client libraries do.
fn bucket_config(jetstream: &JetStream, name: &StreamName) -> Value {
    json!({
        "name": name.stream,
        "subjects": name.patterns,
        "storage": jetstream.storage.name(),
        "retention": "limits",
        "discard": "new",
        "num_replicas": jetstream.replicas,
        "max_consumers": -1,
        "max_msgs": -1,
        "max_msgs_per_subject": 1,
        "max_bytes": -1,
        "max_msg_size": -1,
        "max_age": 0,
        "allow_rollup_hdrs": true,
        "deny_delete": true,
        "allow_direct": true,
    })
}

/// A stream without limits, configured as client libraries do.
fn stream_config(jetstream: &JetStream, name: &StreamName) -> Value {
    let retention = match jetstream.work {
        Work::Queue => "workqueue",
        _ => "limits",
    };
    json!({
        "name": name.stream,
        "subjects": name.patterns,
        "storage": jetstream.storage.name(),
        "retention": retention,
        "discard": "old",
        "num_replicas": jetstream.replicas,
        "max_consumers": -1,
        "max_msgs": -1,
        "max_msgs_per_subject": -1,
        "max_bytes": -1,
        "max_msg_size": -1,
        "max_age": 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chosen_limit_fits_the_account() {
        let jetstream = JetStream {
            streams: 2,
            replicas: 3,
            ..JetStream::default()
        };
        let max_bytes = |account| choose_max_bytes(&account, &jetstream);
        assert_eq!(max_bytes(json!({})), AUTO_MAX_BYTES);
        let limits = json!({"max_storage": 1400, "storage_max_stream_bytes": -1});
        let usage = json!({"storage": 50, "reserved_storage": 200, "limits": limits});
        assert_eq!(max_bytes(usage.clone()), 100);
        assert_eq!(max_bytes(json!({"tiers": {"R3": usage}})), 100);
        let limits = json!({"max_storage": -1, "storage_max_stream_bytes": 77});
        assert_eq!(max_bytes(json!({"limits": limits})), 77);
    }
}
