//! The gateway handshake, compatible with nats-server. *Control path.*
//!
//! ```text
//! dialled server                     server that dials
//!   TLS, if both have it
//!   INFO ────────────────────────►
//!        ◄──────────────────────── CONNECT, INFO
//!   other clusters, RS+ … ───────►
//! ```

use super::connection::{Broken, Connection};
use super::handshakes::{CONNECT_WITHIN, HANDSHAKE_WITHIN, NOT_AUTHORIZED};
use super::{Shared, attempts};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use trunkline_base::log::Level;
use trunkline_configuration::config::cluster::{Compression, Login, RouteUrl};
use trunkline_configuration::model::Secret;
use trunkline_protocols::protocol::route::greeting::{RouteConnect, RouteInfo};
use trunkline_routing::auth::ServerCredentials;
use trunkline_routing::links::{DUPLICATE_NAME, GatewayDial, Introduction, LinkInfo};

const WHAT: &str = "gateway";
/// Maximum number of URLs that are dialled concurrently.
const CANDIDATES_MAX: usize = 16;

/// Runs the handshake for an inbound connection from another cluster.
pub(super) async fn accept(shared: Rc<Shared>, socket: TcpStream, address: SocketAddr) {
    let mut connection = Connection::new(socket, address);
    let address = connection.address;
    match welcome(&shared, &mut connection).await {
        Ok(facts) => shared.hand_over(connection, facts),
        Err(Broken::Closed) => {
            let text = format!("{address} - Gateway connection closed before it was needed");
            shared.log(Level::Debug, text);
        }
        Err(broken) => {
            shared.note_refusal(
                "Gateway",
                address,
                &broken.to_string(),
                broken.is_expected(),
            );
            if matches!(broken, Broken::Unwanted(_) | Broken::Unexpected) {
                // Best effort: a peer that does not read never gets the error.
                let _ = timeout(CONNECT_WITHIN, connection.refuse(&broken.to_string())).await;
            }
        }
    }
}

async fn welcome(shared: &Shared, connection: &mut Connection) -> Result<LinkInfo, Broken> {
    let rules_number = shared.rules_number.get();
    let rules = shared.gateways().borrow().options().admission();
    let tls = shared.tls.borrow().gateways.clone();
    let certificate = match tls {
        Some(tls) => connection.accept_tls(&tls.acceptor, WHAT).await?,
        None => None,
    };
    let greeting = shared.gateways().borrow().own_info();
    let began = shared.clock.now();
    let login = async {
        connection.send(&greeting.line()).await?;
        connection.expect_connect().await
    };
    let late = |_| Broken::Unwanted("Authentication Timeout".to_owned());
    let connect = timeout(rules.auth_timeout(), login).await.map_err(late)??;
    let round_trip = shared.clock.now().since(began);
    if connect.gateway.is_empty() {
        let text = "attempted to connect to gateway port";
        return Err(Broken::Unwanted(text.to_owned()));
    }
    let login = Some(Login {
        user: connect.user,
        password: Secret::new(connect.pass),
    });
    let credentials = ServerCredentials { login, certificate };
    let rest = async {
        if shared.admits(credentials.clone(), rules).await {
            connection.expect_info().await
        } else {
            Err(Broken::Unwanted(NOT_AUTHORIZED.to_owned()))
        }
    };
    let info = timeout(HANDSHAKE_WITHIN, rest).await.map_err(late)??;
    if info.gateway != connect.gateway {
        return Err(Broken::Unexpected);
    }
    shared.check_rules(rules_number)?;
    let met = introduction(&greeting, info, connection, round_trip, credentials);
    let mut gateways = shared.gateways().borrow_mut();
    let facts = gateways.accepted(met, shared.clock.now());
    facts.map_err(Broken::Unwanted)
}

/// Establishes the outbound link to another cluster.
pub(super) async fn dial(shared: Rc<Shared>, dial: GatewayDial) {
    // The error to report. One from a server that was reached takes precedence over one from a
    // server that is down.
    let mut failure = String::new();
    let mut has_answer = false;
    let mut left: Vec<&RouteUrl> = dial.urls.iter().collect();
    while !left.is_empty() {
        let count = left.len().min(CANDIDATES_MAX);
        let each = left[..count].iter().map(|url| {
            let text = format!("Connecting to gateway {:?} at {url}", dial.name);
            shared.log(Level::Debug, text);
            shared.connect(&url.host, url.port, CONNECT_WITHIN)
        });
        let (index, connected) = attempts::first_of(each).await;
        let url = left[index];
        let is_answer = connected.is_ok();
        // After a connect, only the winner is used up. Otherwise all URLs of this round have
        // failed.
        left.drain(if is_answer {
            index..index + 1
        } else {
            0..count
        });
        let joined = match connected {
            Ok(connected) => join(&shared, &dial, url, connected).await,
            Err(broken) => Err(broken),
        };
        // Log this now, because another URL may succeed, or fail for a different reason.
        if let Err(Broken::Unwanted(why) | Broken::Refused(why)) = &joined
            && why.starts_with(DUPLICATE_NAME)
        {
            shared.log_rate_limited(format!("{url} - Gateway {:?}: {why:.320}", dial.name));
        }
        match joined {
            Ok(()) => return,
            Err(_) if has_answer && !is_answer => {}
            Err(broken) => (failure, has_answer) = (format!("{url}: {broken}"), is_answer),
        }
    }
    let now = shared.clock.now();
    (shared.gateways().borrow_mut()).dial_failed(&dial, &failure, now);
    shared.settle();
}

async fn join(
    shared: &Shared,
    dial: &GatewayDial,
    url: &RouteUrl,
    (mut connection, round_trip): (Connection, Duration),
) -> Result<(), Broken> {
    let rules_number = shared.rules_number.get();
    let connector = {
        let tls = shared.tls.borrow();
        let usual = tls.gateways.as_ref().map(|both| &both.connector);
        tls.of_clusters.get(&dial.name).or(usual).map(Arc::clone)
    };
    let certificate = match &connector {
        Some(connector) => connection.dial_tls(connector, &url.host, WHAT).await?,
        None => None,
    };
    let own = shared.gateways().borrow().own_info();
    let greetings = async {
        let info = connection.expect_info().await?;
        let verdict = shared.gateways().borrow().greeted(dial, &info);
        if let Err(why) = verdict {
            connection.refuse(&why).await;
            return Err(Broken::Unwanted(why));
        }
        let login = url.login.clone().unwrap_or_default();
        let connect = RouteConnect {
            user: login.user,
            pass: login.password.expose().to_owned(),
            tls_required: connector.is_some(),
            headers: own.headers,
            name: own.server_id.clone(),
            gateway: own.gateway.clone(),
            ..RouteConnect::default()
        };
        let lines = [connect.line(), own.line()].concat();
        connection.send(&lines).await?;
        connection.expect_no_error().await?;
        Ok(info)
    };
    let late = |_| Broken::silent(connector.is_some(), "tls");
    let info = timeout(HANDSHAKE_WITHIN, greetings).await.map_err(late)??;
    shared.check_rules(rules_number)?;
    let credentials = ServerCredentials {
        login: None,
        certificate,
    };
    let met = introduction(&own, info, &connection, round_trip, credentials);
    let now = shared.clock.now();
    let facts = shared.gateways().borrow_mut().dialled(dial, met, now);
    if let Some(facts) = facts {
        shared.hand_over(connection, facts);
    }
    Ok(())
}

fn introduction(
    own: &RouteInfo,
    mut info: RouteInfo,
    connection: &Connection,
    round_trip: Duration,
    credentials: ServerCredentials,
) -> Introduction {
    info.headers &= own.headers;
    Introduction {
        info,
        address: connection.address,
        compression: Compression::Off,
        round_trip,
        credentials,
    }
}
