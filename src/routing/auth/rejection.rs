//! The reasons for which a login is rejected, with their texts for the log.

use super::login_failure::LoginFailure;
use std::fmt;

/// Why a login was rejected. The reason is not sent to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The text is for the debug log.
    Credentials(&'static str),
    /// The token is invalid. The text is for the debug log.
    Token(LoginFailure, String),
    /// The user may not connect at this time or from this address. The text is for the error log.
    Forbidden(LoginFailure, String),
    /// The user's account is not loaded, or its token is not valid. If `key` is set, the resolver
    /// may have a valid token.
    NoAccount {
        key: Option<String>,
        reason: String,
    },
    ProxyNotTrusted,
    ProxyRequired,
}

impl Rejection {
    pub(super) fn token(failure: LoginFailure, reason: impl Into<String>) -> Rejection {
        Rejection::Token(failure, reason.into())
    }

    pub(super) fn invalid_token(reason: impl Into<String>) -> Rejection {
        Rejection::token(LoginFailure::InvalidToken, reason)
    }

    /// The rejection of an OpenID Connect token.
    pub fn oidc(failure: LoginFailure, reason: &str) -> Rejection {
        Rejection::Forbidden(failure, format!("OIDC token rejected: {reason}"))
    }

    pub fn failure(&self) -> LoginFailure {
        match self {
            Rejection::Credentials(_) => LoginFailure::Credentials,
            Rejection::Token(failure, _) | Rejection::Forbidden(failure, _) => *failure,
            Rejection::NoAccount { reason, .. } => LoginFailure::from_account_error(reason),
            Rejection::ProxyNotTrusted | Rejection::ProxyRequired => LoginFailure::Restricted,
        }
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rejection::Credentials(text) => f.write_str(text),
            Rejection::Token(_, text) | Rejection::Forbidden(_, text) => f.write_str(text),
            Rejection::NoAccount { reason, .. } => write!(f, "Account JWT lookup error: {reason}"),
            Rejection::ProxyNotTrusted => f.write_str("proxy is not trusted"),
            Rejection::ProxyRequired => f.write_str("proxy connection required"),
        }
    }
}

/// Returned when a user's identity cannot be determined from the configuration alone.
pub(super) const DELEGATED: Rejection =
    Rejection::Credentials("an auth callout authorizes this user: ask the running server");
