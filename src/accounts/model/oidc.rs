//! Trusted OpenID Connect issuers, and the rules that map their tokens' claims to users. *Control
//! path.*

use super::{ConnectionType, Permissions};
use std::path::PathBuf;
use std::sync::Arc;
use trunkline_base::ids::AccountId;

/// The supported signature algorithms. Symmetric ones are excluded, so that a public key can never
/// be mistaken for a shared secret.
pub const OIDC_ALGORITHMS: [&str; 9] = [
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA",
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OidcIssuer {
    pub provider: Arc<OidcProvider>,
    /// The claim that holds the user's name. `name_prefix` is prepended to its value.
    pub name_claim: String,
    pub name_prefix: String,
    /// The first matching rule applies. A token that matches none is rejected.
    pub rules: Vec<OidcRule>,
}

/// The settings that determine whether a token is valid.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct OidcProvider {
    /// The expected `iss` claim.
    pub issuer: String,
    /// The `aud` claim must contain one of these values.
    pub audiences: Vec<String>,
    pub algorithms: Vec<String>,
    pub keys: OidcKeys,
    /// `None` uses the system's certificate authorities.
    pub ca_file: Option<PathBuf>,
    /// A file with a bearer token for the requests to the provider.
    pub token_file: Option<PathBuf>,
}

impl OidcProvider {
    /// The accepted values of the `iss` claim. Google documents that it may omit the scheme.
    pub fn issuer_names(&self) -> Vec<&str> {
        match self.issuer.as_str() {
            "https://accounts.google.com" => vec![&self.issuer, "accounts.google.com"],
            issuer => vec![issuer],
        }
    }
}

/// The source of the issuer's public keys, a JSON Web Key Set.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum OidcKeys {
    #[default]
    Discovered,
    Url(String),
    File(PathBuf),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OidcRule {
    /// Each listed claim must have one of the given values.
    pub claims: Vec<(String, Vec<String>)>,
    pub account: AccountId,
    /// May contain placeholders. `None` allows everything.
    pub permissions: Option<Permissions>,
    /// `None` allows any connection type.
    pub connection_types: Option<Vec<ConnectionType>>,
}

/// Whether keys fetched from `url` are safe from tampering on the network: the URL must use HTTPS,
/// or name a loopback host.
pub fn is_safe_for_keys(url: &str) -> bool {
    let Some(rest) = url.strip_prefix("http://") else {
        return url.starts_with("https://");
    };
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    ["localhost", "127.0.0.1", "[::1]"]
        .iter()
        .filter_map(|host| authority.strip_prefix(host))
        .any(|after_host| match after_host.strip_prefix(':') {
            Some(port) => port.parse::<u16>().is_ok(),
            None => after_host.is_empty(),
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_come_by_https_or_from_this_machine() {
        for (url, is_safe) in [
            ("https://id.example/keys", true),
            ("http://127.0.0.1:80/keys", true),
            ("http://localhost", true),
            ("http://id.example", false),
            ("http://localhost.example", false),
            ("http://localhost:80@id.example", false),
            ("file:///keys", false),
        ] {
            assert_eq!(is_safe_for_keys(url), is_safe, "{url}");
        }
    }
}
