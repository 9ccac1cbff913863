//! The operator-facing error for an invalid account.

use std::fmt;
use trunkline_configuration::model;
use trunkline_configuration::model::Import;

/// An account is invalid. The text names the account and the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountError(String);

impl AccountError {
    pub(super) fn in_import(
        account: &model::Account,
        import: &Import,
        reason: &str,
    ) -> AccountError {
        let name = &account.name;
        let subject = &import.subject;
        AccountError(format!(
            "account {name:?} cannot import {subject:?}: {reason}"
        ))
    }

    pub(super) fn in_mapping(account: &model::Account, source: &str, reason: &str) -> AccountError {
        let name = &account.name;
        AccountError(format!("account {name:?} cannot map {source:?}: {reason}"))
    }
}

impl fmt::Display for AccountError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for AccountError {}
