//! Selects the signature keys from a JSON Web Key Set (RFC 7517), and records why the other keys
//! are unusable. *Control path.* No I/O.
//!
//! An RSA key needs 2,048 to 8,192 bits. If no key is usable, the log says why, as does `-t` for a
//! `keys_file`.

use super::OIDC_ALGORITHMS;
use data_encoding::BASE64URL_NOPAD;
use serde_json::{Value, json};

/// Accepted RSA key sizes: from the minimum in RFC 7518 §3.3 to the largest that can be verified.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;

/// A public key for verifying signatures.
#[derive(Clone, Debug)]
pub struct WebKey {
    pub id: Option<String>,
    /// The algorithms that the key can be used with.
    pub algorithms: Vec<&'static str>,
    /// The key type and parameters, normalized to the standard JWK encoding.
    pub jwk: Value,
}

/// The keys of a set that are usable with the allowed algorithms.
#[derive(Clone, Debug, Default)]
pub struct WebKeys {
    pub usable: Vec<WebKey>,
    /// The reason why each remaining key was skipped.
    skipped: Vec<String>,
}

impl WebKeys {
    /// Parses a key set.
    ///
    /// # Errors
    /// If `bytes` is not a key set. The message continues a sentence whose subject is the file.
    pub fn read(bytes: &[u8], algorithms: &[String]) -> Result<WebKeys, String> {
        let bytes = bytes
            .strip_prefix("\u{feff}".as_bytes())
            .unwrap_or(bytes)
            .trim_ascii();
        let not_a_key_set = |reason: &str| format!("is not a JSON Web Key Set: {reason}");
        let set: Value = serde_json::from_slice(bytes).map_err(|reason| match bytes {
            [] => not_a_key_set("it is empty"),
            [b'-', b'-', ..] => not_a_key_set("it is in PEM format"),
            [b'<', ..] => not_a_key_set("it is HTML or XML"),
            _ => not_a_key_set(&format!("its JSON is not valid ({reason})")),
        })?;

        let Some(keys) = set["keys"].as_array() else {
            return Err(not_a_key_set(if set.is_array() {
                "it is a bare list, which belongs in an object with the field keys"
            } else if set["kty"].is_string() {
                "it is one key, which belongs in a list named keys"
            } else if set["jwks_uri"].is_string() {
                "it is a discovery document, and the keys are at its jwks_uri"
            } else {
                "it has no list named keys"
            }));
        };

        let mut key_set = WebKeys::default();
        for (number, key) in (1..).zip(keys) {
            match read_key(key, algorithms) {
                Ok(key) => key_set.usable.push(key),
                Err(reason) => key_set.skipped.push(format!("key {number} {reason}")),
            }
        }
        Ok(key_set)
    }

    /// If no key is usable, returns the reason. The message continues a sentence whose subject is
    /// the file.
    pub fn unusable_reason(&self) -> Option<String> {
        self.usable.is_empty().then(|| match self.skipped.len() {
            0 => "has no keys".to_owned(),
            count => format!(
                "has no usable key: {}",
                self.skipped[..count.min(4)].join("; ")
            ),
        })
    }
}

fn read_key(key: &Value, allowed: &[String]) -> Result<WebKey, String> {
    // Be lenient: some issuers leave fields empty, use another base64 variant, or write RSA
    // parameters with a leading zero.
    let text = |name: &str| key[name].as_str().filter(|value| !value.is_empty());
    let number = |name: &str| {
        let text = text(name).ok_or_else(|| format!("lacks the field {name}"))?;
        let text = text.replace('+', "-").replace('/', "_").replace('=', "");
        BASE64URL_NOPAD
            .decode(text.as_bytes())
            .map_err(|_| format!("has invalid base64 in its field {name}"))
    };
    let without_leading_zeros = |name| {
        let digits = number(name)?.into_iter().skip_while(|byte| *byte == 0);
        Ok::<Vec<u8>, String>(digits.collect())
    };
    let coordinate = |name, bytes| match number(name)? {
        number if number.len() == bytes => Ok(BASE64URL_NOPAD.encode(&number)),
        _ => Err(format!("has the wrong length in its field {name}")),
    };

    if let Some(key_use) = text("use").filter(|key_use| *key_use != "sig") {
        return Err(format!(
            "is not for signatures: its use is {:.32}",
            key_use.escape_debug().to_string()
        ));
    }
    let operations = &key["key_ops"];
    if !operations.is_null()
        && !operations
            .as_array()
            .is_some_and(|ops| ops.contains(&json!("verify")))
    {
        return Err("is not for signatures: its key_ops lack verify".to_owned());
    }

    let kind = text("kty").ok_or("lacks the field kty")?;
    let curve = text("crv");
    let ec_jwk = |bytes| {
        Ok::<_, String>(
            json!({"kty": kind, "crv": curve, "x": coordinate("x", bytes)?, "y": coordinate("y", bytes)?}),
        )
    };
    let (algorithm_prefixes, jwk): (&[&str], _) = match (kind, curve) {
        ("RSA", _) => {
            let n = without_leading_zeros("n")?;
            let e = without_leading_zeros("e")?;
            if !RSA_BITS.contains(&(n.len() * 8)) {
                return Err(format!(
                    "has {} bits, and RSA needs 2048 to 8192",
                    n.len() * 8
                ));
            }
            let [n, e] = [n, e].map(|bytes| BASE64URL_NOPAD.encode(&bytes));
            (&["RS", "PS"], json!({"kty": kind, "n": n, "e": e}))
        }
        ("EC", Some("P-256")) => (&["ES256"], ec_jwk(32)?),
        ("EC", Some("P-384")) => (&["ES384"], ec_jwk(48)?),
        ("OKP", Some("Ed25519")) => (
            &["EdDSA"],
            json!({"kty": kind, "crv": curve, "x": coordinate("x", 32)?}),
        ),
        ("EC" | "OKP", _) => {
            return Err("uses a curve other than P-256, P-384 or Ed25519".to_owned());
        }
        ("oct", _) => return Err("is a shared secret, not a public key".to_owned()),
        _ => return Err("has a kty other than RSA, EC or OKP".to_owned()),
    };

    // Keep the algorithms that suit the key, and of those the allowed ones.
    let mut algorithms = OIDC_ALGORITHMS.to_vec();
    algorithms.retain(|name| {
        algorithm_prefixes
            .iter()
            .any(|prefix| name.starts_with(prefix))
            && text("alg").is_none_or(|alg| alg == *name)
    });
    let first = *algorithms
        .first()
        .ok_or("is not for signatures: its alg is not a signature algorithm for this key type")?;

    algorithms.retain(|name| allowed.iter().any(|other| other == name));
    if algorithms.is_empty() {
        Err(format!("is for {first}, which is not in algorithms"))
    } else {
        Ok(WebKey {
            id: text("kid").map(str::to_owned),
            algorithms,
            jwk,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<WebKey, String> {
        let mut keys = WebKeys::read(text.as_bytes(), &["RS256".to_owned()])?;
        keys.unusable_reason()
            .map_or_else(|| Ok(keys.usable.remove(0)), Err)
    }

    fn rsa_with(name: &str, value: Value) -> String {
        let mut key = json!({"kty": "RSA", "n": format!("AAAA{}", "+/+/".repeat(86)), "e": "AQ=="});
        key[name] = value;
        json!({"keys": [key]}).to_string()
    }

    #[test]
    fn keys_are_read_as_issuers_write_them() {
        let key = read(&rsa_with("alg", json!(""))).expect("it is usable");
        assert_eq!(
            key.jwk,
            json!({"kty": "RSA", "n": "-_-_".repeat(86), "e": "AQ"})
        );
    }

    #[test]
    fn each_mistake_is_named() {
        for (text, reason) in [
            ("\n".to_owned(), "empty"),
            ("-----BEGIN PUBLIC KEY-----".to_owned(), "PEM"),
            ("<html>".to_owned(), "HTML"),
            ("{\"keys\": [".to_owned(), "JSON is not valid"),
            ("[]".to_owned(), "bare list"),
            (r#"{"kty":"RSA"}"#.to_owned(), "one key"),
            (r#"{"jwks_uri":"x"}"#.to_owned(), "discovery"),
            (r#"{"keys":[]}"#.to_owned(), "no keys"),
            (rsa_with("alg", json!("RSA-OAEP")), "its alg"),
            (rsa_with("alg", json!("PS256")), "not in algorithms"),
            (rsa_with("key_ops", json!(["encrypt"])), "key_ops"),
            (rsa_with("use", json!("enc")), "its use is enc"),
            (rsa_with("n", json!("AQAB")), "24 bits"),
            (rsa_with("e", Value::Null), "lacks the field e"),
            (rsa_with("kty", json!("oct")), "shared secret"),
        ] {
            let found = read(&text).expect_err(reason);
            assert!(found.contains(reason), "{found}");
        }
    }
}
