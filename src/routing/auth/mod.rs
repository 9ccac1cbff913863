//! Who may connect: compiled users and permissions. *Control path*, once per `CONNECT`.
//!
//! | logins | |
//! |---|---|
//! | `directory` | all users that may connect, and how a client becomes one of them |
//! | `identity` | the identity of a client that has logged in |
//! | `check` | the work that a login needs from other threads |
//! | `reload_verdict` | the effect of a reload on a client that has logged in |
//! | `servers` | whether another server may join the cluster |
//!
//! | credentials | |
//! |---|---|
//! | `password` | passwords and tokens, in plain text or hashed with bcrypt |
//! | `login_fault` | the cause of a failed login, for the monitor |
//! | `nonce`, `signature` | the challenge in `INFO`, and its signatures by users and proxies |
//! | `certificate`, `distinguished_name` | the user that a client certificate names |
//! | `tokens` | logins with signed tokens, in operator mode |
//! | `callout` | logins that a service decides, outside of operator mode |
//! | `oidc` | logins with the tokens of OpenID Connect |
//!
//! | permissions | |
//! |---|---|
//! | `permissions` | the compiled permissions of a user |
//! | `grants` | what the grants for streams and buckets cover, and which subjects they close |
//! | `inquiry` | what grants must ask JetStream |
//! | `explanation` | why a user may or may not publish or subscribe |
//!
//! Invariants
//! - A [`Directory`] never changes. A new configuration is a new directory.
//! - A credential that cannot be checked is refused.
//! - Secrets are compared in constant time and never printed.
//!
//! This module does not know connections, and it reads no clock and no random numbers. A nonce
//! follows from a key that the server draws at its start. Other threads do what takes long
//! ([`Check`]).

mod callout;
mod certificate;
mod check;
mod directory;
mod distinguished_name;
mod explanation;
pub mod grants;
mod identity;
mod inquiry;
mod login_fault;
mod nonce;
mod oidc;
mod password;
mod permissions;
mod reload_verdict;
mod servers;
mod signature;
mod tokens;

#[cfg(test)]
mod tests;

pub use callout::Delegation;
pub use certificate::CertificateFacts;
pub use check::{CalloutRequest, Check, CheckResult};
pub use directory::{Claim, Directory, Refusal, Verdict};
pub use distinguished_name::Attribute;
pub use explanation::{Explanation, Operation, explain};
pub use grants::{AckStem, Scope};
pub use identity::{Identity, Name, PermissionSource, TokenUser};
pub use inquiry::{ConsumerFacts, Finding, Inquiry, Purpose, StreamFacts, Topic};
pub use login_fault::{LoginFault, account_errors};
pub use nonce::{Nonce, NonceKey};
pub use oidc::{OIDC_TOKEN_BYTES_MAX, TokenCheck};
pub use password::{Claimant, PasswordCheck};
pub use permissions::Permissions;
pub use reload_verdict::{Eviction, ReloadVerdict};
pub use servers::{ServerCredentials, admits_server, judges_servers_alike};
