//! The monitor's thread. It accepts connections and serves them with hyper, over HTTP/1.1 or HTTP/2
//! (`http2`).
//!
//! It limits the number of connections, evicting idle ones to admit new ones
//! (`connection_permits`); the size of a request's headers and the time to send them; and how long
//! a client may stop reading.

use super::context::MonitorContext;
use super::http2;
use super::pages::Route;
use super::relay::PageRequests;
use super::server_state::ServerState;
use super::site::Site;
use super::targets::EscapingReader;
use super::{CompanionTask, HTTP2};
use futures_lite::future::or;
use hyper::Request;
use hyper::body::{Body, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::ServerConfig;
use std::convert::Infallible;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;
use tokio_io_timeout::TimeoutStream;
use tokio_rustls::TlsAcceptor;
use trunkline_base::log::{Level, Record};
use trunkline_configuration::config::MonitorAccess;
use trunkline_net::connection_permits::{
    ConnectionPermit, ConnectionPermits, HEAD_BYTES_MAX, WRITE_STALL_TIMEOUT,
};
use trunkline_net::tasks;
use trunkline_os::logger::Logger;
use trunkline_protocols::wire::handshake::{PLAIN_HTTP_REJECTION, PLAIN_REQUESTS};
use trunkline_protocols::wire::websocket::upgrade::HEADERS_MAX;

/// Maximum number of HTTP connections. At the limit, the longest-idle connection is closed. If none
/// is idle, the new one waits.
const CONNECTIONS_MAX: usize = 256;
/// The timeout for a request's headers, including the wait for the next request on a connection.
/// nats-server allows 5 s, and waits indefinitely for the next request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait before accepting again when the process is out of descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(250);
/// The content type of a TLS handshake record, which is the first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 22;

/// The state that the thread receives once the shards are running.
pub(super) struct Started {
    pub(super) server_state: watch::Receiver<Arc<ServerState>>,
    /// An extra task to run on this thread, with access to the monitor's context.
    pub(super) companion: Option<CompanionTask>,
    /// Page requests forwarded by the thread that serves the console's port.
    pub(super) relayed: Option<PageRequests>,
    /// `None` without JetStream.
    pub(super) history: Option<super::events::HistorySource>,
}

/// Starts the thread.
///
/// # Errors
/// When the thread cannot be started.
pub(super) fn spawn(
    port: Option<(OwnedFd, Option<watch::Receiver<Arc<ServerConfig>>>)>,
    base_path: String,
    access: MonitorAccess,
    extra_routes: Vec<Route>,
    logger: Logger,
    started: oneshot::Receiver<Started>,
    stop: oneshot::Receiver<()>,
) -> io::Result<()> {
    tasks::spawn_thread("monitor", async move || {
        let site = Rc::new(Site::new(&base_path, access, &extra_routes, logger.clone()));
        tokio::task::spawn_local(open_when_started(Rc::clone(&site), port.is_some(), started));
        let Some((socket, tls)) = port else {
            // Without a port, just wait until the monitor is stopped.
            let _ = stop.await;
            return;
        };
        if let Err(error) = serve(socket, tls, site, stop).await {
            let text = format!("Error starting monitor: {error}");
            logger.log(Record::new(Level::Error, text));
        }
    })
}

async fn open_when_started(site: Rc<Site>, has_port: bool, started: oneshot::Receiver<Started>) {
    // Nothing is sent if startup fails.
    let Ok(started) = started.await else {
        return;
    };

    let context = Rc::new(MonitorContext::new(started.server_state, &site));
    super::events::start(&context, started.history);
    site.open(Rc::clone(&context));

    // Record alerts only if something can display them. In a cluster, that may be another server's
    // console.
    if has_port || started.relayed.is_some() || context.server_state.options.cluster.is_some() {
        tokio::task::spawn_local(super::alerts::record(Rc::clone(&context)));
    }
    if let Some(relayed) = started.relayed {
        tokio::task::spawn_local(relayed.serve(Rc::clone(&context)));
    }
    if let Some(companion) = started.companion {
        companion(context).await;
    }
}

async fn serve(
    socket: OwnedFd,
    tls: Option<watch::Receiver<Arc<ServerConfig>>>,
    site: Rc<Site>,
    mut stop: oneshot::Receiver<()>,
) -> io::Result<()> {
    let listener = TcpListener::from_std(socket.into())?;
    let connection_permits = ConnectionPermits::new(CONNECTIONS_MAX);

    loop {
        let next = async {
            // Accept before taking a permit, so that an idle connection is evicted only when a new
            // one has actually arrived.
            let accepted = listener.accept().await;
            Some((connection_permits.acquire().await, accepted))
        };
        let stopped = async {
            // This also completes when the sender is dropped.
            let _ = (&mut stop).await;
            None
        };
        let Some((permit, accepted)) = or(next, stopped).await else {
            return Ok(());
        };

        let Ok((stream, _)) = accepted else {
            drop(permit);
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };

        let tls = tls
            .as_ref()
            .map(|tls| TlsAcceptor::from(Arc::clone(&tls.borrow())));
        let site = Rc::clone(&site);
        tokio::task::spawn_local(async move {
            let evicted = permit.evicted();
            or(serve_connection_stream(stream, tls, site, &permit), evicted).await;
        });
    }
}

/// Serves a connection: sets the write timeout, performs the TLS handshake if configured, then
/// handles requests. Errors affect only this client.
async fn serve_connection_stream(
    stream: TcpStream,
    tls: Option<TlsAcceptor>,
    site: Rc<Site>,
    permit: &Rc<ConnectionPermit>,
) {
    let _ = stream.set_nodelay(true);
    if tls.is_some() {
        let is_tls = timeout(HEADER_TIMEOUT, starts_with_tls(&stream)).await;
        if !matches!(is_tls, Ok(Ok(true))) {
            let _ = timeout(HEADER_TIMEOUT, reject_plain_http(stream)).await;
            return;
        }
    }

    let mut stream = TimeoutStream::new(stream);
    stream.set_write_timeout(Some(WRITE_STALL_TIMEOUT));
    let stream = Box::pin(stream);
    let Some(tls) = tls else {
        return serve_requests(stream, site, permit).await;
    };

    let Ok(Ok(stream)) = timeout(HEADER_TIMEOUT, tls.accept(stream)).await else {
        return;
    };
    if stream.get_ref().1.alpn_protocol() == Some(HTTP2) {
        http2::serve_requests(stream, site, permit).await;
    } else {
        serve_requests(stream, site, permit).await;
    }
}

async fn starts_with_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    Ok(stream.peek(&mut first).await? == 1 && first[0] == TLS_HANDSHAKE)
}

/// Responds to a plain HTTP request on the TLS port with an error. Any other input gets no
/// response.
async fn reject_plain_http(mut stream: TcpStream) -> io::Result<()> {
    let mut prefix = [0; 5];
    stream.read_exact(&mut prefix).await?;
    if !PLAIN_REQUESTS.contains(&&prefix) {
        return Ok(());
    }

    stream.write_all(PLAIN_HTTP_REJECTION).await?;
    stream.shutdown().await?;
    // Drain the input: closing a socket with unread bytes sends a reset, which may overtake the
    // response.
    let mut rest = stream.take(HEAD_BYTES_MAX as u64);
    tokio::io::copy(&mut rest, &mut tokio::io::sink()).await?;
    Ok(())
}

/// Serves HTTP/1.1 requests until the client closes the connection or a limit is hit.
async fn serve_requests(
    stream: impl AsyncRead + AsyncWrite + Unpin + 'static,
    site: Rc<Site>,
    permit: &Rc<ConnectionPermit>,
) {
    let (reader, writer) = tokio::io::split(stream);
    let stream = tokio::io::join(EscapingReader::new(reader), writer);

    let service = service_fn(|request: Request<Incoming>| {
        let site = Rc::clone(&site);
        let request_guard = permit.start_request();
        async move {
            let mut response = site.handle_request(&request).await;
            response.body_mut().set_request_guard(request_guard);
            if !request.body().is_end_stream() {
                // Close after a request with a body, because `EscapingReader` may have corrupted
                // the framing.
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(CONNECTION, close);
            }
            Ok::<_, Infallible>(response)
        }
    });

    let _ = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        // A client may shut down its write side after its last request. The connection then closes
        // after the response.
        .half_close(true)
        // Match Go, for tools that compare header names case-sensitively.
        .title_case_headers(true)
        .serve_connection(TokioIo::new(stream), service)
        .await;
}
