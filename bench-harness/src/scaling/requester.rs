//! A sans-IO client that sends requests, and verifies that each gets one correct reply. The last
//! token of a reply subject is the request's sequence.

use super::clients::{Client, FIRST_FREE_SID, has_stamp, unexpected, write_stamp};
use crate::verification::PendingRequests;
use crate::wire::nats::Nats;
use crate::wire::{Message, Wire, decimal};
use memchr::memmem;
use serde_json::{Value, json};
use std::sync::Arc;

/// The subject of the queue group that answers [`Request::Echo`].
pub(super) const SERVICE: &str = "service";
/// The name of the consumer that the API requests refer to.
pub(super) const CONSUMER: &str = "C";

/// What a [`Requester`] requests.
pub(super) enum Request {
    /// The queue group returns the payload.
    Echo {
        has_new_inbox: bool,
    },
    /// Direct gets of the keys in turn.
    Get {
        keys: Arc<Vec<Key>>,
    },
    ConsumerInfo {
        stream: String,
    },
    /// Creates and deletes a consumer in turn.
    ConsumerChurn {
        stream: String,
    },
    /// Publishes to a stream that has no other publisher.
    Store {
        subject: String,
    },
}

/// A key of the bucket.
pub(super) struct Key {
    pub(super) get_subject: String,
    pub(super) value: String,
}

pub(super) struct Requester {
    number: u16,
    request: Request,
    depth: u32,
    /// Maximum number of requests sent at the start of a round. Each reply sends one of the rest.
    window: u32,
    payload: Vec<u8>,
    /// The reply subject of the latest request.
    reply: Vec<u8>,
    inbox_length: usize,
    sent: u32,
    unsent: u32,
    pending: PendingRequests,
}

/// Returns the prefix of a client's reply subjects.
pub(super) fn inbox(number: u16) -> String {
    format!("_INBOX.client-{number}")
}

impl Requester {
    pub(super) fn new(
        number: u16,
        request: Request,
        depth: u32,
        window: u32,
        payload_bytes: usize,
    ) -> Requester {
        let reply = format!("{}.", inbox(number)).into_bytes();
        Requester {
            number,
            request,
            depth,
            window,
            payload: vec![0; payload_bytes],
            inbox_length: reply.len(),
            reply,
            sent: 0,
            unsent: 0,
            pending: PendingRequests::default(),
        }
    }

    fn send_next(&mut self, wire: &Nats, out: &mut Vec<u8>) {
        if self.unsent == 0 {
            return;
        }
        let sequence = self.sent;
        self.unsent -= 1;
        self.sent += 1;
        self.pending.record_request();

        self.reply.truncate(self.inbox_length);
        decimal::write(&mut self.reply, sequence.into());
        if let Request::Echo {
            has_new_inbox: true,
        } = self.request
        {
            let sid = FIRST_FREE_SID + u64::from(sequence);
            out.extend_from_slice(b"SUB ");
            out.extend_from_slice(&self.reply);
            out.extend_from_slice(format!(" {sid}\r\nUNSUB {sid} 1\r\n").as_bytes());
        }

        let mut publish = |subject: &str, payload: &[u8]| {
            wire.publish(out, subject.as_bytes(), Some(&self.reply), payload);
        };
        match &self.request {
            Request::Echo { .. } => {
                write_stamp(&mut self.payload, self.number, sequence);
                publish(SERVICE, &self.payload);
            }
            Request::Get { keys } => publish(&self.key(keys, sequence).get_subject, b""),
            Request::ConsumerInfo { stream } => {
                publish(&format!("$JS.API.CONSUMER.INFO.{stream}.{CONSUMER}"), b"");
            }
            Request::ConsumerChurn { stream } if sequence.is_multiple_of(2) => {
                let config = json!({ "name": CONSUMER, "ack_policy": "none", "mem_storage": true });
                let body = json!({ "stream_name": stream, "config": config }).to_string();
                let subject = format!("$JS.API.CONSUMER.CREATE.{stream}.{CONSUMER}");
                publish(&subject, body.as_bytes());
            }
            Request::ConsumerChurn { stream } => {
                publish(&format!("$JS.API.CONSUMER.DELETE.{stream}.{CONSUMER}"), b"");
            }
            Request::Store { subject } => publish(subject, &self.payload),
        }
    }

    /// Returns the key of a request. Each client starts at another key.
    fn key<'a>(&self, keys: &'a [Key], sequence: u32) -> &'a Key {
        &keys[(usize::from(self.number) * 17 + sequence as usize) % keys.len()]
    }

    fn is_correct_reply(&self, sequence: u32, payload: &[u8]) -> bool {
        // Parsing the long API responses would take longer than the server needs to write them.
        let has = |field: &str| memmem::find(payload, field.as_bytes()).is_some();
        match &self.request {
            Request::Echo { .. } => has_stamp(payload, self.number, sequence),
            Request::Get { keys } => payload == self.key(keys, sequence).value.as_bytes(),
            Request::ConsumerChurn { .. } if !sequence.is_multiple_of(2) => has("\"success\":true"),
            Request::ConsumerInfo { .. } | Request::ConsumerChurn { .. } => has("\"ack_floor\""),
            Request::Store { .. } => serde_json::from_slice::<Value>(payload)
                .is_ok_and(|ack| ack["seq"] == u64::from(sequence) + 1),
        }
    }
}

impl Client for Requester {
    fn start_round(&mut self, wire: &Nats, out: &mut Vec<u8>) {
        self.unsent += self.depth;
        for _ in 0..self.window {
            self.send_next(wire, out);
        }
    }

    fn handle_message(
        &mut self,
        message: &Message<'_>,
        wire: &Nats,
        out: &mut Vec<u8>,
    ) -> Result<u64, String> {
        let sequence = message
            .subject
            .get(self.inbox_length..)
            .and_then(decimal::parse)
            .and_then(|sequence| u32::try_from(sequence).ok())
            .ok_or_else(|| unexpected(message))?;
        let was_pending = self.pending.record_response(sequence);
        if !was_pending || !self.is_correct_reply(sequence, message.payload) {
            return Err(unexpected(message));
        }

        self.send_next(wire, out);
        Ok(1)
    }
}
