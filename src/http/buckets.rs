//! Exposes the keys of key-value buckets as HTTP resources. A value's revision is its `ETag`.
//!
//! The gateway uses the same subjects and headers as the client libraries (ADR-8), so the same
//! permissions apply.

use super::api::header_text;
use super::message::{self, Content, ProtocolWord, has_status};
use super::response::{Failure, JSON, Response, set_header, with_bytes};
use super::session::{ReplyOptions, Session};
use super::statuses;
use data_encoding::BASE64;
use hyper::header::{ETAG, IF_MATCH, IF_NONE_MATCH};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use trunkline_net::conversation::ReceivedMessage;

/// JetStream API error codes.
const NO_MESSAGE: u64 = 10037;
const NO_STREAM: u64 = 10059;

pub(super) struct Key {
    stream: String,
    subject: ProtocolWord,
    options: ReplyOptions,
}

/// The last message of a key.
#[derive(Default)]
struct Entry {
    /// 0 if there is no message.
    revision: u64,
    message: ReceivedMessage,
}

impl Key {
    pub(super) fn new(bucket: &str, key: &str, options: ReplyOptions) -> Result<Key, Failure> {
        check_names(bucket, key)?;
        Ok(Key {
            stream: format!("KV_{bucket}"),
            subject: ProtocolWord::literal(&format!("$KV.{bucket}.{key}"))?,
            options,
        })
    }

    pub(super) async fn perform(
        &self,
        head: &Parts,
        mut content: Content,
        session: &mut Session,
    ) -> Result<Response, Failure> {
        if head.method == Method::GET {
            let entry = self.last_entry(session).await?;
            if !entry.has_value() {
                return Err(Failure::new(StatusCode::NOT_FOUND, "no such key"));
            }
            let response = message::to_response(StatusCode::OK, entry.message);
            return Ok(with_etag(response, entry.revision));
        }

        // A deletion is a write of a marker.
        if head.method == Method::DELETE {
            content.payload.clear();
            content.set("KV-Operation", "DEL");
        }
        if let Some(revision) = self.expected_revision(head, session).await? {
            content.set("Nats-Expected-Last-Subject-Sequence", &revision.to_string());
        }

        let reply = session.request(&self.subject, &content, &self.options);
        let ack = parse_response(reply.await?, "bucket")?;
        let revision = ack["seq"].as_u64().ok_or_else(invalid_jetstream_reply)?;
        let body = format!("{}\n", json!({"revision": revision}));
        Ok(with_etag(with_bytes(StatusCode::OK, JSON, body), revision))
    }

    /// Translates `If-Match` or `If-None-Match` into the revision that the key must have when the
    /// stream applies the change.
    async fn expected_revision(
        &self,
        head: &Parts,
        session: &mut Session,
    ) -> Result<Option<u64>, Failure> {
        let invalid = || {
            Failure::bad_request(
                "expected either If-Match with a revision or *, or If-None-Match: *",
            )
        };
        let if_match = header_text(head, IF_MATCH);
        let must_exist = match (if_match, header_text(head, IF_NONE_MATCH)) {
            (None, None) => return Ok(None),
            (Some("*"), None) => true,
            (None, Some("*")) => false,
            (Some(tag), None) => {
                let revision = tag.trim_matches('"').parse().map_err(|_| invalid())?;
                return Ok(Some(revision));
            }
            _ => return Err(invalid()),
        };

        let entry = self.last_entry(session).await?;
        if entry.has_value() != must_exist {
            let text = if must_exist {
                "no such key"
            } else {
                "the key exists"
            };
            return Err(Failure::new(StatusCode::PRECONDITION_FAILED, text));
        }

        // Expect this revision, so that the change fails if the key changes in between.
        Ok(Some(entry.revision))
    }

    async fn last_entry(&self, session: &mut Session) -> Result<Entry, Failure> {
        let key = self.subject.as_str();
        let subject = ProtocolWord::literal(&format!("$JS.API.DIRECT.GET.{}.{key}", self.stream))?;
        let content = Content::default();
        let Some(message) = session.request(&subject, &content, &self.options).await? else {
            // No responders: the stream may not allow direct gets.
            return self.last_entry_via_api(session).await;
        };

        if has_status(&message, "404") {
            return Ok(Entry::default());
        }
        if has_status(&message, "429") || has_status(&message, "500") {
            let text = statuses::status_description(&message);
            return Err(Failure::new(StatusCode::SERVICE_UNAVAILABLE, text));
        }
        statuses::check_status(&message)?;

        // A publisher may have stored its own `Nats-Sequence` header. The stream's comes last, and
        // `header` returns the last value.
        let revision = message::header(&message, "Nats-Sequence")
            .and_then(|text| text.parse().ok())
            .ok_or_else(invalid_jetstream_reply)?;
        Ok(Entry { revision, message })
    }

    async fn last_entry_via_api(&self, session: &mut Session) -> Result<Entry, Failure> {
        let subject = ProtocolWord::literal(&format!("$JS.API.STREAM.MSG.GET.{}", self.stream))?;
        let request = Content::from_json(&json!({"last_by_subj": self.subject.as_str()}));
        let reply = session.request(&subject, &request, &self.options).await?;

        let stored = &parse_response(reply, "bucket")?["message"];
        let bytes = |name| {
            BASE64
                .decode(stored[name].as_str().unwrap_or_default().as_bytes())
                .map_err(|_| invalid_jetstream_reply())
        };
        Ok(Entry {
            revision: stored["seq"].as_u64().unwrap_or_default(),
            message: ReceivedMessage {
                headers: bytes("hdrs")?,
                body: bytes("data")?,
                ..ReceivedMessage::default()
            },
        })
    }
}

impl Entry {
    fn has_value(&self) -> bool {
        self.revision > 0 && !is_deletion(&self.message)
    }
}

/// Whether the message is a delete, purge or expiry marker.
pub(super) fn is_deletion(message: &ReceivedMessage) -> bool {
    let header = |name| message::header(message, name);
    matches!(header("KV-Operation"), Some("DEL" | "PURGE"))
        || header("Nats-Marker-Reason").is_some()
}

pub(super) fn check_names(bucket: &str, key: &str) -> Result<(), Failure> {
    let is_valid = |text: &str, extra_chars: &str| {
        text.chars()
            .all(|c| c.is_ascii_alphanumeric() || extra_chars.contains(c))
    };
    if is_valid(bucket, "-_") && is_valid(key, "-_/=.") {
        Ok(())
    } else {
        Err(Failure::bad_request(
            "a bucket name may contain letters, digits, - and _; a key may also contain /, = and \
             dots",
        ))
    }
}

/// Parses a JetStream response. `resource` is "bucket" or "stream", for error messages. A missing
/// message is not an error.
pub(super) fn parse_response(
    reply: Option<ReceivedMessage>,
    resource: &str,
) -> Result<Value, Failure> {
    let missing = || Failure::new(StatusCode::NOT_FOUND, format!("no such {resource}"));
    let response: Value = serde_json::from_slice(&reply.ok_or_else(missing)?.body)
        .map_err(|_| invalid_jetstream_reply())?;

    let status = match response["error"]["err_code"].as_u64() {
        None | Some(NO_MESSAGE) => return Ok(response),
        Some(NO_STREAM) => return Err(missing()),
        Some(_) => statuses::error_status(&response["error"]),
    };
    let description = response["error"]["description"].as_str();
    Err(Failure::new(status, description.unwrap_or_default()))
}

pub(super) fn invalid_jetstream_reply() -> Failure {
    let text = "the reply is not a JetStream response";
    Failure::new(StatusCode::BAD_GATEWAY, text)
}

fn with_etag(mut response: Response, revision: u64) -> Response {
    set_header(&mut response, ETAG, &format!("\"{revision}\""));
    response
}
