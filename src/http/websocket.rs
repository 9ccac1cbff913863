//! WebSocket over an HTTP/2 stream (RFC 8441), and HTTP/1.1 upgrades on the console's port.
//!
//! The request is rewritten as HTTP/1.1 and validated by `wire::websocket`, so origins, cookies and
//! compression follow one set of rules. Frames are relayed without being parsed.
//!
//! Chromium uses RFC 8441 only on an existing HTTP/2 connection. HTTP/1.1 is cheaper for the
//! server.

use super::HttpClient;
use super::response::{Failure, Response, empty, set_header};
use futures_lite::future::or;
use hyper::ext::Protocol;
use hyper::header::{self, HeaderName};
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, StatusCode, Version};
use hyper_util::rt::TokioIo;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncWriteExt, copy};
use tokio::net::UnixStream;
use tokio_io_timeout::TimeoutWriter;
use trunkline_net::connection_permits::{RequestGuard, WRITE_STALL_TIMEOUT};
use trunkline_net::conversation::socket_pair;
use trunkline_protocols::wire::handshake::{HandshakeInfo, Rejection, RelayedHandshake};
use trunkline_protocols::wire::websocket::framing::Framing;
use trunkline_protocols::wire::websocket::{Policy, upgrade};

/// The upgrade headers added to an HTTP/2 request. HTTP/1.1 requires a key, and any value will do.
const UPGRADE_HEADERS: &str =
    "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";

/// Whether the request attempts a WebSocket upgrade, validly or not.
pub(super) fn is_upgrade_request(request: &Request<()>) -> bool {
    let mut upgrades = request.headers().get_all(header::UPGRADE).iter();
    request.method() == Method::CONNECT
        || upgrades.any(|name| name.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

pub(super) async fn handle_upgrade(
    request: Request<()>,
    client: &HttpClient,
    policy: &Arc<Policy>,
    request_guard: RequestGuard,
) -> Response {
    open(request, client, policy, request_guard)
        .await
        .unwrap_or_else(|failure| {
            client.log_error(&format!("websocket handshake error: {}", failure.text));
            let rejection = Rejection::Upgrade(failure.text.clone());
            client.failures.count(rejection.failure());
            client.failures.reject(failure.already_counted())
        })
}

async fn open(
    request: Request<()>,
    client: &HttpClient,
    policy: &Arc<Policy>,
    request_guard: RequestGuard,
) -> Result<Response, Failure> {
    let protocol = request.extensions().get::<Protocol>().map(Protocol::as_str);
    let is_http2 = request.version() == Version::HTTP_2;
    if is_http2 && (request.method() != Method::CONNECT || protocol != Some("websocket")) {
        let text = "expected CONNECT with the protocol websocket";
        return Err(Failure::bad_request(text));
    }

    let accepted = upgrade::respond(&as_http1(&request), true, policy).map_err(|rejected| {
        let status = StatusCode::from_u16(rejected.status).unwrap_or(StatusCode::BAD_REQUEST);
        Failure::new(status, rejected.reason)
    })?;
    let accepted = accepted.ok_or_else(|| Failure::bad_request("malformed request"))?;

    // Start a session on a shard, which decodes the frames.
    let (local_end, shard_end) = socket_pair()?;
    let local_end = UnixStream::from_std(local_end.into())?;
    let framing = Framing::new(Arc::clone(policy), accepted.negotiated);
    let relayed = RelayedHandshake {
        info: HandshakeInfo {
            tls: client.tls_info.clone(),
            websocket: Some(Box::new(accepted.info)),
        },
        framing: Some(Box::new(framing)),
    };
    client.send_to_shard(shard_end, Some(relayed)).await;

    let mut response = if is_http2 {
        empty(StatusCode::OK)
    } else {
        switch_protocols(&request)
    };
    tokio::task::spawn_local(relay(hyper::upgrade::on(request), local_end, request_guard));
    for (name, value) in upgrade::negotiated_headers(accepted.negotiated, policy) {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), value.try_into()) {
            response.headers_mut().append(name, value);
        }
    }
    Ok(response)
}

/// The response that accepts a validated HTTP/1.1 upgrade.
fn switch_protocols(request: &Request<()>) -> Response {
    let key = request.headers().get(header::SEC_WEBSOCKET_KEY);
    let accept_key = upgrade::accept_key(key.and_then(|key| key.to_str().ok()).unwrap_or_default());
    let mut response = empty(StatusCode::SWITCHING_PROTOCOLS);
    set_header(&mut response, header::UPGRADE, "websocket");
    set_header(&mut response, header::CONNECTION, "Upgrade");
    set_header(&mut response, header::SEC_WEBSOCKET_ACCEPT, &accept_key);
    response
}

/// Serializes the request as HTTP/1.1. No injection is possible, because hyper rejects line breaks
/// in all of these parts.
fn as_http1(request: &Request<()>) -> Vec<u8> {
    let uri = request.uri();
    let host = uri.authority().map_or("", |host| host.as_str());
    let path = uri.path();
    let head = match request.version() {
        Version::HTTP_2 => format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{UPGRADE_HEADERS}"),
        _ => format!("{} {path} HTTP/1.1\r\n", request.method()),
    };

    let mut head = head.into_bytes();
    for (name, value) in request.headers() {
        head.extend([name.as_ref(), &b": "[..], value.as_bytes(), b"\r\n"].concat());
    }
    head.extend_from_slice(b"\r\n");
    head
}

/// Relays bytes in both directions, until the session ends or the client stops reading.
async fn relay(
    stream: OnUpgrade,
    mut session: UnixStream,
    _request_guard: RequestGuard,
) -> io::Result<()> {
    let stream = TokioIo::new(stream.await.map_err(io::Error::other)?);
    let (mut from_client, to_client) = tokio::io::split(stream);
    let mut to_client = TimeoutWriter::new(to_client);
    to_client.set_timeout(Some(WRITE_STALL_TIMEOUT));
    let mut to_client = std::pin::pin!(to_client);
    let (mut from_session, mut to_session) = session.split();

    let inbound = async {
        // However this direction ends, keep relaying the session's output until it closes.
        let _ = copy(&mut from_client, &mut to_session).await;
        let _ = to_session.shutdown().await;
        std::future::pending().await
    };
    or(inbound, copy(&mut from_session, &mut to_client)).await?;
    to_client.shutdown().await
}
