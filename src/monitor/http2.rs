//! Serves HTTP/2 to clients that negotiate it in their TLS handshake.
//!
//! This module limits the number of concurrent requests per connection, the size of the headers,
//! and the time without progress. A connection is closed if it is idle for too long, or if the
//! client stops reading.

use super::reply::ResponseBody;
use super::site::Site;
use bytes::Bytes;
use hyper::Method;
use hyper::body::{Body, Frame, SizeHint};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::cell::Cell;
use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use trunkline_net::connection_permits::{ConnectionPermit, HEAD_BYTES_MAX, WRITE_STALL_TIMEOUT};
use trunkline_net::tasks::LocalExecutor;

/// Maximum number of concurrent requests on one connection. Further requests wait.
const MAX_CONCURRENT_REQUESTS: u32 = 8;
/// Maximum bytes that hyper buffers per response, in addition to the page itself.
const SEND_BUFFER_BYTES: usize = 64 * 1024;

/// Serves requests until the client closes the connection or a limit is hit.
pub(super) async fn serve_requests(
    stream: impl AsyncRead + AsyncWrite + Unpin + 'static,
    site: Rc<Site>,
    permit: &Rc<ConnectionPermit>,
) {
    let activity = Activity::default();
    let service_activity = activity.clone();
    let permit = Rc::clone(permit);
    let service = service_fn(move |request| {
        let site = Rc::clone(&site);
        let activity = service_activity.clone();
        let request_guard = permit.start_request();
        async move {
            let render_guard = activity.start_render();
            let mut response = site.handle_request(&request).await;
            if request.method() == Method::HEAD {
                response.body_mut().clear();
            }
            response.body_mut().set_request_guard(request_guard);
            drop(render_guard);
            Ok::<_, Infallible>(response.map(|body| TrackedBody { body, activity }))
        }
    });

    let connection = http2::Builder::new(LocalExecutor)
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_CONCURRENT_REQUESTS)
        .max_header_list_size(u32::try_from(HEAD_BYTES_MAX).unwrap_or(u32::MAX))
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);

    // Close the connection after a whole timeout without progress.
    loop {
        let last_count = activity.progress_count();
        let is_closed = timeout(WRITE_STALL_TIMEOUT, &mut connection).await.is_ok();
        if is_closed || activity.is_idle_since(last_count) {
            return;
        }
    }
}

/// Tracks progress on a connection.
#[derive(Clone, Debug, Default)]
struct Activity {
    progress_count: Rc<Cell<u64>>,
    /// The number of pages being rendered. Meanwhile the client is waiting for the server, so it is
    /// not idle.
    renders_in_progress: Rc<Cell<usize>>,
}

impl Activity {
    fn record_progress(&self) {
        self.progress_count.update(|count| count.wrapping_add(1));
    }

    fn progress_count(&self) -> u64 {
        self.progress_count.get()
    }

    fn is_idle_since(&self, last_count: u64) -> bool {
        self.renders_in_progress.get() == 0 && self.progress_count.get() == last_count
    }

    fn start_render(&self) -> RenderGuard {
        self.renders_in_progress.update(|count| count + 1);
        RenderGuard(self.clone())
    }
}

/// A guard that marks a page as being rendered.
struct RenderGuard(Activity);

impl Drop for RenderGuard {
    fn drop(&mut self) {
        self.0.renders_in_progress.update(|count| count - 1);
        self.0.record_progress();
    }
}

/// A response body that records activity whenever it yields a frame.
struct TrackedBody {
    body: ResponseBody,
    activity: Activity,
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        if frame.is_ready() {
            self.activity.record_progress();
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
