//! Why a connection is closed.

use std::fmt;
use trunkline_protocols::protocol::reply::ErrorReply;
use trunkline_routing::auth::LoginFailure;

/// nats-server's close reasons, as far as they apply here (`monitor.go`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CloseReason {
    ClientClosed,
    /// A reload changed or removed the user or the link. Displayed as `ClientClosed`, as in
    /// nats-server.
    Reconfigured,
    AuthenticationTimeout,
    AuthenticationFailure(LoginFailure),
    SlowConsumerPendingBytes,
    SlowConsumerWriteDeadline,
    WriteError,
    ReadError,
    TlsHandshakeFailure,
    ParseError,
    StaleConnection,
    ProtocolViolation,
    BadClientProtocolVersion,
    MaximumConnectionsExceeded,
    /// The limit of TLS handshakes per second was exceeded. Displayed as
    /// `MaximumConnectionsExceeded`, as in nats-server.
    ConnectionThrottled,
    MaximumAccountConnectionsExceeded,
    MaximumSubscriptionsExceeded,
    MaximumPayloadExceeded,
    MaximumControlLineExceeded,
    NoRespondersRequiresHeaders,
    ServerShutdown,
    /// Closed at an operator's request.
    Kicked,
    ProxyNotTrusted,
    ProxyRequired,
    /// The user JWT expired.
    UserExpired,
    /// The account JWT expired.
    AccountExpired,
    /// The account revoked the user JWT.
    CredentialsRevoked,
    /// The account no longer has the key that signed the user JWT. nats-server sends the client no
    /// error.
    SigningKeyRemoved,
    /// Another link to the same server has taken this link's place in the pool.
    DuplicateRoute,
    /// A reload has removed the route.
    RouteRemoved,
    ClusterNameConflict,
    /// Another link leads to the same leaf node.
    DuplicateLeafnode,
    /// The peer has dialled the port for another kind of connection.
    WrongPort,
    /// A leaf node's cluster has the same name as this one.
    ClusterNamesIdentical,
    MinimumVersionRequired,
    /// This server lacks the account of a link that it dialled.
    MissingAccount,
    /// Another MQTT client connected with the same ID.
    DuplicateClientId,
    /// The MQTT session stream is unresponsive or full.
    SessionUnavailable,
}

// Every operation of a session returns this type, so keep it small.
const _: () = assert!(size_of::<Result<(), CloseReason>>() == 1);

impl CloseReason {
    /// The error that the client gets before the connection is closed, if it gets one.
    pub fn error_reply(self) -> Option<ErrorReply<'static>> {
        match self {
            CloseReason::AuthenticationTimeout => Some(ErrorReply::AuthenticationTimeout),
            CloseReason::AuthenticationFailure(_)
            | CloseReason::ProxyNotTrusted
            | CloseReason::ProxyRequired => Some(ErrorReply::AuthorizationViolation),
            CloseReason::StaleConnection => Some(ErrorReply::StaleConnection),
            CloseReason::BadClientProtocolVersion => Some(ErrorReply::InvalidClientProtocol),
            CloseReason::MaximumConnectionsExceeded => Some(ErrorReply::ConnectionsExceeded),
            CloseReason::ConnectionThrottled => Some(ErrorReply::ConnectionThrottled),
            CloseReason::MaximumAccountConnectionsExceeded => {
                Some(ErrorReply::AccountConnectionsExceeded)
            }
            CloseReason::MaximumSubscriptionsExceeded => Some(ErrorReply::SubscriptionsExceeded),
            CloseReason::MaximumPayloadExceeded => Some(ErrorReply::PayloadViolation),
            CloseReason::MaximumControlLineExceeded => Some(ErrorReply::ControlLineExceeded),
            CloseReason::NoRespondersRequiresHeaders => {
                Some(ErrorReply::NoRespondersRequiresHeaders)
            }
            CloseReason::UserExpired => Some(ErrorReply::UserExpired),
            CloseReason::AccountExpired => Some(ErrorReply::AccountExpired),
            CloseReason::CredentialsRevoked => Some(ErrorReply::UserRevoked),
            CloseReason::ClientClosed
            | CloseReason::Reconfigured
            | CloseReason::SigningKeyRemoved
            | CloseReason::SlowConsumerPendingBytes
            | CloseReason::SlowConsumerWriteDeadline
            | CloseReason::WriteError
            | CloseReason::ReadError
            | CloseReason::TlsHandshakeFailure
            | CloseReason::ParseError
            | CloseReason::ProtocolViolation
            | CloseReason::ServerShutdown
            | CloseReason::DuplicateRoute
            | CloseReason::RouteRemoved
            | CloseReason::ClusterNameConflict
            | CloseReason::DuplicateLeafnode
            | CloseReason::WrongPort
            | CloseReason::ClusterNamesIdentical
            | CloseReason::MinimumVersionRequired
            | CloseReason::MissingAccount
            | CloseReason::DuplicateClientId
            | CloseReason::SessionUnavailable
            | CloseReason::Kicked => None,
        }
    }

    /// Whether the client did not keep up.
    pub fn is_slow_consumer(self) -> bool {
        matches!(
            self,
            CloseReason::SlowConsumerPendingBytes | CloseReason::SlowConsumerWriteDeadline
        )
    }

    /// Whether the other end has stopped responding or reading.
    pub fn is_unresponsive(self) -> bool {
        self == CloseReason::StaleConnection || self.is_slow_consumer()
    }

    /// Whether the rest of the outbox can no longer be sent. A client that has only half-closed the
    /// connection still reads.
    pub fn prevents_sending(self) -> bool {
        matches!(
            self,
            CloseReason::ReadError
                | CloseReason::WriteError
                | CloseReason::TlsHandshakeFailure
                | CloseReason::SlowConsumerPendingBytes
                | CloseReason::SlowConsumerWriteDeadline
        )
    }

    /// The WebSocket close status (nats-server's `wsEnqueueCloseMessage`).
    pub fn websocket_status(self) -> u16 {
        // RFC 6455 §7.4.1: 1000 normal, 1001 going away, 1002 protocol error, 1008 policy
        // violation, 1009 too big, 1011 internal error, 1015 TLS failure.
        match self {
            CloseReason::ClientClosed | CloseReason::Reconfigured => 1000,
            CloseReason::AuthenticationTimeout
            | CloseReason::AuthenticationFailure(_)
            | CloseReason::SlowConsumerPendingBytes
            | CloseReason::SlowConsumerWriteDeadline
            | CloseReason::MaximumConnectionsExceeded
            | CloseReason::ConnectionThrottled
            | CloseReason::MaximumAccountConnectionsExceeded
            | CloseReason::MaximumSubscriptionsExceeded
            | CloseReason::UserExpired
            | CloseReason::AccountExpired
            | CloseReason::CredentialsRevoked
            | CloseReason::SigningKeyRemoved => 1008,
            CloseReason::TlsHandshakeFailure => 1015,
            CloseReason::ParseError
            | CloseReason::ProtocolViolation
            | CloseReason::BadClientProtocolVersion => 1002,
            CloseReason::MaximumPayloadExceeded => 1009,
            CloseReason::WriteError
            | CloseReason::ReadError
            | CloseReason::StaleConnection
            | CloseReason::ServerShutdown => 1001,
            CloseReason::MaximumControlLineExceeded
            | CloseReason::NoRespondersRequiresHeaders
            | CloseReason::Kicked
            | CloseReason::ProxyNotTrusted
            | CloseReason::DuplicateRoute
            | CloseReason::RouteRemoved
            | CloseReason::ClusterNameConflict
            | CloseReason::DuplicateLeafnode
            | CloseReason::WrongPort
            | CloseReason::ClusterNamesIdentical
            | CloseReason::MinimumVersionRequired
            | CloseReason::MissingAccount
            | CloseReason::DuplicateClientId
            | CloseReason::SessionUnavailable
            | CloseReason::ProxyRequired => 1011,
        }
    }
}

impl fmt::Display for CloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CloseReason::ClientClosed | CloseReason::Reconfigured => "Client Closed",
            CloseReason::AuthenticationTimeout => "Authentication Timeout",
            CloseReason::AuthenticationFailure(_) | CloseReason::SigningKeyRemoved => {
                "Authentication Failure"
            }
            CloseReason::UserExpired | CloseReason::AccountExpired => "Authentication Expired",
            CloseReason::CredentialsRevoked => "Credentials Revoked",
            CloseReason::SlowConsumerPendingBytes => "Slow Consumer (Pending Bytes)",
            CloseReason::SlowConsumerWriteDeadline => "Slow Consumer (Write Deadline)",
            CloseReason::WriteError => "Write Error",
            CloseReason::ReadError => "Read Error",
            CloseReason::TlsHandshakeFailure => "TLS Handshake Failure",
            CloseReason::ParseError => "Parse Error",
            CloseReason::StaleConnection => "Stale Connection",
            CloseReason::ProtocolViolation => "Protocol Violation",
            CloseReason::BadClientProtocolVersion => "Bad Client Protocol Version",
            CloseReason::MaximumConnectionsExceeded | CloseReason::ConnectionThrottled => {
                "Maximum Connections Exceeded"
            }
            CloseReason::MaximumAccountConnectionsExceeded => {
                "Maximum Account Connections Exceeded"
            }
            CloseReason::MaximumSubscriptionsExceeded => "Maximum Subscriptions Exceeded",
            CloseReason::MaximumPayloadExceeded => "Maximum Message Payload Exceeded",
            CloseReason::MaximumControlLineExceeded => "Maximum Control Line Exceeded",
            CloseReason::NoRespondersRequiresHeaders => "No Responders Requires Headers",
            CloseReason::ServerShutdown => "Server Shutdown",
            CloseReason::Kicked => "Kicked",
            CloseReason::ProxyNotTrusted => "Proxy Not Trusted",
            CloseReason::ProxyRequired => "Proxy Required",
            CloseReason::DuplicateRoute => "Duplicate Route",
            CloseReason::RouteRemoved => "Route Removed",
            CloseReason::ClusterNameConflict => "Cluster Name Conflict",
            CloseReason::DuplicateLeafnode => "Duplicate Remote LeafNode Connection",
            CloseReason::WrongPort => "Incorrect Port",
            CloseReason::ClusterNamesIdentical => "Cluster Names Identical",
            CloseReason::MinimumVersionRequired => "Minimum Version Required",
            CloseReason::MissingAccount => "Missing Account",
            CloseReason::DuplicateClientId => "Duplicate Client ID",
            CloseReason::SessionUnavailable => "MQTT Session Unavailable",
        })
    }
}
