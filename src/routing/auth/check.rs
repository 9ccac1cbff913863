//! Authentication and authorization checks that run on other threads. A client's session processes
//! no input while one is pending.

use super::callout::Delegation;
use super::grant_lookup::{GrantLookup, GrantLookupResult};
use super::login_failure::LoginFailure;
use super::oidc::TokenCheck;
use super::password::{CheckWaiter, PasswordCheck, VerifiedPassword};
use super::rejection::Rejection;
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
    GrantLookup(Box<GrantLookup>),
}

impl Check {
    /// The failure reason to report if the login times out during this check.
    pub fn timeout_failure(&self) -> LoginFailure {
        match self {
            Check::Password(_) | Check::GrantLookup(_) => LoginFailure::Overloaded,
            Check::Account(_) => LoginFailure::ResolverUnavailable,
            Check::Callout(_) => LoginFailure::CalloutUnavailable,
            Check::Token(_) => LoginFailure::ProviderUnavailable,
        }
    }
}

/// The result of a [`Check`]. Error strings are for the log.
#[derive(Debug)]
pub enum CheckResult {
    /// `None` if the password is wrong.
    Password(Option<VerifiedPassword>),
    Account(Result<(), String>),
    Callout(Result<Box<Grant>, Rejection>),
    /// Whether an OpenID Connect token is valid.
    Token(Result<(), Rejection>),
    GrantLookup(Box<(GrantLookup, GrantLookupResult)>),
}

/// A request to an auth callout service.
pub struct CalloutRequest {
    pub delegation: Delegation,
    /// The request's description of the server and the client. Contains the client's secrets.
    pub client_info: serde_json::Value,
    pub timeout: Duration,
    /// A handle to the waiting client. The `Weak` can no longer be upgraded once the client has
    /// disconnected.
    pub waiter: Weak<CheckWaiter>,
}

impl fmt::Debug for CalloutRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.delegation.fmt(f)
    }
}
