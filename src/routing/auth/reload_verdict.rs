//! What a reload means for a client that has logged in (nats-server's `reloadAuthorization`).
//!
//! | the client's user | the client |
//! |---|---|
//! | has not changed | stays as it is |
//! | has other permissions | gets them |
//! | has another password | must have given the new one in its `CONNECT` |
//! | is removed, or in another account | is closed without an error, and connects again |
//!
//! nats-server authenticates every client again at each reload. It compares bcrypt hashes again,
//! and closes clients that gave a name where the configuration has no list of users, and clients
//! without credentials. Trunkline leaves a client alone if its user has not changed.

use super::directory::{Claim, Directory, LoginRules, User};
use super::identity::{Identity, Name, PermissionSource};
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_base::ids::AccountId;

/// What becomes of a client.
#[derive(Debug)]
pub enum ReloadVerdict {
    /// It stays as it is.
    Same,
    /// It goes on with this identity.
    Changed(Identity),
    /// Its user does not exist any more, or has become another one.
    Gone,
    /// Its `CONNECT` is judged again.
    Unproven,
    /// Its account does not accept its token any more.
    Evicted(Eviction),
}

/// Why an account does not accept a token any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    Revoked,
    /// The account wants its users to sign a nonce.
    BearerForbidden,
    /// The account has removed or changed the signing key of the token.
    SignerGone,
    /// The server does not know the account any more.
    AccountGone,
}

impl Directory {
    /// The accounts of the users that are removed, or are not the same as `before`. Clients of
    /// other accounts would get the verdict [`ReloadVerdict::Same`]. `None` if there is another way
    /// to log in, which concerns all clients.
    pub fn accounts_changed_since(&self, before: &Directory) -> Option<BTreeSet<AccountId>> {
        if let (LoginRules::Tokens(now), LoginRules::Tokens(before)) = (&self.rules, &before.rules)
        {
            return now.accounts_changed_since(before);
        }
        // A new user may have the name of a token.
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
            let is_same = self.rules.lets_in_like(&before.rules);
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

    /// Judges a client that logged in as `identity` while `before` was the directory.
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
        if self.rules.lets_in_like(&before.rules) && self.asks_for_proxy_like(before) {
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

    /// The new rules judge the claims of the token. With another provider, it is verified again.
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
        if new == old {
            renewed.permissions.clone_from(&identity.permissions);
        }
        ReloadVerdict::Changed(renewed)
    }
}

/// The user of the client, or the one that its `CONNECT` names.
fn claimed(identity: &Identity, claim: &Claim<'_>) -> Option<Name> {
    let connect = claim.connect;
    let said = || match (&*connect.nkey, &*connect.user) {
        ("", "") => None,
        ("", user) => Some(Name::User(user.into())),
        (nkey, _) => Some(Name::Nkey(nkey.into())),
    };
    identity.name.clone().or_else(said)
}
