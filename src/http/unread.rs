//! The rest of a request's body, when its response has come first, as a refusal often does.
//!
//! hyper closes a connection of HTTP/1.1 if a body is dropped before its end. A client that still
//! sends would then get a reset in place of the response, and one that has the response would lose
//! its next request. HTTP/2 ends only the stream.

use super::message::BODY_WITHIN;
use hyper::Response;
use hyper::body::{Body, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use std::future::poll_fn;
use std::pin::Pin;
use tokio::time::timeout;

/// Reads and drops the rest while the response leaves. `has_expect` says that the client has asked
/// for `100 Continue`.
pub(super) fn discard<B>(mut body: Incoming, has_expect: bool, response: &mut Response<B>) {
    if body.is_end_stream() {
        return;
    }
    // If it is refused, a client may withhold its body, so its next request could be taken for it.
    if has_expect && !response.status().is_success() {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(CONNECTION, close);
    }
    tokio::task::spawn_local(timeout(BODY_WITHIN, async move {
        while let Some(Ok(_)) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {}
    }));
}
