//! Maps the errors that sessions send, and their close reasons, to failures for monitoring.
//! *Control path.*
//!
//! Both matches are exhaustive, so a new error does not compile until it is classified here.

use super::close::CloseReason;
use super::description::Description;
use super::endpoint::Endpoint;
use super::role::Context;
use trunkline_base::budget::price;
use trunkline_base::failures::{Failure, Outcome, Reason, kept};
use trunkline_protocols::protocol::reply::ErrorReply;
use trunkline_routing::account::Accounts;
use trunkline_routing::auth::LoginFailure;

const LOGIN_REFUSED: &str = "authentication_failure";
const LOGIN_LATE: &str = "authentication_timeout";

/// The failure for a publish or subscription that a client's permissions forbid.
pub(super) fn forbidden(outcome: Outcome, subject: &[u8]) -> Failure {
    let reason = Reason::new(outcome, "permissions_violation");
    Failure::new(reason, "permissions violation").of_message(subject, b"")
}

/// The failure for a message or subscription that a link's rules filter out. It is expected, since
/// the remote server may not know the rules.
pub(super) fn filtered_by_link(outcome: Outcome, subject: &[u8]) -> Failure {
    let reason = Reason::new(outcome, "link_permissions").expected_if(true);
    Failure::new(reason, "the link does not carry the subject").of_message(subject, b"")
}

/// The failure for a message whose subject is invalid, or reserved for another sender.
pub(super) fn misaddressed(subject: &[u8]) -> Failure {
    dropped(
        "invalid_subject",
        "their subjects are reserved, or not valid",
    )
    .of_message(subject, b"")
}

/// The failure for a subscription that is rejected for a reason other than permissions.
pub(super) fn refused_subscription(name: &'static str, text: &'static str) -> Failure {
    Failure::new(Reason::new(Outcome::RefusedSubscription, name), text)
}

/// The failure for a message that is dropped without an error to its publisher.
pub(super) fn dropped(name: &'static str, text: &'static str) -> Failure {
    Failure::new(Reason::new(Outcome::Dropped, name), text)
}

/// The failure for an `-ERR`. `None` if the error closes the connection, since [`of_close`] counts
/// those.
pub(super) fn of_error(error: &ErrorReply<'_>) -> Option<Failure> {
    use ErrorReply as E;
    use Outcome::{RefusedPublish, RefusedSubscription};
    let named = |outcome, name| Failure::new(Reason::new(outcome, name), error.text());
    Some(match error {
        E::PublishRefused(subject) => forbidden(RefusedPublish, subject),
        E::ReplyReserved(reply) => {
            let reason = Reason::new(RefusedPublish, "reserved_reply");
            Failure::new(reason, "the reply subject is reserved").of_message(reply, b"")
        }
        E::SubscriptionRefused { subject, .. } | E::SubscriptionRevoked { subject, .. } => {
            forbidden(RefusedSubscription, subject)
        }
        E::SubscriptionTooDeep(subject) => {
            refused_subscription("max_sub_tokens", "too many tokens").of_message(subject, b"")
        }
        E::InvalidPublishSubject => named(RefusedPublish, "invalid_subject"),
        E::InvalidSubject => named(RefusedSubscription, "invalid_subject"),
        E::SubscriptionsExceeded => named(RefusedSubscription, "max_subscriptions"),
        E::QueueGroupsExceeded => named(RefusedSubscription, "max_queue_groups"),
        E::TwinsExceeded => named(RefusedSubscription, "max_equal_subscriptions"),
        E::WildcardsExceeded | E::WildcardTokensExceeded => {
            named(RefusedSubscription, "max_wildcards")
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
fn of_close(reason: CloseReason, peer: &Endpoint) -> Option<Failure> {
    use CloseReason as C;
    let is_link = !peer.is_client();
    let is_stranger = !peer.is_known();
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
        // `of_mqtt_fault` counts it, with its cause.
        C::ProtocolViolation if peer.kind.is_mqtt() => return None,
        // Expected before login: probes and port scanners use other protocols.
        C::ParseError | C::ProtocolViolation => ("protocol_violation", is_stranger),
        // Expected after login: a client with a short-lived JWT fetches a new one.
        C::UserExpired => ("user_expired", !is_stranger),
        C::AccountExpired => ("account_expired", false),
        C::AuthenticationTimeout => (LOGIN_LATE, false),
        C::AuthenticationFailure(fault) => {
            return Some(peer.failure_of_login(fault, LOGIN_REFUSED));
        }
        C::SignerGone => ("signing_key_removed", false),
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
        C::SignerGone => "the account removed the key that signed the user".to_owned(),
        _ => reason.to_string().to_lowercase(),
    };
    let wider = if reason == C::SignerGone {
        LOGIN_REFUSED
    } else {
        name
    };
    let reason = Reason::new(outcome_of_close(peer), name)
        .within(wider)
        .expected_if(is_expected);
    Some(Failure::new(reason, text))
}

/// The failure for an MQTT client that is closed for an unacceptable packet.
pub(super) fn of_mqtt_fault(peer: &Endpoint, why: &'static str) -> Failure {
    let reason = Reason::new(outcome_of_close(peer), "mqtt_protocol");
    Failure::new(reason, format!("MQTT: {why}"))
}

fn outcome_of_close(peer: &Endpoint) -> Outcome {
    if peer.is_known() {
        Outcome::Disconnected
    } else {
        Outcome::RefusedConnection
    }
}

impl Endpoint {
    /// Attributes `failure` to this peer.
    pub fn attribute_failure(&self, mut failure: Failure) -> Failure {
        let whom = &mut failure.whom;
        if let Some(party) = &self.party {
            whom.account = party.account().to_owned();
            whom.user = kept(party.user());
            whom.client = kept(party.program());
        }
        if whom.client.is_empty() {
            whom.client = self.address.host();
        }
        // Routes and gateways are not in the monitor's list of connections.
        failure.example.connection =
            (self.link.is_none() || self.party.is_some()).then_some(self.number);
        failure
    }

    /// Counts a failure that affected this peer.
    #[cold]
    pub(super) fn count(&self, failure: Failure, context: &mut Context<'_>) {
        context.router.charge(price::LOOK_UP);
        let failures = &mut context.requests.failures;
        failures.add(self.attribute_failure(failure), context.now);
    }

    /// The failure for a login that timed out during its check.
    pub(crate) fn failure_of_late_login(&self, fault: LoginFailure) -> Failure {
        self.failure_of_login(fault, LOGIN_LATE)
    }

    fn failure_of_login(&self, fault: LoginFailure, wider: &'static str) -> Failure {
        let (name, text) = fault.name_and_text();
        Failure::new(
            Reason::new(outcome_of_close(self), name).within(wider),
            text,
        )
    }

    /// The failure for the close of this connection, if it counts as one. `client` describes the
    /// peer. A `cause` is more precise than the reason, and takes precedence.
    pub fn failure_of_close(
        &self,
        reason: CloseReason,
        cause: Option<Failure>,
        client: Option<Description<'_>>,
        accounts: &Accounts,
    ) -> Option<Failure> {
        let mut failure = self.attribute_failure(cause.or_else(|| of_close(reason, self))?);
        if let Some(client) = client.filter(|_| !self.is_known()) {
            failure.whom.user = kept(client.user());
            if reason == CloseReason::MaximumAccountConnectionsExceeded {
                failure.whom.account = accounts.name(client.account()).to_owned();
            }
        }
        Some(failure)
    }
}
