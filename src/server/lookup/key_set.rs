//! The public keys of an issuer of OpenID Connect, and the check of a token with them.
//!
//! Invariant: the configuration chooses the algorithm and the keys. A token only chooses among
//! them.

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{AlgorithmParameters, Jwk, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, Validation, decode, decode_header};
use serde::de::IgnoredAny;
use serde_json::Value;
use trunkline_configuration::model::OidcProvider;

/// A token without the id of its key is tried with all keys, so there are not many.
const KEYS_MAX: usize = 64;
/// The clock of an issuer may be so many seconds ahead.
const LEEWAY_SECONDS: u64 = 60;

#[derive(Debug, Default)]
pub struct KeySet(Vec<(Option<String>, DecodingKey)>);

/// Why a token is not valid.
#[derive(Debug, PartialEq, Eq)]
pub enum Invalid {
    /// Newer keys may verify it.
    UnknownKey,
    Other(String),
}

impl KeySet {
    /// Reads a JSON Web Key Set. Keys of other kinds and for other uses are left out.
    ///
    /// # Errors
    /// If it has no key for signatures.
    pub fn read(bytes: &[u8]) -> Result<KeySet, String> {
        let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
        let set: Value = serde_json::from_slice(bytes).map_err(|why| format!("no JSON: {why}"))?;
        let public_key = |key: &Value| {
            let key: Jwk = serde_json::from_value(key.clone()).ok()?;
            let is_secret = matches!(key.algorithm, AlgorithmParameters::OctetKey(_));
            let signs = matches!(
                key.common.public_key_use,
                None | Some(PublicKeyUse::Signature)
            );
            let public = DecodingKey::from_jwk(&key)
                .ok()
                .filter(|_| signs && !is_secret)?;
            Some((key.common.key_id, public))
        };
        let keys = set["keys"].as_array().into_iter().flatten();
        let keys: Vec<_> = keys.filter_map(public_key).take(KEYS_MAX).collect();
        match keys.is_empty() {
            true => Err("no public key for signatures".to_owned()),
            false => Ok(KeySet(keys)),
        }
    }

    /// Checks the signature, the issuer, the audience and the times of a token.
    ///
    /// # Errors
    /// Why it is not valid.
    pub fn verify(&self, provider: &OidcProvider, token: &[u8]) -> Result<(), Invalid> {
        let header = decode_header(token);
        let header = header.map_err(|_| Invalid::Other("its header is not valid".to_owned()))?;
        let mut allowed = provider
            .algorithms
            .iter()
            .filter_map(|it| it.parse::<Algorithm>().ok());
        if !allowed.any(|algorithm| algorithm == header.alg) {
            let why = format!(
                "it is signed with {:?}, which is not in algorithms",
                header.alg
            );
            return Err(Invalid::Other(why));
        }
        let mut rules = Validation::new(header.alg);
        rules.set_issuer(&[&provider.issuer]);
        rules.set_audience(&provider.audiences);
        rules.set_required_spec_claims(&["iss", "aud", "exp"]);
        (rules.validate_nbf, rules.leeway) = (true, LEEWAY_SECONDS);
        let may_fit = |(id, key): &&(Option<String>, DecodingKey)| {
            key.family() == header.alg.family()
                && (header.kid.is_none() || id.is_none() || *id == header.kid)
        };
        for (_, key) in self.0.iter().filter(may_fit) {
            let Err(error) = decode::<IgnoredAny>(token, key, &rules) else {
                return Ok(());
            };
            let why = match error.kind() {
                ErrorKind::InvalidSignature => continue,
                ErrorKind::InvalidAudience => "it is for another audience".to_owned(),
                ErrorKind::ImmatureSignature => "it is not valid yet".to_owned(),
                ErrorKind::ExpiredSignature => "it has expired".to_owned(),
                ErrorKind::MissingRequiredClaim(name) => format!("it has no claim {name:?}"),
                _ => "it is malformed".to_owned(),
            };
            return Err(Invalid::Other(why));
        }
        Err(Invalid::UnknownKey)
    }
}
