//! Authentication and authorization checks that run on other threads. A client's session processes
//! no input while one is pending.

use super::callout::Delegation;
use super::directory::Refusal;
use super::inquiry::{Finding, Inquiry};
use super::login_failure::LoginFailure;
use super::oidc::TokenCheck;
use super::password::{Claimant, PasswordCheck};
use std::fmt;
use std::sync::Weak;
use std::time::Duration;
use trunkline_configuration::claims::authorization::Grant;

/// A check that is too slow to run on a shard.
#[derive(Debug)]
pub enum Check {
    Password(PasswordCheck),
    /// Load the account with this public nkey.
    Account(String),
    Callout(Box<CalloutRequest>),
    Token(Box<TokenCheck>),
    Inquiry(Box<Inquiry>),
}

impl Check {
    /// The failure reason to report if the login times out during this check.
    pub fn fault_if_late(&self) -> LoginFailure {
        match self {
            Check::Password(_) | Check::Inquiry(_) => LoginFailure::Overloaded,
            Check::Account(_) => LoginFailure::ResolverUnavailable,
            Check::Callout(_) => LoginFailure::CalloutUnavailable,
            Check::Token(_) => LoginFailure::ProviderUnavailable,
        }
    }
}

/// The result of a [`Check`]. Error strings are for the log.
#[derive(Debug)]
pub enum CheckResult {
    /// Whether the password is correct.
    Password(bool),
    Account(Result<(), String>),
    Callout(Result<Box<Grant>, Refusal>),
    /// Whether an OpenID Connect token is valid.
    Token(Result<(), Refusal>),
    Inquiry(Box<(Inquiry, Finding)>),
}

/// A request to an auth callout service.
pub struct CalloutRequest {
    pub delegation: Delegation,
    /// The request's description of the server and the client. Contains the client's secrets.
    pub about: serde_json::Value,
    pub timeout: Duration,
    /// A handle to the waiting client. The `Weak` can no longer be upgraded once the client has
    /// disconnected.
    pub claimant: Weak<Claimant>,
}

impl fmt::Debug for CalloutRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.delegation.fmt(f)
    }
}
