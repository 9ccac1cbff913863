//! What a login or a grant needs from other threads. Its session handles nothing meanwhile.

use super::callout::Delegation;
use super::directory::Refusal;
use super::inquiry::{Finding, Inquiry};
use super::login_fault::LoginFault;
use super::oidc::TokenCheck;
use super::password::{Claimant, PasswordCheck};
use std::fmt;
use std::sync::Weak;
use std::time::Duration;
use trunkline_configuration::claims::authorization::Grant;

/// Work that takes too long for a shard.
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
    /// Why a login fails whose time ends during this check.
    pub fn fault_if_late(&self) -> LoginFault {
        match self {
            Check::Password(_) | Check::Inquiry(_) => LoginFault::Overloaded,
            Check::Account(_) => LoginFault::ResolverUnavailable,
            Check::Callout(_) => LoginFault::CalloutUnavailable,
            Check::Token(_) => LoginFault::ProviderUnavailable,
        }
    }
}

/// The result of a [`Check`]. Texts are for the log.
#[derive(Debug)]
pub enum CheckResult {
    /// Whether the password is right.
    Password(bool),
    Account(Result<(), String>),
    Callout(Result<Box<Grant>, Refusal>),
    /// Whether a token of OpenID Connect is valid.
    Token(Result<(), Refusal>),
    Inquiry(Box<(Inquiry, Finding)>),
}

/// A question to the service of an auth callout.
pub struct CalloutRequest {
    pub delegation: Delegation,
    /// Server and client, as the request describes them. It has the client's secrets.
    pub about: serde_json::Value,
    pub timeout: Duration,
    /// Gone when the client has left.
    pub claimant: Weak<Claimant>,
}

impl fmt::Debug for CalloutRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.delegation.fmt(f)
    }
}
