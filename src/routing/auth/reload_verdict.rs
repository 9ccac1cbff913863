//! The effect of a reload on an authenticated client (nats-server's `reloadAuthorization`).
//!
//! | the client's user | the client |
//! |---|---|
//! | is unchanged | is unaffected |
//! | has new permissions | gets them |
//! | has other passwords | must have sent one of them in its `CONNECT` |
//! | is removed, or in another account | is closed without an error, and reconnects |
//!
//! nats-server reauthenticates every client on each reload. It repeats bcrypt comparisons, and
//! closes clients without credentials as well as clients that sent a name when no user list is
//! configured. Trunkline leaves a client alone if its user has not changed.

use super::directory::{Directory, LoginAttempt, LoginRules};
use super::identity::{Identity, PermissionSource, UserName};
use super::permissions::Permissions;
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_base::ids::AccountId;

/// What happens to a client after a reload.
#[derive(Debug)]
pub enum ReloadVerdict {
    /// The client is unaffected.
    Unchanged,
    /// The client continues with this identity.
    Changed(Identity),
    /// The client's user no longer exists, or has become a different user.
    UserRemoved,
    /// The client's `CONNECT` must be authenticated again.
    Reauthenticate,
    /// The client's account no longer accepts its token.
    Evicted(Eviction),
}

/// Why an account no longer accepts a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    Revoked,
    /// The account requires its users to sign a nonce.
    BearerForbidden,
    /// The account has removed or changed the signing key of the token.
    SignerRemoved,
    /// The server no longer knows the account.
    AccountRemoved,
}

impl Directory {
    /// The accounts with users that were removed or changed since `previous`. Clients of other
    /// accounts would get [`ReloadVerdict::Unchanged`]. Returns `None` if the authentication mode
    /// changed, which affects all clients.
    pub fn accounts_changed_since(&self, previous: &Directory) -> Option<BTreeSet<AccountId>> {
        if let (LoginRules::Operator(current), LoginRules::Operator(previous)) =
            (&self.rules, &previous.rules)
        {
            return current.accounts_changed_since(previous);
        }

        // A new configured user may have the same name as an OIDC user in any account, so all
        // clients must be checked.
        if previous.oidc.is_some() {
            return None;
        }
        let (Some(users), Some(old_users)) = (self.rules.users(), previous.rules.users()) else {
            let is_same = self.rules.admits_same_clients(&previous.rules);
            return is_same.then(BTreeSet::new);
        };

        let mut changed = BTreeSet::new();
        for old in old_users.iter() {
            let current = old.identity.name.as_ref().and_then(|name| users.get(name));
            if current.is_none_or(|current| !Arc::ptr_eq(current, old)) {
                changed.insert(old.identity.account);
            }
        }
        Some(changed)
    }

    /// Re-evaluates a client that logged in as `identity` under the directory `previous`.
    pub fn reload_verdict(
        &self,
        previous: &Directory,
        identity: &Identity,
        attempt: &LoginAttempt<'_>,
    ) -> ReloadVerdict {
        let used_proxy = previous.claims_proxy(attempt.connect);
        if used_proxy && self.dropped_any_proxy(previous) {
            return ReloadVerdict::Reauthenticate;
        }

        // A user with a token is evaluated by the rules that admitted it.
        if let Some(UserName::Token(user)) = &identity.name {
            if user.permission_source == PermissionSource::OidcRule {
                return self.oidc_verdict(previous, identity, attempt);
            }
            if let LoginRules::Operator(current) = &self.rules
                && let LoginRules::Operator(previous) = &previous.rules
            {
                return current.reload_verdict(previous, identity, user);
            }
            if let Some(callout) = &self.callout {
                return callout.reload_verdict(identity, user);
            }
        }

        if self.rules.admits_same_clients(&previous.rules)
            && self.proxy_required == previous.proxy_required
        {
            return ReloadVerdict::Unchanged;
        }

        if self
            .rules
            .keeps_single_user(&attempt.connect.user, &previous.rules)
        {
            return ReloadVerdict::Reauthenticate;
        }

        // Find the client's user in the new configuration.
        let Some(claimed) = claimed_name(identity, attempt) else {
            return ReloadVerdict::Reauthenticate;
        };
        let Some(user) = self.rules.user(&claimed) else {
            return ReloadVerdict::UserRemoved;
        };
        if user.identity.account != identity.account {
            return ReloadVerdict::UserRemoved;
        }

        let Some(old_user) = previous.rules.user(&claimed) else {
            return ReloadVerdict::Reauthenticate;
        };
        if Arc::ptr_eq(old_user, user) {
            return ReloadVerdict::Unchanged;
        }

        // The login stays valid if its credentials still do, and it meets the user's new
        // restrictions. These are the restrictions that `authenticate_user` checks.
        let meets_restrictions = user.config.allows_connection_type(attempt.connection_type)
            && !self.lacks_certificate_for(user)
            && (!user.config.proxy_required || used_proxy);
        if user.config.credentials != old_user.config.credentials || !meets_restrictions {
            return ReloadVerdict::Reauthenticate;
        }
        ReloadVerdict::Changed(self.deny_callout_requests(user.identity.clone()))
    }

    /// Applies the new rules to the token's claims. If the provider changed, the token is verified
    /// again.
    fn oidc_verdict(
        &self,
        previous: &Directory,
        identity: &Identity,
        attempt: &LoginAttempt<'_>,
    ) -> ReloadVerdict {
        let [current_token, old_token] =
            [self, previous].map(|directory| directory.oidc.as_ref()?.find_token(attempt.connect));
        let Some(current_token) = current_token else {
            return ReloadVerdict::UserRemoved;
        };
        if old_token.is_none_or(|old_token| old_token.to_check() != current_token.to_check()) {
            return ReloadVerdict::Reauthenticate;
        }
        let Ok(mut updated) = self.oidc_identity(&current_token, attempt) else {
            return ReloadVerdict::UserRemoved;
        };

        // Keep the existing `Arc` if the permissions are unchanged.
        let old = identity.permissions.as_deref().map(Permissions::definition);
        if updated.permissions.as_deref().map(Permissions::definition) == old {
            updated.permissions.clone_from(&identity.permissions);
        }
        ReloadVerdict::Changed(updated)
    }
}

/// Returns the client's user name or, if it has none, the name or nkey in its `CONNECT`.
fn claimed_name(identity: &Identity, attempt: &LoginAttempt<'_>) -> Option<UserName> {
    if identity.name.is_some() {
        return identity.name.clone();
    }
    match (&*attempt.connect.nkey, &*attempt.connect.user) {
        ("", "") => None,
        ("", user) => Some(UserName::User(user.into())),
        (nkey, _) => Some(UserName::Nkey(nkey.into())),
    }
}
