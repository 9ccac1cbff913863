//! Who may connect: compiled users and permissions. *Control path*, once per `CONNECT`.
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
mod identity;
mod nonce;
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
pub use identity::{Identity, Name, PermissionSource, TokenUser};
pub use nonce::{Nonce, NonceKey};
pub use password::{Claimant, PasswordCheck};
pub use permissions::Permissions;
pub use reload_verdict::{Eviction, ReloadVerdict};
pub use servers::{ServerCredentials, admits_server, judges_servers_alike};
