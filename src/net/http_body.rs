//! An HTTP response body: a buffer of initial bytes, optionally followed by a stream of further
//! chunks.

use crate::connection_permits::RequestGuard;
use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::sync::mpsc::Receiver;

/// Maximum size of a chunk of the initial bytes that is passed to hyper. Whatever hyper has not
/// asked for yet is then known to be unsent.
const CHUNK_BYTES: usize = 64 * 1024;

/// A body that is sent in chunks. Its `Guard` is dropped when the body has been sent or abandoned.
#[derive(Debug, Default)]
pub struct HttpBody<Guard = ()> {
    initial: Bytes,
    chunks: Option<Receiver<Bytes>>,
    _guard: Guard,
    _request_guard: Option<RequestGuard>,
}

impl<Guard> HttpBody<Guard> {
    pub fn new(initial: Bytes, chunks: Option<Receiver<Bytes>>, guard: Guard) -> Self {
        HttpBody {
            initial,
            chunks,
            _guard: guard,
            _request_guard: None,
        }
    }

    /// Transforms the body's guard.
    pub fn map_guard<Other>(self, map: impl FnOnce(Guard) -> Other) -> HttpBody<Other> {
        HttpBody {
            initial: self.initial,
            chunks: self.chunks,
            _guard: map(self._guard),
            _request_guard: self._request_guard,
        }
    }

    /// Empties the body, for a response to `HEAD`. hyper omits the body in HTTP/1, but not in
    /// HTTP/2.
    pub fn clear(&mut self) {
        self.initial = Bytes::new();
        self.chunks = None;
    }

    pub fn is_stream(&self) -> bool {
        self.chunks.is_some()
    }

    /// Attaches the request's guard, so that its connection does not count as idle while the body
    /// is being sent.
    pub fn set_request_guard(&mut self, request_guard: RequestGuard) {
        self._request_guard = Some(request_guard);
    }
}

impl<Guard: Unpin> Body for HttpBody<Guard> {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.initial.is_empty() {
            let Some(chunks) = &mut self.chunks else {
                return Poll::Ready(None);
            };
            return chunks
                .poll_recv(context)
                .map(|next| Some(Ok(Frame::data(next?))));
        }

        let len = self.initial.len().min(CHUNK_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.initial.split_to(len)))))
    }

    fn is_end_stream(&self) -> bool {
        self.initial.is_empty() && self.chunks.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        match self.chunks {
            Some(_) => SizeHint::default(),
            None => SizeHint::with_exact(self.initial.len() as u64),
        }
    }
}
