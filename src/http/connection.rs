//! Serves one HTTP connection: TLS, then HTTP/1.1 or HTTP/2 as negotiated by ALPN.
//!
//! On the WebSocket port, this thread only peeks at the ClientHello. If the client does not offer
//! HTTP/2, the untouched socket is handed to a shard, so those clients pay no extra cost per
//! message.

use super::{HttpClient, api, console, unread, websocket};
use futures_lite::future::or;
use hyper::body::Incoming;
use hyper::header::EXPECT;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Method, Request};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_io_timeout::TimeoutStream;
use tokio_rustls::TlsAcceptor;
use trunkline_net::connection_permits::{ConnectionPermit, HEAD_BYTES_MAX, WRITE_STALL_TIMEOUT};
use trunkline_net::tasks::LocalExecutor;
use trunkline_protocols::wire::handshake::Rejection;
use trunkline_protocols::wire::tls::{HTTP2, handshake};
use trunkline_protocols::wire::websocket::upgrade::HEADERS_MAX;

/// Maximum number of ClientHello bytes to peek at.
const HELLO_BYTES_MAX: usize = 16 * 1024;
/// How long a connection may go without a complete request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of concurrent requests and WebSockets on an HTTP/2 connection.
/// `STREAM_BUFFER_BYTES` limits the bytes buffered for each.
const STREAMS_MAX: u32 = 100;
const STREAM_BUFFER_BYTES: u16 = u16::MAX;

/// Serves the connection until the client closes it or a limit is hit.
pub(super) async fn serve(stream: TcpStream, client: HttpClient, permit: &Rc<ConnectionPermit>) {
    let websocket = client.policy.websocket.as_ref();
    let limit = websocket.map(|config| config.timeout());
    let failures = client.failures.clone();

    let serving = try_serve(stream, client, permit);
    let result = or(serving, first_request_timeout(limit, permit)).await;
    if result.is_err() {
        // Count this as expected: browsers leave connections idle, and probes use other protocols.
        let text = "an HTTP connection is broken, idle, or has sent no valid request";
        failures.count_close("http_connection", text, true);
    }
}

/// Completes, with a timeout error, only if the first request has not arrived within `limit`.
async fn first_request_timeout(
    limit: Option<Duration>,
    permit: &ConnectionPermit,
) -> io::Result<()> {
    if let Some(limit) = limit {
        let idle_period = permit.idle_period();
        sleep(limit).await;
        // A request would have ended the idle period.
        if permit.idle_period() == idle_period {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
    std::future::pending().await
}

async fn try_serve(
    stream: TcpStream,
    mut client: HttpClient,
    permit: &Rc<ConnectionPermit>,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let is_websocket_port = client.policy.websocket.is_some() && client.policy.console.is_none();
    if is_websocket_port && !wants_http2(&stream).await? {
        client.send_to_shard(stream.into_std()?.into(), None).await;
        return Ok(());
    }

    let mut stream = TimeoutStream::new(stream);
    stream.set_write_timeout(Some(WRITE_STALL_TIMEOUT));
    let stream = Box::pin(stream);
    let Some(tls) = client.policy.tls.clone() else {
        return serve_http(stream, false, client, permit).await;
    };

    // Perform the TLS handshake.
    if !tls.admit_handshake(client.server.clock.now()) {
        client.failures.count(Rejection::Throttled.failure());
        return Ok(());
    }
    let (config, explain_error) = tls.for_http().map_err(io::Error::other)?;
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let Ok(accepted) = timeout(tls.timeout(), acceptor.accept(stream)).await else {
        client.failures.count(Rejection::TlsTimeout.failure());
        return Ok(());
    };
    let accepted = match accepted {
        Ok(stream) => {
            handshake::validate_accepted(&tls, stream.get_ref().1).map(|info| (info, stream))
        }
        // A load balancer's probe just connects and disconnects.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(error),
        Err(error) => {
            let cause = error.get_ref();
            let Some(cause) = cause.and_then(|cause| cause.downcast_ref::<rustls::Error>()) else {
                client.log_error(&format!("TLS handshake error: {error}"));
                return Err(error);
            };
            Err(explain_error(cause))
        }
    };
    let (tls_info, stream) = match accepted {
        Ok(accepted) => accepted,
        Err(failure) => {
            client.log_error(&format!("TLS handshake error: {}", failure.text));
            client.failures.count(Rejection::Tls(failure).failure());
            return Ok(());
        }
    };

    client.tls_info = Some(Box::new(tls_info));
    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(HTTP2);
    let revoked = client.until_revoked();
    or(revoked, serve_http(stream, is_http2, client, permit)).await
}

/// Peeks at the ClientHello, without consuming it, to see whether it offers HTTP/2.
async fn wants_http2(stream: &TcpStream) -> io::Result<bool> {
    stream.readable().await?;
    let mut bytes = vec![0; HELLO_BYTES_MAX];
    let mut backoff = Duration::from_millis(1);
    loop {
        let len = stream.peek(&mut bytes).await?;
        let mut acceptor = rustls::server::Acceptor::default();
        let mut unread = &bytes[..len];
        while !unread.is_empty() && acceptor.read_tls(&mut unread)? > 0 {}
        match acceptor.accept() {
            Ok(Some(hello)) => {
                let protocols = hello.client_hello().alpn();
                return Ok(protocols.is_some_and(|mut names| names.any(|name| name == HTTP2)));
            }
            // The ClientHello is incomplete, and the buffer has space for more.
            Ok(None) if (1..bytes.len()).contains(&len) => {}
            // Leave it to the shard to report the error.
            Ok(None) | Err(_) => return Ok(false),
        }
        // Poll with backoff: the socket is already readable, so no event signals more data.
        sleep(backoff).await;
        backoff *= 2;
    }
}

async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    is_http2: bool,
    client: HttpClient,
    permit: &Rc<ConnectionPermit>,
) -> io::Result<()> {
    let client = Rc::new(client);
    let service_permit = Rc::clone(permit);
    let service = service_fn(move |request: Request<Incoming>| {
        let client = Rc::clone(&client);
        let request_guard = service_permit.start_request();
        async move {
            let wants_no_body = is_http2 && request.method() == Method::HEAD;
            let has_expect = request.headers().contains_key(EXPECT);
            let (head, mut body) = request.into_parts();
            let request = Request::from_parts(head, ());

            let mut response = match (client.console(), &client.policy.websocket) {
                (Some(config), Some(login_policy)) => {
                    console::handle_request(request, &client, &config, login_policy, request_guard)
                        .await
                }
                (None, Some(policy)) => {
                    let response =
                        websocket::handle_upgrade(request, &client, policy, request_guard).await;
                    response.map(|body| body.map_guard(|()| None))
                }
                (_, None) => {
                    let mut response = api::handle_request(request, &mut body, &client).await;
                    // Only a streaming response keeps the connection active. A client that never
                    // reads a complete body counts as idle.
                    if response.body().is_stream() {
                        response.body_mut().set_request_guard(request_guard);
                    }
                    response.map(|body| body.map_guard(|()| None))
                }
            };

            if wants_no_body {
                response.body_mut().clear();
            }
            if !is_http2 {
                unread::discard(body, has_expect, &mut response);
            }
            Ok::<_, Infallible>(response)
        }
    });

    if !is_http2 {
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT)
            .max_buf_size(HEAD_BYTES_MAX)
            .max_headers(HEADERS_MAX)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        return connection.await.map_err(io::Error::other);
    }

    let connection = http2::Builder::new(LocalExecutor)
        .timer(TokioTimer::new())
        .enable_connect_protocol()
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(u32::try_from(HEAD_BYTES_MAX).unwrap_or(u32::MAX))
        .initial_stream_window_size(u32::from(STREAM_BUFFER_BYTES))
        .max_send_buf_size(STREAM_BUFFER_BYTES.into())
        .keep_alive_interval(IDLE_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);

    // Serve HTTP/2, and close the connection if it stays idle.
    loop {
        let idle_period = permit.idle_period();
        if let Ok(result) = timeout(IDLE_TIMEOUT, &mut connection).await {
            return result.map_err(io::Error::other);
        }
        // The same idle period has lasted for the whole timeout.
        if idle_period.is_some() && permit.idle_period() == idle_period {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}
