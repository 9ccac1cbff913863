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
use super::login::LoginStage;
use crate::session::close::CloseReason;
use crate::session::connected_user::ConnectedUser;
use crate::session::liveness::round_trip;
use crate::session::role::{Context, Handled};
use crate::session::settings::Settings;
use std::sync::Arc;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId};
use trunkline_base::peer_address::PeerAddress;
use trunkline_configuration::config::cluster::Compression;
use trunkline_configuration::model::ConnectionType;
use trunkline_protocols::protocol::route::greeting::{LeafConnect, ROUTE_PROTOCOL, RouteInfo};
use trunkline_protocols::protocol::route::writer::are_valid_args;
use trunkline_protocols::wire::handshake::Greeting;
use trunkline_routing::auth::{Identity, Nonce, Rejection};
use trunkline_routing::links::{AccountShare, EdgeInfo, Link, LinkInfo, LinkKind, SizeLimit};

/// Maximum length of a leaf node's name, cluster and account, which stay in memory and appear in
/// interest updates.
const MAX_NAME_BYTES: usize = 1024;

/// What a leaf node has sent so far.
#[derive(Debug, Default)]
pub(super) struct LeafLogin {
    /// The negotiated compression. `None` until the leaf node has sent an `INFO`.
    compression: Option<Compression>,
    connect: LeafConnect,
}

impl Client {
    /// Creates the client that represents the user of a link that this server dialled.
    pub(in crate::session) fn for_outbound_leaf(
        id: ConnectionId,
        info: &LinkInfo,
        account: AccountId,
        context: &mut Context<'_>,
    ) -> Result<Box<Client>, CloseReason> {
        let address = PeerAddress::Network(info.address);
        let kind = ConnectionType::Leafnode;
        let mut client = Box::new(Client::new(id, info.link.number, address, kind, context));
        client.user.profile.options.name = info.server_name.as_str().into();
        client.user.profile.is_dialled_remote = true;
        let identity = Identity {
            account,
            ..Identity::default()
        };
        client.user.set_identity(identity, context)?;
        client.user.report_connected(context);
        client.login.stage = LoginStage::Connected;
        Ok(client)
    }

    pub(super) fn is_leaf(&self) -> bool {
        self.user.endpoint.kind.is_leaf()
    }

    /// Whether this is a logged-in leaf node, whose session must become a link.
    pub(in crate::session) fn is_admitted_leaf(&self) -> bool {
        self.is_leaf() && self.login.stage == LoginStage::Connected
    }

    /// Sends the first `INFO`, or the one that starts the S2 stream.
    pub(super) fn greet_leaf(&mut self, greeting: Greeting, context: &mut Context<'_>) {
        if self.leaf.is_none() {
            if greeting.is_leaf {
                self.user.endpoint.kind = ConnectionType::LeafnodeWebsocket;
            }
            self.login.stage = LoginStage::Unauthorized;
            self.tls_offer = greeting.tls;
            self.leaf.get_or_insert_default().compression =
                greeting.disable_s2.then_some(Compression::Off);
        }

        let negotiated = self.leaf.get_or_insert_default().compression;
        let settings = context.settings;
        let endpoint = &self.user.endpoint;
        let configured = configured_compression(settings);
        // Advertise the negotiated mode once there is one. An `Auto` mode is advertised as
        // configured, unless compression is off.
        let advertised = match negotiated {
            Some(Compression::Off) => Compression::Off,
            Some(negotiated) if !matches!(configured, Compression::Auto(_)) => negotiated,
            _ => configured,
        };

        let nonce = settings.directory(endpoint.kind).nonce(endpoint.number);
        let info = RouteInfo {
            nonce: nonce.as_ref().map_or("", Nonce::as_str).to_owned(),
            compression: advertised.name().to_owned(),
            ..self.leaf_info(context)
        };
        endpoint.send(&info.line(), context);
    }

    /// The fields common to every `INFO` for a leaf node.
    pub(in crate::session) fn leaf_info(&self, context: &Context<'_>) -> RouteInfo {
        let info = &context.settings.info;
        let topology = &context.settings.info.topology;
        let requires_tls =
            self.tls_offer.is_required && self.user.endpoint.kind == ConnectionType::Leafnode;
        let local_url = topology
            .leafnode_urls
            .first()
            .and_then(|url| url.rsplit_once(':'));
        let (host, port) = local_url.unwrap_or_default();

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
            tls_required: requires_tls,
            tls_verify: requires_tls && self.tls_offer.verifies_clients,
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
    pub(super) fn check_op_before_leaf_connect(
        &self,
        first_byte: u8,
        context: &mut Context<'_>,
    ) -> Handled {
        let has_received_info = self
            .leaf
            .as_ref()
            .is_some_and(|leaf| leaf.compression.is_some());
        // Only one `INFO` is allowed. A leading `-` starts an `-ERR`.
        if first_byte.eq_ignore_ascii_case(&b'i') && !has_received_info {
            Ok(())
        } else if first_byte == b'-' {
            let message = "Got -ERR before CONNECT: has a gateway dialled the leafnode port?";
            Err(self.reject_leaf(message, CloseReason::WrongPort, context))
        } else {
            Err(self.user.reject(Rejection::Credentials(""), context))
        }
    }

    /// Handles the `INFO` by which the leaf node requests compression.
    pub(super) fn handle_leaf_info(&mut self, json: &[u8], context: &mut Context<'_>) -> Handled {
        let info = serde_json::from_slice::<RouteInfo>(json).ok();
        let Some(requested) = info.and_then(|info| Compression::from_name(&info.compression))
        else {
            let message = "unsupported leafnode compression mode";
            return Err(self.reject_leaf(message, CloseReason::ProtocolViolation, context));
        };

        let endpoint = &self.user.endpoint;
        let round_trip = round_trip(endpoint.started_at, context.now);
        let negotiated = configured_compression(context.settings).negotiate(requested, round_trip);
        self.leaf.get_or_insert_default().compression = Some(negotiated);
        if negotiated != Compression::Off {
            let is_compressed = negotiated != Compression::Uncompressed;
            // Ask the shard to enable S2 on this connection.
            context.requests.framings.push((endpoint.id, is_compressed));
        }
        Ok(())
    }

    /// Validates the leaf-specific fields of a `CONNECT`.
    pub(super) fn handle_leaf_connect(
        &mut self,
        json: &[u8],
        context: &mut Context<'_>,
    ) -> Handled {
        let connect = serde_json::from_slice::<LeafConnect>(json).map_err(|error| {
            let message = format!("invalid CONNECT: {error}");
            self.reject_leaf(&message, CloseReason::ProtocolViolation, context)
        })?;
        self.validate_connect(&connect, context)?;

        // Drop the credentials, which the profile already has.
        self.leaf.get_or_insert_default().connect = LeafConnect {
            pass: String::new(),
            auth_token: String::new(),
            jwt: String::new(),
            ..connect
        };
        Ok(())
    }

    /// nats-server uses the error texts to decide how long to wait before redialling.
    fn validate_connect(&self, connect: &LeafConnect, context: &mut Context<'_>) -> Handled {
        let settings = context.settings;
        let cluster = &connect.cluster;
        let mut reject = |message: &str, reason| Err(self.reject_leaf(message, reason, context));

        // A client, a gateway or a route may have dialled the wrong port.
        if !connect.lang.is_empty() {
            return reject(
                "attempted to connect to leaf node port",
                CloseReason::WrongPort,
            );
        }
        if !connect.gateway.is_empty() {
            let name = &connect.gateway;
            let message =
                format!("Rejecting connection from gateway {name:.64?} on the leafnode port");
            return reject(&message, CloseReason::WrongPort);
        }
        // A route sends neither a server ID nor a version.
        if connect.server_id.is_empty() && connect.version.is_empty() && !cluster.is_empty() {
            let message = "Rejecting connection from a route on the leafnode port";
            return reject(message, CloseReason::WrongPort);
        }

        let names = [
            &connect.name,
            cluster,
            &connect.remote_account,
            &connect.server_id,
        ];
        if names.iter().any(|name| name.len() > MAX_NAME_BYTES) {
            let message = format!("a name is longer than {MAX_NAME_BYTES} bytes");
            return reject(&message, CloseReason::ProtocolViolation);
        }
        if !are_valid_args([cluster.as_bytes(), b"", b""]) || cluster == "_" {
            let message = "cluster name cannot contain spaces, or be \"_\"";
            return reject(message, CloseReason::ProtocolViolation);
        }
        if !cluster.is_empty() && *cluster == settings.info.topology.cluster {
            let message = "remote leafnode has same cluster name";
            return reject(message, CloseReason::ClusterNamesIdentical);
        }

        if let Some(config) = &settings.options.leafnodes
            && let Some(min_version @ [major, minor, patch]) = config.min_version
            && parse_version(&connect.version) < min_version
        {
            let version = format!("\"{major}.{minor}.{patch}\"");
            let message =
                format!("connection rejected since minimum version required is {version}");
            return reject(&message, CloseReason::MinimumVersionRequired);
        }
        Ok(())
    }

    fn reject_leaf(
        &self,
        message: &str,
        reason: CloseReason,
        context: &mut Context<'_>,
    ) -> CloseReason {
        let message = message.replace(['\r', '\n', '\''], " ");
        self.user.endpoint.log_rate_limited(&message, context);
        self.user
            .endpoint
            .send(format!("-ERR '{message}'\r\n").as_bytes(), context);
        reason
    }

    /// Completes the login. Nothing more is handled until the session has become a link.
    pub(super) fn admit_leaf(&mut self, context: &mut Context<'_>) {
        self.login.stage = LoginStage::Connected;
        let client_info = self.user.profile.log_identity(&context.settings.accounts);
        self.user.endpoint.identity = Some(Arc::new(client_info));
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
        let config = settings.options.leafnodes.as_ref();
        let server_isolates_leafs = config.is_some_and(|config| config.isolates_interest);
        let edge = EdgeInfo {
            remote_account: connect.remote_account,
            domain: connect.domain,
            has_jetstream: connect.jetstream,
            size_limit: SizeLimit::from_trunkline(connect.trunkline_max_payload),
            is_isolated: server_isolates_leafs || connect.isolate,
            is_websocket: endpoint.kind == ConnectionType::LeafnodeWebsocket,
            deny_exports: connect.deny_pub,
            ..EdgeInfo::new(kind, connect.cluster)
        };

        let is_trunkline = !connect.trunkline.is_empty();
        let info = LinkInfo {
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
            share: AccountShare::single_account(
                settings.accounts.name(self.user.account()).to_owned(),
            ),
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
        (info, self.carry.take())
    }

    pub(in crate::session) fn user(&self) -> &ConnectedUser {
        &self.user
    }

    pub(in crate::session) fn user_mut(&mut self) -> &mut ConnectedUser {
        &mut self.user
    }

    /// When the client's JWT expires, and the close reason to use then.
    pub(in crate::session) fn login_expiry(&self) -> (MonoTime, CloseReason) {
        self.login.expiry
    }

    /// Revalidates a link's login after a reload. If its permissions changed, the link must
    /// reconnect, since the remote server only learns the permissions at login.
    pub(in crate::session) fn revalidate_leaf(
        &mut self,
        old_settings: &Settings,
        context: &mut Context<'_>,
    ) -> Handled {
        let old = self.user.profile.identity.permissions.clone();
        self.apply_settings(old_settings, context)?;

        let new = &self.user.profile.identity.permissions;
        let is_same =
            old.as_ref().map(|old| old.definition()) == new.as_ref().map(|new| new.definition());
        if is_same && !self.intake.is_checking() {
            Ok(())
        } else {
            Err(CloseReason::Reconfigured)
        }
    }
}

fn configured_compression(settings: &Settings) -> Compression {
    let config = settings.options.leafnodes.as_ref();
    config.map_or(Compression::Off, |config| config.compression)
}

/// Parses a version. Non-numeric parts count as 0.
fn parse_version(text: &str) -> [u32; 3] {
    let mut parts = text.trim_start_matches('v').split(['.', '-', '+']);
    [(); 3].map(|()| parts.next().and_then(|part| part.parse().ok()).unwrap_or(0))
}
