//! Parses the OpenID Connect issuers and their rules. *Control path.* No I/O.

use super::gathered::GLOBAL;
use super::values::wrong_type;
use super::{Field, Positioned, Reader, permissions, users};
use crate::config::language::{Map, Position, Value};
use crate::config::quote_value;
use crate::model::{
    OIDC_ALGORITHMS, OidcIssuer, OidcKeys, OidcProvider, OidcRule, WebKeys, is_safe_for_keys,
};
use std::sync::Arc;
use trunkline_base::ids::AccountId;

/// The account name of each rule, in file order. The account may be defined later in the file.
pub(super) type UnresolvedAccounts = Vec<Positioned<String>>;

/// Reads `authorization { oidc }`.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    reader.pending.oidc.clear();
    let mut issuers: Vec<OidcIssuer> = Vec::new();
    for Positioned { position, value } in reader.maps(field.list(), "an issuer") {
        let parsed = issuer(reader, position, value);
        let name = &parsed.provider.issuer;
        if issuers
            .iter()
            .any(|existing| existing.provider.issuer == *name)
        {
            reader.error(
                position,
                format!("the issuer {} is listed twice", quote_value(name)),
            );
        }
        issuers.push(parsed);
    }
    if field.list().elements.is_empty() {
        reader.error(field.position(), "oidc has no issuer: leave it out");
    }
    reader.builder.options.oidc = issuers;
}

fn issuer<'a>(reader: &mut Reader<'a>, position: Position, map: &'a Map) -> OidcIssuer {
    let mut provider = OidcProvider {
        algorithms: vec!["RS256".to_owned()],
        ..OidcProvider::default()
    };
    let mut issuer = OidcIssuer {
        name_claim: "sub".to_owned(),
        ..OidcIssuer::default()
    };
    let mut keys_file = None;

    reject_repeated_keys(reader, map);
    for child in reader.fields("oidc", map) {
        match child.name() {
            "issuer" => child.text().clone_into(&mut provider.issuer),
            "audience" => provider.audiences = owned_texts(reader, &child),
            "algorithms" => provider.algorithms = algorithms(reader, &child),
            "keys_url" | "keys_file" if provider.keys != OidcKeys::Discovered => {
                reader.error(child.position(), "give keys_url or keys_file, not both");
            }
            "keys_url" => provider.keys = OidcKeys::Url(child.text().to_owned()),
            "keys_file" => {
                provider.keys = OidcKeys::File(readable_path(reader, &child).into());
                keys_file = Some(child);
            }
            "ca_file" => provider.ca_file = Some(readable_path(reader, &child).into()),
            "token_file" => provider.token_file = Some(readable_path(reader, &child).into()),
            "name_claim" => child.text().clone_into(&mut issuer.name_claim),
            "name_prefix" => child.text().clone_into(&mut issuer.name_prefix),
            "rules" => {
                let maps = reader.maps(child.list(), "a rule");
                issuer
                    .rules
                    .extend(maps.into_iter().map(|map| rule(reader, map)));
            }
            _ => child.unreachable_type(),
        }
    }

    if let Some(field) = keys_file {
        check_keys_file(reader, &field, &provider.algorithms);
    }

    let url = match &provider.keys {
        OidcKeys::Discovered => Some(&provider.issuer),
        OidcKeys::Url(url) => Some(url),
        OidcKeys::File(_) => None,
    };
    let problem = if provider.issuer.is_empty() {
        "oidc needs an issuer".to_owned()
    } else if provider.audiences.is_empty() || provider.audiences.iter().any(String::is_empty) {
        "oidc needs an audience, otherwise tokens issued for any other service would be \
         accepted"
            .to_owned()
    } else if issuer.rules.is_empty() {
        "oidc needs rules, which say who may log in to which account".to_owned()
    } else if let Some(url) = url.filter(|url| !is_safe_for_keys(url)) {
        format!(
            "keys would come from {}: that needs https://, or localhost",
            quote_value(url)
        )
    } else {
        String::new()
    };
    if !problem.is_empty() {
        reader.error(position, problem);
    }

    issuer.provider = Arc::new(provider);
    issuer
}

fn owned_texts<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<String> {
    let texts = reader.texts(field).into_iter();
    texts.map(|text| text.value.to_owned()).collect()
}

fn algorithms<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<String> {
    let names = owned_texts(reader, field);
    if names.is_empty()
        || !names
            .iter()
            .all(|name| OIDC_ALGORITHMS.contains(&name.as_str()))
    {
        let reason = format!("algorithms must be some of {}", OIDC_ALGORITHMS.join(", "));
        reader.error(field.position(), reason);
    }
    names
}

fn readable_path<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> &'a str {
    if let Err(problem) = reader.machine.read_text(field.text()) {
        reader.error(field.position(), format!("{}: {problem}", field.key));
    }
    field.text()
}

fn check_keys_file(reader: &mut Reader<'_>, field: &Field<'_>, algorithms: &[String]) {
    if let Ok(text) = reader.machine.read_text(field.text())
        && let Some(problem) = WebKeys::read(text.as_bytes(), algorithms)
            .map_or_else(Some, |keys| keys.unusable_reason())
    {
        reader.error(field.position(), format!("{} {problem}", field.text()));
    }
}

/// Rejects repeated keys. Only the last value would count, which would silently drop a condition.
fn reject_repeated_keys(reader: &mut Reader<'_>, map: &Map) {
    let entries = map.in_order().into_iter();
    for (name, entry) in entries.filter(|(_, entry)| entry.is_repeated) {
        let reason = format!(
            "{} is given twice: write it once, with all its values",
            quote_value(name)
        );
        reader.error(entry.position, reason);
    }
}

fn rule<'a>(reader: &mut Reader<'a>, map: Positioned<&'a Map>) -> OidcRule {
    let mut rule = OidcRule::default();
    let mut account = Positioned {
        position: map.position,
        value: GLOBAL.to_owned(),
    };
    reject_repeated_keys(reader, map.value);
    for child in reader.fields("oidc_rule", map.value) {
        match child.name() {
            "claims" => rule.claims = claims(reader, child.map()),
            "account" => {
                (account.position, account.value) = (child.position(), child.text().into())
            }
            "permissions" => rule.permissions = Some(permissions::read(reader, &child)),
            "allowed_connection_types" => {
                rule.connection_types = Some(users::read_connection_types(reader, &child))
            }
            _ => child.unreachable_type(),
        }
    }
    reader.pending.oidc.push(account);
    rule
}

fn claims(reader: &mut Reader<'_>, map: &Map) -> Vec<(String, Vec<String>)> {
    let mut claims = Vec::new();
    reject_repeated_keys(reader, map);
    for (name, entry) in map.in_order() {
        if entry.is_noncanonical {
            let problem =
                "is read as a number or as true or false, and not as typed: put it in quotes";
            reader.error(
                entry.position,
                format!("a value of {} {problem}", quote_value(name)),
            );
        }

        let values: Vec<&Value> = match &entry.value {
            Value::List(list) => list.elements.iter().map(|(_, value)| value).collect(),
            value => vec![value],
        };
        let mut texts = Vec::new();
        for value in values {
            match value {
                Value::Text(text) => texts.push(text.to_string()),
                Value::Boolean(is_set) => texts.push(is_set.to_string()),
                Value::Integer(number) => texts.push(number.to_string()),
                other => {
                    let expected = "a string, an integer, true, false, or a list of these";
                    reader.error(entry.position, wrong_type(name, expected, other));
                }
            }
        }
        claims.push((name.to_owned(), texts));
    }
    claims
}

impl Reader<'_> {
    /// Resolves the account of each rule. A rule without permissions gets the account's default
    /// permissions.
    pub(super) fn resolve_oidc(&mut self) {
        let mut issuers = std::mem::take(&mut self.builder.options.oidc);
        let rules = issuers.iter_mut().flat_map(|issuer| &mut issuer.rules);
        for (rule, name) in rules.zip(std::mem::take(&mut self.pending.oidc)) {
            let (account, defaults) = if name.value == GLOBAL {
                let defaults = self.pending.default_permissions.as_ref();
                (AccountId::GLOBAL, defaults.map(|defaults| &defaults.value))
            } else if let Some(id) = self.pending.find(&name.value) {
                let account = &self.pending.accounts[id.index()];
                (id, account.default_permissions.as_ref())
            } else {
                let account = quote_value(&name.value);
                let reason = format!("oidc: the account {account} is not defined");
                self.error(name.position, reason);
                continue;
            };

            rule.account = account;
            rule.permissions = rule.permissions.take().or_else(|| defaults.cloned());

            // Expand the placeholders with dummy values, to report unknown ones now rather than at
            // login.
            if let Some(permissions) = rule.permissions.clone()
                && let Err(reason) = permissions.expand_placeholders("x", &|_| Ok("x".to_owned()))
            {
                self.error(name.position, reason);
            }
        }
        self.builder.options.oidc = issuers;
    }
}
