//! The user of a connection: its identity, permissions, and state in its account.
//!
//! Every client role has one, through which it publishes and subscribes with all checks applied.

mod classify;
mod effects;
mod events;
mod grants;
mod message_trace;
mod mqtt_publish;
mod publish;
mod publish_batch;
mod qualified;
mod stamps;
mod stream_requests;
mod subscribe;

use super::close::CloseReason;
use super::endpoint::Endpoint;
use super::member::{Member, SessionLimits};
use super::permissions::PermissionCache;
use super::profile::Profile;
use super::role::{CloseInfo, Context, Handled};
use super::settings::Settings;
use super::status::ServerStatus;
use events::AccountChange;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ConnectionId};
use trunkline_base::log::Level;
use trunkline_base::subject::user_inbox;
use trunkline_protocols::events::client_info::{ClientInfo, Detail};
use trunkline_protocols::events::rfc3339;
use trunkline_protocols::protocol::reply::{ErrorReply, quoted};
use trunkline_routing::auth::{Identity, LoginAttempt, Permissions, Rejection};
use trunkline_routing::interest::{CacheHint, SubscriptionId};

pub(super) use mqtt_publish::{PublishBlocked, is_reserved_reply};
pub(super) use stamps::needs_no_stamp;

#[derive(Debug)]
pub(crate) struct ConnectedUser {
    pub(super) endpoint: Endpoint,
    pub(super) profile: Profile,
    pub(super) member: Member,
    /// The user's permissions, with cached decisions. `None` allows everything.
    pub(super) granted: Option<Box<PermissionCache>>,
}

impl ConnectedUser {
    /// A user that has not logged in.
    pub(super) fn new(endpoint: Endpoint, settings: &Settings) -> ConnectedUser {
        ConnectedUser {
            endpoint,
            profile: Profile::default(),
            member: Member::new(SessionLimits::new(AccountId::GLOBAL, settings)),
            granted: None,
        }
    }

    pub(super) fn account(&self) -> AccountId {
        self.member.rules.account
    }

    /// Whether both the client and the server have enabled headers.
    #[inline]
    pub(super) fn supports_headers(&self, settings: &Settings) -> bool {
        self.profile.options.headers && settings.headers
    }

    pub(super) fn log_error(&self, text: &str, context: &mut Context<'_>) {
        context.log.add(Level::Error, self.endpoint.log_line(text));
    }

    /// Calls `f` with the client's credentials, for a query to the user directory.
    pub(super) fn with_login_attempt<T>(
        &self,
        context: &Context<'_>,
        f: impl FnOnce(&LoginAttempt<'_>) -> T,
    ) -> T {
        let directory = context.settings.directory(self.endpoint.kind);
        let now = context.status.wall.at(context.now);
        self.profile
            .with_login_attempt(&self.endpoint, directory, now, f)
    }

    /// Reapplies the current limits of the account, the server and the user JWT.
    pub(super) fn refresh_limits(&mut self, settings: &Settings) {
        self.member.rules = SessionLimits::new(self.account(), settings);
        if let Some(user) = self.profile.token_user() {
            self.member.rules.apply_user_limits(user);
        }
        self.reserve_stamp_bytes(settings);

        // New imports and mappings may route subjects differently, so drop the passes (cached
        // authorizations of subjects).
        if let Some(granted) = &mut self.granted {
            granted.forget_passes();
        }
        self.find_jetstream_aliases(settings);
    }

    fn find_jetstream_aliases(&mut self, settings: &Settings) {
        let account = self.account();
        if let Some(granted) = &mut self.granted
            && granted.permissions().hides_stored_subjects()
        {
            granted.jetstream_aliases =
                crate::grants::jetstream_aliases(&settings.accounts, account);
        }
    }

    /// When the user must be disconnected because a JWT expires, and the close reason.
    pub(super) fn login_expiry(&self, context: &Context<'_>) -> (MonoTime, CloseReason) {
        let Some(user) = self.profile.token_user() else {
            return (MonoTime::NEVER, CloseReason::UserExpired);
        };

        let now = context.status.wall.at(context.now);
        let to_deadline = |end: Duration| match end {
            Duration::MAX => MonoTime::NEVER,
            end => context.now.after(end.saturating_sub(now)),
        };
        if user.account_expires_at < user.expires_at {
            (
                to_deadline(user.account_expires_at),
                CloseReason::AccountExpired,
            )
        } else {
            (to_deadline(user.expires_at), CloseReason::UserExpired)
        }
    }

    /// Binds the client to `identity`.
    pub(super) fn set_identity(
        &mut self,
        identity: Identity,
        context: &mut Context<'_>,
    ) -> Handled {
        self.set_permissions(identity.permissions.clone(), context);
        let account = identity.account;
        self.profile.identity = identity;
        self.join_account(account, context)?;
        self.find_jetstream_aliases(context.settings);
        Ok(())
    }

    /// Moves the client to an account.
    fn join_account(&mut self, account: AccountId, context: &mut Context<'_>) -> Handled {
        self.leave_account(context);
        self.member.is_leaf = self.endpoint.kind.is_leaf();
        if !self.member.join(account, context.settings) {
            return Err(self.reject_over_account_limit(context));
        }

        if let Some(user) = self.profile.token_user() {
            self.member.rules.apply_user_limits(user);
        }
        self.reserve_stamp_bytes(context.settings);
        if self.member.is_counted {
            events::report_account_change(self, AccountChange::Joined, context);
        }
        Ok(())
    }

    fn leave_account(&mut self, context: &mut Context<'_>) {
        if self.member.leave(context.settings) {
            events::report_account_change(self, AccountChange::Left, context);
        }
    }

    /// Fails if the client or its subscriptions exceed the current limits.
    pub(super) fn enforce_limits(&mut self, context: &mut Context<'_>) -> Handled {
        // When a JWT lowers the limit, the newest clients are closed. No shard knows which those
        // are, so the system services choose them.
        let is_evicted_by_system = context.settings.system.is_some()
            && context.settings.options.trust().is_some()
            && !self.member.is_leaf;
        if !is_evicted_by_system && self.member.leave_if_over_limit(context.settings) {
            events::report_account_change(self, AccountChange::Left, context);
            return Err(self.reject_over_account_limit(context));
        }

        let max = self.member.rules.subscriptions_max.unwrap_or(usize::MAX);
        let subscriptions = &mut self.member.subscriptions;
        if subscriptions.len() > max {
            subscriptions.end_all_exhausted(&self.endpoint, context);
        }
        if subscriptions.len() > max {
            return Err(self.reject_subscriptions(context));
        }
        Ok(())
    }

    /// Logs that the client has reached or exceeded its subscription limit.
    #[cold]
    pub(super) fn reject_subscriptions(&self, context: &mut Context<'_>) -> CloseReason {
        self.log_error("maximum subscriptions exceeded", context);
        CloseReason::MaximumSubscriptionsExceeded
    }

    /// Publishes the connect event.
    pub(super) fn report_connected(&self, context: &mut Context<'_>) {
        events::report_connected(self, context);
    }

    /// Leaves the account and publishes the disconnect event, before the connection is closed.
    pub(super) fn leave(&mut self, close_info: CloseInfo<'_>, context: &mut Context<'_>) {
        // A JWT's permissions are freed with their connection, and there may be thousands of them,
        // so charge for that.
        if self.profile.token_user().is_some()
            && let Some(granted) = &self.granted
        {
            let size = granted.permissions().size();
            context.router.charge(size * cost::PERMISSION_FREED);
        }

        self.set_permissions(None, context);
        self.leave_account(context);
        events::report_disconnected(self, close_info, context);
    }

    /// Replaces the client's permissions. If it has subscriptions, cached routing results become
    /// stale.
    pub(super) fn set_permissions(
        &mut self,
        permissions: Option<Arc<Permissions>>,
        context: &mut Context<'_>,
    ) {
        if permissions.is_none() && self.granted.is_none() {
            return;
        }
        self.set_delivery_filter(permissions.as_ref(), context);
        self.granted = permissions.map(|permissions| Box::new(PermissionCache::new(permissions)));
        self.find_jetstream_aliases(context.settings);
    }

    /// Configures the router's delivery filtering for these permissions.
    fn set_delivery_filter(
        &self,
        permissions: Option<&Arc<Permissions>>,
        context: &mut Context<'_>,
    ) {
        let slot = self.endpoint.id.slot;
        let interest = &mut context.router.interest;

        // The router checks grants on delivery. They may give the user's inboxes an alias, which
        // changes the imports that its subscriptions match.
        let with_grants = permissions.filter(|permissions| permissions.grants().is_some());
        let had_aliases = interest.has_inbox_aliases(slot);
        interest.set_delivery_permissions(slot, with_grants.cloned());
        if with_grants.is_some() && interest.has_inbox_aliases(slot) != had_aliases {
            for id in self.member.subscriptions.ids() {
                context.router.refresh_imports(id);
            }
        }

        // Deliveries to a leaf node are filtered by its link's own rules.
        let denied = match permissions {
            Some(permissions) if !self.endpoint.kind.is_leaf() => permissions.denied_subjects(),
            _ => None,
        };
        context
            .router
            .interest
            .set_denied_subjects(slot, denied.cloned());

        let may_respond = permissions.is_some_and(|permissions| permissions.responses().is_some());
        context.router.watch_replies(slot, may_respond);
    }

    /// Reattaches the user after the client migrated to this shard, with a new ID and new
    /// subscription IDs.
    pub(super) fn finish_migration(
        &mut self,
        id: ConnectionId,
        subscriptions: &[SubscriptionId],

        context: &mut Context<'_>,
    ) {
        self.endpoint.id = id;
        self.member.cache_hint = CacheHint::default();
        let interest = &context.router.interest;
        self.member.subscriptions.renumber(subscriptions, interest);
        if let Some(granted) = &self.granted {
            self.set_delivery_filter(Some(granted.shared_permissions()), context);
            if granted.permissions().denied_subjects().is_some() {
                context.router.interest.invalidate_all_answers();
            }
        }
    }

    /// Rejects inconsistent `CONNECT` options, and logs the error that the client will receive.
    #[cold]
    pub(super) fn reject_options(
        &self,
        reason: CloseReason,
        context: &mut Context<'_>,
    ) -> CloseReason {
        if let Some(error_reply) = reason.error_reply() {
            self.log_error(&error_reply.text(), context);
        }
        reason
    }

    /// Rejects the client because its account has too many connections.
    #[cold]
    fn reject_over_account_limit(&self, context: &mut Context<'_>) -> CloseReason {
        let text = "maximum account active connections exceeded";
        let account = self.account();
        self.endpoint.log_once_for_account(text, account, context);
        CloseReason::MaximumAccountConnectionsExceeded
    }

    /// Rejects the client for wrong credentials.
    #[cold]
    pub(super) fn reject_credentials(
        &self,
        rejection: Rejection,
        context: &mut Context<'_>,
    ) -> CloseReason {
        let reason = close_reason_for(&rejection).to_string();
        events::report_rejected_in_account(self, self.account(), &reason, context);
        self.reject(rejection, context)
    }

    /// Rejects a client that an auth callout did not admit. The reason is reported in the service's
    /// `account`.
    #[cold]
    pub(super) fn reject_by_callout(
        &self,
        rejection: Rejection,
        account: AccountId,
        context: &mut Context<'_>,
    ) -> CloseReason {
        let detail = format!("{:.1200}", rejection.to_string());
        let line = self.endpoint.log_line(&detail);
        context.log.add(Level::Warn, line);
        events::report_rejected_in_account(self, account, &detail, context);

        match rejection {
            Rejection::ProxyRequired => self.reject(rejection, context),
            _ => {
                // The cause has already been logged.
                self.reject(Rejection::Credentials(""), context);
                CloseReason::AuthenticationFailure(rejection.failure())
            }
        }
    }

    /// Logs why the client is rejected. The reason is not sent to the client.
    #[cold]
    pub(super) fn reject(&self, rejection: Rejection, context: &mut Context<'_>) -> CloseReason {
        let reason = close_reason_for(&rejection);
        events::report_rejected(self, reason, context);

        match &rejection {
            Rejection::Credentials("") => {}
            Rejection::Forbidden(_, detail) => self.log_error(detail, context),
            other => context
                .log
                .debug(|| self.endpoint.log_line(&other.to_string())),
        }

        let user = self.profile.claimed_user();
        let suffix = user.map_or_else(String::new, |user| format!(" - {user}"));
        self.log_error(&format!("authentication error{suffix}"), context);
        reason
    }

    /// Closes the connection if its certificate's key is not pinned.
    ///
    /// nats-server intends to do this after a reload too, but compares with the old pins.
    pub(super) fn check_pinned_key(&self, context: &mut Context<'_>) -> Handled {
        let pinned = context.settings.pinned_keys(self.endpoint.kind);
        let (Some(pinned), Some(tls)) = (pinned, self.profile.tls()) else {
            return Ok(());
        };

        let leaf_cert = tls.peer.first();
        if leaf_cert.is_some_and(|leaf_cert| pinned.contains(&leaf_cert.key_sha256)) {
            return Ok(());
        }

        let line = self
            .endpoint
            .log_line("Disconnected due to pinned certs reload");
        context.log.add(Level::Info, line);
        Err(CloseReason::TlsHandshakeFailure)
    }

    /// Ends a subscription that `permissions` forbid.
    pub(super) fn end_if_forbidden(
        &mut self,
        id: SubscriptionId,
        permissions: &Permissions,
        context: &mut Context<'_>,
    ) {
        let steps = permissions.subscribe_check_cost();
        context.router.charge(cost::LOOKUP + steps);

        let interest = &context.router.interest;
        // The subscription may have had its last delivery in the meantime, and its ID may have been
        // reused. A reused ID cannot belong to this client, because its input is not being handled.
        let is_own = |(_, slot)| slot == self.endpoint.id.slot;
        if !interest.subscriptions_in(id..id + 1).any(is_own) {
            return;
        }

        let pattern = interest.pattern_of_subscription(id).1;
        let queue = interest.queue_of(id);
        let unqualified = user_inbox::unqualified(pattern);
        let pattern = unqualified.as_deref().unwrap_or(pattern);
        if permissions.may_subscribe(pattern, queue) {
            if permissions.grants().is_some() != self.has_grants() && !self.endpoint.kind.is_mqtt()
            {
                self.rename_inbox(id, permissions.grants(), context);
            }
            return;
        }

        // Copy what the error names, because ending the subscription frees it.
        let subject = pattern.to_vec();
        let queue = queue.to_vec();
        let sid = interest.subscription(id).sid.clone();
        let sid = sid.as_slice();
        let traced = Some(&self.endpoint);
        self.member.subscriptions.end(id, traced, context);

        let error = ErrorReply::SubscriptionRevoked {
            subject: &subject,
            queue: &queue,
            sid,
        };
        self.endpoint.send_error(&error, context);

        let queue_suffix = match &*queue {
            b"" => String::new(),
            queue => format!(" using queue {}", quoted(queue)),
        };
        let subject = quoted(&subject);
        let sid = quoted(sid);
        let user = self.profile.authenticated_user();
        let text =
            format!("Removed sub {subject}{queue_suffix} (sid {sid}) for {user} - not authorized");
        context.log.add(Level::Info, text);
    }

    /// Describes the client for services and events.
    pub(super) fn info(
        &self,
        detail: Detail,
        settings: &Settings,
        status: &ServerStatus,
    ) -> ClientInfo {
        let nanos = self.endpoint.round_trip.as_nanos();
        let basic = ClientInfo {
            account: settings.accounts.name(self.account()).to_owned(),
            round_trip_nanos: u64::try_from(nanos).unwrap_or(u64::MAX),
            ..ClientInfo::default()
        };
        if detail == Detail::Minimal {
            return basic;
        }

        let token_user = self.profile.token_user();
        let issuer_key = match token_user {
            Some(user) => user.issuer().to_owned(),
            None if self.profile.has_nkey() => basic.account.clone(),
            None => String::new(),
        };

        let endpoint = &self.endpoint;
        let options = &self.profile.options;
        let alternates = settings.options.gateway.iter().flat_map(|gateway| {
            let names = gateway.gateways.iter().map(|other| &other.name);
            names.filter(|name| **name != gateway.name).cloned()
        });

        ClientInfo {
            start: rfc3339(status.wall.at(endpoint.started_at)),
            host: endpoint.address.host(),
            id: endpoint.number.0,
            user: self.profile.user().to_owned(),
            name: options.name.to_string(),
            lang: options.lang.to_string(),
            version: options.version.to_string(),
            server: settings.info.server_name.clone(),
            cluster: settings.info.topology.cluster.clone(),
            alternates: alternates.collect(),
            jwt: self.profile.displayable_jwt().to_owned(),
            issuer_key,
            name_tag: token_user.map_or_else(String::new, |user| user.name.to_string()),
            tags: token_user.map_or_else(Vec::new, |user| user.tags.clone()),
            kind: endpoint.peer_kind_name().to_owned(),
            client_type: endpoint.protocol().to_owned(),
            client_id: if endpoint.kind.is_mqtt() {
                options.name.to_string()
            } else {
                String::new()
            },
            ..basic
        }
    }
}

fn close_reason_for(rejection: &Rejection) -> CloseReason {
    match rejection {
        Rejection::Credentials(_)
        | Rejection::Token(..)
        | Rejection::Forbidden(..)
        | Rejection::NoAccount { .. } => CloseReason::AuthenticationFailure(rejection.failure()),
        Rejection::ProxyNotTrusted => CloseReason::ProxyNotTrusted,
        Rejection::ProxyRequired => CloseReason::ProxyRequired,
    }
}
