//! Applies a new configuration to a connected client (nats-server's `reloadAuthorization`). *Off
//! the hot path.*
//!
//! Invariants
//! - A client receives either what the old configuration allows or what the new one allows, never a
//!   mixture. Forbidden subscriptions are ended first, and only then do the new permissions take
//!   effect. Until then, the client's input is not handled, and it keeps its old identity. The same
//!   holds while a changed password is being verified.
//! - A client that is still logging in is checked against the new configuration once it has sent
//!   its credentials.

use super::Client;
use super::login::{Purpose, Stage};
use super::mqtt::device_of;
use crate::session::close::CloseReason;
use crate::session::role::{Context, Handled};
use crate::session::settings::Settings;
use std::cmp::Reverse;
use std::sync::Arc;
use trunkline_base::cold::SortCold;
use trunkline_routing::auth::{
    Eviction, Identity, LoginFailure, Permissions, Refusal, ReloadVerdict,
};
use trunkline_routing::interest::SubscriptionId;

/// New permissions that have not taken effect.
#[derive(Debug)]
pub(super) struct Revision {
    permissions: Option<Arc<Permissions>>,
    /// Subscriptions that have not been checked yet. Some may have ended in the meantime.
    unseen: Vec<SubscriptionId>,
    /// Whether a surviving subscription overlaps a denied subject.
    hides_shown: bool,
}

/// Maximum number of subscriptions that are ended in sorted order. Sorting a million would block
/// the shard for too long.
const SORTED_MAX: usize = 4096;

impl Client {
    /// Applies the change from `old_settings` to those in the context.
    pub(super) fn take_settings(
        &mut self,
        before: &Settings,
        context: &mut Context<'_>,
    ) -> Handled {
        let kind = self.user.endpoint.kind;
        let was_stamped = self.user.member.rules.stamps_sender;
        self.user.renew_rules(context.settings);
        if kind.is_mqtt() && !was_stamped && self.user.member.rules.stamps_sender {
            device_of(&mut self.device).stamp_will(&self.user);
        }
        if self.device.is_some() {
            device_of(&mut self.device).renew_window(&mut self.user, context)?;
        }
        self.renew_flow_rules(context);
        self.user.check_revocation(context)?;
        if before.pinned_keys(kind) != context.settings.pinned_keys(kind) {
            self.user.check_pinned_key(context)?;
        }
        if self.intake.is_checking() {
            return Ok(());
        }
        if self.login.stage != Stage::Connected {
            return self.reconsider_login(context);
        }
        let directory = context.settings.directory(kind);
        let verdict = self.user.claim(context, |claim| {
            directory.reload_verdict(before.directory(kind), &self.user.profile.identity, claim)
        });
        match verdict {
            ReloadVerdict::Same => Ok(()),
            ReloadVerdict::Changed(identity) => self.stay_as(identity, context),
            ReloadVerdict::Unproven => self.prove(Purpose::Confirmation, context),
            ReloadVerdict::Gone => Err(self.dismiss("the user was removed")),
            ReloadVerdict::Evicted(why) => Err(self.evict(why, context)),
        }
    }

    /// Closes a client whose account no longer accepts its JWT.
    fn evict(&self, why: Eviction, context: &mut Context<'_>) -> CloseReason {
        match why {
            Eviction::Revoked => CloseReason::CredentialsRevoked,
            Eviction::SignerGone => CloseReason::SignerGone,
            Eviction::AccountGone => CloseReason::AccountExpired,
            Eviction::BearerForbidden => {
                let detail = "Bearer User JWT not allowed".to_owned();
                self.user
                    .refuse(Refusal::Token(LoginFailure::InvalidToken, detail), context)
            }
        }
    }

    /// Continues the session with `identity`, which may have different permissions.
    pub(super) fn stay_as(&mut self, identity: Identity, context: &mut Context<'_>) -> Handled {
        if identity.account != self.user.profile.identity.account {
            return Err(self.dismiss("the user was removed"));
        }
        let before = std::mem::replace(&mut self.user.profile.identity, identity);
        self.login.ends = self.user.end(context);
        context.requests.changed.push(self.user.endpoint.id);
        let permissions = self.user.profile.identity.permissions.clone();
        let is_same = match (&before.permissions, &permissions) {
            (None, None) => true,
            (Some(before), Some(now)) => Arc::ptr_eq(before, now),
            _ => false,
        };
        if is_same {
            return Ok(());
        }
        if permissions
            .as_deref()
            .is_some_and(|it| self.loses_filter(it, context))
        {
            // MQTT has no way to end a single subscription, and the client would wait for messages
            // forever.
            return Err(self.dismiss("a subscription is no longer allowed"));
        }
        let mut unseen = Vec::new();
        if permissions.is_some() || self.user.has_grants() {
            unseen.extend(self.user.member.subscriptions.ids());
        }
        if unseen.len() <= SORTED_MAX {
            unseen.sort_cold_by_key(|id| Reverse(*id));
        }
        self.revision = Some(Box::new(Revision {
            permissions,
            unseen,
            hides_shown: false,
        }));
        self.revise(context);
        Ok(())
    }

    /// Ends subscriptions that the new permissions forbid, checking at least one, and more as the
    /// budget allows. Returns whether the new permissions have taken effect. If not, the session
    /// stops handling input, and calls this again when it resumes.
    pub(super) fn revise(&mut self, context: &mut Context<'_>) -> bool {
        let Some(mut revision) = self.revision.take() else {
            return true;
        };
        let unlimited = || Arc::new(Permissions::new(&Default::default()));
        let permissions = revision.permissions.clone().unwrap_or_else(unlimited);
        while let Some(id) = revision.unseen.pop() {
            revision.hides_shown |= self.user.end_if_forbidden(id, &permissions, context);
            if context.router.is_spent() && !revision.unseen.is_empty() {
                self.revision = Some(revision);
                self.intake.fall_behind();
                return false;
            }
        }
        self.user.take_permissions(revision.permissions, context);
        if revision.hides_shown {
            self.user.hide_shown(context);
        }
        context.router.interest.invalidate_all_answers();
        true
    }

    /// Applies a reload to a client that has not logged in. nats-server closes the connection if
    /// credentials are now required.
    fn reconsider_login(&mut self, context: &mut Context<'_>) -> Handled {
        let kind = self.user.endpoint.kind;
        let wants_credentials = context.settings.directory(kind).wants_credentials();
        match (self.login.stage, wants_credentials || kind.is_leaf()) {
            (Stage::Unconnected, true) if self.user.member.subscriptions.is_empty() => {
                self.login.stage = Stage::Unauthorized;
                if self.liveness.is_open() {
                    let deadline = context.now.after(context.settings.auth_timeout(kind));
                    self.login.deadline = Some(deadline);
                }
            }
            (Stage::Unconnected, true) => {
                return Err(self.user.refuse(Refusal::Credentials(""), context));
            }
            (Stage::Unauthorized, false) => {
                self.login.stage = Stage::Unconnected;
                self.login.deadline = None;
            }
            _ => {}
        }
        Ok(())
    }
}
