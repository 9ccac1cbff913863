//! Drains the rest of a request body when the response is sent first, as is common for errors.
//!
//! hyper closes an HTTP/1.1 connection if a body is dropped before its end. A client that is still
//! sending would then get a reset instead of the response, and a client that has received the
//! response would lose its next request. HTTP/2 has no such problem, because it ends only the
//! request's stream.

use super::message::BODY_TIMEOUT;
use hyper::Response;
use hyper::body::{Body, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use std::future::poll_fn;
use std::pin::Pin;
use tokio::time::timeout;

/// Reads and discards the rest of the body while the response is sent. `has_expect` is set if the
/// client asked for `100 Continue`.
pub(super) fn discard<B>(mut body: Incoming, has_expect: bool, response: &mut Response<B>) {
    if body.is_end_stream() {
        return;
    }
    // After a rejection the client may never send its body, so its next request could be mistaken
    // for that body.
    if has_expect && !response.status().is_success() {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(CONNECTION, close);
    }
    tokio::task::spawn_local(timeout(BODY_TIMEOUT, async move {
        while let Some(Ok(_)) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {}
    }));
}
