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
use super::connection::{Broken, Connection};
use super::handshakes::{HANDSHAKE_WITHIN, stage_for};
use super::{Shared, attempts, tunnel};
use data_encoding::BASE64URL_NOPAD;
use nkeys::KeyPair;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use trunkline_base::log::Level;
use trunkline_configuration::claims::{seed_in, token_in};
use trunkline_configuration::config::Tls;
use trunkline_configuration::config::cluster::Compression;
use trunkline_configuration::config::leafnodes::{LeafCredentials, LeafRemote, LeafUrl};
use trunkline_configuration::config::tls::HandshakeFirst;
use trunkline_net::tls_files::{self, ThisMachine};
use trunkline_protocols::protocol::route::greeting::{LeafConnect, PortKind, RouteInfo};
use trunkline_protocols::wire::tls::Connector;
use trunkline_protocols::wire::tls::acceptor::World;
use trunkline_protocols::wire::tls::peer::PeerCertificate;
use trunkline_protocols::wire::websocket::dial::UpgradeRequest;
use trunkline_protocols::wire::websocket::framing::Framing;
use trunkline_routing::auth::ServerCredentials;
use trunkline_routing::links::{HubDial, Introduction};

/// Establishes the link to a remote, which is a hub that this leaf node is configured to dial.
pub(super) fn dial(shared: Rc<Shared>, mut dial: HubDial) -> impl Future<Output = ()> {
    // Look up the TLS connectors now, because a reload may reassign the index before the task runs.
    let tls = shared.tls.borrow().of_remotes.get(dial.index).cloned();
    async move {
        let joined = join(&shared, &mut dial, tls.unwrap_or_default()).await;
        let now = shared.clock.now();
        match joined {
            Ok((connection, met)) => {
                let facts = shared.hubs.borrow_mut().dialled(&dial, met, now);
                if let Some(facts) = facts {
                    shared.hand_over(connection, facts);
                    // New revocation lists may have been loaded during the dial.
                    shared.close_revoked_hubs();
                    shared.settle();
                }
            }
            Err(broken) => {
                let why = broken.to_string();
                if broken.is_unreachable() {
                    shared.hubs.borrow_mut().dial_unanswered(&dial, &why, now)
                } else {
                    shared.hubs.borrow_mut().dial_failed(&dial, &why, now)
                }
                shared.settle();
            }
        }
    }
}

async fn join(
    shared: &Shared,
    dial: &mut HubDial,
    tls: RemoteConnectors,
) -> Result<(Connection, Introduction), Broken> {
    let signer = Signer::load(dial.remote.proof.clone()).await?;
    let each = (dial.candidates.iter()).map(|url| connect(shared, &dial.remote, url, &tls));
    let (index, connected) = attempts::first_of(each).await;
    dial.choose(index);
    let (mut connection, round_trip) = connected?;
    dial.has_connected = true;
    let (greeting, certificate) = greet(shared, dial, tls.hub, &mut connection).await?;
    let login = log_in(shared, dial, signer, &mut connection, greeting, round_trip);
    let late = |_| Broken::Failed("timed out waiting for the login response".to_owned());
    let mut met = timeout(HANDSHAKE_WITHIN, login).await.map_err(late)??;
    met.credentials.certificate = certificate;
    Ok((connection, met))
}

async fn connect(
    shared: &Shared,
    remote: &LeafRemote,
    url: &LeafUrl,
    tls: &RemoteConnectors,
) -> Result<(Connection, Duration), Broken> {
    let text = format!("Trying to connect as leafnode to remote server on \"{url}\"");
    shared.log(Level::Debug, text);
    let within = remote.dial_timeout;
    match &remote.proxy {
        Some(proxy) => tunnel::open(shared, proxy, tls.proxy.clone(), url, within).await,
        None => shared.connect(&url.host, url.port, within).await,
    }
}

/// Sets up TLS and WebSocket. Returns the first `INFO`, and the hub's certificate.
async fn greet(
    shared: &Shared,
    dial: &HubDial,
    connector: Option<Arc<Connector>>,
    connection: &mut Connection,
) -> Result<(RouteInfo, Option<PeerCertificate>), Broken> {
    let remote = &dial.remote;
    let url = &dial.url;
    let wants_tls = url.is_secure || connector.is_some();
    let is_first = |tls: &Tls| tls.handshake_first != HandshakeFirst::No;
    let has_tls = wants_tls && (url.is_websocket || remote.tls.as_ref().is_some_and(is_first));
    let mut certificate = if has_tls {
        secure(dial, connector.clone(), connection).await?
    } else {
        None
    };
    let first = async {
        if url.is_websocket {
            upgrade(shared, dial, connection).await?;
        }
        connection.expect_info().await
    };
    let late = |_| Broken::silent(has_tls || url.is_websocket, "tls { handshake_first: true }");
    let within = remote.first_info_timeout;
    let info = match timeout(within, first).await.map_err(late)? {
        // A load balancer accepts the connection, and closes it if it reaches no server.
        Err(closed @ Broken::Closed) if !has_tls => Err(Broken::Unreachable(closed.to_string())),
        outcome => outcome,
    }?;
    let port = info.port_kind();
    if port != PortKind::Leaf {
        let text = format!("attempted to connect to wrong port: this is {port}");
        return Err(Broken::Unwanted(text));
    }
    match (wants_tls, info.tls_required) {
        _ if has_tls || url.is_websocket => {}
        (_, true) => certificate = secure(dial, connector, connection).await?,
        (true, false) => {
            let text = "this remote is configured for TLS, and the other server has none";
            return Err(Broken::Unwanted(text.to_owned()));
        }
        (false, false) => {}
    }
    Ok((info, certificate))
}

/// Performs the TLS handshake. Without a `tls` block, the system's root certificates are trusted.
async fn secure(
    dial: &HubDial,
    connector: Option<Arc<Connector>>,
    connection: &mut Connection,
) -> Result<Option<PeerCertificate>, Broken> {
    let remote = Arc::clone(&dial.remote);
    let of_system = move || {
        let hosts = remote.urls.iter().map(|url| url.host.as_str());
        tls_files::connector(&Tls::default(), hosts)
    };
    let connector = match connector {
        Some(connector) => connector,
        None => with_files(of_system).await?,
    };
    let secured = connection.dial_tls(&connector, &dial.url.host, "leafnode");
    secured.await
}

async fn upgrade(
    shared: &Shared,
    dial: &HubDial,
    connection: &mut Connection,
) -> Result<(), Broken> {
    let mut secrets = shared.secrets.borrow_mut().child();
    let random = u128::from(secrets.next_u64()) << 64 | u128::from(secrets.next_u64());
    let request = UpgradeRequest::new(random.to_le_bytes(), dial.remote.ws_no_masking);
    connection.send(request.head(&dial.url).as_bytes()).await?;
    let response = connection.expect_head().await?;
    let needs_masks = request.check(&response);
    let needs_masks = needs_masks.map_err(|why| Broken::of_response(&response, why))?;
    connection.frame(Framing::dialled(needs_masks.then_some(secrets)))
}

async fn log_in(
    shared: &Shared,
    dial: &HubDial,
    signer: Option<Signer>,
    connection: &mut Connection,
    mut info: RouteInfo,
    round_trip: Duration,
) -> Result<Introduction, Broken> {
    let own = shared.own.borrow().clone();
    let remote = &dial.remote;
    let unknown = || Broken::Unwanted("unsupported leafnode compression mode".to_owned());
    let theirs = Compression::named(&info.compression).ok_or_else(unknown)?;
    let compression = remote.compression.agreed(theirs, round_trip);
    if let Some(s2) = stage_for(compression) {
        let shown = match remote.compression {
            auto @ Compression::Auto(_) => auto,
            _ => compression,
        };
        let offer = RouteInfo {
            compression: shown.name().to_owned(),
            ..own.clone()
        };
        connection.send(&offer.line()).await?;
        connection.compress(s2)?;
        info = connection.expect_info().await?;
    }
    let mut connect = login(&own, dial, compression);
    if let Some(signer) = signer {
        signer.sign(&info.nonce, &mut connect)?;
    }
    connection.send(&connect.line()).await?;
    let is_answered = info.info_on_connect;
    while is_answered && !info.connect_info {
        info = connection.expect_info().await?;
    }
    // nats-server rejects an old version immediately after the `INFO` that answers `CONNECT`.
    connection.check_peer_error().await?;
    info.headers &= own.headers;
    Ok(Introduction {
        info,
        address: connection.address,
        compression,
        round_trip,
        credentials: ServerCredentials::default(),
    })
}

fn login(own: &RouteInfo, dial: &HubDial, compression: Compression) -> LeafConnect {
    let remote = &dial.remote;
    let login = dial.url.login.clone().unwrap_or_default();
    // A user name without a password may be a token.
    let token = Some(login.user.clone()).filter(|_| login.password.is_empty());
    LeafConnect {
        version: own.version.clone(),
        trunkline: own.trunkline.clone(),
        user: login.user,
        pass: login.password.expose().to_owned(),
        auth_token: token.unwrap_or_default(),
        server_id: own.server_id.clone(),
        domain: own.domain.clone(),
        name: own.server_name.clone(),
        is_hub: remote.is_hub,
        cluster: dial.cluster.clone(),
        headers: own.headers,
        jetstream: own.jetstream,
        deny_pub: remote.deny_imports.clone(),
        isolate: remote.requests_isolation,
        compress_mode: compression.name().to_owned(),
        remote_account: remote.account.clone(),
        protocol: own.proto,
        trunkline_max_payload: usize::try_from(own.max_payload).unwrap_or(0),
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
    async fn load(proof: Option<LeafCredentials>) -> Result<Option<Signer>, Broken> {
        let read = match proof {
            None => return Ok(None),
            Some(LeafCredentials::Seed(seed)) => Signer::new(seed.expose(), None),
            Some(LeafCredentials::Creds(path)) => {
                let bytes = with_files(move || ThisMachine.read(&path)).await?;
                let text = String::from_utf8_lossy(&bytes);
                seed_in(&text).and_then(|seed| Signer::new(seed, Some(token_in(&text))))
            }
        };
        let malformed = || Broken::Failed("Credentials file malformed".to_owned());
        read.map(Some).ok_or_else(malformed)
    }

    fn new(seed: &str, token: Option<&str>) -> Option<Signer> {
        let key = KeyPair::from_seed(seed).ok()?;
        let token = token.map(str::to_owned);
        Some(Signer { key, token })
    }

    fn sign(self, nonce: &str, connect: &mut LeafConnect) -> Result<(), Broken> {
        let signature = self.key.sign(nonce.as_bytes());
        let signature = signature.map_err(|error| Broken::Failed(error.to_string()))?;
        connect.sig = BASE64URL_NOPAD.encode(&signature);
        match self.token {
            Some(token) => connect.jwt = token,
            None => connect.nkey = self.key.public_key(),
        }
        Ok(())
    }
}

/// Runs `work`, which reads files, on a blocking thread.
async fn with_files<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, Broken> {
    let done = spawn_blocking(work).await;
    let done = done.unwrap_or_else(|error| Err(error.to_string()));
    done.map_err(Broken::Failed)
}
