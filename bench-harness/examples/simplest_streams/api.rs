//! The subset of the JetStream API that the load generator uses. Responses contain only the fields
//! that the generator reads.

use crate::consumer::Consumer;
use crate::simplest::parse_decimal;
use crate::stream::Stream;
use crate::{Reply, Streams};
use serde_json::{Value, json};

impl Streams {
    /// Handles an API request. `request` is the part of the subject after `$JS.API.`.
    pub(crate) fn handle_request(
        &mut self,
        connection: usize,
        request: &[u8],
        body: &[u8],
        reply: &[u8],
        out: &mut Vec<u8>,
    ) {
        if let Some(name) = request.strip_prefix(b"CONSUMER.MSG.NEXT.") {
            let batch = body.strip_prefix(b"{\"batch\":").unwrap_or(b"1");
            let digits = batch
                .iter()
                .take_while(|byte| byte.is_ascii_digit())
                .count();
            if let Some(consumer) = self.consumers.iter_mut().find(|entry| entry.name == name) {
                consumer.pull(connection, parse_decimal(&batch[..digits]));
            }
        } else if let Some(rest) = request.strip_prefix(b"DIRECT.GET.") {
            // Skip the stream's name.
            let subject = &rest[memchr::memchr(b'.', rest).map_or(0, |dot| dot + 1)..];
            if let Some(index) = self.find_stream(subject) {
                let stream = &mut self.streams[index];
                let reply = Reply {
                    subject: reply,
                    sid: &self.sids[connection],
                    out,
                };
                stream.get(&self.logs[stream.log_index], subject, reply);
            }
        } else {
            let body = serde_json::from_slice(body).unwrap_or_default();
            let response = self.handle_admin(&String::from_utf8_lossy(request), &body);
            let rejection =
                || json!({ "error": { "description": "the simplest server cannot do this" } });
            let reply = Reply {
                subject: reply,
                sid: &self.sids[connection],
                out,
            };
            reply.send(&[response.unwrap_or_else(rejection).to_string().as_bytes()]);
        }
    }

    /// Creates, describes or deletes a stream or consumer. Returns `None` if the request is
    /// unsupported or its target does not exist.
    fn handle_admin(&mut self, request: &str, body: &Value) -> Option<Value> {
        let (kind, rest) = request.split_once('.')?;
        let (verb, name) = rest.split_once('.')?;
        let stream_name = name.split('.').next()?;
        let stream = self
            .streams
            .iter()
            .position(|entry| entry.name == stream_name);
        let consumer = self
            .consumers
            .iter()
            .position(|entry| entry.name == name.as_bytes());
        match (kind, verb) {
            ("STREAM", "CREATE") if body["num_replicas"] == 1 => {
                let stream = Stream::new(name, body);
                self.prefixes
                    .insert(stream.subject_prefix.clone(), self.streams.len());
                self.last_stream = self.streams.len();
                self.streams.push(stream);
            }
            ("STREAM", "INFO") => {
                return Some(json!({ "state": { "messages": self.streams[stream?].count() } }));
            }
            ("STREAM", "DELETE") => {
                let stream = stream?;
                self.consumers.retain(|consumer| consumer.stream != stream);
            }
            ("CONSUMER", "CREATE") => {
                self.consumers
                    .push(Consumer::new(name, stream?, &body["config"]))
            }
            ("CONSUMER", "INFO") => {
                let (undelivered, unacknowledged) = self.consumers[consumer?].pending();
                return Some(
                    json!({ "num_pending": undelivered, "num_ack_pending": unacknowledged }),
                );
            }
            ("CONSUMER", "DELETE") => drop(self.consumers.remove(consumer?)),
            _ => return None,
        }
        Some(json!({}))
    }
}
