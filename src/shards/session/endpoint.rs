//! The remote end of a session's connection: its address, its name in log lines, and the sending of
//! control lines.

use super::failures;
use super::role::Context;
use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId};
use trunkline_base::log::{ClientIdentity, ConnectionInfo, Level, Line};
use trunkline_base::peer_address::PeerAddress;
use trunkline_configuration::model::ConnectionType;
use trunkline_protocols::protocol::reply::ErrorReply;
use trunkline_protocols::wire::websocket::upgrade::UpgradeInfo;
use trunkline_routing::links::LinkFamily;

#[derive(Debug)]
pub struct Endpoint {
    pub(super) id: ConnectionId,
    pub(super) number: ClientNumber,
    pub(super) address: PeerAddress,
    pub(super) kind: ConnectionType,
    /// Set if the peer is another server.
    pub(super) link: Option<LinkFamily>,
    /// Information from the peer's WebSocket upgrade request.
    pub(super) upgrade_request: Option<Box<UpgradeInfo>>,
    pub(super) started_at: MonoTime,
    /// The round-trip time, or zero if unknown.
    pub(super) round_trip: Duration,
    /// The peer's name in log lines, once it has been admitted.
    pub(super) identity: Option<Arc<ClientIdentity>>,
}

impl Endpoint {
    pub(super) fn new(
        id: ConnectionId,
        number: ClientNumber,
        address: PeerAddress,
        started_at: MonoTime,
    ) -> Endpoint {
        Endpoint {
            id,
            number,
            address,
            kind: ConnectionType::Standard,
            link: None,
            upgrade_request: None,
            started_at,
            round_trip: Duration::ZERO,
            identity: None,
        }
    }

    /// The endpoint of a session whose peer is the server itself. No external connection has its
    /// number.
    pub(super) fn internal(id: ConnectionId, started_at: MonoTime) -> Endpoint {
        let address = PeerAddress::Network(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)));
        Endpoint::new(id, ClientNumber(0), address, started_at)
    }

    /// nats-server's name for the connection's protocol.
    pub(super) fn protocol(&self) -> &'static str {
        match self.kind {
            ConnectionType::Websocket | ConnectionType::Console => "websocket",
            ConnectionType::Http => "http",
            ConnectionType::Mqtt | ConnectionType::MqttWebsocket => "mqtt",
            _ => "nats",
        }
    }

    /// nats-server's name for this kind of peer.
    pub(super) fn peer_kind_name(&self) -> &'static str {
        if self.kind.is_leaf() {
            "Leafnode"
        } else {
            "Client"
        }
    }

    /// Whether the peer has been admitted.
    pub fn is_admitted(&self) -> bool {
        self.identity.is_some() || self.link.is_some()
    }

    /// Whether the peer is a client rather than another server.
    pub fn is_client(&self) -> bool {
        self.link.is_none()
    }

    pub fn address(&self) -> &PeerAddress {
        &self.address
    }

    /// Sets the peer's real address, as reported by a proxy.
    pub fn set_proxied_address(&mut self, address: SocketAddr) {
        self.address = PeerAddress::Network(address);
    }

    /// A log line about this connection: `ip:port - cid:7 - "v1.0:go:name" - "$G/user:bob" - text`.
    pub fn log_line(&self, text: &str) -> Line {
        let mut line = String::new();
        if let Some(request) = &self.upgrade_request
            && let Some(forwarded_for) = request.forwarded_for
        {
            let _ = write!(line, "{forwarded_for}/");
        }
        let _ = write!(
            line,
            "{} - {}:{} - ",
            self.address,
            self.number_label(),
            self.number
        );
        if let Some(identity) = &self.identity
            && !identity.display_name().is_empty()
        {
            let _ = write!(line, "{} - ", identity.display_name());
        }

        let source = ConnectionInfo {
            number: self.number,
            origin: self.address.clone(),
            identity: self.identity.clone(),
            prefix_len: line.len(),
        };
        line.push_str(text);
        Line::for_connection(source, line)
    }

    /// nats-server's label for the connection's number in log lines.
    fn number_label(&self) -> &'static str {
        match (self.link, self.kind) {
            (Some(LinkFamily::Routes), _) => "rid",
            (Some(LinkFamily::Gateways), _) => "gid",
            (_, ConnectionType::LeafnodeWebsocket) => "lid_ws",
            (Some(LinkFamily::Leafs), _) => "lid",
            (None, kind) if kind.is_leaf() => "lid",
            (None, ConnectionType::Websocket | ConnectionType::Console) => "wid",
            (None, ConnectionType::Mqtt) => "mid",
            (None, ConnectionType::MqttWebsocket) => "mid_ws",
            (None, _) => "cid",
        }
    }

    /// Logs, with rate limiting, an error that the peer may cause a million times per second.
    pub(super) fn log_rate_limited(&self, text: &str, context: &mut Context<'_>) {
        let line = self.log_line(text);
        context
            .log
            .add_rate_limited_for_client(context.now, Level::Error, line);
    }

    /// Logs an error that many clients of an account may cause at once, with one line for all of
    /// them.
    pub(super) fn log_once_for_account(
        &self,
        text: &str,
        account: AccountId,
        context: &mut Context<'_>,
    ) {
        let account = context.settings.accounts.name(account);
        let key = format!("{text} - Account:{account}");
        let line = self.log_line(text);
        context
            .log
            .add_rate_limited(context.now, Level::Error, &key, line);
    }

    /// Sends a short response, such as `PONG`.
    pub(super) fn send(&self, bytes: &[u8], context: &mut Context<'_>) {
        context.log.trace(|| {
            let text = String::from_utf8_lossy(bytes);
            let text = text.trim_end().trim_start_matches('+');
            self.log_line(&format!("->> [{text}]"))
        });
        context
            .router
            .outboxes
            .write(self.id.slot, |out| out.extend_from_slice(bytes));
    }

    pub(super) fn send_error(&self, error: &ErrorReply<'_>, context: &mut Context<'_>) {
        if let Some(failure) = failures::from_error_reply(error) {
            self.record_failure(failure, context);
        }
        self.write_error(error, context);
    }

    /// Sends an error without counting it as a failure, which is left to the caller.
    pub(super) fn write_error(&self, error: &ErrorReply<'_>, context: &mut Context<'_>) {
        context.router.charge(cost::ERROR);
        // MQTT has no `-ERR`.
        if self.kind.is_mqtt() {
            return;
        }

        context
            .log
            .trace(|| self.log_line(&format!("->> [-ERR {}]", error.text())));
        context
            .router
            .outboxes
            .write(self.id.slot, |out| error.write(out));
    }
}
