//! Streams the messages of a JetStream stream as server-sent events. An event's ID is the message's
//! sequence, so a browser that reconnects resumes where it left off.
//!
//! Events also have the fields `sequence` and `time`, and the keep-alive interval is 5 s. While the
//! stream has no leader, a request gets 503 or 504. With `Last-Event-ID` it gets the `closed` event
//! instead, so that a browser keeps retrying.

use super::api::header_text;
use super::events::{BATCH_BYTES, closed_event, send_batch, to_event};
use super::message::ProtocolWord;
use super::reader::{ReadSpec, StreamReader};
use super::response::{self, Failure, Response};
use super::session::{ReplyOptions, Session};
use bytes::Bytes;
use futures_lite::future::or;
use hyper::header::HeaderName;
use hyper::http::request::Parts;
use serde_json::json;
use std::time::Duration;
use tokio::sync::mpsc::{Sender, channel};
use trunkline_protocols::events::rfc3339;

/// Validates a request and describes what to read. `Last-Event-ID` takes precedence over `from`.
pub(super) fn read_spec(
    head: &Parts,
    stream: &str,
    from: Option<&str>,
    filter: Option<&str>,
    options: ReplyOptions,
) -> Result<ReadSpec, Failure> {
    if stream.contains(['.', '/']) || ProtocolWord::literal(stream).is_err() {
        let text = format!("{stream:?} is not the name of a stream");
        return Err(Failure::bad_request(text));
    }

    let last_id =
        header_text(head, HeaderName::from_static("last-event-id")).filter(|id| !id.is_empty());
    let start = match (last_id, from) {
        (Some(id), _) => id.parse::<u64>().ok().and_then(|id| id.checked_add(1)),
        (None, Some(from)) if from != "new" => from.parse().ok().filter(|from| *from > 0),
        (None, _) => Some(1),
    };

    let invalid =
        || Failure::bad_request("from must be a sequence or new, and Last-Event-ID a sequence");
    let config = match (last_id, from, start.ok_or_else(invalid)?) {
        (None, Some("new"), _) => json!({"deliver_policy": "new"}),
        (.., start) => json!({"deliver_policy": "by_start_sequence", "opt_start_seq": start}),
    };

    Ok(ReadSpec {
        stream: stream.to_owned(),
        filter: filter.map(ProtocolWord::pattern).transpose()?,
        config,
        options,
    })
}

pub(super) async fn replay(
    head: &Parts,
    session: Session,
    spec: ReadSpec,
) -> Result<Response, Failure> {
    let (sender, receiver) = channel(1);
    let mut reader = match StreamReader::open(session, spec).await {
        // A browser stops reconnecting after an error status, but retries when an event stream
        // ends.
        Err(failure)
            if failure.status.is_server_error() && head.headers.contains_key("last-event-id") =>
        {
            let _ = sender.try_send(closed_event(&failure).into());
            return Ok(response::event_stream(receiver));
        }
        result => result?,
    };

    // Send an ID up front, so that a browser can resume even if it disconnects before the first
    // message.
    if let Some(start) = reader.start_sequence() {
        let _ = sender.try_send(format!("id: {}\n\n", start - 1).into());
    }

    tokio::task::spawn_local(async move {
        or(sender.closed(), send_all(&mut reader, &sender)).await;
        drop(sender);
        reader.close().await;
    });
    Ok(response::event_stream(receiver))
}

async fn send_all(reader: &mut StreamReader, sender: &Sender<Bytes>) {
    let mut batch = String::new();
    loop {
        let next = reader.next().await;
        match &next {
            Ok(Some((metadata, message))) => {
                let mut event = to_event(message);
                event["sequence"] = json!(metadata.stream_sequence);
                event["time"] = json!(rfc3339(Duration::from_nanos(metadata.time)));
                batch += &format!("id: {}\ndata: {event}\n\n", metadata.stream_sequence);
                if reader.expects_more_deliveries() && batch.len() < BATCH_BYTES {
                    continue;
                }
            }
            Ok(None) => batch += ": heartbeat\n\n",
            Err(failure) => batch += &closed_event(failure),
        }

        if !send_batch(&mut batch, sender, &reader.session).await || next.is_err() {
            return;
        }
    }
}
