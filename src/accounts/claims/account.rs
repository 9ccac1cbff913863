//! The claims of an account JWT.

use super::checks::{check_subject, has_wildcards};
use super::imports_exports::{Export, Import, check_exports, check_imports};
use super::issues::Issues;
use super::keys::is_public_key;
use super::token::Signed;
use super::user::{Rights, Rules};
use nkeys::KeyPairType;
use serde::Deserialize;
use serde::de::{Deserializer, Error};
use serde_json::Value;
use std::collections::BTreeMap;
use trunkline_base::go_text::go_quote;

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Account {
    pub imports: Vec<Import>,
    pub exports: Vec<Export>,
    pub limits: Limits,
    /// The account's signing keys, by public nkey. A key with a [`Scope`] determines the
    /// permissions of the users it signs.
    #[serde(deserialize_with = "signing_keys")]
    pub signing_keys: BTreeMap<String, Option<Scope>>,
    /// Revocation times by user key. A user JWT issued at or before that time is rejected. `*`
    /// matches all users.
    pub revocations: BTreeMap<String, i64>,
    pub default_permissions: DefaultPermissions,
    /// Subject mappings, keyed by source subject.
    pub mappings: BTreeMap<String, Vec<WeightedSubject>>,
    pub authorization: Authorization,
    pub trace: Option<MessageTrace>,
    pub cluster_traffic: String,
    pub description: String,
    pub info_url: String,
    pub tags: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct DefaultPermissions {
    #[serde(rename = "pub")]
    pub publish: Rules,
    #[serde(rename = "sub")]
    pub subscribe: Rules,
    #[serde(rename = "resp")]
    pub responses: Option<super::Responses>,
}

/// Limits that the operator sets on an account. -1 means unlimited, and 0 allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Limits {
    pub subs: i64,
    /// Not enforced by nats-server.
    pub data: i64,
    pub payload: i64,
    pub imports: i64,
    pub exports: i64,
    /// Whether exports may have wildcards.
    pub wildcards: bool,
    pub disallow_bearer: bool,
    pub conn: i64,
    pub leaf: i64,
    #[serde(flatten)]
    pub jetstream: JetstreamLimits,
    /// JetStream limits per replica tier (`R1`, `R3`). Mutually exclusive with `jetstream`.
    pub tiered_limits: BTreeMap<String, JetstreamLimits>,
}

/// JetStream limits of an account. JetStream is disabled if the account is allowed no storage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct JetstreamLimits {
    pub mem_storage: i64,
    pub disk_storage: i64,
    pub streams: i64,
    pub consumer: i64,
    pub max_ack_pending: i64,
    pub mem_max_stream_bytes: i64,
    pub disk_max_stream_bytes: i64,
    pub max_bytes_required: bool,
}

/// Whether the account limit named `field` belongs to [`JetstreamLimits`].
pub(super) fn is_jetstream_limit(field: &str) -> bool {
    let other_limits = [
        "subs",
        "data",
        "payload",
        "imports",
        "exports",
        "wildcards",
        "disallow_bearer",
        "conn",
        "leaf",
    ];
    !other_limits.contains(&field)
}

/// The scope of a signing key. Users signed by the key get the template's permissions and limits,
/// and must have none of their own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scope {
    pub role: String,
    /// Subjects may contain templates such as `{{name()}}`.
    pub template: Rights,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct WeightedSubject {
    pub subject: String,
    /// 0 means 100.
    weight: u8,
    pub cluster: String,
}

impl WeightedSubject {
    /// The percentage of messages mapped to this subject.
    pub fn weight(&self) -> u8 {
        match self.weight {
            0 => 100,
            weight => weight,
        }
    }
}

/// Delegates logins to a service (auth callout).
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Authorization {
    pub auth_users: Vec<String>,
    pub allowed_accounts: Vec<String>,
    pub xkey: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct MessageTrace {
    pub dest: String,
    /// The percentage of messages to trace. 0 means 100.
    pub sampling: i64,
}

/// Deserializes a list of signing keys, each a string or a scope object. As in nats-server, limits
/// missing from a template are unlimited, and elements of other types are ignored.
fn signing_keys<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, Option<Scope>>, D::Error> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Written {
        kind: String,
        key: String,
        role: String,
        template: serde_json::Map<String, Value>,
    }

    let mut keys = BTreeMap::new();
    for element in Vec::<Value>::deserialize(deserializer)? {
        match element {
            Value::String(key) => {
                keys.insert(key, None);
            }
            Value::Object(_) => {
                let mut scoped_key: Written = serde_json::from_value(element)
                    .map_err(|_| D::Error::custom("a signing key is malformed"))?;
                if scoped_key.kind != "user_scope" {
                    return Err(D::Error::custom("unknown signing key scope"));
                }

                for limit in ["subs", "data", "payload"] {
                    scoped_key
                        .template
                        .entry(limit)
                        .or_insert_with(|| Value::from(-1));
                }
                let template = Rights::deserialize(Value::Object(scoped_key.template))
                    .map_err(|_| D::Error::custom("the template of a signing key is malformed"))?;
                let role = scoped_key.role;
                keys.insert(scoped_key.key, Some(Scope { role, template }));
            }
            _ => {}
        }
    }
    Ok(keys)
}

impl Limits {
    /// Whether the operator lets the account use JetStream.
    pub fn has_jetstream(&self) -> bool {
        let has_storage =
            |limits: &JetstreamLimits| limits.mem_storage != 0 || limits.disk_storage != 0;
        if self.tiered_limits.is_empty() {
            has_storage(&self.jetstream)
        } else {
            self.tiered_limits.values().any(has_storage)
        }
    }

    fn check(&self, issues: &mut Issues) {
        if self.tiered_limits.contains_key("") {
            issues.error("Tiered JetStream Limits can not contain a blank \"\" tier name");
        }
    }
}

impl Signed<Account> {
    /// Validates the claims at `now` (Unix seconds) and returns the issues found.
    pub fn issues(&self, now: i64) -> Issues {
        let Signed { base, claims } = self;
        let mut issues = Issues::default();
        base.check_times(now, &mut issues);

        check_imports(&claims.imports, &base.subject, &mut issues);
        check_exports(&claims.exports, &mut issues);
        claims.limits.check(&mut issues);

        let defaults = &claims.default_permissions;
        // The boolean says whether a rule may name a queue group.
        defaults.subscribe.check(true, &mut issues);
        defaults.publish.check(false, &mut issues);

        claims.check_mappings(&mut issues);
        claims.authorization.check(&mut issues);
        claims.check_trace(&mut issues);
        claims.check_counts(&mut issues);

        for (key, scope) in &claims.signing_keys {
            if !is_public_key(key, &KeyPairType::Account) {
                issues.error(match scope {
                    Some(_) => format!("{key} is not an account public key"),
                    None => format!("{} is not a valid account signing key", go_quote(key)),
                });
            }
        }

        super::checks::check_info(&claims.description, &claims.info_url, &mut issues);
        if !matches!(claims.cluster_traffic.as_str(), "" | "system" | "owner") {
            let quoted = go_quote(&claims.cluster_traffic);
            issues.error(format!("unknown cluster traffic option: {quoted}"));
        }
        if is_public_key(&base.issuer, &KeyPairType::Account) && claims.limits != Limits::default()
        {
            issues.warning("self-signed account JWTs shouldn't contain operator limits");
        }
        issues
    }

    /// Whether a JWT issued to `user` at `issued_at` is revoked.
    pub fn has_revoked(&self, user: &str, issued_at: i64) -> bool {
        let mut revoked_at = ["*", user]
            .into_iter()
            .filter_map(|key| self.claims.revocations.get(key));
        revoked_at.any(|revoked_at| *revoked_at >= issued_at)
    }
}

impl Account {
    fn check_mappings(&self, issues: &mut Issues) {
        for (from, destinations) in &self.mappings {
            check_subject(from, issues);
            let mut totals: BTreeMap<&str, u32> = BTreeMap::new();
            let from = go_quote(from);
            for destination in destinations {
                check_subject(&destination.subject, issues);
                let weight = destination.weight();
                if weight > 100 {
                    issues.error(format!(
                        "Mapping {from} has a weight {weight} that exceeds 100"
                    ));
                }
                let total = totals.entry(&destination.cluster).or_default();
                *total += u32::from(weight);
                if *total > 100 {
                    let cluster = match destination.cluster.as_str() {
                        "" => String::new(),
                        cluster => format!(" in cluster {}", go_quote(cluster)),
                    };
                    issues.error(format!(
                        "Mapping {from}{cluster} exceeds 100% among all of it's weighted to mappings"
                    ));
                    // Report only once: every further error would repeat the source subject.
                    break;
                }
            }
        }
    }

    fn check_trace(&self, issues: &mut Issues) {
        let Some(trace) = &self.trace else {
            return;
        };
        let mut subject_issues = Issues::default();
        check_subject(&trace.dest, &mut subject_issues);
        if let Some(first) = subject_issues.iter().next() {
            issues.error(format!("the account Trace.Destination {}", first.text));
        }
        if has_wildcards(&trace.dest) {
            issues.error(format!(
                "the account Trace.Destination subject {} is not a valid publish subject",
                go_quote(&trace.dest)
            ));
        }
        if !(0..=100).contains(&trace.sampling) {
            issues.error(format!(
                "the account Trace.Sampling value '{}' is not valid, should be in the range [1..100]",
                trace.sampling
            ));
        }
    }

    /// Checks the number of imports and exports against the operator's limits.
    fn check_counts(&self, issues: &mut Issues) {
        let exceeds = |count: usize, limit: i64| {
            limit != -1 && i64::try_from(count).unwrap_or(i64::MAX) > limit
        };
        let limits = &self.limits;
        if exceeds(self.imports.len(), limits.imports) {
            issues.error("the account contains more imports than allowed by the operator");
        }
        if limits.exports == -1 {
            return;
        }
        if exceeds(self.exports.len(), limits.exports) {
            issues.error("the account contains more exports than allowed by the operator");
        }
        let mut subjects = self.exports.iter().map(|export| &export.subject);
        if !limits.wildcards && subjects.any(|subject| has_wildcards(subject)) {
            issues.error(
                "the account contains wildcard exports that are not allowed by the operator",
            );
        }
    }
}

impl Authorization {
    fn check(&self, issues: &mut Issues) {
        if !self.allowed_accounts.is_empty() && self.auth_users.is_empty() {
            issues.error("External authorization cannot have accounts without users specified");
        }
        for user in &self.auth_users {
            if !is_public_key(user, &KeyPairType::User) {
                let user = go_quote(user);
                issues.error(format!("AuthUser {user} is not a valid user public key"));
            }
        }
        for account in &self.allowed_accounts {
            if account == "*" {
                if self.allowed_accounts.len() > 1 {
                    issues.error("AllowedAccounts can only be a list of accounts or \"*\"");
                }
            } else if !is_public_key(account, &KeyPairType::Account) {
                let account = go_quote(account);
                issues.error(format!(
                    "Account {account} is not a valid account public key"
                ));
            }
        }
        if !self.xkey.is_empty() && !is_public_key(&self.xkey, &KeyPairType::Curve) {
            let key = go_quote(&self.xkey);
            issues.error(format!("XKey {key} is not a valid public xkey"));
        }
    }
}
