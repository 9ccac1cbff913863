//! A read-only view of a client for monitoring, the log, `$SYS` and other clients' services.

use super::connected_user::ConnectedUser;
use super::intake::Intake;
use super::liveness::Liveness;
use super::record::ConnectionRecord;
use super::route::Route;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId};
use trunkline_base::log::Line;
use trunkline_base::peer_address::PeerAddress;
use trunkline_configuration::model;
use trunkline_routing::auth::Identity;
use trunkline_routing::interest::CacheHint;
use trunkline_routing::interest::SubscriptionId;
use trunkline_routing::router::{Outboxes, Traffic};

/// A view that borrows a client's state, and computes each value on demand.
#[derive(Clone, Copy, Debug)]
pub struct ClientView<'a> {
    pub(super) user: &'a ConnectedUser,
    pub(super) intake: &'a Intake,
    pub(super) liveness: &'a Liveness,
    /// When the client last published, subscribed, or sent `CONNECT`.
    pub(super) active_at: &'a MonoTime,
    /// The link of a leaf node, whose statistics replace those of its user.
    pub(super) link: Option<&'a Route>,
}

impl<'a> ClientView<'a> {
    /// The cached routing result for the subject of the client's last message.
    pub fn cache_hint(self) -> CacheHint {
        self.user.member.cache_hint
    }

    pub fn id(self) -> ConnectionId {
        self.user.endpoint.id
    }

    pub fn number(self) -> ClientNumber {
        self.user.endpoint.number
    }

    pub fn address(self) -> &'a PeerAddress {
        &self.user.endpoint.address
    }

    pub fn account(self) -> AccountId {
        self.user.member.rules.account
    }

    /// The authenticated user, or the one that the client claims to be.
    pub fn user(self) -> &'a str {
        self.user.profile.user()
    }

    pub fn is_leaf(self) -> bool {
        self.user.endpoint.kind.is_leaf()
    }

    pub fn has_nkey(self) -> bool {
        self.user.profile.has_nkey()
    }

    /// The name from `CONNECT`.
    pub fn name(self) -> &'a str {
        &self.user.profile.options.name
    }

    /// The client ID of an MQTT client.
    pub fn mqtt_client(self) -> Option<&'a str> {
        self.user.endpoint.kind.is_mqtt().then(|| self.name())
    }

    pub fn language(self) -> &'a str {
        &self.user.profile.options.lang
    }

    pub fn version(self) -> &'a str {
        &self.user.profile.options.version
    }

    pub fn started_at(self) -> MonoTime {
        self.user.endpoint.started_at
    }

    /// The time of the last activity other than pings.
    pub fn active_at(self, outboxes: &Outboxes) -> MonoTime {
        let delivered_at = outboxes.delivered_at(self.user.endpoint.id.slot);
        delivered_at.map_or(*self.active_at, |at| at.max(*self.active_at))
    }

    /// Zero if unknown.
    pub fn round_trip(self) -> Duration {
        self.link
            .map_or(self.user.endpoint.round_trip, Route::round_trip)
    }

    /// Messages that the client has published.
    pub fn received(self) -> Traffic {
        self.link
            .map_or(self.user.member.published, Route::received)
    }

    /// How often the client was paused because a receiver of its messages was slow.
    pub fn pause_count(self) -> u64 {
        self.intake.pause_count()
    }

    pub fn subscription_count(self) -> usize {
        let client_count = self.user.member.subscriptions.len();
        self.link.map_or(client_count, Route::subscription_count)
    }

    /// The client's subscriptions, in arbitrary order.
    pub fn subscriptions(self) -> impl Iterator<Item = SubscriptionId> {
        self.user.member.subscriptions.ids()
    }

    /// The configured permissions. `None` allows everything.
    pub fn permissions(self) -> Option<&'a model::Permissions> {
        let granted = self.user.granted.as_deref()?;
        Some(granted.permissions().definition())
    }

    pub fn identity(self) -> &'a Identity {
        &self.user.profile.identity
    }

    /// A log line about this client.
    pub fn log_line(self, text: &str) -> Line {
        self.user.endpoint.log_line(text)
    }

    /// A snapshot of the client and its outbox.
    pub fn snapshot(self, outboxes: &Outboxes) -> ConnectionRecord {
        let slot = self.user.endpoint.id.slot;
        ConnectionRecord {
            id: self.id(),
            number: self.number(),
            origin: self.address().clone(),
            is_leaf: self.is_leaf(),
            protocol: self.user.endpoint.protocol(),
            account: self.account(),
            user: self.user().into(),
            has_nkey: self.has_nkey(),
            token_user: self
                .user
                .profile
                .token_user()
                .map(|user| (Arc::clone(user), self.user.profile.displayable_jwt().into())),
            name: self.name().into(),
            language: self.language().into(),
            version: self.version().into(),
            started_at: self.started_at(),
            active_at: self.active_at(outboxes),
            rtt: self.round_trip(),
            pending_bytes: outboxes.pending(slot),
            send_queue_bytes: 0,
            unanswered_pings: self.liveness.unanswered_pings(),
            received: self.received(),
            sent: outboxes.traffic(slot),
            stalls: self.pause_count(),
            dropped: outboxes.dropped(slot),
            subscriptions: self.subscription_count(),
            tls: self.user.profile.tls().cloned().map(Box::new),
        }
    }
}
