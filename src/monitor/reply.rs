//! Sends responses, and limits the number of response bytes in flight.

use bytes::Bytes;
use hyper::header::{
    CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, LOCATION,
    REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use hyper::{Response, StatusCode};
use std::cell::Cell;
use std::rc::Rc;
use tokio::sync::mpsc::{Receiver, channel};
use trunkline_net::http_body::HttpBody;

/// Maximum total size of the responses in flight. A page of 50,000 connections is about 30 MB.
const BYTES_MAX: usize = 256 << 20;
/// Responses up to this size are exempt from the byte limit. Even on all connections together, they
/// add up to little.
const SMALL_BYTES_MAX: usize = 64 * 1024;
/// A response up to this size fits in the socket's buffers, so it frees its connection immediately
/// even if the client reads slowly.
const SOCKET_BUFFER_BYTES: usize = 8 * 1024;
/// Maximum number of responses in flight that exceed `SOCKET_BUFFER_BYTES`. The monitor has 256
/// connections, so the rest stay free for health checks even if many clients read large pages
/// slowly.
const LARGE_RESPONSES_MAX: usize = 192;

pub const JSON: &str = "application/json";
/// The content type that Go uses for `/debug/vars`. That page gets no CORS header, so other sites
/// cannot read it.
pub(super) const EXPVAR_JSON: &str = "application/json; charset=utf-8";
pub const TEXT: &str = "text/plain; charset=utf-8";
pub const HTML: &str = "text/html; charset=utf-8";
pub const CSS: &str = "text/css; charset=utf-8";
pub const JAVASCRIPT: &str = "text/javascript; charset=utf-8";
pub const EVENT_STREAM: &str = "text/event-stream";

pub(super) const NOT_LEADER: &str = "filtered response: not leader";

/// The content security policy. Our pages load nothing from other sites, so the policy forbids
/// that, which also blocks anything injected through a client's name. Any WebSocket is allowed,
/// because the operator can change the address of the console's login.
const OWN_ORIGIN_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; \
                        connect-src 'self' ws: wss:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A response that is ready to be sent.
#[derive(Debug)]
pub struct Reply {
    pub status: StatusCode,
    pub(super) content_type: &'static str,
    pub(super) body: Vec<u8>,
    pub(super) is_gzip: bool,
    /// The rest of the body, for a streaming response.
    pub body_stream: Option<Receiver<Bytes>>,
    pub(super) chunks: Option<ChunkedBody>,
    /// The target of a redirect.
    pub(super) location: Option<String>,
}

/// A large body that is generated chunk by chunk while it is sent.
pub(super) struct ChunkedBody {
    /// The memory held by the data from which the body is generated.
    pub(super) held_bytes: usize,
    pub(super) rest: Box<dyn Iterator<Item = Vec<u8>> + Send>,
}

impl std::fmt::Debug for ChunkedBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "pieces from {} bytes", self.held_bytes)
    }
}

impl ChunkedBody {
    /// Spawns a task that generates the chunks as fast as the client consumes them.
    fn start(self) -> Receiver<Bytes> {
        let (sender, receiver) = channel(1);
        tokio::task::spawn_local(async move {
            for chunk in self.rest.filter(|chunk| !chunk.is_empty()) {
                if sender.send(chunk.into()).await.is_err() {
                    return;
                }
            }
        });
        receiver
    }
}

/// The reason why a page cannot be served.
#[derive(Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The request is invalid.
    BadRequest(String),
    NotFound(&'static str),
    /// Only the meta leader serves this request, and this server is not the leader.
    NotLeader,
    /// The server is temporarily unable to respond.
    Unavailable(String),
}

impl Reply {
    pub fn page(content_type: &'static str, body: impl Into<Vec<u8>>) -> Reply {
        Reply {
            status: StatusCode::OK,
            content_type,
            body: body.into(),
            is_gzip: false,
            body_stream: None,
            chunks: None,
            location: None,
        }
    }

    pub(super) fn chunked(content_type: &'static str, chunks: ChunkedBody) -> Reply {
        Reply {
            chunks: Some(chunks),
            ..Reply::page(content_type, "")
        }
    }

    pub(super) fn redirect(path: &str) -> Reply {
        Reply {
            status: StatusCode::TEMPORARY_REDIRECT,
            location: Some(path.to_owned()),
            ..Reply::page(HTML, "Temporary Redirect\n")
        }
    }

    /// The memory that the response holds until it has been sent.
    fn held_bytes(&self) -> usize {
        self.body.len() + self.chunks.as_ref().map_or(0, |body| body.held_bytes)
    }
}

impl From<Rejection> for Reply {
    fn from(rejection: Rejection) -> Reply {
        let (status, text) = match rejection {
            Rejection::BadRequest(text) => (StatusCode::BAD_REQUEST, text),
            Rejection::NotLeader => (StatusCode::BAD_REQUEST, NOT_LEADER.to_owned()),
            Rejection::NotFound(text) => (StatusCode::NOT_FOUND, text.to_owned()),
            Rejection::Unavailable(text) => (StatusCode::SERVICE_UNAVAILABLE, text),
        };
        Reply {
            status,
            ..Reply::page(TEXT, text)
        }
    }
}

/// Tracks the number and the size of the responses in flight.
#[derive(Clone, Debug, Default)]
pub struct ResponsesInFlight(Rc<InFlight>);

#[derive(Debug, Default)]
struct InFlight {
    bytes: Cell<usize>,
    /// Overrides [`BYTES_MAX`] on a server with little memory.
    bytes_max: Cell<Option<usize>>,
    /// The number of responses larger than [`SOCKET_BUFFER_BYTES`].
    large_responses: Cell<usize>,
}

impl ResponsesInFlight {
    pub(super) fn set_bytes_max(&self, bytes: u64) {
        let bytes = usize::try_from(bytes).ok();
        self.0
            .bytes_max
            .set(bytes.filter(|limit| *limit < BYTES_MAX));
    }

    /// Sends a reply, or a 503 if too many responses are in flight. A small reply is always sent,
    /// so that slow readers of large pages cannot make a health check fail.
    pub fn send(&self, reply: Reply) -> Response<ResponseBody> {
        let in_flight_bytes = self.0.bytes.get();
        let size = reply.held_bytes();
        let max = self.0.bytes_max.get().unwrap_or(BYTES_MAX);
        let over_byte_limit =
            in_flight_bytes > 0 && in_flight_bytes + size > max && size > SMALL_BYTES_MAX;
        let over_count_limit =
            size > SOCKET_BUFFER_BYTES && self.0.large_responses.get() >= LARGE_RESPONSES_MAX;

        if over_byte_limit || over_count_limit {
            let text = "too many pages are being read; try again".to_owned();
            return self.response(Rejection::Unavailable(text).into());
        }
        self.response(reply)
    }

    fn response(&self, reply: Reply) -> Response<ResponseBody> {
        self.0.add(reply.held_bytes());
        let guard = ResponseGuard {
            bytes: reply.held_bytes(),
            in_flight: self.clone(),
        };

        let body_stream = reply.chunks.map(ChunkedBody::start).or(reply.body_stream);
        let mut response = Response::new(ResponseBody::new(reply.body.into(), body_stream, guard));
        *response.status_mut() = reply.status;

        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(reply.content_type));
        // Pages contain client-chosen names, so browsers must not sniff the content type.
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        if reply.content_type == EVENT_STREAM {
            headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        } else if matches!(reply.content_type, HTML | CSS | JAVASCRIPT) {
            // Revalidate, so that the page gets its new files after an upgrade.
            headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        }
        if reply.content_type == HTML {
            headers.insert(
                CONTENT_SECURITY_POLICY,
                HeaderValue::from_static(OWN_ORIGIN_POLICY),
            );
            headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
        }

        if reply.is_gzip {
            headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        if let Some(location) = reply.location
            && let Ok(location) = HeaderValue::try_from(location)
        {
            headers.insert(LOCATION, location);
        }
        response
    }
}

impl InFlight {
    fn add(&self, size: usize) {
        self.bytes.set(self.bytes.get() + size);
        if size > SOCKET_BUFFER_BYTES {
            self.large_responses.set(self.large_responses.get() + 1);
        }
    }

    /// Undoes [`InFlight::add`].
    fn remove(&self, size: usize) {
        self.bytes.set(self.bytes.get().saturating_sub(size));
        if size > SOCKET_BUFFER_BYTES {
            let remaining = self.large_responses.get().saturating_sub(1);
            self.large_responses.set(remaining);
        }
    }
}

/// The body of a response.
pub(crate) type ResponseBody = HttpBody<ResponseGuard>;

/// A guard that counts a response in [`ResponsesInFlight`] until it is dropped.
#[derive(Debug)]
pub struct ResponseGuard {
    bytes: usize,
    in_flight: ResponsesInFlight,
}

impl Drop for ResponseGuard {
    fn drop(&mut self) {
        self.in_flight.0.remove(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(bytes: usize) -> Reply {
        Reply::page(TEXT, vec![b'x'; bytes])
    }

    #[test]
    fn pages_are_rejected_at_the_limit() {
        const LARGE: usize = SMALL_BYTES_MAX + 1;
        let in_flight = ResponsesInFlight::default();
        let first = in_flight.send(page(BYTES_MAX - LARGE));
        let second = in_flight.send(page(LARGE));
        assert_eq!(
            second.status(),
            StatusCode::OK,
            "the limit itself is allowed"
        );
        let third = in_flight.send(page(LARGE));
        assert_eq!(third.status(), StatusCode::SERVICE_UNAVAILABLE);
        drop((first, third));
        assert_eq!(in_flight.send(page(BYTES_MAX / 2)).status(), StatusCode::OK);
        drop(second);
        assert_eq!(in_flight.0.bytes.get(), 0, "no bytes are left over");
    }

    #[test]
    fn a_page_larger_than_the_limit_goes_alone() {
        let in_flight = ResponsesInFlight::default();
        let large = in_flight.send(page(BYTES_MAX + 1));
        assert_eq!(large.status(), StatusCode::OK);
        let another = in_flight.send(page(SMALL_BYTES_MAX + 1));
        assert_eq!(another.status(), StatusCode::SERVICE_UNAVAILABLE);
        let small = in_flight.send(page(SMALL_BYTES_MAX));
        assert_eq!(small.status(), StatusCode::OK, "small ones are always sent");
    }

    #[test]
    fn slow_pages_leave_connections_for_quick_ones() {
        let in_flight = ResponsesInFlight::default();
        let slow = || in_flight.send(page(SOCKET_BUFFER_BYTES + 1));
        let mut sent: Vec<_> = (0..LARGE_RESPONSES_MAX).map(|_| slow()).collect();
        assert!(sent.iter().all(|page| page.status() == StatusCode::OK));
        assert_eq!(slow().status(), StatusCode::SERVICE_UNAVAILABLE);
        let quick = in_flight.send(page(SOCKET_BUFFER_BYTES));
        assert_eq!(quick.status(), StatusCode::OK);
        sent.pop();
        assert_eq!(slow().status(), StatusCode::OK, "one page was dropped");
    }
}
