//! Streams a subscription as server-sent events.
//!
//! Very little is buffered here. A slow client's messages queue up in its session's outbox, so the
//! usual slow consumer handling applies.
//!
//! Event IDs start at 1 in each response, and a client misses the messages published while it is
//! disconnected. If the server ends the subscription, the last event is `closed`, with the reason.
//! An exiting server does not wait for that event to be sent.

use super::message::ProtocolWord;
use super::response::{self, Failure, Response};
use super::session::{EVENTS_SID, Session};
use bytes::Bytes;
use data_encoding::BASE64;
use futures_lite::future::{or, poll_once};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc::{Sender, channel};
use tokio::time::timeout;
use trunkline_net::connection_permits::WRITE_STALL_TIMEOUT;
use trunkline_net::conversation::{ClientEvent, ReceivedMessage};
use trunkline_protocols::protocol::headers;

/// The heartbeat interval. Proxies close connections that stay idle for long.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// A batch collects the events that arrived together, until it reaches this size.
pub(super) const BATCH_BYTES: usize = 32 * 1024;

struct EventStream {
    session: Session,
    /// The id of the last event.
    last_id: u64,
    batch: String,
}

pub(super) async fn subscribe(
    mut session: Session,
    pattern: &ProtocolWord,
    queue: Option<&ProtocolWord>,
) -> Result<Response, Failure> {
    let early_message = session.subscribe(pattern, queue).await?;
    let mut stream = EventStream {
        session,
        last_id: 0,
        batch: String::new(),
    };
    if let Some(message) = &early_message {
        stream.add(message);
    }

    let (sender, receiver) = channel(1);
    tokio::task::spawn_local(async move { or(sender.closed(), stream.run(&sender)).await });
    Ok(response::event_stream(receiver))
}

impl EventStream {
    async fn run(mut self, sender: &Sender<Bytes>) {
        loop {
            let outcome = timeout(HEARTBEAT_INTERVAL, self.fill_batch()).await;
            match &outcome {
                Ok(Ok(())) => {}
                Ok(Err(failure)) => self.batch += &closed_event(failure),
                Err(_) => self.batch += ": heartbeat\n\n",
            }

            let is_sent = send_batch(&mut self.batch, sender, &self.session).await;
            if !is_sent || matches!(outcome, Ok(Err(_))) {
                return;
            }
        }
    }

    /// Waits for a message, then adds any others that are already available to the batch.
    async fn fill_batch(&mut self) -> Result<(), Failure> {
        while self.batch.len() < BATCH_BYTES {
            let event = if self.batch.is_empty() {
                Some(self.session.recv().await)
            } else {
                poll_once(self.session.recv()).await
            };
            match event.transpose()? {
                Some(ClientEvent::Message(message)) if message.subscription == EVENTS_SID => {
                    self.add(&message)
                }
                Some(_) => {}
                None => break,
            }
        }
        Ok(())
    }

    fn add(&mut self, message: &ReceivedMessage) {
        let mut event = to_event(message);
        if !message.reply.is_empty() {
            event["reply"] = json!(message.reply);
        }
        self.last_id += 1;
        self.batch += &format!("id: {}\ndata: {event}\n\n", self.last_id);
    }
}

/// Sends the events in `batch`. Returns `false` if the client has stopped reading.
pub(super) async fn send_batch(
    batch: &mut String,
    sender: &Sender<Bytes>,
    session: &Session,
) -> bool {
    let sent = sender
        .send_timeout(std::mem::take(batch).into(), WRITE_STALL_TIMEOUT)
        .await;
    if sent.is_err() && !sender.is_closed() {
        let text = "a client is not reading its server-sent events";
        session
            .failures
            .count_close("http_slow_reader", text, false);
    }
    sent.is_ok()
}

/// The final event, which gives the reason for closing.
pub(super) fn closed_event(failure: &Failure) -> String {
    format!("event: closed\ndata: {}\n\n", failure.json())
}

/// Encodes a message's subject, headers and payload as JSON.
pub(super) fn to_event(message: &ReceivedMessage) -> serde_json::Value {
    let mut event = json!({"subject": message.subject});
    match str::from_utf8(&message.body) {
        Ok(text) => event["data"] = json!(text),
        Err(_) => event["data_base64"] = json!(BASE64.encode(&message.body)),
    }

    let mut header_map: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (name, value) in headers::iter(&message.headers) {
        header_map
            .entry(String::from_utf8_lossy(name))
            .or_default()
            .push(String::from_utf8_lossy(value));
    }
    if !header_map.is_empty() {
        event["headers"] = json!(header_map);
    }
    event
}
