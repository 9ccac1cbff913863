//! Determines whether a block, or an option that Trunkline does not support, actually enables
//! anything.
//!
//! *Control path.* No I/O. Configuration templates emit blocks such as `leafnodes {}` for disabled
//! features. Any value that is not known to mean "off" counts as a request for the feature.

use crate::config::language::{Map, Value};

/// Returns the reason why this value of the option `name` has no effect. Returns `None` if the
/// value would have an effect in nats-server.
pub(super) fn no_effect_reason(name: &str, value: &Value) -> Option<&'static str> {
    let is_word = |value: &Value, word: &str| matches!(value, Value::Text(text) if text.eq_ignore_ascii_case(word));
    match (name, value) {
        (_, Value::Map(map)) if map.is_empty() => Some("it is empty"),
        ("leafnodes" | "gateway" | "mqtt", Value::Map(map)) => {
            makes_no_connections(map).then_some("it has no port, and no servers to dial")
        }
        ("ocsp", Value::Map(map)) => {
            key_satisfies(map, "mode", |mode| is_word(mode, "never")).then_some("its mode is never")
        }
        ("tls.ocsp_peer", Value::Map(map)) => {
            let is_off = key_satisfies(map, "verify", |value| {
                matches!(value, Value::Boolean(false))
            });
            is_off.then_some("verify is false")
        }
        ("ocsp_cache", Value::Map(_) | Value::Boolean(_)) => Some("it is for ocsp_peer"),
        _ => None,
    }
}

/// Whether the map contains `key`, and every occurrence of it satisfies `predicate`.
fn key_satisfies(map: &Map, key: &str, predicate: impl Fn(&Value) -> bool) -> bool {
    let entries = map.in_order();
    let matching = entries
        .iter()
        .filter(|(name, _)| name.eq_ignore_ascii_case(key));
    let mut values = matching.map(|(_, entry)| &entry.value).peekable();
    values.peek().is_some() && values.all(predicate)
}

fn makes_no_connections(block: &Map) -> bool {
    block
        .in_order()
        .into_iter()
        .all(|(key, entry)| match (&*key.to_lowercase(), &entry.value) {
            ("port" | "listen", Value::Integer(port)) => *port == 0,
            ("remotes" | "gateways", Value::List(servers)) => servers.elements.is_empty(),
            (key, _) => {
                entry.is_referenced()
                    || TUNING_KEYS.split_whitespace().any(|setting| setting == key)
            }
        })
}

/// Keys of `leafnodes`, `gateway` and `mqtt` that only tune connections, without enabling any.
const TUNING_KEYS: &str = "
    host net advertise leafnode_advertise no_advertise tls authorization authentication no_auth_user
    write_deadline write_timeout compression min_version minimum_version isolate
    isolate_leafnode_interest reconnect reconnect_delay reconnect_interval dial_timeout
    connect_retries connect_backoff reject_unknown reject_unknown_cluster ack_wait ackwait
    js_api_timeout api_timeout max_ack_pending max_pending max_inflight js_domain stream_replicas
    consumer_replicas consumer_memory_storage consumer_inactive_threshold consumer_auto_cleanup
    reject_qos2_publish downgrade_qos2_subscribe max_session_bytes max_session_expiry
    session_stores";
