//! Auth callout (ADR-26): logins are delegated to a service that is named in the configuration.
//! `tokens` implements the equivalent for operator mode.
//!
//! For a client without credentials, the request has those of the `no_auth_user`. The `subs` and
//! `payload` limits of the returned JWT do not apply in configured accounts.
//!
//! Invariant: only the server can publish a callout request. Clients in the service's account
//! cannot.

use super::directory::LoginAttempt;
use super::identity::{Identity, PermissionSource, TokenUser};
use super::login_failure::LoginFailure;
use super::permissions::Permissions;
use super::rejection::Rejection;
use super::reload_verdict::ReloadVerdict;
use super::tokens::{KnownAccount, admit};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::AccountId;
use trunkline_configuration::claims::authorization::{Grant, SUBJECT};
use trunkline_configuration::model::{self, Callout, Credentials, Secret};
use trunkline_protocols::protocol::connect::ConnectOptions;

pub(super) const CALLOUT_CHANGED: Rejection =
    Rejection::Credentials("The auth callout changed during the login");

/// Identifies the callout service that authenticates a client.
#[derive(Clone, Debug)]
pub struct Delegation {
    /// The account in which the service listens.
    pub account: AccountId,
    /// The configured issuer; in operator mode, the public nkey of `account`.
    pub issuer: String,
    /// The public xkey of the service, if requests are encrypted.
    pub xkey: Option<String>,
    /// In operator mode, the user whose token the client presented.
    pub presented_user: Option<Arc<TokenUser>>,
    /// The configured user that is assumed for a client without credentials.
    pub default_user: Option<Credentials>,
    /// In operator mode, the JWT of the `default_sentinel` user, if the client presented no JWT.
    pub sentinel: Option<Secret>,
    pub(super) is_proxied: bool,
}

impl Delegation {
    /// Checks that a response obtained for the delegation `original` is still valid. `self` is the
    /// delegation that the same client would get at `now`.
    pub(super) fn revalidate(&self, original: &Delegation, now: Duration) -> Result<(), Rejection> {
        let is_same = self.account == original.account
            && self.issuer == original.issuer
            && self.xkey == original.xkey
            && self.presented_key() == original.presented_key();
        if !is_same {
            return Err(CALLOUT_CHANGED);
        }

        if let Some(user) = &self.presented_user
            && user.expires_at.min(user.account_expires_at) <= now
        {
            let reason = "User authentication expired";
            return Err(Rejection::token(LoginFailure::ExpiredToken, reason));
        }
        Ok(())
    }

    fn presented_key(&self) -> Option<&str> {
        self.presented_user.as_ref().map(|user| &*user.key)
    }

    /// The nkey or user name supplied by the client, or else the default user's. Not a secret.
    pub fn user_name<'a>(&'a self, connect: &'a ConnectOptions) -> Option<&'a str> {
        let default_name = self.default_user.as_ref().map_or("", Credentials::name);
        [&*connect.nkey, &*connect.user, default_name]
            .into_iter()
            .find(|name| !name.is_empty())
    }

    /// The name to display in monitoring and logs if the service returns a user without a name.
    pub fn display_name<'a>(&'a self, connect: &'a ConnectOptions) -> &'a str {
        let fallback = if connect.token.is_empty() {
            ""
        } else {
            "[REDACTED]"
        };
        self.user_name(connect).unwrap_or(fallback)
    }
}

/// The compiled callout configuration.
#[derive(Debug)]
pub(super) struct CalloutRules {
    callout: Callout,
    /// Keyed by account name.
    accounts: HashMap<String, KnownAccount>,
}

impl CalloutRules {
    pub(super) fn new(
        callout: &Callout,
        accounts: &[model::Account],
        old: Option<&CalloutRules>,
    ) -> CalloutRules {
        let mut known_accounts = HashMap::new();
        for (id, account) in (0..).map(AccountId).zip(accounts) {
            if account.is_removed {
                continue;
            }
            let old = old.and_then(|old| old.accounts.get(&account.name));
            // As in nats-server, default permissions in the configuration apply only to configured
            // users.
            let known_account = KnownAccount::new(id, None, id == callout.account, old);
            known_accounts.insert(account.name.clone(), known_account);
        }

        CalloutRules {
            callout: callout.clone(),
            accounts: known_accounts,
        }
    }

    /// Whether this configured user bypasses the callout and is authenticated by the server.
    pub(super) fn exempts(&self, name: &str, account: AccountId) -> bool {
        let allowed = &self.callout.allowed_accounts;
        let is_in_delegated_account =
            account == AccountId::GLOBAL || allowed.is_empty() || allowed.contains(&account);

        // A client without a name is never one of the `auth_users`, whatever the list contains.
        let auth_users = &self.callout.auth_users;
        let is_auth_user = !name.is_empty() && auth_users.iter().any(|user| user == name);
        is_auth_user || !is_in_delegated_account
    }

    pub(super) fn delegation(&self, is_proxied: bool) -> Delegation {
        Delegation {
            account: self.callout.account,
            issuer: self.callout.issuer.clone(),
            xkey: self.callout.xkey.clone(),
            presented_user: None,
            default_user: None,
            sentinel: None,
            is_proxied,
        }
    }

    /// If `identity` is in the service's account, adds a permission rule that stops it from
    /// publishing callout requests.
    pub(super) fn deny_callout_requests(&self, mut identity: Identity) -> Identity {
        if identity.account == self.callout.account {
            let definition = identity.permissions.as_deref().map(Permissions::definition);
            let restricted = with_requests_denied(definition.cloned());
            identity.permissions = Some(Arc::new(Permissions::from_model(restricted)));
        }
        identity
    }

    /// Validates the user that the service returned for a client. The token's audience names the
    /// user's account.
    pub(super) fn accept(
        &self,
        grant: &Grant,
        delegation: &Delegation,
        attempt: &LoginAttempt<'_>,
    ) -> Result<Identity, Rejection> {
        let user = &grant.user;
        if !grant.is_encrypted {
            self.check_issuer(&grant.signer)?;
        }
        if !user.claims.issuer_account.is_empty() {
            let reason = "Error non operator mode account: attempted to use issuer_account";
            return Err(Rejection::token(LoginFailure::CalloutInvalid, reason));
        }
        self.check_issuer(&user.base.issuer)?;

        let name = &user.base.audience;
        let Some(account) = self.accounts.get(name) else {
            let reason = format!("No valid account {name:?} for auth callout response");
            return Err(Rejection::Token(LoginFailure::CalloutInvalid, reason));
        };

        let rights = &user.claims.rights;
        let source = PermissionSource::Token;
        let (mut token_user, permissions) =
            admit(user, rights, source, attempt, delegation.is_proxied)?;
        token_user.account = name.as_str().into();
        token_user.signer = Some(user.base.issuer.as_str().into());
        let token_user = token_user.into_delegated(delegation.display_name(attempt.connect));
        Ok(account.identity(token_user, permissions))
    }

    fn check_issuer(&self, actual: &str) -> Result<(), Rejection> {
        let expected = &self.callout.issuer;
        if actual == expected {
            return Ok(());
        }
        let reason =
            format!("Wrong issuer for auth callout response, expected {expected:?} got {actual:?}");
        Err(Rejection::Token(LoginFailure::CalloutInvalid, reason))
    }

    /// A reload does not query the service again. The user remains valid as long as its account
    /// exists.
    pub(super) fn reload_verdict(&self, identity: &Identity, user: &TokenUser) -> ReloadVerdict {
        match self.accounts.get(&*user.account) {
            Some(account) => {
                ReloadVerdict::Changed(account.refresh_identity(identity, user.clone()))
            }
            None => ReloadVerdict::UserRemoved,
        }
    }
}

/// Adds a rule that denies publishing callout requests. `None` stands for unrestricted permissions.
pub(super) fn with_requests_denied(permissions: Option<model::Permissions>) -> model::Permissions {
    let mut permissions = permissions.unwrap_or_default();
    deny(&mut permissions.publish, SUBJECT);
    permissions
}

/// Adds the rules for a user that the service has put into its own account. Such a user must not
/// read the passwords of others, or respond in the service's place.
pub(super) fn with_logins_hidden(permissions: Option<model::Permissions>) -> model::Permissions {
    let mut permissions = permissions.unwrap_or_default();
    for pattern in [SUBJECT, "$SYS._INBOX.>"] {
        deny(&mut permissions.publish, pattern);
        deny(&mut permissions.subscribe, pattern);
    }
    permissions
}

fn deny(rules: &mut model::SubjectRules, pattern: &str) {
    if !rules.deny.iter().any(|denied| denied == pattern) {
        rules.deny.push(pattern.to_owned());
    }
}
