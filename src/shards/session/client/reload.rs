//! Applies a new configuration to a connected client (nats-server's `reloadAuthorization`). *Off
//! the hot path.*
//!
//! Invariants
//! - A client receives either what the old configuration allows or what the new one allows, never a
//!   mixture. Forbidden subscriptions are ended first, and only then do the new permissions take
//!   effect. Until then, the client's input is not handled, and the old permissions stay in force,
//!   although its profile already has the new identity. While a changed password is being verified,
//!   its input is not handled either, and it keeps its old identity.
//! - A client that is still logging in is checked against the new configuration once it has sent
//!   its credentials.

use super::Client;
use super::login::{CheckPurpose, LoginStage};
use crate::session::close::CloseReason;
use crate::session::role::{Context, Handled};
use crate::session::settings::Settings;
use std::cmp::Reverse;
use std::sync::Arc;
use trunkline_base::cold::SortCold;
use trunkline_routing::auth::{
    Eviction, Identity, LoginFailure, Permissions, Rejection, ReloadVerdict,
};
use trunkline_routing::interest::SubscriptionId;

/// New permissions that have not taken effect.
#[derive(Debug)]
pub(super) struct PendingPermissions {
    permissions: Option<Arc<Permissions>>,
    /// Subscriptions that have not been checked yet. Some may have ended in the meantime.
    unchecked: Vec<SubscriptionId>,
}

/// Maximum number of subscriptions that are ended in sorted order. Sorting a million would block
/// the shard for too long.
const MAX_SORTED: usize = 4096;

impl Client {
    /// Applies the change from `old_settings` to those in the context.
    pub(super) fn apply_settings(
        &mut self,
        old_settings: &Settings,
        context: &mut Context<'_>,
    ) -> Handled {
        let kind = self.user.endpoint.kind;
        let was_stamped = self.user.member.rules.stamps_sender;
        self.user.refresh_limits(context.settings);
        if let Some(device) = &mut self.device {
            if !was_stamped && self.user.member.rules.stamps_sender {
                device.stamp_will(&self.user);
            }
            device.update_window(&mut self.user, context)?;
        }
        self.refresh_flow_rules(context);

        self.user.check_revocation(context)?;
        if old_settings.pinned_keys(kind) != context.settings.pinned_keys(kind) {
            self.user.check_pinned_key(context)?;
        }

        if self.intake.is_checking() {
            return Ok(());
        }
        if self.login.stage != LoginStage::Connected {
            return self.recheck_login_stage(context);
        }

        let directory = context.settings.directory(kind);
        let old_directory = old_settings.directory(kind);
        let verdict = self.user.with_login_attempt(context, |claim| {
            directory.reload_verdict(old_directory, &self.user.profile.identity, claim)
        });
        match verdict {
            ReloadVerdict::Unchanged => Ok(()),
            ReloadVerdict::Changed(identity) => self.update_identity(identity, context),
            ReloadVerdict::Reauthenticate => {
                self.authenticate_client(CheckPurpose::Revalidation, context)
            }
            ReloadVerdict::UserRemoved => Err(self.close_revoked("the user was removed")),
            ReloadVerdict::Evicted(eviction) => Err(self.evict(eviction, context)),
        }
    }

    /// Closes a client whose account no longer accepts its JWT.
    fn evict(&self, eviction: Eviction, context: &mut Context<'_>) -> CloseReason {
        match eviction {
            Eviction::Revoked => CloseReason::CredentialsRevoked,
            Eviction::SignerRemoved => CloseReason::SigningKeyRemoved,
            Eviction::AccountRemoved => CloseReason::AccountExpired,
            Eviction::BearerForbidden => {
                let detail = "Bearer User JWT not allowed".to_owned();
                let rejection = Rejection::Token(LoginFailure::InvalidToken, detail);
                self.user.reject(rejection, context)
            }
        }
    }

    /// Continues the session with `identity`, which may have different permissions.
    pub(super) fn update_identity(
        &mut self,
        identity: Identity,
        context: &mut Context<'_>,
    ) -> Handled {
        if identity.account != self.user.profile.identity.account {
            return Err(self.close_revoked("the user was removed"));
        }

        let old = std::mem::replace(&mut self.user.profile.identity, identity);
        self.login.expiry = self.user.login_expiry(context);
        context.requests.changed.push(self.user.endpoint.id);

        let permissions = self.user.profile.identity.permissions.clone();
        if old.permissions.as_ref().map(Arc::as_ptr) == permissions.as_ref().map(Arc::as_ptr) {
            return Ok(());
        }

        if let Some(permissions) = &permissions
            && self.has_forbidden_filter(permissions, context)
        {
            // MQTT has no way to end a single subscription, and the client would wait for messages
            // forever.
            return Err(self.close_revoked("a subscription is no longer allowed"));
        }

        let mut unchecked = Vec::new();
        if permissions.is_some() || self.user.has_grants() {
            unchecked.extend(self.user.member.subscriptions.ids());
        }
        if unchecked.len() <= MAX_SORTED {
            unchecked.sort_cold_by_key(|id| Reverse(*id));
        }
        self.pending_permissions = Some(Box::new(PendingPermissions {
            permissions,
            unchecked,
        }));
        self.apply_pending_permissions(context);
        Ok(())
    }

    /// Ends subscriptions that the new permissions forbid, checking at least one, and more as the
    /// budget allows. Returns whether the new permissions have taken effect. If not, the session
    /// stops handling input, and calls this again when it resumes.
    pub(super) fn apply_pending_permissions(&mut self, context: &mut Context<'_>) -> bool {
        let Some(mut pending) = self.pending_permissions.take() else {
            return true;
        };

        let permissions = match &pending.permissions {
            Some(permissions) => Arc::clone(permissions),
            None => Arc::new(Permissions::new(&Default::default())),
        };
        while let Some(id) = pending.unchecked.pop() {
            self.user.end_if_forbidden(id, &permissions, context);
            if context.router.is_spent() && !pending.unchecked.is_empty() {
                self.pending_permissions = Some(pending);
                self.intake.fall_behind();
                return false;
            }
        }

        let had_no_grants = self.user.has_been_without_grants();
        self.user.set_permissions(pending.permissions, context);
        if let Some(granted) = &mut self.user.granted
            && let Some(state) = &mut granted.grants
        {
            state.had_no_grants = had_no_grants;
        }
        context.router.interest.invalidate_all_answers();
        true
    }

    /// Applies a reload to a client that has not logged in. nats-server closes the connection if
    /// credentials are now required.
    fn recheck_login_stage(&mut self, context: &mut Context<'_>) -> Handled {
        let kind = self.user.endpoint.kind;
        let wants_credentials = context.settings.directory(kind).requires_credentials();
        match (self.login.stage, wants_credentials || kind.is_leaf()) {
            (LoginStage::AwaitingConnect, true) if self.user.member.subscriptions.is_empty() => {
                self.login.stage = LoginStage::Unauthorized;
                if self.liveness.is_open() {
                    let deadline = context.now.after(context.settings.auth_timeout(kind));
                    self.login.deadline = Some(deadline);
                }
            }
            (LoginStage::AwaitingConnect, true) => {
                return Err(self.user.reject(Rejection::Credentials(""), context));
            }
            (LoginStage::Unauthorized, false) => {
                self.login.stage = LoginStage::AwaitingConnect;
                self.login.deadline = None;
            }
            _ => {}
        }
        Ok(())
    }
}
