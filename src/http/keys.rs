//! Lists the keys of a key-value bucket. Like the client libraries, it reads the headers of the
//! last message for each key.

use super::buckets::{check_names, is_deletion};
use super::message::ProtocolWord;
use super::reader::{ReadSpec, StreamReader};
use super::response::{Failure, JSON, Response, with_bytes};
use super::session::{ReplyOptions, Session};
use hyper::StatusCode;
use serde_json::json;
use std::collections::BTreeSet;

/// Maximum memory for one list. Each key is charged `KEY_OVERHEAD_BYTES` of overhead on top of its
/// length.
const LIST_BYTES_MAX: usize = 64 << 20;
const KEY_OVERHEAD_BYTES: usize = 48;

/// Validates a request and describes what to read. `filter` is a key pattern.
pub(super) fn read_spec(
    bucket: &str,
    filter: Option<&str>,
    options: ReplyOptions,
) -> Result<ReadSpec, Failure> {
    check_names(bucket, "")?;
    let pattern = format!("$KV.{bucket}.{}", filter.unwrap_or(">"));
    Ok(ReadSpec {
        stream: format!("KV_{bucket}"),
        filter: Some(ProtocolWord::pattern(&pattern)?),
        config: json!({"deliver_policy": "last_per_subject", "headers_only": true}),
        options,
    })
}

pub(super) async fn list(session: Session, spec: ReadSpec) -> Result<Response, Failure> {
    let mut reader = StreamReader::open(session, spec).await?;
    let keys = read_all(&mut reader).await;
    tokio::task::spawn_local(reader.close());

    let body = format!("{}\n", json!({"keys": keys?}));
    Ok(with_bytes(StatusCode::OK, JSON, body))
}

async fn read_all(reader: &mut StreamReader) -> Result<BTreeSet<String>, Failure> {
    let mut keys = BTreeSet::new();
    let mut bytes = 0;
    while reader.pending > 0 {
        let Some((_, message)) = reader.next().await? else {
            // The pending messages have been removed in the meantime, or the consumer was lost.
            reader.refresh_pending().await?;
            continue;
        };

        // The subject is `$KV.<bucket>.<key>`.
        let key = message.subject.splitn(3, '.').nth(2).unwrap_or_default();
        if is_deletion(&message) {
            keys.remove(key)
        } else {
            keys.insert(key.to_owned())
        };

        bytes += KEY_OVERHEAD_BYTES + key.len();
        if bytes > LIST_BYTES_MAX {
            let text = "the bucket has too many keys for one list: use filter";
            return Err(Failure::bad_request(text));
        }
    }
    Ok(keys)
}
