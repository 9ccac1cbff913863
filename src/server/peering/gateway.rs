//! The gateway handshake, compatible with nats-server. *Control path.*
//!
//! ```text
//! dialled server                     server that dials
//!   TLS, if both have it
//!   INFO ────────────────────────►
//!        ◄──────────────────────── CONNECT, INFO
//!   other clusters, RS+ … ───────►
//! ```

use super::connection::{Connection, HandshakeError};
use super::handshakes::{CONNECT_TIMEOUT, HANDSHAKE_TIMEOUT, NOT_AUTHORIZED};
use super::{Shared, attempts};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use trunkline_base::log::Level;
use trunkline_configuration::config::cluster::{Compression, Login, RouteUrl};
use trunkline_configuration::model::Secret;
use trunkline_protocols::protocol::route::greeting::{RouteConnect, RouteInfo};
use trunkline_routing::auth::ServerCredentials;
use trunkline_routing::links::{DUPLICATE_NAME, GatewayDial, Handshake, LinkInfo};

const LINK_KIND: &str = "gateway";
/// Maximum number of URLs that are dialled concurrently.
const MAX_CONCURRENT_DIALS: usize = 16;

/// Runs the handshake for an inbound connection from another cluster.
pub(super) async fn accept(shared: Rc<Shared>, socket: TcpStream, address: SocketAddr) {
    let mut connection = Connection::new(socket, address);
    let address = connection.address;
    match handshake_inbound(&shared, &mut connection).await {
        Ok(info) => shared.hand_over(connection, info),
        Err(HandshakeError::Closed) => {
            let text = format!("{address} - Gateway connection closed before it was needed");
            shared.log(Level::Debug, text);
        }
        Err(error) => {
            shared.report_rejection("Gateway", address, &error.to_string(), error.is_expected());
            if matches!(
                error,
                HandshakeError::RejectedLocally(_) | HandshakeError::Unexpected
            ) {
                // Best effort: a peer that does not read never gets the error.
                let _ = timeout(CONNECT_TIMEOUT, connection.reject(&error.to_string())).await;
            }
        }
    }
}

async fn handshake_inbound(
    shared: &Shared,
    connection: &mut Connection,
) -> Result<LinkInfo, HandshakeError> {
    let rules_version = shared.rules_version.get();
    let rules = shared.gateways().borrow().options().to_cluster_auth();
    let tls = shared.tls.borrow().gateways.clone();
    let certificate = match tls {
        Some(tls) => connection.accept_tls(&tls.acceptor, LINK_KIND).await?,
        None => None,
    };

    // Send `INFO`, and wait for `CONNECT`.
    let greeting = shared.gateways().borrow().local_info();
    let started_at = shared.clock.now();
    let login = async {
        connection.send(&greeting.line()).await?;
        connection.expect_connect().await
    };
    let timed_out = |_| HandshakeError::RejectedLocally("Authentication Timeout".to_owned());
    let connect = timeout(rules.auth_timeout(), login)
        .await
        .map_err(timed_out)??;
    let round_trip = shared.clock.now().since(started_at);
    if connect.gateway.is_empty() {
        let text = "attempted to connect to gateway port";
        return Err(HandshakeError::RejectedLocally(text.to_owned()));
    }

    // Check the credentials, and wait for the peer's `INFO`.
    let login = Some(Login {
        user: connect.user,
        password: Secret::new(connect.pass),
    });
    let credentials = ServerCredentials { login, certificate };
    let authenticate = async {
        if shared.authenticate(credentials.clone(), rules).await {
            connection.expect_info().await
        } else {
            Err(HandshakeError::RejectedLocally(NOT_AUTHORIZED.to_owned()))
        }
    };
    let info = timeout(HANDSHAKE_TIMEOUT, authenticate)
        .await
        .map_err(timed_out)??;
    if info.gateway != connect.gateway {
        return Err(HandshakeError::Unexpected);
    }

    shared.check_rules_version(rules_version)?;
    let peer = completed_handshake(&greeting, info, connection, round_trip, credentials);
    let mut gateways = shared.gateways().borrow_mut();
    let info = gateways.handle_inbound(peer, shared.clock.now());
    info.map_err(HandshakeError::RejectedLocally)
}

/// Establishes the outbound link to another cluster.
pub(super) async fn dial(shared: Rc<Shared>, dial: GatewayDial) {
    // The error to report. One from a server that was reached takes precedence over one from a
    // server that is down.
    let mut failure = String::new();
    let mut has_reached_server = false;
    let mut remaining: Vec<&RouteUrl> = dial.urls.iter().collect();
    while !remaining.is_empty() {
        let count = remaining.len().min(MAX_CONCURRENT_DIALS);
        let connects = remaining[..count].iter().map(|url| {
            let text = format!("Connecting to gateway {:?} at {url}", dial.name);
            shared.log(Level::Debug, text);
            shared.connect(&url.host, url.port, CONNECT_TIMEOUT)
        });
        let (index, connected) = attempts::race(connects).await;
        let url = remaining[index];
        let is_connected = connected.is_ok();
        // After a connect, only the winner is used up. Otherwise all URLs of this round have
        // failed.
        let used = if is_connected {
            index..index + 1
        } else {
            0..count
        };
        remaining.drain(used);

        let result = match connected {
            Ok((connection, round_trip)) => {
                handshake_outbound(&shared, &dial, url, connection, round_trip).await
            }
            Err(error) => Err(error),
        };
        // Log this now, because another URL may succeed, or fail for a different reason.
        if let Err(HandshakeError::RejectedLocally(reason) | HandshakeError::RejectedByPeer(reason)) =
            &result
            && reason.starts_with(DUPLICATE_NAME)
        {
            shared.log_rate_limited(format!("{url} - Gateway {:?}: {reason:.320}", dial.name));
        }

        match result {
            Ok(()) => return,
            Err(_) if has_reached_server && !is_connected => {}
            Err(error) => {
                failure = format!("{url}: {error}");
                has_reached_server = is_connected;
            }
        }
    }

    let now = shared.clock.now();
    (shared.gateways().borrow_mut()).handle_dial_failure(&dial, &failure, now);
    shared.settle();
}

async fn handshake_outbound(
    shared: &Shared,
    dial: &GatewayDial,
    url: &RouteUrl,
    mut connection: Connection,
    round_trip: Duration,
) -> Result<(), HandshakeError> {
    let rules_version = shared.rules_version.get();
    let connector = {
        let tls = shared.tls.borrow();
        let default_connector = tls.gateways.as_ref().map(|endpoints| &endpoints.connector);
        let connector = tls.by_cluster.get(&dial.name).or(default_connector);
        connector.cloned()
    };
    let certificate = match &connector {
        Some(connector) => connection.dial_tls(connector, &url.host, LINK_KIND).await?,
        None => None,
    };

    let local_info = shared.gateways().borrow().local_info();
    let exchange = async {
        let info = connection.expect_info().await?;
        let verdict = shared.gateways().borrow().handle_first_info(dial, &info);
        if let Err(reason) = verdict {
            connection.reject(&reason).await;
            return Err(HandshakeError::RejectedLocally(reason));
        }

        let login = url.login.clone().unwrap_or_default();
        let connect = RouteConnect {
            user: login.user,
            pass: login.password.expose().to_owned(),
            tls_required: connector.is_some(),
            headers: local_info.headers,
            name: local_info.server_id.clone(),
            gateway: local_info.gateway.clone(),
            ..RouteConnect::default()
        };
        let lines = [connect.line(), local_info.line()].concat();
        connection.send(&lines).await?;
        connection.expect_no_error().await?;
        Ok(info)
    };
    let timed_out = |_| HandshakeError::no_greeting(connector.is_some(), "tls");
    let info = timeout(HANDSHAKE_TIMEOUT, exchange)
        .await
        .map_err(timed_out)??;

    shared.check_rules_version(rules_version)?;
    let credentials = ServerCredentials {
        login: None,
        certificate,
    };
    let peer = completed_handshake(&local_info, info, &connection, round_trip, credentials);
    let now = shared.clock.now();
    let info = shared
        .gateways()
        .borrow_mut()
        .handle_dialled(dial, peer, now);
    if let Some(info) = info {
        shared.hand_over(connection, info);
    }
    Ok(())
}

fn completed_handshake(
    local_info: &RouteInfo,
    mut info: RouteInfo,
    connection: &Connection,
    round_trip: Duration,
    credentials: ServerCredentials,
) -> Handshake {
    info.headers &= local_info.headers;
    Handshake {
        info,
        address: connection.address,
        compression: Compression::Off,
        round_trip,
        credentials,
    }
}
