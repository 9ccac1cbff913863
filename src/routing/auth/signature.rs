//! Signatures of a nonce, by users and by proxies.

use super::nonce::Nonce;
use data_encoding::{BASE64, BASE64URL_NOPAD};
use nkeys::KeyPair;
use trunkline_configuration::model::Secret;

/// Verifies that `signature` is the nonce signed with `key`. Accepts URL-safe and standard base64.
///
/// # Errors
/// Returns nats-server's text for the debug log.
pub(super) fn verify_user(
    key: &str,
    nonce: Option<&Nonce>,
    signature: &Secret,
) -> Result<(), &'static str> {
    if signature.is_empty() {
        return Err("Signature missing");
    }

    let text = signature.expose().as_bytes();
    let signature = BASE64URL_NOPAD
        .decode(text)
        .or_else(|_| BASE64.decode(text))
        .map_err(|_| "Signature not valid base64")?;
    let key = KeyPair::from_public_key(key).map_err(|_| "User nkey not valid")?;
    verify(&key, nonce, &signature)
}

/// Whether one of `keys` signed the nonce. Proxies use only URL-safe base64.
pub(super) fn is_signed_by_proxy(
    keys: &[KeyPair],
    nonce: Option<&Nonce>,
    signature: &Secret,
) -> bool {
    let Ok(signature) = BASE64URL_NOPAD.decode(signature.expose().as_bytes()) else {
        return false;
    };
    keys.iter()
        .any(|key| verify(key, nonce, &signature).is_ok())
}

fn verify(key: &KeyPair, nonce: Option<&Nonce>, signature: &[u8]) -> Result<(), &'static str> {
    let nonce = nonce.ok_or("Signature not verified")?;
    key.verify(nonce.as_bytes(), signature)
        .map_err(|_| "Signature not verified")
}
