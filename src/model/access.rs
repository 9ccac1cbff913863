//! Who may connect to the server, as one value for `auth` to compile.
//!
//! *Control path.* It borrows its parts from the options or claims that they come from.

use super::{Account, Auth};
use crate::base::ids::AccountId;

/// Who may connect, and what the server requires of clients besides their credentials.
#[derive(Clone, Copy, Debug)]
pub struct Access<'a> {
    pub auth: &'a Auth,
    /// The user that clients without credentials become.
    pub no_auth_user: Option<&'a str>,
    /// The client's certificate decides which user it is.
    pub maps_certificates: bool,
    /// Public nkeys of proxies.
    pub trusted_proxies: &'a [String],
    /// Clients that log in with [`Auth::UserPassword`] or [`Auth::Token`] must come through a
    /// trusted proxy. Each of [`Auth::Users`] has a field of its own.
    pub proxy_required: bool,
    pub callout: Option<&'a Callout>,
    /// The accounts that a callout can put clients into, by [`AccountId`].
    pub accounts: &'a [Account],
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
