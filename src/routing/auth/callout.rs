//! Logins that a service decides (auth callout, ADR-26), where the configuration names the service.
//! In operator mode, `tokens` has the same part.
//!
//! Invariant: no client in the account of the service can publish a request. Only the server can.

use super::directory::{Claim, Refusal};
use super::identity::{Identity, PermissionSource, TokenUser};
use super::login_fault::LoginFault;
use super::permissions::Permissions;
use super::reload_verdict::ReloadVerdict;
use super::tokens::{KnownAccount, admit};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::AccountId;
use trunkline_configuration::claims::authorization::{Grant, SUBJECT};
use trunkline_configuration::model::{self, Callout, Credentials, Secret};
use trunkline_protocols::protocol::connect::ConnectOptions;

pub(super) const CALLOUT_CHANGED: Refusal =
    Refusal::Credentials("The auth callout has changed during the login");

/// Which service decides about a client.
#[derive(Clone, Debug)]
pub struct Delegation {
    /// The account in which the service listens.
    pub account: AccountId,
    /// The configured issuer; in operator mode, the public nkey of that account.
    pub issuer: String,
    /// The public xkey of the service, if requests are encrypted.
    pub xkey: Option<String>,
    /// In operator mode: the user whose token the client has shown.
    pub shown: Option<Arc<TokenUser>>,
    /// The configured user that a client without credentials stands for.
    pub default_user: Option<Credentials>,
    /// In operator mode: the token of the default sentinel, if the client has shown none.
    pub sentinel: Option<Secret>,
    pub(super) is_proxied: bool,
}

impl Delegation {
    /// Checks that the answer for the delegation `asked` still counts. `self` is what the same
    /// client gets `now`.
    pub(super) fn confirm(&self, asked: &Delegation, now: Duration) -> Result<(), Refusal> {
        let [user, asked_user] = [self, asked].map(|one| one.shown.as_ref().map(|user| &user.key));
        if (self.account, &self.issuer, &self.xkey, user)
            != (asked.account, &asked.issuer, &asked.xkey, asked_user)
        {
            return Err(CALLOUT_CHANGED);
        }
        match &self.shown {
            Some(user) if user.ends_at.min(user.account_ends_at) <= now => Err(Refusal::Token(
                LoginFault::ExpiredToken,
                "User authentication expired".to_owned(),
            )),
            _ => Ok(()),
        }
    }

    /// The nkey or name that the client has given, or that of the default user. It is no secret.
    pub fn named_user<'a>(&'a self, connect: &'a ConnectOptions) -> Option<&'a str> {
        let of_default = self.default_user.as_ref().map_or("", Credentials::name);
        [&*connect.nkey, &*connect.user, of_default]
            .into_iter()
            .find(|name| !name.is_empty())
    }

    /// What pages and logs call a client whose user from the service has no name.
    pub fn shown_user<'a>(&'a self, connect: &'a ConnectOptions) -> &'a str {
        let otherwise = if connect.token.is_empty() {
            ""
        } else {
            "[REDACTED]"
        };
        self.named_user(connect).unwrap_or(otherwise)
    }
}

/// The callout of a configuration, compiled.
#[derive(Debug)]
pub(super) struct CalloutRules {
    callout: Callout,
    /// By name.
    accounts: HashMap<String, KnownAccount>,
}

impl CalloutRules {
    pub(super) fn new(
        callout: &Callout,
        accounts: &[model::Account],
        old: Option<&CalloutRules>,
    ) -> CalloutRules {
        let accounts = (0..)
            .map(AccountId)
            .zip(accounts)
            .filter(|(_, account)| !account.is_former);
        let compile = |(id, account): (AccountId, &model::Account)| {
            let old = old.and_then(|old| old.accounts.get(&account.name));
            // As in nats-server, the default permissions in a file are for its own users only.
            let known = KnownAccount::new(id, None, id == callout.account, old);
            (account.name.clone(), known)
        };
        CalloutRules {
            callout: callout.clone(),
            accounts: accounts.map(compile).collect(),
        }
    }

    /// Whether the server checks this configured user itself.
    pub(super) fn exempts(&self, name: &str, account: AccountId) -> bool {
        let allowed = &self.callout.allowed_accounts;
        let is_delegated =
            account == AccountId::GLOBAL || allowed.is_empty() || allowed.contains(&account);
        // A client without a name is no user of the service, whatever the list has.
        let mut auth_users = self.callout.auth_users.iter();
        !is_delegated || !name.is_empty() && auth_users.any(|user| user == name)
    }

    pub(super) fn delegation(&self, is_proxied: bool) -> Delegation {
        Delegation {
            account: self.callout.account,
            issuer: self.callout.issuer.clone(),
            xkey: self.callout.xkey.clone(),
            shown: None,
            default_user: None,
            sentinel: None,
            is_proxied,
        }
    }

    /// A configured user, as it may act.
    pub(super) fn guard(&self, mut identity: Identity) -> Identity {
        if identity.account == self.callout.account {
            let written = identity.permissions.map(|own| own.written().clone());
            identity.permissions = Some(Arc::new(Permissions::new(&without_requests(written))));
        }
        identity
    }

    /// The user that the service has made of a client. The audience of its token is its account.
    pub(super) fn accept(
        &self,
        grant: &Grant,
        delegation: &Delegation,
        claim: &Claim<'_>,
    ) -> Result<Identity, Refusal> {
        let user = &grant.user;
        let expected = &self.callout.issuer;
        let got = &user.base.issuer;
        let name = &user.base.audience;
        let why = if !grant.is_encrypted && grant.signer != *expected {
            let got = &grant.signer;
            format!("Wrong issuer for auth callout response, expected {expected:?} got {got:?}")
        } else if !user.claims.issuer_account.is_empty() {
            "Error non operator mode account: attempted to use issuer_account".to_owned()
        } else if got != expected {
            format!("Wrong issuer for auth callout response, expected {expected:?} got {got:?}")
        } else if let Some(account) = self.accounts.get(name) {
            let (mut shown, own) = admit(
                user,
                &user.claims.rights,
                PermissionSource::Token,
                claim,
                delegation.is_proxied,
            )?;
            shown.account = name.as_str().into();
            shown.signer = Some(got.as_str().into());
            let shown = shown.delegated(delegation.shown_user(claim.connect));
            return Ok(account.identity(shown, own));
        } else {
            format!("No valid account {name:?} for auth callout response")
        };
        Err(Refusal::Token(LoginFault::CalloutInvalid, why))
    }

    /// A reload does not ask the service again. The user stays as long as its account does.
    pub(super) fn verdict(&self, identity: &Identity, user: &TokenUser) -> ReloadVerdict {
        match self.accounts.get(&*user.account) {
            Some(account) => ReloadVerdict::Changed(account.renewed(identity, user.clone())),
            None => ReloadVerdict::Gone,
        }
    }
}

/// These permissions, or all, without the one to publish requests.
pub(super) fn without_requests(permissions: Option<model::Permissions>) -> model::Permissions {
    let mut permissions = permissions.unwrap_or_default();
    if !permissions
        .publish
        .deny
        .iter()
        .any(|denied| denied == SUBJECT)
    {
        permissions.publish.deny.push(SUBJECT.to_owned());
    }
    permissions
}
