//! Who may connect to the server, as one value for `auth` to compile.
//!
//! *Control path.* It borrows its parts from the options or claims that they come from.

use super::{Account, Auth, ConnectionType, Credentials, OidcIssuer, User};
use trunkline_base::ids::AccountId;

/// Who may connect, and what the server requires of clients besides their credentials.
#[derive(Clone, Copy, Debug)]
pub struct Access<'a> {
    pub auth: &'a Auth,
    /// The user that clients without credentials become.
    pub no_auth_user: Option<&'a str>,
    /// The client's certificate decides which user it is.
    pub maps_certificates: bool,
    /// The ways to connect on which certificates decide, of all listeners of the server. A user
    /// without a password who may come by one of them needs a certificate on every listener.
    pub certified_ways: CertifiedWays,
    /// Public nkeys of proxies.
    pub trusted_proxies: &'a [String],
    /// Clients that log in with [`Auth::UserPassword`] or [`Auth::Token`] must come through a
    /// trusted proxy. Each of [`Auth::Users`] has a field of its own.
    pub proxy_required: bool,
    pub callout: Option<&'a Callout>,
    pub oidc: &'a [OidcIssuer],
    /// The accounts that a callout can put clients into, by [`AccountId`].
    pub accounts: &'a [Account],
    /// The account of all connections with [`Auth::None`].
    pub open_account: AccountId,
    /// `INFO` has a nonce even if no user could sign it.
    pub needs_nonce: bool,
}

/// For each kind of listener, its connection type if certificates decide there which user a client
/// is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CertifiedWays(pub [Option<ConnectionType>; 7]);

impl CertifiedWays {
    /// Whether a certificate is the only proof that this user has.
    pub fn are_only_proof_of(self, user: &User) -> bool {
        let has_no_password = matches!(&user.credentials, Credentials::Password { password, .. } if password.is_empty());
        has_no_password
            && self
                .0
                .into_iter()
                .flatten()
                .any(|way| user.may_come_by(way))
    }
}

/// A service that decides about logins (auth callout, ADR-26).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Callout {
    /// The public nkey that signs the users.
    pub issuer: String,
    /// The account in which the service listens.
    pub account: AccountId,
    /// Names and nkeys of the service's own users. The server checks them itself.
    pub auth_users: Vec<String>,
    /// The public xkey of the service, if requests are encrypted.
    pub xkey: Option<String>,
    /// The accounts whose configured users are delegated, besides `$G`. Empty means all.
    pub allowed_accounts: Vec<AccountId>,
}

/// The name of the user that the server adds for clients without credentials, if all configured
/// users belong to the system account. nats-server makes up a new name at each start.
pub const DEFAULT_USER: &str = "nats-anybody";

/// Whether the server has added the user of this name.
pub fn is_default_user(name: &str) -> bool {
    name.starts_with(DEFAULT_USER)
}
