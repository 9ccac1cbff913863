//! Converts subjects, headers and payloads between HTTP and NATS.
//!
//! A header that starts with `Nats-` has the same name on both sides. Any other message header
//! `Name` becomes `X-Nats-Header-Name` in HTTP. Credentials and cookies therefore never end up in a
//! message, and a responder cannot set a header that a browser would act on.

use super::response::{Failure, OCTET_STREAM, Response, with_bytes};
use hyper::body::{Body, Incoming};
use hyper::header::HeaderName;
use hyper::{HeaderMap, StatusCode};
use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;
use trunkline_base::subject::Pattern;
use trunkline_net::conversation::ReceivedMessage;
use trunkline_protocols::protocol::headers;

const NATS_PREFIX: &str = "nats-";
const CUSTOM_PREFIX: &str = "x-nats-header-";
/// Maximum number of message headers copied into a response.
const RESPONSE_HEADERS_MAX: usize = 100;
pub(super) const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// A subject or queue name that is safe to put in a protocol line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ProtocolWord(String);

impl ProtocolWord {
    pub(super) fn pattern(text: &str) -> Result<ProtocolWord, Failure> {
        ProtocolWord::validate(text, |_| true)
    }

    pub(super) fn literal(text: &str) -> Result<ProtocolWord, Failure> {
        ProtocolWord::validate(text, |pattern| pattern.is_literal())
    }

    fn validate(text: &str, predicate: fn(Pattern<'_>) -> bool) -> Result<ProtocolWord, Failure> {
        let is_one_word = !text.contains(|c: char| c == ' ' || c.is_control());
        if is_one_word && Pattern::new(text.as_bytes()).is_some_and(predicate) {
            Ok(ProtocolWord(text.to_owned()))
        } else {
            let reason = format!("{text:?} is not a valid subject here");
            Err(Failure::bad_request(reason))
        }
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }
}

/// The header block and the payload of a message.
#[derive(Debug, Default)]
pub(super) struct Content {
    pub(super) headers: Vec<u8>,
    pub(super) payload: Vec<u8>,
}

impl Content {
    /// Reads the headers and body of a request. Together they may be at most `bytes_max`.
    pub(super) async fn read(
        http_headers: &HeaderMap,
        body: &mut Incoming,
        bytes_max: usize,
    ) -> Result<Content, Failure> {
        let mut content = Content {
            headers: header_block(http_headers),
            payload: Vec::new(),
        };

        let read = async {
            loop {
                let len = (content.headers.len() + content.payload.len()) as u64;
                if len.saturating_add(body.size_hint().lower()) > bytes_max as u64 {
                    let text = format!("a message may have at most {bytes_max} bytes");
                    return Err(Failure::new(StatusCode::PAYLOAD_TOO_LARGE, text));
                }

                match poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await {
                    None => return Ok(content),
                    Some(Err(error)) => return Err(Failure::bad_request(error.to_string())),
                    Some(Ok(frame)) => content
                        .payload
                        .extend_from_slice(&frame.into_data().unwrap_or_default()),
                }
            }
        };

        let text = "timed out waiting for the request body";
        let timed_out = |_| Failure::new(StatusCode::REQUEST_TIMEOUT, text);
        tokio::time::timeout(BODY_TIMEOUT, read)
            .await
            .map_err(timed_out)?
    }

    /// A message with `json` as its payload.
    pub(super) fn from_json(json: &serde_json::Value) -> Content {
        Content {
            payload: json.to_string().into_bytes(),
            ..Content::default()
        }
    }

    pub(super) fn set(&mut self, name: &str, value: &str) {
        self.headers = headers::with(&self.headers, name, value.as_bytes());
    }
}

fn header_block(http_headers: &HeaderMap) -> Vec<u8> {
    let mut lines = Vec::new();
    for (name, value) in http_headers {
        let name = match name.as_str().strip_prefix(CUSTOM_PREFIX) {
            Some(custom) if !custom.is_empty() => custom,
            None if name.as_str().starts_with(NATS_PREFIX) => name.as_str(),
            _ => continue,
        };
        let name = canonical_header_name(name);
        lines.extend([name.as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }

    if lines.is_empty() {
        lines
    } else {
        [b"NATS/1.0\r\n", &lines[..], b"\r\n"].concat()
    }
}

/// Restores a header name's capitalization, which HTTP loses but NATS depends on: `nats-msg-id`
/// becomes `Nats-Msg-Id`.
fn canonical_header_name(name: &str) -> String {
    let words = name
        .split('-')
        .map(|word| match (word, word.split_at_checked(1)) {
            ("ttl" | "kv", _) | (_, None) => word.to_ascii_uppercase(),
            (_, Some((first, rest))) => first.to_ascii_uppercase() + rest,
        });
    words.collect::<Vec<_>>().join("-")
}

/// The last value of a header of a message.
pub(super) fn header<'a>(message: &'a ReceivedMessage, name: &str) -> Option<&'a str> {
    let (_, value) = headers::iter(&message.headers)
        .filter(|(candidate, _)| *candidate == name.as_bytes())
        .last()?;
    str::from_utf8(value).ok()
}

/// Whether the message is an empty status message with this code, such as `503`.
pub(super) fn has_status(message: &ReceivedMessage, status: &str) -> bool {
    let rest = message.headers.strip_prefix(b"NATS/1.0 ");
    message.body.is_empty() && rest.is_some_and(|rest| rest.starts_with(status.as_bytes()))
}

/// Converts a message to a response. Headers that HTTP cannot carry are omitted.
pub(super) fn to_response(status: StatusCode, message: ReceivedMessage) -> Response {
    let mut response = with_bytes(status, OCTET_STREAM, message.body);
    for (name, value) in headers::iter(&message.headers).take(RESPONSE_HEADERS_MAX) {
        let name = String::from_utf8_lossy(name).to_ascii_lowercase();
        let prefix = if name.starts_with(NATS_PREFIX) {
            ""
        } else {
            CUSTOM_PREFIX
        };
        if let Ok(name) = HeaderName::try_from(format!("{prefix}{name}"))
            && let Ok(value) = value.try_into()
        {
            response.headers_mut().append(name, value);
        }
    }
    response
}
