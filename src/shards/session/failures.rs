//! Maps the errors that sessions send, and their close reasons, to failures for monitoring.
//! *Control path.*
//!
//! Both matches are exhaustive, so a new error does not compile until it is classified here.

use super::close::CloseReason;
use super::description::ClientView;
use super::endpoint::Endpoint;
use super::role::Context;
use trunkline_base::budget::cost;
use trunkline_base::failures::{Failure, Outcome, Reason, truncate_text};
use trunkline_protocols::protocol::reply::ErrorReply;
use trunkline_routing::account::Accounts;
use trunkline_routing::auth::LoginFailure;

const LOGIN_REJECTED: &str = "authentication_failure";
const LOGIN_TIMEOUT: &str = "authentication_timeout";

/// The failure for a publish or subscription that a client's permissions forbid.
pub(super) fn forbidden(outcome: Outcome, subject: &[u8]) -> Failure {
    let reason = Reason::new(outcome, "permissions_violation");
    Failure::new(reason, "permissions violation").with_message(subject, b"")
}

/// The failure for a message or subscription that a link's rules filter out. It is expected, since
/// the remote server may not know the rules.
pub(super) fn filtered_by_link(outcome: Outcome, subject: &[u8]) -> Failure {
    let reason = Reason::new(outcome, "link_permissions").expected_if(true);
    Failure::new(reason, "the link does not carry the subject").with_message(subject, b"")
}

/// The failure for a message whose subject is invalid, or reserved for another sender.
pub(crate) fn misaddressed(subject: &[u8]) -> Failure {
    dropped(
        "invalid_subject",
        "their subjects are reserved, or not valid",
    )
    .with_message(subject, b"")
}

/// The failure for a subscription that is rejected for a reason other than permissions.
pub(super) fn rejected_subscription(name: &'static str, text: &'static str) -> Failure {
    Failure::new(Reason::new(Outcome::RejectedSubscription, name), text)
}

/// The failure for a message that is dropped without an error to its publisher.
pub(super) fn dropped(name: &'static str, text: &'static str) -> Failure {
    Failure::new(Reason::new(Outcome::Dropped, name), text)
}

/// The failure for an `-ERR`. `None` if the error closes the connection, since [`from_close`]
/// counts those.
pub(super) fn from_error_reply(error: &ErrorReply<'_>) -> Option<Failure> {
    use ErrorReply as E;
    use Outcome::{RejectedPublish, RejectedSubscription};
    let failure_named = |outcome, name| Failure::new(Reason::new(outcome, name), error.text());
    Some(match error {
        E::PublishRejected(subject) => forbidden(RejectedPublish, subject),
        E::ReplyReserved(reply) => {
            let reason = Reason::new(RejectedPublish, "reserved_reply");
            Failure::new(reason, "the reply subject is reserved").with_message(reply, b"")
        }
        E::SubscriptionRejected { subject, .. } | E::SubscriptionRevoked { subject, .. } => {
            forbidden(RejectedSubscription, subject)
        }
        E::SubscriptionTooDeep(subject) => {
            rejected_subscription("max_sub_tokens", "too many tokens").with_message(subject, b"")
        }
        E::InvalidPublishSubject => failure_named(RejectedPublish, "invalid_subject"),
        E::InvalidSubject => failure_named(RejectedSubscription, "invalid_subject"),
        E::SubscriptionsExceeded => failure_named(RejectedSubscription, "max_subscriptions"),
        E::SubscriptionMemoryExceeded => failure_named(RejectedSubscription, "memory_limit"),
        E::QueueGroupsExceeded => failure_named(RejectedSubscription, "max_queue_groups"),
        E::DuplicatesExceeded => failure_named(RejectedSubscription, "max_equal_subscriptions"),
        E::WildcardsExceeded | E::WildcardTokensExceeded => {
            failure_named(RejectedSubscription, "max_wildcards")
        }
        E::AuthorizationViolation
        | E::AuthenticationTimeout
        | E::UserExpired
        | E::AccountExpired
        | E::UserRevoked
        | E::ControlLineExceeded
        | E::ConnectionsExceeded
        | E::ConnectionThrottled
        | E::AccountConnectionsExceeded
        | E::PayloadViolation
        | E::UnknownOperation
        | E::InvalidClientProtocol
        | E::NoRespondersRequiresHeaders
        | E::StaleConnection => return None,
    })
}

/// The failure for a close. `None` if the close is not a failure, or is counted elsewhere.
fn from_close(reason: CloseReason, peer: &Endpoint) -> Option<Failure> {
    use CloseReason as C;
    let is_link = !peer.is_client();
    let is_unauthenticated = !peer.is_admitted();

    let (name, is_expected) = match reason {
        C::ClientClosed | C::ReadError | C::WriteError | C::ServerShutdown => return None,
        // Another link to the same server remains.
        C::DuplicateRoute => return None,
        // An operator requested these.
        C::Kicked => ("kicked", true),
        C::Reconfigured | C::RouteRemoved => ("reconfigured", true),
        // A failed handshake reports its own failure, so this reason means that a certificate was
        // revoked or unpinned later.
        C::TlsHandshakeFailure => ("certificate_withdrawn", false),
        // Expected for a client, because slow clients have their own alerts.
        C::SlowConsumerPendingBytes | C::SlowConsumerWriteDeadline => ("slow_consumer", !is_link),
        // Expected for a client: phones and laptops routinely vanish.
        C::StaleConnection => ("stale_connection", !is_link),
        // `from_mqtt_fault` counts it, with its cause.
        C::ProtocolViolation if peer.kind.is_mqtt() => return None,
        // Expected before login: probes and port scanners use other protocols.
        C::ParseError | C::ProtocolViolation => ("protocol_violation", is_unauthenticated),
        // Expected after login: a client with a short-lived JWT fetches a new one.
        C::UserExpired => ("user_expired", !is_unauthenticated),
        C::AccountExpired => ("account_expired", false),
        C::AuthenticationTimeout => (LOGIN_TIMEOUT, false),
        C::AuthenticationFailure(login_failure) => {
            return Some(peer.login_failure(login_failure, LOGIN_REJECTED));
        }
        C::SigningKeyRemoved => ("signing_key_removed", false),
        C::CredentialsRevoked => ("credentials_revoked", false),
        C::ProxyNotTrusted | C::ProxyRequired => ("proxy", false),
        C::BadClientProtocolVersion | C::NoRespondersRequiresHeaders => ("bad_connect", false),
        C::MaximumConnectionsExceeded => ("max_connections", false),
        C::ConnectionThrottled => ("connection_rate_limit", false),
        C::MaximumAccountConnectionsExceeded => ("account_max_connections", false),
        C::MaximumSubscriptionsExceeded => ("max_subscriptions", false),
        C::MaximumPayloadExceeded => ("max_payload", false),
        C::MaximumControlLineExceeded => ("max_control_line", false),
        C::ClusterNameConflict | C::ClusterNamesIdentical => ("cluster_name", false),
        C::DuplicateLeafnode => ("duplicate_leaf_node", false),
        C::WrongPort => ("wrong_port", false),
        C::MinimumVersionRequired => ("min_version", false),
        C::MissingAccount => ("missing_account", false),
        C::DuplicateClientId => ("duplicate_client_id", false),
        C::SessionUnavailable => ("mqtt_session_unavailable", false),
    };

    let text = match reason {
        C::ConnectionThrottled => "too many TLS handshakes per second".to_owned(),
        C::Reconfigured | C::RouteRemoved => "a reload changed the user or the link".to_owned(),
        C::TlsHandshakeFailure => "the certificate is revoked, or no longer pinned".to_owned(),
        C::SigningKeyRemoved => "the account removed the key that signed the user".to_owned(),
        _ => reason.to_string().to_lowercase(),
    };
    let category = if reason == C::SigningKeyRemoved {
        LOGIN_REJECTED
    } else {
        name
    };
    let reason = Reason::new(close_outcome(peer), name)
        .with_parent(category)
        .expected_if(is_expected);
    Some(Failure::new(reason, text))
}

/// The failure for an MQTT client that is closed for an unacceptable packet.
pub(super) fn from_mqtt_fault(peer: &Endpoint, message: &'static str) -> Failure {
    let reason = Reason::new(close_outcome(peer), "mqtt_protocol");
    Failure::new(reason, format!("MQTT: {message}"))
}

fn close_outcome(peer: &Endpoint) -> Outcome {
    if peer.is_admitted() {
        Outcome::Disconnected
    } else {
        Outcome::RejectedConnection
    }
}

impl Endpoint {
    /// Attributes `failure` to this peer.
    pub fn attribute_failure(&self, mut failure: Failure) -> Failure {
        let scope = &mut failure.scope;
        if let Some(identity) = &self.identity {
            scope.account = identity.account().to_owned();
            scope.user = truncate_text(identity.user());
            scope.client = truncate_text(identity.program());
        }
        if scope.client.is_empty() {
            scope.client = self.address.host();
        }

        // Routes and gateways are not in the monitor's list of connections.
        let is_listed = self.link.is_none() || self.identity.is_some();
        failure.example.connection = is_listed.then_some(self.number);
        failure
    }

    /// Counts a failure that affected this peer.
    #[cold]
    pub(super) fn record_failure(&self, failure: Failure, context: &mut Context<'_>) {
        context.router.charge(cost::LOOKUP);
        let failures = &mut context.requests.failures;
        failures.add(self.attribute_failure(failure), context.now);
    }

    /// The failure for a login that timed out during its check.
    pub(crate) fn login_timeout_failure(&self, login_failure: LoginFailure) -> Failure {
        self.login_failure(login_failure, LOGIN_TIMEOUT)
    }

    fn login_failure(&self, login_failure: LoginFailure, category: &'static str) -> Failure {
        let (name, text) = login_failure.name_and_text();
        let reason = Reason::new(close_outcome(self), name).with_parent(category);
        Failure::new(reason, text)
    }

    /// The failure for the close of this connection, if it counts as one. `client` describes the
    /// peer. A `cause` is more precise than the reason, and takes precedence.
    pub fn close_failure(
        &self,
        reason: CloseReason,
        cause: Option<Failure>,
        client: Option<ClientView<'_>>,
        accounts: &Accounts,
    ) -> Option<Failure> {
        let mut failure = self.attribute_failure(cause.or_else(|| from_close(reason, self))?);

        // A client that was not admitted has no identity, so use what it claimed.
        if !self.is_admitted()
            && let Some(client) = client
        {
            failure.scope.user = truncate_text(client.user());
            if reason == CloseReason::MaximumAccountConnectionsExceeded {
                failure.scope.account = accounts.name(client.account()).to_owned();
            }
        }
        Some(failure)
    }
}
