//! The public keys of an OpenID Connect issuer, and token verification with them.
//!
//! Invariant: the configuration determines the algorithms and the keys. A token only selects among
//! them, and each key is used with a single algorithm (RFC 8725 §3.1).
//!
//! Shared secrets (`HS256`) and unsigned tokens are never accepted. Neither are tokens with a
//! `crit` header, or other kinds of token, such as logout tokens.

use data_encoding::BASE64URL_NOPAD;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, DecodingKey, Validation, decode};
use serde::de::IgnoredAny;
use serde_json::{Map, Value};
use std::cell::Cell;
use trunkline_configuration::model::{OidcProvider, WebKey, WebKeys};

/// Maximum number of keys tried for a token without a key id.
const MAX_KEYS_TRIED: usize = 64;
/// Allowed clock skew of an issuer.
const LEEWAY_SECONDS: u64 = 60;

#[derive(Debug, Default)]
pub struct KeySet {
    keys: Vec<Key>,
    /// A warning for the log, worded as a predicate that follows the set's name, such as "has 100
    /// keys".
    pub(super) warning: Option<String>,
}

#[derive(Debug)]
struct Key {
    jwk: WebKey,
    /// The algorithm of the first token that this key has verified. From then on, the key accepts
    /// no other algorithm.
    algorithm: Cell<Option<Algorithm>>,
    decoding_key: DecodingKey,
}

/// A token's header. Unlike the library's type, it also parses unknown algorithms.
#[derive(serde::Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    typ: Option<String>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

impl Header {
    /// Returns why this header disqualifies its token for a login, even with a valid signature.
    fn problem(&self) -> Option<String> {
        // Each of these changes the meaning of the token (RFC 7515 §4.1.11, RFC 8725 §3.3, §3.6).
        let is_nested = self
            .others
            .get("cty")
            .and_then(Value::as_str)
            .is_some_and(|kind| kind.eq_ignore_ascii_case("jwt"));
        let mut unsupported = ["crit", "b64", "zip", "enc"]
            .into_iter()
            .chain(is_nested.then_some("cty"));
        if let Some(name) = unsupported.find(|name| self.others.contains_key(*name)) {
            return Some(format!("its header has {name:?}, which is not supported"));
        }

        // Other kinds of tokens have a type of their own (RFC 8725 §3.11).
        let kind = self.typ.as_ref()?.to_ascii_lowercase();
        let name = kind
            .trim_start_matches("application/")
            .strip_suffix("+jwt")?;
        if matches!(name, "at" | "id_token") {
            return None;
        }
        let kind = format!("{kind:.32}");
        Some(format!("its type {kind:?} is not an access or ID token"))
    }
}

/// Why a token is not valid.
#[derive(Debug, PartialEq, Eq)]
pub enum InvalidToken {
    /// No known key has signed the token. A refreshed key set may verify it.
    UnknownKey,
    Other(String),
}

impl KeySet {
    /// Parses a JSON Web Key Set, skipping keys of unsupported types or for other uses.
    ///
    /// # Errors
    /// If the input is not a key set. An empty set is valid: its issuer has withdrawn all keys.
    pub fn parse(bytes: &[u8], provider: &OidcProvider) -> Result<KeySet, String> {
        let parsed = WebKeys::read(bytes, &provider.algorithms)?;
        let count = parsed.usable.len();
        let warning = parsed.unusable_reason().or_else(|| {
            (count > MAX_KEYS_TRIED).then(|| {
                format!(
                    "has {count} keys, and a token without a kid is tried with only {MAX_KEYS_TRIED}"
                )
            })
        });

        let compile = |jwk: WebKey| {
            let key = serde_json::from_value(jwk.jwk.clone()).ok()?;
            let decoding_key = DecodingKey::from_jwk(&key).ok()?;
            Some(Key {
                jwk,
                algorithm: Cell::default(),
                decoding_key,
            })
        };
        let keys = parsed.usable.into_iter().filter_map(compile).collect();
        Ok(KeySet { keys, warning })
    }

    /// Verifies a token's signature, issuer, audience and validity period.
    ///
    /// # Errors
    /// Why the token is invalid.
    pub fn verify(&self, provider: &OidcProvider, token: &[u8]) -> Result<(), InvalidToken> {
        let header = token.split(|byte| *byte == b'.').next().unwrap_or_default();
        let header = BASE64URL_NOPAD.decode(header).unwrap_or_default();
        let header = serde_json::from_slice::<Header>(&header);
        let header =
            header.map_err(|_| InvalidToken::Other("its header is not valid".to_owned()))?;
        if let Some(reason) = header.problem() {
            return Err(InvalidToken::Other(reason));
        }

        let allowed = provider.algorithms.iter().find(|name| **name == header.alg);
        let Some(algorithm) = allowed.and_then(|name| name.parse::<Algorithm>().ok()) else {
            let name = format!("{:.32}", header.alg);
            let reason = format!("it is signed with {name:?}, which is not in algorithms");
            return Err(InvalidToken::Other(reason));
        };

        let mut validation = Validation::new(algorithm);
        validation.set_issuer(&provider.issuer_names());
        validation.set_audience(&provider.audiences);
        validation.set_required_spec_claims(&["iss", "aud", "exp"]);
        validation.validate_nbf = true;
        validation.leeway = LEEWAY_SECONDS;

        let is_candidate = |key: &&Key| {
            let WebKey { id, algorithms, .. } = &key.jwk;
            algorithms.contains(&header.alg.as_str())
                && key.algorithm.get().is_none_or(|pinned| pinned == algorithm)
                && (header.kid.is_none() || id.is_none() || *id == header.kid)
        };
        for key in self.keys.iter().filter(is_candidate).take(MAX_KEYS_TRIED) {
            let Err(error) = decode::<IgnoredAny>(token, &key.decoding_key, &validation) else {
                key.algorithm.set(Some(algorithm));
                return Ok(());
            };
            let reason = match error.kind() {
                ErrorKind::InvalidSignature => continue,
                ErrorKind::InvalidAudience => "it is for another audience".to_owned(),
                ErrorKind::ImmatureSignature => "it is not valid yet".to_owned(),
                ErrorKind::ExpiredSignature => "it has expired".to_owned(),
                ErrorKind::MissingRequiredClaim(name) => format!("it has no claim {name:?}"),
                _ => "it is malformed".to_owned(),
            };
            return Err(InvalidToken::Other(reason));
        }
        Err(InvalidToken::UnknownKey)
    }
}
