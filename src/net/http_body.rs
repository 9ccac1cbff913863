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
const PIECE_BYTES: usize = 64 * 1024;

/// A body that is sent in chunks. Its `Guard` is dropped when the body has been sent or abandoned.
#[derive(Debug, Default)]
pub struct HttpBody<Guard = ()> {
    left: Bytes,
    more: Option<Receiver<Bytes>>,
    _guard: Guard,
    _asking: Option<RequestGuard>,
}

impl<Guard> HttpBody<Guard> {
    pub fn new(first: Bytes, more: Option<Receiver<Bytes>>, guard: Guard) -> Self {
        HttpBody {
            left: first,
            more,
            _guard: guard,
            _asking: None,
        }
    }

    /// Transforms the body's guard.
    pub fn map_guard<Other>(self, change: impl FnOnce(Guard) -> Other) -> HttpBody<Other> {
        HttpBody {
            left: self.left,
            more: self.more,
            _guard: change(self._guard),
            _asking: self._asking,
        }
    }

    /// Empties the body, for a response to `HEAD`. hyper omits the body in HTTP/1, but not in
    /// HTTP/2.
    pub fn leave_out(&mut self) {
        self.left = Bytes::new();
        self.more = None;
    }

    pub fn is_stream(&self) -> bool {
        self.more.is_some()
    }

    /// Attaches the request's guard, so that its connection does not count as idle while the body
    /// is being sent.
    pub fn set_request_guard(&mut self, asking: RequestGuard) {
        self._asking = Some(asking);
    }
}

impl<Guard: Unpin> Body for HttpBody<Guard> {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.left.is_empty() {
            let Some(more) = &mut self.more else {
                return Poll::Ready(None);
            };
            return more
                .poll_recv(context)
                .map(|next| Some(Ok(Frame::data(next?))));
        }
        let piece = self.left.len().min(PIECE_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.left.split_to(piece)))))
    }

    fn is_end_stream(&self) -> bool {
        self.left.is_empty() && self.more.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        match self.more {
            Some(_) => SizeHint::default(),
            None => SizeHint::with_exact(self.left.len() as u64),
        }
    }
}
