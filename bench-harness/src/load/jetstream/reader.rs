//! Reads all messages of a stream, with a consumer that needs no acknowledgements.

use super::IN_FLIGHT_BYTES_MAX;
use super::api::Api;
use crate::load::{LoadError, random_tag};
use serde_json::json;
use std::thread;
use std::time::{Duration, Instant};

/// A message of a stream.
#[derive(Debug)]
pub(crate) struct StoredMessage<'a> {
    pub(crate) sequence: u64,
    pub(crate) subject: &'a [u8],
    pub(crate) header: &'a [u8],
    pub(crate) payload: &'a [u8],
}

/// Calls `on_message` for all messages that the stream has now.
pub(crate) fn read(
    api: &mut Api,
    stream: &str,
    on_message: &mut dyn FnMut(&StoredMessage<'_>),
) -> Result<(), LoadError> {
    let info = api.request(&format!("STREAM.INFO.{stream}"), &json!({}))?;
    let count = info["state"]["messages"].as_u64().unwrap_or(0);
    let mean_bytes = info["state"]["bytes"].as_u64().unwrap_or(0) / count.max(1);
    // Use a new name, because an earlier attempt may have left its consumer behind.
    let name = format!("audit-{}", random_tag());
    let consumer = json!({
        "stream_name": stream,
        "action": "create",
        "config": {
            "name": name,
            "deliver_policy": "all",
            "ack_policy": "none",
            "replay_policy": "instant",
            "mem_storage": true,
            "num_replicas": 1,
            "inactive_threshold": 60_000_000_000_u64,
        },
    });
    let create = format!("CONSUMER.CREATE.{stream}.{name}");
    let created = api.request(&create, &consumer)?;

    // The server's `max_request_batch` becomes the consumer's. Two requests can be outstanding.
    let limit = created["config"]["max_batch"].as_u64().filter(|it| *it > 0);
    let batch_limit = limit.map_or(MAX_BATCH, |limit| limit.min(MAX_BATCH));
    let batch_max = (IN_FLIGHT_BYTES_MAX / 2 / mean_bytes.max(1)).clamp(1, batch_limit);

    let pull_subject = api.subject(&format!("CONSUMER.MSG.NEXT.{stream}.{name}"));
    let inbox = api.next_inbox();
    let mut requested = 0;
    let mut received = 0;
    let mut last_progress = Instant::now();
    while received < count {
        // Pipeline the next request before the previous one completes.
        if requested - received <= batch_max / 2 && requested < count {
            let batch = batch_max.min(count - requested);
            let request = json!({ "batch": batch, "expires": 30_000_000_000_u64 });
            api.publish(
                pull_subject.as_bytes(),
                &inbox,
                request.to_string().as_bytes(),
            );
            requested += batch;
        }
        let before = received;
        let mut end_status = None;
        let mut should_retry = false;
        api.poll(&mut |message| match message.reply.and_then(sequence) {
            Some(sequence) => {
                received += 1;
                on_message(&StoredMessage {
                    sequence,
                    subject: message.subject,
                    header: message.header,
                    payload: message.payload,
                });
            }
            // A late response to an earlier request or publish on this connection.
            None if message.subject != inbox.as_bytes() => {}
            // In a cluster, our server may not know the new consumer's subscription yet.
            None if message.is_no_responders && received == 0 => should_retry = true,
            None => end_status = Some(describe_status(message.header)),
        })?;
        if should_retry {
            requested = 0;
            thread::sleep(RETRY_DELAY);
        }
        if received > before {
            last_progress = Instant::now();
        }
        if end_status.is_some() || last_progress.elapsed() > DELIVERY_TIMEOUT {
            let cause = end_status.unwrap_or_else(|| "no response".to_owned());
            let message =
                format!("it delivered only {received} of {count} stored messages: {cause}");
            return Err(api.request_error(&create, &message));
        }
    }
    api.request(&format!("CONSUMER.DELETE.{stream}.{name}"), &json!({}))?;
    Ok(())
}

/// The code and the text of a status message, such as `409 Consumer Deleted`.
pub(super) fn describe_status(header: &[u8]) -> String {
    let header = String::from_utf8_lossy(header);
    let line = header.lines().next().unwrap_or_default();
    let status = line.trim_start_matches("NATS/1.0").trim();

    if status.contains("MaxRequestBatch") {
        return format!("{status}. Use a smaller --batch");
    }
    status.to_owned()
}

/// Extracts the stream sequence from an ack subject: the sixth token of
/// `$JS.ACK.stream.consumer.deliveries.sequence.…`. The long form has a domain and an account
/// before the stream, and at least eleven tokens in all.
fn sequence(reply: &[u8]) -> Option<u64> {
    let rest = reply.strip_prefix(b"$JS.ACK.")?;
    // `rest` has one more token than dots, and the stripped prefix has two.
    let token_count = memchr::memchr_iter(b'.', rest).count() + 3;
    let index = if token_count >= 11 { 5 } else { 3 };
    let token = rest.split(|byte| *byte == b'.').nth(index)?;
    std::str::from_utf8(token).ok()?.parse().ok()
}

const MAX_BATCH: u64 = 10_000;
const RETRY_DELAY: Duration = Duration::from_millis(20);
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_of_the_reply_have_the_sequence() {
        assert_eq!(sequence(b"$JS.ACK.S.C.1.42.7.1700000000.3"), Some(42));
        let long = b"$JS.ACK._.hash.S.C.1.42.7.1700000000.3.random";
        assert_eq!(sequence(long), Some(42));
        assert_eq!(sequence(b"_INBOX.1"), None);
    }
}
