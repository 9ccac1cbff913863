//! Issuers of OpenID Connect whose tokens let clients in, and the rules that make users of their
//! claims. *Control path.*

use super::{ConnectionType, Permissions};
use std::path::PathBuf;
use std::sync::Arc;
use trunkline_base::ids::AccountId;

/// The algorithms of signatures. None has a shared secret, which a public key could be taken for.
pub const OIDC_ALGORITHMS: [&str; 9] = [
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA",
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OidcIssuer {
    pub provider: Arc<OidcProvider>,
    /// The claim with the user's name, and a text that goes before its value.
    pub name_claim: String,
    pub name_prefix: String,
    /// The first one that fits decides. A token that none fits is refused.
    pub rules: Vec<OidcRule>,
}

/// All that decides whether a token is valid.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct OidcProvider {
    /// The claim `iss`.
    pub issuer: String,
    /// The claim `aud` must have one of these.
    pub audiences: Vec<String>,
    pub algorithms: Vec<String>,
    pub keys: OidcKeys,
    /// `None` means the authorities of the system.
    pub ca_file: Option<PathBuf>,
    /// A file with a bearer token for the requests to the provider.
    pub token_file: Option<PathBuf>,
}

/// Where the public keys are, as a JSON Web Key Set.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum OidcKeys {
    #[default]
    Discovered,
    Url(String),
    File(PathBuf),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OidcRule {
    /// Each of these claims must have one of its values.
    pub claims: Vec<(String, Vec<String>)>,
    pub account: AccountId,
    /// With placeholders. `None` allows everything.
    pub permissions: Option<Permissions>,
    /// `None` means any way.
    pub connection_types: Option<Vec<ConnectionType>>,
}

/// Whether nobody on the network can change the keys that come from this URL.
pub fn is_safe_for_keys(url: &str) -> bool {
    let Some(rest) = url.strip_prefix("http://") else {
        return url.starts_with("https://");
    };
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    ["localhost", "127.0.0.1", "[::1]"].iter().any(|host| {
        let is_port = |it: &str| {
            it.strip_prefix(':')
                .is_some_and(|it| it.parse::<u16>().is_ok())
        };
        authority
            .strip_prefix(host)
            .is_some_and(|rest| rest.is_empty() || is_port(rest))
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
