//! The fields that Trunkline adds to nats-server's pages. With `strict_compatibility`, they are
//! included only if the request has the `trunkline` parameter. *Control path.*
//!
//! Invariant: every new field of this kind is listed here, unless it is already gated by its own
//! parameter.

use super::context::MonitorContext;
use super::query::Query;
use super::reply::Refusal;

/// Each page with the JSON paths of its added fields. Arrays are not path segments, `*` matches any
/// key, and a leading `**` matches any number of segments. A final segment that ends in a dot is a
/// key prefix.
const OWN_FIELDS: &[(&str, &[&[&str]])] = &[
    ("/connz", &[&["connections", "dropped_msgs"]]),
    (
        "/debug/vars",
        &[
            &["processor_seconds"],
            &["shards"],
            &["memstats", "resident"],
            &["memstats", "resident_most"],
            &["memstats", "mapped"],
            &["memstats", "locked"],
        ],
    ),
    (
        "/gatewayz",
        &[
            &["gateways_down"],
            &["**", "connection", "shard"],
            &["**", "connection", "dropped_msgs"],
            &["**", "connection", "remote_version"],
        ],
    ),
    (
        "/jsz",
        &[
            &["**", "metadata", "_nats.trunkline."],
            &["**", "stream_detail", "losses"],
            &["**", "consumer_detail", "num_deferred"],
            &["**", "consumer_detail", "order_by"],
        ],
    ),
    (
        "/leafz",
        &[
            &["remotes_down"],
            &["leafs", "shard"],
            &["leafs", "dropped_msgs"],
            &["leafs", "remote_version"],
            &["leafs", "pending_size"],
        ],
    ),
    ("/raftz", &[&["*", "*", "resting"]]),
    (
        "/routez",
        &[
            &["routes", "shard"],
            &["routes", "dropped_msgs"],
            &["routes", "remote_version"],
        ],
    ),
    (
        "/varz",
        &[
            &["trunkline"],
            &["io"],
            &["unpinned"],
            &["memory_limit"],
            &["memory_limit_source"],
            &["mqtt", "session_stores"],
        ],
    ),
];

/// Removes Trunkline's fields from `page`, which is indented JSON, if the options and `query` call
/// for that.
pub(super) fn for_client(
    context: &MonitorContext,
    path: &str,
    query: &Query,
    page: Vec<u8>,
) -> Result<Vec<u8>, Refusal> {
    let is_strict = context.server_state.options.strict_compatibility;
    match OWN_FIELDS
        .iter()
        .find(|(known, _)| is_strict && *known == path)
    {
        Some((_, places)) if !query.boolean("trunkline")? => Ok(without(places, &page)),
        _ => Ok(page),
    }
}

/// Removes the fields at `field_paths`. It works on lines and their indentation, because a page may
/// be too large to parse into a tree.
fn without(places: &[&[&str]], page: &[u8]) -> Vec<u8> {
    let mut kept = Vec::with_capacity(page.len());
    // The path of keys to the current line, and the indentation of each.
    let mut keys: Vec<&[u8]> = Vec::new();
    let mut indents: Vec<usize> = Vec::new();
    let mut removed_at = None;
    for line in page.split(|byte| *byte == b'\n') {
        let text = line.trim_ascii_start();
        let indent = line.len() - text.len();
        let is_end = matches!(text.first(), Some(b'}' | b']'));
        // Skip the remaining lines of a removed value, up to and including its closing bracket.
        if removed_at.is_some_and(|at| indent > at || indent == at && is_end) {
            continue;
        }
        removed_at = None;
        indents.truncate(indents.partition_point(|it| *it < indent));
        keys.truncate(indents.len());
        if let Some(key) = key_of(text) {
            keys.push(key);
            indents.push(indent);
            if places.iter().any(|place| leads_to(place, &keys)) {
                removed_at = Some(indent);
                continue;
            }
        }
        if is_end {
            // If the last field was removed, the one before it must lose its comma.
            kept.pop_if(|last| *last == b',');
        }
        kept.extend((!kept.is_empty()).then_some(b'\n'));
        kept.extend_from_slice(line);
    }
    kept
}

/// The key at the start of a line. A string in an array is not a key, because no colon follows it.
fn key_of(line: &[u8]) -> Option<&[u8]> {
    let rest = line.strip_prefix(b"\"")?;
    let mut is_escaped = false;
    let end = rest.iter().position(|byte| {
        let is_end = *byte == b'"' && !is_escaped;
        is_escaped = !is_escaped && *byte == b'\\';
        is_end
    })?;
    (rest.get(end + 1) == Some(&b':')).then(|| &rest[..end])
}

fn leads_to(place: &[&str], keys: &[&[u8]]) -> bool {
    let (place, keys) = match place {
        ["**", end @ ..] => (end, &keys[keys.len().saturating_sub(end.len())..]),
        _ => (place, keys),
    };
    let is_step = |(step, key): (&&str, &&[u8])| match *step {
        "*" => true,
        beginning if beginning.ends_with('.') => key.starts_with(beginning.as_bytes()),
        step => step.as_bytes() == *key,
    };
    place.len() == keys.len() && place.iter().zip(keys).all(is_step)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::go_json::pretty;
    use serde_json::{Value, json};

    #[test]
    fn only_the_listed_fields_go() {
        let page = json!({
            "a": [{"own": {"x": [1, 2]}, "z": "own"}, {"b": {"own": 1}, "own": []}, {"own": 1}],
            "m": {"deep": {"metadata": {"_own.1": "1", "_own.2": "2", "q\": \\": "_own."}}},
            "own": ["\"own\": 1", "own"],
            "z": 1,
        });
        let places: &[&[&str]] = &[&["a", "own"], &["**", "metadata", "_own."], &["z"]];
        let left: Value = serde_json::from_slice(&without(places, &pretty(&page))).unwrap();
        let expected = json!({
            "a": [{"z": "own"}, {"b": {"own": 1}}, {}],
            "m": {"deep": {"metadata": {"q\": \\": "_own."}}},
            "own": ["\"own\": 1", "own"],
        });
        assert_eq!(left, expected);
        assert_eq!(without(&[], &pretty(&page)), pretty(&page));
    }
}
