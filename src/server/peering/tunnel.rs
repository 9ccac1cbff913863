//! Tunnels a leaf node connection through an HTTP proxy. *Control path.*
//!
//! A `Connection` supports only one layer of TLS, which is needed for the hub. This thread
//! therefore terminates the TLS of an `https://` proxy itself, and relays the bytes through a
//! socket pair.

use super::Shared;
use super::connection::{Connection, HandshakeError};
use futures_lite::future::or;
use rustls::pki_types::ServerName;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{copy, split};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::spawn_local;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use trunkline_configuration::config::leafnodes::{HttpProxy, LeafUrl};
use trunkline_protocols::wire::tls::Connector;
use trunkline_protocols::wire::websocket::dial::{check_tunnel, tunnel_request};

/// Opens a tunnel to `url`. Also returns how long the proxy took to establish it.
pub(super) async fn open(
    shared: &Shared,
    proxy: &HttpProxy,
    tls: Option<Arc<Connector>>,
    url: &LeafUrl,
    dial_timeout: Duration,
) -> Result<(Connection, Duration), HandshakeError> {
    let time_limit = proxy.timeout.unwrap_or(dial_timeout);
    let connected = shared.connect(&proxy.host, proxy.port, time_limit).await;
    let to_error =
        |reason| HandshakeError::Unreachable(format!("failed to connect to proxy: {reason}"));
    let (mut connection, _) = connected.map_err(to_error)?;

    if let Some(connector) = tls {
        let handshake = relay_tls(connection, &connector, &proxy.host);
        let tls = timeout(connector.timeout, handshake).await;
        let tls = tls.unwrap_or_else(|_| Err(HandshakeError::timed_out()));
        let to_error =
            |reason| HandshakeError::Failed(format!("proxy TLS handshake failed: {reason}"));
        connection = tls.map_err(to_error)?;
    }

    let request = tunnel_request(url, proxy.login.as_ref());
    let started_at = shared.clock.now();
    let exchange = async {
        connection.send(request.as_bytes()).await?;
        connection.expect_http_head().await
    };
    let response = timeout(time_limit, exchange).await;

    // A proxy stays silent while the hub's host is not responding, so a timeout counts as
    // unreachable.
    let response = response.unwrap_or_else(|_| Err(HandshakeError::timed_out()));
    let to_error =
        |reason| HandshakeError::Unreachable(format!("failed to read proxy response: {reason}"));
    let response = response.map_err(to_error)?;
    check_tunnel(&response).map_err(|reason| HandshakeError::from_response(&response, reason))?;
    Ok((connection, shared.clock.now().since(started_at)))
}

/// Performs the TLS handshake with the proxy. Returns a connection that carries the decrypted
/// bytes.
async fn relay_tls(
    proxy_connection: Connection,
    connector: &Connector,
    host: &str,
) -> Result<Connection, HandshakeError> {
    let name = ServerName::try_from(host.to_owned());
    let name = name.map_err(|error| HandshakeError::Failed(error.to_string()))?;
    let address = proxy_connection.address;
    let client = Arc::clone(&connector.config);
    let tls = TlsConnector::from(client).connect(name, proxy_connection.into_socket());
    let (mut from_proxy, mut to_proxy) = split(tls.await?);

    let (mut relay_end, link_end) = UnixStream::pair()?;
    spawn_local(async move {
        let (mut from_link, mut to_link) = relay_end.split();
        let inbound = copy(&mut from_proxy, &mut to_link);
        let outbound = copy(&mut from_link, &mut to_proxy);
        // Ignore the result: the link detects the closed socket, and logs it.
        let _ = or(inbound, outbound).await;
    });

    // A connection only reads and writes, so a Unix socket can stand in for a TCP socket.
    let socket = TcpStream::from_std(OwnedFd::from(link_end.into_std()?).into())?;
    Ok(Connection::new(socket, address))
}
