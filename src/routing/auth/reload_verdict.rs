//! The effect of a reload on an authenticated client (nats-server's `reloadAuthorization`).
//!
//! | the client's user | the client |
//! |---|---|
//! | is unchanged | is unaffected |
//! | has new permissions | gets them |
//! | has a new password | must have sent the new one in its `CONNECT` |
//! | is removed, or in another account | is closed without an error, and reconnects |
//!
//! nats-server reauthenticates every client on each reload. It repeats bcrypt comparisons, and
//! closes clients without credentials as well as clients that sent a name when no user list is
//! configured. Trunkline leaves a client alone if its user has not changed.

use super::directory::{Claim, Directory, LoginRules, User};
use super::identity::{Identity, Name, PermissionSource};
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_base::ids::AccountId;

/// What happens to a client after a reload.
#[derive(Debug)]
pub enum ReloadVerdict {
    /// The client is unaffected.
    Same,
    /// The client continues with this identity.
    Changed(Identity),
    /// The client's user no longer exists, or has become a different user.
    Gone,
    /// The client's `CONNECT` must be authenticated again.
    Unproven,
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
    SignerGone,
    /// The server no longer knows the account.
    AccountGone,
}

impl Directory {
    /// The accounts with users that were removed or changed since `before`. Clients of other
    /// accounts would get [`ReloadVerdict::Same`]. Returns `None` if the authentication mode
    /// changed, which affects all clients.
    pub fn accounts_changed_since(&self, before: &Directory) -> Option<BTreeSet<AccountId>> {
        if let (LoginRules::Tokens(now), LoginRules::Tokens(before)) = (&self.rules, &before.rules)
        {
            return now.accounts_changed_since(before);
        }
        // A new configured user may have the same name as an OIDC user in any account, so all
        // clients must be checked.
        if before.oidc.is_some() {
            return None;
        }
        let (
            LoginRules::Users { .. },
            LoginRules::Users {
                by_name, by_key, ..
            },
        ) = (&self.rules, &before.rules)
        else {
            let is_same = self.rules.admits_same_clients(&before.rules);
            return is_same.then(BTreeSet::new);
        };
        let has_changed = |user: &&Arc<User>| {
            let name = user.identity.name.as_ref();
            let now = name.and_then(|name| self.rules.user(name));
            now.is_none_or(|now| !Arc::ptr_eq(now, user))
        };
        let users = by_name.values().chain(by_key.values());
        let changed = users.filter(has_changed);
        Some(changed.map(|user| user.identity.account).collect())
    }

    /// Re-evaluates a client that logged in as `identity` under the directory `before`.
    pub fn reload_verdict(
        &self,
        before: &Directory,
        identity: &Identity,
        claim: &Claim<'_>,
    ) -> ReloadVerdict {
        let used_proxy = !claim.connect.proxy_signature.is_empty() && before.has_proxies();
        if used_proxy && self.has_lost_a_proxy_of(before) {
            return ReloadVerdict::Unproven;
        }
        if let Some(Name::Token(user)) = &identity.name
            && user.permission_source == PermissionSource::OidcRule
        {
            return self.oidc_verdict(before, identity, claim);
        }
        if let LoginRules::Tokens(now) = &self.rules
            && let LoginRules::Tokens(before) = &before.rules
            && let Some(Name::Token(user)) = &identity.name
        {
            return now.verdict(before, identity, user);
        }
        if let (Some(callout), Some(Name::Token(user))) = (&self.callout, &identity.name) {
            return callout.verdict(identity, user);
        }
        if self.rules.admits_same_clients(&before.rules) && self.has_same_proxy_requirement(before)
        {
            return ReloadVerdict::Same;
        }
        let claimed = claimed(identity, claim);
        if !matches!(self.rules, LoginRules::Users { .. }) {
            return match claimed {
                Some(_) => ReloadVerdict::Gone,
                None => ReloadVerdict::Unproven,
            };
        }
        let Some(claimed) = claimed else {
            return ReloadVerdict::Unproven;
        };
        let Some(user) = self.rules.user(&claimed) else {
            return ReloadVerdict::Gone;
        };
        if user.identity.account != identity.account {
            return ReloadVerdict::Gone;
        }
        match before.rules.user(&claimed) {
            Some(was) if Arc::ptr_eq(was, user) => ReloadVerdict::Same,
            Some(was)
                if was.written.credentials == user.written.credentials
                    && user.may_come_by(claim.connection_type)
                    && !self.lacks_certificate_for(user)
                    && (!user.proxy_required || used_proxy) =>
            {
                ReloadVerdict::Changed(self.guard(user.identity.clone()))
            }
            _ => ReloadVerdict::Unproven,
        }
    }

    /// Applies the new rules to the token's claims. If the provider changed, the token is verified
    /// again.
    fn oidc_verdict(
        &self,
        before: &Directory,
        identity: &Identity,
        claim: &Claim<'_>,
    ) -> ReloadVerdict {
        let [now, was] = [self, before].map(|it| it.oidc.as_ref()?.find(claim.connect));
        let Some(now) = now else {
            return ReloadVerdict::Gone;
        };
        if was.is_none_or(|was| was.check() != now.check()) {
            return ReloadVerdict::Unproven;
        }
        let Ok(mut renewed) = self.identity_by(&now, claim) else {
            return ReloadVerdict::Gone;
        };
        let [new, old] =
            [&renewed, identity].map(|it| it.permissions.as_ref().map(|it| it.written()));
        // Keep the existing `Arc` if the permissions are unchanged.
        if new == old {
            renewed.permissions.clone_from(&identity.permissions);
        }
        ReloadVerdict::Changed(renewed)
    }
}

/// Returns the client's user name or, if it has none, the name or nkey in its `CONNECT`.
fn claimed(identity: &Identity, claim: &Claim<'_>) -> Option<Name> {
    let connect = claim.connect;
    let said = || match (&*connect.nkey, &*connect.user) {
        ("", "") => None,
        ("", user) => Some(Name::User(user.into())),
        (nkey, _) => Some(Name::Nkey(nkey.into())),
    };
    identity.name.clone().or_else(said)
}
