//! Parses the auth callout settings.
//!
//! *Control path.* No I/O. Error messages match nats-server's.

use super::gathered::GLOBAL;
use super::{Field, Positioned, Reader};
use crate::claims::is_public_key;
use crate::config::shown;
use crate::model::Callout;
use nkeys::{KeyPairType, XKey};
use trunkline_base::ids::AccountId;

/// Unresolved account names. The accounts may be defined later in the file.
#[derive(Debug, Default)]
pub(super) struct Written {
    account: Option<Positioned<String>>,
    allowed_accounts: Vec<Positioned<String>>,
}

/// Reads `authorization { auth_callout }`.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut callout = Callout::default();
    for part in reader.parts("callout", field.map()) {
        match part.name() {
            "issuer" => {
                part.text().clone_into(&mut callout.issuer);
                // Do not quote the value: it may be the private seed.
                if !is_public_key(part.text(), &KeyPairType::Account) {
                    let reason = "Expected callout user to be a valid public account nkey";
                    reader.fault(part.position(), reason);
                }
            }
            "xkey" => {
                callout.xkey = Some(part.text().to_owned());
                if XKey::from_public_key(part.text()).is_err() {
                    reader.fault(
                        part.position(),
                        "Expected callout xkey to be a valid public xkey",
                    );
                }
            }
            "auth_users" => {
                callout.auth_users = names(reader, &part)
                    .into_iter()
                    .map(|name| name.value)
                    .collect();
            }
            "account" => reader.gathered.callout.account = names(reader, &part).pop(),
            "allowed_accounts" => reader.gathered.callout.allowed_accounts = names(reader, &part),
            _ => part.unreachable_type(),
        }
    }
    for (is_missing, what) in [
        (callout.issuer.is_empty(), "an issuer"),
        (callout.auth_users.is_empty(), "authorized users"),
    ] {
        if is_missing {
            let reason = format!("Authorization callouts require {what} to be specified");
            reader.fault(field.position(), reason);
        }
    }
    reader.draft.options.auth_callout = Some(callout);
}

fn names<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<Positioned<String>> {
    let owned = |Positioned { position, value }: Positioned<&str>| Positioned {
        position,
        value: value.to_owned(),
    };
    reader.texts(field).into_iter().map(owned).collect()
}

impl Reader<'_> {
    /// Resolves the account names in the callout settings.
    pub(super) fn resolve_callout(&mut self) {
        let written = std::mem::take(&mut self.gathered.callout);
        let mut find = |what: &str, name: Positioned<String>| {
            let found = match name.value.as_str() {
                "" | GLOBAL => Some(AccountId::GLOBAL),
                name => self.gathered.find(name),
            };
            if found.is_none() {
                let shown = shown(&name.value);
                let reason =
                    format!("auth_callout {what} {shown} not found in configured accounts");
                self.fault(name.position, reason);
            }
            found
        };
        let account = written.account.and_then(|name| find("account", name));
        let allowed = written.allowed_accounts.into_iter();
        let allowed = allowed
            .filter_map(|name| find("allowed account", name))
            .collect();
        if let Some(callout) = &mut self.draft.options.auth_callout {
            callout.account = account.unwrap_or(AccountId::GLOBAL);
            callout.allowed_accounts = allowed;
        }
    }
}
