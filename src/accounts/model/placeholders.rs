//! Substitutes `{{name}}` and `{{claim(…)}}` in permissions. *Control path*, once per user or
//! login.
//!
//! Invariant: a value stays within one subject token, and the escaping is injective. A value
//! therefore cannot widen a subject or reach one of the server's own subjects.

use super::{AccountFunctions, AssetKind, Permissions};
use std::fmt::Write;

/// Resolves a placeholder to its value, or returns the reason why it has none.
type Resolver<'a> = dyn FnMut(&str) -> Result<String, String> + 'a;

/// Escapes a value for use in a subject token, by percent-encoding special characters.
pub fn escape_token(value: &str) -> String {
    let mut token = String::with_capacity(value.len());
    for (index, byte) in value.bytes().enumerate() {
        let is_special = b".*>%{}".contains(&byte) || index == 0 && b"$_".contains(&byte);
        if byte.is_ascii_graphic() && !is_special {
            token.push(byte.into())
        } else {
            write!(token, "%{byte:02X}").expect("writing to a String cannot fail")
        }
    }
    token
}

/// Escapes a value for use in a bucket key. Clients reject `%` and most other punctuation in keys,
/// so the escape character is `=`.
fn escape_key(value: &str) -> String {
    let mut key = String::with_capacity(value.len());
    for byte in value.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_/".contains(&byte) {
            key.push(byte.into())
        } else {
            write!(key, "={byte:02X}").expect("writing to a String cannot fail")
        }
    }
    key
}

/// Escapes a value for a key as release 0.4 did, unless the result could collide with the key of
/// another value.
fn escape_legacy_key(value: &str) -> String {
    let is_hex = |digit: &u8| b"0123456789ABCDEF".contains(digit);
    let mut windows = value.as_bytes().windows(3);
    if windows.any(|window| window[0] == b'=' && window[1..].iter().all(is_hex)) {
        escape_key(value)
    } else {
        escape_token(value)
    }
}

pub(super) fn expand(text: &str, resolve: &mut Resolver<'_>) -> Result<String, String> {
    expand_with(text, resolve, escape_token)
}

/// Substitutes the placeholders in a list of subjects or keys. If release 0.4 escaped a key
/// differently, that form is added to the list too.
fn expand_all(
    texts: &mut Vec<String>,
    are_keys: bool,
    resolve: &mut Resolver<'_>,
) -> Result<(), String> {
    let mut legacy_keys = Vec::new();
    for text in texts.iter_mut().filter(|text| text.contains("{{")) {
        let prefix = text.split("{{").next().unwrap_or_default();
        // In a subject, a placeholder after `$KV.<bucket>.` is part of a key too.
        let is_in_key = prefix
            .split_once("$KV.")
            .is_some_and(|(_, rest)| rest.contains('.'));
        if are_keys || is_in_key {
            let legacy = expand_with(text, resolve, escape_legacy_key)?;
            *text = expand_with(text, resolve, escape_key)?;
            if legacy != *text {
                legacy_keys.push(legacy);
            }
        } else {
            *text = expand(text, resolve)?;
        }
    }
    texts.append(&mut legacy_keys);
    Ok(())
}

fn expand_with(
    text: &str,
    resolve: &mut Resolver<'_>,
    escape: fn(&str) -> String,
) -> Result<String, String> {
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((prefix, after)) = rest.split_once("{{") {
        let unclosed = || format!("{text:?} has an unterminated placeholder");
        let (placeholder, after) = after.split_once("}}").ok_or_else(unclosed)?;
        let value = resolve(placeholder)?;
        if value.is_empty() {
            return Err(format!("the value of {{{{{placeholder}}}}} is empty"));
        }
        expanded += prefix;
        expanded += &escape(&value);
        rest = after;
    }
    Ok(expanded + rest)
}

impl Permissions {
    /// Substitutes the user's name.
    ///
    /// # Errors
    /// If a placeholder is unknown.
    pub fn for_user(self, name: &str) -> Result<Permissions, String> {
        let no_claim = |_: &str| Err("claims are available only in OIDC rules".to_owned());
        self.expand_placeholders(name, &no_claim)
    }

    /// Checks permissions in which nothing is substituted.
    ///
    /// # Errors
    /// If a subject has a placeholder.
    pub fn check_literal(&self) -> Result<(), String> {
        for rules in [&self.publish, &self.subscribe] {
            for entry in rules.allow.iter().flatten().chain(&rules.deny) {
                AccountFunctions::default().resolve(entry)?;
            }
        }
        Ok(())
    }

    /// Substitutes the user's name and claims.
    ///
    /// # Errors
    /// If a placeholder is unknown or has no value.
    pub fn expand_placeholders(
        mut self,
        name: &str,
        claim: &dyn Fn(&str) -> Result<String, String>,
    ) -> Result<Permissions, String> {
        let mut resolve = |placeholder: &str| {
            let path = placeholder.strip_prefix("claim(");
            match (placeholder, path.and_then(|path| path.strip_suffix(')'))) {
                ("name" | "name()", _) => Ok(name.to_owned()),
                (_, Some(path)) => claim(path),
                _ => Err(format!(
                    "{{{{{placeholder}}}}} is unknown; write {{{{name}}}}, or for OIDC {{{{claim(NAME)}}}}"
                )),
            }
        };

        for rules in [&mut self.publish, &mut self.subscribe] {
            for list in rules.allow.iter_mut().chain([&mut rules.deny]) {
                // `false`: these are subjects, not bucket keys.
                expand_all(list, false, &mut resolve)?;
            }
        }

        if let Some(grants) = &mut self.grants {
            name.clone_into(&mut grants.user);
            for grant in &mut grants.entries {
                grant.name = expand(&grant.name, &mut resolve)?;
                expand_all(
                    &mut grant.patterns,
                    grant.kind == AssetKind::Bucket,
                    &mut resolve,
                )?;
            }
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use trunkline_base::subject::Pattern;

    proptest! {
        #[test]
        fn a_value_is_one_literal_token_of_its_own(
            one in "[a.*>%2E$_ {}é\n]{1,5}",
            legacy in "[a.*>%2E$_ {}é\n]{1,5}",
        ) {
            let filled = expand("{{name}}.b", &mut |_| Ok(one.clone())).expect("it has a value");
            let pattern = Pattern::new(filled.as_bytes()).expect("a pattern");
            prop_assert!(pattern.is_literal() && pattern.token_count() == 2);
            prop_assert!(!filled.starts_with(['$', '_']) && !filled.contains([' ', '\n']));
            prop_assert_eq!(escape_token(&one) == escape_token(&legacy), one == legacy);
        }

        #[test]
        fn no_spelling_of_a_key_belongs_to_two_values(one in r"(\.|=2E|%2E|=|=3D){1,2}", legacy in r"(\.|=2E|%2E|=|=3D){1,2}") {
            let [own, others] = [&one, &legacy].map(|it| [escape_key(it), escape_legacy_key(it)]);
            prop_assert_eq!(own.iter().any(|it| others.contains(it)), one == legacy);
        }
    }
}
