//! The identity of an authenticated client.

use super::permissions::Permissions;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::AccountId;

/// A client's account, permissions and user.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    pub account: AccountId,
    /// `None` allows everything.
    pub permissions: Option<Arc<Permissions>>,
    /// `None` if the configuration has no list of users.
    pub name: Option<UserName>,
}

/// The name of a user in the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserName {
    User(Arc<str>),
    /// A public user nkey.
    Nkey(Arc<str>),
    /// A user with a JWT: in operator mode, from an auth callout, or from OpenID Connect.
    Token(Arc<TokenUser>),
}

/// A user authenticated by a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenUser {
    /// The public nkey.
    pub key: Box<str>,
    pub name: Box<str>,
    /// For a user from an auth callout, the name that the client supplied.
    pub client_name: Box<str>,
    pub tags: Vec<String>,
    /// The name of the account. In operator mode, that is its public nkey.
    pub account: Box<str>,
    /// The signing key that signed the token. `None` if the account's own key did.
    pub signer: Option<Box<str>>,
    /// In seconds since the Unix epoch.
    pub issued_at: i64,
    /// Whether the user need not sign a nonce.
    pub is_bearer: bool,
    /// Whether an auth callout service issued the token.
    pub is_delegated: bool,
    /// Whether the token or its OIDC rule sets `allowed_connection_types`.
    pub has_connection_types: bool,
    pub permission_source: PermissionSource,
    /// With `None`, only the account's and the server's limits apply.
    pub subscriptions_max: Option<usize>,
    pub payload_max: Option<usize>,
    /// When the user's login expires, as time since the Unix epoch.
    pub expires_at: Duration,
    /// When the account expires, which disconnects all its users.
    pub account_expires_at: Duration,
}

/// Where a token user's permissions are defined.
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
    /// The name vouched for by the configuration or the token's signer. Empty if there is none.
    pub fn verified_name(&self) -> &str {
        match &self.name {
            Some(UserName::User(name) | UserName::Nkey(name)) => name,
            Some(UserName::Token(user)) => user.verified_name(),
            None => "",
        }
    }

    pub fn has_grants(&self) -> bool {
        self.permissions
            .as_deref()
            .and_then(Permissions::grants)
            .is_some()
    }

    /// When the user's token expires, as time since the Unix epoch.
    pub fn expires_at(&self) -> Option<Duration> {
        match &self.name {
            Some(UserName::Token(user)) if user.expires_at != Duration::MAX => {
                Some(user.expires_at)
            }
            _ => None,
        }
    }
}

impl TokenUser {
    /// The user's name, or else its key. Never the name that the client supplied.
    pub fn verified_name(&self) -> &str {
        if self.name.is_empty() {
            &self.key
        } else {
            &self.name
        }
    }

    /// The name to display in logs and monitoring. A delegated user's key is random, so it is not
    /// used.
    pub fn display_name(&self) -> &str {
        match (self.is_delegated, &*self.name) {
            (false, _) => &self.key,
            (true, "") => &self.client_name,
            (true, name) => name,
        }
    }

    /// Marks the user as issued by a callout service. As in nats-server, the token's limits are
    /// ignored: many services omit them, which would allow nothing.
    pub(super) fn into_delegated(self, client_name: &str) -> TokenUser {
        TokenUser {
            client_name: client_name.into(),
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

    /// Memory usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        let tags: usize = self
            .tags
            .iter()
            .map(|tag| tag.len() + size_of::<String>())
            .sum();
        let signer = self.signer.as_ref().map_or(0, |signer| signer.len());
        size_of::<TokenUser>()
            + self.key.len()
            + self.name.len()
            + self.client_name.len()
            + self.account.len()
            + signer
            + tags
    }
}
