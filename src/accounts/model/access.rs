//! The authentication settings, gathered into one value for the `auth` module to compile.
//!
//! *Control path.* The value borrows from the options or claims that it was built from.

use super::{Account, Auth, ConnectionType, Credentials, OidcIssuer, User};
use trunkline_base::ids::AccountId;

/// Who may connect, and what the server requires of clients besides their credentials.
#[derive(Clone, Copy, Debug)]
pub struct Access<'a> {
    pub auth: &'a Auth,
    /// The user assigned to clients that present no credentials.
    pub no_auth_user: Option<&'a str>,
    /// Whether client certificates are mapped to users.
    pub maps_certificates: bool,
    /// The connection types that map certificates to users, across all listeners. A passwordless
    /// user who is allowed one of these types needs a certificate on every listener.
    pub cert_mapped_types: CertMappedTypes,
    /// Public nkeys of proxies.
    pub trusted_proxies: &'a [String],
    /// Whether clients that log in with [`Auth::UserPassword`] or [`Auth::Token`] must connect
    /// through a trusted proxy. With [`Auth::Users`], each user has its own setting.
    pub proxy_required: bool,
    pub callout: Option<&'a Callout>,
    pub oidc: &'a [OidcIssuer],
    /// The accounts to which a callout can assign clients, indexed by [`AccountId`].
    pub accounts: &'a [Account],
    /// The account of all connections with [`Auth::None`].
    pub open_account: AccountId,
    /// Whether `INFO` includes a nonce even if no configured user could sign it.
    pub needs_nonce: bool,
}

/// One element per kind of listener: its connection type if it maps certificates to users, and
/// otherwise `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CertMappedTypes(pub [Option<ConnectionType>; 7]);

impl CertMappedTypes {
    /// Whether a certificate is this user's only credential.
    pub fn is_only_credential_of(self, user: &User) -> bool {
        let has_no_password = matches!(&user.credentials, Credentials::Password { password, .. } if password.is_empty());
        has_no_password
            && self
                .0
                .into_iter()
                .flatten()
                .any(|connection_type| user.allows_connection_type(connection_type))
    }
}

/// An external service that authenticates clients (auth callout, ADR-26).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Callout {
    /// The public nkey that signs user JWTs.
    pub issuer: String,
    /// The account in which the service listens.
    pub account: AccountId,
    /// Names and nkeys of the service's own users, which the server authenticates itself.
    pub auth_users: Vec<String>,
    /// The public xkey of the service, if requests are encrypted.
    pub xkey: Option<String>,
    /// The accounts whose configured users the service authenticates, in addition to `$G`. Empty
    /// means all.
    pub allowed_accounts: Vec<AccountId>,
}

/// The name of the implicit user for clients without credentials, which the server adds if all
/// configured users belong to the system account. nats-server generates a new name at each start.
pub const DEFAULT_USER: &str = "nats-anybody";

/// Whether `name` is that of the implicit user added by the server.
pub fn is_default_user(name: &str) -> bool {
    name.starts_with(DEFAULT_USER)
}
