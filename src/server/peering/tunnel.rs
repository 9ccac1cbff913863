//! Tunnels a leaf node connection through an HTTP proxy. *Control path.*
//!
//! A `Connection` supports only one layer of TLS, which is needed for the hub. This thread
//! therefore terminates the TLS of an `https://` proxy itself, and relays the bytes through a
//! socket pair.

use super::Shared;
use super::connection::{Broken, Connection};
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
) -> Result<(Connection, Duration), Broken> {
    let within = proxy.timeout.unwrap_or(dial_timeout);
    let connected = shared.connect(&proxy.host, proxy.port, within).await;
    let failed = |why| Broken::Unreachable(format!("failed to connect to proxy: {why}"));
    let (mut connection, _) = connected.map_err(failed)?;
    if let Some(connector) = tls {
        let secured = timeout(
            connector.timeout,
            relay(connection, &connector, &proxy.host),
        )
        .await;
        let secured = secured.unwrap_or_else(|_| Err(Broken::late()));
        let failed = |why| Broken::Failed(format!("proxy TLS handshake failed: {why}"));
        connection = secured.map_err(failed)?;
    }
    let request = tunnel_request(url, proxy.login.as_ref());
    let began = shared.clock.now();
    let exchange = async {
        connection.send(request.as_bytes()).await?;
        connection.expect_head().await
    };
    let response = timeout(within, exchange).await;
    // A proxy stays silent while the hub's host is not responding, so a timeout counts as
    // unreachable.
    let response = response.unwrap_or_else(|_| Err(Broken::late()));
    let failed = |why| Broken::Unreachable(format!("failed to read proxy response: {why}"));
    let response = response.map_err(failed)?;
    check_tunnel(&response).map_err(|why| Broken::of_response(&response, why))?;
    Ok((connection, shared.clock.now().since(began)))
}

/// Performs the TLS handshake with the proxy. Returns a connection that carries the decrypted
/// bytes.
async fn relay(outer: Connection, connector: &Connector, host: &str) -> Result<Connection, Broken> {
    let name = ServerName::try_from(host.to_owned());
    let name = name.map_err(|error| Broken::Failed(error.to_string()))?;
    let address = outer.address;
    let client = Arc::clone(&connector.config);
    let secured = TlsConnector::from(client).connect(name, outer.into_socket());
    let (mut from_proxy, mut to_proxy) = split(secured.await?);
    let (mut ours, theirs) = UnixStream::pair()?;
    spawn_local(async move {
        let (mut from_link, mut to_link) = ours.split();
        let inwards = copy(&mut from_proxy, &mut to_link);
        let outwards = copy(&mut from_link, &mut to_proxy);
        // Ignore the result: the link detects the closed socket, and logs it.
        let _ = or(inwards, outwards).await;
    });
    // A connection only reads and writes, so a Unix socket can stand in for a TCP socket.
    let socket = TcpStream::from_std(OwnedFd::from(theirs.into_std()?).into())?;
    Ok(Connection::new(socket, address))
}
