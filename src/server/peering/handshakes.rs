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

use super::connection::{Broken, Connection};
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
use trunkline_routing::links::{Dial, DialFailure, Introduction, LinkInfo, Refusal};

/// Timeout for connecting to one address.
pub(super) const CONNECT_WITHIN: Duration = Duration::from_secs(2);
/// Timeout for the rest of the handshake: after TLS on an outbound connection, and after `CONNECT`
/// on an inbound one.
pub(super) const HANDSHAKE_WITHIN: Duration = Duration::from_secs(5);
pub(super) const NOT_AUTHORIZED: &str = "Authorization Violation";

/// The kind of link that an accepted connection becomes.
enum AcceptedLink {
    Route(Box<LinkInfo>),
    Replicas(Box<replica_link::Agreed>),
}

/// Why an accepted connection did not become a link.
enum Failure {
    Broken(Broken),
    /// An error whose text is sent to the peer.
    Told(String),
    Refused(Refusal),
}

/// Runs the handshake for an inbound connection.
pub(super) async fn accept(shared: Rc<Shared>, socket: TcpStream, address: SocketAddr) {
    let mut connection = Connection::new(socket, address);
    let address = connection.address;
    let welcomed = welcome(&shared, &mut connection).await;
    let is_expected = matches!(&welcomed, Err(Failure::Broken(broken)) if broken.is_expected());
    let (text, is_told) = match welcomed {
        Ok(AcceptedLink::Route(facts)) => return shared.hand_over(connection, *facts),
        Ok(AcceptedLink::Replicas(agreed)) => {
            if let Err(broken) = replica_link::hand_over(&shared, connection, *agreed) {
                shared.log(
                    Level::Debug,
                    format!("{address} - Replica link rejected: {broken}"),
                );
                // A replica link races with the route to its server, and is dialled again if it
                // loses, so this rejection counts as expected.
                shared.count_refusal(address, &broken.to_string(), true);
            }
            return;
        }
        Err(Failure::Broken(Broken::Closed) | Failure::Refused(Refusal::Duplicate)) => {
            let text = format!("{address} - Router connection closed before it was needed");
            return shared.log(Level::Debug, text);
        }
        Err(Failure::Broken(broken)) => (broken.to_string(), broken == Broken::Unexpected),
        Err(Failure::Refused(refusal)) => (refusal.to_string(), true),
        Err(Failure::Told(text)) => (text, true),
    };
    shared.note_refusal("Route", address, &text, is_expected);
    if is_told {
        // Best effort: a peer that does not read never gets the error.
        let _ = timeout(CONNECT_WITHIN, connection.refuse(&text)).await;
    }
}

async fn welcome(shared: &Shared, connection: &mut Connection) -> Result<AcceptedLink, Failure> {
    let rules_number = shared.rules_number.get();
    let certificate = secure(shared, connection, None).await?;
    let within = shared.membership().borrow().setup().options.auth_timeout();
    let late = |_| Failure::Told("Authentication Timeout".to_owned());
    let login = timeout(within, read_login(shared, connection)).await;
    let (connect, round_trip) = login.map_err(late)??;
    let login = Some(Login {
        user: connect.user.clone(),
        password: Secret::new(&connect.pass),
    });
    let credentials = ServerCredentials { login, certificate };
    let rest = async {
        check_login(shared, &connect, credentials.clone()).await?;
        let name = &connect.cluster;
        let is_dynamic = connect.cluster_dynamic;
        shared.change(|membership, now| membership.agree_on_name(name, is_dynamic, now))?;
        let mut info = connection.expect_info().await?;
        let from = connection.address;
        shared.change(|membership, now| membership.introduced(&info, from, now))?;
        if let Some(asked) = info.trunkline_replica_link {
            let met = Introduction {
                info,
                address: connection.address,
                compression: Compression::Off,
                round_trip,
                credentials,
            };
            let agreed = replica_link::welcome(shared, connection, met, asked, rules_number);
            return Ok(AcceptedLink::Replicas(Box::new(agreed.await?)));
        }
        let compression = agreed_compression(shared, &info, round_trip)?;
        if let Some(s2) = stage_for(compression) {
            connection.compress(s2)?;
            connection
                .send(&own_info(shared, compression).line())
                .await?;
            info = connection.expect_info().await?;
        }
        let met = Introduction {
            info,
            address: connection.address,
            compression,
            round_trip,
            credentials,
        };
        shared.check_rules(rules_number)?;
        let facts = shared.change(|membership, now| membership.accepted(met, now))?;
        Ok(AcceptedLink::Route(Box::new(facts)))
    };
    timeout(HANDSHAKE_WITHIN, rest).await.map_err(late)?
}

/// Sends `INFO` and waits for `CONNECT`. Also returns the round-trip time.
async fn read_login(
    shared: &Shared,
    connection: &mut Connection,
) -> Result<(RouteConnect, Duration), Failure> {
    let greeting = shared.membership().borrow().own_info();
    let began = shared.clock.now();
    connection.send(&greeting.line()).await?;
    let connect = match connection.expect_connect().await {
        Err(Broken::Unexpected) if greeting.auth_required => {
            return Err(Failure::Told(NOT_AUTHORIZED.to_owned()));
        }
        other => other?,
    };
    Ok((connect, shared.clock.now().since(began)))
}

async fn check_login(
    shared: &Shared,
    connect: &RouteConnect,
    credentials: ServerCredentials,
) -> Result<(), Failure> {
    let options = shared.membership().borrow().setup().options.clone();
    let text = if !shared.admits(credentials, options).await {
        NOT_AUTHORIZED
    } else if !connect.lang.is_empty() {
        "attempted to connect to route port"
    } else if !connect.gateway.is_empty() {
        "Rejecting connection from a gateway on the Route port"
    } else {
        return Ok(());
    };
    Err(Failure::Told(text.to_owned()))
}

/// Establishes one outbound link to the server at the dial's address.
pub(super) async fn dial(shared: Rc<Shared>, dial: Dial) {
    shared.log(
        Level::Debug,
        format!("Trying to connect to route on {}", dial.url),
    );
    let mut failure = DialFailure::Broken(format!("lookup {}: no such host", dial.url.host));
    let addresses = addresses(&shared, &dial).await.unwrap_or_else(|why| {
        failure = DialFailure::Broken(why);
        Vec::new()
    });
    for address in addresses {
        failure = match dial_address(&shared, &dial, address).await {
            Ok((connection, facts)) => return shared.hand_over(connection, facts),
            Err(failure) => failure,
        };
        // A name may resolve to all servers of the cluster, so try its other addresses unless a
        // server rejected the dial.
        if matches!(failure, DialFailure::Refused(_)) {
            break;
        }
    }
    shared.change(|membership, now| membership.dial_failed(dial.id, &failure, now));
}

/// The addresses to try. A host name is resolved again for each dial.
async fn addresses(shared: &Shared, dial: &Dial) -> Result<Vec<SocketAddr>, String> {
    if let Some(address) = dial.address {
        return Ok(vec![address]);
    }
    let host = &dial.url.host;
    let port = dial.url.port;
    shared.names.resolve(host, port, shared.clock).await
}

async fn dial_address(
    shared: &Shared,
    dial: &Dial,
    address: SocketAddr,
) -> Result<(Connection, LinkInfo), DialFailure> {
    let late = |_| Broken::late();
    let (mut connection, round_trip) = shared.connect_to(address, CONNECT_WITHIN).await?;
    let rules_number = shared.rules_number.get();
    let certificate = secure(shared, &mut connection, Some(&dial.url.host)).await?;
    let joined = join(shared, dial, &mut connection, round_trip, certificate);
    let met = timeout(HANDSHAKE_WITHIN, joined).await.map_err(late)??;
    shared.check_rules(rules_number)?;
    let facts = shared.change(|membership, now| membership.dialled(dial.id, met, now))?;
    Ok((connection, facts))
}

async fn join(
    shared: &Shared,
    dial: &Dial,
    connection: &mut Connection,
    round_trip: Duration,
    certificate: Option<PeerCertificate>,
) -> Result<Introduction, DialFailure> {
    let info = connection.expect_info().await?;
    // Never send the route's password to another kind of port.
    let port = info.port_kind();
    if port != PortKind::Route {
        return Err(DialFailure::Refused(format!(
            "this is not a route port, but {port}"
        )));
    }
    let greeted = shared.change(|membership, now| membership.greeted(dial.id, &info, now));
    if matches!(greeted, Err(DialFailure::Refused(_))) {
        // The dial has failed, regardless of the peer's response.
        let _ = timeout(
            CONNECT_WITHIN,
            reveal_name_conflict(shared, dial, &info, connection),
        )
        .await;
    }
    greeted?;
    let compression = agreed_compression(shared, &info, round_trip)?;
    let own = own_info(shared, compression);
    connection.send(&login(&own, &dial.url).line()).await?;
    if let Some(s2) = stage_for(compression) {
        connection.send(&own.line()).await?;
        // A server that rejects the login sends its error uncompressed.
        connection.expect_no_error().await?;
        connection.compress(s2)?;
        connection.expect_info().await?;
    }
    let mut request = shared.change(|membership, _| membership.ask_for_slot(dial.id, &info))?;
    request.compression = own.compression;
    connection
        .send(&[&request.line(), reply::PING].concat())
        .await?;
    connection.expect_no_error().await?;
    Ok(Introduction {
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
    theirs: &RouteInfo,
    connection: &mut Connection,
) -> Result<(), Broken> {
    let own = shared.membership().borrow().own_info();
    let mut lines = login(&own, &dial.url).line();
    if theirs.server_name == own.server_name {
        lines.extend_from_slice(&own.line());
    } else if theirs.cluster == own.cluster || theirs.cluster_dynamic {
        return Ok(());
    }
    connection.send(&lines).await?;
    connection.expect_no_error().await
}

pub(super) fn login(own: &RouteInfo, url: &RouteUrl) -> RouteConnect {
    let login = url.login.clone().unwrap_or_default();
    RouteConnect {
        echo: true,
        user: login.user,
        pass: login.password.expose().to_owned(),
        tls_required: own.tls_required,
        headers: own.headers,
        name: own.server_id.clone(),
        cluster: own.cluster.clone(),
        cluster_dynamic: own.cluster_dynamic,
        lnoc: true,
        ..RouteConnect::default()
    }
}

/// Performs the TLS handshake if the cluster uses TLS: as the client if `dialled_host` is given,
/// and otherwise as the server. Returns the peer's certificate.
pub(super) async fn secure(
    shared: &Shared,
    connection: &mut Connection,
    dialled: Option<&str>,
) -> Result<Option<PeerCertificate>, Broken> {
    let Some(tls) = shared.tls.borrow().routes.clone() else {
        return Ok(None);
    };
    match dialled {
        Some(host) => connection.dial_tls(&tls.connector, host, "route").await,
        None => connection.accept_tls(&tls.acceptor, "route").await,
    }
}

fn agreed_compression(
    shared: &Shared,
    info: &RouteInfo,
    round_trip: Duration,
) -> Result<Compression, Refusal> {
    let unknown = || Refusal::Violation("unsupported route compression mode".to_owned());
    let theirs = Compression::named(&info.compression).ok_or_else(unknown)?;
    let own = shared.membership().borrow().setup().options.compression;
    Ok(own.agreed(theirs, round_trip))
}

pub(super) fn stage_for(compression: Compression) -> Option<S2> {
    (compression != Compression::Off).then(|| S2::new(compression != Compression::Uncompressed))
}

/// This server's `INFO` once the compression is agreed. If `s2_auto` is configured, it is announced
/// instead of the level that it chose.
fn own_info(shared: &Shared, agreed: Compression) -> RouteInfo {
    let mut info = shared.membership().borrow().own_info();
    if agreed == Compression::Off || info.compression != Compression::AUTO.name() {
        agreed.name().clone_into(&mut info.compression);
    }
    info
}

impl From<Broken> for Failure {
    fn from(broken: Broken) -> Failure {
        Failure::Broken(broken)
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        Failure::Refused(refusal)
    }
}

impl From<Broken> for DialFailure {
    fn from(broken: Broken) -> DialFailure {
        match broken {
            Broken::Refused(text) => DialFailure::Refused(text),
            other => DialFailure::Broken(other.to_string()),
        }
    }
}
