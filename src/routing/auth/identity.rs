//! The identity of a client that has logged in.

use super::permissions::Permissions;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::AccountId;

/// What a client may do, and as which user.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    pub account: AccountId,
    /// `None` allows everything.
    pub permissions: Option<Arc<Permissions>>,
    /// `None` if the configuration has no list of users.
    pub name: Option<Name>,
}

/// The name of a user in the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Name {
    User(Arc<str>),
    /// A public user nkey.
    Nkey(Arc<str>),
    /// In operator mode, or from an auth callout.
    Token(Arc<TokenUser>),
}

/// A user that has shown the token of its account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenUser {
    /// The public nkey.
    pub key: Box<str>,
    pub name: Box<str>,
    /// Of a delegated user: what its client has called itself.
    pub given_name: Box<str>,
    pub tags: Vec<String>,
    /// The name of the account. In operator mode, that is its public nkey.
    pub account: Box<str>,
    /// The signing key that has signed the token, unless that was the key of the account.
    pub signer: Option<Box<str>>,
    /// In seconds since the Unix epoch.
    pub issued_at: i64,
    /// The user need not sign a nonce.
    pub is_bearer: bool,
    /// The service of an auth callout has made the token.
    pub is_delegated: bool,
    /// Its token or its rule has `allowed_connection_types`.
    pub has_connection_types: bool,
    pub permission_source: PermissionSource,
    /// `None` means no limit but those of the account and the server.
    pub subscriptions_max: Option<usize>,
    pub payload_max: Option<usize>,
    /// When the user has to leave, as time since the Unix epoch.
    pub ends_at: Duration,
    /// When all users of the account have to leave.
    pub account_ends_at: Duration,
}

/// Where the permissions of a user with a token are written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PermissionSource {
    Token,
    /// In the template of the signing key with this role.
    Role(Box<str>),
    /// In the default permissions of the account.
    Account,
    /// In a rule of `authorization { oidc }`.
    OidcRule,
}

impl Identity {
    /// The name that the configuration or the signer of a token vouches for. Empty without one.
    pub fn verified_name(&self) -> &str {
        match &self.name {
            Some(Name::User(name) | Name::Nkey(name)) => name,
            Some(Name::Token(user)) => user.verified_name(),
            None => "",
        }
    }

    pub fn has_grants(&self) -> bool {
        (self.permissions.as_ref()).is_some_and(|it| it.grants().is_some())
    }

    /// When the user's token ends, as time since the Unix epoch.
    pub fn ends_at(&self) -> Option<Duration> {
        match &self.name {
            Some(Name::Token(user)) if user.ends_at != Duration::MAX => Some(user.ends_at),
            _ => None,
        }
    }
}

impl TokenUser {
    /// Its name, or else its key. What a client has called itself does not count.
    pub fn verified_name(&self) -> &str {
        if self.name.is_empty() {
            &self.key
        } else {
            &self.name
        }
    }

    /// What logs and pages call the user. The key of a delegated user is only a random one.
    pub fn label(&self) -> &str {
        match (self.is_delegated, &*self.name) {
            (false, _) => &self.key,
            (true, "") => &self.given_name,
            (true, name) => name,
        }
    }

    /// The user as the service of a callout has made it. As in nats-server, the limits in its token
    /// do not count: many services leave them out, which would allow nothing.
    pub(super) fn delegated(self, given_name: &str) -> TokenUser {
        TokenUser {
            given_name: given_name.into(),
            is_delegated: true,
            is_bearer: false,
            subscriptions_max: None,
            payload_max: None,
            ..self
        }
    }

    /// The public nkey that vouches for the user.
    pub fn issuer(&self) -> &str {
        self.signer.as_deref().unwrap_or(&self.account)
    }

    /// The memory that it takes.
    pub fn bytes(&self) -> usize {
        let tags: usize = self
            .tags
            .iter()
            .map(|tag| tag.len() + size_of::<String>())
            .sum();
        let signer = self.signer.as_ref().map_or(0, |signer| signer.len());
        size_of::<TokenUser>()
            + self.key.len()
            + self.name.len()
            + self.given_name.len()
            + self.account.len()
            + signer
            + tags
    }
}
