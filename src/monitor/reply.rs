//! Sends responses, and limits the number of response bytes in flight.

use bytes::Bytes;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_ORIGIN, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY,
    CONTENT_TYPE, HeaderValue, LOCATION, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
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
const QUICK_BYTES_MAX: usize = 8 * 1024;
/// Maximum number of responses in flight that exceed `SOCKET_BUFFER_BYTES`. The monitor has 256
/// connections, so the rest stay free for health checks even if many clients read large pages
/// slowly.
const SLOW_PAGES_MAX: usize = 192;

pub const JSON: &str = "application/json";
/// The content type that Go uses for `/debug/vars`. That page gets no CORS header, so other sites
/// cannot read it.
pub(super) const EXPVAR_JSON: &str = "application/json; charset=utf-8";
pub const TEXT: &str = "text/plain; charset=utf-8";
pub const HTML: &str = "text/html; charset=utf-8";
pub const CSS: &str = "text/css; charset=utf-8";
pub const JAVASCRIPT: &str = "text/javascript; charset=utf-8";
pub const EVENTS: &str = "text/event-stream";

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
    pub more: Option<Receiver<Bytes>>,
    pub(super) pieces: Option<ChunkedBody>,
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
            for piece in self.rest.filter(|piece| !piece.is_empty()) {
                if sender.send(piece.into()).await.is_err() {
                    return;
                }
            }
        });
        receiver
    }
}

/// The reason why a page cannot be served.
#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The request is invalid.
    Bad(String),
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
            more: None,
            pieces: None,
            location: None,
        }
    }

    pub(super) fn chunked(content_type: &'static str, pieces: ChunkedBody) -> Reply {
        Reply {
            pieces: Some(pieces),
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
    fn bytes(&self) -> usize {
        self.body.len() + self.pieces.as_ref().map_or(0, |it| it.held_bytes)
    }
}

impl From<Refusal> for Reply {
    fn from(refusal: Refusal) -> Reply {
        let (status, text) = match refusal {
            Refusal::Bad(text) => (StatusCode::BAD_REQUEST, text),
            Refusal::NotLeader => (StatusCode::BAD_REQUEST, NOT_LEADER.to_owned()),
            Refusal::NotFound(text) => (StatusCode::NOT_FOUND, text.to_owned()),
            Refusal::Unavailable(text) => (StatusCode::SERVICE_UNAVAILABLE, text),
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
    /// The number of responses larger than [`QUICK_BYTES_MAX`].
    slow_pages: Cell<usize>,
}

impl ResponsesInFlight {
    pub(super) fn set_bytes_max(&self, bytes: u64) {
        let bytes = usize::try_from(bytes).ok();
        self.0.bytes_max.set(bytes.filter(|it| *it < BYTES_MAX));
    }

    /// Sends a reply, or a 503 if too many responses are in flight. A small reply is always sent,
    /// so that slow readers of large pages cannot make a health check fail.
    pub fn send(&self, reply: Reply) -> Response<Sending> {
        let owed = self.0.bytes.get();
        let size = reply.bytes();
        let max = self.0.bytes_max.get().unwrap_or(BYTES_MAX);
        let bytes_are_spent = owed > 0 && owed + size > max && size > SMALL_BYTES_MAX;
        let pages_are_spent = size > QUICK_BYTES_MAX && self.0.slow_pages.get() >= SLOW_PAGES_MAX;
        if bytes_are_spent || pages_are_spent {
            let text = "too many pages are being read; try again".to_owned();
            return self.response(Refusal::Unavailable(text).into());
        }
        self.response(reply)
    }

    fn response(&self, reply: Reply) -> Response<Sending> {
        self.0.add(reply.bytes());
        let counted = ResponseGuard {
            bytes: reply.bytes(),
            outgoing: self.clone(),
        };
        let more = reply.pieces.map(ChunkedBody::start).or(reply.more);
        let mut response = Response::new(Sending::new(reply.body.into(), more, counted));
        *response.status_mut() = reply.status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(reply.content_type));
        // Pages contain client-chosen names, so browsers must not sniff the content type.
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        if reply.content_type == JSON {
            let any_site = HeaderValue::from_static("*");
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, any_site);
        } else if reply.content_type == EVENTS {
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
        if size > QUICK_BYTES_MAX {
            self.slow_pages.set(self.slow_pages.get() + 1);
        }
    }

    /// Undoes [`InFlight::add`].
    fn remove(&self, size: usize) {
        self.bytes.set(self.bytes.get().saturating_sub(size));
        if size > QUICK_BYTES_MAX {
            let others = self.slow_pages.get().saturating_sub(1);
            self.slow_pages.set(others);
        }
    }
}

/// The body of a response.
pub(crate) type Sending = HttpBody<ResponseGuard>;

/// A guard that counts a response in [`ResponsesInFlight`] until it is dropped.
#[derive(Debug)]
pub struct ResponseGuard {
    bytes: usize,
    outgoing: ResponsesInFlight,
}

impl Drop for ResponseGuard {
    fn drop(&mut self) {
        self.outgoing.0.remove(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(bytes: usize) -> Reply {
        Reply::page(TEXT, vec![b'x'; bytes])
    }

    #[test]
    fn pages_are_refused_at_the_limit() {
        const LARGE: usize = SMALL_BYTES_MAX + 1;
        let outgoing = ResponsesInFlight::default();
        let first = outgoing.send(page(BYTES_MAX - LARGE));
        let second = outgoing.send(page(LARGE));
        assert_eq!(
            second.status(),
            StatusCode::OK,
            "the limit itself is allowed"
        );
        let third = outgoing.send(page(LARGE));
        assert_eq!(third.status(), StatusCode::SERVICE_UNAVAILABLE);
        drop((first, third));
        assert_eq!(outgoing.send(page(BYTES_MAX / 2)).status(), StatusCode::OK);
        drop(second);
        assert_eq!(outgoing.0.bytes.get(), 0, "no bytes are left over");
    }

    #[test]
    fn a_page_larger_than_the_limit_goes_alone() {
        let outgoing = ResponsesInFlight::default();
        let large = outgoing.send(page(BYTES_MAX + 1));
        assert_eq!(large.status(), StatusCode::OK);
        let another = outgoing.send(page(SMALL_BYTES_MAX + 1));
        assert_eq!(another.status(), StatusCode::SERVICE_UNAVAILABLE);
        let small = outgoing.send(page(SMALL_BYTES_MAX));
        assert_eq!(small.status(), StatusCode::OK, "small ones are always sent");
    }

    #[test]
    fn slow_pages_leave_connections_for_quick_ones() {
        let outgoing = ResponsesInFlight::default();
        let slow = || outgoing.send(page(QUICK_BYTES_MAX + 1));
        let mut sent: Vec<_> = (0..SLOW_PAGES_MAX).map(|_| slow()).collect();
        assert!(sent.iter().all(|page| page.status() == StatusCode::OK));
        assert_eq!(slow().status(), StatusCode::SERVICE_UNAVAILABLE);
        let quick = outgoing.send(page(QUICK_BYTES_MAX));
        assert_eq!(quick.status(), StatusCode::OK);
        sent.pop();
        assert_eq!(slow().status(), StatusCode::OK, "one page was dropped");
    }
}
