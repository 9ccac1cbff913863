//! Parses the `--accounts` file, which lists the selected streams of each account, and its logins
//! on the old (`from`) and new (`to`) servers.
//!
//! Invariant: errors never quote a value from the file, because it may be a secret.

use super::{Account, Selection};
use crate::client::{Endpoint, with_overrides};
use crate::failure::{Failure, Result};
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use trunkline_api::config::is_asset_name;
use trunkline_contexts::context::{Context, read_file};

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct AccountEntry {
    from: BTreeMap<String, String>,
    to: BTreeMap<String, String>,
    stream: BTreeSet<String>,
    skip: BTreeSet<String>,
}

/// The file's accounts. Rejects duplicate names, which a plain map would silently overwrite.
#[derive(Default)]
struct AccountEntries(BTreeMap<String, AccountEntry>);

/// Reads the accounts, sorted by name. `from` and `to` are the defaults from the command line.
pub(super) fn read(path: &str, from: &Context, to: Option<&Context>) -> Result<Vec<Account>> {
    let text = read_file(path).map_err(Failure::permanent)?;
    let AccountEntries(entries) =
        serde_json::from_str(&text).map_err(|error| parse_failure(path, &error))?;
    if entries.is_empty() {
        return Err(Failure::permanent(format!("{path} lists no accounts")));
    }

    let mut accounts = Vec::new();
    for (name, entry) in entries {
        let account = entry.into_account(&name, from, to);
        accounts.push(account.map_err(|failure| failure.context(format_args!("{path}: {name}")))?);
    }
    Ok(accounts)
}

fn parse_failure(path: &str, error: &serde_json::Error) -> Failure {
    let text = error.to_string();
    let mut reason = text.split(" at line ").next().unwrap_or_default();

    // Other data errors of serde may quote a value, so replace them with a general hint.
    if error.is_data() && !reason.starts_with("unknown field") && !reason.ends_with("comes twice") {
        reason = r#"each account must be like "NAME": {"from": {"creds": "FILE"}, "to": {…}}"#;
    }
    Failure::permanent(format!("{path}:{}: {reason}", error.line()))
}

impl AccountEntry {
    fn into_account(self, name: &str, from: &Context, to: Option<&Context>) -> Result<Account> {
        let mut streams = self.stream.iter().chain(&self.skip);
        if !streams.all(|stream| is_asset_name(stream)) {
            return Err(Failure::permanent(
                "stream and skip must be names of streams",
            ));
        }

        let endpoint = |side: &str, defaults: &Context, overrides| {
            with_overrides(defaults, overrides)
                .and_then(Endpoint::new)
                .map_err(|failure| failure.context(side))
        };
        let to = if to.is_some() || self.to.contains_key("url") || self.to.contains_key("context") {
            Some(endpoint("to", &to.cloned().unwrap_or_default(), &self.to)?)
        } else {
            None
        };

        Ok(Account {
            name: Some(name.to_owned()),
            from: endpoint("from", from, &self.from)?,
            to,
            selection: Selection {
                streams: self.stream,
                skipped: self.skip,
                drops_placement: false,
            },
        })
    }
}

impl<'de> Deserialize<'de> for AccountEntries {
    fn deserialize<D: Deserializer<'de>>(
        deserializer: D,
    ) -> std::result::Result<AccountEntries, D::Error> {
        deserializer.deserialize_map(AccountEntries::default())
    }
}

impl<'de> Visitor<'de> for AccountEntries {
    type Value = AccountEntries;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("accounts")
    }

    fn visit_map<M: MapAccess<'de>>(
        mut self,
        mut map: M,
    ) -> std::result::Result<AccountEntries, M::Error> {
        while let Some((name, entry)) = map.next_entry::<String, AccountEntry>()? {
            if self.0.insert(name.clone(), entry).is_some() {
                return Err(M::Error::custom(format!("the account {name} comes twice")));
            }
        }
        Ok(self)
    }
}
