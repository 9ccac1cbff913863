//! The fields that Trunkline adds to nats-server's pages. With `strict_compatibility`, they are
//! included only if the request has the `trunkline` parameter. *Control path.*
//!
//! Invariant: every new field of this kind is listed here, unless it is already gated by its own
//! parameter.

use super::context::MonitorContext;
use super::query::Query;
use super::reply::Rejection;

/// Each page with the JSON paths of its added fields. Arrays are not path segments, `*` matches any
/// key, and a leading `**` matches any number of segments.
const TRUNKLINE_FIELDS: &[(&str, &[&[&str]])] = &[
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
pub(super) fn strip_if_strict(
    context: &MonitorContext,
    path: &str,
    query: &Query,
    page: Vec<u8>,
) -> Result<Vec<u8>, Rejection> {
    let fields = TRUNKLINE_FIELDS.iter().find(|(page, _)| *page == path);
    if context.server_state.options.strict_compatibility
        && let Some((_, field_paths)) = fields
        && !query.boolean("trunkline")?
    {
        return Ok(remove_fields(field_paths, &page));
    }
    Ok(page)
}

/// Removes the fields at `field_paths`. It works on lines and their indentation, because a page may
/// be too large to parse into a tree.
fn remove_fields(field_paths: &[&[&str]], page: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(page.len());
    // The path of keys to the current line, and the indentation of each.
    let mut keys: Vec<&[u8]> = Vec::new();
    let mut indents: Vec<usize> = Vec::new();
    let mut removed_indent = None;

    for line in page.split(|byte| *byte == b'\n') {
        let text = line.trim_ascii_start();
        let indent = line.len() - text.len();
        let is_closing_bracket = matches!(text.first(), Some(b'}' | b']'));

        // Skip the remaining lines of a removed value, up to and including its closing bracket.
        if removed_indent.is_some_and(|at| indent > at || indent == at && is_closing_bracket) {
            continue;
        }
        removed_indent = None;

        indents.truncate(indents.partition_point(|depth| *depth < indent));
        keys.truncate(indents.len());
        if let Some(key) = parse_key(text) {
            keys.push(key);
            indents.push(indent);
            if field_paths.iter().any(|path| path_matches(path, &keys)) {
                removed_indent = Some(indent);
                continue;
            }
        }

        if is_closing_bracket {
            // If the last field was removed, the one before it must lose its comma.
            out.pop_if(|last| *last == b',');
        }
        if !out.is_empty() {
            out.push(b'\n');
        }
        out.extend_from_slice(line);
    }
    out
}

/// The key at the start of a line. A string in an array is not a key, because no colon follows it.
fn parse_key(line: &[u8]) -> Option<&[u8]> {
    let rest = line.strip_prefix(b"\"")?;
    let mut is_escaped = false;
    let end = rest.iter().position(|byte| {
        let is_closing_quote = *byte == b'"' && !is_escaped;
        is_escaped = !is_escaped && *byte == b'\\';
        is_closing_quote
    })?;
    (rest.get(end + 1) == Some(&b':')).then(|| &rest[..end])
}

fn path_matches(field_path: &[&str], keys: &[&[u8]]) -> bool {
    let (field_path, keys) = match field_path {
        ["**", end @ ..] => (end, &keys[keys.len().saturating_sub(end.len())..]),
        _ => (field_path, keys),
    };
    let segment_matches =
        |(segment, key): (&&str, &&[u8])| *segment == "*" || segment.as_bytes() == *key;
    field_path.len() == keys.len() && field_path.iter().zip(keys).all(segment_matches)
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
            "m": {"deep": {"metadata": {"own": "1", "q\": \\": "own"}}},
            "own": ["\"own\": 1", "own"],
            "z": 1,
        });
        let field_paths: &[&[&str]] = &[&["a", "own"], &["**", "metadata", "own"], &["z"]];
        let left: Value =
            serde_json::from_slice(&remove_fields(field_paths, &pretty(&page))).unwrap();
        let expected = json!({
            "a": [{"z": "own"}, {"b": {"own": 1}}, {}],
            "m": {"deep": {"metadata": {"q\": \\": "own"}}},
            "own": ["\"own\": 1", "own"],
        });
        assert_eq!(left, expected);
        assert_eq!(remove_fields(&[], &pretty(&page)), pretty(&page));
    }
}
