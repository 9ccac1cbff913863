//! The public keys of an issuer of OpenID Connect, and the check of a token with them.
//!
//! Invariant: the configuration chooses the algorithm and the keys. A token only chooses among
//! them.

use data_encoding::BASE64URL_NOPAD;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{AlgorithmParameters, Jwk, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, Validation, decode};
use serde::de::IgnoredAny;
use serde_json::{Map, Value};
use trunkline_configuration::model::OidcProvider;

/// A token without the id of its key is tried with all keys, so there are not many.
const KEYS_MAX: usize = 64;
/// The clock of an issuer may be so many seconds ahead.
const LEEWAY_SECONDS: u64 = 60;

#[derive(Debug, Default)]
pub struct KeySet(Vec<Key>);

#[derive(Debug)]
struct Key {
    id: Option<String>,
    /// The only one for which its issuer uses it.
    algorithm: Option<Algorithm>,
    public: DecodingKey,
}

/// The header of a token, also with an algorithm that the library does not know.
#[derive(serde::Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
}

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
            let algorithm = key["alg"].as_str().and_then(|name| name.parse().ok());
            let key: Jwk = serde_json::from_value(normalised(key.as_object()?)).ok()?;
            let is_secret = matches!(key.algorithm, AlgorithmParameters::OctetKey(_));
            let signs = matches!(
                key.common.public_key_use,
                None | Some(PublicKeyUse::Signature)
            );
            let public = DecodingKey::from_jwk(&key)
                .ok()
                .filter(|_| signs && !is_secret)?;
            Some(Key {
                id: key.common.key_id,
                algorithm,
                public,
            })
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
        let header = token.split(|byte| *byte == b'.').next().unwrap_or_default();
        let header = BASE64URL_NOPAD.decode(header).unwrap_or_default();
        let header = serde_json::from_slice::<Header>(&header);
        let header = header.map_err(|_| Invalid::Other("its header is not valid".to_owned()))?;
        let allowed = provider.algorithms.iter().find(|it| **it == header.alg);
        let Some(algorithm) = allowed.and_then(|it| it.parse::<Algorithm>().ok()) else {
            let name = format!("{:.32}", header.alg);
            let why = format!("it is signed with {name:?}, which is not in algorithms");
            return Err(Invalid::Other(why));
        };
        let mut rules = Validation::new(algorithm);
        rules.set_issuer(&[&provider.issuer]);
        rules.set_audience(&provider.audiences);
        rules.set_required_spec_claims(&["iss", "aud", "exp"]);
        (rules.validate_nbf, rules.leeway) = (true, LEEWAY_SECONDS);
        let may_fit = |key: &&Key| {
            key.public.family() == algorithm.family()
                && key.algorithm.is_none_or(|only| only == algorithm)
                && (header.kid.is_none() || key.id.is_none() || key.id == header.kid)
        };
        for key in self.0.iter().filter(may_fit) {
            let Err(error) = decode::<IgnoredAny>(token, &key.public, &rules) else {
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

/// A key as the standard wants it. Some issuers leave fields empty, use another kind of base64, or
/// write the numbers of RSA with a zero in front.
fn normalised(key: &Map<String, Value>) -> Value {
    let field = |(name, value): (&String, &Value)| {
        let value = match (&**name, value.as_str()) {
            (_, Some("")) => return None,
            ("n" | "e" | "x" | "y", Some(text)) => {
                let text = text.replace('+', "-").replace('/', "_").replace('=', "");
                let bytes = BASE64URL_NOPAD.decode(text.as_bytes()).ok()?;
                let is_padding = |byte: &&u8| **byte == 0 && (name == "n" || name == "e");
                let zeros = bytes.iter().take_while(is_padding).count();
                BASE64URL_NOPAD.encode(&bytes[zeros..]).into()
            }
            _ => value.clone(),
        };
        Some((name.clone(), value))
    };
    Value::Object(key.iter().filter_map(field).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn keys_are_read_as_issuers_write_them() {
        let key = json!({"kty": "RSA", "alg": "", "n": "APv/", "e": "AQ==", "x": "AAE"});
        assert_eq!(
            normalised(key.as_object().expect("an object")),
            json!({"kty": "RSA", "n": "-_8", "e": "AQ", "x": "AAE"})
        );
    }
}
