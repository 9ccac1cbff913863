//! The claims of an operator JWT.

use super::issues::Issues;
use super::keys::is_public_key;
use super::token::{Base, Signed};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use nkeys::KeyPairType;
use serde::Deserialize;
use trunkline_base::go_text::go_quote;

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Operator {
    /// Public nkeys that sign accounts for the operator.
    pub signing_keys: Vec<String>,
    pub account_server_url: String,
    pub operator_service_urls: Vec<String>,
    /// The public nkey of the system account.
    pub system_account: String,
    /// The minimum server version, such as `2.10.0`.
    pub assert_server_version: String,
    /// If set, the operator's identity key may sign only the operator JWT, so accounts must be
    /// signed by a signing key. Likewise, users must be signed by one of their account's signing
    /// keys.
    pub strict_signing_key_usage: bool,
    pub tags: Vec<String>,
}

impl Signed<Operator> {
    /// Validates the claims at `now` (Unix seconds) and returns the issues found.
    pub fn issues(&self, now: i64) -> Issues {
        let Signed { base, claims } = self;
        let mut issues = Issues::default();
        base.check_times(now, &mut issues);
        let url = &claims.account_server_url;
        if !url.is_empty() && !url.contains(':') {
            issues.error(format!("account server url {url:?} requires a protocol"));
        }
        for key in &claims.signing_keys {
            if !is_public_key(key, &KeyPairType::Operator) {
                issues.error(format!("{key} is not an operator public key"));
            }
        }
        let system_account = &claims.system_account;
        if !system_account.is_empty() && !is_public_key(system_account, &KeyPairType::Account) {
            issues.error(format!("{system_account} is not an account public key"));
        }
        if let Err(reason) = claims.required_version() {
            issues.error(format!("assert server version error: {reason}"));
        }
        issues
    }

    /// The lines that describe the operator in the startup log.
    pub fn startup_lines(&self) -> [String; 4] {
        let Base {
            audience,
            name,
            issued_at,
            expires,
            ..
        } = &self.base;
        [
            format!("  System  : {}", go_quote(audience)),
            format!("  Operator: {}", go_quote(name)),
            format!("  Issued  : {}", format_date(*issued_at)),
            match expires {
                0 => "  Expires : Never".to_owned(),
                expires => format!("  Expires : {}", format_date(*expires)),
            },
        ]
    }

    /// The public nkeys that may sign accounts.
    pub fn keys(&self) -> impl Iterator<Item = &String> {
        let may_use_identity = !self.claims.strict_signing_key_usage;
        let identity_key = may_use_identity.then_some(&self.base.subject);
        identity_key.into_iter().chain(&self.claims.signing_keys)
    }
}

/// Formats a time in the server's time zone, as Go does.
fn format_date(seconds: i64) -> String {
    let date = Timestamp::from_second(seconds).unwrap_or_default();
    let date = date.to_zoned_datetime(TimeZone::system());
    date.strftime("%Y-%m-%d %H:%M:%S %z %Z").to_string()
}

impl Operator {
    /// The minimum server version that the operator requires.
    ///
    /// # Errors
    /// If the version is not of the form `2.10.0`.
    pub fn required_version(&self) -> Result<[u32; 3], String> {
        let text = &self.assert_server_version;
        if text.is_empty() {
            return Ok([0; 3]);
        }
        let parts: Vec<&str> = text.split('.').collect();
        let [major, minor, patch] = parts[..] else {
            let form = "<major>.<minor>.<update>";
            return Err(format!(
                "asserted server version must be of the form {form}"
            ));
        };
        let number = |part: &str| {
            let number = part.parse();
            number.map_err(|_| format!("asserted server version cant parse {part} to int"))
        };
        Ok([number(major)?, number(minor)?, number(patch)?])
    }
}
