//! The cause of a failed login, as reported by monitoring. *Control path.*
//!
//! The client only learns that it was rejected, but an operator needs to distinguish a wrong
//! password from a service outage.

/// Why a login failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LoginFailure {
    Credentials,
    InvalidToken,
    ExpiredToken,
    RevokedToken,
    Restricted,
    UnknownAccount,
    ExpiredAccount,
    ResolverUnavailable,
    CalloutUnavailable,
    CalloutDenied,
    CalloutInvalid,
    ProviderUnavailable,
    Overloaded,
}

/// The error texts of an account lookup. They are logged in nats-server's wording.
pub mod account_errors {
    pub const EXPIRED: &str = "account expired";
    /// A prefix, which is followed by the URL and the error.
    pub const NOT_FETCHED: &str = "could not fetch";
    pub const TIMED_OUT: &str = "fetching jwt timed out";
    pub const TOO_MANY: &str = "too many logins are waiting for account lookups";
}

impl LoginFailure {
    /// The failure's name, and a description that does not identify the user.
    pub fn name_and_text(self) -> (&'static str, &'static str) {
        match self {
            Self::Credentials => (
                "authentication_failure",
                "the credentials are wrong or missing",
            ),
            Self::InvalidToken => ("invalid_token", "the token of the user is not valid"),
            Self::ExpiredToken => ("token_expired", "the token of the user has expired"),
            Self::RevokedToken => ("credentials_revoked", "the token of the user is revoked"),
            Self::Restricted => (
                "login_restricted",
                "the user may not connect with this connection type, from this address or at this \
                 time",
            ),
            Self::UnknownAccount => (
                "unknown_account",
                "the resolver has no valid token of the account",
            ),
            Self::ExpiredAccount => ("account_expired", "the token of the account has expired"),
            Self::ResolverUnavailable => (
                "resolver_unavailable",
                "the account resolver is not responding",
            ),
            Self::CalloutUnavailable => (
                "callout_unavailable",
                "the auth callout service is not responding",
            ),
            Self::CalloutDenied => (
                "callout_denied",
                "the auth callout service rejected the login",
            ),
            Self::CalloutInvalid => (
                "callout_invalid",
                "the auth callout service's response is invalid",
            ),
            Self::ProviderUnavailable => (
                "oidc_unavailable",
                "the keys of the OIDC provider cannot be fetched",
            ),
            Self::Overloaded => (
                "logins_overloaded",
                "too many logins are waiting for verification",
            ),
        }
    }

    /// Classifies an account lookup error.
    pub(super) fn from_account_error(error: &str) -> LoginFailure {
        match error {
            account_errors::EXPIRED => Self::ExpiredAccount,
            account_errors::TIMED_OUT => Self::ResolverUnavailable,
            account_errors::TOO_MANY => Self::Overloaded,
            // The resolver responded to a fetch that ended in a 404, so the account is unknown.
            text if text.starts_with(account_errors::NOT_FETCHED)
                && !text.ends_with("404 Not Found") =>
            {
                Self::ResolverUnavailable
            }
            _ => Self::UnknownAccount,
        }
    }
}
