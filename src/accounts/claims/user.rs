//! The claims of a user JWT.

use super::checks::check_subject;
use super::issues::Issues;
use super::keys::is_public_key;
use super::sources::is_range;
use super::times::{Window, has_zone};
use super::token::{Signed, TokenError, read};
use nkeys::KeyPairType;
use serde::Deserialize;
use serde::de::Deserializer;
use serde_json::Value;
use trunkline_base::go_text::go_quote;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    pub rights: Rights,
    /// The user's account, if one of its signing keys has signed the token.
    pub issuer_account: String,
    /// The user's tags, in lower case.
    pub tags: Vec<String>,
}

/// The permissions and limits of a user, or of all users of a scoped signing key. A limit of -1
/// means unlimited, and 0 allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Rights {
    #[serde(rename = "pub")]
    pub publish: Rules,
    #[serde(rename = "sub")]
    pub subscribe: Rules,
    #[serde(rename = "resp")]
    pub responses: Option<Responses>,
    /// Addresses from which the user may connect, such as `10.0.0.0/8`. Empty means all.
    #[serde(rename = "src", deserialize_with = "list")]
    pub sources: Vec<String>,
    /// Daily windows in which the user may be connected. Empty means always.
    pub times: Vec<Window>,
    /// The time zone of `times`, such as `Europe/Berlin`. Empty means that of the server.
    pub times_location: String,
    pub subs: i64,
    /// Not enforced by nats-server.
    pub data: i64,
    pub payload: i64,
    /// If set, the JWT alone authenticates the user, without a signed nonce.
    pub bearer_token: bool,
    pub proxy_required: bool,
    /// The connection types that the user may use. Empty means all.
    pub allowed_connection_types: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Rules {
    pub allow: Option<Vec<String>>,
    pub deny: Vec<String>,
}

/// Permission to respond to requests. 0 selects the default, and a negative value means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Responses {
    pub max: i64,
    /// Nanoseconds.
    pub ttl: i64,
}

/// Deserializes a list of strings, or a single comma-separated string.
fn list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Written {
        List(Vec<String>),
        Text(String),
    }
    Ok(match Written::deserialize(deserializer)? {
        Written::List(entries) => entries,
        Written::Text(text) => {
            let parts = text.split(',').map(|part| part.trim().to_lowercase());
            parts.filter(|part| !part.is_empty()).collect()
        }
    })
}

impl User {
    pub(super) fn read(nats: &Value) -> Result<User, TokenError> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Others {
            issuer_account: String,
            tags: Vec<String>,
        }
        let extra: Others = read(nats)?;
        Ok(User {
            rights: read(nats)?,
            issuer_account: extra.issuer_account,
            tags: extra.tags,
        })
    }
}

impl Signed<User> {
    /// The public nkey of the user's account.
    pub fn account(&self) -> &str {
        match self.claims.issuer_account.as_str() {
            "" => &self.base.issuer,
            account => account,
        }
    }

    /// Validates the claims at `now` (Unix seconds) and returns the issues found.
    pub fn issues(&self, now: i64) -> Issues {
        let mut issues = Issues::default();
        self.base.check_times(now, &mut issues);
        let rights = &self.claims.rights;
        // The boolean says whether a rule may name a queue group.
        rights.subscribe.check(true, &mut issues);
        rights.publish.check(false, &mut issues);
        for source in &rights.sources {
            if !is_range(source) {
                let source = go_quote(source);
                issues.error(format!("invalid cidr {source} in user src limits"));
            }
        }
        for window in &rights.times {
            window.check(&mut issues);
        }
        if !has_zone(&rights.times_location) {
            let zone = go_quote(&rights.times_location);
            issues.error(format!(
                "could not parse iana time zone by name: unknown time zone {zone}"
            ));
        }
        let account = &self.claims.issuer_account;
        if !account.is_empty() && !is_public_key(account, &KeyPairType::Account) {
            issues.error("account_id is not an account public key");
        }
        issues
    }
}

impl Rules {
    pub(super) fn check(&self, may_name_queue: bool, issues: &mut Issues) {
        for entry in self.allow.iter().flatten().chain(&self.deny) {
            let words: Vec<&str> = entry.split(' ').collect();
            match words[..] {
                [subject] => check_subject(subject, issues),
                [subject, queue] => {
                    check_subject(subject, issues);
                    check_subject(queue, issues);
                    if !may_name_queue {
                        issues.error(format!(
                            "Permission Subject \"{entry}\" is not allowed to contain queue"
                        ));
                    }
                }
                _ => issues.error(format!(
                    "Permission Subject \"{entry}\" contains too many spaces"
                )),
            }
        }
    }
}
