//! Builds responses: complete bodies, event streams and errors.

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue, WWW_AUTHENTICATE};
use std::io;
use tokio::sync::mpsc::Receiver;
use trunkline_net::http_body::HttpBody;

pub(super) type Response = hyper::Response<HttpBody>;

pub(super) const JSON: &str = "application/json";
/// The content type of all message payloads. Browsers never execute this type, so a publisher
/// cannot inject a script.
pub(super) const OCTET_STREAM: &str = "application/octet-stream";

/// The error response for a failed request.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) status: StatusCode,
    pub(super) text: String,
    pub(super) header: Option<(HeaderName, String)>,
    /// Whether the failure has already been reported to the monitor, with a more specific reason.
    pub(super) is_counted: bool,
}

pub(super) fn empty(status: StatusCode) -> Response {
    let mut response = Response::default();
    *response.status_mut() = status;
    response
}

pub(super) fn with_bytes(
    status: StatusCode,
    content_type: &'static str,
    bytes: impl Into<Bytes>,
) -> Response {
    with_body(status, content_type, HttpBody::new(bytes.into(), None, ()))
}

/// A server-sent event stream. The initial comment makes clients and proxies forward the headers
/// immediately.
pub(super) fn event_stream(chunks: Receiver<Bytes>) -> Response {
    let body = HttpBody::new(": subscribed\n\n".into(), Some(chunks), ());
    with_body(StatusCode::OK, "text/event-stream", body)
}

fn with_body(status: StatusCode, content_type: &'static str, body: HttpBody) -> Response {
    let mut response = empty(status).map(|_| body);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Sets a header, if HTTP can carry its value.
pub(super) fn set_header(response: &mut Response, name: HeaderName, value: &str) {
    if let Ok(value) = value.try_into() {
        response.headers_mut().insert(name, value);
    }
}

impl Failure {
    pub(super) fn new(status: StatusCode, text: impl Into<String>) -> Failure {
        let mut header = None;
        if status == StatusCode::UNAUTHORIZED {
            let schemes = "Basic realm=\"NATS\", Bearer, Nkey";
            header = Some((WWW_AUTHENTICATE, schemes.to_owned()));
        }
        Failure {
            status,
            text: text.into(),
            header,
            is_counted: false,
        }
    }

    pub(super) fn bad_request(text: impl Into<String>) -> Failure {
        Failure::new(StatusCode::BAD_REQUEST, text)
    }

    pub(super) fn with_header(self, name: HeaderName, value: impl Into<String>) -> Failure {
        Failure {
            header: Some((name, value.into())),
            ..self
        }
    }

    pub(super) fn already_counted(self) -> Failure {
        Failure {
            is_counted: true,
            ..self
        }
    }

    /// Converts a session's `-ERR` to a failure.
    pub(super) fn from_session_error(text: String) -> Failure {
        const STATUSES: &[(&str, StatusCode)] = &[
            ("Permissions Violation", StatusCode::FORBIDDEN),
            ("Auth", StatusCode::UNAUTHORIZED),
            ("User Auth", StatusCode::UNAUTHORIZED),
            ("Account Auth", StatusCode::UNAUTHORIZED),
            ("Maximum Payload", StatusCode::PAYLOAD_TOO_LARGE),
            ("maximum control line", StatusCode::BAD_REQUEST),
            ("Invalid", StatusCode::BAD_REQUEST),
        ];

        let matched = STATUSES.iter().find(|(prefix, _)| text.starts_with(prefix));
        let status = matched.map_or(StatusCode::SERVICE_UNAVAILABLE, |(_, status)| *status);
        Failure::new(status, text).already_counted()
    }

    pub(super) fn json(&self) -> String {
        serde_json::json!({"error": self.text}).to_string()
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        let text = match error.kind() {
            io::ErrorKind::UnexpectedEof => "the server closed the session".to_owned(),
            _ => format!("the server closed the session: {error}"),
        };
        Failure::new(StatusCode::SERVICE_UNAVAILABLE, text)
    }
}
