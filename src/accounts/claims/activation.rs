//! The claims of an activation token, which authorizes an import.

use super::checks::check_subject;
use super::imports_exports::Kind;
use super::issues::Issues;
use super::keys::is_public_key;
use super::token::Signed;
use nkeys::KeyPairType;
use serde::Deserialize;

/// Activation claims. The JWT's `sub` is the importing account.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Activation {
    pub subject: String,
    pub kind: Option<Kind>,
    /// The exporting account, if one of its signing keys has signed the token.
    pub issuer_account: String,
    pub tags: Vec<String>,
}

impl Signed<Activation> {
    /// The public nkey of the exporting account.
    pub fn exporter(&self) -> &str {
        match self.claims.issuer_account.as_str() {
            "" => &self.base.issuer,
            account => account,
        }
    }

    /// Validates the claims at `now` (Unix seconds) and returns the issues found.
    pub fn issues(&self, now: i64) -> Issues {
        let mut issues = Issues::default();
        self.base.check_times(now, &mut issues);
        self.check(&mut issues);
        issues
    }

    /// Validates everything except the validity period.
    pub(super) fn check(&self, issues: &mut Issues) {
        if self.claims.kind.is_none() {
            issues.error("invalid import type: \"unknown\"");
        }
        check_subject(&self.claims.subject, issues);
        let account = &self.claims.issuer_account;
        if !account.is_empty() && !is_public_key(account, &KeyPairType::Account) {
            issues.error("account_id is not an account public key");
        }
    }
}
