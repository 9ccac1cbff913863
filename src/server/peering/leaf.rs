//! The outbound leaf node handshake, compatible with nats-server. *Control path.*
//!
//! ```text
//! hub                                leaf node
//!   a proxy's tunnel; TLS and the request for a WebSocket, or TLS first
//!   INFO with a nonce ───────────►
//!   TLS, unless it has come first
//!        ◄──────────────────────── INFO    } only if they agree on compression;
//!   INFO ════════════════════════►         } from here on, S2
//!        ◄════════════════════════ CONNECT
//!   INFO with permissions ═══════►
//! ```

use super::certificates::RemoteConnectors;
use super::connection::{Connection, HandshakeError};
use super::handshakes::{HANDSHAKE_TIMEOUT, s2_stage};
use super::{Shared, attempts, tunnel};
use data_encoding::BASE64URL_NOPAD;
use nkeys::KeyPair;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use trunkline_base::log::Level;
use trunkline_configuration::claims::{extract_seed, extract_token};
use trunkline_configuration::config::Tls;
use trunkline_configuration::config::cluster::Compression;
use trunkline_configuration::config::leafnodes::{LeafCredentials, LeafRemote, LeafUrl};
use trunkline_configuration::config::tls::HandshakeFirst;
use trunkline_net::tls_files::{self, ThisMachine};
use trunkline_protocols::protocol::route::greeting::{LeafConnect, PortKind, RouteInfo};
use trunkline_protocols::wire::tls::Connector;
use trunkline_protocols::wire::tls::acceptor::TlsEnv;
use trunkline_protocols::wire::tls::peer::PeerCertificate;
use trunkline_protocols::wire::websocket::dial::UpgradeRequest;
use trunkline_protocols::wire::websocket::framing::Framing;
use trunkline_routing::auth::ServerCredentials;
use trunkline_routing::links::{Handshake, HubDial};

/// Establishes the link to a remote, which is a hub that this leaf node is configured to dial.
pub(super) fn dial(shared: Rc<Shared>, mut dial: HubDial) -> impl Future<Output = ()> {
    // Look up the TLS connectors now, because a reload may reassign the index before the task runs.
    let tls = shared.tls.borrow().remotes.get(dial.index).cloned();
    async move {
        let result = handshake_outbound(&shared, &mut dial, tls.unwrap_or_default()).await;
        let now = shared.clock.now();
        match result {
            Ok((connection, peer)) => {
                let info = shared.hubs.borrow_mut().handle_dialled(&dial, peer, now);
                if let Some(info) = info {
                    shared.hand_over(connection, info);
                    // New revocation lists may have been loaded during the dial.
                    shared.close_revoked_hubs();
                    shared.settle();
                }
            }
            Err(error) => {
                let reason = error.to_string();
                let mut hubs = shared.hubs.borrow_mut();
                if error.is_unreachable() {
                    hubs.handle_dial_unreachable(&dial, &reason, now);
                } else {
                    hubs.handle_dial_failure(&dial, &reason, now);
                }
                drop(hubs);
                shared.settle();
            }
        }
    }
}

async fn handshake_outbound(
    shared: &Shared,
    dial: &mut HubDial,
    tls: RemoteConnectors,
) -> Result<(Connection, Handshake), HandshakeError> {
    let signer = Signer::load(dial.remote.credentials.clone()).await?;

    let connects = (dial.candidates.iter()).map(|url| connect(shared, &dial.remote, url, &tls));
    let (index, connected) = attempts::race(connects).await;
    dial.choose(index);
    let (mut connection, round_trip) = connected?;
    dial.has_connected = true;

    let (greeting, certificate) = read_greeting(shared, dial, tls.hub, &mut connection).await?;
    let login = log_in(shared, dial, signer, &mut connection, greeting, round_trip);
    let timed_out =
        |_| HandshakeError::Failed("timed out waiting for the login response".to_owned());
    let mut peer = timeout(HANDSHAKE_TIMEOUT, login)
        .await
        .map_err(timed_out)??;
    peer.credentials.certificate = certificate;
    Ok((connection, peer))
}

async fn connect(
    shared: &Shared,
    remote: &LeafRemote,
    url: &LeafUrl,
    tls: &RemoteConnectors,
) -> Result<(Connection, Duration), HandshakeError> {
    let text = format!("Trying to connect as leafnode to remote server on \"{url}\"");
    shared.log(Level::Debug, text);
    let time_limit = remote.dial_timeout;
    match &remote.proxy {
        Some(proxy) => tunnel::open(shared, proxy, tls.proxy.clone(), url, time_limit).await,
        None => shared.connect(&url.host, url.port, time_limit).await,
    }
}

/// Sets up TLS and WebSocket. Returns the first `INFO`, and the hub's certificate.
async fn read_greeting(
    shared: &Shared,
    dial: &HubDial,
    connector: Option<Arc<Connector>>,
    connection: &mut Connection,
) -> Result<(RouteInfo, Option<PeerCertificate>), HandshakeError> {
    let remote = &dial.remote;
    let url = &dial.url;
    let wants_tls = url.is_secure || connector.is_some();
    let tls = remote.tls.as_ref();
    let handshakes_first = tls.is_some_and(|tls| tls.handshake_first != HandshakeFirst::No);
    let is_tls_first = wants_tls && (url.is_websocket || handshakes_first);
    let mut certificate = if is_tls_first {
        tls_handshake(dial, connector.clone(), connection).await?
    } else {
        None
    };

    let first_info = async {
        if url.is_websocket {
            upgrade_to_websocket(shared, dial, connection).await?;
        }
        connection.expect_info().await
    };
    let starts_exchange = is_tls_first || url.is_websocket;
    let timed_out =
        |_| HandshakeError::no_greeting(starts_exchange, "tls { handshake_first: true }");
    let time_limit = remote.first_info_timeout;
    let info = match timeout(time_limit, first_info).await.map_err(timed_out)? {
        // A load balancer accepts the connection, and closes it if it reaches no server.
        Err(closed @ HandshakeError::Closed) if !is_tls_first => {
            Err(HandshakeError::Unreachable(closed.to_string()))
        }
        outcome => outcome,
    }?;

    let port = info.port_kind();
    if port != PortKind::Leaf {
        let text = format!("attempted to connect to wrong port: this is {port}");
        return Err(HandshakeError::RejectedLocally(text));
    }

    // Otherwise the hub's `INFO` says whether TLS follows.
    if starts_exchange {
        return Ok((info, certificate));
    }
    if info.tls_required {
        certificate = tls_handshake(dial, connector, connection).await?;
    } else if wants_tls {
        let text = "this remote is configured for TLS, and the other server has none";
        return Err(HandshakeError::RejectedLocally(text.to_owned()));
    }
    Ok((info, certificate))
}

/// Performs the TLS handshake. Without a `tls` block, the system's root certificates are trusted.
async fn tls_handshake(
    dial: &HubDial,
    connector: Option<Arc<Connector>>,
    connection: &mut Connection,
) -> Result<Option<PeerCertificate>, HandshakeError> {
    let remote = Arc::clone(&dial.remote);
    let system_connector = move || {
        let hosts = remote.urls.iter().map(|url| url.host.as_str());
        tls_files::connector(&Tls::default(), hosts)
    };
    let connector = match connector {
        Some(connector) => connector,
        None => run_blocking(system_connector).await?,
    };
    let handshake = connection.dial_tls(&connector, &dial.url.host, "leafnode");
    handshake.await
}

async fn upgrade_to_websocket(
    shared: &Shared,
    dial: &HubDial,
    connection: &mut Connection,
) -> Result<(), HandshakeError> {
    let mut secrets = shared.secrets.borrow_mut().child();
    let random = u128::from(secrets.next_u64()) << 64 | u128::from(secrets.next_u64());
    let request = UpgradeRequest::new(random.to_le_bytes(), dial.remote.ws_no_masking);
    connection.send(request.head(&dial.url).as_bytes()).await?;

    let response = connection.expect_http_head().await?;
    let needs_masks = request.check(&response);
    let needs_masks =
        needs_masks.map_err(|reason| HandshakeError::from_response(&response, reason))?;
    connection.enable_websocket(Framing::dialled(needs_masks.then_some(secrets)))
}

async fn log_in(
    shared: &Shared,
    dial: &HubDial,
    signer: Option<Signer>,
    connection: &mut Connection,
    mut info: RouteInfo,
    round_trip: Duration,
) -> Result<Handshake, HandshakeError> {
    let local_info = shared.local_info.borrow().clone();
    let remote = &dial.remote;

    let unknown =
        || HandshakeError::RejectedLocally("unsupported leafnode compression mode".to_owned());
    let remote_mode = Compression::from_name(&info.compression).ok_or_else(unknown)?;
    let compression = remote.compression.negotiate(remote_mode, round_trip);
    if let Some(s2) = s2_stage(compression) {
        let advertised = match remote.compression {
            auto @ Compression::Auto(_) => auto,
            _ => compression,
        };
        let offer = RouteInfo {
            compression: advertised.name().to_owned(),
            ..local_info.clone()
        };
        connection.send(&offer.line()).await?;
        connection.enable_compression(s2)?;
        info = connection.expect_info().await?;
    }

    let mut connect = login(&local_info, dial, compression);
    if let Some(signer) = signer {
        signer.sign(&info.nonce, &mut connect)?;
    }
    connection.send(&connect.line()).await?;

    let expects_response = info.info_on_connect;
    while expects_response && !info.connect_info {
        info = connection.expect_info().await?;
    }

    // nats-server rejects an old version immediately after the `INFO` that answers `CONNECT`.
    connection.check_peer_error().await?;
    info.headers &= local_info.headers;
    Ok(Handshake {
        info,
        address: connection.address,
        compression,
        round_trip,
        credentials: ServerCredentials::default(),
    })
}

fn login(local_info: &RouteInfo, dial: &HubDial, compression: Compression) -> LeafConnect {
    let remote = &dial.remote;
    let login = dial.url.login.clone().unwrap_or_default();
    // A user name without a password may be a token.
    let token = login.password.is_empty().then(|| login.user.clone());
    LeafConnect {
        version: local_info.version.clone(),
        trunkline: local_info.trunkline.clone(),
        user: login.user,
        pass: login.password.expose().to_owned(),
        auth_token: token.unwrap_or_default(),
        server_id: local_info.server_id.clone(),
        domain: local_info.domain.clone(),
        name: local_info.server_name.clone(),
        is_hub: remote.is_hub,
        cluster: dial.cluster.clone(),
        headers: local_info.headers,
        jetstream: local_info.jetstream,
        deny_pub: remote.deny_imports.clone(),
        isolate: remote.requests_isolation,
        compress_mode: compression.name().to_owned(),
        remote_account: remote.account.clone(),
        protocol: local_info.proto,
        trunkline_max_payload: usize::try_from(local_info.max_payload).unwrap_or(0),
        ..LeafConnect::default()
    }
}

/// A user's nkey, and its JWT if it has one.
struct Signer {
    key: KeyPair,
    token: Option<String>,
}

impl Signer {
    /// Loads the credentials. The file is read for each dial, so a new token needs no reload.
    async fn load(credentials: Option<LeafCredentials>) -> Result<Option<Signer>, HandshakeError> {
        let signer = match credentials {
            None => return Ok(None),
            Some(LeafCredentials::Seed(seed)) => Signer::new(seed.expose(), None),
            Some(LeafCredentials::Creds(path)) => {
                let bytes = run_blocking(move || ThisMachine.read(&path)).await?;
                let text = String::from_utf8_lossy(&bytes);
                extract_seed(&text).and_then(|seed| Signer::new(seed, Some(extract_token(&text))))
            }
        };
        let malformed = || HandshakeError::Failed("Credentials file malformed".to_owned());
        signer.map(Some).ok_or_else(malformed)
    }

    fn new(seed: &str, token: Option<&str>) -> Option<Signer> {
        let key = KeyPair::from_seed(seed).ok()?;
        let token = token.map(str::to_owned);
        Some(Signer { key, token })
    }

    fn sign(self, nonce: &str, connect: &mut LeafConnect) -> Result<(), HandshakeError> {
        let signature = self.key.sign(nonce.as_bytes());
        let signature = signature.map_err(|error| HandshakeError::Failed(error.to_string()))?;
        connect.sig = BASE64URL_NOPAD.encode(&signature);
        match self.token {
            Some(token) => connect.jwt = token,
            None => connect.nkey = self.key.public_key(),
        }
        Ok(())
    }
}

/// Runs `work`, which reads files, on a blocking thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, HandshakeError> {
    let result = spawn_blocking(work).await;
    let result = result.unwrap_or_else(|error| Err(error.to_string()));
    result.map_err(HandshakeError::Failed)
}
