//! Operator mode: trusted operators sign account JWTs, and accounts sign the JWTs that users
//! present.
//!
//! *Control path.* `account_loader` tracks the accounts that are in use.

use super::{AllowResponses, Permissions, RuleLocations, Secret, SubjectRules};
use crate::claims::{
    Account, Base, Limits, Operator, Responses, Rights, Rules, Signed, Token, User,
};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::subject::Pattern;

/// The server's trust configuration in operator mode.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    pub operators: Vec<Signed<Operator>>,
    /// Public nkeys of trusted operators that have no JWT.
    pub trusted_keys: Vec<String>,
    /// The operator JWTs in their encoded form.
    pub operator_tokens: Vec<String>,
    pub resolver: Resolver,
    /// Account JWTs preloaded in the configuration, keyed by public nkey.
    pub preloads: BTreeMap<String, String>,
    /// Only users of these accounts may connect. `None` means all accounts.
    pub pinned_accounts: Option<BTreeSet<String>>,
    /// The user assigned to clients that present no JWT.
    pub default_sentinel: Option<Arc<Sentinel>>,
}

/// The user assigned to clients that present no JWT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sentinel {
    /// The encoded JWT, which is passed to an auth callout service. It is a bearer token.
    pub token: Secret,
    pub user: Signed<User>,
}

/// Where the server looks up account JWTs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Resolver {
    /// In [`Trust::preloads`].
    #[default]
    Memory,
    /// At `<base><public nkey>`.
    Url { base: String, tls: ResolverTls },
    /// In a directory that holds all account JWTs.
    Full {
        directory: TokenDirectory,
        /// How often the server asks its cluster peers for newer JWTs.
        interval: Duration,
    },
    /// In a cache directory. On a miss, the server sends a lookup request in the system account.
    Cache {
        directory: TokenDirectory,
        /// How long a file is kept after its last use. Zero means forever.
        ttl: Duration,
        /// How long the server waits for the response to a lookup.
        timeout: Duration,
    },
}

/// TLS settings for an HTTPS resolver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolverTls {
    /// `None` uses the system's certificate authorities.
    pub ca_file: Option<PathBuf>,
    /// The paths of the server's own certificate and key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The resolver's certificate is not verified.
    pub insecure: bool,
}

impl Resolver {
    /// The default fetch timeout. As in nats-server, it is slightly below the authentication
    /// timeout.
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_millis(1900);

    /// The default of `interval`, as in nats-server.
    pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(60);

    pub fn directory(&self) -> Option<&TokenDirectory> {
        match self {
            Resolver::Full { directory, .. } | Resolver::Cache { directory, .. } => Some(directory),
            Resolver::Memory | Resolver::Url { .. } => None,
        }
    }
}

/// A directory of account JWTs, one per file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenDirectory {
    pub path: PathBuf,
    /// How the file of a deleted account is handled. `None` disables account deletion.
    pub deletion: Option<Deletion>,
    /// Maximum number of files. 0 means no limit.
    pub files_max: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deletion {
    /// The file is renamed and kept.
    Rename,
    Remove,
}

/// An account with a verified JWT, or the placeholder made by [`TrustedAccount::placeholder`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrustedAccount {
    pub token: String,
    pub claims: Signed<Account>,
    /// Only signing keys may sign users, not the account's own key.
    pub is_strict: bool,
}

impl Trust {
    /// Verifies the JWT of the account `account_key`. The validity period is not checked here, but
    /// at each login.
    ///
    /// # Errors
    /// If the JWT is invalid, belongs to another account, or is not signed by a trusted operator.
    pub fn verify(&self, account_key: &str, token: &str) -> Result<Arc<TrustedAccount>, String> {
        let claims = Token::account(token).map_err(|error| error.to_string())?;
        let invalid = |reason: &str| Err(format!("account validation failed: {reason}"));
        if claims.base.subject != account_key {
            return invalid("the token belongs to another account");
        }
        let Some(is_strict) = self.signer_strictness(&claims.base.issuer) else {
            return invalid("the token is not signed by a trusted operator");
        };
        // The time does not matter, because `has_errors` ignores the validity period.
        let issues = claims.issues(0);
        if issues.has_errors() {
            return invalid(&issues.to_string());
        }
        Ok(Arc::new(TrustedAccount {
            token: token.to_owned(),
            claims,
            is_strict,
        }))
    }

    /// Returns `None` if `key` may not sign accounts. Otherwise, returns whether its operator
    /// requires strict signing key usage.
    pub fn signer_strictness(&self, key: &str) -> Option<bool> {
        let has_key = |operator: &&Signed<Operator>| operator.keys().any(|trusted| trusted == key);
        match self.operators.iter().find(has_key) {
            Some(operator) => Some(operator.claims.strict_signing_key_usage),
            None => self
                .trusted_keys
                .iter()
                .any(|trusted| trusted == key)
                .then_some(false),
        }
    }
}

impl TrustedAccount {
    /// A placeholder for the system account until the resolver has its JWT, so that the operator
    /// can log in and push that JWT. It has no limits, and only its own key can sign users.
    pub fn placeholder(key: &str) -> Arc<TrustedAccount> {
        let limits = Limits {
            subs: -1,
            data: -1,
            payload: -1,
            conn: -1,
            leaf: -1,
            ..Limits::default()
        };
        Arc::new(TrustedAccount {
            token: String::new(),
            claims: Signed {
                base: Base {
                    subject: key.to_owned(),
                    ..Base::default()
                },
                claims: Account {
                    limits,
                    ..Account::default()
                },
            },
            is_strict: false,
        })
    }

    pub fn is_placeholder(&self) -> bool {
        self.token.is_empty()
    }

    /// The account's public nkey.
    pub fn key(&self) -> &str {
        &self.claims.base.subject
    }

    /// The public nkeys of the accounts that this account's JWT imports from.
    pub fn exporters(&self) -> BTreeSet<&str> {
        let imports = self.claims.claims.imports.iter();
        imports.map(|import| import.account.as_str()).collect()
    }

    /// Whether this key may sign users and activation tokens for the account.
    pub fn is_signer(&self, key: &str) -> bool {
        let is_identity_key = key == self.claims.base.subject && !self.is_strict;
        is_identity_key || self.claims.claims.signing_keys.contains_key(key)
    }

    /// The account's key and name, for log lines.
    pub fn label(&self) -> String {
        let base = &self.claims.base;
        match base.name.as_str() {
            "" => base.subject.clone(),
            name => format!("{}/{name}", base.subject),
        }
    }
}

impl Permissions {
    /// Converts the permissions in a user or account JWT. Returns `None` if there are none.
    ///
    /// Invalid subjects are dropped, because no message could match them. In subscribe rules, any
    /// whitespace may surround the subject and the queue group.
    pub fn from_claims(
        publish: &Rules,
        subscribe: &Rules,
        responses: Option<Responses>,
    ) -> Option<Permissions> {
        let has_allowed = |rules: &Rules| rules.allow.iter().flatten().next().is_some();
        let has_rules = |rules: &Rules| !rules.deny.is_empty() || has_allowed(rules);
        let convert = |rules: &Rules| {
            if has_rules(rules) {
                SubjectRules::from_claims(rules)
            } else {
                SubjectRules::default()
            }
        };

        let mut permissions = Permissions {
            publish: convert(publish),
            subscribe: convert(&normalize_spaces(subscribe)),
            responses: responses.map(AllowResponses::from_claims),
            grants: None,
            locations: RuleLocations::default(),
        };

        // As in nats-server, an empty allow list allows nothing for publishing, but everything for
        // subscribing.
        if !has_allowed(subscribe) {
            permissions.subscribe.allow = None;
        }
        if permissions.responses.is_some() {
            permissions.publish.allow.get_or_insert_default();
        }

        let has_any = has_rules(publish) || has_rules(subscribe) || responses.is_some();
        has_any.then_some(permissions)
    }

    /// The permissions of a user with these rights.
    pub fn from_rights(rights: &Rights) -> Option<Permissions> {
        Permissions::from_claims(&rights.publish, &rights.subscribe, rights.responses)
    }
}

impl SubjectRules {
    fn from_claims(rules: &Rules) -> SubjectRules {
        SubjectRules {
            allow: rules.allow.as_ref().map(|allow| valid_subjects(allow)),
            deny: valid_subjects(&rules.deny),
        }
    }
}

fn normalize_spaces(rules: &Rules) -> Rules {
    let normalize = |entry: &String| {
        if entry.bytes().any(|byte| byte.is_ascii_whitespace()) {
            entry.split_ascii_whitespace().collect::<Vec<_>>().join(" ")
        } else {
            entry.clone()
        }
    };
    let normalize_all =
        |entries: &Vec<String>| entries.iter().map(normalize).collect::<Vec<String>>();
    Rules {
        allow: rules.allow.as_ref().map(normalize_all),
        deny: normalize_all(&rules.deny),
    }
}

/// Keeps the entries that are valid patterns, with or without a queue group.
fn valid_subjects(entries: &[String]) -> Vec<String> {
    let is_valid = |entry: &&String| {
        let mut words = entry.split(' ');
        let is_plain = !entry.contains(['\t', '\n', '\r', '\x0c']);
        let are_patterns = words
            .by_ref()
            .take(2)
            .all(|word| Pattern::new(word.as_bytes()).is_some());
        is_plain && are_patterns && words.next().is_none()
    };
    entries.iter().filter(is_valid).cloned().collect()
}

impl AllowResponses {
    fn from_claims(responses: Responses) -> AllowResponses {
        AllowResponses {
            max: match responses.max {
                0 => Some(1),
                max => u32::try_from(max).ok(),
            },
            expires: match responses.ttl {
                0 => Some(RESPONSE_TTL),
                ttl => u64::try_from(ttl).ok().map(Duration::from_nanos),
            },
        }
    }
}

/// nats-server's default lifetime of a response permission.
const RESPONSE_TTL: Duration = Duration::from_secs(120);
