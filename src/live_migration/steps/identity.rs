//! Checks that the logins on the old and the new side belong to the same account.
//!
//! With swapped logins, a migration would give one tenant's messages to another.

use super::migration::Migration;
use crate::client::Side;
use crate::failure::{Failure, Result};
use crate::tasks::retry;
use serde_json::{Value, json};

const USER_INFO: &str = "$SYS.REQ.USER.INFO";

/// Reports any mismatch, and returns whether the account may be migrated.
pub(super) async fn check(migration: &Migration, has_other_accounts: bool) -> Result<bool> {
    let old = retry(async || account_of(&migration.sides.old).await).await?;
    let new = retry(async || account_of(&migration.sides.new).await).await?;

    let obstacle = match (&old, &new) {
        (Some(old), Some(new)) => {
            let mut renames = migration.options.renames.iter();
            let rename = renames.find(|(from, _)| from == old);
            let expected = rename.map_or(old, |(_, to)| to);
            if expected == new {
                return Ok(true);
            }
            format!(
                "The logins belong to the account {old} on the old side, but to {new} on the new \
                 side. Check them. If that is intended, add --rename-account '{old}={new}'"
            )
        }
        _ => {
            let side = if old.is_none() { "old" } else { "new" };
            let text = format!(
                "The account on the {side} side is unknown, because its user gets no reply to \
                 {USER_INFO}. Allow that user to publish there"
            );
            // With several accounts, proceed only if the name that is known equals the account's
            // name in the accounts file.
            let known_name = old.as_ref().or(new.as_ref());
            if !has_other_accounts || known_name.map(String::as_str) == migration.report.account() {
                migration.report.warn(text);
                return Ok(true);
            }
            text
        }
    };

    migration.report.emit("blocked", obstacle, json!({}));
    Ok(false)
}

/// Returns the login's account. `None` if the request is denied, or the server has no system
/// account to respond.
async fn account_of(side: &Side) -> Result<Option<String>> {
    let connection = side.connection().await?;
    match connection.request(USER_INFO, b"", b"").payload().await {
        Ok(reply) => {
            let reply: Value = serde_json::from_slice(&reply).map_err(Failure::permanent)?;
            Ok(reply["data"]["account"].as_str().map(str::to_owned))
        }
        Err(_) => {
            // Clear the server's error, because a denied request must not be reported as the cause
            // of a later failure.
            connection.server_error.take();
            connection.check_open().map(|()| None)
        }
    }
}
