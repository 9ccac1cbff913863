//! Parses the OpenID Connect issuers and their rules. *Control path.* No I/O.

use super::gathered::GLOBAL;
use super::values::wrong_type;
use super::{Field, Positioned, Reader, permissions, users};
use crate::config::language::{Map, Position, Value};
use crate::config::shown;
use crate::model::{
    OIDC_ALGORITHMS, OidcIssuer, OidcKeys, OidcProvider, OidcRule, WebKeys, is_safe_for_keys,
};
use std::sync::Arc;
use trunkline_base::ids::AccountId;

/// The account name of each rule, in file order. The account may be defined later in the file.
pub(super) type Written = Vec<Positioned<String>>;

/// Reads `authorization { oidc }`.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    reader.gathered.oidc.clear();
    let mut issuers: Vec<OidcIssuer> = Vec::new();
    for Positioned { position, value } in reader.maps(field.list(), "an issuer") {
        let new = issuer(reader, position, value);
        let name = &new.provider.issuer;
        if issuers.iter().any(|old| old.provider.issuer == *name) {
            reader.fault(
                position,
                format!("the issuer {} is listed twice", shown(name)),
            );
        }
        issuers.push(new);
    }
    if field.list().elements.is_empty() {
        reader.fault(field.position(), "oidc has no issuer: leave it out");
    }
    reader.draft.options.oidc = issuers;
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
    for part in reader.parts("oidc", map) {
        match part.name() {
            "issuer" => part.text().clone_into(&mut provider.issuer),
            "audience" => provider.audiences = owned_texts(reader, &part),
            "algorithms" => provider.algorithms = algorithms(reader, &part),
            "keys_url" | "keys_file" if provider.keys != OidcKeys::Discovered => {
                reader.fault(part.position(), "give keys_url or keys_file, not both");
            }
            "keys_url" => provider.keys = OidcKeys::Url(part.text().to_owned()),
            "keys_file" => {
                provider.keys = OidcKeys::File(readable(reader, &part).into());
                keys_file = Some(part);
            }
            "ca_file" => provider.ca_file = Some(readable(reader, &part).into()),
            "token_file" => provider.token_file = Some(readable(reader, &part).into()),
            "name_claim" => part.text().clone_into(&mut issuer.name_claim),
            "name_prefix" => part.text().clone_into(&mut issuer.name_prefix),
            "rules" => {
                let maps = reader.maps(part.list(), "a rule");
                issuer
                    .rules
                    .extend(maps.into_iter().map(|map| rule(reader, map)));
            }
            _ => part.unreachable_type(),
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
    let fault = if provider.issuer.is_empty() {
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
            shown(url)
        )
    } else {
        String::new()
    };
    if !fault.is_empty() {
        reader.fault(position, fault);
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
        reader.fault(field.position(), reason);
    }
    names
}

fn readable<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> &'a str {
    if let Err(why) = reader.machine.text(field.text()) {
        reader.fault(field.position(), format!("{}: {why}", field.key));
    }
    field.text()
}

fn check_keys_file(reader: &mut Reader<'_>, field: &Field<'_>, algorithms: &[String]) {
    if let Ok(text) = reader.machine.text(field.text())
        && let Some(why) =
            WebKeys::read(text.as_bytes(), algorithms).map_or_else(Some, |it| it.fault())
    {
        reader.fault(field.position(), format!("{} {why}", field.text()));
    }
}

/// Rejects repeated keys. Only the last value would count, which would silently drop a condition.
fn reject_repeated_keys(reader: &mut Reader<'_>, map: &Map) {
    for (name, entry) in map.in_order().into_iter().filter(|it| it.1.is_repeated) {
        let reason = format!(
            "{} is given twice: write it once, with all its values",
            shown(name)
        );
        reader.fault(entry.position, reason);
    }
}

fn rule<'a>(reader: &mut Reader<'a>, map: Positioned<&'a Map>) -> OidcRule {
    let mut rule = OidcRule::default();
    let mut account = Positioned {
        position: map.position,
        value: GLOBAL.to_owned(),
    };
    reject_repeated_keys(reader, map.value);
    for part in reader.parts("oidc_rule", map.value) {
        match part.name() {
            "claims" => rule.claims = claims(reader, part.map()),
            "account" => (account.position, account.value) = (part.position(), part.text().into()),
            "permissions" => rule.permissions = Some(permissions::read(reader, &part)),
            "allowed_connection_types" => rule.connection_types = Some(users::ways(reader, &part)),
            _ => part.unreachable_type(),
        }
    }
    reader.gathered.oidc.push(account);
    rule
}

fn claims(reader: &mut Reader<'_>, map: &Map) -> Vec<(String, Vec<String>)> {
    let mut claims = Vec::new();
    reject_repeated_keys(reader, map);
    for (name, entry) in map.in_order() {
        if entry.is_respelled {
            let why = "is read as a number or as true or false, and not as typed: put it in quotes";
            reader.fault(entry.position, format!("a value of {} {why}", shown(name)));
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
                    reader.fault(entry.position, wrong_type(name, expected, other));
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
        let mut issuers = std::mem::take(&mut self.draft.options.oidc);
        let rules = issuers.iter_mut().flat_map(|issuer| &mut issuer.rules);
        for (rule, name) in rules.zip(std::mem::take(&mut self.gathered.oidc)) {
            let (account, defaults) = match self.gathered.find(&name.value) {
                _ if name.value == GLOBAL => {
                    let defaults = self.gathered.default_permissions.as_ref();
                    (AccountId::GLOBAL, defaults.map(|it| &it.value))
                }
                Some(id) => (
                    id,
                    self.gathered.accounts[id.index()]
                        .default_permissions
                        .as_ref(),
                ),
                None => {
                    let reason = format!("oidc: the account {} is not defined", shown(&name.value));
                    self.fault(name.position, reason);
                    continue;
                }
            };
            rule.account = account;
            rule.permissions = rule.permissions.take().or_else(|| defaults.cloned());
            // Expand the placeholders with dummy values, to report unknown ones now rather than at
            // login.
            let any = |_: &str| Ok("x".to_owned());
            if let Some(Err(reason)) = rule.permissions.clone().map(|it| it.filled("x", &any)) {
                self.fault(name.position, reason);
            }
        }
        self.draft.options.oidc = issuers;
    }
}
