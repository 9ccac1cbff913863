//! OpenID Connect logins: finds a token's issuer, and maps its claims to a user. Another thread
//! verifies the signature, audience and validity period ([`TokenCheck`]).
//!
//! Each issuer is configured once, but its `audience` may be a list.
//!
//! Invariant: an identity from this module is valid only after that check has passed for the
//! provider that the identity was built for.
//!
//! A token is rejected if its name claim, or a claim that its permissions use, is missing, null or
//! empty, is a list or an object, or exceeds `VALUE_BYTES_MAX`.

use super::directory::LoginAttempt;
use super::identity::{Identity, PermissionSource, TokenUser, UserName};
use super::login_failure::LoginFailure;
use super::permissions::Permissions;
use super::rejection::Rejection;
use data_encoding::BASE64URL_NOPAD;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::AccountId;
use trunkline_configuration::model::{
    Access, OidcIssuer, OidcProvider, OidcRule, Secret, looks_like_jwt,
};
use trunkline_protocols::protocol::connect::ConnectOptions;

/// Maximum size of a token. Tokens with many groups reach about ten kilobytes.
pub const OIDC_TOKEN_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a claim that is used as a name or as part of a subject.
const VALUE_BYTES_MAX: usize = 512;

/// A token that still has to be verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenCheck {
    pub provider: Arc<OidcProvider>,
    pub token: Secret,
}

#[derive(Debug)]
pub(super) struct OidcRules {
    issuers: Vec<OidcIssuer>,
    account_names: HashMap<AccountId, Box<str>>,
}

/// A token that names a configured issuer.
pub(super) struct PresentedToken<'a> {
    issuer: &'a OidcIssuer,
    token: &'a [u8],
    claims: Value,
}

impl OidcRules {
    /// Returns `None` if no issuers are configured, or if certificates identify clients.
    pub(super) fn new(access: &Access<'_>) -> Option<OidcRules> {
        if access.oidc.is_empty() || access.maps_certificates {
            return None;
        }

        let mut account_names = HashMap::new();
        for rule in access.oidc.iter().flat_map(|issuer| &issuer.rules) {
            let account = access.accounts.get(rule.account.index());
            let name = account.map_or("$G", |account| &account.name);
            account_names.insert(rule.account, name.into());
        }
        Some(OidcRules {
            issuers: access.oidc.to_vec(),
            account_names,
        })
    }

    /// Finds the client's token. Returns `None` if it has none from a configured issuer.
    pub(super) fn find_token<'a>(
        &'a self,
        connect: &'a ConnectOptions,
    ) -> Option<PresentedToken<'a>> {
        candidate_tokens(connect).find_map(|token| {
            let claims = read_claims(token)?;
            let name = claims["iss"].as_str()?;
            let mut issuers = self.issuers.iter();
            let issuer = issuers.find(|issuer| issuer.provider.issuer_names().contains(&name))?;
            Some(PresentedToken {
                issuer,
                token,
                claims,
            })
        })
    }

    /// The identity that the client gets if its token turns out to be valid.
    pub(super) fn identity(
        &self,
        presented: &PresentedToken<'_>,
        attempt: &LoginAttempt<'_>,
    ) -> Result<Identity, Rejection> {
        let PresentedToken { issuer, claims, .. } = presented;
        let expires_at = check_claims(claims, attempt.now)?;

        let rule = issuer.rules.iter().find(|rule| rule_matches(rule, claims));
        let rule = rule.ok_or_else(|| reject("no rule matches its claims"))?;
        let allowed_types = rule.connection_types.as_ref();
        if allowed_types.is_some_and(|types| !types.contains(&attempt.connection_type)) {
            return Err(reject("its rule does not allow this connection type"));
        }

        // Fill in the user's name, and the placeholders in the rule's permissions.
        let claim_text = |path: &str| {
            let text = find_claim(claims, path).and_then(scalar_text);
            text.filter(|text| (1..=VALUE_BYTES_MAX).contains(&text.len()))
                .ok_or_else(|| format!("its claim {path:?} is missing, too long, or not a string"))
        };
        let name = claim_text(&issuer.name_claim).map_err(|reason| reject(&reason))?;
        let name = format!("{}{name}", issuer.name_prefix);
        let permissions = rule
            .permissions
            .clone()
            .map(|granted| granted.expand_placeholders(&name, &claim_text))
            .transpose()
            .map_err(|reason| reject(&reason))?;

        let user = TokenUser {
            key: name.as_str().into(),
            name: name.into(),
            client_name: Box::default(),
            tags: Vec::new(),
            account: self.account_names[&rule.account].clone(),
            signer: Some(issuer.provider.issuer.as_str().into()),
            issued_at: claims["iat"].as_i64().unwrap_or_default(),
            is_bearer: true,
            has_connection_types: allowed_types.is_some(),
            is_delegated: true,
            permission_source: PermissionSource::OidcRule,
            subscriptions_max: None,
            payload_max: None,
            expires_at,
            account_expires_at: Duration::MAX,
        };
        Ok(Identity {
            account: rule.account,
            permissions: permissions.map(|granted| Arc::new(Permissions::from_model(granted))),
            name: Some(UserName::Token(Arc::new(user))),
        })
    }
}

impl PresentedToken<'_> {
    pub(super) fn to_check(&self) -> TokenCheck {
        TokenCheck {
            provider: Arc::clone(&self.issuer.provider),
            token: Secret::from_bytes(self.token.to_vec()),
        }
    }
}

/// Checks that the claims are those of a bearer token for a login. Returns when it expires.
fn check_claims(claims: &Value, now: Duration) -> Result<Duration, Rejection> {
    let Some(Ok(expires_at)) = claims["exp"].as_f64().map(Duration::try_from_secs_f64) else {
        return Err(reject("it has no valid claim \"exp\""));
    };
    if expires_at <= now {
        return Err(Rejection::oidc(
            LoginFailure::ExpiredToken,
            "it has expired",
        ));
    }
    if !claims["nbf"].is_null() && !claims["nbf"].is_number() {
        return Err(reject("its claim \"nbf\" is not a number"));
    }

    // Reject logout tokens, which have the same issuer and audience as a login token (RFC 8725
    // §3.12).
    if claims["events"].is_object() {
        return Err(reject("it is an event token, such as a logout token"));
    }
    // The protocol has no proof of possession (RFC 7800), so a stolen token would be accepted.
    if !claims["cnf"].is_null() {
        return Err(reject("it is bound to a key by its claim \"cnf\""));
    }
    Ok(expires_at)
}

fn reject(reason: &str) -> Rejection {
    Rejection::oidc(LoginFailure::InvalidToken, reason)
}

/// The `CONNECT` fields that may hold a token. Strips the trailing newline of a token read from a
/// file, and the `Bearer` scheme of a token copied from an HTTP header.
fn candidate_tokens(connect: &ConnectOptions) -> impl Iterator<Item = &[u8]> {
    let fields = [&connect.token, &connect.password, &connect.jwt].into_iter();
    fields.map(|field| {
        let text = field.expose_bytes().trim_ascii();
        text.strip_prefix(b"Bearer ").unwrap_or(text)
    })
}

/// Explains why the client's token matches no configured issuer. Returns `None` if it has no token.
pub(super) fn unmatched_token_error(connect: &ConnectOptions) -> Option<Rejection> {
    let reason = match candidate_tokens(connect).find(|field| looks_like_jwt(field)) {
        Some(token) => match read_claims(token) {
            Some(claims) => {
                let issuer = claims["iss"].to_string();
                format!("its issuer {issuer:.200} is not in the configuration")
            }
            None => format!("it is malformed, or longer than {OIDC_TOKEN_BYTES_MAX} bytes"),
        },
        None if looks_like_jwt(connect.user.as_bytes()) => {
            "it is in the user name; send it as the token or the password".to_owned()
        }
        None => return None,
    };
    Some(reject(&reason))
}

/// Decodes the claims of a JSON Web Token without verifying it.
fn read_claims(token: &[u8]) -> Option<Value> {
    if !looks_like_jwt(token) || token.len() > OIDC_TOKEN_BYTES_MAX {
        return None;
    }
    let payload = token.split(|byte| *byte == b'.').nth(1)?;
    let claims: Value = serde_json::from_slice(&BASE64URL_NOPAD.decode(payload).ok()?).ok()?;
    claims.is_object().then_some(claims)
}

/// Looks up a claim by name, or else by a `/`-separated path.
fn find_claim<'c>(claims: &'c Value, path: &str) -> Option<&'c Value> {
    claims.get(path).or_else(|| {
        let mut slashes = path.match_indices('/');
        slashes.find_map(|(slash, _)| find_claim(claims.get(&path[..slash])?, &path[slash + 1..]))
    })
}

fn scalar_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// Whether `claims` match `rule`. A list matches if any element does. OAuth scopes are a single
/// space-separated string.
fn rule_matches(rule: &OidcRule, claims: &Value) -> bool {
    rule.claims.iter().all(|(path, expected)| {
        let values: &[Value] = match find_claim(claims, path) {
            Some(Value::Array(values)) => values,
            Some(value) => std::slice::from_ref(value),
            None => &[],
        };

        let is_scope = matches!(&**path, "scope" | "scp");
        values.iter().filter_map(scalar_text).any(|text| {
            expected.iter().any(|accepted| {
                *accepted == text || is_scope && text.split(' ').any(|word| word == accepted)
            })
        })
    })
}
