//! What a token says that lets an account import something.

use super::checks::check_subject;
use super::exchange::Kind;
use super::issues::Issues;
use super::keys::is_public_key;
use super::token::Signed;
use nkeys::KeyPairType;
use serde::Deserialize;

/// The subject of the token is the importing account.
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

    /// Everything that is wrong with the claims at `now`, in seconds since the Unix epoch.
    pub fn issues(&self, now: i64) -> Issues {
        let mut issues = Issues::default();
        self.base.check_times(now, &mut issues);
        self.check(&mut issues);
        issues
    }

    /// The same without times.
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
