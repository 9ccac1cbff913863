//! Decodes JWTs and verifies their signatures.
//!
//! A JWT is `header.claims.signature`, each part in base64url. Version 2 signs the header and the
//! claims; version 1 signs only the claims. The version is taken from the claims, not from the
//! header.

use super::account::Account;
use super::activation::Activation;
use super::canonical::canonicalize;
use super::issues::Issues;
use super::operator::Operator;
use super::user::User;
use data_encoding::{Encoding, Specification};
use nkeys::{KeyPair, KeyPairType};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use std::fmt;
use std::sync::LazyLock;
use trunkline_base::go_json::OrderedJson;

/// Maximum size of a JWT.
pub const TOKEN_BYTES_MAX: usize = 1024 * 1024;
/// The prefix of every JWT: `{"` in base64.
pub const TOKEN_PREFIX: &str = "eyJ";
/// The newest supported claims version.
const VERSION_MAX: i64 = 2;

/// The claims common to all JWTs. Times are Unix seconds; 0 means unset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Base {
    #[serde(rename = "aud")]
    pub audience: String,
    #[serde(rename = "exp")]
    pub expires: i64,
    #[serde(rename = "jti")]
    pub id: String,
    #[serde(rename = "iat")]
    pub issued_at: i64,
    /// The public nkey that has signed the token.
    #[serde(rename = "iss")]
    pub issuer: String,
    pub name: String,
    #[serde(rename = "nbf")]
    pub not_before: i64,
    /// The public nkey that the token is about.
    #[serde(rename = "sub")]
    pub subject: String,
}

/// Claims whose signature is valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Signed<T> {
    pub base: Base,
    pub claims: T,
}

/// A token whose signature is valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    pub base: Base,
    pub body: Body,
}

/// The type-specific claims of a JWT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    Operator(Box<Operator>),
    Account(Box<Account>),
    User(Box<User>),
    Activation(Activation),
    /// Any other type, with the fields of `nats`.
    Other(Map<String, Value>),
}

/// The reason a JWT was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenError {
    TooLong(usize),
    NotThreeParts,
    NotBase64,
    /// serde's error message, stripped of any values from the JWT.
    NotJson(String),
    WrongType(String),
    WrongAlgorithm(String),
    NewerVersion,
    UnsupportedVersion(i64),
    Unsupported(&'static str),
    WrongSignature,
    /// The issuer's key type may not sign this type of JWT.
    WrongIssuer,
    /// The JWT is not of the expected type.
    UnexpectedKind(&'static str),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Header {
    typ: String,
    alg: String,
}

impl Token {
    /// Decodes a JWT and verifies its signature. The validity period is not checked.
    ///
    /// # Errors
    /// If the JWT is malformed, or was not signed by the key that it names as its issuer.
    pub fn decode(text: &str) -> Result<Token, TokenError> {
        if text.len() > TOKEN_BYTES_MAX {
            return Err(TokenError::TooLong(text.len()));
        }
        let parts: Vec<&str> = text.splitn(4, '.').collect();
        let [header, claims, signature] = parts[..] else {
            return Err(TokenError::NotThreeParts);
        };

        let has_v1_header = check_header_is_v1(&decode_base64(header)?)?;
        let json = json(&decode_base64(claims)?)?;
        let base: Base = read(&json)?;
        let (version, body) = body(json)?;
        let signature = decode_base64(signature)?;

        // Claims of an unknown type have no version, so the header determines what is signed.
        let signs_claims_only = match body {
            Body::Other(_) => has_v1_header,
            _ => version < 2,
        };
        let signed_text = if signs_claims_only {
            claims
        } else {
            &text[..header.len() + 1 + claims.len()]
        };
        let issuer =
            KeyPair::from_public_key(&base.issuer).map_err(|_| TokenError::WrongSignature)?;
        issuer
            .verify(signed_text.as_bytes(), &signature)
            .map_err(|_| TokenError::WrongSignature)?;

        if !body.may_be_signed_by(&issuer.key_pair_type()) {
            return Err(TokenError::WrongIssuer);
        }
        Ok(Token { base, body })
    }

    /// Decodes an operator JWT.
    ///
    /// # Errors
    /// As for [`Token::decode`], or if the JWT has another type.
    pub fn operator(text: &str) -> Result<Signed<Operator>, TokenError> {
        match Token::decode(text)? {
            Token {
                base,
                body: Body::Operator(claims),
            } => Ok(Signed {
                base,
                claims: *claims,
            }),
            _ => Err(TokenError::UnexpectedKind("operator")),
        }
    }

    /// Decodes an account JWT.
    ///
    /// # Errors
    /// As for [`Token::decode`], or if the JWT has another type.
    pub fn account(text: &str) -> Result<Signed<Account>, TokenError> {
        match Token::decode(text)? {
            Token {
                base,
                body: Body::Account(claims),
            } => Ok(Signed {
                base,
                claims: *claims,
            }),
            _ => Err(TokenError::UnexpectedKind("account")),
        }
    }

    /// Decodes a user JWT.
    ///
    /// # Errors
    /// As for [`Token::decode`], or if the JWT has another type.
    pub fn user(text: &str) -> Result<Signed<User>, TokenError> {
        match Token::decode(text)? {
            Token {
                base,
                body: Body::User(claims),
            } => Ok(Signed {
                base,
                claims: *claims,
            }),
            _ => Err(TokenError::UnexpectedKind("user")),
        }
    }

    /// Decodes an activation token.
    ///
    /// # Errors
    /// As for [`Token::decode`], or if the JWT has another type.
    pub fn activation(text: &str) -> Result<Signed<Activation>, TokenError> {
        match Token::decode(text)? {
            Token {
                base,
                body: Body::Activation(claims),
            } => Ok(Signed { base, claims }),
            _ => Err(TokenError::UnexpectedKind("activation")),
        }
    }
}

impl Base {
    /// Whether the JWT has expired at `now` (Unix seconds).
    pub fn has_expired(&self, now: i64) -> bool {
        self.expires > 0 && self.expires <= now
    }

    /// Checks the validity period against `now` (Unix seconds).
    pub(super) fn check_times(&self, now: i64, issues: &mut Issues) {
        if self.expires > 0 && now > self.expires {
            issues.time_error("claim is expired");
        }
        if self.not_before > 0 && self.not_before > now {
            issues.time_error("claim is not yet valid");
        }
    }
}

impl Body {
    fn may_be_signed_by(&self, issuer: &KeyPairType) -> bool {
        match self {
            Body::Operator(_) => *issuer == KeyPairType::Operator,
            Body::User(_) => *issuer == KeyPairType::Account,
            Body::Account(_) | Body::Activation(_) => {
                matches!(issuer, KeyPairType::Account | KeyPairType::Operator)
            }
            Body::Other(_) => true,
        }
    }
}

/// Decodes the claims of a JWT for display, without verifying the signature.
pub fn unverified_claims(text: &str) -> Option<Value> {
    json(&decode_base64(text.split('.').nth(1)?).ok()?).ok()
}

/// The unverified claims as pretty-printed JSON.
pub(super) fn pretty_claims(text: &str) -> Option<String> {
    serde_json::to_string_pretty(&unverified_claims(text)?).ok()
}

/// Validates a JWT header. Returns `true` for a version 1 header.
fn check_header_is_v1(bytes: &[u8]) -> Result<bool, TokenError> {
    let header: Header = read(&json(bytes)?)?;
    if !header.typ.eq_ignore_ascii_case("JWT") {
        return Err(TokenError::WrongType(header.typ));
    }
    match header.alg.to_ascii_lowercase().as_str() {
        "ed25519" => Ok(true),
        "ed25519-nkey" => Ok(false),
        _ => Err(TokenError::WrongAlgorithm(header.alg)),
    }
}

/// Parses the type-specific claims. Returns them with the claims version.
fn body(claims: Value) -> Result<(i64, Body), TokenError> {
    let Value::Object(mut claims) = claims else {
        return Err(TokenError::UnexpectedKind("object"));
    };
    let mut nats = match claims.remove("nats") {
        None => Map::new(),
        Some(Value::Object(nats)) => nats,
        Some(_) => return Err(TokenError::UnexpectedKind("object")),
    };

    let v1_type: String = field(&claims, "type")?;
    let (kind, version) = if v1_type.is_empty() {
        (field(&nats, "type")?, field(&nats, "version")?)
    } else {
        (v1_type, 1)
    };
    if version > VERSION_MAX {
        return Err(TokenError::NewerVersion);
    }

    let is_known = matches!(
        kind.as_str(),
        "operator" | "account" | "user" | "activation"
    );
    if is_known && version < 1 {
        return Err(TokenError::UnsupportedVersion(version));
    }
    if is_known && version == 1 {
        convert_v1_claims(&kind, &claims, &mut nats);
    }

    let nats = Value::Object(nats);
    let body = match kind.as_str() {
        "operator" => Body::Operator(Box::new(read(&nats)?)),
        "account" => Body::Account(Box::new(read(&nats)?)),
        "user" => Body::User(Box::new(User::read(&nats)?)),
        "activation" => Body::Activation(read(&nats)?),
        "cluster" => return Err(TokenError::Unsupported("ClusterClaims are not supported")),
        "server" => return Err(TokenError::Unsupported("ServerClaims are not supported")),
        _ => Body::Other(match nats {
            Value::Object(nats) => nats,
            _ => Map::new(),
        }),
    };
    Ok((version, body))
}

/// The value of a field, or the default if it is absent. A value of another type is an error.
pub(super) fn field<T: DeserializeOwned + Default>(
    object: &Map<String, Value>,
    name: &str,
) -> Result<T, TokenError> {
    object.get(name).map_or_else(|| Ok(T::default()), read)
}

/// Converts version 1 claims to the version 2 layout.
fn convert_v1_claims(kind: &str, claims: &Map<String, Value>, nats: &mut Map<String, Value>) {
    if kind == "activation"
        && let Some(kind) = nats.remove("type")
    {
        nats.insert("kind".to_owned(), kind);
    }

    for name in ["tags", "issuer_account"] {
        match claims.get(name) {
            Some(value) => nats.insert(name.to_owned(), value.clone()),
            None => nats.remove(name),
        };
    }

    match kind {
        "user" => {
            for limit in ["subs", "data", "payload"] {
                nats.entry(limit).or_insert_with(|| Value::from(-1));
            }
            nats.remove("allowed_connection_types");
            nats.remove("proxy_required");
        }
        "account" => {
            let v1_fields = [
                "imports",
                "exports",
                "limits",
                "signing_keys",
                "revocations",
                "tags",
            ];
            nats.retain(|field, _| v1_fields.contains(&field.as_str()));
            if let Some(Value::Object(limits)) = nats.get_mut("limits") {
                limits.retain(|field, _| !super::account::is_jetstream_limit(field));
            }
        }
        _ => {}
    }
}

/// Parses a JSON object and normalizes it.
fn json(bytes: &[u8]) -> Result<Value, TokenError> {
    match serde_json::from_slice(bytes).map_err(|error| json_error(&error))? {
        OrderedJson::Object(fields) => canonicalize(fields)
            .map(Value::Object)
            .map_err(|reason| TokenError::NotJson(reason.to_owned())),
        _ => Err(TokenError::UnexpectedKind("object")),
    }
}

pub(super) fn read<T: DeserializeOwned>(value: &Value) -> Result<T, TokenError> {
    T::deserialize(value).map_err(|error| json_error(&error))
}

/// Converts a serde error, keeping only the start of its message, because the rest may quote a
/// value.
fn json_error(error: &serde_json::Error) -> TokenError {
    let text = error.to_string();
    let detail = text.split([':', '`', '"']).next().unwrap_or_default();
    TokenError::NotJson(detail.trim_end().to_owned())
}

fn decode_base64(text: &str) -> Result<Vec<u8>, TokenError> {
    /// Like Go's decoder, ignores line breaks and trailing bits.
    static BASE64: LazyLock<Encoding> = LazyLock::new(|| {
        let mut base64 = Specification::new();
        base64
            .symbols
            .push_str("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_");
        base64.check_trailing_bits = false;
        base64.ignore.push_str("\r\n");
        base64
            .encoding()
            .expect("the base64url specification is valid")
    });
    BASE64
        .decode(text.as_bytes())
        .map_err(|_| TokenError::NotBase64)
}

impl fmt::Display for TokenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TokenError::TooLong(bytes) => write!(
                f,
                "token size {bytes} exceeds maximum of {TOKEN_BYTES_MAX} bytes: token too large"
            ),
            TokenError::NotThreeParts => f.write_str("expected 3 chunks"),
            TokenError::NotBase64 => f.write_str("illegal base64 data"),
            TokenError::NotJson(reason) => write!(f, "invalid JSON: {reason}"),
            TokenError::WrongType(detail) => write!(f, "not supported type {detail:?}"),
            TokenError::WrongAlgorithm(detail) => write!(f, "unexpected {detail:?} algorithm"),
            TokenError::NewerVersion => f.write_str("JWT was generated by a newer version "),
            TokenError::UnsupportedVersion(version) => write!(
                f,
                "library supports version {VERSION_MAX} or less - received {version}"
            ),
            TokenError::Unsupported(text) => f.write_str(text),
            TokenError::WrongSignature => f.write_str("claim failed V2 signature verification"),
            TokenError::WrongIssuer => f.write_str("unable to validate expected prefixes"),
            TokenError::UnexpectedKind(kind) => write!(f, "not {kind} claim"),
        }
    }
}

impl std::error::Error for TokenError {}
