//! Parses the auth callout settings.
//!
//! *Control path.* No I/O. Error messages match nats-server's.

use super::gathered::GLOBAL;
use super::{Field, Positioned, Reader};
use crate::claims::is_public_key;
use crate::config::quote_value;
use crate::model::Callout;
use nkeys::{KeyPairType, XKey};
use trunkline_base::ids::AccountId;

/// Unresolved account names. The accounts may be defined later in the file.
#[derive(Debug, Default)]
pub(super) struct UnresolvedCallout {
    account: Option<Positioned<String>>,
    allowed_accounts: Vec<Positioned<String>>,
}

/// Reads `authorization { auth_callout }`.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut callout = Callout::default();
    for child in reader.fields("callout", field.map()) {
        match child.name() {
            "issuer" => {
                child.text().clone_into(&mut callout.issuer);
                // Do not quote the value: it may be the private seed.
                if !is_public_key(child.text(), &KeyPairType::Account) {
                    let reason = "Expected callout user to be a valid public account nkey";
                    reader.error(child.position(), reason);
                }
            }
            "xkey" => {
                callout.xkey = Some(child.text().to_owned());
                if XKey::from_public_key(child.text()).is_err() {
                    reader.error(
                        child.position(),
                        "Expected callout xkey to be a valid public xkey",
                    );
                }
            }
            "auth_users" => {
                callout.auth_users = read_names(reader, &child)
                    .into_iter()
                    .map(|name| name.value)
                    .collect();
            }
            "account" => reader.pending.callout.account = read_names(reader, &child).pop(),
            "allowed_accounts" => {
                reader.pending.callout.allowed_accounts = read_names(reader, &child)
            }
            _ => child.unreachable_type(),
        }
    }

    for (is_missing, label) in [
        (callout.issuer.is_empty(), "an issuer"),
        (callout.auth_users.is_empty(), "authorized users"),
    ] {
        if is_missing {
            let reason = format!("Authorization callouts require {label} to be specified");
            reader.error(field.position(), reason);
        }
    }

    reader.builder.options.auth_callout = Some(callout);
}

fn read_names<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<Positioned<String>> {
    let owned = |Positioned { position, value }: Positioned<&str>| Positioned {
        position,
        value: value.to_owned(),
    };
    reader.texts(field).into_iter().map(owned).collect()
}

impl Reader<'_> {
    /// Resolves the account names in the callout settings.
    pub(super) fn resolve_callout(&mut self) {
        let unresolved = std::mem::take(&mut self.pending.callout);
        let mut find = |label: &str, name: Positioned<String>| {
            let found = match name.value.as_str() {
                "" | GLOBAL => Some(AccountId::GLOBAL),
                name => self.pending.find(name),
            };
            if found.is_none() {
                let quoted = quote_value(&name.value);
                let reason =
                    format!("auth_callout {label} {quoted} not found in configured accounts");
                self.error(name.position, reason);
            }
            found
        };
        let account = unresolved.account.and_then(|name| find("account", name));
        let allowed = unresolved.allowed_accounts.into_iter();
        let allowed = allowed
            .filter_map(|name| find("allowed account", name))
            .collect();
        if let Some(callout) = &mut self.builder.options.auth_callout {
            callout.account = account.unwrap_or(AccountId::GLOBAL);
            callout.allowed_accounts = allowed;
        }
    }
}
