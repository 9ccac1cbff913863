//! Finds the durations of a configuration that were probably not meant in nanoseconds.

use serde_json::Value;

const KEYS: [&str; 9] = [
    "max_age",
    "duplicate_window",
    "subject_delete_marker_ttl",
    "ack_wait",
    "backoff",
    "inactive_threshold",
    "idle_heartbeat",
    "max_expires",
    "priority_timeout",
];

/// A duration of fewer nanoseconds was probably meant in seconds or milliseconds.
const SHORT_NS: u32 = 100_000_000;

/// Returns a sentence for each setting with a short duration.
pub(super) fn hints(config: &Value) -> Vec<String> {
    let mut hints = Vec::new();
    for settings in [config, &config["consumer_limits"]] {
        for key in KEYS {
            // The server has copied the first backoff there.
            if key == "ack_wait" && !settings["backoff"].is_null() {
                continue;
            }
            if let Some(nanos) = first_short(&settings[key]) {
                hints.push(format!(
                    "{key} is {}, because durations are in nanoseconds. For {nanos}\u{a0}s, write \
                     {nanos}000000000.",
                    with_unit(nanos)
                ));
            }
        }
    }
    hints
}

fn first_short(value: &Value) -> Option<u32> {
    if let Some(values) = value.as_array() {
        return values.iter().find_map(first_short);
    }
    let nanos = u32::try_from(value.as_u64()?).ok()?;
    (1..SHORT_NS).contains(&nanos).then_some(nanos)
}

fn with_unit(nanos: u32) -> String {
    let (size, unit) = match nanos {
        ..1000 => (1.0, "ns"),
        1000..1_000_000 => (1e3, "µs"),
        _ => (1e6, "ms"),
    };
    format!("{}\u{a0}{unit}", f64::from(nanos) / size)
}
