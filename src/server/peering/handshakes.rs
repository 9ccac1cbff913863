//! The route handshake, compatible with nats-server. *Control path.*
//!
//! ```text
//! dialled server                     server that dials
//!   TLS, if both have it
//!   INFO ────────────────────────►
//!        ◄──────────────────────── CONNECT
//!        ◄──────────────────────── INFO    } only if they agree on compression;
//!   INFO ════════════════════════►         } from here on, S2
//!        ◄════════════════════════ INFO with the slot, PING
//!   RS+ …, PONG ═════════════════►
//! ```

use super::connection::{Connection, HandshakeError};
use super::{Shared, replica_link};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use trunkline_base::log::Level;
use trunkline_configuration::config::cluster::{Compression, Login, RouteUrl};
use trunkline_configuration::model::Secret;
use trunkline_protocols::protocol::reply;
use trunkline_protocols::protocol::route::greeting::{PortKind, RouteConnect, RouteInfo};
use trunkline_protocols::wire::s2::S2;
use trunkline_protocols::wire::tls::peer::PeerCertificate;
use trunkline_routing::auth::ServerCredentials;
use trunkline_routing::links::{Dial, DialFailure, Handshake, LinkInfo, Rejection};

/// Timeout for connecting to one address.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the rest of the handshake: after TLS on an outbound connection, and after `CONNECT`
/// on an inbound one.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const NOT_AUTHORIZED: &str = "Authorization Violation";

/// The kind of link that an accepted connection becomes.
enum AcceptedLink {
    Route(Box<LinkInfo>),
    Replicas(Box<replica_link::ReplicaHandshake>),
}

/// Why an accepted connection did not become a link.
enum AcceptError {
    Handshake(HandshakeError),
    /// An error whose text is sent to the peer.
    Reported(String),
    Refused(Rejection),
}

/// Runs the handshake for an inbound connection.
pub(super) async fn accept(shared: Rc<Shared>, socket: TcpStream, address: SocketAddr) {
    let mut connection = Connection::new(socket, address);
    let address = connection.address;
    let result = handshake_inbound(&shared, &mut connection).await;

    let is_expected = matches!(&result, Err(AcceptError::Handshake(error)) if error.is_expected());
    let (text, sends_error) = match result {
        Ok(AcceptedLink::Route(info)) => return shared.hand_over(connection, *info),
        Ok(AcceptedLink::Replicas(agreed)) => {
            if let Err(error) = replica_link::hand_over(&shared, connection, *agreed) {
                let text = format!("{address} - Replica link rejected: {error}");
                shared.log(Level::Debug, text);
                // A replica link races with the route to its server, and is dialled again if it
                // loses, so this rejection counts as expected.
                shared.count_rejection(address, &error.to_string(), true);
            }
            return;
        }
        Err(
            AcceptError::Handshake(HandshakeError::Closed)
            | AcceptError::Refused(Rejection::Duplicate),
        ) => {
            let text = format!("{address} - Router connection closed before it was needed");
            return shared.log(Level::Debug, text);
        }
        Err(AcceptError::Handshake(error)) => {
            (error.to_string(), error == HandshakeError::Unexpected)
        }
        Err(AcceptError::Refused(rejection)) => (rejection.to_string(), true),
        Err(AcceptError::Reported(text)) => (text, true),
    };

    shared.report_rejection("Route", address, &text, is_expected);
    if sends_error {
        // Best effort: a peer that does not read never gets the error.
        let _ = timeout(CONNECT_TIMEOUT, connection.reject(&text)).await;
    }
}

async fn handshake_inbound(
    shared: &Shared,
    connection: &mut Connection,
) -> Result<AcceptedLink, AcceptError> {
    let rules_version = shared.rules_version.get();
    let certificate = tls_handshake(shared, connection, None).await?;

    let auth_timeout = shared.membership().borrow().setup().options.auth_timeout();
    let timed_out = |_| AcceptError::Reported("Authentication Timeout".to_owned());
    let login = timeout(auth_timeout, read_login(shared, connection)).await;
    let (connect, round_trip) = login.map_err(timed_out)??;
    let credentials = ServerCredentials {
        login: Some(Login {
            user: connect.user.clone(),
            password: Secret::new(&connect.pass),
        }),
        certificate,
    };

    let negotiate = async {
        check_login(shared, &connect, credentials.clone()).await?;
        shared.update_membership(|membership, now| {
            membership.reconcile_cluster_name(&connect.cluster, connect.cluster_dynamic, now)
        })?;

        let peer = Handshake {
            info: connection.expect_info().await?,
            address: connection.address,
            compression: Compression::Off,
            round_trip,
            credentials,
        };
        negotiate_inbound(shared, connection, peer, rules_version).await
    };
    let negotiated = timeout(HANDSHAKE_TIMEOUT, negotiate).await;
    negotiated.map_err(timed_out)?
}

/// Completes the handshake of an authenticated server, whose first `INFO` is in `peer`.
async fn negotiate_inbound(
    shared: &Shared,
    connection: &mut Connection,
    mut peer: Handshake,
    rules_version: u64,
) -> Result<AcceptedLink, AcceptError> {
    shared.update_membership(|membership, now| {
        membership.handle_inbound_info(&peer.info, peer.address, now)
    })?;
    if let Some(shards) = peer.info.trunkline_replica_link {
        let agreed =
            replica_link::handshake_inbound(shared, connection, peer, shards, rules_version);
        return Ok(AcceptedLink::Replicas(Box::new(agreed.await?)));
    }

    // With compression, both sides send `INFO` again, in S2.
    peer.compression = agreed_compression(shared, &peer.info, peer.round_trip)?;
    if let Some(s2) = s2_stage(peer.compression) {
        connection.enable_compression(s2)?;
        let local_info = local_info_with_compression(shared, peer.compression);
        connection.send(&local_info.line()).await?;
        peer.info = connection.expect_info().await?;
    }

    shared.check_rules_version(rules_version)?;
    let info = shared.update_membership(|membership, now| membership.handle_inbound(peer, now))?;
    Ok(AcceptedLink::Route(Box::new(info)))
}

/// Sends `INFO` and waits for `CONNECT`. Also returns the round-trip time.
async fn read_login(
    shared: &Shared,
    connection: &mut Connection,
) -> Result<(RouteConnect, Duration), AcceptError> {
    let greeting = shared.membership().borrow().local_info();
    let started_at = shared.clock.now();
    connection.send(&greeting.line()).await?;
    let connect = match connection.expect_connect().await {
        Err(HandshakeError::Unexpected) if greeting.auth_required => {
            return Err(AcceptError::Reported(NOT_AUTHORIZED.to_owned()));
        }
        other => other?,
    };
    Ok((connect, shared.clock.now().since(started_at)))
}

async fn check_login(
    shared: &Shared,
    connect: &RouteConnect,
    credentials: ServerCredentials,
) -> Result<(), AcceptError> {
    let options = shared.membership().borrow().setup().options.clone();
    let text = if !shared.authenticate(credentials, options).await {
        NOT_AUTHORIZED
    } else if !connect.lang.is_empty() {
        "attempted to connect to route port"
    } else if !connect.gateway.is_empty() {
        "Rejecting connection from a gateway on the Route port"
    } else {
        return Ok(());
    };
    Err(AcceptError::Reported(text.to_owned()))
}

/// Establishes one outbound link to the server at the dial's address.
pub(super) async fn dial(shared: Rc<Shared>, dial: Dial) {
    let text = format!("Trying to connect to route on {}", dial.url);
    shared.log(Level::Debug, text);

    let mut failure = DialFailure::Failed(format!("lookup {}: no such host", dial.url.host));
    let addresses = addresses(&shared, &dial).await.unwrap_or_else(|reason| {
        failure = DialFailure::Failed(reason);
        Vec::new()
    });

    for address in addresses {
        failure = match dial_address(&shared, &dial, address).await {
            Ok((connection, info)) => return shared.hand_over(connection, info),
            Err(failure) => failure,
        };
        // A name may resolve to all servers of the cluster, so try its other addresses unless a
        // server rejected the dial.
        if matches!(failure, DialFailure::Rejected(_)) {
            break;
        }
    }

    shared.update_membership(|membership, now| {
        membership.handle_dial_failure(dial.id, &failure, now)
    });
}

/// The addresses to try. A host name is resolved again for each dial.
async fn addresses(shared: &Shared, dial: &Dial) -> Result<Vec<SocketAddr>, String> {
    if let Some(address) = dial.address {
        return Ok(vec![address]);
    }
    let host = &dial.url.host;
    let port = dial.url.port;
    shared.resolver.resolve(host, port, shared.clock).await
}

async fn dial_address(
    shared: &Shared,
    dial: &Dial,
    address: SocketAddr,
) -> Result<(Connection, LinkInfo), DialFailure> {
    let timed_out = |_| HandshakeError::timed_out();
    let (mut connection, round_trip) = shared.connect_to(address, CONNECT_TIMEOUT).await?;
    let rules_version = shared.rules_version.get();
    let certificate = tls_handshake(shared, &mut connection, Some(&dial.url.host)).await?;

    let handshake = handshake_outbound(shared, dial, &mut connection, round_trip, certificate);
    let peer = timeout(HANDSHAKE_TIMEOUT, handshake)
        .await
        .map_err(timed_out)??;

    shared.check_rules_version(rules_version)?;
    let info = shared
        .update_membership(|membership, now| membership.handle_dialled(dial.id, peer, now))?;
    Ok((connection, info))
}

async fn handshake_outbound(
    shared: &Shared,
    dial: &Dial,
    connection: &mut Connection,
    round_trip: Duration,
    certificate: Option<PeerCertificate>,
) -> Result<Handshake, DialFailure> {
    let info = connection.expect_info().await?;
    // Never send the route's password to another kind of port.
    let port = info.port_kind();
    if port != PortKind::Route {
        let text = format!("this is not a route port, but {port}");
        return Err(DialFailure::Rejected(text));
    }

    let verdict = shared
        .update_membership(|membership, now| membership.handle_first_info(dial.id, &info, now));
    if matches!(verdict, Err(DialFailure::Rejected(_))) {
        // The dial has failed, regardless of the peer's response.
        let reveal = reveal_name_conflict(shared, dial, &info, connection);
        let _ = timeout(CONNECT_TIMEOUT, reveal).await;
    }
    verdict?;

    let compression = agreed_compression(shared, &info, round_trip)?;
    let local_info = local_info_with_compression(shared, compression);
    connection
        .send(&connect_op(&local_info, &dial.url).line())
        .await?;
    if let Some(s2) = s2_stage(compression) {
        connection.send(&local_info.line()).await?;
        // A server that rejects the login sends its error uncompressed.
        connection.expect_no_error().await?;
        connection.enable_compression(s2)?;
        connection.expect_info().await?;
    }

    // Request a slot. The `PING` makes the peer respond even if it has no subscriptions.
    let mut request =
        shared.update_membership(|membership, _| membership.request_slot(dial.id, &info))?;
    request.compression = local_info.compression;
    connection
        .send(&[&request.line(), reply::PING].concat())
        .await?;
    connection.expect_no_error().await?;
    Ok(Handshake {
        info,
        address: connection.address,
        compression,
        round_trip,
        credentials: ServerCredentials {
            login: None,
            certificate,
        },
    })
}

/// Sends just enough of the handshake for the dialled server to detect and log the conflict of
/// server or cluster names itself.
async fn reveal_name_conflict(
    shared: &Shared,
    dial: &Dial,
    remote: &RouteInfo,
    connection: &mut Connection,
) -> Result<(), HandshakeError> {
    let local_info = shared.membership().borrow().local_info();
    let mut lines = connect_op(&local_info, &dial.url).line();
    if remote.server_name == local_info.server_name {
        lines.extend_from_slice(&local_info.line());
    } else if remote.cluster == local_info.cluster || remote.cluster_dynamic {
        return Ok(());
    }

    connection.send(&lines).await?;
    connection.expect_no_error().await
}

pub(super) fn connect_op(local_info: &RouteInfo, url: &RouteUrl) -> RouteConnect {
    let login = url.login.clone().unwrap_or_default();
    RouteConnect {
        echo: true,
        user: login.user,
        pass: login.password.expose().to_owned(),
        tls_required: local_info.tls_required,
        headers: local_info.headers,
        name: local_info.server_id.clone(),
        cluster: local_info.cluster.clone(),
        cluster_dynamic: local_info.cluster_dynamic,
        lnoc: true,
        ..RouteConnect::default()
    }
}

/// Performs the TLS handshake if the cluster uses TLS: as the client if `dialled_host` is given,
/// and otherwise as the server. Returns the peer's certificate.
pub(super) async fn tls_handshake(
    shared: &Shared,
    connection: &mut Connection,
    dialled_host: Option<&str>,
) -> Result<Option<PeerCertificate>, HandshakeError> {
    let Some(tls) = shared.tls.borrow().routes.clone() else {
        return Ok(None);
    };
    match dialled_host {
        Some(host) => connection.dial_tls(&tls.connector, host, "route").await,
        None => connection.accept_tls(&tls.acceptor, "route").await,
    }
}

fn agreed_compression(
    shared: &Shared,
    info: &RouteInfo,
    round_trip: Duration,
) -> Result<Compression, Rejection> {
    let unknown = || Rejection::Violation("unsupported route compression mode".to_owned());
    let remote = Compression::from_name(&info.compression).ok_or_else(unknown)?;
    let configured = shared.membership().borrow().setup().options.compression;
    Ok(configured.negotiate(remote, round_trip))
}

pub(super) fn s2_stage(compression: Compression) -> Option<S2> {
    (compression != Compression::Off).then(|| S2::new(compression != Compression::Uncompressed))
}

/// This server's `INFO` once the compression is agreed. If `s2_auto` is configured, it is announced
/// instead of the level that it chose.
fn local_info_with_compression(shared: &Shared, agreed: Compression) -> RouteInfo {
    let mut info = shared.membership().borrow().local_info();
    if agreed == Compression::Off || info.compression != Compression::AUTO.name() {
        agreed.name().clone_into(&mut info.compression);
    }
    info
}

impl From<HandshakeError> for AcceptError {
    fn from(error: HandshakeError) -> AcceptError {
        AcceptError::Handshake(error)
    }
}

impl From<Rejection> for AcceptError {
    fn from(rejection: Rejection) -> AcceptError {
        AcceptError::Refused(rejection)
    }
}

impl From<HandshakeError> for DialFailure {
    fn from(error: HandshakeError) -> DialFailure {
        match error {
            HandshakeError::RejectedByPeer(text) => DialFailure::Rejected(text),
            other => DialFailure::Failed(other.to_string()),
        }
    }
}
