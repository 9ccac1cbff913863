//! The two tokens of an auth callout: the server's request, and the service's response (ADR-26).
//!
//! Each request names a new user key. A response must be about this key, so it counts only once.

use super::issues::Issues;
use super::keys::is_public_key;
use super::token::{Body, Signed, TOKEN_PREFIX, Token, field};
use super::user::User;
use data_encoding::{BASE32_NOPAD, BASE64URL_NOPAD};
use nkeys::{KeyPair, KeyPairType, XKey};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha512_256};

/// The subject of the requests, in the account of the service.
pub const SUBJECT: &str = "$SYS.REQ.USER.AUTH";
/// The header of an encrypted request. It has the server's public xkey.
pub const XKEY_HEADER: &str = "Nats-Server-Xkey";
/// Begins the error for a valid response that refuses the client.
pub const DENIED: &str = "Auth callout service returned an error";
/// Longer responses are refused, because a shard compiles their permissions within one turn.
pub const RESPONSE_BYTES_MAX: usize = 128 * 1024;

/// Services take a request for encrypted unless its header begins with `typ`.
const HEADER: &str = r#"{"typ":"JWT","alg":"ed25519-nkey"}"#;

/// The server's secret keys. Each process makes new ones.
#[derive(Debug)]
pub struct ServerKeys {
    /// Its public key is the id of the server.
    pub signing: KeyPair,
    pub encryption: XKey,
}

/// One request and its response.
#[derive(Debug)]
pub struct Exchange<'a> {
    pub server: &'a ServerKeys,
    /// The public key of the service, if requests are encrypted.
    pub service: Option<XKey>,
    /// A public user nkey that no other request has.
    pub user: String,
}

/// A response that lets a client in. Its signatures are valid; `auth` decides whether the signers
/// are trusted.
#[derive(Clone, Debug)]
pub struct Grant {
    pub user: Signed<User>,
    /// The key that has signed the response.
    pub signer: String,
    /// The account for which that key claims to sign. Empty if it names none.
    pub signer_account: String,
    /// The response was encrypted with the key of the service, which proves its origin too.
    pub is_encrypted: bool,
}

impl Exchange<'_> {
    /// The body of the request. `about` is an object that describes server and client. `valid` is
    /// the beginning and the end, in seconds since the Unix epoch.
    ///
    /// # Errors
    /// If a key of the server has no secret part.
    pub fn request(
        &self,
        issuer: &str,
        mut about: Value,
        valid: (i64, i64),
    ) -> Result<Vec<u8>, String> {
        about["user_nkey"] = json!(self.user);
        about["type"] = json!("authorization_request");
        about["version"] = json!(2);
        if self.service.is_some() {
            about["server_id"]["xkey"] = json!(self.server.encryption.public_key());
        }
        let claims = json!({
            "aud": "nats-authorization-request",
            "iat": valid.0,
            "exp": valid.1,
            "jti": BASE32_NOPAD.encode(&Sha512_256::digest(&self.user)),
            "iss": self.server.signing.public_key(),
            "sub": issuer,
            "nats": about,
        });
        let encode = |text: &str| BASE64URL_NOPAD.encode(text.as_bytes());
        let signed = format!("{}.{}", encode(HEADER), encode(&claims.to_string()));
        let failed = |error| format!("Error encoding auth request claim: {error}");
        let signature = self
            .server
            .signing
            .sign(signed.as_bytes())
            .map_err(failed)?;
        let token = format!("{signed}.{}", BASE64URL_NOPAD.encode(&signature)).into_bytes();
        match &self.service {
            Some(service) => self.server.encryption.seal(&token, service).map_err(failed),
            None => Ok(token),
        }
    }

    /// Reads the body of the response at `now`, in seconds since the Unix epoch.
    ///
    /// # Errors
    /// Why the client is not let in, in nats-server's words.
    pub fn grant(&self, body: &[u8], now: i64) -> Result<Grant, String> {
        let violation = |what: &str| Err(format!("Auth callout violation: {what}"));
        if body.is_empty() {
            return violation("\"no reason supplied\"");
        }
        if body.len() > RESPONSE_BYTES_MAX {
            return violation(&format!(
                "the response has more than {RESPONSE_BYTES_MAX} bytes"
            ));
        }
        let opened = self.open(body)?;
        let text = String::from_utf8_lossy(opened.as_deref().unwrap_or(body));
        let invalid = |why: &dyn std::fmt::Display| format!("Invalid auth callout response: {why}");
        let Token { base, body } = Token::decode(&text).map_err(|error| invalid(&error))?;
        let no_fields = Map::new();
        let fields = match &body {
            Body::Other(fields) => fields,
            _ => &no_fields,
        };
        let text = |name| field::<String>(fields, name).map_err(|error| invalid(&error));
        let is_of_account = is_public_key(&base.issuer, &KeyPairType::Account);
        if text("type")? != "authorization_response" || !is_of_account {
            return Err(invalid(&"not an authorization response of an account"));
        }
        let error = text("error")?;
        let account = text("issuer_account")?;
        if !account.is_empty() && !is_public_key(&account, &KeyPairType::Account) {
            return Err(invalid(&"issuer_account is not an account public key"));
        }
        let mut issues = Issues::default();
        base.check_times(now, &mut issues);
        if issues.are_blocking() {
            return Err(invalid(&issues));
        }
        if base.subject != self.user {
            return violation("auth callout response is not for expected user");
        }
        if base.audience != self.server.signing.public_key() {
            return violation("auth callout response is not for server");
        }
        if !error.is_empty() {
            return Err(format!("{DENIED}: {error:.1000}"));
        }
        let user = Token::user(&text("jwt")?).map_err(|error| invalid(&error))?;
        let issues = user.issues(now);
        if issues.are_blocking() {
            return Err(format!("Error validating user JWT: {issues}"));
        }
        if user.base.subject != self.user {
            let expected = &self.user;
            let got = &user.base.subject;
            return Err(format!(
                "Expected authorized user of {expected:?} but got {got:?}"
            ));
        }
        Ok(Grant {
            user,
            signer: base.issuer,
            signer_account: account,
            is_encrypted: opened.is_some(),
        })
    }

    /// Decrypts a response. `None` if it is not encrypted.
    fn open(&self, body: &[u8]) -> Result<Option<Vec<u8>>, String> {
        let service = self
            .service
            .as_ref()
            .filter(|_| !body.starts_with(TOKEN_PREFIX.as_bytes()));
        let opened = service.map(|service| self.server.encryption.open(body, service));
        opened
            .transpose()
            .map_err(|error| format!("Error decrypting auth callout response: {error}"))
    }
}
