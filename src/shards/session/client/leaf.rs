//! The login of a leaf node that dialled this server. It logs in like a client, but with a
//! different `INFO` and `CONNECT`. Its session then becomes a link, which keeps the `Client` value
//! to represent the leaf node's user.
//!
//! ```text
//! INFO with a nonce ─────────►      TLS before or after it
//!        ◄─────────────────── INFO  } only if both want compression;
//! INFO ══════════════════════►      } from here on, S2
//!        ◄═══════════════════ CONNECT
//! INFO with permissions ═════►      sent by the link
//! ```
//!
//! Invariant: the session handles nothing but one `INFO` and one `CONNECT`.

use super::Client;
use super::login::Stage;
use crate::session::close::CloseReason;
use crate::session::connected_user::ConnectedUser;
use crate::session::liveness::round_trip;
use crate::session::role::{Context, Handled};
use crate::session::settings::Settings;
use std::sync::Arc;
use trunkline_base::clock::Now;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId};
use trunkline_base::peer_address::PeerAddress;
use trunkline_configuration::config::cluster::Compression;
use trunkline_configuration::model::ConnectionType;
use trunkline_protocols::protocol::route::greeting::{LeafConnect, ROUTE_PROTOCOL, RouteInfo};
use trunkline_protocols::protocol::route::writer::are_words;
use trunkline_protocols::wire::handshake::Greeting;
use trunkline_routing::auth::{Identity, Nonce, Refusal};
use trunkline_routing::links::{EdgeInfo, Link, LinkInfo, LinkKind, Share, SizeLimit};

/// Maximum length of a leaf node's name, cluster and account, which stay in memory and appear in
/// interest updates.
const NAME_BYTES_MAX: usize = 1024;

/// What a leaf node has sent so far.
#[derive(Debug, Default)]
pub(super) struct LeafLogin {
    /// The negotiated compression. `None` until the leaf node has sent an `INFO`.
    compression: Option<Compression>,
    connect: LeafConnect,
}

impl Client {
    /// Creates the client that represents the user of a link that this server dialled.
    pub(in crate::session) fn of_remote(
        id: ConnectionId,
        facts: &LinkInfo,
        account: AccountId,
        context: &mut Context<'_>,
    ) -> Result<Box<Client>, CloseReason> {
        let address = PeerAddress::Network(facts.address);
        let kind = ConnectionType::Leafnode;
        let mut client = Box::new(Client::new(id, facts.link.number, address, kind, context));
        client.user.profile.options.name = facts.server_name.as_str().into();
        client.user.profile.is_remote = true;
        let identity = Identity {
            account,
            ..Identity::default()
        };
        client.user.act_as(identity, context)?;
        client.user.report_connected(context);
        client.login.stage = Stage::Connected;
        Ok(client)
    }

    pub(super) fn is_leaf(&self) -> bool {
        self.user.endpoint.kind.is_leaf()
    }

    /// Whether this is a logged-in leaf node, whose session must become a link.
    pub(in crate::session) fn is_admitted_leaf(&self) -> bool {
        self.is_leaf() && self.login.stage == Stage::Connected
    }

    /// Sends the first `INFO`, or the one that starts the S2 stream.
    pub(super) fn greet_leaf(&mut self, how: Greeting, context: &mut Context<'_>) {
        if self.leaf.is_none() {
            if how.is_leaf {
                self.user.endpoint.kind = ConnectionType::LeafnodeWebsocket;
            }
            self.login.stage = Stage::Unauthorized;
            self.tls_offer = how.tls;
            self.leaf.get_or_insert_default().compression =
                how.keeps_frames.then_some(Compression::Off);
        }
        let agreed = self.leaf.get_or_insert_default().compression;
        let settings = context.settings;
        let endpoint = &self.user.endpoint;
        let own = own_compression(settings);
        // Advertise the negotiated mode once there is one. An `Auto` mode is advertised as
        // configured, unless compression is off.
        let shown = agreed
            .filter(|agreed| *agreed == Compression::Off || !matches!(own, Compression::Auto(_)))
            .unwrap_or(own);
        let nonce = settings.directory(endpoint.kind).nonce(endpoint.number);
        let info = RouteInfo {
            nonce: nonce.as_ref().map_or("", Nonce::as_str).to_owned(),
            compression: shown.name().to_owned(),
            ..self.leaf_info(context)
        };
        endpoint.send(&info.line(), context);
    }

    /// The fields common to every `INFO` for a leaf node.
    pub(in crate::session) fn leaf_info(&self, context: &Context<'_>) -> RouteInfo {
        let info = &context.settings.info;
        let topology = &context.settings.info.topology;
        let has_tls =
            self.tls_offer.is_required && self.user.endpoint.kind == ConnectionType::Leafnode;
        let own_url = topology
            .leafnode_urls
            .first()
            .and_then(|url| url.rsplit_once(':'));
        let (host, port) = own_url.unwrap_or_default();
        RouteInfo {
            server_id: info.server_id.clone(),
            server_name: info.server_name.clone(),
            version: info.version.clone(),
            trunkline: info.trunkline.clone(),
            proto: ROUTE_PROTOCOL,
            go: info.go.clone(),
            host: host.trim_matches(['[', ']']).to_owned(),
            port: port.parse().unwrap_or(0),
            headers: info.headers,
            auth_required: true,
            tls_required: has_tls,
            tls_verify: has_tls && self.tls_offer.verifies,
            max_payload: i64::from(context.settings.options.max_payload),
            cluster: topology.cluster.clone(),
            client_id: self.user.endpoint.number.0,
            jetstream: info.jetstream,
            domain: info.domain.clone(),
            leafnode_urls: topology.leafnode_urls.clone(),
            ws_connect_urls: topology.websocket_urls.all.clone(),
            info_on_connect: true,
            ..RouteInfo::default()
        }
    }

    /// Checks the first byte of an operation before the `CONNECT`.
    pub(super) fn allow_before_leaf_connect(
        &self,
        letter: u8,
        context: &mut Context<'_>,
    ) -> Handled {
        let has_had_info = self
            .leaf
            .as_ref()
            .is_some_and(|it| it.compression.is_some());
        // Only one `INFO` is allowed. A leading `-` starts an `-ERR`.
        match letter.eq_ignore_ascii_case(&b'i') && !has_had_info {
            true => Ok(()),
            false if letter == b'-' => {
                let why = "Got -ERR before CONNECT: has a gateway dialled the leafnode port?";
                Err(self.refuse_leaf(why, CloseReason::WrongPort, context))
            }
            false => Err(self.user.refuse(Refusal::Credentials(""), context)),
        }
    }

    /// Handles the `INFO` by which the leaf node requests compression.
    pub(super) fn handle_leaf_info(&mut self, json: &[u8], context: &mut Context<'_>) -> Handled {
        let info = serde_json::from_slice::<RouteInfo>(json).ok();
        let Some(theirs) = info.and_then(|info| Compression::named(&info.compression)) else {
            let why = "unsupported leafnode compression mode";
            return Err(self.refuse_leaf(why, CloseReason::ProtocolViolation, context));
        };
        let endpoint = &self.user.endpoint;
        let round_trip = round_trip(endpoint.started_at, context.now);
        let agreed = own_compression(context.settings).agreed(theirs, round_trip);
        self.leaf.get_or_insert_default().compression = Some(agreed);
        if agreed != Compression::Off {
            let is_on = agreed != Compression::Uncompressed;
            // Ask the shard to enable S2 on this connection.
            context.requests.framings.push((endpoint.id, is_on));
        }
        Ok(())
    }

    /// Validates the leaf-specific fields of a `CONNECT`.
    pub(super) fn handle_leaf_connect(
        &mut self,
        json: &[u8],
        context: &mut Context<'_>,
    ) -> Handled {
        let connect = serde_json::from_slice::<LeafConnect>(json);
        let connect = connect.map_err(|error| {
            (
                format!("invalid CONNECT: {error}"),
                CloseReason::ProtocolViolation,
            )
        });
        match connect.and_then(|connect| check(connect, context.settings)) {
            Ok(connect) => {
                // Drop the credentials, which the profile already has.
                self.leaf.get_or_insert_default().connect = LeafConnect {
                    pass: String::new(),
                    auth_token: String::new(),
                    jwt: String::new(),
                    ..connect
                };
                Ok(())
            }
            Err((why, reason)) => Err(self.refuse_leaf(&why, reason, context)),
        }
    }

    fn refuse_leaf(
        &self,
        why: &str,
        reason: CloseReason,
        context: &mut Context<'_>,
    ) -> CloseReason {
        let why = why.replace(['\r', '\n', '\''], " ");
        self.user.endpoint.log_seldom(&why, context);
        self.user
            .endpoint
            .send(format!("-ERR '{why}'\r\n").as_bytes(), context);
        reason
    }

    /// Completes the login. Nothing more is handled until the session has become a link.
    pub(super) fn admit_leaf(&mut self, context: &mut Context<'_>) {
        self.login.stage = Stage::Connected;
        let party = self.user.profile.party(&context.settings.accounts);
        self.user.endpoint.party = Some(Arc::new(party));
        self.intake.fall_behind();
    }

    /// Returns the description of the new link, and the input already received for it.
    pub(in crate::session) fn take_link(
        &mut self,
        settings: &Settings,
        shard: ShardId,
    ) -> (LinkInfo, Vec<u8>) {
        let LeafLogin {
            compression,
            connect,
        } = *self.leaf.take().unwrap_or_default();
        let endpoint = &self.user.endpoint;
        let kind = if connect.is_hub {
            LinkKind::Hub
        } else {
            LinkKind::Spoke
        };
        let isolates = settings
            .options
            .leafnodes
            .as_ref()
            .is_some_and(|own| own.isolates);
        let edge = EdgeInfo {
            remote_account: connect.remote_account,
            domain: connect.domain,
            has_jetstream: connect.jetstream,
            size_limit: SizeLimit::of_trunkline(connect.trunkline_max_payload),
            is_isolated: isolates || connect.isolate,
            is_websocket: endpoint.kind == ConnectionType::LeafnodeWebsocket,
            deny_exports: connect.deny_pub,
            ..EdgeInfo::new(kind, connect.cluster)
        };
        let is_trunkline = !connect.trunkline.is_empty();
        let facts = LinkInfo {
            link: Link {
                number: endpoint.number,
                shard,
            },
            address: endpoint.address.address(),
            server_id: connect.server_id,
            server_name: connect.name,
            is_trunkline,
            version: if is_trunkline {
                connect.trunkline
            } else {
                connect.version
            },
            share: Share::only(settings.accounts.name(self.user.account()).to_owned()),
            has_headers: connect.headers && settings.headers,
            has_traces: connect.protocol >= ROUTE_PROTOCOL,
            is_dialled: false,
            is_configured: false,
            compression: compression.unwrap_or(Compression::Off),
            round_trip: endpoint.round_trip,
            import: None,
            export: None,
            edge: Some(Box::new(edge)),
        };
        (facts, self.carry.take())
    }

    pub(in crate::session) fn user(&self) -> &ConnectedUser {
        &self.user
    }

    pub(in crate::session) fn user_mut(&mut self) -> &mut ConnectedUser {
        &mut self.user
    }

    /// When the client's JWT expires, and the close reason to use then.
    pub(in crate::session) fn login_ends(&self) -> (Now, CloseReason) {
        self.login.ends
    }

    /// Revalidates a link's login after a reload. If its permissions changed, the link must
    /// reconnect, since the remote server only learns the permissions at login.
    pub(in crate::session) fn confirm_leaf(
        &mut self,
        before: &Settings,
        context: &mut Context<'_>,
    ) -> Handled {
        let granted = |client: &Client| client.user.profile.identity.permissions.clone();
        let old = granted(self);
        self.take_settings(before, context)?;
        let new = granted(self);
        let is_same = old.as_ref().map(|it| it.written()) == new.as_ref().map(|it| it.written());
        if is_same && !self.intake.is_checking() {
            Ok(())
        } else {
            Err(CloseReason::Reconfigured)
        }
    }
}

fn own_compression(settings: &Settings) -> Compression {
    let own = settings.options.leafnodes.as_ref();
    own.map_or(Compression::Off, |own| own.compression)
}

/// Validates a leaf node's `CONNECT`. nats-server uses the error texts to decide how long to wait
/// before redialling.
fn check(connect: LeafConnect, settings: &Settings) -> Result<LeafConnect, (String, CloseReason)> {
    let least = settings
        .options
        .leafnodes
        .as_ref()
        .and_then(|own| own.min_version);
    let names = [
        &connect.name,
        &connect.cluster,
        &connect.remote_account,
        &connect.server_id,
    ];
    let (why, reason) = match least.filter(|least| version_of(&connect.version) < *least) {
        _ if !connect.lang.is_empty() => (
            "attempted to connect to leaf node port".to_owned(),
            CloseReason::WrongPort,
        ),
        _ if !connect.gateway.is_empty() => {
            let name = &connect.gateway;
            let why = format!("Rejecting connection from gateway {name:.64?} on the leafnode port");
            (why, CloseReason::WrongPort)
        }
        // A route sends neither a server ID nor a version.
        _ if connect.server_id.is_empty()
            && connect.version.is_empty()
            && !connect.cluster.is_empty() =>
        {
            let why = "Rejecting connection from a route on the leafnode port";
            (why.to_owned(), CloseReason::WrongPort)
        }
        _ if names.iter().any(|name| name.len() > NAME_BYTES_MAX) => (
            format!("a name is longer than {NAME_BYTES_MAX} bytes"),
            CloseReason::ProtocolViolation,
        ),
        _ if !are_words([connect.cluster.as_bytes(), b"", b""]) || connect.cluster == "_" => {
            let why = "cluster name cannot contain spaces, or be \"_\"";
            (why.to_owned(), CloseReason::ProtocolViolation)
        }
        _ if !connect.cluster.is_empty() && connect.cluster == settings.info.topology.cluster => (
            "remote leafnode has same cluster name".to_owned(),
            CloseReason::ClusterNamesIdentical,
        ),
        Some([major, minor, patch]) => {
            let version = format!("\"{major}.{minor}.{patch}\"");
            let why = format!("connection rejected since minimum version required is {version}");
            (why, CloseReason::MinimumVersionRequired)
        }
        None => return Ok(connect),
    };
    Err((why, reason))
}

/// Parses a version. Non-numeric parts count as 0.
fn version_of(text: &str) -> [u32; 3] {
    let mut parts = text.trim_start_matches('v').split(['.', '-', '+']);
    [(); 3].map(|()| parts.next().and_then(|part| part.parse().ok()).unwrap_or(0))
}
