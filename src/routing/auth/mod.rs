//! Authentication and authorization: compiled users and permissions. *Control path*, once per
//! `CONNECT`.
//!
//! | logins | |
//! |---|---|
//! | `directory` | the users that may connect, and the authentication of clients |
//! | `users` | the users that the configuration lists |
//! | `rejection` | why a login is rejected |
//! | `identity` | the identity of an authenticated client |
//! | `check` | the parts of a login that run on other threads |
//! | `reload_verdict` | the effect of a reload on an authenticated client |
//! | `servers` | whether another server may join the cluster |
//!
//! | credentials | |
//! |---|---|
//! | `password` | passwords and tokens, in plain text or hashed with bcrypt |
//! | `login_failure` | the cause of a failed login, for monitoring |
//! | `nonce`, `signature` | the challenge in `INFO`, and its signatures by users and proxies |
//! | `certificate`, `distinguished_name` | mapping a client certificate to a user |
//! | `tokens` | logins with signed tokens, in operator mode |
//! | `callout` | auth callout, outside of operator mode |
//! | `oidc` | logins with OpenID Connect tokens |
//!
//! | permissions | |
//! |---|---|
//! | `permissions` | a user's compiled permissions |
//! | `grants` | what stream and bucket grants cover, and which subjects they block |
//! | `grant_lookup` | the JetStream lookups that grants require |
//! | `explanation` | why a user may or may not publish or subscribe |
//!
//! Invariants
//! - A [`Directory`] is immutable. A new configuration produces a new directory.
//! - A credential that cannot be verified is rejected.
//! - Secrets are compared in constant time and never printed.
//!
//! This module knows nothing of connections, and reads neither a clock nor random numbers. Nonces
//! are derived from a key that the server generates at startup. Slow work runs on other threads
//! ([`Check`]).

mod callout;
mod certificate;
mod check;
mod directory;
mod distinguished_name;
mod explanation;
mod grant_lookup;
pub mod grants;
mod identity;
mod login_failure;
mod nonce;
mod oidc;
mod password;
mod permissions;
mod rejection;
mod reload_verdict;
mod servers;
mod signature;
mod tokens;
mod users;

#[cfg(test)]
mod tests;

pub use callout::Delegation;
pub use certificate::CertificateNames;
pub use check::{CalloutRequest, Check, CheckResult};
pub use directory::{Directory, LoginAttempt, Verdict};
pub use distinguished_name::Attribute;
pub use explanation::{Explanation, Operation, explain};
pub use grant_lookup::{
    GrantLookup, GrantLookupResult, InspectedConsumer, InspectedStream, LookupPurpose, LookupTarget,
};
pub use grants::{AckPrefix, Scope};
pub use identity::{Identity, PermissionSource, TokenUser, UserName};
pub use login_failure::{LoginFailure, account_errors};
pub use nonce::{Nonce, NonceKey};
pub use oidc::{OIDC_TOKEN_BYTES_MAX, TokenCheck};
pub use password::{CheckWaiter, PasswordCheck, VerifiedPassword};
pub use permissions::Permissions;
pub use rejection::Rejection;
pub use reload_verdict::{Eviction, ReloadVerdict};
pub use servers::{ServerCredentials, admits_server, has_same_route_auth};
