//! The two JWTs of an auth callout: the server's request and the service's response (ADR-26).
//!
//! Each request carries a fresh user key, which the response must have as its subject. This
//! prevents replay.

use super::issues::Issues;
use super::keys::is_public_key;
use super::token::{Body, Signed, TOKEN_PREFIX, Token, field};
use super::user::User;
use data_encoding::{BASE32_NOPAD, BASE64URL_NOPAD};
use nkeys::{KeyPair, KeyPairType, XKey};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha512_256};

/// The subject of callout requests, in the service's account.
pub const SUBJECT: &str = "$SYS.REQ.USER.AUTH";
/// The header that carries the server's public xkey in an encrypted request.
pub const XKEY_HEADER: &str = "Nats-Server-Xkey";
/// Prefix of the error for a valid response that denies the client.
pub const DENIED: &str = "Auth callout service returned an error";
/// Maximum response size. It is bounded because a shard compiles the response's permissions without
/// yielding to other work.
pub const RESPONSE_BYTES_MAX: usize = 128 * 1024;

/// The JWT header. Services treat a request as encrypted unless its header starts with `typ`.
const HEADER: &str = r#"{"typ":"JWT","alg":"ed25519-nkey"}"#;

/// The server's private keys, generated anew by each process.
#[derive(Debug)]
pub struct ServerKeys {
    /// Its public key is the server ID.
    pub signing: KeyPair,
    pub encryption: XKey,
}

/// One request and its response.
#[derive(Debug)]
pub struct Exchange<'a> {
    pub server: &'a ServerKeys,
    /// The public key of the service, if requests are encrypted.
    pub service_key: Option<XKey>,
    /// A public user nkey that is unique to this request.
    pub user_nkey: String,
}

/// A response that authorizes a client. Its signatures are verified, but the `auth` module decides
/// whether the signers are trusted.
#[derive(Clone, Debug)]
pub struct Grant {
    pub user: Signed<User>,
    /// The key that signed the response.
    pub signer: String,
    /// The account on whose behalf `signer` claims to sign. Empty if none is named.
    pub signer_account: String,
    /// Whether the response was encrypted with the service's key, which also authenticates it.
    pub is_encrypted: bool,
}

impl Exchange<'_> {
    /// Builds the request payload. `details` is a JSON object that describes the server and the
    /// client. `validity` is the start and end of the validity period, in Unix seconds.
    ///
    /// # Errors
    /// If a server key has no private part.
    pub fn build_request(
        &self,
        issuer: &str,
        mut details: Value,
        validity: (i64, i64),
    ) -> Result<Vec<u8>, String> {
        details["user_nkey"] = json!(self.user_nkey);
        details["type"] = json!("authorization_request");
        details["version"] = json!(2);
        if self.service_key.is_some() {
            details["server_id"]["xkey"] = json!(self.server.encryption.public_key());
        }

        let claims = json!({
            "aud": "nats-authorization-request",
            "iat": validity.0,
            "exp": validity.1,
            "jti": BASE32_NOPAD.encode(&Sha512_256::digest(&self.user_nkey)),
            "iss": self.server.signing.public_key(),
            "sub": issuer,
            "nats": details,
        });

        let encode = |text: &str| BASE64URL_NOPAD.encode(text.as_bytes());
        let signed = format!("{}.{}", encode(HEADER), encode(&claims.to_string()));
        let encoding_error = |error| format!("Error encoding auth request claim: {error}");
        let signature = self
            .server
            .signing
            .sign(signed.as_bytes())
            .map_err(encoding_error)?;
        let token = format!("{signed}.{}", BASE64URL_NOPAD.encode(&signature)).into_bytes();

        match &self.service_key {
            Some(service) => self
                .server
                .encryption
                .seal(&token, service)
                .map_err(encoding_error),
            None => Ok(token),
        }
    }

    /// Parses and validates the response payload at `now` (Unix seconds).
    ///
    /// # Errors
    /// The reason for rejecting the client, in nats-server's wording.
    pub fn parse_response(&self, body: &[u8], now: i64) -> Result<Grant, String> {
        let violation = |reason: &str| Err(format!("Auth callout violation: {reason}"));
        if body.is_empty() {
            return violation("\"no reason supplied\"");
        }
        if body.len() > RESPONSE_BYTES_MAX {
            return violation(&format!(
                "the response has more than {RESPONSE_BYTES_MAX} bytes"
            ));
        }

        let decrypted = self.decrypt(body)?;
        let text = String::from_utf8_lossy(decrypted.as_deref().unwrap_or(body));
        let invalid =
            |reason: &dyn std::fmt::Display| format!("Invalid auth callout response: {reason}");
        let Token { base, body } = Token::decode(&text).map_err(|error| invalid(&error))?;
        let no_fields = Map::new();
        let fields = match &body {
            Body::Other(fields) => fields,
            _ => &no_fields,
        };

        let text = |name| field::<String>(fields, name).map_err(|error| invalid(&error));
        let is_account_key = is_public_key(&base.issuer, &KeyPairType::Account);
        if text("type")? != "authorization_response" || !is_account_key {
            return Err(invalid(&"not an authorization response of an account"));
        }
        let error = text("error")?;
        let account = text("issuer_account")?;
        if !account.is_empty() && !is_public_key(&account, &KeyPairType::Account) {
            return Err(invalid(&"issuer_account is not an account public key"));
        }

        let mut issues = Issues::default();
        base.check_times(now, &mut issues);
        if issues.has_blocking() {
            return Err(invalid(&issues));
        }
        if base.subject != self.user_nkey {
            return violation("auth callout response is not for expected user");
        }
        if base.audience != self.server.signing.public_key() {
            return violation("auth callout response is not for server");
        }
        if !error.is_empty() {
            return Err(format!("{DENIED}: {error:.1000}"));
        }

        // The response is valid. Check the user JWT that it contains.
        let user = Token::user(&text("jwt")?).map_err(|error| invalid(&error))?;
        let issues = user.issues(now);
        if issues.has_blocking() {
            return Err(format!("Error validating user JWT: {issues}"));
        }
        if user.base.subject != self.user_nkey {
            let expected = &self.user_nkey;
            let actual = &user.base.subject;
            return Err(format!(
                "Expected authorized user of {expected:?} but got {actual:?}"
            ));
        }

        Ok(Grant {
            user,
            signer: base.issuer,
            signer_account: account,
            is_encrypted: decrypted.is_some(),
        })
    }

    /// Decrypts a response. `None` if it is not encrypted.
    fn decrypt(&self, body: &[u8]) -> Result<Option<Vec<u8>>, String> {
        match &self.service_key {
            Some(service) if !body.starts_with(TOKEN_PREFIX.as_bytes()) => {
                let opened = self.server.encryption.open(body, service);
                opened
                    .map(Some)
                    .map_err(|error| format!("Error decrypting auth callout response: {error}"))
            }
            _ => Ok(None),
        }
    }
}
