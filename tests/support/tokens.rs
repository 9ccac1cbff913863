//! Makes tokens as operators and accounts do. Unit tests of the crates use this file too.

use data_encoding::{BASE32_NOPAD, BASE64URL_NOPAD};
use nkeys::KeyPair;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// When tokens are issued that say nothing else, in seconds since the Unix epoch.
pub(crate) const ISSUED_AT: i64 = 1_700_000_000;

/// A token of this type about `subject`. `nats` are its claims; the fields of `base` replace those
/// that all tokens have.
pub(crate) fn token(
    signer: &KeyPair,
    subject: &KeyPair,
    kind: &str,
    mut nats: Value,
    base: Value,
) -> String {
    nats["type"] = json!(kind);
    nats["version"] = json!(2);
    let mut claims = json!({
        "iat": ISSUED_AT,
        "iss": signer.public_key(),
        "name": kind,
        "sub": subject.public_key(),
        "nats": nats,
    });
    for (field, value) in base.as_object().into_iter().flatten() {
        claims[field] = value.clone();
    }
    claims["jti"] = json!(BASE32_NOPAD.encode(&Sha256::digest(claims.to_string())));
    sign(
        signer,
        r#"{"typ":"JWT","alg":"ed25519-nkey"}"#,
        &claims.to_string(),
    )
}

/// Signs a header and claims of any content.
pub(crate) fn sign(signer: &KeyPair, header: &str, claims: &str) -> String {
    let encode = |text: &str| BASE64URL_NOPAD.encode(text.as_bytes());
    let signed = format!("{}.{}", encode(header), encode(claims));
    let signature = signer.sign(signed.as_bytes()).expect("a key with a seed");
    format!("{signed}.{}", BASE64URL_NOPAD.encode(&signature))
}

/// The limits of an account that may do everything but use JetStream.
pub(crate) fn unlimited() -> Value {
    json!({
        "subs": -1, "data": -1, "payload": -1, "imports": -1, "exports": -1, "wildcards": true,
        "conn": -1, "leaf": -1,
    })
}

/// The claims of a user that may do everything.
pub(crate) fn free() -> Value {
    json!({ "subs": -1, "data": -1, "payload": -1 })
}

/// The file with which clients log in.
pub(crate) fn credentials(token: &str, user: &KeyPair) -> String {
    let seed = user.seed().expect("a key with a seed");
    format!(
        "-----BEGIN NATS USER JWT-----\n{token}\n------END NATS USER JWT------\n\n\
         -----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
    )
}
